//! Copies a corrupt column family to table files in its staging directory.
//!
//! The files form a few sorted runs, of which later ones win:
//!
//! 1. The rows outside the gaps.
//! 2. The rows in the gaps, which are looked up by key or derived from the items. A temporary database sorts them.
//! 3. The rows that the shard has written since the copy began. The earlier runs therefore need no snapshot.
//!
//! RocksDB ingests the first run into the last level, and the others into level 0, where 32 files stall all writes.
//! Only the first run is therefore split into several files.
//!
//! The files hold blobs inline, and later compactions move them to blob files again.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{DigestCodec, DueIndex, FileRow, KeyKind, Placeholder, is_in_hints_family};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{ItemHeader, Siblings};
use rocksdb::{DB, SstFileWriter, WriteOptions};

use super::quarantine;
use super::reader::{Gaps, RowLookup, SalvageReader, indexed_item, kind_span, read_options, scratch_options};
use crate::column_family::{CfName, FORMAT, FORMAT_KEY};
use crate::hints::backed_up_configs;
use crate::rebuild::{RebuildError, Rebuilder, io_error, recreate_dir};
use crate::sampling::disk_stats;
use crate::space::SpaceUsage;

/// Size above which a new file is started. This is an ordinary file size for RocksDB.
const FILE_BYTES: u64 = if cfg!(test) { 64 << 10 } else { 256 << 20 };
/// The number of rows between two checks of the free space.
const ROWS_PER_SPACE_CHECK: u64 = 256;
/// The number of written rows that may be left for the swap, a few milliseconds of work.
const FINAL_ROWS: usize = 1024;
/// Maximum number of runs that catch up with the shard. Too many would fill level 0 and stall writes.
const CATCH_UP_RUNS_MAX: usize = 6;
/// The prefix under which the temporary database holds the keys of written rows. It sorts after all kinds.
const WRITTEN_PREFIX: u8 = 0xfe;
/// The kinds that have only one row.
const STATE_KINDS: [KeyKind; 4] =
    [KeyKind::ScrubProgress, KeyKind::Tree, KeyKind::TransferProgress, KeyKind::VoteState];
const INDEX_KINDS: [KeyKind; 3] = [KeyKind::ExpiryIndex, KeyKind::PurgeIndex, KeyKind::Digest];

type Result<T = ()> = std::result::Result<T, RebuildError>;

/// The treatment of unreadable items and hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyMode {
    /// The copy fails unless it has every item.
    Lossless,
    /// They are left out. All indexes are derived again, because an old digest index would hide the loss.
    Discard,
}

/// A copy that lacks only the recent-writes log and the latest writes.
#[derive(Debug)]
pub(crate) struct StagedCopy {
    pub(super) mode: CopyMode,
    /// The number of items or hints. One that several table files hold may count more than once.
    pub(crate) kept: u64,
    dir: PathBuf,
    files: u32,
    keeps_log: bool,
    /// The free disk space that the copy must leave.
    reserve: u64,
}

impl StagedCopy {
    /// Copies the column family and quarantines its corrupt files. Fails if it has other gaps than `known`.
    pub(crate) fn create(reader: &SalvageReader<'_>, known: &Gaps, mode: CopyMode, reserve: u64) -> Result<Self> {
        let dir = Rebuilder::new(reader.database).partial_dir(reader.family.name());
        let keeps_log = mode == CopyMode::Lossless && known.of_kind(KeyKind::LogEntry).next().is_none();
        let scratch = dir.join("scratch");
        recreate_dir(&dir)?;
        recreate_dir(&scratch)?;
        let mut copy = Self { mode, kept: 0, dir, files: 0, keeps_log, reserve };
        copy.check_space(SpaceUsage::measure(reader.database, &reader.family).stored())?;
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        let mut copier = Copier {
            reader,
            out: RunWriter::new(reader, &mut copy),
            sorter: DB::open(&scratch_options(), scratch.join("sorter"))?,
            unlogged,
            codec: DigestCodec::default(),
            gaps: Gaps::default(),
        };
        copier.copy_readable()?;
        copier.copy_hidden(&scratch.join("table"))?;
        if !copier.gaps.spans().iter().all(|gap| known.overlaps(gap)) {
            return Err(RebuildError::NewDamage);
        }
        quarantine::add_files(reader, mode)?;
        copier.finish()?;
        fs::remove_dir_all(&scratch).map_err(io_error(&scratch))?;
        Ok(copy)
    }

