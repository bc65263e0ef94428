//! Inspection of the local copy of an item on each node of its preference list.
//!
//! This is a diagnostic tool for explaining the result of a read. Unlike a read, it merges nothing, needs no quorum and
//! does not substitute fallbacks for unreachable nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_protocol::ring::{KeyHash, PreferenceList};
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::version::{ConflictPolicy, Dot, ItemHeader, Siblings};
use quorate_protocol::wire::{InspectReply, InspectRequest, InspectResult, Kind};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::Client;
use crate::cluster_map::ClusterMap;
use crate::connection::NodeConnection;
use crate::error::ClientError;
use crate::node::{CONNECT_GRACE, RemoteNode};

/// Maximum number of fallback nodes that an inspection queries. The first fallbacks in the preference list are the ones
/// that receive hints.
pub const FALLBACKS_QUERIED: usize = 8;

/// A diagnostic report of what the nodes in an item's preference list store for that item.
#[derive(Debug)]
pub struct Inspection {
    /// The hash of the item's key.
    pub hash: KeyHash,
    /// The partition that the item belongs to.
    pub partition: PartitionId,
    /// The queried nodes, in preference list order.
    pub replicas: Vec<InspectedReplica>,
    /// The names of the remaining fallback nodes, which were not queried.
    pub not_queried: Vec<String>,
}

/// The outcome of asking one node for its local copy of an item, for comparison with the other replicas.
#[derive(Debug)]
pub struct InspectedReplica {
    /// The node's ID.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Whether the node owns the partition. Other nodes can only hold hints.
    pub primary: bool,
    /// The node's description of its copy of the item, or the reason that the query failed.
    pub report: Result<ReplicaReport, String>,
}

/// A node's description of its local copy of an item.
#[derive(Debug)]
pub struct ReplicaReport {
    /// The contents of the node's copy.
    pub contents: ReplicaContents,
    /// Whether the node may have lost acknowledged writes, so that its copy does not count toward R.
    pub unverified: bool,
    /// Whether the reported copy was merged from writes that the node holds for hinted handoff to the item's owners.
    pub hinted: bool,
}

/// The state of one node's copy of an item: present, absent or unreadable.
#[derive(Debug)]
pub enum ReplicaContents {
    /// The item's versions without their values, and the length in bytes of each version's value.
    Item(Siblings, Vec<usize>),
    /// The node has no copy of the item.
    Absent,
    /// The node cannot read its copy, for the given reason.
    Unreadable(String),
}

/// The differences between one replica's copy of an item and the merge of all copies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaLag {
    /// Versions that the replica has not received.
    pub missing: Vec<Dot>,
    /// Versions that the replica still holds although another node has replaced them.
    pub replaced: Vec<Dot>,
    /// Whether the replica has the right versions but an outdated version vector.
    pub stale_vector: bool,
}

impl ReplicaLag {
    /// Returns whether the replica's copy differs from the merged item.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        *self != Self::default()
    }
}

impl Inspection {
    /// Returns the merge of all reported copies.
    #[must_use]
    pub fn join(&self) -> Siblings {
        let mut join = Siblings::default();
        for item in self.replicas.iter().filter_map(InspectedReplica::item) {
            // This is also correct for LWW tables: the version vector of an up-to-date copy covers the versions that it
            // dropped, so that copy equals this merge.
            join.join(item, ConflictPolicy::Siblings);
        }
        join
    }
}

impl InspectedReplica {
    fn item(&self) -> Option<&Siblings> {
        match self.report.as_ref().ok()?.contents {
            ReplicaContents::Item(ref item, _) => Some(item),
            ReplicaContents::Absent | ReplicaContents::Unreadable(_) => None,
        }
    }

