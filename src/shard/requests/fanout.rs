//! Asking replicas for their copies: the most willing first, one more when one is slow.
//!
//! R are asked, not N: a read costs what its quorum costs. One more is asked when one takes longer than 95 of 100 reads
//! did lately, in one read of twenty at most.

use quorate_protocol::coordinator::{ReplicaRead, Slot};
use quorate_protocol::wire::{Kind, ReadRequest};

use super::fallback::send_fallback_read;
use super::operation::{CoordinatorRole, Operation, ReadPurpose};
use super::overwrite::encode_read_request;
use super::replicate::Replicator;
use super::timers::TimerKind;
use crate::local::ShardContext;

/// Asks as many more replicas as the quorum still needs, the most willing first.
pub(super) fn fill_read_quorum(cx: &mut ShardContext<'_>, operation: &mut Operation) {
    let unverified = cx.local.unverified.contains_key(&operation.partition);
    while let Some(read) = &operation.read {
        // This node's own copy may answer, and not count.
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

/// Asks the most willing replica that was not asked yet. False when there is none left.
pub(super) fn send_next_read(cx: &mut ShardContext<'_>, operation: &mut Operation) -> bool {
    // This node's own copy is read whole: of a large item the others need not send what it has.
    let has_full_local_copy =
        operation.role == CoordinatorRole::Owner && !cx.local.unverified.contains_key(&operation.partition);
    let header = operation.request_header(cx, Kind::Read);
    loop {
        let Some(read) = &mut operation.read else { return false };
        let owners = &operation.owners;
        let candidates = owners.slots().filter(|slot| !read.contacted.contains(*slot));
        // First who brings a quorum nearer.
        let (_, needed) = read.quorum.missing(read.contacted);
        let rank = |slot: &Slot| {
            let penalty = cx.env.peers.penalty(owners.peer(*slot), cx.now.instant);
            (!needed.contains(*slot), penalty, *slot)
        };
        let Some(slot) = candidates.min_by_key(rank) else { return send_fallback_read(cx, operation) };
        read.contacted.insert(slot);
        let peer = owners.peer(slot);
        if !cx.env.peers.is_up(peer) {
            read.quorum.add_result(slot, ReplicaRead::Unknown);
            continue;
        }
        let request = ReadRequest { address: operation.address.clone(), dots: Vec::new() };
        let header = match has_full_local_copy && read.purpose != ReadPurpose::FetchContext && read.quorum.is_complete()
        {
            true => header.with_header_only(),
            false => header,
        };
        let bytes = encode_read_request(read.purpose, &operation.request, header, request);
        read.record_sent(slot, cx.now.instant);
        operation.record_sent(slot, cx.now.instant);
        operation.send(cx, peer, bytes);
        return true;
    }
}

/// Sets when one more replica is asked, if those who were are silent until then.
pub(super) fn schedule_hedge(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
    let Some(operation) = replicator.operation(id) else { return };
    let Some(read) = &operation.read else { return };
    let is_pending = |slot: &Slot| read.contacted.contains(*slot) && !read.quorum.has_replied(*slot);
    let pending_peers = operation.remote_slots().filter(is_pending).map(|slot| operation.owners.peer(slot));
    let hedge_at = cx.now.instant.after(cx.env.peers.hedge_delay(cx.now.instant, pending_peers));
    let has_candidates = operation.owners.slots().any(|slot| !read.contacted.contains(slot));
    if read.purpose == ReadPurpose::FetchContext {
        let half_remaining = operation.deadline.since(cx.now.instant) / 2;
        replicator.in_flight.set_timer(cx.now.instant.after(half_remaining), id, TimerKind::Hedge);
    } else if has_candidates && hedge_at < operation.deadline {
        replicator.in_flight.set_timer(hedge_at, id, TimerKind::Hedge);
    }
}
