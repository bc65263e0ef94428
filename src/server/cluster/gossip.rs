//! Drives the membership state machine on the control thread and sends its datagrams over the control links.
//!
//! Member states are advisory: shards use them to avoid unreachable peers, and operators see them in status and
//! metrics. Only the roster determines membership, and only the layout determines ownership.

use bytes::Bytes;
use quorate_protocol::membership::{GossipOutput, MemberState, SyncTopic};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::Kind;
use tokio::time::Instant as TokioInstant;

use super::context::ControlContext;
use crate::state::inbox::ShardInput;

/// Ticks the membership state machine and executes its outputs, for as long as the node is a member.
pub(crate) async fn run(cx: ControlContext) {
    let gossip = cx.peers.wait_for_gossip().await;
    loop {
        let (outputs, due) = gossip.tick();
        for output in outputs {
            if let GossipOutput::Changed { node, state } = &output {
                gossip.record_state_change(*node, *state);
            }
            handle_output(&cx, output);
        }
        // A timeout and a notification both lead to the next tick.
        drop(tokio::time::timeout_at(TokioInstant::now() + due, gossip.notified()).await);
    }
}

fn handle_output(cx: &ControlContext, output: GossipOutput) {
    match output {
        GossipOutput::Send { to, bytes } => {
            let link = cx.peers.links().get(&to).cloned();
            // Drop the datagram if the link is down. Links reconnect automatically, and the state machine tracks their
            // state.
            if let Some(Err(error)) = link.map(|link| link.send_datagram(bytes)) {
                tracing::trace!(%to, %error, "failed to send a gossip datagram");
            }
        }
        GossipOutput::Changed { node, state } => handle_state_change(cx, node, state),
        GossipOutput::Fetch { from, topic: SyncTopic::Table } => {
            cx.peers.send_request(from, (Kind::Members, 2), Bytes::new());
        }
        // The metadata contains both roster and layout, and one round trip updates both nodes. If the member does not
        // reply, the mismatch remains visible in status and metrics.
        GossipOutput::Fetch { from, topic: SyncTopic::Roster | SyncTopic::Layout } => cx.peers.send_metadata(from),
    }
}

/// Logs a member's new state and notifies the shards whether the member is reachable.
fn handle_state_change(cx: &ControlContext, node: NodeId, state: MemberState) {
    match state {
        MemberState::Unreachable => {
            tracing::warn!(member = %node, "member unreachable: no reply to direct or indirect probes");
        }
        MemberState::Alive => tracing::info!(member = %node, "member alive"),
        MemberState::Suspect => tracing::info!(member = %node, "member suspected: no reply to a probe"),
    }
    let Some(peer) = cx.cluster.view().and_then(|view| view.peer_of(node)) else { return };
    let reachable = state != MemberState::Unreachable;
    cx.inboxes.notify(|| ShardInput::Reachable { peer, reachable });
}
