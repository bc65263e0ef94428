//! The handshake that turns a connection into a session: mutual TLS, authorization and an exchange of `Hello` frames.
//!
//! ```text
//!   connecting side                      accepting side
//!     mutual TLS 1.3 <-------------------> AuthPolicy authorizes the identity
//!     opens the first stream, Hello -----> checks versions, cluster ID, node ID
//!     makes the same checks <------------- Hello
//! ```
//!
//! The side that detects a problem sends the reason when it closes the connection, so both logs show the cause. One
//! deadline covers the entire handshake, so an unresponsive peer holds a connection for at most 5 s.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Buf;
use quinn::{Connection, RecvStream, SendStream, Side};
use quorate_pki::tls::SERVER_NAME;
use quorate_pki::{Identity, PeerError, Role};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{
    Frame, FrameDecoder, Header, Hello, Kind, PROTOCOL_VERSION_MIN, WireError, encode_control,
};
use tokio::time::{Instant, timeout_at};

use crate::frame_stream;
use crate::session::{Peer, PeerCertificate, Session, SessionOptions, SessionQuotas};
use crate::session_error::SessionError;
use crate::settings::{ConnectionPurpose, enlarge_windows, initial_windows};
use crate::stats::{TransportEvent, TransportStats};

/// Maximum size in bytes of the `Hello` handshake frame. Enough for 1,000 shard ports, yet small because the peer is
/// not fully authorized when the frame is read.
const HELLO_BYTES_MAX: usize = 64 * 1024;
/// Size of a frame's length prefix in bytes.
const LENGTH_BYTES: usize = 4;

/// A policy that decides whether an authenticated peer may open a QUIC session. Implemented for closures over an
/// `Identity`.
pub trait AuthPolicy {
    /// Authorizes a peer's identity before any frame is read. An error message is sent to the peer.
    fn authorize(&self, identity: &Identity) -> Result<(), String>;

    /// Decides whether to accept a peer, based on its handshake message and address. Detects problems that a
    /// certificate cannot show, such as two data directories that use the same node ID.
    fn authorize_hello(&self, _identity: &Identity, _hello: &Hello, _remote: SocketAddr) -> Result<(), String> {
        Ok(())
    }
}

impl<F: Fn(&Identity) -> Result<(), String>> AuthPolicy for F {
    fn authorize(&self, identity: &Identity) -> Result<(), String> {
        self(identity)
    }
}

/// Performs the handshake on an incoming connection. Closes the connection on failure.
pub async fn accept(
    incoming: quinn::Incoming,
    our_hello: &Hello,
    policy: &impl AuthPolicy,
    options: SessionOptions,
    stats: &TransportStats,
) -> Result<Session, SessionError> {
    let result = accept_uncounted(incoming, our_hello, policy, options).await;
    stats.record(match &result {
        Ok(_) => TransportEvent::Session,
        Err(error) if error.is_malformed() => TransportEvent::Malformed,
        Err(_) => TransportEvent::Rejected,
    });
    result
}

async fn accept_uncounted(
    incoming: quinn::Incoming,
    our_hello: &Hello,
    policy: &impl AuthPolicy,
    mut options: SessionOptions,
) -> Result<Session, SessionError> {
    let expires_at = Instant::now() + options.handshake_timeout;
    let unreachable = SessionError::Unreachable(options.handshake_timeout);
    let connection = timeout_at(expires_at, incoming.accept()?).await.or(Err(unreachable))??;
    let handshake = async {
        let certificate = PeerCertificate::from_connection(&connection)?;
        let identity = certificate.identity.clone();
        policy.authorize(&identity).map_err(SessionError::Unauthorized)?;
        let (mut send, mut receive) = connection.accept_bi().await?;
        let ReceivedHello { header, hello, bytes } = read_hello(&mut receive).await?;
        let our_hello = &hello_for(&identity.role, our_hello);
        let version = negotiate(our_hello, &hello, &identity)?;
        policy.authorize_hello(&identity, &hello, connection.remote_address()).map_err(SessionError::Unauthorized)?;
        write_hello(&mut send, our_hello, options.purpose).await?;
        let (window, _) = initial_windows(options.purpose, Side::Server);
        Ok((Peer::new(connection.clone(), window, certificate, hello, version), header, send, receive, bytes))
    };
    let (peer, header, send, receive, hello_bytes) =
        await_handshake(&connection, expires_at, options.handshake_timeout, handshake).await?;
    if peer.node().is_some() {
        enlarge_windows(&peer, options.purpose);
    } else if header.is_data_session() {
        options.purpose = ConnectionPurpose::Data;
    }
    Ok(Session { peer, options, send, receive, hello_bytes, quotas: SessionQuotas::default(), reloads: None })
}

