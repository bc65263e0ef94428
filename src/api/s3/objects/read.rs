//! The `GetObject` and `HeadObject` operations.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, ETAG, EXPIRES, LAST_MODIFIED};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use futures_util::StreamExt as _;
use quorate_frontend::NodeItemStore;
use quorate_model::objects::Object;

use super::conditions::{ReadCondition, evaluate_read};
use super::labels::response_headers;
use super::ranges::ObjectRange;
use super::tags::{may_read_tags, set_tags_header};
use super::versions::{requested_version, set_version, to_version_error};
use crate::auth::S3Caller;
use crate::checksum::{Checksum, TYPE_HEADER};
use crate::error::{S3Result, invalid_argument, precondition_failed};
use crate::multipart::part_number;
use crate::request::{BodyStream, S3Request};
use crate::response::{self, set_etag, set_header, to_system_time};

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let object = open(request).await?;
    Ok(describe(request, &object)?.map(|range| match range.is_empty() {
        true => Body::empty(),
        false => Body::from_stream(body_stream(request.caller.clone(), object, range)),
    }))
}

pub(crate) async fn head(request: &S3Request) -> S3Result<Response> {
    Ok(describe(request, &open(request).await?)?.map(|_| Body::empty()))
}

/// Opens the version that the request selects.
pub(crate) async fn open(request: &S3Request) -> S3Result<Object<NodeItemStore>> {
    let version = requested_version(request)?;
    let opened = request.objects().open_version(request.path(), version).await;
    opened.map_err(|error| to_version_error(request, error))
}

/// Returns the status and headers of a read, with the selected byte range in place of the body. The response to a
/// public read has the generation of the object's bucket as an extension, if the object records it.
fn describe(request: &S3Request, object: &Object<NodeItemStore>) -> S3Result<Response<Range<u64>>> {
    let mut response = evaluate(request, object)?;
    set_version(response.headers_mut(), object.info().version.or(requested_version(request)?));
    if let Some(generation) = object.bucket_generation().filter(|_| request.caller.has_public_access()) {
        response.extensions_mut().insert(generation);
    }
    Ok(response)
}

/// Evaluates the conditions and the range of a read.
fn evaluate(request: &S3Request, object: &Object<NodeItemStore>) -> S3Result<Response<Range<u64>>> {
    let info = object.info();
    let part = request.query.get("partNumber").map(part_number).transpose()?;
    let range = match evaluate_read(&request.headers, info) {
        ReadCondition::Failed(header) => return Err(precondition_failed(header)),
        ReadCondition::NotModified(_) => None,
        ReadCondition::Satisfied => {
            Some(ObjectRange::resolve(part.map(i32::from), &request.headers, info, object.parts())?)
        }
    };
    let mut headers = response_headers(&info.labels);
    override_headers(request, &mut headers)?;
    set_etag(&mut headers, &info.etag);
    set_header(&mut headers, LAST_MODIFIED, httpdate::fmt_http_date(to_system_time(info.modified)));
    let Some(range) = range else {
        // Caches update their copy from these headers (RFC 9110, section 15.4.5).
        let kept =
            [CACHE_CONTROL, ETAG, EXPIRES, LAST_MODIFIED].map(|name| Some((name.clone(), headers.remove(name)?)));
        let mut response = response::empty(StatusCode::NOT_MODIFIED).map(|_| 0..0);
        response.headers_mut().extend(kept.into_iter().flatten());
        return Ok(response);
    };
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CONTENT_LENGTH, (range.bytes.end - range.bytes.start).into());
    if request.header("x-amz-checksum-mode").is_some() {
        add_checksum(&mut headers, object, part.map(usize::from), &range.bytes);
    }
    if !info.labels.tags.is_empty() && may_read_tags(request) {
        headers.insert("x-amz-tagging-count", info.labels.tags.len().into());
        // This is an extension of MinIO. Without it, `mc mirror --preserve` silently drops the tags.
        if request.header("x-amz-tagging-directive") == Some("ACCESS") {
            set_tags_header(&mut headers, &info.labels.tags);
        }
    }
    if let Some(count) = range.parts_count {
        headers.insert("x-amz-mp-parts-count", count.into());
    }
    let mut response = Response::new(range.bytes);
    if let Some(content_range) = range.content_range {
        set_header(&mut headers, CONTENT_RANGE, content_range);
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    *response.headers_mut() = headers;
    Ok(response)
}

/// Adds the checksum that covers exactly the selected bytes, if one is stored. Clients verify the body against it.
fn add_checksum(headers: &mut HeaderMap, object: &Object<NodeItemStore>, part: Option<usize>, bytes: &Range<u64>) {
    let Some(checksum) = Checksum::of(&object.info().labels) else { return };
    match part.and_then(|number| object.part_checksums().get(number.checked_sub(1)?)) {
        Some(value) => Checksum { value, ..checksum }.set_header(headers),
        None if *bytes == (0..object.info().size) => checksum.set_header(headers),
        None => return,
    }
    set_header(headers, TYPE_HEADER, checksum.type_name());
}

/// Applies the `response-*` parameters, whose names the operation table has validated.
fn override_headers(request: &S3Request, headers: &mut HeaderMap) -> S3Result<()> {
    for (parameter, text) in request.query.iter().filter(|(_, text)| !text.is_empty()) {
        let Some(name) = parameter.strip_prefix("response-") else { continue };
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(text.as_bytes())) else {
            return Err(invalid_argument(parameter, text, &format!("{parameter} cannot contain control characters")));
        };
        headers.insert(name, value);
    }
    Ok(())
}

/// Returns a byte range of an object as a stream for a response or upload body. The stream fails when `caller` loses
/// its access.
pub(crate) fn body_stream(caller: S3Caller, object: Object<NodeItemStore>, range: Range<u64>) -> BodyStream {
    let pieces = super::download::stream(&caller, object, range);
    let caller = Arc::new(caller);
    Box::pin(pieces.then(move |piece| {
        let caller = caller.clone();
        async move { caller.authorize().await.and(piece).map_err(std::io::Error::other) }
    }))
}
