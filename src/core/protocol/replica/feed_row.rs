//! The rows of a feed log, in which a shard lists the items that it has stored.
//!
//! ```text
//!   key     11 | shard u16 | sequence u64
//!   row     boot ID u64 | time u64 | offset u64 | shards u16 | is beginning u8 | entry* | checksum u32
//!   entry   name len u16 | name | state u8 (0 unknown, 1 dots, 2 revision) | count u16 and dot u128*, or revision u64
//!   name    table 00 | esc(key) 00 00 | esc(sort key) 00 00
//! ```
//!
//! A name is the end of an [`ItemKey`], so a write copies it and a poll compares it without decoding it. The checksum
//! is seeded with the sequence number.

use core::ops::Range;
use std::borrow::Cow;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::key::{escape, unescape};
use super::{ItemKey, KeyKind};
use crate::register::Revision;
use crate::types::TableName;
use crate::version::{Dot, Version};
use crate::wire::{LogEntry, LogPosition, LogTime, LoggedState};

const KEY_BYTES: usize = 1 + 2 + 8;
const HEADER_BYTES: usize = 8 + 8 + 8 + 2 + 1;
const CHECKSUM_BYTES: usize = 4;

/// The place of a row among the feed logs of a node. The order is that of the storage keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedRowId {
    /// The shard that has written the row.
    pub shard: u16,
    /// The number of the row in that shard's log.
    pub sequence: u64,
}

impl FeedRowId {
    /// Returns the storage key.
    #[must_use]
    pub fn to_key(self) -> [u8; KEY_BYTES] {
        let mut key = [0; KEY_BYTES];
        let mut rest = key.as_mut_slice();
        rest.put_u8(KeyKind::FeedRow as u8);
        rest.put_u16(self.shard);
        rest.put_u64(self.sequence);
        key
    }

    /// Decodes a storage key, or returns `None` if it is not that of a feed row.
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<Self> {
        if key.len() != KEY_BYTES {
            return None;
        }
        let mut rest = key.strip_prefix(&[KeyKind::FeedRow as u8])?;
        Some(Self { shard: rest.get_u16(), sequence: rest.get_u64() })
    }
}

/// An encoded row as the storage holds it. It has not been verified.
pub type StoredFeedRow = (FeedRowId, Bytes);

/// The changes that one batch makes to the feed logs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FeedWrites {
    /// The rows to delete, before any are added. No range is empty.
    pub deleted: Vec<Range<FeedRowId>>,
    /// The total size of the deleted rows as far as it is known. The storage engine schedules compactions by it.
    pub deleted_bytes: u64,
    /// The rows to add.
    pub rows: Vec<StoredFeedRow>,
}

impl FeedWrites {
    /// Returns whether there are no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.deleted.is_empty() && self.rows.is_empty()
    }
}

/// A search for one row among the feed logs of all shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedSeek {
    /// The first row with this ID or a higher one.
    AtOrAfter(FeedRowId),
    /// The last row with this ID or a lower one.
    AtOrBefore(FeedRowId),
}

/// The parameters for reading one page of a feed log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedRange {
    /// The rows to read. The range is not empty.
    pub rows: Range<FeedRowId>,
    /// The total size of the rows at which the page ends. It has two rows regardless of their size.
    pub bytes: usize,
}

impl FeedRange {
    /// Returns the page of `rows`, which must be the stored rows in the range.
    pub fn page_of(&self, rows: impl Iterator<Item = StoredFeedRow>) -> Vec<StoredFeedRow> {
        let mut page = Vec::new();
        let mut bytes = 0;
        for row in rows {
            bytes += row.1.len();
            page.push(row);
            if bytes >= self.bytes && page.len() >= 2 {
                break;
            }
        }
        page
    }
}

/// The fields of a row other than its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedRowHeader {
    /// The process that has written the row, and the row's number.
    pub position: LogPosition,
    /// The time at which the row was written.
    pub time: LogTime,
    /// The total [`FeedRow::stored_bytes`] of all earlier rows, including trimmed ones.
    pub offset: u64,
    /// The node's number of shards.
    pub shards: u16,
    /// Whether the node has acknowledged nothing before this row.
    pub is_beginning: bool,
}

/// A verified row of a feed log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedRow {
    header: FeedRowHeader,
    record: Bytes,
}

impl FeedRow {
    /// Creates a row. `entries` must be the output of [`FeedState::encode_entry`].
    #[must_use]
    pub fn new(header: FeedRowHeader, entries: &[u8]) -> Self {
        let mut record = Vec::with_capacity(HEADER_BYTES + entries.len() + CHECKSUM_BYTES);
        record.put_u64(header.position.boot);
        record.put_u64(header.time.as_millis());
        record.put_u64(header.offset);
        record.put_u16(header.shards);
        record.put_u8(header.is_beginning.into());
        record.put_slice(entries);
        record.extend(checksum(header.position.sequence, &record));
        Self { header, record: record.into() }
    }

