//! Requests of clients: what this node coordinates, and what it passes on.
//!
//! ```text
//!   accept -> place -> begin -> ask replicas (`asking`) and hear them (`reading`) -> write (`writing`)
//!                                   -> send copies and count them (`ledger`) -> tell the client (`telling`)
//!                  -> another node's -> `relaying`, and when none of its owners is there, as above, standing in
//! ```
//!
//! What comes in here is handed down; nothing below calls up. A read says when it is the write's turn, and a relayed
//! request that no owner takes is left in `unowned`: both go on here. Ranges are a machine of their own (`ranging`).

mod fallback;
mod fanout;
mod forward;
mod idempotency;
mod in_flight;
mod lww;
mod obsolete;
mod operation;
mod overwrite;
mod range;
mod read;
mod replicate;
mod reply;
mod restart;
mod slow_log;
mod stats;
mod timers;
mod timings;
mod validate;
mod write;

#[cfg(test)]
pub(super) use in_flight::OPERATIONS_MAX;
#[cfg(test)]
pub(super) use in_flight::Operations;
pub(super) use range::Ranges;
pub(super) use restart::Renewal;
pub use slow_log::{SlowPeer, SlowRequest};
pub use stats::{Measures, PEERS_MAX, TABLES_MAX, TableMeasures, Verb, VerbMeasures};

use quorate_protocol::membership::WallBounds;
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ConflictPolicy, PartitionId, Strictness};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Frame, GetRequest, Header, Kind, PutRequest};

use self::forward::{Relaying, relay_timed_out};
use self::idempotency::recognise_retry;
use self::in_flight::is_relay;
use self::lww::wrong_clock;
use self::operation::{Look, Operation, Purpose, PutWork, Relay, Request, Role};
use self::overwrite::{bound_consultation, is_overtaken};
use self::read::{Next, Reads};
use self::replicate::Ledger;
use self::timers::Timer;
use self::validate::check_table;
use self::write::{check_put, knows_all, with_gathered, write};
use crate::env::{Broken, Destination, Source, refusal};
use crate::local::{Copies, LocalCopy, Looked, overloaded};

/// What the coordination of requests keeps between two inputs.
#[derive(Debug)]
pub(crate) struct Requests {
    pub(crate) ledger: Ledger,
    reads: Reads,
    relaying: Relaying,
    /// Where this node's wall clock has to be.
    pub(crate) walls: WallBounds,
}

impl Requests {
    /// Nothing under way, in one of so many shards.
    pub(crate) fn new(shards: u16) -> Self {
        let (reads, relaying) = (Reads::default(), Relaying::default());
        Self { ledger: Ledger::new(shards), reads, relaying, walls: WallBounds::NONE }
    }

