//! Who owns one partition now, and who is taking over.
//!
//! A [`Layout`] says what is wanted; a holding, what is. Ownership moves partition by partition, agreed among the few
//! owners that it concerns, and nobody else has to take part:
//!
//! ```text
//!   settled {a b c}                     operations need their quorum here
//!   settled {a b c}  open {a b m}       .. and here, until m has all that a, b and c had
//!   settled {a b m}                     c gives away what only it had, and drops its copy
//! ```
//!
//! Replicas tell each other their holdings and join them, so those who hear the same, in whatever order and how often,
//! end with the same. Answers count only under exactly the [`id`](ReplicaConfig::id) of the question. A holding names
//! its owners itself: nobody needs the layouts of before. Whoever held a partition once never forgets its holding: an
//! old owner would come back as one.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::{Layout, LayoutId, MemberRegistry, RemovedBy};
use crate::types::limits::REPLICAS_MAX;
use crate::types::{NodeId, PartitionId};

/// The owners that a layout gives a partition, in its order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaSet {
    pub(super) layout: LayoutId,
    pub(super) owners: Vec<NodeId>,
}

impl ReplicaSet {
    /// The partition's owners by this layout.
    #[must_use]
    pub fn of(layout: &Layout, partition: PartitionId) -> Self {
        Self { layout: layout.id(), owners: layout.owners(partition).collect() }
    }

    /// The layout that named them.
    #[must_use]
    pub const fn layout(&self) -> LayoutId {
        self.layout
    }

    /// The owners, in the order in which they are asked to coordinate.
    #[must_use]
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns whether an acknowledged write may have survived only on owners that were declared dead, and no
    /// administrator has accepted that loss. Until then, the set's moves and verifications must not finish.
    ///
    /// An unverified owner counts as missing, because the writes that it lost may be those that the dead owners had.
    /// `quorum` is the layout's majority.
    pub fn has_unaccepted_loss(
        &self,
        quorum: u8,
        registry: &MemberRegistry,
        is_unverified: impl Fn(NodeId) -> bool,
    ) -> bool {
        let death = |node: &NodeId| registry.removal(*node).filter(|removal| removal.by != RemovedBy::Itself);
        let missing = self.owners.iter().filter(|node| death(node).is_some() || is_unverified(**node)).count();
        (missing * 2 >= self.owners.len() || missing >= usize::from(quorum))
            && self.owners.iter().filter_map(death).any(|removal| !removal.accept_loss)
    }

    fn is_valid(&self) -> bool {
        let is_new = |(slot, owner): (usize, &NodeId)| !self.owners[..slot].contains(owner);
        (1..=REPLICAS_MAX).contains(&self.owners.len()) && self.owners.iter().enumerate().all(is_new)
    }
}

/// Who owns a partition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaConfig {
    current: ReplicaSet,
    /// Rising, and all above `current`.
    pending: Vec<ReplicaSet>,
}

/// Bytes that are no holding. Whose fault: the peer's, or the disk's. Nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaConfigError {
    /// A later program wrote them.
    #[error("the holding has format {0}, which this program does not know: it needs a newer one")]
    Format(u8),
    /// They cannot be read.
    #[error("the holding's record is malformed")]
    Malformed,
    /// A crew without owners, with too many, or with one twice.
    #[error("the holding's crew of layout {0} does not have 1 to {REPLICAS_MAX} different owners")]
    InvalidReplicaSet(LayoutId),
    /// Crews that are not in the order of their layouts.
    #[error("the holding's crews are out of order")]
    Order,
}

/// Open crews that a holding may have before one more is opened. Two sides of a network partition may each open one;
/// their join has both.
const PENDING_MAX: usize = 2;
/// The record's first byte.
const FORMAT: u8 = 1;

impl ReplicaConfig {
    /// Owned by this crew alone.
    #[must_use]
    pub const fn new(current: ReplicaSet) -> Self {
        Self { current, pending: Vec::new() }
    }

