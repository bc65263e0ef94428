//! The instants that a request notes on its way, for the account of a slow one (`slow`).

use quorate_protocol::coordinator::{Slot, Slots};
use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::REPLICAS_MAX;

use crate::env::Now;

/// When an operation came how far. Zero: not yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Milestones {
    pub(super) taken_up: Instant,
    pub(crate) own_copy: Instant,
    pub(crate) stored: Instant,
    /// By slot. Those that a partition has only while it moves are not timed.
    pub(crate) answered: [Instant; REPLICAS_MAX],
    /// Whether it was asked at all.
    pub(crate) asked: Slots,
}

impl Milestones {
    pub(super) fn take_up(&mut self, now: Now) {
        self.taken_up = now.instant;
    }

    pub(super) fn own_copy_read(&mut self, now: Now) {
        self.own_copy = now.instant;
    }

    pub(super) fn own_copy_stored(&mut self, now: Now) {
        self.stored = now.instant;
    }

    /// An answer to what was asked before counts no more.
    pub(crate) fn ask(&mut self, slot: Slot) {
        self.asked.add(slot);
        self.set_answered(slot, Instant::default());
    }

    pub(crate) fn answer(&mut self, slot: Slot, now: Now) {
        self.set_answered(slot, now.instant);
    }

    fn set_answered(&mut self, slot: Slot, at: Instant) {
        if let Some(answered) = self.answered.get_mut(slot.as_index()) {
            *answered = at;
        }
    }
}
