//! The open database that all threads of a node share, with its commit sequence, fsync and failure state.
//!
//! **Ordering of commits and fsyncs.** A commit writes its batch and *then* takes the next sequence number. An fsync
//! reads the latest number and *then* syncs the log. Every commit up to that number, from any shard, was therefore in
//! the log before the fsync started. In the opposite order, an fsync could cover a number whose bytes were not yet
//! written, and a power loss could undo an acknowledged write.
//!
//! **Failure is permanent.** A failed fsync may have discarded the dirty pages and marked them clean, so a second one
//! would succeed although the data is lost ("fsyncgate", 2018). The first failure is stored, and every later commit and
//! fsync returns it: I6 (fsync errors are fatal).
//!
//! **Commits are serialized.** With the options in `tuning`, RocksDB keeps appending to the log after a partially
//! written record, but recovery stops at that record. A later commit of another shard would be acknowledged and then
//! lost. No commit therefore starts until the previous one is known to have succeeded. RocksDB serializes writes
//! anyway. The lock only prevents it from copying waiting batches into one record, which would save each a page cache
//! write of about a microsecond. Fsyncs do not take the lock, and are still shared.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use quorate_protocol::replica::ReadError;
use quorate_protocol::types::PartitionId;
use rocksdb::properties::PropName;
use rocksdb::{
    AsColumnFamilyRef, BoundColumnFamily, DB, DBRawIterator, ErrorKind, IngestExternalFileOptions, Options,
    ReadOptions, WriteBatch, WriteOptions,
};

use crate::block_cache::BlockCache;
use crate::column_family::{CfName, ColumnFamily, FORMAT, FORMAT_KEY, count_partitions};
use crate::deleted_spans::DeletedSpans;
use crate::directory::mark_unsynced;
use crate::meta_backup::MetaCache;
use crate::range::SeekPoints;
use crate::salvage::bad_sectors::BadSectors;
use crate::salvage::gate::SwapGate;
use crate::stats::SharedStats;
use crate::sync_queue::SyncQueue;
use crate::sync_watermark::SyncWatermark;
use crate::tuning::{CfOptions, Tuning};
use crate::written_rows::CopyBudget;

/// The function that fsyncs the write-ahead log. Tests replace it to simulate a failing disk.
pub(crate) type SyncFn = Arc<dyn Fn(&DB) -> Result<(), String> + Send + Sync>;

/// The shared state of a column family, and its RocksDB handle.
type OpenFamily<'db> = (Arc<ColumnFamily>, Arc<BoundColumnFamily<'db>>);
type OpenFamilies<'db> = RwLock<BTreeMap<CfName, OpenFamily<'db>>>;

self_cell::self_cell!(
    /// RocksDB with the handles of its column families. The `rocksdb` crate has such a table too, but locks it while it
    /// creates or drops a column family, which would stop the reads of all others.
    struct OpenDb {
        owner: DB,
        #[not_covariant]
        dependent: OpenFamilies,
    }
);

/// The open RocksDB instance, with the commit, fsync and failure state that all storage threads share.
pub(crate) struct Database {
    open: OpenDb,
    pub(crate) swap_gate: SwapGate,
    pub(crate) tuning: Tuning,
    family_options: CfOptions,
    block_cache: BlockCache,
    pub(crate) copy_budget: CopyBudget,
    sync: SyncFn,
    watermark: SyncWatermark,
    pub(crate) meta_cache: MetaCache,
    /// Serializes commits, so that nothing is appended to the write-ahead log after a failed write. Recovery would miss
    /// any commit beyond that point.
    commit_lock: Mutex<()>,
    /// The sequence number of the latest commit, or 0 before the first.
    committed: AtomicU64,
    failure: OnceLock<String>,
    /// The queue of requests for the fsync thread.
    pub(crate) sync_queue: SyncQueue,
    /// A coarse clock for the age of unflushed writes. It starts at 1 and is advanced by the memtable flusher thread.
    tick: AtomicU32,
    /// The column families in which a read has found a corrupt block.
    corrupt_families: Mutex<BTreeSet<CfName>>,
    pub(crate) bad_sectors: BadSectors,
    /// The positions that recent reverse range reads have found.
    pub(crate) seek_points: SeekPoints,
    /// The spans in which reads have stepped over RocksDB deletions.
    pub(crate) deleted_spans: DeletedSpans,
    pub(crate) stats: Arc<SharedStats>,
}

