//! The disk model: an ordered map per partition, with separate committed and durable states.
//!
//! ```text
//!   commit -> committed (in the page cache)  ..pending batches..  fsync -> durable (on stable storage)
//!   kill:       keeps all committed data; reopening the store makes it durable, like RocksDB's recovery
//!   power loss: keeps the durable data and a prefix of the pending batches
//! ```
//!
//! A batch is atomic like a RocksDB `WriteBatch`, where the checksums of the write-ahead log discard a torn batch.
//!
//! Lookups of item headers hit the cache at random. The cache may still hold the intact header of a corrupt record
//! whose value can no longer be read.
//!
//! A pin is a copy of the committed data. It shares the faults of the live records, and ends with its process.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::ops::{Bound, Range, RangeBounds};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::merkle::{ListedItem, MerkleTree, TreeMetadata, leaf_of};
use quorate_protocol::replica::{
    Batch, Damage, DigestCodec, DigestRange, DueIndex, FeedRange, FeedRowId, FeedSeek, FileJob, FileRow, FileTask,
    HintPage, HintRange, ItemKey, ItemPage, ItemRange, KeyKind, KeyRange, Lookup, MapCursor, Mutation, PartitionImage,
    PinId, PinnedRead, RangePage, ReadError, ReadId, RecordDigest, ScanPage, ScanRange, ScrubPage, ScrubRange, Storage,
    StoredFeedRow, hint_prefix, is_in_hints_family, log_entry_sequence, replica_config_key, verified_header,
};
use quorate_protocol::ring::{Layout, ReplicaConfig, ReplicaSet};
use quorate_protocol::types::{BootGeneration, Hlc, NodeId, PartitionId};
use quorate_protocol::version::{Siblings, Version, checksum};

use crate::bad_blocks::BadBlocks;
use crate::boot_record::BootRecord;
use crate::bugs::SimBug;
use crate::chunk_files::SimFiles;
use crate::input::ShardInput;
use crate::rng::SimRng;

/// The page limits of index listings and scrubs in odd-numbered partitions. No run has enough items to fill real pages.
const SHORT_PAGE_ITEMS: usize = 8;
const SHORT_PAGE_BYTES: u64 = 2048;

/// The probability that the storage fails to discard damage after it has agreed to, in parts per million.
const FAILED_SWAP_CHANCE: u32 = 150_000;

/// The time after which the health check reports a disk that hangs.
const HANG_NOTICE_NS: u64 = 200_000_000;

/// The number of recent batches that exist only in the write-ahead log.
const UNDO_BATCHES_MAX: usize = 64;

/// The partition under which the feed logs are stored, so that every fault of the disk applies to them too.
const FEED_PARTITION: PartitionId = PartitionId::new(u16::MAX);

/// The key-value rows of each partition on a disk.
type PartitionData = BTreeMap<PartitionId, BTreeMap<Bytes, Bytes>>;

/// A snapshot of a simulated disk, used for backups and clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiskImage {
    partitions: PartitionData,
    created_partitions: BTreeSet<PartitionId>,
    altered_partitions: BTreeSet<PartitionId>,
    files: SimFiles,
    boot_generation: u64,
    pub(crate) boot_record: BootRecord,
}

/// The in-memory model of one node's storage, on which the simulator exercises commits, fsyncs and disk faults. The
/// node's shards share it.
#[derive(Debug, Default)]
pub(crate) struct SimDisk {
    committed: PartitionData,
    durable: PartitionData,
    pub(crate) files: SimFiles,
    pub(crate) bad_blocks: BadBlocks,
    /// The pins of each shard, without the partitions whose storage has been replaced since.
    pins: BTreeMap<(u16, PinId), PartitionData>,
    /// The number of hints of both kinds that the storage has given up, and that the running process may still count.
    pub(crate) discarded_hints: u64,
    /// The shards that have learned of the latest of those losses.
    informed_shards: BTreeSet<u16>,
    /// The partitions for which storage exists. Creating or dropping one is immediately durable.
    created_partitions: BTreeSet<PartitionId>,
    /// The partitions in which a fault has ever changed or removed an item without a write.
    pub(crate) altered_partitions: BTreeSet<PartitionId>,
    /// The number of process starts on this disk. It is incremented and fsynced before the process sends anything.
    boot_generation: u64,
    pub(crate) boot_record: BootRecord,
    pending: VecDeque<(u64, Vec<Mutation>)>,
    /// The data needed to roll back each recent write batch: the purge state at that time, and the mutations that
    /// revert the batch.
    undo_log: VecDeque<(Option<Bytes>, Vec<Mutation>)>,
    /// The encoded items in the running process's cache, which may differ from those on the disk.
    cached: BTreeMap<Bytes, Bytes>,
    /// The sequence number of the newest committed batch.
    pub(crate) sequence: u64,
    /// A write batch that was falsely reported as committed and has yet to be applied. Used only by the injected bug
    /// `SimBug::AckBeforeCommit`.
    pub(crate) delayed_batch: Option<Batch>,
    /// The highest sequence number for which an fsync was requested.
    pub(crate) sync_requested: u64,
    /// The sequence number up to which all batches are durable.
    pub(crate) durable_to: u64,
    /// Whether an fsync is in progress.
    pub(crate) syncing: bool,
    /// Whether the disk is full, which makes commits fail.
    pub(crate) full: bool,
    /// Whether the next fsync fails.
    pub(crate) fail_sync: bool,
    /// The probability that a lookup fails, in parts per million.
    pub(crate) read_errors: u32,
    /// The same for the jobs on chunk files only.
    pub(crate) file_errors: u32,
    /// The probability that a lookup of a key hint fails, which drops the key hint, in parts per million.
    pub(crate) key_hint_errors: u32,
    /// The factor by which lookups and fsyncs are slowed down.
    pub(crate) slowdown: u64,
    /// The time during which no read or fsync completes.
    pub(crate) hang: Range<u64>,
    /// The backup that `Fault::RestoreBackup` restores next, if one was taken.
    pub(crate) backup: Option<DiskImage>,
    /// The inactive copy of this disk, if the disk has been cloned. The next disk-cloning fault swaps it with the
    /// active contents.
    pub(crate) clone_image: Option<DiskImage>,
}

