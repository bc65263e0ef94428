//! The clients of records, sets, rows, objects, updates and locks, whose histories `checkers::models` tests.
//!
//! The clients of a model compete for one key in bursts, and move to a new key when its history is full. Each is a
//! process with its own wall clock, which can crash or be suspended in the middle of a call. After the faults have
//! ended, every key must be readable and every lock must be granted.
//!
//! A native client runs the code of the models itself. An HTTP client has its writes run by a [`gateway`].

mod calls;
mod gateway;
mod jobs;
mod objects;
pub(crate) mod options;
pub(crate) mod scripts;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use quorate_model::item_store::Attempt;
use quorate_protocol::register::{Condition, ReceiptKey};
use quorate_protocol::types::{Address, Instant, Strictness, WallTime, WriteId};
use quorate_protocol::version::{JoinBug, checksum};
use quorate_protocol::wire::WriteMode;

use self::calls::Application;
use self::gateway::{Gateway, HttpRequest, HttpSender};
use self::jobs::JobScript;
use self::options::Model;
use super::http::HttpClient;
use super::item_store::{ItemRequest, RequestFailed, SimItemStore, WakeFlag};
use super::registers::attempts::random_member;
use super::sessions::SessionKind;
use super::{feed, requests};
use crate::bugs::SimBug;
use crate::checkers::black_box::is_within_tolerance;
use crate::checkers::models::ModelKey;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::CLIENT_LATENCY_NS_MAX;
use crate::node::SimNode;
use crate::rng::SimRng;

/// The table of the data models that use ordinary items.
pub(crate) const MODEL_TABLE: &str = "models";
/// The number of calls after which the clients move to a new key. Every write of unknown outcome weakens the checks.
const CALLS_PER_KEY_MAX: usize = 40;
/// The longest suspension of a client. It outlasts the lease of a lock.
const SUSPENSION_MS_MAX: u64 = 2_000;
/// The number of failures to read one key after which the final audit reports a violation.
const AUDIT_FAILURES_MAX: u32 = 8;

/// A client process or an attempt at a gateway. It runs its call and the background tasks of its store.
struct Client {
    http: Option<HttpSender>,
    gateway: Option<Gateway>,
    key: Rc<ModelKey>,
    store: SimItemStore,
    call: Option<LocalBoxFuture<'static, Result<(), RequestFailed>>>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The milliseconds by which the client's wall clock is ahead.
    clock_offset: i64,
    next_call_at: u64,
    suspended_until: u64,
    /// The latest timer for which a step was scheduled.
    timer: Option<Instant>,
    failures: u32,
}

impl Client {
    /// Polls all tasks in a fixed order until none can continue. Returns the result of the call if it has ended.
    fn poll(&mut self) -> Option<Result<(), RequestFailed>> {
        let is_woken = WakeFlag::new();
        let waker = Waker::from(is_woken.clone());
        let mut context = Context::from_waker(&waker);
        let mut result = None;
        while is_woken.take() || !self.store.state().spawned.is_empty() {
            self.tasks.append(&mut self.store.state().spawned);
            self.tasks.retain_mut(|task| task.poll_unpin(&mut context).is_pending());
            if let Some(Poll::Ready(ended)) = self.call.as_mut().map(|call| call.poll_unpin(&mut context)) {
                self.call = None;
                result = Some(ended);
            }
        }
        result
    }

    /// Schedules a step for the next timer, and sends the next request. Returns whether there was one.
    fn send_request(&mut self, sim: &mut SimCluster, session: usize) -> bool {
        if let Some(timer) = self.store.next_timer()
            && self.timer.replace(timer) != Some(timer)
        {
            sim.events.push(timer.as_nanos(), SimEvent::SessionStep { session });
        }
        let waiting = std::mem::take(&mut self.store.state().waiting);
        for (id, request) in waiting {
            match request {
                ItemRequest::Changes(poll) => feed::send_lock_poll(sim, session, self.store.clone(), id, poll),
                other => self.store.state().waiting.push_back((id, other)),
            }
        }
        let next = if sim.workload.sessions[session].busy { None } else { self.store.state().waiting.pop_front() };
        let Some((id, mut request)) = next else { return false };
        inject_bug(sim.options.bug, &mut request);
        self.store.send(sim, session, id, request);
        true
    }
}

