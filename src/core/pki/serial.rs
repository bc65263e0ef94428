//! Serial numbers that carry a certificate's identity and time of issue.
//!
//! ```text
//!   0x51 | first 8 bytes of the SHA-256 hash of the identity | time of issue, 7 bytes | 4 random bytes
//! ```
//!
//! A CRL lists only serial numbers. With this layout, an entry of a standard CRL can also revoke the earlier
//! certificates of its identity. Other tools issue random serial numbers. One that happens to have this form matches no
//! identity.

use aws_lc_rs::digest::{SHA256, digest};
use quorate_protocol::access::IssueTime;
use rustls_pki_types::CertificateDer;

use crate::identity::{Identity, IdentityError, parse_certificate};
use crate::time::{Validity, to_issue_time};

const MARKER: u8 = 0x51;

/// The hash of an identity's SPIFFE URI.
pub(crate) type IdentityHash = [u8; 8];

pub(crate) fn hash_identity(uri: &str) -> IdentityHash {
    *digest(&SHA256, uri.as_bytes()).as_ref().first_chunk().expect("a hash has more than 8 bytes")
}

pub(crate) fn encode(identity: IdentityHash, issued: IssueTime, random: [u8; 4]) -> Vec<u8> {
    let [_, time @ ..] = issued.as_micros().to_be_bytes();
    [&[MARKER][..], &identity, &time, &random].concat()
}

pub(crate) fn decode(serial: &[u8]) -> Option<(IdentityHash, IssueTime)> {
    let (identity, rest) = serial.strip_prefix(&[MARKER])?.split_first_chunk()?;
    let (time, random) = rest.split_first_chunk::<7>()?;
    let micros = time.iter().fold(0, |micros, byte| micros << 8 | u64::from(*byte));
    (random.len() == 4).then_some((*identity, micros.into()))
}

/// The fields of a certificate that decide whether it is revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuance {
    /// The identity in the certificate.
    pub identity: Identity,
    /// The time of issue. If the serial number does not have it, this is `notBefore`, which is never later.
    pub issued: IssueTime,
    pub(crate) identity_hash: IdentityHash,
    pub(crate) serial: Vec<u8>,
}

impl Issuance {
    /// Reads the fields from a certificate, without verifying it.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed or has no identity.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let identity = Identity::from_certificate(certificate)?;
        let identity_hash = hash_identity(&identity.to_string());
        let serial = parse_certificate(certificate)?.raw_serial().to_vec();
        let issued = match decode(&serial) {
            Some((hash, issued)) if hash == identity_hash => issued,
            _ => to_issue_time(Validity::from_certificate(certificate)?.not_before.to_system_time()),
        };
        Ok(Self { identity, issued, identity_hash, serial })
    }
}
