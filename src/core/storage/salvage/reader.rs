//! Reads what is readable in a corrupt column family.
//!
//! A corrupt block hides its entire key range in all levels from iterators. That *gap* is necessary: a lower level may
//! hold an older record of the same key, and exposing it would undo an acknowledged write. A lookup is more precise,
//! because Bloom filters let it skip the corrupt file. So most rows in a gap can be read once their keys are known.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use bytes::Bytes;
use quorate_protocol::replica::{DigestCodec, DigestKey, KeyKind, TRANSFER_UNVERIFIED};
use rocksdb::{BoundColumnFamily, DB, DBRawIterator, LiveFile, Options, ReadOptions, ReadTier};

use super::bad_sectors::{file_in_error, read_uncached};
use crate::blob_file::BlobFile;
use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;
use crate::rebuild::{RebuildError, io_error, recreate_dir};

/// The number of leading key bytes that the search for the end of a gap varies. They include the key hash.
const SEARCH_KEY_BYTES: usize = 96;
/// The number of rows between two checks whether the work is still needed.
const ROWS_PER_CHECK: u32 = 64;

/// A half-open range of storage keys of one kind.
pub(crate) type KeySpan = Range<Vec<u8>>;
type Result<T = ()> = std::result::Result<T, RebuildError>;

/// Returns the range of all keys whose first byte is `kind`.
pub(crate) fn kind_span(kind: u8) -> KeySpan {
    vec![kind]..kind.checked_add(1).map_or_else(|| vec![kind; SEARCH_KEY_BYTES], |next| vec![next])
}

/// The key ranges over which no iterator can pass, in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Gaps(Vec<KeySpan>);

impl Gaps {
    pub(crate) fn spans(&self) -> &[KeySpan] {
        &self.0
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
        self.0.sort_by(|a, b| a.start.cmp(&b.start));
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.first_after(key).is_some_and(|gap| *gap.start <= *key)
    }

    pub(super) fn overlaps(&self, span: &KeySpan) -> bool {
        self.first_after(&span.start).is_some_and(|gap| gap.start < span.end)
    }

    fn first_after(&self, key: &[u8]) -> Option<&KeySpan> {
        self.0.get(self.0.partition_point(|gap| *gap.end <= *key))
    }

    pub(super) fn of_kind(&self, kind: KeyKind) -> impl Iterator<Item = &KeySpan> {
        self.0.iter().filter(move |gap| gap.start.first() == Some(&(kind as u8)))
    }

    pub(super) fn only(&self, kind: KeyKind) -> Self {
        Self(self.of_kind(kind).cloned().collect())
    }

    /// Returns whether both the record and the digest index row of some item may be hidden.
    pub(super) fn may_hide_names(&self) -> bool {
        let items_of = |gap: &KeySpan| {
            let first = DigestKey::parse(&gap.start)?;
            let last = DigestKey::parse(&gap.end).filter(|last| last.table_prefix == first.table_prefix)?;
            let bound = |hash: u64| [&[KeyKind::Item as u8][..], &hash.to_be_bytes()].concat();
            Some(bound(first.hash)..bound(last.hash.checked_add(1)?))
        };
        // A gap between two tables may hide a whole third one.
        let all = || kind_span(KeyKind::Item as u8);
        self.of_kind(KeyKind::Digest).any(|gap| self.overlaps(&items_of(gap).unwrap_or_else(all)))
    }
}

/// The result of a lookup that tolerates damage.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RowLookup {
    Found(Vec<u8>),
    Absent,
    Corrupt,
}

/// A reader of one column family that continues past damage. It fails on any error that may pass.
pub(crate) struct SalvageReader<'db> {
    pub(super) database: &'db Database,
    pub(super) family: Arc<ColumnFamily>,
    handle: Arc<BoundColumnFamily<'db>>,
    pub(super) stopping: Option<&'db AtomicBool>,
    rows: Cell<u32>,
    /// The first error of each corrupt file. Errors that name no file have an empty key.
    pub(super) errors: RefCell<BTreeMap<String, String>>,
}

