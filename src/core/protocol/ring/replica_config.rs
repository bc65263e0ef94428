//! Replica configurations: the nodes that own a partition now, and those that are taking it over.
//!
//! A [`Layout`] describes the desired ownership, and a [`ReplicaConfig`] describes the actual one. Each partition moves
//! independently, and only its old and new owners take part:
//!
//! ```text
//!   current {a b c}                      operations need a quorum in this set
//!   current {a b c}  pending {a b m}     operations need a quorum in both sets, until m has caught up
//!   current {a b m}                      c hands over the writes that only it has, and drops its copy
//! ```
//!
//! Replicas send each other their configurations and merge them, so they converge regardless of message order and
//! duplication. A reply counts only under the same configuration [`id`](ReplicaConfig::id) as the request. A
//! configuration lists its owners explicitly, so old layouts need not be kept. A former owner never deletes the
//! configuration, or it would consider itself an owner again.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::{Layout, LayoutId, MemberRegistry, RemovedBy};
use crate::types::limits::REPLICAS_MAX;
use crate::types::{NodeId, PartitionId};

/// The ordered list of nodes that replicate a partition under one version of the cluster's partition assignment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaSet {
    pub(super) layout: LayoutId,
    pub(super) owners: Vec<NodeId>,
}

impl ReplicaSet {
    /// Returns the replica set that `layout` assigns to `partition`.
    #[must_use]
    pub fn of(layout: &Layout, partition: PartitionId) -> Self {
        Self { layout: layout.id(), owners: layout.owners(partition).collect() }
    }

    /// Returns a set whose layout is unknown, as a node reports it in its status.
    #[must_use]
    pub fn reported(owners: Vec<NodeId>) -> Self {
        Self { layout: LayoutId::default(), owners }
    }

    /// Returns the ID of the layout that defined this replica set.
    #[must_use]
    pub const fn layout(&self) -> LayoutId {
        self.layout
    }

    /// Returns the owners, in the order in which they are tried as coordinators.
    #[must_use]
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns the smallest number of owners that is more than half of them.
    #[must_use]
    pub const fn majority(&self) -> usize {
        self.owners.len() / 2 + 1
    }

    /// Returns whether an acknowledged write may have existed only on owners that were declared dead, and no
    /// administrator has accepted that loss. While this holds, the partition must not finish moving, and an owner that
    /// is recovering from data loss must not be declared complete.
    ///
    /// `is_unverified` identifies the owners that may have lost writes. They count as missing too, because they may
    /// have lost the same writes that the dead owners held.
    pub fn has_unaccepted_loss(&self, registry: &MemberRegistry, is_unverified: impl Fn(NodeId) -> bool) -> bool {
        let death = |node: &NodeId| registry.removal(*node).filter(|removal| removal.by != RemovedBy::Itself);
        let missing = self.owners.iter().filter(|node| death(node).is_some() || is_unverified(**node)).count();
        missing * 2 >= self.owners.len() && self.owners.iter().filter_map(death).any(|removal| !removal.accept_loss)
    }

    fn is_valid(&self) -> bool {
        let is_new = |(slot, owner): (usize, &NodeId)| !self.owners[..slot].contains(owner);
        (1..=REPLICAS_MAX).contains(&self.owners.len()) && self.owners.iter().enumerate().all(is_new)
    }
}

/// The nodes that actually serve a partition: its current replica set and, during rebalancing, the pending replica sets
/// that are taking it over.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaConfig {
    current: ReplicaSet,
    /// The replica sets that are taking over the partition, oldest first. All come from newer partition layouts than
    /// `current`.
    pending: Vec<ReplicaSet>,
}

/// An error from decoding a replica configuration that came from a peer or from disk. No state has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaConfigError {
    /// The configuration has an unknown format version, probably from a newer release.
    #[error("replica configuration format version {0} is not supported; upgrade quorate")]
    Format(u8),
    /// The bytes cannot be decoded as a replica configuration.
    #[error("cannot decode the replica configuration: the record is malformed")]
    Malformed,
    /// A replica set is empty, is too large, or has a duplicate owner.
    #[error("invalid replica configuration: the set of layout {0} must have 1 to {REPLICAS_MAX} distinct owners")]
    InvalidReplicaSet(LayoutId),
    /// The replica sets are not in ascending layout order.
    #[error("invalid replica configuration: the replica sets are not in layout order")]
    Order,
}

/// Maximum number of incoming replica sets per partition that `with_pending` allows. A merge can exceed it, because
/// each side of a network partition may add a set.
pub(super) const PENDING_MAX: usize = 2;
/// The format version, stored in the first byte of an encoded replica configuration.
const FORMAT: u8 = 1;

impl ReplicaConfig {
    /// Creates a configuration with `current` as its only replica set.
    #[must_use]
    pub const fn new(current: ReplicaSet) -> Self {
        Self { current, pending: Vec::new() }
    }

