//! Listing addresses: partition by partition, each by enough owners that no acknowledged item is missed.
//!
//! Keys come in the order of their hash, and within one key in sort-key order. The order is the same in every scan of
//! one cluster, whoever answers.
//!
//! *Caveats.* A scan is no snapshot: what is written meanwhile may be seen or not. Deleted items are listed until they
//! are purged; a get tells. Items that were written with a smaller W than the cluster's, or to fallbacks, are found as
//! far as their owners have caught up.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::replica::{Listing, ListingStep};
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::{Kind, ScanReply};

use crate::error::ClientError;
use crate::retry::{RequestSpec, RetryingRequest};
use crate::shared::ClientInner;

/// A scan in progress. Ask for [`next`](Scan::next) until it is `None`.
pub struct Scan {
    shared: Arc<ClientInner>,
    listing: Listing,
}

impl Scan {
    pub(crate) fn new(shared: Arc<ClientInner>, table: Option<&TableName>) -> Self {
        let listing = Listing::new(shared.map().ring(), table);
        Self { shared, listing }
    }

    /// Partitions that are not listed to their end, for a progress display.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.listing.partitions_left()
    }

    /// Leaves out so many partitions, in the order in which they would be listed: what is behind a known place, or a
    /// share of the work.
    #[must_use]
    pub fn skip_partitions(mut self, count: usize) -> Self {
        (0..count.min(self.partitions_left())).for_each(|_| self.listing.skip_partition());
        self
    }

    /// Goes on behind all items of a key.
    pub(crate) fn skip_key(&mut self, last: &Address) {
        self.listing.skip_key(last);
    }

    /// The next address, or `None` when all were listed. After an error the same call may be tried again.
    pub async fn next(&mut self) -> Result<Option<Address>, ClientError> {
        loop {
            let request = match self.listing.take_next() {
                ListingStep::Item(address) => return Ok(Some(address)),
                ListingStep::End => return Ok(None),
                ListingStep::Fetch(request) => request,
            };
            let retrying = RetryingRequest::for_partition(
                &self.shared,
                request.partition,
                Kind::Scan.into(),
                self.shared.timeouts.request,
            );
            let decode = |body: Bytes| Ok(ScanReply::decode_for(&request, body)?);
            self.listing
                .add_page(retrying.run(RequestSpec { body: &request, reply_kind: Kind::ScanReply, decode }).await?);
        }
    }
}
