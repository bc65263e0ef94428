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
    /// I3: a write that two owners coordinated is replaced under one of its dots only.
    KeepTwins,
    /// A write without a context replaces what its coordinator's own copy shows.
    ReplaceOwnCopy,
    /// I3: replicas that are consulted do not say what they know of a write.
    ForgetWrites,
    /// I3: what they said is believed though the item has been written over since.
    ConsultOnce,
    /// I3: a replica confirms a write that is replaced, or loses to a later one, and does not note its id.
    ConfirmNameless,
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
    /// I4: clocks are joined though one side lost a record since it was compared.
    SettleOtherLife,
    /// Operations that waited for a lookup go on while the item is being looked up again.
    PassLatch,
    /// I8: one of the other owners is not asked before an item is reaped.
    ReapTooEarly,
    /// I8: members are not asked about hints.
    ReapDespiteHints,
    /// I8: what the clock covers is joined all the same.
    TakeObsoleteBack,
    /// I8: a dot is obsolete though earlier ones of its actor were never seen.
    ObsoleteOverGaps,
    /// I8: an owner that may have lost something confirms what is to be reaped.
    ConfirmUnverified,
    /// I8: a read believes copies that it heard before others were reaped.
    TrustEarlyCopies,
    /// I8: a coordinator whose clock does not count shows what an owner in doubt has.
    ShowUnjudged,
    /// I8: a coordinator that cannot read its own copy shows what its clock may call obsolete.
    ShowBesideUnreadable,
    /// I8: a tombstone is refused as obsolete though the last write that it deleted is still here.
    KeepLastWrite,
    /// I8: what was refused stays until the clocks cover all that has entered its past since it was reaped.
    AskByWholePast,
    /// I8: with one damaged record a replica forgets what is obsolete of all other items.
    ForgetWholeClock,
    /// I8: the clock's record does not keep up with the end of the change log.
    TrimNeededLog,
    /// An owner drops what is over by itself, and tells nobody.
    ExpireLocally,
    /// I13: entries are stripped without asking anybody.
    StripUnproven,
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
    /// H5: a newcomer is ready without clock and change log of the settled owners.
    ReadyWithoutClock,
    /// H7: an owner that has not caught up yet coordinates, and confirms what is to be reaped.
    JoinerJudges,
    /// H8: who is to own a partition keeps what has been reaped since it was copied.
    KeepReaped,
    /// H9: a partition is dropped before its owners have what only this node had.
    DropBeforeLastExchange,
    /// H10: hints wait for an owner of before.
    KeepHintsOfFormerOwners,
    /// H11: a node that is to leave goes before others have what it holds.
    LeaveAtOnce,
    /// H12: only the settled owners are asked before an item is reaped.
    ReapBySettledCrew,
    /// H13: an actor goes on minting under another holding.
    KeepActorOnMove,
    /// A partition that came back has the life that it had before it left.
    TakeLateSettle,
}

impl InjectedBug {
    /// Every one of them.
    pub const ALL: [Self; 46] = [
        Self::JoinByNewPolicy,
        Self::KeepStandInActor,
        Self::KeepActorOfLostRecord,
        Self::KeepTwins,
        Self::ReplaceOwnCopy,
        Self::ForgetWrites,
        Self::ConsultOnce,
        Self::ConfirmNameless,
        Self::TrustOwnPage,
        Self::ListByOneOwner,
        Self::TrustHead,
        Self::WriteBesideHead,
        Self::CompareBeforeFsync,
        Self::CountGoneCopies,
        Self::SettleOtherLife,
        Self::PassLatch,
        Self::ReapTooEarly,
        Self::ReapDespiteHints,
        Self::TakeObsoleteBack,
        Self::ObsoleteOverGaps,
        Self::ConfirmUnverified,
        Self::TrustEarlyCopies,
        Self::ShowUnjudged,
        Self::ShowBesideUnreadable,
        Self::KeepLastWrite,
        Self::AskByWholePast,
        Self::ForgetWholeClock,
        Self::TrimNeededLog,
        Self::ExpireLocally,
        Self::StripUnproven,
        Self::AnswerUnderAnyName,
        Self::ReadOldCrewOnly,
        Self::CountOldCrewOnly,
        Self::StoreMergeOnOldCrewOnly,
        Self::ForgetHolding,
        Self::SettleUncompared,
        Self::CompareSettledCrewOnly,
        Self::ReadyWithoutClock,
        Self::JoinerJudges,
        Self::KeepReaped,
        Self::DropBeforeLastExchange,
        Self::KeepHintsOfFormerOwners,
        Self::LeaveAtOnce,
        Self::ReapBySettledCrew,
        Self::KeepActorOnMove,
        Self::TakeLateSettle,
    ];
}
