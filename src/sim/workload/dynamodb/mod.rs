//! The clients of the DynamoDB API, whose histories `checkers::dynamodb` tests.
//!
//! Several nodes run a [`Frontend`], each with its own cache of table definitions, its own queues and its own purger.
//! It has the clocks of its node, and is paused and killed with it. Clients send JSON requests to random ones. After
//! the faults have ended, every table must be readable.

mod client;
mod frontend;
pub(crate) mod options;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use quorate_protocol::types::{Instant, WallTime};

use self::client::{Client, Records};
use self::frontend::Frontend;
use super::item_store::{ItemRequest, ItemResponse, SimItemStore};
use super::registers::attempts::{self, Sender};
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::CLIENT_LATENCY_NS_MAX;
use crate::rng::SimRng;

/// Maximum number of nodes that run the API. With more, their queues and caches would rarely be used twice.
const FRONTENDS_MAX: usize = 4;

/// The simulated clients of the DynamoDB API, and the nodes that serve them.
pub(crate) struct DynamoDbWorkload {
    rng: SimRng,
    /// The store that the clients use as their clock.
    clock: SimItemStore,
    clients: Vec<LocalBoxFuture<'static, ()>>,
    records: Rc<RefCell<Records>>,
    frontends: BTreeMap<u16, Frontend>,
    /// The store and the ID of each request that a front end has in flight.
    in_flight: BTreeMap<u64, (SimItemStore, u64)>,
    /// The times for which a step is scheduled.
    steps: BTreeSet<u64>,
    is_checked: bool,
}

impl fmt::Debug for DynamoDbWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DynamoDbWorkload").finish_non_exhaustive()
    }
}

impl DynamoDbWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: SimRng::new(seed, "DynamoDB clients"),
            clock: SimItemStore::new(seed, 0),
            clients: Vec::new(),
            records: Rc::default(),
            frontends: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            steps: BTreeSet::new(),
            is_checked: false,
        }
    }

    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        let options = sim.options.load.dynamodb.clone();
        for index in 0..options.item_clients + options.table_clients {
            let client = self.new_client(options.impatience);
            self.clients.push(match index < options.item_clients {
                true => client.use_items().boxed_local(),
                false => client.use_tables().boxed_local(),
            });
            self.schedule(sim, 50 * MS);
        }
    }

    /// Starts the final audit, in which one client lists every table.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        if sim.options.load.dynamodb.duration_ms > 0 {
            let client = self.new_client(0);
            self.clients = vec![client.audit().boxed_local()];
            self.schedule(sim, sim.now);
        }
    }

    /// Returns whether the load or the final audit is still running.
    pub(crate) fn is_busy(&self, sim: &SimCluster) -> bool {
        sim.now < sim.options.load.dynamodb.duration_ms * MS || sim.phase == RunPhase::Check && !self.clients.is_empty()
    }

    /// Checks all histories, unless that was done when the run exceeded the fault tolerance.
    pub(crate) fn check_histories(&mut self, sim: &mut SimCluster) {
        if std::mem::replace(&mut self.is_checked, true) {
            return;
        }
        let records = self.records.borrow();
        sim.stats.dynamodb.add(&records.stats);
        if let Some((index, item)) = records.items.iter().enumerate().find(|(_, item)| !item.is_linearizable()) {
            item.calls.iter().for_each(|call| sim.log(|| format!("{call:?}")));
            sim.report_violation(Checker::DynamoDbItems, format!("the history of item {index} is not linearizable"));
        }
        for (index, table) in records.tables.iter().enumerate() {
            if let (Err(problem), None) = (table.check(), &sim.violation) {
                table.calls.iter().enumerate().for_each(|(index, call)| sim.log(|| format!("call {index}: {call:?}")));
                sim.report_violation(Checker::DynamoDbTables, format!("table name {index}: {problem}"));
            }
        }
    }

    /// Passes the result of a request to the front end that has sent it.
    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, request: u64, response: ItemResponse) {
        let (store, id) = self.in_flight.remove(&request).expect("the request is in flight");
        store.complete(id, response);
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
            return self.records.borrow_mut().connections.clear();
        }
        self.run_frontends(sim);
        self.clock.set_time(Instant::from_nanos(sim.now), WallTime::default());
        let mut context = Context::from_waker(Waker::noop());
        self.clients.retain_mut(|client| client.poll_unpin(&mut context).is_pending());
        if let Some(timer) = self.clock.next_timer() {
            self.schedule(sim, timer.as_nanos());
        }
        let connections = std::mem::take(&mut self.records.borrow_mut().connections);
        for connection in connections {
            let chosen = self.rng.index(self.frontends.len().max(1));
            if let Some(frontend) = self.frontends.values_mut().nth(chosen) {
                frontend.accept(connection);
            }
            self.schedule(sim, sim.now + CLIENT_LATENCY_NS_MAX);
        }
        if let Some((checker, message)) = self.records.borrow_mut().violation.take() {
            sim.report_violation(checker, message);
        }
    }

    fn run_frontends(&mut self, sim: &mut SimCluster) {
        let members = (0..sim.options.nodes).filter(|index| !sim.nodes[usize::from(*index)].removed);
        let members: Vec<_> = members.take(FRONTENDS_MAX).collect();
        self.frontends.retain(|index, frontend| {
            let node = &sim.nodes[usize::from(*index)];
            members.contains(index) && node.running && node.incarnation == frontend.incarnation
        });
        for index in members {
            let node = &sim.nodes[usize::from(index)];
            let resumes_at = node.paused_until.max(node.requests_held_until);
            if node.running && sim.now < resumes_at {
                self.schedule(sim, resumes_at);
            } else if node.running {
                self.run_frontend(sim, index);
            }
        }
    }

    fn run_frontend(&mut self, sim: &mut SimCluster, index: u16) {
        let start = || Frontend::new(sim, index, &mut self.rng, self.records.clone());
        let frontend = self.frontends.entry(index).or_insert_with(start);
        frontend.poll(sim.nodes[usize::from(index)].clocks(sim.now));
        for (store, speed) in frontend.stores.clone() {
            let waiting = std::mem::take(&mut store.state().waiting);
            for (id, request) in waiting {
                if matches!(request, ItemRequest::Update(..)) && self.rng.chance(sim.options.load.dynamodb.restarts) {
                    self.frontends.remove(&index);
                }
                let number = sim.register_requests.started;
                self.in_flight.insert(number, (store.clone(), id));
                attempts::send(sim, Sender::DynamoDb(number), request.into_linearizable(), index);
            }
            if let Some(timer) = store.next_timer() {
                self.schedule(sim, timer.as_nanos().div_ceil(speed));
            }
        }
    }

    fn schedule(&mut self, sim: &mut SimCluster, time: u64) {
        if self.steps.insert(time) {
            sim.events.push(time, SimEvent::DynamoDbStep);
        }
    }

    fn new_client(&mut self, impatience: u32) -> Client {
        let rng = SimRng::new(self.rng.next_u64(), "DynamoDB client");
        Client { rng, clock: self.clock.clone(), records: self.records.clone(), impatience }
    }
}
