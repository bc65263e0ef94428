//! The pass that gives every item its entries in new indexes.
//!
//! The pass begins once no write under a definition without these indexes can be proposed any longer. A later write has
//! therefore added its own entries, and the item of any other write that takes effect is listed by the pass.

use std::time::Duration;

use quorate_protocol::types::{Address, Instant};
use serde::{Deserialize, Serialize};

use super::page::{Cursor, ItemPage, visit};
use super::schedule::Slice;
use super::state::{BackfillProgress, StateAccess};
use super::worker::Context;
use crate::envelope::Pending;
use crate::indexes::{self, IndexStatus};
use crate::items::StoredItem;
use crate::tables::catalog::{self, CatalogEntry};
use crate::tables::{LEASE_WAIT, LeasedTable, TableDefinition, TableId};
use crate::{Error, InjectedBug, Store};

/// The time for which a slice waits for a transaction. One of a crashed node takes longer, and fails the slice.
const TRANSACTION_WAIT: Duration = Duration::from_millis(250);
/// The interval at which the progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// A backfill that has waited out the older writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct BackfillPass {
    /// The indexes that the pass fills. One that is added later needs a pass of its own.
    indexes: Vec<TableId>,
    cursor: Cursor,
    items: u64,
}

impl BackfillPass {
    pub(super) fn fills_any(&self, indexes: &[TableId]) -> bool {
        self.indexes.iter().any(|id| indexes.contains(id))
    }

    pub(super) fn progress(&self) -> BackfillProgress {
        BackfillProgress { items: self.items, percent: self.cursor.percent.min(100) }
    }
}

/// Returns the IDs of the indexes that await their backfill.
pub(super) fn unfilled_indexes(table: &TableDefinition) -> Vec<TableId> {
    table.indexes.iter().filter(|index| index.status == IndexStatus::Creating).map(|index| index.id.clone()).collect()
}

/// The job that backfills the indexes of one table.
#[derive(Debug, Default)]
pub(super) struct Backfill {
    state: StateAccess,
    pass: Option<BackfillPass>,
    /// The indexes that await the next pass, and the time at which this node first saw them all.
    waiting: (Vec<TableId>, Instant),
}

impl Backfill {
    /// Returns the time until a pass for the `unfilled` indexes may begin.
    fn remaining_wait<S: Store>(&mut self, cx: &Context<S>, unfilled: &[TableId]) -> Duration {
        let now = cx.store.instant();
        let (known, since) = &mut self.waiting;
        if !unfilled.iter().all(|id| known.contains(id)) {
            *known = unfilled.to_vec();
            *since = now;
        }
        since.after(cx.write_wait()).since(now)
    }

    /// Fills the indexes for the next page. After an error, the next slice repeats that page.
    pub(super) async fn run<S: Store>(&mut self, cx: &Context<S>, mut table: LeasedTable<S>) -> Result<Slice, Error> {
        let unfilled = unfilled_indexes(table.definition());
        if unfilled.is_empty() {
            return Ok(Slice::LAST);
        }
        if let Some(saved) = self.state.load_once(&table).await? {
            self.pass = saved.backfill;
        }
        self.pass.take_if(|pass| !pass.fills_any(&unfilled));
        if self.pass.is_none()
            && !table.definition().is_fresh_from_restore()
            && !table.has_bug(InjectedBug::NoWaitForLeases)
        {
            let wait = self.remaining_wait(cx, &unfilled);
            // A long wait would keep a worker from the other tables.
            if wait > LEASE_WAIT {
                return Ok(Slice::after(wait));
            }
            cx.store.sleep(wait).await;
        }
        let pass =
            self.pass.get_or_insert_with(|| BackfillPass { indexes: unfilled, cursor: Cursor::default(), items: 0 });
        let page = ItemPage::read(&cx.store, &table.definition().id, &pass.cursor).await?;
        table.renew(0).await?;
        let mut visits = visit(&table, page.items, fill_item).await;
        visits.failures.extend(page.unreadable);
        if let Some(error) = visits.failures.pop() {
            return Err(error);
        }
        let items = visits.results.len() as u64;
        let mut slice = Slice { warning: visits.undecodable.pop(), ..Slice::after(Duration::ZERO) };
        if let Some(next) = page.next {
            pass.cursor = next;
            pass.items = pass.items.saturating_add(items);
            if self.state.is_older(cx.scale(SAVE_INTERVAL), cx.store.instant()) {
                slice.note(self.state.save(&mut table, &|state| state.backfill = Some(pass.clone())).await);
            }
        } else {
            let mut activate = |entry: &mut CatalogEntry| {
                let indexes = entry.table.iter_mut().flat_map(|table| &mut table.indexes);
                indexes
                    .filter(|index| pass.indexes.contains(&index.id))
                    .for_each(|index| index.status = IndexStatus::Active);
                Ok(())
            };
            catalog::update(&cx.store, &table.definition().name, &mut activate).await?;
            self.pass = None;
            slice.is_pass_complete = true;
            // The changed catalog item starts the job again if another index has been added.
            slice.pause = None;
        }
        cx.database.stats.backfilled_items.add(items);
        Ok(slice)
    }
}

async fn fill_item<S: Store>(mut table: LeasedTable<S>, address: Address, item: StoredItem) -> Result<(), Error> {
    // An intent that was written under the new definition has all entries for either outcome. Waiting for it is
    // needless, and would never end on an item that one transaction after another holds.
    let is_complete = |content| indexes::is_complete(table.definition(), content);
    if let Some(Pending::Intent(intent)) = &item.envelope.pending
        && intent.change.iter().chain([&item.envelope.content]).all(is_complete)
    {
        return Ok(());
    }
    let deadline = table.store.instant().after(TRANSACTION_WAIT);
    table.settle_by(&address, item, deadline).await.map(drop)
}
