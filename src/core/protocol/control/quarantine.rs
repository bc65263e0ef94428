//! The quarantine of a rejoined node, which lasts until a majority of the members has confirmed its sources: I52
//! (removed seeds reach no member).
//!
//! A node with an empty disk cannot tell a member from a removed node, or from the holder of a revoked key. Whatever
//! it learns from such a *source* is suspect: metadata, token keys, purge epochs, replica configurations and items. So
//! a quarantined node exchanges nothing with another member until it has read that member's metadata, and has found
//! that it accepts all of its sources. That member would take the same from the sources directly, so the node adds
//! nothing to their power. The member then becomes a source too.
//!
//! A quarantined node confirms only the nodes that already have all of its sources, and no node rejoins through it.
//! Otherwise the original sources would be forgotten. Its confirmation cannot end a quarantine either. If a majority
//! has lost its disks, or one of two members, the administrator ends it by accepting the loss.
//!
//! # Limitations
//!
//! The sources supply the member list and the replication factor. The keys of two removed nodes can therefore pose as
//! the whole cluster.

use std::collections::BTreeMap;

use super::{
    Control, ControlBug, ControlOutput, ControlRecord, ControlSnapshot, Hooks, SeedState, ShardUpdate, StopReason,
};
use crate::access::IssueTime;
use crate::ring::ClusterMetadata;
use crate::types::{HostPort, NodeId, Now};
use crate::wire::{Failure, ReplicaHealth, encode_control};

/// The least number of members of which a majority must confirm, so that one source never ends a quarantine.
const MEMBERS_MIN: usize = 3;

/// The nodes from which a quarantined node has learned anything, with the time at which their certificates were
/// issued. There are none outside of a quarantine.
pub type Sources = BTreeMap<NodeId, IssueTime>;

/// A node, as identified by the certificate that it has presented.
#[derive(Debug, Clone, Copy)]
pub struct Source {
    /// The node's ID.
    pub node: NodeId,
    /// The time at which its certificate was issued.
    pub issued: IssueTime,
}

impl Source {
    /// Returns whether `metadata` has removed the node or revoked its certificate.
    pub(super) fn is_rejected_by(self, metadata: &ClusterMetadata) -> bool {
        metadata.registry().removal(self.node).is_some()
            || metadata.access().revoked_certificates().revokes_node(self.node, self.issued)
    }
}

/// The check that restricts a quarantined node to its sources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quarantine(Sources);

impl Quarantine {
    pub(super) const fn new(sources: Sources) -> Self {
        Self(sources)
    }

    /// Returns the sources that a majority has yet to confirm.
    #[must_use]
    pub const fn sources(&self) -> &Sources {
        &self.0
    }

