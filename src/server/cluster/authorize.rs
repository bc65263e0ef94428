//! Who is let in: members by the roster, clients and administrators by their certificate, and of each member only one
//! process.
//!
//! Two processes with one identity (told apart by a number that each draws) are a copied disk, or a restart. The newer
//! one is refused while the older is connected, unless it comes from the same port: only one process has that, so the
//! older is gone, whatever its connections look like. One that comes from elsewhere has the older one's connections
//! poked, so that dead ones are found.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_pki::{Identity, Role};
use quorate_protocol::ring::{MemberRegistry, RemovedBy, Roster};
use quorate_protocol::types::{BootGeneration, NodeId};
use quorate_protocol::wire::{Hello, ProcessId};
use quorate_transport::close_code::{CloseCode, close};
use quorate_transport::{AuthPolicy, Peer};

/// What is sent to find out whether a connection is alive; no gossip.
pub(crate) const LIVENESS_PROBE: &[u8] = b"alive?";

/// The sessions of one member, all of one process.
#[derive(Debug)]
struct PeerProcess {
    id: ProcessId,
    generation: BootGeneration,
    connections: Vec<quinn::Connection>,
}

impl PeerProcess {
    fn from_hello(hello: &Hello) -> Self {
        Self { id: hello.process_id(), generation: hello.generation, connections: Vec::new() }
    }

    /// Those that have not ended, or whose end is not known yet.
    fn open_connections(&self) -> impl Iterator<Item = &quinn::Connection> {
        self.connections.iter().filter(|connection| connection.close_reason().is_none())
    }
}

#[derive(Debug, Default)]
struct AuthorizerState {
    roster: Option<Roster>,
    /// Who ever was a member, and who is gone.
    registry: MemberRegistry,
    processes: BTreeMap<NodeId, PeerProcess>,
}

/// The policy of all endpoints of a node. Clones are the same one.
#[derive(Debug, Clone)]
pub(crate) struct RosterAuthorizer {
    me: NodeId,
    state: Arc<Mutex<AuthorizerState>>,
}

impl RosterAuthorizer {
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, state: Arc::default() }
    }

    /// The node is a member of this roster from now on. The sessions of those who were given up end; one that has left
    /// by itself ends them when it has heard that it may.
    pub(crate) fn set_roster(&self, roster: Roster, registry: MemberRegistry) {
        let mut state = self.lock();
        state.processes.retain(|node, process| {
            let has_left = registry.removal(*node).is_some_and(|removal| removal.by == RemovedBy::Itself);
            let keep = has_left || roster.member(*node).is_some();
            if !keep {
                let connections = process.open_connections();
                connections.for_each(|it| close(it, CloseCode::Unauthorized, "this node is no member any more"));
            }
            keep
        });
        (state.roster, state.registry) = (Some(roster), registry);
    }

    /// Notes a session that was let in.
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
    }

    fn lock(&self) -> MutexGuard<'_, AuthorizerState> {
        // Every change is one assignment or insertion, so the state is whole even if a holder panicked.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AuthPolicy for RosterAuthorizer {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        let state = self.lock();
        match (&identity.role, &state.roster) {
            (Role::Admin(_), _) | (Role::Client(_), Some(_)) => Ok(()),
            (role, None) => Err(format!(
                "this node waits for `quorate cluster create` and talks to administrators only; the \
                 certificate is of {role}"
            )),
            (Role::Node(node), Some(_)) if *node == self.me => {
                Err("this node's own certificate is in use elsewhere; give each node one of its own".to_owned())
            }
            (Role::Node(node), Some(roster)) if roster.member(*node).is_none() => {
                if let Some(removal) = state.registry.removal(*node) {
                    return Err(format!("node {node} is no member any more: {}", removal.by));
                }
                Err(format!("node {node} is not on the roster; an administrator has to add it first"))
            }
            (Role::Node(_), Some(_)) => Ok(()),
        }
    }

    /// Two live processes with one `NodeId` are a copied disk or a copied certificate: the newer is refused. But an
    /// older one that was killed looks alive until its connections time out, and who replaces a disk would wait for
    /// that. The port tells: only one process has it, so whoever greets from it is the successor of whoever did before.
    /// One that comes from elsewhere has the older poked: should that be dead, and another process have its port, that
    /// one disowns the connection, and the newer, which asks again soon, is let in.
    fn authorize_hello(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        let Role::Node(node) = identity.role else { return Ok(()) };
        let mut state = self.lock();
        let Some(process) = state.processes.get(&node).filter(|process| process.id != hello.process_id()) else {
            return Ok(());
        };
        if process.open_connections().any(|connection| connection.remote_address() == from) {
            tracing::info!(member = %node, %from, "it has restarted; the sessions of the process before are ended");
            for connection in process.open_connections() {
                close(connection, CloseCode::Done, "another process has the port of this one");
            }
            state.processes.insert(node, PeerProcess::from_hello(hello));
            return Ok(());
        }
        if process.open_connections().next().is_none() {
            return Ok(());
        }
        for connection in process.open_connections() {
            if let Err(error) = connection.send_datagram(Bytes::from_static(LIVENESS_PROBE)) {
                tracing::trace!(%error, "a data connection takes no datagrams; its keep-alive will tell");
            }
        }
        let (boot, before) = (hello.generation.as_u64(), process.generation.as_u64());
        tracing::warn!(member = %node, boot, before, "a second process of it was refused while the first is connected");
        Err(format!(
            "another process of node {node} is connected (boot {before}, this is boot {boot}); if both run, stop \
             one and give it a node id and a data directory of its own"
        ))
    }
}

#[cfg(test)]
mod tests;
