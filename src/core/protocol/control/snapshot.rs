//! The state that [`Control`](super::Control) publishes.

use std::sync::Arc;

use super::{PolicyStatus, Quarantine};
use crate::epoch::Verification;
use crate::ring::ClusterMetadata;
use crate::view::View;
use crate::wire::PurgeSummary;

/// A node's knowledge of its cluster and of its own standing in it. It shows no change before that is on the disk.
#[derive(Debug, Clone)]
pub struct ControlSnapshot {
    /// The view that the shards get, or `None` until the node serves as a member.
    pub view: Option<Arc<View>>,
    /// The cluster metadata from which `view` is derived.
    pub metadata: Option<Arc<ClusterMetadata>>,
    /// Whether the disk is known to hold every write that the node has acknowledged.
    pub verification: Verification,
    /// The progress of purging, or `None` while the node waits for a cluster.
    pub purge: Option<PurgeSummary>,
    /// The restriction of a rejoined node to its sources.
    pub quarantine: Quarantine,
    /// Whether the access policy is known to be current.
    pub policy: PolicyStatus,
    /// The number of times that this process has advanced its disk epoch.
    pub disk_epoch_updates: u32,
}

impl Default for ControlSnapshot {
    fn default() -> Self {
        Self {
            view: None,
            metadata: None,
            verification: Verification::Verified,
            purge: None,
            quarantine: Quarantine::default(),
            policy: PolicyStatus::default(),
            disk_epoch_updates: 0,
        }
    }
}

impl ControlSnapshot {
    /// Returns whether the node has learned the cluster's purge epoch. Until then, its shards reject requests.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.purge.as_ref().is_some_and(|summary| summary.admitted)
    }
}
