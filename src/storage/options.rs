//! What an operator decides about a store.

use std::path::PathBuf;
use std::time::Duration;

use quorate_protocol::types::Durability;

/// Where a store is, and what it may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreOptions {
    /// The data directory; created when it is missing.
    pub path: PathBuf,
    /// Most bytes of blocks, filters and indexes kept in memory, for all partitions. More: fewer reads of the disk.
    pub block_cache_bytes: usize,
    /// Most bytes of items that one shard keeps in memory. More: fewer lookups in RocksDB.
    pub item_cache_bytes: usize,
    /// Most bytes of writes kept in memory before the oldest are flushed. More: fewer and larger table files, and a
    /// longer log to read after an unclean stop (up to twice this). Shared by all partitions; 4 MiB for each busy one
    /// is a good measure.
    pub write_buffer_bytes: usize,
    /// When a write counts as safe.
    pub durability: Durability,
    /// With `interval` durability: the most that a power loss takes.
    pub interval: Duration,
    /// Threads that wait for the disk in the shards' place. More: more reads of the disk at a time.
    pub read_threads: usize,
    /// Most table files that stay open; `None` for all of them. Fewer: some reads open their file first. The process's
    /// limit has to have room for them and for a few dozen others.
    pub table_files_max: Option<usize>,
}
