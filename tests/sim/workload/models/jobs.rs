//! A script that checks I42 (jobs outlive their first owner).
//!
//! It creates work for the production jobs in partitions whose first owner is node 0, and then impairs that node for
//! good. Every node runs the jobs, and sends all their requests to itself. The work must get done.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use quorate_dynamodb::sweeper::Sweeper;
use quorate_dynamodb::{Database, Operation, Session};
use quorate_model::item_store::ItemStore as _;
use quorate_model::jobs::JobOwners;
use quorate_model::objects::gc_record::GcGracePeriods;
use quorate_model::objects::{
    BucketName, BucketUsage, Expiration, LifecycleRule, ObjectCondition, ObjectJobEvent, ObjectJobHost, ObjectJobs,
    ObjectLabels, ObjectName, ObjectPath, ObjectStore, first_manifest_address,
};
use quorate_protocol::access::QuotaSubject;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, Instant, WallTime};
use quorate_protocol::view::View;
use quorate_shard::DiskLevel;
use serde_json::{Value, json};

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::node::{node_id, owners_of};
use crate::workload::dynamodb::client::create_table;
use crate::workload::dynamodb::frontend::Administrator;
use crate::workload::item_store::{SimItemStore, WakeFlag};
use crate::workload::objects::{OBJECT_BYTES, adjust_request};
use crate::workload::sessions::SessionKind;
use crate::{links, nemesis, process};

/// The factor by which the pauses of the jobs are shortened.
const SPEED: u32 = 40;
const ROUND: Duration = Duration::from_millis(250);
const GRACE_PERIODS: GcGracePeriods = GcGracePeriods { readers_ms: 500, ..GcGracePeriods::DEFAULT };
const WORK: [&str; 9] = ["gc", "deleted bucket", "lifecycle", "usage", "quota", "purge", "backfill", "ttl", "stream"];

/// The fault of the first owner. The others notice only `CutOff` and `Down`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Impairment {
    WrongClock,
    /// The node serves requests, but runs no job.
    Stuck,
    Full,
    CutOff,
    Down,
}

impl Impairment {
    fn of(seed: u64) -> Self {
        [Self::WrongClock, Self::Stuck, Self::Full, Self::CutOff, Self::Down][usize::try_from(seed % 5).unwrap_or(0)]
    }

    /// Starts or ends the fault. The end of the load restores disks and processes.
    fn set(self, sim: &mut SimCluster, is_on: bool) {
        match self {
            Self::WrongClock => sim.nodes[0].wall_offset_ms = if is_on { 3_600_000 } else { 0 },
            Self::Full if is_on => nemesis::set_disk_level(sim, 0, DiskLevel::Emergency),
            Self::Down if is_on => process::stop(sim, 0, "killed"),
            Self::CutOff => (1..sim.options.nodes).for_each(|other| {
                links::cut(sim, 0, other, is_on);
                links::cut(sim, other, 0, is_on);
            }),
            _ => {}
        }
        sim.exchange_clocks();
    }
}

/// The work of a run. Its tables and buckets have node 0 as their first owner.
#[derive(Debug)]
struct Work {
    /// A bucket without a quota, one with a quota, and a deleted one.
    buckets: [BucketName; 3],
    /// A table that needs passes, and a deleted one.
    tables: [String; 2],
    pending: Mutex<BTreeSet<&'static str>>,
}

impl Work {
    fn pending(&self) -> MutexGuard<'_, BTreeSet<&'static str>> {
        self.pending.lock()
    }

    fn finish_if(&self, is_done: bool, name: &str) {
        self.pending().retain(|pending| !is_done || *pending != name);
    }
}

/// The part of a node that the server provides to the jobs.
struct Host {
    view: Arc<View>,
    impairment: Impairment,
    has_standby: bool,
    work: Arc<Work>,
    usage: Mutex<BTreeMap<BucketName, BucketUsage>>,
}

