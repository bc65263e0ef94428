//! Backpressure from a full inbox to the stream readers that feed it.
//!
//! The inbox's owner closes a [`ReadGate`], which pauses the readers. The QUIC flow control window then fills, followed
//! by the peer's send queue, and further sends fail immediately. Every buffer on the way is bounded.
//!
//! Frames that were already read are still delivered, so an inbox must accept one more batch (about 200 KiB) per
//! reader after it closes the gate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A shared switch that pauses and resumes stream readers for backpressure. Initially open.
#[derive(Debug, Clone, Default)]
pub struct ReadGate(Arc<GateState>);

/// The shared flag that pauses QUIC stream readers for backpressure, and the notification that wakes them again.
#[derive(Debug, Default)]
struct GateState {
    closed: AtomicBool,
    opened: Notify,
}

impl ReadGate {
    /// Pauses the QUIC stream readers that share this gate before their next read.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
    }

    /// Resumes the paused stream readers.
    pub fn open(&self) {
        if self.0.closed.swap(false, Ordering::AcqRel) {
            self.0.opened.notify_waiters();
        }
    }

    /// Returns whether QUIC streams may be read, as opposed to being paused for backpressure.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.0.closed.load(Ordering::Acquire)
    }

    /// Waits until backpressure ends and QUIC streams may be read.
    pub async fn wait_open(&self) {
        while !self.is_open() {
            let opened = self.0.opened.notified();
            // Check again after creating the `Notified` future, so that a concurrent `open` is not missed.
            if self.is_open() {
                return;
            }
            opened.await;
        }
    }
}
