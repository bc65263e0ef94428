//! The ledger of requests under way: an item is sent to its owners, who holds it is counted until that is enough, and
//! the client is told.
//!
//! A quorum that was not met by the deadline is `QuorumNotMet`, and names the silent nodes; `TimedOut` is for a request
//! of which nothing is known. A write that failed is told of when all owners have answered, or at its deadline, so that
//! the number of copies in the answer is true.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::coordinator::{QuorumStatus, ReplicaAck, Slot, WriteQuorum};
use quorate_protocol::replica::decode_verified;
use quorate_protocol::version::{CausalContext, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Kind, MergeReplies, MergeReply, MergeRequest, Refused, decode_control,
};

use super::fallback::{hint_failed_owners, send_hint};
use super::in_flight::{InFlightRequests, shard_bytes_max};
use super::operation::{ClientRequest, CoordinatorRole, Operation, OperationStage};
use super::reply::{quorum_failure, schedule_anti_entropy, send_get_reply, send_put_reply};
use super::slow_log::SlowLog;
use super::stats::{RequestStats, Verb};
use super::timers::TimerKind;
use crate::env::{BUDGET_MS_DEFAULT, InjectedBug, Source, Ticket};
use crate::local::{LocalCopy, ShardContext, StoredItem};

/// All requests that clients wait for, and those whose owners are late.
#[derive(Debug)]
pub(crate) struct Replicator {
    pub(crate) in_flight: InFlightRequests,
    pub(crate) stats: RequestStats,
    pub(crate) slow_log: SlowLog,
}

impl Replicator {
    /// Nothing under way, in one of so many shards.
    pub(super) fn new(shards: u16) -> Self {
        let in_flight = InFlightRequests::new(shard_bytes_max(shards));
        Self { in_flight, stats: RequestStats::default(), slow_log: SlowLog::default() }
    }

    /// Takes a request in, if there is room for one more, and names it.
    pub(super) fn register(&mut self, cx: &ShardContext<'_>, mut operation: Operation) -> Result<u64, Failure> {
        self.in_flight.check_capacity()?;
        cx.env.check_owner_limit(operation.partition)?;
        operation.timings.record_start(cx.now);
        self.stats.record_start(operation.request.verb(), operation.address.table());
        Ok(self.in_flight.insert(operation))
    }

    /// The operation with this name, if it is not over.
    pub(super) fn operation(&mut self, id: u64) -> Option<&mut Operation> {
        self.in_flight.get_mut(id)
    }

    /// Takes the weight of a copy that was read for a request. False when there is no room for it: the request was
    /// refused, and nothing was written.
    pub(super) fn try_charge_reply(&mut self, cx: &mut ShardContext<'_>, id: u64, bytes: usize) -> bool {
        let Err(failure) = self.in_flight.charge_reply(id, bytes) else { return true };
        self.reject(cx, id, &failure);
        false
    }

    /// Sends an item to all owners but this node and those who hold it already. Returns the item's record: the end of
    /// the frame, which is the same for all peers and encoded once.
    pub(super) fn replicate(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        item: &Siblings,
        up_to_date: &[Slot],
    ) -> Bytes {
        let fsynced = cx.local.durability.is_sync();
        let operation = self.operation(id).expect("the caller has just set the operation to writing");
        let mut write = operation.write.take().expect("the caller has just set the operation to writing");
        operation.sent_at = cx.now.instant;
        for slot in up_to_date {
            // A read does not say whether a copy is fsynced; a peer shows nothing that is not, when it fsyncs at all.
            write.add_result(*slot, ReplicaAck::Stored { fsynced });
        }
        let header = operation.request_header(cx, Kind::Merge).with_batched_acks();
        let bytes = match operation.request.superseded_retry(item) {
            None => MergeRequest::encode_frame(header, &operation.address, item),
            Some(retry) => {
                cx.record_acked_write((operation.partition, &operation.key), retry);
                retry.encode_frame(header, &operation.address, item)
            }
        };
        let record = bytes.slice(bytes.len() - item.record_bytes()..);
        let mut timeout = None;
        for slot in operation.remote_slots().filter(|slot| !up_to_date.contains(slot)) {
            let peer = operation.owners.peer(slot);
            if cx.env.peers.is_up(peer) {
                timeout = timeout.max(Some(cx.env.peers.fallback_delay(peer, 1, cx.now.instant)));
                operation.record_sent(slot, cx.now.instant);
                operation.send(cx, peer, bytes.clone());
            } else {
                write.add_result(slot, ReplicaAck::Unknown);
            }
        }
        if operation.role == CoordinatorRole::Fallback {
            write.add_result(operation.local_slot, ReplicaAck::Unknown);
            write.assign_fallback(operation.local_slot, cx.env.view.my_index().as_u16());
        }
        (operation.record, operation.write) = (record.clone(), Some(write));
        hint_failed_owners(cx, operation);
        self.in_flight.charge(id, record.len());
        if let Some(delay) = timeout {
            self.in_flight.set_timer(cx.now.instant.after(delay), id, TimerKind::ReplicaTimeout);
        }
        record
    }

