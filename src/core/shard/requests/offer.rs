//! Offers, which combine the pre-read of a put and its replication in one round: I54 (offers are checked).
//!
//! With three owners, the coordinator and either peer are a quorum. The coordinator therefore applies the put to its
//! own copy, the *basis*, and sends the result to both peers without storing it. A peer stores it only if its reply to
//! a pre-read would have added nothing to the basis. Every stored copy is thus that of a checked attempt.
//!
//! | Rule | Statement                                                                                                |
//! |------|----------------------------------------------------------------------------------------------------------|
//! | P1   | Only an owner whose copy counts toward R makes an offer, and only for the first attempt of a write.      |
//! | P2   | A peer accepts it if its own copy counts and adds nothing to the basis, and its log lacks the write ID.  |
//! | P3   | Once a peer has accepted, the put is ordinary. If both refuse, a refusal is the reply to its pre-read.   |
//! | P4   | Other puts of the item wait at the coordinator until the offer has ended.                                |
//! | P5   | Any other end leaves the offer *undecided*. The coordinator drops the record, and goes on with a repeat. |
//!
//! P2 is in `crate::replica::merge`. After P5, the local copy may lack a dot that a peer has stored, so
//! `ShardContext::mint` does not continue that dot's actor.
//!
//! # Updates
//!
//! A front end builds a record update from a *guess*, the local copy, instead of a quorum read. The context of a guess
//! is marked. Such a put is only ever applied as an offer whose basis has the same context, so that the peer's check
//! also stands for the read. In every other case it fails, and the front end reads a quorum and starts again.
//!
//! # Limitations
//!
//! A refused offer has sent its value in vain, and has waited for the slower peer. An undecided one leaves a receipt,
//! and can leave a duplicate like any repeat.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::latency::{POSTPONEMENT, WaitingRequest};
use quorate_protocol::types::limits::{BULK_FRAME_BYTES, VECTOR_ENTRIES_WARN};
use quorate_protocol::types::{Address, Consistency, QuorumSize};
use quorate_protocol::version::{CausalContext, Dot, ItemHeader};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, GetReply, Header, Kind, MergeRequest, OfferBasis, OfferRequest, PreReadReply,
    ReadReply, ReadResult, Step, WriteMode,
};

use super::RequestCoordinator;
use super::idempotency::is_new_write;
use super::in_flight::InFlightRequests;
use super::lww::{clock_skew_error, needs_clock};
use super::operation::{ClientRequest, CoordinatorRole, Operation, PreRead, PutStage, PutState};
use super::overwrite::{needs_pre_read, pre_read_time_max, pre_read_timeout, set_pre_read_deadline};
use super::replicate::{Replicator, waits_for_link};
use super::reply::get_reply;
use super::timers::TimerKind;
use super::write::{build_write, covers_context};
use crate::env::{InjectedBug, Ticket};
use crate::local::{ItemRef, LocalRead, OFFERED_DOTS_MAX, ShardContext, StoredItem};
use crate::quorum::{Slot, SlotSet};

/// The number of owners with which the coordinator and any one peer are a majority.
const OWNERS: usize = 3;
/// The R and W for which one peer's reply completes the pre-read and the write.
const QUORUM: usize = 2;
/// The size of the largest offer. A larger frame would wait in a bulk queue, and is too costly to send in vain.
const OFFER_BYTES_MAX: usize = BULK_FRAME_BYTES;
/// The size of a version vector from which its item is not offered. Each undecided offer can add an entry.
const VECTOR_ENTRIES_MAX: usize = VECTOR_ENTRIES_WARN / 2;
/// The number of requests in flight from which a shard makes no offers, so that they alone never fill the offered dots.
const REQUESTS_MAX: usize = OFFERED_DOTS_MAX / 2;
/// The time for which a shard makes no offers after an undecided one. In an outage or an overload, each would only
/// delay its put and leave a receipt.
const PAUSE: Duration = Duration::from_secs(1);

