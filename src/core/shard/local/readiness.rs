//! The readiness of each local partition: whether its copy counts toward R, and the work that it is waiting for.
//!
//! A copy that may lack acknowledged writes does not count toward R until it has been compared with every other owner:
//! I4 (unknown is not absent).
//!
//! ```text
//!              ------------- mark_all_unverified ------------->
//!   verified   <------ mark_verified, mark_disk_verified ------   unverified
//!    ^    |                                                           |
//!    |    +----- begin_loss -----> pending loss <----- begin_loss ----+
//!    |                                  |
//!    |                                  | mark_lost (the marker is fsynced)
//!    |                                  v
//!    +-------- mark_verified -------- lost
//! ```
//!
//! A lost partition is unverified too, and a marker on disk keeps it so after a restart. During a pending loss, the
//! previous state still applies, and `accept_loss` returns to it. Two other states are independent of verification:
//!
//! ```text
//!   partition:  idle --start_transfer--> transferring --finish_transfer--> idle
//!   pair:       idle --await_exchange--> awaited by a move --finish_awaited, cancel_awaited--> idle
//! ```
//!
//! This module does not know the cluster. `LocalState::verify_if_complete` decides whether the compared owners suffice.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{TRANSFER_COMPLETE, TRANSFER_UNVERIFIED};
use quorate_protocol::types::PartitionId;

use crate::anti_entropy::ExchangePair;

/// Tracks what each of a shard's partitions still needs in order to catch up after possible data loss or during a move:
/// a bulk transfer, or anti-entropy with other owners.
#[derive(Debug, Default)]
pub(crate) struct PartitionReadiness {
    /// Partitions whose copies may lack acknowledged writes, and the owners that each has yet to be compared with.
    unverified: BTreeMap<PartitionId, BTreeSet<u16>>,
    /// The partitions that this node owns according to its peers, although its disk had no record of owning them. The
    /// disk may have lost acknowledged writes too. Neither a restart nor a passed check for disk rollback lets these
    /// partitions count toward read quorums again.
    lost: BTreeSet<PartitionId>,
    /// The partitions for which a marker of possible data loss is being written to disk. Each moves to `lost` once its
    /// marker is fsynced, and must not be recorded as having all its data in the meantime.
    pending_lost: BTreeSet<PartitionId>,
    /// The peers, per partition, that were themselves suspected of data loss when this node last ran anti-entropy with
    /// them to catch up.
    unverified_partners: BTreeSet<ExchangePair>,
    /// The peers, per partition, with which anti-entropy must complete before the partition's move can continue.
    awaited_exchanges: BTreeSet<ExchangePair>,
    /// The last item key received for each partition with an unfinished transfer. Exchanges wait for the transfer to
    /// end.
    transfer_cursors: BTreeMap<PartitionId, Bytes>,
    /// The moving partitions on which the previous process had caught up.
    ready_at_startup: BTreeSet<PartitionId>,
}

impl PartitionReadiness {
    /// Returns whether this node's copy of `partition` may lack acknowledged writes, so that it must not count toward
    /// read quorums.
    pub(crate) fn is_unverified(&self, partition: PartitionId) -> bool {
        self.unverified.contains_key(&partition)
    }

