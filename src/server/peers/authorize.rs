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
//!
//! A rejected process is a *clone* if the accepted one still responds afterward. While a clone keeps trying, the member
//! is accepted only at its previous address, or when this node has dialed it. A clone thus cannot take the place of a
//! member that restarts or fails. Clones and all other rejected nodes are recorded in [`RejectedPeers`].
//!
//! # Limitations
//!
//! The record is in memory, so a node that starts while the member is down accepts the clone. The member is then
//! rejected and reported in its turn.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::spawn;
use quorate_pki::{Identity, PeerError, Role};
use quorate_protocol::ring::{MemberRegistry, RemovedBy};
use quorate_protocol::types::{BootGeneration, NodeId};
use quorate_protocol::wire::{Hello, ProcessId, REJECTION_EXPIRY, RejectionReason};
use quorate_transport::close_code::{CloseCode, close};
use quorate_transport::{AuthPolicy, Peer, SessionError};

use super::rejected_peers::RejectedPeers;

/// The datagram that tests whether a connection is still alive. Receivers do not pass it to gossip.
pub(crate) const LIVENESS_PROBE: &[u8] = b"alive?";
/// The time within which a running process acknowledges a probe. It allows for several retransmissions.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that this node has to reach a member at its listed address, before it first accepts it from another one.
const DIAL_HEAD_START: Duration = Duration::from_secs(2);
/// The time for which a member that has left keeps its connections, to receive the acknowledgment of its departure.
const DEPARTURE_GRACE: Duration = Duration::from_secs(5);

/// The server process that is currently accepted as a given cluster member, tracked with its incoming connections to
/// detect a second process with the same node ID.
#[derive(Debug, Clone)]
struct PeerProcess {
    id: ProcessId,
    generation: BootGeneration,
    address: SocketAddr,
    connections: Vec<quinn::Connection>,
    /// The time of the oldest probe that may be unacknowledged, and the number of acknowledgments received until then.
    probe: Option<(Instant, u64)>,
}

impl PeerProcess {
    fn new(hello: &Hello, address: SocketAddr) -> Self {
        Self { id: hello.process_id(), generation: hello.generation, address, connections: Vec::new(), probe: None }
    }

    /// Probes the open connections. Returns whether an earlier probe has gone unacknowledged for `PROBE_TIMEOUT`.
    fn is_unresponsive(&mut self) -> bool {
        let acks = self.acks();
        if !self.send_probe() {
            return false;
        }
        self.probe.take_if(|(_, before)| *before != acks);
        self.probe.get_or_insert_with(|| (Instant::now(), acks)).0.elapsed() >= PROBE_TIMEOUT
    }

    /// Returns whether the process is still connected after `PROBE_TIMEOUT`, and has responded in that time.
    async fn keeps_running(&self) -> bool {
        // The last acknowledgments of a killed process may still be in flight.
        tokio::time::sleep(PROBE_TIMEOUT / 2).await;
        let acks = self.acks();
        self.send_probe();
        tokio::time::sleep(PROBE_TIMEOUT / 2).await;
        self.acks() > acks && self.is_connected()
    }

    /// Returns whether a probe was sent on all open connections.
    fn send_probe(&self) -> bool {
        let sent = self.open_connections().try_for_each(|open| open.send_datagram(Bytes::from_static(LIVENESS_PROBE)));
        sent.inspect_err(|error| tracing::trace!(%error, "cannot send a liveness probe; relying on the keep-alive"))
            .is_ok()
    }

    fn acks(&self) -> u64 {
        self.connections.iter().map(|connection| connection.stats().frame_rx.acks).sum()
    }

