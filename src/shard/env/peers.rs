//! Which peers answer, and how fast: so that a read does not ask a slow one first, and hedges in good time.

use core::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;

use super::latency_window::LatencyWindow;

/// A peer that owes an answer for longer than this many times its usual round trip is lagging.
const LAGGING_FACTOR: u64 = 8;
/// No peer is called lagging before this: on a busy machine a few milliseconds are nobody's fault.
const LAGGING_MIN: Duration = Duration::from_millis(5);
/// A lagging peer is asked again after this long, to see whether it is back.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A read asks one more replica when an asked one has not answered within the time in which so many of a hundred of its
/// reads of the last seconds were answered ..
const HEDGE_PERCENT: u32 = 95;
/// .. or, when there were too few of late to tell, within this many usual round trips ..
const HEDGE_FACTOR: u64 = 4;
/// .. but not before this: timers are no finer than a millisecond, and
const HEDGE_MIN: Duration = Duration::from_millis(2);
/// not later than this.
const HEDGE_MAX: Duration = Duration::from_millis(200);
/// One read in so many may ask one more replica (5 %) ..
const HEDGE_COST: u32 = 20;
/// .. and what was saved up in quiet times is worth so many: a cluster that turns slow as a whole must not be asked for
/// more by everybody.
const HEDGE_BURST: u32 = 100;

/// A write asks a fallback to stand in for an owner that has been silent for this many times its 99th percentile ..
const FALLBACK_DELAY_FACTOR: u64 = 3;
/// .. but not before this, and
const FALLBACK_DELAY_MIN: Duration = Duration::from_millis(50);
/// not later than this, so that there is time left for the fallback.
const FALLBACK_DELAY_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default)]
struct PeerState {
    up: bool,
    /// The members agree that it does not answer.
    unreachable: bool,
    /// Moving average of round trips, nanoseconds.
    mean_rtt: u64,
    /// About the longest of a hundred round trips, nanoseconds.
    p99_rtt: u64,
    /// How long its answers to reads took.
    read_latency: LatencyWindow,
    /// Since when an answer is owed.
    pending_since: Option<Instant>,
    /// Since when it has answered nothing although something was asked, probes or not.
    unresponsive_since: Option<Instant>,
}

/// The peers of a shard.
#[derive(Debug)]
pub(crate) struct Peers {
    states: Vec<PeerState>,
    /// Shares of a hedge that reads have earned.
    hedge_tokens: u32,
}

impl Peers {
    pub(crate) fn new(count: usize) -> Self {
        Self { states: vec![PeerState::default(); count], hedge_tokens: HEDGE_BURST * HEDGE_COST }
    }

    /// Members came.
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

    /// Whether it may be asked: its link is up, and it is not known to be silent.
    pub(crate) fn is_up(&self, peer: PeerIndex) -> bool {
        self.states.get(peer.as_index()).is_some_and(|state| state.up && !state.unreachable)
    }

