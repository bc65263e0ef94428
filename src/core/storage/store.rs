//! The store: an open data directory and its background threads.
//!
//! ```text
//!   Store::open -> create_partitions -> start_boot -> finish_boot -> shard_handle (per shard) -> .. -> close
//! ```
//!
//! Opening durably removes the clean-shutdown marker before the caller can write, and only `close` restores it.
//! Dropping a store stops its threads and unlocks the directory, but the next boot sees an unclean shutdown. Tests use
//! this to simulate a crash.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_protocol::replica::{HintKind, replica_config_key};
use quorate_protocol::types::{ClusterId, DiskId, NodeId, PartitionId, plural};
use rocksdb::{WriteBatch, WriteOptions};

use crate::boot::{BootError, BootInfo, BootParams, BootState};
use crate::callbacks::ShardCallbacks;
use crate::cf_writer::CfWriter;
use crate::chunks::{ChunkStore, ChunkThreads};
use crate::column_family::CfName;
use crate::compactor::{CompactionControl, CompactorThread};
use crate::database::{Database, DiskFailure, SyncFn, sync_wal};
use crate::dir_identity::dir_identity;
use crate::directory::DataDirectory;
use crate::flusher::Flusher;
use crate::job_pool::JobPool;
use crate::live_files::FileWatcher;
use crate::meta::{MetaError, MetaStore, MetaWriter};
use crate::open::{OpenError, open_database, reject_other_format};
use crate::options::StoreOptions;
use crate::read_pool::{self, ReadJob};
use crate::shard::{ShardHandle, ThreadQueues};
use crate::stats::SharedStats;
use crate::threads::StorageThread;
use crate::tuning::Tuning;
use crate::{boot, flush_retry, flusher, meta, salvage, syncer};

/// An error from closing the store. The next boot reports an unclean shutdown, but no durable data is lost.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum CloseError {
    /// Shards still hold the database and could write after the clean-shutdown marker. This is a bug in the caller.
    #[error("cannot close {}: it is in use by {}; stop all shards first", path.display(), plural(shards, "shard"))]
    ShardsRunning { path: PathBuf, shards: usize },
    /// The disk failed during or before the close.
    #[error("failed to close {} cleanly: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
}

/// A node's storage engine: a locked data directory, its RocksDB database and the background threads.
#[derive(Debug)]
pub struct Store {
    // Fields drop in order: the threads must be joined before the database closes and the lock is released.
    salvage: StorageThread,
    file_watcher: Option<FileWatcher>,
    pool: JobPool<ReadJob>,
    chunk_threads: ChunkThreads,
    syncer: StorageThread,
    flusher: Flusher,
    compactor: CompactorThread,
    /// Stops last. The other threads' writes may wait for a retry, and a retry may wait for compactions until dropping
    /// `compactor` cancels them.
    flush_retries: StorageThread,
    compaction: Arc<CompactionControl>,
    pub(crate) chunks: Arc<ChunkStore>,
    pub(crate) database: Arc<Database>,
    options: StoreOptions,
    /// Whether the clean-shutdown marker existed when the store was opened.
    found_clean: bool,
    /// Whether `start_boot` has succeeded in this process.
    booted: bool,
    /// The information that lets the next process detect a moved data directory or a power loss. It is kept in memory
    /// until `finish_boot` persists it.
    boot_state: Option<BootState>,
    /// A reference-counted token that every `ShardHandle` holds, so that the store can count the live handles.
    handle_token: Arc<()>,
    directory: DataDirectory,
}

impl Store {
    /// Opens and locks the data directory, creating it if needed, and starts the storage threads.
    pub fn open(options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_with(options, Arc::new(sync_wal))
    }

    /// Opens the store with a custom function for fsyncing the write-ahead log.
    pub(crate) fn open_with(options: StoreOptions, sync: SyncFn) -> Result<Self, OpenError> {
        reject_other_format(&options)?;
        let directory = DataDirectory::open(&options.path)?;
        let mut store = Self::start(directory, options, &[], sync, Arc::default(), Arc::default())?;
        store.found_clean = store.take_clean_marker()?;
        Ok(store)
    }

