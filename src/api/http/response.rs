//! Bodies, content types and custom headers shared by success and error responses.

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use quorate_protocol::register::Revision;
use quorate_protocol::version::CausalContext;
use quorate_protocol::view::View;
use quorate_protocol::wire::StoredCopy;
use schemars::JsonSchema;
use serde::Serialize;

/// The header that carries a causal context in requests and responses.
pub(crate) const CONTEXT: &str = "quorate-context";

/// The header that carries a write ID in requests and responses.
pub(crate) const WRITE_ID: &str = "quorate-write-id";

/// The request header that numbers the attempts with one write ID, starting at 1.
pub(crate) const ATTEMPT: &str = "quorate-attempt";

/// The request header by which a put says that its expiry is the one that was read with its context.
pub(crate) const KEEP_EXPIRY: &str = "quorate-keep-expiry";

/// The response header that carries the revision of a linearizable item.
pub(crate) const ETAG: &str = "etag";

pub(crate) const JSON: &str = "application/json";

/// The nodes that stored a write, and how many of them are owners (primaries), are fallbacks, and have fsynced it.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "StoredCopies")]
pub(crate) struct StoredJson {
    nodes: Vec<String>,
    primaries: usize,
    fallbacks: usize,
    fsynced: usize,
}

impl StoredJson {
    /// Summarizes which nodes stored a write, using their names from the member list. A node that has since left
    /// appears by its ID.
    pub(crate) fn new(copies: &[StoredCopy], view: Option<&View>) -> Self {
        let name = |copy: &StoredCopy| view.map_or_else(|| copy.node.to_string(), |v| v.roster.name_of(copy.node));
        let primaries = copies.iter().filter(|copy| copy.primary).count();
        Self {
            nodes: copies.iter().map(name).collect(),
            primaries,
            fallbacks: copies.len() - primaries,
            fsynced: copies.iter().filter(|copy| copy.fsynced).count(),
        }
    }
}

/// Builds a JSON response.
pub(crate) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    with_content_type(status, JSON, encode_json(body))
}

/// Builds a 200 response with a text body.
pub(crate) fn text(content_type: &'static str, body: impl Into<Body>) -> Response {
    with_content_type(StatusCode::OK, content_type, body)
}

pub(crate) fn with_content_type(status: StatusCode, content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    // hyper reuses the map for the headers of the connection's next request.
    response.headers_mut().reserve(12);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Serializes `body` as JSON with a trailing newline, for display in a terminal.
pub(crate) fn encode_json(body: &impl Serialize) -> Bytes {
    let mut text = Vec::with_capacity(512);
    serde_json::to_writer(&mut text, body).expect("response bodies have only string keys and no floats");
    text.push(b'\n');
    text.into()
}

/// The header with the ID under which the logs and `quorate trace` know a request.
pub(crate) const REQUEST_ID: &str = "quorate-request-id";

/// Sets the headers that every response has. They disable caching, because contexts quickly become stale, and content
/// type sniffing.
pub(crate) fn set_common_headers(headers: &mut HeaderMap) {
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}

/// Sets the `Quorate-Context` header, unless `token` is empty. If the token is a revision, also sets `ETag`.
pub(crate) fn set_context_header(headers: &mut HeaderMap, token: &[u8]) {
    if let Some(revision) = Revision::from_token(token) {
        headers.insert(ETAG, header_value(format!("\"{revision}\"")));
    }
    if !token.is_empty() {
        headers.insert(HeaderName::from_static(CONTEXT), header_value(CausalContext::token_to_text(token)));
    }
}

/// Converts text that is known to be visible ASCII, such as hexadecimal or base64url, into a header value.
pub(crate) fn header_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("hexadecimal digits and base64url are visible ASCII")
}
