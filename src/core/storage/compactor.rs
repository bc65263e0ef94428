//! The compactor thread, which frees the disk space of deleted, overwritten and expired data, and keeps reads from
//! stepping over it.
//!
//! RocksDB compacts a level when it has grown. A delete adds a few bytes however much it removes, so an idle or full
//! node would keep its obsolete data forever. The compactor instead compacts a column family once a certain share of
//! it is obsolete (see `space` and [`Trigger`]), in two phases:
//!
//! 1. **Merge** all table files into the last level. This reads no blob, and deletes the blob files that are entirely
//!    garbage.
//! 2. **Collect blob files**, if enough garbage remains: copy the live blobs of the oldest files to new ones.
//!
//! RocksDB's own blob GC is enabled only during the second phase. It copies old blobs in every compaction, even from
//! files without garbage, which would multiply the bytes written by a load that only inserts.
//!
//! # Cost
//!
//! With a threshold of 1/n, a merge waits until the replaced bytes reach 1/n of the table files, and then resets them.
//! Blob files are collected if 1/n of their bytes is known to be garbage. The work is thus proportional to the bytes
//! that clients replace, and a wrong estimate costs one merge. The exception is the collection of tiny blob files.
//!
//! The spans that reads report (see `deleted_spans`) free next to nothing, so their compactions have a budget of time.
//! It grows by the time that reads lose on deletions, but by at least a hundredth and at most a tenth of the time that
//! passes.
//!
//! # Free space
//!
//! A compaction deletes its inputs only after writing its output, and filling the disk would stop the node. Both phases
//! therefore run in steps, and only if a step is expected to fit. RocksDB divides a merge by key range. Every blob file
//! spans the whole key range, so blob files are collected by age instead, a few at a time.
//! Each such step also rewrites the table files, so little free space makes the collection more expensive.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_protocol::wire::CompactionProgress;
use rocksdb::properties::BACKGROUND_ERRORS;
use rocksdb::{BottommostLevelCompaction, CompactOptions, WriteBatch, WriteOptions};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::{Database, DiskFailure};
use crate::flusher::{flush, oldest_unflushed};
use crate::sampling::{disk_stats, wal_bytes};
use crate::space::{
    BlobUsage, PinnedBytes, REPLACED_BYTES_MIN, SpaceChange, SpaceUsage, blob_usage, live_table_bytes, oldest_pin,
    scale, write_with_replaced,
};
use crate::threads::StorageThread;
use crate::tuning::{BASE_LEVEL_BYTES_MIN, COMPACTION_BYTES_MAX};

/// Interval at which the compactor checks the free space and the administrator's requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between passes over the column families while there is enough free space. It gives a bulk delete time to
/// finish, so that little is copied just before it is deleted.
const PASS_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after an automatic compaction, as a multiple of its duration, unless the disk is nearly full. All partitions
/// tend to become due together, and compacting them in one burst would make requests queue for the CPU. The pause is at
/// most [`POLL_INTERVAL`], so it hardly slows the compaction of large partitions.
const PAUSE_FACTOR: u32 = 30;
/// Delay after a column family's first failed compaction. It doubles with each further failure.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Average size below which a column family's blob files are combined. Every flush creates a blob file, so a slow
/// writer would otherwise accumulate one per hour. Larger files would include those of full memtables on small nodes.
const TINY_BLOB_FILE_BYTES: u64 = 512 * 1024;
/// The number of blob files that a column family may have regardless of their size.
pub(crate) const TINY_BLOB_FILES_MAX: u64 = 16;
/// Maximum time that the compactor saves up for the compaction of spans. It covers one purge in a few hundred small
/// partitions.
const SPAN_BUDGET_MAX: Duration = Duration::from_secs(12);
/// The deleted bytes in the write-ahead log for which a nearly full disk flushes all memtables. A few small deletes
/// must not leave a tiny file in every column family.
const FULL_DISK_LOG_BYTES_MIN: u64 = 256 * 1024;
/// Maximum number of base levels that one pass resizes. Each change makes RocksDB store the options of all column
/// families.
const RESIZES_PER_PASS: usize = 16;

