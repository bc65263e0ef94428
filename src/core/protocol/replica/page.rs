//! A page of the items that share one key.
//!
//! ```text
//!   bytes   length | key | record | length | key | record | ..     (the input of the item hash)
//!   spans   the offsets and hash of each item
//! ```
//!
//! A page uses only two buffers, because a read pool thread allocates it and a shard frees it. With a buffer per key
//! and record, freeing memory across threads cost more than the read itself.
//!
//! # Records and the digest index
//!
//! The digest index has the items of a key in the same order, with their hashes and outlines. A read switches to it
//! where the records are unwanted: in a long series of tombstones, or after a large value that the page does not need.
//! It switches back at the first item that the index does not describe well enough.

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::{BufMut, Bytes};

use super::digest_index::{DigestValue, OUTLINED_BYTES_MIN, row_bound};
use super::key::group_end;
use super::{DigestKey, FileRow, KeyRange, RANGE_ROWS_MAX, RangeContents};
use crate::merkle::{encode_and_hash_item, item_hash};
use crate::types::WallTime;
use crate::version::{Tombstone, has_no_live_value, without_values};

/// The number of consecutive tombstones after which a read switches to the index. Two seeks cost about as much.
const TOMBSTONES_BEFORE_INDEX: usize = 256;
/// The size from which a record costs more to read than a seek in the index, because it is in a blob file.
const LARGE_RECORD_BYTES: usize = 4096;
/// The size from which a page of headers drops a record's values. Smaller records are decoded faster as a whole.
const TRIMMED_BYTES_MIN: usize = 1024;
/// The number of times that one page may switch to the index, which bounds its seeks.
const SWITCHES_MAX: usize = 16;
/// The size of the records at which a page ends even if it has not kept them: a few milliseconds of disk time.
const READ_BYTES_MAX: usize = 16 << 20;

/// A borrowed item in a page of a range read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeRow<'a> {
    /// The item's storage key.
    pub key: &'a [u8],
    /// The [`item_hash`](crate::merkle::item_hash) of the key and record.
    pub hash: u64,
    /// The item record or file row, or empty if only hashes were requested or the row has a `tombstone`.
    pub record: &'a [u8],
    /// Whether `record` lacks its values.
    pub is_header: bool,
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
    /// Whether another owner can compute the hashes of these items faster from its digest index.
    pub suits_index: bool,
}

/// The offsets and hash of one item in the buffer that holds a page of range read results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RowSpan {
    start: usize,
    key_end: usize,
    end: usize,
    hash: u64,
    is_header: bool,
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
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = RangeRow<'_>> + ExactSizeIterator {
        self.spans.iter().map(|span| self.row(span))
    }

    fn row(&self, span: &RowSpan) -> RangeRow<'_> {
        let slice = |from: usize, to: usize| self.bytes.get(from..to).unwrap_or_default();
        let key = slice(span.start + LENGTH_BYTES, span.key_end);
        let RowSpan { hash, is_header, tombstone, .. } = *span;
        RangeRow { key, hash, record: slice(span.key_end, span.end), is_header, tombstone }
    }

    fn push(&mut self, RangeRow { key, hash, record, is_header, tombstone }: RangeRow<'_>) {
        let start = self.bytes.len();
        self.bytes.put_u64(key.len() as u64);
        self.bytes.put_slice(key);
        let key_end = self.bytes.len();
        self.bytes.put_slice(record);
        self.spans.push(RowSpan { start, key_end, end: self.bytes.len(), hash, is_header, tombstone });
    }

    /// Appends an item with the part of its record that `contents` needs, and returns the size of that part.
    fn push_record(&mut self, key: &[u8], record: &[u8], contents: RangeContents) -> usize {
        let tombstone = Tombstone::of(record);
        let kept = match contents {
            _ if tombstone.is_some() => &[],
            RangeContents::Hashes => &[],
            RangeContents::Headers if record.len() >= TRIMMED_BYTES_MIN => without_values(record).unwrap_or(record),
            RangeContents::Headers | RangeContents::Records => record,
        };
        let is_header = !kept.is_empty() && kept.len() < record.len();
        let file_hash = FileRow::decode(key, record).map(|row| row.digest().hash);
        if record.len() - kept.len() >= LARGE_RECORD_BYTES {
            let hash = file_hash.unwrap_or_else(|| item_hash(key, record));
            self.push(RangeRow { key, hash, record: kept, is_header, tombstone });
        } else {
            let start = self.bytes.len();
            let hash = encode_and_hash_item(key, record, &mut self.bytes);
            let hash = file_hash.unwrap_or(hash);
            let key_end = start + LENGTH_BYTES + key.len();
            self.bytes.truncate(key_end + kept.len());
            self.spans.push(RowSpan { start, key_end, end: self.bytes.len(), hash, is_header, tombstone });
        }
        kept.len()
    }
}

