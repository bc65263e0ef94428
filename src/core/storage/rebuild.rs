//! Rebuilds a corrupt column family from its readable blocks.
//!
//! While the node runs, a block with a bad checksum fails only the reads that need it: I4 (unknown is not absent). The
//! reader marks the column family (`Database::record_corruption`). The flusher thread persists the mark and disables
//! that column family's compactions, which would fail on the block forever. Other column families are unaffected; see
//! `tuning` for why a failed compaction does not stop writes.
//!
//! # Steps
//!
//! The next open rebuilds every marked column family before serving requests. It also rebuilds those that are
//! unreadable where a shard needs them at startup (see `open`).
//!
//! ```text
//!   1 find         the readable key ranges
//!   2 stage        copy them to table files in <data>/rebuild/p0007.part/, fsync, and rename to p0007/
//!   3 quarantine   hard-link the corrupt files into <data>/quarantine/p0007/
//!   4 swap         drop and recreate the column family, ingest copies of the staged files, index the items
//!   5 record       move it from the list of corrupt families to the rebuild reports, in one fsynced batch
//!   6 retire       rename p0007/ back to p0007.part/, fsync, and remove it
//! ```
//!
//! A crash before the rename in step 2 leaves the corrupt column family unchanged. After that rename, the next open
//! resumes at step 4. This can be repeated safely, because nothing else writes to the column family before the rename
//! in step 6. A `.part` directory is never swapped in. The report stays until the caller has durably recorded that the
//! partition is incomplete ([`crate::Store::clear_rebuild_reports`]).
//!
//! A rebuild needs a restart because running shards hold the column family's handle, have reads in flight and trust
//! their in-memory Merkle tree. A restart discards all of that through a well-tested path. Until then, other replicas
//! serve the unreadable items.
//!
//! # Readable ranges
//!
//! A corrupt block hides its entire key range in all levels. A lower level may hold an older record of the same key,
//! and exposing it would undo an acknowledged write. RocksDB's iterator handles this correctly: it merges a position in
//! *every* level, and is invalid if any of them fails. The search therefore iterates forward and backward until the
//! iterator fails. It then bisects the remaining gap and probes both halves, a bounded number of times.
//!
//! A corrupt blob fails the iterator in the same way, but hides only its own key. The staged files contain the readable
//! blobs inline, and later compactions move them to blob files again.
//!
//! Only the items of a partition with gaps are kept. Its recent-writes log and Merkle tree describe lost writes, so it
//! starts as a new replica that anti-entropy completes. All indexes are derived from the items again. An old digest
//! index would hide the loss from anti-entropy, and a tombstone without a purge index row would never be purged.
//!
//! # Limitations
//!
//! `meta` is not rebuilt: it holds the node's identity, and the directory is unusable without it. Readable hints are
//! kept and the others are lost, so their writes survive only in the other acknowledged copies.
//!
//! Chunk files are not touched. Those of lost rows become orphans, which the scrub removes.
//!
//! `feed` is replaced by an empty column family, for the reason given in that module.
//!
//! The search can miss readable items between two unreadable ones, above all between the first and the last item of
//! one key. Those items are part of a gap, so anti-entropy restores them too.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{DigestCodec, DueIndex, FileRow, ItemKey, KeyKind};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{ItemHeader, Siblings};
use rocksdb::{DBRawIterator, IngestExternalFileOptions, ReadOptions, SstFileWriter, WriteBatch, WriteOptions};

use crate::blob_file::BlobFile;
use crate::column_family::{CfName, FORMAT, FORMAT_KEY};
use crate::database::{Database, DiskFailure};
use crate::meta;
use crate::meta::{MetaError, MetaStore};

/// The outcome of rebuilding a corrupt column family: the number of items kept and of key ranges lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebuildReport {
    /// The rebuilt partition, or `None` for the `hints` column family.
    pub partition: Option<PartitionId>,
    /// The number of items or hints that were recovered.
    pub kept: u64,
    /// The number of unreadable key ranges, whose data is lost from this disk. Zero means that nothing was lost.
    pub gaps: u64,
}

/// An error from rebuilding a corrupt column family.
///
/// Either the column family is unchanged or its readable data has been copied completely, so the rebuild resumes when
/// the database is next opened.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum RebuildError {
    /// A file in the staging or quarantine directory could not be accessed.
    #[error("cannot access {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// A RocksDB operation failed.
    #[error("RocksDB error: {0}")]
    RocksDb(String),
    /// The list of corrupt column families or the rebuild reports could not be read or written.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl From<rocksdb::Error> for RebuildError {
    fn from(error: rocksdb::Error) -> Self {
        Self::RocksDb(error.into_string())
    }
}

