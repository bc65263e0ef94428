//! Responses to successful requests.
//!
//! A single version is returned as the raw body, so `curl` prints the value. Siblings are returned as JSON with status
//! 300 (Multiple Choices), because a client that mistook the first one for the value would discard the others with its
//! next write. A client that accepts `application/json` gets the JSON form and status 200 in both cases.

use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_frontend::{ClientIdentity, HttpMemoryBudget, MemoryCharge, StoreAccounting};
use quorate_model::json;
use quorate_protocol::register::{Outcome, Revision};
use quorate_protocol::version::{CausalContext, Dot, Version};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Decision, Failure, GetReply, PutReply};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use crate::response::{
    CONTEXT, JSON, StoredJson, WRITE_ID, encode_json, header_value, json, set_context_header, with_content_type,
};

pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

/// The response header that holds the number of versions of the item.
pub(crate) const VERSIONS: &str = "quorate-versions";

/// The response header that holds the expiry time of an item's only version. It is absent if the value has no TTL.
pub(crate) const EXPIRES: &str = "quorate-expires";

/// The JSON response to a successful put or delete.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "WriteResult")]
pub(crate) struct WriteResultJson {
    /// The causal context to pass with the next write to this item.
    context: String,
    /// The unique identifier of the new version: the coordinator's actor ID and a counter.
    #[serde(serialize_with = "serialize_dot")]
    #[schemars(with = "String")]
    dot: Dot,
    /// The ID with which the write can be retried.
    write_id: String,
    /// The number of versions that the item now has. More than one means that there were concurrent writes.
    versions: u16,
    stored: StoredJson,
    /// The item's new revision, in a .cas table.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
    /// The result of an addition.
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<i64>,
}

fn serialize_dot<S: Serializer>(dot: &Dot, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(dot)
}

impl WriteResultJson {
    pub(crate) fn new(reply: &PutReply, view: Option<&View>) -> Self {
        Self {
            context: CausalContext::token_to_text(&reply.token),
            dot: reply.dot,
            write_id: reply.write_id.to_string(),
            versions: reply.versions,
            stored: StoredJson::new(&reply.stored.copies, view),
            revision: None,
            sum: None,
        }
    }

    /// Describes an applied write to a linearizable item, which left it with `versions` values.
    pub(crate) fn from_decision(decision: &Decision, versions: u16, view: Option<&View>) -> Self {
        let &Decision { outcome, revision, write_id, dot, .. } = decision;
        let reply = PutReply { dot, write_id, versions, token: revision.to_token(), stored: decision.stored() };
        let sum = if let Outcome::Added(sum) = outcome { Some(sum) } else { None };
        Self { revision: Some(revision.to_string()), sum, ..Self::new(&reply, view) }
    }
}

/// Builds the response to a successful put or delete.
pub(crate) fn write_response(reply: &PutReply, view: Option<&View>) -> Response {
    let body = WriteResultJson::new(reply, view);
    let mut response = json(StatusCode::OK, &body);
    response.headers_mut().insert(HeaderName::from_static(WRITE_ID), header_value(body.write_id));
    response.headers_mut().insert(HeaderName::from_static(CONTEXT), header_value(body.context));
    response
}

/// The versions of an item and the causal context that covers them.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Versions")]
pub(crate) struct VersionsJson {
    /// The causal context. A write that passes it replaces these versions, but no later ones.
    context: String,
    /// The revision of the present or absent item, in a .cas table.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
    /// The item's versions: none if it does not exist, several after concurrent writes.
    versions: Vec<VersionJson>,
}

impl VersionsJson {
    pub(crate) fn new(token: &[u8], versions: &[Version]) -> Self {
        Self {
            context: CausalContext::token_to_text(token),
            revision: Revision::from_token(token).map(|revision| revision.to_string()),
            versions: versions.iter().map(VersionJson::new).collect(),
        }
    }
}

