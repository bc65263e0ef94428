//! RocksDB options for one process with 20 to 200 partitions, each in its own column family.
//!
//! RocksDB's defaults suit one busy column family on a large machine. Here, many column families share one write-ahead
//! log, one write buffer budget and one block cache. With the defaults, two things would grow without bound: the log,
//! which one idle column family pins entirely, and the memtables, at 64 MB each. The reason for each value is given
//! where it is set.
//!
//! These defaults are kept deliberately: leveled compaction with dynamic level sizes, XXH3 block checksums, no
//! statistics (they cost about 5% of a read) and no atomic flush. With atomic flush, one full memtable would flush them
//! all, and the log already keeps column families consistent.

use quorate_protocol::replica::{DigestKey, KeyKind};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, DataBlockIndexType, LogLevel,
    Options, SliceTransform, WriteBufferManager,
};

use crate::blob_file::BLOB_COMPRESSION;
use crate::block_cache::BlockCache;
use crate::column_family::CfName;
use crate::options::StoreOptions;
use crate::written_rows::CopyBudget;

/// The RocksDB options for partition column families and for the `feed`, `meta` and `hints` column families.
pub(crate) struct CfOptions {
    partitions: Options,
    feed: Options,
    others: Options,
}

impl CfOptions {
    /// Returns the options for the column family `name`.
    pub(crate) fn get(&self, name: CfName) -> &Options {
        match name {
            CfName::Partition(_) => &self.partitions,
            CfName::Feed => &self.feed,
            CfName::Meta | CfName::Hints => &self.others,
        }
    }
}

/// A factory for RocksDB options, which owns the block cache and write buffer budget that column families share.
#[derive(Clone)]
pub(crate) struct Tuning {
    cache: Cache,
    block_cache_bytes: usize,
    buffers: WriteBufferManager,
    write_buffer_bytes: usize,
    compaction_threads: u16,
    table_files_max: Option<usize>,
}

impl Tuning {
    pub(crate) fn new(options: &StoreOptions) -> Self {
        Self {
            // HyperClockCache is lock-free, which matters because shards and the read pool share it. 0 sizes its table
            // automatically.
            cache: Cache::new_hyper_clock_cache(options.block_cache_bytes, 0),
            block_cache_bytes: options.block_cache_bytes,
            // At the budget, flush the oldest memtable without stalling writes. A stall would stop every shard.
            buffers: WriteBufferManager::new_write_buffer_manager(options.write_buffer_bytes, false),
            write_buffer_bytes: options.write_buffer_bytes,
            compaction_threads: options.compaction_threads,
            table_files_max: options.table_files_max,
        }
    }

    /// Returns the database-wide options.
    pub(crate) fn db_options(&self) -> Options {
        self.base_db_options("")
    }

    /// Returns the database-wide options with which a replay of the write-ahead log stops at a corrupt record, and
    /// succeeds even if a table file cannot be opened.
    pub(crate) fn replay_options(&self) -> Options {
        // With paranoid checks, any table file that RocksDB loads while it opens the database can fail the open. This
        // defers the loading to a background job, whose error only stops later writes. It has no setter.
        let mut options = self.base_db_options("open_files_async=true;skip_stats_update_on_db_open=true");
        options.set_paranoid_checks(true);
        options
    }

