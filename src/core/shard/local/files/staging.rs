//! Staging: writing the large values of an incoming item to chunk files, before the local copy is read.
//!
//! A shard writes a limited number of bytes at once, and further values wait in arrival order. A request that waits
//! keeps its share of the memory budget of its stream or shard, so a slow disk slows down the senders.
//!
//! A disk that has stopped must not hold those requests for ever, because other owners can serve them. After
//! [`STALL_TIMEOUT`] without a finished write, all stagings fail until the next write finishes.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{
    ChunkFile, FileName, FileTask, ItemKey, Lookup, ReadId, UnreadableCopy, UnverifiedValues,
};
use quorate_protocol::types::{Address, Instant, PartitionId, WriteId};
use quorate_protocol::version::{Dot, ItemHeader, Siblings, Version, WriteOrigin};
use quorate_protocol::wire::PutRequest;

use super::corruption::file_position;
use super::{ChunkFiles, StoredRow};
use crate::env::{InjectedBug, Ticket};
use crate::local::pending::{ReadNeed, ReadWaiter, ResumedRead};
use crate::local::{DiskLevel, ItemRef, LocalCopy, LocalRead, ShardContext};

/// The bytes that a shard writes at once. They keep a disk busy, and take a hard disk a quarter of a second.
pub(super) const STAGED_BYTES_MAX: usize = 32 << 20;
/// The bytes that may wait to be written. The memory budgets of requests normally stop the senders long before.
const WAITING_BYTES_MAX: usize = 512 << 20;
/// The time without a finished write after which the disk counts as stalled. It leaves half of a chunk write's time for
/// another owner.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const STALLED: &str = "the disk of the chunk directory has stopped responding";

/// The values that an operation is about to merge into a local copy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum IncomingValues<'a> {
    /// The value of a put, whose checksum has been verified.
    Put(&'a PutRequest),
    /// The values of an item whose checksums have been verified.
    Verified(&'a Siblings),
    /// The values of an item whose checksums staging must verify.
    Unverified(&'a Siblings),
}

/// The identity of a value that may not have a version yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ValueId {
    dot: Option<Dot>,
    write_id: WriteId,
    checksum: u64,
    bytes: usize,
}

impl ValueId {
    fn of(version: &Version) -> Self {
        let WriteOrigin { write_id, checksum, .. } = version.origin;
        Self { dot: Some(version.dot), write_id, checksum, bytes: version.value.len() }
    }

    fn is_known_to(self, item: &Siblings) -> bool {
        let Some(dot) = self.dot else { return item.versions_of(self.write_id).next().is_some() };
        // A touched value can replace its expiry tombstone.
        item.knows(dot) && item.version(dot).is_none_or(|version| !version.tombstone)
    }
}

/// A durable file that no row names yet.
#[derive(Debug)]
pub(crate) struct StagedFile {
    key: ItemKey,
    value: ValueId,
    pub(super) file: ChunkFile,
}

impl StagedFile {
    /// Returns whether the file has the value of this version of the item at `key`.
    pub(super) fn holds(&self, key: &ItemKey, version: &Version) -> bool {
        self.key == *key && self.value == ValueId { dot: self.value.dot.and(Some(version.dot)), ..ValueId::of(version) }
    }
}

/// An operation that waits for its values to be written.
#[derive(Debug)]
pub(super) struct Staging {
    partition: PartitionId,
    key: ItemKey,
    address: Address,
    ticket: Ticket,
    deadline: Option<Instant>,
    values: Vec<(ValueId, FileName, Bytes)>,
    unverified: Option<UnverifiedValues>,
    /// The local copy from before the staging, for [`InjectedBug::MergeBeforeStaging`].
    stale_copy: Option<LocalCopy>,
    /// Whether the operation has been resumed with an error, so that no row will name the files.
    has_failed: bool,
}

impl Staging {
    fn bytes(&self) -> usize {
        self.values.iter().map(|(id, ..)| id.bytes).sum()
    }

    /// Returns the failed read for the operation, unless it has already failed.
    fn fail(&mut self, reason: &str) -> Option<ResumedRead> {
        let waiter = ReadWaiter::new(self.ticket, ReadNeed::Record);
        let read = || ResumedRead {
            partition: self.partition,
            key: self.key.clone(),
            waiter,
            copy: Err(staging_error(reason)),
        };
        (!std::mem::replace(&mut self.has_failed, true)).then(read)
    }
}

impl ChunkFiles {
    /// Returns whether a value of `partition` is being staged.
    pub(crate) fn is_staging(&self, partition: PartitionId) -> bool {
        self.writing.values().chain(&self.waiting).any(|staging| staging.partition == partition)
    }

    /// Returns the time for which the disk has been writing without finishing a write.
    pub(super) fn busy_for(&self, now: Instant) -> Duration {
        if self.writing.is_empty() { Duration::ZERO } else { now.since(self.progress_at) }
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.busy_for(now) >= STALL_TIMEOUT
    }

    /// Returns the time at which the operations that wait for the disk fail.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let has_waiters = self.writing.values().chain(&self.waiting).any(|staging| !staging.has_failed);
        has_waiters.then(|| self.progress_at.after(STALL_TIMEOUT))
    }

    /// Ends a staging whose files are not being written, and that no row will name.
    fn discard(&mut self, mut staging: Staging, reason: &str) -> Option<ResumedRead> {
        for (_, name, _) in &staging.values {
            self.unsettled.remove(&name.counter);
        }
        staging.fail(reason)
    }
}

