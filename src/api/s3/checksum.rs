//! Computes the MD5 of a request body for its ETag, and verifies the checksums that the client sent.
//!
//! Recent SDKs send the checksum in a trailer, which follows the body. Checksums are verified before the object's
//! manifest is written.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use aws_lc_rs::digest;
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use fast_md5::Md5;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use quorate_model::objects::{ByteSource, ChecksumType, ObjectDigest, ObjectLabels};

use crate::auth::Trailers;
use crate::error::{S3Error, S3ErrorCode, S3Result, s3_error};
use crate::request::{BodyStream, header_text};
use crate::response::set_header;

pub(super) const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";
pub(super) const TYPE_HEADER: &str = "x-amz-checksum-type";
const SDK_ALGORITHM: &str = "x-amz-sdk-checksum-algorithm";
const MD5: &str = "content-md5";
const TRAILER: &str = "x-amz-trailer";
const LENGTH: &str = "x-amz-decoded-content-length";
const PREFIX: &str = "x-amz-checksum-";
/// The name and the header of each supported checksum algorithm.
pub(super) const ALGORITHMS: [(&str, &str); 5] = [
    ("crc32", "x-amz-checksum-crc32"),
    ("crc32c", "x-amz-checksum-crc32c"),
    ("crc64nvme", "x-amz-checksum-crc64nvme"),
    ("sha1", "x-amz-checksum-sha1"),
    ("sha256", "x-amz-checksum-sha256"),
];
/// The algorithms for which the checksums of parts can be combined into a full-object checksum.
pub(super) const CRC_ALGORITHMS: [(&str, CrcAlgorithm); 3] = [
    ("crc32", CrcAlgorithm::Crc32IsoHdlc),
    ("crc32c", CrcAlgorithm::Crc32Iscsi),
    ("crc64nvme", CrcAlgorithm::Crc64Nvme),
];

/// Returns the header name of a supported algorithm.
pub(super) fn checksum_header(algorithm: &str) -> Option<&'static str> {
    ALGORITHMS.iter().find(|(name, _)| *name == algorithm).map(|(_, header)| *header)
}

/// Returns the algorithm of a supported checksum header, or `None` for any other header.
pub(super) fn checksum_name(header: &str) -> Option<&'static str> {
    ALGORITHMS.iter().find(|(_, known)| known.eq_ignore_ascii_case(header)).map(|(name, _)| *name)
}

/// Returns the algorithm of the checksum that a request asks the server to compute.
pub(super) fn parse_algorithm(headers: &HeaderMap) -> S3Result<Option<&'static str>> {
    let parse = |text| checksum_name(&format!("{PREFIX}{text}")).ok_or_else(|| unsupported(text));
    header_text(headers, ALGORITHM_HEADER).map(parse).transpose()
}

fn unsupported(name: &str) -> S3Error {
    s3_error!(NotImplemented, "{name}: checksum algorithm not supported; use CRC32, CRC32C, CRC64NVME, SHA1 or SHA256")
}

pub(super) const fn type_name(checksum_type: ChecksumType) -> &'static str {
    match checksum_type {
        ChecksumType::Composite => "COMPOSITE",
        ChecksumType::FullObject => "FULL_OBJECT",
    }
}

pub(super) fn parse_type(headers: &HeaderMap) -> S3Result<Option<ChecksumType>> {
    match header_text(headers, TYPE_HEADER).map(str::to_ascii_uppercase).as_deref() {
        None => Ok(None),
        Some("COMPOSITE") => Ok(Some(ChecksumType::Composite)),
        Some("FULL_OBJECT") => Ok(Some(ChecksumType::FullObject)),
        Some(_) => Err(s3_error!(InvalidRequest, "invalid {TYPE_HEADER}; use COMPOSITE or FULL_OBJECT")),
    }
}

/// Returns the names of a request's checksum headers, and of its announced trailers.
fn declared_names(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let names = headers.iter().filter(|(_, value)| !value.is_empty()).map(|(name, _)| name.as_str());
    let names = names.filter(|name| !matches!(name.strip_prefix(PREFIX), None | Some("algorithm" | "mode" | "type")));
    names.chain(header_text(headers, TRAILER).into_iter().flat_map(|names| names.split(',').map(str::trim)))
}

