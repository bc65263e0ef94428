//! The TLS credentials of one process: its certificate chain, private key and trusted CAs.
//!
//! Loading validates everything that a peer would, so that bad credentials fail at startup or reload with the file name
//! and a remedy. The checks cover the key's file mode, the match of key and certificate, the validity period, the CA's
//! signature, the identity and its trust domain, and the key usages that the role needs.
//!
//! The `ca` file may contain several CAs of one cluster. To rotate the CA, trust the new one everywhere, reissue the
//! leaf certificates, and then remove the old one.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_protocol::types::ClusterId;
use rustls::RootCertStore;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::authority::{Authority, CERTIFICATE_FILE, Leaf};
use crate::chain::{CertUsage, ChainVerifier};
use crate::identity::{Identity, IdentityError, Role, cluster_of_authority};
use crate::pem::PemError;
use crate::provider::{KeyMismatch, certified_key};
use crate::revocation::RevocationSet;
use crate::serial::Issuance;
use crate::time::{CertTime, Validity};
use crate::verifier::{PeerError, TrustStore};
use crate::{pem, revocation, verifier};

pub use crate::credentials_error::CredentialsError;

/// The paths of the PEM files that contain TLS credentials. Only the revocation list is optional.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The leaf certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The certificate's private key, with mode 0600.
    pub key: PathBuf,
    /// The cluster's CA certificate, or both CA certificates during a rotation.
    pub ca: PathBuf,
    /// The revocation list written by `quorate cert revoke`.
    pub crl: Option<PathBuf>,
}

impl CredentialFiles {
    /// Returns the paths that `quorate cert` uses for the certificate `name` and its CA in `directory`.
    #[must_use]
    pub fn named(directory: &Path, name: &str) -> Self {
        Self {
            certificate: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
            ca: directory.join(CERTIFICATE_FILE),
            crl: None,
        }
    }

    /// Returns the absolute paths, or `None` if a file cannot be read twice, such as a pipe.
    fn rereadable(&self) -> Option<Self> {
        let absolute = |path: &Path| std::path::absolute(path).ok().filter(|path| path.is_file());
        Some(Self {
            certificate: absolute(&self.certificate)?,
            key: absolute(&self.key)?,
            ca: absolute(&self.ca)?,
            crl: match &self.crl {
                Some(crl) => Some(absolute(crl)?),
                None => None,
            },
        })
    }
}

/// A validated certificate chain, private key and set of trusted CAs. Cheap to clone.
#[derive(Clone)]
pub struct Credentials {
    key: Arc<CertifiedKey>,
    verifier: Arc<ChainVerifier>,
    revoked: Arc<RevocationSet>,
    identity: Identity,
    validity: Validity,
    authority_not_after: CertTime,
    files: Option<Arc<CredentialFiles>>,
}

impl Credentials {
    /// Loads credentials from PEM files and validates them at the current time.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the files do not belong together.
    pub fn load(certificate: &Path, key: &Path, ca: &Path) -> Result<Self, CredentialsError> {
        let paths =
            CredentialFiles { certificate: certificate.to_owned(), key: key.to_owned(), ca: ca.to_owned(), crl: None };
        Self::load_at(&paths, CertTime::now())
    }

    /// Loads credentials from PEM files and validates them at the time `now`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the files do not belong together.
    pub fn load_at(paths: &CredentialFiles, now: CertTime) -> Result<Self, CredentialsError> {
        let chain = pem::read_certificates(&paths.certificate)?;
        let key = pem::read_key(&paths.key)?;
        let authorities = pem::read_certificates(&paths.ca)?;
        let crls = paths.crl.as_deref().map(pem::read_revocation_lists).transpose()?.unwrap_or_default();
        let credentials = validate(chain, key, (&authorities, crls), paths, now)?;
        Ok(Self { files: paths.rereadable().map(Arc::new), ..credentials })
    }

    /// Creates credentials from an in-memory leaf certificate, for `quorate dev` and tests.
    ///
    /// # Errors
    /// Applies the same checks as [`Credentials::load`]. Errors show the path as `(in memory)`.
    pub fn from_leaf(authority: &Authority, leaf: &Leaf, now: CertTime) -> Result<Self, CredentialsError> {
        let placeholder = || PathBuf::from("(in memory)");
        let paths = CredentialFiles { certificate: placeholder(), key: placeholder(), ca: placeholder(), crl: None };
        let trusted = (&[authority.certificate().clone()][..], Vec::new());
        validate(vec![leaf.certificate().clone()], leaf.key(), trusted, &paths, now)
    }

