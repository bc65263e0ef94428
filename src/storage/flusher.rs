//! The flusher: writes old memtables to table files, so that the log can be forgotten.
//!
//! A log file is kept until every column family has flushed what it has in it. Each flush of ANY family begins a new
//! log file, so one family that was written once and never again pins them all: 1.37 million of them in one report
//! (rocksdb #14169). RocksDB's own limit on the log's size answers that late and all at once, with a flush of every
//! family of the oldest file. This thread goes ahead of it: oldest first, a few a second, and faster when the number
//! of log files says that it is needed.
//!
//! Between its ticks it makes and removes the column families of partitions that move, which a shard must not wait for:
//! each takes RocksDB tens of milliseconds. One thread does them in the order in which they were asked for, so that a
//! partition that comes back finds nothing of before.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use quorate_protocol::types::PartitionId;
use rocksdb::FlushOptions;
use rocksdb::properties::{NUM_ENTRIES_ACTIVE_MEM_TABLE, NUM_IMMUTABLE_MEM_TABLE};

use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::column_family::{CfName, ColumnFamily};
use crate::corruption_monitor::CorruptionMonitor;
use crate::database::{Database, DiskFailure};
use crate::sampling::{sample, wal_file_count};
use crate::tuning::MEMTABLES_MAX;

/// The flusher's thread.
#[derive(Debug)]
pub(crate) struct Flusher {
    tasks: Sender<FlusherTask>,
    thread: Option<JoinHandle<()>>,
}

/// What the thread does between its ticks.
#[derive(Debug)]
pub(crate) enum FlusherTask {
    /// Makes a place for a partition, and says so.
    CreatePartition(PartitionId, Arc<ShardCallbacks>),
    /// Gives the place of a partition back. Nobody uses it any more.
    DropPartition(PartitionId, Arc<ShardCallbacks>),
    Stop,
}

impl FlusherTask {
    fn run(self, database: &Database) {
        let result = match &self {
            Self::CreatePartition(partition, _) => database.create_family(CfName::Partition(*partition)),
            Self::DropPartition(partition, _) => database.drop_family(CfName::Partition(*partition)),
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
    pub(crate) fn spawn(database: Arc<Database>) -> Result<Self, std::io::Error> {
        let (tasks, task_rx) = mpsc::channel();
        let run = move || {
            let mut round = 0_u32;
            let mut monitor = CorruptionMonitor::default();
            let mut next_tick = Instant::now() + TICK;
            loop {
                match task_rx.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) | Ok(FlusherTask::Stop) => return,
                    Ok(task) => task.run(&database),
                }
                // Also between errands: a node that is given a thousand partitions has them for minutes.
                if Instant::now() < next_tick {
                    continue;
                }
                next_tick = Instant::now() + TICK;
                round = round.wrapping_add(1);
                database.advance_tick();
                if round.is_multiple_of(ROUNDS_PER_WATERMARK_SYNC) {
                    // The database reports a failure to the shards.
                    drop(database.sync_watermark());
                }
                flush_round(&database, round);
                monitor.tick(&database, round);
                if round % ROUNDS_PER_SAMPLE == 1 {
                    database.stats().set_sample(sample(&database));
                }
            }
        };
        let thread = thread::Builder::new().name("flusher".to_owned()).spawn(run)?;
        Ok(Self { tasks, thread: Some(thread) })
    }

    /// Where to send errands.
    pub(crate) fn task_sender(&self) -> Sender<FlusherTask> {
        self.tasks.clone()
    }

    /// Ends the thread.
    pub(crate) fn stop(&mut self) {
        // A thread that has ended needs no telling.
        drop(self.tasks.send(FlusherTask::Stop));
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the flusher does not panic");
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.stop();
    }
}

/// What a tick may flush: one old family, or a few of whatever age when there are many log files.
fn flush_round(database: &Database, round: u32) {
    // Before anything is flushed, whose memtable would wait for a moment.
    if round.is_multiple_of(ROUNDS_PER_STALL_CHECK) {
        mark_stalled_flushes(database);
    }
    // Counting log files reads the directory: once a second.
    let wal_pressure = round.is_multiple_of(ROUNDS_PER_WAL_COUNT)
        && wal_file_count(database) > database.families().len() + WAL_FILES_SLACK;
    let now = database.tick();
    let (age, count) = if wal_pressure { (0, FLUSHES_UNDER_WAL_PRESSURE) } else { (FLUSH_AGE_TICKS, 1) };
    for family in oldest_unflushed(database, now, age).into_iter().take(count) {
        flush(database, &family, false);
    }
}