/// Checks that a request declares at most one checksum, and that its algorithm is supported.
pub(super) fn validate_checksum_headers(headers: &HeaderMap) -> S3Result<()> {
    let mut declared = None;
    for name in declared_names(headers) {
        checksum_name(name).ok_or_else(|| unsupported(name))?;
        if let Some(other) = declared.replace(name) {
            return Err(s3_error!(InvalidRequest, "the request has both {other} and {name}; send only one checksum"));
        }
    }
    if declared.is_none() && header_text(headers, SDK_ALGORITHM).is_some() {
        return Err(s3_error!(InvalidRequest, "{SDK_ALGORITHM} needs an {PREFIX}* header or trailer"));
    }
    Ok(())
}

/// The checksum of an object or a part.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checksum<'a> {
    pub(super) algorithm: &'static str,
    /// The value in base64. That of a composite checksum ends with a hyphen and the number of parts.
    pub(super) value: &'a str,
}

impl<'a> Checksum<'a> {
    /// Returns the checksum that is stored with an object.
    pub(super) fn of(labels: &'a ObjectLabels) -> Option<Self> {
        Self::all(&labels.headers).next()
    }

    /// Returns the checksum with this algorithm among stored headers.
    pub(super) fn find(headers: &'a BTreeMap<String, String>, algorithm: &str) -> Option<Self> {
        Self::all(headers).find(|checksum| checksum.algorithm == algorithm)
    }

    fn all(headers: &'a BTreeMap<String, String>) -> impl Iterator<Item = Self> {
        headers.iter().filter_map(|(name, value)| Some(Self { algorithm: checksum_name(name)?, value }))
    }

    /// Returns the type of an object's checksum.
    pub(super) fn type_name(self) -> &'static str {
        type_name(if self.value.contains('-') { ChecksumType::Composite } else { ChecksumType::FullObject })
    }

    pub(super) fn set_header(self, headers: &mut HeaderMap) {
        set_header(headers, checksum_header(self.algorithm).expect("the algorithm is supported"), self.value);
    }
}

/// The checksums and length that a request declares for its body. The default declares nothing.
#[derive(Default)]
pub(super) struct ExpectedChecksums {
    length: Option<u64>,
    md5: Option<String>,
    algorithm: Option<&'static str>,
    /// The checksum with `algorithm`, unless it is in `trailers`.
    value: Option<String>,
    trailers: Option<Trailers>,
}

impl ExpectedChecksums {
    /// Reads headers that have passed [`validate_checksum_headers`].
    pub(super) fn from_request(headers: &HeaderMap, trailers: Option<Trailers>) -> Self {
        let algorithm = declared_names(headers).find_map(checksum_name);
        Self {
            length: header_text(headers, LENGTH).and_then(|length| length.parse().ok()),
            md5: headers.get(MD5).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()),
            algorithm,
            value: algorithm.and_then(|algorithm| declared_value(headers, algorithm)),
            trailers,
        }
    }

    pub(super) const fn algorithm(&self) -> Option<&'static str> {
        self.algorithm
    }

    /// Removes the checksum if it was sent as a header, and returns its algorithm and value.
    pub(super) fn take_header(&mut self) -> Option<(&'static str, String)> {
        let value = self.value.take()?;
        Some((self.algorithm.take()?, value))
    }

    fn verify(&self, length: u64, md5: &[u8], computed: &BTreeMap<String, String>) -> S3Result<()> {
        if let Some(expected) = self.length.filter(|expected| *expected != length) {
            return Err(s3_error!(
                IncompleteBody,
                "the request declared a body length of {expected}, but the actual length is {length}"
            ));
        }
        if let Some(expected) = &self.md5 {
            compare(MD5, expected.trim(), &STANDARD.encode(md5))?;
        }
        let Some(algorithm) = self.algorithm else { return Ok(()) };
        let trailer = || declared_value(self.trailers.as_ref()?.get()?, algorithm);
        let found = computed.iter().find(|(name, _)| checksum_name(name) == Some(algorithm));
        let (name, found) = found.expect("the hasher computes the declared checksum");
        compare(name, &self.value.clone().or_else(trailer).unwrap_or_default(), found)
    }
}

fn declared_value(headers: &HeaderMap, algorithm: &str) -> Option<String> {
    Some(header_text(headers, checksum_header(algorithm)?)?.trim().to_owned())
}

