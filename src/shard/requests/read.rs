//! Coordinating reads: R replicas are asked, one more when one is slow, and what they say is merged.
//!
//! A write whose context is ahead of this node's copy has what it saw fetched first, for half of its time at most. That
//! is best effort: what the context covers was seen by its client, so writing over it is right even if nobody has it
//! any more. Nothing is written here: whoever lets a read go on is told when it is the write's turn ([`Next`]).

use core::time::Duration;

use quorate_protocol::coordinator::{Copied, Enough, Get, GetFinal, GetResponse, Put, Replied, Slot};
use quorate_protocol::replica::open_copy;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::Strictness;
use quorate_protocol::version::{Context, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{ConsultReply, Frame, Header, Kind, MergeRequest, ReadReply, ReadRequest, ReadResult};

use super::fanout::{arm_hedge, ask_more, ask_one};
use super::obsolete::{cannot_judge, is_to_be_judged, retire_obsolete, shows_only_what_counts};
use super::operation::{Look, Operation, Purpose, Reading, Request, Role, Show};
use super::overwrite::{bound_consultation, goes_without_quorum, readable};
use super::replicate::Ledger;
use super::stats::Verb;
use super::timers::Timer;
use crate::env::{Broken, Correlation, Output, Questions, Ticket};
use crate::local::{Copies, Gather, Gathers, Held, LocalCopy, Looked, head_of, overloaded};

/// After so long a slow replica is a silent one, and another is asked whatever the share.
const HEDGE_ANYWAY: Duration = Duration::from_millis(200);

/// What operations wait to see of this node's copies.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// What they look at them for, while these are being read ..
    pub(super) looks: Questions<Look>,
    /// .. and what they do not show before it is fsynced.
    shows: Questions<Show>,
    /// Hints that are read together for operations of this node as a stand-in.
    gathers: Gathers<u64>,
}

/// What is left to do when a read went on.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing, until somebody answers.
    Wait,
    /// This operation knows what it wanted to know first, and writes.
    Write(u64),
}

