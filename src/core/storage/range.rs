//! Reads the items of one key in sort-key order.
//!
//! A partition's memtables are hash tables with one bucket per key (see `tuning`). A prefix iterator reads only that
//! bucket, which takes about 10 us for 100 items. `Database::iter_total_order` would first copy and sort the entire
//! memtable, which takes milliseconds.
//!
//! # Reverse ranges
//!
//! **A prefix iterator must never move or seek backward.** Buckets do not support that: a small one silently omits its
//! rows, and a large one can loop forever. Skip list memtables do support it, but double the cost of a commit.
//!
//! A descending range is therefore read in short *windows*, from the last to the first. Each window is read forward
//! from a *seek point*, and then reversed. If a window is too long, a binary search for its last key divides it. The
//! keys that the search finds become seek points, so the windows shrink toward the end of the range:
//!
//! ```text
//!   rows      a b c d e f g h i j k l m n o p
//!   windows   [a .. h]        [i .. l][m n][o][p]      three items in reverse: read p, then o, then m and n
//! ```
//!
//! The search takes about 50 seeks for a million rows. Seek points are cached, so that reading the latest items of a
//! key again takes one seek, like a forward range. They affect only the cost: any keys divide a range correctly, so
//! the cache is never invalidated.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use quorate_protocol::replica::{KeyRange, PageBuilder, PageStep, RANGE_ROWS_MAX, RangeContents, RangePage, ReadError};
use rocksdb::{AsColumnFamilyRef, DBRawIterator, ReadOptions, ReadTier};

use crate::column_family::CfName;
use crate::database::Database;
use crate::deleted_spans::DeletionCounter;
use crate::scan::missing_partition;
use crate::tuning::KIND_AND_HASH_BYTES;

/// Reads one page of the items in `range`. May block on the disk.
pub(crate) fn read_range_page(database: &Database, range: &KeyRange) -> Result<RangePage, ReadError> {
    let name = CfName::Partition(range.partition);
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(range.partition))?;
    // The records are on the disk or too large for a shard's thread, so a seek in the index is cheap in comparison.
    let range = KeyRange { uses_index: range.uses_index || range.contents == RangeContents::Headers, ..range.clone() };
    read_page(database, &handle, &range, ReadOptions::default, WorkBudget(None)).map_err(|error| match error {
        PageError::Storage(error) => database.read_error(name, error),
        PageError::TooLong => unreachable!("the budget is unlimited"),
    })
}

/// Like [`read_range_page`], but returns `None` unless the page is short and in memory. A shard's thread may call it.
pub(crate) fn read_cached_page(
    database: &Database,
    handle: &impl AsColumnFamilyRef,
    range: &KeyRange,
) -> Option<RangePage> {
    let options = || {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(CACHED_SKIPS_MAX);
        options
    };
    // The read pool meets any error again, and reports it.
    read_page(database, handle, range, options, WorkBudget(Some(CACHED_WORK_BYTES))).ok()
}

/// The reason why a page was not read. Nothing changed.
#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error(transparent)]
    Storage(#[from] rocksdb::Error),
    #[error("the page exceeds its budget")]
    TooLong,
}

/// The number of bytes that a read may still copy, if it is limited.
struct WorkBudget(Option<usize>);

impl WorkBudget {
    /// Counts one step or seek of an iterator that has found `bytes`.
    fn charge(&mut self, bytes: usize) -> Result<(), PageError> {
        if let Some(left) = &mut self.0 {
            *left = left.checked_sub(STEP_WORK_BYTES + bytes).ok_or(PageError::TooLong)?;
        }
        Ok(())
    }
}

