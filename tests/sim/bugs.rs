//! Bugs that are injected on purpose, to prove that the checkers detect them.
//!
//! Where possible, a bug is implemented in the simulator's models of the network, the disk and process startup, so that
//! the code under test is the code that ships. The others need a hook in that code ([`InjectedBug`],
//! `Layout::with_two_copies_on_one_node`). `bug_seeds` gives a seed on which a checker detects each bug, or names the
//! unit test that covers it instead.

use core::fmt;

use quorate_dynamodb::InjectedBug as DynamoDbBug;
use quorate_model::feed::FeedBug;
use quorate_model::objects::VersionBug;
use quorate_protocol::control::ControlBug;
use quorate_protocol::purge::PurgeBug;
use quorate_protocol::version::JoinBug;
use quorate_shard::InjectedBug;

use crate::bug_seeds::{INJECTED_BUGS, UNDETECTED_BUGS};

/// A deliberate bug that the simulator injects to prove that a checker detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimBug {
    /// A bug in the shard code.
    Shard(InjectedBug),
    /// A bug in `PurgeTracker`, which decides when tombstones may be purged.
    Purge(PurgeBug),
    /// A bug in `Control`, which makes the decisions of a node as a whole.
    Control(ControlBug),
    /// A bug in the join of two copies of an item.
    Join(JoinBug),
    /// A bug in the DynamoDB API.
    DynamoDb(DynamoDbBug),
    /// A bug in the reader of the change feed.
    Feed(FeedBug),
    /// A bug in the versions of objects.
    Version(VersionBug),
    /// A node counts toward R although recovery dropped fsynced batches of a corrupt log. Violates I4 (unknown is not
    /// absent).
    IgnoreWalCorruption,
    /// A process that restarts on an older disk reuses the actor IDs of its predecessor. Violates I1 (dots are unique).
    ReuseActor,
    /// A retry uses a new write ID. Violates I3 (retries are idempotent).
    NewIdOnRetry,
    /// A client marks its first attempts as repeats too, so their receipts evict those of retried writes. Violates I3
    /// (retries are idempotent).
    RepeatEveryWrite,
    /// A failed lookup reports the item as absent. Violates I4 (unknown is not absent).
    ErrorAsAbsent,
    /// A node that lost its disk counts toward R immediately. Violates I4 (unknown is not absent).
    TrustLostDisk,
    /// A rollback of a node's disk goes undetected, although a peer remembers a state that the disk no longer has.
    /// Violates I4 (unknown is not absent).
    AcceptUnknownEpochs,
    /// After a power loss, a node assumes that its previous process ran with `sync` durability. Violates I4 (unknown is
    /// not absent).
    AssumeSyncDurability,
    /// A data directory that was restored from a copy is treated as the original. Violates I4 (unknown is not absent).
    IgnoreCopiedDisk,
    /// A corrupt value gets a new, matching checksum. Violates I5 (checksums are end to end).
    ChecksumCorruptValue,
    /// A failed fsync is retried, and the retry reports success. Violates I6 (fsync errors are fatal).
    RetrySync,
    /// A replica acknowledges a merge that it never received. Violates I7 (acknowledgments are accurate).
    AckWithoutStoring,
    /// The disk drops a batch but reports it as committed. Violates I7 (acknowledgments are accurate).
    DropCommits,
    /// A batch is reported as committed one event-loop turn early, so a write can be acknowledged before its commit.
    /// Violates I7 (acknowledgments are accurate).
    AckBeforeCommit,
    /// An fsync is reported as complete as soon as it is requested, so a write is acknowledged before it is durable.
    /// Violates I7 (acknowledgments are accurate).
    AckBeforeFsync,
    /// Blocking read repair counts acknowledgments from replicas that never received the repair. Violates I9 (strict
    /// reads are monotonic).
    SkipWriteBack,
    /// A malformed frame causes a panic. Violates I12 (input cannot crash a node).
    PanicOnGarbage,
    /// A replica assigns a new dot to a write that it received from the coordinator. Violates I3 (retries are
    /// idempotent).
    ReplicaMintsDot,
    /// The layout places two replicas of a partition on one node.
    ColocateReplicas,
    /// A coordinator replicates its new version without that version's siblings.
    SendNewVersionOnly,
    /// A merge request arrives without its version vector, so it replaces nothing.
    DropContextOnMerge,
    /// A node occasionally fails to reply to a request.
    DropReplies,
    /// A node occasionally commits a batch to the wrong partition.
    WriteWrongPartition,
    /// A fallback acknowledges a hint without storing it. Violates I7 (acknowledgments are accurate).
    LoseHint,
    /// A strict write counts hints toward W. Violates I7 (acknowledgments are accurate).
    CountHintsAsOwners,
    /// Item listings omit the items under some leaves of the Merkle tree.
    SkipTreeLeaf,
    /// A stale tree checkpoint is used without the later deltas. Violates I15 (recovered trees match the disk).
    UseStaleTree,
    /// A write occasionally leaves the item's old header in the cache.
    KeepStaleHeader,
    /// A request's time budget starts when the shard handles it rather than on arrival, so it can outlive its deadline.
    IgnoreQueueTime,
    /// A node sends no more gossip to a member once it has marked that member unreachable.
    NeverProbeUnreachable,
    /// A node sends every gossip datagram ten times.
    RepeatGossip,
    /// Shards are not notified when a member becomes reachable again.
    HideRecoveredPeers,
    /// Object GC deletes chunks without bumping the manifest's revision, so a delayed manifest can still apply.
    SkipRevisionBump,
    /// Violates I21 (lifecycle rules spare later writes): a rule deletes a manifest regardless of its revision.
    ExpireAnyRevision,
    /// Violates I42 (jobs outlive their first owner): only the first live owner runs a job.
    NoStandby,
    /// Each attempt of an S3 request has its own caller. Violates I18 (conditional writes are exactly-once).
    NewCallerOnRetry,
    /// The repeat of a cell's write has another timestamp than the first attempt. Violates I3 (retries are idempotent).
    NewCellOnRetry,
    /// An update of a record replaces the current versions instead of those that it has read.
    PatchAsOverwrite,
    /// A removal from a set replaces no version.
    KeepRemovedValue,
    /// A delete of a cell omits the context of its read.
    KeepDeletedCell,
    /// A write to a column with several versions finds none of its cells, so clocks alone order them.
    IgnoreExistingCells,
    /// A write without a timestamp replaces the cells that have chosen the same microsecond.
    ReplaceConcurrentCell,
    /// `update` writes its result even if the item has changed since it was read.
    UpdateAnyRevision,
    /// A contender writes the queue of a lock even if it has changed since it was read.
    LockAnyRevision,
    /// Violates I22 (new formats reach only prepared nodes): an upgraded node encodes the cluster metadata in its
    /// newest format, regardless of the level.
    WriteNewFormatEarly,
    /// Violates I22 (new formats reach only prepared nodes): a member is enabled before the next one is prepared.
    EnableBeforeAllPrepared,
    /// Violates I22 (new formats reach only prepared nodes): a handshake ignores the format levels.
    SkipFormatGate,
    /// Violates I34 (ordered scans are sorted): a scan omits the items on which the replicas differ.
    ScanOmitsDisputed,
    /// Violates I35 (rows keep their files): a chunk file is reported as written before it is fsynced.
    CommitBeforeFileFsync,
    /// Shards take every peer to be nearby.
    IgnoreDistance,
    /// Violates I36 (congestion is not failure): links send all small frames in order, and report no backlog of them.
    QueueLateFrames,
    /// Violates I43 (a snapshot is one instant): a backup reads one holder of each partition instead of a quorum.
    ReadOneHolder,
    /// Violates I43 (a snapshot is one instant): a backup drops the intents of committed transactions too.
    DropAllIntents,
    /// Violates I43 (a snapshot is one instant): a backup reuses an item by its hash although a committed transaction
    /// lists it.
    ReuseListedItems,
    /// Violates I10 (failures never weaken quorums): the out nodes of two concurrent layouts merge as a set.
    MergeOutNodes,
    /// Violates I10 (failures never weaken quorums): an administrator's layout adds 1 to the number, as healing does.
    NumberLayoutsAlike,
}

