//! The shard: the machines above composed, for one share of a node's partitions.
//!
//! This is the one thing that both the server's driver and the simulator run. A turn is:
//!
//! ```text
//!   handle_request / handle_answer / handle_read / handle_tick ..   any number of inputs
//!   take_turn  -> a Batch, to be committed as one
//!   handle_committed(sequence)   releases what the turn has to say
//!   handle_durable(sequence)     releases what had to wait for the fsync (durability `sync`)
//!   drain      -> Outputs, for the caller to carry out
//! ```
//!
//! Nothing leaves before the commit of the turn that it belongs to: replication, replies and answers to peers alike.
//! With durability `sync`, confirmations of writes, and reads that show a version which is not fsynced yet, also wait
//! for [`Shard::handle_durable`]. A failed commit releases nothing, and the node ends.
//!
//! Invariants: one item is read from the disk once at a time (a latch queues the operations behind it, in order); a
//! request is answered exactly once, at its deadline at the latest; every queue has a named bound.
//!
//! *Caveats.* Membership comes from outside as peers going up and down.

mod anti_entropy;
mod dispatch;
mod env;
mod expiry;
mod handoff;
mod local;
mod orphan_hints;
mod reaping;
mod rebalance;
mod repair;
mod replica;
mod requests;
mod transfer;

pub use env::{Broken, Counters, EXPIRING, Now, Output, PlainCount, ShardConfig, Source, SourceId};
pub use local::{Room, SETTLING, Space, StrayHint, Why};
pub use rebalance::{ABSENT_AFTER, Move};
pub use requests::{Measures, PEERS_MAX, SlowPeer, SlowRequest, TABLES_MAX, TableMeasures, Verb, VerbMeasures};

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::membership::WallBounds;
use quorate_protocol::merkle::Tree;
use quorate_protocol::replica::{
    Batch, HintPage, ItemPage, Partition, PartitionClock, RangePage, ReadError, ReadId, ScanPage, Storage,
};
use quorate_protocol::ring::Holding;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::Frame;

use self::dispatch::Machines;
use self::env::{Ground, Weight};
use self::local::{Copies, Holdings, Waiter};

/// Whether this build can inject bugs. The `quorate` binary asserts that its release build cannot.
pub const FAULT_INJECTION: bool = cfg!(feature = "fault-injection");

/// One share of a node's partitions.
#[derive(Debug)]
pub struct Shard {
    ground: Ground,
    held: Holdings,
    machines: Machines,
    /// What may leave: its turn is committed.
    ready: Vec<Output>,
    weight: Weight,
}

impl Shard {
    /// A shard of a member node. Reads clock and log of its partitions.
    ///
    /// # Errors
    /// A partition's own state cannot be read; the node must not start over it.
    pub fn new(
        config: ShardConfig,
        view: Arc<View>,
        seed: [u8; 32],
        storage: &mut dyn Storage,
    ) -> Result<Self, ReadError> {
        let mut holdings = BTreeMap::new();
        let mut malformed = None;
        storage.load_holdings(&mut |partition, record| match Holding::from_record(record) {
            Ok(holding) => drop(holdings.insert(partition, holding)),
            Err(error) => malformed = Some(ReadError(format!("who owns partition {partition}: {error}"))),
        })?;
        malformed.map_or(Ok(()), Err)?;
        let mut ground = Ground::new(config, view, seed, holdings);
        let mut held = Holdings::load(&mut ground, storage)?;
        let machines = Machines::new(&mut ground, &mut held);
        Ok(Self { ground, held, machines, ready: Vec::new(), weight: Weight::default() })
    }

    /// Gives an input to the machines, with all that they stand on.
    fn input<T>(
        &mut self,
        now: Now,
        storage: &mut dyn Storage,
        act: impl FnOnce(&mut Machines, &mut Copies<'_>) -> T,
    ) -> T {
        let copies = &mut Copies { now, ground: &mut self.ground, held: &mut self.held, storage };
        let done = act(&mut self.machines, copies);
        self.machines.take_notes(copies);
        done
    }

    /// What the shard goes by.
    #[must_use]
    pub fn view(&self) -> &Arc<View> {
        &self.ground.view
    }

    /// Goes by another view of the cluster from here on. It was made of the present one: members keep their numbers.
    /// Partitions that a newer layout gives to others begin to move.
    pub fn adopt_view(&mut self, now: Now, view: Arc<View>, storage: &mut dyn Storage) {
        self.ground.adopt_view(view);
        self.held.forget_gone(&self.ground);
        self.input(now, storage, |machines, copies| machines.moving.handle_view(copies));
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
        if !self.held.partitions.contains_key(&partition) {
            self.held.begin_partition(&mut self.ground, partition, storage)?;
        }
        self.input(now, storage, |machines, copies| machines.moving.handle_created(copies, partition));
        Ok(())
    }

    /// Counts since the start.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.ground.counters
    }

