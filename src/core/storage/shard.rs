//! A shard's access to storage: reads, commits and fsync requests.
//!
//! Looking up a column family handle by name costs a lock, a search and a reference count update. To avoid that
//! for every read and mutation, a shard resolves its handles once into a table indexed by partition. Handles borrow the
//! database. [`ShardHandle`] therefore holds a reference-counted pointer to the database and moves to the shard's
//! thread, where [`ShardStorage`] borrows it.
//!
//! ```no_run
//! # use quorate_storage::{Store, ShardCallbacks};
//! # fn shard(store: &Store, callbacks: ShardCallbacks) {
//! let handle = store.shard_handle(callbacks);
//! std::thread::spawn(move || {
//!     let mut storage = handle.storage();
//!     // In each turn: storage.read(..), storage.commit(&batch), storage.request_sync(sequence)
//! });
//! # }
//! ```
//!
//! Each turn builds a new `WriteBatch`, because the `rocksdb` crate consumes it. Its buffer is allocated once, with the
//! size of the turn's mutations.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use bytes::Bytes;
use quorate_protocol::replica::{
    Batch, Damage, DigestRange, FeedRange, FeedSeek, FileJob, HintRange, ItemKey, ItemRange, KeyKind, KeyRange, Lookup,
    Mutation, PartitionImage, PinId, PinnedRead, ReadError, ReadId, RecordDigest, ScanRange, ScrubRange, Storage,
    StoredFeedRow, is_in_hints_family, log_entry_sequence,
};
use quorate_protocol::types::PartitionId;
use rocksdb::{ReadOptions, ReadTier, WriteBatch, WriteOptions};

use crate::ItemCacheStats;
use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::cf_writer::CfWriter;
use crate::chunks::{ChunkJob, ChunkQueues};
use crate::column_family::{CfName, ColumnFamily, family_of};
use crate::database::{Database, DiskFailure, is_cache_miss};
use crate::feed::{load_feed_row, write_feed};
use crate::flusher::FlusherTask;
use crate::hints::visit_hints;
use crate::item_cache::ItemCache;
use crate::job_pool::JobQueue;
use crate::pin::Pin;
use crate::range::read_cached_page;
use crate::read_pool::{ReadJob, ReadTask};
use crate::rebuild::RebuildError;
use crate::salvage::bad_sectors::read_at_startup;
use crate::salvage::reader::{SalvageReader, kind_span};
use crate::scan::{missing_partition, rows_of_kind};
use crate::space::{SpaceChange, write_with_replaced};

/// An error from committing a shard's write batch to RocksDB.
///
/// Whether the batch was stored is unknown until a restart. The shard must not send any reply that depends on it, and
/// must not retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum CommitError {
    /// The disk failed during or before this commit. This is fatal: every later commit returns the same error.
    #[error("the disk failed: {message}; this node accepts no more writes; check the disk and restart the node")]
    Failed { message: String },
    /// The batch writes to a partition that does not exist on this node, which is a bug in the caller. Nothing was
    /// written.
    #[error("partition {0} has no column family on this node; create it before writing to it")]
    PartitionMissing(PartitionId),
    /// The batch writes to a feed log after the node has left, which is a bug in the caller. Nothing was written.
    #[error("the feed logs were deleted, because this node has left its cluster")]
    FeedMissing,
}

/// The queues through which a shard hands work to the storage threads.
#[derive(Debug)]
pub(crate) struct ThreadQueues {
    pub(crate) reads: Arc<JobQueue<ReadJob>>,
    pub(crate) chunks: ChunkQueues,
    pub(crate) flusher: Sender<FlusherTask>,
}

/// An owned handle to the database that can be sent to a shard's thread.
#[derive(Debug)]
pub struct ShardHandle {
    database: Arc<Database>,
    queues: ThreadQueues,
    callbacks: Arc<ShardCallbacks>,
    item_cache_bytes: usize,
    /// A reference that lets the store count the live shard handles.
    _token: Arc<()>,
}

