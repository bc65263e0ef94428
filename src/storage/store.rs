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

use quorate_protocol::replica::holding_key;
use quorate_protocol::types::{ClusterId, DiskId, NodeId, PartitionId};
use rocksdb::{WriteBatch, WriteOptions};

use crate::boot::{Boot, BootError, Claim, Traces};
use crate::callbacks::ShardCallbacks;
use crate::column_family::FamilyName;
use crate::database::{Database, Failed, SyncFn, sync_log};
use crate::dir_identity::place_of;
use crate::directory::DataDirectory;
use crate::flusher::Flusher;
use crate::meta::{Meta, MetaError, MetaKeeper};
use crate::open::{OpenError, open_database};
use crate::options::StoreOptions;
use crate::read_pool::ReadPool;
use crate::rebuild::{Rebuilt, parse_reports};
use crate::shard::ShardSeat;
use crate::stats::Published;
use crate::syncer::Syncer;
use crate::tuning::Tuning;
use crate::{boot, flusher, meta};

/// The store was not closed cleanly; the next boot will say so. What was durable stays durable.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum CloseError {
    /// Shards still hold it, and could write after the clean marker. Programmer's fault.
    #[error("{seats} shards still have {} open; end them before closing it", path.display())]
    ShardsRunning { path: PathBuf, seats: usize },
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
    traces: Option<Traces>,
    /// Shared with each seat, to count them.
    seats: Arc<()>,
    directory: DataDirectory,
}

