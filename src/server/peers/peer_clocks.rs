//! The wall-clock readings that members reported. The `clock_skew` module polls them.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_protocol::membership::{ClockBounds, ClockReading, ClockSkew};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, WallTime};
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
        Some(bounds.ttl_clock(now.instant, now.wall_time).end)
    }

    /// Returns the median of all known clocks, or the later of two.
    pub(crate) fn start_time(&self, now: Now) -> WallTime {
        self.bounds().ttl_clock(now.instant, now.wall_time).start
    }

    /// Returns the earliest time with which any member stamps a write.
    pub(crate) fn earliest_time(&self, now: Now) -> WallTime {
        self.bounds().earliest_time(now.instant, now.wall_time)
    }

    /// Returns whether the clock of a member is due to be read again.
    pub(crate) fn needs_reading(&self, node: NodeId, now: Now) -> bool {
        self.0.lock().skew.needs_sample(node, now.instant, now.wall_time)
    }

    /// Makes the clock of a member due to be read again. Returns `false` if that was done before.
    pub(crate) fn expire(&self, node: NodeId) -> bool {
        self.0.lock().skew.expire(node)
    }

    /// Records a member's reply to a ping, and returns all samples.
    pub(crate) fn record(&self, node: NodeId, reading: ClockReading) -> Arc<ClockSkew> {
        let mut state = self.0.lock();
        state.skew.record_sample(node, reading);
        state.publish()
    }

    /// Drops the clock readings of former members. If there were any, returns the remaining samples.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) -> Option<Arc<ClockSkew>> {
        let mut state = self.0.lock();
        state.skew.retain(is_member).then(|| state.publish())
    }

    fn bounds(&self) -> ClockBounds {
        self.0.lock().bounds
    }
}

/// The other members' clock readings.
#[derive(Debug, Default)]
struct PeerClockState {
    skew: ClockSkew,
    /// The summary of `skew`, cached because computing it allocates.
    bounds: ClockBounds,
}

impl PeerClockState {
    /// Updates the summary after a change, and returns a copy of the samples for the shards.
    fn publish(&mut self) -> Arc<ClockSkew> {
        self.bounds = self.skew.bounds();
        Arc::new(self.skew.clone())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::Instant;

    use super::*;

    fn reading(theirs: Now, own: Now) -> ClockReading {
        ClockReading::immediate(theirs.wall_time, own.instant, own.wall_time)
    }

    fn at_hour(hour: u64) -> Now {
        Now { instant: Instant::default(), wall_time: WallTime::from_millis(hour * 3_600_000) }
    }

    #[test]
    fn removed_members_no_longer_outvote_the_local_clock() {
        let clocks = PeerClocks::default();
        let right = at_hour(10);
        let wrong = at_hour(12);
        for (node, clock) in (1..).map(NodeId::new).zip([right, wrong, wrong, wrong]) {
            clocks.record(node, reading(clock, right));
        }
        assert!(!clocks.confirm(right));
        assert!(clocks.retain(|node| node == NodeId::new(1)).is_some());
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
                clocks.record(node, reading(at(*second), at(own)));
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
            clocks.record(node, reading(right, right));
            assert!(clocks.confirm(right) && !clocks.confirm(wrong));
            assert_eq!(clocks.corrected_wall_time(wrong), corrected.wall_time);
        }
    }
}
