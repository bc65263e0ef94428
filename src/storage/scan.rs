//! Listing item keys, a bounded step at a time.
//!
//! Items of all tables share a partition in hash order, so the keys of a small table are far apart among those of a
//! large one. A step of a scan passes at most [`SKIPPED_MAX`] keys of other tables between two of its own. Then
//! - when it has found keys, the page ends there with `more`: the next page starts after the last of them, passes the
//!   same foreign keys once more, and from there on it is a page without keys;
//! - when it has found none, an empty page with `more` would leave the caller where it was, so the scan goes to the
//!   back of the queue with its own cursor and takes another step later, after the reads that wait.
//!
//! So a page is empty only at the end of the range, each page brings the caller forward, and nobody waits behind a
//! scan for longer than a step.

use bytes::Bytes;
use quorate_protocol::merkle::{ListedItem, item_hash};
use quorate_protocol::replica::{ItemPage, ItemRange, KeyKind, ReadError, ScanPage, ScanRange};
use quorate_protocol::types::PartitionId;
use rocksdb::properties::{NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};
use rocksdb::{DBRawIterator, ReadOptions};

use crate::column_family::CfName;
use crate::database::Database;
use crate::flusher;

/// A scan that is under way.
#[derive(Debug)]
pub(crate) struct KeyScan {
    partition: PartitionId,
    /// Table and its end mark; empty for all tables.
    table: Vec<u8>,
    limit: usize,
    /// The first key that has not been looked at.
    cursor: Vec<u8>,
}

/// What came of a step.
#[derive(Debug)]
pub(crate) enum ScanStep {
    /// A page for the caller.
    Page(ScanPage),
    /// Nothing found yet; another step is to be taken from where this one stopped.
    Continue(KeyScan),
}

impl KeyScan {
    pub(crate) fn new(partition: PartitionId, range: &ScanRange) -> Self {
        let mut table = range.table.to_vec();
        if !table.is_empty() {
            table.push(0);
        }
        let cursor = range.after.as_ref().map_or_else(|| vec![KeyKind::Item as u8], |key| successor(key.as_bytes()));
        Self { partition, table, limit: range.limit.clamp(1, PAGE_KEYS_MAX), cursor }
    }

    /// Takes a step. Touches the disk.
    pub(crate) fn step(mut self, database: &Database) -> Result<ScanStep, ReadError> {
        let mut options = ReadOptions::default();
        // Pages of a scan would push what is read often out of the cache.
        options.fill_cache(false);
        options.set_iterate_upper_bound([KeyKind::Item as u8 + 1]);
        let mut iter = iter_partition(database, self.partition, options)?;
        iter.seek(&self.cursor);
        let mut keys = Vec::new();
        let mut skipped = 0;
        while let Some(key) = iter.key() {
            if keys.len() == self.limit || skipped == SKIPPED_MAX {
                break;
            }
            if self.matches_table(key) {
                keys.push(Bytes::copy_from_slice(key));
                skipped = 0;
            } else {
                skipped += 1;
            }
            iter.next();
        }
        // An iterator that meets a broken block becomes invalid, just as at the end.
        iter.status().map_err(|error| database.read_error(CfName::Partition(self.partition), error))?;
        match iter.key() {
            Some(next) if keys.is_empty() => {
                self.cursor = next.to_vec();
                Ok(ScanStep::Continue(self))
            }
            next => Ok(ScanStep::Page(ScanPage { keys, more: next.is_some() })),
        }
    }

    /// Whether an item key belongs to the table.
    fn matches_table(&self, key: &[u8]) -> bool {
        key.get(TABLE_OFFSET..).is_some_and(|rest| rest.starts_with(&self.table))
    }
}

/// Keys and values whose key begins with `kind`, in key order, all of them.
pub(crate) fn rows_of_kind(
    database: &Database,
    name: CfName,
    handle: &impl rocksdb::AsColumnFamilyRef,
    kind: KeyKind,
) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_upper_bound([kind as u8 + 1]);
    let mut iter = database.iter_total_order(handle, options);
    iter.seek([kind as u8]);
    let mut out = Vec::new();
    while let Some((key, value)) = iter.item() {
        out.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        iter.next();
    }
    iter.status().map_err(|error| database.read_error(name, error))?;
    Ok(out)
}

