//! Ranking of peers by recent latency, and the timing and budget of hedges (Dean and Barroso, "The Tail at Scale").
//!
//! Clients, forwarding nodes and coordinators each keep a [`LatencyTracker`]. They use the owner with the best
//! [`PeerRank`], then the one at the smallest [`Distance`], and preference-list order among equals. Both are coarse so
//! that a key keeps one coordinator per site while the owners are comparable.
//!
//! # Measurement
//!
//! The tracker times one read of a single item and one ping per peer at a time, as TCP times one segment (RFC 6298).
//! The duration of a write, range or scan says more about the request than about the peer, so the caller sends a ping
//! along with it. Large frames extend the time that a peer is allowed.
//!
//! The *baseline* is the latency that the faster half of the peers rarely exceeds. A slow minority cannot raise it,
//! but it rises when all peers are overloaded. A reply is *late* after twice the baseline.
//!
//! A peer is not late for being far: the minimum round-trip time of its link is subtracted from each measurement. If
//! most peers are far, a reply may also take half their round trip longer, because turning to them would cost more.
//!
//! # Slow peers
//!
//! ```text
//!            a reply is late               late for over 5% of the time
//!   Normal <-----------------> Overdue ----------------------------------> Slow
//!     ^      the reply arrives                                               |
//!     +------------------------ 3 s of punctual replies ---------------------+
//! ```
//!
//! A slow peer is tested with pings, for which no request waits. Pings do not reveal a slow disk, so a peer returns
//! with its penalty still at the limit, and one late read makes it slow again.
//!
//! A peer that resumes after a pause answers its oldest requests first, while it still has a backlog. It therefore
//! stays overdue for half as long as it was silent. The module `hedge` covers the requests that were sent to it.
//!
//! # Limitations
//!
//! The tracker has no timer, and learns only while there are requests. At a few requests per second, recovery takes
//! 30 pings instead of 3 s, and a peer with a slow disk gets one read after every 30 pings.
//!
//! The baseline includes idle peers. A client that saturates one partition can therefore rate its coordinator as slow,
//! and then alternates between the owners.

mod congestion;
mod hedge;
mod link;
mod scheduler;

use core::time::Duration;
use std::collections::BTreeMap;

pub use self::congestion::{BACKLOG_AFTER, Congestion, LinkEvent, POSTPONEMENT, PROGRESS_INTERVAL};
use self::hedge::HedgeBudgets;
pub use self::hedge::WaitingRequest;
pub use self::link::{Distance, LinkStats, QueueTime};
pub use self::scheduler::{FrameScheduler, SHORT_FRAME_BYTES};
use crate::types::Instant;
use crate::types::limits::BULK_FRAME_BYTES;

/// The correlation ID of pings, which matches no other request.
pub const PING_CORRELATION: u64 = u64::MAX;

/// Minimum interval between pings to one peer. It bounds their cost at high request rates.
const PING_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum interval between pings to one peer, in round trips. It bounds the traffic between sites.
const PING_ROUND_TRIPS: u32 = 4;
/// Minimum interval between updates of a baseline, each of which visits all peers.
const BASELINE_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time after which a reply is late. Delays of a few milliseconds are normal on a busy machine.
const LATE_MIN: Duration = Duration::from_millis(5);
/// A delay that is too long for scheduling noise. A peer whose reply is this late is presumed to have stopped.
const STALL: Duration = Duration::from_millis(200);
/// The largest latency sample. A timed read is given up at this age, because it may never have been sent.
const SAMPLE_MAX: Duration = Duration::from_secs(1);

/// The punctual time that makes up for one unit of lateness, so that a peer may be late for 5% of the time.
const PENALTY_FACTOR: u32 = 20;
/// The penalty above which a peer is slow.
const PENALTY_LIMIT: Duration = Duration::from_secs(2);
/// Maximum penalty for one reply. It takes three to exceed the limit, so that one pause does not move a peer's keys.
const PENALTY_PER_REPLY_MAX: Duration = Duration::from_secs(1);
/// Maximum punctual time that one reply proves, so that a few lucky replies do not clear a peer.
const CREDIT_PER_REPLY_MAX: Duration = Duration::from_millis(100);
/// The punctual time after which a slow peer is used again. A needless return delays the requests of about `LATE_MIN`,
/// which is under 0.3% of this.
const RECOVERY: Duration = Duration::from_secs(3);
/// Time without a measurement after which a peer is no longer considered slow.
const SLOW_EXPIRY: Duration = Duration::from_secs(60);

/// Minimum delay before a read is hedged. Timers have a resolution of one millisecond.
const HEDGE_MIN: Duration = Duration::from_millis(2);

