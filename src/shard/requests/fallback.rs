//! Sloppy quorums (Dynamo 4.6): fallbacks, in preference-list order, stand in for owners that cannot be reached.
//!
//! ```text
//!   owner down, or its link breaks      -> the next fallback keeps a hint, at once
//!   owner silent for 3 x its p99        -> the same, within the request, while W is not met
//!   owner silent to the deadline, W met -> the same, after the client was told
//!   no owner answers at all             -> this node coordinates, with a hint of its own as its copy (rule 2)
//! ```

use quorate_protocol::coordinator::Slot;
use quorate_protocol::types::Strictness;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, HintRequest, Kind, ReadRequest};

use super::operation::Operation;
use crate::local::ShardContext;

/// The next fallback that can be reached and that this operation has not asked yet.
fn next_fallback(cx: &mut ShardContext<'_>, operation: &mut Operation) -> Option<PeerIndex> {
    let fallbacks = cx.env.fallbacks(operation.partition);
    let is_available =
        |fallback: &&u16| !operation.fallbacks.contains(*fallback) && cx.env.peers.is_up(PeerIndex::new(**fallback));
    let fallback = *fallbacks.iter().find(is_available)?;
    operation.fallbacks.push(fallback);
    Some(PeerIndex::new(fallback))
}

/// Asks fallbacks to stand in for every owner that is known not to answer.
pub(super) fn hint_failed_owners(cx: &mut ShardContext<'_>, operation: &mut Operation) {
    let Some(write) = &operation.write else { return };
    let needs_fallback = |slot: &_| write.has_replied(*slot) && write.needs_fallback(*slot);
    let slots: Vec<_> = operation.owners.slots().filter(needs_fallback).collect();
    for slot in slots {
        send_hint(cx, operation, slot);
    }
}

/// Asks the next fallback to keep the write for a slot's owner.
pub(super) fn send_hint(cx: &mut ShardContext<'_>, operation: &mut Operation, slot: Slot) {
    let fallback = next_fallback(cx, operation);
    let target = cx.env.view.node_of(operation.owners.peer(slot));
    let Some(write) = &mut operation.write else { return };
    let (Some(peer), Some(target)) = (fallback, target) else { return write.mark_fallbacks_exhausted(slot) };
    write.assign_fallback(slot, u16::try_from(peer.as_index()).unwrap_or(u16::MAX));
    let header = operation.request_header(cx, Kind::Hint);
    let hint = HintRequest { target, address: operation.address.clone(), record: operation.record.clone() };
    let bytes = Frame::encode(header, &hint);
    cx.env.counters.fallback_requests += 1;
    operation.send(cx, peer, bytes);
}

/// Asks a fallback what it keeps of an item, when owners enough cannot answer. False when nobody is left.
pub(super) fn send_fallback_read(cx: &mut ShardContext<'_>, operation: &mut Operation) -> bool {
    if operation.strictness == Strictness::Strict {
        return false;
    }
    let fallback = next_fallback(cx, operation);
    let Some(read) = &mut operation.read else { return false };
    let Some(peer) = fallback else {
        read.quorum.expect_fallbacks(read.fallbacks_pending > 0);
        return false;
    };
    read.fallbacks_pending += 1;
    read.quorum.expect_fallbacks(true);
    let request = ReadRequest { address: operation.address.clone(), dots: Vec::new() };
    let header = operation.request_header(cx, Kind::Read);
    let bytes = Frame::encode(header, &request);
    operation.send(cx, peer, bytes);
    true
}