    /// Returns a placeholder for a node that has not yet learned who owns `partition`.
    ///
    /// The placeholder's owners are only the nodes to query. Every real configuration supersedes it and has a different
    /// ID.
    #[must_use]
    pub fn unknown(layout: &Layout, partition: PartitionId, me: NodeId) -> Self {
        let candidates = layout.owners(partition).chain(layout.nodes().iter().copied());
        let mut owners: Vec<NodeId> = Vec::new();
        for node in candidates.filter(|node| *node != me) {
            if owners.len() < layout.replica_set_size() && !owners.contains(&node) {
                owners.push(node);
            }
        }
        // This node is the only one in the layout, so the leaving nodes have the data.
        if owners.is_empty() {
            owners.extend(layout.leaving().iter().take(layout.replica_set_size()));
        }
        Self::new(ReplicaSet { layout: LayoutId::default(), owners })
    }

    /// Returns `false` if this is the placeholder from [`ReplicaConfig::unknown`].
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.current.layout != LayoutId::default()
    }

    /// Returns the current replica set, which holds all of the partition's data.
    #[must_use]
    pub const fn current(&self) -> &ReplicaSet {
        &self.current
    }

    /// Returns the replica sets that are taking over the partition, oldest layout first.
    #[must_use]
    pub fn pending(&self) -> &[ReplicaSet] {
        &self.pending
    }

    /// Returns the current and all pending replica sets. An operation needs a quorum in each.
    pub fn replica_sets(&self) -> impl Iterator<Item = &ReplicaSet> + Clone {
        core::iter::once(&self.current).chain(&self.pending)
    }

    /// Returns the distinct owners of all replica sets, starting with those of the current set.
    #[must_use]
    pub fn owners(&self) -> Vec<NodeId> {
        let mut owners: Vec<NodeId> = Vec::new();
        for owner in self.replica_sets().flat_map(ReplicaSet::owners) {
            if !owners.contains(owner) {
                owners.push(*owner);
            }
        }
        owners
    }

    /// Returns the ID by which messages refer to this combination of a partition's replica sets. If the partition is
    /// not moving, it is the ID of the layout that defined the current set.
    #[must_use]
    pub fn id(&self) -> LayoutId {
        let Some(newest) = self.pending.last() else { return self.current.layout };
        let mut bytes = Vec::with_capacity((1 + self.pending.len()) * 20);
        for replica_set in self.replica_sets() {
            bytes.extend_from_slice(&replica_set.layout.number().to_be_bytes());
            bytes.extend_from_slice(&replica_set.layout.hash().to_be_bytes());
        }
        LayoutId::new(newest.layout.number(), xxh3_128(&bytes))
    }

    /// Merges two nodes' knowledge of a partition's replica sets. Keeps the newer of the two current sets, and every
    /// pending set that is newer still. The list of pending sets is never truncated, because any of them may already
    /// have served requests.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let mut pending = [self.pending, other.pending].concat();
        let current = self.current.max(other.current);
        pending.retain(|replica_set| *replica_set > current);
        pending.sort();
        pending.dedup();
        Self { current, pending }
    }

    /// Returns the configuration with `replica_set` added as a pending set. Returns `None` if the set is not newer than
    /// all others, or if too many are already pending.
    #[must_use]
    pub fn with_pending(&self, replica_set: ReplicaSet) -> Option<Self> {
        let is_newest = self.replica_sets().all(|other| other.layout < replica_set.layout);
        (is_newest && self.pending.len() < PENDING_MAX).then(|| {
            let mut next = self.clone();
            next.pending.push(replica_set);
            next
        })
    }

    /// Returns the configuration that completes a partition move, in which the newest pending replica set replaces all
    /// others. Returns `None` if no set is pending. The caller must know that the newest set has all writes of the
    /// other sets.
    #[must_use]
    pub fn with_newest_promoted(&self) -> Option<Self> {
        self.pending.last().cloned().map(Self::new)
    }

    /// Encodes the replica configuration for storage or transmission.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        postcard::to_vec(&(FORMAT, self)).expect("a replica configuration is always serializable")
    }

    /// Decodes and validates a configuration that [`ReplicaConfig::to_record`] encoded. Only the record's length limits
    /// the number of sets, because the result of any merge must be decodable.
    pub fn from_record(record: &[u8]) -> Result<Self, ReplicaConfigError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(ReplicaConfigError::Format(other)),
            None => return Err(ReplicaConfigError::Malformed),
        }
        let (_, config) =
            postcard::from_bytes_exact::<(u8, Self)>(record).map_err(|_| ReplicaConfigError::Malformed)?;
        // The placeholder of the only node in a layout names no node to query.
        if !config.is_known() && config.current.owners.is_empty() && config.pending.is_empty() {
            return Ok(config);
        }
        if let Some(replica_set) = config.replica_sets().find(|replica_set| !replica_set.is_valid()) {
            return Err(ReplicaConfigError::InvalidReplicaSet(replica_set.layout));
        }
        if config.replica_sets().is_sorted_by(|a, b| a < b) { Ok(config) } else { Err(ReplicaConfigError::Order) }
    }
}

#[cfg(test)]
mod tests;