    /// What a node goes by that was never told who owns the partition: nobody it is sure of, and whom to ask. Any other
    /// holding is above it, and it has a name that no other has.
    #[must_use]
    pub fn unknown(layout: &Layout, partition: PartitionId, me: NodeId) -> Self {
        let candidates = layout.owners(partition).chain(layout.nodes().iter().copied());
        let mut owners: Vec<NodeId> = Vec::new();
        for node in candidates.filter(|node| *node != me) {
            if owners.len() < layout.replica_set_size() && !owners.contains(&node) {
                owners.push(node);
            }
        }
        // It takes over from all others.
        if owners.is_empty() {
            owners.extend(layout.leaving().iter().take(layout.replica_set_size()));
        }
        Self::new(ReplicaSet { layout: LayoutId::default(), owners })
    }

    /// Whether somebody ever told who owns the partition.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.current.layout != LayoutId::default()
    }

    /// The crew that has all data.
    #[must_use]
    pub const fn current(&self) -> &ReplicaSet {
        &self.current
    }

    /// The crews that are taking over, by rising layout.
    #[must_use]
    pub fn pending(&self) -> &[ReplicaSet] {
        &self.pending
    }

    /// All crews in which an operation needs its quorum.
    pub fn replica_sets(&self) -> impl Iterator<Item = &ReplicaSet> + Clone {
        core::iter::once(&self.current).chain(&self.pending)
    }

    /// The owners of all live crews, each once: those of the settled one first.
    #[must_use]
    pub fn owners(&self) -> Vec<NodeId> {
        let mut owners: Vec<NodeId> = Vec::new();
        for owner in self.replica_sets().flat_map(ReplicaSet::owners) {
            if !owners.contains(owner) {
                owners.push(*owner);
            }
        }
        owners
    }

    /// What frames about the partition call it by. That of one crew is its layout's id.
    #[must_use]
    pub fn id(&self) -> LayoutId {
        let Some(newest) = self.pending.last() else { return self.current.layout };
        let mut bytes = Vec::with_capacity((1 + self.pending.len()) * 20);
        for replica_set in self.replica_sets() {
            bytes.extend_from_slice(&replica_set.layout.number().to_be_bytes());
            bytes.extend_from_slice(&replica_set.layout.hash().to_be_bytes());
        }
        LayoutId::new(newest.layout.number(), xxh3_128(&bytes))
    }

    /// What both know together: the greater settled crew, and all open ones above it. No open crew is ever cut off, for
    /// somebody may have had an answer from it.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let mut pending = [self.pending, other.pending].concat();
        let current = self.current.max(other.current);
        pending.retain(|replica_set| *replica_set > current);
        pending.sort();
        pending.dedup();
        Self { current, pending }
    }

    /// With one more crew that takes over; none when it is not newer than all others, or too many do already.
    #[must_use]
    pub fn with_pending(&self, replica_set: ReplicaSet) -> Option<Self> {
        let is_newest = self.replica_sets().all(|other| other.layout < replica_set.layout);
        (is_newest && self.pending.len() < PENDING_MAX).then(|| {
            let mut next = self.clone();
            next.pending.push(replica_set);
            next
        })
    }

    /// Owned by the newest open crew alone; none when nobody is taking over. Only for who knows that this crew has all
    /// that the others had.
    #[must_use]
    pub fn with_newest_promoted(&self) -> Option<Self> {
        self.pending.last().cloned().map(Self::new)
    }

    /// The holding as bytes, for the node's own records and for frames.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        postcard::to_allocvec(&(FORMAT, self)).expect("postcard can write every type of a holding")
    }

    /// Reads [`ReplicaConfig::to_record`]. The number of crews has no bound but the record's length: joins never cut,
    /// and what was joined has to be read again.
    pub fn from_record(record: &[u8]) -> Result<Self, ReplicaConfigError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(ReplicaConfigError::Format(other)),
            None => return Err(ReplicaConfigError::Malformed),
        }
        let read = postcard::take_from_bytes::<(u8, Self)>(record).map_err(|_| ReplicaConfigError::Malformed)?;
        let ((_, config), []) = read else { return Err(ReplicaConfigError::Malformed) };
        if let Some(replica_set) = config.replica_sets().find(|replica_set| !replica_set.is_valid()) {
            return Err(ReplicaConfigError::InvalidReplicaSet(replica_set.layout));
        }
        if config.replica_sets().is_sorted_by(|a, b| a < b) { Ok(config) } else { Err(ReplicaConfigError::Order) }
    }
}

#[cfg(test)]
mod tests;
