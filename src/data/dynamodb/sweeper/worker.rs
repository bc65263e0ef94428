//! The [`Sweeper`] of a node, and the tasks in which it runs slices.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use super::schedule::{Claim, Listing, Schedule, Slice, SweepStats, Task};
use super::standby::{self, Standby};
use crate::tables::catalog::{self, Copies};
use crate::tables::{LeasedTable, TableId};
use crate::transactions::Recovery;
use crate::{Database, Error, InjectedBug, Store, streams};

/// Maximum number of concurrent slices. A slice that waits for an unavailable table holds up only one worker.
const WORKERS_MAX: usize = 4;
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
/// The time between two rounds of the [`Recovery`] of transactions.
const RECOVERY_PAUSE: Duration = Duration::from_secs(5);

/// A function that returns the time by which items may be deleted, if one is known.
type Clock = Arc<dyn Fn() -> Option<WallTime> + Send + Sync>;

/// The environment of a slice.
#[derive(Clone)]
pub(super) struct Context<S> {
    pub(super) database: Arc<Database>,
    pub(super) store: S,
    clock: Option<Clock>,
    speed: u32,
}

impl<S: Store> Context<S> {
    /// Returns the actual length of a pause.
    pub(super) fn scale(&self, pause: Duration) -> Duration {
        pause / self.speed
    }

    /// Returns the time by which items may be deleted, if one is known.
    pub(super) fn agreed_time(&self) -> Option<WallTime> {
        let clock = self.clock.as_ref().filter(|_| !self.database.has_bug(InjectedBug::ExpireByOwnClock));
        clock.map_or_else(|| Some(self.store.now()), |clock| clock())
    }
}

/// The background task of a node. Its workers stop after their current slices when it is dropped.
pub struct Sweeper<S> {
    cx: Context<S>,
    /// The jobs. Each worker has one weak reference.
    schedule: Arc<Mutex<Schedule>>,
    /// The recovery of transactions, which is locked while it runs.
    recovery: Arc<tokio::sync::Mutex<Recovery>>,
    /// The watch on other nodes' tables, which is locked from the start of a round to the end of its pause.
    standby: Arc<tokio::sync::Mutex<Standby>>,
    next_listing: Instant,
    next_recovery: Instant,
}

impl<S> fmt::Debug for Sweeper<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sweeper").field("schedule", &self.schedule).finish_non_exhaustive()
    }
}

