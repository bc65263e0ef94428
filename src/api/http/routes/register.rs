//! `/v1/kv/..` for linearizable tables: conditional requests, counters and resolves.
//!
//! ```text
//!   GET, HEAD          200 or 404 with an ETag; 304 or 412 if a precondition fails
//!   PUT, DELETE        200 with an ETag, 412 with the current item, 503 not applied, or 504 outcome unknown
//!   POST ?add=N        the same, with the sum
//!   POST ?resolve=ID   200 with the final outcome of that write
//! ```
//!
//! A write without an ID gets one from the listener's pool of callers. An error contains the ID only if the outcome is
//! unknown, because any other failed write can be sent again as a new one.

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use quorate_frontend::NodeItemStore;
use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_model::registers::{self, RegisterStore as _, WriteError, outcome_name};
use quorate_protocol::register::{Change, Condition, Outcome, Revision};
use quorate_protocol::types::{Address, Consistency, Expiry, WriteId, excerpt};
use quorate_protocol::wire::{Decision, FailureCode, GetReply, GetRequest, UpdateReply, UpdateRequest};
use schemars::JsonSchema;
use serde::Serialize;

use super::kv::{expiry_from_ttl, item_response, read_value};
use crate::access::client_identity;
use crate::error::{ApiError, ErrorBody, ErrorJson, bad_input};
use crate::parameter_names::{DELETE, ITEM_POST, QuerySpec, READ, WRITE, decode};
use crate::parameters::{QueryParams, check_table_options, context_header, parse_timeout, parse_ttl, supplied_id};
use crate::path;
use crate::preconditions::Preconditions;
use crate::reply::{WriteResultJson, page_response, response_bytes};
use crate::response::{WRITE_ID, header_value, json, set_context_header};
use crate::state::AppState;

/// The maximum number of times that a write evaluates its preconditions anew because the item has changed. It bounds
/// the load of a request that keeps losing against other writers.
const EVALUATIONS_MAX: usize = 32;

/// The final outcome of a write that was resolved.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Resolution")]
pub(crate) struct ResolutionJson {
    /// `applied`, or the reason why the write never applies: `canceled`, `condition_failed`, `not_a_number` or
    /// `out_of_bounds`.
    outcome: &'static str,
    /// The item's revision immediately after the write was evaluated.
    revision: String,
    /// The result of an applied addition.
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<i64>,
    write_id: String,
}

impl ResolutionJson {
    pub(crate) fn new(decision: &Decision) -> Self {
        Self {
            outcome: outcome_name(decision.outcome),
            revision: decision.revision.to_string(),
            sum: if let Outcome::Added(sum) = decision.outcome { Some(sum) } else { None },
            write_id: decision.write_id.to_string(),
        }
    }
}

/// Handles GET and HEAD.
pub(super) async fn read(state: &AppState, parts: &Parts, address: Address) -> Result<Response, ApiError> {
    let timeout = parse_query(state, parts, &address, &READ)?.timeout;
    let preconditions = Preconditions::parse(&parts.headers)?;
    let client = client_identity(parts)?;
    let store = state.store(client, timeout).with_shared_timeout();
    let get = pin!(store.get(GetRequest { address, consistency: Consistency::strict(0) }));
    let item = state.register_queue.run(client, None, timeout / 2, get).await??;
    // A 404 takes precedence over the preconditions (RFC 9110, section 13.2.1).
    if !item.versions.is_empty() {
        if !preconditions.if_match_holds(&item) {
            return condition_failed(state, parts, Outcome::ConditionFailed, &item);
        }
        if !preconditions.if_none_match_holds(&item) {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            set_context_header(response.headers_mut(), &item.token);
            return Ok(response);
        }
    }
    item_response(state, parts, item)
}

/// Handles PUT and DELETE.
pub(super) async fn write(state: &AppState, parts: &Parts, address: Address, body: Body) -> Result<Response, ApiError> {
    let is_delete = parts.method == Method::DELETE;
    let spec = if is_delete { &DELETE } else { &WRITE };
    let QueryParams { ttl, timeout, .. } = parse_query(state, parts, &address, spec)?;
    let expires_at = expiry_from_ttl(state, is_delete, ttl)?;
    let buffered = read_value(state, parts, body).await?;
    let change = match is_delete {
        true => Change::Delete,
        false => Change::Put { value: buffered.value.clone(), expires_at, preserved_time: None },
    };
    apply(state, parts, address, change, timeout).await
}