/// The responsiveness of a peer. The smallest rank is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerRank {
    /// The peer is about as fast as the others, or has not been measured.
    Normal,
    /// The peer is usually punctual, but an outstanding reply is late, or it has just resumed after a pause.
    Overdue,
    /// The peer has been late repeatedly and has not recovered yet.
    Slow,
    /// The peer is both slow and overdue, or appears to have stopped.
    Stalled,
}

/// The recent latency of the peers of one client or shard, and its hedge budget. `P` identifies a peer.
#[derive(Debug)]
pub struct LatencyTracker<P> {
    peers: BTreeMap<P, PeerLatency>,
    /// The baseline of each `SampleKind`.
    baselines: [Baseline; 2],
    budgets: HedgeBudgets,
    /// The time of the latest reply from any peer.
    replied_at: Instant,
    /// The time since which replies have arrived without a gap of `LATE_MIN`.
    busy_since: Instant,
}

/// The kinds of requests that are timed. Each is compared only with its own kind.
#[derive(Debug, Clone, Copy)]
enum SampleKind {
    Read,
    Ping,
}

/// The latency that the faster half of the peers rarely exceeds.
#[derive(Debug, Default)]
struct Baseline {
    latency: Option<Duration>,
    /// The number of peers from which `latency` was computed.
    peers: usize,
    /// Half the median round-trip time of all links. A shorter delay is not worth avoiding.
    tolerance: Duration,
    update_at: Instant,
}

/// The measurements of one peer. The arrays are indexed by `SampleKind`.
#[derive(Debug, Default)]
struct PeerLatency {
    link: LinkStats,
    timed: [Option<TimedRequest>; 2],
    estimates: [Option<LatencyEstimate>; 2],
    pinged_at: Option<Instant>,
    sampled_at: Instant,
    replied_at: Instant,
    /// The time until which a peer that was silent is presumed to be working through its backlog.
    backlog_until: Instant,
    /// The time of the latest evidence of each `Congestion`.
    congested_at: [Option<Instant>; 4],
    /// The time by which the large frames sent to the peer should have been transferred.
    transfer_until: Instant,
    /// The punctual time that would make up for the peer's late replies. It does not change while the peer is slow.
    penalty: Duration,
    /// The punctual time that a slow peer still needs. Zero if the peer is not slow.
    recovery_left: Duration,
}

/// An outstanding request whose latency is being measured.
#[derive(Debug, Clone, Copy)]
struct TimedRequest {
    correlation: u64,
    sent_at: Instant,
    /// The time from which the wait counts against the peer: `sent_at` plus the link's delay and transfer time.
    counts_from: Instant,
}

/// Moving averages of a latency and of its deviation.
#[derive(Debug, Clone, Copy)]
struct LatencyEstimate {
    mean: Duration,
    deviation: Duration,
}

impl<P> Default for LatencyTracker<P> {
    fn default() -> Self {
        Self {
            peers: BTreeMap::new(),
            baselines: Default::default(),
            budgets: HedgeBudgets::default(),
            replied_at: Instant::default(),
            busy_since: Instant::default(),
        }
    }
}

impl<P: Ord + Copy> LatencyTracker<P> {
    /// Returns the current rank of `peer`.
    ///
    /// If an owner is not `Normal`, the caller must ping it and the owner that it uses instead. The pings detect the
    /// recovery of the one by comparison with the other.
    #[must_use]
    pub fn rank(&self, peer: P, now: Instant) -> PeerRank {
        let Some(state) = self.peers.get(&peer) else { return PeerRank::Normal };
        let outstanding = state.timed.iter().zip(&self.baselines);
        let lateness = outstanding.filter_map(|(timed, baseline)| baseline.lateness(timed.as_ref()?, now)).max();
        match (state.is_slow(now), lateness) {
            (false, None) if now < state.backlog_until => PeerRank::Overdue,
            (false, None) => PeerRank::Normal,
            (false, Some(lateness)) if lateness < STALL => PeerRank::Overdue,
            (true, None) => PeerRank::Slow,
            (_, Some(_)) => PeerRank::Stalled,
        }
    }

    /// Returns the rank of `peer` as the coordinator of a linearizable item.
    ///
    /// A peer that is late but still answers keeps its items. Another coordinator would need a `Prepare` for each, and
    /// so would the peer afterward. Under overload, that extra work would make more replies late.
    #[must_use]
    pub fn proposer_rank(&self, peer: P, now: Instant) -> PeerRank {
        let has_backlog = || self.peers.get(&peer).is_some_and(|state| now < state.backlog_until);
        match self.rank(peer, now) {
            PeerRank::Overdue if self.silence(peer, now).is_none() && !has_backlog() => PeerRank::Normal,
            rank => rank,
        }
    }

