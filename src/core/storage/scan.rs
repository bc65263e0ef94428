//! Iteration over a partition's rows in key order.

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{FileRow, ItemPage, ItemRange, KeyKind, ReadError};
use quorate_protocol::types::PartitionId;
use rocksdb::properties::{NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};
use rocksdb::{DBRawIterator, ReadOptions};

use crate::column_family::CfName;
use crate::database::Database;
use crate::flusher;
use crate::tuning::is_in_due_index;

/// Reads all rows of one type from a column family, and returns their keys and values in key order.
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

/// Returns a total-order iterator over a partition. Every such iterator sorts the memtable (see `tuning`), so this also
/// starts a flush of a memtable that is sorted often.
pub(crate) fn iter_partition(
    database: &Database,
    partition: PartitionId,
    options: ReadOptions,
) -> Result<DBRawIterator<'_>, ReadError> {
    let family = database.family(CfName::Partition(partition)).ok_or_else(|| missing_partition(partition))?;
    let handle = database.cf_handle(family.name()).ok_or_else(|| missing_partition(partition))?;
    let entries = database.int_property(family.name(), NUM_ENTRIES_ACTIVE_MEM_TABLE);
    // Every page needs a new iterator, so even a small memtable can be sorted hundreds of times. One page does not
    // justify a flush, however, and neither does a background job that reads one every few seconds.
    let is_expensive = entries > SCAN_MEMTABLE_ENTRIES_CHEAP
        && family.add_sorted_entries(entries.min(SORTED_ENTRIES_MAX)) > SORTED_ENTRIES_MAX;
    // Do not flush while a flush is pending, or a long scan would add a small memtable every few pages.
    if is_expensive && database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE) == 0 {
        flusher::flush(database, &family, false);
    }
    Ok(database.iter_total_order(&handle, options))
}

/// Reads a page of item keys with the hashes of their records, and optionally the records. May block on the disk.
pub(crate) fn read_item_page(database: &Database, range: &ItemRange) -> Result<ItemPage, ReadError> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    match &range.until {
        Some(until) => options.set_iterate_upper_bound(until.to_vec()),
        None => options.set_iterate_upper_bound([KeyKind::Item as u8 + 1]),
    }
    let name = CfName::Partition(range.partition);
    let mut iter = if is_in_due_index(&range.from) {
        // The index is one bucket of the memtable, which needs no sorting.
        let handle = database.cf_handle(name).ok_or_else(|| missing_partition(range.partition))?;
        database.db().raw_iterator_cf_opt(&handle, options)
    } else {
        iter_partition(database, range.partition, options)?
    };
    iter.seek(range.from.as_ref().max(range.after.as_ref()));
    let mut page = ItemPage::default();
    let mut bytes = 0;
    while let Some((key, record)) = iter.item() {
        let record_bytes = FileRow::decode(key, record).map_or(record.len(), |row| row.digest().bytes);
        let is_full = range.record_bytes > 0 && bytes > 0 && bytes + record_bytes > range.record_bytes;
        if page.items.len() == range.limit || bytes > ITEM_PAGE_BYTES || is_full {
            page.more = true;
            break;
        }
        if key > range.after.as_ref() {
            bytes += record_bytes;
            if range.record_bytes > 0 {
                page.records.push(Bytes::copy_from_slice(record));
            }
            page.items.push(ListedItem::of(Bytes::copy_from_slice(key), record));
        }
        iter.next();
    }
    // A corrupt block invalidates the iterator just like the end of the range, so check the status.
    iter.status().map_err(|error| database.read_error(name, error))?;
    Ok(page)
}

/// Number of memtable entries up to which a scan never triggers a flush. Sorting so few entries costs less than
/// visiting the memtable's hash buckets, and a scan must visit the buckets even after a flush.
const SCAN_MEMTABLE_ENTRIES_CHEAP: u64 = 100;
/// Number of entries that scans may sort in a burst before the memtable is flushed: about 4,000 records with their
/// index and log rows. Record size is irrelevant, because only pointers are sorted.
pub(crate) const SORTED_ENTRIES_MAX: u64 = 12_000;
/// Number of entries that scans may sort in each tick of the flusher without ever causing a flush. That takes less CPU
/// time than the compactions of a small table file every minute.
pub(crate) const SORTED_ENTRIES_PER_TICK: u64 = 500;
/// Approximate limit on the record bytes read for one page of items, a few milliseconds of disk time.
const ITEM_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Returns the error for a read of a partition that has no column family.
pub(crate) fn missing_partition(partition: PartitionId) -> ReadError {
    ReadError(format!("partition {partition} has no column family on this node"))
}
