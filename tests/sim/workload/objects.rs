//! The object workload, which runs the production object store and object GC against the simulated cluster.
//!
//! Object clients put, read and delete objects, and GC sessions delete unreferenced chunks. Both are futures over a
//! [`SimItemStore`], which passes their requests to the simulation. Some tasks are abandoned midway, as if the client
//! had crashed. Others stall just before they write a manifest, until after their chunks were collected.
//!
//! The workload checks that every visible object has all of its chunks, and that they come from a single put. Only a
//! chunk or part list whose every copy was destroyed, with the loss accepted by an administrator, may be missing. It
//! also checks that at most one conditional write replaces each version of an object, and I21 (lifecycle rules spare
//! later writes). The late attempt of a retried put must not replace a later object.
//!
//! # Limitations
//!
//! Simulated nodes do not accept values as large as a full chunk, so every object has a single small chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{TryStreamExt as _, stream};
use quorate_model::item_store::Attempt;
use quorate_model::objects::gc_record::GcGracePeriods;
use quorate_model::objects::{
    BucketName, Deletion, Expiration, Invocation, LifecycleCursor, LifecycleRule, ObjectCondition, ObjectError,
    ObjectLabels, ObjectName, ObjectPath, ObjectStore, PartSelection, first_manifest_address, manifest_address,
};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Address, Consistency, Instant, WallTime};
use quorate_protocol::wire::{RangeRequest, UpdateRequest};

use super::item_store::{ItemRequest, RequestFailed, SimItemStore, item_index};
use super::sessions::SessionKind;
use crate::bugs::SimBug;
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::rng::SimRng;

/// Object GC grace periods scaled to a short simulation run, so that an idle writer is soon presumed dead.
const GC_GRACE_PERIODS: GcGracePeriods = GcGracePeriods {
    readers_ms: 15_000,
    read_lease_ms: 15_000,
    idle_writer_ms: 1_000,
    idle_multipart_ms: 3_000,
    in_flight_ms: 500,
    full_pass_ms: 500,
};
/// The probability that a client stalls before it writes a manifest, in parts per million.
const STALL_CHANCE: u32 = 30_000;
/// The longest such stall. Object GC can abandon and collect an upload in less time.
const STALL_MS_MAX: u64 = 10_000;
/// The duration of the object workload, in nanoseconds. It is long enough for abandoned uploads to be collected.
const OBJECT_LOAD_NS: u64 = 60_000_000_000;
/// The number of distinct object names in the simulated workload. Half of all actions target a few hot objects, which
/// are replaced constantly. The other objects rarely change, so a delayed write of an object's manifest stays visible.
const OBJECT_NAMES: u64 = 60;
const HOT_OBJECT_NAMES: u64 = 5;
/// The size of every simulated object. It is too large to be stored inline in a manifest.
pub(super) const OBJECT_BYTES: usize = 9 << 10;
/// The prefix of the objects to which the lifecycle rule applies.
const EXPIRING: &str = "expiring/";
/// The maximum pause between two tasks of a simulated object store client or garbage collector, in microseconds.
const PAUSE_US_MAX: u64 = 300_000;
/// The maximum number of attempts to read an object in the final audit. Running out of attempts is not a violation,
/// because another checker tests that items are readable.
const AUDIT_ATTEMPTS_MAX: usize = 5;

/// The observations of an object task that the workload checks.
#[derive(Debug, Default)]
pub(super) struct ObjectFindings {
    /// An object that the task wrote, and that a lifecycle rule then deleted although it did not match.
    wrongly_expired: Option<ObjectName>,
    /// An object that the task wrote, and that the late attempt of an earlier put then replaced.
    undone: Option<ObjectName>,
    /// The ETag that the task's conditional write has matched, once that write is acknowledged.
    matched_etag: Option<String>,
    /// Whether the current object read has requested an item of which every copy was destroyed.
    read_destroyed_item: bool,
}

impl SimItemStore {
    fn objects(&self) -> ObjectStore<Self> {
        ObjectStore::with_grace_periods(self.clone(), GC_GRACE_PERIODS)
    }
}

/// A running operation of the simulated object store workload. It yields the number of object chunks that it
/// garbage-collected, or a description of an invariant violation.
type ObjectTask = Pin<Box<dyn Future<Output = Result<u64, String>> + Send>>;

