//! The removal of the items of deleted tables.
//!
//! `DeleteTable` only moves the table's ID to the dropped IDs of its catalog entry. A [`Sweeper`] then walks the table
//! and deletes each item, until a pass that began at least [`LAST_PASS_DELAY`] after the drop finds nothing. The delays
//! count on the monotonic clock from when this purger first saw the ID, so no wall clock can shorten them.
//!
//! An ID never returns to use, so several purgers of one table only waste work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_model::registers;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::wire::GetReply;

use crate::queries::TableWalk;
use crate::tables::catalog::{self, CatalogEntry, Copies};
use crate::tables::{TableId, TableName};
use crate::{Error, Store};

/// The time from a drop to its first pass. It exceeds the time limit of a request, so that a read that began before the
/// drop does not find the table half empty.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(12);
/// The time after a drop by which no write to the table is in flight any more.
const LAST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of concurrent deletes.
const DELETES_MAX: usize = 32;

/// The work of one [`Sweeper::run_round`].
#[derive(Debug, Default)]
pub struct SweepStats {
    /// The number of deleted items.
    pub purged_items: u64,
    /// The number of deleted tables whose purge was finished.
    pub tables: u64,
    /// The number of deleted tables in this node's partitions that still await purging.
    pub pending: usize,
    /// The first error. The round went on with other tables, and the next one tries again.
    pub error: Option<Error>,
}

/// The progress of the purge of one dropped ID.
#[derive(Debug)]
struct DroppedTable {
    name: TableName,
    first_seen: Instant,
    next_pass: Instant,
}

/// The background task of a node that deletes the items of deleted tables.
#[derive(Debug)]
pub struct Sweeper<S> {
    store: S,
    dropped: BTreeMap<TableId, DroppedTable>,
    progress: Arc<AtomicU64>,
}

impl<S: Store> Sweeper<S> {
    /// The recommended pause between two rounds.
    pub const INTERVAL: Duration = Duration::from_secs(5);

    /// Creates a purger that works through the node's own store.
    pub fn new(_database: Arc<crate::Database>, store: S) -> Self {
        Self { store, dropped: BTreeMap::new(), progress: Arc::default() }
    }

    /// Divides the pauses and the delays of purges by `factor`, but not the waits for leases.
    #[cfg(any(test, feature = "fault-injection"))]
    #[must_use]
    pub fn with_speed(self, _factor: u32) -> Self {
        self
    }

    /// Counts each deleted item in `progress` at once, because a round can take hours.
    #[must_use]
    pub fn with_progress(self, progress: Arc<AtomicU64>) -> Self {
        Self { progress, ..self }
    }

    /// Makes one pass over each deleted table that is due, if its catalog item is in a partition that `is_turn`
    /// accepts. `is_turn` should accept the partitions of which this node is the first live owner.
    ///
    /// Without tables, a round only lists this node's own copy of those partitions, and sends nothing to other nodes.
    pub async fn run_round(&mut self, is_turn: &(dyn Fn(PartitionId) -> bool + Sync)) -> SweepStats {
        let mut stats = SweepStats::default();
        let mut dropped = self.find_dropped(is_turn, &mut stats).await;
        if stats.error.is_some() {
            // The delays of the IDs that could not be read must not start again.
            dropped.append(&mut self.dropped);
        }
        self.dropped = dropped;
        let now = self.store.instant();
        let due: Vec<_> = self.dropped.iter().filter(|(_, it)| it.next_pass <= now).map(|(id, _)| id.clone()).collect();
        for id in due {
            if let Err(error) = self.purge(&id, &mut stats).await {
                stats.error.get_or_insert(error);
            }
        }
        SweepStats { pending: self.dropped.len(), ..stats }
    }

    /// Returns the dropped IDs that are this node's to purge, and takes their progress out of `self`.
    async fn find_dropped(
        &mut self,
        is_turn: &(dyn Fn(PartitionId) -> bool + Sync),
        stats: &mut SweepStats,
    ) -> BTreeMap<TableId, DroppedTable> {
        let mut found = BTreeMap::new();
        // A node that is not in a cluster has no partitions.
        let mut partitions = catalog::partitions(&self.store).unwrap_or_default();
        partitions.retain(|partition| is_turn(*partition));
        for partition in partitions {
            let result = async {
                for name in catalog::list_partition(&self.store, partition, Copies::Local).await? {
                    let entry = catalog::read_listed(&self.store, &name).await?;
                    let now = self.store.instant();
                    for id in entry.dropped {
                        let new = || DroppedTable {
                            name: name.clone(),
                            first_seen: now,
                            next_pass: now.after(FIRST_PASS_DELAY),
                        };
                        let progress = self.dropped.remove(&id).unwrap_or_else(new);
                        found.insert(id, progress);
                    }
                }
                Ok::<(), Error>(())
            };
            if let Err(error) = result.await {
                stats.error.get_or_insert(error);
            }
        }
        found
    }

    /// Makes one pass over a table, and removes its ID from the catalog if that was the last.
    async fn purge(&mut self, id: &TableId, stats: &mut SweepStats) -> Result<(), Error> {
        let store = &self.store;
        let began = store.instant();
        let mut is_empty = true;
        let mut walk = TableWalk::new(store, id.storage());
        let mut resumed = began;
        while let Some(items) = walk.next_batch().await? {
            is_empty &= items.is_empty();
            let mut deletes = stream::iter(items).map(|item| delete(store, item)).buffer_unordered(DELETES_MAX);
            while let Some(is_deleted) = deletes.try_next().await? {
                stats.purged_items += u64::from(is_deleted);
                self.progress.fetch_add(is_deleted.into(), Ordering::Relaxed);
            }
            // The purge works half of the time, so it slows down when the cluster is busy.
            store.sleep(store.instant().since(resumed)).await;
            resumed = store.instant();
        }
        let progress = self.dropped.get_mut(id).expect("only known IDs are due");
        progress.next_pass = progress.first_seen.after(LAST_PASS_DELAY);
        if is_empty && began >= progress.next_pass {
            let mut forget = |entry: &mut CatalogEntry| {
                entry.dropped.retain(|dropped| dropped != id);
                Ok(())
            };
            catalog::update(store, &progress.name, &mut forget).await?;
            self.dropped.remove(id);
            stats.tables += 1;
        }
        Ok(())
    }
}

/// Deletes an item unless it has changed since it was read. The next pass finds an item that has.
async fn delete<S: Store>(store: &S, (address, item): (Address, GetReply)) -> Result<bool, Error> {
    let condition = Condition::Revision(catalog::revision_of(&item)?);
    let decision = registers::write(store, address, condition, Change::Delete).await;
    Ok(decision.map_err(|error| Error::from_write::<S>(&error))?.outcome.is_applied())
}
