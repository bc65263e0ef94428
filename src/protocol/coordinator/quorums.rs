//! Where an operation needs its quorum.
//!
//! Mostly that is the one crew that owns the partition. While it moves, others are taking over (`ring::ReplicaConfig`),
//! and an operation needs its quorum in each of them. Owners that two crews have in common count in both:
//!
//! ```text
//!   slot    0  1  2  3       W = 2
//!   crew    a  b  c          a and b: both have 2
//!   crew    a  b     m       a and c: the second has 1, so the write waits for b or m
//! ```

use crate::types::limits::REPLICAS_MAX;

/// Whether a decision has heard enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumStatus {
    /// More answers may still help.
    Pending,
    /// The quorum is met.
    Met,
    /// The quorum cannot be met any more.
    Failed,
}

/// A replica's position in its partition's list of owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u8);

impl Slot {
    /// The slot with this number.
    ///
    /// # Panics
    /// When an operation cannot have so many slots.
    #[must_use]
    pub fn new(at: usize) -> Self {
        assert!(at < SLOTS_MAX, "slot {at} is beyond {SLOTS_MAX}");
        Self(u8::try_from(at).expect("SLOTS_MAX fits a byte"))
    }

    /// The slot as an index.
    #[must_use]
    pub fn as_index(self) -> usize {
        usize::from(self.0)
    }
}

/// Some of an operation's slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SlotSet(u32);

/// Slots that an operation may have: the owners of a partition's live crews, each once.
pub const SLOTS_MAX: usize = 32;
const _: () = assert!(REPLICAS_MAX <= SLOTS_MAX);
const _: () = assert!(SLOTS_MAX <= u32::BITS as usize, "a slot is a bit");

impl SlotSet {
    /// The slots 0 to `count - 1`.
    #[must_use]
    pub fn first(count: usize) -> Self {
        assert!(count <= SLOTS_MAX, "{count} slots are more than {SLOTS_MAX}");
        Self(u32::try_from((1_u64 << count) - 1).expect("SLOTS_MAX bits fit"))
    }

    /// Adds one.
    pub const fn insert(&mut self, slot: Slot) {
        self.0 |= 1 << slot.0;
    }

    /// Takes one out.
    pub const fn remove(&mut self, slot: Slot) {
        self.0 &= !(1 << slot.0);
    }

    /// Whether it is among them.
    #[must_use]
    pub const fn contains(self, slot: Slot) -> bool {
        self.0 & (1 << slot.0) != 0
    }

    /// How many there are.
    #[must_use]
    pub const fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Those that are in either.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Those that are in both.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Those that are not in the other.
    #[must_use]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// All of them, rising.
    pub fn iter(self) -> impl Iterator<Item = Slot> {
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

/// The quorums that an operation needs, all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JointQuorum {
    required: u8,
    current: SlotSet,
    /// Crews that are taking over. Mostly none, so it allocates nothing.
    pending: Vec<SlotSet>,
}

impl JointQuorum {
    /// `required` of the `n` owners that a partition has in calm times.
    #[must_use]
    pub fn single(n: u8, required: u8) -> Self {
        assert!(required >= 1 && required <= n, "a quorum is 1 to n owners, checked when the request was accepted");
        Self { required, current: SlotSet::first(usize::from(n)), pending: Vec::new() }
    }

    /// `required` of each crew; all of one that is smaller. A cluster that begins with one node has crews of one.
    #[must_use]
    pub fn joint(required: u8, current: SlotSet, pending: Vec<SlotSet>) -> Self {
        assert!(required >= 1, "a quorum has somebody in it");
        assert!(pending.iter().chain([&current]).all(|set| set.count() > 0), "a partition has owners");
        Self { required, current, pending }
    }

    /// All slots, each once.
    #[must_use]
    pub fn slots(&self) -> SlotSet {
        self.pending.iter().fold(self.current, |all, set| all.union(*set))
    }

    /// How many more the crew needs that is furthest from its quorum, when these count; and the slots of all crews that
    /// need any. In calm times those are all, or none.
    #[must_use]
    pub fn missing(&self, counted: SlotSet) -> (usize, SlotSet) {
        let shortfall = |set: &SlotSet| {
            usize::from(self.required).min(set.count()).saturating_sub(set.intersection(counted).count())
        };
        let sets = [&self.current].into_iter().chain(&self.pending).map(|set| (shortfall(set), *set));
        sets.filter(|(missing, _)| *missing > 0)
            .fold((0, SlotSet::default()), |(most, slots), (missing, set)| (most.max(missing), slots.union(set)))
    }

    /// Whether all quorums are met, can be, or cannot be: `counted` have what is needed, `failed_slots` never will.
    #[must_use]
    pub fn status(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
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

    /// The same when an owner of another crew may stand in for one that is hopeless: where a cluster of three nodes
    /// becomes one of four, nobody else is left to do that.
    #[must_use]
    pub fn status_with_lending(&self, counted: SlotSet, failed_slots: SlotSet) -> QuorumStatus {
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

    /// Those of `counted` that only stand in: some crew has its quorum with their help alone.
    #[must_use]
    pub fn lent(&self, counted: SlotSet) -> SlotSet {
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
