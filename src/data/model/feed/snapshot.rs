//! The scan with which a watch lists the items that exist.
//!
//! The scan starts after the logs have their positions, and runs while they are read. Its items go through the same
//! reads as their entries do, so no state of the scan follows a newer one from a log.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{Listing, ListingStep};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::wire::{LoggedState, ScanReply, ScanRequest};

use super::WatchCursorError;
use super::cursor::SnapshotCursor;
use super::items::{Entry, PendingItems};
use super::progress::{Failures, PageId, Progress};
use super::reader::Scope;

/// The size of the open entries at which the scan pauses. Changes queue behind them, so it is small.
const OPEN_BYTES_MAX: usize = 32 * 1024;

/// The state of a snapshot.
#[derive(Debug)]
pub(super) struct Snapshot {
    listing: Listing,
    progress: Progress<SnapshotCursor>,
    entries: u64,
    /// The size of the pages that the listing held after the last reply.
    page_bytes: usize,
    /// The earliest time of the next request, or `None` while one is in flight.
    scan_at: Option<Instant>,
    failures: Failures,
}

impl Snapshot {
    pub(super) fn new(scope: &Scope, cursor: SnapshotCursor) -> Result<Self, WatchCursorError> {
        let after = match &cursor {
            SnapshotCursor::After { key, sort } => {
                let address = scope.address(Bytes::copy_from_slice(key), Bytes::copy_from_slice(sort));
                Some(address.ok_or(WatchCursorError::Malformed)?)
            }
            SnapshotCursor::Beginning | SnapshotCursor::Finished => None,
        };
        Ok(Self {
            listing: Listing::with_prefix(scope.order, &scope.table, scope.prefix.clone(), after.as_ref()),
            progress: Progress::new(cursor),
            entries: 0,
            page_bytes: 0,
            scan_at: Some(Instant::default()),
            failures: Failures::default(),
        })
    }

    pub(super) fn cursor(&self) -> &SnapshotCursor {
        self.progress.done()
    }

    pub(super) const fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    /// Returns the time at which the scan continues, unless it has ended or is waiting for a reply.
    pub(super) fn next_scan_at(&self) -> Option<Instant> {
        let is_open = *self.progress.read() != SnapshotCursor::Finished;
        self.scan_at.filter(|_| is_open && self.progress.open_bytes() < OPEN_BYTES_MAX)
    }

    /// Adds listed items to `items`, and returns the requests for the next pages if those are needed.
    pub(super) fn poll(&mut self, now: Instant, items: &mut PendingItems) -> Option<Vec<ScanRequest>> {
        while self.next_scan_at()? <= now {
            self.entries += 1;
            match self.listing.take_next() {
                ListingStep::Item(found) if !found.live && !found.address.table().is_linearizable() => {}
                ListingStep::Item(found) => self.add(now, found.address, items),
                ListingStep::End => self.progress.add_page(self.entries, SnapshotCursor::Finished, 0),
                ListingStep::Fetch(request) => {
                    self.scan_at = None;
                    return Some(self.listing.with_read_ahead(request));
                }
            }
        }
        None
    }

    fn add(&mut self, now: Instant, address: Address, items: &mut PendingItems) {
        let end = SnapshotCursor::After { key: address.key().to_vec(), sort: address.sort().to_vec() };
        let entry = Entry { page: PageId::Snapshot(self.entries), state: LoggedState::Unknown, decided_at: now };
        self.progress.add_page(self.entries, end, items.add(now, address, entry));
    }

    pub(super) fn handle_pages(&mut self, now: Instant, pages: Vec<(PartitionId, ScanReply)>) {
        self.listing.add_pages(pages);
        self.page_bytes = self.listing.buffered_bytes();
        self.scan_at = Some(now);
        self.failures = Failures::default();
    }

    /// Schedules the retry of a failed request. Returns the time for which the scan has been failing.
    pub(super) fn handle_failure(&mut self, now: Instant) -> Duration {
        self.scan_at = Some(self.failures.record(now));
        self.failures.duration(now)
    }

    pub(super) fn finish_entry(&mut self, page: u64, bytes: usize) {
        self.progress.finish_entry(page, bytes);
    }
}
