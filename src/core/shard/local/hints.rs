//! Hints: writes that this node stores for unreachable owners (Dynamo 4.6).
//!
//! A hint is a complete item with its original dots, keyed by its target node. Hints for the same item, target and
//! purge epoch are merged into one. An accepted hint is never dropped: `handoff` removes it once the target reports
//! that it is fsynced. A hint that exceeds the limit is rejected and does not count toward W.
//!
//! The storage gives up the hints in a corrupt block, and cannot name them. They are counted until a listing of their
//! target and partition is empty.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::latency::LinkStats;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{HintId, HintPage, ItemKey, ReadId};
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::hint_usage::HintUsage;
use super::orphans::OrphanHints;
use crate::env::{ShardEnv, Window};

/// Retry delay suggested when the hint limit is reached. It is long because no space is freed until the target returns.
pub(super) const HINTS_FULL_RETRY_AFTER: core::time::Duration = core::time::Duration::from_secs(5);
/// Initial number of hints in flight to one target.
const INITIAL_WINDOW: usize = 4;
/// The hints in flight to a nearby target. 64 hints of 1 KiB fill one batch of packets.
const NEARBY_WINDOW: Window = Window { bytes: 16 * 1024 * 1024, items: 64 };
/// Time without a response from the target after which a handoff attempt fails.
pub(crate) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between storing a hint and delivering it, if the target is up.
const DELIVERY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of hints read from disk in one page.
pub(crate) const PAGE_HINTS: usize = 128;
/// Approximate maximum size of a page of hints, in bytes. It bounds the memory used per target.
pub(crate) const PAGE_BYTES: usize = 1024 * 1024;

/// The size and delivery state of the hints stored for one target node.
#[derive(Debug)]
pub(crate) struct HintTarget {
    pub(super) bytes: u64,
    count: u64,
    /// The time since which this process has continuously had hints for the target.
    oldest_since: Instant,
    /// The maximum number of hints in flight to the target.
    window: usize,
    /// The key and record size of each hint in flight, by delivery ID.
    in_flight: BTreeMap<u64, (ItemKey, usize)>,
    /// The total size of the records in `in_flight`.
    in_flight_bytes: usize,
    /// The hints that have been read but not sent yet.
    pub(super) queue: VecDeque<(ItemKey, Bytes)>,
    /// The partition and key up to which the current handoff attempt has read the target node's hints.
    cursor: Option<(PartitionId, Option<ItemKey>)>,
    /// The ID of the outstanding disk read that lists the target node's next hints.
    page: Option<ReadId>,
    /// The hints that changed since the current handoff attempt began. Copies that were already read or sent may be
    /// incomplete.
    pub(super) changed: BTreeSet<ItemKey>,
    /// The time at which the next hinted handoff attempt starts or the current one times out.
    pub(crate) wake_at: Option<Instant>,
    pub(crate) failures: u32,
}

/// The in-memory accounting and delivery state of all hints that a shard stores.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    usage: BTreeMap<(PeerIndex, PartitionId), HintUsage>,
    pub(super) targets: BTreeMap<PeerIndex, HintTarget>,
    /// The hints whose target does not own their partition.
    pub(super) orphans: OrphanHints,
    /// The number of stored hints from each purge epoch, including hints whose target node no longer owns the
    /// partition.
    by_epoch: BTreeMap<PurgeEpoch, u64>,
    /// The same numbers for each target and partition.
    by_target: BTreeMap<(NodeId, PartitionId), BTreeMap<PurgeEpoch, u64>>,
    /// The outstanding listings that must find a hint if their target and partition have any.
    pub(super) full_listings: BTreeMap<ReadId, (NodeId, PartitionId)>,
}

impl HintTarget {
    fn new(since: Instant) -> Self {
        Self {
            bytes: 0,
            count: 0,
            oldest_since: since,
            window: INITIAL_WINDOW,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            queue: VecDeque::new(),
            cursor: None,
            page: None,
            changed: BTreeSet::new(),
            wake_at: None,
            failures: 0,
        }
    }

    pub(crate) fn has_hints(&self) -> bool {
        self.count > 0
    }

