//! Retries: a write id that is known at an item may name a write that happened (rule 3).
//!
//! ```text
//!   what the id was used for here                      the request
//!   nothing that is known                              is a new write
//!   a write of this value, not seen by its client      is its retry: answered with that write, and nothing is minted
//!   the same, over another context                     the same, if all that this context has seen is replaced already
//!   only what its client has seen                      is no retry: 409
//!   only other values, or other contexts               is no retry: 409
//! ```
//!
//! A request is sent before its write has a dot, and its retries are the same request. So none of them has a context
//! that covers a dot of its write, and one that does is a new wish under an old name: answering it with the old write
//! would tell its client that a value is stored which was deleted since. What counts is the context that the client
//! *sent*. What a coordinator reads on its behalf, to learn what a delete deletes, may well have the first attempt in
//! it.
//!
//! *Caveats.* An owner that never stored the first write, or has trimmed it from its log (15 minutes), takes the id for
//! a new one. Then two writes have one id, and their marks keep them apart ([`RequestFingerprint`]). For a write without a context a
//! quorum is asked, because it would replace what came since (`replacing`).

use quorate_protocol::coordinator::WriteQuorum;
use quorate_protocol::replica::Partition;
use quorate_protocol::version::{CausalContext, Dot, RequestFingerprint, Siblings};
use quorate_protocol::wire::{Failure, FailureCode};

use super::operation::{ClientRequest, Operation};
use super::replicate::Replicator;
use super::write::{covers_context, live_version_count};
use crate::env::{InjectedBug, Ticket};
use crate::local::{ShardContext, StoredItem};

/// What a write is, by what is known of its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteIdStatus {
    /// A new one.
    Unused,
    /// The retry of the one with this dot.
    Retry(Dot),
    /// Another one, whose client has seen the one with this dot.
    AlreadySeen(Dot),
    /// Another one, of another value.
    DifferentValue,
    /// Another one, of the same value, which is to replace more than the first did.
    DifferentContext,
}

/// Drives the write on of which this is a retry, or refuses an id that was used for another one. False when it is a
/// new write, which the caller goes on with. `item` is what is known of it here and from elsewhere, `existing` this
/// node's own copy.
pub(super) fn try_handle_retry(
    replicator: &mut Replicator,
    cx: &mut ShardContext<'_>,
    id: u64,
    existing: Option<&StoredItem>,
    item: &Siblings,
) -> bool {
    let Some(operation) = replicator.operation(id) else { return false };
    let state = cx.state_for(operation.partition, &operation.key);
    let status = write_id_status(operation, state, item);
    let ClientRequest::Put(put) = &mut operation.request else { return false };
    let write_id = put.request.write_id;
    let dot = match status {
        WriteIdStatus::Unused => return false,
        WriteIdStatus::Retry(dot) => dot,
        WriteIdStatus::AlreadySeen(_) | WriteIdStatus::DifferentValue | WriteIdStatus::DifferentContext => {
            let conflict = match status {
                WriteIdStatus::AlreadySeen(dot) => format!("a write of this item that the context has seen ({dot})"),
                WriteIdStatus::DifferentContext => "the same over another context, and replaced less".to_owned(),
                _ => "another value of this item".to_owned(),
            };
            let message = format!("write id {write_id} was used for {conflict}; mint a new one per write");
            replicator.reject(cx, id, &Failure::new(FailureCode::Conflict, message));
            return true;
        }
    };
    // What was read elsewhere, the write itself perhaps, is kept here too.
    let changed = existing.map_or(!item.is_empty(), |existing| existing.item != *item);
    let (partition, key) = (operation.partition, operation.key.clone());
    let old_bytes = existing.map_or(0, |existing| existing.record.len());
    if changed && let Err(failure) = cx.check_hint_capacity(&key, old_bytes, item.record_bytes()) {
        cx.env.counters.hints_rejected += 1;
        replicator.reject(cx, id, &failure);
        return true;
    }
    cx.env.counters.retries_recognized += 1;
    // What was read to learn what a delete deletes has all that was written since, and its client has not seen that.
    let token = put.client_context.after_write(dot, item).to_token(&operation.address, &cx.env.view.token_keys);
    put.minted = Some((dot, token, live_version_count(item, cx.now.wall_time)));
    let quorums = cx.env.quorums(&operation.owners, put.w, InjectedBug::CountOldCrewOnly);
    operation.write = Some(WriteQuorum::joint(quorums, operation.strictness));
    let record = replicator.replicate(cx, id, item, &[]);
    if changed {
        cx.store(partition, &key, existing, StoredItem::new(item.clone(), record));
    }
    if cx.poll_stored(&key, Ticket::Operation(id)) {
        replicator.on_local_write_stored(cx, id);
    }
    true
}

