//! Tracks which members each shard is connected to, for status and readiness.
//!
//! The control link to a member comes up first and provides the member's shard ports. Requests that need the member
//! fail until the shards have connected too, so readiness must wait for the shard links.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_transport::Link;

/// A link to a member's shard that is down after an error.
#[derive(Debug)]
pub(crate) struct LinkFailure {
    /// The local shard.
    pub(crate) shard: u16,
    /// The address of the member's shard.
    pub(crate) address: HostPort,
    pub(crate) error: String,
}

/// A node-wide table of which local shards are fully connected to which members, meaning that all of their connections
/// to the member are up. It also counts the sessions that each member has opened to this node.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    outbound: Mutex<BTreeSet<(NodeId, usize)>>,
    /// The links of each local shard to each member, for their errors.
    links: Mutex<BTreeMap<(NodeId, usize), Vec<Link>>>,
    /// One token per member, of which each incoming session holds a clone.
    inbound: Mutex<BTreeMap<NodeId, Arc<()>>>,
}

impl Reachability {
    /// Records whether a local shard has all of its connections to a member.
    pub(crate) fn set(&self, member: NodeId, shard: usize, up: bool) {
        if up {
            self.lock().insert((member, shard));
        } else {
            self.lock().remove(&(member, shard));
        }
    }

    /// Returns whether all local shards, `0..shards`, are connected to a member.
    pub(crate) fn is_fully_connected(&self, member: NodeId, shards: usize) -> bool {
        let pairs = self.lock();
        (0..shards).all(|shard| pairs.contains(&(member, shard)))
    }

    /// Records the links of a local shard to the shards of a member.
    pub(crate) fn set_links(&self, member: NodeId, shard: usize, links: Vec<Link>) {
        self.links.lock().insert((member, shard), links);
    }

    /// Returns the first link to a shard of `member` that has failed.
    pub(crate) fn failure(&self, member: NodeId) -> Option<LinkFailure> {
        let links = self.links.lock();
        links.range((member, 0)..=(member, usize::MAX)).find_map(|((_, shard), links)| {
            let shard = u16::try_from(*shard).ok()?;
            let mut down = links.iter().filter(|link| !link.is_up()).map(Link::status);
            down.find_map(|status| Some(LinkFailure { shard, address: status.address, error: status.last_error? }))
        })
    }

    /// Counts an incoming session of `member` until the returned token is dropped.
    pub(crate) fn track_inbound(&self, member: NodeId) -> Arc<()> {
        self.inbound.lock().entry(member).or_default().clone()
    }

    /// Returns the number of open sessions from `member` to any port of this node.
    pub(crate) fn inbound_sessions(&self, member: NodeId) -> usize {
        let inbound = self.inbound.lock();
        inbound.get(&member).map_or(0, |token| Arc::strong_count(token) - 1)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(NodeId, usize)>> {
        // Each update is a single insertion or removal, so the set is consistent even after a panic.
        self.outbound.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_connected_only_if_every_shard_is() {
        let reachability = Reachability::default();
        let member = NodeId::new(1);
        reachability.set(member, 0, true);
        assert!(reachability.is_fully_connected(member, 1));
        assert!(!reachability.is_fully_connected(member, 2));
        reachability.set(member, 1, true);
        assert!(reachability.is_fully_connected(member, 2));
        reachability.set(member, 0, false);
        assert!(!reachability.is_fully_connected(member, 2));
        assert!(!reachability.is_fully_connected(NodeId::new(2), 1));
    }
}
