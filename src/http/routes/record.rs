//! Records: `/v1/record/{table}/{key}[/{sort}]` is an item with named attributes, each of which is changed by itself.
//!
//! ```text
//!   GET, HEAD                                    {"attributes": {"bread": "2", "photo": {"base64": "/wA="}}}, and
//!                                                "expires_at" for one that was given a time
//!   PATCH   {"bread": "2", "milk": null}         gives bread a value, takes milk away, and leaves all else
//!   PUT     {"bread": "2"}                       is all that the record has from then on
//! ```
//!
//! A record is deleted as every item, at `/v1/kv`. How a record lies in an item, and what becomes of two changes at the
//! same moment, is said in [`quorate_model::records`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use quorate_model::item_store::Terms;
use quorate_model::json;
use quorate_model::records::{Attributes, Changes, RecordError};
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::{FailureCode, GetRequest};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::Route;
use super::kv::{get, name_of_write, visitor};
use crate::error::Refusal;
use crate::item_store::DoorItems;
use crate::parameter_names::shorten;
use crate::parameters::{Parameters, Verb};
use crate::response::CONTEXT;
use crate::state::Desk;
use crate::{Door, body, path, reply};

/// A record as it is shown.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Record")]
pub(crate) struct RecordJson {
    /// By name. A value that is not UTF-8 is an object with its `base64`.
    attributes: Map<String, Value>,
    /// When the record is over, for one that ever is.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl RecordJson {
    fn of(attributes: &Attributes) -> Self {
        Self { attributes: attributes.to_json(), expires_at: attributes.expires_at().map(json::time) }
    }
}

/// Serves `/v1/record/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => read(&desk, &parts).await,
        (Ok(()), &(Method::PUT | Method::PATCH)) => write(&desk, &parts, body).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Record, "a record")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn read<D: Door>(desk: &Desk<D>, parts: &Parts) -> Result<Response, Refusal> {
    let address = path::address_below(path::RECORDS, parts.uri.path())?;
    let parameters = Parameters::of(parts.uri.query(), Verb::Read, desk.request_timeout)?;
    let who = visitor(parts)?;
    let request = GetRequest { address, r: parameters.quorum, strictness: parameters.strictness };
    let answer = get(desk, who, &request, parameters.budget).await?;
    if answer.versions.is_empty() {
        return Err(Refusal::not_found(answer.token));
    }
    let charge = desk.reply_memory.charge(who, reply::shown_bytes(&answer, true))?;
    Ok(reply::page(&RecordJson::of(&Attributes::read(&answer.versions)?), charge))
}

async fn write<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts, body: Body) -> Result<Response, Refusal> {
    let write_id = name_of_write(&parts.headers)?;
    write_as(desk, parts, body, write_id).await.map_err(|refusal| refusal.of_write(write_id))
}

async fn write_as<D: Door>(
    desk: &Arc<Desk<D>>,
    parts: &Parts,
    body: Body,
    write_id: WriteId,
) -> Result<Response, Refusal> {
    let address = path::address_below(path::RECORDS, parts.uri.path())?;
    let parameters = Parameters::of(parts.uri.query(), Verb::Change, desk.request_timeout)?;
    if parts.headers.contains_key(CONTEXT) {
        return Err(bad("a record knows by itself what a change replaces; leave out Quorate-Context"));
    }
    let who = visitor(parts)?;
    // In base64 a value is a third longer.
    let held = body::read(body, 2 * desk.door.value_bytes_max(), &desk.uploads, who).await?;
    let changes = changes_of(&held.value, parts.method == Method::PUT)?;
    let terms = Terms { r: 0, w: parameters.quorum, strictness: parameters.strictness };
    let (ttl, time) = (parameters.ttl, parameters.budget);
    let door = DoorItems::for_all(desk, who, time);
    let answer = changes.write(&door, (address, write_id), terms, ttl, time).await?;
    Ok(reply::written(&answer, desk.door.view().as_deref()))
}

/// What a body says.
fn changes_of(body: &[u8], whole: bool) -> Result<Changes, Refusal> {
    let named: Map<String, Value> = serde_json::from_slice(body).map_err(|error| {
        bad(format!("the body is no object of attributes ({error}); write {{\"name\": \"value\"}}"))
    })?;
    let mut changes = Changes::default();
    changes.whole = whole;
    for (name, value) in named {
        match value {
            Value::Null if !whole => changes.remove(name),
            value => match json::from_json(&value) {
                Ok(value) => changes.set(name, value),
                Err(error) => return Err(bad(format!("the attribute {:?}: {error}", shorten(&name)))),
            },
        }
    }
    Ok(changes)
}

impl From<RecordError> for Refusal {
    fn from(error: RecordError) -> Self {
        let code = match error {
            RecordError::Name(0) => FailureCode::BadInput,
            RecordError::Name(_) | RecordError::Many(_) => FailureCode::TooLarge,
            RecordError::Foreign(_) => FailureCode::Conflict,
        };
        Self::failed(code, error.to_string())
    }
}

fn bad(message: impl Into<String>) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
