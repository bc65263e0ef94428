//! Layouts: assignments of partitions to nodes, identified by a sequence number and a content hash.

use super::healing::{HealingState, OutStage};
use super::layout_record::{LayoutError, LayoutId, LayoutRecord, MAJOR_STEP, RingParameters};
use super::plan::{Scatter, plan};
use super::replan::{Priority, rearrange};
use super::{LayoutNode, Member, Roster};
use crate::types::{NodeId, PartitionId};

/// The author of automatic layouts. No administrator's name has a space.
const HEALING_AUTHOR: &str = "automatic healing";

/// A versioned assignment of every partition to the nodes that should own it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    id: LayoutId,
    /// The node IDs in ascending order. Owners are stored as indices into this list.
    nodes: Vec<NodeId>,
    record: LayoutRecord,
}

impl Layout {
    /// Plans layout number 1 of a new cluster. Fails if `parameters` are out of range.
    pub fn initial(roster: &Roster, parameters: RingParameters) -> Result<Self, LayoutError> {
        Self::initial_with(roster, parameters, Scatter::for_cluster(roster.members().len(), parameters.replicas))
    }

    /// Plans layout number 1 like [`Layout::initial`], with the given scatter width.
    pub fn initial_with(roster: &Roster, parameters: RingParameters, scatter: Scatter) -> Result<Self, LayoutError> {
        parameters.validate()?;
        let layout_node =
            |member: &Member| LayoutNode { node: member.id, zone: member.zone.clone(), weight: member.weight };
        let nodes: Vec<LayoutNode> = roster.members().iter().map(layout_node).collect();
        let owners = plan(&nodes, parameters, scatter);
        Ok(Self::from(LayoutRecord {
            number: 1,
            parent: LayoutId::default(),
            parameters,
            nodes,
            owners,
            leaving: Vec::new(),
            paused: false,
            author: String::new(),
            healing: HealingState::default(),
        }))
    }

    /// Recomputes a cluster's first partition layout for a caller that knows only its ID. Fails if the resulting ID is
    /// not `claimed`.
    pub fn verified(roster: &Roster, parameters: RingParameters, claimed: LayoutId) -> Result<Self, LayoutError> {
        let computed = Self::initial(roster, parameters)?;
        if computed.id == claimed {
            return Ok(computed);
        }
        Err(LayoutError::IdMismatch { claimed, computed: computed.id })
    }

    /// Decodes a partition layout, and checks it against the ID, member list and ring parameters that came with it.
    pub fn resolve(
        claimed: LayoutId,
        record: &[u8],
        roster: &Roster,
        parameters: RingParameters,
    ) -> Result<Self, LayoutError> {
        let layout = Self::from_record(record)?;
        if layout.id != claimed || layout.parameters() != parameters {
            return Err(LayoutError::UnexpectedLayout { claimed, received: layout.id });
        }
        match layout.nodes.iter().find(|node| roster.member(**node).is_none()) {
            Some(non_member) => Err(LayoutError::NotMember(*non_member)),
            None => Ok(layout),
        }
    }

    /// Plans the next layout, which assigns all partitions to `layout_nodes` and moves the fewest replicas
    /// ([`replan`]).
    ///
    /// `leaving` lists all members that must drain and leave, including those from earlier layouts that have not been
    /// removed yet. `author` is the administrator who makes the change. Fails if the result is not a valid layout.
    pub fn next(&self, layout_nodes: Vec<LayoutNode>, leaving: Vec<NodeId>, author: &str) -> Result<Self, LayoutError> {
        self.next_with_replicas(self.parameters().replicas, layout_nodes, leaving, author)
    }

    /// Plans the next layout like [`Layout::next`], with the replication factor `replicas`.
    pub fn next_with_replicas(
        &self,
        replicas: u8,
        mut layout_nodes: Vec<LayoutNode>,
        mut leaving: Vec<NodeId>,
        author: &str,
    ) -> Result<Self, LayoutError> {
        layout_nodes.sort();
        leaving.sort();
        if layout_nodes.is_empty() {
            return Err(LayoutError::Nodes { owning: 0, leaving: leaving.len() });
        }
        let parameters = RingParameters { replicas, ..self.parameters() };
        parameters.validate()?;
        let owners = replan_with_replicas(self, &layout_nodes, replicas);
        let mut healing = self.record.healing.clone();
        healing.out.retain(|node, _| !leaving.contains(node) && layout_nodes.iter().all(|member| member.node != *node));
        self.successor(
            LayoutRecord {
                parameters,
                nodes: layout_nodes,
                owners,
                leaving,
                paused: false,
                healing,
                ..self.record.clone()
            },
            author,
        )
    }