    pub(crate) fn delivery_ids(&self) -> impl Iterator<Item = u64> {
        self.in_flight.keys().copied()
    }

    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(crate) fn is_window_full(&self, env: &ShardEnv, peer: PeerIndex) -> bool {
        self.in_flight.len() >= env.throttle.concurrency(self.window)
            || self.in_flight_bytes >= window_of(env.peers.latency.link(peer)).bytes
    }

    /// Returns whether a hint has changed since the current handoff attempt began.
    pub(crate) fn has_changed(&self, key: &ItemKey) -> bool {
        self.changed.contains(key)
    }

    /// Returns the partition and key from which to read the target node's next hints, or `None` if such a read is
    /// outstanding.
    pub(crate) fn next_position(&self) -> Option<(PartitionId, Option<ItemKey>)> {
        self.page.is_none().then(|| self.cursor.clone().unwrap_or((PartitionId::new(0), None)))
    }

    /// Records that a page of hints is being read from disk. The read may return outdated copies of the `uncommitted`
    /// hints.
    pub(crate) fn start_page(
        &mut self,
        id: ReadId,
        partition: PartitionId,
        after: Option<ItemKey>,
        uncommitted: BTreeSet<ItemKey>,
    ) {
        if self.cursor.is_none() && self.in_flight.is_empty() {
            self.changed.clear();
        }
        self.changed.extend(uncommitted);
        self.page = Some(id);
        self.cursor = Some((partition, after));
    }

    /// Queues a page of hints from disk for delivery and advances the handoff cursor. `page` is `None` if the read
    /// failed.
    fn finish_page(&mut self, page: Option<HintPage>) {
        self.page = None;
        // Skip an unreadable partition so that it does not block the others. The next pass retries it.
        let (hints, more) = page.map_or((Vec::new(), false), |page| (page.hints, page.more));
        if let Some((partition, after)) = &mut self.cursor {
            if more {
                *after = hints.last().map(|(key, _)| key.clone());
            } else {
                (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
            }
        }
        let is_in_flight = |key: &ItemKey| self.in_flight.values().any(|(sent, _)| sent == key);
        self.queue.extend(hints.into_iter().filter(|(key, _)| !self.changed.contains(key) && !is_in_flight(key)));
    }

    pub(crate) fn pop_queued(&mut self) -> Option<(ItemKey, Bytes)> {
        self.queue.pop_front()
    }

    /// Records that a hint was sent, and restarts the timeout.
    pub(crate) fn start_delivery(&mut self, now: Instant, delivery_id: u64, key: ItemKey, record_bytes: usize) {
        self.in_flight.insert(delivery_id, (key, record_bytes));
        self.in_flight_bytes += record_bytes;
        self.wake_at = Some(now.after(DELIVERY_TIMEOUT));
    }

    /// Records the target's response to a hint, and returns the hint's key and record size if it was in flight.
    pub(crate) fn finish_delivery(&mut self, now: Instant, delivery_id: u64) -> Option<(ItemKey, usize)> {
        let (key, record_bytes) = self.in_flight.remove(&delivery_id)?;
        self.in_flight_bytes -= record_bytes;
        self.wake_at = self.has_in_flight().then(|| now.after(DELIVERY_TIMEOUT));
        Some((key, record_bytes))
    }

    /// Forgets the matching hints that are queued or in flight.
    pub(super) fn cancel_deliveries(&mut self, matches: impl Fn(&ItemKey) -> bool) {
        self.in_flight.retain(|_, (key, _)| !matches(key));
        self.in_flight_bytes = self.in_flight.values().map(|(_, bytes)| bytes).sum();
        self.queue.retain(|(key, _)| !matches(key));
    }

    /// Resets the retry backoff and allows more hints in flight, after the target node fsynced a hint.
    pub(crate) fn record_success(&mut self, link: LinkStats) {
        self.failures = 0;
        self.window = (self.window + 1).min(window_of(link).items);
    }

    pub(crate) fn halve_window(&mut self) {
        self.window = (self.window / 2).max(1);
    }

    /// Ends the current attempt to deliver a target node's hints, which counts as a failure if hints remain.
    pub(crate) fn finish_pass(&mut self) {
        self.cursor = None;
        self.failures += u32::from(self.has_hints());
    }

    /// Abandons the current attempt to deliver a target node's hints, and schedules another if hints remain.
    pub(crate) fn abort_pass(&mut self, retry_at: Instant) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.queue.clear();
        self.cursor = None;
        self.halve_window();
        self.failures += 1;
        self.wake_at = self.has_hints().then_some(retry_at);
    }
}

