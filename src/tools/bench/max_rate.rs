//! Search for the highest request rate that a cluster sustains within a latency bound.
//!
//! The search uses an open loop, because a closed loop slows down with the cluster and hides the delay that users would
//! see. A rate passes only if its run passes [`check_slo`]: a bounded p99 from the *intended* send time, few errors,
//! and a load generator that kept its schedule and thus really offered the rate.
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

/// Maximum fraction of operations that may fail.
const ERRORS_MAX: f64 = 0.001;
/// Maximum fraction of requests that the load generator may send behind schedule. Send delays count toward latency and
/// must not dominate it, so this limit applies only if the longest delay exceeds half of the limit on p99.
const LATE_MAX: f64 = 0.01;

/// Checks a run against the service level objective: `p99_max`, and the limits on errors and send delays. The error is
/// the reason why the run has missed it.
pub fn check_slo(run: &RunReport, p99_max: Duration) -> Result<(), String> {
    let all = run.all().ok_or("the run has no operation totals")?;
    if let Some(reason) = run.invalid.first() {
        return Err(reason.clone());
    }
    if all.count == 0 {
        return Err("no request completed".to_owned());
    }
    let errors = all.errors.values().sum::<u64>() as f64 / all.count as f64;
    if errors > ERRORS_MAX {
        return Err(format!("{:.2} % errors", errors * 100.0));
    }
    let schedule = run.schedule.ok_or("the run was not open-loop")?;
    let intended = (all.count + schedule.unsent) as f64;
    let late = schedule.late as f64 / intended;
    let unsent = schedule.unsent as f64 / intended;
    if unsent > ERRORS_MAX {
        return Err(format!("{:.1} % of the requests were never sent", unsent * 100.0));
    }
    let latest = Duration::from_micros(schedule.late_max_us);
    if late > LATE_MAX && latest > p99_max / 2 {
        let latest = latest.as_secs_f64() * 1000.0;
        return Err(format!("{:.1} % of the requests were sent late, by up to {latest:.1} ms", late * 100.0));
    }
    let p99 = Duration::from_micros(all.latency.quantile(0.99));
    if p99 > p99_max {
        return Err(format!("p99 of {:.2} ms", p99.as_secs_f64() * 1000.0));
    }
    Ok(())
}

/// The state of a binary search for the highest sustainable request rate.
#[derive(Debug, Clone, PartialEq)]
pub struct RateSearch {
    /// The first rate to try, in requests per second.
    initial_rate: f64,
    /// Relative gap between the highest passing and the lowest failing rate at which the search stops.
    precision: f64,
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
    /// Creates a search for the highest sustainable request rate, beginning at `initial_rate`.
    #[must_use]
    pub const fn new(initial_rate: f64, precision: f64) -> Self {
        Self { initial_rate, precision, best: None, lowest_failed: None, retry_rate: None, steps: 0 }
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
            (None, None) => Some(self.initial_rate.clamp(RATE_MIN, RATE_MAX)),
            (Some(best), None) => (best < RATE_MAX).then(|| (best * 2.0).min(RATE_MAX)),
            (None, Some(lowest_failed)) => (lowest_failed > RATE_MIN).then(|| (lowest_failed / 2.0).max(RATE_MIN)),
            (Some(best), Some(lowest_failed)) => {
                (lowest_failed > best * (1.0 + self.precision)).then(|| (best * lowest_failed).sqrt())
            }
        }
    }

    /// Records the result of [`check_slo`] for a run at the rate returned by [`Self::next`].
    pub fn record(&mut self, rate: f64, outcome: &Result<(), String>) {
        self.steps += 1;
        let is_retry = self.retry_rate.take().is_some();
        match outcome {
            Ok(()) => self.best = Some(self.best.map_or(rate, |best| best.max(rate))),
            Err(_) if is_retry => self.lowest_failed = Some(self.lowest_failed.map_or(rate, |lowest| lowest.min(rate))),
            Err(_) => self.retry_rate = Some(rate),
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
