//! A line of lives: all that one data directory knows of itself.

use crate::wire::{Life, Vouch};

/// Lives that a directory remembers of itself. A member that was away for longer than so many starts takes it for an
/// older copy, which costs a comparison and no data. 3 KiB in a frame.
pub const LIVES_MAX: usize = 256;

/// The lives of a directory that somebody may have heard of, oldest first, and those that it lacks and knows to lack.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Line {
    past: Vec<Life>,
    pub(super) now: Life,
}

impl Line {
    /// A process goes on with a directory that has this past.
    pub(super) fn begin(past: Vec<Life>, process: u64) -> Self {
        Self { past, now: Life { process, count: 0 } }
    }

    /// What a member is asked to vouch for.
    pub(super) fn vouch(&self) -> Vouch {
        Vouch { now: self.now, past: self.past.clone() }
    }

    /// All of it: the past of the next process.
    pub(super) fn whole(&self) -> Vec<Life> {
        let mut whole = self.past.clone();
        whole.push(self.now);
        whole.split_off(whole.len().saturating_sub(LIVES_MAX))
    }

    pub(super) fn knows(&self, life: Life) -> bool {
        knows(self.now, &self.past, life)
    }

    /// The directory lacks what another one had, or a later state of it, and that is noted: all of that process's.
    pub(super) fn note_lacking(&mut self, life: Life) {
        if life.process == self.now.process {
            self.now.count = self.now.count.max(life.count);
            return;
        }
        self.past.retain(|known| known.process != life.process);
        self.past.push(Life { count: u32::MAX, ..life });
        // As many as the next process will remember, whatever a member says.
        self.past.drain(..self.past.len().saturating_sub(LIVES_MAX));
    }
}

/// Whether a directory that was where it says has been, or has atoned for, this life.
pub(super) fn knows(now: Life, past: &[Life], life: Life) -> bool {
    let covers = |known: &Life| known.process == life.process && known.count >= life.count;
    covers(&now) || past.iter().any(covers)
}