/// The progress of a put's offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferState {
    /// The put will be offered, unless the local copy rules that out.
    Planned,
    /// No peer has accepted the offer yet.
    Sent { dot: Dot, awaited: SlotSet, refusals: usize },
    /// A peer has accepted the offer. If an `awaited` one refuses, it is sent the record as a merge.
    Accepted { awaited: SlotSet },
    /// A peer may have stored the offer with this dot, or may still do so.
    Undecided(Dot),
    /// The put has no offer, or both peers have refused it.
    None,
}

impl OfferState {
    pub(super) const fn is_sent(self) -> bool {
        matches!(self, Self::Sent { .. })
    }

    /// Returns the dot of an offer that may be stored, although no peer has acknowledged it.
    pub(super) const fn open_dot(self) -> Option<Dot> {
        match self {
            Self::Sent { dot, .. } | Self::Undecided(dot) => Some(dot),
            Self::Planned | Self::Accepted { .. } | Self::None => None,
        }
    }
}

/// The puts of a shard whose clients are still waiting, by item.
#[derive(Debug, Default)]
pub(super) struct PutsByItem {
    items: BTreeMap<Address, ItemPuts>,
    /// The IDs of the puts whose wait for an offer has ended.
    pub(super) released: Vec<u64>,
}

#[derive(Debug, Default)]
struct ItemPuts {
    count: usize,
    /// The IDs of the puts that wait for the item's offer, while it has one.
    waiting: Option<Vec<u64>>,
}

impl PutsByItem {
    /// Counts a new operation, if it is a put.
    pub(super) fn add(&mut self, operation: &Operation) {
        if matches!(operation.request, ClientRequest::Put(_)) {
            self.items.entry(operation.address.clone()).or_default().count += 1;
        }
    }

    /// Stops counting an operation that has been answered or has failed.
    pub(super) fn remove(&mut self, operation: &Operation) {
        let ClientRequest::Put(put) = &operation.request else { return };
        if put.offer.is_sent() {
            self.end_offer(&operation.address);
        }
        let puts = self.items.get_mut(&operation.address).expect("every unanswered put is counted");
        puts.count -= 1;
        if puts.count == 0 {
            self.items.remove(&operation.address);
        }
    }

    fn count(&self, address: &Address) -> usize {
        self.items.get(address).map_or(0, |puts| puts.count)
    }

    fn start_offer(&mut self, address: &Address) {
        self.items.get_mut(address).expect("every unanswered put is counted").waiting = Some(Vec::new());
    }

    fn end_offer(&mut self, address: &Address) {
        let waiting = self.items.get_mut(address).and_then(|puts| puts.waiting.take());
        self.released.extend(waiting.unwrap_or_default());
    }

    /// Lets a put wait if its item has an offer, and returns whether it does (P4).
    pub(super) fn try_wait(&mut self, operation: &Operation) -> bool {
        let waiting = self.items.get_mut(&operation.address).and_then(|puts| puts.waiting.as_mut());
        waiting.map(|waiting| waiting.push(operation.id)).is_some()
    }
}

/// Returns whether this node may make an offer for an item, with these quorums.
fn may_offer_item(cx: &ShardContext<'_>, at: ItemRef<'_>, address: &Address, quorums: [QuorumSize; 2]) -> bool {
    let env = cx.env();
    let owners = env.owners(at.partition);
    env.view.formats.enables(GatedFix::OfferedPuts)
        && env.offers_paused_until <= cx.now().instant
        && owners.count() == OWNERS
        && owners.replica_sets().count() == 1
        && quorums.iter().all(|quorum| owners.required(*quorum) == QUORUM)
        && owners.peers().all(|peer| peer == env.view.my_index() || env.peers.is_up(peer))
        && !cx.is_unverified(at.partition)
        && !cx.is_unchecked(at.partition)
        && !cx.has_offered_dot(at.key)
        // Staging would let the next put of the item overtake the local merge.
        && !cx.uses_files(address.table().as_bytes())
        // A merge is refused on a full disk, where a coordinator must still store its delete.
        && cx.check_space_for_new("offers").is_ok()
}

