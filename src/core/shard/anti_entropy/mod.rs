//! Anti-entropy (Dynamo 4.7): keeps replicas equal even if their items are never read.
//!
//! An exchange between two replicas of a partition has these steps:
//!
//! 1. Compare the Merkle roots, then the inner nodes, then the leaves below the inner nodes that differ.
//! 2. Pause and compare the differing leaves again, to ignore writes that were in flight.
//! 3. Find the differing items of the remaining leaves in one pass over both digest indexes (see the `diff` module).
//! 4. Send the differing items in both directions.
//! 5. If a leaf had no differing records, compare it a last time. Unless it has changed, a disk has lost data.
//!
//! [`Exchange`] is the state machine of the initiating replica; the peer only replies. [`ExchangeSchedule`] chooses the
//! next partition and peer: every pair periodically, and pairs that may have missed a write immediately.
//!
//! An exchange with a distant peer extends its pause while a nearer peer is being compared, whose items are cheaper.
//! The number of items in flight follows the link and the sizes of the items so far (see `env::window`).
//!
//! No state is kept between exchanges. An interrupted exchange starts over, but the items that it synced no longer
//! differ.
//!
//! [`AntiEntropy`] executes the steps: it sends requests, lists local keys, and fetches and pushes the items that
//! differ. It also drives the building and scrubbing of Merkle trees. The responding side is in `replica/compare.rs`.

mod diff;
mod exchange;
mod schedule;
#[cfg(test)]
mod tests;

pub(crate) use diff::{diff_range, diff_reply};
pub(crate) use schedule::ExchangePair;

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::latency::PeerRank;
use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::replica::{DigestRange, ItemKey, ItemPage, ReadError, ReadId, UnreadableCopy, decode_verified};
use quorate_protocol::ring::ReplicaRole;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    BulkRepair, CompareReply, CompareRequest, DiffReply, Failure, FailureCode, Frame, Kind, MergeRequest, ReadReply,
    ReadRequest, ReadResult, ReplicaVotes, decode_control,
};
use rand_core::Rng;

use self::exchange::{Exchange, ExchangeOutcome, ExchangeStep, SyncResult};
use self::schedule::{ExchangeSchedule, RUNNING_MAX};
use crate::env::{ANNOUNCE_INTERVAL, Correlation, InjectedBug, Now, ShardEnv, Ticket, TicketTable, Window};
use crate::local::{
    CheckResult, ItemRef, LocalCopy, LocalRead, LocalState, PAGE_ITEMS, PeerCopy, ShardContext, StoreCause, StoredItem,
    TreePageResult, VoteState, pairs_of,
};
use crate::transfer::is_canceled;

/// Delay before a differing Merkle leaf is compared again. It is long enough for in-flight writes to reach both
/// replicas.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// Minimum time after a peer comes up before an exchange with it lists items. The nodes that hold hints need it to
/// reconnect and announce their delivery. Each exchange waits up to twice as long, so that one of them goes first.
const RECONNECT_DELAY: Duration = Duration::from_millis(1_500);
/// Number of differing items from which an exchange is a bulk repair. Writes in flight rarely account for as many.
const BULK_ITEMS: u64 = 64;
/// Maximum time for which an exchange waits for bulk repairs: enough for millions of key hints, but less than half of a
/// default purge epoch.
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_secs(120);
/// Number of items with which an exchange over a long link starts, before their sizes are known. Its window then
/// doubles with each round trip.
const INITIAL_WINDOW: usize = 2;
/// Time without progress after which an anti-entropy exchange with another replica fails.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum interval between two checks for anti-entropy exchanges that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Base pause between anti-entropy steps that read or transfer items. It applies only while background work is
/// throttled, and grows with the throttling.
const STEP_INTERVAL: Duration = Duration::from_millis(1);
/// Time for which a verification or a move waits for a scrub to explain a Merkle leaf that differs without a reason.
///
/// After that, the leaf counts as compared, because all of its records are equal.
const UNREADABLE_GRACE: Duration = Duration::from_secs(15);
/// Delay before anti-entropy is repeated with a replica that may lack acknowledged writes. The delay applies when a
/// partition move is waiting for that replica to catch up. Polling is necessary because replicas do not announce that
/// they have caught up.
const UNVERIFIED_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The state of one anti-entropy round in progress, in which this node and one peer compare and repair their copies of
/// a partition.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct RunningExchange {
    pair: ExchangePair,
    exchange: Exchange,
    deadline: Instant,
    pause_until: Option<Instant>,
    /// The time until which the next anti-entropy step is delayed to give priority to client requests.
    throttled_until: Option<Instant>,
    /// Whether `drive` is already executing the steps of this anti-entropy exchange. Prevents unbounded recursion when
    /// steps complete immediately.
    is_driving: bool,
    /// The generation numbers of the local and the peer's copy of the partition when this anti-entropy run began. A
    /// copy gets a new number whenever it may have lost data. The run fails if either number changes.
    incarnation: u64,
    peer_incarnation: Option<u64>,
    /// Whether anti-entropy with the peer must be repeated because the peer was behind. Either it had not entered the
    /// current purge epoch, or it was still purging tombstones.
    peer_lags: bool,
    /// Whether the other replica may lack acknowledged writes.
    peer_unverified: bool,
    /// The worst state of its votes that the other replica has reported in this exchange.
    peer_votes: ReplicaVotes,
    /// Whether only one replica is repaired, because the peer's disk is full and has rejected an item, or because the
    /// local replica's move is canceled.
    is_one_way: bool,
    /// Whether a disk failed to read one of the differing items.
    has_read_error: bool,
    /// Whether a lost item was skipped without a placeholder, so that the exchange cannot count as catching up.
    has_skipped_loss: bool,
    /// Whether the exchange was ended in order to wait for a bulk repair, a snapshot or more urgent exchanges.
    is_deferred: bool,
    /// Whether the exchange began in the second pass of a recovery of votes.
    is_second_pass: bool,
    /// The time before which the exchange lists no items, unless it is awaited. See [`RECONNECT_DELAY`].
    list_after: Instant,
    /// The number of differing items found so far.
    differences: u64,
    /// The number of items that have been merged, and a moving average of their sizes.
    merged: usize,
    item_bytes: usize,
    started_at: Instant,
    /// The earliest time at which the exchange next announces itself as a bulk repair.
    announce_at: Instant,
}

