//! Sloppy quorums: using fallback nodes in place of unreachable owners (Dynamo, section 4.6).
//!
//! A fallback is a node that does not own the partition. It stores a write as a hint for one owner and delivers the
//! hint when that owner is reachable again (see `crate::handoff`). Fallbacks are chosen in preference-list order.
//!
//! The coordinator sends a hint for an owner in three cases:
//!
//! 1. The owner is down, disconnects or returns an error. The hint is sent immediately.
//! 2. The owner has not replied within about three times its p99 round-trip time, and the write still lacks W copies.
//! 3. The write succeeded without the owner, and the owner has not replied by the request's deadline.
//!
//! Hints are sent for both strict and sloppy puts, but they count toward W only for sloppy ones that have a witness
//! (see `witness`). Only sloppy requests read from fallbacks.
//!
//! If no owner answers a sloppy request at all, the node that received it coordinates it and uses a hint as its local
//! copy. See `RequestCoordinator::coordinate_as_fallback` and I2 (fallbacks coordinate last).

use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, HintRequest, Kind, ReadRequest};

use super::operation::Operation;
use crate::local::ShardContext;
use crate::quorum::Slot;

/// Returns the next reachable fallback that the operation has not used yet, and marks it as used.
fn next_fallback(cx: &mut ShardContext<'_>, operation: &mut Operation) -> Option<PeerIndex> {
    let fallbacks = cx.env_mut().fallbacks(operation.partition);
    let is_available =
        |fallback: &&u16| !operation.fallbacks.contains(*fallback) && cx.env().peers.is_up(PeerIndex::new(**fallback));
    let fallback = *fallbacks.iter().find(is_available)?;
    operation.fallbacks.push(fallback);
    Some(PeerIndex::new(fallback))
}

/// Sends a hint for every owner that is known to have failed the write and has no fallback yet.
pub(super) fn hint_failed_owners(cx: &mut ShardContext<'_>, operation: &mut Operation) {
    let Some(write) = &operation.write else { return };
    let needs_fallback = |slot: &_| write.has_replied(*slot) && write.needs_fallback(*slot);
    let slots: Vec<_> = operation.owners.slots().filter(needs_fallback).collect();
    for slot in slots {
        send_hint(cx, operation, slot);
    }
}

/// Sends the item being written to the next fallback node, as a hint for one of the partition's owners. `slot` is that
/// owner's index in the list of owners.
///
/// If no fallback is left, records that in the write quorum so that the operation does not wait for one.
pub(super) fn send_hint(cx: &mut ShardContext<'_>, operation: &mut Operation, slot: Slot) {
    let fallback = next_fallback(cx, operation);
    let target = cx.env().view.node_of(operation.owners.peer(slot));
    let Some(write) = &mut operation.write else { return };
    let (Some(peer), Some(target)) = (fallback, target) else { return write.mark_fallbacks_exhausted(slot) };
    write.assign_fallback(slot, u16::try_from(peer.as_index()).unwrap_or(u16::MAX));
    let header = operation.request_header(cx, Kind::Hint).with_purge_epoch(operation.hint_epoch(cx.env()));
    let hint = HintRequest { target, address: operation.address.clone(), record: operation.record.clone() };
    let bytes = Frame::encode(header, &hint);
    cx.env_mut().counters.fallback_requests += 1;
    operation.send(cx, peer, bytes);
}

/// Asks the next fallback for its hints of the item. Called when a read has no more owners to query.
///
/// Returns `false` if nothing was sent, because the request is strict or no fallback is left.
pub(super) fn send_fallback_read(cx: &mut ShardContext<'_>, operation: &mut Operation) -> bool {
    if !operation.consistency.is_sloppy() {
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