/// The simulated clients of the data models, and the history of each key.
pub(crate) struct ModelWorkload {
    rng: SimRng,
    /// The clients by session index.
    clients: BTreeMap<usize, Client>,
    keys: Vec<Rc<ModelKey>>,
    jobs: JobScript,
    is_checked: bool,
}

impl ModelWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        let rng = SimRng::new(seed, "model clients");
        Self { rng, clients: BTreeMap::new(), keys: Vec::new(), jobs: JobScript::default(), is_checked: false }
    }

    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        if sim.options.load.models.runs_jobs {
            self.jobs.start(sim);
        }
        for model in sim.options.load.models.models.clone() {
            for _ in 0..sim.options.load.models.clients {
                let key = self.current_key(model);
                self.add_client(sim, key);
            }
        }
    }

    /// Starts the final audit, with one new client for each key.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        self.clients.clear();
        // The nemesis limits the losses among the owners, so it can destroy every copy that fallbacks have stored.
        let has_lost_data = sim.stats.repaired_nodes > 0 || sim.nodes.iter().any(SimNode::is_degraded);
        for key in self.keys.clone() {
            key.history.borrow_mut().converged_at = (!has_lost_data).then_some(sim.now / 1_000);
            self.add_client(sim, key);
        }
    }

    /// Returns whether the load or the final audit is still running.
    pub(crate) fn is_busy(&self, sim: &SimCluster) -> bool {
        self.jobs.is_running()
            || sim.now < sim.options.load.models.duration_ms * MS
            || sim.phase == RunPhase::Check && !self.clients.is_empty()
    }

    /// Checks all histories, unless that was done when the run exceeded the fault tolerance.
    pub(crate) fn check_histories(&mut self, sim: &mut SimCluster) {
        if !std::mem::replace(&mut self.is_checked, true) {
            self.keys.iter().for_each(|key| key.check(sim));
        }
    }

    /// Runs a client until it waits for a response or a timer.
    pub(crate) fn step(&mut self, sim: &mut SimCluster, session: usize) {
        if !is_within_tolerance(sim) {
            self.check_histories(sim);
        }
        self.jobs.step(sim, session);
        let is_busy = self.is_busy(sim);
        let Some(client) = self.clients.remove(&session) else { return };
        let client = match client.gateway {
            Some(gateway) => Self::run_gateway(sim, session, client, gateway),
            None if is_busy => self.run_client(sim, session, client),
            None => None,
        };
        self.clients.extend(client.map(|client| (session, client)));
    }

    /// Returns the attempt, unless it has ended.
    fn run_gateway(sim: &mut SimCluster, session: usize, mut attempt: Client, gateway: Gateway) -> Option<Client> {
        let node = &sim.nodes[usize::from(gateway.node)];
        let is_too_old = attempt.store.state().call_epoch.is_some_and(|epoch| requests::is_too_old(sim, epoch));
        if !node.running || node.incarnation != gateway.incarnation || is_too_old {
            return None;
        }
        let resumes_at = node.paused_until.max(node.requests_held_until);
        if sim.now < resumes_at {
            sim.events.push(resumes_at, SimEvent::SessionStep { session });
            return Some(attempt);
        }
        attempt.store.set_time(Instant::from_nanos(sim.now), node.clocks(sim.now).wall_time);
        attempt.store.state().formats = node.view.formats;
        if attempt.poll().is_some() {
            sim.events.push(sim.now + CLIENT_LATENCY_NS_MAX, SimEvent::SessionStep { session: gateway.caller });
            return None;
        }
        attempt.send_request(sim, session);
        Some(attempt)
    }

    /// Starts an attempt of the HTTP client in session `caller` at a random node.
    fn start_attempt(&mut self, sim: &mut SimCluster, caller: usize, client: &Client, request: HttpRequest) {
        let node = random_member(sim);
        let session = sim.workload.add_session(SessionKind::Gateway, node);
        let gateway = Gateway { node, incarnation: sim.nodes[usize::from(node)].incarnation, caller };
        let mut attempt = Client { http: None, gateway: Some(gateway), ..self.new_client(sim, client.key.clone()) };
        attempt.store.state().call_epoch = client.store.state().call_epoch;
        let application = self.application(sim, &attempt);
        let is_response_lost = self.rng.chance(sim.options.load.response_loss);
        let call = async move {
            let result = application.execute(request.attempt).await;
            request.response.set((!is_response_lost).then_some(result));
            Ok(())
        };
        attempt.call = Some(call.boxed_local());
        self.clients.insert(session, attempt);
        sim.events.push(sim.now + CLIENT_LATENCY_NS_MAX, SimEvent::SessionStep { session });
    }

    /// Returns the client, its successor if it has crashed, or `None` if it has finished its audit.
    fn run_client(&mut self, sim: &mut SimCluster, session: usize, mut client: Client) -> Option<Client> {
        let faults = if sim.phase == RunPhase::Load { sim.options.load.models.client_faults } else { 0 };
        if self.rng.chance(faults) {
            client.suspended_until = sim.now + (self.rng.between(1, SUSPENSION_MS_MAX * MS) >> self.rng.below(6));
            sim.events.push(client.suspended_until, SimEvent::SessionStep { session });
        }
        if sim.now < client.suspended_until {
            return Some(client);
        }
        let wall_time = WallTime::from_millis(sim.wall_clock().saturating_add_signed(client.clock_offset));
        client.store.set_time(Instant::from_nanos(sim.now), wall_time);
        client.store.state().formats = sim.nodes[0].view.formats;
        if client.call.is_none() && client.next_call_at <= sim.now {
            self.start_call(sim, &mut client);
        }
        match client.poll() {
            Some(result) if sim.phase == RunPhase::Check => {
                let error = result.err()?;
                client.failures += 1;
                if client.failures == AUDIT_FAILURES_MAX {
                    let message =
                        format!("cannot use {:?} although all faults are healed: {error}", client.key.address);
                    sim.report_violation(Checker::Termination, message);
                }
                self.pause(sim, session, &mut client);
            }
            Some(_) => self.pause(sim, session, &mut client),
            None => {}
        }
        for request in client.http.iter().flat_map(HttpSender::take_requests) {
            self.start_attempt(sim, session, &client, request);
        }
        if client.send_request(sim, session) && self.rng.chance(faults) {
            sim.stats.model_client_crashes += 1;
            return Some(self.new_client(sim, client.key));
        }
        Some(client)
    }

    fn start_call(&mut self, sim: &mut SimCluster, client: &mut Client) {
        let is_loading = sim.phase == RunPhase::Load;
        if is_loading {
            client.key = self.current_key(client.key.model);
        }
        if client.key.model == Model::Lock {
            let node = random_member(sim);
            feed::enable_for_locks(sim, &client.store, node);
        }
        client.store.state().call_epoch = is_loading.then_some(sim.purge.epoch);
        let application = self.application(sim, client);
        client.call =
            Some(if is_loading { application.call().boxed_local() } else { application.read().boxed_local() });
    }

    fn application(&mut self, sim: &SimCluster, client: &Client) -> Application {
        Application {
            store: client.store.clone(),
            http: client.http.clone(),
            key: client.key.clone(),
            options: Rc::new(sim.options.clone()),
            rng: SimRng::new(self.rng.next_u64(), "call"),
            strictness: Strictness::Strict,
        }
    }

    /// Schedules a client's next call, in this burst or the next.
    fn pause(&mut self, sim: &mut SimCluster, session: usize, client: &mut Client) {
        let at = match self.rng.chance(250_000) {
            true => sim.now.next_multiple_of(sim.options.load.models.burst_interval_ms * MS),
            false => sim.now,
        };
        client.next_call_at = at + self.rng.between(1_000, 5 * MS);
        sim.events.push(client.next_call_at, SimEvent::SessionStep { session });
    }

    fn current_key(&mut self, model: Model) -> Rc<ModelKey> {
        let is_open = |key: &&Rc<ModelKey>| key.call_count() < CALLS_PER_KEY_MAX && !key.is_retired.get();
        if let Some(key) = self.keys.iter().filter(is_open).rfind(|key| key.model == model) {
            return key.clone();
        }
        let table = if model.is_linearizable() { "models.cas" } else { MODEL_TABLE };
        let address = Address::new(table.into(), format!("{model:?}-{}", self.keys.len()).into(), Bytes::new());
        let key = Rc::new(ModelKey::new(model, address.expect("the generated key is valid")));
        self.keys.push(key.clone());
        key
    }

    fn add_client(&mut self, sim: &mut SimCluster, key: Rc<ModelKey>) {
        let node = random_member(sim);
        let session = sim.workload.add_session(SessionKind::ModelClient, node);
        let client = self.new_client(sim, key);
        self.clients.insert(session, client);
        sim.events.push(sim.now + 50 * MS, SimEvent::SessionStep { session });
    }

    fn new_client(&mut self, sim: &SimCluster, key: Rc<ModelKey>) -> Client {
        let skew = if sim.phase == RunPhase::Load { sim.options.nemesis.clock_skew_ms_max } else { 0 };
        let http = sim.options.load.http.as_ref().map(|options| HttpClient::new(options, &mut self.rng));
        let timeout = Duration::from_millis(sim.options.load.models.attempt_timeout_ms);
        let store = SimItemStore::new(self.rng.next_u64());
        // Only gateways guess in production. Native clients send their puts to any node, which adds more races.
        store.state().guesses_records = crate::offers::are_updates_guessed(&sim.options);
        Client {
            http: http.map(|client| HttpSender::new(client, timeout)),
            gateway: None,
            key,
            store,
            call: None,
            tasks: Vec::new(),
            clock_offset: self.rng.between(0, skew).cast_signed() - (skew / 2).cast_signed(),
            next_call_at: 0,
            suspended_until: 0,
            timer: None,
            failures: 0,
        }
    }
}

