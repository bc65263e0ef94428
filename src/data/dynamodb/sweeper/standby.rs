//! The takeover of tables whose first owner is alive but makes no progress.
//!
//! That owner may be unable to reach a majority, or its disk may be too full to store a change of the catalog. Neither
//! shows in its liveness. The second owner therefore compares each table's progress with that at its previous round.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::register::Revision;
use quorate_protocol::types::PartitionId;

use super::backfill::unfilled_indexes;
use super::state;
use super::sweep::is_swept;
use crate::tables::catalog::{self, Copies};
use crate::tables::{TableId, TableName, TableStatus};
use crate::{Error, Store};

/// The time between two rounds. A working sweeper saves its state several times within it.
pub(super) const ROUND_PAUSE: Duration = Duration::from_secs(300);
/// The time for which a partition is taken over. The second owner's own progress hides whether that is still necessary.
pub(super) const TAKEOVER_TIME: Duration = Duration::from_secs(3_600);

/// The pending work on one name. Each part is `None` if there is no such work, and changes as the work goes on.
#[derive(Debug)]
struct PendingWork {
    /// The oldest dropped ID. A purge saves nothing, so a long one gets a second sweeper too.
    purge: Option<TableId>,
    /// The table that needs a backfill or sweeps, with the revision of its saved state if it has one.
    passes: Option<(TableId, Option<Revision>)>,
}

impl PendingWork {
    async fn read<S: Store>(store: &S, name: &TableName) -> Result<Self, Error> {
        let entry = catalog::read(store, name).await?;
        let active = entry.table.filter(|table| table.status == TableStatus::Active);
        let passes = match active.filter(|table| is_swept(table) || !unfilled_indexes(table).is_empty()) {
            Some(table) => Some((table.id.clone(), state::revision(store, &table).await?)),
            None => None,
        };
        Ok(Self { purge: entry.dropped.into_iter().next(), passes })
    }

    fn is_stalled_since(&self, earlier: &Self) -> bool {
        self.purge.is_some() && self.purge == earlier.purge || self.passes.is_some() && self.passes == earlier.passes
    }
}

/// The pending work that the second owner found in its previous round.
#[derive(Debug, Default)]
pub(super) struct Standby(BTreeMap<TableName, PendingWork>);

impl Standby {
    /// Returns a stalled table of each of `partitions` that has one. It sends one request at a time.
    ///
    /// An unreadable table is skipped, because this node could not sweep it either.
    pub(super) async fn run_round<S: Store>(
        &mut self,
        store: &S,
        partitions: Vec<PartitionId>,
    ) -> BTreeMap<PartitionId, TableName> {
        let earlier = std::mem::take(&mut self.0);
        let mut stalled = BTreeMap::new();
        for partition in partitions {
            let names = catalog::list_partition(store, partition, Copies::Local).await.unwrap_or_default();
            for name in names.into_keys() {
                let Ok(work) = PendingWork::read(store, &name).await else { continue };
                if earlier.get(&name).is_some_and(|earlier| work.is_stalled_since(earlier)) {
                    stalled.insert(partition, name.clone());
                }
                self.0.insert(name, work);
            }
        }
        stalled
    }
}
