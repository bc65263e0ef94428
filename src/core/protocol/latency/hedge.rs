//! The decision to send a waiting request to a second owner, and the budgets that bound such hedges.
//!
//! A peer is *silent* if its ping is late and it has sent no other reply either. That distinguishes a paused process
//! from a busy one, and from an expensive request. Any request leaves a silent peer as soon as another owner has
//! answered during the second half of the silence. The sender's own pause and an overload of all nodes therefore cause
//! no such hedge. A read also leaves a peer that is merely late, within a smaller budget.
//!
//! The hedge of a write is a repeat with the same write ID, so I3 (retries are idempotent) and I18 (conditional writes
//! are exactly-once) cover the first attempt, whenever the peer executes it.

use core::time::Duration;

use super::{Congestion, LatencyTracker, PeerRank, SampleKind};
use crate::types::limits::BULK_FRAME_BYTES;
use crate::types::{Instant, PartitionId};
use crate::wire::Kind;

/// The multiple of its transfer time for which a large request waits, because it may share the link with others.
const TRANSFER_FACTOR: u32 = 8;
/// The number of consecutive hedged puts of one partition that indicates a hot item.
const HOT_PUTS: u32 = 16;
/// The silence after which further puts of a hot item are hedged. Each leaves a receipt that all later puts of the item
/// replicate, so scheduling noise must not be enough.
const HOT_SILENCE: Duration = Duration::from_millis(30);

/// A request that waits for the reply of one peer.
#[derive(Debug, Clone, Copy)]
pub struct WaitingRequest<P> {
    /// The peer to which the request was last sent.
    pub peer: P,
    /// The time since then.
    pub waited: Duration,
    /// The kind of the request's frame.
    pub kind: Kind,
    /// The size of the request's frame.
    pub bytes: usize,
    /// The partition that the request addresses.
    pub partition: PartitionId,
}

/// The hedges that a client or shard may still send.
#[derive(Debug)]
pub(super) struct HedgeBudgets {
    late: TokenBucket,
    silent: TokenBucket,
    /// The partition of the latest hedged put, and the number of consecutive ones for it.
    put_run: Option<(PartitionId, u32)>,
}

impl Default for HedgeBudgets {
    fn default() -> Self {
        // A closed-loop client soon has all of its requests at a paused node, so the second burst is large.
        Self { late: TokenBucket::new(20, 100), silent: TokenBucket::new(10, 4_096), put_run: None }
    }
}

/// A token bucket, initially full. Each request adds one token, and each hedge takes `cost`.
#[derive(Debug)]
struct TokenBucket {
    tokens: u32,
    cost: u32,
    capacity: u32,
}

impl TokenBucket {
    const fn new(cost: u32, burst: u32) -> Self {
        Self { tokens: cost * burst, cost, capacity: cost * burst }
    }

    fn add(&mut self) {
        self.tokens = (self.tokens + 1).min(self.capacity);
    }

    fn try_take(&mut self) -> bool {
        self.tokens.checked_sub(self.cost).inspect(|left| self.tokens = *left).is_some()
    }
}

impl<P: Ord + Copy> LatencyTracker<P> {
    /// Returns the delay before a request should next call [`Self::try_hedge_to`]. It grows with the time that the
    /// request has `waited`.
    #[must_use]
    pub fn hedge_check_delay(&self, waited: Duration) -> Duration {
        let [read, ping] = &self.baselines;
        read.late_after().min(ping.late_after()).saturating_sub(waited).max(waited / 2)
    }

    /// Credits one request to the hedge budgets.
    pub fn add_hedge_token(&mut self) {
        self.budgets.late.add();
        self.budgets.silent.add();
    }

    /// Takes one hedge from the budget for late reads, or returns `false` if that is exhausted.
    #[must_use]
    pub fn try_hedge(&mut self) -> bool {
        self.budgets.late.try_take()
    }

    /// Takes one hedge from a budget if `request` should also be sent to `other`.
    ///
    /// If not, the caller must ping `other` if the request's peer [may be paused](Self::may_be_paused), and then
    /// that peer.
    #[must_use]
    pub fn try_hedge_to(&mut self, other: P, request: WaitingRequest<P>, now: Instant) -> bool {
        self.rank(other, now) < self.rank(request.peer, now)
            && self.can_help(other, request)
            && !self.waits_for_link(request, now)
            && (self.try_leave_silent(other, request, now) || !request.kind.is_write() && self.try_hedge())
    }

    /// Returns whether `peer` may have stopped, so that a second owner should prove that it has not.
    #[must_use]
    pub fn may_be_paused(&self, peer: P, now: Instant) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.timed[SampleKind::Ping as usize].is_some())
            || self.rank(peer, now) != PeerRank::Normal
    }

    /// Returns the time for which `peer` has sent no reply although a ping is outstanding, if that makes it silent.
    #[must_use]
    pub fn silence(&self, peer: P, now: Instant) -> Option<Duration> {
        let state = self.peers.get(&peer)?;
        let silence = now.since(state.timed[SampleKind::Ping as usize]?.counts_from.max(state.replied_at));
        let [read, ping] = &self.baselines;
        // A sender that only reads may never have needed a ping.
        let baseline = if ping.latency.is_some() { ping } else { read };
        (silence >= baseline.late_after()).then_some(silence)
    }

    /// Returns whether `request` has waited for longer than the links explain, and than a detour to `other` would take.
    fn can_help(&self, other: P, request: WaitingRequest<P>) -> bool {
        let links = [self.link(request.peer), self.link(other)];
        let round_trip = self.round_trip([request.peer, other]);
        if request.bytes <= BULK_FRAME_BYTES {
            return request.waited >= round_trip;
        }
        // I36 (congestion is not failure): a link whose rate is unknown may take any time.
        let transfer_time = links[0].transfer_time(request.bytes).max(links[1].transfer_time(request.bytes));
        links[0].bytes_per_second > 0
            && request.waited >= round_trip.saturating_add(transfer_time.saturating_mul(TRANSFER_FACTOR))
    }

    /// Returns whether a busy link explains the wait of `request`: I36 (congestion is not failure).
    fn waits_for_link(&self, request: WaitingRequest<P>, now: Instant) -> bool {
        if request.bytes > BULK_FRAME_BYTES {
            self.is_progressing(request.peer, Congestion::Outbound, now)
                || self.is_congested(request.peer, Congestion::Onward, now)
        } else {
            !request.kind.is_write() && self.is_progressing(request.peer, Congestion::Inbound, now)
        }
    }

    fn try_leave_silent(&mut self, other: P, request: WaitingRequest<P>, now: Instant) -> bool {
        let Some(silence) = self.silence(request.peer, now) else { return false };
        let is_answering = self.peers.get(&other).is_some_and(|state| now.since(state.replied_at) <= silence / 2);
        let is_put = request.kind == Kind::Put;
        let run = self.budgets.put_run.filter(|(partition, _)| *partition == request.partition);
        let run = run.map_or(0, |(_, count)| count);
        let is_hot = is_put && run >= HOT_PUTS;
        let is_hedged = is_answering && (!is_hot || silence >= HOT_SILENCE) && self.budgets.silent.try_take();
        if is_hedged && is_put {
            self.budgets.put_run = Some((request.partition, run.saturating_add(1)));
        }
        is_hedged
    }
}