/// The probability, in parts per million, that an asynchronous read sees the disk as of its start rather than its
/// completion. A real read thread may run at any time in between.
const EARLY_READ_CHANCE: u32 = 500_000;

/// The probability that an item's header is cached, in parts per million.
const HEADER_CACHED_CHANCE: u32 = 400_000;

/// An asynchronous disk read that has not completed yet.
#[derive(Debug)]
pub(crate) enum PendingRead {
    /// A read that is executed when it completes.
    Queued(DiskRead),
    /// A read that was executed as soon as it was requested.
    Done(ShardInput),
}

/// A read request from a shard to the simulated disk.
#[derive(Debug)]
pub(crate) enum DiskRead {
    /// A point lookup of one stored item.
    Read(ReadId, PartitionId, ItemKey),
    /// A request for one page of a partition's item keys.
    Scan(ReadId, PartitionId, ScanRange),
    /// A request for one page of the writes stored for hinted handoff.
    Hints(ReadId, HintRange),
    /// A request for one page of a partition's items with their hashes.
    Items(ReadId, ItemRange),
    /// A request for one page of a partition's digest index.
    Digests(ReadId, DigestRange),
    /// A request to compare one page of records with the digest index.
    Scrub(ReadId, ScrubRange),
    /// A request for one page of the items that share a key, ordered by sort key.
    Range(ReadId, KeyRange),
    /// A request for one page of a feed log.
    Feed(ReadId, FeedRange),
    /// A job on chunk files, which may also write or remove some.
    File(ReadId, FileJob),
}

impl PendingRead {
    pub(crate) const fn is_file_job(&self) -> bool {
        matches!(self, Self::Queued(DiskRead::File(..)) | Self::Done(ShardInput::File { .. }))
    }

    /// Completes the read and returns its result as an input for the shard.
    pub(crate) fn complete(self, disk: &mut SimDisk, rng: &mut SimRng, bug: Option<SimBug>) -> ShardInput {
        match self {
            Self::Queued(request) => request.execute(disk, rng, bug),
            Self::Done(result) => result,
        }
    }
}

impl DiskRead {
    fn execute(&self, disk: &mut SimDisk, rng: &mut SimRng, bug: Option<SimBug>) -> ShardInput {
        match self {
            Self::Read(id, partition, key) => {
                ShardInput::Read { id: *id, result: disk.lookup(rng, bug, *partition, key) }
            }
            Self::Scan(id, partition, range) => ShardInput::Scan {
                id: *id,
                page: disk.bad_blocks.check(*partition, |_| false).map(|()| disk.scan(*partition, range)),
            },
            Self::Hints(id, range) => ShardInput::Hints { id: *id, page: disk.hints(range) },
            Self::Items(id, range) => ShardInput::Items {
                id: *id,
                page: disk.bad_blocks.check(range.partition, |key| *key >= range.from).map(|()| disk.items(range)),
            },
            Self::Digests(id, range) => ShardInput::Items {
                id: *id,
                page: disk.bad_blocks.check(range.partition, |_| false).map(|()| disk.digests(bug, range)),
            },
            Self::Scrub(id, range) => ShardInput::Scrub {
                id: *id,
                page: disk.bad_blocks.check(range.partition, |key| *key > range.after).map(|()| disk.scrub(range)),
            },
            Self::Range(id, range) => {
                let checked = disk.bad_blocks.check(range.partition, |key| (&range.from..&range.until).contains(&key));
                ShardInput::Range { id: *id, page: checked.map(|()| disk.range(range)) }
            }
            Self::File(id, job) => {
                let is_failing = rng.chance(disk.read_errors.max(disk.file_errors))
                    || disk.full && matches!(job.task, FileTask::Write(..));
                let outcome = disk.files.run(job.clone(), is_failing, bug);
                if matches!(job.task, FileTask::Remove(_)) {
                    disk.check_files(job.partition);
                }
                ShardInput::File { id: *id, outcome }
            }
            Self::Feed(id, range) => ShardInput::FeedRows { id: *id, rows: disk.feed_page(rng, range) },
        }
    }
}

impl SimDisk {
    pub(crate) fn new() -> Self {
        Self { slowdown: 1, ..Self::default() }
    }

    /// Commits a batch atomically and returns its sequence number, or `None` if the disk is full.
    pub(crate) fn commit(&mut self, batch: Batch) -> Option<u64> {
        if self.full {
            return None;
        }
        self.sequence += 1;
        // Copy the value as RocksDB does, because a slice would keep the entire receive buffer alive.
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let mut mutations = Vec::with_capacity(batch.mutations.len());
        for Mutation { partition, key, value } in batch.mutations {
            if value.is_none() && log_entry_sequence(&key).is_some() {
                let log =
                    self.committed.get(&partition).into_iter().flat_map(|map| rows_of_kind(map, KeyKind::LogEntry));
                let earlier = log.map(|(old, _)| old).take_while(|old| **old < key);
                mutations.extend(earlier.map(|old| Mutation { partition, key: old.clone(), value: None }));
            }
            mutations.push(Mutation { partition, key, value: value.as_ref().map(copy) });
        }
        let feed_mutation =
            |id: FeedRowId, value| Mutation { partition: FEED_PARTITION, key: id.to_key().to_vec().into(), value };
        let deleted = batch.feed.deleted.into_iter().flat_map(|range| self.feed_rows(range));
        mutations.extend(deleted.map(|(id, _)| feed_mutation(id, None)));
        mutations.extend(batch.feed.rows.into_iter().map(|(id, record)| feed_mutation(id, Some(record))));
        for mutation in &mutations {
            self.cached.remove(&mutation.key);
            if let Some(stored) = mutation.value.as_ref().filter(|_| mutation.key[0] == KeyKind::Item as u8) {
                self.files.record_commit(mutation.partition, &mutation.key, stored);
            }
        }
        let undo = mutations.iter().map(|mutation| Mutation {
            value: self.row(mutation.partition, &mutation.key).cloned(),
            ..mutation.clone()
        });
        self.undo_log.push_back((self.boot_record.purge_record().cloned(), undo.collect()));
        if self.undo_log.len() > UNDO_BATCHES_MAX {
            self.undo_log.pop_front();
        }
        apply(&mut self.committed, &mutations);
        self.pending.push_back((self.sequence, mutations));
        Some(self.sequence)
    }

