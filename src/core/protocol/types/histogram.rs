//! Fixed-bucket integer histograms for durations, counts and sizes.
//!
//! ```text
//!   bounds   10 us   25 us   50 us  ..  10 s
//!   counts [   3   |   5   |   0   |..|  0  |  1 ]     the extra bucket counts values above the last bound
//! ```
//!
//! A shard records several hundred thousand samples per second, so recording uses no locks, allocation or floating
//! point. A histogram belongs to one thread, and other threads receive copies.
//!
//! The bounds are fixed at compile time, so quantiles are accurate only to one bucket, a factor of 2 or 2.5.

#![expect(clippy::disallowed_types, reason = "counts are integers; floating point is only for display")]

use core::marker::PhantomData;
use core::time::Duration;

/// The maximum number of histogram buckets, including the overflow bucket.
const BUCKETS_MAX: usize = 20;

/// The unit and bucket bounds of a histogram.
pub trait Scale: Copy + Default {
    /// The inclusive upper bounds of the buckets, ascending, in the recording unit.
    const BOUNDS: &'static [u64];
    /// The number of recording units per display unit, such as nanoseconds per second.
    const UNIT_DIVISOR: f64;
}

/// The histogram scale for durations, recorded in nanoseconds and displayed in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Seconds;

impl Scale for Seconds {
    const BOUNDS: &'static [u64] = &[
        10_000,
        25_000,
        50_000,
        100_000,
        250_000,
        500_000,
        1_000_000,
        2_500_000,
        5_000_000,
        10_000_000,
        25_000_000,
        50_000_000,
        100_000_000,
        250_000_000,
        500_000_000,
        1_000_000_000,
        2_500_000_000,
        5_000_000_000,
        10_000_000_000,
    ];
    const UNIT_DIVISOR: f64 = 1e9;
}

/// The histogram scale for batch sizes, such as inputs per event-loop turn or writes per commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchSizes;

impl Scale for BatchSizes {
    const BOUNDS: &'static [u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024, 4_096, 16_384];
    const UNIT_DIVISOR: f64 = 1.0;
}

/// The histogram scale for the number of siblings of an item, up to the limit for client writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SiblingCounts;

impl Scale for SiblingCounts {
    const BOUNDS: &'static [u64] = &[0, 1, 2, 3, 4, 8, 16, 32, 64];
    const UNIT_DIVISOR: f64 = 1.0;
}

/// A histogram with the fixed buckets of the scale `S`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Histogram<S> {
    counts: [u64; BUCKETS_MAX],
    /// The sum of all samples. In nanoseconds, 1,000 one-second requests per second would overflow a `u64` in half a
    /// year.
    sum: u128,
    scale: PhantomData<S>,
}

impl<S: Scale> Histogram<S> {
    const FITS: () = assert!(S::BOUNDS.len() < BUCKETS_MAX, "a scale must have fewer than BUCKETS_MAX bounds");

    /// Records one sample, in the scale's recording unit.
    pub fn record(&mut self, value: u64) {
        let () = Self::FITS;
        let bucket = S::BOUNDS.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get_mut(bucket) {
            *count += 1;
        }
        self.sum += u128::from(value);
    }

    /// Adds the samples of another histogram.
    pub fn merge(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
        self.sum += other.sum;
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all samples, in the display unit.
    #[must_use]
    pub fn sum(&self) -> f64 {
        self.sum as f64 / S::UNIT_DIVISOR
    }

    /// Iterates over each bucket's upper bound (in the recording unit) and count. The overflow bucket has the bound
    /// `u64::MAX`.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        S::BOUNDS.iter().copied().chain([u64::MAX]).zip(self.counts)
    }

    /// Iterates over each bucket bound (in the display unit) and the number of samples at or below it.
    pub fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        let mut below = 0;
        S::BOUNDS.iter().zip(self.counts).map(move |(bound, count)| {
            below += count;
            (*bound as f64 / S::UNIT_DIVISOR, below)
        })
    }
}

impl Histogram<Seconds> {
    /// Records one duration.
    pub fn record_time(&mut self, time: Duration) {
        self.record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rises(bounds: &[u64]) -> bool {
        bounds.windows(2).all(|pair| pair[0] < pair[1])
    }

    #[test]
    fn bucket_bounds_are_ascending() {
        assert!(rises(Seconds::BOUNDS) && rises(BatchSizes::BOUNDS) && rises(SiblingCounts::BOUNDS));
    }

    #[test]
    fn bucket_bounds_are_inclusive() {
        let mut versions = Histogram::<SiblingCounts>::default();
        for count in [0, 1, 1, 2, 5, 64, 65] {
            versions.record(count);
        }
        let cumulative: Vec<_> = versions.cumulative().collect();
        let expected = [(0, 1), (1, 3), (2, 4), (3, 4), (4, 4), (8, 5), (16, 5), (32, 5), (64, 6)];
        assert_eq!(cumulative, expected.map(|(bound, count)| (f64::from(bound), count)));
        assert_eq!(versions.count(), 7, "65 is counted in the overflow bucket");
        let buckets: Vec<_> = versions.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(buckets, [(0, 1), (1, 2), (2, 1), (8, 1), (64, 1), (u64::MAX, 1)]);
    }

    #[test]
    fn durations_are_shown_in_seconds() {
        let mut times = Histogram::<Seconds>::default();
        times.record_time(Duration::from_millis(500));
        times.record_time(Duration::MAX);
        assert_eq!(times.count(), 2);
        assert!(times.sum() > 0.5);
        let half = times.cumulative().find(|(bound, _)| (*bound - 0.5).abs() < 1e-9);
        assert_eq!(half.map(|(_, count)| count), Some(1));
    }

    proptest! {
        #[test]
        fn merging_histograms_equals_recording_into_one(
            values in prop::collection::vec(any::<u64>(), 0..200),
            at in 0_usize..200,
        ) {
            let at = at.min(values.len());
            let mut combined = Histogram::<BatchSizes>::default();
            let mut first = Histogram::default();
            let mut second = Histogram::default();
            for value in &values {
                combined.record(*value);
            }
            values[..at].iter().for_each(|value| first.record(*value));
            values[at..].iter().for_each(|value| second.record(*value));
            first.merge(&second);
            prop_assert_eq!(first, combined);
            for (bound, count) in combined.cumulative() {
                let naive = values.iter().filter(|value| **value as f64 <= bound).count() as u64;
                prop_assert_eq!(count, naive);
            }
            prop_assert_eq!(combined.count(), values.len() as u64);
        }
    }
}
