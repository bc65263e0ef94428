//! Deliberate bugs, which prove that the simulator's checkers work.

/// A bug that `Database::inject_bug` switches on. That method exists only with the feature `fault-injection`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// A change of a table is answered, and a deleted table's name is used again, before the leases have ended.
    SkipLeaseWait,
    /// A node uses a definition after its lease has ended.
    KeepLease,
    /// A table gets the ID of the deleted table of the same name, and thereby its items.
    ReuseTableId,
    /// A write whose outcome is unknown is evaluated and sent again, so `ADD` can count twice.
    EvaluateAfterUnknownOutcome,
    /// A write whose outcome is unknown is answered with `ServiceUnavailable`, which promises that it had no effect.
    ReportUnknownAsUnavailable,
    /// An absent item is written if it is still absent, whatever its revision. A delayed write can then take effect
    /// after the item was created and deleted.
    AbsentHasNoRevision,
    /// An item is written without any condition, so concurrent updates are lost.
    WriteWithoutRevision,
    /// A guess counts as a read, so a condition can fail because of an outdated copy.
    TrustGuess,
    /// A query ends at a range read that finds only deleted items.
    QueryEndsAtEmptyRange,
    /// A dead index entry is deleted without a fence, although its writer may still name it.
    NoFence,
    /// An absent item whose revision is not the basis of an entry counts as changed.
    AbsentNotFenced,
    /// An item whose revision is below the basis of an entry counts as changed, although that basis may be the guess of
    /// a proposal that is chosen later.
    GuessedBasisNotFenced,
    /// All entries of an item and an index key have one address, so a late delete removes a new one.
    EntryWithoutNonce,
    /// An index entry is written after its item.
    EntryAfterItem,
    /// An entry that only an intent names counts as dead.
    IntentNonceNotNamed,
    /// A page of an index omits an item whose key is no longer that of the entry.
    SkipMovedItem,
    /// The old entry of an item whose index key changes is deleted instead of retired.
    NoRetiredEntry,
    /// A page is not read again, so it can show only the later items of a transaction.
    NoPageReread,
    /// A backfill begins while nodes still write under the old definition.
    NoWaitForLeases,
    /// A backfill begins, or a stream is enabled, while writes under the old definition are still on their way.
    NoWaitForWrites,
    /// A write can be proposed however long ago its request began.
    WriteWithoutDeadline,
    /// A write that outlasts its lease is acknowledged without a check of the definition.
    NoCheckAfterWrite,
    /// A write that changes nothing is acknowledged although its item lacks an index entry.
    NoChangeSkipsSettle,
    /// A reader that finds no record for an intent shows the old image without reading the item again.
    NoReread,
    /// `TransactGetItems` reads each item once.
    SingleCollect,
    /// A `ConditionCheck` stores no intent.
    CheckWithoutIntent,
    /// A transaction is marked as done before its intents are installed.
    RecordRemovedEarly,
    /// The record of a committed transaction keeps its TTL.
    CommittedRecordExpires,
    /// A transaction is answered before its intents are installed.
    AnswerBeforeInstall,
    /// A repeated token of a committed transaction is answered before the intents are installed.
    RepeatAnswersAtOnce,
    /// A publisher appends an event without searching the log for it.
    NoSearch,
    /// A publisher whose slot was taken counts its event as published.
    ConflictCountsAsPublished,
    /// A write replaces an event without publishing it.
    WriteOverEvent,
    /// A publisher ignores the trim point.
    NoTrimCheck,
    /// A publisher that has fallen behind the trim point goes on without reading its item again.
    NoRereadAfterTrim,
    /// A publisher checks the trim point only for the slot that has its event.
    TrimCheckOnlyAtTheEnd,
    /// A log is trimmed without a pass over the table.
    TrimWithoutSweep,
    /// A stream that is too large is cut without a pass over the table.
    CutWithoutPass,
    /// `GetRecords` reads past a slot that it did not see.
    ReaderSkipsGap,
    /// `GetRecords` returns slots below the trim point.
    ReaderIgnoresTrimPoint,
    /// The sweeper deletes by its node's clock instead of the time on which the members agree.
    ExpireByOwnClock,
    /// A repeat that changes nothing leaves no receipt, so a late first attempt can still take effect.
    RepeatWithoutReceipt,
    /// A writer that finds a tombstone does not search the item's archived receipts.
    DeleteDropsReceipts,
}