/// Adapts a node's `Hello` to the peer's role. A format level raises the lowest version only for other nodes.
fn hello_for(role: &Role, ours: &Hello) -> Hello {
    match role {
        Role::Node(_) => ours.clone(),
        Role::Client(_) | Role::Admin(_) => Hello { version_min: PROTOCOL_VERSION_MIN, ..ours.clone() },
    }
}

/// Connects to `address` and performs the handshake. Closes the connection on failure.
///
/// `config` verifies the peer's certificate. In addition, both the certificate and the peer's handshake message must
/// match the `expected` identity. Errors omit the address, which the caller knows.
pub async fn connect(
    endpoint: &quinn::Endpoint,
    config: quinn::ClientConfig,
    address: SocketAddr,
    expected: Option<NodeId>,
    our_hello: &Hello,
    options: SessionOptions,
) -> Result<Session, SessionError> {
    let expires_at = Instant::now() + options.handshake_timeout;
    let connecting = endpoint
        .connect_with(config, address, SERVER_NAME)
        .map_err(|error| SessionError::Connect(error.to_string()))?;
    let unreachable = SessionError::Unreachable(options.handshake_timeout);
    let connection = timeout_at(expires_at, connecting).await.or(Err(unreachable))??;
    let handshake = async {
        let certificate = PeerCertificate::from_connection(&connection)?;
        let identity = certificate.identity.clone();
        let (mut send, mut receive) = connection.open_bi().await?;
        write_hello(&mut send, our_hello, options.purpose).await?;
        let ReceivedHello { hello, bytes, .. } = read_hello(&mut receive).await?;
        let version = negotiate(our_hello, &hello, &identity)?;
        check_expected(expected, &identity)?;
        let (window, _) = initial_windows(options.purpose, Side::Client);
        Ok((Peer::new(connection.clone(), window, certificate, hello, version), send, receive, bytes))
    };
    let (peer, send, receive, hello_bytes) =
        await_handshake(&connection, expires_at, options.handshake_timeout, handshake).await?;
    Ok(Session { peer, options, send, receive, hello_bytes, quotas: SessionQuotas::default(), reloads: None })
}

/// Runs `handshake` until `expires_at`. On failure, closes the connection with the error as the reason.
async fn await_handshake<T>(
    connection: &Connection,
    expires_at: Instant,
    timeout: Duration,
    handshake: impl Future<Output = Result<T, SessionError>>,
) -> Result<T, SessionError> {
    let result = timeout_at(expires_at, handshake).await.unwrap_or(Err(SessionError::HelloTimeout(timeout)));
    if let Err(error) = &result {
        error.close_connection(connection);
    }
    result
}

async fn write_hello(send: &mut SendStream, hello: &Hello, purpose: ConnectionPurpose) -> Result<(), SessionError> {
    let header = Header::new(Kind::Hello, 0, 0, LayoutId::default());
    let header = if purpose == ConnectionPurpose::Client { header.as_data_session() } else { header };
    let frame = Frame::new(header, encode_control(hello)).to_bytes();
    send.write_chunk(frame).await.map_err(|error| match error {
        quinn::WriteError::ConnectionLost(error) => error.into(),
        error => SessionError::ConnectionLost(format!("failed to send the handshake hello: {error}")),
    })
}

/// A peer's `Hello` with the header and the size of its frame.
struct ReceivedHello {
    header: Header,
    hello: Hello,
    bytes: u64,
}