    pub(crate) fn unverified_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.unverified.keys().copied()
    }

    /// Returns whether the given partition still needs anti-entropy with the given peer to recover from possible data
    /// loss.
    pub(crate) fn verification_awaits(&self, pair: ExchangePair) -> bool {
        self.unverified.get(&pair.partition).is_some_and(|waiting| waiting.contains(&pair.peer))
    }

    /// Returns whether `partition` is recovering from possible data loss and has completed anti-entropy with every
    /// owner that it was waiting for.
    pub(super) fn is_fully_compared(&self, partition: PartitionId) -> bool {
        self.unverified.get(&partition).is_some_and(BTreeSet::is_empty)
    }

    pub(super) fn is_partner_unverified(&self, pair: ExchangePair) -> bool {
        self.unverified_partners.contains(&pair)
    }

    /// Marks all local partitions as possibly lacking acknowledged writes. `partitions` lists each partition and the
    /// peers with which it must repeat anti-entropy to recover.
    pub(super) fn mark_all_unverified(&mut self, partitions: impl IntoIterator<Item = (PartitionId, BTreeSet<u16>)>) {
        self.unverified = partitions.into_iter().collect();
    }

    /// Lets all partitions except those in `lost` count toward read quorums again, after the disk was found to be as
    /// the last process left it.
    pub(crate) fn mark_disk_verified(&mut self) {
        self.unverified.retain(|partition, _| self.lost.contains(partition));
    }

    /// Lets `partition` count toward read quorums again. Calls `persist` for each recovered partition whose on-disk
    /// marker of data loss must be replaced with a completion marker.
    pub(super) fn mark_verified(&mut self, partition: PartitionId, mut persist: impl FnMut(PartitionId)) {
        self.unverified.remove(&partition);
        self.lost.retain(|partition| {
            let keep = self.unverified.contains_key(partition);
            if !keep && !self.pending_lost.contains(partition) {
                persist(*partition);
            }
            keep
        });
    }

    /// Records that a marker is being persisted to show that `partition` may have lost acknowledged writes.
    pub(crate) fn begin_loss(&mut self, partition: PartitionId) {
        self.pending_lost.insert(partition);
    }

    pub(super) fn is_loss_pending(&self, partition: PartitionId) -> bool {
        self.pending_lost.contains(&partition)
    }

    /// Cancels the pending marking of `partition` as having lost data, without any recovery, because an administrator
    /// has accepted the loss.
    pub(super) fn accept_loss(&mut self, partition: PartitionId) {
        self.pending_lost.remove(&partition);
    }

    /// Marks `partition` as possibly lacking acknowledged writes until it has completed anti-entropy with `owners`.
    pub(super) fn mark_lost(&mut self, partition: PartitionId, owners: impl IntoIterator<Item = u16>) {
        self.pending_lost.remove(&partition);
        self.lost.insert(partition);
        self.unverified.entry(partition).or_default().extend(owners);
    }

    /// Counts a completed anti-entropy exchange with the given peer toward the partition's recovery from possible data
    /// loss.
    pub(super) fn mark_compared(&mut self, pair: ExchangePair) {
        if let Some(waiting) = self.unverified.get_mut(&pair.partition) {
            waiting.remove(&pair.peer);
        }
    }

    /// Requires another anti-entropy exchange with the given peer if the partition is still recovering from possible
    /// data loss.
    pub(crate) fn void_comparison(&mut self, pair: ExchangePair) {
        if let Some(waiting) = self.unverified.get_mut(&pair.partition) {
            waiting.insert(pair.peer);
        }
    }

    /// Records that the given peer's copy of the partition may have lacked acknowledged writes during an anti-entropy
    /// exchange.
    pub(super) fn mark_partner_unverified(&mut self, pair: ExchangePair) {
        self.unverified_partners.insert(pair);
    }

    /// Records that the given peer's copy of the partition was not suspected of data loss during an anti-entropy
    /// exchange.
    pub(super) fn mark_partner_verified(&mut self, pair: ExchangePair) {
        if self.unverified_partners.remove(&pair) {
            // The partner counts as verified only once the results of this exchange are durable.
            self.void_comparison(pair);
        }
    }

    /// Stops the partitions that are recovering from possible data loss from waiting for members that were removed from
    /// the cluster.
    pub(super) fn forget_peers(&mut self, is_removed: impl Fn(u16) -> bool) {
        for waiting in self.unverified.values_mut() {
            waiting.retain(|peer| !is_removed(*peer));
        }
    }

    /// Cancels the anti-entropy exchanges that the move of `partition` awaits, and restarts any recovery from possible
    /// data loss with the new `owners`.
    pub(super) fn change_owners(&mut self, partition: PartitionId, owners: impl IntoIterator<Item = u16>) {
        self.cancel_awaited(partition);
        if let Some(waiting) = self.unverified.get_mut(&partition) {
            *waiting = owners.into_iter().collect();
        }
    }

    /// Ends the data loss recovery and the incoming transfer of a partition whose storage is being deleted.
    pub(super) fn drop_partition(&mut self, partition: PartitionId) {
        self.unverified.remove(&partition);
        self.lost.remove(&partition);
        self.transfer_cursors.remove(&partition);
    }

    /// Returns whether the given partition's move is waiting for anti-entropy with the given peer.
    pub(crate) fn move_awaits(&self, pair: ExchangePair) -> bool {
        self.awaited_exchanges.contains(&pair)
    }

    /// Makes a partition's move wait for the next anti-entropy exchange with the given peer. Returns `false` if it was
    /// already waiting.
    pub(crate) fn await_exchange(&mut self, pair: ExchangePair) -> bool {
        self.awaited_exchanges.insert(pair)
    }

    /// Ends a partition move's wait for anti-entropy with the given peer. Returns `false` if no move was waiting.
    pub(crate) fn finish_awaited(&mut self, pair: ExchangePair) -> bool {
        self.awaited_exchanges.remove(&pair)
    }

    pub(super) fn cancel_awaited(&mut self, partition: PartitionId) {
        self.awaited_exchanges.retain(|pair| pair.partition != partition);
    }

    pub(super) fn restore_ready(&mut self, partition: PartitionId) {
        self.ready_at_startup.insert(partition);
    }

    /// Returns, once, whether the previous process had caught up under the stored replica configuration.
    pub(crate) fn take_restored_ready(&mut self, partition: PartitionId) -> bool {
        self.ready_at_startup.remove(&partition)
    }

    pub(crate) fn is_transferring(&self, partition: PartitionId) -> bool {
        self.transfer_cursors.contains_key(&partition)
    }

    pub(crate) fn has_transfers(&self) -> bool {
        !self.transfer_cursors.is_empty()
    }

    /// Returns each partition whose bulk transfer to this node is unfinished, with the item key after which it resumes.
    pub(crate) fn transfers(&self) -> Vec<(PartitionId, Bytes)> {
        self.transfer_cursors.iter().map(|(partition, after)| (*partition, after.clone())).collect()
    }

    /// Schedules a transfer of `partition` from its first key.
    pub(crate) fn start_transfer(&mut self, partition: PartitionId) {
        self.resume_transfer_after(partition, Bytes::new());
    }

    /// Schedules an interrupted transfer to continue after the key `after`.
    pub(crate) fn resume_transfer_after(&mut self, partition: PartitionId, after: Bytes) {
        self.transfer_cursors.insert(partition, after);
    }

    /// Ends the incoming transfer of `partition`. Returns the marker to persist as the transfer's final state, which
    /// says whether the partition may still lack acknowledged writes.
    pub(crate) fn finish_transfer(&mut self, partition: PartitionId) -> Bytes {
        self.transfer_cursors.remove(&partition);
        self.transfer_progress(partition)
    }

    /// Returns a key from which the transfer of `partition` may resume, or the marker of a finished one.
    pub(super) fn transfer_progress(&self, partition: PartitionId) -> Bytes {
        if let Some(after) = self.transfer_cursors.get(&partition) {
            return after.clone();
        }
        let is_lost = self.lost.contains(&partition) || self.pending_lost.contains(&partition);
        Bytes::from_static(if is_lost { TRANSFER_UNVERIFIED } else { TRANSFER_COMPLETE })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId::new(7);
    const PAIR: ExchangePair = ExchangePair { partition: PARTITION, peer: 1 };

    fn lost() -> PartitionReadiness {
        let mut readiness = PartitionReadiness::default();
        readiness.begin_loss(PARTITION);
        readiness.mark_lost(PARTITION, [1, 2]);
        readiness
    }

    #[test]
    fn verified_disk_leaves_only_lost_partitions_unverified() {
        let mut readiness = lost();
        readiness.mark_all_unverified([(PARTITION, [1].into()), (PartitionId::new(8), [1].into())]);
        assert_eq!(readiness.unverified_partitions().count(), 2);
        readiness.mark_disk_verified();
        assert!(readiness.unverified_partitions().eq([PARTITION]));
    }

    #[test]
    fn verification_waits_until_every_owner_is_compared_or_removed() {
        let mut readiness = lost();
        readiness.mark_compared(PAIR);
        assert!(!readiness.is_fully_compared(PARTITION));
        readiness.forget_peers(|peer| peer == 2);
        assert!(readiness.is_fully_compared(PARTITION));
        let mut persisted = Vec::new();
        readiness.mark_verified(PARTITION, |partition| persisted.push(partition));
        assert_eq!(persisted, [PARTITION]);
        readiness.void_comparison(PAIR);
        assert!(!readiness.is_unverified(PARTITION));
    }

    #[test]
    fn pending_loss_prevents_the_completion_marker_until_accepted() {
        let mut readiness = lost();
        readiness.begin_loss(PARTITION);
        readiness.mark_verified(PARTITION, |_| unreachable!("a loss is pending"));
        assert_eq!(readiness.finish_transfer(PARTITION), TRANSFER_UNVERIFIED);
        readiness.accept_loss(PARTITION);
        assert_eq!(readiness.finish_transfer(PARTITION), TRANSFER_COMPLETE);
    }

    #[test]
    fn partner_that_becomes_verified_is_compared_once_more() {
        let mut readiness = lost();
        readiness.mark_partner_unverified(PAIR);
        for awaits in [true, false] {
            readiness.mark_compared(PAIR);
            readiness.mark_partner_verified(PAIR);
            assert_eq!(readiness.verification_awaits(PAIR), awaits);
        }
    }

    #[test]
    fn owner_change_restarts_verification_and_cancels_awaited_exchanges() {
        let mut readiness = lost();
        readiness.mark_compared(PAIR);
        assert!(readiness.await_exchange(PAIR));
        assert!(!readiness.await_exchange(PAIR));
        readiness.change_owners(PARTITION, [1, 3]);
        assert!(readiness.verification_awaits(PAIR));
        assert!(!readiness.finish_awaited(PAIR));
    }

    #[test]
    fn loss_outlasts_a_transfer_but_not_a_drop() {
        let mut readiness = lost();
        readiness.resume_transfer_after(PARTITION, "key".into());
        assert_eq!(readiness.transfers(), [(PARTITION, "key".into())]);
        assert_eq!(readiness.finish_transfer(PARTITION), TRANSFER_UNVERIFIED);
        assert!(!readiness.is_transferring(PARTITION));
        readiness.start_transfer(PARTITION);
        readiness.drop_partition(PARTITION);
        assert!(!readiness.has_transfers() && !readiness.is_unverified(PARTITION));
    }
}
