//! The jobs of one runner, and the order in which their slices run.
//!
//! The kinds of jobs take turns, and within a kind the job that has been due for longest goes first. A huge table, or
//! thousands of small ones, therefore delay other work only by a slice at a time. Each kind has a token bucket of time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::types::{Instant, PartitionId, backoff};

use super::JobOwners;

/// The working time that a kind can save up, so that a few small jobs run without delay.
const BURST: Duration = Duration::from_secs(1);
/// The most that one slice is charged. A slower one has waited for a failed node, and must not stop its whole kind.
const SLICE_CHARGE_MAX: Duration = Duration::from_millis(250);
/// The number of turns of one rank for each turn of the next.
const STANDBY_FACTOR: u32 = 3;
/// The least time between two turns that this node skips.
const SKIP_PAUSE_MIN: Duration = Duration::from_millis(250);
/// The time for which a partition is taken over. The standby's own progress hides whether that is still necessary.
const TAKEOVER_TIME: Duration = Duration::from_secs(3_600);
/// The due time of a job while it runs.
const NEVER: Instant = Instant::from_nanos(u64::MAX);

/// The limits that the jobs of one kind share.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobKind {
    /// The label in the metrics.
    pub name: &'static str,
    /// The share of the time for slices that are not productive, from 1 to 100.
    pub percent: u32,
    /// The pause after a failed slice, which doubles with each further failure.
    pub retry_delay_min: Duration,
    /// The longest such pause.
    pub retry_delay_max: Duration,
    /// Whether only one slice runs at a time.
    pub is_serial: bool,
}

impl JobKind {
    /// Creates a kind whose slices run concurrently, and are repeated after 250 ms to 10 s.
    #[must_use]
    pub const fn new(name: &'static str, percent: u32) -> Self {
        let retry_delay_min = Duration::from_millis(250);
        Self { name, percent, retry_delay_min, retry_delay_max: Duration::from_secs(10), is_serial: false }
    }
}

/// The identity of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobKey {
    /// The name of the table or bucket, or empty.
    pub subject: String,
    /// The kind of the job.
    pub kind: &'static JobKind,
    /// A number that distinguishes jobs with the same subject and kind.
    pub id: u128,
}

/// The description of a job that should exist.
#[derive(Debug)]
pub struct JobSpec<T> {
    /// The identity of the job.
    pub key: JobKey,
    /// The nodes that may run the job.
    pub owners: JobOwners,
    /// The initial state, which is ignored if the job exists.
    pub task: T,
    /// The time until the first turn. Without a delay, standbys take that turn too.
    pub delay: Duration,
    /// The version of the job's input. A change makes an existing job due after `delay`.
    pub version: u64,
    /// Whether the next slice ignores the kind's share of the time.
    pub is_urgent: bool,
    /// The amount of work that the job counts as in [`Schedule::weight`].
    pub weight: usize,
}

impl<T> JobSpec<T> {
    /// Describes a job that is due at once.
    pub fn new(kind: &'static JobKind, subject: &str, id: u128, owners: JobOwners, task: T) -> Self {
        let key = JobKey { subject: subject.to_owned(), kind, id };
        Self { key, owners, task, delay: Duration::ZERO, version: 0, is_urgent: false, weight: 1 }
    }
}

/// The result of a slice.
#[derive(Debug)]
pub struct Slice<E> {
    /// The time until the job's next turn, or `None` if the job has ended. After zero, a standby goes on too.
    pub pause: Option<Duration>,
    /// The time that counts toward the kind's share, unless the slice is productive.
    pub reading: Duration,
    /// Whether deletions have paid for the slice, or its pass is awaited or late, so the job goes on at full speed.
    pub is_productive: bool,
    /// Whether the slice has ended a pass that left nothing out.
    pub is_pass_complete: bool,
    /// Whether the first owner makes no progress. This node then has rank 0 in the job's partition for an hour.
    pub is_stalled: bool,
    /// An error that did not stop the pass.
    pub warning: Option<E>,
}

impl<E> Slice<E> {
    /// The slice with which a job ends.
    pub const LAST: Self = Self::with_pause(None);

    /// Creates a slice whose job goes on after `pause`.
    #[must_use]
    pub const fn after(pause: Duration) -> Self {
        Self::with_pause(Some(pause))
    }

    const fn with_pause(pause: Option<Duration>) -> Self {
        let reading = Duration::ZERO;
        Self { pause, reading, is_productive: false, is_pass_complete: false, is_stalled: false, warning: None }
    }

