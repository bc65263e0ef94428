//! The quarantine of a rejoined node, which lasts until a majority of the members has confirmed its sources.
//!
//! A node with an empty disk cannot tell a member from a removed node that still has its key. Whatever it learns from
//! such a *source* is suspect: metadata, token keys, purge epochs, replica configurations and items. So a quarantined
//! node exchanges nothing with another member until it has read that member's registry, and has found all of its
//! sources there as members. That member would accept the same from the sources directly, so the node adds nothing to
//! their power. The member then becomes a source too.
//!
//! No node rejoins through a quarantined one, because it could not name the original sources.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_protocol::ring::{ClusterMetadata, MemberRegistry};
use quorate_protocol::types::NodeId;

/// The nodes from which a quarantined node has learned anything. The set is empty outside of a quarantine.
pub(crate) type Sources = BTreeSet<NodeId>;

/// The check that restricts a quarantined node to its sources.
#[derive(Debug, Default)]
pub(crate) struct Quarantine(Mutex<Sources>);

impl Quarantine {
    pub(crate) fn sources(&self) -> Sources {
        self.lock().clone()
    }

    /// Adopts sources that have been persisted.
    pub(crate) fn set_sources(&self, sources: Sources) {
        *self.lock() = sources;
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.lock().is_empty()
    }

    /// Checks that this node may exchange state with a peer. `node` is `None` for a client or an administrator.
    pub(crate) fn check(&self, node: Option<NodeId>) -> Result<(), String> {
        let Some(node) = node else { return Ok(()) };
        let sources = self.lock();
        if sources.is_empty() || sources.contains(&node) {
            return Ok(());
        }
        Err(format!("node {node} has not yet confirmed the members through which the other node has rejoined"))
    }

    fn lock(&self) -> MutexGuard<'_, Sources> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether `node` was added and has not been removed.
pub(crate) fn is_member(registry: &MemberRegistry, node: NodeId) -> bool {
    registry.member(node).is_some() && registry.removal(node).is_none()
}

/// Returns `sources`, or no sources if they are a majority of the members, which ends the quarantine.
///
/// The node itself remembers nothing, so it does not count, except as one of two. A source can forge a short member
/// list, but not the replication factor: the members reject metadata with other ring parameters.
pub(crate) fn unless_majority(sources: Sources, metadata: &ClusterMetadata) -> Sources {
    let registry = metadata.registry();
    let members = registry.members().count().max(metadata.layout().parameters().replicas.into());
    let confirmed = sources.iter().filter(|node| is_member(registry, **node)).count();
    if confirmed > members / 2 || confirmed + 1 >= members { Sources::new() } else { sources }
}
