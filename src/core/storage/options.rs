//! The configurable options of a store.

use std::path::PathBuf;
use std::time::Duration;

use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::Durability;

/// The path, memory limits and durability settings of a node's storage engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreOptions {
    /// The data directory. It is created if it does not exist.
    pub path: PathBuf,
    /// The chunk directory, which must exist, or `None` for `chunks` in the data directory.
    pub chunk_dir: Option<PathBuf>,
    /// Whether to open the store although the chunk directory is empty or incomplete.
    pub accept_lost_chunks: bool,
    /// The highest format level that the node supports. A directory that is prepared for a later one is refused.
    pub supported_level: FormatLevel,
    /// Size in bytes of the cache for blocks, blobs, filters and indexes, shared by all partitions. A larger cache
    /// saves disk reads.
    pub block_cache_bytes: usize,
    /// Size in bytes of each shard's item cache. A larger cache saves RocksDB lookups.
    pub item_cache_bytes: usize,
    /// Total size in bytes of all memtables, above which the oldest is flushed.
    ///
    /// A larger buffer gives fewer and larger table files, but a longer log to replay after a crash (up to twice this
    /// size). About 4 MiB per busy partition works well.
    pub write_buffer_bytes: usize,
    /// The policy for fsyncing writes.
    pub durability: Durability,
    /// Time between fsyncs with `interval` durability, which bounds the writes that a power loss can destroy.
    pub interval: Duration,
    /// Maximum number of threads that perform blocking reads for the shards, which limits the concurrent disk reads.
    pub read_threads: usize,
    /// Maximum number of concurrent compactions. There is one flush thread for every three, and at least one.
    pub compaction_threads: u16,
    /// Maximum number of open table and blob files, or `None` for no limit. With a limit, some reads must reopen their
    /// file. The process's file descriptor limit must allow this many, plus a few dozen.
    pub table_files_max: Option<usize>,
}
