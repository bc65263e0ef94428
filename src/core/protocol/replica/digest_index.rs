//! The digest index: one small row per item, written in the same batch as the item.
//!
//! ```text
//!   item key   01 | key hash u64 | table 00 | key | sort key
//!   row key    0d | table 00 | key hash u64 | key | sort key
//!   row value  item hash u64 | record length u32 | has a value u8 | outline
//!   outline    of a tombstone: purge-at u64, and if it is linearizable: proposal kind u8 | proposer u64
//!              of a large item: the record without its values
//! ```
//!
//! An *outline* lets a listing pass an item without reading its record. It is optional, and a scrub writes none.
//!
//! Exchanges, Merkle tree builds and scans read only this index, so their cost does not depend on the size of the
//! values. The table comes first, so that a scan passes no rows of other tables. A Merkle leaf is therefore one range
//! of rows per table. Listings return item keys, sorted by [`index_order`].
//!
//! The index describes what was written, which may differ from what the disk still has. A scrub finds such differences:
//! I14 (digests match records).
//!
//! The reads are written against [`RowCursor`], so that RocksDB and the simulator run the same code.
//!
//! # Limitations
//!
//! A page of a scrub or an exchange seeks in every table of the partition, and its limits do not count those seeks.
//! With thousands of tables, they cost more than the rows.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{FileRow, ItemKey, ItemPage, KeyKind, Mutation, RANGE_ROWS_MAX, ScanMode, ScanPage, ScanRange};
use crate::merkle::{LeafSet, ListedItem, index_order};
use crate::register::{ProposalKind, ProposalSummary};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{ActorId, Hlc, PartitionId, TableOwner};
use crate::version::{Tombstone, without_values};

const HASH_BYTES: usize = 8;
/// The size of a row's value with the outline of a linearizable tombstone.
const VALUE_BYTES: usize = 8 + 4 + 1 + 17;
/// The size from which a record has its header in the index. The copy then adds about 1% to the bytes written.
pub(super) const OUTLINED_BYTES_MIN: usize = 16 * 1024;
/// The least ratio of the size of a record to that of its outline. Receipts can make a header larger.
const OUTLINE_RATIO_MIN: usize = 16;
/// The size of the buffers from which rows and listed keys are cut, enough for about a hundred of them.
const BUFFER_BYTES: usize = 4096;
/// The size of the keys at which a scan page takes no more than its limit, even if they are deleted.
const SCAN_KEY_BYTES: usize = 1024 * 1024;
/// Approximate limit on the keys that a scrub page holds in memory. Only keys far longer than their records reach it.
const SCRUB_KEY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Size of a scrub page's last record up to which the next one is read too. Large values would all be read twice.
const LOOK_AHEAD_BYTES_MAX: usize = 128 * 1024;
/// Maximum number of mismatches in a scrub page, which bounds the batch that corrects them.
const MISMATCHES_MAX: usize = 1_024;
/// The factor by which a scrub page of file rows covers more bytes than one of records, since few files are read.
const FILE_BYTES_FACTOR: u64 = 32;

/// An ordered cursor over a snapshot of one partition's rows.
///
/// A cursor that fails has no more rows. Its owner must check for that before it uses the result of a read.
pub trait RowCursor {
    /// Moves to the first row at or after `key`.
    fn seek(&mut self, key: &[u8]);
    /// Moves from the current row to the next.
    fn advance(&mut self);
    /// Returns the key and value of the current row, or `None` at the end.
    fn row(&self) -> Option<(&[u8], &[u8])>;
}

/// A [`RowCursor`] over rows in memory.
#[derive(Debug)]
pub struct MapCursor<'a> {
    rows: &'a BTreeMap<Bytes, Bytes>,
    current: Option<(&'a Bytes, &'a Bytes)>,
}

impl<'a> MapCursor<'a> {
    /// Creates a cursor that has no position yet.
    #[must_use]
    pub const fn new(rows: &'a BTreeMap<Bytes, Bytes>) -> Self {
        Self { rows, current: None }
    }

    fn first_from(&self, bound: Bound<&[u8]>) -> Option<(&'a Bytes, &'a Bytes)> {
        self.rows.range::<[u8], _>((bound, Bound::Unbounded)).next()
    }
}

