//! Seeded randomness for benchmark workloads.
//!
//! The same settings produce the same operations at the same times. They also produce the same keys, except where a key
//! is resampled because it has a write in flight.

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

/// A seeded random number generator for benchmark workloads.
#[derive(Debug, Clone)]
pub(crate) struct WorkloadRng(Xoshiro256PlusPlus);

impl WorkloadRng {
    /// Creates a random number generator from `seed`. Each value of `stream` gives an independent sequence. The
    /// benchmark uses one sequence per process and purpose, so that drawing from one does not affect the others.
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        // The odd multiplier separates adjacent seeds and streams. `seed_from_u64` does the remaining mixing.
        Self(Xoshiro256PlusPlus::seed_from_u64(seed ^ stream.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15)))
    }

    /// Returns a uniformly distributed `u64`.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniform number in `0..bound`, with a bias of at most 2^-64. Returns 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        let product = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(product >> 64).expect("the upper half of a u128 fits in u64")
    }

    /// Returns a uniform number in `min..=max`.
    pub(crate) fn range_inclusive(&mut self, min: usize, max: usize) -> usize {
        let span = u64::try_from(max.saturating_sub(min)).unwrap_or(u64::MAX);
        min.saturating_add(usize::try_from(self.below(span.saturating_add(1))).unwrap_or(0))
    }

    /// Returns a uniform number in `[0, 1)`, in steps of 2^-53.
    pub(crate) fn next_f64(&mut self) -> f64 {
        const STEP: f64 = 1.0 / (1_u64 << 53) as f64;
        (self.next_u64() >> 11) as f64 * STEP
    }

    /// Returns an exponentially distributed number with mean 1, as for the gaps of a Poisson process.
    pub(crate) fn exponential(&mut self) -> f64 {
        // `1 - x` is never 0, so the logarithm is finite.
        -(1.0 - self.next_f64()).ln()
    }

    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}

/// Truncates `number` to an integer. Negative numbers and NaN become 0.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "float-to-integer casts saturate")]
pub(crate) const fn truncate_to_u64(number: f64) -> u64 {
    number as u64
}
