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
    /// Returns the set of the first `count` replicas in a partition's owner list.
    #[must_use]
    pub(crate) fn first(count: usize) -> Self {
        assert!(count <= SLOTS_MAX, "slot count {count} exceeds {SLOTS_MAX}");
        Self(u32::try_from((1_u64 << count) - 1).expect("SLOTS_MAX bits fit in a u32"))
    }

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

/// The quorum requirement of a read or write, which must be met in a partition's current replica set and in every set
/// to which the partition is moving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JointQuorum {
    required: u8,
    current: SlotSet,
    /// The replica sets to which the partition is moving. Usually empty, which needs no allocation.
    pending: Vec<SlotSet>,
}

impl JointQuorum {
    /// Creates a quorum of `required` out of `n` owners, for a partition that is not moving.
    #[must_use]
    pub(crate) fn single(n: u8, required: u8) -> Self {
        assert!(required >= 1 && required <= n, "the quorum was validated to be between 1 and n");
        Self { required, current: SlotSet::first(usize::from(n)), pending: Vec::new() }
    }

    /// Creates a quorum that needs `required` replies from each of a partition's current and pending replica sets. If a
    /// set has fewer owners, as in a one-node cluster, all of them must reply.
    #[must_use]
    pub(crate) fn joint(required: u8, current: SlotSet, pending: Vec<SlotSet>) -> Self {
        assert!(required >= 1, "a quorum must be at least 1");
        assert!(pending.iter().chain([&current]).all(|set| set.count() > 0), "a replica set must not be empty");
        Self { required, current, pending }
    }

    /// Returns the union of all replica sets.
    #[must_use]
    pub(crate) fn slots(&self) -> SlotSet {
        self.pending.iter().fold(self.current, |all, set| all.union(*set))
    }

    /// Returns how many more replies the quorum needs and which replicas it depends on, given that those in `counted`
    /// have succeeded. The number is the largest shortfall of any replica set. The replicas are all members of the sets
    /// that still lack a quorum.
    #[must_use]
    pub(crate) fn missing(&self, counted: SlotSet) -> (usize, SlotSet) {
        let shortfall = |set: &SlotSet| {
            usize::from(self.required).min(set.count()).saturating_sub(set.intersection(counted).count())
        };
        let sets = [&self.current].into_iter().chain(&self.pending).map(|set| (shortfall(set), *set));
        sets.filter(|(missing, _)| *missing > 0)
            .fold((0, SlotSet::default()), |(most, slots), (missing, set)| (most.max(missing), slots.union(set)))
    }

    /// Returns whether the quorum across all replica sets is met, pending or failed, given the replicas that have
    /// succeeded (`counted`) and failed.
    #[must_use]
    pub(crate) fn status(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
        let mut worst = self.status_of_set(self.current, counted, failed_slots);
        for set in &self.pending {
            worst = match (worst, self.status_of_set(*set, counted, failed_slots)) {
                (QuorumStatus::Failed, _) | (_, QuorumStatus::Failed) => QuorumStatus::Failed,
                (QuorumStatus::Pending, _) | (_, QuorumStatus::Pending) => QuorumStatus::Pending,
                (QuorumStatus::Met, QuorumStatus::Met) => QuorumStatus::Met,
            };
        }
        worst
    }

    /// Returns whether a sloppy quorum is met, failed or pending while a partition moves between replica sets. Unlike
    /// [`Self::status`], it lets each set count a node of another set as the fallback for a failed owner ("lending").
    /// When a cluster grows from three nodes to four, every node is in the old or the new set, so no other fallback
    /// exists.
    #[must_use]
    pub(crate) fn status_with_lending(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
        let all = self.slots();
        let lent =
            |set: SlotSet, slots: SlotSet| slots.difference(set).count().min(set.intersection(failed_slots).count());
        let sets = [self.current].into_iter().chain(self.pending.iter().copied());
        let (mut met, mut failed) = (true, false);
        for set in sets {
            let required = usize::from(self.required).min(set.count());
            met &= set.intersection(counted).count() + lent(set, counted) >= required;
            failed |= set.difference(failed_slots).count() + lent(set, all.difference(failed_slots)) < required;
        }
        match (met, failed) {
            (true, _) => QuorumStatus::Met,
            (false, true) => QuorumStatus::Failed,
            (false, false) => QuorumStatus::Pending,
        }
    }

    /// Returns the replicas in `counted` that act as fallbacks for another replica set of a moving partition, because
    /// that set has no quorum of its own.
    #[must_use]
    pub(crate) fn lent(&self, counted: SlotSet) -> SlotSet {
        let sets = [self.current].into_iter().chain(self.pending.iter().copied());
        let is_short = |set: &SlotSet| set.intersection(counted).count() < usize::from(self.required).min(set.count());
        sets.filter(is_short).fold(SlotSet::default(), |lent, set| lent.union(counted.difference(set)))
    }

    fn status_of_set(&self, set: SlotSet, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
        let required = usize::from(self.required).min(set.count());
        if set.intersection(counted).count() >= required {
            QuorumStatus::Met
        } else if set.count() - set.intersection(failed_slots).count() < required {
            QuorumStatus::Failed
        } else {
            QuorumStatus::Pending
        }
    }
}
