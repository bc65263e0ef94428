//! Detection and containment of corruption. It runs on the flusher thread, one step per tick.
//!
//! When a read finds a corrupt column family, the monitor persists its name and disables its compactions. For a failed
//! flush or compaction, RocksDB reports only a count of background errors. The monitor then reads every column family,
//! one slice per tick, to find the corrupt one. It verifies the blob files separately, because a compaction also moves
//! the blobs of overwritten records, which a scan skips. It also rebuilds a corrupt `meta`.

use std::collections::{BTreeSet, VecDeque};

use rocksdb::ReadOptions;
use rocksdb::properties::BACKGROUND_ERRORS;

use crate::blob_file::BlobFile;
use crate::column_family::CfName;
use crate::database::Database;
use crate::feed::discard_corrupt_feed;
use crate::meta::MetaStore;
use crate::rebuild::{encode_names, parse_names};
use crate::{meta, meta_backup};

/// A background task that locates corrupt column families and records them for the next start.
#[derive(Debug, Default)]
pub(crate) struct CorruptionMonitor {
    recorded: BTreeSet<CfName>,
    /// Whether the list that the previous process stored has been read.
    has_started: bool,
    /// The number of RocksDB background errors that have already triggered a scan for corrupt column families.
    errors: u64,
    /// The column families that remain to be scanned, each with the key at which to resume.
    scan_queue: VecDeque<(CfName, Vec<u8>)>,
    /// The blob files that remain to be verified.
    blob_queue: Vec<(CfName, BlobFile)>,
}

impl CorruptionMonitor {
    pub(crate) fn tick(&mut self, database: &Database, round: u32) {
        if round.is_multiple_of(ROUNDS_PER_POLL) && self.scan_queue.is_empty() && self.blob_queue.is_empty() {
            self.poll_background_errors(database);
        }
        self.scan_slice(database);
        self.verify_blob_files(database);
        self.record_corrupt_families(database);
        if self.recorded.contains(&CfName::Feed) {
            // The database reports a failure to the shards.
            drop(discard_corrupt_feed(database));
        }
        if round.is_multiple_of(ROUNDS_PER_POLL) && database.check_failure().is_ok() {
            // The database reports a failure to the shards.
            drop(meta_backup::refresh(database));
            if let Err(error) = meta_backup::rebuild_if_corrupt(database) {
                tracing::warn!(%error, "cannot rebuild the column family of the node's metadata yet");
            }
        }
    }

    /// Starts a search for corruption if RocksDB reports a new background error.
    fn poll_background_errors(&mut self, database: &Database) {
        let errors = database.db().property_int_value(BACKGROUND_ERRORS).ok().flatten().unwrap_or_default();
        if errors <= self.errors {
            return;
        }
        self.errors = errors;
        tracing::warn!(errors, "a flush or compaction failed; scanning column families for corruption");
        let corrupt = database.corrupt_families();
        let names = database.families().into_iter().map(|family| family.name());
        self.scan_queue = names.filter(|name| !corrupt.contains(name)).map(|name| (name, Vec::new())).collect();
        for (name, _) in &self.scan_queue {
            self.blob_queue.extend(BlobFile::list(database, *name).into_iter().map(|file| (*name, file)));
        }
    }

    /// Verifies queued blob files until it has read at least `SLICE_BYTES`.
    fn verify_blob_files(&mut self, database: &Database) {
        let mut bytes = 0;
        while bytes < SLICE_BYTES {
            let Some((name, file)) = self.blob_queue.pop() else { return };
            bytes += file.bytes;
            if file.is_corrupt(database) {
                database.record_corruption(name, &format!("{} failed verification", file.path.display()));
            }
        }
    }

