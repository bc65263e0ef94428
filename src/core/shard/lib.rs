//! The replication state machine for a subset of a node's partitions.
//!
//! A [`Shard`] builds on the types and formats of `quorate-protocol`. It is deterministic, and both the server and the
//! simulator run it. The caller drives it in turns:
//!
//! ```text
//!   handle_request, handle_response, handle_read, handle_tick, ..   any number of inputs
//!   take_turn                    returns a Batch, which the caller commits atomically
//!   handle_committed(sequence)   releases the outputs of the turn
//!   handle_durable(sequence)     releases the outputs that waited for the fsync (durability `sync`)
//!   drain                        returns the released Outputs, which the caller executes
//! ```
//!
//! # Invariants
//!
//! - No output is released before its turn is committed. This applies to replication messages, client replies and
//!   responses to peers.
//! - With durability `sync`, write acknowledgments also wait for [`Shard::handle_durable`]. So do reads that return a
//!   version that is not yet fsynced.
//! - A failed commit releases nothing, and the node stops.
//! - At most one disk read per item is in progress. Other operations on the item queue behind it in order.
//! - Every request gets exactly one response, no later than its deadline, or the end of a hold.
//! - Every queue has a named limit.
//!
//! # Limitations
//!
//! A shard does not run the membership protocol. The caller reports when peers go up or down.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `dispatch` | Routing of inputs and events to the state machines, which do not call each other |
//! | `requests` | Coordination of client requests |
//! | `quorum` | Quorum decisions for one get or put (Dynamo 4.5) |
//! | `registers` | Paxos rounds and votes for linearizable items |
//! | `replica` | Handling of peer requests (reads, merges, probes and comparisons), scans and inspection |
//! | `feed_polls` | Long polls of the feed log, for watches |
//! | `handoff` | Delivery of hints to their targets (Dynamo 4.6) |
//! | `key_hints` | Storage and delivery of the keys whose writes another owner has missed |
//! | `orphan_hints` | Recovery of hints that are corrupt or whose target does not own the partition |
//! | `anti_entropy` | Exchanges with other replicas (Dynamo 4.7) |
//! | `purge` | Confirmation of purge epochs, and removal of tombstones and expired values |
//! | `rebalance` | Changes of partition ownership |
//! | `recheck` | Recheck of exchange partners before a move or a verification relies on them |
//! | `transfer` | Bulk copy of a partition to a node that has none of its data |
//! | `background_queue` | Pacing of the reads of transfers, backups and exports |
//! | `snapshots` | Snapshots of the whole cluster, for backups |
//! | `local` | Local state: items and their repair, chunk files, indexes, Merkle trees, hints and the feed log |
//! | `env` | The environment: ownership, peer state, outbox, bulk queues, throttling, counters and injected bugs |

mod anti_entropy;
mod background_queue;
mod dispatch;
mod env;
mod feed_polls;
mod handoff;
mod key_hints;
mod local;
mod orphan_hints;
mod purge;
mod quorum;
mod rebalance;
mod recheck;
mod registers;
mod replica;
mod requests;
mod snapshots;
mod transfer;
mod write_queue;

pub use env::{
    CounterMetric, Counters, InjectedBug, LinkMesh, Now, Output, PEERS_MAX, REQUEST_KIND_LABELS, RequestStats,
    ShardConfig, Source, SourceId, Verb, VerbStats, deadline_of,
};
pub use feed_polls::{FeedStats, POLLS_MAX as FEED_POLLS_MAX};
pub use local::{ChunkFileConfig, DiskLevel, DiskSpace, FeedConfig, FileTables, OrphanHint, OrphanReason, VoteState};
pub use quorate_protocol::types::limits::ABSENT_AFTER;
pub use rebalance::{MoveStatus, PINNED_LEASES_MAX};
pub use registers::RegisterStats;
pub use snapshots::{HOLD_MAX, PinStats};

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::control::{ControlReport, ShardUpdate};
use quorate_protocol::epoch::Verification;
use quorate_protocol::latency::{LinkEvent, LinkStats};
use quorate_protocol::membership::ClockSkew;
use quorate_protocol::merkle::{MerkleTree, Usage};
use quorate_protocol::purge::{PurgeState, ShardProgress};
use quorate_protocol::replica::{
    Batch, FileOutcome, HintPage, ItemKey, ItemPage, RangePage, ReadError, ReadId, ScanPage, ScrubPage, Storage,
    StoredFeedRow,
};
use quorate_protocol::ring::ReplicaConfig;
use quorate_protocol::timeline::Timeline;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{CopyRole, Frame, Kind, PartitionCopy, ReplicaHealth, Request};
use rand_core::SeedableRng;
use xxhash_rust::xxh3::xxh3_64;

