//! The in-memory state that a shard keeps about its stored data, including the writes that are not committed yet.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{
    Batch, DigestCodec, DotIssuer, HintId, ItemKey, KeyKind, Mutation, ReadError, RecentWritesLogs, Storage,
    TRANSFER_COMPLETE, TRANSFER_UNVERIFIED,
};
use quorate_protocol::ring::RemovedBy;
use quorate_protocol::types::{ActorId, Instant, PartitionId};
use quorate_protocol::version::Dot;
use quorate_protocol::view::PeerIndex;
use rand_core::Rng;

use super::disk_space::{DiskLevel, DiskSpace};
use super::due_rows::DueRows;
use super::durability::{DurabilityQueue, Waiter};
use super::empty_scans::EmptyScans;
use super::events::ShardEvent;
use super::feed::FeedLog;
use super::files::ChunkFiles;
use super::hint_usage::HintUsage;
use super::hints::Hints;
use super::incarnations::Incarnations;
use super::item_waits::ItemWaits;
use super::merkle::{MerkleTrees, checkpoint_mutation};
use super::pending::PendingItems;
use super::readiness::PartitionReadiness;
use super::repair::Repairs;
use super::scrub::Scrubs;
use super::tombstone_runs::TombstoneRuns;
use super::vote_check::VoteCheck;
use super::vote_states::{VoteState, VoteStates};
use crate::anti_entropy::ExchangePair;
use crate::env::{InjectedBug, Now, ShardEnv};

/// The shard state that concerns stored data: uncommitted writes, recent-writes logs, Merkle trees and hints.
#[derive(Debug)]
pub(crate) struct LocalState {
    /// The recent-writes log of every partition that is stored here.
    pub(super) logs: RecentWritesLogs,
    /// The generators of dots for new versions. Each partition has one generator for its items, keyed by `None`, and
    /// one per purge epoch for its hints. An item's hints from different epochs are stored separately, so they must not
    /// share an actor ID.
    pub(super) issuers: BTreeMap<(PartitionId, Option<PurgeEpoch>), DotIssuer>,
    /// The dot of each item's latest offer, for as long as a peer may have it and the local copy does not.
    pub(super) offered_dots: BTreeMap<ItemKey, Dot>,
    /// The dots of undecided offers whose items have since got a new actor. If one returns, no record was lost.
    pub(super) abandoned_dots: BTreeSet<Dot>,
    /// The proposer ID in this node's ballots for each partition. It is replaced along with the actors.
    pub(super) proposers: BTreeMap<PartitionId, ActorId>,
    /// The proposer ID that each other owner last reported. It only decides which owners a read asks first.
    pub(super) peer_proposers: BTreeMap<(PartitionId, PeerIndex), ActorId>,
    pub(super) items: PendingItems,
    pub(super) files: ChunkFiles,
    pub(super) trees: MerkleTrees,
    pub(super) scrubs: Scrubs,
    pub(super) runs: TombstoneRuns,
    pub(super) empty_scans: EmptyScans,
    pub(super) digest_codec: DigestCodec,
    pub(super) incarnations: Incarnations,
    pub(super) readiness: PartitionReadiness,
    pub(super) votes: VoteStates,
    pub(super) vote_check: VoteCheck,
    /// The peers, per partition, with which an anti-entropy exchange has completed while both nodes were in the current
    /// purge epoch.
    pub(super) repaired_in_epoch: BTreeSet<ExchangePair>,
    pub(super) due_rows: DueRows,
    pub(super) hints: Hints,
    pub(super) repairs: Repairs,
    pub(super) durability: DurabilityQueue,
    pub(super) feed: FeedLog,
    pub(crate) item_waits: ItemWaits,
    /// The writes of the current event-loop turn.
    pub(super) batch: Batch,
    /// The shard events that the dispatcher has yet to deliver.
    pub(super) events: Vec<ShardEvent>,
    pub(super) disk_level: DiskLevel,
    pub(super) disk_space: DiskSpace,
}

