//! The background [jobs](crate::jobs) of the object store: object GC, lifecycle rules and the measurement of buckets.
//!
//! The jobs of a bucket belong to the owners of its manifests. They keep their cursors in memory. Object GC and
//! lifecycle rules leave no progress that a standby could watch, so it makes its own passes. A bucket is listed once
//! for both its own quota and its metrics, so writes maintain no counters. One further job adds up all buckets of a
//! pattern that has a quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use quorate_protocol::access::QuotaSubject;
use quorate_protocol::types::{Address, Instant};

use super::buckets::bucket_address;
use super::store::StoreError;
use super::usage::{PatternPass, UsagePass};
use super::{
    BucketName, BucketUsage, GcCursor, GcStats, LifecycleCursor, LifecycleStats, ObjectError, ObjectStore,
    first_manifest_address,
};
use crate::item_store::ScanStore;
use crate::jobs::{Claim, JobKey, JobKind, JobOwners, JobRunner, JobSet, JobSpec, ScheduleRef, Slice};
use crate::registers::SpawningStore;

/// The pause after a listing of the buckets, and after the measurement of a bucket without a quota.
const LISTING_PAUSE: Duration = Duration::from_secs(20);
/// The pause between two passes that delete. With those of the standbys, there is one about every 20 seconds.
const PASS_PAUSE: Duration = Duration::from_secs(30);
/// The pause after the measurement of a bucket or pattern with a quota, which ends in the next round.
const QUOTA_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a pass over the deleted buckets, as a multiple of its duration. A pass can be slow, because it has
/// to skip the tombstone of every deleted object until tombstones are purged.
const DELETED_BUCKETS_PAUSE_FACTOR: u32 = 100;

const LISTING: JobKind = kind("bucket_listing", 100);
const GC: JobKind = kind("object_gc", 100);
const DELETED_BUCKETS: JobKind = kind("deleted_buckets", 100);
const LIFECYCLE: JobKind = kind("lifecycle", 25);
const USAGE: JobKind = kind("bucket_usage", 1);
const QUOTA: JobKind = JobKind { is_serial: true, ..JobKind::new("bucket_quota", 10) };
/// The ID of the single lifecycle pass of the node that has received new rules.
const NEW_RULES: u128 = 1;
/// The ID of the job that measures a pattern. Its subject is the prefix, which may also be the name of a bucket.
const PATTERN: u128 = 2;

/// Returns a kind that is slow to retry, because a pass of object GC starts again, and a lifecycle pass soon gives up.
const fn kind(name: &'static str, percent: u32) -> JobKind {
    JobKind { name, percent, retry_delay_min: Duration::from_secs(10), retry_delay_max: PASS_PAUSE, is_serial: true }
}

/// The node on which [`ObjectJobs`] run.
pub trait ObjectJobHost: Send + Sync + 'static {
    /// Returns this node's current [`JobOwners::rank`].
    fn rank(&self, owners: JobOwners) -> Option<usize>;

    /// Returns whether this node's clock can be trusted. A fast clock would cut the grace periods short, and delete
    /// chunks that are still being written or read.
    fn can_collect(&self) -> bool;

    /// Returns the buckets and the patterns of buckets that have a storage quota.
    fn quotas(&self) -> Vec<QuotaSubject>;

    /// Returns the subject of the one quota toward which a bucket counts.
    fn quota_of(&self, bucket: &BucketName) -> Option<QuotaSubject>;

    /// Returns whether the measurements for the quota of `subject` have stopped arriving, or `None` if it has no quota.
    fn is_quota_overdue(&self, subject: &QuotaSubject) -> Option<bool>;

    /// Locks the usage of the buckets for which this node has rank 0.
    fn usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>>;

    /// Records the result of a slice.
    fn record(&self, bucket: &str, event: ObjectJobEvent<'_>);
}

