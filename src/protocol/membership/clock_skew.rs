//! Wall clocks: whether this node's agrees with those of most members.
//!
//! ```text
//!   we ask at 10.0 s of our stopwatch, the answer is there at 10.2 s and says 12:00:00
//!     -> their wall was at 12:00:00 about when our stopwatch was at 10.1 s     (half of the round trip is the error)
//!     -> their wall was at 11:59:49.9 when our stopwatch was at zero           (that is what is kept)
//! ```
//!
//! What is kept does not depend on this node's own wall clock, so one that jumps is found out at the next look, and
//! members that do not answer any more still have their say. A clock is right where the median of all of them is, this
//! node's included; while as many members are with it as against it, it has the benefit of the doubt. So one of two
//! nodes is never wrong, and one of three is when both others say so.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{Instant, NodeId, WallTime};

/// Half of this is the largest error of what is kept; it is far below what a clock may be off.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);

/// What members' wall clocks have said.
#[derive(Debug, Clone, Default)]
pub struct ClockSkew {
    /// Milliseconds since 1970 when this node's stopwatch was at zero, by member.
    origins: BTreeMap<NodeId, i64>,
}

/// Between which readings a wall clock agrees with most members, each in milliseconds since 1970 when the stopwatch was
/// at zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockBounds {
    earliest: i64,
    latest: i64,
    /// The reading of the only member that has answered. It can confirm this clock, but cannot outvote it.
    only_sample: Option<i64>,
}

impl ClockSkew {
    /// A member that was asked at `sent_at` has answered `now` with the time on its wall. An answer that was long on
    /// its way, or lay unread while this process slept, says too little.
    pub fn record_sample(&mut self, member: NodeId, wall_time: WallTime, sent_at: Instant, now: Instant) {
        if now.since(sent_at) > ROUND_TRIP_MAX {
            return;
        }
        let middle = sent_at.after(now.since(sent_at) / 2);
        self.origins.insert(member, clock_origin(middle, wall_time));
    }

    /// Where a wall clock has to be.
    #[must_use]
    pub fn bounds(&self) -> ClockBounds {
        let mut others: Vec<i64> = self.origins.values().copied().collect();
        others.sort_unstable();
        // Of an odd number of others, this node included, the median has two neighbours that are as good.
        let (below, above) = (others.len() / 2, others.len().div_ceil(2));
        ClockBounds {
            earliest: below.checked_sub(1).and_then(|at| others.get(at)).copied().unwrap_or(i64::MIN),
            latest: others.get(above).copied().unwrap_or(i64::MAX),
            only_sample: others.first().copied().filter(|_| others.len() == 1),
        }
    }
}

impl ClockBounds {
    /// Nobody has said anything: every clock is right.
    pub const NONE: Self = Self { earliest: i64::MIN, latest: i64::MAX, only_sample: None };

    /// Milliseconds that this wall clock is ahead of most members', or behind them when negative; 0 within the bounds.
    #[must_use]
    pub fn error(&self, instant: Instant, wall_time: WallTime) -> i64 {
        let ours = clock_origin(instant, wall_time);
        ours.saturating_sub(ours.clamp(self.earliest, self.latest))
    }

    /// Returns whether other members confirm this wall clock to within `tolerance`. Deleting data by the clock needs
    /// this, because a clock that is not known to be wrong may just not have been compared yet.
    #[must_use]
    pub fn confirms(&self, instant: Instant, wall_time: WallTime, tolerance: Duration) -> bool {
        *self != Self::NONE && Duration::from_millis(self.disagreement(instant, wall_time).unsigned_abs()) <= tolerance
    }

    /// Returns [`Self::error`], or the difference from the only other clock that has been read. Either may be the wrong
    /// one.
    #[must_use]
    pub fn disagreement(&self, instant: Instant, wall_time: WallTime) -> i64 {
        match self.only_sample {
            Some(theirs) => clock_origin(instant, wall_time).saturating_sub(theirs),
            None => self.error(instant, wall_time),
        }
    }
}

impl Default for ClockBounds {
    fn default() -> Self {
        Self::NONE
    }
}

fn clock_origin(instant: Instant, wall_time: WallTime) -> i64 {
    let elapsed = i64::try_from(instant.as_nanos() / 1_000_000).unwrap_or(i64::MAX);
    i64::try_from(wall_time.as_millis()).unwrap_or(i64::MAX).saturating_sub(elapsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3_600 * 1_000;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    fn wall_clock(ahead: i64) -> WallTime {
        WallTime::from_millis(u64::try_from(1_700_000_000_000 + ahead).unwrap())
    }

    /// What a node finds whose clock is so far ahead of the right time, when the others' are so.
    fn error_of(ours: i64, others: &[i64]) -> i64 {
        let mut skew = ClockSkew::default();
        for (id, ahead) in (1..).zip(others) {
            skew.record_sample(NodeId::new(id), wall_clock(*ahead), at(100), at(100));
        }
        // Later, and the others are not asked again.
        skew.bounds().error(at(160), wall_clock(ours + 60_000))
    }

    #[test]
    fn clock_is_wrong_when_most_members_say_so() {
        for (ours, others, error) in [
            (0, &[][..], 0),
            (DAY, &[], 0),
            (DAY, &[0], 0),
            (DAY, &[0, 0], DAY),
            (-DAY, &[0, 0], -DAY),
            (0, &[0, DAY], 0),
            (DAY, &[0, DAY], 0),
            (0, &[DAY, DAY], -DAY),
            (DAY, &[0, 0, 0], DAY),
            (DAY, &[0, 0, DAY], 0),
            (0, &[0, DAY, DAY], 0),
            (DAY, &[0, 0, 0, DAY], DAY),
            (5, &[0, 9], 0),
            (20, &[0, 9], 11),
        ] {
            assert_eq!(error_of(ours, others), error, "{ours} among {others:?}");
        }
    }

    #[test]
    fn half_of_the_round_trip_is_taken_off() {
        let mut skew = ClockSkew::default();
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), wall_clock(1_000), at(10), at(12));
        }
        assert_eq!(skew.bounds().error(at(11), wall_clock(1_000)), 0);
        assert_eq!(skew.bounds().error(at(12), wall_clock(2_500)), 500);
        // This process was stopped for an hour before it read the answers.
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), wall_clock(21_000), at(20), at(3_620));
        }
        assert_eq!(skew.bounds().error(at(3_620), wall_clock(3_610_000)), 0);
    }

    #[test]
    fn clocks_at_the_ends_of_time_are_compared_without_overflow() {
        let mut skew = ClockSkew::default();
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), WallTime::from_millis(u64::MAX), at(0), at(1));
        }
        assert!(skew.bounds().error(Instant::from_nanos(u64::MAX), WallTime::from_millis(0)) < 0);
    }
}
