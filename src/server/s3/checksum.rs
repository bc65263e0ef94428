//! Computes the MD5 of a request body for its ETag, and verifies the checksums that the client sent.
//!
//! Recent SDKs send the checksum in a trailer, which `s3s` extracts from the body. Checksums are verified before the
//! object's manifest is written.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::TryStreamExt as _;
use quorate_model::objects::{ByteSource, ObjectDigest};
use s3s::TrailingHeaders;
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum as _, Crc32, Crc32c, Crc64Nvme, Md5, Sha1, Sha256};

use super::request::BodyStream;

/// An upload whose body does not match its declared length or checksum. The stored object is
/// unchanged, and a retry is safe.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChecksumError {
    /// The body does not match a checksum that the client sent.
    #[error(
        "{name} mismatch: expected {expected}, computed {found}; the body may have been corrupted in transit; \
         retry the upload"
    )]
    Mismatch {
        /// The name of the checksum header.
        name: String,
        /// The checksum that the client sent.
        expected: String,
        /// The checksum of the received bytes.
        found: String,
    },
    /// A declared checksum is missing or is not valid base64.
    #[error("cannot verify {name}: the checksum is missing or is not valid base64")]
    Invalid {
        /// The name of the checksum header.
        name: String,
    },
    /// The length of the body differs from the declared length.
    #[error("body length mismatch: the request declared a length of {expected}, but the actual length is {found}")]
    LengthMismatch {
        /// The number of bytes received.
        found: u64,
        /// The number of bytes that the client declared.
        expected: u64,
    },
}

/// A shared handle that computes the MD5 and other checksums of a streaming body.
#[derive(Clone)]
pub(super) struct BodyHasher(Arc<Mutex<HasherState>>);

/// The running checksums and byte count of an S3 request body.
struct HasherState {
    md5: Md5,
    checksums: ChecksumHasher,
    bytes: u64,
}

/// The checksums and length that a request declares for its body, in headers or trailers.
pub(super) struct ExpectedChecksums {
    headers: HeaderMap,
    trailers: Option<TrailingHeaders>,
    /// Header names of checksums to compute without verifying, for a copied object.
    compute_only: Vec<String>,
}

const MD5: &str = "content-md5";
const TRAILER: &str = "x-amz-trailer";
const LENGTH: &str = "x-amz-decoded-content-length";
const PREFIX: &str = "x-amz-checksum-";
/// The supported checksum algorithms, as suffixes of `x-amz-checksum-` headers.
const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// Returns the header name for a checksum algorithm, such as `x-amz-checksum-crc32`.
pub(super) fn checksum_header(algorithm: &str) -> String {
    format!("{PREFIX}{algorithm}")
}

/// Returns the algorithm of a supported checksum header, or `None` for any other header.
pub(super) fn checksum_name(header: &str) -> Option<&str> {
    header.strip_prefix(PREFIX).filter(|algorithm| ALGORITHMS.contains(algorithm))
}

/// Returns the name of the first checksum header or trailer that uses an unsupported algorithm.
pub(super) fn unknown_checksum(headers: &HeaderMap) -> Option<&str> {
    let trailers = headers.get_all(TRAILER).iter().filter_map(|names| names.to_str().ok());
    let mut names = headers.keys().map(HeaderName::as_str).chain(trailers.flat_map(|names| names.split(',')));
    let is_known =
        |algorithm: &str| ALGORITHMS.contains(&algorithm) || ["algorithm", "mode", "type"].contains(&algorithm);
    names.find(|name| name.trim().strip_prefix(PREFIX).is_some_and(|algorithm| !is_known(algorithm)))
}

impl ExpectedChecksums {
    pub(super) fn from_request(headers: &HeaderMap, trailers: Option<TrailingHeaders>) -> Self {
        Self { headers: headers.clone(), trailers, compute_only: Vec::new() }
    }

    /// Creates the settings for a server-side copy, which verifies nothing and computes the named checksum headers.
    pub(super) fn for_copy(compute_only: impl IntoIterator<Item = String>) -> Self {
        Self { headers: HeaderMap::new(), trailers: None, compute_only: compute_only.into_iter().collect() }
    }

    /// Returns the client's checksums, to be echoed in the response after the body is verified.
    pub(super) fn response_headers(&self) -> HeaderMap {
        let names = ALGORITHMS.iter().map(|algorithm| checksum_header(algorithm));
        let header = |name: String| {
            let value = HeaderValue::try_from(self.checksum(&name)?).ok()?;
            Some((HeaderName::try_from(name).ok()?, value))
        };
        names.filter_map(header).collect()
    }

    /// Returns the value of the checksum `name` from the request's headers or trailers.
    fn checksum(&self, name: &str) -> Option<String> {
        let text = |headers: &HeaderMap| headers.get(name)?.to_str().ok().map(|value| value.trim().to_owned());
        text(&self.headers).or_else(|| self.trailers.as_ref().and_then(|trailers| trailers.read(text).flatten()))
    }

    fn has(&self, name: &str) -> bool {
        let trailer = self.headers.get_all(TRAILER).iter().filter_map(|value| value.to_str().ok());
        self.headers.contains_key(name)
            || self.compute_only.iter().any(|candidate| candidate == name)
            || trailer.flat_map(|names| names.split(',')).any(|found| found.trim() == name)
    }
}

