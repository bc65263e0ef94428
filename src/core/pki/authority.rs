//! The cluster's certificate authority (CA), which consists of an ECDSA P-256 key and a certificate in two files.
//!
//! Every node and client needs `ca.crt`. `ca.key` can issue any identity and should not be stored on a node. The
//! cluster ID is part of the CA certificate (`spiffe://<cluster>`), so it needs no separate file.
//!
//! # Invariants
//!
//! - An existing file is replaced only on request, and then atomically.
//! - A leaf certificate never outlives its CA.
//! - Client and admin certificates never have `serverAuth`, so a stolen one cannot impersonate a node.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_protocol::types::{ClusterId, NodeId, excerpt};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::identity::{
    Identity, IdentityError, Role, authority_uri, check_name, cluster_of_authority, parse_certificate,
};
use crate::pem;
use crate::pem::PemError;
use crate::provider::{KeyMismatch, certified_key};
use crate::serial;
use crate::time::{CertTime, Validity, to_issue_time};

/// File name of the CA certificate.
pub const CERTIFICATE_FILE: &str = "ca.crt";
/// File name of the CA's private key.
pub const KEY_FILE: &str = "ca.key";

/// Maximum length of a DNS host name in bytes.
const HOST_BYTES_MAX: usize = 253;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Default CA lifetime: 10 years, because rotating the CA means replacing every certificate in the cluster.
pub const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(3650);
/// Default leaf certificate lifetime: 1 year. Long enough for manual renewal, and short enough that forgotten
/// certificates expire.
pub const LEAF_LIFETIME: Duration = DAY.saturating_mul(365);

