//! What a layout says, as it is stored and sent: whole, so that whoever gets it checks it and plans nothing.
//!
//! ```text
//!   format u8 | hash u128 | number | parent | parameters | seats | owners | leaving | paused | author
//! ```
//!
//! The fields are postcard's. A planner may change from one version of the program to the next; what it once made does
//! not change with it.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::types::NodeId;
use crate::types::limits::{CONTROL_FRAME_BYTES_MAX, NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX};

/// A node that may own partitions, with all that a planner reads of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LayoutNode {
    /// The node.
    pub node: NodeId,
    /// Its failure zone; empty for one of its own.
    pub zone: String,
    /// Its share of the data relative to the others, 1 to 1,000,000.
    pub weight: u32,
}

/// Longest zone name, bytes.
pub(super) const ZONE_BYTES_MAX: usize = 64;
/// Largest weight of a node.
pub(super) const WEIGHT_MAX: u32 = 1_000_000;
/// Longest name of a layout's author, bytes: that of a certificate.
const AUTHOR_BYTES_MAX: usize = 64;
/// The record's first byte.
const FORMAT: u8 = 1;

/// An id is at most 19 bytes, an owner 3. Beside the largest layout a frame has room for a roster.
const RECORD_BYTES_MAX: usize = NODES_MAX * (2 * 19 + 1 + ZONE_BYTES_MAX + 3) + PARTITIONS_MAX * REPLICAS_MAX * 3;
const _: () = assert!(RECORD_BYTES_MAX + NODES_MAX * 256 < CONTROL_FRAME_BYTES_MAX);

/// All fields of a layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LayoutRecord {
    pub(super) number: u32,
    /// The layout that this one changes; none for the first.
    pub(super) parent: LayoutId,
    pub(super) parameters: RingParameters,
    /// Rising by node.
    pub(super) nodes: Vec<LayoutNode>,
    /// [`LayoutRecord::replica_set_size`] places in `nodes` per partition.
    pub(super) owners: Vec<u16>,
    /// Members that are to give away what they hold and go. Rising.
    pub(super) leaving: Vec<NodeId>,
    pub(super) paused: bool,
    pub(super) author: String,
}

impl LayoutRecord {
    /// Owners of each partition: as many as are wanted, or all nodes while there are fewer.
    pub(super) fn replica_set_size(&self) -> usize {
        usize::from(self.parameters.replicas).min(self.nodes.len())
    }

