//! The machines of a shard, and the only place where one of them meets another: frames, copies that were read, what is
//! safe now, and notes are given to the one that they are for.
//!
//! ```text
//!   frame with a correlation, or a kind ---+
//!   ticket with a copy, or with "safe" ----+--> its machine --> notes --> the machine that is concerned
//!   time, a peer that comes or goes -------+--> each machine in turn
//! ```
//!
//! No machine knows another. All of them stand on the same [`Copies`], which knows none of them.

use bytes::Bytes;
use quorate_protocol::replica::{HintPage, ItemKey, ItemPage, ReadError, ReadId};
use quorate_protocol::types::{Instant, PartitionId, Strictness};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind};

use crate::anti_entropy::Exchanges;
use crate::env::{Correlation, Ground, Source, Ticket};
use crate::expiry::Sweeping;
use crate::handoff::Handoff;
use crate::local::{Copies, Holdings, LocalCopy, Note, Waiter};
use crate::orphan_hints::Adoption;
use crate::reaping::{Confirms, Reaping};
use crate::rebalance::Moving;
use crate::repair;
use crate::replica::{Comparing, Merging, Scans, Serving};
use crate::requests::{Ranges, Renewal, Requests, Verb};
use crate::transfer::Filling;

/// The machines.
#[derive(Debug)]
pub(crate) struct Machines {
    pub(crate) requests: Requests,
    pub(crate) ranges: Ranges,
    serving: Serving,
    merging: Merging,
    pub(crate) scans: Scans,
    comparing: Comparing,
    pub(crate) exchanges: Exchanges,
    filling: Filling,
    pub(crate) reaping: Reaping,
    confirms: Confirms,
    pub(crate) sweeping: Sweeping,
    handoff: Handoff,
    adoption: Adoption,
    pub(crate) moving: Moving,
}

impl Machines {
    pub(crate) fn new(ground: &mut Ground, held: &mut Holdings) -> Self {
        Self {
            requests: Requests::new(ground.config.shards),
            ranges: Ranges::default(),
            serving: Serving::default(),
            merging: Merging::default(),
            scans: Scans::default(),
            comparing: Comparing::default(),
            exchanges: Exchanges::plan(ground, held),
            filling: Filling::default(),
            reaping: Reaping::default(),
            confirms: Confirms::default(),
            sweeping: Sweeping::default(),
            handoff: Handoff::default(),
            adoption: Adoption::default(),
            moving: Moving::default(),
        }
    }

    /// Tells each machine what others have to tell it.
    pub(crate) fn take_notes(&mut self, copies: &mut Copies<'_>) {
        self.requests.stand_in_for_owners(copies);
        while !copies.held.notes.is_empty() {
            for note in std::mem::take(&mut copies.held.notes) {
                self.take_note(copies, note);
            }
            self.requests.stand_in_for_owners(copies);
        }
    }

    fn take_note(&mut self, copies: &mut Copies<'_>, note: Note) {
        match note {
            Note::Disturbed(pair) => self.exchanges.disturb(copies.now, pair),
            Note::Elsewhere { source, frame, partition } => {
                let correlation = frame.header.correlation;
                let begun = self.requests.begin_relay(copies, source, frame, (partition, Strictness::Strict));
                if let Err(failure) = begun {
                    copies.ground.reply_failure(source, correlation, &failure);
                }
            }
            Note::Moved(partition) => {
                self.exchanges.handle_moved(copies, partition);
                self.filling.handle_moved(copies.now.instant, partition);
                self.reaping.handle_moved(copies, partition);
                self.begin_again(copies, partition);
            }
            Note::Again(partition) => self.begin_again(copies, partition),
            Note::Agreed { pair, outcome, with_doubtful } => {
                // What this node has and others call obsolete is looked at before anybody believes it again.
                if !self.reaping.has_refused(copies.held, pair.partition) {
                    self.exchanges.believe(copies, pair, outcome, with_doubtful);
                }
            }
        }
    }

    /// Requests of a partition are asked under its present name.
    fn begin_again(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        Renewal(&mut self.requests).begin_again(copies, partition);
        self.ranges.begin_again(copies, partition);
        self.scans.begin_again(copies, partition);
    }

    /// Takes a frame in which somebody asks something of this node.
    pub(crate) fn handle_request(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) {
        let header = frame.header;
        let outcome = match copies.ground.refuse_expired(copies.now, source, &header) {
            Ok(()) => self.accept(copies, source, frame),
            Err(failure) => {
                self.requests.ledger.slow.note_expired(copies, source, &frame, failure.code);
                Err(failure)
            }
        };
        if let Err(failure) = outcome {
            if let Some(verb) = Kind::from_u8(header.kind).and_then(Verb::of) {
                self.requests.ledger.measures.failed(verb, failure.code);
            }
            copies.ground.reply_failure(source, header.correlation, &failure);
        }
    }

