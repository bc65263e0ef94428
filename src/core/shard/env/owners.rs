//! The effective owners of this shard's partitions, as used by requests and exchanges.
//!
//! Ownership comes from a partition's [`ReplicaConfig`], not from the layout. The layout is the desired state, which
//! ownership follows one partition at a time. Operations identify owners by *slot*. Each owner has one slot, even if it
//! belongs to several replica sets:
//!
//! ```text
//!   current {a b c}                     slots  a 0   b 1   c 2
//!   current {a b c}  pending {a b m}    slots  a 0   b 1   c 2   m 3      quorums in {0 1 2} and in {0 1 3}
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::ring::{LayoutId, PreferenceList, ReplicaConfig, ReplicaRole, ReplicaSet};
use quorate_protocol::types::{PartitionId, QuorumSize};
use quorate_protocol::view::{PeerIndex, View};

use crate::quorum::{JointQuorum, SLOTS_MAX, SetQuorum, Slot, SlotSet};

/// Maximum number of replica sets that a partition can be moving to at once while still serving requests.
const PENDING_SETS_MAX: usize = 3;

/// The nodes in a partition's current and pending replica sets, numbered by position (slot) for counting quorums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owners {
    peers: [u16; SLOTS_MAX],
    count: u8,
    current: SlotSet,
    /// The replica sets that the partition is moving to, each as positions in its list of owners. Unused entries are
    /// empty.
    pending: [SlotSet; PENDING_SETS_MAX],
    /// Whether the partition has more owners or pending replica sets than this struct's fixed-size arrays can hold. If
    /// so, a request could not reach a quorum in every replica set.
    over_limit: bool,
}

impl Owners {
    fn new(config: &ReplicaConfig, view: &View) -> Self {
        let mut owners = Self {
            peers: [u16::MAX; SLOTS_MAX],
            count: 0,
            current: SlotSet::default(),
            pending: [SlotSet::default(); PENDING_SETS_MAX],
            over_limit: config.pending().len() > PENDING_SETS_MAX,
        };
        owners.current = owners.assign_slots(config.current(), view);
        // Assign slots even beyond `PENDING_SETS_MAX`: those owners must run exchanges, or no set is ever promoted.
        for (index, replica_set) in config.pending().iter().enumerate() {
            let slots = owners.assign_slots(replica_set, view);
            if let Some(pending) = owners.pending.get_mut(index) {
                *pending = slots;
            }
        }
        owners
    }

    /// Returns whether the partition has too many owners or pending sets to serve requests.
    ///
    /// This happens when several administrators change the layout concurrently. The move continues, and requests
    /// succeed again once it has progressed.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.over_limit
    }

    /// Appends the nodes of `replica_set` to the partition's list of owners, unless they are already listed. Returns
    /// the list positions of the set's nodes, which are used to count quorums.
    fn assign_slots(&mut self, replica_set: &ReplicaSet, view: &View) -> SlotSet {
        let mut slots = SlotSet::default();
        for peer in replica_set.owners().iter().filter_map(|node| view.peer_of(*node)) {
            let mut slot = self.slot_of(peer);
            if slot.is_none() && self.count() < SLOTS_MAX {
                self.peers[self.count()] = peer.as_u16();
                slot = Some(Slot::new(self.count()));
                self.count += 1;
            }
            match slot {
                Some(slot) => slots.insert(slot),
                None => self.over_limit = true,
            }
        }
        slots
    }

    /// Returns every position in the partition's list of owners, in the order in which the owners are preferred as
    /// coordinators. The current replica set comes first.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        (0..usize::from(self.count)).map(Slot::new)
    }

    /// Returns the number of distinct owners in all replica sets.
    pub(crate) fn count(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns the nodes that own the partition in list order, starting with the current replica set.
    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        self.peers.iter().take(self.count()).map(|peer| PeerIndex::new(*peer))
    }

    /// Returns the node at position `slot` in the partition's list of owners.
    pub(crate) fn peer(&self, slot: Slot) -> PeerIndex {
        PeerIndex::new(self.peers.get(slot.as_index()).copied().unwrap_or(u16::MAX))
    }

    /// Returns the position of `peer` in the partition's list of owners, or `None` if it is not an owner.
    pub(crate) fn slot_of(&self, peer: PeerIndex) -> Option<Slot> {
        self.slots().find(|slot| self.peer(*slot) == peer)
    }

    /// Returns the quorum rule for a request: `required` replicas must respond in the partition's current replica set
    /// and in each set that the partition is moving to.
    pub(crate) fn quorums(&self, required: QuorumSize) -> JointQuorum {
        let pending = self.pending().map(|set| SetQuorum::new(set, required));
        JointQuorum::new(SetQuorum::new(self.current(), required), pending.collect())
    }

    /// Returns the number of replicas that `quorum` needs in the largest replica set.
    pub(crate) fn required(&self, quorum: QuorumSize) -> usize {
        quorum.of(self.pending().map(SlotSet::count).fold(self.current.count(), usize::max))
    }

    /// Returns the positions of the owners in the current replica set, which have all of the partition's data.
    pub(crate) fn current(&self) -> SlotSet {
        self.current
    }

    /// Returns the positions of the owners in each replica set, starting with the current one.
    pub(crate) fn replica_sets(&self) -> impl Iterator<Item = SlotSet> {
        std::iter::once(self.current).chain(self.pending())
    }

    /// Returns the positions of the owners in each pending replica set.
    pub(super) fn pending(&self) -> impl Iterator<Item = SlotSet> {
        self.pending.into_iter().filter(|replica_set| replica_set.count() > 0)
    }
}

