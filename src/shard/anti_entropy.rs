//! The exchanges of a shard: begun by schedule, carried out in frames, listings and whole items.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::anti_entropy::{
    Exchange, ExchangeOutcome, ExchangePair, ExchangeSchedule, ExchangeSide, ExchangeStep, ItemDiff, LeafRange,
    RUNNING_MAX, SyncResult,
};
use quorate_protocol::merkle::{ListedItem, MerkleTree};
use quorate_protocol::replica::{ItemKey, ItemPage, ItemRange, KeyKind, ReadError, ReadId, decode_verified};
use quorate_protocol::ring::ReplicaRole;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    CompareReply, CompareRequest, Failure, FailureCode, Frame, KeysReply, KeysRequest, Kind, MergeRequest, PageStatus,
    ReadReply, ReadRequest, ReadResult, decode_control,
};
use rand_core::Rng;

use crate::env::{Now, ShardEnv, Ticket, TicketTable};
use crate::local::{LocalCopy, LocalRead, LocalState, PAGE_ITEMS, ShardContext, StoredItem, TreePageResult, pairs_of};

/// Between the two looks at a leaf: longer than a write is in flight.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// An exchange to which nothing happens for so long is given up.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The schedule is looked at this often when nothing else calls for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Between two steps of an exchange that read or move items, when background work has less than all of its share; the
/// less it has the longer.
const STEP_INTERVAL: Duration = Duration::from_millis(1);
/// For so long what the other owner cannot read may be a disk that fails for a moment. After that it is damage, and
/// counts as compared: two damaged nodes must not wait for each other.
const UNREADABLE_GRACE: Duration = Duration::from_secs(15);
/// An owner in doubt for which a move waits is compared with again after so long: it tells nobody when its doubt ends.
const UNVERIFIED_RETRY_DELAY: Duration = Duration::from_secs(3);

/// An exchange under way.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "facts of which any may come with any other")]
struct RunningExchange {
    pair: ExchangePair,
    exchange: Exchange,
    deadline: Instant,
    pause_until: Option<Instant>,
    /// Its next step waits so long: the foreground comes first.
    throttled_until: Option<Instant>,
    /// Its steps are being taken: what one of them leads to waits for its turn, however many there are.
    is_driving: bool,
    /// The incarnations of this replica and the other one when the exchange began. It fails if either changes.
    incarnation: u64,
    peer_incarnation: Option<u64>,
    /// The other replica had not entered this purge epoch or was still purging, so the exchange has to be repeated.
    peer_lags: bool,
    /// The other one may lack acknowledged writes itself.
    peer_unverified: bool,
    /// The other one had no room for something: this replica gets all that it has, but not the other way round.
    is_one_way: bool,
}

/// What an answer will be to.
#[derive(Debug)]
enum ExchangeRpc {
    Compare { exchange: u64 },
    Keys { exchange: u64 },
    Fetch { exchange: u64, key: ItemKey },
    Push { exchange: u64, on_success: SyncResult },
}

impl ExchangeRpc {
    /// The exchange that wants to know.
    const fn exchange(&self) -> u64 {
        match self {
            Self::Compare { exchange }
            | Self::Keys { exchange }
            | Self::Fetch { exchange, .. }
            | Self::Push { exchange, .. } => *exchange,
        }
    }
}

/// A differing item that waits for this node's copy, to be made the same on both sides.
#[derive(Debug)]
struct PendingMerge {
    exchange: u64,
    address: Address,
    theirs: Option<StoredItem>,
}

/// The exchanges of a shard, and what they stand on.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    pub(crate) schedule: ExchangeSchedule,
    running: BTreeMap<u64, RunningExchange>,
    rpcs: BTreeMap<u64, ExchangeRpc>,
    pending_merges: TicketTable<PendingMerge>,
    /// Pages of items that exchanges wait for ..
    pages: BTreeMap<ReadId, u64>,
    /// .. and the one of a tree that is being built.
    tree_page: Option<ReadId>,
    wake_at: Option<Instant>,
    /// Pairs of which one side could not read something, since when.
    unreadable_since: BTreeMap<ExchangePair, Instant>,
}

