//! When requests are sent.
//!
//! A closed loop sends the next when the last is answered, so it stops asking while the cluster stands still, and hides
//! that it did ("coordinated omission", Gil Tene). An open loop has a list of times that does not care:
//!
//! ```text
//!   intended:  |    |    |    |    |    |    |       latency = answer - intended     what a user waits
//!   sent:      |    |    |              ||||  |      service = answer - sent         what the cluster took
//!                        ^ all in flight  ^ sent as soon as anybody is free, late, and charged from their times
//! ```
//!
//! The times are reckoned from the beginning, never from the request before, so they do not drift. Whoever is woken
//! sends all that is due: the alarm, and every worker whose request was answered.

use std::cell::RefCell;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use crate::report::ScheduleStats;
use crate::rng::{WorkloadRng, truncate_to_u64};
use crate::settings::Pacing;

/// A request counts as late when it was sent so long after its time.
pub(crate) const LATE_THRESHOLD: Duration = Duration::from_millis(1);

/// The intended times of an open loop, as nanoseconds since the beginning.
#[derive(Debug, Clone)]
pub(crate) struct Arrivals {
    process: ArrivalProcess,
    /// Nanoseconds between two, on average.
    mean: f64,
    /// How many have been taken.
    count: u64,
    /// The next, nanoseconds.
    next: f64,
}

#[derive(Debug, Clone)]
enum ArrivalProcess {
    /// The n-th is at `(n + phase) * mean`.
    Constant { phase: f64 },
    /// Each is an exponential time after the one before.
    Poisson(WorkloadRng),
}

impl Arrivals {
    /// The times of a pace; none of a closed loop. `phase`, 0 to 1, is how far into the first interval an even schedule
    /// begins: several processes take turns.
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

    /// When the next is due.
    pub(crate) fn peek(&self) -> Duration {
        Duration::from_nanos(truncate_to_u64(self.next))
    }

    /// Takes the next.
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

/// Hands out turns to the workers of one process.
#[derive(Debug)]
pub(crate) struct Scheduler(RefCell<SchedulerState>);

#[derive(Debug)]
struct SchedulerState {
    arrivals: Option<Arrivals>,
    started_at: Instant,
    /// Requests from here on are counted.
    measured_from: Instant,
    until: Instant,
    /// Workers that have nothing to do, the last one first. One that was polled for another reason and took a turn is
    /// still among them, without a waker.
    idle: Vec<usize>,
    /// By worker, while it has nothing to do.
    wakers: Vec<Option<Waker>>,
    stats: ScheduleStats,
}

/// A request's turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SendSlot {
    /// When it was meant to be sent.
    pub(crate) intended: Instant,
    /// When it was taken, which is when it is sent.
    pub(crate) taken: Instant,
    /// Whether it is in the measured time.
    pub(crate) is_measured: bool,
}

impl Scheduler {
    /// Turns from `started_at` to `until`. `offered` is what the pace asks for, requests a second.
    pub(crate) fn new(
        arrivals: Option<Arrivals>,
        offered: f64,
        started_at: Instant,
        measured_from: Instant,
        until: Instant,
    ) -> Self {
        let stats = ScheduleStats { offered, ..ScheduleStats::default() };
        let (idle, wakers) = (Vec::new(), Vec::new());
        Self(RefCell::new(SchedulerState { arrivals, started_at, measured_from, until, idle, wakers, stats }))
    }

    /// The next turn of a worker; none when the time is over. Waits in an open loop until one is due. Workers are
    /// numbered from 0 without gaps.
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
            // Whoever takes a turn wakes the next when there is one more, so nobody has to count them.
            state.wake_one(now);
            Poll::Ready(Some(slot))
        })
        .await
    }

    /// When somebody has to be woken next: a turn is due, or the time is over.
    pub(crate) fn next_deadline(&self) -> Instant {
        let state = self.0.borrow();
        state.next().map_or(state.until, |next| next.min(state.until))
    }

    /// Wakes a worker when a turn is due, and all when the time is over. Whether it is over.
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

    /// How the schedule was kept; none of a closed loop. What is left of it was never sent.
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

    /// A turn that is due.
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

    /// Notes how late a turn was taken.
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
        let entry = self.wakers.get_mut(worker).expect("there is a place for it now");
        if entry.is_none() {
            self.idle.push(worker);
        }
        *entry = Some(waker.clone());
    }

    /// Wakes a worker that has nothing to do, when a turn is due.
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
    /// Adds another process's.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.offered += other.offered;
        self.late += other.late;
        self.late_max_us = self.late_max_us.max(other.late_max_us);
        self.unsent += other.unsent;
    }
}

#[cfg(test)]
mod tests;