impl RowCursor for MapCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.current = self.first_from(Bound::Included(key));
    }

    fn advance(&mut self) {
        self.current = self.current.and_then(|(key, _)| self.first_from(Bound::Excluded(key)));
    }

    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.current.map(|(key, value)| (&key[..], &value[..]))
    }
}

/// The encoder and decoder of digest index rows. Its results share buffers, which saves an allocation for each.
#[derive(Debug, Default)]
pub struct DigestCodec(BytesMut);

impl DigestCodec {
    /// Returns the mutation that writes the index row of `item` without an outline, or deletes it if `item` is absent.
    pub fn encode(&mut self, partition: PartitionId, item: &ListedItem) -> Mutation {
        self.encode_outlined(partition, item, &[])
    }

    /// Like [`Self::encode`], but adds the outline of `stored`, which is the row that `item` describes.
    pub fn encode_outlined(&mut self, partition: PartitionId, item: &ListedItem, stored: &[u8]) -> Mutation {
        self.reserve(item.key.len() + VALUE_BYTES);
        put_row_key(&item.key, &mut self.0);
        let key = self.0.split().freeze();
        let value = (!item.is_absent()).then(|| {
            self.0.put_u64(item.hash);
            self.0.put_u32(item.bytes);
            self.0.put_u8(item.live.into());
            self.put_outline(item, stored);
            self.0.split().freeze()
        });
        Mutation { partition, key, value }
    }

    fn put_outline(&mut self, item: &ListedItem, stored: &[u8]) {
        if item.live {
            if stored.len() >= OUTLINED_BYTES_MIN {
                let header = without_values(stored).filter(|header| header.len() <= stored.len() / OUTLINE_RATIO_MIN);
                self.0.put_slice(header.unwrap_or_default());
            }
        } else if let Some(tombstone) = Tombstone::of(stored) {
            self.0.put_u64(tombstone.purge_at.to_bits());
            if let Some(proposal) = tombstone.proposal {
                self.0.put_u8(proposal.kind as u8);
                self.0.put_u64(proposal.proposer.as_u64());
            }
        }
    }

    /// Decodes an index row. A missing or malformed value decodes as an absent item, which matches no record.
    pub fn decode(&mut self, key: DigestKey<'_>, value: &[u8]) -> ListedItem {
        self.reserve(HASH_BYTES + key.table_prefix.len() + key.suffix.len());
        key.put_item_key(&mut self.0);
        let key = self.0.split().freeze();
        match DigestValue::parse(value) {
            Some(DigestValue { hash, bytes, live, .. }) => ListedItem { key, hash, bytes, live },
            None => ListedItem::absent(key),
        }
    }

    fn reserve(&mut self, bytes: usize) {
        if self.0.capacity() < bytes {
            self.0.reserve(bytes.max(BUFFER_BYTES));
        }
    }
}

/// The parts of the value of a digest index row.
#[derive(Debug, Clone, Copy)]
pub(super) struct DigestValue<'a> {
    pub(super) hash: u64,
    pub(super) bytes: u32,
    pub(super) live: bool,
    /// The outline of a deleted item, if it has one.
    pub(super) tombstone: Option<Tombstone>,
    /// The outline of a live item, or empty if it has none.
    pub(super) header: &'a [u8],
}

impl<'a> DigestValue<'a> {
    /// Splits a value, or returns `None` if it is malformed.
    pub(super) fn parse(mut value: &'a [u8]) -> Option<Self> {
        let hash = value.try_get_u64().ok()?;
        let bytes = value.try_get_u32().ok()?;
        let live = value.try_get_u8().ok()? != 0;
        if live || value.is_empty() {
            return Some(Self { hash, bytes, live, tombstone: None, header: value });
        }
        let purge_at = Hlc::from_bits(value.try_get_u64().ok()?);
        let mut proposal = None;
        if let Ok(number) = value.try_get_u8() {
            let kinds = [ProposalKind::Open, ProposalKind::Recurring, ProposalKind::Sealed];
            let kind = kinds.into_iter().find(|kind| *kind as u8 == number)?;
            proposal = Some(ProposalSummary { proposer: ActorId::new(value.try_get_u64().ok()?), kind, purge_at });
        }
        let tombstone = Some(Tombstone { proposal, purge_at });
        value.is_empty().then_some(Self { hash, bytes, live, tombstone, header: &[] })
    }
}