    /// Decodes and verifies a stored row. Returns `None` if it is corrupt.
    #[must_use]
    pub fn decode((id, record): StoredFeedRow) -> Option<Self> {
        let (mut rest, found) = record.split_last_chunk()?;
        if *found != checksum(id.sequence, rest) || rest.len() < HEADER_BYTES {
            return None;
        }
        let header = FeedRowHeader {
            position: LogPosition { boot: rest.get_u64(), sequence: id.sequence },
            time: LogTime::from_millis(rest.get_u64()),
            offset: rest.get_u64(),
            shards: rest.get_u16(),
            is_beginning: Some(rest.get_u8()).filter(|flag| *flag <= 1)? == 1,
        };
        while !rest.is_empty() {
            FeedEntry::split_off(&mut rest)?.keys()?;
        }
        Some(Self { header, record })
    }

    /// Returns the fields other than the entries.
    #[must_use]
    pub const fn header(&self) -> &FeedRowHeader {
        &self.header
    }

    /// Returns the encoded row.
    #[must_use]
    pub const fn record(&self) -> &Bytes {
        &self.record
    }

    /// Returns the size of the row and its key.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        (KEY_BYTES + self.record.len()) as u64
    }

    /// Returns the entries in the order in which they were logged.
    pub fn entries(&self) -> impl Iterator<Item = FeedEntry<'_>> {
        let mut rest = &self.record[HEADER_BYTES..self.record.len() - CHECKSUM_BYTES];
        core::iter::from_fn(move || FeedEntry::split_off(&mut rest))
    }
}

fn checksum(sequence: u64, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [.., a, b, c, d] = xxh3_64_with_seed(bytes, sequence).to_be_bytes();
    [a, b, c, d]
}

/// A [`LoggedState`] that borrows from the item.
#[derive(Debug, Clone, Copy)]
pub enum FeedState<'a> {
    /// See [`LoggedState::Unknown`].
    Unknown,
    /// The versions whose dots make a [`LoggedState::Dots`].
    Versions(&'a [Version]),
    /// See [`LoggedState::Revision`].
    Revision(Revision),
}

impl FeedState<'_> {
    /// Appends the entry for this state of the item at `key`, which must not be the key of a hint.
    pub fn encode_entry(self, key: &ItemKey, out: &mut Vec<u8>) {
        let name = &key.as_bytes()[1 + size_of::<u64>()..];
        out.put_u16(u16::try_from(name.len()).expect("key limits keep the length within a u16"));
        out.put_slice(name);
        match self {
            Self::Unknown => out.put_u8(0),
            Self::Versions(versions) => {
                out.put_u8(1);
                out.put_u16(u16::try_from(versions.len()).expect("a record counts its versions in a u16"));
                for version in versions {
                    out.put_u128(version.dot.to_bits());
                }
            }
            Self::Revision(revision) => {
                out.put_u8(2);
                out.put_u64(revision.as_u64());
            }
        }
    }
}

/// An entry of a [`FeedRow`].
#[derive(Debug, Clone, Copy)]
pub struct FeedEntry<'a> {
    name: &'a [u8],
    tag: u8,
    state: &'a [u8],
}

impl<'a> FeedEntry<'a> {
    fn split_off(rest: &mut &'a [u8]) -> Option<Self> {
        let length = usize::from(rest.try_get_u16().ok()?);
        let name = rest.split_off(..length)?;
        let tag = rest.try_get_u8().ok()?;
        let length = match tag {
            0 => 0,
            1 => usize::from(rest.try_get_u16().ok()?) * size_of::<u128>(),
            2 => size_of::<u64>(),
            _ => return None,
        };
        Some(Self { name, tag, state: rest.split_off(..length)? })
    }

    /// Returns the bytes with which the [names](Self::name) in `table` start if their keys start with `prefix`.
    #[must_use]
    pub fn name_prefix(table: &TableName, prefix: &[u8]) -> Bytes {
        let mut out = [table.as_bytes().as_ref(), &[0]].concat();
        escape(prefix, &mut out);
        out.truncate(out.len() - 2);
        out.into()
    }

    /// Returns the encoded table, key and sort key.
    #[must_use]
    pub const fn name(self) -> &'a [u8] {
        self.name
    }

    /// Returns the approximate size of the entry in a reply.
    #[must_use]
    pub const fn encoded_bytes(self) -> usize {
        self.name.len() + self.state.len() + size_of::<u64>()
    }

    fn keys(self) -> Option<[Cow<'a, [u8]>; 2]> {
        let (key, rest) = unescape(self.name.splitn(2, |byte| *byte == 0).nth(1)?)?;
        let (sort, rest) = unescape(rest)?;
        rest.is_empty().then_some([key, sort])
    }

    /// Returns the entry as a reply has it. `time` is that of its row.
    #[must_use]
    pub fn to_log_entry(mut self, time: LogTime) -> LogEntry {
        let [key, sort] = self.keys().expect("the row is verified").map(|bytes| Bytes::from(bytes.into_owned()));
        let state = match self.tag {
            0 => LoggedState::Unknown,
            1 => {
                LoggedState::Dots(core::iter::from_fn(|| self.state.try_get_u128().ok()).map(Dot::from_bits).collect())
            }
            _ => LoggedState::Revision(Revision::new(self.state.get_u64())),
        };
        LogEntry { key, sort, time, state }
    }
}
