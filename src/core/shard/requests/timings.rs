//! Timestamps that an operation records as it progresses, for the slow-request log (see `slow_log`).

use quorate_protocol::types::Instant;
use quorate_protocol::types::limits::REPLICAS_MAX;

use crate::env::Now;
use crate::quorum::{Slot, SlotSet};

/// The times at which a coordinated get or put reached each stage. A zero `Instant` means that it has not reached that
/// stage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestTimings {
    /// The time at which the shard started the operation.
    pub(super) started_at: Instant,
    /// The time at which the local copy was last read.
    pub(crate) local_read_at: Instant,
    /// The time at which the local write was committed and, with `sync` durability, fsynced.
    pub(crate) stored_at: Instant,
    /// The time of each replica's reply, indexed by position in the owner list. A moving partition can have more than
    /// `REPLICAS_MAX` owners, but the additional ones are not timed.
    pub(crate) replied_at: [Instant; REPLICAS_MAX],
    /// The replicas to which a request was sent, by their position among the partition's owners.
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

    /// Records that a request was sent to the replica at position `slot`, and clears the time of that replica's reply
    /// to any earlier request.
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
