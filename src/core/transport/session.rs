//! Sessions: QUIC connections whose peer has been identified by its certificate and its `Hello`.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_pki::tls::peer_chain;
use quorate_pki::{CertTime, CredentialsWatch, Identity, PeerError, Role, Validity};
use quorate_protocol::latency::LinkStats;
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::{
    CLIENT_FRAME_BYTES_MAX, CONTROL_FRAME_BYTES_MAX, DATA_FRAME_BYTES_MAX, FRAME_BYTES_MAX,
};
use quorate_protocol::wire::{Hello, SenderRole};
use rustls_pki_types::CertificateDer;

use crate::close_code::{CloseCode, close};
use crate::congestion::LinkMeter;
use crate::frame_stream::{ReceiveWindow, SendError};
use crate::memory_budget::{ClientQuota, MemoryBudget};
use crate::settings::{ConnectionPurpose, enlarge_windows};

pub use crate::session_error::SessionError;

/// Default time limit for the TLS handshake and the `Hello` exchange together, on either side.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum datagram size in bytes. Fits into the 1,200-byte packet that every QUIC path supports.
pub const DATAGRAM_BYTES_MAX: usize = 1100;

/// The settings for establishing a QUIC connection: its handshake timeout, and the kind of traffic, which determines
/// its frame size limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionOptions {
    /// The kind of traffic that the connection carries, which determines the maximum frame size.
    pub purpose: ConnectionPurpose,
    /// The time limit for the TLS handshake and the `Hello` exchange together.
    pub handshake_timeout: Duration,
}

impl SessionOptions {
    /// Creates options with the default [`HANDSHAKE_TIMEOUT`].
    #[must_use]
    pub const fn new(purpose: ConnectionPurpose) -> Self {
        Self { purpose, handshake_timeout: HANDSHAKE_TIMEOUT }
    }

    /// Returns the maximum frame size accepted from a sender with the given role.
    pub(crate) const fn frame_bytes_max(self, sender: SenderRole) -> usize {
        match (self.purpose, sender) {
            (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Node) => DATA_FRAME_BYTES_MAX,
            (ConnectionPurpose::Control, SenderRole::Client) => CONTROL_FRAME_BYTES_MAX,
            // These frames carry the cluster metadata, whose sections can add up to more than 4 MiB.
            (ConnectionPurpose::Control, SenderRole::Admin | SenderRole::Node) => FRAME_BYTES_MAX,
            (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Client | SenderRole::Admin) => {
                CLIENT_FRAME_BYTES_MAX
            }
        }
    }
}

/// A peer's verified certificate chain, with its identity and expiry time.
pub(crate) struct PeerCertificate {
    chain: Vec<CertificateDer<'static>>,
    pub(crate) identity: Identity,
    not_after: CertTime,
}

impl PeerCertificate {
    /// Extracts the peer's certificate from a connection whose TLS handshake has verified it.
    pub(crate) fn from_connection(connection: &quinn::Connection) -> Result<Self, PeerError> {
        let chain = peer_chain(connection)?;
        let leaf = chain.first().ok_or(PeerError::NoCertificate)?;
        let identity = Identity::from_certificate(leaf)?;
        let not_after = Validity::from_certificate(leaf)?.not_after;
        Ok(Self { chain, identity, not_after })
    }
}

/// A cloneable handle to the authenticated remote side of a QUIC session.
#[derive(Clone)]
pub struct Peer(Arc<PeerInner>);

/// A handle to a [`Peer`] that does not keep its connection open.
#[derive(Debug, Clone)]
pub struct WeakPeer(Weak<PeerInner>);

impl WeakPeer {
    /// Returns the peer, unless its session has been dropped.
    #[must_use]
    pub fn upgrade(&self) -> Option<Peer> {
        self.0.upgrade().map(Peer)
    }
}

