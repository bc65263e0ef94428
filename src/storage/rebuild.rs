//! Rot: a column family some of whose blocks cannot be read is rebuilt from those that can.
//!
//! **While the node runs**, a block whose checksum is wrong is an error of each read that needs it, and nothing else:
//! the item is "unreadable", never "absent" (I4). Whoever meets it notes the family (`Database::record_corruption`);
//! the flusher writes that down, durably, and stops the family's compactions, which would fail on the block for ever.
//! The others go on: see `tuning` for why a failed compaction does not stop the writes of all.
//!
//! **When the store is opened next**, before anything is served, each family that was noted is rebuilt, and each in
//! which something cannot be read without which its shard would not start (see `open`):
//!
//! ```text
//!   1 find     the stretches of keys that can be read
//!   2 stage    them as table files in <data>/rebuild/p0007.part/, synced, then renamed to p0007/
//!   3 set aside  hard links of the damaged files in <data>/quarantine/p0007/
//!   4 swap     drop the family, create it empty, ingest copies of the staged files, index the items
//!   5 record   "damaged" without it and "rebuilt" with it, one synced batch
//!   6 retire   p0007/ renamed back to p0007.part/, synced, then removed
//! ```
//!
//! A crash before the rename of 2 leaves the damaged family as it was; after it, the next open goes on at 4, as often
//! as need be, because nothing writes to the family before the rename of 6. What is called `.part` is never swapped in.
//! The record `rebuilt` stays until the caller has noted, on the disk, that these partitions are incomplete
//! ([`crate::Store::clear_rebuild_reports`]).
//!
//! Why not under running shards: they hold the family's handle, have reads in flight, and trust the Merkle tree in
//! memory, which a rebuilt partition must not have. A restart of the node drops all of that by the one way that is
//! tested every day; until then the damaged part is answered as unreadable, which other replicas make up for.
//!
//! **What a stretch is.** A damaged block hides every key of its range, in all levels: below it may lie an older one
//! of the same key, and showing that one would undo an acknowledged write. RocksDB's iterator does it right by itself,
//! because each position is the merge of a position in *every* level, and it is invalid if any of them is. So a stretch
//! is what can be walked, forwards from a key until it breaks and backwards from another; and the gap that is left
//! between the two is halved, probed in its middle, and halved again, a bounded number of times.
//!
//! **Only items are kept** of a partition with gaps. Its change log and Merkle tree describe writes that are gone, so
//! it starts as a new replica with some items, which the exchanges complete. The expiry and purge indexes are derived
//! from the items again, because a tombstone without an index row would never be purged.
//!
//! *Caveats.* `meta` is not rebuilt: it is who the node is, and without it the directory is lost. Hints are taken over
//! as they are, and those that are missing are gone; their writes have other copies, as many as were acknowledged.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate_protocol::replica::{DueIndex, KeyKind};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::Siblings;
use rocksdb::{DBRawIterator, IngestExternalFileOptions, ReadOptions, SstFileWriter, WriteBatch, WriteOptions};

use crate::column_family::{CfName, FORMAT, FORMAT_KEY};
use crate::database::{Database, DiskFailure};
use crate::meta;
use crate::meta::{MetaError, MetaStore};

/// What a rebuild kept of a family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebuildReport {
    /// Which partition; none for the hints.
    pub partition: Option<PartitionId>,
    /// Items, or hints, that could be read.
    pub kept: u64,
    /// Ranges of keys that could not be read: what was in them is gone from this disk. 0 when nothing is missing.
    pub gaps: u64,
}

/// Why a family was not rebuilt. The damaged one is as it was, or its staged copy is complete: opening again goes on.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum RebuildError {
    /// The files beside the database.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// RocksDB refuses what the rebuild needs.
    #[error("RocksDB: {0}")]
    RocksDb(String),
    /// The node's own records.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl From<rocksdb::Error> for RebuildError {
    fn from(error: rocksdb::Error) -> Self {
        Self::RocksDb(error.into_string())
    }
}

/// A family that can be rebuilt, and the places for it.
pub(crate) struct Rebuilder<'a> {
    database: &'a Database,
    data_dir: &'a Path,
}

/// Keys from the first to the last, both included, that were read.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReadableRange {
    first: Vec<u8>,
    last: Vec<u8>,
}

