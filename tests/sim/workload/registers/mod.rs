//! The clients of a linearizable table, whose histories checker 13 tests for linearizability.
//!
//! The clients compete for a few *active* items. The active set moves around a ring of items, so that each one is idle
//! for long enough to be purged and is then used again. After the faults have ended, every item must be readable and
//! writable. Histories use virtual microseconds, and end early if the run exceeds the fault tolerance.

pub(crate) mod attempts;
pub(crate) mod options;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_history::register::{self as history, CheckError, RegisterHistory, WriteHandle};
use quorate_model::item_store::{Attempt, drop_corrupt_items};
use quorate_model::registers::WriteError;
use quorate_protocol::register::{Change, Condition, Outcome, Revision};
use quorate_protocol::types::{Address, Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::wire::{Decision, GetReply, RangeReply, RangeRequest, ScanRequest, UpdateReply, UpdateRequest};

use self::attempts::{RegisterRequest, Sender, random_member};
use super::item_store::ItemResponse;
use super::range::is_skipped;
use super::requests::{choose_grouping, with_sort_key};
use crate::checkers::register_reads;
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::node::{WALL_START_MS, owners_of};
use crate::options::SimOptions;
use crate::rng::SimRng;

pub(super) const TABLE: &str = "registers.cas";
/// The number of items that are idle at any time.
const IDLE_ITEMS: u64 = 3;
/// The interval at which one item becomes idle and another active.
const SHIFT_NS: u64 = 1_500 * MS;
/// The number of requests after which a client gives up an operation. In the final audit, that is a violation.
const REQUESTS_MAX: u32 = 8;
/// The probability that a client gives up a write of unknown outcome, as an S3 client must, in parts per million.
const ABANDON_CHANCE: u32 = 200_000;
/// An upper bound on the drift of a wall clock during a run.
const DRIFT_MS_MAX: u64 = 100;
/// One in this many puts and deletes has a revision floor.
const FLOOR_INTERVAL: u64 = 50;
/// The time by which a revision floor is ahead. It is short, so that the tombstones are still purged during the run.
const FLOOR_AHEAD_MS: u64 = 1_000;

/// An operation in progress. It takes several requests if it is renumbered or resolved.
#[derive(Debug)]
struct Operation {
    item: usize,
    request: RegisterRequest,
    node: u16,
    began: u64,
    requests: u32,
    /// The entry of a write in the item's history.
    handle: Option<WriteHandle>,
}

/// A write that was answered with an unknown outcome.
#[derive(Debug)]
struct UnknownWrite {
    item: usize,
    handle: WriteHandle,
    answered_at: u64,
}

#[derive(Debug)]
struct Client {
    operation: Option<Operation>,
    last_write: WriteId,
    /// The milliseconds by which the client's clock is ahead.
    clock_offset: i64,
    /// The last revision that the client saw of each item.
    revisions: BTreeMap<usize, Revision>,
}

/// The simulated clients of the linearizable table, and the history of each of its items.
#[derive(Debug)]
pub(crate) struct RegisterWorkload {
    rng: SimRng,
    clients: Vec<Client>,
    started: u64,
    /// The item at each position of the ring. It is replaced when its history is full.
    ring: BTreeMap<u64, usize>,
    histories: BTreeMap<usize, RegisterHistory>,
    unknown_writes: BTreeMap<WriteId, UnknownWrite>,
    /// The remaining operations of the final audit, last one first: an item and a change, or `None` for a read.
    audits: Vec<(usize, Option<Change>)>,
}

impl RegisterWorkload {
    pub(crate) fn new(options: &SimOptions) -> Self {
        let mut rng = SimRng::new(options.seed, "register clients");
        let client = |_| Client {
            operation: None,
            last_write: WriteId::of_caller(rng.next_u64(), Hlc::ZERO),
            clock_offset: rng.pick(&[0, 0, -3_600_000, 3_600_000]),
            revisions: BTreeMap::new(),
        };
        let clients = (0..options.load.registers.clients).map(client).collect();
        Self {
            rng,
            clients,
            started: 0,
            ring: BTreeMap::new(),
            histories: BTreeMap::new(),
            unknown_writes: BTreeMap::new(),
            audits: Vec::new(),
        }
    }

    pub(crate) fn start(&self, sim: &mut SimCluster) {
        (0..self.clients.len()).for_each(|client| sim.events.push(50 * MS, SimEvent::RegisterStep { client }));
    }

    /// Returns whether the load or the final audit has operations left.
    pub(crate) fn is_busy(&self, sim: &SimCluster) -> bool {
        self.has_load(sim) || !self.audits.is_empty() || self.clients.iter().any(|client| client.operation.is_some())
    }

    fn has_load(&self, sim: &SimCluster) -> bool {
        let options = &sim.options.load.registers;
        sim.phase == RunPhase::Load && self.started < options.operations && sim.now < options.duration_ms_max * MS
    }

    /// Starts the final audit, in which one client reads, writes and again reads every item.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        let audit = |&item| [(item, None), (item, Some(Change::add(1))), (item, None)];
        self.audits = self.histories.keys().flat_map(audit).collect();
        if !self.audits.is_empty() {
            // With a wrong clock, a write that a node forwards twice is not renumbered and cannot be resolved.
            let auditor = &mut self.clients[0];
            (auditor.clock_offset, auditor.last_write) = (0, WriteId::of_caller(self.rng.next_u64(), Hlc::ZERO));
            self.step(sim, 0);
        }
    }

    /// Checks all histories. One that is too large to check also fails the run.
    pub(crate) fn check_histories(&mut self, sim: &mut SimCluster) {
        // I24 (reads settle writes) does not cover a retry or a delayed attempt until that has been proposed too.
        for (write_id, write) in &self.unknown_writes {
            let history = self.histories.get_mut(&write.item).expect("the write is in the history of its item");
            history.settle(write.handle, write.answered_at.max(sim.proposals.proposed_at(*write_id)) / 1_000);
        }
        for (item, history) in &self.histories {
            match history.check() {
                Ok(replies) => sim.stats.register_replies += replies as u64,
                Err(error) => {
                    let is_verdict = matches!(error, CheckError::NotLinearizable(_));
                    let checker = if is_verdict { Checker::Linearizability } else { Checker::Bounds };
                    sim.report_violation(checker, format!("{:?}: {error}", sim.oracle.items[*item].address));
                }
            }
            sim.stats.register_histories += 1;
            sim.stats.register_histories_cut_short += u64::from(!is_within_tolerance(sim));
        }
    }

    /// Sends the next request of a client's operation, or starts a new operation.
    pub(crate) fn step(&mut self, sim: &mut SimCluster, client: usize) {
        let operation = self.clients[client].operation.take().or_else(|| self.next_operation(sim, client));
        // The cluster has to become idle after the load. The outcome of an unfinished write stays unknown.
        let Some(mut operation) = operation.filter(|_| matches!(sim.phase, RunPhase::Load | RunPhase::Check)) else {
            return;
        };
        operation.requests += 1;
        attempts::send(sim, Sender::Client(client), operation.request.clone(), operation.node);
        self.clients[client].operation = Some(operation);
    }

    fn next_operation(&mut self, sim: &mut SimCluster, client: usize) -> Option<Operation> {
        let (item, request) = match self.audits.pop() {
            Some((item, None)) => {
                register_reads::begin_audit(sim, item);
                (item, RegisterRequest::Get(sim.oracle.items[item].address.clone()))
            }
            Some((item, Some(change))) => (item, self.new_update(sim, client, item, Condition::None, change)),
            None if self.has_load(sim) => {
                let item = self.choose_item(sim);
                (item, self.random_request(sim, client, item))
            }
            None => return None,
        };
        self.started += 1;
        let node = match self.rng.chance(sim.options.load.registers.routed) {
            true => owners_of(sim.layout(), sim.oracle.items[item].partition)[0],
            false => random_member(sim),
        };
        let began = sim.now / 1_000;
        let handle = match &request {
            RegisterRequest::Update(update, _) => {
                let write = describe(sim, update);
                self.history(sim, item).map(|history| history.begin_write(began, write))
            }
            _ => None,
        };
        Some(Operation { item, request, node, began, requests: 0, handle })
    }

    fn history(&mut self, sim: &SimCluster, item: usize) -> Option<&mut RegisterHistory> {
        self.histories.get_mut(&item).filter(|_| is_within_tolerance(sim))
    }

    fn choose_item(&mut self, sim: &mut SimCluster) -> usize {
        let active = sim.options.load.registers.active_items;
        let position = (sim.now / SHIFT_NS + self.rng.below(active)) % (active + IDLE_ITEMS);
        if self.ring.get(&position).is_none_or(|item| self.histories[item].is_full()) {
            let (key, sort) = (format!("key-{}", position / 2), format!("item-{}", self.histories.len()));
            let address = Address::new(TABLE.into(), key.into(), sort.into()).expect("the generated key is valid");
            let item = sim.oracle.register_index(&address, sim.newest_metadata.layout());
            self.histories.insert(item, RegisterHistory::default());
            self.ring.insert(position, item);
        }
        self.ring[&position]
    }

    fn random_request(&mut self, sim: &SimCluster, client: usize, item: usize) -> RegisterRequest {
        let (rng, options) = (&mut self.rng, &sim.options.load.registers);
        let (address, partition) = (&sim.oracle.items[item].address, sim.oracle.items[item].partition);
        if rng.chance(options.reads) {
            let (after, range) = (Bytes::new(), RangeRequest::from(with_sort_key(address, Bytes::new())));
            return match rng.below(8) {
                0 => RegisterRequest::Scan(ScanRequest {
                    partition,
                    limit: 100,
                    table: TABLE.into(),
                    after,
                    use_quorum: true,
                }),
                1 | 2 if rng.chance(300_000) => RegisterRequest::Range(RangeRequest { reverse: true, ..range }),
                1 | 2 => RegisterRequest::Range(RangeRequest { grouping: choose_grouping(sim), ..range }),
                3 if self.started.is_multiple_of(2) => {
                    RegisterRequest::EmptyPartitions(ScanRequest::for_empty_partitions(TABLE.into()))
                }
                _ => RegisterRequest::Get(address.clone()),
            };
        }
        let seen = self.clients[client]
            .revisions
            .get(&item)
            .map_or(Condition::Absent, |revision| Condition::Revision(*revision));
        let condition =
            rng.pick(&[Condition::None, Condition::None, Condition::Absent, Condition::Present, seen, seen]);
        let ttl = rng.chance(options.expiring).then(|| Duration::from_millis(2_000 >> rng.below(10)));
        let mut expires_at = ttl.map_or(Ok(Expiry::NEVER), Expiry::relative).expect("the TTL is valid");
        // If several clocks are wrong, the checker cannot tell when the coordinator starts a TTL.
        if sim.options.nemesis.only_wrong_clock.is_none() {
            expires_at = expires_at.resolve(WallTime::from_millis(sim.wall_clock()));
        }
        let change = if rng.chance(options.deletes) {
            Change::Delete
        } else if rng.chance(500_000) {
            Change::Put { value: (self.started * 1_000_000).to_string().into(), expires_at, preserved_time: None }
        } else {
            let bounds = 0..=rng.pick(&[1_000, i64::MAX, i64::MAX, i64::MAX]);
            Change::Add { delta: rng.between(1, 1_000).cast_signed(), bounds, expires_at }
        };
        self.new_update(sim, client, item, condition, change)
    }

    fn new_update(
        &mut self,
        sim: &SimCluster,
        client: usize,
        item: usize,
        condition: Condition,
        change: Change,
    ) -> RegisterRequest {
        let Client { last_write, clock_offset, .. } = &mut self.clients[client];
        let now = WallTime::from_millis(sim.wall_clock().saturating_add_signed(*clock_offset));
        // A caller's next write hides what happens when its receipt is evicted, so callers change from time to time.
        let caller = if self.rng.chance(100_000) { self.rng.next_u64() } else { last_write.caller() };
        *last_write = WriteId::of_caller(caller, last_write.sequence().tick(now));
        let address = sim.oracle.items[item].address.clone();
        // A floor delays purging, which the scenarios of several injected bugs need.
        let has_floor = sim.options.bug.is_none()
            && self.started.is_multiple_of(FLOOR_INTERVAL)
            && !matches!(change, Change::Add { .. });
        let ahead = Hlc::at(WallTime::from_millis(sim.wall_clock() + FLOOR_AHEAD_MS));
        let revision_floor = has_floor.then_some(Revision::new(ahead.to_bits()));
        let update = UpdateRequest { revision_floor, ..UpdateRequest::new(address, *last_write, condition, change) };
        RegisterRequest::Update(update, Attempt::First)
    }

    /// Records the result of a client's request, and schedules the client's next step.
    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, client: usize, response: ItemResponse) {
        let operation = self.clients[client].operation.take().expect("the client has sent a request");
        match response {
            ItemResponse::Get(reply) => self.record_read(sim, client, &operation, Some(&reply)),
            ItemResponse::Range(page) => self.record_range(sim, client, &operation, page),
            // A scan may list a deleted item, but must not omit a present one.
            ItemResponse::Scan(page) => {
                let key = sim.oracle.items[operation.item].key.as_bytes();
                if !page.more && page.items.iter().all(|item| item.key != key) {
                    self.record_read(sim, client, &operation, None);
                }
            }
            ItemResponse::EmptyPartitions(empty) => {
                if empty.contains(&sim.oracle.items[operation.item].partition) {
                    self.record_read(sim, client, &operation, None);
                }
            }
            ItemResponse::Update(Ok(UpdateReply::Decided(decision))) => {
                self.record_decision(sim, client, &operation, &decision);
            }
            undecided => return self.retry(sim, client, operation, &undecided),
        }
        self.pause(sim, client);
    }

    /// Schedules a client's next operation. Long pauses end at common times, so that the clients still compete.
    fn pause(&mut self, sim: &mut SimCluster, client: usize) {
        let at = match sim.phase == RunPhase::Load && self.rng.chance(300_000) {
            true => (sim.now + MS).next_multiple_of(sim.options.load.think_us_max * 1_000),
            false => sim.now,
        };
        sim.events.push(at + self.rng.between(1_000, MS), SimEvent::RegisterStep { client });
    }

    /// Continues or gives up an operation whose request brought no result.
    fn retry(&mut self, sim: &mut SimCluster, client: usize, mut operation: Operation, response: &ItemResponse) {
        let is_unknown = matches!(response, ItemResponse::Update(Err(WriteError::OutcomeUnknown { .. })));
        let persists = self.has_load(sim) && !(is_unknown && self.rng.chance(ABANDON_CHANCE));
        if let (true, RegisterRequest::Update(update, _), Some(handle)) =
            (is_unknown, &operation.request, operation.handle)
        {
            let write = UnknownWrite { item: operation.item, handle, answered_at: sim.now };
            self.unknown_writes.entry(update.write_id).or_insert(write);
        }
        let (state, mut pause_ms) = (&mut self.clients[client], 0);
        if let RegisterRequest::Update(update, attempt) = &mut operation.request {
            let mut sequence = update.write_id.sequence();
            if let ItemResponse::Update(Ok(UpdateReply::Renumber(suggested))) = response {
                sequence = *suggested;
                state.clock_offset = sequence.wall_time().as_millis().wrapping_sub(sim.wall_clock()).cast_signed();
                sim.stats.register_renumbers += 1;
            }
            state.last_write = WriteId::of_caller(self.rng.next_u64(), sequence);
            match is_unknown {
                true if self.rng.chance(500_000) => *attempt = Attempt::Repeat,
                true => {
                    (*attempt, update.condition, update.change) = (Attempt::Repeat, Condition::None, Change::Resolve);
                    update.revision_floor = None;
                }
                false => update.write_id = state.last_write,
            }
            update.checksum = update.expected_checksum();
        }
        let has_failed = !matches!(response, ItemResponse::Update(Ok(_)));
        if has_failed {
            (operation.node, pause_ms) = (random_member(sim), self.rng.below(4 << operation.requests));
        }
        if operation.requests < REQUESTS_MAX
            && ((is_unknown || !has_failed) && persists || sim.phase == RunPhase::Check)
        {
            state.operation = Some(operation);
            return sim.events.push(sim.now + pause_ms * MS, SimEvent::RegisterStep { client });
        }
        if sim.phase == RunPhase::Check {
            sim.report_violation(Checker::Termination, format!("{operation:?} fails although all faults are healed"));
        }
        match self.history(sim, operation.item).zip(operation.handle) {
            Some((history, handle)) if is_unknown => history.abandon(handle),
            Some((history, handle)) => history.cancel(handle, sim.now / 1_000),
            None => {}
        }
        self.pause(sim, client);
    }

    /// Records what a read found. `reply` is `None` if a listing omitted the item.
    fn record_read(&mut self, sim: &mut SimCluster, client: usize, operation: &Operation, reply: Option<&GetReply>) {
        if let Some(reply) = reply {
            register_reads::check_read(sim, operation.item, operation.began * 1_000, reply);
        }
        let Some(history) = self.history(sim, operation.item) else { return };
        let period = operation.began..=sim.now / 1_000;
        let Some(reply) = reply else { return history.omit(period) };
        let revision = Revision::from_token(&reply.token).expect("a linearizable item has a revision");
        let parse = |value: &[u8]| String::from_utf8_lossy(value).parse().expect("the clients write only numbers");
        history.read(period, reply.versions.first().map(|version| parse(&version.value)), revision.as_u64());
        self.clients[client].revisions.insert(operation.item, revision);
    }

    fn record_range(&mut self, sim: &mut SimCluster, client: usize, operation: &Operation, mut page: RangeReply) {
        let RegisterRequest::Range(request) = &operation.request else { unreachable!("only a range returns a page") };
        // A shard leaves the checksums of a page on which two owners agree to the client.
        drop_corrupt_items(request, &mut page);
        let sort = sim.oracle.items[operation.item].address.sort();
        match page.items.iter().find(|(returned, _)| returned == sort) {
            Some((_, Some(reply))) => self.record_read(sim, client, operation, Some(reply)),
            None if page.end && !is_skipped(request.grouping.as_ref(), &page, sort) => {
                self.record_read(sim, client, operation, None);
            }
            // The item needs a separate read, follows another item of its group, or is on a later page.
            _ => {}
        }
    }

    fn record_decision(&mut self, sim: &mut SimCluster, client: usize, operation: &Operation, decision: &Decision) {
        if let RegisterRequest::Update(update, _) = &operation.request
            && decision.outcome.is_applied()
            && Some(decision.revision) <= update.revision_floor
        {
            sim.report_violation(Checker::Linearizability, format!("{update:?} got revision {}", decision.revision));
        }
        sim.stats.register_replays += u64::from(decision.replayed);
        sim.stats.register_cancellations += u64::from(decision.outcome == Outcome::Canceled);
        self.clients[client].revisions.insert(operation.item, decision.revision);
        if let Some(current) = &decision.current {
            self.record_read(sim, client, operation, Some(current));
        }
        let Some((history, handle)) = self.history(sim, operation.item).zip(operation.handle) else { return };
        let outcome = match decision.outcome {
            Outcome::Applied => history::Outcome::Applied,
            Outcome::Added(sum) => history::Outcome::Added(sum),
            Outcome::ConditionFailed => history::Outcome::ConditionFailed,
            Outcome::OutOfBounds => history::Outcome::OutOfBounds,
            Outcome::Canceled => return history.cancel(handle, sim.now / 1_000),
            Outcome::NotANumber => unreachable!("the clients write only numbers"),
        };
        history.decide(handle, sim.now / 1_000, outcome, decision.revision.as_u64());
    }
}

