//! Why credentials were not loaded.

use std::path::PathBuf;

use quorate_protocol::types::ClusterId;

use crate::identity::{IdentityError, Role};
use crate::pem::PemError;
use crate::time::CertTime;

/// Why credentials were not loaded. Nothing changed: a process that reloads keeps the old ones. Whose fault: the
/// operator's.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum CredentialsError {
    /// A file that is missing, unreadable, empty, damaged or too open.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// Files of two different issues were mixed.
    #[error(
        "the key {} does not belong to the certificate {}; use the pair that was issued together",
        key.display(), certificate.display()
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    /// A key of a kind that TLS here does not use.
    #[error("the key {} cannot be used: {reason}; issue one with `quorate cert`", path.display())]
    Key { path: PathBuf, reason: String },
    /// The leaf has no identity.
    #[error("{} has no SPIFFE identity: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    /// The root is not an authority of a cluster.
    #[error("{} is not a Quorate authority: {source}", path.display())]
    Authority { path: PathBuf, source: IdentityError },
    /// A bundle of authorities of two clusters would let one cluster's nodes into the other.
    #[error("{} has authorities of two clusters, {first} and {second}; keep those of one", path.display())]
    MixedClusters { path: PathBuf, first: ClusterId, second: ClusterId },
    /// Files of two clusters were mixed.
    #[error(
        "{} is of trust domain {found}, but the authority {} is of {expected}; use the files of one cluster",
        path.display(), ca.display()
    )]
    TrustDomain { path: PathBuf, ca: PathBuf, found: ClusterId, expected: ClusterId },
    /// Its time is over.
    #[error(
        "{} expired at {not_after}, now is {now}; move it and its key away and issue new ones with `quorate cert` (a \
         node's with the same --id)",
        path.display()
    )]
    Expired { path: PathBuf, not_after: CertTime, now: CertTime },
    /// Its time has not come, or this machine's clock is wrong.
    #[error("{} is not valid before {not_before}, now is {now}; check this machine's clock", path.display())]
    NotYetValid { path: PathBuf, not_before: CertTime, now: CertTime },
    /// A list of another authority would revoke nobody here, and its operator would believe that it does.
    #[error(
        "the revocation list {} is not of an authority in {}; make it with `quorate cert revoke` of that authority",
        path.display(), ca.display()
    )]
    UntrustedCrl { path: PathBuf, ca: PathBuf },
    /// A list that is no list.
    #[error("the revocation list {} is damaged: {reason}; make it again with `quorate cert revoke`", path.display())]
    InvalidCrl { path: PathBuf, reason: String },
    /// The right cluster id, but another authority's signature, or purposes that do not fit the role.
    #[error(
        "{} is not signed by the authority {} for the role {role}: {reason}; issue it again with that authority",
        path.display(), ca.display()
    )]
    NotSigned { path: PathBuf, ca: PathBuf, role: Role, reason: String },
}
