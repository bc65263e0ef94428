//! Network addresses in the form `HOST:PORT`.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use core::str::FromStr;

use serde::{Deserialize, Serialize};

/// Maximum length of a host name without its trailing dot (RFC 1035).
const NAME_BYTES_MAX: usize = 253;
/// Maximum length of one label of a host name (RFC 1035).
const LABEL_BYTES_MAX: usize = 63;

/// A network address to connect to: a host name or an IP address, and a port.
///
/// A name is stored unresolved, so that every connection attempt can look it up again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    host: Host,
    port: u16,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Host {
    V4(Ipv4Addr),
    V6(Ipv6Addr),
    Name(HostName),
}

/// A valid host name in lower case.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct HostName(Box<str>);

/// The reason that a text is not a valid [`HostPort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    /// The host or the port is missing or malformed.
    #[error("expected HOST:PORT, such as \"kv1.example.org:7400\", \"10.0.0.1:7400\" or \"[fd00::1]:7400\"")]
    Syntax,
    /// The port is 0.
    #[error("port 0 selects a different port on every start; use a fixed port, such as 7400")]
    PortZero,
    /// The IP address does not identify one host.
    #[error("peers cannot connect to a wildcard or multicast address; use an address that they can reach")]
    NotUnicast,
}

impl HostPort {
    /// Checks that a node which is listed at this address advertises it.
    pub fn check_advertised(&self, advertised: &Self) -> Result<(), String> {
        if self == advertised {
            return Ok(());
        }
        Err(format!(
            "the node is listed at {self}, but advertises {advertised}; use that address, or correct advertise or \
             listen in the node's configuration"
        ))
    }

    /// Returns the host name, or the IP address without brackets.
    #[must_use]
    pub fn host(&self) -> String {
        match &self.host {
            Host::V4(ip) => ip.to_string(),
            Host::V6(ip) => ip.to_string(),
            Host::Name(name) => name.0.to_string(),
        }
    }

    /// Returns the IP address, or `None` if the host is a name.
    #[must_use]
    pub const fn ip(&self) -> Option<IpAddr> {
        match self.host {
            Host::V4(ip) => Some(IpAddr::V4(ip)),
            Host::V6(ip) => Some(IpAddr::V6(ip)),
            Host::Name(_) => None,
        }
    }

    /// Returns the port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the address of another port on the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }
}

impl TryFrom<String> for HostName {
    type Error = HostPortError;

    fn try_from(name: String) -> Result<Self, HostPortError> {
        let is_label = |label: &str| {
            (1..=LABEL_BYTES_MAX).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        };
        let labels = name.strip_suffix('.').unwrap_or(&name);
        // The system resolver would read a mistyped IP address such as `10.0.1` as `10.0.0.1`.
        let is_numeric = labels.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        if labels.len() > NAME_BYTES_MAX || is_numeric || !labels.split('.').all(is_label) {
            return Err(HostPortError::Syntax);
        }
        Ok(Self(name.to_ascii_lowercase().into()))
    }
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        let address = match text.parse::<SocketAddr>() {
            // A scope ID has no meaning on another machine.
            Ok(SocketAddr::V6(address)) if address.scope_id() != 0 => return Err(HostPortError::Syntax),
            Ok(address) => Self::from(address),
            Err(_) => {
                let (name, port) = text.split_once(':').ok_or(HostPortError::Syntax)?;
                let port = port.parse().map_err(|_| HostPortError::Syntax)?;
                Self { host: Host::Name(name.to_owned().try_into()?), port }
            }
        };
        if address.port == 0 {
            return Err(HostPortError::PortZero);
        }
        if address.ip().is_some_and(|ip| ip.is_unspecified() || ip.is_multicast()) {
            return Err(HostPortError::NotUnicast);
        }
        Ok(address)
    }
}

impl<I: Into<IpAddr>> From<(I, u16)> for HostPort {
    fn from((ip, port): (I, u16)) -> Self {
        let host = match ip.into().to_canonical() {
            IpAddr::V4(ip) => Host::V4(ip),
            IpAddr::V6(ip) => Host::V6(ip),
        };
        Self { host, port }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        (address.ip(), address.port()).into()
    }
}

impl From<&Self> for HostPort {
    fn from(address: &Self) -> Self {
        address.clone()
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Host::V6(ip) => write!(f, "[{ip}]:{}", self.port),
            Host::V4(_) | Host::Name(_) => write!(f, "{}:{}", self.host(), self.port),
        }
    }
}

impl fmt::Debug for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ip_addresses_round_trip() {
        for text in ["kv1:1", "Quorate-0.my_net.local.:65535", "10.0.0.1:7400", "[fd00::1]:7400"] {
            let address: HostPort = text.parse().unwrap();
            assert_eq!(address.to_string(), text.to_lowercase());
            assert_eq!(postcard::from_bytes(&postcard::to_vec(&address).unwrap()), Ok(address));
        }
    }

    #[test]
    fn malformed_addresses_are_rejected_in_text_and_on_the_wire() {
        let label = format!("{}:1", "a".repeat(64));
        let name = format!("{}b:1", "a.".repeat(127));
        let malformed = ["kv1", "kv1:", ":1", "kv1:65536", "a..b:1", "10.0.1:1", "::1:1", "udp://a:1", "[fe80::1%2]:1"];
        for text in malformed.into_iter().chain([&*label, &*name]) {
            assert_eq!(text.parse::<HostPort>(), Err(HostPortError::Syntax), "{text}");
        }
        assert_eq!("kv1:0".parse::<HostPort>(), Err(HostPortError::PortZero));
        assert_eq!("[::]:1".parse::<HostPort>(), Err(HostPortError::NotUnicast));
        assert!(postcard::from_bytes::<HostPort>(&[2, 1, b'a', 1]).is_ok());
        assert!(postcard::from_bytes::<HostPort>(&[2, 1, b'\n', 1]).is_err());
    }
}
