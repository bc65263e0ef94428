//! Disk levels, which decide the writes that a node accepts when it runs low on disk space.
//!
//! | Write | At or above the reserve | Below the reserve | Below half of the reserve |
//! |---|---|---|---|
//! | New value | accepted | rejected | rejected |
//! | New hint | accepted | rejected | rejected |
//! | Merge from a peer | accepted | accepted | rejected if it enlarges the item |
//!
//! The chunk directory has a level of its own, which applies in the same way to the values that need a chunk file.
//!
//! Deletes, reads, hint delivery, outgoing anti-entropy data and compaction continue at every level. So do the writes
//! to a table that its class exempts from the reserve.
//!
//! Some deletions must first store something, such as a record of the deleted item. Such a write has the purpose
//! `FreeSpace`, and may enlarge its item until an eighth of the reserve is left. After that, it may only add as much as
//! a tombstone. The last eighth is for the compaction that returns the space. A write that only moves a record between
//! two items is accepted even then.
//!
//! New data is rejected first, because a client can write through another node and a rejected hint does not count
//! toward W. Copies of acknowledged writes are rejected last, because each missing copy reduces redundancy until
//! anti-entropy restores it. The last half of the reserve is for operations that free space: the records and log
//! entries of deletes, and the files that a flush or compaction writes before it removes its inputs.
//!
//! To leave a level, free space must exceed its threshold by an eighth of the reserve. This keeps a single flush from
//! making the level flap.

/// The free disk space relative to the configured reserve, which decides the writes that a node accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum DiskLevel {
    /// Free space is at least the reserve. All writes are accepted.
    #[default]
    Normal,
    /// Free space is below the reserve. New values and hints are rejected.
    Reserve,
    /// Free space is below half of the reserve. Replicated writes that enlarge an item are rejected too.
    Emergency,
}

/// A measurement of a disk's free space, together with the reserve that is kept for deletes and compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskSpace {
    /// The disk space available to this process, in bytes.
    pub free: u64,
    /// The free space below which new values are rejected, in bytes.
    pub reserve: u64,
}

impl DiskSpace {
    /// Returns whether at least twice the reserve is free. Below that, pins end, so that they never make writes fail.
    #[must_use]
    pub const fn is_ample(self) -> bool {
        self.free / 2 >= self.reserve
    }
}

impl DiskLevel {
    /// Returns the disk level after a new measurement of free space, with a hysteresis of an eighth of the reserve.
    #[must_use]
    pub fn next(self, space: DiskSpace) -> Self {
        let DiskSpace { free, reserve } = space;
        let margin = reserve / 8;
        let is_in_level = |from: Self, below: u64| {
            // Hysteresis: leaving a level requires more free space than the threshold for entering it.
            let threshold = if self >= from { below.saturating_add(margin) } else { below };
            free < threshold
        };
        match (is_in_level(Self::Reserve, reserve), is_in_level(Self::Emergency, reserve / 2)) {
            (_, true) => Self::Emergency,
            (true, false) => Self::Reserve,
            (false, false) => Self::Normal,
        }
    }

    /// Returns the name of the disk level as shown in status output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::Reserve => "reserve",
            Self::Emergency => "emergency",
        }
    }
}

/// Bytes by which a record may still grow at `DiskLevel::Emergency`: enough for a tombstone and its version vector
/// entries.
pub(super) const TOMBSTONE_BYTES: usize = 512;

/// The divisor of the reserve that gives the part which even a write that frees space must leave.
pub(super) const UNTOUCHED_RESERVE_DIVISOR: u64 = 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn space(free: u64) -> DiskSpace {
        DiskSpace { free, reserve: 800 }
    }

    #[test]
    fn level_is_entered_at_threshold_and_left_with_hysteresis() {
        let steps = [
            (800, DiskLevel::Normal),
            (799, DiskLevel::Reserve),
            (899, DiskLevel::Reserve),
            (900, DiskLevel::Normal),
            (399, DiskLevel::Emergency),
            (499, DiskLevel::Emergency),
            (500, DiskLevel::Reserve),
            (850, DiskLevel::Reserve),
            (0, DiskLevel::Emergency),
            (u64::MAX, DiskLevel::Normal),
        ];
        let mut level = DiskLevel::Normal;
        for (free, expected) in steps {
            level = level.next(space(free));
            assert_eq!(level, expected, "at {free} bytes");
        }
    }

    proptest! {
        /// After any sequence of measurements, the level matches the free space within the hysteresis margin.
        #[test]
        fn level_matches_free_space_within_hysteresis_margin(
            frees in prop::collection::vec(0_u64..2_000, 1..50),
            reserve in 0_u64..1_500,
        ) {
            let mut level = DiskLevel::Normal;
            for free in frees {
                level = level.next(DiskSpace { free, reserve });
                prop_assert!(free >= reserve || level > DiskLevel::Normal);
                prop_assert!(free >= reserve / 2 || level == DiskLevel::Emergency);
                prop_assert!(free < reserve + reserve / 8 || level == DiskLevel::Normal);
                prop_assert!(free < reserve / 2 + reserve / 8 || level < DiskLevel::Emergency);
                prop_assert_eq!(level.next(DiskSpace { free, reserve }), level, "the level must be stable");
            }
        }
    }
}
