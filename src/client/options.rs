//! Connection options and request defaults.

use std::time::Duration;

use quorate_model::item_store::QuorumOptions;
use quorate_pki::Credentials;
use quorate_protocol::types::{HostPort, Strictness};

/// Default timeout for one request, including retries.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Default timeout for the initial connection to the cluster.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Options for [`Client::connect`](crate::Client::connect).
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// Control addresses of seed nodes. One reachable node is enough to discover the others.
    pub nodes: Vec<HostPort>,
    /// The client's certificate, private key and trusted CAs.
    pub credentials: Credentials,
    /// Connection and request timeouts.
    pub timeouts: Timeouts,
    /// Default quorum settings for requests.
    pub quorums: Quorums,
    /// Whether gets, range reads and scans yield to the requests of other clients, as those of an export do. A busy
    /// node then delays each by up to a second, and at most by a quarter of its timeout. Defaults to `false`.
    pub background_reads: bool,
}

impl ClientOptions {
    /// Creates options with the default timeouts and the cluster's default quorums.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item: Into<HostPort>>, credentials: Credentials) -> Self {
        let nodes = nodes.into_iter().map(Into::into).collect();
        Self { nodes, credentials, timeouts: Timeouts::default(), quorums: Quorums::default(), background_reads: false }
    }
}

/// The connection and request timeouts of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for one request, including retries. Defaults to [`REQUEST_TIMEOUT`]. Nodes cap each attempt at one
    /// minute.
    pub request: Duration,
    /// Timeout for the initial connection to the cluster and for each administrative connection. Defaults to
    /// [`CONNECT_TIMEOUT`].
    pub connect: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { request: REQUEST_TIMEOUT, connect: CONNECT_TIMEOUT }
    }
}

/// A client's default quorum settings, which individual requests can override.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorums {
    /// The number of replicas that must respond to a read (R), or `None` for the cluster default.
    pub read: Option<u8>,
    /// The number of replicas that must acknowledge a write (W), or `None` for the cluster default.
    pub write: Option<u8>,
    /// Whether fallback nodes count toward quorums. Defaults to [`Strictness::Sloppy`].
    pub strictness: Strictness,
}

impl Quorums {
    /// Returns the form that requests use, in which zero selects the cluster's default.
    pub(crate) fn options(self) -> QuorumOptions {
        QuorumOptions { r: self.read.unwrap_or(0), w: self.write.unwrap_or(0), strictness: self.strictness }
    }
}

impl Default for Quorums {
    fn default() -> Self {
        Self { read: None, write: None, strictness: Strictness::Sloppy }
    }
}