impl RunningExchange {
    /// Counts the exchange toward the check of an unchecked copy, unless it began in an earlier pass.
    fn record_check(&self, cx: &mut ShardContext<'_>, result: CheckResult) {
        if self.is_second_pass || !cx.is_second_pass(self.pair.partition) {
            cx.record_check(self.pair, result);
        }
    }

    fn record_item_size(&mut self, bytes: usize) {
        self.merged += 1;
        // A larger item counts at once, because the window is filled before the next one arrives.
        self.item_bytes =
            if bytes > self.item_bytes { bytes.midpoint(self.item_bytes) } else { (self.item_bytes * 15 + bytes) / 16 };
    }

    /// Counts a differing item, and announces the exchange as a bulk repair to both replicas once there are many.
    fn count_difference(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let partition = self.pair.partition;
        self.differences += 1;
        if self.differences >= BULK_ITEMS && self.announce_at <= now {
            self.announce_at = now.after(ANNOUNCE_INTERVAL);
            cx.env_mut().bulk_repairs.mark_active(now, partition);
            cx.send_rpc(self.pair, Kind::BulkRepair, &BulkRepair { partition });
        }
    }
}

/// An outstanding request of an anti-entropy exchange, with the state needed to handle the reply.
#[derive(Debug)]
enum ExchangeRpc {
    Compare { exchange: u64 },
    Diff { exchange: u64 },
    Fetch { exchange: u64, key: ItemKey },
    Push { exchange: u64, key: ItemKey, on_success: SyncResult },
}

impl ExchangeRpc {
    /// Returns the ID of the anti-entropy exchange that sent the request.
    const fn exchange(&self) -> u64 {
        match self {
            Self::Compare { exchange }
            | Self::Diff { exchange }
            | Self::Fetch { exchange, .. }
            | Self::Push { exchange, .. } => *exchange,
        }
    }
}

/// An item that differs between two replicas and is waiting for a read of the local copy before it is merged.
#[derive(Debug)]
struct PendingMerge {
    exchange: u64,
    address: Address,
    /// The peer's copy, or `None` if the local one decides whether to fetch it.
    theirs: Option<PeerCopy>,
}

/// The state machine that keeps a shard's partitions in sync with their other replicas, by scheduling Merkle tree
/// comparisons and repairing the items that differ.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    pub(crate) schedule: ExchangeSchedule,
    running: BTreeMap<u64, RunningExchange>,
    rpcs: BTreeMap<u64, ExchangeRpc>,
    pending_merges: TicketTable<PendingMerge>,
    /// The ID of the anti-entropy exchange that is waiting for each outstanding listing of items from disk.
    pages: BTreeMap<ReadId, u64>,
    /// The outstanding item listing for the Merkle tree that is being built or scrubbed.
    tree_page: Option<ReadId>,
    wake_at: Option<Instant>,
    /// For each partition-peer pair whose anti-entropy exchanges encounter unreadable items, the time of the first such
    /// exchange.
    unreadable_since: BTreeMap<ExchangePair, Instant>,
    /// The time at which each pair first waited for a bulk repair since its last completed exchange.
    deferred_since: BTreeMap<ExchangePair, Instant>,
    /// The time at which each peer last came up.
    up_since: BTreeMap<u16, Instant>,
}

impl AntiEntropy {
    /// Requests the next page of items for a Merkle tree build or scrub, if one is due.
    fn build_trees(&mut self, cx: &mut ShardContext<'_>) {
        let Some((partition, after)) = cx.start_tree_page() else { return };
        let id = cx.next_read_id();
        let range = DigestRange::all(partition, after.unwrap_or_default(), PAGE_ITEMS);
        self.tree_page = Some(id);
        cx.list_digests(id, range);
    }

    /// Handles a page of items that was read for a Merkle tree build or scrub.
    fn handle_tree_page(&mut self, cx: &mut ShardContext<'_>, page: Result<ItemPage, ReadError>) {
        self.tree_page = None;
        cx.env_mut().counters.unreadable += u64::from(page.is_err());
        match cx.finish_tree_page(page.ok()) {
            TreePageResult::InProgress => {}
            TreePageResult::Built => cx.env_mut().counters.merkle_trees_built += 1,
            TreePageResult::Scrubbed => cx.env_mut().counters.merkle_trees_scrubbed += 1,
            TreePageResult::Mismatch(partition) => cx.handle_scrub_mismatch(partition),
        }
        self.wake_by(cx.now().instant);
    }

