//! The flusher thread, which flushes memtables one at a time, oldest first, before RocksDB has to.
//!
//! All column families fill at the same rate, and all replicas receive the same writes. Left to RocksDB, they would
//! flush in waves, at the same instant on every node, and from within a shard's commit. This thread instead flushes
//! just enough to keep the memtables below their budget, at ticks of random length. While one node flushes, the others
//! can therefore usually form a quorum.
//!
//! It also flushes the oldest memtables when the write-ahead log grows too long. A log file is kept until every column
//! family has flushed its writes in that file. Every flush of *any* column family starts a new log file, so one idle
//! column family can pin them all: 1.37 million files in one report (rocksdb #14169). RocksDB's own limit on the log
//! size reacts late, and then flushes all column families of the oldest file together.
//!
//! Flushes thus follow the amount of data, and a quiet node writes table files as large as those of a busy one. Smaller
//! ones would make each compaction rewrite as much old data for less new data. Only after an hour is a memtable flushed
//! for its age, which limits the writes that a corrupt log can take with it.
//!
//! Between ticks, the thread creates and drops the column families of moving partitions. Each such call takes tens of
//! milliseconds, which is too long for a shard. The tasks run in request order, so a partition that returns to this
//! node starts empty.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use quorate_protocol::types::PartitionId;
use rocksdb::FlushOptions;
use rocksdb::properties::{CUR_SIZE_ACTIVE_MEM_TABLE, NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};

use crate::StorageStats;
use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::chunks::ChunkStore;
use crate::column_family::{CfName, ColumnFamily};
use crate::corruption_monitor::CorruptionMonitor;
use crate::database::{Database, DiskFailure};
use crate::sampling::{level_0_files, sample, wal_file_sizes};
use crate::scan::SORTED_ENTRIES_PER_TICK;
use crate::threads::StorageThread;
use crate::tuning::{LEVEL_0_SLOWDOWN_FILES, MEMTABLES_MAX};

/// A handle to the background thread that flushes old memtables and creates and drops column families.
#[derive(Debug)]
pub(crate) struct Flusher {
    pub(crate) tasks: Sender<FlusherTask>,
    pub(crate) thread: StorageThread,
}

/// A request to the flusher thread to create or drop a partition's column family, or to stop.
#[derive(Debug)]
pub(crate) enum FlusherTask {
    /// Creates a partition's column family and notifies the shard.
    CreatePartition(PartitionId, Arc<ShardCallbacks>),
    /// Drops the column family of a partition that is no longer in use.
    DropPartition(PartitionId, Arc<ShardCallbacks>),
    Stop,
}

impl FlusherTask {
    fn run(self, database: &Database, chunks: &ChunkStore) {
        let result = match &self {
            Self::CreatePartition(partition, _) => {
                database.create_family(CfName::Partition(*partition)).map(|()| chunks.create_partition(*partition))
            }
            Self::DropPartition(partition, _) => {
                database.drop_family(CfName::Partition(*partition)).map(|()| chunks.drop_partition(*partition))
            }
            Self::Stop => Ok(()),
        };
        match (self, result) {
            (Self::CreatePartition(partition, callbacks), Ok(())) => {
                (callbacks.completed)(ReadCompletion::PartitionCreated(partition));
            }
            (Self::CreatePartition(_, callbacks) | Self::DropPartition(_, callbacks), Err(DiskFailure(reason))) => {
                (callbacks.failed)(&reason);
            }
            (Self::DropPartition(..) | Self::Stop, _) => {}
        }
    }
}

impl Flusher {
    pub(crate) fn spawn(database: Arc<Database>, chunks: Arc<ChunkStore>) -> Result<Self, std::io::Error> {
        let (tasks, task_rx) = mpsc::channel();
        let run = move || {
            let mut round = 0_u32;
            let mut sequence = 0;
            let jitter = RandomState::new();
            let mut monitor = CorruptionMonitor::default();
            let mut database_stats = StorageStats::default();
            let mut next_tick = Instant::now() + TICK;
            loop {
                match task_rx.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) | Ok(FlusherTask::Stop) => return,
                    Ok(task) => task.run(&database, &chunks),
                }
                // Tick between tasks too, because creating a thousand partitions takes minutes.
                if Instant::now() < next_tick {
                    continue;
                }
                next_tick = Instant::now() + tick_length(round, &jitter);
                round = round.wrapping_add(1);
                database.advance_tick();
                if round.is_multiple_of(ROUNDS_PER_WATERMARK_SYNC) {
                    // The database reports a failure to the shards.
                    drop(database.sync_watermark());
                }
                flush_round(&database, round, &mut sequence);
                monitor.tick(&database, round);
                if round % (ROUNDS_PER_SAMPLE * sampling_factor(database.families().len())) == 1 {
                    database_stats = sample(&database);
                }
                if round % ROUNDS_PER_CACHE_RESIZE == 1 {
                    database.resize_block_cache();
                }
                // The health check learns from this sample that the chunk disk has stalled.
                if round % ROUNDS_PER_SAMPLE == 1 {
                    let mut stats = database_stats.clone();
                    chunks.add_to_sample(&mut stats);
                    database.stats.set_sample(stats);
                }
            }
        };
        let sender = tasks.clone();
        // The send fails only if the thread has already exited.
        let stop = move || drop(sender.send(FlusherTask::Stop));
        Ok(Self { tasks, thread: StorageThread::spawn("flusher", run, stop)? })
    }
}