/// A simulated client or garbage collector of the S3-style object store, which runs one async task at a time.
struct ObjectSession {
    store: SimItemStore,
    task: Option<ObjectTask>,
    /// The number of requests after which the task is abandoned, to simulate a client crash.
    requests_left: u64,
    /// The time before which the task sends no request.
    stalled_until: u64,
}

/// An operation that a simulated client performs on an object.
#[derive(Debug, Clone, Copy)]
enum ObjectAction {
    Put,
    /// A put on the condition that the object is unchanged since a read.
    PutIfUnchanged,
    PutMultipart,
    /// A put that races with the expiration of the object that it replaces.
    PutDuringExpiration,
    /// A put between two attempts of another one.
    PutBeforeLateAttempt,
    Delete,
    Read,
}

/// The simulator's workload for testing the S3-style object store, made up of clients and garbage collectors.
pub(crate) struct ObjectWorkload {
    rng: SimRng,
    /// The state of each object client and garbage collector, by session index.
    sessions: BTreeMap<usize, ObjectSession>,
    /// The ETags that acknowledged conditional writes have matched. No two puts have the same ETag.
    matched_etags: BTreeSet<String>,
}

impl ObjectWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: SimRng::new(seed, "errands with objects"),
            sessions: BTreeMap::new(),
            matched_etags: BTreeSet::new(),
        }
    }

    /// Runs a simulated object store client or garbage collector until its task finishes or issues a request, and sends
    /// that request. Starts a new task if there is none.
    pub(crate) fn poll_session(&mut self, sim: &mut SimCluster, session_idx: usize) {
        if sim.workload.sessions[session_idx].busy || !matches!(sim.phase, RunPhase::Load | RunPhase::Check) {
            return;
        }
        if self.sessions.get(&session_idx).is_some_and(|session| sim.now < session.stalled_until) {
            return;
        }
        let mut session_state = match self.sessions.remove(&session_idx) {
            Some(session_state) => session_state,
            None => self.new_session(),
        };
        if session_state.task.is_none() {
            if sim.phase != RunPhase::Load || !is_object_load_active(sim) {
                return;
            }
            session_state.task = Some(self.choose_task(sim, session_idx, &session_state.store));
            session_state.requests_left = if self.rng.chance(200_000) { self.rng.between(1, 12) } else { u64::MAX };
        }
        session_state.store.set_time(Instant::from_nanos(sim.now), WallTime::from_millis(sim.wall_clock()));
        session_state.store.state().formats = sim.nodes[0].view.formats;
        let Some(task) = session_state.task.as_mut() else { return };
        let polled = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(result) = polled {
            self.check_matched_etag(sim, &session_state.store);
            if let Some(name) =
                session_state.store.state().findings.wrongly_expired.take().filter(|_| is_within_tolerance(sim))
            {
                sim.report_violation(Checker::AckedWrites, format!("a lifecycle rule deleted the new object {name}"));
            }
            // With a shorter window, the receipt can expire while the task is stalled.
            let keeps_receipts = is_within_tolerance(sim) && sim.options.receipt_window() >= HLC_AHEAD_MAX;
            if let Some(name) = session_state.store.state().findings.undone.take().filter(|_| keeps_receipts) {
                sim.report_violation(Checker::AckedWrites, format!("a late attempt replaced the new object {name}"));
            }
            session_state.task = None;
            session_state.store = session_state.store.for_next_task(self.rng.next_u64());
            match result {
                Ok(chunks) => sim.stats.gc_chunks += chunks,
                Err(message) => {
                    sim.report_violation(Checker::AckedWrites, message);
                }
            }
            let pause = self.rng.between(1, PAUSE_US_MAX) * 1_000;
            sim.events.push(sim.now + pause, SimEvent::SessionStep { session: session_idx });
            self.sessions.insert(session_idx, session_state);
            return;
        }
        let next = session_state.store.state().waiting.pop_front();
        let (id, mut request) = next.expect("a pending object task has a queued request");
        let writes_manifest = matches!(&request, ItemRequest::Update(update, _) if is_manifest(&update.address));
        if writes_manifest && self.rng.chance(STALL_CHANCE) {
            session_state.store.state().waiting.push_front((id, request));
            session_state.stalled_until = sim.now + self.rng.between(1, STALL_MS_MAX) * MS;
            sim.events.push(session_state.stalled_until, SimEvent::SessionStep { session: session_idx });
            self.sessions.insert(session_idx, session_state);
            return;
        }
        if let ItemRequest::Get(get) = &request {
            let item = item_index(sim, &get.address);
            session_state.store.state().findings.read_destroyed_item |= sim.oracle.items[item].destroyed;
        }
        adjust_request(sim, sim.workload.sessions[session_idx].kind, &mut request);
        session_state.store.send(sim, session_idx, id, request);
        session_state.requests_left -= 1;
        if session_state.requests_left == 0 {
            session_state.task = None;
            session_state.store = self.new_session().store;
        }
        self.sessions.insert(session_idx, session_state);
    }

    fn check_matched_etag(&mut self, sim: &mut SimCluster, store: &SimItemStore) {
        let Some(etag) = store.state().findings.matched_etag.take() else { return };
        if let Some(etag) = self.matched_etags.replace(etag)
            && is_within_tolerance(sim)
        {
            sim.report_violation(Checker::AckedWrites, format!("two conditional writes both replaced ETag {etag}"));
        }
    }

    fn new_session(&mut self) -> ObjectSession {
        let store = SimItemStore::new(self.rng.next_u64());
        ObjectSession { store, task: None, stalled_until: 0, requests_left: u64::MAX }
    }

    fn choose_task(&mut self, sim: &SimCluster, session_idx: usize, store: &SimItemStore) -> ObjectTask {
        if sim.workload.sessions[session_idx].kind == SessionKind::ObjectGc {
            return Box::pin(run_gc(store.objects()));
        }
        let action = self.rng.pick(&[
            ObjectAction::Put,
            ObjectAction::Put,
            ObjectAction::PutIfUnchanged,
            ObjectAction::PutIfUnchanged,
            ObjectAction::PutMultipart,
            ObjectAction::PutDuringExpiration,
            ObjectAction::PutBeforeLateAttempt,
            ObjectAction::Delete,
            ObjectAction::Read,
        ]);
        let names = self.rng.pick(&[HOT_OBJECT_NAMES, OBJECT_NAMES]);
        Box::pin(run_action(store.clone(), self.rng.below(names), action, self.rng.next_u64()))
    }

    /// Starts the final check of the object store, in which a new simulated client reads every object.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        self.sessions.clear();
        if sim.options.load.object_clients == 0 {
            return;
        }
        let session_idx = sim.workload.add_session(SessionKind::ObjectClient, 0);
        let mut session_state = self.new_session();
        session_state.task = Some(Box::pin(audit_objects(session_state.store.clone())));
        self.sessions.insert(session_idx, session_state);
        sim.events.push(sim.now + 1, SimEvent::SessionStep { session: session_idx });
    }

    /// Returns whether the final audit of all objects is still running.
    pub(crate) fn is_auditing(&self) -> bool {
        self.sessions.values().any(|session_state| session_state.task.is_some())
    }
}

