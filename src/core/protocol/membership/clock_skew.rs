//! Compares this node's wall clock with those of the other members, and derives the times by which TTLs count.
//!
//! ```text
//!   request sent at monotonic time 10.0 s; the reply arrives at 10.2 s and reports 12:00:00
//!     -> the peer's wall clock read 11:59:49.8 to 11:59:50.0 at monotonic zero
//!     -> the *origin* in that range that is nearest to this node's own is stored
//! ```
//!
//! A delay on the link therefore never makes a correct clock look wrong. A jump of the local clock is detected at once,
//! and samples of members that no longer respond remain valid. The reference is the median of all clocks, including
//! this node's, and a tie is decided in this node's favor. In a cluster of two, neither clock is ever considered wrong.
//! In a cluster of three, a clock is wrong if it is ahead of both others or behind both.
//!
//! [`ClockBounds::ttl_clock`] upholds I50 (one wrong clock shortens no lifetime).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::limits::HLC_AHEAD_MAX;
use crate::types::{Instant, NodeId, TtlClock, WallTime};

/// The age at which a sample is renewed. Drift within it is negligible.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// Maximum round-trip time of a sample that replaces another one. It bounds the error of a sample.
const ROUND_TRIP_MS_MAX: u32 = 1_000;
/// The change of a wall clock's origin, in milliseconds, up to which it counts as drift rather than as a jump.
const DRIFT_MS_MAX: i64 = 100;

/// A member's reply to a request for its wall-clock time.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// The time that the member has reported.
    pub reported: WallTime,
    /// The time at which this node sent the request.
    pub sent_at: Instant,
    /// The time at which this node received the reply.
    pub received_at: Instant,
    /// This node's wall-clock time at `received_at`.
    pub own_time: WallTime,
}

impl ClockReading {
    /// Creates a reading without a round trip, for tests.
    #[must_use]
    pub const fn immediate(reported: WallTime, now: Instant, own_time: WallTime) -> Self {
        Self { reported, sent_at: now, received_at: now, own_time }
    }
}

/// Samples of the other members' wall clocks.
#[derive(Debug, Clone, Default)]
pub struct ClockSkew {
    samples: BTreeMap<NodeId, Sample>,
}

/// One member's wall clock. An origin is a wall time at this node's monotonic time zero, in Unix milliseconds.
#[derive(Debug, Clone, Copy)]
struct Sample {
    origin: i64,
    /// The latest origin that the round trip allows, up to [`ROUND_TRIP_MS_MAX`] after the earliest.
    latest_origin: i64,
    /// This node's own origin when it took the sample.
    own_origin: i64,
    renew_at: Instant,
}

/// A summary of a [`ClockSkew`], which gives the median of all clocks for any time of this node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockBounds {
    /// The earlier of the two medians. They are the same if the number of clocks is odd.
    lower: Median,
    upper: Median,
    /// The peer's origin, if exactly one peer has been sampled. A single peer can show that this node's clock is
    /// right, but cannot prove it wrong.
    only_sample: Option<i64>,
    /// The origin of the slowest peer's clock.
    slowest: i64,
}

/// One median of all clocks, including this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Median {
    /// The origins of the two peers between which this node's clock is the median itself.
    earliest: i64,
    latest: i64,
    /// The milliseconds by which the median was ahead of this node's clock when the samples were taken.
    lead: i64,
}

impl ClockSkew {
    /// Records a reading of the clock of `member`. One with a round trip above a second is used only if no sample
    /// agrees with it, and is due for renewal at once.
    pub fn record_sample(&mut self, member: NodeId, reading: ClockReading) {
        let ClockReading { reported, sent_at, received_at, own_time } = reading;
        let is_precise = received_at.since(sent_at) <= Duration::from_millis(ROUND_TRIP_MS_MAX.into());
        let earliest_origin = clock_origin(received_at, reported);
        let latest_origin = clock_origin(sent_at, reported);
        let possible = earliest_origin.saturating_sub(DRIFT_MS_MAX)..=latest_origin.saturating_add(DRIFT_MS_MAX);
        if !is_precise && self.samples.get(&member).is_some_and(|sample| possible.contains(&sample.origin)) {
            return;
        }
        let own_origin = clock_origin(received_at, own_time);
        let origin = own_origin.max(earliest_origin).min(latest_origin);
        let latest_origin = latest_origin.min(earliest_origin.saturating_add(ROUND_TRIP_MS_MAX.into()));
        let renew_at = if is_precise { sent_at.after(SAMPLE_AGE_MAX) } else { received_at };
        self.samples.insert(member, Sample { origin, latest_origin, own_origin, renew_at });
    }

    /// Returns whether the sample of `member` is missing, old or imprecise, or precedes a jump of this node's clock.
    #[must_use]
    pub fn needs_sample(&self, member: NodeId, instant: Instant, wall_time: WallTime) -> bool {
        let Some(sample) = self.samples.get(&member) else { return true };
        let jump = clock_origin(instant, wall_time).saturating_sub(sample.own_origin);
        sample.renew_at <= instant || jump.saturating_abs() > DRIFT_MS_MAX
    }

