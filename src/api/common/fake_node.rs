//! An in-memory node with real messages, contexts, siblings and checksums, but no replication or disk.

#![expect(missing_docs, clippy::must_use_candidate, clippy::new_without_default, reason = "test support")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hmac;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_config::memory_plan::MemoryPlan;
use quorate_model::item_store::Attempt;
use quorate_model::jobs::JobOwners;
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_model::registers::test_util::{evaluate, scan_page};
use quorate_pki::Role;
use quorate_protocol::access::{
    AccessLevel, AccessPolicy, AccessSecret, GrantIndex, QuotaSubject, Resource, SigningCredential,
};
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::register::{ReceiptKey, RegisterState};
use quorate_protocol::replica::{ScanOrder, stripe_position};
use quorate_protocol::ring::{KeyHash, LayoutId, Member, RingParameters, Roster};
use quorate_protocol::types::{
    ActorId, Address, ClusterId, Consistency, Expiry, Hlc, Instant, NodeId, Strictness, WallTime,
};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, Lifetime, Siblings, Version, WriteOrigin, checksum,
};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    Body, ChangesReply, ChangesRequest, ClusterSpec, EncodedItems, EncodedPage, Failure, FailureCode, FeedMembers,
    Frame, GetReply, GetRequest, Header, Kind, LogEntry, LogPosition, LogStart, LogStatus, LogTime, LoggedState,
    PutReply, PutRequest, RangeRequest, Reply, RequestBody, ScanRequest, StoredCopies, StoredCopy, UpdateRequest,
    WriteMode, encode_control,
};
use tokio::sync::{Notify, oneshot};

use crate::access::SessionCache;
use crate::audit::AuditEvent;
use crate::sigv4::{ALGORITHM, hex_digest};
use crate::{
    AuditSink, Authenticator, Authorizer, BufferKind, ClientIdentity, ClusterView, HttpCounters, JobHost,
    ListenerResources, NodeClock, NodeMemory, PendingReply, QuotaMeters, RequestSink, RequestSubmitter, ShardRequest,
};

/// An override for the fake node's next reply.
#[derive(Debug, Clone)]
pub enum ScriptedReply {
    /// Replies with the given frame, or refuses to admit the request.
    Reply(Result<Frame, Failure>),
    /// Executes the request, but reports a timeout.
    Lost,
    /// Fails this and all later requests.
    Unavailable(FailureCode),
    /// Replies normally, and then executes this write of another client.
    Overtaken(UpdateRequest),
    /// Fails the next request with the first code, and all later ones with the second.
    FailThen(FailureCode, FailureCode),
    /// Fails the next two requests with these codes.
    FailTwice(FailureCode, FailureCode),
    /// Never replies.
    Hang,
    /// Replies normally after a delay.
    Delay(Duration),
    /// Replies normally, but with one bit of a value flipped.
    Corrupt,
}

/// The options of a request that the fake node received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    pub quorum: u8,
    pub strictness: Strictness,
    pub mode: Option<WriteMode>,
    pub timeout: Duration,
}

#[derive(Debug, Default)]
struct State {
    items: BTreeMap<Address, Siblings>,
    script: Option<ScriptedReply>,
    requests: Vec<RecordedRequest>,
    clients: Vec<ClientIdentity>,
    last_attempt: Option<Attempt>,
    last_receipt_key: ReceiptKey,
    minted: u64,
    queued: usize,
    is_revoked: bool,
    /// The policy that has replaced the one key and its grants.
    policy: Option<Arc<AccessPolicy>>,
    /// The secret that has replaced [`SECRET`].
    secret: Option<&'static str>,
    /// The number of requests that the rate quota still admits, if there is one.
    quota: Option<u32>,
    audit_events: Vec<AuditEvent>,
    time: Option<WallTime>,
    /// The written items, in order. It serves as the only feed log of every member.
    feed_log: Vec<Address>,
    /// The number of rows of `feed_log` that count as trimmed.
    feed_trimmed: usize,
}

