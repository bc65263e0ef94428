//! Monitoring of free disk space.
//!
//! A node restricts writes well before the disk is full (see [`DiskLevel`]). Below the reserve, it rejects new values
//! and hints. Below half of the reserve, it also rejects replication that would enlarge an item. The remaining space is
//! for deletes, for the temporary needs of flushes and compactions, and for flushing the write-ahead log at a restart.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_config::ByteSize;
use quorate_shard::{DiskLevel, DiskSpace};

use crate::error::NodeError;

/// The interval between free space checks. Writing 1 GiB/s consumes half of a 1 GiB reserve in this time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The lower bound of the default disk reserve in bytes, except on very small disks.
const RESERVE_MIN: u64 = 1 << 30;
/// The divisor of the disk size that gives the default reserve (2%).
const RESERVE_DIVISOR: u64 = 50;
/// The divisor of the disk size that caps the default reserve on small disks.
const RESERVE_CAP_DIVISOR: u64 = 8;

/// The monitor of free space on the data directory's file system.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    path: PathBuf,
    configured: Option<ByteSize>,
    last: Mutex<(DiskLevel, DiskSpace)>,
    used: Mutex<Option<u64>>,
}

impl DiskSpaceMonitor {
    /// Creates a disk space monitor without taking a measurement. `configured` overrides the default amount of space to
    /// keep free.
    pub(crate) fn new(path: &Path, configured: Option<ByteSize>) -> Self {
        Self { path: path.to_owned(), configured, last: Mutex::default(), used: Mutex::default() }
    }

    /// Returns the latest measurement of free disk space.
    pub(crate) fn last(&self) -> (DiskLevel, DiskSpace) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the used bytes at the latest measurement. Blocks reserved for root are neither used nor free.
    pub(crate) fn used(&self) -> Option<u64> {
        *self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Measures free disk space, keeping the previous result on error. May block on the disk.
    pub(crate) fn measure(&self) -> (DiskLevel, DiskSpace) {
        let stat = match rustix::fs::statvfs(&self.path) {
            Ok(stat) => stat,
            Err(error) => {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "failed to measure the free space of the data directory"
                );
                return self.last();
            }
        };
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        let used = stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize);
        *self.used.lock().unwrap_or_else(PoisonError::into_inner) = Some(used);
        let reserve = self.configured.map_or_else(|| default_reserve(total), ByteSize::as_bytes);
        let space = DiskSpace { free, reserve };
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let level = last.0.next(space);
        if level != last.0 {
            log_level_change(last.0, level, space);
        }
        *last = (level, space);
        *last
    }

    /// Returns a message for operators if low disk space is restricting writes.
    pub(crate) fn warning(&self) -> Option<String> {
        let (level, DiskSpace { free, reserve }) = self.last();
        let effect = match level {
            DiskLevel::Normal => return None,
            DiskLevel::Reserve => "new values and hints are rejected",
            DiskLevel::Emergency => "new values, hints and replication that enlarges items are rejected",
        };
        let path = self.path.display();
        Some(format!(
            "the disk of {path} is nearly full ({free} bytes free, disk_reserve is {reserve} bytes): {effect}; \
             free up disk space"
        ))
    }
}

fn log_level_change(before: DiskLevel, level: DiskLevel, DiskSpace { free, reserve }: DiskSpace) {
    let (from, to) = (before.as_str(), level.as_str());
    if level > before {
        tracing::error!(from, to, free, reserve, "the disk is nearly full; restricting writes");
    } else {
        tracing::info!(from, to, free, reserve, "free disk space increased; easing write restrictions");
    }
}

/// Calls `measure` periodically on a blocking thread, so that a hung disk cannot stall the control thread.
pub(crate) async fn watch_disk(measure: impl Fn() + Clone + Send + 'static) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if tokio::task::spawn_blocking(measure.clone()).await.is_err() {
            return;
        }
    }
}

/// Converts an I/O error caused by a full disk to [`NodeError::DiskFull`], so that it is not mistaken for a disk
/// failure.
pub(crate) fn map_disk_full(error: NodeError, data_dir: &Path) -> NodeError {
    let text = error.to_string();
    if !text.contains("No space left on device") || matches!(error, NodeError::DiskFull { .. }) {
        return error;
    }
    let free = rustix::fs::statvfs(data_dir).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    NodeError::DiskFull { path: data_dir.to_owned(), free, text }
}

/// Returns the default number of bytes to keep free on a disk of `total` bytes.
fn default_reserve(total: u64) -> u64 {
    (total / RESERVE_DIVISOR).max(RESERVE_MIN).min(total / RESERVE_CAP_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_reserve_is_two_percent_within_its_bounds() {
        const GIB: u64 = 1 << 30;
        for (total, reserve) in [(0, 0), (2 * GIB, GIB / 4), (8 * GIB, GIB), (40 * GIB, GIB), (1000 * GIB, 20 * GIB)] {
            assert_eq!(default_reserve(total), reserve, "disk size {total}");
        }
    }

    #[test]
    fn measure_reports_free_space_and_keeps_last_value_on_error() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpaceMonitor::new(dir.path(), Some(ByteSize::new(u64::MAX)));
        let (level, space) = disk.measure();
        assert_eq!((level, space.reserve), (DiskLevel::Emergency, u64::MAX));
        assert!(space.free > 0);
        assert!(disk.warning().unwrap().contains("free up disk space"));
        let gone = DiskSpaceMonitor::new(&dir.path().join("none"), None);
        assert_eq!(gone.measure(), (DiskLevel::Normal, DiskSpace::default()));
        assert_eq!(gone.warning(), None);
    }
}
