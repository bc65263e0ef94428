//! Reads the items of one key in sort-key order.
//!
//! A partition's memtables are hash tables with one bucket per key (see `tuning`). A prefix iterator reads only that
//! bucket, which takes about 10 us for 100 items. `Database::iter_total_order` would first copy and sort the entire
//! memtable, which takes milliseconds.
//!
//! **A prefix iterator must never move backward.** Buckets do not support that: the iterator becomes invalid without an
//! error, and the memtable's items would be silently missing. A descending range is therefore read forward, keeping
//! only the last items. Only a range that is too long for this uses a total-order iterator.
//!
//! ```text
//!   until d, 2 items, reverse:   a b [c d]    a and b are discarded; c and d are kept and reversed
//! ```

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangePage, ReadError};
use quorate_protocol::version::has_no_live_value;
use rocksdb::ReadOptions;

use crate::column_family::CfName;
use crate::database::Database;
use crate::scan::missing_partition;

/// Reads one page of the items in `range`. May block on the disk.
pub(crate) fn read_range_page(database: &Database, range: &KeyRange) -> Result<RangePage, ReadError> {
    let name = CfName::Partition(range.partition);
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(range.partition))?;
    let mut iter = database.iter_prefix(&handle, bounded_options(range));
    iter.seek(&range.from);
    let mut builder = PageBuilder::new(range);
    let mut scanned = 0;
    while let Some((key, record)) = iter.item() {
        if !range.reverse && builder.is_full() {
            builder.page.more = true;
            break;
        }
        if range.reverse && scanned == RANGE_ROWS_MAX {
            return read_reverse_page(database, range);
        }
        scanned += 1;
        builder.push(key, record);
        if range.reverse {
            builder.trim_front();
        }
        iter.next();
    }
    // A corrupt block invalidates the iterator just like the end of the range, so check the status.
    iter.status().map_err(|error| database.read_error(name, error))?;
    if range.reverse {
        builder.page.reverse();
    }
    Ok(builder.page)
}

/// Reads one page of `range` backward from its upper bound, with a total-order iterator.
fn read_reverse_page(database: &Database, range: &KeyRange) -> Result<RangePage, ReadError> {
    let name = CfName::Partition(range.partition);
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(range.partition))?;
    let mut iter = database.iter_total_order(&handle, bounded_options(range));
    iter.seek_to_last();
    let mut builder = PageBuilder::new(range);
    while let Some((key, record)) = iter.item() {
        if builder.is_full() {
            builder.page.more = true;
            break;
        }
        builder.push(key, record);
        iter.prev();
    }
    iter.status().map_err(|error| database.read_error(name, error))?;
    Ok(builder.page)
}

fn bounded_options(range: &KeyRange) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from.to_vec());
    options.set_iterate_upper_bound(range.until.to_vec());
    options
}

/// A builder that collects the rows of a range read into one page, within the item and byte limits.
struct PageBuilder<'a> {
    range: &'a KeyRange,
    page: RangePage,
    size: PageSize,
}

/// The number of live items and of bytes in a page of a range read, which count toward the page's limits.
#[derive(Clone, Copy, Default)]
struct PageSize {
    visible: usize,
    bytes: usize,
}

impl PageSize {
    /// Returns how much one row counts toward the item and byte limits of a range read's page. Rows count as zero if
    /// the read returns only hashes.
    fn of(range: &KeyRange, record: &[u8]) -> Self {
        match range.only_hashes {
            true => Self::default(),
            false => Self { visible: usize::from(!has_no_live_value(record, range.now)), bytes: record.len() },
        }
    }
}

impl<'a> PageBuilder<'a> {
    fn new(range: &'a KeyRange) -> Self {
        Self { range, page: RangePage::default(), size: PageSize::default() }
    }

    fn is_full(&self) -> bool {
        is_full(self.range, self.page.len(), self.size)
    }

    fn push(&mut self, key: &[u8], record: &[u8]) {
        let PageSize { visible, bytes } = PageSize::of(self.range, record);
        self.size.visible += visible;
        self.size.bytes += bytes;
        self.page.push(key, record, self.range.only_hashes);
    }

    /// Drops surplus rows from the start of a range read's page, for as long as the remaining rows still fill the page.
    fn trim_front(&mut self) {
        loop {
            let first = self.page.rows().next().map(|first| PageSize::of(self.range, first.record));
            let Some(first) = first else { break };
            let rest = PageSize { visible: self.size.visible - first.visible, bytes: self.size.bytes - first.bytes };
            if !is_full(self.range, self.page.len() - 1, rest) {
                break;
            }
            self.size = rest;
            self.page.drop_first();
            self.page.more = true;
        }
    }
}

/// Returns whether a page has reached the item, row or byte limit. The byte limit never excludes the first row.
fn is_full(range: &KeyRange, rows: usize, PageSize { visible, bytes }: PageSize) -> bool {
    visible >= range.limit || rows >= RANGE_ROWS_MAX || rows > 0 && bytes >= range.bytes
}