    /// Continues the search for corrupt blocks by reading about `SLICE_BYTES` from the first queued column family.
    /// Always reads at least one row.
    fn scan_slice(&mut self, database: &Database) {
        let Some((name, from)) = self.scan_queue.pop_front() else { return };
        let Some(handle) = database.cf_handle(name) else { return };
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        // Otherwise the iterator would skip trimmed recent-writes log entries (see `cf_writer`), which a compaction
        // does read.
        #[expect(deprecated, reason = "deprecated as an optimization, but it is the only way to read every block")]
        options.set_ignore_range_deletions(true);
        let mut iter = database.iter_total_order(&handle, options);
        iter.seek(&from);
        let mut bytes = 0;
        while let Some((key, value)) = iter.item() {
            if bytes >= SLICE_BYTES {
                self.scan_queue.push_front((name, key.to_vec()));
                return;
            }
            bytes += key.len() + value.len();
            iter.next();
        }
        if let Err(error) = iter.status() {
            // `read_error` records the column family if the error is corruption.
            let error = database.read_error(name, error);
            tracing::warn!(family = %name, %error, "failed to scan the column family");
        }
    }

    /// Persists the set of corrupt column families if it changed, and disables the compactions of exactly those.
    fn record_corrupt_families(&mut self, database: &Database) {
        let corrupt = database.corrupt_families();
        if !std::mem::replace(&mut self.has_started, true) {
            // The salvage thread may already have cleared a mark that was restored from the list.
            let stored = MetaStore::new(database).record(meta::CORRUPT_FAMILIES).ok().flatten().unwrap_or_default();
            self.recorded = &parse_names(&stored) - &corrupt;
        }
        if corrupt == self.recorded {
            return;
        }
        // This comes first, because the write may be waiting for a compaction that cannot succeed.
        for name in corrupt.symmetric_difference(&self.recorded) {
            switch_compactions(database, *name, &corrupt);
        }
        if let Err(error) = MetaStore::new(database).apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&corrupt)))]) {
            tracing::error!(%error, "failed to record corrupt column families; the next start must find them again");
            return;
        }
        self.recorded = corrupt;
    }
}

/// Disables the compactions that the previous process had disabled. Call this before the first write: if level 0 has
/// filled up meanwhile, RocksDB blocks all writes until a compaction succeeds.
pub(crate) fn disable_recorded_compactions(database: &Database) {
    // `Rebuilder::run` reads the record again, and reports an error.
    let stored = MetaStore::new(database).record(meta::CORRUPT_FAMILIES).ok().flatten().unwrap_or_default();
    let corrupt = parse_names(&stored);
    for name in &corrupt {
        switch_compactions(database, *name, &corrupt);
    }
}

/// Disables the automatic compactions of `name` if it is in `corrupt`, and otherwise enables them.
pub(crate) fn switch_compactions(database: &Database, name: CfName, corrupt: &BTreeSet<CfName>) {
    let Some(handle) = database.cf_handle(name) else { return };
    let disabled = corrupt.contains(&name);
    if let Some(family) = database.family(name) {
        family.set_compactions_disabled(disabled);
    }
    if let Err(error) = database.db().set_options_cf(&handle, &[("disable_auto_compactions", &disabled.to_string())]) {
        let error = error.into_string();
        tracing::warn!(family = %name, error, disabled, "failed to switch automatic compactions");
    }
}

/// Flusher ticks between two checks for background errors (one second).
const ROUNDS_PER_POLL: u32 = 4;
/// Bytes scanned for corruption per tick: a few milliseconds of disk time, four times per second.
const SLICE_BYTES: usize = 4 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use quorate_protocol::types::Durability;

    use super::*;

    #[test]
    fn scan_advances_past_a_record_larger_than_a_slice() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = crate::tests::open(temp_dir.path(), Durability::Os);
        let handle = store.database.cf_handle(CfName::Hints).unwrap();
        for key in [b"a", b"b"] {
            store.database.db().put_cf(&handle, key, vec![0; SLICE_BYTES + 1]).unwrap();
        }
        let mut monitor = CorruptionMonitor::default();
        monitor.scan_queue.push_back((CfName::Hints, Vec::new()));
        monitor.scan_slice(&store.database);
        assert_eq!(monitor.scan_queue, [(CfName::Hints, b"b".to_vec())]);
        monitor.scan_slice(&store.database);
        assert_eq!(monitor.scan_queue, []);
    }
}
