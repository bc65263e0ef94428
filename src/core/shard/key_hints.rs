//! Key hints: an owner's list of the items whose writes another owner has missed.
//!
//! If a write ends with neither an acknowledgment from an owner nor a hint on a fallback, the coordinator stores an
//! empty row under that owner's ID and the item's key. While the owner is reachable, a *pass* visits its rows in key
//! order:
//!
//! ```text
//!   page of rows --> read the local copy --Merge--> target --acknowledged--> row deleted
//!                                                     |
//!                                                     +--error or timeout--> row kept, pass paused with backoff
//! ```
//!
//! # Invariants
//!
//! - A key hint holds no data, and its delivery sends what an exchange would send at that time. It therefore cannot
//!   undo a delete, and neither purge epochs nor a decommission wait for it.
//! - Any key hint may be lost, because anti-entropy repairs the item too. It never counts toward W and needs no fsync.
//! - The row counts are exact. A row is added only after a lookup has found it absent, and only a pass deletes rows.
//!   If the storage gives up corrupt rows, the count of their partition is corrected once its listing is empty.
//!
//! `handoff` has the opposite obligations, because a fallback's hint may be the only copy of a write. The two share
//! only the storage interface.

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::replica::{HintKind, HintPage, HintRange, ItemKey, Lookup, Mutation, ReadError, ReadId};
use quorate_protocol::types::{Instant, NodeId, PartitionId, backoff};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, MergeRequest, decode_control};

use crate::anti_entropy::ExchangePair;
use crate::env::{Correlation, InjectedBug, ShardEnv, Ticket, Window};
use crate::handoff::RETRY_BACKOFF;
use crate::local::{
    DELIVERY_TIMEOUT, DiskLevel, ItemRef, LocalCopy, LocalRead, PAGE_BYTES, PAGE_ITEMS, ShardContext, ShardEvent,
};

/// Interval at which a target with key hints is checked for a timeout or a new pass.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The deliveries in progress to a nearby target. At 10 ms per fsync, they allow 50,000 per second. The bytes are a
/// quarter of the send queue, which client writes also use.
const NEARBY_WINDOW: Window = Window { bytes: 1024 * 1024, items: 512 };
/// The record size that is assumed at first and after a failure, which opens that window to four deliveries.
const INITIAL_RECORD_BYTES: usize = NEARBY_WINDOW.bytes / 4;
/// Maximum number of concurrent disk reads per target, of records and of rows each. They share a queue with client
/// requests.
const READS_MAX: usize = 32;
/// Maximum number of new key hints per target that wait for their lookup: as many as the requests that a lost link can
/// end at once. Further ones are dropped.
const WAITING_MAX: usize = 16_384;
/// Bytes counted for each row in addition to its key, to cover RocksDB's overhead.
const ROW_OVERHEAD_BYTES: u64 = 32;

/// The state machine that stores and delivers a shard's key hints.
#[derive(Debug, Default)]
pub(crate) struct KeyHints {
    targets: BTreeMap<NodeId, Target>,
}

/// The key hints for one node, and the state of their delivery.
#[derive(Debug)]
struct Target {
    node: NodeId,
    /// The number of rows of each partition that has any.
    counts: BTreeMap<PartitionId, u64>,
    bytes: u64,
    /// Whether each row that the current turn changes exists afterward. The storage does not reflect these yet.
    uncommitted: BTreeMap<HintedItem, bool>,
    /// The outstanding disk reads that check whether a new key hint is a duplicate.
    /// The item is `None` if the key hint is no longer needed.
    lookups: BTreeMap<ReadId, Option<HintedItem>>,
    /// The new key hints that wait until fewer lookups are outstanding.
    waiting: BTreeSet<HintedItem>,
    /// The partitions left in the pass and the last row listed in the first of them, or `None` between passes.
    cursor: Option<(Bound<PartitionId>, Option<ItemKey>)>,
    page: Option<ReadId>,
    /// Whether `page` must have a row if its partition has any.
    is_full_listing: bool,
    queue: VecDeque<HintedItem>,
    /// The number of outstanding disk reads of records.
    reads: usize,
    /// The item and record size of each unacknowledged delivery, by RPC ID.
    sent: BTreeMap<u64, (HintedItem, usize)>,
    sent_bytes: usize,
    /// The items in `sent` of which the target has missed no write since they were sent.
    unchanged: BTreeSet<HintedItem>,
    /// A decaying maximum of the recent record sizes, which determines how many records are read ahead.
    record_bytes: usize,
    /// The time at which the deliveries in `sent` fail.
    deadline: Instant,
    failures: u32,
    paused_until: Instant,
    poll_at: Instant,
}

