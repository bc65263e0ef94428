//! The client's routing table: the cluster view, its layout and the nodes. A newer view creates a new map, which reuses
//! unchanged nodes and their connections.
//!
//! A layout names the *intended* owners of a partition. During a rebalance, a node that has not taken over yet forwards
//! requests and flags its replies. The client then prefers the other owners for a while to avoid the extra hop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::formats::ClusterFormats;
use quorate_protocol::latency::{Distance, PeerRank};
use quorate_protocol::ring::{KeyHash, Layout, LayoutId, Member, PreferenceList, partition_of};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::wire::{Header, NodeStatus, ViewReply};
use tokio::sync::Notify;

use crate::admin::AdminClient;
use crate::connection::NodeConnection;
use crate::dialer::Dialer;
use crate::node::{Reachability, RemoteNode};
use crate::out_nodes::OutNodes;

/// The client's routing table, which maps partitions to nodes.
pub(crate) struct ClusterMap {
    pub(crate) view: ViewReply,
    layout: Layout,
    /// The out nodes, as the member that supplied the view saw them.
    pub(crate) out: OutNodes,
    /// The cluster's format levels, as that member knew them.
    pub(crate) formats: ClusterFormats,
    /// All cluster members, in ascending order of node ID.
    nodes: Vec<Arc<RemoteNode>>,
    /// The members that can own partitions, in the order of [`Layout::nodes`].
    layout_nodes: Vec<Arc<RemoteNode>>,
    /// For each partition, the replicas that recently forwarded a request instead of coordinating it. The client tries
    /// them last. The low byte of an entry is a bitmask of positions in the partition's replica list. The other bits
    /// hold the time of the last update, in seconds since `created_at`.
    forwarding: Vec<AtomicU64>,
    created_at: Instant,
}

/// The time for which the client avoids a replica that forwarded a request instead of coordinating it. During this
/// time, the replica is tried last. Afterward, it may have finished taking over the partition.
const FORWARDING_PENALTY: Duration = Duration::from_secs(10);

/// A subset of a partition's replicas, such as those that a request has tried. Each bit stands for one position in the
/// partition's replica list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OwnerSet(u8);

const _: () = assert!(REPLICAS_MAX <= 8, "every owner slot must fit in the 8 bits of OwnerSet");

impl OwnerSet {
    pub(crate) const fn insert(&mut self, slot: usize) {
        self.0 |= 1 << slot;
    }

    pub(crate) const fn contains(self, slot: usize) -> bool {
        self.0 & (1 << slot) != 0
    }
}

/// The nodes that a request has tried in the current retry round.
#[derive(Debug, Clone, Default)]
pub(crate) struct TriedNodes {
    owners: OwnerSet,
    /// The nodes that the request was sent to and that are not replicas of its partition. The list is usually empty, so
    /// it does not allocate.
    others: Vec<NodeId>,
}

impl TriedNodes {
    pub(crate) fn add(&mut self, candidate: &Candidate) {
        match candidate.slot {
            Some(slot) => self.owners.insert(slot),
            None => self.others.push(candidate.node.id),
        }
    }

    pub(crate) fn remove(&mut self, candidate: &Candidate) {
        match candidate.slot {
            Some(slot) => self.owners.0 &= !(1 << slot),
            None => self.others.retain(|node| *node != candidate.node.id),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.owners.0 == 0 && self.others.is_empty()
    }

    pub(crate) const fn has_non_owner(&self) -> bool {
        !self.others.is_empty()
    }

    const fn len(&self) -> usize {
        self.owners.0.count_ones() as usize + self.others.len()
    }
}

/// The set of nodes that a request may be sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeScope {
    /// The request may go to any node if no replica of its partition is reachable. That node forwards the request or
    /// acts as a fallback replica.
    AnyNode,
    /// The request may go only to replicas of its partition. Used after a replica has replied, because other nodes
    /// would just forward the request to that replica again.
    Owners,
}

/// The result of selecting a node for the next attempt of a request.
pub(crate) enum NodeChoice {
    /// A node is connected and can take the request now.
    Ready(Candidate),
    /// No node is ready yet, but a connection is being established.
    Connecting,
    /// All eligible nodes are down or have been tried.
    Exhausted,
}

/// A connected node to which a request can be sent.
#[derive(Clone)]
pub(crate) struct Candidate {
    /// The node's position in the replica list of the request's partition, or `None` if the node is not a replica.
    pub(crate) slot: Option<usize>,
    pub(crate) node: Arc<RemoteNode>,
    pub(crate) connection: Arc<NodeConnection>,
}

/// Maximum number of concurrent connection attempts that one request makes to nodes that are not replicas of its
/// partition. Seeds are exempt, because they may be the only nodes that the client can reach.
const CONNECTING_MAX: usize = 2;

