//! The store: a data directory that is open, and the threads that serve it.
//!
//! ```text
//!   Store::open -> create_partitions -> begin_boot -> shard_seat, one a shard -> .. -> close
//! ```
//!
//! Opening takes the clean marker away, durably, before anything else is written; only `close` puts it back. A store
//! that is dropped instead stops its threads and lets go of the directory, and the next boot is an unclean one: that
//! is what the tests do in place of killing a process.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_protocol::replica::replica_config_key;
use quorate_protocol::types::{ClusterId, DiskId, NodeId, PartitionId};
use rocksdb::{WriteBatch, WriteOptions};

use crate::boot::{BootError, BootInfo, BootParams, BootState};
use crate::callbacks::ShardCallbacks;
use crate::column_family::CfName;
use crate::database::{Database, DiskFailure, SyncFn, sync_wal};
use crate::dir_identity::dir_identity;
use crate::directory::DataDirectory;
use crate::flusher::Flusher;
use crate::meta::{MetaError, MetaStore, MetaWriter};
use crate::open::{OpenError, open_database};
use crate::options::StoreOptions;
use crate::read_pool::ReadPool;
use crate::rebuild::{RebuildReport, parse_reports};
use crate::shard::ShardHandle;
use crate::stats::SharedStats;
use crate::syncer::Syncer;
use crate::tuning::Tuning;
use crate::{boot, flusher, meta};

/// The store was not closed cleanly; the next boot will say so. What was durable stays durable.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum CloseError {
    /// Shards still hold it, and could write after the clean marker. Programmer's fault.
    #[error("{shards} shards still have {} open; end them before closing it", path.display())]
    ShardsRunning { path: PathBuf, shards: usize },
    /// The disk failed, now or earlier.
    #[error("{} is not closed cleanly: {source}", path.display())]
    Meta { path: PathBuf, source: MetaError },
}

/// An open data directory.
#[derive(Debug)]
pub struct Store {
    // Threads first: they are joined before the database and the lock go.
    pool: ReadPool,
    syncer: Syncer,
    flusher: Flusher,
    pub(crate) database: Arc<Database>,
    options: StoreOptions,
    /// The clean marker was there at open.
    found_clean: bool,
    /// This process counted its boot.
    booted: bool,
    /// What the next boot is to find of it, and does not yet.
    boot_state: Option<BootState>,
    /// Shared with each seat, to count them.
    handle_token: Arc<()>,
    directory: DataDirectory,
}

impl Store {
    /// Opens a data directory with everything that is in it, and creates it when it is missing.
    pub fn open(options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_with(options, Arc::new(sync_wal))
    }

    /// Opens with another way to sync the log.
    pub(crate) fn open_with(options: StoreOptions, sync: SyncFn) -> Result<Self, OpenError> {
        let directory = DataDirectory::open(&options.path)?;
        let mut store = Self::start(directory, options, &[], sync, Arc::default())?;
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
    ) -> Result<Self, OpenError> {
        let tuning = Tuning::new(&options);
        let database = open_database(&directory.database_path(), &tuning, partitions, sync, stats)?;
        let database = Arc::new(database);
        let spawn_error = |source| OpenError::Thread { path: options.path.clone(), source };
        let pool = ReadPool::spawn(&database, options.read_threads).map_err(spawn_error)?;
        let syncer = Syncer::spawn(Arc::clone(&database), options.durability, options.interval).map_err(spawn_error)?;
        let flusher = Flusher::spawn(Arc::clone(&database)).map_err(spawn_error)?;
        Ok(Self {
            pool,
            syncer,
            flusher,
            database,
            options,
            found_clean: false,
            booted: false,
            boot_state: None,
            handle_token: Arc::default(),
            directory,
        })
    }

