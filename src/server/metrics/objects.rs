//! Objects, counted: what comes and goes at the S3 door, and what the sweeper does behind them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_http::Memory;
use quorate_model::objects::Swept;

use crate::metrics::ObjectNumbers;

/// Counts since the node was started.
#[derive(Debug, Default)]
pub(crate) struct ObjectTally {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    transfers: OnceLock<Memory>,
    swept_chunks: AtomicU64,
    abandoned_uploads: AtomicU64,
    sweeps_failed: AtomicU64,
}

impl ObjectTally {
    /// Bytes have come at the S3 door.
    pub(crate) fn received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Bytes have left by it.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Looks at the memory of the door's transfers, of which there is one.
    pub(crate) fn watch(&self, transfers: Memory) {
        self.transfers.get_or_init(|| transfers);
    }

    /// A bucket was swept.
    pub(crate) fn swept(&self, swept: &Swept) {
        self.swept_chunks.fetch_add(swept.chunks, Ordering::Relaxed);
        self.abandoned_uploads.fetch_add(swept.abandoned, Ordering::Relaxed);
    }

    /// Another one could not be swept, or not whole.
    pub(crate) fn sweep_failed(&self) {
        self.sweeps_failed.fetch_add(1, Ordering::Relaxed);
    }

    /// What they stand at.
    pub(crate) fn numbers(&self) -> ObjectNumbers {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ObjectNumbers {
            received_bytes: read(&self.received_bytes),
            sent_bytes: read(&self.sent_bytes),
            transfer_bytes: self.transfers.get().map_or(0, Memory::held) as u64,
            swept_chunks: read(&self.swept_chunks),
            abandoned_uploads: read(&self.abandoned_uploads),
            sweeps_failed: read(&self.sweeps_failed),
        }
    }
}
