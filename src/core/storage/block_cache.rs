//! The block cache, which gives up memory to partitions and table files as they arrive.
//!
//! The memory plan is fixed when the process starts, but the numbers of partitions and files change while it runs. Each
//! of them holds memory that no cache or pool limits. The block cache shrinks by an estimate of that memory, so the sum
//! stays within `storage.block_cache`.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::Cache;

use crate::database::Database;

/// The memory of a partition apart from its memtables and its recent-writes log: RocksDB's state of a column family, a
/// Merkle tree of 32 KiB, and the shard's state. Measured on a node with 1,024 partitions.
const PARTITION_BYTES: usize = 160 << 10;
/// The metadata and the open reader of a table or blob file, without its blocks in the cache.
const FILE_BYTES: usize = 4 << 10;
/// The memory of partitions and files that the plan counts as part of the idle process.
const PLANNED_BYTES: usize = 16 << 20;
/// The ratio of the configured size to the lowest capacity. Reads need some cache for filters and indexes.
const CAPACITY_MIN_DIVISOR: usize = 8;

/// The cache of blocks, blobs, filters and indexes that all column families share.
pub(crate) struct BlockCache {
    cache: Cache,
    configured_bytes: usize,
    has_warned: AtomicBool,
}

impl BlockCache {
    pub(crate) fn new(cache: Cache, configured_bytes: usize) -> Self {
        Self { cache, configured_bytes, has_warned: AtomicBool::new(false) }
    }

    /// Sets the capacity to what the partitions and files of `database` leave. Warns once if they do not fit.
    pub(crate) fn resize(&self, database: &Database) {
        let partitions = database.partitions().len();
        // If the directory cannot be listed, the next call corrects the capacity.
        let files = fs::read_dir(database.db().path()).map_or(0, Iterator::count);
        let buckets: usize = database.families().iter().map(|family| family.written_rows.memory_bytes()).sum();
        let taken = (partitions * PARTITION_BYTES + files * FILE_BYTES + buckets).saturating_sub(PLANNED_BYTES);
        let left = self.configured_bytes.saturating_sub(taken);
        let capacity_min = self.configured_bytes / CAPACITY_MIN_DIVISOR;
        self.cache.clone().set_capacity(left.max(capacity_min));
        if left < capacity_min && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "storage.block_cache is {} MiB, but {partitions} partitions and {files} files need {} MiB of it, so \
                 the node can exceed storage.memory; raise both settings, or add nodes",
                self.configured_bytes >> 20,
                taken >> 20
            );
        }
    }
}
