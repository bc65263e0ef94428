//! Sends requests for linearizable items, and retries them at other nodes by the rules of the client library.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_model::registers::{OpenAttempts, WriteError};
use quorate_protocol::types::{Address, Consistency, Instant};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, GetReply, GetRequest, Header, Kind, RangeReply, RangeRequest, ScanReply,
    ScanRequest, UpdateReply, UpdateRequest, WaitRequest, decode_control,
};

use crate::checkers::feed::WrittenState;
use crate::checkers::registers::{check_decision, check_not_applied};
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::network::{CLIENT_LATENCY_NS_MAX, parse_frame};
use crate::workload::item_store::{ItemResponse, RequestFailed};
use crate::workload::requests::{self, LATE_ATTEMPT, TIMEOUT_SLACK_NS};

/// The lowest operation ID of a request for a linearizable item. No run has that many other operations.
pub(crate) const FIRST_ID: u64 = 1_000_000_000;
/// The longest delay of a stalled attempt. It can outlast the receipt of its write and the purge of its item.
const STALL_MS_MAX: u64 = 8_000;
/// The longest pause between an error and the next attempt.
const RETRY_MS_MAX: u64 = 50;
/// The time budget of a request after the faults have ended.
const HEALED_BUDGET_MS: u64 = 2_000;

/// A request for a linearizable table.
#[derive(Debug, Clone)]
pub(crate) enum RegisterRequest {
    Get(Address),
    Guess(Address),
    Update(UpdateRequest, Attempt),
    Range(RangeRequest),
    Scan(ScanRequest),
    EmptyPartitions(ScanRequest),
    Wait(WaitRequest),
}

/// The simulated client that waits for a response.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sender {
    /// A client of the register workload.
    Client(usize),
    /// The session of a `SimItemStore`.
    Session(usize),
    /// A front end of the DynamoDB API, with the number of the request.
    DynamoDb(u64),
}

#[derive(Debug)]
struct PendingRequest {
    sender: Sender,
    request: RegisterRequest,
    started_at: u64,
    attempt: u32,
    open: OpenAttempts,
}

/// The requests for linearizable tables that are in flight.
#[derive(Debug, Default)]
pub(crate) struct RegisterRequests {
    pending: BTreeMap<u64, PendingRequest>,
    pub(crate) started: u64,
}

impl RegisterRequests {
    pub(crate) fn oldest_start(&self) -> Option<u64> {
        self.pending.values().next().map(|pending| pending.started_at)
    }
}

/// Sends a request of a `SimItemStore`.
pub(crate) fn send_for_session(sim: &mut SimCluster, session_idx: usize, request: RegisterRequest) {
    sim.workload.sessions[session_idx].busy = true;
    let node = requests::choose_node(sim, session_idx);
    send(sim, Sender::Session(session_idx), request, node);
}

/// Sends the first attempt of a request to `node`.
pub(crate) fn send(sim: &mut SimCluster, sender: Sender, request: RegisterRequest, node: u16) {
    if let RegisterRequest::Get(address) | RegisterRequest::Update(UpdateRequest { address, .. }, _) = &request {
        sim.oracle.register_index(address, sim.newest_metadata.layout());
    }
    if let RegisterRequest::Update(update, _) = &request
        && sim.options.load.backups.clients > 0
    {
        sim.register_writes.record_request(update, sim.now);
    }
    let first = if let RegisterRequest::Update(_, first) = request { first } else { Attempt::First };
    let id = FIRST_ID + sim.register_requests.started;
    sim.trace(|| Some(format!("operation {id} of {sender:?} is {request:?}")));
    let pending = PendingRequest { sender, request, started_at: sim.now, attempt: 0, open: OpenAttempts::new(first) };
    sim.register_requests.started += 1;
    sim.register_requests.pending.insert(id, pending);
    send_attempt(sim, id, node);
}

/// Returns a random node that has not been removed.
pub(crate) fn random_member(sim: &mut SimCluster) -> u16 {
    let members: Vec<u16> = (0..sim.options.nodes).filter(|at| !sim.nodes[usize::from(*at)].removed).collect();
    sim.workload.rng.pick(&members)
}

