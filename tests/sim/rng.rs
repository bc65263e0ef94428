//! Deterministic random numbers, with one stream per concern.
//!
//! The network, the disks, the workload and the faults use separate streams, so that a change to one does not shift the
//! draws of the others. All draws are integers, because floating-point rounding can differ between machines and the
//! hash of a run must not.

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The scale of the simulator's probabilities, which are all given in parts per million.
pub(crate) const MILLION: u32 = 1_000_000;

/// A deterministic stream of random numbers, derived from a seed and a label.
#[derive(Debug, Clone)]
pub(crate) struct SimRng(Xoshiro256PlusPlus);

impl SimRng {
    /// Creates a deterministic random number generator from the simulation's `seed` and the label `stream`. Each label
    /// yields a different sequence, so renaming a label changes the simulation runs.
    #[must_use]
    pub(crate) fn new(seed: u64, stream: &str) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(xxh3_64_with_seed(stream.as_bytes(), seed)))
    }

    /// Returns 64 random bits.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a random number in `0..bound`. The deviation from a uniform distribution is below 2^-32 for the bounds
    /// that the simulator uses.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of a u128 fits in u64")
    }

    /// Returns a random number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "the lower bound must not exceed the upper bound");
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of `per_million` parts per million.
    pub(crate) fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.below(u64::from(MILLION)) < u64::from(per_million)
    }

    /// Returns a random index in `0..length`.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("an index below `length` fits in usize")
    }

    /// Returns a random element of `choices`.
    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// Returns a seed for the random number generator of a shard or failure detector.
    pub(crate) fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        self.0.fill_bytes(&mut seed);
        seed
    }
}