/// The information that a shard needs to route requests for one partition: its current and pending replica sets, and
/// the owners, local role and fallback nodes derived from them.
#[derive(Debug)]
struct PartitionEntry {
    config: ReplicaConfig,
    config_id: LayoutId,
    owners: Owners,
    /// This node's role in the partition.
    role: ReplicaRole,
    /// The fallbacks in preference-list order, computed on first use.
    fallbacks: Option<Arc<[u16]>>,
    /// Whether this node is the only owner.
    is_owned_alone: bool,
}

impl PartitionEntry {
    fn new(config: ReplicaConfig, view: &View) -> Self {
        let config_id = config.id();
        let owners = Owners::new(&config, view);
        let owns = owners.slot_of(view.my_index()).is_some();
        let role = if owns { ReplicaRole::Owner } else { ReplicaRole::NotOwner };
        Self { config, config_id, owners, role, fallbacks: None, is_owned_alone: owns && owners.count() == 1 }
    }
}

/// The ownership state of every partition that maps to this shard.
#[derive(Debug)]
pub(crate) struct PartitionTable {
    shard: u16,
    shards: u16,
    /// One entry per partition of this shard, indexed by `partition / shards`.
    entries: Vec<PartitionEntry>,
    /// The number of partitions that this node owns alone.
    owned_alone: usize,
}

impl PartitionTable {
    /// Builds a shard's table of partition owners from the replica sets stored on disk.
    ///
    /// If nothing is stored for a partition, this node does not own it and must ask its peers who does. This applies
    /// even under the cluster's initial partition layout, because the node may have lost its disk and the partition may
    /// have moved since.
    pub(super) fn new(
        view: &View,
        (shard, shards): (u16, u16),
        mut stored: BTreeMap<PartitionId, ReplicaConfig>,
    ) -> Self {
        let shard_partitions = view.layout.partitions().filter(|partition| partition.as_u16() % shards == shard);
        let entry = |partition| {
            let unknown = || ReplicaConfig::unknown(&view.layout, partition, view.me);
            PartitionEntry::new(stored.remove(&partition).unwrap_or_else(unknown), view)
        };
        let entries: Vec<_> = shard_partitions.map(entry).collect();
        let owned_alone = entries.iter().filter(|entry| entry.is_owned_alone).count();
        Self { shard, shards, entries, owned_alone }
    }

    pub(super) const fn is_sole_owner(&self) -> bool {
        self.owned_alone > 0
    }