/// An in-memory `Backend`. Clones share their state.
#[derive(Debug, Clone)]
pub struct FakeBackend {
    view: Option<Arc<View>>,
    state: Arc<Mutex<State>>,
    counters: Arc<HttpCounters>,
    sessions: Arc<SessionCache>,
    bucket_usage: Arc<Mutex<BTreeMap<BucketName, BucketUsage>>>,
    memory: NodeMemory,
    started: std::time::Instant,
    /// Wakes the polls of the feed log.
    written: Arc<Notify>,
}

pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// The only valid bearer token and access key ID, of the principal `shop`. Every principal starts with every grant.
pub const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// The secret of the access key.
pub const SECRET: &str = "secret";
const ACTOR: ActorId = ActorId::new(0xac);
/// 2025-07-20T08:26:40Z
const NOW: WallTime = WallTime::from_millis(1_753_000_000_000);

pub fn node(number: u128) -> NodeId {
    NodeId::new(number)
}

fn view(members: u16) -> View {
    let member = |number: u16| Member {
        id: node(u128::from(number)),
        name: format!("n{number}"),
        zone: String::new(),
        weight: 1,
        address: ([127, 0, 0, 1], 7400 + number).into(),
    };
    let roster = Roster::new((1..=members).map(member).collect()).unwrap();
    let parameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 7 };
    let creation = ClusterSpec::initial(ClusterId::new(9), roster, parameters, [5; 16]).unwrap();
    let mut view = View::from_spec(node(1), &creation, 2, 2).unwrap();
    view.formats = ClusterFormats::at(FormatLevel::LATEST);
    view
}

impl FakeBackend {
    pub fn new() -> Self {
        Self::with_members(3)
    }

    pub fn uninitialized() -> Self {
        Self {
            view: None,
            state: Arc::default(),
            counters: Arc::default(),
            sessions: Arc::default(),
            bucket_usage: Arc::default(),
            memory: NodeMemory::new(MemoryPlan::largest()),
            written: Arc::default(),
            started: std::time::Instant::now(),
        }
    }

    /// Lowers the maximum of one memory budget.
    #[must_use]
    pub fn with_budget(self, kind: BufferKind, bytes: usize) -> Self {
        let mut plan = self.memory.plan().clone();
        plan.pools.iter_mut().flat_map(|pool| &mut pool.budgets).find(|budget| budget.0 == kind).unwrap().1 = bytes;
        Self { memory: NodeMemory::new(plan), ..self }
    }

    /// Returns a node that knows this many members.
    pub fn with_members(members: u16) -> Self {
        Self { view: Some(Arc::new(view(members))), ..Self::uninitialized() }
    }

    pub fn script(&self, script: ScriptedReply) {
        self.state.lock().script = Some(script);
    }

    pub fn fail(&self, code: FailureCode, text: &str, stored: Vec<StoredCopy>) {
        let failure = Failure { stored, ..Failure::new(code, text) };
        self.script(ScriptedReply::Reply(Ok(error_frame(&failure))));
    }

    pub fn set_secret(&self, secret: &'static str) {
        self.state.lock().secret = Some(secret);
    }

    /// Returns whether a scripted reply is still unused.
    pub fn is_scripted(&self) -> bool {
        self.state.lock().script.is_some()
    }

    pub fn last_request(&self) -> RecordedRequest {
        self.state.lock().requests.last().expect("no request was sent").clone()
    }

    /// Returns the client that sent the latest request.
    pub fn last_client(&self) -> ClientIdentity {
        self.state.lock().clients.last().expect("no request was sent").clone()
    }

    pub fn last_attempt(&self) -> Attempt {
        self.state.lock().last_attempt.expect("no request was sent")
    }

    pub fn request_count(&self) -> usize {
        self.state.lock().requests.len()
    }

    /// Returns the number of requests that were submitted, including the scripted ones.
    pub fn submitted(&self) -> usize {
        self.state.lock().clients.len()
    }

    /// Returns the number of requests that were willing to wait for admission.
    pub fn queued(&self) -> usize {
        self.state.lock().queued
    }

