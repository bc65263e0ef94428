//! Backpressure from a full inbox to the stream readers that feed it.
//!
//! The inbox's owner closes a [`ReadGate`], which pauses the readers. The QUIC flow control window then fills, followed
//! by the peer's send queue, and further sends fail immediately. Every buffer on the way is bounded.
//!
//! Frames that were already read are still delivered, so an inbox must accept one more batch (32 chunks of one packet
//! each) per reader after it closes the gate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A shared switch that pauses and resumes stream readers for backpressure. Initially open.
#[derive(Debug, Clone, Default)]
pub struct ReadGate(Arc<GateState>);

/// The shared flag of a `ReadGate`, and the notification that wakes paused readers.
#[derive(Debug, Default)]
struct GateState {
    closed: AtomicBool,
    opened: Notify,
}

impl ReadGate {
    /// Creates an open gate.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Pauses the stream readers before their next batch.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
    }

    /// Resumes the paused stream readers.
    pub fn open(&self) {
        if self.0.closed.swap(false, Ordering::AcqRel) {
            self.0.opened.notify_waiters();
        }
    }

    /// Returns whether the gate is open, so that streams may be read.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.0.closed.load(Ordering::Acquire)
    }

    /// Waits until the gate is open.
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
