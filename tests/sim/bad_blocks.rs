//! Damage that the storage engine detects, and checker 35: I38 (repair does no harm).
//!
//! [`Fault::BadBlocks`] makes records unreadable in one of three ways:
//!
//! - For good, on all nodes at once, but never two copies of one item.
//! - For a while, on most nodes at once, and for the same items. Their chunk files fail with I/O errors.
//! - For good, on one node, and together with their index rows, so that they cannot be named.
//!
//! Only the last one makes a node degraded, so all other checkers apply in full. None of them needs an administrator.
//!
//! The fault also makes the storage of a running node give up some of its hints, or its feed logs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{Damage, ItemKey, Placeholder, ReadError};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::Siblings;

use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::SimNode;
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::{MILLION, SimRng};
use crate::{degraded, process, remedies};

/// The share of the seeds with read errors that get this fault too, in parts per million.
const SHARE: u32 = 500_000;
/// The longest passing damage. After ten seconds of it, the nodes rightly report a loss.
const PASSING_NS_MAX: u64 = 8_000 * MS;

/// The unreadable records of one disk.
#[derive(Debug, Default)]
pub(crate) struct BadBlocks {
    records: BTreeMap<Bytes, PartitionId>,
    /// The partition whose index is unreadable too.
    unnamed: Option<PartitionId>,
    /// Whether the shard has asked to discard that damage, which takes two calls.
    is_staged: bool,
    is_passing: bool,
    /// Whether records that would have become readable again have been discarded.
    has_done_harm: bool,
    /// The time at which the damage began.
    since: u64,
}

impl BadBlocks {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.unnamed.is_none() && !self.is_passing
    }

    /// Returns whether the record at `key` has been unreadable since `time` or longer.
    pub(crate) fn was_unreadable_at(&self, key: &Bytes, time: u64) -> bool {
        self.since <= time && self.records.contains_key(key)
    }

    /// Returns the result of looking up the value `stored`.
    pub(crate) fn lookup(&self, key: &Bytes, stored: &Bytes) -> Bytes {
        let Some(partition) = self.records.get(key) else { return stored.clone() };
        let hash = (self.unnamed != Some(*partition)).then(|| ListedItem::of(key.clone(), stored).hash);
        Placeholder { hash, survivors: None }.encode(key)
    }

    /// Fails a read of the digest index, and of the records that `is_read` selects, if it meets damage.
    pub(crate) fn check(&self, partition: PartitionId, is_read: impl Fn(&Bytes) -> bool) -> Result<(), ReadError> {
        match self.unnamed == Some(partition) || self.keys(partition).any(is_read) {
            true => Err(ReadError("simulated bad block".to_owned())),
            false => Ok(()),
        }
    }

    fn keys(&self, partition: PartitionId) -> impl Iterator<Item = &Bytes> {
        self.records.iter().filter(move |(_, at)| **at == partition).map(|(key, _)| key)
    }

    pub(crate) fn damage(&self, partition: PartitionId) -> Option<Damage> {
        if self.unnamed == Some(partition) {
            return Some(Damage::Unnamed);
        }
        let keys: Vec<_> = self.keys(partition).cloned().filter_map(ItemKey::from_bytes).collect();
        (!keys.is_empty()).then_some(Damage::Items(keys))
    }

    /// Ends the damage of a record that has been overwritten. Returns whether it had any.
    pub(crate) fn overwrite(&mut self, key: &Bytes) -> bool {
        self.records.remove(key).is_some()
    }

    /// Ends the damage of a partition, and returns its unreadable items.
    pub(crate) fn remove_partition(&mut self, partition: PartitionId) -> BTreeSet<Bytes> {
        self.unnamed.take_if(|unnamed| *unnamed == partition);
        self.records.extract_if(.., |_, at| *at == partition).map(|(key, _)| key).collect()
    }

    /// Returns the items to discard, or `None` on the first call.
    pub(crate) fn discard(&mut self, partition: PartitionId) -> Option<BTreeSet<Bytes>> {
        self.is_staged = !self.is_staged;
        self.has_done_harm |= self.is_passing && !self.is_staged;
        (!self.is_staged).then(|| self.remove_partition(partition))
    }
}

/// Adds the fault to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let is_chosen =
        options.nemesis.kinds.contains(&Fault::ReadErrors) && SimRng::new(options.seed, "blocks").chance(SHARE);
    if is_chosen && overrides.faults.is_none() && options.bug.is_none() {
        options.nemesis.kinds.push(Fault::BadBlocks);
    }
}

/// Returns whether a disk has bad blocks.
pub(crate) fn has_damage(sim: &SimCluster) -> bool {
    sim.nodes.iter().any(|node| !node.removed && !node.disk.bad_blocks.is_empty())
}

