//! Writes to a linearizable item without Paxos, and listings, for the fake nodes in tests.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::merkle::{ListedItem, index_order};
use quorate_protocol::register::{Ballot, CallerReceipt, Evaluation, ProposalId, RegisterClock, RegisterState};
use quorate_protocol::replica::{ItemKey, ScanOrder};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Hlc, NodeId, WallTime};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{Decision, FailureCode, ScanReply, ScanRequest, ScannedItem, UpdateReply, UpdateRequest};

/// Returns the page of `items` that a node would list for a scan of one table.
#[must_use]
pub fn scan_page(items: &BTreeMap<Address, Siblings>, order: ScanOrder, request: &ScanRequest) -> ScanReply {
    let mut listed: Vec<_> = items
        .iter()
        .filter(|(at, _)| *at.table().as_bytes() == request.table && order.partition(at) == request.partition)
        .map(|(at, item)| (ItemKey::new(at, KeyHash::of(at, order.hash_seed)).as_bytes().clone(), item))
        .filter(|(key, _)| index_order(key) > index_order(&request.after))
        .collect();
    listed.sort_by(|(a, _), (b, _)| a.cmp(b));
    let more = listed.len() > request.limit.into();
    let items = listed.into_iter().take(request.limit.into()).map(|(key, item)| {
        let ListedItem { key, hash, bytes, live } = ListedItem::of(key, &item.to_record());
        ScannedItem { key, hash: Some(hash), bytes, live }
    });
    ScanReply { more, items: items.collect() }
}

/// Applies `request` to the only copy of an item, and returns the reply or the failure code that a node would send.
pub fn evaluate(
    item: &mut Siblings,
    request: &UpdateRequest,
    is_repeat: bool,
    now: WallTime,
) -> Result<UpdateReply, FailureCode> {
    let clock = RegisterClock::at(now, Duration::from_mins(5));
    let mut register = RegisterState::of(item, Hlc::ZERO);
    let evaluation = register.apply(request, is_repeat, &clock);
    let CallerReceipt { outcome, revision, write_id, .. } = match evaluation {
        Evaluation::Executed(receipt) | Evaluation::Replayed(receipt) => receipt,
        Evaluation::OutOfRange(sequence) if !is_repeat => return Ok(UpdateReply::Renumber(sequence)),
        Evaluation::OutOfRange(_) => return Err(FailureCode::OutcomeUnknown),
        Evaluation::Deferred => return Err(FailureCode::NotApplied),
        Evaluation::Conflict => return Err(FailureCode::Conflict),
    };
    let current = (!outcome.is_applied()).then(|| register.read());
    let id = ProposalId { ballot: Ballot::from_bits(1), counter: item.proposal_id().counter + 1 };
    *item = register.into_proposal(&request.address, id, &clock);
    let dot = id.dot();
    let replayed = matches!(evaluation, Evaluation::Replayed(_));
    let voters = vec![NodeId::new(1), NodeId::new(2)];
    Ok(UpdateReply::Decided(Decision { outcome, revision, write_id, dot, replayed, contended: false, voters, current }))
}
