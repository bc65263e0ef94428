//! Pools of threads that do blocking work on behalf of the shards.
//!
//! A shard submits a job and receives the result through its callback. The queue is bounded, and a shard never waits
//! for it. If it is full, the job fails, so the coordinator uses another replica.
//!
//! Only one thread at a time is being woken or started, and it does the same for the next once it has a job. Jobs that
//! wait for the disk thus soon run in parallel, while a burst of quick ones is done by a few threads.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_protocol::replica::ReadError;

/// A unit of blocking work that reports its own result.
pub(crate) trait Job: Send + 'static {
    /// The state that the threads of a pool share.
    type Context: Send + Sync + 'static;

    fn run(self, context: &Self::Context);

    /// Returns whether the job can keep a core busy for milliseconds.
    fn is_bulk(&self) -> bool {
        false
    }

    /// Returns the number of threads whose memory one job is likely to need at present.
    fn weight(_context: &Self::Context) -> usize {
        1
    }

    /// Fails the job with `error` without running it.
    fn reject(self, error: ReadError);
}

/// The size of a [`JobPool`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct PoolLimits {
    /// The name of the threads, and of the queue in errors.
    pub(crate) name: &'static str,
    /// Maximum number of threads.
    pub(crate) threads: usize,
    /// Maximum number of waiting jobs.
    pub(crate) jobs_max: usize,
}

/// The threads that run the jobs of one queue. They are started on demand, and stay until the pool stops.
#[derive(Debug)]
pub(crate) struct JobPool<J: Job> {
    queue: Arc<JobQueue<J>>,
    /// Each thread joins those that it has started.
    first_thread: Option<JoinHandle<()>>,
}

/// The bounded queue of jobs that wait for a thread.
#[derive(Debug)]
pub(crate) struct JobQueue<J> {
    limits: PoolLimits,
    /// Maximum number of running bulk jobs. More would only take the cores from the shards.
    bulk_max: usize,
    state: Mutex<QueueState<J>>,
    not_empty: Condvar,
}

#[derive(Debug)]
struct QueueState<J> {
    jobs: VecDeque<J>,
    /// The bulk jobs whose turn has come while too many were running.
    postponed: VecDeque<J>,
    running: usize,
    running_bulk: usize,
    threads: usize,
    idle_threads: usize,
    /// Whether a thread has been woken or started, and has yet to check for a job.
    is_waking: bool,
    stopping: bool,
}

impl<J: Job> QueueState<J> {
    /// Removes the oldest job that may run.
    fn pop(&mut self, bulk_max: usize) -> Option<J> {
        if self.running_bulk < bulk_max {
            return self.postponed.pop_front().or_else(|| self.jobs.pop_front());
        }
        while self.jobs.front()?.is_bulk() {
            self.postponed.extend(self.jobs.pop_front());
        }
        self.jobs.pop_front()
    }
}

impl<J: Job> JobPool<J> {
    pub(crate) fn spawn(context: &Arc<J::Context>, limits: PoolLimits) -> Result<Self, std::io::Error> {
        let state = Mutex::new(QueueState {
            jobs: VecDeque::new(),
            postponed: VecDeque::new(),
            running: 0,
            running_bulk: 0,
            threads: 1,
            idle_threads: 0,
            is_waking: true,
            stopping: false,
        });
        let bulk_max = thread::available_parallelism().map_or(1, NonZeroUsize::get).min(limits.threads / 2).max(2);
        let queue = Arc::new(JobQueue { limits, bulk_max, state, not_empty: Condvar::new() });
        Ok(Self { first_thread: Some(queue.start_thread(context, 0)?), queue })
    }

    pub(crate) fn queue(&self) -> Arc<JobQueue<J>> {
        Arc::clone(&self.queue)
    }

    /// Stops and joins the threads. Running jobs finish, and queued jobs complete with an error.
    pub(crate) fn stop(&mut self) {
        let abandoned = {
            let mut state = self.queue.lock();
            state.stopping = true;
            std::mem::take(&mut state.postponed).into_iter().chain(std::mem::take(&mut state.jobs))
        };
        self.queue.not_empty.notify_all();
        for job in abandoned {
            job.reject(stopped_error());
        }
        if let Some(thread) = self.first_thread.take() {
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
        self.enqueue(self.admit()?, job);
        Ok(())
    }

    /// Like [`Self::push`], but reports a failure through the job's callback, which does not block.
    pub(crate) fn push_or_reject(&self, job: J) {
        match self.admit() {
            Ok(state) => self.enqueue(state, job),
            Err(error) => job.reject(error),
        }
    }

    fn enqueue(&self, mut state: MutexGuard<'_, QueueState<J>>, job: J) {
        state.jobs.push_back(job);
        self.wake_if_needed(state);
    }

    fn wake_if_needed(&self, mut state: MutexGuard<'_, QueueState<J>>) {
        if !state.jobs.is_empty() && state.idle_threads > 0 && !state.is_waking {
            state.is_waking = true;
            drop(state);
            self.not_empty.notify_one();
        }
    }

    fn admit(&self) -> Result<MutexGuard<'_, QueueState<J>>, ReadError> {
        let PoolLimits { name, jobs_max, .. } = self.limits;
        let state = self.lock();
        if state.stopping {
            return Err(stopped_error());
        }
        if state.jobs.len() + state.postponed.len() >= jobs_max {
            return Err(ReadError(format!("the {name} queue is full ({jobs_max} jobs waiting); try another replica")));
        }
        Ok(state)
    }

