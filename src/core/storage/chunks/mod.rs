//! The chunk directory, and the threads that run the shards' jobs on it (`src/docs/internals/chunk-files.md`).
//!
//! ```text
//!   <chunk directory>/
//!     identity                 ties the directory to the database; locked with flock(2)
//!     p0007/3f/NAME            one chunk file; 3f is the start of its name
//!     dropped-p0007-RANDOM/    the files of a dropped partition, until they are removed
//! ```
//!
//! Reads, writes and background jobs each have a pool, so that a hard disk delays no read of the database, and an fsync
//! or a scrub delays no download. One more thread watches the directory, empties those of dropped partitions, and
//! counts the files after a start.
//!
//! # Limitations
//!
//! The stats lack the files of earlier processes until that count has finished.

mod codec;
mod completeness;
mod files;
mod identity;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use quorate_protocol::replica::{FileJob, FileOutcome, FileTask, ReadError, ReadId, UnreadableCopy};
use quorate_protocol::types::PartitionId;

pub(crate) use self::files::ChunkStore;
pub use self::identity::{ChunkDirError, chunk_dir_path};
use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::job_pool::{Job, JobPool, JobQueue, PoolLimits};
use crate::threads::StorageThread;

/// Four threads read and verify several GB/s. A hard disk needs over ten seconds for a full queue.
const READS: PoolLimits = PoolLimits { name: "chunk-read", threads: 4, jobs_max: 1024 };
/// The threads mostly wait for fsyncs, and share the file system's commits. The shards limit the queued bytes.
const WRITES: PoolLimits = PoolLimits { name: "chunk-write", threads: 8, jobs_max: 16_384 };
/// A removal is never rejected. Each queued one stands for a file, and the shards pace scrubs and transfers.
const BACKGROUND: PoolLimits = PoolLimits { name: "chunk-task", threads: 2, jobs_max: usize::MAX };
/// `READS` and `WRITES` get their threads once for each this many threads of the read pool, which follow the machine.
const READ_THREADS_PER_STEP: usize = 16;
/// The interval between two checks that the directory is still there.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A shard's job on chunk files, with the callback that receives its outcome.
#[derive(Debug)]
pub(crate) struct ChunkJob {
    pub(crate) id: ReadId,
    pub(crate) job: FileJob,
    pub(crate) callbacks: Arc<ShardCallbacks>,
}

impl Job for ChunkJob {
    type Context = ChunkStore;

    fn run(self, mut store: &ChunkStore) {
        let partition = self.job.partition;
        let first_file = match &self.job.task {
            FileTask::Read(_, row) => row.files().next().map(|file| file.name),
            _ => None,
        };
        let started = Instant::now();
        let outcome = self.job.run(&mut store);
        // The shard reads every item that a scrub has found, so this covers those too.
        if let FileOutcome::Read(Err(UnreadableCopy::Corrupt(error))) = &outcome {
            store.report_corrupt(partition, first_file, error);
        }
        (self.callbacks.completed)(ReadCompletion::File { id: self.id, outcome, elapsed: started.elapsed() });
    }

    fn reject(self, error: ReadError) {
        let outcome = self.job.reject(error.0);
        (self.callbacks.completed)(ReadCompletion::File { id: self.id, outcome, elapsed: Duration::ZERO });
    }
}

/// The queues of the threads that access chunk files.
#[derive(Debug)]
pub(crate) struct ChunkQueues {
    reads: Arc<JobQueue<ChunkJob>>,
    writes: Arc<JobQueue<ChunkJob>>,
    background: Arc<JobQueue<ChunkJob>>,
}

impl ChunkQueues {
    pub(crate) fn submit(&self, job: ChunkJob) {
        let queue = match job.job.task {
            FileTask::Read(..) => &self.reads,
            FileTask::Write(..) => &self.writes,
            FileTask::ReadPage(_) | FileTask::Check(_) | FileTask::Remove(_) => &self.background,
        };
        queue.push_or_reject(job);
    }
}

/// The threads that access chunk files. Dropping this stops them, and rejects the queued jobs.
#[derive(Debug)]
pub(crate) struct ChunkThreads {
    _watcher: StorageThread,
    reads: JobPool<ChunkJob>,
    writes: JobPool<ChunkJob>,
    background: JobPool<ChunkJob>,
}

impl ChunkThreads {
    pub(crate) fn spawn(
        store: &Arc<ChunkStore>,
        partitions: Vec<PartitionId>,
        read_threads: usize,
    ) -> io::Result<Self> {
        // A network disk reaches its throughput only with many requests in flight.
        let scaled = |limits: PoolLimits| {
            let threads = limits.threads * (read_threads / READ_THREADS_PER_STEP).max(1);
            PoolLimits { threads, ..limits }
        };
        let watched = Arc::clone(store);
        Ok(Self {
            reads: JobPool::spawn(store, scaled(READS))?,
            writes: JobPool::spawn(store, scaled(WRITES))?,
            background: JobPool::spawn(store, BACKGROUND)?,
            _watcher: StorageThread::with_channel("chunk-watch", move |stopped| watch(&watched, &partitions, stopped))?,
        })
    }

    pub(crate) fn queues(&self) -> ChunkQueues {
        ChunkQueues { reads: self.reads.queue(), writes: self.writes.queue(), background: self.background.queue() }
    }
}

/// Checks the directory until the store closes. In between, removes or counts one subdirectory at a time.
fn watch(store: &ChunkStore, partitions: &[PartitionId], stopped: &Receiver<()>) {
    let subdirs = |partition: &PartitionId| {
        let partition = *partition;
        let entries = std::fs::read_dir(files::partition_path(store.root(), partition)).into_iter().flatten().flatten();
        entries.filter_map(move |entry| Some((partition, u8::from_str_radix(entry.file_name().to_str()?, 16).ok()?)))
    };
    let mut uncounted = partitions.iter().flat_map(subdirs);
    loop {
        // `scan` reports its own errors, and the next scrub counts again.
        let mut count = || uncounted.next().map(|(partition, number)| store.scan(partition, number)).is_some();
        let is_busy = store.check_present().is_ok() && (store.remove_dropped() || count());
        let pause = if is_busy { Duration::ZERO } else { WATCH_INTERVAL };
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}
