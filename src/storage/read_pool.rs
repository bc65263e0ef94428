//! The read pool: threads that perform blocking disk reads on behalf of the shards.
//!
//! A shard submits the reads that miss its caches, and receives the results through its callback. The queue is bounded,
//! and a shard never waits for it. A full queue means that the disk is about 1,000 reads behind. The read then fails as
//! unreadable, so the coordinator uses another replica.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use quorate_protocol::replica::{
    DigestRange, FeedRange, HintRange, ItemKey, ItemRange, KeyRange, ReadError, ReadId, ScanRange, ScrubRange,
    is_in_hints_family,
};
use quorate_protocol::types::PartitionId;

use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::column_family::CfName;
use crate::database::Database;
use crate::digest_index::{read_digest_page, read_scan_page, read_scrub_page};
use crate::feed::read_feed_page;
use crate::hints::read_hint_page;
use crate::range::read_range_page;
use crate::scan::{missing_partition, read_item_page};

/// A disk read queued for the read pool, with the callback that receives its result.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) id: ReadId,
    pub(crate) task: ReadTask,
    pub(crate) callbacks: Arc<ShardCallbacks>,
}

/// The kind and parameters of a blocking disk read: a point lookup, a key scan or a page of rows.
#[derive(Debug)]
pub(crate) enum ReadTask {
    Read { partition: PartitionId, key: ItemKey },
    Scan(PartitionId, ScanRange),
    Digests(DigestRange),
    Scrub(ScrubRange),
    Hints(HintRange),
    Items(ItemRange),
    Range(KeyRange),
    Feed(FeedRange),
}

/// A pool of threads that perform blocking disk reads on behalf of the shards.
#[derive(Debug)]
pub(crate) struct ReadPool {
    queue: Arc<ReadQueue>,
    threads: Vec<JoinHandle<()>>,
}

/// The bounded queue of disk reads that wait for a read pool thread.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue {
    state: Mutex<ReadQueueState>,
    not_empty: Condvar,
}

/// The waiting disk reads and the shutdown flag, protected by the read queue's mutex.
#[derive(Debug, Default)]
struct ReadQueueState {
    jobs: VecDeque<ReadJob>,
    stopping: bool,
}

impl ReadPool {
    /// Starts a pool of `threads` threads, clamped to `1..=THREADS_MAX`.
    pub(crate) fn spawn(database: &Arc<Database>, threads: usize) -> Result<Self, std::io::Error> {
        let mut pool = Self { queue: Arc::default(), threads: Vec::new() };
        for index in 0..threads.clamp(1, THREADS_MAX) {
            let (database, queue) = (Arc::clone(database), Arc::clone(&pool.queue));
            let run = move || {
                while let Some(job) = queue.pop() {
                    job.run(&database);
                }
            };
            pool.threads.push(thread::Builder::new().name(format!("read-{index}")).spawn(run)?);
        }
        Ok(pool)
    }

    pub(crate) fn queue(&self) -> &Arc<ReadQueue> {
        &self.queue
    }

    /// Stops and joins the threads. Running jobs finish, and queued jobs complete with an error.
    pub(crate) fn stop(&mut self) {
        let abandoned = {
            let mut state = self.queue.lock();
            state.stopping = true;
            std::mem::take(&mut state.jobs)
        };
        self.queue.not_empty.notify_all();
        for job in abandoned {
            job.reject(&stopped_error());
        }
        for thread in self.threads.drain(..) {
            thread.join().expect("read thread panicked");
        }
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        self.stop();
    }
}

impl ReadQueue {
    /// Appends a job to the queue. Fails if the queue is full or the pool is stopping.
    pub(crate) fn push(&self, job: ReadJob) -> Result<(), ReadError> {
        let mut state = self.lock();
        if state.stopping {
            return Err(stopped_error());
        }
        if state.jobs.len() >= JOBS_MAX {
            return Err(ReadError(format!(
                "the disk read queue is full ({JOBS_MAX} reads waiting); try another replica"
            )));
        }
        state.jobs.push_back(job);
        drop(state);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Waits for the next queued disk read. Returns `None` when the thread pool stops.
    fn pop(&self) -> Option<ReadJob> {
        let mut state = self.lock();
        loop {
            if state.stopping {
                return None;
            }
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            state = self.not_empty.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ReadQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReadJob {
    fn run(self, database: &Database) {
        let Self { id, task, callbacks } = self;
        match task {
            ReadTask::Read { partition, key } => {
                let result = lookup(database, partition, &key);
                (callbacks.completed)(ReadCompletion::Read { id, result });
            }
            ReadTask::Items(range) => {
                let result = read_item_page(database, &range);
                (callbacks.completed)(ReadCompletion::Items { id, result });
            }
            ReadTask::Range(range) => {
                let result = read_range_page(database, &range);
                (callbacks.completed)(ReadCompletion::Range { id, result });
            }
            ReadTask::Hints(range) => {
                let result = read_hint_page(database, &range);
                (callbacks.completed)(ReadCompletion::Hints { id, result });
            }
            ReadTask::Feed(range) => {
                let result = read_feed_page(database, &range);
                (callbacks.completed)(ReadCompletion::Feed { id, result });
            }
            ReadTask::Scan(partition, range) => {
                let result = read_scan_page(database, partition, &range);
                (callbacks.completed)(ReadCompletion::Scan { id, result });
            }
            ReadTask::Digests(range) => {
                let result = read_digest_page(database, &range);
                (callbacks.completed)(ReadCompletion::Items { id, result });
            }
            ReadTask::Scrub(range) => {
                let result = read_scrub_page(database, &range);
                (callbacks.completed)(ReadCompletion::Scrub { id, result });
            }
        }
    }

    /// Fails the disk read with `error` without running it.
    pub(crate) fn reject(self, error: &ReadError) {
        let (id, error) = (self.id, error.clone());
        let completion = match self.task {
            ReadTask::Read { .. } => ReadCompletion::Read { id, result: Err(error) },
            ReadTask::Scrub(_) => ReadCompletion::Scrub { id, result: Err(error) },
            ReadTask::Scan(..) => ReadCompletion::Scan { id, result: Err(error) },
            ReadTask::Hints(_) => ReadCompletion::Hints { id, result: Err(error) },
            ReadTask::Items(_) | ReadTask::Digests(_) => ReadCompletion::Items { id, result: Err(error) },
            ReadTask::Feed(_) => ReadCompletion::Feed { id, result: Err(error) },
            ReadTask::Range(_) => ReadCompletion::Range { id, result: Err(error) },
        };
        (self.callbacks.completed)(completion);
    }
}

/// Reads the record of an item or hint. May block on the disk.
fn lookup(database: &Database, partition: PartitionId, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
    let name = if is_in_hints_family(key.as_bytes()) { CfName::Hints } else { CfName::Partition(partition) };
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(partition))?;
    let found = database.db().get_pinned_cf(&handle, key.as_bytes());
    let found = found.map_err(|error| database.read_error(name, error))?;
    Ok(found.map(|value| Bytes::copy_from_slice(&value)))
}

fn stopped_error() -> ReadError {
    ReadError("the storage engine is shutting down".to_owned())
}

/// Maximum number of queued reads. It exceeds what the fair queues of several nodes let one client start. With four
/// threads and 0.1 ms per read, the last one waits for 0.4 s.
pub(crate) const JOBS_MAX: usize = 16_384;
/// Maximum number of read threads. More would not increase a disk's throughput.
const THREADS_MAX: usize = 64;