impl<'db> SalvageReader<'db> {
    pub(crate) fn new(database: &'db Database, name: CfName) -> Result<Self> {
        let (family, handle) = database.resolve(name).ok_or(RebuildError::Canceled)?;
        Ok(Self { database, family, handle, stopping: None, rows: Cell::default(), errors: RefCell::default() })
    }

    /// Fails if the store is closing, or the column family has been dropped or replaced.
    pub(super) fn check_current(&self) -> Result {
        let is_current =
            self.database.family(self.family.name()).is_some_and(|family| Arc::ptr_eq(&family, &self.family));
        let is_stopping = self.stopping.is_some_and(|flag| flag.load(Ordering::Relaxed));
        if is_current && !is_stopping { Ok(()) } else { Err(RebuildError::Canceled) }
    }

    fn count_row(&self) -> Result {
        self.rows.set((self.rows.get() + 1) % ROWS_PER_CHECK);
        if self.rows.get() == 0 { self.check_current() } else { Ok(()) }
    }

    /// Records `error` if it is damage, and otherwise returns it.
    fn tolerate(&self, error: rocksdb::Error) -> Result {
        self.check_current()?;
        if !self.database.detect_damage(self.family.name(), &error) {
            return Err(error.into());
        }
        let file = file_in_error(error.as_ref()).unwrap_or_default().to_owned();
        self.errors.borrow_mut().entry(file).or_insert_with(|| error.into_string());
        Ok(())
    }

    fn has_hit_damage(&self, iter: &DBRawIterator<'_>) -> Result<bool> {
        iter.status().map(|()| false).or_else(|error| self.tolerate(error).map(|()| true))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<RowLookup> {
        self.count_row()?;
        match self.database.db().get_cf(&self.handle, key) {
            Ok(found) => Ok(found.map_or(RowLookup::Absent, RowLookup::Found)),
            Err(error) => self.tolerate(error).map(|()| RowLookup::Corrupt),
        }
    }

    /// Reads the only row of `kind`. A corrupt one reads as the value that makes the shard assume the worst.
    pub(crate) fn state_row(&self, kind: KeyKind) -> Result<Option<Bytes>> {
        Ok(match self.get(&[kind as u8])? {
            RowLookup::Found(value) => Some(value.into()),
            RowLookup::Absent => None,
            RowLookup::Corrupt if kind == KeyKind::TransferProgress => Some(TRANSFER_UNVERIFIED.into()),
            RowLookup::Corrupt => Some(Bytes::new()),
        })
    }

    /// Returns the readable rows of a kind that fits in memory, and the gaps among them.
    pub(crate) fn rows(&self, kind: KeyKind) -> Result<(Vec<(Bytes, Bytes)>, Gaps)> {
        let mut rows = Vec::new();
        let gaps = self.scan(&kind_span(kind as u8), |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            Ok(())
        })?;
        Ok((rows, gaps))
    }

    /// Visits the rows of `span` in order, except for those in the returned gaps.
    pub(crate) fn scan(&self, span: &KeySpan, mut visit: impl FnMut(&[u8], &[u8]) -> Result) -> Result<Gaps> {
        let mut gaps = Gaps::default();
        let mut from = span.start.clone();
        while from < span.end {
            let mut iter = self.iter_from(&from, &span.end);
            while let Some((key, value)) = iter.item() {
                self.count_row()?;
                visit(key, value)?;
                key.clone_into(&mut from);
                from.push(0);
                iter.next();
            }
            if !self.has_hit_damage(&iter)? {
                break;
            }
            let end = self.find_gap_end(&mut iter, &from, &span.end)?;
            gaps.0.push(std::mem::replace(&mut from, end.clone())..end);
        }
        Ok(gaps)
    }