    fn accept(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        match frame.kind() {
            Some(Kind::Ping) => {
                let pong = copies.ground.answer(Kind::Pong, frame.header.correlation);
                copies.ground.reply(source, Frame::new(pong, Bytes::new()).to_bytes());
                Ok(())
            }
            Some(Kind::Get) => self.requests.accept_get(copies, source, frame),
            Some(Kind::Put) => self.requests.accept_put(copies, source, frame),
            Some(Kind::Range) => self.ranges.accept(copies, source, frame),
            Some(Kind::Stretch) => self.ranges.accept_stretch(copies, source, frame),
            Some(Kind::Scan) => self.scans.accept(copies, source, frame),
            Some(Kind::Inspect) => self.serving.accept_inspect(copies, source, frame),
            Some(Kind::Read) => self.serving.accept_read(copies, source, frame),
            Some(Kind::Consult) => self.serving.accept_consult(copies, source, frame),
            Some(Kind::Merge | Kind::Repeat) => self.merging.accept_merge(copies, source, frame),
            Some(Kind::Hint) => self.merging.accept_hint(copies, source, frame),
            Some(Kind::Compare) => Comparing::accept_compare(copies, source, frame),
            Some(Kind::Keys) => self.comparing.accept_keys(copies, source, frame),
            Some(Kind::Page) => self.comparing.accept_page(copies, source, frame),
            Some(Kind::Settle) => Comparing::accept_settle(copies, source, frame),
            Some(Kind::Confirm) => self.confirms.accept_confirm(copies, source, frame),
            Some(Kind::Reap) => self.confirms.accept_reap(copies, source, frame),
            Some(Kind::Hold) => self.moving.accept_hold(copies, source, frame),
            Some(Kind::Log) => Moving::accept_log(copies, source, frame),
            _ => Err(Failure::new(
                FailureCode::Unsupported,
                format!("a frame of kind {} is no request to a shard", frame.header.kind),
            )),
        }
    }

