//! Bugs that tests inject on purpose, to show that a checker detects each of them.
//!
//! They can be switched on only with the feature `fault-injection`. Without it, every check for one is constant
//! `false`.

/// A deliberate violation of one invariant (`src/docs/invariants.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// What there is of an item is joined as its table would have it now, as far as the joining node has heard.
    JoinByNewPolicy,
    /// I1: a stand-in goes on minting with an actor whose hint was delivered and removed.
    KeepStandInActor,
    /// I1: an actor goes on minting after a record of its partition was lost.
    KeepActorOfLostRecord,
    /// A write without a context replaces what its coordinator's own copy shows.
    ReplaceOwnCopy,
    /// I3: replicas that are consulted do not say what they know of a write.
    ForgetWrites,
    /// I3: what they said is believed though the item has been written over since.
    ConsultOnce,
    /// A range shows what its coordinator holds, and asks nobody else.
    TrustOwnPage,
    /// A scan lists what the first owner has who tells.
    ListByOneOwner,
    /// I4 and I5: the head of an item is taken for the item.
    TrustHead,
    /// I5: a write goes by the head of this node's copy though it keeps a value of that.
    WriteBesideHead,
    /// I4: an exchange counts before what it brought is fsynced.
    CompareBeforeFsync,
    /// I7: a copy counts though its holder's connection broke before the quorum was met.
    CountGoneCopies,
    /// Operations that waited for a lookup go on while the item is being looked up again.
    PassLatch,
    /// I3: a repeated write leaves no receipt in the record.
    OmitReceipts,
    /// I3: a forwarding node relays the reply to the first attempt although it has sent a repeat.
    AcceptFirstAttemptReply,
    /// I8, floor: a coordinator stamps writes by its wall clock alone.
    StampBelowCut,
    /// I8, repair: an epoch is reported without an exchange with the other owners.
    ReportUnrepaired,
    /// I8, drain: an epoch is reported despite hints and requests from earlier epochs.
    ReportUndrained,
    /// I8, hint age: a hint gets the current epoch, however old its data is.
    RejuvenateHints,
    /// I8, frame fence: frames are accepted from any epoch.
    AcceptOldFrames,
    /// I13: a write gives the vector entries that it takes from its context no new timestamp.
    KeepContextStamps,
    /// H1: a replica answers whoever goes by another holding.
    AnswerUnderAnyName,
    /// H2: a read needs its quorum among the settled owners only.
    ReadOldCrewOnly,
    /// H2: so does a write.
    CountOldCrewOnly,
    /// H2: so does the write-back of a strict read.
    StoreMergeOnOldCrewOnly,
    /// A holding is gone by that is not written down.
    ForgetHolding,
    /// H5: a newcomer is ready without an exchange.
    SettleUncompared,
    /// H5: a newcomer does not ask the owners of other open crews.
    CompareSettledCrewOnly,
    /// H7: an owner that has not caught up yet coordinates.
    JoinerJudges,
    /// H8: an exchange counts without a recheck of the partners.
    SkipRecheck,
    /// H9: a partition is dropped before its owners have what only this node had.
    DropBeforeLastExchange,
    /// H10: hints wait for an owner of before.
    KeepHintsOfFormerOwners,
    /// H11: a node that is to leave goes before others have what it holds.
    LeaveAtOnce,
    /// H13: an actor goes on minting under another holding.
    KeepActorOnMove,
}

impl InjectedBug {
    /// Every one of them.
    pub const ALL: [Self; 34] = [
        Self::JoinByNewPolicy,
        Self::KeepStandInActor,
        Self::KeepActorOfLostRecord,
        Self::ReplaceOwnCopy,
        Self::ForgetWrites,
        Self::ConsultOnce,
        Self::TrustOwnPage,
        Self::ListByOneOwner,
        Self::TrustHead,
        Self::WriteBesideHead,
        Self::CompareBeforeFsync,
        Self::CountGoneCopies,
        Self::PassLatch,
        Self::OmitReceipts,
        Self::AcceptFirstAttemptReply,
        Self::StampBelowCut,
        Self::ReportUnrepaired,
        Self::ReportUndrained,
        Self::RejuvenateHints,
        Self::AcceptOldFrames,
        Self::KeepContextStamps,
        Self::AnswerUnderAnyName,
        Self::ReadOldCrewOnly,
        Self::CountOldCrewOnly,
        Self::StoreMergeOnOldCrewOnly,
        Self::ForgetHolding,
        Self::SettleUncompared,
        Self::CompareSettledCrewOnly,
        Self::JoinerJudges,
        Self::SkipRecheck,
        Self::DropBeforeLastExchange,
        Self::KeepHintsOfFormerOwners,
        Self::LeaveAtOnce,
        Self::KeepActorOnMove,
    ];
}
