//! Startup configuration of the HTTP listeners: addresses and client timeouts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::HttpConfig;
use quorate_pki::{Credentials, Role, TlsError};
use tokio::sync::watch;

use crate::limits::{CONNECTIONS_MAX, LISTENERS_MAX};

/// A channel with the current TLS configuration. Sending a new one renews the certificate for later connections.
pub type TlsSource = watch::Receiver<Arc<rustls::ServerConfig>>;

/// Builds the HTTP API's TLS configuration from a node's credentials. It offers HTTP/1.1 and verifies the client
/// certificate, if there is one.
///
/// # Errors
/// Returns [`TlsError::Role`] if the credentials do not belong to a node.
pub fn tls_config(credentials: &Credentials) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    quorate_pki::tls::optional_client_auth_server_config(credentials).map(Arc::new)
}

/// The startup configuration of a node's HTTP and S3 listeners.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// The TCP address that serves health, status and metrics. It also serves data to clients on loopback.
    pub listen: SocketAddr,
    /// The names accepted in the `Host` header in addition to the loopback names, in lower case and without a port.
    pub hosts: Vec<String>,
    /// The principal of the requests on [`Self::listen`] that have no bearer token. Only `quorate dev` has one.
    pub default_principal: Option<Role>,
    /// The address and TLS configuration of the TLS listener, if it is enabled.
    pub tls: Option<(SocketAddr, TlsSource)>,
    /// The path of the Unix socket, if it is enabled.
    pub socket: Option<PathBuf>,
    /// The timeout of a request that does not specify `timeout_ms`.
    pub request_timeout: Duration,
    /// The timeouts for slow or idle clients.
    pub timeouts: HttpTimeouts,
    /// The address of the S3 API, if it is enabled, and its TLS configuration (`None` for plain HTTP).
    pub s3: Option<(SocketAddr, Option<TlsSource>)>,
    /// The maximum number of open connections across all listeners; each uses a file descriptor. A single listener is
    /// also limited to [`CONNECTIONS_MAX`].
    pub connections_max: usize,
}

impl ListenerConfig {
    /// Builds the listener configuration from the `[http]` section of a `quorate server` configuration.
    #[must_use]
    pub fn from_config(http: &HttpConfig, request_timeout: Duration, tls: &TlsSource) -> Self {
        Self {
            listen: http.listen,
            hosts: http.hosts.clone(),
            default_principal: None,
            tls: http.data.listen.map(|listen| (listen, tls.clone())),
            socket: http.data.socket.clone(),
            request_timeout,
            timeouts: HttpTimeouts::default(),
            s3: None,
            connections_max: LISTENERS_MAX * CONNECTIONS_MAX,
        }
    }
}

/// The time limits for each phase of an HTTP connection. A client that exceeds one is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpTimeouts {
    /// The time from the start of a connection to the end of its first request's headers. A preceding TLS handshake has
    /// a separate limit of the same length.
    pub first_request: Duration,
    /// The time from when the server starts waiting for a request to the end of its headers. Also the idle timeout.
    pub header: Duration,
    /// The time that a request body may take in addition to its transfer time at the minimum accepted rate.
    pub body: Duration,
    /// The longest time that a client may go without reading any of a pending response.
    pub write_stall: Duration,
    /// The time that requests in progress have to finish after shutdown begins.
    pub shutdown: Duration,
}

impl Default for HttpTimeouts {
    fn default() -> Self {
        Self {
            // A client connects in order to send a request, which takes a second or two even across the world.
            first_request: Duration::from_secs(10),
            // Clients that idle for longer reconnect. This also bounds how long a Slowloris attack holds a permit.
            header: Duration::from_secs(30),
            // A slower connection is broken or abandoned. With this value, 1 MiB may take 26 s in total.
            body: Duration::from_secs(10),
            // A reader reopens its TCP window in steps of about 100 KiB, so this allows for 3 KB/s.
            write_stall: Duration::from_secs(60),
            // Less than the 15 s that most supervisors wait before they kill a process.
            shutdown: Duration::from_secs(10),
        }
    }
}