/// An error from creating or loading a CA, or from issuing or revoking a certificate. No file was changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum AuthorityError {
    /// A PEM file is missing, corrupt, accessible to other users or already exists.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// No certificate in the CA file matches the private key.
    #[error(
        "the key {} does not match any certificate in {}; use the pair created by `quorate cert ca`",
        key.display(), certificate.display()
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    /// The CA's private key has an unsupported type or format.
    #[error("cannot use the key {}: {reason}; create a CA with `quorate cert ca`", path.display())]
    Key { path: PathBuf, reason: String },
    /// The certificate is a leaf certificate or belongs to a CA that Quorate did not create.
    #[error("{} is not a Quorate CA certificate: {source}", path.display())]
    Identity { path: PathBuf, source: IdentityError },
    /// The certificate is not allowed to sign other certificates.
    #[error(
        "{} is not a CA certificate (its basic constraints lack CA:TRUE); create one with `quorate cert ca`",
        path.display()
    )]
    NotCa { path: PathBuf },
    /// The CA has expired, so any certificate that it issued would be invalid.
    #[error(
        "the CA of cluster {cluster} expired at {not_after}; create a new one in another directory with `quorate \
         cert ca --cluster {cluster}` and reissue the certificates"
    )]
    Expired { cluster: ClusterId, not_after: CertTime },
    /// The certificate to revoke or renew was issued by a different CA.
    #[error("the certificate of {identity} was not issued by this CA; use the directory of the issuing CA")]
    WrongIssuer { identity: Identity },
    /// The existing revocation list cannot be extended.
    #[error("cannot use the revocation list {}: {reason}; move it elsewhere to start a new list", path.display())]
    InvalidCrl { path: PathBuf, reason: String },
    /// A host for the subject alternative name is neither a DNS name nor an IP address.
    #[error("invalid host {0:?}; use a DNS name such as kv1.example.org or an IP address, without a port")]
    Host(String),
    /// The requested name is not valid in a certificate identity.
    #[error(transparent)]
    Name(#[from] IdentityError),
    /// The operating system's random number generator failed.
    #[error("failed to get random bytes from the operating system: {0}")]
    Entropy(String),
    /// The certificate library failed unexpectedly. Please report this as a bug.
    #[error("failed to generate the certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// A cluster's certificate authority (CA), with the private key that signs certificates.
pub struct Authority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    validity: Validity,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Generates a CA in memory, valid from five minutes before `now`.
    ///
    /// # Errors
    /// Returns [`AuthorityError::Generate`] if key generation or signing fails.
    pub fn generate(cluster: ClusterId, lifetime: Duration, now: CertTime) -> Result<Self, AuthorityError> {
        Self::self_signed(generate_key()?, cluster, Validity::starting(now, lifetime))
    }

    fn self_signed(key: KeyPair, cluster: ClusterId, validity: Validity) -> Result<Self, AuthorityError> {
        // Revocation lists identify their CA by name, and two CAs are trusted during a rotation, so the name must be
        // unique.
        let label = format!("Quorate CA {:.8} {:08x}", cluster.to_string(), key_fingerprint(&key));
        let mut params = base_params(&label, authority_uri(cluster), validity)?;
        // A path length of 0 forbids intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?;
        Ok(Self {
            cluster,
            certificate: certificate.der().clone(),
            certificate_pem: certificate.pem(),
            validity,
            issuer: Issuer::new(params, key),
        })
    }

    /// Generates a CA and writes it to `ca.crt` and `ca.key` in `directory`, which is created if necessary.
    ///
    /// # Errors
    /// Returns [`PemError::Exists`] if either file already exists.
    pub fn create(
        directory: &Path,
        cluster: ClusterId,
        lifetime: Duration,
        now: CertTime,
    ) -> Result<Self, AuthorityError> {
        let authority = Self::generate(cluster, lifetime, now)?;
        authority.write(directory)?;
        Ok(authority)
    }

    /// Writes the CA to `ca.crt` and `ca.key` in `directory`.
    ///
    /// # Errors
    /// Returns [`PemError::Exists`] if either file already exists.
    pub fn write(&self, directory: &Path) -> Result<(), PemError> {
        let certificate = directory.join(CERTIFICATE_FILE);
        let key = directory.join(KEY_FILE);
        pem::write_pair((&certificate, &self.certificate_pem), (&key, &self.issuer.key().serialize_pem()))
    }

    /// Writes the CA to `directory`, replacing any existing one. Certificates from the old CA remain valid only for
    /// peers that still trust it.
    ///
    /// # Errors
    /// Returns [`PemError::Unwritable`] if a file cannot be written.
    pub fn replace(&self, directory: &Path) -> Result<(), PemError> {
        let certificate = directory.join(CERTIFICATE_FILE);
        let key = directory.join(KEY_FILE);
        pem::replace_pair((&certificate, &self.certificate_pem), (&key, &self.issuer.key().serialize_pem()))
    }

    /// Loads the CA from `ca.crt` and `ca.key` in `directory`.
    ///
    /// If `ca.crt` is a bundle, as during a CA rotation, the certificate that matches the key is used.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if no certificate matches the key.
    pub fn load(directory: &Path) -> Result<Self, AuthorityError> {
        let path = directory.join(CERTIFICATE_FILE);
        let key_path = directory.join(KEY_FILE);
        let bundle = pem::read_certificates(&path)?;
        let key = pem::read_key(&key_path)?;
        let certificate = find_certificate_for_key(bundle, &key, &path, &key_path)?;
        let identity_error = |source| AuthorityError::Identity { path: path.clone(), source };
        let cluster = cluster_of_authority(&certificate).map_err(identity_error)?;
        let validity = Validity::from_certificate(&certificate).map_err(identity_error)?;
        if !parse_certificate(&certificate).map_err(identity_error)?.is_ca() {
            return Err(AuthorityError::NotCa { path });
        }
        let key = KeyPair::try_from(&key)
            .map_err(|e| AuthorityError::Key { path: key_path.clone(), reason: e.to_string() })?;
        let certificate_pem = to_pem(&certificate);
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        Ok(Self { cluster, certificate, certificate_pem, validity, issuer })
    }

    /// Issues a leaf certificate for `role` in this cluster.
    ///
    /// `label` becomes the common name, which is informational only. The lifetime is capped at the CA's expiry.
    ///
    /// # Errors
    /// Returns [`AuthorityError::Name`] for an invalid name and [`AuthorityError::Expired`] if the CA has expired.
    pub fn issue(&self, label: &str, role: Role, lifetime: Duration, now: CertTime) -> Result<Leaf, AuthorityError> {
        self.issue_for_hosts(label, role, &[], lifetime, now)
    }

    /// Issues a leaf certificate that also lists DNS names and IP addresses.
    ///
    /// The cluster ignores these hosts, but HTTPS clients such as curl and browsers compare them with the URL.
    ///
    /// # Errors
    /// Returns [`AuthorityError::Host`] for an invalid host, or any error of [`Authority::issue`].
    pub fn issue_for_hosts(
        &self,
        label: &str,
        role: Role,
        hosts: &[String],
        lifetime: Duration,
        now: CertTime,
    ) -> Result<Leaf, AuthorityError> {
        check_name(label)?;
        if let Role::Client(name) | Role::Admin(name) = &role {
            check_name(name)?;
        }
        if now > self.validity.not_after {
            return Err(AuthorityError::Expired { cluster: self.cluster, not_after: self.validity.not_after });
        }
        let requested = Validity::starting(now, lifetime);
        let validity = Validity { not_after: requested.not_after.min(self.validity.not_after), ..requested };
        let identity = Identity { cluster: self.cluster, role };
        let mut params = base_params(label, identity.to_string(), validity)?;
        params.serial_number = Some(new_serial(&identity, now)?);
        for host in hosts {
            let name = host_name(host)?;
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes(&identity.role);
        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Leaf {
            identity,
            validity,
            certificate: certificate.der().clone(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
            key: key.serialize_der(),
        })
    }

    /// Returns the ID of the cluster that this CA issues certificates for.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the CA certificate, which is the root that peers trust.
    #[must_use]
    pub const fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the CA certificate in PEM format.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the validity period of the CA certificate.
    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }

    pub(crate) const fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// A newly issued leaf certificate and its private key, held in memory.
pub struct Leaf {
    identity: Identity,
    validity: Validity,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    key_pem: String,
    key: Vec<u8>,
}

impl Leaf {
    /// Writes `<name>.crt` and `<name>.key` to `directory` and returns both paths.
    ///
    /// # Errors
    /// Returns [`PemError::Exists`] if either file already exists.
    pub fn write(&self, directory: &Path, name: &str) -> Result<LeafFiles, AuthorityError> {
        let files = LeafFiles::new(directory, name)?;
        pem::write_pair((&files.certificate, &self.certificate_pem), (&files.key, &self.key_pem))?;
        Ok(files)
    }

    /// Writes `<name>.crt` and `<name>.key` to `directory`, replacing any existing files.
    ///
    /// # Errors
    /// Returns [`PemError::Unwritable`] if a file cannot be written.
    pub fn replace(&self, directory: &Path, name: &str) -> Result<LeafFiles, AuthorityError> {
        let files = LeafFiles::new(directory, name)?;
        pem::replace_pair((&files.certificate, &self.certificate_pem), (&files.key, &self.key_pem))?;
        Ok(files)
    }

    /// Returns the identity in the certificate.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the certificate's validity period.
    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }

    /// Returns the DER-encoded certificate.
    #[must_use]
    pub const fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns a copy of the private key.
    #[must_use]
    pub fn key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }
}

