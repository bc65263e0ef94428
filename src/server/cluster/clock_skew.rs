//! The members' wall clocks, asked for over the control links, and what follows for this node's own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, WallTime};
use quorate_protocol::wire::{Frame, Header, Kind};
use quorate_transport::{Link, StreamClass};

use crate::shard::inbox::ShardInput;
use crate::state::NodeShared;

/// Between two questions to each member: clocks that are set by hand are wrong for as long, and no drift matters.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The correlation of the question on a control link. 1 and 2 are of vouches and of members' tables.
const CORRELATION: u64 = 3;

/// Asks a member for the time.
pub(crate) fn send_ping(shared: &NodeShared, node: NodeId, link: &Link) {
    shared.peer_clocks.record_ping(node, shared.clock.instant());
    let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
    let frame = Frame::new(Header::new(Kind::Ping, CORRELATION, 5_000, layout), Bytes::new()).to_bytes();
    if let Err(error) = link.send(StreamClass::Normal, frame) {
        tracing::debug!(member = %node, %error, "not asked for the time");
    }
}

/// Records the wall-clock time in a member's reply to a ping.
pub(crate) fn handle_pong(shared: &NodeShared, node: NodeId, frame: &Frame) {
    let Ok(wall_time) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let wall_time = WallTime::from_millis(u64::from_be_bytes(wall_time));
    let Some(bounds) = shared.peer_clocks.record_pong(node, wall_time, shared.clock.instant()) else { return };
    for inbox in &shared.inboxes {
        inbox.push(ShardInput::ClockBounds(bounds));
    }
}

/// Asks all members again and again, and says aloud when this node's clock turns out to be wrong, or is right again.
pub(crate) async fn run(shared: Arc<NodeShared>) {
    let mut was_skewed = false;
    let mut ticker = tokio::time::interval(PING_INTERVAL);
    loop {
        ticker.tick().await;
        let links: Vec<_> = shared.links().iter().map(|(node, link)| (*node, link.clone())).collect();
        links.iter().filter(|(_, link)| link.is_up()).for_each(|(node, link)| send_ping(&shared, *node, link));
        let offset_ms = shared.peer_clocks.excessive_offset_ms(shared.clock.now());
        let is_skewed = offset_ms.is_some();
        if let Some(offset_ms) = offset_ms.filter(|_| !was_skewed) {
            tracing::error!(
                ahead_s = offset_ms / 1_000,
                limit_s = HLC_AHEAD_MAX.as_secs(),
                "the clock of this node is not that of most members: until it is corrected, other owners coordinate \
                 the writes of last-writer-wins tables and requests with a TTL, and this node is not ready"
            );
        } else if was_skewed && !is_skewed {
            tracing::info!("the clock of this node is that of most members again");
        }
        was_skewed = is_skewed;
    }
}
