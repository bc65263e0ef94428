//! Everything that a shard holds between two inputs: in memory, and on its way to the disk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{
    Batch, ChangeLog, DotIssuer, HintId, KeyKind, Mutation, ReadError, Storage, TRANSFER_COMPLETE, TRANSFER_UNVERIFIED,
};
use quorate_protocol::ring::RemovedBy;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use rand_core::Rng;

use super::corrupt::CorruptItems;
use super::disk_space::{DiskLevel, DiskSpace};
use super::due_rows::DueRows;
use super::durability::DurabilityQueue;
use super::events::ShardEvent;
use super::hint_usage::HintUsage;
use super::hints::Hints;
use super::incarnations::Incarnations;
use super::merkle::MerkleTrees;
use super::pending::PendingItems;
use crate::env::{InjectedBug, Now, ShardEnv};

/// What a node holds in one shard.
#[derive(Debug)]
pub(crate) struct LocalState {
    /// The partitions that are stored here, with their change logs.
    pub(crate) partitions: BTreeMap<PartitionId, ChangeLog>,
    /// The sources of dots for each partition's records (`None`) and for its hints of each purge epoch. Two hints for
    /// one item are separate records, so they must not share an actor.
    pub(super) issuers: BTreeMap<(PartitionId, Option<PurgeEpoch>), DotIssuer>,
    pub(crate) items: PendingItems,
    pub(crate) trees: MerkleTrees,
    pub(crate) incarnations: Incarnations,
    /// Partitions whose copies may lack acknowledged writes, and the owners that each has yet to be compared with.
    pub(crate) unverified: BTreeMap<PartitionId, BTreeSet<u16>>,
    /// Those of them that this node owns by others' word: its disk had forgotten that, and what was acknowledged with
    /// it. No word about the disk ends such a doubt, and no end of the process.
    pub(crate) lost: BTreeSet<PartitionId>,
    /// Those whose doubt is written down, and begins with its fsync: nothing may call them whole meanwhile.
    pub(crate) pending_lost: BTreeSet<PartitionId>,
    /// Pairs whose other owner was unverified during their latest awaited exchange.
    pub(super) unverified_partners: BTreeSet<ExchangePair>,
    /// Pairs whose next exchange a move waits for.
    pub(crate) awaited_exchanges: BTreeSet<ExchangePair>,
    /// Partitions of which not everything is here yet, and up to which item key it is: they are copied in pages before
    /// they are compared.
    pub(crate) transfer_cursors: BTreeMap<PartitionId, Bytes>,
    /// The pairs that have completed an exchange with both sides in the current purge epoch.
    pub(crate) repaired_in_epoch: BTreeSet<ExchangePair>,
    pub(crate) due_rows: DueRows,
    pub(crate) hints: Hints,
    /// Copies that cannot be read, and what other owners have of them.
    pub(crate) corrupt: CorruptItems,
    pub(crate) durability: DurabilityQueue,
    /// What this turn writes.
    pub(crate) batch: Batch,
    /// What the parts of the shard have to tell each other.
    pub(crate) events: Vec<ShardEvent>,
    pub(crate) disk_level: DiskLevel,
    pub(crate) disk_space: DiskSpace,
}

impl LocalState {
    /// Reads the log and tree of this shard's partitions, and counts the hints.
    ///
    /// # Errors
    /// A partition's own state cannot be read.
    pub(crate) fn load(env: &mut ShardEnv, storage: &mut dyn Storage) -> Result<Self, ReadError> {
        let (mut partitions, mut trees) = (BTreeMap::new(), MerkleTrees::default());
        let (mut transfer_cursors, mut lost) = (BTreeMap::new(), BTreeSet::new());
        let mut due_rows = DueRows::default();
        // What it owns, and what it is to own, or to give away before it goes.
        for partition in env.partitions() {
            if storage.has_partition(partition) {
                let (log, cursor) = load_partition(env, &mut trees, partition, storage)?;
                let is_lost = env.config.unverified && log.last() == 0;
                let is_future_owner = || env.view.layout.is_owner(partition, env.view.me) && !env.owns(partition);
                // A newcomer is filled before it counts among those who have everything.
                let is_current_owner = env.replica_config(partition).current().owners().contains(&env.view.me);
                if is_current_owner && cursor.as_ref().is_some_and(|after| after != TRANSFER_COMPLETE) {
                    lost.insert(partition);
                }
                match cursor {
                    Some(after) if after == TRANSFER_COMPLETE || after == TRANSFER_UNVERIFIED => {}
                    // It goes on where the last process was.
                    Some(after) => drop(transfer_cursors.insert(partition, after)),
                    None if is_lost || is_future_owner() => drop(transfer_cursors.insert(partition, Bytes::new())),
                    None => {}
                }
                partitions.insert(partition, log);
                due_rows.add_partition(partition);
            }
        }
        let mut local = Self {
            partitions,
            issuers: BTreeMap::new(),
            items: PendingItems::default(),
            trees,
            incarnations: Incarnations::new(env.rng.next_u64()),
            unverified: BTreeMap::new(),
            lost: BTreeSet::new(),
            pending_lost: BTreeSet::new(),
            unverified_partners: BTreeSet::new(),
            awaited_exchanges: BTreeSet::new(),
            transfer_cursors,
            repaired_in_epoch: BTreeSet::new(),
            due_rows,
            hints: Hints::default(),
            corrupt: CorruptItems::default(),
            durability: DurabilityQueue::new(env.config.durability),
            batch: Batch::default(),
            events: Vec::new(),
            disk_level: DiskLevel::default(),
            disk_space: DiskSpace::default(),
        };
        local.load_hints(env, storage)?;
        for partition in lost {
            local.mark_lost(env, partition);
        }
        Ok(local)
    }

