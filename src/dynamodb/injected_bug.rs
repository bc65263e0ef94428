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
    /// A query ends at a range read that finds only deleted items.
    QueryEndsAtEmptyRange,
}

impl InjectedBug {
    /// All bugs.
    pub const ALL: &[Self] = &[
        Self::SkipLeaseWait,
        Self::KeepLease,
        Self::ReuseTableId,
        Self::EvaluateAfterUnknownOutcome,
        Self::ReportUnknownAsUnavailable,
        Self::AbsentHasNoRevision,
        Self::WriteWithoutRevision,
        Self::QueryEndsAtEmptyRange,
    ];
}
