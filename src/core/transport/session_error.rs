//! The error type of sessions.

use std::time::Duration;

use quorate_pki::{CertTime, PeerError, Role};
use quorate_protocol::formats::FormatMismatch;
use quorate_protocol::types::{ClusterId, NodeId};
use quorate_protocol::wire::WireError;

use crate::close_code::{CloseCode, close, describe_close};
use crate::settings::SESSION_AGE_MAX;

/// The reason that a QUIC session could not be established or has ended.
///
/// Requests in flight have an unknown outcome. Reconnecting may succeed unless the message names something to fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum SessionError {
    /// The connection was lost or rejected by the peer, for the given reason.
    #[error("{0}")]
    ConnectionLost(String),
    /// The peer's host name did not resolve.
    #[error("cannot resolve {host}: {reason}; check the name and the DNS configuration")]
    Resolve { host: String, reason: String },
    /// The local endpoint could not start a connection.
    #[error("cannot start a QUIC connection: {0}")]
    Connect(String),
    /// The TLS handshake did not complete in time.
    #[error(
        "no connection within {} ms; check that the peer is running, the address is correct and firewalls allow UDP",
        .0.as_millis()
    )]
    Unreachable(Duration),
    /// Too many handshakes were pending, and this one was dropped because it was the oldest. It can be retried.
    #[error("the handshake was dropped because too many handshakes are pending; try again")]
    HandshakeEvicted,
    /// The TLS handshake succeeded, but the peer did not send its application-level handshake message in time.
    #[error("handshake timed out: no hello frame within {} ms", .0.as_millis())]
    HelloTimeout(Duration),
    /// The peer's first frame was not the handshake message. Holds the frame kind that arrived instead.
    #[error("the first frame must be a hello, but its kind is {0}")]
    NotHello(u8),
    /// The peer sent a second handshake message after the handshake had completed.
    #[error("protocol violation: received a second hello frame after the handshake")]
    DuplicateHello,
    /// The two sides have no protocol version in common.
    #[error(
        "no common protocol version: the peer supports {} to {}, this process {} to {}; upgrade the older one, \
         as \"Versions and upgrades\" in the manual describes",
        theirs.0, theirs.1, ours.0, ours.1
    )]
    VersionMismatch { ours: (u8, u8), theirs: (u8, u8) },
    /// The cluster's format level rules out a session between the two nodes.
    #[error(transparent)]
    Formats(#[from] FormatMismatch),
    /// The cluster IDs differ, because an address or a data directory belongs to another cluster.
    #[error("the peer belongs to cluster {theirs}, this process to {ours}; check the address and the data directory")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    /// The nodes have different hash seeds, so each would reject the metadata of the other.
    #[error("the two nodes belong to clusters that were created separately; check the address and the data directory")]
    HashSeedMismatch,
    /// The nodes have the same random hash seed, but other partition counts, which no command can change.
    #[error(
        "the two nodes have the same hash seed, but different partition counts, so those of one are forged; \
         compare them with the other members, and keep all data directories"
    )]
    ParameterMismatch,
    /// The nodes have different ring parameters, and `node` has only the word of `seed` for its own.
    #[error(
        "the ring parameters differ: node {node} has rejoined with those of node {seed}, which no majority has \
         confirmed; if the latter was removed or is not a member, delete it from `seeds`, and restart only the \
         rejoined node with its data directory moved aside"
    )]
    UnconfirmedParameters { node: NodeId, seed: NodeId },
    /// The node ID in the peer's handshake message differs from the node ID in the peer's certificate.
    #[error("the peer identifies as {}, but its certificate belongs to {certificate}", describe_node(*.hello))]
    IdentityMismatch { hello: Option<NodeId>, certificate: Role },
    /// The peer is not the expected node.
    #[error("the peer is {found} but node {expected} was expected; check the members' addresses")]
    UnexpectedNode { expected: NodeId, found: Role },
    /// The peer's certificate is missing, invalid or no longer trusted.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The local authorization policy rejected the peer, for the given reason.
    #[error("{0}")]
    Unauthorized(String),
    /// The peer sent a frame that cannot be decoded.
    #[error("malformed frame: {0}")]
    Malformed(#[from] WireError),
    /// The peer sent a request on a stream on which it may only reply.
    #[error("protocol violation: the peer sent a request (frame kind {0}) on a reply stream")]
    UnexpectedRequest(u8),
    /// Queued replies could not be written, because the peer stopped reading or the network stalled.
    #[error("the peer has not read any replies for {} s; read them or send fewer concurrent requests", .0.as_secs())]
    WriteStalled(Duration),
    /// The QUIC connection reached its maximum age. Reconnect to continue.
    #[error("the QUIC session reached its maximum age of {} h; reconnect", SESSION_AGE_MAX.as_secs() / 3600)]
    MaxAgeReached,
    /// The peer's certificate expired during the session.
    #[error("the session ended because the peer's certificate expired at {0}; renew it with `quorate cert renew`")]
    CertificateExpired(CertTime),
    /// A partially received frame was not completed in time, because the peer or the network is too slow.
    #[error(
        "timed out receiving a frame of {bytes} bytes after {} s; send smaller frames or check the network",
        .after.as_secs()
    )]
    FrameTimeout { bytes: usize, after: Duration },
    /// More ranges of a stream were missing than packet loss explains. Holds the limit.
    #[error("a stream has more than {0} gaps; check the network for packet loss, and reconnect")]
    TooManyGaps(usize),
    /// The local side no longer needs the QUIC connection.
    #[error("connection closed normally: the session is no longer needed")]
    Done,
}