/// Returns whether the simulated object store clients and garbage collectors may still start new tasks.
pub(crate) fn is_object_load_active(sim: &SimCluster) -> bool {
    sim.options.load.object_clients > 0 && sim.now < OBJECT_LOAD_NS
}

/// Gives a request the quorum that the oracle can validate, and injects the bugs of the object store.
pub(super) fn adjust_request(sim: &SimCluster, session_kind: SessionKind, request: &mut ItemRequest) {
    match request {
        // One copy of a chunk is enough for a reader, but the oracle can only validate majority reads.
        ItemRequest::Get(get) => get.consistency.required = Consistency::MAJORITY,
        ItemRequest::Range(range) if !range.first.table().is_linearizable() => {
            let RangeRequest { first, until, limit, .. } = range.clone();
            *range = RangeRequest { until, limit, ..RangeRequest::from(first) };
        }
        ItemRequest::Update(update, _) => match sim.options.bug {
            Some(SimBug::SkipRevisionBump) if session_kind == SessionKind::ObjectGc && is_manifest(&update.address) => {
                // No item has this revision, so the write only reads the manifest.
                update.condition = Condition::Revision(Revision::new(u64::MAX));
                // The fence of an absent manifest is repeated until it applies, so it goes to an unused name.
                if update.change == Change::Delete {
                    let unused = manifest_address(ObjectPath::new(&bucket(), &object_name(u64::MAX)));
                    *update = UpdateRequest::new(unused, update.write_id, Condition::None, Change::Delete);
                }
            }
            Some(SimBug::ExpireAnyRevision)
                if update.change == Change::Delete && update.address.sort().starts_with(EXPIRING.as_bytes()) =>
            {
                update.condition = Condition::Present;
            }
            _ => {}
        },
        _ => {}
    }
}