impl ClusterMap {
    /// Builds the client's routing table from the cluster's member list and partition assignment. If a node has the
    /// same name and address as in the previous table `old`, its connections are reused.
    pub(crate) fn new(
        view: ViewReply,
        layout: Layout,
        status: &NodeStatus,
        old: Option<&Self>,
        dialer: &Arc<Dialer>,
        changed: &Arc<Notify>,
    ) -> Self {
        let node = |member: &Member| match old.and_then(|old| old.node(member.id)) {
            Some(node) if node.address == member.address && node.name == member.name => node.clone(),
            _ => RemoteNode::new(member, dialer.clone(), changed.clone()),
        };
        let nodes: Vec<_> = view.roster.members().iter().map(node).collect();
        let in_layout = |node: &&Arc<RemoteNode>| layout.nodes().binary_search(&node.id).is_ok();
        let layout_nodes: Vec<_> = nodes.iter().filter(in_layout).cloned().collect();
        assert!(layout_nodes.len() == layout.nodes().len(), "a validated layout contains only roster members");
        let forwarding = layout.partitions().map(|_| AtomicU64::new(0)).collect();
        let out = OutNodes::new(&layout, [status]);
        let formats = status.formats.cluster;
        Self { view, layout, out, formats, nodes, layout_nodes, forwarding, created_at: Instant::now() }
    }

