//! The list of members without whose reports the purge epochs advance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{PurgeEpoch, WRITE_OFF_EPOCHS};
use crate::types::NodeId;
use crate::types::limits::NODES_MAX;

/// The number of epochs in which a write reaches all owners: its own and the next, one to deliver a hint, and one to
/// repair the other owners.
const REPAIR_EPOCHS: u32 = 4;

/// The members that are *excused* in one purge epoch, each with the last epoch that it may have entered.
///
/// Members can disagree, because a report can reach only some of them. The later epoch is always the safe one to
/// assume, so the lists are merged by that.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcusedMembers {
    epoch: PurgeEpoch,
    last_epochs: BTreeMap<NodeId, PurgeEpoch>,
}

impl ExcusedMembers {
    /// Returns the empty list of `epoch`.
    #[must_use]
    pub const fn none(epoch: PurgeEpoch) -> Self {
        Self { epoch, last_epochs: BTreeMap::new() }
    }

    /// Returns the list of the next epoch, if this one ends without the reports of `skipped`.
    #[must_use]
    pub fn next(&self, skipped: &[NodeId]) -> Self {
        let last_epochs = skipped.iter().map(|node| (*node, self.last_epoch(*node))).collect();
        Self { epoch: self.epoch.plus(1), last_epochs }
    }

    /// Returns the number of consecutive epochs that have ended without the report of `node`.
    #[must_use]
    pub fn missed_by(&self, node: NodeId) -> u32 {
        self.epoch.as_u32().saturating_sub(self.last_epoch(node).as_u32())
    }

    /// Returns whether `node` has missed so many epochs that the cluster no longer needs anything on its disk.
    #[must_use]
    pub fn is_written_off(&self, node: NodeId) -> bool {
        self.missed_by(node) >= WRITE_OFF_EPOCHS
    }

    /// Returns whether a write that `node` has acknowledged may still have only one other copy.
    #[must_use]
    pub fn has_unrepaired_writes(&self, node: NodeId) -> bool {
        self.missed_by(node) < REPAIR_EPOCHS
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.last_epochs.contains_key(&node)
    }

    pub(super) fn last_epoch(&self, node: NodeId) -> PurgeEpoch {
        self.last_epochs.get(&node).copied().unwrap_or(self.epoch)
    }

    /// Records that `node` may enter this epoch. Returns whether it was excused.
    pub(super) fn reinstate(&mut self, node: NodeId) -> bool {
        self.last_epochs.remove(&node).is_some()
    }

    /// Adds the knowledge of a list from any epoch.
    pub(super) fn merge(&mut self, other: &Self) {
        self.last_epochs.retain(|node, last| {
            *last = other.last_epoch(*node).max(*last);
            *last < self.epoch
        });
    }

    /// Returns whether a received list is well-formed, and belongs to `epoch`.
    pub(super) fn is_valid_in(&self, epoch: PurgeEpoch) -> bool {
        self.epoch == epoch
            && self.last_epochs.len() <= NODES_MAX
            && self.last_epochs.values().all(|last| *last < epoch)
    }
}
