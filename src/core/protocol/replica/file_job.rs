//! The blocking work on chunk files, which a shard hands to its storage (`src/docs/internals/chunk-files.md`).
//!
//! The shard decides which values become files, which files a row names and when they are removed. The storage only
//! implements [`ChunkDir`], and calls [`FileJob::run`] on a thread that may block. The simulator runs the same jobs.
//!
//! To the rest of the storage, a [`FileRow`] is an opaque value. Commits, lookups and listings neither open nor remove
//! files, and return rows as they are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::file_row::ValuePlace;
use super::{ChunkFile, FileName, FileRow, ItemKey, ItemPage, ReadError, UnreadableCopy, decode_verified};
use crate::types::{Address, PartitionId};
use crate::version::{Siblings, Version};

/// The chunk directory of a node, with one directory per partition. All methods may block.
///
/// A directory that is unmounted or replaced must cause errors, and must never appear empty. The directory of a
/// partition is removed with the partition. The shard drops a partition only while none of its files is being written.
pub trait ChunkDir {
    /// Writes `value` to a new file, compressed or not, and fsyncs the file and its directories under any durability.
    ///
    /// An error, such as a full disk, fails only this write, and should leave no file. A failed fsync must also stop
    /// the node: I6.
    fn write(&mut self, partition: PartitionId, name: FileName, value: &[u8]) -> Result<ChunkFile, String>;

    /// Appends the decoded contents of a file to `out`, which has room for the expected `value_bytes`. The caller
    /// verifies their length and checksum.
    ///
    /// A file that is missing, has another length or cannot be decoded is [`UnreadableCopy::Corrupt`], which starts a
    /// repair. Any other failure is [`UnreadableCopy::Unavailable`].
    fn read(
        &mut self,
        partition: PartitionId,
        file: ChunkFile,
        value_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), UnreadableCopy>;

    /// Returns the name and length of each file whose position is in `positions`, in any order. A partition that has
    /// no directory yet has no files. Entries that [`FileName::parse`] rejects are skipped.
    fn list(
        &mut self,
        partition: PartitionId,
        positions: RangeInclusive<u64>,
    ) -> Result<Vec<(FileName, u64)>, ReadError>;

    /// Unlinks a file, if it exists. This needs no fsync and reports no failure, because a scrub finds what is left.
    fn remove(&mut self, partition: PartitionId, name: FileName);
}

/// A [`ChunkDir`] in memory, for the simulator and for tests.
#[derive(Debug, Clone, Default)]
pub struct MemoryChunkDir {
    /// The contents of the files.
    pub files: BTreeMap<(PartitionId, FileName), Bytes>,
    /// Whether all operations fail.
    pub is_failing: bool,
}

impl MemoryChunkDir {
    fn check(&self) -> Result<(), String> {
        if self.is_failing { Err("simulated I/O error".to_owned()) } else { Ok(()) }
    }
}

impl ChunkDir for MemoryChunkDir {
    fn write(&mut self, partition: PartitionId, name: FileName, value: &[u8]) -> Result<ChunkFile, String> {
        self.check()?;
        let length = u32::try_from(value.len()).map_err(|error| error.to_string())?;
        let previous = self.files.insert((partition, name), Bytes::copy_from_slice(value));
        assert!(previous.is_none(), "no name is used twice");
        Ok(ChunkFile { name, codec: 0, length })
    }

    fn read(
        &mut self,
        partition: PartitionId,
        file: ChunkFile,
        _: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), UnreadableCopy> {
        self.check().map_err(UnreadableCopy::Unavailable)?;
        let missing = || UnreadableCopy::Corrupt(format!("chunk file {} is missing", file.name));
        out.extend_from_slice(self.files.get(&(partition, file.name)).ok_or_else(missing)?);
        Ok(())
    }

    fn list(
        &mut self,
        partition: PartitionId,
        positions: RangeInclusive<u64>,
    ) -> Result<Vec<(FileName, u64)>, ReadError> {
        self.check().map_err(ReadError)?;
        let files = self.files.iter().filter(|((at, name), _)| *at == partition && positions.contains(&name.position));
        Ok(files.map(|((_, name), contents)| (*name, contents.len() as u64)).collect())
    }

    fn remove(&mut self, partition: PartitionId, name: FileName) {
        if !self.is_failing {
            self.files.remove(&(partition, name));
        }
    }
}

/// A unit of blocking work on the chunk files of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileJob {
    /// The partition of the files.
    pub partition: PartitionId,
    /// The work to do.
    pub task: FileTask,
}

/// The kind and parameters of a [`FileJob`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileTask {
    /// Stages the values of one item: writes all of them, or none. The shard limits the bytes of these jobs.
    Write(Vec<(FileName, Bytes)>, Option<UnverifiedValues>),
    /// Reads and verifies the full record of the item that has this address and row.
    Read(Address, FileRow),
    /// Replaces the file rows in a page of a partition transfer with their full records. The record of an item that
    /// cannot be read is left empty.
    ReadPage(ItemPage),
    /// Compares a page of a scrub with the files.
    Check(FileCheck),
    /// Unlinks files that no durable row names. A storage should reject this only when it is closing.
    Remove(Vec<FileName>),
}

/// Versions whose checksums must be verified before any file is written, which takes that work off the shard's thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnverifiedValues {
    /// The address of the item.
    pub address: Address,
    /// The versions, with their values.
    pub versions: Vec<Version>,
}

