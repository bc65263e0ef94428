//! Tracks the availability and latency of peers, to choose replicas for reads and to time hedges and fallbacks.

use core::time::Duration;

use quorate_protocol::latency::{Distance, LatencyTracker, PeerRank};
use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;

/// The largest round-trip time sample, so that an outage does not distort the estimates for long.
const RTT_SAMPLE_MAX: Duration = Duration::from_secs(1);
/// A write uses a fallback once an owner has not responded for this multiple of its 99th percentile round-trip time.
const FALLBACK_DELAY_FACTOR: u64 = 3;
/// Minimum wait for an owner before a fallback is used.
const FALLBACK_DELAY_MIN: Duration = Duration::from_millis(50);
/// Maximum wait for an owner before a fallback is used, so that the fallback can still reply before the deadline.
const FALLBACK_DELAY_MAX: Duration = Duration::from_millis(500);

/// The connection state, reachability and latency estimates of one peer.
#[derive(Debug, Clone, Copy, Default)]
struct PeerState {
    up: bool,
    /// Whether the link has gone down since [`Peers::take_all_broken`] last returned `true`.
    has_broken: bool,
    /// Whether the failure detector has declared the peer unreachable.
    unreachable: bool,
    /// Moving average of the round-trip time beyond the link's minimum, in nanoseconds.
    mean_rtt: u64,
    /// Estimated 99th percentile of that time, in nanoseconds.
    p99_rtt: u64,
    /// The time at which the first request since the peer's last response was sent.
    unresponsive_since: Option<Instant>,
}

/// The availability and latency of each peer, as observed by one shard.
#[derive(Debug)]
pub(crate) struct Peers {
    states: Vec<PeerState>,
    pub(crate) latency: LatencyTracker<PeerIndex>,
}

impl Peers {
    pub(crate) fn new(count: usize) -> Self {
        Self { states: vec![PeerState::default(); count], latency: LatencyTracker::default() }
    }

    /// Extends the table of peer availability and latency to `count` peers after members were added to the cluster.
    pub(crate) fn grow(&mut self, count: usize) {
        self.states.resize(count.max(self.states.len()), PeerState::default());
    }