/// Returns whether a put may be offered, as far as that is known without its local copy (P1).
pub(super) fn may_offer(in_flight: &InFlightRequests, cx: &ShardContext<'_>, id: u64) -> bool {
    let Some(operation) = in_flight.get(id) else { return false };
    let env = cx.env();
    let put = operation.request.put();
    let request = &put.request;
    let has_mode = match request.mode {
        WriteMode::Touch => false,
        WriteMode::Patch if request.token.is_empty() => false,
        _ => put.context.is_guess || put.is_overwrite(env.view.policy(operation.address.table())),
    };
    let quorums = [put.read_quorum.required, operation.consistency.required];
    let can_reply_in_time =
        |slot| env.fallback_delay(operation.owners.peer(slot), 1, cx.now().instant) <= pre_read_time_max(cx, operation);
    put.offer == OfferState::Planned
        && has_mode
        && !put.is_repeat
        && put.restore_start().is_none()
        && operation.role == CoordinatorRole::Owner
        && request.value.len() < OFFER_BYTES_MAX
        && in_flight.len() < REQUESTS_MAX
        // The offers of a hot item would mostly be refused.
        && in_flight.puts.count(&operation.address) == 1
        && may_offer_item(cx, operation.item_ref(), &operation.address, quorums)
        && operation.remote_slots().any(can_reply_in_time)
        && !(needs_clock(cx, request) && clock_skew_error(cx).is_some())
}

fn mark_as_guess(context: CausalContext) -> CausalContext {
    CausalContext { is_guess: true, ..context }
}

/// Applies a put to `basis`, and sends the result to both peers. Returns `None` if nothing was sent.
fn send_offer(
    in_flight: &mut InFlightRequests,
    cx: &mut ShardContext<'_>,
    id: u64,
    basis: Option<&StoredItem>,
) -> Option<()> {
    if !may_offer(in_flight, cx, id) {
        return None;
    }
    let operation = in_flight.get_mut(id)?;
    let mut item = basis.map_or_default(|basis| basis.item.clone());
    let context = &operation.request.put().context;
    let is_current = match context.is_guess {
        true => *context == mark_as_guess(CausalContext::of(&item)),
        false => covers_context(cx, operation, &item, context),
    };
    if !is_current || item.vector().len() >= VECTOR_ENTRIES_MAX || !is_new_write(cx, operation, &item) {
        return None;
    }
    let basis_header = basis.map_or(Some(Bytes::new()), |basis| ItemHeader::extract(&basis.record).ok())?;
    let put = operation.request.put_mut();
    put.pre_read_epoch = cx.env().purge.epoch;
    // An update that would not have a pre-read keeps the time of its ID.
    if needs_pre_read(cx, put, cx.env().view.policy(operation.address.table())) {
        put.stage.reads_mut().pre_read = Some(PreRead::new(true, &item, &[]));
    }
    let write_id = put.request.write_id;
    let dot = build_write(cx, operation, basis, &mut item).ok()?;
    let header = operation.request_header(cx, Kind::Offer).with_batched_acks();
    let basis = OfferBasis { write_id, dot, header: basis_header };
    let bytes = OfferRequest::encode_frame(header, &operation.address, &basis, &item);
    if bytes.len() > OFFER_BYTES_MAX {
        return None;
    }
    let now = cx.now().instant;
    cx.add_offered_dot(&operation.key, dot);
    operation.record = bytes.slice(bytes.len() - item.record_bytes()..);
    operation.sent_at = now;
    for slot in operation.remote_slots() {
        operation.record_sent(slot, now);
        operation.send(cx, operation.owners.peer(slot), bytes.clone());
    }
    cx.env_mut().track_request(operation.partition, now);
    let awaited = operation.remote_slots().collect();
    operation.request.put_mut().offer = OfferState::Sent { dot, awaited, refusals: 0 };
    let timeout = pre_read_timeout(cx, operation, awaited);
    let address = operation.address.clone();
    in_flight.puts.start_offer(&address);
    in_flight.charge(id, bytes.len());
    in_flight.set_timer(now.after(timeout), id, TimerKind::ReplicaTimeout);
    Some(())
}

