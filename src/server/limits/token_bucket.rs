//! A token bucket for rate limits.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The sustained rate and burst size of a token bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    /// The number of tokens added per second.
    pub(crate) per_second: u32,
    /// The capacity of the bucket, in tokens.
    pub(crate) burst: u32,
}

/// A token bucket, initially full.
#[derive(Debug, Default)]
pub(crate) struct TokenBucket {
    /// The time at which the bucket will be full again, or `None` if it was never used.
    full_at: Mutex<Option<Instant>>,
}

impl TokenBucket {
    /// Takes one token. Returns `false` if the bucket is empty.
    pub(crate) fn try_acquire(&self, now: Instant, rate: Rate) -> bool {
        let interval = Duration::from_secs(1) / rate.per_second;
        let mut full_at = self.full_at.lock();
        let after = full_at.map_or(now, |full_at| full_at.max(now)) + interval;
        let has_token = after - now <= interval * rate.burst;
        if has_token {
            *full_at = Some(after);
        }
        has_token
    }

    /// Returns whether the bucket is full, in which case it can be discarded without losing state.
    pub(crate) fn is_full(&self, now: Instant) -> bool {
        self.full_at.lock().is_none_or(|full_at| full_at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_a_burst_and_refills_at_its_rate() {
        let bucket = TokenBucket::default();
        let rate = Rate { per_second: 10, burst: 3 };
        let now = Instant::now();
        assert!(
            (0..3).all(|_| bucket.try_acquire(now, rate)) && !bucket.try_acquire(now, rate) && !bucket.is_full(now)
        );
        let later = now + Duration::from_millis(100);
        assert!(bucket.try_acquire(later, rate) && !bucket.try_acquire(later, rate));
        let much_later = now + Duration::from_secs(60);
        assert!(bucket.is_full(much_later));
        assert!((0..3).all(|_| bucket.try_acquire(much_later, rate)) && !bucket.try_acquire(much_later, rate));
    }
}