/// The connection and handshake results shared by the clones of a `Peer`.
struct PeerInner {
    connection: quinn::Connection,
    meter: Arc<LinkMeter>,
    receive_window: ReceiveWindow,
    certificate: PeerCertificate,
    sender: SenderRole,
    hello: Hello,
    version: u8,
}

impl Peer {
    /// Wraps a connection that was configured with a receive window of `window_bytes`.
    pub(crate) fn new(
        connection: quinn::Connection,
        window_bytes: u32,
        certificate: PeerCertificate,
        hello: Hello,
        version: u8,
    ) -> Self {
        let sender = match certificate.identity.role {
            Role::Node(_) => SenderRole::Node,
            Role::Client(_) => SenderRole::Client,
            Role::Admin(_) => SenderRole::Admin,
        };
        let meter = LinkMeter::of(&connection);
        let receive_window = ReceiveWindow::new(connection.clone(), window_bytes);
        Self(Arc::new(PeerInner { connection, meter, receive_window, certificate, sender, hello, version }))
    }

    /// Returns a handle that does not keep the connection open.
    #[must_use]
    pub fn downgrade(&self) -> WeakPeer {
        WeakPeer(Arc::downgrade(&self.0))
    }

    /// Returns the underlying QUIC connection, which provides statistics, the round-trip time and the remote address.
    #[must_use]
    pub fn connection(&self) -> &quinn::Connection {
        &self.0.connection
    }

    /// Returns the measurements of the link to the peer. This takes no lock.
    #[must_use]
    pub fn link_stats(&self) -> LinkStats {
        self.0.meter.stats()
    }

    pub(crate) fn meter(&self) -> &LinkMeter {
        &self.0.meter
    }

    pub(crate) fn receive_window(&self) -> &ReceiveWindow {
        &self.0.receive_window
    }

    /// Sets the limit on the unacknowledged bytes of all streams.
    pub(crate) fn set_send_window(&self, bytes: u64) {
        self.0.connection.set_send_window(bytes);
        self.0.meter.set_send_window(bytes);
    }

    /// Returns the peer's socket address. An IPv4 peer has an IPv4 address, even on a dual-stack socket.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        let address = self.0.connection.remote_address();
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    /// Returns the identity in the peer's certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.0.certificate.identity
    }

    /// Returns the certificate chain that the peer presented.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.certificate.chain
    }

    /// Returns the expiry time of the peer's certificate.
    #[must_use]
    pub fn not_after(&self) -> CertTime {
        self.0.certificate.not_after
    }

    /// Returns the peer's role, which determines the frame kinds that it may send.
    #[must_use]
    pub fn sender(&self) -> SenderRole {
        self.0.sender
    }

    /// Returns the peer's node ID, or `None` for a client or an administrator.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self.0.certificate.identity.role {
            Role::Node(node) => Some(node),
            Role::Client(_) | Role::Admin(_) => None,
        }
    }

    /// Returns the `Hello` frame that the peer sent in the handshake.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.0.hello
    }

    /// Returns the highest protocol version that both sides support.
    #[must_use]
    pub fn version(&self) -> u8 {
        self.0.version
    }

    /// Closes the QUIC connection and sends `reason` to the peer. Frames in flight may be lost.
    pub fn close(&self, code: CloseCode, reason: &str) {
        close(&self.0.connection, code, reason);
    }

    /// Sends an unreliable datagram. Only connections for gossip and administration support datagrams.
    ///
    /// # Panics
    /// Panics if the datagram is larger than [`DATAGRAM_BYTES_MAX`].
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), SendError> {
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX, "the datagram exceeds DATAGRAM_BYTES_MAX");
        self.0.connection.send_datagram(datagram).map_err(|_| SendError::Closed)
    }

    /// Receives the next QUIC datagram. Only one task per connection may call this.
    pub(crate) async fn read_datagram(&self) -> Result<Bytes, SessionError> {
        Ok(self.0.connection.read_datagram().await?)
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peer({} at {})", self.0.certificate.identity.role, self.0.connection.remote_address())
    }
}

