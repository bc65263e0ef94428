//! Handles the responses and timeouts of simulated clients: checks each response against the oracle and retries failed
//! writes.

use bytes::Bytes;
use quorate_protocol::types::{Hlc, Strictness};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, GetReply, Kind, PutReply, RangeReply, ScanReply, WriteMode, decode_control,
};

use super::item_store::{ItemResponse, RequestFailed};
use super::sessions::{Operation, OperationKind, SessionKind};
use super::{range, requests};
use crate::checkers::black_box;
use crate::checkers::feed::WrittenState;
use crate::checkers::history::ClockRange;
use crate::checkers::violation::{Checker, Violation};
use crate::cloned_node;
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::network::parse_frame;

/// The maximum number of attempts to read an item through one node in the final audit.
const AUDIT_ATTEMPTS_MAX: u32 = 5;

/// Checks and handles a response that has reached a client. Responses to earlier attempts are ignored.
pub(crate) fn handle_response(sim: &mut SimCluster, id: u64, attempt: u32, bytes: &Bytes) {
    if sim.workload.operations.get(&id).is_none_or(|operation| operation.attempt != attempt) {
        return;
    }
    let frame = parse_frame(bytes);
    black_box::check_reply(sim, id, &frame);
    crate::pauses::check_latency(sim, id);
    match frame.kind() {
        Some(Kind::Error) => {
            let failure = decode_control::<Failure>(&frame.body, "error").expect("nodes send well-formed errors");
            handle_failure(sim, id, &failure);
        }
        Some(Kind::GetReply) => {
            let reply = GetReply::decode(frame.body).expect("nodes send well-formed replies");
            handle_get_reply(sim, id, reply);
        }
        Some(Kind::PutReply) => {
            let reply = PutReply::decode(frame.body).expect("nodes send well-formed replies");
            handle_put_reply(sim, id, reply);
        }
        Some(Kind::RangeReply) => {
            let reply = RangeReply::decode(frame.body).expect("nodes send well-formed replies");
            range::handle_range_reply(sim, id, reply);
        }
        Some(Kind::ScanReply) => {
            let reply = ScanReply::decode(frame.body).expect("nodes send well-formed replies");
            range::handle_scan_reply(sim, id, &reply);
        }
        kind => {
            let message = format!("operation {id} received a response of unexpected kind {kind:?}");
            sim.report_violation(Checker::Termination, message);
        }
    }
}

fn handle_get_reply(sim: &mut SimCluster, id: u64, reply: GetReply) {
    let Some(operation) = sim.workload.operations.remove(&id) else { return };
    let OperationKind::Get { item, .. } = operation.kind else { return };
    let context = requests::decode_token(sim, item, &reply.token);
    let (now, node) = (sim.now / MS, operation.node + 1);
    let reader = format!("operation {id} (session {}, at n{node}, completed at {now} ms)", operation.session);
    let address = sim.oracle.items[item].address.clone();
    sim.log(|| format!("{reader} read {address:?}: versions {}, vector {:?}", reply.versions.len(), context.vector));
    let clock_range = ClockRange { earliest: operation.clock_range.earliest, ..sim.clock_range() };
    let started_at = if cloned_node::may_read_purged(sim, operation.node) { 0 } else { operation.started_at };
    if let Err(violation) =
        sim.oracle.check_read(item, &reply.versions, &context, (&operation.required, started_at), clock_range, &reader)
    {
        sim.violation.get_or_insert(violation);
    }
    if sim.options.reads_are_monotonic() && operation.strictness == Strictness::Strict && !sim.has_cloned_owner(item) {
        sim.oracle.items[item].required.join(&context.vector);
    }
    sim.stats.gets += 1;
    let session = &mut sim.workload.sessions[operation.session];
    let keeps_values = session.kind == SessionKind::Restorer && !reply.versions.is_empty();
    session.tokens.insert(item, if keeps_values { Bytes::new() } else { reply.token.clone() });
    sim.workload.deliver_response(operation.session, ItemResponse::Get(reply));
    requests::schedule_next_step(sim, operation.session);
}

