//! The entrance of a port: who connects is greeted, finds a place, and is served.
//!
//! ```text
//!   first packet --greeting: TLS, belief, hello--> a place of its own kind --> served until the session ends
//!        \-- many are being greeted: come back with a token, which shows that the address is yours, and not too often
//! ```

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quorate_pki::Identity;
use quorate_protocol::wire::Hello;
use quorate_transport::{
    AuthPolicy, ConnectionPurpose, Session, SessionBudgets, SessionError, SessionOptions, TransportStats, accept,
};
use tokio::time::Instant;

use super::handshakes::{HandshakeDecision, HandshakePermit, PendingHandshakes};
use super::rejection_log::RejectionLog;
use super::sessions::{SessionLimit, SessionPermit};
use crate::cluster::authorize::RosterAuthorizer;

/// Who receives the sessions of a port.
pub(crate) trait SessionHandler: Clone + Send + Sync + 'static {
    /// What this node says first.
    fn hello(&self) -> Hello;

    /// Serves a session, and says why it ended.
    fn serve(self, session: Session) -> impl Future<Output = SessionError> + Send;
}

/// What all entrances of a node go by. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct AcceptPolicy {
    pub(crate) authorizer: RosterAuthorizer,
    pub(crate) stats: Arc<TransportStats>,
    /// For what the lanes of clients hold.
    pub(crate) budgets: SessionBudgets,
    /// What the log has to tell.
    pub(crate) rejections: RejectionLog,
}

/// Where connections to a port come in.
#[derive(Debug)]
pub(crate) struct Acceptor {
    endpoint: quinn::Endpoint,
    purpose: ConnectionPurpose,
    accept_policy: AcceptPolicy,
    sessions: SessionLimit,
}

impl Acceptor {
    /// Of an endpoint that accepts.
    pub(crate) fn new(endpoint: quinn::Endpoint, purpose: ConnectionPurpose, accept_policy: AcceptPolicy) -> Self {
        Self { endpoint, purpose, accept_policy, sessions: SessionLimit::default() }
    }

    /// Takes connections until the endpoint closes; each is one task.
    pub(crate) async fn run(self, handler: impl SessionHandler) {
        let handshakes = PendingHandshakes::default();
        let acceptor = Arc::new(self);
        while let Some(incoming) = acceptor.endpoint.accept().await {
            let (from, validated) = (incoming.remote_address().ip(), incoming.remote_address_validated());
            match handshakes.admit(from, validated, Instant::now()) {
                HandshakeDecision::Accept => {
                    tokio::spawn(acceptor.clone().serve_connection(incoming, handshakes.start(), handler.clone()));
                }
                HandshakeDecision::Retry => {
                    acceptor.accept_policy.stats.record_challenged();
                    if let Err(error) = incoming.retry() {
                        tracing::debug!(%error, "an address that was not checked cannot be");
                    }
                }
                HandshakeDecision::Ignore => {
                    acceptor.accept_policy.stats.record_rejected();
                    incoming.ignore();
                }
            }
        }
    }

    /// One connection, from its first packet to its end.
    async fn serve_connection(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        mut handshake: HandshakePermit,
        handler: impl SessionHandler,
    ) {
        let remote = incoming.remote_address().to_string();
        let policy = ConnectionPolicy { acceptor: &self, permit: OnceLock::new() };
        let (hello, options) = (handler.hello(), SessionOptions::new(self.purpose));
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
                let error = handler.serve(policy.apply_limits(session)).await;
                tracing::debug!(?peer, %error, "session ended");
                if error.is_malformed() {
                    self.accept_policy.rejections.record(format!("{peer:?}"), &error);
                }
            }
            Err(error) => self.accept_policy.rejections.record(remote, &error),
        }
    }
}

/// The node's policy toward one connection: whoever is welcome takes a place, and has it until the guest is gone.
struct ConnectionPolicy<'a> {
    acceptor: &'a Acceptor,
    permit: OnceLock<SessionPermit>,
}

impl ConnectionPolicy<'_> {
    /// A session with what its peer may have of this node's memory.
    fn apply_limits(&self, session: Session) -> Session {
        if session.peer().node().is_some() {
            // A member's lanes are bounded by its own queues; what clients leave lying must not cost it any.
            return session;
        }
        let session = session.with_budgets(&self.acceptor.accept_policy.budgets);
        if self.permit.get().is_some_and(SessionPermit::has_large_window) {
            session.with_large_windows()
        } else {
            session
        }
    }
}

impl AuthPolicy for ConnectionPolicy<'_> {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        self.acceptor.accept_policy.authorizer.authorize(identity)
    }

    fn authorize_hello(&self, identity: &Identity, hello: &Hello, from: SocketAddr) -> Result<(), String> {
        self.acceptor.accept_policy.authorizer.authorize_hello(identity, hello, from)?;
        let permit = self.acceptor.sessions.try_acquire(&identity.role)?;
        self.permit.set(permit).expect("a connection is greeted once");
        Ok(())
    }
}
