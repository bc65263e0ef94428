//! Bulk repairs: deliveries of many hints, and exchanges of many items, for which other exchanges wait.
//!
//! A stale replica takes part in two exchanges with each other owner. Each would find the same missed writes, and read
//! and send them again. The node that performs a bulk repair therefore announces it to the replica once per second. The
//! replica reports that in its `CompareReply`, which also reaches the owners that have no hints themselves.
//!
//! Copies that wait for a congested link are announced in the same way (see `bulk_queue`).
//!
//! The announcements only save work. They expire by themselves, and the initiator of an exchange decides whether and
//! how long it waits (see `AntiEntropy::should_defer`).

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

/// Interval between the announcements of a bulk repair that is making progress.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which an announcement is valid. It outlasts the first pause after a failed delivery.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(3);
/// Time after which a delivery of hints is a bulk repair. A shorter one ends before an exchange compares its leaves for
/// the second time.
const BULK_DELIVERY_AFTER: Duration = Duration::from_millis(200);

/// The bulk repairs in which a shard takes part.
#[derive(Debug, Default)]
pub(crate) struct BulkRepairs {
    /// The time until which each local partition counts as being repaired.
    active_until: BTreeMap<PartitionId, Instant>,
    /// The time of the next announcement to each peer that is receiving hints.
    announce_at: BTreeMap<PeerIndex, Instant>,
}

impl BulkRepairs {
    pub(crate) fn mark_active(&mut self, now: Instant, partition: PartitionId) {
        self.active_until.insert(partition, now.after(ANNOUNCEMENT_TTL));
    }

    pub(crate) fn is_active(&self, now: Instant, partition: PartitionId) -> bool {
        self.active_until.get(&partition).is_some_and(|until| now < *until)
    }

    /// Records that `peer` acknowledged a hint and that more remain. Returns whether an announcement is due.
    pub(crate) fn continue_delivery(&mut self, now: Instant, peer: PeerIndex) -> bool {
        let announce_at = self.announce_at.entry(peer).or_insert(now.after(BULK_DELIVERY_AFTER));
        let is_due = *announce_at <= now;
        if is_due {
            *announce_at = now.after(ANNOUNCE_INTERVAL);
        }
        is_due
    }

    /// Records that `peer` acknowledged its last hint.
    pub(crate) fn finish_delivery(&mut self, peer: PeerIndex) {
        self.announce_at.remove(&peer);
    }
}