/// Reads the `Hello` frame without consuming any bytes of the next frame.
async fn read_hello(receive: &mut RecvStream) -> Result<ReceivedHello, SessionError> {
    let mut length = [0; LENGTH_BYTES];
    receive.read_exact(&mut length).await.map_err(read_error)?;
    let mut decoder = FrameDecoder::new(HELLO_BYTES_MAX);
    decoder.extend(&length);
    // Reject an excessive length before allocating the buffer.
    decoder.next_frame()?;
    let bytes = usize::try_from(length.as_slice().get_u32()).unwrap_or(usize::MAX);
    assert!(bytes <= HELLO_BYTES_MAX, "the decoder rejects oversized frames");
    let mut rest = vec![0; bytes];
    receive.read_exact(&mut rest).await.map_err(read_error)?;
    decoder.extend(&rest);
    let frame = decoder.next_frame()?.ok_or(WireError::Truncated("hello"))?;
    match frame.kind() {
        Some(Kind::Hello) => Ok(ReceivedHello {
            header: frame.header,
            hello: Hello::decode(&frame.body)?,
            bytes: (LENGTH_BYTES + bytes) as u64,
        }),
        _ => Err(SessionError::NotHello(frame.header.kind)),
    }
}

fn read_error(error: quinn::ReadExactError) -> SessionError {
    match error {
        quinn::ReadExactError::FinishedEarly(_) => WireError::Truncated("hello").into(),
        quinn::ReadExactError::ReadError(error) => frame_stream::read_error(error),
    }
}

/// Validates the peer's handshake message and returns the highest protocol version that both sides support.
fn negotiate(ours: &Hello, theirs: &Hello, identity: &Identity) -> Result<u8, SessionError> {
    let version = ours.version_max.min(theirs.version_max);
    if version < ours.version_min.max(theirs.version_min) {
        return Err(SessionError::VersionMismatch {
            ours: (ours.version_min, ours.version_max),
            theirs: (theirs.version_min, theirs.version_max),
        });
    }
    if let (Some(ours), Some(theirs)) = (ours.cluster, theirs.cluster)
        && ours != theirs
    {
        return Err(SessionError::ClusterMismatch { ours, theirs });
    }
    let certified = match identity.role {
        Role::Node(node) => Some(node),
        Role::Client(_) | Role::Admin(_) => None,
    };
    if theirs.node != certified {
        return Err(SessionError::IdentityMismatch { hello: theirs.node, certificate: identity.role.clone() });
    }
    // The error can name the peer, so its ID must have been verified.
    check_ring_parameters(ours, theirs)?;
    Ok(version)
}

/// Checks that two members have the same partition count and hash seed.
fn check_ring_parameters(ours: &Hello, theirs: &Hello) -> Result<(), SessionError> {
    let has_other_seed = ours.hash_seed.zip(theirs.hash_seed).is_some_and(|(ours, theirs)| ours != theirs);
    if !has_other_seed && ours.parameters.zip(theirs.parameters).is_none_or(|(ours, theirs)| ours.is_same_ring(theirs))
    {
        return Ok(());
    }
    let rejoin = |hello: &Hello| hello.node.zip(hello.rejoin_sources.first().copied());
    Err(match rejoin(ours).xor(rejoin(theirs)) {
        Some((node, seed)) => SessionError::UnconfirmedParameters { node, seed },
        None if has_other_seed => SessionError::HashSeedMismatch,
        None => SessionError::ParameterMismatch,
    })
}

fn check_expected(expected: Option<NodeId>, identity: &Identity) -> Result<(), SessionError> {
    match (expected, &identity.role) {
        (Some(expected), Role::Node(found)) if expected == *found => Ok(()),
        (Some(expected), found) => Err(SessionError::UnexpectedNode { expected, found: found.clone() }),
        (None, Role::Node(_)) => Ok(()),
        (None, found @ (Role::Client(_) | Role::Admin(_))) => Err(PeerError::NotNode(found.clone()).into()),
    }
}
