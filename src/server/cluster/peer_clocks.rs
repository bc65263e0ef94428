//! What the members have said of their wall clocks. `skew` asks them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_protocol::membership::{ClockBounds, ClockSkew};
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_shard::Now;

/// What the members have said.
#[derive(Debug, Default)]
pub(crate) struct PeerClocks(Mutex<PeerClockState>);

impl PeerClocks {
    /// What a member that pings is told.
    pub(crate) fn encode_pong(now: Now) -> Bytes {
        Bytes::copy_from_slice(&now.wall_time.as_millis().to_be_bytes())
    }

    /// Milliseconds that this node's clock is ahead of most members', or behind them when negative.
    pub(crate) fn offset_ms(&self, now: Now) -> i64 {
        self.bounds().error(now.instant, now.wall_time)
    }

    /// A member owes an answer from now on.
    pub(crate) fn record_ping(&self, node: NodeId, now: Instant) {
        self.lock().pings.insert(node, now);
    }

    /// The bounds that follow from a member's answer; none when it owed none.
    pub(crate) fn record_pong(&self, node: NodeId, wall_time: WallTime, now: Instant) -> Option<ClockBounds> {
        let mut state = self.lock();
        let sent_at = state.pings.remove(&node)?;
        state.skew.record_sample(node, wall_time, sent_at, now);
        Some(state.skew.bounds())
    }

    fn bounds(&self) -> ClockBounds {
        self.lock().skew.bounds()
    }

    fn lock(&self) -> MutexGuard<'_, PeerClockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct PeerClockState {
    skew: ClockSkew,
    /// Members that owe an answer, and since when.
    pings: BTreeMap<NodeId, Instant>,
}
