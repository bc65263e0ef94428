//! Reads of the digest index: scans, pages for exchanges and Merkle trees, and scrubs.
//!
//! An iterator over a hash memtable either sorts all its entries first, or sees only the bucket that it last sought
//! (see `tuning`). Sorting would make the scan of a small table pay for the recent writes of all other tables. Keeping
//! each table's rows in one sorted bucket would instead cost every write a skip list insert.
//!
//! A partition therefore remembers which buckets each table has written ([`WrittenBuckets`]). While there are few, a
//! scan visits only those and the table files. Other reads sort the memtable, and flush it if they recur.
//!
//! # Limitations
//!
//! Buckets are not forgotten after a flush, so a small table whose keys keep changing is treated like a large one.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use quorate_protocol::replica::{
    DigestKey, DigestRange, ItemPage, KeyKind, ReadError, RowCursor, ScanPage, ScanRange, ScrubPage, ScrubRange,
};
use quorate_protocol::types::PartitionId;
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};

use crate::column_family::CfName;
use crate::database::Database;
use crate::deleted_spans::DeletionCounter;
use crate::scan::{iter_partition, missing_partition};

/// Maximum number of buckets remembered per table and partition. Reading that many items from a quorum costs more than
/// sorting a memtable that is too small to flush.
const BUCKETS_MAX: usize = 64;
/// Maximum number of tables whose buckets a partition remembers, which takes up to 150 KiB.
const TABLES_MAX: usize = 256;

/// The memtable buckets of one partition that may hold digest index rows. Memtables are empty when the store opens.
///
/// The map has the sorted key hashes that each table prefix has written, or `None` if they are too many.
#[derive(Debug, Default)]
pub(crate) struct WrittenBuckets(Mutex<BTreeMap<Vec<u8>, Option<Vec<u64>>>>);

impl WrittenBuckets {
    /// Records the bucket of `key` if it is an index row. Call this before the row is written or deleted.
    pub(crate) fn record(&self, key: &[u8]) {
        let Some(DigestKey { table_prefix, hash, .. }) = DigestKey::parse(key) else { return };
        let mut tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(table) = tables.get_mut(table_prefix) else {
            if tables.len() < TABLES_MAX {
                tables.insert(table_prefix.to_vec(), Some(vec![hash]));
            }
            return;
        };
        let Some(hashes) = table else { return };
        match hashes.binary_search(&hash) {
            Ok(_) => {}
            Err(at) if hashes.len() < BUCKETS_MAX => hashes.insert(at, hash),
            Err(_) => *table = None,
        }
    }

    /// Returns the approximate memory of the map.
    pub(crate) fn memory_bytes(&self) -> usize {
        let tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The nodes of the map are at least half full.
        let entry_bytes = 2 * size_of::<(Vec<u8>, Option<Vec<u64>>)>();
        let hash_bytes = |hashes: &Vec<u64>| hashes.capacity() * size_of::<u64>();
        tables.iter().map(|(prefix, hashes)| entry_bytes + prefix.len() + hashes.as_ref().map_or(0, hash_bytes)).sum()
    }

    /// Returns the key prefixes of a table's buckets in descending order, or `None` if they are unknown.
    fn of_table(&self, table_prefix: &[u8]) -> Option<Vec<Vec<u8>>> {
        let tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(hashes) = tables.get(table_prefix) else { return (tables.len() < TABLES_MAX).then(Vec::new) };
        Some(hashes.as_ref()?.iter().rev().map(|hash| [table_prefix, &hash.to_be_bytes()].concat()).collect())
    }
}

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
    let deletions = DeletionCounter::start();
    let mut cursor = match family.written_buckets().of_table(&range.prefix()).filter(|_| !range.table.is_empty()) {
        // Index rows have no prefix filters, so this iterator sees all of them that are in table files.
        Some(buckets) => Cursor { iter: database.db().raw_iterator_cf_opt(&handle, options), buckets },
        None => Cursor { iter: iter_partition(database, partition, options)?, buckets: Vec::new() },
    };
    let mut page = range.read(&mut cursor);
    // No compaction would change what a snapshot sees.
    if snapshot.is_none() {
        database.deleted_spans().report(name, &deletions, page.items.len(), || {
            range.first_row()..cursor.iter.key().map_or_else(|| prefix_end(range.prefix()), <[u8]>::to_vec)
        });
    }
    let records = || Cursor { iter: database.iter_prefix(&handle, ReadOptions::default()), buckets: Vec::new() };
    range.add_tombstones(&mut page, records);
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
