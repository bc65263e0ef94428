//! Drives the membership state machine on the control thread and sends its datagrams over the control links.
//!
//! Member states are advisory: shards use them to avoid unreachable peers, and operators see them in status and
//! metrics. Only the roster determines membership, and only the layout determines ownership.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::membership::{GossipOutput, MemberState, SyncTopic};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Frame, Header, Kind};
use quorate_transport::StreamClass;
use tokio::time::Instant as TokioInstant;

use super::membership::Gossip;
use crate::shard::inbox::ShardInput;
use crate::state::NodeShared;

/// Ticks the membership state machine and executes its outputs until the node stops.
pub(crate) async fn run(gossip: Gossip, shared: Arc<NodeShared>) {
    loop {
        let (outputs, due) = gossip.tick();
        for output in outputs {
            if let GossipOutput::Changed { node, state } = &output {
                gossip.record_state_change(*node, *state);
            }
            handle_output(&shared, output);
        }
        // A timeout and a notification both lead to the next tick.
        drop(tokio::time::timeout_at(TokioInstant::now() + due, gossip.notified()).await);
    }
}

fn handle_output(shared: &NodeShared, output: GossipOutput) {
    match output {
        GossipOutput::Send { to, bytes } => {
            let link = shared.links().get(&to).cloned();
            // Drop the datagram if the link is down. Links reconnect automatically, and the state machine tracks their
            // state.
            if let Some(Err(error)) = link.map(|link| link.send_datagram(bytes)) {
                tracing::trace!(%to, %error, "failed to send a gossip datagram");
            }
        }
        GossipOutput::Changed { node, state } => handle_state_change(shared, node, state),
        GossipOutput::Fetch { from, topic: SyncTopic::Table } => {
            send_request(shared, from, (Kind::Members, 2), Bytes::new());
        }
        // The metadata contains both roster and layout, and one round trip updates both nodes. If the member does not
        // reply, the mismatch remains visible in status and metrics.
        GossipOutput::Fetch { from, topic: SyncTopic::Roster | SyncTopic::Layout } => send_metadata(shared, from),
    }
}

/// Sends this node's cluster metadata to a member, which replies with its own.
pub(crate) fn send_metadata(shared: &NodeShared, member: NodeId) {
    let record = shared.metadata().map_or_default(|metadata| metadata.to_record().into());
    send_request(shared, member, (Kind::Metadata, 4), record);
}

/// Sends a frame on the gossip connection to a member, or drops the frame if the connection is down. The caller resends
/// it as needed.
pub(crate) fn send_request(shared: &NodeShared, from: NodeId, (kind, correlation): (Kind, u64), body: Bytes) {
    let layout = shared.layout_id();
    let frame = Frame::new(Header::new(kind, correlation, 5_000, layout), body).to_bytes();
    let link = shared.links().get(&from).cloned();
    if let Some(Err(error)) = link.map(|link| link.send(StreamClass::Normal, frame)) {
        tracing::debug!(%from, ?kind, %error, "failed to send a control frame");
    }
}

/// Logs a member's new state and notifies the shards whether the member is reachable.
fn handle_state_change(shared: &NodeShared, node: NodeId, state: MemberState) {
    match state {
        MemberState::Unreachable => {
            tracing::warn!(member = %node, "member unreachable: no reply to direct or indirect probes");
        }
        MemberState::Alive => tracing::info!(member = %node, "member alive"),
        MemberState::Suspect => tracing::info!(member = %node, "member suspected: no reply to a probe"),
    }
    let Some(peer) = shared.view().and_then(|view| view.peer_of(node)) else { return };
    let reachable = state != MemberState::Unreachable;
    shared.notify_shards(|| ShardInput::Reachable { peer, reachable });
}