    pub(crate) fn set_up(&mut self, peer: PeerIndex, up: bool) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.has_broken |= state.up && !up;
            state.up = up;
            state.unresponsive_since = None;
            self.latency.forget(peer);
        }
    }

    /// Returns whether every link is down, or has broken since this last returned `true`. The links need not have been
    /// down together, because a node can restore one before it notices that the others are broken.
    pub(crate) fn take_all_broken(&mut self) -> bool {
        let are_all_broken = self.states.iter().all(|state| !state.up || state.has_broken);
        if are_all_broken {
            self.states.iter_mut().for_each(|state| state.has_broken = false);
        }
        are_all_broken
    }

    /// Records the failure detector's verdict. Only a change resets the measurements, because a peer that becomes
    /// suspected is reported as still reachable.
    pub(crate) fn set_reachable(&mut self, peer: PeerIndex, reachable: bool) {
        if let Some(state) = self.states.get_mut(peer.as_index()).filter(|state| state.unreachable == reachable) {
            state.unreachable = !reachable;
            state.unresponsive_since = None;
            self.latency.forget(peer);
        }
    }

    /// Returns whether requests can be sent to `peer`: it is connected and the failure detector has not declared it
    /// unreachable.
    pub(crate) fn is_up(&self, peer: PeerIndex) -> bool {
        self.states.get(peer.as_index()).is_some_and(|state| state.up && !state.unreachable)
    }

    /// Returns whether the link to `peer` is up, whatever the failure detector says.
    pub(crate) fn is_connected(&self, peer: PeerIndex) -> bool {
        self.states.get(peer.as_index()).is_some_and(|state| state.up)
    }

    /// Records that a request that expects a response was sent to `peer`.
    pub(crate) fn record_request(&mut self, peer: PeerIndex, now: Instant) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.unresponsive_since.get_or_insert(now);
        }
    }

    /// Records a response of any kind from `peer`.
    pub(crate) fn record_response(&mut self, peer: PeerIndex) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.unresponsive_since = None;
        }
    }

    /// Records the time that `peer` took to answer one read or write, from which its fallback delay follows.
    pub(crate) fn record_round_trip(&mut self, peer: PeerIndex, latency: Duration) {
        let Some(state) = self.states.get_mut(peer.as_index()) else { return };
        let latency = latency.saturating_sub(self.latency.link(peer).min_rtt);
        let sample = u64::try_from(latency.min(RTT_SAMPLE_MAX).as_nanos()).unwrap_or(u64::MAX);
        state.mean_rtt = if state.mean_rtt == 0 { sample } else { state.mean_rtt - state.mean_rtt / 8 + sample / 8 };
        // Frugal streaming quantile: one step up for a sample above the estimate, 1/99 of a step down otherwise.
        let step = state.mean_rtt / 2 + 1;
        state.p99_rtt = if sample > state.p99_rtt {
            state.p99_rtt.saturating_add(step)
        } else {
            state.p99_rtt - state.p99_rtt.min(step / 99)
        };
    }

    /// Returns the rank of `peer` for the choice of a replica or coordinator. A peer that is down has the worst rank.
    pub(crate) fn rank(&self, peer: PeerIndex, now: Instant) -> PeerRank {
        if self.is_up(peer) { self.latency.rank(peer, now) } else { PeerRank::Stalled }
    }

    /// Like [`Self::rank`], for the choice of the coordinator of a linearizable item.
    pub(crate) fn proposer_rank(&self, peer: PeerIndex, now: Instant) -> PeerRank {
        if self.is_up(peer) { self.latency.proposer_rank(peer, now) } else { PeerRank::Stalled }
    }

    pub(crate) fn distance(&self, peer: PeerIndex) -> Distance {
        self.latency.link(peer).distance()
    }

    /// Returns the key by which replicas and coordinators are chosen. The smallest is the best.
    pub(crate) fn preference(&self, peer: PeerIndex, now: Instant) -> (PeerRank, Distance) {
        (self.rank(peer, now), self.latency.link(peer).distance())
    }

    /// Returns whether `peer` is in this node's site, or in one that is as good as that.
    pub(crate) fn is_nearby(&self, peer: PeerIndex) -> bool {
        self.latency.link(peer).distance() == Distance::NEARBY
    }

    /// Returns how long to wait for the reply to a large request once it has arrived at `peer`.
    pub(crate) fn reply_wait(&self, peer: PeerIndex) -> Duration {
        self.latency.link(peer).min_rtt + FALLBACK_DELAY_MAX
    }

    /// Returns how long to wait for `peer` before using a fallback, for a request that needs `round_trips` round trips.
    ///
    /// The time for which the peer has already been unresponsive is subtracted. Otherwise every request during a
    /// network partition would wait for the full delay.
    pub(crate) fn fallback_delay(&self, peer: PeerIndex, round_trips: u32, now: Instant) -> Duration {
        let state = self.states.get(peer.as_index()).copied().unwrap_or_default();
        let base = Duration::from_nanos(state.p99_rtt.saturating_mul(FALLBACK_DELAY_FACTOR))
            .clamp(FALLBACK_DELAY_MIN, FALLBACK_DELAY_MAX);
        let unresponsive_for = state.unresponsive_since.map_or(Duration::ZERO, |since| now.since(since));
        let link_delay = self.latency.link(peer).min_rtt;
        ((link_delay + base) * round_trips).saturating_sub(unresponsive_for).max(link_delay + FALLBACK_DELAY_MIN)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::latency::LinkStats;

    use super::*;

    #[test]
    fn fallback_delay_follows_the_link_and_the_latency_of_single_requests() {
        let millis = Duration::from_millis;
        let peer = PeerIndex::new(0);
        let mut peers = Peers::new(1);
        peers.latency.set_link(peer, LinkStats { min_rtt: millis(80), bytes_per_second: 0 });
        assert_eq!(peers.fallback_delay(peer, 1, Instant::default()), millis(80) + FALLBACK_DELAY_MIN);
        (0..100).for_each(|_| peers.record_round_trip(peer, millis(120)));
        let delay = peers.fallback_delay(peer, 1, Instant::default());
        assert!((millis(80 + 3 * 39)..millis(80 + 3 * 61)).contains(&delay), "{delay:?}");
    }

    #[test]
    fn stalled_peer_keeps_its_rank_until_its_reachability_changes() {
        let mut peers = Peers::new(1);
        let peer = PeerIndex::new(0);
        let start = Instant::default();
        let later = start.after(Duration::from_secs(1));
        peers.set_up(peer, true);
        assert!(peers.latency.try_ping(peer, start));
        peers.set_reachable(peer, true);
        assert_eq!(peers.rank(peer, later), PeerRank::Stalled);
        peers.set_reachable(peer, false);
        peers.set_reachable(peer, true);
        assert_eq!(peers.rank(peer, later), PeerRank::Normal);
    }
}