/// The item that a key hint refers to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct HintedItem {
    partition: PartitionId,
    key: ItemKey,
}

/// The action that a pass takes on the key hints of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Deliver(ExchangePair),
    /// The target is unreachable, or this node cannot replicate at the moment.
    Keep,
    /// One of the two nodes no longer owns the partition. The exchanges of the move repair its owners.
    Discard,
}

impl KeyHints {
    fn target(&mut self, node: NodeId) -> &mut Target {
        self.targets.entry(node).or_insert_with(|| Target::new(node))
    }

    /// Counts a row that was found on disk at startup, if it is a key hint of this shard.
    pub(crate) fn load(&mut self, env: &ShardEnv, row: &ItemKey) {
        if let Some((node, partition, _)) = row.key_hint_parts()
            && env.other_shard(partition).is_none()
        {
            self.target(node).count_row(partition, row);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.targets.values().flat_map(|target| target.counts.values()).sum()
    }

    /// Returns the partitions that have key hints for `node`.
    pub(crate) fn partitions(&self, node: NodeId) -> impl Iterator<Item = PartitionId> {
        self.targets.get(&node).into_iter().flat_map(|target| target.counts.keys().copied())
    }

    /// Stores a key hint for the item at `key`, unless the peer of `pair` already has one.
    pub(crate) fn handle_missed_write(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair, key: ItemKey) {
        let node = cx.env().view.node_of(PeerIndex::new(pair.peer)).expect("an owner has a peer index");
        self.target(node).add(cx, HintedItem { partition: pair.partition, key });
    }

    pub(crate) fn finish_commit(&mut self) {
        self.targets.values_mut().for_each(|target| target.uncommitted.clear());
    }

    /// Returns whether `id` identifies a lookup or a listing of key hints.
    pub(crate) fn awaits_read(&self, id: ReadId) -> bool {
        self.targets.values().any(|target| target.page == Some(id) || target.lookups.contains_key(&id))
    }

    pub(crate) fn handle_lookup(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: ReadId,
        result: &Result<Option<Bytes>, ReadError>,
    ) {
        for target in self.targets.values_mut() {
            if let Some(item) = target.lookups.remove(&id).flatten() {
                target.finish_lookup(cx, item, result);
            }
            while target.lookups.len() < READS_MAX
                && let Some(item) = target.waiting.pop_first()
            {
                target.add(cx, item);
            }
        }
    }

    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        if let Some(target) = self.targets.values_mut().find(|target| target.page == Some(id)) {
            target.finish_page(cx, page);
            target.deliver(cx);
        }
    }

    /// Sends `peer` a record that had to be read from disk.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        ItemRef { partition, key }: ItemRef<'_>,
        peer: u16,
        copy: LocalCopy,
    ) {
        let target = self.target(cx.env().view.node_of(PeerIndex::new(peer)).expect("a node keeps its peer index"));
        target.reads -= 1;
        target.send(cx, HintedItem { partition, key: key.clone() }, copy);
        target.deliver(cx);
    }

    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.targets.values().any(|target| target.sent.contains_key(&rpc_id))
    }

    /// Handles the response to a delivery. `frame` is `None` if the request failed.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        if let Some(target) = self.targets.values_mut().find(|target| target.sent.contains_key(&rpc_id)) {
            target.finish_delivery(cx, rpc_id, frame);
            target.deliver(cx);
        }
    }

    /// Starts delivering to a peer that came up, or fails the deliveries to a peer that went down.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        let Some(target) = cx.env().view.node_of(peer).and_then(|node| self.targets.get_mut(&node)) else { return };
        if cx.env().peers.is_up(peer) {
            (target.failures, target.paused_until, target.poll_at) = (0, cx.now().instant, cx.now().instant);
        } else {
            target.fail_deliveries(cx);
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.targets.values().filter_map(Target::next_wake).min()
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        for target in self.targets.values_mut().filter(|target| target.next_wake().is_some_and(|at| at <= now)) {
            target.poll_at = now.after(POLL_INTERVAL);
            if target.deadline <= now && !target.is_in_transit(cx) {
                target.fail_deliveries(cx);
            }
            // A new pass could list a row whose deletion is not committed, and delete it twice.
            if target.uncommitted.values().all(|exists| *exists) {
                target.cursor.get_or_insert((Bound::Unbounded, None));
            }
            target.deliver(cx);
        }
    }
}