impl AntiEntropy {
    /// Has the next page of a tree read, a bounded piece of work at a time.
    fn build_trees(&mut self, cx: &mut ShardContext<'_>) {
        let uncommitted = |partition: PartitionId| cx.local.items.uncommitted_items(partition, &cx.env.view);
        let Some((partition, after)) = cx.local.trees.start_page(cx.now, uncommitted) else { return };
        let id = cx.local.items.next_read_id();
        let first = Bytes::from_static(&[KeyKind::Item as u8]);
        let range = ItemRange {
            partition,
            from: first,
            after: after.unwrap_or_default(),
            until: None,
            limit: PAGE_ITEMS,
            record_bytes: 0,
        };
        self.tree_page = Some(id);
        cx.storage.list_items(id, range);
    }

    /// A page of a tree was read.
    fn handle_tree_page(&mut self, cx: &mut ShardContext<'_>, page: Result<ItemPage, ReadError>) {
        self.tree_page = None;
        cx.env.counters.unreadable += u64::from(page.is_err());
        let bits = cx.env.view.layout.partition_bits();
        match cx.local.trees.finish_page(cx.now, page.ok(), bits, &cx.env.throttle) {
            TreePageResult::InProgress => {}
            TreePageResult::Built => cx.env.counters.merkle_trees_built += 1,
            TreePageResult::Scrubbed => cx.env.counters.merkle_trees_scrubbed += 1,
            TreePageResult::Mismatch(partition) => {
                cx.env.counters.corruptions_detected += 1;
                cx.storage.invalidate_cache();
                cx.handle_lost_records(partition);
            }
        }
        self.wake_by(cx.now.instant);
    }

    /// Sets the schedule up: every partition with every other owner.
    pub(crate) fn new(env: &ShardEnv, local: &mut LocalState) -> Self {
        let now = Instant::from_nanos(0);
        let mut anti_entropy = Self { wake_at: Some(now), ..Self::default() };
        for pair in local.pairs(env) {
            // No tree was left, or a write came after it: the partition was not stopped cleanly, and goes first.
            let is_dirty = !local.trees.is_ready(pair.partition);
            anti_entropy.schedule.add(pair, now, is_dirty);
        }
        for partition in local.partitions.keys() {
            local.trees.schedule_build(*partition);
        }
        if env.config.unverified {
            local.mark_all_unverified(env);
        }
        anti_entropy
    }

