//! The coordinator's side of a quorum read.
//!
//! # Gets
//!
//! A get follows the read path of Dynamo (section 4.5), but contacts only R of the N replicas:
//!
//! 1. **Fan out.** The coordinator sends a `Read` to R - 1 other owners and reads its local copy. It contacts another
//!    replica whenever one fails or is slow (see `fanout`).
//! 2. **Merge.** `ReadQuorum` merges the replies until R of them count. A replica that is unreachable, or whose copy is
//!    unreadable or unverified, does not count: I4 (unknown is not absent). The get fails if the quorum becomes
//!    impossible or the deadline passes.
//! 3. **Fetch missing values.** For a large item, peers send only the item header, which lists the versions without
//!    their values. If the merged item has a value that no reply included, the coordinator fetches it from a replica
//!    that listed it.
//! 4. **Reply.** If the replies agree, the coordinator replies directly. If they differ, it first stores the merged
//!    item on W owners (write-back), to uphold I9 (strict reads are monotonic).
//!
//! A sloppy get may count hints in step 2, and may give up its write-back. Both need a witness (see `witness`).
//!
//! With `sync` durability, the coordinator does not use its local copy until that copy is fsynced, so a get never
//! returns a version that a power failure could still undo.
//!
//! # Reads before a write
//!
//! Puts reuse steps 1 to 3 for two purposes:
//!
//! - `ReadPurpose::PreRead` finds the versions that the write replaces, and any earlier attempt of the same write (see
//!   `overwrite`).
//! - `ReadPurpose::FetchContext` fetches versions that the write's context covers but the local copy lacks. It is best
//!   effort and takes at most half of the remaining time. The client has seen those versions, so replacing them is
//!   correct even if no reachable replica still has them.
//!
//! This module never applies a put. When such a read finishes, the method that finished it returns [`NextStep::Write`],
//! and the caller continues with the write.

use core::time::Duration;

use quorate_protocol::latency::POSTPONEMENT;
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Consistency, QuorumSize};
use quorate_protocol::version::{ItemHeader, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, PreReadReply, ReadReply, ReadRequest, ReadResult, Step};

use super::fanout::{
    fill_read_quorum, is_receiving_values, schedule_hedge, send_next_read, should_end_fetch, try_hedge_read,
};
use super::operation::{ClientRequest, CoordinatorRole, LocalReadPurpose, Operation, PreRead, ReadPurpose, ReadState};
use super::overwrite::{can_skip_read_quorum, complete_item, has_enough_answers, set_pre_read_deadline};
use super::replicate::{Replicator, WRITE_BACK_WAIT};
use super::timers::TimerKind;
use super::witness::{has_enough_owners, needs_witness, record_refusal};
use crate::env::Verb;
use crate::env::{InjectedBug, Ticket, TicketTable};
use crate::local::{
    HintRead, HintReads, IncomingValues, LocalCopy, LocalRead, ReadNeed, ShardContext, decode_header_reply,
};
use crate::quorum::{GetResponse, QuorumStatus, ReadQuorum, ReplicaAck, ReplicaRead, Slot, WriteQuorum};

/// Minimum age of a request at which a slow replica is presumed unresponsive, so that the read hedges even if the hedge
/// budget is exhausted.
const FORCED_HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Returns the time after which a replica that has not replied is presumed unresponsive.
fn forced_hedge_delay(cx: &ShardContext<'_>, operation: &Operation) -> Duration {
    let half_timeout = operation.deadline.since(operation.arrived_at) / 2;
    cx.env().peers.latency.timeout_min().min(half_timeout).max(FORCED_HEDGE_DELAY)
}

/// Lets a sloppy get count its unchecked copies if every other owner has replied, failed or is presumed unresponsive.
/// Returns whether it did. Otherwise a hedge timer polls the read again.
fn try_count_unchecked(replicator: &mut Replicator, cx: &ShardContext<'_>, id: u64) -> bool {
    let now = cx.now().instant;
    let Some(operation) = replicator.operation(id) else { return false };
    let Some(read) = &operation.read else { return false };
    if read.contacted.count() < operation.owners.count() {
        return false;
    }
    let awaited = read.contacted.iter().filter(|slot| !read.quorum.has_replied(*slot));
    let waited = awaited.map(|slot| operation.elapsed_since_sent(slot, now)).min().unwrap_or(Duration::MAX);
    let remaining = forced_hedge_delay(cx, operation).saturating_sub(waited);
    if !remaining.is_zero() {
        replicator.in_flight.set_timer(now.after(remaining), id, TimerKind::Hedge);
        return false;
    }
    if let Some(read) = &mut operation.read {
        read.quorum.count_unchecked();
    }
    true
}

