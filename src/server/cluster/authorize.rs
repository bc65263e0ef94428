//! Connection authorization. A node must be a member that was never removed, while clients and administrators only need
//! a valid certificate. At most one process per member may be connected.
//!
//! Each process has a random ID. Two processes with the same node ID indicate a restart or a cloned disk. The newer one
//! is rejected while the older one is connected, unless both use the same address and port, which proves that the older
//! one has exited. A rejection also probes the older connections, and a process that does not acknowledge the probe
//! counts as exited too. A killed member can thus return on a new address before its connections time out.
//!
//! A replaced process may only have been paused. It still considers itself verified and would vote in addition to its
//! successor, so its connections on all ports are closed, and outgoing control links are subject to the same rule.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_frontend::spawn;
use quorate_pki::{Identity, Role};
use quorate_protocol::ring::{MemberRegistry, RemovedBy};
use quorate_protocol::types::{BootGeneration, NodeId};
use quorate_protocol::wire::{Hello, ProcessId};
use quorate_transport::close_code::{CloseCode, close};
use quorate_transport::{AuthPolicy, Peer};

/// The datagram that tests whether a connection is still alive. Receivers do not pass it to gossip.
pub(crate) const LIVENESS_PROBE: &[u8] = b"alive?";
/// The time within which a running process acknowledges a probe. It allows for several retransmissions.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a member that has left keeps its connections, to receive the acknowledgment of its departure.
const DEPARTURE_GRACE: Duration = Duration::from_secs(5);

/// The server process that is currently accepted as a given cluster member, tracked with its incoming connections to
/// detect a second process with the same node ID.
#[derive(Debug)]
struct PeerProcess {
    id: ProcessId,
    generation: BootGeneration,
    connections: Vec<quinn::Connection>,
    /// The time of the oldest probe that may be unacknowledged, and the number of acknowledgments received until then.
    probe: Option<(Instant, u64)>,
}

impl PeerProcess {
    fn from_hello(hello: &Hello) -> Self {
        Self { id: hello.process_id(), generation: hello.generation, connections: Vec::new(), probe: None }
    }

    /// Probes the open connections. Returns whether an earlier probe has gone unacknowledged for `PROBE_TIMEOUT`.
    fn is_unresponsive(&mut self) -> bool {
        let acks = self.connections.iter().map(|connection| connection.stats().frame_rx.acks).sum();
        for connection in self.open_connections() {
            if let Err(error) = connection.send_datagram(Bytes::from_static(LIVENESS_PROBE)) {
                tracing::trace!(%error, "cannot send a liveness probe; relying on the keep-alive");
                return false;
            }
        }
        self.probe.take_if(|(_, before)| *before != acks);
        self.probe.get_or_insert_with(|| (Instant::now(), acks)).0.elapsed() >= PROBE_TIMEOUT
    }

    /// Returns the connections that are not known to be closed.
    fn open_connections(&self) -> impl Iterator<Item = &quinn::Connection> {
        self.connections.iter().filter(|connection| connection.close_reason().is_none())
    }
}

/// The members that may connect to this node, and the currently connected process of each.
#[derive(Debug, Default)]
struct AuthorizerState {
    /// All current and removed members, or `None` until this node has joined a cluster.
    registry: Option<MemberRegistry>,
    processes: BTreeMap<NodeId, PeerProcess>,
    /// The incoming connections of each member, on all ports.
    connections: BTreeMap<NodeId, Vec<(ProcessId, quinn::Connection)>>,
}

impl AuthorizerState {
    /// Closes the incoming connections of every process of `node` but `current`.
    fn disconnect_other_processes(&self, node: NodeId, current: ProcessId) {
        for (_, connection) in self.connections.get(&node).into_iter().flatten().filter(|(id, _)| *id != current) {
            close(connection, CloseCode::Done, "replaced by a new process of the same node");
        }
    }

    /// Closes the connections of `node` if it was removed, because a member's requests need no grants.
    fn disconnect_if_removed(&mut self, node: NodeId) {
        if self.registry.as_ref().is_some_and(|registry| registry.is_member(node)) {
            return;
        }
        self.processes.remove(&node);
        let connections = self.connections.remove(&node).unwrap_or_default();
        let close_all = move || {
            for (_, connection) in connections {
                close(&connection, CloseCode::Unauthorized, "this node is no longer a member");
            }
        };
        let removal = self.registry.as_ref().and_then(|registry| registry.removal(node));
        if removal.is_some_and(|removal| removal.by == RemovedBy::Itself) {
            spawn(async move {
                tokio::time::sleep(DEPARTURE_GRACE).await;
                close_all();
            });
        } else {
            close_all();
        }
    }
}

