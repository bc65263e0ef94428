//! A session: a connection whose peer is known, by certificate and by hello.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::tls::peer_chain;
use quorate_pki::{CertTime, CredentialsWatch, Identity, PeerError, Role, Validity};
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::{CLIENT_FRAME_BYTES_MAX, CONTROL_FRAME_BYTES_MAX, FRAME_BYTES_MAX};
use quorate_protocol::wire::{Hello, SenderRole};
use rustls_pki_types::CertificateDer;

use crate::close_code::{CloseCode, close, describe_close};
use crate::frame_stream::SendError;
use crate::memory_budget::{ClientQuota, MemoryBudget};
use crate::settings::{ConnectionPurpose, enlarge_windows};

pub use crate::session_error::SessionError;

/// How long TLS and hello may take, each way of connecting.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest datagram that is sent: it fits a packet of 1,200 bytes, the least that every way carries.
pub const DATAGRAM_BYTES_MAX: usize = 1100;

/// What is demanded of a connection before it is a session, and of its frames afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionOptions {
    /// Decides the limit of frames.
    pub purpose: ConnectionPurpose,
    /// For TLS and hello together.
    pub handshake_timeout: Duration,
}

impl SessionOptions {
    /// The usual terms: [`HANDSHAKE_TIMEOUT`].
    #[must_use]
    pub const fn new(purpose: ConnectionPurpose) -> Self {
        Self { purpose, handshake_timeout: HANDSHAKE_TIMEOUT }
    }

    /// Largest frame that is taken from this sender.
    pub(crate) const fn frame_bytes_max(self, sender: SenderRole) -> usize {
        match (self.purpose, sender) {
            (ConnectionPurpose::Control, _) => CONTROL_FRAME_BYTES_MAX,
            (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Node) => FRAME_BYTES_MAX,
            (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Client | SenderRole::Admin) => {
                CLIENT_FRAME_BYTES_MAX
            }
        }
    }
}

/// What the peer of a connection has shown of itself.
pub(crate) struct PeerCertificate {
    chain: Vec<CertificateDer<'static>>,
    pub(crate) identity: Identity,
    not_after: CertTime,
}

impl PeerCertificate {
    /// By this connection's peer; its handshake has verified it.
    pub(crate) fn from_connection(connection: &quinn::Connection) -> Result<Self, PeerError> {
        let chain = peer_chain(connection)?;
        let leaf = chain.first().ok_or(PeerError::NoCertificate)?;
        let (identity, not_after) = (Identity::from_certificate(leaf)?, Validity::from_certificate(leaf)?.not_after);
        Ok(Self { chain, identity, not_after })
    }
}

/// Who is at the other end of a session. Clones are the same session.
#[derive(Clone)]
pub struct Peer(Arc<PeerInner>);

struct PeerInner {
    connection: quinn::Connection,
    chain: Vec<CertificateDer<'static>>,
    identity: Identity,
    not_after: CertTime,
    sender: SenderRole,
    hello: Hello,
    version: u8,
}

impl Peer {
    pub(crate) fn new(connection: quinn::Connection, certificate: PeerCertificate, hello: Hello, version: u8) -> Self {
        let PeerCertificate { chain, identity, not_after } = certificate;
        let sender = match identity.role {
            Role::Node(_) => SenderRole::Node,
            Role::Client(_) => SenderRole::Client,
            Role::Admin(_) => SenderRole::Admin,
        };
        Self(Arc::new(PeerInner { connection, chain, identity, not_after, sender, hello, version }))
    }

    /// The QUIC connection: statistics, round trip time, address.
    #[must_use]
    pub fn connection(&self) -> &quinn::Connection {
        &self.0.connection
    }

    /// Who it is, by certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// The chain that it showed.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.chain
    }

    /// The last second of its certificate.
    #[must_use]
    pub fn not_after(&self) -> CertTime {
        self.0.not_after
    }

    /// What it is to the rules of frames.
    #[must_use]
    pub fn sender(&self) -> SenderRole {
        self.0.sender
    }

    /// Which node it is, if it is one.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self.0.identity.role {
            Role::Node(node) => Some(node),
            Role::Client(_) | Role::Admin(_) => None,
        }
    }

    /// Its first frame.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.0.hello
    }

    /// The newest protocol version that both ends speak.
    #[must_use]
    pub fn version(&self) -> u8 {
        self.0.version
    }

    /// Ends the session; the peer shows the reason. What was on its way is lost.
    pub fn close(&self, code: CloseCode, reason: &str) {
        close(&self.0.connection, code, reason);
    }

    /// Sends a datagram of at most [`DATAGRAM_BYTES_MAX`]; it may be lost. Only on control connections.
    ///
    /// # Panics
    /// When it is larger: whoever lays a datagram out knows the bound.
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), SendError> {
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX, "a datagram is laid out to fit a packet");
        self.0.connection.send_datagram(datagram).map_err(|_| SendError::Closed)
    }

    /// The next datagram. Only one task of a session may ask.
    pub(crate) async fn read_datagram(&self) -> Result<Bytes, SessionError> {
        self.0.connection.read_datagram().await.map_err(|error| SessionError::ConnectionLost(describe_close(&error)))
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({} at {})", self.0.identity.role, self.0.connection.remote_address())
    }
}

/// What sessions pay from for what their lanes hold. Clones are the same purses.
#[derive(Debug, Clone)]
pub struct SessionBudgets {
    /// For answers that wait to be read.
    pub replies: MemoryBudget,
    /// For frames that have begun and are not whole.
    pub partial_frames: MemoryBudget,
}

/// What one session may take of them.
#[derive(Debug, Clone)]
pub(crate) struct SessionQuotas {
    pub(crate) replies: ClientQuota,
    pub(crate) partial_frames: ClientQuota,
}

/// A connection that has been greeted, with the lane that the hellos went over. Run it with [`Session::serve`]
/// (accepting side) or [`Session::into_client`] (connecting side).
#[derive(Debug)]
pub struct Session {
    pub(crate) peer: Peer,
    pub(crate) options: SessionOptions,
    pub(crate) send: quinn::SendStream,
    pub(crate) receive: quinn::RecvStream,
    pub(crate) quotas: Option<SessionQuotas>,
    pub(crate) reloads: Option<CredentialsWatch>,
}

impl Session {
    /// The same session, which pays for what its lanes hold when it is served.
    #[must_use]
    pub fn with_budgets(mut self, budgets: &SessionBudgets) -> Self {
        let role = &self.peer.identity().role;
        let SessionBudgets { replies, partial_frames } = budgets;
        self.quotas = Some(SessionQuotas { replies: replies.quota(role), partial_frames: partial_frames.quota(role) });
        self
    }

    /// The same session, with windows for much that is on its way. A node's has them from the start, a client's only
    /// where there are few others like it: what they give leave for, the peer may have this end hold.
    #[must_use]
    pub fn with_large_windows(self) -> Self {
        enlarge_windows(self.peer.connection(), self.options.purpose, self.peer.sender());
        self
    }

    /// Who is at the other end.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Has its peer judged again whenever these credentials are renewed.
    #[must_use]
    pub fn reverify_on(mut self, reloads: CredentialsWatch) -> Self {
        self.reloads = Some(reloads);
        self
    }

    /// Largest frame that the peer may send.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        self.options.frame_bytes_max(self.peer.sender())
    }
}
