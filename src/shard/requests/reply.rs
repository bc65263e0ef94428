//! What clients are told of their requests, and what is left to do about owners that did not confirm.

use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::coordinator::{Copy, Holder, PutResponse, Slot};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Failure, FailureCode, Frame, GetReply, Kind, PutReply, Stored, StoredCopy};

use super::operation::{Operation, Request, Role};
use crate::local::{Copies, Note};

/// Tells a client what was read, and returns how many live versions that is; none when nothing was.
pub(super) fn show(copies: &mut Copies<'_>, operation: &Operation) -> Option<usize> {
    let merged = operation.reading.as_ref()?.get.merged();
    let shown = merged.show(copies.now.wall).under(copies.ground.view.policy(operation.address.table()));
    let versions = shown.live.len();
    let token = shown.context.to_token(&operation.address, &copies.ground.view.token_keys);
    let reply = GetReply { token, versions: shown.live };
    let reply = match operation.request {
        Request::Get { expiries: false, .. } => reply.without_expiries(),
        _ => reply,
    };
    let header = copies.ground.answer(Kind::GetReply, operation.correlation);
    let bytes = Frame::of(header, &reply);
    copies.ground.reply(operation.source, bytes);
    Some(versions)
}

/// Tells a client that its write has its copies, and who holds them.
pub(super) fn confirm(copies: &mut Copies<'_>, operation: &Operation) {
    let (Request::Put(work), Some(writing)) = (&operation.request, &operation.writing) else { return };
    let (Some((dot, token, versions)), PutResponse::Reply { copies: held }) = (&work.minted, writing.response()) else {
        return;
    };
    let reply = PutReply {
        dot: *dot,
        write_id: work.request.write_id,
        versions: *versions,
        token: token.clone(),
        stored: Stored { copies: stored_copies(operation, &copies.ground.view, &held) },
    };
    let header = copies.ground.answer(Kind::PutReply, operation.correlation);
    copies.ground.reply(operation.source, Frame::of(header, &reply));
}

/// Owners that did not confirm a write, and for whom nobody keeps it, may lack it: they are compared soon.
pub(super) fn disturb_missed(copies: &mut Copies<'_>, operation: &Operation) {
    let Some(writing) = &operation.writing else { return };
    if operation.role == Role::StandIn {
        return;
    }
    for slot in operation.others().filter(|slot| !writing.is_stored(*slot)) {
        let peer = operation.owners.peer(slot).as_u16();
        copies.held.notes.push(Note::Disturbed(Pair { partition: operation.partition, peer }));
    }
}

/// What a client is told whose quorum is not met: how far it came, who is missing, what may still happen.
pub(super) fn explain(copies: &Copies<'_>, operation: &Operation) -> Failure {
    let waited = copies.now.instant.since(operation.began).as_millis();
    if let Some(writing) = &operation.writing {
        let PutResponse::Fail { copies: confirmed } = writing.response() else {
            return Failure::new(FailureCode::TimedOut, format!("the answer was not released in {waited} ms"));
        };
        let missing = operation.owners.slots().filter(|slot| !writing.is_stored(*slot));
        let missing = names(copies, operation, missing);
        let (held, stored) = (writing.counted(), stored_copies(operation, &copies.ground.view, &confirmed));
        let on: Vec<String> = stored.iter().map(|copy| copies.ground.view.roster.name_of(copy.node)).collect();
        let on = on.join(", ");
        return match &operation.request {
            Request::Put(work) => {
                let surfaces = match confirmed.len() {
                    0 => "no copy is confirmed, but one may exist and surface".to_owned(),
                    _ => format!("the write is stored on {on} and may still surface"),
                };
                let w = work.w;
                let text = format!(
                    "write quorum not met: {held} of {w} copies in {waited} ms ({missing} did not confirm); \
                     {surfaces}; retry with the same write id"
                );
                Failure { stored, ..Failure::new(FailureCode::QuorumNotMet, text) }
            }
            Request::Get { w, .. } => {
                let text = format!(
                    "read quorum not met: the replicas' answers differ, and their merge is on {held} of {w} owners \
                     after {waited} ms ({missing} did not confirm it); ask again"
                );
                Failure::new(FailureCode::QuorumNotMet, text)
            }
        };
    }
    let Some(reading) = &operation.reading else {
        let text = format!("this node's own copy was not read in {waited} ms; nothing was written");
        return Failure::new(FailureCode::TimedOut, text);
    };
    let Request::Get { r, .. } = &operation.request else {
        let text =
            format!("read quorum not met: what the write depends on was not read in {waited} ms; nothing was written");
        return Failure::new(FailureCode::QuorumNotMet, text);
    };
    let answers = reading.get.answers();
    let useless = |slot: &Slot| reading.get.has_answered(*slot) && !reading.get.counted(*slot);
    let useless = names(copies, operation, operation.owners.slots().filter(useless));
    let silent = names(copies, operation, operation.owners.slots().filter(|slot| !reading.get.has_answered(*slot)));
    let mut why = Vec::new();
    if !useless.is_empty() {
        why.push(format!("{useless}: unreachable, unreadable or unverified"));
    }
    // When enough are useless nobody waits for the others, and they are not to blame.
    if copies.now.instant >= operation.deadline && !silent.is_empty() {
        why.push(format!("{silent} did not answer"));
    }
    if !reading.get.is_complete() {
        let late = names(copies, operation, reading.get.fetching());
        why.push(format!("{late} did not send a value that only its copy has"));
    }
    let why = why.join("; ");
    let text = format!("read quorum not met: {answers} of {r} answers in {waited} ms ({why})");
    Failure::new(FailureCode::QuorumNotMet, text)
}

/// Names of slots for people.
fn names(copies: &Copies<'_>, operation: &Operation, slots: impl Iterator<Item = Slot>) -> String {
    let names: Vec<String> = slots.map(|slot| copies.ground.view.name_of(operation.owners.peer(slot))).collect();
    names.join(", ")
}

/// Which nodes hold a write.
fn stored_copies(operation: &Operation, view: &View, copies: &[Copy]) -> Vec<StoredCopy> {
    let copy = |copy: &Copy| {
        let (holder, primary) = match copy.holder {
            Holder::Owner => (operation.owners.peer(copy.slot), true),
            Holder::Lent => (operation.owners.peer(copy.slot), false),
            Holder::StandIn(by) => (PeerIndex::new(by), false),
        };
        view.node_of(holder).map(|node| StoredCopy { node, primary, fsynced: copy.fsynced })
    };
    copies.iter().filter_map(copy).collect()
}