/// The move that a reader makes after it has passed a row to a [`PageBuilder`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PageStep {
    /// The builder needs the next row.
    Next,
    /// The builder needs the first row at or after this key. Only an ascending read seeks.
    Seek(Bytes),
    /// The builder needs no more of these rows.
    Stop,
}

/// A builder that collects the rows of a range read into one page, within the item, row and byte limits.
#[derive(Debug)]
pub struct PageBuilder {
    /// The item keys that were unread at the last switch between records and index.
    range: KeyRange,
    page: RangePage,
    live_items: usize,
    kept_bytes: usize,
    read_bytes: usize,
    /// The number of tombstones at the end of the page.
    last_tombstones: usize,
    switches: usize,
    /// The buffer for the item key of an index row.
    item_key: Vec<u8>,
}

impl PageBuilder {
    /// Takes the next stored row. The byte limit never excludes the first one, and does not apply to tombstones.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> PageStep {
        let range = &self.range;
        let rows = self.page.len();
        let has_enough_bytes = rows > 0 && self.kept_bytes >= range.bytes || self.read_bytes >= READ_BYTES_MAX;
        if self.live_items >= range.limit || rows >= RANGE_ROWS_MAX || has_enough_bytes {
            self.page.more = true;
            return PageStep::Stop;
        }
        if rows == 0 {
            self.page.bytes.reserve(INITIAL_CAPACITY);
        }
        if range.uses_index { self.push_index_row(key, value) } else { self.push_record(key, value) }
    }

    fn push_record(&mut self, key: &[u8], record: &[u8]) -> PageStep {
        let kept_bytes = self.page.push_record(key, record, self.range.contents);
        self.count(kept_bytes, record);
        self.read_bytes += record.len();
        self.page.suits_index |= record.len() >= LARGE_RECORD_BYTES;
        let is_tombstone = self.page.spans.last().is_some_and(|span| span.tombstone.is_some());
        self.last_tombstones = if is_tombstone { self.last_tombstones + 1 } else { 0 };
        let is_unwanted = match self.range.contents {
            _ if is_tombstone => self.last_tombstones >= TOMBSTONES_BEFORE_INDEX,
            RangeContents::Records => false,
            RangeContents::Headers => record.len() >= OUTLINED_BYTES_MIN,
            RangeContents::Hashes => record.len() >= LARGE_RECORD_BYTES,
        };
        let target = self.range.seek_target(key, record);
        if !is_unwanted || self.switches == SWITCHES_MAX {
            return target.map_or(PageStep::Next, PageStep::Seek);
        }
        self.switches += 1;
        self.page.suits_index = true;
        match self.range.reverse {
            true => self.switch(Bytes::copy_from_slice(key)),
            false => self.switch(target.unwrap_or_else(|| [key, &[0]].concat().into())),
        }
    }

    fn push_index_row(&mut self, key: &[u8], value: &[u8]) -> PageStep {
        let Some(key) = DigestKey::parse(key) else { return PageStep::Next };
        self.item_key.clear();
        key.put_item_key(&mut self.item_key);
        let key = self.item_key.as_slice();
        let contents = self.range.contents;
        let is_sufficient = |row: &DigestValue<'_>| match contents {
            RangeContents::Records => row.tombstone.is_some(),
            RangeContents::Headers => row.tombstone.is_some() || !row.header.is_empty(),
            RangeContents::Hashes => true,
        };
        let Some(DigestValue { hash, bytes, live, tombstone, header }) =
            DigestValue::parse(value).filter(is_sufficient)
        else {
            let suffix: &[u8] = if self.range.reverse { &[0] } else { &[] };
            return self.switch([key, suffix].concat().into());
        };
        let record = if contents == RangeContents::Headers { header } else { &[] };
        self.page.push(RangeRow { key, hash, record, is_header: !record.is_empty(), tombstone });
        self.page.suits_index |= bytes as usize >= LARGE_RECORD_BYTES || self.page.len() > TOMBSTONES_BEFORE_INDEX;
        let target = if live { self.range.group_end(key).map(|end| row_bound(key, &end)) } else { None };
        self.count(record.len(), record);
        target.map_or(PageStep::Next, PageStep::Seek)
    }

    /// Counts a row toward the limits, if the page has kept a part of its `record`.
    fn count(&mut self, kept_bytes: usize, record: &[u8]) {
        if kept_bytes > 0 {
            self.live_items += usize::from(!has_no_live_value(record, self.range.now));
            self.kept_bytes += kept_bytes;
        }
    }

    /// Continues in the other kind of rows, with `bound` at the near end of the range.
    fn switch(&mut self, bound: Bytes) -> PageStep {
        *(if self.range.reverse { &mut self.range.until } else { &mut self.range.from }) = bound;
        self.range.uses_index = !self.range.uses_index;
        self.last_tombstones = 0;
        PageStep::Stop
    }

    /// Returns the number of rows collected so far.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.page.len()
    }
}

