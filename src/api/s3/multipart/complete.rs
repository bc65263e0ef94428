//! The `CompleteMultipartUpload` operation.
//!
//! No object data is read. A composite checksum is computed over the checksums of the parts, and a full-object CRC is
//! combined from their CRCs and sizes.

use std::io;

use axum::http::HeaderMap;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::checksum_combine;
use quorate_model::objects::{
    ChecksumMode, ChecksumType, EarlierAttempt, ListedPart, ObjectDigest, ObjectError, ObjectInfo, PartSelection,
    VersionId, Versioning,
};

use super::{find_upload, parse_id, part_number, requested_id};
use crate::buckets::versioning;
use crate::checksum::{
    ALGORITHMS, BodyHasher, CRC_ALGORITHMS, Checksum, ExpectedChecksums, TYPE_HEADER, checksum_header, multipart_etag,
    parse_type, type_name,
};
use crate::error::{S3Result, no_such_upload, s3_error, to_s3_error};
use crate::objects::{set_version, write_condition};
use crate::request::S3Request;
use crate::xml::{XmlElement, malformed};
use crate::xml_writer::XmlWriter;

const SIZE_HEADER: &str = "x-amz-mp-object-size";
const UNSUPPORTED_CHECKSUMS: [&str; 5] =
    ["ChecksumMD5", "ChecksumSHA512", "ChecksumXXHASH3", "ChecksumXXHASH64", "ChecksumXXHASH128"];

