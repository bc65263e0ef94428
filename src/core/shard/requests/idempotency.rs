//! Retry detection for puts, which implements I3 (retries are idempotent).
//!
//! A client sends the same write ID with every attempt of a write. Before minting a dot, the coordinator looks for
//! earlier uses of that ID in the item's versions and receipts, in the partition's recent-writes log and in the replies
//! to the pre-read, if there was one. Each use consists of a dot and a [`RequestFingerprint`], which identifies the
//! value and the context.
//!
//! | Earlier use of the write ID                 | The request is                                             |
//! |---------------------------------------------|------------------------------------------------------------|
//! | None                                        | a new write                                                |
//! | Same value and context                      | a retry                                                    |
//! | Same value, different context               | a retry if it has nothing left to replace, else a conflict |
//! | Only writes that the client has seen        | a conflict                                                 |
//! | Only different values                       | a conflict                                                 |
//!
//! A retry gets no new dot. The coordinator replicates the item again, because the first attempt may have missed its
//! quorum, and replies with the original dot. If it is marked as a repeat, it adds a receipt first (see
//! `quorate_protocol::version::Receipts`). A conflict is rejected with `FailureCode::Conflict` (HTTP 409).
//!
//! # Why a retry cannot have seen its own write
//!
//! A client builds its request before the write has a dot, and every retry repeats that request. The context of a retry
//! therefore never covers the write's dot. A request whose context does cover it is a new write that reuses an old ID.
//! Answering it with the old result could tell the client that a value is stored although it has since been deleted.
//!
//! The exception is [`WriteMode::Patch`], whose attempts each start with a read. Its fingerprint identifies its changes
//! instead. An earlier use of its ID is a conflict if that was a put, a delete or an update with other changes. If
//! either fingerprint is of an [unknown kind](OriginKind::Unknown), the update is a retry.
//!
//! # Forgotten IDs
//!
//! An attempt whose receipt may be gone is rejected with `FailureCode::OutcomeUnknown`. A first attempt with a `UUIDv7`
//! gets `FailureCode::NotApplied` instead, because its client's clock may merely be slow. A client that still waits for
//! that reply has sent no other attempt, and can start again with a later ID.
//!
//! # Limitations
//!
//! A late attempt is executed as a new write in two cases:
//!
//! - The first attempt was stored but never acknowledged, has been replaced, and has left the recent-writes logs. They
//!   keep at most 15 minutes and 11,000 writes per partition, as memory allows, and do not move with it.
//! - The write's receipt is gone, and the attempt is a repeat or its ID has no recent time. Every attempt with a
//!   caller's own ID counts as a repeat, and that ID may be that of an old event which was never written. An ID that
//!   Quorate generated survives an eviction, but not a purge, because all IDs of an import have the time of its start.

use quorate_protocol::types::Hlc;
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, RECEIPTS_MAX};
use quorate_protocol::version::{CausalContext, Dot, OriginKind, RequestFingerprint, Siblings};
use quorate_protocol::wire::{Failure, FailureCode, WriteMode};

use super::operation::{Operation, PutStage};
use super::replicate::Replicator;
use super::write::{add_receipt, covers_context, live_version_count, reply_token};
use crate::env::{InjectedBug, Ticket};
use crate::local::{ShardContext, StoreCause, StoredItem};

/// The classification of a put by the earlier uses of its write ID (idempotency key), which distinguishes a new write
/// from a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteIdStatus {
    /// No earlier write is known to have used the put's write ID, so the put is not a retry.
    Unused,
    /// It is unknown whether the put is a retry. Its write ID was not found, but its receipt may have been evicted or
    /// purged.
    Forgotten,
    /// The put is a retry of the write with this dot.
    Retry(Dot),
    /// The put is a [`WriteMode::Patch`], and an earlier attempt with this fingerprint created this dot.
    PatchRetry(Dot, RequestFingerprint),
    /// The put reuses the ID of the earlier write with this dot. It is not a retry, because its causal context shows
    /// that the client has already seen that write.
    AlreadySeen(Dot),
    /// The put reuses the ID of an earlier write but has a different value, so it is not a retry.
    DifferentValue,
    /// The put has the same write ID and value as an earlier write, but a different causal context. It cannot count as
    /// a retry, because the versions that it should replace may still exist.
    DifferentContext,
}

