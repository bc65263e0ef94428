//! The message with which members exchange their purge epochs and reports.

use serde::{Deserialize, Serialize};

use super::PurgeState;
use crate::types::{Hlc, NodeId, PartitionId, WallTime};

/// A gossip message with one member's progress in cluster-wide tombstone garbage collection. It is sent to all other
/// members whenever it changes, and periodically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeGossip {
    /// The sender's tombstone GC state: its current round, its minimum timestamp for new writes and the timestamp below
    /// which it purges tombstones.
    pub state: PurgeState,
    /// The minimum write timestamp of each recent tombstone GC round, oldest first. The list covers only the
    /// consecutive rounds that passed without a restart, data loss, partition move or membership change. It ends just
    /// before the sender's current round.
    pub quiet_cuts: Vec<Hlc>,
    /// Whether the sender's tombstone GC round number is authoritative. It is not while the sender has an empty or
    /// restored data directory and waits to learn the cluster's round.
    pub admitted: bool,
    /// Whether the sender's copies are known to include every write that it acknowledged.
    pub verified: bool,
    /// The sender's report that it has finished its current tombstone GC round, or the reason why it has not.
    pub report: Result<PurgeReport, PurgeBlocker>,
}

/// A member's announcement that it has finished one round of tombstone GC: it has repaired its partitions in that round
/// and holds no older hints or requests to deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeReport {
    /// A hash of the reporting node's member list. Reports that a tombstone GC round is finished are counted together
    /// only if this hash is equal.
    pub members: u64,
    /// The member's wall clock time when it reported that it had finished the tombstone GC round.
    pub wall_time: WallTime,
    /// Whether the member has recently lost data, moved a partition, restarted or seen the member list change.
    pub disturbed: bool,
}

/// The reason why a member is holding up the current cluster-wide round of tombstone garbage collection (purge epoch),
/// such as undelivered hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeBlocker {
    /// Tombstone GC is proceeding normally. Either the current round has not reached its minimum duration, or the
    /// member is about to report the round as finished.
    Pending,
    /// There is no recent gossip from the member.
    Unreachable,
    /// The member has an empty or restored data directory and has yet to learn the current tombstone GC round.
    NotAdmitted,
    /// The member's list of members differs from this node's.
    MemberList,
    /// The member may have lost acknowledged writes and has not been repaired yet.
    Unverified,
    /// The given partition is moving between nodes, which holds up tombstone GC.
    Rebalancing(PartitionId),
    /// The given partition has not completed anti-entropy with the given owner in the current tombstone GC round.
    Exchange(PartitionId, NodeId),
    /// The member holds undelivered hints from an earlier tombstone GC round.
    Hints,
    /// The member is still coordinating requests from an earlier tombstone GC round.
    Requests,
}
