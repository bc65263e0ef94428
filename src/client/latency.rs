//! The latency measurements that all connections of a client share.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_protocol::latency::LatencyTracker;
use quorate_protocol::types::Instant;

/// A thread-safe `LatencyTracker` with its clock. Each shard of a node is a separate peer, identified by its address.
pub(crate) struct SharedLatency {
    tracker: Mutex<LatencyTracker<SocketAddr>>,
    created_at: tokio::time::Instant,
}

impl Default for SharedLatency {
    fn default() -> Self {
        Self { tracker: Mutex::default(), created_at: tokio::time::Instant::now() }
    }
}

impl SharedLatency {
    pub(crate) fn lock(&self) -> MutexGuard<'_, LatencyTracker<SocketAddr>> {
        // The measurements only influence the choice of a node, so a poisoned lock is harmless.
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `f` with the tracker and the current time on its clock.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut LatencyTracker<SocketAddr>, Instant) -> T) -> T {
        let now = Instant::default().after(self.created_at.elapsed());
        f(&mut self.lock(), now)
    }
}
