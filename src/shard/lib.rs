//! The replication state machine for a subset of a node's partitions.
//!
//! A [`Shard`] composes the state machines of `quorate-protocol`. It is deterministic, and both the server and the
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
//! - Every request gets exactly one response, no later than its deadline.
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
//! | `replica` | Handling of peer requests (reads, merges and comparisons), scans and inspection |
//! | `handoff` | Delivery of hints to their targets (Dynamo 4.6) |
//! | `orphan_hints` | Recovery of hints that are corrupt or whose target does not own the partition |
//! | `anti_entropy` | Exchanges with other replicas (Dynamo 4.7) |
//! | `repair` | Repair of corrupt items from the other owners |
//! | `purge` | Confirmation of purge epochs, and removal of tombstones and expired values |
//! | `rebalance` | Changes of partition ownership |
//! | `recheck` | Recheck of exchange partners before a move or a verification relies on them |
//! | `transfer` | Bulk copy of a partition to a node that has none of its data |
//! | `local` | Local state: items, indexes, Merkle trees and hints |
//! | `env` | The environment: ownership, peer state, outbox, throttling, counters and injected bugs |

mod anti_entropy;
mod dispatch;
mod env;
mod handoff;
mod local;
mod orphan_hints;
mod purge;
mod rebalance;
mod recheck;
mod repair;
mod replica;
mod requests;
mod transfer;

pub use env::{CounterMetric, Counters, InjectedBug, Now, Output, REQUEST_KIND_LABELS, ShardConfig, Source, SourceId};
pub use local::{DiskLevel, DiskSpace, OrphanHint, OrphanReason};
pub use rebalance::{ABSENT_AFTER, MoveStatus};
pub use requests::{PEERS_MAX, PeerTiming, RequestStats, SlowRequest, TABLES_MAX, TableRequestStats, Verb, VerbStats};

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::membership::ClockBounds;
use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::purge::{PurgeState, ShardProgress};
use quorate_protocol::replica::{
    Batch, ChangeLog, HintPage, ItemPage, RangePage, ReadError, ReadId, ScanPage, Storage,
};
use quorate_protocol::ring::ReplicaConfig;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::Frame;

use self::dispatch::Dispatcher;
use self::env::{ShardEnv, TurnSize};
use self::local::{LocalState, ShardContext, Waiter};

/// One share of a node's partitions.
#[derive(Debug)]
pub struct Shard {
    env: ShardEnv,
    local: LocalState,
    dispatcher: Dispatcher,
    /// What may leave: its turn is committed.
    ready: Vec<Output>,
    turn_size: TurnSize,
}

