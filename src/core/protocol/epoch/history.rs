//! The disk epoch history of one data directory.

use crate::wire::{DiskEpoch, EpochCheck};

/// Maximum number of write progress markers that a data directory keeps so that peers can detect a rollback of it. The
/// full list takes about 3 KiB in a message.
///
/// Each restart adds a marker. A peer that has missed more restarts than this limit mistakes the directory for an older
/// copy. The node must then run anti-entropy, but loses no data.
pub const EPOCH_HISTORY_MAX: usize = 256;

/// The history that a node presents to its peers so that they can detect a rollback of its data directory. It lists the
/// write progress markers (disk epochs) that peers may have seen, oldest first, including those recorded as lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct EpochHistory {
    previous: Vec<DiskEpoch>,
    pub(super) current: DiskEpoch,
}

impl EpochHistory {
    /// Creates the history that peers check to detect a rollback of this node's disk. `previous` holds the write
    /// progress markers of earlier processes, and `process` is the random ID of the running process.
    pub(super) fn new(previous: Vec<DiskEpoch>, process: u64) -> Self {
        Self { previous, current: DiskEpoch { process, counter: 0 } }
    }

    /// Builds the request that asks a peer to check this data directory's history for signs of a rollback.
    pub(super) fn to_check(&self) -> EpochCheck {
        EpochCheck { current: self.current, previous: self.previous.clone() }
    }

    /// Returns the data directory's newest [`EPOCH_HISTORY_MAX`] write progress markers, including the current one, to
    /// persist for rollback detection after a restart.
    pub(super) fn all_epochs(&self) -> Vec<DiskEpoch> {
        let mut epochs = self.previous.clone();
        epochs.push(self.current);
        epochs.split_off(epochs.len().saturating_sub(EPOCH_HISTORY_MAX))
    }

    pub(super) fn covers(&self, epoch: DiskEpoch) -> bool {
        covers_epoch(self.current, &self.previous, epoch)
    }

    /// Records in the rollback detection history that this data directory never reached the write progress marker
    /// `epoch`. The marker comes from another disk or from a later state of this disk. If another process issued it,
    /// all markers of that process are treated as accounted for.
    pub(super) fn record_missing(&mut self, epoch: DiskEpoch) {
        if epoch.process == self.current.process {
            self.current.counter = self.current.counter.max(epoch.counter);
            return;
        }
        // A snapshot from before this moment has not recorded the loss, and must not inherit the epoch unnoticed.
        self.current.counter = self.current.counter.saturating_add(1);
        self.previous.retain(|known| known.process != epoch.process);
        self.previous.push(DiskEpoch { counter: u32::MAX, ..epoch });
        // Apply the limit of the persisted history, so that a peer cannot grow the list without bound.
        self.previous.drain(..self.previous.len().saturating_sub(EPOCH_HISTORY_MAX));
    }

    /// Adds the epochs of the node's earlier directories as far as there is room. Returns whether any was new.
    pub(super) fn inherit(&mut self, older: &[DiskEpoch]) -> bool {
        let merged = inherit(&self.previous, older, EPOCH_HISTORY_MAX);
        std::mem::replace(&mut self.previous, merged) != self.previous
    }
}

/// Returns the last `limit` epochs of `older` followed by `history`, with the highest counter of each process.
pub(super) fn inherit(history: &[DiskEpoch], older: &[DiskEpoch], limit: usize) -> Vec<DiskEpoch> {
    let mut merged = history[history.len().saturating_sub(limit)..].to_vec();
    for epoch in older.iter().rev().take(limit) {
        if let Some(known) = merged.iter_mut().find(|known| known.process == epoch.process) {
            known.counter = known.counter.max(epoch.counter);
        } else if merged.len() < limit {
            merged.insert(0, *epoch);
        }
    }
    merged
}

/// Returns whether a data directory's history accounts for the write progress marker `epoch`, by listing the same
/// process with at least the same counter. The directory has then either reached that marker or recorded its loss.
pub(super) fn covers_epoch(current: DiskEpoch, previous: &[DiskEpoch], epoch: DiskEpoch) -> bool {
    let covers = |known: &DiskEpoch| known.process == epoch.process && known.counter >= epoch.counter;
    covers(&current) || previous.iter().any(covers)
}
