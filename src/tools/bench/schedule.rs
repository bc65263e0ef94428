//! Scheduling of benchmark requests.
//!
//! A closed loop sends the next request when a reply arrives. It stops sending while the cluster stalls and so hides
//! the stall ("coordinated omission", Gil Tene). An open loop follows a schedule that is independent of the replies:
//!
//! ```text
//!   intended:  |    |    |    |    |    |    |       latency = reply - intended     the wait that a user sees
//!   sent:      |    |    |              ||||  |      service = reply - sent         the time that the cluster took
//!                        ^ all busy     ^ sent late, as workers become free
//! ```
//!
//! Intended times are offsets from the start of the run and never depend on actual send times, so they do not drift.
//! All due requests are sent whenever the timer fires or a worker completes a request.

use std::cell::RefCell;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use crate::report::ScheduleStats;
use crate::rng::{WorkloadRng, truncate_to_u64};
use crate::settings::Pacing;

/// Delay after its intended send time beyond which a request counts as late.
pub(crate) const LATE_THRESHOLD: Duration = Duration::from_millis(1);

/// A generator of the intended send times of an open-loop benchmark, as offsets from its start.
#[derive(Debug, Clone)]
pub(crate) struct Arrivals {
    process: ArrivalProcess,
    /// Mean interval between requests in nanoseconds.
    mean: f64,
    /// Number of send times generated so far.
    count: u64,
    /// The next send time, in nanoseconds since the start.
    next: f64,
}

/// The spacing of open-loop requests: constant or random intervals.
#[derive(Debug, Clone)]
enum ArrivalProcess {
    /// Evenly spaced requests: request n is due after `n + phase` intervals.
    Constant { phase: f64 },
    /// Exponentially distributed intervals between requests.
    Poisson(WorkloadRng),
}

impl Arrivals {
    /// Creates the send schedule for `pace`, or returns `None` for a closed loop.
    ///
    /// `phase` (0 to 1) shifts a constant-rate schedule by a fraction of an interval, so that processes interleave.
    pub(crate) fn new(pace: Pacing, phase: f64, mut rng: WorkloadRng) -> Option<Self> {
        let arrivals = |rate: f64, process, first: f64| {
            let mean = 1e9 / rate;
            Self { process, mean, count: 0, next: first * mean }
        };
        match pace {
            Pacing::Closed => None,
            Pacing::Constant(rate) => Some(arrivals(rate, ArrivalProcess::Constant { phase }, phase)),
            Pacing::Poisson(rate) => {
                let first = rng.exponential();
                Some(arrivals(rate, ArrivalProcess::Poisson(rng), first))
            }
        }
    }

    /// Returns the next send time without consuming it.
    pub(crate) fn peek(&self) -> Duration {
        Duration::from_nanos(truncate_to_u64(self.next))
    }

    /// Consumes and returns the next send time.
    pub(crate) fn advance(&mut self) -> Duration {
        let taken = self.peek();
        self.count += 1;
        self.next = match &mut self.process {
            ArrivalProcess::Constant { phase } => (self.count as f64 + *phase) * self.mean,
            ArrivalProcess::Poisson(rng) => self.next + rng.exponential() * self.mean,
        };
        taken
    }
}

/// The scheduler that decides when each worker task of a load generator sends its next request.
#[derive(Debug)]
pub(crate) struct Scheduler(RefCell<SchedulerState>);

/// The mutable state of a benchmark's request scheduler: send times, idle workers and delay statistics.
#[derive(Debug)]
struct SchedulerState {
    arrivals: Option<Arrivals>,
    started_at: Instant,
    /// The end of the warmup. Requests due from this instant on are measured.
    measured_from: Instant,
    until: Instant,
    /// Stack of the worker tasks that are waiting until the next benchmark request is due. An entry can be outdated: a
    /// worker that is polled spuriously may claim a request, which clears the worker's waker but leaves the entry here.
    idle: Vec<usize>,
    /// The waker of each idle worker, indexed by worker number.
    wakers: Vec<Option<Waker>>,
    stats: ScheduleStats,
}

/// A benchmark request that is due and that a worker task has claimed for sending, with its intended and actual send
/// times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SendSlot {
    /// The time at which the request was scheduled to be sent.
    pub(crate) intended: Instant,
    /// The time at which a worker claimed the scheduled request and sent it.
    pub(crate) taken: Instant,
    /// Whether the request belongs to the measurement rather than the warmup.
    pub(crate) is_measured: bool,
}

