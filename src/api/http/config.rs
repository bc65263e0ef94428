//! Configures and binds the listeners of the HTTP API.
//!
//! ```text
//!   listener            credentials                      status and metrics
//!   http.listen         token, only over loopback        need no credentials
//!   http.data.listen    token or client certificate      need credentials
//!   http.data.socket    token                            need credentials
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::server::HttpConfig;
use quorate_frontend::{
    Backend, BindError, BodyBudget, BoundSocket, BufferKind, HttpTimeouts, RequestQueue, RetryPolicy, Service,
    ShardClient, TlsSource,
};
use quorate_pki::{Credentials, Role, TlsError};
use quorate_protocol::types::TableOwner;

use crate::access::ListenerKind;
use crate::console::ConsoleState;
use crate::origin::OriginCheck;
use crate::routes::watch::WatchLimits;
use crate::state::{AppState, Monitor};

/// Builds the HTTP API's TLS configuration from a node's credentials. It offers HTTP/1.1 and verifies the client
/// certificate, if there is one.
///
/// # Errors
/// Returns [`TlsError::Role`] if the credentials do not belong to a node.
pub fn tls_config(credentials: &Credentials) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    quorate_pki::tls::optional_client_auth_server_config(credentials).map(Arc::new)
}

/// The startup configuration of the HTTP API's listeners.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// The TCP address that serves health, status and metrics. It also serves data to clients on loopback.
    pub listen: SocketAddr,
    /// Whether the metrics on [`Self::listen`] name all tables and buckets, even without credentials.
    pub expose: bool,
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
}

impl ListenerConfig {
    /// Builds the listener configuration from the `[http]` section of a `quorate server` configuration.
    #[must_use]
    pub fn from_config(http: &HttpConfig, request_timeout: Duration, tls: &TlsSource) -> Self {
        Self {
            listen: http.listen,
            expose: http.expose,
            hosts: http.hosts.clone(),
            default_principal: None,
            tls: http.data.listen.map(|listen| (listen, tls.clone())),
            socket: http.data.socket.clone(),
            request_timeout,
            timeouts: HttpTimeouts::default(),
        }
    }

    /// Binds the configured sockets, starting with `http.listen`. Needs no runtime and spawns no tasks.
    ///
    /// # Errors
    /// Fails if an address or the socket path cannot be used.
    pub fn bind(&self, backend: Arc<dyn Backend>, monitor: Arc<dyn Monitor>) -> Result<Vec<Service>, BindError> {
        let header_memory = backend.memory_budget(BufferKind::HttpHeaders);
        let body_budget = BodyBudget::new(backend.memory_budget(BufferKind::HttpBodies), self.timeouts.body);
        let reply_memory = backend.memory_budget(BufferKind::HttpResponses);
        let watches = Arc::new(WatchLimits::new(&*backend));
        let register_queue = Arc::new(RequestQueue::new(backend.clone()));
        let service = move |socket, scheme, kind| {
            let state = AppState {
                backend: backend.clone(),
                monitor: monitor.clone(),
                shards: ShardClient::new(backend.clone(), RetryPolicy::FailFast, TableOwner::Application),
                register_queue: register_queue.clone(),
                origin: OriginCheck::new(&self.hosts, scheme, &kind),
                kind,
                request_timeout: self.request_timeout,
                body_budget: body_budget.clone(),
                reply_memory: reply_memory.clone(),
                watches: watches.clone(),
                console: ConsoleState::default(),
            };
            Service { socket, router: Arc::new(state), header_memory: header_memory.clone() }
        };
        let plain = ListenerKind::Plain { default_principal: self.default_principal.clone(), is_exposed: self.expose };
        let mut services = vec![service(BoundSocket::tcp(self.listen, None, "[http] listen")?, "http", plain)];
        if let Some((listen, tls)) = &self.tls {
            let socket = BoundSocket::tcp(*listen, Some(tls.clone()), "[http.data] listen")?;
            services.push(service(socket, "https", ListenerKind::Data));
        }
        if let Some(path) = &self.socket {
            services.push(service(BoundSocket::unix(path, "http.data.socket")?, "http", ListenerKind::Data));
        }
        Ok(services)
    }
}
