//! The error type of sessions.

use std::time::Duration;

use quorate_pki::{CertTime, PeerError, Role};
use quorate_protocol::types::{ClusterId, NodeId};
use quorate_protocol::wire::WireError;

use crate::close_code::{CloseCode, close};
use crate::settings::SESSION_AGE_MAX;

/// The reason that a session could not be established or has ended.
///
/// Requests in flight have an unknown outcome. Reconnecting may succeed unless the message names something to fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum SessionError {
    /// The connection was lost or rejected by the peer, for the given reason.
    #[error("{0}")]
    ConnectionLost(String),
    /// The local endpoint could not start a connection.
    #[error("cannot connect from this endpoint: {0}")]
    Connect(String),
    /// The TLS handshake did not complete in time.
    #[error(
        "no connection within {} ms; check that the peer runs, its address, and that UDP passes the firewalls",
        .0.as_millis()
    )]
    Unreachable(Duration),
    /// The handshake was dropped as the oldest of too many pending ones. It can be retried.
    #[error("the handshake took too long while very many others were begun; try again")]
    HandshakeEvicted,
    /// The TLS handshake succeeded, but the peer sent no `Hello` in time.
    #[error("the hello did not come within {} ms", .0.as_millis())]
    HelloTimeout(Duration),
    /// The first frame had the given kind instead of `Hello`.
    #[error("the first frame must be a hello, but its kind is {0}")]
    NotHello(u8),
    /// The peer sent another `Hello` after the handshake.
    #[error("a second hello came; only the first frame of a connection is one")]
    DuplicateHello,
    /// The two sides have no protocol version in common.
    #[error(
        "no common protocol version: the peer speaks {} to {}, this end {} to {}; upgrade the older one",
        theirs.0, theirs.1, ours.0, ours.1
    )]
    VersionMismatch { ours: (u8, u8), theirs: (u8, u8) },
    /// The cluster IDs differ, because an address or a data directory belongs to another cluster.
    #[error("the peer belongs to cluster {theirs}, this end to {ours}; check the address and the data directory")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    /// The node ID in the peer's `Hello` does not match its certificate.
    #[error("the hello is of {}, but the certificate is of {certificate}", describe_node(*.hello))]
    IdentityMismatch { hello: Option<NodeId>, certificate: Role },
    /// The peer is not the expected node.
    #[error("the peer is {found} but node {expected} was expected; check the roster and the addresses")]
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
    #[error("the peer asked ({0}) on a lane where it may only answer")]
    UnexpectedRequest(u8),
    /// Queued replies could not be written, because the peer stopped reading or the network stalled.
    #[error("the peer has read none of its answers for {} s; read them, or ask for fewer at once", .0.as_secs())]
    WriteStalled(Duration),
    /// The session reached its maximum age. Reconnect to continue.
    #[error("the session has lasted for {} h, as long as one may; connect again", SESSION_AGE_MAX.as_secs() / 3600)]
    MaxAgeReached,
    /// The peer's certificate expired during the session.
    #[error("the peer's certificate has expired at {0}, and the session with it; renew it with `quorate cert renew`")]
    CertificateExpired(CertTime),
    /// A partially received frame was not completed in time, because the peer or the network is too slow.
    #[error(
        "a frame of {bytes} bytes has begun and was not whole after {} s; send smaller ones, or faster",
        .after.as_secs()
    )]
    FrameTimeout { bytes: usize, after: Duration },
    /// The local side no longer needs the session.
    #[error("there is no more use for the session")]
    Done,
}

impl SessionError {
    /// Returns the code with which to close the connection, or `None` if it is already closed.
    pub(crate) const fn close_code(&self) -> Option<CloseCode> {
        match self {
            Self::ConnectionLost(_) | Self::Connect(_) | Self::HandshakeEvicted => None,
            Self::Unreachable(_) | Self::HelloTimeout(_) | Self::WriteStalled(_) | Self::FrameTimeout { .. } => {
                Some(CloseCode::TimedOut)
            }
            Self::VersionMismatch { .. }
            | Self::ClusterMismatch { .. }
            | Self::IdentityMismatch { .. }
            | Self::UnexpectedNode { .. } => Some(CloseCode::HelloMismatch),
            Self::Peer(_) | Self::Unauthorized(_) | Self::CertificateExpired(_) => Some(CloseCode::Unauthorized),
            Self::NotHello(_) | Self::DuplicateHello | Self::Malformed(_) | Self::UnexpectedRequest(_) => {
                Some(CloseCode::Malformed)
            }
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
    node.map_or_else(|| "no node".to_owned(), |node| format!("node {node}"))
}