impl ObjectJobHost for Host {
    fn rank(&self, owners: JobOwners) -> Option<usize> {
        let is_noticed = matches!(self.impairment, Impairment::CutOff | Impairment::Down);
        let rank = owners.rank(&self.view, |node| !is_noticed || ![node, self.view.me].contains(&node_id(0)));
        rank.filter(|rank| *rank == 0 || self.has_standby)
    }

    fn can_collect(&self) -> bool {
        self.impairment != Impairment::WrongClock || self.view.me != node_id(0)
    }

    fn quotas(&self) -> Vec<QuotaSubject> {
        vec![QuotaSubject::Bucket(self.work.buckets[1].to_string())]
    }

    fn quota_of(&self, bucket: &BucketName) -> Option<QuotaSubject> {
        (*bucket == self.work.buckets[1]).then(|| QuotaSubject::Bucket(bucket.to_string()))
    }

    fn is_quota_overdue(&self, subject: &QuotaSubject) -> Option<bool> {
        self.quotas().contains(subject).then(|| self.work.pending().contains("quota"))
    }

    fn usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>> {
        self.usage.lock()
    }

    fn record(&self, _: &str, event: ObjectJobEvent<'_>) {
        let is_deletion = matches!(event, ObjectJobEvent::Collected(_) | ObjectJobEvent::Expired(_));
        assert!(!is_deletion || self.can_collect(), "a node with a wrong clock has collected");
        match event {
            ObjectJobEvent::Collected(stats) => self.work.finish_if(stats.chunks > 0, "gc"),
            ObjectJobEvent::Expired(stats) => self.work.finish_if(stats.expired > 0, "lifecycle"),
            ObjectJobEvent::Measured { bytes, .. } => self.work.finish_if(bytes == OBJECT_BYTES as u64, "quota"),
            _ => {}
        }
    }
}

/// The processes of the script by session index, each with its store and its tasks.
#[derive(Default)]
pub(super) struct JobScript {
    processes: BTreeMap<usize, (SimItemStore, Vec<LocalBoxFuture<'static, ()>>)>,
    /// The timers for which a step was scheduled.
    timers: BTreeSet<(usize, Instant)>,
    work: Option<Arc<Work>>,
}

impl JobScript {
    pub(super) fn start(&mut self, sim: &mut SimCluster) {
        let order = ScanOrder::of(sim.layout());
        let is_first = |address: &Address| owners_of(sim.layout(), order.partition(address))[0] == 0;
        let names = || (0..).map(|number| format!("name{number}"));
        let mut buckets =
            names().flat_map(|name| BucketName::new(&name)).filter(|bucket| is_first(&first_manifest_address(bucket)));
        let entry = |name: &String| Address::new(DYNAMODB_CATALOG_TABLE.into(), name.clone().into(), Bytes::new());
        let mut tables = names().filter(|name| entry(name).is_ok_and(|address| is_first(&address)));
        let work = Arc::new(Work {
            buckets: std::array::from_fn(|_| buckets.next().expect("the names are endless")),
            tables: std::array::from_fn(|_| tables.next().expect("the names are endless")),
            pending: Mutex::new(WORK.into()),
        });
        // Only the first live owner reports the metrics of a bucket.
        work.finish_if(Impairment::of(sim.options.seed) == Impairment::Stuck, "usage");
        self.spawn(sim, 1, |store| create_work(store, work.clone()).boxed_local());
        self.work = Some(work);
    }

    pub(super) const fn is_running(&self) -> bool {
        self.work.is_some()
    }

    fn spawn(
        &mut self,
        sim: &mut SimCluster,
        node: u16,
        task: impl FnOnce(SimItemStore) -> LocalBoxFuture<'static, ()>,
    ) {
        let session = sim.workload.add_session(SessionKind::Gateway, node);
        let store = SimItemStore::new(sim.workload.rng.next_u64());
        store.state().scan_order = Some(ScanOrder::of(sim.layout()));
        self.processes.insert(session, (store.clone(), vec![task(store)]));
        sim.events.push(sim.now + 1_000 * MS, SimEvent::SessionStep { session });
    }

