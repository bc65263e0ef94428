//! Hints: writes that this node keeps for owners that could not be reached (Dynamo 4.6).
//!
//! A hint is the whole item, under the name of its home node, with every dot unchanged. Hints for one item and
//! purge epoch are joined into one. An accepted hint is never dropped; `handoff` removes it once its home
//! node has reported that it is fsynced there. What does not fit is refused, and then does not count toward W.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemKey, ReadId};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::hint_usage::HintUsage;
use super::orphans::OrphanHints;
use crate::env::ShardEnv;

/// A full store of hints does not empty before its home node is back.
pub(super) const HINTS_FULL_RETRY_AFTER: core::time::Duration = core::time::Duration::from_secs(5);
/// Hints on their way to one home node at first.
const INITIAL_WINDOW: usize = 4;
/// How soon after it was stored a hint for a home node that is up leaves.
const DELIVERY_DELAY: Duration = Duration::from_millis(200);

/// Hints of a page.
pub(crate) const PAGE_HINTS: usize = 128;
/// Bytes of a page, about: what one home node may keep in memory here.
pub(crate) const PAGE_BYTES: usize = 1024 * 1024;

/// The hints for one home node, and how they get there.
#[derive(Debug)]
pub(crate) struct HintTarget {
    pub(crate) bytes: u64,
    pub(crate) count: u64,
    /// Since when this process knows of the oldest of them.
    pub(crate) oldest_since: Instant,
    /// How many may be on their way at once.
    pub(crate) window: usize,
    /// On their way: errand, key, bytes of the record.
    pub(crate) in_flight: BTreeMap<u64, (ItemKey, usize)>,
    /// Read, not sent yet.
    pub(crate) queue: VecDeque<(ItemKey, Bytes)>,
    /// Where the present pass is.
    pub(crate) cursor: Option<(PartitionId, Option<ItemKey>)>,
    /// The page that is being read.
    pub(crate) page: Option<ReadId>,
    /// Changed since the present pass began: what of them was read, or is on its way, is not all of it.
    pub(crate) changed: BTreeSet<ItemKey>,
    /// When to begin the next pass, or to give this one up.
    pub(crate) wake_at: Option<Instant>,
    pub(crate) failures: u32,
}

/// All hints of a shard.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    usage: BTreeMap<(PeerIndex, PartitionId), HintUsage>,
    pub(crate) targets: BTreeMap<PeerIndex, HintTarget>,
    /// Kept for nodes that do not own their partition.
    pub(crate) orphans: OrphanHints,
    /// The number of hints per purge epoch, including orphans.
    by_epoch: BTreeMap<PurgeEpoch, u64>,
}

impl HintTarget {
    fn new(since: Instant) -> Self {
        Self {
            bytes: 0,
            count: 0,
            oldest_since: since,
            window: INITIAL_WINDOW,
            in_flight: BTreeMap::new(),
            queue: VecDeque::new(),
            cursor: None,
            page: None,
            changed: BTreeSet::new(),
            wake_at: None,
            failures: 0,
        }
    }
}

impl Hints {
    /// Returns the purge epochs of which there are hints.
    pub(crate) fn epochs(&self) -> impl Iterator<Item = PurgeEpoch> {
        self.by_epoch.keys().copied()
    }

    pub(super) fn count_created(&mut self, epoch: PurgeEpoch) {
        *self.by_epoch.entry(epoch).or_default() += 1;
    }

    pub(super) fn count_removed(&mut self, epoch: PurgeEpoch) {
        if let Some(count) = self.by_epoch.remove(&epoch).filter(|count| *count > 1) {
            self.by_epoch.insert(epoch, count - 1);
        }
    }

    /// Takes hints into the account.
    pub(super) fn add(&mut self, target: PeerIndex, partition: PartitionId, usage: HintUsage, now: Instant) {
        self.usage.entry((target, partition)).or_default().add(usage);
        let target = self.targets.entry(target).or_insert_with(|| HintTarget::new(now));
        target.count += usage.count;
        target.bytes += usage.bytes;
    }

    /// Takes hints out of the account.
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

    /// A hint was stored, in place of one or none.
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
            // If the home node is up, the hint may leave at the next look around.
            target.wake_at.get_or_insert(now.after(DELIVERY_DELAY));
        }
    }

    /// Others own a partition: what is kept for those who do not any more is a stray, and of the strays that is none
    /// any more which is for one who does.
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
            // They are adopted now: a delivery would take them out of the account a second time.
            if let Some(target) = self.targets.get_mut(&target) {
                let keep = |key: &ItemKey| key.hint_id().is_none_or(|id| id.partition != partition);
                target.in_flight.retain(|_, (key, _)| keep(key));
                target.queue.retain(|(key, _)| keep(key));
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

    /// Hints for a partition, whoever their home is.
    pub(crate) fn count_of(&self, partition: PartitionId) -> u64 {
        let targeted = self
            .usage
            .iter()
            .filter(|((_, hint_partition), _)| *hint_partition == partition)
            .map(|(_, usage)| usage.count);
        targeted.sum::<u64>() + self.orphans.count_of(partition)
    }

    /// The first partition from `from` on of which there are hints for a home node.
    pub(crate) fn next_partition(&self, target: PeerIndex, from: PartitionId) -> Option<PartitionId> {
        let last = PartitionId::new(u16::MAX);
        self.usage.range((target, from)..=(target, last)).next().map(|((_, partition), _)| *partition)
    }

    /// Hints in all.
    pub(crate) fn count(&self) -> u64 {
        self.targets.values().map(|target| target.count).sum::<u64>() + self.orphans.count()
    }

    /// Bytes of them.
    pub(crate) fn bytes(&self) -> u64 {
        self.targets.values().map(|target| target.bytes).sum()
    }
}
