//! The shard's decisions about chunk files, for I35 (rows keep their files). See `src/docs/internals/chunk-files.md`.
//!
//! ```text
//!   stage the values -> read the local copy -> the caller's checks, merge and `store` -> fsync -> unlink old files
//! ```
//!
//! To its caller, staging is part of a local read that is pending. The caller therefore repeats the checks that any
//! pending read requires, and nothing waits between its merge and its store. `store` names a staged file in the row if
//! the item keeps that value, and the other staged files are removed as soon as the caller returns.

mod corruption;
mod staging;
mod write_times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::replica::{FileJob, FileName, FileRow, FileTask, ItemKey, ReadId};
use quorate_protocol::types::{Instant, PartitionId, TableClass, TableName};
use quorate_protocol::version::Version;

pub(super) use self::corruption::SparedFiles;
pub(crate) use self::staging::{IncomingValues, StagedFile};
use self::staging::{STAGED_BYTES_MAX, Staging};
use self::write_times::WriteTimes;
use super::{DiskLevel, DiskSpace, ItemRef, ShardContext, StoredItem, Waiter};
use crate::env::InjectedBug;

/// The size from which a value gets a file. For a smaller one, the two fsyncs cost more than RocksDB's second write.
const FILE_VALUE_BYTES_MIN: usize = 128 * 1024;

/// The settings that decide which values become chunk files. Only tests use values other than the default.
#[derive(Debug, Clone, Copy)]
pub struct ChunkFileConfig {
    /// The tables whose values may have files.
    pub tables: FileTables,
    /// The size in bytes from which a value gets a file. It must not be zero.
    pub value_bytes_min: usize,
    /// The total size of the values that a shard writes at once. Further values wait.
    pub staged_bytes_max: usize,
}

impl Default for ChunkFileConfig {
    fn default() -> Self {
        Self { tables: FileTables::Chunks, value_bytes_min: FILE_VALUE_BYTES_MIN, staged_bytes_max: STAGED_BYTES_MAX }
    }
}

/// A choice of the tables whose large values are stored in chunk files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileTables {
    /// No table.
    None,
    /// The table of object chunks.
    Chunks,
    /// All tables that are not linearizable, so that every workload of the simulator uses files.
    Ordinary,
}

/// A file row as it is stored and decoded.
#[derive(Debug)]
pub(super) struct StoredRow {
    pub(super) bytes: Bytes,
    pub(super) decoded: FileRow,
}

impl StoredRow {
    /// Returns `None` if `stored` is a record or is corrupt.
    pub(super) fn decode(key: &ItemKey, stored: &Bytes) -> Option<Arc<Self>> {
        FileRow::decode(key.as_bytes(), stored).map(|decoded| Arc::new(Self { bytes: stored.clone(), decoded }))
    }
}

/// A shard's state of the chunk files that are being written.
#[derive(Debug, Default)]
pub(crate) struct ChunkFiles {
    writer: u64,
    next_counter: u64,
    /// The counters of the files that no committed row names yet, but that one still may.
    unsettled: BTreeSet<u64>,
    /// The counters of the new files that the rows of the current turn name.
    committing: Vec<u64>,
    writing: BTreeMap<ReadId, Staging>,
    writing_bytes: usize,
    /// The time at which a write last ended, or started on an idle disk.
    progress_at: Instant,
    write_times: WriteTimes,
    /// The stagings that wait for `writing_bytes` to fall, in arrival order.
    waiting: VecDeque<Staging>,
    waiting_bytes: usize,
    /// The unused files of the operation that is being resumed.
    offered: Vec<StagedFile>,
    pub(super) level: DiskLevel,
    pub(super) space: DiskSpace,
}

impl ChunkFiles {
    /// Creates the state of a new process. `writer` must be random, because a restored disk repeats any stored number.
    pub(super) fn new(writer: u64) -> Self {
        Self { writer, ..Self::default() }
    }

    pub(super) fn finish_commit(&mut self) {
        for counter in self.committing.drain(..) {
            self.unsettled.remove(&counter);
        }
    }
}

impl ShardContext<'_> {
    /// Returns whether this node writes file rows.
    pub(super) fn has_chunk_files(&self) -> bool {
        self.env.config.chunk_files.tables != FileTables::None
    }

    /// Returns whether a value of `bytes` bytes in `table` is stored in a chunk file.
    pub(crate) fn needs_file(&self, table: &[u8], bytes: usize) -> bool {
        bytes >= self.env.config.chunk_files.value_bytes_min && self.uses_files(table)
    }

    /// Returns whether the large values of `table` are stored in chunk files.
    pub(crate) fn uses_files(&self, table: &[u8]) -> bool {
        let is_selected = match self.env.config.chunk_files.tables {
            FileTables::Ordinary => !TableName::is_linearizable_name(table),
            FileTables::None | FileTables::Chunks => TableClass::of(table).holds_chunks(),
        };
        is_selected && self.has_chunk_files()
    }

    pub(crate) fn start_file_job(&mut self, id: ReadId, partition: PartitionId, task: FileTask) {
        self.storage.start_file_job(id, FileJob { partition, task });
    }

    /// Sets the row of `stored`, which replaces `before`. A version keeps its file, or takes the one that was staged
    /// for it, or else stays inline. The other files of `before` are unlinked later.
    pub(super) fn assign_files(&mut self, at: ItemRef<'_>, before: Option<&StoredItem>, stored: &mut StoredItem) {
        let files = &mut self.local.files;
        let old_row = before.and_then(|before| Some((before.item.versions(), before.row.as_ref()?)));
        stored.row = None;
        if old_row.is_none() && files.offered.is_empty() {
            return;
        }
        let old = old_row.into_iter().flat_map(|(versions, row)| versions.iter().zip(row.decoded.version_files()));
        let mut old: Vec<_> = old.filter_map(|(version, file)| Some((version, file?))).collect();
        let file_of = |version: &Version| {
            let is_same = |old: &Version| old.dot == version.dot && old.origin.checksum == version.origin.checksum;
            if let Some(kept) = old.iter().position(|(old, _)| is_same(old) && !version.tombstone) {
                return Some(old.swap_remove(kept).1);
            }
            let staged = files.offered.iter().position(|staged| staged.holds(at.key, version))?;
            let file = files.offered.swap_remove(staged).file;
            files.committing.push(file.name.counter);
            Some(file)
        };
        let row = FileRow::encode(at.key.as_bytes(), &stored.item, &stored.record, file_of);
        stored.row = row.map(|row| StoredRow::decode(at.key, &row).expect("the row was just encoded"));
        self.unlink_after_fsync(at.partition, old.into_iter().map(|(_, file)| file.name).collect());
    }

    /// Unlinks files once the current turn is fsynced. Until then, a power loss can bring back a row that names them.
    pub(super) fn unlink_after_fsync(&mut self, partition: PartitionId, names: Vec<FileName>) {
        if self.env.has_bug(InjectedBug::UnlinkBeforeFsync) {
            return self.unlink(partition, names);
        }
        if !names.is_empty() {
            self.local.durability.await_next_fsync(Waiter::Unlink(partition, names));
        }
    }

    /// Unlinks files that no durable row names.
    pub(crate) fn unlink(&mut self, partition: PartitionId, names: Vec<FileName>) {
        if !names.is_empty() {
            let id = self.next_read_id();
            self.start_file_job(id, partition, FileTask::Remove(names));
        }
    }
}
