//! How long something took in the last seconds: a histogram of two windows, of which the older is forgotten.
//!
//! ```text
//!   before  |.......######..#.|   2 s, complete
//!   current |......####...    |   up to 2 s            a quantile is of both: of the last 2 to 4 s
//! ```
//!
//! Buckets are quarters of an octave, so a quantile is at most a quarter too high, and never too low. A sample costs
//! two shifts and an addition, a quantile one walk over 64 counts.

use core::time::Duration;

use quorate_protocol::types::Instant;

/// How long a window is.
const WINDOW: Duration = Duration::from_secs(2);
/// Buckets to an octave.
const BUCKETS_PER_OCTAVE: u32 = 4;
/// From 16 microseconds to one second: 16 octaves.
const BUCKETS: usize = 64;
/// Below two to this many nanoseconds everything is one bucket.
const OCTAVE_MIN: u32 = 14;
/// A quantile of fewer samples says little.
const SAMPLES_MIN: u32 = 20;

const _: () = assert!(OCTAVE_MIN > 2, "a bucket's bounds are whole nanoseconds");

/// What a duration was like in the last seconds.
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
    /// Takes a sample.
    pub(crate) fn record(&mut self, now: Instant, latency: Duration) {
        self.rotate(now);
        if let Some(count) = self.current.get_mut(bucket_of(latency)) {
            *count = count.saturating_add(1);
        }
    }

    /// The duration that so many of a hundred did not reach; `None` when too little was seen of late.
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

/// The first duration that is above a bucket.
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
        fn quantile_is_at_most_a_quarter_above_the_exact_one(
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
    fn quantile_forgets_what_is_older_than_two_windows() {
        let mut window = LatencyWindow::default();
        (0..100).for_each(|_| window.record(at(0), Duration::from_millis(100)));
        assert!(window.quantile(at(3_000), 95).unwrap() > Duration::from_millis(100));
        (0..30).for_each(|_| window.record(at(3_900), Duration::from_millis(1)));
        assert!(window.quantile(at(4_900), 95).unwrap() > Duration::from_millis(100), "of the last window still");
        assert!(window.quantile(at(6_100), 95).unwrap() < Duration::from_millis(2));
        assert_eq!(window.quantile(at(11_000), 95), None, "nothing was seen of late");
    }

    #[test]
    fn quantile_of_few_samples_is_none_and_extremes_fit() {
        let mut window = LatencyWindow::default();
        (0..19).for_each(|_| window.record(at(0), Duration::ZERO));
        assert_eq!(window.quantile(at(0), 95), None);
        window.record(at(0), Duration::MAX);
        assert_eq!(window.quantile(at(0), 95), Some(Duration::from_nanos(20_480)));
        assert!(window.quantile(at(0), 100).unwrap() >= Duration::from_secs(1));
        (0..100_000).for_each(|_| window.record(at(0), Duration::ZERO));
        assert!(window.quantile(at(0), 95).is_some(), "counts end, and do not go round");
    }
}
