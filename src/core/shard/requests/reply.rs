//! Replies and quorum errors for the client, and anti-entropy for owners that missed a write.
//!
//! Both the reply to a successful put and the error for a failed one list the nodes that have a copy, as required by
//! I7 (acknowledgments are accurate).

use quorate_protocol::types::{Address, Hlc, plural};
use quorate_protocol::version::{CausalContext, Receipt, Siblings};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Failure, FailureCode, Frame, GetReply, Kind, PutReply, Reply, StoredCopies, StoredCopy};

use super::operation::{ClientRequest, CoordinatorRole, Operation, OperationStage, PutStage};
use super::overwrite::can_skip_read_quorum;
use super::touch::no_value;
use super::write::has_all_history;
use crate::anti_entropy::ExchangePair;
use crate::local::{ShardContext, ShardEvent};
use crate::quorum::{AckedCopy, CopyHolder, PutResponse, QuorumStatus, Slot, SlotSet, WriteQuorum};

/// Sends the live versions that a get has read, with a context token, and returns the number of those versions.
///
/// Returns `None` and sends nothing if the operation has no read state.
pub(super) fn send_get_reply(cx: &mut ShardContext<'_>, operation: &Operation) -> Option<usize> {
    let quorum = &operation.read.as_ref()?.quorum;
    let merged = quorum.merged();
    let has_local_copy = quorum.is_counted(operation.local_slot) && quorum.copy_of(operation.local_slot).is_some();
    let horizon = if has_local_copy && has_all_history(cx, operation) { cx.env().purge.horizon } else { Hlc::ZERO };
    let reply = get_reply(cx, &operation.address, merged, horizon, |context| context);
    let versions = reply.versions.len();
    let header = cx.env().response_header(Kind::GetReply, operation.correlation);
    cx.env_mut().reply(operation.source, Reply::Get(Frame { header, body: reply }));
    Some(versions)
}

/// Returns the live versions of `item`, with a token for the context that `mark` makes of the item's own.
pub(super) fn get_reply(
    cx: &ShardContext<'_>,
    address: &Address,
    item: &Siblings,
    horizon: Hlc,
    mark: impl FnOnce(CausalContext) -> CausalContext,
) -> GetReply {
    let view = &cx.env().view;
    let mut visible = item.visible(cx.expiry_time()).with_policy(view.policy(address.table()));
    if visible.live.len() < item.versions().len() {
        // The reply is charged for its values, so they must not keep the hidden ones of their record in memory.
        visible.live.iter_mut().for_each(|version| version.value = version.value.to_vec().into());
    }
    let token = mark(visible.context).for_formats(view.formats).to_token(address, &view.token_keys);
    GetReply { token, versions: visible.live, horizon }
}

/// Acknowledges a put with its dot, a new context token and the list of nodes that have a copy.
///
/// Sends nothing unless the write quorum is met.
pub(super) fn send_put_reply(cx: &mut ShardContext<'_>, operation: &Operation) {
    let put = operation.request.put();
    let PutStage::Minted { dot, token, versions } = &put.stage else { return };
    let Some(PutResponse::Reply { copies: acks }) = operation.write.as_ref().map(WriteQuorum::response) else { return };
    let copies = stored_copies(operation, &cx.env().view, &acks);
    if *dot == Receipt::NO_VERSION {
        // The copies of the receipt distinguish this conflict from the reuse of a write ID.
        let failure = Failure { stored: copies, ..no_value() };
        return cx.env_mut().reply_failure(operation.source, operation.correlation, &failure);
    }
    let reply = PutReply {
        dot: *dot,
        write_id: put.request.write_id,
        versions: *versions,
        token: token.clone(),
        stored: StoredCopies { copies },
    };
    let header = cx.env().response_header(Kind::PutReply, operation.correlation);
    let header = if put.is_repeat { header.as_repeat() } else { header };
    cx.env_mut().reply(operation.source, Reply::Put(Frame { header, body: reply }));
}