    fn start_thread(self: &Arc<Self>, context: &Arc<J::Context>, index: usize) -> std::io::Result<JoinHandle<()>> {
        let queue = Arc::clone(self);
        let context = Arc::clone(context);
        thread::Builder::new().name(format!("{}-{index}", self.limits.name)).spawn(move || queue.run_jobs(&context))
    }

    /// Runs jobs until the pool stops. Keeps one further thread ready, so that no shard has to start one.
    fn run_jobs(self: &Arc<Self>, context: &Arc<J::Context>) {
        let mut started = Vec::new();
        let mut state = self.lock();
        state.is_waking = false;
        while !state.stopping {
            let has_memory = state.running < 2 || state.running * J::weight(context) < self.limits.threads;
            let Some(job) = has_memory.then(|| state.pop(self.bulk_max)).flatten() else {
                state.idle_threads += 1;
                self.not_empty.wait(&mut state);
                state.idle_threads -= 1;
                state.is_waking = false;
                continue;
            };
            let bulk = usize::from(job.is_bulk());
            state.running += 1;
            state.running_bulk += bulk;
            if state.idle_threads == 0 && !state.is_waking && state.threads < self.limits.threads {
                match self.start_thread(context, state.threads) {
                    Ok(thread) => {
                        started.push(thread);
                        state.is_waking = true;
                    }
                    Err(error) => tracing::warn!(pool = self.limits.name, %error, "failed to start another thread"),
                }
                // A failure counts too, which bounds the attempts.
                state.threads += 1;
            }
            self.wake_if_needed(state);
            job.run(context);
            state = self.lock();
            state.running -= 1;
            state.running_bulk -= bulk;
        }
        drop(state);
        for thread in started {
            thread.join().expect("storage thread panicked");
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState<J>> {
        self.state.lock()
    }
}

fn stopped_error() -> ReadError {
    ReadError("the storage engine is shutting down".to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};
    use std::time::Duration;

    use super::*;

    /// A job that reports its start, and then waits for the lock that stands for a disk.
    struct BlockingJob<const WEIGHT: usize> {
        is_bulk: bool,
        started: mpsc::Sender<bool>,
    }

    impl<const WEIGHT: usize> Job for BlockingJob<WEIGHT> {
        type Context = RwLock<()>;

        fn run(self, disk: &RwLock<()>) {
            self.started.send(self.is_bulk).unwrap();
            drop(disk.read());
        }

        fn is_bulk(&self) -> bool {
            self.is_bulk
        }

        fn weight(_: &RwLock<()>) -> usize {
            WEIGHT
        }

        fn reject(self, _: ReadError) {}
    }

    #[test]
    fn heavy_jobs_run_on_fewer_threads_and_all_finish() {
        let disk = Arc::default();
        let (started, starts) = mpsc::channel();
        let pool = JobPool::spawn(&disk, PoolLimits { name: "test", threads: 16, jobs_max: 100 }).unwrap();
        let blocked = RwLock::write(&disk).unwrap();
        (0..40).for_each(|_| pool.queue.push(BlockingJob::<4> { is_bulk: false, started: started.clone() }).unwrap());
        assert_eq!(starts.iter().take(4).count(), 4);
        while pool.queue.lock().is_waking {
            thread::yield_now();
        }
        assert_eq!(pool.queue.lock().running, 4);
        drop(blocked);
        (4..40).for_each(|_| assert!(starts.recv_timeout(Duration::from_mins(1)).is_ok()));
    }

    #[test]
    fn waiting_jobs_get_all_threads_and_pass_excess_bulk_jobs() {
        let disk = Arc::default();
        let (started, starts) = mpsc::channel::<bool>();
        let pool = JobPool::spawn(&disk, PoolLimits { name: "test", threads: 16, jobs_max: 100 }).unwrap();
        let bulk_among =
            |count: usize| (0..count).map(|_| usize::from(starts.recv_timeout(Duration::from_mins(1)).unwrap())).sum();
        // The first round starts the threads, and the others wake them.
        for _ in 0..20 {
            let blocked = RwLock::write(&disk).unwrap();
            for number in 0..40 {
                pool.queue.push(BlockingJob::<1> { is_bulk: number < 20, started: started.clone() }).unwrap();
            }
            let first: usize = bulk_among(16);
            assert_eq!(first, pool.queue.bulk_max);
            drop(blocked);
            assert_eq!(bulk_among(24), 20 - first);
            while pool.queue.lock().idle_threads < 16 {
                thread::yield_now();
            }
        }
        assert_eq!(pool.queue.lock().threads, 16);
    }
}