fn lock(schedule: &Mutex<Schedule>) -> MutexGuard<'_, Schedule> {
    schedule.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: Store> Sweeper<S> {
    /// The recommended pause between two rounds.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Creates a sweeper that works through the node's own store, and deletes expired items by that store's clock.
    pub fn new(database: Arc<Database>, store: &S) -> Self {
        let store = store.with_timeout(STORE_TIMEOUT);
        Self {
            cx: Context { database, store, clock: None, speed: 1 },
            schedule: Arc::new(Mutex::new(Schedule::new(1))),
            recovery: Arc::default(),
            standby: Arc::default(),
            next_listing: Instant::default(),
            next_recovery: Instant::default(),
        }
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
        Self { schedule: Arc::new(Mutex::new(Schedule::new(factor))), ..self }
    }

    /// Looks for changes of the catalog in the partitions that `is_turn` accepts, and spawns workers for the jobs that
    /// are due. `is_turn` should accept the partitions of which this node is the first live owner.
    ///
    /// Without tables, a round only lists this node's own copy of those partitions, and sends nothing to other nodes.
    pub async fn run_round(&mut self, is_turn: &(dyn Fn(PartitionId) -> bool + Sync)) -> SweepStats {
        if self.cx.store.instant() >= self.next_listing {
            // A node that is not in a cluster has no partitions.
            let mut partitions = catalog::partitions(&self.cx.store).unwrap_or_default();
            let now = self.cx.store.instant();
            partitions.retain(|partition| is_turn(*partition) || lock(&self.schedule).has_taken_over(*partition, now));
            self.list_catalog(&partitions).await;
            self.start_recovery(partitions);
        }
        let now = self.cx.store.instant();
        let workers = lock(&self.schedule).due_count(now, WORKERS_MAX.saturating_sub(Arc::weak_count(&self.schedule)));
        for _ in 0..workers {
            self.cx.store.spawn(work(self.cx.clone(), Arc::downgrade(&self.schedule)));
        }
        lock(&self.schedule).take_stats(now, &self.cx.database.stats)
    }

    /// Watches the partitions that `is_next` accepts, and takes those over whose tables make no progress. Call it with
    /// each round. `is_next` should accept the partitions of which this node is the second live owner.
    pub fn stand_by(&self, is_next: &dyn Fn(PartitionId) -> bool) {
        let Ok(mut standby) = self.standby.clone().try_lock_owned() else { return };
        let mut partitions = catalog::partitions(&self.cx.store).unwrap_or_default();
        partitions.retain(|partition| is_next(*partition));
        let cx = self.cx.clone();
        let schedule = self.schedule.clone();
        self.cx.store.spawn(async move {
            for (partition, stalled) in standby.run_round(&cx.store, partitions).await {
                lock(&schedule).take_over(partition, stalled, cx.store.instant());
            }
            drop(schedule);
            cx.store.sleep(cx.scale(standby::ROUND_PAUSE)).await;
            drop(standby);
        });
    }

    async fn list_catalog(&mut self, partitions: &[PartitionId]) {
        let store = &self.cx.store;
        let listings: Vec<_> = partitions.iter().map(|partition| list(store, *partition)).collect();
        let listing: BTreeMap<_, _> = stream::iter(listings).buffer_unordered(LISTINGS_MAX).collect().await;
        let now = store.instant();
        let mut schedule = lock(&self.schedule);
        schedule.record_listing(&listing, now);
        let times = |pause: Duration, count| pause.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let names = schedule.name_count();
        let pause = times(PAUSE_PER_PARTITION, partitions.len()) + times(PAUSE_PER_NAME, names);
        let least = if names == 0 { LISTING_PAUSE_IDLE } else { LISTING_PAUSE_MIN };
        self.next_listing = now.after(self.cx.scale(pause.clamp(least, LISTING_PAUSE_MAX)));
    }

    fn start_recovery(&mut self, partitions: Vec<PartitionId>) {
        let now = self.cx.store.instant();
        let Some(mut recovery) = self.recovery.clone().try_lock_owned().ok().filter(|_| now >= self.next_recovery)
        else {
            return;
        };
        self.next_recovery = now.after(self.cx.scale(RECOVERY_PAUSE));
        let cx = self.cx.clone();
        // Without tables, a failure mostly means that the node is starting, or unavailable, which is reported anyway.
        let schedule = Some(self.schedule.clone()).filter(|schedule| lock(schedule).name_count() > 0);
        self.cx.store.spawn(async move {
            let result = recovery.run_round(&cx.database, &cx.store, &partitions).await;
            if let Some((error, schedule)) = result.err().zip(schedule) {
                cx.database.stats.sweep_failures.add(1);
                lock(&schedule)
                    .record_error(Error::new(error.kind, format!("failed to finish a transaction: {error}")));
            }
        });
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

/// Runs slices until none is due.
async fn work<S: Store>(cx: Context<S>, schedule: Weak<Mutex<Schedule>>) {
    while let Some(mut claim) = schedule.upgrade().and_then(|schedule| lock(&schedule).claim(cx.store.instant())) {
        let result = run_slice(&cx, &schedule, &mut claim).await;
        if let Some(schedule) = schedule.upgrade() {
            lock(&schedule).finish(claim, result, cx.store.instant(), &cx.database.stats);
        }
    }
}

async fn run_slice<S: Store>(
    cx: &Context<S>,
    schedule: &Weak<Mutex<Schedule>>,
    claim: &mut Claim,
) -> Result<Slice, Error> {
    let Claim { key, task, version } = claim;
    let open = async {
        let mut table = LeasedTable::open(&cx.database, &cx.store, &cx.store, &key.name).await?;
        if table.definition().id.as_u128() != key.id {
            return Err(catalog::not_found(&key.name));
        }
        table.renew(*version).await.map(|()| table)
    };
    match task {
        Task::Read => {
            let entry = catalog::read(&cx.store, &key.name).await?;
            let record = |schedule: Arc<Mutex<_>>| lock(&schedule).record_entry(&key.name, &entry, cx.store.instant());
            Ok(schedule.upgrade().map_or(Slice::LAST, record))
        }
        Task::Backfill(backfill) => backfill.run(cx, open.await?).await,
        Task::Sweep(sweep) => sweep.run(cx, open.await?).await,
        Task::Check(check) => check.run(cx, open.await?).await,
        Task::Streams => {
            streams::maintain(&cx.database, &cx.store, &key.name, cx.agreed_time()).await.map(Slice::after)
        }
        Task::Purge(purge) => purge.run(cx, &key.name, &TableId::new(key.id)).await,
    }
}