impl Store {
    /// Opens a data directory with everything that is in it, and creates it when it is missing.
    pub fn open(options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_with(options, Arc::new(sync_log))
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
        published: Arc<Published>,
    ) -> Result<Self, OpenError> {
        let tuning = Tuning::new(&options);
        let database = open_database(&directory.database(), &tuning, partitions, sync, published)?;
        let database = Arc::new(database);
        let no_thread = |source| OpenError::Thread { path: options.path.clone(), source };
        let pool = ReadPool::spawn(&database, options.read_threads).map_err(no_thread)?;
        let syncer = Syncer::spawn(Arc::clone(&database), options.durability, options.interval).map_err(no_thread)?;
        let flusher = Flusher::spawn(Arc::clone(&database)).map_err(no_thread)?;
        Ok(Self {
            pool,
            syncer,
            flusher,
            database,
            options,
            found_clean: false,
            booted: false,
            traces: None,
            seats: Arc::default(),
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
        if let Some(seats) = self.seats() {
            return Err(OpenError::ShardsRunning { path: self.options.path, seats });
        }
        let Self { pool, syncer, flusher, database, options, found_clean, booted, traces, directory, .. } = self;
        let (sync, published) = (database.sync_fn(), Arc::clone(database.published()));
        // The threads end here, and with the last share of it the database is closed.
        drop((pool, syncer, flusher, database));
        let reopened = Self::start(directory, options, partitions, sync, published)?;
        Ok(Self { found_clean, booted, traces, ..reopened })
    }

    /// Writes down who owns partitions, before any shard goes by it: of a cluster that is founded, or whose store is of
    /// a version that knew one layout only. All of it is on the disk when this returns.
    pub fn put_holdings(&self, holdings: impl IntoIterator<Item = (PartitionId, Vec<u8>)>) -> Result<(), MetaError> {
        let failed = |Failed(message): Failed| MetaError::Failed { record: "who owns the partitions", message };
        let gone = || failed(Failed("the column family of hints is gone".to_owned()));
        let handle = self.database.handle(FamilyName::Hints).ok_or_else(gone)?;
        let mut batch = WriteBatch::default();
        for (partition, record) in holdings {
            batch.put_cf(&handle, holding_key(partition), record);
        }
        self.database.write(batch, &WriteOptions::default()).map_err(failed)?;
        if let Some(family) = self.database.family(FamilyName::Hints) {
            family.mark_written(self.database.tick());
        }
        self.database.sync().map(|_| ()).map_err(failed)
    }

    /// The column families that were rebuilt because they were damaged, by this open or by earlier ones, and of which
    /// nobody has taken note. A partition with gaps lacks acknowledged writes, and has lost its clock: its answers
    /// do not count toward R until exchanges have completed it (rule 4).
    pub fn rebuilt(&self) -> Result<Vec<Rebuilt>, MetaError> {
        Ok(self.meta().record(meta::REBUILT)?.map(|record| parse_reports(&record)).unwrap_or_default())
    }

    /// Forgets them: whoever has to know does, on the disk.
    pub fn forget_rebuilt(&self) -> Result<(), MetaError> {
        self.meta().apply(&[(meta::REBUILT, None)])
    }

    /// How many column families have a damaged block, as far as reads have met one. They are rebuilt at the next open.
    #[must_use]
    pub fn damaged(&self) -> usize {
        self.database.damaged().len()
    }

    /// What operators are told. It goes on saying it when partitions are created.
    #[must_use]
    pub fn published(&self) -> Arc<Published> {
        Arc::clone(self.database.published())
    }

    /// The node's own records.
    #[must_use]
    pub fn meta(&self) -> Meta<'_> {
        Meta::new(&self.database)
    }

    /// The same, for a thread that may wait for the disk in this one's place.
    #[must_use]
    pub fn keeper(&self) -> MetaKeeper {
        MetaKeeper::new(Arc::clone(&self.database))
    }

    /// Takes the directory for `node` of `cluster`, under the name `fresh_disk` if it has none, and counts the boot.
    ///
    /// # Panics
    /// When this store was booted before.
    pub fn begin_boot(&mut self, node: NodeId, cluster: ClusterId, fresh_disk: DiskId) -> Result<Boot, BootError> {
        assert!(!self.booted, "a store is booted once");
        let path = self.directory.path();
        let place = place_of(&self.directory).map_err(|error| self.out_of_reach(&error))?;
        let (clean, durability) = (self.found_clean, self.options.durability);
        let unsynced = self.directory.is_unsynced();
        let claim = Claim { node, cluster, fresh_disk, clean, unsynced, durability, place };
        let (boot, traces) = boot::begin(&self.database, path, claim)?;
        (self.booted, self.traces) = (true, Some(traces));
        Ok(boot)
    }

    /// What the boot before may have cost is noted: from here on this one is the boot before. Until then a sudden end
    /// lets the next process find what this one has found. Due before anything is acknowledged.
    pub fn settle_boot(&mut self) -> Result<(), BootError> {
        let path = self.directory.path();
        if let Some(traces) = self.traces.take() {
            traces.leave(&self.database, path)?;
        }
        match self.directory.is_unsynced() {
            true => self.directory.forget_unsynced().map_err(|error| self.out_of_reach(&error)),
            false => Ok(()),
        }
    }

    fn out_of_reach(&self, error: &std::io::Error) -> BootError {
        BootError::Directory { path: self.directory.path().to_owned(), message: error.to_string() }
    }

    /// How much was written so far: a number that rises with every record.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.database.db().latest_sequence_number()
    }

    /// A share of the store for one shard, to be sent to its thread.
    #[must_use]
    pub fn shard_seat(&self, callbacks: ShardCallbacks) -> ShardSeat {
        let token = Arc::clone(&self.seats);
        let items = self.options.item_cache_bytes;
        let helpers = (Arc::clone(self.pool.queue()), self.flusher.errands());
        ShardSeat::new(Arc::clone(&self.database), helpers, callbacks, items, token)
    }

    /// Closes the store: everything that was committed is on the disk, the next boot is a clean one and has no log to
    /// read. Every shard must have ended.
    pub fn close(mut self) -> Result<(), CloseError> {
        let path = self.options.path.clone();
        if let Some(seats) = self.seats() {
            return Err(CloseError::ShardsRunning { path, seats });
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
            let failed = |failed: Failed| MetaError::Failed { record: meta::CLEAN, message: failed.0 };
            synced.map_err(|error| CloseError::Meta { path, source: failed(error) })?;
        }
        // After the marker: the data is safe in the log already, and this only spares the next boot from reading it.
        flusher::flush_all(&self.database);
        Ok(())
    }

    /// How many shards hold the database; `None` when none does.
    fn seats(&self) -> Option<usize> {
        let seats = Arc::strong_count(&self.seats) - 1;
        (seats > 0).then_some(seats)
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