impl Target {
    fn new(node: NodeId) -> Self {
        Self {
            node,
            counts: BTreeMap::new(),
            bytes: 0,
            uncommitted: BTreeMap::new(),
            lookups: BTreeMap::new(),
            waiting: BTreeSet::new(),
            cursor: None,
            page: None,
            is_full_listing: false,
            queue: VecDeque::new(),
            reads: 0,
            sent: BTreeMap::new(),
            sent_bytes: 0,
            unchanged: BTreeSet::new(),
            record_bytes: INITIAL_RECORD_BYTES,
            deadline: Instant::default(),
            failures: 0,
            paused_until: Instant::default(),
            poll_at: Instant::default(),
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        (!self.counts.is_empty()).then_some(self.poll_at)
    }

    fn row(&self, item: &HintedItem) -> ItemKey {
        item.key.key_hint_row(self.node, item.partition)
    }

    fn count_row(&mut self, partition: PartitionId, row: &ItemKey) {
        *self.counts.entry(partition).or_default() += 1;
        self.bytes += row_bytes(row);
    }

    fn add(&mut self, cx: &mut ShardContext<'_>, item: HintedItem) {
        self.unchanged.remove(&item);
        match self.uncommitted.get(&item) {
            Some(true) => {}
            _ if self.lookups.values().flatten().any(|pending| *pending == item) => {}
            Some(false) => self.insert(cx, item),
            None if self.waiting.len() >= WAITING_MAX || !self.has_space(cx, &self.row(&item)) => {
                self.leave_to_anti_entropy(cx, item.partition);
            }
            None if self.lookups.len() >= READS_MAX => drop(self.waiting.insert(item)),
            None => {
                let id = cx.next_read_id();
                match cx.read_row(id, item.partition, &self.row(&item)) {
                    Lookup::Ready(result) => self.finish_lookup(cx, item, &result),
                    Lookup::Pending => drop(self.lookups.insert(id, Some(item))),
                }
            }
        }
    }

    fn finish_lookup(
        &mut self,
        cx: &mut ShardContext<'_>,
        item: HintedItem,
        result: &Result<Option<Bytes>, ReadError>,
    ) {
        match result {
            Ok(Some(_)) => {}
            Ok(None) => self.insert(cx, item),
            Err(_) => self.leave_to_anti_entropy(cx, item.partition),
        }
    }

    fn has_space(&self, cx: &ShardContext<'_>, row: &ItemKey) -> bool {
        self.bytes + row_bytes(row) <= cx.env().config.hint_bytes_max && cx.local().disk_level() == DiskLevel::Normal
    }

    /// Writes a row that is known to be absent, if the hint limit and the free disk space allow it.
    fn insert(&mut self, cx: &mut ShardContext<'_>, item: HintedItem) {
        let row = self.row(&item);
        let partition = item.partition;
        if !self.has_space(cx, &row) {
            return self.leave_to_anti_entropy(cx, partition);
        }
        cx.env_mut().counters.key_hints_stored += 1;
        cx.write_metadata(Mutation { partition, key: row.as_bytes().clone(), value: Some(Bytes::new()) });
        self.count_row(partition, &row);
        self.uncommitted.insert(item, true);
        self.is_full_listing = false;
    }

    /// Deletes a row that the current pass has listed.
    fn remove(&mut self, cx: &mut ShardContext<'_>, item: HintedItem) {
        let row = self.row(&item);
        let partition = item.partition;
        cx.delete_key_hint(partition, &row);
        if let Some(count) = self.counts.remove(&partition).filter(|count| *count > 1) {
            self.counts.insert(partition, count - 1);
        }
        self.subtract_bytes(row_bytes(&row));
        // An outstanding lookup could still find the row, and make the next missed write look like a duplicate.
        for lookup in self.lookups.values_mut() {
            lookup.take_if(|pending| *pending == item);
        }
        self.uncommitted.insert(item, false);
    }

    fn subtract_bytes(&mut self, bytes: u64) {
        // The size of lost rows is unknown, so it is counted until no row is left.
        self.bytes = if self.counts.is_empty() { 0 } else { self.bytes.saturating_sub(bytes) };
    }

    /// Deletes a row without delivering its item.
    fn discard(&mut self, cx: &mut ShardContext<'_>, item: HintedItem) {
        self.leave_to_anti_entropy(cx, item.partition);
        self.remove(cx, item);
    }

    /// Counts a dropped key hint, and schedules an exchange in its place.
    fn leave_to_anti_entropy(&self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        cx.env_mut().counters.key_hints_dropped += 1;
        if let Some(peer) = cx.env().hint_target(self.node, partition) {
            cx.notify(ShardEvent::ExchangeNeeded(ExchangePair { partition, peer: peer.as_u16() }));
        }
    }

    fn action(&self, cx: &ShardContext<'_>, partition: PartitionId) -> Action {
        let env = cx.env();
        let is_owner = env.owns(partition) && cx.local().has_partition(partition);
        let target = env.hint_target(self.node, partition).filter(|peer| is_owner && !env.is_removed(*peer));
        if env.has_bug(InjectedBug::KeepObsoleteKeyHints) && target.is_none() {
            return Action::Keep;
        }
        match target {
            _ if !env.admitted || env.stopping => Action::Keep,
            Some(peer) if env.peers.is_up(peer) => Action::Deliver(ExchangePair { partition, peer: peer.as_u16() }),
            Some(_) => Action::Keep,
            None => Action::Discard,
        }
    }

    fn window(&self, env: &ShardEnv) -> Window {
        let link = env.view.peer_of(self.node).map(|peer| env.peers.latency.link(peer));
        link.and_then(Window::of_long_link).unwrap_or(NEARBY_WINDOW)
    }

    fn may_send(&self, cx: &ShardContext<'_>) -> bool {
        let now = cx.now().instant;
        let is_paused = now < self.paused_until || cx.env().throttle.is_suspended(now);
        !is_paused && self.sent_bytes < self.window(cx.env()).bytes
    }

    /// Continues the pass until the window is full or the next page has to be read.
    fn deliver(&mut self, cx: &mut ShardContext<'_>) {
        let window = cx.env().throttle.concurrency(self.window(cx.env()).items_of(self.record_bytes));
        while self.may_send(cx) && self.reads < READS_MAX && self.reads + self.sent.len() < window {
            let Some(item) = self.queue.pop_front() else { return self.read_page(cx) };
            match (self.action(cx, item.partition), item.key.parts()) {
                (Action::Keep, _) => {}
                (Action::Discard, _) | (_, None) => self.discard(cx, item),
                (Action::Deliver(pair), Some((_, address))) => {
                    match cx.read_local(ItemRef::new(item.partition, &item.key), &address, Ticket::KeyHint(pair.peer)) {
                        LocalRead::Ready(copy) => self.send(cx, item, copy),
                        LocalRead::Pending => self.reads += 1,
                        // The row stays for the next pass.
                        LocalRead::QueueFull => {}
                    }
                }
            }
        }
    }

    /// Lists the next rows of the pass, or ends the pass if it has nothing left to do.
    fn read_page(&mut self, cx: &mut ShardContext<'_>) {
        let (None, Some((from, after))) = (self.page, self.cursor.clone()) else { return };
        let mut partitions = self.counts.range((from, Bound::Unbounded)).map(|(partition, _)| *partition);
        let Some(partition) = partitions.find(|partition| self.action(cx, *partition) != Action::Keep) else {
            if self.reads == 0 && self.sent.is_empty() {
                self.cursor = None;
            }
            return;
        };
        let id = cx.next_read_id();
        let after = if from == Bound::Included(partition) { after } else { None };
        (self.page, self.cursor) = (Some(id), Some((Bound::Included(partition), after.clone())));
        self.is_full_listing = after.is_none() && self.uncommitted.values().all(|exists| !*exists);
        let kind = HintKind::Key;
        let target = self.node;
        cx.list_hints(id, HintRange { kind, target, partition, after, limit: PAGE_ITEMS, bytes: PAGE_BYTES });
    }

    fn finish_page(&mut self, cx: &mut ShardContext<'_>, page: Result<HintPage, ReadError>) {
        self.page = None;
        let has_no_rows = self.is_full_listing && page.as_ref().is_ok_and(|page| page.hints.is_empty());
        // Skip the rest of an unreadable partition so that it does not block the others.
        let HintPage { hints, more } = page.unwrap_or_else(|_| {
            cx.env_mut().counters.unreadable += 1;
            self.pause(cx.now().instant);
            HintPage::default()
        });
        let Some((Bound::Included(partition), _)) = self.cursor else { unreachable!("`read_page` set the cursor") };
        if has_no_rows && self.counts.remove(&partition).is_some() {
            self.subtract_bytes(0);
            self.leave_to_anti_entropy(cx, partition);
        }
        self.cursor = Some(match hints.last() {
            Some((last, _)) if more => (Bound::Included(partition), Some(last.clone())),
            _ => (Bound::Excluded(partition), None),
        });
        let rows = hints.iter().filter_map(|(row, _)| row.key_hint_parts());
        self.queue.extend(rows.map(|(_, partition, key)| HintedItem { partition, key }));
    }

    /// Sends the current local copy of an item.
    ///
    /// A copy that cannot be sent now is read again later. If it were kept, it could outlive the purge of a tombstone
    /// that replaces it: I8 (deletes are permanent).
    fn send(&mut self, cx: &mut ShardContext<'_>, item: HintedItem, copy: LocalCopy) {
        let now = cx.now().instant;
        let (Action::Deliver(pair), true) = (self.action(cx, item.partition), self.may_send(cx)) else {
            return self.queue.push_front(item);
        };
        let (Ok(Some(stored)), Some((_, address))) = (copy, item.key.parts()) else { return self.discard(cx, item) };
        let bytes = stored.record.len();
        let rpc_id = cx.send_rpc(pair, Kind::Merge, &MergeRequest { address, record: stored.record });
        self.record_bytes = bytes.max(self.record_bytes - self.record_bytes / 16);
        self.deadline = now.after(DELIVERY_TIMEOUT);
        self.sent_bytes += bytes;
        self.unchanged.insert(item.clone());
        self.sent.insert(rpc_id, (item, bytes));
    }

    fn finish_delivery(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some((item, bytes)) = self.sent.remove(&rpc_id) else { return };
        self.sent_bytes -= bytes;
        let is_unchanged = self.unchanged.remove(&item);
        let is_lasting = |frame: &Frame| {
            decode_control::<Failure>(&frame.body, "error")
                .is_ok_and(|failure| matches!(failure.code, FailureCode::Unreadable | FailureCode::TooLarge))
        };
        match frame.and_then(Frame::kind) {
            Some(Kind::MergeReply) => {
                self.failures = 0;
                if is_unchanged {
                    cx.env_mut().counters.key_hints_delivered += 1;
                    self.remove(cx, item);
                }
                cx.notify(ShardEvent::HintDelivered(self.node));
            }
            // Every retry would fail until the target has restored its copy, or a client has replaced the siblings.
            Some(Kind::Error) if frame.is_some_and(is_lasting) => self.discard(cx, item),
            _ => self.pause(cx.now().instant),
        }
    }

    /// Returns whether a delivery has had to wait for the link, so that its reply is not late yet.
    fn is_in_transit(&self, cx: &ShardContext<'_>) -> bool {
        cx.env().view.peer_of(self.node).is_some_and(|peer| {
            let mut correlations = self.sent.keys().map(|id| Correlation::rpc(*id));
            correlations
                .any(|correlation| cx.env().is_in_transit(peer, correlation, DELIVERY_TIMEOUT, cx.now().instant))
        })
    }

    fn fail_deliveries(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(&rpc_id) = self.sent.keys().next() {
            self.finish_delivery(cx, rpc_id, None);
        }
    }

    /// Pauses the pass after a failure. The failures of one window count once.
    fn pause(&mut self, now: Instant) {
        if self.paused_until <= now {
            self.paused_until = now.after(backoff(RETRY_BACKOFF.0, self.failures, RETRY_BACKOFF.1));
            self.failures += 1;
            self.record_bytes = INITIAL_RECORD_BYTES;
        }
    }
}

/// Returns the size of a row for the purpose of `ShardConfig::hint_bytes_max`.
fn row_bytes(row: &ItemKey) -> u64 {
    row.as_bytes().len() as u64 + ROW_OVERHEAD_BYTES
}
