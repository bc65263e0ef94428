//! The in-flight attempts of one request. There is normally one; another starts if its node is unresponsive, or
//! if the request is hedged.
//!
//! ```text
//!   sent --no packet within 150 ms--> unresponsive: another node is tried, but this one may still reply
//!     |  --deadline passed----------> finished
//!     +----reply or connection lost-> finished
//! ```
//!
//! Concurrent attempts of a write are safe because they carry the same write ID and count as one write.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use quorate_protocol::latency::POSTPONEMENT;
use quorate_protocol::wire::Frame;
use quorate_transport::CallError;
use tokio::time::{Instant, timeout_at};

use crate::cluster_map::Candidate;
use crate::connection::{LivenessStatus, NodeConnection, PendingRequest};

/// Time without any packet from a node after which the request is also sent to another node.
///
/// Well above a round trip plus QUIC's 25 ms acknowledgment delay, and well below the request timeout.
pub(crate) const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// Tracks the in-flight attempts of one client request. There can be several, because the request is also sent to
/// another node if the first becomes unresponsive.
#[derive(Default)]
pub(crate) struct Attempts(Vec<Attempt>);

/// One attempt of a client request that awaits a node's reply, with the state needed to notice that the node has become
/// unresponsive.
struct Attempt {
    candidate: Candidate,
    pending: PendingRequest,
    /// The time at which the attempt is given up, unless it waits for a busy link.
    expires_at: Instant,
    /// The latest value of `expires_at`.
    limit: Instant,
    started_at: Instant,
    check_at: Instant,
    unresponsive: bool,
}

/// The result of one attempt of a request, with the node that it was sent to.
pub(crate) struct FinishedAttempt {
    pub(crate) candidate: Candidate,
    pub(crate) result: Result<Frame, CallError>,
}

impl Attempts {
    /// Adds an attempt that is given up at `expires_at`, or as late as `limit` if its link is busy.
    pub(crate) fn push(&mut self, candidate: Candidate, pending: PendingRequest, expires_at: Instant, limit: Instant) {
        let started_at = Instant::now();
        self.0.push(Attempt {
            candidate,
            pending,
            expires_at,
            limit,
            started_at,
            check_at: started_at + LIVENESS_CHECK_INTERVAL,
            unresponsive: false,
        });
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the request is in flight to at least one node that still appears alive. If so, the client should
    /// not send the request to another node yet.
    pub(crate) fn any_responsive(&self) -> bool {
        self.0.iter().any(|attempt| !attempt.unresponsive)
    }

    /// Returns the connection of the newest attempt in flight, and the state of that attempt.
    pub(crate) fn newest(&self) -> Option<(&NodeConnection, &PendingRequest)> {
        self.0.last().map(|attempt| (&*attempt.candidate.connection, &attempt.pending))
    }

    /// Waits until one of the concurrent attempts to send a request gets a reply, fails or times out. Returns `None`
    /// early if a contacted node becomes unresponsive, or at `until`.
    ///
    /// Without `until`, never completes if no attempts are in flight.
    pub(crate) async fn next(&mut self, until: Option<Instant>) -> Option<FinishedAttempt> {
        loop {
            let Some(wake) = self.0.iter().map(Attempt::wake_at).chain(until).min() else {
                return std::future::pending().await;
            };
            if let Ok((index, result)) = timeout_at(wake, self.next_reply()).await {
                let Attempt { candidate, .. } = self.0.remove(index);
                return Some(FinishedAttempt { candidate, result });
            }
            if let Some(finished) = self.pop_expired() {
                return Some(finished);
            }
            if self.check_liveness() || until == Some(wake) {
                return None;
            }
        }
    }

    /// Waits for a reply from any node to which the request was sent. Returns the reply and its position in the list of
    /// attempts in flight.
    async fn next_reply(&mut self) -> (usize, Result<Frame, CallError>) {
        poll_fn(|cx| {
            for (index, attempt) in self.0.iter_mut().enumerate() {
                if let Poll::Ready(reply) = Pin::new(&mut attempt.pending.call).poll(cx) {
                    return Poll::Ready((index, reply));
                }
            }
            Poll::Pending
        })
        .await
    }

    fn pop_expired(&mut self) -> Option<FinishedAttempt> {
        let now = Instant::now();
        for attempt in self.0.iter_mut().filter(|attempt| attempt.expires_at <= now) {
            if attempt.candidate.connection.waits_for_link(&attempt.pending) {
                attempt.expires_at = attempt.limit.min(now + POSTPONEMENT);
            }
        }
        let index = self.0.iter().position(|attempt| attempt.expires_at <= now)?;
        let Attempt { candidate, pending, .. } = self.0.remove(index);
        candidate.connection.mark_suspect();
        Some(FinishedAttempt { candidate, result: Err(CallError::TimedOut(pending.waited())) })
    }

    /// Detects nodes that have stopped sending packets while a request waits for their reply. A node is checked only if
    /// its check interval has elapsed. Returns whether any node became unresponsive.
    fn check_liveness(&mut self) -> bool {
        let now = Instant::now();
        let mut any_unresponsive = false;
        for attempt in self.0.iter_mut().filter(|attempt| !attempt.unresponsive && attempt.check_at <= now) {
            attempt.check_at = now + LIVENESS_CHECK_INTERVAL;
            match attempt.candidate.connection.check_liveness(attempt.pending.packets_received, attempt.started_at) {
                None => {}
                Some(LivenessStatus::Unresponsive) => {
                    attempt.unresponsive = true;
                    any_unresponsive = true;
                }
                // The packet may have been in flight when the node failed, so probe again. A running node acknowledges
                // within milliseconds, however long the request takes.
                Some(LivenessStatus::Alive(packets)) => {
                    attempt.pending.packets_received = packets;
                    attempt.started_at = now;
                    attempt.candidate.connection.send_ping();
                }
            }
        }
        any_unresponsive
    }
}

impl Attempt {
    fn wake_at(&self) -> Instant {
        if self.unresponsive { self.expires_at } else { self.expires_at.min(self.check_at) }
    }
}
