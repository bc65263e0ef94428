//! The [`Sweeper`] of a node, which finds its jobs in the catalog and runs their slices.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use quorate_model::jobs::{Claim, JobKey, JobOwners, JobRunner, JobSet, JobSpec, Schedule, ScheduleRef};
use quorate_model::registers::SpawningStore;
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use super::schedule::{
    BACKFILL, CHECK, PURGE, READ, RECOVERY, STANDBY, STREAM_SWEEP, STREAMS, SWEEP, Slice, Task, jobs_of,
};
use super::standby::{self, Standby};
use crate::items::WRITE_WAIT;
use crate::tables::catalog::{self, Copies};
use crate::tables::{LEASE_WAIT, LeasedTable, TableId, TableName};
use crate::{Database, Error, ErrorKind, InjectedBug, Store, streams};

/// The time limit of each request to the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of partitions of the catalog that are listed at a time.
const LISTINGS_MAX: usize = 8;
/// The time limit of a listing. No worker is spawned while a round waits for one.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time between two listings of the catalog. It is most of the time that a small backfill takes.
const LISTING_PAUSE_MIN: Duration = Duration::from_millis(400);
/// The same for a node that is responsible for no table, as in a cluster that does not use this API.
const LISTING_PAUSE_IDLE: Duration = Duration::from_millis(900);
/// The longest time between two listings.
const LISTING_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause for each listed partition and each listed name, which keeps the cost of large listings small.
const PAUSE_PER_PARTITION: Duration = Duration::from_millis(4);
const PAUSE_PER_NAME: Duration = Duration::from_micros(500);
/// The time between two rounds of the recovery of transactions.
const RECOVERY_PAUSE: Duration = Duration::from_secs(5);
/// The bounds of the time after which a catalog item is read again although this node's copy is unchanged. The copy can
/// change before the write is chosen, and can lag.
const REREAD_DELAY_MIN: Duration = Duration::from_millis(500);
const REREAD_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// That time, as a multiple of the time since the copy changed.
const REREAD_FACTOR: u32 = 3;

/// A function that returns the time by which items may be deleted, if one is known.
type Clock = Arc<dyn Fn() -> Option<WallTime> + Send + Sync>;
/// The names in this node's copy of a partition, each with the hash of its record if that is known.
type Listing = BTreeMap<TableName, Option<u64>>;

/// The work that a [`Sweeper`] has done since its previous round.
#[derive(Debug, Default)]
pub struct SweepStats {
    /// The number of items that purges have deleted.
    pub purged_items: u64,
    /// The number of dropped IDs whose purge was finished.
    pub purged_tables: u64,
    /// The number of dropped IDs in this node's partitions that still await purging.
    pub purges_pending: u64,
    /// The tables whose backfill was finished.
    pub backfilled: Vec<TableName>,
    /// A stalled table of each partition that this node has taken over from its first owner.
    pub taken_over: Vec<TableName>,
    /// The result of [`Schedule::success_ages`].
    pub success_ages: BTreeMap<&'static str, Duration>,
    /// The first error. The sweeper has gone on with other work, and will try again.
    pub error: Option<Error>,
}

/// The environment of a slice.
#[derive(Clone)]
pub(super) struct Context<S> {
    pub(super) database: Arc<Database>,
    pub(super) store: S,
    clock: Option<Clock>,
    rank: Arc<dyn Fn(JobOwners) -> Option<usize> + Send + Sync>,
    stats: Arc<Mutex<SweepStats>>,
    speed: u32,
    write_wait: Duration,
}

impl<S: Store> Context<S> {
    /// Returns the actual length of a pause.
    pub(super) fn scale(&self, pause: Duration) -> Duration {
        pause / self.speed
    }

    /// Returns the time for which a new index or stream waits for the writes under older definitions.
    pub(super) fn write_wait(&self) -> Duration {
        if self.database.has_bug(InjectedBug::NoWaitForWrites) { LEASE_WAIT } else { self.write_wait }
    }