impl Reads {
    /// Asks `r` replicas for their copies, or as many as there are, this one first.
    pub(super) fn read_replicas(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        id: u64,
        r: u8,
        purpose: Purpose,
    ) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let first = copies.ground.first_policy(operation.address.table());
        let get = Get::joint(copies.ground.quorums(&operation.owners, r, Broken::ReadOldCrewOnly), first)
            .lending(operation.strictness == Strictness::Sloppy);
        let me = operation.me;
        operation.reading = Some(Reading::new(get, purpose, me));
        operation.asked_at = copies.now.instant;
        // The peers are asked before the own copy is looked at, so that a slow disk here costs nothing more.
        ask_more(copies, operation);
        let next = match operation.role {
            Role::StandIn => {
                let hash = KeyHash::of(&operation.address, copies.ground.view.layout.parameters().hash_seed);
                let of = (operation.partition, hash, &operation.address);
                let gather = self.gathers.begin(copies, id, of, Ticket::RequestHint);
                gather.map_or(Next::Wait, |gather| self.own_hints_read(ledger, copies, &gather))
            }
            Role::Owner => match self.look_for(copies, operation, Look::Answer(id)) {
                Looked::Now(copy) => self.local_copy_read(ledger, copies, id, copy),
                Looked::Later => Next::Wait,
                Looked::Full => self.copy_read(ledger, copies, id, me, Replied::Unknown),
            },
        };
        arm_hedge(ledger, copies, id);
        next
    }

    /// Looks at this node's copy on behalf of an operation.
    pub(super) fn look_for(&mut self, copies: &mut Copies<'_>, operation: &Operation, look: Look) -> Looked {
        let at = (operation.partition, &operation.key, &operation.address);
        let looked = copies.look(at, Ticket::Request(self.looks.next()));
        if matches!(looked, Looked::Later) {
            self.looks.keep(look);
        }
        looked
    }

    /// This node's own copy was read for an operation. With durability `sync` a version that is not fsynced yet is
    /// not shown before it is.
    pub(super) fn local_copy_read(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        id: u64,
        copy: LocalCopy,
    ) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        operation.milestones.own_copy_read(copies.now);
        let doubts = copies.doubts(operation.partition);
        let reply = match copy {
            Err(_) => Replied::Unknown,
            Ok(_) if doubts && shows_only_what_counts(copies, operation) => Replied::Unknown,
            Ok(held) => Replied::Copy { item: held.map(|held| held.item).unwrap_or_default(), unverified: doubts },
        };
        if copies.is_safe(&operation.key, Ticket::Request(self.shows.next())) {
            let me = operation.me;
            return self.copy_read(ledger, copies, id, me, reply);
        }
        self.shows.keep(Show::Read(id, reply));
        Next::Wait
    }

    /// What an operation's read shows is safe.
    pub(super) fn handle_safe(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, number: u64) -> Next {
        match self.shows.take(number) {
            Some(Show::Read(id, reply)) => match ledger.operation(id).map(|operation| operation.me) {
                Some(me) => self.copy_read(ledger, copies, id, me, reply),
                None => Next::Wait,
            },
            Some(Show::Judged(id, item)) => self.judged(ledger, copies, id, Some(item)),
            None => Next::Wait,
        }
    }

    /// One of the hints that are read together was read.
    pub(super) fn handle_hint(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        number: u64,
        copy: LocalCopy,
    ) -> Next {
        let gather = self.gathers.add(copies, number, copy);
        gather.map_or(Next::Wait, |gather| self.own_hints_read(ledger, copies, &gather))
    }

    /// What this node keeps of an item for which it stands in was read. It knows nothing of what it was not told: that
    /// adds data, and counts when there is any.
    fn own_hints_read(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, gather: &Gather<u64>) -> Next {
        // With durability `sync` nothing is shown that is not fsynced. The client asks again; a wait would need a
        // place.
        let id = gather.asker;
        let shown = copies.newest_unsafe(&gather.keys).is_none().then_some(&gather.item);
        let Some(me) = ledger.operation(id).map(|operation| operation.me) else { return Next::Wait };
        match self.copy_read(ledger, copies, id, me, Replied::Unknown) {
            Next::Wait => self.stand_in_read(ledger, copies, id, shown),
            next @ Next::Write(_) => next,
        }
    }

    /// A peer sent its copy.
    pub(super) fn read_answered(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        peer: PeerIndex,
        frame: Frame,
    ) -> Next {
        let id = frame.header.correlation;
        let Some(operation) = ledger.operations.get_mut(id) else {
            copies.ground.counters.answers_ignored += 1;
            return Next::Wait;
        };
        let slot = operation.owners.slot_of(peer);
        if let Some(slot) = slot.filter(|_| operation.writing.is_none()) {
            ledger.measures.answered(peer, operation.since_asked(slot, copies.now.instant));
            operation.milestones.answer(slot, copies.now);
        }
        if let (Some(slot), Some(reading)) = (slot, &mut operation.reading)
            && let Some(asked) = reading.take_asked(slot)
        {
            copies.ground.peers.read_took(peer, copies.now.instant, copies.now.instant.since(asked));
        }
        let reply = match ReadReply::decode(frame.body) {
            Ok(ReadReply { result: ReadResult::Absent, unverified }) => {
                Replied::Copy { item: Siblings::default(), unverified }
            }
            // What does not decode or whose checksum does not match is no answer, and must not repair others (rule 5).
            Ok(ReadReply { result: ReadResult::Found(record), unverified }) => {
                match open_copy(&operation.address, &record) {
                    Ok(item) => Replied::Copy { item, unverified },
                    Err(_) => Replied::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Head(head), unverified }) => {
                head_of(&operation.address, &head, unverified, copies.ground.breaks(Broken::TrustHead))
            }
            Ok(ReadReply { result: ReadResult::Part(record), .. }) => {
                match (slot, open_copy(&operation.address, &record)) {
                    (Some(slot), Ok(part)) => return self.values_fetched(ledger, copies, id, slot, &part),
                    _ => Replied::Unknown,
                }
            }
            Ok(ReadReply { result: ReadResult::Unreadable, .. }) | Err(_) => Replied::Unknown,
        };
        match (slot, reply) {
            (Some(slot), reply) => self.copy_read(ledger, copies, id, slot, reply),
            (None, Replied::Copy { item, .. }) => self.fallback_read(ledger, copies, id, Some(&item)),
            // A fallback is never asked for a head.
            (None, Replied::Unknown | Replied::Head { .. }) => self.fallback_read(ledger, copies, id, None),
        }
    }

    /// An owner sent its copy, and what it knows of the write.
    pub(super) fn consulted(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        peer: PeerIndex,
        frame: &Frame,
    ) -> Next {
        let id = frame.header.correlation;
        let Ok(ConsultReply { uses, read }) = ConsultReply::decode(frame.body.clone()) else {
            return self.error_answered(ledger, copies, peer, id);
        };
        if let Some(operation) = ledger.operation(id)
            && let (Some(slot), Some(reading)) = (operation.owners.slot_of(peer), &mut operation.reading)
        {
            reading.note_uses(slot, uses);
        }
        self.read_answered(ledger, copies, peer, Frame::new(frame.header, read))
    }

    /// A peer could not do what it was asked, or cannot be reached: unknown.
    pub(super) fn error_answered(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        peer: PeerIndex,
        id: u64,
    ) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let was_asked = |slot| operation.reading.as_ref().is_some_and(|reading| reading.asked.has(slot));
        match (operation.owners.slot_of(peer), operation.writing.is_some()) {
            (Some(slot), true) => ledger.copy_unknown(copies, id, slot),
            (None, true) => ledger.stand_in_answered(copies, id, peer, Copied::Unknown),
            (Some(slot), false) if was_asked(slot) => {
                return self.copy_read(ledger, copies, id, slot, Replied::Unknown);
            }
            (None, false) if operation.stand_ins.contains(&peer.as_u16()) => {
                return self.fallback_read(ledger, copies, id, None);
            }
            (_, false) => {}
        }
        Next::Wait
    }

    fn copy_read(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64, slot: Slot, reply: Replied) -> Next {
        // Once an operation writes, what it read is settled; a later answer is for read repair.
        if ledger.operation(id).is_none_or(|operation| operation.writing.is_some()) {
            return Next::Wait;
        }
        if let Replied::Copy { item, .. } | Replied::Head { item, .. } = &reply
            && !ledger.take_copy(copies, id, item.record_bytes())
        {
            return Next::Wait;
        }
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let useless = match reply {
            Replied::Unknown => true,
            Replied::Copy { unverified, .. } | Replied::Head { unverified, .. } => unverified,
        };
        let reply = if useless && shows_only_what_counts(copies, operation) { Replied::Unknown } else { reply };
        let Some(reading) = &mut operation.reading else { return Next::Wait };
        if let Replied::Copy { item, .. } | Replied::Head { item, .. } = &reply
            && reading.purpose == Purpose::Replace
            && !(useless || slot == operation.me || reading.get.has_answered(slot))
        {
            reading.known.push(item.context());
        }
        reading.get.add_result(slot, reply);
        if useless {
            ask_more(copies, operation);
        }
        self.read_further(ledger, copies, id)
    }

    /// A fallback said what it keeps, or that it cannot.
    fn fallback_read(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        id: u64,
        hint: Option<&Siblings>,
    ) -> Next {
        let reading = ledger.operation(id).and_then(|operation| operation.reading.as_mut());
        let Some(reading) = reading.filter(|reading| reading.fallbacks_pending > 0) else { return Next::Wait };
        reading.fallbacks_pending -= 1;
        self.stand_in_read(ledger, copies, id, hint)
    }

    /// What a stand-in keeps of an item is known.
    fn stand_in_read(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        id: u64,
        hint: Option<&Siblings>,
    ) -> Next {
        if ledger.operation(id).is_none_or(|operation| operation.writing.is_some())
            || !ledger.take_copy(copies, id, hint.map_or(0, Siblings::record_bytes))
        {
            return Next::Wait;
        }
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let Some(reading) = &mut operation.reading else { return Next::Wait };
        if let Some(hint) = hint {
            reading.get.add_stand_in(hint);
        }
        if reading.fallbacks_pending == 0 {
            reading.get.expect_stand_ins(false);
        }
        ask_more(copies, operation);
        self.read_further(ledger, copies, id)
    }

    /// Goes on when the read has heard enough.
    fn read_further(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let Some(reading) = &operation.reading else { return Next::Wait };
        if operation.writing.is_some() || reading.judges {
            return Next::Wait;
        }
        match (reading.purpose, reading.get.enough()) {
            // Best effort, and at most half of the time: what the context covers was seen by its client, so writing
            // over it is right even when the replicas that have it cannot be reached.
            (Purpose::Fetch, _) if reading.get.all_answered() || knows_context(operation, reading) => {
                return gathered(copies, operation);
            }
            (Purpose::Fetch, _) | (_, Enough::Wait) => {}
            (Purpose::Replace, Enough::Failed) if goes_without_quorum(operation) => return gathered(copies, operation),
            (_, Enough::Failed) => ledger.fail(copies, id),
            (_, Enough::Met) if !reading.get.is_complete() => return self.fetch_values(ledger, copies, id),
            (Purpose::Replace, Enough::Met) => return gathered(copies, operation),
            (Purpose::Answer, Enough::Met) if is_to_be_judged(copies, operation, reading) => {
                return self.begin_to_judge(ledger, copies, id);
            }
            (Purpose::Answer, Enough::Met) => self.answer(ledger, copies, id),
        }
        Next::Wait
    }

    /// An asked replica is slow: ask one more.
    pub(super) fn hedge(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let others = operation.others();
        let Some(reading) = operation.reading.as_mut().filter(|_| operation.writing.is_none()) else {
            return Next::Wait;
        };
        reading.is_slow = true;
        if reading.purpose == Purpose::Fetch {
            return gathered(copies, operation);
        }
        if reading.gives_up_at.is_some_and(|at| at <= copies.now.instant) {
            return self.give_up_consultation(ledger, copies, id);
        }
        if !reading.get.is_complete() && reading.get.enough() == Enough::Met {
            return self.fetch_again(ledger, copies, id);
        }
        // A cluster that is slow as a whole must not be asked for more by everybody (5 % of reads, and a few).
        let anyway = operation.began.after(HEDGE_ANYWAY);
        if copies.now.instant < anyway && !copies.ground.peers.spend_hedge() {
            ledger.operations.arm(anyway, id, Timer::Hedge);
            return Next::Wait;
        }
        // What they will have taken nobody may wait to see: it is this long at least.
        for slot in others {
            if let Some(asked) = reading.take_asked(slot) {
                let (peer, now) = (operation.owners.peer(slot), copies.now.instant);
                copies.ground.peers.read_took(peer, now, now.since(asked));
            }
        }
        if ask_one(copies, operation) {
            copies.ground.counters.hedges += 1;
            arm_hedge(ledger, copies, id);
        }
        self.read_further(ledger, copies, id)
    }

    /// Those who were asked are silent: all others are asked at once, and when they are silent too the write replaces
    /// what it knows.
    fn give_up_consultation(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let Some(reading) = &mut operation.reading else { return Next::Wait };
        let mut goes_on = !reading.get.has_answered(operation.me);
        if !goes_on && !std::mem::replace(&mut reading.asked_all, true) {
            // As many as there are owners: fallbacks answer for those who cannot.
            for _ in 0..operation.owners.count() {
                goes_on |= ask_one(copies, operation);
            }
        }
        if !goes_on {
            return gathered(copies, operation);
        }
        bound_consultation(ledger, copies, id);
        self.read_further(ledger, copies, id)
    }

    /// Fetches the values that the merge of an operation's answers lacks.
    fn fetch_values(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        while let Some(operation) = ledger.operation(id)
            && let Some((slot, wanted)) = operation.reading.as_mut().and_then(|reading| reading.get.next_fetch())
        {
            let peer = operation.owners.peer(slot);
            if !copies.ground.peers.is_up(peer) {
                return self.copy_read(ledger, copies, id, slot, Replied::Unknown);
            }
            copies.ground.counters.values_fetched += wanted.len() as u64;
            let request = ReadRequest { address: operation.address.clone(), wanted };
            let header = operation.question(copies, Kind::Read);
            operation.send(copies, peer, Frame::of(header, &request));
            let after = copies.ground.peers.hedge_after(copies.now.instant, [peer].into_iter());
            ledger.operations.arm(copies.now.instant.after(after), id, Timer::Hedge);
        }
        Next::Wait
    }

    /// Values are late: who else has them is asked as well.
    fn fetch_again(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        if let Some(reading) = ledger.operation(id).and_then(|operation| operation.reading.as_mut()) {
            reading.get.give_up_waiting();
        }
        let before = copies.ground.counters.values_fetched;
        let next = self.fetch_values(ledger, copies, id);
        // Nobody else who answered has them: one more replica is asked, for all of the item.
        if copies.ground.counters.values_fetched == before
            && ledger.operation(id).is_some_and(|operation| ask_one(copies, operation))
        {
            copies.ground.counters.hedges += 1;
            arm_hedge(ledger, copies, id);
        }
        next
    }

    /// A replica sent values that were asked for.
    fn values_fetched(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        id: u64,
        slot: Slot,
        part: &Siblings,
    ) -> Next {
        let reads = |operation: &mut Operation| operation.writing.is_none() && operation.reading.is_some();
        if !ledger.operation(id).is_some_and(reads) || !ledger.take_copy(copies, id, part.record_bytes()) {
            return Next::Wait;
        }
        if let Some(reading) = ledger.operation(id).and_then(|operation| operation.reading.as_mut()) {
            reading.get.add_values(slot, part);
        }
        self.read_further(ledger, copies, id)
    }

    /// Looks at this node's copy once more before a client is told what was read.
    fn begin_to_judge(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        if let Some(reading) = &mut operation.reading {
            reading.judges = true;
        }
        match self.look_for(copies, operation, Look::Judge(id)) {
            Looked::Now(copy) => return self.judge(ledger, copies, id, copy),
            Looked::Later => {}
            // The client asks again; without a look at the copy something deleted might be shown.
            Looked::Full => ledger.refuse(copies, id, &overloaded()),
        }
        Next::Wait
    }

    /// This node's copy, and its clock at the same moment, tell what of a read is obsolete (rule 8). The copy itself
    /// may have changed since the read heard of it, and what it has now belongs to the answer: of what is replaced here
    /// another copy may have told what it was before.
    pub(super) fn judge(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64, copy: LocalCopy) -> Next {
        if let Some(failure) = cannot_judge(copies, &copy) {
            ledger.refuse(copies, id, &failure);
            return Next::Wait;
        }
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let changed = retire_obsolete(copies, operation, copy);
        match changed {
            Some(item) if !copies.is_safe(&operation.key, Ticket::Request(self.shows.next())) => {
                self.shows.keep(Show::Judged(id, item));
                Next::Wait
            }
            changed => self.judged(ledger, copies, id, changed),
        }
    }

    /// What a read heard is judged, and this node's copy may be shown as it is now.
    fn judged(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64, copy: Option<Siblings>) -> Next {
        let Some(operation) = ledger.operation(id) else { return Next::Wait };
        let Some(reading) = &mut operation.reading else { return Next::Wait };
        reading.judges = false;
        // That of an owner in doubt is not shown at all.
        if let Some(copy) = copy.filter(|_| !copies.held.unverified.contains_key(&operation.partition)) {
            reading.get.renew(operation.me, copy);
        }
        self.read_further(ledger, copies, id)
    }

    /// Tells a client what was read, or stores the merge of differing answers first (rule 9).
    fn answer(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = ledger.operations.get_mut(id) else { return };
        let (Request::Get { w, .. }, Some(reading)) = (&operation.request, &operation.reading) else { return };
        ledger.measures.quorum_met(Verb::Get, copies.now.instant.since(operation.asked_at));
        let holders = match reading.get.response() {
            GetResponse::Reply => return ledger.finish_get(copies, id),
            GetResponse::Fail { .. } => return ledger.fail(copies, id),
            GetResponse::Store { .. } if operation.strictness == Strictness::Sloppy => {
                self.repair_stale(copies, operation, reading);
                return ledger.finish_get(copies, id);
            }
            GetResponse::Store { holders } => holders,
        };
        copies.ground.counters.write_backs += 1;
        let quorums = copies.ground.quorums(&operation.owners, *w, Broken::StoreMergeOnOldCrewOnly);
        let mut writing = Put::joint(quorums, Strictness::Strict);
        // A merge of what was read is stored on owners only: hints of it would say nothing that their home lacks for
        // long.
        operation.owners.slots().for_each(|slot| writing.exhaust_stand_ins(slot));
        operation.writing = Some(writing);
        let (me, merged) = (operation.me, reading.get.merged().clone());
        ledger.replicate(copies, id, &merged, &holders);
        if !holders.contains(&me) {
            self.store_merged(ledger, copies, id);
        }
        ledger.write_further(copies, id);
    }

    /// Stores in this node's copy as well what an operation sends to the other owners.
    pub(super) fn store_merged(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = ledger.operation(id) else { return };
        match self.look_for(copies, operation, Look::StoreMerged(id)) {
            Looked::Now(copy) => ledger.store_merged(copies, id, copy),
            Looked::Later => {}
            Looked::Full => {
                let me = operation.me;
                ledger.copy_unknown(copies, id, me);
            }
        }
    }

    /// Read repair: the merge goes to the replicas that answered with less, while the client has its answer already.
    fn repair_stale(&mut self, copies: &mut Copies<'_>, operation: &Operation, reading: &Reading) {
        let GetFinal::Repair(stale) = reading.get.final_action() else { return };
        let (partition, key, address) = (operation.partition, &operation.key, &operation.address);
        let item = reading.get.merged();
        // Number 0: nobody waits for the answer.
        let correlation = Correlation::errand(0);
        let header = Header { correlation, ..operation.question(copies, Kind::Merge) };
        let bytes = MergeRequest::frame_of(header, address, item);
        let record = bytes.slice(bytes.len() - item.record_bytes()..);
        for slot in stale {
            copies.ground.counters.read_repairs += 1;
            if slot != operation.me {
                let peer = operation.owners.peer(slot);
                copies.ground.said.push(Output::Send { peer, partition, correlation, bytes: bytes.clone() });
                continue;
            }
            let held = Held::new(item.clone(), record.clone());
            match copies.look((partition, key, address), Ticket::Request(self.looks.next())) {
                Looked::Now(copy) => copies.repair(address, partition, key, held, copy),
                Looked::Later => self.looks.keep(Look::Repair { address: address.clone(), held }),
                Looked::Full => copies.ground.counters.answers_ignored += 1,
            }
        }
    }
}

