//! The accept loop of a QUIC port.
//!
//! ```text
//!   first packet --handshake: TLS, authorization, Hello--> session permit --> served until the session ends
//!        \-- too many pending handshakes: QUIC Retry to validate the address, then a rate limit per address
//! ```

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quorate_frontend::{ClientCertificates, spawn};
use quorate_pki::{Identity, Role};
use quorate_protocol::wire::{Hello, RejectionReason};
use quorate_transport::{
    AuthPolicy, ConnectionPurpose, Session, SessionBudgets, SessionError, SessionOptions, TransportStats, accept,
};
use tokio::time::Instant;

use super::authorize::RosterAuthorizer;
use super::reachability::Reachability;
use crate::limits::handshakes::{HandshakeDecision, HandshakePermit, PendingHandshakes};
use crate::limits::rejection_log::RejectionLog;
use crate::limits::sessions::{NodeSessions, SessionLimit, SessionPermit};

/// A handler that serves the authenticated connections accepted on a QUIC port.
pub(crate) trait SessionHandler: Clone + Send + Sync + 'static {
    /// Returns the `Hello` that this node sends during the handshake.
    fn hello(&self) -> Hello;

    /// Serves an authenticated QUIC connection until it closes, and returns why it closed.
    fn serve(self, session: Session) -> impl Future<Output = SessionError> + Send;
}

/// The authorization, memory budgets and statistics that all QUIC ports of a node share.
#[derive(Debug, Clone)]
pub(crate) struct AcceptPolicy {
    pub(crate) authorizer: RosterAuthorizer,
    pub(crate) stats: Arc<TransportStats>,
    /// Memory budgets for client stream buffers.
    pub(crate) budgets: SessionBudgets,
    /// The limits on the sessions of all ports together.
    pub(crate) sessions: NodeSessions,
    /// Maximum number of pending handshakes per port.
    pub(crate) handshakes_max: usize,
    /// The rate-limited log of rejected connections.
    pub(crate) rejections: RejectionLog,
    /// The table in which the sessions of members are counted.
    pub(crate) reachability: Arc<Reachability>,
    /// The record of the certificates that clients present.
    pub(crate) client_certificates: Arc<ClientCertificates>,
}

/// The listener that accepts incoming connections on one QUIC port, authenticates them and limits how many are open.
#[derive(Debug)]
pub(crate) struct Acceptor {
    endpoint: quinn::Endpoint,
    purpose: ConnectionPurpose,
    accept_policy: AcceptPolicy,
    sessions: SessionLimit,
}

impl Acceptor {
    /// Creates an acceptor for a server endpoint.
    pub(crate) fn new(endpoint: quinn::Endpoint, purpose: ConnectionPurpose, accept_policy: AcceptPolicy) -> Self {
        Self { endpoint, purpose, sessions: SessionLimit::new(accept_policy.sessions.clone()), accept_policy }
    }

    /// Accepts connections until the endpoint closes, spawning one task for each.
    pub(crate) async fn run(self, handler: impl SessionHandler) {
        let handshakes = PendingHandshakes::new(self.accept_policy.handshakes_max);
        let acceptor = Arc::new(self);
        while let Some(incoming) = acceptor.endpoint.accept().await {
            let from = incoming.remote_address().ip();
            let validated = incoming.remote_address_validated();
            match handshakes.admit(from, validated, Instant::now()) {
                HandshakeDecision::Accept => {
                    spawn(acceptor.clone().serve_connection(incoming, handshakes.start(), handler.clone()));
                }
                HandshakeDecision::Retry => {
                    acceptor.accept_policy.stats.record_challenged();
                    if let Err(error) = incoming.retry() {
                        tracing::debug!(%error, "failed to send a QUIC Retry packet");
                    }
                }
                HandshakeDecision::Ignore => {
                    acceptor.accept_policy.stats.record_rejected();
                    incoming.ignore();
                }
            }
        }
    }

    /// Completes the handshake of an incoming connection and serves it until it closes.
    async fn serve_connection(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        mut handshake: HandshakePermit,
        handler: impl SessionHandler,
    ) {
        let remote = incoming.remote_address();
        let policy = ConnectionPolicy { acceptor: &self, role: OnceLock::new(), permit: OnceLock::new() };
        let hello = handler.hello();
        let options = SessionOptions::new(self.purpose);
        let accepted = tokio::select! {
            accepted = accept(incoming, &hello, &policy, options, &self.accept_policy.stats) => accepted,
            () = handshake.evicted() => {
                self.accept_policy.stats.record_rejected();
                Err(SessionError::HandshakeEvicted)
            }
        };
        drop(handshake);
        match accepted {
            Ok(session) => {
                let peer = session.peer().clone();
                self.accept_policy.authorizer.track_connection(&peer);
                let now = Instant::now().into_std();
                self.accept_policy.client_certificates.record(&peer.identity().role, peer.not_after(), now);
                let _counted = peer.node().map(|member| self.accept_policy.reachability.track_inbound(member));
                let error = handler.serve(policy.apply_limits(session)).await;
                tracing::debug!(?peer, %error, "session ended");
                if error.is_malformed() {
                    self.accept_policy.rejections.record(format!("{peer:?}"), &error);
                }
            }
            Err(error) => {
                self.accept_policy.authorizer.record_failed_handshake(policy.role.get(), remote, &error);
                self.accept_policy.rejections.record(remote.to_string(), &error);
            }
        }
    }
}

/// The authorization check for one incoming QUIC connection. It also counts the connection toward the port's limit
/// until the connection closes.
struct ConnectionPolicy<'a> {
    acceptor: &'a Acceptor,
    /// The role in the peer's certificate, once TLS has verified it.
    role: OnceLock<Role>,
    permit: OnceLock<SessionPermit>,
}

impl ConnectionPolicy<'_> {
    /// Sets the memory budgets and flow control windows of a QUIC connection according to the peer's identity.
    fn apply_limits(&self, session: Session) -> Session {
        let session = session.with_budgets(&self.acceptor.accept_policy.budgets);
        if session.peer().node().is_none() && self.permit.get().is_some_and(SessionPermit::has_large_window) {
            session.with_large_windows()
        } else {
            session
        }
    }
}

impl AuthPolicy for ConnectionPolicy<'_> {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        self.role.get_or_init(|| identity.role.clone());
        self.acceptor.accept_policy.authorizer.authorize(identity)
    }

    fn authorize_hello(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        let authorizer = &self.acceptor.accept_policy.authorizer;
        authorizer.authorize_hello(identity, hello, from)?;
        let permit = self.acceptor.sessions.try_acquire(&identity.role).inspect_err(|_| {
            if let Role::Node(node) = identity.role {
                authorizer.record(node, RejectionReason::Protocol, from);
            }
        })?;
        self.permit.set(permit).expect("a connection has only one handshake");
        Ok(())
    }
}
