//! Polls the members' wall clocks over the control links to detect whether this node's clock is wrong.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::membership::ClockReading;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind};

use super::gossip::send_request;
use crate::shard::inbox::ShardInput;
use crate::state::NodeShared;

/// The interval at which this node looks for clock samples that are due, for example because its own clock has jumped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The bit that marks the correlation ID of a clock ping. The other bits hold the monotonic time of sending, so that a
/// late reply cannot be mistaken for a prompt reply to a later ping.
const CORRELATION_BIT: u64 = 1 << 63;

/// Requests a member's wall-clock time.
pub(crate) fn send_ping(shared: &NodeShared, node: NodeId) {
    if !is_former_member(shared, node) {
        send_request(shared, node, (Kind::Ping, CORRELATION_BIT | shared.clock.instant().as_nanos()), Bytes::new());
    }
}

/// Reads the clock of a member that has refused a write as late. That clock may have jumped, or this node was paused.
pub(crate) fn handle_late_write(shared: &NodeShared, peer: PeerIndex) {
    if let Some(node) = shared.view().and_then(|view| view.node_of(peer))
        && shared.peer_clocks.expire(node)
    {
        send_ping(shared, node);
    }
}

/// Records the wall-clock time in a member's reply to a ping.
pub(crate) fn handle_pong(shared: &NodeShared, node: NodeId, frame: &Frame) {
    let Ok(reported) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let Some(sent_at) = frame.header.correlation.checked_sub(CORRELATION_BIT) else { return };
    if is_former_member(shared, node) {
        return;
    }
    let now = shared.clock.now();
    let reading = ClockReading {
        reported: WallTime::from_millis(u64::from_be_bytes(reported)),
        sent_at: Instant::from_nanos(sent_at),
        received_at: now.instant,
        own_time: now.wall_time,
    };
    let samples = shared.peer_clocks.record(node, reading);
    shared.notify_shards(|| ShardInput::ClockSamples(samples.clone()));
}

/// Returns whether `node` was removed or written off. Its last sample would otherwise stay in the median, and drift.
fn is_former_member(shared: &NodeShared, node: NodeId) -> bool {
    shared.view().is_some_and(|view| view.counted_members().all(|member| member != node))
}

/// Polls the clocks of all members periodically, and logs when this node's clock skew crosses the limit.
pub(crate) async fn run(shared: Arc<NodeShared>) {
    let mut was_skewed = false;
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if let Some(samples) = shared.peer_clocks.retain(|node| !is_former_member(&shared, node)) {
            shared.notify_shards(|| ShardInput::ClockSamples(samples.clone()));
        }
        let now = shared.clock.now();
        for (node, link) in shared.links().iter() {
            if link.is_up() && shared.peer_clocks.needs_reading(*node, now) {
                send_ping(&shared, *node);
            }
        }
        let offset_ms = shared.peer_clocks.excessive_offset_ms(now);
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
