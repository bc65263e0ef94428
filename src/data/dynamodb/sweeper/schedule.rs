//! The jobs of one node, and the order in which their slices run.
//!
//! The kinds of jobs take turns, and within a kind the job that has been due for longest goes first. A huge table, or
//! thousands of small ones, therefore delay other work only by a slice at a time. Each kind has a budget
//! of time for reads that change nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::types::{Instant, PartitionId, backoff};

use super::backfill::{Backfill, unfilled_indexes};
use super::check::{self, Check};
use super::purge::{self, Purge};
use super::standby::TAKEOVER_TIME;
use super::sweep::{Sweep, is_swept};
use crate::tables::catalog::CatalogEntry;
use crate::tables::{TableId, TableName, TableStatus};
use crate::{Error, ErrorKind, Stats, streams};

/// The time that passes for each unit of time spent on reads that change nothing, which makes their share 2%.
const READING_FACTOR: u32 = 50;
/// The reading time that can be saved up, so that a few small tables are swept without delay.
const READING_BURST: Duration = Duration::from_secs(1);
/// The most that one slice is charged. A slower one has waited for a failed node, and must not stop all sweeps.
const SLICE_CHARGE_MAX: Duration = Duration::from_millis(250);
/// The bounds of the pause after a slice that failed.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The bounds of the time after which a catalog item is read again although this node's copy is unchanged. The copy can
/// change before the write is chosen, and can lag.
const REREAD_DELAY_MIN: Duration = Duration::from_millis(500);
const REREAD_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// That time, as a multiple of the time since the copy changed.
const REREAD_FACTOR: u32 = 3;
/// The due time of a job while it runs.
const NEVER: Instant = Instant::from_nanos(u64::MAX);

/// The work that a [`Sweeper`](super::Sweeper) has done since its previous round.
#[derive(Debug, Default)]
pub struct SweepStats {
    /// The number of items that purges have deleted.
    pub purged_items: u64,
    /// The number of dropped IDs whose purge was finished.
    pub purged_tables: u64,
    /// The number of slices of purges that failed.
    pub purge_failures: u64,
    /// The number of dropped IDs in this node's partitions that still await purging.
    pub purges_pending: u64,
    /// The tables whose backfill was finished.
    pub backfilled: Vec<TableName>,
    /// A stalled table of each partition that this node has taken over from its first owner.
    pub taken_over: Vec<TableName>,
    /// The first error. The sweeper has gone on with other work, and will try again.
    pub error: Option<Error>,
}

/// The result of a slice.
#[derive(Debug)]
pub(super) struct Slice {
    /// The time until the job's next slice, or `None` if the job has ended.
    pub(super) pause: Option<Duration>,
    /// The time that counts toward the budget of reads, unless the slice is productive.
    pub(super) reading: Duration,
    /// Whether deletions have paid for the slice, or clients wait for its pass, so the job goes on at full speed.
    pub(super) is_productive: bool,
    pub(super) is_pass_complete: bool,
    pub(super) purged_items: u64,
    /// An error that did not stop the pass.
    pub(super) warning: Option<Error>,
}

impl Slice {
    /// The slice with which a job ends.
    pub(super) const LAST: Self = Self {
        pause: None,
        reading: Duration::ZERO,
        is_productive: false,
        is_pass_complete: false,
        purged_items: 0,
        warning: None,
    };

    pub(super) fn after(pause: Duration) -> Self {
        Self { pause: Some(pause), ..Self::LAST }
    }

