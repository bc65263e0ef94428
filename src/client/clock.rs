//! The wall clock of this machine.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_protocol::types::WallTime;

/// Returns the current wall-clock time, or the Unix epoch if the system clock is set before 1970.
#[must_use]
pub fn wall_clock_now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime::from_millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