    pub fn revoke_grants(&self) {
        self.state.lock().is_revoked = true;
    }

    /// Makes the rate quota of all principals admit only this many more requests.
    pub fn set_quota(&self, requests: u32) {
        self.state.lock().quota = Some(requests);
    }

    /// Trims all rows of the feed logs, which expires the cursors that have not passed them.
    pub fn trim_feed(&self) {
        let mut state = self.state.lock();
        state.feed_trimmed = state.feed_log.len();
    }

    pub fn audit_events(&self) -> Vec<AuditEvent> {
        self.state.lock().audit_events.clone()
    }

    /// Stops the corrected clock at `time`.
    pub fn set_time(&self, time: WallTime) {
        self.state.lock().time = Some(time);
    }

    /// Returns a copy of all items.
    pub fn items(&self) -> BTreeMap<Address, Siblings> {
        self.state.lock().items.clone()
    }

    /// Replaces all items.
    pub fn set_items(&self, items: BTreeMap<Address, Siblings>) {
        self.state.lock().items = items;
    }

    /// Returns the value of the first live version at `address`.
    pub fn value(&self, address: &Address) -> Option<Bytes> {
        let state = self.state.lock();
        state
            .items
            .get(address)
            .and_then(|item| item.visible(wall_clock()).live.first().map(|version| version.value.clone()))
    }