    /// Returns whether the node is quarantined.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.0.is_empty()
    }

    /// Checks that this node may exchange state with a peer. `node` is `None` for a client or an administrator.
    pub fn check(&self, node: Option<NodeId>) -> Result<(), String> {
        match node {
            Some(node) if self.is_active() && !self.0.contains_key(&node) => {
                Err(format!("node {node} has not yet confirmed the members through which the other node has rejoined"))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a node with the sources `theirs` would learn from this one through no further source.
    pub(super) fn is_covered_by(&self, theirs: &Sources) -> bool {
        self.0.iter().all(|(node, issued)| theirs.get(node).is_some_and(|known| known <= issued))
    }
}

impl ControlSnapshot {
    /// Returns the addresses at which a quarantined node asks for confirmations, about once per second.
    #[must_use]
    pub fn unconfirmed_addresses(&self, seeds: &[HostPort]) -> Vec<HostPort> {
        let Some(view) = &self.view else { return Vec::new() };
        let members = view.registry.members().filter(|member| member.id != view.me);
        let pending = members.filter(|member| self.quarantine.check(Some(member.id)).is_err());
        let mut addresses: Vec<_> = pending.map(|member| member.address.clone()).collect();
        if !addresses.is_empty() {
            // A member may have moved to the address of a seed.
            let is_unlisted = |seed: &&HostPort| view.roster.members().iter().all(|member| member.address != **seed);
            addresses.extend(seeds.iter().filter(is_unlisted).cloned());
        }
        addresses
    }
}

impl Control {
    /// Makes the member that has answered a source if its metadata confirms the present ones. Stops the node if it
    /// rejects one.
    pub fn handle_confirmation(&mut self, now: Now, answer: &SeedState) {
        let SeedState { source, metadata: theirs, remembers_disk, .. } = answer;
        let member = source.node;
        let Some(ours) = self.metadata() else { return };
        if self.snapshot.quarantine.check(Some(member)).is_ok()
            || !ours.registry().is_member(member)
            || !theirs.layout().parameters().is_same_ring(ours.layout().parameters())
        {
            return;
        }
        let mut sources = self.snapshot.quarantine.0.clone();
        let mut known = sources.iter().map(|(&node, &issued)| Source { node, issued });
        if let Some(seed) = known.find(|seed| seed.is_rejected_by(theirs)) {
            return self.stop(StopReason::RemovedSource { seed: seed.node, member: ours.roster().name_of(member) });
        }
        // The member may have missed the addition of a source, and can still learn of it from the others.
        if !sources.keys().all(|source| theirs.registry().is_member(*source)) {
            return;
        }
        sources.insert(member, source.issued);
        let hooks = &self.config.hooks;
        // A member that is quarantined itself only repeats what the same sources have told it.
        let mut is_independent = *remembers_disk;
        if hooks.has_bug(ControlBug::QuarantinedMemberEndsQuarantine) {
            is_independent = true;
        }
        if is_independent {
            sources = unless_majority(sources, &ClusterMetadata::clone(&ours).join(theirs.clone()), hooks);
        }
        self.set_sources(sources);
        self.merge(now, theirs);
    }

    /// Handles an administrator's acceptance of the losses in `health`, which the shards have reported.
    pub fn accept_loss(&mut self, health: &ReplicaHealth) -> Result<(), Failure> {
        self.require_metadata()?;
        self.emit(ControlOutput::TellShards(ShardUpdate::AcceptLoss));
        // An administrator who gives up single items has not confirmed the sources of a quarantine.
        if !health.has_lost_items() || !health.majority_losses.is_empty() {
            self.end_quarantine();
        }
        Ok(())
    }

    pub(super) fn end_quarantine(&mut self) {
        if self.snapshot.quarantine.is_active() {
            self.set_sources(Sources::new());
        }
    }

    fn set_sources(&mut self, sources: Sources) {
        self.persist(ControlRecord::Sources, encode_control(&sources));
        self.publish(|snapshot| snapshot.quarantine = Quarantine(sources));
    }
}

/// Returns `sources`, or no sources if they are a majority of the members, which ends the quarantine.
///
/// The node itself remembers nothing, so it does not count. A source can forge `metadata`, which can therefore only
/// raise the number of sources that [`MEMBERS_MIN`] requires.
pub(super) fn unless_majority(sources: Sources, metadata: &ClusterMetadata, hooks: &Hooks) -> Sources {
    let registry = metadata.registry();
    let members =
        registry.counted_members(metadata.layout()).count().max(metadata.layout().parameters().replicas.into());
    let confirmed = sources.keys().filter(|node| registry.is_member(**node)).count();
    if hooks.has_bug(ControlBug::OneSourceEndsQuarantine) && confirmed + 1 >= members {
        return Sources::new();
    }
    if confirmed > members.max(MEMBERS_MIN) / 2 { Sources::new() } else { sources }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantined_node_confirms_only_nodes_that_have_its_sources() {
        let sources = |node, issued: u64| Sources::from([(NodeId::new(node), issued.into())]);
        assert!(Quarantine::default().is_covered_by(&Sources::new()));
        let quarantine = Quarantine::new(sources(4, 10));
        assert!(quarantine.is_covered_by(&sources(4, 10)) && quarantine.is_covered_by(&sources(4, 9)));
        assert!(!quarantine.is_covered_by(&sources(1, 10)));
        assert!(!quarantine.is_covered_by(&sources(4, 11)), "the older certificate may be revoked");
    }
}
