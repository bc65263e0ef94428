//! The error type for loading credentials.

use std::path::PathBuf;

use quorate_protocol::types::ClusterId;

use crate::identity::{IdentityError, Role};
use crate::pem::PemError;
use crate::time::CertTime;

/// An error from loading TLS credentials. After a failed reload, the process keeps its previous credentials.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum CredentialsError {
    /// A PEM file is missing, unreadable, empty, corrupt or accessible to other users.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// The private key does not match the certificate.
    #[error(
        "the key {} does not belong to the certificate {}; use the pair that was issued together",
        key.display(), certificate.display()
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    /// The private key has an unsupported type or format.
    #[error("the key {} cannot be used: {reason}; issue one with `quorate cert`", path.display())]
    Key { path: PathBuf, reason: String },
    /// The leaf certificate has no valid SPIFFE identity.
    #[error("{} has no SPIFFE identity: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    /// A root certificate is not the CA of a Quorate cluster.
    #[error("{} is not a Quorate authority: {source}", path.display())]
    Authority { path: PathBuf, source: IdentityError },
    /// The CA bundle covers two clusters, which would let the nodes of one cluster into the other.
    #[error("{} has authorities of two clusters, {first} and {second}; keep those of one", path.display())]
    MixedClusters { path: PathBuf, first: ClusterId, second: ClusterId },
    /// The certificate and the CA belong to different clusters.
    #[error(
        "{} is of trust domain {found}, but the authority {} is of {expected}; use the files of one cluster",
        path.display(), ca.display()
    )]
    TrustDomain { path: PathBuf, ca: PathBuf, found: ClusterId, expected: ClusterId },
    /// The certificate has expired.
    #[error(
        "{} expired at {not_after}, now is {now}; move it and its key away and issue new ones with `quorate cert` (a \
         node's with the same --id)",
        path.display()
    )]
    Expired { path: PathBuf, not_after: CertTime, now: CertTime },
    /// The certificate is not valid yet, or the local clock is wrong.
    #[error("{} is not valid before {not_before}, now is {now}; check this machine's clock", path.display())]
    NotYetValid { path: PathBuf, not_before: CertTime, now: CertTime },
    /// The revocation list comes from an untrusted CA, so it would silently revoke nothing.
    #[error(
        "the revocation list {} is not of an authority in {}; make it with `quorate cert revoke` of that authority",
        path.display(), ca.display()
    )]
    UntrustedCrl { path: PathBuf, ca: PathBuf },
    /// The revocation list cannot be parsed.
    #[error("the revocation list {} is damaged: {reason}; make it again with `quorate cert revoke`", path.display())]
    InvalidCrl { path: PathBuf, reason: String },
    /// The certificate has the right cluster ID but fails verification, for example because a different CA signed it or
    /// its key usages do not fit its role.
    #[error(
        "{} is not signed by the authority {} for the role {role}: {reason}; issue it again with that authority",
        path.display(), ca.display()
    )]
    NotSigned { path: PathBuf, ca: PathBuf, role: Role, reason: String },
}
