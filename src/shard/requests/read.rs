//! Coordinating reads: R replicas are asked, one more when one is slow, and what they say is merged.
//!
//! A write whose context is ahead of this node's copy has what it saw fetched first, for half of its time at most. That
//! is best effort: what the context covers was seen by its client, so writing over it is right even if nobody has it
//! any more. Nothing is written here: whoever lets a read go on is told when it is the write's turn ([`NextStep`]).

use core::time::Duration;

use quorate_protocol::coordinator::{
    GetFinalAction, GetResponse, QuorumStatus, ReadQuorum, ReplicaAck, ReplicaRead, Slot, WriteQuorum,
};
use quorate_protocol::replica::decode_verified;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::Strictness;
use quorate_protocol::version::{CausalContext, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Header, Kind, MergeRequest, PreReadReply, ReadReply, ReadRequest, ReadResult};

use super::fanout::{fill_read_quorum, schedule_hedge, send_next_read};
use super::obsolete::{cannot_judge, is_to_be_judged, retire_obsolete, shows_only_what_counts};
use super::operation::{
    ClientRequest, CoordinatorRole, DeferredRead, LocalReadPurpose, Operation, ReadPurpose, ReadState,
};
use super::overwrite::{can_skip_read_quorum, complete_item, set_pre_read_deadline};
use super::replicate::Replicator;
use super::stats::Verb;
use super::timers::TimerKind;
use crate::env::{Correlation, InjectedBug, Output, Ticket, TicketTable};
use crate::local::{
    HintRead, HintReads, LocalCopy, LocalRead, ShardContext, StoredItem, decode_header_reply, latch_full_failure,
};

/// After so long a slow replica is a silent one, and another is asked whatever the share.
const FORCED_HEDGE_DELAY: Duration = Duration::from_millis(200);

/// What operations wait to see of this node's copies.
#[derive(Debug, Default)]
pub(super) struct ReadCoordinator {
    /// What they look at them for, while these are being read ..
    pub(super) local_reads: TicketTable<LocalReadPurpose>,
    /// .. and what they do not show before it is fsynced.
    deferred: TicketTable<DeferredRead>,
    /// Hints that are read together for operations of this node as a stand-in.
    hint_reads: HintReads<u64>,
}

/// What is left to do when a read went on.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Nothing, until somebody answers.
    Wait,
    /// This operation knows what it wanted to know first, and writes.
    Write(u64),
}

