//! The credentials, UDP sockets and `Hello` frame shared by all connections of a client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_pki::tls::quic_client_config;
use quorate_pki::{Credentials, ExpectedNode, ReloadableCredentials, Role, TlsError};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::wire::Hello;
use quorate_transport::{
    BindError, CloseCode, ConnectionPurpose, Session, SessionOptions, TransportStats, connect, resolve, try_each,
};
use tokio::runtime::Handle;

use crate::error::ClientError;
use crate::latency::SharedLatency;

/// Maximum time to wait for close notifications to be delivered. A node that misses one times the connection out.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

/// The credentials and UDP sockets with which a client opens all its connections.
pub(crate) struct Dialer {
    pub(crate) credentials: ReloadableCredentials,
    /// The runtime that drives the sockets and connections, regardless of the calling thread.
    runtime: Handle,
    endpoints: Mutex<Endpoints>,
    pub(crate) stats: Arc<TransportStats>,
    pub(crate) latency: Arc<SharedLatency>,
    /// The value of `ClientOptions::background_reads`.
    pub(crate) background_reads: bool,
}

/// The local QUIC endpoints from which a client connects to nodes: one for IPv4 and one for IPv6, each bound on first
/// use.
#[derive(Default)]
struct Endpoints {
    v4: Option<quinn::Endpoint>,
    v6: Option<quinn::Endpoint>,
    closed: bool,
}

impl Dialer {
    /// Creates the dialer through which a client opens its QUIC connections. Must be called on a tokio runtime.
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self {
            credentials: ReloadableCredentials::new(credentials),
            runtime: Handle::current(),
            endpoints: Mutex::default(),
            stats: Arc::default(),
            latency: Arc::default(),
            background_reads: false,
        }
    }

    pub(crate) fn role(&self) -> Role {
        self.credentials.current().identity().role.clone()
    }

    pub(crate) const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the local endpoint from which to connect to `address`.
    pub(crate) fn endpoint(&self, address: &HostPort) -> Result<quinn::Endpoint, BindError> {
        match address.ip() {
            Some(ip) => self.endpoint_of_family(ip),
            // A name can resolve to either family. The IPv6 socket serves both, unless the kernel lacks IPv6.
            None => self
                .endpoint_of_family(Ipv6Addr::UNSPECIFIED.into())
                .or_else(|_| self.endpoint_of_family(Ipv4Addr::UNSPECIFIED.into())),
        }
    }

    /// Returns the local endpoint for the address family of `ip`, binding it if necessary.
    fn endpoint_of_family(&self, ip: IpAddr) -> Result<quinn::Endpoint, BindError> {
        let mut endpoints = self.endpoints.lock();
        let (slot, any): (_, IpAddr) = match ip {
            IpAddr::V4(_) => (&mut endpoints.v4, Ipv4Addr::UNSPECIFIED.into()),
            IpAddr::V6(_) => (&mut endpoints.v6, Ipv6Addr::UNSPECIFIED.into()),
        };
        if let Some(endpoint) = slot {
            return Ok(endpoint.clone());
        }
        let _entered = self.runtime.enter();
        Ok(slot.insert(quorate_transport::bind((any, 0).into(), None, None)?).clone())
    }

    pub(crate) fn config(
        &self,
        expected: ExpectedNode,
        purpose: ConnectionPurpose,
    ) -> Result<quinn::ClientConfig, TlsError> {
        let crypto = quic_client_config(&self.credentials.current(), expected)?;
        Ok(quorate_transport::client_config(crypto, purpose))
    }

    /// Returns the handshake message with which the client introduces itself to a node.
    pub(crate) fn hello(&self) -> Hello {
        Hello::of_client(self.credentials.current().cluster())
    }

    /// Opens an authenticated QUIC connection to the administrative port at `address`, accepting any node of the
    /// cluster unless one is `expected`.
    pub(crate) async fn dial(
        &self,
        address: &HostPort,
        expected: Option<NodeId>,
        deadline: Duration,
    ) -> Result<Session, ClientError> {
        let endpoint = self.endpoint(address)?;
        let config = self.config(ExpectedNode::AnyNode, ConnectionPurpose::Control)?;
        let options = SessionOptions { purpose: ConnectionPurpose::Control, handshake_timeout: deadline };
        let hello = self.hello();
        let failed = |source| ClientError::Session { address: address.clone(), source };
        let resolved = resolve(address, deadline).await.map_err(failed)?;
        try_each(resolved, |at| connect(&endpoint, config.clone(), at, expected, &hello, options)).await.map_err(failed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.endpoints.lock().closed
    }

    /// Closes all connections and briefly waits for the nodes to be notified.
    pub(crate) async fn close(&self) {
        let closed = Endpoints { closed: true, ..Endpoints::default() };
        let endpoints = std::mem::replace(&mut *self.endpoints.lock(), closed);
        let open = [endpoints.v4, endpoints.v6].into_iter().flatten();
        for endpoint in open {
            endpoint.close(CloseCode::Done.as_var_int(), b"");
            // A timeout only means that a node did not acknowledge the close, which is harmless.
            tokio::time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.unwrap_or_default();
        }
    }
}