    /// Something that will be answered was sent.
    pub(crate) fn record_request(&mut self, peer: PeerIndex, now: Instant) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.unresponsive_since.get_or_insert(now);
            let probing = state.pending_since.is_some_and(|since| now.since(since) > PROBE_INTERVAL);
            if state.pending_since.is_none() || probing {
                state.pending_since = Some(now);
            }
        }
    }

    /// Any answer came: the peer is alive, and this is about how long it takes.
    pub(crate) fn record_response(&mut self, peer: PeerIndex, now: Instant) {
        let Some(state) = self.states.get_mut(peer.as_index()) else { return };
        state.unresponsive_since = None;
        if let Some(since) = state.pending_since.take() {
            let sample = u64::try_from(now.since(since).as_nanos()).unwrap_or(u64::MAX);
            state.mean_rtt =
                if state.mean_rtt == 0 { sample } else { state.mean_rtt - state.mean_rtt / 8 + sample / 8 };
            // A frugal quantile: up by a step for each sample above it, down by a hundredth of one for each below.
            let step = state.mean_rtt / 2 + 1;
            state.p99_rtt = if sample > state.p99_rtt {
                state.p99_rtt.saturating_add(step)
            } else {
                state.p99_rtt - state.p99_rtt.min(step / 99)
            };
        }
    }

    /// How little a read should like to ask this peer: down, lagging, or fine. A lagging one is fine now and then, as a
    /// probe.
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

    /// After how long from now somebody else is asked to stand in for this peer. `round_trips` as long is waited for
    /// what takes it more than one round trip. What it has been silent for counts: behind a cut every request would
    /// wait anew for a peer that has not answered any of them.
    pub(crate) fn fallback_delay(&self, peer: PeerIndex, round_trips: u32, now: Instant) -> Duration {
        let state = self.states.get(peer.as_index()).copied().unwrap_or_default();
        let base = Duration::from_nanos(state.p99_rtt.saturating_mul(FALLBACK_DELAY_FACTOR))
            .clamp(FALLBACK_DELAY_MIN, FALLBACK_DELAY_MAX);
        let unresponsive_for = state.unresponsive_since.map_or(Duration::ZERO, |since| now.since(since));
        (base * round_trips).saturating_sub(unresponsive_for).max(FALLBACK_DELAY_MIN)
    }

    /// A peer answered a read, or has let it wait for so long.
    pub(crate) fn record_read_latency(&mut self, peer: PeerIndex, now: Instant, latency: Duration) {
        if let Some(state) = self.states.get_mut(peer.as_index()) {
            state.read_latency.record(now, latency);
        }
    }

    /// After how long a read that asked these peers asks one more: the slowest of them sets the pace, for the read
    /// waits for all of them.
    pub(crate) fn hedge_delay(&mut self, now: Instant, queried: impl Iterator<Item = PeerIndex>) -> Duration {
        let mut delay = HEDGE_MIN;
        for peer in queried {
            let Some(state) = self.states.get_mut(peer.as_index()) else { continue };
            let guess = || Duration::from_nanos(state.mean_rtt.saturating_mul(HEDGE_FACTOR));
            delay = delay.max(state.read_latency.quantile(now, HEDGE_PERCENT).unwrap_or_else(guess));
        }
        delay.min(HEDGE_MAX)
    }

    /// A read began: it may pay a share of a hedge.
    pub(crate) fn add_hedge_token(&mut self) {
        self.hedge_tokens = (self.hedge_tokens + 1).min(HEDGE_BURST * HEDGE_COST);
    }

    /// Whether a read may ask one more replica; it has paid for it then.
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
    fn hedge_waits_for_the_95th_percentile_of_the_last_seconds() {
        // 94 of 100 take 8 ms, 6 take 60: the 95th is one of the slow ones. One fewer of those, and it is not.
        let slow = |count: u64| (0..100).map(move |number| if number < count { 60 } else { 8 });
        let after = |count: u64| peers_after(slow(count)).hedge_delay(at(1_500), [PEER].into_iter());
        assert!(after(6) > Duration::from_millis(60) && after(6) < Duration::from_millis(76), "{:?}", after(6));
        assert!(after(5) > Duration::from_millis(8) && after(5) < Duration::from_millis(11), "{:?}", after(5));
        // Not of long ago.
        assert_eq!(peers_after(slow(6)).hedge_delay(at(9_000), [PEER].into_iter()), HEDGE_MIN);
    }

    #[test]
    fn hedge_is_as_late_as_the_slowest_of_those_asked_and_bounded() {
        let mut peers = Peers::new(2);
        (0..100).for_each(|_| peers.record_read_latency(PEER, at(0), Duration::from_micros(100)));
        (0..100).for_each(|_| peers.record_read_latency(PeerIndex::new(1), at(0), Duration::from_secs(1)));
        assert_eq!(peers.hedge_delay(at(0), [PEER].into_iter()), HEDGE_MIN);
        assert_eq!(peers.hedge_delay(at(0), [PEER, PeerIndex::new(1)].into_iter()), HEDGE_MAX);
        assert_eq!(peers.hedge_delay(at(0), [PeerIndex::new(9)].into_iter()), HEDGE_MIN, "of nobody");
    }

    #[test]
    fn hedges_are_one_read_in_twenty_and_a_few_saved() {
        let mut peers = Peers::new(0);
        let spent = |peers: &mut Peers| (0..1_000).filter(|_| peers.try_hedge()).count();
        assert_eq!(spent(&mut peers), 100, "a cluster without much traffic hedges too");
        (0..1_000).for_each(|_| peers.add_hedge_token());
        assert_eq!(spent(&mut peers), 50, "5 %");
        (0..1_000_000).for_each(|_| peers.add_hedge_token());
        assert_eq!(spent(&mut peers), 100, "a quiet year is no licence for a storm");
    }
}