    /// Adds the recent-writes log and the latest writes. Nothing may write to the column family meanwhile.
    pub(crate) fn complete(&mut self, reader: &SalvageReader<'_>) -> Result {
        let mut out = RunWriter::new(reader, self);
        // The log is small, and is copied in one piece so that trimming leaves no hole in it.
        if out.copy.keeps_log {
            let gaps = reader.scan(&kind_span(KeyKind::LogEntry as u8), |key, entry| out.write(key, Some(entry)))?;
            if !gaps.spans().is_empty() {
                return Err(RebuildError::NewDamage);
            }
        }
        out.catch_up()?;
        if reader.family.name() == CfName::Hints {
            out.copy_unrecorded_kinds()?;
            for config in backed_up_configs(reader.database, reader)? {
                out.write(&config.key, config.value.as_deref())?;
            }
        }
        out.close_file()
    }

    fn check_space(&self, bytes: u64) -> Result {
        let needed = self.reserve.saturating_add(bytes + bytes / 4);
        match disk_stats(&self.dir) {
            Some(disk) if disk.free_bytes < needed => Err(RebuildError::NoSpace { needed, free: disk.free_bytes }),
            _ => Ok(()),
        }
    }
}

/// A writer of staged files. A key that does not ascend starts a new run.
struct RunWriter<'a> {
    reader: &'a SalvageReader<'a>,
    copy: &'a mut StagedCopy,
    file: Option<SstFileWriter<'a>>,
    last_key: Vec<u8>,
    rows: u64,
    is_first_run: bool,
}

impl<'a> RunWriter<'a> {
    fn new(reader: &'a SalvageReader<'a>, copy: &'a mut StagedCopy) -> Self {
        Self { reader, is_first_run: copy.files == 0, copy, file: None, last_key: Vec::new(), rows: 0 }
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result {
        // A checkpoint is valid only with its log: I15 (recovered trees match the disk).
        if key == [KeyKind::Tree as u8] && !self.copy.keeps_log {
            return Ok(());
        }
        let is_full = self.is_first_run && self.file.as_ref().is_some_and(|file| file.file_size() > FILE_BYTES);
        if *key <= *self.last_key || is_full {
            self.close_file()?;
        }
        self.rows += 1;
        if self.rows.is_multiple_of(ROWS_PER_SPACE_CHECK) {
            self.copy.check_space(0)?;
        }
        if self.file.is_none() {
            // The items of the first run are written last, but the names of its files must be in key order.
            let rank = u8::from(!self.is_first_run || key.first() != Some(&(KeyKind::Item as u8)));
            let file = SstFileWriter::create(self.reader.database.family_options(self.reader.family.name()));
            file.open(self.copy.dir.join(format!("{rank}{:06}.sst", self.copy.files)))?;
            self.copy.files += 1;
            self.file = Some(file);
        }
        let file = self.file.as_mut().expect("a file was just opened");
        key.clone_into(&mut self.last_key);
        match value {
            Some(value) => Ok(file.put(key, value)?),
            None => Ok(file.delete(key)?),
        }
    }

    /// Finishes and fsyncs the current file.
    fn close_file(&mut self) -> Result {
        self.file.take().map_or(Ok(()), |mut file| Ok(file.finish()?))
    }

    fn copy_written(&mut self, key: &[u8]) -> Result {
        match self.reader.get(key)? {
            RowLookup::Found(value) => self.write(key, Some(&value)),
            RowLookup::Absent => self.write(key, None),
            RowLookup::Corrupt => Err(RebuildError::NewDamage),
        }
    }

    /// Copies the readable rows of `hints` that are not written by shards, whatever their kind. They are few.
    fn copy_unrecorded_kinds(&mut self) -> Result {
        let reader = self.reader;
        let mut keys = BTreeSet::new();
        let mut collect = |key: &[u8]| {
            keys.insert(key.to_vec());
            Ok(())
        };
        let mut gaps = Gaps::default();
        for kind in reader.kinds().filter(|kind| !is_in_hints_family(&[*kind])) {
            gaps.extend(reader.scan(&kind_span(kind), |key, _| collect(key))?);
        }
        reader.hidden_keys(gaps.spans(), &self.copy.dir.join("scratch"), collect)?;
        for key in keys {
            if let RowLookup::Found(value) = reader.get(&key)? {
                self.write(&key, Some(&value))?;
            }
        }
        Ok(())
    }

    /// Copies the rows that the shard has written since the last call, and returns their number.
    fn catch_up(&mut self) -> Result<usize> {
        let keys = self.reader.family.salvage.take_written();
        keys.iter().try_for_each(|key| self.copy_written(key)).map(|()| keys.len())
    }
}

/// The state of the background part of a copy.
struct Copier<'a> {
    reader: &'a SalvageReader<'a>,
    out: RunWriter<'a>,
    sorter: DB,
    unlogged: WriteOptions,
    codec: DigestCodec,
    gaps: Gaps,
}

