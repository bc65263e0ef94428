//! Routing of frames, completions and events to a shard's state machines.
//!
//! ```text
//!   frame, by kind or correlation ID --------+
//!   finished read or commit, by ticket ------+--> one state machine --> ShardEvent --> other state machines
//!   tick, peer up or down ----------------------> each state machine in turn
//! ```
//!
//! The state machines interact only through this module. They share a [`ShardContext`], which depends on none of them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::latency::PING_CORRELATION;
use quorate_protocol::purge::{PurgeState, QUIET_EPOCHS};
use quorate_protocol::replica::{FileOutcome, HintPage, ItemPage, ReadError, ReadId, ScanPage};
use quorate_protocol::types::{Consistency, Instant, NodeId, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    BulkRepair, Failure, FailureCode, Frame, Kind, Request, RequestBody, SnapshotRequest, Step, decode_control,
};

use crate::anti_entropy::{AntiEntropy, ExchangePair};
use crate::background_queue::{BackgroundQueue, wait_limit};
use crate::env::{Correlation, InjectedBug, ShardEnv, Source, Ticket, Verb, decode_failure};
use crate::feed_polls::FeedPolls;
use crate::handoff::Handoff;
use crate::key_hints::KeyHints;
use crate::local::{CompletedRead, ItemRef, LocalCopy, LocalState, ResumedRead, ShardContext, ShardEvent, Waiter};
use crate::orphan_hints::OrphanHintRecovery;
use crate::purge::{EpochConfirmation, Purger};
use crate::rebalance::Rebalancer;
use crate::recheck::Recheck;
use crate::registers::{Acceptor, RegisterCoordinator, accept_guess};
use crate::replica::{
    AntiEntropyServer, EmptyPartitions, ReplicaReader, ReplicaWriter, Scans, Witness, accept_probe, accept_usage,
};
use crate::requests::{RangeCoordinator, RequestCoordinator, RequestRestarter};
use crate::snapshots::{Pins, SnapshotCoordinator};
use crate::transfer::PartitionTransfer;
use crate::write_queue::{Write, WriteQueue};

/// The length of `ShardEnv::recent_cuts`. The horizon is the cut of [`QUIET_EPOCHS`] epochs ago. Another member can be
/// one epoch ahead, and needs one more to receive what this node has stored.
const RECENT_CUTS: usize = QUIET_EPOCHS as usize - 2;

/// The longest time by which a turn with only the requests of clients postpones the work that they cause for the
/// background state machines.
const BACKGROUND_DELAY_MAX: Duration = Duration::from_millis(20);

/// The most demanding kind of input since the latest tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TurnInput {
    /// No input. The tick is for a timer or a new setting.
    None,
    /// A client's request for items, or a frame between its coordinator and a replica.
    Foreground,
    /// Any input for which a background state machine may be waiting.
    Other,
}

impl TurnInput {
    pub(crate) fn of_request(frame: &Request) -> Self {
        use Kind::{
            Accept, Get, Guess, Merge, Offer, Peek, Ping, PreRead, Prepare, Put, Range, RangeDigest, Read, Update,
        };
        match frame.kind() {
            Some(
                Get | Guess | Put | Update | Range | Read | PreRead | Merge | Offer | Peek | Prepare | Accept
                | RangeDigest | Ping,
            ) => Self::Foreground,
            _ => Self::Other,
        }
    }

    pub(crate) fn of_response(frame: &Frame) -> Self {
        match Correlation::decode(frame.header.correlation) {
            _ if frame.kind() == Some(Kind::ReplicaConfigReply) => Self::Other,
            Correlation::Operation(_) | Correlation::Forward(_) | Correlation::Round(_) | Correlation::Range(_) => {
                Self::Foreground
            }
            _ => Self::Other,
        }
    }
}

