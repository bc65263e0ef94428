//! Human-readable summaries of certificates and revocation lists. Nothing is verified.

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};

use crate::authority::hosts_of;
use crate::identity::{IdentityError, parse_certificate, uri_of};
use crate::revocation;
use crate::time::{CertTime, Validity};

/// The fields of a certificate that are displayed to an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The certificate's SPIFFE URI.
    pub uri: String,
    /// The distinguished name of the issuing CA.
    pub issuer: String,
    /// The serial number in hexadecimal, as it appears in revocation lists.
    pub serial: String,
    /// The certificate's validity period.
    pub validity: Validity,
    /// The permitted uses: `sign` (CA), `connect` (`clientAuth`) and `serve` (`serverAuth`).
    pub purposes: Vec<&'static str>,
    /// The DNS names and IP addresses in the subject alternative name.
    pub hosts: Vec<String>,
}

/// The fields of a certificate revocation list that are displayed to an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrlSummary {
    /// The distinguished name of the issuing CA.
    pub issuer: String,
    /// The time at which the list was signed.
    pub issued_at: CertTime,
    /// The CRL number, which increases with each list that the CA issues.
    pub number: u64,
    /// The serial number and revocation time of each revoked certificate.
    pub revoked: Vec<(String, CertTime)>,
}

/// Summarizes a Quorate certificate for display.
///
/// # Errors
/// Fails if the certificate cannot be parsed or does not have exactly one URI.
pub fn summarize_certificate(certificate: &CertificateDer<'_>) -> Result<CertificateSummary, IdentityError> {
    let parsed = parse_certificate(certificate)?;
    let mut purposes = Vec::new();
    if parsed.is_ca() {
        purposes.push("sign");
    }
    if let Ok(Some(usage)) = parsed.extended_key_usage() {
        if usage.value.client_auth {
            purposes.push("connect");
        }
        if usage.value.server_auth {
            purposes.push("serve");
        }
    }
    Ok(CertificateSummary {
        uri: uri_of(certificate)?,
        issuer: parsed.issuer().to_string(),
        serial: hex::encode(parsed.raw_serial()),
        validity: Validity::from_certificate(certificate)?,
        purposes,
        hosts: hosts_of(certificate)?,
    })
}

/// Summarizes a revocation list for display.
///
/// # Errors
/// Fails if the list cannot be parsed.
pub fn summarize_crl(crl: &CertificateRevocationListDer<'_>) -> Result<CrlSummary, IdentityError> {
    let parsed = revocation::parse(crl).map_err(IdentityError::Certificate)?;
    let entries = revocation::entries(&parsed);
    Ok(CrlSummary {
        issuer: parsed.issuer().to_string(),
        issued_at: CertTime::from_unix(parsed.last_update().timestamp()),
        number: revocation::crl_number(&parsed),
        revoked: entries.into_iter().map(|entry| (hex::encode(&entry.serial), entry.revoked_at)).collect(),
    })
}