/// Handles POST, which adds to a counter or resolves a write.
pub(super) async fn post(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let address = path::parse_address(parts.uri.path())?;
    let mut delta = None;
    let mut min = None;
    let mut max = None;
    let mut ttl = None;
    let mut resolved = None;
    let mut timeout = state.request_timeout;
    for (name, value) in ITEM_POST.parse(parts.uri.query())? {
        let value = decode(value)?;
        match name {
            "add" => delta = Some(parse_integer(name, &value)?),
            "min" => min = Some(parse_integer(name, &value)?),
            "max" => max = Some(parse_integer(name, &value)?),
            "ttl_ms" => ttl = Some(parse_ttl(&value)?),
            "resolve" => resolved = Some(value.parse::<WriteId>().map_err(|error| bad_input(error.to_string()))?),
            "timeout_ms" => timeout = parse_timeout(&value)?,
            unknown => return Err(ITEM_POST.unknown_param(unknown)),
        }
    }
    read_value(state, parts, body).await?;
    match (delta, resolved) {
        (Some(delta), None) => apply(state, parts, address, addition(delta, min, max, ttl)?, timeout).await,
        (None, Some(resolved)) => {
            let has_headers = parts.headers.contains_key(WRITE_ID)
                || !context_header(&parts.headers)?.is_empty()
                || Preconditions::parse(&parts.headers)?.to_condition() != Some(Condition::None);
            if has_headers || min.or(max).is_some() || ttl.is_some() {
                return Err(bad_input("a resolve accepts only timeout_ms; omit the options and headers of the write"));
            }
            let store = state.store(client_identity(parts)?, timeout).with_shared_timeout();
            let decision =
                send(&store, address, Some((resolved, Attempt::Repeat)), Condition::None, Change::Resolve).await?;
            Ok(success(&decision, &ResolutionJson::new(&decision)))
        }
        _ => Err(bad_input("a POST needs either ?add=NUMBER or ?resolve=WRITE_ID; use PUT to write a value")),
    }
}

/// Applies `change` when the request has its turn.
async fn apply(
    state: &AppState,
    parts: &Parts,
    address: Address,
    change: Change,
    timeout: Duration,
) -> Result<Response, ApiError> {
    let client = client_identity(parts)?;
    let store = state.store(client, timeout).with_shared_timeout();
    let write = pin!(apply_if_preconditions_hold(state, parts, &store, address, change));
    // The refusal of a repeat would leave the outcome of its earlier attempt unknown.
    if matches!(supplied_id(&parts.headers), Ok(Some((_, Attempt::Repeat)))) {
        return write.await;
    }
    let result = state.register_queue.run(client, None, timeout / 2, write).await;
    result.map_err(|failure| ApiError::from_write_error(WriteError::NotApplied(failure)))?
}

async fn apply_if_preconditions_hold(
    state: &AppState,
    parts: &Parts,
    store: &NodeItemStore,
    address: Address,
    change: Change,
) -> Result<Response, ApiError> {
    let preconditions = Preconditions::parse(&parts.headers)?;
    let token = context_header(&parts.headers)?;
    let supplied = supplied_id(&parts.headers)?;
    if let Some(condition) = preconditions.to_condition() {
        let decision = send(store, address, supplied, with_context(condition, &token)?, change).await?;
        return decision_response(state, parts, &decision);
    }
    // Other preconditions are evaluated here, and the write requires the revision for which they held. A repeat cannot
    // do that, because it would evaluate them against the result of its own first attempt.
    if supplied.is_some() || !token.is_empty() {
        return Err(bad_input(
            "these preconditions cannot be combined with Quorate-Write-Id or Quorate-Context; use * or If-Match with \
             one ETag of the item, or settle an earlier write with POST ?resolve=WRITE_ID",
        ));
    }
    let read = store.get(GetRequest { address: address.clone(), consistency: Consistency::strict(0) }).await;
    let mut item = read.map_err(|failure| ApiError::from(failure).into_not_applied())?;
    for _ in 0..EVALUATIONS_MAX {
        let holds = preconditions.if_match_holds(&item) && preconditions.if_none_match_holds(&item);
        let Some(revision) = item.revision().filter(|_| holds) else {
            return condition_failed(state, parts, Outcome::ConditionFailed, &item);
        };
        match send(store, address.clone(), None, Condition::Revision(revision), change.clone()).await? {
            Decision { outcome: Outcome::ConditionFailed, current: Some(current), .. } => item = current,
            decision => return decision_response(state, parts, &decision),
        }
    }
    let text = format!("the item changed {EVALUATIONS_MAX} times while the preconditions were evaluated");
    Err(ApiError::failed(FailureCode::NotApplied, text).into_not_applied())
}