/// The router that owns a shard's state machines, such as request coordination and anti-entropy, and passes each input
/// or event to the right one.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    pub(crate) requests: RequestCoordinator,
    pub(crate) ranges: RangeCoordinator,
    pub(crate) registers: RegisterCoordinator,
    acceptor: Acceptor,
    replica_reads: ReplicaReader,
    replica_writes: ReplicaWriter,
    witness: Witness,
    pub(crate) scans: Scans,
    empty_partitions: EmptyPartitions,
    pub(crate) feed_polls: FeedPolls,
    anti_entropy_server: AntiEntropyServer,
    pub(crate) anti_entropy: AntiEntropy,
    transfer: PartitionTransfer,
    pub(crate) confirmation: EpochConfirmation,
    purger: Purger,
    recheck: Recheck,
    handoff: Handoff,
    pub(crate) key_hints: KeyHints,
    orphan_hints: OrphanHintRecovery,
    pub(crate) rebalancer: Rebalancer,
    snapshots: SnapshotCoordinator,
    pub(crate) pins: Pins,
    pub(crate) write_queue: WriteQueue,
    pub(crate) background_queue: BackgroundQueue,
    pub(crate) input: TurnInput,
    /// The time from which every tick polls the background state machines again.
    background_due: Instant,
    /// Whether the latest tick has left them out.
    is_background_skipped: bool,
}

impl Dispatcher {
    pub(crate) fn new(env: &ShardEnv, local: &mut LocalState) -> Self {
        Self {
            requests: RequestCoordinator::new(env.config.request_bytes_max),
            ranges: RangeCoordinator::default(),
            registers: RegisterCoordinator::default(),
            acceptor: Acceptor::default(),
            replica_reads: ReplicaReader::default(),
            replica_writes: ReplicaWriter::default(),
            witness: Witness::default(),
            scans: Scans::default(),
            empty_partitions: EmptyPartitions::default(),
            feed_polls: FeedPolls::new(&env.view),
            anti_entropy_server: AntiEntropyServer::default(),
            anti_entropy: AntiEntropy::new(env, local),
            transfer: PartitionTransfer::default(),
            confirmation: EpochConfirmation::new(),
            purger: Purger::default(),
            recheck: Recheck::default(),
            handoff: Handoff::default(),
            key_hints: KeyHints::default(),
            orphan_hints: OrphanHintRecovery::default(),
            rebalancer: Rebalancer::default(),
            snapshots: SnapshotCoordinator::default(),
            pins: Pins::default(),
            write_queue: WriteQueue::default(),
            background_queue: BackgroundQueue::default(),
            input: TurnInput::None,
            background_due: Instant::default(),
            is_background_skipped: false,
        }
    }

    /// Delivers queued shard events to the state machines until none remain.
    pub(crate) fn process_events(&mut self, cx: &mut ShardContext<'_>) {
        self.requests.coordinate_undelivered(cx);
        while let Some(events) = cx.take_events() {
            for event in events {
                self.handle_event(cx, event);
            }
            self.requests.coordinate_undelivered(cx);
        }
    }

    fn handle_event(&mut self, cx: &mut ShardContext<'_>, event: ShardEvent) {
        match event {
            ShardEvent::ExchangeNeeded(pair) => self.anti_entropy.schedule_soon(cx.now(), pair),
            ShardEvent::WriteMissed(pair, key) => self.key_hints.handle_missed_write(cx, pair, key),
            ShardEvent::HintDelivered(node) => self.announce_hints(cx, node),
            ShardEvent::ExchangeConfirmed(pair, config_id) => {
                cx.mark_compared(pair);
                self.rebalancer.handle_compared(cx, pair, config_id);
            }
            ShardEvent::ExchangeVoided(pair) => self.rebalancer.handle_voided(cx, pair),
            ShardEvent::ForwardToOwner { source, frame, partition } => {
                let correlation = frame.header.correlation;
                let forwarded = self.requests.forward(cx, source, frame, partition, Consistency::strict(0));
                if let Err(failure) = forwarded {
                    cx.env_mut().reply_failure(source, correlation, &failure);
                }
            }
            ShardEvent::CoordinationFailed { source, frame, partition, failure } => {
                self.requests.queue_failed(cx, source, frame, partition, failure);
            }
            ShardEvent::OtherOwnersFull { source, frame } => {
                let correlation = frame.header.correlation;
                if let Err(failure) = self.registers.handle_request(cx, source, frame) {
                    cx.env_mut().reply_failure(source, correlation, &failure);
                }
            }
            ShardEvent::OwnershipChanged(partition) => {
                self.anti_entropy.handle_ownership_change(cx, partition);
                self.recheck.handle_ownership_change(partition);
                self.transfer.handle_ownership_change(cx.now().instant, partition);
                cx.env_mut().counters.purge_disturbances += 1;
                self.restart_requests(cx, partition);
            }
            ShardEvent::PeerConfigUpdated(partition) => self.restart_requests(cx, partition),
            ShardEvent::RegisterExpired { partition, key, overdue } => {
                self.registers.handle_expired(cx, partition, key, overdue);
            }
            ShardEvent::RegisterCorrupt(partition) => {
                self.registers.restart(cx, |other| other == partition);
            }
            ShardEvent::Purged => self.anti_entropy.wake_by(cx.now().instant),
        }
    }