/// Ends the offer of an operation with `outcome`. Unless a peer has accepted it, the put loses its dot.
fn end_offer(in_flight: &mut InFlightRequests, id: u64, outcome: OfferState) {
    let Some(operation) = in_flight.get_mut(id) else { return };
    let put = operation.request.put_mut();
    let was_sent = std::mem::replace(&mut put.offer, outcome).is_sent();
    if !matches!(outcome, OfferState::Accepted { .. }) {
        put.stage = PutStage::Unread;
        put.is_repeat |= outcome.open_dot().is_some();
        operation.record = Bytes::new();
    }
    if was_sent {
        let address = operation.address.clone();
        in_flight.puts.end_offer(&address);
    }
}

/// Turns a put into a repeat without a dot if its offer is still open (P5). The caller must start it again.
pub(super) fn abandon_offer(in_flight: &mut InFlightRequests, cx: &mut ShardContext<'_>, id: u64) {
    if let OfferState::Sent { dot, .. } = in_flight.offer_of(id) {
        cx.env_mut().counters.offers_undecided += 1;
        end_offer(in_flight, id, OfferState::Undecided(dot));
    }
}

/// Sends the record of an accepted offer to a peer that has not stored it.
fn send_merge(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64, slot: Slot) {
    let Some(operation) = replicator.operation(id) else { return };
    let peer = operation.owners.peer(slot);
    if !cx.env().peers.is_connected(peer) {
        return replicator.on_replica_write_failed(cx, id, slot);
    }
    let header = operation.request_header(cx, Kind::Merge).with_batched_acks();
    let request = MergeRequest { address: operation.address.clone(), record: operation.record.clone() };
    operation.record_sent(slot, cx.now().instant);
    operation.send(cx, peer, Frame::encode(header, &request));
}

/// Returns whether a reply to an offer is from a copy that counts toward R. Only such a refusal is final.
fn is_final_refusal(frame: &Frame) -> bool {
    let reply = PreReadReply::decode(frame.body.clone()).and_then(|reply| ReadReply::decode(reply.read));
    let has_copy = |result| matches!(result, ReadResult::Found(_) | ReadResult::Header(_) | ReadResult::Absent);
    !frame.header.is_from_unchecked_copy() && reply.is_ok_and(|reply| !reply.unverified && has_copy(reply.result))
}

/// Returns the error for a put that ends with `failure`, which must not rule out an offer that may be stored.
///
/// A put with a guess fails as not applied if it has sent nothing, so that its next attempt needs no receipt.
pub(super) fn final_failure(put: &PutState, failure: &Failure) -> Failure {
    let may_be_stored =
        put.offer.open_dot().is_some() || put.context.is_guess && (put.is_repeat || put.stage.is_minted());
    if !may_be_stored && put.context.is_guess {
        return Failure::new(FailureCode::NotApplied, failure.message.clone());
    }
    if !may_be_stored || failure.code.may_have_applied() {
        return failure.clone();
    }
    // A retry could not tell that the write ID is too old.
    let code =
        if failure.code == FailureCode::NotApplied { FailureCode::OutcomeUnknown } else { FailureCode::QuorumNotMet };
    Failure::new(code, format!("{failure}; an owner that did not reply may still apply the write"))
}

/// Returns the error for a put with a guess that has no accepted offer.
pub(super) fn unconfirmed_guess() -> Failure {
    let message =
        "cannot update the record: no other owner has confirmed this node's copy; retry with the same write ID";
    Failure::new(FailureCode::QuorumNotMet, message)
}

