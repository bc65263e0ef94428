//! The watch over the disk's free space.
//!
//! A full disk is met long before the disk is full: at the reserve new values and hints are refused, at half of it
//! copies that would make items larger (`shard::DiskLevel`). What is left is for deletes, for the files that a
//! flush or a compaction writes before it may remove others, and for a restart, which has to write its log out.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_config::ByteSize;
use quorate_shard::{DiskLevel, DiskSpace};

use crate::error::NodeError;

/// Between two looks: a disk that takes 1 GiB a second fills half of the default reserve in one.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default reserve: at least this, ..
const RESERVE_MIN: u64 = 1 << 30;
/// .. a fiftieth of the disk, ..
const RESERVE_DIVISOR: u64 = 50;
/// .. and at most an eighth of it.
const RESERVE_CAP_DIVISOR: u64 = 8;

/// The free space of the file system with the data directory, as it was last seen.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    path: PathBuf,
    configured: Option<ByteSize>,
    last: Mutex<(DiskLevel, DiskSpace)>,
}

impl DiskSpaceMonitor {
    /// Not looked at yet.
    pub(crate) fn new(path: &Path, configured: Option<ByteSize>) -> Self {
        Self { path: path.to_owned(), configured, last: Mutex::default() }
    }

    /// What was seen last.
    pub(crate) fn last(&self) -> (DiskLevel, DiskSpace) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Measures. What cannot be measured is as it was. May wait for the disk: not for a thread that must not.
    pub(crate) fn measure(&self) -> (DiskLevel, DiskSpace) {
        let stat = match rustix::fs::statvfs(&self.path) {
            Ok(stat) => stat,
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "the free space of the data directory is unknown");
                return self.last();
            }
        };
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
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

    /// Why this node takes less than usual, for people.
    pub(crate) fn warning(&self) -> Option<String> {
        let (level, DiskSpace { free, reserve }) = self.last();
        let effect = match level {
            DiskLevel::Plenty => return None,
            DiskLevel::Reserve => "new values and hints are refused",
            DiskLevel::Emergency => "new values, hints and copies that make items larger are refused",
        };
        let path = self.path.display();
        Some(format!(
            "the disk of {path} is nearly full: {free} bytes are free, {reserve} are its reserve (disk_reserve); \
             {effect}; free space on it"
        ))
    }
}

fn log_level_change(before: DiskLevel, level: DiskLevel, DiskSpace { free, reserve }: DiskSpace) {
    let (from, to) = (before.as_str(), level.as_str());
    if level > before {
        tracing::error!(from, to, free, reserve, "the disk is nearly full: less is taken in");
    } else {
        tracing::info!(from, to, free, reserve, "the disk has more room again");
    }
}

/// Measures the disk for as long as the node runs, off the control thread: a disk that hangs must not hold that.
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

/// A full disk looks like a broken one to whoever writes to it; for people it is another thing.
pub(crate) fn map_disk_full(error: NodeError, data_dir: &Path) -> NodeError {
    let text = error.to_string();
    if !text.contains("No space left on device") || matches!(error, NodeError::DiskFull { .. }) {
        return error;
    }
    let free = rustix::fs::statvfs(data_dir).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    NodeError::DiskFull { path: data_dir.to_owned(), free, text }
}

/// The reserve of a disk of so many bytes.
fn default_reserve(total: u64) -> u64 {
    (total / RESERVE_DIVISOR).max(RESERVE_MIN).min(total / RESERVE_CAP_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_a_fiftieth_but_at_least_a_gibibyte_and_at_most_an_eighth() {
        const GIB: u64 = 1 << 30;
        for (total, reserve) in [(0, 0), (2 * GIB, GIB / 4), (8 * GIB, GIB), (40 * GIB, GIB), (1000 * GIB, 20 * GIB)] {
            assert_eq!(default_reserve(total), reserve, "of {total}");
        }
    }

    #[test]
    fn space_of_a_directory_is_seen_and_that_of_none_is_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpaceMonitor::new(dir.path(), Some(ByteSize::new(u64::MAX)));
        let (level, space) = disk.measure();
        assert_eq!((level, space.reserve), (DiskLevel::Emergency, u64::MAX));
        assert!(space.free > 0);
        assert!(disk.warning().unwrap().contains("free space on it"));
        let gone = DiskSpaceMonitor::new(&dir.path().join("none"), None);
        assert_eq!(gone.measure(), (DiskLevel::Plenty, DiskSpace::default()));
        assert_eq!(gone.warning(), None);
    }
}
