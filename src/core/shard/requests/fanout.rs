//! Replica selection and hedging for quorum reads.
//!
//! The coordinator contacts only as many replicas as the quorum needs, so the cost of a read depends on R, not on N. It
//! prefers owners that are responding promptly, and replaces one whose reply does not count. When no owner is left, a
//! sloppy read continues with fallbacks.
//!
//! Because no spare request is in flight, one slow replica would delay the whole read. The coordinator therefore sends
//! a hedged request: when a replica takes longer than the faster peers usually do, one more replica is contacted (see
//! `quorate_protocol::latency`). A budget limits hedging to about 5% of reads, apart from those that wait for a paused
//! replica, for the local disk or for very long (`ReadCoordinator::hedge`).

use quorate_protocol::latency::{Congestion, WaitingRequest};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{Kind, ReadRequest, WriteMode};

use super::fallback::send_fallback_read;
use super::operation::{CoordinatorRole, Operation, ReadPurpose};
use super::overwrite::encode_read_request;
use super::replicate::Replicator;
use super::timers::TimerKind;
use super::witness::may_contact;
use super::write::may_be_purged;
use crate::local::{ReadNeed, ShardContext};
use crate::quorum::{ReplicaRead, Slot};

/// Time after which a read that waits for a replica's fsync is hedged regardless of the budget. Most fsyncs are faster.
pub(super) const FSYNC_WAIT: core::time::Duration = core::time::Duration::from_millis(10);

/// Contacts more replicas until the received and outstanding replies are enough to meet the quorum, or until no replica
/// is left.
pub(super) fn fill_read_quorum(cx: &mut ShardContext<'_>, operation: &mut Operation) {
    let unverified = cx.is_unverified(operation.partition);
    while let Some(read) = &operation.read {
        // An unverified local copy does not count toward R, so another replica is needed in its place.
        let mut contacted = read.contacted;
        if unverified {
            contacted.remove(operation.local_slot);
        }
        let (missing, _) = read.quorum.missing(contacted);
        if missing <= usize::from(read.fallbacks_pending) || !send_next_read(cx, operation) {
            return;
        }
    }
}

/// Sends a read to the highest-ranked owner that has not been contacted yet, or to a fallback if there is no such
/// owner.
///
/// An owner that is down is skipped and does not count toward R. Returns `false` if no request was sent.
pub(super) fn send_next_read(cx: &mut ShardContext<'_>, operation: &mut Operation) -> bool {
    // A verified owner reads its full local copy, so its peers need to send only the header of a large item.
    let has_full_local_copy = operation.role == CoordinatorRole::Owner && !cx.is_unverified(operation.partition);
    let need = operation.read_need();
    let header = operation.request_header(cx, Kind::Read);
    loop {
        let Some(read) = &mut operation.read else { return false };
        let owners = &operation.owners;
        let candidates = owners.slots().filter(|slot| !read.contacted.contains(*slot));
        // Prefer owners that bring the quorum closer (during a move, one replica set may already have enough), then
        // responsive owners, then near ones, then preference-list order.
        let (_, needed) = read.quorum.missing(read.contacted);
        let rank = |slot: &Slot| {
            let preference = cx.env().peers.preference(owners.peer(*slot), cx.now().instant);
            (!needed.contains(*slot), preference, *slot)
        };
        let Some(slot) = candidates.min_by_key(rank) else { return send_fallback_read(cx, operation) };
        read.contacted.insert(slot);
        let peer = owners.peer(slot);
        let is_skipped = !may_contact(cx.env(), operation, peer);
        let Some(read) = &mut operation.read else { return false };
        if is_skipped {
            read.quorum.add_result(slot, ReplicaRead::Unknown);
            continue;
        }
        let request = ReadRequest { address: operation.address.clone(), dots: Vec::new() };
        // Ask for the full copy if values are known to be missing here.
        let has_values = need == ReadNeed::Header || has_full_local_copy && read.quorum.is_complete();
        let header = match has_values && read.purpose != ReadPurpose::FetchContext {
            true => header.with_header_only(),
            false => header,
        };
        let bytes = encode_read_request(read.purpose, &operation.request, header, request);
        let now = cx.now().instant;
        cx.env_mut().peers.latency.record_read(peer, operation.id, now);
        operation.record_sent(slot, now);
        operation.send(cx, peer, bytes);
        return true;
    }
}

