//! Tracks the availability and latency of peers, to choose replicas for reads and to time hedges and fallbacks.

use core::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;

use super::latency_window::LatencyWindow;

/// A peer is lagging if a response is outstanding for more than this multiple of its mean round-trip time.
const LAGGING_FACTOR: u64 = 8;
/// Minimum wait before a peer counts as lagging. Delays of a few milliseconds are normal on a busy machine.
const LAGGING_MIN: Duration = Duration::from_millis(5);
/// Interval at which a lagging peer receives a read anyway, to detect that it has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The percentile of a replica's recent read latency after which a read is hedged to another replica.
const HEDGE_PERCENT: u32 = 95;
/// The hedge delay as a multiple of the mean round-trip time, used when there are too few recent samples.
const HEDGE_FACTOR: u64 = 4;
/// Minimum delay before a read is hedged. Timers have a resolution of one millisecond.
const HEDGE_MIN: Duration = Duration::from_millis(2);
/// Maximum delay before a read is hedged.
const HEDGE_MAX: Duration = Duration::from_millis(200);
/// Tokens that one hedge costs. Each read earns one token, so 5% of reads can be hedged.
const HEDGE_COST: u32 = 20;
/// Maximum number of hedges that can be saved up. It bounds the extra load from hedging when the entire cluster becomes
/// slow.
const HEDGE_BURST: u32 = 100;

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
    /// Whether the failure detector has declared the peer unreachable.
    unreachable: bool,
    /// Moving average of the round-trip time, in nanoseconds.
    mean_rtt: u64,
    /// Estimated 99th percentile of the round-trip time, in nanoseconds.
    p99_rtt: u64,
    /// The peer's recent read latencies.
    read_latency: LatencyWindow,
    /// The time at which this shard began waiting for a response from the peer. It is reset whenever a request is sent
    /// to test whether the slow peer has recovered.
    pending_since: Option<Instant>,
    /// The time at which the first request since the peer's last response was sent. Later requests that test whether
    /// the peer has recovered do not reset it.
    unresponsive_since: Option<Instant>,
}

/// The availability and latency of each peer, as observed by one shard.
#[derive(Debug)]
pub(crate) struct Peers {
    states: Vec<PeerState>,
    /// The token balance for hedged reads; see `HEDGE_COST`.
    hedge_tokens: u32,
}

impl Peers {
    pub(crate) fn new(count: usize) -> Self {
        Self { states: vec![PeerState::default(); count], hedge_tokens: HEDGE_BURST * HEDGE_COST }
    }

    /// Extends the table of peer availability and latency to `count` peers after members were added to the cluster.
    pub(crate) fn grow(&mut self, count: usize) {
        self.states.resize(count.max(self.states.len()), PeerState::default());
    }