    /// Returns the time by which items may be deleted, if one is known.
    pub(super) fn agreed_time(&self) -> Option<WallTime> {
        let clock = self.clock.as_ref().filter(|_| !self.database.has_bug(InjectedBug::ExpireByOwnClock));
        clock.map_or_else(|| Some(self.store.now()), |clock| clock())
    }

    /// Locks the stats of the current round.
    pub(super) fn stats(&self) -> MutexGuard<'_, SweepStats> {
        self.stats.lock()
    }

    /// Returns the partitions that this node sweeps, and those of which it is the second live owner.
    fn partitions(&self, schedule: &Schedule<Task>) -> (Vec<PartitionId>, Vec<PartitionId>) {
        let now = self.store.instant();
        let mut watched = Vec::new();
        // A node that is not in a cluster has no partitions.
        let mut own = catalog::partitions(&self.store).unwrap_or_default();
        own.retain(|&partition| {
            let rank = self.rank(JobOwners::Partition(partition));
            watched.extend((rank == Some(1)).then_some(partition));
            rank == Some(0) || schedule.has_taken_over(partition, now)
        });
        (own, watched)
    }
}

/// The background task of a node. Its workers stop after their current slices when it is dropped.
pub struct Sweeper<S> {
    cx: Context<S>,
    runner: JobRunner<Task>,
    next_listing: Instant,
}

impl<S> fmt::Debug for Sweeper<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sweeper").field("runner", &self.runner).finish_non_exhaustive()
    }
}

impl<S: Store> Sweeper<S> {
    /// The recommended pause between two rounds.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Creates a sweeper that works through the node's own store, and deletes expired items by that store's clock.
    pub fn new(database: Arc<Database>, store: &S) -> Self {
        let store = store.with_timeout(STORE_TIMEOUT);
        let cx = Context {
            database,
            store,
            clock: None,
            rank: Arc::new(|_| Some(0)),
            stats: Arc::default(),
            speed: 1,
            write_wait: WRITE_WAIT,
        };
        Self { cx, runner: JobRunner::new(1), next_listing: Instant::default() }
    }

    /// Takes this node's [`JobOwners::rank`] from `rank`. Otherwise it is 0 in all partitions.
    #[must_use]
    pub fn with_rank(mut self, rank: impl Fn(JobOwners) -> Option<usize> + Send + Sync + 'static) -> Self {
        self.cx.rank = Arc::new(rank);
        self
    }

    /// Deletes expired items by `clock` instead, and none while it returns `None`.
    #[must_use]
    pub fn with_clock(mut self, clock: impl Fn() -> Option<WallTime> + Send + Sync + 'static) -> Self {
        self.cx.clock = Some(Arc::new(clock));
        self
    }

    /// Divides the pauses and the delays of purges by `factor`, but not the waits for leases.
    #[cfg(any(test, feature = "fault-injection"))]
    #[must_use]
    pub fn with_speed(mut self, factor: u32) -> Self {
        self.cx.speed = factor;
        Self { runner: JobRunner::new(factor), ..self }
    }

    /// Makes new indexes and streams wait only for the leases. A late write then relies on its writer to complete it.
    #[cfg(any(test, feature = "fault-injection"))]
    #[must_use]
    pub const fn without_write_wait(mut self) -> Self {
        self.cx.write_wait = LEASE_WAIT;
        self
    }

