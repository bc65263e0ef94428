//! Decides when an exchange waits for other work.
//!
//! A bulk repair, or an exchange with a nearer peer, may remove the same differences at a lower cost. An exchange waits
//! for those for at most [`DEFERRAL_MAX`]. It also waits while a snapshot suspends background work.

use core::time::Duration;

use quorate_protocol::latency::PeerRank;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{BulkRepair, CompareReply, Kind};

use super::{AntiEntropy, ExchangePair, RunningExchange};
use crate::env::ANNOUNCE_INTERVAL;
use crate::local::ShardContext;

/// Number of differing items from which an exchange is a bulk repair. Writes in flight rarely account for as many.
const BULK_ITEMS: u64 = 64;
/// Maximum time for which an exchange waits for bulk repairs: enough for millions of key hints, but less than half of a
/// default purge epoch.
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_secs(120);

impl RunningExchange {
    /// Counts a differing item, and announces the exchange as a bulk repair to both replicas once there are many.
    pub(super) fn count_difference(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let partition = self.pair.partition;
        self.differences += 1;
        if self.differences >= BULK_ITEMS && self.announce_at <= now {
            self.announce_at = now.after(ANNOUNCE_INTERVAL);
            cx.env_mut().bulk_repairs.mark_active(now, partition);
            cx.send_rpc(self.pair, Kind::BulkRepair, &BulkRepair { partition });
        }
    }
}

impl AntiEntropy {
    /// Returns whether a paused exchange should let one with a nearer peer remove the partition's differences first.
    pub(super) fn waits_for_nearer_peer(&self, cx: &ShardContext<'_>, exchange_id: u64) -> bool {
        let Some(paused) = self.running.get(&exchange_id).filter(|exchange| exchange.pause_until.is_some()) else {
            return false;
        };
        let now = cx.now().instant;
        let peers = &cx.env().peers;
        let distance = peers.distance(PeerIndex::new(paused.pair.peer));
        let is_nearer = |other: &RunningExchange| {
            let peer = PeerIndex::new(other.pair.peer);
            other.pair.partition == paused.pair.partition
                && peers.distance(peer) < distance
                && peers.rank(peer, now) != PeerRank::Stalled
        };
        self.running.values().any(is_nearer)
            && now.since(paused.started_at) < DEFERRAL_MAX
            && !cx.vote_check_awaits(paused.pair)
    }

    /// Returns whether an exchange should end and be retried, because a bulk repair is removing its differences.
    ///
    /// A deferred exchange counts toward nothing. One that a verification or a move awaits is never deferred.
    pub(super) fn should_defer(&mut self, cx: &ShardContext<'_>, exchange_id: u64, reply: &CompareReply) -> bool {
        let Some(&RunningExchange { pair, differences: 0, .. }) = self.running.get(&exchange_id) else { return false };
        let now = cx.now().instant;
        (reply.in_bulk_repair || cx.env().bulk_repairs.is_active(now, pair.partition))
            && !reply.sums.is_empty()
            && !cx.awaits_exchange(pair)
            && now.since(*self.deferred_since.entry(pair).or_insert(now)) < DEFERRAL_MAX
    }

    /// Ends an exchange that is to be repeated soon, without counting it as failed.
    pub(super) fn defer_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.is_deferred = true;
            self.fail_exchange(cx, exchange_id);
        }
    }
}

/// Returns whether the exchanges of `pair` wait for a snapshot. Those that a copy needs to serve again do not.
pub(super) fn is_suspended(cx: &ShardContext<'_>, pair: ExchangePair) -> bool {
    cx.env().throttle.is_suspended(cx.now().instant) && !cx.is_unverified(pair.partition) && !cx.copy_check_awaits(pair)
}
