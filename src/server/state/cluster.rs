//! The state of the cluster, as the control thread publishes it to the other threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use quorate_protocol::control::ControlSnapshot;
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::{ClusterMetadata, LayoutId};
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use quorate_protocol::view::View;
use quorate_protocol::wire::Failure;

use super::format_gate::FormatGate;

/// The published state of the cluster. Only the control thread changes it.
#[derive(Debug)]
pub(crate) struct ClusterState {
    snapshot: RwLock<Arc<ControlSnapshot>>,
    /// A copy of the view's field, which the front ends read without a lock.
    value_bytes_max: AtomicUsize,
    /// The check of sessions against the format levels.
    pub(crate) format_gate: FormatGate,
}

impl Default for ClusterState {
    fn default() -> Self {
        let value_bytes_max = AtomicUsize::new(VALUE_BYTES_MAX_DEFAULT);
        Self { snapshot: RwLock::default(), value_bytes_max, format_gate: FormatGate::default() }
    }
}

impl ClusterState {
    pub(crate) fn snapshot(&self) -> Arc<ControlSnapshot> {
        self.snapshot.read().clone()
    }

    pub(crate) fn set_snapshot(&self, snapshot: Arc<ControlSnapshot>) {
        if let Some(view) = &snapshot.view {
            self.value_bytes_max.store(view.value_bytes_max, Ordering::Relaxed);
        }
        *self.snapshot.write() = snapshot;
    }

    /// Returns this node's view of the cluster, or `None` if it has not joined one yet.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.snapshot.read().view.clone()
    }

    /// Returns the view, or the failure for a request to a node without a cluster.
    pub(crate) fn require_view(&self) -> Result<Arc<View>, Failure> {
        self.view().ok_or_else(Failure::uninitialized)
    }

    /// Returns the ID of the current layout, or the default one if this node has not joined a cluster yet.
    pub(crate) fn layout_id(&self) -> LayoutId {
        self.view().map_or_default(|view| view.layout.id())
    }

    pub(crate) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns the cluster metadata, or `None` if this node has not joined a cluster yet.
    pub(crate) fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.snapshot.read().metadata.clone()
    }

    pub(crate) fn verification(&self) -> Verification {
        self.snapshot.read().verification
    }

    /// Returns whether the node has learned the cluster's current purge epoch. Until then, its shards reject requests.
    pub(crate) fn is_admitted(&self) -> bool {
        self.snapshot.read().is_admitted()
    }
}