    async fn reply(
        self,
        script: Option<ScriptedReply>,
        kind: Kind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Frame, Failure> {
        match script {
            None if kind == Kind::Changes => {
                let request = ChangesRequest::decode(body.clone()).unwrap();
                drop(tokio::time::timeout(request.wait(), self.wait_for_changes(&request)).await);
                self.execute(kind, body, timeout)
            }
            None => self.execute(kind, body, timeout),
            Some(ScriptedReply::Reply(result)) => result,
            Some(ScriptedReply::Lost) => {
                self.execute(kind, body, timeout).and(Err(Failure::new(FailureCode::TimedOut, "lost")))
            }
            Some(ScriptedReply::Unavailable(code)) => Err(Failure::new(code, "no majority")),
            Some(ScriptedReply::FailThen(first, later)) => {
                self.script(ScriptedReply::Unavailable(later));
                Err(Failure::new(first, "first failure"))
            }
            Some(ScriptedReply::FailTwice(first, second)) => {
                self.fail(second, "second failure", Vec::new());
                Err(Failure::new(first, "first failure"))
            }
            Some(ScriptedReply::Overtaken(write)) => {
                let reply = self.execute(kind, body, timeout);
                self.execute(Kind::Update, write.to_body(), timeout).and(reply)
            }
            Some(ScriptedReply::Hang) => std::future::pending().await,
            Some(ScriptedReply::Delay(delay)) => {
                tokio::time::sleep(delay).await;
                self.execute(kind, body, timeout)
            }
            Some(ScriptedReply::Corrupt) => {
                let frame = self.execute(kind, body, timeout)?;
                let mut body = frame.body.to_vec();
                *body.last_mut().unwrap() ^= 1;
                Ok(Frame::new(frame.header, body.into()))
            }
        }
    }

    /// Waits until a poll has a reason to return.
    async fn wait_for_changes(&self, request: &ChangesRequest) {
        while let Some(view) = &self.view {
            let written = self.written.notified();
            let reply = changes(&self.state.lock(), view, request, self.instant());
            if request.start == LogStart::End || reply.status != LogStatus::Open || !reply.entries.is_empty() {
                return;
            }
            written.await;
        }
    }

    fn execute(&self, kind: Kind, body: Bytes, timeout: Duration) -> Result<Frame, Failure> {
        let Some(view) = &self.view else {
            return Err(Failure::uninitialized());
        };
        let mut state = self.state.lock();
        let bad = |text: String| Failure::new(FailureCode::BadInput, text);
        let mut out = Vec::new();
        let reply = match kind {
            Kind::Get => {
                let request = GetRequest::decode(body).map_err(|error| bad(error.to_string()))?;
                let Consistency { required: quorum, strictness } = request.consistency;
                state.requests.push(RecordedRequest { quorum, strictness, mode: None, timeout });
                check_quorum("read quorum r", quorum)?;
                let item = state.items.get(&request.address).cloned().unwrap_or_default();
                let visible = item.visible(wall_clock());
                let token = visible.context.to_token(&request.address, &view.token_keys);
                match request.address.table().is_linearizable() {
                    true => RegisterState::of(&item, Hlc::ZERO).read().encode(&mut out),
                    false => GetReply { token, versions: visible.live, horizon: Hlc::ZERO }.encode(&mut out),
                }
                Kind::GetReply
            }
            Kind::Put => {
                let request = PutRequest::decode(body).map_err(|error| bad(error.to_string()))?;
                put(&mut state, view, &request, timeout)?.encode(&mut out);
                state.feed_log.push(request.address);
                self.written.notify_waiters();
                Kind::PutReply
            }
            Kind::Update => {
                let mut request = UpdateRequest::decode(body).map_err(|error| bad(error.to_string()))?;
                request.receipt_key = state.last_receipt_key;
                let is_repeat = state.last_attempt == Some(Attempt::Repeat);
                let item = state.items.entry(request.address.clone()).or_default();
                evaluate(item, &request, is_repeat, wall_clock())
                    .map_err(|code| Failure::new(code, "write ID"))?
                    .encode(&mut out);
                state.feed_log.push(request.address);
                self.written.notify_waiters();
                Kind::UpdateReply
            }
            Kind::Range => {
                let request = RangeRequest::decode(body).map_err(|error| bad(error.to_string()))?;
                range(&state, ScanOrder::of(&view.layout), &request).encode(&mut out);
                Kind::RangeReply
            }
            Kind::Scan => {
                let request = ScanRequest::decode(body).map_err(|error| bad(error.to_string()))?;
                scan_page(&state.items, ScanOrder::of(&view.layout), &request).encode(&mut out);
                Kind::ScanReply
            }
            Kind::Changes => {
                changes(&state, view, &ChangesRequest::decode(body).unwrap(), self.instant()).encode(&mut out);
                Kind::ChangesReply
            }
            other => return Err(Failure::new(FailureCode::Unsupported, format!("{other:?}"))),
        };
        Ok(Frame::new(Header::new(reply, 0, 0, view.layout.id()), out.into()))
    }
}

/// Lists a whole range in one page, and leaves each item to a separate get.
fn range(state: &State, order: ScanOrder, request: &RangeRequest) -> EncodedPage {
    let RangeRequest { first, until, .. } = request;
    assert!(!request.reverse, "not supported: {request:?}");
    let mut items = EncodedItems::default();
    let mut last_group = None;
    let hash = |address| KeyHash::of(address, order.hash_seed);
    for address in state.items.keys().filter(|address| address.table() == first.table()) {
        let name = match request.stripe_from {
            Some(_) if hash(address) == hash(first) => stripe_position(address.key(), address.sort()),
            None if address.key() == first.key() => address.sort().clone(),
            _ => continue,
        };
        let group = request.grouping.as_ref().and_then(|grouping| grouping.prefix_of(&name)).map(<[u8]>::to_vec);
        let is_skipped = (request.after_first && address == first) || (group.is_some() && group == last_group);
        if name >= request.lower_bound() && !is_skipped && (until.is_empty() || name < until) {
            last_group = group;
            items.push(&name, None);
        }
    }
    EncodedPage { end: true, last_sort_key: Bytes::new(), items }
}

/// Returns the rest of the feed log in one page. A write is complete when it is logged, so the key alone is enough.
fn changes(state: &State, view: &View, request: &ChangesRequest, now: Instant) -> ChangesReply {
    let now = LogTime::default().after(now.since(Instant::default()));
    let first = match request.start {
        LogStart::Beginning => 0,
        LogStart::End => state.feed_log.len(),
        LogStart::After(position) => usize::try_from(position.sequence).unwrap(),
    };
    let rows = state.feed_log.get(first..).filter(|_| first >= state.feed_trimmed);
    let matches = |item: &&Address| *item.table() == request.table && item.key().starts_with(&request.prefix);
    let entry = |item: &Address| LogEntry {
        key: item.key().clone(),
        sort: item.sort().clone(),
        time: now,
        state: LoggedState::Unknown,
    };
    ChangesReply {
        status: if rows.is_some() { LogStatus::Open } else { LogStatus::Lost },
        is_sole_owner: false,
        shards: 1,
        position: LogPosition { boot: 1, sequence: state.feed_log.len() as u64 },
        complete_until: now,
        now,
        entries: rows.unwrap_or_default().iter().filter(matches).map(entry).collect(),
        members: Some(FeedMembers::of(&view.registry)).filter(|members| members.digest() != request.members_digest),
    }
}

fn error_frame(failure: &Failure) -> Frame {
    Frame::new(Header::new(Kind::Error, 0, 0, LayoutId::default()), encode_control(failure))
}

fn put(state: &mut State, view: &View, request: &PutRequest, timeout: Duration) -> Result<PutReply, Failure> {
    let bad = |text: String| Failure::new(FailureCode::BadInput, text);
    let Consistency { required: quorum, strictness } = request.consistency;
    let mode = Some(request.mode);
    state.requests.push(RecordedRequest { quorum, strictness, mode, timeout });
    let w = check_quorum("write quorum w", quorum)?;
    let tombstone = request.mode.is_delete();
    assert_eq!(request.checksum, checksum(&request.address, request.write_id, tombstone, &request.value));
    state.minted += 1;
    let dot = Dot::new(ACTOR, state.minted);
    let item = state.items.entry(request.address.clone()).or_default();
    let seen = match (request.mode, request.token.is_empty()) {
        (WriteMode::DeleteCurrent | WriteMode::Replace, _) => CausalContext::of(item),
        (_, true) => CausalContext::default(),
        (_, false) => CausalContext::from_token(&request.token, &request.address, &view.token_keys)
            .map_err(|error| bad(error.to_string()))?,
    };
    let expires_at = if request.expires_at == Expiry::EXPLICIT_NEVER {
        Expiry::NEVER
    } else {
        request.expires_at.resolve(wall_clock())
    };
    let origin = WriteOrigin::new(request.write_id, request.checksum);
    let version = Version::new(dot, item.hlc().tick(NOW), origin, request.value.clone());
    let version = Version { tombstone, lifetime: Lifetime::until(expires_at), ..version };
    item.put(&seen, version, ConflictPolicy::Siblings);
    let copy = |number: u8| StoredCopy { node: node(u128::from(number)), primary: true, fsynced: number == 1 };
    Ok(PutReply {
        dot,
        write_id: request.write_id,
        versions: u16::try_from(item.visible(wall_clock()).live.len()).unwrap(),
        token: seen.after_write(dot, item).to_token(&request.address, &view.token_keys),
        stored: StoredCopies { copies: (1..=w).map(copy).collect() },
    })
}

impl RequestSubmitter for FakeBackend {
    fn shard_count(&self) -> usize {
        1
    }

