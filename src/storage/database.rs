//! The open database, as all threads of a node share it: the commit sequence, the one failure, the one fsync.
//!
//! **The order that makes acknowledgements true.** A commit writes its batch and *then* takes the next sequence
//! number. An fsync reads the last number taken and *then* syncs the log. So each commit with a number up to the one
//! read had its bytes in the log before the fsync began, whichever shard made it. Taken the other way round, a number
//! could be covered by an fsync that began before its bytes were written, and a write be acknowledged that a power
//! loss takes back.
//!
//! **The failure is written once.** An fsync that failed may have dropped the dirty pages and marked them clean, so a
//! second one would succeed without the data being anywhere ("fsyncgate", 2018). Whoever fails first leaves
//! the reason here, and every later commit and fsync gets it.
//!
//! **No commit begins before the last one is known to have succeeded.** Set up as it is here (`tuning`), RocksDB goes
//! on in the log behind a record of which it could write only half, and the next start reads up to there: what another
//! shard commits behind it would be acknowledged, and gone. So commits take turns here, as they do in RocksDB. There
//! those that wait become one record, which saves each a write to the page cache, about a microsecond, and copies them;
//! fsyncs are apart, and shared as ever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use quorate_protocol::replica::ReadError;
use quorate_protocol::types::PartitionId;
use rocksdb::properties::PropName;
use rocksdb::{
    AsColumnFamilyRef, BoundColumnFamily, DB, DBRawIterator, ErrorKind, Options, ReadOptions, WriteBatch, WriteOptions,
};

use crate::column_family::{CfName, ColumnFamily, FORMAT, FORMAT_KEY};
use crate::directory::mark_unsynced;
use crate::stats::SharedStats;
use crate::sync_queue::SyncQueue;
use crate::sync_watermark::SyncWatermark;
use crate::tuning::CfOptions;

/// How the log is made durable: RocksDB's `SyncWAL`, or a test's idea of a broken disk.
pub(crate) type SyncFn = Arc<dyn Fn(&DB) -> Result<(), String> + Send + Sync>;

/// The open database.
pub(crate) struct Database {
    db: DB,
    families: RwLock<BTreeMap<CfName, Arc<ColumnFamily>>>,
    family_options: CfOptions,
    sync: SyncFn,
    watermark: SyncWatermark,
    /// Held by the commit that is under way.
    commit_lock: Mutex<()>,
    /// The number of the last commit; 0 before the first.
    committed: AtomicU64,
    failure: OnceLock<String>,
    sync_queue: SyncQueue,
    /// The flusher's time; it starts at 1.
    tick: AtomicU32,
    /// Column families in which a read has met a damaged block.
    corrupt_families: Mutex<BTreeSet<CfName>>,
    stats: Arc<SharedStats>,
}

/// Why nothing is committed or synced any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskFailure(pub(crate) String);

impl Database {
    /// The database that was opened with these column families.
    pub(crate) fn new(
        db: DB,
        names: Vec<CfName>,
        family_options: CfOptions,
        sync: SyncFn,
        watermark: SyncWatermark,
        stats: Arc<SharedStats>,
    ) -> Self {
        stats.set_corrupt_families(0);
        Self {
            db,
            families: RwLock::new(names.into_iter().map(|name| (name, Arc::new(ColumnFamily::new(name)))).collect()),
            family_options,
            sync,
            watermark,
            commit_lock: Mutex::default(),
            committed: AtomicU64::new(0),
            failure: OnceLock::new(),
            sync_queue: SyncQueue::default(),
            tick: AtomicU32::new(1),
            corrupt_families: Mutex::default(),
            stats,
        }
    }

    /// RocksDB itself.
    pub(crate) fn db(&self) -> &DB {
        &self.db
    }

    /// How the log is synced, for the database that is opened after this one.
    pub(crate) fn sync_fn(&self) -> SyncFn {
        Arc::clone(&self.sync)
    }

    /// How a column family is set up.
    pub(crate) fn family_options(&self, name: CfName) -> &Options {
        self.family_options.get(name)
    }

    /// Where requests to the syncer go.
    pub(crate) fn sync_queue(&self) -> &SyncQueue {
        &self.sync_queue
    }

