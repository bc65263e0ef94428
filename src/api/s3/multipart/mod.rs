//! S3 multipart upload operations.

mod complete;
mod lists;

use std::ops::Range;

use axum::http::StatusCode;
use axum::response::Response;
pub(super) use complete::complete;
pub(super) use lists::{list_parts, list_uploads};
use quorate_model::objects::{ChecksumMode, ChecksumType, ListedPart, ObjectError, PARTS_MAX, Upload};
use quorate_protocol::types::WallTime;

use crate::buckets::{acl, require_bucket};
use crate::checksum::{
    ALGORITHM_HEADER, BodyHasher, CRC_ALGORITHMS, Checksum, ExpectedChecksums, TYPE_HEADER, parse_algorithm,
    parse_type, type_name,
};
use crate::error::{S3Result, invalid_argument, no_such_upload, s3_error, to_s3_error, to_upload_error};
use crate::objects::{body_stream, open_copy_source, parse_labels, parse_tags, require_length, version_headers};
use crate::request::{BodyStream, S3Request};
use crate::response::{self, set_etag, set_header};
use crate::transfer::storage_quota::{UploadSpace, declared_size};
use crate::xml_writer::XmlWriter;

const COPY_RANGE: &str = "x-amz-copy-source-range";

fn format_id(id: u128) -> String {
    format!("{id:032x}")
}

