//! The network side of the control thread: the control port, the links to the other members, and their protocols.
//!
//! | Module | Contents |
//! |---|---|
//! | `rpc` | The handlers of the control port |
//! | `links` | The outgoing control links |
//! | `gossip` | The driver of the membership state machine, which sends its datagrams over the control links |
//! | `seeds` | Discovery of members whose addresses have changed |
//! | `reach` | The reachability check that precedes the creation or a change of the cluster |
//! | `clock_skew` | Polling of the members' wall clocks, to check this node's clock against the majority |
//! | `revocation` | The checks and the effect of revoking a certificate |
//! | `context` | The handles that these modules share |
//! | `command` | The commands for the `control` module |

pub(crate) mod clock_skew;
pub(crate) mod command;
pub(crate) mod context;
pub(crate) mod gossip;
pub(crate) mod links;
pub(crate) mod reach;
pub(crate) mod revocation;
pub(crate) mod rpc;
pub(crate) mod seeds;