impl LocalState {
    /// Loads the recent-writes logs and Merkle trees of this shard's partitions, and its feed log. `boot` is a random
    /// ID of this process.
    ///
    /// # Errors
    /// Fails if the stored state of a partition cannot be read.
    pub(crate) fn load(env: &mut ShardEnv, boot: u64, storage: &mut dyn Storage) -> Result<Self, ReadError> {
        let mut logs = RecentWritesLogs::new(env.config.log_bytes_max);
        let mut trees = MerkleTrees::default();
        let mut readiness = PartitionReadiness::default();
        let mut lost = BTreeSet::new();
        let mut scrubs = Scrubs::default();
        let mut due_rows = DueRows::default();
        let mut repairs = Repairs::default();
        let mut votes = VoteStates::default();
        // This includes partitions that the node is about to own or still has to hand over.
        for partition in env.partitions() {
            if storage.has_partition(partition) {
                let image = storage.load(partition)?;
                let is_recovered = trees.recover(partition, &image, env.view.layout.partition_bits());
                env.counters.merkle_trees_loaded += u64::from(is_recovered);
                logs.load(partition, &image.log)?;
                let cursor = image.transfer_progress;
                scrubs.add_partition(partition, image.scrub_progress);
                repairs.load(partition, &image.lost_items);
                votes.load(partition, image.vote_state.as_deref());
                let is_lost = env.config.verification != Verification::Verified && image.log.is_empty();
                let is_future_owner = || env.view.layout.is_owner(partition, env.view.me) && !env.owns(partition);
                // A new owner finishes its transfer before its promotion, so an unfinished one indicates data loss.
                let is_current_owner = env.replica_config(partition).current().owners().contains(&env.view.me);
                if cursor == Some(ready_marker(env, partition)) {
                    readiness.restore_ready(partition);
                }
                let cursor = cursor
                    .map(|cursor| if cursor.starts_with(TRANSFER_READY) { TRANSFER_COMPLETE.into() } else { cursor });
                if is_current_owner && cursor.as_ref().is_some_and(|after| after != TRANSFER_COMPLETE) {
                    lost.insert(partition);
                }
                match cursor {
                    Some(after) if after == TRANSFER_COMPLETE || after == TRANSFER_UNVERIFIED => {}
                    // Resume the transfer of the previous process.
                    Some(after) => readiness.resume_transfer_after(partition, after),
                    None if is_lost || is_future_owner() => readiness.start_transfer(partition),
                    None => {}
                }
                due_rows.add_partition(partition);
            }
        }
        let mut local = Self {
            logs,
            issuers: BTreeMap::new(),
            offered_dots: BTreeMap::new(),
            abandoned_dots: BTreeSet::new(),
            proposers: BTreeMap::new(),
            peer_proposers: BTreeMap::new(),
            items: PendingItems::default(),
            item_waits: ItemWaits::default(),
            files: ChunkFiles::new(boot),
            trees,
            scrubs,
            runs: TombstoneRuns::default(),
            empty_scans: EmptyScans::default(),
            digest_codec: DigestCodec::default(),
            incarnations: Incarnations::new(env.rng.next_u64()),
            readiness,
            votes,
            vote_check: VoteCheck::default(),
            repaired_in_epoch: BTreeSet::new(),
            due_rows,
            hints: Hints::default(),
            repairs,
            durability: DurabilityQueue::new(env.config.durability),
            feed: FeedLog::load(env, boot, storage),
            batch: Batch::default(),
            events: Vec::new(),
            disk_level: DiskLevel::default(),
            disk_space: DiskSpace::default(),
        };
        local.vote_check.partitions.extend(local.votes.partitions(VoteState::Unchecked));
        if env.config.accept_loss {
            local.clear_vote_state(VoteState::Lost);
            local.clear_vote_state(VoteState::MajorityLost);
        }
        for partition in local.partitions().collect::<Vec<_>>() {
            if env.config.unclean_start && env.owns(partition) && local.votes.get(partition).is_none() {
                local.set_vote_state(partition, Some(VoteState::Unchecked));
            }
        }
        lost.extend(local.votes.partitions(VoteState::Lost));
        for partition in lost {
            local.mark_lost(env, partition);
        }
        Ok(local)
    }

