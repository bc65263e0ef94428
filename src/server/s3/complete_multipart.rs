//! What somebody says of an object when its parts are put together: its size, their checksums, and one of the whole.
//!
//! No byte is read again for that. The checksum of the whole is either one over those of the parts, or, of a CRC, the
//! one of all bytes, which follows from theirs and their sizes. Clients do not always say which they mean.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum_combine};
use quorate_model::objects::ListedPart;
use s3s::dto::{CompleteMultipartUploadInput, CompletedPart};

use super::checksum::{Announced, Digest, DigestError, checksum_header, checksum_name};

/// Compares all of it with the parts that were chosen.
pub(super) fn check(
    headers: &HeaderMap,
    input: &CompleteMultipartUploadInput,
    parts: &[ListedPart],
) -> Result<(), DigestError> {
    let found: u64 = parts.iter().map(|part| part.piece.size).sum();
    let expected = input.mpu_object_size.map_or(found, i64::cast_unsigned);
    if found != expected {
        return Err(DigestError::Short { found, expected });
    }
    let named = input.multipart_upload.iter().flat_map(|upload| upload.parts.iter().flatten());
    for (named, part) in named.zip(parts) {
        for (sum, expected) in sums_of(named) {
            let found = part.sums.get(&checksum_header(sum)).cloned();
            compare(format!("{sum} of part {}", part.number), expected, found)?;
        }
    }
    for (sum, value) in headers.iter().filter_map(|(name, value)| Some((checksum_name(name.as_str())?, value))) {
        let expected = value.to_str().unwrap_or_default();
        let expected = expected.strip_suffix(&format!("-{}", parts.len())).unwrap_or(expected);
        let of_bytes = of_all_bytes(sum, parts).filter(|found| found == expected);
        compare(format!("{sum} of all parts"), expected, of_bytes.or_else(|| of_all_sums(sum, parts)))?;
    }
    Ok(())
}

fn compare(name: String, expected: &str, found: Option<String>) -> Result<(), DigestError> {
    match found {
        Some(found) if found == expected => Ok(()),
        Some(found) => Err(DigestError::Other { name, expected: expected.to_owned(), found }),
        None => Err(DigestError::Unreadable { name }),
    }
}

/// The checksums that a request names of a part. Some clients send empty elements for the others.
fn sums_of(part: &CompletedPart) -> impl Iterator<Item = (&'static str, &str)> {
    let sums = [
        ("crc32", &part.checksum_crc32),
        ("crc32c", &part.checksum_crc32c),
        ("crc64nvme", &part.checksum_crc64nvme),
        ("sha1", &part.checksum_sha1),
        ("sha256", &part.checksum_sha256),
    ];
    sums.into_iter().filter_map(|(sum, value)| Some((sum, value.as_deref().filter(|value| !value.is_empty())?)))
}

/// None where the part came without this checksum.
fn kept(sum: &str, part: &ListedPart) -> Option<Vec<u8>> {
    STANDARD.decode(part.sums.get(&checksum_header(sum))?).ok()
}

fn of_all_sums(sum: &str, parts: &[ListedPart]) -> Option<String> {
    let wanted = Announced::of_copy(Some(checksum_header(sum)));
    let digest = Digest::of(&wanted);
    for part in parts {
        digest.add(&kept(sum, part)?);
    }
    digest.seal(&wanted).ok()?.headers.into_values().next()
}

fn of_all_bytes(sum: &str, parts: &[ListedPart]) -> Option<String> {
    let (algorithm, bytes) = match sum {
        "crc32" => (CrcAlgorithm::Crc32IsoHdlc, 4),
        "crc32c" => (CrcAlgorithm::Crc32Iscsi, 4),
        "crc64nvme" => (CrcAlgorithm::Crc64Nvme, 8),
        _ => return None,
    };
    // That of no bytes, with all three.
    let mut all = 0;
    for part in parts.iter().filter(|part| part.piece.size > 0) {
        let next = kept(sum, part)?.into_iter().fold(0, |number: u64, byte| number << 8 | u64::from(byte));
        all = checksum_combine(algorithm, all, next, part.piece.size);
    }
    Some(STANDARD.encode(&all.to_be_bytes()[8 - bytes..]))
}