use self::dispatch::{Dispatcher, TurnInput};
use self::env::{ShardEnv, TurnSize};
use self::local::{FeedLog, LocalState, ShardContext, Waiter};

/// The size of the outputs that a hold keeps back, from which the shard defers further requests. Giving up the hold
/// instead would let large reads prevent every snapshot.
const HELD_BYTES_MAX: usize = 16 << 20;

/// The replication state machine for a fixed subset of a node's partitions.
#[derive(Debug)]
pub struct Shard {
    env: ShardEnv,
    local: LocalState,
    dispatcher: Dispatcher,
    /// The messages and other outputs that `Shard::drain` may return, because the writes that preceded them are
    /// committed.
    ready: Vec<Output>,
    turn_size: TurnSize,
    /// The size of `ready` during a hold.
    held_size: TurnSize,
    /// The requests that wait for the end of a hold. The caller's admission control bounds them.
    deferred: VecDeque<(Source, Request)>,
}

impl Shard {
    /// Creates a shard and loads the replica configurations and recent-writes logs of its partitions.
    ///
    /// The shard rejects requests until it is given a purge state by [`Shard::set_purge_state`].
    ///
    /// # Errors
    /// Fails if the stored state of a partition cannot be read. The node must not start in that case.
    pub fn new(
        config: ShardConfig,
        view: Arc<View>,
        seed: [u8; 32],
        storage: &mut dyn Storage,
    ) -> Result<Self, ReadError> {
        let mut configs = BTreeMap::new();
        let mut malformed = None;
        storage.load_replica_configs(&mut |partition, record| match ReplicaConfig::from_record(record) {
            Ok(stored) => drop(configs.insert(partition, stored)),
            Err(error) => {
                malformed = Some(ReadError(format!("invalid replica configuration of partition {partition}: {error}")));
            }
        })?;
        malformed.map_or(Ok(()), Err)?;
        let mut env = ShardEnv::new(config, view, seed, configs);
        let mut local = LocalState::load(&mut env, xxh3_64(&seed), storage)?;
        let mut dispatcher = Dispatcher::new(&env, &mut local);
        storage.load_hints(&mut |row, bytes| {
            local.load_hint(&env, row, bytes);
            dispatcher.key_hints.load(&env, row);
        })?;
        Ok(Self {
            env,
            local,
            dispatcher,
            ready: Vec::new(),
            turn_size: TurnSize::default(),
            held_size: TurnSize::default(),
            deferred: VecDeque::new(),
        })
    }

    /// Calls `f` with the dispatcher and a `ShardContext`, then processes the shard events that the call raised.
    fn with_context<T>(
        &mut self,
        now: Now,
        storage: &mut dyn Storage,
        f: impl FnOnce(&mut Dispatcher, &mut ShardContext<'_>) -> T,
    ) -> T {
        self.with_input(TurnInput::Other, now, storage, f)
    }

    /// Like [`Self::with_context`], for an input that the background state machines may not need to see at once.
    fn with_input<T>(
        &mut self,
        input: TurnInput,
        now: Now,
        storage: &mut dyn Storage,
        f: impl FnOnce(&mut Dispatcher, &mut ShardContext<'_>) -> T,
    ) -> T {
        self.dispatcher.input = self.dispatcher.input.max(input);
        let cx = &mut ShardContext::new(now, &mut self.env, &mut self.local, storage);
        let result = f(&mut self.dispatcher, cx);
        self.dispatcher.process_events(cx);
        result
    }

    /// Returns the shard's current snapshot of the cluster's members, partition layout and settings.
    #[must_use]
    pub fn view(&self) -> &Arc<View> {
        &self.env.view
    }

    /// Switches to a new snapshot of the cluster's members and partition layout, and starts moving the partitions that
    /// the layout reassigns.
    ///
    /// `view` must be derived from the current snapshot, so that every member keeps its `PeerIndex`.
    pub fn set_view(&mut self, now: Now, view: Arc<View>, storage: &mut dyn Storage) {
        self.env.set_view(view);
        self.local.forget_removed_peers(&self.env);
        self.with_context(now, storage, |dispatcher, cx| {
            dispatcher.rebalancer.handle_view(cx);
            dispatcher.feed_polls.handle_view(cx);
        });
    }

    /// Handles the completion of an [`Output::Create`]: the storage for `partition` now exists.
    ///
    /// # Errors
    /// Fails if the stored state of the partition cannot be read. The node must stop in that case.
    pub fn handle_created(
        &mut self,
        now: Now,
        partition: PartitionId,
        storage: &mut dyn Storage,
    ) -> Result<(), ReadError> {
        // The creation may have been requested twice, so the partition may already be in use.
        if !self.local.has_partition(partition) {
            self.local.add_partition(partition, storage)?;
        }
        self.with_context(now, storage, |dispatcher, cx| dispatcher.rebalancer.handle_created(cx, partition));
        Ok(())
    }

    /// Returns the event counters, accumulated since the shard was created.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.env.counters
    }

    /// Returns the client request stats, accumulated since the shard was created.
    #[must_use]
    pub fn request_stats(&self) -> &RequestStats {
        &self.env.stats
    }

    /// Returns the peers that this shard avoids because they reply much later than the others.
    pub fn slow_peers(&self, now: Now) -> impl Iterator<Item = PeerIndex> {
        self.env.peers.latency.slow_peers(now.instant)
    }

    /// Returns the rate that the throttle allows background work, in thousandths of the full rate (62 to 1,000).
    #[must_use]
    pub fn background_permille(&self) -> u32 {
        self.env.throttle.share_permille()
    }

    /// Returns the number of bytes queued for writing and sending in this event-loop iteration, so that the caller can
    /// commit early if it grows large.
    pub fn turn_bytes(&mut self) -> usize {
        self.turn_size.update(self.local.mutations(), &self.env.outbox)
    }

    /// Returns the number of requests in flight, including scans and range reads.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.dispatcher.requests.replicator.in_flight.len()
            + self.dispatcher.scans.len()
            + self.dispatcher.ranges.len()
            + self.dispatcher.registers.len()
            + self.dispatcher.background_queue.len()
    }