/// Returns the time until the next tick, which is [`TICK`] on average.
fn tick_length(round: u32, jitter: &RandomState) -> Duration {
    let permille = u32::try_from(jitter.hash_one(round) % 1_000).expect("the remainder is small");
    TICK / 2 + TICK * permille / 1_000
}

/// Returns the factor by which the samples, which visit all column families, are less frequent on a node with many.
fn sampling_factor(families: usize) -> u32 {
    u32::try_from(families / FAMILIES_PER_SAMPLE).unwrap_or(u32::MAX).clamp(1, SAMPLING_FACTOR_MAX)
}

/// Starts the memtable flushes for one tick of the flusher thread. `checked` is RocksDB's sequence number at which the
/// log was last found within its limits. An idle node measures nothing.
pub(crate) fn flush_round(database: &Database, round: u32, checked: &mut u64) {
    // A flush creates files, and the database's path may now lead to another directory.
    if database.check_failure().is_err() {
        return;
    }
    let unflushed = oldest_unflushed(database);
    for family in &unflushed {
        family.forget_sorted_entries(SORTED_ENTRIES_PER_TICK);
    }
    let since = unflushed.first().and_then(|family| family.unflushed_since());
    let is_old = since.is_some_and(|since| database.tick().wrapping_sub(since) >= FLUSH_AGE_TICKS);
    let is_log_round = round.is_multiple_of(ROUNDS_PER_WAL_CHECK);
    // Column families tend to become old together, so they take turns.
    let mut count = usize::from(is_old && is_log_round);
    let sequence = database.db().latest_sequence_number();
    if sequence != *checked {
        let budget = database.tuning.write_buffer_bytes();
        let size = |family: &Arc<ColumnFamily>| database.int_property(family.name(), CUR_SIZE_ACTIVE_MEM_TABLE);
        count = count.max(flushes_for_budget(&unflushed.iter().map(size).collect::<Vec<_>>(), budget));
        if is_log_round && is_log_too_long(database, budget) {
            count = FLUSHES_PER_TICK_MAX;
        } else if is_log_round && count == 0 {
            *checked = sequence;
        }
    }
    for family in unflushed.iter().take(count) {
        flush(database, family, false);
    }
}

/// Returns whether the write-ahead log has too many files, or is too large for write buffers of `budget` bytes.
///
/// Under an even load, the log stays a little above `budget`. RocksDB starts its own flushes at twice that size.
fn is_log_too_long(database: &Database, budget: u64) -> bool {
    let sizes = wal_file_sizes(database);
    sizes.len() > database.families().len() + WAL_FILES_SLACK || sizes.iter().sum::<u64>() > budget + budget / 2
}

/// Returns how many of the memtables with these `sizes` must be flushed, in order, to leave a quarter of `budget` free.
/// RocksDB starts its own flushes when an eighth is left.
fn flushes_for_budget(sizes: &[u64], budget: u64) -> usize {
    let mut used: u64 = sizes.iter().sum();
    let is_needed = |size: &&u64| {
        let is_needed = used > budget - budget / 4;
        used -= **size;
        is_needed
    };
    sizes.iter().take_while(is_needed).take(FLUSHES_PER_TICK_MAX).count()
}

/// Returns the column families that have unflushed writes, oldest first.
pub(crate) fn oldest_unflushed(database: &Database) -> Vec<Arc<ColumnFamily>> {
    let mut dirty: Vec<_> =
        database.families().into_iter().filter_map(|family| Some((family.unflushed_since()?, family))).collect();
    dirty.sort_by_key(|(since, family)| (*since, family.name()));
    dirty.into_iter().map(|(_, family)| family).collect()
}

/// Returns whether RocksDB would block a new memtable flush until earlier flushes or compactions finish
/// (`WaitUntilFlushWouldNotStallWrites`). On a failing disk, that wait could last forever.
fn would_stall(database: &Database, family: &ColumnFamily) -> bool {
    let name = family.name();
    let active = database.int_property(name, NUM_ENTRIES_ACTIVE_MEM_TABLE).min(1);
    let waiting = database.int_property(name, NUM_IMMUTABLE_MEM_TABLE);
    let lacks_compaction =
        family.limits_level_0() && level_0_files(database, name) + 1 >= LEVEL_0_SLOWDOWN_FILES.into();
    lacks_compaction || active + waiting >= u64::from(MEMTABLES_MAX) - 1
}

