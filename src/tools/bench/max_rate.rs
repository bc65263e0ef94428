//! Search for the highest request rate that a cluster sustains within a latency bound.
//!
//! The search uses an open loop, because a closed loop slows down with the cluster and hides the delay that users would
//! see. A rate passes only if its run meets the [`Slo`]: a bounded p99 from the *intended* send time, few errors, and a
//! load generator that kept its schedule and thus really offered the rate.
//!
//! The rate doubles until it fails. The search then bisects geometrically between the highest passing and the lowest
//! failing rate, until they are within the requested precision.
//!
//! A failing rate is retried once, since a brief disturbance could otherwise cap the search far too low. A passing rate
//! is not retried, so the result tends to be one step too high.
//!
//! [`RateSearch`] performs no I/O: it proposes rates, and the caller records the outcomes.

use std::time::Duration;

use crate::report::RunReport;

/// A service level objective: the limits on latency, errors and send delay that a benchmark run must meet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Slo {
    /// Maximum 99th percentile latency.
    pub p99_max: Duration,
    /// Maximum fraction of operations that may fail.
    pub errors_max: f64,
    /// Maximum fraction of requests that the load generator may send behind schedule. Send delays count toward latency
    /// and must not dominate it, so this limit applies only if the longest delay exceeds half of `p99_max`.
    pub late_max: f64,
}

impl Slo {
    /// Creates an objective with the given p99 limit that allows 0.1% errors and 1% late requests.
    #[must_use]
    pub const fn new(p99_max: Duration) -> Self {
        Self { p99_max, errors_max: 0.001, late_max: 0.01 }
    }

    /// Checks whether `run` met this service level objective.
    #[must_use]
    pub fn evaluate(&self, run: &RunReport) -> SloOutcome {
        let Ok(all) = run.all() else { return SloOutcome::Failed("the run has no operation totals".to_owned()) };
        if let Some(reason) = run.invalid.first() {
            return SloOutcome::Failed(reason.clone());
        }
        if all.count == 0 {
            return SloOutcome::Failed("no request completed".to_owned());
        }
        let errors = all.errors.values().sum::<u64>() as f64 / all.count as f64;
        if errors > self.errors_max {
            return SloOutcome::Failed(format!("{:.2} % errors", errors * 100.0));
        }
        let Some(schedule) = run.schedule else { return SloOutcome::Failed("the run was not open-loop".to_owned()) };
        let intended = (all.count + schedule.unsent) as f64;
        let late = schedule.late as f64 / intended;
        let unsent = schedule.unsent as f64 / intended;
        if unsent > self.errors_max {
            return SloOutcome::Failed(format!("{:.1} % of the requests were never sent", unsent * 100.0));
        }
        let latest = Duration::from_micros(schedule.late_max_us);
        if late > self.late_max && latest > self.p99_max / 2 {
            let late = late * 100.0;
            let latest = latest.as_secs_f64() * 1000.0;
            return SloOutcome::Failed(format!("{late:.1} % of the requests were sent late, by up to {latest:.1} ms"));
        }
        let p99 = Duration::from_micros(all.latency.quantile(0.99));
        if p99 > self.p99_max {
            return SloOutcome::Failed(format!("p99 of {:.2} ms", p99.as_secs_f64() * 1000.0));
        }
        SloOutcome::Met
    }
}

/// The result of checking a benchmark run against a service level objective.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SloOutcome {
    /// The run met the service level objective.
    Met,
    /// The run missed the service level objective for the given reason.
    Failed(String),
}

/// Parameters of the search for the highest sustainable request rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SearchPlan {
    /// The first rate to try, in requests per second.
    pub initial_rate: f64,
    /// Relative gap between the highest passing and the lowest failing rate at which the search stops.
    pub precision: f64,
}

impl Default for SearchPlan {
    fn default() -> Self {
        Self { initial_rate: 1000.0, precision: 0.05 }
    }
}

/// The state of a binary search for the highest sustainable request rate.
#[derive(Debug, Clone, PartialEq)]
pub struct RateSearch {
    plan: SearchPlan,
    best: Option<f64>,
    lowest_failed: Option<f64>,
    /// A request rate that has missed the service level objective once and will be tried again.
    retry_rate: Option<f64>,
    steps: u32,
}

/// Lowest rate that the search tries, in requests per second.
const RATE_MIN: f64 = 1.0;
/// Highest rate that the search tries, in requests per second. One load generator cannot reach it.
const RATE_MAX: f64 = 10_000_000.0;
/// Maximum number of benchmark runs in a search for the highest sustainable request rate. It is about twice the number
/// needed to double from `RATE_MIN` to `RATE_MAX` and then bisect at the finest precision.
const STEPS_MAX: u32 = 64;

impl RateSearch {
    /// Creates a search for the highest sustainable request rate, beginning at the configured initial rate.
    #[must_use]
    pub const fn new(plan: SearchPlan) -> Self {
        Self { plan, best: None, lowest_failed: None, retry_rate: None, steps: 0 }
    }

    /// Returns the next rate to try, in requests per second, or `None` if the search is complete.
    #[must_use]
    pub fn next(&self) -> Option<f64> {
        if self.steps >= STEPS_MAX {
            return None;
        }
        if self.retry_rate.is_some() {
            return self.retry_rate;
        }
        match (self.best, self.lowest_failed) {
            (None, None) => Some(self.plan.initial_rate.clamp(RATE_MIN, RATE_MAX)),
            (Some(best), None) => (best < RATE_MAX).then(|| (best * 2.0).min(RATE_MAX)),
            (None, Some(lowest_failed)) => (lowest_failed > RATE_MIN).then(|| (lowest_failed / 2.0).max(RATE_MIN)),
            (Some(best), Some(lowest_failed)) => {
                (lowest_failed > best * (1.0 + self.plan.precision)).then(|| (best * lowest_failed).sqrt())
            }
        }
    }

    /// Records the outcome of a run at the rate returned by [`Self::next`].
    pub fn record(&mut self, rate: f64, outcome: &SloOutcome) {
        self.steps += 1;
        match outcome {
            SloOutcome::Met => {
                self.best = Some(self.best.map_or(rate, |best| best.max(rate)));
                self.retry_rate = None;
            }
            SloOutcome::Failed(_) if self.retry_rate.is_none() => self.retry_rate = Some(rate),
            SloOutcome::Failed(_) => {
                self.lowest_failed = Some(self.lowest_failed.map_or(rate, |lowest_failed| lowest_failed.min(rate)));
                self.retry_rate = None;
            }
        }
    }

    /// Returns the highest rate that has met the service level objective, in requests per second.
    #[must_use]
    pub const fn best(&self) -> Option<f64> {
        self.best
    }
}

#[cfg(test)]
mod tests;