impl BodyHasher {
    /// Creates a hasher for MD5 and all checksum algorithms that the request declares.
    pub(super) fn new(declared: &ExpectedChecksums) -> Self {
        let has = |name: &str| declared.has(&checksum_header(name));
        let checksums = ChecksumHasher {
            crc32: has("crc32").then(Crc32::new),
            crc32c: has("crc32c").then(Crc32c::new),
            sha1: has("sha1").then(Sha1::new),
            sha256: has("sha256").then(Sha256::new),
            crc64nvme: has("crc64nvme").then(Crc64Nvme::new),
        };
        Self(Arc::new(Mutex::new(HasherState { md5: Md5::new(), checksums, bytes: 0 })))
    }

    /// Returns a stream that hashes `body` as it is read.
    pub(super) fn wrap(&self, body: BodyStream) -> impl ByteSource + use<> {
        let hasher = self.clone();
        body.inspect_ok(move |bytes| hasher.update(bytes))
    }

    pub(super) fn update(&self, bytes: &[u8]) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.md5.update(bytes);
        state.checksums.update(bytes);
        state.bytes += bytes.len() as u64;
    }

    /// Verifies the body against its declared length and checksums, and returns its ETag and checksums.
    pub(super) fn finish(&self, declared: &ExpectedChecksums) -> io::Result<ObjectDigest> {
        let empty = HasherState { md5: Md5::new(), checksums: ChecksumHasher::default(), bytes: 0 };
        let state = std::mem::replace(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner), empty);
        let length = declared.headers.get(LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        if let Some(expected) = length.filter(|expected| *expected != state.bytes) {
            return Err(io::Error::other(ChecksumError::LengthMismatch { found: state.bytes, expected }));
        }
        let md5 = state.md5.finalize();
        let checksums = state.checksums.finalize();
        let of_md5 = declared.has(MD5).then(|| STANDARD.encode(md5));
        let found = [
            (MD5.to_owned(), of_md5),
            (checksum_header("crc32"), checksums.checksum_crc32),
            (checksum_header("crc32c"), checksums.checksum_crc32c),
            (checksum_header("sha1"), checksums.checksum_sha1),
            (checksum_header("sha256"), checksums.checksum_sha256),
            (checksum_header("crc64nvme"), checksums.checksum_crc64nvme),
        ];
        let mut object_digest = ObjectDigest::from(hex(&md5));
        for (name, found) in found {
            let Some(found) = found else { continue };
            if name != MD5 {
                object_digest.headers.insert(name.clone(), found.clone());
            }
            if declared.compute_only.contains(&name) {
                continue;
            }
            let Some(expected) = declared.checksum(&name) else {
                return Err(io::Error::other(ChecksumError::Invalid { name }));
            };
            if STANDARD.decode(&expected).is_err() {
                return Err(io::Error::other(ChecksumError::Invalid { name }));
            }
            if expected != found {
                return Err(io::Error::other(ChecksumError::Mismatch { name, expected, found }));
            }
        }
        Ok(object_digest)
    }
}

/// Returns the ETag of a multipart object in the AWS format: the MD5 of the parts' MD5s, a hyphen and the part count.
pub(super) fn multipart_etag<'a>(etags: impl ExactSizeIterator<Item = &'a str>) -> String {
    let (mut md5, count) = (Md5::new(), etags.len());
    for etag in etags {
        // Parts uploaded by the Rust client have no MD5, so hash the text of their ETag instead.
        md5.update(&unhex(etag).unwrap_or_else(|| etag.as_bytes().to_vec()));
    }
    format!("{}-{count}", hex(&md5.finalize()))
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

pub(super) fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    if digits.len().is_multiple_of(2) { digits.chunks(2).map(byte).collect() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declared(headers: &[(&'static str, &str)]) -> ExpectedChecksums {
        let headers = headers.iter().map(|(name, value)| ((*name).try_into().unwrap(), value.parse().unwrap()));
        ExpectedChecksums::from_request(&headers.collect(), None)
    }

    fn verify(headers: &[(&'static str, &str)]) -> Result<String, String> {
        let declared = declared(headers);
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
        let (copied, checksum) =
            (ExpectedChecksums::for_copy(Some("x-amz-checksum-crc32".to_owned())), "NhCmhg==".to_owned());
        let hasher = BodyHasher::new(&copied);
        hasher.update(b"hello");
        assert_eq!(hasher.finish(&copied).unwrap().headers, [("x-amz-checksum-crc32".to_owned(), checksum)].into());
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
    fn multipart_etag_matches_the_aws_format() {
        // Equivalent to `aws s3api complete-multipart-upload` with two parts that both contain "hello".
        let part = "5d41402abc4b2a76b9719d911017c592";
        let etag = multipart_etag([part, part].into_iter());
        let mut md5 = Md5::new();
        md5.update(&unhex(part).unwrap());
        md5.update(&unhex(part).unwrap());
        assert_eq!(etag, format!("{}-2", hex(&md5.finalize())));
    }
}
