//! The waits of writers for the transactions that hold their items.
//!
//! The writers of one node share one `Wait` request for each item, which an owner answers when the item changes. They
//! then all try again. The request also ends after [`ITEM_WAIT_MAX`], because the item of a crashed node's transaction
//! changes only when a writer finds its record overdue.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use parking_lot::Mutex;
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::{ITEM_WAIT_MAX, WaitRequest};
use tokio::sync::oneshot;

use crate::tables::LeasedTable;
use crate::{Error, Store};

/// The pause instead of a request that has failed: about the time of a commit.
const RETRY_DELAY: Duration = Duration::from_millis(16);

/// The writers of one node that wait, by their items.
#[derive(Debug, Default)]
pub(crate) struct ItemWaits(Mutex<BTreeMap<Address, Vec<oneshot::Sender<()>>>>);

impl<S: Store> LeasedTable<S> {
    /// If `result` says that a transaction holds the item, waits until that may have ended, and returns `true`.
    ///
    /// Returns `false` for any other result, and once `deadline` has come. Writers with an earlier `started` go first.
    pub(crate) async fn wait_if_held<T>(
        &self,
        address: &Address,
        result: &Result<T, Error>,
        started: Instant,
        deadline: Instant,
    ) -> bool {
        let Some(revision) = result.as_ref().err().and_then(|error| error.held_at) else { return false };
        let now = self.store.instant();
        if now >= deadline {
            return false;
        }
        let waited_ms = u32::try_from(now.since(started).as_millis()).unwrap_or(u32::MAX);
        let changed = self.join_wait(WaitRequest { address: address.clone(), revision, waited_ms });
        select(changed, Box::pin(self.store.sleep_until(deadline))).await;
        self.store.instant() < deadline
    }

    /// Returns a channel that closes when the wait for the item ends. Sends `request` unless one is in flight.
    fn join_wait(&self, request: WaitRequest) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut waits = self.database.item_waits.0.lock();
        let waiters = waits.entry(request.address.clone()).or_default();
        waiters.push(sender);
        let is_first = waiters.len() == 1;
        drop(waits);
        if is_first {
            let table = self.for_node();
            self.store.spawn(async move {
                let store = &table.store;
                let wait = async {
                    if !store.wait_for_change(&request).await {
                        store.sleep(RETRY_DELAY).await;
                    }
                };
                // The owner may be frozen.
                select(pin!(wait), pin!(store.sleep(2 * ITEM_WAIT_MAX))).await;
                table.database.item_waits.0.lock().remove(&request.address);
            });
        }
        receiver
    }
}
