//! The counters of one node, which the server exports as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A number that requests and background tasks update without a lock.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Returns the value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}

/// Copies the current value.
impl Clone for Counter {
    fn clone(&self) -> Self {
        Self(self.get().into())
    }
}

/// The work of one node since it started.
#[derive(Debug, Clone, Default)]
pub struct Stats {
    /// The indexes that this node's sweeper has yet to backfill.
    pub backfills_pending: Counter,
    /// The items that backfills have passed.
    pub backfilled_items: Counter,
    /// The milliseconds since the oldest of the latest complete passes over this node's tables with a TTL or a stream.
    pub sweep_age_millis: Counter,
    /// The steps of the sweeper that failed, and will be repeated.
    pub sweep_failures: Counter,
    /// The items that were deleted because their TTL had passed.
    pub expired_items: Counter,
    /// The index entries that were missing, and were written again.
    pub index_entries_repaired: Counter,

    /// The attempts of writes that were answered from the receipt of another attempt.
    pub replayed_writes: Counter,
    /// The writes that could be applied twice, because a receipt was dropped or not all receipts were searched.
    pub unprotected_writes: Counter,
    /// The batches of writes that were acknowledged although their item could not be settled in time.
    pub unsettled_writes: Counter,

    /// The write transactions that committed.
    pub transactions_committed: Counter,
    /// The transactions that were canceled because another one held an item.
    pub transactions_conflicted: Counter,
    /// The transactions that were canceled for another reason, such as a failed condition.
    pub transactions_canceled: Counter,
    /// The transactions whose client did not learn the outcome.
    pub transactions_unknown: Counter,
    /// The committed transactions that the sweeper finished for another node.
    pub transactions_recovered: Counter,

    /// The records that were appended to streams.
    pub stream_records: Counter,
    /// The times that records were dropped before the end of their retention.
    pub stream_cuts: Counter,
    /// The replies to `GetRecords` that had records.
    pub stream_reads: Counter,
    /// The sum over those replies of the age of the first record, in milliseconds.
    pub stream_lag_millis: Counter,
}
