//! Everything that a shard holds between two inputs: in memory, and on its way to the disk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::replica::{
    Batch, FILLED_UNSURE, FILLED_WHOLE, KeyKind, Mutation, Partition, PartitionClock, ReadError, Storage,
};
use quorate_protocol::ring::Word;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::corrupt::Damages;
use super::disk_space::{Room, Space};
use super::durability::Release;
use super::epochs::PartitionLives;
use super::events::Note;
use super::expiry_queue::Lifetimes;
use super::hint_usage::Stock;
use super::hints::Hints;
use super::merkle::Trees;
use super::pending::Items;
use super::reap_queue::Candidates;
use crate::env::{Broken, Ground, Now};

/// What a node holds in one shard.
#[derive(Debug)]
pub(crate) struct Holdings {
    pub(crate) partitions: BTreeMap<PartitionId, Partition>,
    /// Partitions of others, for which this node mints as a stand-in.
    pub(crate) stand_ins: BTreeMap<PartitionId, Partition>,
    pub(crate) items: Items,
    pub(crate) trees: Trees,
    pub(crate) lives: PartitionLives,
    /// Partitions whose copies may lack acknowledged writes, and the owners that each has yet to be compared with.
    pub(crate) unverified: BTreeMap<PartitionId, BTreeSet<u16>>,
    /// Those of them that this node owns by others' word: its disk had forgotten that, and what was acknowledged with
    /// it. No word about the disk ends such a doubt, and no end of the process.
    pub(crate) forgotten: BTreeSet<PartitionId>,
    /// Those whose doubt is written down, and begins with its fsync: nothing may call them whole meanwhile.
    pub(crate) to_doubt: BTreeSet<PartitionId>,
    /// Pairs whose next exchange a move waits for.
    pub(crate) awaited: BTreeSet<Pair>,
    /// Partitions of which not everything is here yet, and up to which item key it is: they are copied in pages before
    /// they are compared.
    pub(crate) unfilled: BTreeMap<PartitionId, Bytes>,
    /// Items that may be reaped.
    pub(crate) reapable: Candidates,
    /// Items with values that are over some time.
    pub(crate) lifetimes: Lifetimes,
    pub(crate) hints: Hints,
    /// Copies that cannot be read, and what other owners have of them.
    pub(crate) damages: Damages,
    pub(crate) release: Release,
    /// What this turn writes.
    pub(crate) batch: Batch,
    /// What the parts of the shard have to tell each other.
    pub(crate) notes: Vec<Note>,
    pub(crate) room: Room,
    pub(crate) space: Space,
}

impl Holdings {
    /// Reads clock, log and tree of this shard's partitions, and counts the hints.
    ///
    /// # Errors
    /// A partition's own state cannot be read.
    pub(crate) fn load(ground: &mut Ground, storage: &mut dyn Storage) -> Result<Self, ReadError> {
        let (mut partitions, mut trees) = (BTreeMap::new(), Trees::default());
        let (mut unfilled, mut forgotten) = (BTreeMap::new(), BTreeSet::new());
        // What it owns, and what it is to own, or to give away before it goes.
        for partition in ground.partitions() {
            if storage.has(partition) {
                let (state, filled) = load_partition(ground, &mut trees, partition, storage)?;
                let is_lost = ground.config.unverified && *state.clock() == PartitionClock::default();
                let is_to_own = || ground.view.layout.is_owner(partition, ground.view.me) && !ground.owns(partition);
                // A newcomer is filled before it counts among those who have everything.
                let is_settled = ground.holding(partition).settled().owners().contains(&ground.view.me);
                if is_settled && filled.as_ref().is_some_and(|after| after != FILLED_WHOLE) {
                    forgotten.insert(partition);
                }
                match filled {
                    Some(after) if after == FILLED_WHOLE || after == FILLED_UNSURE => {}
                    // It goes on where the last process was.
                    Some(after) => drop(unfilled.insert(partition, after)),
                    None if is_lost || is_to_own() => drop(unfilled.insert(partition, Bytes::new())),
                    None => {}
                }
                partitions.insert(partition, state);
            }
        }
        let mut held = Self {
            partitions,
            stand_ins: BTreeMap::new(),
            items: Items::default(),
            trees,
            lives: PartitionLives::default(),
            unverified: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            to_doubt: BTreeSet::new(),
            awaited: BTreeSet::new(),
            unfilled,
            reapable: Candidates::new(ground.config.settling),
            lifetimes: Lifetimes::default(),
            hints: Hints::default(),
            damages: Damages::default(),
            release: Release::new(ground.config.durability),
            batch: Batch::default(),
            notes: Vec::new(),
            room: Room::default(),
            space: Space::default(),
        };
        held.load_hints(ground, storage)?;
        for partition in forgotten {
            held.doubt_forgotten(ground, partition);
        }
        Ok(held)
    }

