//! The state that a running operation shares with its caller.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

/// The progress and the warnings of an operation. The caller polls it while the operation runs.
#[derive(Debug, Default)]
pub struct Progress {
    total: Cell<u64>,
    done: Cell<u64>,
    warnings: RefCell<Vec<String>>,
    /// The hashes of all warnings so far.
    seen: RefCell<BTreeSet<u64>>,
}

impl Progress {
    /// Returns the number of bytes of items and objects that were processed, and an estimate of their total.
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.get(), self.total.get().max(self.done.get()))
    }

    /// Returns the warnings since the last call.
    pub fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    pub(crate) fn set_total(&self, bytes: u64) {
        self.total.set(bytes);
    }

    pub(crate) fn restart(&self) {
        self.done.set(0);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.done.update(|done| done.saturating_add(bytes));
    }

    /// Adds a warning, unless it has been given before.
    pub(crate) fn warn(&self, message: String) {
        if self.seen.borrow_mut().insert(xxh3_64(message.as_bytes())) {
            self.warnings.borrow_mut().push(message);
        }
    }
}