    fn round_trip_max(&self) -> Duration {
        Duration::ZERO
    }

    fn submit(&self, request: &ShardRequest<'_>) -> Result<PendingReply, Failure> {
        let mut state = self.state.lock();
        state.clients.push(request.client.clone());
        state.last_attempt = Some(request.attempt);
        if let RequestBody::Update(update) = &request.body {
            state.last_receipt_key = update.receipt_key;
        }
        let script = match (&state.script, &request.body) {
            // The fake has no guesses, so a script for a record update begins with its read.
            (_, RequestBody::Get(get)) if request.kind == Kind::Guess && !get.address.table().is_linearizable() => None,
            (Some(ScriptedReply::Unavailable(code)), _) => Some(ScriptedReply::Unavailable(*code)),
            _ => state.script.take(),
        };
        if let Some(ScriptedReply::Reply(Err(failure))) = script {
            return Err(failure);
        }
        let (sender, receiver) = oneshot::channel();
        let reply = self.clone().reply(script, request.kind, request.body.to_body(), request.timeout);
        tokio::spawn(async {
            let frame = reply.await.unwrap_or_else(|failure| error_frame(&failure));
            sender.send(Reply::from(frame.to_bytes()).into())
        });
        Ok(PendingReply::new(request, receiver, None))
    }

