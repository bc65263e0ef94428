//! The outputs of [`Control`](super::Control).

use std::sync::Arc;

use bytes::Bytes;

use super::{ControlRecord, ControlSnapshot, ReportRound};
use crate::epoch::{UnverifiedReason, Verification};
use crate::formats::{FormatLevel, FormatMismatch};
use crate::purge::{PurgeGossip, PurgeState, StaleDisk};
use crate::ring::{ClusterMetadata, RemovedBy, ReplicaConfig};
use crate::types::{NodeId, PartitionId};
use crate::view::View;
use crate::wire::EpochCheck;

/// An action that the driver executes, in order. The first five write to the data directory, and end with an fsync.
#[derive(Debug, Clone)]
pub enum ControlOutput {
    /// Store these records atomically.
    Persist(Vec<(ControlRecord, Bytes)>),
    /// Raise the `FORMAT` file to at least this level, so that an older release refuses the directory.
    RaiseFormat(FormatLevel),
    /// Replace the replica configurations of these partitions. The shards are not running.
    StoreReplicaConfigs(Vec<(PartitionId, ReplicaConfig)>),
    /// Create the storage of those of these partitions that have none. The shards are not running.
    CreatePartitions(Vec<PartitionId>),
    /// Drop all partitions and hints, because the node was written off. The shards are not running.
    DropItems,
    /// Replace the snapshot that the rest of the node reads, and adapt the links and the failure detector to it.
    Publish(Arc<ControlSnapshot>),
    /// Start the shards, the failure detector and the links, with the latest snapshot.
    StartShards {
        /// Whether the data directory has belonged to no cluster before.
        is_new_disk: bool,
    },
    /// Pass an update to every shard. Before [`Self::StartShards`], it becomes their first input.
    TellShards(ShardUpdate),
    /// Ask every shard for a report that follows the earlier updates, and pass all of them to
    /// [`Control::handle_reports`](super::Control::handle_reports). The request is repeated if a shard does not answer.
    RequestReports(ReportRound),
    /// Send a message on the control link to a member, or drop it if that link is down.
    Send(NodeId, ControlMessage),
    /// Tell the operator of an event.
    Log(ControlEvent),
    /// Stop the process. No output follows.
    Stop(StopReason),
}

/// An input that all shards of a node get.
#[derive(Debug, Clone)]
pub enum ShardUpdate {
    /// The members, the layout or a setting has changed.
    View(Arc<View>),
    /// The node's disk has become verified or unverified.
    Verification(Verification),
    /// The purge state has changed. With `None`, the shards take no part in replication.
    Purge(Option<PurgeState>),
    /// An administrator accepts the majority losses that the shards have detected.
    AcceptLoss,
    /// The node has handed over all data, and its departure can no longer be canceled.
    CloseFeed,
}

/// A request to another member.
#[derive(Debug, Clone)]
pub enum ControlMessage {
    /// This node's disk epochs, which the member compares with those that it remembers.
    EpochCheck(EpochCheck),
    /// This node's purge progress. It has no reply.
    PurgeGossip(PurgeGossip),
    /// This node's cluster metadata. The member merges it, and replies with the result.
    Metadata(Arc<ClusterMetadata>),
}

/// An event that the operator should know of, and that two snapshots do not show.
#[derive(Debug, Clone)]
pub enum ControlEvent {
    /// The data directory is trusted only because of `--accept-loss`.
    LossAccepted,
    /// The previous process stopped before anti-entropy had repaired a loss.
    StillUnverified,
    /// The verification has changed. There is a reason if the node may have lost writes.
    Verification(Verification, Option<UnverifiedReason>),
    /// This member has returned with a disk that was replaced or rolled back.
    MemberLostDisk(NodeId),
    /// The metadata of a cluster that was created separately has been rejected.
    ForeignMetadata,
    /// Metadata of a newer format level has been rejected.
    UnsupportedMetadata(FormatMismatch),
    /// The node announces its address, for this time in the life of the process.
    AddressAnnounced(u32),
    /// Healing has committed the layout with this description.
    Healed(String),
    /// Healing has dropped the decision with this description, because the layout has changed since its poll.
    HealingOvertaken(String),
    /// The node has handed over all data, and waits for watches to read its feed logs.
    FeedClosed,
}

/// The reason why a process stops.
#[derive(Debug, Clone)]
pub enum StopReason {
    /// The node has handed over all data, and another member has confirmed its removal.
    Left,
    /// The node was removed before this process started.
    Removed {
        /// The author of the removal.
        by: RemovedBy,
        /// The metadata with the removal.
        metadata: Arc<ClusterMetadata>,
        /// The members to which the driver offers `metadata` once more. A node that has removed itself may have crashed
        /// before any of them learned of that.
        recipients: Vec<NodeId>,
    },
    /// The node was written off. It must start again, and then discards its data.
    WrittenOff,
    /// The data directory is so old that it could bring deleted values back.
    StaleDisk(StaleDisk, StaleRemedy),
    /// The node has rejoined through a seed that a member knows as removed or revoked.
    RemovedSource {
        /// The seed.
        seed: NodeId,
        /// The name of the member.
        member: String,
    },
}

/// The recovery advice in the error for a data directory that is too old to rejoin the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StaleRemedy {
    /// All other members are known to have complete data, so the outdated data directory can be replaced by an empty
    /// one.
    #[error(
        "the other members have complete copies: if `quorate cluster can-stop` confirms that for this node, \
         empty the directory and start the node, which rejoins through its `seeds`"
    )]
    Refill,
    /// The outdated data directory must be kept, because the named members are not known to have complete data.
    #[error(
        "keep the directory, which may hold the last copy of some items (unreachable or unverified: {0}); start the \
         node again when those members have recovered, or once with --accept-loss, which can undo deletes"
    )]
    UnverifiedMembers(String),
    /// The outdated data directory must be kept, because with a replication factor of 1 it holds the only copy of its
    /// items.
    #[error(
        "keep the directory, which holds the only copy of its items; start the node once with --accept-loss, which \
         can undo deletes"
    )]
    OnlyCopy,
}
