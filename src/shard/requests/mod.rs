//! Requests of clients: what this node coordinates, and what it passes on.
//!
//! ```text
//!   accept -> place -> begin -> ask replicas (`asking`) and hear them (`reading`) -> write (`writing`)
//!                                   -> send copies and count them (`replicator`) -> tell the client (`telling`)
//!                  -> another node's -> `forwarder`, and when none of its owners is there, as above, standing in
//! ```
//!
//! What comes in here is handed down; nothing below calls up. A read says when it is the write's turn, and a relayed
//! request that no owner takes is left in `undelivered`: both go on here. Ranges are a machine of their own (`ranging`).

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
pub(super) use in_flight::InFlightRequests;
#[cfg(test)]
pub(super) use in_flight::OPERATIONS_MAX;
pub(super) use range::RangeCoordinator;
pub(super) use restart::RequestRestarter;
pub use slow_log::{PeerTiming, SlowRequest};
pub use stats::{PEERS_MAX, RequestStats, TABLES_MAX, TableRequestStats, Verb, VerbStats};

use quorate_protocol::membership::ClockBounds;
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ConflictPolicy, PartitionId, Strictness};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Frame, GetRequest, Header, Kind, PutRequest};

use self::forward::{Forwarder, on_forward_deadline};
use self::idempotency::try_handle_retry;
use self::in_flight::is_forward_id;
use self::lww::clock_skew_error;
use self::operation::{
    ClientRequest, CoordinatorRole, ForwardedRequest, LocalReadPurpose, Operation, PutState, ReadPurpose,
};
use self::overwrite::{is_pre_read_stale, set_pre_read_deadline};
use self::read::{NextStep, ReadCoordinator};
use self::replicate::Replicator;
use self::timers::TimerKind;
use self::validate::validate_table;
use self::write::{apply_write, covers_context, merge_remote_item, validate_put};
use crate::env::{Destination, InjectedBug, Source, decode_failure};
use crate::local::{LocalCopy, LocalRead, ShardContext, latch_full_failure};

/// What the coordination of requests keeps between two inputs.
#[derive(Debug)]
pub(crate) struct RequestCoordinator {
    pub(crate) replicator: Replicator,
    reads: ReadCoordinator,
    forwarder: Forwarder,
    /// Where this node's wall clock has to be.
    pub(crate) clock_bounds: ClockBounds,
}

impl RequestCoordinator {
    /// Nothing under way, in one of so many shards.
    pub(crate) fn new(shards: u16) -> Self {
        let (reads, forwarder) = (ReadCoordinator::default(), Forwarder::default());
        Self { replicator: Replicator::new(shards), reads, forwarder, clock_bounds: ClockBounds::NONE }
    }

    pub(crate) fn handle_get(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let body = frame.body.clone();
        let request = GetRequest::decode(body.clone()).map_err(|error| decode_failure(&error))?;
        match cx.env.route(source, &request.address, frame)? {
            Destination::Local(partition, _, header) if cx.env.should_forward(partition) => {
                self.forward(cx, source, Frame::new(header, body), (partition, request.strictness))
            }
            Destination::Local(partition, _, header) if cx.should_forward_read(partition, &header) => {
                let (frame, placement) = (Frame::new(header, body), (partition, request.strictness));
                self.forwarder.forward_read(&mut self.replicator, cx, source, frame, placement)
            }
            Destination::Local(partition, hash, header) => {
                self.start_get(cx, source, header, request, (partition, CoordinatorRole::Owner), hash)
            }
            Destination::Remote(partition, frame) => self.forward(cx, source, frame, (partition, request.strictness)),
            Destination::Handled => Ok(()),
        }
    }

    pub(crate) fn handle_put(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let body = frame.body.clone();
        let request = PutRequest::decode(body.clone()).map_err(|error| decode_failure(&error))?;
        validate_table(&request.address, &frame.header)?;
        match cx.env.route(source, &request.address, frame)? {
            Destination::Local(partition, _, header) if cx.env.should_forward(partition) => {
                self.forward(cx, source, Frame::new(header, body), (partition, request.strictness))
            }
            Destination::Local(partition, hash, header) => {
                self.start_put(cx, source, header, request, (partition, CoordinatorRole::Owner), hash)
            }
            Destination::Remote(partition, frame) => self.forward(cx, source, frame, (partition, request.strictness)),
            Destination::Handled => Ok(()),
        }
    }

