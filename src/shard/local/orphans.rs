//! The account of hints whose home does not own their partition, and what is to be told of them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{NodeId, PartitionId};

use super::hint_usage::Stock;

/// Strays that are told one by one in a turn. The counters have them all.
const TOLD_MAX: usize = 16;

/// A hint that did not go home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StrayHint {
    /// For whom it was kept.
    pub home: NodeId,
    /// Of which partition its item is.
    pub partition: PartitionId,
    /// The hash of the item's key.
    pub hash: KeyHash,
    /// What was wrong with it.
    pub why: Why,
}

/// Why a hint did not go home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// Its record is damaged: it is kept aside.
    Damaged,
    /// Its home owns the partition no more, or is no member: owners get it.
    Homeless,
}

/// The hints whose home does not own their partition.
#[derive(Debug, Default)]
pub(crate) struct Strays {
    stocks: BTreeMap<(NodeId, PartitionId), Stock>,
    /// Written since the last search began.
    changed: BTreeSet<ItemKey>,
    /// No strays for a while since then: what became of their hints meanwhile was not noted here.
    taken: BTreeSet<(NodeId, PartitionId)>,
    /// What is to be told.
    pub(crate) told: Vec<StrayHint>,
}

impl Strays {
    /// Takes one into the account.
    pub(super) fn add(&mut self, home: NodeId, partition: PartitionId, stock: Stock) {
        self.stocks.entry((home, partition)).or_default().add(stock);
    }

    /// Takes one out of it.
    pub(super) fn remove(&mut self, home: NodeId, partition: PartitionId, stock: Stock) {
        if let Some(left) = self.stocks.get_mut(&(home, partition)) {
            left.remove(stock);
            if left.count == 0 {
                self.stocks.remove(&(home, partition));
            }
        }
    }

    /// Takes out all that is kept for a home in a partition.
    pub(super) fn take(&mut self, home: NodeId, partition: PartitionId) -> Option<Stock> {
        let stock = self.stocks.remove(&(home, partition))?;
        self.taken.insert((home, partition));
        Some(stock)
    }

    /// Notes that one is another than it was.
    pub(super) fn note_changed(&mut self, key: &ItemKey) {
        self.changed.insert(key.clone());
    }

    /// Whether what was read of one may not be all of it.
    pub(crate) fn has_changed(&self, key: &ItemKey) -> bool {
        self.changed.contains(key) || key.hint_parts().is_some_and(|(home, of, _)| self.taken.contains(&(home, of)))
    }

    /// Nothing that was read before now is of interest any more.
    pub(crate) fn forget_changes(&mut self) {
        self.changed.clear();
        self.taken.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stocks.is_empty()
    }

    pub(crate) fn count(&self) -> u64 {
        self.stocks.values().map(|stock| stock.count).sum()
    }

    pub(crate) fn count_of(&self, partition: PartitionId) -> u64 {
        self.stocks.iter().filter(|((_, of), _)| *of == partition).map(|(_, stock)| stock.count).sum()
    }

    pub(crate) fn tell(&mut self, key: &ItemKey, why: Why) {
        let Some((home, partition, item)) = key.hint_parts() else { return };
        if let Some((hash, _)) = item.parts().filter(|_| self.told.len() < TOLD_MAX) {
            self.told.push(StrayHint { home, partition, hash, why });
        }
    }

    /// The first home and partition from these on of which there are some; after the last come the first.
    pub(crate) fn next_from(&self, home: NodeId, partition: PartitionId) -> Option<(NodeId, PartitionId)> {
        let ahead = self.stocks.range((home, partition)..).next().or_else(|| self.stocks.first_key_value());
        ahead.map(|(found, _)| *found)
    }
}