/// Drives quorum reads and tracks the local reads that they are waiting for.
///
/// The rest of a read's state is in the `ReadState` of its `Operation`. Methods take the operation's ID and do nothing
/// if the operation has already finished.
#[derive(Debug, Default)]
pub(super) struct ReadCoordinator {
    /// The purpose of each local read that storage has not yet completed.
    pub(super) local_reads: TicketTable<LocalReadPurpose>,
    /// Results of local reads that cannot be used until the local copy is fsynced, by operation ID.
    deferred: TicketTable<(u64, ReplicaRead)>,
    /// Reads of local hints, by operations that this node coordinates as a fallback.
    hint_reads: HintReads<u64>,
}

/// The coordinator's next action for a request that is reading from replicas: a get, or a put that reads first.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// No action. The operation is waiting for a reply, storage or a timer, or it has finished.
    Wait,
    /// The read before a write has finished. The caller must continue the put that has this operation ID.
    Write(u64),
    /// The caller must forward the get with this operation ID to another node. The get has read a value with a TTL, and
    /// the local clock is too inaccurate to tell whether the value has expired.
    ForwardGet(u64),
}

impl ReadCoordinator {
    /// Starts a quorum read of as many replicas as `consistency` requires, or of all replicas if there are fewer.
    ///
    /// The local copy is always one of them. A fallback coordinator uses its hints for the item as its local copy.
    pub(super) fn start_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        consistency: Consistency<QuorumSize>,
        purpose: ReadPurpose,
    ) -> NextStep {
        self.start_read_with(replicator, cx, id, consistency, purpose, None)
    }

    /// Starts a pre-read to which `peer` has already sent its `reply`.
    pub(super) fn start_pre_read_with(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        reply: &Frame,
    ) -> NextStep {
        let id = reply.header.correlation;
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let consistency = operation.request.put().read_quorum;
        let contacted = operation.owners.slot_of(peer);
        match self.start_read_with(replicator, cx, id, consistency, ReadPurpose::PreRead, contacted) {
            NextStep::Wait => self.handle_pre_read_reply(replicator, cx, peer, reply),
            next => next,
        }
    }

    /// Like [`Self::start_read`], but sends no request to the owner that was `contacted` before.
    fn start_read_with(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        consistency: Consistency<QuorumSize>,
        purpose: ReadPurpose,
        contacted: Option<Slot>,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let initial_policy = cx.env().initial_policy(operation.address.table());
        let mut quorums = operation.owners.quorums(consistency.required);
        if cx.env().has_bug(InjectedBug::ReadCurrentSetOnly) {
            quorums.ignore_pending_sets();
        }
        // Only owners can prove that a write has no receipt.
        let has_substitutes = consistency.is_sloppy() && purpose != ReadPurpose::PreRead;
        let mut quorum = ReadQuorum::new(quorums, initial_policy).with_substitutes(has_substitutes);
        let local_slot = operation.local_slot;
        if cx.is_unchecked(operation.partition) {
            quorum.mark_unchecked(local_slot);
        }
        let read = operation.read.insert(ReadState::new(quorum, purpose, local_slot));
        if let Some(slot) = contacted {
            read.contacted.insert(slot);
        }
        operation.sent_at = cx.now().instant;
        // Contact the peers first, so that a slow local disk overlaps with the round trips instead of adding to them.
        fill_read_quorum(cx, operation);
        cx.env_mut().track_request(operation.partition, operation.sent_at);
        let next = match operation.role {
            CoordinatorRole::Fallback => {
                let hash = KeyHash::of(&operation.address, cx.env().view.layout.parameters().hash_seed);
                let item_ref = (operation.partition, hash, &operation.address);
                let hint_read = self.hint_reads.start(cx, id, item_ref, Ticket::RequestHint);
                hint_read.map_or(NextStep::Wait, |hint_read| self.on_local_hints_read(replicator, cx, &hint_read))
            }
            CoordinatorRole::Owner => match self.read_local(cx, operation, LocalReadPurpose::QuorumRead(id)) {
                LocalRead::Ready(local) => self.on_local_read(replicator, cx, id, local),
                LocalRead::Pending => NextStep::Wait,
                LocalRead::QueueFull => self.on_replica_read(replicator, cx, id, local_slot, ReplicaRead::Unknown),
            },
        };
        schedule_hedge(replicator, cx, id);
        next
    }

    /// Starts reading the local copy of the operation's item, after staging the values that it is about to store.
    ///
    /// If the result is `LocalRead::Pending`, `purpose` is saved in `local_reads` until storage delivers the copy.
    pub(super) fn read_local(
        &mut self,
        cx: &mut ShardContext<'_>,
        operation: &Operation,
        purpose: LocalReadPurpose,
    ) -> LocalRead {
        let ticket = Ticket::Request(self.local_reads.next_id());
        let Operation { address, deadline, .. } = operation;
        let (incoming, need) = match (&purpose, &operation.read) {
            (LocalReadPurpose::Write(_), _) => {
                (Some(IncomingValues::Put(&operation.request.put().request)), operation.read_need())
            }
            (LocalReadPurpose::QuorumRead(_), _) => (None, operation.read_need()),
            (_, read) => (read.as_ref().map(|read| IncomingValues::Verified(read.quorum.merged())), ReadNeed::Record),
        };
        let staged =
            incoming.and_then(|values| cx.stage(operation.item_ref(), address, ticket, values, Some(*deadline)));
        let step = if staged.is_some() { Step::DiskWrite } else { Step::DiskRead };
        let result = staged.unwrap_or_else(|| cx.read_part(operation.item_ref(), address, ticket, need));
        if matches!(result, LocalRead::Pending) {
            self.local_reads.insert(purpose);
            operation.begin_wait(cx, (step, None));
        }
        result
    }

    /// Adds the local copy to the read quorum.
    ///
    /// With `sync` durability, a copy that is not yet fsynced is deferred until [`Self::handle_durable`] is called.
    pub(super) fn on_local_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        local: LocalCopy,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        operation.end_wait(cx, (Step::DiskRead, None));
        let unverified = cx.is_unverified(operation.partition);
        let reply = match local {
            Err(_) => ReplicaRead::Unknown,
            Ok(Some(stored)) if stored.is_header_only() => {
                decode_header_reply(&operation.address, &stored.record, unverified)
            }
            Ok(stored) => ReplicaRead::Full { item: stored.map_or_default(|stored| stored.item), unverified },
        };
        if cx.poll_durable(&operation.key, Ticket::Request(self.deferred.next_id())) {
            let local_slot = operation.local_slot;
            return self.on_replica_read(replicator, cx, id, local_slot, reply);
        }
        self.deferred.insert((id, reply));
        NextStep::Wait
    }

    /// Resumes a read that was waiting for the local copy to be fsynced.
    pub(super) fn handle_durable(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        wait_id: u64,
    ) -> NextStep {
        let Some((id, reply)) = self.deferred.remove(wait_id) else { return NextStep::Wait };
        match replicator.operation(id).map(|operation| operation.local_slot) {
            Some(local_slot) => self.on_replica_read(replicator, cx, id, local_slot, reply),
            None => NextStep::Wait,
        }
    }

    /// Handles the result of reading one local hint. The read continues once all hints for the item have been read.
    pub(super) fn handle_hint_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        read_id: u64,
        key: &ItemKey,
        local: LocalCopy,
    ) -> NextStep {
        let hint_read = self.hint_reads.handle_read(cx, read_id, key, local);
        hint_read.map_or(NextStep::Wait, |hint_read| self.on_local_hints_read(replicator, cx, &hint_read))
    }

    /// Adds the locally stored hints for an item to the read quorum, when this node coordinates a read in place of the
    /// item's owners.
    ///
    /// Such a node knows only the writes that were sent to it, so having no hint does not prove that the item is
    /// absent. Its result as a replica is therefore recorded as unknown, and the hints count toward R only if they
    /// contain data.
    fn on_local_hints_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        hint_read: &HintRead<u64>,
    ) -> NextStep {
        // With `sync` durability, a hint must not be returned before it is fsynced. Waiting for the fsync would need
        // extra state, so ignore the hints instead. If the read fails as a result, the client retries.
        let id = hint_read.requester;
        let durable_item = cx.newest_unsynced(&hint_read.keys).is_none().then_some(&hint_read.item);
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        operation.purge_epoch = operation.purge_epoch.min(hint_read.epoch);
        let local_slot = operation.local_slot;
        match self.on_replica_read(replicator, cx, id, local_slot, ReplicaRead::Unknown) {
            NextStep::Wait => self.merge_hint(replicator, cx, id, durable_item),
            next => next,
        }
    }

    /// Handles a `ReadReply` from an owner or a fallback, and records the latency of an owner's reply.
    pub(super) fn handle_read_reply(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        frame: Frame,
    ) -> NextStep {
        let now = cx.now();
        let id = frame.header.correlation;
        let Some(operation) = replicator.in_flight.get_mut(id) else { return NextStep::Wait };
        operation.purge_epoch = operation.purge_epoch.min(frame.header.purge_epoch);
        operation.witness.responder = Some(peer);
        // Only owners have a slot, so `None` means that the peer is a fallback.
        let slot = operation.owners.slot_of(peer);
        if let Some(slot) = slot
            && operation.write.is_none()
        {
            let latency = operation.elapsed_since_sent(slot, now.instant);
            cx.env_mut().stats.record_round_trip(peer, latency);
            cx.env_mut().peers.record_round_trip(peer, latency);
            if let Some(read) = &mut operation.read {
                read.owners_answered.insert(slot);
                if frame.header.is_from_unchecked_copy() {
                    read.quorum.mark_unchecked(slot);
                }
            }
        }
        let reply = match ReadReply::decode(frame.body) {
            Ok(ReadReply { result: ReadResult::Absent, unverified }) => {
                ReplicaRead::Full { item: Siblings::default(), unverified }
            }
            // A record that fails to decode or has a bad checksum is treated as unknown, so that read repair cannot
            // spread the corruption: I5 (checksums are end to end).
            Ok(ReadReply { result: ReadResult::Found(record), unverified }) => {
                match decode_verified(&operation.address, &record) {
                    Ok(item) => ReplicaRead::Full { item, unverified },
                    Err(_) => ReplicaRead::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Header(item_header), unverified }) => {
                let mut reply = decode_header_reply(&operation.address, &item_header, unverified);
                if cx.env().has_bug(InjectedBug::TreatHeaderAsItem)
                    && let Ok(item_header) = ItemHeader::decode(&item_header)
                {
                    reply = ReplicaRead::Full { item: item_header.into_parts().0, unverified };
                }
                reply
            }
            // The reply to a request from `fetch_values`.
            Ok(ReadReply { result: ReadResult::Partial(record), .. }) => {
                match (slot, decode_verified(&operation.address, &record)) {
                    (Some(slot), Ok(values)) => return self.on_values_fetched(replicator, cx, id, slot, &values),
                    _ => ReplicaRead::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Unreadable | ReadResult::Corrupt | ReadResult::Lost(_), .. })
            | Err(_) => ReplicaRead::Unknown,
        };
        if !reply.counts() && operation.write.is_none() {
            record_refusal(operation, peer);
        }
        match (slot, reply) {
            (Some(slot), reply) => self.on_replica_read(replicator, cx, id, slot, reply),
            (None, ReplicaRead::Full { item, .. }) => self.on_fallback_read(replicator, cx, id, Some(&item)),
            // Fallbacks are never asked for a header, so treat one as a failed read.
            (None, ReplicaRead::Unknown | ReplicaRead::Header { .. }) => {
                self.on_fallback_read(replicator, cx, id, None)
            }
        }
    }

    /// Handles a replica's reply to the pre-read. The reply contains the replica's copy of the item and, for retry
    /// detection, any earlier uses of the put's write ID.
    pub(super) fn handle_pre_read_reply(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        frame: &Frame,
    ) -> NextStep {
        let id = frame.header.correlation;
        let Ok(PreReadReply { uses: prior_writes, read: read_body }) = PreReadReply::decode(frame.body.clone()) else {
            return self.handle_peer_error(replicator, cx, peer, id);
        };
        if let Some(read) = replicator.operation(id).and_then(|operation| operation.read.as_mut()) {
            read.prior_writes.extend(prior_writes);
        }
        self.handle_read_reply(replicator, cx, peer, Frame::new(frame.header, read_body))
    }

    /// Handles a peer that returned an error or became unreachable, by recording its result as unknown.
    ///
    /// This covers both the read phase and the write phase of an operation. During the read phase, a peer that the
    /// operation has not contacted is ignored.
    pub(super) fn handle_peer_error(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        id: u64,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        operation.witness.handle_peer_failure(peer);
        let was_contacted = |slot| operation.read.as_ref().is_some_and(|read| read.contacted.contains(slot));
        match (operation.owners.slot_of(peer), operation.write.is_some()) {
            (Some(slot), true) => replicator.on_replica_write_failed(cx, id, slot),
            (None, true) => replicator.on_fallback_write_result(cx, id, peer, ReplicaAck::Unknown),
            (Some(slot), false) if was_contacted(slot) => {
                return self.on_replica_read(replicator, cx, id, slot, ReplicaRead::Unknown);
            }
            (None, false) if operation.fallbacks.contains(&peer.as_u16()) => {
                return self.on_fallback_read(replicator, cx, id, None);
            }
            (_, false) => {}
        }
        NextStep::Wait
    }

    /// Adds one replica's result to the read quorum. If the result does not count toward R, contacts another replica
    /// instead.
    ///
    /// The operation is rejected if the reply would exceed the shard's memory limit.
    fn on_replica_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        slot: Slot,
        reply: ReplicaRead,
    ) -> NextStep {
        // The result of the read is final once the operation has started writing. A replica that replies later is left
        // to a future read repair.
        if replicator.operation(id).is_none_or(|operation| operation.write.is_some()) {
            return NextStep::Wait;
        }
        if let ReplicaRead::Full { item, .. } | ReplicaRead::Header { item, .. } = &reply
            && !replicator.try_charge_reply(cx, id, item.record_bytes())
        {
            return NextStep::Wait;
        }
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let unusable = !reply.counts();
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        if let ReplicaRead::Full { item, .. } | ReplicaRead::Header { item, .. } = &reply
            && read.purpose == ReadPurpose::PreRead
            && !(unusable || slot == operation.local_slot || read.quorum.has_replied(slot))
        {
            read.peer_vectors.push(item.context());
        }
        read.quorum.add_result(slot, reply);
        if unusable || read.quorum.is_unchecked(slot) {
            fill_read_quorum(cx, operation);
        }
        self.poll_read(replicator, cx, id)
    }

    /// Handles a fallback's reply to a read. `hint` is `None` if the fallback failed or its reply was unusable.
    fn on_fallback_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        hint: Option<&Siblings>,
    ) -> NextStep {
        let read = replicator.operation(id).and_then(|operation| operation.read.as_mut());
        let Some(read) = read.filter(|read| read.fallbacks_pending > 0) else { return NextStep::Wait };
        read.fallbacks_pending -= 1;
        read.fallbacks_answered += u8::from(hint.is_some());
        self.merge_hint(replicator, cx, id, hint)
    }

    /// Merges a fallback's hint, if any, into the read, and contacts more replicas if the quorum still needs them.
    fn merge_hint(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        hint: Option<&Siblings>,
    ) -> NextStep {
        if replicator.operation(id).is_none_or(|operation| operation.write.is_some())
            || !replicator.try_charge_reply(cx, id, hint.map_or(0, Siblings::record_bytes))
        {
            return NextStep::Wait;
        }
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        if let Some(hint) = hint {
            read.quorum.add_fallback(hint);
        }
        if read.fallbacks_pending == 0 {
            read.quorum.expect_fallbacks(false);
        }
        fill_read_quorum(cx, operation);
        self.poll_read(replicator, cx, id)
    }

    /// Advances the read as far as the replies so far allow. Called after every change to the read quorum.
    pub(super) fn poll_read(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let Some(read) = &operation.read else { return NextStep::Wait };
        if operation.write.is_some() {
            return NextStep::Wait;
        }
        match (read.purpose, read.quorum.status()) {
            (ReadPurpose::ClientRead, QuorumStatus::Pending) if read.quorum.may_count_unchecked() => {
                if try_count_unchecked(replicator, cx, id) {
                    return self.poll_read(replicator, cx, id);
                }
            }
            // A context fetch needs no quorum. It ends when it has found everything that the context covers, when all
            // replicas have replied, or when `hedge` gives it up.
            (ReadPurpose::FetchContext, _) if read.quorum.all_replied() || read_covers_context(operation, read) => {
                return finish_read_before_write(cx, operation);
            }
            (ReadPurpose::PreRead, QuorumStatus::Pending) if read.is_overdue => {
                return skip_read_quorum(replicator, cx, id);
            }
            (ReadPurpose::FetchContext, _) | (_, QuorumStatus::Pending) => {}
            (ReadPurpose::PreRead, QuorumStatus::Failed) if can_skip_read_quorum(operation) => {
                if has_enough_answers(cx, operation) {
                    return skip_read_quorum(replicator, cx, id);
                }
                if read.quorum.all_replied() && read.fallbacks_pending == 0 {
                    replicator.fail(cx, id);
                }
            }
            (_, QuorumStatus::Failed) => replicator.fail(cx, id),
            (_, QuorumStatus::Met) if !read.has_values(operation.read_need()) => {
                let is_overdue = read.is_overdue;
                return match self.fetch_values(replicator, cx, id) {
                    NextStep::Wait if is_overdue => skip_read_quorum(replicator, cx, id),
                    next => next,
                };
            }
            (ReadPurpose::PreRead, QuorumStatus::Met) => return finish_read_before_write(cx, operation),
            (ReadPurpose::ClientRead, QuorumStatus::Met) if !cx.can_evaluate_expiry(read.quorum.merged()) => {
                return NextStep::ForwardGet(id);
            }
            (ReadPurpose::ClientRead, QuorumStatus::Met) => {
                if cx.env().has_bug(InjectedBug::ReadWithoutWitness) {
                    self.complete_read(replicator, cx, id);
                    return NextStep::Wait;
                }
                if replicator.may_proceed(cx, id) {
                    self.complete_read(replicator, cx, id);
                }
            }
        }
        NextStep::Wait
    }

    /// Handles the timer for a slow quorum read, normally by sending a speculative read to one more replica.
    ///
    /// The timer has three other uses:
    ///
    /// - It ends a put's attempt to fetch missing versions that the put's causal context covers.
    /// - It enforces the deadline of the pre-read.
    /// - It retries a slow request for values of which only the metadata has arrived.
    pub(super) fn hedge(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let (Some(read), None) = (&mut operation.read, &operation.write) else { return NextStep::Wait };
        if read.purpose == ReadPurpose::FetchContext {
            if should_end_fetch(cx, operation) {
                return finish_read_before_write(cx, operation);
            }
            schedule_hedge(replicator, cx, id);
            return NextStep::Wait;
        }
        if read.pre_read_deadline.is_some_and(|deadline| deadline <= cx.now().instant) {
            return self.on_pre_read_timeout(replicator, cx, id);
        }
        // Without the hedge budget, every coordinator would add to the load of a cluster that is slow as a whole. A
        // read exceeds it only if the wait is long even for the current load, or if the read would soon fail.
        let half_timeout = operation.deadline.since(operation.arrived_at) / 2;
        let forced_at = operation.arrived_at.after(forced_hedge_delay(cx, operation));
        if cx.now().instant < operation.arrived_at.after(half_timeout) && is_receiving_values(cx, operation) {
            replicator.in_flight.set_timer(cx.now().instant.after(POSTPONEMENT), id, TimerKind::Hedge);
            return NextStep::Wait;
        }
        if cx.now().instant < forced_at && !try_hedge_read(cx, operation) {
            let now = cx.now().instant;
            let check_at = now.after(cx.env().peers.latency.hedge_check_delay(now.since(operation.sent_at)));
            replicator.in_flight.set_timer(forced_at.min(check_at), id, TimerKind::Hedge);
            return NextStep::Wait;
        }
        let Some(read) = &operation.read else { return NextStep::Wait };
        if !read.quorum.is_complete() && read.quorum.status() == QuorumStatus::Met {
            return self.hedge_value_fetch(replicator, cx, id);
        }
        if send_next_read(cx, operation) {
            cx.env_mut().counters.hedges += 1;
            schedule_hedge(replicator, cx, id);
        }
        self.poll_read(replicator, cx, id)
    }

    /// Handles a timeout of the quorum read that precedes a sloppy-quorum write.
    ///
    /// On the first timeout, all remaining replicas are contacted in parallel. If they time out as well, or if none is
    /// left, the pre-read is overdue. The deadline is extended for as long as the local read is pending or too few
    /// nodes have answered.
    fn on_pre_read_timeout(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let is_alone = !has_enough_answers(cx, operation);
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        let mut keep_waiting = !read.quorum.has_replied(operation.local_slot);
        if !keep_waiting && (!std::mem::replace(&mut read.contacted_all, true) || is_alone) {
            // Try once per owner, because a fallback is contacted in place of each owner that is unavailable.
            for _ in 0..operation.owners.count() {
                keep_waiting |= send_next_read(cx, operation);
            }
        }
        if keep_waiting || is_alone {
            set_pre_read_deadline(replicator, cx, id);
        } else if let Some(read) = &mut operation.read {
            read.is_overdue = true;
            read.pre_read_deadline = None;
            read.quorum.mark_fetches_slow();
        }
        self.poll_read(replicator, cx, id)
    }

    /// Requests the values that a quorum read still lacks from the replicas that listed those versions but returned
    /// only metadata.
    fn fetch_values(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let now = cx.now().instant;
        while let Some(operation) = replicator.operation(id)
            && let Some((slot, wanted)) = operation.read.as_mut().and_then(|read| read.quorum.next_fetch())
        {
            let peer = operation.owners.peer(slot);
            if !cx.env().peers.is_up(peer) {
                return self.on_replica_read(replicator, cx, id, slot, ReplicaRead::Unknown);
            }
            cx.env_mut().counters.values_fetched += wanted.len() as u64;
            let request = ReadRequest { address: operation.address.clone(), dots: wanted };
            let header = operation.request_header(cx, Kind::Read);
            operation.send(cx, peer, Frame::encode(header, &request));
            let delay = cx.env().peers.latency.hedge_delay([peer]);
            replicator.in_flight.set_timer(now.after(delay), id, TimerKind::Hedge);
        }
        NextStep::Wait
    }

    /// Handles a slow value fetch by requesting the same values from other replicas.
    fn hedge_value_fetch(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        if let Some(read) = replicator.operation(id).and_then(|operation| operation.read.as_mut()) {
            read.quorum.mark_fetches_slow();
        }
        let fetched_before = cx.env().counters.values_fetched;
        let next = self.fetch_values(replicator, cx, id);
        // No other replica that has replied has the values, so ask one more replica for its full copy.
        if cx.env().counters.values_fetched == fetched_before
            && replicator.operation(id).is_some_and(|operation| send_next_read(cx, operation))
        {
            cx.env_mut().counters.hedges += 1;
            schedule_hedge(replicator, cx, id);
        }
        next
    }

    /// Handles the values that a replica sent in reply to [`Self::fetch_values`].
    fn on_values_fetched(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        slot: Slot,
        values: &Siblings,
    ) -> NextStep {
        let is_reading = |operation: &mut Operation| operation.write.is_none() && operation.read.is_some();
        if !replicator.operation(id).is_some_and(is_reading)
            || !replicator.try_charge_reply(cx, id, values.record_bytes())
        {
            return NextStep::Wait;
        }
        if let Some(read) = replicator.operation(id).and_then(|operation| operation.read.as_mut()) {
            read.quorum.add_values(slot, values);
        }
        self.poll_read(replicator, cx, id)
    }

    /// Completes a get whose quorum is met.
    ///
    /// If the replies differ, the client is answered only once W owners have the merged item: I9 (strict reads are
    /// monotonic).
    fn complete_read(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = replicator.in_flight.get_mut(id) else { return };
        let (ClientRequest::Get { write_back, .. }, Some(read)) = (&operation.request, &operation.read) else { return };
        let latency = cx.now().instant.since(operation.sent_at);
        cx.env_mut().stats.record_quorum(Verb::Get, latency);
        let up_to_date = match read.quorum.response() {
            GetResponse::Reply => return replicator.finish_get(cx, id),
            GetResponse::Fail { .. } => return replicator.fail(cx, id),
            GetResponse::Store { holders: up_to_date } => up_to_date,
        };
        cx.env_mut().counters.write_backs += 1;
        cx.env_mut().counters.read_repairs += read.quorum.stale().len() as u64;
        let mut quorums = operation.owners.quorums(write_back.required);
        if cx.env().has_bug(InjectedBug::WriteBackCurrentSetOnly) {
            quorums.ignore_pending_sets();
        }
        let mut write = WriteQuorum::new(quorums, write_back.strictness);
        // A write-back goes to owners only. A hint would add little, because its target will soon get the same versions
        // from the other owners.
        operation.owners.slots().for_each(|slot| write.mark_fallbacks_exhausted(slot));
        operation.write = Some(write);
        let is_local_copy_stale =
            operation.role == CoordinatorRole::Owner && !up_to_date.contains(&operation.local_slot);
        let is_sloppy = operation.consistency.is_sloppy();
        let merged = read.quorum.merged().clone();
        replicator.replicate(cx, id, &merged, &up_to_date);
        if is_sloppy {
            replicator.in_flight.set_timer(cx.now().instant.after(WRITE_BACK_WAIT), id, TimerKind::Witness);
        }
        if is_local_copy_stale {
            self.start_local_merge(replicator, cx, id);
        }
        replicator.poll_write(cx, id);
    }

    /// Starts updating the coordinator's own copy of an item with the versions that it is sending to the other
    /// replicas.
    pub(super) fn start_local_merge(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = replicator.operation(id) else { return };
        match self.read_local(cx, operation, LocalReadPurpose::Merge(id)) {
            LocalRead::Ready(local) => replicator.merge_into_local_copy(cx, id, local),
            LocalRead::Pending => {}
            LocalRead::QueueFull => {
                let local_slot = operation.local_slot;
                replicator.on_replica_write_failed(cx, id, local_slot);
            }
        }
    }
}