/// The result of a slice of [`ObjectJobs`].
#[derive(Debug, Clone, Copy)]
pub enum ObjectJobEvent<'a> {
    /// A pass of object GC has ended.
    Collected(GcStats),
    /// A step of a lifecycle pass has ended.
    Expired(LifecycleStats),
    /// The measurement of a bucket or pattern with a quota has ended.
    Measured {
        /// The bucket or pattern.
        subject: &'a QuotaSubject,
        /// The time at which it began.
        started: Instant,
        /// The bytes that count toward the quota.
        bytes: u64,
        /// The further bytes that the objects and uploads take.
        overhead: u64,
    },
    /// Object GC or a lifecycle pass has failed, and will be repeated.
    CollectionFailed(&'a dyn std::error::Error),
    /// A measurement has failed, and will be repeated.
    MeasurementFailed(&'a dyn std::error::Error),
}

#[derive(Debug)]
enum Task {
    Listing,
    DeletedBuckets,
    Gc(GcCursor),
    Lifecycle(LifecycleCursor),
    Measure(Option<UsagePass>),
    MeasurePattern(Option<Box<PatternPass>>),
}

/// The cause of a failed slice.
enum JobError<S: SpawningStore> {
    /// [`ObjectJobHost::can_collect`] is false, which the node reports anyway.
    UntrustedClock,
    Store(StoreError<S>),
}

impl<S: SpawningStore> From<StoreError<S>> for JobError<S> {
    fn from(error: StoreError<S>) -> Self {
        Self::Store(error)
    }
}

type SliceResult<S> = Result<Slice<JobError<S>>, JobError<S>>;

/// The background jobs of the object store on one node.
pub struct ObjectJobs<S> {
    cx: Context<S>,
    runner: JobRunner<Task>,
}

impl<S: SpawningStore + ScanStore> ObjectJobs<S> {
    /// The recommended pause between two rounds.
    pub const INTERVAL: Duration = Duration::from_secs(1);

    /// Creates the jobs. Their pauses are divided by `speed`, which is 1 except in tests.
    pub fn new(objects: ObjectStore<S>, host: Arc<dyn ObjectJobHost>, speed: u32) -> Self {
        let runner = JobRunner::new(speed);
        let listing = JobSpec::new(&LISTING, "", 0, JobOwners::ThisNode, Task::Listing);
        runner.schedule().insert(JobSpec { delay: LISTING_PAUSE / speed, ..listing }, objects.items.instant());
        Self { cx: Context { objects, host, speed }, runner }
    }

    /// Makes this node start on the new lifecycle rules of a bucket in the next round, even if it is not an owner.
    pub fn apply_new_rules(&self, bucket: &BucketName) {
        let now = self.cx.objects.items.instant();
        let task = Task::Lifecycle(LifecycleCursor::default());
        let job = JobSpec::new(&LIFECYCLE, bucket.as_str(), NEW_RULES, JobOwners::ThisNode, task);
        self.runner.schedule().insert(JobSpec { version: now.as_nanos(), ..job }, now);
    }

    /// Spawns workers for the jobs that are due, and releases this node's shared uploads that have ended. Returns the
    /// [ages](crate::jobs::Schedule::success_ages) of the kinds.
    #[must_use]
    pub fn run_round(&self) -> BTreeMap<&'static str, Duration> {
        let now = self.cx.objects.items.instant();
        let quotas = self.cx.host.quotas();
        let wanted = quotas.iter().filter_map(|subject| self.cx.quota_job(subject)).collect();
        self.runner.schedule().replace(|key| *key.kind == QUOTA, wanted, now);
        self.runner.spawn_workers(&self.cx);
        let objects = self.cx.objects.clone();
        self.cx.objects.items.spawn(async move { objects.release_shared_uploads().await });
        self.runner.schedule().success_ages(now)
    }
}

/// The environment of a slice.
#[derive(Clone)]
struct Context<S> {
    objects: ObjectStore<S>,
    host: Arc<dyn ObjectJobHost>,
    speed: u32,
}

impl<S: SpawningStore + ScanStore> Context<S> {
    fn owners(&self, bucket: &BucketName) -> Option<JobOwners> {
        self.owners_of(&first_manifest_address(bucket))
    }