    /// Returns the options that every open shares, and those in the option string `extra`.
    fn base_db_options(&self, extra: &str) -> Options {
        // A new log would otherwise allocate a whole write buffer, and take back the space that a full disk has freed.
        let text = format!("allow_fallocate=false;{extra}");
        let mut options = Options::default().get_options_from_string(text).expect("valid RocksDB option string");
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&self.buffers);
        self.set_wal(&mut options);
        set_threads(&mut options, self.compaction_threads.into());
        set_files(&mut options, self.table_files_max);
        options
    }

    /// Configures the write-ahead log.
    fn set_wal(&self, options: &mut Options) {
        // Allow twice the write buffer, because the log also retains flushed writes until the oldest memtable is
        // flushed.
        options.set_max_total_wal_size(u64::try_from(self.write_buffer_bytes).unwrap_or(u64::MAX).saturating_mul(2));
        // Stop recovery at the first corrupt record, because later writes may depend on it.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        // Detect a missing or truncated log file at open instead of silently ignoring it.
        options.set_track_and_verify_wals_in_manifest(true);
        // Start writeback after every megabyte, so that no fsync faces a backlog of dirty pages.
        options.set_wal_bytes_per_sync(MIB);
        options.set_bytes_per_sync(MIB);
    }

    pub(crate) fn block_cache(&self) -> BlockCache {
        BlockCache::new(self.cache.clone(), self.block_cache_bytes)
    }

    /// Returns the memory that all partitions share for their unflushed index rows, which the memory plan allows for.
    /// An index row takes about a tenth of a small write.
    pub(crate) fn copy_budget(&self) -> CopyBudget {
        CopyBudget::new(self.write_buffer_bytes / 8)
    }

    /// Returns the budget of all memtables together.
    pub(crate) fn write_buffer_bytes(&self) -> u64 {
        self.write_buffer_bytes as u64
    }

    /// Returns the options for all kinds of column family on a node with this many `partitions`.
    pub(crate) fn cf_options(&self, partitions: usize) -> CfOptions {
        let others = self.base_cf_options(Options::default());
        CfOptions { partitions: self.partition_options(partitions), feed: self.feed_options(), others }
    }

    /// Returns the options for each of `count` partitions.
    fn partition_options(&self, count: usize) -> Options {
        // An empty memtable already has its hash buckets, which take 1/256 of its limit. Many partitions get a lower
        // limit, so that these take at most an eighth of the write buffers. Otherwise RocksDB would keep flushing.
        let limit = (self.write_buffer_bytes / count.max(1) * 32).clamp(MEMTABLE_BYTES_MIN, self.memtable_bytes());
        let mut options = self.base_cf_options(hash_memtable_options(limit));
        options.set_write_buffer_size(limit);
        options.set_arena_block_size(limit / 256);
        options.set_level_zero_file_num_compaction_trigger(LEVEL_0_FILES.into());
        options.set_max_bytes_for_level_base(self.base_level_bytes(count));
        // Half of RocksDB's default. A byte passes more levels, but is rewritten less often in each.
        options.set_max_bytes_for_level_multiplier(5.0);
        self.set_blob_files(&mut options);
        options
    }

    /// Returns the size limit of the base level for each of this many `partitions`.
    ///
    /// Each compaction of level 0 rewrites the whole base level, so that should be about as large as a full level 0.
    /// Under an even load, a memtable is flushed at one and a half times its share of the write buffers. Its table file
    /// is somewhat smaller.
    pub(crate) fn base_level_bytes(&self, partitions: usize) -> u64 {
        let flushed = (self.write_buffer_bytes / 2 * 3 / partitions.max(1)).min(self.memtable_bytes()) as u64;
        (flushed * u64::from(LEVEL_0_FILES) * 5 / 6).clamp(BASE_LEVEL_BYTES_MIN, BASE_LEVEL_BYTES_MAX)
    }

    /// Returns the options for the feed logs, which are appended to and read in order.
    fn feed_options(&self) -> Options {
        let mut options = self.base_cf_options(Options::default());
        // No row is looked up by its key, so the table files need no filters, and larger blocks compress better.
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_block_size(4 * BLOCK_BYTES);
        table.set_format_version(TABLE_FORMAT);
        table.set_cache_index_and_filter_blocks(true);
        options.set_block_based_table_factory(&table);
        options.set_level_zero_file_num_compaction_trigger(8);
        // A backlog of compactions makes only watches slower, and must not stall the writes of items.
        options.set_level_zero_slowdown_writes_trigger(1 << 20);
        options.set_level_zero_stop_writes_trigger(1 << 20);
        options.set_soft_pending_compaction_bytes_limit(0);
        options.set_hard_pending_compaction_bytes_limit(0);
        options
    }

    /// Makes flushes write large records to blob files, so that compactions copy only a reference to them.
    ///
    /// Only partitions have blob files. Hints are read in key order and then deleted, so they would gain little, and
    /// loading them at startup would take a random read for each.
    fn set_blob_files(&self, options: &mut Options) {
        options.set_enable_blob_files(true);
        options.set_min_blob_size(BLOB_BYTES_MIN as u64);
        // A blob file is the unit in which space is freed and in which data is lost, so keep it as small as a table
        // file.
        options.set_blob_file_size(32 * MIB);
        options.set_blob_compression_type(BLOB_COMPRESSION);
        // Without a cache, every read of a blob would go to the read pool. Blobs have the lowest priority in the cache.
        options.set_blob_cache(&self.cache);
    }

    /// Returns the size limit of one memtable. Most memtables are flushed long before they reach this size, because the
    /// total size of all memtables is limited too.
    fn memtable_bytes(&self) -> usize {
        (self.write_buffer_bytes / 4).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX)
    }

    /// Applies the options that all column families have in common.
    fn base_cf_options(&self, mut options: Options) -> Options {
        options.set_write_buffer_size(self.memtable_bytes());
        // One active memtable and three being flushed. With RocksDB's default of two, one slow flush stalls the writer.
        options.set_max_write_buffer_number(i32::from(MEMTABLES_MAX));
        // A column family's first write allocates one arena block. The default is an eighth of the memtable.
        options.set_arena_block_size(64 * 1024);

        // Use LZ4 on the last level too. zstd would retry incompressible chunks in every compaction, at many times the
        // cost.
        options.set_compression_type(DBCompressionType::Lz4);
        // Small files are quick to open and move, and there is one column family per partition.
        options.set_target_file_size_base(32 * MIB);
        options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES_MAX);
        options.set_max_compaction_bytes(COMPACTION_BYTES_MAX);
        options.set_level_zero_slowdown_writes_trigger(LEVEL_0_SLOWDOWN_FILES.into());
        options.set_level_zero_stop_writes_trigger(LEVEL_0_STOP_FILES.into());
        options.set_block_based_table_factory(&self.table_options());
        options
    }

    /// Returns the options for block-based table files.
    fn table_options(&self) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        // A cache miss reads a whole block. Delta encoding offsets the larger index of small blocks.
        table.set_block_size(BLOCK_BYTES);
        table.set_index_block_restart_interval(8);
        table.set_format_version(TABLE_FORMAT);
        table.set_bloom_filter(FILTER_BITS_PER_KEY.into(), false);
        table.set_whole_key_filtering(true);
        // Keep filters and indexes in the block cache, so that its limit covers them. A lookup whose filter was evicted
        // returns `Incomplete` and goes to the read pool like any other miss.
        table.set_cache_index_and_filter_blocks(true);
        // A file's whole filter has hundreds of kilobytes, which every miss would read again. Split filters and indexes
        // into small blocks, and pin only the list of those blocks, which is under 1% of their size. Blocks that cover
        // rows without lookups, such as the recent-writes log, then need not stay in the cache either.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_metadata_block_size(BLOCK_BYTES / 2);
        table.set_pin_top_level_index_and_filter(true);
        table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
        table.set_data_block_hash_ratio(0.75);
        table
    }
}

