//! Detects whether this node's wall clock disagrees with those of most members.
//!
//! ```text
//!   request sent at monotonic time 10.0 s; the reply arrives at 10.2 s and reports 12:00:00
//!     -> the peer's wall clock read 12:00:00 at about 10.1 s       (the error is at most half the round trip)
//!     -> the peer's wall clock read 11:59:49.9 at monotonic zero   (this origin is stored)
//! ```
//!
//! The stored origins do not depend on this node's wall clock. A local clock jump is therefore detected at the next
//! check, and samples of members that no longer respond remain valid. The reference is the median of all clocks,
//! including this node's, and a tie is decided in this node's favor. In a cluster of two, neither clock is ever
//! considered wrong. In a cluster of three, a clock is wrong if it is ahead of both others or behind both.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{Instant, NodeId, WallTime};

/// Maximum round-trip time of a clock sample. A sample's error is at most half of this, far below the tolerated skew.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);

/// Samples of the other members' wall clocks, used to detect skew of this node's clock.
#[derive(Debug, Clone, Default)]
pub struct ClockSkew {
    /// Each member's wall time at this node's monotonic time zero, in milliseconds since the Unix epoch.
    origins: BTreeMap<NodeId, i64>,
}

/// The range within which this node's wall clock agrees with most members.
///
/// The bounds are wall times at monotonic time zero, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockBounds {
    earliest: i64,
    latest: i64,
    /// The peer's clock sample, if exactly one peer has been sampled. A single peer can show that this node's clock is
    /// right, but cannot prove it wrong.
    only_sample: Option<i64>,
}

impl ClockSkew {
    /// Records the `wall_time` that `member` reported in reply to a request sent at `sent_at`.
    ///
    /// A sample with a round trip above 10 seconds, for example because this process was paused, is too imprecise and
    /// is ignored.
    pub fn record_sample(&mut self, member: NodeId, wall_time: WallTime, sent_at: Instant, now: Instant) {
        if now.since(sent_at) > ROUND_TRIP_MAX {
            return;
        }
        let middle = sent_at.after(now.since(sent_at) / 2);
        self.origins.insert(member, clock_origin(middle, wall_time));
    }

    /// Drops the samples of nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.origins.retain(|node, _| is_member(*node));
    }

    /// Returns the range within which this node's wall clock agrees with most members.
    #[must_use]
    pub fn bounds(&self) -> ClockBounds {
        let mut others: Vec<i64> = self.origins.values().copied().collect();
        others.sort_unstable();
        // With an odd number of peers, the total is even and has two medians. This node's clock may be either one.
        let below = others.len() / 2;
        let above = others.len().div_ceil(2);
        ClockBounds {
            earliest: below.checked_sub(1).and_then(|at| others.get(at)).copied().unwrap_or(i64::MIN),
            latest: others.get(above).copied().unwrap_or(i64::MAX),
            only_sample: if let [only] = others[..] { Some(only) } else { None },
        }
    }
}

impl ClockBounds {
    /// The bounds before any peer's clock has been sampled, which accept every clock.
    pub const NONE: Self = Self { earliest: i64::MIN, latest: i64::MAX, only_sample: None };

    /// Returns the milliseconds by which `wall_time` is ahead of most members' clocks. The result is negative if it is
    /// behind, and 0 within the bounds.
    #[must_use]
    pub fn error(&self, instant: Instant, wall_time: WallTime) -> i64 {
        let ours = clock_origin(instant, wall_time);
        ours.saturating_sub(ours.clamp(self.earliest, self.latest))
    }

    /// Returns whether other members' clocks have been sampled and agree with this node's wall clock to within
    /// `tolerance`. Check this before deleting data based on the time, because a clock with no known skew may simply
    /// not have been compared yet.
    #[must_use]
    pub fn confirms(&self, instant: Instant, wall_time: WallTime, tolerance: Duration) -> bool {
        *self != Self::NONE && Duration::from_millis(self.disagreement(instant, wall_time).unsigned_abs()) <= tolerance
    }

    /// Returns the skew of this node's wall clock in milliseconds, as [`Self::error`] does. If only one other member's
    /// clock has been sampled, returns the difference from that clock, although either of the two may be wrong.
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

    /// Returns the error that a node computes, given its own and its peers' offsets from true time in milliseconds.
    fn error_of(ours: i64, others: &[i64]) -> i64 {
        let mut skew = ClockSkew::default();
        for (id, ahead) in (1..).zip(others) {
            skew.record_sample(NodeId::new(id), wall_clock(*ahead), at(100), at(100));
        }
        // Evaluate a minute later, without new samples.
        skew.bounds().error(at(160), wall_clock(ours + 60_000))
    }

    #[test]
    fn clock_is_wrong_only_when_a_majority_disagrees() {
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
    fn sample_is_corrected_by_half_the_round_trip() {
        let mut skew = ClockSkew::default();
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), wall_clock(1_000), at(10), at(12));
        }
        assert_eq!(skew.bounds().error(at(11), wall_clock(1_000)), 0);
        assert_eq!(skew.bounds().error(at(12), wall_clock(2_500)), 500);
        // The process was paused for an hour before it read the replies.
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), wall_clock(21_000), at(20), at(3_620));
        }
        assert_eq!(skew.bounds().error(at(3_620), wall_clock(3_610_000)), 0);
    }

    #[test]
    fn extreme_clock_values_do_not_overflow() {
        let mut skew = ClockSkew::default();
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), WallTime::from_millis(u64::MAX), at(0), at(1));
        }
        assert!(skew.bounds().error(Instant::from_nanos(u64::MAX), WallTime::from_millis(0)) < 0);
    }
}