    /// Verifies the certificate chain of an incoming connection. Used to recheck open connections after the TLS
    /// credentials are reloaded.
    ///
    /// # Errors
    /// Fails if these credentials do not trust the chain.
    pub fn verify_client(&self, chain: &[CertificateDer<'_>], now: CertTime) -> Result<Identity, PeerError> {
        verifier::verify_chain(&self.trust(), chain, CertUsage::Client, now)
    }

    /// Verifies the certificate chain that a node presented on an outgoing connection.
    ///
    /// # Errors
    /// Fails if these credentials do not trust the chain.
    pub fn verify_node(&self, chain: &[CertificateDer<'_>], now: CertTime) -> Result<Identity, PeerError> {
        verifier::verify_chain(&self.trust(), chain, CertUsage::Server, now)
    }

    /// Returns the files from which these credentials were loaded, if they can be loaded again.
    #[must_use]
    pub fn files(&self) -> Option<&CredentialFiles> {
        self.files.as_deref()
    }

    /// Returns whether `other` presents the same certificate chain, and trusts the same peers.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.chain() == other.chain() && self.roots().roots == other.roots().roots && self.revoked == other.revoked
    }

    /// Returns the leaf and intermediate certificates that are presented to peers.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.key.cert
    }

    /// Returns the certificate chain with its signing key.
    #[must_use]
    pub const fn key(&self) -> &Arc<CertifiedKey> {
        &self.key
    }

    /// Returns the CAs that are trusted to sign peer certificates.
    #[must_use]
    pub fn roots(&self) -> &Arc<RootCertStore> {
        &self.verifier.roots
    }

    /// Returns the trust store for verifying peers.
    pub(crate) fn trust(&self) -> TrustStore {
        TrustStore { verifier: self.verifier.clone(), revoked: self.revoked.clone(), cluster: self.cluster() }
    }

    /// Returns the certificates that these credentials reject as revoked.
    #[must_use]
    pub fn revoked(&self) -> &RevocationSet {
        &self.revoked
    }

    /// Returns credentials that also reject the certificates in `revoked`.
    pub(crate) fn with_revoked(&self, revoked: &RevocationSet) -> Self {
        Self { revoked: Arc::new(self.revoked.union(revoked)), ..self.clone() }
    }

    /// Returns the identity in the leaf certificate.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the cluster ID, which is the trust domain of the leaf certificate, the CA and all peers.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns the expiry time of the leaf certificate.
    #[must_use]
    pub const fn not_after(&self) -> CertTime {
        self.validity.not_after
    }

    /// Returns the earliest expiry time among the trusted CAs.
    #[must_use]
    pub const fn authority_not_after(&self) -> CertTime {
        self.authority_not_after
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .field("not_after", &self.validity.not_after)
            .finish_non_exhaustive()
    }
}