    /// Puts an encoded item into the simulated cache regardless of the disk's contents, unless its key is already
    /// cached.
    pub(crate) fn cache_record(&mut self, key: Bytes, record: Bytes) {
        self.cached.entry(key).or_insert(record);
    }

    /// Returns the sequence number of the newest batch that was reported to a shard as committed.
    pub(crate) fn reported_sequence(&self) -> u64 {
        self.sequence + u64::from(self.delayed_batch.is_some())
    }

    /// Makes all batches up to sequence number `to` durable.
    pub(crate) fn make_durable(&mut self, to: u64) {
        while self.pending.front().is_some_and(|(at, _)| *at <= to) {
            let Some((at, mutations)) = self.pending.pop_front() else { break };
            apply(&mut self.durable, &mutations);
            self.durable_to = at;
        }
    }

    /// Models a failed fsync whose pages the kernel marks clean: pending batches up to `to` never become durable.
    pub(crate) fn drop_pending(&mut self, to: u64) {
        self.pending.retain(|(at, _)| *at > to);
        self.durable_to = to;
    }

    /// Simulates a power loss. Of the write batches that are not yet fsynced, the oldest `survivors` are kept and the
    /// rest are lost.
    pub(crate) fn lose_power(&mut self, survivors: usize) {
        for (_, mutations) in self.pending.drain(..).take(survivors) {
            apply(&mut self.durable, &mutations);
        }
        self.committed = self.durable.clone();
        self.undo_log.clear();
        self.durable_to = self.sequence;
        self.files.lose_power();
    }

    /// Returns the number of batches that are committed but not yet durable.
    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Opens the store for a new process, which makes all committed batches durable. Returns the new boot generation.
    pub(crate) fn open(&mut self) -> BootGeneration {
        self.boot_generation += 1;
        self.discarded_hints = 0;
        self.pins.clear();
        self.undo_log.clear();
        self.cached.clear();
        self.make_durable(self.sequence);
        self.created_partitions.clone().into_iter().for_each(|partition| self.check_files(partition));
        self.sync_requested = self.sequence;
        self.syncing = false;
        self.fail_sync = false;
        BootGeneration::new(self.boot_generation)
    }

    /// Returns a snapshot of the disk's durable contents.
    pub(crate) fn image(&self) -> DiskImage {
        let (partitions, created_partitions) = (self.durable.clone(), self.created_partitions.clone());
        DiskImage {
            partitions,
            created_partitions,
            altered_partitions: self.altered_partitions.clone(),
            files: self.files.clone(),
            boot_generation: self.boot_generation,
            boot_record: self.boot_record.clone(),
        }
    }

    /// Returns a snapshot of the disk's committed contents, including batches that are not yet durable.
    pub(crate) fn committed_image(&self) -> DiskImage {
        DiskImage { partitions: self.committed.clone(), ..self.image() }
    }

    /// Replaces the disk's contents with `image` and returns the previous durable contents.
    pub(crate) fn replace(&mut self, image: DiskImage) -> DiskImage {
        self.pending.clear();
        self.cached.clear();
        self.committed = image.partitions.clone();
        self.undo_log.clear();
        let partitions = std::mem::replace(&mut self.durable, image.partitions);
        let created_partitions = std::mem::replace(&mut self.created_partitions, image.created_partitions);
        let boot_record = image.boot_record.copied_over(&self.boot_record);
        let boot_record = std::mem::replace(&mut self.boot_record, boot_record);
        DiskImage {
            partitions,
            created_partitions,
            altered_partitions: std::mem::replace(&mut self.altered_partitions, image.altered_partitions),
            files: std::mem::replace(&mut self.files, image.files),
            boot_generation: std::mem::replace(&mut self.boot_generation, image.boot_generation),
            boot_record,
        }
    }

    /// Writes the initial state of a member of a new cluster: the replica configuration of every partition, and storage
    /// for the partitions that the member owns.
    pub(crate) fn bootstrap(&mut self, layout: &Layout, me: NodeId) {
        self.created_partitions = layout.owned_by(me).collect();
        for partition in layout.partitions() {
            self.put_replica_config(partition, &ReplicaConfig::new(ReplicaSet::of(layout, partition)));
        }
    }

    /// Drops all partitions and hints, as a written-off node does at its start.
    pub(crate) fn drop_items(&mut self) {
        let stored = self.committed.keys().chain(&self.created_partitions).copied();
        for partition in stored.filter(|partition| *partition != FEED_PARTITION).collect::<BTreeSet<_>>() {
            self.drop_partition(partition);
            self.retain(partition, |key| key[0] != KeyKind::Hint as u8 && key[0] != KeyKind::KeyHint as u8);
        }
    }

    /// Returns whether reads and fsyncs that begin at the time `now` have to wait.
    pub(crate) fn hangs_at(&self, now: u64) -> bool {
        self.hang.contains(&now)
    }

    /// Returns the time for which the node's health check has reported that this disk hangs.
    pub(crate) fn failed_for(&self, now: u64) -> Option<Duration> {
        now.checked_sub(self.hang.start + HANG_NOTICE_NS).filter(|_| self.hangs_at(now)).map(Duration::from_nanos)
    }

    pub(crate) fn put_replica_config(&mut self, partition: PartitionId, config: &ReplicaConfig) {
        let record: Bytes = config.to_record().into();
        for image in [&mut self.committed, &mut self.durable] {
            image.entry(partition).or_default().insert(replica_config_key(partition), record.clone());
        }
    }

    /// Creates storage for the given partitions unless it already exists.
    pub(crate) fn create_partitions(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        self.created_partitions.extend(partitions);
    }

