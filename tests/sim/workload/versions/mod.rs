//! The clients of versioned buckets, whose histories `checkers::versions` tests.
//!
//! The clients compete for the objects of one bucket, whose versioning is enabled while they do. They move to a new
//! bucket when a history is full. Each attempt of a call runs the production object store in one of a few processes,
//! as do object GC and lifecycle rules. A process has its own wall clock and write turns, and can crash. Its requests
//! to the store can stall. After the faults have ended, an [audit](audit) reads and deletes all versions.

mod audit;
mod client;
mod objects;
pub(crate) mod options;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use quorate_model::objects::object_at;
use quorate_model::registers::WriteError;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, CHUNKS_TABLE, Instant, OBJECTS_TABLE, WallTime};
use quorate_protocol::wire::{FailureCode, WritePurpose};

use self::client::Client;
use self::objects::SimBucket;
pub(crate) use self::objects::read_content;
use self::options::{LATE_STEP_CHANCE, LATE_STEP_MS, PutStep};
use super::item_store::{ItemRequest, ItemResponse, RequestFailed, SimItemStore, WakeFlag};
use super::objects::adjust_request;
use super::registers::attempts::random_member;
use super::requests::is_too_old;
use super::sessions::SessionKind;
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::versions::{self, VersionHistories, VersionStats};
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::rng::SimRng;

/// The longest duration of the audit, which ends a call that never returns.
const AUDIT_NS_MAX: u64 = 300_000 * MS;

/// A future that a [`Process`] runs.
struct Task {
    future: LocalBoxFuture<'static, ()>,
    /// The purge epoch in which the call began, if the task is an attempt of a write.
    call_epoch: Option<PurgeEpoch>,
}

/// A set of tasks with their store.
struct Process {
    store: SimItemStore,
    tasks: Vec<Task>,
    is_woken: Arc<WakeFlag>,
    /// The milliseconds by which the wall clock is ahead.
    clock_offset: i64,
}

impl Process {
    fn new(rng: &mut SimRng, skew_ms: u64) -> Self {
        let clock_offset = rng.between(0, skew_ms).cast_signed() - (skew_ms / 2).cast_signed();
        Self { store: SimItemStore::new(rng.next_u64()), tasks: Vec::new(), is_woken: WakeFlag::new(), clock_offset }
    }

    fn spawn(&mut self, call_epoch: Option<PurgeEpoch>, future: impl Future<Output = ()> + 'static) {
        self.tasks.push(Task { future: future.boxed_local(), call_epoch });
        self.wake();
    }

    fn wake(&self) {
        Waker::from(self.is_woken.clone()).wake();
    }

