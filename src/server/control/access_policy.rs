//! Changes to the access policy, and its synchronization after a start.
//!
//! The policy is part of the cluster metadata, so gossip repairs any difference. A node enforces an administrator's
//! change once it has persisted it, and another member's policy as soon as it arrives. A node that starts does not wait
//! for gossip: it exchanges metadata with each member that it reaches, until it has the policies of a majority.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_protocol::access::AccessPolicy;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{Instant, NodeId};
use quorate_protocol::wire::{Failure, FailureCode};

use super::ControlPlane;

/// The time after which an unanswered request for a member's policy is repeated.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a restarted node without a majority serves clients by the policy that it has. It is long enough
/// for the members to accept a node that was killed and has returned on another address.
const SUSPENSION_MAX: Duration = Duration::from_secs(5);

/// The progress of a starting node in fetching the access policy of each other member.
pub(crate) type PolicyFetches = BTreeMap<NodeId, PolicyFetch>;

/// The state of the request for one member's access policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyFetch {
    SentAt(Instant),
    Merged,
}

impl ControlPlane {
    /// Persists and applies an administrator's change, and sends it to all members.
    pub(super) async fn change_access(&mut self, change: AccessPolicy) -> Result<(), Failure> {
        let metadata = self.cluster.metadata().ok_or_else(Failure::uninitialized)?;
        let level = change.format_level();
        if level > metadata.formats().enabled() {
            let message = format!(
                "the grant on metrics needs format level {level}; nothing was changed; upgrade all nodes, and run \
                 `quorate cluster enable-formats`"
            );
            return Err(Failure::new(FailureCode::Unsupported, message));
        }
        if !change.quotas().is_empty() {
            let validated = metadata.access().quotas().validate(change.quotas());
            validated.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        }
        let capacity = metadata.access().check_capacity(&change);
        capacity.map_err(|error| Failure::new(FailureCode::TooLarge, error.to_string()))?;
        let next = ClusterMetadata::clone(&metadata).with_access(change);
        self.merge_metadata(next).await.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        self.peers.links().keys().for_each(|member| self.peers.send_metadata(*member));
        Ok(())
    }

    /// Records whether this node reaches a majority, and requests the policies that it still needs from the members.
    pub(super) fn poll_policy_sync(&mut self) {
        let links = self.peers.links();
        let view = self.cluster.view();
        let is_written_off = |member| view.as_ref().is_some_and(|view| view.layout.is_written_off(member));
        let counted = || links.iter().filter(|(member, _)| !is_written_off(**member));
        let others = counted().count();
        self.access.set_cut_off(counted().filter(|(_, link)| link.is_up()).count() < others.div_ceil(2));
        if self.access.is_synchronized() || view.is_none() {
            return;
        }
        let now = self.local.clock.instant();
        let mut merged = 0;
        for (member, link) in counted() {
            match self.policy_fetches.get(member) {
                Some(PolicyFetch::Merged) => merged += 1,
                Some(PolicyFetch::SentAt(sent)) if now.since(*sent) < FETCH_RETRY_INTERVAL => {}
                _ if link.is_up() => {
                    self.peers.send_metadata(*member);
                    self.policy_fetches.insert(*member, PolicyFetch::SentAt(now));
                }
                _ => {}
            }
        }
        // Half of the other members and this node are a majority. Nodes join with an empty policy, so a majority
        // without any entry may consist only of new nodes.
        let needed = if self.access.policy().is_empty() { others } else { others.div_ceil(2) };
        if merged >= needed {
            self.access.set_synchronized();
        }
        if merged >= needed || self.readiness.connecting_for(now) >= SUSPENSION_MAX {
            self.access.resume();
        }
        self.cluster.merged_policies.store(merged, Ordering::Release);
    }
}