    /// Runs a process until it waits for a response or a timer.
    pub(super) fn step(&mut self, sim: &mut SimCluster, session: usize) {
        let (Some((store, tasks)), Some(work)) = (self.processes.get_mut(&session), self.work.clone()) else { return };
        // The server corrects a wrong clock by those of the other members.
        store.set_time(Instant::from_nanos(sim.now), WallTime::from_millis(sim.wall_clock()));
        let is_woken = WakeFlag::new();
        let waker = Waker::from(is_woken.clone());
        while is_woken.take() || !store.state().spawned.is_empty() {
            tasks.extend(store.state().spawned.drain(..).map(|task| -> LocalBoxFuture<'static, ()> { task }));
            tasks.retain_mut(|task| task.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
        }
        if let Some(timer) = store.next_timer()
            && self.timers.insert((session, timer))
        {
            sim.events.push(timer.as_nanos(), SimEvent::SessionStep { session });
        }
        let next = if sim.workload.sessions[session].busy { None } else { store.state().waiting.pop_front() };
        if let Some((id, mut request)) = next {
            adjust_request(sim, SessionKind::Gateway, &mut request);
            store.send(sim, session, id, request);
        }
        let impairment = Impairment::of(sim.options.seed);
        if tasks.is_empty() {
            self.processes.clear();
            impairment.set(sim, true);
            let first = u16::from(matches!(impairment, Impairment::Stuck | Impairment::Down));
            for node in first..sim.options.nodes {
                let view = sim.nodes[usize::from(node)].view.clone();
                let has_standby = sim.options.bug != Some(SimBug::NoStandby);
                let host = Host { view, impairment, has_standby, work: work.clone(), usage: Mutex::default() };
                self.spawn(sim, node, |store| run_jobs(store, Arc::new(host)).boxed_local());
            }
            self.spawn(sim, 1, |store| watch_work(store, work).boxed_local());
        } else if work.pending().is_empty() || sim.now > 50_000 * MS {
            if !work.pending().is_empty() {
                sim.report_violation(Checker::Liveness, format!("{impairment:?} stops the jobs {:?}", work.pending()));
            }
            impairment.set(sim, false);
            *self = Self::default();
        }
    }
}

async fn run_jobs(store: SimItemStore, host: Arc<Host>) {
    let objects = ObjectJobs::new(ObjectStore::with_grace_periods(store.clone(), GRACE_PERIODS), host.clone(), SPEED);
    let ranks = host.clone();
    let sweeper = Sweeper::new(Database::new("us-east-1", "000000000000"), &store);
    let mut sweeper = sweeper.with_speed(SPEED).without_write_wait().with_rank(move |owners| ranks.rank(owners));
    loop {
        drop(objects.run_round());
        host.work.finish_if(sweeper.run_round().await.purged_items > 0, "purge");
        let is_measured = host.work.buckets[..2].iter().all(|bucket| host.usage().contains_key(bucket));
        host.work.finish_if(is_measured, "usage");
        store.sleep(ROUND).await;
    }
}

/// Returns the response to a request of the DynamoDB API, or null if it fails.
async fn call(store: &SimItemStore, operation: Operation, request: Value) -> Value {
    let database = Database::new("us-east-1", "000000000000");
    let session =
        Session { database: &database, store: store.clone(), node_store: store, requester: &Administrator(None) };
    let response = session.call(operation, request.to_string().as_bytes()).await;
    response.map_or(Value::Null, |body| serde_json::from_slice(&body).expect("a response is JSON"))
}

async fn create_work(store: SimItemStore, work: Arc<Work>) {
    let objects = ObjectStore::with_grace_periods(store.clone(), GRACE_PERIODS);
    let name = ObjectName::new("a").expect("the name is valid");
    let [expiring, _, deleted] = &work.buckets;
    for bucket in &work.buckets {
        objects.create_bucket(bucket).await.expect("there are no faults yet");
    }
    for bucket in &work.buckets[..2] {
        let content = stream::iter([Ok(Bytes::from(store.random_id().to_be_bytes()[..8].repeat(OBJECT_BYTES / 8)))]);
        let etag = || Ok(String::new());
        let put =
            objects.put(ObjectPath::new(bucket, &name), &ObjectCondition::None, ObjectLabels::default(), content, etag);
        put.await.expect("there are no faults yet");
    }
    objects.delete_bucket(deleted).await.expect("there are no faults yet");
    // The rule deletes the object, and object GC then deletes its chunk.
    let expiration = Some(Expiration::Date(WallTime::default()));
    let rule = LifecycleRule { is_enabled: true, expiration, ..LifecycleRule::default() };
    let configured = objects.configure_bucket(expiring, |config| config.lifecycle = vec![rule.clone()]).await;
    configured.expect("there are no faults yet");

    let [table, dropped] = &work.tables;
    let expired = (store.now().as_millis() / 1_000 - 1).to_string();
    let item = |s: &str| json!({"p": {"S": "a"}, "s": {"N": s}});
    let keys = json!([{"AttributeName": "s", "KeyType": "HASH"}]);
    let index = json!({"Create": {"IndexName": "by-s", "KeySchema": keys, "Projection": {"ProjectionType": "ALL"}}});
    let attributes = json!([{"AttributeName": "s", "AttributeType": "N"}]);
    let add_index = json!({"AttributeDefinitions": attributes, "GlobalSecondaryIndexUpdates": [index]});
    let stream = json!({"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"});
    let ttl = json!({"Enabled": true, "AttributeName": "s"});
    let change = |mut request: Value| {
        request["TableName"] = json!(table);
        request
    };
    for (operation, request) in [
        (Operation::CreateTable, create_table(dropped)),
        (Operation::PutItem, json!({"TableName": dropped, "Item": item("1")})),
        (Operation::DeleteTable, json!({"TableName": dropped})),
        (Operation::CreateTable, create_table(table)),
        (Operation::PutItem, change(json!({"Item": item("1")}))),
        (Operation::PutItem, change(json!({"Item": item(&expired)}))),
        (Operation::UpdateTimeToLive, change(json!({"TimeToLiveSpecification": ttl}))),
        (Operation::UpdateTable, change(json!({"StreamSpecification": stream}))),
        (Operation::UpdateTable, change(json!({"StreamSpecification": {"StreamEnabled": false}}))),
        (Operation::UpdateTable, change(add_index)),
    ] {
        assert!(!call(&store, operation, request).await.is_null(), "{operation:?} has failed");
    }
}

/// Observes the work whose end the jobs do not report.
async fn watch_work(store: SimItemStore, work: Arc<Work>) {
    let request = || json!({"TableName": work.tables[0]});
    loop {
        let (buckets, listed) = ObjectStore::new(store.clone()).gc_buckets().await;
        work.finish_if(listed.is_ok() && !buckets.contains(&work.buckets[2]), "deleted bucket");
        let table = call(&store, Operation::DescribeTable, request()).await["Table"].take();
        work.finish_if(table["GlobalSecondaryIndexes"][0]["IndexStatus"] == "ACTIVE", "backfill");
        let stream = call(&store, Operation::DescribeStream, json!({"StreamArn": table["LatestStreamArn"]})).await;
        work.finish_if(stream["StreamDescription"]["StreamStatus"] == "DISABLED", "stream");
        work.finish_if(call(&store, Operation::Scan, request()).await["Count"] == 1, "ttl");
        store.sleep(ROUND * 4).await;
    }
}