/// The parts of the key of a digest index row.
#[derive(Debug, Clone, Copy)]
pub struct DigestKey<'a> {
    /// The prefix that all rows of the table share: the kind, the table name and its terminator.
    pub table_prefix: &'a [u8],
    /// The key hash.
    pub hash: u64,
    /// The escaped key and sort key.
    pub suffix: &'a [u8],
}

impl<'a> DigestKey<'a> {
    /// Splits a storage key, or returns `None` if it is not the key of an index row.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        if key.first() != Some(&(KeyKind::Digest as u8)) {
            return None;
        }
        let (table_prefix, rest) = key.split_at_checked(key.iter().position(|byte| *byte == 0)? + 1)?;
        let (hash, suffix) = rest.split_first_chunk()?;
        Some(Self { table_prefix, hash: u64::from_be_bytes(*hash), suffix })
    }

    /// Appends the key of the row's item to `out`.
    pub(super) fn put_item_key(self, out: &mut impl BufMut) {
        out.put_u8(KeyKind::Item as u8);
        out.put_u64(self.hash);
        out.put_slice(self.table_prefix.get(1..).unwrap_or_default());
        out.put_slice(self.suffix);
    }

    /// Returns a lower bound of this table's rows with the key hash `hash`.
    fn with_hash(self, hash: u64) -> Vec<u8> {
        [self.table_prefix, &hash.to_be_bytes()].concat()
    }

    /// Returns a lower bound of the rows of all later tables.
    fn next_table(self) -> Vec<u8> {
        let mut key = self.table_prefix.to_vec();
        key.pop();
        key.push(1);
        key
    }
}

fn put_row_key(item_key: &[u8], out: &mut impl BufMut) {
    let (table, _) = index_order(item_key);
    out.put_u8(KeyKind::Digest as u8);
    out.put_slice(table);
    out.put_u8(0);
    out.put_slice(item_key.get(1..=HASH_BYTES).unwrap_or_default());
    out.put_slice(item_key.get(1 + HASH_BYTES + table.len() + 1..).unwrap_or_default());
}

/// Converts `bound` to the order of the index. It is a bound of the item keys that have the table and hash of `first`.
pub(super) fn row_bound(first: &[u8], bound: &[u8]) -> Bytes {
    let prefix = first.get(..1 + HASH_BYTES + ItemKey::table_of(first).len() + 1).unwrap_or(first);
    let mut key = Vec::with_capacity(bound.len() + 1);
    put_row_key(prefix, &mut key);
    match bound.strip_prefix(prefix) {
        Some(suffix) => key.put_slice(suffix),
        // No escaped key starts with this many bytes of 0xff.
        None => key.put_bytes(u8::MAX, KEY_BYTES_MAX + 1),
    }
    key.into()
}

/// Returns a lower bound of the index rows that follow the row of `item_key`, or of all rows if it is empty.
fn row_key_after(item_key: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(item_key.len() + 1);
    put_row_key(item_key, &mut key);
    key.push(0);
    key
}

/// Returns the index row at the cursor, or `None` at the end of the index. Skips malformed keys, which name no item.
fn index_row(cursor: &mut impl RowCursor) -> Option<(DigestKey<'_>, &[u8])> {
    let is_malformed = |key: &[u8]| key.first() == Some(&(KeyKind::Digest as u8)) && DigestKey::parse(key).is_none();
    while cursor.row().is_some_and(|(key, _)| is_malformed(key)) {
        cursor.advance();
    }
    let (key, value) = cursor.row()?;
    Some((DigestKey::parse(key)?, value))
}

/// The parameters for listing one page of a partition's digest index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestRange {
    /// The partition to list.
    pub partition: PartitionId,
    /// The number of key hash bits that select a partition.
    pub partition_bits: u32,
    /// The Merkle leaves to list, or `None` for all.
    pub leaves: Option<LeafSet>,
    /// The item key after which to start, or empty to start at the first item.
    pub after: Bytes,
    /// The last item key to list, or empty for no bound.
    pub until: Bytes,
    /// The maximum number of items.
    pub limit: usize,
    /// The approximate limit on the total size of the keys in bytes.
    pub key_bytes: usize,
}

impl DigestRange {
    /// Selects up to `limit` items of any leaf that follow the item key `after`.
    #[must_use]
    pub const fn all(partition: PartitionId, after: Bytes, limit: usize) -> Self {
        Self { partition, partition_bits: 0, leaves: None, after, until: Bytes::new(), limit, key_bytes: usize::MAX }
    }