/// The message of a fatal write or fsync error, after which the database accepts no more commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskFailure(pub(crate) String);

impl Database {
    /// Wraps a RocksDB instance that was opened with the column families `names`.
    pub(crate) fn new(
        db: DB,
        names: Vec<CfName>,
        tuning: &Tuning,
        family_options: CfOptions,
        sync: SyncFn,
        watermark: SyncWatermark,
        stats: Arc<SharedStats>,
    ) -> Self {
        stats.set_corrupt_families(0);
        let base_level = tuning.base_level_bytes(count_partitions(&names));
        Self {
            open: OpenDb::new(db, |db| {
                RwLock::new(names.into_iter().map(|name| (name, open_family(db, name, base_level))).collect())
            }),
            swap_gate: SwapGate::default(),
            tuning: tuning.clone(),
            family_options,
            block_cache: tuning.block_cache(),
            copy_budget: tuning.copy_budget(),
            sync,
            watermark,
            meta_cache: MetaCache::default(),
            commit_lock: Mutex::default(),
            committed: AtomicU64::new(0),
            failure: OnceLock::new(),
            sync_queue: SyncQueue::default(),
            tick: AtomicU32::new(1),
            corrupt_families: Mutex::default(),
            bad_sectors: BadSectors::default(),
            seek_points: SeekPoints::new(),
            deleted_spans: DeletedSpans::default(),
            stats,
        }
    }

    /// Returns the underlying RocksDB instance.
    pub(crate) fn db(&self) -> &DB {
        self.open.borrow_owner()
    }

    /// Returns the fsync function, for reuse when the database is reopened.
    pub(crate) fn sync_fn(&self) -> SyncFn {
        Arc::clone(&self.sync)
    }

    /// Returns the RocksDB options with which column families of the kind of `name` were opened.
    pub(crate) fn family_options(&self, name: CfName) -> &Options {
        self.family_options.get(name)
    }

    /// Fits the block cache to the present partitions and files.
    pub(crate) fn resize_block_cache(&self) {
        self.block_cache.resize(self);
    }

