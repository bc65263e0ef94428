//! The monotonic clock and the wall clock.

use std::time::{Duration, SystemTime};

use quorate_protocol::types::{Instant, WallTime};
use quorate_shard::Now;

/// A node's source of monotonic and wall-clock time. All threads share the same monotonic origin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    started: std::time::Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { started: std::time::Instant::now() }
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the monotonic time, without reading the wall clock.
    pub(crate) fn instant(&self) -> Instant {
        Instant::from_nanos(u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Converts a time of this clock for a timer.
    pub(crate) fn to_std(self, instant: Instant) -> std::time::Instant {
        self.started + instant.since(Instant::default())
    }

    pub(crate) fn now(&self) -> Now {
        Now { instant: self.instant(), wall_time: wall_clock() }
    }
}

/// Returns the current wall-clock time.
pub(crate) fn wall_clock() -> WallTime {
    // A clock before 1970 is broken. Timestamps then start at zero, which does not affect causality.
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    WallTime::from_millis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}