    /// Takes in a partition for which there is a place now.
    ///
    /// # Errors
    /// Its state cannot be read.
    pub(crate) fn add_partition(
        &mut self,
        env: &mut ShardEnv,
        partition: PartitionId,
        storage: &mut dyn Storage,
    ) -> Result<(), ReadError> {
        let (log, _) = load_partition(env, &mut self.trees, partition, storage)?;
        self.partitions.insert(partition, log);
        self.transfer_cursors.insert(partition, Bytes::new());
        self.due_rows.add_partition(partition);
        self.trees.schedule_build(partition);
        self.incarnations.renew(partition);
        Ok(())
    }

    /// Forgets a partition whose place is given back.
    pub(crate) fn drop_partition(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.trees.remove(partition);
        self.due_rows.remove_partition(partition);
        self.rotate_actors(partition);
        self.unverified.remove(&partition);
        self.lost.remove(&partition);
        self.transfer_cursors.remove(&partition);
        self.items.dirty_partitions.remove(&partition);
    }

    /// This node goes by another holding of a partition.
    pub(crate) fn handle_config_change(&mut self, now: Now, env: &ShardEnv, partition: PartitionId) {
        if !env.has_bug(InjectedBug::KeepHintsOfFormerOwners) {
            self.hints.reclassify(env, partition, now.instant);
        }
        self.awaited_exchanges.retain(|pair| pair.partition != partition);
        // A later past must not cover what was minted under the earlier one and is seen by nobody yet (H13).
        if !env.has_bug(InjectedBug::KeepActorOnMove) {
            self.rotate_actors(partition);
        }
        // Whoever is in doubt is compared with all that own it now.
        if let Some(waiting) = self.unverified.get_mut(&partition) {
            *waiting = env.remaining_owners(partition).collect();
        }
    }

    /// Whatever this node mints for a partition from now on has another actor.
    pub(crate) fn rotate_actors(&mut self, partition: PartitionId) {
        self.issuers.retain(|(issued_for, _), _| *issued_for != partition);
    }

    /// Counts the hints that are on the disk.
    fn load_hints(&mut self, env: &ShardEnv, storage: &mut dyn Storage) -> Result<(), ReadError> {
        let (shard, shards) = (env.config.shard, env.config.shards);
        let hints = &mut self.hints;
        storage.load_hints(&mut |key, bytes| {
            let Some(HintId { target, partition, epoch }) = key.hint_id() else { return };
            if partition.as_u16() % shards != shard {
                return;
            }
            hints.count_created(epoch);
            match env.hint_target(target, partition) {
                // The age of what an earlier process accepted is counted from here on.
                Some(target) => hints.add(target, partition, HintUsage::of_record(bytes), Instant::from_nanos(0)),
                None => hints.orphans.add(target, partition, HintUsage::of_record(bytes)),
            }
        })
    }

    /// Returns whether any partition does not count toward R yet. A disk that may have lost data may also have lost the
    /// fact that this node owns a partition, so that has to be confirmed by another member first.
    pub(crate) fn has_unverified(&self, env: &ShardEnv) -> bool {
        let is_owner_unknown =
            |partition| env.view.layout.is_owner(partition, env.view.me) && !env.replica_config(partition).is_known();
        !self.unverified.is_empty() || env.config.unverified && env.partitions().any(is_owner_unknown)
    }

    /// A partition's copies are not believed until they were compared with all other owners'.
    pub(crate) fn mark_unverified(&mut self, env: &ShardEnv, partition: PartitionId) {
        self.unverified.entry(partition).or_default().extend(env.remaining_owners(partition));
    }

