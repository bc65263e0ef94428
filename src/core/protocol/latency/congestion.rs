//! Evidence that a reply is late only because a link is busy: I36 (congestion is not failure).
//!
//! The transport reports its progress with queued frames as [`LinkEvent`]s. An owner reports in its pongs that its own
//! frames wait for its links to other owners. Each kind of evidence expires soon, so a peer that stops is not
//! excused for long.

use core::time::Duration;

use super::{LatencyTracker, LinkStats, SampleKind};
use crate::types::Instant;
use crate::wire::Header;

/// Minimum interval between two reports of a stream's progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which frames that wait for a link, or that arrive without a break, are a backlog.
pub const BACKLOG_AFTER: Duration = Duration::from_millis(50);
/// Interval at which a request whose timeout was postponed checks its link again.
pub const POSTPONEMENT: Duration = Duration::from_millis(50);

/// The usual pause between two reports of progress is at most this many round trips, which covers a retransmission,
/// plus the transfer time of `PAUSE_BYTES`, which covers the queue of the bottleneck.
const PAUSE_ROUND_TRIPS: u32 = 4;
const PAUSE_BYTES: usize = 2 * 1024 * 1024;
/// Bounds on that pause, for very fast and very slow links.
const PAUSE_MIN: Duration = Duration::from_millis(30);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Time beyond the usual pause after which a link has stopped delivering. It covers repeated losses.
const STALL_MARGIN: Duration = Duration::from_millis(500);

/// The transport's progress with queued frames on one link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link has taken more bytes of a large request.
    Sending,
    /// The large request with this correlation ID has left the transport's queue.
    Sent(u64),
    /// More bytes of a backlog of large replies have arrived.
    Receiving,
    /// The link has taken more of a backlog of small requests.
    Saturated {
        /// The number of them that were too late, and were dropped instead.
        dropped: u32,
    },
}

/// A reason for which a peer's replies may be late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Congestion {
    /// The link is delivering large requests to the peer.
    Outbound,
    /// The link is delivering a backlog of large replies from the peer.
    Inbound,
    /// The peer's own requests wait for its links to other nodes.
    Onward,
    /// The link is delivering a backlog of small requests to the peer.
    Saturated,
}

impl<P: Ord + Copy> LatencyTracker<P> {
    /// Records the transport's progress on the link to `peer`.
    pub fn record_link_event(&mut self, peer: P, event: LinkEvent, now: Instant) {
        let state = self.peers.entry(peer).or_default();
        match event {
            LinkEvent::Sending | LinkEvent::Sent(_) => state.congested_at[Congestion::Outbound as usize] = Some(now),
            LinkEvent::Saturated { .. } => state.congested_at[Congestion::Saturated as usize] = Some(now),
            LinkEvent::Receiving => {
                state.congested_at[Congestion::Inbound as usize] = Some(now);
                // The reply to the timed read may be part of the backlog.
                if let Some(timed) = &mut state.timed[SampleKind::Read as usize] {
                    timed.counts_from = timed.counts_from.max(now);
                }
            }
        }
    }

    /// Records the backlog that `peer` reports in the header of a reply, if any.
    pub fn record_backlog(&mut self, peer: P, reply: &Header, now: Instant) {
        if reply.reports_backlog() {
            self.peers.entry(peer).or_default().congested_at[Congestion::Onward as usize] = Some(now);
        }
    }

    /// Returns whether there is recent evidence of `congestion`, so that a timeout should be postponed.
    #[must_use]
    pub fn is_congested(&self, peer: P, congestion: Congestion, now: Instant) -> bool {
        self.has_evidence(peer, congestion, STALL_MARGIN, now)
    }

    /// Returns whether the evidence of `congestion` is so fresh that `peer` has not even paused. A hedge would only add
    /// load.
    #[must_use]
    pub fn is_progressing(&self, peer: P, congestion: Congestion, now: Instant) -> bool {
        self.has_evidence(peer, congestion, Duration::ZERO, now)
    }

    fn has_evidence(&self, peer: P, congestion: Congestion, margin: Duration, now: Instant) -> bool {
        self.peers.get(&peer).is_some_and(|state| {
            state.congested_at[congestion as usize].is_some_and(|at| now.since(at) < usual_pause(state.link) + margin)
        })
    }
}

fn usual_pause(link: LinkStats) -> Duration {
    let round_trips = link.min_rtt.saturating_mul(PAUSE_ROUND_TRIPS);
    round_trips.saturating_add(link.transfer_time(PAUSE_BYTES)).clamp(PAUSE_MIN, PAUSE_MAX)
}
