//! The replication phase of a request: sending an item to its owners and counting their acknowledgments.
//!
//! Both puts and the write-backs of gets go through this phase. [`Replicator::replicate`] sends the whole item
//! to the other owners. Each acknowledgment, error or timeout updates the operation's `WriteQuorum`, and
//! [`Replicator::poll_write`] then decides whether the client can be answered. A put usually outlives its reply,
//! because it keeps waiting for the owners beyond the first W:
//!
//! ```text
//!   Pending --W copies, reply sent--> Acked --deadline, hints sent--> AwaitingHints
//! ```
//!
//! After the reply, the operation is removed as soon as every slot has a copy or has no node left to try, and at the
//! latest when the deadline of the `AwaitingHints` stage passes. The coordinator keeps a key hint for each slot that
//! still has no copy (see `crate::key_hints`).
//!
//! # Failures
//!
//! A request that misses its quorum fails with `QuorumNotMet`, and the message names the nodes that did not respond.
//! `TimedOut` is used only when there is no quorum result to report.
//!
//! A write that can no longer reach its quorum does not fail immediately. The coordinator waits for the outstanding
//! replies or the deadline, so that the error lists the copies that exist, as I7 (acknowledgments are accurate)
//! requires.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::latency::{Congestion, POSTPONEMENT};
use quorate_protocol::replica::decode_verified;
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Frame, Kind, MergeReply, MergeRequest, Step};

use super::fallback::{hint_failed_owners, send_hint};
use super::forward::{forward_of_operation, is_chunk_write, may_forward_after};
use super::in_flight::InFlightRequests;
use super::offer::final_failure;
use super::operation::{ClientRequest, CoordinatorRole, ForwardedRequest, Operation, OperationStage};
use super::reply::{quorum_failure, repair_missed_owners, send_get_reply, send_put_reply};
use super::timers::TimerKind;
use super::witness::{self, Verdict};
use crate::env::Verb;
use crate::env::{BUDGET_MS_DEFAULT, InjectedBug, Source, Ticket};
use crate::local::{LocalCopy, ShardContext, StoreCause, StoredItem};
use crate::quorum::{QuorumStatus, ReplicaAck, Slot, WriteQuorum};

/// Maximum time for which a write waits for an owner only because other frames keep its link busy. They fill the queue
/// of the bottleneck, which delays or drops even small frames.
const BUSY_LINK_WAIT: Duration = Duration::from_secs(1);

/// The time after which a sloppy get checks whether it may do without its write-back. Most write-backs take one fsync.
pub(super) const WRITE_BACK_WAIT: Duration = Duration::from_millis(200);

/// Holds a shard's requests in flight, replicates their writes and sends their replies.
///
/// Methods that take an operation ID do nothing if that operation has finished, unless they document a panic. Late
/// replies and timers are therefore harmless.
#[derive(Debug)]
pub(crate) struct Replicator {
    pub(crate) in_flight: InFlightRequests,
    /// Requests that this node has failed to coordinate, which the `Forwarder` has yet to send to the other owners.
    pub(super) failed: Vec<(ForwardedRequest, Failure)>,
}

