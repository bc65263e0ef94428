//! Who owns the partitions of this shard now: by what requests, exchanges and reaping go.
//!
//! That is a partition's [`Holding`], not the layout: the layout says what is wanted, and ownership follows it, one
//! partition after the other. An operation knows owners by *slots*. Each owner of a live crew has one, however many
//! crews it is in:
//!
//! ```text
//!   settled {a b c}                    slots  a 0   b 1   c 2
//!   settled {a b c}  open {a b m}      slots  a 0   b 1   c 2   m 3      quorums in 012 and in 013
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::coordinator::{Quorums, SLOTS_MAX, Slot, Slots};
use quorate_protocol::ring::{Crew, Holding, LayoutId, Part, PreferenceList};
use quorate_protocol::types::PartitionId;
use quorate_protocol::view::{PeerIndex, View};

/// Crews that may be taking over at once.
const OPEN_MAX: usize = 3;

/// The owners of a partition, by slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owners {
    peers: [u16; SLOTS_MAX],
    count: u8,
    settled: Slots,
    /// Crews that are taking over; an empty one is none.
    open: [Slots; OPEN_MAX],
    /// More owners or crews than there are places: nobody could ask all of them.
    crowded: bool,
}

impl Owners {
    fn of(holding: &Holding, view: &View) -> Self {
        let mut owners = Self {
            peers: [u16::MAX; SLOTS_MAX],
            count: 0,
            settled: Slots::default(),
            open: [Slots::default(); OPEN_MAX],
            crowded: holding.open().len() > OPEN_MAX,
        };
        owners.settled = owners.seat(holding.settled(), view);
        // The owners of each crew have a slot, also where requests wait: they compare what they have, or none settles.
        for (at, crew) in holding.open().iter().enumerate() {
            let slots = owners.seat(crew, view);
            if let Some(open) = owners.open.get_mut(at) {
                *open = slots;
            }
        }
        owners
    }

    /// Whether there are too many to ask all of them: several administrators changed the layout at once. It passes as
    /// the partition settles; until then requests wait, and what moves it goes on.
    pub(crate) fn is_crowded(&self) -> bool {
        self.crowded
    }

