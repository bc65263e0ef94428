//! Shard threads: the driver that runs a `Shard` state machine and its links to other nodes.
//!
//! | Module | Contents |
//! |---|---|
//! | `thread` | The thread of a shard, with its runtime and UDP port |
//! | `driver` | The turn loop: handles inputs, commits the batch and sends the outputs |
//! | `fair_queue` | The sharing of a shard's slots and memory among its requesters |
//! | `poll_guard` | The checks that follow a client's poll of a feed log |
//! | `links` | Links to the shards of peers |
//! | `ack_batch` | Batching of a turn's merge acknowledgments into one frame per peer and outcome |
//! | `reporter` | The records, steps and sampled keys of users' requests |
//! | `context` | The handles that a shard thread needs |
//! | `orphan_log` | Logging of hints that cannot be delivered to their target |

pub(crate) mod ack_batch;
pub(crate) mod context;
pub(crate) mod driver;
mod fair_queue;
pub(crate) mod links;
pub(crate) mod orphan_log;
mod poll_guard;
pub(crate) mod reporter;
pub(crate) mod thread;