impl KeyRange {
    /// Returns the end of the row's group if the row has a value, in which case the read continues there.
    ///
    /// An expired value counts too, so that replicas with equal rows skip the same keys regardless of their clocks.
    #[must_use]
    pub fn seek_target(&self, key: &[u8], record: &[u8]) -> Option<Bytes> {
        self.grouping.as_ref()?;
        if has_no_live_value(record, WallTime::from_millis(0)) { None } else { self.group_end(key) }
    }

    fn group_end(&self, key: &[u8]) -> Option<Bytes> {
        if self.reverse { None } else { group_end(key, self.grouping.as_ref()?) }
    }

    /// Reads a page. `read_rows` passes the stored rows within the bounds of its first argument to the builder, in the
    /// direction of the range. With `uses_index`, those bounds are keys of the digest index.
    pub fn read<E>(&self, mut read_rows: impl FnMut(&Self, &mut PageBuilder) -> Result<(), E>) -> Result<RangePage, E> {
        let mut builder = PageBuilder {
            range: self.clone(),
            page: RangePage::default(),
            live_items: 0,
            kept_bytes: 0,
            read_bytes: 0,
            last_tombstones: 0,
            switches: 0,
            item_key: Vec::new(),
        };
        while builder.range.from < builder.range.until {
            let mut rows = builder.range.clone();
            if rows.uses_index {
                rows.from = row_bound(&self.from, &rows.from);
                rows.until = row_bound(&self.from, &rows.until);
            }
            if rows.from < rows.until {
                read_rows(&rows, &mut builder)?;
            }
            if builder.range.uses_index == rows.uses_index {
                break;
            }
        }
        Ok(builder.page)
    }

    /// Reads a page from an in-memory disk, which has all rows of the partition.
    #[must_use]
    pub fn page_of(&self, disk: &BTreeMap<Bytes, Bytes>) -> RangePage {
        let Ok(page) = self.read::<Infallible>(|range, builder| {
            let mut rows = disk.range(range.from.clone()..range.until.clone());
            let mut target = Bytes::new();
            while let Some((key, value)) =
                if self.reverse { rows.next_back() } else { rows.find(|row| *row.0 >= target) }
            {
                match builder.push(key, value) {
                    PageStep::Next => {}
                    PageStep::Seek(key) => target = key,
                    PageStep::Stop => break,
                }
            }
            Ok(())
        });
        page
    }
}
