//! Asking replicas for their copies: the most willing first, one more when one is slow.
//!
//! R are asked, not N: a read costs what its quorum costs. One more is asked when one takes longer than 95 of 100 reads
//! did lately, in one read of twenty at most.

use quorate_protocol::coordinator::{Replied, Slot};
use quorate_protocol::wire::{Kind, ReadRequest};

use super::fallback::ask_fallback;
use super::operation::{Operation, Purpose, Role};
use super::overwrite::question;
use super::replicate::Ledger;
use super::timers::Timer;
use crate::local::Copies;

/// Asks as many more replicas as the quorum still needs, the most willing first.
pub(super) fn ask_more(copies: &mut Copies<'_>, operation: &mut Operation) {
    let doubts = copies.held.unverified.contains_key(&operation.partition);
    while let Some(reading) = &operation.reading {
        // This node's own copy may answer, and not count.
        let mut asked = reading.asked;
        if doubts {
            asked.remove(operation.me);
        }
        let (missing, _) = reading.get.missing(asked);
        if missing <= usize::from(reading.fallbacks_pending) || !ask_one(copies, operation) {
            return;
        }
    }
}

/// Asks the most willing replica that was not asked yet. False when there is none left.
pub(super) fn ask_one(copies: &mut Copies<'_>, operation: &mut Operation) -> bool {
    // This node's own copy is read whole: of a large item the others need not send what it has.
    let whole_here = operation.role == Role::Owner && !copies.held.unverified.contains_key(&operation.partition);
    let header = operation.question(copies, Kind::Read);
    loop {
        let Some(reading) = &mut operation.reading else { return false };
        let owners = &operation.owners;
        let open = owners.slots().filter(|slot| !reading.asked.has(*slot));
        // First who brings a quorum nearer.
        let (_, lacking) = reading.get.missing(reading.asked);
        let rank = |slot: &Slot| {
            let reluctance = copies.ground.peers.reluctance(owners.peer(*slot), copies.now.instant);
            (!lacking.has(*slot), reluctance, *slot)
        };
        let Some(slot) = open.min_by_key(rank) else { return ask_fallback(copies, operation) };
        reading.asked.add(slot);
        let peer = owners.peer(slot);
        if !copies.ground.peers.is_up(peer) {
            reading.get.add_result(slot, Replied::Unknown);
            continue;
        }
        let request = ReadRequest { address: operation.address.clone(), wanted: Vec::new() };
        let header = match whole_here && reading.purpose != Purpose::Fetch && reading.get.is_complete() {
            true => header.with_head(),
            false => header,
        };
        let bytes = question(reading.purpose, &operation.request, header, request);
        reading.note_asked(slot, copies.now.instant);
        operation.note_asked(slot, copies.now.instant);
        operation.send(copies, peer, bytes);
        return true;
    }
}

/// Sets when one more replica is asked, if those who were are silent until then.
pub(super) fn arm_hedge(ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
    let Some(operation) = ledger.operation(id) else { return };
    let Some(reading) = &operation.reading else { return };
    let waits = |slot: &Slot| reading.asked.has(*slot) && !reading.get.has_answered(*slot);
    let asked = operation.others().filter(waits).map(|slot| operation.owners.peer(slot));
    let at = copies.now.instant.after(copies.ground.peers.hedge_after(copies.now.instant, asked));
    let open = operation.owners.slots().any(|slot| !reading.asked.has(slot));
    if reading.purpose == Purpose::Fetch {
        let half = operation.deadline.since(copies.now.instant) / 2;
        ledger.operations.arm(copies.now.instant.after(half), id, Timer::Hedge);
    } else if open && at < operation.deadline {
        ledger.operations.arm(at, id, Timer::Hedge);
    }
}
