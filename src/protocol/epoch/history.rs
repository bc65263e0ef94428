//! The disk epoch history of one data directory.

use crate::wire::{DiskEpoch, EpochCheck};

/// Maximum number of write progress markers that a data directory keeps for rollback detection, about 3 KiB in a frame.
///
/// A peer that missed more restarts than this mistakes the directory for an older copy. That costs a verification by
/// anti-entropy, but loses no data.
pub const EPOCH_HISTORY_MAX: usize = 256;

/// The history that a node presents to its peers so that they can detect a rollback of its data directory. It lists the
/// write progress markers (disk epochs) that peers may have seen, oldest first, including those recorded as lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct EpochHistory {
    previous: Vec<DiskEpoch>,
    pub(super) current: DiskEpoch,
}

impl EpochHistory {
    /// Creates the history for disk rollback detection from the `previous` write progress markers and a new one with
    /// the ID `process`.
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

    /// Records that this data directory lacks the write progress marker `epoch`, which belongs to another disk or to a
    /// later state of this one. The entry for another process covers all of that process's counter values.
    pub(super) fn record_missing(&mut self, epoch: DiskEpoch) {
        if epoch.process == self.current.process {
            self.current.counter = self.current.counter.max(epoch.counter);
            return;
        }
        self.previous.retain(|known| known.process != epoch.process);
        self.previous.push(DiskEpoch { counter: u32::MAX, ..epoch });
        // Apply the limit of the persisted history, so that a peer cannot grow the list without bound.
        self.previous.drain(..self.previous.len().saturating_sub(EPOCH_HISTORY_MAX));
    }
}

/// Returns whether a data directory's history accounts for the write progress marker `epoch`, by listing the same
/// process with at least the same counter. The directory has then either reached that marker or recorded its loss.
pub(super) fn covers_epoch(current: DiskEpoch, previous: &[DiskEpoch], epoch: DiskEpoch) -> bool {
    let covers = |known: &DiskEpoch| known.process == epoch.process && known.counter >= epoch.counter;
    covers(&current) || previous.iter().any(covers)
}