/// The situation in which a column family is considered for compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// Clients keep replacing records, so waiting makes the compaction more productive.
    Busy,
    /// Nothing was replaced since the previous pass, or free space is approaching the reserve.
    Prompt,
    /// The node rejects new values, or is about to.
    DiskFull,
    /// An administrator asked for the compaction.
    Manual,
}

impl Trigger {
    /// Returns n such that freeing one byte is worth compacting n bytes.
    fn bytes_per_freed_byte(self) -> u64 {
        match self {
            Self::Busy => 3,
            Self::Prompt => 5,
            Self::DiskFull => 100,
            Self::Manual => 1_000,
        }
    }

    fn is_worthwhile(self, freed: u64, compacted: u64) -> bool {
        freed >= REPLACED_BYTES_MIN.max(compacted / self.bytes_per_freed_byte())
    }

    pub(crate) fn is_due(self, usage: &SpaceUsage) -> bool {
        // On a full disk, even a small share matters: a merge alone may delete enough blob files to resume writes.
        let matters = self == Self::DiskFull || self.is_worthwhile(usage.obsolete(), usage.stored());
        // Without the second condition, blob garbage just below the threshold would make every write start a merge.
        (matters && self.is_worthwhile(usage.replaced, usage.tables))
            || self.is_worthwhile(usage.blob_garbage, usage.stored())
            || has_tiny_blob_files(usage)
    }

    /// Returns the newest blob file to collect. RocksDB can only collect all files up to a given age, so this selects
    /// the prefix of `files` whose garbage exceeds the threshold by the most.
    fn last_to_collect(self, files: &[BlobUsage]) -> Option<&BlobUsage> {
        let gains = files.iter().scan(0, |gain, file| {
            *gain += i128::from(file.garbage) * i128::from(self.bytes_per_freed_byte()) - i128::from(file.bytes);
            Some((*gain, file))
        });
        gains.filter(|(gain, _)| *gain >= 0).max_by_key(|(gain, _)| *gain).map(|(_, file)| file)
    }
}

/// Returns the number of files, at least one, that the next step toward the file number `last` collects, and the size
/// of their live blobs.
///
/// RocksDB takes this number as a share of all files, and applies it anew in each key range. If the selected files are
/// gone by then, it copies from the same share of the remaining ones, so those must fit into `budget` as well.
pub(crate) fn next_step(files: &[BlobUsage], last: u64, budget: u64) -> (usize, u64) {
    let live = |skip, count| {
        files.iter().skip(skip).take(count).map(|file| file.bytes.saturating_sub(file.garbage)).sum::<u64>()
    };
    let fits = |count: &usize| live(0, *count).max(live(*count, count * (files.len() - count) / files.len())) <= budget;
    let count = (2..=files.partition_point(|file| file.number <= last)).take_while(fits).last().unwrap_or(1);
    (count, live(0, count))
}

fn has_tiny_blob_files(usage: &SpaceUsage) -> bool {
    usage.blob_file_count > TINY_BLOB_FILES_MAX + usage.files() / TINY_BLOB_FILE_BYTES
}

/// The reason why a column family was not fully compacted. No data is lost, and a retry is safe.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CompactError {
    #[error("the column family is corrupt, and cannot be compacted until it is repaired; see `quorate status`")]
    Corrupt,
    #[error("compaction needs {needed} bytes of free disk space, but only {free} are available")]
    NoSpace { needed: u64, free: u64 },
    #[error("RocksDB did not complete the compaction; see rocksdb/LOG in the data directory")]
    Incomplete,
    #[error("{0}")]
    Storage(String),
    #[error("the node is shutting down")]
    Stopping,
}

/// The server's interface to the compactor thread. It remains valid when the database is reopened.
#[derive(Debug, Default)]
pub struct CompactionControl {
    disk_reserve: AtomicU64,
    manual: Mutex<ManualCompaction>,
}

#[derive(Debug, Default)]
struct ManualCompaction {
    /// Whether a request has arrived since the compactor last started a manual pass.
    requested: bool,
    progress: Option<CompactionProgress>,
}