/// Estimates the size of the filter and index blocks that lookups need in table files with `rows` rows.
///
/// An item has two rows, its record and its digest, and two filter entries that reads use, its key and its prefix.
/// RocksDB has exact sizes, but reads them from every closed file while it holds the database's mutex.
pub(crate) fn filter_and_index_bytes(rows: u64, table_bytes: u64) -> u64 {
    rows.saturating_mul(FILTER_BITS_PER_KEY.into()) / 8 + table_bytes / BLOCK_BYTES as u64 * INDEX_BYTES_PER_BLOCK
}

/// Returns options for hash table memtables, with one bucket per key hash and a short list in each bucket.
///
/// An insert into RocksDB's default skip list visits about 30 keys. With 64 memtables, each visit is a CPU cache miss,
/// which was two thirds of the time of a commit. A bucket needs one or two visits, and becomes a skip list
/// automatically if its key has many sort keys.
///
/// The cost is that a total-order iterator must first copy and sort the memtable, so `scan` flushes large memtables.
/// Iteration across buckets must use [`crate::database::Database::iter_total_order`], because any other iterator
/// silently sees only one bucket.
fn hash_memtable_options(memtable_bytes: usize) -> Options {
    // Only the string form can disable `log_when_flash`, which logs a histogram of the buckets for every iterator. That
    // took a quarter of all CPU time during anti-entropy after a network partition.
    let buckets = memtable_bytes / BUCKET_PER_BYTES;
    let memtable = format!(
        "memtable_factory={{id=hash_linkedlist;bucket_count={buckets};threshold={LIST_ROWS_MAX};log_when_flash=false}}"
    );
    let mut options = Options::default().get_options_from_string(memtable).expect("valid RocksDB option string");
    // Bloom filters now hold these prefixes as well as the full keys, so they take 20 bits per item instead of 10.
    options.set_prefix_extractor(SliceTransform::create(
        "quorate.kind-and-hash",
        kind_and_hash,
        Some(has_prefix_filter),
    ));
    options
}

/// Extracts the RocksDB prefix of a storage key: the row type byte and the key hash. Items that differ only in their
/// sort key have the same prefix. The prefix of a digest index row includes its table.
///
/// The expiry index and the purge index each have one prefix. The purger reads them every few seconds, and must not
/// sort and flush the memtables that often.
fn kind_and_hash(key: &[u8]) -> &[u8] {
    let length = match DigestKey::parse(key) {
        Some(row) => key.len() - row.suffix.len(),
        None if is_in_due_index(key) => 1,
        None => KIND_AND_HASH_BYTES,
    };
    key.get(..length).unwrap_or(key)
}

/// Returns whether `key` belongs to the expiry index or the purge index.
pub(crate) fn is_in_due_index(key: &[u8]) -> bool {
    [KeyKind::ExpiryIndex, KeyKind::PurgeIndex].iter().any(|kind| key.first() == Some(&(*kind as u8)))
}

/// Returns whether table files filter `key` by its prefix. Index rows use their prefix only as a memtable bucket. A
/// scan of the digest index continues past the prefix that it seeks (see `digest_index`).
fn has_prefix_filter(key: &[u8]) -> bool {
    key.first() != Some(&(KeyKind::Digest as u8)) && !is_in_due_index(key)
}

