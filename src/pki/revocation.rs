//! Certificate revocation lists (CRLs), signed by the CA and stored in `ca.crl`.
//!
//! A cluster has few certificates, so the list is short and is distributed as a file. Nodes load it at startup and when
//! it changes, and close the sessions of revoked peers (`transport::session_lifetime`).
//!
//! A file may contain several CRLs, for example if an operator appends a new one. **Only the newest CRL of each CA
//! applies.** The older ones are filtered out, because webpki uses the first match.
//!
//! # Limitations
//!
//! Exclude a *node* by removing it from the roster. CRLs are mainly for clients and administrators, which are not on
//! the roster. A CRL still applies after its `nextUpdate` time, since nothing fetches newer ones.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_protocol::types::plural;
use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevocationReason, RevokedCertParams, SerialNumber};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer};
use x509_parser::revocation_list::RevokedCertificate;

use crate::authority::{Authority, AuthorityError};
use crate::credentials_error::CredentialsError;
use crate::identity::{Identity, IdentityError, parse_certificate};
use crate::pem;
use crate::time::CertTime;

/// File name of the CA's certificate revocation list.
pub const CRL_FILE: &str = "ca.crl";

/// Time from issuing a CRL to its `nextUpdate`. Quorate ignores that field, but other tools may warn when it has
/// passed.
const NEXT_UPDATE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// One revoked certificate in a revocation list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CrlEntry {
    pub(crate) serial: Vec<u8>,
    pub(crate) revoked_at: CertTime,
}

/// The result of revoking a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokeOutcome {
    /// The identity in the revoked certificate.
    pub identity: Identity,
    /// The path of the revocation list.
    pub crl_path: PathBuf,
    /// The number of certificates on the revocation list.
    pub count: usize,
    /// Whether the certificate had already been revoked.
    pub already_revoked: bool,
}

/// Adds a certificate to the CA's revocation list in `directory`, creating the list if necessary.
///
/// # Errors
/// Returns [`AuthorityError::WrongIssuer`], without changing anything, if a different CA issued the certificate.
pub fn revoke(
    authority: &Authority,
    directory: &Path,
    certificate: &CertificateDer<'_>,
    now: CertTime,
) -> Result<RevokeOutcome, AuthorityError> {
    let path = directory.join(CRL_FILE);
    let identity = Identity::from_certificate(certificate)?;
    let parsed = parse_certificate(certificate)?;
    let root = parse_certificate(authority.certificate())?;
    if parsed.issuer().as_raw() != root.subject().as_raw() {
        return Err(AuthorityError::WrongIssuer { identity });
    }
    let (mut entries, number) = match fs::exists(&path) {
        Ok(false) => (Vec::new(), 0),
        Ok(true) | Err(_) => read(&path, authority.certificate())?,
    };
    let serial = parsed.raw_serial().to_vec();
    let already_revoked = entries.iter().any(|entry| entry.serial == serial);
    if !already_revoked {
        entries.push(CrlEntry { serial, revoked_at: now });
        pem::replace(&path, &sign(authority, &entries, number + 1, now)?)?;
    }
    Ok(RevokeOutcome { identity, crl_path: path, count: entries.len(), already_revoked })
}

/// Reads the entries and the number of the newest CRL in `path` that `root` issued.
fn read(path: &Path, root: &CertificateDer<'_>) -> Result<(Vec<CrlEntry>, u64), AuthorityError> {
    let crls = pem::read_revocation_lists(path)?;
    let corrupt = |reason: String| AuthorityError::InvalidCrl { path: path.to_owned(), reason };
    let root = parse_certificate(root)?;
    let mut newest: Option<CertificateRevocationList<'_>> = None;
    for crl in &crls {
        let crl = parse(crl).map_err(corrupt)?;
        if crl.issuer().as_raw() == root.subject().as_raw() {
            newest = Some(match newest {
                Some(other) => newer(other, crl).map_err(corrupt)?,
                None => crl,
            });
        }
    }
    let crl = newest.ok_or_else(|| corrupt("it was issued by a different CA".to_owned()))?;
    Ok((entries(&crl), crl_number(&crl)))
}

