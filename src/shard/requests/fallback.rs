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
use crate::local::Copies;

/// The next fallback that can be reached and that this operation has not asked yet.
fn next_fallback(copies: &mut Copies<'_>, operation: &mut Operation) -> Option<PeerIndex> {
    let fallbacks = copies.ground.fallbacks(operation.partition);
    let open = |by: &&u16| !operation.stand_ins.contains(*by) && copies.ground.peers.is_up(PeerIndex::new(**by));
    let by = *fallbacks.iter().find(open)?;
    operation.stand_ins.push(by);
    Some(PeerIndex::new(by))
}

/// Asks fallbacks to stand in for every owner that is known not to answer.
pub(super) fn stand_in_for_unknown(copies: &mut Copies<'_>, operation: &mut Operation) {
    let Some(writing) = &operation.writing else { return };
    let lost = |slot: &_| writing.has_answered(*slot) && writing.lacks_stand_in(*slot);
    let slots: Vec<_> = operation.owners.slots().filter(lost).collect();
    for slot in slots {
        stand_in(copies, operation, slot);
    }
}

/// Asks the next fallback to keep the write for a slot's owner.
pub(super) fn stand_in(copies: &mut Copies<'_>, operation: &mut Operation, slot: Slot) {
    let fallback = next_fallback(copies, operation);
    let home = copies.ground.view.node_of(operation.owners.peer(slot));
    let Some(writing) = &mut operation.writing else { return };
    let (Some(peer), Some(home)) = (fallback, home) else { return writing.exhaust_stand_ins(slot) };
    writing.ask_stand_in(slot, u16::try_from(peer.as_index()).unwrap_or(u16::MAX));
    let header = operation.question(copies, Kind::Hint);
    let hint = HintRequest { home, address: operation.address.clone(), record: operation.record.clone() };
    let bytes = Frame::of(header, &hint);
    copies.ground.counters.stand_ins += 1;
    operation.send(copies, peer, bytes);
}

/// Asks a fallback what it keeps of an item, when owners enough cannot answer. False when nobody is left.
pub(super) fn ask_fallback(copies: &mut Copies<'_>, operation: &mut Operation) -> bool {
    if operation.strictness == Strictness::Strict {
        return false;
    }
    let fallback = next_fallback(copies, operation);
    let Some(reading) = &mut operation.reading else { return false };
    let Some(peer) = fallback else {
        reading.get.expect_stand_ins(reading.fallbacks_pending > 0);
        return false;
    };
    reading.fallbacks_pending += 1;
    reading.get.expect_stand_ins(true);
    let request = ReadRequest { address: operation.address.clone(), wanted: Vec::new() };
    let header = operation.question(copies, Kind::Read);
    let bytes = Frame::of(header, &request);
    operation.send(copies, peer, bytes);
    true
}