    fn owners_of(&self, address: &Address) -> Option<JobOwners> {
        Some(JobOwners::Partition(self.objects.items.scan_order().ok()?.partition(address)))
    }

    /// Describes a job of a bucket, if this node is one of its owners.
    fn job(&self, kind: &'static JobKind, bucket: &BucketName, task: Task) -> Option<JobSpec<Task>> {
        let owners = self.owners(bucket).filter(|owners| self.host.rank(*owners).is_some())?;
        Some(JobSpec::new(kind, bucket.as_str(), 0, owners, task))
    }

    /// Describes the job that measures a bucket or pattern for its quota, if this node is one of its owners.
    fn quota_job(&self, subject: &QuotaSubject) -> Option<JobSpec<Task>> {
        match subject {
            QuotaSubject::Bucket(name) => self.job(&QUOTA, &BucketName::new(name).ok()?, Task::Measure(None)),
            QuotaSubject::BucketPattern(prefix) => {
                // No record has this address. It only spreads the patterns over the members.
                let address = bucket_address(subject.to_string().into());
                let owners = self.owners_of(&address).filter(|owners| self.host.rank(*owners).is_some())?;
                Some(JobSpec::new(&QUOTA, prefix, PATTERN, owners, Task::MeasurePattern(None)))
            }
            QuotaSubject::Table(_) | QuotaSubject::DynamoDb(_) | QuotaSubject::Principal(_) => None,
        }
    }

    /// Starts and ends the jobs of all buckets, except those that measure quotas. A listing that fails in part starts
    /// the jobs of the buckets that it has found, and ends none.
    async fn list(&self, schedule: &ScheduleRef<Task>) -> Result<Duration, StoreError<S>> {
        let (buckets, listed) = self.objects.gc_buckets().await;
        let configured = self.objects.configured_buckets().await;
        let is_complete = listed.is_ok() && configured.is_ok();
        let mut wanted = vec![JobSpec::new(&DELETED_BUCKETS, "", 0, JobOwners::Members, Task::DeletedBuckets)];
        for bucket in &buckets {
            wanted.extend(self.job(&GC, bucket, Task::Gc(GcCursor::default())));
            wanted.extend(self.job(&USAGE, bucket, Task::Measure(None)));
        }
        for bucket in configured.iter().flatten() {
            wanted.extend(self.job(&LIFECYCLE, bucket, Task::Lifecycle(LifecycleCursor::default())));
        }
        let is_listed = |key: &JobKey| is_complete && *key.kind != LISTING && *key.kind != QUOTA && key.id != NEW_RULES;
        schedule.with(|schedule| schedule.replace(is_listed, wanted, self.objects.items.instant()));
        let is_first = |bucket: &BucketName| self.owners(bucket).and_then(|owners| self.host.rank(owners)) == Some(0);
        self.host.usage().retain(|bucket, _| (buckets.contains(bucket) || !is_complete) && is_first(bucket));
        listed.and(configured).map(|_| LISTING_PAUSE / self.speed)
    }

    /// Measures the next page of a bucket. A standby does so only if the first owner's measurements have stopped.
    async fn measure(
        &self,
        key: &JobKey,
        state: &mut Option<UsagePass>,
        is_standby: bool,
    ) -> Result<Duration, StoreError<S>> {
        let bucket = BucketName::new(&key.subject)?;
        let has_quota = *key.kind == QUOTA;
        let pause = if has_quota { QUOTA_PAUSE } else { LISTING_PAUSE } / self.speed;
        let subject = &QuotaSubject::Bucket(key.subject.clone());
        let is_overdue = self.host.is_quota_overdue(subject);
        if is_overdue.is_some() != has_quota || is_standby && is_overdue != Some(true) {
            *state = None;
            return Ok(pause);
        }
        let pass = state.get_or_insert_with(|| UsagePass::new(self.objects.items.instant(), has_quota));
        let result = pass.advance(&self.objects, &bucket).await;
        if result.is_err() {
            // Another node may be reporting the bucket by now.
            self.host.usage().remove(&bucket);
        }
        match result {
            Ok(false) => return Ok(Duration::ZERO),
            Ok(true) if is_standby => {}
            Ok(true) => drop(self.host.usage().insert(bucket, pass.usage)),
            Err(ObjectError::NoSuchBucket(_)) => *pass = UsagePass::new(pass.started, has_quota),
            Err(error) => return Err(error),
        }
        if has_quota {
            let UsagePass { started, quota_bytes: bytes, overhead, .. } = *pass;
            self.host.record(&key.subject, ObjectJobEvent::Measured { subject, started, bytes, overhead });
        }
        *state = None;
        Ok(pause)
    }