    /// Reads the page. Seeks over the other leaves, at most once per table and selected leaf.
    pub fn read(&self, cursor: &mut impl RowCursor) -> ItemPage {
        let mut page = ItemPage::default();
        let mut codec = DigestCodec::default();
        let mut bytes = 0;
        let until = (!self.until.is_empty()).then(|| index_order(&self.until));
        cursor.seek(&row_key_after(&self.after));
        while let Some((key, value)) = index_row(cursor) {
            let item = codec.decode(key, value);
            if until.is_some_and(|until| index_order(&item.key) > until) {
                break;
            }
            let next =
                self.leaves.as_ref().map_or(Some(key.hash), |leaves| leaves.next_hash(key.hash, self.partition_bits));
            if next != Some(key.hash) {
                let target = next.map_or_else(|| key.next_table(), |hash| key.with_hash(hash));
                cursor.seek(&target);
                continue;
            }
            if page.items.len() >= self.limit || bytes >= self.key_bytes {
                page.more = true;
                break;
            }
            bytes += item.key.len();
            page.items.push(item);
            cursor.advance();
        }
        page
    }
}

impl ScanRange {
    /// Selects up to `limit` keys, whether or not their items are deleted.
    #[must_use]
    pub const fn new(table: Bytes, after: Option<ItemKey>, limit: usize) -> Self {
        Self { table, after, limit, mode: ScanMode::AllKeys }
    }

    /// Returns the prefix of the index rows that the scan selects.
    #[must_use]
    pub fn prefix(&self) -> Vec<u8> {
        let terminator: &[u8] = if self.table.is_empty() { &[] } else { &[0] };
        [&[KeyKind::Digest as u8], &self.table[..], terminator].concat()
    }

    /// Returns a lower bound of the index rows of the page.
    #[must_use]
    pub fn first_row(&self) -> Vec<u8> {
        let after = self.after.as_ref().map_or_else(Vec::new, |key| row_key_after(key.as_bytes()));
        after.max(self.prefix())
    }

    /// Returns whether the scan lists `table`. A scan of all tables skips those that belong to the nodes, which a
    /// client can neither read nor restore.
    #[must_use]
    pub fn selects_table(&self, table: &[u8]) -> bool {
        if self.table.is_empty() { TableOwner::of(table) != TableOwner::Node } else { self.table == table }
    }

    /// Reads the page from the digest index.
    pub fn read(&self, cursor: &mut impl RowCursor) -> ScanPage {
        let mut page = ScanPage::default();
        let mut codec = DigestCodec::default();
        let prefix = self.prefix();
        let limit = self.limit.max(1);
        let mut rows_max = if self.mode == ScanMode::AllKeys { limit } else { limit.max(RANGE_ROWS_MAX) };
        let mut live_items = 0;
        let mut key_bytes = 0;
        cursor.seek(&self.first_row());
        while let Some((key, value)) = index_row(cursor).filter(|(key, _)| key.table_prefix.starts_with(&prefix)) {
            if self.table.is_empty() && matches!(key.table_prefix, [_, name @ .., 0] if !self.selects_table(name)) {
                let target = key.next_table();
                cursor.seek(&target);
                continue;
            }
            let rows = page.items.len() + page.omitted.count;
            if live_items >= limit || rows >= rows_max {
                page.more = true;
                break;
            }
            let tombstone = DigestValue::parse(value).and_then(|value| Some((value.hash, value.tombstone?)));
            // The last row is always listed, because its key is the cursor.
            if rows + 1 < rows_max
                && let Some((hash, tombstone)) = tombstone
                && let Some(horizon) = self.mode.omits(tombstone)
            {
                page.omitted.add(hash, tombstone, horizon);
            } else {
                let item = codec.decode(key, value);
                live_items += usize::from(item.live || item.is_absent());
                key_bytes += item.key.len();
                page.items.push(item);
                page.tombstones.extend(tombstone);
                if key_bytes >= SCAN_KEY_BYTES {
                    rows_max = limit;
                }
            }
            cursor.advance();
        }
        page
    }
}

impl ScanMode {
    /// Returns the purge horizon if a page omits `tombstone`.
    fn omits(self, tombstone: Tombstone) -> Option<Hlc> {
        match self {
            Self::AllKeys => None,
            Self::Detailed { horizon } => tombstone.is_purgeable(horizon).then_some(horizon),
            Self::Summarized { horizon } => Some(horizon),
        }
    }
}

