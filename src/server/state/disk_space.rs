//! Monitoring of free disk space.
//!
//! A node restricts writes well before the disk is full (see [`DiskLevel`]). Below the reserve, it rejects new values
//! and hints. Below half of the reserve, it also rejects replication that would enlarge an item. The remaining space is
//! for deletes, for the temporary needs of flushes and compactions, and for flushing the write-ahead log at a restart.
//!
//! The chunk directory has a level of its own, which restricts only chunks. It also depends on the free inodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_config::{ByteSize, ServerConfig};
use quorate_protocol::wire::InodeUsage;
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
/// The lower bound of the reserve of inodes, except on very small file systems. Half of it lasts for several seconds
/// of uploads.
const INODE_RESERVE_MIN: u64 = 4096;

/// The monitor of free space on the file system of one directory.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    path: PathBuf,
    configured: Option<ByteSize>,
    counts_inodes: bool,
    last: Mutex<DiskMeasurement>,
}

/// The state of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskMeasurement {
    pub(crate) level: DiskLevel,
    pub(crate) space: DiskSpace,
    /// The used bytes, or `None` before the first measurement. Blocks reserved for root are neither used nor free.
    pub(crate) used: Option<u64>,
    /// The inodes, if they count toward the level.
    pub(crate) inodes: Option<InodeUsage>,
}

impl DiskSpaceMonitor {
    /// Creates a disk space monitor without taking a measurement. `configured` overrides the default amount of space to
    /// keep free.
    pub(crate) fn new(path: &Path, configured: Option<ByteSize>) -> Self {
        Self { path: path.to_owned(), configured, counts_inodes: false, last: Mutex::default() }
    }

    /// Creates a monitor whose level also depends on the free inodes.
    pub(crate) fn with_inodes(path: &Path, configured: Option<ByteSize>) -> Self {
        Self { counts_inodes: true, ..Self::new(path, configured) }
    }

    /// Returns the latest measurement.
    pub(crate) fn last(&self) -> DiskMeasurement {
        *self.last.lock()
    }

    /// Measures free disk space, keeping the previous result on error. May block on the disk.
    pub(crate) fn measure(&self) -> DiskMeasurement {
        let path = self.path.display();
        let stat = match rustix::fs::statvfs(&self.path) {
            Ok(stat) => stat,
            Err(error) => {
                tracing::warn!(%path, %error, "failed to measure the free disk space");
                return self.last();
            }
        };
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        let used = stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize);
        let reserve = self.configured.map_or_else(|| default_reserve(total, RESERVE_MIN), ByteSize::as_bytes);
        let space = DiskSpace { free, reserve };
        // A file system without a fixed number of inodes, such as Btrfs, reports none.
        let inodes = (self.counts_inodes && stat.f_files > 0).then(|| InodeUsage {
            total: stat.f_files,
            free: stat.f_favail,
            reserve: default_reserve(stat.f_files, INODE_RESERVE_MIN),
        });
        let mut last = self.last.lock();
        let by_inodes = inodes.map(|InodeUsage { free, reserve, .. }| last.level.next(DiskSpace { free, reserve }));
        let level = last.level.next(space).max(by_inodes.unwrap_or_default());
        let from = last.level.as_str();
        let to = level.as_str();
        let free_inodes = inodes.map(|inodes| inodes.free);
        if level > last.level {
            tracing::error!(%path, from, to, free, reserve, free_inodes, "the disk is nearly full; restricting writes");
        } else if level < last.level {
            tracing::info!(%path, from, to, free, reserve, "free disk space increased; easing write restrictions");
        }
        *last = DiskMeasurement { level, space, used: Some(used), inodes };
        *last
    }

    /// Returns a message for operators if low disk space is restricting writes.
    pub(crate) fn warning(&self) -> Option<String> {
        let DiskMeasurement { level, space: DiskSpace { free, reserve }, .. } = self.last();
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
    // An error of the chunk directory already names the disk, which may be another one.
    let is_named = matches!(error, NodeError::DiskFull { .. }) || text.contains("the chunk directory");
    if !text.contains("No space left on device") || is_named {
        return error;
    }
    let free = rustix::fs::statvfs(data_dir).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    NodeError::DiskFull { path: data_dir.to_owned(), free, text }
}

/// Returns the number of concurrent compactions whose output fits the reserve of the data disk, but at least one.
pub(crate) fn compactions_max(config: &ServerConfig) -> u16 {
    /// A compaction writes up to 384 MiB, and replication may use half of the reserve.
    const RESERVE_PER_COMPACTION: u64 = 768 << 20;
    // A new node has no data directory yet.
    let path = std::path::absolute(&config.data_dir).unwrap_or_default();
    let stat = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    let total = stat.map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
    let reserve = config.storage.disk_reserve.map_or_else(|| default_reserve(total, RESERVE_MIN), ByteSize::as_bytes);
    u16::try_from(reserve / RESERVE_PER_COMPACTION).unwrap_or(u16::MAX).max(1)
}

/// Returns the default number of bytes or inodes to keep free on a disk that has `total`.
fn default_reserve(total: u64, min: u64) -> u64 {
    (total / RESERVE_DIVISOR).max(min).min(total / RESERVE_CAP_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_reserve_is_two_percent_within_its_bounds() {
        const GIB: u64 = 1 << 30;
        for (total, reserve) in [(0, 0), (2 * GIB, GIB / 4), (8 * GIB, GIB), (40 * GIB, GIB), (1000 * GIB, 20 * GIB)] {
            assert_eq!(default_reserve(total, RESERVE_MIN), reserve, "disk size {total}");
        }
    }

    #[test]
    fn measure_reports_free_space_and_keeps_last_value_on_error() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpaceMonitor::new(dir.path(), Some(ByteSize::new(u64::MAX)));
        let DiskMeasurement { level, space, .. } = disk.measure();
        assert_eq!((level, space.reserve), (DiskLevel::Emergency, u64::MAX));
        assert!(space.free > 0);
        assert!(disk.warning().unwrap().contains("free up disk space"));
        let gone = DiskSpaceMonitor::new(&dir.path().join("none"), None);
        assert_eq!(gone.measure(), DiskMeasurement::default());
        assert_eq!(gone.warning(), None);
    }
}
