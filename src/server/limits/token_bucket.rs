//! How often something may be done: leaves that are used up, and come back one by one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How often something may be done.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Allowance {
    /// Leaves that come back in a second.
    pub(crate) a_second: u32,
    /// All that there are.
    pub(crate) at_once: u32,
}

/// Leaves to do something; all of them are there at first.
#[derive(Debug, Default)]
pub(crate) struct Leaves {
    /// When all of them are back.
    whole: Mutex<Option<Instant>>,
}

impl Leaves {
    /// Takes one, if there is one.
    pub(crate) fn take(&self, now: Instant, of: Allowance) -> bool {
        let each = Duration::from_secs(1) / of.a_second;
        let mut whole = self.whole.lock().unwrap_or_else(PoisonError::into_inner);
        let after = whole.map_or(now, |whole| whole.max(now)) + each;
        let is_there = after - now <= each * of.at_once;
        if is_there {
            *whole = Some(after);
        }
        is_there
    }

    /// Whether all of them are back, so that nothing has to be remembered.
    pub(crate) fn are_whole(&self, now: Instant) -> bool {
        self.whole.lock().unwrap_or_else(PoisonError::into_inner).is_none_or(|whole| whole <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_are_used_up_at_once_and_come_back_one_by_one() {
        let (leaves, of, now) = (Leaves::default(), Allowance { a_second: 10, at_once: 3 }, Instant::now());
        assert!((0..3).all(|_| leaves.take(now, of)) && !leaves.take(now, of) && !leaves.are_whole(now));
        let later = now + Duration::from_millis(100);
        assert!(leaves.take(later, of) && !leaves.take(later, of));
        let much_later = now + Duration::from_secs(60);
        assert!(leaves.are_whole(much_later));
        assert!((0..3).all(|_| leaves.take(much_later, of)) && !leaves.take(much_later, of));
    }
}