    fn is_connected(&self) -> bool {
        self.open_connections().next().is_some()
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
    /// The start of the [`DIAL_HEAD_START`] of each member.
    first_attempts: BTreeMap<NodeId, Instant>,
}

impl AuthorizerState {
    /// Returns whether a process at `from` must wait until this node has dialed `node`. After this node's own restart,
    /// a clone could otherwise connect just before the member.
    fn must_await_dial(&mut self, node: NodeId, from: SocketAddr) -> bool {
        let listed = self.registry.as_ref().and_then(|registry| registry.member(node)?.address.ip());
        listed != Some(from.ip())
            && self.processes.get(&node).is_none_or(|process| process.connections.is_empty())
            && self.first_attempts.entry(node).or_insert_with(Instant::now).elapsed() < DIAL_HEAD_START
    }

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

/// The way in which this node has come into contact with a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    /// This node has dialed the address at which the member is listed.
    Listed,
    /// The process has connected to this node, or has answered as a seed.
    Unverified,
}

/// The connection authorization policy that all QUIC endpoints of a node share.
#[derive(Debug, Clone)]
pub(crate) struct RosterAuthorizer {
    me: NodeId,
    process: ProcessId,
    rejected: Arc<RejectedPeers>,
    state: Arc<Mutex<AuthorizerState>>,
}

impl RosterAuthorizer {
    pub(crate) fn new(me: NodeId, process: ProcessId, rejected: Arc<RejectedPeers>) -> Self {
        Self { me, process, rejected, state: Arc::default() }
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
        self.rejected.forget(node, peer.address(), Instant::now());
        let mut state = self.lock();
        let process = state.processes.entry(node).or_insert_with(|| PeerProcess::new(hello, peer.address()));
        if process.id != hello.process_id() {
            *process = PeerProcess::new(hello, peer.address());
        }
        process.address = peer.address();
        process.connections.retain(|connection| connection.close_reason().is_none());
        process.connections.push(peer.connection().clone());
        process.probe = None;
    }

    /// Returns whether the given process of `node` has an open connection to this node's control port.
    pub(crate) fn is_connected(&self, node: NodeId, id: ProcessId) -> bool {
        self.lock().processes.get(&node).is_some_and(|process| process.id == id && process.is_connected())
    }

    /// Decides whether to use the process that a control link has reached at the listed address of `node`.
    pub(crate) fn authorize_link(&self, node: NodeId, peer: &Peer) -> Result<(), String> {
        self.authorize_process(node, peer.hello(), peer.address(), Contact::Listed)
    }

    /// Records a failed incoming handshake if the peer is a node, and the error shows what is wrong with it. `role` is
    /// `None` if TLS has failed. The rejections of [`AuthPolicy::authorize_hello`] are already recorded.
    pub(crate) fn record_failed_handshake(&self, role: Option<&Role>, from: SocketAddr, error: &SessionError) {
        let Some(Role::Node(node)) = role.cloned().or_else(|| revoked_role(error)) else { return };
        let Some(is_removed) = self.lock().registry.as_ref().map(|registry| registry.removal(node).is_some()) else {
            return;
        };
        let reason = match error {
            _ if is_removed => RejectionReason::Removed,
            _ if role.is_none() => RejectionReason::Revoked,
            SessionError::VersionMismatch { .. } => RejectionReason::Version,
            SessionError::ClusterMismatch { .. }
            | SessionError::HashSeedMismatch
            | SessionError::ParameterMismatch
            | SessionError::UnconfirmedParameters { .. } => RejectionReason::OtherCluster,
            SessionError::IdentityMismatch { .. } | SessionError::NotHello(_) | SessionError::Malformed(_) => {
                RejectionReason::Protocol
            }
            _ => return,
        };
        self.record(node, reason, from);
    }

    pub(crate) fn record(&self, node: NodeId, reason: RejectionReason, from: SocketAddr) {
        self.rejected.record(node, reason, canonical(from), Instant::now());
    }

