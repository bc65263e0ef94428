//! Anti-entropy (Dynamo 4.7): keeps replicas equal even if their items are never read.
//!
//! An exchange between two replicas of a partition has these steps:
//!
//! 1. Compare the Merkle roots, then the inner nodes, then the leaves below the inner nodes that differ.
//! 2. Pause and compare the differing leaves again, to ignore writes that were in flight.
//! 3. For each leaf that still differs, send the hash of each page of 1,024 local items. The peer confirms the hash or
//!    lists its own items in that key range.
//! 4. Send the differing items in both directions.
//!
//! [`Exchange`] is the state machine of the initiating replica; the peer only replies. [`ExchangeSchedule`] chooses the
//! next partition and peer: every pair periodically, and pairs that may have missed a write immediately.
//!
//! No state is kept between exchanges. An interrupted exchange starts over, but the items that it synced no longer
//! differ.

mod exchange;
mod schedule;

pub use exchange::{Exchange, ExchangeOutcome, ExchangeSide, ExchangeStep, ItemDiff, LeafRange, SyncResult};
pub use schedule::{ExchangePair, ExchangeSchedule, RUNNING_MAX};

#[cfg(test)]
mod tests;
