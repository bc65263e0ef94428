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
}

impl InjectedBug {
    /// All bugs.
    pub const ALL: &[Self] = &[Self::SkipLeaseWait, Self::KeepLease, Self::ReuseTableId];
}
