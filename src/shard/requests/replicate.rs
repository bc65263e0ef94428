//! The ledger of requests under way: an item is sent to its owners, who holds it is counted until that is enough, and
//! the client is told.
//!
//! A quorum that was not met by the deadline is `QuorumNotMet`, and names the silent nodes; `TimedOut` is for a request
//! of which nothing is known. A write that failed is told of when all owners have answered, or at its deadline, so that
//! the number of copies in the answer is true.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::coordinator::{Copied, Enough, Put, Slot};
use quorate_protocol::replica::open_copy;
use quorate_protocol::version::{Context, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Kind, MergeReplies, MergeReply, MergeRequest, Refused, decode_control,
};

use super::fallback::{stand_in, stand_in_for_unknown};
use super::in_flight::{Operations, bytes_max};
use super::operation::{Operation, Request, Role, Stage};
use super::reply::{confirm, disturb_missed, explain, show};
use super::slow_log::SlowLog;
use super::stats::{Measures, Verb};
use super::timers::Timer;
use crate::env::{BUDGET_MS_DEFAULT, Broken, Source, Ticket};
use crate::local::{Copies, Held, LocalCopy};

/// All requests that clients wait for, and those whose owners are late.
#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) operations: Operations,
    pub(crate) measures: Measures,
    pub(crate) slow: SlowLog,
}

impl Ledger {
    /// Nothing under way, in one of so many shards.
    pub(super) fn new(shards: u16) -> Self {
        let operations = Operations::new(bytes_max(shards));
        Self { operations, measures: Measures::default(), slow: SlowLog::default() }
    }

    /// Takes a request in, if there is room for one more, and names it.
    pub(super) fn begin(&mut self, copies: &Copies<'_>, mut operation: Operation) -> Result<u64, Failure> {
        self.operations.admit()?;
        copies.ground.refuse_crowd(operation.partition)?;
        operation.milestones.take_up(copies.now);
        self.measures.began(operation.request.verb(), operation.address.table());
        Ok(self.operations.insert(operation))
    }

    /// The operation with this name, if it is not over.
    pub(super) fn operation(&mut self, id: u64) -> Option<&mut Operation> {
        self.operations.get_mut(id)
    }

    /// Takes the weight of a copy that was read for a request. False when there is no room for it: the request was
    /// refused, and nothing was written.
    pub(super) fn take_copy(&mut self, copies: &mut Copies<'_>, id: u64, bytes: usize) -> bool {
        let Err(failure) = self.operations.charge_copy(id, bytes) else { return true };
        self.refuse(copies, id, &failure);
        false
    }

    /// Sends an item to all owners but this node and those who hold it already. Returns the item's record: the end of
    /// the frame, which is the same for all peers and encoded once.
    pub(super) fn replicate(&mut self, copies: &mut Copies<'_>, id: u64, item: &Siblings, holders: &[Slot]) -> Bytes {
        let fsynced = copies.held.release.fsyncs();
        let operation = self.operation(id).expect("the caller has just set the operation to writing");
        let mut writing = operation.writing.take().expect("the caller has just set the operation to writing");
        operation.asked_at = copies.now.instant;
        for slot in holders {
            // A read does not say whether a copy is fsynced; a peer shows nothing that is not, when it fsyncs at all.
            writing.add_result(*slot, Copied::Stored { fsynced });
        }
        let header = operation.question(copies, Kind::Merge).sharing_answer();
        let bytes = match operation.request.repeated(item) {
            None => MergeRequest::frame_of(header, &operation.address, item),
            Some(repeated) => {
                copies.note_confirmed((operation.partition, &operation.key), repeated);
                repeated.frame_of(header, &operation.address, item)
            }
        };
        let record = bytes.slice(bytes.len() - item.record_bytes()..);
        let mut silent_after = None;
        for slot in operation.others().filter(|slot| !holders.contains(slot)) {
            let peer = operation.owners.peer(slot);
            if copies.ground.peers.is_up(peer) {
                silent_after = silent_after.max(Some(copies.ground.peers.silent_after(peer, 1, copies.now.instant)));
                operation.note_asked(slot, copies.now.instant);
                operation.send(copies, peer, bytes.clone());
            } else {
                writing.add_result(slot, Copied::Unknown);
            }
        }
        if operation.role == Role::StandIn {
            writing.add_result(operation.me, Copied::Unknown);
            writing.ask_stand_in(operation.me, copies.ground.view.my_number().as_u16());
        }
        (operation.record, operation.writing) = (record.clone(), Some(writing));
        stand_in_for_unknown(copies, operation);
        self.operations.charge(id, record.len());
        if let Some(after) = silent_after {
            self.operations.arm(copies.now.instant.after(after), id, Timer::Silence);
        }
        record
    }