/// Starts a flush of `family`, and waits for it to finish if `wait` is set.
pub(crate) fn flush(database: &Database, family: &ColumnFamily, wait: bool) {
    if !wait && would_stall(database, family) {
        family.clear_dirty();
        family.mark_dirty(database.tick());
        return;
    }
    request_flush(database, family, wait);
}

/// Like [`flush`], but blocks while RocksDB has no room for another immutable memtable or level 0 file.
pub(crate) fn request_flush(database: &Database, family: &ColumnFamily, wait: bool) {
    let Some(handle) = database.cf_handle(family.name()) else {
        return;
    };
    let mut options = FlushOptions::default();
    options.set_wait(wait);
    family.clear_dirty();
    if let Err(error) = family.written_rows.flush(|| database.db().flush_cf_opt(&handle, &options)) {
        // The flush could not start. `flush_retry` handles later failures. RocksDB keeps the memtable in both cases.
        tracing::warn!(family = family.as_str(), error = %error.into_string(), "failed to flush a memtable");
        family.mark_dirty(database.tick());
    }
}

/// Flushes all dirty column families and waits for up to `FLUSH_TIMEOUT`. On a failing disk the flushes never finish,
/// and waiting longer than a log replay would take gains nothing.
pub(crate) fn flush_all(database: &Database) {
    let unflushed = oldest_unflushed(database);
    for family in &unflushed {
        flush(database, family, false);
    }
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let is_flushing = |family: &Arc<ColumnFamily>| database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE) > 0;
    while unflushed.iter().any(is_flushing) {
        if Instant::now() >= deadline {
            let seconds = FLUSH_TIMEOUT.as_secs();
            tracing::warn!(seconds, "timed out flushing memtables; the next start will replay the write-ahead log");
            return;
        }
        thread::sleep(FLUSH_POLL_INTERVAL);
    }
}

/// Maximum time that closing the store waits for memtable flushes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which `flush_all` checks whether the flushes have finished.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Mean period of the coarse clock that schedules memtable flushes. Commits read it instead of the system time.
const TICK: Duration = Duration::from_millis(250);
/// Age at which unflushed writes are flushed, however few they are (one hour).
pub(crate) const FLUSH_AGE_TICKS: u32 = 14_400;
/// Ticks between two measurements of the write-ahead log, which read the directory (one second).
const ROUNDS_PER_WAL_CHECK: u32 = 4;
/// Ticks between two fsyncs of the file that records how much of the write-ahead log is durable (one second). Their
/// cost is negligible next to the fsyncs of the log itself.
const ROUNDS_PER_WATERMARK_SYNC: u32 = 4;
/// Ticks between two samples of the storage stats (two seconds).
const ROUNDS_PER_SAMPLE: u32 = 8;
/// Ticks between two adjustments of the block cache's capacity (ten seconds).
const ROUNDS_PER_CACHE_RESIZE: u32 = 40;
/// Number of column families that can be visited at that interval with a thousandth of a core.
const FAMILIES_PER_SAMPLE: usize = 128;
/// The highest [`sampling_factor`], with which every scrape at the usual 15 seconds still gets a new sample.
const SAMPLING_FACTOR_MAX: u32 = 6;
/// Number of write-ahead log files, beyond one per column family, above which flushes are accelerated.
///
/// Excess files cost restart time and file descriptors. One file per column family is normal under even load, because
/// every flush starts a new one; flushing at that level would create more files than it removes.
const WAL_FILES_SLACK: usize = 32;
/// Maximum number of flushes started in one tick. More would only wait in RocksDB's queue.
const FLUSHES_PER_TICK_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Fills 64 memtables evenly, with one hundredth of their budget per tick.
    #[test]
    fn even_load_is_flushed_at_an_even_pace_and_within_the_budget() {
        const BUDGET: u64 = 6_400_000;
        let mut sizes = VecDeque::from([0; 64]);
        let mut counts = Vec::new();
        for _ in 0..2_000 {
            for size in &mut sizes {
                *size += BUDGET / 100 / 64;
            }
            assert!(sizes.iter().sum::<u64>() < BUDGET / 8 * 7, "RocksDB would flush");
            let count = flushes_for_budget(sizes.make_contiguous(), BUDGET);
            sizes.drain(..count);
            sizes.resize(64, 0);
            counts.push(count);
        }
        for window in counts[100..].windows(8) {
            assert!((2..=7).contains(&window.iter().sum::<usize>()), "{window:?}");
        }
    }
}