    /// Announces a bulk repair of each partition that still has hints of either kind for `node`, if that is due.
    fn announce_hints(&self, cx: &mut ShardContext<'_>, node: NodeId) {
        let (now, Some(peer)) = (cx.now().instant, cx.env().view.peer_of(node)) else { return };
        if self.key_hints.partitions(node).chain(cx.local().hints().partitions(peer)).next().is_none() {
            cx.env_mut().bulk_repairs.finish_delivery(peer);
        } else if cx.env_mut().bulk_repairs.continue_delivery(now, peer) {
            let partitions = self.key_hints.partitions(node).chain(cx.local().hints().partitions(peer));
            for partition in partitions.collect::<BTreeSet<_>>() {
                let pair = ExchangePair { partition, peer: peer.as_u16() };
                cx.send_rpc(pair, Kind::BulkRepair, &BulkRepair { partition });
            }
        }
    }

    /// Adopts the node's current purge state, which allows the shard to take part in replication.
    pub(crate) fn handle_purge_state(&mut self, cx: &mut ShardContext<'_>, state: PurgeState) {
        let now = cx.now().instant;
        let previous = std::mem::replace(&mut cx.env_mut().purge, state);
        cx.env_mut().admitted = true;
        if state.horizon > previous.horizon {
            cx.local_mut().due_rows_mut().handle_new_horizon(now, state.horizon);
            self.purger.handle_new_horizon();
        }
        if state.epoch > previous.epoch {
            cx.env_mut().purge_epoch_entered_at = now;
            let cuts = &mut cx.env_mut().recent_cuts;
            // A node that was excused skips epochs, whose cuts were at most this one.
            let passed = usize::try_from(state.epoch.as_u32() - previous.epoch.as_u32()).unwrap_or(RECENT_CUTS);
            cuts.extend(std::iter::repeat_n(state.cut, passed.min(RECENT_CUTS)));
            cuts.drain(..cuts.len().saturating_sub(RECENT_CUTS));
            // A repair in progress holds copies from the previous epoch.
            cx.local_mut().repairs_mut().abandon_rounds(|_| true);
            self.anti_entropy.handle_new_epoch(cx);
            self.confirmation.handle_new_epoch(now);
            self.registers.restart(cx, |_| true);
        }
    }

    /// Restarts the in-flight requests of `partition` under its current replica configuration.
    fn restart_requests(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        RequestRestarter(&mut self.requests).restart_partition(cx, partition);
        self.ranges.restart_partition(cx, partition);
        self.scans.restart(cx, partition);
        self.registers.restart(cx, |other| other == partition);
    }

    /// Handles a request frame from a client or a peer, and replies with an error if the request is rejected.
    pub(crate) fn handle_request(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Request) {
        if let Some(wait_max) = wait_limit(cx, &self.pins, &frame) {
            self.background_queue.push(cx.now().instant, source, frame, wait_max);
            self.poll_background_queue(cx);
        } else if let Some(frame) = self.write_queue.push_request(cx, source, frame) {
            self.start_request(cx, source, frame);
        }
    }

    fn start_request(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Request) {
        let header = frame.header;
        let now = cx.now().instant;
        cx.env_mut().timelines.end(source, (Step::ShardQueue, None), now);
        let outcome = cx
            .check_deadline(source, &header)
            .and_then(|()| cx.env_mut().check_purge_epoch(&header))
            .and_then(|()| self.accept(cx, source, frame));
        if let Err(failure) = outcome {
            if let Some(verb) = Kind::from_u8(header.kind).and_then(Verb::from_kind) {
                cx.env_mut().stats.record_failure(verb, failure.code);
            }
            cx.env_mut().reply_failure(source, header.correlation, &failure);
        }
    }

