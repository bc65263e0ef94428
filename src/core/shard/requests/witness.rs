//! The check that precedes every result of a sloppy request that lacks a majority of the owners: I47 (one node cannot
//! make a quorum sloppy).
//!
//! A coordinator that misses owners cannot tell whether they have failed or it has. It therefore probes them (see
//! `env::probes`), and asks a *witness* to do the same. The witness is the node that has last replied to the request.
//! If only one node or link is at fault, one of the two can use a majority, and the request is as strict as any other.
//!
//! | The coordinator can use a majority | The witness can, without the coordinator | The request               |
//! |------------------------------------|------------------------------------------|---------------------------|
//! | Yes                                | Either                                   | Waits for the owners      |
//! | No                                 | Yes                                      | Fails with `QuorumNotMet` |
//! | No                                 | No                                       | Proceeds                  |
//!
//! After the failure, the sender tries another owner. An owner that has refused the request, for example because its
//! disk is full, is unusable for both nodes. While a partition moves, the check applies to each replica set.
//!
//! The check precedes the reply to a put, the reply to a get whose read or write-back lacks owners, and the write of an
//! unchecked attempt. Range reads and scans count only owners anyway.
//!
//! # Limitations
//!
//! A request with a quorum of one has no witness. Two nodes that are cut off together are witnesses for each other,
//! which is what keeps both sides of a network partition writable.

use core::time::Duration;

use quorate_protocol::formats::GatedFix;
use quorate_protocol::types::{Instant, QuorumSize};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Frame, Kind, WitnessReply, WitnessRequest};

use super::in_flight::InFlightRequests;
use super::operation::{ClientRequest, Operation};
use super::timers::TimerKind;
use crate::env::{InjectedBug, OwnerStatus, ShardEnv};
use crate::local::ShardContext;
use crate::quorum::SlotSet;

/// The interval at which a waiting request looks at the probes again, and may ask its witness again.
pub(super) const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The next step of a sloppy request that has all the replies that it needs, but not all of them from owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Proceed,
    /// The request is polled again after a reply, or by a `TimerKind::Witness` timer.
    Wait,
    Fail,
}

/// The evidence that an operation has about the owners that it is missing.
#[derive(Debug, Default)]
pub(super) struct WitnessState {
    /// The node that has last replied to a read, a merge or a hint.
    pub(super) responder: Option<PeerIndex>,
    /// The owners that have answered, in the current phase, that they cannot take part.
    refused: SlotSet,
    /// The owners for which the operation waits or has failed, if the latest verdict was not to proceed.
    missing: Option<SlotSet>,
    question: Option<Question>,
    /// The earliest time for the next question.
    ask_at: Instant,
    /// The owners that the witness could not use, in its latest reply.
    unusable: SlotSet,
    /// Whether that reply was to a final question of the current phase.
    has_final_reply: bool,
    /// The time of the latest `TimerKind::Witness` timer.
    poll_at: Instant,
}

/// An unanswered request to a witness.
#[derive(Debug, Clone, Copy)]
struct Question {
    witness: PeerIndex,
    /// Whether the coordinator's own probes had already failed. An earlier reply may be from before the outage.
    is_final: bool,
}

impl WitnessState {
    /// Discards what applies only to the read, when the operation begins to write.
    pub(super) fn start_write(&mut self) {
        self.refused = SlotSet::default();
        self.missing = None;
        self.has_final_reply = false;
        self.ask_at = Instant::default();
    }

    /// Returns the owners that keep the operation from proceeding, if any.
    pub(super) const fn missing(&self) -> Option<SlotSet> {
        self.missing
    }

    /// Handles a peer that has failed a request or lost its link, so that the next poll may ask another witness.
    pub(super) fn handle_peer_failure(&mut self, peer: PeerIndex) {
        self.question.take_if(|question| question.witness == peer);
    }
}

