//! What the members have said of their wall clocks. `walls` asks them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_protocol::membership::{WallBounds, Walls};
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_shard::Now;

/// What the members have said.
#[derive(Debug, Default)]
pub(crate) struct MemberWalls(Mutex<Heard>);

impl MemberWalls {
    /// What a member that pings is told.
    pub(crate) fn answer(now: Now) -> Bytes {
        Bytes::copy_from_slice(&now.wall.as_millis().to_be_bytes())
    }

    /// Milliseconds that this node's clock is ahead of most members', or behind them when negative.
    pub(crate) fn error(&self, now: Now) -> i64 {
        self.bounds().error(now.instant, now.wall)
    }

    /// A member owes an answer from now on.
    pub(crate) fn note_asked(&self, node: NodeId, now: Instant) {
        self.lock().asked.insert(node, now);
    }

    /// The bounds that follow from a member's answer; none when it owed none.
    pub(crate) fn hear(&self, node: NodeId, wall: WallTime, now: Instant) -> Option<WallBounds> {
        let mut heard = self.lock();
        let asked = heard.asked.remove(&node)?;
        heard.walls.hear(node, wall, asked, now);
        Some(heard.walls.bounds())
    }

    fn bounds(&self) -> WallBounds {
        self.lock().walls.bounds()
    }

    fn lock(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct Heard {
    walls: Walls,
    /// Members that owe an answer, and since when.
    asked: BTreeMap<NodeId, Instant>,
}