    /// Returns a new iterator at `from`. One that has failed repeats its error for the last intact block that it read.
    fn iter_from(&self, from: &[u8], limit: &[u8]) -> DBRawIterator<'db> {
        let mut iter = self.database.iter_total_order(&self.handle, read_options(&(from.to_vec()..limit.to_vec())));
        iter.seek(from);
        iter
    }

    /// Seeks ever further beyond `start` until that succeeds, and then iterates back to the damage. The gap may include
    /// readable rows between two corrupt blocks.
    fn find_gap_end(&self, iter: &mut DBRawIterator<'_>, start: &[u8], limit: &[u8]) -> Result<Vec<u8>> {
        let prefixes = (1..=SEARCH_KEY_BYTES).rev().filter_map(|length| start.get(..length)?.split_last());
        let targets = prefixes
            .flat_map(|(last, rest)| [1, 4, 16, 64].map(|step| Some([rest, &[last.checked_add(step)?]].concat())));
        let mut end = limit.to_vec();
        for target in targets.flatten().take_while(|target| **target < *limit) {
            iter.seek(&target);
            if !self.has_hit_damage(iter)? {
                end = target;
                break;
            }
        }
        iter.seek_for_prev(&end);
        while let Some(key) = iter.key().filter(|key| *key > start) {
            self.count_row()?;
            key.clone_into(&mut end);
            iter.prev();
        }
        self.has_hit_damage(iter)?;
        // In a partition, the digest index names such an item, and each new iterator has to sort the memtable.
        if self.family.name() != CfName::Hints {
            return Ok(end);
        }
        Ok(self.find_key_before(start, &end)?.unwrap_or(end))
    }

    /// Bisects for the first readable key between `start` and `end`. Iterating back never returns the first key after a
    /// corrupt block, because RocksDB looks for newer records of it in that block.
    fn find_key_before(&self, start: &[u8], end: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut bound = end.to_vec();
        bound.resize(SEARCH_KEY_BYTES, 0);
        let bits = 0..8 * SEARCH_KEY_BYTES;
        let is_in_gap = |target: &Vec<u8>| **target > *start && **target < *end;
        // One seek settles the frequent case that the damage extends up to `end`.
        let last = bits.clone().rev().find_map(|bit| lower_bit(&bound, bit)).filter(is_in_gap);
        let Some(last) = last else { return Ok(None) };
        if self.has_hit_damage(&self.iter_from(&last, end))? {
            return Ok(None);
        }
        let mut first = None;
        for bit in bits {
            let Some(target) = lower_bit(&bound, bit).filter(is_in_gap) else { continue };
            let iter = self.iter_from(&target, end);
            if !self.has_hit_damage(&iter)? {
                first = iter.key().map(<[u8]>::to_vec);
                bound = target;
            }
        }
        Ok(first)
    }

    /// Returns the first bytes of the keys that the column family can have, except for a partition's format record.
    pub(super) fn kinds(&self) -> RangeInclusive<u8> {
        match self.family.name() {
            CfName::Hints => 0..=u8::MAX,
            // Kinds are control characters; see `MetaStore::put_record`.
            _ => KeyKind::Item as u8..=b' ' - 1,
        }
    }

    /// Reads the whole column family.
    pub(crate) fn find_gaps(&self) -> Result<Gaps> {
        let mut gaps = Gaps::default();
        for kind in self.kinds() {
            gaps.extend(self.scan(&kind_span(kind), |_, _| Ok(()))?);
        }
        Ok(gaps)
    }

    /// Returns whether even the obsolete rows and blobs are readable, which a compaction requires.
    pub(crate) fn is_intact(&self) -> Result<bool> {
        let mut options = read_options(&(vec![0]..vec![u8::MAX]));
        #[expect(deprecated, reason = "deprecated as an optimization, but it is the only way to read every block")]
        options.set_ignore_range_deletions(true);
        let mut iter = self.database.iter_total_order(&self.handle, options);
        self.visit_keys(&mut iter, &mut |_| Ok(()))?;
        Ok(!self.has_hit_damage(&iter)? && self.corrupt_blobs()?.is_empty())
    }

    pub(super) fn corrupt_blobs(&self) -> Result<Vec<BlobFile>> {
        let mut files = BlobFile::list(self.database, self.family.name());
        files.retain(|file| self.check_current().is_ok() && file.is_corrupt(self.database));
        self.check_current().map(|()| files)
    }

    /// Returns the table files, with names that are relative to the database.
    pub(super) fn tables(&self) -> Result<Vec<LiveFile>> {
        let files = self.database.db().live_files()?.into_iter();
        let own = files.filter(|file| file.column_family_name == self.family.as_str());
        Ok(own.map(|file| LiveFile { name: file.name.trim_start_matches('/').to_owned(), ..file }).collect())
    }

    /// Visits the keys in `gaps` that the memtables and the intact table files have. They may be repeated or deleted.
    pub(super) fn hidden_keys(
        &self,
        gaps: &[KeySpan],
        scratch: &Path,
        mut visit: impl FnMut(&[u8]) -> Result,
    ) -> Result {
        // Memtables come first, so that a concurrent flush hides no key.
        for gap in gaps {
            let mut options = read_options(gap);
            options.set_read_tier(ReadTier::Memtable);
            self.visit_keys(&mut self.database.iter_total_order(&self.handle, options), &mut visit)?;
        }
        for file in self.tables()? {
            let bounds = file.start_key.as_ref().zip(file.end_key.as_ref());
            if bounds.is_some_and(|(first, last)| gaps.iter().all(|gap| *last < gap.start || *first >= gap.end)) {
                continue;
            }
            let Some(db) = self.open_table(&file.name, scratch)? else { continue };
            for gap in gaps {
                let mut iter = match db.cf_handle(self.family.as_str()) {
                    Some(handle) => db.raw_iterator_cf_opt(&handle, read_options(gap)),
                    None => db.raw_iterator_opt(read_options(gap)),
                };
                self.visit_keys(&mut iter, &mut visit)?;
                self.has_hit_damage(&iter)?;
            }
        }
        Ok(())
    }

    fn visit_keys(&self, iter: &mut DBRawIterator<'_>, visit: &mut impl FnMut(&[u8]) -> Result) -> Result {
        iter.seek_to_first();
        while let Some(key) = iter.key() {
            self.count_row()?;
            visit(key)?;
            iter.next();
        }
        Ok(())
    }

    /// Opens one table file as a database in `dir`, because RocksDB's C API has no reader for single files. Returns
    /// `None` if the file is corrupt.
    fn open_table(&self, name: &str, dir: &Path) -> Result<Option<DB>> {
        self.check_current()?;
        let path = self.database.db().path().join(name);
        if let Err(error) = read_uncached(&path, &(0..u64::MAX)) {
            let is_damage = match error.kind() {
                io::ErrorKind::NotFound => self.tables()?.iter().any(|file| file.name == name),
                _ => self.database.bad_sectors.record(self.family.name(), &format!("{name}: {error}")),
            };
            return if is_damage { Ok(None) } else { Err(io_error(&path)(error)) };
        }
        recreate_dir(dir)?;
        fs::hard_link(&path, dir.join(name)).map_err(io_error(dir))?;
        let options = scratch_options();
        DB::repair(&options, dir)?;
        let families = DB::list_cf(&options, dir)?;
        if dir.join(name).exists() {
            return Ok(Some(DB::open_cf_for_read_only(&options, dir, families, false)?));
        }
        // A repair also rejects the files of an earlier salvage, which are the only ones that can be ingested.
        recreate_dir(dir)?;
        let db = DB::open(&options, dir)?;
        match db.ingest_external_file(vec![path]) {
            Ok(()) => Ok(Some(db)),
            Err(error) if error.kind() == rocksdb::ErrorKind::IOError => Err(error.into()),
            Err(_) => Ok(None),
        }
    }
}

/// Returns the highest key of the same length that first differs from `key` at `bit`, if it is lower than `key`.
fn lower_bit(key: &[u8], bit: usize) -> Option<Vec<u8>> {
    let mut lower = key.to_vec();
    let (byte, rest) = lower.get_mut(bit / 8..)?.split_first_mut()?;
    let mask = 0x80_u8 >> (bit % 8);
    if *byte & mask == 0 {
        return None;
    }
    *byte = (*byte & !mask) | (mask - 1);
    rest.fill(u8::MAX);
    Some(lower)
}

/// Returns the key of the item that a digest index row describes, or `None` for any other row.
pub(super) fn indexed_item(codec: &mut DigestCodec, row_key: &[u8]) -> Option<Bytes> {
    DigestKey::parse(row_key).map(|key| codec.decode(key, &[]).key)
}

/// Returns the options of a temporary database that needs little memory and few descriptors.
pub(super) fn scratch_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(4 << 20);
    options.set_max_open_files(32);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options
}

pub(super) fn read_options(span: &KeySpan) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_range(span.clone());
    options
}