fn send_attempt(sim: &mut SimCluster, id: u64, node: u16) {
    let node = requests::choose_process(sim, node);
    let pending = sim.register_requests.pending.get_mut(&id).expect("the request is in flight");
    let (rng, load, is_loading) = (&mut sim.workload.rng, &sim.options.load, sim.phase == RunPhase::Load);
    pending.attempt += 1;
    let (kind, body) = match &pending.request {
        RegisterRequest::Get(address) => {
            // The quorum options of a get must make no difference.
            let consistency = rng.pick(&[Consistency::strict(0), Consistency::sloppy(1)]);
            (Kind::Get, GetRequest { address: address.clone(), consistency }.to_body())
        }
        RegisterRequest::Update(update, _) => (Kind::Update, update.to_body()),
        RegisterRequest::Range(range) => (Kind::Range, range.to_body()),
        RegisterRequest::Scan(scan) => (Kind::Scan, scan.to_body()),
        RegisterRequest::Guess(address) => {
            (Kind::Guess, GetRequest { address: address.clone(), consistency: Consistency::strict(0) }.to_body())
        }
        RegisterRequest::EmptyPartitions(scan) => (Kind::EmptyPartitions, scan.to_body()),
        RegisterRequest::Wait(wait) => (Kind::Wait, wait.to_body()),
    };
    let budget = if is_loading { rng.between(load.budget_ms_min, load.budget_ms_max) } else { HEALED_BUDGET_MS };
    let is_repeat = pending.open.start() == Attempt::Repeat && kind.is_write();
    let is_unrouted = rng.chance(300_000);
    let attempt = pending.attempt;
    let arrival = sim.now + rng.between(20_000, CLIENT_LATENCY_NS_MAX);
    let is_stalled = is_loading && kind.is_write() && rng.chance(load.registers.stalled);
    let stall_ms = if is_stalled { rng.between(1, STALL_MS_MAX) >> rng.pick(&[0, 4, 8]) } else { 0 };
    let update = if let RegisterRequest::Update(update, _) = &pending.request { Some(update) } else { None };
    // A write with a deadline comes from a front end, which shares its clock with the shard.
    let deadline = update.and_then(|update| update.deadline).map_or(u64::MAX, Instant::as_nanos);
    let budget = budget.min(deadline.saturating_sub(arrival + stall_ms * MS) / MS);
    if budget == 0 {
        pending.open.record_failure(FailureCode::NotApplied);
        return sim.events.push(arrival, SimEvent::Timeout { operation: id, attempt });
    }
    let budget_ms = u32::try_from(budget).expect("a time budget is at most a few seconds");
    let header = Header::new(kind, id, budget_ms, sim.nodes[0].view.layout.id()).without_tombstones();
    let header = if is_repeat { header.as_repeat() } else { header };
    let header = if is_unrouted { header.as_unrouted() } else { header };
    let header = update.map_or(header, |update| header.with_receipt_key(update.receipt_key));
    let bytes = Frame::new(header, body).to_bytes();
    if is_stalled {
        // The client loses its connection and retries at once, while this attempt is still on its way.
        let request = SimEvent::Request { node, operation: id, attempt: LATE_ATTEMPT, bytes };
        sim.events.push(arrival + stall_ms * MS, request);
        return sim.events.push(arrival, SimEvent::Timeout { operation: id, attempt });
    }
    sim.events.push(arrival, SimEvent::Request { node, operation: id, attempt, bytes });
    sim.events.push(arrival + budget * MS + TIMEOUT_SLACK_NS, SimEvent::Timeout { operation: id, attempt });
}

