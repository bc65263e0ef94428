//! Bugs that the simulator can inject into the rule by which a join drops duplicates.

use std::cell::Cell;

use super::{Receipts, Version};

thread_local! {
    /// A join has no context that could carry the bug, and a simulation runs on one thread.
    static INJECTED: Cell<Option<DuplicateBug>> = const { Cell::new(None) };
}

/// A bug that keeps a duplicate although its receipt is closed. Violates I3 (retries are idempotent).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DuplicateBug {
    /// A receipt matches only the attempts that have the same bytes.
    MatchReceiptByBytes,
    /// A duplicate is dropped only if it is older than the write that closed its receipt.
    KeepNewerDuplicates,
}

impl DuplicateBug {
    /// Sets the bug of all joins on this thread.
    pub fn inject(bug: Option<Self>) {
        INJECTED.set(bug);
    }

    /// Returns whether the injected bug keeps `version`.
    pub(super) fn keeps(receipts: &Receipts, version: &Version) -> bool {
        match INJECTED.get() {
            Some(Self::MatchReceiptByBytes) => {
                receipts.of(version.write_id).all(|receipt| receipt.fingerprint != version.fingerprint())
            }
            Some(Self::KeepNewerDuplicates) => receipts.closed_at(version.write_id) <= Some(version.hlc),
            None => false,
        }
    }
}
