//! What the door is told once: where it listens, who may come in, and how long a client may take.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::{HttpConfig, HttpData};
use quorate_pki::{Credentials, TlsError};
use tokio::sync::watch;

use crate::limits::{CONNECTIONS_MAX, LISTENERS_MAX};

/// The newest TLS configuration: sending another one renews the certificate for the connections that follow.
pub type TlsSource = watch::Receiver<Arc<rustls::ServerConfig>>;

/// TLS for the door from a node's credentials: HTTP/1.1, and no client without a certificate of the cluster.
///
/// # Errors
/// [`TlsError::Role`] when the credentials are not a node's.
pub fn tls_config(credentials: &Credentials) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    quorate_pki::tls::server_config(credentials, quorate_pki::tls::ALPN_HTTP).map(Arc::new)
}

/// What the door is told once.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// TCP address of health, status and metrics, and of the data in the two loopback modes. Must be loopback unless
    /// the data is behind TLS: it asks nobody who they are.
    pub listen: SocketAddr,
    /// Names beyond the loopback ones that a request's Host may have: lower case, without port.
    pub hosts: Vec<String>,
    /// Who may read and write items.
    pub data: DataAccess,
    /// Time for a request that names none.
    pub request_timeout: Duration,
    /// How long a client may take.
    pub timeouts: HttpTimeouts,
    /// Where the S3 door listens, and its TLS; none on loopback.
    pub s3: Option<(SocketAddr, Option<TlsSource>)>,
    /// Connections at once, over all listeners; none has more than [`CONNECTIONS_MAX`]. Each is an open file.
    pub connections_max: usize,
}

impl ListenerConfig {
    /// The door of a `quorate server` configuration.
    #[must_use]
    pub fn from_config(http: &HttpConfig, request_timeout: Duration, tls: &TlsSource) -> Self {
        let data = match &http.data {
            HttpData::Off => DataAccess::Off,
            HttpData::Loopback { token_file } => DataAccess::Loopback { token_file: token_file.clone() },
            HttpData::Unix { socket } => DataAccess::Unix { socket: socket.clone() },
            HttpData::Tls { listen } => DataAccess::Tls { listen: *listen, tls: tls.clone() },
        };
        let (listen, hosts) = (http.listen, http.hosts.clone());
        Self {
            listen,
            hosts,
            data,
            request_timeout,
            timeouts: HttpTimeouts::default(),
            s3: None,
            connections_max: LISTENERS_MAX * CONNECTIONS_MAX,
        }
    }

    /// The door of `quorate dev`: everything open on loopback, without a token.
    #[must_use]
    pub fn open_loopback(listen: SocketAddr, request_timeout: Duration) -> Self {
        let (hosts, data, timeouts) = (Vec::new(), DataAccess::OpenLoopback, HttpTimeouts::default());
        let (s3, connections_max) = (None, CONNECTIONS_MAX);
        Self { listen, hosts, data, request_timeout, timeouts, s3, connections_max }
    }
}

/// Who may read and write items over HTTP.
#[derive(Debug, Clone)]
pub enum DataAccess {
    /// Nobody may.
    Off,
    /// Whoever is on this machine. For `quorate dev` only.
    OpenLoopback,
    /// Whoever is on this machine and has the bearer token.
    Loopback {
        /// A file with the token on its one line, mode 0600.
        token_file: PathBuf,
    },
    /// Whoever may open the socket: owner and group.
    Unix {
        /// Where it is made.
        socket: PathBuf,
    },
    /// Whoever has a certificate of the cluster: client, administrator or node.
    Tls {
        /// TCP address, other than [`ListenerConfig::listen`].
        listen: SocketAddr,
        /// Certificate and key, and whom to believe.
        tls: TlsSource,
    },
}

/// How long a client may take for each of its parts before its connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpTimeouts {
    /// From the beginning of a connection to the end of its first request's headers; as much for a TLS handshake
    /// before.
    pub first_request: Duration,
    /// From the moment that a request is awaited to the end of its headers. Also ends idle connections.
    pub header: Duration,
    /// How long a body may take, beyond what the slowest that is taken needs for its length.
    pub body: Duration,
    /// Between two bytes of an answer that the client reads.
    pub write_stall: Duration,
    /// From the order to stop to the end of the last request under way.
    pub shutdown: Duration,
}

impl Default for HttpTimeouts {
    fn default() -> Self {
        Self {
            // Who connects has something to ask: a second or two from the other side of the world.
            first_request: Duration::from_secs(10),
            // Clients that keep connections for longer open a new one; a slow loris holds a place no longer.
            header: Duration::from_secs(30),
            // Beyond that a line is broken or its user does not care; 1 MiB may take 26 s in all.
            body: Duration::from_secs(10),
            write_stall: Duration::from_secs(30),
            // Under the 15 s that most supervisors wait before they kill.
            shutdown: Duration::from_secs(10),
        }
    }
}