fn handle_put_reply(sim: &mut SimCluster, id: u64, reply: PutReply) {
    let Some(operation) = sim.workload.operations.remove(&id) else { return };
    let OperationKind::Put { item, mode, write_id, checksum, ref token, .. } = operation.kind else { return };
    requests::retry_late(sim, id, &operation);
    requests::plan_follow_ups(sim, &operation, item);
    // A patch is identified by its write ID alone, so the reply may name an attempt with another value.
    let attempt = sim.oracle.items[item]
        .version(reply.dot)
        .filter(|version| mode == WriteMode::Patch && version.write_id == write_id);
    let checksum = attempt.map_or(checksum, |attempt| attempt.checksum);
    sim.stats.patches += u64::from(mode == WriteMode::Patch);
    sim.stats.guessed_patches += u64::from(requests::decode_token(sim, item, token).is_guess);
    sim.stats.restores += u64::from(write_id.restore_start().is_some());
    if mode == WriteMode::Touch {
        sim.stats.touches += 1;
    } else if let Err(violation) = sim.oracle.check_acked_dot(item, reply.dot, write_id, checksum) {
        sim.violation.get_or_insert(violation);
    }
    let address = sim.oracle.items[item].address.clone();
    sim.log(|| format!("operation {id} wrote {address:?} at n{}: dot {}", operation.node + 1, reply.dot));
    if usize::try_from(operation.attempt).is_ok_and(|attempt| attempt > 1) {
        sim.oracle.items[item].indeterminate += operation.attempt as usize - 1;
    }
    if operation.strictness == Strictness::Strict && reply.stored.primaries() < sim.write_quorum() {
        let message = format!(
            "strict operation {id} was acknowledged by too few owners (owners: {}, fallbacks: {}, W = {})",
            reply.stored.primaries(),
            reply.stored.fallbacks(),
            sim.options.w
        );
        sim.report_violation(Checker::Durability, message);
    }
    sim.stats.hinted_writes += u64::from(reply.stored.primaries() < sim.write_quorum());
    check_acked_copies(sim, id, item, &reply);
    let index_of = |id: quorate_protocol::types::NodeId| sim.nodes[0].view.peer_of(id).map(PeerIndex::as_u16);
    let copies = reply.stored.copies.iter().filter_map(|copy| Some((index_of(copy.node)?, copy.fsynced))).collect();
    if let Some(write) = sim.oracle.writes.get_mut(&write_id) {
        write.set_item(item);
        write.acked.push((reply.dot, copies));
        write.acked_after = (write.coordinators.len(), sim.oracle.items[item].write_count());
    }
    let is_uncloned = |node| index_of(node).is_some_and(|at| !sim.nodes[usize::from(at)].cloned);
    let primaries = reply.stored.copies.iter().filter(|copy| copy.primary && is_uncloned(copy.node)).count();
    // A moving partition has several replica sets, so W owners in total need not be a quorum in each set.
    let is_quorum =
        primaries >= sim.write_quorum() && (reply.stored.fallbacks() == 0 || !sim.options.has_rebalancing());
    if sim.options.reads_see_writes() && is_quorum {
        sim.oracle.items[item].required.add(reply.dot, Hlc::ZERO);
    }
    sim.oracle.items[item].acked.add(reply.dot, Hlc::ZERO);
    sim.feed_history.record_write(item, operation.sent_at..sim.now, WrittenState::Dot(reply.dot), &reply.stored);
    if sim.workload.rng.chance(sim.options.feed.last_writes) {
        sim.workload.retired_items.insert(item);
    }
    sim.stats.puts += 1;
    sim.workload.sessions[operation.session].tokens.insert(item, reply.token.clone());
    sim.workload.deliver_response(operation.session, ItemResponse::Put(reply));
    requests::schedule_next_step(sim, operation.session);
}

/// Checks that a write acknowledgment is accurate (invariant I7). The reply must list at least W copies, each copy must
/// exist, and each copy reported as fsynced must be durable.
fn check_acked_copies(sim: &mut SimCluster, id: u64, item: usize, reply: &PutReply) {
    let history = &sim.oracle.items[item];
    let write_quorum = sim.write_quorum();
    if reply.stored.copies.len() < write_quorum {
        let message =
            format!("operation {id} was acknowledged with only {} of {write_quorum} copies", reply.stored.copies.len());
        sim.violation.get_or_insert(Violation::new(Checker::Durability, message));
    }
    for copy in &reply.stored.copies {
        let peer = sim.nodes[0].view.peer_of(copy.node);
        let Some(node) = peer.and_then(|peer| sim.nodes.get(peer.as_index())) else { continue };
        // A former owner may already have handed over its copy.
        let has_left = sim.options.has_rebalancing() && copy.primary && !node.is_current_owner(history.partition);
        if node.is_degraded() || history.is_forgotten(reply.dot) || has_left {
            continue;
        }
        let has_dot = |node: &crate::node::SimNode, key: &Bytes| {
            let read_durable = || node.disk.stored_durably(history.partition, key);
            let stored = if copy.fsynced { read_durable() } else { node.disk.stored(history.partition, key) };
            stored.and_then(|record| Siblings::decode(record).ok()).is_some_and(|item| item.knows(reply.dot))
        };
        let owners = sim.owners_known_to(PeerIndex::as_u16(peer.unwrap_or(PeerIndex::new(0))), history);
        let mut owners = owners.into_iter().map(|owner| &sim.nodes[usize::from(owner)]);
        // Fallbacks are not notified of moves. While the reply was in flight, an owner known to the fallback may have
        // received the hint, passed it to the new owners and dropped its copy: H9 (old owners hand over first), seed
        // 9310069381.
        let has_moved =
            sim.options.has_rebalancing() && owners.clone().any(|owner| !owner.disk.has_partition(history.partition));
        let found = match copy.primary {
            true => has_dot(node, history.key.as_bytes()),
            // Accept a hint, a delivered hint, or the copy of an owner that acted as a fallback for another replica
            // set.
            false => {
                has_dot(node, history.key.as_bytes())
                    || node.disk.hint_keys(history.partition, &history.key).any(|key| has_dot(node, key))
                    || owners.any(|owner| has_dot(owner, history.key.as_bytes()) || owner.is_degraded())
                    || has_moved && sim.nodes.iter().any(|new_owner| has_dot(new_owner, history.key.as_bytes()))
            }
        };
        if !found {
            let message = format!(
                "the reply to operation {id} reports dot {} of {:?} as {} on {}, but that copy does not exist",
                reply.dot,
                history.address,
                if copy.fsynced { "fsynced" } else { "stored" },
                sim.nodes[0].view.roster.name_of(copy.node)
            );
            sim.violation.get_or_insert(Violation::new(Checker::Durability, message));
        }
    }
}