    /// Returns the key by which owners are sorted: responsiveness first, and then distance. The smallest is the best.
    #[must_use]
    pub fn preference(&self, peer: P, now: Instant) -> (PeerRank, Distance) {
        (self.rank(peer, now), self.link(peer).distance())
    }

    /// Returns the latest measurements of the link to `peer`.
    #[must_use]
    pub fn link(&self, peer: P) -> LinkStats {
        self.peers.get(&peer).map_or_default(|state| state.link)
    }

    /// Records the transport's measurements of the link to `peer`.
    pub fn set_link(&mut self, peer: P, link: LinkStats) {
        self.peers.entry(peer).or_default().link = link;
    }

    /// Returns whether a baseline rests on a single peer, as when all requests are for one item. It then rises with
    /// that peer's latency, so the peer is never found to be slow unless the caller pings all owners.
    #[must_use]
    pub fn lacks_comparison(&self) -> bool {
        let [read, ping] = &self.baselines;
        // Pings add no peers to the baseline of reads, so they continue for as long as reads could be hiding a delay.
        ping.peers == 1 || read.peers == 1 && read.late_after() > LATE_MIN.max(read.tolerance)
    }

    /// Returns the peers that are slow or stalled.
    pub fn slow_peers(&self, now: Instant) -> impl Iterator<Item = P> {
        self.peers.keys().copied().filter(move |peer| self.rank(*peer, now) >= PeerRank::Slow)
    }

    /// Discards the latencies of a peer whose outstanding requests will not be answered.
    pub fn forget(&mut self, peer: P) {
        if let Some(state) = self.peers.get_mut(&peer) {
            *state = PeerLatency { link: state.link, ..PeerLatency::default() };
        }
    }

    /// Records that a read of one item was sent to `peer`.
    pub fn record_read(&mut self, peer: P, correlation: u64, now: Instant) {
        self.peers.entry(peer).or_default().start_timing(SampleKind::Read, correlation, now);
    }

    /// Records that a frame of `bytes` was sent to `peer`. A large one may delay the requests that follow it.
    pub fn record_transfer(&mut self, peer: P, bytes: usize, now: Instant) {
        if bytes > BULK_FRAME_BYTES {
            let state = self.peers.entry(peer).or_default();
            state.transfer_until = state.transfer_until.max(now.after(state.link.transfer_time(bytes)));
        }
    }

    /// Returns whether a ping to `peer` is due. If so, the caller must send one with [`PING_CORRELATION`].
    #[must_use]
    pub fn try_ping(&mut self, peer: P, now: Instant) -> bool {
        let state = self.peers.entry(peer).or_default();
        // An unanswered ping is repeated, because a full stream may have rejected it.
        let interval = if state.timed[SampleKind::Ping as usize].is_some() { STALL } else { PING_INTERVAL };
        let interval = interval.max(state.link.min_rtt.saturating_mul(PING_ROUND_TRIPS));
        let is_due = state.pinged_at.is_none_or(|at| now.since(at) >= interval);
        if is_due {
            state.pinged_at = Some(now);
            state.start_timing(SampleKind::Ping, PING_CORRELATION, now);
        }
        is_due
    }

    /// Records a reply of any kind from `peer`, even if its request has already finished. `bytes` is its size.
    pub fn record_reply(&mut self, peer: P, correlation: u64, bytes: usize, now: Instant) {
        if now.since(self.replied_at) >= LATE_MIN {
            self.busy_since = now;
        }
        self.replied_at = now;
        let silence = self.silence(peer, now);
        let Some(state) = self.peers.get_mut(&peer) else { return };
        state.replied_at = now;
        if bytes <= BULK_FRAME_BYTES
            && let Some(silence) = silence
        {
            // No backlog builds up while the sender is idle, or is paused itself.
            state.backlog_until = now.after(silence.min(now.since(self.busy_since)).min(SAMPLE_MAX) / 2);
        }
        if bytes > BULK_FRAME_BYTES {
            let time = state.link.transfer_time(bytes);
            state.timed.iter_mut().flatten().for_each(|timed| timed.counts_from = timed.counts_from.after(time));
        }
        let is_finished =
            |timed: &mut TimedRequest| timed.correlation == correlation || now.since(timed.sent_at) >= SAMPLE_MAX;
        for (kind, timed) in state.timed.each_mut().map(|timed| timed.take_if(is_finished)).iter().enumerate() {
            if let Some(timed) = timed {
                self.record_sample(peer, kind, timed, now);
            }
        }
    }

