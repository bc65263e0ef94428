//! Reads of the digest index: scans, pages for exchanges and Merkle trees, and scrubs.
//!
//! An iterator over a hash memtable either sorts all its entries first, or sees only the bucket that it last sought
//! (see `tuning`). A scan of one table avoids the sort with the help of `written_rows`. Other reads sort the memtable,
//! and flush it if they recur.

use quorate_protocol::replica::{
    DigestRange, ItemPage, KeyKind, ReadError, RowCursor, ScanPage, ScanRange, ScrubPage, ScrubRange,
};
use quorate_protocol::types::PartitionId;
use rocksdb::properties::{NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES};
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};

use crate::column_family::CfName;
use crate::database::Database;
use crate::deleted_spans::DeletionCounter;
use crate::scan::{iter_partition, missing_partition};
use crate::written_rows::{MergedCursor, UnflushedRows};

/// A [`RowCursor`] over a RocksDB iterator. It stops at the first error, which a later seek would otherwise clear.
struct Cursor<'db> {
    iter: DBRawIterator<'db>,
    /// The prefixes of the memtable buckets ahead of the iterator that it sees only by seeking, in descending order.
    buckets: Vec<Vec<u8>>,
}

impl Cursor<'_> {
    /// Seeks to the next bucket if the iterator has reached or passed it.
    fn enter_buckets(&mut self) {
        while let Some(bucket) = self.buckets.pop_if(|bucket| self.iter.key().is_none_or(|key| key >= &bucket[..]))
            && self.iter.status().is_ok()
        {
            self.iter.seek(bucket);
        }
    }

    /// Returns `page`, unless an error ended the iteration.
    fn finish<T>(self, database: &Database, partition: PartitionId, page: T) -> Result<T, ReadError> {
        self.iter.status().map(|()| page).map_err(|error| database.read_error(CfName::Partition(partition), error))
    }
}

impl RowCursor for Cursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        if self.iter.status().is_ok() {
            self.buckets.retain(|bucket| &bucket[..] > key);
            self.iter.seek(key);
            self.enter_buckets();
        }
    }

    fn advance(&mut self) {
        self.iter.next();
        self.enter_buckets();
    }

    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.iter.item()
    }
}

/// Returns the first key after all that start with `prefix`.
fn prefix_end(mut prefix: Vec<u8>) -> Vec<u8> {
    *prefix.last_mut().expect("a prefix ends with a kind or a terminator") += 1;
    prefix
}

/// Returns the options for a read that ends with the rows that start with `prefix`, and evicts no cached blocks.
fn read_options(prefix: Vec<u8>) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_upper_bound(prefix_end(prefix));
    options
}

/// Reads a page of item keys, from `snapshot` if there is one. May block on the disk.
pub(crate) fn read_scan_page(
    database: &Database,
    partition: PartitionId,
    range: &ScanRange,
    snapshot: Option<&Snapshot<'_>>,
) -> Result<ScanPage, ReadError> {
    let name = CfName::Partition(partition);
    let (family, handle) = database.resolve(name).ok_or_else(|| missing_partition(partition))?;
    let mut options = read_options(range.prefix());
    // The scan of a small table is mostly the seek in each file of level 0, and every scan repeats the first one.
    options.fill_cache(range.after.is_none());
    if let Some(snapshot) = snapshot {
        options.set_snapshot(snapshot);
    }
    // The copies describe the present, and omit the memtables that are being flushed. RocksDB stops counting such a
    // memtable shortly before iterators get its table file, but the flush runs until then.
    let is_flushed =
        || [NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES].iter().all(|count| database.int_property(name, count) == 0);
    let unflushed = if range.table.is_empty() { None } else { family.written_rows.of_table(&range.prefix()) };
    let (cursor, copies) = match unflushed.filter(|rows| rows.copies.is_none() || snapshot.is_none() && is_flushed()) {
        // Index rows have no prefix filters, so this iterator sees all of them that are in table files.
        Some(UnflushedRows { buckets, copies }) => {
            (Cursor { iter: database.db().raw_iterator_cf_opt(&handle, options), buckets }, copies)
        }
        None => (Cursor { iter: iter_partition(database, partition, options)?, buckets: Vec::new() }, None),
    };
    let counter = DeletionCounter::start();
    let mut merged = MergedCursor::new(cursor, range.prefix(), copies.unwrap_or_default());
    let page = range.read(&mut merged);
    let deletions = counter.count() + merged.deletions;
    let cursor = merged.into_inner();
    // No compaction would change what a snapshot sees.
    if snapshot.is_none() {
        database.deleted_spans.report(name, deletions, page.items.len() + page.omitted.count, || {
            range.first_row()..cursor.iter.key().map_or_else(|| prefix_end(range.prefix()), <[u8]>::to_vec)
        });
    }
    cursor.finish(database, partition, page)
}

/// Reads a page of index rows. May block on the disk.
pub(crate) fn read_digest_page(database: &Database, range: &DigestRange) -> Result<ItemPage, ReadError> {
    let mut options = read_options(vec![KeyKind::Digest as u8]);
    // The exchanges with several peers read the same leaves at about the same time.
    options.fill_cache(range.leaves.is_some());
    let mut cursor = Cursor { iter: iter_partition(database, range.partition, options)?, buckets: Vec::new() };
    let page = range.read(&mut cursor);
    cursor.finish(database, range.partition, page)
}

/// Compares a page of records with their index rows. May block on the disk.
pub(crate) fn read_scrub_page(database: &Database, range: &ScrubRange) -> Result<ScrubPage, ReadError> {
    let options = read_options(vec![KeyKind::Digest as u8]);
    let mut cursor = Cursor { iter: iter_partition(database, range.partition, options)?, buckets: Vec::new() };
    let page = range.read(&mut cursor);
    cursor.finish(database, range.partition, page)
}
