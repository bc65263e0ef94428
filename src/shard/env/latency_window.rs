//! A sliding latency histogram that consists of the current and the previous time window.
//!
//! ```text
//!   previous |.......######..#.|   2 s, complete
//!   current  |......####...    |   up to 2 s            quantiles cover both: the last 2 to 4 s
//! ```
//!
//! There are four buckets per power of two, so a quantile is at most 25% too high and never too low. Recording a sample
//! costs two shifts and an addition. Computing a quantile scans 64 counts.

use core::time::Duration;

use quorate_protocol::types::Instant;

/// Time for which latency samples are collected in one histogram before a new one is started.
const WINDOW: Duration = Duration::from_secs(2);
/// Number of histogram buckets per power of two.
const BUCKETS_PER_OCTAVE: u32 = 4;
/// Number of histogram buckets. They cover 16 powers of two, from 16 microseconds to one second.
const BUCKETS: usize = 64;
/// Latencies below `2^OCTAVE_MIN` nanoseconds all fall into the first bucket.
const OCTAVE_MIN: u32 = 14;
/// Minimum number of samples for a meaningful quantile.
const SAMPLES_MIN: u32 = 20;

const _: () = assert!(OCTAVE_MIN > 2, "bucket bounds must be integer nanoseconds");

/// A histogram of the latencies observed in the last two to four seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct LatencyWindow {
    current: [u16; BUCKETS],
    previous: [u16; BUCKETS],
    started_at: Instant,
}

impl Default for LatencyWindow {
    fn default() -> Self {
        Self { current: [0; BUCKETS], previous: [0; BUCKETS], started_at: Instant::from_nanos(0) }
    }
}

impl LatencyWindow {
    /// Records one latency sample.
    pub(crate) fn record(&mut self, now: Instant, latency: Duration) {
        self.rotate(now);
        if let Some(count) = self.current.get_mut(bucket_of(latency)) {
            *count = count.saturating_add(1);
        }
    }

    /// Returns an upper bound for the given latency percentile, or `None` if there are too few recent samples.
    pub(super) fn quantile(&mut self, now: Instant, percent: u32) -> Option<Duration> {
        self.rotate(now);
        let counts =
            || self.current.iter().zip(&self.previous).map(|(now, previous)| u32::from(*now) + u32::from(*previous));
        let total: u32 = counts().sum();
        if total < SAMPLES_MIN {
            return None;
        }
        let rank = (u64::from(total) * u64::from(percent)).div_ceil(100);
        let mut seen = 0_u64;
        let index = counts().position(|count| {
            seen += u64::from(count);
            seen >= rank
        });
        index.map(upper_bound)
    }

    fn rotate(&mut self, now: Instant) {
        let age = now.since(self.started_at);
        if age < WINDOW {
            return;
        }
        self.previous = if age < WINDOW * 2 { self.current } else { [0; BUCKETS] };
        self.current = [0; BUCKETS];
        self.started_at = now;
    }
}

fn bucket_of(latency: Duration) -> usize {
    let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
    let Some(octave) = nanos.checked_ilog2().filter(|octave| *octave >= OCTAVE_MIN) else { return 0 };
    let sub_bucket = (nanos >> (octave - 2)) & 3;
    let index = u64::from((octave - OCTAVE_MIN) * BUCKETS_PER_OCTAVE) + sub_bucket;
    usize::try_from(index).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

/// Returns the exclusive upper bound of a histogram bucket.
fn upper_bound(bucket: usize) -> Duration {
    let next = u32::try_from(bucket + 1).unwrap_or(0);
    let (octave, sub_bucket) = (OCTAVE_MIN + next / BUCKETS_PER_OCTAVE, u64::from(next % BUCKETS_PER_OCTAVE));
    Duration::from_nanos((4 + sub_bucket) << (octave - 2))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    proptest! {
        #[test]
        fn quantile_overestimates_by_at_most_25_percent(
            latency in prop::collection::vec(16_384_u64..900_000_000, 20..400),
        ) {
            let mut window = LatencyWindow::default();
            for nanos in &latency {
                window.record(at(1), Duration::from_nanos(*nanos));
            }
            let mut sorted = latency.clone();
            sorted.sort_unstable();
            let exact = sorted[(sorted.len() * 95).div_ceil(100) - 1];
            let estimate = window.quantile(at(1), 95).unwrap().as_nanos();
            prop_assert!(estimate > u128::from(exact), "{estimate} {exact}");
            prop_assert!(estimate * 4 <= u128::from(exact) * 5 + 4, "{estimate} {exact}");
        }
    }

    #[test]
    fn quantile_ignores_samples_older_than_two_windows() {
        let mut window = LatencyWindow::default();
        (0..100).for_each(|_| window.record(at(0), Duration::from_millis(100)));
        assert!(window.quantile(at(3_000), 95).unwrap() > Duration::from_millis(100));
        (0..30).for_each(|_| window.record(at(3_900), Duration::from_millis(1)));
        assert!(window.quantile(at(4_900), 95).unwrap() > Duration::from_millis(100), "the previous window counts");
        assert!(window.quantile(at(6_100), 95).unwrap() < Duration::from_millis(2));
        assert_eq!(window.quantile(at(11_000), 95), None, "there are no recent samples");
    }

    #[test]
    fn quantile_needs_enough_samples_and_handles_extreme_values() {
        let mut window = LatencyWindow::default();
        (0..19).for_each(|_| window.record(at(0), Duration::ZERO));
        assert_eq!(window.quantile(at(0), 95), None);
        window.record(at(0), Duration::MAX);
        assert_eq!(window.quantile(at(0), 95), Some(Duration::from_nanos(20_480)));
        assert!(window.quantile(at(0), 100).unwrap() >= Duration::from_secs(1));
        (0..100_000).for_each(|_| window.record(at(0), Duration::ZERO));
        assert!(window.quantile(at(0), 95).is_some(), "counts must saturate instead of wrapping");
    }
}