/// Translates a new write for the history checker.
fn describe(sim: &SimCluster, update: &UpdateRequest) -> history::Write {
    let condition = match update.condition {
        Condition::None => history::Condition::None,
        Condition::Absent => history::Condition::Absent,
        Condition::Present => history::Condition::Present,
        Condition::Revision(revision) => history::Condition::Revision(revision.as_u64()),
    };
    let (change, expires_at) = match update.change.clone() {
        Change::Put { value, expires_at, .. } => {
            (history::Change::Put(String::from_utf8_lossy(&value).parse().expect("the value is a number")), expires_at)
        }
        Change::Add { delta, bounds, expires_at } => (history::Change::Add { delta, bounds }, expires_at),
        Change::Delete => (history::Change::Delete, Expiry::NEVER),
        Change::Resolve => unreachable!("a resolve only continues an earlier write"),
    };
    let expires = expires_at.resolve(WallTime::from_millis(sim.wall_clock())).time().map(|time| {
        let at = time.as_millis() - WALL_START_MS.cast_unsigned();
        match sim.options.nemesis.clock_skew_ms_max {
            // I50 (one wrong clock shortens no lifetime). The TTL starts when the write is applied.
            _ if sim.options.nemesis.only_wrong_clock.is_some() => at * 1_000..=u64::MAX,
            0 => at * 1_000..=at * 1_000,
            // A coordinator whose clock has drifted beyond the tolerated skew expires nothing.
            skew => at.saturating_sub(skew / 2 + DRIFT_MS_MAX) * 1_000..=u64::MAX,
        }
    });
    history::Write { condition, change, expires }
}
