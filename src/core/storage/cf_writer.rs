//! A shard's writes to one column family.
//!
//! A recent-writes log is trimmed with range tombstones. With a tombstone per entry, these deletes were a third of all
//! rows in memtables and flushes.
//!
//! # Limitations
//!
//! Iterators skip the rows under a range tombstone, so they do not detect corruption there; see `corruption_monitor`.

use std::sync::Arc;

use quorate_protocol::replica::{Mutation, log_entry_key, log_entry_sequence};
use rocksdb::{BoundColumnFamily, ReadOptions, ReadTier, WriteBatch};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;
use crate::space::{REPLACED_BYTES_MIN, SpaceChange};

/// Average number of replaced bytes per lookup in the memtables, which takes a few microseconds.
const SAMPLE_BYTES: u32 = 16 * 1024;
/// 2^32 divided by the golden ratio. Its multiples are spread evenly, and keep step with no periodic load.
const SAMPLE_STEP: u32 = 0x9e37_79b9;

/// A shard's write handle for one RocksDB column family, with the state for trimming its recent-writes log.
pub(crate) struct CfWriter<'db> {
    pub(crate) handle: Arc<BoundColumnFamily<'db>>,
    pub(crate) family: Arc<ColumnFamily>,
    /// The sequence number below which the recent-writes log has no rows. The next range tombstone starts here, because
    /// RocksDB would split overlapping ones into many fragments.
    log_start: u64,
    /// The bytes that have not been added to the column family's counts yet (see `space`).
    uncounted: SpaceChange,
    /// The position in a sequence of evenly spread fractions, which selects the replaced rows that are looked up.
    sample_phase: u32,
}

impl<'db> CfWriter<'db> {
    /// Returns a writer for the column family `name`, or `None` if it does not exist.
    pub(crate) fn resolve(database: &'db Database, name: CfName) -> Option<Self> {
        let (family, handle) = database.resolve(name)?;
        Some(Self { handle, family, log_start: 0, uncounted: SpaceChange::default(), sample_phase: 0 })
    }

    /// Records that rows of `bytes` bytes are deleted, wherever they are stored.
    pub(crate) fn add_deleted(&mut self, bytes: usize) {
        self.add_replaced(bytes);
        self.uncounted.deleted = self.uncounted.deleted.saturating_add(bytes as u64);
    }

    fn add_replaced(&mut self, bytes: usize) {
        self.uncounted.replaced = self.uncounted.replaced.saturating_add_unsigned(bytes as u64);
    }

    /// Records that `mutation`, which is not committed yet, replaces a row of `bytes` bytes including its key.
    ///
    /// The row counts as replaced only if it has left the memtables. A lookup of each would cost too much, so small
    /// rows are sampled in proportion to their size, and one that is selected stands for [`SAMPLE_BYTES`].
    pub(crate) fn count_replaced(&mut self, database: &Database, Mutation { key, value, .. }: &Mutation, bytes: usize) {
        let deleted = bytes.saturating_sub(value.as_ref().map_or(0, |value| key.len() + value.len()));
        self.uncounted.deleted = self.uncounted.deleted.saturating_add(deleted as u64);
        self.sample_phase = self.sample_phase.wrapping_add(SAMPLE_STEP);
        let is_selected = ((self.sample_phase / (u32::MAX / SAMPLE_BYTES + 1)) as usize) < bytes;
        if is_selected && !self.is_in_memtable(database, key) {
            self.add_replaced(bytes.max(SAMPLE_BYTES as usize));
        }
    }

    fn is_in_memtable(&self, database: &Database, key: &[u8]) -> bool {
        // Only an iterator can be limited to the memtables. It sees the bucket that it seeks, which is enough.
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        options.set_iterate_upper_bound([key, &[0]].concat());
        let mut iter = database.db().raw_iterator_cf_opt(&self.handle, options);
        iter.seek(key);
        iter.valid()
    }

    /// Moves the accumulated bytes to `changes`, if they are enough to be committed.
    pub(crate) fn take_uncounted(&mut self, changes: &mut Vec<(Arc<ColumnFamily>, SpaceChange)>) {
        if self.uncounted.replaced.unsigned_abs().max(self.uncounted.deleted) >= REPLACED_BYTES_MIN {
            changes.push((Arc::clone(&self.family), std::mem::take(&mut self.uncounted)));
        }
    }

    /// Adds a mutation to `batch`.
    pub(crate) fn write(&mut self, Mutation { key, value, .. }: &Mutation, batch: &mut WriteBatch) {
        match (log_entry_sequence(key), value) {
            (_, Some(value)) => batch.put_cf(&self.handle, key, value),
            (None, None) => batch.delete_cf(&self.handle, key),
            (Some(trimmed), None) => {
                let until = trimmed.saturating_add(1);
                // RocksDB rejects a range whose end precedes its start, and a failed commit would stop the node.
                batch.delete_range_cf(&self.handle, log_entry_key(self.log_start.min(trimmed)), log_entry_key(until));
                self.log_start = until;
            }
        }
    }
}
