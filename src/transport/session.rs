//! A session: a connection whose peer is known, by certificate and by hello.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::tls::peer_chain;
use quorate_pki::{Identity, Moment, PeerError, Renewals, Role, Validity};
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::{CLIENT_FRAME_BYTES_MAX, CONTROL_FRAME_BYTES_MAX, FRAME_BYTES_MAX};
use quorate_protocol::wire::{Hello, Sender};
use rustls_pki_types::CertificateDer;

use crate::close_code::{CloseCode, close, explain};
use crate::frame_stream::LaneError;
use crate::memory_budget::{Allowance, Purse};
use crate::settings::{Purpose, widen};

pub use crate::session_error::SessionError;

/// How long TLS and hello may take, each way of connecting.
pub const DEADLINE: Duration = Duration::from_secs(5);
/// Largest datagram that is sent: it fits a packet of 1,200 bytes, the least that every way carries.
pub const DATAGRAM_BYTES_MAX: usize = 1100;

/// What is demanded of a connection before it is a session, and of its frames afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    /// Decides the limit of frames.
    pub purpose: Purpose,
    /// For TLS and hello together.
    pub deadline: Duration,
}

impl Terms {
    /// The usual terms: [`DEADLINE`].
    #[must_use]
    pub const fn new(purpose: Purpose) -> Self {
        Self { purpose, deadline: DEADLINE }
    }

    /// Largest frame that is taken from this sender.
    pub(crate) const fn frame_bytes_max(self, sender: Sender) -> usize {
        match (self.purpose, sender) {
            (Purpose::Control, _) => CONTROL_FRAME_BYTES_MAX,
            (Purpose::Data | Purpose::Client, Sender::Node) => FRAME_BYTES_MAX,
            (Purpose::Data | Purpose::Client, Sender::Client | Sender::Admin) => CLIENT_FRAME_BYTES_MAX,
        }
    }
}

/// What the peer of a connection has shown of itself.
pub(crate) struct Shown {
    chain: Vec<CertificateDer<'static>>,
    pub(crate) identity: Identity,
    not_after: Moment,
}

impl Shown {
    /// By this connection's peer; its handshake has verified it.
    pub(crate) fn by(connection: &quinn::Connection) -> Result<Self, PeerError> {
        let chain = peer_chain(connection)?;
        let leaf = chain.first().ok_or(PeerError::NoCertificate)?;
        let (identity, not_after) = (Identity::from_certificate(leaf)?, Validity::of(leaf)?.not_after);
        Ok(Self { chain, identity, not_after })
    }
}

/// Who is at the other end of a session. Clones are the same session.
#[derive(Clone)]
pub struct Peer(Arc<Known>);

struct Known {
    connection: quinn::Connection,
    chain: Vec<CertificateDer<'static>>,
    identity: Identity,
    not_after: Moment,
    sender: Sender,
    hello: Hello,
    version: u8,
}

impl Peer {
    pub(crate) fn new(connection: quinn::Connection, shown: Shown, hello: Hello, version: u8) -> Self {
        let Shown { chain, identity, not_after } = shown;
        let sender = match identity.role {
            Role::Node(_) => Sender::Node,
            Role::Client(_) => Sender::Client,
            Role::Admin(_) => Sender::Admin,
        };
        Self(Arc::new(Known { connection, chain, identity, not_after, sender, hello, version }))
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
    pub fn not_after(&self) -> Moment {
        self.0.not_after
    }

    /// What it is to the rules of frames.
    #[must_use]
    pub fn sender(&self) -> Sender {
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
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), LaneError> {
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX, "a datagram is laid out to fit a packet");
        self.0.connection.send_datagram(datagram).map_err(|_| LaneError::Closed)
    }

    /// The next datagram. Only one task of a session may ask.
    pub(crate) async fn read_datagram(&self) -> Result<Bytes, SessionError> {
        self.0.connection.read_datagram().await.map_err(|error| SessionError::Lost(explain(&error)))
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({} at {})", self.0.identity.role, self.0.connection.remote_address())
    }
}

/// What sessions pay from for what their lanes hold. Clones are the same purses.
#[derive(Debug, Clone)]
pub struct Purses {
    /// For answers that wait to be read.
    pub answers: Purse,
    /// For frames that have begun and are not whole.
    pub begun: Purse,
}

/// What one session may take of them.
#[derive(Debug, Clone)]
pub(crate) struct Allowances {
    pub(crate) answers: Allowance,
    pub(crate) begun: Allowance,
}

/// A connection that has been greeted, with the lane that the hellos went over. Run it with [`Session::serve`]
/// (accepting side) or [`Session::converse`] (connecting side).
#[derive(Debug)]
pub struct Session {
    pub(crate) peer: Peer,
    pub(crate) terms: Terms,
    pub(crate) send: quinn::SendStream,
    pub(crate) receive: quinn::RecvStream,
    pub(crate) allowances: Option<Allowances>,
    pub(crate) renewals: Option<Renewals>,
}

impl Session {
    /// The same session, which pays for what its lanes hold when it is served.
    #[must_use]
    pub fn paid_from(mut self, purses: &Purses) -> Self {
        let name = &self.peer.identity().role;
        let Purses { answers, begun } = purses;
        self.allowances = Some(Allowances { answers: answers.allow(name), begun: begun.allow(name) });
        self
    }

    /// The same session, with windows for much that is on its way. A node's has them from the start, a client's only
    /// where there are few others like it: what they give leave for, the peer may have this end hold.
    #[must_use]
    pub fn widened(self) -> Self {
        widen(self.peer.connection(), self.terms.purpose, self.peer.sender());
        self
    }

    /// Who is at the other end.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Has its peer judged again whenever these credentials are renewed.
    #[must_use]
    pub fn judged_by(mut self, renewals: Renewals) -> Self {
        self.renewals = Some(renewals);
        self
    }

    /// Largest frame that the peer may send.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        self.terms.frame_bytes_max(self.peer.sender())
    }
}
