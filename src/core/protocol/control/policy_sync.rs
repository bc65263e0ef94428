//! Catching up with the access policy after a start.
//!
//! The policy is part of the cluster metadata, so gossip repairs any difference. A node that starts does not wait for
//! gossip: it exchanges metadata with each member that it reaches, until it has the policies of a majority.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{Control, ControlMessage, ControlOutput, others};
use crate::types::{Instant, NodeId};

/// The time after which an unanswered request for a member's policy is repeated.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a restarted node without a majority serves clients by the policy that it has. It is long enough
/// for the members to accept a node that was killed and has returned on another address.
const SUSPENSION_MAX: Duration = Duration::from_secs(5);

/// A node's knowledge of whether its access policy is current.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PolicyStatus {
    /// Whether the node has caught up with the changes that were made before it started.
    pub is_synchronized: bool,
    /// Whether the node has just restarted, and refuses all grants and credentials because they may have been revoked.
    pub is_suspended: bool,
    /// Whether the node is connected to less than a majority of the members, and may therefore miss changes.
    pub is_cut_off: bool,
    /// The number of other members whose policy the node has merged, counted until it is synchronized.
    pub merged: usize,
}

/// The progress of a starting node in fetching the access policy of each other member.
#[derive(Debug, Default)]
pub(super) struct PolicySync {
    /// The time of the first tick.
    started_at: Option<Instant>,
    requested_at: BTreeMap<NodeId, Instant>,
    merged: BTreeSet<NodeId>,
}

impl PolicySync {
    pub(super) fn record_tick(&mut self, now: Instant) {
        self.started_at.get_or_insert(now);
    }

    pub(super) fn record_merge(&mut self, member: NodeId) {
        self.merged.insert(member);
    }

    fn is_request_due(&self, now: Instant, member: NodeId) -> bool {
        !self.merged.contains(&member)
            && self.requested_at.get(&member).is_none_or(|sent| now.since(*sent) >= FETCH_RETRY_INTERVAL)
    }
}

impl Control {
    /// Records whether this node reaches a majority, and requests the policies that it still needs from the members.
    pub(super) fn poll_policy_sync(&mut self, now: Instant) {
        let Some(metadata) = self.metadata() else { return };
        let me = self.config.me;
        let counted = || others(&metadata, me).filter(|member| !metadata.layout().is_written_off(*member));
        // Half of the other members and this node are a majority.
        let majority = counted().count().div_ceil(2);
        let mut status = self.snapshot.policy;
        status.is_cut_off = counted().filter(|member| self.links.contains(member)).count() < majority;
        if !status.is_synchronized {
            for member in counted() {
                if self.links.contains(&member) && self.policy_sync.is_request_due(now, member) {
                    self.policy_sync.requested_at.insert(member, now);
                    self.emit(ControlOutput::Send(member, ControlMessage::Metadata(metadata.clone())));
                }
            }
            status.merged = counted().filter(|member| self.policy_sync.merged.contains(member)).count();
            // Nodes join with an empty policy, so a majority without any entry may consist only of new nodes.
            let needed = if metadata.access().is_empty() { counted().count() } else { majority };
            status.is_synchronized = status.merged >= needed;
            let is_overdue = self.policy_sync.started_at.is_some_and(|at| now.since(at) >= SUSPENSION_MAX);
            status.is_suspended &= !status.is_synchronized && !is_overdue;
        }
        if status != self.snapshot.policy {
            self.publish(|snapshot| snapshot.policy = status);
        }
    }
}