/// Keys from `from`, below `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Gap {
    from: Vec<u8>,
    to: Vec<u8>,
}

/// Where a walk goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanDirection {
    Forward,
    Backward,
}

/// What is to be found of a family.
#[derive(Debug, Default)]
pub(crate) struct ProbeResult {
    readable: Vec<ReadableRange>,
    gaps: Vec<Gap>,
    errors: BTreeSet<String>,
}

impl<'a> Rebuilder<'a> {
    pub(crate) fn new(database: &'a Database, data_dir: &'a Path) -> Self {
        Self { database, data_dir }
    }

    /// Finishes what an earlier open began, and rebuilds what was noted as damaged. `unreadable` are those that no
    /// shard could start with.
    pub(crate) fn run(&self, unreadable: &[CfName]) -> Result<(), RebuildError> {
        let meta = MetaStore::new(self.database);
        let mut corrupt = parse_names(meta.record(meta::CORRUPT_FAMILIES)?.as_deref().unwrap_or_default());
        corrupt.extend(unreadable);
        // Who the node is is nothing that could be half there.
        corrupt.remove(&CfName::Meta);
        for name in self.staged_families()? {
            corrupt.remove(&name);
            let report = self.read_report(name)?;
            self.swap(name)?;
            self.finish(name, report)?;
        }
        for name in corrupt {
            if self.database.family(name).is_none() {
                continue;
            }
            let report = self.stage(name)?;
            self.swap(name)?;
            self.finish(name, report)?;
            let (kept, gaps) = (report.kept, report.gaps);
            tracing::error!(family = %name, kept, gaps, "a damaged column family was rebuilt from what can be read");
        }
        Ok(())
    }

    /// Families whose staged copy is complete. What else a crash has left is removed.
    fn staged_families(&self) -> Result<Vec<CfName>, RebuildError> {
        let dir = self.data_dir.join(REBUILD_DIR);
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(source) => return Err(RebuildError::Io { path: dir, source }),
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|source| RebuildError::Io { path: dir.clone(), source })?;
            let path = entry.path();
            match entry.file_name().to_str().and_then(CfName::parse) {
                Some(name) => names.push(name),
                _ if path.is_dir() => fs::remove_dir_all(&path).map_err(|source| RebuildError::Io { path, source })?,
                _ => {}
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Steps 1 to 3.
    pub(crate) fn stage(&self, name: CfName) -> Result<RebuildReport, RebuildError> {
        self.stage_probed(name, self.find_readable(name)?)
    }

    /// Steps 2 and 3. What can no longer be read when it is copied is looked for again: else everything after it would
    /// be left out.
    pub(crate) fn stage_probed(&self, name: CfName, mut probed: ProbeResult) -> Result<RebuildReport, RebuildError> {
        let partial_dir = self.partial_dir(name);
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| RebuildError::Io { path, source }
        };
        let mut attempt = 1;
        let kept = loop {
            if partial_dir.exists() {
                fs::remove_dir_all(&partial_dir).map_err(io_error(&partial_dir))?;
            }
            fs::create_dir_all(&partial_dir).map_err(io_error(&partial_dir))?;
            let gaps = probed.gaps.len();
            let kept = self.write_sst_files(name, &partial_dir, &mut probed)?;
            if probed.gaps.len() == gaps || attempt == ATTEMPTS_MAX {
                break kept;
            }
            attempt += 1;
            let again = self.find_readable(name)?;
            probed.readable = again.readable;
            probed.errors.extend(again.errors);
            // If all can be read this time, the gap stays: such a disk is trusted for its items only.
            if !again.gaps.is_empty() {
                probed.gaps = again.gaps;
            }
        };
        self.quarantine(name, &probed.errors)?;
        let gaps = u64::try_from(probed.gaps.len()).unwrap_or(u64::MAX);
        let report = partial_dir.join(REPORT_FILE);
        fs::write(&report, format!("{kept} {gaps}")).map_err(io_error(&report))?;
        sync(&report).and_then(|()| sync(&partial_dir)).map_err(io_error(&partial_dir))?;
        let staged_dir = self.data_dir.join(REBUILD_DIR).join(name.to_string());
        fs::rename(&partial_dir, &staged_dir).map_err(io_error(&staged_dir))?;
        let dir = self.data_dir.join(REBUILD_DIR);
        sync(&dir).and_then(|()| sync(self.data_dir)).map_err(io_error(&dir))?;
        Ok(RebuildReport { partition: partition_of(name), kept, gaps })
    }

