//! Maintenance of the expiry and purge indexes, and the in-memory summary that determines when to read them.

use crate::env::InjectedBug;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::{DueIndex, ItemKey, Mutation};
use quorate_protocol::types::{Hlc, Instant, PartitionId, WallTime};
use quorate_protocol::version::{DueTimes, Siblings};

use super::{ShardContext, ShardEvent, StoreCause, StoredItem};

/// Maximum time that anti-entropy waits for a partition's old tombstones to be removed after the purge horizon
/// advances. Without the wait, it would compare every tombstone that only one replica has removed so far. Without the
/// limit, a backlog could hold up repair.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Tracks which partitions may have expired values or old tombstones to remove, so that their on-disk expiry and purge
/// indexes are read only when needed.
#[derive(Debug, Default)]
pub(crate) struct DueRows {
    /// A lower bound on the timestamps in each partition's expiry index and purge index. An index without a bound has
    /// no rows left to list.
    bounds: BTreeMap<(DueIndex, PartitionId), u64>,
    /// The rows added to the expiry and purge indexes since the last commit. Scans of those indexes cannot see them
    /// yet.
    uncommitted: Vec<(PartitionId, DueIndex, u64)>,
    /// The partitions that may still have tombstones older than the current purge horizon. Anti-entropy waits for them
    /// until `purge_deadline`.
    purging: BTreeSet<PartitionId>,
    purge_deadline: Instant,
}

impl DueRows {
    /// Starts tracking a partition whose contents are unknown, so that both its expiry index and its purge index are
    /// scanned.
    pub(super) fn add_partition(&mut self, partition: PartitionId) {
        self.bounds.extend(DueIndex::ALL.map(|index| ((index, partition), 0)));
    }

    pub(super) fn remove_partition(&mut self, partition: PartitionId) {
        self.bounds.retain(|(_, bounded), _| *bounded != partition);
        self.uncommitted.retain(|(written, ..)| *written != partition);
    }

    /// Records that a partition's expiry or purge index has a row at the timestamp `position`, so that a later scan
    /// covers it.
    pub(crate) fn lower_bound(&mut self, partition: PartitionId, index: DueIndex, position: u64) {
        let bound = self.bounds.entry((index, partition)).or_insert(position);
        *bound = position.min(*bound);
    }

    /// Removes and returns the timestamp at which to start scanning a partition's expiry or purge index.
    pub(crate) fn take_bound(&mut self, partition: PartitionId, index: DueIndex) -> Option<u64> {
        self.bounds.remove(&(index, partition))
    }

    /// Returns the partitions that may have a row older than the timestamp `limit` in the given expiry or purge index.
    pub(crate) fn partitions_below(&self, index: DueIndex, limit: u64) -> impl Iterator<Item = PartitionId> {
        let is_due = move |(key, bound): &(&(DueIndex, PartitionId), &u64)| key.0 == index && **bound < limit;
        self.bounds.iter().filter(is_due).map(|((_, partition), _)| *partition)
    }

    pub(super) fn finish_commit(&mut self) {
        while let Some((partition, index, position)) = self.uncommitted.pop() {
            self.lower_bound(partition, index, position);
        }
    }

    pub(crate) fn handle_new_horizon(&mut self, now: Instant, horizon: Hlc) {
        self.purging = self.partitions_below(DueIndex::Purge, horizon.to_bits()).collect();
        self.purge_deadline = now.after(PURGE_WAIT_MAX);
    }

    /// Returns whether anti-entropy for `partition` should wait because its old tombstones are still being removed.
    pub(crate) fn is_purging(&self, now: Instant, partition: PartitionId) -> bool {
        now < self.purge_deadline && self.purging.contains(&partition)
    }
}