fn parse_id(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

fn requested_id(request: &S3Request) -> &str {
    request.query.get("uploadId").unwrap_or_default()
}

/// Returns the upload that the request names, or `None` if it is not in progress. Fails if the bucket does not exist.
async fn find_upload(request: &S3Request) -> S3Result<Option<Upload>> {
    let objects = request.objects();
    if let Some(id) = parse_id(requested_id(request)) {
        match objects.find_upload(request.path(), id).await {
            Err(ObjectError::NoSuchUpload) => {}
            found => return found.map(Some).map_err(to_s3_error),
        }
    }
    objects.find_bucket(request.bucket()).await.map(|_| None).map_err(to_s3_error)
}

async fn require_upload(request: &S3Request) -> S3Result<Upload> {
    find_upload(request).await?.ok_or_else(|| no_such_upload(requested_id(request)))
}

pub(super) fn part_number(text: &str) -> S3Result<u16> {
    text.parse().ok().filter(|number| (1..=PARTS_MAX).contains(number)).ok_or_else(|| {
        let message = format!("Part number must be an integer between 1 and {PARTS_MAX}, inclusive");
        invalid_argument("partNumber", text, &message)
    })
}

pub(super) async fn create(request: &S3Request) -> S3Result<Response> {
    let mut labels = parse_labels(&request.headers)?;
    let mode = parse_mode(request)?;
    labels.tags = parse_tags(request)?;
    acl::check_new_object(request).await?;
    UploadSpace::for_object(request, &labels, 0).await?;
    let id = request.objects().create_upload(request.path(), labels, mode.clone()).await.map_err(to_s3_error)?;
    let mut xml = XmlWriter::new("InitiateMultipartUploadResult");
    xml.text("Bucket", request.bucket().as_str()).text("Key", request.key().as_str()).text("UploadId", &format_id(id));
    let mut response = xml.respond();
    if let Some(mode) = mode {
        set_header(response.headers_mut(), ALGORITHM_HEADER, mode.algorithm.to_uppercase());
        set_header(response.headers_mut(), TYPE_HEADER, type_name(mode.checksum_type));
    }
    Ok(response)
}

fn parse_mode(request: &S3Request) -> S3Result<Option<ChecksumMode>> {
    let requested = parse_type(&request.headers)?;
    let Some(algorithm) = parse_algorithm(&request.headers)? else {
        return requested
            .map_or(Ok(None), |_| Err(s3_error!(InvalidRequest, "{TYPE_HEADER} needs {ALGORITHM_HEADER}")));
    };
    let default = if algorithm == "crc64nvme" { ChecksumType::FullObject } else { ChecksumType::Composite };
    let checksum_type = requested.unwrap_or(default);
    if checksum_type != default && !matches!(algorithm, "crc32" | "crc32c") {
        return Err(s3_error!(InvalidRequest, "{TYPE_HEADER} must be {} for {algorithm}", type_name(default)));
    }
    Ok(Some(ChecksumMode { algorithm: algorithm.to_owned(), checksum_type }))
}

pub(super) async fn put_part(request: &S3Request) -> S3Result<Response> {
    require_length(request)?;
    let number = part_number(request.query.get("partNumber").unwrap_or_default())?;
    let upload = require_upload(request).await?;
    let expected = request.checksums();
    let declared = expected.algorithm();
    if let Some(ChecksumMode { algorithm, checksum_type }) = &upload.checksum
        && declared.map_or(*checksum_type == ChecksumType::Composite, |declared| declared != algorithm)
    {
        let found = declared.unwrap_or("none");
        return Err(s3_error!(InvalidRequest, "the upload needs a {algorithm} checksum, but the part has {found}"));
    }
    let space = UploadSpace::reserve(request, declared_size(request)).await?;
    let part = store_part(request, &upload, number, space.wrap(request.take_body()), expected).await?;
    let mut response = response::empty(StatusCode::OK);
    set_etag(response.headers_mut(), &part.etag);
    if let Some(checksum) = declared.and_then(|algorithm| Checksum::find(&part.checksums, algorithm)) {
        checksum.set_header(response.headers_mut());
    }
    Ok(response)
}

pub(super) async fn copy_part(request: &S3Request) -> S3Result<Response> {
    let number = part_number(request.query.get("partNumber").unwrap_or_default())?;
    let upload = require_upload(request).await?;
    let source = open_copy_source(request).await?;
    let size = source.info().size;
    let headers = version_headers(None, source.info().version);
    request.early_headers.set(headers.clone());
    let range = request.header(COPY_RANGE).map_or(Ok(0..size), |header| parse_copy_range(header, size))?;
    let _space = UploadSpace::reserve(request, range.end - range.start).await?;
    let body = body_stream(request.caller.clone(), source, range);
    let part = store_part(request, &upload, number, body, ExpectedChecksums::default()).await?;
    let checksum = upload.checksum.and_then(|mode| Checksum::find(&part.checksums, &mode.algorithm));
    let mut xml = XmlWriter::without_namespace("CopyPartResult");
    xml.checksum(checksum).etag(&part.etag).time("LastModified", WallTime::from_millis(part.modified));
    let mut response = xml.respond();
    response.headers_mut().extend(headers);
    Ok(response)
}

/// Parses the range of a copy. Unlike that of a read, it needs both ends and must lie within the source.
fn parse_copy_range(header: &str, size: u64) -> S3Result<Range<u64>> {
    let ends = header.strip_prefix("bytes=").and_then(|range| range.split_once('-'));
    let message = match ends.and_then(|(first, last)| first.parse::<u64>().ok().zip(last.parse::<u64>().ok())) {
        Some((_, last)) if last >= size => format!("Range specified is not valid for source object of size: {size}"),
        Some((first, last)) if first <= last => return Ok(first..last + 1),
        _ => format!("invalid {COPY_RANGE}; use bytes=FIRST-LAST with zero-based offsets"),
    };
    Err(invalid_argument(COPY_RANGE, header, &message))
}

/// Stores a part with the checksums that the completion can need.
async fn store_part(
    request: &S3Request,
    upload: &Upload,
    number: u16,
    body: BodyStream,
    expected: ExpectedChecksums,
) -> S3Result<ListedPart> {
    let hasher = match &upload.checksum {
        Some(mode) => BodyHasher::with_algorithms(&expected, &[&mode.algorithm]),
        None => BodyHasher::with_algorithms(&expected, &CRC_ALGORITHMS.map(|(name, _)| name)),
    };
    let finish = || hasher.finish(&expected);
    let stored = request.objects().add_part(request.path(), upload, number, hasher.wrap(body), finish).await;
    stored.map_err(to_upload_error(requested_id(request)))
}

pub(super) async fn abort(request: &S3Request) -> S3Result<Response> {
    let id = requested_id(request);
    if let Some(upload) = parse_id(id) {
        match request.objects().abort(request.path(), upload).await {
            Err(ObjectError::NoSuchUpload) => {}
            aborted => return aborted.map(|()| response::empty(StatusCode::NO_CONTENT)).map_err(to_s3_error),
        }
    }
    require_bucket(request).await?;
    Err(no_such_upload(id))
}