    fn submit_queued<'a>(&'a self, request: &'a ShardRequest<'_>) -> BoxFuture<'a, Result<PendingReply, Failure>> {
        self.state.lock().queued += 1;
        Box::pin(async { self.submit(request) })
    }
}

impl ClusterView for FakeBackend {
    fn node(&self) -> NodeId {
        node(1)
    }

    fn view(&self) -> Option<Arc<View>> {
        self.view.clone()
    }

    fn value_bytes_max(&self) -> usize {
        VALUE_BYTES_MAX
    }
}

impl NodeClock for FakeBackend {
    fn now(&self) -> WallTime {
        self.state.lock().time.unwrap_or_else(wall_clock)
    }

    fn is_clock_confirmed(&self) -> bool {
        self.state.lock().time.is_none()
    }

    fn agreed_time(&self) -> Option<WallTime> {
        Some(self.now())
    }

    fn instant(&self) -> Instant {
        Instant::default().after(self.started.elapsed())
    }
}

impl FakeBackend {
    /// Merges `change` into the node's access policy, which from then on decides about access keys and grants.
    pub fn change_policy(&self, change: AccessPolicy) {
        let policy = AccessPolicy::clone(&self.policy().unwrap_or_default()).join(change);
        self.state.lock().policy = Some(Arc::new(policy));
    }

    pub fn policy(&self) -> Option<Arc<AccessPolicy>> {
        self.state.lock().policy.clone()
    }

    /// Returns a handle of the same node whose view has been edited.
    #[must_use]
    pub fn with_view(&self, edit: impl FnOnce(&mut View)) -> Self {
        let mut view = View::clone(self.view.as_ref().unwrap());
        edit(&mut view);
        Self { view: Some(Arc::new(view)), ..self.clone() }
    }

    fn is_granted(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Option<bool> {
        let Role::Client(name) = principal else { return None };
        Some(GrantIndex::new(&*self.policy()?).allowed(name, resource, level))
    }
}

impl Authenticator for FakeBackend {
    fn authenticate(&self, token: &str) -> Result<Role, Failure> {
        let principal = Role::client("shop").ok().filter(|_| token == TOKEN);
        principal.ok_or_else(|| Failure::new(FailureCode::NotAllowed, "unknown token"))
    }

    fn access_key(&self, id: &str) -> Result<SigningCredential, Failure> {
        if let Some(policy) = self.policy() {
            return policy.access_key(id, self.now()).ok_or_else(|| self.deny("unknown key".to_owned()));
        }
        self.authenticate(id)?;
        let secret = AccessSecret::new(self.state.lock().secret.unwrap_or(SECRET).to_owned());
        Ok(SigningCredential { id: id.into(), principal: "shop".parse().unwrap(), secret, expires: None })
    }

    fn session_parent(&self, id: &str) -> Result<SigningCredential, Failure> {
        let Some(policy) = self.policy() else { return self.access_key(id) };
        policy.session_parent(id, self.now()).ok_or_else(|| self.deny("unknown parent".to_owned()))
    }

    fn check_policy(&self, lookup: &mut dyn FnMut(&AccessPolicy) -> Result<(), String>) -> Result<(), Failure> {
        lookup(&self.policy().unwrap_or_default()).map_err(|reason| self.deny(reason))
    }

    fn sessions(&self) -> &SessionCache {
        &self.sessions
    }
}

impl Authorizer for FakeBackend {
    fn require_policy(&self) -> Result<(), Failure> {
        Ok(())
    }