impl ReadCoordinator {
    /// Asks `r` replicas for their copies, or as many as there are, this one first.
    pub(super) fn start_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        r: u8,
        purpose: ReadPurpose,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let initial_policy = cx.env.initial_policy(operation.address.table());
        let quorum =
            ReadQuorum::joint(cx.env.quorums(&operation.owners, r, InjectedBug::ReadOldCrewOnly), initial_policy)
                .with_lending(operation.strictness == Strictness::Sloppy);
        let local_slot = operation.local_slot;
        operation.read = Some(ReadState::new(quorum, purpose, local_slot));
        operation.sent_at = cx.now.instant;
        // The peers are asked before the own copy is looked at, so that a slow disk here costs nothing more.
        fill_read_quorum(cx, operation);
        let next = match operation.role {
            CoordinatorRole::Fallback => {
                let hash = KeyHash::of(&operation.address, cx.env.view.layout.parameters().hash_seed);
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

    /// Looks at this node's copy on behalf of an operation.
    pub(super) fn read_local(
        &mut self,
        cx: &mut ShardContext<'_>,
        operation: &Operation,
        purpose: LocalReadPurpose,
    ) -> LocalRead {
        let item_ref = (operation.partition, &operation.key, &operation.address);
        let result = cx.read_local(item_ref, Ticket::Request(self.local_reads.next_id()));
        if matches!(result, LocalRead::Pending) {
            self.local_reads.insert(purpose);
        }
        result
    }

    /// This node's own copy was read for an operation. With durability `sync` a version that is not fsynced yet is
    /// not shown before it is.
    pub(super) fn on_local_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        local: LocalCopy,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        operation.timings.record_local_read(cx.now);
        let unverified = cx.is_unverified(operation.partition);
        let reply = match local {
            Err(_) => ReplicaRead::Unknown,
            Ok(_) if unverified && shows_only_what_counts(cx, operation) => ReplicaRead::Unknown,
            Ok(stored) => ReplicaRead::Full { item: stored.map(|stored| stored.item).unwrap_or_default(), unverified },
        };
        if cx.poll_durable(&operation.key, Ticket::Request(self.deferred.next_id())) {
            let local_slot = operation.local_slot;
            return self.on_replica_read(replicator, cx, id, local_slot, reply);
        }
        self.deferred.insert(DeferredRead::Reply(id, reply));
        NextStep::Wait
    }

    /// What an operation's read shows is safe.
    pub(super) fn handle_durable(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        wait_id: u64,
    ) -> NextStep {
        match self.deferred.remove(wait_id) {
            Some(DeferredRead::Reply(id, reply)) => {
                match replicator.operation(id).map(|operation| operation.local_slot) {
                    Some(local_slot) => self.on_replica_read(replicator, cx, id, local_slot, reply),
                    None => NextStep::Wait,
                }
            }
            Some(DeferredRead::ObsoleteCheck(id, item)) => self.finish_obsolete_check(replicator, cx, id, Some(item)),
            None => NextStep::Wait,
        }
    }

    /// One of the hints that are read together was read.
    pub(super) fn handle_hint_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        read_id: u64,
        local: LocalCopy,
    ) -> NextStep {
        let hint_read = self.hint_reads.handle_read(cx, read_id, local);
        hint_read.map_or(NextStep::Wait, |hint_read| self.on_local_hints_read(replicator, cx, &hint_read))
    }