fn handle_failure(sim: &mut SimCluster, id: u64, failure: &Failure) {
    let Some(operation) = sim.workload.operations.get(&id) else { return };
    let node = operation.node + 1;
    let was_excused = crate::write_offs::was_left_behind(sim, operation.node, operation.sent_at);
    sim.log(|| format!("operation {id} failed at n{node}: {}", failure.message));
    sim.stats.failures += 1;
    let is_unexpected = matches!(
        failure.code,
        FailureCode::BadInput | FailureCode::NotAllowed | FailureCode::Uninitialized | FailureCode::Unsupported
    );
    // A node that is excused, has left or has a replaced disk can be so far behind that the frame fence rejects what it
    // forwards.
    let is_intact = sim.nodes.get(usize::from(node - 1)).is_some_and(|node| !node.is_degraded() && !node.has_left());
    if is_unexpected || failure.code == FailureCode::Stale && is_intact && !was_excused {
        let message = format!("operation {id} is valid but was rejected: {}", failure.message);
        sim.report_violation(Checker::Termination, message);
    }
    match failure.code {
        FailureCode::TooLarge | FailureCode::TooManySiblings | FailureCode::Conflict => {
            abandon_operation(sim, id, failure);
        }
        _ => retry(sim, id, failure),
    }
}

/// Retries or abandons an operation whose current attempt has timed out.
pub(crate) fn handle_timeout(sim: &mut SimCluster, id: u64, attempt: u32) {
    if sim.workload.operations.get(&id).is_some_and(|operation| operation.attempt == attempt) {
        sim.stats.timeouts += 1;
        retry(sim, id, &Failure::new(FailureCode::TimedOut, "timed out"));
    }
}

fn retry(sim: &mut SimCluster, id: u64, failure: &Failure) {
    let Some(operation) = sim.workload.operations.get(&id) else { return };
    let session = &sim.workload.sessions[operation.session];
    let attempts_max = if session.kind == SessionKind::Gateway { 1 } else { sim.options.load.attempts_max };
    let max_attempts = match &operation.kind {
        OperationKind::Put { item, token, .. } if requests::decode_token(sim, *item, token).is_guess => 1,
        OperationKind::Put { .. } => session.http.map_or(attempts_max, |client| client.attempts(attempts_max)),
        OperationKind::Get { .. } | OperationKind::Scan { .. } | OperationKind::Range { .. } => 1,
    };
    if operation.attempt >= max_attempts {
        return abandon_operation(sim, id, failure);
    }
    let node = requests::random_node(sim);
    requests::send_attempt(sim, id, node);
}

fn abandon_operation(sim: &mut SimCluster, id: u64, failure: &Failure) {
    let Some(operation) = sim.workload.operations.remove(&id) else { return };
    let session = operation.session;
    requests::retry_late(sim, id, &operation);
    if sim.workload.sessions[session].kind == SessionKind::Auditor {
        return handle_audit_failure(sim, &operation, &failure.message);
    }
    if let OperationKind::Put { item, .. } = operation.kind {
        sim.oracle.items[item].indeterminate += operation.attempt as usize;
    }
    sim.workload.deliver_response(session, ItemResponse::Failed(RequestFailed(failure.code)));
    // Cancel any planned write, because the read that it depends on has failed.
    sim.workload.sessions[session].next_write = None;
    requests::schedule_next_step(sim, session);
}

fn handle_audit_failure(sim: &mut SimCluster, operation: &Operation, reason: &str) {
    let OperationKind::Get { item, .. } = operation.kind else { return };
    let attempts = u32::from(sim.workload.sessions[operation.session].preferred_node) + 1;
    if attempts >= AUDIT_ATTEMPTS_MAX {
        let address = &sim.oracle.items[item].address;
        let message = format!(
            "cannot read {address:?} at n{} in {attempts} attempts, although all faults are healed: {reason}",
            operation.node + 1
        );
        sim.report_violation(Checker::Termination, message);
        return;
    }
    sim.workload.audits.push_back((item, operation.node, attempts));
    requests::schedule_next_step(sim, operation.session);
}
