//! The damage that the storage reports for a partition.
//!
//! The storage usually names the unreadable items, which are then repaired one by one. If it cannot, the replica keeps
//! serving every item that it can look up. It gives up the others only when the other owners confirm that they can
//! restore them, and is then unverified in this one partition.
//!
//! A replica reports its own damage before it asks the others. Of two that are unreadable at once, at least one
//! therefore counts the other as missing.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{Damage, KeyKind, Mutation, TRANSFER_UNVERIFIED};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::{CompareRequest, Frame, Kind};

use super::Repairs;
use super::sources::{SourceState, Sources, Verdict, compare_reply};
use crate::anti_entropy::ExchangePair;
use crate::env::InjectedBug;
use crate::local::{ItemRef, ShardContext, ShardEvent, VoteState, transfer_cursor_mutation};

/// Minimum interval between two queries of the storage. Anti-entropy wakes the shard at least every second.
const POLL_INTERVAL: Duration = Duration::from_millis(900);
/// Time for which too few owners must be intact before a partition is lost. They may be repairing damage of their own.
const IRREPARABLE_TIME: Duration = Duration::from_mins(1);

/// The state of a partition in which the storage reports damage.
#[derive(Debug, Default)]
pub(super) struct UnreadablePartition {
    sources: Option<Sources>,
    irreparable_since: Option<Instant>,
    is_lost: bool,
    is_accepted: bool,
}

impl UnreadablePartition {
    pub(super) fn awaits(&self, rpc_id: u64) -> bool {
        self.sources.as_ref().is_some_and(|sources| sources.awaits(rpc_id))
    }

    pub(super) fn accept_loss(&mut self) {
        self.is_accepted |= self.is_lost;
    }
}

impl Repairs {
    /// Returns whether any part of `partition` is known to be unreadable.
    pub(crate) fn has_damage(&self, partition: PartitionId) -> bool {
        self.partitions.contains_key(&partition) || self.items.values().any(|item| item.partition == partition)
    }

    pub(crate) fn lost_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(|(_, state)| state.is_lost).map(|(partition, _)| *partition)
    }

    pub(super) fn handle_partition_response(&mut self, rpc_id: u64, frame: Option<&Frame>) {
        let state = compare_reply(frame).map(|reply| match reply.has_damage {
            true => SourceState::Missing,
            false => SourceState::of_replica(&reply),
        });
        for sources in self.partitions.values_mut().filter_map(|partition| partition.sources.as_mut()) {
            sources.record(rpc_id, state);
        }
    }
}

impl ShardContext<'_> {
    pub(super) fn poll_unreadable_partitions(&mut self) {
        if self.now.instant < self.local.repairs.poll_storage_at {
            return;
        }
        self.local.repairs.poll_storage_at = self.now.instant.after(POLL_INTERVAL);
        for partition in self.local.partitions().collect::<Vec<_>>() {
            match self.storage.damage(partition) {
                None => drop(self.local.repairs.partitions.remove(&partition)),
                Some(Damage::Unnamed) => self.poll_unnamed_damage(partition),
                Some(Damage::Items(keys)) => {
                    let known = self.local.repairs.partitions.insert(partition, UnreadablePartition::default());
                    if self.env.has_bug(InjectedBug::DistrustUnreadableDisk) && known.is_none() {
                        self.local.mark_all_unverified(self.env);
                    }
                    if known.is_none() || keys.is_empty() {
                        self.rewrite_state(partition);
                    }
                    for key in &keys {
                        self.suspect_damage(ItemRef::new(partition, key));
                    }
                }
            }
        }
    }

    /// Writes the rows that the next process must be able to read in order to trust the partition.
    fn rewrite_state(&mut self, partition: PartitionId) {
        self.local.set_vote_state(partition, self.vote_state(partition));
        self.write_metadata(transfer_cursor_mutation(partition, self.local.readiness.transfer_progress(partition)));
    }

    /// Acts on the other owners' latest replies, and asks them again.
    fn poll_unnamed_damage(&mut self, partition: PartitionId) {
        let now = self.now.instant;
        let state = self.local.repairs.partitions.entry(partition).or_default();
        let sources = state.sources.as_ref().filter(|sources| sources.deadline > now);
        if sources.is_some_and(|sources| !sources.is_finished()) {
            return;
        }
        let mut verdict = sources.and_then(|sources| sources.verdict(self.env, self.env.lowest_write_quorum()));
        if self.env.has_bug(InjectedBug::DiscardWithoutSources) {
            verdict = Some(Verdict::Sufficient);
        }
        // An owner with the same damage has no Merkle tree after a restart, so it only appears unavailable.
        if let Some(verdict) = verdict {
            state.irreparable_since = (verdict != Verdict::Sufficient).then(|| state.irreparable_since.unwrap_or(now));
            state.is_lost = state.irreparable_since.is_some_and(|since| now.since(since) >= IRREPARABLE_TIME);
        }
        let is_accepted = state.is_accepted || state.is_lost && self.env.config.accept_loss;
        if (verdict == Some(Verdict::Sufficient) || is_accepted) && self.discard_damage(partition) {
            return;
        }
        let request = CompareRequest { partition, root: 0, inner: Vec::new() };
        let sources = Sources::query(self, partition, Kind::Compare, &request);
        if self.local.repairs.partitions.entry(partition).or_default().sources.replace(sources).is_none() {
            self.rewrite_state(partition);
        }
    }

    /// Gives up the unreadable items of a partition, and starts restoring them. Returns `false` if the storage is not
    /// ready for that yet.
    fn discard_damage(&mut self, partition: PartitionId) -> bool {
        let mut rows = Vec::new();
        if self.can_restore(partition) {
            let state = self.vote_state(partition).max(Some(VoteState::Lost));
            let key = Bytes::from_static(&[KeyKind::VoteState as u8]);
            rows.push(Mutation { partition, key, value: state.map(|state| vec![state as u8].into()) });
            rows.push(transfer_cursor_mutation(partition, TRANSFER_UNVERIFIED.into()));
        }
        if !self.storage.discard_damage(partition, &rows) {
            return false;
        }
        self.local.repairs.partitions.remove(&partition);
        self.local.durability.cancel_exchanges(partition);
        self.local.trees.rebuild(partition);
        self.local.due_rows.add_partition(partition);
        self.handle_scrub_mismatch(partition);
        self.handle_lost_votes(partition);
        if self.can_restore(partition) {
            self.local.readiness.start_transfer(partition);
        }
        // No exchange from before the loss may count toward the verification or a move.
        self.notify(ShardEvent::OwnershipChanged(partition));
        self.notify(ShardEvent::ExchangeVoided(ExchangePair { partition, peer: self.env.view.my_index().as_u16() }));
        true
    }
}
