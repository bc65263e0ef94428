//! The state of the cluster, as the control thread publishes it to the other threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::{ClusterMetadata, LayoutId};
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, PurgeSummary};

use super::format_gate::FormatGate;
use super::quarantine::Quarantine;

/// The published state of the cluster. Only the control thread changes it.
#[derive(Debug)]
pub(crate) struct ClusterState {
    view: RwLock<Option<Arc<View>>>,
    /// A copy of the view's field, which the front ends read without a lock.
    value_bytes_max: AtomicUsize,
    /// The full cluster metadata from which `view` is derived.
    metadata: RwLock<Option<Arc<ClusterMetadata>>>,
    verification: Mutex<Verification>,
    purge: Mutex<Option<PurgeSummary>>,
    /// The check of other nodes against the sources of a rejoin.
    quarantine: Quarantine,
    /// The check of sessions against the format levels.
    pub(crate) format_gate: FormatGate,
    /// The number of times that this process has advanced the progress counter stored in its data directory. Peers
    /// remember that counter in order to detect a rollback of the directory.
    pub(crate) disk_epoch_updates: AtomicU32,
    /// The number of other members whose access policy this node has merged, counted until it is synchronized.
    pub(crate) merged_policies: AtomicUsize,
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            view: RwLock::new(None),
            value_bytes_max: AtomicUsize::new(VALUE_BYTES_MAX_DEFAULT),
            metadata: RwLock::new(None),
            verification: Mutex::new(Verification::Verified),
            purge: Mutex::default(),
            quarantine: Quarantine::default(),
            format_gate: FormatGate::default(),
            disk_epoch_updates: AtomicU32::new(0),
            merged_policies: AtomicUsize::new(0),
        }
    }
}

impl ClusterState {
    /// Returns this node's view of the cluster, or `None` if it has not joined one yet.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.view.read().clone()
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
        self.metadata.read().clone()
    }

    pub(crate) fn verification(&self) -> Verification {
        *self.verification.lock()
    }

    pub(crate) fn purge_summary(&self) -> Option<PurgeSummary> {
        self.purge.lock().clone()
    }

    /// Returns whether the node has learned the cluster's current purge epoch. Until then, its shards reject requests.
    pub(crate) fn is_admitted(&self) -> bool {
        self.purge.lock().as_ref().is_some_and(|summary| summary.admitted)
    }

    pub(crate) const fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    pub(crate) fn set_view(&self, view: Arc<View>) {
        self.value_bytes_max.store(view.value_bytes_max, Ordering::Relaxed);
        *self.view.write() = Some(view);
    }

    pub(crate) fn set_metadata(&self, metadata: ClusterMetadata) {
        *self.metadata.write() = Some(Arc::new(metadata));
    }

    pub(crate) fn set_verification(&self, verification: Verification) {
        *self.verification.lock() = verification;
    }

    pub(crate) fn set_purge_summary(&self, summary: PurgeSummary) {
        *self.purge.lock() = Some(summary);
    }
}
