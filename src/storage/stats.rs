//! What the store tells operators: sampled in the background, so that a scrape reads memory and waits for nobody.
//!
//! RocksDB answers for a property from memory too, but under the lock that flushes and compactions install their
//! results with, once for each of a hundred column families; and the log's files have to be looked up in their
//! directory. So the flusher's thread asks every two seconds and leaves a copy here. Fsyncs and damage are noted as
//! they happen, by the threads to which they happen.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_protocol::types::{Histogram, PartitionId, Seconds};

/// The newest sample, and what is counted as it happens. It outlives the database that is opened anew for partitions.
#[derive(Debug, Default)]
pub struct SharedStats {
    sample: Mutex<StorageStats>,
    fsyncs: Mutex<Histogram<Seconds>>,
    corrupt_families: AtomicU64,
}

impl SharedStats {
    /// The disk, as it was last sampled.
    #[must_use]
    pub fn snapshot(&self) -> StorageStats {
        let sample = self.sample().clone();
        StorageStats { fsync_times: *self.fsyncs(), corrupt: self.corrupt_families.load(Ordering::Relaxed), ..sample }
    }

    /// Bytes of all partitions.
    #[must_use]
    pub fn item_bytes(&self) -> u64 {
        self.sample().partitions.iter().map(|(_, bytes)| bytes).sum()
    }

    /// An fsync took so long.
    pub(crate) fn record_fsync(&self, time: Duration) {
        self.fsyncs().record_time(time);
    }

    /// So many column families have a damaged block.
    pub(crate) fn set_corrupt_families(&self, families: usize) {
        self.corrupt_families.store(families as u64, Ordering::Relaxed);
    }

    /// Takes a new sample.
    pub(crate) fn set_sample(&self, mut stats: StorageStats) {
        let mut sample = self.sample();
        // A counter never goes back, also when RocksDB was opened anew and counts from zero again.
        stats.write_delays = stats.write_delays.max(sample.write_delays);
        stats.write_stops = stats.write_stops.max(sample.write_stops);
        stats.background_errors = stats.background_errors.max(sample.background_errors);
        *sample = stats;
    }

    fn sample(&self) -> MutexGuard<'_, StorageStats> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fsyncs(&self) -> MutexGuard<'_, Histogram<Seconds>> {
        self.fsyncs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The disk, as a background thread has sampled it. Nothing of it is read when somebody scrapes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct StorageStats {
    /// Bytes of each partition: its table files, and what of it is in memory only.
    pub partitions: Vec<(PartitionId, u64)>,
    pub table_bytes: u64,
    pub memtable_bytes: u64,
    pub compactions: u64,
    pub flushes: u64,
    pub compaction_pending_bytes: u64,
    pub write_delays: u64,
    pub write_stops: u64,
    pub writes_stopped: bool,
    pub background_errors: u64,
    pub cache_bytes: u64,
    pub cache_capacity_bytes: u64,
    pub log_files: u64,
    pub log_bytes: u64,
    pub fsync_times: Histogram<Seconds>,
    pub corrupt: u64,
    /// Bytes of the file system that the data directory is on, once they are known.
    pub disk: Option<DiskStats>,
}

/// A file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct DiskStats {
    /// Bytes that this process may still write.
    pub free_bytes: u64,
    pub size_bytes: u64,
}

/// The items that a shard keeps in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct ItemCacheStats {
    pub bytes: u64,
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
}
