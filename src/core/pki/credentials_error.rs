//! The error type for loading credentials.

use std::path::PathBuf;

use quorate_protocol::types::ClusterId;

use crate::identity::{IdentityError, Role};
use crate::pem::PemError;
use crate::time::CertTime;

/// An error from loading TLS credentials. After a failed reload, the process keeps its previous credentials.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum CredentialsError {
    /// A PEM file is missing, unreadable, empty, corrupt or accessible to other users.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// The private key does not match the certificate.
    #[error(
        "the key {} does not match the certificate {}; use the pair that was issued together",
        key.display(), certificate.display()
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    /// The private key has an unsupported type or format.
    #[error("cannot use the key {}: {reason}; issue a new one with `quorate cert`", path.display())]
    Key { path: PathBuf, reason: String },
    /// The leaf certificate has no valid SPIFFE identity.
    #[error("{} has no SPIFFE identity: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    /// A root certificate is not the CA of a Quorate cluster.
    #[error("{} is not a Quorate CA certificate: {source}", path.display())]
    Authority { path: PathBuf, source: IdentityError },
    /// The CA bundle covers two clusters, which would let the nodes of one cluster into the other.
    #[error("{} contains the CAs of two clusters, {first} and {second}; keep only one cluster's", path.display())]
    MixedClusters { path: PathBuf, first: ClusterId, second: ClusterId },
    /// The certificate and the CA belong to different clusters.
    #[error(
        "the certificate {} belongs to cluster {found}, but the CA {} belongs to cluster {expected}; use the files \
         of one cluster",
        path.display(), ca.display()
    )]
    TrustDomain { path: PathBuf, ca: PathBuf, found: ClusterId, expected: ClusterId },
    /// The certificate has expired.
    #[error(
        "the certificate {} expired at {not_after} (current time: {now}); renew it with `quorate cert renew`",
        path.display()
    )]
    Expired { path: PathBuf, not_after: CertTime, now: CertTime },
    /// The certificate is not valid yet, or the local clock is wrong.
    #[error(
        "the certificate {} is not valid before {not_before} (current time: {now}); check this machine's clock",
        path.display()
    )]
    NotYetValid { path: PathBuf, not_before: CertTime, now: CertTime },
    /// The revocation list revokes the process's own certificate.
    #[error("the certificate {} was revoked; renew it with `quorate cert renew`", path.display())]
    Revoked { path: PathBuf },
    /// The revocation list comes from an untrusted CA, so it would silently revoke nothing.
    #[error(
        "the revocation list {} was not issued by a CA in {}; create it with `quorate cert revoke` using that CA",
        path.display(), ca.display()
    )]
    UntrustedCrl { path: PathBuf, ca: PathBuf },
    /// The revocation list cannot be parsed.
    #[error("the revocation list {} is corrupt: {reason}; recreate it with `quorate cert revoke`", path.display())]
    InvalidCrl { path: PathBuf, reason: String },
    /// The certificate has the right cluster ID but fails verification, for example because a different CA signed it or
    /// its key usages do not fit its role.
    #[error(
        "cannot verify the certificate {} against the CA {} for the role {role}: {reason}; reissue it with that CA",
        path.display(), ca.display()
    )]
    NotSigned { path: PathBuf, ca: PathBuf, role: Role, reason: String },
}