impl fmt::Debug for Leaf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaf").field("identity", &self.identity).finish_non_exhaustive()
    }
}

/// The file paths of a leaf certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafFiles {
    /// The path of the certificate, `<name>.crt`.
    pub certificate: PathBuf,
    /// The path of the private key, `<name>.key`, which has mode 0600.
    pub key: PathBuf,
}

impl LeafFiles {
    /// Returns the paths for the certificate called `name` in `directory`.
    ///
    /// # Errors
    /// Returns [`IdentityError::Name`] if the name is invalid.
    pub fn new(directory: &Path, name: &str) -> Result<Self, IdentityError> {
        check_name(name)?;
        Ok(Self { certificate: directory.join(format!("{name}.crt")), key: directory.join(format!("{name}.key")) })
    }
}

/// Generates a random cluster ID.
///
/// # Errors
/// Returns [`AuthorityError::Entropy`] if the OS random number generator fails.
pub fn random_cluster() -> Result<ClusterId, AuthorityError> {
    random().map(ClusterId::new)
}

/// Generates a random node ID.
///
/// # Errors
/// Returns [`AuthorityError::Entropy`] if the OS random number generator fails.
pub fn random_node() -> Result<NodeId, AuthorityError> {
    random().map(NodeId::new)
}

pub(crate) fn random() -> Result<u128, AuthorityError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|e| AuthorityError::Entropy(e.to_string()))?;
    Ok(u128::from_be_bytes(bytes))
}

/// Returns the serial number of a certificate that is issued in the second `now`. The system clock adds the fraction.
fn new_serial(identity: &Identity, now: CertTime) -> Result<SerialNumber, AuthorityError> {
    let second = now.to_system_time();
    let issued = SystemTime::now().clamp(second, second + Duration::from_micros(999_999));
    let [a, b, c, d, ..] = random()?.to_be_bytes();
    Ok(serial::encode(serial::hash_identity(&identity.to_string()), to_issue_time(issued), [a, b, c, d]).into())
}