/// Returns whether the replicas read so far have, between them, seen every write in the put's causal context.
fn read_covers_context(operation: &Operation, read: &ReadState) -> bool {
    matches!(&operation.request, ClientRequest::Put(put) if read.quorum.merged().knows_all(&put.context))
}

/// Lets a sloppy put go on unchecked, if the owners that its pre-read lacks are unusable.
fn skip_read_quorum(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
    let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
    if cx.env().has_bug(InjectedBug::UncheckedWithoutWitness) {
        return finish_read_before_write(cx, operation);
    }
    if cx.env().has_bug(InjectedBug::WriteAlone) {
        return finish_read_before_write(cx, operation);
    }
    // Only the values of one slow owner are missing, so the put waits as a strict one would.
    let has_quorum = operation.read.as_ref().is_some_and(|read| read.quorum.status() == QuorumStatus::Met);
    if has_quorum && has_enough_owners(operation) && needs_witness(cx.env(), operation) {
        return NextStep::Wait;
    }
    if !replicator.may_proceed(cx, id) {
        return NextStep::Wait;
    }
    replicator.operation(id).map_or(NextStep::Wait, |operation| finish_read_before_write(cx, operation))
}

/// Ends the read of other replicas that precedes a put, and saves the merged item in the put's state.
fn finish_read_before_write(cx: &mut ShardContext<'_>, operation: &mut Operation) -> NextStep {
    let Some(mut read) = operation.read.take() else { return NextStep::Wait };
    let need = operation.read_need();
    let stage = &mut operation.request.put_mut().stage;
    let mut merged = complete_item(&read, operation.local_slot, need);
    if let Some(earlier) = stage.reads() {
        merged.join(&earlier.item, cx.env().initial_policy(operation.address.table()));
    }
    let reads = stage.reads_mut();
    let is_checked = read.quorum.status() == QuorumStatus::Met && read.has_values(need);
    match (read.purpose, &mut reads.pre_read) {
        (ReadPurpose::FetchContext, _) => reads.fetched_context = true,
        (_, Some(pre_read)) => pre_read.is_checked = is_checked,
        (_, None) => {
            cx.env_mut().counters.overwrites_without_read_quorum += u64::from(!is_checked);
            reads.pre_read = Some(PreRead::new(is_checked, &merged, &read.peer_vectors));
        }
    }
    reads.prior_writes.append(&mut read.prior_writes);
    reads.item = merged;
    // Fallbacks that served the read may be chosen again to store hints for the write.
    operation.fallbacks.clear();
    NextStep::Write(operation.id)
}
