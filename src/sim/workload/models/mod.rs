//! The clients of records, sets, rows, updates and locks, whose histories `checkers::models` tests.
//!
//! The clients of a model compete for one key in bursts, and move to a new key when its history is full. Each is a
//! process with its own wall clock, which can crash or be suspended in the middle of a call. After the faults have
//! ended, every key must be readable and every lock must be granted.

mod calls;
pub(crate) mod options;

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use quorate_model::item_store::Attempt;
use quorate_protocol::register::Condition;
use quorate_protocol::types::{Address, Instant, Strictness, WallTime};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::WriteMode;

use self::calls::Application;
use self::options::Model;
use super::item_store::{ItemRequest, RequestFailed, SimItemStore};
use super::registers::attempts::random_member;
use super::sessions::SessionKind;
use crate::bugs::SimBug;
use crate::checkers::black_box::is_within_tolerance;
use crate::checkers::models::ModelKey;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::node::SimNode;
use crate::rng::SimRng;

/// The number of calls after which the clients move to a new key. Every write of unknown outcome weakens the checks.
const CALLS_PER_KEY_MAX: usize = 40;
/// The longest suspension of a client. It outlasts the lease of a lock.
const SUSPENSION_MS_MAX: u64 = 2_000;
/// The number of failures to read one key after which the final audit reports a violation.
const AUDIT_FAILURES_MAX: u32 = 8;

/// A client process, which is the executor of its call and of the background tasks of its store.
struct Client {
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

/// A waker that records whether any task of a client was woken.
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Client {
    /// Polls all tasks in a fixed order until none can continue. Returns the result of the call if it has ended.
    fn poll(&mut self) -> Option<Result<(), RequestFailed>> {
        let is_woken = Arc::new(WakeFlag(AtomicBool::new(true)));
        let waker = Waker::from(is_woken.clone());
        let mut context = Context::from_waker(&waker);
        let mut result = None;
        while is_woken.0.swap(false, Ordering::Relaxed) || !self.store.state().spawned.is_empty() {
            self.tasks.append(&mut self.store.state().spawned);
            self.tasks.retain_mut(|task| task.poll_unpin(&mut context).is_pending());
            if let Some(Poll::Ready(ended)) = self.call.as_mut().map(|call| call.poll_unpin(&mut context)) {
                self.call = None;
                result = Some(ended);
            }
        }
        result
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("key", &self.key.address).finish_non_exhaustive()
    }
}

/// The simulated clients of the data models, and the history of each key.
#[derive(Debug)]
pub(crate) struct ModelWorkload {
    rng: SimRng,
    /// The clients by session index.
    clients: BTreeMap<usize, Client>,
    keys: Vec<Rc<ModelKey>>,
    is_checked: bool,
}

impl ModelWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: SimRng::new(seed, "model clients"), clients: BTreeMap::new(), keys: Vec::new(), is_checked: false }
    }

    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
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
        sim.now < sim.options.load.models.duration_ms * MS || sim.phase == RunPhase::Check && !self.clients.is_empty()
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
        if self.is_busy(sim)
            && let Some(client) = self.clients.remove(&session)
            && let Some(client) = self.run_client(sim, session, client)
        {
            self.clients.insert(session, client);
        }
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
        if let Some(timer) = client.store.next_timer()
            && client.timer.replace(timer) != Some(timer)
        {
            sim.events.push(timer.as_nanos(), SimEvent::SessionStep { session });
        }
        let next = if sim.workload.sessions[session].busy { None } else { client.store.state().waiting.pop_front() };
        if let Some((id, mut request)) = next {
            inject_bug(sim.options.bug, &mut request);
            client.store.send(sim, session, id, request);
            if self.rng.chance(faults) {
                sim.stats.model_client_crashes += 1;
                return Some(self.new_client(sim, client.key));
            }
        }
        Some(client)
    }

    fn start_call(&mut self, sim: &SimCluster, client: &mut Client) {
        let is_loading = sim.phase == RunPhase::Load;
        if is_loading {
            client.key = self.current_key(client.key.model);
        }
        client.store.state().call_epoch = is_loading.then_some(sim.purge.epoch);
        let application = Application {
            store: client.store.clone(),
            key: client.key.clone(),
            options: sim.options.load.models.clone(),
            rng: SimRng::new(self.rng.next_u64(), "call"),
            strictness: Strictness::Strict,
        };
        client.call =
            Some(if is_loading { application.call().boxed_local() } else { application.read().boxed_local() });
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
        if let Some(key) = self.keys.iter().rfind(|key| key.model == model && key.call_count() < CALLS_PER_KEY_MAX) {
            return key.clone();
        }
        let table = if model.is_linearizable() { "models.cas" } else { "models" };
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
        Client {
            key,
            store: SimItemStore::new(self.rng.next_u64(), sim.options.n),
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
        (Some(SimBug::KeepRemovedValue | SimBug::KeepDeletedCell), ItemRequest::Put(put, _))
            if put.mode.is_delete() =>
        {
            put.mode = WriteMode::Delete;
            put.token.clear();
        }
        (Some(SimBug::IgnoreExistingCells), ItemRequest::Range(range)) if range.without_values => {
            range.until = [range.first.sort().as_ref(), &[0]].concat().into();
        }
        (Some(SimBug::NewCellOnRetry), ItemRequest::Put(put, Attempt::Repeat)) => {
            let mut sort = put.address.sort().to_vec();
            *sort.last_mut().expect("a cell has a sort key") ^= 1;
            let address = Address::new(put.address.table().as_bytes().clone(), put.address.key().clone(), sort.into());
            put.address = address.expect("the sort key has kept its length");
            put.checksum = checksum(&put.address, put.write_id, put.mode.is_delete(), &put.value);
        }
        (Some(SimBug::UpdateAnyRevision | SimBug::LockAnyRevision), ItemRequest::Update(update, _)) => {
            update.condition = Condition::None;
            update.checksum = update.expected_checksum();
        }
        _ => {}
    }
}