    /// Takes in a partition for which there is a place now.
    ///
    /// # Errors
    /// Its state cannot be read.
    pub(crate) fn begin_partition(
        &mut self,
        ground: &mut Ground,
        partition: PartitionId,
        storage: &mut dyn Storage,
    ) -> Result<(), ReadError> {
        let (state, _) = load_partition(ground, &mut self.trees, partition, storage)?;
        self.partitions.insert(partition, state);
        self.unfilled.insert(partition, Bytes::new());
        // From here on there is one actor for copies and hints.
        self.stand_ins.remove(&partition);
        self.trees.want(partition);
        // What was settled with an earlier copy says nothing of this one. The name of the holding does not tell the two
        // apart: who began an exchange with the earlier one may go by the new name before it ends (seed 4800010381).
        if !ground.breaks(Broken::TakeLateSettle) {
            self.lives.renew(partition);
        }
        Ok(())
    }

    /// Forgets a partition whose place is given back.
    pub(crate) fn drop_partition(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.trees.forget(partition);
        self.unverified.remove(&partition);
        self.forgotten.remove(&partition);
        self.unfilled.remove(&partition);
        self.items.touched.remove(&partition);
    }

    /// This node goes by another holding of a partition.
    pub(crate) fn begin_holding(&mut self, now: Now, ground: &Ground, partition: PartitionId) {
        if !ground.breaks(Broken::KeepHintsOfFormerOwners) {
            self.hints.sort_again(ground, partition, now.instant);
        }
        self.awaited.retain(|pair| pair.partition != partition);
        // A later past must not cover what was minted under the earlier one and is seen by nobody yet (H13).
        if !ground.breaks(Broken::KeepActorOnMove) {
            self.rotate_actors(partition);
        }
        // Whoever is in doubt is compared with all that own it now.
        if let Some(waiting) = self.unverified.get_mut(&partition) {
            *waiting = ground.witnesses(partition).collect();
        }
        if self.partitions.contains_key(&partition) {
            self.reapable.miss(partition);
        }
    }

    /// Whatever this node mints for a partition from now on has another actor.
    pub(crate) fn rotate_actors(&mut self, partition: PartitionId) {
        for states in [&mut self.partitions, &mut self.stand_ins] {
            if let Some(state) = states.get_mut(&partition) {
                state.rotate_actor();
            }
        }
    }

    /// Counts the hints that are on the disk.
    fn load_hints(&mut self, ground: &Ground, storage: &mut dyn Storage) -> Result<(), ReadError> {
        let (shard, shards) = (ground.config.shard, ground.config.shards);
        let hints = &mut self.hints;
        storage.load_hints(&mut |key, bytes| {
            let Some((home, partition, _)) = key.hint_parts() else { return };
            if partition.as_u16() % shards != shard {
                return;
            }
            match ground.home_of(home, partition) {
                // The age of what an earlier process accepted is counted from here on.
                Some(home) => hints.add(home, partition, Stock::of(bytes), Instant::from_nanos(0)),
                None => hints.strays.add(home, partition, Stock::of(bytes)),
            }
        })
    }

