//! The node's part of the reachability check, which tests the ports of other nodes for an administrator.
//!
//! Nodes accept sessions only from members, and the check runs before they become members. It therefore stops after
//! the TLS handshake, which already proves that packets pass in both directions and that the right node answers.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quinn::{ConnectionError, TransportErrorCode};
use quorate_config::server::SHARDS_MAX;
use quorate_pki::ExpectedNode;
use quorate_pki::tls::SERVER_NAME;
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::NODES_MAX;
use quorate_protocol::wire::{ReachRequest, ReachTarget};
use quorate_transport::close_code::close;
use quorate_transport::{CloseCode, SessionError, describe_close, resolve, try_each};
use tokio::time::{Instant, timeout_at};

use super::context::ControlContext;

/// The longest time spent on a target, however long the administrator would wait.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Rejects a request that no cluster could need.
pub(crate) fn validate(request: &ReachRequest) -> Result<(), String> {
    let has_too_many_ports = |target: &ReachTarget| target.shard_ports.len() > usize::from(SHARDS_MAX);
    if request.targets.len() > NODES_MAX || request.targets.iter().any(has_too_many_ports) {
        return Err(format!("reachability check too large; list at most {NODES_MAX} nodes of {SHARDS_MAX} shards"));
    }
    Ok(())
}

/// Returns the targets that this node cannot reach, with the reasons.
pub(crate) async fn check(cx: &ControlContext, request: &ReachRequest) -> Vec<(NodeId, String)> {
    let timeout = request.timeout.min(TIMEOUT_MAX);
    let results = join_all(request.targets.iter().map(|target| check_target(cx, target, timeout))).await;
    request.targets.iter().zip(results).filter_map(|(target, result)| Some((target.node, result.err()?))).collect()
}

async fn check_target(cx: &ControlContext, target: &ReachTarget, timeout: Duration) -> Result<(), String> {
    let node = target.node;
    if node == cx.local.id {
        // As a member, this node would replace any other address at once.
        return target.address.check_advertised(&cx.local.config.advertise);
    }
    let link = cx.peers.links().get(&node).map(quorate_transport::Link::status);
    if link.is_some_and(|link| link.up && link.address == target.address)
        && cx.peers.reachability.is_fully_connected(node, cx.inboxes.len())
    {
        return Ok(());
    }
    let deadline = Instant::now() + timeout;
    let probe = |address, port| async move {
        timeout_at(deadline, handshake(cx, node, address, port))
            .await
            .unwrap_or(Err(SessionError::Unreachable(timeout)))
    };
    let control = async { try_each(resolve(&target.address, timeout).await?, |at| probe(at, Port::Control)).await };
    let ip = control.await.map_err(|error| error.to_string())?.ip();
    let probe_shard = |port: u16| async move {
        probe(SocketAddr::new(ip, port), Port::Shard).await.map_err(|error| {
            let last = target.shard_ports.last().unwrap_or(&port);
            format!("shard port {port}: {error}; open UDP ports {} to {last}, or lower `shards`", target.address.port())
        })
    };
    try_join_all(target.shard_ports.iter().copied().map(probe_shard)).await.map(drop)
}

/// The kind of port that is tested.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Port {
    Control,
    /// A shard's port, which refuses connections until its node is a member.
    Shard,
}

/// Returns `address` if `node` answers there.
async fn handshake(
    cx: &ControlContext,
    node: NodeId,
    address: SocketAddr,
    port: Port,
) -> Result<SocketAddr, SessionError> {
    let connecting = cx.endpoint.connect_with(cx.client_config(ExpectedNode::Node(node)), address, SERVER_NAME);
    match connecting.map_err(|error| SessionError::Connect(error.to_string()))?.await {
        Ok(connection) => close(&connection, CloseCode::Done, "this was a reachability check"),
        Err(ConnectionError::ConnectionClosed(refusal))
            if port == Port::Shard && refusal.error_code == TransportErrorCode::CONNECTION_REFUSED => {}
        Err(error) => return Err(SessionError::ConnectionLost(describe_close(&error))),
    }
    Ok(address)
}