    /// The layout's name. It covers neither author nor time: two administrators who make one change make one layout.
    pub(super) fn id(&self) -> LayoutId {
        let mut bytes = Vec::with_capacity(64 + self.nodes.len() * 64 + self.owners.len() * 2);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes.extend_from_slice(&self.parameters.partitions.to_be_bytes());
        bytes.push(self.parameters.replicas);
        bytes.extend_from_slice(&self.parameters.hash_seed.to_be_bytes());
        // Layout 1 has none of these.
        if self.number != 1 {
            bytes.extend_from_slice(&self.parent.number().to_be_bytes());
            bytes.extend_from_slice(&self.parent.hash().to_be_bytes());
            bytes.push(u8::from(self.paused));
            for count in [self.nodes.len(), self.leaving.len()] {
                bytes.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes());
            }
            self.leaving.iter().for_each(|node| bytes.extend_from_slice(&node.as_u128().to_be_bytes()));
        }
        for layout_node in &self.nodes {
            bytes.extend_from_slice(&layout_node.node.as_u128().to_be_bytes());
            bytes.extend_from_slice(&layout_node.weight.to_be_bytes());
            bytes.extend_from_slice(&u16::try_from(layout_node.zone.len()).unwrap_or(u16::MAX).to_be_bytes());
            bytes.extend_from_slice(layout_node.zone.as_bytes());
        }
        for owner in &self.owners {
            bytes.extend_from_slice(&owner.to_be_bytes());
        }
        LayoutId::new(self.number, xxh3_128(&bytes))
    }

    pub(super) fn to_record(&self, id: LayoutId) -> Vec<u8> {
        postcard::to_allocvec(&(FORMAT, id.hash(), self)).expect("postcard can write every type of a layout")
    }

    /// Reads a record and checks all that must hold of it. What it allocates is bounded by the record's length, for
    /// postcard reads no element that is not there.
    pub(super) fn from_record(record: &[u8]) -> Result<Self, LayoutError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(LayoutError::Format(other)),
            None => return Err(LayoutError::Malformed),
        }
        let read = postcard::take_from_bytes::<(u8, u128, Self)>(record);
        let ((_, hash, layout_record), rest) = read.map_err(|_| LayoutError::Malformed)?;
        if !rest.is_empty() {
            return Err(LayoutError::Malformed);
        }
        layout_record.validate()?;
        let (claimed, computed) = (LayoutId::new(layout_record.number, hash), layout_record.id());
        if claimed == computed { Ok(layout_record) } else { Err(LayoutError::Corrupt { claimed, computed }) }
    }

    /// What must hold of a layout from elsewhere, and of our own.
    pub(super) fn validate(&self) -> Result<(), LayoutError> {
        self.parameters.validate()?;
        let first_is_plain = self.parent == LayoutId::default() && self.leaving.is_empty() && !self.paused;
        if self.parent.number().checked_add(1) != Some(self.number) || self.number == 1 && !first_is_plain {
            return Err(LayoutError::Parent { number: self.number, parent: self.parent });
        }
        if self.nodes.is_empty() || self.nodes.len() > NODES_MAX || self.leaving.len() > NODES_MAX {
            return Err(LayoutError::Nodes { owning: self.nodes.len(), leaving: self.leaving.len() });
        }
        let in_order = |pair: &[LayoutNode]| matches!(pair, [a, b] if a.node < b.node);
        let is_valid_node = |layout_node: &LayoutNode| {
            layout_node.zone.len() <= ZONE_BYTES_MAX && (1..=WEIGHT_MAX).contains(&layout_node.weight)
        };
        if !self.nodes.windows(2).all(in_order) || !self.nodes.iter().all(is_valid_node) {
            return Err(LayoutError::InvalidNodes);
        }
        let owns = |node: &NodeId| self.nodes.binary_search_by_key(node, |layout_node| layout_node.node).is_ok();
        if !self.leaving.is_sorted_by(|a, b| a < b) || self.leaving.iter().any(owns) {
            return Err(LayoutError::Leaving);
        }
        if self.author.len() > AUTHOR_BYTES_MAX {
            return Err(LayoutError::Author(self.author.len()));
        }
        self.validate_owners()
    }

    fn validate_owners(&self) -> Result<(), LayoutError> {
        let (size, partitions) = (self.replica_set_size(), self.parameters.partitions as usize);
        if self.owners.len() != size * partitions {
            return Err(LayoutError::Owners { found: self.owners.len(), partitions, size });
        }
        let is_valid_set = |replica_set: &[u16]| {
            let in_range = replica_set.iter().all(|at| usize::from(*at) < self.nodes.len());
            in_range && replica_set.iter().enumerate().all(|(slot, at)| !replica_set[..slot].contains(at))
        };
        match self.owners.chunks(size).position(|replica_set| !is_valid_set(replica_set)) {
            Some(partition) => Err(LayoutError::InvalidReplicaSet { partition, size }),
            None => Ok(()),
        }
    }
}

/// A layout's name: its number in the line of changes, and the hash of all that decides it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LayoutId {
    number: u32,
    hash: u128,
}

impl LayoutId {
    /// The name from its parts.
    #[must_use]
    pub const fn new(number: u32, hash: u128) -> Self {
        Self { number, hash }
    }

    /// Its number; 0 means "none known".
    #[must_use]
    pub const fn number(self) -> u32 {
        self.number
    }

    pub(super) const fn hash(self) -> u128 {
        self.hash
    }

    /// The first 64 bits of its hash, as frames carry them.
    #[must_use]
    pub const fn hash_prefix(self) -> u64 {
        (self.hash >> 64) as u64
    }
}

