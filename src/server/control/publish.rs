//! Publication of the control thread's results to the other threads.

use std::sync::Arc;

use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::view::View;

use super::ControlPlane;
use crate::cluster::context::ControlContext;
use crate::state::inbox::ShardInput;

impl ControlPlane {
    /// Publishes new cluster metadata to all threads. The caller must have persisted it.
    pub(super) fn set_metadata(&self, metadata: ClusterMetadata) {
        // Older nodes must be disconnected before any thread can use a new format.
        self.cluster.format_gate.set_formats(metadata.formats());
        // The policy comes next, because administrators read the metadata to confirm that a revocation is in effect.
        self.access.merge_policy(metadata.access());
        self.quotas.set_quotas(metadata.access().quotas());
        self.cluster.set_metadata(metadata);
    }

    /// Applies `change` to this node's snapshot of the cluster's members, layout and settings, if it has one, and sends
    /// the result to all shards.
    pub(super) fn update_view(&self, change: impl FnOnce(&View) -> View) {
        let Some(view) = self.cluster.view() else { return };
        let next = Arc::new(change(&view));
        self.cluster.set_view(next.clone());
        self.inboxes.notify(|| ShardInput::View(next.clone()));
    }
}

/// Records whether this node is known to hold every write that it acknowledged, and thus counts toward read
/// quorums, and notifies all shards.
pub(super) fn set_verification(cx: &ControlContext, verification: Verification) {
    cx.cluster.set_verification(verification);
    cx.inboxes.notify(|| ShardInput::Verification(verification));
}