impl CompactionControl {
    /// Sets the free space in bytes below which the node rejects new values.
    pub fn set_disk_reserve(&self, bytes: u64) {
        self.disk_reserve.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn disk_reserve(&self) -> u64 {
        self.disk_reserve.load(Ordering::Relaxed)
    }

    /// Requests a compaction of all column families. One that is in progress starts over, so that it covers all earlier
    /// deletes.
    pub fn start(&self) {
        *self.manual.lock() = ManualCompaction { requested: true, progress: Some(CompactionProgress::default()) };
    }

    /// Returns the progress of the latest requested compaction, if this process has had one.
    #[must_use]
    pub fn progress(&self) -> Option<CompactionProgress> {
        self.manual.lock().progress.clone()
    }

    /// Publishes the progress of a manual pass. Returns `false` instead if a newer request supersedes the pass.
    fn publish(&self, progress: &CompactionProgress) -> bool {
        let mut manual = self.manual.lock();
        if !manual.requested {
            manual.progress = Some(progress.clone());
        }
        !manual.requested
    }
}

/// A handle to the compactor thread. Dropping it aborts all of RocksDB's compactions and flushes for good.
#[derive(Debug)]
pub(crate) struct CompactorThread {
    stopping: Arc<AtomicBool>,
    _thread: StorageThread,
}

impl CompactorThread {
    pub(crate) fn spawn(database: Arc<Database>, control: Arc<CompactionControl>) -> Result<Self, std::io::Error> {
        let path = database.db().path().to_owned();
        // The server's disk space monitor logs a failure to measure the free space.
        let free_space = move || disk_stats(&path).map_or(u64::MAX, |disk| disk.free_bytes);
        let compactor = Compactor::new(Arc::clone(&database), control, free_space);
        let stopping = Arc::clone(&compactor.stopping);
        let flag = Arc::clone(&stopping);
        let stop = move || {
            flag.store(true, Ordering::SeqCst);
            // The `rocksdb` crate has no way to cancel only a manual compaction.
            database.db().cancel_all_background_work(false);
        };
        Ok(Self { stopping, _thread: StorageThread::spawn("compactor", || compactor.run(), stop)? })
    }

    /// Tells the thread to start no further work, without waiting for it.
    pub(crate) fn request_stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }
}

/// The state of the compactor thread. `F` returns the free disk space in bytes.
pub(crate) struct Compactor<F> {
    database: Arc<Database>,
    control: Arc<CompactionControl>,
    free_space: F,
    stopping: Arc<AtomicBool>,
    /// The replaced bytes of each column family in the previous pass.
    last_replaced: BTreeMap<CfName, u64>,
    /// The time of the failure and the retry delay of each column family whose last compaction failed.
    failures: BTreeMap<CfName, (Instant, Duration)>,
    /// The deleted bytes of all column families in the previous pass.
    last_deleted: u64,
    /// The deleted bytes that the write-ahead log may still hold.
    logged_deleted: u64,
    /// The time for the compaction of spans that has been used and not yet earned again.
    pub(crate) span_debt: Duration,
    /// The time up to which `span_debt` has been lowered by what was earned.
    span_debt_updated: Instant,
    /// The oldest pin during the last compaction of a span in each column family.
    span_pins: BTreeMap<CfName, Option<u64>>,
}

impl<F: Fn() -> u64> Compactor<F> {
    pub(crate) fn new(database: Arc<Database>, control: Arc<CompactionControl>, free_space: F) -> Self {
        Self {
            database,
            control,
            free_space,
            stopping: Arc::default(),
            last_replaced: BTreeMap::new(),
            failures: BTreeMap::new(),
            last_deleted: 0,
            logged_deleted: 0,
            span_debt: Duration::ZERO,
            span_debt_updated: Instant::now(),
            span_pins: BTreeMap::new(),
        }
    }

