//! The attempts of one errand that are in flight: one, unless its node is silent and another was asked beside it.
//!
//! ```text
//!   sent --150 ms, no packet came back--> silent: somebody else is asked, and this one may still answer
//!     |  --its time is over-------------> over
//!     +----answered, lost---------------> over
//! ```
//!
//! Asking two is safe for a write because it carries its write id: what both coordinate is one write.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use quorate_protocol::wire::Frame;
use quorate_transport::CallError;
use tokio::time::{Instant, timeout_at};

use crate::cluster_map::Candidate;
use crate::connection::{LivenessStatus, PendingRequest};

/// How long a node may send nothing at all before somebody else is asked as well: far above a round trip and the 25 ms
/// of a late acknowledgement, far below a request's time.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The attempts in flight.
#[derive(Default)]
pub(crate) struct Attempts(Vec<Attempt>);

struct Attempt {
    candidate: Candidate,
    pending: PendingRequest,
    started_at: Instant,
    check_at: Instant,
    unresponsive: bool,
}

/// An attempt that is over.
pub(crate) struct FinishedAttempt {
    pub(crate) candidate: Candidate,
    pub(crate) result: Result<Frame, CallError>,
}

impl Attempts {
    pub(crate) fn push(&mut self, candidate: Candidate, pending: PendingRequest) {
        let started_at = Instant::now();
        self.0.push(Attempt {
            candidate,
            pending,
            started_at,
            check_at: started_at + LIVENESS_CHECK_INTERVAL,
            unresponsive: false,
        });
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of them is with a node that is there: it has its time, and nobody else is asked meanwhile.
    pub(crate) fn any_responsive(&self) -> bool {
        self.0.iter().any(|attempt| !attempt.unresponsive)
    }

    /// The next attempt that is over; none when a node turned out to be silent. Waits for ever when there is none.
    pub(crate) async fn next(&mut self) -> Option<FinishedAttempt> {
        loop {
            let Some(wake) = self.0.iter().map(Attempt::wake_at).min() else { return std::future::pending().await };
            if let Ok((index, result)) = timeout_at(wake, self.next_reply()).await {
                let Attempt { candidate, .. } = self.0.swap_remove(index);
                return Some(FinishedAttempt { candidate, result });
            }
            if let Some(finished) = self.pop_expired() {
                return Some(finished);
            }
            if self.check_liveness() {
                return None;
            }
        }
    }

    /// The next answer, and whose.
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
        let index = self.0.iter().position(|attempt| attempt.pending.deadline <= now)?;
        let Attempt { candidate, pending, .. } = self.0.swap_remove(index);
        candidate.connection.mark_suspect();
        Some(FinishedAttempt { candidate, result: Err(CallError::TimedOut(pending.budget)) })
    }

    /// Looks after those that are due. Whether one of them has turned silent.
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
                // It may have been on its way when the node fell silent, so the node is asked for another: a living
                // one acknowledges within milliseconds, however long its answer takes.
                Some(LivenessStatus::Alive(packets)) => {
                    attempt.pending.packets_received = packets;
                    attempt.started_at = now;
                    attempt.candidate.connection.send_probe();
                }
            }
        }
        any_unresponsive
    }
}

impl Attempt {
    fn wake_at(&self) -> Instant {
        if self.unresponsive { self.pending.deadline } else { self.pending.deadline.min(self.check_at) }
    }
}