    /// What this node keeps of an item for which it stands in was read. It knows nothing of what it was not told: that
    /// adds data, and counts when there is any.
    fn on_local_hints_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        hint_read: &HintRead<u64>,
    ) -> NextStep {
        // With durability `sync` nothing is shown that is not fsynced. The client asks again; a wait would need a
        // place.
        let id = hint_read.requester;
        let durable_item = cx.newest_unsynced(&hint_read.keys).is_none().then_some(&hint_read.item);
        let Some(local_slot) = replicator.operation(id).map(|operation| operation.local_slot) else {
            return NextStep::Wait;
        };
        match self.on_replica_read(replicator, cx, id, local_slot, ReplicaRead::Unknown) {
            NextStep::Wait => self.merge_hint(replicator, cx, id, durable_item),
            next @ NextStep::Write(_) => next,
        }
    }

    /// A peer sent its copy.
    pub(super) fn handle_read_reply(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        frame: Frame,
    ) -> NextStep {
        let id = frame.header.correlation;
        let Some(operation) = replicator.in_flight.get_mut(id) else {
            cx.env.counters.responses_ignored += 1;
            return NextStep::Wait;
        };
        let slot = operation.owners.slot_of(peer);
        if let Some(slot) = slot.filter(|_| operation.write.is_none()) {
            replicator.stats.record_round_trip(peer, operation.elapsed_since_sent(slot, cx.now.instant));
            operation.timings.record_reply(slot, cx.now);
        }
        if let (Some(slot), Some(read)) = (slot, &mut operation.read)
            && let Some(sent_at) = read.take_sent_at(slot)
        {
            cx.env.peers.record_read_latency(peer, cx.now.instant, cx.now.instant.since(sent_at));
        }
        let reply = match ReadReply::decode(frame.body) {
            Ok(ReadReply { result: ReadResult::Absent, unverified }) => {
                ReplicaRead::Full { item: Siblings::default(), unverified }
            }
            // What does not decode or whose checksum does not match is no answer, and must not repair others (rule 5).
            Ok(ReadReply { result: ReadResult::Found(record), unverified }) => {
                match decode_verified(&operation.address, &record) {
                    Ok(item) => ReplicaRead::Full { item, unverified },
                    Err(_) => ReplicaRead::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Header(item_header), unverified }) => decode_header_reply(
                &operation.address,
                &item_header,
                unverified,
                cx.env.has_bug(InjectedBug::TrustHead),
            ),
            Ok(ReadReply { result: ReadResult::Partial(record), .. }) => {
                match (slot, decode_verified(&operation.address, &record)) {
                    (Some(slot), Ok(values)) => return self.on_values_fetched(replicator, cx, id, slot, &values),
                    _ => ReplicaRead::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Unreadable, .. }) | Err(_) => ReplicaRead::Unknown,
        };
        match (slot, reply) {
            (Some(slot), reply) => self.on_replica_read(replicator, cx, id, slot, reply),
            (None, ReplicaRead::Full { item, .. }) => self.on_fallback_read(replicator, cx, id, Some(&item)),
            // A fallback is never asked for a head.
            (None, ReplicaRead::Unknown | ReplicaRead::Header { .. }) => {
                self.on_fallback_read(replicator, cx, id, None)
            }
        }
    }

    /// An owner sent its copy, and what it knows of the write.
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
        if let Some(operation) = replicator.operation(id)
            && let (Some(slot), Some(read_state)) = (operation.owners.slot_of(peer), &mut operation.read)
        {
            read_state.record_prior_writes(slot, prior_writes);
        }
        self.handle_read_reply(replicator, cx, peer, Frame::new(frame.header, read_body))
    }

    /// A peer could not do what it was asked, or cannot be reached: unknown.
    pub(super) fn handle_peer_error(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        id: u64,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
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

    fn on_replica_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        slot: Slot,
        reply: ReplicaRead,
    ) -> NextStep {
        // Once an operation writes, what it read is settled; a later answer is for read repair.
        if replicator.operation(id).is_none_or(|operation| operation.write.is_some()) {
            return NextStep::Wait;
        }
        if let ReplicaRead::Full { item, .. } | ReplicaRead::Header { item, .. } = &reply
            && !replicator.try_charge_reply(cx, id, item.record_bytes())
        {
            return NextStep::Wait;
        }
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let unusable = match reply {
            ReplicaRead::Unknown => true,
            ReplicaRead::Full { unverified, .. } | ReplicaRead::Header { unverified, .. } => unverified,
        };
        let reply = if unusable && shows_only_what_counts(cx, operation) { ReplicaRead::Unknown } else { reply };
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        if let ReplicaRead::Full { item, .. } | ReplicaRead::Header { item, .. } = &reply
            && read.purpose == ReadPurpose::PreRead
            && !(unusable || slot == operation.local_slot || read.quorum.has_replied(slot))
        {
            read.peer_vectors.push(item.context());
        }
        read.quorum.add_result(slot, reply);
        if unusable {
            fill_read_quorum(cx, operation);
        }
        self.poll_read(replicator, cx, id)
    }

    /// A fallback said what it keeps, or that it cannot.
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
        self.merge_hint(replicator, cx, id, hint)
    }

    /// What a stand-in keeps of an item is known.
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

    /// Goes on when the read has heard enough.
    fn poll_read(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let Some(read) = &operation.read else { return NextStep::Wait };
        if operation.write.is_some() || read.checking_obsolete {
            return NextStep::Wait;
        }
        match (read.purpose, read.quorum.status()) {
            // Best effort, and at most half of the time: what the context covers was seen by its client, so writing
            // over it is right even when the replicas that have it cannot be reached.
            (ReadPurpose::FetchContext, _) if read.quorum.all_replied() || read_covers_context(operation, read) => {
                return finish_pre_read(cx, operation);
            }
            (ReadPurpose::FetchContext, _) | (_, QuorumStatus::Pending) => {}
            (ReadPurpose::PreRead, QuorumStatus::Failed) if can_skip_read_quorum(operation) => {
                return finish_pre_read(cx, operation);
            }
            (_, QuorumStatus::Failed) => replicator.fail(cx, id),
            (_, QuorumStatus::Met) if !read.quorum.is_complete() => return self.fetch_values(replicator, cx, id),
            (ReadPurpose::PreRead, QuorumStatus::Met) => return finish_pre_read(cx, operation),
            (ReadPurpose::ClientRead, QuorumStatus::Met) if is_to_be_judged(cx, operation, read) => {
                return self.start_obsolete_check(replicator, cx, id);
            }
            (ReadPurpose::ClientRead, QuorumStatus::Met) => self.complete_read(replicator, cx, id),
        }
        NextStep::Wait
    }

    /// An asked replica is slow: ask one more.
    pub(super) fn hedge(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let remote_slots = operation.remote_slots();
        let Some(read) = operation.read.as_mut().filter(|_| operation.write.is_none()) else {
            return NextStep::Wait;
        };
        read.is_slow = true;
        if read.purpose == ReadPurpose::FetchContext {
            return finish_pre_read(cx, operation);
        }
        if read.pre_read_deadline.is_some_and(|deadline| deadline <= cx.now.instant) {
            return self.on_pre_read_timeout(replicator, cx, id);
        }
        if !read.quorum.is_complete() && read.quorum.status() == QuorumStatus::Met {
            return self.hedge_value_fetch(replicator, cx, id);
        }
        // A cluster that is slow as a whole must not be asked for more by everybody (5 % of reads, and a few).
        let forced_at = operation.arrived_at.after(FORCED_HEDGE_DELAY);
        if cx.now.instant < forced_at && !cx.env.peers.try_hedge() {
            replicator.in_flight.set_timer(forced_at, id, TimerKind::Hedge);
            return NextStep::Wait;
        }
        // What they will have taken nobody may wait to see: it is this long at least.
        for slot in remote_slots {
            if let Some(sent_at) = read.take_sent_at(slot) {
                let (peer, now) = (operation.owners.peer(slot), cx.now.instant);
                cx.env.peers.record_read_latency(peer, now, now.since(sent_at));
            }
        }
        if send_next_read(cx, operation) {
            cx.env.counters.hedges += 1;
            schedule_hedge(replicator, cx, id);
        }
        self.poll_read(replicator, cx, id)
    }

    /// Those who were asked are silent: all others are asked at once, and when they are silent too the write replaces
    /// what it knows.
    fn on_pre_read_timeout(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        let mut keep_waiting = !read.quorum.has_replied(operation.local_slot);
        if !keep_waiting && !std::mem::replace(&mut read.contacted_all, true) {
            // As many as there are owners: fallbacks answer for those who cannot.
            for _ in 0..operation.owners.count() {
                keep_waiting |= send_next_read(cx, operation);
            }
        }
        if !keep_waiting {
            return finish_pre_read(cx, operation);
        }
        set_pre_read_deadline(replicator, cx, id);
        self.poll_read(replicator, cx, id)
    }

    /// Fetches the values that the merge of an operation's answers lacks.
    fn fetch_values(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        while let Some(operation) = replicator.operation(id)
            && let Some((slot, wanted)) = operation.read.as_mut().and_then(|read| read.quorum.next_fetch())
        {
            let peer = operation.owners.peer(slot);
            if !cx.env.peers.is_up(peer) {
                return self.on_replica_read(replicator, cx, id, slot, ReplicaRead::Unknown);
            }
            cx.env.counters.values_fetched += wanted.len() as u64;
            let request = ReadRequest { address: operation.address.clone(), dots: wanted };
            let header = operation.request_header(cx, Kind::Read);
            operation.send(cx, peer, Frame::encode(header, &request));
            let delay = cx.env.peers.hedge_delay(cx.now.instant, [peer].into_iter());
            replicator.in_flight.set_timer(cx.now.instant.after(delay), id, TimerKind::Hedge);
        }
        NextStep::Wait
    }

    /// Values are late: who else has them is asked as well.
    fn hedge_value_fetch(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        if let Some(read) = replicator.operation(id).and_then(|operation| operation.read.as_mut()) {
            read.quorum.mark_fetches_slow();
        }
        let fetched_before = cx.env.counters.values_fetched;
        let next = self.fetch_values(replicator, cx, id);
        // Nobody else who answered has them: one more replica is asked, for all of the item.
        if cx.env.counters.values_fetched == fetched_before
            && replicator.operation(id).is_some_and(|operation| send_next_read(cx, operation))
        {
            cx.env.counters.hedges += 1;
            schedule_hedge(replicator, cx, id);
        }
        next
    }

    /// A replica sent values that were asked for.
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

    /// Looks at this node's copy once more before a client is told what was read.
    fn start_obsolete_check(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        if let Some(read) = &mut operation.read {
            read.checking_obsolete = true;
        }
        match self.read_local(cx, operation, LocalReadPurpose::ObsoleteCheck(id)) {
            LocalRead::Ready(local) => return self.check_obsolete(replicator, cx, id, local),
            LocalRead::Pending => {}
            // The client asks again; without a look at the copy something deleted might be shown.
            LocalRead::QueueFull => replicator.reject(cx, id, &latch_full_failure()),
        }
        NextStep::Wait
    }

    /// This node's copy, and its clock at the same moment, tell what of a read is obsolete (rule 8). The copy itself
    /// may have changed since the read heard of it, and what it has now belongs to the answer: of what is replaced here
    /// another copy may have told what it was before.
    pub(super) fn check_obsolete(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        local: LocalCopy,
    ) -> NextStep {
        if let Some(failure) = cannot_judge(cx, &local) {
            replicator.reject(cx, id, &failure);
            return NextStep::Wait;
        }
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let changed = retire_obsolete(cx, operation, local);
        match changed {
            Some(item) if !cx.poll_durable(&operation.key, Ticket::Request(self.deferred.next_id())) => {
                self.deferred.insert(DeferredRead::ObsoleteCheck(id, item));
                NextStep::Wait
            }
            changed => self.finish_obsolete_check(replicator, cx, id, changed),
        }
    }

    /// What a read heard is judged, and this node's copy may be shown as it is now.
    fn finish_obsolete_check(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        local: Option<Siblings>,
    ) -> NextStep {
        let Some(operation) = replicator.operation(id) else { return NextStep::Wait };
        let Some(read) = &mut operation.read else { return NextStep::Wait };
        read.checking_obsolete = false;
        // That of an owner in doubt is not shown at all.
        if let Some(local) = local.filter(|_| !cx.local.unverified.contains_key(&operation.partition)) {
            read.quorum.replace_reply(operation.local_slot, local);
        }
        self.poll_read(replicator, cx, id)
    }

    /// Tells a client what was read, or stores the merge of differing answers first (rule 9).
    fn complete_read(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = replicator.in_flight.get_mut(id) else { return };
        let (ClientRequest::Get { w, .. }, Some(read)) = (&operation.request, &operation.read) else { return };
        replicator.stats.record_quorum(Verb::Get, cx.now.instant.since(operation.sent_at));
        let up_to_date = match read.quorum.response() {
            GetResponse::Reply => return replicator.finish_get(cx, id),
            GetResponse::Fail { .. } => return replicator.fail(cx, id),
            GetResponse::Store { .. } if operation.strictness == Strictness::Sloppy => {
                self.read_repair(cx, operation, read);
                return replicator.finish_get(cx, id);
            }
            GetResponse::Store { holders: up_to_date } => up_to_date,
        };
        cx.env.counters.write_backs += 1;
        let quorums = cx.env.quorums(&operation.owners, *w, InjectedBug::StoreMergeOnOldCrewOnly);
        let mut write = WriteQuorum::joint(quorums, Strictness::Strict);
        // A merge of what was read is stored on owners only: hints of it would say nothing that their home lacks for
        // long.
        operation.owners.slots().for_each(|slot| write.mark_fallbacks_exhausted(slot));
        operation.write = Some(write);
        let (local_slot, merged) = (operation.local_slot, read.quorum.merged().clone());
        replicator.replicate(cx, id, &merged, &up_to_date);
        if !up_to_date.contains(&local_slot) {
            self.start_write_back(replicator, cx, id);
        }
        replicator.poll_write(cx, id);
    }

    /// Stores in this node's copy as well what an operation sends to the other owners.
    pub(super) fn start_write_back(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = replicator.operation(id) else { return };
        match self.read_local(cx, operation, LocalReadPurpose::WriteBack(id)) {
            LocalRead::Ready(local) => replicator.write_back(cx, id, local),
            LocalRead::Pending => {}
            LocalRead::QueueFull => {
                let local_slot = operation.local_slot;
                replicator.on_replica_write_failed(cx, id, local_slot);
            }
        }
    }

    /// Read repair: the merge goes to the replicas that answered with less, while the client has its answer already.
    fn read_repair(&mut self, cx: &mut ShardContext<'_>, operation: &Operation, read: &ReadState) {
        let GetFinalAction::Repair(stale) = read.quorum.final_action() else { return };
        let (partition, key, address) = (operation.partition, &operation.key, &operation.address);
        let item = read.quorum.merged();
        // Number 0: nobody waits for the answer.
        let correlation = Correlation::handoff(0);
        let header = Header { correlation, ..operation.request_header(cx, Kind::Merge) };
        let bytes = MergeRequest::encode_frame(header, address, item);
        let record = bytes.slice(bytes.len() - item.record_bytes()..);
        for slot in stale {
            cx.env.counters.read_repairs += 1;
            if slot != operation.local_slot {
                let peer = operation.owners.peer(slot);
                cx.env.outbox.push(Output::Send { peer, partition, correlation, bytes: bytes.clone() });
                continue;
            }
            let merged = StoredItem::new(item.clone(), record.clone());
            match cx.read_local((partition, key, address), Ticket::Request(self.local_reads.next_id())) {
                LocalRead::Ready(local) => cx.repair(address, partition, key, merged, local),
                LocalRead::Pending => {
                    self.local_reads.insert(LocalReadPurpose::ReadRepair { address: address.clone(), merged })
                }
                LocalRead::QueueFull => cx.env.counters.responses_ignored += 1,
            }
        }
    }
}

