//! Reading the items of one key in sort-key order.
//!
//! Memtables of partitions are hash tables, with a bucket for each key (`tuning`). An iterator that stays within one
//! key reads its bucket and nothing else: some 10 us for a hundred items, where the one for all keys first copies and
//! sorts the memtable, for milliseconds. That is why this is not done with `Database::rows`.
//!
//! **It must never go backwards.** A bucket has no way back: RocksDB's iterator then becomes invalid as at the end, and
//! says that all is well, so the items of the memtable would be missing without a word. A range in falling order is
//! read forwards, and what is wanted of it kept; only a stretch that is too long for that is read in the total order.
//!
//! ```text
//!   until d, 2 items, reverse:   a b [c d]    a and b have passed through, c and d are kept, and turned round
//! ```

use quorate_protocol::replica::{KeyRange, RANGE_ROWS_MAX, RangePage, ReadError};
use quorate_protocol::version::shows_nothing;
use rocksdb::ReadOptions;

use crate::column_family::FamilyName;
use crate::database::Database;
use crate::scan::missing;

/// Reads a page. Touches the disk.
pub(crate) fn page_of_key(database: &Database, range: &KeyRange) -> Result<RangePage, ReadError> {
    let name = FamilyName::Partition(range.partition);
    let handle = database.handle(name).ok_or_else(|| missing(range.partition))?;
    let mut rows = database.rows_of_key(&handle, bounds(range));
    rows.seek(&range.from);
    let mut kept = Kept::new(range);
    let mut passed = 0;
    while let Some((key, record)) = rows.item() {
        if !range.reverse && kept.is_full() {
            kept.page.more = true;
            break;
        }
        if range.reverse && passed == RANGE_ROWS_MAX {
            return backwards(database, range);
        }
        passed += 1;
        kept.take(key, record);
        if range.reverse {
            kept.make_room();
        }
        rows.next();
    }
    // An iterator that meets a broken block becomes invalid, just as at the end.
    rows.status().map_err(|error| database.unreadable(name, error))?;
    if range.reverse {
        kept.page.turn_round();
    }
    Ok(kept.page)
}

/// The same from the upper bound down, in the total order.
fn backwards(database: &Database, range: &KeyRange) -> Result<RangePage, ReadError> {
    let name = FamilyName::Partition(range.partition);
    let handle = database.handle(name).ok_or_else(|| missing(range.partition))?;
    let mut rows = database.rows(&handle, bounds(range));
    rows.seek_to_last();
    let mut kept = Kept::new(range);
    while let Some((key, record)) = rows.item() {
        if kept.is_full() {
            kept.page.more = true;
            break;
        }
        kept.take(key, record);
        rows.prev();
    }
    rows.status().map_err(|error| database.unreadable(name, error))?;
    Ok(kept.page)
}

fn bounds(range: &KeyRange) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from.to_vec());
    options.set_iterate_upper_bound(range.until.to_vec());
    options
}

/// A page in the order in which its rows are met, within its bounds.
struct Kept<'a> {
    range: &'a KeyRange,
    page: RangePage,
    weight: Weight,
}

/// What counts for the bounds of a page.
#[derive(Clone, Copy, Default)]
struct Weight {
    shown: usize,
    bytes: usize,
}

impl Weight {
    /// Of a row. Where hashes are enough there is nothing to be shown.
    fn of(range: &KeyRange, record: &[u8]) -> Self {
        match range.only_hashes {
            true => Self::default(),
            false => Self { shown: usize::from(!shows_nothing(record, range.now)), bytes: record.len() },
        }
    }
}

impl<'a> Kept<'a> {
    fn new(range: &'a KeyRange) -> Self {
        Self { range, page: RangePage::default(), weight: Weight::default() }
    }

    fn is_full(&self) -> bool {
        is_full(self.range, self.page.len(), self.weight)
    }

    fn take(&mut self, key: &[u8], record: &[u8]) {
        let Weight { shown, bytes } = Weight::of(self.range, record);
        self.weight.shown += shown;
        self.weight.bytes += bytes;
        self.page.push(key, record, self.range.only_hashes);
    }

    /// Drops the first rows that the page has no room for any more.
    fn make_room(&mut self) {
        loop {
            let first = self.page.rows().next().map(|first| Weight::of(self.range, first.record));
            let Some(first) = first else { break };
            let rest = Weight { shown: self.weight.shown - first.shown, bytes: self.weight.bytes - first.bytes };
            if !is_full(self.range, self.page.len() - 1, rest) {
                break;
            }
            self.weight = rest;
            self.page.drop_first();
            self.page.more = true;
        }
    }
}

/// Whether a page with so much in it takes nothing more. The first item always fits.
fn is_full(range: &KeyRange, rows: usize, Weight { shown, bytes }: Weight) -> bool {
    shown >= range.limit || rows >= RANGE_ROWS_MAX || rows > 0 && bytes >= range.bytes
}