    /// Returns whether storage exists for a partition.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        self.created_partitions.contains(&partition)
    }

    /// Drops a partition's storage. Rows in the hints column family are kept.
    pub(crate) fn drop_partition(&mut self, partition: PartitionId) {
        self.created_partitions.remove(&partition);
        self.files.drop_partition(partition);
        self.bad_blocks.remove_partition(partition);
        self.cached.clear();
        self.retain(partition, |key| is_in_hints_family(key));
        self.remove_from_pins(partition);
    }

    fn remove_from_pins(&mut self, partition: PartitionId) {
        self.pins.values_mut().for_each(|pin| drop(pin.remove(&partition)));
    }

    /// Permanently removes the rows of a partition that `keep` rejects. Neither an fsync nor a power loss restores
    /// them.
    fn retain(&mut self, partition: PartitionId, keep: impl Fn(&Bytes) -> bool) {
        self.undo_log.clear();
        for image in [&mut self.committed, &mut self.durable] {
            if let Some(map) = image.get_mut(&partition) {
                map.retain(|key, _| keep(key));
            }
        }
        for (_, mutations) in &mut self.pending {
            mutations.retain(|mutation| mutation.partition != partition || keep(&mutation.key));
        }
    }

    /// Returns the committed record at `key` without injecting faults.
    pub(crate) fn stored(&self, partition: PartitionId, key: &Bytes) -> Option<&Bytes> {
        Some(self.files.record(partition, key, self.row(partition, key)?))
    }

    /// Returns the committed value at `key`, which may be a file row.
    fn row(&self, partition: PartitionId, key: &Bytes) -> Option<&Bytes> {
        self.committed.get(&partition)?.get(key)
    }

    /// Returns the key and stored value of every item of `partition` that is committed or could survive a power loss.
    pub(crate) fn recoverable_items(&self, partition: PartitionId) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let durable = self.durable.get(&partition).into_iter().flat_map(|map| rows_of_kind(map, KeyKind::Item));
        let pending = self.pending.iter().flat_map(|(_, mutations)| mutations);
        let pending =
            pending.filter(move |mutation| mutation.partition == partition && mutation.key[0] == KeyKind::Item as u8);
        durable.chain(pending.filter_map(|mutation| Some((&mutation.key, mutation.value.as_ref()?))))
    }

    /// Returns the record at `key` that is certain to survive a power loss, without injecting faults.
    pub(crate) fn stored_durably(&self, partition: PartitionId, key: &Bytes) -> Option<&Bytes> {
        Some(self.files.record(partition, key, self.durable.get(&partition)?.get(key)?))
    }

    /// Reads an item for a shard. The read fails with probability `read_errors`.
    pub(crate) fn lookup(
        &self,
        rng: &mut SimRng,
        bug: Option<SimBug>,
        partition: PartitionId,
        key: &ItemKey,
    ) -> Result<Option<Bytes>, ReadError> {
        if key.key_hint_parts().is_some() {
            if rng.chance(self.key_hint_errors) {
                return Err(ReadError("simulated read error".to_owned()));
            }
        } else if rng.chance(self.read_errors) {
            return match bug {
                Some(SimBug::ErrorAsAbsent) => Ok(None),
                _ => Err(ReadError("simulated read error".to_owned())),
            };
        }
        Ok(self.row(partition, key.as_bytes()).map(|stored| self.bad_blocks.lookup(key.as_bytes(), stored)))
    }

    /// Reads one page of a partition's item keys from the simulated disk.
    pub(crate) fn scan(&self, partition: PartitionId, range: &ScanRange) -> ScanPage {
        self.committed.get(&partition).map_or_default(|map| range.read(&mut MapCursor::new(map)))
    }

    /// Lists a page of the digest index for a shard.
    fn digests(&self, bug: Option<SimBug>, range: &DigestRange) -> ItemPage {
        let Some(map) = self.committed.get(&range.partition) else { return ItemPage::default() };
        if bug == Some(SimBug::SkipTreeLeaf) {
            let mut page = range.read(&mut MapCursor::new(map));
            // Partition bits do not matter here: any subset of the items will do if it is the same on all nodes.
            page.items.retain(|item| !leaf_of(&item.key, 0).is_multiple_of(4));
            return page;
        }
        let limit = if range.partition.as_u16() % 2 == 1 { SHORT_PAGE_ITEMS } else { range.limit };
        DigestRange { limit, ..range.clone() }.read(&mut MapCursor::new(map))
    }

    /// Compares a page of records with the digest index for a shard.
    fn scrub(&mut self, range: &ScrubRange) -> ScrubPage {
        let Some(map) = self.committed.get(&range.partition) else { return ScrubPage::default() };
        let bytes = if range.partition.as_u16() % 2 == 1 { SHORT_PAGE_BYTES } else { range.bytes };
        let page = ScrubRange { bytes, ..range.clone() }.read(&mut MapCursor::new(map));
        let split = page.next.as_ref().filter(|_| page.splits_hash).and_then(|last| last[1..].first_chunk());
        self.files.split_hashes.extend(split.map(|hash| u64::from_be_bytes(*hash)));
        page
    }

    /// Returns whether the digest index of a partition has exactly the rows that its records call for.
    pub(crate) fn index_matches_records(&self, partition: PartitionId) -> bool {
        let Some(map) = self.committed.get(&partition) else { return true };
        let mut rows = DigestRange::all(partition, Bytes::new(), usize::MAX).read(&mut MapCursor::new(map)).items;
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        rows_of_kind(map, KeyKind::Item).map(|(key, record)| ListedItem::of(key.clone(), record)).eq(rows)
    }

    /// Lists hints for a shard. The simulated disk stores hints in the same map as the items of their partition.
    pub(crate) fn hints(&self, range: &HintRange) -> HintPage {
        let Some(map) = self.committed.get(&range.partition) else { return HintPage::default() };
        let prefix: Bytes = hint_prefix(range.kind, range.target, range.partition).into();
        let from = range.after.as_ref().map_or_else(|| prefix.clone(), |key| key.as_bytes().clone());
        let after = |key: &Bytes| range.after.as_ref().is_none_or(|after| key > after.as_bytes());
        let mut rows = map.range(from..).take_while(|(key, _)| key.starts_with(&prefix)).filter(|(key, _)| after(key));
        let key = |bytes: &Bytes| ItemKey::from_hint_row(bytes.clone()).expect("only hints have this prefix");
        let hints = rows.by_ref().take(range.limit).map(|(at, record)| (key(at), record.clone())).collect();
        HintPage { hints, more: rows.next().is_some() }
    }

    /// Lists items and their hashes for a shard.
    pub(crate) fn items(&self, range: &ItemRange) -> ItemPage {
        let Some(map) = self.committed.get(&range.partition) else { return ItemPage::default() };
        let until = range.until.clone().unwrap_or(Bytes::from_static(&[KeyKind::Item as u8 + 1]));
        let from = range.from.clone().max(range.after.clone());
        if from >= until {
            return ItemPage::default();
        }
        let rows = map.range(from..until).filter(|(key, _)| **key > range.after);
        let (mut page, mut bytes) = (ItemPage::default(), 0);
        for (key, record) in rows {
            let item = ListedItem::of(key.clone(), record);
            let is_full = range.record_bytes > 0 && bytes > 0 && bytes + item.bytes as usize > range.record_bytes;
            if page.items.len() == range.limit || is_full {
                page.more = true;
                break;
            }
            bytes += item.bytes as usize;
            page.items.push(item);
            if range.record_bytes > 0 {
                page.records.push(record.clone());
            }
        }
        page
    }

    /// Reads one page of the items that share a key from the simulated disk.
    pub(crate) fn range(&self, range: &KeyRange) -> RangePage {
        let Some(map) = self.committed.get(&range.partition) else { return RangePage::default() };
        // Simulated items are too few and too small to make a read use the digest index by itself.
        KeyRange { uses_index: range.uses_index || map.len() % 2 == 1, ..range.clone() }.page_of(map)
    }

    /// Returns the committed rows of the feed logs in `range`.
    fn feed_rows<R: RangeBounds<FeedRowId>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = StoredFeedRow> + use<'_, R> {
        let key = |id: &FeedRowId| Bytes::copy_from_slice(&id.to_key());
        let keys = (range.start_bound().map(key), range.end_bound().map(key));
        let rows = self.committed.get(&FEED_PARTITION).map(|map| map.range(keys)).into_iter().flatten();
        rows.map(|(key, record)| (FeedRowId::from_key(key).expect("only feed rows are stored here"), record.clone()))
    }

    /// Reads a page of a feed log for a shard. Half of the pages are short. The read fails like a lookup.
    fn feed_page(&self, rng: &mut SimRng, range: &FeedRange) -> Result<Vec<StoredFeedRow>, ReadError> {
        if rng.chance(self.read_errors) {
            return Err(ReadError("simulated read error".to_owned()));
        }
        let limit = rng.pick(&[SHORT_PAGE_ITEMS, usize::MAX]);
        Ok(range.page_of(self.feed_rows(range.rows.clone()).take(limit)))
    }

    /// Returns the keys and records of all committed hints.
    pub(crate) fn stored_hints(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.committed.values().flat_map(|map| rows_of_kind(map, KeyKind::Hint))
    }

    /// Returns the rows of all committed key hints.
    pub(crate) fn stored_key_hints(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.committed.values().flat_map(|map| rows_of_kind(map, KeyKind::KeyHint))
    }

    /// Removes about half of the fsynced hints of both kinds, as the salvage of a running node does.
    pub(crate) fn discard_hints(&mut self, rng: &mut SimRng) {
        let mut lost = Vec::new();
        for (partition, map) in &self.durable {
            let rows = rows_of_kind(map, KeyKind::Hint).chain(rows_of_kind(map, KeyKind::KeyHint));
            let flushed = rows.filter(|(key, value)| self.row(*partition, key) == Some(value));
            lost.extend(flushed.map(|(key, _)| (*partition, key.clone())));
        }
        lost.retain(|_| rng.chance(500_000));
        for (partition, key) in &lost {
            self.retain(*partition, |other| other != key);
        }
        self.cached.clear();
        self.discarded_hints += lost.len() as u64;
        self.informed_shards.clear();
    }

    /// Removes all feed logs, as a running node does if they are corrupt.
    pub(crate) fn discard_feed(&mut self) {
        self.retain(FEED_PARTITION, |_| false);
    }

    /// Removes all key hints, as the rebuild of a corrupt column family may. Returns their number.
    pub(crate) fn lose_key_hints(&mut self) -> u64 {
        let count = self.stored_key_hints().count() as u64;
        for partition in self.committed.keys().copied().collect::<Vec<_>>() {
            self.retain(partition, |key| key[0] != KeyKind::KeyHint as u8);
        }
        count
    }

    /// Silently corrupts a random item by flipping a bit of a value or truncating the record. Returns its location.
    pub(crate) fn corrupt_item(&mut self, rng: &mut SimRng, bug: Option<SimBug>) -> Option<(PartitionId, Bytes)> {
        let (partition, key) = self.random_item(rng)?;
        let record = self.row(partition, &key)?.clone();
        if self.files.damage(rng, partition, &key, &record) {
            return Some((partition, key));
        }
        let corrupt = corrupt_record(rng, &key, &record, bug)?;
        self.overwrite(partition, &key, &corrupt);
        Some((partition, key))
    }

    /// Silently corrupts every item.
    pub(crate) fn corrupt_all_items(&mut self, rng: &mut SimRng) {
        self.make_durable(self.sequence);
        for (partition, map) in self.committed.clone() {
            for (key, record) in rows_of_kind(&map, KeyKind::Item) {
                if let Some(corrupt) = corrupt_record(rng, key, record, None) {
                    self.overwrite(partition, key, &corrupt);
                }
            }
        }
    }

    /// Flips a bit in the header of a random item: in its version vector, a dot, a timestamp, a length or a checksum.
    /// Returns whether an item was changed.
    pub(crate) fn corrupt_header(&mut self, rng: &mut SimRng) -> bool {
        let Some((partition, key)) = self.random_item(rng) else { return false };
        let Some(record) = self.row(partition, &key).cloned() else { return false };
        // The values follow the header. Any bit of a file row may flip.
        let values = match Siblings::decode(&record) {
            Ok(item) => item.value_bytes(),
            Err(_) if FileRow::decode(&key, &record).is_some() => 0,
            Err(_) => return false,
        };
        let mut corrupt = record.to_vec();
        corrupt[rng.index(record.len() - values)] ^= 1 << rng.below(8);
        self.overwrite(partition, &key, &corrupt.into());
        true
    }

    /// Corrupts a hint, a stored Merkle tree or a partition's recent-writes log. Log corruption is simulated by
    /// deleting both the log and the tree, because the real store would rebuild the partition from its items alone.
    pub(crate) fn corrupt_state(&mut self, rng: &mut SimRng) -> bool {
        let kinds = [KeyKind::LogEntry, KeyKind::Tree, KeyKind::Hint].map(|kind| kind as u8);
        let has_kind = |key: &&Bytes| key.first().is_some_and(|kind| kinds.contains(kind));
        let rows =
            self.committed.iter().flat_map(|(at, map)| map.keys().filter(has_kind).map(|key| (*at, key.clone())));
        let rows: Vec<(PartitionId, Bytes)> = rows.collect();
        if rows.is_empty() {
            return false;
        }
        let (partition, key) = rows[rng.index(rows.len())].clone();
        if key[0] == KeyKind::LogEntry as u8 {
            self.retain(partition, |key| key[0] == KeyKind::Hint as u8 || !kinds.contains(&key[0]));
            self.boot_record.recent_writes_lost = true;
            return true;
        }
        let Some(record) = self.stored(partition, &key) else { return false };
        let mut corrupt = record.to_vec();
        let byte = rng.index(corrupt.len());
        corrupt[byte] ^= 1 << rng.below(8);
        self.overwrite(partition, &key, &corrupt.into());
        true
    }

    /// Loses or corrupts a few tree checkpoints, or the newest deltas, on a disk that was just opened. This destroys no
    /// data, so it may happen on any number of nodes.
    pub(crate) fn corrupt_checkpoints(&mut self, rng: &mut SimRng) {
        for partition in self.created_partitions.clone() {
            let Some(map) = self.committed.get(&partition).filter(|_| rng.chance(100_000)) else { continue };
            let kind = rng.pick(&[KeyKind::Tree, KeyKind::Tree, KeyKind::LogEntry]);
            let Some((key, record)) = rows_of_kind(map, kind).next_back() else { continue };
            let (key, mut corrupt) = (key.clone(), record.to_vec());
            if kind == KeyKind::Tree && rng.chance(500_000) {
                self.retain(partition, |other| *other != key);
                continue;
            }
            // A log entry ends with the checksum of its deltas.
            let byte = if kind == KeyKind::Tree { rng.index(corrupt.len()) } else { corrupt.len() - 1 };
            corrupt[byte] ^= 1 << rng.below(8);
            self.overwrite(partition, &key, &corrupt.into());
        }
    }

    /// Removes a stored row without leaving a trace, to simulate silent data loss.
    pub(crate) fn lose_record(&mut self, partition: PartitionId, key: &Bytes) {
        self.cached.remove(key);
        self.altered_partitions.insert(partition);
        self.retain(partition, |other| other != key);
    }

    /// Corrupts a batch in the middle of the write-ahead log. Recovery stops there and drops all later batches.
    pub(crate) fn corrupt_wal(&mut self, rng: &mut SimRng) {
        self.revert_batches(rng.index(self.undo_log.len() + 1));
        self.boot_record.wal_corrupt = true;
    }

    /// Drops the recent batches of the current purge state, and leaves no evidence of that.
    pub(crate) fn roll_back_silently(&mut self) {
        let older = self
            .undo_log
            .iter()
            .rposition(|(purge_record, _)| purge_record.as_ref() != self.boot_record.purge_record());
        self.revert_batches(older.map_or(0, |at| at + 1));
    }

    /// Reverts the recent batches, except for the oldest `intact` ones.
    fn revert_batches(&mut self, intact: usize) {
        for (purge_record, undo) in self.undo_log.drain(intact..).rev() {
            apply(&mut self.committed, &undo);
            self.boot_record.set_purge_record(purge_record);
        }
        self.pending.clear();
        self.durable = self.committed.clone();
        self.created_partitions.clone().into_iter().for_each(|partition| self.excuse_missing_files(partition));
    }

    /// Returns the keys of an item's hints, including those whose removal is not fsynced yet.
    pub(crate) fn hint_keys<'a>(
        &'a self,
        partition: PartitionId,
        item: &'a ItemKey,
    ) -> impl Iterator<Item = &'a Bytes> {
        let maps = [&self.committed, &self.durable].into_iter().filter_map(move |image| image.get(&partition));
        maps.flat_map(|map| rows_of_kind(map, KeyKind::Hint))
            .map(|(key, _)| key)
            .filter(|key| key.ends_with(item.as_bytes()))
    }

    /// Returns whether the purge index lists an item that is due for cleanup before the timestamp `horizon`.
    pub(crate) fn has_purge_rows_below(&self, horizon: Hlc) -> bool {
        let end = DueIndex::Purge.row_key(horizon.to_bits(), &[]);
        self.committed
            .values()
            .filter_map(|map| rows_of_kind(map, KeyKind::PurgeIndex).next())
            .any(|(key, _)| *key < end)
    }

    pub(crate) fn random_item(&self, rng: &mut SimRng) -> Option<(PartitionId, Bytes)> {
        let items = self
            .committed
            .iter()
            .flat_map(|(partition, map)| rows_of_kind(map, KeyKind::Item).map(|(key, _)| (*partition, key.clone())));
        let items: Vec<(PartitionId, Bytes)> = items.collect();
        if items.is_empty() { None } else { Some(items[rng.index(items.len())].clone()) }
    }

    fn overwrite(&mut self, partition: PartitionId, key: &Bytes, record: &Bytes) {
        if ![KeyKind::LogEntry, KeyKind::Tree, KeyKind::Hint].iter().any(|kind| key[0] == *kind as u8) {
            self.altered_partitions.insert(partition);
        }
        if let Some(before) = self.row(partition, key).cloned() {
            let pinned = self.pins.values_mut().filter_map(|pin| pin.get_mut(&partition)?.get_mut(key));
            pinned.filter(|value| **value == before).for_each(|value| *value = record.clone());
            self.cache_record(key.clone(), before);
        }
        for image in [&mut self.committed, &mut self.durable] {
            if let Some(value) = image.get_mut(&partition).and_then(|map| map.get_mut(key)) {
                *value = record.clone();
            }
        }
    }
}