/// A partition's rows in key order, for a page. They are sorted anew for each page as far as they are in memtables (see
/// `tuning`), so that one with many is flushed, for the pages after this one.
fn iter_partition(
    database: &Database,
    partition: PartitionId,
    options: ReadOptions,
) -> Result<DBRawIterator<'_>, ReadError> {
    let family = database.family(CfName::Partition(partition)).ok_or_else(|| missing_partition(partition))?;
    let handle = database.cf_handle(family.name()).ok_or_else(|| missing_partition(partition))?;
    let entries = database.int_property(family.name(), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    // An exchange lists leaf by leaf: what is cheap once is sorted hundreds of times.
    let is_expensive = entries > SCAN_MEMTABLE_ENTRIES_MAX
        || entries > SCAN_MEMTABLE_ENTRIES_CHEAP && family.add_sorted_entries(entries) > SORTED_ENTRIES_MAX;
    // While one waits to be written, a listing that goes on would add a small one every few pages.
    if is_expensive && database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE) == 0 {
        flusher::flush(database, &family, false);
    }
    Ok(database.iter_total_order(&handle, options))
}

/// A page of items with the hashes of what is stored. Touches the disk.
pub(crate) fn read_item_page(database: &Database, range: &ItemRange) -> Result<ItemPage, ReadError> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    match &range.until {
        Some(until) => options.set_iterate_upper_bound(until.to_vec()),
        None => options.set_iterate_upper_bound([KeyKind::Item as u8 + 1]),
    }
    let mut iter = iter_partition(database, range.partition, options)?;
    iter.seek(range.from.as_ref().max(range.after.as_ref()));
    let mut page = ItemPage::default();
    let mut bytes = 0;
    while let Some((key, record)) = iter.item() {
        let is_full = range.record_bytes > 0 && bytes > 0 && bytes + record.len() > range.record_bytes;
        if page.items.len() == range.limit || bytes > ITEM_PAGE_BYTES || is_full {
            page.more = true;
            break;
        }
        if key > range.after.as_ref() {
            bytes += record.len();
            if range.record_bytes > 0 {
                page.records.push(Bytes::copy_from_slice(record));
            }
            page.items.push(ListedItem { key: Bytes::copy_from_slice(key), hash: item_hash(key, record) });
        }
        iter.next();
    }
    // An iterator that meets a broken block becomes invalid, just as at the end.
    let name = CfName::Partition(range.partition);
    iter.status().map_err(|error| database.read_error(name, error))?;
    Ok(page)
}

/// What a memtable has at most when it is listed and stays: some 2,000 records, each with its part of the change log.
/// Their size does not matter, for it is pointers that are sorted.
pub(crate) const SCAN_MEMTABLE_ENTRIES_MAX: u64 = 4000;
/// Up to here it costs less to sort them than to go through the memtable's buckets, which no flush spares.
const SCAN_MEMTABLE_ENTRIES_CHEAP: u64 = 100;
/// Entries that listings sort in all before their memtable is flushed.
pub(crate) const SORTED_ENTRIES_MAX: u64 = 3 * SCAN_MEMTABLE_ENTRIES_MAX;
/// Bytes of records that one page of items reads, about: a few milliseconds of a disk.
const ITEM_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// What a read of a partition without a column family says.
pub(crate) fn missing_partition(partition: PartitionId) -> ReadError {
    ReadError(format!("partition {partition} has no column family on this node"))
}

/// The first possible key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// Kind and hash are before the table.
const TABLE_OFFSET: usize = 1 + 8;
/// Foreign keys passed between two of ours, or before a step without any ends: a few milliseconds.
pub(crate) const SKIPPED_MAX: usize = 4096;
/// Keys of a page: at most 17 MiB of the longest ones.
pub(crate) const PAGE_KEYS_MAX: usize = 4096;