/// One shard's interface to RocksDB. Commits and cached reads run on the shard's own thread.
pub struct ShardStorage<'db> {
    database: &'db Arc<Database>,
    queues: &'db ThreadQueues,
    callbacks: &'db Arc<ShardCallbacks>,
    /// The column family writers, indexed by partition. An entry is `None` until the partition's column family handle
    /// has been looked up.
    writers: Vec<Option<CfWriter<'db>>>,
    /// The partitions whose column family was dropped or is being created. A lookup could still return the old handle,
    /// and a write to it would stop the node.
    unavailable: BTreeSet<PartitionId>,
    /// The writer for the `hints` column family, which all partitions share.
    hints: Option<CfWriter<'db>>,
    /// The writer for the `feed` column family, from the first write on.
    feed: Option<CfWriter<'db>>,
    /// Whether `hints` has been replaced since the last call to `take_hint_loss`.
    has_lost_hints: bool,
    /// Recently used items. The cache is never stale, because only this shard writes to its partitions.
    item_cache: ItemCache,
    /// Read options that use only memtables and the block cache, and fail instead of reading the disk.
    cache_only: ReadOptions,
    /// The number of consecutive ranges that have gone to the read pool.
    pool_ranges: u32,
    write_options: WriteOptions,
    pins: BTreeMap<PinId, Arc<Pin>>,
}

impl ShardHandle {
    pub(crate) fn new(
        database: Arc<Database>,
        queues: ThreadQueues,
        callbacks: ShardCallbacks,
        item_cache_bytes: usize,
        token: Arc<()>,
    ) -> Self {
        let callbacks = Arc::new(callbacks);
        database.sync_queue.register(&callbacks);
        Self { database, queues, callbacks, item_cache_bytes, _token: token }
    }

    /// Creates the shard's storage interface. It resolves a partition's handle on first use, because a handle to
    /// another shard's partition would keep its files on disk after a drop or a salvage.
    #[must_use]
    pub fn storage(&self) -> ShardStorage<'_> {
        let mut cache_only = ReadOptions::default();
        cache_only.set_read_tier(ReadTier::BlockCache);
        ShardStorage {
            database: &self.database,
            queues: &self.queues,
            callbacks: &self.callbacks,
            writers: Vec::new(),
            unavailable: BTreeSet::new(),
            hints: CfWriter::resolve(&self.database, CfName::Hints),
            feed: None,
            has_lost_hints: false,
            item_cache: ItemCache::new(self.item_cache_bytes),
            cache_only,
            pool_ranges: 0,
            write_options: WriteOptions::default(),
            pins: BTreeMap::new(),
        }
    }
}

impl<'db> ShardStorage<'db> {
    /// Commits `batch` atomically and returns its sequence number, which is higher than that of any earlier commit of
    /// any shard. An empty batch returns the latest sequence number.
    ///
    /// On return, the data has reached the operating system. It is durable once [`ShardCallbacks::durable`] reports its
    /// sequence number. Blocks while a column family that `batch` writes to is swapped (see `salvage`).
    pub fn commit(&mut self, batch: &Batch) -> Result<u64, CommitError> {
        if batch.is_empty() {
            return Ok(self.database.committed());
        }
        let is_config = |mutation: &Mutation| mutation.key.first() == Some(&(KeyKind::ReplicaConfig as u8));
        let swapping = self.database.swap_gate.begin_write(|name| match name {
            CfName::Meta => batch.mutations.iter().any(is_config),
            _ => batch.mutations.iter().any(|mutation| family_of(mutation.partition, &mutation.key) == name),
        });
        self.refresh_shared_writers();
        let mut write_batch = WriteBatch::with_capacity_bytes(encoded_bytes(batch));
        // Group the mutations by column family, so that each memtable stays in the CPU cache.
        let mut mutations: Vec<&Mutation> = batch.mutations.iter().collect();
        mutations.sort_by_key(|mutation| mutation.partition);
        let mut config_backup = None;
        let database = self.database;
        for mutation in mutations {
            if is_config(mutation)
                && let Some(meta) = CfWriter::resolve(self.database, CfName::Meta)
            {
                config_backup.insert(meta).write(mutation, &mut write_batch);
            }
            let writer = self.writer_for(mutation).ok_or(CommitError::PartitionMissing(mutation.partition))?;
            writer.write(mutation, &mut write_batch);
            if mutation.value.is_none() && log_entry_sequence(&mutation.key).is_none() {
                // Shards do not report index rows, which consist mostly of their keys.
                writer.count_replaced(database, mutation, mutation.key.len());
            }
        }
        let mut replaced = self.count_replaced(batch);
        let has_feed = !batch.feed.is_empty() && *swapping != Some(CfName::Feed);
        if has_feed {
            self.feed = self.feed.take().or_else(|| CfWriter::resolve(self.database, CfName::Feed));
            let writer = self.feed.as_mut().ok_or(CommitError::FeedMissing)?;
            write_feed(writer, &batch.feed, &mut write_batch);
            writer.take_uncounted(&mut replaced);
        }
        if *swapping == Some(CfName::Hints) {
            // The counts are stored in `hints`. They are only estimates, and not worth waiting for.
            replaced.clear();
        }
        let written = write_with_replaced(self.database, write_batch, &self.write_options, &replaced);
        let sequence = written.map_err(|DiskFailure(message)| CommitError::Failed { message })?;
        let tick = self.database.tick();
        if let Some(writer) = self.feed.as_ref().filter(|_| has_feed) {
            writer.family.mark_dirty(tick);
        }
        if let Some(writer) = config_backup {
            writer.family.mark_dirty(tick);
        }
        let copy_budget = &self.database.copy_budget;
        for (at, mutation) in batch.mutations.iter().enumerate() {
            if let Some(writer) = self.writer_for(mutation) {
                writer.family.written_rows.record(mutation, copy_budget);
                writer.family.mark_dirty(tick);
                writer.family.salvage.record_write(&mutation.key);
            }
            self.item_cache.apply(mutation, batch.coordinated.binary_search(&at).is_ok());
        }
        Ok(sequence)
    }