    fn accept(&mut self, cx: &mut ShardContext<'_>, source: Source, mut frame: Request) -> Result<(), Failure> {
        frame.decode().map_err(|error| decode_failure(&error))?;
        let header = frame.header;
        match frame.body {
            RequestBody::Get(get) if header.kind == Kind::Guess.as_u8() => {
                accept_guess(cx, &self.requests, source, &Frame { header, body: get })
            }
            RequestBody::Get(get) if !get.address.table().is_linearizable() => {
                self.requests.handle_get(cx, source, Frame { header, body: get })
            }
            RequestBody::Get(_) | RequestBody::Update(_) => self.registers.handle_request(cx, source, frame),
            RequestBody::Put(put) => self.requests.handle_put(cx, source, Frame { header, body: put }),
            RequestBody::Range(range) => self.ranges.handle_range(cx, source, Frame { header, body: range }),
            RequestBody::Encoded(body) => self.accept_encoded(cx, source, Frame::new(header, body)),
        }
    }

    fn accept_encoded(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        match frame.kind() {
            Some(Kind::Ping) => {
                let pong = cx.env().response_header(Kind::Pong, frame.header.correlation);
                let pong = if cx.env().has_backlog(cx.now().instant) { pong.with_backlog() } else { pong };
                let body = cx.env().pong_body(cx.now(), &frame.body);
                cx.env_mut().reply(source, Frame::new(pong, body).to_bytes());
                Ok(())
            }
            Some(Kind::Peek | Kind::Prepare | Kind::Accept) => self.acceptor.handle_request(cx, source, &frame),
            Some(Kind::Wait) => match cx.handle_wait(source, &frame)? {
                Some((owner, partition)) => self.feed_polls.relay(cx, source, owner, partition, frame),
                None => Ok(()),
            },
            Some(Kind::RangeDigest) => self.ranges.handle_digest_request(cx, source, frame),
            Some(Kind::Scan) => self.scans.accept(cx, source, frame),
            Some(Kind::EmptyPartitions) => self.empty_partitions.accept(cx, source, frame),
            Some(Kind::Changes) => self.feed_polls.handle_request(cx, source, frame),
            Some(Kind::Snapshot) => self.accept_snapshot(cx, source, frame),
            Some(Kind::Hold) => self.pins.handle_hold(cx, source, &frame),
            Some(Kind::Usage) => accept_usage(cx, source, frame),
            Some(Kind::Inspect) => self.replica_reads.accept_inspect(cx, source, &frame),
            Some(Kind::Read) => self.replica_reads.accept_read(cx, source, &frame),
            Some(Kind::PreRead) => self.replica_reads.accept_pre_read(cx, source, &frame),
            Some(Kind::Merge) => self.replica_writes.accept_merge(cx, source, &frame),
            Some(Kind::Offer) => self.replica_writes.accept_offer(cx, source, &frame),
            Some(Kind::Hint) => self.replica_writes.accept_hint(cx, source, frame),
            Some(Kind::Witness) => self.witness.accept(cx, source, frame),
            Some(Kind::Probe) => {
                self.write_queue.check_progress().and_then(|()| accept_probe(cx, source, &frame.header))
            }
            Some(Kind::Compare) => AntiEntropyServer::accept_compare(cx, source, frame),
            Some(Kind::Diff) => self.anti_entropy_server.accept_diff(cx, source, frame),
            Some(Kind::Page) => self.anti_entropy_server.accept_page(cx, source, frame),
            Some(Kind::BulkRepair) => AntiEntropyServer::accept_bulk_repair(cx, source, frame),
            Some(Kind::ReplicaConfig) => self.rebalancer.accept_config(cx, source, frame),
            _ => Err(Failure::new(
                FailureCode::Unsupported,
                format!("frame kind {} is not supported as a data request", frame.header.kind),
            )),
        }
    }

    /// Starts a snapshot, or routes the use of a pin to the shard that has it.
    fn accept_snapshot(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let correlation = frame.header.correlation;
        let (pin, action) = match decode_control(&frame.body, "snapshot").map_err(|error| decode_failure(&error))? {
            SnapshotRequest::Take(class) => return self.snapshots.start(cx, source, correlation, class),
            SnapshotRequest::Pin { pin, action } => (pin, action),
        };
        let Some(frame) = cx.env_mut().route_to_shard(source, pin.partition, frame)? else { return Ok(()) };
        let env = cx.env();
        if pin.node == env.view.me {
            return self.pins.handle_request(cx, source, correlation, pin, action);
        }
        match env.view.peer_of(pin.node) {
            Some(peer) if env.peers.is_up(peer) && !frame.header.forwarded() => {
                self.feed_polls.relay(cx, source, peer, pin.partition, frame)
            }
            _ => Err(Failure::new(FailureCode::Unreadable, format!("cannot reach node {}; retry later", pin.node))),
        }
    }