    /// Stores here what was read elsewhere, on behalf of a read.
    pub(super) fn store_merged(&mut self, copies: &mut Copies<'_>, id: u64, copy: LocalCopy) {
        let Some(operation) = self.operation(id) else { return };
        let merged = match &operation.reading {
            Some(reading) => reading.get.merged().clone(),
            // A write that began again.
            None => open_copy(&operation.address, &operation.record).unwrap_or_default(),
        };
        let (partition, key) = (operation.partition, operation.key.clone());
        let (me, first) = (operation.me, copies.ground.first_policy(operation.address.table()));
        let Ok(held) = copy else { return self.copy_unknown(copies, id, me) };
        let mut item = held.as_ref().map(|held| held.item.clone()).unwrap_or_default();
        let merged = Held::new(merged, Bytes::new());
        let (merged, _) = copies.without_obsolete((partition, &key), held.as_ref(), merged);
        if item.join(&merged.item, first) {
            copies.retire_twins((partition, &key), first, &mut item, &Context::default());
            let record = item.to_record();
            let before = held.as_ref().map_or(0, |held| held.record.len());
            let room = copies.check_room_for_merge(before, record.len());
            if room.and_then(|()| copies.check_hint_room(&key, before, record.len())).is_err() {
                return self.copy_unknown(copies, id, me);
            }
            copies.store(partition, &key, held.as_ref(), Held::new(item, record));
        }
        if copies.is_stored(&key, Ticket::Operation(id)) {
            self.local_copy_stored(copies, id);
        }
    }

    /// This node's own copy is committed, and fsynced if that is asked of it.
    pub(crate) fn local_copy_stored(&mut self, copies: &mut Copies<'_>, id: u64) {
        let fsynced = copies.held.release.fsyncs();
        let Some(operation) = self.operation(id) else { return };
        operation.milestones.own_copy_stored(copies.now);
        let (me, role) = (operation.me, operation.role);
        let by = copies.ground.view.my_number().as_u16();
        match (&mut operation.writing, role) {
            (Some(writing), Role::Owner) => writing.add_result(me, Copied::Stored { fsynced }),
            (Some(writing), Role::StandIn) => drop(writing.add_stand_in(by, Copied::Stored { fsynced })),
            (None, _) => {}
        }
        self.write_further(copies, id);
    }

    /// A peer confirmed that it holds the items of one operation, or of several.
    pub(super) fn merges_answered(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, frame: Frame) {
        let Ok(MergeReplies { reply, further }) = MergeReplies::decode(frame.body) else {
            copies.ground.counters.answers_ignored += 1;
            return;
        };
        for id in std::iter::once(frame.header.correlation).chain(further) {
            self.merge_answered(copies, peer, id, reply);
        }
    }

    fn merge_answered(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, id: u64, reply: MergeReply) {
        let Some(operation) = self.operations.get_mut(id) else { return };
        // Of a write that is refused as a whole the peer holds nothing, and a read that shows what another owner knows
        // to be deleted must not be answered as if that owner agreed.
        let result = match reply.refused {
            Refused { value: true, .. } if operation.reading.is_some() => Copied::Unknown,
            Refused { value: true, all: true, .. } => Copied::Unknown,
            _ => Copied::Stored { fsynced: reply.fsynced },
        };
        let slot = operation.owners.slot_of(peer);
        let after = slot.map(|slot| operation.since_asked(slot, copies.now.instant));
        let (Some(slot), Some(after), Some(writing)) = (slot, after, &mut operation.writing) else {
            copies.ground.counters.answers_ignored += 1;
            return;
        };
        self.measures.answered(peer, after);
        operation.milestones.answer(slot, copies.now);
        writing.add_result(slot, result);
        self.write_further(copies, id);
    }

