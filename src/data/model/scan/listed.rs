//! Pages of tables in hash order, whose keys must be listed before they can be read.

use std::slice;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::replica::{Listing, ListingStep, RANGE_ROWS_MAX};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{ScanReply, ScanRequest};

use super::merge::{CONCURRENCY_MAX, PageReader, Source};
use super::{Position, ScanError};
use crate::item_store::ScanStore;

/// Sends the requests of [`Listing::with_read_ahead`] concurrently, and returns the pages for [`Listing::add_pages`].
///
/// # Errors
/// Fails only if the first request fails. The listing repeats any other when it reaches that partition.
pub async fn fetch_pages<E, F: Future<Output = Result<ScanReply, E>>>(
    requests: Vec<ScanRequest>,
    scan: impl FnMut(ScanRequest) -> F,
) -> Result<Vec<(PartitionId, ScanReply)>, E> {
    let partitions: Vec<PartitionId> = requests.iter().map(|request| request.partition).collect();
    let replies = join_all(requests.into_iter().map(scan)).await;
    let mut pages = Vec::new();
    for (partition, reply) in partitions.into_iter().zip(replies) {
        match reply {
            Ok(page) => pages.push((partition, page)),
            Err(error) if pages.is_empty() => return Err(error),
            Err(_) => {}
        }
    }
    Ok(pages)
}

/// Returns the number of rows that the owners may have read for `page`. One that omits many ends with a tombstone.
fn work_of(page: &ScanReply) -> usize {
    if page.more && page.items.last().is_some_and(|last| !last.live) { RANGE_ROWS_MAX } else { page.items.len() }
}

impl<S: ScanStore<Error: From<ScanError>>> PageReader<'_, S> {
    /// Reads the page from a table in hash order. Returns whether it is the last.
    pub(super) async fn read_listed(&mut self) -> Result<bool, S::Error> {
        let scan = self.scan;
        let mut listing = Listing::with_prefix(self.store.scan_order()?, &scan.table, Bytes::new(), None);
        let mut keys = Vec::new();
        // The size of the first items of `keys`. Keys beyond the end of the page would be read again for the next one.
        let mut listed_bytes = 0;
        let mut listed_until = None;
        if let Some(cursor) = &scan.after {
            let last = cursor.last();
            listing.skip_key(last);
            if cursor.versions_returned().is_some() && scan.contains(last.key()) {
                keys.push(self.key_source(last.clone()));
            }
        }
        loop {
            let step = listing.take_next();
            if let ListingStep::Item(entry) = &step {
                let address = &entry.address;
                let is_wanted = scan.contains(address.key());
                // In a `.cas` table, a delete that all listed owners have may still never be chosen.
                if is_wanted && !entry.live && !scan.table.is_linearizable() {
                    listed_until = Some(Position::after_item(address));
                    continue;
                }
                listing.skip_key(address);
                listed_until = Some(Position::after_key(address.key()));
                if is_wanted {
                    keys.push(self.key_source(address.clone()));
                    listed_bytes += entry.bytes as usize;
                }
            }
            let is_due = keys.len() >= self.page.room().min(CONCURRENCY_MAX) || self.page.is_filled_by(listed_bytes);
            if is_due || step == ListingStep::End || matches!(step, ListingStep::Fetch(_)) && self.is_exhausted() {
                listed_bytes = 0;
                if !self.read_keys(std::mem::take(&mut keys)).await? {
                    return Ok(false);
                }
                self.page.position = listed_until.take().or(self.page.position.take());
                if step == ListingStep::End {
                    return Ok(true);
                }
                if self.page.is_full() || self.is_exhausted() && self.page.has_advanced() {
                    return Ok(false);
                }
                if !self.page.has_advanced() && self.is_late() {
                    return Err(ScanError::TimedOut.into());
                }
            }
            if let ListingStep::Fetch(request) = step {
                let store = self.store;
                if let Some((search, filter)) = listing.due_search() {
                    filter.set_empty(store.empty_partitions(search).await);
                    continue;
                }
                let pages = fetch_pages(listing.with_read_ahead(request), |request| store.scan(request)).await?;
                // Empty partitions are free, because no cursor could mark the progress through them.
                self.work_left = self.work_left.saturating_sub(pages.iter().map(|(_, page)| work_of(page)).sum());
                listing.add_pages(pages);
            }
        }
    }

    /// Passes the items of `keys` to the page. Returns whether it has passed all of them.
    async fn read_keys(&mut self, mut keys: Vec<Source>) -> Result<bool, S::Error> {
        self.fill(&mut keys).await?;
        for source in &mut keys {
            if !self.merge(slice::from_mut(source)).await? {
                return Ok(false);
            }
            self.page.position = Some(Position::after_key(source.key()));
        }
        Ok(true)
    }
}
