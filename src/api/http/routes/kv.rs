//! `/v1/kv/..`: translates item requests into messages to the coordinating shard, and its replies into responses.
//!
//! ```text
//!   PUT      with a context or ?sibling=true   WriteMode::Put
//!            otherwise                         WriteMode::Replace         replaces what a quorum read finds
//!   DELETE   with a context                    WriteMode::Delete
//!            otherwise                         WriteMode::DeleteCurrent   deletes what a quorum read finds
//!   PATCH                                      WriteMode::Touch           see `touch`
//!   GET      GetRequest; HEAD is the same without the response body
//! ```
//!
//! A write without an ID is assigned one here. Every response to a write includes the ID, so that the client can retry
//! without writing twice.
//!
//! Requests for the items of linearizable tables continue in [`register`].

use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use quorate_frontend::body::BufferedBody;
use quorate_frontend::system::random;
use quorate_model::expiry::{Ttl, request_expiry};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, Expiry, WallTime, WriteId};
use quorate_protocol::wire::{FailureCode, GetReply, GetRequest, PutRequest, WriteMode};

use super::{Route, register, touch};
use crate::access::{client_identity, read_body};
use crate::error::{ApiError, ErrorCode, bad_input};
use crate::parameter_names::{DELETE, READ, WRITE};
use crate::parameters::{QueryParams, attempt_header, context_header, keep_expiry_header, wants_json, write_id_header};
use crate::response::WRITE_ID;
use crate::state::AppState;
use crate::{path, reply};

/// Handles HTTP requests to `/v1/kv/..`, which reads, writes or deletes a single item.
pub(crate) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts).await,
        Method::PUT | Method::DELETE => write(state, parts, body).await,
        Method::POST => Box::pin(register::post(state, parts, body)).await,
        Method::PATCH => Box::pin(touch::serve(state, parts, body)).await,
        _ => Err(ApiError::no_such_method(Route::Items, "an item")),
    }
}

async fn read(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let address = path::parse_address(parts.uri.path())?;
    if address.table().is_linearizable() {
        return Box::pin(register::read(state, parts, address)).await;
    }
    let parameters = QueryParams::parse(parts.uri.query(), &READ, state.request_timeout)?;
    let client = client_identity(parts)?;
    let request = GetRequest { address, consistency: parameters.consistency };
    let reply = state.shards.get(client, &request, parameters.timeout).await?;
    item_response(state, parts, reply)
}

/// Builds the response to a read, which is an error if the item has no value.
pub(super) fn item_response(state: &AppState, parts: &Parts, reply: GetReply) -> Result<Response, ApiError> {
    if reply.versions.is_empty() {
        return Err(ApiError::not_found(reply.token));
    }
    let as_json = wants_json(&parts.headers);
    let charge = state.reply_memory.charge(client_identity(parts)?, reply::response_bytes(&reply, as_json))?;
    Ok(reply::read_response(reply, as_json, charge))
}

async fn write(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let write_id = write_id_or_new(state, &parts.headers)?;
    let address = path::parse_address(parts.uri.path()).map_err(|error| error.with_write_id(write_id))?;
    if address.table().is_linearizable() {
        return Box::pin(register::write(state, parts, address, body)).await;
    }
    let result = write_with_id(state, parts, address, body, write_id).await;
    result.map_err(|error| write_error(state, error, write_id))
}