fn corrupt_record(rng: &mut SimRng, key: &Bytes, record: &Bytes, bug: Option<SimBug>) -> Option<Bytes> {
    let item = Siblings::decode(record).ok()?;
    let with_value = item.versions().iter().position(|version| !version.value.is_empty());
    let Some(at) = with_value.filter(|_| bug == Some(SimBug::ChecksumCorruptValue) || rng.chance(700_000)) else {
        return Some(record.slice(..record.len() / 2));
    };
    if item.register().is_some() {
        // The only value is at the end of the record.
        let mut corrupt = record.to_vec();
        *corrupt.last_mut()? ^= 1 << rng.below(8);
        return Some(corrupt.into());
    }
    let mut versions: Vec<Version> = item.versions().to_vec();
    let version = versions.get_mut(at)?;
    let mut value = version.value.to_vec();
    let byte = rng.index(value.len());
    value[byte] ^= 1 << rng.below(8);
    version.value = value.into();
    if bug == Some(SimBug::ChecksumCorruptValue) {
        let (_, address) = ItemKey::from_bytes(key.clone())?.parts()?;
        version.origin.checksum = checksum(&address, version.origin.write_id, false, &version.value);
    }
    Siblings::from_parts(item.vector().clone(), versions).map(|item| item.to_record())
}

