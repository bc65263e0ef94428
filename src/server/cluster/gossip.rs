//! Gossip: the membership machine on the control thread, its datagrams on the control links.
//!
//! A standing is advice. It reaches the shards as "do not ask this one now", and an operator as status and metrics; who
//! is a member is the roster's, and what a node owns the layout's.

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

/// Lets the machine act when it wants to, for as long as the node runs.
pub(crate) async fn run(gossip: Gossip, shared: Arc<NodeShared>) {
    loop {
        let (outputs, due) = gossip.tick();
        for output in outputs {
            handle_output(&shared, output);
        }
        // Elapsed or nudged: the next round finds out what there is.
        drop(tokio::time::timeout_at(TokioInstant::now() + due, gossip.notified()).await);
    }
}

fn handle_output(shared: &NodeShared, output: GossipOutput) {
    match output {
        GossipOutput::Send { to, bytes } => {
            let link = shared.links().get(&to).cloned();
            // Without a link nothing is sent; the link tries by itself, and the machine knows that it is down.
            if let Some(Err(error)) = link.map(|link| link.send_datagram(bytes)) {
                tracing::trace!(%to, %error, "gossip not sent");
            }
        }
        GossipOutput::Changed { node, state } => handle_state_change(shared, node, state),
        GossipOutput::Fetch { from, topic: SyncTopic::Table } => {
            send_request(shared, from, (Kind::Members, 2), Bytes::new());
        }
        // Both are in the charter, and both sides have all of it then. A member that does not answer is told of in the
        // status and by a metric.
        GossipOutput::Fetch { from, topic: SyncTopic::Roster | SyncTopic::Layout } => send_metadata(shared, from),
    }
}

/// Tells a member this node's charter, and asks for its own.
pub(crate) fn send_metadata(shared: &NodeShared, member: NodeId) {
    let record = shared.metadata().map(|metadata| metadata.to_record().into()).unwrap_or_default();
    send_request(shared, member, (Kind::Metadata, 4), record);
}

/// Sends a frame on the control link to a member, or drops it if the link is down. The caller repeats it as needed.
pub(crate) fn send_request(shared: &NodeShared, from: NodeId, (kind, correlation): (Kind, u64), body: Bytes) {
    let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
    let frame = Frame::new(Header::new(kind, correlation, 5_000, layout), body).to_bytes();
    let link = shared.links().get(&from).cloned();
    if let Some(Err(error)) = link.map(|link| link.send(StreamClass::Normal, frame)) {
        tracing::debug!(%from, ?kind, %error, "failed to send a control frame");
    }
}

/// A member's standing changed: the shards are told whether to ask it.
fn handle_state_change(shared: &NodeShared, node: NodeId, state: MemberState) {
    match state {
        MemberState::Unreachable => {
            tracing::warn!(member = %node, "member unreachable: it does not answer, nor to others");
        }
        MemberState::Alive => tracing::info!(member = %node, "member alive"),
        MemberState::Suspect => tracing::info!(member = %node, "member suspected: it does not answer"),
    }
    let Some(peer) = shared.view().and_then(|view| view.peer_of(node)) else { return };
    let reachable = state != MemberState::Unreachable;
    for inbox in &shared.inboxes {
        inbox.push(ShardInput::Reachable { peer, reachable });
    }
}