/// Handles a put whose write ID has been used before. Returns `false` if it is a new write that the caller must apply.
///
/// A retry is replicated again under its original dot, and any other reuse of the ID is rejected. `existing` is the
/// local copy, and `item` is that copy merged with the copies read from peers.
pub(super) fn try_handle_retry(
    replicator: &mut Replicator,
    cx: &mut ShardContext<'_>,
    id: u64,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> bool {
    let Some(operation) = replicator.operation(id) else { return false };
    let status = write_id_status(cx, operation, item);
    let put = operation.request.put_mut();
    let write_id = put.request.write_id;
    let (dot, fingerprint) = match status {
        WriteIdStatus::Unused => return false,
        WriteIdStatus::Retry(dot) => (dot, put.fingerprint()),
        WriteIdStatus::PatchRetry(dot, fingerprint) => (dot, fingerprint),
        WriteIdStatus::Forgotten if write_id.is_uuid_v7() => {
            let message = format!("write ID {write_id} is too old to rule out a duplicate; check the client's clock");
            replicator.reject(cx, id, &Failure::new(FailureCode::NotApplied, message));
            return true;
        }
        WriteIdStatus::Forgotten => {
            let message = format!(
                "cannot determine whether write ID {write_id} was already applied: the ID is older than the item's \
                 {RECEIPTS_MAX} newest retried writes; read the item before writing again, and check the client's clock"
            );
            replicator.reject(cx, id, &Failure::new(FailureCode::OutcomeUnknown, message));
            return true;
        }
        WriteIdStatus::AlreadySeen(_) | WriteIdStatus::DifferentValue | WriteIdStatus::DifferentContext => {
            let conflict = match status {
                WriteIdStatus::AlreadySeen(dot) => {
                    format!("an earlier write to this item ({dot}) that the request's context includes")
                }
                WriteIdStatus::DifferentContext => "the same value with a different context".to_owned(),
                _ => "a different value of this item".to_owned(),
            };
            let message = format!("write ID {write_id} was already used for {conflict}; use a new ID for each write");
            replicator.reject(cx, id, &Failure::new(FailureCode::Conflict, message));
            return true;
        }
    };
    add_receipt(cx, put, dot, fingerprint, item);
    // Store anything that was read from peers, which may include the first attempt itself. The local copy is about to
    // count toward W.
    let changed = existing.map_or(!item.is_empty(), |existing| existing.item != *item);
    let partition = operation.partition;
    let key = operation.key.clone();
    let old_bytes = existing.map_or(0, StoredItem::stored_bytes);
    if changed && let Err(failure) = cx.check_hint_capacity(&key, old_bytes, item.record_bytes()) {
        cx.env_mut().counters.hints_rejected += 1;
        replicator.reject(cx, id, &failure);
        return true;
    }
    cx.env_mut().counters.retries_recognized += 1;
    let token = reply_token(cx, &operation.address, &put.context, dot, item);
    put.stage = PutStage::Minted { dot, token, versions: live_version_count(item, cx.expiry_time()) };
    operation.start_write_quorum(cx.env());
    let record = replicator.replicate(cx, id, item, &[]);
    let logged = cx.log_acknowledged(&key, existing, item);
    if changed {
        cx.store(partition, &key, existing, StoredItem::new(item.clone(), record), StoreCause::Acknowledged(logged));
    }
    if cx.poll_stored(&key, logged, Ticket::Operation(id)) {
        replicator.on_local_write_stored(cx, id);
    }
    true
}

/// Returns whether no earlier write is known or suspected to have used the put's write ID.
pub(super) fn is_new_write(cx: &ShardContext<'_>, operation: &Operation, item: &Siblings) -> bool {
    write_id_status(cx, operation, item) == WriteIdStatus::Unused
}

/// Determines whether a put is new or a retry by looking for its write ID. The search covers the item, the local
/// recent-writes log, and the earlier attempts that other replicas reported.
fn write_id_status(cx: &ShardContext<'_>, operation: &Operation, item: &Siblings) -> WriteIdStatus {
    let put = operation.request.put();
    let write_id = put.request.write_id;
    let versions = item.versions_of(write_id).map(|version| (version.dot, version.fingerprint()));
    let receipts = item.receipts().of(write_id).map(|receipt| (receipt.dot, receipt.fingerprint));
    // A log can name a write that the item does not know, because it was lost or its value never arrived. Taking that
    // for the first attempt would acknowledge a write that the replicated item does not contain.
    let reported = put.stage.reads().into_iter().flat_map(|reads| &reads.prior_writes);
    let offered = put.offer.open_dot().map(|dot| (dot, put.fingerprint()));
    let logged = cx.logged_writes(operation.item_ref(), write_id).chain(reported.copied()).chain(offered);
    let prior_writes: Vec<_> = versions.chain(receipts).chain(logged.filter(|(dot, _)| item.knows(*dot))).collect();
    if prior_writes.is_empty() && may_have_lost_receipt(cx, item, operation) {
        return WriteIdStatus::Forgotten;
    }
    if put.request.mode == WriteMode::Patch && !prior_writes.is_empty() {
        let is_attempt = |(_, earlier): &(Dot, RequestFingerprint)| {
            if cx.env().has_bug(InjectedBug::AnyUseIsRetry) {
                return true;
            }
            put.origin.kind == OriginKind::Unknown || put.fingerprint().may_be_same_update(*earlier)
        };
        let attempt = prior_writes.into_iter().find(is_attempt);
        return attempt.map_or(WriteIdStatus::DifferentValue, |(dot, earlier)| WriteIdStatus::PatchRetry(dot, earlier));
    }
    let has_unreplaced = || item.versions().iter().any(|version| put.context.covers(version.dot));
    let has_nothing_to_replace = || !has_unreplaced() && covers_context(cx, operation, item, &put.context);
    classify_write_id(&prior_writes, put.fingerprint(), &put.context, has_nothing_to_replace)
}

/// Returns whether `item` may have evicted or purged a receipt of the operation's write.
fn may_have_lost_receipt(cx: &ShardContext<'_>, item: &Siblings, operation: &Operation) -> bool {
    let write_id = operation.request.put().request.write_id;
    // A late first attempt must not escape this check by becoming a repeat after its offer.
    if !write_id.is_uuid_v7() || operation.header.is_repeat() {
        return item.receipts().may_have_evicted(write_id);
    }
    if cx.env().has_bug(InjectedBug::ApplyForgottenUuid) {
        return false;
    }
    let now = cx.env().corrected_wall_time(cx.now());
    let Some(time) = write_id.recent_time(now) else { return false };
    // Neither a cut from clocks that were ahead nor a short `purge_after` may lock out the clients of the present.
    let is_evicted = item.receipts().complete_after().is_some_and(|stamp| (time..=now).contains(&stamp.wall_time()));
    let is_purged = Hlc::at(time) < cx.env().purge.horizon && Hlc::at(now).ahead_of(time) > HLC_AHEAD_MAX;
    is_evicted || is_purged
}

/// Decides whether a put is a new write, a retry or an invalid reuse of a write ID, given the earlier writes with that
/// ID.
///
/// `has_nothing_to_replace` returns whether every version that `client_context` covers has already been replaced.
fn classify_write_id(
    prior_writes: &[(Dot, RequestFingerprint)],
    fingerprint: RequestFingerprint,
    client_context: &CausalContext,
    has_nothing_to_replace: impl FnOnce() -> bool,
) -> WriteIdStatus {
    let unseen = || prior_writes.iter().filter(|(dot, _)| !client_context.covers(*dot));
    // The value can match while the context differs: the client read the item again and did not find its first attempt.
    // This counts as a retry only if there is nothing left to replace. Otherwise a delete could be acknowledged while
    // the versions it targets remain readable.
    let same_value = unseen().find(|(_, prior)| prior.is_same_value(fingerprint));
    let retried = match unseen().find(|(_, prior)| prior.is_same_put(fingerprint)) {
        None if same_value.is_some() && has_nothing_to_replace() => same_value,
        identical => identical,
    };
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
    fn reused_write_id_is_a_retry_only_if_the_request_matches() {
        let dot = |counter| Dot::new(ActorId::new(1), counter);
        let seen = |own| CausalContext { own: Some(dot(own)), ..CausalContext::default() };
        let none = CausalContext::default();
        let value = 0x1234_0000;
        let other = 0x5678_0000;
        let prior_write = |counter, value, client_context: &CausalContext| {
            (dot(counter), RequestFingerprint::new(value, client_context.fingerprint()))
        };
        let classify_with = |prior_writes: &[(Dot, RequestFingerprint)],
                             value,
                             client_context: &CausalContext,
                             has_nothing_to_replace: bool| {
            classify_write_id(
                prior_writes,
                RequestFingerprint::new(value, client_context.fingerprint()),
                client_context,
                || has_nothing_to_replace,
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
            "the new context covers a version that has not been replaced"
        );
        assert_eq!(
            classify_with(&[prior_write(2, value, &none)], value, &seen(1), true),
            WriteIdStatus::Retry(dot(2)),
            "everything that the new context covers has been replaced"
        );
        // The ID was reused on a node that did not know the first write. Each request matches its own dot.
        let twice = [prior_write(1, value, &none), prior_write(3, value, &seen(1))];
        assert_eq!(classify(&twice, value, &seen(1)), WriteIdStatus::Retry(dot(3)));
        assert_eq!(classify(&twice, value, &none), WriteIdStatus::Retry(dot(1)));
    }
}
