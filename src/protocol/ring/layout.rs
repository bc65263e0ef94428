//! A layout: the map from partition to owners, numbered and named by its content.

use super::layout_record::{LayoutError, LayoutId, LayoutRecord, RingParameters};
use super::replan::rearrange;
use super::{LayoutNode, Member, Roster, plan};
use crate::types::{NodeId, PartitionId};

/// The map from partition to its owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    id: LayoutId,
    /// Rising by id: a node's index here is its dense number in this layout.
    nodes: Vec<NodeId>,
    record: LayoutRecord,
}

impl Layout {
    /// Layout number 1, as [`plan`] makes it.
    pub fn initial(roster: &Roster, parameters: RingParameters) -> Result<Self, LayoutError> {
        parameters.validate()?;
        let owners = plan(roster, parameters);
        let layout_node =
            |member: &Member| LayoutNode { node: member.id, zone: member.zone.clone(), weight: member.weight };
        Ok(Self::from(LayoutRecord {
            number: 1,
            parent: LayoutId::default(),
            parameters,
            nodes: roster.members().iter().map(layout_node).collect(),
            owners,
            leaving: Vec::new(),
            paused: false,
            author: String::new(),
        }))
    }

    /// Layout number 1 for whoever knows its name only: plans it, and refuses it when it gets another name.
    pub fn verified(roster: &Roster, parameters: RingParameters, claimed: LayoutId) -> Result<Self, LayoutError> {
        let computed = Self::initial(roster, parameters)?;
        if computed.id == claimed {
            Ok(computed)
        } else {
            Err(LayoutError::IdMismatch { claimed, computed: computed.id })
        }
    }

    /// Decodes a layout's record, and checks it against the ID, roster and parameters that came with it.
    pub fn resolve(
        claimed: LayoutId,
        record: &[u8],
        roster: &Roster,
        parameters: RingParameters,
    ) -> Result<Self, LayoutError> {
        let layout = Self::from_record(record)?;
        if layout.id != claimed || layout.parameters() != parameters {
            return Err(LayoutError::UnexpectedLayout { claimed, shown: layout.id });
        }
        match layout.nodes.iter().find(|node| roster.member(**node).is_none()) {
            Some(non_member) => Err(LayoutError::NotMember(*non_member)),
            None => Ok(layout),
        }
    }

    /// The layout after this one in which these nodes own everything, and as few copies move as can ([`replan`]).
    /// `leaving` are all members that are to give away what they hold and go, those of this layout included until they
    /// are gone; `author` is who wants it.
    pub fn next(
        &self,
        mut layout_nodes: Vec<LayoutNode>,
        mut leaving: Vec<NodeId>,
        author: &str,
    ) -> Result<Self, LayoutError> {
        layout_nodes.sort();
        leaving.sort();
        if layout_nodes.is_empty() {
            return Err(LayoutError::Nodes { owning: 0, leaving: leaving.len() });
        }
        let owners = replan(self, &layout_nodes);
        self.successor(
            LayoutRecord { nodes: layout_nodes, owners, leaving, paused: false, ..self.record.clone() },
            author,
        )
    }

    /// The same owners in a layout after this one, towards which nothing moves, or moves again.
    pub fn with_pause(&self, paused: bool, author: &str) -> Result<Self, LayoutError> {
        self.successor(LayoutRecord { paused, ..self.record.clone() }, author)
    }

    /// The owners of an earlier layout in one after this: how a change is undone.
    pub fn revert_to(&self, earlier: &Self, author: &str) -> Result<Self, LayoutError> {
        self.successor(earlier.record.clone(), author)
    }

    fn successor(&self, record: LayoutRecord, author: &str) -> Result<Self, LayoutError> {
        let number = self.id.number().saturating_add(1);
        let record = LayoutRecord { number, parent: self.id, author: author.to_owned(), ..record };
        record.validate()?;
        Ok(Self::from(record))
    }