    /// Takes a peer's answer to something that this shard asked.
    pub(crate) fn handle_answer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, frame: Frame) {
        copies.ground.peers.heard(peer, copies.now.instant);
        if frame.kind() == Some(Kind::Held) {
            self.moving.handle_held(copies, peer, &frame);
        }
        match Correlation::of(frame.header.correlation) {
            Correlation::Operation(_) | Correlation::Relay(_) => self.requests.handle_answer(copies, peer, frame),
            Correlation::Range(number) => self.ranges.handle_answer(copies, peer, number, Some(&frame)),
            Correlation::Scan(number) => self.scans.handle_answer(copies.ground, peer, number, Some(&frame)),
            Correlation::Question(question) => self.handle_question(copies, peer, question, Some(&frame)),
            Correlation::Errand(errand) => self.handoff.handle_answer(copies, peer, errand, &frame),
        }
    }

    /// A frame to a peer could not be handed over: unknown, at once.
    pub(crate) fn handle_send_failed(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, correlation: u64) {
        match Correlation::of(correlation) {
            Correlation::Operation(id) | Correlation::Relay(id) => self.requests.handle_failure(copies, peer, id),
            Correlation::Range(number) => self.ranges.handle_answer(copies, peer, number, None),
            Correlation::Scan(number) => self.scans.handle_answer(copies.ground, peer, number, None),
            Correlation::Question(question) => self.handle_question(copies, peer, question, None),
            Correlation::Errand(_) => Handoff::handle_failure(copies, peer),
        }
    }

    /// Another owner said what was asked of it in the background, or cannot be asked.
    fn handle_question(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, question: u64, frame: Option<&Frame>) {
        if copies.held.damages.has_asked(question) {
            repair::handle_answer(copies, peer, question, frame);
        } else if self.reaping.has_asked(question) {
            self.reaping.handle_answer(copies, peer, question, frame);
        } else if self.moving.has_asked(question) {
            self.moving.handle_log(copies, question, frame);
        } else if self.filling.has_asked(question) {
            self.filling.handle_answer(copies, question, frame);
        } else {
            self.exchanges.handle_answer(copies, question, frame);
        }
    }

    /// A peer can be reached again, or not any more.
    pub(crate) fn handle_peer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex) {
        let up = copies.ground.peers.is_up(peer);
        Handoff::handle_peer(copies, peer, up);
        self.moving.handle_peer(copies, peer, up);
        self.exchanges.handle_peer(copies, peer, up);
        self.take_notes(copies);
        self.reaping.handle_peer(copies, peer, up);
        if !up {
            self.filling.handle_loss(copies.now.instant, peer);
            self.requests.handle_loss(copies, peer);
        }
    }

    /// When some machine wants to act.
    pub(crate) fn next_wake(&mut self, ground: &Ground, held: &Holdings) -> Option<Instant> {
        let requests = self.requests.ledger.operations.next_timer().into_iter().chain(self.ranges.next_wake());
        let hints = Handoff::next_wake(ground, held).into_iter().chain(self.adoption.next_wake(held));
        let background = self.exchanges.next_wake().into_iter().chain(self.reaping.next_wake(ground, held));
        let background = background.chain(Sweeping::next_wake(ground, held));
        let moves = self.moving.next_wake().into_iter().chain(self.filling.next_wake(held));
        let moves = moves.chain(self.comparing.next_wake());
        requests.chain(self.scans.next_wake()).chain(hints).chain(background).chain(moves).min()
    }

    /// Lets every machine do what is due.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        self.requests.handle_tick(copies);
        self.ranges.handle_tick(copies);
        self.scans.handle_tick(copies.ground, copies.now.instant);
        self.adoption.handle_tick(copies);
        self.handoff.handle_tick(copies);
        self.moving.handle_tick(copies);
        self.filling.handle_tick(copies);
        self.comparing.handle_tick(copies);
        self.take_notes(copies);
        if self.exchanges.is_due(copies.now) {
            copies.held.damages.expire(copies.now);
            self.reaping.forget_asked();
            self.exchanges.handle_tick(copies);
            self.take_notes(copies);
        }
        self.reaping.handle_tick(copies);
        self.sweeping.handle_tick(copies);
        self.take_notes(copies);
    }

    /// Takes the result of a read that was `Pending`, and lets everything that waited for it go on, in order.
    pub(crate) fn handle_read(
        &mut self,
        copies: &mut Copies<'_>,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
    ) {
        let Some(mut late) = copies.finish_read(id, result) else { return };
        for ticket in std::mem::take(&mut late.tickets) {
            if let Some(copy) = copies.renew(&late, ticket) {
                self.handle_copy(copies, (late.partition, &late.key), ticket, copy);
                self.take_notes(copies);
            }
        }
    }

    /// Gives a copy that was read late to the one who asked for it.
    fn handle_copy(&mut self, copies: &mut Copies<'_>, at: (PartitionId, &ItemKey), ticket: Ticket, copy: LocalCopy) {
        match ticket {
            Ticket::Operation(_) | Ticket::Moving(_) => {}
            Ticket::Request(number) => self.requests.handle_copy(copies, at, number, copy),
            Ticket::RequestHint(number) => self.requests.handle_hint(copies, number, copy),
            Ticket::Serving(number) => self.serving.handle_copy(copies, at, number, copy),
            Ticket::Merging(number) => self.merging.handle_copy(copies, at, number, copy),
            Ticket::ServingHint(number) => self.serving.handle_hint(copies, number, copy),
            Ticket::Exchange(number) => self.exchanges.handle_copy(copies, at, number, copy),
            Ticket::Filling(number) => self.filling.handle_copy(copies, at, number, copy),
            Ticket::Reaping(number) => self.reaping.handle_copy(copies, at, number, copy),
            Ticket::Confirming(number) => self.confirms.handle_copy(copies, at, number, copy),
            Ticket::Adoption(number) => self.adoption.handle_copy(copies, at, number, copy),
            Ticket::Sweeping => Sweeping::handle_copy(copies, at, copy),
            Ticket::Restoring => repair::handle_copy(copies, at.1, &copy),
        }
    }

    /// Lets those go on who waited until something is committed, or fsynced.
    pub(crate) fn release(&mut self, copies: &mut Copies<'_>, waiters: Vec<Waiter>) {
        for waiter in waiters {
            match waiter {
                Waiter::Ticket(Ticket::Operation(id)) => self.requests.ledger.local_copy_stored(copies, id),
                Waiter::Ticket(Ticket::Request(number)) => self.requests.handle_safe(copies, number),
                Waiter::Ticket(Ticket::Reaping(round)) => self.reaping.handle_safe(copies, round),
                Waiter::Ticket(Ticket::Moving(number)) => self.moving.handle_safe(copies, number),
                // Nobody else waits for that.
                Waiter::Ticket(_) => {}
                Waiter::Frame(output) => copies.ground.said.push(output),
                Waiter::Compared(pair, name) => {
                    copies.compared(pair);
                    self.moving.handle_compared(copies, pair, name);
                }
            }
            self.take_notes(copies);
        }
    }

    /// Gives a page of hints to the one who asked for it.
    pub(crate) fn handle_hints(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        match self.adoption.awaits_page(id) {
            true => self.adoption.handle_page(copies, page),
            false => self.handoff.handle_page(copies, id, page),
        }
    }

    /// Gives a page of items to the one who asked for it.
    pub(crate) fn handle_items(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.reaping.scan.awaits_page(id) {
            self.reaping.scan.handle_page(copies, page.ok());
        } else if self.comparing.awaits_page(id) {
            self.comparing.handle_page(copies, id, page);
        } else {
            self.exchanges.handle_page(copies, id, page);
        }
    }
}
