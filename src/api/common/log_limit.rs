//! Rate limiting for log lines that unauthenticated clients can trigger at will. Each line that is written reports how
//! many events it covers.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The minimum interval between two log lines of one kind, which allows at most 8,640 per day.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A rate limiter for one kind of log line, which counts the events since the line was last written.
#[derive(Debug, Default)]
pub struct RateLimitedLog(Mutex<(Option<Instant>, u64)>);

impl RateLimitedLog {
    /// Records an event. If a log line is due, returns the number of events since the previous line.
    pub fn record(&self) -> Option<u64> {
        self.record_at(Instant::now())
    }

    fn record_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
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
    fn suppressed_events_are_counted_in_the_next_line() {
        let log = RateLimitedLog::default();
        let now = Instant::now();
        assert_eq!(log.record_at(now), Some(1));
        assert!((0..1_000).all(|_| log.record_at(now).is_none()));
        assert_eq!(log.record_at(now + LOG_INTERVAL), Some(1_001));
    }
}