/// Validates a set of credentials, checking for the simplest mistakes first.
fn validate(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    (authorities, crls): (&[CertificateDer<'static>], Vec<CertificateRevocationListDer<'static>>),
    paths: &CredentialFiles,
    now: CertTime,
) -> Result<Credentials, CredentialsError> {
    let key = certified_key(chain, key).map_err(|e| match e {
        KeyMismatch::DifferentPair => {
            CredentialsError::KeyMismatch { certificate: paths.certificate.clone(), key: paths.key.clone() }
        }
        KeyMismatch::Unusable(reason) => CredentialsError::Key { path: paths.key.clone(), reason },
    })?;
    let Some((leaf, intermediates)) = key.cert.split_first() else {
        return Err(
            PemError::Empty { path: paths.certificate.clone(), what: "certificate", begin: "CERTIFICATE" }.into()
        );
    };
    let TrustAnchors { verifier, cluster, not_after: authority_not_after } = load_trust_anchors(authorities, paths)?;
    let revoked = Arc::new(load_revoked(&crls, authorities, paths)?);
    let identity_error = |source| CredentialsError::Identity { path: paths.certificate.clone(), source };
    let issuance = Issuance::from_certificate(leaf).map_err(identity_error)?;
    if revoked.contains(&issuance) {
        return Err(CredentialsError::Revoked { path: paths.certificate.clone() });
    }
    let identity = issuance.identity;
    if identity.cluster != cluster {
        return Err(CredentialsError::TrustDomain {
            path: paths.certificate.clone(),
            ca: paths.ca.clone(),
            found: identity.cluster,
            expected: cluster,
        });
    }
    let validity = Validity::from_certificate(leaf).map_err(identity_error)?;
    check_dates(validity, &paths.certificate, now)?;
    for purpose in purposes(&identity.role) {
        verifier.verify(leaf, intermediates, *purpose, now.to_unix_time()).map_err(|e| {
            CredentialsError::NotSigned {
                path: paths.certificate.clone(),
                ca: paths.ca.clone(),
                role: identity.role.clone(),
                reason: e.to_string(),
            }
        })?;
    }
    Ok(Credentials {
        key: Arc::new(key),
        verifier: Arc::new(verifier),
        revoked,
        identity,
        validity,
        authority_not_after,
        files: None,
    })
}

/// The loaded CA certificates against which peers are authenticated, with their cluster ID and earliest expiry time.
struct TrustAnchors {
    verifier: ChainVerifier,
    cluster: ClusterId,
    not_after: CertTime,
}

fn load_trust_anchors(
    authorities: &[CertificateDer<'static>],
    paths: &CredentialFiles,
) -> Result<TrustAnchors, CredentialsError> {
    let path = paths.ca.as_path();
    let authority_error = |source| CredentialsError::Authority { path: path.to_owned(), source };
    let mut roots = RootCertStore::empty();
    let mut cluster = None;
    let mut not_after = CertTime::MAX;
    for authority in authorities {
        let second = cluster_of_authority(authority).map_err(authority_error)?;
        let first = *cluster.get_or_insert(second);
        if first != second {
            return Err(CredentialsError::MixedClusters { path: path.to_owned(), first, second });
        }
        not_after = not_after.min(Validity::from_certificate(authority).map_err(authority_error)?.not_after);
        let added = roots.add(authority.clone());
        added.map_err(|e| authority_error(IdentityError::Certificate(e.to_string())))?;
    }
    let Some(cluster) = cluster else {
        return Err(PemError::Empty { path: path.to_owned(), what: "certificate", begin: "CERTIFICATE" }.into());
    };
    let verifier = ChainVerifier::new(roots).map_err(|e| authority_error(IdentityError::Certificate(e.to_string())))?;
    Ok(TrustAnchors { verifier, cluster, not_after })
}

/// Returns the certificates that any of `crls` revokes. Fails if a CRL is not signed by one of the `authorities`.
fn load_revoked(
    crls: &[CertificateRevocationListDer<'_>],
    authorities: &[CertificateDer<'_>],
    paths: &CredentialFiles,
) -> Result<RevocationSet, CredentialsError> {
    let path = || paths.crl.clone().unwrap_or_default();
    let mut entries = Vec::new();
    for crl in crls {
        let crl = revocation::parse(crl).map_err(|reason| CredentialsError::InvalidCrl { path: path(), reason })?;
        if !authorities.iter().any(|authority| revocation::is_signed_by(&crl, authority)) {
            return Err(CredentialsError::UntrustedCrl { path: path(), ca: paths.ca.clone() });
        }
        entries.extend(revocation::entries(&crl));
    }
    Ok(RevocationSet::from_serials(entries.into_iter().map(|entry| entry.serial)))
}

fn check_dates(validity: Validity, path: &Path, now: CertTime) -> Result<(), CredentialsError> {
    let Validity { not_before, not_after } = validity;
    if now > not_after {
        return Err(CredentialsError::Expired { path: path.to_owned(), not_after, now });
    }
    if now < not_before {
        return Err(CredentialsError::NotYetValid { path: path.to_owned(), not_before, now });
    }
    Ok(())
}

/// Returns the key usages that a role's certificate needs.
const fn purposes(role: &Role) -> &'static [CertUsage] {
    match role {
        Role::Node(_) => &[CertUsage::Client, CertUsage::Server],
        Role::Client(_) | Role::Admin(_) => &[CertUsage::Client],
    }
}

#[cfg(test)]
mod tests;