    fn start_get(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: Header,
        request: GetRequest,
        placement: (PartitionId, CoordinatorRole),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        let quorum = cx.env.quorum(request.r, 0)?;
        let get = ClientRequest::Get { r: quorum.r(), w: quorum.w(), wants_expiries: header.reads_expiries() };
        let GetRequest { address, strictness, .. } = request;
        let operation = Operation::new(cx.env, source, header, address, placement, hash, strictness, get);
        let id = self.replicator.register(cx, operation)?;
        cx.env.counters.gets += 1;
        cx.env.peers.add_hedge_token();
        let next = self.reads.start_read(&mut self.replicator, cx, id, quorum.r(), ReadPurpose::ClientRead);
        self.advance(cx, next);
        Ok(())
    }

    fn start_put(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: Header,
        request: PutRequest,
        placement: (PartitionId, CoordinatorRole),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        if !request.mode.is_delete() {
            cx.check_space_for_new("new values")?;
        }
        let quorum = cx.env.quorum(0, request.w)?;
        let context = validate_put(cx, &request)?;
        let (address, strictness) = (request.address.clone(), request.strictness);
        let put = PutState {
            request,
            client_context: context.clone(),
            context,
            r: quorum.r(),
            w: quorum.w(),
            remote_item: None,
            prior_writes: Vec::new(),
            pre_read_vectors: Vec::new(),
            forwarded: header.forwarded(),
            minted: None,
        };
        let put = ClientRequest::Put(Box::new(put));
        let operation = Operation::new(cx.env, source, header, address, placement, hash, strictness, put);
        let id = self.replicator.register(cx, operation)?;
        cx.env.counters.puts += 1;
        self.prepare_put(cx, id);
        Ok(())
    }