    pub(crate) fn accept_get(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let body = frame.body.clone();
        let request = GetRequest::decode(body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place(source, &request.address, frame)? {
            Destination::Here(partition, _, header) if copies.ground.yields(partition) => {
                self.begin_relay(copies, source, Frame::new(header, body), (partition, request.strictness))
            }
            Destination::Here(partition, _, header) if copies.reads_elsewhere(partition, &header) => {
                let (frame, place) = (Frame::new(header, body), (partition, request.strictness));
                self.relaying.read_elsewhere(&mut self.ledger, copies, source, frame, place)
            }
            Destination::Here(partition, hash, header) => {
                self.begin_get(copies, source, header, request, (partition, Role::Owner), hash)
            }
            Destination::OtherNode(partition, frame) => {
                self.begin_relay(copies, source, frame, (partition, request.strictness))
            }
            Destination::Done => Ok(()),
        }
    }

    pub(crate) fn accept_put(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let body = frame.body.clone();
        let request = PutRequest::decode(body.clone()).map_err(|error| refusal(&error))?;
        check_table(&request.address, &frame.header)?;
        match copies.ground.place(source, &request.address, frame)? {
            Destination::Here(partition, _, header) if copies.ground.yields(partition) => {
                self.begin_relay(copies, source, Frame::new(header, body), (partition, request.strictness))
            }
            Destination::Here(partition, hash, header) => {
                self.begin_put(copies, source, header, request, (partition, Role::Owner), hash)
            }
            Destination::OtherNode(partition, frame) => {
                self.begin_relay(copies, source, frame, (partition, request.strictness))
            }
            Destination::Done => Ok(()),
        }
    }

    fn begin_get(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        header: Header,
        request: GetRequest,
        place: (PartitionId, Role),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        let quorum = copies.ground.quorum(request.r, 0)?;
        let wanted = Request::Get { r: quorum.r(), w: quorum.w(), expiries: header.reads_expiries() };
        let GetRequest { address, strictness, .. } = request;
        let operation = Operation::new(copies.ground, source, header, address, place, hash, strictness, wanted);
        let id = self.ledger.begin(copies, operation)?;
        copies.ground.counters.gets += 1;
        copies.ground.peers.earn_hedge();
        let next = self.reads.read_replicas(&mut self.ledger, copies, id, quorum.r(), Purpose::Answer);
        self.go_on(copies, next);
        Ok(())
    }

    fn begin_put(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        header: Header,
        request: PutRequest,
        place: (PartitionId, Role),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        if !request.want.is_delete() {
            copies.check_room_for_new("new values")?;
        }
        let quorum = copies.ground.quorum(0, request.w)?;
        let context = check_put(copies, &request)?;
        let (address, strictness) = (request.address.clone(), request.strictness);
        let work = PutWork {
            request,
            sent: context.clone(),
            context,
            r: quorum.r(),
            w: quorum.w(),
            gathered: None,
            uses: Vec::new(),
            consulted: Vec::new(),
            forwarded: header.forwarded(),
            minted: None,
        };
        let work = Request::Put(Box::new(work));
        let operation = Operation::new(copies.ground, source, header, address, place, hash, strictness, work);
        let id = self.ledger.begin(copies, operation)?;
        copies.ground.counters.puts += 1;
        self.take_up_put(copies, id);
        Ok(())
    }

    /// Begins a write: asks those who know what it replaces, where that matters, and looks at this node's copy.
    fn take_up_put(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Some(operation) = self.ledger.operation(id) else { return };
        let Request::Put(work) = &operation.request else { return };
        // Where the last write wins, a first attempt that comes late would be the last one, and take with it what its
        // client wrote since, unless those are asked who know it.
        let policy = copies.ground.view.policy(operation.address.table());
        let reads_first = work.request.want.reads_first() || policy == ConflictPolicy::LastWriterWins;
        let r = if copies.ground.breaks(Broken::ReplaceOwnCopy) { 1 } else { work.r };
        if let Some(wrong) = wrong_clock(copies, self.walls, policy) {
            self.relaying.coordinate_elsewhere(&mut self.ledger, copies, id, &wrong);
        } else if reads_first {
            let next = self.reads.read_replicas(&mut self.ledger, copies, id, r, Purpose::Replace);
            bound_consultation(&mut self.ledger, copies, id);
            self.go_on(copies, next);
        } else {
            self.go_on(copies, Next::Write(id));
        }
    }

    /// Looks at this node's copy for a write whose turn it is.
    fn go_on(&mut self, copies: &mut Copies<'_>, next: Next) {
        let Next::Write(id) = next else { return };
        let Some(operation) = self.ledger.operation(id) else { return };
        let is_enough = |state: &Partition, ours: &Siblings| operation.writes_over_head(state, ours);
        if let Some(head) = copies.look_at_head((operation.partition, &operation.key), is_enough) {
            return self.coordinate(copies, id, Ok(Some(head)));
        }
        match self.reads.look_for(copies, operation, Look::Coordinate(id)) {
            Looked::Now(copy) => self.coordinate(copies, id, copy),
            Looked::Later => {}
            Looked::Full => self.ledger.refuse(copies, id, &overloaded()),
        }
    }

    /// This node's copy is at hand: write over it what the client wants.
    fn coordinate(&mut self, copies: &mut Copies<'_>, id: u64, copy: LocalCopy) {
        let ledger = &mut self.ledger;
        let before = match copy {
            Ok(held) => held,
            Err(unreadable) => {
                return self.relaying.coordinate_elsewhere(ledger, copies, id, &unreadable.to_string());
            }
        };
        let Some(operation) = ledger.operation(id) else { return };
        // The disk may have taken longer than the client waits.
        if operation.deadline <= copies.now.instant {
            return ledger.fail(copies, id);
        }
        operation.milestones.own_copy_read(copies.now);
        let item = with_gathered(copies, operation, before.as_ref());
        if recognise_retry(ledger, copies, id, before.as_ref(), &item) {
            return;
        }
        let Some(operation) = ledger.operation(id) else { return };
        let Request::Put(work) = &mut operation.request else { return };
        let clock = copies.state_for(operation.partition, &operation.key).map(Partition::clock);
        if work.gathered.is_none() && !knows_all(clock, &item, &work.context) {
            copies.ground.counters.fetches += 1;
            let next = self.reads.read_replicas(ledger, copies, id, u8::MAX, Purpose::Fetch);
            return self.go_on(copies, next);
        }
        let policy = copies.ground.view.policy(operation.address.table());
        if is_overtaken(work, &item, policy) && !copies.ground.breaks(Broken::ConsultOnce) {
            work.consulted.clear();
            work.gathered = Some(item);
            // Under another name, so that no late answer to the first question passes for one to the second.
            let id = ledger.operations.rename(id).expect("the operation was just seen");
            return self.take_up_put(copies, id);
        }
        if let Some(wrong) = wrong_clock(copies, self.walls, policy) {
            return self.relaying.coordinate_elsewhere(ledger, copies, id, &wrong);
        }
        match write(ledger, copies, id, before.as_ref(), item) {
            Ok(()) => ledger.write_further(copies, id),
            Err(failure) => ledger.refuse(copies, id, &failure),
        }
    }

    /// Passes a client's request on to an owner of its partition.
    pub(crate) fn begin_relay(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        place: (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        self.relaying.begin_relay(&mut self.ledger, copies, source, frame, place)
    }

    /// Stands in where no owner took what was relayed.
    pub(crate) fn stand_in_for_owners(&mut self, copies: &mut Copies<'_>) {
        while let Some(relay) = self.relaying.unowned.pop() {
            self.begin_standing_in(copies, &relay);
        }
    }

    /// No owner of a relayed request's partition answers: this node coordinates it, if the request allows (rule 2).
    fn begin_standing_in(&mut self, copies: &mut Copies<'_>, relay: &Relay) {
        let header = relay.header(relay.correlation, copies.now, copies.ground.view.layout.id());
        let (source, partition, body) = (relay.source, relay.partition, relay.body.clone());
        // What is left of its time counts from here.
        let source = Source { arrived: copies.now.instant, ..source };
        // It may own the partition itself by now.
        let place = (partition, if copies.ground.owns(partition) { Role::Owner } else { Role::StandIn });
        let seed = copies.ground.view.layout.parameters().hash_seed;
        let begun: Result<(), Failure> = match relay.kind {
            Kind::Get => GetRequest::decode(body).map_err(|error| refusal(&error)).and_then(|request| {
                let hash = KeyHash::of(&request.address, seed);
                self.begin_get(copies, source, header, request, place, hash)
            }),
            _ => PutRequest::decode(body).map_err(|error| refusal(&error)).and_then(|request| {
                let hash = KeyHash::of(&request.address, seed);
                self.begin_put(copies, source, header, request, place, hash)
            }),
        };
        match begun {
            Ok(()) => copies.ground.counters.stood_in += 1,
            Err(failure) => self.ledger.disappoint(copies, relay.verb(), source, relay.correlation, &failure),
        }
    }

    /// A peer answered what it was asked for an operation, or passed on to it.
    pub(crate) fn handle_answer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, frame: Frame) {
        let ledger = &mut self.ledger;
        if is_relay(frame.header.correlation) {
            return self.relaying.relay_answered(ledger, copies, frame);
        }
        let next = match frame.kind() {
            Some(Kind::ReadReply) => self.reads.read_answered(ledger, copies, peer, frame),
            Some(Kind::Consulted) => self.reads.consulted(ledger, copies, peer, &frame),
            Some(Kind::MergeReply) => return ledger.merges_answered(copies, peer, frame),
            Some(Kind::HintReply) => return ledger.hint_answered(copies, peer, &frame),
            Some(Kind::Error) if ledger.repeat_plainly(copies, peer, &frame) => return,
            Some(Kind::Error) => self.reads.error_answered(ledger, copies, peer, frame.header.correlation),
            // It knows other owners. When both know the same the request begins again.
            Some(Kind::Held) => return,
            // An answer of another kind is a confused peer's: as good as none, and the deadline sees to it.
            _ => {
                copies.ground.counters.answers_ignored += 1;
                return;
            }
        };
        self.go_on(copies, next);
    }

    /// A peer cannot be asked, or not any more: unknown. What was passed on to it goes to the next owner.
    pub(crate) fn handle_failure(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, id: u64) {
        if is_relay(id) {
            return self.relaying.relay_next(&mut self.ledger, copies, id);
        }
        let next = self.reads.error_answered(&mut self.ledger, copies, peer, id);
        self.go_on(copies, next);
    }

    /// A peer cannot be reached any more: what it was asked is unknown, and what it confirmed may be gone.
    pub(crate) fn handle_loss(&mut self, copies: &mut Copies<'_>, peer: PeerIndex) {
        for id in self.ledger.operations.correlations() {
            self.ledger.take_copies_back(copies, id, peer);
            self.handle_failure(copies, peer, id);
            self.stand_in_for_owners(copies);
        }
        for id in self.ledger.operations.relays_to(peer) {
            self.handle_failure(copies, peer, id);
            self.stand_in_for_owners(copies);
        }
    }

    /// Lets the timers that are due act. One that was armed for something that is over is ignored.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        while let Some((id, timer)) = self.ledger.operations.pop_due(copies.now.instant) {
            let ledger = &mut self.ledger;
            match (timer, is_relay(id)) {
                (Timer::Deadline, false) => ledger.deadline_passed(copies, id),
                (Timer::Deadline, true) => relay_timed_out(ledger, copies, id),
                (Timer::Hedge, _) => {
                    let next = self.reads.hedge(ledger, copies, id);
                    self.go_on(copies, next);
                }
                (Timer::Silence, false) => ledger.silence(copies, id),
                (Timer::Silence, true) => self.relaying.relay_silent(ledger, copies, id),
            }
            self.stand_in_for_owners(copies);
        }
    }

    /// This node's copy was read later than an operation asked for it.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        let next = match self.reads.looks.take(number) {
            Some(Look::Answer(id)) => self.reads.local_copy_read(&mut self.ledger, copies, id, copy),
            Some(Look::Judge(id)) => self.reads.judge(&mut self.ledger, copies, id, copy),
            Some(Look::Coordinate(id)) => return self.coordinate(copies, id, copy),
            Some(Look::StoreMerged(id)) => return self.ledger.store_merged(copies, id, copy),
            Some(Look::Repair { address, held }) => return copies.repair(&address, partition, key, held, copy),
            None => return,
        };
        self.go_on(copies, next);
    }

    /// One of the hints that are read together was read.
    pub(crate) fn handle_hint(&mut self, copies: &mut Copies<'_>, number: u64, copy: LocalCopy) {
        let next = self.reads.handle_hint(&mut self.ledger, copies, number, copy);
        self.go_on(copies, next);
    }

    /// What an operation's read shows is safe.
    pub(crate) fn handle_safe(&mut self, copies: &mut Copies<'_>, number: u64) {
        let next = self.reads.handle_safe(&mut self.ledger, copies, number);
        self.go_on(copies, next);
    }
}
