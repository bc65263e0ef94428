//! Communication between members: control RPCs, gossip, authorization, disk epochs, clock skew and access keys.
//!
//! | Module | Contents |
//! |---|---|
//! | `rpc` | The control endpoint, and the control links between members |
//! | `authorize` | Authorization of members by the roster, and of clients and administrators by certificate |
//! | `rejected_peers` | The nodes that this node keeps rejecting, for the findings |
//! | `format_gate` | Refusal of the sessions that the format level rules out |
//! | `quarantine` | Isolation of a rejoined node from the members that have not confirmed its sources |
//! | `membership` | The membership state machine behind a lock |
//! | `gossip` | The driver of that state machine, which sends its datagrams over the control links |
//! | `member_queries` | Read-only requests to other members, for the web console |
//! | `seeds` | Discovery of members whose addresses have changed |
//! | `reach` | The reachability check that precedes the creation or a change of the cluster |
//! | `epoch` | Persistence and exchange of disk epochs, which detect a replaced, rolled-back or cloned disk |
//! | `clock_skew` | Polling of the members' wall clocks, to check this node's clock against the majority |
//! | `peer_clocks` | The wall clock readings that members reported |

pub(crate) mod authorize;
pub(crate) mod clock_skew;
pub(crate) mod epoch;
pub(crate) mod format_gate;
pub(crate) mod gossip;
pub(crate) mod healer;
pub(crate) mod member_queries;
pub(crate) mod membership;
pub(crate) mod peer_clocks;
pub(crate) mod quarantine;
pub(crate) mod reach;
pub(crate) mod rejected_peers;
pub(crate) mod rpc;
pub(crate) mod seeds;