    /// Returns the memory budget of the gets, puts and forwarded requests in flight.
    #[must_use]
    pub const fn request_bytes_max(&self) -> usize {
        self.dispatcher.requests.replicator.in_flight.bytes_max()
    }

    /// Returns whether that budget has room for another request.
    #[must_use]
    pub fn has_request_memory(&self) -> bool {
        self.dispatcher.requests.replicator.in_flight.bytes() < self.request_bytes_max()
    }

    /// Returns the bytes of memory that in-flight requests hold.
    #[must_use]
    pub fn bytes_in_flight(&self) -> usize {
        self.dispatcher.requests.replicator.in_flight.bytes() + self.dispatcher.registers.bytes()
    }

    /// Sets the state of this node's disk, which says whether it may have lost acknowledged writes.
    ///
    /// Replies from an unverified replica do not count toward R; see I4 (unknown is not absent).
    pub fn set_verification(&mut self, now: Now, verification: Verification) {
        let previous = std::mem::replace(&mut self.env.config.verification, verification);
        if FeedLog::is_lost_by(verification) && FeedLog::is_on(&self.env) {
            self.local.feed_mut().reset(&self.env);
            self.dispatcher.feed_polls.handle_reset(&mut self.env);
        }
        match (previous, verification) {
            (_, Verification::Verified) => self.local.readiness_mut().mark_disk_verified(),
            // The exchanges since the start still count.
            (Verification::Resumed, Verification::Unsynced) => {}
            _ => {
                self.env.counters.purge_disturbances += 1;
                self.local.mark_all_unverified(&self.env);
                self.dispatcher.rebalancer.handle_data_loss(self.env.view.me);
                for pair in self.local.pairs(&self.env) {
                    self.dispatcher.anti_entropy.schedule_soon(now, pair);
                }
            }
        }
        self.local.verify_all_complete(&self.env);
    }

    /// Returns the partitions in which this node does not vote for the given reason.
    pub fn partitions_in(&self, state: VoteState) -> impl Iterator<Item = PartitionId> {
        self.local.votes().partitions(state)
    }

    /// Returns whether any copy has yet to be compared with the reachable owners after an unclean start.
    #[must_use]
    pub fn has_unchecked_copies(&self) -> bool {
        self.local.unchecked_partitions().next().is_some()
    }

    /// Returns the number of partitions in which this node does not vote for any reason.
    #[must_use]
    pub fn partitions_without_vote(&self) -> usize {
        let abstains = |partition: &PartitionId| {
            self.local.readiness().is_unverified(*partition) || self.local.votes().get(*partition).is_some()
        };
        self.local.partitions().filter(abstains).count()
    }

    /// Returns the items whose local copies are unreadable and cannot be repaired, in key order.
    pub fn lost_items(&self) -> impl Iterator<Item = &ItemKey> {
        self.local.repairs().lost_items()
    }

