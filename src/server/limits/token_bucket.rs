//! How often something may be done: leaves that are used up, and come back one by one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How often something may be done.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    /// Leaves that come back in a second.
    pub(crate) per_second: u32,
    /// All that there are.
    pub(crate) burst: u32,
}

/// Leaves to do something; all of them are there at first.
#[derive(Debug, Default)]
pub(crate) struct TokenBucket {
    /// When all of them are back.
    full_at: Mutex<Option<Instant>>,
}

impl TokenBucket {
    /// Takes one, if there is one.
    pub(crate) fn try_acquire(&self, now: Instant, rate: Rate) -> bool {
        let interval = Duration::from_secs(1) / rate.per_second;
        let mut full_at = self.full_at.lock().unwrap_or_else(PoisonError::into_inner);
        let after = full_at.map_or(now, |full_at| full_at.max(now)) + interval;
        let has_token = after - now <= interval * rate.burst;
        if has_token {
            *full_at = Some(after);
        }
        has_token
    }

    /// Whether all of them are back, so that nothing has to be remembered.
    pub(crate) fn is_full(&self, now: Instant) -> bool {
        self.full_at.lock().unwrap_or_else(PoisonError::into_inner).is_none_or(|full_at| full_at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_are_used_up_at_once_and_come_back_one_by_one() {
        let (bucket, rate, now) = (TokenBucket::default(), Rate { per_second: 10, burst: 3 }, Instant::now());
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