    /// Gives a slot to each owner of a crew that has none yet.
    fn seat(&mut self, crew: &Crew, view: &View) -> Slots {
        let mut slots = Slots::default();
        for peer in crew.owners().iter().filter_map(|node| view.peer_of(*node)) {
            let mut slot = self.slot_of(peer);
            if slot.is_none() && self.count() < SLOTS_MAX {
                self.peers[self.count()] = peer.as_u16();
                slot = Some(Slot::new(self.count()));
                self.count += 1;
            }
            match slot {
                Some(slot) => slots.add(slot),
                None => self.crowded = true,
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
    pub(crate) fn settled(&self) -> Slots {
        self.settled
    }

    /// Where an operation needs its quorum, of `wanted` owners each.
    pub(crate) fn quorums(&self, wanted: u8) -> Quorums {
        let open = self.open.iter().copied().filter(|crew| crew.count() > 0).collect();
        Quorums::of_each(wanted, self.settled, open)
    }
}

/// What is known of who owns one partition.
#[derive(Debug)]
struct Place {
    holding: Holding,
    name: LayoutId,
    owners: Owners,
    /// What this node is to it.
    part: Part,
    /// In preference-list order; once they were asked for.
    fallbacks: Option<Arc<[u16]>>,
}

impl Place {
    fn new(holding: Holding, view: &View) -> Self {
        let (name, owners) = (holding.name(), Owners::of(&holding, view));
        let owns = owners.slot_of(view.my_number()).is_some();
        let part = if owns { Part::Owner } else { Part::Stranger };
        Self { holding, name, owners, part, fallbacks: None }
    }
}

/// Who owns each partition of this shard.
#[derive(Debug)]
pub(crate) struct Ring {
    shard: u16,
    shards: u16,
    /// By partition, of those that are this shard's.
    places: Vec<Place>,
}

impl Ring {
    /// What was written down of who owns the partitions. Who was told nothing owns nothing, and has to ask: also when
    /// its layout is the first, for it may have lost its disk, and others may have moved on.
    pub(super) fn new(view: &View, (shard, shards): (u16, u16), mut stored: BTreeMap<PartitionId, Holding>) -> Self {
        let here = view.layout.partitions().filter(|partition| partition.as_u16() % shards == shard);
        let place = |partition| {
            let unknown = || Holding::unknown(&view.layout, partition, view.me);
            Place::new(stored.remove(&partition).unwrap_or_else(unknown), view)
        };
        Self { shard, shards, places: here.map(place).collect() }
    }

    /// The partitions of this shard.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let (shard, shards, count) = (self.shard, self.shards, self.places.len());
        (0..count).filter_map(move |at| u16::try_from(at).ok()).map(move |at| PartitionId::new(at * shards + shard))
    }

    /// By what this node goes.
    pub(super) fn holding(&self, partition: PartitionId) -> &Holding {
        &self.places[self.at(partition)].holding
    }

    /// Goes by another holding, which is written down.
    pub(super) fn adopt(&mut self, partition: PartitionId, holding: Holding, view: &View) {
        let at = self.at(partition);
        self.places[at] = Place::new(holding, view);
    }

    /// What this node is to a partition.
    pub(super) fn part(&self, partition: PartitionId) -> Part {
        self.places[self.at(partition)].part
    }

    pub(super) fn set_part(&mut self, partition: PartitionId, part: Part) {
        let at = self.at(partition);
        self.places[at].part = part;
    }

    fn at(&self, partition: PartitionId) -> usize {
        assert_eq!(partition.as_u16() % self.shards, self.shard, "partition {partition} is another shard's");
        partition.as_index() / usize::from(self.shards)
    }

    /// The owners of a partition.
    pub(super) fn owners(&self, partition: PartitionId) -> &Owners {
        &self.places[self.at(partition)].owners
    }

    /// By what frames call who owns a partition.
    pub(super) fn name(&self, partition: PartitionId) -> LayoutId {
        self.places[self.at(partition)].name
    }

    /// Who stands in for a partition's owners.
    pub(super) fn fallbacks(&mut self, partition: PartitionId, view: &View) -> Arc<[u16]> {
        let at = self.at(partition);
        let place = &mut self.places[at];
        let owners = &place.owners;
        let of = || {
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
        place.fallbacks.get_or_insert_with(of).clone()
    }

    /// The members may be others: who stands in is looked for again.
    pub(super) fn forget_fallbacks(&mut self) {
        self.places.iter_mut().for_each(|place| place.fallbacks = None);
    }
}

#[cfg(test)]
mod tests {

    use quorate_protocol::ring::Seat;
    use quorate_protocol::types::{Durability, NodeId};

    use super::*;
    use crate::tests::cluster::Cluster;

    #[test]
    fn owners_of_every_open_crew_are_compared_with_however_many_there_are() {
        let mut view = Cluster::new(3, 3, Durability::Os).view[1].as_ref().clone();
        let seat = |id| Seat { node: NodeId::new(id), zone: String::new(), weight: 1 };
        let partition = PartitionId::new(0);
        let mut holding = Holding::new(Crew::of(&view.layout, partition));
        for newcomer in 50..54 {
            let nodes = [1, 2, newcomer].map(seat).to_vec();
            let next = view.layout.next(nodes, Vec::new(), "ann").unwrap();
            view = view.going_by(next);
            let crew = Crew::of(&view.layout, partition);
            // As when several sides of a network partition each opened one.
            holding = Holding::new(holding.settled().clone()).with_open(crew).unwrap().join(holding);
        }
        let owners = Owners::of(&holding, &view);
        assert!(owners.is_crowded());
        assert_eq!(owners.count(), holding.owners().len());
        assert_eq!(owners.count(), 7);
    }
}
