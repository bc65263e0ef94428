//! What a request that was carried out is answered with.
//!
//! A single version is shown as it is: `curl` prints the value. Several are shown with status 300, "multiple choices",
//! because a client that took the first one for the value would throw the others away with its next write. Whoever
//! asks for `application/json` gets one form for both, with 200.

use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_model::json;
use quorate_protocol::version::{CausalContext, Version};
use quorate_protocol::view::View;
use quorate_protocol::wire::{GetReply, PutReply};
use schemars::JsonSchema;
use serde::Serialize;

use crate::listener::memory_budget::MemoryCharge;
use crate::response::{
    JSON, StoredJson, WRITE_ID, encode_json, header_value, json, set_context_header, with_content_type,
};

pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

/// The header that says how many versions there are.
pub(crate) const VERSIONS: &str = "quorate-versions";

/// The header that says when a value that is shown as it is will be over; there is none when it never is.
pub(crate) const EXPIRES: &str = "quorate-expires";

/// What became of a write.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Written")]
pub(crate) struct WriteResultJson {
    /// What the item is now, for the next write.
    context: String,
    dot: String,
    write_id: String,
    /// How many versions the item has now: more than one when others wrote at the same time.
    versions: u16,
    stored: StoredJson,
}

impl WriteResultJson {
    pub(crate) fn new(reply: &PutReply, view: Option<&View>) -> Self {
        Self {
            context: CausalContext::token_to_text(&reply.token),
            dot: reply.dot.to_string(),
            write_id: reply.write_id.to_string(),
            versions: reply.versions,
            stored: StoredJson::new(&reply.stored.copies, view),
        }
    }
}

/// The answer to a put or a delete.
pub(crate) fn write_response(reply: &PutReply, view: Option<&View>) -> Response {
    let body = WriteResultJson::new(reply, view);
    let mut response = json(StatusCode::OK, &body);
    response.headers_mut().insert(WRITE_ID, header_value(body.write_id));
    set_context_header(response.headers_mut(), &reply.token);
    response
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Versions")]
pub(crate) struct VersionsJson {
    /// What a write hands in to replace these versions, and nothing that came since.
    context: String,
    /// None when there is no such item; several when writes raced.
    versions: Vec<VersionJson>,
}

impl VersionsJson {
    pub(crate) fn new(token: &[u8], versions: &[Version]) -> Self {
        Self { context: CausalContext::token_to_text(token), versions: versions.iter().map(VersionJson::new).collect() }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Version")]
struct VersionJson {
    /// In base64.
    value: String,
    /// Which write it is: who coordinated it, and its number.
    dot: String,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl VersionJson {
    fn new(version: &Version) -> Self {
        Self {
            value: STANDARD.encode(&version.value),
            dot: version.dot.to_string(),
            written_at: json::format_time(version.write_time().wall_time()),
            expires_at: version.expires_at.time().map(json::format_time),
        }
    }
}

/// About how many bytes the answer to a read needs at once: the values, and their base64 in the JSON form.
pub(crate) fn response_bytes(reply: &GetReply, as_json: bool) -> usize {
    let values: usize = reply.versions.iter().map(|version| version.value.len()).sum();
    if as_json || reply.versions.len() > 1 { values + values.div_ceil(3) * 4 } else { values }
}

/// The answer to a read that found something. The caller has verified the versions, and took memory for
/// [`response_bytes`] of them: it is given back when the socket has taken the answer.
pub(crate) fn read_response(reply: GetReply, as_json: bool, charge: MemoryCharge) -> Response {
    let GetReply { token, versions, .. } = reply;
    let count = versions.len();
    let expires_at = versions.first().filter(|_| count == 1).and_then(|only| only.expires_at.time());
    let (status, content_type, body) = match (<[Version; 1]>::try_from(versions), as_json) {
        (Ok([only]), false) => (StatusCode::OK, OCTET_STREAM, only.value),
        (Ok(only), true) => (StatusCode::OK, JSON, encode_versions(&token, &only)),
        (Err(many), true) => (StatusCode::OK, JSON, encode_versions(&token, &many)),
        (Err(many), false) => (StatusCode::MULTIPLE_CHOICES, JSON, encode_versions(&token, &many)),
    };
    let mut response = with_content_type(status, content_type, charge.attach(body));
    response.headers_mut().insert(VERSIONS, HeaderValue::from(count));
    if let Some(end) = expires_at {
        response.headers_mut().insert(EXPIRES, header_value(json::format_time(end)));
    }
    set_context_header(response.headers_mut(), &token);
    response
}

fn encode_versions(token: &[u8], versions: &[Version]) -> Bytes {
    encode_json(&VersionsJson::new(token, versions))
}

/// A page of items, for whose values there is memory until the socket has taken them.
pub(crate) fn page_response(body: &impl Serialize, charge: MemoryCharge) -> Response {
    with_content_type(StatusCode::OK, JSON, charge.attach(encode_json(body)))
}
