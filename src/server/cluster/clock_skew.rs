//! Polls the members' wall clocks over the control links to detect whether this node's clock is wrong.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::ClockBounds;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, WallTime};
use quorate_protocol::wire::{Frame, Header, Kind};
use quorate_transport::{Link, StreamClass};

use crate::shard::inbox::ShardInput;
use crate::state::NodeShared;

/// The interval at which this node polls each member's clock. It bounds the time needed to detect a clock jump, and is
/// short enough that drift between polls is negligible.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The correlation ID of clock pings on a gossip connection. Disk rollback checks use 1, and requests for member states
/// use 2.
const CORRELATION: u64 = 3;

/// Requests a member's wall-clock time.
pub(crate) fn send_ping(shared: &NodeShared, node: NodeId, link: &Link) {
    if is_former_member(shared, node) {
        return;
    }
    shared.peer_clocks.record_ping(node, shared.clock.instant());
    let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
    let frame = Frame::new(Header::new(Kind::Ping, CORRELATION, 5_000, layout), Bytes::new()).to_bytes();
    if let Err(error) = link.send(StreamClass::Normal, frame) {
        tracing::debug!(member = %node, %error, "failed to send a clock ping");
    }
}

/// Records the wall-clock time in a member's reply to a ping.
pub(crate) fn handle_pong(shared: &NodeShared, node: NodeId, frame: &Frame) {
    let Ok(wall_time) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let wall_time = WallTime::from_millis(u64::from_be_bytes(wall_time));
    let Some(bounds) = shared.peer_clocks.record_pong(node, wall_time, shared.clock.instant()) else { return };
    publish_bounds(shared, bounds);
}

fn is_former_member(shared: &NodeShared, node: NodeId) -> bool {
    shared.view().is_some_and(|view| view.roster.member(node).is_none() || view.registry.removal(node).is_some())
}

fn publish_bounds(shared: &NodeShared, bounds: ClockBounds) {
    for inbox in &shared.inboxes {
        inbox.push(ShardInput::ClockBounds(bounds));
    }
}

/// Polls the clocks of all members periodically, and logs when this node's clock skew crosses the limit.
pub(crate) async fn run(shared: Arc<NodeShared>) {
    let mut was_skewed = false;
    let mut ticker = tokio::time::interval(PING_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some(bounds) = shared.peer_clocks.retain(|node| !is_former_member(&shared, node)) {
            publish_bounds(&shared, bounds);
        }
        let links: Vec<_> = shared.links().iter().map(|(node, link)| (*node, link.clone())).collect();
        links.iter().filter(|(_, link)| link.is_up()).for_each(|(node, link)| send_ping(&shared, *node, link));
        let offset_ms = shared.peer_clocks.excessive_offset_ms(shared.clock.now());
        let is_skewed = offset_ms.is_some();
        if let Some(offset_ms) = offset_ms.filter(|_| !was_skewed) {
            tracing::error!(
                ahead_s = offset_ms / 1_000,
                limit_s = HLC_AHEAD_MAX.as_secs(),
                "this node's clock differs from most members'; until it is corrected, the node is not ready, and \
                 other owners coordinate last-writer-wins writes and requests with a TTL"
            );
        } else if was_skewed && !is_skewed {
            tracing::info!("this node's clock agrees with most members again");
        }
        was_skewed = is_skewed;
    }
}