impl From<quinn::ConnectionError> for SessionError {
    fn from(error: quinn::ConnectionError) -> Self {
        Self::ConnectionLost(describe_close(&error))
    }
}

impl SessionError {
    /// Returns the code with which to close the connection, or `None` if it is already closed.
    pub(crate) const fn close_code(&self) -> Option<CloseCode> {
        match self {
            Self::ConnectionLost(_) | Self::Resolve { .. } | Self::Connect(_) | Self::HandshakeEvicted => None,
            Self::Unreachable(_) | Self::HelloTimeout(_) | Self::WriteStalled(_) | Self::FrameTimeout { .. } => {
                Some(CloseCode::TimedOut)
            }
            Self::VersionMismatch { .. }
            | Self::Formats(_)
            | Self::ClusterMismatch { .. }
            | Self::HashSeedMismatch
            | Self::ParameterMismatch
            | Self::UnconfirmedParameters { .. }
            | Self::IdentityMismatch { .. }
            | Self::UnexpectedNode { .. } => Some(CloseCode::HelloMismatch),
            Self::Peer(_) | Self::Unauthorized(_) | Self::CertificateExpired(_) => Some(CloseCode::Unauthorized),
            Self::NotHello(_)
            | Self::DuplicateHello
            | Self::TooManyGaps(_)
            | Self::Malformed(_)
            | Self::UnexpectedRequest(_) => Some(CloseCode::Malformed),
            Self::Done | Self::MaxAgeReached => Some(CloseCode::Done),
        }
    }

    /// Returns whether the peer violated the protocol.
    #[must_use]
    pub const fn is_malformed(&self) -> bool {
        matches!(self.close_code(), Some(CloseCode::Malformed))
    }

    /// Returns whether a peer without a valid certificate can cause this error on the accepting side.
    #[must_use]
    pub const fn may_be_unauthenticated(&self) -> bool {
        matches!(self, Self::ConnectionLost(_) | Self::Connect(_) | Self::Unreachable(_) | Self::HandshakeEvicted)
    }

    /// Closes the connection and sends this error to the peer as the reason.
    pub(crate) fn close_connection(&self, connection: &quinn::Connection) {
        if let Some(code) = self.close_code() {
            close(connection, code, &self.to_string());
        }
    }
}

fn describe_node(node: Option<NodeId>) -> String {
    node.map_or_else(|| "a client".to_owned(), |node| format!("node {node}"))
}
