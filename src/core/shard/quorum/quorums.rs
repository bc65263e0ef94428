//! Joint quorums over the replica sets of a partition.
//!
//! A partition normally has one replica set. While it moves, it also has pending sets (`ring::ReplicaConfig`), and an
//! operation needs a quorum in each set: H2 (quorums are joint). An owner counts in every set that contains it:
//!
//! ```text
//!   slot      0  1  2  3     W = 2
//!   current   a  b  c        acks from a and b: both sets have 2
//!   pending   a  b     m     acks from a and c: the pending set has 1, so the write waits for b or m
//! ```

use quorate_protocol::types::QuorumSize;

use quorate_protocol::types::limits::REPLICAS_MAX;

/// The progress of a read or write toward its quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuorumStatus {
    /// Further replies may still complete the quorum.
    Pending,
    /// The quorum is met.
    Met,
    /// The quorum can no longer be met.
    Failed,
}

/// A replica's position in its partition's list of owners, which identifies the replica when replies are counted toward
/// a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot(u8);

impl Slot {
    /// Identifies a replica by its position `at` in the partition's list of owners.
    ///
    /// # Panics
    /// Panics if `at` is not below [`SLOTS_MAX`].
    #[must_use]
    pub(crate) fn new(at: usize) -> Self {
        assert!(at < SLOTS_MAX, "slot {at} is not below {SLOTS_MAX}");
        Self(u8::try_from(at).expect("SLOTS_MAX fits in a u8"))
    }

    /// Returns the replica's position in its partition's list of owners, as a `usize` for indexing.
    #[must_use]
    pub(crate) fn as_index(self) -> usize {
        usize::from(self.0)
    }
}

/// A bit set of replicas, identified by their positions in a partition's list of owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SlotSet(u32);

/// The maximum number of distinct owners across a partition's current and pending replica sets.
pub(crate) const SLOTS_MAX: usize = 32;
const _: () = assert!(REPLICAS_MAX <= SLOTS_MAX);
const _: () = assert!(SLOTS_MAX <= u32::BITS as usize, "SlotSet needs one bit per slot");

impl SlotSet {
    /// Adds the replica at position `slot` to the set.
    pub(crate) const fn insert(&mut self, slot: Slot) {
        self.0 |= 1 << slot.0;
    }

    /// Removes the replica at position `slot` from the set.
    pub(crate) const fn remove(&mut self, slot: Slot) {
        self.0 &= !(1 << slot.0);
    }

    /// Returns whether the set contains the replica at position `slot` of the partition's owner list.
    #[must_use]
    pub(crate) const fn contains(self, slot: Slot) -> bool {
        self.0 & (1 << slot.0) != 0
    }

    /// Returns the number of replicas in the set.
    #[must_use]
    pub(crate) const fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns the replicas that are in either set.
    #[must_use]
    pub(crate) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the replicas that are in both sets.
    #[must_use]
    pub(crate) const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the replicas that are in `self` but not in `other`.
    #[must_use]
    pub(crate) const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Iterates over the replicas in the set, in the order of the partition's owner list.
    pub(crate) fn iter(self) -> impl Iterator<Item = Slot> {
        (0..SLOTS_MAX).map(Slot::new).filter(move |slot| self.contains(*slot))
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut all = Self::default();
        slots.into_iter().for_each(|slot| all.insert(slot));
        all
    }
}

/// The quorum requirement within one replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SetQuorum {
    owners: SlotSet,
    required: usize,
}

impl SetQuorum {
    /// Requires `required` of `owners`, or all of them if there are fewer, as in a one-node cluster.
    pub(crate) fn new(owners: SlotSet, required: QuorumSize) -> Self {
        assert!(owners.count() > 0, "a replica set must not be empty");
        let required = required.of(owners.count());
        assert!(required >= 1, "a quorum must be at least 1");
        Self { owners, required }
    }

    /// Returns the number of replies that this set needs in addition to those in `counted`.
    fn shortfall(self, counted: SlotSet) -> usize {
        self.required.saturating_sub(self.owners.intersection(counted).count())
    }

    /// Returns the number of `slots` from other sets that can take the place of this set's failed owners.
    fn lendable(self, slots: SlotSet, failed_slots: SlotSet) -> usize {
        slots.difference(self.owners).count().min(self.owners.intersection(failed_slots).count())
    }
}

/// The quorum requirement of a read or write, which must be met in a partition's current replica set and in every set
/// to which the partition is moving. Only `Owners::quorums` builds one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JointQuorum {
    current: SetQuorum,
    /// The replica sets to which the partition is moving. Usually empty, which needs no allocation.
    pending: Vec<SetQuorum>,
}

impl JointQuorum {
    pub(crate) const fn new(current: SetQuorum, pending: Vec<SetQuorum>) -> Self {
        Self { current, pending }
    }

    /// Stops counting the sets to which the partition is moving. Only injected bugs do this.
    pub(crate) fn ignore_pending_sets(&mut self) {
        self.pending.clear();
    }

    fn sets(&self) -> impl Iterator<Item = &SetQuorum> {
        std::iter::once(&self.current).chain(&self.pending)
    }

    /// Returns the sets in which `counted` is not a quorum.
    fn unmet_sets(&self, counted: SlotSet) -> impl Iterator<Item = &SetQuorum> {
        self.sets().filter(move |set| set.shortfall(counted) > 0)
    }

    /// Returns the union of all replica sets.
    #[must_use]
    pub(crate) fn slots(&self) -> SlotSet {
        self.sets().fold(SlotSet::default(), |all, set| all.union(set.owners))
    }

    /// Returns how many more replies the quorum needs and which replicas it depends on, given that those in `counted`
    /// have succeeded. The number is the largest shortfall of any replica set. The replicas are all members of the sets
    /// that still lack a quorum.
    #[must_use]
    pub(crate) fn missing(&self, counted: SlotSet) -> (usize, SlotSet) {
        self.unmet_sets(counted).fold((0, SlotSet::default()), |(most, slots), set| {
            (most.max(set.shortfall(counted)), slots.union(set.owners))
        })
    }

    /// Returns whether the quorum across all replica sets is met, pending or failed, given the replicas that have
    /// succeeded (`counted`) and failed.
    #[must_use]
    pub(crate) fn status(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
        let mut status = QuorumStatus::Met;
        for set in self.unmet_sets(counted) {
            if set.owners.difference(failed_slots).count() < set.required {
                return QuorumStatus::Failed;
            }
            status = QuorumStatus::Pending;
        }
        status
    }

    /// Returns whether a sloppy quorum is met, failed or pending while a partition moves between replica sets. Unlike
    /// [`Self::status`], it lets each set count a node of another set as the fallback for a failed owner ("lending").
    /// When a cluster grows from three nodes to four, every node is in the old or the new set, so no other fallback
    /// exists.
    #[must_use]
    pub(crate) fn status_with_lending(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
        let is_quorum = |slots| self.sets().all(|set| set.shortfall(slots) <= set.lendable(slots, failed_slots));
        if is_quorum(counted) {
            QuorumStatus::Met
        } else if is_quorum(self.slots().difference(failed_slots)) {
            QuorumStatus::Pending
        } else {
            QuorumStatus::Failed
        }
    }

    /// Returns the replicas in `counted` that act as fallbacks for another replica set of a moving partition, because
    /// that set has no quorum of its own.
    #[must_use]
    pub(crate) fn lent(&self, counted: SlotSet) -> SlotSet {
        self.unmet_sets(counted).fold(SlotSet::default(), |lent, set| lent.union(counted.difference(set.owners)))
    }
}