impl Replicator {
    /// Creates the replicator of a shard whose requests in flight may hold `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        let in_flight = InFlightRequests::new(bytes_max);
        Self { in_flight, failed: Vec::new() }
    }

    /// Admits an operation and returns its ID.
    ///
    /// Fails as overloaded if the shard is at its request or memory limit, or if overlapping layout changes have given
    /// the partition more owners than an operation can track.
    pub(super) fn register(&mut self, cx: &ShardContext<'_>, operation: Operation) -> Result<u64, Failure> {
        self.in_flight.check_capacity()?;
        cx.env().check_owner_limit(operation.partition)?;
        Ok(self.in_flight.insert(operation))
    }

    /// Returns the operation with this ID, or `None` if it has finished or has been given a new ID.
    pub(super) fn operation(&mut self, id: u64) -> Option<&mut Operation> {
        self.in_flight.get_mut(id)
    }

    /// Ends the span of `peer` in the timeline of the operation or the forwarded request with this ID.
    pub(super) fn end_wait(&mut self, cx: &mut ShardContext<'_>, id: u64, peer: PeerIndex) {
        let now = cx.now().instant;
        if let Some(forward) = self.in_flight.forward_mut(id) {
            cx.env_mut().timelines.end(forward.source, (Step::Coordinator, Some(peer)), now);
        } else if let Some(operation) = self.in_flight.get_mut(id) {
            operation.end_wait(cx, (Step::Replica, Some(peer)));
        }
    }

    /// Charges the size of a replica's read reply to the shard's memory budget.
    ///
    /// If the budget is exhausted, rejects the request and returns `false`. Nothing has been written at that point.
    pub(super) fn try_charge_reply(&mut self, cx: &mut ShardContext<'_>, id: u64, bytes: usize) -> bool {
        let Err(failure) = self.in_flight.charge_reply(id, bytes) else { return true };
        self.reject(cx, id, &failure);
        false
    }

    /// Sends `item` to the other owners, and sends hints for those that are known to be down.
    ///
    /// The owners in `up_to_date` already have the item, so they count toward the quorum and are sent nothing. Storing
    /// the local copy is up to the caller.
    ///
    /// Returns the item's record. The frame is encoded once for all owners and ends with the record, so the returned
    /// bytes share the frame's buffer.
    ///
    /// # Panics
    ///
    /// Panics unless the operation is in flight and its `write` quorum is set.
    pub(super) fn replicate(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        item: &Siblings,
        up_to_date: &[Slot],
    ) -> Bytes {
        let fsynced = cx.local().durability().is_sync();
        let operation = self.operation(id).expect("the caller checked that the operation is in flight");
        let mut write = operation.write.take().expect("the caller set the write quorum");
        operation.sent_at = cx.now().instant;
        operation.witness.start_write();
        // The replies that the read still lacks are no longer waited for.
        cx.env_mut().timelines.wait_for(operation.source, std::iter::empty(), operation.sent_at);
        if !up_to_date.contains(&operation.local_slot) {
            operation.begin_wait(cx, (Step::DiskWrite, None));
        }
        for slot in up_to_date {
            // A read reply does not say whether the copy is fsynced. With `sync` durability it must be, because a peer
            // then returns only fsynced data.
            write.add_result(*slot, ReplicaAck::Stored { fsynced });
        }
        let header = operation.request_header(cx, Kind::Merge).with_batched_acks();
        let bytes = MergeRequest::encode_frame(header, &operation.address, item);
        let record = bytes.slice(bytes.len() - item.record_bytes()..);
        let mut timeout = None;
        for slot in operation.remote_slots().filter(|slot| !up_to_date.contains(slot)) {
            let peer = operation.owners.peer(slot);
            if witness::may_contact(cx.env(), operation, peer) {
                timeout = timeout.max(Some(cx.env().fallback_delay(peer, 1, cx.now().instant)));
                operation.record_sent(slot, cx.now().instant);
                operation.send(cx, peer, bytes.clone());
            } else {
                write.add_result(slot, ReplicaAck::Unknown);
            }
        }
        if operation.role == CoordinatorRole::Fallback {
            // The local copy is a hint for the first owner, so this node is the fallback for that owner's slot.
            write.add_result(operation.local_slot, ReplicaAck::Unknown);
            write.assign_fallback(operation.local_slot, cx.env().view.my_index().as_u16());
        }
        (operation.record, operation.write) = (record.clone(), Some(write));
        hint_failed_owners(cx, operation);
        self.in_flight.charge(id, record.len());
        if let Some(delay) = timeout {
            self.in_flight.set_timer(cx.now().instant.after(delay), id, TimerKind::ReplicaTimeout);
        }
        record
    }

    /// Merges the versions being replicated into the coordinator's own copy of the item. That copy counts toward W once
    /// it is stored.
    ///
    /// This is used for write-backs, for an accepted offer, and for a put that was restarted after it got its dot. If
    /// the local copy is unreadable or there is no space, the local write counts as failed.
    pub(super) fn merge_into_local_copy(&mut self, cx: &mut ShardContext<'_>, id: u64, local: LocalCopy) {
        let Some(operation) = self.operation(id) else { return };
        operation.end_wait(cx, (Step::DiskRead, None));
        let merged = match &operation.read {
            Some(read) => read.quorum.merged().clone(),
            // A put has no read state, but it has kept the record that it sent.
            None => decode_verified(&operation.address, &operation.record).unwrap_or_default(),
        };
        let partition = operation.partition;
        let key = operation.key.clone();
        let local_slot = operation.local_slot;
        let is_put = matches!(operation.request, ClientRequest::Put(_));
        let Ok(stored) = local else { return self.on_replica_write_failed(cx, id, local_slot) };
        let logged = cx.log_acknowledged(&key, stored.as_ref(), &merged);
        let merged = StoredItem::new(merged, operation.record.clone());
        if let Some(joined) = cx.joined(&operation.address, stored.as_ref(), merged) {
            let old_bytes = stored.as_ref().map_or(0, |stored| stored.record.len());
            let space_check = cx.check_space_for_item(&key, old_bytes, joined.record.len());
            if space_check.and_then(|()| cx.check_hint_capacity(&key, old_bytes, joined.record.len())).is_err()
                || !joined.item.fits_record()
            {
                return self.on_replica_write_failed(cx, id, local_slot);
            }
            if is_put {
                cx.cache_next_write();
            }
            cx.store(partition, &key, stored.as_ref(), joined, StoreCause::Acknowledged(logged));
        }
        if cx.poll_stored(&key, logged, Ticket::Operation(id)) {
            self.on_local_write_stored(cx, id);
        }
    }

    /// Counts the local copy toward the quorum. The copy is committed and, with `sync` durability, fsynced.
    pub(crate) fn on_local_write_stored(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let fsynced = cx.local().durability().is_sync();
        let Some(operation) = self.operation(id) else { return };
        operation.end_wait(cx, (Step::DiskWrite, None));
        let local_slot = operation.local_slot;
        let role = operation.role;
        let local_peer = cx.env().view.my_index().as_u16();
        match (&mut operation.write, role) {
            (Some(write), CoordinatorRole::Owner) => write.add_result(local_slot, ReplicaAck::Stored { fsynced }),
            (Some(write), CoordinatorRole::Fallback) => {
                write.add_fallback(local_peer, ReplicaAck::Stored { fsynced });
            }
            (None, _) => {}
        }
        self.poll_write(cx, id);
    }

    /// Counts an owner's reply toward the write quorum of one operation.
    pub(super) fn handle_merge_reply(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        id: u64,
        reply: MergeReply,
    ) {
        let Some(operation) = self.in_flight.get_mut(id) else { return };
        let slot = operation.owners.slot_of(peer);
        let latency = slot.map(|slot| operation.elapsed_since_sent(slot, cx.now().instant));
        let (Some(slot), Some(latency), Some(write)) = (slot, latency, &mut operation.write) else { return };
        cx.env_mut().stats.record_round_trip(peer, latency);
        cx.env_mut().peers.record_round_trip(peer, latency);
        write.add_result(slot, ReplicaAck::Stored { fsynced: reply.fsynced });
        operation.witness.responder = Some(peer);
        operation.end_wait(cx, (Step::Replica, Some(peer)));
        record_chunk_quorum(cx, operation, latency);
        self.poll_write(cx, id);
    }

    /// Handles a fallback's reply to a hint. A malformed reply counts as a failure.
    pub(super) fn handle_hint_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: &Frame) {
        let result = match MergeReply::decode(frame.body.clone()) {
            Ok(reply) => ReplicaAck::Stored { fsynced: reply.fsynced },
            Err(_) => ReplicaAck::Unknown,
        };
        self.on_fallback_write_result(cx, frame.header.correlation, peer, result);
    }

    /// Records whether a fallback stored its hint, and tries the next fallback if it did not.
    pub(super) fn on_fallback_write_result(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        peer: PeerIndex,
        result: ReplicaAck,
    ) {
        let Some(operation) = self.operation(id) else { return };
        let Some(write) = &mut operation.write else { return };
        if result != ReplicaAck::Unknown {
            operation.witness.responder = Some(peer);
        }
        if write.add_fallback(peer.as_u16(), result).is_some() {
            hint_failed_owners(cx, operation);
        }
        self.poll_write(cx, id);
    }

    /// Records that the replica at position `slot` in the owner list failed to acknowledge the write. If possible,
    /// sends the write to a fallback node as a hint for that replica.
    pub(super) fn on_replica_write_failed(&mut self, cx: &mut ShardContext<'_>, id: u64, slot: Slot) {
        let Some(operation) = self.operation(id) else { return };
        if let Some(write) = &mut operation.write {
            write.add_result(slot, ReplicaAck::Unknown);
        }
        hint_failed_owners(cx, operation);
        self.poll_write(cx, id);
    }

    /// Withdraws an unreachable peer's acknowledgment from the write quorum, unless the client has already been
    /// answered.
    ///
    /// The peer may come back with an empty disk, so telling the client that the peer has the write would violate I7
    /// (acknowledgments are accurate).
    pub(super) fn revoke_acks(&mut self, cx: &ShardContext<'_>, id: u64, peer: PeerIndex) {
        if cx.env().has_bug(InjectedBug::CountDisconnectedAcks) {
            return;
        }
        let Some(operation) = self.operation(id).filter(|operation| operation.stage == OperationStage::Pending) else {
            return;
        };
        let slot = operation.owners.slot_of(peer);
        match (&mut operation.write, slot) {
            (Some(write), Some(slot)) => write.revoke_ack(slot),
            (Some(write), None) => write.revoke_fallback_ack(peer.as_u16()),
            (None, _) => {}
        }
    }

    /// Sends hints for the owners that are taking unusually long to reply, unless the client has already been answered.
    ///
    /// A late acknowledgment from such an owner still counts.
    pub(super) fn on_replica_timeout(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        if operation.stage != OperationStage::Pending {
            return;
        }
        let Some(write) = &operation.write else { return };
        let needs_fallback = |slot: &_| !write.has_replied(*slot) && write.needs_fallback(*slot);
        let (delayed, late): (Vec<_>, Vec<_>) =
            operation.remote_slots().filter(needs_fallback).partition(|slot| waits_for_link(cx, operation, *slot));
        for slot in late {
            send_hint(cx, operation, slot);
        }
        if !delayed.is_empty() {
            self.in_flight.set_timer(cx.now().instant.after(POSTPONEMENT), id, TimerKind::ReplicaTimeout);
        }
        self.poll_write(cx, id);
    }

    /// Handles an operation's deadline: fails the request, sends the final hints or gives up, depending on the stage.
    pub(super) fn on_deadline(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let is_writing_back = matches!(operation.request, ClientRequest::Get { .. }) && operation.write.is_some();
        let may_skip_write_back = operation.consistency.is_sloppy() && !witness::needs_witness(cx.env(), operation);
        match operation.stage {
            OperationStage::Pending if is_writing_back && may_skip_write_back => self.finish_get(cx, id),
            OperationStage::Pending => self.fail(cx, id),
            OperationStage::Acked => self.hint_unacked_owners(cx, id),
            OperationStage::AwaitingHints => self.retire(cx, id),
        }
    }

    /// Sends hints for the owners that have not acknowledged a successful put by its deadline.
    ///
    /// The operation gets a new deadline for the fallbacks' replies. If no fallback is available, or the copy still
    /// waits for its link, a key hint delivers the write later.
    fn hint_unacked_owners(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let slots = operation.write.as_ref().map_or_default(WriteQuorum::final_action);
        operation.stage = OperationStage::AwaitingHints;
        let deadline = cx.now().instant.after(Duration::from_millis(u64::from(BUDGET_MS_DEFAULT)));
        operation.deadline = deadline;
        for slot in slots {
            if !waits_for_link(cx, operation, slot) {
                send_hint(cx, operation, slot);
            }
        }
        self.in_flight.set_timer(deadline, id, TimerKind::Deadline);
        self.poll_write(cx, id);
    }

    /// Checks the write quorum and answers the client if the outcome is final. If the client has been answered already,
    /// removes the operation once no more replies are expected.
    ///
    /// This must be called after every update of the operation's `WriteQuorum`.
    pub(super) fn poll_write(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let Some(write) = &operation.write else { return };
        if operation.stage != OperationStage::Pending {
            if write.all_replied() {
                self.retire(cx, id);
            }
            return;
        }
        let is_sloppy = operation.consistency.is_sloppy();
        let is_overdue = cx.now().instant.since(operation.sent_at) >= WRITE_BACK_WAIT;
        match (write.status(), &operation.request) {
            (QuorumStatus::Pending, ClientRequest::Get { .. }) if is_sloppy && is_overdue => {
                self.end_write_back(cx, id);
            }
            (QuorumStatus::Failed, ClientRequest::Get { .. }) if is_sloppy => self.end_write_back(cx, id),
            (QuorumStatus::Pending, _) => {}
            // Wait for the outstanding replies so that the error reports every copy that exists.
            (QuorumStatus::Failed, _) if !write.all_replied() => {}
            (QuorumStatus::Failed, _) => self.fail(cx, id),
            (QuorumStatus::Met, ClientRequest::Get { .. }) => self.finish_get(cx, id),
            (QuorumStatus::Met, ClientRequest::Put(_)) => {
                if self.may_proceed(cx, id) {
                    self.finish_put(cx, id);
                }
            }
        }
    }

    /// Returns whether an operation may go on with the owners that it has: I47 (one node cannot make a quorum sloppy).
    /// Otherwise it waits, or has failed.
    pub(super) fn may_proceed(&mut self, cx: &mut ShardContext<'_>, id: u64) -> bool {
        let verdict = witness::check(&mut self.in_flight, cx, id);
        if verdict == Verdict::Fail {
            self.fail(cx, id);
        }
        verdict == Verdict::Proceed
    }

    /// Answers a sloppy get whose write-back has failed or is overdue, if the owners that it lacks are unusable.
    fn end_write_back(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        if cx.env().has_bug(InjectedBug::WriteBackWithoutWitness) {
            return self.finish_get(cx, id);
        }
        if self.may_proceed(cx, id) {
            self.finish_get(cx, id);
        }
    }

    /// Sends the result of a get to the client and removes the operation.
    pub(super) fn finish_get(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let now = cx.now();
        let Some(operation) = self.in_flight.remove(id) else { return };
        cx.env_mut().observe_latency(now.instant, operation.source);
        if let Some(live_versions) = send_get_reply(cx, &operation) {
            cx.env_mut().stats.record_versions(live_versions);
            cx.env_mut().stats.record_success(Verb::Get, now.instant.since(operation.arrived_at));
        }
    }

    /// Acknowledges a put to the client. The operation stays to wait for the remaining owners if the limits allow it.
    fn finish_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let now = cx.now();
        let Some(operation) = self.in_flight.get_mut(id) else { return };
        cx.env_mut().stats.record_quorum(Verb::Put, now.instant.since(operation.sent_at));
        cx.env_mut().stats.record_success(Verb::Put, now.instant.since(operation.arrived_at));
        cx.env_mut().observe_latency(now.instant, operation.source);
        send_put_reply(cx, operation);
        let all_replied = operation.write.as_ref().is_none_or(WriteQuorum::all_replied);
        if all_replied || !self.in_flight.try_keep_acked(id) {
            self.retire(cx, id);
        }
    }

    /// Removes an acknowledged put and arranges the repair of the owners that have not acknowledged it.
    pub(super) fn retire(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        if let Some(operation) = self.in_flight.remove(id) {
            repair_missed_owners(cx, &operation);
        }
    }

    /// Ends an operation that missed its quorum or its deadline, and reports to the client how far it got.
    ///
    /// Copies that were already written are not rolled back.
    pub(super) fn fail(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let now = cx.now();
        let Some(operation) = self.in_flight.remove(id) else { return };
        cx.env_mut().observe_latency(now.instant, operation.source);
        repair_missed_owners(cx, &operation);
        let failure = quorum_failure(cx, &operation);
        self.fail_or_forward(cx, operation, &failure);
    }

    /// Ends an operation with `failure`.
    ///
    /// This is meant for operations that have written nothing. Unlike `fail`, it arranges no repair.
    pub(super) fn reject(&mut self, cx: &mut ShardContext<'_>, id: u64, failure: &Failure) {
        if let Some(operation) = self.in_flight.remove(id) {
            self.fail_or_forward(cx, operation, failure);
        }
    }

    fn fail_or_forward(&mut self, cx: &mut ShardContext<'_>, operation: Operation, failure: &Failure) {
        let Operation { source, correlation, .. } = operation;
        let (reported, is_guess) = match &operation.request {
            ClientRequest::Put(put) => (final_failure(put, failure), put.context.is_guess),
            ClientRequest::Get { .. } => (failure.clone(), false),
        };
        if is_guess {
            // The front end reads a quorum, and sends the update again.
            cx.env_mut().reply_uncounted_failure(source, correlation, &reported);
        } else if may_forward_after(cx, source, &operation.header, operation.partition, failure.code) {
            self.failed.push((forward_of_operation(cx, operation), reported));
        } else {
            Self::send_failure(cx, operation.request.verb(), source, correlation, &reported);
        }
    }

    /// Sends `failure` to the client and counts it in the request stats.
    pub(super) fn send_failure(
        cx: &mut ShardContext<'_>,
        verb: Verb,
        source: Source,
        correlation: u64,
        failure: &Failure,
    ) {
        cx.env_mut().stats.record_failure(verb, failure.code);
        cx.env_mut().reply_failure(source, correlation, failure);
    }
}

