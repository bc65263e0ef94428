//! Ranges: `GET /v1/range/{table}/{key}` shows the items of one key in the order of their sort keys.
//!
//! ```json
//! {"items": [{"sort": "2026-11-25", "context": "AQF5..",
//!             "versions": [{"value": "eA==", "dot": "..", "written_at": ".."}]}],
//!  "next": "ATIwMjYtMTEtMjU"}
//! ```
//!
//! What a range may be asked for is listed in [`crate::parameter_names`]. A page may be empty and not the end: only a `next` of
//! null is. A sort key that is not UTF-8 comes as `sort_base64`.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{Cursor, FailureCode, GetReply, RANGE_ITEMS_MAX, RangeRequest};
use schemars::JsonSchema;
use serde::Serialize;

use super::Route;
use super::kv::visitor;
use crate::error::Refusal;
use crate::item_store::DoorItems;
use crate::parameter_names::decode;
use crate::parameters::{quorum_of, strictness_of, timeout_of};
use crate::reply::{VersionsJson, page, shown_bytes};
use crate::state::Desk;
use crate::{Door, parameter_names, parameters, path};

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RangePage")]
pub(crate) struct PageJson {
    items: Vec<ItemJson>,
    /// What the next page is asked `after`; null at the end.
    next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RangeItem")]
struct ItemJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Option<String>,
    /// In place of `sort`, where it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_base64: Option<String>,
    #[serde(flatten)]
    versions: VersionsJson,
}

/// Serves `/v1/range/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, _) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => read(&desk, &parts).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Range, "a range")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn read<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts) -> Result<Response, Refusal> {
    let who = visitor(parts)?;
    let (request, budget) =
        request_of(&path::key_of(Route::Range.name(), parts.uri.path())?, parts.uri.query(), desk.request_timeout)?;
    let ItemsPage { items, reach } = read_page(&DoorItems::new(desk, who, budget), request).await?;
    let charge = desk.reply_memory.charge(who, items.iter().map(|(_, got)| shown_bytes(got, true)).sum())?;
    let next = reach.map(|reach| Cursor::behind(reach).to_string());
    Ok(page(&PageJson { items: items.into_iter().map(item).collect(), next }, charge))
}

fn item((sort, got): (Bytes, GetReply)) -> ItemJson {
    let (sort, sort_base64) = match String::from_utf8(sort.to_vec()) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(STANDARD.encode(&sort))),
    };
    ItemJson { sort, sort_base64, versions: VersionsJson::of(&got.token, &got.versions) }
}

/// What the path and the query ask for.
fn request_of(key: &Address, query: Option<&str>, budget: Duration) -> Result<(RangeRequest, Duration), Refusal> {
    let mut request = RangeRequest::from(key.clone());
    let (mut budget, mut after, mut bounds) = (budget, None, (None, None, None));
    for (name, value) in parameter_names::RANGE.read(query)? {
        match name {
            "prefix" => bounds.0 = Some(path::decode(value, "prefix")?),
            "from" => bounds.1 = Some(path::decode(value, "lower bound")?),
            "until" => bounds.2 = Some(path::decode(value, "upper bound")?),
            "limit" => request.limit = parameters::limit_of(&decode(value)?, RANGE_ITEMS_MAX)?,
            "reverse" => request.reverse = parameters::truth_of("reverse", &decode(value)?)?,
            "values" => request.without_values = !parameters::truth_of("values", &decode(value)?)?,
            "after" => after = Some(decode(value)?.parse::<Cursor>().map_err(|error| bad(error.to_string()))?),
            "r" => request.r = quorum_of(parameters::Verb::Read, &decode(value)?)?,
            "quorum" => request.strictness = strictness_of(&decode(value)?)?,
            "timeout_ms" => budget = timeout_of(&decode(value)?)?,
            unknown => return Err(parameter_names::RANGE.unknown(unknown)),
        }
    }
    let at = |sort: Bytes| path::address(key.table().as_bytes().clone(), key.key().clone(), sort);
    request = match bounds {
        (Some(_), Some(_), _) | (Some(_), _, Some(_)) => {
            return Err(bad("prefix stands for both bounds; leave it out, or from and until".to_owned()));
        }
        (Some(prefix), None, None) => RangeRequest { first: at(prefix)?, ..request }.within_prefix(),
        (None, from, until) => {
            RangeRequest { first: at(from.unwrap_or_default())?, until: until.unwrap_or_default(), ..request }
        }
    };
    if let Some(cursor) = after {
        request = request.after(&cursor).map_err(|error| bad(error.to_string()))?;
    }
    Ok((request, budget))
}

fn bad(message: String) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