/// Returns the parameters common to all certificates: organization, common name, URI and validity period.
fn base_params(label: &str, uri: String, validity: Validity) -> Result<CertificateParams, AuthorityError> {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Quorate");
    params.distinguished_name.push(DnType::CommonName, label);
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    // `CertTime` and the library's time type both end with the year 9999, so the sums cannot overflow.
    params.not_before = epoch + Duration::from_secs(validity.not_before.as_unix());
    params.not_after = epoch + Duration::from_secs(validity.not_after.as_unix());
    Ok(params)
}

/// Generates an ECDSA P-256 key. rcgen's default is P-384, whose signatures take many times as long in each handshake.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Returns a 32-bit non-cryptographic hash of the public key, used to make CA names unique.
fn key_fingerprint(key: &KeyPair) -> u32 {
    key.public_key_raw()
        .iter()
        .fold(0, |hash: u32, byte| hash.rotate_left(5).wrapping_mul(0x0100_0193) ^ u32::from(*byte))
}

/// Returns the DNS names and IP addresses in a certificate, in the form that [`Authority::issue_for_hosts`] accepts.
///
/// # Errors
/// Returns [`IdentityError::Certificate`] if the certificate cannot be parsed.
pub fn hosts_of(certificate: &CertificateDer<'_>) -> Result<Vec<String>, IdentityError> {
    use x509_parser::extensions::GeneralName;
    let parsed = parse_certificate(certificate)?;
    let names = parsed.subject_alternative_name().map_err(|e| IdentityError::Certificate(e.to_string()))?;
    let names = names.map_or_default(|extension| extension.value.general_names.as_slice());
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(v4) => Some(std::net::IpAddr::from(v4).to_string()),
            Err(_) => <[u8; 16]>::try_from(*bytes).ok().map(|v6| std::net::IpAddr::from(v6).to_string()),
        },
        _ => None,
    };
    Ok(names.iter().filter_map(host).collect())
}

/// Validates a host that a user has entered, and returns its usual spelling: in lower case, and with the zeros of an
/// IPv6 address compressed.
///
/// # Errors
/// Returns [`AuthorityError::Host`] unless the text is a DNS name, a wildcard name or an IP address.
pub fn parse_host(host: &str) -> Result<String, AuthorityError> {
    // No top-level domain is a number, so such a name is a mistyped IP address.
    let is_numeric = host.bytes().rev().take_while(|byte| *byte != b'.').all(|byte| byte.is_ascii_digit());
    match host_name(host)? {
        SanType::IpAddress(address) => Ok(address.to_string()),
        _ if is_numeric => Err(AuthorityError::Host(excerpt(host))),
        _ => Ok(host.to_ascii_lowercase()),
    }
}

/// Parses a DNS name, a wildcard such as `*.example.org` or an IP address as a subject alternative name.
fn host_name(host: &str) -> Result<SanType, AuthorityError> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    let label = |label: &str| {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
        (1..=63).contains(&label.len()) && label.bytes().all(allowed)
    };
    if host.len() > HOST_BYTES_MAX || !host.strip_prefix("*.").unwrap_or(host).split('.').all(label) {
        return Err(AuthorityError::Host(excerpt(host)));
    }
    Ok(SanType::DnsName(host.try_into()?))
}

fn purposes(role: &Role) -> Vec<ExtendedKeyUsagePurpose> {
    match role {
        Role::Node(_) => vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth],
        Role::Client(_) | Role::Admin(_) => vec![ExtendedKeyUsagePurpose::ClientAuth],
    }
}

/// Returns the certificate in `bundle` that matches the private key.
fn find_certificate_for_key(
    bundle: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'static>,
    path: &Path,
    key_path: &Path,
) -> Result<CertificateDer<'static>, AuthorityError> {
    for certificate in bundle {
        match certified_key(vec![certificate.clone()], key.clone_key()) {
            Ok(_) => return Ok(certificate),
            Err(KeyMismatch::DifferentPair) => {}
            Err(KeyMismatch::Unusable(reason)) => {
                return Err(AuthorityError::Key { path: key_path.to_owned(), reason });
            }
        }
    }
    Err(AuthorityError::KeyMismatch { certificate: path.to_owned(), key: key_path.to_owned() })
}

fn to_pem(certificate: &CertificateDer<'_>) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(certificate.as_ref());
    // RFC 7468: lines of 64 characters.
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests;
