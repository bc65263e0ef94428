//! The reports from which a rebalance is planned and followed.

use std::collections::BTreeMap;

use quorate_protocol::ring::{Layout, RingParameters};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::{NodeMoves, NodeStatus, PartitionCopy};

/// A cluster member's report of its status and the partition replicas that it stores, used to plan and follow a
/// rebalance. All fields are `None` if the member did not respond.
#[derive(Debug, Default)]
pub struct MemberReport {
    /// The member's health.
    pub status: Option<NodeStatus>,
    /// The member's partition replicas.
    pub moves: Option<NodeMoves>,
    /// The partition count, replication factor and hash seed of the member's cluster, or `None` if it has not joined
    /// one.
    pub parameters: Option<RingParameters>,
    /// A node from which the member has its parameters, if it is quarantined. Only `quorate status` asks for it.
    pub rejoin_source: Option<NodeId>,
}

impl MemberReport {
    /// Returns the status of this member's replica of a partition, if it reported one.
    #[must_use]
    pub fn copy(&self, partition: PartitionId) -> Option<&PartitionCopy> {
        self.moves.as_ref()?.copies.iter().find(|copy| copy.partition == partition)
    }

    /// Returns whether this member and the partition assignment `layout` belong to the same cluster. Comparing their
    /// hash ring parameters is enough, because every cluster has its own random hash seed.
    #[must_use]
    pub fn is_same_cluster(&self, layout: &Layout) -> bool {
        self.parameters.is_some_and(|theirs| theirs.is_same_ring(layout.parameters()))
    }

    /// Returns whether this member has the hash seed of `layout`, but another partition count. No command can change
    /// it, so that of one side is forged.
    #[must_use]
    pub fn has_conflicting_parameters(&self, layout: &Layout) -> bool {
        let ours = layout.parameters();
        self.parameters.is_some_and(|theirs| theirs.hash_seed == ours.hash_seed && !theirs.is_same_ring(ours))
    }
}

/// The explanation for a member that does not respond although [`is_alive_to_peers`] holds. It follows the name.
pub const ALIVE_TO_PEERS: &str = "is alive to its peers, but this host cannot reach its advertised address; \
    unless it has just failed, check that this host has access to the cluster's network";

/// Returns whether any member that responded is connected to `node` and considers it alive.
#[must_use]
pub fn is_alive_to_peers(reports: &BTreeMap<NodeId, MemberReport>, node: NodeId) -> bool {
    let mut peers = reports.values().filter_map(|report| report.status.as_ref()).flat_map(|status| &status.peers);
    peers.any(|peer| peer.node == node && peer.connected && peer.liveness == "alive")
}