/// Records the `latency` of an acknowledgment with which the other owners alone have a quorum for a chunk.
fn record_chunk_quorum(cx: &mut ShardContext<'_>, operation: &Operation, latency: Duration) {
    if let ClientRequest::Put(put) = &operation.request
        && is_chunk_write(cx, &put.request)
        && let Some(write) = &operation.write
        && operation.remote_slots().filter(|slot| write.is_stored(*slot)).count() == operation.required()
    {
        cx.write_times_mut().record_remote(latency);
    }
}

/// Returns whether a busy link explains why the owner in `slot` has not acknowledged a write. A hint would only add
/// load, and could leave all acknowledged copies in one site: I36 (congestion is not failure).
pub(super) fn waits_for_link(cx: &ShardContext<'_>, operation: &Operation, slot: Slot) -> bool {
    let env = cx.env();
    let now = cx.now().instant;
    let peer = operation.owners.peer(slot);
    let is_busy = |congestion| env.peers.latency.is_congested(peer, congestion, now);
    let patience = BUSY_LINK_WAIT.min(operation.deadline.since(now));
    // If another owner has stored its copy, the fault may be with this one, and a waiting client gets its fallback.
    let is_stored = |slot| operation.write.as_ref().is_some_and(|write| write.is_stored(slot));
    let is_straggler = operation.stage == OperationStage::Pending && operation.remote_slots().any(is_stored);
    env.is_in_transit(peer, operation.id, env.peers.reply_wait(peer), now)
        || env.is_saturated(peer) && !is_straggler
        || now.since(operation.sent_at) < patience && (is_busy(Congestion::Outbound) || is_busy(Congestion::Inbound))
}
