//! Where the door listens: taken when the node starts, served later.
//!
//! Binding is apart from serving so that a port in use, a token file that others can read or a socket path that is
//! taken stop the start, with a text that says which and how to go on, before the node has done anything else.
//!
//! ```text
//!   data =            [http] listen                     second listener
//!   Off               health, status, metrics           -
//!   OpenLoopback      the same and data                 -
//!   Loopback          the same and data, with token     -
//!   Unix              health, status, metrics           unix socket, mode 0660: all
//!   Tls               health, status, metrics           TCP with client certificates: all
//! ```

pub(crate) mod activity;
pub(crate) mod bind_error;
pub(crate) mod body_budget;
pub(crate) mod connection;
pub(crate) mod connection_limit;
pub(crate) mod header_budget;
pub(crate) mod memory_budget;
pub(crate) mod unix_socket;
pub(crate) mod write_timeout;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use axum::Router;

use crate::auth::{Access, Guard};
use crate::listener::bind_error::BindError;
use crate::listener::unix_socket::SocketFile;
use crate::token::Token;
use crate::{DataAccess, Deadlines, DoorConfig, TlsSource};

/// A listener of one of three kinds.
#[derive(Debug)]
pub(crate) enum Socket {
    /// Plain TCP, on loopback or for status only.
    Tcp(TcpListener),
    /// A unix socket, with its file.
    Unix(UnixListener, SocketFile),
    /// TCP with TLS, for who has a certificate of the cluster.
    Tls(TcpListener, TlsSource),
    /// TCP with TLS, for everybody: what comes is signed.
    OpenTls(TcpListener, TlsSource),
}

/// A listener and its locks.
#[derive(Debug)]
pub(crate) struct GuardedListener {
    pub(crate) socket: Socket,
    pub(crate) guard: Guard,
}

/// The door, bound and not yet served: connections queue in the system.
#[derive(Debug)]
pub struct Listeners {
    pub(crate) entrances: Vec<GuardedListener>,
    /// The S3 door, and what stands behind it.
    pub(crate) objects: Option<Socket>,
    pub(crate) objects_router: Router,
    pub(crate) connections_max: usize,
    pub(crate) request_timeout: Duration,
    pub(crate) deadlines: Deadlines,
}

impl Listeners {
    /// The same, with what serves the S3 door.
    #[must_use]
    pub fn with_objects(mut self, router: Router) -> Self {
        self.objects_router = router;
        self
    }

    /// Where `[http] listen` is: the port is known here even when 0 was asked for.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.entrances.iter().find_map(|entrance| match &entrance.socket {
            Socket::Tcp(listener) => listener.local_addr().ok(),
            Socket::Unix(..) | Socket::Tls(..) | Socket::OpenTls(..) => None,
        })
    }

    /// Where data is served with TLS, when it is.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.entrances.iter().find_map(|entrance| match &entrance.socket {
            Socket::Tls(listener, _) => listener.local_addr().ok(),
            Socket::Tcp(_) | Socket::Unix(..) | Socket::OpenTls(..) => None,
        })
    }
}

const LISTEN_FIELD: &str = "[http] listen";
const DATA_FIELD: &str = "[http.data] listen";
const OBJECTS_FIELD: &str = "[s3] listen";

/// Takes the ports, the socket and the token. Needs no runtime and starts nothing.
///
/// # Errors
/// Which of them cannot be had, why, and the way out.
pub fn bind(config: &DoorConfig) -> Result<Listeners, BindError> {
    let needs_loopback = !matches!(config.data, DataAccess::Tls { .. });
    if needs_loopback && !config.listen.ip().is_loopback() {
        return Err(BindError::NotLoopback(config.listen));
    }
    let (access, second) = match &config.data {
        DataAccess::Off => (Access::Closed(closed_everywhere()), None),
        DataAccess::OpenLoopback => (Access::Open, None),
        DataAccess::Loopback { token_file } => (Access::Token(Token::read(token_file)?), None),
        DataAccess::Unix { socket } => {
            (Access::Closed(closed_here(&at_socket(socket))), Some(unix_entrance(config, socket)?))
        }
        DataAccess::Tls { listen, tls } => {
            (Access::Closed(closed_here(&at_tls(*listen))), Some(tls_entrance(config, *listen, tls)?))
        }
    };
    let listener = listen_tcp(config.listen, LISTEN_FIELD)?;
    let guard = Guard::new(&config.hosts, Some(config.listen.ip()), "http", access);
    let first = GuardedListener { socket: Socket::Tcp(listener), guard };
    let entrances = [first].into_iter().chain(second).collect();
    let objects = match &config.objects {
        None => None,
        Some((address, None)) => Some(Socket::Tcp(listen_tcp(*address, OBJECTS_FIELD)?)),
        Some((address, Some(tls))) => Some(Socket::OpenTls(listen_tcp(*address, OBJECTS_FIELD)?, tls.clone())),
    };
    let DoorConfig { request_timeout, deadlines, connections_max, .. } = *config;
    let objects_router = Router::new();
    Ok(Listeners { entrances, objects, objects_router, connections_max, request_timeout, deadlines })
}

fn unix_entrance(config: &DoorConfig, path: &Path) -> Result<GuardedListener, BindError> {
    let (listener, file) = SocketFile::bind(path)?;
    let failed = |source| BindError::Socket { path: path.to_owned(), source };
    listener.set_nonblocking(true).map_err(failed)?;
    let guard = Guard::new(&config.hosts, None, "http", Access::Open);
    Ok(GuardedListener { socket: Socket::Unix(listener, file), guard })
}

fn tls_entrance(config: &DoorConfig, listen: SocketAddr, tls: &TlsSource) -> Result<GuardedListener, BindError> {
    let listener = listen_tcp(listen, DATA_FIELD)?;
    // The handshake lets nobody in without a certificate of this cluster; every role of it may use data.
    let guard = Guard::new(&config.hosts, Some(listen.ip()), "https", Access::Open);
    Ok(GuardedListener { socket: Socket::Tls(listener, tls.clone()), guard })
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

fn closed_everywhere() -> String {
    "data over HTTP is off; to open it set mode under [http.data] of the node's configuration to \"loopback\" (with a \
     token_file), \"unix\" or \"tls\", or use the command line or the Rust client"
        .to_owned()
}

fn closed_here(place: &str) -> String {
    format!("data is not served at this address, but {place}")
}

fn at_socket(path: &Path) -> String {
    format!("at the unix socket {0}: curl --unix-socket {0} http://localhost/v1/kv/..", path.display())
}

fn at_tls(listen: SocketAddr) -> String {
    format!("at https://{listen}, with a client certificate of the cluster")
}
