//! The encoding and validation of layouts, on disk and on the wire.
//!
//! ```text
//!   format u8 | hash u128 | number | parent | parameters | nodes | owners | leaving | paused | author | healing
//! ```
//!
//! The fields are encoded with postcard. A record contains the complete assignment, so the receiver only validates it
//! and plans nothing. The planner can therefore change between versions without affecting existing layouts.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::healing::HealingState;
use crate::types::NodeId;
use crate::types::limits::{CONTROL_FRAME_BYTES_MAX, NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX};
use crate::wire::{decode_control, encode_control};

/// A node that may own partitions, with the zone and weight that determine its placement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LayoutNode {
    /// The node's ID.
    pub node: NodeId,
    /// The node's failure zone. If empty, the node forms a zone of its own.
    pub zone: String,
    /// The node's share of the data relative to other nodes, from 1 to 1,000,000.
    pub weight: u32,
}

/// Maximum length of a zone name in bytes.
pub(super) const ZONE_BYTES_MAX: usize = 64;
/// Maximum weight of a node.
pub(super) const WEIGHT_MAX: u32 = 1_000_000;
/// The weight of a node for which none is specified.
pub const DEFAULT_WEIGHT: u32 = 1;
/// Maximum length in bytes of a layout author's name, which matches the limit for names in certificates.
const AUTHOR_BYTES_MAX: usize = 64;
/// The format version, stored in the first byte of an encoded layout.
const FORMAT: u8 = 2;

/// Upper bound on the size of an encoded partition layout, with 19 bytes per node ID and 3 per owner. A control frame
/// must hold the largest layout plus a member list.
const RECORD_BYTES_MAX: usize = NODES_MAX * (2 * 19 + 1 + ZONE_BYTES_MAX + 3) + PARTITIONS_MAX * REPLICAS_MAX * 3;
const _: () = assert!(RECORD_BYTES_MAX + NODES_MAX * 384 < CONTROL_FRAME_BYTES_MAX);

/// The form in which an assignment of partitions to nodes is stored on disk and sent over the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LayoutRecord {
    pub(super) number: u32,
    /// The ID of the layout that this one replaces, or the default ID for the first layout.
    pub(super) parent: LayoutId,
    pub(super) parameters: RingParameters,
    /// The nodes that may own partitions, in ID order.
    pub(super) nodes: Vec<LayoutNode>,
    /// The owners as indices into `nodes`, [`LayoutRecord::replica_set_size`] per partition.
    pub(super) owners: Vec<u16>,
    /// The members that must drain their data and leave the cluster, in ID order.
    pub(super) leaving: Vec<NodeId>,
    pub(super) paused: bool,
    pub(super) author: String,
    pub(super) healing: HealingState,
}

impl LayoutRecord {
    /// Returns the number of owners per partition: N, or the number of nodes if that is smaller.
    pub(super) fn replica_set_size(&self) -> usize {
        usize::from(self.parameters.replicas).min(self.nodes.len())
    }

    /// Computes the layout's ID. The hash includes neither author nor time, so two administrators who make the same
    /// change produce the same ID. It also omits the [`HealingState`], which has the time of a decision: members that
    /// decide alike at different times must start one move, not rival ones. [`Layout::join`](super::Layout::join) and
    /// the metadata digest therefore compare that state themselves.
    pub(super) fn id(&self) -> LayoutId {
        let mut bytes = Vec::with_capacity(64 + self.nodes.len() * 64 + self.owners.len() * 2);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes.extend_from_slice(&self.parameters.partitions.to_be_bytes());
        bytes.push(self.parameters.replicas);
        bytes.extend_from_slice(&self.parameters.hash_seed.to_be_bytes());
        // Layout 1 has no parent or leaving nodes, and is never paused.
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
        encode_control(&(FORMAT, id.hash(), self)).into()
    }