    /// Counts the records that `batch` replaces, and returns the changes of the counts to commit with it.
    fn count_replaced(&mut self, batch: &Batch) -> Vec<(Arc<ColumnFamily>, SpaceChange)> {
        let database = self.database;
        let replaced = batch.replaced.iter().map(|record| (&batch.mutations[record.mutation], record.bytes));
        for (mutation, bytes) in replaced.clone() {
            if let Some(writer) = self.writer(mutation.partition) {
                writer.count_replaced(database, mutation, bytes);
            }
        }
        let mut changes = Vec::new();
        for (mutation, _) in replaced {
            if let Some(writer) = self.writer(mutation.partition) {
                writer.take_uncounted(&mut changes);
            }
        }
        if let Some(writer) = &mut self.hints {
            writer.add_deleted(batch.replaced_hint_bytes);
            writer.take_uncounted(&mut changes);
        }
        changes
    }

    /// Requests an fsync of all commits up to `sequence`. [`ShardCallbacks::durable`] reports the completion.
    ///
    /// # Panics
    /// Panics if `sequence` has not been committed yet.
    pub fn request_sync(&self, sequence: u64) {
        assert!(sequence <= self.database.committed(), "cannot sync an uncommitted sequence number");
        self.database.sync_queue.request(sequence);
    }

    /// Starts creating a partition's column family in the background. When
    /// [`crate::ReadCompletion::PartitionCreated`] arrives, call [`ShardStorage::activate_partition`].
    pub fn create_partition(&mut self, partition: PartitionId) {
        self.unavailable.insert(partition);
        self.send_task(FlusherTask::CreatePartition(partition, Arc::clone(self.callbacks)));
    }

    /// Makes a partition usable after its column family has been created.
    pub fn activate_partition(&mut self, partition: PartitionId) {
        self.unavailable.remove(&partition);
    }

    /// Makes a partition unavailable, and drops its column family and its chunk files in the background.
    pub fn drop_partition(&mut self, partition: PartitionId) {
        self.unavailable.insert(partition);
        if let Some(writer) = self.writers.get_mut(partition.as_index()) {
            *writer = None;
        }
        // If the partition returns to this node, it must not see its old items.
        self.item_cache.remove_partition(partition);
        self.send_task(FlusherTask::DropPartition(partition, Arc::clone(self.callbacks)));
    }

    fn send_task(&self, task: FlusherTask) {
        if self.queues.flusher.send(task).is_err() {
            tracing::debug!("the store is closing; a partition will not be created or dropped until the next start");
        }
    }