    pub(crate) fn items(&self) -> &PendingItems {
        &self.items
    }

    pub(crate) fn files(&self) -> &ChunkFiles {
        &self.files
    }

    pub(crate) fn readiness(&self) -> &PartitionReadiness {
        &self.readiness
    }

    pub(crate) fn readiness_mut(&mut self) -> &mut PartitionReadiness {
        &mut self.readiness
    }

    pub(crate) fn votes(&self) -> &VoteStates {
        &self.votes
    }

    pub(crate) fn trees(&self) -> &MerkleTrees {
        &self.trees
    }

    pub(crate) fn trees_mut(&mut self) -> &mut MerkleTrees {
        &mut self.trees
    }

    pub(crate) fn scrubs(&self) -> &Scrubs {
        &self.scrubs
    }

    pub(crate) fn scrubs_mut(&mut self) -> &mut Scrubs {
        &mut self.scrubs
    }

    pub(crate) fn hints(&self) -> &Hints {
        &self.hints
    }

    pub(crate) fn hints_mut(&mut self) -> &mut Hints {
        &mut self.hints
    }

    pub(crate) fn durability(&self) -> &DurabilityQueue {
        &self.durability
    }

    pub(crate) fn durability_mut(&mut self) -> &mut DurabilityQueue {
        &mut self.durability
    }

    pub(crate) fn feed(&self) -> &FeedLog {
        &self.feed
    }

    pub(crate) fn feed_mut(&mut self) -> &mut FeedLog {
        &mut self.feed
    }

    pub(crate) fn due_rows(&self) -> &DueRows {
        &self.due_rows
    }

    pub(crate) fn due_rows_mut(&mut self) -> &mut DueRows {
        &mut self.due_rows
    }

    pub(crate) fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    pub(crate) fn repairs_mut(&mut self) -> &mut Repairs {
        &mut self.repairs
    }

    pub(crate) fn runs_mut(&mut self) -> &mut TombstoneRuns {
        &mut self.runs
    }

    pub(crate) fn incarnation(&self, partition: PartitionId) -> u64 {
        self.incarnations.get(partition)
    }

    pub(crate) fn disk_level(&self) -> DiskLevel {
        self.disk_level
    }

    pub(crate) fn set_disk_level(&mut self, level: DiskLevel, space: DiskSpace) {
        (self.disk_level, self.disk_space) = (level, space);
    }

    pub(crate) fn set_chunk_dir_level(&mut self, level: DiskLevel, space: DiskSpace) {
        self.files.level = level;
        self.files.space = space;
    }

    /// Returns whether both disks can afford to keep the data that only pins need.
    pub(crate) fn has_room_for_pins(&self) -> bool {
        self.disk_space.is_ample() && self.files.space.is_ample() && self.files.level == DiskLevel::Normal
    }