    /// Stores here what was read elsewhere, on behalf of a read.
    pub(super) fn write_back(&mut self, cx: &mut ShardContext<'_>, id: u64, local: LocalCopy) {
        let Some(operation) = self.operation(id) else { return };
        let merged = match &operation.read {
            Some(read) => read.quorum.merged().clone(),
            // A write that began again.
            None => decode_verified(&operation.address, &operation.record).unwrap_or_default(),
        };
        let (partition, key) = (operation.partition, operation.key.clone());
        let (local_slot, initial_policy) = (operation.local_slot, cx.env.initial_policy(operation.address.table()));
        let Ok(stored) = local else { return self.on_replica_write_failed(cx, id, local_slot) };
        let mut item = stored.as_ref().map(|stored| stored.item.clone()).unwrap_or_default();
        let merged = StoredItem::new(merged, Bytes::new());
        let (merged, _) = cx.without_obsolete((partition, &key), stored.as_ref(), merged);
        if item.join(&merged.item, initial_policy) {
            cx.retire_duplicate_dots((partition, &key), initial_policy, &mut item, &CausalContext::default());
            let record = item.to_record();
            let old_bytes = stored.as_ref().map_or(0, |stored| stored.record.len());
            let space_check = cx.check_space_for_merge(old_bytes, record.len());
            if space_check.and_then(|()| cx.check_hint_capacity(&key, old_bytes, record.len())).is_err() {
                return self.on_replica_write_failed(cx, id, local_slot);
            }
            cx.store(partition, &key, stored.as_ref(), StoredItem::new(item, record));
        }
        if cx.poll_stored(&key, Ticket::Operation(id)) {
            self.on_local_write_stored(cx, id);
        }
    }

    /// This node's own copy is committed, and fsynced if that is asked of it.
    pub(crate) fn on_local_write_stored(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let fsynced = cx.local.durability.is_sync();
        let Some(operation) = self.operation(id) else { return };
        operation.timings.record_local_write(cx.now);
        let (local_slot, role) = (operation.local_slot, operation.role);
        let local_peer = cx.env.view.my_index().as_u16();
        match (&mut operation.write, role) {
            (Some(write), CoordinatorRole::Owner) => write.add_result(local_slot, ReplicaAck::Stored { fsynced }),
            (Some(write), CoordinatorRole::Fallback) => {
                write.add_fallback(local_peer, ReplicaAck::Stored { fsynced });
            }
            (None, _) => {}
        }
        self.poll_write(cx, id);
    }

    /// A peer confirmed that it holds the items of one operation, or of several.
    pub(super) fn handle_merge_replies(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        let Ok(MergeReplies { reply, other_correlations: other_ids }) = MergeReplies::decode(frame.body) else {
            cx.env.counters.responses_ignored += 1;
            return;
        };
        for id in std::iter::once(frame.header.correlation).chain(other_ids) {
            self.handle_merge_reply(cx, peer, id, reply);
        }
    }

