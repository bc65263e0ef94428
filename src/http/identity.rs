//! Whoever stands at the door, as far as that is known.
//!
//! Connections are free, so what all share is divided among visitors, not among connections
//! ([`accounts`](quorate_transport::client_quota)).
//!
//! *Caveats.* Programs behind one address, or one proxy, are one visitor.

use std::fmt;
use std::net::IpAddr;

use quorate_pki::Role;

/// Whose connection it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientIdentity {
    /// The name in a certificate, wherever it comes from.
    Certificate(Role),
    /// An address, where nobody is asked for a certificate.
    Address(IpAddr),
    /// A user of this machine, at the unix socket.
    UnixUser(u32),
}

impl ClientIdentity {
    /// By address. One of IPv6 stands for its network: every machine has 2^64 of them.
    pub(crate) fn from_ip(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) if !address.is_loopback() => {
                let [a, b, c, d, ..] = address.segments();
                [a, b, c, d, 0, 0, 0, 0].into()
            }
            other => other,
        })
    }

    /// Whether it is on this machine, where no line is slow.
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
    fn machine_is_one_visitor_however_many_addresses_it_has() {
        let at = |address: &str| ClientIdentity::from_ip(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert!(at("::1").is_local() && at("127.0.0.2").is_local() && !at("10.0.0.1").is_local());
    }
}