impl Shard {
    /// A shard of a member node. Reads the change logs of its partitions.
    ///
    /// The shard rejects requests until it is given a purge state by [`Shard::set_purge_state`].
    ///
    /// # Errors
    /// A partition's own state cannot be read; the node must not start over it.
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
            Err(error) => malformed = Some(ReadError(format!("who owns partition {partition}: {error}"))),
        })?;
        malformed.map_or(Ok(()), Err)?;
        let mut env = ShardEnv::new(config, view, seed, configs);
        let mut local = LocalState::load(&mut env, storage)?;
        let dispatcher = Dispatcher::new(&env, &mut local);
        Ok(Self { env, local, dispatcher, ready: Vec::new(), turn_size: TurnSize::default() })
    }

    /// Gives an input to the machines, with all that they stand on.
    fn with_context<T>(
        &mut self,
        now: Now,
        storage: &mut dyn Storage,
        f: impl FnOnce(&mut Dispatcher, &mut ShardContext<'_>) -> T,
    ) -> T {
        let cx = &mut ShardContext { now, env: &mut self.env, local: &mut self.local, storage };
        let result = f(&mut self.dispatcher, cx);
        self.dispatcher.process_events(cx);
        result
    }

    /// What the shard goes by.
    #[must_use]
    pub fn view(&self) -> &Arc<View> {
        &self.env.view
    }

    /// Goes by another view of the cluster from here on. It was made of the present one: members keep their numbers.
    /// Partitions that a newer layout gives to others begin to move.
    pub fn set_view(&mut self, now: Now, view: Arc<View>, storage: &mut dyn Storage) {
        self.env.set_view(view);
        self.local.remove_gone_peers(&self.env);
        self.with_context(now, storage, |dispatcher, cx| dispatcher.rebalancer.handle_view(cx));
    }

    /// There is a place on the disk for a partition, as [`Output::Create`] asked for.
    ///
    /// # Errors
    /// It cannot be read; the node must not go on over it.
    pub fn handle_created(
        &mut self,
        now: Now,
        partition: PartitionId,
        storage: &mut dyn Storage,
    ) -> Result<(), ReadError> {
        // It may have been asked for twice, and be in use.
        if !self.local.partitions.contains_key(&partition) {
            self.local.add_partition(&mut self.env, partition, storage)?;
        }
        self.with_context(now, storage, |dispatcher, cx| dispatcher.rebalancer.handle_created(cx, partition));
        Ok(())
    }

    /// Counts since the start.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.env.counters
    }

    /// What was measured since the start.
    #[must_use]
    pub fn request_stats(&self) -> &RequestStats {
        &self.dispatcher.requests.replicator.stats
    }

    /// The part of its usual pace that background work has, in thousandths: 62 to 1,000.
    #[must_use]
    pub fn background_permille(&self) -> u32 {
        self.env.throttle.share_permille()
    }

    /// Bytes that the present turn writes and sends so far: a turn that grows heavy is ended early.
    pub fn turn_bytes(&mut self) -> usize {
        self.turn_size.update(&self.local.batch.mutations, &self.env.outbox)
    }

    /// Requests under way.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.dispatcher.requests.replicator.in_flight.len() + self.dispatcher.scans.len() + self.dispatcher.ranges.len()
    }

    /// Bytes that the requests under way hold.
    #[must_use]
    pub fn bytes_in_flight(&self) -> usize {
        self.dispatcher.requests.replicator.in_flight.bytes()
    }

    /// Whether this node's answers count toward R (I4).
    pub fn set_unverified(&mut self, unverified: bool) {
        self.env.config.unverified = unverified;
        match unverified {
            true => {
                self.env.counters.purge_disturbances += 1;
                self.local.mark_all_unverified(&self.env);
                self.dispatcher.rebalancer.handle_data_loss(self.env.view.me);
            }
            false => self.local.mark_disk_verified(),
        }
    }

    /// Returns whether any partition's answers do not count toward R yet.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.local.has_unverified(&self.env)
    }

    /// Returns the partitions whose local copies may lack acknowledged writes.
    pub fn unverified_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.local.unverified.keys().copied()
    }

    /// Applies a `PurgeOutput::Apply` of the node's purge tracker. With `None`, the shard takes no part in replication.
    pub fn set_purge_state(&mut self, now: Now, state: Option<PurgeState>, storage: &mut dyn Storage) {
        match state {
            Some(state) => self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_purge_state(cx, state)),
            None => self.env.admitted = false,
        }
    }

    /// Returns this shard's input to the node's purge tracker.
    #[must_use]
    pub fn purge_progress(&self) -> ShardProgress {
        let (blocker, disturbances) = (self.dispatcher.confirmation.blocker, self.env.counters.purge_disturbances);
        ShardProgress { epoch: self.env.purge.epoch, blocker, disturbances }
    }

    /// From here on client requests are refused as `Stopping`; what is under way is finished.
    pub fn start_shutdown(&mut self) {
        self.env.stopping = true;
    }

    /// Takes a measurement of the disk.
    pub fn set_disk_level(&mut self, level: DiskLevel, space: DiskSpace) {
        (self.local.disk_level, self.local.disk_space) = (level, space);
    }

    /// How much room the shard believes there is.
    #[must_use]
    pub fn disk_level(&self) -> DiskLevel {
        self.local.disk_level
    }

    /// Where this node's wall clock has to be to agree with most members'.
    pub fn set_clock_bounds(&mut self, bounds: ClockBounds) {
        self.env.clock_bounds = bounds;
    }

    /// From here on clients' requests that take this long are accounted for; `None` for none. What that costs a
    /// request that is not slow: a few numbers in its place, whatever the threshold.
    pub fn set_slow_threshold(&mut self, threshold: Option<Duration>) {
        self.dispatcher.requests.replicator.slow_log.threshold = threshold;
    }

    /// The accounts since the last call.
    pub fn take_slow_requests(&mut self) -> Vec<SlowRequest> {
        std::mem::take(&mut self.dispatcher.requests.replicator.slow_log.entries)
    }

    /// Takes a frame in which somebody asks something of this node.
    pub fn handle_request(&mut self, now: Now, source: Source, frame: Frame, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_request(cx, source, frame));
    }

    /// Takes a peer's answer to something that this shard asked.
    pub fn handle_response(&mut self, now: Now, peer: PeerIndex, frame: Frame, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_response(cx, peer, frame));
    }

    /// A frame to a peer could not be handed over (its lane is full, or just closed): unknown, at once.
    pub fn handle_send_failed(&mut self, now: Now, peer: PeerIndex, correlation: u64, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_send_failed(cx, peer, correlation));
    }

    /// A peer's link came up or went down. What was asked of one that went down is unknown.
    pub fn handle_peer(&mut self, now: Now, peer: PeerIndex, up: bool, storage: &mut dyn Storage) {
        let was_up = self.env.peers.is_up(peer);
        self.env.peers.set_up(peer, up);
        // A link that breaks loses what was on it, also when nobody was to be asked over it.
        if !up || self.env.peers.is_up(peer) != was_up {
            self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_peer(cx, peer));
        }
    }

    /// The members agree that a peer does not answer, or that it does again. Advice: who owns what stays as it is.
    pub fn handle_reachability(&mut self, now: Now, peer: PeerIndex, reachable: bool, storage: &mut dyn Storage) {
        let was_up = self.env.peers.is_up(peer);
        self.env.peers.set_reachable(peer, reachable);
        if self.env.peers.is_up(peer) != was_up {
            self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_peer(cx, peer));
        }
    }

    /// When [`Shard::handle_tick`] is due next.
    #[must_use]
    pub fn next_deadline(&mut self) -> Option<Instant> {
        self.dispatcher.next_wake(&self.env, &self.local)
    }

    /// Lets the timers that are due act.
    pub fn handle_tick(&mut self, now: Now, storage: &mut dyn Storage) {
        self.with_context(now, storage, Dispatcher::handle_tick);
    }

    /// Takes the result of a read that was `Pending`, and lets everything that waited for it go on, in order.
    pub fn handle_read(
        &mut self,
        now: Now,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_read(cx, id, result));
    }

    /// Takes the page of a scan that the storage was asked for.
    pub fn handle_scan(&mut self, id: ReadId, result: Result<ScanPage, ReadError>) {
        self.dispatcher.scans.handle_page(&mut self.env, id, result);
    }

    /// Takes a page of items that the storage was asked for.
    pub fn handle_items(&mut self, now: Now, id: ReadId, page: Result<ItemPage, ReadError>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_items(cx, id, page));
    }

    /// Takes a page of hints that the storage was asked for.
    pub fn handle_hints(&mut self, now: Now, id: ReadId, page: Result<HintPage, ReadError>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.handle_hints(cx, id, page));
    }

    /// Takes a page of a range that the storage was asked for.
    pub fn handle_range(
        &mut self,
        now: Now,
        id: ReadId,
        page: Result<RangePage, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.ranges.handle_page(cx, id, page));
    }

    /// Whether [`Shard::take_turn`] has something to write or release.
    #[must_use]
    pub fn has_turn(&self) -> bool {
        let writes = !self.local.batch.mutations.is_empty() || !self.local.items.dirty_partitions.is_empty();
        writes || !self.env.outbox.is_empty() || self.local.durability.needs_turn()
    }

    /// Ends the turn: everything that it writes, to be committed as one. The caller goes on with
    /// [`Shard::handle_committed`], or ends the node.
    pub fn take_turn(&mut self, now: Now) -> Batch {
        self.turn_size = TurnSize::default();
        for partition in std::mem::take(&mut self.local.items.dirty_partitions) {
            if let Some(log) = self.local.partitions.get_mut(&partition) {
                log.flush_into(partition, now.wall_time, &mut self.local.batch);
            }
        }
        let mut batch = std::mem::take(&mut self.local.batch);
        self.local.trees.invalidate_stored(&mut batch);
        batch
    }

    /// The turn's batch is committed as `sequence`: what it has to say may leave. Returns whether somebody waits for
    /// the fsync of it.
    pub fn handle_committed(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) -> bool {
        let written = self.local.items.finish_commit();
        self.local.due_rows.finish_commit();
        self.ready.append(&mut self.env.outbox);
        for waiters in self.local.durability.commit(sequence, written) {
            self.wake_waiters(now, waiters, storage);
        }
        self.local.durability.wants_fsync()
    }

    /// Everything committed up to `sequence` is fsynced.
    pub fn handle_durable(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) {
        while let Some(waiters) = self.local.durability.next_durable(sequence) {
            self.wake_waiters(now, waiters, storage);
        }
    }

    fn wake_waiters(&mut self, now: Now, waiters: Vec<Waiter>, storage: &mut dyn Storage) {
        self.with_context(now, storage, |dispatcher, cx| dispatcher.wake_waiters(cx, waiters));
        // What this produced belongs to no batch, unless a write came of it: then it waits for that one's commit.
        if self.local.batch.mutations.is_empty() && !self.local.durability.has_waiters() {
            self.ready.append(&mut self.env.outbox);
        }
    }

    /// The turn's batch could not be committed: nothing of it is released, ever. The node ends.
    pub fn handle_commit_failed(&mut self) {
        self.env.stopping = true;
        self.env.outbox.clear();
        self.ready.clear();
        self.local.durability.abort_turn();
    }

    /// What is to be carried out now, in order.
    pub fn drain(&mut self) -> std::vec::Drain<'_, Output> {
        self.ready.drain(..)
    }

    /// What is to be committed last, for the next process: hash trees, some in each batch, until one is empty. After a
    /// clean stop only, when no turn has anything to write any more.
    ///
    /// # Panics
    /// When a turn was not taken: its writes would come after the trees that have them.
    #[must_use]
    pub fn store_trees(&mut self) -> Batch {
        assert!(
            self.local.batch.mutations.is_empty() && self.local.items.dirty_partitions.is_empty(),
            "trees are stored after the last turn"
        );
        if self.disk_level() != DiskLevel::Plenty {
            return Batch::default();
        }
        let (bits, partitions) = (self.env.view.layout.partition_bits(), &self.local.partitions);
        let sequence = |partition: PartitionId| partitions.get(&partition).map_or(0, ChangeLog::last);
        self.local.trees.store_batch(bits, sequence)
    }

    /// Since when a partition is known to agree with all its other owners' copies; `None` while that is not known.
    #[must_use]
    pub fn partition_in_sync_since(&self, partition: PartitionId) -> Option<Instant> {
        self.dispatcher.anti_entropy.schedule.partition_synced_at(partition)
    }

    /// The same of each partition of this shard, in order.
    pub fn partitions_in_sync(&self) -> impl Iterator<Item = (PartitionId, Option<Instant>)> {
        self.local.partitions.keys().map(|partition| (*partition, self.partition_in_sync_since(*partition)))
    }

    /// The hash tree of a partition; `None` while it is being built.
    #[must_use]
    pub fn tree(&self, partition: PartitionId) -> Option<&MerkleTree> {
        self.local.trees.get(partition).filter(|tree| tree.is_ready())
    }

    /// Has everything that is stored compared with what should be, in the background and throttled.
    pub fn scrub(&mut self, now: Now) {
        self.local.trees.scrub_all();
        self.dispatcher.anti_entropy.wake_by(now.instant);
    }

    /// Who owns a partition of this shard, as far as this node knows.
    #[must_use]
    pub fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        self.env.replica_config(partition)
    }

    /// Partitions on the move, and whom they wait for.
    #[must_use]
    pub fn moves(&self) -> Vec<MoveStatus> {
        self.dispatcher.rebalancer.moves(&self.env.view)
    }

    /// Whether this node is to leave, and has nothing left here that others may need. It takes nothing in from the view
    /// on that says so, therefore this stays true.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let is_empty = self.local.partitions.is_empty() && self.local.hints.count() == 0 && self.moves().is_empty();
        // With a new disk it does not know what it owns.
        let knows_all_configs = || self.env.partitions().all(|partition| self.env.replica_config(partition).is_known());
        self.env.view.is_leaving() && (is_empty && knows_all_configs() || self.env.has_bug(InjectedBug::LeaveAtOnce))
    }

    /// How many partitions have a place here.
    #[must_use]
    pub fn local_partition_count(&self) -> usize {
        self.local.partitions.len()
    }

    /// Hints that are kept here: how many, and their bytes.
    #[must_use]
    pub fn hint_usage(&self) -> (u64, u64) {
        (self.local.hints.count(), self.local.hints.bytes())
    }

    /// How long this process has known of the oldest hint that is kept here.
    #[must_use]
    pub fn oldest_hint_age(&self, now: Now) -> core::time::Duration {
        let since =
            self.local.hints.targets.values().filter(|target| target.count > 0).map(|target| target.oldest_since).min();
        since.map_or(core::time::Duration::ZERO, |since| now.instant.since(since))
    }

    /// Hints that did not go home since this was asked last.
    pub fn take_orphan_hints(&mut self) -> Vec<OrphanHint> {
        std::mem::take(&mut self.local.hints.orphans.reports)
    }

    /// Injects a bug, so that a test can show that a checker detects it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn inject_bug(&mut self, bug: InjectedBug) {
        self.env.injected_bug = Some(bug);
    }
}

#[cfg(test)]
mod tests;
