//! The clients of the DynamoDB API, whose histories `checkers::dynamodb` tests.
//!
//! Every node runs a [`Frontend`], with its own cache of table definitions, its own queues and its own sweeper. It has
//! the clocks of its node, and is paused and killed with it. Clients send JSON requests to random ones. A run has one
//! [`Scenario`], which supplies the clients, an audit after the faults have ended, and the checks.

pub(crate) mod changes;
pub(super) mod client;
pub(super) mod frontend;
mod items;
pub(crate) mod options;
mod requests;
mod transactions;
pub(crate) mod transfers;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use quorate_protocol::types::{Instant, WallTime};

use self::client::{Client, Shared};
use self::frontend::Frontend;
use self::options::{DynamoDbOptions, DynamoDbScenario};
use self::requests::StoreRequests;
use super::item_store::{ItemRequest, ItemResponse, SimItemStore};
use crate::checkers::registers::is_within_tolerance;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::CLIENT_LATENCY_NS_MAX;
use crate::rng::SimRng;

/// Maximum number of nodes that get requests. With more, their queues and caches would rarely be used twice.
const LISTENERS_MAX: usize = 4;

type Task = LocalBoxFuture<'static, ()>;

/// One kind of load, with the records that its clients keep for its checks.
trait Scenario {
    /// Returns the client with this index. It is dropped when the load ends, even in the middle of a request.
    fn client(&self, index: u16, client: Client) -> Task;

    /// Returns the client that runs after all faults have ended. The run goes on until it returns.
    fn audit(&self, client: Client) -> Task;

    /// Checks the records, after the audit or as soon as the run exceeds the fault tolerance.
    fn check(&self, sim: &mut SimCluster);
}

/// The simulated clients of the DynamoDB API, and the nodes that serve them.
pub(crate) struct DynamoDbWorkload {
    rng: SimRng,
    /// The store that the clients use as their clock.
    clock: SimItemStore,
    scenario: Box<dyn Scenario>,
    clients: Vec<Task>,
    shared: Rc<RefCell<Shared>>,
    frontends: BTreeMap<u16, Frontend>,
    requests: StoreRequests,
    /// The times for which a step is scheduled.
    steps: BTreeSet<u64>,
    /// The time at which all front ends restart, if they do and have not yet.
    restart_at: Option<u64>,
    is_checked: bool,
}