    /// Returns the next layout, with the same owners and with rebalancing paused or resumed.
    pub fn with_pause(&self, paused: bool, author: &str) -> Result<Self, LayoutError> {
        self.successor(LayoutRecord { paused, ..self.record.clone() }, author)
    }

    /// Returns the next layout, with the nodes and owners of `earlier`. This undoes a change.
    pub fn revert_to(&self, earlier: &Self, author: &str) -> Result<Self, LayoutError> {
        self.successor(earlier.record.clone(), author)
    }

    /// Gives the layout the number after its parent's, for the simulator. With healing, that is an injected bug.
    #[cfg(feature = "fault-injection")]
    #[must_use]
    pub fn with_consecutive_number(self) -> Self {
        Self::from(LayoutRecord { number: self.record.parent.number() + 1, ..self.record })
    }

    /// Returns the next automatic layout, with `owners` as [`replan`] returns them for the sorted `nodes`. Fails if it
    /// is invalid, or if the minor part of the number would overflow.
    pub fn next_automatic(
        &self,
        nodes: Vec<LayoutNode>,
        owners: Vec<u16>,
        healing: HealingState,
    ) -> Result<Self, LayoutError> {
        if self.id.minor() + 1 == MAJOR_STEP {
            return Err(LayoutError::TooManyAutomatic);
        }
        let record = LayoutRecord {
            number: self.id.major() * MAJOR_STEP + self.id.minor() + 1,
            parent: self.id,
            nodes,
            owners,
            author: HEALING_AUTHOR.to_owned(),
            healing,
            ..self.record.clone()
        };
        record.validate()?;
        Ok(Self::from(record))
    }

    /// Returns the next automatic layout, in which only the healing state differs.
    pub(super) fn with_healing(&self, healing: HealingState) -> Result<Self, LayoutError> {
        self.next_automatic(self.record.nodes.clone(), self.record.owners.clone(), healing)
    }

    /// Returns `record` as the layout with the next major number; see [`LayoutId`].
    fn successor(&self, record: LayoutRecord, author: &str) -> Result<Self, LayoutError> {
        let number = (self.id.major() + 1).saturating_mul(MAJOR_STEP);
        let record = LayoutRecord { number, parent: self.id, author: author.to_owned(), ..record };
        record.validate()?;
        Ok(Self::from(record))
    }

