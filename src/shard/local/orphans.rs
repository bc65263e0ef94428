//! The account of hints whose home does not own their partition, and what is to be told of them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{HintId, ItemKey};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{NodeId, PartitionId};

use super::hint_usage::HintUsage;

/// Strays that are told one by one in a turn. The counters have them all.
const REPORTS_MAX: usize = 16;

/// A hint that did not go home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrphanHint {
    /// For whom it was kept.
    pub target: NodeId,
    /// Of which partition its item is.
    pub partition: PartitionId,
    /// The hash of the item's key.
    pub hash: KeyHash,
    /// What was wrong with it.
    pub reason: OrphanReason,
}

/// Why a hint did not go home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanReason {
    /// Its record is damaged: it is kept aside.
    Corrupt,
    /// Its home owns the partition no more, or is no member: owners get it.
    TargetNotOwner,
}

/// The hints whose home does not own their partition.
#[derive(Debug, Default)]
pub(crate) struct OrphanHints {
    usage: BTreeMap<(NodeId, PartitionId), HintUsage>,
    /// Written since the last search began.
    changed: BTreeSet<ItemKey>,
    /// No strays for a while since then: what became of their hints meanwhile was not noted here.
    reclaimed: BTreeSet<(NodeId, PartitionId)>,
    /// What is to be told.
    pub(crate) reports: Vec<OrphanHint>,
}

impl OrphanHints {
    /// Takes one into the account.
    pub(super) fn add(&mut self, target: NodeId, partition: PartitionId, usage: HintUsage) {
        self.usage.entry((target, partition)).or_default().add(usage);
    }

    /// Takes one out of it.
    pub(super) fn remove(&mut self, target: NodeId, partition: PartitionId, usage: HintUsage) {
        if let Some(remaining) = self.usage.get_mut(&(target, partition)) {
            remaining.subtract(usage);
            if remaining.count == 0 {
                self.usage.remove(&(target, partition));
            }
        }
    }

    /// Takes out all that is kept for a home in a partition.
    pub(super) fn take(&mut self, target: NodeId, partition: PartitionId) -> Option<HintUsage> {
        let usage = self.usage.remove(&(target, partition))?;
        self.reclaimed.insert((target, partition));
        Some(usage)
    }

    /// Notes that one is another than it was.
    pub(super) fn mark_changed(&mut self, key: &ItemKey) {
        self.changed.insert(key.clone());
    }

    /// Whether what was read of one may not be all of it.
    pub(crate) fn has_changed(&self, key: &ItemKey) -> bool {
        self.changed.contains(key)
            || key.hint_id().is_some_and(|id| self.reclaimed.contains(&(id.target, id.partition)))
    }

    /// Nothing that was read before now is of interest any more.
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
        if let Some((hash, _)) = item.parts().filter(|_| self.reports.len() < REPORTS_MAX) {
            self.reports.push(OrphanHint { target, partition, hash, reason });
        }
    }

    /// The first home and partition from these on of which there are some; after the last come the first.
    pub(crate) fn next_from(&self, target: NodeId, partition: PartitionId) -> Option<(NodeId, PartitionId)> {
        let ahead = self.usage.range((target, partition)..).next().or_else(|| self.usage.first_key_value());
        ahead.map(|(found, _)| *found)
    }
}
