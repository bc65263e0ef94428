//! The digest index rows that a partition's memtables may hold, by table.
//!
//! Iterating over a hash memtable in order means sorting all of its entries (see `tuning`). A scan would then pay for
//! every recent write of every table, several times over for a deleted item. Keeping each table's rows in one sorted
//! bucket would instead cost every write a skip list insert.
//!
//! A partition therefore remembers the first [`BUCKETS_MAX`] memtable buckets that each table writes, and a scan seeks
//! to them. The rows in any further bucket are appended to a buffer of *copies*, which a scan sorts and merges with the
//! table files. Memtables are empty when the store opens. A flush makes a table with copies start over.
//!
//! # Limitations
//!
//! A table whose copies exceed [`COPIES_BYTES_MAX`] or the node's [`CopyBudget`] has none until the next flush. Its
//! scans then sort the memtable, as they do during a flush and in a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use quorate_protocol::replica::{DigestKey, Mutation, RowCursor};

/// Maximum number of buckets remembered per table and partition. A seek costs as much as merging twenty copies.
const BUCKETS_MAX: usize = 64;
/// Maximum number of tables whose buckets a partition remembers, which takes up to 150 KiB.
const TABLES_MAX: usize = 256;
/// Maximum size of one table's copies in a partition. The shard waits while a scan sorts them, for a few milliseconds.
const COPIES_BYTES_MAX: usize = 1 << 20;

/// The number of bytes that the copies of all partitions may still take.
#[derive(Debug, Clone)]
pub(crate) struct CopyBudget(Arc<AtomicUsize>);

impl CopyBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }
}

/// The record of the index rows that one partition has written.
#[derive(Debug, Default)]
pub(crate) struct WrittenRows(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    by_prefix: BTreeMap<Vec<u8>, TableRows>,
    /// The number of flushes that were requested.
    flushes: u64,
    /// Whether the active memtable may have rows whose copies were dropped for a flush.
    awaits_flush: bool,
}

#[derive(Debug, Default)]
struct TableRows {
    /// The sorted key hashes of the remembered buckets.
    buckets: Vec<u64>,
    copies: Option<Copies>,
    /// Whether the copies were dropped because they exceeded the budget.
    is_over_budget: bool,
    /// Whether the table has ever had copies. Its buckets and copies then cover only the rows since the last flush.
    has_overflowed: bool,
}

/// The places in which a scan finds all unflushed rows of a table.
pub(crate) struct UnflushedRows {
    /// The key prefixes of the remembered buckets, in descending order.
    pub(crate) buckets: Vec<Vec<u8>>,
    /// The sorted copies since the last requested flush, or `None` if the buckets have all rows of any memtable.
    pub(crate) copies: Option<Bytes>,
}

impl WrittenRows {
    /// Records `mutation` if it is that of an index row. Call this *after* the write. Otherwise a flush that does not
    /// contain the row could drop its copy.
    pub(crate) fn record(&self, mutation: &Mutation, budget: &CopyBudget) {
        let Some(DigestKey { table_prefix, hash, .. }) = DigestKey::parse(&mutation.key) else { return };
        let tables = &mut self.0.lock().by_prefix;
        let Some(table) = tables.get_mut(table_prefix) else {
            if tables.len() < TABLES_MAX {
                tables.insert(table_prefix.to_vec(), TableRows { buckets: vec![hash], ..TableRows::default() });
            }
            return;
        };
        match table.buckets.binary_search(&hash) {
            Err(at) if table.buckets.len() < BUCKETS_MAX => table.buckets.insert(at, hash),
            Err(_) if !table.is_over_budget => {
                table.has_overflowed = true;
                let key = mutation.key.strip_prefix(table_prefix).expect("the prefix is part of the key");
                let row = CopiedRow { key, value: mutation.value.as_deref().unwrap_or_default() };
                if !table.copies.get_or_insert_with(|| Copies::new(budget.clone())).push(row) {
                    table.copies = None;
                    table.is_over_budget = true;
                }
            }
            _ => {}
        }
    }

