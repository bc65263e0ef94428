//! The disk epoch history of one data directory.

use crate::wire::{DiskEpoch, EpochCheck};

/// Maximum number of disk epochs (write progress markers for rollback detection) in a data directory's history, about 3
/// KiB in a frame.
///
/// A peer that missed more restarts than this mistakes the directory for an older copy. That costs a verification by
/// anti-entropy, but loses no data.
pub const EPOCH_HISTORY_MAX: usize = 256;

/// The disk epochs of this data directory that peers may have seen, oldest first, including those recorded as lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct EpochHistory {
    previous: Vec<DiskEpoch>,
    pub(super) current: DiskEpoch,
}

impl EpochHistory {
    /// Starts a new disk epoch with the ID `process` after the `previous` epochs.
    pub(super) fn new(previous: Vec<DiskEpoch>, process: u64) -> Self {
        Self { previous, current: DiskEpoch { process, counter: 0 } }
    }

    /// Returns the epoch check (disk rollback check) that presents this history to a peer.
    pub(super) fn to_check(&self) -> EpochCheck {
        EpochCheck { current: self.current, previous: self.previous.clone() }
    }

    /// Returns the newest [`EPOCH_HISTORY_MAX`] disk epochs, including the current one, to persist for the next
    /// process.
    pub(super) fn all_epochs(&self) -> Vec<DiskEpoch> {
        let mut epochs = self.previous.clone();
        epochs.push(self.current);
        epochs.split_off(epochs.len().saturating_sub(EPOCH_HISTORY_MAX))
    }

    pub(super) fn covers(&self, epoch: DiskEpoch) -> bool {
        covers_epoch(self.current, &self.previous, epoch)
    }

    /// Records that this directory lacks `epoch`, which belongs to another disk or to a later state of this one. The
    /// entry for another process covers all of that process's counter values.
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

/// Returns whether a history contains the process of `epoch` with at least the same counter, because the directory
/// either went through that disk epoch (write progress marker) or has recorded its loss.
pub(super) fn covers_epoch(current: DiskEpoch, previous: &[DiskEpoch], epoch: DiskEpoch) -> bool {
    let covers = |known: &DiskEpoch| known.process == epoch.process && known.counter >= epoch.counter;
    covers(&current) || previous.iter().any(covers)
}