    /// Decodes a layout and validates its fields and hash. Allocation is bounded by the record's length, because
    /// postcard reads only elements that are present.
    pub(super) fn from_record(record: &[u8]) -> Result<Self, LayoutError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(LayoutError::Format(other)),
            None => return Err(LayoutError::Malformed),
        }
        let (_, hash, layout_record): (u8, u128, Self) =
            decode_control(record, "layout").map_err(|_| LayoutError::Malformed)?;
        layout_record.validate()?;
        let claimed = LayoutId::new(layout_record.number, hash);
        let computed = layout_record.id();
        if claimed == computed { Ok(layout_record) } else { Err(LayoutError::Corrupt { claimed, computed }) }
    }

    /// Checks the structural invariants of a received or locally planned layout.
    pub(super) fn validate(&self) -> Result<(), LayoutError> {
        self.parameters.validate()?;
        let first_is_plain = self.parent == LayoutId::default() && self.leaving.is_empty() && !self.paused;
        if self.parent.number() >= self.number || self.number == 1 && !first_is_plain {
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
        if !self.leaving.is_sorted_by(|a, b| a < b) || self.leaving.iter().chain(self.healing.out.keys()).any(owns) {
            return Err(LayoutError::Leaving);
        }
        if self.author.len() > AUTHOR_BYTES_MAX {
            return Err(LayoutError::Author(self.author.len()));
        }
        self.validate_owners()
    }

    fn validate_owners(&self) -> Result<(), LayoutError> {
        let size = self.replica_set_size();
        let partitions = self.parameters.partitions as usize;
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

/// The factor of the major part in a layout's number. Only the first layout has a lower number, 1.
pub(super) const MAJOR_STEP: u32 = 4_096;

/// The identifier of a partition layout: a sequence number and a hash of the layout's content.
///
/// The number has two parts, as in `7.2`. An administrator raises the major part, and healing the minor part. An
/// administrator's layout thus beats any number of concurrent automatic ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LayoutId {
    number: u32,
    hash: u128,
}

impl LayoutId {
    /// Creates a layout ID from a sequence number and a content hash.
    #[must_use]
    pub const fn new(number: u32, hash: u128) -> Self {
        Self { number, hash }
    }

    /// Returns the layout's sequence number. Zero means that no layout is known.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.number
    }

    /// Returns the number of layouts that administrators have committed, up to this one.
    #[must_use]
    pub const fn major(self) -> u32 {
        if self.number < MAJOR_STEP { self.number } else { self.number / MAJOR_STEP }
    }

    /// Returns the number of automatic layouts since an administrator's latest one.
    #[must_use]
    pub const fn minor(self) -> u32 {
        if self.number < MAJOR_STEP { 0 } else { self.number % MAJOR_STEP }
    }

    pub(super) const fn hash(self) -> u128 {
        self.hash
    }

    /// Returns the top 64 bits of the hash, which is the part that frames carry.
    #[must_use]
    pub const fn hash_prefix(self) -> u64 {
        (self.hash >> 64) as u64
    }
}

impl fmt::Display for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.minor() {
            0 => write!(f, "{}-{:016x}", self.major(), self.hash_prefix()),
            minor => write!(f, "{}.{minor}-{:016x}", self.major(), self.hash_prefix()),
        }
    }
}

impl fmt::Debug for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LayoutId({self})")
    }
}

/// The partition count, replication factor and hash seed. Only the replication factor can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingParameters {
    /// The number of partitions (Q in Dynamo), a power of two.
    pub partitions: u32,
    /// The replication factor N: the number of owners per partition.
    pub replicas: u8,
    /// Seed of the key hash.
    pub hash_seed: u64,
}

impl RingParameters {
    /// Returns whether both map keys to partitions alike. The hash seed is random, so they then belong to one cluster.
    #[must_use]
    pub const fn is_same_ring(self, other: Self) -> bool {
        self.partitions == other.partitions && self.hash_seed == other.hash_seed
    }