    /// Routes a peer's response to the state machine that sent the request.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        if let Some(frame) = self.write_queue.push_reply(cx.now().instant, peer, frame) {
            self.route_response(cx, peer, frame);
        }
    }

    fn route_response(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        let correlation = Correlation::decode(frame.header.correlation);
        // A long poll says nothing about the peer's latency, and its reply holds no item.
        if let Correlation::Feed(id) = correlation {
            return self.feed_polls.handle_response(cx.env_mut(), peer, id, Some(frame));
        }
        if let Correlation::Snapshot(call) = correlation {
            return self.snapshots.handle_response(cx, call, Some(&frame));
        }
        if let Correlation::EmptyPartitions(id) = correlation {
            return self.empty_partitions.handle_response(cx, peer, id, Some(&frame));
        }
        if let Correlation::Probe(id) = correlation {
            let now = cx.now().instant;
            cx.env_mut().probes.handle_reply(now, peer, id, &frame);
            return self.witness.poll(cx);
        }
        if frame.kind() == Some(Kind::Timings) {
            return self.requests.handle_timings(cx, peer, &frame);
        }
        let now = cx.now().instant;
        if matches!(correlation, Correlation::Round(_) | Correlation::Range(_) | Correlation::Scan(_))
            && let Some(sent_at) = cx.env_mut().sent.remove(frame.header.correlation, peer)
        {
            cx.env_mut().stats.record_round_trip(peer, now.since(sent_at));
        }
        cx.env_mut().peers.latency.record_reply(peer, frame.header.correlation, frame.body.len(), now);
        // A peer with a stuck disk still answers pings, so they do not count as a response.
        if frame.header.correlation == PING_CORRELATION {
            return cx.env_mut().peers.latency.record_backlog(peer, &frame.header, now);
        }
        cx.env_mut().peers.record_response(peer);
        // Error frames are exempt: they carry no stale data, and may come from a thread that does not know the epoch.
        if frame.kind() != Some(Kind::Error) && !cx.env().accepts_epoch(frame.header.purge_epoch) {
            cx.env_mut().counters.frames_fenced += u64::from(cx.env().admitted);
            return self.handle_send_failed(cx, peer, frame.header.correlation);
        }
        if frame.kind() == Some(Kind::ReplicaConfigReply) {
            self.rebalancer.handle_config_reply(cx, peer, &frame);
        }
        match correlation {
            Correlation::Feed(_)
            | Correlation::Snapshot(_)
            | Correlation::EmptyPartitions(_)
            | Correlation::Probe(_) => {
                unreachable!("handled above")
            }
            Correlation::Operation(_) | Correlation::Forward(_) => self.requests.handle_reply(cx, peer, frame),
            Correlation::Range(id) => self.ranges.handle_digest_reply(cx, peer, id, Some(&frame)),
            Correlation::Scan(id) => self.scans.handle_response(cx, peer, id, Some(&frame)),
            Correlation::Round(id) => {
                self.registers.handle_response(cx, (peer, id), Some(frame));
            }
            Correlation::Rpc(rpc_id) => self.handle_rpc_response(cx, rpc_id, Some(&frame)),
            Correlation::Handoff(delivery_id) => self.handoff.handle_response(cx, peer, delivery_id, &frame),
        }
    }

    /// Notifies the state machine that sent a request to `peer` that no response will arrive.
    pub(crate) fn handle_send_failed(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, correlation: u64) {
        match Correlation::decode(correlation) {
            Correlation::Operation(id) | Correlation::Forward(id) => self.requests.handle_peer_failure(cx, peer, id),
            Correlation::Range(id) => self.ranges.handle_digest_reply(cx, peer, id, None),
            Correlation::Scan(id) => self.scans.handle_response(cx, peer, id, None),
            Correlation::Round(id) => {
                self.registers.handle_response(cx, (peer, id), None);
            }
            Correlation::Rpc(rpc_id) => self.handle_rpc_response(cx, rpc_id, None),
            Correlation::Feed(id) => self.feed_polls.handle_response(cx.env_mut(), peer, id, None),
            Correlation::Snapshot(call) => self.snapshots.handle_response(cx, call, None),
            Correlation::EmptyPartitions(id) => self.empty_partitions.handle_response(cx, peer, id, None),
            // A queue that was full for a moment says nothing about the peer. The probe times out.
            Correlation::Probe(_) => {}
            Correlation::Handoff(_) => Handoff::handle_failure(cx, peer),
        }
    }

    /// Routes the response to a background request. `frame` is `None` if the request failed.
    fn handle_rpc_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        // A peer in a later epoch may have purged tombstones that this node's purge horizon does not stand for yet. A
        // replica that recovered from it could repeat a revision or a write: I19 (revisions never repeat).
        let mut comparable = frame.filter(|frame| frame.header.purge_epoch <= cx.env().purge.epoch);
        if cx.env().has_bug(InjectedBug::RecoverFromLaterEpoch) {
            comparable = frame;
        }
        if cx.local().repairs().has_rpc(rpc_id) {
            cx.handle_repair_response(rpc_id, comparable);
        } else if self.recheck.has_rpc(rpc_id) {
            self.recheck.handle_response(cx, rpc_id, frame);
        } else if self.key_hints.has_rpc(rpc_id) {
            self.key_hints.handle_response(cx, rpc_id, frame);
        } else if self.transfer.has_rpc(rpc_id) {
            self.transfer.handle_response(cx, rpc_id, frame);
        } else {
            self.anti_entropy.handle_response(cx, rpc_id, comparable);
        }
    }

    /// Notifies the state machines that `peer` went up or down.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        let up = cx.env().peers.is_up(peer);
        if !up {
            cx.env_mut().bulk.clear(peer);
        }
        Handoff::handle_peer(cx, peer, up);
        self.key_hints.handle_peer(cx, peer);
        self.rebalancer.handle_peer(cx, peer, up);
        self.anti_entropy.handle_peer(cx, peer, up);
        self.process_events(cx);
        if !up {
            self.transfer.handle_peer_down(cx.now().instant, peer);
            self.requests.handle_peer_down(cx, peer);
            self.feed_polls.handle_peer_down(cx.env_mut(), peer);
            self.registers.handle_peer_down(cx, peer);
        }
    }

    /// Returns the earliest time at which any state machine needs a tick.
    pub(crate) fn next_wake(&mut self, env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        let requests = self.requests.replicator.in_flight.next_timer().into_iter().chain(self.ranges.next_wake());
        let requests = requests.chain(self.scans.next_wake()).chain(self.registers.next_wake());
        let requests =
            requests.chain(self.feed_polls.next_wake()).chain(local.feed().next_trim_at(env, local.disk_level()));
        let requests = requests.chain(local.item_waits.next_wake()).chain(self.empty_partitions.next_wake());
        let requests = requests.chain(self.snapshots.next_wake()).chain(self.pins.next_wake(env.config.pin_lease));
        let requests = requests.chain(self.write_queue.next_wake()).chain(self.background_queue.next_wake(env));
        let requests = requests.chain(env.probes.next_wake()).chain(self.witness.next_wake());
        if !env.admitted {
            return requests.min();
        }
        let requests = requests.chain(local.files().next_wake()).chain(local.repairs().next_wake());
        let is_unchanged = self.is_background_skipped && self.input < TurnInput::Other;
        requests
            .chain(if is_unchanged { Some(self.background_due) } else { self.next_background_wake(env, local) })
            .min()
    }

    fn next_background_wake(&self, env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        let hints = Handoff::next_wake(env, local).into_iter().chain(self.orphan_hints.next_wake(local));
        let hints = hints.chain(self.key_hints.next_wake());
        let background = self.anti_entropy.next_wake().into_iter().chain(self.confirmation.next_wake());
        let purger = if self.may_purge() { self.purger.next_wake() } else { None };
        let background = background.chain(purger).chain(local.scrubs().next_wake());
        let moves = self.rebalancer.next_wake().into_iter().chain(self.transfer.next_wake(local));
        let moves = moves.chain(self.recheck.next_wake());
        hints.chain(background).chain(moves).min()
    }

    /// Runs the due timers of every state machine in the shard. Background work runs only while the shard knows the
    /// current purge epoch and may therefore replicate.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let input = std::mem::replace(&mut self.input, TurnInput::None);
        self.poll_write_queue(cx);
        self.poll_background_queue(cx);
        cx.env_mut().poll_probes(now);
        self.witness.poll(cx);
        self.requests.handle_tick(cx);
        self.ranges.handle_tick(cx);
        self.registers.handle_tick(cx);
        self.scans.handle_tick(cx);
        self.empty_partitions.handle_tick(cx);
        self.feed_polls.handle_tick(cx);
        self.snapshots.handle_tick(cx);
        self.pins.handle_tick(cx);
        cx.end_waits();
        cx.trim_feed();
        if !cx.env().admitted {
            return;
        }
        cx.poll_repairs();
        self.poll_stagings(cx);
        self.is_background_skipped = input == TurnInput::Foreground && now < self.background_due;
        if !self.is_background_skipped {
            self.poll_background(cx);
            let latest = now.after(BACKGROUND_DELAY_MAX);
            self.background_due = self.next_background_wake(cx.env(), cx.local()).map_or(latest, |at| at.min(latest));
        }
    }

    fn poll_background(&mut self, cx: &mut ShardContext<'_>) {
        self.orphan_hints.handle_tick(cx);
        self.handoff.handle_tick(cx);
        self.key_hints.handle_tick(cx);
        self.recheck.handle_tick(cx);
        self.rebalancer.handle_tick(cx);
        self.transfer.handle_tick(cx);
        self.process_events(cx);
        if self.anti_entropy.is_due(cx.now()) {
            self.anti_entropy.handle_tick(cx);
            self.process_events(cx);
        }
        cx.poll_scrubs();
        if self.may_purge() {
            self.purger.handle_tick(cx);
        }
        self.confirmation.handle_tick(cx, &self.requests, &self.rebalancer);
        self.process_events(cx);
    }

    fn may_purge(&self) -> bool {
        self.registers.accepts_expiries() && self.write_queue.limit != Some(0)
    }

    fn poll_background_queue(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now();
        while let Some((source, frame)) = self.background_queue.pop(now, cx.env_mut()) {
            self.start_request(cx, source, frame);
            self.process_events(cx);
        }
    }

    fn poll_write_queue(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(write) = self.write_queue.pop(cx.now().instant) {
            match write {
                Write::Request(source, _, frame) => self.start_request(cx, source, frame),
                Write::Reply(peer, frame) => self.route_response(cx, peer, frame),
            }
            self.process_events(cx);
        }
        for (peer, error) in self.write_queue.shed(cx) {
            self.route_response(cx, peer, error);
        }
    }

    /// Handles the result of a disk read that returned `Pending`, and resumes the waiting operations in order.
    pub(crate) fn handle_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
    ) {
        if self.key_hints.awaits_read(id) {
            return self.key_hints.handle_lookup(cx, id, &result);
        }
        let completed = cx.finish_read(id, result);
        self.resume_waiters(cx, completed);
    }

    /// Handles the outcome of a job on chunk files.
    pub(crate) fn handle_file_job(&mut self, cx: &mut ShardContext<'_>, id: ReadId, outcome: FileOutcome) {
        match outcome {
            FileOutcome::Written(result) => {
                if let Some(read) = cx.finish_staging(id, result) {
                    self.resume(cx, read);
                }
                self.poll_stagings(cx);
            }
            FileOutcome::Read(result) if self.pins.awaits(id) => {
                self.pins.handle_file(cx, id, result.map_or_default(|(_, record)| record));
            }
            FileOutcome::Read(result) => {
                let completed = cx.finish_file_read(id, result);
                self.resume_waiters(cx, completed);
            }
            FileOutcome::Page(page) if self.pins.awaits(id) => self.pins.handle_records(cx, id, page),
            FileOutcome::Page(page) => self.anti_entropy_server.handle_page(cx, id, page),
            FileOutcome::Checked(findings) => cx.finish_file_check(id, findings),
            FileOutcome::Removed => {}
        }
    }

    fn poll_stagings(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(read) = cx.poll_stagings() {
            self.resume(cx, read);
        }
    }

    fn resume_waiters(&mut self, cx: &mut ShardContext<'_>, mut completed: Option<CompletedRead>) {
        while let Some(read) = completed.as_mut().and_then(|completed| cx.next_waiter(completed)) {
            self.resume(cx, read);
        }
    }

    fn resume(&mut self, cx: &mut ShardContext<'_>, ResumedRead { partition, key, waiter, copy }: ResumedRead) {
        let item = ItemRef::new(partition, &key);
        cx.with_staged(partition, waiter.staged, |cx| self.handle_local_read(cx, item, waiter.ticket, copy));
        self.process_events(cx);
    }

    /// Passes an item that was read from disk to the state machine that requested it, which is identified by `ticket`.
    fn handle_local_read(&mut self, cx: &mut ShardContext<'_>, item: ItemRef<'_>, ticket: Ticket, copy: LocalCopy) {
        match ticket {
            Ticket::Operation(_) | Ticket::Rebalance(_) | Ticket::PurgeEpoch(_) | Ticket::Damage | Ticket::Prefetch => {
            }
            Ticket::Request(id) => self.requests.handle_local_read(cx, id, copy),
            Ticket::RequestHint(id) => self.requests.handle_hint_read(cx, id, item.key, copy),
            Ticket::ReplicaRead(id) => self.replica_reads.handle_local_read(cx, item, id, copy),
            Ticket::ReplicaWrite(id) => self.replica_writes.handle_local_read(cx, item, id, copy),
            Ticket::ReplicaHint(id) => self.replica_reads.handle_hint_read(cx, id, item.key, copy),
            Ticket::Exchange(id) => self.anti_entropy.handle_local_read(cx, item, id, copy),
            Ticket::Transfer(id) => self.transfer.handle_local_read(cx, item, id, copy),
            Ticket::Purge(id) => self.purger.handle_local_read(cx, item.partition, id, copy),
            Ticket::OrphanHint(id) => self.orphan_hints.handle_local_read(cx, item, id, copy),
            Ticket::KeyHint(peer) => self.key_hints.handle_local_read(cx, item, peer, copy),
            Ticket::Round(id) => self.registers.handle_local_read(cx, id, copy),
            Ticket::Acceptor(id) => self.acceptor.handle_local_read(cx, item, id, copy),
            Ticket::Wait => cx.handle_wait_read(item.key, &copy),
            Ticket::Repair => cx.finish_repair(item, &copy),
        }
    }

    /// Resumes the operations that were waiting for a commit or an fsync.
    pub(crate) fn wake_waiters(&mut self, cx: &mut ShardContext<'_>, waiters: Vec<Waiter>) {
        for waiter in waiters {
            match waiter {
                Waiter::Ticket(Ticket::Operation(id)) => self.requests.replicator.on_local_write_stored(cx, id),
                Waiter::Ticket(Ticket::Request(id)) => self.requests.handle_durable(cx, id),
                Waiter::Ticket(Ticket::PurgeEpoch(epoch)) => self.confirmation.handle_durable(cx, epoch),
                Waiter::Ticket(Ticket::Rebalance(id)) => self.rebalancer.handle_durable(cx, id),
                Waiter::Ticket(Ticket::Round(id)) => {
                    self.registers.handle_durable(cx, id);
                }
                Waiter::FeedRows(sequence) => self.feed_polls.handle_stored(cx, sequence),
                // The other tickets are only used for reads.
                Waiter::Ticket(_) | Waiter::Fsync => {}
                Waiter::Unlink(partition, names) => self.pins.unlink(cx, partition, names),
                Waiter::Frame(output) => cx.env_mut().outbox.push(output),
                Waiter::Exchange(exchange) => self.recheck.handle_exchange(cx, exchange),
            }
            self.process_events(cx);
        }
    }

    /// Routes a batch of hinted handoff items that was read from disk to the state machine that requested it.
    pub(crate) fn handle_hints(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        cx.forget_lost_hints(id, page.as_ref().ok());
        if self.orphan_hints.awaits_page(id) {
            self.orphan_hints.handle_page(cx, page);
        } else if self.key_hints.awaits_read(id) {
            self.key_hints.handle_page(cx, id, page);
        } else {
            self.handoff.handle_page(cx, id, page);
        }
    }

    /// Routes a page of keys that was read from disk to the state machine that requested it.
    pub(crate) fn handle_scan(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ScanPage, ReadError>) {
        if self.pins.awaits(id) {
            self.pins.handle_keys(cx, id, page);
        } else {
            self.scans.handle_page(cx, id, page);
        }
    }

    /// Routes a batch of items that was listed from disk to the state machine that requested it.
    pub(crate) fn handle_items(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.pins.awaits(id) {
            self.pins.handle_rows(cx, id, page);
        } else if self.purger.awaits_page(id) {
            self.purger.handle_page(cx, page);
        } else if self.anti_entropy_server.awaits_page(id) {
            self.anti_entropy_server.handle_page(cx, id, page);
        } else {
            self.anti_entropy.handle_page(cx, id, page);
        }
    }
}
