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
use rocksdb::{BoundColumnFamily, WriteBatch};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;
use crate::space::REPLACED_BYTES_MIN;

/// A shard's write handle for one RocksDB column family, with the state for trimming its recent-writes log.
pub(crate) struct CfWriter<'db> {
    pub(crate) handle: Arc<BoundColumnFamily<'db>>,
    pub(crate) family: Arc<ColumnFamily>,
    /// The sequence number below which the recent-writes log has no rows. The next range tombstone starts here, because
    /// RocksDB would split overlapping ones into many fragments.
    log_start: u64,
    /// Bytes of replaced rows that have not been added to the column family's stored count yet (see `space`).
    replaced_bytes: u64,
}

impl<'db> CfWriter<'db> {
    /// Returns a writer for the column family `name`, or `None` if it does not exist.
    pub(crate) fn resolve(database: &'db Database, name: CfName) -> Option<Self> {
        let (family, handle) = database.resolve(name)?;
        Some(Self { handle, family, log_start: 0, replaced_bytes: 0 })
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

    /// Adds a mutation to `batch`.
    pub(crate) fn write(&mut self, Mutation { key, value, .. }: &Mutation, batch: &mut WriteBatch) {
        self.family.written_buckets().record(key);
        match (log_entry_sequence(key), value) {
            (_, Some(value)) => batch.put_cf(&self.handle, key, value),
            (None, None) => {
                // Shards do not report index rows, which consist mostly of their keys.
                self.add_replaced(key.len());
                batch.delete_cf(&self.handle, key);
            }
            (Some(trimmed), None) => {
                let until = trimmed.saturating_add(1);
                // RocksDB rejects a range whose end precedes its start, and a failed commit would stop the node.
                batch.delete_range_cf(&self.handle, log_entry_key(self.log_start.min(trimmed)), log_entry_key(until));
                self.log_start = until;
            }
        }
    }
}