    /// Checks that the partition count and the replication factor are within their limits.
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

/// An error from creating, decoding or validating an assignment of partitions to nodes. The assignment is not adopted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The partition count is not a power of two, or is too large.
    #[error("invalid partition count {0}; use a power of two from 1 to {PARTITIONS_MAX}")]
    Partitions(u32),
    /// The replication factor is zero or too large.
    #[error("invalid replication factor {0}; use 1 to {REPLICAS_MAX}")]
    Replicas(u8),
    /// Planning the first layout locally produced a different ID than the one received.
    #[error("layout ID {claimed} does not match the member list and ring parameters, which produce {computed}")]
    IdMismatch {
        /// The layout ID that was received.
        claimed: LayoutId,
        /// The layout ID that this node computed.
        computed: LayoutId,
    },
    /// The decoded layout does not have the ID or the parameters that were sent with it.
    #[error("received layout {received} does not match the expected layout {claimed} or its ring parameters")]
    UnexpectedLayout {
        /// The expected layout ID.
        claimed: LayoutId,
        /// The ID of the decoded layout.
        received: LayoutId,
    },
    /// The layout refers to a node that is not a member.
    #[error("invalid layout: node {0} is not a member of the cluster")]
    NotMember(NodeId),
    /// The layout has an unknown format version, probably from a newer release.
    #[error("layout format version {0} is not supported; upgrade quorate")]
    Format(u8),
    /// The bytes cannot be decoded as a layout.
    #[error("cannot decode the layout: the record is malformed")]
    Malformed,
    /// The stored hash does not match the layout's content.
    #[error("the layout record is corrupt: its stored ID is {claimed}, but its content hashes to {computed}")]
    Corrupt {
        /// The layout ID stored in the record.
        claimed: LayoutId,
        /// The layout ID computed from the record's content.
        computed: LayoutId,
    },
    /// The partition layout's sequence number does not exceed the previous layout's number, or a cluster's
    /// first layout sets fields that only later layouts may set.
    #[error("invalid layout: number {number} cannot come after parent layout {parent}")]
    Parent {
        /// The layout's sequence number.
        number: u32,
        /// The ID of the layout's parent.
        parent: LayoutId,
    },
    /// Another automatic layout would have the number of an administrator's.
    #[error("{} automatic layouts have followed each other; run `quorate cluster pause` and `resume`", MAJOR_STEP - 1)]
    TooManyAutomatic,
    /// The layout has no node that can own partitions, or has too many nodes.
    #[error("invalid node count in layout: {owning} owning, {leaving} leaving; use 1 to {NODES_MAX} nodes")]
    Nodes {
        /// The number of nodes that may own partitions.
        owning: usize,
        /// The number of leaving nodes.
        leaving: usize,
    },
    /// The layout's nodes are not sorted by ID, or one has an invalid zone or weight.
    #[error("invalid layout: nodes are out of order, or a zone name or weight is outside its limits")]
    InvalidNodes,
    /// The leaving nodes are not sorted by ID, or a leaving or out node may still own partitions.
    #[error("invalid layout: leaving nodes are out of order or also listed as owners")]
    Leaving,
    /// The author's name is too long.
    #[error("invalid layout: the author's name has {0} bytes; the limit is {AUTHOR_BYTES_MAX}")]
    Author(usize),
    /// The length of the owner list does not match the number of partitions and replicas.
    #[error(
        "invalid layout: the owner list has length {found}, expected {partitions} x {size} (partitions x replicas)"
    )]
    Owners {
        /// The length of the owner list.
        found: usize,
        /// The number of partitions.
        partitions: usize,
        /// The number of owners per partition.
        size: usize,
    },
    /// A partition has a duplicate owner, or an owner that is not a node of the layout.
    #[error("invalid layout: partition {partition} has a duplicate or unknown owner in its replica set of {size}")]
    InvalidReplicaSet {
        /// The index of the invalid partition.
        partition: usize,
        /// The required number of distinct owners.
        size: usize,
    },
}
