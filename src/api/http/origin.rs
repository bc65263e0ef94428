//! Host and origin checks. They use only the headers of a request and run before any of its body is read.
//!
//! Listening on loopback does not protect against three attacks, so each has its own defense:
//!
//! | Attack | Defense |
//! |---|---|
//! | A web page rebinds its host name to 127.0.0.1 (DNS rebinding) | `Host` must be a known name or an IP address |
//! | A web page sends a form, image or script request | A cross-site `Origin` or `Sec-Fetch-Site` is rejected |
//! | It uses an address to which browsers send neither header | Browsers need credentials at such addresses |
//! | Another user of the machine connects | Data requires credentials ([`crate::access`]) |
//!
//! Programs such as curl send neither `Origin` nor `Sec-Fetch-Site` and pass that check. CORS is never granted: OPTIONS
//! is rejected like any other unsupported method.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::Version;
use axum::http::header::{HOST, ORIGIN, REFERER, USER_AGENT};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use quorate_protocol::types::excerpt;
use quorate_protocol::wire::FailureCode;

use crate::access::ListenerKind;
use crate::error::{ApiError, bad_input};
use crate::parameters::single_header;

/// The header in which browsers report whether a page of another site caused the request.
const SEC_FETCH_SITE: &str = "sec-fetch-site";

/// Decides whether an HTTP listener accepts a request, based on its host name and its origin.
#[derive(Debug, Clone)]
pub(crate) struct OriginCheck {
    hosts: Vec<String>,
    scheme: &'static str,
    /// Whether the listener serves data to requests without credentials, as that of `quorate dev` does.
    is_open: bool,
}

impl OriginCheck {
    /// Creates a check that accepts `hosts`, `localhost` and IP addresses in the `Host` header.
    pub(crate) fn new(hosts: &[String], scheme: &'static str, kind: &ListenerKind) -> Self {
        let is_open = matches!(kind, ListenerKind::Plain { default_principal: Some(_), .. });
        Self { hosts: [&["localhost".to_owned()], hosts].concat(), scheme, is_open }
    }

    pub(crate) fn is_https(&self) -> bool {
        self.scheme == "https"
    }

    /// Validates the `Host`, `Origin` and `Sec-Fetch-Site` headers of a request.
    pub(crate) fn check(&self, request: &Parts) -> Result<(), ApiError> {
        let host = single_header(&request.headers, HOST.as_str())?;
        if host.is_none() && request.version > Version::HTTP_10 {
            return Err(bad_input("missing Host header; HTTP/1.1 requires one, such as Host: localhost"));
        }
        for authority in [host, request.uri.authority().map(Authority::as_str)].into_iter().flatten() {
            self.check_host(authority)?;
        }
        if let Some(origin) = single_header(&request.headers, ORIGIN.as_str())?
            && !self.is_same_origin(origin, host)
        {
            let text = format!(
                "cross-origin request from {:?} is not allowed; call the API from a program, without an Origin header",
                excerpt(origin)
            );
            return Err(not_allowed(text));
        }
        match single_header(&request.headers, SEC_FETCH_SITE)? {
            None if self.is_open && is_from_browser(request) && !host.is_some_and(gets_fetch_metadata) => {
                Err(not_allowed(
                    "browser requests to this address are not allowed, because they do not reveal the page that \
                     caused them; open the URL with localhost or 127.0.0.1, through a tunnel if the node is remote",
                ))
            }
            None | Some("same-origin" | "none") => Ok(()),
            Some(_) => Err(not_allowed(
                "browser requests from a page of another site or port (Sec-Fetch-Site) are not allowed; open the \
                 URL directly, or call the API from a program",
            )),
        }
    }

    fn check_host(&self, authority: &str) -> Result<(), ApiError> {
        let Some(name) = host_name(authority) else {
            return Err(bad_input(format!("invalid Host header {:?}; send NAME or NAME:PORT", excerpt(authority))));
        };
        if is_ip_literal(name) || self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        let text = format!(
            "the Host {:?} is not a name of this node; use an IP address or one of {}, or add it to http.hosts in \
             the node's configuration",
            excerpt(name.to_ascii_lowercase()),
            self.hosts.join(", ")
        );
        Err(not_allowed(text))
    }

    /// Returns whether `origin` matches this listener's scheme and the request's `Host` header.
    fn is_same_origin(&self, origin: &str, host: Option<&str>) -> bool {
        let own = origin.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case(self.scheme));
        matches!((own, host), (Some((_, origin)), Some(host)) if origin.eq_ignore_ascii_case(host))
    }
}

/// Returns whether a browser may have sent `request`. A page can change `User-Agent` only in requests with `Origin`.
fn is_from_browser(request: &Parts) -> bool {
    let mut agents = request.headers.get_all(USER_AGENT).iter();
    agents.any(|agent| agent.as_bytes().starts_with(b"Mozilla/")) || request.headers.contains_key(REFERER)
}

/// Returns whether browsers send `Sec-Fetch-Site` to this host over plain HTTP. They do so only for the hosts that the
/// Secure Contexts standard calls potentially trustworthy, which exclude `0.0.0.0` and IPv4-mapped addresses.
fn gets_fetch_metadata(authority: &str) -> bool {
    host_name(authority).is_some_and(|name| {
        name.eq_ignore_ascii_case("localhost")
            || name == "[::1]"
            || name.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
    })
}

/// Returns whether a host is an IP address. DNS rebinding needs a name, so every address is safe. A node behind NAT or
/// on a wildcard address could not list its own addresses anyway.
fn is_ip_literal(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<Ipv4Addr>().is_ok(),
    }
}

/// Returns the host part of `host` or `host:port`, or `None` if the text is malformed.
fn host_name(authority: &str) -> Option<&str> {
    let end = match authority.strip_prefix('[') {
        Some(rest) => rest.find(']')? + 2,
        None => authority.find(':').unwrap_or(authority.len()),
    };
    let (name, port) = authority.split_at_checked(end)?;
    let digits = |port: &str| port.len() <= 5 && port.bytes().all(|b| b.is_ascii_digit());
    let valid = port.is_empty() || port.strip_prefix(':').is_some_and(digits);
    (valid && !name.is_empty()).then_some(name)
}

fn not_allowed(message: impl Into<String>) -> ApiError {
    ApiError::failed(FailureCode::NotAllowed, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_strips_port_and_rejects_malformed_input() {
        for (authority, name) in [
            ("localhost", Some("localhost")),
            ("localhost:7480", Some("localhost")),
            ("[::1]:7480", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("a:b", None),
            ("a:123456", None),
            ("[::1", None),
            ("[::1]x", None),
            ("user@localhost", Some("user@localhost")),
            (":80", None),
            ("", None),
        ] {
            assert_eq!(host_name(authority), name, "{authority}");
        }
    }
}