    /// Returns the value of a step that the pass can do without, or keeps its error as the warning.
    pub fn note<T>(&mut self, result: Result<T, E>) -> Option<T> {
        result.map_err(|error| self.warning = Some(error)).ok()
    }
}

/// A job that a worker has taken.
#[derive(Debug)]
pub struct Claim<T> {
    /// The identity of the job.
    pub key: JobKey,
    /// The nodes that may run the job.
    pub owners: JobOwners,
    /// The state that the job keeps between its slices.
    pub task: T,
    /// The latest [`JobSpec::version`].
    pub version: u64,
    /// Whether another node has a lower rank.
    pub is_standby: bool,
    /// The start of the slice.
    pub started: Instant,
}

#[derive(Debug)]
struct Job<T> {
    /// The state, unless a worker has it.
    task: Option<T>,
    owners: JobOwners,
    version: u64,
    weight: usize,
    due: Instant,
    /// The time between two turns.
    pause: Duration,
    /// The number of turns that this node has skipped since its latest slice.
    skipped: u32,
    /// The number of consecutive slices that failed.
    failures: u32,
    is_productive: bool,
    /// The due time of the first slice since the latest successful one.
    unfinished_since: Option<Instant>,
    /// The end of the latest complete pass, or the start of the job.
    passed_at: Instant,
}

#[derive(Debug, Default, Clone, Copy)]
struct KindState {
    /// The number of the kind's latest claim among those of all kinds.
    turn: u64,
    running: usize,
    /// The time at which the kind's slices will have been paid for.
    paid_at: Instant,
}

