//! The instants that a request notes on its way, for the account of a slow one (`slow`).

use quorate_protocol::coordinator::{Slot, SlotSet};
use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::REPLICAS_MAX;

use crate::env::Now;

/// When an operation came how far. Zero: not yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestTimings {
    pub(super) started_at: Instant,
    pub(crate) local_read_at: Instant,
    pub(crate) stored_at: Instant,
    /// By slot. Those that a partition has only while it moves are not timed.
    pub(crate) replied_at: [Instant; REPLICAS_MAX],
    /// Whether it was asked at all.
    pub(crate) contacted: SlotSet,
}

impl RequestTimings {
    pub(super) fn record_start(&mut self, now: Now) {
        self.started_at = now.instant;
    }

    pub(super) fn record_local_read(&mut self, now: Now) {
        self.local_read_at = now.instant;
    }

    pub(super) fn record_local_write(&mut self, now: Now) {
        self.stored_at = now.instant;
    }

    /// An answer to what was asked before counts no more.
    pub(crate) fn record_sent(&mut self, slot: Slot) {
        self.contacted.insert(slot);
        self.set_replied_at(slot, Instant::default());
    }

    pub(crate) fn record_reply(&mut self, slot: Slot, now: Now) {
        self.set_replied_at(slot, now.instant);
    }

    fn set_replied_at(&mut self, slot: Slot, at: Instant) {
        if let Some(replied_at) = self.replied_at.get_mut(slot.as_index()) {
            *replied_at = at;
        }
    }
}
