//! The removal of the items of deleted tables, indexes and streams.
//!
//! A deletion only moves the ID of the internal table to the dropped IDs of its catalog entry. A [`Purge`] then walks
//! that table and deletes each item, until a pass that began at least [`LAST_PASS_DELAY`] after the drop finds nothing.
//! The delays count on the monotonic clock from when this node first saw the ID, so no wall clock can shorten them.
//!
//! An ID never returns to use, so several purges of one table only waste work.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_protocol::access::Overhead;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::GetReply;

use super::page::{Cursor, ItemPage};
use super::schedule::Slice;
use super::state;
use super::worker::Context;
use crate::tables::catalog::{self, CatalogEntry};
use crate::tables::{TableId, TableName};
use crate::{Error, Store, store};

/// The time from a drop to its first pass. It exceeds the time limit of a request, so that a read that began before the
/// drop does not find the table half empty.
pub(super) const FIRST_PASS_DELAY: Duration = Duration::from_secs(12);
/// The time after a drop by which no write to the table is in flight any more.
const LAST_PASS_DELAY: Duration = Duration::from_secs(60);
/// The least time between two passes.
const PASS_PAUSE: Duration = Duration::from_secs(5);

/// The job that purges one dropped ID.
#[derive(Debug)]
pub(super) struct Purge {
    first_seen: Instant,
    cursor: Cursor,
    /// Whether the current pass began late enough to be the last, and has found nothing so far.
    may_be_last: bool,
}

impl Purge {
    pub(super) fn new(first_seen: Instant) -> Self {
        Self { first_seen, cursor: Cursor::default(), may_be_last: false }
    }

    /// Deletes the next page, and removes `id` from the catalog after the last pass.
    pub(super) async fn run<S: Store>(
        &mut self,
        cx: &Context<S>,
        name: &TableName,
        id: &TableId,
    ) -> Result<Slice, Error> {
        let store = &cx.store;
        let began = store.instant();
        let last_pass_at = self.first_seen.after(cx.scale(LAST_PASS_DELAY));
        if self.cursor == Cursor::default() {
            self.may_be_last = began >= last_pass_at;
        }
        let mut page = ItemPage::read(store, id, &self.cursor).await?;
        self.may_be_last &= page.items.is_empty() && page.unreadable.is_empty();
        let mut slice = Slice { warning: page.unreadable.pop(), ..Slice::after(Duration::ZERO) };
        if let Some(quota) = cx.database.storage_quota(name) {
            let bytes = page.items.iter().map(|(address, _)| Overhead::record_bytes(address) as u64).sum();
            quota.add_overhead(Overhead::Tombstones, bytes);
        }
        let deletes: Vec<_> = page.items.into_iter().map(|item| delete(store, item)).collect();
        for result in join_all(deletes).await {
            cx.stats().purged_items += u64::from(slice.note(result) == Some(true));
        }
        if let Some(next) = page.next {
            self.cursor = next;
            // The purge works half of the time, so it slows down when the cluster is busy.
            store.sleep(store.instant().since(began)).await;
        } else if self.may_be_last {
            state::delete(store, name, id).await?;
            let mut forget = |entry: &mut CatalogEntry| {
                entry.dropped.retain(|dropped| dropped != id);
                Ok(())
            };
            catalog::update(store, name, &mut forget).await?;
            return Ok(Slice { is_pass_complete: true, ..Slice::LAST });
        } else {
            self.cursor = Cursor::default();
            slice.pause = Some(last_pass_at.since(store.instant()).max(cx.scale(PASS_PAUSE)));
        }
        Ok(slice)
    }
}

/// Deletes an item unless it has changed since it was read. The next pass finds an item that has.
async fn delete<S: Store>(store: &S, (address, item): (Address, GetReply)) -> Result<bool, Error> {
    store::write(store, &address, Condition::Revision(catalog::revision_of(&item)?), Change::Delete).await
}