    /// Makes the sender of `hello` the accepted process of `node`, unless another one runs or it may be a clone.
    ///
    /// A killed process appears alive until its connections time out, which would delay a disk replacement. Only one
    /// process can bind a port, so a process that connects from the same address replaces the previous one immediately.
    ///
    /// A process at another address is rejected, and the old connections are probed. A later attempt is accepted if the
    /// probe triggered a connection reset or was not acknowledged.
    fn authorize_process(&self, node: NodeId, hello: &Hello, from: SocketAddr, contact: Contact) -> Result<(), String> {
        let mut state = self.lock();
        let accepted = state.processes.get_mut(&node);
        if accepted.as_ref().is_some_and(|process| process.id == hello.process_id()) {
            return Ok(());
        }
        if accepted.as_ref().is_none_or(|process| process.address != from) {
            let clones = self.rejected.clones_of(node, Instant::now());
            if clones.contains(&from) {
                self.record(node, RejectionReason::Clone, from);
            }
            if let Some(process) = accepted
                && process.is_connected()
                && !process.is_unresponsive()
            {
                spawn(self.clone().record_if_clone(node, from, process.clone()));
                return Err(format!(
                    "another process of node {node} is already connected (boot {}; this is boot {}); if both are \
                     running, stop one and give it its own certificate and data directory",
                    process.generation.as_u64(),
                    hello.generation.as_u64()
                ));
            }
            if let Some(clone) = clones.last().filter(|_| contact == Contact::Unverified) {
                return Err(format!(
                    "another process of node {node} was running at the same time as the one at {clone}; to move the \
                     node, stop both for {} s",
                    REJECTION_EXPIRY.as_secs()
                ));
            }
            if contact == Contact::Unverified && state.must_await_dial(node, from) {
                return Err(format!("node {node} is first being tried at its listed address; retry"));
            }
        }
        state.disconnect_other_processes(node, hello.process_id());
        if state.processes.insert(node, PeerProcess::new(hello, from)).is_some() {
            tracing::info!(member = %node, %from, "member restarted; closing the sessions of its previous process");
        }
        Ok(())
    }

    async fn record_if_clone(self, node: NodeId, from: SocketAddr, accepted: PeerProcess) {
        if accepted.keeps_running().await {
            self.rejected.record_clone(node, from, accepted.address, Instant::now());
        }
    }

    fn lock(&self) -> MutexGuard<'_, AuthorizerState> {
        // Each update is a single assignment or insertion, so the state is consistent even after a panic.
        self.state.lock()
    }
}

impl AuthPolicy for RosterAuthorizer {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        match (&identity.role, &self.lock().registry) {
            (Role::Admin(_), _) | (Role::Client(_), Some(_)) => Ok(()),
            (_, None) => Err(String::from(
                "this node has not joined a cluster and accepts only administrators; its /readyz says what it is \
                 waiting for",
            )),
            (Role::Node(node), Some(registry)) => match registry.removal(*node) {
                Some(removal) => Err(format!("node {node} is no longer a member: {}", removal.by)),
                None => Ok(()),
            },
        }
    }

    /// Rejects a node that is not a member, and a second process of one, which indicates a copied disk or certificate.
    fn authorize_hello(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        let Role::Node(node) = identity.role else { return Ok(()) };
        if node == self.me {
            // A seed can lead to this process itself.
            if hello.process_id() != self.process {
                self.record(node, RejectionReason::Clone, from);
            }
            return Err("another process is using this node's certificate; give each node its own certificate".into());
        }
        if !self.lock().registry.as_ref().is_some_and(|registry| registry.is_member(node)) {
            // A node without a cluster is waiting to be added, which is normal.
            if hello.parameters.is_some() {
                self.record(node, RejectionReason::NotMember, from);
            }
            return Err(format!(
                "node {node} is not a cluster member; an administrator must add it first, unless the refusing node has \
                 just rejoined through a seed that forged the members; `quorate status` then names that seed"
            ));
        }
        self.authorize_process(node, hello, canonical(from), Contact::Unverified)
    }
}

/// Returns an address in the form of [`Peer::address`].
const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns the role in the certificate that this node's TLS has refused as revoked. Only the text of that error is
/// available. It must match in full, because other errors quote the peer.
fn revoked_role(error: &SessionError) -> Option<Role> {
    let SessionError::ConnectionLost(text) = error else { return None };
    let identity: Identity = text.split(' ').find_map(|word| word.parse().ok())?;
    (PeerError::Revoked(identity.clone()).to_string() == *text).then_some(identity.role)
}

#[cfg(test)]
mod tests;