    /// An owner that refuses a `Repeat` as unknown runs an older program: it gets the item alone. False when that is
    /// not what its error is about.
    pub(super) fn repeat_plainly(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, error: &Frame) -> bool {
        let writes =
            |operation: &&mut Operation| operation.writing.is_some() && operation.owners.slot_of(peer).is_some();
        let Some(operation) = self.operation(error.header.correlation).filter(writes) else { return false };
        let failure = decode_control::<Failure>(&error.body, "error");
        if !failure.is_ok_and(|failure| failure.code == FailureCode::Unsupported) {
            return false;
        }
        let request = MergeRequest { address: operation.address.clone(), record: operation.record.clone() };
        let header = operation.question(copies, Kind::Merge);
        operation.send(copies, peer, Frame::of(header, &request));
        true
    }

    /// A fallback keeps a hint, or could not.
    pub(super) fn hint_answered(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, frame: &Frame) {
        let result = match MergeReply::decode(frame.body.clone()) {
            Ok(reply) => Copied::Stored { fsynced: reply.fsynced },
            Err(_) => Copied::Unknown,
        };
        self.stand_in_answered(copies, frame.header.correlation, peer, result);
    }

    /// A stand-in keeps a hint, or could not.
    pub(super) fn stand_in_answered(&mut self, copies: &mut Copies<'_>, id: u64, peer: PeerIndex, result: Copied) {
        let Some(operation) = self.operation(id) else { return };
        let Some(writing) = &mut operation.writing else { return };
        if writing.add_stand_in(peer.as_u16(), result).is_some() {
            stand_in_for_unknown(copies, operation);
        }
        self.write_further(copies, id);
    }

    /// Whoever has a slot cannot say that it holds the item.
    pub(super) fn copy_unknown(&mut self, copies: &mut Copies<'_>, id: u64, slot: Slot) {
        let Some(operation) = self.operation(id) else { return };
        if let Some(writing) = &mut operation.writing {
            writing.add_result(slot, Copied::Unknown);
        }
        stand_in_for_unknown(copies, operation);
        self.write_further(copies, id);
    }

    /// A peer cannot be reached any more: copies that it confirmed do not count for a write whose client waits.
    pub(super) fn take_copies_back(&mut self, copies: &Copies<'_>, id: u64, peer: PeerIndex) {
        if copies.ground.breaks(Broken::CountGoneCopies) {
            return;
        }
        let Some(operation) = self.operation(id).filter(|operation| operation.stage == Stage::Open) else { return };
        let slot = operation.owners.slot_of(peer);
        match (&mut operation.writing, slot) {
            (Some(writing), Some(slot)) => writing.take_back(slot),
            (Some(writing), None) => writing.take_back_stand_in(peer.as_u16()),
            (None, _) => {}
        }
    }

    /// An owner has been silent for longer than it ever is: while the quorum is not met, somebody stands in for it.
    pub(super) fn silence(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let Some(writing) = operation.writing.as_ref().filter(|_| operation.stage == Stage::Open) else { return };
        let silent = |slot: &_| !writing.has_answered(*slot) && writing.lacks_stand_in(*slot);
        let slots: Vec<_> = operation.others().filter(silent).collect();
        for slot in slots {
            stand_in(copies, operation, slot);
        }
        self.write_further(copies, id);
    }

