//! The runner of background jobs.
//!
//! A *job* is a recurring task on one subject, such as the GC of a bucket. It works in short *slices*, and keeps its
//! state between them. A [`JobSet`] implements related jobs. The [`JobRunner`] decides where and when they run:
//!
//! - **Takeover.** A node's *rank* is its position among the live [`JobOwners`]. Rank 0 takes every turn of a job. The
//!   others are *standbys*, and rank r takes one turn in 3^r, so all standbys together add less than half. A job thus
//!   progresses whatever ails its first owner, without any stored state or message (I42, jobs outlive their first
//!   owner). If a pass is expensive, a standby only checks that its results arrive, and can report
//!   [`Slice::is_stalled`].
//! - **Pacing.** The kinds of jobs take turns, and each has a share of the time.
//! - **Backoff.** A failed slice is repeated after a growing delay.
//!
//! Nodes can disagree on the ranks, so every slice must be safe while another node runs the same job.

mod schedule;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::view::View;

pub use self::schedule::{Claim, JobKey, JobKind, JobSpec, Schedule, Slice};
use crate::item_store::ItemStore as _;
use crate::registers::SpawningStore;

/// Maximum number of concurrent slices of a runner. A slice that waits for a failed node holds up only one worker.
const WORKERS_MAX: usize = 4;
/// The pause after a slice that has panicked, which keeps a repeated panic from flooding the log.
const PANIC_DELAY: Duration = Duration::from_secs(10);

/// The nodes that may run a job, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOwners {
    /// Only the node that has the job.
    ThisNode,
    /// The owners of a partition.
    Partition(PartitionId),
    /// All members that are not out. An out node can be alive and yet unable to serve.
    Members,
}

impl JobOwners {
    /// Returns the number of live owners that precede this node, or `None` if it is not an owner.
    pub fn rank(self, view: &View, is_live: impl Fn(NodeId) -> bool) -> Option<usize> {
        let is_live = |node: &NodeId| *node == view.me || is_live(*node);
        let is_me = |node| node == view.me;
        match self {
            Self::ThisNode => Some(0),
            Self::Partition(partition) => view.layout.owners(partition).filter(is_live).position(is_me),
            Self::Members => {
                view.counted_members().filter(|node| !view.layout.is_out(*node)).filter(is_live).position(is_me)
            }
        }
    }
}

/// The implementation of related jobs. Each worker has a clone.
pub trait JobSet: Clone + Send + Sync + 'static {
    /// The state that a job keeps between its slices.
    type Task: Send + 'static;
    /// The error of a slice.
    type Error;

    /// Returns the store that provides the clock and runs the workers.
    fn store(&self) -> &impl SpawningStore;

    /// Returns this node's current [`JobOwners::rank`].
    fn rank(&self, owners: JobOwners) -> Option<usize>;

    /// Runs one slice of a job, which may start and end others through `schedule`.
    fn step(
        &self,
        claim: &mut Claim<Self::Task>,
        schedule: &ScheduleRef<Self::Task>,
    ) -> impl Future<Output = Result<Slice<Self::Error>, Self::Error>> + Send;

    /// Logs or counts the error or the warning of a slice.
    fn report(&self, key: &JobKey, error: &Self::Error);
}

/// The jobs of one [`JobSet`] on one node. Its workers stop after their current slices when it is dropped.
#[derive(Debug)]
pub struct JobRunner<T>(Arc<Mutex<Schedule<T>>>);

impl<T: Send + 'static> JobRunner<T> {
    /// Creates a runner without jobs. Its own delays are divided by `speed`, which is 1 except in tests.
    #[must_use]
    pub fn new(speed: u32) -> Self {
        Self(Arc::new(Mutex::new(Schedule::new(speed))))
    }

    /// Locks the schedule.
    pub fn schedule(&self) -> MutexGuard<'_, Schedule<T>> {
        self.0.lock()
    }

    /// Spawns workers for the jobs that are due. A job's pauses are thus rounded up to the interval of these calls.
    pub fn spawn_workers(&self, jobs: &impl JobSet<Task = T>) {
        // Each worker has one weak reference.
        let idle = WORKERS_MAX.saturating_sub(Arc::weak_count(&self.0));
        let count = self.schedule().due_jobs(jobs.store().instant()).flatten().take(idle).count();
        for _ in 0..count {
            let worker = Worker { schedule: ScheduleRef(Arc::downgrade(&self.0)), claim: None };
            jobs.store().spawn(worker.run(jobs.clone()));
        }
    }
}

/// A worker's reference to the schedule of its runner.
#[derive(Debug)]
pub struct ScheduleRef<T>(Weak<Mutex<Schedule<T>>>);

impl<T> ScheduleRef<T> {
    /// Calls `action` with the schedule, unless the runner has been dropped.
    pub fn with<R>(&self, action: impl FnOnce(&mut Schedule<T>) -> R) -> Option<R> {
        self.0.upgrade().map(|schedule| action(&mut schedule.lock()))
    }
}

/// A task that runs slices until none is due.
struct Worker<T> {
    schedule: ScheduleRef<T>,
    claim: Option<Claim<T>>,
}

impl<T: Send + 'static> Worker<T> {
    async fn run<J: JobSet<Task = T>>(mut self, jobs: J) {
        loop {
            let now = jobs.store().instant();
            self.claim = self.schedule.with(|schedule| schedule.claim(now, |owners| jobs.rank(owners))).flatten();
            let Some(claim) = &mut self.claim else { return };
            let result = jobs.step(claim, &self.schedule).await;
            if let Ok(Slice { warning: Some(error), .. }) | Err(error) = &result {
                jobs.report(&claim.key, error);
            }
            let Some(claim) = self.claim.take() else { return };
            self.schedule.with(|schedule| schedule.finish(claim, result.as_ref().ok(), jobs.store().instant()));
        }
    }
}

impl<T> Drop for Worker<T> {
    /// Returns the job of a slice that has panicked. Otherwise one stored value could stop a kind of job for good.
    fn drop(&mut self) {
        if let Some(claim) = self.claim.take() {
            let resumes_at = claim.started.after(PANIC_DELAY);
            self.schedule.with(|schedule| schedule.finish::<()>(claim, None, resumes_at));
        }
    }
}