/// The parameters for comparing one page of a partition's records with their index rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubRange {
    /// The partition to scrub.
    pub partition: PartitionId,
    /// The item key after which to start, or empty to start at the first item.
    pub after: Bytes,
    /// The total record size in bytes at which the page ends.
    pub bytes: u64,
}

/// The result of comparing a page of records with their index rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScrubPage {
    /// The items whose index rows do not match, as their records describe them. A lost record is listed as absent.
    pub mismatches: Vec<ListedItem>,
    /// The total size in bytes of the records that the scrub has now passed.
    pub bytes: u64,
    /// The item key after which to continue, or `None` at the end of the partition. A page with too many mismatches
    /// does not advance, and is read again when those are corrected.
    pub next: Option<Bytes>,
    /// The key and value of each file row in the page, including corrupt ones.
    pub file_rows: Vec<(Bytes, Bytes)>,
    /// Whether an item after the page may have the key hash of `next`.
    pub splits_hash: bool,
}

impl ScrubRange {
    /// Reads a page of records, and then each table's index rows for the same range of item keys. Both come from one
    /// snapshot, so a concurrent write cannot cause a mismatch.
    pub fn read(&self, cursor: &mut impl RowCursor) -> ScrubPage {
        let mut page = ScrubPage::default();
        let mut records = BTreeMap::new();
        let mut key_bytes = 0;
        let mut cost = 0;
        cursor.seek(&[&self.after[..], &[0]].concat().max(vec![KeyKind::Item as u8]));
        while let Some((key, record)) = cursor.row().filter(|(key, _)| key.first() == Some(&(KeyKind::Item as u8))) {
            let key = Bytes::copy_from_slice(key);
            let item = ListedItem::of(key.clone(), record);
            page.bytes += u64::from(item.bytes);
            cost += (record.len() as u64).max(u64::from(item.bytes) / FILE_BYTES_FACTOR);
            records.insert(key.clone(), item);
            if FileRow::is_row(record) {
                page.file_rows.push((key.clone(), Bytes::copy_from_slice(record)));
            }
            key_bytes += key.len();
            if cost >= self.bytes || key_bytes >= SCRUB_KEY_BYTES_MAX {
                // Files are removed on this evidence, so it must come from the records. The index may lack a row.
                page.splits_hash = record.len() > LOOK_AHEAD_BYTES_MAX || {
                    cursor.advance();
                    cursor.row().is_some_and(|(next, _)| next.get(..=HASH_BYTES) == key.get(..=HASH_BYTES))
                };
                page.next = Some(key);
                break;
            }
            cursor.advance();
        }
        let mut codec = DigestCodec::default();
        cursor.seek(&[KeyKind::Digest as u8]);
        while let Some((key, value)) = index_row(cursor)
            && page.mismatches.len() < MISMATCHES_MAX
        {
            let row = codec.decode(key, value);
            if row.key <= self.after {
                let target = self.first_row_in_table(key, &row.key);
                cursor.seek(&target);
            } else if page.next.as_ref().is_some_and(|last| row.key > last) {
                let target = key.next_table();
                cursor.seek(&target);
            } else {
                match records.remove(&row.key) {
                    Some(record) if record == row => {}
                    record => page.mismatches.push(record.unwrap_or_else(|| ListedItem::absent(row.key))),
                }
                cursor.advance();
            }
        }
        page.mismatches.extend(records.into_values().take(MISMATCHES_MAX - page.mismatches.len()));
        if page.mismatches.len() == MISMATCHES_MAX {
            (page.bytes, page.next) = (0, Some(self.after.clone()));
        }
        page
    }

    /// Returns a lower bound of the rows that follow `after` in the table of `row`, which itself does not follow it.
    fn first_row_in_table(&self, row: DigestKey<'_>, item_key: &[u8]) -> Vec<u8> {
        let hash = self.after.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_be_bytes(*hash));
        if row.hash < hash {
            row.with_hash(hash)
        } else if index_order(item_key).0 == index_order(&self.after).0 {
            row_key_after(&self.after)
        } else {
            // The key hashes of two tables collide.
            row_key_after(item_key)
        }
    }
}

#[cfg(test)]
mod tests;
