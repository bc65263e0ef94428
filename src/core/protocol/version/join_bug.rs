//! Bugs that the simulator can inject into the join of two copies of an item.

use std::cell::Cell;

thread_local! {
    /// A join has no context that could carry the bug, and a simulation runs on one thread.
    static INJECTED: Cell<Option<JoinBug>> = const { Cell::new(None) };
}

/// A bug that keeps a duplicate although its receipt is closed, or loses a touch or the effect of a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinBug {
    /// A receipt matches only the attempts that have the same bytes.
    MatchReceiptByBytes,
    /// A duplicate is dropped only if it is older than the write that closed its receipt.
    KeepNewerDuplicates,
    /// An expiry tombstone wins over a value that has been touched since.
    TombstoneAlwaysWins,
    /// The later expiry wins regardless of the touch counts.
    LatestExpiryWins,
    /// A copy with a dot is taken to have all touches of that version.
    KnownDotHidesTouch,
    /// Violates I48 (updates keep touches): the last touch changes no value that it has not read.
    IgnoreLastTouch,
    /// Violates I48 (updates keep touches): the last touch also changes an expiry that was kept from a later put.
    LastTouchUndoesPut,
    /// Violates I48 (updates keep touches): a value is dropped at its kept expiry, which a touch may have extended.
    ExpireKeptValue,
    /// The last touch extends a value with a kept expiry, although that touch has found it expired.
    TouchRevivesExpired,
    /// Violates I49 (updates keep deletes): a read reports a delete only if the item also has a value.
    HideLoneDelete,
    /// Violates I49 (updates keep deletes): a tombstone is purged although a sibling has the deleted attributes.
    PurgeDeleteWithSibling,
}

impl JoinBug {
    /// Sets the bug of all joins on this thread.
    pub fn inject(bug: Option<Self>) {
        INJECTED.set(bug);
    }
}

/// Returns whether `bug` is the injected bug of this thread.
pub(super) fn has_bug(bug: JoinBug) -> bool {
    INJECTED.get() == Some(bug)
}