    /// Makes the sample of `member` due for renewal. Returns `false` if it has none, or if that was done before.
    pub fn expire(&mut self, member: NodeId) -> bool {
        let Some(sample) = self.samples.get_mut(&member) else { return false };
        std::mem::take(&mut sample.renew_at) != Instant::default()
    }

    /// Converts a time of this node's monotonic clock to the wall clock of `member`, if that has been sampled. The
    /// result is late by at most 1.1 seconds, and is early only if the sample's round trip was above a second.
    #[must_use]
    pub fn member_time(&self, member: NodeId, instant: Instant) -> Option<WallTime> {
        let origin = self.samples.get(&member)?.latest_origin.saturating_add(DRIFT_MS_MAX);
        Some(WallTime::from_millis((instant.as_nanos() / 1_000_000).saturating_add_signed(origin)))
    }

    /// Drops the samples of nodes that are no longer members, and returns whether there were any.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) -> bool {
        self.samples.extract_if(.., |node, _| !is_member(*node)).count() > 0
    }

    /// Returns the summary of the samples.
    #[must_use]
    pub fn bounds(&self) -> ClockBounds {
        let mut origins: Vec<i64> = self.samples.values().map(|sample| sample.origin).collect();
        let mut leads: Vec<i64> =
            self.samples.values().map(|sample| sample.origin.saturating_sub(sample.own_origin)).collect();
        leads.push(0);
        origins.sort_unstable();
        leads.sort_unstable();
        let median = |rank: usize| Median {
            earliest: rank.checked_sub(1).map_or(i64::MIN, |below| origins[below]),
            latest: origins.get(rank).copied().unwrap_or(i64::MAX),
            lead: leads[rank],
        };
        ClockBounds {
            lower: median(origins.len() / 2),
            upper: median(origins.len().div_ceil(2)),
            only_sample: if let [only] = origins[..] { Some(only) } else { None },
            slowest: origins.first().copied().unwrap_or(i64::MAX),
        }
    }
}

impl Median {
    const OWN_CLOCK: Self = Self { earliest: i64::MIN, latest: i64::MAX, lead: 0 };

    /// Returns the lead of the median over a wall clock with this `origin`, if the monotonic clock has been running.
    fn lead_over(self, origin: i64) -> i64 {
        origin.clamp(self.earliest, self.latest).saturating_sub(origin)
    }
}

impl ClockBounds {
    /// The bounds before any peer's clock has been sampled, which accept every clock.
    pub const NONE: Self =
        Self { lower: Median::OWN_CLOCK, upper: Median::OWN_CLOCK, only_sample: None, slowest: i64::MAX };

    /// Returns the times at which TTLs start and end now: the later and the earlier median of the known clocks.
    ///
    /// If the wall clock has moved against the monotonic clock since a sample, either the wall clock has jumped or the
    /// machine was suspended. Until new samples decide that, the result is safe in both cases.
    #[must_use]
    pub fn ttl_clock(&self, instant: Instant, wall_time: WallTime) -> TtlClock {
        let ours = clock_origin(instant, wall_time);
        let ahead = |lead| WallTime::from_millis(wall_time.as_millis().saturating_add_signed(lead));
        TtlClock {
            start: ahead(self.upper.lead_over(ours).max(self.upper.lead)),
            end: ahead(self.lower.lead_over(ours).min(self.lower.lead)),
        }
    }

    /// Returns the earliest time with which any member stamps a write now. That is the time of the slowest clock, but
    /// a member corrects one that is wrong by more than [`HLC_AHEAD_MAX`].
    #[must_use]
    pub fn earliest_time(&self, instant: Instant, wall_time: WallTime) -> WallTime {
        let lead = self.slowest.saturating_sub(clock_origin(instant, wall_time)).min(0);
        let slowest = wall_time.as_millis().saturating_add_signed(lead);
        let median = self.ttl_clock(instant, wall_time).end.as_millis();
        let tolerance = u64::try_from(HLC_AHEAD_MAX.as_millis()).unwrap_or(u64::MAX);
        WallTime::from_millis(slowest.clamp(median.saturating_sub(tolerance), median))
    }