fn subtract(counts: &mut BTreeMap<PurgeEpoch, u64>, epoch: PurgeEpoch, removed: u64) {
    if let Some(count) = counts.remove(&epoch).filter(|count| *count > removed) {
        counts.insert(epoch, count - removed);
    }
}

fn window_of(link: LinkStats) -> Window {
    Window::of_long_link(link).unwrap_or(NEARBY_WINDOW)
}

impl Hints {
    pub(crate) fn orphans(&self) -> &OrphanHints {
        &self.orphans
    }

    pub(crate) fn orphans_mut(&mut self) -> &mut OrphanHints {
        &mut self.orphans
    }

    pub(crate) fn target(&self, peer: PeerIndex) -> Option<&HintTarget> {
        self.targets.get(&peer)
    }

    /// Returns each node for which a hinted handoff is scheduled or running, with the time at which it starts or times
    /// out.
    pub(crate) fn timers(&self) -> impl Iterator<Item = (PeerIndex, Instant)> {
        self.targets.iter().filter_map(|(peer, target)| Some((*peer, target.wake_at?)))
    }

    /// Returns the time at which the oldest backlog of hints for any node began, or `None` if no hints await delivery.
    pub(crate) fn oldest_since(&self) -> Option<Instant> {
        self.targets.values().filter(|target| target.has_hints()).map(|target| target.oldest_since).min()
    }

    /// Passes the hints from the disk read `id` to the handoff that is waiting for them, and returns its target node.
    pub(crate) fn finish_page(&mut self, id: ReadId, page: Option<HintPage>) -> Option<PeerIndex> {
        let (peer, target) = self.targets.iter_mut().find(|(_, target)| target.page == Some(id))?;
        target.finish_page(page);
        Some(*peer)
    }

    /// Returns the purge epochs with which the stored hints are labeled.
    pub(crate) fn epochs(&self) -> impl Iterator<Item = PurgeEpoch> {
        self.by_epoch.keys().copied()
    }

    pub(super) fn count_created(&mut self, HintId { target, partition, epoch }: HintId) {
        *self.by_epoch.entry(epoch).or_default() += 1;
        *self.by_target.entry((target, partition)).or_default().entry(epoch).or_default() += 1;
    }

    pub(super) fn count_removed(&mut self, HintId { target, partition, epoch }: HintId) {
        subtract(&mut self.by_epoch, epoch, 1);
        if let Some(counts) = self.by_target.get_mut(&(target, partition)) {
            subtract(counts, epoch, 1);
        }
    }

    /// Handles the result of a listing. If it shows that counted hints are gone, forgets them and returns their number.
    pub(super) fn finish_listing(&mut self, env: &ShardEnv, id: ReadId, page: Option<&HintPage>) -> u64 {
        let Some((node, partition)) = self.full_listings.remove(&id) else { return 0 };
        if !page.is_some_and(|page| page.hints.is_empty()) {
            return 0;
        }
        let lost = self.by_target.remove(&(node, partition)).unwrap_or_default();
        if lost.is_empty() {
            return 0;
        }
        for (epoch, count) in &lost {
            subtract(&mut self.by_epoch, *epoch, *count);
        }
        // A copy that was read before the loss must not subtract its usage again, so both branches invalidate it.
        if let Some(peer) = env.hint_target(node, partition) {
            self.remove(peer, partition, self.usage.get(&(peer, partition)).copied().unwrap_or_default());
            if let Some(target) = self.targets.get_mut(&peer) {
                target.cancel_deliveries(|key| key.hint_id().is_some_and(|id| id.partition == partition));
            }
        } else {
            self.orphans.take(node, partition);
        }
        lost.values().sum()
    }

    /// Adds `usage` to the hint totals of a target and partition.
    pub(super) fn add(&mut self, target: PeerIndex, partition: PartitionId, usage: HintUsage, now: Instant) {
        self.usage.entry((target, partition)).or_default().add(usage);
        let target = self.targets.entry(target).or_insert_with(|| HintTarget::new(now));
        target.count += usage.count;
        target.bytes += usage.bytes;
    }