    /// Returns the size, hits and misses of this shard's item cache.
    #[must_use]
    pub fn item_cache_stats(&self) -> ItemCacheStats {
        self.item_cache.stats()
    }

    /// Returns the writer for the column family that `mutation` belongs to.
    fn writer_for(&mut self, mutation: &Mutation) -> Option<&mut CfWriter<'db>> {
        match is_in_hints_family(&mutation.key) {
            true => self.hints.as_mut(),
            false => self.writer(mutation.partition),
        }
    }

    /// Returns the writer for a partition's column family, looking up its handle on first use and after a swap.
    fn writer(&mut self, partition: PartitionId) -> Option<&mut CfWriter<'db>> {
        let index = partition.as_index();
        if self.writers.get_mut(index).and_then(|slot| slot.take_if(|writer| writer.family.is_replaced())).is_some() {
            self.item_cache.remove_partition(partition);
        }
        if self.writers.get(index).is_none_or(Option::is_none) && !self.unavailable.contains(&partition) {
            self.resolve(partition);
        }
        self.writers.get_mut(index)?.as_mut()
    }

    fn resolve(&mut self, partition: PartitionId) {
        let Some(writer) = CfWriter::resolve(self.database, CfName::Partition(partition)) else { return };
        let index = partition.as_index();
        if self.writers.len() <= index {
            self.writers.resize_with(index + 1, || None);
        }
        self.writers[index] = Some(writer);
    }

    /// Releases the handles of `hints` and `feed` if those have been replaced.
    fn refresh_shared_writers(&mut self) {
        self.feed.take_if(|writer| writer.family.is_replaced());
        if self.hints.as_ref().is_some_and(|writer| writer.family.is_replaced()) {
            self.hints = CfWriter::resolve(self.database, CfName::Hints);
            self.has_lost_hints = true;
            self.item_cache.clear();
        }
    }

    /// Returns whether the reads of a column family have to wait for its swap.
    fn is_paused(&mut self, name: CfName) -> bool {
        self.refresh_shared_writers();
        let writer = match name {
            CfName::Partition(partition) => self.writer(partition),
            _ => self.hints.as_mut(),
        };
        writer.is_some_and(|writer| writer.family.salvage.is_paused())
    }

    fn read_job(&self, id: ReadId, task: ReadTask) -> ReadJob {
        ReadJob { id, task, callbacks: Arc::clone(self.callbacks) }
    }

    /// Starts a read that can only complete through the callback.
    fn start_read(&self, id: ReadId, task: ReadTask) {
        let job = self.read_job(id, task);
        match self.database.family(job.task.family()) {
            Some(family) => family.salvage.start_read(job, &self.queues.reads),
            None => self.queues.reads.push_or_reject(job),
        }
    }
}

