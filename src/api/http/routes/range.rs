//! `GET /v1/range/{table}/{key}`: reads the items of one key in sort key order.
//!
//! ```json
//! {"items": [{"sort": "2026-11-25", "context": "AQF5..",
//!             "versions": [{"value": "eA==", "dot": "..", "written_at": ".."}]}],
//!  "next": "ATIwMjYtMTEtMjU"}
//! ```
//!
//! [`crate::parameter_names`] lists the query parameters. A page can be empty even if more follow; only a null `next`
//! marks the end. A sort key that is not valid UTF-8 is returned as `sort_base64`.
//!
//! `DELETE` deletes all items of the key; see [`super::bulk`].

use std::time::Duration;

use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{Cursor, GetReply, RANGE_ITEMS_MAX, RangeRequest};
use schemars::JsonSchema;
use serde::Serialize;

use super::{Route, bulk};
use crate::access::client_identity;
use crate::error::{ApiError, bad_input};
use crate::parameter_names::decode;
use crate::parameters::{parse_quorum, parse_strictness, parse_timeout};
use crate::reply::{VersionsJson, page_response, response_bytes};
use crate::state::AppState;
use crate::{parameter_names, parameters, path};

/// The JSON response to a range read, with one page of items and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RangePage")]
pub(crate) struct PageJson {
    items: Vec<ItemJson>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// An item in a range read, with its sort key and versions.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RangeItem")]
pub(super) struct ItemJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Option<String>,
    /// The sort key in base64. Replaces `sort` if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_base64: Option<String>,
    #[serde(flatten)]
    versions: VersionsJson,
}

/// Handles HTTP requests to `/v1/range/..`, which reads or deletes the items of one key.
pub(crate) async fn serve(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts).await,
        Method::DELETE => bulk::delete_key(state, parts).await,
        _ => Err(ApiError::no_such_method(Route::Range, "a range")),
    }
}

async fn read(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let client = client_identity(parts)?;
    let (request, timeout) = parse_request(
        &path::parse_key(Route::Range.name(), parts.uri.path())?,
        parts.uri.query(),
        state.request_timeout,
    )?;
    let ItemsPage { items, last_key, .. } = read_page(&state.store(client, timeout), request).await?;
    let charge = state.reply_memory.charge(client, items.iter().map(|(_, reply)| response_bytes(reply, true)).sum())?;
    let next = last_key.map(|last_key| Cursor::after(last_key).to_string());
    Ok(page_response(&PageJson { items: items.into_iter().map(item_json).collect(), next }, charge))
}

pub(super) fn item_json((sort, reply): (Bytes, GetReply)) -> ItemJson {
    let (sort, sort_base64) = match String::from_utf8(sort.to_vec()) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(STANDARD.encode(&sort))),
    };
    ItemJson { sort, sort_base64, versions: VersionsJson::new(&reply.token, &reply.versions) }
}

/// Builds the range request for `key`, and its timeout, from the query string.
fn parse_request(key: &Address, query: Option<&str>, timeout: Duration) -> Result<(RangeRequest, Duration), ApiError> {
    parameters::check_table_options(key.table(), &parameter_names::RANGE, query)?;
    let mut request = RangeRequest::from(key.clone());
    let mut timeout = timeout;
    let mut after = None;
    let mut bounds = (None, None, None);
    for (name, value) in parameter_names::RANGE.parse(query)? {
        match name {
            "prefix" => bounds.0 = Some(path::decode(value, "prefix")?),
            "from" => bounds.1 = Some(path::decode(value, "lower bound")?),
            // The request to the node has an empty bound in place of none.
            "until" if value.is_empty() => {
                return Err(bad_input("until is empty; pass a sort key, or omit it to read to the end"));
            }
            "until" => bounds.2 = Some(path::decode(value, "upper bound")?),
            "limit" => request.limit = parameters::parse_count(name, &decode(value)?, RANGE_ITEMS_MAX)?,
            "reverse" => request.reverse = parameters::parse_bool("reverse", &decode(value)?)?,
            "values" => request.without_values = !parameters::parse_bool("values", &decode(value)?)?,
            "after" => after = Some(decode(value)?.parse::<Cursor>().map_err(|error| bad_input(error.to_string()))?),
            "r" => request.consistency.required = parse_quorum(name, &decode(value)?)?,
            "quorum" => request.consistency.strictness = parse_strictness(&decode(value)?)?,
            "timeout_ms" => timeout = parse_timeout(&decode(value)?)?,
            unknown => return Err(parameter_names::RANGE.unknown_param(unknown)),
        }
    }
    let at = |sort: Bytes| path::address(key.table().as_bytes().clone(), key.key().clone(), sort);
    request = match bounds {
        (Some(_), Some(_), _) | (Some(_), _, Some(_)) => {
            return Err(bad_input("cannot combine prefix with from or until".to_owned()));
        }
        (Some(prefix), None, None) => RangeRequest { first: at(prefix)?, ..request }.within_prefix(),
        (None, from, until) => {
            RangeRequest { first: at(from.unwrap_or_default())?, until: until.unwrap_or_default(), ..request }
        }
    };
    if let Some(cursor) = after {
        request = request.after(&cursor).map_err(|error| bad_input(error.to_string()))?;
    }
    Ok((request, timeout))
}
