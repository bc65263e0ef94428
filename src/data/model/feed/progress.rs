//! The progress of a watch in one source of entries: a feed log or the scan of a snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::types::{Instant, NodeId, backoff};

/// The first and the longest delay before a failed request is repeated.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// A feed log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogId {
    pub(super) node: NodeId,
    pub(super) shard: u16,
}

/// The page from which an entry came. The number is unique within a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageId {
    Log(LogId, u64),
    Snapshot(u64),
}

/// The marks up to which a source has been read, and up to which all of its entries are done.
#[derive(Debug)]
pub(super) struct Progress<M> {
    read: M,
    /// The mark before each page that has open entries, and the size of those entries in bytes.
    open: BTreeMap<u64, (M, usize)>,
    open_bytes: usize,
}

impl<M> Progress<M> {
    pub(super) const fn new(start: M) -> Self {
        Self { read: start, open: BTreeMap::new(), open_bytes: 0 }
    }

    /// Returns the end of the last page.
    pub(super) const fn read(&self) -> &M {
        &self.read
    }

    /// Returns the mark before the first entry that is not done.
    pub(super) fn done(&self) -> &M {
        self.open.values().next().map_or(&self.read, |(start, _)| start)
    }

    pub(super) const fn open_bytes(&self) -> usize {
        self.open_bytes
    }

    /// Adds a page that ends at `end` and has open entries of `bytes`. Its number must exceed the earlier ones.
    pub(super) fn add_page(&mut self, page: u64, end: M, bytes: usize) {
        let start = std::mem::replace(&mut self.read, end);
        if bytes > 0 {
            self.open.insert(page, (start, bytes));
            self.open_bytes += bytes;
        }
    }

    /// Records that an entry is done. Ignores a page from before the source was lost.
    pub(super) fn finish_entry(&mut self, page: u64, bytes: usize) {
        let Some((_, open)) = self.open.get_mut(&page) else { return };
        *open -= bytes;
        self.open_bytes -= bytes;
        if *open == 0 {
            self.open.remove(&page);
        }
    }
}

/// The consecutive failures of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Failures {
    count: u32,
    since: Option<Instant>,
}

impl Failures {
    /// Records a failure, and returns the time of the next attempt.
    pub(super) fn record(&mut self, now: Instant) -> Instant {
        let delay = backoff(RETRY_DELAY.0, self.count, RETRY_DELAY.1);
        self.count = self.count.saturating_add(1);
        self.since.get_or_insert(now);
        now.after(delay)
    }

    /// Returns the time for which the request has been failing.
    pub(super) fn duration(self, now: Instant) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.since(since))
    }

    pub(super) const fn any(self) -> bool {
        self.since.is_some()
    }
}