    fn authorize(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure> {
        let is_allowed = self.is_granted(principal, resource, level).unwrap_or_else(|| !self.state.lock().is_revoked);
        if is_allowed { Ok(()) } else { Err(self.deny("no grant".to_owned())) }
    }

    fn may_read(&self, principal: &Role, resource: Resource<'_>) -> bool {
        let is_photos = resource.bucket_name().is_some_and(|name| name.starts_with("photos"));
        self.is_granted(principal, resource, AccessLevel::Read).unwrap_or(is_photos)
    }

    fn deny(&self, reason: String) -> Failure {
        Failure::new(FailureCode::NotAllowed, reason)
    }
}

impl QuotaMeters for FakeBackend {
    fn admit_request(&self, _: &Role) -> Result<(), Failure> {
        if let Some(quota) = &mut self.state.lock().quota {
            *quota =
                quota.checked_sub(1).ok_or_else(|| Failure::overloaded("rate quota", Duration::from_millis(10)))?;
        }
        Ok(())
    }

    fn bucket_meter(&self, _: &str) -> Option<Arc<crate::StorageMeter>> {
        None
    }

    fn dynamodb_meter(&self, _: &str) -> Option<Arc<crate::StorageMeter>> {
        None
    }

    fn storage_meter(&self, _: &QuotaSubject) -> Option<Arc<crate::StorageMeter>> {
        None
    }

    fn bucket_quotas(&self) -> Vec<QuotaSubject> {
        Vec::new()
    }
}

impl JobHost for FakeBackend {
    fn job_rank(&self, _: JobOwners) -> Option<usize> {
        Some(0)
    }

    fn bucket_usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>> {
        self.bucket_usage.lock()
    }

    fn record_job_ages(&self, _: BTreeMap<&'static str, Duration>) {}
}

impl AuditSink for FakeBackend {
    fn audit_time(&self) -> WallTime {
        self.now()
    }

    fn audit(&self, _: WallTime, event: AuditEvent) {
        self.state.lock().audit_events.push(event);
    }
}

impl RequestSink for FakeBackend {
    fn record_request(&self, _: crate::request_record::RequestRecord) {}
}

impl ListenerResources for FakeBackend {
    fn counters(&self) -> &HttpCounters {
        &self.counters
    }

    fn memory(&self) -> &NodeMemory {
        &self.memory
    }
}

/// Returns the time of this machine, which a fake node uses until [`FakeBackend::set_time`] is called.
pub fn wall_clock() -> WallTime {
    WallTime::from_millis(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap())
}

/// Returns the version 4 signature of `message`. It shares no key derivation with the verifier.
pub fn sign_v4(secret: &str, scope: &str, message: &str) -> String {
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    hex::encode(scope.split('/').chain([message]).fold(format!("AWS4{secret}").into_bytes(), sign))
}

/// Returns the `Authorization` header that signs `headers` in their order. `credential` is the key ID and the scope,
/// and `target` is the method, the path and the query, each on its own line.
pub fn authorize_v4(secret: &str, credential: &str, target: &str, headers: &[(&str, &str)], payload: &str) -> String {
    let (_, scope) = credential.split_once('/').unwrap();
    let date = headers.iter().find(|(name, _)| *name == "x-amz-date").map_or("", |(_, date)| date);
    let lines: String = headers.iter().flat_map(|(name, value)| [*name, ":", value, "\n"]).collect();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let hash = hex_digest(format!("{target}\n{lines}\n{names}\n{payload}").as_bytes());
    let signature = sign_v4(secret, scope, &format!("{ALGORITHM}\n{date}\n{scope}\n{hash}"));
    format!("{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}")
}

/// Returns the number of replicas that a request needs among three.
fn check_quorum(name: &str, required: u8) -> Result<u8, Failure> {
    match required {
        0 | Consistency::MAJORITY | Consistency::OVERLAPPING => Ok(2),
        1..=3 => Ok(required),
        _ => Err(Failure::new(FailureCode::BadInput, format!("{name} = {required} is out of range; use 1 to n = 3"))),
    }
}