    /// Reports how far this replica's copy of an item is behind `join`, the merge of all reported copies.
    ///
    /// Returns `None` if the node is not an owner, did not respond or cannot read its copy.
    #[must_use]
    pub fn lag(&self, join: &Siblings) -> Option<ReplicaLag> {
        let absent = Siblings::default();
        let item = match &self.report.as_ref().ok().filter(|_| self.primary)?.contents {
            ReplicaContents::Item(item, _) => item,
            ReplicaContents::Absent => &absent,
            ReplicaContents::Unreadable(_) => return None,
        };
        let dots = |item: &Siblings| item.versions().iter().map(|version| version.dot).collect::<BTreeSet<_>>();
        let (ours, all) = (dots(item), dots(join));
        let missing: Vec<Dot> = all.difference(&ours).copied().collect();
        let replaced: Vec<Dot> = ours.difference(&all).copied().collect();
        let stale_vector = missing.is_empty() && replaced.is_empty() && item.context() != join.context();
        Some(ReplicaLag { missing, replaced, stale_vector })
    }
}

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
            let (map, changed) = (map.clone(), self.0.changed.clone());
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
    let frame = connection.call(Kind::Inspect, map.layout_id(), request, deadline).await;
    let frame = frame.map_err(|error| error.to_string())?;
    let malformed = |error: &dyn std::fmt::Display| format!("malformed response: {error}");
    if frame.kind() != Some(Kind::InspectReply) {
        return Err(malformed(&format_args!("unexpected frame kind {}", frame.header.kind)));
    }
    let InspectReply { result: found, unverified, hinted } =
        InspectReply::decode(frame.body).map_err(|error| malformed(&error))?;
    let contents = match found {
        InspectResult::Absent => ReplicaContents::Absent,
        InspectResult::Unreadable(reason) => ReplicaContents::Unreadable(reason),
        InspectResult::Header(bytes) => {
            let header = ItemHeader::decode(&bytes).map_err(|error| malformed(&error))?;
            let lengths = ItemHeader::value_lengths(&bytes).map_err(|error| malformed(&error))?;
            ReplicaContents::Item(header.into_parts().0, lengths)
        }
    };
    Ok(ReplicaReport { contents, unverified, hinted })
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::types::{ActorId, Expiry, Hlc, WriteId};
    use quorate_protocol::version::{CausalContext, Version};

    use super::*;

    fn dot(counter: u64) -> Dot {
        Dot::new(ActorId::new(7), counter)
    }

    fn put(item: &mut Siblings, counter: u64, seen: &CausalContext) {
        let (dot, write_id) = (dot(counter), WriteId::new(counter.into()));
        let version = Version {
            dot,
            hlc: Hlc::ZERO,
            write_id,
            tombstone: false,
            expires_at: Expiry::NEVER,
            context_hash: 0,
            policy_flipped: false,
            replaceable: false,
            preserved_time: None,
            checksum: 0,
            value: Bytes::new(),
        };
        item.put(seen, version, ConflictPolicy::Siblings);
    }

    fn replica(primary: bool, contents: ReplicaContents) -> InspectedReplica {
        let report = Ok(ReplicaReport { contents, unverified: false, hinted: !primary });
        InspectedReplica { node: NodeId::new(1), name: "n1".to_owned(), primary, report }
    }

    fn contents_of(item: &Siblings) -> ReplicaContents {
        ReplicaContents::Item(item.clone(), vec![0; item.versions().len()])
    }

    #[test]
    fn replica_lag_is_relative_to_the_merge_of_all_copies() {
        let mut old = Siblings::default();
        put(&mut old, 1, &CausalContext::default());
        let mut both = old.clone();
        put(&mut both, 2, &CausalContext::default());
        let mut newest = both.clone();
        put(&mut newest, 3, &CausalContext::of(&both));
        let replicas = vec![
            replica(true, contents_of(&newest)),
            replica(true, contents_of(&both)),
            replica(true, ReplicaContents::Absent),
            replica(true, ReplicaContents::Unreadable("corrupt".to_owned())),
            replica(false, contents_of(&old)),
        ];
        let hash = KeyHash::from_bits(1);
        let seen = Inspection { hash, partition: PartitionId::new(0), replicas, not_queried: Vec::new() };
        let join = seen.join();
        assert_eq!(join, newest);
        let found: Vec<_> = seen.replicas.iter().map(|replica| replica.lag(&join)).collect();
        let behind = |missing: &[u64], replaced: &[u64]| {
            let dots = |counters: &[u64]| counters.iter().map(|counter| dot(*counter)).collect();
            Some(ReplicaLag { missing: dots(missing), replaced: dots(replaced), stale_vector: false })
        };
        assert_eq!(found, [behind(&[], &[]), behind(&[3], &[1, 2]), behind(&[3], &[]), None, None]);
        assert!(!found[0].as_ref().is_some_and(ReplicaLag::is_behind));
    }
}