impl DynamoDbWorkload {
    pub(crate) fn new(seed: u64, options: &DynamoDbOptions) -> Self {
        Self {
            rng: SimRng::new(seed, "DynamoDB clients"),
            clock: SimItemStore::new(seed),
            scenario: match options.scenario {
                DynamoDbScenario::Items => Box::new(items::Items::default()),
                DynamoDbScenario::Transactions => Box::new(transactions::Transactions::default()),
                DynamoDbScenario::Transfers => Box::new(transfers::Transfers),
                DynamoDbScenario::Indexes | DynamoDbScenario::Streams => {
                    Box::new(changes::Changes::new(&options.changes))
                }
            },
            clients: Vec::new(),
            shared: Rc::default(),
            frontends: BTreeMap::new(),
            requests: StoreRequests::new(seed, options.clone()),
            steps: BTreeSet::new(),
            restart_at: options.changes.late_index_ms.map(|start_ms| (start_ms + 1_000) * MS),
            is_checked: false,
        }
    }

    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        for index in 0..self.requests.options.clients {
            let client = self.new_client();
            self.clients.push(self.scenario.client(index, client));
            self.schedule(sim, 50 * MS);
        }
    }

    /// Starts the final audit.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        if sim.options.load.dynamodb.duration_ms > 0 {
            self.requests.options.disable_faults();
            let client = self.new_client();
            self.clients = vec![self.scenario.audit(client)];
            self.schedule(sim, sim.now);
        }
    }

    /// Returns whether the load or the final audit is still running.
    pub(crate) fn is_busy(&self, sim: &SimCluster) -> bool {
        sim.now < sim.options.load.dynamodb.duration_ms * MS || sim.phase == RunPhase::Check && !self.clients.is_empty()
    }

    /// Checks all histories, unless that was done when the run exceeded the fault tolerance.
    pub(crate) fn check_histories(&mut self, sim: &mut SimCluster) {
        if !std::mem::replace(&mut self.is_checked, true) {
            sim.stats.dynamodb.add(&self.shared.borrow().stats);
            self.scenario.check(sim);
        }
    }

    /// Passes the result of a request to the front end that has sent it.
    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, request: u64, response: ItemResponse) {
        self.requests.handle_response(sim.now, request, response);
        self.step(sim);
    }

    /// Runs the front ends and the clients until they wait for a response or a timer.
    pub(crate) fn step(&mut self, sim: &mut SimCluster) {
        self.steps.remove(&sim.now);
        if !is_within_tolerance(sim) {
            self.check_histories(sim);
        }
        // The cluster has to become idle after the load. The outcome of an unfinished write stays unknown.
        if self.is_checked || !self.is_busy(sim) {
            self.clients.clear();
            self.frontends.clear();
            self.requests.clear();
            return self.shared.borrow_mut().connections.clear();
        }
        if self.restart_at.take_if(|at| *at <= sim.now).is_some() {
            self.frontends.clear();
            // Later stalls would only delay the backfill.
            self.requests.options.write_stalls = 0;
        }
        self.requests.advance(sim);
        self.run_frontends(sim);
        while self.requests.advance(sim) {
            self.run_frontends(sim);
        }
        if let Some(timer) = self.requests.next_timer() {
            self.schedule(sim, timer);
        }
        self.clock.set_time(Instant::from_nanos(sim.now), WallTime::default());
        let mut context = Context::from_waker(Waker::noop());
        self.clients.retain_mut(|client| client.poll_unpin(&mut context).is_pending());
        if let Some(timer) = self.clock.next_timer() {
            self.schedule(sim, timer.as_nanos());
        }
        let connections = std::mem::take(&mut self.shared.borrow_mut().connections);
        for connection in connections {
            let chosen = self.rng.index(self.frontends.len().clamp(1, LISTENERS_MAX));
            if let Some(frontend) = self.frontends.values_mut().nth(chosen) {
                frontend.accept(connection);
            }
            self.schedule(sim, sim.now + CLIENT_LATENCY_NS_MAX);
        }
        if let Some(violation) = self.shared.borrow_mut().violation.take() {
            sim.report_violation(violation.checker, violation.message);
        }
    }

    fn run_frontends(&mut self, sim: &mut SimCluster) {
        self.frontends.retain(|index, frontend| {
            let node = &sim.nodes[usize::from(*index)];
            !node.removed && node.running && node.incarnation == frontend.incarnation
        });
        for index in 0..sim.options.nodes {
            let node = &sim.nodes[usize::from(index)];
            if node.removed || !node.running {
                continue;
            }
            let resumes_at = node.paused_until.max(node.requests_held_until);
            if sim.now < resumes_at {
                self.schedule(sim, resumes_at);
            } else {
                self.run_frontend(sim, index);
            }
        }
    }

    fn run_frontend(&mut self, sim: &mut SimCluster, index: u16) {
        let start = || Frontend::new(sim, index, &mut self.rng, self.shared.clone());
        let frontend = self.frontends.entry(index).or_insert_with(start);
        frontend.poll(&sim.nodes[usize::from(index)], sim.now);
        let store = frontend.store.clone();
        let waiting = std::mem::take(&mut store.state().waiting);
        for (id, request) in waiting {
            let is_write = matches!(request, ItemRequest::Update(..));
            self.requests.submit(sim.now, &store, id, index, request.into_linearizable());
            if is_write && self.rng.chance(self.requests.options.restarts) {
                self.frontends.remove(&index);
                return self.schedule(sim, sim.now + MS);
            }
            if self.rng.chance(self.requests.options.cancellations) {
                frontend.cancel_request(&mut self.rng);
            }
        }
        if let Some(timer) = store.next_timer() {
            self.schedule(sim, timer.as_nanos());
        }
    }

    fn schedule(&mut self, sim: &mut SimCluster, time: u64) {
        if self.steps.insert(time) {
            sim.events.push(time, SimEvent::DynamoDbStep);
        }
    }

    fn new_client(&mut self) -> Client {
        let rng = SimRng::new(self.rng.next_u64(), "DynamoDB client");
        Client {
            rng,
            clock: self.clock.clone(),
            shared: self.shared.clone(),
            options: self.requests.options.clone(),
            late_attempt: None,
        }
    }
}
