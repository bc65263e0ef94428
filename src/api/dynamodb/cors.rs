//! Cross-origin resource sharing, which lets web pages of the configured origins call the API.
//!
//! It grants no access: a request still needs a signature, which a browser never adds by itself.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method};

/// The response headers that SDKs read. They correct their clock offset by `Date`.
const EXPOSED_HEADERS: &str = "Date, x-amz-crc32, x-amzn-RequestId";
/// The time for which a browser may cache the answer to a preflight request. Chromium allows no more.
const MAX_AGE_SECONDS: u32 = 7_200;

/// Returns the CORS headers for the response to a request, or `None` unless its origin is among `origins`.
pub(crate) fn response_headers(origins: &[String], method: &Method, request: &HeaderMap) -> Option<HeaderMap> {
    let origin = request.get(ORIGIN)?;
    let allowed = origins.iter().find(|allowed| *allowed == "*" || origin == allowed.as_str())?;
    let mut headers = HeaderMap::new();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, allowed.parse().ok()?);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
    headers.insert(VARY, HeaderValue::from_static("Origin"));
    if method == Method::OPTIONS {
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST"));
        headers.insert(ACCESS_CONTROL_MAX_AGE, MAX_AGE_SECONDS.into());
        for names in request.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
    }
    Some(headers)
}
