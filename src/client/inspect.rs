//! Inspection of the local copy of an item on each node of its preference list.
//!
//! This is a diagnostic tool for explaining the result of a read. Unlike a read, it merges nothing, needs no quorum and
//! does not substitute fallbacks for unreachable nodes.

use std::sync::Arc;

pub use quorate_protocol::replica::inspection::{
    FALLBACKS_QUERIED, InspectedReplica, Inspection, ReplicaContents, ReplicaLag, ReplicaReport,
};
use quorate_protocol::ring::{KeyHash, PreferenceList};
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::wire::{InspectRequest, Kind};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::Client;
use crate::cluster_map::ClusterMap;
use crate::connection::NodeConnection;
use crate::error::ClientError;
use crate::node::{CONNECT_GRACE, RemoteNode};

impl Client {
    /// Queries an item's owners and the first [`FALLBACKS_QUERIED`] fallbacks for their local copies.
    ///
    /// `only` restricts the query to the node with that name or ID. A node that does not respond within the request
    /// timeout is reported in the result and does not fail the call.
    pub async fn inspect(&self, address: &Address, only: Option<&str>) -> Result<Inspection, ClientError> {
        let map = self.0.map();
        let partition = map.partition_of(address);
        let hash = KeyHash::of(address, map.view.parameters.hash_seed);
        let (queried, not_queried) = candidates(&map, partition, only)?;
        let deadline = Instant::now() + self.0.timeouts.request;
        let mut tasks = JoinSet::new();
        for (index, (node, primary)) in queried.into_iter().enumerate() {
            let map = map.clone();
            let changed = self.0.changed.clone();
            let request = InspectRequest { address: address.clone() };
            tasks.spawn(async move {
                let report = query_replica(&map, &node, &changed, partition, &request, deadline).await;
                (index, InspectedReplica { node: node.id, name: node.name.clone(), primary, report })
            });
        }
        let mut replicas = tasks.join_all().await;
        replicas.sort_by_key(|(index, _)| *index);
        let replicas = replicas.into_iter().map(|(_, replica)| replica).collect();
        Ok(Inspection { hash, partition, replicas, not_queried })
    }
}

/// The nodes selected for inspecting an item's replicas. The first list holds the nodes to query, each with a flag that
/// is true for an owner. The second list names the fallback nodes that are skipped.
type Candidates = (Vec<(Arc<RemoteNode>, bool)>, Vec<String>);

/// Selects the nodes to ask for their copy of an item, and flags those that own it. Also returns the names of the
/// fallback nodes that are skipped.
fn candidates(map: &ClusterMap, partition: PartitionId, only: Option<&str>) -> Result<Candidates, ClientError> {
    let PreferenceList { primaries, fallbacks } = PreferenceList::of(map.ring(), partition);
    let all = primaries.iter().map(|id| (*id, true)).chain(fallbacks.iter().map(|id| (*id, false)));
    let mut nodes: Vec<_> = all.filter_map(|(id, primary)| Some((map.node(id)?.clone(), primary))).collect();
    if let Some(wanted) = only {
        nodes.retain(|(node, _)| node.name == wanted || node.id.to_string() == wanted);
        if nodes.is_empty() {
            return Err(ClientError::NoSuchNode(wanted.to_owned()));
        }
        return Ok((nodes, Vec::new()));
    }
    let rest = nodes.split_off(nodes.len().min(primaries.len() + FALLBACKS_QUERIED));
    Ok((nodes, rest.iter().map(|(node, _)| node.name.clone()).collect()))
}

/// Queries one node for its copy of an item. Returns a description of the failure on error.
async fn query_replica(
    map: &ClusterMap,
    node: &Arc<RemoteNode>,
    changed: &Notify,
    partition: PartitionId,
    request: &InspectRequest,
    deadline: Instant,
) -> Result<ReplicaReport, String> {
    let connection = wait_for_connection(node, changed, partition, deadline).await?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    let frame = connection.call(Kind::Inspect, map.layout_id(), request, timeout, deadline).await;
    ReplicaReport::decode(frame.map_err(|error| error.to_string())?)
}

/// Waits until the connection to the node's shard for `partition` is up, or until `deadline`.
async fn wait_for_connection(
    node: &Arc<RemoteNode>,
    changed: &Notify,
    partition: PartitionId,
    deadline: Instant,
) -> Result<Arc<NodeConnection>, String> {
    loop {
        let mut change = std::pin::pin!(changed.notified());
        // Register first, so that a change between the check and the wait is not missed.
        change.as_mut().enable();
        if let Some(connection) = node.connection(partition).filter(|connection| connection.is_up()) {
            return Ok(connection);
        }
        // The seed route opens only on a call after the grace period.
        tokio::time::timeout_at(deadline.min(Instant::now() + CONNECT_GRACE), change).await.unwrap_or_default();
        if Instant::now() >= deadline {
            let reason = node.down_reason(partition);
            let prefix = format!("{}: ", node.name);
            return Err(reason.strip_prefix(&prefix).unwrap_or(&reason).to_owned());
        }
    }
}