    pub(crate) fn set_up(&mut self, peer: PeerIndex, up: bool) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.up = up;
            (state.pending_since, state.unresponsive_since) = (None, None);
        }
    }

    pub(crate) fn set_reachable(&mut self, peer: PeerIndex, reachable: bool) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.unreachable = !reachable;
            (state.pending_since, state.unresponsive_since) = (None, None);
        }
    }

    /// Returns whether requests can be sent to `peer`: it is connected and the failure detector has not declared it
    /// unreachable.
    pub(crate) fn is_up(&self, peer: PeerIndex) -> bool {
        self.states.get(peer.as_index()).is_some_and(|state| state.up && !state.unreachable)
    }

    /// Records that a request that expects a response was sent to `peer`.
    pub(crate) fn record_request(&mut self, peer: PeerIndex, now: Instant) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.unresponsive_since.get_or_insert(now);
            let probing = state.pending_since.is_some_and(|since| now.since(since) > PROBE_INTERVAL);
            if state.pending_since.is_none() || probing {
                state.pending_since = Some(now);
            }
        }
    }

    /// Records a response of any kind from `peer` and updates its round-trip time estimates.
    pub(crate) fn record_response(&mut self, peer: PeerIndex, now: Instant) {
        let Some(state) = self.states.get_mut(peer.as_index()) else { return };
        state.unresponsive_since = None;
        if let Some(since) = state.pending_since.take() {
            let sample = u64::try_from(now.since(since).as_nanos()).unwrap_or(u64::MAX);
            state.mean_rtt =
                if state.mean_rtt == 0 { sample } else { state.mean_rtt - state.mean_rtt / 8 + sample / 8 };
            // Frugal streaming quantile: one step up for a sample above the estimate, 1/99 of a step down otherwise.
            let step = state.mean_rtt / 2 + 1;
            state.p99_rtt = if sample > state.p99_rtt {
                state.p99_rtt.saturating_add(step)
            } else {
                state.p99_rtt - state.p99_rtt.min(step / 99)
            };
        }
    }

    /// Returns the rank of `peer` when choosing replicas for a read: 0 if healthy, 1 if lagging and 2 if down. A
    /// lagging peer periodically gets 0, so that it is probed.
    pub(crate) fn penalty(&self, peer: PeerIndex, now: Instant) -> u8 {
        match self.states.get(peer.as_index()) {
            None => 2,
            Some(state) if !state.up || state.unreachable => 2,
            Some(state) => match state.pending_since {
                Some(since) if now.since(since) > PROBE_INTERVAL => 0,
                Some(since) if now.since(since) > lag_threshold(state) => 1,
                _ => 0,
            },
        }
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
        (base * round_trips).saturating_sub(unresponsive_for).max(FALLBACK_DELAY_MIN)
    }

    /// Records how long `peer` took to reply to a read, or how long the read has waited without a reply.
    pub(crate) fn record_read_latency(&mut self, peer: PeerIndex, now: Instant, latency: Duration) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.read_latency.record(now, latency);
        }
    }

    /// Returns the delay after which a read of the `queried` peers is hedged. The slowest peer determines it, because
    /// the read waits for all of them.
    pub(crate) fn hedge_delay(&mut self, now: Instant, queried: impl Iterator<Item = PeerIndex>) -> Duration {
        let mut delay = HEDGE_MIN;
        for peer in queried {
            let Some(state) = self.states.get_mut(peer.as_index()) else { continue };
            let guess = || Duration::from_nanos(state.mean_rtt.saturating_mul(HEDGE_FACTOR));
            delay = delay.max(state.read_latency.quantile(now, HEDGE_PERCENT).unwrap_or_else(guess));
        }
        delay.min(HEDGE_MAX)
    }

    /// Credits one read to the token bucket that limits the fraction of reads that may be hedged.
    pub(crate) fn add_hedge_token(&mut self) {
        self.hedge_tokens = (self.hedge_tokens + 1).min(HEDGE_BURST * HEDGE_COST);
    }

    /// Takes the tokens for one hedged read, and returns whether enough were available.
    pub(crate) fn try_hedge(&mut self) -> bool {
        let allowed = self.hedge_tokens >= HEDGE_COST;
        self.hedge_tokens -= if allowed { HEDGE_COST } else { 0 };
        allowed
    }
}

fn lag_threshold(state: &PeerState) -> Duration {
    Duration::from_nanos(state.mean_rtt.saturating_mul(LAGGING_FACTOR)).max(LAGGING_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: PeerIndex = PeerIndex::new(0);

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    fn peers_after(reads: impl Iterator<Item = u64>) -> Peers {
        let mut peers = Peers::new(1);
        reads.for_each(|ms| peers.record_read_latency(PEER, at(1_000), Duration::from_millis(ms)));
        peers
    }

    #[test]
    fn hedge_delay_is_the_recent_95th_percentile() {
        // With 6 of 100 reads at 60 ms and the rest at 8 ms, the 95th percentile is a slow read. With 5, it is not.
        let slow = |count: u64| (0..100).map(move |number| if number < count { 60 } else { 8 });
        let after = |count: u64| peers_after(slow(count)).hedge_delay(at(1_500), [PEER].into_iter());
        assert!(after(6) > Duration::from_millis(60) && after(6) < Duration::from_millis(76), "{:?}", after(6));
        assert!(after(5) > Duration::from_millis(8) && after(5) < Duration::from_millis(11), "{:?}", after(5));
        // Old samples are ignored.
        assert_eq!(peers_after(slow(6)).hedge_delay(at(9_000), [PEER].into_iter()), HEDGE_MIN);
    }

    #[test]
    fn hedge_delay_follows_slowest_queried_peer_within_bounds() {
        let mut peers = Peers::new(2);
        (0..100).for_each(|_| peers.record_read_latency(PEER, at(0), Duration::from_micros(100)));
        (0..100).for_each(|_| peers.record_read_latency(PeerIndex::new(1), at(0), Duration::from_secs(1)));
        assert_eq!(peers.hedge_delay(at(0), [PEER].into_iter()), HEDGE_MIN);
        assert_eq!(peers.hedge_delay(at(0), [PEER, PeerIndex::new(1)].into_iter()), HEDGE_MAX);
        assert_eq!(peers.hedge_delay(at(0), [PeerIndex::new(9)].into_iter()), HEDGE_MIN, "unknown peer");
    }

    #[test]
    fn hedges_are_limited_to_5_percent_plus_a_burst() {
        let mut peers = Peers::new(0);
        let spent = |peers: &mut Peers| (0..1_000).filter(|_| peers.try_hedge()).count();
        assert_eq!(spent(&mut peers), 100, "the bucket starts full");
        (0..1_000).for_each(|_| peers.add_hedge_token());
        assert_eq!(spent(&mut peers), 50, "5 %");
        (0..1_000_000).for_each(|_| peers.add_hedge_token());
        assert_eq!(spent(&mut peers), 100, "saved tokens are capped at the burst");
    }
}