/// Arranges the repair of every other owner that has not acknowledged the operation's write.
///
/// The coordinator keeps a key hint, unless a fallback holds a hint. It then schedules an exchange instead, in case the
/// fallback cannot reach the owner.
pub(super) fn repair_missed_owners(cx: &mut ShardContext<'_>, operation: &Operation) {
    let Some(write) = &operation.write else { return };
    // Exchanges run between owners. A fallback coordinator delivers the write through hinted handoff instead.
    if operation.role == CoordinatorRole::Fallback {
        return;
    }
    // An overloaded shard does not wait for the last acknowledgments. Those writes are most likely still on their way,
    // and key hints would send each of them twice.
    let is_acked = write.status() == QuorumStatus::Met && operation.witness.missing().is_none();
    let ended_early = operation.stage == OperationStage::Pending && is_acked;
    for slot in operation.remote_slots().filter(|slot| !write.is_stored(*slot)) {
        let peer = operation.owners.peer(slot).as_u16();
        let pair = ExchangePair { partition: operation.partition, peer };
        let is_unsent = cx.env_mut().bulk.cancel(operation.owners.peer(slot), operation.id);
        cx.notify(match write.is_hinted(slot) || ended_early && !write.has_replied(slot) && !is_unsent {
            true => ShardEvent::ExchangeNeeded(pair),
            false => ShardEvent::WriteMissed(pair, operation.key.clone()),
        });
    }
    // If the merge of an accepted offer into the local copy still waits for the disk, it ends with its operation.
    if !write.is_stored(operation.local_slot)
        && cx.has_offered_dot(&operation.key)
        && let Some(slot) = operation.remote_slots().find(|slot| write.is_stored(*slot))
    {
        let peer = operation.owners.peer(slot).as_u16();
        cx.notify(ShardEvent::ExchangeNeeded(ExchangePair { partition: operation.partition, peer }));
    }
}

/// Builds the error for an operation that missed its quorum or its deadline.
///
/// The message says how far the request got, which nodes did not respond and whether a write may still become visible.
pub(super) fn quorum_failure(cx: &ShardContext<'_>, operation: &Operation) -> Failure {
    let elapsed_ms = cx.now().instant.since(operation.arrived_at).as_millis();
    if let Some(missing) = operation.witness.missing() {
        return unwitnessed_failure(cx, operation, missing);
    }
    // The operation was replicating: either a put or the write-back of a get.
    if let Some(write) = &operation.write {
        let PutResponse::Fail { copies: acks } = write.response() else {
            return Failure::new(
                FailureCode::TimedOut,
                format!("request timed out after {elapsed_ms} ms, before its reply could be sent"),
            );
        };
        let missing = operation.owners.slots().filter(|slot| !write.is_stored(*slot));
        let missing = node_names(cx, operation, missing);
        let ack_count = write.counted();
        let stored = stored_copies(operation, &cx.env().view, &acks);
        let stored_on: Vec<String> = stored.iter().map(|copy| cx.env().view.roster.name_of(copy.node)).collect();
        let stored_on = stored_on.join(", ");
        return match &operation.request {
            ClientRequest::Put(_) => {
                let outcome = match acks.len() {
                    0 => "no copy was acknowledged, but the write may still take effect".to_owned(),
                    _ => format!("the write is stored on {stored_on} and may still take effect"),
                };
                let required = plural(operation.required(), "copy");
                let cause =
                    operation.disk_full.as_ref().map_or_default(|message| format!("; a replica said: {message}"));
                let message = format!(
                    "write quorum not met: {ack_count} of {required} in {elapsed_ms} ms ({missing} did not \
                     acknowledge); {outcome}; retry with the same write ID{cause}"
                );
                Failure { stored, ..Failure::new(FailureCode::QuorumNotMet, message) }
            }
            ClientRequest::Get { write_back, .. } => {
                let required = plural(operation.owners.required(write_back.required), "owner");
                let message = format!(
                    "read quorum not met: the replicas differ, and the merged item was written back to only \
                     {ack_count} of {required} in {elapsed_ms} ms ({missing} did not acknowledge); retry the read"
                );
                Failure::new(FailureCode::QuorumNotMet, message)
            }
        };
    }
    if matches!(&operation.request, ClientRequest::Put(put) if put.offer.is_sent()) {
        let message = format!(
            "write quorum not met: no other owner acknowledged in {elapsed_ms} ms; the write may still take effect; \
             retry with the same write ID"
        );
        return Failure::new(FailureCode::QuorumNotMet, message);
    }
    let outcome = unwritten_outcome(operation);
    // A put that was still waiting for the local copy.
    let Some(read) = &operation.read else {
        let message = format!("timed out after {elapsed_ms} ms while reading this node's copy of the item; {outcome}");
        return Failure::new(FailureCode::TimedOut, message);
    };
    // A sloppy put that too few nodes have answered.
    if can_skip_read_quorum(operation) {
        let silent =
            node_names(cx, operation, operation.remote_slots().filter(|slot| !read.owners_answered.contains(*slot)));
        let answers = read.answers();
        let required = plural(operation.required(), "node");
        let message = format!(
            "write quorum not met: {answers} of {required} answered in {elapsed_ms} ms ({silent} did not); {outcome}"
        );
        return Failure::new(FailureCode::QuorumNotMet, message);
    }
    // A put that was still in its pre-read or fetching the versions in its context.
    if matches!(operation.request, ClientRequest::Put(_)) {
        let message = format!(
            "read quorum not met: failed to read the item's current versions in {elapsed_ms} ms before \
                 writing; {outcome}"
        );
        return Failure::new(FailureCode::QuorumNotMet, message);
    }
    // A get that did not complete its quorum read.
    let reply_count = read.quorum.counted();
    let unusable = |slot: &Slot| read.quorum.has_replied(*slot) && !read.quorum.is_counted(*slot);
    let unusable = node_names(cx, operation, operation.owners.slots().filter(unusable));
    let unresponsive =
        node_names(cx, operation, operation.owners.slots().filter(|slot| !read.quorum.has_replied(*slot)));
    let mut reasons = Vec::new();
    if !unusable.is_empty() {
        reasons.push(format!("{unusable}: unreachable, unreadable or unverified"));
    }
    // A read fails early once too many replies are unusable. Owners that had yet to reply then are not at fault.
    if cx.now().instant >= operation.deadline && !unresponsive.is_empty() {
        reasons.push(format!("{unresponsive} did not reply"));
    }
    if !read.quorum.is_complete() {
        let missing_values = node_names(cx, operation, read.quorum.fetching());
        reasons.push(format!("failed to fetch a value found only on {missing_values}"));
    }
    let reasons = reasons.join("; ");
    let required = plural(operation.required(), "reply");
    let message = format!("read quorum not met: {reply_count} of {required} in {elapsed_ms} ms ({reasons})");
    Failure::new(FailureCode::QuorumNotMet, message)
}

