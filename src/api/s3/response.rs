//! Constructors for successful S3 responses, and conversions of their values.

use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG, IntoHeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_protocol::types::WallTime;
use time::OffsetDateTime;

/// The characters that are escaped in the keys of URLs and listings: all except `/` and the unreserved ones.
const URL_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// Returns a response without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

/// Returns a response with status 200, whose body is XML.
pub(super) fn xml_body(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

/// Sets a header, unless `value` contains control characters, which only a restore can have stored.
pub(super) fn set_header(headers: &mut HeaderMap, name: impl IntoHeaderName, value: impl Into<Vec<u8>>) {
    // The conversions from strings reject all but ASCII.
    if let Ok(value) = HeaderValue::try_from(value.into()) {
        headers.insert(name, value);
    }
}

pub(super) fn set_etag(headers: &mut HeaderMap, etag: &str) {
    set_header(headers, ETAG, format!("\"{etag}\""));
}

pub(super) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, URL_ENCODE_SET).to_string()
}

/// Converts a wall-clock time, up to the end of the year 9999. The date formatters panic on later times.
pub(super) fn to_system_time(at: WallTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis().min(253_402_300_799_000))
}

/// Converts a wall-clock time for comparison with a date in a request.
pub(super) fn to_timestamp(at: WallTime) -> OffsetDateTime {
    to_system_time(at).into()
}