fn compare(name: &str, expected: &str, found: &str) -> S3Result<()> {
    if expected == found {
        return Ok(());
    }
    if expected.len() != found.len() || STANDARD.decode(expected).is_err() {
        let code = if name == MD5 { S3ErrorCode::InvalidDigest } else { S3ErrorCode::InvalidRequest };
        let message = format!("{name} is missing or is not valid base64 of {} characters", found.len());
        return Err(S3Error::with_message(code, message));
    }
    Err(s3_error!(
        BadDigest,
        "{name} mismatch: expected {expected}, computed {found}; the body may have been corrupted in transit; retry \
         the upload"
    ))
}

/// A shared handle that computes the MD5 and other checksums of a streaming body.
#[derive(Clone)]
pub(super) struct BodyHasher(Arc<Mutex<HasherState>>);

/// The running checksums and byte count of an S3 request body.
struct HasherState {
    md5: Md5,
    /// The header and the state of each checksum.
    checksums: Vec<(&'static str, ChecksumHasher)>,
    bytes: u64,
}

impl HasherState {
    fn new(checksums: Vec<(&'static str, ChecksumHasher)>) -> Self {
        Self { md5: Md5::new(), checksums, bytes: 0 }
    }
}

/// The state of one checksum.
enum ChecksumHasher {
    Crc(CrcAlgorithm, Box<crc_fast::Digest>),
    Sha(Box<digest::Context>),
}

impl ChecksumHasher {
    fn new(algorithm: &str) -> Self {
        match (algorithm, CRC_ALGORITHMS.into_iter().find(|(name, _)| *name == algorithm)) {
            (_, Some((_, crc))) => Self::Crc(crc, crc_fast::Digest::new(crc).into()),
            ("sha1", _) => Self::Sha(digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY).into()),
            ("sha256", _) => Self::Sha(digest::Context::new(&digest::SHA256).into()),
            _ => unreachable!("the algorithm is one of `ALGORITHMS`"),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(_, state) => state.update(bytes),
            Self::Sha(state) => state.update(bytes),
        }
    }

    /// Returns the checksum in base64.
    fn finish(self) -> String {
        match self {
            Self::Crc(CrcAlgorithm::Crc64Nvme, state) => STANDARD.encode(state.finalize().to_be_bytes()),
            Self::Crc(_, state) => STANDARD.encode(&state.finalize().to_be_bytes()[4..]),
            Self::Sha(state) => STANDARD.encode(state.finish()),
        }
    }
}

impl BodyHasher {
    /// Creates a hasher for MD5 and the checksum that the request declares.
    pub(super) fn new(declared: &ExpectedChecksums) -> Self {
        Self::with_algorithms(declared, &[])
    }

    /// Like [`Self::new`], but also computes `algorithms`.
    pub(super) fn with_algorithms(declared: &ExpectedChecksums, algorithms: &[&str]) -> Self {
        let has = |name: &str| declared.algorithm == Some(name) || algorithms.contains(&name);
        let selected = ALGORITHMS.into_iter().filter(|(name, _)| has(name));
        let checksums = selected.map(|(name, header)| (header, ChecksumHasher::new(name))).collect();
        Self(Arc::new(Mutex::new(HasherState::new(checksums))))
    }

    /// Returns a stream that hashes `body` as it is read.
    pub(super) fn wrap(&self, body: BodyStream) -> impl ByteSource + use<> {
        let hasher = self.clone();
        body.inspect_ok(move |bytes| hasher.update(bytes))
    }

    pub(super) fn update(&self, bytes: &[u8]) {
        let mut state = self.0.lock();
        state.md5.update(bytes);
        for (_, checksum) in &mut state.checksums {
            checksum.update(bytes);
        }
        state.bytes += bytes.len() as u64;
    }