    /// The time of a request is over: say what is known.
    pub(super) fn deadline_passed(&mut self, copies: &mut Copies<'_>, id: u64) {
        let stage = self.operation(id).map(|operation| operation.stage);
        match stage {
            None => {}
            Some(Stage::Open) => self.fail(copies, id),
            Some(Stage::Lingering) => self.stand_in_for_silent(copies, id),
            Some(Stage::LastChance) => self.give_up(copies, id),
        }
    }

    /// The time of a write is over that its client was told of, and an owner has not confirmed it: somebody is asked to
    /// keep it for that owner. When nobody can, an exchange will bring it there.
    fn stand_in_for_silent(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let slots = operation.writing.as_ref().map(Put::final_action).unwrap_or_default();
        operation.stage = Stage::LastChance;
        let deadline = copies.now.instant.after(Duration::from_millis(u64::from(BUDGET_MS_DEFAULT)));
        operation.deadline = deadline;
        for slot in slots {
            stand_in(copies, operation, slot);
        }
        self.operations.arm(deadline, id, Timer::Deadline);
        self.write_further(copies, id);
    }

    /// Goes on when the copies are enough, or cannot be any more.
    pub(super) fn write_further(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operation(id) else { return };
        let Some(writing) = &operation.writing else { return };
        if operation.stage != Stage::Open {
            if writing.all_answered() {
                self.give_up(copies, id);
            }
            return;
        }
        match (writing.enough(), &operation.request) {
            (Enough::Wait, _) => {}
            (Enough::Failed, _) if !writing.all_answered() => {}
            (Enough::Failed, _) => self.fail(copies, id),
            (Enough::Met, Request::Get { .. }) => self.finish_get(copies, id),
            (Enough::Met, Request::Put(_)) => self.finish_put(copies, id),
        }
    }

    /// Tells a client what was read.
    pub(super) fn finish_get(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operations.remove(id) else { return };
        self.slow.note(copies.now, &operation, None);
        copies.ground.throttle.observe(copies.now.instant, operation.began);
        if let Some(versions) = show(copies, &operation) {
            self.measures.read(versions);
            self.measures.succeeded(Verb::Get, copies.now.instant.since(operation.began));
        }
    }

    /// Tells the client, and stays for the owners that have not confirmed yet.
    fn finish_put(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operations.get_mut(id) else { return };
        self.measures.quorum_met(Verb::Put, copies.now.instant.since(operation.asked_at));
        self.measures.succeeded(Verb::Put, copies.now.instant.since(operation.began));
        self.slow.note(copies.now, operation, None);
        copies.ground.throttle.observe(copies.now.instant, operation.began);
        confirm(copies, operation);
        let settled = operation.writing.as_ref().is_none_or(Put::all_answered);
        if settled || !self.operations.linger(id) {
            self.give_up(copies, id);
        }
    }

    /// Waits no longer for owners that have not confirmed a write of which its client was told.
    pub(super) fn give_up(&mut self, copies: &mut Copies<'_>, id: u64) {
        if let Some(operation) = self.operations.remove(id) {
            disturb_missed(copies, &operation);
        }
    }

    /// Ends an operation whose quorum is not met, with the truth so far.
    pub(super) fn fail(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.operations.remove(id) else { return };
        copies.ground.throttle.observe(copies.now.instant, operation.began);
        disturb_missed(copies, &operation);
        let failure = explain(copies, &operation);
        self.slow.note(copies.now, &operation, Some(failure.code));
        self.disappoint(copies, operation.request.verb(), operation.source, operation.correlation, &failure);
    }

    /// Ends an operation that changed nothing.
    pub(super) fn refuse(&mut self, copies: &mut Copies<'_>, id: u64, failure: &Failure) {
        if let Some(operation) = self.operations.remove(id) {
            self.disappoint(copies, operation.request.verb(), operation.source, operation.correlation, failure);
        }
    }

    /// Tells a client that its request failed.
    pub(super) fn disappoint(
        &mut self,
        copies: &mut Copies<'_>,
        verb: Verb,
        source: Source,
        correlation: u64,
        failure: &Failure,
    ) {
        self.measures.failed(verb, failure.code);
        copies.ground.reply_failure(source, correlation, failure);
    }
}