/// The jobs that no worker has, in the order of their due times. Each kind has one queue for its productive jobs.
#[derive(Debug)]
struct JobQueues(BTreeMap<(&'static JobKind, bool), BTreeSet<(Instant, JobKey)>>);

impl JobQueues {
    fn insert<T>(&mut self, key: &JobKey, job: &Job<T>) {
        if job.task.is_some() {
            self.0.entry((key.kind, job.is_productive)).or_default().insert((job.due, key.clone()));
        }
    }

    /// Removes a job, which must precede any change of it.
    fn remove<T>(&mut self, key: &JobKey, job: &Job<T>) {
        if let Some(queue) = self.0.get_mut(&(key.kind, job.is_productive)) {
            queue.remove(&(job.due, key.clone()));
        }
    }
}

/// The jobs of one runner.
#[derive(Debug)]
pub struct Schedule<T> {
    jobs: BTreeMap<JobKey, Job<T>>,
    queues: JobQueues,
    kinds: BTreeMap<&'static str, KindState>,
    /// The partitions that this node has taken over, each with the end of that.
    takeovers: BTreeMap<PartitionId, Instant>,
    speed: u32,
}

impl<T> Schedule<T> {
    pub(super) const fn new(speed: u32) -> Self {
        let queues = JobQueues(BTreeMap::new());
        Self { jobs: BTreeMap::new(), queues, kinds: BTreeMap::new(), takeovers: BTreeMap::new(), speed }
    }

    /// Starts a job, or updates the one that has its key.
    pub fn insert(&mut self, spec: JobSpec<T>, now: Instant) {
        let JobSpec { key, owners, task, delay, version, is_urgent, weight } = spec;
        self.kinds.entry(key.kind.name).or_default();
        let due = now.after(delay);
        let job = self.jobs.entry(key.clone()).or_insert_with(|| Job {
            task: Some(task),
            owners,
            version,
            weight,
            due,
            pause: delay,
            skipped: 0,
            failures: 0,
            is_productive: false,
            unfinished_since: None,
            passed_at: now,
        });
        self.queues.remove(&key, job);
        job.weight = weight;
        job.is_productive |= is_urgent;
        if std::mem::replace(&mut job.version, version) != version {
            job.due = job.due.min(due);
            job.pause = delay;
        }
        self.queues.insert(&key, job);
    }

    /// Ends the jobs that `keep` rejects. A slice that is running is not canceled.
    pub fn retain(&mut self, keep: impl Fn(&JobKey, JobOwners) -> bool) {
        for (key, job) in self.jobs.extract_if(.., |key, job| !keep(key, job.owners)) {
            self.queues.remove(&key, &job);
        }
    }

    /// Inserts `wanted`, and ends the other jobs that `is_in_scope` accepts.
    pub fn replace(&mut self, is_in_scope: impl Fn(&JobKey) -> bool, wanted: Vec<JobSpec<T>>, now: Instant) {
        let keys: BTreeSet<_> = wanted.iter().map(|spec| &spec.key).collect();
        self.retain(|key, _| !is_in_scope(key) || keys.contains(key));
        for spec in wanted {
            self.insert(spec, now);
        }
    }

    /// Returns whether a standby on this node has found the first owner of `partition` stalled.
    #[must_use]
    pub fn has_taken_over(&self, partition: PartitionId, now: Instant) -> bool {
        self.takeovers.get(&partition).is_some_and(|end| now < *end)
    }

    fn kind(&self, kind: &JobKind) -> KindState {
        self.kinds.get(kind.name).copied().unwrap_or_default()
    }

    /// Returns the jobs that may run a slice now, queue by queue.
    pub(super) fn due_jobs(&self, now: Instant) -> impl Iterator<Item = impl Iterator<Item = &(Instant, JobKey)>> {
        let queues = self.queues.0.iter().filter(move |((kind, is_productive), _)| {
            let state = self.kind(kind);
            let has_time = state.paid_at.since(now) < BURST * 100 / kind.percent;
            (has_time || *is_productive) && (state.running == 0 || !kind.is_serial)
        });
        queues.map(move |(_, queue)| queue.iter().take_while(move |(due, _)| *due <= now))
    }

    /// Takes the job whose turn it is, after skipping the turns that are not this node's.
    pub(super) fn claim(&mut self, now: Instant, rank: impl Fn(JobOwners) -> Option<usize>) -> Option<Claim<T>> {
        loop {
            let firsts = self.due_jobs(now).filter_map(|mut queue| queue.next());
            let key = firsts.min_by_key(|first| (self.kind(first.1.kind).turn, *first))?.1.clone();
            let job = self.jobs.get(&key)?;
            self.queues.remove(&key, job);
            let is_taken_over =
                matches!(job.owners, JobOwners::Partition(partition) if self.has_taken_over(partition, now));
            let rank = if is_taken_over { Some(0) } else { rank(job.owners) };
            let period = rank.map(|rank| STANDBY_FACTOR.saturating_pow(rank.try_into().unwrap_or(u32::MAX)));
            let job = self.jobs.get_mut(&key)?;
            if period.is_none_or(|period| !job.pause.is_zero() && job.skipped < period - 1) {
                job.skipped = job.skipped.saturating_add(1);
                job.due = now.after(job.pause.max(SKIP_PAUSE_MIN));
                self.queues.insert(&key, job);
                continue;
            }
            job.skipped = 0;
            job.unfinished_since.get_or_insert(job.due);
            job.due = NEVER;
            let turn = self.kinds.values().map(|kind| kind.turn).max()? + 1;
            let kind = self.kinds.get_mut(key.kind.name)?;
            kind.turn = turn;
            kind.running += 1;
            let Job { owners, version, .. } = *job;
            let is_standby = rank != Some(0);
            return Some(Claim { key, owners, task: job.task.take()?, version, is_standby, started: now });
        }
    }

    /// Takes a job back after a slice, which is `None` if it has failed.
    pub(super) fn finish<E>(&mut self, claim: Claim<T>, slice: Option<&Slice<E>>, now: Instant) {
        let Claim { key, owners, task, .. } = claim;
        let kind = self.kinds.entry(key.kind.name).or_default();
        kind.running -= 1;
        if let Some(slice) = slice {
            if !slice.is_productive {
                let charge = slice.reading.min(SLICE_CHARGE_MAX) * 100 / key.kind.percent / self.speed;
                kind.paid_at = now.max(kind.paid_at).after(charge);
            }
            if let JobOwners::Partition(partition) = owners
                && slice.is_stalled
            {
                self.takeovers.insert(partition, now.after(TAKEOVER_TIME / self.speed));
            }
        }

        // The job may have ended meanwhile, or have been made due by a new version.
        let Some(job) = self.jobs.get_mut(&key).filter(|job| job.task.is_none()) else { return };
        let retry_delay = backoff(key.kind.retry_delay_min, job.failures, key.kind.retry_delay_max) / self.speed;
        if let Some(pause) = slice.map_or(Some(retry_delay), |slice| slice.pause)
            && now.after(pause) < job.due
        {
            job.due = now.after(pause);
            job.pause = pause;
        }
        job.task = Some(task);
        job.failures = if slice.is_some() { 0 } else { job.failures.saturating_add(1) };
        job.is_productive = slice.is_some_and(|slice| slice.is_productive);
        if slice.is_some_and(|slice| slice.warning.is_none()) {
            job.unfinished_since = None;
        }
        if slice.is_some_and(|slice| slice.is_pass_complete) {
            job.passed_at = now;
        }
        if job.due == NEVER {
            self.jobs.remove(&key);
        } else {
            self.queues.insert(&key, job);
        }
    }

    fn jobs_of(&self, kind: &JobKind) -> impl Iterator<Item = &Job<T>> {
        self.jobs.iter().filter(move |(key, _)| key.kind.name == kind.name).map(|(_, job)| job)
    }

    /// Returns the total weight of the jobs of a kind.
    #[must_use]
    pub fn weight(&self, kind: &JobKind) -> usize {
        self.jobs_of(kind).map(|job| job.weight).sum()
    }

    /// Returns the longest time since a job of a kind completed a pass.
    #[must_use]
    pub fn pass_age(&self, kind: &JobKind, now: Instant) -> Duration {
        self.jobs_of(kind).map(|job| now.since(job.passed_at)).max().unwrap_or_default()
    }

    /// Returns for each kind the longest time since a job's latest successful slice, less the pause that followed it.
    #[must_use]
    pub fn success_ages(&self, now: Instant) -> BTreeMap<&'static str, Duration> {
        let mut ages: BTreeMap<_, _> = self.kinds.keys().map(|name| (*name, Duration::ZERO)).collect();
        for (key, job) in &self.jobs {
            let age = now.since(job.unfinished_since.unwrap_or(job.due));
            ages.entry(key.kind.name).and_modify(|longest| *longest = age.max(*longest));
        }
        ages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const KIND: JobKind = JobKind { is_serial: true, ..JobKind::new("test", 10) };

    /// Runs one job with `rank` for 90 seconds. Returns its number of slices and the age of its latest success.
    fn run(rank: Option<usize>, slice: Option<&Slice<()>>) -> (usize, u64) {
        let mut schedule = Schedule::new(1);
        let mut now = Instant::default();
        let owners = JobOwners::Partition(PartitionId::new(0));
        schedule.insert(JobSpec { delay: SECOND, ..JobSpec::new(&KIND, "", 0, owners, ()) }, now);
        let mut slices = 0;
        for _ in 0..90 {
            now = now.after(SECOND);
            while let Some(claim) = schedule.claim(now, |_| rank) {
                slices += 1;
                schedule.finish(claim, slice, now);
            }
        }
        (slices, schedule.success_ages(now)["test"].as_secs())
    }

    #[test]
    fn i42_standbys_take_ever_fewer_turns_unless_the_first_owner_stalls() {
        let slices = [Some(0), Some(1), Some(2), Some(99), None].map(|rank| run(rank, Some(&Slice::after(SECOND))));
        assert_eq!(slices, [(90, 0), (30, 0), (10, 0), (0, 0), (0, 0)]);
        assert_eq!(run(Some(1), Some(&Slice { is_stalled: true, ..Slice::after(SECOND) })), (88, 0));
    }

    #[test]
    fn kind_gets_its_burst_and_its_share_of_the_time_on_a_standby_too() {
        let slice = Slice { reading: SECOND / 10, ..Slice::after(Duration::ZERO) };
        assert_eq!([0, 1].map(|rank| run(Some(rank), Some(&slice)).0), [10 + 89, 10 + 87]);
    }

    #[test]
    fn failures_back_off_and_neither_they_nor_warnings_count_as_success() {
        assert_eq!(run(Some(0), None), (14, 89));
        assert_eq!(run(Some(0), Some(&Slice { warning: Some(()), ..Slice::after(SECOND) })), (90, 89));
    }

    #[test]
    fn serial_kind_goes_on_after_its_worker_has_panicked() {
        let runner = crate::jobs::JobRunner::new(1);
        let claim = |seconds| runner.schedule().claim(Instant::default().after(SECOND * seconds), |_| Some(0));
        for id in 0..2 {
            runner.schedule().insert(JobSpec::new(&KIND, "", id, JobOwners::ThisNode, ()), Instant::default());
        }
        let schedule = crate::jobs::ScheduleRef(std::sync::Arc::downgrade(&runner.0));
        let worker = crate::jobs::Worker { schedule, claim: claim(0) };
        assert!(claim(1).is_none());
        drop(worker);
        runner.schedule().retain(|key, _| key.id == 0);
        assert!(claim(9).is_none() && claim(11).is_some());
    }
}