/// Returns the newer of two CRLs from one CA, by CRL number (RFC 5280, 5.2.3) or, without numbers, by issue time.
fn newer<'a>(
    one: CertificateRevocationList<'a>,
    other: CertificateRevocationList<'a>,
) -> Result<CertificateRevocationList<'a>, String> {
    let age = |crl: &CertificateRevocationList<'_>| match crl.crl_number() {
        Some(number) => (Some(number.clone()), 0),
        None => (None, crl.last_update().timestamp()),
    };
    match age(&one).cmp(&age(&other)) {
        Ordering::Less => Ok(other),
        Ordering::Greater => Ok(one),
        Ordering::Equal if one.as_raw() == other.as_raw() => Ok(one),
        // Two copies of the CA directory have diverged, so choosing either CRL would lose revocations.
        Ordering::Equal => Err(format!(
            "the file contains two different lists from {} that are both number {}; keep one, and revoke again the \
             certificates that only the other contains",
            one.issuer(),
            crl_number(&one)
        )),
    }
}

pub(crate) fn entries(crl: &CertificateRevocationList<'_>) -> Vec<CrlEntry> {
    let entry = |revoked: &RevokedCertificate<'_>| CrlEntry {
        serial: revoked.raw_serial().to_vec(),
        revoked_at: CertTime::from_unix(revoked.revocation_date.timestamp()),
    };
    crl.iter_revoked_certificates().map(entry).collect()
}

/// Returns the CRL number, or 0 if it is missing or exceeds 64 bits.
pub(crate) fn crl_number(crl: &CertificateRevocationList<'_>) -> u64 {
    let digits = crl.crl_number().map(x509_parser::num_bigint::BigUint::to_u64_digits);
    match digits.as_deref() {
        Some([number]) => *number,
        _ => 0,
    }
}

pub(crate) fn parse<'a>(crl: &'a CertificateRevocationListDer<'_>) -> Result<CertificateRevocationList<'a>, String> {
    match CertificateRevocationList::from_der(crl.as_ref()) {
        Ok(([], crl)) => Ok(crl),
        Ok((rest, _)) => Err(format!("unexpected data: {} after the end of the list", plural(rest.len(), "byte"))),
        Err(error) => Err(error.to_string()),
    }
}

fn sign(authority: &Authority, entries: &[CrlEntry], number: u64, now: CertTime) -> Result<String, AuthorityError> {
    let at = |time: CertTime| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(time.as_unix());
    let revoked = |entry: &CrlEntry| RevokedCertParams {
        serial_number: SerialNumber::from_slice(&entry.serial),
        revocation_time: at(entry.revoked_at),
        reason_code: Some(RevocationReason::Unspecified),
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: at(now),
        next_update: at(now.after(NEXT_UPDATE)),
        crl_number: SerialNumber::from(number),
        issuing_distribution_point: None,
        revoked_certs: entries.iter().map(revoked).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    Ok(params.signed_by(authority.issuer())?.pem()?)
}

/// Returns the newest CRL of each CA. Fails if any CRL comes from an untrusted CA.
pub(crate) fn effective_crls(
    crls: &[CertificateRevocationListDer<'static>],
    authorities: &[CertificateDer<'_>],
    path: &Path,
    ca: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, CredentialsError> {
    let corrupt = |reason: String| CredentialsError::InvalidCrl { path: path.to_owned(), reason };
    let unusable = |source: IdentityError| CredentialsError::Authority { path: ca.to_owned(), source };
    let mut trusted = BTreeSet::new();
    for authority in authorities {
        trusted.insert(parse_certificate(authority).map_err(unusable)?.subject().as_raw().to_vec());
    }
    let mut newest = BTreeMap::new();
    for crl in crls {
        let crl = parse(crl).map_err(corrupt)?;
        let issuer = crl.issuer().as_raw().to_vec();
        if !trusted.contains(&issuer) {
            return Err(CredentialsError::UntrustedCrl { path: path.to_owned(), ca: ca.to_owned() });
        }
        let crl = match newest.remove(&issuer) {
            Some(other) => newer(other, crl).map_err(corrupt)?,
            None => crl,
        };
        newest.insert(issuer, crl);
    }
    Ok(newest.into_values().map(|crl| crl.as_raw().to_vec().into()).collect())
}

#[cfg(test)]
mod tests;