    fn read_report(&self, name: CfName) -> Result<RebuildReport, RebuildError> {
        let path = self.data_dir.join(REBUILD_DIR).join(name.to_string()).join(REPORT_FILE);
        let text = fs::read_to_string(&path).map_err(|source| RebuildError::Io { path: path.clone(), source })?;
        let mut fields = text.split(' ').map(str::parse::<u64>);
        let (Some(Ok(kept)), Some(Ok(gaps))) = (fields.next(), fields.next()) else {
            let source = io::Error::new(io::ErrorKind::InvalidData, "not the report of a rebuild");
            return Err(RebuildError::Io { path, source });
        };
        Ok(RebuildReport { partition: partition_of(name), kept, gaps })
    }

    /// Step 1: the stretches of keys that can be read.
    pub(crate) fn find_readable(&self, name: CfName) -> Result<ProbeResult, RebuildError> {
        let mut result = ProbeResult::default();
        // All but the format record, which is written anew.
        let all = Gap { from: vec![1], to: KEY_MAX.to_vec() };
        let mut gaps = VecDeque::from([all]);
        let mut probes = 0;
        while let Some(gap) = gaps.pop_front() {
            probes += 1;
            let Some(rest) = self.probe(name, gap, &mut result)? else { continue };
            match rest.bisect().filter(|_| probes < PROBES_MAX) {
                Some(halves) => gaps.extend(halves),
                None => result.gaps.push(rest),
            }
        }
        result.readable.sort_by(|a, b| a.first.cmp(&b.first));
        result.gaps.sort_by(|a, b| a.from.cmp(&b.from));
        // Halves that were given up meet where nothing was ever found.
        result.gaps.dedup_by(|next, gap| {
            let adjacent = gap.to == next.from;
            if adjacent {
                gap.to.clone_from(&next.to);
            }
            adjacent
        });
        Ok(result)
    }

    /// Walks into a gap from both ends; what is left of it, unless nothing is.
    fn probe(&self, name: CfName, gap: Gap, probed: &mut ProbeResult) -> Result<Option<Gap>, RebuildError> {
        let Gap { mut from, mut to } = gap;
        let mut iter = self.iter_range(name, &from, &to)?;
        iter.seek(&from);
        let forward = walk(&mut iter, ScanDirection::Forward).map(|(first, last)| ReadableRange { first, last });
        let status = iter.status();
        if let Some(range) = forward {
            from.clone_from(&range.last);
            from.push(0);
            probed.readable.push(range);
        }
        let Err(error) = status else { return Ok(None) };
        probed.errors.insert(error.into_string());
        let mut iter = self.iter_range(name, &from, &to)?;
        iter.seek_to_last();
        let backward = walk(&mut iter, ScanDirection::Backward).map(|(last, first)| ReadableRange { first, last });
        let status = iter.status();
        if let Some(range) = backward {
            to.clone_from(&range.first);
            probed.readable.push(range);
        }
        let Err(error) = status else { return Ok(None) };
        probed.errors.insert(error.into_string());
        Ok(Some(Gap { from, to }))
    }

