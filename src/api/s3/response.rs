//! Constructors for successful S3 responses, and conversions to the types of their documents.

use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG, IntoHeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_protocol::types::WallTime;
use s3s::dto::{ETag, Timestamp};

/// The characters that are escaped in the keys of URLs and listings: all except `/` and the unreserved ones.
const URL_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// Returns a response without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

/// Returns a response with status 200 and an XML body. Fields of `document` that S3 sends as headers are omitted.
pub(super) fn xml(document: &impl s3s::xml::Serialize) -> Response {
    xml_body(Body::from(super::xml::serialize(document)))
}

/// Returns a response with status 200, whose body is XML.
pub(super) fn xml_body(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

/// Sets a header, unless `value` contains control characters, which only a native client can have stored.
pub(super) fn set_header(headers: &mut HeaderMap, name: impl IntoHeaderName, value: impl TryInto<HeaderValue>) {
    if let Ok(value) = value.try_into() {
        headers.insert(name, value);
    }
}

pub(super) fn set_etag(headers: &mut HeaderMap, etag: &str) {
    set_header(headers, ETAG, format!("\"{etag}\""));
}

/// Converts an ETag for a document. `s3s` writes it without escaping, and a native client can store any text.
pub(super) fn to_etag(etag: &str) -> ETag {
    ETag::Strong(quick_xml::escape::partial_escape(etag).into_owned())
}

pub(super) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, URL_ENCODE_SET).to_string()
}

/// Converts a wall-clock time, up to the end of the year 9999. The date formatters panic on later times.
pub(super) fn to_system_time(at: WallTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis().min(253_402_300_799_000))
}

/// Converts a wall-clock time to an S3 timestamp.
pub(super) fn to_timestamp(at: WallTime) -> Timestamp {
    to_system_time(at).into()
}

/// Converts a size to the signed integer that S3 responses use, or returns `None` on overflow.
pub(super) fn to_i64(number: u64) -> Option<i64> {
    i64::try_from(number).ok()
}