    /// Verifies the body against its declared length and checksums, and returns its ETag and checksums.
    pub(super) fn finish(&self, declared: &ExpectedChecksums) -> io::Result<ObjectDigest> {
        let state = std::mem::replace(&mut *self.0.lock(), HasherState::new(Vec::new()));
        let md5 = state.md5.finalize();
        let headers = state.checksums.into_iter().map(|(header, state)| (header.to_owned(), state.finish())).collect();
        declared.verify(state.bytes, &md5, &headers).map_err(io::Error::other)?;
        Ok(ObjectDigest { headers, ..hex::encode(md5).into() })
    }
}

/// Returns the ETag of a multipart object in the AWS format: the MD5 of the parts' MD5s, a hyphen and the part count.
pub(super) fn multipart_etag<'a>(etags: impl ExactSizeIterator<Item = &'a str>) -> String {
    let mut md5 = Md5::new();
    let count = etags.len();
    for etag in etags {
        // The parts of an unfinished restore have no MD5, so hash the text of their ETag instead.
        md5.update(&hex::decode(etag).unwrap_or_else(|_| etag.as_bytes().to_vec()));
    }
    format!("{}-{count}", hex::encode(md5.finalize()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(headers: &[(&'static str, &str)]) -> Result<String, String> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        validate_checksum_headers(&headers).map_err(|error| error.to_string())?;
        let declared = ExpectedChecksums::from_request(&headers, None);
        let hasher = BodyHasher::new(&declared);
        hasher.update(b"hel");
        hasher.update(b"lo");
        hasher.finish(&declared).map(|object_digest| object_digest.etag).map_err(|error| error.to_string())
    }

    #[test]
    fn body_is_verified_against_declared_checksums_and_length() {
        const HELLO: &str = "5d41402abc4b2a76b9719d911017c592";
        assert_eq!(verify(&[]).unwrap(), HELLO);
        assert_eq!(
            verify(&[("content-md5", "XUFAKrxLKna5cZ2REBfFkg=="), ("x-amz-checksum-crc32", "NhCmhg==")]).unwrap(),
            HELLO
        );
        let two = [("x-amz-checksum-crc32", "NhCmhg=="), (TRAILER, "X-Amz-Checksum-Sha1")];
        assert!(verify(&two).unwrap_err().contains("only one checksum"));
        assert!(verify(&[(SDK_ALGORITHM, "CRC32")]).unwrap_err().contains("header or trailer"));
        assert!(verify(&[("content-md5", "XUFAKrxLKna5cZ2REBfFkA==")]).unwrap_err().contains("content-md5 mismatch"));
        assert!(
            verify(&[("x-amz-checksum-crc32", "NhCmhw==")])
                .unwrap_err()
                .contains("x-amz-checksum-crc32 mismatch: expected NhCmhw==, computed NhCmhg==")
        );
        assert!(verify(&[("x-amz-checksum-sha256", "no")]).unwrap_err().contains("not valid base64"));
        assert!(verify(&[("x-amz-trailer", "x-amz-checksum-crc32")]).unwrap_err().contains("missing"));
        assert!(
            verify(&[("x-amz-decoded-content-length", "6")])
                .unwrap_err()
                .contains("length of 6, but the actual length is 5")
        );
    }

    #[test]
    fn etag_matches_another_md5_for_any_length_and_split() {
        let body: Vec<u8> = (0..=u8::MAX).rev().step_by(3).cycle().take(260).collect();
        let declared = ExpectedChecksums::default();
        for length in 0..=body.len() {
            let expected = hex::encode(<md5::Md5 as md5::Digest>::digest(&body[..length]));
            for piece_bytes in [1, 55, 64, 65, 260] {
                let hasher = BodyHasher::new(&declared);
                body[..length].chunks(piece_bytes).for_each(|piece| hasher.update(piece));
                assert_eq!(hasher.finish(&declared).unwrap().etag, expected, "{length} in pieces of {piece_bytes}");
            }
        }
    }

    #[test]
    fn sha_checksums_have_their_known_values() {
        verify(&[("x-amz-checksum-sha1", "qvTGHdzF6KLavt4PO0gs2a6pQ00=")]).unwrap();
        verify(&[("x-amz-checksum-sha256", "LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=")]).unwrap();
    }

    #[test]
    fn multipart_etag_matches_the_aws_format() {
        // Equivalent to `aws s3api complete-multipart-upload` with two parts that both contain "hello".
        let part = "5d41402abc4b2a76b9719d911017c592";
        let etag = multipart_etag([part, part].into_iter());
        let mut md5 = Md5::new();
        md5.update(&hex::decode(part).unwrap());
        md5.update(&hex::decode(part).unwrap());
        assert_eq!(etag, format!("{}-2", hex::encode(md5.finalize())));
    }
}