impl Storage for ShardStorage<'_> {
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup {
        if self.is_paused(family_of(partition, key.as_bytes())) {
            self.start_read(id, ReadTask::Read { partition, key: key.clone() });
            return Lookup::Pending;
        }
        if let Some(record) = self.item_cache.get(partition, key.as_bytes()) {
            return Lookup::Ready(Ok(Some(record)));
        }
        let writer = match is_in_hints_family(key.as_bytes()) {
            true => self.hints.as_ref(),
            false => self.writers.get(partition.as_index()).and_then(Option::as_ref),
        };
        let Some(writer) = writer else { return Lookup::Ready(Err(missing_partition(partition))) };
        match self.database.db().get_pinned_cf_opt(&writer.handle, key.as_bytes(), &self.cache_only) {
            Ok(found) => {
                let record = found.map(|value| Bytes::copy_from_slice(&value));
                if let Some(record) = &record {
                    self.item_cache.insert(partition, key.as_bytes(), record);
                }
                Lookup::Ready(Ok(record))
            }
            // The placeholder of a corrupt item needs another read.
            Err(error) if is_cache_miss(&error) || !is_in_hints_family(key.as_bytes()) => {
                match self.queues.reads.push(self.read_job(id, ReadTask::Read { partition, key: key.clone() })) {
                    Ok(()) => Lookup::Pending,
                    Err(error) => Lookup::Ready(Err(error)),
                }
            }
            Err(error) => Lookup::Ready(Err(self.database.read_error(writer.family.name(), error))),
        }
    }

    fn is_cached(&mut self, partition: PartitionId, key: &ItemKey) -> bool {
        let Some(Some(writer)) = self.writers.get(partition.as_index()) else { return false };
        self.item_cache.contains(partition, key.as_bytes())
            || self.database.db().get_pinned_cf_opt(&writer.handle, key.as_bytes(), &self.cache_only).is_ok()
    }

    fn cached_header(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, RecordDigest)> {
        if self.is_paused(family_of(partition, key.as_bytes())) {
            return None;
        }
        self.item_cache.header(partition, key.as_bytes())
    }

    fn start_file_job(&mut self, id: ReadId, job: FileJob) {
        self.queues.chunks.submit(ChunkJob { id, job, callbacks: Arc::clone(self.callbacks) });
    }

    fn invalidate_cache(&mut self) {
        self.item_cache.clear();
    }

    fn damage(&mut self, partition: PartitionId) -> Option<Damage> {
        // The first call also releases the handle of a replaced column family, and thus its files.
        let name = CfName::Partition(partition);
        if self.is_paused(name) || !self.database.is_corrupt(name) {
            return None;
        }
        let damage = self.writer(partition)?.family.salvage.report();
        if let Damage::Items(keys) = &damage {
            for key in keys {
                self.item_cache.remove(partition, key.as_bytes());
            }
        }
        Some(damage)
    }

    fn discard_damage(&mut self, partition: PartitionId, rows: &[Mutation]) -> bool {
        let Some(family) = self.writer(partition).map(|writer| Arc::clone(&writer.family)) else { return false };
        // The shard's next commit reports a failure of this one.
        let commit_rows = || self.commit(&Batch { mutations: rows.to_vec(), ..Batch::default() }).is_ok();
        family.salvage.request_discard(commit_rows)
    }

    fn take_hint_loss(&mut self) -> bool {
        self.refresh_shared_writers();
        std::mem::take(&mut self.has_lost_hints)
    }

    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange) {
        self.start_read(id, ReadTask::Scan(partition, range));
    }

    fn pin(&mut self, pin: PinId) {
        self.pins.insert(pin, Arc::new(Pin::new(self.database)));
    }

    fn unpin(&mut self, pin: PinId) {
        self.pins.remove(&pin);
    }

    fn read_pinned(&mut self, id: ReadId, pin: PinId, partition: PartitionId, read: PinnedRead) {
        let pin = self.pins.get(&pin).expect("a shard reads only the pins that it has");
        self.start_read(id, ReadTask::Pinned(Arc::clone(pin), partition, read));
    }

    fn list_items(&mut self, id: ReadId, range: ItemRange) {
        self.start_read(id, ReadTask::Items(range));
    }

    fn list_digests(&mut self, id: ReadId, range: DigestRange) {
        self.start_read(id, ReadTask::Digests(range));
    }

    fn scrub(&mut self, id: ReadId, range: ScrubRange) {
        self.start_read(id, ReadTask::Scrub(range));
    }

    fn read_range(&mut self, id: ReadId, range: KeyRange) {
        let database = self.database;
        if (self.pool_ranges < POOL_RANGES_MAX || self.pool_ranges.is_multiple_of(POOL_RANGES_MAX))
            && !self.is_paused(CfName::Partition(range.partition))
            && let Some(writer) = self.writer(range.partition)
            && let Some(page) = read_cached_page(database, &writer.handle, &range)
            && (self.callbacks.try_complete)(ReadCompletion::Range { id, result: Ok(page) })
        {
            self.pool_ranges = 0;
            return;
        }
        self.pool_ranges = self.pool_ranges.wrapping_add(1);
        self.start_read(id, ReadTask::Range(range));
    }

    fn list_hints(&mut self, id: ReadId, range: HintRange) {
        self.start_read(id, ReadTask::Hints(range));
    }

    fn load_feed_row(&mut self, seek: FeedSeek) -> Result<Option<StoredFeedRow>, ReadError> {
        load_feed_row(self.database, seek)
    }

    fn read_feed(&mut self, id: ReadId, range: FeedRange) {
        self.start_read(id, ReadTask::Feed(range));
    }

    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError> {
        self.refresh_shared_writers();
        let writer = self.hints.as_ref().ok_or_else(|| ReadError("the hints column family is missing".to_owned()))?;
        visit_hints(self.database, &writer.handle, visit)
    }

    fn has_partition(&mut self, partition: PartitionId) -> bool {
        self.writer(partition).is_some()
    }

    fn load_replica_configs(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError> {
        self.refresh_shared_writers();
        let writer = self.hints.as_ref().ok_or_else(|| ReadError("the hints column family is missing".to_owned()))?;
        for (key, record) in rows_of_kind(self.database, CfName::Hints, &writer.handle, KeyKind::ReplicaConfig)? {
            let partition = key.get(1..).and_then(|rest| <[u8; 2]>::try_from(rest).ok());
            let partition = partition.ok_or_else(|| ReadError("malformed replica configuration key".to_owned()))?;
            visit(PartitionId::new(u16::from_be_bytes(partition)), &record);
        }
        Ok(())
    }

    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError> {
        let database = self.database;
        let writer = self.writer(partition).ok_or_else(|| missing_partition(partition))?;
        read_at_startup(database, || load_image(database, writer)).map_err(|error| ReadError(error.to_string()))
    }
}

