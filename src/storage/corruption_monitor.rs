//! Watching for damage: what reads have noted is written down and contained, and what a compaction has met is looked
//! for. Runs on the flusher's thread, a step each tick.
//!
//! RocksDB tells that something failed in the background, but not what: so every family is read from one end to the
//! other, a slice each tick, until the damaged one has noted itself.

use std::collections::{BTreeSet, VecDeque};

use rocksdb::ReadOptions;
use rocksdb::properties::BACKGROUND_ERRORS;

use crate::column_family::CfName;
use crate::database::Database;
use crate::meta;
use crate::meta::MetaStore;
use crate::rebuild::encode_names;

/// What is known so far.
#[derive(Debug, Default)]
pub(crate) struct CorruptionMonitor {
    recorded: BTreeSet<CfName>,
    /// Background errors that were looked into.
    errors: u64,
    /// Families that are still to be read, the first from this key on.
    scan_queue: VecDeque<(CfName, Vec<u8>)>,
}

impl CorruptionMonitor {
    pub(crate) fn tick(&mut self, database: &Database, round: u32) {
        if round.is_multiple_of(ROUNDS_PER_POLL) && self.scan_queue.is_empty() {
            self.poll_background_errors(database);
        }
        self.scan_slice(database);
        self.record_corrupt_families(database);
    }

    /// Begins a search when something has failed in the background.
    fn poll_background_errors(&mut self, database: &Database) {
        let errors = database.db().property_int_value(BACKGROUND_ERRORS).ok().flatten().unwrap_or_default();
        if errors <= self.errors {
            return;
        }
        self.errors = errors;
        tracing::warn!(errors, "a flush or a compaction has failed; looking for a damaged column family");
        let corrupt = database.corrupt_families();
        let names = database.families().into_iter().map(|family| family.name());
        self.scan_queue = names.filter(|name| !corrupt.contains(name)).map(|name| (name, Vec::new())).collect();
    }

    /// Reads a slice of the family that is being searched.
    fn scan_slice(&mut self, database: &Database) {
        let Some((name, from)) = self.scan_queue.pop_front() else { return };
        let Some(handle) = database.cf_handle(name) else { return };
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        // Else the iterator leaps over trimmed entries of a change log (`cf_writer`), which a compaction does not.
        #[expect(deprecated, reason = "as a means to read faster; there is no other to read every block")]
        options.set_ignore_range_deletions(true);
        let mut iter = database.iter_total_order(&handle, options);
        iter.seek(&from);
        let mut bytes = 0;
        while let Some((key, value)) = iter.item() {
            bytes += key.len() + value.len();
            if bytes > SLICE_BYTES {
                self.scan_queue.push_front((name, key.to_vec()));
                return;
            }
            iter.next();
        }
        if let Err(error) = iter.status() {
            // Noted, if it is damage; said in any case.
            let error = database.read_error(name, error);
            tracing::warn!(family = %name, %error, "cannot be read to its end");
        }
    }

    /// Writes down what was noted since the last time, and stops its compactions.
    fn record_corrupt_families(&mut self, database: &Database) {
        let corrupt = database.corrupt_families();
        if corrupt == self.recorded {
            return;
        }
        if let Err(error) = MetaStore::new(database).apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&corrupt)))]) {
            tracing::error!(%error, "the damage is not on record, so the next start does not repair it");
            return;
        }
        for name in corrupt.difference(&self.recorded) {
            let Some(handle) = database.cf_handle(*name) else { continue };
            if let Err(error) = database.db().set_options_cf(&handle, &[("disable_auto_compactions", "true")]) {
                tracing::warn!(family = %name, error = error.into_string(), "its compactions go on, and fail");
            }
        }
        self.recorded = corrupt;
    }
}

/// Once a second.
const ROUNDS_PER_POLL: u32 = 4;
/// Bytes of a slice: a few milliseconds of a disk, four times a second.
const SLICE_BYTES: usize = 4 * 1024 * 1024;
