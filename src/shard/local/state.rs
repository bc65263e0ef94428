//! The in-memory state that a shard keeps about its stored data, including the writes that are not committed yet.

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

/// The shard state that concerns stored data: uncommitted writes, change logs, Merkle trees and hints.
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
    /// The unverified partitions whose ownership this node relearned from peers, because its disk had lost that record
    /// and possibly acknowledged writes. They stay unverified after a successful epoch check or a restart.
    pub(crate) lost: BTreeSet<PartitionId>,
    /// The partitions that become `lost` once their marker is fsynced. They must not be marked complete in the
    /// meantime.
    pub(crate) pending_lost: BTreeSet<PartitionId>,
    /// Pairs whose other owner was unverified during their latest awaited exchange.
    pub(super) unverified_partners: BTreeSet<ExchangePair>,
    /// The pairs whose next exchange a partition move is waiting for.
    pub(crate) awaited_exchanges: BTreeSet<ExchangePair>,
    /// The last item key received for each partition with an unfinished transfer. Exchanges wait for the transfer to
    /// end.
    pub(crate) transfer_cursors: BTreeMap<PartitionId, Bytes>,
    /// The pairs that have completed an exchange with both sides in the current purge epoch.
    pub(crate) repaired_in_epoch: BTreeSet<ExchangePair>,
    pub(crate) due_rows: DueRows,
    pub(crate) hints: Hints,
    /// The corrupt items that are being repaired.
    pub(crate) corrupt: CorruptItems,
    pub(crate) durability: DurabilityQueue,
    /// The writes of the current turn.
    pub(crate) batch: Batch,
    /// The shard events that the dispatcher has yet to deliver.
    pub(crate) events: Vec<ShardEvent>,
    pub(crate) disk_level: DiskLevel,
    pub(crate) disk_space: DiskSpace,
}

impl LocalState {
    /// Loads the change logs and Merkle trees of this shard's partitions, and counts the stored hints.
    ///
    /// # Errors
    /// Fails if the stored state of a partition cannot be read.
    pub(crate) fn load(env: &mut ShardEnv, storage: &mut dyn Storage) -> Result<Self, ReadError> {
        let (mut partitions, mut trees) = (BTreeMap::new(), MerkleTrees::default());
        let (mut transfer_cursors, mut lost) = (BTreeMap::new(), BTreeSet::new());
        let mut due_rows = DueRows::default();
        // This includes partitions that the node is about to own or still has to hand over.
        for partition in env.partitions() {
            if storage.has_partition(partition) {
                let (log, cursor) = load_partition(env, &mut trees, partition, storage)?;
                let is_lost = env.config.unverified && log.last() == 0;
                let is_future_owner = || env.view.layout.is_owner(partition, env.view.me) && !env.owns(partition);
                // A new owner finishes its transfer before its promotion, so an unfinished one indicates data loss.
                let is_current_owner = env.replica_config(partition).current().owners().contains(&env.view.me);
                if is_current_owner && cursor.as_ref().is_some_and(|after| after != TRANSFER_COMPLETE) {
                    lost.insert(partition);
                }
                match cursor {
                    Some(after) if after == TRANSFER_COMPLETE || after == TRANSFER_UNVERIFIED => {}
                    // Resume the transfer of the previous process.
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

    /// Adds a partition whose storage was just created, and schedules its transfer.
    ///
    /// # Errors
    /// Fails if the stored state of the partition cannot be read.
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

    /// Discards the in-memory state of a partition whose storage is being deleted.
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

    /// Updates hints, actors and pending verification after this node adopted a new replica configuration for
    /// `partition`.
    pub(crate) fn handle_config_change(&mut self, now: Now, env: &ShardEnv, partition: PartitionId) {
        if !env.has_bug(InjectedBug::KeepHintsOfFormerOwners) {
            self.hints.reclassify(env, partition, now.instant);
        }
        self.awaited_exchanges.retain(|pair| pair.partition != partition);
        // H13 (moves rotate actors): later version vectors must not cover dots from the previous configuration that no
        // other node has seen yet.
        if !env.has_bug(InjectedBug::KeepActorOnMove) {
            self.rotate_actors(partition);
        }
        // An unverified copy must be compared with all of the new owners.
        if let Some(waiting) = self.unverified.get_mut(&partition) {
            *waiting = env.remaining_owners(partition).collect();
        }
    }

    /// Discards the dot issuers of `partition`, so that its future dots use new actors.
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
                // The age of hints from an earlier process is measured from startup.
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

    /// Marks `partition` as unverified until it has completed an exchange with every other owner.
    pub(crate) fn mark_unverified(&mut self, env: &ShardEnv, partition: PartitionId) {
        self.unverified.entry(partition).or_default().extend(env.remaining_owners(partition));
    }

    /// Marks as unverified a partition that this node owns although its disk had no record of that. If no other owner
    /// remains, only `--accept-loss` clears the state.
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

    /// Marks all partitions except the `lost` ones as verified, after the disk was confirmed to be as the last process
    /// left it.
    pub(crate) fn mark_disk_verified(&mut self) {
        self.unverified.retain(|partition, _| self.lost.contains(partition));
    }

    /// Persists the completion marker of each `lost` partition that has since been verified.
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

    /// Marks every local partition as unverified until it has completed an exchange with every other owner.
    pub(crate) fn mark_all_unverified(&mut self, env: &ShardEnv) {
        self.unverified.clear();
        // A partition without other owners stays unverified, because no node can supply the missing writes.
        let partitions: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for partition in partitions {
            self.mark_unverified(env, partition);
        }
    }

    /// Stops waiting for exchanges with removed members.
    pub(crate) fn forget_removed_peers(&mut self, env: &ShardEnv) {
        for waiting in self.unverified.values_mut() {
            waiting.retain(|peer| !env.is_removed(PeerIndex::new(*peer)));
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
        let has_left = |node| view.registry.removal(node).is_some_and(|removal| removal.by == RemovedBy::Itself);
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

/// Returns the mutation that persists a partition's transfer progress: the last key received, or a completion marker.
pub(crate) fn transfer_cursor_mutation(partition: PartitionId, after: Bytes) -> Mutation {
    Mutation { partition, key: Bytes::from_static(&[KeyKind::TransferProgress as u8]), value: Some(after) }
}

/// Returns one exchange pair for each other owner of `partition`.
pub(crate) fn pairs_of(env: &ShardEnv, partition: PartitionId) -> impl Iterator<Item = ExchangePair> + use<> {
    env.other_owners(partition).into_iter().map(move |peer| ExchangePair { partition, peer })
}

/// Loads a partition's persisted Merkle tree, if any, and returns its change log and transfer progress.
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