    /// Returns the members in the order in which to try a request that any of them can serve: connected ones and seeds
    /// first, and out nodes last.
    pub(crate) fn nodes_by_preference(&self) -> Vec<Arc<RemoteNode>> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|node| (self.out.contains(node.id), !node.is_up(), node.seed_address().is_none()));
        nodes
    }

    /// Records that a replica of `partition` forwarded a request instead of coordinating it, so that the client prefers
    /// other nodes for a while. `slot` is the replica's position in the partition's replica list.
    pub(crate) fn record_forwarded(&self, partition: PartitionId, slot: usize) {
        let Some(entry) = self.forwarding.get(partition.as_index()) else { return };
        let mut slots = self.forwarding_owners(partition);
        slots.insert(slot);
        entry.store(self.created_at.elapsed().as_secs() << u8::BITS | u64::from(slots.0), Ordering::Relaxed);
    }

    /// Returns the replicas of `partition` that recently forwarded a request to another node instead of coordinating
    /// it.
    fn forwarding_owners(&self, partition: PartitionId) -> OwnerSet {
        let entry = self.forwarding.get(partition.as_index()).map_or(0, |entry| entry.load(Ordering::Relaxed));
        // Fast path: without a rebalance, there is no need to read the clock.
        if entry == 0 {
            return OwnerSet::default();
        }
        let [slots, ..] = entry.to_le_bytes();
        let age = self.created_at.elapsed().saturating_sub(Duration::from_secs(entry >> u8::BITS));
        if age < FORWARDING_PENALTY { OwnerSet(slots) } else { OwnerSet::default() }
    }

    pub(crate) const fn ring(&self) -> &Layout {
        &self.layout
    }

    pub(crate) const fn layout_id(&self) -> LayoutId {
        self.layout.id()
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<&Arc<RemoteNode>> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    pub(crate) fn nodes(&self) -> &[Arc<RemoteNode>] {
        &self.nodes
    }

    /// Returns the members that are not written off.
    pub(crate) fn counted_nodes(&self) -> impl Iterator<Item = &Arc<RemoteNode>> {
        self.nodes.iter().filter(|node| !self.layout.is_written_off(node.id))
    }

    /// Records the address and the shard ports of the node that served the view. Reusing the ports saves a handshake
    /// for a command that sends only one request.
    pub(crate) fn record_seed(&self, seed: &AdminClient) {
        if let Some(node) = seed.node().and_then(|id| self.node(id)) {
            node.set_shard_ports(&seed.hello().shard_ports);
            node.set_seed_route(seed.remote_address());
        }
    }

    pub(crate) fn partition_of(&self, address: &Address) -> PartitionId {
        partition_of(KeyHash::of(address, self.view.parameters.hash_seed), self.layout.partition_bits())
    }

    /// Returns the nodes that own a partition, in preference list order and each with its position in that list.
    pub(crate) fn owners(&self, partition: PartitionId) -> impl Iterator<Item = (usize, &Arc<RemoteNode>)> {
        let indices = self.layout.owner_indices(partition).iter().enumerate();
        indices.filter_map(|(slot, index)| Some((slot, self.layout_nodes.get(usize::from(*index))?)))
    }

    /// Returns the number of nodes that replicate each partition.
    pub(crate) fn replicas(&self) -> usize {
        self.layout.replica_set_size()
    }

    /// Selects a coordinator for a request to `partition`, among the nodes that the request has not tried yet.
    ///
    /// Prefers the first connected replica in the partition's preference list. The first positions of those lists are
    /// spread evenly over the nodes, so no other load balancing is needed. When all clients use the same coordinator
    /// for a key, the key's version vector stays short and its item stays in one cache.
    ///
    /// A replica that is much slower or farther than the others is used only if there is no better one, and is pinged
    /// to detect a change.
    ///
    /// If no replica is reachable, the rest of the preference list is tried in order. Nodes that are suspected of
    /// having failed come last, even if they are replicas.
    pub(crate) fn pick(&self, partition: PartitionId, tried: &TriedNodes, scope: NodeScope) -> NodeChoice {
        let mut suspect = None;
        let mut best: Option<((PeerRank, Distance), Candidate)> = None;
        let forwarding = self.forwarding_owners(partition);
        for (slot, node) in self.owners(partition).filter(|(slot, _)| !tried.owners.contains(*slot)) {
            match node.reachability(partition) {
                Reachability::Up(connection) => {
                    let suspicious = connection.is_suspect() || forwarding.contains(slot);
                    let candidate = Candidate { slot: Some(slot), node: node.clone(), connection };
                    if suspicious {
                        suspect.get_or_insert(candidate);
                        continue;
                    }
                    let preference = candidate.connection.preference();
                    let is_ideal = preference == (PeerRank::Normal, Distance::NEARBY);
                    if !is_ideal || best.is_some() {
                        candidate.connection.ping_if_due();
                    }
                    if is_ideal {
                        return NodeChoice::Ready(candidate);
                    }
                    if best.as_ref().is_none_or(|(best_preference, _)| preference < *best_preference) {
                        best = Some((preference, candidate));
                    }
                }
                // Avoid opening more connections while this one may still succeed.
                Reachability::Connecting if suspect.is_none() && best.is_none() => return NodeChoice::Connecting,
                Reachability::Connecting | Reachability::Down => {}
            }
        }
        if let Some((_, candidate)) = best {
            return NodeChoice::Ready(candidate);
        }
        if scope == NodeScope::Owners {
            return suspect.map_or(NodeChoice::Exhausted, NodeChoice::Ready);
        }
        let mut connecting = 0;
        for node in self.fallbacks(partition).filter(|node| !tried.others.contains(&node.id)) {
            if connecting >= CONNECTING_MAX && node.seed_address().is_none() {
                continue;
            }
            match node.reachability(partition) {
                Reachability::Up(connection) => {
                    let suspicious = connection.is_suspect();
                    let candidate = Candidate { slot: None, node: node.clone(), connection };
                    if !suspicious {
                        return NodeChoice::Ready(candidate);
                    }
                    suspect.get_or_insert(candidate);
                }
                Reachability::Connecting => connecting += 1,
                Reachability::Down => {}
            }
        }
        match suspect {
            _ if connecting > 0 => NodeChoice::Connecting,
            Some(candidate) => NodeChoice::Ready(candidate),
            None => NodeChoice::Exhausted,
        }
    }

    /// Returns whether a node in `scope` that the request has not tried may still complete its first handshake.
    pub(crate) fn awaits_node(&self, partition: PartitionId, tried: &TriedNodes, scope: NodeScope) -> bool {
        let mut others = self.fallbacks(partition).filter(|node| !tried.others.contains(&node.id)).take(CONNECTING_MAX);
        self.owners(partition).any(|(slot, node)| !tried.owners.contains(slot) && node.may_connect(partition))
            || scope == NodeScope::AnyNode && others.any(|node| node.may_connect(partition))
    }

    /// Measures the latency of the owners of `partition`, and connects to them if necessary.
    pub(crate) fn ping_owners(&self, partition: PartitionId) {
        for (_, node) in self.owners(partition) {
            if let Reachability::Up(connection) = node.reachability(partition) {
                connection.ping_if_due();
            }
        }
    }

    /// Returns the nodes to try when no replica of `partition` is reachable: the rest of the preference list, and then
    /// the members that own nothing.
    fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = &Arc<RemoteNode>> {
        let listed = PreferenceList::of(&self.layout, partition).fallbacks.into_iter().filter_map(|id| self.node(id));
        listed.chain(self.nodes.iter().filter(|node| self.layout.nodes().binary_search(&node.id).is_err()))
    }

    /// Returns the number of nodes that a request has not tried yet. `scope` selects whether all nodes count or only
    /// the partition's replicas.
    pub(crate) fn untried(&self, tried: &TriedNodes, scope: NodeScope) -> usize {
        let all = match scope {
            NodeScope::AnyNode => self.nodes.len(),
            NodeScope::Owners => self.replicas() + tried.others.len(),
        };
        all.saturating_sub(tried.len())
    }

    /// Returns whether a reply's header shows that the client's routing table needs a refresh. That is the case if the
    /// replying node uses a different partition assignment that is at least as new as the client's.
    pub(crate) const fn is_stale(&self, header: &Header) -> bool {
        let known = self.layout.id();
        header.layout_number != 0 && header.layout_number >= known.number() && !header.has_layout(known)
    }
}