fn read_page(
    database: &Database,
    handle: &impl AsColumnFamilyRef,
    range: &KeyRange,
    options: impl Fn() -> ReadOptions,
    mut budget: WorkBudget,
) -> Result<RangePage, PageError> {
    range.read(|range, builder| {
        let mut options = options();
        options.set_iterate_lower_bound(range.from.to_vec());
        options.set_iterate_upper_bound(range.until.to_vec());
        let mut iter = match range.uses_index {
            // Index rows have no prefix filters, but those of one key share a memtable bucket too.
            true => database.db().raw_iterator_cf_opt(handle, options),
            false => database.iter_prefix(handle, options),
        };
        let deletions = DeletionCounter::start();
        let earlier_rows = builder.row_count();
        let KeyRange { partition, from, until, .. } = range;
        let span = if range.reverse {
            read_reverse(&mut iter, range, builder, &database.seek_points, &mut budget)?..until.clone()
        } else {
            from.clone()..read_forward(&mut iter, range, builder, &mut budget)?
        };
        let rows = builder.row_count() - earlier_rows;
        database
            .deleted_spans
            .report(CfName::Partition(*partition), deletions.count(), rows, || span.start.into()..span.end.into());
        Ok(())
    })
}

/// Passes the rows of `range` to `builder` in ascending order. Returns the key at which the read has ended.
fn read_forward(
    iter: &mut DBRawIterator<'_>,
    range: &KeyRange,
    builder: &mut PageBuilder,
    budget: &mut WorkBudget,
) -> Result<Bytes, PageError> {
    iter.seek(&range.from);
    while let Some((key, record)) = iter.item() {
        budget.charge(record.len())?;
        match builder.push(key, record) {
            PageStep::Next => iter.next(),
            PageStep::Seek(target) => iter.seek(target),
            PageStep::Stop => return Ok(Bytes::copy_from_slice(key)),
        }
    }
    // A corrupt or uncached block invalidates the iterator just like the end of the range, so check the status.
    iter.status()?;
    Ok(range.until.clone())
}

/// Like [`read_forward`], in descending order.
fn read_reverse(
    iter: &mut DBRawIterator<'_>,
    range: &KeyRange,
    builder: &mut PageBuilder,
    cache: &SeekPoints,
    budget: &mut WorkBudget,
) -> Result<Bytes, PageError> {
    let mut points = cache.get(range);
    let mut window = Window::default();
    // The page has all rows from `end` on. The seek points ascend, and are all before `end`.
    let mut end = range.until.clone();
    loop {
        // Deleted items do not count toward the limit, so let the windows grow with the page.
        let rows_max = 2 * range.limit.clamp(builder.row_count(), RANGE_ROWS_MAX) + WINDOW_SPARE_ROWS;
        if let Some(unread) = window.read(iter, points.last().unwrap_or(&range.from), &end, rows_max, budget)? {
            search_last_key(iter, unread, &end, &mut points, budget)?;
            continue;
        }
        if let Some((next, _)) = window.rows().rev().find(|(key, record)| builder.push(key, record) == PageStep::Stop) {
            let next = Bytes::copy_from_slice(next);
            points.push(next.clone());
            cache.insert(range, points);
            return Ok(next);
        }
        let Some(start) = points.pop() else { return Ok(range.from.clone()) };
        end = start;
    }
}

/// Searches for the last key before `end`, starting at the existing `key`. Appends `key` and the ascending keys that it
/// finds to `points`. The last of them is the last key before `end`, or a prefix of it.
///
/// Each step sets one zero bit of the highest known key, clears the following bits and seeks there. If it finds no
/// row, the last key equals the known key up to that bit. After repeated failures the search skips ever more bits,
/// because sort keys often have a long common prefix.
fn search_last_key(
    iter: &mut DBRawIterator<'_>,
    mut key: Bytes,
    end: &[u8],
    points: &mut Vec<Bytes>,
    budget: &mut WorkBudget,
) -> Result<(), PageError> {
    let mask = |bit: usize| 0x80_u8 >> (bit % 8);
    let mut known_bits = 8 * key.iter().zip(end).take_while(|(a, b)| a == b).count().max(KIND_AND_HASH_BYTES);
    let mut failures = 0;
    points.push(key.clone());
    loop {
        let is_zero = |bit: &usize| key.get(bit / 8).is_some_and(|byte| byte & mask(*bit) == 0);
        let stride = 2_usize.saturating_pow(failures / 2);
        let Some(bit) = (known_bits..8 * key.len()).filter(is_zero).take(stride).last() else { return Ok(()) };
        let mut target = key.slice(..=bit / 8).to_vec();
        let byte = target.last_mut().expect("the target contains the bit");
        *byte = (*byte | mask(bit)) & !(mask(bit) - 1);
        budget.charge(0)?;
        iter.seek(&target);
        iter.status()?;
        if let Some(found) = iter.key().filter(|found| *found < end) {
            key = Bytes::copy_from_slice(found);
            points.push(key.clone());
            failures /= 2;
        } else {
            known_bits = bit + 1;
            failures += 1;
        }
    }
}