/// Reads the state of a partition despite any damage. Deletes a recent-writes log that has a gap.
fn load_image(database: &Database, writer: &CfWriter<'_>) -> Result<PartitionImage, RebuildError> {
    let reader = SalvageReader::new(database, writer.family.name())?;
    let (log, gaps) = reader.rows(KeyKind::LogEntry)?;
    let log: Option<_> = log.into_iter().map(|(key, entry)| Some((log_entry_sequence(&key)?, entry))).collect();
    let image = PartitionImage {
        log: log.ok_or_else(|| RebuildError::RocksDb("invalid key in the recent-writes log".to_owned()))?,
        tree: reader.state_row(KeyKind::Tree)?,
        transfer_progress: reader.state_row(KeyKind::TransferProgress)?,
        scrub_progress: reader.state_row(KeyKind::ScrubProgress)?,
        vote_state: reader.state_row(KeyKind::VoteState)?,
        lost_items: reader.rows(KeyKind::LostItem)?.0.into_iter().map(|(key, _)| key).collect(),
    };
    if gaps.spans().is_empty() {
        return Ok(image);
    }
    // The shard starts a new log, which must not mix with the old one if that becomes readable again.
    let span = kind_span(KeyKind::LogEntry as u8);
    let mut batch = WriteBatch::default();
    batch.delete_range_cf(&writer.handle, span.start, span.end);
    batch.delete_cf(&writer.handle, [KeyKind::Tree as u8]);
    database.write(batch, &WriteOptions::default())?;
    writer.family.mark_dirty(database.tick());
    Ok(PartitionImage { log: Vec::new(), tree: None, ..image })
}

impl fmt::Debug for ShardStorage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardStorage").field("columns", &self.writers.iter().flatten().count()).finish_non_exhaustive()
    }
}

/// Returns the approximate size in bytes of `batch` in RocksDB's encoding.
fn encoded_bytes(batch: &Batch) -> usize {
    let value = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
    let bytes =
        batch.mutations.iter().map(|mutation| MUTATION_OVERHEAD_BYTES + mutation.key.len() + value(&mutation.value));
    let feed = batch.feed.rows.iter().map(|(id, record)| MUTATION_OVERHEAD_BYTES + id.to_key().len() + record.len());
    BATCH_HEADER_BYTES + bytes.chain(feed).sum::<usize>()
}

/// The number of consecutive ranges in the read pool after which only one in that many tries the caches first. A failed
/// attempt opens an iterator on every file of level 0, which is a third of the cost of an uncached range.
const POOL_RANGES_MAX: u32 = 8;
/// Size of a RocksDB write batch header: the sequence number and the entry count.
const BATCH_HEADER_BYTES: usize = 12;
/// Estimated overhead per write batch entry: a tag, and varints for the column family and two lengths.
const MUTATION_OVERHEAD_BYTES: usize = 12;