fn set_threads(options: &mut Options, compactions: i32) {
    // RocksDB gives a quarter of the jobs to flushes. It runs several compactions only while one does not keep up.
    options.set_max_background_jobs(compactions + (compactions / 3).max(1));
    // Hash memtables support only one writer, and commits are serialized anyway (see `database`). Pipelined and
    // unordered writes help only with dozens of writers.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_pipelined_write(false);
    options.set_unordered_write(false);
}

fn set_files(options: &mut Options, table_files_max: Option<usize>) {
    // With paranoid checks, a compaction that hits a corrupt block stops writes to all column families, and does so
    // again after every restart (error_handler.cc: kCompaction, kCorruption, paranoid -> kUnrecoverableError). Without
    // them, only that compaction fails and its inputs remain. Blocks are still verified on every read, so a corrupt one
    // is never copied. The other effects of paranoid checks are provided elsewhere: `replay_wal_strictly` enables them
    // for recovery, and `Database::commit` allows no write after a failed one.
    options.set_paranoid_checks(false);
    // -1 keeps all table and blob files open. Running out of file descriptors is an I/O error, which stops the node.
    options.set_max_open_files(table_files_max.map_or(-1, |limit| i32::try_from(limit).unwrap_or(i32::MAX)));
    // Every flush appends to the MANIFEST, which by default grows to 1 GiB before it is rewritten. RocksDB raises this
    // limit by itself if the live files need more.
    options.set_max_manifest_file_size(4 * 1024 * 1024);
    // Keep up to 16 MiB of RocksDB's info log for post-mortem analysis.
    options.set_log_level(LogLevel::Info);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(4 * 1024 * 1024);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
}

const MIB: u64 = 1024 * 1024;
/// Size from which a record is stored in a blob file.
///
/// Such a record fills a block by itself, so it gains little from being read, cached and compressed with
/// its neighbors. Smaller ones do: with values of 1 KiB, blob files cut the bytes written to a third, but gets took 60%
/// more CPU and the data 10% more space. A range also needs one read per blob instead of one per block.
pub(crate) const BLOB_BYTES_MIN: usize = BLOCK_BYTES;
/// Size of a data block in a table file, before compression.
const BLOCK_BYTES: usize = 4096;
/// Size of a Bloom filter per key, which gives 1% false positives.
const FILTER_BITS_PER_KEY: u8 = 10;
/// Typical size of a data block's entry in the index of a table file.
const INDEX_BYTES_PER_BLOCK: u64 = 8;
/// Approximate limit on the input of one compaction, and thus on the free space that it needs. This is enough for one
/// table file and up to ten that it overlaps in the next level. RocksDB's default of 25 files barely fits the reserve.
pub(crate) const COMPACTION_BYTES_MAX: u64 = 384 * MIB;
/// Maximum number of memtables per column family, including the active one.
pub(crate) const MEMTABLES_MAX: u8 = 4;
/// The number of files at which a partition's level 0 is compacted, unless it outgrows the base level first. A lookup
/// checks the filter of each file.
pub(crate) const LEVEL_0_FILES: u8 = 20;
/// The number of files in level 0 at which RocksDB slows down writes, except in the feed.
pub(crate) const LEVEL_0_SLOWDOWN_FILES: u8 = LEVEL_0_FILES + 12;
/// The number of files in level 0 at which RocksDB stops writes, except in the feed.
pub(crate) const LEVEL_0_STOP_FILES: u8 = LEVEL_0_SLOWDOWN_FILES + 16;
/// Minimum size of a base level. A smaller one would add levels to save compactions that cost next to nothing.
pub(crate) const BASE_LEVEL_BYTES_MIN: u64 = 2 * MIB;
/// Maximum size of a base level, with which its compaction with level 0 stays within [`COMPACTION_BYTES_MAX`].
const BASE_LEVEL_BYTES_MAX: u64 = 128 * MIB;
const MEMTABLE_BYTES_MIN: usize = 1024 * 1024;
/// Bytes of memtable capacity per 8-byte hash bucket. Few memtables reach their capacity, so a bucket typically has one
/// or two entries. Idle partitions also pay for their buckets: 4 MiB for 64 partitions.
const BUCKET_PER_BYTES: usize = 2048;
/// The number of rows above which a bucket becomes a skip list. Each row of the expiry index walks the whole list.
const LIST_ROWS_MAX: usize = 32;
/// Length of the prefix of a storage key: the kind byte and the key hash.
pub(crate) const KIND_AND_HASH_BYTES: usize = 1 + 8;
const MEMTABLE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The table file format version, which is the newest that RocksDB 11.8 writes (table/format.h).
const TABLE_FORMAT: i32 = 7;