    fn iter_range(&self, name: CfName, from: &[u8], to: &[u8]) -> Result<DBRawIterator<'_>, RebuildError> {
        let missing_cf = || RebuildError::RocksDb(format!("column family {name} is gone"));
        let handle = self.database.cf_handle(name).ok_or_else(missing_cf)?;
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        Ok(self.database.iter_total_order(&handle, options))
    }

    /// Step 2: the stretches in order, as table files. How many items they have.
    fn write_sst_files(&self, name: CfName, partial_dir: &Path, probed: &mut ProbeResult) -> Result<u64, RebuildError> {
        let mut kept = 0;
        let mut files = 0_u32;
        let new_writer = |files: u32| -> Result<SstFileWriter<'_>, RebuildError> {
            let writer = SstFileWriter::create(self.database.family_options(name));
            writer.open(partial_dir.join(format!("{files:06}.sst")))?;
            Ok(writer)
        };
        let mut writer = new_writer(files)?;
        // Before every other key; the old one may have been in a damaged block.
        writer.put(FORMAT_KEY, FORMAT.to_be_bytes())?;
        let limit = copy_limit(name, &probed.gaps);
        for range in &probed.readable {
            let mut end = range.last.clone();
            end.push(0);
            let end = end.min(limit.clone());
            if range.first >= end {
                break;
            }
            let mut iter = self.iter_range(name, &range.first, &end)?;
            iter.seek(&range.first);
            while let Some((key, value)) = iter.item() {
                if writer.file_size() > STAGED_FILE_BYTES {
                    writer.finish()?;
                    files += 1;
                    writer = new_writer(files)?;
                }
                writer.put(key, value)?;
                kept += u64::from(is_counted(name, key));
                iter.next();
            }
            if let Err(error) = iter.status() {
                // It could be read a moment ago: the disk goes on failing.
                probed.errors.insert(error.into_string());
                probed.gaps.push(Gap { from: range.first.clone(), to: end.clone() });
            }
        }
        writer.finish()?;
        Ok(kept)
    }

    /// Step 3: links the files that the errors name; all of the family's when they name none.
    fn quarantine(&self, name: CfName, errors: &BTreeSet<String>) -> Result<(), RebuildError> {
        if errors.is_empty() {
            return Ok(());
        }
        let text = name.to_string();
        let files: Vec<String> = self
            .database
            .db()
            .live_files()?
            .into_iter()
            .filter(|file| file.column_family_name == text)
            .map(|file| file.name.trim_start_matches('/').to_owned())
            .collect();
        let named: Vec<&String> =
            files.iter().filter(|file| errors.iter().any(|e| e.contains(file.as_str()))).collect();
        let quarantined = if named.is_empty() { files.iter().collect() } else { named };
        let dir = self.data_dir.join(QUARANTINE_DIR).join(&text);
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| RebuildError::Io { path, source }
        };
        fs::create_dir_all(&dir).map_err(io_error(&dir))?;
        for file in quarantined {
            let link = dir.join(file);
            match fs::hard_link(self.database.db().path().join(file), &link) {
                Ok(()) => {}
                // An attempt before this one has set it aside already; or the damage is that the file is gone.
                Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {}
                Err(source) => return Err(RebuildError::Io { path: link, source }),
            }
        }
        let reasons = dir.join(REASONS_FILE);
        let lines: String = errors.iter().flat_map(|error| [error.as_str(), "\n"]).collect();
        fs::write(&reasons, lines).map_err(io_error(&reasons))
    }

    /// Step 4. May be repeated.
    pub(crate) fn swap(&self, name: CfName) -> Result<(), RebuildError> {
        let (db, text) = (self.database.db(), name.to_string());
        let dir = self.data_dir.join(REBUILD_DIR).join(&text);
        let entries = fs::read_dir(&dir).map_err(|source| RebuildError::Io { path: dir.clone(), source })?;
        let mut files: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
        files.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
        files.sort();
        if db.cf_handle(&text).is_some() {
            db.drop_cf(&text)?;
        }
        self.database.add_family(name)?;
        let handle = db.cf_handle(&text).ok_or_else(|| RebuildError::RocksDb(format!("{text} was not created")))?;
        let mut options = IngestExternalFileOptions::default();
        // Copies: the staged files are what a repetition starts from.
        options.set_move_files(false);
        db.ingest_external_file_cf_opts(&handle, &options, files)?;
        self.index_items(name)
    }

    /// Writes the expiry and purge index rows of all items of a family. Step 5 fsyncs them.
    fn index_items(&self, name: CfName) -> Result<(), RebuildError> {
        let missing_cf = || RebuildError::RocksDb(format!("column family {name} is gone"));
        let (handle, family) = self.database.cf_handle(name).zip(self.database.family(name)).ok_or_else(missing_cf)?;
        let mut iter = self.iter_range(name, &[KeyKind::Item as u8], &[KeyKind::Item as u8 + 1])?;
        iter.seek_to_first();
        let mut batch = WriteBatch::default();
        while let Some((key, record)) = iter.item() {
            // A corrupt record gets its rows when it is repaired.
            let due = Siblings::decode_copied(record).map(|item| item.due_times()).unwrap_or_default();
            for row in DueIndex::ALL.into_iter().filter_map(|index| Some(index.row_key(index.position(due)?, key))) {
                batch.put_cf(&handle, row, b"");
            }
            iter.next();
            if batch.len() >= INDEX_BATCH_ROWS || !iter.valid() && !batch.is_empty() {
                let written = self.database.write(std::mem::take(&mut batch), &WriteOptions::default());
                written.map_err(|DiskFailure(message)| RebuildError::RocksDb(message))?;
                family.mark_dirty(self.database.tick());
            }
        }
        Ok(iter.status()?)
    }

    /// Steps 5 and 6.
    fn finish(&self, name: CfName, report: RebuildReport) -> Result<(), RebuildError> {
        self.record_report(name, report)?;
        let partial_dir = self.retire_staged(name)?;
        fs::remove_dir_all(&partial_dir).map_err(|source| RebuildError::Io { path: partial_dir, source })
    }

    /// Step 5: says on the disk that it is done. May be repeated.
    pub(crate) fn record_report(&self, name: CfName, report: RebuildReport) -> Result<(), RebuildError> {
        let meta = MetaStore::new(self.database);
        let mut corrupt = parse_names(meta.record(meta::CORRUPT_FAMILIES)?.as_deref().unwrap_or_default());
        corrupt.remove(&name);
        let mut rebuilt = meta.record(meta::REBUILT)?.map(|record| record.to_vec()).unwrap_or_default();
        let line = format!("{name} {} {}\n", report.kept, report.gaps);
        if !rebuilt.ends_with(line.as_bytes()) {
            rebuilt.extend_from_slice(line.as_bytes());
        }
        meta.apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&corrupt))), (meta::REBUILT, Some(rebuilt))])?;
        Ok(())
    }

    /// The end of a staged copy, at once and for good: after a power loss, too, it must not come back and replace what
    /// was written since. Where it is to be removed from.
    pub(crate) fn retire_staged(&self, name: CfName) -> Result<PathBuf, RebuildError> {
        let (dir, partial_dir) = (self.data_dir.join(REBUILD_DIR), self.partial_dir(name));
        let renamed = fs::rename(dir.join(name.to_string()), &partial_dir).and_then(|()| sync(&dir));
        renamed.map_err(|source| RebuildError::Io { path: dir, source })?;
        Ok(partial_dir)
    }

    /// Where a copy is that is not complete, or not needed any more.
    fn partial_dir(&self, name: CfName) -> PathBuf {
        self.data_dir.join(REBUILD_DIR).join(format!("{name}.part"))
    }
}