impl ShardContext<'_> {
    /// Reads the local copy into which the verified item `theirs` is to be merged, after staging its large values.
    pub(crate) fn read_for_merge(
        &mut self,
        at: ItemRef<'_>,
        address: &Address,
        ticket: Ticket,
        theirs: &Siblings,
    ) -> LocalRead {
        let staged = self.stage(at, address, ticket, IncomingValues::Verified(theirs), None);
        staged.unwrap_or_else(|| self.read_local(at, address, ticket))
    }

    /// Stages the values that need a file, and then reads the local copy like [`Self::read_local`]. Returns `None` and
    /// does nothing if no value needs one.
    ///
    /// The copy is reported as unavailable if staging fails, or could not start before `deadline`.
    pub(crate) fn stage(
        &mut self,
        at: ItemRef<'_>,
        address: &Address,
        ticket: Ticket,
        incoming: IncomingValues<'_>,
        deadline: Option<Instant>,
    ) -> Option<LocalRead> {
        // The directory of a partition that is not stored here may be about to be removed.
        if at.key.is_hint() || !self.uses_files(address.table().as_bytes()) || !self.local.has_partition(at.partition) {
            return None;
        }
        let values = self.values_to_stage(at, incoming);
        if values.is_empty() {
            return None;
        }
        if self.local.files.is_stalled(self.now.instant) {
            return Some(LocalRead::Ready(Err(staging_error(STALLED))));
        }
        if self.local.files.waiting_bytes >= WAITING_BYTES_MAX {
            let reason = format!("too many bytes are waiting for the disk (limit: {WAITING_BYTES_MAX})");
            return Some(LocalRead::Ready(Err(staging_error(&reason))));
        }
        let position = file_position(at.key.as_bytes(), self.env.view.layout.partition_bits())?;
        let mut stale_copy = None;
        if self.env.has_bug(InjectedBug::MergeBeforeStaging) {
            stale_copy = self.read_or_latch(at, address, ReadNeed::Record).filter(Result::is_ok);
        }
        let files = &mut self.local.files;
        let mut name = || {
            let counter = files.next_counter;
            files.next_counter += 1;
            files.unsettled.insert(counter);
            FileName { position, writer: files.writer, counter }
        };
        let unverified = match incoming {
            IncomingValues::Unverified(item) => Some(item.versions().to_vec()),
            IncomingValues::Put(_) | IncomingValues::Verified(_) => None,
        };
        let staging = Staging {
            partition: at.partition,
            key: at.key.clone(),
            address: address.clone(),
            ticket,
            deadline,
            values: values.into_iter().map(|(id, value)| (id, name(), value)).collect(),
            unverified: unverified.map(|versions| UnverifiedValues { address: address.clone(), versions }),
            stale_copy,
            has_failed: false,
        };
        if files.waiting.is_empty() && files.writing_bytes < self.env.config.chunk_files.staged_bytes_max {
            self.start_writing(staging);
        } else {
            self.env.counters.stagings_delayed += 1;
            files.waiting_bytes += staging.bytes();
            files.waiting.push_back(staging);
        }
        Some(LocalRead::Pending)
    }

    fn values_to_stage(&mut self, at: ItemRef<'_>, incoming: IncomingValues<'_>) -> Vec<(ValueId, Bytes)> {
        let mut values = match incoming {
            IncomingValues::Put(PutRequest { write_id, checksum, value, .. }) => {
                let id = ValueId { dot: None, write_id: *write_id, checksum: *checksum, bytes: value.len() };
                vec![(id, value.clone())]
            }
            IncomingValues::Verified(item) | IncomingValues::Unverified(item) => {
                item.versions().iter().map(|version| (ValueId::of(version), version.value.clone())).collect()
            }
        };
        values.retain(|(id, _)| id.bytes >= self.env.config.chunk_files.value_bytes_min);
        // A repair replaces all files of the item, and needs no more space than they did.
        if values.is_empty() || self.local.repairs.is_repairing(at.key) {
            return values;
        }
        // The caller's check for space will refuse the item.
        if self.local.disk_level.max(self.local.files.level) == DiskLevel::Emergency {
            return Vec::new();
        }
        if let Some(ours) = self.peek_header(at) {
            values.retain(|(id, _)| !id.is_known_to(&ours));
        }
        values
    }

    /// Returns the header of the local copy if it is in memory. It may be outdated when staging ends.
    fn peek_header(&mut self, at: ItemRef<'_>) -> Option<Siblings> {
        if let Some(stored) = self.local.items.written.get(at.key) {
            return Some(stored.item.clone());
        }
        // The result of a pending lookup is ignored, but warms the cache for the read that follows.
        let id = self.next_read_id();
        let Lookup::Ready(Ok(Some(stored))) = self.storage.read(id, at.partition, at.key) else { return None };
        let header = match StoredRow::decode(at.key, &stored) {
            Some(row) => row.decoded.header().clone(),
            None => ItemHeader::extract(&stored).ok()?,
        };
        Some(ItemHeader::decode(&header).ok()?.into_parts().0)
    }

    fn start_writing(&mut self, mut staging: Staging) {
        let id = self.next_read_id();
        let values = staging.values.iter().map(|(_, name, value)| (*name, value.clone())).collect();
        self.start_file_job(id, staging.partition, FileTask::Write(values, staging.unverified.take()));
        if self.local.files.writing.is_empty() {
            self.local.files.progress_at = self.now.instant;
        }
        self.local.files.writing_bytes += staging.bytes();
        self.local.files.writing.insert(id, staging);
    }

    /// Reads the local copy for an operation whose values have been written. Returns `None` if that read is pending,
    /// or if the operation has already failed.
    pub(crate) fn finish_staging(&mut self, id: ReadId, result: Result<Vec<ChunkFile>, String>) -> Option<ResumedRead> {
        let staging = self.local.files.writing.remove(&id)?;
        self.local.files.writing_bytes -= staging.bytes();
        self.local.files.progress_at = self.now.instant;
        let written = match result {
            Ok(written) => written,
            Err(reason) => return self.local.files.discard(staging, &reason),
        };
        self.env.counters.chunk_files_written += written.len() as u64;
        if staging.has_failed {
            self.unlink(staging.partition, written.iter().map(|file| file.name).collect());
            return self.local.files.discard(staging, STALLED);
        }
        let Staging { partition, key, address, ticket, values, stale_copy, .. } = staging;
        let staged =
            values.iter().zip(written).map(|(staged, file)| StagedFile { key: key.clone(), value: staged.0, file });
        let waiter = ReadWaiter { ticket, need: ReadNeed::Record, staged: staged.collect() };
        match stale_copy.or_else(|| self.read_or_latch(ItemRef::new(partition, &key), &address, waiter.need)) {
            Some(copy) => return Some(ResumedRead { partition, key, waiter, copy }),
            None => self.local.items.enqueue(&key, waiter),
        }
        None
    }

    /// Starts the waiting stagings that fit the limit now. Returns early with one that fails, because its deadline has
    /// passed or the disk has stalled.
    pub(crate) fn poll_stagings(&mut self) -> Option<ResumedRead> {
        let files = &mut self.local.files;
        if files.is_stalled(self.now.instant) {
            let Some(staging) = files.waiting.pop_front() else {
                return files.writing.values_mut().find_map(|staging| staging.fail(STALLED));
            };
            files.waiting_bytes -= staging.bytes();
            return files.discard(staging, STALLED);
        }
        while self.local.files.writing_bytes < self.env.config.chunk_files.staged_bytes_max {
            let staging = self.local.files.waiting.pop_front()?;
            self.local.files.waiting_bytes -= staging.bytes();
            if staging.deadline.is_some_and(|deadline| deadline <= self.now.instant) {
                return self.local.files.discard(staging, "the disk was busy until the request's deadline");
            }
            self.start_writing(staging);
        }
        None
    }

    /// Lets `store` use the `staged` files while `resume` runs, and then removes those that it has not used.
    pub(crate) fn with_staged(
        &mut self,
        partition: PartitionId,
        staged: Vec<StagedFile>,
        resume: impl FnOnce(&mut Self),
    ) {
        self.local.files.offered = staged;
        resume(self);
        let files = &mut self.local.files;
        let unused: Vec<FileName> = files.offered.drain(..).map(|staged| staged.file.name).collect();
        for name in &unused {
            files.unsettled.remove(&name.counter);
        }
        self.unlink(partition, unused);
    }

    /// Returns whether the current operation is resuming with files that were staged for it.
    pub(crate) fn has_staged_files(&self) -> bool {
        !self.local.files.offered.is_empty()
    }
}

fn staging_error(reason: &str) -> UnreadableCopy {
    UnreadableCopy::Unavailable(format!("cannot write a chunk file: {reason}"))
}
