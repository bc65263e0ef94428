//! Peer identities. An identity is the single SPIFFE URI in a certificate.
//!
//! ```text
//! spiffe://0f3c..32 hex digits../node/12ab..32 hex digits..
//!          trust domain: cluster      role  name
//! ```
//!
//! Only the canonical spelling is accepted, so a parsed identity prints exactly as it was written. Each peer therefore
//! has one spelling that can be searched for in logs.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use quorate_protocol::types::{ClusterId, NodeId, excerpt, plural};
use rustls_pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

/// Maximum length of a client or admin name in bytes. This is the limit for a common name (RFC 5280, ub-common-name).
pub const NAME_BYTES_MAX: usize = 64;

const SCHEME: &str = "spiffe://";

/// The role in a certificate (node, client or admin), with the holder's ID or name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A server of the cluster. Only this role may send node-to-node requests.
    Node(NodeId),
    /// An application, which may use the tables and buckets that were granted to its name.
    Client(Arc<str>),
    /// An administrator, who may change the cluster's members and partition placement and needs no grants.
    Admin(Arc<str>),
}

impl Role {
    /// Creates the certificate role of an application.
    ///
    /// # Errors
    /// Returns [`IdentityError::Name`] if the name is invalid.
    pub fn client(name: &str) -> Result<Self, IdentityError> {
        check_name(name).map(|()| Self::Client(name.into()))
    }

    /// Creates the certificate role of a cluster administrator.
    ///
    /// # Errors
    /// Returns [`IdentityError::Name`] if the name is invalid.
    pub fn admin(name: &str) -> Result<Self, IdentityError> {
        check_name(name).map(|()| Self::Admin(name.into()))
    }

    /// Returns the kind of role: `node`, `client` or `admin`.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Node(_) => "node",
            Self::Client(_) => "client",
            Self::Admin(_) => "admin",
        }
    }
}

/// Formats the role as `node 12ab..`, `client app` or `admin ops`.
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Client(name) => write!(f, "client {name}"),
            Self::Admin(name) => write!(f, "admin {name}"),
        }
    }
}

/// The identity in a certificate: a cluster ID and a role. Displayed and parsed as a SPIFFE URI.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    /// The cluster ID, which is the SPIFFE trust domain.
    pub cluster: ClusterId,
    /// The holder's role and name in the cluster.
    pub role: Role,
}

/// An error from parsing a SPIFFE identity from a string or a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The data is not a valid X.509 certificate.
    #[error("invalid X.509 certificate: {0}")]
    Certificate(String),
    /// The certificate has no URI, usually because an unrelated CA issued it.
    #[error("the certificate has no URI in its subject alternative name; issue one with `quorate cert`")]
    NoUri,
    /// The certificate has several URIs, so its identity is ambiguous.
    #[error("the certificate has {0} URIs in its subject alternative name; it needs exactly one, spiffe://CLUSTER/..")]
    MultipleUris(usize),
    /// The URI's scheme is missing or is not `spiffe`.
    #[error("the identity {0:?} does not begin with spiffe://")]
    Scheme(String),
    /// The trust domain is not a cluster ID.
    #[error("the trust domain of {0:?} is not a cluster ID of 32 lower-case hexadecimal digits")]
    TrustDomain(String),
    /// The URI's path has an unknown role or an invalid node ID.
    #[error(
        "the identity {0:?} does not end in /node/ID (32 lower-case hexadecimal digits), /client/NAME or /admin/NAME"
    )]
    Path(String),
    /// A name has an invalid length or invalid characters.
    #[error("invalid name {0:?}; use 1 to {NAME_BYTES_MAX} characters from a-z 0-9 . _ - (but not just . or ..)")]
    Name(String),
    /// A CA certificate was expected, but the URI has a path like that of a leaf certificate.
    #[error(
        "the certificate's URI is {0:?}, but a CA must have spiffe://CLUSTER; use the ca.crt created by `quorate \
         cert ca`"
    )]
    NotAuthority(String),
}

impl Identity {
    /// Extracts the identity from a leaf certificate, without verifying its signature or validity period.
    ///
    /// # Errors
    /// Fails unless the certificate contains exactly one URI, which must be a valid identity.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        uri_of(certificate)?.parse()
    }
}