/// Returns the rows of a partition whose keys are of the given kind.
fn rows_of_kind(map: &BTreeMap<Bytes, Bytes>, kind: KeyKind) -> btree_map::Range<'_, Bytes, Bytes> {
    map.range::<[u8], _>((Bound::Included(&[kind as u8][..]), Bound::Excluded(&[kind as u8 + 1][..])))
}

fn apply(image: &mut PartitionData, mutations: &[Mutation]) {
    for mutation in mutations {
        let map = image.entry(mutation.partition).or_default();
        match &mutation.value {
            Some(value) => drop(map.insert(mutation.key.clone(), value.clone())),
            None => drop(map.remove(&mutation.key)),
        }
    }
}

/// The storage interface through which a shard reads its node's simulated disk during one event-loop iteration.
pub(crate) struct ShardDisk<'a> {
    pub(crate) shard: u16,
    pub(crate) disk: &'a mut SimDisk,
    pub(crate) rng: &'a mut SimRng,
    /// The asynchronous reads started during this event-loop turn.
    pub(crate) reads: &'a mut Vec<PendingRead>,
    /// The probability that a lookup completes asynchronously, in parts per million.
    pub(crate) async_read_chance: u32,
    pub(crate) bug: Option<SimBug>,
}

impl ShardDisk<'_> {
    fn queue_read(&mut self, request: DiskRead) {
        self.reads.push(match self.rng.chance(EARLY_READ_CHANCE) {
            true => PendingRead::Done(request.execute(self.disk, self.rng, self.bug)),
            false => PendingRead::Queued(request),
        });
    }

    /// Returns an encoded Merkle tree as a shard reads it from the simulated disk. If the bug `SimBug::UseStaleTree` is
    /// injected, the tree falsely claims to include the newest write.
    fn stored_tree(&self, record: &Bytes, map: &BTreeMap<Bytes, Bytes>) -> Bytes {
        let stamped = MerkleTree::from_record(record).filter(|_| self.bug == Some(SimBug::UseStaleTree));
        let Some((tree, stamp)) = stamped else { return record.clone() };
        let newest = rows_of_kind(map, KeyKind::LogEntry).next_back().and_then(|(key, _)| log_entry_sequence(key));
        let sequence = newest.unwrap_or(stamp.sequence);
        tree.to_record(TreeMetadata { sequence, ..stamp }).expect("a stored tree is complete")
    }
}

