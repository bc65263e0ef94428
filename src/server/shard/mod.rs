//! Shard threads: the driver that runs a `Shard` state machine, its inbox, and its links to other nodes.

pub(crate) mod ack_batch;
pub(crate) mod driver;
pub(crate) mod inbox;
pub(crate) mod links;
pub(crate) mod orphan_log;
pub(crate) mod reachability;
pub(crate) mod slow_log;
pub(crate) mod status;
pub(crate) mod thread;
