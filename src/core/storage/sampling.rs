//! Samples stats of RocksDB, its write-ahead log and its file system for metrics.

use std::fs::{self, DirEntry};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rocksdb::BoundColumnFamily;
use rocksdb::properties::{
    ACTUAL_DELAYED_WRITE_RATE, BACKGROUND_ERRORS, BLOCK_CACHE_CAPACITY, BLOCK_CACHE_USAGE, ESTIMATE_NUM_KEYS,
    ESTIMATE_PENDING_COMPACTION_BYTES, IS_WRITE_STOPPED, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_COMPACTIONS,
    NUM_RUNNING_FLUSHES, num_files_at_level,
};

use crate::column_family::CfName;
use crate::database::Database;
use crate::space::{SpaceUsage, number_after};
use crate::tuning::{LEVEL_0_STOP_FILES, MEMTABLES_MAX, filter_and_index_bytes};
use crate::{DiskStats, StorageStats};

/// Collects the current storage stats. This can block, so do not call it on a shard thread.
pub(crate) fn sample(database: &Database) -> StorageStats {
    let db = database.db();
    let db_property = |name| db.property_int_value(name).ok().flatten().unwrap_or_default();
    let mut stats = StorageStats {
        background_errors: db_property(BACKGROUND_ERRORS),
        log_bytes: wal_bytes(database),
        disk: disk_stats(db.path()),
        ..StorageStats::default()
    };
    for family in database.families() {
        let name = family.name();
        let Some(handle) = database.cf_handle(name) else { continue };
        let cf_property = |property| db.property_int_value_cf(&handle, property).ok().flatten().unwrap_or_default();
        let usage @ SpaceUsage { tables, blobs, memtables, .. } = SpaceUsage::measure(database, &family);
        stats.table_bytes += tables;
        stats.blob_bytes += blobs;
        stats.filter_and_index_bytes += filter_and_index_bytes(cf_property(ESTIMATE_NUM_KEYS), tables);
        stats.memtable_bytes += memtables;
        stats.compaction_pending_bytes += cf_property(ESTIMATE_PENDING_COMPACTION_BYTES);
        let (delays, stops) = stalls(database, &handle);
        stats.write_delays += delays;
        stats.write_stops += stops;
        if let CfName::Partition(partition) = name {
            stats.obsolete_bytes += usage.obsolete();
            stats.partitions.push((partition, tables + blobs + memtables));
        }
        // All column families share one block cache, so each reports the same values.
        stats.cache_bytes = cf_property(BLOCK_CACHE_USAGE);
        stats.cache_capacity_bytes = cf_property(BLOCK_CACHE_CAPACITY);
    }
    stats
}

/// Publishes whether RocksDB is stalling writes. The flusher thread cannot do this, because a stall can block it.
pub(crate) fn sample_write_stall(database: &Database) {
    let property = |name| database.db().property_int_value(name).ok().flatten().unwrap_or_default();
    let rate = property(ACTUAL_DELAYED_WRITE_RATE);
    let io = &database.stats.io;
    let any_family = |test: &dyn Fn(CfName) -> bool| database.families().iter().any(|family| test(family.name()));
    // RocksDB's own stall is not enough: `flush_retry` lifts it, and no job runs between two retries.
    let lacks_memtables = (rate > 0 || io.is_retrying_flushes.load(Ordering::Relaxed))
        && any_family(&|name| database.int_property(name, NUM_IMMUTABLE_MEM_TABLE) + 1 >= MEMTABLES_MAX.into());
    let is_stopped = lacks_memtables
        || property(IS_WRITE_STOPPED) > 0
        || rate > 0 && any_family(&|name| name != CfName::Feed && level_0_files(database, name) >= LEVEL_0_FILES_MAX);
    let is_catching_up = lacks_memtables
        || (is_stopped || rate > 0) && property(NUM_RUNNING_FLUSHES) + property(NUM_RUNNING_COMPACTIONS) > 0;
    io.write_rate.store(if is_stopped { 0 } else { rate }, Ordering::Relaxed);
    io.are_writes_stopped.store(is_stopped, Ordering::Relaxed);
    io.is_catching_up.store(is_catching_up, Ordering::Relaxed);
}

pub(crate) fn level_0_files(database: &Database, name: CfName) -> u64 {
    database.int_property(name, &num_files_at_level(0))
}

/// Returns the numbers of write delays and write stops of a column family since the database was opened.
fn stalls(database: &Database, handle: &Arc<BoundColumnFamily<'_>>) -> (u64, u64) {
    let text = database.db().property_value_cf(handle, WRITE_STALLS).ok().flatten().unwrap_or_default();
    parse_stalls(&text)
}

/// Parses the totals from RocksDB's write stall stats, such as `Write Stall (count): .., total-delays: 3, total-stops:
/// 1`.
fn parse_stalls(text: &str) -> (u64, u64) {
    (number_after(text, "total-delays: ").unwrap_or(0), number_after(text, "total-stops: ").unwrap_or(0))
}

/// Returns the size of each write-ahead log file on disk, including obsolete ones that are not deleted yet.
pub(crate) fn wal_file_sizes(database: &Database) -> Vec<u64> {
    let is_log = |entry: &DirEntry| entry.file_name().as_encoded_bytes().ends_with(b".log");
    let logs = fs::read_dir(database.db().path()).into_iter().flatten().filter_map(Result::ok).filter(is_log);
    logs.map(|entry| entry.metadata().map_or(0, |metadata| metadata.len())).collect()
}

/// Returns the total size of the write-ahead log files.
pub(crate) fn wal_bytes(database: &Database) -> u64 {
    wal_file_sizes(database).iter().sum()
}

/// Returns the size and free space of the file system that contains `path`.
pub(crate) fn disk_stats(path: &Path) -> Option<DiskStats> {
    let found = rustix::fs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    // `f_bavail` excludes the blocks reserved for root, which a service cannot use.
    Some(DiskStats { free_bytes: bytes(found.f_bavail), size_bytes: bytes(found.f_blocks) })
}

/// The files in level 0 at which no more writes are admitted. The memtables can add four before RocksDB stops.
const LEVEL_0_FILES_MAX: u64 = LEVEL_0_STOP_FILES as u64 - MEMTABLES_MAX as u64 - 1;
/// The RocksDB property for a column family's write stalls. The `rocksdb` crate has no constant for it.
const WRITE_STALLS: &str = "rocksdb.cf-write-stall-stats";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_supports_the_write_stall_property() {
        let directory = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        let families = [rocksdb::DEFAULT_COLUMN_FAMILY_NAME];
        let db = rocksdb::DB::open_cf(&options, directory.path(), families).unwrap();
        let family = db.cf_handle(rocksdb::DEFAULT_COLUMN_FAMILY_NAME).unwrap();
        let text = db.property_value_cf(&family, WRITE_STALLS).unwrap().unwrap_or_default();
        assert!(text.contains("total-delays") && text.contains("total-stops"), "{text:?}");
    }

    #[test]
    fn stall_totals_are_parsed_from_rocksdb_output() {
        let text = "Write Stall (count): cf-l0-file-count-limit-delays-with-ongoing-compaction: 0, \
                    l0-file-count-limit-delays: 2, memtable-limit-stops: 1, total-delays: 12, total-stops: 1\n";
        assert_eq!(parse_stalls(text), (12, 1));
        assert_eq!(parse_stalls(""), (0, 0));
        assert_eq!(parse_stalls("total-delays: many"), (0, 0));
    }
}