/// Sets the timer that sends a read to one more replica if the outstanding replies are slow.
///
/// No timer is set if all owners have been contacted or if it would not fire before the deadline.
///
/// A read that fetches missing versions from a put's causal context is never hedged. The timer instead checks whether
/// to give it up.
pub(super) fn schedule_hedge(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
    let now = cx.now().instant;
    let Some(operation) = replicator.operation(id) else { return };
    let Some(read) = &operation.read else { return };
    let contacted = read.contacted.iter().map(|slot| operation.owners.peer(slot));
    let hedge_at = now.after(cx.env().peers.latency.hedge_delay(contacted));
    let has_candidates = operation.owners.slots().any(|slot| !read.contacted.contains(slot));
    if read.purpose == ReadPurpose::FetchContext {
        let delay = cx.env().peers.latency.hedge_check_delay(now.since(operation.sent_at));
        let check_at = now.after(delay).min(fetch_deadline(operation));
        replicator.in_flight.set_timer(check_at, id, TimerKind::Hedge);
    } else if has_candidates && hedge_at < operation.deadline {
        replicator.in_flight.set_timer(hedge_at, id, TimerKind::Hedge);
    }
}

/// Takes a hedge from the budget for late reads, or else from that for silent peers if the read waits for one.
pub(super) fn try_hedge_read(cx: &mut ShardContext<'_>, operation: &Operation) -> bool {
    let now = cx.now().instant;
    let env = cx.env_mut();
    let Some(read) = &operation.read else { return false };
    let is_awaited = |slot: &Slot| {
        read.contacted.contains(*slot) && !read.quorum.has_replied(*slot)
            || read.quorum.fetching().any(|fetching| fetching == *slot)
    };
    env.peers.latency.try_hedge()
        || operation.remote_slots().filter(is_awaited).any(|slot| {
            let request = WaitingRequest {
                peer: operation.owners.peer(slot),
                waited: operation.elapsed_since_sent(slot, now),
                kind: Kind::Read,
                bytes: 0,
                partition: operation.partition,
            };
            env.choose_hedge(request, operation.owners.peers(), now).is_some()
        })
        || waits_for_own_disk(cx, operation)
}

/// Returns whether a read lacks only the local copy, because this node's disk lags behind those that have replied.
fn waits_for_own_disk(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    let Some(read) = &operation.read else { return false };
    let awaited = read.contacted.iter().filter(|slot| !read.quorum.has_replied(*slot));
    if !awaited.eq([operation.local_slot]) || cx.now().instant.since(operation.sent_at) < FSYNC_WAIT {
        return false;
    }
    let is_behind = read.owners_answered.count() > 0 && cx.is_unsynced(operation.key.as_bytes());
    let has_files = cx.uses_files(operation.address.table().as_bytes());
    is_behind || has_files && cx.should_avoid_chunk_disk(operation.partition, operation.required())
}

/// Returns whether a read has asked for large values over a link that is delivering a backlog of such replies.
pub(super) fn is_receiving_values(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    let is_receiving = |slot: Slot| {
        cx.env().peers.latency.is_progressing(operation.owners.peer(slot), Congestion::Inbound, cx.now().instant)
    };
    operation.read.as_ref().is_some_and(|read| read.quorum.fetching().any(is_receiving))
}

/// Returns the end of the time for fetching a put's context, which is half of what remained when the fetch began.
fn fetch_deadline(operation: &Operation) -> Instant {
    operation.sent_at.after(operation.deadline.since(operation.sent_at) / 2)
}

/// Returns whether to end the fetch of a put's context, because its time is up or only silent owners have yet to reply.
pub(super) fn should_end_fetch(cx: &mut ShardContext<'_>, operation: &Operation) -> bool {
    let now = cx.now().instant;
    let env = cx.env_mut();
    let Some(read) = &operation.read else { return true };
    if now >= fetch_deadline(operation) {
        return true;
    }
    let awaited = operation.remote_slots().filter(|slot| !read.quorum.has_replied(*slot));
    let mut are_silent = true;
    for peer in awaited.map(|slot| operation.owners.peer(slot)) {
        are_silent &= env.peers.latency.silence(peer, now).is_some();
        env.ping(peer, operation.partition, now);
    }
    // A record update could fail without its context, and any put without its client's previous write.
    let put = operation.request.put();
    let has_own_write = put.context.own.is_none_or(|dot| read.quorum.merged().knows(dot));
    let can_continue =
        put.request.mode != WriteMode::Patch && (has_own_write || may_be_purged(cx, operation, &put.context));
    let has_answers = read.owners_answered.count() > 0 && read.quorum.has_replied(operation.local_slot);
    are_silent && can_continue && has_answers && read.fallbacks_pending == 0
}