/// Sends a write under the ID that the client supplied, or else under a new one.
pub(super) async fn send(
    store: &NodeItemStore,
    address: Address,
    supplied: Option<(WriteId, Attempt)>,
    condition: Condition,
    change: Change,
) -> Result<Decision, ApiError> {
    let Some((write_id, attempt)) = supplied else {
        return registers::write(store, address, condition, change).await.map_err(ApiError::from_write_error);
    };
    let request = UpdateRequest::new(address, write_id, condition, change);
    if attempt == Attempt::Repeat {
        return registers::write_with_id(store, &request).await.map_err(ApiError::from_write_error);
    }
    match store.send_update(&request, attempt).await.map_err(ApiError::from_write_error)? {
        UpdateReply::Decided(decision) => Ok(decision),
        // Only the client can change the ID, because it alone knows that it has sent no retry with the old one.
        UpdateReply::Renumber(sequence) => Err(ApiError::write_id_out_of_range(
            "the time in the write ID is too old or too far ahead for this item",
            WriteId::of_caller(store.new_write_id().caller(), sequence),
        )),
    }
}

/// Returns the condition of a write that may have a context. The context of a linearizable item is its revision.
pub(super) fn with_context(condition: Condition, token: &[u8]) -> Result<Condition, ApiError> {
    match (Revision::from_token(token), condition) {
        (Some(revision), Condition::None) => Ok(Condition::Revision(revision)),
        (Some(_), _) => Err(bad_input("cannot combine a context with a condition; omit one of them")),
        (None, _) if token.is_empty() => Ok(condition),
        (None, _) => Err(bad_input("the context is not from a .cas table; use one from a read of this item")),
    }
}

pub(super) fn addition(
    delta: i64,
    min: Option<i64>,
    max: Option<i64>,
    ttl: Option<Duration>,
) -> Result<Change, ApiError> {
    let bounds = min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX);
    Ok(Change::Add { delta, bounds, expires_at: ttl.map_or(Ok(Expiry::NEVER), Expiry::relative)? })
}

fn decision_response(state: &AppState, parts: &Parts, decision: &Decision) -> Result<Response, ApiError> {
    if let Some(current) = &decision.current {
        return condition_failed(state, parts, decision.outcome, current);
    }
    let versions = u16::from(parts.method != Method::DELETE);
    let body = WriteResultJson::from_decision(decision, versions, state.backend.view().as_deref());
    Ok(success(decision, &body))
}

fn success(decision: &Decision, body: &impl Serialize) -> Response {
    let mut response = json(StatusCode::OK, body);
    response.headers_mut().insert(WRITE_ID, header_value(decision.write_id.to_string()));
    set_context_header(response.headers_mut(), &decision.revision.to_token());
    response
}

/// Builds a 412 response. It contains the item's value, so it counts toward the client's memory quota like a read.
fn condition_failed(
    state: &AppState,
    parts: &Parts,
    outcome: Outcome,
    current: &GetReply,
) -> Result<Response, ApiError> {
    let charge = state.reply_memory.charge(client_identity(parts)?, response_bytes(current, true))?;
    let mut response = page_response(&ErrorBody { error: ErrorJson::condition_failed(outcome, current) }, charge);
    *response.status_mut() = StatusCode::PRECONDITION_FAILED;
    set_context_header(response.headers_mut(), &current.token);
    Ok(response)
}

fn parse_query(state: &AppState, parts: &Parts, address: &Address, spec: &QuerySpec) -> Result<QueryParams, ApiError> {
    check_table_options(address.table(), spec, parts.uri.query())?;
    QueryParams::parse(parts.uri.query(), spec, state.request_timeout)
}

fn parse_integer(name: &str, value: &str) -> Result<i64, ApiError> {
    value.parse().map_err(|_| bad_input(format!("{name} = {:?} is invalid; use a 64-bit integer", excerpt(value))))
}
