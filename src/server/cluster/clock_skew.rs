//! Polls the members' wall clocks over the control links to detect whether this node's clock is wrong.

use std::time::Duration;

use quorate_protocol::membership::ClockReading;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Instant, NodeId, WallTime};
use quorate_protocol::wire::Frame;

use super::context::ControlContext;
use crate::peers::CORRELATION_BIT;
use crate::state::inbox::ShardInput;

/// The interval at which this node looks for clock samples that are due, for example because its own clock has jumped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Records the wall-clock time in a member's reply to a ping.
pub(crate) fn handle_pong(cx: &ControlContext, node: NodeId, frame: &Frame) {
    let Ok(reported) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let Some(sent_at) = frame.header.correlation.checked_sub(CORRELATION_BIT) else { return };
    if cx.peers.is_former_member(node) {
        return;
    }
    let now = cx.local.clock.now();
    let reading = ClockReading {
        reported: WallTime::from_millis(u64::from_be_bytes(reported)),
        sent_at: Instant::from_nanos(sent_at),
        received_at: now.instant,
        own_time: now.wall_time,
    };
    let samples = cx.peers.clocks.record(node, reading);
    cx.inboxes.notify(|| ShardInput::ClockSamples(samples.clone()));
}

/// Polls the clocks of all members periodically, and logs when this node's clock skew crosses the limit.
pub(crate) async fn run(cx: ControlContext) {
    cx.peers.wait_for_gossip().await;
    let mut was_skewed = false;
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if let Some(samples) = cx.peers.clocks.retain(|node| !cx.peers.is_former_member(node)) {
            cx.inboxes.notify(|| ShardInput::ClockSamples(samples.clone()));
        }
        let now = cx.local.clock.now();
        for (node, link) in cx.peers.links().iter() {
            if link.is_up() && cx.peers.clocks.needs_reading(*node, now) {
                cx.peers.send_ping(*node);
            }
        }
        let offset_ms = cx.peers.clocks.excessive_offset_ms(now);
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
