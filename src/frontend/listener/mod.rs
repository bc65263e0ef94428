//! The HTTP listeners, which are bound when the node starts and served later.
//!
//! Binding is separate from serving so that a port in use or an occupied socket path fails startup with a clear message
//! before the node has done anything else.
//!
//! ```text
//!   listener            credentials                      status and metrics
//!   http.listen         token, only over loopback        need no credentials
//!   http.data.listen    token or client certificate      need credentials
//!   http.data.socket    token                            need credentials
//! ```

pub(crate) mod activity;
pub(crate) mod bind_error;
pub(crate) mod body_budget;
pub(crate) mod connection;
pub(crate) mod connection_limit;
pub(crate) mod header_budget;
pub(crate) mod memory_budget;
pub(crate) mod rejection;
pub(crate) mod unix_socket;
pub(crate) mod write_timeout;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::Router;

use crate::access::ListenerKind;
use crate::listener::bind_error::BindError;
use crate::listener::rejection::{ErrorFormat, S3ErrorEncoder};
use crate::listener::unix_socket::SocketFile;
use crate::origin::OriginCheck;
use crate::{HttpTimeouts, ListenerConfig, TlsSource};

/// A bound TCP, Unix or TLS listening socket that is not yet registered with the runtime.
#[derive(Debug)]
pub(crate) enum BoundSocket {
    /// TCP without TLS.
    Tcp(TcpListener),
    /// A Unix socket, with the guard that removes its file.
    Unix(UnixListener, SocketFile),
    /// TCP with TLS. The configuration determines whether clients can present a certificate.
    Tls(TcpListener, TlsSource),
}

/// A bound socket of the HTTP API, with the access checks to apply to the requests that arrive on it.
#[derive(Debug)]
pub(crate) struct BoundListener {
    pub(crate) socket: BoundSocket,
    pub(crate) origin: OriginCheck,
    pub(crate) kind: ListenerKind,
}

/// A node's HTTP and S3 listeners, bound but not yet served. Until then, connections wait in the kernel's backlog.
#[derive(Debug)]
pub struct Listeners {
    draining: Arc<AtomicBool>,
    pub(crate) http: Vec<BoundListener>,
    /// The socket of the S3 API, which `s3_router` serves.
    pub(crate) s3: Option<BoundSocket>,
    pub(crate) s3_router: Router,
    pub(crate) s3_error_format: ErrorFormat,
    pub(crate) connections_max: usize,
    pub(crate) request_timeout: Duration,
    pub(crate) timeouts: HttpTimeouts,
}

impl Listeners {
    /// Makes every response close its connection once `draining` is set, so that clients move to other nodes.
    #[must_use]
    pub fn with_drain_flag(self, draining: Arc<AtomicBool>) -> Self {
        Self { draining, ..self }
    }

    /// Sets the router that serves the S3 listener, and the encoder for errors that occur before routing.
    #[must_use]
    pub fn with_s3_router(mut self, router: Router, encode_error: S3ErrorEncoder) -> Self {
        self.s3_router = router;
        self.s3_error_format = ErrorFormat::S3(encode_error);
        self
    }

    /// Returns the bound address of `http.listen`, with the actual port if port 0 was configured.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.http.iter().find_map(|bound| match &bound.socket {
            BoundSocket::Tcp(listener) => listener.local_addr().ok(),
            BoundSocket::Unix(..) | BoundSocket::Tls(..) => None,
        })
    }

    /// Returns the bound address of the TLS data listener, if there is one.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.http.iter().find_map(|bound| match &bound.socket {
            BoundSocket::Tls(listener, _) => listener.local_addr().ok(),
            BoundSocket::Tcp(_) | BoundSocket::Unix(..) => None,
        })
    }
}

const LISTEN_FIELD: &str = "[http] listen";
const DATA_FIELD: &str = "[http.data] listen";
const S3_FIELD: &str = "[s3] listen";

/// Binds the configured ports and Unix socket. Needs no runtime and spawns no tasks.
///
/// # Errors
/// Returns a [`BindError`] if an address or the socket path cannot be used.
pub fn bind(config: &ListenerConfig) -> Result<Listeners, BindError> {
    let listener = listen_tcp(config.listen, LISTEN_FIELD)?;
    let origin = OriginCheck::new(&config.hosts, "http");
    let kind = ListenerKind::Plain { default_principal: config.default_principal.clone() };
    let mut http = vec![BoundListener { socket: BoundSocket::Tcp(listener), origin, kind }];
    if let Some((listen, tls)) = &config.tls {
        http.push(bind_tls(config, *listen, tls)?);
    }
    if let Some(socket) = &config.socket {
        http.push(bind_unix(config, socket)?);
    }
    let s3 = match &config.s3 {
        None => None,
        Some((address, None)) => Some(BoundSocket::Tcp(listen_tcp(*address, S3_FIELD)?)),
        Some((address, Some(tls))) => Some(BoundSocket::Tls(listen_tcp(*address, S3_FIELD)?, tls.clone())),
    };
    let ListenerConfig { request_timeout, timeouts, connections_max, .. } = *config;
    let (s3_router, s3_error_format) = (Router::new(), ErrorFormat::Json);
    Ok(Listeners {
        http,
        s3,
        s3_router,
        s3_error_format,
        connections_max,
        request_timeout,
        timeouts,
        draining: Arc::default(),
    })
}

fn bind_unix(config: &ListenerConfig, path: &Path) -> Result<BoundListener, BindError> {
    let (listener, file) = SocketFile::bind(path)?;
    let failed = |source| BindError::Socket { path: path.to_owned(), source };
    listener.set_nonblocking(true).map_err(failed)?;
    let origin = OriginCheck::new(&config.hosts, "http");
    Ok(BoundListener { socket: BoundSocket::Unix(listener, file), origin, kind: ListenerKind::Data })
}

fn bind_tls(config: &ListenerConfig, listen: SocketAddr, tls: &TlsSource) -> Result<BoundListener, BindError> {
    let listener = listen_tcp(listen, DATA_FIELD)?;
    let origin = OriginCheck::new(&config.hosts, "https");
    Ok(BoundListener { socket: BoundSocket::Tls(listener, tls.clone()), origin, kind: ListenerKind::Data })
}

fn listen_tcp(address: SocketAddr, field: &'static str) -> Result<TcpListener, BindError> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    listener.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::PortInUse { address, field },
        _ => BindError::Listen { address, field, source },
    })
}
