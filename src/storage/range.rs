//! Reading the items of one key in sort-key order.
//!
//! Memtables of partitions are hash tables, with a bucket for each key (`tuning`). An iterator that stays within one
//! key reads its bucket and nothing else: some 10 us for a hundred items, where the one for all keys first copies and
//! sorts the memtable, for milliseconds. That is why this is not done with `Database::iter_total_order`.
//!
//! **It must never go backwards.** A bucket has no way back: RocksDB's iterator then becomes invalid as at the end, and
//! says that all is well, so the items of the memtable would be missing without a word. A range in falling order is
//! read forwards, and what is wanted of it kept; only a stretch that is too long for that is read in the total order.
//!
//! ```text
//!   until d, 2 items, reverse:   a b [c d]    a and b have passed through, c and d are kept, and turned round
//! ```

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangePage, ReadError};
use quorate_protocol::version::has_no_live_value;
use rocksdb::ReadOptions;

use crate::column_family::CfName;
use crate::database::Database;
use crate::scan::missing_partition;

/// Reads a page. Touches the disk.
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
    // An iterator that meets a broken block becomes invalid, just as at the end.
    iter.status().map_err(|error| database.read_error(name, error))?;
    if range.reverse {
        builder.page.reverse();
    }
    Ok(builder.page)
}

/// The same from the upper bound down, in the total order.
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

/// A page in the order in which its rows are met, within its bounds.
struct PageBuilder<'a> {
    range: &'a KeyRange,
    page: RangePage,
    size: PageSize,
}

/// What counts for the bounds of a page.
#[derive(Clone, Copy, Default)]
struct PageSize {
    visible: usize,
    bytes: usize,
}

impl PageSize {
    /// Of a row. Where hashes are enough there is nothing to be shown.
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

    /// Drops the first rows that the page has no room for any more.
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

/// Whether a page with so much in it takes nothing more. The first item always fits.
fn is_full(range: &KeyRange, rows: usize, PageSize { visible, bytes }: PageSize) -> bool {
    visible >= range.limit || rows >= RANGE_ROWS_MAX || rows > 0 && bytes >= range.bytes
}