    /// Opens the database and starts the threads.
    fn start(
        directory: DataDirectory,
        options: StoreOptions,
        partitions: &[PartitionId],
        sync: SyncFn,
        stats: Arc<SharedStats>,
        compaction: Arc<CompactionControl>,
    ) -> Result<Self, OpenError> {
        let tuning = Tuning::new(&options);
        let database =
            open_database(&directory.database_path(), options.supported_level, &tuning, partitions, sync, stats)?;
        let database = Arc::new(database);
        let identity =
            dir_identity(&directory).map_err(|source| OpenError::File { path: options.path.clone(), source })?;
        let chunks = Arc::new(ChunkStore::open(&database, &options, identity)?);
        let spawn_error = |source| OpenError::Thread { path: options.path.clone(), source };
        let pool = JobPool::spawn(&database, read_pool::limits(options.read_threads)).map_err(spawn_error)?;
        let chunk_threads =
            ChunkThreads::spawn(&chunks, database.partitions(), options.read_threads).map_err(spawn_error)?;
        let syncer = syncer::spawn(Arc::clone(&database), options.durability, options.interval).map_err(spawn_error)?;
        let flush_retries = flush_retry::spawn(Arc::clone(&database)).map_err(spawn_error)?;
        let flusher = Flusher::spawn(Arc::clone(&database), Arc::clone(&chunks)).map_err(spawn_error)?;
        let compactor = CompactorThread::spawn(Arc::clone(&database), Arc::clone(&compaction)).map_err(spawn_error)?;
        Ok(Self {
            salvage: salvage::spawn(Arc::clone(&database), Arc::clone(&compaction), pool.queue())
                .map_err(spawn_error)?,
            file_watcher: None,
            pool,
            chunk_threads,
            syncer,
            flusher,
            compactor,
            flush_retries,
            compaction,
            chunks,
            database,
            options,
            found_clean: false,
            booted: false,
            boot_state: None,
            handle_token: Arc::default(),
            directory,
        })
    }

    /// Returns the path of the data directory.
    #[must_use]
    pub fn path(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// Returns the partitions stored on this node, in ascending order.
    #[must_use]
    pub fn partitions(&self) -> Vec<PartitionId> {
        self.database.partitions()
    }

    /// Creates all missing `partitions` in bulk by reopening the database. Creating 400 of them one by one took minutes
    /// (rocksdb #5117). Fails if a partition is missing and any [`ShardHandle`] exists.
    pub fn create_partitions(mut self, partitions: &[PartitionId]) -> Result<Self, OpenError> {
        let present = self.database.partitions();
        if partitions.iter().all(|partition| present.binary_search(partition).is_ok()) {
            return Ok(self);
        }
        if let Some(shards) = self.running_shards() {
            return Err(OpenError::ShardsRunning { path: self.options.path, shards });
        }
        let held_max = self.file_watcher.take().map(|watcher| watcher.held_max);
        if let Some(message) = self.failure() {
            return Err(OpenError::RocksDb { path: self.options.path, message });
        }
        let Self { pool, syncer, flusher, database, options, found_clean, booted, boot_state, directory, .. } = self;
        let sync = database.sync_fn();
        let stats = Arc::clone(&database.stats);
        drop(self.salvage);
        // This joins the threads and drops the last reference to the database, which closes it.
        drop((pool, self.chunk_threads, syncer, flusher, self.compactor, self.flush_retries, self.chunks, database));
        let mut reopened = Self::start(directory, options, partitions, sync, stats, self.compaction)?;
        let path = reopened.options.path.clone();
        match reopened.meta().record(meta::DIR_IDENTITY) {
            Err(source) => return Err(OpenError::Meta { path, source }),
            Ok(Some(record)) if record == meta::ROLLED_BACK && booted && boot_state.is_none() => {
                return Err(OpenError::RolledBack { path });
            }
            Ok(_) => {}
        }
        if let Some(held_max) = held_max {
            reopened.watch_files(held_max)?;
        }
        Ok(Self { found_clean, booted, boot_state, ..reopened })
    }

    /// Makes the store fail, and save its data, when another program removes a live file. It keeps up to `held_max`
    /// more files open for that. Call this after [`Store::finish_boot`].
    pub fn watch_files(&mut self, held_max: usize) -> Result<(), OpenError> {
        let watcher = FileWatcher::spawn(Arc::clone(&self.database), self.directory.lock_path(), held_max);
        self.file_watcher = Some(watcher.map_err(|source| OpenError::Thread { path: self.path().to_owned(), source })?);
        Ok(())
    }

    /// Returns the reason for which the store accepts no more writes, if there is one.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.database.check_failure().err().map(|failure| failure.0)
    }