/// Builds the error for a sloppy request that had enough replies, but could not show that the `missing` owners are
/// unusable.
fn unwitnessed_failure(cx: &ShardContext<'_>, operation: &Operation, missing: SlotSet) -> Failure {
    let elapsed_ms = cx.now().instant.since(operation.arrived_at).as_millis();
    let missing = node_names(cx, operation, missing.iter());
    let cause = format!(
        "a majority of the owners was missing after {elapsed_ms} ms ({missing}), but two nodes have not found it \
         unavailable, so no fallback counts"
    );
    let mut stored = Vec::new();
    let message = match (&operation.request, operation.write.as_ref().map(WriteQuorum::response)) {
        (ClientRequest::Get { .. }, _) => format!("read quorum not met: {cause}; retry through another node"),
        (ClientRequest::Put(_), None) => {
            format!("write quorum not met: {cause}; {}; retry through another node", unwritten_outcome(operation))
        }
        (ClientRequest::Put(_), Some(PutResponse::Reply { copies } | PutResponse::Fail { copies })) => {
            stored = stored_copies(operation, &cx.env().view, &copies);
            format!(
                "write quorum not met: {cause}; the write may still take effect; retry through another node with the \
                 same write ID"
            )
        }
    };
    Failure { stored, ..Failure::new(FailureCode::QuorumNotMet, message) }
}

/// Describes the effect of a request that has failed before it wrote anything.
fn unwritten_outcome(operation: &Operation) -> &'static str {
    match &operation.request {
        ClientRequest::Put(put) if put.is_repeat => {
            "this attempt wrote nothing, but an earlier attempt may still take effect"
        }
        _ => "nothing was written",
    }
}

/// Returns a comma-separated list of node names for an error message. `slots` selects the nodes by their position among
/// the partition's owners.
fn node_names(cx: &ShardContext<'_>, operation: &Operation, slots: impl Iterator<Item = Slot>) -> String {
    let names: Vec<String> = slots.map(|slot| cx.env().view.name_of(operation.owners.peer(slot))).collect();
    names.join(", ")
}

/// Builds the list of nodes that have stored a write, for the reply to the client.
///
/// A node is marked `primary` only if it does not substitute for another node. A fallback that holds a hint is a
/// substitute. So is an owner of a moving partition that counts toward W in place of a node in another replica set.
fn stored_copies(operation: &Operation, view: &View, acks: &[AckedCopy]) -> Vec<StoredCopy> {
    let copy = |copy: &AckedCopy| {
        let (holder, primary) = match copy.holder {
            CopyHolder::Owner => (operation.owners.peer(copy.slot), true),
            CopyHolder::Lent => (operation.owners.peer(copy.slot), false),
            CopyHolder::Fallback(fallback) => (PeerIndex::new(fallback), false),
        };
        view.node_of(holder).map(|node| StoredCopy { node, primary, fsynced: copy.fsynced })
    };
    acks.iter().filter_map(copy).collect()
}
