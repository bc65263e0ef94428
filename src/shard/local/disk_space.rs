//! Room on the disk: what a node still takes when there is little left of it.
//!
//! ```text
//!   free space      plenty            | reserve               | half of the reserve
//!   new values      taken             | refused               | refused
//!   new hints       taken             | refused               | refused
//!   peers' merges   taken             | taken                 | refused when they make an item larger
//!   deletes, reads, hints on their way home, exchanges outward, compaction: always
//! ```
//!
//! What is new goes first: a client can write through another node, and a hint that is refused does not count toward W.
//! A replica's copy of an acknowledged write is refused last, because each one that is missing weakens a promise, and
//! an exchange has to bring it later. The last half belongs to what makes room: a delete's own records, its log, the
//! files that a flush or a compaction writes before it may remove its inputs.
//!
//! Left is a level only with an eighth of the reserve to spare, so that one flush does not make it flap.

/// How much room there is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum DiskLevel {
    /// Everything is taken.
    #[default]
    Plenty,
    /// Less than the reserve: no new values and hints.
    Reserve,
    /// Less than half of it: nothing that makes an item larger.
    Emergency,
}

/// A disk's free space, and how much of it is kept for making room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskSpace {
    /// Bytes that this process can still use.
    pub free: u64,
    /// The reserve, bytes.
    pub reserve: u64,
}

impl DiskLevel {
    /// The level that follows this one at a measurement.
    #[must_use]
    pub fn next(self, space: DiskSpace) -> Self {
        let DiskSpace { free, reserve } = space;
        let margin = reserve / 8;
        let is_in_level = |from: Self, below: u64| {
            // In this level, or a deeper one, it takes more to get out than it took to get in.
            let threshold = if self >= from { below.saturating_add(margin) } else { below };
            free < threshold
        };
        match (is_in_level(Self::Reserve, reserve), is_in_level(Self::Emergency, reserve / 2)) {
            (_, true) => Self::Emergency,
            (true, false) => Self::Reserve,
            (false, false) => Self::Plenty,
        }
    }

    /// The level as people and scripts see it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Plenty => "plenty",
            Self::Reserve => "reserve",
            Self::Emergency => "emergency",
        }
    }
}

/// By how much a record may grow in an emergency: a tombstone and what it replaces in the vector.
pub(super) const TOMBSTONE_BYTES: usize = 512;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn space(free: u64) -> DiskSpace {
        DiskSpace { free, reserve: 800 }
    }

    #[test]
    fn levels_are_entered_at_their_edge_and_left_with_an_eighth_to_spare() {
        let steps = [
            (800, DiskLevel::Plenty),
            (799, DiskLevel::Reserve),
            (899, DiskLevel::Reserve),
            (900, DiskLevel::Plenty),
            (399, DiskLevel::Emergency),
            (499, DiskLevel::Emergency),
            (500, DiskLevel::Reserve),
            (850, DiskLevel::Reserve),
            (0, DiskLevel::Emergency),
            (u64::MAX, DiskLevel::Plenty),
        ];
        let mut level = DiskLevel::Plenty;
        for (free, expected) in steps {
            level = level.next(space(free));
            assert_eq!(level, expected, "at {free} bytes");
        }
    }

    proptest! {
        /// However it came to be, a level says the truth about what is free, within the spare part.
        #[test]
        fn level_is_what_is_free(frees in prop::collection::vec(0_u64..2_000, 1..50), reserve in 0_u64..1_500) {
            let mut level = DiskLevel::Plenty;
            for free in frees {
                level = level.next(DiskSpace { free, reserve });
                prop_assert!(free >= reserve || level > DiskLevel::Plenty);
                prop_assert!(free >= reserve / 2 || level == DiskLevel::Emergency);
                prop_assert!(free < reserve + reserve / 8 || level == DiskLevel::Plenty);
                prop_assert!(free < reserve / 2 + reserve / 8 || level < DiskLevel::Emergency);
                prop_assert_eq!(level.next(DiskSpace { free, reserve }), level, "the same again changes nothing");
            }
        }
    }
}
