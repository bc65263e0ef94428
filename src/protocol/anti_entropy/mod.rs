//! Anti-entropy (Dynamo 4.7): keeps replicas equal even if their items are never read.
//!
//! An exchange between two replicas of a partition has these steps:
//!
//! 1. Compare the Merkle roots, then the inner nodes, then the leaves below the inner nodes that differ.
//! 2. Pause and compare the differing leaves again, to ignore writes that were in flight.
//! 3. Find the differing items of the remaining leaves in one pass over both digest indexes (see the `diff` module).
//! 4. Send the differing items in both directions.
//! 5. If a leaf had no differing records, compare it a last time. Unless it has changed, a disk has lost data.
//!
//! [`Exchange`] is the state machine of the initiating replica; the peer only replies. [`ExchangeSchedule`] chooses the
//! next partition and peer: every pair periodically, and pairs that may have missed a write immediately.
//!
//! No state is kept between exchanges. An interrupted exchange starts over, but the items that it synced no longer
//! differ.

mod diff;
mod exchange;
mod schedule;

pub use exchange::{Exchange, ExchangeOutcome, ExchangeStep, SyncResult};
pub use schedule::{ExchangePair, ExchangeSchedule, RUNNING_MAX};

#[cfg(test)]
mod tests;
