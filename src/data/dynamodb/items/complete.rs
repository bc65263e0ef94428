//! The work that follows the compare-and-set of a batch: its event, and what a newer definition asks for.
//!
//! The writes have taken effect, so nothing here can fail them. A client that got an error would apply them again.
//! Failed steps are repeated until the requests must be answered. An event that is still unpublished then stays in its
//! envelope, where the next writer, a reader or the sweeper finds it.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use quorate_protocol::types::{Address, Instant, backoff};

use super::settle::{Purpose, StoredItem};
use crate::envelope::{Cause, Content};
use crate::tables::LeasedTable;
use crate::{Error, ErrorKind, InjectedBug, Store};

/// The least time for the work, even after the deadline. Requests are dropped only two seconds after that.
const TIME_MIN: Duration = Duration::from_secs(1);
/// The time for which the work goes on after the answer, if no envelope shows that it is needed.
const BACKGROUND_TIME: Duration = Duration::from_secs(60);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// An item that a batch has written.
pub(super) struct WrittenItem<S> {
    /// The lease under which it was written.
    pub(super) table: LeasedTable<S>,
    pub(super) address: Address,
    pub(super) item: StoredItem,
    /// The content before the batch.
    pub(super) old: Content,
    pub(super) cause: Cause,
}

/// Returns whether a change of the table may have been answered during a write under this lease.
pub(super) fn is_outdated<S: Store>(table: &LeasedTable<S>) -> bool {
    table.has_ended(table.store.instant()) && !table.has_bug(InjectedBug::NoCheckAfterWrite)
}

impl<S: Store> WrittenItem<S> {
    /// Settles the item, and returns by `deadline` even if that is impossible.
    pub(super) async fn complete(self, deadline: Instant) {
        let store = self.table.node_store.clone();
        let is_outdated = is_outdated(&self.table);
        if self.settle_until(deadline.max(store.instant().after(TIME_MIN))).await {
            return;
        }
        self.table.database.stats.unsettled_writes.add(1);
        if is_outdated {
            let deadline = store.instant().after(BACKGROUND_TIME);
            store.spawn(async move {
                self.settle_until(deadline).await;
            });
        }
    }

    /// Returns whether the item was settled by `deadline`.
    async fn settle_until(&self, deadline: Instant) -> bool {
        let store = &self.table.node_store;
        let tries = pin!(async {
            let mut failures = 0;
            loop {
                match self.settle(deadline).await.map_err(|error| error.kind) {
                    // If the table is gone, the write precedes its deletion. It began under a lease, and was readable.
                    Ok(()) | Err(ErrorKind::ResourceNotFound) => return true,
                    Err(ErrorKind::InsufficientStorage) => return false,
                    Err(_) => store.sleep(backoff(RETRY_DELAY_MIN, failures, RETRY_DELAY_MAX)).await,
                }
                failures += 1;
            }
        });
        let timeout = pin!(store.sleep_until(deadline));
        matches!(select(tries, timeout).await, Either::Left((true, _)))
    }

    async fn settle(&self, deadline: Instant) -> Result<(), Error> {
        let address = &self.address;
        let written_under = self.table.definition();
        // The write has taken effect, so the rest must not depend on a quota.
        let mut table = self.table.for_node();
        table.renew(0).await?;
        if !self.item.envelope.is_transient() && table.definition().version == written_under.version {
            return Ok(());
        }
        let stream = table.definition().open_stream().map(|stream| stream.id.as_u128());
        let is_new = stream.is_some() && stream != written_under.open_stream().map(|stream| stream.id.as_u128());
        let item = match is_new && self.old.image != self.item.envelope.content.image {
            true => self.add_late_event(&table).await?,
            false => self.item.clone(),
        };
        match table.settle(address, item, Purpose::Clean).await {
            // An intent is stored only on an item whose event is published, but maybe under the same old definition.
            Err(error) if error.kind == ErrorKind::TransactionConflict => {
                if table.definition().version != written_under.version {
                    let current = table.get(address).await?;
                    table.settle_by(address, current, deadline).await?;
                }
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Adds the event for a stream that was enabled during the write, and returns the item after that.
    ///
    /// A consumer may have scanned the table before the write arrived. If the item has been written again, the change
    /// counts as preceding the stream instead, and the item's first record has its result as the old image.
    async fn add_late_event(&self, table: &LeasedTable<S>) -> Result<StoredItem, Error> {
        let written = &self.item.envelope;
        let mut revision = self.item.revision;
        loop {
            let event = table.event_for(&self.address, &self.old, self.cause).await?;
            let late = table.envelope(written.content.clone(), event, &written.receipts);
            let current = table.replace(&self.address, revision, late).await?.into_item();
            let is_fenced = !written.is_empty() && current.envelope == *written;
            if current.revision != revision && !is_fenced {
                return Ok(current);
            }
            revision = current.revision;
        }
    }
}
