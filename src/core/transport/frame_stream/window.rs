//! The growth of a client's flow control windows on a long link.
//!
//! A window limits a client to its size per round trip. It therefore grows to twice the measured rate times the round
//! trip. The growth is charged to the client's memory quota until the session ends, because flow control credit cannot
//! be revoked.

use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::latency::LinkStats;
use tokio::time::Instant;

use crate::memory_budget::ClientQuota;
use crate::settings::{CLIENT_WINDOW_BYTES, CLIENT_WINDOW_BYTES_MAX};

/// Minimum duration of a measurement of the rate.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// One of a connection's windows, if it may grow. All streams share it, so it keeps its quota when one of them ends.
#[derive(Debug)]
pub(crate) struct SharedWindow(Option<Mutex<ClientWindow>>);

impl SharedWindow {
    /// Creates a window that grows at the expense of `quota`, or a fixed one without it.
    pub(crate) fn new(quota: Option<ClientQuota>) -> Self {
        Self(quota.map(|quota| Mutex::new(ClientWindow::new(quota, Instant::now()))))
    }

    /// Records the transfer of `bytes`, and returns the new size of the window if it grows.
    pub(crate) fn record(&self, bytes: usize, min_rtt: Duration) -> Option<u32> {
        // No update can leave the window inconsistent.
        self.0.as_ref()?.lock().record(bytes, min_rtt, Instant::now())
    }
}

/// The size of one of a client's windows, and the measurement from which it grows.
#[derive(Debug)]
struct ClientWindow {
    quota: ClientQuota,
    /// The bytes beyond `CLIENT_WINDOW_BYTES`, which are reserved in `quota`.
    growth: usize,
    interval_start: Instant,
    interval_bytes: u64,
}

impl ClientWindow {
    const fn new(quota: ClientQuota, now: Instant) -> Self {
        Self { quota, growth: 0, interval_start: now, interval_bytes: 0 }
    }

    fn record(&mut self, bytes: usize, min_rtt: Duration, now: Instant) -> Option<u32> {
        self.interval_bytes += bytes as u64;
        let elapsed = now - self.interval_start;
        if elapsed < INTERVAL_MIN.max(min_rtt) {
            return None;
        }
        self.interval_start = now;
        let rate = u128::from(std::mem::take(&mut self.interval_bytes)) * 1_000_000_000 / elapsed.as_nanos();
        let link = LinkStats { min_rtt, bytes_per_second: u64::try_from(rate).unwrap_or(u64::MAX).max(1) };
        let size = CLIENT_WINDOW_BYTES as usize + self.growth;
        let wanted = link.window_bytes(size, CLIENT_WINDOW_BYTES_MAX as usize);
        if wanted == size || !self.quota.try_reserve_spare(wanted - size) {
            return None;
        }
        self.growth += wanted - size;
        u32::try_from(wanted).ok()
    }
}

impl Drop for ClientWindow {
    fn drop(&mut self) {
        self.quota.release(self.growth);
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::Role;

    use super::*;
    use crate::MemoryBudget;

    const MIB: usize = 1024 * 1024;

    /// Sends one window per round trip, and returns the final size of the window.
    fn saturate(window: &mut ClientWindow, rtt: Duration) -> usize {
        let mut size = MIB;
        let mut now = window.interval_start;
        for _ in 0..1000 {
            now += rtt;
            // The link carries 100 MiB/s.
            let bytes = size.min(100 * MIB * usize::try_from(rtt.as_millis()).unwrap() / 1000);
            size = window.record(bytes, rtt, now).map_or(size, |size| size as usize);
        }
        size
    }

    #[test]
    fn window_grows_with_rate_and_round_trip_within_a_quarter_of_the_budget() {
        let budget = MemoryBudget::new(48 * MIB, std::sync::Arc::default());
        let open = || ClientWindow::new(budget.quota(&Role::client("app").unwrap()), Instant::now());
        let mut windows = [open(), open(), open(), open()];
        assert_eq!(saturate(&mut windows[0], Duration::from_millis(1)), MIB);
        assert_eq!(saturate(&mut windows[1], Duration::from_millis(20)), 4 * MIB);
        assert_eq!(saturate(&mut windows[2], Duration::from_millis(200)), 8 * MIB);
        assert_eq!(saturate(&mut windows[3], Duration::from_millis(200)), 2 * MIB);
        drop(windows);
        assert_eq!(budget.used(), 0);
    }
}