    /// The data directory.
    #[must_use]
    pub fn path(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// The partitions that live here, in order.
    #[must_use]
    pub fn partitions(&self) -> Vec<PartitionId> {
        self.database.partitions()
    }

    /// Creates the partitions that are missing, all at once, by closing and opening the database: created one by one,
    /// 400 of them took minutes (rocksdb #5117). Before any shard has its seat.
    pub fn create_partitions(self, partitions: &[PartitionId]) -> Result<Self, OpenError> {
        let present = self.database.partitions();
        if partitions.iter().all(|partition| present.binary_search(partition).is_ok()) {
            return Ok(self);
        }
        if let Some(shards) = self.running_shards() {
            return Err(OpenError::ShardsRunning { path: self.options.path, shards });
        }
        let Self { pool, syncer, flusher, database, options, found_clean, booted, boot_state, directory, .. } = self;
        let (sync, stats) = (database.sync_fn(), Arc::clone(database.stats()));
        // The threads end here, and with the last share of it the database is closed.
        drop((pool, syncer, flusher, database));
        let reopened = Self::start(directory, options, partitions, sync, stats)?;
        let path = reopened.options.path.clone();
        match reopened.meta().record(meta::DIR_IDENTITY) {
            Err(source) => return Err(OpenError::Meta { path, source }),
            Ok(Some(record)) if record == meta::ROLLED_BACK && booted && boot_state.is_none() => {
                return Err(OpenError::RolledBack { path });
            }
            Ok(_) => {}
        }
        Ok(Self { found_clean, booted, boot_state, ..reopened })
    }

    /// Durably stores the replica configurations of a new member, before any shard uses them.
    pub fn put_replica_configs(
        &self,
        configs: impl IntoIterator<Item = (PartitionId, Vec<u8>)>,
    ) -> Result<(), MetaError> {
        let failed =
            |DiskFailure(message): DiskFailure| MetaError::Failed { record: "who owns the partitions", message };
        let missing_cf = || failed(DiskFailure("the column family of hints is gone".to_owned()));
        let handle = self.database.cf_handle(CfName::Hints).ok_or_else(missing_cf)?;
        let mut batch = WriteBatch::default();
        for (partition, record) in configs {
            batch.put_cf(&handle, replica_config_key(partition), record);
        }
        self.database.write(batch, &WriteOptions::default()).map_err(failed)?;
        if let Some(family) = self.database.family(CfName::Hints) {
            family.mark_dirty(self.database.tick());
        }
        self.database.sync().map(|_| ()).map_err(failed)
    }

    /// The column families that were rebuilt because they were damaged, by this open or by earlier ones, and of which
    /// nobody has taken note. A partition with gaps lacks acknowledged writes: its answers
    /// do not count toward R until exchanges have completed it (I4).
    pub fn rebuild_reports(&self) -> Result<Vec<RebuildReport>, MetaError> {
        Ok(self.meta().record(meta::REBUILT)?.map(|record| parse_reports(&record)).unwrap_or_default())
    }

    /// Forgets them: whoever has to know does, on the disk.
    pub fn clear_rebuild_reports(&self) -> Result<(), MetaError> {
        self.meta().apply(&[(meta::REBUILT, None)])
    }

    /// How many column families have a damaged block, as far as reads have met one. They are rebuilt at the next open.
    #[must_use]
    pub fn corrupt_family_count(&self) -> usize {
        self.database.corrupt_families().len()
    }

    /// What operators are told. It goes on saying it when partitions are created.
    #[must_use]
    pub fn stats(&self) -> Arc<SharedStats> {
        Arc::clone(self.database.stats())
    }

    /// The node's own records.
    #[must_use]
    pub fn meta(&self) -> MetaStore<'_> {
        MetaStore::new(&self.database)
    }

    /// The same, for a thread that may wait for the disk in this one's place.
    #[must_use]
    pub fn meta_writer(&self) -> MetaWriter {
        MetaWriter::new(Arc::clone(&self.database))
    }

    /// Takes the directory for `node` of `cluster`, under the name `fresh_disk` if it has none, and counts the boot.
    ///
    /// # Panics
    /// When this store was booted before.
    pub fn start_boot(&mut self, node: NodeId, cluster: ClusterId, fresh_disk: DiskId) -> Result<BootInfo, BootError> {
        assert!(!self.booted, "a store is booted once");
        let path = self.directory.path();
        let identity = dir_identity(&self.directory).map_err(|error| self.directory_error(&error))?;
        let (clean, durability) = (self.found_clean, self.options.durability);
        let unsynced = self.directory.is_unsynced();
        let params = BootParams { node, cluster, fresh_disk, clean, unsynced, durability, dir_identity: identity };
        let (boot, boot_state) = boot::start(&self.database, path, params)?;
        (self.booted, self.boot_state) = (true, Some(boot_state));
        Ok(boot)
    }

    /// What the boot before may have cost is noted: from here on this one is the boot before. Until then a sudden end
    /// lets the next process find what this one has found. Due before anything is acknowledged.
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

    /// How much was written so far: a number that rises with every record.
    #[must_use]
    pub fn latest_sequence(&self) -> u64 {
        self.database.db().latest_sequence_number()
    }

    /// A share of the store for one shard, to be sent to its thread.
    #[must_use]
    pub fn shard_handle(&self, callbacks: ShardCallbacks) -> ShardHandle {
        let token = Arc::clone(&self.handle_token);
        let items = self.options.item_cache_bytes;
        let helpers = (Arc::clone(self.pool.queue()), self.flusher.task_sender());
        ShardHandle::new(Arc::clone(&self.database), helpers, callbacks, items, token)
    }

    /// Closes the store: everything that was committed is on the disk, the next boot is a clean one and has no log to
    /// read. Every shard must have ended.
    pub fn close(mut self) -> Result<(), CloseError> {
        let path = self.options.path.clone();
        if let Some(shards) = self.running_shards() {
            return Err(CloseError::ShardsRunning { path, shards });
        }
        self.pool.stop();
        self.flusher.stop();
        self.syncer.stop();
        // A tool that opened and closed a directory without booting leaves the verdict on the last boot as it was.
        if self.booted || self.found_clean {
            // Syncs the log: what came before the marker is durable when the marker is.
            let marked = self.meta().apply(&[(meta::CLEAN, Some(Vec::new()))]);
            marked.map_err(|source| CloseError::Meta { path, source })?;
        } else {
            let synced = self.database.sync();
            let failed = |failed: DiskFailure| MetaError::Failed { record: meta::CLEAN, message: failed.0 };
            synced.map_err(|error| CloseError::Meta { path, source: failed(error) })?;
        }
        // After the marker: the data is safe in the log already, and this only spares the next boot from reading it.
        flusher::flush_all(&self.database);
        Ok(())
    }

    /// How many shards hold the database; `None` when none does.
    fn running_shards(&self) -> Option<usize> {
        let shards = Arc::strong_count(&self.handle_token) - 1;
        (shards > 0).then_some(shards)
    }

    /// Whether the last close was clean, and forgets it.
    fn take_clean_marker(&self) -> Result<bool, OpenError> {
        let failed = |source| OpenError::Meta { path: self.options.path.clone(), source };
        let clean = self.meta().record(meta::CLEAN).map_err(failed)?.is_some();
        if clean {
            self.meta().apply(&[(meta::CLEAN, None)]).map_err(failed)?;
        }
        Ok(clean)
    }
}
