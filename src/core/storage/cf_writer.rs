//! A shard's writes to one column family, with batched trimming of the recent-writes log.
//!
//! A full recent-writes log drops one entry for each new one. With a tombstone per entry, these deletes were a third of
//! all rows in memtables and flushes. Trimmed entries therefore stay on disk until one range tombstone deletes many of
//! them. A process that finds such entries at startup trims them again.
//!
//! # Invariants
//!
//! The rows of a recent-writes log have consecutive sequence numbers. Trimmed entries take at most about
//! [`LOG_TRIM_INTERVAL_BYTES`], however often the process restarts.
//!
//! # Limitations
//!
//! Iterators skip the rows under a range tombstone, so they do not detect corruption there; see `corruption_monitor`.

use std::sync::Arc;

use quorate_protocol::replica::{LOG_BYTES_MAX, Mutation, log_entry_key, log_entry_sequence};
use rocksdb::{BoundColumnFamily, WriteBatch};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;
use crate::space::REPLACED_BYTES_MIN;

/// Bytes appended to a partition's recent-writes log between two range deletions of obsolete log entries: about 1,000
/// small writes. At this rate a memtable holds only about a dozen range tombstones. That matters because every memtable
/// lookup must check them.
pub(crate) const LOG_TRIM_INTERVAL_BYTES: usize = LOG_BYTES_MAX / 8;

/// A shard's write handle for one RocksDB column family, with the state for trimming its recent-writes log.
pub(crate) struct CfWriter<'db> {
    pub(crate) handle: Arc<BoundColumnFamily<'db>>,
    pub(crate) family: Arc<ColumnFamily>,
    /// The sequence number below which the recent-writes log has no rows. The next range tombstone starts here, because
    /// RocksDB would split overlapping ones into many fragments.
    log_start: u64,
    /// Bytes of recent-writes log entries written since the last range deletion.
    logged_bytes: usize,
    /// The number of bytes that must be appended to the recent-writes log before obsolete log entries are deleted
    /// again. The threshold starts at zero and grows with the bytes logged, up to `LOG_TRIM_INTERVAL_BYTES`. Even a
    /// short-lived process therefore deletes more obsolete entries than it leaves behind.
    trim_threshold: usize,
    /// Bytes of replaced rows that have not been added to the column family's stored count yet (see `space`).
    replaced_bytes: u64,
}

impl<'db> CfWriter<'db> {
    /// Returns a writer for the column family `name`, or `None` if it does not exist.
    pub(crate) fn resolve(database: &'db Database, name: CfName) -> Option<Self> {
        let (family, handle) = database.resolve(name)?;
        Some(Self { handle, family, log_start: 0, logged_bytes: 0, trim_threshold: 0, replaced_bytes: 0 })
    }

    /// Records that rows of `bytes` bytes have become obsolete.
    pub(crate) fn add_replaced(&mut self, bytes: usize) {
        self.replaced_bytes = self.replaced_bytes.saturating_add(bytes as u64);
    }

    /// Moves the accumulated replaced bytes to `changes`, if they are enough to be committed.
    pub(crate) fn take_replaced(&mut self, changes: &mut Vec<(Arc<ColumnFamily>, i64)>) {
        if self.replaced_bytes >= REPLACED_BYTES_MIN {
            let bytes = i64::try_from(std::mem::take(&mut self.replaced_bytes)).unwrap_or(i64::MAX);
            changes.push((Arc::clone(&self.family), bytes));
        }
    }

    /// Adds a mutation to `batch`. Deletes of recent-writes log entries are deferred and combined into range deletions.
    pub(crate) fn write(&mut self, Mutation { key, value, .. }: &Mutation, batch: &mut WriteBatch) {
        self.family.written_buckets().record(key);
        match (log_entry_sequence(key), value) {
            (sequence, Some(value)) => {
                self.logged_bytes = self.logged_bytes.saturating_add(sequence.map_or(0, |_| value.len()));
                batch.put_cf(&self.handle, key, value);
            }
            (None, None) => {
                // Shards do not report index rows, which consist mostly of their keys.
                self.add_replaced(key.len());
                batch.delete_cf(&self.handle, key);
            }
            (Some(trimmed), None) if self.logged_bytes >= self.trim_threshold => {
                let until = trimmed.saturating_add(1);
                // RocksDB rejects a range whose end precedes its start, and a failed commit would stop the node.
                batch.delete_range_cf(&self.handle, log_entry_key(self.log_start.min(trimmed)), log_entry_key(until));
                self.trim_threshold =
                    self.trim_threshold.saturating_add(self.logged_bytes).min(LOG_TRIM_INTERVAL_BYTES);
                (self.log_start, self.logged_bytes) = (until, 0);
            }
            (Some(_), None) => {}
        }
    }
}
