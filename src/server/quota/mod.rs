//! Enforcement of storage quotas and rate quotas on the node that receives a request. Members trust each other's
//! checks. `src/docs/operate/quotas.md` states the guarantees.
//!
//! Each quota has a meter on every node. One member measures a table (`measure`), or a bucket or pattern of buckets
//! (`ObjectJobs`), and all members exchange their measurements and the demand of principals every second ([`run`]).
//! A bucket counts toward one quota only, so each write has at most one meter.
//!
//! Every write also needs room for its overhead, as [`StorageMeter`] describes. A delete that frees space is exempt
//! (`held_deletes`).
//!
//! Without quotas, a check is one atomic load. Otherwise each thread caches the meters, as in `access`.

mod held_deletes;
mod measure;
mod rate_meter;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, join3};
use parking_lot::RwLock;
use quorate_dynamodb::streams::STREAM_BYTES_MIN;
use quorate_dynamodb::tables::TableName;
use quorate_frontend::{NodeItemStore, StorageMeter};
use quorate_http::MemberQuery;
use quorate_model::objects::added_bytes;
use quorate_model::registers::is_lock_value;
use quorate_pki::Role;
use quorate_protocol::access::{Overhead, OverheadStatus, QuotaStatus, QuotaSubject, Quotas};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::OBJECTS_TABLE;
use quorate_protocol::wire::{
    AccessRule, Failure, Frame, Kind, PutRequest, Request, RequestBody, UpdateRequest, decode_control,
};
use tokio::time::sleep;

use self::held_deletes::HeldDeletes;
use self::rate_meter::RateMeter;
use crate::peers::Peers;
use crate::state::cluster::ClusterState;
use crate::state::disks::Disks;
use crate::state::local::LocalNode;

pub(crate) use self::measure::run_measurements;

/// The pause between two measurements, and between two exchanges with the other members.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which token buckets are refilled and pending bytes are sampled.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);
/// The size of the smallest item record, apart from its value. It is also that of the smallest tombstone.
const RECORD_BYTES_MIN: u64 = 78;

/// The divisor of the size of the disk that gives the default of `storage.stream_bytes_max`.
const STREAM_DISK_DIVISOR: u64 = 10;

/// The source of versions. They are unique in the process, because `quorate dev` runs several nodes in one.
static NEXT_VERSION: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The meters that this thread used last, and their version.
    static CACHED_METERS: RefCell<(u64, Arc<Meters>)> = RefCell::default();
}

/// The decision about a request that no quota has refused.
#[must_use]
pub(crate) enum QuotaAdmission {
    Immediate,
    /// The request is a delete in a table that has no room for more overhead. It must go through [`HeldDeletes`].
    AfterRead(Arc<StorageMeter>),
}