/// One version of an item: its value, dot, write time and expiry.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Version")]
struct VersionJson {
    /// The value, in base64.
    value: String,
    /// The unique identifier of the write: the coordinator's actor ID and a counter.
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
            expires_at: version.lifetime.expires_at.time().map(json::format_time),
        }
    }
}

/// Returns the total size of the values in `reply`.
pub(crate) fn value_bytes(reply: &GetReply) -> usize {
    reply.versions.iter().map(|version| version.value.len()).sum()
}

/// Estimates the peak memory of a read response in bytes: the values, plus their base64 encoding in the JSON form.
pub(crate) fn response_bytes(reply: &GetReply, as_json: bool) -> usize {
    let values = value_bytes(reply);
    if as_json || reply.versions.len() > 1 { values + values.div_ceil(3) * 4 } else { values }
}

/// The memory of the items from which one JSON response is built. Each is charged to the client as it arrives.
#[derive(Debug)]
pub(crate) struct ReplyCharges {
    memory: HttpMemoryBudget,
    overdraft_bytes: usize,
    total: Mutex<Option<MemoryCharge>>,
    /// Returns the charge for an item, in bytes.
    item_bytes: fn(&GetReply) -> usize,
}

impl ReplyCharges {
    pub(crate) fn new(memory: HttpMemoryBudget, overdraft_bytes: usize, item_bytes: fn(&GetReply) -> usize) -> Self {
        Self { memory, overdraft_bytes, total: Mutex::default(), item_bytes }
    }

    /// Takes the charge for all items so far, which the response should hold.
    pub(crate) fn take(&self, client: &ClientIdentity) -> Result<MemoryCharge, Failure> {
        let total = self.total.lock().take();
        total.map_or_else(|| self.memory.charge(client, 0), Ok)
    }
}

impl StoreAccounting for ReplyCharges {
    fn charge_reply(&self, client: &ClientIdentity, reply: &GetReply) -> Result<(), Failure> {
        let bytes = (self.item_bytes)(reply);
        match &mut *self.total.lock() {
            Some(total) => self.memory.extend(client, total, bytes, self.overdraft_bytes)?,
            empty => *empty = Some(self.memory.charge(client, bytes)?),
        }
        Ok(())
    }
}

/// Builds the response to a read that found at least one version.
///
/// The caller must have verified the checksums. `charge` covers [`response_bytes`] and is released once the body has
/// been written to the socket.
pub(crate) fn read_response(reply: GetReply, as_json: bool, charge: MemoryCharge) -> Response {
    let GetReply { token, versions, .. } = reply;
    let count = versions.len();
    let expires_at = versions.first().filter(|_| count == 1).and_then(|only| only.lifetime.expires_at.time());
    let (status, content_type, body) = match (<[Version; 1]>::try_from(versions), as_json) {
        (Ok([only]), false) => (StatusCode::OK, OCTET_STREAM, only.value),
        (Ok(only), true) => (StatusCode::OK, JSON, encode_versions(&token, &only)),
        (Err(many), true) => (StatusCode::OK, JSON, encode_versions(&token, &many)),
        (Err(many), false) => (StatusCode::MULTIPLE_CHOICES, JSON, encode_versions(&token, &many)),
    };
    let mut response = with_content_type(status, content_type, charge.attach(body));
    let count = if count == 1 { HeaderValue::from_static("1") } else { count.into() };
    response.headers_mut().insert(HeaderName::from_static(VERSIONS), count);
    if let Some(end) = expires_at {
        response.headers_mut().insert(EXPIRES, header_value(json::format_time(end)));
    }
    set_context_header(response.headers_mut(), &token);
    response
}

fn encode_versions(token: &[u8], versions: &[Version]) -> Bytes {
    encode_json(&VersionsJson::new(token, versions))
}

/// Builds a JSON response that keeps the memory in `charge` reserved until the body has been written to the socket.
pub(crate) fn page_response(body: &impl Serialize, charge: MemoryCharge) -> Response {
    with_content_type(StatusCode::OK, JSON, charge.attach(encode_json(body)))
}
