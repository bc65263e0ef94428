//! Revoked certificates, and the certificate revocation list (CRL) that the CA signs and stores in `ca.crl`.
//!
//! A node learns of revocations from the access policy and from its CRL file, and collects them in a
//! [`RevocationSet`]. When the set grows, it closes the sessions of revoked peers (`transport::session_lifetime`).
//!
//! **Nothing is ever removed from the set.** All CRLs in a file apply, whatever their numbers and `nextUpdate` times,
//! and so do the CRLs that the node has loaded earlier.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_protocol::access::{IssueTime, RevokedCertificates};
use quorate_protocol::types::plural;
use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevocationReason, RevokedCertParams, SerialNumber};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer};
use x509_parser::revocation_list::RevokedCertificate;

use crate::authority::{Authority, AuthorityError};
use crate::identity::{Identity, parse_certificate};
use crate::pem;
use crate::serial::{self, IdentityHash, Issuance};
use crate::time::CertTime;

/// File name of the CA's certificate revocation list.
pub const CRL_FILE: &str = "ca.crl";

/// Time from issuing a CRL to its `nextUpdate`. Quorate ignores that field, but other tools may warn when it has
/// passed.
const NEXT_UPDATE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A grow-only set of revoked certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevocationSet {
    serials: BTreeSet<Vec<u8>>,
    /// For each identity, the time of issue before which its certificates are revoked.
    cutoffs: BTreeMap<IdentityHash, IssueTime>,
}

impl RevocationSet {
    /// Returns the certificates with these serial numbers, and the earlier certificates of their identities.
    pub fn from_serials(serials: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut set = Self::default();
        for serial in serials {
            if let Some((identity, issued)) = serial::decode(&serial) {
                set.raise_cutoff(identity, issued.next());
            }
            set.serials.insert(serial);
        }
        set
    }

    /// Returns the certificates that an access policy revokes.
    #[must_use]
    pub fn from_policy(revoked: &RevokedCertificates) -> Self {
        let cutoffs = revoked.iter().map(|(identity, cutoff)| (serial::hash_identity(identity), cutoff));
        Self { cutoffs: cutoffs.collect(), ..Self::default() }
    }

    /// Returns the serial numbers that came from CRLs.
    #[must_use]
    pub const fn serials(&self) -> &BTreeSet<Vec<u8>> {
        &self.serials
    }

    /// Returns whether a certificate is revoked.
    #[must_use]
    pub fn contains(&self, certificate: &Issuance) -> bool {
        self.serials.contains(&certificate.serial)
            || self.cutoffs.get(&certificate.identity_hash).is_some_and(|cutoff| certificate.issued < *cutoff)
    }

    /// Returns whether any certificate of `identity` is revoked.
    #[must_use]
    pub fn affects(&self, identity: &Identity) -> bool {
        self.cutoffs.contains_key(&serial::hash_identity(&identity.to_string()))
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut set = self.clone();
        set.serials.extend(other.serials.iter().cloned());
        other.cutoffs.iter().for_each(|(identity, cutoff)| set.raise_cutoff(*identity, *cutoff));
        set
    }

    fn raise_cutoff(&mut self, identity: IdentityHash, cutoff: IssueTime) {
        self.cutoffs.entry(identity).and_modify(|ours| *ours = cutoff.max(*ours)).or_insert(cutoff);
    }
}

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
    /// The number of entries on the revocation list.
    pub count: usize,
    /// Whether the certificate had already been revoked.
    pub already_revoked: bool,
}

/// Adds a certificate to the CA's revocation list in `directory`, creating the list if necessary. This also
/// revokes the earlier certificates of its identity.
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
    let Issuance { identity, issued, identity_hash, serial } = Issuance::from_certificate(certificate)?;
    let parsed = parse_certificate(certificate)?;
    let root = parse_certificate(authority.certificate())?;
    if parsed.issuer().as_raw() != root.subject().as_raw() {
        return Err(AuthorityError::WrongIssuer { identity });
    }
    let (mut entries, number) = match fs::exists(&path) {
        Ok(false) => (Vec::new(), 0),
        Ok(true) | Err(_) => read(&path, authority.certificate())?,
    };
    let mut serials = vec![serial];
    // The serial number of a certificate from another tool does not name its identity, so a second entry has to.
    if !serials.iter().any(|serial| serial::decode(serial) == Some((identity_hash, issued))) {
        serials.push(serial::encode(identity_hash, issued, [0; 4]));
    }
    serials.retain(|serial| entries.iter().all(|entry| entry.serial != *serial));
    let already_revoked = serials.is_empty();
    if !already_revoked {
        entries.extend(serials.into_iter().map(|serial| CrlEntry { serial, revoked_at: now }));
        pem::replace(&path, &sign(authority, &entries, number.saturating_add(1), now)?)?;
    }
    Ok(RevokeOutcome { identity, crl_path: path, count: entries.len(), already_revoked })
}

/// Reads the distinct entries and the highest number of the CRLs in `path` that `root` signed.
fn read(path: &Path, root: &CertificateDer<'_>) -> Result<(Vec<CrlEntry>, u64), AuthorityError> {
    let corrupt = |reason: String| AuthorityError::InvalidCrl { path: path.to_owned(), reason };
    let mut found = Vec::new();
    let mut number = None;
    for crl in &pem::read_revocation_lists(path)? {
        let crl = parse(crl).map_err(corrupt)?;
        if is_signed_by(&crl, root) {
            found.extend(entries(&crl));
            number = number.max(Some(crl_number(&crl)));
        }
    }
    let mut seen = BTreeSet::new();
    found.retain(|entry| seen.insert(entry.serial.clone()));
    Ok((found, number.ok_or_else(|| corrupt("it was issued by a different CA".to_owned()))?))
}

pub(crate) fn is_signed_by(crl: &CertificateRevocationList<'_>, authority: &CertificateDer<'_>) -> bool {
    parse_certificate(authority).is_ok_and(|authority| crl.verify_signature(authority.public_key()).is_ok())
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

#[cfg(test)]
mod tests;