    /// Creates a shard's anti-entropy state machine and schedules a comparison of every local partition with each of
    /// its other owners.
    pub(crate) fn new(env: &ShardEnv, local: &mut LocalState) -> Self {
        let now = Instant::from_nanos(0);
        let mut anti_entropy = Self { wake_at: Some(now), ..Self::default() };
        for pair in local.pairs(env) {
            // The node may have missed writes while it was down.
            anti_entropy.schedule.add(pair, now, true);
        }
        local.schedule_tree_builds();
        if env.config.verification != Verification::Verified {
            local.mark_all_unverified(env);
        }
        anti_entropy
    }

    /// Returns the time at which anti-entropy next needs a call to `handle_tick`.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Schedules an early anti-entropy exchange for the given partition and peer, for example because the peer may have
    /// missed a write.
    pub(crate) fn schedule_soon(&mut self, now: Now, pair: ExchangePair) {
        self.schedule.mark_dirty(pair, now.instant);
        self.wake_by(now.instant);
    }

    /// Cancels and reschedules the anti-entropy exchanges of `partition` after its owners changed or this node dropped
    /// its copy.
    pub(crate) fn handle_ownership_change(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let in_partition = |(exchange_id, running): (&u64, &RunningExchange)| {
            (running.pair.partition == partition).then_some(*exchange_id)
        };
        let canceled: Vec<u64> = self.running.iter().filter_map(in_partition).collect();
        for exchange_id in canceled {
            self.fail_exchange(cx, exchange_id);
        }
        self.schedule.remove(partition);
        cx.local_mut().mark_unrepaired(partition);
        self.unreadable_since.retain(|pair, _| pair.partition != partition);
        self.deferred_since.retain(|pair, _| pair.partition != partition);
        if cx.local().has_partition(partition) {
            for pair in pairs_of(cx.env(), partition) {
                self.schedule.add(pair, cx.now().instant, true);
            }
        }
        self.wake_by(cx.now().instant);
    }

    /// Restarts all anti-entropy exchanges when a new purge epoch begins, because only those that start within an epoch
    /// count toward completing it.
    pub(crate) fn handle_new_epoch(&mut self, cx: &mut ShardContext<'_>) {
        for exchange_id in self.running.keys().copied().collect::<Vec<_>>() {
            self.fail_exchange(cx, exchange_id);
        }
        cx.local_mut().mark_all_unrepaired();
        for pair in cx.local().pairs(cx.env()) {
            self.schedule_soon(cx.now(), pair);
        }
    }