fn bucket() -> BucketName {
    BucketName::new("photos").expect("the bucket name is valid")
}

fn is_manifest(address: &Address) -> bool {
    let first = first_manifest_address(&bucket());
    address.table() == first.table() && address.sort() >= first.sort()
}

fn object_name(name: u64) -> ObjectName {
    ObjectName::new(&name.to_string()).expect("a number is a valid object name")
}

/// Returns a violation message if `error` indicates missing chunks or an invalid record. Other errors are expected
/// under faults.
fn check_error(name: impl fmt::Display, error: &ObjectError<RequestFailed>) -> Result<(), String> {
    match error {
        ObjectError::Incomplete { .. } | ObjectError::Record(_) => {
            Err(format!("object {name} exists but cannot be read: {error}"))
        }
        _ => Ok(()),
    }
}

async fn run_action(store: SimItemStore, name: u64, action: ObjectAction, content_id: u64) -> Result<u64, String> {
    let (objects, bucket, object) = (store.objects(), bucket(), object_name(name));
    objects.release_shared_uploads().await;
    let result = match action {
        ObjectAction::Put => put(&store, &object, ObjectCondition::None, content_id).await,
        ObjectAction::PutIfUnchanged => match objects.open(ObjectPath::new(&bucket, &object)).await {
            Ok(old) => put(&store, &object, ObjectCondition::ETag(old.info().etag.clone()), content_id).await,
            Err(_) => put(&store, &object, ObjectCondition::Absent, content_id).await,
        },
        ObjectAction::PutMultipart => put_multipart(&objects, ObjectPath::new(&bucket, &object), content_id).await,
        ObjectAction::PutDuringExpiration => put_during_expiration(&store, content_id).await,
        ObjectAction::PutBeforeLateAttempt => put_before_late_attempt(&store, content_id).await,
        ObjectAction::Delete => {
            objects.delete(ObjectPath::new(&bucket, &object), &ObjectCondition::None).await.map(drop)
        }
        ObjectAction::Read => match read(&store, name).await {
            Ok(verdict) => return verdict.map(|()| 0),
            Err(error) => Err(error),
        },
    };
    match result {
        Err(ObjectError::NoSuchBucket(_)) => drop(objects.create_bucket(&bucket).await),
        Err(error) => check_error(name, &error)?,
        Ok(()) => {}
    }
    Ok(0)
}

async fn put(
    store: &SimItemStore,
    name: &ObjectName,
    condition: ObjectCondition,
    content_id: u64,
) -> Result<(), ObjectError<RequestFailed>> {
    let etag = || Ok(content_id.to_string());
    // Half of the puts declare no size, and so write upload records of their own.
    store
        .objects()
        .with_body_size(content_id % 2 * OBJECT_BYTES as u64)
        .put(ObjectPath::new(&bucket(), name), &condition, ObjectLabels::default(), content(content_id), etag)
        .await?;
    if let ObjectCondition::ETag(etag) = condition {
        store.state().findings.matched_etag = Some(etag);
    }
    Ok(())
}

/// Puts an empty object, which the lifecycle rule expires, and replaces it during a pass with one that must stay.
async fn put_during_expiration(store: &SimItemStore, content_id: u64) -> Result<(), ObjectError<RequestFailed>> {
    let (objects, bucket, name) = (store.objects(), bucket(), ObjectName::new(&format!("{EXPIRING}{content_id}"))?);
    let rule = LifecycleRule {
        is_enabled: true,
        prefix: EXPIRING.to_owned(),
        smaller_than: Some(1),
        expiration: Some(Expiration::Date(WallTime::default())),
        ..LifecycleRule::default()
    };
    objects.configure_bucket(&bucket, |config| config.lifecycle = vec![rule.clone()]).await?;
    let put = |content: &'static str| {
        let (source, etag) = (stream::iter([Ok(Bytes::from(content))]), || Ok(String::new()));
        objects.put(ObjectPath::new(&bucket, &name), &ObjectCondition::None, ObjectLabels::default(), source, etag)
    };
    put("").await?;
    let (expired, replaced) = join(objects.lifecycle_step(&bucket, &mut LifecycleCursor::default()), put("new")).await;
    replaced?;
    if objects.delete(ObjectPath::new(&bucket, &name), &ObjectCondition::None).await? == Deletion::Absent {
        store.state().findings.wrongly_expired = Some(name);
    }
    expired.map(drop)
}

