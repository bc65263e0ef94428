//! The listeners, which are bound when the node starts and served later.
//!
//! Binding is separate from serving so that a port in use or an occupied socket path fails startup with a clear message
//! before the node has done anything else.
//!
//! Each front end contributes one [`Service`] per socket. The node turns all of them into [`Listener`]s with shared
//! limits, and spawns each listener on the thread that serves monitoring. Data requests run on the [`Workers`].
//!
//! [`Listener`]: crate::Listener

pub(crate) mod activity;
pub(crate) mod bind_error;
pub(crate) mod body_budget;
pub(crate) mod connection;
mod connection_limit;
mod connection_quota;
mod header_budget;
pub(crate) mod memory_budget;
pub(crate) mod tls;
mod unix_socket;
pub(crate) mod workers;
mod write_timeout;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_protocol::wire::Failure;
use tokio::sync::watch;

use self::unix_socket::SocketFile;
use crate::{BindError, ClientCertificates, HttpMemoryBudget, HttpPeer, HttpTimeouts, Workers};

/// A channel with the current TLS configuration. Sending a new one renews the certificate for later connections.
pub type TlsSource = watch::Receiver<Arc<rustls::ServerConfig>>;

/// A front end's handler for all requests on one socket.
pub trait Router: Send + Sync {
    /// Serves one request.
    fn route(self: Arc<Self>, peer: HttpPeer, request: Request) -> BoxFuture<'static, Response>;

    /// Returns whether a request for `path` is normally a health check or a scrape. Its connection stays on the
    /// listener's thread.
    fn is_monitoring_path(&self, path: &str) -> bool;

    /// Returns whether `request` is a health check or a scrape. It must touch no stored value.
    fn is_monitoring(&self, request: &Request) -> bool {
        self.is_monitoring_path(request.uri().path())
    }

    /// Encodes an error that occurs before routing: `BadInput` for plain HTTP on a TLS port, or `Overloaded` for
    /// headers that exceed their memory budget.
    fn encode_error(&self, failure: Failure) -> Response<Bytes>;
}

/// A socket with the router that serves it.
pub struct Service {
    /// The socket. Until it is served, connections wait in the kernel's backlog.
    pub socket: BoundSocket,
    /// The handler of its requests.
    pub router: Arc<dyn Router>,
    /// The budget for large request headers.
    pub header_memory: HttpMemoryBudget,
}

/// The limits and signals that all listeners of a node share.
#[derive(Debug)]
pub struct ListenerOptions {
    /// The maximum number of open connections, each of which uses a file descriptor. Every listener gets an equal part,
    /// and at most [`CONNECTIONS_MAX`](crate::CONNECTIONS_MAX).
    pub connections_max: usize,
    /// The timeouts for slow or idle clients.
    pub timeouts: HttpTimeouts,
    /// The record of the certificates that clients present.
    pub client_certificates: Arc<ClientCertificates>,
    /// Once set, makes every response close its connection, so that clients move to other nodes.
    pub draining: Arc<AtomicBool>,
    /// Stops the listeners when it becomes true or its sender is dropped.
    pub stop: watch::Receiver<bool>,
    /// The threads that serve data requests.
    pub workers: Workers,
}

/// A listening socket that is not yet registered with a runtime.
#[derive(Debug)]
pub struct BoundSocket(SocketKind);

#[derive(Debug)]
enum SocketKind {
    /// TCP, optionally with TLS. The configuration determines whether clients can present a certificate.
    Tcp(TcpListener, Option<TlsSource>),
    /// A Unix socket, with the guard that removes its file.
    Unix(UnixListener, SocketFile),
}

/// The number of connections that may wait to be accepted, which the kernel caps at `net.core.somaxconn`. With the
/// standard library's 128, most connections of a pool that opens at once would wait a second for a retransmission.
const BACKLOG: i32 = 4_096;

impl BoundSocket {
    /// Binds a TCP port. An error names `field` as the setting to change.
    pub fn tcp(address: SocketAddr, tls: Option<TlsSource>, field: &'static str) -> Result<Self, BindError> {
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => BindError::PortInUse { address, field },
            _ => BindError::Listen { address, field, source },
        };
        let listener = TcpListener::bind(address).map_err(failed)?;
        socket2::SockRef::from(&listener).listen(BACKLOG).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        Ok(Self(SocketKind::Tcp(listener, tls)))
    }

    /// Binds a Unix socket, replacing a stale one. An error names `field` as the setting to change.
    pub fn unix(path: &Path, field: &'static str) -> Result<Self, BindError> {
        let (listener, file) = SocketFile::bind(path, field)?;
        listener.set_nonblocking(true).map_err(|source| BindError::Socket { path: path.to_owned(), source })?;
        Ok(Self(SocketKind::Unix(listener, file)))
    }

    /// Returns the TCP address, with the actual port if port 0 was requested.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match &self.0 {
            SocketKind::Tcp(listener, _) => listener.local_addr().ok(),
            SocketKind::Unix(..) => None,
        }
    }
}