    /// Like [`Self::measure`], for the buckets that count toward the quota of the pattern with this prefix.
    async fn measure_pattern(
        &self,
        prefix: &str,
        state: &mut Option<Box<PatternPass>>,
        is_standby: bool,
    ) -> Result<Duration, StoreError<S>> {
        let subject = &QuotaSubject::BucketPattern(prefix.to_owned());
        if self.host.is_quota_overdue(subject).is_some_and(|is_overdue| is_overdue || !is_standby) {
            let pass = state.get_or_insert_with(|| Box::new(PatternPass::new(self.objects.items.instant())));
            let is_counted = |bucket: &BucketName| self.host.quota_of(bucket).as_ref() == Some(subject);
            if !pass.advance(&self.objects, prefix, is_counted).await? {
                return Ok(Duration::ZERO);
            }
            let PatternPass { started, quota_bytes: bytes, overhead, .. } = **pass;
            self.host.record(prefix, ObjectJobEvent::Measured { subject, started, bytes, overhead });
        }
        *state = None;
        Ok(QUOTA_PAUSE / self.speed)
    }
}

impl<S: SpawningStore + ScanStore> JobSet for Context<S> {
    type Task = Task;
    type Error = JobError<S>;

    fn store(&self) -> &impl SpawningStore {
        &self.objects.items
    }

    fn rank(&self, owners: JobOwners) -> Option<usize> {
        self.host.rank(owners)
    }

    async fn step(&self, claim: &mut Claim<Task>, schedule: &ScheduleRef<Task>) -> SliceResult<S> {
        let Claim { key, task, is_standby, started, .. } = claim;
        let bucket = || BucketName::new(&key.subject).map_err(StoreError::<S>::from);
        let elapsed = || self.objects.items.instant().since(*started);
        let pass_pause = PASS_PAUSE / self.speed;
        let pause = match task {
            Task::Listing => Some(self.list(schedule).await?),
            Task::Measure(pass) => Some(self.measure(key, pass, *is_standby).await?),
            Task::MeasurePattern(pass) => Some(self.measure_pattern(&key.subject, pass, *is_standby).await?),
            // All other tasks delete.
            _ if !self.host.can_collect() => return Err(JobError::UntrustedClock),
            Task::DeletedBuckets => {
                self.objects.collect_deleted_buckets().await?;
                Some(pass_pause.max(elapsed() * DELETED_BUCKETS_PAUSE_FACTOR / self.speed))
            }
            Task::Gc(cursor) => {
                let bucket = bucket()?;
                let stats = self.objects.collect_garbage_from(&bucket, cursor).await?;
                self.host.record(&key.subject, ObjectJobEvent::Collected(stats));
                Some(pass_pause)
            }
            Task::Lifecycle(cursor) => {
                let bucket = bucket()?;
                let stats = self.objects.lifecycle_step(&bucket, cursor).await?;
                self.host.record(&key.subject, ObjectJobEvent::Expired(stats));
                if cursor.is_finished() { (key.id != NEW_RULES).then_some(pass_pause) } else { Some(Duration::ZERO) }
            }
        };
        Ok(Slice { pause, reading: elapsed(), ..Slice::LAST })
    }

    fn report(&self, key: &JobKey, error: &JobError<S>) {
        let JobError::Store(error) = error else { return };
        let event = match [&USAGE, &QUOTA].contains(&key.kind) {
            true => ObjectJobEvent::MeasurementFailed(error),
            false => ObjectJobEvent::CollectionFailed(error),
        };
        self.host.record(&key.subject, event);
    }
}
