//! The message with which members exchange their purge epochs and reports.

use serde::{Deserialize, Serialize};

use super::{ExcusedMembers, PurgeEpoch, PurgeState};
use crate::types::{Hlc, NodeId, PartitionId, WallTime};

/// A gossip message with one member's purge progress. It is sent to all other members whenever it changes, and
/// periodically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeGossip {
    /// The sender's purge state.
    pub state: PurgeState,
    /// The cut of each recent purge epoch, oldest first. The list covers only the consecutive epochs that passed
    /// without a disturbance. It ends just before the sender's current epoch.
    pub quiet_cuts: Vec<Hlc>,
    /// The members that the sender's epoch excuses.
    pub excused: ExcusedMembers,
    /// Whether the sender takes part in replication. It does not while it is excused, or has an empty or restored data
    /// directory and waits to learn the cluster's epoch.
    pub admitted: bool,
    /// The highest epoch that the sender's data directory may enter.
    pub joinable: PurgeEpoch,
    /// Whether the sender's copies are known to include every write that it acknowledged.
    pub verified: bool,
    /// The sender's report that it has finished its current purge epoch, or the reason why it has not.
    pub report: Result<PurgeReport, PurgeBlocker>,
}

/// A member's announcement that it has finished one purge epoch: it has repaired its partitions in that epoch and holds
/// no older hints or requests to deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeReport {
    /// A hash of the reporting node's member list. Reports that a purge epoch is finished are counted together only if
    /// this hash is equal.
    pub members: u64,
    /// The member's wall clock time when it reported that it had finished the purge epoch.
    pub wall_time: WallTime,
    /// Whether the member has recently lost data, moved a partition, restarted or seen the member list change.
    pub disturbed: bool,
    /// Whether the member has recently lost its disk, and with it the second copy of writes.
    pub has_lost_disk: bool,
}

/// The reason why a member is holding up the current purge epoch, such as undelivered hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeBlocker {
    /// Purging is proceeding normally. Either the current epoch has not reached its minimum duration, or the member is
    /// about to report the epoch as finished.
    Pending,
    /// There is no recent gossip from the member.
    Unreachable,
    /// The member is excused, or has an empty or restored data directory and has yet to learn the current purge epoch.
    NotAdmitted,
    /// The member's list of members differs from this node's.
    MemberList,
    /// The member may have lost acknowledged writes and has not been repaired yet.
    Unverified,
    /// The given partition is moving between nodes, which holds up purging.
    Rebalancing(PartitionId),
    /// The given partition has not completed anti-entropy with the given owner in the current purge epoch.
    Exchange(PartitionId, NodeId),
    /// The member holds undelivered hints from an earlier purge epoch.
    Hints,
    /// The member is still coordinating requests from an earlier purge epoch.
    Requests,
}
