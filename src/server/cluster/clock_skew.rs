//! Polls the members' wall clocks over the control links to detect whether this node's clock is wrong.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, WallTime};
use quorate_protocol::wire::{Frame, Kind};

use super::gossip::send_request;
use crate::shard::inbox::ShardInput;
use crate::state::NodeShared;

/// The interval at which this node polls each member's clock. It bounds the time needed to detect a clock jump, and is
/// short enough that drift between polls is negligible.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The correlation ID of clock pings on a gossip connection. Disk rollback checks use 1, and requests for member states
/// use 2.
const CORRELATION: u64 = 3;

/// Requests a member's wall-clock time.
pub(crate) fn send_ping(shared: &NodeShared, node: NodeId) {
    if is_former_member(shared, node) {
        return;
    }
    shared.peer_clocks.record_ping(node, shared.clock.instant());
    send_request(shared, node, (Kind::Ping, CORRELATION), Bytes::new());
}

/// Records the wall-clock time in a member's reply to a ping.
pub(crate) fn handle_pong(shared: &NodeShared, node: NodeId, frame: &Frame) {
    let Ok(wall_time) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let wall_time = WallTime::from_millis(u64::from_be_bytes(wall_time));
    let Some(bounds) = shared.peer_clocks.record_pong(node, wall_time, shared.clock.instant()) else { return };
    shared.notify_shards(|| ShardInput::ClockBounds(bounds));
}

/// Returns whether `node` was removed or written off. Its last sample would otherwise stay in the median, and drift.
fn is_former_member(shared: &NodeShared, node: NodeId) -> bool {
    shared.view().is_some_and(|view| view.counted_members().all(|member| member != node))
}

/// Polls the clocks of all members periodically, and logs when this node's clock skew crosses the limit.
pub(crate) async fn run(shared: Arc<NodeShared>) {
    let mut was_skewed = false;
    let mut ticker = tokio::time::interval(PING_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some(bounds) = shared.peer_clocks.retain(|node| !is_former_member(&shared, node)) {
            shared.notify_shards(|| ShardInput::ClockBounds(bounds));
        }
        shared.links().iter().filter(|(_, link)| link.is_up()).for_each(|(node, _)| send_ping(&shared, *node));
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
