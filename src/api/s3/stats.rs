//! Counters of S3 traffic and object garbage collection.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_frontend::RateLimitedLog;
use quorate_model::objects::{BucketName, BucketUsage, GcStats, LifecycleStats};
use quorate_protocol::types::Address;

/// A snapshot of the counters for S3 traffic and object garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct ObjectStats {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub transfer_bytes: u64,
    pub gc_chunks: u64,
    pub abandoned_uploads: u64,
    pub expired: u64,
    pub gc_failures: u64,
    pub undecodable: u64,
    pub usage: BTreeMap<BucketName, BucketUsage>,
}

/// Counters of S3 traffic and object garbage collection since the node started.
#[derive(Debug, Default)]
pub(crate) struct ObjectCounters {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    gc_chunks: AtomicU64,
    abandoned_uploads: AtomicU64,
    expired: AtomicU64,
    gc_failures: AtomicU64,
    undecodable: AtomicU64,
    undecodable_log: RateLimitedLog,
}

impl ObjectCounters {
    /// Counts body bytes received by the S3 API.
    pub(crate) fn record_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts body bytes sent by the S3 API.
    pub(crate) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Records the result of a garbage collection pass over a bucket.
    pub(crate) fn record_gc(&self, stats: &GcStats) {
        self.gc_chunks.fetch_add(stats.chunks, Ordering::Relaxed);
        self.abandoned_uploads.fetch_add(stats.abandoned, Ordering::Relaxed);
    }

    /// Records the result of a step of a lifecycle pass.
    pub(crate) fn record_lifecycle(&self, stats: &LifecycleStats) {
        self.expired.fetch_add(stats.expired, Ordering::Relaxed);
        self.abandoned_uploads.fetch_add(stats.aborted, Ordering::Relaxed);
    }

    /// Counts a garbage collection pass that failed or did not finish.
    pub(crate) fn record_gc_failure(&self) {
        self.gc_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts and logs a record that was skipped because it cannot be decoded.
    pub(crate) fn record_undecodable(&self, address: &Address, error: &dyn std::error::Error) {
        self.undecodable.fetch_add(1, Ordering::Relaxed);
        if let Some(count) = self.undecodable_log.record() {
            let table = address.table().as_str();
            let key = address.key().escape_ascii();
            let sort = address.sort().escape_ascii();
            tracing::warn!(%table, %key, %sort, %error, count, "skipped an undecodable record of the object store");
        }
    }

    /// Returns a snapshot of the counters.
    pub(crate) fn stats(&self, transfer_bytes: usize, usage: BTreeMap<BucketName, BucketUsage>) -> ObjectStats {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ObjectStats {
            received_bytes: read(&self.received_bytes),
            sent_bytes: read(&self.sent_bytes),
            transfer_bytes: transfer_bytes as u64,
            gc_chunks: read(&self.gc_chunks),
            abandoned_uploads: read(&self.abandoned_uploads),
            expired: read(&self.expired),
            gc_failures: read(&self.gc_failures),
            undecodable: read(&self.undecodable),
            usage,
        }
    }
}