    /// Drops the buckets and copies of the tables that have overflowed, and calls `flush`, which must end the
    /// active memtable if it succeeds.
    pub(crate) fn flush<E>(&self, flush: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let mut tables = self.0.lock();
        for table in tables.by_prefix.values_mut().filter(|table| table.has_overflowed) {
            *table = TableRows { has_overflowed: true, ..TableRows::default() };
        }
        tables.awaits_flush = true;
        tables.flushes += 1;
        let number = tables.flushes;
        drop(tables);
        flush()?;
        let mut tables = self.0.lock();
        tables.awaits_flush &= tables.flushes != number;
        Ok(())
    }

    /// Returns the approximate memory of the remembered buckets. The copies have their own budget.
    pub(crate) fn memory_bytes(&self) -> usize {
        // The nodes of the map are at least half full.
        let entry_bytes = 2 * size_of::<(Vec<u8>, TableRows)>();
        let bytes =
            |(prefix, table): (&Vec<u8>, &TableRows)| prefix.len() + table.buckets.capacity() * size_of::<u64>();
        self.0.lock().by_prefix.iter().map(|entry| entry_bytes + bytes(entry)).sum()
    }

    /// Returns the unflushed rows of a table, or `None` if they are unknown.
    pub(crate) fn of_table(&self, table_prefix: &[u8]) -> Option<UnflushedRows> {
        let Tables { by_prefix, awaits_flush, .. } = &mut *self.0.lock();
        let Some(table) = by_prefix.get_mut(table_prefix) else {
            return (by_prefix.len() < TABLES_MAX).then(|| UnflushedRows { buckets: Vec::new(), copies: None });
        };
        if table.has_overflowed && (table.is_over_budget || *awaits_flush) {
            return None;
        }
        Some(UnflushedRows {
            buckets: table.buckets.iter().rev().map(|hash| [table_prefix, &hash.to_be_bytes()].concat()).collect(),
            copies: table.has_overflowed.then(|| table.copies.as_mut().map_or_default(Copies::sort)),
        })
    }
}

/// An index row without its table prefix. An empty value stands for a deletion.
#[derive(Debug, Clone, Copy)]
struct CopiedRow<'a> {
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> CopiedRow<'a> {
    fn encode(self, out: &mut Vec<u8>) {
        for part in [self.key, self.value] {
            out.put_u32(u32::try_from(part.len()).expect("an index row is smaller than its record"));
            out.put_slice(part);
        }
    }

    /// Decodes the first row in `bytes`, unless they are empty.
    fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let mut part = || {
            let length = bytes.try_get_u32().ok()?;
            bytes.split_off(..length as usize)
        };
        Some(Self { key: part()?, value: part()? })
    }

    fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::decode(bytes).inspect(|row| bytes.advance(row.encoded_bytes())))
    }

    const fn encoded_bytes(self) -> usize {
        2 * size_of::<u32>() + self.key.len() + self.value.len()
    }
}

/// The encoded copies of one table's rows.
#[derive(Debug)]
struct Copies {
    /// The latest version of each row up to the last scan, in key order.
    sorted: Bytes,
    /// The rows since then, in the order of their writes.
    recent: Vec<u8>,
    /// The offset of the last row in `recent`.
    last: usize,
    budget: CopyBudget,
    reserved_bytes: usize,
}

impl Copies {
    const fn new(budget: CopyBudget) -> Self {
        Self { sorted: Bytes::new(), recent: Vec::new(), last: 0, budget, reserved_bytes: 0 }
    }

    /// Appends a row, and returns whether the copies are still within the budget.
    fn push(&mut self, row: CopiedRow<'_>) -> bool {
        // A linearizable write stores its item several times in a row.
        if self.recent.get(self.last..).and_then(CopiedRow::decode).is_some_and(|last| last.key == row.key) {
            self.recent.truncate(self.last);
        }
        self.last = self.recent.len();
        row.encode(&mut self.recent);
        if self.sorted.len() + self.recent.len() > COPIES_BYTES_MAX {
            return false;
        }
        let missing = (self.sorted.len() + self.recent.capacity()).saturating_sub(self.reserved_bytes);
        let reserve = |free: usize| free.checked_sub(missing);
        if missing > 0 && self.budget.0.try_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_err() {
            return false;
        }
        self.reserved_bytes += missing;
        true
    }