    /// The whole layout as bytes.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        self.record.to_record(self.id)
    }

    /// Reads [`Layout::to_record`], from a disk or a peer.
    pub fn from_record(record: &[u8]) -> Result<Self, LayoutError> {
        LayoutRecord::from_record(record).map(Self::from)
    }

    /// Breaks the plan, so that the simulated world can prove that it would notice.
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

    /// Its name.
    #[must_use]
    pub const fn id(&self) -> LayoutId {
        self.id
    }

    /// What was chosen when the cluster was created.
    #[must_use]
    pub const fn parameters(&self) -> RingParameters {
        self.record.parameters
    }

    /// The layout that this one changes; that of the first has the number 0.
    #[must_use]
    pub const fn parent(&self) -> LayoutId {
        self.record.parent
    }

    /// What a planner reads of its nodes, by rising id.
    #[must_use]
    pub fn layout_nodes(&self) -> &[LayoutNode] {
        &self.record.nodes
    }

    /// Members that are to give away what they hold and go, by rising id.
    #[must_use]
    pub fn leaving(&self) -> &[NodeId] {
        &self.record.leaving
    }

    /// Whether nothing is to move towards it for now.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.record.paused
    }

    /// Who wanted it; empty for the first.
    #[must_use]
    pub fn author(&self) -> &str {
        &self.record.author
    }

    /// Of two layouts the one that is followed: the greater. A join: whoever hears of both, in whatever order, ends
    /// with the same.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        // One layout may have been made by two.
        if (other.id, other.author()) > (self.id, self.author()) { other } else { self }
    }

    /// Owners of each partition: N, or all nodes while there are fewer.
    #[must_use]
    pub fn replica_set_size(&self) -> usize {
        self.record.replica_set_size()
    }

    /// log2 of the number of partitions.
    #[must_use]
    pub const fn partition_bits(&self) -> u32 {
        self.record.parameters.partitions.trailing_zeros()
    }

    /// All partitions.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let last = u16::try_from(self.record.parameters.partitions - 1).unwrap_or(u16::MAX);
        (0..=last).map(PartitionId::new)
    }

    /// All nodes that may own something, by rising id.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The owners of a partition, in the order in which they are asked to coordinate.
    #[must_use]
    pub fn owners(&self, partition: PartitionId) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.owner_indices(partition)
            .iter()
            .filter_map(|at| self.nodes.get(usize::from(*at)).copied())
            .collect::<Vec<_>>()
            .into_iter()
    }

    /// The owners of a partition as indices into [`Layout::nodes`].
    #[must_use]
    pub fn owner_indices(&self, partition: PartitionId) -> &[u16] {
        let size = self.replica_set_size();
        let start = partition.as_index() * size;
        self.record.owners.get(start..start + size).unwrap_or(&[])
    }

    /// Whether the node owns the partition.
    #[must_use]
    pub fn is_owner(&self, partition: PartitionId, node: NodeId) -> bool {
        self.owner_indices(partition).iter().any(|at| self.nodes.get(usize::from(*at)) == Some(&node))
    }

    /// The partitions that the node owns.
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

/// The owners of every partition after a change: places in `seats`, which rise by node, as a layout has them.
///
/// # Panics
/// When there are no seats.
#[must_use]
pub fn replan(current: &Layout, layout_nodes: &[LayoutNode]) -> Vec<u16> {
    assert!(!layout_nodes.is_empty(), "somebody has to own the partitions");
    let index_of = |node: NodeId| {
        let at = layout_nodes.binary_search_by_key(&node, |layout_node| layout_node.node).ok()?;
        u16::try_from(at).ok()
    };
    let before: Vec<Vec<u16>> =
        current.partitions().map(|at| current.owners(at).filter_map(index_of).collect()).collect();
    rearrange(&before, layout_nodes, current.parameters())
}

#[cfg(test)]
mod tests;