/// A write to a table, as far as it matters to a storage quota.
enum TableWrite<'a> {
    Put(&'a [u8]),
    /// A put on the condition of a revision.
    Rewrite(&'a [u8]),
    Delete,
    Resolve,
}

impl<'a> TableWrite<'a> {
    fn of_put(put: &'a PutRequest) -> Self {
        if put.mode.is_delete() { Self::Delete } else { Self::Put(&put.value) }
    }

    fn of_update(update: &'a UpdateRequest) -> Self {
        match (&update.change, update.condition) {
            (Change::Put { value, .. }, Condition::Revision(_)) => Self::Rewrite(value),
            (Change::Put { value, .. }, _) => Self::Put(value),
            (Change::Add { .. }, _) => Self::Put(&[]),
            (Change::Delete, _) => Self::Delete,
            (Change::Resolve, _) => Self::Resolve,
        }
    }
}

/// The meters of the quotas in effect, by name.
#[derive(Debug, Default)]
struct Meters {
    tables: BTreeMap<String, Arc<StorageMeter>>,
    buckets: BTreeMap<String, Arc<StorageMeter>>,
    /// The meters of the patterns of buckets, by prefix.
    patterns: BTreeMap<String, Arc<StorageMeter>>,
    /// The distinct lengths of those prefixes. They bound the lookups for a bucket, however many patterns there are.
    prefix_lengths: BTreeSet<usize>,
    dynamodb: BTreeMap<String, Arc<StorageMeter>>,
    principals: BTreeMap<String, Arc<RateMeter>>,
}

impl Meters {
    fn storage(&self) -> impl Iterator<Item = &Arc<StorageMeter>> {
        [&self.tables, &self.buckets, &self.patterns, &self.dynamodb].into_iter().flat_map(BTreeMap::values)
    }

    fn storage_meter(&self, subject: &QuotaSubject) -> Option<&Arc<StorageMeter>> {
        match subject {
            QuotaSubject::Table(name) => self.tables.get(name),
            QuotaSubject::Bucket(name) => self.buckets.get(name),
            QuotaSubject::BucketPattern(prefix) => self.patterns.get(prefix),
            QuotaSubject::DynamoDb(name) => self.dynamodb.get(name),
            QuotaSubject::Principal(_) => None,
        }
    }

    /// Returns the meter of a bucket's own quota, or else that of the longest pattern that matches it.
    fn bucket_meter(&self, bucket: &str) -> Option<&Arc<StorageMeter>> {
        let mut prefixes = self.prefix_lengths.iter().rev().filter_map(|length| bucket.get(..*length));
        self.buckets.get(bucket).or_else(|| prefixes.find_map(|prefix| self.patterns.get(prefix)))
    }

    /// Admits a write to a table. Deletes, resolves and the queues of locks need only room for their overhead.
    fn admit_write(&self, body: &RequestBody) -> Result<QuotaAdmission, Failure> {
        let (address, write) = match body {
            RequestBody::Put(put) => (&put.address, TableWrite::of_put(put)),
            RequestBody::Update(update) => (&update.address, TableWrite::of_update(update)),
            _ => return Ok(QuotaAdmission::Immediate),
        };
        let Some(meter) = self.tables.get(address.table().as_str()) else { return Ok(QuotaAdmission::Immediate) };
        let mut overhead = Overhead::record_bytes(address) as u64;
        match write {
            TableWrite::Delete if !meter.has_room(overhead) => return Ok(QuotaAdmission::AfterRead(meter.clone())),
            TableWrite::Delete => {}
            TableWrite::Resolve => meter.require_room(overhead)?,
            // Renewing or releasing a lock rewrites its queue.
            TableWrite::Rewrite(value) if meter.has_lock_reserve() && is_lock_value(value) => {
                overhead += value.len() as u64;
            }
            TableWrite::Put(value) | TableWrite::Rewrite(value) => {
                meter.admit(RECORD_BYTES_MIN + (address.key().len() + address.sort().len() + value.len()) as u64)?;
            }
        }
        meter.add_overhead(Overhead::Unmeasured, overhead);
        Ok(QuotaAdmission::Immediate)
    }

    /// Admits an update of a restore, which runs the object store itself. Of its writes, only upload records and
    /// manifests name their bucket.
    fn admit_object_update(&self, body: &RequestBody) -> Result<(), Failure> {
        if let RequestBody::Update(UpdateRequest { address, change: Change::Put { value, .. }, .. }) = body
            && address.table().as_str() == OBJECTS_TABLE
            && let Some(meter) = str::from_utf8(address.key()).ok().and_then(|bucket| self.bucket_meter(bucket))
        {
            return meter.admit(added_bytes(address, value));
        }
        Ok(())
    }

    fn admit_request(&self, role: &Role) -> Result<(), Failure> {
        self.rate_meter(role).map_or(Ok(()), RateMeter::admit)
    }

    fn rate_meter(&self, role: &Role) -> Option<&RateMeter> {
        let Role::Client(principal) = role else { return None };
        self.principals.get(&**principal).map(Arc::as_ref)
    }

    /// Adopts the replies of the other members to queries that were sent at `sent`.
    fn merge_reports(&self, reports: Vec<Vec<QuotaStatus>>, sent: Instant) {
        let others = reports.len();
        let mut demands = BTreeMap::<String, u64>::new();
        let mut overheads = BTreeMap::<QuotaSubject, Vec<OverheadStatus>>::new();
        for QuotaStatus { subject, usage, overhead, age, local_demand, .. } in reports.into_iter().flatten() {
            if let QuotaSubject::Principal(name) = &subject {
                let demand = demands.entry(name.clone()).or_default();
                *demand = demand.saturating_add(local_demand);
            }
            let meter = self.storage_meter(&subject);
            overheads.entry(subject).or_default().push(overhead);
            // Counting from `sent` makes a measurement look older with each hop, so it never replaces a later one.
            if let (Some(meter), Some(bytes), Some(started)) = (meter, usage, sent.checked_sub(age)) {
                meter.record(bytes, overhead.measured, started);
            }
        }
        for meter in self.storage() {
            meter.set_remote_overhead(overheads.get(meter.subject()).map_or(&[], Vec::as_slice));
        }
        for (name, meter) in &self.principals {
            meter.set_share(demands.get(name).copied().unwrap_or_default(), others);
        }
    }
}

/// The quotas in effect on a node.
#[derive(Debug, Default)]
pub(crate) struct QuotaControl {
    current: RwLock<Arc<Meters>>,
    /// A number that changes after each change of `current`, and is 0 while there are no quotas.
    version: AtomicU64,
    pub(crate) held_deletes: HeldDeletes,
}

impl QuotaControl {
    /// Puts quotas into effect on all threads. Those that remain keep their usage.
    pub(crate) fn set_quotas(&self, quotas: &Quotas) {
        let old = self.meters();
        let mut new = Meters::default();
        for (subject, limit) in quotas.limits() {
            let storage = || {
                let kept = old.storage_meter(subject).cloned();
                let meter = kept.unwrap_or_else(|| Arc::new(StorageMeter::new(subject.clone(), limit)));
                meter.set_limit(limit);
                meter
            };
            match subject {
                QuotaSubject::Table(name) => drop(new.tables.insert(name.clone(), storage())),
                QuotaSubject::Bucket(name) => drop(new.buckets.insert(name.clone(), storage())),
                QuotaSubject::BucketPattern(prefix) => {
                    new.patterns.insert(prefix.clone(), storage());
                    new.prefix_lengths.insert(prefix.len());
                }
                QuotaSubject::DynamoDb(name) => drop(new.dynamodb.insert(name.clone(), storage())),
                QuotaSubject::Principal(name) => {
                    let kept = old.principals.get(name).filter(|meter| meter.limit == limit).cloned();
                    let meter = kept.unwrap_or_else(|| Arc::new(RateMeter::new(subject.clone(), limit)));
                    new.principals.insert(name.clone(), meter);
                }
            }
        }
        *self.current.write() = Arc::new(new);
        let version = quotas.limits().next().map_or(0, |_| NEXT_VERSION.fetch_add(1, Ordering::Relaxed));
        self.version.store(version, Ordering::Release);
    }

    /// Checks an authorized QUIC frame against all quotas.
    pub(crate) fn admit_frame(&self, role: &Role, frame: &Frame) -> Result<QuotaAdmission, Failure> {
        self.check(|meters| match frame.kind() {
            // A poll is counted when it ends, and only if it was not idle.
            Some(Kind::Changes) => {
                meters.rate_meter(role).map_or(Ok(()), RateMeter::require_token).map(|()| QuotaAdmission::Immediate)
            }
            Some(kind) if !matches!(role, Role::Node(_)) && matches!(kind.access_rule(), AccessRule::Table(_)) => {
                meters.admit_request(role)?;
                let mut request = Request::from(frame.clone());
                // The shard rejects a malformed request.
                if !kind.is_write() || request.decode().is_err() {
                    return Ok(QuotaAdmission::Immediate);
                }
                meters.admit_object_update(&request.body)?;
                meters.admit_write(&request.body)
            }
            _ => Ok(QuotaAdmission::Immediate),
        })
    }

    /// Counts one request to a front end toward the rate quota of `role`.
    pub(crate) fn admit_request(&self, role: &Role) -> Result<(), Failure> {
        self.with_meters(|meters| meters.admit_request(role)).unwrap_or(Ok(()))
    }

    /// Checks a front end's request to a shard against the storage quota of its table.
    pub(crate) fn admit_write(&self, body: &RequestBody) -> Result<QuotaAdmission, Failure> {
        self.check(|meters| meters.admit_write(body))
    }

    /// Returns the buckets and the patterns of buckets that have a quota.
    pub(crate) fn buckets(&self) -> Vec<QuotaSubject> {
        let meters = self.meters();
        meters.buckets.values().chain(meters.patterns.values()).map(|meter| meter.subject().clone()).collect()
    }

    pub(crate) fn storage_meter(&self, subject: &QuotaSubject) -> Option<Arc<StorageMeter>> {
        self.with_meters(|meters| meters.storage_meter(subject).cloned())?
    }

    pub(crate) fn bucket_meter(&self, bucket: &str) -> Option<Arc<StorageMeter>> {
        self.with_meters(|meters| meters.bucket_meter(bucket).cloned())?
    }

    pub(crate) fn dynamodb_meter(&self, table: &str) -> Option<Arc<StorageMeter>> {
        self.with_meters(|meters| meters.dynamodb.get(table).cloned())?
    }

    /// Returns every quota with its usage, ordered by subject.
    pub(crate) fn status(&self) -> Vec<QuotaStatus> {
        let meters = self.meters();
        let now = Instant::now();
        let rates = meters.principals.values().map(|meter| meter.status());
        meters.storage().map(|meter| meter.status(now)).chain(rates).collect()
    }

    fn check(&self, check: impl FnOnce(&Meters) -> Result<QuotaAdmission, Failure>) -> Result<QuotaAdmission, Failure> {
        self.with_meters(check).unwrap_or(Ok(QuotaAdmission::Immediate))
    }

    /// Calls `action` with this thread's copy of the meters, unless there are no quotas.
    fn with_meters<T>(&self, action: impl FnOnce(&Meters) -> T) -> Option<T> {
        let version = self.version.load(Ordering::Acquire);
        (version != 0).then(|| {
            CACHED_METERS.with_borrow_mut(|cached| {
                if cached.0 != version {
                    *cached = (version, self.meters());
                }
                action(&cached.1)
            })
        })
    }

    fn meters(&self) -> Arc<Meters> {
        self.current.read().clone()
    }
}

/// Returns a function that gives the maximum size of the streams of a DynamoDB table. They do not count toward its
/// storage quota, but may be only as large as that.
pub(crate) fn stream_limit(
    local: &LocalNode,
    disks: Arc<Disks>,
    quotas: Arc<QuotaControl>,
) -> impl Fn(&TableName) -> u64 + Send + Sync + use<> {
    let stream_bytes_max = local.config.storage.stream_bytes_max;
    move |table| {
        let disk = disks.data.last();
        let default = disk.used.map_or(u64::MAX, |used| used.saturating_add(disk.space.free) / STREAM_DISK_DIVISOR);
        let configured = stream_bytes_max.map_or(default, quorate_config::ByteSize::as_bytes);
        let quota = quotas.dynamodb_meter(table.as_str()).map(|meter| meter.status(Instant::now()).limit);
        configured.min(quota.unwrap_or(u64::MAX)).max(STREAM_BYTES_MIN)
    }
}

/// Keeps the meters up to date until the node stops. A member that does not reply cannot delay the refills.
pub(crate) async fn run(
    quotas: Arc<QuotaControl>,
    cluster: Arc<ClusterState>,
    peers: Arc<Peers>,
    store: NodeItemStore,
) {
    join3(run_refills(&quotas, &cluster), run_exchanges(&quotas, &peers), quotas.held_deletes.run(&store)).await;
}

async fn run_refills(quotas: &QuotaControl, cluster: &ClusterState) {
    let mut last = Instant::now();
    loop {
        sleep(if quotas.with_meters(|_| ()).is_some() { REFILL_INTERVAL } else { ROUND_INTERVAL }).await;
        let meters = quotas.meters();
        let now = Instant::now();
        if let Some(metadata) = cluster.metadata() {
            let purge_after = metadata.effective_settings().purge_after();
            meters.storage().for_each(|meter| meter.sample(now, purge_after));
        }
        meters.principals.values().for_each(|meter| meter.refill(now.duration_since(last)));
        last = now;
    }
}

async fn run_exchanges(quotas: &QuotaControl, peers: &Peers) {
    let mut last = Instant::now();
    loop {
        sleep(ROUND_INTERVAL).await;
        let now = Instant::now();
        let elapsed = now.duration_since(std::mem::replace(&mut last, now));
        if quotas.with_meters(|_| ()).is_none() {
            continue;
        }
        let meters = quotas.meters();
        meters.principals.values().for_each(|meter| meter.sample_demand(elapsed));
        let members: Vec<_> = peers.links().iter().filter(|(_, link)| link.is_up()).map(|(node, _)| *node).collect();
        let queries = members.into_iter().map(|node| peers.query(node, MemberQuery::Quotas));
        let replies = join_all(queries).await.into_iter().flatten();
        meters
            .merge_reports(replies.filter_map(|reply| decode_control(&reply.body, "quota usage").ok()).collect(), now);
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;

    fn quotas(subjects: &[&str]) -> Quotas {
        let set =
            |subject: &&str| Quotas::default().change(&subject.parse().unwrap(), Some(9), WallTime::from_millis(5));
        subjects.iter().map(set).fold(Quotas::default(), Quotas::join)
    }

    #[test]
    fn bucket_counts_toward_its_own_quota_or_else_the_longest_pattern() {
        let control = QuotaControl::default();
        let subject_of = |bucket| control.bucket_meter(bucket).map(|meter| meter.subject().to_string());
        control.set_quotas(&quotas(&["bucket:*", "bucket:data-*", "bucket:data-raw*", "bucket:data-raw-1"]));
        for (bucket, subject) in [
            ("data-raw-1", "bucket:data-raw-1"),
            ("data-raw-10", "bucket:data-raw*"),
            ("data-raw", "bucket:data-raw*"),
            ("data-reports", "bucket:data-*"),
            ("data", "bucket:*"),
        ] {
            assert_eq!(subject_of(bucket).as_deref(), Some(subject));
        }
        control.set_quotas(&quotas(&["bucket:data-*"]));
        assert_eq!(subject_of("data-raw-1").as_deref(), Some("bucket:data-*"));
        assert_eq!(subject_of("data"), None);
    }

    #[test]
    fn pattern_keeps_the_usage_that_another_member_has_reported() {
        let [measurer, other] = [(); 2].map(|()| QuotaControl::default());
        for control in [&measurer, &other] {
            control.set_quotas(&quotas(&["bucket:data", "bucket:data*"]));
        }
        measurer.bucket_meter("data-1").unwrap().record(7, 0, Instant::now());
        other.meters().merge_reports(vec![measurer.status()], Instant::now());
        other.set_quotas(&quotas(&["bucket:data", "bucket:data*", "bucket:data-*"]));
        let usages: Vec<_> = other.status().iter().map(|status| status.usage).collect();
        assert_eq!(usages, [None, Some(7), None]);
    }
}
