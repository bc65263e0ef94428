//! Who owns the partitions of this shard now: by what requests and exchanges go.
//!
//! That is a partition's [`ReplicaConfig`], not the layout: the layout says what is wanted, and ownership follows it,
//! one partition after the other. An operation knows owners by *slots*. Each owner of a live crew has one, however many
//! crews it is in:
//!
//! ```text
//!   settled {a b c}                    slots  a 0   b 1   c 2
//!   settled {a b c}  open {a b m}      slots  a 0   b 1   c 2   m 3      quorums in 012 and in 013
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::coordinator::{JointQuorum, SLOTS_MAX, Slot, SlotSet};
use quorate_protocol::ring::{LayoutId, PreferenceList, ReplicaConfig, ReplicaRole, ReplicaSet};
use quorate_protocol::types::PartitionId;
use quorate_protocol::view::{PeerIndex, View};

/// Crews that may be taking over at once.
const PENDING_SETS_MAX: usize = 3;

/// The owners of a partition, by slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owners {
    peers: [u16; SLOTS_MAX],
    count: u8,
    current: SlotSet,
    /// Crews that are taking over; an empty one is none.
    pending: [SlotSet; PENDING_SETS_MAX],
    /// More owners or crews than there are places: nobody could ask all of them.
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
        // The owners of each crew have a slot, also where requests wait: they compare what they have, or none settles.
        for (index, replica_set) in config.pending().iter().enumerate() {
            let slots = owners.assign_slots(replica_set, view);
            if let Some(pending) = owners.pending.get_mut(index) {
                *pending = slots;
            }
        }
        owners
    }

    /// Whether there are too many to ask all of them: several administrators changed the layout at once. It passes as
    /// the partition settles; until then requests wait, and what moves it goes on.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.over_limit
    }

    /// Gives a slot to each owner of a crew that has none yet.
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

    /// All slots, those of the settled crew first, in the order in which they are asked to coordinate.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        (0..usize::from(self.count)).map(Slot::new)
    }

    /// How many owners there are.
    pub(crate) fn count(&self) -> usize {
        usize::from(self.count)
    }

    /// The owners, by slot.
    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        self.peers.iter().take(self.count()).map(|peer| PeerIndex::new(*peer))
    }

    /// The owner in a slot.
    pub(crate) fn peer(&self, slot: Slot) -> PeerIndex {
        PeerIndex::new(self.peers.get(slot.as_index()).copied().unwrap_or(u16::MAX))
    }

    /// The slot of an owner.
    pub(crate) fn slot_of(&self, peer: PeerIndex) -> Option<Slot> {
        self.slots().find(|slot| self.peer(*slot) == peer)
    }

    /// The owners who have all data, by slot.
    pub(crate) fn current(&self) -> SlotSet {
        self.current
    }

    /// Where an operation needs its quorum, of `required` owners each.
    pub(crate) fn quorums(&self, required: u8) -> JointQuorum {
        let pending = self.pending.iter().copied().filter(|replica_set| replica_set.count() > 0).collect();
        JointQuorum::joint(required, self.current, pending)
    }
}

/// What is known of who owns one partition.
#[derive(Debug)]
struct PartitionEntry {
    config: ReplicaConfig,
    config_id: LayoutId,
    owners: Owners,
    /// What this node is to it.
    role: ReplicaRole,
    /// In preference-list order; once they were asked for.
    fallbacks: Option<Arc<[u16]>>,
}

impl PartitionEntry {
    fn new(config: ReplicaConfig, view: &View) -> Self {
        let (config_id, owners) = (config.id(), Owners::new(&config, view));
        let owns = owners.slot_of(view.my_index()).is_some();
        let role = if owns { ReplicaRole::Owner } else { ReplicaRole::NotOwner };
        Self { config, config_id, owners, role, fallbacks: None }
    }
}

/// Who owns each partition of this shard.
#[derive(Debug)]
pub(crate) struct PartitionTable {
    shard: u16,
    shards: u16,
    /// By partition, of those that are this shard's.
    entries: Vec<PartitionEntry>,
}