/// Returns whether the error of an owner is about that owner. Healthy owners return `Stale` to a node that is behind,
/// and `TimedOut` for a request that left it late.
pub(super) const fn is_refusal(code: FailureCode) -> bool {
    matches!(code, FailureCode::DiskFull | FailureCode::Overloaded | FailureCode::Unreadable | FailureCode::TooLarge)
}

/// Records that `peer` has answered that it cannot take part, if it is an owner.
pub(super) fn record_refusal(operation: &mut Operation, peer: PeerIndex) {
    if let Some(slot) = operation.owners.slot_of(peer) {
        operation.witness.refused.insert(slot);
    }
}

/// Records the reply of a witness. The caller must poll the operation afterward.
pub(super) fn record_reply(env: &ShardEnv, operation: &mut Operation, peer: PeerIndex, frame: Frame) {
    let Some(question) = operation.witness.question.take_if(|question| question.witness == peer) else { return };
    let Ok(WitnessReply { unusable }) = WitnessReply::decode(frame.body) else { return };
    let peers = unusable.into_iter().filter_map(|node| env.view.peer_of(node));
    operation.witness.unusable = peers.filter_map(|peer| operation.owners.slot_of(peer)).collect();
    operation.witness.has_final_reply = question.is_final;
}

/// Returns whether `operation` needs a witness before it does without a majority of the owners.
pub(super) fn needs_witness(env: &ShardEnv, operation: &Operation) -> bool {
    operation.consistency.is_sloppy() && operation.required() > 1 && env.view.formats.enables(GatedFix::Witness)
}

/// Returns whether `operation` sends a request to the owner `peer`.
///
/// The failure detector lags behind a link that has returned. An operation that skipped such an owner would fail,
/// because its probes find that owner usable.
pub(super) fn may_contact(env: &ShardEnv, operation: &Operation, peer: PeerIndex) -> bool {
    env.peers.is_up(peer) || env.peers.is_connected(peer) && needs_witness(env, operation)
}

/// The owners' part in the current phase of an operation.
#[derive(Debug, Clone, Copy)]
struct OwnerProgress {
    required: QuorumSize,
    /// The owners whose own reply counts.
    counted: SlotSet,
    /// The owners whose reply has failed or does not count.
    failed: SlotSet,
}

impl OwnerProgress {
    fn of(operation: &Operation) -> Option<Self> {
        let (counted, failed) = match &operation.write {
            Some(write) => write.classify_owners(),
            None => operation.read.as_ref()?.quorum.classify_owners(),
        };
        let required = match (&operation.request, &operation.write) {
            (ClientRequest::Get { write_back, .. }, Some(_)) => write_back.required,
            (ClientRequest::Put(put), None) => put.read_quorum.required,
            (ClientRequest::Get { .. }, None) | (ClientRequest::Put(_), Some(_)) => operation.consistency.required,
        };
        Some(Self { required, counted, failed })
    }

    /// Returns whether `owners` are a majority of a replica set, or its quorum if that is smaller.
    fn suffices(self, set: SlotSet, owners: SlotSet) -> bool {
        let needed = self.required.of(set.count()).min(QuorumSize::MAJORITY.of(set.count()));
        set.intersection(owners).count() >= needed
    }
}

/// Returns whether enough owners count in every replica set for the current phase of `operation`.
pub(super) fn has_enough_owners(operation: &Operation) -> bool {
    OwnerProgress::of(operation)
        .is_some_and(|progress| operation.owners.replica_sets().all(|set| progress.suffices(set, progress.counted)))
}