    /// Begins a write: asks those who know what it replaces, where that matters, and looks at this node's copy.
    fn prepare_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.replicator.operation(id) else { return };
        let ClientRequest::Put(put) = &operation.request else { return };
        // Where the last write wins, a first attempt that comes late would be the last one, and take with it what its
        // client wrote since, unless those are asked who know it.
        let policy = cx.env.view.policy(operation.address.table());
        let needs_pre_read = put.request.mode.reads_first() || policy == ConflictPolicy::LastWriterWins;
        let r = if cx.env.has_bug(InjectedBug::ReplaceOwnCopy) { 1 } else { put.r };
        if let Some(reason) = clock_skew_error(cx, self.clock_bounds, policy) {
            self.forwarder.forward_write(&mut self.replicator, cx, id, &reason);
        } else if needs_pre_read {
            let next = self.reads.start_read(&mut self.replicator, cx, id, r, ReadPurpose::PreRead);
            set_pre_read_deadline(&mut self.replicator, cx, id);
            self.advance(cx, next);
        } else {
            self.advance(cx, NextStep::Write(id));
        }
    }

    /// Looks at this node's copy for a write whose turn it is.
    fn advance(&mut self, cx: &mut ShardContext<'_>, next: NextStep) {
        let NextStep::Write(id) = next else { return };
        let Some(operation) = self.replicator.operation(id) else { return };
        let header_suffices =
            |state: &Partition, local_item: &Siblings| operation.can_write_from_header(state, local_item);
        if let Some(item_header) = cx.read_cached_header((operation.partition, &operation.key), header_suffices) {
            return self.coordinate_write(cx, id, Ok(Some(item_header)));
        }
        match self.reads.read_local(cx, operation, LocalReadPurpose::Write(id)) {
            LocalRead::Ready(local) => self.coordinate_write(cx, id, local),
            LocalRead::Pending => {}
            LocalRead::QueueFull => self.replicator.reject(cx, id, &latch_full_failure()),
        }
    }

    /// This node's copy is at hand: write over it what the client wants.
    fn coordinate_write(&mut self, cx: &mut ShardContext<'_>, id: u64, local: LocalCopy) {
        let replicator = &mut self.replicator;
        let existing = match local {
            Ok(stored) => stored,
            Err(error) => {
                return self.forwarder.forward_write(replicator, cx, id, &error.to_string());
            }
        };
        let Some(operation) = replicator.operation(id) else { return };
        // The disk may have taken longer than the client waits.
        if operation.deadline <= cx.now.instant {
            return replicator.fail(cx, id);
        }
        operation.timings.record_local_read(cx.now);
        let item = merge_remote_item(cx, operation, existing.as_ref());
        if try_handle_retry(replicator, cx, id, existing.as_ref(), &item) {
            return;
        }
        let Some(operation) = replicator.operation(id) else { return };
        let ClientRequest::Put(put) = &mut operation.request else { return };
        let clock = cx.state_for(operation.partition, &operation.key).map(Partition::clock);
        if put.remote_item.is_none() && !covers_context(clock, &item, &put.context) {
            cx.env.counters.fetches += 1;
            let next = self.reads.start_read(replicator, cx, id, u8::MAX, ReadPurpose::FetchContext);
            return self.advance(cx, next);
        }
        let policy = cx.env.view.policy(operation.address.table());
        if is_pre_read_stale(put, &item, policy) && !cx.env.has_bug(InjectedBug::ConsultOnce) {
            put.pre_read_vectors.clear();
            put.remote_item = Some(item);
            // Under another name, so that no late answer to the first question passes for one to the second.
            let id = replicator.in_flight.reassign_id(id).expect("the operation was just seen");
            return self.prepare_put(cx, id);
        }
        if let Some(reason) = clock_skew_error(cx, self.clock_bounds, policy) {
            return self.forwarder.forward_write(replicator, cx, id, &reason);
        }
        match apply_write(replicator, cx, id, existing.as_ref(), item) {
            Ok(()) => replicator.poll_write(cx, id),
            Err(failure) => replicator.reject(cx, id, &failure),
        }
    }

    /// Passes a client's request on to an owner of its partition.
    pub(crate) fn forward(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
        placement: (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        self.forwarder.forward(&mut self.replicator, cx, source, frame, placement)
    }

    /// Stands in where no owner took what was relayed.
    pub(crate) fn coordinate_undelivered(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(forward) = self.forwarder.undelivered.pop() {
            self.coordinate_as_fallback(cx, &forward);
        }
    }

    /// No owner of a relayed request's partition answers: this node coordinates it, if the request allows (rule 2).
    fn coordinate_as_fallback(&mut self, cx: &mut ShardContext<'_>, forward: &ForwardedRequest) {
        let header = forward.header(forward.correlation, cx.now, cx.env.view.layout.id());
        let (source, partition, body) = (forward.source, forward.partition, forward.body.clone());
        // What is left of its time counts from here.
        let source = Source { arrived: cx.now.instant, ..source };
        // It may own the partition itself by now.
        let placement =
            (partition, if cx.env.owns(partition) { CoordinatorRole::Owner } else { CoordinatorRole::Fallback });
        let seed = cx.env.view.layout.parameters().hash_seed;
        let result: Result<(), Failure> = match forward.kind {
            Kind::Get => GetRequest::decode(body).map_err(|error| decode_failure(&error)).and_then(|request| {
                let hash = KeyHash::of(&request.address, seed);
                self.start_get(cx, source, header, request, placement, hash)
            }),
            _ => PutRequest::decode(body).map_err(|error| decode_failure(&error)).and_then(|request| {
                let hash = KeyHash::of(&request.address, seed);
                self.start_put(cx, source, header, request, placement, hash)
            }),
        };
        match result {
            Ok(()) => cx.env.counters.fallback_coordinations += 1,
            Err(failure) => self.replicator.send_failure(cx, forward.verb(), source, forward.correlation, &failure),
        }
    }

    /// A peer answered what it was asked for an operation, or passed on to it.
    pub(crate) fn handle_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        let replicator = &mut self.replicator;
        if is_forward_id(frame.header.correlation) {
            return self.forwarder.handle_reply(replicator, cx, frame);
        }
        let next = match frame.kind() {
            Some(Kind::ReadReply) => self.reads.handle_read_reply(replicator, cx, peer, frame),
            Some(Kind::PreReadReply) => self.reads.handle_pre_read_reply(replicator, cx, peer, &frame),
            Some(Kind::MergeReply) => return replicator.handle_merge_replies(cx, peer, frame),
            Some(Kind::HintReply) => return replicator.handle_hint_reply(cx, peer, &frame),
            Some(Kind::Error) if replicator.resend_as_plain_merge(cx, peer, &frame) => return,
            Some(Kind::Error) => self.reads.handle_peer_error(replicator, cx, peer, frame.header.correlation),
            // It knows other owners. When both know the same the request begins again.
            Some(Kind::ReplicaConfigReply) => return,
            // An answer of another kind is a confused peer's: as good as none, and the deadline sees to it.
            _ => {
                cx.env.counters.responses_ignored += 1;
                return;
            }
        };
        self.advance(cx, next);
    }

    /// A peer cannot be asked, or not any more: unknown. What was passed on to it goes to the next owner.
    pub(crate) fn handle_peer_failure(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, id: u64) {
        if is_forward_id(id) {
            return self.forwarder.try_next_owner(&mut self.replicator, cx, id);
        }
        let next = self.reads.handle_peer_error(&mut self.replicator, cx, peer, id);
        self.advance(cx, next);
    }

    /// A peer cannot be reached any more: what it was asked is unknown, and what it confirmed may be gone.
    pub(crate) fn handle_peer_down(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        for id in self.replicator.in_flight.ids() {
            self.replicator.revoke_acks(cx, id, peer);
            self.handle_peer_failure(cx, peer, id);
            self.coordinate_undelivered(cx);
        }
        for id in self.replicator.in_flight.forward_ids_to_peer(peer) {
            self.handle_peer_failure(cx, peer, id);
            self.coordinate_undelivered(cx);
        }
    }

    /// Lets the timers that are due act. One that was armed for something that is over is ignored.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        while let Some((id, timer)) = self.replicator.in_flight.pop_due(cx.now.instant) {
            let replicator = &mut self.replicator;
            match (timer, is_forward_id(id)) {
                (TimerKind::Deadline, false) => replicator.on_deadline(cx, id),
                (TimerKind::Deadline, true) => on_forward_deadline(replicator, cx, id),
                (TimerKind::Hedge, _) => {
                    let next = self.reads.hedge(replicator, cx, id);
                    self.advance(cx, next);
                }
                (TimerKind::ReplicaTimeout, false) => replicator.on_replica_timeout(cx, id),
                (TimerKind::ReplicaTimeout, true) => self.forwarder.on_owner_timeout(replicator, cx, id),
            }
            self.coordinate_undelivered(cx);
        }
    }

    /// This node's copy was read later than an operation asked for it.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        read_id: u64,
        local: LocalCopy,
    ) {
        let next = match self.reads.local_reads.remove(read_id) {
            Some(LocalReadPurpose::QuorumRead(id)) => self.reads.on_local_read(&mut self.replicator, cx, id, local),
            Some(LocalReadPurpose::ObsoleteCheck(id)) => self.reads.check_obsolete(&mut self.replicator, cx, id, local),
            Some(LocalReadPurpose::Write(id)) => return self.coordinate_write(cx, id, local),
            Some(LocalReadPurpose::WriteBack(id)) => return self.replicator.write_back(cx, id, local),
            Some(LocalReadPurpose::ReadRepair { address, merged }) => {
                return cx.repair(&address, partition, key, merged, local);
            }
            None => return,
        };
        self.advance(cx, next);
    }

    /// One of the hints that are read together was read.
    pub(crate) fn handle_hint_read(&mut self, cx: &mut ShardContext<'_>, read_id: u64, local: LocalCopy) {
        let next = self.reads.handle_hint_read(&mut self.replicator, cx, read_id, local);
        self.advance(cx, next);
    }

    /// What an operation's read shows is safe.
    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, wait_id: u64) {
        let next = self.reads.handle_durable(&mut self.replicator, cx, wait_id);
        self.advance(cx, next);
    }
}