    fn run(mut self) {
        let mut last_pass = Instant::now();
        while !self.is_stopping() {
            if std::mem::take(&mut self.control.manual.lock().requested) {
                self.manual_pass();
            } else if self.disk_trigger().is_some() || last_pass.elapsed() >= PASS_INTERVAL {
                self.automatic_pass();
                last_pass = Instant::now();
            }
            // Spans tend to come in many partitions at once, so the next one follows after a pause as long as this one.
            let used = self.compact_next_span(Instant::now());
            thread::park_timeout(used.map_or(POLL_INTERVAL, |used| used.min(POLL_INTERVAL)));
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Returns the trigger that applies to all column families if the disk is nearly full.
    fn disk_trigger(&self) -> Option<Trigger> {
        let free = (self.free_space)();
        let reserve = self.control.disk_reserve();
        // A full node resumes writes only at an eighth above the reserve.
        if free < reserve.saturating_add(reserve / 4) {
            return Some(Trigger::DiskFull);
        }
        (free / 2 < reserve).then_some(Trigger::Prompt)
    }

    /// Measures `family`, after lowering its replaced bytes by those that automatic compactions have removed.
    fn measure(&self, family: &Arc<ColumnFamily>) -> SpaceUsage {
        let mut usage = SpaceUsage::measure(&self.database, family);
        let removed = family.space.overestimate(&usage);
        // The database reports a failure to the shards.
        if removed >= REPLACED_BYTES_MIN && self.subtract_replaced(family, removed).is_ok() {
            usage.replaced -= removed;
        }
        usage
    }

    fn subtract_replaced(&self, family: &Arc<ColumnFamily>, bytes: u64) -> Result<(), CompactError> {
        let change = SpaceChange { replaced: 0_i64.saturating_sub_unsigned(bytes), deleted: 0 };
        let _gate = self.database.swap_gate.begin_write(|name| name == CfName::Hints);
        write_with_replaced(&self.database, WriteBatch::default(), &WriteOptions::default(), &[(family, change)])
            .map(drop)
            .map_err(|DiskFailure(message)| CompactError::Storage(message))
    }

    /// Returns all column families, those with the largest obsolete share first, since they make room for the others.
    fn candidates(&self) -> Vec<(Arc<ColumnFamily>, SpaceUsage)> {
        let measure = |family: &Arc<ColumnFamily>| (Arc::clone(family), self.measure(family));
        let mut families: Vec<_> = self.database.families().iter().map(measure).collect();
        families.sort_by_key(|(_, usage)| Reverse(scale(u64::MAX, usage.obsolete(), usage.stored())));
        families
    }

    /// Compacts the column families that have enough obsolete bytes.
    pub(crate) fn automatic_pass(&mut self) {
        let was_full = self.disk_trigger() == Some(Trigger::DiskFull);
        let candidates = self.candidates();
        let is_log_obsolete = self.is_log_obsolete(&candidates);
        if !was_full {
            self.resize_base_levels(&candidates);
        }
        for (family, mut usage) in candidates {
            if self.is_stopping() || self.control.manual.lock().requested {
                return;
            }
            usage.replaced = usage.replaced.saturating_sub(family.space.pinned().kept_by(oldest_pin(&self.database)));
            let is_idle = self.last_replaced.insert(family.name(), usage.replaced) == Some(usage.replaced);
            let trigger = self.disk_trigger().unwrap_or(if is_idle { Trigger::Prompt } else { Trigger::Busy });
            if !trigger.is_due(&usage) {
                continue;
            }
            let elapsed = self.attempt(&family, |compactor| compactor.compact(&family, trigger));
            if self.disk_trigger().is_none() && !self.is_stopping() {
                self.compact_next_span(Instant::now());
                thread::park_timeout(POLL_INTERVAL.min(elapsed * PAUSE_FACTOR));
            }
        }
        if is_log_obsolete || was_full && wal_bytes(&self.database) > self.control.disk_reserve() / 8 {
            self.logged_deleted = 0;
            self.shrink_wal();
        }
    }

    /// Runs a compaction of `family`, unless one has failed recently. Returns the time that it took.
    fn attempt(&mut self, family: &ColumnFamily, compact: impl FnOnce(&Self) -> Result<(), CompactError>) -> Duration {
        let failure = self.failures.get(&family.name()).copied();
        if failure.is_some_and(|(at, delay)| at.elapsed() < delay) {
            return Duration::ZERO;
        }
        let started = Instant::now();
        match compact(self) {
            Ok(()) | Err(CompactError::Stopping) => drop(self.failures.remove(&family.name())),
            Err(error) => {
                tracing::warn!(family = family.as_str(), %error, "cannot compact obsolete data");
                let delay = match (error, failure) {
                    // Checking the free space is cheap, and an operator may be waiting for the result.
                    (CompactError::NoSpace { .. }, _) | (_, None) => RETRY_DELAY_MIN,
                    (_, Some((_, delay))) => RETRY_DELAY_MAX.min(delay * 2),
                };
                self.failures.insert(family.name(), (Instant::now(), delay));
            }
        }
        started.elapsed()
    }

    /// Returns whether a bulk delete has ended, and a third of the write-ahead log may be values that it deleted.
    ///
    /// Such a log would otherwise stay for an hour. Steady deletes seem to end only after 100 passes, or 50 minutes.
    fn is_log_obsolete(&mut self, families: &[(Arc<ColumnFamily>, SpaceUsage)]) -> bool {
        let items = families.iter().filter(|(family, _)| family.name() != CfName::Feed);
        let total = items.fold(0, |total, (_, usage)| usage.deleted.saturating_add(total));
        let deleted = total.saturating_sub(std::mem::replace(&mut self.last_deleted, total));
        let log_bytes = wal_bytes(&self.database);
        self.logged_deleted = self.logged_deleted.saturating_add(deleted).min(log_bytes);
        // The delete of a linearizable item logs its value once more, with the promise. A full disk would gain nothing.
        let least = match self.disk_trigger() {
            Some(Trigger::DiskFull) => FULL_DISK_LOG_BYTES_MIN,
            _ => self.database.tuning.write_buffer_bytes() / 16,
        };
        let worthwhile = (log_bytes / 3).max(least);
        self.logged_deleted >= worthwhile && deleted <= self.logged_deleted / 100
    }

    /// Adapts the base levels to the number of partitions, which changes when the node joins or the cluster is resized.
    fn resize_base_levels(&self, families: &[(Arc<ColumnFamily>, SpaceUsage)]) {
        let bytes = self.database.tuning.base_level_bytes(self.database.partitions().len());
        let needs_resize = |(family, usage): &&(Arc<ColumnFamily>, SpaceUsage)| {
            let is_far_off = bytes.abs_diff(family.base_level()) > bytes.min(family.base_level()) / 2;
            // The size makes no difference to a partition that is nearly empty.
            matches!(family.name(), CfName::Partition(_)) && is_far_off && usage.tables > BASE_LEVEL_BYTES_MIN
        };
        for (family, _) in families.iter().filter(needs_resize).take(RESIZES_PER_PASS) {
            match self.set_options(family, &[("max_bytes_for_level_base", &bytes.to_string())]) {
                Ok(()) => family.set_base_level(bytes),
                Err(error) => tracing::warn!(family = family.as_str(), %error, "failed to resize the base level"),
            }
        }
    }

    /// Compacts the span in which reads have passed the most deletions, if the budget allows. Returns the time used.
    pub(crate) fn compact_next_span(&mut self, now: Instant) -> Option<Duration> {
        let database = Arc::clone(&self.database);
        let elapsed = now.duration_since(std::mem::replace(&mut self.span_debt_updated, now));
        let earned = database.deleted_spans.take_read_time().clamp(elapsed / 100, elapsed / 10);
        self.span_debt = self.span_debt.saturating_sub(earned);
        if self.span_debt >= SPAN_BUDGET_MAX || self.is_stopping() {
            return None;
        }
        let span = database.deleted_spans.take_costliest()?;
        let family = database.family(span.family)?;
        let pin = oldest_pin(&database);
        // A pin keeps all later deletions, so a second compaction under it would be in vain.
        if self.span_pins.insert(span.family, pin) == Some(pin) && pin.is_some() {
            return Some(Duration::ZERO);
        }
        let last_level = BottommostLevelCompaction::ForceOptimized;
        let used = self.attempt(&family, |compactor| compactor.rewrite(&family, Some(&span.keys), 0, last_level));
        self.span_debt += used;
        database.deleted_spans.forget(&span);
        Some(used)
    }

    /// Compacts all column families, regardless of the estimates.
    pub(crate) fn manual_pass(&self) {
        let families = self.candidates();
        let mut progress = CompactionProgress { total: families.len() as u64, ..CompactionProgress::default() };
        for (family, _) in families {
            if self.is_stopping() || !self.control.publish(&progress) {
                return;
            }
            let stored_bytes = || SpaceUsage::measure(&self.database, &family).stored();
            let before = stored_bytes();
            if let Err(error) = self.compact(&family, Trigger::Manual) {
                tracing::warn!(family = family.as_str(), %error, "a requested compaction failed");
                progress.failed += 1;
                progress.first_error.get_or_insert_with(|| format!("{}: {error}", family.as_str()));
            }
            progress.done += 1;
            progress.reclaimed_bytes += before.saturating_sub(stored_bytes());
        }
        self.shrink_wal();
        self.control.publish(&CompactionProgress { finished: true, ..progress });
    }

    /// Flushes the memtables that fit on the disk, oldest first, so that RocksDB can delete write-ahead log files.
    fn shrink_wal(&self) {
        for family in oldest_unflushed(&self.database) {
            if self.is_stopping() || self.check_space(SpaceUsage::measure(&self.database, &family).memtables).is_err() {
                return;
            }
            flush(&self.database, &family, true);
        }
    }

    /// Merges the table files of `family`, and collects its blob files if `trigger` makes that worthwhile.
    pub(crate) fn compact(&self, family: &Arc<ColumnFamily>, trigger: Trigger) -> Result<(), CompactError> {
        let result = self
            .merge(family, 0, BottommostLevelCompaction::ForceOptimized)
            .and_then(|()| self.collect_blobs(family, trigger));
        // The growth of the files is measured from here.
        self.measure(family);
        if self.database.family(family.name()).is_none() {
            // The partition has moved to another node in the meantime.
            return Ok(());
        }
        tracing::debug!(family = family.as_str(), ?trigger, ?result, "compaction ended");
        result
    }

    /// Fails unless `output` bytes fit on the disk, with a margin for concurrent writes.
    fn check_space(&self, output: u64) -> Result<(), CompactError> {
        let needed = output + output / 4;
        let free = (self.free_space)();
        if needed <= free { Ok(()) } else { Err(CompactError::NoSpace { needed, free }) }
    }

    /// Flushes `family`, rewrites all of its table files, and resets its counts. `blob_bytes` is the size of the blobs
    /// that this will copy.
    fn merge(
        &self,
        family: &Arc<ColumnFamily>,
        blob_bytes: u64,
        last_level: BottommostLevelCompaction,
    ) -> Result<(), CompactError> {
        let usage = SpaceUsage::measure(&self.database, family);
        let before = self.database.db().latest_sequence_number();
        let pin = oldest_pin(&self.database);
        self.rewrite(family, None, blob_bytes, last_level)?;
        // Under a pin, only the bytes from before it are surely freed. The others stay counted until it has ended.
        let earlier = family.space.pinned();
        let freed = if pin.is_none() {
            family.space.finish_merge(usage.deleted);
            usage.replaced
        } else {
            usage.replaced.min(earlier.bytes - earlier.kept_by(pin))
        };
        family.space.set_pinned(PinnedBytes { bytes: usage.replaced - freed, before });
        if freed > 0 { self.subtract_replaced(family, freed) } else { Ok(()) }
    }

    /// Compacts the rows of `family` that are within `keys`, or all of them, into the last level, if there is room.
    fn rewrite(
        &self,
        family: &ColumnFamily,
        keys: Option<&Range<Vec<u8>>>,
        blob_bytes: u64,
        last_level: BottommostLevelCompaction,
    ) -> Result<(), CompactError> {
        let database = &*self.database;
        let name = family.name();
        if database.is_corrupt(name) {
            return Err(CompactError::Corrupt);
        }
        let Some(handle) = database.cf_handle(name) else { return Ok(()) };
        let usage = SpaceUsage::measure(database, family);
        let step_bytes = usage.tables.min(COMPACTION_BYTES_MAX);
        if self.check_space(usage.memtables + step_bytes + blob_bytes).is_err() {
            let live = live_table_bytes(database, name, step_bytes).map_err(|error| CompactError::Storage(error.0))?;
            self.check_space(usage.memtables + live + blob_bytes)?;
        }

        // RocksDB would flush too, but the partition would keep its copies of the flushed rows.
        flush(database, family, false);
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        // RocksDB's C API discards the result of a compaction, but a failure counts as a background error.
        let errors = || database.db().property_int_value(BACKGROUND_ERRORS).ok().flatten();
        let errors_before = errors();
        database.db().compact_range_cf_opt(&handle, keys.map(|keys| &keys.start), keys.map(|keys| &keys.end), &options);
        if self.is_stopping() {
            return Err(CompactError::Stopping);
        }
        if errors() == errors_before { Ok(()) } else { Err(CompactError::Incomplete) }
    }

    fn collect_blobs(&self, family: &Arc<ColumnFamily>, trigger: Trigger) -> Result<(), CompactError> {
        let usage = SpaceUsage::measure(&self.database, family);
        let files = blob_usage(&self.database, family.name());
        let last = if has_tiny_blob_files(&usage) {
            files.last()
        } else if trigger.is_worthwhile(usage.blob_garbage, usage.files()) {
            trigger.last_to_collect(&files)
        } else {
            return Ok(());
        };
        let result =
            self.collect_blobs_through(family, last.ok_or(CompactError::Incomplete)?.number, usage.tables, trigger);
        result.and(self.set_options(family, &[("enable_blob_garbage_collection", "false")]))
    }

    /// Collects the blob files up to the number `last`. Each step also rewrites the `table_bytes` of table files.
    fn collect_blobs_through(
        &self,
        family: &Arc<ColumnFamily>,
        last: u64,
        table_bytes: u64,
        trigger: Trigger,
    ) -> Result<(), CompactError> {
        let started = Instant::now();
        let mut previous_oldest = None;
        let mut is_retry = false;
        let has_collected = |file: &BlobUsage| {
            blob_usage(&self.database, family.name()).iter().all(|usage| usage.number != file.number)
        };
        loop {
            let files = blob_usage(&self.database, family.name());
            let Some(oldest) = files.first().filter(|file| file.number <= last) else { return Ok(()) };
            let is_stuck = previous_oldest.replace(oldest.number) == Some(oldest.number);
            let last_level = match (is_stuck, std::mem::replace(&mut is_retry, is_stuck)) {
                (false, _) => BottommostLevelCompaction::ForceOptimized,
                // `ForceOptimized` ends early if it meets a run of table files that were just written.
                (true, false) => BottommostLevelCompaction::Force,
                (true, true) => return Err(CompactError::Incomplete),
            };
            // Short steps let automatic compactions run in between, but the table files should not dominate the cost.
            let room = (self.free_space)().saturating_sub(table_bytes.min(COMPACTION_BYTES_MAX));
            let budget = COMPACTION_BYTES_MAX.max(4 * table_bytes).min(room / 2);
            let (count, bytes) = next_step(&files, last, budget);
            // RocksDB multiplies the cutoff by the number of files and rounds down.
            let cutoff = ((count as f64 + 0.1) / files.len() as f64).min(1.0).to_string();
            self.check_space(bytes)?;
            let options = [("enable_blob_garbage_collection", "true"), ("blob_garbage_collection_age_cutoff", &cutoff)];
            self.set_options(family, &options)?;
            self.merge(family, bytes, last_level)?;
            // Other column families may have more to free by now. A later pass continues if this one is still due.
            if trigger != Trigger::Manual && started.elapsed() >= PASS_INTERVAL && has_collected(oldest) {
                return Ok(());
            }
        }
    }

    fn set_options(&self, family: &ColumnFamily, options: &[(&str, &str)]) -> Result<(), CompactError> {
        let Some(handle) = self.database.cf_handle(family.name()) else { return Ok(()) };
        self.database.db().set_options_cf(&handle, options).map_err(|error| CompactError::Storage(error.into_string()))
    }
}
