//! Identifies HTTP clients for the purpose of quotas.
//!
//! A client can open many connections, so shared resources are divided among client identities rather than among
//! connections (see [`quorate_transport::client_quota`]).
//!
//! Programs behind the same address or proxy share one identity.

use std::fmt;
use std::net::IpAddr;

use quorate_pki::Role;

/// The identity of the client behind an HTTP connection, to which quotas apply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientIdentity {
    /// The name in the client certificate, regardless of the source address.
    Certificate(Role),
    /// The source IP address, on a listener that does not require certificates.
    Address(IpAddr),
    /// The user ID of a process that connected to the Unix socket.
    UnixUser(u32),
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

    /// Returns whether the client is known to be on this machine, and thus not behind a slow network.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Certificate(_) => false,
            Self::Address(address) => address.is_loopback(),
            Self::UnixUser(_) => true,
        }
    }
}

impl fmt::Display for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(role) => role.fmt(f),
            Self::Address(address) => address.fmt(f),
            Self::UnixUser(user) => write!(f, "user {user}"),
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
        assert!(at("::1").is_local() && at("127.0.0.2").is_local() && !at("10.0.0.1").is_local());
    }
}