    /// Returns the partitions in which some local copy is known to be unreadable, whether it can be repaired or not.
    #[must_use]
    pub fn unreadable_partitions(&self) -> BTreeSet<PartitionId> {
        self.local.repairs().unreadable_partitions()
    }

    /// Returns the state of this shard's replicas, on which the stop check is based.
    #[must_use]
    pub fn replica_health(&self) -> ReplicaHealth {
        let sets = |id| self.replica_config(id).replica_sets().map(|set| set.owners().to_vec()).collect();
        let recovering = self.local.unchecked_partitions().chain(self.partitions_in(VoteState::Lost));
        let mut health = ReplicaHealth {
            lost_items: self.lost_items().count() as u64,
            lost_partitions: self.local.repairs().lost_partitions().collect(),
            corrupt_partitions: self.unreadable_partitions(),
            majority_losses: self.partitions_in(VoteState::MajorityLost).collect(),
            recovering_partitions: self.unverified_partitions().chain(recovering).collect(),
            moving_sets: self.moves().iter().map(|status| (status.partition, sets(status.partition))).collect(),
            is_stopping: false,
        };
        if self.env.has_bug(InjectedBug::HideDamageFromStopCheck) {
            health.corrupt_partitions.clear();
        }
        health
    }

    /// Applies an update from the node's [`Control`](quorate_protocol::control::Control).
    pub fn handle_update(&mut self, now: Now, update: ShardUpdate, storage: &mut dyn Storage) {
        match update {
            ShardUpdate::View(view) => self.set_view(now, view, storage),
            ShardUpdate::Verification(verification) => self.set_verification(now, verification),
            ShardUpdate::Purge(state) => self.set_purge_state(now, state, storage),
            ShardUpdate::AcceptLoss => self.accept_majority_loss(),
            ShardUpdate::CloseFeed => self.close_feed(now, storage),
        }
    }

    /// Returns the facts about this shard from which its node decides on its verification and its departure.
    #[must_use]
    pub fn control_report(&self, now: Now) -> ControlReport {
        ControlReport {
            is_unverified: self.is_unverified(),
            has_majority_loss: self.partitions_in(VoteState::MajorityLost).next().is_some(),
            has_left: self.has_left(),
            has_feed_readers: self.has_feed_readers(now),
        }
    }

    /// Returns the partitions that this shard stores or moves, in order. Their sizes are 0, because only the storage
    /// knows them.
    #[must_use]
    pub fn copies(&self) -> Vec<PartitionCopy> {
        let owned = |partition| PartitionCopy {
            partition,
            bytes: 0,
            role: CopyRole::Owner,
            unverified: false,
            is_moving: false,
            waits_for: Vec::new(),
        };
        let stored = self.partitions_in_sync().map(|(partition, _)| (partition, owned(partition)));
        let mut copies: BTreeMap<_, _> = stored.collect();
        for MoveStatus { partition, role, waits_for, is_pinned } in self.moves() {
            let role = if is_pinned { CopyRole::Pinned } else { role.into() };
            copies.insert(partition, PartitionCopy { role, is_moving: true, waits_for, ..owned(partition) });
        }
        for partition in self.unverified_partitions().chain(self.partitions_in(VoteState::MajorityLost)) {
            copies.entry(partition).and_modify(|copy| copy.unverified = true);
        }
        copies.into_values().collect()
    }

    /// Accepts the majority losses that this shard has detected so far, and votes in their partitions again. The
    /// lost items and partitions are replaced with what remains of them.
    pub fn accept_majority_loss(&mut self) {
        self.local.repairs_mut().accept_losses();
        self.local.clear_vote_state(VoteState::MajorityLost);
    }

