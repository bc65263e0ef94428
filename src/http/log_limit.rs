//! A line of the log that strangers cause as often as they like: it is written now and then, with how often it was
//! true.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Between two such lines: 8,640 a day at most, of each kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Counts what happened since it was last written.
#[derive(Debug, Default)]
pub(crate) struct RateLimitedLog(Mutex<(Option<Instant>, u64)>);

impl RateLimitedLog {
    /// It has happened again. If it is to be written now: how often it has happened since the last time.
    pub(crate) fn record(&self) -> Option<u64> {
        self.record_at(Instant::now())
    }

    fn record_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (last_logged, count) = &mut *state;
        *count += 1;
        if last_logged.is_some_and(|last_logged| now < last_logged + LOG_INTERVAL) {
            return None;
        }
        *last_logged = Some(now);
        Some(std::mem::take(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousand_events_are_one_line_and_none_is_forgotten() {
        let (log, now) = (RateLimitedLog::default(), Instant::now());
        assert_eq!(log.record_at(now), Some(1));
        assert!((0..1_000).all(|_| log.record_at(now).is_none()));
        assert_eq!(log.record_at(now + LOG_INTERVAL), Some(1_001));
    }
}
