//! The takeover of tables whose first owner is alive but makes no progress.
//!
//! That owner may be unable to reach a majority, or its disk may be too full to store a change of the catalog. Neither
//! shows in its liveness. The second owner therefore compares each table's progress with that at its previous round.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::register::Revision;
use quorate_protocol::types::PartitionId;

use super::backfill::unfilled_indexes;
use super::state::{self, BackfillProgress};
use super::sweep::is_swept;
use crate::tables::catalog::{self, Copies};
use crate::tables::{TableId, TableName, TableStatus};
use crate::{Error, Store};

/// The time between two turns, of which the second owner takes every third. A working sweeper saves its state several
/// times in those five minutes.
pub(super) const TURN_PAUSE: Duration = Duration::from_secs(100);

/// The pending work on one name. Each part is `None` if there is no such work, and changes as the work goes on.
#[derive(Debug)]
struct PendingWork {
    /// The oldest dropped ID. A purge saves nothing, so a long one gets a second sweeper too.
    purge: Option<TableId>,
    /// The table that needs sweeps, with the revision of its saved state if it has one.
    sweep: Option<(TableId, Option<Revision>)>,
    /// The indexes that await their backfill, with its saved progress. A sweep changes the revision without them.
    backfill: Option<(Vec<TableId>, Option<BackfillProgress>)>,
}

impl PendingWork {
    async fn read<S: Store>(store: &S, name: &TableName) -> Result<Self, Error> {
        let entry = catalog::read(store, name).await?;
        let mut work = Self { purge: entry.dropped.into_iter().next(), sweep: None, backfill: None };
        let Some(table) = entry.table.filter(|table| table.status == TableStatus::Active) else { return Ok(work) };
        if is_swept(&table) {
            work.sweep = Some((table.id.clone(), state::revision(store, &table).await?));
        }
        let indexes = unfilled_indexes(&table);
        if !indexes.is_empty() {
            work.backfill = Some((indexes, state::read_status(store, &table).await?.backfill));
        }
        Ok(work)
    }

    fn is_stalled_since(&self, earlier: &Self) -> bool {
        self.purge.is_some() && self.purge == earlier.purge
            || self.sweep.is_some() && self.sweep == earlier.sweep
            || self.backfill.is_some() && self.backfill == earlier.backfill
    }
}

/// The job that watches one partition, with the pending work that it found in its previous round.
#[derive(Debug, Default)]
pub(super) struct Standby(BTreeMap<TableName, PendingWork>);

impl Standby {
    /// Returns a stalled table of `partition`, if it has one. It sends one request at a time.
    ///
    /// An unreadable table is skipped, because this node could not sweep it either.
    pub(super) async fn run_round<S: Store>(&mut self, store: &S, partition: PartitionId) -> Option<TableName> {
        let earlier = std::mem::take(&mut self.0);
        let mut stalled = None;
        for name in catalog::list_partition(store, partition, Copies::Local).await.unwrap_or_default().into_keys() {
            let Ok(work) = PendingWork::read(store, &name).await else { continue };
            if earlier.get(&name).is_some_and(|earlier| work.is_stalled_since(earlier)) {
                stalled = Some(name.clone());
            }
            self.0.insert(name, work);
        }
        stalled
    }
}