    /// What was measured since the start.
    #[must_use]
    pub fn measures(&self) -> &Measures {
        &self.machines.requests.ledger.measures
    }

    /// The part of its usual pace that background work has, in thousandths: 62 to 1,000.
    #[must_use]
    pub fn background_permille(&self) -> u32 {
        self.ground.throttle.share_permille()
    }

    /// Bytes that the present turn writes and sends so far: a turn that grows heavy is ended early.
    pub fn turn_bytes(&mut self) -> usize {
        self.weight.of(&self.held.batch.mutations, &self.ground.said)
    }

    /// Requests under way.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.machines.requests.ledger.operations.len() + self.machines.scans.len() + self.machines.ranges.len()
    }

    /// Bytes that the requests under way hold.
    #[must_use]
    pub fn bytes_in_flight(&self) -> usize {
        self.machines.requests.ledger.operations.bytes()
    }

    /// Whether this node's answers count toward R (rule 4).
    pub fn set_unverified(&mut self, unverified: bool) {
        self.ground.config.unverified = unverified;
        match unverified {
            true => {
                self.held.doubt_all(&self.ground);
                self.machines.moving.handle_doubt(self.ground.view.me);
            }
            false => self.held.trust(),
        }
    }

    /// Whether any partition's answers do not count toward R yet. A disk that may have lost something may also have
    /// lost that this node owns a partition: others have to say so first.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        let view = &self.ground.view;
        let is_to_ask =
            |partition| view.layout.is_owner(partition, view.me) && !self.ground.holding(partition).is_known();
        !self.held.unverified.is_empty() || self.ground.config.unverified && self.ground.partitions().any(is_to_ask)
    }

    /// From here on client requests are refused as `Stopping`; what is under way is finished.
    pub fn begin_stop(&mut self) {
        self.ground.stopping = true;
    }

    /// Takes a measurement of the disk.
    pub fn set_room(&mut self, room: Room, space: Space) {
        (self.held.room, self.held.space) = (room, space);
    }

    /// How much room the shard believes there is.
    #[must_use]
    pub fn room(&self) -> Room {
        self.held.room
    }

    /// Where this node's wall clock has to be to agree with most members'.
    pub fn set_wall_bounds(&mut self, bounds: WallBounds) {
        (self.machines.requests.walls, self.machines.sweeping.walls) = (bounds, bounds);
    }

    /// From here on clients' requests that take this long are accounted for; `None` for none. What that costs a
    /// request that is not slow: a few numbers in its place, whatever the threshold.
    pub fn account_for_slow(&mut self, threshold: Option<Duration>) {
        self.machines.requests.ledger.slow.threshold = threshold;
    }

    /// The accounts since the last call.
    pub fn take_slow(&mut self) -> Vec<SlowRequest> {
        std::mem::take(&mut self.machines.requests.ledger.slow.accounts)
    }

    /// Takes a frame in which somebody asks something of this node.
    pub fn handle_request(&mut self, now: Now, source: Source, frame: Frame, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.handle_request(copies, source, frame));
    }

    /// Takes a peer's answer to something that this shard asked.
    pub fn handle_answer(&mut self, now: Now, peer: PeerIndex, frame: Frame, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.handle_answer(copies, peer, frame));
    }

    /// A frame to a peer could not be handed over (its lane is full, or just closed): unknown, at once.
    pub fn handle_send_failed(&mut self, now: Now, peer: PeerIndex, correlation: u64, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.handle_send_failed(copies, peer, correlation));
    }

    /// A peer's link came up or went down. What was asked of one that went down is unknown.
    pub fn handle_peer(&mut self, now: Now, peer: PeerIndex, up: bool, storage: &mut dyn Storage) {
        let before = self.ground.peers.is_up(peer);
        self.ground.peers.set_up(peer, up);
        // A link that breaks loses what was on it, also when nobody was to be asked over it.
        if !up || self.ground.peers.is_up(peer) != before {
            self.input(now, storage, |machines, copies| machines.handle_peer(copies, peer));
        }
    }

    /// The members agree that a peer does not answer, or that it does again. Advice: who owns what stays as it is.
    pub fn handle_standing(&mut self, now: Now, peer: PeerIndex, reachable: bool, storage: &mut dyn Storage) {
        let before = self.ground.peers.is_up(peer);
        self.ground.peers.set_reachable(peer, reachable);
        if self.ground.peers.is_up(peer) != before {
            self.input(now, storage, |machines, copies| machines.handle_peer(copies, peer));
        }
    }

    /// When [`Shard::handle_tick`] is due next.
    #[must_use]
    pub fn next_deadline(&mut self) -> Option<Instant> {
        self.machines.next_wake(&self.ground, &self.held)
    }

    /// Lets the timers that are due act.
    pub fn handle_tick(&mut self, now: Now, storage: &mut dyn Storage) {
        self.input(now, storage, Machines::handle_tick);
    }

    /// Takes the result of a read that was `Pending`, and lets everything that waited for it go on, in order.
    pub fn handle_read(
        &mut self,
        now: Now,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.input(now, storage, |machines, copies| machines.handle_read(copies, id, result));
    }

    /// Takes the page of a scan that the storage was asked for.
    pub fn handle_scan(&mut self, id: ReadId, result: Result<ScanPage, ReadError>) {
        self.machines.scans.handle_page(&mut self.ground, id, result);
    }

    /// Takes a page of items that the storage was asked for.
    pub fn handle_items(&mut self, now: Now, id: ReadId, page: Result<ItemPage, ReadError>, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.handle_items(copies, id, page));
    }

    /// Takes a page of hints that the storage was asked for.
    pub fn handle_hints(&mut self, now: Now, id: ReadId, page: Result<HintPage, ReadError>, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.handle_hints(copies, id, page));
    }

    /// Takes a page of a range that the storage was asked for.
    pub fn handle_range(
        &mut self,
        now: Now,
        id: ReadId,
        page: Result<RangePage, ReadError>,
        storage: &mut dyn Storage,
    ) {
        self.input(now, storage, |machines, copies| machines.ranges.handle_page(copies, id, page));
    }

    /// Whether [`Shard::take_turn`] has something to write or release.
    #[must_use]
    pub fn has_turn(&self) -> bool {
        let writes = !self.held.batch.mutations.is_empty() || !self.held.items.touched.is_empty();
        writes || !self.ground.said.is_empty() || self.held.release.has_turn()
    }

    /// Ends the turn: everything that it writes, to be committed as one. The caller goes on with
    /// [`Shard::handle_committed`], or ends the node.
    pub fn take_turn(&mut self, now: Now) -> Batch {
        self.weight = Weight::default();
        for partition in std::mem::take(&mut self.held.items.touched) {
            if let Some(state) = self.held.partitions.get_mut(&partition) {
                state.seal(now.wall, &mut self.held.batch);
            }
        }
        let mut batch = std::mem::take(&mut self.held.batch);
        self.held.trees.outdate_stored(&mut batch);
        batch
    }

    /// The turn's batch is committed as `sequence`: what it has to say may leave. Returns whether somebody waits for
    /// the fsync of it.
    pub fn handle_committed(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) -> bool {
        let written = self.held.items.committed();
        self.ready.append(&mut self.ground.said);
        for waiters in self.held.release.commit(sequence, written) {
            self.release(now, waiters, storage);
        }
        self.held.release.wants_fsync()
    }

    /// Everything committed up to `sequence` is fsynced.
    pub fn handle_durable(&mut self, now: Now, sequence: u64, storage: &mut dyn Storage) {
        while let Some(waiters) = self.held.release.next_durable(sequence) {
            self.release(now, waiters, storage);
        }
    }

    fn release(&mut self, now: Now, waiters: Vec<Waiter>, storage: &mut dyn Storage) {
        self.input(now, storage, |machines, copies| machines.release(copies, waiters));
        // What this produced belongs to no batch, unless a write came of it: then it waits for that one's commit.
        if self.held.batch.mutations.is_empty() && !self.held.release.has_waiters() {
            self.ready.append(&mut self.ground.said);
        }
    }

    /// The turn's batch could not be committed: nothing of it is released, ever. The node ends.
    pub fn handle_commit_failed(&mut self) {
        self.ground.stopping = true;
        self.ground.said.clear();
        self.ready.clear();
        self.held.release.abandon_turn();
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
            self.held.batch.mutations.is_empty() && self.held.items.touched.is_empty(),
            "trees are stored after the last turn"
        );
        if self.room() != Room::Plenty {
            return Batch::default();
        }
        let (bits, partitions) = (self.ground.view.layout.partition_bits(), &self.held.partitions);
        let sequence = |partition: PartitionId| partitions.get(&partition).map_or(0, Partition::last_change);
        self.held.trees.store_some(bits, sequence)
    }

    /// Since when all partitions are known to agree with their other owners' copies, nanoseconds of this process;
    /// `None` while some pair was never compared to the end.
    #[must_use]
    pub fn in_sync_since(&self) -> Option<Instant> {
        self.machines.exchanges.schedule.oldest_in_sync()
    }

    /// Since when a partition is known to agree with all its other owners' copies; `None` while that is not known.
    #[must_use]
    pub fn partition_in_sync_since(&self, partition: PartitionId) -> Option<Instant> {
        self.machines.exchanges.schedule.partition_in_sync(partition)
    }

    /// The same of each partition of this shard, in order.
    pub fn partitions_in_sync(&self) -> impl Iterator<Item = (PartitionId, Option<Instant>)> {
        self.held.partitions.keys().map(|partition| (*partition, self.partition_in_sync_since(*partition)))
    }

    /// The hash tree of a partition; `None` while it is being built.
    #[must_use]
    pub fn tree(&self, partition: PartitionId) -> Option<&Tree> {
        self.held.trees.get(partition).filter(|tree| tree.is_ready())
    }

    /// The clock of a partition that this shard has.
    #[must_use]
    pub fn clock(&self, partition: PartitionId) -> Option<&PartitionClock> {
        self.held.partitions.get(&partition).map(Partition::clock)
    }

    /// Has everything that is stored compared with what should be, in the background and throttled.
    pub fn verify(&mut self, now: Now) {
        self.held.trees.verify_all();
        self.machines.exchanges.look_by(now.instant);
    }

    /// Items that wait to be reaped or stripped.
    #[must_use]
    pub fn reapable(&self) -> usize {
        self.held.reapable.len() + self.machines.reaping.in_round()
    }

    /// Items with values that will be over some time, as far as they are remembered.
    #[must_use]
    pub fn expiring(&self) -> usize {
        self.held.lifetimes.len()
    }

    /// Who owns a partition of this shard, as far as this node knows.
    #[must_use]
    pub fn holding(&self, partition: PartitionId) -> &Holding {
        self.ground.holding(partition)
    }

    /// Partitions on the move, and whom they wait for.
    #[must_use]
    pub fn moves(&self) -> Vec<Move> {
        self.machines.moving.moves(&self.ground.view)
    }

    /// Whether this node is to leave, and has nothing left here that others may need. It takes nothing in from the view
    /// on that says so, therefore this stays true.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let is_empty = self.held.partitions.is_empty() && self.held.hints.count() == 0 && self.moves().is_empty();
        // With a new disk it does not know what it owns.
        let is_told = || self.ground.partitions().all(|partition| self.ground.holding(partition).is_known());
        self.ground.view.is_leaving() && (is_empty && is_told() || self.ground.breaks(Broken::LeaveAtOnce))
    }

    /// Whether something of a partition is being reaped, or waits for others to agree.
    #[must_use]
    pub fn is_reaping(&self, partition: PartitionId) -> bool {
        self.machines.reaping.is_at(partition) || self.held.reapable.will_ask(partition)
    }

    /// How many partitions have a place here.
    #[must_use]
    pub fn held_partitions(&self) -> usize {
        self.held.partitions.len()
    }

    /// Hints that are kept here: how many, and their bytes.
    #[must_use]
    pub fn hint_stock(&self) -> (u64, u64) {
        (self.held.hints.count(), self.held.hints.bytes())
    }

    /// How long this process has known of the oldest hint that is kept here.
    #[must_use]
    pub fn oldest_hint(&self, now: Now) -> core::time::Duration {
        let since = self.held.hints.homes.values().filter(|home| home.count > 0).map(|home| home.since).min();
        since.map_or(core::time::Duration::ZERO, |since| now.instant.since(since))
    }

    /// Hints that did not go home since this was asked last.
    pub fn take_strays(&mut self) -> Vec<StrayHint> {
        std::mem::take(&mut self.held.hints.strays.told)
    }

    /// Injects a bug, so that a test can show that a checker detects it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn break_rule(&mut self, rule: Broken) {
        self.ground.broken = Some(rule);
        if rule == Broken::TrimNeededLog {
            self.held.partitions.values_mut().for_each(Partition::neglect_clock);
        }
    }
}

#[cfg(test)]
mod tests;