    /// Durably stores each partition's current and pending replica sets on a new cluster member, before any shard uses
    /// them.
    pub fn put_replica_configs(
        &self,
        configs: impl IntoIterator<Item = (PartitionId, Vec<u8>)>,
    ) -> Result<(), MetaError> {
        let failed =
            |DiskFailure(message): DiskFailure| MetaError::Failed { record: "replica configurations", message };
        let resolve = |name| {
            let missing_cf = || failed(DiskFailure(format!("column family {name} is missing")));
            CfWriter::resolve(&self.database, name).ok_or_else(missing_cf)
        };
        let _gate = self.database.swap_gate.begin_backed_up_write();
        // `meta` has the backup; see `hints`.
        let writers = [resolve(CfName::Hints)?, resolve(CfName::Meta)?];
        let mut batch = WriteBatch::default();
        for (partition, record) in configs {
            for writer in &writers {
                batch.put_cf(&writer.handle, replica_config_key(partition), &record);
            }
        }
        self.database.write(batch, &WriteOptions::default()).map_err(failed)?;
        for writer in writers {
            writer.family.mark_dirty(self.database.tick());
        }
        self.database.sync().map(|_| ()).map_err(failed)
    }

    /// Durably deletes all partitions with their chunk files, and all hints. A crash can leave any part of them.
    ///
    /// # Panics
    /// Panics if a [`ShardHandle`] exists.
    pub fn drop_items(&self) -> Result<(), MetaError> {
        assert!(self.running_shards().is_none(), "the shards must have stopped");
        let failed = |DiskFailure(message)| MetaError::Failed { record: "partitions and hints", message };
        for partition in self.database.partitions() {
            self.database.drop_family(CfName::Partition(partition)).map_err(failed)?;
            self.chunks.drop_partition(partition);
        }
        let _gate = self.database.swap_gate.begin_backed_up_write();
        let hints = CfWriter::resolve(&self.database, CfName::Hints);
        let hints = hints.ok_or_else(|| failed(DiskFailure("the hints column family is missing".to_owned())))?;
        let mut batch = WriteBatch::default();
        for kind in [HintKind::Record, HintKind::Key] {
            batch.delete_range_cf(&hints.handle, [kind as u8], [kind as u8 + 1]);
        }
        self.database.write(batch, &WriteOptions::default()).map_err(failed)?;
        hints.family.mark_dirty(self.database.tick());
        self.database.sync().map(|_| ()).map_err(failed)
    }

    /// Deletes the feed logs of a node that has left its cluster, because they list keys.
    ///
    /// # Panics
    /// Panics if a [`ShardHandle`] exists. Its next write to a log would stop all writes.
    pub fn drop_feed(&self) -> Result<(), MetaError> {
        assert!(self.running_shards().is_none(), "the shards must have stopped");
        let dropped = self.database.drop_family(CfName::Feed);
        dropped.map_err(|DiskFailure(message)| MetaError::Failed { record: "feed logs", message })
    }

    /// Returns the number of column families with a corrupt block that has not been removed yet.
    #[must_use]
    pub fn corrupt_family_count(&self) -> usize {
        self.database.corrupt_families().len()
    }

    /// Returns the shared storage stats, which remain valid across [`Store::create_partitions`].
    #[must_use]
    pub fn stats(&self) -> Arc<SharedStats> {
        Arc::clone(&self.database.stats)
    }

    /// Returns the interface to the compactor thread.
    #[must_use]
    pub fn compaction(&self) -> Arc<CompactionControl> {
        Arc::clone(&self.compaction)
    }