    /// Returns the milliseconds by which `wall_time` is ahead of most members' clocks. The result is negative if it is
    /// behind, and 0 within the bounds.
    #[must_use]
    pub fn error(&self, instant: Instant, wall_time: WallTime) -> i64 {
        let ours = clock_origin(instant, wall_time);
        ours.saturating_sub(ours.clamp(self.lower.earliest, self.upper.latest))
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

    /// Returns the samples of a node at 100 s, given its own and its peers' offsets from true time in milliseconds.
    fn sampled(ours: i64, others: &[i64]) -> ClockSkew {
        let mut skew = ClockSkew::default();
        for (id, ahead) in (1..).zip(others) {
            skew.record_sample(NodeId::new(id), ClockReading::immediate(wall_clock(*ahead), at(100), wall_clock(ours)));
        }
        skew
    }

    /// Returns the error that a node computes from these offsets.
    fn error_of(ours: i64, others: &[i64]) -> i64 {
        let skew = sampled(ours, others);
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
    fn i50_one_wrong_clock_starts_no_ttl_early_and_ends_none_early() {
        let right = wall_clock(0);
        for error in [-DAY, -240_000, 240_000, DAY] {
            for (clocks, wrong) in (2..=5).flat_map(|clocks| (0..clocks).map(move |wrong| (clocks, wrong))) {
                let offsets: Vec<i64> = (0..clocks).map(|node| if node == wrong { error } else { 0 }).collect();
                let ttl = sampled(offsets[0], &offsets[1..]).bounds().ttl_clock(at(100), wall_clock(offsets[0]));
                assert!(ttl.end <= right && right <= ttl.start, "{offsets:?}: {ttl:?}");
                assert!(clocks == 2 || ttl == TtlClock::at(right), "{offsets:?}: {ttl:?}");
            }
        }
    }

    /// The node cannot tell these two faults apart until it has new samples.
    #[test]
    fn i50_jump_or_suspension_shortens_no_ttl_while_the_samples_are_renewed() {
        for (own_time, true_time) in [(240_000, 0), (-240_000, 0), (240_000, 240_000)] {
            let own_time = wall_clock(own_time);
            let true_time = wall_clock(true_time);
            let mut skew = sampled(0, &[0, 0]);
            for member in [1, 2].map(NodeId::new) {
                let ttl = skew.bounds().ttl_clock(at(100), own_time);
                assert!(ttl.end <= true_time && true_time <= ttl.start, "{ttl:?}");
                assert!(skew.needs_sample(member, at(100), own_time));
                skew.record_sample(member, ClockReading::immediate(true_time, at(100), own_time));
                assert!(!skew.needs_sample(member, at(100), own_time));
            }
            assert_eq!(skew.bounds().ttl_clock(at(100), own_time), TtlClock::at(true_time));
        }
    }

    #[test]
    fn earliest_time_is_that_of_the_slowest_clock_that_stamps_writes() {
        for (ours, others, earliest) in [
            (0, &[][..], 0),
            (0, &[0, 9_000], 0),
            (9_000, &[0, 0], 0),
            (0, &[0, -9_000], -9_000),
            (-9_000, &[0, 0], -9_000),
            (0, &[0, -DAY], -300_000),
            (0, &[-DAY], -DAY),
        ] {
            let time = sampled(ours, others).bounds().earliest_time(at(100), wall_clock(ours));
            assert_eq!(time, wall_clock(earliest), "{ours} among {others:?}");
        }
    }

    #[test]
    fn slow_link_does_not_move_a_correct_clock() {
        for outbound_ms in [0, 3_000, 8_000] {
            let mut skew = ClockSkew::default();
            let own_time = wall_clock(8_000);
            let reading =
                ClockReading { reported: wall_clock(outbound_ms), sent_at: at(10), received_at: at(18), own_time };
            (1..=2).for_each(|id| skew.record_sample(NodeId::new(id), reading));
            assert_eq!(skew.bounds().ttl_clock(at(18), own_time), TtlClock::at(own_time));
            assert!(skew.needs_sample(NodeId::new(1), at(18), own_time));
        }
    }

    #[test]
    fn converted_time_is_never_early_and_at_most_a_round_trip_late() {
        let member = NodeId::new(1);
        for outbound_ms in [0, 1_000] {
            let mut skew = ClockSkew::default();
            let reported = wall_clock(DAY + outbound_ms);
            let own_time = wall_clock(1_000);
            skew.record_sample(member, ClockReading { reported, sent_at: at(10), received_at: at(11), own_time });
            let converted = skew.member_time(member, at(15)).unwrap();
            assert!((wall_clock(DAY + 5_000)..=wall_clock(DAY + 6_100)).contains(&converted), "{outbound_ms}");
            assert_eq!([(); 2].map(|()| skew.expire(member)), [true, false]);
            assert!(skew.needs_sample(member, at(11), own_time));
        }
    }

    #[test]
    fn slow_reading_does_not_replace_a_sample() {
        let mut skew = sampled(1_500, &[0, 0]);
        let own_time = wall_clock(3_500);
        let reading = ClockReading { reported: wall_clock(2_000), sent_at: at(100), received_at: at(102), own_time };
        (1..=2).for_each(|id| skew.record_sample(NodeId::new(id), reading));
        assert_eq!(skew.bounds().error(at(102), own_time), 1_500);
    }

    #[test]
    fn extreme_clock_values_do_not_overflow() {
        let mut skew = ClockSkew::default();
        let epoch = WallTime::from_millis(0);
        for id in [1, 2] {
            skew.record_sample(NodeId::new(id), ClockReading::immediate(WallTime::from_millis(u64::MAX), at(1), epoch));
        }
        let end_of_time = Instant::from_nanos(u64::MAX);
        assert!(skew.bounds().error(end_of_time, epoch) < 0);
        assert!(skew.bounds().ttl_clock(end_of_time, epoch).end > epoch);
    }
}
