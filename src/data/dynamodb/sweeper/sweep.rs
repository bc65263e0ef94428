//! The repeated pass over a table that has a TTL or a stream.
//!
//! It settles each item, and deletes it through the write path if it has expired. A pass that has cleared every event
//! lets the table's streams be trimmed, because no envelope then holds an event that is older than the pass.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::registers::UpdateDeadlines;
use quorate_protocol::types::{Address, WallTime};
use serde::{Deserialize, Serialize};

use super::is_expired;
use super::page::{Cursor, ItemPage, PassPace, visit};
use super::schedule::Slice;
use super::state::{SavedState, StateAccess};
use super::worker::Context;
use crate::envelope::{Event, Pending};
use crate::items::{Action, ItemWrite, Purpose, ReturnOptions, StoredItem, deadlines};
use crate::streams::{self, PassStart};
use crate::tables::{LeasedTable, TableDefinition};
use crate::{Error, ErrorKind, Store};

/// The least time between two passes.
const PASS_PAUSE: Duration = Duration::from_secs(1);
/// The time between two passes that only look for abandoned events, of which readers and writers find most first.
const STREAM_PASS_PAUSE: Duration = Duration::from_secs(30);
/// The least number of passes within the retention of a stream, whose trimming depends on them.
const PASSES_PER_RETENTION: u32 = 100;
/// The interval at which the cursor is saved. A small table has many passes in that time.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The number of tries of a page after which the pass leaves its failing items behind.
const TRIES_MAX: u32 = 3;
/// The time for which an expiry waits for its turn. The next pass finds the item again.
const EXPIRY_WAIT: Duration = Duration::from_secs(1);
/// The number of items that a pass may read outside the budget for each one that it deletes. The share of expired items
/// in a table therefore does not stay above one in this many.
const READS_PER_DELETION: usize = 8;

/// Returns whether a table needs repeated passes.
pub(super) fn is_swept(table: &TableDefinition) -> bool {
    table.ttl_attribute.is_some() || streams::needs_passes(table)
}

/// Returns the time from the end of a pass to the start of the next.
fn pause_after_pass<S: Store>(table: &LeasedTable<S>) -> Duration {
    if table.definition().ttl_attribute.is_some() || streams::awaits_seal(table.definition()) {
        return PASS_PAUSE;
    }
    (table.database.stream_limits().retention / PASSES_PER_RETENTION).clamp(PASS_PAUSE, STREAM_PASS_PAUSE)
}

/// A pass that has begun.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct SweepPass {
    /// The state of the streams before the first item was listed. It is dropped if an event cannot be cleared.
    streams: Option<PassStart>,
    /// Whether the pass has left a failing item behind.
    is_partial: bool,
    cursor: Cursor,
    /// The time of the first slice.
    began_at: Option<WallTime>,
}

/// The job that sweeps one table.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    state: StateAccess,
    pass: Option<SweepPass>,
    pace: PassPace,
    /// The number of tries of the current page in which an item failed.
    tries: u32,
    /// The number of reads that the deletions of this pass have paid for, and that it has not used yet.
    credit: usize,
    /// The end of this job's latest complete pass.
    swept_at: Option<WallTime>,
}