/// The connection authorization policy that all QUIC endpoints of a node share.
#[derive(Debug, Clone)]
pub(crate) struct RosterAuthorizer {
    me: NodeId,
    state: Arc<Mutex<AuthorizerState>>,
}

impl RosterAuthorizer {
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, state: Arc::default() }
    }

    /// Replaces the list of members that may connect, and closes the connections of removed members.
    pub(crate) fn set_members(&self, registry: MemberRegistry) {
        let mut state = self.lock();
        state.registry = Some(registry);
        for node in state.connections.keys().copied().collect::<Vec<_>>() {
            state.disconnect_if_removed(node);
        }
    }

    /// Arranges for a connection on any port to be closed if its peer is a member that is later removed or replaced.
    pub(crate) fn track_connection(&self, peer: &Peer) {
        let Some(node) = peer.node() else { return };
        let mut state = self.lock();
        let process = peer.hello().process_id();
        state.disconnect_other_processes(node, process);
        let connections = state.connections.entry(node).or_default();
        connections.retain(|(_, connection)| connection.close_reason().is_none());
        connections.push((process, peer.connection().clone()));
        // The member may have been removed during the handshake.
        state.disconnect_if_removed(node);
    }

    /// Records an accepted connection, so that a second process claiming to be the same member can be detected.
    pub(crate) fn register_session(&self, peer: &Peer) {
        let Some(node) = peer.node() else { return };
        let hello = peer.hello();
        let mut state = self.lock();
        let process = state.processes.entry(node).or_insert_with(|| PeerProcess::from_hello(hello));
        if process.id != hello.process_id() {
            *process = PeerProcess::from_hello(hello);
        }
        process.connections.retain(|connection| connection.close_reason().is_none());
        process.connections.push(peer.connection().clone());
        process.probe = None;
    }

    /// Returns whether the given process of `node` has an open connection to this node's control port.
    pub(crate) fn is_connected(&self, node: NodeId, id: ProcessId) -> bool {
        self.lock()
            .processes
            .get(&node)
            .is_some_and(|process| process.id == id && process.open_connections().next().is_some())
    }

    fn lock(&self) -> MutexGuard<'_, AuthorizerState> {
        // Each update is a single assignment or insertion, so the state is consistent even after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AuthPolicy for RosterAuthorizer {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        let state = self.lock();
        match (&identity.role, &state.registry) {
            (Role::Admin(_), _) | (Role::Client(_), Some(_)) => Ok(()),
            (_, None) => Err(String::from(
                "this node has not joined a cluster and accepts only administrators; its /readyz says what it is \
                 waiting for",
            )),
            (Role::Node(node), Some(_)) if *node == self.me => {
                Err("another process is using this node's certificate; give each node its own certificate".to_owned())
            }
            (Role::Node(node), Some(registry)) if !registry.is_member(*node) => {
                if let Some(removal) = registry.removal(*node) {
                    return Err(format!("node {node} is no longer a member: {}", removal.by));
                }
                Err(format!(
                    "node {node} is not a cluster member; an administrator must add it first, unless the refusing node \
                     has just rejoined through a seed that forged the members; `quorate status` then names that seed"
                ))
            }
            (Role::Node(_), Some(_)) => Ok(()),
        }
    }

    /// Rejects a second process with the same `NodeId`, which indicates a copied disk or certificate.
    ///
    /// A killed process appears alive until its connections time out, which would delay a disk replacement. Only one
    /// process can bind a port, so a process that connects from the same address replaces the previous one immediately.
    ///
    /// A process at another address is rejected, and the old connections are probed. A later attempt is accepted if the
    /// probe triggered a connection reset or was not acknowledged.
    fn authorize_hello(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        let Role::Node(node) = identity.role else { return Ok(()) };
        let mut state = self.lock();
        let Some(process) = state.processes.get_mut(&node).filter(|process| process.id != hello.process_id()) else {
            return Ok(());
        };
        if process.open_connections().any(|connection| connection.remote_address() == from) || process.is_unresponsive()
        {
            tracing::info!(member = %node, %from, "member restarted; closing the sessions of its previous process");
            state.disconnect_other_processes(node, hello.process_id());
            state.processes.insert(node, PeerProcess::from_hello(hello));
            return Ok(());
        }
        if process.open_connections().next().is_none() {
            return Ok(());
        }
        let boot = hello.generation.as_u64();
        let previous_boot = process.generation.as_u64();
        tracing::warn!(
            member = %node,
            boot,
            previous_boot,
            "rejected a second process of a member that is already connected"
        );
        Err(format!(
            "another process of node {node} is already connected (boot {previous_boot}; this is boot {boot}); if both \
             are running, stop one and give it its own certificate and data directory"
        ))
    }
}

#[cfg(test)]
mod tests;