/// The node-wide limits on the memory that client connections may use for queued replies and partially received frames.
#[derive(Debug, Clone)]
pub struct SessionBudgets {
    /// The memory limit for replies that are waiting to be sent to clients.
    pub replies: MemoryBudget,
    /// The memory limit for frames that have been partially received from clients.
    pub partial_frames: MemoryBudget,
    /// The memory limit for large replies that are waiting to be sent to members. Clients cannot exhaust it.
    pub member_replies: MemoryBudget,
    /// The memory limit for the backlogs of small requests and replies on all connections to members.
    pub member_queues: MemoryBudget,
}

/// The memory quotas that limit a QUIC connection's queued replies and partially received frames.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionQuotas {
    /// The quota for the first stream.
    pub(crate) replies: Option<ClientQuota>,
    /// The quota for all other streams.
    pub(crate) bulk_replies: Option<ClientQuota>,
    pub(crate) partial_frames: Option<ClientQuota>,
    /// The quota for a backlog on the first stream, if the peer is a member.
    pub(crate) member_queue: Option<ClientQuota>,
    /// Whether the peer is a client whose windows may grow, at the expense of these quotas.
    pub(crate) has_growing_windows: bool,
}

/// A QUIC connection that has completed the handshake, with its first stream.
///
/// Run it with [`Session::serve`] on the accepting side or [`Session::into_client`] on the connecting side.
#[derive(Debug)]
pub struct Session {
    pub(crate) peer: Peer,
    pub(crate) options: SessionOptions,
    pub(crate) send: quinn::SendStream,
    pub(crate) receive: quinn::RecvStream,
    /// The size of the peer's `Hello`, which has been read from `receive`.
    pub(crate) hello_bytes: u64,
    pub(crate) quotas: SessionQuotas,
    pub(crate) reloads: Option<CredentialsWatch>,
}

impl Session {
    /// Makes this connection's queued replies and partially received frames count toward the memory limits in
    /// `budgets`. Of a member's, only the replies count.
    #[must_use]
    pub fn with_budgets(mut self, budgets: &SessionBudgets) -> Self {
        let role = &self.peer.identity().role;
        if self.peer.node().is_some() {
            self.quotas.bulk_replies = Some(budgets.member_replies.quota(role));
            self.quotas.member_queue = Some(budgets.member_queues.quota(role));
        } else {
            self.quotas.replies = Some(budgets.replies.quota(role));
            self.quotas.bulk_replies = self.quotas.replies.clone();
            self.quotas.partial_frames = Some(budgets.partial_frames.quota(role));
        }
        self
    }

    /// Enlarges the QUIC connection's flow control windows for high throughput.
    ///
    /// Connections between nodes always have large windows. A client should get them for only a few connections,
    /// because it can make this side buffer a full window.
    #[must_use]
    pub fn with_large_windows(mut self) -> Self {
        enlarge_windows(&self.peer, self.options.purpose);
        self.quotas.has_growing_windows = self.peer.node().is_none();
        self
    }

    /// Returns the authenticated remote side of the QUIC connection.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the kind of traffic that the session carries.
    #[must_use]
    pub const fn purpose(&self) -> ConnectionPurpose {
        self.options.purpose
    }

    /// Arranges for the peer's certificate to be verified again whenever the local TLS credentials are reloaded. The
    /// connection is closed if verification fails.
    #[must_use]
    pub fn reverify_on(mut self, reloads: CredentialsWatch) -> Self {
        self.reloads = Some(reloads);
        self
    }

    /// Returns the maximum frame size that the peer may send.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        self.options.frame_bytes_max(self.peer.sender())
    }

    /// Returns the maximum frame size that the peer accepts from a node. A client checks its own, lower limit.
    pub(crate) fn sent_bytes_max(&self) -> usize {
        self.options.frame_bytes_max(SenderRole::Node)
    }
}
