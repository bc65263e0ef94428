//! Capped exponential backoff with jitter for reconnect attempts.

use std::time::Duration;

use quorate_protocol::types::backoff;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// Initial reconnect delay, before jitter.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum reconnect delay, which bounds the time until a recovered node is tried again.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The exponential backoff that spaces out the attempts to reconnect to one node.
#[derive(Debug)]
pub(crate) struct Backoff {
    rng: Xoshiro256PlusPlus,
    failures: u32,
}

impl Backoff {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: Xoshiro256PlusPlus::seed_from_u64(seed), failures: 0 }
    }

    /// Records a failure and returns the delay before the next attempt.
    ///
    /// The delay starts at 100 ms and doubles up to 5 s. A random 50% to 100% of it is used, so that the peers of a
    /// restarted node do not all reconnect simultaneously.
    pub(crate) fn next(&mut self) -> Duration {
        let max_delay = backoff(BACKOFF_MIN, self.failures, BACKOFF_MAX);
        self.failures = self.failures.saturating_add(1);
        let half = max_delay / 2;
        let span = u64::try_from(half.as_nanos()).expect("the jitter range is below 3 s");
        half + Duration::from_nanos(self.rng.next_u64() % (span + 1))
    }

    /// Returns a random number for jittering other timers.
    pub(crate) fn jitter(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Resets the backoff to its initial delay.
    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}