    /// This node owns a partition, and did not know it. Where nobody can give it back only its operator ends that
    /// doubt.
    pub(crate) fn mark_lost(&mut self, env: &ShardEnv, partition: PartitionId) {
        self.pending_lost.remove(&partition);
        if env.config.accept_loss && env.remaining_owners(partition).next().is_none() {
            return self
                .batch
                .mutations
                .push(transfer_cursor_mutation(partition, Bytes::from_static(TRANSFER_COMPLETE)));
        }
        self.lost.insert(partition);
        self.mark_unverified(env, partition);
    }

    /// The disk is the one that the last process left: what that one believed is believed again.
    pub(crate) fn mark_disk_verified(&mut self) {
        self.unverified.retain(|partition, _| self.lost.contains(partition));
    }

    /// Whatever is in doubt no more is written down as whole.
    pub(crate) fn persist_verified(&mut self) {
        let Self { lost, pending_lost, unverified, batch, .. } = self;
        lost.retain(|partition| {
            let keep = unverified.contains_key(partition);
            if !keep && !pending_lost.contains(partition) {
                batch.mutations.push(transfer_cursor_mutation(*partition, Bytes::from_static(TRANSFER_COMPLETE)));
            }
            keep
        });
    }

    /// No partition's copies are believed until they were compared with all other owners'.
    pub(crate) fn mark_all_unverified(&mut self, env: &ShardEnv) {
        self.unverified.clear();
        // Where there is no other owner nobody can tell what is missing, and the doubt stays.
        let partitions: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for partition in partitions {
            self.mark_unverified(env, partition);
        }
    }

    /// Stops waiting for exchanges with removed members.
    pub(crate) fn remove_gone_peers(&mut self, env: &ShardEnv) {
        for waiting in self.unverified.values_mut() {
            waiting.retain(|peer| !env.is_gone(PeerIndex::new(*peer)));
        }
        for partition in self.unverified.keys().copied().collect::<Vec<_>>() {
            self.verify_if_complete(env, partition);
        }
    }

    /// Marks a partition as verified if no exchange is outstanding, and no acknowledged write can be missing other than
    /// by a loss that an administrator has accepted.
    pub(crate) fn verify_if_complete(&mut self, env: &ShardEnv, partition: PartitionId) {
        if !self.unverified.get(&partition).is_some_and(BTreeSet::is_empty) {
            return;
        }
        let view = &env.view;
        let has_left = |node| view.registry.removal(node).is_some_and(|gone| gone.by == RemovedBy::Itself);
        // A member that left gave its data to owners that this node has yet to learn of.
        let has_no_source = env.remaining_owners(partition).next().is_none()
            && (env.other_owners(partition).is_empty() || env.owner_nodes(partition).any(has_left));
        let is_unverified = |node| {
            let pair = view.peer_of(node).map(|peer| ExchangePair { partition, peer: peer.as_u16() });
            node == view.me || pair.is_some_and(|pair| self.unverified_partners.contains(&pair))
        };
        let quorum = view.layout.parameters().replicas / 2 + 1;
        let mut sets = env.replica_config(partition).replica_sets();
        if !has_no_source && !sets.any(|set| set.has_unaccepted_loss(quorum, &view.registry, is_unverified)) {
            self.unverified.remove(&partition);
            self.persist_verified();
        }
    }

    pub(crate) fn pairs(&self, env: &ShardEnv) -> Vec<ExchangePair> {
        self.partitions.keys().flat_map(|partition| pairs_of(env, *partition)).collect()
    }
}

/// Up to which item key a partition is here.
pub(crate) fn transfer_cursor_mutation(partition: PartitionId, after: Bytes) -> Mutation {
    Mutation { partition, key: Bytes::from_static(&[KeyKind::TransferProgress as u8]), value: Some(after) }
}

/// A partition with each of its other owners.
pub(crate) fn pairs_of(env: &ShardEnv, partition: PartitionId) -> impl Iterator<Item = ExchangePair> + use<> {
    env.other_owners(partition).into_iter().map(move |peer| ExchangePair { partition, peer })
}

/// Reads the log of a partition, and its tree if one was left. With it, up to which item key it was filled.
fn load_partition(
    env: &mut ShardEnv,
    trees: &mut MerkleTrees,
    partition: PartitionId,
    storage: &mut dyn Storage,
) -> Result<(ChangeLog, Option<Bytes>), ReadError> {
    let image = storage.load(partition)?;
    let log = ChangeLog::load(&image.log, env.config.log_bytes_max)?;
    if let Some(record) = &image.tree {
        let (bits, sequence) = (env.view.layout.partition_bits(), log.last());
        let loaded = trees.load_stored(record, partition, bits, sequence);
        env.counters.merkle_trees_loaded += u64::from(loaded);
    }
    Ok((log, image.transfer_progress))
}