impl RequestCoordinator {
    /// Returns the cached local copy of an ordinary item, if an update that is based on it would be offered.
    pub(crate) fn guess(&self, cx: &mut ShardContext<'_>, at: ItemRef<'_>, address: &Address) -> Option<GetReply> {
        let default = Consistency::strict(0);
        let read_quorum = cx.env().read_quorum(address.table(), default).ok()?;
        let write_quorum = cx.env().write_quorum(address.table(), default).ok()?;
        if self.replicator.in_flight.puts.count(address) > 0
            || !may_offer_item(cx, at, address, [read_quorum.required, write_quorum.required])
        {
            return None;
        }
        let LocalRead::Ready(Ok(stored)) = cx.read_local(at, address, Ticket::Prefetch) else { return None };
        let item = stored.map_or_default(|stored| stored.item);
        let is_usable = item.record_bytes() < OFFER_BYTES_MAX
            && item.vector().len() < VECTOR_ENTRIES_MAX
            && cx.can_evaluate_expiry(&item);
        is_usable.then(|| get_reply(cx, address, &item, cx.env().purge.horizon, mark_as_guess))
    }

    /// Offers a put whose local copy has been read. If that is not possible, starts the put again without an offer.
    pub(super) fn offer(&mut self, cx: &mut ShardContext<'_>, id: u64, basis: Option<&StoredItem>) {
        if send_offer(&mut self.replicator.in_flight, cx, id, basis).is_none() {
            end_offer(&mut self.replicator.in_flight, id, OfferState::None);
            return self.prepare_put(cx, id);
        }
        let is_guess = self.replicator.operation(id).is_some_and(|put| put.request.put().context.is_guess);
        let bug = if is_guess { InjectedBug::UpdateFromLocalCopy } else { InjectedBug::StoreAtOnce };
        if cx.env().has_bug(bug) {
            self.accept_offer(cx, id, None);
        }
    }

    /// Handles the acknowledgment of `peer`, before it is counted. Does nothing unless the operation has an open offer.
    pub(super) fn on_offer_acked(&mut self, cx: &mut ShardContext<'_>, id: u64, peer: PeerIndex) {
        let Some(operation) = self.replicator.operation(id) else { return };
        let ClientRequest::Put(put) = &operation.request else { return };
        if !put.offer.is_sent() {
            return;
        }
        let Some(slot) = operation.owners.slot_of(peer) else { return };
        if put.pre_read_epoch == cx.env().purge.epoch {
            return self.accept_offer(cx, id, Some(slot));
        }
        // The coordinator stores no version that it has stamped under an earlier cut, unless a read returns it.
        abandon_offer(&mut self.replicator.in_flight, cx, id);
        self.restart_put(cx, id);
    }

    /// Turns an offer into an ordinary write, which the peer in `acceptor` has stored (P3).
    fn accept_offer(&mut self, cx: &mut ShardContext<'_>, id: u64, acceptor: Option<Slot>) {
        let OfferState::Sent { mut awaited, .. } = self.replicator.in_flight.offer_of(id) else { return };
        let Some(operation) = self.replicator.operation(id) else { return };
        let mut declined = operation.remote_slots().collect::<SlotSet>().difference(awaited);
        if let Some(slot) = acceptor {
            awaited.remove(slot);
            declined.remove(slot);
        }
        operation.start_write_quorum(cx.env());
        operation.begin_wait(cx, (Step::DiskWrite, None));
        cx.env_mut().counters.offers_accepted += 1;
        end_offer(&mut self.replicator.in_flight, id, OfferState::Accepted { awaited });
        declined.iter().for_each(|slot| send_merge(&mut self.replicator, cx, id, slot));
        // The puts that have waited read the local copy after this merge, even if it needs the disk.
        self.reads.start_local_merge(&mut self.replicator, cx, id);
    }