/// Extracts the cluster ID from a CA certificate.
///
/// # Errors
/// Fails unless the certificate contains exactly one URI, of the form `spiffe://<cluster>`.
pub fn cluster_of_authority(certificate: &CertificateDer<'_>) -> Result<ClusterId, IdentityError> {
    let uri = uri_of(certificate)?;
    let domain = uri.strip_prefix(SCHEME).ok_or_else(|| IdentityError::Scheme(excerpt(&uri)))?;
    if domain.contains('/') {
        return Err(IdentityError::NotAuthority(excerpt(&uri)));
    }
    parse_cluster(domain, &uri)
}

/// Returns the SPIFFE URI of a cluster's CA.
#[must_use]
pub fn authority_uri(cluster: ClusterId) -> String {
    format!("{SCHEME}{cluster}")
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/", self.cluster, self.role.kind())?;
        match &self.role {
            Role::Node(id) => write!(f, "{id}"),
            Role::Client(name) | Role::Admin(name) => f.write_str(name),
        }
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let rest = text.strip_prefix(SCHEME).ok_or_else(|| IdentityError::Scheme(excerpt(text)))?;
        let wrong_path = || IdentityError::Path(excerpt(text));
        let (domain, path) = rest.split_once('/').ok_or_else(wrong_path)?;
        let cluster = parse_cluster(domain, text)?;
        let (kind, name) = path.split_once('/').ok_or_else(wrong_path)?;
        let role = match kind {
            "node" if is_lower_case(name) => Role::Node(name.parse().map_err(|_| wrong_path())?),
            "client" => Role::client(name)?,
            "admin" => Role::admin(name)?,
            _ => return Err(wrong_path()),
        };
        Ok(Self { cluster, role })
    }
}

/// Validates a client or admin name, or the label of a node's certificate files.
///
/// # Errors
/// Returns [`IdentityError::Name`] if the name is invalid.
pub fn check_name(name: &str) -> Result<(), IdentityError> {
    let allowed = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let length = 1..=NAME_BYTES_MAX;
    // SPIFFE forbids relative path segments, and they would also be unsafe in file names.
    if !length.contains(&name.len()) || !name.bytes().all(allowed) || matches!(name, "." | "..") {
        return Err(IdentityError::Name(excerpt(name)));
    }
    Ok(())
}

fn parse_cluster(domain: &str, text: &str) -> Result<ClusterId, IdentityError> {
    let wrong = || IdentityError::TrustDomain(excerpt(text));
    if is_lower_case(domain) { domain.parse().map_err(|_| wrong()) } else { Err(wrong()) }
}

/// Returns whether `text` has no upper-case letters, as the canonical form of an ID requires.
fn is_lower_case(text: &str) -> bool {
    !text.bytes().any(|b| b.is_ascii_uppercase())
}

/// Returns the single URI in a certificate's subject alternative name.
pub(crate) fn uri_of(certificate: &CertificateDer<'_>) -> Result<String, IdentityError> {
    let parsed = parse_certificate(certificate)?;
    let names = parsed.subject_alternative_name().map_err(|e| IdentityError::Certificate(e.to_string()))?;
    let names = names.map_or_default(|extension| extension.value.general_names.as_slice());
    let mut uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    match (uris.next(), uris.count()) {
        (None, _) => Err(IdentityError::NoUri),
        (Some(uri), 0) => Ok(uri.to_owned()),
        (Some(_), more) => Err(IdentityError::MultipleUris(more + 1)),
    }
}

/// Parses a DER certificate, rejecting trailing bytes.
pub(crate) fn parse_certificate<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, IdentityError> {
    match x509_parser::parse_x509_certificate(certificate.as_ref()) {
        Ok(([], parsed)) => Ok(parsed),
        Ok((rest, _)) => Err(IdentityError::Certificate(format!(
            "unexpected data: {} after the end of the certificate",
            plural(rest.len(), "byte")
        ))),
        Err(e) => Err(IdentityError::Certificate(e.to_string())),
    }
}

#[cfg(test)]
mod tests;