    /// Looks for changes of the catalog in this node's partitions, and spawns workers for the jobs that are due.
    ///
    /// Without tables, a round only lists this node's own copy of those partitions, and sends nothing to other nodes.
    pub async fn run_round(&mut self) -> SweepStats {
        if self.cx.store.instant() >= self.next_listing {
            self.list_catalog().await;
        }
        self.runner.spawn_workers(&self.cx);
        let now = self.cx.store.instant();
        let schedule = self.runner.schedule();
        let age = schedule.pass_age(&SWEEP, now).max(schedule.pass_age(&STREAM_SWEEP, now));
        self.cx.database.stats.sweep_age_millis.set(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        self.cx.database.stats.backfills_pending.set(schedule.weight(&BACKFILL) as u64);
        let stats = std::mem::take(&mut *self.cx.stats());
        SweepStats { purges_pending: schedule.weight(&PURGE) as u64, success_ages: schedule.success_ages(now), ..stats }
    }

    async fn list_catalog(&mut self) {
        let store = &self.cx.store;
        let (partitions, watched) = self.cx.partitions(&self.runner.schedule());
        let empty = catalog::empty_partitions(&store.with_timeout(LISTING_TIMEOUT), Copies::Local).await;
        let used = partitions.iter().filter(|partition| !empty.contains(partition));
        let listings: Vec<_> = used.map(|partition| list(store, *partition)).collect();
        let listing: BTreeMap<_, _> = stream::iter(listings).buffer_unordered(LISTINGS_MAX).collect().await;
        let now = store.instant();
        let mut schedule = self.runner.schedule();
        let names: BTreeSet<_> = listing.values().flatten().flat_map(Listing::keys).map(TableName::as_str).collect();
        schedule.retain(|key, owners| match owners {
            // A partition whose listing has failed keeps its names.
            JobOwners::Partition(partition) if *key.kind != STANDBY => {
                listing.get(&partition).is_some_and(|listed| listed.is_none() || names.contains(key.subject.as_str()))
            }
            _ => true,
        });
        for (partition, listed) in &listing {
            for (name, hash) in listed.iter().flatten() {
                let read = JobSpec::new(&READ, name.as_str(), 0, JobOwners::Partition(*partition), Task::Read(None));
                schedule.insert(JobSpec { version: hash.unwrap_or(now.as_nanos()), ..read }, now);
            }
        }
        let watch = |partition: PartitionId| {
            let task = Task::Standby(Standby::default());
            JobSpec::new(&STANDBY, "", partition.as_index() as u128, JobOwners::Partition(partition), task)
        };
        schedule.replace(|key| *key.kind == STANDBY, watched.into_iter().map(watch).collect(), now);
        schedule.insert(JobSpec::new(&RECOVERY, "", 0, JobOwners::ThisNode, Task::Recovery(Box::default())), now);

        let times = |pause: Duration, count| pause.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let names = schedule.weight(&READ);
        let pause = times(PAUSE_PER_PARTITION, partitions.len()) + times(PAUSE_PER_NAME, names);
        let least = if names == 0 { LISTING_PAUSE_IDLE } else { LISTING_PAUSE_MIN };
        self.next_listing = now.after(self.cx.scale(pause.clamp(least, LISTING_PAUSE_MAX)));
    }
}

/// Lists this node's copy of a partition of the catalog, or those of other owners while its own is not verified.
async fn list<S: Store>(store: &S, partition: PartitionId) -> (PartitionId, Option<Listing>) {
    let store = &store.with_timeout(LISTING_TIMEOUT);
    let listing = match catalog::list_partition(store, partition, Copies::Local).await {
        Ok(listing) => Some(listing),
        // A failure means that the partition is unavailable, which the node reports anyway.
        Err(_) => catalog::list_partition(store, partition, Copies::Majority).await.ok(),
    };
    (partition, listing)
}

impl<S: Store> JobSet for Context<S> {
    type Task = Task;
    type Error = Error;

    fn store(&self) -> &impl SpawningStore {
        &self.store
    }

    fn rank(&self, owners: JobOwners) -> Option<usize> {
        (self.rank)(owners)
    }

    async fn step(&self, claim: &mut Claim<Task>, schedule: &ScheduleRef<Task>) -> Result<Slice, Error> {
        let slice = match run_slice(self, schedule, claim).await {
            Err(error) if error.kind == ErrorKind::ResourceNotFound => Slice::LAST,
            result => result?,
        };
        match claim.task {
            Task::Purge(_) if slice.is_pass_complete => self.stats().purged_tables += 1,
            Task::Backfill(_) if slice.is_pass_complete => self.stats().backfilled.push(claim.key.subject.parse()?),
            _ => {}
        }
        Ok(slice)
    }