impl SimBug {
    /// Returns all bugs that can be injected.
    pub fn all() -> impl Iterator<Item = Self> {
        INJECTED_BUGS.iter().map(|(bug, ..)| *bug).chain(UNDETECTED_BUGS.iter().map(|(bug, _)| *bug))
    }

    /// Returns the bug to inject into the shards, if this is a shard bug.
    pub(crate) const fn shard_bug(self) -> Option<InjectedBug> {
        if let Self::Shard(bug) = self { Some(bug) } else { None }
    }

    /// Returns the bug to inject into object stores, if this is one.
    pub(crate) const fn version_bug(self) -> Option<VersionBug> {
        if let Self::Version(bug) = self { Some(bug) } else { None }
    }

    /// Returns the bug to inject into joins, if this is one.
    pub(crate) const fn join_bug(self) -> Option<JoinBug> {
        if let Self::Join(bug) = self { Some(bug) } else { None }
    }
}

impl fmt::Display for SimBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(bug) => write!(f, "{bug:?}"),
            Self::Purge(bug) => write!(f, "{bug:?}"),
            Self::Control(bug) => write!(f, "{bug:?}"),
            Self::Join(bug) => write!(f, "{bug:?}"),
            Self::DynamoDb(bug) => write!(f, "{bug:?}"),
            Self::Feed(bug) => write!(f, "{bug:?}"),
            Self::Version(bug) => write!(f, "{bug:?}"),
            other => write!(f, "{other:?}"),
        }
    }
}