/// The algorithms and values of the checksums that a request lists for one part.
type DeclaredChecksums = Vec<(&'static str, String)>;

pub(crate) async fn complete(request: &S3Request) -> S3Result<Response> {
    // The `x-amz-checksum-*` header of this operation describes the object rather than the body.
    let mut expected = request.checksums();
    let object_checksum = expected.take_header();
    let document = request.read_document(&expected).await?;
    let mut completion = Box::pin(complete_upload(request, &document, object_checksum));
    tokio::select! {
        biased;
        response = &mut completion => return response,
        () = allow_early_response(request) => {}
    }
    completion.await
}

/// Lets a slow completion be [kept alive](crate::keep_alive), if its response is known to need no version ID.
async fn allow_early_response(request: &S3Request) {
    tokio::time::sleep(request.shared.keep_alive.prepare_delay).await;
    if matches!(versioning::read(request).await, Ok(Versioning::Disabled)) {
        request.early_headers.set(HeaderMap::new());
    }
}

/// Completes the upload with the parts that `document` lists. `object_checksum` is an algorithm and a value.
async fn complete_upload(
    request: &S3Request,
    document: &[u8],
    object_checksum: Option<(&'static str, String)>,
) -> S3Result<Response> {
    let parts = XmlElement::parse(document, "CompleteMultipartUpload")?.fields(|upload| Ok(upload.all("Part")))?;
    let (selected, declared): (Vec<_>, Vec<_>) = parts.into_iter().map(parse_part).collect::<S3Result<_>>()?;
    if selected.is_empty() {
        return Err(malformed("the request lists no Part"));
    }
    // The retry of a successful completion finds no upload, and responds with the stored checksum.
    let mode = find_upload(request).await?.and_then(|upload| upload.checksum);
    let checksum_type = match (parse_type(&request.headers)?, mode.as_ref().map(|mode| mode.checksum_type)) {
        (Some(declared), Some(created)) if declared != created => {
            let created = type_name(created);
            return Err(s3_error!(InvalidRequest, "{TYPE_HEADER} must be {created}, as when the upload was created"));
        }
        (declared, created) => declared.or(created),
    };
    let digest = |parts: &[ListedPart]| {
        verify_size(request, parts)?;
        verify_parts(mode.as_ref(), &declared, parts)?;
        if let Some((algorithm, value)) = &object_checksum {
            verify_object(Checksum { algorithm, value }, checksum_type, parts)?;
        }
        S3Result::<_>::Ok(object_digest(mode.as_ref(), parts))
    };
    let id = requested_id(request);
    let upload = parse_id(id).ok_or_else(|| no_such_upload(id))?;
    let objects = request.objects();
    let condition = write_condition(&request.headers)?;
    let completion = objects
        .complete(request.path(), upload, &condition, &selected, |parts| digest(parts).map_err(io::Error::other));
    let respond = |stored: &ObjectInfo| response(request, &stored.etag, Checksum::of(&stored.labels), stored.version);
    match Box::pin(completion).await {
        Err(ObjectError::NoSuchUpload) => {}
        completed => return Ok(respond(&completed.map_err(to_s3_error)?)),
    }
    match objects.cancel(request.path()).await.map_err(to_s3_error)? {
        EarlierAttempt::None => Err(no_such_upload(id)),
        EarlierAttempt::Stored(stored) => Ok(respond(&stored)),
        // That attempt has verified the ETags that the request lists.
        EarlierAttempt::Replaced => {
            let etag = multipart_etag(selected.iter().map(|part| part.etag.as_deref().unwrap_or_default()));
            Ok(response(request, &etag, None, None))
        }
    }
}

fn response(request: &S3Request, etag: &str, checksum: Option<Checksum<'_>>, version: Option<VersionId>) -> Response {
    let mut xml = XmlWriter::new("CompleteMultipartUploadResult");
    xml.text("Bucket", request.bucket().as_str());
    xml.checksum(checksum).optional("ChecksumType", checksum.map(Checksum::type_name)).etag(etag);
    let mut response = xml.text("Key", request.key().as_str()).text("Location", &request.object_url()).respond();
    set_version(response.headers_mut(), version);
    response
}

fn parse_part(element: XmlElement) -> S3Result<(PartSelection, DeclaredChecksums)> {
    element.fields(|part| {
        let number = part_number(part.required("PartNumber")?.text()?.trim())?;
        let etag = Some(part.required("ETag")?.text()?.trim().trim_matches('"').to_owned());
        let mut checksums = Vec::new();
        for (algorithm, _) in ALGORITHMS {
            // Some clients send an empty element for each algorithm that they do not use.
            let value = part.text(&format!("Checksum{}", algorithm.to_uppercase()))?;
            checksums.extend(value.filter(|value| !value.is_empty()).map(|value| (algorithm, value)));
        }
        part.refuse_unless_empty(&UNSUPPORTED_CHECKSUMS)?;
        Ok((PartSelection { number, etag }, checksums))
    })
}

fn verify_size(request: &S3Request, parts: &[ListedPart]) -> S3Result<()> {
    let size: u64 = parts.iter().map(|part| part.extent.size).sum();
    match request.header(SIZE_HEADER) {
        Some(declared) if declared.parse() != Ok(size) => {
            Err(s3_error!(InvalidRequest, "{SIZE_HEADER} is {declared}, but the parts have {size} bytes"))
        }
        _ => Ok(()),
    }
}

fn verify_parts(mode: Option<&ChecksumMode>, declared: &[DeclaredChecksums], parts: &[ListedPart]) -> S3Result<()> {
    let composite = mode.filter(|mode| mode.checksum_type == ChecksumType::Composite);
    for (position, (declared, ListedPart { number, checksums, .. })) in (1..).zip(declared.iter().zip(parts)) {
        for (algorithm, value) in declared {
            if Checksum::find(checksums, algorithm).is_none_or(|stored| stored.value != value) {
                return Err(s3_error!(InvalidPart, "part {number} does not have the {algorithm} checksum {value}"));
            }
        }
        let Some(ChecksumMode { algorithm, .. }) = composite else { continue };
        if declared.iter().all(|(name, _)| name != algorithm) {
            return Err(s3_error!(InvalidRequest, "the request must list the {algorithm} checksum of part {number}"));
        }
        if *number != position {
            return Err(s3_error!(InvalidPartOrder, "a composite checksum needs consecutive part numbers from 1"));
        }
    }
    Ok(())
}

/// Verifies the checksum that the request declares for the object. If its type is unknown, either type may match.
fn verify_object(declared: Checksum<'_>, checksum_type: Option<ChecksumType>, parts: &[ListedPart]) -> S3Result<()> {
    let Checksum { algorithm, value } = declared;
    let types = [ChecksumType::FullObject, ChecksumType::Composite].into_iter();
    let types = types.filter(|candidate| checksum_type.is_none_or(|known| known == *candidate));
    let mut computed = types.filter_map(|checksum_type| combine(algorithm, checksum_type, parts));
    // Clients may omit the part count of a composite checksum.
    match computed.any(|found| found == value || found.split('-').next() == Some(value)) {
        true => Ok(()),
        false => Err(s3_error!(BadDigest, "the checksums of the parts do not combine to the {algorithm} {value}")),
    }
}

/// Returns the ETag and checksums to store. As at AWS, an upload without a mode gets a full-object CRC64NVME.
fn object_digest(mode: Option<&ChecksumMode>, parts: &[ListedPart]) -> ObjectDigest {
    let mut digest = ObjectDigest::from(multipart_etag(parts.iter().map(|part| part.etag.as_str())));
    let (algorithm, checksum_type) =
        mode.map_or(("crc64nvme", ChecksumType::FullObject), |mode| (&mode.algorithm, mode.checksum_type));
    // The parts of an unfinished restore have no checksums.
    let Some((header, value)) = checksum_header(algorithm).zip(combine(algorithm, checksum_type, parts)) else {
        return digest;
    };
    digest.headers.insert(header.to_owned(), value);
    if checksum_type == ChecksumType::Composite {
        digest.part_checksums = parts.iter().filter_map(|part| part.checksums.get(header).cloned()).collect();
    }
    digest
}

/// Computes an object's checksum. Returns `None` if a part lacks the algorithm, or the algorithm lacks the type.
fn combine(algorithm: &str, checksum_type: ChecksumType, parts: &[ListedPart]) -> Option<String> {
    let decode = |part: &ListedPart| STANDARD.decode(Checksum::find(&part.checksums, algorithm)?.value).ok();
    let checksums: Vec<Vec<u8>> = parts.iter().map(decode).collect::<Option<_>>()?;
    if checksum_type == ChecksumType::Composite {
        let nothing = ExpectedChecksums::default();
        let hasher = BodyHasher::with_algorithms(&nothing, &[algorithm]);
        hasher.update(&checksums.concat());
        return Some(format!("{}-{}", hasher.finish(&nothing).ok()?.headers.into_values().next()?, parts.len()));
    }
    let (_, crc) = CRC_ALGORITHMS.into_iter().find(|(name, _)| *name == algorithm)?;
    // The CRC of empty input is zero for all three algorithms.
    let mut combined = 0;
    for (part, checksum) in parts.iter().zip(&checksums).filter(|(part, _)| part.extent.size > 0) {
        let next = checksum.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
        combined = checksum_combine(crc, combined, next, part.extent.size);
    }
    Some(STANDARD.encode(&combined.to_be_bytes()[size_of::<u64>().checked_sub(checksums.first()?.len())?..]))
}

#[cfg(test)]
mod tests {
    use quorate_model::objects::Extent;

    use super::*;

    /// The expected values are the published check values of the algorithms.
    #[test]
    fn combined_crc_equals_the_crc_of_all_bytes() {
        for (algorithm, expected) in [("crc32", "y/Q5Jg=="), ("crc32c", "4waSgw=="), ("crc64nvme", "rosUhgp5mIg=")] {
            let parts = ["1234", "56789", ""].map(|text| {
                let hasher = BodyHasher::with_algorithms(&ExpectedChecksums::default(), &[algorithm]);
                hasher.update(text.as_bytes());
                let ObjectDigest { etag, headers, .. } = hasher.finish(&ExpectedChecksums::default()).unwrap();
                let extent = Extent { id: 0, size: text.len() as u64 };
                ListedPart { number: 1, extent, etag, modified: 0, checksums: headers }
            });
            assert_eq!(combine(algorithm, ChecksumType::FullObject, &parts).unwrap(), expected);
        }
    }
}