/// Whether what was read has all that the context of a write has seen.
fn read_covers_context(operation: &Operation, read: &ReadState) -> bool {
    matches!(&operation.request, ClientRequest::Put(put) if read.quorum.merged().knows_all(&put.context))
}

/// What a write wanted to know first is known.
fn finish_pre_read(cx: &mut ShardContext<'_>, operation: &mut Operation) -> NextStep {
    let (Some(mut read), ClientRequest::Put(put)) = (operation.read.take(), &mut operation.request) else {
        return NextStep::Wait;
    };
    let mut merged = complete_item(&read, operation.local_slot);
    let quorum_missed = read.purpose == ReadPurpose::PreRead && read.quorum.status() != QuorumStatus::Met;
    cx.env.counters.overwrites_without_read_quorum += u64::from(quorum_missed && put.remote_item.is_none());
    put.pre_read_vectors = std::mem::take(&mut read.peer_vectors);
    if let Some(previous) = put.remote_item.take() {
        // They were asked again about the write alone: what raced with it is not replaced for that.
        merged.join(&previous, cx.env.initial_policy(operation.address.table()));
        put.pre_read_vectors.retain(|_| read.is_slow);
        put.pre_read_vectors.iter_mut().for_each(|vector| vector.join(&previous.context()));
    } else if read.purpose == ReadPurpose::PreRead {
        // One that says what it has seen replaces that, and wanted to know only whether it was made before.
        if put.request.mode.reads_first() {
            put.context = CausalContext::of(&merged);
        }
    }
    put.prior_writes = read.confirmed_prior_writes(&merged);
    put.remote_item = Some(merged);
    // Who said what it keeps may be asked to keep the write.
    operation.fallbacks.clear();
    NextStep::Write(operation.id)
}
