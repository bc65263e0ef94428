//! What a certificate or a revocation list says, for people. Nothing is verified.

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};

use crate::authority::hosts_of;
use crate::identity::{IdentityError, parse_certificate, uri_of};
use crate::revocation;
use crate::time::{CertTime, Validity};

/// What a certificate says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// `spiffe://..`
    pub uri: String,
    /// The common name of who signed it.
    pub issuer: String,
    /// Hexadecimal digits, as revocation lists have it.
    pub serial: String,
    /// From when until when it holds.
    pub validity: Validity,
    /// What it may be used for: `sign`, `connect`, `serve`.
    pub purposes: Vec<&'static str>,
    /// DNS names and addresses beside the identity.
    pub hosts: Vec<String>,
}

/// A revocation list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrlSummary {
    /// The common name of who signed it.
    pub issuer: String,
    /// When it was signed.
    pub issued_at: CertTime,
    /// Which in the order of its issuer's lists.
    pub number: u64,
    /// Serial numbers, and since when they are revoked.
    pub revoked: Vec<(String, CertTime)>,
}

/// Describes a certificate of ours.
///
/// # Errors
/// It is none.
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
        serial: to_hex(parsed.raw_serial()),
        validity: Validity::from_certificate(certificate)?,
        purposes,
        hosts: hosts_of(certificate)?,
    })
}

/// Describes a revocation list.
///
/// # Errors
/// It is none.
pub fn summarize_crl(crl: &CertificateRevocationListDer<'_>) -> Result<CrlSummary, IdentityError> {
    let parsed = revocation::parse(crl).map_err(IdentityError::Certificate)?;
    let entries = revocation::entries(&parsed);
    Ok(CrlSummary {
        issuer: parsed.issuer().to_string(),
        issued_at: CertTime::from_unix(parsed.last_update().timestamp()),
        number: revocation::crl_number(&parsed),
        revoked: entries.into_iter().map(|entry| (to_hex(&entry.serial), entry.revoked_at)).collect(),
    })
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut hex, byte| {
        hex.extend([byte >> 4, byte & 15].map(|nibble| char::from_digit(u32::from(nibble), 16).unwrap_or('?')));
        hex
    })
}