impl Copier<'_> {
    fn sort(&self, key: &[u8], value: &[u8]) -> Result {
        Ok(self.sorter.put_opt(key, value, &self.unlogged)?)
    }

    fn copy_readable(&mut self) -> Result {
        let reader = self.reader;
        let is_partition = reader.family.name() != CfName::Hints;
        self.sort(FORMAT_KEY, &FORMAT.to_be_bytes())?;
        // Items come last, when it is known which of their index rows are missing.
        let kinds = reader.kinds().filter(|kind| is_partition || is_in_hints_family(&[*kind]));
        let (items, others): (Vec<u8>, Vec<u8>) = kinds.partition(|kind| *kind == KeyKind::Item as u8);
        for kind in others.into_iter().chain(items) {
            let is_derived =
                self.out.copy.mode == CopyMode::Discard && INDEX_KINDS.iter().any(|known| *known as u8 == kind);
            if let Some(state) = STATE_KINDS.into_iter().find(|known| *known as u8 == kind) {
                reader.state_row(state)?.map_or(Ok(()), |value| self.out.write(&[kind], Some(&value)))?;
            } else if kind != KeyKind::LogEntry as u8 && !is_derived {
                let gaps = reader.scan(&kind_span(kind), |key, value| {
                    self.out.write(key, Some(value))?;
                    self.handle_copied(key, value)
                })?;
                self.gaps.extend(gaps);
            }
        }
        Ok(())
    }

    /// Counts a copied row, and derives the missing rows that describe it.
    fn handle_copied(&mut self, key: &[u8], value: &[u8]) -> Result {
        // The writes during a long copy would not fit in memory.
        for written in self.reader.family.salvage.take_written() {
            self.sort(&[&[WRITTEN_PREFIX][..], &written].concat(), &[])?;
        }
        let is_item = key.first() == Some(&(KeyKind::Item as u8));
        self.out.copy.kept += u64::from(is_item || key.first() == Some(&(KeyKind::Hint as u8)));
        if is_item && let CfName::Partition(partition) = self.reader.family.name() {
            for (row, value) in derived_rows(&mut self.codec, partition, key, value) {
                if self.out.copy.mode == CopyMode::Discard || self.gaps.contains(&row) {
                    self.sort(&row, &value)?;
                }
            }
        }
        Ok(())
    }

    /// Copies the rows in the gaps whose keys can be found.
    fn copy_hidden(&mut self, scratch: &Path) -> Result {
        let reader = self.reader;
        let kinds = [
            KeyKind::Quarantine,
            KeyKind::LostItem,
            KeyKind::Hint,
            KeyKind::QuarantinedHint,
            KeyKind::KeyHint,
            KeyKind::ReplicaConfig,
        ];
        let mut unnamed: Vec<_> = kinds.into_iter().flat_map(|kind| self.gaps.of_kind(kind)).cloned().collect();
        if self.gaps.of_kind(KeyKind::Item).next().is_some() {
            let mut gaps = reader.scan(&kind_span(KeyKind::Digest as u8), |key, _| self.look_up(key))?;
            unnamed.extend_from_slice(gaps.spans());
            gaps.extend(self.gaps.only(KeyKind::Item));
            if self.out.copy.mode == CopyMode::Lossless && gaps.may_hide_names() {
                return Err(RebuildError::NewDamage);
            }
        }
        reader.hidden_keys(&unnamed, scratch, |key| self.look_up(key))
    }

    /// Copies the row `key` if it is in a gap. The key of a digest index row stands for its item.
    fn look_up(&mut self, key: &[u8]) -> Result {
        let item = indexed_item(&mut self.codec, key);
        let key = item.as_deref().unwrap_or(key);
        if !self.gaps.contains(key) {
            return Ok(());
        }
        match self.reader.get(key)? {
            RowLookup::Found(value) => self.sort(key, &value).and_then(|()| self.handle_copied(key, &value)),
            RowLookup::Corrupt if item.is_some() && self.out.copy.mode == CopyMode::Lossless => {
                Err(RebuildError::NewDamage)
            }
            RowLookup::Absent | RowLookup::Corrupt => Ok(()),
        }
    }

    /// Writes the sorted rows, and catches up with the shard.
    fn finish(mut self) -> Result {
        self.out.is_first_run = false;
        let mut iter = self.sorter.raw_iterator_opt(read_options(&(vec![0]..vec![u8::MAX])));
        iter.seek_to_first();
        while let Some((key, value)) = iter.item() {
            self.reader.check_current()?;
            match key.strip_prefix(&[WRITTEN_PREFIX]) {
                Some(written) => self.out.copy_written(written)?,
                None => self.out.write(key, Some(value))?,
            }
            iter.next();
        }
        iter.status()?;
        for _ in 0..CATCH_UP_RUNS_MAX {
            if self.out.catch_up()? <= FINAL_ROWS {
                break;
            }
        }
        self.out.close_file()
    }
}

/// Returns the rows of the digest, expiry and purge indexes for a stored item, and the row that names it if it is lost.
fn derived_rows(codec: &mut DigestCodec, partition: PartitionId, key: &[u8], stored: &[u8]) -> Vec<(Bytes, Bytes)> {
    let digest = codec.encode_outlined(partition, &ListedItem::of(Bytes::copy_from_slice(key), stored), stored);
    let mut rows = vec![(digest.key, digest.value.unwrap_or_default())];
    // A corrupt record gets its other rows when it is repaired.
    let item = match FileRow::decode(key, stored) {
        Some(row) => ItemHeader::decode(row.header()).map(|header| header.into_parts().0),
        None => Siblings::decode_copied(stored),
    };
    if item.is_err() && Placeholder::decode(key, &Bytes::copy_from_slice(stored)).is_some() {
        rows.push(([&[KeyKind::LostItem as u8], key].concat().into(), Bytes::new()));
    }
    let due = item.map_or_default(|item| item.due_times());
    let due_row = |index: DueIndex| Some((index.row_key(index.position(due)?, key), Bytes::new()));
    rows.extend(DueIndex::ALL.into_iter().filter_map(due_row));
    rows
}