/// Goes on from a valid position until there is none; the first and the last key passed.
fn walk(iter: &mut DBRawIterator<'_>, direction: ScanDirection) -> Option<(Vec<u8>, Vec<u8>)> {
    let first = iter.key()?.to_vec();
    let mut last = first.clone();
    while let Some(key) = iter.key() {
        last.clear();
        last.extend_from_slice(key);
        match direction {
            ScanDirection::Forward => iter.next(),
            ScanDirection::Backward => iter.prev(),
        }
    }
    Some((first, last))
}

impl Gap {
    /// Two gaps that meet in the middle: in the middle of the numbers that the 16 bytes after the common beginning are.
    /// `None` when nothing lies between the ends.
    fn bisect(&self) -> Option<[Self; 2]> {
        let common = self.from.iter().zip(&self.to).take_while(|(a, b)| a == b).count();
        let number = |key: &[u8]| {
            let mut bytes = [0; 16];
            for (byte, key_byte) in bytes.iter_mut().zip(key.iter().skip(common)) {
                *byte = *key_byte;
            }
            u128::from_be_bytes(bytes)
        };
        let (low, high) = (number(&self.from), number(&self.to));
        let middle = low + high.checked_sub(low)? / 2;
        let mut key = self.from.get(..common)?.to_vec();
        key.extend_from_slice(&middle.to_be_bytes());
        let between = self.from < key && key < self.to;
        between.then(|| [Self { from: self.from.clone(), to: key.clone() }, Self { from: key, to: self.to.clone() }])
    }
}

/// The end of the keys that are taken over of a family with gaps.
fn copy_limit(name: CfName, gaps: &[Gap]) -> Vec<u8> {
    match name {
        // Items only: see the head of this file.
        CfName::Partition(_) if !gaps.is_empty() => vec![KeyKind::Item as u8 + 1],
        CfName::Partition(_) | CfName::Hints | CfName::Meta => KEY_MAX.to_vec(),
    }
}

