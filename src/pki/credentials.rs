//! What one process shows to its peers, and whom it believes: chain, key and roots, all checked when loaded.
//!
//! A process that starts (or reloads) with credentials that no peer would take is better stopped at once, with the file
//! and the way out in the error, than found out by its peers. So everything that a peer will check is checked here: the
//! key's mode and that it belongs to the certificate, the dates, the signature of the authority, the identity and its
//! trust domain, the purposes that the role needs.
//!
//! A `ca` file may hold several authorities of one cluster: while an authority is replaced, trust the new one
//! everywhere, then reissue the leaves, then drop the old one.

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
use crate::time::{CertTime, Validity};
use crate::verifier::{PeerError, TrustStore};
use crate::{pem, revocation, verifier};

pub use crate::credentials_error::CredentialsError;

/// Where credentials come from: PEM files. The first three are needed, for there is no unencrypted mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The certificate, and after it any intermediate ones.
    pub certificate: PathBuf,
    /// Its key, mode 0600.
    pub key: PathBuf,
    /// The cluster's authority; two of them while one replaces the other.
    pub ca: PathBuf,
    /// Whom the authority has revoked, as `quorate cert revoke` made it; nobody without it.
    pub crl: Option<PathBuf>,
}

impl CredentialFiles {
    /// Where `quorate cert` puts what it makes for this name, and its authority.
    #[must_use]
    pub fn named(directory: &Path, name: &str) -> Self {
        Self {
            certificate: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
            ca: directory.join(CERTIFICATE_FILE),
            crl: None,
        }
    }
}

/// Checked credentials. Cheap to clone; the key stays inside.
#[derive(Clone)]
pub struct Credentials {
    key: Arc<CertifiedKey>,
    verifier: Arc<ChainVerifier>,
    identity: Identity,
    validity: Validity,
    authority_not_after: CertTime,
}

impl Credentials {
    /// Reads and checks three files against the wall clock.
    ///
    /// # Errors
    /// Names the file, what is wrong with it and the way out.
    pub fn load(certificate: &Path, key: &Path, ca: &Path) -> Result<Self, CredentialsError> {
        let paths =
            CredentialFiles { certificate: certificate.to_owned(), key: key.to_owned(), ca: ca.to_owned(), crl: None };
        Self::load_at(&paths, CertTime::now())
    }

    /// As [`Credentials::load`], at a given time.
    ///
    /// # Errors
    /// Names the file, what is wrong with it and the way out.
    pub fn load_at(paths: &CredentialFiles, now: CertTime) -> Result<Self, CredentialsError> {
        let chain = pem::read_certificates(&paths.certificate)?;
        let key = pem::read_key(&paths.key)?;
        let authorities = pem::read_certificates(&paths.ca)?;
        let crls = paths.crl.as_deref().map(pem::read_revocation_lists).transpose()?.unwrap_or_default();
        validate(chain, key, (&authorities, crls), paths, now)
    }

    /// Credentials of a leaf that was never on disk: for `quorate dev` and tests.
    ///
    /// # Errors
    /// The same checks as for files; the paths read `(in memory)`.
    pub fn from_leaf(authority: &Authority, leaf: &Leaf, now: CertTime) -> Result<Self, CredentialsError> {
        let placeholder = || PathBuf::from("(in memory)");
        let paths = CredentialFiles { certificate: placeholder(), key: placeholder(), ca: placeholder(), crl: None };
        let trusted = (&[authority.certificate().clone()][..], Vec::new());
        validate(vec![leaf.certificate().clone()], leaf.key(), trusted, &paths, now)
    }

    /// Whether a chain that somebody showed when connecting to us would be believed by these credentials: for sessions
    /// that began under older ones.
    ///
    /// # Errors
    /// Why not.
    pub fn verify_client(&self, chain: &[CertificateDer<'_>], now: CertTime) -> Result<Identity, PeerError> {
        verifier::verify_chain(&self.trust(), chain, CertUsage::Client, now)
    }

    /// Whether a chain that a node showed when we connected to it would be believed by these credentials.
    ///
    /// # Errors
    /// Why not.
    pub fn verify_node(&self, chain: &[CertificateDer<'_>], now: CertTime) -> Result<Identity, PeerError> {
        verifier::verify_chain(&self.trust(), chain, CertUsage::Server, now)
    }

    /// The leaf and any intermediate certificates, as peers see them.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.key.cert
    }

    /// The chain with its signing key.
    #[must_use]
    pub const fn key(&self) -> &Arc<CertifiedKey> {
        &self.key
    }

    /// The authorities that peers must be signed by.
    #[must_use]
    pub fn roots(&self) -> &Arc<RootCertStore> {
        self.verifier.roots()
    }

    /// What peers are judged by.
    pub(crate) fn trust(&self) -> TrustStore {
        TrustStore { verifier: self.verifier.clone(), cluster: self.cluster() }
    }

    /// Who these credentials say we are.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The trust domain: the leaf's, the authority's and every peer's.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// The last second of the leaf, for the expiry metric.
    #[must_use]
    pub const fn not_after(&self) -> CertTime {
        self.validity.not_after
    }

    /// The last second of the authority; of several, of the one that ends first.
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

/// Every check, the plainest mistake first.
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
    let TrustAnchors { verifier, cluster, not_after: authority_not_after } =
        load_trust_anchors(authorities, crls, paths)?;
    let identity_error = |source| CredentialsError::Identity { path: paths.certificate.clone(), source };
    let identity = Identity::from_certificate(leaf).map_err(identity_error)?;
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
    Ok(Credentials { key: Arc::new(key), verifier: Arc::new(verifier), identity, validity, authority_not_after })
}

/// Chains to the roots, the one cluster that they are of, and the end of the one that ends first.
struct TrustAnchors {
    verifier: ChainVerifier,
    cluster: ClusterId,
    not_after: CertTime,
}

fn load_trust_anchors(
    authorities: &[CertificateDer<'static>],
    crls: Vec<CertificateRevocationListDer<'static>>,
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
    let crls = match &paths.crl {
        Some(list) => revocation::effective_crls(&crls, authorities, list, path)?,
        None => crls,
    };
    let verifier =
        ChainVerifier::new(roots, crls).map_err(|e| authority_error(IdentityError::Certificate(e.to_string())))?;
    Ok(TrustAnchors { verifier, cluster, not_after })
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

/// What a role does with its certificate.
const fn purposes(role: &Role) -> &'static [CertUsage] {
    match role {
        Role::Node(_) => &[CertUsage::Client, CertUsage::Server],
        Role::Client(_) | Role::Admin(_) => &[CertUsage::Client],
    }
}

#[cfg(test)]
mod tests;