/// The file rows in one page of a scrub, and the part of the partition's directory that they must account for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileCheck {
    /// The key and row of each item, and whether its files are read. Otherwise only their lengths are checked.
    pub rows: Vec<(ItemKey, FileRow, bool)>,
    /// The positions of all files that the rows name, and of those that may lack a row.
    pub positions: RangeInclusive<u64>,
}

/// The differences between the rows and the files in one page of a scrub. A concurrent write can cause either kind.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FileFindings {
    /// The items with a missing or corrupt file.
    pub corrupt: Vec<ItemKey>,
    /// The files that none of the rows names.
    pub unnamed: Vec<FileName>,
}

/// The result of a [`FileJob`], with one variant per [`FileTask`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileOutcome {
    /// The durable files, in the order of their values, or the reason why there are none.
    Written(Result<Vec<ChunkFile>, String>),
    /// The verified item and its full record.
    Read(Result<(Siblings, Bytes), UnreadableCopy>),
    /// A page without file rows.
    Page(Result<ItemPage, ReadError>),
    /// The findings of a scrub.
    Checked(Result<FileFindings, ReadError>),
    /// The end of a removal.
    Removed,
}

impl FileJob {
    /// Does the work. May block.
    pub fn run(self, dir: &mut impl ChunkDir) -> FileOutcome {
        let partition = self.partition;
        match self.task {
            FileTask::Write(values, unverified) => FileOutcome::Written(write(dir, partition, &values, unverified)),
            FileTask::Read(address, row) => FileOutcome::Read(read_verified(dir, partition, &address, &row)),
            FileTask::ReadPage(mut page) => {
                for (item, stored) in
                    page.items.iter().zip(&mut page.records).filter(|(_, record)| FileRow::is_row(record))
                {
                    // The receiver verifies the record.
                    let record = FileRow::decode(&item.key, stored).and_then(|row| row.read(dir, partition).ok());
                    *stored = record.unwrap_or_default();
                }
                FileOutcome::Page(Ok(page))
            }
            FileTask::Check(check) => FileOutcome::Checked(check.run(dir, partition)),
            FileTask::Remove(names) => {
                for name in names {
                    dir.remove(partition, name);
                }
                FileOutcome::Removed
            }
        }
    }

    /// Returns the outcome of a job that is not run, for example because a queue is full.
    #[must_use]
    pub fn reject(self, reason: String) -> FileOutcome {
        match self.task {
            FileTask::Write(..) => FileOutcome::Written(Err(reason)),
            FileTask::Read(..) => FileOutcome::Read(Err(UnreadableCopy::Unavailable(reason))),
            FileTask::ReadPage(_) => FileOutcome::Page(Err(ReadError(reason))),
            FileTask::Check(_) => FileOutcome::Checked(Err(ReadError(reason))),
            FileTask::Remove(_) => FileOutcome::Removed,
        }
    }
}

impl FileRow {
    /// Reads the files of the row, and returns the full record without verifying its values. May block.
    pub fn read(&self, dir: &mut impl ChunkDir, partition: PartitionId) -> Result<Bytes, UnreadableCopy> {
        let mut record = Vec::with_capacity(self.digest().bytes);
        record.extend_from_slice(self.header());
        for place in &self.places {
            match place {
                ValuePlace::Inline(value) => record.extend_from_slice(value),
                ValuePlace::File { file, value_bytes } => dir.read(partition, *file, *value_bytes, &mut record)?,
            }
        }
        Ok(record.into())
    }
}

impl FileCheck {
    fn run(self, dir: &mut impl ChunkDir, partition: PartitionId) -> Result<FileFindings, ReadError> {
        let mut listed: BTreeSet<(FileName, u64)> = dir.list(partition, self.positions)?.into_iter().collect();
        let named: BTreeSet<FileName> = self.rows.iter().flat_map(|row| row.1.files()).map(|file| file.name).collect();
        let mut corrupt = Vec::new();
        for (key, row, is_read) in self.rows {
            let is_listed = row.files().all(|file| listed.remove(&(file.name, file.length.into())));
            let is_intact = |(_, address)| read_verified(dir, partition, &address, &row).is_ok();
            if !is_listed || is_read && !key.parts().is_some_and(is_intact) {
                corrupt.push(key);
            }
        }
        let unnamed = listed.into_iter().map(|(name, _)| name).filter(|name| !named.contains(name)).collect();
        Ok(FileFindings { corrupt, unnamed })
    }
}

fn read_verified(
    dir: &mut impl ChunkDir,
    partition: PartitionId,
    address: &Address,
    row: &FileRow,
) -> Result<(Siblings, Bytes), UnreadableCopy> {
    let record = row.read(dir, partition)?;
    Ok((decode_verified(address, &record)?, record))
}

fn write(
    dir: &mut impl ChunkDir,
    partition: PartitionId,
    values: &[(FileName, Bytes)],
    unverified: Option<UnverifiedValues>,
) -> Result<Vec<ChunkFile>, String> {
    if let Some(UnverifiedValues { address, versions }) = unverified
        && let Some(version) = versions.iter().find(|version| !version.has_valid_checksum(&address))
    {
        return Err(format!("the checksum of version {} does not match its value", version.dot));
    }
    let files: Result<_, _> = values.iter().map(|(name, value)| dir.write(partition, *name, value)).collect();
    if files.is_err() {
        for (name, _) in values {
            dir.remove(partition, *name);
        }
    }
    files
}