    /// Polls all tasks in a fixed order until none can continue. Returns whether any was woken.
    fn poll(&mut self, sim: &SimCluster) -> bool {
        let wall_time = WallTime::from_millis(sim.wall_clock().saturating_add_signed(self.clock_offset));
        self.store.set_time(Instant::from_nanos(sim.now), wall_time);
        self.store.state().formats = sim.nodes[0].metadata.formats();
        // An attempt is not recognized after its receipt may have been purged.
        self.tasks.retain(|task| task.call_epoch.is_none_or(|epoch| !is_too_old(sim, epoch)));
        let waker = Waker::from(self.is_woken.clone());
        let mut was_woken = false;
        while self.is_woken.take() {
            was_woken = true;
            self.tasks.retain_mut(|task| task.future.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
            let cleanups = std::mem::take(&mut self.store.state().spawned);
            for cleanup in cleanups {
                self.spawn(None, cleanup);
            }
        }
        was_woken
    }
}

/// The state that the clients share with each other and with the workload.
#[derive(Default)]
struct Shared {
    processes: RefCell<Vec<Process>>,
    /// The buckets in the order of their creation.
    buckets: RefCell<Vec<Rc<SimBucket>>>,
    histories: VersionHistories,
    /// The heads, upload records, rows and chunks that any request has written.
    written: RefCell<BTreeSet<Address>>,
    epoch: Cell<Option<PurgeEpoch>>,
    last_serial: Cell<u64>,
    /// Whether only the writes that free space may store a linearizable item.
    is_disk_full: Cell<bool>,
    stats: RefCell<VersionStats>,
    violation: RefCell<Option<String>>,
}

/// The simulated clients of versioned buckets, and the processes that serve them.
pub(crate) struct VersionWorkload {
    rng: SimRng,
    shared: Rc<Shared>,
    /// The clients. They use their store only as a clock, except in the audit.
    clients: Process,
    /// The requests that have yet to be sent, by the time at which that happens.
    stalled: BTreeMap<u64, Vec<(SimItemStore, u64, ItemRequest)>>,
    /// The sessions through which requests are sent. Each has one in flight.
    sessions: Vec<usize>,
    /// The times for which a step is scheduled.
    steps: BTreeSet<u64>,
    /// The time by which the audit must end.
    audit_deadline: u64,
    /// Whether a chunk was sent after the latest commit of any object.
    awaits_commit: bool,
    is_checked: bool,
}

impl VersionWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "version clients");
        let clients = Process::new(&mut rng, 0);
        Self {
            rng,
            shared: Rc::default(),
            clients,
            stalled: BTreeMap::new(),
            sessions: Vec::new(),
            steps: BTreeSet::new(),
            audit_deadline: u64::MAX,
            awaits_commit: false,
            is_checked: false,
        }
    }

    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        let options = sim.options.load.versions;
        if options.clients == 0 {
            return;
        }
        sim.version_histories = self.shared.histories.clone();
        for _ in 0..options.processes {
            self.shared.processes.borrow_mut().push(Process::new(&mut self.rng, sim.options.nemesis.clock_skew_ms_max));
        }
        let mut tasks = vec![
            self.new_client(sim).create_buckets().boxed_local(),
            self.new_client(sim).collect_garbage().boxed_local(),
            self.new_client(sim).apply_rules().boxed_local(),
        ];
        tasks.extend((0..options.clients).map(|_| self.new_client(sim).use_objects().boxed_local()));
        for task in tasks {
            self.clients.spawn(None, task);
        }
        self.sessions.push(sim.workload.add_session(SessionKind::VersionClient, 0));
        self.schedule(sim, 50 * MS);
    }

    /// Starts the final audit.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        if sim.options.load.versions.clients > 0 && !self.is_checked {
            self.stop();
            self.audit_deadline = sim.now + AUDIT_NS_MAX;
            let audit = audit::run(self.new_client(sim));
            self.clients.spawn(None, audit);
            self.schedule(sim, sim.now);
        }
    }

    /// Returns whether the load or the final audit is still running.
    pub(crate) fn is_busy(&self, sim: &SimCluster) -> bool {
        sim.now < sim.options.load.versions.duration_ms * MS
            || sim.phase == RunPhase::Check && !self.clients.tasks.is_empty()
    }

    /// Checks all histories, unless that was done when the run exceeded the fault tolerance.
    pub(crate) fn check_histories(&mut self, sim: &mut SimCluster) {
        if !std::mem::replace(&mut self.is_checked, true) {
            self.stop();
            sim.stats.versions.add(&self.shared.stats.borrow());
            versions::check_histories(sim);
        }
    }

    /// Runs the clients and the processes until they wait for a response or a timer.
    pub(crate) fn step(&mut self, sim: &mut SimCluster) {
        self.steps.remove(&sim.now);
        if !is_within_tolerance(sim) {
            self.check_histories(sim);
        }
        // The cluster has to become idle after the load. The outcome of an unfinished write stays unknown.
        if self.is_checked || !self.is_busy(sim) {
            return self.stop();
        }
        if sim.now > self.audit_deadline {
            sim.report_violation(Checker::Termination, "the audit of the versions does not end".to_owned());
        }
        self.shared.epoch.set(Some(sim.purge.epoch));
        let shared = self.shared.clone();
        loop {
            let mut was_woken = self.clients.poll(sim);
            for process in shared.processes.borrow_mut().iter_mut() {
                if process.poll(sim) {
                    was_woken = true;
                    self.clients.wake();
                }
                if self.take_requests(sim, &process.store) {
                    *process = Process::new(&mut self.rng, sim.options.nemesis.clock_skew_ms_max);
                }
            }
            self.take_requests(sim, &self.clients.store.clone());
            if !was_woken {
                break;
            }
        }
        while let Some(due) = self.stalled.first_entry().filter(|due| *due.key() <= sim.now) {
            for (store, id, request) in due.remove() {
                self.send(sim, &store, id, request);
            }
        }
        let processes = shared.processes.borrow();
        let timers = processes.iter().chain([&self.clients]).filter_map(|process| process.store.next_timer());
        if let Some(next) = timers.map(Instant::as_nanos).chain(self.stalled.keys().next().copied()).min() {
            self.schedule(sim, next);
        }
        if let Some(message) = shared.violation.take() {
            sim.report_violation(Checker::Versions, message);
        }
    }

    /// Queues the new requests of a store. Returns whether its process crashes.
    fn take_requests(&mut self, sim: &SimCluster, store: &SimItemStore) -> bool {
        let options = &sim.options.load.versions;
        let has_faults = sim.phase == RunPhase::Load;
        let waiting = std::mem::take(&mut store.state().waiting);
        for (id, request) in waiting {
            let stored = match &request {
                ItemRequest::Put(put, _) if !put.mode.is_delete() => Some(&put.address),
                ItemRequest::Update(update, _) if matches!(update.change, Change::Put { .. }) => {
                    if self.shared.is_disk_full.get() && update.purpose != WritePurpose::FreeSpace {
                        let error = WriteError::NotApplied(RequestFailed(FailureCode::DiskFull));
                        store.complete(id, ItemResponse::Update(Err(error)));
                        continue;
                    }
                    Some(&update.address)
                }
                _ => None,
            };
            let is_write = stored.is_some();
            self.shared.written.borrow_mut().extend(stored.filter(|address| audit::must_vanish(address)).cloned());
            let mut send_at = sim.now;
            let stalls = if matches!(request, ItemRequest::Update(..)) { options.write_stalls } else { options.stalls };
            if let Some(step) = options.late_step {
                if has_faults && self.is_step(step, &request) && self.rng.chance(LATE_STEP_CHANCE) {
                    send_at += self.rng.between(*LATE_STEP_MS.start() * MS, *LATE_STEP_MS.end() * MS);
                }
            } else if options.awaits_late_writes {
                let is_overwrite = matches!(&request, ItemRequest::Update(update, _)
                    if update.address.table().as_str() == OBJECTS_TABLE
                        && matches!(update.condition, Condition::Revision(_)));
                if has_faults && is_overwrite && self.rng.chance(stalls) {
                    send_at += self.rng.between(options.stall_ms_max * MS / 2, options.stall_ms_max * MS);
                }
            } else if has_faults && self.rng.chance(stalls) {
                send_at += self.rng.between(1, options.stall_ms_max * MS) >> self.rng.below(3);
            }
            self.stalled.entry(send_at).or_default().push((store.clone(), id, request));
            if has_faults && is_write && self.rng.chance(options.crashes) {
                return true;
            }
        }
        false
    }

    /// Returns whether `request` is probably this step of a put that has chunks.
    fn is_step(&mut self, step: PutStep, request: &ItemRequest) -> bool {
        match request {
            ItemRequest::Put(put, _) if put.address.table().as_str() == CHUNKS_TABLE && !put.mode.is_delete() => {
                self.awaits_commit = true;
                step == PutStep::Chunk
            }
            ItemRequest::Get(get) if step == PutStep::HeadRead && object_at(&get.address).is_some() => {
                std::mem::take(&mut self.awaits_commit)
            }
            ItemRequest::Update(update, _) if object_at(&update.address).is_some() => {
                std::mem::take(&mut self.awaits_commit) && step == PutStep::Commit
            }
            _ => false,
        }
    }

    fn send(&mut self, sim: &mut SimCluster, store: &SimItemStore, id: u64, mut request: ItemRequest) {
        let idle = self.sessions.iter().copied().find(|session| !sim.workload.sessions[*session].busy);
        let session = idle.unwrap_or_else(|| sim.workload.add_session(SessionKind::VersionClient, 0));
        if idle.is_none() {
            self.sessions.push(session);
        }
        sim.workload.sessions[session].preferred_node = random_member(sim);
        adjust_request(sim, SessionKind::VersionClient, &mut request);
        store.send(sim, session, id, request);
    }

    fn schedule(&mut self, sim: &mut SimCluster, time: u64) {
        if self.steps.insert(time) {
            sim.events.push(time, SimEvent::SessionStep { session: self.sessions[0] });
        }
    }

    fn stop(&mut self) {
        self.clients.tasks.clear();
        self.shared.processes.borrow_mut().clear();
        self.stalled.clear();
    }

    fn new_client(&mut self, sim: &SimCluster) -> Client {
        Client {
            rng: SimRng::new(self.rng.next_u64(), "version client"),
            clock: self.clients.store.clone(),
            shared: self.shared.clone(),
            options: sim.options.load.versions,
        }
    }
}

impl Drop for VersionWorkload {
    /// The tasks of the processes refer to the shared state that holds them.
    fn drop(&mut self) {
        self.stop();
    }
}