    /// Handles a peer that has not stored an offer. `refusal` is its reply, or `None` if it has failed.
    ///
    /// Returns `false` if the operation has no offer, so that the caller must handle the reply or the failure.
    pub(super) fn on_offer_declined(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        peer: PeerIndex,
        refusal: Option<&Frame>,
    ) -> bool {
        let Some(operation) = self.replicator.operation(id) else { return false };
        let ClientRequest::Put(put) = &mut operation.request else { return false };
        let Some(slot) = operation.owners.slot_of(peer) else { return put.offer.is_sent() };
        match &mut put.offer {
            OfferState::Accepted { awaited } if refusal.is_some() && awaited.contains(slot) => {
                awaited.remove(slot);
                send_merge(&mut self.replicator, cx, id, slot);
            }
            OfferState::Sent { awaited, refusals, .. } if awaited.contains(slot) => {
                awaited.remove(slot);
                *refusals += usize::from(refusal.is_some_and(is_final_refusal));
                match refusal {
                    _ if awaited.count() > 0 => self.check_offer_peer(cx, id),
                    Some(refusal) if *refusals == OWNERS - 1 => self.continue_with_refusal(cx, id, peer, refusal),
                    _ => self.repeat_offered_put(cx, id),
                }
            }
            OfferState::Sent { .. } => {}
            _ => return false,
        }
        true
    }

    /// Continues a put that both peers have refused, with the later refusal as the reply to its pre-read (P3).
    fn continue_with_refusal(&mut self, cx: &mut ShardContext<'_>, id: u64, peer: PeerIndex, refusal: &Frame) {
        let replicator = &mut self.replicator;
        cx.env_mut().counters.offers_refused += 1;
        end_offer(&mut replicator.in_flight, id, OfferState::None);
        let Some(id) = replicator.in_flight.reassign_id(id) else { return };
        let Some(operation) = replicator.operation(id) else { return };
        cx.remove_offered_dot(&operation.key);
        if operation.request.put().context.is_guess {
            return replicator.reject(cx, id, &unconfirmed_guess());
        }
        let refusal = Frame::new(Header { correlation: id, ..refusal.header }, refusal.body.clone());
        let next = self.reads.start_pre_read_with(replicator, cx, peer, &refusal);
        set_pre_read_deadline(replicator, cx, id);
        self.advance(cx, next);
    }

    /// Gives up an offer that one peer has declined if the other has paused: I37 (pauses delay no other node).
    pub(super) fn check_offer_peer(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let OfferState::Sent { awaited, .. } = self.replicator.in_flight.offer_of(id) else { return };
        let Some(operation) = self.replicator.operation(id) else { return };
        let Some(slot) = awaited.iter().next() else { return };
        let now = cx.now().instant;
        let request = WaitingRequest {
            peer: operation.owners.peer(slot),
            waited: operation.elapsed_since_sent(slot, now),
            kind: Kind::Put,
            bytes: operation.record.len(),
            partition: operation.partition,
        };
        if cx.env_mut().choose_hedge(request, operation.owners.peers(), now).is_some() {
            return self.repeat_offered_put(cx, id);
        }
        let delay = cx.env().peers.latency.hedge_check_delay(request.waited);
        self.replicator.in_flight.set_timer(now.after(delay), id, TimerKind::Hedge);
    }

    /// Gives up an offer whose time has passed, unless a busy link explains that: I36 (congestion is not failure).
    pub(super) fn on_offer_timeout(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let OfferState::Sent { awaited, .. } = self.replicator.in_flight.offer_of(id) else { return };
        let Some(operation) = self.replicator.operation(id) else { return };
        if awaited.iter().any(|slot| waits_for_link(cx, operation, slot)) {
            self.replicator.in_flight.set_timer(cx.now().instant.after(POSTPONEMENT), id, TimerKind::ReplicaTimeout);
        } else {
            self.repeat_offered_put(cx, id);
        }
    }

    /// Continues a put whose peers have left its offer undecided (P5).
    fn repeat_offered_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        cx.env_mut().offers_paused_until = cx.now().instant.after(PAUSE);
        abandon_offer(&mut self.replicator.in_flight, cx, id);
        self.restart_put(cx, id);
    }

    /// Starts a put again under a new ID, so that no late reply to its offer passes for one to its pre-read or merge.
    fn restart_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        if let Some(id) = self.replicator.in_flight.reassign_id(id) {
            self.prepare_put(cx, id);
        }
    }
}