    /// Schedules early anti-entropy exchanges with a peer that came up, or fails the running ones with a peer that went
    /// down.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let peer_index = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        if up {
            self.up_since.insert(peer_index, cx.now().instant);
            self.schedule.mark_peer_dirty(peer_index, cx.now().instant);
            return self.wake_by(cx.now().instant);
        }
        let with_peer = |(exchange_id, running): (&u64, &RunningExchange)| {
            (running.pair.peer == peer_index).then_some(*exchange_id)
        };
        let lost: Vec<u64> = self.running.iter().filter_map(with_peer).collect();
        for exchange_id in lost {
            self.fail_exchange(cx, exchange_id);
        }
    }

    pub(crate) fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// Returns whether anti-entropy needs a call to `handle_tick` now.
    pub(crate) fn is_due(&self, now: Now) -> bool {
        self.wake_at.is_some_and(|at| at <= now.instant)
    }

    /// Resumes paused anti-entropy exchanges, fails those that timed out, and starts those that are due.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        cx.env_mut().throttle.advance(now);
        self.build_trees(cx);
        let due: Vec<u64> = self.running.keys().copied().collect();
        for exchange_id in due {
            let waits_for_nearer = self.waits_for_nearer_peer(cx, exchange_id);
            let Some(running) = self.running.get_mut(&exchange_id) else { continue };
            if running.pause_until.is_some_and(|until| until <= now) {
                // This is not decided when the pause begins, because every node is briefly unverified after a restart.
                if now < running.list_after && !cx.awaits_exchange(running.pair) {
                    running.pause_until = Some(running.list_after);
                    continue;
                }
                if waits_for_nearer {
                    running.pause_until = Some(now.after(RECHECK_DELAY));
                    running.deadline = now.after(EXCHANGE_TIMEOUT);
                    continue;
                }
                running.pause_until = None;
                running.exchange.handle_pause();
                self.drive(cx, exchange_id);
            } else if running.throttled_until.is_some_and(|until| until <= now) {
                self.drive(cx, exchange_id);
            } else if running.deadline <= now && !self.waits_for_link(cx, exchange_id) {
                self.fail_exchange(cx, exchange_id);
            }
        }
        let skip_at = cx.poll_vote_check();
        let running_max = cx.env().throttle.concurrency(RUNNING_MAX);
        while self.schedule.running() < running_max {
            let urgent = |pair| cx.awaits_exchange(pair);
            let distance = |pair: ExchangePair| cx.env().peers.distance(PeerIndex::new(pair.peer));
            let Some(pair) = self.schedule.start_next(now, |pair| can_start(cx, pair), urgent, distance) else {
                break;
            };
            self.start_exchange(cx, pair);
        }
        // At the concurrency limit no timer is needed, because finishing an exchange triggers a tick.
        let has_capacity = self.schedule.running() < running_max;
        let scheduled = if has_capacity { self.schedule.next_due(|pair| can_start(cx, pair)) } else { None };
        let wake_time = |running: &RunningExchange| {
            running.pause_until.or(running.throttled_until).or(Some(running.deadline).filter(|at| now < *at))
        };
        let running = self.running.values().filter_map(wake_time);
        let next = running.chain(scheduled).chain(skip_at).chain(cx.local().trees().next_page_at()).min();
        let latest = now.after(POLL_INTERVAL);
        self.wake_at = Some(next.map_or(latest, |next| next.min(latest)));
    }

    /// Returns whether a busy link explains why an exchange has made no progress: I36 (congestion is not failure).
    fn waits_for_link(&self, cx: &ShardContext<'_>, exchange_id: u64) -> bool {
        let Some(running) = self.running.get(&exchange_id) else { return false };
        let now = cx.now().instant;
        let peer = PeerIndex::new(running.pair.peer);
        let mut rpcs = self.rpcs.iter().filter(|(_, rpc)| rpc.exchange() == exchange_id);
        rpcs.any(|(id, _)| cx.env().is_in_transit(peer, Correlation::rpc(*id), EXCHANGE_TIMEOUT, now))
            || cx.env().may_be_receiving(peer, now.since(running.deadline) + EXCHANGE_TIMEOUT, now)
    }

    /// Returns whether a paused exchange should let one with a nearer peer remove the partition's differences first.
    fn waits_for_nearer_peer(&self, cx: &ShardContext<'_>, exchange_id: u64) -> bool {
        let Some(paused) = self.running.get(&exchange_id).filter(|exchange| exchange.pause_until.is_some()) else {
            return false;
        };
        let now = cx.now().instant;
        let peers = &cx.env().peers;
        let distance = peers.distance(PeerIndex::new(paused.pair.peer));
        let is_nearer = |other: &RunningExchange| {
            let peer = PeerIndex::new(other.pair.peer);
            other.pair.partition == paused.pair.partition
                && peers.distance(peer) < distance
                && peers.rank(peer, now) != PeerRank::Stalled
        };
        self.running.values().any(is_nearer)
            && now.since(paused.started_at) < DEFERRAL_MAX
            && !cx.vote_check_awaits(paused.pair)
    }

    /// Sizes the window of an exchange over a long link. The exchanges that are syncing items with one peer share it.
    fn update_window(&mut self, env: &ShardEnv, exchange_id: u64) {
        let Some(peer) = self.running.get(&exchange_id).map(|running| running.pair.peer) else { return };
        let Some(window) = Window::of_long_link(env.peers.latency.link(PeerIndex::new(peer))) else { return };
        let sharing = self
            .running
            .values()
            .filter(|exchange| exchange.pair.peer == peer && exchange.differences > 0)
            .count()
            .max(1);
        if let Some(running) = self.running.get_mut(&exchange_id) {
            let share = window.items_of(running.item_bytes) / sharing;
            running.exchange.set_window(share.min(INITIAL_WINDOW + running.merged));
        }
    }

    fn start_exchange(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair) {
        cx.env_mut().counters.exchanges_started += 1;
        cx.env_mut().last_rpc_id += 1;
        let exchange_id = cx.env().last_rpc_id;
        let deadline = cx.now().instant.after(EXCHANGE_TIMEOUT);
        let exchange = Exchange::new(pair.partition, cx.env().view.layout.partition_bits());
        let pause_until = None;
        let throttled_until = None;
        let is_driving = false;
        let delay = RECONNECT_DELAY + RECONNECT_DELAY * (cx.env_mut().rng.next_u32() % 1_024) / 1_024;
        let running = RunningExchange {
            pair,
            exchange,
            deadline,
            pause_until,
            throttled_until,
            is_driving,
            incarnation: cx.local().incarnation(pair.partition),
            peer_incarnation: None,
            peer_lags: false,
            peer_unverified: false,
            peer_votes: ReplicaVotes::Kept,
            is_one_way: false,
            has_read_error: false,
            has_skipped_loss: false,
            is_deferred: false,
            is_second_pass: cx.is_second_pass(pair.partition),
            list_after: self.up_since.get(&pair.peer).map_or(cx.now().instant, |since| since.after(delay)),
            differences: 0,
            merged: 0,
            item_bytes: 0,
            started_at: cx.now().instant,
            announce_at: cx.now().instant,
        };
        self.running.insert(exchange_id, running);
        self.drive(cx, exchange_id);
    }

    /// Executes the steps of an anti-entropy exchange until it finishes or has to wait.
    fn drive(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        match self.running.get_mut(&exchange_id) {
            Some(running) if !running.is_driving => running.is_driving = true,
            _ => return,
        }
        loop {
            let Some(running) = self.running.get_mut(&exchange_id) else { return };
            running.deadline = cx.now().instant.after(EXCHANGE_TIMEOUT);
            let pair = running.pair;
            if let Some(until) = running.throttled_until.filter(|until| *until > cx.now().instant) {
                running.is_driving = false;
                return self.wake_by(until);
            }
            running.throttled_until = None;
            let Some(step) = running.exchange.next_step() else {
                running.is_driving = false;
                return;
            };
            if cx.env().throttle.is_throttled() && matches!(step, ExchangeStep::Sync(_) | ExchangeStep::ListLocal(..)) {
                running.throttled_until = Some(cx.now().instant.after(cx.env().throttle.pause(STEP_INTERVAL)));
            }
            match step {
                ExchangeStep::Compare(inner) => {
                    let root = cx.local().trees().get(pair.partition).map_or(0, MerkleTree::root);
                    let request = CompareRequest { partition: pair.partition, root, inner };
                    let rpc = ExchangeRpc::Compare { exchange: exchange_id };
                    let rpc_id = cx.send_rpc(pair, Kind::Compare, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Pause => {
                    // The pause only saves work, and the node is not ready while a copy is unchecked.
                    let delay = if cx.copy_check_awaits(pair) { Duration::ZERO } else { RECHECK_DELAY };
                    let until = cx.now().instant.after(delay);
                    running.pause_until = Some(until);
                    self.wake_by(until);
                }
                ExchangeStep::ListLocal(range) => {
                    let id = cx.next_read_id();
                    self.pages.insert(id, exchange_id);
                    cx.list_digests(id, range);
                }
                ExchangeStep::Diff(request) => {
                    let rpc = ExchangeRpc::Diff { exchange: exchange_id };
                    let rpc_id = cx.send_rpc(pair, Kind::Diff, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Sync(_) if is_suspended(cx, pair) => self.defer_exchange(cx, exchange_id),
                ExchangeStep::Sync(difference) => {
                    running.count_difference(cx);
                    self.sync_item(cx, exchange_id, pair, difference);
                }
                ExchangeStep::Done(outcome) => {
                    self.finish_exchange(cx, exchange_id, outcome);
                    return;
                }
            }
        }
    }

    fn sync_item(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, pair: ExchangePair, key: Bytes) {
        cx.env_mut().counters.differences += 1;
        let key = ItemKey::from_bytes(key);
        let Some((key, (_, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else {
            return self.fail_exchange(cx, exchange_id);
        };
        if is_canceled(cx, pair.partition) {
            return self.read_and_merge(cx, exchange_id, pair.partition, &key, &address, None);
        }
        self.fetch(cx, exchange_id, pair, key, address);
    }

    fn fetch(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        pair: ExchangePair,
        key: ItemKey,
        address: Address,
    ) {
        // Fetch even an item that the peer did not list, because it may have lost only the index row.
        let request = ReadRequest { address, dots: Vec::new() };
        let rpc = ExchangeRpc::Fetch { exchange: exchange_id, key };
        let rpc_id = cx.send_rpc(pair, Kind::Read, &request);
        self.rpcs.insert(rpc_id, rpc);
    }

    /// Fetches an item for a copy whose move is canceled, unless the copy lacks it and so has nothing to hand over.
    fn fetch_if_stored(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        key: &ItemKey,
        address: &Address,
        copy: &LocalCopy,
    ) {
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        if matches!(copy, Ok(None)) {
            running.is_one_way = true;
            return self.finish_item(cx, exchange_id, key, SyncResult::Synced);
        }
        let pair = running.pair;
        self.fetch(cx, exchange_id, pair, key.clone(), address.clone());
    }

    /// Reads the local copy of an item. `theirs` is `None` if the result decides whether to fetch the peer's.
    fn read_and_merge(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        partition: PartitionId,
        key: &ItemKey,
        address: &Address,
        theirs: Option<PeerCopy>,
    ) {
        let ticket = Ticket::Exchange(self.pending_merges.next_id());
        let read = match &theirs {
            Some(PeerCopy::Readable(Some(theirs))) => {
                cx.read_for_merge(ItemRef::new(partition, key), address, ticket, &theirs.item)
            }
            _ => cx.read_local(ItemRef::new(partition, key), address, ticket),
        };
        match read {
            LocalRead::Ready(copy) => self.merge_and_push(cx, exchange_id, address, partition, key, theirs, copy),
            LocalRead::Pending => {
                self.pending_merges.insert(PendingMerge { exchange: exchange_id, address: address.clone(), theirs });
            }
            LocalRead::QueueFull => self.fail_exchange(cx, exchange_id),
        }
    }

    /// Resumes the merge of a differing item once the local copy has been read from disk.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        ItemRef { partition, key }: ItemRef<'_>,
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(PendingMerge { exchange, address, theirs }) = self.pending_merges.remove(id) else { return };
        self.merge_and_push(cx, exchange, &address, partition, key, theirs, copy);
    }

    /// Merges the peer's copy of an item into the local copy, and sends the result to the peer if its copy differs.
    #[expect(clippy::too_many_arguments, reason = "needs the exchange, the item's location and both copies")]
    fn merge_and_push(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Option<PeerCopy>,
        copy: LocalCopy,
    ) {
        let Some(theirs) = theirs else { return self.fetch_if_stored(cx, exchange_id, key, address, &copy) };
        let (ours, theirs) = match (copy, theirs) {
            (Ok(ours), PeerCopy::Readable(theirs)) => (ours, theirs),
            (Err(UnreadableCopy::Unavailable(_)), _) => return self.skip_unavailable(cx, exchange_id, key),
            (Err(_), _) if !cx.is_irreparable(key) => return self.skip_unavailable(cx, exchange_id, key),
            (ours, theirs) => {
                return self.sync_lost_item(cx, exchange_id, ItemRef::new(partition, key), address, &ours, theirs);
            }
        };
        // The exchange may have been canceled by a new purge epoch while the copy was being read.
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        let pair = running.pair;
        running.record_item_size(ours.iter().chain(&theirs).map(|copy| copy.record.len()).max().unwrap_or(0));
        let their_item = theirs.as_ref().map(|theirs| theirs.item.clone());
        let joined = theirs.and_then(|theirs| cx.joined(address, ours.as_ref(), theirs));
        if joined.as_ref().is_some_and(|joined| !joined.item.fits_record()) {
            cx.env_mut().oversized_item = Some(address.clone());
            return self.skip_unavailable(cx, exchange_id, key);
        }
        let is_identical = ours.as_ref().map(|ours| &ours.item) == their_item.as_ref();
        // The result to report once the peer has the merged item.
        let mut on_success = if is_identical { SyncResult::Identical } else { SyncResult::Synced };
        if let Some(joined) = &joined {
            let before = ours.as_ref().map_or(0, |stored| stored.record.len());
            let takes_over = cx.awaits_exchange(pair) && !is_leaving(cx, partition);
            match cx.check_space_for_item(key, before, joined.record.len()) {
                Ok(()) => cx.store(partition, key, ours.as_ref(), joined.clone(), StoreCause::Maintenance),
                // A replica that could not store the item must not become ready or verified.
                Err(_) if takes_over || cx.is_unverified(partition) => {
                    return self.fail_exchange(cx, exchange_id);
                }
                // The peer still receives the local versions.
                Err(_) => on_success = SyncResult::Unreadable,
            }
        } else if let Some(ours) = &ours {
            // The other side may have purged this record, and its index row may be lost here.
            cx.store_if_due(partition, key, ours);
        }
        let Some(stored) = joined.or(ours) else { return self.finish_item(cx, exchange_id, key, on_success) };
        if Some(&stored.item) == their_item.as_ref() {
            return self.finish_item(cx, exchange_id, key, on_success);
        }
        let request = MergeRequest { address: address.clone(), record: stored.record };
        let rpc = ExchangeRpc::Push { exchange: exchange_id, key: key.clone(), on_success };
        cx.env_mut().counters.exchange_items_sent += 1;
        let rpc_id = cx.send_rpc(pair, Kind::Merge, &request);
        self.rpcs.insert(rpc_id, rpc);
    }

    /// Decides whether anti-entropy continues after a peer with a full disk rejected an item. Returns `on_success` to
    /// continue, and a failure otherwise.
    ///
    /// If the local replica is catching up, anti-entropy continues: the replica only needs to receive items, and may
    /// have been added to relieve the full disk. If this node is giving up the partition, anti-entropy fails, because
    /// the node must hand over its data.
    fn continue_one_way(&mut self, cx: &ShardContext<'_>, exchange_id: u64, on_success: SyncResult) -> SyncResult {
        let Some(running) = self.running.get_mut(&exchange_id) else { return SyncResult::Failed };
        let pair = running.pair;
        let readiness = cx.local().readiness();
        // Continue only if a verification or move can use the exchange, because every further push is wasted.
        let counts = readiness.verification_awaits(pair) || readiness.move_awaits(pair) && !running.peer_unverified;
        running.is_one_way = true;
        if counts && !is_leaving(cx, pair.partition) { on_success } else { SyncResult::Failed }
    }

    /// Returns whether an exchange should end and be retried, because a bulk repair is removing its differences.
    ///
    /// A deferred exchange counts toward nothing. One that a verification or a move awaits is never deferred.
    fn should_defer(&mut self, cx: &ShardContext<'_>, exchange_id: u64, reply: &CompareReply) -> bool {
        let Some(&RunningExchange { pair, differences: 0, .. }) = self.running.get(&exchange_id) else { return false };
        let now = cx.now().instant;
        (reply.in_bulk_repair || cx.env().bulk_repairs.is_active(now, pair.partition))
            && !reply.sums.is_empty()
            && !cx.awaits_exchange(pair)
            && now.since(*self.deferred_since.entry(pair).or_insert(now)) < DEFERRAL_MAX
    }

    /// Handles a peer's response to an anti-entropy request. `frame` is `None` if the request failed.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some(rpc) = self.rpcs.remove(&rpc_id) else { return };
        let body_of = |kind| frame.filter(|frame| frame.kind() == Some(kind)).map(|frame| frame.body.clone());
        let failure = body_of(Kind::Error).and_then(|body| decode_control::<Failure>(&body, "error").ok());
        let code = failure.map(|failure| failure.code);
        match rpc {
            ExchangeRpc::Compare { exchange } => {
                let reply = body_of(Kind::CompareReply).and_then(|body| CompareReply::decode(body).ok());
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                let is_deferred = self.should_defer(cx, exchange, &reply);
                let Some(running) = self.running.get_mut(&exchange) else { return };
                // The peer has no votes to return, so make room for the exchanges with peers that do.
                let is_passed = reply.has_no_registers && cx.vote_check_awaits(running.pair);
                if is_passed {
                    running.record_check(cx, CheckResult::NoRegisters);
                }
                if is_deferred || is_passed {
                    return self.defer_exchange(cx, exchange);
                }
                running.peer_unverified |= reply.unverified;
                running.peer_votes = running.peer_votes.max(reply.votes);
                running.peer_lags |=
                    !reply.ready || frame.is_some_and(|frame| frame.header.purge_epoch < cx.env().purge.epoch);
                let is_same_copy = *running.peer_incarnation.get_or_insert(reply.incarnation) == reply.incarnation;
                match cx.local().trees().get(running.pair.partition) {
                    Some(ours) if reply.ready && is_same_copy => running.exchange.handle_sums(ours, &reply.sums),
                    _ => running.exchange.fail(),
                }
                self.drive(cx, exchange);
            }
            ExchangeRpc::Diff { exchange } => {
                let reply = body_of(Kind::DiffReply).and_then(|body| DiffReply::decode(body).ok());
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                self.resume(cx, exchange, |exchange| exchange.handle_diff(reply));
            }
            ExchangeRpc::Fetch { exchange, key } | ExchangeRpc::Push { exchange, key, .. }
                if code == Some(FailureCode::TooLarge) =>
            {
                self.skip_unavailable(cx, exchange, &key);
            }
            // A large reply can fill the peer's send queue. Ending the exchange would discard that reply each time.
            ExchangeRpc::Fetch { exchange, key }
                if code == Some(FailureCode::Overloaded)
                    && self.rpcs.values().any(|rpc| rpc.exchange() == exchange) =>
            {
                self.skip_unavailable(cx, exchange, &key);
            }
            ExchangeRpc::Fetch { exchange, key } => {
                let reply = body_of(Kind::ReadReply).and_then(|body| ReadReply::decode(body).ok());
                let parts = key.parts().map(|(_, address)| address);
                let partition = self.running.get(&exchange).map(|running| running.pair.partition);
                let (Some(address), Some(partition)) = (parts, partition) else { return };
                let theirs = match reply.map(|reply| reply.result) {
                    Some(ReadResult::Absent) => PeerCopy::Readable(None),
                    Some(ReadResult::Found(record)) => match decode_verified(&address, &record) {
                        Ok(item) => PeerCopy::Readable(Some(StoredItem::new(item, record))),
                        Err(_) => return self.fail_exchange(cx, exchange),
                    },
                    Some(ReadResult::Lost(hash)) => PeerCopy::Lost(hash),
                    Some(ReadResult::Unreadable | ReadResult::Corrupt) => {
                        return self.skip_unavailable(cx, exchange, &key);
                    }
                    // The request was for the complete item.
                    Some(ReadResult::Header(_) | ReadResult::Partial(_)) | None => {
                        return self.fail_exchange(cx, exchange);
                    }
                };
                cx.env_mut().counters.exchange_items_fetched +=
                    u64::from(matches!(theirs, PeerCopy::Readable(Some(_))));
                self.read_and_merge(cx, exchange, partition, &key, &address, Some(theirs));
            }
            ExchangeRpc::Push { exchange, key, on_success } => {
                let result = match (frame.and_then(Frame::kind), code) {
                    (Some(Kind::MergeReply), _) => on_success,
                    (_, Some(FailureCode::DiskFull)) => self.continue_one_way(cx, exchange, on_success),
                    (_, Some(FailureCode::Unreadable)) => return self.skip_unavailable(cx, exchange, &key),
                    _ => SyncResult::Failed,
                };
                self.finish_item(cx, exchange, &key, result);
            }
        }
    }

    /// Handles a batch of items that was listed from disk for an anti-entropy exchange or for a Merkle tree build.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.tree_page == Some(id) {
            return self.handle_tree_page(cx, page);
        }
        let Some(exchange_id) = self.pages.remove(&id) else { return };
        match page {
            Err(_) => self.fail_exchange(cx, exchange_id),
            Ok(page) => self.resume(cx, exchange_id, |exchange| exchange.handle_page(page)),
        }
    }

    /// Passes an input to an exchange, if it is still running, and executes its next steps.
    fn resume(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, input: impl FnOnce(&mut Exchange)) {
        self.update_window(cx.env(), exchange_id);
        if let Some(running) = self.running.get_mut(&exchange_id) {
            input(&mut running.exchange);
            self.drive(cx, exchange_id);
        }
    }

    fn finish_item(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, key: &ItemKey, result: SyncResult) {
        self.resume(cx, exchange_id, |exchange| exchange.handle_synced(key.as_bytes(), result));
    }

    /// Skips an item that a disk failed to read. The exchange still repairs the other items, but then fails, because
    /// this one may hold the last copy of an acknowledged write: I4 (unknown is not absent).
    fn skip_unavailable(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, key: &ItemKey) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.has_read_error = true;
        }
        self.finish_item(cx, exchange_id, key, SyncResult::Unreadable);
    }

    /// Finishes an item that is lost on one of the replicas, so that it delays no move, verification or purge.
    fn sync_lost_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        at: ItemRef<'_>,
        address: &Address,
        ours: &LocalCopy,
        theirs: PeerCopy,
    ) {
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        if cx.env().has_bug(InjectedBug::SkipLostItem) {
            return self.finish_item(cx, exchange_id, at.key, SyncResult::Synced);
        }
        // The peers usually confirm a resumed disk, whose readable copy must then stay readable.
        let is_recovering = cx.is_unverified(at.partition) && cx.env().config.verification != Verification::Resumed;
        if is_leaving(cx, at.partition) {
            // The peer cannot take what may be the last readable copy: I38 (repair does no harm).
            running.has_skipped_loss |= ours.as_ref().map_or_else(|_| cx.has_survivors(at.key), Option::is_some);
        } else if is_recovering || cx.local().readiness().move_awaits(running.pair) {
            running.has_skipped_loss |= !cx.merge_lost(at, address, ours, theirs);
        } else {
            running.has_skipped_loss = true;
        }
        // I8 (deletes are permanent): the lost copy may return with the value that a local tombstone has replaced.
        let has_tombstone =
            ours.iter().flatten().flat_map(|stored| stored.item.versions()).any(|version| version.tombstone);
        let result = if has_tombstone { SyncResult::Unreadable } else { SyncResult::Synced };
        self.finish_item(cx, exchange_id, at.key, result);
    }

    /// Ends an exchange that is to be repeated soon, without counting it as failed.
    fn defer_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.is_deferred = true;
            self.fail_exchange(cx, exchange_id);
        }
    }

    fn fail_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.fail();
            // Finish without a throttle delay, so that a new exchange for the pair can start immediately.
            running.throttled_until = None;
            self.drive(cx, exchange_id);
        }
    }

    /// Records that anti-entropy with a peer has completed. Once the received items are durable, this counts as
    /// progress for a local replica that is catching up after possible data loss or during a partition move.
    fn handle_completed(&mut self, cx: &mut ShardContext<'_>, running: &RunningExchange, outcome: ExchangeOutcome) {
        let RunningExchange { pair, peer_unverified, peer_votes, peer_incarnation, .. } = *running;
        if peer_votes == ReplicaVotes::Unconfirmed && cx.vote_state(pair.partition) == Some(VoteState::Lost) {
            self.schedule.expedite(pair, cx.now().instant.after(POLL_INTERVAL));
        }
        if peer_unverified && cx.local().readiness().move_awaits(pair) {
            self.schedule.expedite(pair, cx.now().instant.after(UNVERIFIED_RETRY_DELAY));
        }
        if !self.waits_for_disk(cx.now(), pair, outcome) {
            let incarnation = peer_incarnation.expect("a completed exchange has received a compare reply");
            if running.is_second_pass {
                cx.local_mut().record_second_pass(pair);
            }
            cx.verify_when_durable(pair, incarnation, peer_unverified, peer_votes);
        }
    }

    /// Returns whether anti-entropy with a peer must be repeated because some records have vanished without an
    /// error, and a scrub may yet find them.
    ///
    /// An unreadable item may be the only copy of an acknowledged write. A replica that lost data therefore must not be
    /// declared caught up until the items are read or `UNREADABLE_GRACE` has passed.
    fn waits_for_disk(&mut self, now: Now, pair: ExchangePair, outcome: ExchangeOutcome) -> bool {
        if !matches!(outcome, ExchangeOutcome::Completed { unreadable: 1.., .. }) {
            self.unreadable_since.remove(&pair);
            return false;
        }
        let since = *self.unreadable_since.entry(pair).or_insert(now.instant);
        let waits = now.instant.since(since) < UNREADABLE_GRACE;
        if waits {
            // The regular backoff would double the wait, and a move incurs that wait at each of its stages.
            self.schedule.expedite(pair, since.after(UNREADABLE_GRACE));
        }
        waits
    }

    fn finish_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, mut outcome: ExchangeOutcome) {
        let Some(running) = self.running.remove(&exchange_id) else { return };
        let pair = running.pair;
        // The peer detects the mismatch in its own exchange and scrubs its own disk.
        if running.exchange.found_corruption() {
            cx.local_mut().scrubs_mut().request(pair.partition);
        }
        self.rpcs.retain(|_, rpc| rpc.exchange() != exchange_id);
        let is_incomplete = running.has_read_error || running.has_skipped_loss && cx.awaits_exchange(pair);
        if is_incomplete || running.incarnation != cx.local().incarnation(pair.partition) {
            outcome = ExchangeOutcome::Failed;
        }
        match outcome {
            ExchangeOutcome::Completed { .. } => running.record_check(cx, CheckResult::Compared),
            ExchangeOutcome::Failed if running.is_deferred => {}
            ExchangeOutcome::Failed => cx.fail_vote_check(pair, running.peer_lags),
        }
        let agrees = !running.is_one_way && matches!(outcome, ExchangeOutcome::Completed { unreadable: 0, .. });
        let jitter = u32::try_from(cx.env_mut().rng.next_u64() & 1_023).unwrap_or(0);
        self.schedule.finish(pair, agrees, cx.now().instant, jitter);
        if running.peer_lags {
            self.schedule.expedite(pair, cx.env().purge_retry_at(cx.now().instant));
        } else if agrees {
            cx.local_mut().mark_repaired(pair);
        }
        self.wake_by(cx.now().instant);
        if running.is_deferred {
            cx.env_mut().counters.exchanges_deferred += 1;
            return self.schedule.expedite(pair, cx.now().instant.after(ANNOUNCE_INTERVAL));
        }
        if outcome == ExchangeOutcome::Failed {
            cx.env_mut().counters.exchanges_failed += 1;
            return;
        }
        self.deferred_since.remove(&pair);
        if cx.awaits_exchange(pair) {
            self.handle_completed(cx, &running, outcome);
        } else if agrees && !running.peer_lags {
            self.schedule.postpone(pair, running.exchange.rows_listed_in_vain(), cx.now().instant);
        }
    }
}

/// Returns whether anti-entropy with a peer can start: the peer is up, and this node's copy of the partition is ready
/// to be compared.
fn can_start(cx: &ShardContext<'_>, pair: ExchangePair) -> bool {
    let ExchangePair { partition, peer } = pair;
    !cx.env().stopping
        && !is_suspended(cx, pair)
        && cx.env().peers.is_up(PeerIndex::new(peer))
        && cx.local().trees().is_ready(partition)
        && (!cx.local().readiness().is_transferring(partition) || is_canceled(cx, partition))
        && !cx.local().due_rows().is_purging(cx.now().instant, partition)
}

/// Returns whether the exchanges of `pair` wait for a snapshot. Those that a copy needs to serve again do not.
fn is_suspended(cx: &ShardContext<'_>, pair: ExchangePair) -> bool {
    cx.env().throttle.is_suspended(cx.now().instant) && !cx.is_unverified(pair.partition) && !cx.copy_check_awaits(pair)
}

/// Returns whether this node is handing over its copy of `partition` in order to drop it.
fn is_leaving(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    cx.env().role(partition) == ReplicaRole::Leaving
}
