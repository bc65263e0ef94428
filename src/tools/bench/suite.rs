//! The standard benchmark suite: a fixed set of runs with stable names that takes about three minutes.
//!
//! ```text
//!   each value size:   put and get at 256 and 64 in flight     throughput and CPU cost
//!                      put and get at 1 in flight              latency of an otherwise idle cluster
//!   the last size:     put and get, open loop at half of the   latency that users would see
//!                      highest measured rate
//!   a second cluster:  put with durability sync                cost of an fsync before each reply
//! ```
//!
//! The closed-loop runs of each value size share one set of keys, which is loaded once.

use std::time::Duration;

use quorate_client::REQUEST_TIMEOUT;

use crate::operations::OpMix;
use crate::report::RunReport;
use crate::settings::{KeyDistribution, Pacing, RunSettings, ValueSize};
use crate::store::Api;

/// Parameters of the standard benchmark suite: value sizes, concurrency levels and durations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suite {
    /// The value sizes to measure, in bytes.
    pub sizes: Vec<usize>,
    /// The numbers of concurrent requests to measure.
    pub in_flight: Vec<usize>,
    /// Number of distinct keys per value size.
    pub keys: u64,
    /// Duration of each run's measurement.
    pub duration: Duration,
    /// Duration of the warmup before each run.
    pub warmup: Duration,
}

/// Rate of the open-loop runs, as a fraction of the highest closed-loop throughput.
const OPEN_RATE_FRACTION: f64 = 0.5;
/// Concurrency limit of the open-loop runs, equal to the default of `bench run`.
const OPEN_IN_FLIGHT: usize = 1024;

/// Name suffix of the open-loop runs. It omits the rate, which varies, so that reports can be compared by run name.
const OPEN_NAME: &str = "open loop at half the maximum";

impl Suite {
    /// Returns the full benchmark suite, which takes about three minutes.
    #[must_use]
    pub fn full() -> Self {
        Self {
            sizes: vec![128, 1024],
            in_flight: vec![256, 64, 1],
            keys: 20_000,
            duration: Duration::from_secs(7),
            warmup: Duration::from_secs(2),
        }
    }

    /// Returns a 30-second smoke test of the suite, too short for meaningful measurements.
    #[must_use]
    pub fn quick() -> Self {
        Self {
            in_flight: vec![256, 1],
            keys: 3000,
            duration: Duration::from_secs(1),
            warmup: Duration::from_millis(300),
            ..Self::full()
        }
    }

    /// Returns the settings of the closed-loop runs for one value size, in execution order.
    #[must_use]
    pub fn closed_loop_runs(&self, size: usize) -> Vec<RunSettings> {
        let depths = || self.in_flight.iter().copied();
        let puts = depths().map(|in_flight| self.settings(size, put(), Pacing::Closed, in_flight));
        let gets = depths().map(|in_flight| self.settings(size, get(), Pacing::Closed, in_flight));
        puts.chain(gets).collect()
    }

    /// Returns the names and settings of the open-loop benchmarks for values of `size` bytes. Their request rate is
    /// half the highest throughput that `runs` reached with that value size.
    #[must_use]
    pub fn open_loop_runs(&self, size: usize, runs: &[RunReport]) -> Vec<(String, RunSettings)> {
        let best = |mix: OpMix| {
            let same =
                runs.iter().filter(|run| run.settings.mix == mix && run.settings.value == ValueSize::Fixed(size));
            same.map(RunReport::rate).fold(0.0, f64::max)
        };
        let rates = [put(), get()].map(|mix| (mix, (best(mix) * OPEN_RATE_FRACTION).floor()));
        let open = rates.into_iter().filter(|(_, rate)| *rate >= 1.0).map(|(mix, rate)| {
            let settings = self.settings(size, mix, Pacing::Poisson(rate), OPEN_IN_FLIGHT);
            (format!("{mix} {size} B, {OPEN_NAME}"), settings)
        });
        open.collect()
    }

    /// Returns the name and settings of the benchmark that measures puts when nodes fsync before acknowledging them.
    #[must_use]
    pub fn sync_run(&self, size: usize) -> (String, RunSettings) {
        let in_flight = self.in_flight.first().copied().unwrap_or(1);
        let settings = self.settings(size, put(), Pacing::Closed, in_flight);
        (format!("{}, sync", settings.name()), settings)
    }

    /// Returns the number of runs in the suite.
    #[must_use]
    pub fn count(&self) -> usize {
        2 * self.sizes.len() * self.in_flight.len() + 2 + 1
    }

    fn settings(&self, size: usize, mix: OpMix, pace: Pacing, in_flight: usize) -> RunSettings {
        RunSettings {
            api: Api::Native,
            mix,
            keys: KeyDistribution::Uniform,
            key_count: self.keys,
            items_per_key: 1,
            value: ValueSize::Fixed(size),
            pace,
            in_flight,
            duration: self.duration,
            warmup: self.warmup,
            blind: false,
            replace: false,
            verify: false,
            timeout: REQUEST_TIMEOUT,
            seed: 1,
            processes: 1,
            // Use one table per size, so that gets return values of the stated size.
            table: format!("bench{size}"),
        }
    }
}

fn put() -> OpMix {
    OpMix { put: 1, ..OpMix::default() }
}

fn get() -> OpMix {
    OpMix { get: 1, ..OpMix::default() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fixtures;

    #[test]
    fn every_run_has_valid_settings_and_a_unique_name() {
        for suite in [Suite::full(), Suite::quick()] {
            let mut names = BTreeSet::new();
            let mut runs = Vec::new();
            for size in &suite.sizes {
                for settings in suite.closed_loop_runs(*size) {
                    assert_eq!(settings.check(), Ok(()));
                    let mut run = fixtures::run(&settings.name(), &[4000.0; 3], &[900.0; 3]);
                    names.insert(run.name.clone());
                    run.settings = settings;
                    runs.push(run);
                }
            }
            let last = suite.sizes.last().copied().unwrap();
            for (name, settings) in suite.open_loop_runs(last, &runs).into_iter().chain([suite.sync_run(last)]) {
                assert_eq!(settings.check(), Ok(()));
                if let Some(rate) = settings.pace.rate() {
                    assert!((rate - 2000.0).abs() < 1.0, "half of the maximum: {rate}");
                }
                names.insert(name);
            }
            assert_eq!(names.len(), suite.count(), "{names:?}");
        }
        assert_eq!(Suite::full().open_loop_runs(1024, &[]), [], "open-loop runs need closed-loop results");
    }

    #[test]
    fn full_suite_takes_about_three_minutes() {
        let suite = Suite::full();
        let each = suite.duration + suite.warmup;
        let total = each * u32::try_from(suite.count()).unwrap();
        assert!((120..=190).contains(&total.as_secs()), "{total:?} excluding cluster startup");
    }
}
