//! Publication of a snapshot of the state machine to the other threads.

use std::sync::Arc;

use quorate_protocol::control::ControlSnapshot;

use super::{ControlDriver, events};
use crate::cluster::links::sync_member_links;
use crate::cluster::revocation;

impl ControlDriver {
    /// Replaces the published snapshot, and adapts the access checks, the links and the failure detector to it.
    pub(super) fn publish(&self, snapshot: Arc<ControlSnapshot>) {
        let cx = &self.cx;
        let before = cx.cluster.snapshot();
        let is_new = |metadata: &&Arc<_>| before.metadata.as_ref().is_none_or(|known| !Arc::ptr_eq(known, metadata));
        let new_metadata = snapshot.metadata.as_ref().filter(is_new).cloned();
        events::log_changes(&before, &snapshot);
        if let Some(metadata) = &new_metadata {
            // Older nodes must be disconnected before any thread can use a new format.
            cx.cluster.format_gate.set_formats(metadata.formats());
            // The policy comes next, because administrators read the metadata to confirm that it is in effect.
            if before.metadata.as_ref().is_none_or(|known| known.access() != metadata.access()) {
                revocation::enforce(metadata.access(), &cx.credentials);
            }
            cx.access.merge_policy(metadata.access());
            self.quotas.set_quotas(metadata.access().quotas());
        }
        cx.access.set_status(snapshot.policy);
        cx.cluster.set_snapshot(snapshot);
        let Some((metadata, view)) = new_metadata.zip(cx.cluster.view()) else { return };
        cx.accept_policy.authorizer.set_members(view.registry.clone());
        // The first links follow the start of the shards.
        if let Some(gossip) = cx.peers.gossip() {
            gossip.update_metadata(&metadata);
            sync_member_links(cx, &view);
        }
    }
}