    /// Looks up a column family by name, which costs a lock, a search and two reference count updates. Meant for
    /// threads that access the disk anyway; shards cache their handles.
    pub(crate) fn resolve(&self, name: CfName) -> Option<OpenFamily<'_>> {
        self.open.with_dependent(|_, all| all.read().get(&name).cloned())
    }

    /// Returns the RocksDB handle of the column family `name`, if it exists.
    pub(crate) fn cf_handle(&self, name: CfName) -> Option<Arc<BoundColumnFamily<'_>>> {
        self.resolve(name).map(|(_, handle)| handle)
    }

    /// Returns a RocksDB prefix iterator, limited to the rows with the same row type and key hash as the seek key. Use
    /// it only forward: reverse iteration misses rows or hangs, as the `range` module explains.
    pub(crate) fn iter_prefix(&self, handle: &impl AsColumnFamilyRef, mut options: ReadOptions) -> DBRawIterator<'_> {
        options.set_prefix_same_as_start(true);
        self.db().raw_iterator_cf_opt(handle, options)
    }

    /// Returns an iterator over all rows of a column family in key order. Any iteration across buckets must use this,
    /// because other iterators see only the bucket of a partition's hash memtable that they seek (see `tuning`).
    pub(crate) fn iter_total_order(
        &self,
        handle: &impl AsColumnFamilyRef,
        mut options: ReadOptions,
    ) -> DBRawIterator<'_> {
        options.set_total_order_seek(true);
        self.db().raw_iterator_cf_opt(handle, options)
    }

    /// Returns the shared flush state of the column family `name`, if it exists.
    pub(crate) fn family(&self, name: CfName) -> Option<Arc<ColumnFamily>> {
        self.resolve(name).map(|(family, _)| family)
    }

    /// Returns all column families in name order.
    pub(crate) fn families(&self) -> Vec<Arc<ColumnFamily>> {
        self.open.with_dependent(|_, all| all.read().values().map(|(family, _)| Arc::clone(family)).collect())
    }

    /// Returns the partitions stored on this node, in ascending order.
    pub(crate) fn partitions(&self) -> Vec<PartitionId> {
        let partition = |family: &Arc<ColumnFamily>| match family.name() {
            CfName::Partition(partition) => Some(partition),
            CfName::Meta | CfName::Hints | CfName::Feed => None,
        };
        self.families().iter().filter_map(partition).collect()
    }

    /// Durably creates a column family with its format record, unless it already exists.
    pub(crate) fn create_family(&self, name: CfName) -> Result<(), DiskFailure> {
        if self.family(name).is_some() {
            return Ok(());
        }
        self.replace_family(name, Vec::new())?;
        self.write_formats(&[name])?;
        self.sync().map(|_| ())
    }

    /// Creates a column family and moves the table `files` into it, before any reader can find it. Later files win.
    ///
    /// An existing column family of that name is dropped, but stays readable until then. The caller must keep its
    /// writers out with the [`SwapGate`].
    pub(crate) fn replace_family(&self, name: CfName, files: Vec<PathBuf>) -> Result<Arc<ColumnFamily>, DiskFailure> {
        let failed = |error: rocksdb::Error| DiskFailure(error.into_string());
        if self.family(name).is_some() {
            self.drop_from_disk(name)?;
        }
        let partitions = self.partitions().len() + 1;
        self.db().create_cf(name.to_string(), self.tuning.cf_options(partitions).get(name)).map_err(failed)?;
        self.open.with_dependent(|db, all| {
            let (family, handle) = open_family(db, name, self.tuning.base_level_bytes(partitions));
            if !files.is_empty() {
                let mut options = IngestExternalFileOptions::default();
                options.set_move_files(true);
                db.ingest_external_file_cf_opts(&handle, &options, files).map_err(failed)?;
            }
            let mut all = all.write();
            let old = all.insert(name, (Arc::clone(&family), handle));
            // Under the lock, so that a shard learns of the swap no later than of a read from the new column family.
            let old = old.inspect(|(old, _)| old.mark_replaced());
            drop(all);
            if old.is_some() {
                self.forget_corruption(name);
            }
            Ok(family)
        })
    }

    /// Drops a column family and all of its data. RocksDB deletes the files when the last handle is released.
    pub(crate) fn drop_family(&self, name: CfName) -> Result<(), DiskFailure> {
        // Otherwise a swap in progress could bring the column family back.
        let _swap = self.swap_gate.begin_swap(name);
        let is_removed = self.open.with_dependent(|_, all| all.write().remove(&name).is_some());
        if !is_removed {
            return Ok(());
        }
        self.forget_corruption(name);
        self.drop_from_disk(name)
    }

    fn drop_from_disk(&self, name: CfName) -> Result<(), DiskFailure> {
        // RocksDB may forget the sequence numbers of a dropped family. If those were the latest, the next open would be
        // below the sync watermark.
        self.write_formats(&[if name == CfName::Meta { CfName::Hints } else { CfName::Meta }])?;
        self.sync()?;
        self.db().drop_cf(&name.to_string()).map_err(|error| DiskFailure(error.into_string()))
    }

    /// Commits `batch` to RocksDB and returns its sequence number. The number is assigned after the write, so that an
    /// fsync never covers a number whose data is not in the write-ahead log yet.
    pub(crate) fn write(&self, batch: WriteBatch, options: &WriteOptions) -> Result<u64, DiskFailure> {
        self.commit(|| self.db().write_opt(batch, options).map_err(rocksdb::Error::into_string))
    }

    /// Runs `write` under the commit lock and returns the commit's sequence number. If `write` fails, all later commits
    /// fail too.
    pub(crate) fn commit(&self, write: impl FnOnce() -> Result<(), String>) -> Result<u64, DiskFailure> {
        let _guard = self.commit_lock.lock();
        self.check_failure()?;
        let _running = self.stats.io.writes.start();
        // After a full disk or an I/O error, only a restart brings the log back to a known state.
        write().map_err(|message| self.fail(message))?;
        Ok(self.committed.fetch_add(1, Ordering::AcqRel) + 1)
    }

    /// Returns the sequence number of the latest commit.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Fsyncs the write-ahead log, and returns the sequence number up to which all commits are now durable.
    pub(crate) fn sync(&self) -> Result<u64, DiskFailure> {
        self.check_failure()?;
        let covered = self.committed();
        let sequence = self.db().latest_sequence_number();
        let _running = self.stats.io.fsyncs.start();
        let start_time = std::time::Instant::now();
        (self.sync)(self.db()).map_err(|message| {
            // Writes that were acknowledged without an fsync may be lost, which the next process must know.
            mark_unsynced(self.db().path().parent().unwrap_or(self.db().path()));
            self.fail(message)
        })?;
        self.stats.record_fsync(start_time.elapsed());
        // A concurrent fsync may have failed and discarded dirty pages.
        self.check_failure()?;
        self.watermark
            .advance(sequence)
            .map_err(|error| self.fail(format!("failed to write the sync watermark: {error}")))?;
        Ok(covered)
    }

    /// Fsyncs the file that records how far the write-ahead log is durable, so that this position survives a power
    /// loss.
    pub(crate) fn sync_watermark(&self) -> Result<(), DiskFailure> {
        // After a failed fsync, the page cache can have bytes that the disk lacks.
        if self.check_failure().is_ok()
            && let Err(error) = self.watermark.advance_manifest(self.db().path())
        {
            // The health check reports a failing disk, and the earlier prefix stays valid.
            tracing::debug!(%error, "failed to record the manifest in the sync watermark; will retry");
        }
        self.watermark.sync().map_err(|error| self.fail(format!("failed to fsync the sync watermark: {error}")))
    }

    /// Returns an error if any commit or fsync has failed.
    pub(crate) fn check_failure(&self) -> Result<(), DiskFailure> {
        match self.failure.get() {
            Some(message) => Err(DiskFailure(message.clone())),
            None => Ok(()),
        }
    }

    /// Records a permanent disk failure and has all shards notified. Returns the first failure that was recorded.
    pub(crate) fn fail(&self, message: String) -> DiskFailure {
        let first = DiskFailure(self.failure.get_or_init(|| message).clone());
        self.sync_queue.report_failure();
        first
    }

    /// Returns an integer RocksDB property of a column family, or 0 if it is unavailable.
    pub(crate) fn int_property(&self, name: CfName, property: &PropName) -> u64 {
        let read_property = |handle| self.db().property_int_value_cf(&handle, property).ok().flatten();
        self.cf_handle(name).and_then(read_property).unwrap_or_default()
    }

    /// Returns the current tick of the coarse clock that measures the age of unflushed memtable writes.
    pub(crate) fn tick(&self) -> u32 {
        self.tick.load(Ordering::Relaxed)
    }

    /// Converts a RocksDB error into a `ReadError`, and marks the column family as corrupt if that was the cause.
    pub(crate) fn read_error(&self, name: CfName, error: rocksdb::Error) -> ReadError {
        self.detect_damage(name, &error);
        ReadError(error.into_string())
    }

    /// Returns whether `error` shows corruption or a bad sector, and if so marks the column family as corrupt.
    pub(crate) fn detect_damage(&self, name: CfName, error: &rocksdb::Error) -> bool {
        let is_damage = is_corruption(error) || self.bad_sectors.record(name, error.as_ref());
        if is_damage {
            self.record_corruption(name, error.as_ref());
        } else if error.kind() == ErrorKind::IOError && !error.as_ref().contains("Too many open files") {
            let errors = self.stats.io.read_errors.fetch_add(1, Ordering::Relaxed) + 1;
            if errors.is_power_of_two() {
                tracing::error!(family = %name, %error, errors, "a read of the database failed");
            }
        }
        is_damage
    }

    pub(crate) fn is_corrupt(&self, name: CfName) -> bool {
        self.corrupt_families.lock().contains(&name)
    }

    pub(crate) fn forget_corruption(&self, name: CfName) {
        let mut names = self.corrupt_families.lock();
        names.remove(&name);
        self.stats.set_corrupt_families(names.len());
    }

    /// Marks a column family as corrupt, and logs an error the first time. The flusher thread persists the mark.
    pub(crate) fn record_corruption(&self, name: CfName, message: &str) {
        let mut names = self.corrupt_families.lock();
        // A read can outlast the drop of its column family.
        let first = self.family(name).is_some() && names.insert(name);
        self.stats.set_corrupt_families(names.len());
        drop(names);
        if first {
            let outlook = match name {
                CfName::Partition(_) => "this node restores the affected items from the other owners",
                CfName::Hints => "this node keeps the readable hints, and gives up the others unless the error passes",
                CfName::Feed => "this node discards its feed logs, and watches use those of the other nodes",
                CfName::Meta => "this node rebuilds the column family, unless its backup is unusable too",
            };
            tracing::error!(family = %name, error = message, "a table or blob file is corrupt; {outlook}");
        }
    }

    /// Returns the column families in which corruption was detected.
    pub(crate) fn corrupt_families(&self) -> BTreeSet<CfName> {
        self.corrupt_families.lock().clone()
    }

    /// Advances the coarse clock that measures the age of unflushed memtable writes. At four ticks per second, it wraps
    /// after 34 years.
    pub(crate) fn advance_tick(&self) {
        self.tick.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes the format version record of each column family in `names`.
    pub(crate) fn write_formats(&self, names: &[CfName]) -> Result<(), DiskFailure> {
        let mut batch = WriteBatch::default();
        for name in names {
            let handle =
                self.cf_handle(*name).ok_or_else(|| DiskFailure(format!("column family {name} is missing")))?;
            batch.put_cf(&handle, FORMAT_KEY, FORMAT.to_be_bytes());
        }
        self.write(batch, &WriteOptions::default())?;
        for name in names {
            if let Some(family) = self.family(*name) {
                family.mark_dirty(self.tick());
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Database")
            .field("path", &self.db().path())
            .field("committed", &self.committed())
            .finish_non_exhaustive()
    }
}

fn open_family(db: &DB, name: CfName, base_level: u64) -> OpenFamily<'_> {
    let family = ColumnFamily::new(name, base_level);
    let handle = db.cf_handle(family.as_str()).expect("the column family was just opened or created");
    (Arc::new(family), handle)
}

/// Flushes and fsyncs the write-ahead log.
pub(crate) fn sync_wal(db: &DB) -> Result<(), String> {
    db.flush_wal(true).map_err(rocksdb::Error::into_string)
}

/// Returns whether `error` indicates corrupt data on disk. A missing file counts as corruption, whereas other I/O
/// errors may be transient.
pub(crate) fn is_corruption(error: &rocksdb::Error) -> bool {
    let kind = error.kind();
    kind == ErrorKind::Corruption || (kind == ErrorKind::IOError && error.to_string().contains("No such file"))
}

/// Returns whether a cache-only lookup failed because it would have needed a disk read.
pub(crate) fn is_cache_miss(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete
}