/// Decides whether an operation may do without the owners that it lacks, and collects the evidence for that.
pub(super) fn check(in_flight: &mut InFlightRequests, cx: &mut ShardContext<'_>, id: u64) -> Verdict {
    let Some(operation) = in_flight.get_mut(id) else { return Verdict::Wait };
    operation.witness.missing = None;
    if has_enough_owners(operation) || !needs_witness(cx.env(), operation) {
        return Verdict::Proceed;
    }
    let Some(progress) = OwnerProgress::of(operation) else { return Verdict::Wait };
    let verdict = decide(cx, operation, progress);
    if verdict == Verdict::Proceed {
        return verdict;
    }
    let owners: SlotSet = operation.owners.slots().collect();
    operation.witness.missing = Some(owners.difference(progress.counted));
    let now = cx.now().instant;
    if operation.witness.poll_at <= now {
        operation.witness.poll_at = now.after(PROBE_POLL_INTERVAL);
        in_flight.set_timer(now.after(PROBE_POLL_INTERVAL), id, TimerKind::Witness);
    }
    verdict
}

fn decide(cx: &mut ShardContext<'_>, operation: &mut Operation, progress: OwnerProgress) -> Verdict {
    let now = cx.now().instant;
    let owners = operation.owners;
    let short_sets = || owners.replica_sets().filter(|set| !progress.suffices(*set, progress.counted));
    let lacks_majority =
        |set: SlotSet, absent: SlotSet| !progress.suffices(set, set.difference(absent).union(progress.counted));
    let own_slot: SlotSet = owners.slot_of(cx.env().view.my_index()).into_iter().collect();
    let refused = operation.witness.refused.union(own_slot.intersection(progress.failed));
    let missing = short_sets().fold(SlotSet::default(), SlotSet::union).difference(progress.counted.union(refused));

    let mut unusable = refused;
    let mut unproven = refused.union(missing);
    for slot in missing.iter() {
        match cx.env_mut().probe(owners.peer(slot), operation.partition, now) {
            OwnerStatus::Usable => unproven.remove(slot),
            OwnerStatus::Pending => {}
            OwnerStatus::Unusable => unusable.insert(slot),
        }
    }
    if cx.env().has_bug(InjectedBug::WitnessDecidesAlone) {
        unusable = refused.union(missing);
        unproven = unusable;
    }
    if short_sets().any(|set| !lacks_majority(set, unproven)) {
        // The request is now a strict one, which fails if too few owners can still reply.
        let is_lost = |set| !lacks_majority(set, unproven) && lacks_majority(set, progress.failed);
        return if short_sets().any(is_lost) { Verdict::Fail } else { Verdict::Wait };
    }
    let is_confirmed = short_sets().all(|set| lacks_majority(set, unusable));

    // The coordinator cannot be part of the witness's majority, since it cannot use the others.
    let absent = operation.witness.unusable.union(refused).difference(progress.counted).union(own_slot);
    let mut is_witnessed = short_sets().all(|set| !progress.suffices(set, set.difference(absent)));
    if cx.env().has_bug(InjectedBug::CoordinatorDecidesAlone) {
        is_witnessed = true;
    }
    if is_witnessed {
        return if is_confirmed { Verdict::Proceed } else { Verdict::Wait };
    }
    let state = &operation.witness;
    // A witness that has stopped replying is replaced by a node that has replied since.
    if state.question.is_some_and(|question| state.responder == Some(question.witness) || now < state.ask_at) {
        return Verdict::Wait;
    }
    let witness = state.responder.filter(|peer| cx.env().peers.is_up(*peer));
    if is_confirmed && (state.has_final_reply || witness.is_none()) {
        return Verdict::Fail;
    }
    if let Some(witness) = witness
        && now >= state.ask_at
    {
        ask(cx, operation, Question { witness, is_final: is_confirmed }, missing.difference(own_slot));
    }
    Verdict::Wait
}

fn ask(cx: &mut ShardContext<'_>, operation: &mut Operation, question: Question, missing: SlotSet) {
    let owners = missing.iter().filter_map(|slot| cx.env().view.node_of(operation.owners.peer(slot))).collect();
    let request = WitnessRequest { partition: operation.partition, owners };
    let bytes = Frame::encode(operation.request_header(cx, Kind::Witness), &request);
    operation.send(cx, question.witness, bytes);
    operation.witness.question = Some(question);
    operation.witness.ask_at = cx.now().instant.after(PROBE_POLL_INTERVAL);
}