    /// Returns whether any local partition may lack acknowledged writes, so that its replies do not count toward R yet.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        // The node would otherwise store that it is verified, and could crash before its feed log is reset.
        let is_resetting_feed = FeedLog::is_lost_by(self.env.config.verification)
            && FeedLog::is_on(&self.env)
            && self.local.feed().newest().is_none();
        is_resetting_feed || self.local.has_unverified(&self.env)
    }

    /// Returns the partitions whose local copies may lack acknowledged writes.
    pub fn unverified_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.local.readiness().unverified_partitions()
    }

    /// Sets the shard's purge epoch and horizon, as instructed by a `PurgeOutput::Apply`. With `None`, the shard takes
    /// no part in replication.
    pub fn set_purge_state(&mut self, now: Now, state: Option<PurgeState>, storage: &mut dyn Storage) {
        match state {
            Some(state) => self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_purge_state(cx, state)),
            None => self.env.admitted = false,
        }
    }

    /// Returns this shard's progress in the current purge epoch, from which the node decides when to report the epoch
    /// as complete.
    #[must_use]
    pub fn purge_progress(&self) -> ShardProgress {
        let blocker = self.dispatcher.confirmation.blocker;
        let disturbances = self.env.counters.purge_disturbances;
        ShardProgress { epoch: self.env.purge.epoch, blocker, disturbances }
    }

    /// Starts a graceful shutdown. New client requests fail with `Stopping`, and requests in flight run to completion.
    /// Polls of the change feed fail at once.
    pub fn start_shutdown(&mut self) {
        self.env.stopping = true;
        self.dispatcher.feed_polls.handle_shutdown(&mut self.env);
    }

    /// Records the latest measurement of free disk space, which decides the writes that the shard accepts.
    pub fn set_disk_level(&mut self, level: DiskLevel, space: DiskSpace) {
        self.local.set_disk_level(level, space);
    }

    /// Records the latest measurement of the chunk directory, which decides whether values that need a file are
    /// accepted. The caller reports it even if the directory shares the disk of the data directory, and includes free
    /// inodes in `level`.
    pub fn set_chunk_dir_level(&mut self, level: DiskLevel, space: DiskSpace) {
        self.local.set_chunk_dir_level(level, space);
    }

    /// Sets the bytes per second at which the shard starts writes, or `None` while the storage keeps up with any rate.
    pub const fn set_write_limit(&mut self, limit: Option<u64>) {
        self.dispatcher.write_queue.limit = limit;
    }

    /// Returns the level of free disk space that the shard currently applies to writes.
    #[must_use]
    pub fn disk_level(&self) -> DiskLevel {
        self.local.disk_level()
    }

    /// Sets this node's samples of the other members' wall clocks.
    pub fn set_clock_samples(&mut self, samples: Arc<ClockSkew>) {
        self.env.clock_bounds = samples.bounds();
        self.env.clock_samples = samples;
    }

    /// Starts the timeline of a client's request, which now waits for [`Shard::handle_request`]. The ID of `source`
    /// must be a small index.
    pub fn open_timeline(&mut self, source: Source) {
        self.env.timelines.open(source);
    }

    /// Returns the timeline of a request, until another one with the same source ID is opened.
    pub fn timeline(&mut self, source: Source) -> Option<&mut Timeline> {
        self.env.timelines.get(source)
    }

    /// Handles a request from a client, a front end or a peer.
    pub fn handle_request(&mut self, now: Now, source: Source, frame: Request, storage: &mut dyn Storage) {
        let is_full = self.is_holding() && self.held_size.update(&[], &self.ready) > HELD_BYTES_MAX;
        if is_full && frame.kind() != Some(Kind::Hold) {
            return self.deferred.push_back((source, frame));
        }
        let input = TurnInput::of_request(&frame);
        self.with_input(input, now, storage, |dispatcher, cx| dispatcher.handle_request(cx, source, frame));
    }

    /// Handles a peer's response to a request from this shard.
    pub fn handle_response(&mut self, now: Now, peer: PeerIndex, frame: Frame, storage: &mut dyn Storage) {
        let input = TurnInput::of_response(&frame);
        self.with_input(input, now, storage, |dispatcher, cx| dispatcher.handle_response(cx, peer, frame));
    }

    /// Handles a frame that could not be sent because the stream to `peer` is full or has just closed.
    ///
    /// The request immediately counts as having an unknown outcome, without waiting for a timeout.
    pub fn handle_send_failed(&mut self, now: Now, peer: PeerIndex, correlation: u64, storage: &mut dyn Storage) {
        self.env.bulk.handle_send_failed(peer, correlation);
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_send_failed(cx, peer, correlation));
    }

    /// Handles a request that `peer` can never receive, as if `peer` had replied with the frame `error`. Unlike after
    /// [`Shard::handle_send_failed`], the sender goes on with its other items.
    pub fn handle_send_rejected(&mut self, now: Now, peer: PeerIndex, error: Frame, storage: &mut dyn Storage) {
        self.env.bulk.handle_send_failed(peer, error.header.correlation);
        self.handle_response(now, peer, error, storage);
    }

    /// Replaces the seed of the shard's random numbers. The caller does so before it reports a link as up, because the
    /// process may have been resumed from a snapshot of its memory, and would repeat them.
    pub fn reseed(&mut self, seed: [u8; 32]) {
        self.env.rng = SeedableRng::from_seed(seed);
    }

    /// Handles the connection to `peer` going up or down. If it went down, the outstanding requests have an unknown
    /// outcome.
    pub fn handle_peer(&mut self, now: Now, peer: PeerIndex, up: bool, storage: &mut dyn Storage) {
        if up && self.env.peers.take_all_broken() {
            self.local.rotate_actors_after_isolation(&self.env);
        }
        let was_up = self.env.peers.is_up(peer);
        self.env.peers.set_up(peer, up);
        self.env.probes.forget(peer);
        // A broken link loses the frames in transit, even if the peer already counted as down.
        if !up || self.env.peers.is_up(peer) != was_up {
            self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_peer(cx, peer));
        }
    }

    /// Records the transport's measurements of the link to `peer`. The caller reports them before the link counts as
    /// up, and again when they change.
    pub fn set_link_stats(&mut self, peer: PeerIndex, stats: LinkStats) {
        self.env.peers.latency.set_link(peer, stats);
    }

    /// Handles the transport's progress with large frames on the link to `peer`.
    ///
    /// The caller must report [`LinkEvent::Sent`] for each large [`Output::Send`] that did not fail, because further
    /// ones wait for that.
    pub fn handle_link_event(&mut self, now: Now, peer: PeerIndex, event: LinkEvent) {
        self.env.handle_link_event(peer, event, now.instant, &mut self.ready);
    }

    /// Returns the bytes of the large requests that wait for the link to `peer`.
    #[must_use]
    pub fn queued_bytes(&self, peer: PeerIndex) -> usize {
        self.env.bulk.queued_bytes(peer)
    }

    /// Handles the failure detector's verdict that `peer` is unreachable or reachable again. Ownership does not change.
    pub fn handle_reachability(&mut self, now: Now, peer: PeerIndex, reachable: bool, storage: &mut dyn Storage) {
        let was_up = self.env.peers.is_up(peer);
        self.env.peers.set_reachable(peer, reachable);
        if self.env.peers.is_up(peer) != was_up {
            self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_peer(cx, peer));
        }
    }

    /// Returns the time at which the caller must next call [`Shard::handle_tick`].
    #[must_use]
    pub fn next_deadline(&mut self) -> Option<Instant> {
        if !self.deferred.is_empty() && !self.is_holding() {
            return Some(Instant::default());
        }
        self.dispatcher.next_wake(&self.env, &self.local).into_iter().chain(self.env.bulk.next_wake()).min()
    }

    /// Runs all timers that are due.
    pub fn handle_tick(&mut self, now: Now, storage: &mut dyn Storage) {
        self.env.poll_bulk_queues(now, &mut self.ready);
        self.with_input(TurnInput::None, now, storage, Dispatcher::handle_tick);
        while !self.deferred.is_empty() && !self.is_holding() && self.turn_bytes() <= HELD_BYTES_MAX {
            let (source, frame) = self.deferred.pop_front().expect("the queue is not empty");
            self.handle_request(now, source, frame, storage);
        }
    }

    /// Handles the result of a disk read that returned `Pending`, and resumes the waiting operations in order.
    pub fn handle_read(
        &mut self,
        now: Now,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_read(cx, id, result));
    }

    /// Handles the outcome of a `Storage::start_file_job` call.
    pub fn handle_file_job(&mut self, now: Now, id: ReadId, outcome: FileOutcome, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_file_job(cx, id, outcome));
    }

    /// Records the time that the disk took for a successful `FileTask::Write`, without the wait for a thread.
    pub fn record_file_write(&mut self, now: Now, time: Duration, storage: &mut dyn Storage) {
        self.with_context(now, storage, |_, cx| cx.write_times_mut().record_local(time));
    }

    /// Handles a page of keys that the storage has read for a partition scan.
    pub fn handle_scan(&mut self, now: Now, id: ReadId, page: Result<ScanPage, ReadError>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_scan(cx, id, page));
    }

    /// Handles the result of a `Storage::list_items` or `Storage::list_digests` call.
    pub fn handle_items(&mut self, now: Now, id: ReadId, page: Result<ItemPage, ReadError>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_items(cx, id, page));
    }

    /// Handles the result of a `Storage::scrub` call.
    pub fn handle_scrub(
        &mut self,
        now: Now,
        id: ReadId,
        page: Result<ScrubPage, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |_, cx| cx.handle_scrub_page(id, page));
    }

    /// Handles the result of a `Storage::list_hints` call.
    pub fn handle_hints(&mut self, now: Now, id: ReadId, page: Result<HintPage, ReadError>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_hints(cx, id, page));
    }

    /// Handles a page of items that the storage has read for a range request.
    pub fn handle_range(
        &mut self,
        now: Now,
        id: ReadId,
        page: Result<RangePage, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.ranges.handle_page(cx, id, page));
    }

    /// Handles the result of a `Storage::read_feed` call.
    pub fn handle_feed_rows(
        &mut self,
        now: Now,
        id: ReadId,
        rows: Result<Vec<StoredFeedRow>, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.feed_polls.handle_rows(cx, id, rows));
    }

    /// Returns whether the shard has writes to commit or outputs waiting for a commit. If so, the caller must call
    /// [`Shard::take_turn`].
    #[must_use]
    pub fn has_turn(&self) -> bool {
        self.local.has_writes()
            || self.local.feed().has_writes(&self.env)
            || !self.env.outbox.is_empty()
            || self.local.durability().needs_turn()
    }

    /// Ends the current event-loop turn and returns its writes, which must be committed atomically.
    ///
    /// The caller must then call [`Shard::handle_committed`], or stop the node if the commit fails.
    pub fn take_turn(&mut self, now: Now) -> Batch {
        self.turn_size = TurnSize::default();
        self.local.take_batch(now, &self.env)
    }

    /// Records that the event-loop turn's batch was committed with number `sequence`, and releases the turn's outputs.
    ///
    /// Returns whether any operation is waiting for an fsync.
    pub fn handle_committed(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) -> bool {
        self.env.release_outbox(now.instant, &mut self.ready);
        self.dispatcher.key_hints.finish_commit();
        for waiters in self.local.finish_commit(sequence) {
            self.wake_waiters(now, waiters, storage);
        }
        if self.local.durability().delays_acks() {
            self.env.probes.fsync_awaited_since.get_or_insert(now.instant);
        }
        self.local.durability().wants_fsync()
    }

    /// Records that all commits up to `sequence` are fsynced, and resumes the operations that waited for them.
    pub fn handle_durable(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) {
        while let Some(waiters) = self.local.durability_mut().next_durable(sequence) {
            self.env.probes.fsync_awaited_since = self.local.durability().delays_acks().then_some(now.instant);
            self.wake_waiters(now, waiters, storage);
        }
    }

    fn wake_waiters(&mut self, now: Now, waiters: Vec<Waiter>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.wake_waiters(cx, waiters));
        // The new outputs can be released now, unless a waiter caused a write. Then they wait for the next commit.
        if self.local.mutations().is_empty()
            && !self.local.feed().has_row(&self.env)
            && !self.local.durability().has_waiters()
        {
            self.env.release_outbox(now.instant, &mut self.ready);
        }
    }

    /// Discards all unreleased outputs after the event-loop turn's batch failed to commit. The caller must stop the
    /// node.
    pub fn handle_commit_failed(&mut self) {
        self.env.stopping = true;
        self.env.outbox.clear();
        self.ready.clear();
        self.local.durability_mut().abort_turn();
    }

    /// Removes and returns the released outputs, which the caller must execute in order.
    ///
    /// During a hold, those are only the messages that take the snapshot: I43 (a snapshot is one instant).
    pub fn drain(&mut self) -> impl Iterator<Item = Output> {
        let mut released = 0;
        if !self.is_holding() {
            released = self.ready.len();
            self.held_size = TurnSize::default();
        }
        self.env.hold_outbox.drain(..).chain(self.ready.drain(..released))
    }

    /// Returns whether the shard keeps its outputs back for a snapshot, which it does for at most [`HOLD_MAX`].
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.dispatcher.pins.is_holding()
    }

    /// Returns the state of the pins that the shard keeps for backups.
    #[must_use]
    pub fn pin_stats(&self) -> PinStats {
        self.dispatcher.pins.stats()
    }

    /// Returns the number and size of the shard's items. It is too low while a Merkle tree is being built.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let trees = self.local.partitions().filter_map(|partition| self.local.trees().get(partition));
        trees.map(|tree| tree.usage().total()).sum()
    }

    /// Returns the time as of which `partition` is known to match the copies of all other owners, or `None` if unknown.
    #[must_use]
    pub fn partition_in_sync_since(&self, partition: PartitionId) -> Option<Instant> {
        self.dispatcher.anti_entropy.schedule.partition_synced_at(partition)
    }

    /// Returns each local partition, in order, with the time as of which it is known to match all other owners' copies.
    pub fn partitions_in_sync(&self) -> impl Iterator<Item = (PartitionId, Option<Instant>)> {
        self.local.partitions().map(|partition| (partition, self.partition_in_sync_since(partition)))
    }

    /// Returns the Merkle tree of `partition`, or `None` if the partition is not local or its tree is still being
    /// built.
    #[must_use]
    pub fn tree(&self, partition: PartitionId) -> Option<&MerkleTree> {
        self.local.trees().get(partition).filter(|tree| tree.is_ready())
    }

    /// Starts a throttled background scrub, which checks all stored items against the Merkle trees to detect
    /// corruption.
    pub fn scrub(&mut self, now: Now) {
        self.local.scrubs_mut().request_all(now.instant);
    }

    /// Returns the longest time for which one of the shard's partitions has not been scrubbed.
    #[must_use]
    pub fn oldest_scrub_age(&self, now: Now) -> Duration {
        self.local.scrubs().oldest_age(now.wall_time)
    }

    /// Returns the current and pending owners of one of this shard's partitions, as known to this node.
    #[must_use]
    pub fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        self.env.replica_config(partition)
    }

    /// Returns the partitions that are moving, with the nodes that each move is waiting for.
    #[must_use]
    pub fn moves(&self) -> Vec<MoveStatus> {
        self.dispatcher.rebalancer.moves(&self.env.view)
    }

    /// Returns whether this node is leaving the cluster and the shard has handed over all its partitions and hints.
    ///
    /// A leaving node accepts no new partitions or hints, so the result stays true.
    #[must_use]
    pub fn has_left(&self) -> bool {
        if self.env.has_bug(InjectedBug::LeaveWithoutDrain) {
            return self.env.view.is_leaving();
        }
        let is_empty = self.local_partition_count() == 0 && self.local.hints().count() == 0 && self.moves().is_empty();
        // A node with a replaced disk does not know which partitions it owns.
        let knows_all_configs = || self.env.partitions().all(|partition| self.env.replica_config(partition).is_known());
        self.env.view.is_leaving() && is_empty && knows_all_configs()
    }

    /// Tells watches that the feed log gets no more rows. [`Shard::has_left`] must be true, and the caller must have
    /// made the node's removal irrevocable: the node never owns a partition again, even after a restart.
    pub fn close_feed(&mut self, now: Now, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.feed_polls.close(cx));
    }

    /// Returns whether a watch has recently read the feed log, and has not been told that it is closed.
    #[must_use]
    pub fn has_feed_readers(&self, now: Now) -> bool {
        self.dispatcher.feed_polls.has_readers(now.instant)
    }

    /// Returns the size and age of the feed log, and the number of polls that wait for it.
    #[must_use]
    pub fn feed_stats(&self, now: Now) -> FeedStats {
        self.dispatcher.feed_polls.stats(now.instant, self.local.feed())
    }

    /// Returns the number of partitions that this shard stores on disk.
    #[must_use]
    pub fn local_partition_count(&self) -> usize {
        self.local.partitions().len()
    }

    /// Returns the number of stored hints and their total size in bytes.
    #[must_use]
    pub fn hint_usage(&self) -> (u64, u64) {
        (self.local.hints().count(), self.local.hints().bytes())
    }

    /// Returns the number of stored key hints, which [`Shard::hint_usage`] does not include.
    #[must_use]
    pub fn key_hint_count(&self) -> u64 {
        self.dispatcher.key_hints.count()
    }

    /// Returns how long this process has known of its oldest stored hint, or zero if there are no hints.
    #[must_use]
    pub fn oldest_hint_age(&self, now: Now) -> core::time::Duration {
        self.local.hints().oldest_since().map_or(core::time::Duration::ZERO, |since| now.instant.since(since))
    }

    /// Removes and returns the reports of undeliverable hints that were quarantined or redirected since the last call.
    pub fn take_orphan_hints(&mut self) -> Vec<OrphanHint> {
        self.local.hints_mut().orphans_mut().take_reports()
    }

    /// Returns the latest item since the last call whose copies were too large to merge.
    pub fn take_oversized_item(&mut self) -> Option<quorate_protocol::types::Address> {
        self.env.oversized_item.take()
    }

    /// Injects a bug, so that a test can show that a checker detects it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn inject_bug(&mut self, bug: InjectedBug) {
        self.env.injected_bug = Some(bug);
    }

    /// Makes every put that needs a pre-read run it, so that a test can reach that path on a healthy cluster.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn disable_offers(&mut self) {
        self.env.offers_paused_until = Instant::from_nanos(u64::MAX);
    }

    /// Empties the cache of tombstone runs, and makes it take runs of any length.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn cache_short_runs(&mut self) {
        std::mem::take(self.local.runs_mut());
        self.local.runs_mut().takes_short_runs = true;
    }
}

#[cfg(test)]
mod tests;
