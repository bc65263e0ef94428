//! Binding of QUIC endpoints, with large socket buffers and stateless resets that work across restarts.
//!
//! The default UDP buffer on Linux is 208 KiB, or about thirty packets of 6,500 bytes. A larger burst loses packets,
//! and a lost tail packet is only retransmitted after a timeout. quinn does not set buffer sizes, so this module does.
//!
//! A restarted process does not know its predecessor's connections. Peers would notice only after the 12 s idle
//! timeout, unless it responds to their packets with a *stateless reset* (RFC 9000, 10.3). The reset key must be the
//! same in both processes, so it is derived from a persistent [`NodeSecret`].
//!
//! In addition, quinn's default connection IDs are signed with a per-process key, and packets with an invalid signature
//! are dropped silently. An endpoint with a secret therefore uses plain random IDs, and sends a reset for any unknown
//! ID, at most once every 20 ms.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use aws_lc_rs::hmac;
use quinn::EndpointConfig;
use quinn_proto::RandomConnectionIdGenerator;
use socket2::{Domain, Protocol, Socket, Type};

use crate::settings::UDP_PAYLOAD_BYTES_MAX;
use crate::udp_socket::QuicSocket;

/// Size of a UDP socket's send and receive buffers: about 600 maximum-size packets, or 3 ms at 10 Gbit/s.
pub const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Length of a QUIC connection ID in bytes. The ID is entirely random and has no signature.
const CONNECTION_ID_BYTES: usize = 8;

/// An error from binding a UDP port.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum BindError {
    /// Another process is using the port. Retry after it has exited.
    #[error(
        "UDP port {port} of {ip} is in use by another process (`ss -lunp 'sport = :{port}'` shows which); \
         stop it, or configure another port",
        port = .0.port(), ip = .0.ip()
    )]
    InUse(SocketAddr),
    /// No local network interface has the requested address.
    #[error(
        "{ip} is not an address of this machine (`ip address` lists them); configure one that is, or {any} for all",
        ip = .0.ip(), any = if .0.is_ipv4() { "0.0.0.0" } else { "[::]" }
    )]
    NotLocal(SocketAddr),
    /// Permission was denied, because the port is below 1024 or the process is sandboxed.
    #[error(
        "permission denied for UDP port {port} of {ip}; use a port of 1024 or above, or grant CAP_NET_BIND_SERVICE",
        port = .0.port(), ip = .0.ip()
    )]
    NotPermitted(SocketAddr),
    /// [`bind`] was called outside a tokio runtime, which is a bug in the caller.
    #[error("cannot bind UDP socket {0}: there is no tokio runtime on this thread")]
    NoRuntime(SocketAddr),
    /// Any other I/O error.
    #[error("cannot bind UDP socket {address}: {source}")]
    Io { address: SocketAddr, source: io::Error },
}

/// A secret stored in the data directory that lets a restarted node reset the QUIC connections of its previous process.
#[derive(Clone)]
pub struct NodeSecret(Arc<[u8; 32]>);

impl NodeSecret {
    /// Wraps the secret bytes. An attacker who learns them can reset this node's connections, but nothing more.
    #[must_use]
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(Arc::new(bytes))
    }
}

impl std::fmt::Debug for NodeSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeSecret(..)")
    }
}

/// Binds a QUIC endpoint, which also accepts connections if `server_config` is given. Port 0 selects a free port.
///
/// `secret` is used to derive the key for QUIC stateless resets. Without it, peers detect a restart of this node only
/// through their idle timeout. Clients need no secret.
///
/// Must be called on the tokio runtime that will drive the endpoint.
pub fn bind(
    address: SocketAddr,
    server_config: Option<quinn::ServerConfig>,
    secret: Option<&NodeSecret>,
) -> Result<quinn::Endpoint, BindError> {
    if tokio::runtime::Handle::try_current().is_err() {
        return Err(BindError::NoRuntime(address));
    }
    let classify = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::InUse(address),
        io::ErrorKind::AddrNotAvailable => BindError::NotLocal(address),
        io::ErrorKind::PermissionDenied => BindError::NotPermitted(address),
        _ => BindError::Io { address, source },
    };
    let socket = Arc::new(open_socket(address).and_then(QuicSocket::new).map_err(classify)?);
    let runtime = Arc::new(quinn::TokioRuntime);
    quinn::Endpoint::new_with_abstract_socket(endpoint_config(secret), server_config, socket, runtime).map_err(classify)
}

fn endpoint_config(secret: Option<&NodeSecret>) -> EndpointConfig {
    let mut config = EndpointConfig::default();
    if let Some(secret) = secret {
        config.reset_key(Arc::new(reset_key(secret)));
        config.cid_generator(|| Box::new(RandomConnectionIdGenerator::new(CONNECTION_ID_BYTES)));
    }
    config.max_udp_payload_size(UDP_PAYLOAD_BYTES_MAX).expect("QUIC allows payloads from 1,200 bytes up");
    config
}

fn open_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        // Operators expect `[::]` to include IPv4.
        socket.set_only_v6(false)?;
    }
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.bind(&address.into())?;
    warn_if_buffer_small("receive", "net.core.rmem_max", socket.recv_buffer_size()?, address);
    warn_if_buffer_small("send", "net.core.wmem_max", socket.send_buffer_size()?, address);
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Logs a warning if the kernel silently capped a socket buffer. Linux reports twice the usable size, to include its
/// overhead.
fn warn_if_buffer_small(which: &str, setting: &str, reported: usize, address: SocketAddr) {
    let given = if cfg!(target_os = "linux") { reported / 2 } else { reported };
    if given < SOCKET_BUFFER_BYTES {
        tracing::warn!(
            %address,
            given,
            wanted = SOCKET_BUFFER_BYTES,
            "the UDP {which} buffer is too small, so bursts will lose packets; raise it with: sysctl -w \
             {setting}={SOCKET_BUFFER_BYTES}"
        );
    }
}

/// Derives the key for the tokens of QUIC stateless resets.
fn reset_key(secret: &NodeSecret) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.0.as_slice()), b"quorate stateless reset");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}
