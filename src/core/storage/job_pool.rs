//! Pools of threads that do blocking work on behalf of the shards.
//!
//! A shard submits a job and receives the result through its callback. The queue is bounded, and a shard never waits
//! for it. If it is full, the job fails, so the coordinator uses another replica.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use quorate_protocol::replica::ReadError;

/// A unit of blocking work that reports its own result.
pub(crate) trait Job: Send + 'static {
    /// The state that the threads of a pool share.
    type Context: Send + Sync + 'static;

    fn run(self, context: &Self::Context);

    /// Fails the job with `error` without running it.
    fn reject(self, error: ReadError);
}

/// The size of a [`JobPool`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct PoolLimits {
    /// The name of the threads, and of the queue in errors.
    pub(crate) name: &'static str,
    pub(crate) threads: usize,
    /// Maximum number of waiting jobs.
    pub(crate) jobs_max: usize,
}

/// A fixed number of threads that run the jobs of one queue.
#[derive(Debug)]
pub(crate) struct JobPool<J: Job> {
    queue: Arc<JobQueue<J>>,
    threads: Vec<JoinHandle<()>>,
}

/// The bounded queue of jobs that wait for a thread.
#[derive(Debug)]
pub(crate) struct JobQueue<J> {
    limits: PoolLimits,
    state: Mutex<QueueState<J>>,
    not_empty: Condvar,
}

#[derive(Debug)]
struct QueueState<J> {
    jobs: VecDeque<J>,
    stopping: bool,
}

impl<J: Job> JobPool<J> {
    pub(crate) fn spawn(context: &Arc<J::Context>, limits: PoolLimits) -> Result<Self, std::io::Error> {
        let state = Mutex::new(QueueState { jobs: VecDeque::new(), stopping: false });
        let queue = Arc::new(JobQueue { limits, state, not_empty: Condvar::new() });
        let mut pool = Self { queue, threads: Vec::new() };
        for index in 0..limits.threads {
            let context = Arc::clone(context);
            let queue = Arc::clone(&pool.queue);
            let run = move || {
                while let Some(job) = queue.pop() {
                    job.run(&context);
                }
            };
            pool.threads.push(thread::Builder::new().name(format!("{}-{index}", limits.name)).spawn(run)?);
        }
        Ok(pool)
    }

    pub(crate) fn queue(&self) -> Arc<JobQueue<J>> {
        Arc::clone(&self.queue)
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
            job.reject(stopped_error());
        }
        for thread in self.threads.drain(..) {
            thread.join().expect("storage thread panicked");
        }
    }
}

impl<J: Job> Drop for JobPool<J> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<J: Job> JobQueue<J> {
    /// Appends a job to the queue. Fails if the queue is full or the pool is stopping.
    pub(crate) fn push(&self, job: J) -> Result<(), ReadError> {
        self.admit()?.jobs.push_back(job);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Like [`Self::push`], but reports a failure through the job's callback, which does not block.
    pub(crate) fn push_or_reject(&self, job: J) {
        match self.admit() {
            Ok(mut state) => state.jobs.push_back(job),
            Err(error) => return job.reject(error),
        }
        self.not_empty.notify_one();
    }

    fn admit(&self) -> Result<MutexGuard<'_, QueueState<J>>, ReadError> {
        let PoolLimits { name, jobs_max, .. } = self.limits;
        let state = self.lock();
        if state.stopping {
            return Err(stopped_error());
        }
        if state.jobs.len() >= jobs_max {
            return Err(ReadError(format!("the {name} queue is full ({jobs_max} jobs waiting); try another replica")));
        }
        Ok(state)
    }

    /// Waits for the next job. Returns `None` when the pool stops.
    fn pop(&self) -> Option<J> {
        let is_idle = |state: &mut QueueState<J>| !state.stopping && state.jobs.is_empty();
        self.not_empty.wait_while(self.lock(), is_idle).unwrap_or_else(PoisonError::into_inner).jobs.pop_front()
    }

    fn lock(&self) -> MutexGuard<'_, QueueState<J>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stopped_error() -> ReadError {
    ReadError("the storage engine is shutting down".to_owned())
}
