//! The quarantine of a rejoined node, which lasts until a majority of the members has confirmed its sources.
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

use parking_lot::Mutex;
use quorate_pki::{Identity, Issuance, Role};
use quorate_protocol::access::IssueTime;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::NodeId;
use quorate_transport::Peer;

/// The least number of members of which a majority must confirm, so that one source never ends a quarantine.
const MEMBERS_MIN: usize = 3;

/// The nodes from which a quarantined node has learned anything, with the time at which their certificates were
/// issued. There are none outside of a quarantine.
pub(crate) type Sources = BTreeMap<NodeId, IssueTime>;

/// A node, as identified by the certificate that it has presented.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source {
    pub(crate) node: NodeId,
    pub(crate) issued: IssueTime,
}

impl Source {
    /// Returns `None` unless `peer` is a node.
    pub(crate) fn of(peer: &Peer) -> Option<Self> {
        let issued = Issuance::from_certificate(peer.chain().first()?).ok()?.issued;
        Some(Self { node: peer.node()?, issued })
    }

    /// Returns whether `metadata` has removed the node or revoked its certificate.
    pub(crate) fn is_rejected_by(self, metadata: &ClusterMetadata) -> bool {
        let is_own =
            |identity: &str| identity.parse::<Identity>().is_ok_and(|identity| identity.role == Role::Node(self.node));
        let mut revoked = metadata.access().revoked_certificates().iter();
        metadata.registry().removal(self.node).is_some()
            || revoked.any(|(identity, cutoff)| self.issued < cutoff && is_own(identity))
    }
}

/// A member's answer to a quarantined node.
#[derive(Debug)]
pub(crate) struct Confirmation {
    pub(crate) source: Source,
    pub(crate) metadata: ClusterMetadata,
    /// Whether the member knew this node before its rejoin. A quarantined member never says so.
    pub(crate) remembers_disk: bool,
}

/// The check that restricts a quarantined node to its sources.
#[derive(Debug, Default)]
pub(crate) struct Quarantine(Mutex<Sources>);

impl Quarantine {
    pub(crate) fn sources(&self) -> Sources {
        self.0.lock().clone()
    }

    /// Adopts sources that have been persisted.
    pub(crate) fn set_sources(&self, sources: Sources) {
        *self.0.lock() = sources;
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Checks that this node may exchange state with a peer. `node` is `None` for a client or an administrator.
    pub(crate) fn check(&self, node: Option<NodeId>) -> Result<(), String> {
        let Some(node) = node else { return Ok(()) };
        let sources = self.0.lock();
        if sources.is_empty() || sources.contains_key(&node) {
            return Ok(());
        }
        Err(format!("node {node} has not yet confirmed the members through which the other node has rejoined"))
    }

    /// Returns whether a node with the sources `theirs` would learn from this one through no further source.
    pub(crate) fn is_covered_by(&self, theirs: &Sources) -> bool {
        self.0.lock().iter().all(|(node, issued)| theirs.get(node).is_some_and(|known| known <= issued))
    }
}

/// Returns `sources`, or no sources if they are a majority of the members, which ends the quarantine.
///
/// The node itself remembers nothing, so it does not count. A source can forge `metadata`, which can therefore only
/// raise the number of sources that [`MEMBERS_MIN`] requires.
pub(crate) fn unless_majority(sources: Sources, metadata: &ClusterMetadata) -> Sources {
    let registry = metadata.registry();
    let counted = registry.counted_members(metadata.layout());
    let members = counted.count().max(metadata.layout().parameters().replicas.into()).max(MEMBERS_MIN);
    let confirmed = sources.keys().filter(|node| registry.is_member(**node)).count();
    if confirmed > members / 2 { Sources::new() } else { sources }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantined_node_confirms_only_nodes_that_have_its_sources() {
        let sources = |node, issued: u64| Sources::from([(NodeId::new(node), issued.into())]);
        let quarantine = Quarantine::default();
        assert!(quarantine.is_covered_by(&Sources::new()));
        quarantine.set_sources(sources(4, 10));
        assert!(quarantine.is_covered_by(&sources(4, 10)) && quarantine.is_covered_by(&sources(4, 9)));
        assert!(!quarantine.is_covered_by(&sources(1, 10)));
        assert!(!quarantine.is_covered_by(&sources(4, 11)), "the older certificate may be revoked");
    }
}
