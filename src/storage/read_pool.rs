//! The read pool: a few threads that may wait for the disk, so that no shard does.
//!
//! A shard hands over what its caches cannot answer, and gets the result through the callback that it gave. The queue
//! is bounded. A shard never waits for room in it: a full queue means that the disk is behind by a thousand reads, and
//! the answer is then the honest one, "this copy cannot be read", which sends the coordinator to another replica.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use quorate_protocol::replica::{HintRange, ItemKey, ItemRange, KeyRange, ReadError, ReadId};
use quorate_protocol::types::PartitionId;

use crate::callbacks::{ReadCompletion, ShardCallbacks};
use crate::column_family::CfName;
use crate::database::Database;
use crate::hints::read_hint_page;
use crate::range::read_range_page;
use crate::scan::{KeyScan, ScanStep, missing_partition, read_item_page};

/// Work for the pool.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) id: ReadId,
    pub(crate) task: ReadTask,
    pub(crate) callbacks: Arc<ShardCallbacks>,
}

#[derive(Debug)]
pub(crate) enum ReadTask {
    Read { partition: PartitionId, key: ItemKey },
    Scan(KeyScan),
    Hints(HintRange),
    Items(ItemRange),
    Range(KeyRange),
}

/// The pool's threads.
#[derive(Debug)]
pub(crate) struct ReadPool {
    queue: Arc<ReadQueue>,
    threads: Vec<JoinHandle<()>>,
}

/// Jobs that wait for a thread.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue {
    state: Mutex<ReadQueueState>,
    not_empty: Condvar,
}

#[derive(Debug, Default)]
struct ReadQueueState {
    jobs: VecDeque<ReadJob>,
    stopping: bool,
}

impl ReadPool {
    /// Starts `threads` threads, at least one.
    pub(crate) fn spawn(database: &Arc<Database>, threads: usize) -> Result<Self, std::io::Error> {
        let mut pool = Self { queue: Arc::default(), threads: Vec::new() };
        for index in 0..threads.clamp(1, THREADS_MAX) {
            let (database, queue) = (Arc::clone(database), Arc::clone(&pool.queue));
            let run = move || {
                while let Some(job) = queue.pop() {
                    job.run(&database, &queue);
                }
            };
            pool.threads.push(thread::Builder::new().name(format!("read-{index}")).spawn(run)?);
        }
        Ok(pool)
    }

    pub(crate) fn queue(&self) -> &Arc<ReadQueue> {
        &self.queue
    }

    /// Ends the threads. Jobs that wait are answered with an error, those under way are finished.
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
            thread.join().expect("a read thread does not panic");
        }
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        self.stop();
    }
}

impl ReadQueue {
    /// Puts a job at the end, or says why not.
    pub(crate) fn push(&self, job: ReadJob) -> Result<(), ReadError> {
        let mut state = self.lock();
        if state.stopping {
            return Err(stopped_error());
        }
        if state.jobs.len() >= JOBS_MAX {
            return Err(ReadError(format!("{JOBS_MAX} reads wait for the disk already; try another replica")));
        }
        state.jobs.push_back(job);
        drop(state);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Puts back the rest of a job that a thread has just taken. Over the bound by the number of threads at most.
    fn requeue(&self, job: ReadJob) {
        let mut state = self.lock();
        if state.stopping {
            drop(state);
            job.reject(&stopped_error());
            return;
        }
        state.jobs.push_back(job);
        drop(state);
        self.not_empty.notify_one();
    }

    /// The next job; `None` when the pool stops.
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
    fn run(self, database: &Database, queue: &ReadQueue) {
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
            ReadTask::Scan(scan) => match scan.step(database) {
                Ok(ScanStep::Page(page)) => (callbacks.completed)(ReadCompletion::Scan { id, result: Ok(page) }),
                Ok(ScanStep::Continue(scan)) => queue.requeue(Self { id, task: ReadTask::Scan(scan), callbacks }),
                Err(error) => (callbacks.completed)(ReadCompletion::Scan { id, result: Err(error) }),
            },
        }
    }

    /// Answers with an error instead of running.
    pub(crate) fn reject(self, error: &ReadError) {
        let (id, error) = (self.id, error.clone());
        let completion = match self.task {
            ReadTask::Read { .. } => ReadCompletion::Read { id, result: Err(error) },
            ReadTask::Scan(_) => ReadCompletion::Scan { id, result: Err(error) },
            ReadTask::Hints(_) => ReadCompletion::Hints { id, result: Err(error) },
            ReadTask::Items(_) => ReadCompletion::Items { id, result: Err(error) },
            ReadTask::Range(_) => ReadCompletion::Range { id, result: Err(error) },
        };
        (self.callbacks.completed)(completion);
    }
}

/// Reads an item, from the disk if need be.
fn lookup(database: &Database, partition: PartitionId, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
    let name = if key.is_hint() { CfName::Hints } else { CfName::Partition(partition) };
    let handle = database.cf_handle(name).ok_or_else(|| missing_partition(partition))?;
    let found = database.db().get_pinned_cf(&handle, key.as_bytes());
    let found = found.map_err(|error| database.read_error(name, error))?;
    Ok(found.map(|value| Bytes::copy_from_slice(&value)))
}

fn stopped_error() -> ReadError {
    ReadError("the store is closing".to_owned())
}

/// Reads that wait. At 0.1 ms each and four threads, the last of them waits for 25 ms.
pub(crate) const JOBS_MAX: usize = 1024;
/// More threads than this do not make a disk faster.
const THREADS_MAX: usize = 64;
