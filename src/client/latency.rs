//! The latency measurements that all connections of a client share.

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::latency::LatencyTracker;
use quorate_protocol::types::{Instant, NodeId};

/// A node and one of its ports.
pub(crate) type NodePort = (NodeId, u16);

/// A thread-safe `LatencyTracker` with its clock. Each shard of a node is a separate peer, identified by its port.
pub(crate) struct SharedLatency {
    tracker: Mutex<LatencyTracker<NodePort>>,
    created_at: tokio::time::Instant,
}

impl Default for SharedLatency {
    fn default() -> Self {
        Self { tracker: Mutex::default(), created_at: tokio::time::Instant::now() }
    }
}

impl SharedLatency {
    pub(crate) fn lock(&self) -> MutexGuard<'_, LatencyTracker<NodePort>> {
        // The measurements only influence the choice of a node, so a poisoned lock is harmless.
        self.tracker.lock()
    }

    /// Calls `f` with the tracker and the current time on its clock.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut LatencyTracker<NodePort>, Instant) -> T) -> T {
        let now = Instant::default().after(self.created_at.elapsed());
        f(&mut self.lock(), now)
    }
}
