//! `/v1/record/{table}/{key}[/{sort}]`: an item with named attributes that can be updated independently.
//!
//! ```text
//!   GET, HEAD                              returns {"attributes": {"bread": "2", "photo": {"base64": "/wA="}}},
//!                                          plus "expires_at" if the record has a TTL
//!   PATCH   {"bread": "2", "milk": null}   sets bread, removes milk and keeps all other attributes
//!   PUT     {"bread": "2"}                 replaces all attributes
//! ```
//!
//! A record is deleted through `/v1/kv`, like any item. [`quorate_model::records`] describes the encoding and how
//! concurrent updates are merged.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use quorate_model::item_store::QuorumOptions;
use quorate_model::json;
use quorate_model::records::{Attributes, RecordError, RecordUpdate};
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::{FailureCode, GetRequest};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::Route;
use super::kv::{attempt_of, get, write_id_or_new};
use crate::access::{client_identity, read_body};
use crate::error::{ApiError, ErrorCode};
use crate::item_store::HttpItemStore;
use crate::parameter_names::truncate;
use crate::parameters::{QueryParams, RequestKind};
use crate::state::AppState;
use crate::{Backend, path, reply};

/// The JSON response to a read of `/v1/record`, with the item's named attributes and expiry time.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Record")]
pub(crate) struct RecordJson {
    /// The attribute values by name. A value that is not valid UTF-8 is an object with a `base64` field.
    attributes: Map<String, Value>,
    /// The time at which the record expires. Absent if it has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl RecordJson {
    fn new(attributes: &Attributes) -> Self {
        Self { attributes: attributes.to_json(), expires_at: attributes.expires_at().map(json::format_time) }
    }
}

/// Handles HTTP requests to `/v1/record/..`, which reads or updates the named attributes of an item.
pub(crate) async fn serve<D: Backend>(state: Arc<AppState<D>>, parts: Parts, body: Body) -> Response {
    let result = match parts.method {
        Method::GET | Method::HEAD => read(&state, &parts).await,
        Method::PUT | Method::PATCH => write(&state, &parts, body).await,
        _ => Err(ApiError::no_such_method(Route::Record, "a record")),
    };
    result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
}

async fn read<D: Backend>(state: &AppState<D>, parts: &Parts) -> Result<Response, ApiError> {
    let address = path::parse_address_under(path::RECORDS, parts.uri.path())?;
    address.table().require_ordinary("records")?;
    let parameters = QueryParams::parse(parts.uri.query(), RequestKind::Read, state.request_timeout)?;
    let client = client_identity(parts)?;
    let request = GetRequest { address, r: parameters.quorum, strictness: parameters.strictness };
    let reply = get(state, client, &request, parameters.timeout).await?;
    if reply.versions.is_empty() {
        return Err(ApiError::not_found(reply.token));
    }
    let charge = state.reply_memory.charge(client, reply::response_bytes(&reply, true))?;
    Ok(reply::page_response(&RecordJson::new(&Attributes::read(&reply.versions)?), charge))
}

async fn write<D: Backend>(state: &Arc<AppState<D>>, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let write_id = write_id_or_new(&parts.headers)?;
    write_with_id(state, parts, body, write_id).await.map_err(|error| error.with_write_id(write_id))
}

async fn write_with_id<D: Backend>(
    state: &Arc<AppState<D>>,
    parts: &Parts,
    body: Body,
    write_id: WriteId,
) -> Result<Response, ApiError> {
    let address = path::parse_address_under(path::RECORDS, parts.uri.path())?;
    address.table().require_ordinary("records")?;
    let parameters = QueryParams::parse(parts.uri.query(), RequestKind::Update, state.request_timeout)?;
    let client = client_identity(parts)?;
    // Allow for base64, which makes a value a third longer.
    let limit = 2 * state.backend.value_bytes_max();
    let buffered = read_body(state, parts, body, limit).await.map_err(|error| match error.code {
        ErrorCode::Failed(FailureCode::TooLarge) => {
            let text =
                format!("the record's JSON has more than {limit} bytes (twice value_bytes_max); split the record");
            ApiError::failed(FailureCode::TooLarge, text)
        }
        _ => error,
    })?;
    let changes = parse_changes(&buffered.value, parts.method == Method::PUT)?;
    let options = QuorumOptions { r: 0, w: parameters.quorum, strictness: parameters.strictness };
    let (ttl, timeout) = (parameters.ttl, parameters.timeout);
    let store = HttpItemStore::with_total_timeout(state, client, timeout);
    let reply = changes.write(&store, (address, write_id), attempt_of(&parts.headers), options, ttl, timeout).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

/// Parses a JSON object of attributes into a record update. Unless `replace_all` is set, null removes an attribute.
fn parse_changes(body: &[u8], replace_all: bool) -> Result<RecordUpdate, ApiError> {
    let attributes: Map<String, Value> = serde_json::from_slice(body).map_err(|error| {
        bad_input(format!("the body is not a JSON object of attributes ({error}); send {{\"name\": \"value\"}}"))
    })?;
    let mut changes = RecordUpdate::default();
    changes.replace = replace_all;
    for (name, value) in attributes {
        match value {
            Value::Null if !replace_all => changes.remove(name),
            value => match json::from_json(&value) {
                Ok(value) => changes.set(name, value),
                Err(error) => return Err(bad_input(format!("invalid attribute {:?}: {error}", truncate(&name)))),
            },
        }
    }
    Ok(changes)
}

impl From<RecordError> for ApiError {
    fn from(error: RecordError) -> Self {
        let code = match error {
            RecordError::InvalidName(0) => FailureCode::BadInput,
            RecordError::InvalidName(_) | RecordError::TooManyAttributes(_) => FailureCode::TooLarge,
            RecordError::NotARecord(_) => FailureCode::Conflict,
            RecordError::Contended(_) => FailureCode::TimedOut,
        };
        Self::failed(code, error.to_string())
    }
}

fn bad_input(message: impl Into<String>) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
