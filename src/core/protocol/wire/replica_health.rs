//! A node's reports on its corrupt, lost and moving replicas.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ring::ReplicaState;
use crate::types::{NodeId, PartitionId};

/// Maximum number of keys in a `LostItemsReply`. The longest keys then fill a quarter of a control frame.
pub const LOST_ITEMS_PAGE_MAX: usize = 256;

/// The state of the replicas of a node or shard. It names no item, because every principal can read a status.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplicaHealth {
    /// The number of lost items.
    pub lost_items: u64,
    /// The partitions with lost items whose keys are unreadable too.
    pub lost_partitions: BTreeSet<PartitionId>,
    /// The partitions with a copy that is known to be unreadable, whether it can be repaired or not.
    pub corrupt_partitions: BTreeSet<PartitionId>,
    /// The partitions with a majority loss that no administrator has accepted.
    pub majority_losses: BTreeSet<PartitionId>,
    /// The partitions that are unverified or waiting for a vote check.
    pub recovering_partitions: BTreeSet<PartitionId>,
    /// The owners in the current and pending replica sets of each moving partition.
    pub moving_sets: BTreeMap<PartitionId, Vec<Vec<NodeId>>>,
    /// Whether the node has begun to shut down.
    pub is_stopping: bool,
}

impl ReplicaHealth {
    /// Returns whether any item is lost, named or not.
    #[must_use]
    pub fn has_lost_items(&self) -> bool {
        self.lost_items > 0 || !self.lost_partitions.is_empty()
    }

    /// Returns the quorums toward which this node's copy of `partition` counts, provided that the node serves it.
    #[must_use]
    pub fn state_of(&self, partition: PartitionId) -> ReplicaState {
        if self.corrupt_partitions.contains(&partition) || self.recovering_partitions.contains(&partition) {
            ReplicaState::Impaired
        } else if self.majority_losses.contains(&partition) {
            ReplicaState::MajorityLost
        } else {
            ReplicaState::Healthy
        }
    }

    /// Adds the partitions of a shard.
    #[must_use]
    pub fn with_shard(mut self, shard: &Self) -> Self {
        self.lost_items += shard.lost_items;
        self.lost_partitions.extend(&shard.lost_partitions);
        self.corrupt_partitions.extend(&shard.corrupt_partitions);
        self.majority_losses.extend(&shard.majority_losses);
        self.recovering_partitions.extend(&shard.recovering_partitions);
        self.moving_sets.extend(shard.moving_sets.clone());
        self
    }
}