/// Whether a key is one of those that people count.
fn is_counted(name: CfName, key: &[u8]) -> bool {
    let counted = if name == CfName::Hints { KeyKind::Hint } else { KeyKind::Item };
    key.first() == Some(&(counted as u8))
}

fn partition_of(name: CfName) -> Option<PartitionId> {
    match name {
        CfName::Partition(partition) => Some(partition),
        CfName::Hints | CfName::Meta => None,
    }
}

/// The names in a record, one a line. A line that is none belongs to another version and is left out.
pub(crate) fn parse_names(record: &[u8]) -> BTreeSet<CfName> {
    String::from_utf8_lossy(record).lines().filter_map(CfName::parse).collect()
}

/// The record of some names.
pub(crate) fn encode_names(names: &BTreeSet<CfName>) -> Vec<u8> {
    names.iter().flat_map(|name| [name.to_string(), "\n".to_owned()]).collect::<String>().into_bytes()
}

/// The reports in the record of rebuilt families.
pub(crate) fn parse_reports(record: &[u8]) -> Vec<RebuildReport> {
    let report = |line: &str| {
        let mut fields = line.split(' ');
        let name = CfName::parse(fields.next()?)?;
        let (kept, gaps) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        Some(RebuildReport { partition: partition_of(name), kept, gaps })
    };
    String::from_utf8_lossy(record).lines().filter_map(report).collect()
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// No key of ours begins with so many FF.
const KEY_MAX: [u8; 17] = [0xff; 17];
/// Staged copies, in the data directory.
const REBUILD_DIR: &str = "rebuild";
/// Damaged files, in the data directory. For the operator, who may remove them.
const QUARANTINE_DIR: &str = "quarantine";
/// In a staged copy: how many items, how many gaps.
const REPORT_FILE: &str = "report";
/// In a quarantine: what RocksDB said.
const REASONS_FILE: &str = "reasons.txt";
/// Probes of one family. A damaged block of 8 KiB takes about thirty; a whole file that is lost is found out to be so
/// to a four-thousandth of its range.
const PROBES_MAX: u32 = 4096;
/// Copies of one family that are begun, when blocks that were found readable are not any more.
const ATTEMPTS_MAX: u32 = 3;
/// Index rows per write: a few megabytes with the longest keys.
const INDEX_BATCH_ROWS: usize = 1024;
/// A staged file is ended above this: RocksDB handles files of this size every day.
const STAGED_FILE_BYTES: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_of_a_gap_meet_and_end() {
        let gap = |from: &[u8], to: &[u8]| Gap { from: from.to_vec(), to: to.to_vec() };
        let [low, high] = gap(&[1], &[2]).bisect().unwrap();
        assert_eq!((low.from, high.to), (vec![1], vec![2]));
        assert_eq!(low.to, high.from);
        assert_eq!(low.to.get(..2).unwrap(), [1, 128]);
        // Keys that differ late are halved where they differ.
        let (mut from, mut to) = (vec![7; 40], vec![7; 40]);
        from.push(1);
        to.push(3);
        let [low, _] = gap(&from, &to).bisect().unwrap();
        assert_eq!(low.to.get(..41).unwrap(), [&[7; 40][..], &[2]].concat());
        // Nothing fits between a key and the next one, and halving ends.
        assert_eq!(gap(&[5], &[5, 0]).bisect(), None);
        let mut rest = gap(&[1], &[2]);
        let mut steps = 0;
        while let Some([low, _]) = rest.bisect() {
            rest = low;
            steps += 1;
            assert!(steps < 1000, "halving does not end");
        }
    }

    #[test]
    fn records_of_names_and_reports_are_read_back() {
        let names = BTreeSet::from([CfName::Hints, CfName::Partition(PartitionId::new(7))]);
        assert_eq!(parse_names(&encode_names(&names)), names);
        assert_eq!(parse_names(b"p0007\nwhat is this\n"), BTreeSet::from([CfName::Partition(PartitionId::new(7))]));
        let seven = RebuildReport { partition: Some(PartitionId::new(7)), kept: 12, gaps: 1 };
        let hints = RebuildReport { partition: None, kept: 0, gaps: 0 };
        assert_eq!(parse_reports(b"p0007 12 1\nhints 0 0\nnonsense\n"), [seven, hints]);
    }
}
