//! A page of the items that share one key.
//!
//! ```text
//!   bytes   length | key | record | length | key | record | ..     (the input of the item hash)
//!   spans   the offsets and hash of each item
//! ```
//!
//! A page uses only two buffers, because a read pool thread allocates it and a shard frees it. With a buffer per key
//! and record, freeing memory across threads cost more than the read itself.

use bytes::Bytes;

use super::key::group_end;
use super::{FileRow, KeyRange, RANGE_ROWS_MAX};
use crate::merkle::encode_and_hash_item;
use crate::types::WallTime;
use crate::version::{Tombstone, has_no_live_value};

/// A borrowed item in a page of a range read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeRow<'a> {
    /// The item's storage key.
    pub key: &'a [u8],
    /// The [`item_hash`](crate::merkle::item_hash) of the key and record.
    pub hash: u64,
    /// The item record or file row, or empty if only hashes were requested or the row has a `tombstone`.
    pub record: &'a [u8],
    /// The summary that replaces the record of a deleted item.
    pub tombstone: Option<Tombstone>,
}

/// One page of the result of a range read: stored items that share a partition key, in the requested sort key order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangePage {
    bytes: Vec<u8>,
    spans: Vec<RowSpan>,
    /// Whether more items follow this page.
    pub more: bool,
}

/// The offsets and hash of one item in the buffer that holds a page of range read results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RowSpan {
    start: usize,
    key_end: usize,
    end: usize,
    hash: u64,
    tombstone: Option<Tombstone>,
}

/// The initial buffer size for a page of range read results, enough for a hundred small items. Growing from zero would
/// reallocate about a dozen times.
const INITIAL_CAPACITY: usize = 32 * 1024;
/// The size of the length prefix of each key in a page's buffer.
const LENGTH_BYTES: usize = 8;

impl RangePage {
    /// Returns the number of items in the page.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns whether the page has no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the size of the page's data in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Iterates over the items in the page.
    #[must_use]
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = RangeRow<'_>> + ExactSizeIterator {
        self.spans.iter().map(|span| self.row(span))
    }

    fn row(&self, span: &RowSpan) -> RangeRow<'_> {
        let slice = |from: usize, to: usize| self.bytes.get(from..to).unwrap_or_default();
        let key = slice(span.start + LENGTH_BYTES, span.key_end);
        RangeRow { key, hash: span.hash, record: slice(span.key_end, span.end), tombstone: span.tombstone }
    }

    /// Appends an item to the page. With `only_hash`, or for a tombstone, its record is hashed but not kept.
    pub fn push(&mut self, key: &[u8], record: &[u8], only_hash: bool) {
        if self.spans.is_empty() {
            self.bytes.reserve(INITIAL_CAPACITY);
        }
        let start = self.bytes.len();
        let hash = encode_and_hash_item(key, record, &mut self.bytes);
        let hash = FileRow::decode(key, record).map_or(hash, |row| row.digest().hash);
        let key_end = start + LENGTH_BYTES + key.len();
        let tombstone = Tombstone::of(record);
        if only_hash || tombstone.is_some() {
            self.bytes.truncate(key_end);
        }
        self.spans.push(RowSpan { start, key_end, end: self.bytes.len(), hash, tombstone });
    }
}

/// A builder that collects the rows of a range read into one page, within the item, row and byte limits.
#[derive(Debug)]
pub struct PageBuilder<'a> {
    range: &'a KeyRange,
    page: RangePage,
    live_items: usize,
    record_bytes: usize,
}

impl<'a> PageBuilder<'a> {
    /// Creates a builder with an empty page.
    #[must_use]
    pub fn new(range: &'a KeyRange) -> Self {
        Self { range, page: RangePage::default(), live_items: 0, record_bytes: 0 }
    }

    /// Appends a row. If the page is full, records that more rows follow and returns `false`. The byte limit never
    /// excludes the first row, and only the row limit applies to tombstones and to a page of hashes.
    pub fn try_push(&mut self, key: &[u8], record: &[u8]) -> bool {
        let range = self.range;
        let rows = self.page.len();
        if self.live_items >= range.limit || rows >= RANGE_ROWS_MAX || rows > 0 && self.record_bytes >= range.bytes {
            self.page.more = true;
            return false;
        }
        self.page.push(key, record, range.only_hashes);
        if !range.only_hashes && self.page.spans.last().is_some_and(|span| span.tombstone.is_none()) {
            self.live_items += usize::from(!has_no_live_value(record, range.now));
            self.record_bytes += record.len();
        }
        true
    }

    /// Returns the number of rows collected so far.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.page.len()
    }

    /// Returns the collected page.
    #[must_use]
    pub fn finish(self) -> RangePage {
        self.page
    }
}

impl KeyRange {
    /// Returns the end of the row's group if the row has a value, in which case the read continues there.
    ///
    /// An expired value counts too, so that replicas with equal rows skip the same keys regardless of their clocks.
    #[must_use]
    pub fn seek_target(&self, key: &[u8], record: &[u8]) -> Option<Bytes> {
        let grouping = self.grouping.as_ref()?;
        if self.reverse || has_no_live_value(record, WallTime::from_millis(0)) {
            None
        } else {
            group_end(key, grouping)
        }
    }

    /// Reads a page from an in-memory disk. `rows` has all keys and records within the bounds, in ascending order.
    pub fn page_of<'a>(&self, mut rows: impl DoubleEndedIterator<Item = (&'a Bytes, &'a Bytes)>) -> RangePage {
        let mut builder = PageBuilder::new(self);
        let mut target = Bytes::new();
        while let Some((key, record)) = if self.reverse { rows.next_back() } else { rows.find(|row| *row.0 >= target) }
            && builder.try_push(key, record)
        {
            target = self.seek_target(key, record).unwrap_or_default();
        }
        builder.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merkle::item_hash;

    #[test]
    fn rows_keep_their_hashes_with_or_without_records() {
        let mut page = RangePage::default();
        for number in 0..200_u8 {
            page.push(&[number], &vec![number; number.into()], number % 3 == 0);
        }
        for (row, number) in page.rows().zip(0..200_u8) {
            let record = vec![number; number.into()];
            assert_eq!((row.key, row.hash), (&[number][..], item_hash(&[number], &record)));
            assert_eq!(row.record, if number % 3 == 0 { &[][..] } else { &record });
        }
        assert_eq!(page.len(), 200);
    }
}
