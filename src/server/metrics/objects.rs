//! Objects, counted: what comes and goes at the S3 door, and what the sweeper does behind them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_http::HttpMemoryBudget;
use quorate_model::objects::GcStats;

use crate::metrics::ObjectStats;

/// Counts since the node was started.
#[derive(Debug, Default)]
pub(crate) struct ObjectCounters {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    transfers: OnceLock<HttpMemoryBudget>,
    gc_chunks: AtomicU64,
    abandoned_uploads: AtomicU64,
    gc_failures: AtomicU64,
}

impl ObjectCounters {
    /// Bytes have come at the S3 door.
    pub(crate) fn record_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Bytes have left by it.
    pub(crate) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Looks at the memory of the door's transfers, of which there is one.
    pub(crate) fn set_transfer_budget(&self, transfers: HttpMemoryBudget) {
        self.transfers.get_or_init(|| transfers);
    }

    /// A bucket was swept.
    pub(crate) fn record_gc(&self, stats: &GcStats) {
        self.gc_chunks.fetch_add(stats.chunks, Ordering::Relaxed);
        self.abandoned_uploads.fetch_add(stats.abandoned, Ordering::Relaxed);
    }

    /// Another one could not be swept, or not whole.
    pub(crate) fn record_gc_failure(&self) {
        self.gc_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// What they stand at.
    pub(crate) fn stats(&self) -> ObjectStats {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ObjectStats {
            received_bytes: read(&self.received_bytes),
            sent_bytes: read(&self.sent_bytes),
            transfer_bytes: self.transfers.get().map_or(0, HttpMemoryBudget::used) as u64,
            gc_chunks: read(&self.gc_chunks),
            abandoned_uploads: read(&self.abandoned_uploads),
            gc_failures: read(&self.gc_failures),
        }
    }
}