/// Runs the retry of a put, then another put, and only then the first attempt.
async fn put_before_late_attempt(store: &SimItemStore, content_id: u64) -> Result<(), ObjectError<RequestFailed>> {
    let bucket = bucket();
    let name = ObjectName::new(&format!("retried/{content_id}"))?;
    for (attempt, etag) in [(Some(Attempt::Repeat), "old"), (None, "new"), (Some(Attempt::First), "old")] {
        let invocation = attempt.map(|attempt| Invocation::new("key", name.as_str().as_bytes(), attempt));
        let objects = store.objects().with_invocation(invocation);
        let digest = || Ok(etag.to_owned());
        objects
            .put(
                ObjectPath::new(&bucket, &name),
                &ObjectCondition::None,
                ObjectLabels::default(),
                stream::empty(),
                digest,
            )
            .await?;
    }
    let current = ObjectCondition::ETag("new".to_owned());
    match store.objects().delete(ObjectPath::new(&bucket, &name), &current).await {
        Err(ObjectError::ConditionFailed(_)) => store.state().findings.undone = Some(name),
        result => return result.map(drop),
    }
    Ok(())
}

async fn put_multipart(
    objects: &ObjectStore<SimItemStore>,
    path: ObjectPath<'_>,
    content_id: u64,
) -> Result<(), ObjectError<RequestFailed>> {
    let upload = objects.create_upload(path, ObjectLabels::default(), None).await?;
    // The first upload of the part is not selected. Object GC deletes its chunks while the object exists.
    for attempt in [content_id ^ 1, content_id] {
        objects.put_part(path, upload, 1, content(attempt), || Ok(attempt.to_string())).await?;
    }
    let chosen = [PartSelection { number: 1, etag: Some(content_id.to_string()) }];
    let etag = |_: &[_]| Ok(content_id.to_string());
    let complete = || objects.complete(path, upload, &ObjectCondition::None, &chosen, etag);
    // Like an S3 client, repeat a completion whose outcome is unknown.
    match complete().await {
        Err(ObjectError::OutcomeUnknown(_)) => complete().await.map(drop),
        result => result.map(drop),
    }
}

/// Returns the object content for `content_id`. The ID also serves as the ETag, so readers can verify the content.
fn content(content_id: u64) -> impl futures_util::Stream<Item = io::Result<Bytes>> + Send + Unpin {
    stream::iter([Ok(Bytes::from(content_id.to_be_bytes().repeat(OBJECT_BYTES / 8)))])
}

/// Reads an object. The inner result is a violation message if the content does not match the ETag.
async fn read(store: &SimItemStore, name: u64) -> Result<Result<(), String>, ObjectError<RequestFailed>> {
    store.state().findings.read_destroyed_item = false;
    match read_and_verify(&store.objects(), name).await {
        Err(ObjectError::Incomplete { .. }) if store.state().findings.read_destroyed_item => Ok(Ok(())),
        result => result,
    }
}

async fn read_and_verify(
    objects: &ObjectStore<SimItemStore>,
    name: u64,
) -> Result<Result<(), String>, ObjectError<RequestFailed>> {
    let object = objects.open(ObjectPath::new(&bucket(), &object_name(name))).await?;
    let etag = object.info().etag.clone();
    let bytes: Vec<Bytes> = object.read(0..u64::MAX).try_collect().await?;
    let is_intact =
        etag.parse().is_ok_and(|content_id: u64| bytes.concat() == content_id.to_be_bytes().repeat(OBJECT_BYTES / 8));
    Ok(if is_intact { Ok(()) } else { Err(format!("object {name} does not match its ETag {etag}")) })
}

async fn run_gc(objects: ObjectStore<SimItemStore>) -> Result<u64, String> {
    match objects.collect_garbage(&bucket()).await {
        Ok(collected) => Ok(collected.chunks),
        Err(error) => check_error("under garbage collection", &error).map(|()| 0),
    }
}

async fn audit_objects(store: SimItemStore) -> Result<u64, String> {
    for name in 0..OBJECT_NAMES {
        for _ in 0..AUDIT_ATTEMPTS_MAX {
            match read(&store, name).await {
                Ok(verdict) => verdict?,
                Err(ObjectError::Store(_)) => continue,
                Err(error) => check_error(name, &error)?,
            }
            break;
        }
    }
    Ok(0)
}
