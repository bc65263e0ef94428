//! S3 multipart upload operations.

use std::io;

use axum::http::StatusCode;
use axum::response::Response;
use quorate_model::objects::{PARTS_MAX, PartSelection, Upload};
use quorate_protocol::types::WallTime;
use s3s::dto::{
    CompleteMultipartUploadOutput, CompletedPart, CopyPartResult, CreateMultipartUploadOutput, ETag,
    ListMultipartUploadsOutput, ListPartsOutput, MultipartUpload, Part, Range,
};
use s3s::{S3Result, s3_error};

use super::checksum::{BodyHasher, ExpectedChecksums, checksum_header, checksum_name, multipart_etag};
use super::complete_multipart;
use super::error::{invalid_argument, no_such_upload, to_s3_error, to_upload_error};
use super::lists::{KeyEncoding, PageSize};
use super::objects::{body_stream, open_copy_source, parse_labels, write_condition};
use super::request::S3Request;
use super::response::{self, set_etag, to_i64, to_timestamp};
use super::xml::{XmlElement, malformed};

/// Parses a hexadecimal upload ID. A malformed ID is reported as `NoSuchUpload`.
fn upload_id(text: &str) -> S3Result<u128> {
    let id = u128::from_str_radix(text, 16);
    id.map_err(|_| no_such_upload(text))
}

fn part_number(number: i32) -> S3Result<u16> {
    let valid = u16::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    valid.ok_or_else(|| {
        let text = format!("Part number must be an integer between 1 and {PARTS_MAX}, inclusive");
        invalid_argument("partNumber", number, &text)
    })
}

fn requested_id(request: &S3Request) -> &str {
    request.query.get("uploadId").unwrap_or_default()
}

pub(super) async fn create(request: &S3Request) -> S3Result<Response> {
    let labels = parse_labels(&request.headers)?;
    let id =
        request.objects().create_upload((request.bucket(), request.key()), labels, "").await.map_err(to_s3_error)?;
    Ok(response::xml(&CreateMultipartUploadOutput {
        bucket: Some(request.bucket().to_string()),
        key: Some(request.key().to_string()),
        upload_id: Some(format!("{id:032x}")),
        ..Default::default()
    }))
}

pub(super) async fn put_part(request: &S3Request) -> S3Result<Response> {
    let upload = (request.bucket(), request.key(), upload_id(requested_id(request))?);
    let (number, expected) = (part_number(request.query.integer("partNumber")?.unwrap_or(0))?, request.checksums());
    let hasher = BodyHasher::new(&expected);
    let body = hasher.wrap(request.take_body());
    let part = request.objects().put_part(upload, number, body, || hasher.finish(&expected)).await;
    let mut response = response::empty(StatusCode::OK);
    *response.headers_mut() = expected.response_headers();
    set_etag(response.headers_mut(), &part.map_err(to_upload_error(requested_id(request)))?.etag);
    Ok(response)
}

pub(super) async fn copy_part(request: &S3Request) -> S3Result<Response> {
    let upload = (request.bucket(), request.key(), upload_id(requested_id(request))?);
    let number = part_number(request.query.integer("partNumber")?.unwrap_or(0))?;
    let source = open_copy_source(request).await?;
    let size = source.info().size;
    let range = match request.header("x-amz-copy-source-range") {
        None => 0..size,
        Some(range) => Range::parse(range)
            .map_err(|_| s3_error!(InvalidArgument, "invalid byte range {range:?} in x-amz-copy-source-range"))?
            .check(size)?,
    };
    // Compute all CRCs, because the completion request may declare a full-object checksum of any of these types.
    let expected = ExpectedChecksums::for_copy(["crc32", "crc32c", "crc64nvme"].map(checksum_header));
    let hasher = BodyHasher::new(&expected);
    let body = hasher.wrap(body_stream(request.caller.clone(), source, range));
    let part = request.objects().put_part(upload, number, body, || hasher.finish(&expected)).await;
    Ok(response::xml(&CopyPartResult {
        e_tag: Some(ETag::Strong(part.map_err(to_upload_error(requested_id(request)))?.etag)),
        last_modified: Some(to_timestamp(request.shared.clock.now().wall_time)),
        ..Default::default()
    }))
}

fn parse_part(element: XmlElement) -> S3Result<(PartSelection, CompletedPart)> {
    element.fields(|part| {
        let number = part_number(part.required("PartNumber")?.value()?)?;
        let etag = part.text("ETag")?.map(|etag| etag.trim_matches('"').to_owned());
        let checksums = CompletedPart {
            checksum_crc32: part.text("ChecksumCRC32")?,
            checksum_crc32c: part.text("ChecksumCRC32C")?,
            checksum_crc64nvme: part.text("ChecksumCRC64NVME")?,
            checksum_sha1: part.text("ChecksumSHA1")?,
            checksum_sha256: part.text("ChecksumSHA256")?,
            ..Default::default()
        };
        Ok((PartSelection { number, etag }, checksums))
    })
}