impl fmt::Display for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.number, self.hash_prefix())
    }
}

impl fmt::Debug for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LayoutId({self})")
    }
}

/// What is chosen once, when the cluster is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingParameters {
    /// Q, a power of two.
    pub partitions: u32,
    /// N, the owners of each partition.
    pub replicas: u8,
    /// Seed of the key hash.
    pub hash_seed: u64,
}

impl RingParameters {
    /// Whether a cluster can have them.
    pub(super) fn validate(self) -> Result<(), LayoutError> {
        let count = self.partitions;
        if !count.is_power_of_two() || usize::try_from(count).map_or(true, |count| count > PARTITIONS_MAX) {
            return Err(LayoutError::Partitions(count));
        }
        if self.replicas == 0 || usize::from(self.replicas) > REPLICAS_MAX {
            return Err(LayoutError::Replicas(self.replicas));
        }
        Ok(())
    }
}

/// Whose fault: whoever made the layout. It is not taken over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// Not a power of two, or too many.
    #[error("{0} partitions: use a power of two from 1 to {PARTITIONS_MAX}")]
    Partitions(u32),
    /// No replica, or too many.
    #[error("{0} replicas: use 1 to {REPLICAS_MAX}")]
    Replicas(u8),
    /// A layout that was named and not shown is another one.
    #[error("layout {claimed} does not follow from its roster and parameters, which give {computed}; it is refused")]
    IdMismatch {
        /// The name that came with it.
        claimed: LayoutId,
        /// The name that this node computed.
        computed: LayoutId,
    },
    /// The layout that was shown is not the one that was named, or has other parameters.
    #[error("layout {shown} was shown in place of layout {claimed}; it is refused")]
    UnexpectedLayout {
        /// The name that was expected.
        claimed: LayoutId,
        /// The one that came.
        shown: LayoutId,
    },
    /// A node that owns partitions and is no member.
    #[error("the layout gives partitions to node {0}, which is no member; it is refused")]
    NotMember(NodeId),
    /// A record that a later program wrote.
    #[error("the layout has format {0}, which this program does not know: it needs a newer one")]
    Format(u8),
    /// Bytes that are no layout.
    #[error("the layout's record is malformed")]
    Malformed,
    /// The hash of a record is not that of its content.
    #[error("the layout's record is damaged: it says {claimed} and holds {computed}")]
    Corrupt {
        /// The name in the record.
        claimed: LayoutId,
        /// The name of what it holds.
        computed: LayoutId,
    },
    /// It does not follow the layout that it says it changes.
    #[error("layout {number} cannot come after layout {parent}")]
    Parent {
        /// Its number.
        number: u32,
        /// What it says it changes.
        parent: LayoutId,
    },
    /// Nobody who owns anything, or more nodes than this program is made for.
    #[error("the layout has {owning} nodes, and {leaving} that leave; use 1 to {NODES_MAX}")]
    Nodes {
        /// Nodes that may own partitions.
        owning: usize,
        /// Nodes that are to go.
        leaving: usize,
    },
    /// Its nodes are not in order, or one has a zone or a weight that no member can have.
    #[error("the layout's nodes are out of order, or beyond the limits of zone and weight")]
    InvalidNodes,
    /// The nodes that leave are not in order, or own partitions.
    #[error("the layout's leaving nodes are out of order, or are to stay")]
    Leaving,
    /// An author whose name is too long.
    #[error("the layout's author has a name of {0} bytes")]
    Author(usize),
    /// Owners are missing, or there are too many.
    #[error("the layout names {found} owners; {partitions} partitions with {size} each have another number")]
    Owners {
        /// How many it names.
        found: usize,
        /// Its partitions.
        partitions: usize,
        /// Owners of each.
        size: usize,
    },
    /// An owner twice, or one that is no node of the layout.
    #[error("partition {partition} of the layout does not have {size} different owners among its nodes")]
    InvalidReplicaSet {
        /// Which partition.
        partition: usize,
        /// Owners that it should have.
        size: usize,
    },
}
