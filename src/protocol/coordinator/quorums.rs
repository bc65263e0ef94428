//! Where an operation needs its quorum.
//!
//! Mostly that is the one crew that owns the partition. While it moves, others are taking over (`ring::Holding`), and
//! an operation needs its quorum in each of them. Owners that two crews have in common count in both:
//!
//! ```text
//!   slot    0  1  2  3       W = 2
//!   crew    a  b  c          a and b: both have 2
//!   crew    a  b     m       a and c: the second has 1, so the write waits for b or m
//! ```

use crate::types::limits::REPLICAS_MAX;

/// Whether a decision has heard enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enough {
    /// More answers may still help.
    Wait,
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
pub struct Slots(u32);

/// Slots that an operation may have: the owners of a partition's live crews, each once.
pub const SLOTS_MAX: usize = 32;
const _: () = assert!(REPLICAS_MAX <= SLOTS_MAX);
const _: () = assert!(SLOTS_MAX <= u32::BITS as usize, "a slot is a bit");

impl Slots {
    /// The slots 0 to `count - 1`.
    #[must_use]
    pub fn first(count: usize) -> Self {
        assert!(count <= SLOTS_MAX, "{count} slots are more than {SLOTS_MAX}");
        Self(u32::try_from((1_u64 << count) - 1).expect("SLOTS_MAX bits fit"))
    }

    /// Adds one.
    pub const fn add(&mut self, slot: Slot) {
        self.0 |= 1 << slot.0;
    }

    /// Takes one out.
    pub const fn remove(&mut self, slot: Slot) {
        self.0 &= !(1 << slot.0);
    }

    /// Whether it is among them.
    #[must_use]
    pub const fn has(self, slot: Slot) -> bool {
        self.0 & (1 << slot.0) != 0
    }

    /// How many there are.
    #[must_use]
    pub const fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Those that are in either.
    #[must_use]
    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Those that are in both.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Those that are not in the other.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// All of them, rising.
    pub fn iter(self) -> impl Iterator<Item = Slot> {
        (0..SLOTS_MAX).map(Slot::new).filter(move |slot| self.has(*slot))
    }
}

impl FromIterator<Slot> for Slots {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut all = Self::default();
        slots.into_iter().for_each(|slot| all.add(slot));
        all
    }
}

/// The quorums that an operation needs, all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorums {
    wanted: u8,
    settled: Slots,
    /// Crews that are taking over. Mostly none, so it allocates nothing.
    open: Vec<Slots>,
}

impl Quorums {
    /// `wanted` of the `n` owners that a partition has in calm times.
    #[must_use]
    pub fn of_one(n: u8, wanted: u8) -> Self {
        assert!(wanted >= 1 && wanted <= n, "a quorum is 1 to n owners, checked when the request was accepted");
        Self { wanted, settled: Slots::first(usize::from(n)), open: Vec::new() }
    }

    /// `wanted` of each crew; all of one that is smaller. A cluster that begins with one node has crews of one.
    #[must_use]
    pub fn of_each(wanted: u8, settled: Slots, open: Vec<Slots>) -> Self {
        assert!(wanted >= 1, "a quorum has somebody in it");
        assert!(open.iter().chain([&settled]).all(|crew| crew.count() > 0), "a partition has owners");
        Self { wanted, settled, open }
    }

    /// All slots, each once.
    #[must_use]
    pub fn slots(&self) -> Slots {
        self.open.iter().fold(self.settled, |all, crew| all.or(*crew))
    }

    /// How many more the crew needs that is furthest from its quorum, when these count; and the slots of all crews that
    /// need any. In calm times those are all, or none.
    #[must_use]
    pub fn missing(&self, counted: Slots) -> (usize, Slots) {
        let of = |crew: &Slots| usize::from(self.wanted).min(crew.count()).saturating_sub(crew.and(counted).count());
        let crews = [&self.settled].into_iter().chain(&self.open).map(|crew| (of(crew), *crew));
        crews
            .filter(|(missing, _)| *missing > 0)
            .fold((0, Slots::default()), |(most, slots), (missing, crew)| (most.max(missing), slots.or(crew)))
    }

    /// Whether all quorums are met, can be, or cannot be: `counted` have what is needed, `hopeless` never will.
    #[must_use]
    pub fn enough(&self, counted: Slots, hopeless: Slots) -> Enough {
        let mut worst = self.enough_in(self.settled, counted, hopeless);
        for crew in &self.open {
            worst = match (worst, self.enough_in(*crew, counted, hopeless)) {
                (Enough::Failed, _) | (_, Enough::Failed) => Enough::Failed,
                (Enough::Wait, _) | (_, Enough::Wait) => Enough::Wait,
                (Enough::Met, Enough::Met) => Enough::Met,
            };
        }
        worst
    }

    /// The same when an owner of another crew may stand in for one that is hopeless: where a cluster of three nodes
    /// becomes one of four, nobody else is left to do that.
    #[must_use]
    pub fn enough_with_lent(&self, counted: Slots, hopeless: Slots) -> Enough {
        let all = self.slots();
        let lent = |crew: Slots, slots: Slots| slots.without(crew).count().min(crew.and(hopeless).count());
        let crews = [self.settled].into_iter().chain(self.open.iter().copied());
        let (mut met, mut failed) = (true, false);
        for crew in crews {
            let wanted = usize::from(self.wanted).min(crew.count());
            met &= crew.and(counted).count() + lent(crew, counted) >= wanted;
            failed |= crew.without(hopeless).count() + lent(crew, all.without(hopeless)) < wanted;
        }
        match (met, failed) {
            (true, _) => Enough::Met,
            (false, true) => Enough::Failed,
            (false, false) => Enough::Wait,
        }
    }

    /// Those of `counted` that only stand in: some crew has its quorum with their help alone.
    #[must_use]
    pub fn lent(&self, counted: Slots) -> Slots {
        let crews = [self.settled].into_iter().chain(self.open.iter().copied());
        let is_short = |crew: &Slots| crew.and(counted).count() < usize::from(self.wanted).min(crew.count());
        crews.filter(is_short).fold(Slots::default(), |lent, crew| lent.or(counted.without(crew)))
    }

    fn enough_in(&self, crew: Slots, counted: Slots, hopeless: Slots) -> Enough {
        let wanted = usize::from(self.wanted).min(crew.count());
        if crew.and(counted).count() >= wanted {
            Enough::Met
        } else if crew.count() - crew.and(hopeless).count() < wanted {
            Enough::Failed
        } else {
            Enough::Wait
        }
    }
}