impl PartitionTable {
    /// What was written down of who owns the partitions. Who was told nothing owns nothing, and has to ask: also when
    /// its layout is the first, for it may have lost its disk, and others may have moved on.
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
        Self { shard, shards, entries: shard_partitions.map(entry).collect() }
    }

    /// The partitions of this shard.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let (shard, shards, count) = (self.shard, self.shards, self.entries.len());
        (0..count)
            .filter_map(move |index| u16::try_from(index).ok())
            .map(move |index| PartitionId::new(index * shards + shard))
    }

    /// By what this node goes.
    pub(super) fn replica_config(&self, partition: PartitionId) -> &ReplicaConfig {
        &self.entries[self.index_of(partition)].config
    }

    /// Goes by another holding, which is written down.
    pub(super) fn set_replica_config(&mut self, partition: PartitionId, config: ReplicaConfig, view: &View) {
        let index = self.index_of(partition);
        self.entries[index] = PartitionEntry::new(config, view);
    }

    /// What this node is to a partition.
    pub(super) fn role(&self, partition: PartitionId) -> ReplicaRole {
        self.entries[self.index_of(partition)].role
    }

    pub(super) fn set_role(&mut self, partition: PartitionId, role: ReplicaRole) {
        let index = self.index_of(partition);
        self.entries[index].role = role;
    }

    fn index_of(&self, partition: PartitionId) -> usize {
        assert_eq!(partition.as_u16() % self.shards, self.shard, "partition {partition} is another shard's");
        partition.as_index() / usize::from(self.shards)
    }

    /// The owners of a partition.
    pub(super) fn owners(&self, partition: PartitionId) -> &Owners {
        &self.entries[self.index_of(partition)].owners
    }

    /// By what frames call who owns a partition.
    pub(super) fn config_id(&self, partition: PartitionId) -> LayoutId {
        self.entries[self.index_of(partition)].config_id
    }

    /// Who stands in for a partition's owners.
    pub(super) fn fallbacks(&mut self, partition: PartitionId, view: &View) -> Arc<[u16]> {
        let index = self.index_of(partition);
        let entry = &mut self.entries[index];
        let owners = &entry.owners;
        let compute = || {
            let list = PreferenceList::of(&view.layout, partition).fallbacks;
            let listed = list.iter().filter_map(|node| view.peer_of(*node));
            // Members to whom the layout gives nothing stand in as well, unless they are about to go.
            let owns_none = |peer: &PeerIndex| {
                let node = view.node_of(*peer);
                node.is_some_and(|node| !view.layout.nodes().contains(&node) && !view.layout.leaving().contains(&node))
            };
            let peers = listed.chain(view.others().filter(owns_none));
            peers.filter(|peer| owners.slot_of(*peer).is_none()).map(PeerIndex::as_u16).collect()
        };
        entry.fallbacks.get_or_insert_with(compute).clone()
    }

    /// The members may be others: who stands in is looked for again.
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
    fn owners_of_every_open_crew_are_compared_with_however_many_there_are() {
        let mut view = TestCluster::new(3, 3, Durability::Os).views[1].as_ref().clone();
        let layout_node = |id| LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 };
        let partition = PartitionId::new(0);
        let mut config = ReplicaConfig::new(ReplicaSet::of(&view.layout, partition));
        for new_node in 50..54 {
            let nodes = [1, 2, new_node].map(layout_node).to_vec();
            let next = view.layout.next(nodes, Vec::new(), "ann").unwrap();
            view = view.with_new_layout(next);
            let replica_set = ReplicaSet::of(&view.layout, partition);
            // As when several sides of a network partition each opened one.
            config = ReplicaConfig::new(config.current().clone()).with_pending(replica_set).unwrap().join(config);
        }
        let owners = Owners::new(&config, &view);
        assert!(owners.is_over_limit());
        assert_eq!(owners.count(), config.owners().len());
        assert_eq!(owners.count(), 7);
    }
}