    /// Returns the latest version of each row, in key order.
    fn sort(&mut self) -> Bytes {
        let recent = std::mem::take(&mut self.recent);
        self.last = 0;
        if !recent.is_empty() {
            let mut rows: Vec<_> = CopiedRow::decode_all(&self.sorted).chain(CopiedRow::decode_all(&recent)).collect();
            rows.sort_by_key(|row| row.key);
            let mut sorted = Vec::with_capacity(self.sorted.len() + recent.len());
            for latest in rows.chunk_by(|a, b| a.key == b.key).filter_map(<[_]>::last) {
                latest.encode(&mut sorted);
            }
            self.sorted = sorted.into_boxed_slice().into();
        }
        self.sorted.clone()
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.reserved_bytes, Ordering::Relaxed);
    }
}

/// A [`RowCursor`] over the rows of another cursor and the sorted copies of one table, which take precedence.
pub(crate) struct MergedCursor<C> {
    stored: C,
    /// The copies that the cursor has not passed. It never seeks backward.
    copies: Bytes,
    /// The table prefix, followed by the key of the first copy.
    key: Vec<u8>,
    prefix_bytes: usize,
    is_at_copy: bool,
    /// The number of deleted rows among the copies that the cursor has passed.
    pub(crate) deletions: u64,
}

impl<C: RowCursor> MergedCursor<C> {
    pub(crate) const fn new(stored: C, table_prefix: Vec<u8>, copies: Bytes) -> Self {
        Self { stored, copies, prefix_bytes: table_prefix.len(), key: table_prefix, is_at_copy: false, deletions: 0 }
    }

    pub(crate) fn into_inner(self) -> C {
        self.stored
    }

    /// Passes the copies before `from`, the stored rows that a copy replaces, and the deleted rows.
    fn settle(&mut self, from: &[u8]) {
        self.is_at_copy = false;
        while let Some(copy) = CopiedRow::decode(&self.copies) {
            self.key.truncate(self.prefix_bytes);
            self.key.extend_from_slice(copy.key);
            if self.key.as_slice() >= from {
                match self.stored.row().map(|(key, _)| key.cmp(&self.key)) {
                    Some(std::cmp::Ordering::Less) => return,
                    Some(std::cmp::Ordering::Equal) => self.stored.advance(),
                    Some(std::cmp::Ordering::Greater) | None => {}
                }
                if !copy.value.is_empty() {
                    self.is_at_copy = true;
                    return;
                }
                self.deletions += 1;
            }
            self.copies.advance(copy.encoded_bytes());
        }
    }
}

impl<C: RowCursor> RowCursor for MergedCursor<C> {
    fn seek(&mut self, key: &[u8]) {
        self.stored.seek(key);
        self.settle(key);
    }

    fn advance(&mut self) {
        match CopiedRow::decode(&self.copies).filter(|_| self.is_at_copy) {
            Some(copy) => self.copies.advance(copy.encoded_bytes()),
            None => self.stored.advance(),
        }
        self.settle(&[]);
    }

    fn row(&self) -> Option<(&[u8], &[u8])> {
        if self.is_at_copy { Some((&self.key, CopiedRow::decode(&self.copies)?.value)) } else { self.stored.row() }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::replica::KeyKind;
    use quorate_protocol::types::PartitionId;

    use super::*;

    const PREFIX: &[u8] = &[KeyKind::Digest as u8, b't', 0];

    #[test]
    fn rows_are_unknown_over_budget_and_until_a_flush_has_started() {
        let budget = CopyBudget::new(1_000);
        let rows = WrittenRows::default();
        let write = |hashes: std::ops::Range<u64>| {
            for hash in hashes {
                let key = [PREFIX, &hash.to_be_bytes()].concat().into();
                rows.record(&Mutation { partition: PartitionId::new(0), key, value: None }, &budget);
            }
            rows.of_table(PREFIX).is_some()
        };
        assert!(write(0..70));
        assert!(!write(70..200));
        assert_eq!(budget.0.load(Ordering::Relaxed), 1_000);
        assert!(rows.flush(|| Err(())).is_err() && !write(200..201));
        assert_eq!(rows.flush(|| if write(201..202) { Err(()) } else { Ok(()) }), Ok(()));
        assert!(write(202..203));
        assert_eq!(rows.of_table(PREFIX).unwrap().buckets.len(), 2, "the flushed buckets need no seeks");
    }
}
