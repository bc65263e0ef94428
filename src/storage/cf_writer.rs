//! A column family as a shard writes to it.
//!
//! **Change logs are trimmed a stretch at a time.** A full log loses an entry for each that it gets, and a tombstone
//! for each was a third of all rows that went through memtables and flushes. So trimmed entries stay for a while, and
//! one range tombstone takes them all. A process that finds some trims them again.
//!
//! *Invariant.* The rows of a log follow each other without a hole. Beside the log there are trimmed ones for about
//! [`LOG_TRIM_INTERVAL_BYTES`] at most, however often the process ends.
//!
//! *Caveats.* Iterators leap over what a range tombstone covers, and meet no damage there (`corruption_monitor`).

use std::sync::Arc;

use quorate_protocol::replica::{LOG_BYTES_MAX, Mutation, change_key, change_sequence};
use rocksdb::{BoundColumnFamily, WriteBatch};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;

/// Bytes of new entries before trimmed ones are deleted: a thousand small writes, and a dozen range tombstones in a
/// memtable. Each lookup there goes through those.
pub(crate) const LOG_TRIM_INTERVAL_BYTES: usize = LOG_BYTES_MAX / 8;

/// A column family, resolved.
pub(crate) struct CfWriter<'db> {
    pub(crate) handle: Arc<BoundColumnFamily<'db>>,
    pub(crate) family: Arc<ColumnFamily>,
    /// The change log has no row before this sequence. Tombstones that overlapped would be cut into many.
    log_start: u64,
    /// Bytes of entries since rows were deleted last.
    logged_bytes: usize,
    /// At how many they are deleted next: as many as this process had logged by then, up to the bound. So one that
    /// lives shortly deletes more than it leaves behind.
    trim_threshold: usize,
}

impl<'db> CfWriter<'db> {
    /// None where there is no such family.
    pub(crate) fn resolve(database: &'db Database, name: CfName) -> Option<Self> {
        let family = database.family(name)?;
        let handle = database.db().cf_handle(family.as_str())?;
        Some(Self { handle, family, log_start: 0, logged_bytes: 0, trim_threshold: 0 })
    }

    /// Adds a mutation to a batch.
    pub(crate) fn write(&mut self, Mutation { key, value, .. }: &Mutation, batch: &mut WriteBatch) {
        match (change_sequence(key), value) {
            (sequence, Some(value)) => {
                self.logged_bytes = self.logged_bytes.saturating_add(sequence.map_or(0, |_| value.len()));
                batch.put_cf(&self.handle, key, value);
            }
            (None, None) => batch.delete_cf(&self.handle, key),
            (Some(trimmed), None) if self.logged_bytes >= self.trim_threshold => {
                let until = trimmed.saturating_add(1);
                // RocksDB refuses a range that ends before it begins, and the node would end of that.
                batch.delete_range_cf(&self.handle, change_key(self.log_start.min(trimmed)), change_key(until));
                self.trim_threshold =
                    self.trim_threshold.saturating_add(self.logged_bytes).min(LOG_TRIM_INTERVAL_BYTES);
                (self.log_start, self.logged_bytes) = (until, 0);
            }
            (Some(_), None) => {}
        }
    }
}
