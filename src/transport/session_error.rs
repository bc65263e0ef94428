//! Why there is no session, or why it ended.

use std::time::Duration;

use quorate_pki::{CertTime, PeerError, Role};
use quorate_protocol::types::{ClusterId, NodeId};
use quorate_protocol::wire::WireError;

use crate::close_code::{CloseCode, close};
use crate::settings::SESSION_AGE_MAX;

/// Why there is no session, or why it ended. What was on its way when it ended is unknown. A new attempt may succeed,
/// except where the text names something to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum SessionError {
    /// The connection ended, or was refused by the other end; the text says why.
    #[error("{0}")]
    ConnectionLost(String),
    /// No connection could be begun from this endpoint. Whose fault: this end's.
    #[error("cannot connect from this endpoint: {0}")]
    Connect(String),
    /// Nothing, or only a part of TLS, came back.
    #[error(
        "no connection within {} ms; check that the peer runs, its address, and that UDP passes the firewalls",
        .0.as_millis()
    )]
    Unreachable(Duration),
    /// It was not through its handshake when the newest of very many came. Try again.
    #[error("the handshake took too long while very many others were begun; try again")]
    HandshakeEvicted,
    /// TLS succeeded, then nothing.
    #[error("the hello did not come within {} ms", .0.as_millis())]
    HelloTimeout(Duration),
    /// Something else came first.
    #[error("the first frame must be a hello, but its kind is {0}")]
    NotHello(u8),
    /// A hello where a request should be.
    #[error("a second hello came; only the first frame of a connection is one")]
    DuplicateHello,
    /// An old program and a new one.
    #[error(
        "no common protocol version: the peer speaks {} to {}, this end {} to {}; upgrade the older one",
        theirs.0, theirs.1, ours.0, ours.1
    )]
    VersionMismatch { ours: (u8, u8), theirs: (u8, u8) },
    /// An address of another cluster, or a data directory of another.
    #[error("the peer belongs to cluster {theirs}, this end to {ours}; check the address and the data directory")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    /// A hello that its certificate does not bear out.
    #[error("the hello is of {}, but the certificate is of {certificate}", describe_node(*.hello))]
    IdentityMismatch { hello: Option<NodeId>, certificate: Role },
    /// Another node than the one that was looked for.
    #[error("the peer is {found} but node {expected} was expected; check the roster and the addresses")]
    UnexpectedNode { expected: NodeId, found: Role },
    /// The certificate names nobody.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// This end's policy does not believe the peer; the text is the policy's.
    #[error("{0}")]
    Unauthorized(String),
    /// A frame that cannot be understood. Whose fault: the peer's.
    #[error("malformed frame: {0}")]
    Malformed(#[from] WireError),
    /// A question from a peer that should only answer. Whose fault: the peer's.
    #[error("the peer asked ({0}) on a lane where it may only answer")]
    UnexpectedRequest(u8),
    /// Answers waited, and none was read. Whose fault: the peer's, or the way's.
    #[error("the peer has read none of its answers for {} s; read them, or ask for fewer at once", .0.as_secs())]
    WriteStalled(Duration),
    /// It has lasted as long as a session may. Connect again.
    #[error("the session has lasted for {} h, as long as one may; connect again", SESSION_AGE_MAX.as_secs() / 3600)]
    MaxAgeReached,
    /// The peer's certificate has come to its end. Whose fault: whoever did not renew it in time.
    #[error("the peer's certificate has expired at {0}, and the session with it; renew it with `quorate cert renew`")]
    CertificateExpired(CertTime),
    /// A frame was begun and never finished. Whose fault: the peer's, or the way's.
    #[error(
        "a frame of {bytes} bytes has begun and was not whole after {} s; send smaller ones, or faster",
        .after.as_secs()
    )]
    FrameTimeout { bytes: usize, after: Duration },
    /// This end has no more use for it.
    #[error("there is no more use for the session")]
    Done,
}

impl SessionError {
    /// The code that the connection is closed with; none when it is closed already.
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

    /// Whether the peer sent something that it must not send.
    #[must_use]
    pub const fn is_malformed(&self) -> bool {
        matches!(self.close_code(), Some(CloseCode::Malformed))
    }

    /// Whether somebody who has no certificate could have made an accepting end say this.
    #[must_use]
    pub const fn may_be_unauthenticated(&self) -> bool {
        matches!(self, Self::ConnectionLost(_) | Self::Connect(_) | Self::Unreachable(_) | Self::HandshakeEvicted)
    }

    /// Closes the connection for this reason, so that the peer can show it.
    pub(crate) fn close_connection(&self, connection: &quinn::Connection) {
        if let Some(code) = self.close_code() {
            close(connection, code, &self.to_string());
        }
    }
}

fn describe_node(node: Option<NodeId>) -> String {
    node.map_or_else(|| "no node".to_owned(), |node| format!("node {node}"))
}