/// The startup procedure that rebuilds corrupt column families from their readable blocks.
pub(crate) struct Rebuilder<'a> {
    database: &'a Database,
    data_dir: &'a Path,
}

/// An inclusive range of keys that can be read from a corrupt column family.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReadableRange {
    first: Vec<u8>,
    last: Vec<u8>,
}

/// A half-open key range `from..to` of a corrupt column family that has not been read successfully.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Gap {
    from: Vec<u8>,
    to: Vec<u8>,
}

/// The direction in which a RocksDB iterator moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanDirection {
    Forward,
    Backward,
}

/// The readable and unreadable key ranges of a corrupt column family, with the read errors encountered.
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

    /// Finishes interrupted rebuilds, and then rebuilds the column families that are recorded as corrupt or listed in
    /// `unreadable`.
    pub(crate) fn run(&self, unreadable: &[CfName]) -> Result<(), RebuildError> {
        let meta = MetaStore::new(self.database);
        let mut corrupt = parse_names(meta.record(meta::CORRUPT_FAMILIES)?.as_deref().unwrap_or_default());
        corrupt.extend(unreadable);
        // `meta` holds the node's identity, so a partial copy would be unusable.
        corrupt.remove(&CfName::Meta);
        if corrupt.remove(&CfName::Feed) {
            let replaced =
                self.database.drop_family(CfName::Feed).and_then(|()| self.database.create_family(CfName::Feed));
            replaced.map_err(|DiskFailure(message)| RebuildError::RocksDb(message))?;
            meta.apply(&[(meta::CORRUPT_FAMILIES, Some(encode_names(&corrupt)))])?;
            tracing::error!("discarded the feed logs because they were corrupt; watches use those of the other nodes");
        }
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
            tracing::error!(family = %name, kept, gaps, "rebuilt a corrupt column family from its readable data");
        }
        Ok(())
    }

    /// Returns the column families for which an interrupted rebuild left a complete copy of the readable data. Removes
    /// partial copies left by a crash.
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

    /// Prepares the rebuild of a corrupt column family: finds its readable data, copies that to a staging directory and
    /// quarantines the corrupt files.
    pub(crate) fn stage(&self, name: CfName) -> Result<RebuildReport, RebuildError> {
        self.stage_probed(name, self.find_readable(name)?)
    }

    /// Copies the readable key ranges in `probed` from a corrupt column family to a staging directory, and quarantines
    /// the corrupt files.
    ///
    /// If a range fails while it is copied, the column family is searched for readable ranges again. Otherwise the rest
    /// of that range would be lost.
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
            // Keep the gap even if everything is readable now, so that only the items are taken from an unreliable
            // disk.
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
            let source =
                io::Error::new(io::ErrorKind::InvalidData, "the stored report of a column family rebuild is malformed");
            return Err(RebuildError::Io { path, source });
        };
        Ok(RebuildReport { partition: partition_of(name), kept, gaps })
    }

    /// Finds the key ranges of a corrupt column family that can still be read.
    pub(crate) fn find_readable(&self, name: CfName) -> Result<ProbeResult, RebuildError> {
        let mut result = ProbeResult::default();
        // Skip the format record, which is rewritten.
        let all = Gap { from: vec![1], to: KEY_MAX.to_vec() };
        let mut gaps = VecDeque::from([all]);
        let (mut probes, mut prefix_probes) = (0, 0);
        while let Some(gap) = gaps.pop_front() {
            probes += 1;
            let Some(rest) = self.probe(name, gap.clone(), &mut result)? else { continue };
            let parts = rest.split_at_sort_key_prefixes(&gap);
            if parts.len() > 1 {
                prefix_probes += parts.len();
                gaps.extend(parts);
                continue;
            }
            let probes_max = PROBES_BASE + PROBES_PER_RANGE * result.readable.len() + prefix_probes;
            match rest.bisect().filter(|_| probes < probes_max) {
                Some(halves) => gaps.extend(halves),
                None => result.gaps.push(rest),
            }
        }
        result.readable.sort_by(|a, b| a.first.cmp(&b.first));
        result.gaps.sort_by(|a, b| a.from.cmp(&b.from));
        // Merge adjacent gaps that bisection split without finding readable keys.
        result.gaps.dedup_by(|next, gap| {
            let adjacent = gap.to == next.from;
            if adjacent {
                gap.to.clone_from(&next.to);
            }
            adjacent
        });
        Ok(result)
    }

    /// Searches the key range `gap` of a corrupt column family from both ends, adding its readable parts to `probed`.
    /// Returns the unreadable remainder, if any.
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
        let missing_cf = || RebuildError::RocksDb(format!("column family {name} is missing"));
        let handle = self.database.cf_handle(name).ok_or_else(missing_cf)?;
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        Ok(self.database.iter_total_order(&handle, options))
    }

    /// Copies the readable key ranges of a corrupt column family to SST files in `partial_dir`. Returns the number of
    /// items or hints copied.
    fn write_sst_files(&self, name: CfName, partial_dir: &Path, probed: &mut ProbeResult) -> Result<u64, RebuildError> {
        let mut kept = 0;
        let mut files = 0_u32;
        let new_writer = |files: u32| -> Result<SstFileWriter<'_>, RebuildError> {
            let writer = SstFileWriter::create(self.database.family_options(name));
            writer.open(partial_dir.join(format!("{files:06}.sst")))?;
            Ok(writer)
        };
        let mut writer = new_writer(files)?;
        // The format record sorts first. The old one may have been in a corrupt block.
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
                // The Merkle tree is always built again from the rows that were really copied.
                if key != [KeyKind::Tree as u8] {
                    writer.put(key, value)?;
                }
                kept += u64::from(is_counted(name, key));
                iter.next();
            }
            if let Err(error) = iter.status() {
                // The range was readable when it was probed, so the disk is still degrading.
                probed.errors.insert(error.into_string());
                probed.gaps.push(Gap { from: range.first.clone(), to: end.clone() });
            }
        }
        writer.finish()?;
        Ok(kept)
    }

    /// Preserves the corrupt blob files and the SST files named in `errors` for inspection, by hard-linking them into
    /// the quarantine directory. If neither explains the errors, links all SST files of the column family.
    fn quarantine(&self, name: CfName, errors: &BTreeSet<String>) -> Result<(), RebuildError> {
        let mut blobs = BlobFile::list(self.database, name);
        blobs.retain(|file| file.is_corrupt(self.database));
        if errors.is_empty() && blobs.is_empty() {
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
        let quarantined = if named.is_empty() && blobs.is_empty() { files.iter().collect() } else { named };
        let dir = self.data_dir.join(QUARANTINE_DIR).join(&text);
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| RebuildError::Io { path, source }
        };
        fs::create_dir_all(&dir).map_err(io_error(&dir))?;
        for file in quarantined.into_iter().map(OsStr::new).chain(blobs.iter().filter_map(|blob| blob.path.file_name()))
        {
            let link = dir.join(file);
            match fs::hard_link(self.database.db().path().join(file), &link) {
                Ok(()) => {}
                // Either an earlier attempt linked the file, or the missing file is the corruption.
                Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {}
                Err(source) => return Err(RebuildError::Io { path: link, source }),
            }
        }
        let reasons = dir.join(REASONS_FILE);
        let lines: String = errors.iter().flat_map(|error| [error.as_str(), "\n"]).collect();
        fs::write(&reasons, lines).map_err(io_error(&reasons))
    }

    /// Replaces a corrupt column family with the copy of its readable data in the staging directory. Idempotent.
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
        let handle = db
            .cf_handle(&text)
            .ok_or_else(|| RebuildError::RocksDb(format!("failed to create column family {text}")))?;
        let mut options = IngestExternalFileOptions::default();
        // Keep the staged files, because a retry after a crash needs them.
        options.set_move_files(false);
        db.ingest_external_file_cf_opts(&handle, &options, files)?;
        self.index_items(name)
    }

    /// Recreates the rows of the digest, expiry and purge indexes for all items of a rebuilt column
    /// family. The rows are fsynced later, by `record_report`.
    fn index_items(&self, name: CfName) -> Result<(), RebuildError> {
        let Some(partition) = partition_of(name) else { return Ok(()) };
        let mut codec = DigestCodec::default();
        let missing_cf = || RebuildError::RocksDb(format!("column family {name} is missing"));
        let (handle, family) = self.database.cf_handle(name).zip(self.database.family(name)).ok_or_else(missing_cf)?;
        let mut iter = self.iter_range(name, &[KeyKind::Item as u8], &[KeyKind::Item as u8 + 1])?;
        iter.seek_to_first();
        let mut batch = WriteBatch::default();
        while let Some((key, record)) = iter.item() {
            let digest = codec.encode(partition, &ListedItem::of(Bytes::copy_from_slice(key), record));
            family.written_buckets().record(&digest.key);
            batch.put_cf(&handle, digest.key, digest.value.unwrap_or_default());
            // A corrupt record gets its other rows when it is repaired.
            let item = match FileRow::decode(key, record) {
                Some(row) => ItemHeader::decode(row.header()).map(|header| header.into_parts().0),
                None => Siblings::decode_copied(record),
            };
            let due = item.map(|item| item.due_times()).unwrap_or_default();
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

    /// Records that a corrupt column family has been rebuilt, and removes the temporary copy of its data.
    fn finish(&self, name: CfName, report: RebuildReport) -> Result<(), RebuildError> {
        self.record_report(name, report)?;
        let partial_dir = self.retire_staged(name)?;
        fs::remove_dir_all(&partial_dir).map_err(|source| RebuildError::Io { path: partial_dir, source })
    }

    /// Durably stores the outcome of a column family's rebuild, and removes the column family from the list of corrupt
    /// ones. Idempotent.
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

    /// Marks the temporary copy of a rebuilt column family as obsolete, and returns the path to delete. Otherwise a
    /// restart after a power loss could restore the copy again and lose newer writes. The mark is the suffix `.part`,
    /// which is added to the directory name atomically and durably.
    pub(crate) fn retire_staged(&self, name: CfName) -> Result<PathBuf, RebuildError> {
        let (dir, partial_dir) = (self.data_dir.join(REBUILD_DIR), self.partial_dir(name));
        let renamed = fs::rename(dir.join(name.to_string()), &partial_dir).and_then(|()| sync(&dir));
        renamed.map_err(|source| RebuildError::Io { path: dir, source })?;
        Ok(partial_dir)
    }

    /// Returns the directory that holds the data salvaged from a corrupt column family while that copy is incomplete or
    /// no longer needed.
    fn partial_dir(&self, name: CfName) -> PathBuf {
        self.data_dir.join(REBUILD_DIR).join(format!("{name}.part"))
    }
}

/// Advances `iter` until it becomes invalid. Returns the first and last key visited, or `None` if there was none.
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
    /// Splits a gap at every prefix of the sort keys of the adjacent items, if probing `probed` has just found them.
    ///
    /// More items with those prefixes are likely. Bisection gains one bit per step, so it would need hundreds of steps
    /// to separate them.
    fn split_at_sort_key_prefixes(&self, probed: &Self) -> Vec<Self> {
        let mut bounds = BTreeSet::from([self.from.clone(), self.to.clone()]);
        if let Some(previous) = self.from.strip_suffix(&[0]).filter(|_| self.from != probed.from) {
            bounds.extend(sort_key_prefixes(previous).map(|prefix| [prefix, &[0xff]].concat()));
        }
        if self.to != probed.to {
            bounds.extend(sort_key_prefixes(&self.to).map(<[u8]>::to_vec));
        }
        bounds.retain(|bound| (&self.from..=&self.to).contains(&bound));
        bounds.iter().zip(bounds.iter().skip(1)).map(|(from, to)| Self { from: from.clone(), to: to.clone() }).collect()
    }

    /// Splits an unread key range in half, to narrow down the location of corruption. The midpoint is computed by
    /// treating the 16 bytes after the two bounds' common prefix as integers. Returns `None` if the midpoint is not
    /// strictly between the bounds.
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

/// Returns the prefixes of an item key that lack a part or all of its sort key. Other rows have none.
fn sort_key_prefixes(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let parts = ItemKey::from_bytes(key.to_vec().into()).and_then(|key| key.parts());
    let sort_bytes = parts.map_or(0, |(_, address)| address.sort().len());
    (key.len() - sort_bytes..key.len()).filter_map(|length| key.get(..length))
}

/// Returns the exclusive upper bound of the keys to salvage from a corrupt column family. A partition with unreadable
/// key ranges keeps only its items.
fn copy_limit(name: CfName, gaps: &[Gap]) -> Vec<u8> {
    match name {
        // Keep only the items; see the module documentation.
        CfName::Partition(_) if !gaps.is_empty() => vec![KeyKind::Item as u8 + 1],
        CfName::Partition(_) | CfName::Hints | CfName::Meta | CfName::Feed => KEY_MAX.to_vec(),
    }
}

/// Returns whether `key` is an item or hint, which counts toward [`RebuildReport::kept`].
fn is_counted(name: CfName, key: &[u8]) -> bool {
    let counted = if name == CfName::Hints { KeyKind::Hint } else { KeyKind::Item };
    key.first() == Some(&(counted as u8))
}

fn partition_of(name: CfName) -> Option<PartitionId> {
    match name {
        CfName::Partition(partition) => Some(partition),
        CfName::Hints | CfName::Meta | CfName::Feed => None,
    }
}

/// Parses a list of column family names, one per line. Skips unknown names, which another version may have written.
pub(crate) fn parse_names(record: &[u8]) -> BTreeSet<CfName> {
    String::from_utf8_lossy(record).lines().filter_map(CfName::parse).collect()
}

/// Encodes a list of column family names, one per line.
pub(crate) fn encode_names(names: &BTreeSet<CfName>) -> Vec<u8> {
    names.iter().flat_map(|name| [name.to_string(), "\n".to_owned()]).collect::<String>().into_bytes()
}

/// Parses the stored outcomes of column family rebuilds, one per line, skipping malformed lines.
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

/// An upper bound for all storage keys.
const KEY_MAX: [u8; 17] = [0xff; 17];
/// The subdirectory of the data directory that temporarily holds the data salvaged from corrupt column families.
const REBUILD_DIR: &str = "rebuild";
/// The subdirectory of the data directory for corrupt files, which the operator may inspect or remove.
const QUARANTINE_DIR: &str = "quarantine";
/// The file, stored with the data salvaged from a corrupt column family, that holds the numbers of items kept and key
/// ranges lost.
const REPORT_FILE: &str = "report";
/// The file in a quarantine directory that holds RocksDB's error messages.
const REASONS_FILE: &str = "reasons.txt";
/// Number of key ranges to try in the search for a corrupt column family's readable data. Isolating a corrupt block
/// takes about 30. The range of a completely lost table file is searched to a resolution of about 1/4,000.
const PROBES_BASE: usize = 4096;
/// Number of additional key ranges to try for each readable range found. A lost blob file leaves thousands of
/// unreadable keys all over the partition, and a fixed limit would discard the readable items between them.
const PROBES_PER_RANGE: usize = 16;
/// Maximum number of attempts to copy a column family whose blocks keep becoming unreadable.
const ATTEMPTS_MAX: u32 = 3;
/// Number of index rows per RocksDB write batch when a rebuilt column family is indexed. This is a few megabytes with
/// the longest keys.
const INDEX_BATCH_ROWS: usize = 1024;
/// Size in bytes above which the rebuild of a corrupt column family starts a new SST file. This is an ordinary file
/// size for RocksDB.
const STAGED_FILE_BYTES: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_yields_adjacent_halves_and_terminates() {
        let gap = |from: &[u8], to: &[u8]| Gap { from: from.to_vec(), to: to.to_vec() };
        let [low, high] = gap(&[1], &[2]).bisect().unwrap();
        assert_eq!((low.from, high.to), (vec![1], vec![2]));
        assert_eq!(low.to, high.from);
        assert_eq!(low.to.get(..2).unwrap(), [1, 128]);
        // Keys with a long common prefix are split where they differ.
        let (mut from, mut to) = (vec![7; 40], vec![7; 40]);
        from.push(1);
        to.push(3);
        let [low, _] = gap(&from, &to).bisect().unwrap();
        assert_eq!(low.to.get(..41).unwrap(), [&[7; 40][..], &[2]].concat());
        // No key lies between a key and its successor.
        assert_eq!(gap(&[5], &[5, 0]).bisect(), None);
        let mut rest = gap(&[1], &[2]);
        let mut steps = 0;
        while let Some([low, _]) = rest.bisect() {
            rest = low;
            steps += 1;
            assert!(steps < 1000, "bisection does not terminate");
        }
    }

    #[test]
    fn name_and_report_records_parse_and_skip_invalid_lines() {
        let names = BTreeSet::from([CfName::Hints, CfName::Partition(PartitionId::new(7))]);
        assert_eq!(parse_names(&encode_names(&names)), names);
        assert_eq!(parse_names(b"p0007\nwhat is this\n"), BTreeSet::from([CfName::Partition(PartitionId::new(7))]));
        let seven = RebuildReport { partition: Some(PartitionId::new(7)), kept: 12, gaps: 1 };
        let hints = RebuildReport { partition: None, kept: 0, gaps: 0 };
        assert_eq!(parse_reports(b"p0007 12 1\nhints 0 0\nnonsense\n"), [seven, hints]);
    }
}