pub(super) async fn complete(request: &S3Request) -> S3Result<Response> {
    // The `x-amz-checksum-*` headers of this operation describe the object rather than the body.
    let headers = request.headers.iter().filter(|(name, _)| checksum_name(name.as_str()).is_none());
    let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    let document = request.read_document(&ExpectedChecksums::from_request(&headers, request.trailers.clone())).await?;
    let parts = XmlElement::parse(&document, "CompleteMultipartUpload")?.fields(|upload| Ok(upload.all("Part")))?;
    let (selected, declared): (Vec<_>, Vec<_>) = parts.into_iter().map(parse_part).collect::<S3Result<_>>()?;
    if selected.is_empty() {
        return Err(malformed("the request lists no Part"));
    }
    let upload = (request.bucket(), request.key(), upload_id(requested_id(request))?);
    let (objects, condition) = (request.objects(), write_condition(&request.headers)?);
    let completion = objects.complete(upload, &condition, &selected, |parts| {
        complete_multipart::check(&request.headers, &declared, parts).map_err(io::Error::other)?;
        Ok(multipart_etag(parts.iter().map(|part| part.etag.as_str())))
    });
    let etag = completion.await.map_err(to_upload_error(requested_id(request)))?.etag;
    Ok(response::xml(&CompleteMultipartUploadOutput {
        bucket: Some(request.bucket().to_string()),
        key: Some(request.key().to_string()),
        location: Some(request.object_url()),
        e_tag: Some(ETag::Strong(etag)),
        ..Default::default()
    }))
}

pub(super) async fn abort(request: &S3Request) -> S3Result<Response> {
    let id = requested_id(request);
    request.objects().abort(request.bucket(), request.key(), upload_id(id)?).await.map_err(to_upload_error(id))?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn list_parts(request: &S3Request) -> S3Result<Response> {
    let (id, size) = (requested_id(request), PageSize::parse(&request.query, "max-parts")?);
    let parts =
        request.objects().parts(request.bucket(), request.key(), upload_id(id)?).await.map_err(to_upload_error(id))?;
    let marker = request.query.integer("part-number-marker")?.unwrap_or(0);
    let mut rest = parts.into_iter().filter(|part| i32::from(part.number) > marker);
    let page: Vec<_> = rest.by_ref().take(size.limit).collect();
    let is_truncated = rest.next().is_some() && !page.is_empty();
    let last = page.last().map_or(marker, |part| i32::from(part.number));
    let entries = page.into_iter().map(|part| Part {
        part_number: Some(i32::from(part.number)),
        size: to_i64(part.extent.size),
        e_tag: Some(ETag::Strong(part.etag)),
        last_modified: Some(to_timestamp(WallTime::from_millis(part.modified))),
        ..Default::default()
    });
    Ok(response::xml(&ListPartsOutput {
        bucket: Some(request.bucket().to_string()),
        key: Some(request.key().to_string()),
        upload_id: Some(id.to_owned()),
        max_parts: Some(size.requested),
        part_number_marker: Some(marker),
        next_part_number_marker: Some(last),
        is_truncated: Some(is_truncated),
        parts: Some(entries.collect()),
        ..Default::default()
    }))
}

pub(super) async fn list_uploads(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    if query.get("delimiter").is_some() {
        return Err(s3_error!(NotImplemented, "delimiter is not supported when listing multipart uploads"));
    }
    let (encoding, size) = (KeyEncoding::parse(query)?, PageSize::parse(query, "max-uploads")?);
    let mut all = request.objects().uploads(request.bucket()).await.map_err(to_s3_error)?;
    all.sort_unstable_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    let id = query.get("upload-id-marker").map(upload_id).transpose()?.unwrap_or(u128::MAX);
    let is_after_marker =
        |upload: &Upload| query.get("key-marker").is_none_or(|marker| (upload.name.as_str(), upload.id) > (marker, id));
    let prefix = query.get("prefix").unwrap_or_default();
    let mut rest = all.into_iter().filter(|upload| upload.name.starts_with(prefix) && is_after_marker(upload));
    let page: Vec<_> = rest.by_ref().take(size.limit).collect();
    let next = page.last().filter(|_| rest.next().is_some());
    let entries = page.iter().map(|upload| MultipartUpload {
        key: Some(encoding.encode(&upload.name)),
        upload_id: Some(format!("{:032x}", upload.id)),
        initiated: Some(to_timestamp(WallTime::from_millis(upload.created))),
        ..Default::default()
    });
    Ok(response::xml(&ListMultipartUploadsOutput {
        bucket: Some(request.bucket().to_string()),
        prefix: Some(encoding.encode(prefix)),
        key_marker: Some(encoding.parameter(query, "key-marker").unwrap_or_default()),
        upload_id_marker: Some(query.get("upload-id-marker").map(str::to_owned).unwrap_or_default()),
        encoding_type: encoding.element(),
        max_uploads: Some(size.requested),
        is_truncated: Some(next.is_some()),
        next_key_marker: next.map(|upload| encoding.encode(&upload.name)),
        next_upload_id_marker: next.map(|upload| format!("{:032x}", upload.id)),
        uploads: Some(entries.collect()),
        ..Default::default()
    }))
}