/// Handles the response to an attempt, and returns the result of the request if it is complete.
pub(crate) fn handle_response(
    sim: &mut SimCluster,
    id: u64,
    attempt: u32,
    bytes: &Bytes,
) -> Option<(Sender, ItemResponse)> {
    let pending = sim.register_requests.pending.get_mut(&id).filter(|pending| pending.attempt == attempt)?;
    let frame = parse_frame(bytes);
    if frame.kind() == Some(Kind::Error) {
        let failure = decode_control::<Failure>(&frame.body, "error").expect("nodes send well-formed errors");
        pending.open.record_failure(failure.code);
        sim.log(|| format!("operation {id} failed with {:?}: {}", failure.code, failure.message));
        sim.stats.failures += 1;
        if !failure.code.is_retryable() && failure.code != FailureCode::OutcomeUnknown {
            sim.report_violation(Checker::Termination, format!("operation {id} is valid but was rejected: {failure}"));
        }
        let pause = sim.workload.rng.between(1, RETRY_MS_MAX) * MS;
        sim.events.push(sim.now + pause, SimEvent::Timeout { operation: id, attempt });
        return None;
    }
    let PendingRequest { sender, request, started_at, .. } = sim.register_requests.pending.remove(&id)?;
    let response = match &request {
        RegisterRequest::Get(_) => GetReply::decode(frame.body).map(ItemResponse::Get),
        RegisterRequest::Range(_) => RangeReply::decode(frame.body).map(ItemResponse::Range),
        RegisterRequest::Scan(_) => ScanReply::decode(frame.body).map(ItemResponse::Scan),
        RegisterRequest::Guess(_) if frame.kind() == Some(Kind::Pong) => Ok(ItemResponse::Guess(None)),
        RegisterRequest::Guess(_) => GetReply::decode(frame.body).map(|reply| ItemResponse::Guess(Some(reply))),
        RegisterRequest::EmptyPartitions(_) => decode_control(&frame.body, "list").map(ItemResponse::EmptyPartitions),
        RegisterRequest::Wait(_) => Ok(ItemResponse::Waited),
        RegisterRequest::Update(update, first) => UpdateReply::decode_for(update, frame.body).map(|reply| {
            let item = sim.oracle.register_index(&update.address, sim.newest_metadata.layout());
            match &reply {
                UpdateReply::Decided(decision) => check_decision(sim, item, decision),
                UpdateReply::Renumber(_) => check_not_applied(sim, item, update.write_id),
            }
            if let UpdateReply::Decided(decision) = &reply
                && decision.outcome.is_applied()
            {
                sim.register_writes.record_applied(&update.address, decision, sim.now);
                // The receipt of an earlier request may be as old as the run.
                let sent_at = if decision.replayed && *first == Attempt::Repeat { 0 } else { started_at };
                sim.feed_history.record_write(
                    item,
                    sent_at..sim.now,
                    WrittenState::Revision(decision.revision),
                    &decision.stored(),
                );
            }
            ItemResponse::Update(Ok(reply))
        }),
    };
    let response = response.expect("nodes send well-formed replies");
    sim.trace(|| Some(format!("operation {id} returns {response:?}")));
    Some((sender, response))
}

/// Retries a request whose attempt has failed or timed out. Returns its result if it has no attempts left.
pub(crate) fn handle_timeout(sim: &mut SimCluster, id: u64, attempt: u32) -> Option<(Sender, ItemResponse)> {
    sim.register_requests.pending.get(&id).filter(|pending| pending.attempt == attempt)?;
    if attempt < sim.options.load.attempts_max {
        let node = random_member(sim);
        send_attempt(sim, id, node);
        return None;
    }
    let PendingRequest { sender, request, open, .. } = sim.register_requests.pending.remove(&id)?;
    let cause = RequestFailed(FailureCode::TimedOut);
    let RegisterRequest::Update(update, _) = request else { return Some((sender, ItemResponse::Failed(cause))) };
    let error = open.classify(update.write_id, None, cause);
    if matches!(error, WriteError::NotApplied(_)) {
        let item = sim.oracle.register_index(&update.address, sim.newest_metadata.layout());
        check_not_applied(sim, item, update.write_id);
    }
    Some((sender, ItemResponse::Update(Err(error))))
}