    fn report(&self, key: &JobKey, error: &Error) {
        // Neither a deleted table nor a pending transaction is a fault.
        if matches!(error.kind, ErrorKind::ResourceNotFound | ErrorKind::TransactionConflict) {
            return;
        }
        let table = &key.subject;
        let action = match *key.kind {
            READ => format!("read the definition of table {table}"),
            BACKFILL => format!("backfill the indexes of table {table}"),
            CHECK => format!("check table {table}"),
            STREAMS => format!("enable, trim or close the streams of table {table}"),
            PURGE => format!("purge the deleted data of table {table}"),
            RECOVERY => "finish a transaction".to_owned(),
            _ => format!("sweep table {table}"),
        };
        self.stats().error.get_or_insert(Error::new(error.kind, format!("failed to {action}: {error}")));
        if *key.kind != PURGE {
            self.database.stats.sweep_failures.add(1);
        }
    }
}

async fn run_slice<S: Store>(
    cx: &Context<S>,
    schedule: &ScheduleRef<Task>,
    claim: &mut Claim<Task>,
) -> Result<Slice, Error> {
    let Claim { ref key, owners, ref mut task, version, is_standby, started } = *claim;
    let name = || key.subject.parse::<TableName>();
    let open = async {
        let name = name()?;
        let mut table = LeasedTable::open(&cx.database, &cx.store, &cx.store, &name).await?;
        if table.definition().id.as_u128() != key.id {
            return Err(catalog::not_found(&name));
        }
        table.renew(version).await.map(|()| table)
    };
    match task {
        Task::Read(copy) => {
            copy.take_if(|(hash, _)| *hash != version);
            let changed_at = copy.get_or_insert((version, started)).1;
            let entry = catalog::read(&cx.store, &name()?).await?;
            let now = cx.store.instant();
            let jobs = jobs_of(&key.subject, &entry, owners, now, cx.write_wait(), |delay| cx.scale(delay));
            schedule
                .with(|schedule| schedule.replace(|task| task.subject == key.subject && *task.kind != READ, jobs, now));
            let delay = now.since(changed_at).saturating_mul(REREAD_FACTOR);
            Ok(Slice::after(delay.clamp(cx.scale(REREAD_DELAY_MIN), cx.scale(REREAD_DELAY_MAX))))
        }
        Task::Backfill(backfill) => backfill.run(cx, open.await?).await,
        Task::Sweep(sweep) => sweep.run(cx, open.await?).await,
        Task::Check(check) => check.run(cx, open.await?).await,
        Task::Streams => streams::maintain(&cx.database, &cx.store, &name()?, cx.agreed_time()).await.map(Slice::after),
        Task::EnableStream => {
            streams::finish_enabling(&cx.store, &name()?, &TableId::new(key.id)).await.map(|()| Slice::LAST)
        }
        Task::Purge(purge) => purge.run(cx, &name()?, &TableId::new(key.id)).await,
        Task::Recovery(recovery) => {
            let (partitions, _) = schedule.with(|schedule| cx.partitions(schedule)).unwrap_or_default();
            let result = recovery.run_round(&cx.database, &cx.store, &partitions).await;
            // Without tables, a failure mostly means that the node is starting or unavailable, which it reports anyway.
            let has_tables = schedule.with(|schedule| schedule.weight(&READ)) > Some(0);
            let warning = if has_tables { result.err() } else { None };
            Ok(Slice { warning, ..Slice::after(cx.scale(RECOVERY_PAUSE)) })
        }
        Task::Standby(watch) => {
            let JobOwners::Partition(partition) = owners else { return Ok(Slice::LAST) };
            let stalled = watch.run_round(&cx.store, partition).await;
            let is_stalled = stalled.is_some();
            if is_standby {
                cx.stats().taken_over.extend(stalled);
            }
            Ok(Slice { is_stalled, ..Slice::after(cx.scale(standby::TURN_PAUSE)) })
        }
    }
}