    /// Encodes the complete partition layout for storage or transmission.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        self.record.to_record(self.id)
    }

    /// Decodes and validates a layout that [`Layout::to_record`] encoded.
    pub fn from_record(record: &[u8]) -> Result<Self, LayoutError> {
        LayoutRecord::from_record(record).map(Self::from)
    }

    /// Puts two replicas of each partition on one node, as an injected bug that the simulator must detect.
    #[cfg(feature = "fault-injection")]
    #[must_use]
    pub fn with_two_copies_on_one_node(mut self) -> Self {
        let size = self.replica_set_size();
        for owners in self.record.owners.chunks_mut(size) {
            if let [first, .., last] = owners {
                *last = *first;
            }
        }
        self
    }

    /// Returns the layout's ID.
    #[must_use]
    pub const fn id(&self) -> LayoutId {
        self.id
    }

    /// Returns the partition count, replication factor and hash seed.
    #[must_use]
    pub const fn parameters(&self) -> RingParameters {
        self.record.parameters
    }

    /// Returns whether this layout replaces the one with the ID `parent`.
    #[must_use]
    pub fn is_child_of(&self, parent: LayoutId) -> bool {
        self.record.parent == parent
    }

    /// Returns whether healing has committed this layout.
    #[must_use]
    pub fn is_automatic(&self) -> bool {
        self.author() == HEALING_AUTHOR
    }

    /// Returns the nodes that are out, and those that have recently returned. It can still list a removed node.
    #[must_use]
    pub const fn healing(&self) -> &HealingState {
        &self.record.healing
    }

    /// Returns whether healing has left `node` without partitions.
    #[must_use]
    pub fn is_out(&self, node: NodeId) -> bool {
        self.record.healing.out.contains_key(&node)
    }

    /// Returns the out nodes for which purge epochs do not wait, including those that are written off.
    pub fn excused(&self) -> impl Iterator<Item = NodeId> {
        self.record.healing.out.iter().filter(|(_, out)| out.stage != OutStage::Awaited).map(|(node, _)| *node)
    }

    /// Returns whether `node` is out, and the cluster needs nothing on its disk.
    #[must_use]
    pub fn is_written_off(&self, node: NodeId) -> bool {
        self.record.healing.out.get(&node).is_some_and(|out| out.stage == OutStage::WrittenOff)
    }

    /// Returns the nodes that are written off, each with the Unix time in milliseconds at which it went out.
    pub fn written_off(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let written_off = self.record.healing.out.iter().filter(|(_, out)| out.stage == OutStage::WrittenOff);
        written_off.map(|(node, out)| (*node, out.since_ms))
    }

    /// Returns the layout's nodes with their zones and weights, in ID order.
    #[must_use]
    pub fn layout_nodes(&self) -> &[LayoutNode] {
        &self.record.nodes
    }

    /// Returns the members that must drain their data and leave the cluster, in ID order.
    #[must_use]
    pub fn leaving(&self) -> &[NodeId] {
        &self.record.leaving
    }

    /// Returns whether rebalancing toward this layout is paused.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.record.paused
    }

    /// Returns the name of the administrator who committed the layout. It is empty for the first layout.
    #[must_use]
    pub fn author(&self) -> &str {
        &self.record.author
    }

    /// Returns the layout with the greater ID. This is a semilattice join, so all nodes choose the same layout
    /// regardless of the order in which they receive them.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        // Two administrators or members may have committed the same layout, so the unhashed fields break the tie.
        if (other.id, other.author(), other.healing()) > (self.id, self.author(), self.healing()) {
            other
        } else {
            self
        }
    }

    /// Returns the number of owners per partition: N, or the number of nodes if that is smaller.
    #[must_use]
    pub fn replica_set_size(&self) -> usize {
        self.record.replica_set_size()
    }

    /// Returns the base-2 logarithm of the number of partitions.
    #[must_use]
    pub const fn partition_bits(&self) -> u32 {
        self.record.parameters.partitions.trailing_zeros()
    }

    /// Returns all partition IDs in ascending order.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let last = u16::try_from(self.record.parameters.partitions - 1).unwrap_or(u16::MAX);
        (0..=last).map(PartitionId::new)
    }

    /// Returns all nodes that may own partitions, in ID order.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns the owners of `partition`, in the order in which they are tried as coordinators.
    pub fn owners(&self, partition: PartitionId) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.owner_indices(partition)
            .iter()
            .filter_map(|at| self.nodes.get(usize::from(*at)).copied())
            .collect::<Vec<_>>()
            .into_iter()
    }

    /// Returns the owners of `partition` as indices into [`Layout::nodes`].
    #[must_use]
    pub fn owner_indices(&self, partition: PartitionId) -> &[u16] {
        let size = self.replica_set_size();
        let start = partition.as_index() * size;
        self.record.owners.get(start..start + size).unwrap_or(&[])
    }

    /// Returns whether this layout assigns `partition` to `node`.
    #[must_use]
    pub fn is_owner(&self, partition: PartitionId, node: NodeId) -> bool {
        self.owner_indices(partition).iter().any(|at| self.nodes.get(usize::from(*at)) == Some(&node))
    }

    /// Returns the partitions that this layout assigns to `node`.
    pub fn owned_by(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        self.partitions().filter(move |partition| self.is_owner(*partition, node))
    }
}

impl From<LayoutRecord> for Layout {
    fn from(record: LayoutRecord) -> Self {
        let nodes = record.nodes.iter().map(|layout_node| layout_node.node).collect();
        Self { id: record.id(), nodes, record }
    }
}

/// Reassigns the partitions of `current` to `layout_nodes`, moving the fewest replicas.
///
/// `layout_nodes` must be sorted by node ID. Returns the concatenated owners of all partitions, as indices into
/// `layout_nodes`.
///
/// # Panics
/// Panics if `layout_nodes` is empty.
#[must_use]
pub fn replan(current: &Layout, layout_nodes: &[LayoutNode]) -> Vec<u16> {
    replan_with_replicas(current, layout_nodes, current.parameters().replicas)
}

/// Reassigns the partitions like [`replan`], for the replication factor `replicas`.
///
/// # Panics
/// Panics if `layout_nodes` is empty or `replicas` is 0.
#[must_use]
pub fn replan_with_replicas(current: &Layout, layout_nodes: &[LayoutNode], replicas: u8) -> Vec<u16> {
    assert!(replicas > 0, "a partition needs at least one replica");
    assert!(!layout_nodes.is_empty(), "a layout needs at least one node");
    let before: Vec<_> = current.partitions().map(|at| indices_in(layout_nodes, current.owners(at))).collect();
    rearrange(&before, layout_nodes, RingParameters { replicas, ..current.parameters() }, Priority::FairShares)
}

/// Returns the indices in the sorted `layout_nodes` of those `owners` that it has.
pub(super) fn indices_in(layout_nodes: &[LayoutNode], owners: impl Iterator<Item = NodeId>) -> Vec<u16> {
    let index_of = |node: NodeId| {
        let at = layout_nodes.binary_search_by_key(&node, |layout_node| layout_node.node).ok()?;
        u16::try_from(at).ok()
    };
    owners.filter_map(index_of).collect()
}

#[cfg(test)]
mod tests;