/// A buffer for consecutive rows of a reverse range, in ascending order.
#[derive(Default)]
struct Window {
    bytes: Vec<u8>,
    /// The position of each row in `bytes`, and the length of its key.
    rows: Vec<(std::ops::Range<usize>, usize)>,
}

impl Window {
    /// Replaces the contents with the rows in `start..end`. Returns the first key that did not fit, if any.
    fn read(
        &mut self,
        iter: &mut DBRawIterator<'_>,
        start: &[u8],
        end: &[u8],
        rows_max: usize,
        budget: &mut WorkBudget,
    ) -> Result<Option<Bytes>, PageError> {
        self.bytes.clear();
        self.rows.clear();
        iter.seek(start);
        while let Some((key, record)) = iter.item().filter(|(key, _)| *key < end) {
            budget.charge(record.len())?;
            let offset = self.bytes.len();
            if self.rows.len() == rows_max || offset >= WINDOW_BYTES {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            self.bytes.extend_from_slice(key);
            self.bytes.extend_from_slice(record);
            self.rows.push((offset..self.bytes.len(), key.len()));
            iter.next();
        }
        iter.status()?;
        Ok(None)
    }

    /// Returns the key and the record of each row.
    fn rows(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        self.rows.iter().map(|(row, key)| self.bytes.get(row.clone()).expect("the row is in the buffer").split_at(*key))
    }
}

/// A cache of the seek points of recent reverse ranges, by their lower bound, which is the same for all pages.
pub(crate) struct SeekPoints(Cache<Vec<u8>, Vec<Bytes>, SeekPointBytes>);

impl SeekPoints {
    pub(crate) fn new() -> Self {
        Self(Cache::with_weighter(CACHE_BYTES / 1024, CACHE_BYTES as u64, SeekPointBytes))
    }

    /// Returns the known seek points within `range`, in ascending order.
    fn get(&self, range: &KeyRange) -> Vec<Bytes> {
        let mut points = self.0.get(range.from.as_ref()).unwrap_or_default();
        points.retain(|point| *point < range.until);
        points
    }

    fn insert(&self, range: &KeyRange, mut points: Vec<Bytes>) {
        points.dedup();
        self.0.insert(range.from.to_vec(), points.split_off(points.len().saturating_sub(CACHED_POINTS_MAX)));
    }
}

/// The measure of the memory that one range uses in [`SeekPoints`].
#[derive(Clone)]
struct SeekPointBytes;

impl Weighter<Vec<u8>, Vec<Bytes>> for SeekPointBytes {
    fn weight(&self, from: &Vec<u8>, points: &Vec<Bytes>) -> u64 {
        points.iter().map(Bytes::len).chain([from.len()]).map(|bytes| bytes as u64 + KEY_OVERHEAD_BYTES).sum()
    }
}

/// The [`WorkBudget`] on a shard's thread: at most 128 rows, or about a tenth of a millisecond.
const CACHED_WORK_BYTES: usize = 256 << 10;
/// The number of bytes that can be copied in the time of one step of an iterator.
const STEP_WORK_BYTES: usize = 2 << 10;
/// Number of overwritten or purged rows that one step on a shard's thread may pass.
const CACHED_SKIPS_MAX: u64 = 64;
/// Number of rows that a window may have beyond twice the page. Reading them costs less than a search.
const WINDOW_SPARE_ROWS: usize = 64;
/// Size at which a window takes no more rows: a few milliseconds of disk time.
const WINDOW_BYTES: usize = 4 << 20;
/// Capacity of the cache of seek points, which is enough for about 8,000 ranges.
const CACHE_BYTES: usize = 8 << 20;
/// Number of seek points cached per range. The last one serves the same page again, and the others the next pages.
const CACHED_POINTS_MAX: usize = 8;
/// Approximate memory for the handle and the allocations of a cached key.
const KEY_OVERHEAD_BYTES: u64 = 80;