impl Scheduler {
    /// Creates a scheduler for the period from `started_at` to `until`. `offered` is the target rate per second.
    pub(crate) fn new(
        arrivals: Option<Arrivals>,
        offered: f64,
        started_at: Instant,
        measured_from: Instant,
        until: Instant,
    ) -> Self {
        let stats = ScheduleStats { offered, ..ScheduleStats::default() };
        let idle = Vec::new();
        let wakers = Vec::new();
        Self(RefCell::new(SchedulerState { arrivals, started_at, measured_from, until, idle, wakers, stats }))
    }

    /// Lets `worker` claim the next benchmark request to send, or returns `None` once the benchmark has ended. In an
    /// open loop, waits until a request is due. Workers must be numbered consecutively from 0.
    pub(crate) async fn next(&self, worker: usize) -> Option<SendSlot> {
        std::future::poll_fn(|cx| {
            let now = Instant::now();
            let mut state = self.0.borrow_mut();
            if now >= state.until {
                return Poll::Ready(None);
            }
            let Some(slot) = state.take(now) else {
                state.park(worker, cx.waker());
                return Poll::Pending;
            };
            state.record_delay(slot);
            if let Some(waker) = state.wakers.get_mut(worker) {
                *waker = None;
            }
            // Each worker wakes the next if another request is due, so the timer need not count them.
            state.wake_one(now);
            Poll::Ready(Some(slot))
        })
        .await
    }

    /// Returns the time at which the next request is due or the run ends, whichever is earlier.
    pub(crate) fn next_deadline(&self) -> Instant {
        let state = self.0.borrow();
        state.next().map_or(state.until, |next| next.min(state.until))
    }

    /// Wakes one worker if a request is due, or all workers if the run has ended. Returns whether it has ended.
    pub(crate) fn wake(&self, now: Instant) -> bool {
        let mut state = self.0.borrow_mut();
        let is_finished = now >= state.until;
        if is_finished {
            state.wakers.drain(..).flatten().for_each(Waker::wake);
        } else {
            state.wake_one(now);
        }
        is_finished
    }

    /// Ends a benchmark's send schedule and returns the counts of late and unsent requests. A request is unsent if it
    /// was due during the measurement but no worker claimed it. Returns `None` for a closed-loop benchmark.
    pub(crate) fn finish(self) -> Option<ScheduleStats> {
        let mut state = self.0.into_inner();
        while state.next()? < state.until {
            if let Some(slot) = state.take(state.until)
                && slot.is_measured
            {
                state.stats.unsent += 1;
            }
        }
        Some(state.stats)
    }
}

impl SchedulerState {
    fn next(&self) -> Option<Instant> {
        self.arrivals.as_ref().map(|arrivals| self.started_at + arrivals.peek())
    }

    fn is_due(&self, now: Instant) -> bool {
        self.next().is_some_and(|next| next <= now)
    }

    /// Claims the next scheduled benchmark request if it is due.
    fn take(&mut self, now: Instant) -> Option<SendSlot> {
        let Some(arrivals) = &mut self.arrivals else {
            return Some(SendSlot { intended: now, taken: now, is_measured: now >= self.measured_from });
        };
        if self.started_at + arrivals.peek() > now {
            return None;
        }
        let intended = self.started_at + arrivals.advance();
        let is_measured = intended >= self.measured_from;
        Some(SendSlot { intended, taken: now, is_measured })
    }

    /// Records the send delay of a measured request that is late.
    fn record_delay(&mut self, slot: SendSlot) {
        let delay = slot.taken.saturating_duration_since(slot.intended);
        if slot.is_measured && delay > LATE_THRESHOLD {
            self.stats.late += 1;
            self.stats.late_max_us = self.stats.late_max_us.max(u64::try_from(delay.as_micros()).unwrap_or(u64::MAX));
        }
    }

    fn park(&mut self, worker: usize, waker: &Waker) {
        if self.wakers.len() <= worker {
            self.wakers.resize_with(worker + 1, || None);
        }
        let entry = self.wakers.get_mut(worker).expect("the wakers were resized to include the worker");
        if entry.is_none() {
            self.idle.push(worker);
        }
        *entry = Some(waker.clone());
    }

    /// Wakes one idle worker if a request is due.
    fn wake_one(&mut self, now: Instant) {
        if !self.is_due(now) {
            return;
        }
        while let Some(worker) = self.idle.pop() {
            if let Some(waker) = self.wakers.get_mut(worker).and_then(Option::take) {
                return waker.wake();
            }
        }
    }
}

impl ScheduleStats {
    /// Adds the statistics on late and unsent requests from another load generator process.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.offered += other.offered;
        self.late += other.late;
        self.late_max_us = self.late_max_us.max(other.late_max_us);
        self.unsent += other.unsent;
    }
}

#[cfg(test)]
mod tests;