    /// Returns access to the node's metadata records.
    #[must_use]
    pub fn meta(&self) -> MetaStore<'_> {
        MetaStore::new(&self.database)
    }

    /// Returns a handle through which another thread can write metadata records, so that the caller does not block on
    /// the fsync.
    #[must_use]
    pub fn meta_writer(&self) -> MetaWriter {
        MetaWriter::new(Arc::clone(&self.database), self.options.supported_level)
    }

    /// Claims the directory for `node` of `cluster`, increments the boot generation and reports how the previous
    /// process ended. A new directory gets the ID `fresh_disk`.
    ///
    /// # Errors
    /// Fails if the directory belongs to another node or cluster, or cannot be accessed.
    ///
    /// # Panics
    /// Panics if the store was already booted.
    pub fn start_boot(&mut self, node: NodeId, cluster: ClusterId, fresh_disk: DiskId) -> Result<BootInfo, BootError> {
        assert!(!self.booted, "store is already booted");
        let path = self.directory.path();
        let identity = dir_identity(&self.directory).map_err(|error| self.directory_error(&error))?;
        let clean = self.found_clean;
        let durability = self.options.durability;
        let unsynced = self.directory.is_unsynced();
        let params = BootParams { node, cluster, fresh_disk, clean, unsynced, durability, dir_identity: identity };
        let (boot, boot_state) = boot::start(&self.database, path, params)?;
        (self.booted, self.boot_state) = (true, Some(boot_state));
        Ok(boot)
    }

    /// Completes startup by storing the information that lets the next process detect a moved data directory or a power
    /// loss. This overwrites what the previous process left.
    ///
    /// Call this after any possible data loss reported by [`Store::start_boot`] has been durably recorded, and before
    /// any write is acknowledged. If the process crashes earlier, the next one finds the same evidence.
    pub fn finish_boot(&mut self) -> Result<(), BootError> {
        let path = self.directory.path();
        if let Some(boot_state) = self.boot_state.take() {
            boot_state.persist(&self.database, path)?;
        }
        match self.directory.is_unsynced() {
            true => self.directory.clear_unsynced().map_err(|error| self.directory_error(&error)),
            false => Ok(()),
        }
    }

    fn directory_error(&self, error: &std::io::Error) -> BootError {
        BootError::Directory { path: self.directory.path().to_owned(), message: error.to_string() }
    }

    /// Returns RocksDB's latest sequence number, which increases with every record written.
    #[must_use]
    pub fn latest_sequence(&self) -> u64 {
        self.database.db().latest_sequence_number()
    }

    /// Divides the item cache among `shards` handles. Must be called at most once, before any handle is created.
    pub fn divide_item_cache(&mut self, shards: u16) {
        self.options.item_cache_bytes /= usize::from(shards);
    }

    /// Creates a handle to the store for one shard, which can be sent to the shard's thread.
    #[must_use]
    pub fn shard_handle(&self, callbacks: ShardCallbacks) -> ShardHandle {
        let token = Arc::clone(&self.handle_token);
        let items = self.options.item_cache_bytes;
        let queues = ThreadQueues {
            reads: self.pool.queue(),
            chunks: self.chunk_threads.queues(),
            flusher: self.flusher.tasks.clone(),
        };
        ShardHandle::new(Arc::clone(&self.database), queues, callbacks, items, token)
    }

    /// Closes the store cleanly. All commits become durable, and memtables are flushed so that the next boot has no log
    /// to replay. Fails if a [`ShardHandle`] still exists or the disk has failed.
    pub fn close(mut self) -> Result<(), CloseError> {
        let path = self.options.path.clone();
        if let Some(shards) = self.running_shards() {
            return Err(CloseError::ShardsRunning { path, shards });
        }
        self.file_watcher = None;
        self.compactor.request_stop();
        self.pool.stop();
        self.flusher.thread.stop();
        self.syncer.stop();
        // A tool, or a server that has not finished its boot, must not hide an earlier unclean shutdown.
        if self.booted && self.boot_state.is_none() || self.found_clean {
            // This fsyncs the log, so all earlier commits are durable whenever the marker is.
            let marked = self.meta().apply(&[(meta::CLEAN, Some(Vec::new()))]);
            marked.map_err(|source| CloseError::Meta { path, source })?;
        } else {
            let synced = self.database.sync();
            let failed = |failed: DiskFailure| MetaError::Failed { record: meta::CLEAN, message: failed.0 };
            synced.map_err(|error| CloseError::Meta { path, source: failed(error) })?;
        }
        // The stamp comes after the marker, because writing it blocks for as long as the chunk disk does not respond.
        tracing::info!("all writes are durable; closing the chunk directory");
        self.chunks.renew_stamp();
        // The data is already durable in the log. Flushing only saves the next boot from replaying it.
        flusher::flush_all(&self.database);
        if let Err(DiskFailure(error)) = self.database.sync_watermark() {
            tracing::warn!(error, "the next start cannot verify the last flushes");
        }
        Ok(())
    }

    /// Returns the number of live shard handles, or `None` if there are none.
    fn running_shards(&self) -> Option<usize> {
        let shards = Arc::strong_count(&self.handle_token) - 1;
        (shards > 0).then_some(shards)
    }

    /// Durably removes the clean-shutdown marker, and returns whether it existed.
    fn take_clean_marker(&self) -> Result<bool, OpenError> {
        let failed = |source| OpenError::Meta { path: self.options.path.clone(), source };
        let clean = self.meta().record(meta::CLEAN).map_err(failed)?.is_some();
        if clean {
            self.meta().apply(&[(meta::CLEAN, None)]).map_err(failed)?;
        }
        Ok(clean)
    }
}
