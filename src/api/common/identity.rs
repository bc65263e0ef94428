//! Identifies HTTP clients for the purpose of quotas.
//!
//! A client can open many connections, so shared resources are divided among client identities rather than among
//! connections (see [`quorate_transport::client_quota`]).
//!
//! An authenticated request counts toward its principal. Until then, a connection without a certificate counts toward
//! its address or Unix user.

use std::fmt;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_pki::Role;
use quorate_protocol::wire::Failure;

use crate::listener::activity::ConnectionActivity;

/// The retry delay that the client of a refused connection is given.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The remote end of a connection.
#[derive(Debug, Clone)]
pub struct HttpPeer {
    pub(crate) identity: ClientIdentity,
    pub(crate) address: Option<IpAddr>,
    pub(crate) activity: Arc<ConnectionActivity>,
    pub(crate) draining: Arc<AtomicBool>,
}

impl HttpPeer {
    /// Returns the principal of the connection's certificate, or else its address or Unix user.
    #[must_use]
    pub const fn identity(&self) -> &ClientIdentity {
        &self.identity
    }

    /// Returns the whole source address of the connection, or `None` on a Unix socket.
    #[must_use]
    pub const fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Records that the current request has the credentials of `principal`. That protects its connection from
    /// anonymous ones, and from principals with more connections.
    pub fn set_authenticated(&self, principal: &Role) {
        self.activity.set_authenticated(principal);
        crate::request_record::update(|record| record.client = ClientIdentity::Principal(principal.clone()));
    }

    /// Checks that the `client` of an authenticated request for data, usually its principal, may keep this connection.
    ///
    /// # Errors
    /// Fails with `Overloaded` if the connection is new, and its client keeps the listener full. The response then
    /// closes the connection.
    pub fn admit_connection(&self, client: impl Hash) -> Result<(), Failure> {
        if self.activity.admit(client) {
            return Ok(());
        }
        let text = "node overloaded: nearly all connections that http.connections_max allows are in use, so the \
            request was not started; retry with backoff, or open fewer connections";
        Err(Failure::overloaded(text, RETRY_AFTER))
    }

    /// Returns whether an endless response has to end, because the node is draining or shutting down, or because the
    /// client certificate has expired or may no longer be trusted.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.draining.load(Ordering::Relaxed) || self.activity.is_shutting_down()
    }
}

#[cfg(feature = "test-util")]
impl HttpPeer {
    /// Creates the peer of a TCP connection that does not exist, so that a test can call a router directly.
    #[must_use]
    pub fn from_ip(address: IpAddr) -> Self {
        let identity = ClientIdentity::from_ip(address);
        Self { identity, address: Some(address), activity: Arc::default(), draining: Arc::default() }
    }

    /// Returns whether [`Self::set_authenticated`] was called for the current request.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.activity.is_authenticated()
    }
}

/// The identity of the client behind an HTTP connection or request, to which quotas apply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientIdentity {
    /// The principal of a certificate, bearer token or access key, regardless of the source address. Tokens and keys
    /// have the role of the client certificate with the same name.
    Principal(Role),
    /// The source IP address of a connection without a certificate.
    Address(IpAddr),
    /// The user ID of a process that connected to the Unix socket.
    UnixUser(u32),
    /// All public requests without credentials. They share one quota, because an attacker can have many addresses
    /// and the users behind a proxy have only one.
    Anonymous,
}

impl ClientIdentity {
    /// Returns the identity for a source address. An IPv6 address is reduced to its /64 prefix, because a single
    /// machine can use 2^64 addresses.
    pub(crate) fn from_ip(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) if !address.is_loopback() => {
                let [a, b, c, d, ..] = address.segments();
                [a, b, c, d, 0, 0, 0, 0].into()
            }
            other => other,
        })
    }
}

impl fmt::Display for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Principal(role) => role.fmt(f),
            Self::Address(address) => address.fmt(f),
            Self::UnixUser(user) => write!(f, "user {user}"),
            Self::Anonymous => f.write_str("anonymous clients"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_one_machine_share_an_identity() {
        let at = |address: &str| ClientIdentity::from_ip(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
    }
}