    fn record_sample(&mut self, peer: P, kind: usize, timed: &TimedRequest, now: Instant) {
        let state = self.peers.entry(peer).or_default();
        let baseline = &mut self.baselines[kind];
        state.update_penalty(baseline.lateness(timed, now), now);
        let sample = now.since(timed.sent_at).saturating_sub(state.link.min_rtt).min(SAMPLE_MAX);
        let estimate = state.estimates[kind].get_or_insert(LatencyEstimate { mean: sample, deviation: sample / 2 });
        estimate.deviation = (estimate.deviation * 7 + estimate.mean.abs_diff(sample)) / 8;
        estimate.mean = (estimate.mean * 7 + sample) / 8;
        if now >= baseline.update_at {
            let estimates = self.peers.values().filter_map(|state| state.estimates[kind]);
            let bounds: Vec<Duration> = estimates.map(|estimate| estimate.mean + estimate.deviation * 4).collect();
            baseline.peers = bounds.len();
            baseline.latency = Some(lower_median(bounds));
            baseline.tolerance = lower_median(self.peers.values().map(|state| state.link.min_rtt).collect()) / 2;
            baseline.update_at = now.after(BASELINE_INTERVAL);
        }
    }

    /// Returns the time after which a coordinator hedges the read of one item from `peers`, if the budget allows it.
    #[must_use]
    pub fn hedge_delay(&self, peers: impl IntoIterator<Item = P>) -> Duration {
        let baseline = &self.baselines[SampleKind::Read as usize];
        self.round_trip(peers) + baseline.latency.unwrap_or_default().max(baseline.tolerance).clamp(HEDGE_MIN, STALL)
    }

    /// Returns the time before which the farthest of `peers` cannot reply.
    #[must_use]
    pub fn round_trip(&self, peers: impl IntoIterator<Item = P>) -> Duration {
        peers.into_iter().map(|peer| self.link(peer).min_rtt).max().unwrap_or_default()
    }

    /// Returns a lower bound for timeouts that contact another replica regardless of the hedge budget. It keeps them
    /// from firing for every request when all peers are overloaded.
    #[must_use]
    pub fn timeout_min(&self) -> Duration {
        // One kind of request may not have been sent since an overload ended.
        let newest = self.baselines[0].update_at.max(self.baselines[1].update_at);
        let current = self.baselines.iter().filter(|baseline| newest.since(baseline.update_at) <= SAMPLE_MAX);
        current.filter_map(|baseline| baseline.latency).max().unwrap_or_default() * 2
    }
}

impl Baseline {
    fn late_after(&self) -> Duration {
        self.latency.map_or(STALL, |latency| (latency * 2).max(LATE_MIN).max(self.tolerance))
    }

    /// Returns the time for which the reply to `timed` has been late, if it is.
    fn lateness(&self, timed: &TimedRequest, now: Instant) -> Option<Duration> {
        now.since(timed.counts_from).checked_sub(self.late_after())
    }
}

impl PeerLatency {
    fn is_slow(&self, now: Instant) -> bool {
        !self.recovery_left.is_zero() && now.since(self.sampled_at) < SLOW_EXPIRY
    }

    fn start_timing(&mut self, kind: SampleKind, correlation: u64, now: Instant) {
        let counts_from = now.max(self.transfer_until).after(self.link.min_rtt);
        self.timed[kind as usize].get_or_insert(TimedRequest { correlation, sent_at: now, counts_from });
    }

    fn update_penalty(&mut self, lateness: Option<Duration>, now: Instant) {
        let credit = now.since(self.sampled_at).min(CREDIT_PER_REPLY_MAX);
        let update = |owed: Duration| match lateness {
            Some(lateness) => owed + (lateness * PENALTY_FACTOR).min(PENALTY_PER_REPLY_MAX),
            None => owed.saturating_sub(credit),
        };
        if self.is_slow(now) {
            self.recovery_left = update(self.recovery_left).min(RECOVERY);
        } else {
            let penalty = update(self.penalty);
            self.recovery_left = if penalty > PENALTY_LIMIT { RECOVERY } else { Duration::ZERO };
            self.penalty = penalty.min(PENALTY_LIMIT);
        }
        self.sampled_at = now;
    }
}

fn lower_median(mut durations: Vec<Duration>) -> Duration {
    let middle = (durations.len() - 1) / 2;
    *durations.select_nth_unstable(middle).1
}

#[cfg(test)]
mod tests;