impl Storage for ShardDisk<'_> {
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup {
        self.disk.cached.remove(key.as_bytes());
        if self.rng.chance(self.async_read_chance) {
            self.queue_read(DiskRead::Read(id, partition, key.clone()));
            return Lookup::Pending;
        }
        Lookup::Ready(self.disk.lookup(self.rng, self.bug, partition, key))
    }

    fn is_cached(&mut self, _: PartitionId, _: &ItemKey) -> bool {
        !self.rng.chance(self.async_read_chance)
    }

    fn cached_header(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, RecordDigest)> {
        let key = key.as_bytes();
        self.rng.chance(HEADER_CACHED_CHANCE).then_some(())?;
        let record = self.disk.cached.get(key).or_else(|| self.disk.row(partition, key))?;
        Some((verified_header(key, record)?, RecordDigest::of(key, record)))
    }

    fn damage(&mut self, partition: PartitionId) -> Option<Damage> {
        self.disk.bad_blocks.damage(partition)
    }

    fn discard_damage(&mut self, partition: PartitionId, rows: &[Mutation]) -> bool {
        // The swap can fail after the rows are committed, which leaves the damage in place.
        let mut lost = BTreeSet::new();
        if !self.rng.chance(FAILED_SWAP_CHANCE) {
            let Some(items) = self.disk.bad_blocks.discard(partition) else { return false };
            let index_row = |key| DigestCodec::default().encode(partition, &ListedItem::absent(key)).key;
            lost.extend(items.iter().cloned().map(index_row));
            lost.extend(items);
            lost.insert(Bytes::from_static(&[KeyKind::Tree as u8]));
            self.disk.remove_from_pins(partition);
        }
        lost.extend(rows.iter().map(|row| row.key.clone()));
        self.disk.retain(partition, |key| !lost.contains(key));
        apply(&mut self.disk.committed, rows);
        apply(&mut self.disk.durable, rows);
        true
    }

    fn take_hint_loss(&mut self) -> bool {
        self.disk.discarded_hints > 0 && self.disk.informed_shards.insert(self.shard)
    }

    fn invalidate_cache(&mut self) {
        self.disk.cached.clear();
    }

    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange) {
        self.queue_read(DiskRead::Scan(id, partition, range));
    }

    fn pin(&mut self, pin: PinId) {
        let copy = |at: &PartitionId| (*at, self.disk.committed.get(at).cloned().unwrap_or_default());
        let partitions = self.disk.created_partitions.iter().map(copy).collect();
        self.disk.pins.insert((self.shard, pin), partitions);
    }

    fn unpin(&mut self, pin: PinId) {
        self.disk.pins.remove(&(self.shard, pin));
    }

    fn read_pinned(&mut self, id: ReadId, pin: PinId, partition: PartitionId, read: PinnedRead) {
        let SimDisk { pins, bad_blocks, files, read_errors, .. } = &mut *self.disk;
        let map = pins[&(self.shard, pin)].get(&partition);
        let map = map.ok_or_else(|| ReadError(format!("partition {partition} has been replaced")));
        let result = match read {
            PinnedRead::Scan(range) => {
                let map = bad_blocks.check(partition, |_| false).and(map);
                ShardInput::Scan { id, page: map.map(|map| range.read(&mut MapCursor::new(map))) }
            }
            PinnedRead::Records(keys) => {
                let lookup = |key: &ItemKey| {
                    if self.rng.chance(*read_errors) {
                        return Err(ReadError("simulated read error".to_owned()));
                    }
                    let key = key.as_bytes();
                    let stored = map.clone()?.get(key).inspect(|stored| files.check_pinned(partition, key, stored));
                    Ok(stored.map(|stored| bad_blocks.lookup(key, stored)))
                };
                ShardInput::Items { id, page: PinnedRead::page_of(&keys, lookup) }
            }
        };
        self.reads.push(PendingRead::Done(result));
    }

    fn start_file_job(&mut self, id: ReadId, job: FileJob) {
        self.queue_read(DiskRead::File(id, job));
    }

    fn list_items(&mut self, id: ReadId, range: ItemRange) {
        self.queue_read(DiskRead::Items(id, range));
    }

    fn list_digests(&mut self, id: ReadId, range: DigestRange) {
        self.queue_read(DiskRead::Digests(id, range));
    }

    fn scrub(&mut self, id: ReadId, range: ScrubRange) {
        self.queue_read(DiskRead::Scrub(id, range));
    }

    fn read_range(&mut self, id: ReadId, range: KeyRange) {
        self.queue_read(DiskRead::Range(id, range));
    }

    fn list_hints(&mut self, id: ReadId, range: HintRange) {
        self.queue_read(DiskRead::Hints(id, range));
    }

    fn load_feed_row(&mut self, seek: FeedSeek) -> Result<Option<StoredFeedRow>, ReadError> {
        Ok(match seek {
            FeedSeek::AtOrAfter(id) => self.disk.feed_rows(id..).next(),
            FeedSeek::AtOrBefore(id) => self.disk.feed_rows(..=id).next_back(),
        })
    }

    fn read_feed(&mut self, id: ReadId, range: FeedRange) {
        self.queue_read(DiskRead::Feed(id, range));
    }

    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError> {
        for (key, record) in self.disk.stored_hints().chain(self.disk.stored_key_hints()) {
            let key = ItemKey::from_hint_row(key.clone()).ok_or_else(|| ReadError("invalid hint key".to_owned()))?;
            visit(&key, record.len());
        }
        Ok(())
    }

    fn has_partition(&mut self, partition: PartitionId) -> bool {
        self.disk.has_partition(partition)
    }

    fn load_replica_configs(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError> {
        for (partition, map) in &self.disk.committed {
            if let Some(record) = map.get(&replica_config_key(*partition)) {
                visit(*partition, record);
            }
        }
        Ok(())
    }

    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError> {
        let Some(map) = self.disk.committed.get(&partition) else { return Ok(PartitionImage::default()) };
        let entry = |(key, value): (&Bytes, &Bytes)| {
            let sequence = log_entry_sequence(key);
            let sequence =
                sequence.ok_or_else(|| ReadError("recent-writes log key has no sequence number".to_owned()))?;
            Ok((sequence, value.clone()))
        };
        Ok(PartitionImage {
            log: rows_of_kind(map, KeyKind::LogEntry).map(entry).collect::<Result<_, ReadError>>()?,
            tree: map.get([KeyKind::Tree as u8].as_slice()).map(|record| self.stored_tree(record, map)),
            lost_items: rows_of_kind(map, KeyKind::LostItem).map(|(key, _)| key.clone()).collect(),
            vote_state: map.get([KeyKind::VoteState as u8].as_slice()).cloned(),
            scrub_progress: map.get([KeyKind::ScrubProgress as u8].as_slice()).cloned(),
            transfer_progress: map.get([KeyKind::TransferProgress as u8].as_slice()).cloned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a discarded Merkle tree reappeared long after it was current. No process had loaded the tree,
    /// so none had deleted it.
    #[test]
    fn power_loss_does_not_restore_discarded_state() {
        let (mut disk, partition) = (SimDisk::new(), PartitionId::new(0));
        let keys = [KeyKind::LogEntry, KeyKind::Tree].map(|kind| Bytes::from(vec![kind as u8]));
        let write = |key: &Bytes| Mutation { partition, key: key.clone(), value: Some(Bytes::from_static(b"state")) };
        disk.commit(Batch { mutations: keys.iter().map(write).collect(), ..Batch::default() });
        let mut rng = SimRng::new(0, "corruption");
        while !disk.boot_record.recent_writes_lost {
            disk.corrupt_state(&mut rng);
        }
        disk.lose_power(disk.pending());
        assert!(keys.iter().all(|key| disk.stored(partition, key).is_none()));
    }
}
