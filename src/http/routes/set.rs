//! Sets: `/v1/values/{table}/{key}` is a key with many values, each there once.
//!
//! ```text
//!   GET, HEAD               {"values": ["ada", {"base64": "/wA="}], "next": "AXb_AA"}
//!   POST                    adds its body
//!   POST ?remove=true       removes it
//! ```
//!
//! A value is in the body, for it may be longer than any path. How values lie in items is said in
//! [`quorate_model::set`].

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use bytes::Bytes;
use quorate_model::item_store::Terms;
use quorate_model::{json, set};
use quorate_protocol::types::{Address, Expiry, Strictness, WriteId};
use quorate_protocol::wire::{Cursor, RANGE_ITEMS_MAX, Want};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::Route;
use super::kv::{name_of_write, put, visitor};
use crate::error::Refusal;
use crate::item_store::DoorItems;
use crate::parameter_names::{Query, decode};
use crate::parameters::{Verb, limit_of, quorum_of, strictness_of, timeout_of, truth_of};
use crate::state::Desk;
use crate::{Door, body, parameter_names, path, reply};

/// Values of a page when nothing is said.
const VALUES: u16 = 100;

/// Some values of a key.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Values")]
pub(crate) struct ValuesJson {
    /// In their order. One that is not UTF-8 is an object with its `base64`.
    values: Vec<Value>,
    /// What the next page is asked `after`; null at the end.
    next: Option<String>,
}

/// What a request is about, and how it is to be done.
struct Asked {
    key: Address,
    removes: bool,
    limit: u16,
    after: Option<Cursor>,
    terms: Terms,
    budget: Duration,
}

/// Serves `/v1/values/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => read(&desk, &parts).await,
        (Ok(()), &Method::POST) => match name_of_write(&parts.headers) {
            Ok(write_id) => write(&desk, &parts, body, write_id).await.map_err(|refusal| refusal.of_write(write_id)),
            Err(refusal) => Err(refusal),
        },
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Values, "a set of values")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn read<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts) -> Result<Response, Refusal> {
    let asked = Asked::of(parts, &parameter_names::VALUES, desk.request_timeout)?;
    let items = DoorItems::charged(desk, visitor(parts)?, asked.budget);
    let (found, next) = set::read(&items, &asked.key, asked.terms, asked.limit, asked.after.as_ref()).await?;
    let values = found.iter().map(|(value, _)| json::to_json(value)).collect();
    Ok(reply::page(&ValuesJson { values, next: next.map(|next| next.to_string()) }, items.charge()?))
}

async fn write<D: Door>(desk: &Desk<D>, parts: &Parts, body: Body, write_id: WriteId) -> Result<Response, Refusal> {
    let (who, asked) = (visitor(parts)?, Asked::of(parts, &parameter_names::VALUE_WRITE, desk.request_timeout)?);
    let held = body::read(body, desk.door.value_bytes_max(), &desk.uploads, who).await?;
    let (address, content) = set::item(&asked.key, held.value.clone());
    let (want, content) = if asked.removes { (Want::DeleteSeen, Bytes::new()) } else { (Want::Replace, content) };
    let request = asked.terms.put((address, write_id), want, (content, Expiry::NEVER), Bytes::new());
    Ok(reply::written(&put(desk, who, &request, asked.budget).await?, desk.door.view().as_deref()))
}

impl Asked {
    fn of(parts: &Parts, query: &Query, budget: Duration) -> Result<Self, Refusal> {
        let key = path::key_of(Route::Values.name(), parts.uri.path())?;
        let terms = Terms { r: 0, w: 0, strictness: Strictness::Sloppy };
        let mut asked = Self { key, removes: false, limit: VALUES, after: None, terms, budget };
        for (name, value) in query.read(parts.uri.query())? {
            let value = decode(value)?;
            match name {
                "remove" => asked.removes = truth_of(name, &value)?,
                "limit" => asked.limit = limit_of(&value, RANGE_ITEMS_MAX)?,
                "after" => asked.after = Some(value.parse()?),
                "r" => asked.terms.r = quorum_of(Verb::Read, &value)?,
                "w" => asked.terms.w = quorum_of(Verb::Write, &value)?,
                "quorum" => asked.terms.strictness = strictness_of(&value)?,
                "timeout_ms" => asked.budget = timeout_of(&value)?,
                unknown => return Err(query.unknown(unknown)),
            }
        }
        Ok(asked)
    }
}
