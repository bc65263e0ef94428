//! The wall-clock readings that members reported. The `clock_skew` module polls them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_protocol::membership::{ClockBounds, ClockSkew};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_shard::Now;

/// The other members' wall-clock readings, used to estimate this node's clock skew.
#[derive(Debug, Default)]
pub(crate) struct PeerClocks(Mutex<PeerClockState>);

impl PeerClocks {
    /// Encodes the reply to a ping: this node's wall-clock time in milliseconds.
    pub(crate) fn encode_pong(now: Now) -> Bytes {
        Bytes::copy_from_slice(&now.wall_time.as_millis().to_be_bytes())
    }

    /// Returns the milliseconds by which this node's clock is ahead of most members' clocks (negative if behind).
    pub(crate) fn offset_ms(&self, now: Now) -> i64 {
        self.bounds().error(now.instant, now.wall_time)
    }

    /// Returns this node's clock skew in milliseconds ([`Self::offset_ms`]) if it exceeds the tolerated skew, which
    /// means that the clock is known to be wrong.
    pub(crate) fn excessive_offset_ms(&self, now: Now) -> Option<i64> {
        Some(self.offset_ms(now)).filter(|offset| u128::from(offset.unsigned_abs()) > HLC_AHEAD_MAX.as_millis())
    }

    /// Returns this node's wall-clock time. If the local clock is known to be wrong, the result is adjusted to agree
    /// with most members' clocks.
    pub(crate) fn corrected_wall_time(&self, now: Now) -> WallTime {
        WallTime::from_millis(
            now.wall_time.as_millis().saturating_sub_signed(self.excessive_offset_ms(now).unwrap_or(0)),
        )
    }

    /// Returns whether this node's wall clock has been compared with other members' clocks and agrees with them within
    /// the tolerated skew.
    pub(crate) fn confirm(&self, now: Now) -> bool {
        self.bounds().confirms(now.instant, now.wall_time, HLC_AHEAD_MAX)
    }

    /// Returns the median of all known clocks, or the earlier of two. At least two clocks have reached it, so one wrong
    /// clock cannot advance it, not even within the tolerated skew. Returns `None` until another clock is known.
    pub(crate) fn agreed_time(&self, now: Now) -> Option<WallTime> {
        let bounds = Some(self.bounds()).filter(|bounds| *bounds != ClockBounds::NONE)?;
        let ahead = bounds.disagreement(now.instant, now.wall_time).max(bounds.error(now.instant, now.wall_time));
        Some(WallTime::from_millis(now.wall_time.as_millis().saturating_sub_signed(ahead)))
    }

    /// Records the time at which a ping was sent to a member.
    pub(crate) fn record_ping(&self, node: NodeId, now: Instant) {
        self.lock().pings.insert(node, now);
    }

    /// Records the clock reading in a member's reply to a ping. Returns the updated range of times that agree with most
    /// members' clocks, or `None` if no ping was outstanding.
    pub(crate) fn record_pong(&self, node: NodeId, wall_time: WallTime, now: Instant) -> Option<ClockBounds> {
        let mut state = self.lock();
        let sent_at = state.pings.remove(&node)?;
        state.skew.record_sample(node, wall_time, sent_at, now);
        state.bounds = state.skew.bounds();
        Some(state.bounds)
    }

    /// Drops the clock readings and outstanding pings of former members. Returns the range of times that agree with
    /// most members' clocks, if it changed.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) -> Option<ClockBounds> {
        let mut state = self.lock();
        state.pings.retain(|node, _| is_member(*node));
        state.skew.retain(is_member);
        let bounds = state.skew.bounds();
        (std::mem::replace(&mut state.bounds, bounds) != bounds).then_some(bounds)
    }

    fn bounds(&self) -> ClockBounds {
        self.lock().bounds
    }

    fn lock(&self) -> MutexGuard<'_, PeerClockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state from which a node estimates its clock skew: the other members' clock readings, and the pings that await a
/// reply.
#[derive(Debug, Default)]
struct PeerClockState {
    skew: ClockSkew,
    /// The range of times that agree with most members' clocks, cached because computing it from `skew` allocates.
    bounds: ClockBounds,
    /// The send time of each member's outstanding ping.
    pings: BTreeMap<NodeId, Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_hour(hour: u64) -> Now {
        Now { instant: Instant::default(), wall_time: WallTime::from_millis(hour * 3_600_000) }
    }

    #[test]
    fn removed_members_no_longer_outvote_the_local_clock() {
        let clocks = PeerClocks::default();
        let right = at_hour(10);
        let wrong = at_hour(12);
        for (node, clock) in (1..).map(NodeId::new).zip([right, wrong, wrong, wrong]) {
            clocks.record_ping(node, clock.instant);
            clocks.record_pong(node, clock.wall_time, clock.instant);
        }
        assert!(!clocks.confirm(right));
        clocks.record_ping(NodeId::new(2), wrong.instant);
        assert!(clocks.retain(|node| node == NodeId::new(1)).is_some());
        assert_eq!(clocks.record_pong(NodeId::new(2), wrong.wall_time, wrong.instant), None);
        assert!(clocks.confirm(right) && !clocks.confirm(wrong));
    }

    #[test]
    fn one_wrong_clock_never_advances_the_agreed_time() {
        let at = |second: u64| Now { instant: Instant::default(), wall_time: WallTime::from_millis(second * 1_000) };
        for (own, others, agreed) in [
            (11, &[][..], None),
            (11, &[10], Some(10)),
            (10, &[11], Some(10)),
            (99_999, &[10, 10], Some(10)),
            (10, &[10, 99_999], Some(10)),
            (1, &[10, 10], Some(10)),
            (1, &[10, 10, 10], Some(10)),
            (11, &[10, 10, 10], Some(10)),
        ] {
            let clocks = PeerClocks::default();
            for (node, second) in (1..).map(NodeId::new).zip(others) {
                clocks.record_ping(node, Instant::default());
                clocks.record_pong(node, at(*second).wall_time, Instant::default());
            }
            assert_eq!(clocks.agreed_time(at(own)), agreed.map(|second| at(second).wall_time), "{own} {others:?}");
        }
    }

    #[test]
    fn wrong_clock_is_never_confirmed_and_is_corrected_once_outvoted() {
        let clocks = PeerClocks::default();
        let right = at_hour(10);
        let wrong = at_hour(12);
        assert!(!clocks.confirm(right));
        for (node, corrected) in [(NodeId::new(1), wrong), (NodeId::new(2), right)] {
            clocks.record_ping(node, right.instant);
            clocks.record_pong(node, right.wall_time, right.instant);
            assert!(clocks.confirm(right) && !clocks.confirm(wrong));
            assert_eq!(clocks.corrected_wall_time(wrong), corrected.wall_time);
        }
    }
}
