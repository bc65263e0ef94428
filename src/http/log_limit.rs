//! A line of the log that strangers cause as often as they like: it is written now and then, with how often it was
//! true.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Between two such lines: 8,640 a day at most, of each kind.
const EVERY: Duration = Duration::from_secs(10);

/// Counts what happened since it was last written.
#[derive(Debug, Default)]
pub(crate) struct Remark(Mutex<(Option<Instant>, u64)>);

impl Remark {
    /// It has happened again. If it is to be written now: how often it has happened since the last time.
    pub(crate) fn due(&self) -> Option<u64> {
        self.due_at(Instant::now())
    }

    fn due_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (written, times) = &mut *state;
        *times += 1;
        if written.is_some_and(|written| now < written + EVERY) {
            return None;
        }
        *written = Some(now);
        Some(std::mem::take(times))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousand_events_are_one_line_and_none_is_forgotten() {
        let (remark, now) = (Remark::default(), Instant::now());
        assert_eq!(remark.due_at(now), Some(1));
        assert!((0..1_000).all(|_| remark.due_at(now).is_none()));
        assert_eq!(remark.due_at(now + EVERY), Some(1_001));
    }
}
