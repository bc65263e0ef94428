//! `/v1/values/{table}/{key}`: a set of distinct values under one key.
//!
//! ```text
//!   GET, HEAD               returns {"values": ["ada", {"base64": "/wA="}], "next": "AXb_AA"}
//!   POST                    adds the request body to the set
//!   POST ?remove=true       removes the request body from the set
//! ```
//!
//! The value is sent in the body because it can be too long for a path. [`quorate_model::set`] describes how values are
//! stored as items.

use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use quorate_model::item_store::QuorumOptions;
use quorate_model::set::SetWrite;
use quorate_model::{json, set};
use quorate_protocol::types::{Address, Strictness, WriteId};
use quorate_protocol::wire::{Cursor, RANGE_ITEMS_MAX};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::Route;
use super::kv::{attempt_of, write_error, write_id_or_new};
use crate::access::{client_identity, read_body};
use crate::error::ApiError;
use crate::parameter_names::{QuerySpec, decode};
use crate::parameters::{parse_bool, parse_count, parse_quorum, parse_strictness, parse_timeout};
use crate::state::AppState;
use crate::{parameter_names, path, reply};

/// The default number of set values per page.
const VALUES_DEFAULT: u16 = 100;

/// The JSON response to a read of a sorted set, with one page of values and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Values")]
pub(crate) struct ValuesJson {
    /// The values in sorted order. A value that is not valid UTF-8 is an object with a `base64` field.
    #[schemars(extend("items" = crate::openapi::schema_ref("Bytes")))]
    values: Vec<Value>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// The parsed path and query parameters of an HTTP request that reads or updates a sorted set of values.
struct SetParams {
    key: Address,
    remove: bool,
    limit: u16,
    after: Option<Cursor>,
    options: QuorumOptions,
    timeout: Duration,
}

/// Handles HTTP requests to `/v1/values/..`, which reads or updates a sorted set of values.
pub(crate) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts).await,
        Method::POST => {
            let write_id = write_id_or_new(state, &parts.headers)?;
            write(state, parts, body, write_id).await.map_err(|error| write_error(state, error, write_id))
        }
        _ => Err(ApiError::no_such_method(Route::Values, "a set")),
    }
}

async fn read(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let params = SetParams::parse(parts, &parameter_names::VALUES, state.request_timeout)?;
    let client = client_identity(parts)?;
    let charges = state.reply_charges();
    let items = state.store(client, params.timeout).with_accounting(charges.clone());
    let (found, next) = set::read(&items, &params.key, params.options, params.limit, params.after.as_ref()).await?;
    let values = found.iter().map(|(value, _)| json::to_json(value)).collect();
    Ok(reply::page_response(&ValuesJson { values, next: next.map(|next| next.to_string()) }, charges.take(client)?))
}

async fn write(state: &AppState, parts: &Parts, body: Body, write_id: WriteId) -> Result<Response, ApiError> {
    let client = client_identity(parts)?;
    let params = SetParams::parse(parts, &parameter_names::VALUE_WRITE, state.request_timeout)?;
    let buffered = read_body(state, parts, body, state.backend.value_bytes_max()).await?;
    let write = if params.remove { SetWrite::remove } else { SetWrite::add };
    let request = write(&params.key, buffered.value.clone()).into_request(params.options, write_id);
    let reply = state.shards.put(client, request, attempt_of(&parts.headers)?, params.timeout).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

impl SetParams {
    fn parse(parts: &Parts, query: &QuerySpec, timeout: Duration) -> Result<Self, ApiError> {
        let key = path::parse_key(Route::Values.name(), parts.uri.path())?;
        key.table().require_ordinary("sets")?;
        let options = QuorumOptions { r: 0, w: 0, strictness: Strictness::Sloppy };
        let mut params = Self { key, remove: false, limit: VALUES_DEFAULT, after: None, options, timeout };
        for (name, value) in query.parse(parts.uri.query())? {
            let value = decode(value)?;
            match name {
                "remove" => params.remove = parse_bool(name, &value)?,
                "limit" => params.limit = parse_count(name, &value, RANGE_ITEMS_MAX)?,
                "after" => params.after = Some(value.parse()?),
                "r" => params.options.r = parse_quorum(name, &value)?,
                "w" => params.options.w = parse_quorum(name, &value)?,
                "quorum" => params.options.strictness = parse_strictness(&value)?,
                "timeout_ms" => params.timeout = parse_timeout(&value)?,
                unknown => return Err(query.unknown_param(unknown)),
            }
        }
        Ok(params)
    }
}