    /// Subtracts `usage` from the hint totals of a target and partition.
    pub(super) fn remove(&mut self, target: PeerIndex, partition: PartitionId, usage: HintUsage) {
        if let Some(remaining) = self.usage.get_mut(&(target, partition)) {
            remaining.subtract(usage);
            if remaining.count == 0 {
                self.usage.remove(&(target, partition));
            }
        }
        if let Some(target) = self.targets.get_mut(&target) {
            target.count = target.count.saturating_sub(usage.count);
            target.bytes = target.bytes.saturating_sub(usage.bytes);
        }
    }

    /// Updates the count and total size of stored hints after a hint was created or overwritten, and schedules the
    /// hint's delivery.
    pub(super) fn replace(
        &mut self,
        (peer, partition): (PeerIndex, PartitionId),
        key: &ItemKey,
        (before, after): (Option<HintUsage>, HintUsage),
        now: Instant,
    ) {
        if let Some(before) = before {
            self.remove(peer, partition, before);
        }
        self.add(peer, partition, after, now);
        if let Some(target) = self.targets.get_mut(&peer) {
            target.changed.insert(key.clone());
            if before.is_none() && target.count == 1 {
                target.oldest_since = now;
            }
            // The timer fires only while the target is up.
            target.wake_at.get_or_insert(now.after(DELIVERY_DELAY));
        }
    }

    /// Updates which hints of `partition` can be delivered after its owners changed. Hints for former owners are set
    /// aside to be redirected. Hints that were set aside become deliverable again if their target node is now an owner.
    pub(super) fn reclassify(&mut self, env: &ShardEnv, partition: PartitionId, now: Instant) {
        let owners = env.owners(partition);
        let orphaned = |(target, hint_partition): &(PeerIndex, PartitionId)| {
            *hint_partition == partition && owners.slot_of(*target).is_none()
        };
        let orphaned: Vec<PeerIndex> =
            self.usage.keys().filter(|key| orphaned(key)).map(|(target, _)| *target).collect();
        for target in orphaned {
            let Some(usage) = self.usage.get(&(target, partition)).copied() else { continue };
            self.remove(target, partition, usage);
            // Cancel the deliveries of the orphans, which would otherwise subtract their usage a second time.
            if let Some(target) = self.targets.get_mut(&target) {
                target.cancel_deliveries(|key| key.hint_id().is_some_and(|id| id.partition == partition));
            }
            if let Some(node) = env.view.node_of(target) {
                self.orphans.add(node, partition, usage);
            }
        }
        for target in owners.peers() {
            let usage = env.view.node_of(target).and_then(|node| self.orphans.take(node, partition));
            if let Some(usage) = usage {
                self.add(target, partition, usage, now);
                if let Some(target) = self.targets.get_mut(&target) {
                    target.wake_at.get_or_insert(now);
                }
            }
        }
    }

    /// Returns the number of hints stored for `partition`, including hints addressed to nodes that no longer own it.
    pub(crate) fn count_of(&self, partition: PartitionId) -> u64 {
        let targeted = self
            .usage
            .iter()
            .filter(|((_, hint_partition), _)| *hint_partition == partition)
            .map(|(_, usage)| usage.count);
        targeted.sum::<u64>() + self.orphans.count_of(partition)
    }

    /// Returns the partitions that have hints for `target`.
    pub(crate) fn partitions(&self, target: PeerIndex) -> impl Iterator<Item = PartitionId> {
        let all = (target, PartitionId::new(0))..=(target, PartitionId::new(u16::MAX));
        self.usage.range(all).map(|((_, partition), _)| *partition)
    }

    /// Returns the total number of stored hints, including those whose target node does not own their partition.
    pub(crate) fn count(&self) -> u64 {
        self.targets.values().map(|target| target.count).sum::<u64>() + self.orphans.count()
    }

    /// Returns the total size of the stored hints in bytes, excluding those whose target node does not own their
    /// partition.
    pub(crate) fn bytes(&self) -> u64 {
        self.targets.values().map(|target| target.bytes).sum()
    }
}
