//! What a client knows of its cluster: the view, the layout that it names, and the nodes. A newer view makes a new map,
//! which takes over the nodes that are still where they were, connections included.
//!
//! A layout says who is *to* own a partition. Who does not yet passes requests on, and its answers say so: it is then
//! asked after the others for a while, which saves the way through it while partitions move.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::ring::{KeyHash, Layout, LayoutId, Member, PreferenceList, partition_of};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::wire::{Header, ViewReply};
use tokio::sync::Notify;

use crate::connection::NodeConnection;
use crate::dialer::Dialer;
use crate::node::{Reachability, RemoteNode};

/// A client's map of its cluster.
pub(crate) struct ClusterMap {
    pub(crate) view: ViewReply,
    layout: Layout,
    /// As the roster has them: all members, by rising id.
    nodes: Vec<Arc<RemoteNode>>,
    /// As [`Layout::nodes`] has them: those that may own partitions.
    layout_nodes: Vec<Arc<RemoteNode>>,
    /// Of each partition, which owners pass requests on, as [`OwnerSet`], below when that was learned, in seconds.
    forwarding: Vec<AtomicU64>,
    created_at: Instant,
}

/// An owner that has passed a request on is asked after the others for so long: by then it may have taken over.
const FORWARDING_PENALTY: Duration = Duration::from_secs(10);

/// Some of a partition's owners, by their place in the layout's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OwnerSet(u8);

const _: () = assert!(REPLICAS_MAX <= 8, "a slot is a bit of a byte");

impl OwnerSet {
    pub(crate) const fn insert(&mut self, slot: usize) {
        self.0 |= 1 << slot;
    }

    pub(crate) const fn contains(self, slot: usize) -> bool {
        self.0 & (1 << slot) != 0
    }
}

/// Who was tried.
#[derive(Debug, Clone, Default)]
pub(crate) struct TriedNodes {
    owners: OwnerSet,
    /// Nodes that are no owners. Mostly none, so it allocates nothing.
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

    const fn len(&self) -> usize {
        self.owners.0.count_ones() as usize + self.others.len()
    }
}

/// Who may be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeScope {
    /// Owners, and when none of them can be reached, any other node: it passes the request on, or stands in.
    AnyNode,
    /// Owners only: one of them has answered already, and others could only ask it again.
    Owners,
}

/// Whom to ask.
pub(crate) enum NodeChoice {
    /// Somebody who can be asked now.
    Ready(Candidate),
    /// Nobody yet, but one that is being connected.
    Connecting,
    /// All others are down, or were tried.
    Exhausted,
}

/// A node that can be asked.
pub(crate) struct Candidate {
    /// Its place among the owners, if it is one.
    pub(crate) slot: Option<usize>,
    pub(crate) node: Arc<RemoteNode>,
    pub(crate) connection: Arc<NodeConnection>,
}

/// Nodes beside the owners that are being connected at once on behalf of one request.
const CONNECTING_MAX: usize = 2;

impl ClusterMap {
    /// The map that a view and the layout it names draw. `old` lends its nodes.
    pub(crate) fn new(
        view: ViewReply,
        layout: Layout,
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
        assert!(layout_nodes.len() == layout.nodes().len(), "a layout is refused that names a node which is no member");
        let forwarding = layout.partitions().map(|_| AtomicU64::new(0)).collect();
        Self { view, layout, nodes, layout_nodes, forwarding, created_at: Instant::now() }
    }

    /// An owner's answer came from somebody else.
    pub(crate) fn record_forwarded(&self, partition: PartitionId, slot: usize) {
        let Some(entry) = self.forwarding.get(partition.as_index()) else { return };
        let mut slots = self.forwarding_owners(partition);
        slots.insert(slot);
        entry.store(self.created_at.elapsed().as_secs() << u8::BITS | u64::from(slots.0), Ordering::Relaxed);
    }

    /// The owners of a partition that passed requests on a short time ago.
    fn forwarding_owners(&self, partition: PartitionId) -> OwnerSet {
        let entry = self.forwarding.get(partition.as_index()).map_or(0, |entry| entry.load(Ordering::Relaxed));
        // Nearly always: nothing moves, and no clock is read.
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

    pub(crate) fn partition_of(&self, address: &Address) -> PartitionId {
        partition_of(KeyHash::of(address, self.view.parameters.hash_seed), self.layout.partition_bits())
    }

    /// A partition's owners in the layout's order, with their slots.
    pub(crate) fn owners(&self, partition: PartitionId) -> impl Iterator<Item = (usize, &Arc<RemoteNode>)> {
        let indices = self.layout.owner_indices(partition).iter().enumerate();
        indices.filter_map(|(slot, index)| Some((slot, self.layout_nodes.get(usize::from(*index))?)))
    }

    /// Owners of each partition.
    pub(crate) fn replicas(&self) -> usize {
        self.layout.replica_set_size()
    }

    /// Whom to ask next for a partition, of those that were not tried.
    ///
    /// The first owner that is up, in the layout's order. First owners are spread evenly over the nodes, so no other
    /// spreading is needed; and as long as everyone asks the same owner for a key, that owner coordinates its writes,
    /// which keeps the key's version vector short and its item in one cache. When no owner can be reached, the others
    /// are asked in the order in which they would stand in. A suspect comes last, whatever it is.
    pub(crate) fn pick(&self, partition: PartitionId, tried: &TriedNodes, scope: NodeScope) -> NodeChoice {
        let mut suspect = None;
        let forwarding = self.forwarding_owners(partition);
        for (slot, node) in self.owners(partition).filter(|(slot, _)| !tried.owners.contains(*slot)) {
            match node.reachability(partition) {
                Reachability::Up(connection) => {
                    let suspicious = connection.is_suspect() || forwarding.contains(slot);
                    let candidate = Candidate { slot: Some(slot), node: node.clone(), connection };
                    if !suspicious {
                        return NodeChoice::Ready(candidate);
                    }
                    suspect.get_or_insert(candidate);
                }
                // Others are not even connected to while this one may still come.
                Reachability::Connecting if suspect.is_none() => return NodeChoice::Connecting,
                Reachability::Connecting | Reachability::Down => {}
            }
        }
        if scope == NodeScope::Owners {
            return suspect.map_or(NodeChoice::Exhausted, NodeChoice::Ready);
        }
        let mut connecting = 0;
        for node in self.fallbacks(partition).filter(|node| !tried.others.contains(&node.id)) {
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
            if connecting == CONNECTING_MAX {
                break;
            }
        }
        match suspect {
            _ if connecting > 0 => NodeChoice::Connecting,
            Some(candidate) => NodeChoice::Ready(candidate),
            None => NodeChoice::Exhausted,
        }
    }

    /// The nodes that are no owners of a partition, in the order in which they stand in for owners.
    fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = &Arc<RemoteNode>> {
        PreferenceList::of(&self.layout, partition).fallbacks.into_iter().filter_map(|id| self.node(id))
    }

    /// How many nodes may still be asked.
    pub(crate) fn untried(&self, tried: &TriedNodes, scope: NodeScope) -> usize {
        let all = match scope {
            NodeScope::AnyNode => self.nodes.len(),
            NodeScope::Owners => self.replicas() + tried.others.len(),
        };
        all.saturating_sub(tried.len())
    }

    /// Whether an answer shows that there is a layout this map does not know.
    pub(crate) const fn is_stale(&self, header: &Header) -> bool {
        let known = self.layout.id();
        header.layout_number != 0 && header.layout_number >= known.number() && !header.has_layout(known)
    }
}
