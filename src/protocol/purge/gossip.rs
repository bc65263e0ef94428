//! The message with which members exchange their purge epochs and reports.

use serde::{Deserialize, Serialize};

use super::PurgeState;
use crate::types::{Hlc, NodeId, PartitionId, WallTime};

/// A member's purge state. It is sent to all other members whenever it changes, and periodically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeGossip {
    /// The sender's epoch, cut and horizon.
    pub state: PurgeState,
    /// The cuts of the consecutive undisturbed epochs that precede the sender's epoch, oldest first.
    pub quiet_cuts: Vec<Hlc>,
    /// Whether the sender's epoch is authoritative. It is not while the sender has an empty or restored directory and
    /// waits to learn the epoch.
    pub admitted: bool,
    /// Whether the sender's copies are known to include every write that it acknowledged.
    pub verified: bool,
    /// The sender's report for its epoch, or the reason why it has none.
    pub report: Result<PurgeReport, PurgeBlocker>,
}

/// A member's confirmation that it has repaired its partitions in its epoch and holds nothing older to deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeReport {
    /// A hash of the member list that the report refers to. Reports count only together with those of the same list.
    pub members: u64,
    /// The member's wall clock at the time of the report.
    pub wall_time: WallTime,
    /// Whether the member has recently lost data, moved a partition, restarted or seen the member list change.
    pub disturbed: bool,
}

/// The reason why a member has not confirmed the current purge epoch, which delays tombstone purging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeBlocker {
    /// Nothing is wrong: the epoch's minimum duration has not passed, or the member is about to report.
    Pending,
    /// There is no recent gossip from the member.
    Unreachable,
    /// The member has an empty or restored data directory and has yet to learn the epoch.
    NotAdmitted,
    /// The member's list of members differs from this node's.
    MemberList,
    /// The member may have lost acknowledged writes and has not been repaired yet.
    Unverified,
    /// This partition is moving.
    Rebalancing(PartitionId),
    /// This partition has not completed an exchange with this other owner.
    Exchange(PartitionId, NodeId),
    /// The member holds hints from an earlier epoch.
    Hints,
    /// The member is coordinating requests from an earlier epoch.
    Requests,
}