    /// Returns the partitions that map to this shard.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let shard = self.shard;
        let shards = self.shards;
        let count = self.entries.len();
        (0..count)
            .filter_map(move |index| u16::try_from(index).ok())
            .map(move |index| PartitionId::new(index * shards + shard))
    }

    /// Returns the replica configuration that this node uses for `partition`.
    pub(super) fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        &self.entries[self.index_of(partition)].config
    }

    /// Replaces the replica configuration of `partition`. The caller must have persisted it.
    pub(super) fn set_replica_config(&mut self, partition: PartitionId, config: ReplicaConfig, view: &View) {
        let index = self.index_of(partition);
        self.owned_alone -= usize::from(self.entries[index].is_owned_alone);
        self.entries[index] = PartitionEntry::new(config, view);
        self.owned_alone += usize::from(self.entries[index].is_owned_alone);
    }

    /// Returns this node's role in `partition`.
    pub(super) fn role(&self, partition: PartitionId) -> ReplicaRole {
        self.entries[self.index_of(partition)].role
    }

    pub(super) fn set_role(&mut self, partition: PartitionId, role: ReplicaRole) {
        let index = self.index_of(partition);
        self.entries[index].role = role;
    }

    fn index_of(&self, partition: PartitionId) -> usize {
        assert_eq!(partition.as_u16() % self.shards, self.shard, "partition {partition} belongs to another shard");
        partition.as_index() / usize::from(self.shards)
    }

    pub(super) fn owners(&self, partition: PartitionId) -> &Owners {
        &self.entries[self.index_of(partition)].owners
    }

    /// Returns the ID of the replica configuration of `partition`, as carried in frame headers.
    pub(super) fn config_id(&self, partition: PartitionId) -> LayoutId {
        self.entries[self.index_of(partition)].config_id
    }

    /// Returns the fallbacks of `partition` in preference-list order, and caches the result.
    pub(super) fn fallbacks(&mut self, partition: PartitionId, view: &View) -> Arc<[u16]> {
        let index = self.index_of(partition);
        let entry = &mut self.entries[index];
        let owners = &entry.owners;
        let compute = || {
            let list = PreferenceList::of(&view.layout, partition).fallbacks;
            let listed = list.iter().filter_map(|node| view.peer_of(*node));
            // Members outside the layout also serve as fallbacks, unless they are leaving.
            let owns_none = |peer: &PeerIndex| {
                let node = view.node_of(*peer);
                node.is_some_and(|node| !view.layout.nodes().contains(&node) && !view.layout.leaving().contains(&node))
            };
            let peers = listed.chain(view.others().filter(owns_none));
            peers.filter(|peer| owners.slot_of(*peer).is_none()).map(PeerIndex::as_u16).collect()
        };
        entry.fallbacks.get_or_insert_with(compute).clone()
    }

    /// Clears the cached fallback lists, because the members may have changed.
    pub(super) fn clear_fallbacks(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.fallbacks = None);
    }
}

#[cfg(test)]
mod tests {

    use quorate_protocol::ring::LayoutNode;
    use quorate_protocol::types::{Durability, NodeId};

    use super::*;
    use crate::tests::cluster::TestCluster;

    #[test]
    fn owners_beyond_the_pending_set_limit_still_get_slots() {
        let mut view = TestCluster::new(3, 3, Durability::Os).views[1].as_ref().clone();
        let layout_node = |id| LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 };
        let partition = PartitionId::new(0);
        let mut config = ReplicaConfig::new(ReplicaSet::of(&view.layout, partition));
        for new_node in 50..54 {
            let nodes = [1, 2, new_node].map(layout_node).to_vec();
            let next = view.layout.next(nodes, Vec::new(), "ann").unwrap();
            view = view.with_new_layout(next);
            let replica_set = ReplicaSet::of(&view.layout, partition);
            // Simulates several sides of a network partition that each add a pending set.
            config = ReplicaConfig::new(config.current().clone()).with_pending(replica_set).unwrap().join(config);
        }
        let owners = Owners::new(&config, &view);
        assert!(owners.is_over_limit());
        assert_eq!(owners.count(), config.owners().len());
        assert_eq!(owners.count(), 7);
    }
}