impl Sweep {
    /// Sweeps the next page.
    pub(super) async fn run<S: Store>(&mut self, cx: &Context<S>, mut table: LeasedTable<S>) -> Result<Slice, Error> {
        if !is_swept(table.definition()) {
            return Ok(Slice::LAST);
        }
        let began = cx.store.instant();
        let mut slice = Slice::after(Duration::ZERO);
        if let Some(saved) = self.state.load_once(&table).await? {
            self.pass = saved.sweep;
        }
        if self.pass.is_none() && streams::needs_passes(table.definition()) {
            // A failure of the streams does not stop the expiry.
            let streams = slice.note(streams::begin_pass(&table, cx.agreed_time()).await);
            self.pass = Some(SweepPass { is_partial: streams.is_none(), streams, ..SweepPass::default() });
        }
        let pass = self.pass.get_or_insert_default();
        let page = ItemPage::read(&cx.store, &table.definition().id, &pass.cursor).await?;
        table.renew(0).await?;
        slice.reading = cx.store.instant().since(began);

        let now = cx.agreed_time();
        let handler = |table, address, item: StoredItem| async move {
            let has_event = has_event(&item);
            let result = sweep_item(table, address, item, now).await;
            // Only a failure that may leave an event behind counts as one of the visit, and holds up the streams.
            if has_event { result.map(Ok) } else { Ok(result) }
        };
        let mut visits = visit(&table, page.items, handler).await;
        // An unreadable item may hold an event.
        visits.failures.extend(page.unreadable);
        let deleted = visits.results.iter().filter(|result| matches!(result, Ok(true))).count();
        cx.database.stats.expired_items.add(deleted as u64);
        let credit = self.credit.saturating_add(deleted * READS_PER_DELETION).checked_sub(visits.results.len().max(1));
        self.credit = credit.unwrap_or(0);
        let began_at = *pass.began_at.get_or_insert(cx.store.now());
        slice.is_productive = credit.is_some() || streams::is_pass_urgent(&table, began_at);
        slice.warning = slice.warning.or_else(|| visits.undecodable.pop());
        let has_left_event = !visits.failures.is_empty();
        if visits.failures.iter().any(|error| error.kind == ErrorKind::InsufficientStorage) {
            slice.note(streams::drop_unsealed(&cx.database, &cx.store, &table.definition().name).await);
        }
        if let Some(error) = visits.failures.pop().or_else(|| visits.results.into_iter().find_map(Result::err)) {
            self.tries += 1;
            if self.tries < TRIES_MAX {
                return Err(error);
            }
            slice.warning = Some(error);
            pass.streams.take_if(|_| has_left_event);
            pass.is_partial = true;
        }
        self.tries = 0;
        slice.is_productive |= self.pace.advance(page.share, began);

        let mut must_save = self.state.is_older(cx.scale(SAVE_INTERVAL), cx.store.instant());
        if let Some(next) = page.next {
            pass.cursor = next;
        } else {
            slice.is_pass_complete = !pass.is_partial && (now.is_some() || table.definition().ttl_attribute.is_none());
            if let Some(start) = pass.streams.take() {
                slice.is_pass_complete &= slice.note(streams::end_pass(&table, start).await).is_some();
            }
            self.pass = None;
            self.pace = PassPace::default();
            self.credit = 0;
            slice.pause = Some(cx.scale(pause_after_pass(&table)));
            must_save |= slice.is_pass_complete && self.swept_at.replace(cx.store.now()).is_none();
        }
        if must_save {
            let edit = |state: &mut SavedState| {
                state.sweep.clone_from(&self.pass);
                state.swept_at = self.swept_at.or(state.swept_at);
            };
            slice.note(self.state.save(&mut table, &edit).await);
        }
        Ok(slice)
    }
}

const fn has_event(item: &StoredItem) -> bool {
    matches!(item.envelope.pending, Some(Pending::Event(_)))
}

/// Clears the events of the page after `cursor`, for a pass that does nothing else. Returns the next cursor, if any,
/// and the events that stay because the disks are full.
pub(crate) async fn clear_events<S: Store>(
    mut table: LeasedTable<S>,
    cursor: &Cursor,
) -> Result<(Option<Cursor>, Vec<(Address, Event)>), Error> {
    let page = ItemPage::read(&table.store, &table.definition().id, cursor).await?;
    table.renew(0).await?;
    let handler = |table, address: Address, item: StoredItem| async move {
        let Some(Pending::Event(event)) = item.envelope.pending.clone() else { return Ok(None) };
        match sweep_item(table, address.clone(), item, None).await {
            Err(error) if error.kind == ErrorKind::InsufficientStorage => Ok(Some((address, event))),
            result => result.map(|_| None),
        }
    };
    let visits = visit(&table, page.items, handler).await;
    let waiting = visits.results.into_iter().flatten().collect();
    // An unreadable item may hold an event.
    visits.failures.into_iter().chain(page.unreadable).next().map_or(Ok((page.next, waiting)), Err)
}

/// Settles an item, and deletes it if it has expired at `now`. Returns whether it was deleted.
async fn sweep_item<S: Store>(
    mut table: LeasedTable<S>,
    address: Address,
    item: StoredItem,
    now: Option<WallTime>,
) -> Result<bool, Error> {
    let expiry = item.envelope.content.image.as_ref().zip(now);
    // The missing entries of other items must not get into the disk reserve.
    if item.envelope.pending.is_some() || expiry.is_some_and(|(image, now)| is_expired(table.definition(), image, now))
    {
        table = table.freeing_space();
    }
    let result = async {
        let image = table.settle(&address, item, Purpose::Clean).await?.envelope.content.image;
        let Some((image, now)) = image.zip(now).filter(|(image, now)| is_expired(table.definition(), image, *now))
        else {
            return Ok(false);
        };
        let action = Action::Expire { key: table.definition().key_schema.key_of(&image), now };
        drop(image);
        let write = Arc::new(ItemWrite { action, condition: None, options: ReturnOptions::default() });
        let start = table.store.instant();
        let deadlines = UpdateDeadlines { apply: start.after(EXPIRY_WAIT), ..deadlines(start) };
        Box::pin(table.write_item(&address, &write, None, None, deadlines)).await.map(|written| written.is_change)
    };
    match result.await {
        // An envelope with an intent has no event, so the streams need not wait for the transaction.
        Err(Error { kind: ErrorKind::TransactionConflict, .. }) => Ok(false),
        result => result,
    }
}