    /// A partition's copies are not believed until they were compared with all other owners'.
    pub(crate) fn doubt(&mut self, ground: &Ground, partition: PartitionId) {
        self.unverified.entry(partition).or_default().extend(ground.witnesses(partition));
    }

    /// This node owns a partition, and did not know it. Where nobody can give it back only its operator ends that
    /// doubt.
    pub(crate) fn doubt_forgotten(&mut self, ground: &Ground, partition: PartitionId) {
        self.to_doubt.remove(&partition);
        if ground.config.accept_loss && ground.witnesses(partition).next().is_none() {
            return self.batch.mutations.push(filled(partition, Bytes::from_static(FILLED_WHOLE)));
        }
        self.forgotten.insert(partition);
        self.doubt(ground, partition);
    }

    /// The disk is the one that the last process left: what that one believed is believed again.
    pub(crate) fn trust(&mut self) {
        self.unverified.retain(|partition, _| self.forgotten.contains(partition));
    }

    /// Whatever is in doubt no more is written down as whole.
    pub(crate) fn end_doubts(&mut self) {
        let Self { forgotten, to_doubt, unverified, batch, .. } = self;
        forgotten.retain(|partition| {
            let stays = unverified.contains_key(partition);
            if !stays && !to_doubt.contains(partition) {
                batch.mutations.push(filled(*partition, Bytes::from_static(FILLED_WHOLE)));
            }
            stays
        });
    }

    /// No partition's copies are believed until they were compared with all other owners'.
    pub(crate) fn doubt_all(&mut self, ground: &Ground) {
        self.unverified.clear();
        // Where there is no other owner nobody can tell what is missing, and the doubt stays.
        let held: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for partition in held {
            self.doubt(ground, partition);
        }
    }

    /// Nobody waits to be compared with members who are gone. What only they knew is lost, by an administrator's word.
    pub(crate) fn forget_gone(&mut self, ground: &Ground) {
        let is_gone = |peer: &u16| ground.is_gone(PeerIndex::new(*peer));
        let has_left = |node| ground.view.register.gone(node).is_some_and(|gone| gone.word == Word::Itself);
        self.unverified.retain(|partition, waiting| {
            let waited = waiting.len();
            waiting.retain(|peer| !is_gone(peer));
            // Who has left by itself gave what it knew to owners of whom this node has yet to hear.
            let is_behind =
                || ground.witnesses(*partition).next().is_none() && ground.owning_nodes(*partition).any(has_left);
            // A doubt that nobody can end stays: there was no other owner from the first.
            waited == 0 || !waiting.is_empty() || is_behind()
        });
        self.end_doubts();
    }

    pub(crate) fn pairs(&self, ground: &Ground) -> Vec<Pair> {
        self.partitions.keys().flat_map(|partition| pairs_of(ground, *partition)).collect()
    }
}

/// Up to which item key a partition is here.
pub(crate) fn filled(partition: PartitionId, after: Bytes) -> Mutation {
    Mutation { partition, key: Bytes::from_static(&[KeyKind::Filled as u8]), value: Some(after) }
}

/// A partition with each of its other owners.
pub(crate) fn pairs_of(ground: &Ground, partition: PartitionId) -> impl Iterator<Item = Pair> + use<> {
    ground.other_owners(partition).into_iter().map(move |peer| Pair { partition, peer })
}

/// Reads clock and log of a partition, and its tree if one was left. With it, up to which item key it was filled.
fn load_partition(
    ground: &mut Ground,
    trees: &mut Trees,
    partition: PartitionId,
    storage: &mut dyn Storage,
) -> Result<(Partition, Option<Bytes>), ReadError> {
    let image = storage.load(partition)?;
    let mut state = Partition::load(partition, &image)?;
    state.bound_log(ground.config.log_bytes_max);
    if let Some(record) = &image.tree {
        let (bits, sequence) = (ground.view.layout.partition_bits(), state.last_change());
        let taken = trees.take_stored(record, partition, bits, sequence);
        ground.counters.trees_taken += u64::from(taken);
    }
    Ok((state, image.filled))
}
