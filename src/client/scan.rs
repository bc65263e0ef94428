//! Scans, which list item addresses one partition at a time, from enough owners to include every acknowledged item.
//!
//! Keys are in hash order, and the items of a key in sort-key order. The order is the same in every scan of a cluster,
//! regardless of which nodes respond. A scan of all tables lists each partition table by table, and omits the
//! audit table.
//!
//! # Limitations
//!
//! A scan is not a snapshot and may or may not include concurrent writes. Deleted items are listed until they are
//! purged; use a get to check. Items written with a W below the cluster's, or to fallbacks, may be missed until their
//! owners have caught up.

use std::sync::Arc;

use quorate_model::item_store::ScanStore as _;
use quorate_model::scan::fetch_pages;
use quorate_protocol::replica::{Listing, ListingStep, ScanEntry};
use quorate_protocol::types::Address;

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::shared::ClientInner;

/// A cursor over the addresses (table, key and sort key) of stored items. Call [`next`](Scan::next) until it returns
/// `None`.
pub struct Scan {
    store: ClientItemStore,
    listing: Listing,
}

impl Scan {
    pub(crate) fn new(shared: &Arc<ClientInner>, listing: Listing) -> Self {
        Self::of_store(ClientItemStore::new(shared, shared.timeouts.request), listing)
    }

    pub(crate) const fn of_store(store: ClientItemStore, listing: Listing) -> Self {
        Self { store, listing }
    }

    /// Returns the number of partitions that have not been fully listed, for progress reporting.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.listing.partitions_left()
    }

    /// Skips the next `count` partitions, for example to resume a scan or to split it among workers.
    #[must_use]
    pub fn skip_partitions(mut self, count: usize) -> Self {
        (0..count.min(self.partitions_left())).for_each(|_| self.listing.skip_partition());
        self
    }

    /// Skips the remaining items that have the same key as `last`.
    pub(crate) fn skip_key(&mut self, last: &Address) {
        self.listing.skip_key(last);
    }

    /// Returns the address of the next item in the table scan, or `None` at the end. The call can be retried after an
    /// error.
    pub async fn next(&mut self) -> Result<Option<Address>, ClientError> {
        Ok(self.next_entry().await?.map(|entry| entry.address))
    }

    /// Like [`next`](Self::next), but also returns the hash and size of the item's record and whether it has a value.
    pub async fn next_entry(&mut self) -> Result<Option<ScanEntry>, ClientError> {
        loop {
            let request = match self.listing.take_next() {
                ListingStep::Item(entry) => return Ok(Some(entry)),
                ListingStep::End => return Ok(None),
                ListingStep::Fetch(request) => request,
            };
            let store = &self.store;
            if let Some((search, filter)) = self.listing.due_search() {
                filter.set_empty(store.empty_partitions(search).await);
                continue;
            }
            let pages =
                fetch_pages(self.listing.with_read_ahead(request), |request| store.scan_with_tombstones(request))
                    .await?;
            self.listing.add_pages(pages);
        }
    }
}
