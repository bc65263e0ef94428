//! Accounting and reporting of orphaned hints, which cannot be delivered to their target.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{HintId, ItemKey};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{NodeId, PartitionId};

use super::hint_usage::HintUsage;

/// Maximum number of undeliverable hints reported individually per event-loop iteration. Further ones appear only in
/// the metrics.
const REPORTS_MAX: usize = 16;

/// A report of a hint that could not be delivered to its target and was quarantined or redirected instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrphanHint {
    /// The node for which the hint was stored.
    pub target: NodeId,
    /// The partition of the hint's item.
    pub partition: PartitionId,
    /// The hash of the item's key.
    pub hash: KeyHash,
    /// The reason that the hint could not be delivered.
    pub reason: OrphanReason,
}

/// The reason that a hint could not be delivered to its target node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanReason {
    /// The hint's record is corrupt and was quarantined.
    Corrupt,
    /// The target no longer owns the partition or is not a member, so the hint was redirected to the current owners.
    TargetNotOwner,
}

/// The accounting of stored hints whose target node does not own their partition.
#[derive(Debug, Default)]
pub(crate) struct OrphanHints {
    usage: BTreeMap<(NodeId, PartitionId), HintUsage>,
    /// The keys of the undeliverable hints written since the last call to `clear_changes`. Copies read from disk
    /// earlier may be outdated.
    changed: BTreeSet<ItemKey>,
    /// The target nodes and partitions whose hints became deliverable again since the last call to `clear_changes`. All
    /// such hints count as modified, because `changed` does not track writes to deliverable hints.
    reclaimed: BTreeSet<(NodeId, PartitionId)>,
    /// The reports of quarantined or redirected hints that `Shard::take_orphan_hints` has yet to return.
    reports: Vec<OrphanHint>,
}

impl OrphanHints {
    /// Adds `usage` to the count and size of the hints stored for a node that no longer owns their partition.
    pub(super) fn add(&mut self, target: NodeId, partition: PartitionId, usage: HintUsage) {
        self.usage.entry((target, partition)).or_default().add(usage);
    }

    /// Subtracts `usage` from the count and size of the hints stored for a node that no longer owns their partition.
    pub(super) fn remove(&mut self, target: NodeId, partition: PartitionId, usage: HintUsage) {
        if let Some(remaining) = self.usage.get_mut(&(target, partition)) {
            remaining.subtract(usage);
            if remaining.count == 0 {
                self.usage.remove(&(target, partition));
            }
        }
    }

    /// Stops counting the hints for `target` in `partition` as undeliverable, because that node owns the partition
    /// again. Returns their count and size.
    pub(super) fn take(&mut self, target: NodeId, partition: PartitionId) -> Option<HintUsage> {
        let usage = self.usage.remove(&(target, partition))?;
        self.reclaimed.insert((target, partition));
        Some(usage)
    }

    /// Records a write to an undeliverable hint, so that copies read earlier are recognized as outdated.
    pub(super) fn mark_changed(&mut self, key: &ItemKey) {
        self.changed.insert(key.clone());
    }

    /// Returns whether an undeliverable hint may have changed since it was read from disk to be redirected.
    pub(crate) fn has_changed(&self, key: &ItemKey) -> bool {
        self.changed.contains(key)
            || key.hint_id().is_some_and(|id| self.reclaimed.contains(&(id.target, id.partition)))
    }

    /// Forgets which undeliverable hints have been modified. Call this only when no previously read copy of such a hint
    /// is still in use.
    pub(crate) fn clear_changes(&mut self) {
        self.changed.clear();
        self.reclaimed.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.usage.is_empty()
    }

    pub(crate) fn count(&self) -> u64 {
        self.usage.values().map(|usage| usage.count).sum()
    }

    pub(crate) fn count_of(&self, partition: PartitionId) -> u64 {
        self.usage
            .iter()
            .filter(|((_, hint_partition), _)| *hint_partition == partition)
            .map(|(_, usage)| usage.count)
            .sum()
    }

    pub(crate) fn report(&mut self, key: &ItemKey, reason: OrphanReason) {
        let Some((HintId { target, partition, .. }, item)) = key.hint_parts() else { return };
        if self.reports.len() < REPORTS_MAX
            && let Some((hash, _)) = item.parts()
        {
            self.reports.push(OrphanHint { target, partition, hash, reason });
        }
    }

    pub(crate) fn take_reports(&mut self) -> Vec<OrphanHint> {
        std::mem::take(&mut self.reports)
    }

    /// Returns the next target node and partition that have undeliverable hints. The search starts at `target` and
    /// `partition`, inclusive, and wraps around at the end.
    pub(crate) fn next_from(&self, target: NodeId, partition: PartitionId) -> Option<(NodeId, PartitionId)> {
        let ahead = self.usage.range((target, partition)..).next().or_else(|| self.usage.first_key_value());
        ahead.map(|(found, _)| *found)
    }
}
