//! Validation of the object size, part checksums and object checksum in a `CompleteMultipartUpload` request.
//!
//! No object data is read. The object checksum is either composite (a checksum of the parts' checksums) or, for CRCs, a
//! full-object checksum that is combined from the parts' CRCs and sizes. Clients do not always specify the type, so
//! both are accepted.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum_combine};
use quorate_model::objects::ListedPart;
use s3s::dto::CompletedPart;

use super::checksum::{BodyHasher, ChecksumError, ExpectedChecksums, checksum_header, checksum_name};

/// Verifies the size and checksums in a `CompleteMultipartUpload` request against the uploaded parts that it selects.
pub(super) fn check(
    headers: &HeaderMap,
    declared: &[CompletedPart],
    parts: &[ListedPart],
) -> Result<(), ChecksumError> {
    let found: u64 = parts.iter().map(|part| part.extent.size).sum();
    let expected = super::request::header_text(headers, "x-amz-mp-object-size")
        .map_or(found, |size| size.parse().unwrap_or(u64::MAX));
    if found != expected {
        return Err(ChecksumError::LengthMismatch { found, expected });
    }
    for (declared, part) in declared.iter().zip(parts) {
        for (algorithm, expected) in part_checksums(declared) {
            let found = part.checksums.get(&checksum_header(algorithm)).cloned();
            compare(format!("part {} {algorithm}", part.number), expected, found)?;
        }
    }
    for (algorithm, value) in headers.iter().filter_map(|(name, value)| Some((checksum_name(name.as_str())?, value))) {
        let expected = value.to_str().unwrap_or_default();
        let expected = expected.strip_suffix(&format!("-{}", parts.len())).unwrap_or(expected);
        let full_object = full_object_checksum(algorithm, parts).filter(|found| found == expected);
        compare(format!("object {algorithm}"), expected, full_object.or_else(|| composite_checksum(algorithm, parts)))?;
    }
    Ok(())
}

fn compare(name: String, expected: &str, found: Option<String>) -> Result<(), ChecksumError> {
    match found {
        Some(found) if found == expected => Ok(()),
        Some(found) => Err(ChecksumError::Mismatch { name, expected: expected.to_owned(), found }),
        None => Err(ChecksumError::Invalid { name }),
    }
}

/// Returns the checksums that the request declares for a part, skipping the empty elements that some clients send.
fn part_checksums(part: &CompletedPart) -> impl Iterator<Item = (&'static str, &str)> {
    let checksums = [
        ("crc32", &part.checksum_crc32),
        ("crc32c", &part.checksum_crc32c),
        ("crc64nvme", &part.checksum_crc64nvme),
        ("sha1", &part.checksum_sha1),
        ("sha256", &part.checksum_sha256),
    ];
    checksums
        .into_iter()
        .filter_map(|(algorithm, value)| Some((algorithm, value.as_deref().filter(|value| !value.is_empty())?)))
}

/// Returns a part's decoded checksum, or `None` if it was uploaded without this algorithm.
fn stored_checksum(algorithm: &str, part: &ListedPart) -> Option<Vec<u8>> {
    STANDARD.decode(part.checksums.get(&checksum_header(algorithm))?).ok()
}

fn composite_checksum(algorithm: &str, parts: &[ListedPart]) -> Option<String> {
    let wanted = ExpectedChecksums::for_copy(Some(checksum_header(algorithm)));
    let hasher = BodyHasher::new(&wanted);
    for part in parts {
        hasher.update(&stored_checksum(algorithm, part)?);
    }
    hasher.finish(&wanted).ok()?.headers.into_values().next()
}

fn full_object_checksum(name: &str, parts: &[ListedPart]) -> Option<String> {
    let (algorithm, bytes) = match name {
        "crc32" => (CrcAlgorithm::Crc32IsoHdlc, 4),
        "crc32c" => (CrcAlgorithm::Crc32Iscsi, 4),
        "crc64nvme" => (CrcAlgorithm::Crc64Nvme, 8),
        _ => return None,
    };
    // The CRC of empty input is zero for all three algorithms.
    let mut combined = 0;
    for part in parts.iter().filter(|part| part.extent.size > 0) {
        let next = stored_checksum(name, part)?.into_iter().fold(0, |number: u64, byte| number << 8 | u64::from(byte));
        combined = checksum_combine(algorithm, combined, next, part.extent.size);
    }
    Some(STANDARD.encode(&combined.to_be_bytes()[8 - bytes..]))
}
