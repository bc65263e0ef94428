//! Rules broken on purpose, to prove that the net catches fish.
//!
//! Each mutation lives in the world's own shims (the network, the disk, the start of a process): what is tested is the
//! program as it ships. Some cannot be had from outside, and have a hook in the rules ([`InjectedBug`],
//! `Layout::with_two_copies_on_one_node`).
//! `src/sim/tests/main.rs` runs each and asserts that a checker finds it.

use core::fmt;

use quorate_protocol::purge::PurgeBug;
use quorate_shard::InjectedBug;

/// A rule that the world breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimBug {
    /// The shards themselves break it.
    Shard(InjectedBug),
    /// A bug in the purge tracker.
    Purge(PurgeBug),
    /// I4: recovery drops fsynced batches of a damaged log, and the node still counts toward R.
    OverlookLogDamage,
    /// I1: a process that starts again on an older disk draws the actors that its predecessor drew.
    ReuseActor,
    /// I3: a retry carries a new write id.
    NewIdOnRetry,
    /// I4: a lookup that fails says "absent".
    ErrorAsAbsent,
    /// I4: a node that lost its disk counts toward R at once.
    TrustLostDisk,
    /// I4: a member vouches for a disk that does not know what the member remembers of it.
    VouchForAnything,
    /// I4: after a power loss the durability counts that the node has from now on.
    JudgeByNewDurability,
    /// I4: a disk that was put back from a copy passes for the one that was there.
    OverlookCopies,
    /// I5: a damaged value gets a checksum that fits.
    BlessRot,
    /// I6: a failed fsync is retried, and the retry says "done".
    RetrySync,
    /// I7: a peer confirms what it never got.
    ConfirmUnstored,
    /// I7: a shard is told that its turn is committed though the disk dropped it.
    DropCommits,
    /// I7: a shard is told that its turn is committed one turn before it is, so an acknowledgement may leave
    /// before the commit.
    AcknowledgeBeforeCommit,
    /// I7: a shard is told that its turn is fsynced as soon as it asks, so a reply leaves before it is durable.
    ReleaseBeforeDurable,
    /// I9: the merge of a read is confirmed by owners that never got it.
    SkipWriteBack,
    /// I12: a frame that makes no sense ends the process.
    PanicOnGarbage,
    /// I3: a replica gives a write that was passed on to it a name of its own.
    RemintForwarded,
    /// Section 5: a layout with two copies of a partition on one node.
    PlanTwoOnOne,
    /// A coordinator sends its new version without the siblings beside it.
    SendNewVersionOnly,
    /// A merge arrives without the past that it replaces.
    DropContextOnMerge,
    /// A request is never answered.
    SwallowAnswers,
    /// A node commits what a peer sent it to a partition of another.
    StoreElsewhere,
    /// I7: a stand-in confirms a hint and does not keep it.
    LoseHint,
    /// I7: a strict write counts hints.
    CountHintsAsOwners,
    /// Some leaves of the hash tree are not listed.
    SkipTreeLeaf,
    /// A stored hash tree outlives the writes that come after it.
    BelieveStaleTree,
    /// The memory of heads is not told of a write, now and then.
    KeepOldHead,
    /// A request's time counts from its turn, not from its arrival: it is served after its asker has given up.
    ForgetArrival,
    /// A member that was found unreachable is never spoken to again.
    ForgetUnreachable,
    /// A node says everything to others ten times over.
    RepeatGossip,
    /// The shards are not told that a member answers again.
    KeepReturnsFromShards,
    /// Chunks of objects are collected by what a majority shows, as if no write could surface late.
    CollectByMajority,
}

impl SimBug {
    /// Those of the world's shims.
    const HARNESS_BUGS: [Self; 32] = [
        Self::OverlookLogDamage,
        Self::ReuseActor,
        Self::NewIdOnRetry,
        Self::ErrorAsAbsent,
        Self::TrustLostDisk,
        Self::VouchForAnything,
        Self::JudgeByNewDurability,
        Self::OverlookCopies,
        Self::BlessRot,
        Self::RetrySync,
        Self::ConfirmUnstored,
        Self::DropCommits,
        Self::AcknowledgeBeforeCommit,
        Self::ReleaseBeforeDurable,
        Self::SkipWriteBack,
        Self::PanicOnGarbage,
        Self::RemintForwarded,
        Self::PlanTwoOnOne,
        Self::SendNewVersionOnly,
        Self::DropContextOnMerge,
        Self::SwallowAnswers,
        Self::StoreElsewhere,
        Self::LoseHint,
        Self::CountHintsAsOwners,
        Self::SkipTreeLeaf,
        Self::BelieveStaleTree,
        Self::KeepOldHead,
        Self::ForgetArrival,
        Self::ForgetUnreachable,
        Self::RepeatGossip,
        Self::KeepReturnsFromShards,
        Self::CollectByMajority,
    ];

    /// Every mutation there is.
    pub fn all() -> impl Iterator<Item = Self> {
        let purge_bugs = [PurgeBug::AdmitStaleDisk, PurgeBug::SkipAdmission, PurgeBug::IgnoreDisturbances];
        Self::HARNESS_BUGS.into_iter().chain(InjectedBug::ALL.map(Self::Shard)).chain(purge_bugs.map(Self::Purge))
    }

    /// The rule that the shards themselves break.
    pub(crate) const fn shard_bug(self) -> Option<InjectedBug> {
        if let Self::Shard(bug) = self { Some(bug) } else { None }
    }
}

impl fmt::Display for SimBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(bug) => write!(f, "{bug:?}"),
            Self::Purge(bug) => write!(f, "{bug:?}"),
            other => write!(f, "{other:?}"),
        }
    }
}