/// Injects [`Fault::BadBlocks`] if the cluster tolerates a loss. While it has not recovered from an earlier one, an
/// operator acts instead.
pub(crate) fn inject(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    if sim.options.data_loss_owners_max() == 0 {
        return;
    }
    if sim.nemesis_rng.chance(400_000) && discard_hints_or_feed(sim, node_idx) {
        return;
    }
    if has_damage(sim) || sim.nodes.iter().any(SimNode::is_degraded) {
        return remedies::follow(sim, node_idx, duration_ns);
    }
    // To a node that has not read its items again, two passing faults would be a long one.
    let mut shards = sim.nodes.iter().flat_map(|node| &node.shards).flat_map(|state| &state.shard);
    if shards.any(|shard| !shard.unreadable_partitions().is_empty()) {
        return;
    }
    let Some((partition, _)) = sim.nodes[usize::from(node_idx)].disk.random_item(&mut sim.disk_rng) else { return };
    sim.stats.bad_blocks += 1;
    let all: Vec<u16> = (0..sim.options.nodes).collect();
    match sim.nemesis_rng.below(5) {
        0 | 1 => damage_different_items(sim, &all),
        2 if degraded::try_degrade(sim, node_idx) => {
            damage(sim, node_idx, |at, _| at == partition);
            sim.nodes[usize::from(node_idx)].disk.bad_blocks.unnamed = Some(partition);
        }
        kind => {
            // A new owner could restore a partition that only the former ones cannot read.
            let is_unnamed = kind == 3 && !sim.options.has_rebalancing();
            for node_idx in all {
                let is_spared = !is_unnamed && sim.nemesis_rng.chance(200_000);
                damage(sim, node_idx, |at, _| !is_spared && at == partition);
                let disk = &mut sim.nodes[usize::from(node_idx)].disk;
                disk.bad_blocks.is_passing = true;
                disk.bad_blocks.unnamed = is_unnamed.then_some(partition);
                disk.file_errors = if is_spared { 0 } else { MILLION };
            }
            let end = sim.now + (4 * duration_ns).min(PASSING_NS_MAX);
            sim.events.push(end, SimEvent::RevertFault(FaultRevert::BadBlocks));
        }
    }
    // Restarting is no remedy, but operators try it.
    if sim.nemesis_rng.chance(200_000) && sim.options.nemesis.kinds.contains(&Fault::Crash) {
        process::stop_cleanly(sim, node_idx);
        process::stop(sim, node_idx, "restarted by an operator");
        sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
    }
}

/// Discards some hints of a running node that has any, or else the feed logs of `node_idx` if they are watched. Returns
/// whether it did.
fn discard_hints_or_feed(sim: &mut SimCluster, node_idx: u16) -> bool {
    let has_hints =
        |node: &SimNode| node.running && node.disk.stored_hints().chain(node.disk.stored_key_hints()).next().is_some();
    let holder = (0..sim.options.nodes).find(|at| has_hints(&sim.nodes[usize::from(*at)]));
    if let Some(holder) = holder
        && degraded::try_degrade(sim, holder)
    {
        sim.log(|| format!("n{} discards hints", holder + 1));
        sim.nodes[usize::from(holder)].disk.discard_hints(&mut sim.disk_rng);
        sim.stats.hint_discards += 1;
        return true;
    }
    if sim.options.feed.watchers == 0 {
        return false;
    }
    sim.log(|| format!("n{} discards its feed logs", node_idx + 1));
    sim.nodes[usize::from(node_idx)].disk.discard_feed();
    sim.feed_history.record_discard(node_idx, sim.now);
    sim.stats.feed_discards += 1;
    true
}

/// Makes about half of the items unreadable for good, each on one of `nodes`.
pub(crate) fn damage_different_items(sim: &mut SimCluster, nodes: &[u16]) {
    let offset = sim.disk_rng.index(2 * nodes.len());
    for (slot, node_idx) in nodes.iter().enumerate() {
        let sum = |key: &Bytes| key.iter().map(|byte| usize::from(*byte)).sum::<usize>();
        damage(sim, *node_idx, |_, key| (sum(key) + offset) % (2 * nodes.len()) == slot);
    }
}

/// Makes the selected records of a node unreadable, except those that are not fsynced, which are still in memory.
fn damage(sim: &mut SimCluster, node_idx: u16, is_selected: impl Fn(PartitionId, &Bytes) -> bool) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    node.corrupt = true;
    node.disk.bad_blocks.since = sim.now;
    for item in sim.oracle.items.iter().filter(|item| is_selected(item.partition, item.key.as_bytes())) {
        let key = item.key.as_bytes();
        let stored = node.disk.stored(item.partition, key);
        if stored.is_some() && stored == node.disk.stored_durably(item.partition, key) {
            node.disk.bad_blocks.records.insert(key.clone(), item.partition);
            node.disk.altered_partitions.insert(item.partition);
        }
    }
}

/// Ends the passing damage, and checks that no node has given up any of it.
pub(crate) fn revert(sim: &mut SimCluster) {
    if let Some(at) = sim.nodes.iter().position(|node| node.disk.bad_blocks.has_done_harm) {
        let message = format!("n{} discarded records that no other owner could read either", at + 1);
        sim.report_violation(Checker::Repairs, message);
    }
    sim.nodes.iter_mut().filter(|node| node.disk.bad_blocks.is_passing).for_each(clear);
}

/// Ends the damage of a node.
pub(crate) fn clear(node: &mut SimNode) {
    node.disk.bad_blocks = BadBlocks::default();
    node.disk.file_errors = 0;
}

/// Checks that the replacement of the unreadable record `before` has not destroyed the last copy of a write that
/// clients rely on.
pub(crate) fn check_replacement(sim: &mut SimCluster, node_idx: u16, key: &Bytes, before: &Bytes) {
    let Some(item) = sim.oracle.index_of(key).map(|at| &sim.oracle.items[at]) else { return };
    let copies = sim.nodes.iter().filter_map(|node| Siblings::decode(node.disk.stored(item.partition, key)?).ok());
    let copies: Vec<_> = copies.collect();
    let is_destroyed =
        |dot: &_| item.required.covers(*dot) && !item.is_forgotten(*dot) && !copies.iter().any(|copy| copy.knows(*dot));
    let before = Siblings::decode(before).unwrap_or_default();
    let values = before.versions().iter().filter(|version| !version.tombstone);
    if let Some(dot) = values.map(|version| version.dot).find(is_destroyed) {
        let message = format!("a repair on n{} destroyed the last copy of {dot} of {:?}", node_idx + 1, item.address);
        sim.report_violation(Checker::Repairs, message);
    }
}