    /// When the exchanges want to act.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake_at
    }

    /// A write may have missed an owner: these two are compared soon.
    pub(crate) fn schedule_soon(&mut self, now: Now, pair: ExchangePair) {
        self.schedule.mark_dirty(pair, now.instant);
        self.wake_by(now.instant);
    }

    /// Others own the partition, or this node has it no more: what is under way was with those of before.
    pub(crate) fn handle_ownership_change(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let in_partition = |(exchange_id, running): (&u64, &RunningExchange)| {
            (running.pair.partition == partition).then_some(*exchange_id)
        };
        let canceled: Vec<u64> = self.running.iter().filter_map(in_partition).collect();
        for exchange_id in canceled {
            self.fail_exchange(cx, exchange_id);
        }
        self.schedule.remove(partition);
        cx.local.repaired_in_epoch.retain(|pair| pair.partition != partition);
        self.unreadable_since.retain(|pair, _| pair.partition != partition);
        if cx.local.partitions.contains_key(&partition) {
            for pair in pairs_of(cx.env, partition) {
                self.schedule.add(pair, cx.now.instant, true);
            }
        }
        self.wake_by(cx.now.instant);
    }

    /// Restarts all exchanges, because only those that begin in the new purge epoch count toward its report.
    pub(crate) fn handle_new_epoch(&mut self, cx: &mut ShardContext<'_>) {
        for exchange_id in self.running.keys().copied().collect::<Vec<_>>() {
            self.fail_exchange(cx, exchange_id);
        }
        cx.local.repaired_in_epoch.clear();
        for pair in cx.local.pairs(cx.env) {
            self.schedule_soon(cx.now, pair);
        }
    }

    /// A peer's link came up or went down.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let peer_index = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        if up {
            self.schedule.mark_peer_dirty(peer_index, cx.now.instant);
            return self.wake_by(cx.now.instant);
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

    /// Whether the exchanges are to be looked at now.
    pub(crate) fn is_due(&self, now: Now) -> bool {
        self.wake_at.is_some_and(|at| at <= now.instant)
    }

    /// Begins what is due, and ends pauses and patience.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        cx.env.throttle.advance(cx.now.instant);
        self.build_trees(cx);
        let due: Vec<u64> = self.running.keys().copied().collect();
        for exchange_id in due {
            let Some(running) = self.running.get_mut(&exchange_id) else { continue };
            if running.pause_until.is_some_and(|until| until <= cx.now.instant) {
                running.pause_until = None;
                running.exchange.handle_pause();
                self.drive(cx, exchange_id);
            } else if running.throttled_until.is_some_and(|until| until <= cx.now.instant) {
                self.drive(cx, exchange_id);
            } else if running.deadline <= cx.now.instant {
                self.fail_exchange(cx, exchange_id);
            }
        }
        let running_max = cx.env.throttle.concurrency(RUNNING_MAX);
        while self.schedule.running() < running_max {
            let LocalState { unverified, awaited_exchanges, .. } = &*cx.local;
            let urgent =
                |pair: ExchangePair| unverified.contains_key(&pair.partition) || awaited_exchanges.contains(&pair);
            let Some(pair) = self.schedule.start_next(cx.now.instant, |pair| can_start(cx, pair), urgent) else {
                break;
            };
            self.start_exchange(cx, pair);
        }
        // Where all places are taken, the end of an exchange calls for the next.
        let has_capacity = self.schedule.running() < running_max;
        let scheduled = has_capacity.then(|| self.schedule.next_due(|pair| can_start(cx, pair))).flatten();
        let wake_time =
            |running: &RunningExchange| running.pause_until.or(running.throttled_until).unwrap_or(running.deadline);
        let running = self.running.values().map(wake_time);
        let next = running.chain(scheduled).chain(cx.local.trees.next_page_at()).min();
        let latest = cx.now.instant.after(POLL_INTERVAL);
        self.wake_at = Some(next.map_or(latest, |next| next.min(latest)));
    }

    fn start_exchange(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair) {
        cx.env.counters.exchanges_started += 1;
        cx.env.last_rpc_id += 1;
        let exchange_id = cx.env.last_rpc_id;
        let deadline = cx.now.instant.after(EXCHANGE_TIMEOUT);
        let exchange = Exchange::new();
        let (pause_until, throttled_until, is_driving) = (None, None, false);
        let running = RunningExchange {
            pair,
            exchange,
            deadline,
            pause_until,
            throttled_until,
            is_driving,
            incarnation: cx.local.incarnations.get(pair.partition),
            peer_incarnation: None,
            peer_lags: false,
            peer_unverified: false,
            is_one_way: false,
        };
        self.running.insert(exchange_id, running);
        self.drive(cx, exchange_id);
    }

    /// Does what the exchange wants, until it waits for something.
    fn drive(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        match self.running.get_mut(&exchange_id) {
            Some(running) if !running.is_driving => running.is_driving = true,
            _ => return,
        }
        loop {
            let Some(running) = self.running.get_mut(&exchange_id) else { return };
            running.deadline = cx.now.instant.after(EXCHANGE_TIMEOUT);
            let pair = running.pair;
            if let Some(until) = running.throttled_until.filter(|until| *until > cx.now.instant) {
                running.is_driving = false;
                return self.wake_by(until);
            }
            running.throttled_until = None;
            let Some(step) = running.exchange.next_step() else {
                running.is_driving = false;
                return;
            };
            if cx.env.throttle.is_throttled() && matches!(step, ExchangeStep::Sync(_) | ExchangeStep::ListLocal(..)) {
                running.throttled_until = Some(cx.now.instant.after(cx.env.throttle.pause(STEP_INTERVAL)));
            }
            match step {
                ExchangeStep::Compare(inner) => {
                    let root = cx.local.trees.get(pair.partition).map_or(0, MerkleTree::root);
                    let request = CompareRequest { partition: pair.partition, root, inner };
                    let rpc = ExchangeRpc::Compare { exchange: exchange_id };
                    let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Compare, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Pause => {
                    let until = cx.now.instant.after(RECHECK_DELAY);
                    running.pause_until = Some(until);
                    self.wake_by(until);
                }
                ExchangeStep::ListLocal(leaf, after) => {
                    let id = cx.local.items.next_read_id();
                    let range = cx.leaf_item_range(pair.partition, leaf, after);
                    self.pages.insert(id, exchange_id);
                    cx.storage.list_items(id, range);
                }
                ExchangeStep::MatchRemote(LeafRange { leaf, after, until, hash }) => {
                    let request = KeysRequest { partition: pair.partition, leaf, after, until, hash };
                    let rpc = ExchangeRpc::Keys { exchange: exchange_id };
                    let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Keys, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Sync(difference) => self.sync_item(cx, exchange_id, pair, difference),
                ExchangeStep::Done(outcome) => {
                    self.finish_exchange(cx, exchange_id, outcome);
                    return;
                }
            }
        }
    }

    fn sync_item(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, pair: ExchangePair, difference: ItemDiff) {
        cx.env.counters.differences += 1;
        let key = ItemKey::from_bytes(difference.key);
        let Some((key, (_, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else {
            return self.finish_item(cx, exchange_id, SyncResult::Failed);
        };
        if difference.on_remote {
            let request = ReadRequest { address, dots: Vec::new() };
            let rpc = ExchangeRpc::Fetch { exchange: exchange_id, key };
            let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Read, &request);
            self.rpcs.insert(rpc_id, rpc);
            return;
        }
        self.read_and_merge(cx, exchange_id, pair.partition, &key, &address, None);
    }

    fn read_and_merge(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        partition: PartitionId,
        key: &ItemKey,
        address: &Address,
        theirs: Option<StoredItem>,
    ) {
        let ticket = Ticket::Exchange(self.pending_merges.next_id());
        match cx.read_local((partition, key, address), ticket) {
            LocalRead::Ready(copy) => self.merge_and_push(cx, exchange_id, address, partition, key, theirs, copy),
            LocalRead::Pending => {
                self.pending_merges.insert(PendingMerge { exchange: exchange_id, address: address.clone(), theirs });
            }
            LocalRead::QueueFull => self.finish_item(cx, exchange_id, SyncResult::Failed),
        }
    }

    /// This node's copy of a differing item was read late.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(PendingMerge { exchange, address, theirs }) = self.pending_merges.remove(id) else { return };
        self.merge_and_push(cx, exchange, &address, partition, key, theirs, copy);
    }

    /// This node's copy of a differing item is at hand: what the other side has is joined into it, and what the other
    /// side lacks is sent there.
    #[expect(clippy::too_many_arguments, reason = "an item, and on whose behalf")]
    fn merge_and_push(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Option<StoredItem>,
        copy: LocalCopy,
    ) {
        // Rot is repaired by its own way; this exchange cannot say that the two agree.
        let Ok(ours) = copy else { return self.finish_item(cx, exchange_id, SyncResult::Unreadable) };
        // The exchange may have been canceled by a new purge epoch while the copy was being read.
        let Some(pair) = self.running.get(&exchange_id).map(|running| running.pair) else { return };
        let their_item = theirs.as_ref().map(|theirs| theirs.item.clone());
        let joined = theirs.and_then(|theirs| cx.joined(address, ours.as_ref(), theirs));
        // What it comes to once the other side has all of it.
        let mut on_success = SyncResult::Synced;
        if let Some(joined) = &joined {
            let before = ours.as_ref().map_or(0, |stored| stored.record.len());
            let takes_over = cx.awaits_exchange(pair) && !is_leaving(cx, partition);
            match cx.check_space_for_merge(before, joined.record.len()) {
                Ok(()) => cx.store(partition, key, ours.as_ref(), joined.clone()),
                // Nobody is to rely on a replica that had no room for it.
                Err(_) if takes_over || cx.is_unverified(partition) => {
                    return self.finish_item(cx, exchange_id, SyncResult::Failed);
                }
                // What it has is given to others all the same.
                Err(_) => on_success = SyncResult::Unreadable,
            }
        } else if let Some(ours) = &ours {
            // The other side may have purged this record, and its index row may be lost here.
            cx.store_if_due(partition, key, ours);
        }
        let Some(stored) = joined.or(ours) else { return self.finish_item(cx, exchange_id, SyncResult::Synced) };
        if Some(&stored.item) == their_item.as_ref() {
            return self.finish_item(cx, exchange_id, on_success);
        }
        let request = MergeRequest { address: address.clone(), record: stored.record };
        let rpc = ExchangeRpc::Push { exchange: exchange_id, on_success };
        cx.env.counters.exchange_items_sent += 1;
        let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Merge, &request);
        self.rpcs.insert(rpc_id, rpc);
    }

    /// The other side has no room for an item. Who catches up goes on, for it only has to take, and may be there to
    /// relieve that very disk. Who leaves has to give.
    fn continue_one_way(&mut self, cx: &ShardContext<'_>, exchange_id: u64, on_success: SyncResult) -> SyncResult {
        let Some(running) = self.running.get_mut(&exchange_id) else { return SyncResult::Failed };
        let (pair, local) = (running.pair, &*cx.local);
        // Only where it is going to count: all that the other one lacks is sent in vain.
        let verifies = local.unverified.get(&pair.partition).is_some_and(|waiting| waiting.contains(&pair.peer));
        let counts = verifies || local.awaited_exchanges.contains(&pair) && !running.peer_unverified;
        running.is_one_way = true;
        if counts && !is_leaving(cx, pair.partition) { on_success } else { SyncResult::Failed }
    }

    /// A peer answered, or could not be asked.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some(rpc) = self.rpcs.remove(&rpc_id) else { return };
        let kind = frame.and_then(Frame::kind);
        let body = || frame.map(|frame| frame.body.clone()).unwrap_or_default();
        match rpc {
            ExchangeRpc::Compare { exchange } => {
                let reply = (kind == Some(Kind::CompareReply)).then(|| CompareReply::decode(body()).ok()).flatten();
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                let Some(running) = self.running.get_mut(&exchange) else { return };
                running.peer_unverified |= reply.unverified;
                running.peer_lags |= !reply.ready || frame.is_some_and(|it| it.header.purge_epoch < cx.env.purge.epoch);
                let is_same_copy = *running.peer_incarnation.get_or_insert(reply.incarnation) == reply.incarnation;
                match cx.local.trees.get(running.pair.partition).filter(|_| reply.ready && is_same_copy) {
                    Some(ours) => running.exchange.handle_sums(ours, &reply.sums),
                    None => running.exchange.fail(),
                }
                self.drive(cx, exchange);
            }
            ExchangeRpc::Keys { exchange } => {
                let reply = (kind == Some(Kind::KeysReply)).then(|| KeysReply::decode(body()).ok()).flatten();
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                match reply.status {
                    PageStatus::All => self.handle_listing(cx, exchange, ExchangeSide::Remote, reply.items, false),
                    PageStatus::More => self.handle_listing(cx, exchange, ExchangeSide::Remote, reply.items, true),
                    PageStatus::Same => self.handle_match(cx, exchange),
                }
            }
            ExchangeRpc::Fetch { exchange, key } => {
                let reply = (kind == Some(Kind::ReadReply)).then(|| ReadReply::decode(body()).ok()).flatten();
                let parts = key.parts().map(|(_, address)| address);
                let partition = self.running.get(&exchange).map(|running| running.pair.partition);
                let (Some(address), Some(partition)) = (parts, partition) else { return };
                let theirs = match reply.map(|reply| reply.result) {
                    Some(ReadResult::Absent) => None,
                    Some(ReadResult::Found(record)) => match decode_verified(&address, &record) {
                        Ok(item) => Some(StoredItem::new(item, record)),
                        Err(_) => return self.finish_item(cx, exchange, SyncResult::Failed),
                    },
                    Some(ReadResult::Unreadable | ReadResult::Corrupt) => {
                        return self.finish_item(cx, exchange, SyncResult::Unreadable);
                    }
                    // The whole item was asked for.
                    Some(ReadResult::Header(_) | ReadResult::Partial(_)) | None => {
                        return self.finish_item(cx, exchange, SyncResult::Failed);
                    }
                };
                cx.env.counters.exchange_items_fetched += 1;
                self.read_and_merge(cx, exchange, partition, &key, &address, theirs);
            }
            ExchangeRpc::Push { exchange, on_success } => {
                let failure = (kind == Some(Kind::Error)).then(|| decode_control::<Failure>(&body(), "error").ok());
                let result = match (kind, failure.flatten().map(|failure| failure.code)) {
                    (Some(Kind::MergeReply), _) => on_success,
                    (_, Some(FailureCode::DiskFull)) => self.continue_one_way(cx, exchange, on_success),
                    (_, Some(FailureCode::Unreadable)) => SyncResult::Unreadable,
                    _ => SyncResult::Failed,
                };
                self.finish_item(cx, exchange, result);
            }
        }
    }

    /// Takes a page of items: of a tree, or one that an exchange waits for.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.tree_page == Some(id) {
            return self.handle_tree_page(cx, page);
        }
        let Some(exchange_id) = self.pages.remove(&id) else { return };
        match page {
            Err(_) => self.fail_exchange(cx, exchange_id),
            Ok(page) => {
                let items = page.items.into_iter().map(|ListedItem { key, hash, .. }| (key, hash)).collect();
                self.handle_listing(cx, exchange_id, ExchangeSide::Local, items, page.more);
            }
        }
    }

    fn handle_listing(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        side: ExchangeSide,
        items: Vec<(Bytes, u64)>,
        more: bool,
    ) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.handle_items(side, items, more);
            self.drive(cx, exchange_id);
        }
    }

    /// The other side has the same items in a stretch.
    fn handle_match(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.handle_match();
            self.drive(cx, exchange_id);
        }
    }

    fn finish_item(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, result: SyncResult) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.handle_synced(result);
            self.drive(cx, exchange_id);
        }
    }

    fn fail_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.fail();
            // What is over does not rest: its pair may be compared anew at once.
            running.throttled_until = None;
            self.drive(cx, exchange_id);
        }
    }

    /// A replica in doubt was made equal to another owner's: once all that it got is safe, that counts.
    fn handle_completed(&mut self, cx: &mut ShardContext<'_>, running: &RunningExchange, outcome: ExchangeOutcome) {
        let RunningExchange { pair, peer_unverified, peer_incarnation, .. } = *running;
        if peer_unverified && cx.local.awaited_exchanges.contains(&pair) {
            self.schedule.expedite(pair, cx.now.instant.after(UNVERIFIED_RETRY_DELAY));
        }
        if !self.waits_for_disk(cx.now, pair, outcome) {
            let incarnation = peer_incarnation.expect("every exchange begins with a comparison");
            cx.verify_when_durable(pair, incarnation, peer_unverified);
        }
    }

    /// Whether the other owner's disk may yet say what it could not say now. A replica that lost its copies is not to
    /// be believed before: what the other one confirmed may be just there.
    fn waits_for_disk(&mut self, now: Now, pair: ExchangePair, outcome: ExchangeOutcome) -> bool {
        if !matches!(outcome, ExchangeOutcome::Completed { unreadable: 1.., .. }) {
            self.unreadable_since.remove(&pair);
            return false;
        }
        let since = *self.unreadable_since.entry(pair).or_insert(now.instant);
        let waits = now.instant.since(since) < UNREADABLE_GRACE;
        if waits {
            // By then the back-off is as long again, and a move waits so at each of its stages.
            self.schedule.expedite(pair, since.after(UNREADABLE_GRACE));
        }
        waits
    }

    fn finish_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, mut outcome: ExchangeOutcome) {
        let Some(running) = self.running.remove(&exchange_id) else { return };
        let pair = running.pair;
        // The other owner finds the same in its own exchange, and scrubs its own disk.
        if running.exchange.found_corruption() {
            cx.local.trees.schedule_scrub(pair.partition);
        }
        self.rpcs.retain(|_, rpc| rpc.exchange() != exchange_id);
        if running.incarnation != cx.local.incarnations.get(pair.partition) {
            outcome = ExchangeOutcome::Failed;
        }
        let agrees = !running.is_one_way && matches!(outcome, ExchangeOutcome::Completed { unreadable: 0, .. });
        let jitter = u32::try_from(cx.env.rng.next_u64() & 1_023).unwrap_or(0);
        self.schedule.finish(pair, agrees, cx.now.instant, jitter);
        if running.peer_lags {
            self.schedule.expedite(pair, cx.env.purge_retry_at(cx.now.instant));
        } else if agrees {
            cx.local.repaired_in_epoch.insert(pair);
        }
        self.wake_by(cx.now.instant);
        if outcome == ExchangeOutcome::Failed {
            cx.env.counters.exchanges_failed += 1;
            return;
        }
        cx.env.counters.exchanges_completed += 1;
        if cx.awaits_exchange(pair) {
            self.handle_completed(cx, &running, outcome);
        }
    }
}

/// Returns whether the other owner is up and this node's copy is ready to be compared.
fn can_start(cx: &ShardContext<'_>, ExchangePair { partition, peer }: ExchangePair) -> bool {
    !cx.env.stopping
        && cx.env.peers.is_up(PeerIndex::new(peer))
        && cx.local.trees.is_ready(partition)
        && !cx.local.transfer_cursors.contains_key(&partition)
        && !cx.local.due_rows.is_purging(cx.now.instant, partition)
}

/// Whether this node gives its copy of a partition away, to drop it then.
fn is_leaving(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    cx.env.role(partition) == ReplicaRole::Leaving
}