/// What is known of a write's id: from this replica's copy of the item and its change log, and from those who were
/// consulted.
fn write_id_status(operation: &Operation, state: Option<&Partition>, item: &Siblings) -> WriteIdStatus {
    let ClientRequest::Put(put) = &operation.request else { return WriteIdStatus::Unused };
    let write_id = put.request.write_id;
    let in_item = item.versions_of(write_id).map(|version| (version.dot, version.fingerprint()));
    // The log remembers what the item may not know any more: a write that was reaped or stripped since is known by the
    // clock; otherwise a damaged copy took it along, and it is written anew.
    let is_valid = |dot: Dot| item.knows(dot) || state.is_some_and(|state| state.clock().covers_up_to(dot));
    let in_log = state.into_iter().flat_map(|state| state.uses_of(write_id, &operation.key));
    let from_peers = put.prior_writes.iter().copied();
    let prior_writes: Vec<(Dot, RequestFingerprint)> =
        in_item.chain(in_log.filter(|(dot, _)| is_valid(*dot))).chain(from_peers).collect();
    let has_unreplaced = || item.versions().iter().any(|version| put.client_context.covers(version.dot));
    let is_applied = || !has_unreplaced() && covers_context(state.map(Partition::clock), item, &put.client_context);
    classify_write_id(&prior_writes, put.fingerprint(), &put.client_context, is_applied)
}

/// `is_applied`: all that the client has seen is replaced.
fn classify_write_id(
    prior_writes: &[(Dot, RequestFingerprint)],
    fingerprint: RequestFingerprint,
    client_context: &CausalContext,
    is_applied: impl FnOnce() -> bool,
) -> WriteIdStatus {
    let unseen = || prior_writes.iter().filter(|(dot, _)| !client_context.covers(*dot));
    // The same value over another context: its client has read the item again, and not found its first attempt; or the
    // first was stored by a program that did not note contexts. That one is the answer only where nothing is left to
    // do: told that its delete is done, a client would have found what it deleted.
    let same_value = unseen().find(|(_, prior)| prior.is_same_value(fingerprint));
    let retried =
        unseen().find(|(_, prior)| prior.is_same_request(fingerprint)).or_else(|| same_value.filter(|_| is_applied()));
    match (retried, prior_writes.iter().find(|(dot, _)| client_context.covers(*dot))) {
        (Some((dot, _)), _) => WriteIdStatus::Retry(*dot),
        (None, Some((dot, _))) => WriteIdStatus::AlreadySeen(*dot),
        (None, None) if prior_writes.is_empty() => WriteIdStatus::Unused,
        (None, None) if same_value.is_some() => WriteIdStatus::DifferentContext,
        (None, None) => WriteIdStatus::DifferentValue,
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::ActorId;

    use super::*;

    #[test]
    fn only_what_can_be_a_retry_is_taken_for_one() {
        let dot = |counter| Dot::new(ActorId::new(1), counter);
        let seen = |own| CausalContext { own: Some(dot(own)), ..CausalContext::default() };
        let (none, value, other) = (CausalContext::default(), 0x1234_0000, 0x5678_0000);
        let prior_write = |counter, value, client_context: &CausalContext| {
            (dot(counter), RequestFingerprint::new(value, client_context.fingerprint()))
        };
        let classify_with =
            |prior_writes: &[(Dot, RequestFingerprint)], value, client_context: &CausalContext, is_applied: bool| {
                classify_write_id(
                    prior_writes,
                    RequestFingerprint::new(value, client_context.fingerprint()),
                    client_context,
                    || is_applied,
                )
            };
        let classify = |prior_writes: &[(Dot, RequestFingerprint)], value, client_context: &CausalContext| {
            classify_with(prior_writes, value, client_context, false)
        };
        assert_eq!(classify(&[], value, &none), WriteIdStatus::Unused);
        assert_eq!(classify(&[prior_write(1, value, &none)], value, &none), WriteIdStatus::Retry(dot(1)));
        assert_eq!(classify(&[prior_write(1, value, &none)], other, &none), WriteIdStatus::DifferentValue);
        assert_eq!(classify(&[prior_write(1, value, &none)], value, &seen(1)), WriteIdStatus::AlreadySeen(dot(1)));
        assert_eq!(
            classify(&[prior_write(2, value, &none)], value, &seen(1)),
            WriteIdStatus::DifferentContext,
            "it would replace more"
        );
        assert_eq!(
            classify_with(&[prior_write(2, value, &none)], value, &seen(1), true),
            WriteIdStatus::Retry(dot(2)),
            "it is done"
        );
        // Used again where the first write was not known: each request finds its own.
        let twice = [prior_write(1, value, &none), prior_write(3, value, &seen(1))];
        assert_eq!(classify(&twice, value, &seen(1)), WriteIdStatus::Retry(dot(3)));
        assert_eq!(classify(&twice, value, &none), WriteIdStatus::Retry(dot(1)));
        assert_eq!(
            classify(&[(dot(1), RequestFingerprint::UNKNOWN)], value, &none),
            WriteIdStatus::Retry(dot(1)),
            "of an older program's log"
        );
        assert_eq!(
            classify(&[(dot(1), RequestFingerprint::UNKNOWN)], value, &seen(1)),
            WriteIdStatus::AlreadySeen(dot(1))
        );
    }
}