    fn handle_merge_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, id: u64, reply: MergeReply) {
        let Some(operation) = self.in_flight.get_mut(id) else { return };
        // Of a write that is refused as a whole the peer holds nothing, and a read that shows what another owner knows
        // to be deleted must not be answered as if that owner agreed.
        let result = match reply.refused {
            Refused { value: true, .. } if operation.read.is_some() => ReplicaAck::Unknown,
            Refused { value: true, all: true, .. } => ReplicaAck::Unknown,
            _ => ReplicaAck::Stored { fsynced: reply.fsynced },
        };
        let slot = operation.owners.slot_of(peer);
        let latency = slot.map(|slot| operation.elapsed_since_sent(slot, cx.now.instant));
        let (Some(slot), Some(latency), Some(write)) = (slot, latency, &mut operation.write) else {
            cx.env.counters.responses_ignored += 1;
            return;
        };
        self.stats.record_round_trip(peer, latency);
        operation.timings.record_reply(slot, cx.now);
        write.add_result(slot, result);
        self.poll_write(cx, id);
    }

    /// An owner that refuses a `Repeat` as unknown runs an older program: it gets the item alone. False when that is
    /// not what its error is about.
    pub(super) fn resend_as_plain_merge(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, error: &Frame) -> bool {
        let is_replicating =
            |operation: &&mut Operation| operation.write.is_some() && operation.owners.slot_of(peer).is_some();
        let Some(operation) = self.operation(error.header.correlation).filter(is_replicating) else { return false };
        let failure = decode_control::<Failure>(&error.body, "error");
        if !failure.is_ok_and(|failure| failure.code == FailureCode::Unsupported) {
            return false;
        }
        let request = MergeRequest { address: operation.address.clone(), record: operation.record.clone() };
        let header = operation.request_header(cx, Kind::Merge);
        operation.send(cx, peer, Frame::encode(header, &request));
        true
    }

    /// A fallback keeps a hint, or could not.
    pub(super) fn handle_hint_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: &Frame) {
        let result = match MergeReply::decode(frame.body.clone()) {
            Ok(reply) => ReplicaAck::Stored { fsynced: reply.fsynced },
            Err(_) => ReplicaAck::Unknown,
        };
        self.on_fallback_write_result(cx, frame.header.correlation, peer, result);
    }

    /// A stand-in keeps a hint, or could not.
    pub(super) fn on_fallback_write_result(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        peer: PeerIndex,
        result: ReplicaAck,
    ) {
        let Some(operation) = self.operation(id) else { return };
        let Some(write) = &mut operation.write else { return };
        if write.add_fallback(peer.as_u16(), result).is_some() {
            hint_failed_owners(cx, operation);
        }
        self.poll_write(cx, id);
    }

    /// Whoever has a slot cannot say that it holds the item.
    pub(super) fn on_replica_write_failed(&mut self, cx: &mut ShardContext<'_>, id: u64, slot: Slot) {
        let Some(operation) = self.operation(id) else { return };
        if let Some(write) = &mut operation.write {
            write.add_result(slot, ReplicaAck::Unknown);
        }
        hint_failed_owners(cx, operation);
        self.poll_write(cx, id);
    }

    /// A peer cannot be reached any more: copies that it confirmed do not count for a write whose client waits.
    pub(super) fn revoke_acks(&mut self, cx: &ShardContext<'_>, id: u64, peer: PeerIndex) {
        if cx.env.has_bug(InjectedBug::CountGoneCopies) {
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

    /// An owner has been silent for longer than it ever is: while the quorum is not met, somebody stands in for it.
    pub(super) fn on_replica_timeout(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let Some(write) = operation.write.as_ref().filter(|_| operation.stage == OperationStage::Pending) else {
            return;
        };
        let needs_fallback = |slot: &_| !write.has_replied(*slot) && write.needs_fallback(*slot);
        let slots: Vec<_> = operation.remote_slots().filter(needs_fallback).collect();
        for slot in slots {
            send_hint(cx, operation, slot);
        }
        self.poll_write(cx, id);
    }

    /// The time of a request is over: say what is known.
    pub(super) fn on_deadline(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let stage = self.operation(id).map(|operation| operation.stage);
        match stage {
            None => {}
            Some(OperationStage::Pending) => self.fail(cx, id),
            Some(OperationStage::Acked) => self.hint_unacked_owners(cx, id),
            Some(OperationStage::AwaitingHints) => self.retire(cx, id),
        }
    }

    /// The time of a write is over that its client was told of, and an owner has not confirmed it: somebody is asked to
    /// keep it for that owner. When nobody can, an exchange will bring it there.
    fn hint_unacked_owners(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let slots = operation.write.as_ref().map(WriteQuorum::final_action).unwrap_or_default();
        operation.stage = OperationStage::AwaitingHints;
        let deadline = cx.now.instant.after(Duration::from_millis(u64::from(BUDGET_MS_DEFAULT)));
        operation.deadline = deadline;
        for slot in slots {
            send_hint(cx, operation, slot);
        }
        self.in_flight.set_timer(deadline, id, TimerKind::Deadline);
        self.poll_write(cx, id);
    }

    /// Goes on when the copies are enough, or cannot be any more.
    pub(super) fn poll_write(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let Some(write) = &operation.write else { return };
        if operation.stage != OperationStage::Pending {
            if write.all_replied() {
                self.retire(cx, id);
            }
            return;
        }
        match (write.status(), &operation.request) {
            (QuorumStatus::Pending, _) => {}
            (QuorumStatus::Failed, _) if !write.all_replied() => {}
            (QuorumStatus::Failed, _) => self.fail(cx, id),
            (QuorumStatus::Met, ClientRequest::Get { .. }) => self.finish_get(cx, id),
            (QuorumStatus::Met, ClientRequest::Put(_)) => self.finish_put(cx, id),
        }
    }

    /// Tells a client what was read.
    pub(super) fn finish_get(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.in_flight.remove(id) else { return };
        self.slow_log.record(cx.now, &operation, None);
        cx.env.throttle.observe(cx.now.instant, operation.arrived_at);
        if let Some(live_versions) = send_get_reply(cx, &operation) {
            self.stats.record_versions(live_versions);
            self.stats.record_success(Verb::Get, cx.now.instant.since(operation.arrived_at));
        }
    }

    /// Tells the client, and stays for the owners that have not confirmed yet.
    fn finish_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.in_flight.get_mut(id) else { return };
        self.stats.record_quorum(Verb::Put, cx.now.instant.since(operation.sent_at));
        self.stats.record_success(Verb::Put, cx.now.instant.since(operation.arrived_at));
        self.slow_log.record(cx.now, operation, None);
        cx.env.throttle.observe(cx.now.instant, operation.arrived_at);
        send_put_reply(cx, operation);
        let all_replied = operation.write.as_ref().is_none_or(WriteQuorum::all_replied);
        if all_replied || !self.in_flight.try_keep_acked(id) {
            self.retire(cx, id);
        }
    }

    /// Waits no longer for owners that have not confirmed a write of which its client was told.
    pub(super) fn retire(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        if let Some(operation) = self.in_flight.remove(id) {
            schedule_anti_entropy(cx, &operation);
        }
    }

    /// Ends an operation whose quorum is not met, with the truth so far.
    pub(super) fn fail(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.in_flight.remove(id) else { return };
        cx.env.throttle.observe(cx.now.instant, operation.arrived_at);
        schedule_anti_entropy(cx, &operation);
        let failure = quorum_failure(cx, &operation);
        self.slow_log.record(cx.now, &operation, Some(failure.code));
        self.send_failure(cx, operation.request.verb(), operation.source, operation.correlation, &failure);
    }

    /// Ends an operation that changed nothing.
    pub(super) fn reject(&mut self, cx: &mut ShardContext<'_>, id: u64, failure: &Failure) {
        if let Some(operation) = self.in_flight.remove(id) {
            self.send_failure(cx, operation.request.verb(), operation.source, operation.correlation, failure);
        }
    }

    /// Tells a client that its request failed.
    pub(super) fn send_failure(
        &mut self,
        cx: &mut ShardContext<'_>,
        verb: Verb,
        source: Source,
        correlation: u64,
        failure: &Failure,
    ) {
        self.stats.record_failure(verb, failure.code);
        cx.env.reply_failure(source, correlation, failure);
    }
}