/// Whether what was read has all that the context of a write has seen.
fn knows_context(operation: &Operation, reading: &Reading) -> bool {
    matches!(&operation.request, Request::Put(work) if reading.get.merged().knows_all(&work.context))
}

/// What a write wanted to know first is known.
fn gathered(copies: &mut Copies<'_>, operation: &mut Operation) -> Next {
    let (Some(mut reading), Request::Put(work)) = (operation.reading.take(), &mut operation.request) else {
        return Next::Wait;
    };
    let mut merged = readable(&reading, operation.me);
    let is_unread = reading.purpose == Purpose::Replace && reading.get.enough() != Enough::Met;
    copies.ground.counters.unread_replaces += u64::from(is_unread && work.gathered.is_none());
    work.consulted = std::mem::take(&mut reading.known);
    if let Some(before) = work.gathered.take() {
        // They were asked again about the write alone: what raced with it is not replaced for that.
        merged.join(&before, copies.ground.first_policy(operation.address.table()));
        work.consulted.retain(|_| reading.is_slow);
        work.consulted.iter_mut().for_each(|known| known.join(&before.context()));
    } else if reading.purpose == Purpose::Replace {
        // One that says what it has seen replaces that, and wanted to know only whether it was made before.
        if work.request.want.reads_first() {
            work.context = Context::of(&merged);
        }
    }
    work.uses = reading.uses_within(&merged);
    work.gathered = Some(merged);
    // Who said what it keeps may be asked to keep the write.
    operation.stand_ins.clear();
    Next::Write(operation.id)
}
