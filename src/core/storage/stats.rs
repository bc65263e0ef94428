//! Storage stats, sampled in the background so that a metrics scrape never waits for RocksDB or the disk.
//!
//! Reading a RocksDB property takes the lock under which flushes and compactions install their results, once for each
//! of perhaps 100 column families. Measuring the log reads a directory. The flusher thread therefore takes a sample
//! every two seconds and stores it here. Fsyncs and corruption are recorded immediately by the threads involved.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::types::{Histogram, PartitionId, Seconds};

use crate::io_progress::IoProgress;

/// The latest storage stats, shared between the storage threads and the metrics endpoint. They survive a reopening of
/// the database.
#[derive(Debug, Default)]
pub struct SharedStats {
    /// The current progress of blocking operations.
    pub io: IoProgress,
    sample: Mutex<StorageStats>,
    fsyncs: Mutex<Histogram<Seconds>>,
    corrupt_families: AtomicU64,
    quarantine_bytes: AtomicU64,
}

impl SharedStats {
    /// Returns the most recently sampled storage stats, with the current fsync histogram and count of corrupt column
    /// families.
    #[must_use]
    pub fn snapshot(&self) -> StorageStats {
        let sample = self.sample.lock().clone();
        StorageStats {
            writes_stopped: self.io.are_writes_stopped.load(Ordering::Relaxed),
            fsync_times: *self.fsyncs.lock(),
            corrupt: self.corrupt_families.load(Ordering::Relaxed),
            quarantine_bytes: self.quarantine_bytes.load(Ordering::Relaxed),
            ..sample
        }
    }

    /// Returns the total size in bytes of all partitions, as of the latest sample.
    #[must_use]
    pub fn item_bytes(&self) -> u64 {
        self.sample.lock().partitions.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the estimated part of [`Self::item_bytes`] that compaction would free.
    #[must_use]
    pub fn obsolete_bytes(&self) -> u64 {
        self.sample.lock().obsolete_bytes
    }

    /// Returns the stats of the chunk files, as of the latest sample.
    #[must_use]
    pub fn chunks(&self) -> ChunkStats {
        self.sample.lock().chunks
    }

    /// Records the duration of one fsync.
    pub(crate) fn record_fsync(&self, time: Duration) {
        self.fsyncs.lock().record_time(time);
    }

    /// Sets the number of column families that have a corrupt block.
    pub(crate) fn set_corrupt_families(&self, families: usize) {
        self.corrupt_families.store(families as u64, Ordering::Relaxed);
    }

    pub(crate) fn set_quarantine_bytes(&self, bytes: u64) {
        self.quarantine_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Publishes `stats` as the latest sample of RocksDB and disk stats.
    pub(crate) fn set_sample(&self, mut stats: StorageStats) {
        let mut sample = self.sample.lock();
        // Counters must not decrease, although RocksDB resets them when it is reopened.
        stats.write_delays = stats.write_delays.max(sample.write_delays);
        stats.write_stops = stats.write_stops.max(sample.write_stops);
        stats.background_errors = stats.background_errors.max(sample.background_errors);
        *sample = stats;
    }
}

/// A snapshot of RocksDB and disk stats, sampled by a background thread.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct StorageStats {
    /// The size in bytes of each partition, including table files, blob files, chunk files and memtables.
    pub partitions: Vec<(PartitionId, u64)>,
    pub obsolete_bytes: u64,
    pub table_bytes: u64,
    pub blob_bytes: u64,
    pub memtable_bytes: u64,
    pub compaction_pending_bytes: u64,
    pub write_delays: u64,
    pub write_stops: u64,
    pub writes_stopped: bool,
    pub background_errors: u64,
    pub cache_bytes: u64,
    pub cache_capacity_bytes: u64,
    pub filter_and_index_bytes: u64,
    pub log_bytes: u64,
    pub fsync_times: Histogram<Seconds>,
    pub corrupt: u64,
    pub quarantine_bytes: u64,
    /// The size and free space of the data directory's file system, if known.
    pub disk: Option<DiskStats>,
    pub chunks: ChunkStats,
}

/// The number and size of the chunk files, and stats of their writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes the other fields")]
pub struct ChunkStats {
    pub files: u64,
    pub bytes: u64,
    pub write_times: Histogram<Seconds>,
    pub io_errors: u64,
    /// The time for which reads or writes have been running without one ending.
    pub stalled_for: Duration,
    /// The time since the last I/O error or corrupt file.
    pub last_error_age: Option<Duration>,
}

/// The size and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct DiskStats {
    /// Free bytes available to this process.
    pub free_bytes: u64,
    pub size_bytes: u64,
}

/// The size, hits and misses of a shard's item cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct ItemCacheStats {
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
}