/// The families whose oldest unflushed write is at least `age` ticks old, oldest first.
pub(crate) fn oldest_unflushed(database: &Database, now: u32, age: u32) -> Vec<Arc<ColumnFamily>> {
    let mut dirty: Vec<_> =
        database.families().into_iter().filter_map(|family| Some((family.unflushed_since()?, family))).collect();
    dirty.retain(|(since, _)| now.wrapping_sub(*since) >= age);
    dirty.sort_by_key(|(since, family)| (*since, family.name()));
    dirty.into_iter().map(|(_, family)| family).collect()
}

/// Marks families that have memtables waiting to be flushed. RocksDB forgets a flush that has failed, and they would
/// pin the log until somebody fills another one.
fn mark_stalled_flushes(database: &Database) {
    for family in database.families() {
        if database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE) > 0 {
            family.mark_dirty(database.tick());
        }
    }
}

/// Whether RocksDB would not begin a flush before others of the family are done (`WaitUntilFlushWouldNotStallWrites`).
/// If they have failed, nobody does them, and whoever asked would wait for ever.
fn would_stall(database: &Database, family: &ColumnFamily) -> bool {
    let active = database.int_property(family.name(), NUM_ENTRIES_ACTIVE_MEM_TABLE).min(1);
    let waiting = database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE);
    active + waiting >= u64::from(MEMTABLES_MAX) - 1
}

/// Begins to flush a family, and waits for the end if asked to.
pub(crate) fn flush(database: &Database, family: &ColumnFamily, wait: bool) {
    let Some(handle) = database.cf_handle(family.name()) else {
        return;
    };
    let mut options = FlushOptions::default();
    options.set_wait(wait);
    family.clear_dirty();
    if !wait && would_stall(database, family) {
        family.mark_dirty(database.tick());
        return;
    }
    if let Err(error) = database.db().flush_cf_opt(&handle, &options) {
        // It could not even begin. What fails later is found by `mark_stalled_flushes`; the memtable is kept in both
        // cases.
        tracing::warn!(family = family.as_str(), error = %error.into_string(), "a flush failed");
        family.mark_dirty(database.tick());
    }
}

/// Flushes every family that has something to flush. On a disk that fails that has no end, so nobody waits for it
/// longer than the log would take to read.
pub(crate) fn flush_all(database: &Database) {
    let unflushed = oldest_unflushed(database, database.tick(), 0);
    for family in &unflushed {
        flush(database, family, false);
    }
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let is_flushing = |family: &Arc<ColumnFamily>| database.int_property(family.name(), NUM_IMMUTABLE_MEM_TABLE) > 0;
    while unflushed.iter().any(is_flushing) {
        if Instant::now() >= deadline {
            let seconds = FLUSH_TIMEOUT.as_secs();
            tracing::warn!(seconds, "memtables are not on the disk yet; the next start reads them from the log");
            return;
        }
        thread::sleep(FLUSH_POLL_INTERVAL);
    }
}

/// How long the end of a store waits for its memtables.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks at them.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The clock of the marks. Commits read it instead of asking the operating system for the time.
const TICK: Duration = Duration::from_millis(250);
/// A minute: short enough that a quiet family pins little of the log, long enough that its files are not tiny.
const FLUSH_AGE_TICKS: u32 = 240;
/// Log files are counted once a second.
const ROUNDS_PER_WAL_COUNT: u32 = 4;
/// The sync watermark is fsynced once per second, which is negligible next to the fsyncs of the log.
const ROUNDS_PER_WATERMARK_SYNC: u32 = 4;
/// Memtables that wait are looked for every two seconds. Their flush is due a minute later.
const ROUNDS_PER_STALL_CHECK: u32 = 8;
/// Numbers for operators are sampled every two seconds.
const ROUNDS_PER_SAMPLE: u32 = 8;
/// More log files than column families and these are in the way: restart time, open files. Each flush of any family
/// makes one, and where all are written alike and flushed in turn, there are as many as families: that is no crowd, and
/// to flush for it makes more of them than it removes.
const WAL_FILES_SLACK: usize = 32;
/// Flushes begun at once when there are too many log files. RocksDB does one at a time; more only wait in its queue.
const FLUSHES_UNDER_WAL_PRESSURE: usize = 8;