    /// Returns the partitions that are stored here, in order.
    pub(crate) fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> {
        self.logs.partitions()
    }

    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        self.logs.get(partition).is_some()
    }

    /// Adds a partition whose storage was just created, and schedules its transfer.
    ///
    /// # Errors
    /// Fails if the stored state of the partition cannot be read.
    pub(crate) fn add_partition(&mut self, partition: PartitionId, storage: &mut dyn Storage) -> Result<(), ReadError> {
        self.logs.load(partition, &storage.load(partition)?.log)?;
        self.readiness.start_transfer(partition);
        self.scrubs.add_partition(partition, None);
        self.due_rows.add_partition(partition);
        self.trees.schedule_build(partition);
        self.incarnations.renew(partition);
        Ok(())
    }

    /// Discards the in-memory state of a partition whose storage is being deleted.
    pub(crate) fn drop_partition(&mut self, partition: PartitionId) {
        // The deltas of this turn are discarded with the log, and the process may crash before the storage is deleted.
        if self.logs.remove(partition) {
            self.batch.mutations.push(checkpoint_mutation(partition, None));
        }
        self.trees.remove(partition);
        self.scrubs.remove_partition(partition);
        self.repairs.remove_partition(partition);
        self.due_rows.remove_partition(partition);
        self.rotate_actors(partition);
        self.readiness.drop_partition(partition);
        self.votes.remove_partition(partition);
        self.vote_check.partitions.remove(&partition);
        // An exchange with a removed owner may still complete, and must not count for a copy that no longer exists.
        self.cancel_exchanges(partition);
        self.items.dirty_partitions.remove(&partition);
    }

    /// Updates hints, version vector actor IDs and any recovery from data loss after this node adopted new replica sets
    /// for `partition`.
    pub(super) fn handle_config_change(&mut self, now: Now, env: &ShardEnv, partition: PartitionId) {
        self.reclassify_hints(now, env, partition);
        self.rotate_actors_after_move(env, partition);
        // A corrupt or unverified copy must be compared with all of the new owners.
        self.repairs.abandon_rounds(|other| other == partition);
        self.votes.second_passes.remove(&partition);
        self.readiness.change_owners(partition, env.remaining_owners(partition));
    }

    fn reclassify_hints(&mut self, now: Now, env: &ShardEnv, partition: PartitionId) {
        if env.has_bug(InjectedBug::KeepHintsOfFormerOwners) {
            return;
        }
        self.hints.reclassify(env, partition, now.instant);
    }

    /// Keeps later version vectors from covering dots of the previous configuration that no other node has seen yet:
    /// H13 (moves rotate actors).
    fn rotate_actors_after_move(&mut self, env: &ShardEnv, partition: PartitionId) {
        if env.has_bug(InjectedBug::KeepActorOnMove) {
            return;
        }
        self.rotate_actors(partition);
    }

    /// Switches to new actors in all partitions, after all links have broken. The process may have been resumed from a
    /// snapshot of its memory, and would issue the dots since that snapshot again: I1 (dots are unique).
    pub(crate) fn rotate_actors_after_isolation(&mut self, env: &ShardEnv) {
        if env.has_bug(InjectedBug::KeepActorAfterIsolation) {
            return;
        }
        self.issuers.clear();
        self.proposers.clear();
    }

    /// Makes future writes to `partition` use new actor IDs in version vectors, by discarding its dot generators.
    pub(super) fn rotate_actors(&mut self, partition: PartitionId) {
        self.issuers.retain(|(issued_for, _), _| *issued_for != partition);
        self.proposers.remove(&partition);
    }

    /// Counts a row that was found on disk at startup, if it is a hint of this shard.
    pub(crate) fn load_hint(&mut self, env: &ShardEnv, key: &ItemKey, bytes: usize) {
        let Some(id @ HintId { target, partition, .. }) = key.hint_id() else { return };
        if env.other_shard(partition).is_some() {
            return;
        }
        self.hints.count_created(id);
        match env.hint_target(target, partition) {
            // The age of hints from an earlier process is measured from startup.
            Some(target) => self.hints.add(target, partition, HintUsage::of_record(bytes), Instant::from_nanos(0)),
            None => self.hints.orphans.add(target, partition, HintUsage::of_record(bytes)),
        }
    }

    /// Returns whether any partition is excluded from read quorums because it may lack acknowledged writes.
    ///
    /// A disk that lost data may also have lost the record of which partitions this node owns. With a suspect disk, the
    /// result therefore stays `true` until this node has learned the owners of every partition assigned to it.
    pub(crate) fn has_unverified(&self, env: &ShardEnv) -> bool {
        let is_owner_unknown =
            |partition| env.view.layout.is_owner(partition, env.view.me) && !env.replica_config(partition).is_known();
        self.readiness.unverified_partitions().next().is_some()
            || env.config.verification != Verification::Verified && env.partitions().any(is_owner_unknown)
    }

    /// Excludes a partition from read quorums because this node owns it although its disk had no record of that, so
    /// writes may be lost. If no other owner remains, only `--accept-loss` clears the state.
    pub(super) fn mark_lost(&mut self, env: &ShardEnv, partition: PartitionId) {
        if env.config.accept_loss && env.remaining_owners(partition).next().is_none() {
            self.readiness.accept_loss(partition);
            return self
                .batch
                .mutations
                .push(transfer_cursor_mutation(partition, Bytes::from_static(TRANSFER_COMPLETE)));
        }
        self.readiness.mark_lost(partition, env.remaining_owners(partition));
    }

    /// Excludes every local partition from read quorums until it has completed anti-entropy with every other owner.
    pub(crate) fn mark_all_unverified(&mut self, env: &ShardEnv) {
        self.proposers.clear();
        // A partition without other owners stays unverified, because no node can supply the missing writes.
        let with_owners = |partition| (partition, env.remaining_owners(partition).collect());
        self.readiness.mark_all_unverified(self.logs.partitions().map(with_owners));
        if env.config.verification == Verification::Lost {
            for partition in self.partitions().collect::<Vec<_>>() {
                self.mark_votes_lost(env, partition);
                // A peer must not rely on an exchange in which this node reported no loss.
                self.incarnations.renew(partition);
            }
        }
    }

    /// Stops waiting for anti-entropy exchanges with members that were removed from the cluster.
    pub(crate) fn forget_removed_peers(&mut self, env: &ShardEnv) {
        self.readiness.forget_peers(|peer| env.is_removed(PeerIndex::new(peer)));
        self.verify_all_complete(env);
    }

    /// Calls [`Self::verify_if_complete`] for every unverified partition.
    pub(crate) fn verify_all_complete(&mut self, env: &ShardEnv) {
        for partition in self.readiness.unverified_partitions().collect::<Vec<_>>() {
            self.verify_if_complete(env, partition);
        }
    }

    /// Lets a partition count toward read quorums again once it has recovered from possible data loss. All required
    /// anti-entropy exchanges must be complete. If acknowledged writes could still be missing, an administrator must
    /// have accepted the loss.
    pub(super) fn verify_if_complete(&mut self, env: &ShardEnv, partition: PartitionId) {
        // A rollback that the peers are about to report may be part of a majority loss.
        if !self.readiness.is_fully_compared(partition) || env.config.verification == Verification::Resumed {
            return;
        }
        let view = &env.view;
        let has_left = |node| view.registry.removal(node).is_some_and(|removal| removal.by == RemovedBy::Itself);
        // A member that left gave its data to owners that this node has yet to learn of.
        let has_no_source = env.remaining_owners(partition).next().is_none()
            && (env.other_owners(partition).is_empty() || env.owner_nodes(partition).any(has_left));
        let is_unverified = |node| {
            let pair = view.peer_of(node).map(|peer| ExchangePair { partition, peer: peer.as_u16() });
            node == view.me || pair.is_some_and(|pair| self.readiness.is_partner_unverified(pair))
        };
        let mut sets = env.replica_config(partition).replica_sets();
        let has_unaccepted_loss = sets.any(|set| set.has_unaccepted_loss(&view.registry, is_unverified));
        if !has_no_source && !has_unaccepted_loss && self.finish_vote_recovery(env, partition) {
            self.readiness.mark_verified(partition, |verified| {
                self.batch.mutations.push(transfer_cursor_mutation(verified, Bytes::from_static(TRANSFER_COMPLETE)));
            });
        }
    }

    pub(crate) fn pairs(&self, env: &ShardEnv) -> Vec<ExchangePair> {
        self.partitions().flat_map(|partition| pairs_of(env, partition)).collect()
    }

    /// Cancels the anti-entropy exchanges that the move of `partition` awaits, and those whose results are not durable
    /// yet, so that none counts as evidence that this replica has caught up.
    pub(crate) fn cancel_exchanges(&mut self, partition: PartitionId) {
        self.readiness.cancel_awaited(partition);
        self.durability.cancel_exchanges(partition);
    }

    /// Returns whether the given partition has completed anti-entropy with the given peer while both nodes were in the
    /// current purge epoch.
    pub(crate) fn is_repaired(&self, pair: ExchangePair) -> bool {
        self.repaired_in_epoch.contains(&pair)
    }

    pub(crate) fn mark_repaired(&mut self, pair: ExchangePair) {
        self.repaired_in_epoch.insert(pair);
    }

    pub(crate) fn mark_unrepaired(&mut self, partition: PartitionId) {
        self.repaired_in_epoch.retain(|pair| pair.partition != partition);
    }

    pub(crate) fn mark_all_unrepaired(&mut self) {
        self.repaired_in_epoch.clear();
    }

    /// Queues a build of every missing Merkle tree.
    pub(crate) fn schedule_tree_builds(&mut self) {
        for partition in self.logs.partitions() {
            self.trees.schedule_build(partition);
        }
    }

    /// Returns the mutations queued for the shard's next commit, which do not include its recent-writes log entries
    /// yet.
    pub(crate) fn mutations(&self) -> &[Mutation] {
        &self.batch.mutations
    }

    /// Returns whether the shard has mutations, recent-writes log entries or checkpoints to commit.
    pub(crate) fn has_writes(&self) -> bool {
        !self.batch.mutations.is_empty()
            || !self.items.dirty_partitions.is_empty()
            || self.trees.has_outdated_checkpoints()
    }

    /// Removes and returns the write batch for the shard's next commit, including recent-writes log entries and
    /// checkpoints.
    pub(crate) fn take_batch(&mut self, now: Now, env: &ShardEnv) -> Batch {
        let written = std::mem::take(&mut self.items.dirty_partitions);
        self.logs.flush_into(written, now.wall_time, &mut self.batch, |partition, log| {
            self.trees.handle_log_flush(partition, log);
        });
        let mut batch = std::mem::take(&mut self.batch);
        self.empty_scans.invalidate(env, &batch.mutations);
        self.runs.invalidate(env, &batch.mutations);
        batch.feed = self.feed.take_writes(now.instant, env, self.disk_level);
        self.durability.turn_waiters.extend(batch.feed.rows.last().map(|(id, _)| Waiter::FeedRows(id.sequence)));
        self.trees.write_checkpoints(&self.logs, env.view.layout.partition_bits(), &mut batch);
        batch
    }

    /// Records that the shard's pending writes were committed as `sequence`. Returns two groups of waiting operations
    /// and replies to resume, in order.
    pub(crate) fn finish_commit(&mut self, sequence: u64) -> [Vec<Waiter>; 2] {
        self.due_rows.finish_commit();
        self.files.finish_commit();
        let written = self.items.finish_commit(|item| self.durability.is_sync() || item.register().is_some());
        self.durability.commit(sequence, written)
    }
}

/// Returns the mutation that persists a partition's transfer progress: the last key received, or a completion marker.
pub(crate) fn transfer_cursor_mutation(partition: PartitionId, after: Bytes) -> Mutation {
    Mutation { partition, key: Bytes::from_static(&[KeyKind::TransferProgress as u8]), value: Some(after) }
}

/// The prefix of a [`ready_marker`]. Otherwise it means the same as [`TRANSFER_COMPLETE`].
const TRANSFER_READY: &[u8] = &[u8::MAX, 1];

/// Returns the transfer progress which records that a joining owner has caught up under the present configuration.
pub(crate) fn ready_marker(env: &ShardEnv, partition: PartitionId) -> Bytes {
    [TRANSFER_READY, &env.replica_config(partition).to_record()].concat().into()
}

/// Returns one anti-entropy pair (partition and peer) for each other owner of `partition`.
pub(crate) fn pairs_of(env: &ShardEnv, partition: PartitionId) -> impl Iterator<Item = ExchangePair> + use<> {
    env.other_owners(partition).into_iter().map(move |peer| ExchangePair { partition, peer })
}