    /// Returns the value of a step that the pass can do without, or keeps its error as the warning.
    pub(super) fn note<T>(&mut self, result: Result<T, Error>) -> Option<T> {
        result.map_err(|error| self.warning = Some(error)).ok()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobKind {
    /// The reading of a catalog item, which starts and ends the other jobs of its name.
    Read,
    Backfill,
    /// The sweep of a table with a TTL.
    Sweep,
    /// The sweep of a table that has only a stream, which must not use up the budget of the others.
    StreamSweep,
    Check,
    /// The trimming, sealing and expiry of the streams of a name.
    Streams,
    Purge,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JobKey {
    pub(super) name: TableName,
    kind: JobKind,
    /// The ID of the table or the dropped ID. It is 0 for the jobs of a whole name.
    pub(super) id: u128,
}

impl JobKey {
    fn new(name: &TableName, kind: JobKind, id: u128) -> Self {
        Self { name: name.clone(), kind, id }
    }
}

/// The state that a job keeps between its slices.
#[derive(Debug)]
pub(super) enum Task {
    Read,
    Backfill(Box<Backfill>),
    Sweep(Box<Sweep>),
    Check(Box<Check>),
    Streams,
    Purge(Box<Purge>),
}

#[derive(Debug)]
struct Job {
    /// The state, unless a worker has it.
    task: Option<Task>,
    due: Instant,
    /// The latest known version of the table's definition.
    version: u64,
    /// The number of consecutive slices that failed.
    failures: u32,
    is_productive: bool,
    /// The end of the latest complete pass, or the start of the job.
    passed_at: Instant,
}

impl Job {
    const fn new(task: Task, due: Instant, now: Instant) -> Self {
        Self { task: Some(task), due, version: 0, failures: 0, is_productive: false, passed_at: now }
    }
}

/// A job that a worker has taken.
pub(super) struct Claim {
    pub(super) key: JobKey,
    pub(super) task: Task,
    pub(super) version: u64,
}

/// This node's copy of a catalog item.
#[derive(Debug)]
struct ListedName {
    partition: PartitionId,
    hash: Option<u64>,
    changed_at: Instant,
    unfilled_indexes: usize,
}

/// The jobs of one node.
#[derive(Debug)]
pub(super) struct Schedule {
    names: BTreeMap<TableName, ListedName>,
    jobs: BTreeMap<JobKey, Job>,
    /// The partitions that this node has taken over, each with the end of that.
    takeovers: BTreeMap<PartitionId, Instant>,
    /// The number of the latest claim of each [`JobKind`].
    turns: [u64; 7],
    /// The time at which the reads of each [`JobKind`] will have been paid for.
    reading_paid_at: [Instant; 7],
    /// The factor by which all delays are divided.
    speed: u32,
    stats: SweepStats,
}

impl Schedule {
    pub(super) fn new(speed: u32) -> Self {
        Self {
            names: BTreeMap::new(),
            jobs: BTreeMap::new(),
            takeovers: BTreeMap::new(),
            turns: [0; 7],
            reading_paid_at: [Instant::default(); 7],
            speed,
            stats: SweepStats::default(),
        }
    }

    /// Returns the number of catalog items that this node is responsible for.
    pub(super) fn name_count(&self) -> usize {
        self.names.len()
    }

    /// Makes this node responsible for `partition` for a while, because its table `stalled` has made no progress.
    pub(super) fn take_over(&mut self, partition: PartitionId, stalled: TableName, now: Instant) {
        if !self.has_taken_over(partition, now) {
            self.stats.taken_over.push(stalled);
        }
        self.takeovers.insert(partition, now.after(TAKEOVER_TIME / self.speed));
    }

    pub(super) fn has_taken_over(&self, partition: PartitionId, now: Instant) -> bool {
        self.takeovers.get(&partition).is_some_and(|end| now < *end)
    }

    /// Records the listing of this node's partitions. One whose listing failed has `None`, and keeps its names.
    pub(super) fn record_listing(&mut self, listing: &BTreeMap<PartitionId, Option<Listing>>, now: Instant) {
        let count = self.names.len();
        self.names.retain(|name, listed| {
            listing.get(&listed.partition).is_some_and(|names| names.as_ref().is_none_or(|it| it.contains_key(name)))
        });
        if self.names.len() < count {
            self.jobs.retain(|key, _| self.names.contains_key(&key.name));
        }
        for (&partition, names) in listing {
            for (name, &hash) in names.iter().flatten() {
                if hash.is_some() && self.names.get(name).is_some_and(|listed| listed.hash == hash) {
                    continue;
                }
                let unfilled_indexes = self.names.get(name).map_or(0, |listed| listed.unfilled_indexes);
                self.names.insert(name.clone(), ListedName { partition, hash, changed_at: now, unfilled_indexes });
                let key = JobKey::new(name, JobKind::Read, 0);
                let job = self.jobs.entry(key).or_insert_with(|| Job::new(Task::Read, now, now));
                job.due = job.due.min(now);
            }
        }
    }

    /// Starts and ends the jobs of `name` as its entry requires. Returns the time until the entry is read again.
    pub(super) fn record_entry(&mut self, name: &TableName, entry: &CatalogEntry, now: Instant) -> Slice {
        let Some(listed) = self.names.get_mut(name) else { return Slice::LAST };
        let table = entry.table.as_ref().filter(|table| table.status == TableStatus::Active);
        listed.unfilled_indexes = table.map_or(0, |table| unfilled_indexes(table).len());
        let key = |kind, id: &TableId| JobKey::new(name, kind, id.as_u128());
        // Each job has the version of its definition.
        let mut wanted: BTreeMap<_, _> = entry.dropped.iter().map(|id| (key(JobKind::Purge, id), 0)).collect();
        if let Some(table) = table {
            let kinds = [
                (JobKind::Backfill, listed.unfilled_indexes > 0),
                (if table.ttl_attribute.is_some() { JobKind::Sweep } else { JobKind::StreamSweep }, is_swept(table)),
                (JobKind::Check, true),
            ];
            let kinds = kinds.into_iter().filter(|(_, is_needed)| *is_needed);
            wanted.extend(kinds.map(|(kind, _)| (key(kind, &table.id), table.version)));
        }
        if entry.streams().next().is_some() {
            // The streams of deleted tables have no version, so every read of the entry counts as a change.
            wanted.insert(JobKey::new(name, JobKind::Streams, 0), now.as_nanos());
        }
        let own = JobKey::new(name, JobKind::Backfill, 0)..=JobKey::new(name, JobKind::Purge, u128::MAX);
        let ended: Vec<_> =
            self.jobs.range(own).map(|(key, _)| key).filter(|key| !wanted.contains_key(key)).cloned().collect();
        for key in &ended {
            self.jobs.remove(key);
        }
        for (key, version) in wanted {
            let (task, delay) = match key.kind {
                JobKind::Read => (Task::Read, Duration::ZERO),
                JobKind::Backfill => (Task::Backfill(Box::default()), Duration::ZERO),
                JobKind::Sweep | JobKind::StreamSweep => (Task::Sweep(Box::default()), Duration::ZERO),
                JobKind::Check => (Task::Check(Box::default()), check::INTERVAL_MIN),
                JobKind::Streams => (Task::Streams, Duration::ZERO),
                JobKind::Purge => (Task::Purge(Box::new(Purge::new(now))), purge::FIRST_PASS_DELAY),
            };
            let due = now.after(delay / self.speed);
            let is_awaited = matches!(task, Task::Sweep(_)) && table.is_some_and(streams::awaits_seal);
            let job = self.jobs.entry(key).or_insert_with(|| Job::new(task, due, now));
            job.is_productive |= is_awaited;
            if std::mem::replace(&mut job.version, version) != version {
                job.due = job.due.min(due);
            }
        }
        let delay = now.since(listed.changed_at).saturating_mul(REREAD_FACTOR);
        Slice::after(delay.clamp(REREAD_DELAY_MIN / self.speed, REREAD_DELAY_MAX / self.speed))
    }

    /// Returns the jobs that may run a slice now.
    fn due_jobs(&self, now: Instant) -> impl Iterator<Item = (&JobKey, &Job)> {
        self.jobs.iter().filter(move |(key, job)| {
            let may_read = self.reading_paid_at[key.kind as usize].since(now) < READING_BURST * READING_FACTOR;
            job.due <= now && job.task.is_some() && (may_read || job.is_productive)
        })
    }

    /// Returns the number of jobs that may run a slice now, up to `max`.
    pub(super) fn due_count(&self, now: Instant, max: usize) -> usize {
        self.due_jobs(now).take(max).count()
    }

    /// Takes the job whose turn it is.
    pub(super) fn claim(&mut self, now: Instant) -> Option<Claim> {
        let key = self.due_jobs(now).min_by_key(|(key, job)| (self.turns[key.kind as usize], job.due))?.0.clone();
        self.turns[key.kind as usize] = self.turns.iter().max()? + 1;
        let job = self.jobs.get_mut(&key)?;
        job.due = NEVER;
        Some(Claim { task: job.task.take()?, version: job.version, key })
    }

    /// Takes a job back after a slice.
    pub(super) fn finish(&mut self, claim: Claim, result: Result<Slice, Error>, now: Instant, stats: &Stats) {
        let Claim { key, task, .. } = claim;
        let failures = if result.is_ok() { 0 } else { self.jobs.get(&key).map_or(0, |job| job.failures) + 1 };
        let mut slice = match result {
            Ok(slice) => slice,
            Err(error) if error.kind == ErrorKind::ResourceNotFound => Slice::LAST,
            Err(error) => {
                let pause = backoff(RETRY_DELAY_MIN, failures - 1, RETRY_DELAY_MAX) / self.speed;
                Slice { warning: Some(error), ..Slice::after(pause) }
            }
        };
        // Neither a deleted table nor a pending transaction is a fault.
        let is_fault =
            |error: &Error| !matches!(error.kind, ErrorKind::ResourceNotFound | ErrorKind::TransactionConflict);
        if let Some(error) = slice.warning.take().filter(is_fault) {
            let action = match key.kind {
                JobKind::Read => "read the definition of",
                JobKind::Backfill => "backfill the indexes of",
                JobKind::Sweep | JobKind::StreamSweep => "sweep",
                JobKind::Check => "check",
                JobKind::Streams => "trim or close the streams of",
                JobKind::Purge => "purge the deleted data of",
            };
            self.record_error(Error::new(error.kind, format!("failed to {action} table {}: {error}", key.name)));
            match key.kind {
                JobKind::Purge => self.stats.purge_failures += 1,
                _ => stats.sweep_failures.add(1),
            }
        }
        self.stats.purged_items += slice.purged_items;
        match key.kind {
            JobKind::Purge if slice.is_pass_complete => self.stats.purged_tables += 1,
            JobKind::Backfill if slice.is_pass_complete => self.stats.backfilled.push(key.name.clone()),
            _ => {}
        }
        if !slice.is_productive {
            let charge = slice.reading.min(SLICE_CHARGE_MAX) * READING_FACTOR / self.speed;
            let paid_at = &mut self.reading_paid_at[key.kind as usize];
            *paid_at = now.max(*paid_at).after(charge);
        }

        // The job may have ended meanwhile, or have been made due by a change of its table.
        let Some(job) = self.jobs.get_mut(&key).filter(|job| job.task.is_none()) else { return };
        job.due = job.due.min(slice.pause.map_or(NEVER, |pause| now.after(pause)));
        job.task = Some(task);
        job.failures = failures;
        job.is_productive = slice.is_productive;
        if slice.is_pass_complete {
            job.passed_at = now;
        }
        if job.due == NEVER {
            self.jobs.remove(&key);
        }
    }

    pub(super) fn record_error(&mut self, error: Error) {
        self.stats.error.get_or_insert(error);
    }

    /// Sets the gauges in `stats`, and returns the work since the last call.
    pub(super) fn take_stats(&mut self, now: Instant, stats: &Stats) -> SweepStats {
        let of_kind = |kind| self.jobs.iter().filter(move |(key, _)| key.kind == kind).map(|(_, job)| job);
        let sweeps = of_kind(JobKind::Sweep).chain(of_kind(JobKind::StreamSweep));
        let age = sweeps.map(|job| now.since(job.passed_at)).max().unwrap_or_default();
        stats.sweep_age_millis.set(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        stats.backfills_pending.set(self.names.values().map(|listed| listed.unfilled_indexes as u64).sum());
        let purges_pending = of_kind(JobKind::Purge).count() as u64;
        SweepStats { purges_pending, ..std::mem::take(&mut self.stats) }
    }
}

/// The names in this node's copy of a partition, each with the hash of its record if that is known.
pub(super) type Listing = BTreeMap<TableName, Option<u64>>;