    /// The handle of a column family, looked up by name: a lock, a search among strings and a reference count. For
    /// threads that touch the disk anyway; shards resolve theirs once.
    pub(crate) fn cf_handle(&self, name: CfName) -> Option<Arc<BoundColumnFamily<'_>>> {
        let family = self.family(name)?;
        self.db.cf_handle(family.as_str())
    }

    /// Rows that have kind and hash in common with the first that is sought, in key order, and forwards only: see
    /// `range` for what is lost backwards.
    pub(crate) fn iter_prefix(&self, handle: &impl AsColumnFamilyRef, mut options: ReadOptions) -> DBRawIterator<'_> {
        options.set_prefix_same_as_start(true);
        self.db.raw_iterator_cf_opt(handle, options)
    }

    /// Rows of a column family in key order. The only way to get those of several keys: see `tuning` for what an
    /// iterator that did not ask for the total order would show of a partition.
    pub(crate) fn iter_total_order(
        &self,
        handle: &impl AsColumnFamilyRef,
        mut options: ReadOptions,
    ) -> DBRawIterator<'_> {
        options.set_total_order_seek(true);
        self.db.raw_iterator_cf_opt(handle, options)
    }

    /// What all writers of a column family share.
    pub(crate) fn family(&self, name: CfName) -> Option<Arc<ColumnFamily>> {
        self.families.read().unwrap_or_else(PoisonError::into_inner).get(&name).cloned()
    }

    /// Every column family, in name order.
    pub(crate) fn families(&self) -> Vec<Arc<ColumnFamily>> {
        self.families.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// The partitions that live here, in order.
    pub(crate) fn partitions(&self) -> Vec<PartitionId> {
        let partition = |family: &Arc<ColumnFamily>| match family.name() {
            CfName::Partition(partition) => Some(partition),
            CfName::Meta | CfName::Hints => None,
        };
        self.families().iter().filter_map(partition).collect()
    }

    /// Adds one column family to the open database, format record and all, durably.
    pub(crate) fn create_family(&self, name: CfName) -> Result<(), DiskFailure> {
        if self.family(name).is_some() {
            return Ok(());
        }
        self.add_family(name).map_err(|error| DiskFailure(error.into_string()))?;
        self.write_formats(&[name])?;
        self.sync().map(|_| ())
    }

    /// Adds one column family with nothing in it, not even its format.
    pub(crate) fn add_family(&self, name: CfName) -> Result<(), rocksdb::Error> {
        self.db.create_cf(name.to_string(), self.family_options.get(name))?;
        self.families.write().unwrap_or_else(PoisonError::into_inner).insert(name, Arc::new(ColumnFamily::new(name)));
        Ok(())
    }

    /// Removes a column family with everything in it. Its files go with the last handle.
    pub(crate) fn drop_family(&self, name: CfName) -> Result<(), DiskFailure> {
        if self.families.write().unwrap_or_else(PoisonError::into_inner).remove(&name).is_none() {
            return Ok(());
        }
        // What was damaged of it is gone, too.
        let mut corrupt = self.corrupt_families.lock().unwrap_or_else(PoisonError::into_inner);
        corrupt.remove(&name);
        self.stats.set_corrupt_families(corrupt.len());
        drop(corrupt);
        // RocksDB may forget the sequence numbers of a dropped family. If those were the latest, the next open would be
        // below the sync watermark.
        self.write_formats(&[CfName::Meta])?;
        self.sync()?;
        self.db.drop_cf(&name.to_string()).map_err(|error| DiskFailure(error.into_string()))
    }

    /// Writes a batch and gives it the next sequence number. See the head of this file for the order.
    pub(crate) fn write(&self, batch: WriteBatch, options: &WriteOptions) -> Result<u64, DiskFailure> {
        self.commit(|| self.db.write_opt(batch, options).map_err(rocksdb::Error::into_string))
    }

    /// The same with another way to write, as a test has one.
    pub(crate) fn commit(&self, write: impl FnOnce() -> Result<(), String>) -> Result<u64, DiskFailure> {
        let _guard = self.commit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_failure()?;
        // Disk full and input/output errors leave the log in a state that only a restart sorts out.
        write().map_err(|message| self.fail(message))?;
        Ok(self.committed.fetch_add(1, Ordering::AcqRel) + 1)
    }

    /// The number of the last commit.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Makes everything durable that was committed when it began; the number of the last commit that is covered.
    pub(crate) fn sync(&self) -> Result<u64, DiskFailure> {
        self.check_failure()?;
        let covered = self.committed();
        let sequence = self.db.latest_sequence_number();
        let start_time = std::time::Instant::now();
        (self.sync)(&self.db).map_err(|message| {
            // What was acknowledged without an fsync may be gone: the next process has to know.
            mark_unsynced(self.db.path().parent().unwrap_or(self.db.path()));
            self.fail(message)
        })?;
        self.stats.record_fsync(start_time.elapsed());
        // Another thread may have failed meanwhile, and taken dirty pages with it.
        self.check_failure()?;
        self.watermark
            .advance(sequence)
            .map_err(|error| self.fail(format!("failed to write the sync watermark: {error}")))?;
        Ok(covered)
    }

    /// Makes the sync watermark survive a power loss.
    pub(crate) fn sync_watermark(&self) -> Result<(), DiskFailure> {
        self.watermark.sync().map_err(|error| self.fail(format!("failed to fsync the sync watermark: {error}")))
    }

    /// The failure, once there is one.
    pub(crate) fn check_failure(&self) -> Result<(), DiskFailure> {
        match self.failure.get() {
            Some(message) => Err(DiskFailure(message.clone())),
            None => Ok(()),
        }
    }

    /// Writes the failure down, the first one for good, and has every shard told.
    fn fail(&self, message: String) -> DiskFailure {
        let first = DiskFailure(self.failure.get_or_init(|| message).clone());
        self.sync_queue.report_failure();
        first
    }

    /// A number that RocksDB has for a column family; 0 for one that is gone.
    pub(crate) fn int_property(&self, name: CfName, property: &PropName) -> u64 {
        let read_property = |handle| self.db.property_int_value_cf(&handle, property).ok().flatten();
        self.cf_handle(name).and_then(read_property).unwrap_or_default()
    }

    /// The flusher's time.
    pub(crate) fn tick(&self) -> u32 {
        self.tick.load(Ordering::Relaxed)
    }

    /// A read failed: notes the family if that is because a block of it is damaged. What the reader is told.
    pub(crate) fn read_error(&self, name: CfName, error: rocksdb::Error) -> ReadError {
        let is_corrupt = is_corruption(&error);
        let message = error.into_string();
        if is_corrupt {
            self.record_corruption(name, &message);
        }
        ReadError(message)
    }

    /// Notes that a family has a damaged block. The first time it is said aloud; the flusher does the rest.
    pub(crate) fn record_corruption(&self, name: CfName, message: &str) {
        let mut names = self.corrupt_families.lock().unwrap_or_else(PoisonError::into_inner);
        let first = names.insert(name);
        self.stats.set_corrupt_families(names.len());
        drop(names);
        if first {
            tracing::error!(
                family = %name,
                message,
                "a file is damaged; what is in its damaged blocks is answered as unreadable until this node is \
                 restarted, which rebuilds the column family from the rest of it"
            );
        }
    }

    /// What operators are told.
    pub(crate) fn stats(&self) -> &Arc<SharedStats> {
        &self.stats
    }

    /// The damaged families.
    pub(crate) fn corrupt_families(&self) -> BTreeSet<CfName> {
        self.corrupt_families.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Moves the flusher's time on. At four a second it lasts for 34 years.
    pub(crate) fn advance_tick(&self) {
        self.tick.fetch_add(1, Ordering::Relaxed);
    }

    /// Says of new column families in which format they are.
    pub(crate) fn write_formats(&self, names: &[CfName]) -> Result<(), DiskFailure> {
        let mut batch = WriteBatch::default();
        for name in names {
            let handle = self.cf_handle(*name).ok_or_else(|| DiskFailure(format!("column family {name} is gone")))?;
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
            .field("path", &self.db.path())
            .field("committed", &self.committed())
            .finish_non_exhaustive()
    }
}

/// Syncs the log with the operating system and the disk.
pub(crate) fn sync_wal(db: &DB) -> Result<(), String> {
    db.flush_wal(true).map_err(rocksdb::Error::into_string)
}

/// Whether a read failed because of what lies on the disk. A table file that is gone is as damaged as one can be; other
/// input/output errors may pass.
pub(crate) fn is_corruption(error: &rocksdb::Error) -> bool {
    let kind = error.kind();
    kind == ErrorKind::Corruption || (kind == ErrorKind::IOError && error.to_string().contains("No such file"))
}

/// Whether a lookup in memory only gave up because the answer is on the disk.
pub(crate) fn is_cache_miss(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete
}
