//! Separate types for monotonic time, wall-clock time and hybrid logical clock timestamps.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The current time on the monotonic clock and the wall clock, passed to a state machine with each input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time, used for deadlines and timers.
    pub instant: Instant,
    /// The wall-clock time, used for timestamps.
    pub wall_time: WallTime,
}

impl Now {
    /// Converts an earlier monotonic time to wall-clock time, assuming that the wall clock has not jumped since.
    #[must_use]
    pub fn wall_time_at(self, earlier: Instant) -> WallTime {
        let ago = u64::try_from(self.instant.since(earlier).as_millis()).unwrap_or(u64::MAX);
        WallTime::from_millis(self.wall_time.as_millis().saturating_sub(ago))
    }
}

/// A reading of a monotonic clock in nanoseconds. It is meaningful only within one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    raw_conversions!(from_nanos, as_nanos, u64);

    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the instant `duration` later, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

/// A wall-clock time in Unix milliseconds. The clock may jump, so replication must not rely on it for safety.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WallTime(u64);

impl WallTime {
    raw_conversions!(from_millis, as_millis, u64);
}

/// A hybrid logical clock timestamp: 48 bits of Unix milliseconds followed by a 16-bit counter.
///
/// It orders writes in last-writer-wins tables and shows users when a version was written. Causality never depends on
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Hlc(u64);

impl Hlc {
    /// The lowest timestamp.
    pub const ZERO: Self = Self(0);
    /// The highest timestamp.
    pub const MAX: Self = Self(u64::MAX);

    /// Returns the lowest timestamp with the given wall-clock time.
    #[must_use]
    pub const fn at(wall_time: WallTime) -> Self {
        Self((wall_time.0 & 0xffff_ffff_ffff) << 16)
    }

    raw_conversions!(from_bits, to_bits, u64);

    /// Returns the wall-clock part of the timestamp.
    #[must_use]
    pub const fn wall_time(self) -> WallTime {
        WallTime(self.0 >> 16)
    }

    /// Returns the lowest timestamp that is above `self` and not before `wall_time`, saturating at [`Hlc::MAX`].
    #[must_use]
    pub fn tick(self, wall_time: WallTime) -> Self {
        Self::at(wall_time).max(Self(self.0.saturating_add(1)))
    }

    /// Returns how far the timestamp is ahead of `wall_time`, saturating at zero.
    #[must_use]
    pub const fn ahead_of(self, wall_time: WallTime) -> Duration {
        Duration::from_millis((self.0 >> 16).saturating_sub(wall_time.0))
    }
}

/// Returns an exponential backoff delay: `initial` doubled for each consecutive failure, capped at `max`.
#[must_use]
pub fn backoff(initial: Duration, failures: u32, max: Duration) -> Duration {
    initial.saturating_mul(2_u32.saturating_pow(failures)).min(max)
}
