//! `/v1/record/{table}/{key}[/{sort}]`: an item with named attributes that can be updated independently.
//!
//! ```text
//!   GET, HEAD                                           returns {"attributes": {"bread": 2, "note": null}},
//!                                                       plus "expires_at" if the record has a TTL
//!   PATCH   {"set": {"bread": 2}, "remove": ["milk"]}   keeps all other attributes and the expiry
//!   PUT     {"bread": 2}                                replaces all attributes
//! ```
//!
//! A record is deleted through `/v1/kv`, like any item. [`quorate_model::records`] describes the encoding and how
//! concurrent updates are merged.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use quorate_model::item_store::QuorumOptions;
use quorate_model::json;
use quorate_model::records::{AttributeValue, AttributeValueError, Attributes, RecordUpdate};
use quorate_protocol::types::{Consistency, WriteId, excerpt};
use quorate_protocol::wire::{FailureCode, GetRequest};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::Route;
use super::kv::{write_error, write_id_or_new};
use crate::access::{client_identity, read_body};
use crate::error::{ApiError, ErrorCode, bad_input};
use crate::parameter_names::{READ, RECORD_UPDATE};
use crate::parameters::{QueryParams, supplied_id};
use crate::state::AppState;
use crate::{path, reply};

/// The JSON response to a read of `/v1/record`, with the item's named attributes and expiry time.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Record")]
pub(crate) struct RecordJson {
    /// The attributes by name. Each is any JSON value.
    #[schemars(with = "Map<String, Value>")]
    attributes: Attributes,
    /// The time at which the record expires. Absent if it has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl RecordJson {
    fn new(attributes: Attributes) -> Self {
        Self { expires_at: attributes.expires_at().map(json::format_time), attributes }
    }
}

/// Handles HTTP requests to `/v1/record/..`, which reads or updates the named attributes of an item.
pub(crate) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts).await,
        Method::PUT | Method::PATCH => write(state, parts, body).await,
        _ => Err(ApiError::no_such_method(Route::Record, "a record")),
    }
}

async fn read(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let address = path::parse_address_under(path::RECORDS, parts.uri.path())?;
    address.table().require_ordinary("records")?;
    let parameters = QueryParams::parse(parts.uri.query(), &READ, state.request_timeout)?;
    let client = client_identity(parts)?;
    let request = GetRequest { address, consistency: parameters.consistency };
    let reply = state.shards.get(client, &request, parameters.timeout).await?;
    if reply.versions.is_empty() {
        return Err(ApiError::not_found(reply.token));
    }
    let charge = state.reply_memory.charge(client, reply::response_bytes(&reply, true))?;
    let record = Attributes::read_item(&reply.versions, &reply.token)?;
    Ok(reply::page_response(&RecordJson::new(record.ok_or_else(|| ApiError::not_found(reply.token))?), charge))
}

async fn write(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let write_id = write_id_or_new(state, &parts.headers)?;
    write_with_id(state, parts, body, write_id).await.map_err(|error| write_error(state, error, write_id))
}

async fn write_with_id(state: &AppState, parts: &Parts, body: Body, write_id: WriteId) -> Result<Response, ApiError> {
    let address = path::parse_address_under(path::RECORDS, parts.uri.path())?;
    address.table().require_ordinary("records")?;
    let parameters = QueryParams::parse(parts.uri.query(), &RECORD_UPDATE, state.request_timeout)?;
    let client = client_identity(parts)?;
    // Allow for whitespace and escapes, which are not stored.
    let limit = 2 * state.backend.value_bytes_max();
    let buffered = read_body(state, parts, body, limit).await.map_err(|error| match error.code {
        ErrorCode::Failed(FailureCode::TooLarge) => {
            let text =
                format!("the record's JSON has more than {limit} bytes (twice value_bytes_max); split the record");
            ApiError::failed(FailureCode::TooLarge, text)
        }
        _ => error,
    })?;
    let changes = if parts.method == Method::PUT { parse_put(&buffered.value) } else { parse_patch(&buffered.value) }?;
    let Consistency { required: w, strictness } = parameters.consistency;
    let options = QuorumOptions { r: 0, w, strictness };
    let ttl = parameters.ttl;
    let timeout = parameters.timeout;
    let store = state.store(client, timeout).with_shared_timeout();
    let supplied = supplied_id(&parts.headers)?.map(|(_, attempt)| attempt);
    let reply = changes.write(&store, (address, write_id), supplied, options, ttl, timeout).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

/// The members of a JSON object, with unparsed values so that numbers are not rounded.
pub(super) type RawObject<'a> = BTreeMap<String, &'a RawValue>;

/// Parses the body of a `PUT`, which is an object of attributes.
fn parse_put(body: &[u8]) -> Result<RecordUpdate, ApiError> {
    let attributes = serde_json::from_slice(body).map_err(|error| {
        bad_input(format!("the body is not a JSON object of attributes ({error}); send {{\"name\": \"value\"}}"))
    })?;
    replacement(&attributes)
}

/// Returns an update that replaces all attributes of a record.
pub(super) fn replacement(attributes: &RawObject<'_>) -> Result<RecordUpdate, ApiError> {
    let mut changes = set_all(attributes)?;
    changes.replace = true;
    Ok(changes)
}

/// Parses the body of a `PATCH`. It is not a JSON merge patch (RFC 7396), which cannot set an attribute to `null`.
fn parse_patch(body: &[u8]) -> Result<RecordUpdate, ApiError> {
    #[derive(Default, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Patch<'a> {
        #[serde(borrow)]
        set: RawObject<'a>,
        remove: Vec<String>,
    }

    let invalid = |reason: &str| {
        bad_input(format!(r#"invalid record update ({reason}); send {{"set": {{"a": 1}}, "remove": ["b"]}}"#))
    };
    // Serde would also accept an array of the fields.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(invalid("not a JSON object"));
    }
    let Patch { set, remove } = serde_json::from_slice(body).map_err(|error| invalid(&error.to_string()))?;
    partial_update(&set, &remove)
}

/// Returns an update that sets and removes some attributes, and keeps the others.
pub(super) fn partial_update(set: &RawObject<'_>, remove: &[String]) -> Result<RecordUpdate, ApiError> {
    let mut changes = set_all(set)?;
    for name in remove {
        if set.contains_key(name) {
            return Err(bad_input(format!("cannot both set and remove the attribute {:?}", excerpt(name))));
        }
        changes.remove(name);
    }
    Ok(changes)
}

/// Returns an update that sets all of `attributes`.
fn set_all(attributes: &RawObject<'_>) -> Result<RecordUpdate, ApiError> {
    let mut changes = RecordUpdate::default();
    for (name, json) in attributes {
        let value = AttributeValue::from_json(json.get()).map_err(|error| {
            let code = match error {
                AttributeValueError::InvalidJson(_) => FailureCode::BadInput,
                AttributeValueError::TooDeep => FailureCode::TooLarge,
            };
            ApiError::failed(code, format!("invalid attribute {:?}: {error}", excerpt(name)))
        })?;
        changes.set(name, value);
    }
    Ok(changes)
}