/// Changes a request as a faulty data model would. It stays valid, so the checkers of items cannot detect the bug.
fn inject_bug(bug: Option<SimBug>, request: &mut ItemRequest) {
    match (bug, request) {
        (Some(SimBug::PatchAsOverwrite), ItemRequest::Put(put, _)) if put.mode == WriteMode::Patch => {
            put.mode = WriteMode::Replace;
            put.token.clear();
        }
        // The bug needs a client that sends no hash, so that the attempts of an update differ in their fingerprints.
        (Some(SimBug::Join(JoinBug::MatchReceiptByBytes)), ItemRequest::Put(put, _)) => put.changes_hash = None,
        (Some(SimBug::KeepRemovedValue | SimBug::KeepDeletedCell), ItemRequest::Put(put, _))
            if put.mode.is_delete() =>
        {
            put.mode = WriteMode::Delete;
            put.token.clear();
        }
        (Some(SimBug::IgnoreExistingCells), ItemRequest::Range(range)) if range.without_values => {
            range.until = [range.first.sort().as_ref(), &[0]].concat().into();
        }
        (Some(SimBug::ReplaceConcurrentCell), ItemRequest::Put(put, _)) if put.mode == WriteMode::Put => {
            put.mode = WriteMode::Replace;
        }
        (Some(SimBug::NewCellOnRetry), ItemRequest::Put(put, Attempt::Repeat)) => {
            let mut sort = put.address.sort().to_vec();
            *sort.last_mut().expect("a cell has a sort key") ^= 1;
            let address = Address::new(put.address.table().as_bytes().clone(), put.address.key().clone(), sort.into());
            put.address = address.expect("the sort key has kept its length");
            put.checksum = checksum(&put.address, put.write_id, put.mode.is_delete(), &put.value);
        }
        (Some(SimBug::NewCallerOnRetry), ItemRequest::Update(update, _))
            if update.receipt_key == ReceiptKey::Caller =>
        {
            let sequence = update.write_id.sequence();
            update.write_id = WriteId::of_caller(update.write_id.caller() ^ sequence.to_bits(), sequence);
            update.checksum = update.expected_checksum();
        }
        (Some(SimBug::UpdateAnyRevision | SimBug::LockAnyRevision), ItemRequest::Update(update, _)) => {
            update.condition = Condition::None;
            update.checksum = update.expected_checksum();
        }
        _ => {}
    }
}