async fn write_with_id(
    state: &AppState,
    parts: &Parts,
    address: Address,
    body: Body,
    write_id: WriteId,
) -> Result<Response, ApiError> {
    let is_delete = parts.method == Method::DELETE;
    let spec = if is_delete { &DELETE } else { &WRITE };
    let parameters = QueryParams::parse(parts.uri.query(), spec, state.request_timeout)?;
    let token = context_header(&parts.headers)?;
    let mode = write_mode(is_delete, token.is_empty(), parameters.sibling)?;
    let expires_at = expiry_from_ttl(state, is_delete, parameters.ttl)?;
    let keeps_expiry = keep_expiry_header(&parts.headers)?;
    if keeps_expiry && (token.is_empty() || parameters.ttl.is_none()) {
        return Err(bad_input("Quorate-Keep-Expiry needs the context and the expires_at of a read; send both"));
    }
    let client = client_identity(parts)?;
    let buffered = read_value(state, parts, body).await?;
    let request = PutRequest::new(address, write_id, mode, parameters.consistency, buffered.value.clone());
    let request = PutRequest { token, expires_at, keeps_expiry, ..request };
    let reply = state.shards.put(client, request, attempt_of(&parts.headers)?, parameters.timeout).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

/// Reads the body of a write, which must be empty unless the method is PUT.
pub(crate) async fn read_value(state: &AppState, parts: &Parts, body: Body) -> Result<BufferedBody, ApiError> {
    let limit = match parts.method {
        Method::PUT => state.backend.value_bytes_max(),
        _ if body.size_hint().lower() == 0 => 0,
        Method::DELETE => {
            return Err(bad_input(
                "a delete cannot have a body; select its target in the path, or use PUT to write a value",
            ));
        }
        _ => return Err(bad_input("a POST or PATCH of an item cannot have a body; use PUT to write a value")),
    };
    read_body(state, parts, body, limit).await
}

/// Converts the requested TTL into a write's expiry. A duration stays one, because this node's clock may be wrong.
pub(crate) fn expiry_from_ttl(state: &AppState, is_delete: bool, ttl: Option<Ttl>) -> Result<Expiry, ApiError> {
    if is_delete && ttl.is_some() {
        return Err(bad_input("a delete cannot have a TTL; omit ttl_ms and expires_at"));
    }
    Ok(request_expiry(ttl, || state.backend.now())?)
}

/// Determines from the HTTP request which existing versions a put or delete replaces. Rejects the `sibling` parameter
/// on a delete or together with a causal context.
pub(crate) fn write_mode(is_delete: bool, has_no_context: bool, sibling: bool) -> Result<WriteMode, ApiError> {
    Ok(match (is_delete, has_no_context, sibling) {
        (true, _, true) => return Err(bad_input("a delete cannot add a sibling; omit the sibling option")),
        (false, false, true) => {
            return Err(bad_input(
                "cannot combine sibling=true, which replaces nothing, with a context; omit one of them",
            ));
        }
        (false, true, false) => WriteMode::Replace,
        (false, ..) => WriteMode::Put,
        (true, false, _) => WriteMode::Delete,
        (true, true, _) => WriteMode::DeleteCurrent,
    })
}

/// Returns the write ID that the client supplied, or a new one.
pub(crate) fn write_id_or_new(state: &AppState, headers: &HeaderMap) -> Result<WriteId, ApiError> {
    Ok(write_id_header(headers)?.unwrap_or_else(|| new_write_id(state.backend.now())))
}

/// Completes the error of a write to an ordinary table. If a node has refused the ID as too old, offers a new one.
pub(crate) fn write_error(state: &AppState, error: ApiError, write_id: WriteId) -> ApiError {
    if error.code != ErrorCode::Failed(FailureCode::NotApplied) {
        return error.with_write_id(write_id);
    }
    // The microsecond separates the cells of a batch.
    let next = new_write_id(state.backend.now()).with_microsecond(write_id.microsecond());
    ApiError::write_id_out_of_range(&error.to_string(), next).with_write_id(write_id)
}

/// Generates a time-ordered write ID.
pub(crate) fn new_write_id(now: WallTime) -> WriteId {
    WriteId::generate(now, u64::from_be_bytes(random()))
}

/// Returns the kind of a write's attempt. One whose ID this node generates is always the first.
pub(crate) fn attempt_of(headers: &HeaderMap) -> Result<Attempt, ApiError> {
    if headers.contains_key(WRITE_ID) { attempt_header(headers) } else { Ok(Attempt::First) }
}