impl ShardContext<'_> {
    /// Returns the timestamp below which the data listed in the given expiry or purge index may be removed.
    pub(crate) fn due_limit(&self, index: DueIndex) -> u64 {
        match index {
            DueIndex::Expiry => self.expiry_cutoff().map_or(0, |cutoff| cutoff.as_millis() + 1),
            DueIndex::Purge => self.env.purge.horizon.to_bits(),
        }
    }

    /// Returns the latest expiry time that has passed on every correct clock, or `None` if this node's clock is not
    /// known to be correct. Hiding a value can be undone by correcting a clock, but dropping its bytes cannot.
    fn expiry_cutoff(&self) -> Option<WallTime> {
        let skew = u64::try_from(self.env.config.skew_max.as_millis()).unwrap_or(u64::MAX);
        let cutoff = WallTime::from_millis(self.now.wall_time.as_millis().saturating_sub(skew));
        self.env.is_clock_trusted(self.now).then_some(cutoff)
    }

    /// Returns whether this node can determine which values of `item` have expired. It cannot if its clock is known to
    /// be wrong, or has yet to be compared.
    pub(crate) fn can_evaluate_expiry(&self, item: &Siblings) -> bool {
        self.env.clock_skew_ms(self.now).is_none() && !self.env.awaits_clock_sample()
            || item.versions().iter().all(|version| version.tombstone || version.lifetime.expires_at.time().is_none())
    }

    /// Returns the time with which expiry times are compared.
    pub(crate) fn expiry_time(&self) -> WallTime {
        self.env.ttl_clock(self.now).end
    }

    fn is_due(&self, due: DueTimes) -> bool {
        DueIndex::ALL.into_iter().any(|index| index.position(due).is_some_and(|at| at < self.due_limit(index)))
    }

    /// Rewrites this node's copy of an item if it has expired values or metadata older than the purge horizon, in order
    /// to remove them.
    pub(crate) fn store_if_due(&mut self, partition: PartitionId, key: &ItemKey, stored: &StoredItem) {
        if self.is_due(stored.item.due_times()) {
            self.store(partition, key, Some(stored), stored.clone(), StoreCause::Maintenance);
        }
    }

    /// Removes expired values from an item that is about to be stored, along with tombstones and other metadata older
    /// than the purge horizon. Returns whether anything was due for removal.
    pub(super) fn shrink(&mut self, stored: &mut StoredItem) -> bool {
        if !self.is_due(stored.item.due_times()) {
            return false;
        }
        let item = &mut stored.item;
        let cutoff = self.expiry_cutoff();
        let versions = item.versions().len();
        // Purging lets a value that has kept its expiry expire, and an expiry leaves a tombstone to purge.
        item.purge(self.env.purge.horizon);
        self.env.counters.values_expired += cutoff.map_or(0, |cutoff| item.expire(cutoff)) as u64;
        item.purge(self.env.purge.horizon);
        if self.env.has_bug(InjectedBug::PurgeRecentPromise) && item.versions().len() < versions {
            item.forget_promise();
        }
        self.env.counters.tombstones_purged += (versions - item.versions().len()) as u64;
        stored.record = item.to_record();
        true
    }

    /// Updates an item's rows in the expiry and purge indexes, in the same atomic write batch as the item.
    pub(super) fn update_indexes(&mut self, partition: PartitionId, key: &ItemKey, before: DueTimes, after: DueTimes) {
        for index in DueIndex::ALL {
            let before = index.position(before);
            let after = index.position(after);
            if before == after {
                continue;
            }
            let row = |position, value| Mutation { partition, key: index.row_key(position, key.as_bytes()), value };
            self.local.batch.mutations.extend(before.map(|position| row(position, None)));
            self.local.batch.mutations.extend(after.map(|position| row(position, Some(bytes::Bytes::new()))));
            self.local.due_rows.uncommitted.extend(after.map(|position| (partition, index, position)));
        }
    }

    /// Lets anti-entropy resume for a partition once the scan that removes its old tombstones has finished.
    pub(crate) fn finish_purge_scan(&mut self, partition: PartitionId, index: DueIndex) {
        if index == DueIndex::Purge && self.local.due_rows.purging.remove(&partition) {
            self.notify(ShardEvent::Purged);
        }
    }
}
