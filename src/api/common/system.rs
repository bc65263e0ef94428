//! The wall clock and the entropy source of the operating system.

use std::time::SystemTime;

use quorate_protocol::types::WallTime;

/// Returns the uncorrected wall-clock time, or the Unix epoch if the clock is set before it.
#[must_use]
pub fn wall_clock() -> WallTime {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    WallTime::from_millis(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

/// Returns `N` random bytes. Panics if the operating system cannot provide entropy.
#[must_use]
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides entropy");
    bytes
}
