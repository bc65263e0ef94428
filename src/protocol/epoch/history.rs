//! A line of lives: all that one data directory knows of itself.

use crate::wire::{DiskEpoch, EpochCheck};

/// Lives that a directory remembers of itself. A member that was away for longer than so many starts takes it for an
/// older copy, which costs a comparison and no data. 3 KiB in a frame.
pub const EPOCH_HISTORY_MAX: usize = 256;

/// The lives of a directory that somebody may have heard of, oldest first, and those that it lacks and knows to lack.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct EpochHistory {
    previous: Vec<DiskEpoch>,
    pub(super) current: DiskEpoch,
}

impl EpochHistory {
    /// A process goes on with a directory that has this past.
    pub(super) fn new(previous: Vec<DiskEpoch>, process: u64) -> Self {
        Self { previous, current: DiskEpoch { process, counter: 0 } }
    }

    /// What a member is asked to vouch for.
    pub(super) fn to_check(&self) -> EpochCheck {
        EpochCheck { current: self.current, previous: self.previous.clone() }
    }

    /// All of it: the past of the next process.
    pub(super) fn all_epochs(&self) -> Vec<DiskEpoch> {
        let mut epochs = self.previous.clone();
        epochs.push(self.current);
        epochs.split_off(epochs.len().saturating_sub(EPOCH_HISTORY_MAX))
    }

    pub(super) fn covers(&self, epoch: DiskEpoch) -> bool {
        covers_epoch(self.current, &self.previous, epoch)
    }

    /// The directory lacks what another one had, or a later state of it, and that is noted: all of that process's.
    pub(super) fn record_missing(&mut self, epoch: DiskEpoch) {
        if epoch.process == self.current.process {
            self.current.counter = self.current.counter.max(epoch.counter);
            return;
        }
        self.previous.retain(|known| known.process != epoch.process);
        self.previous.push(DiskEpoch { counter: u32::MAX, ..epoch });
        // As many as the next process will remember, whatever a member says.
        self.previous.drain(..self.previous.len().saturating_sub(EPOCH_HISTORY_MAX));
    }
}

/// Whether a directory that was where it says has been, or has atoned for, this life.
pub(super) fn covers_epoch(current: DiskEpoch, previous: &[DiskEpoch], epoch: DiskEpoch) -> bool {
    let covers = |known: &DiskEpoch| known.process == epoch.process && known.counter >= epoch.counter;
    covers(&current) || previous.iter().any(covers)
}
