//! `/v1/kv/..`: translates item requests into messages to the coordinating shard, and its replies into responses.
//!
//! ```text
//!   PUT      with a context or ?sibling=true   WriteMode::Put
//!            otherwise                         WriteMode::Replace         replaces what a quorum read finds
//!   DELETE   with a context                    WriteMode::Delete
//!            otherwise                         WriteMode::DeleteCurrent   deletes what a quorum read finds
//!   GET      GetRequest; HEAD is the same without the response body
//! ```
//!
//! A write without an ID is assigned one here. Every response to a write includes the ID, so that the client can retry
//! without writing twice.
//!
//! Requests for the items of linearizable tables continue in [`register`].

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_RANGE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, Expiry, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{
    Body as _, Failure, FailureCode, Frame, GetReply, GetRequest, Kind, PutReply, PutRequest, WireError, WriteMode,
    decode_control,
};

use super::{Route, register};
use crate::access::{client_identity, read_body};
use crate::body::BufferedBody;
use crate::error::{ApiError, ErrorCode};
use crate::parameters::{QueryParams, RequestKind, context_header, wants_json, write_id_header};
use crate::response::WRITE_ID;
use crate::state::AppState;
use crate::system::{random, wall_clock};
use crate::{Backend, ClientIdentity, path, reply};

/// The extra time beyond a request's timeout after which the HTTP layer stops waiting. The node normally reports a
/// timeout itself before then.
const REPLY_GRACE: Duration = Duration::from_secs(1);

/// Handles HTTP requests to `/v1/kv/..`, which reads, writes or deletes a single item.
pub(crate) async fn serve<D: Backend>(state: Arc<AppState<D>>, parts: Parts, body: Body) -> Response {
    let result = match parts.method {
        Method::GET | Method::HEAD => read(&state, &parts).await,
        Method::PUT | Method::DELETE => write(&state, &parts, body).await,
        Method::POST => Box::pin(register::post(&state, &parts, body)).await,
        _ => Err(ApiError::no_such_method(Route::Items, "an item")),
    };
    result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
}

async fn read<D: Backend>(state: &Arc<AppState<D>>, parts: &Parts) -> Result<Response, ApiError> {
    let address = path::parse_address(parts.uri.path())?;
    if address.table().is_linearizable() {
        return Box::pin(register::read(state, parts, address)).await;
    }
    let parameters = QueryParams::parse(parts.uri.query(), RequestKind::Read, state.request_timeout)?;
    let client = client_identity(parts)?;
    let request = GetRequest { address, consistency: parameters.consistency };
    let reply = get(state, client, &request, parameters.timeout).await?;
    item_response(state, parts, reply)
}

/// Builds the response to a read, which is an error if the item has no value.
pub(super) fn item_response<D>(state: &AppState<D>, parts: &Parts, reply: GetReply) -> Result<Response, ApiError> {
    if reply.versions.is_empty() {
        return Err(ApiError::not_found(reply.token));
    }
    let as_json = wants_json(&parts.headers);
    let charge = state.reply_memory.charge(client_identity(parts)?, reply::response_bytes(&reply, as_json))?;
    Ok(reply::read_response(reply, as_json, charge))
}

/// Reads an item. Fails with `Unreadable` if any version does not match its checksum.
pub(crate) async fn get<D: Backend>(
    state: &AppState<D>,
    client: &ClientIdentity,
    request: &GetRequest,
    timeout: Duration,
) -> Result<GetReply, ApiError> {
    let message = request.to_body();
    let reply = call_backend(state, client, (Kind::Get, Kind::GetReply), message, Attempt::First, timeout).await?;
    let reply = GetReply::decode(reply).map_err(malformed_reply)?;
    let address = &request.address;
    if let Some(corrupt) = reply.versions.iter().find(|version| !version.has_valid_checksum(address)) {
        let dot = corrupt.dot;
        tracing::error!(?address, %dot, "rejected a version that fails its end-to-end checksum");
        let text = format!(
            "version {dot} does not match its checksum: it was corrupted on its way to the HTTP listener; retry on \
             this or another node"
        );
        return Err(ApiError::failed(FailureCode::Unreadable, text));
    }
    Ok(reply)
}

async fn write<D: Backend>(state: &Arc<AppState<D>>, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let write_id = write_id_or_new(&parts.headers)?;
    let address = path::parse_address(parts.uri.path()).map_err(|error| error.with_write_id(write_id))?;
    if address.table().is_linearizable() {
        return Box::pin(register::write(state, parts, address, body)).await;
    }
    let result = write_with_id(state, parts, address, body, write_id).await;
    result.map_err(|error| error.with_write_id(write_id))
}

async fn write_with_id<D: Backend>(
    state: &AppState<D>,
    parts: &Parts,
    address: Address,
    body: Body,
    write_id: WriteId,
) -> Result<Response, ApiError> {
    let is_delete = parts.method == Method::DELETE;
    let kind = if is_delete { RequestKind::Delete } else { RequestKind::Write };
    let parameters = QueryParams::parse(parts.uri.query(), kind, state.request_timeout)?;
    let token = context_header(&parts.headers)?;
    let mode = write_mode(is_delete, token.is_empty(), parameters.sibling)?;
    let expires_at = expiry_from_ttl(is_delete, parameters.ttl)?;
    let client = client_identity(parts)?;
    let buffered = read_value(state, parts, body).await?;
    let request = PutRequest {
        checksum: checksum(&address, write_id, is_delete, &buffered.value),
        consistency: parameters.consistency,
        value: buffered.value.clone(),
        address,
        write_id,
        mode,
        token,
        expires_at,
        preserved_time: None,
    };
    let reply = put(state, client, &request, attempt_of(&parts.headers), parameters.timeout).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

/// Reads the body of a write, which must be empty unless the method is PUT.
pub(super) async fn read_value<D: Backend>(
    state: &AppState<D>,
    parts: &Parts,
    body: Body,
) -> Result<BufferedBody, ApiError> {
    if parts.headers.contains_key(CONTENT_RANGE) {
        return Err(bad_input("partial writes are not supported; omit Content-Range"));
    }
    let limit = match parts.method {
        Method::PUT => state.backend.value_bytes_max(),
        _ if body.size_hint().lower() == 0 => 0,
        Method::DELETE => return Err(bad_input("a delete cannot have a body; use PUT to write a value")),
        _ => return Err(bad_input("a POST to an item cannot have a body; use PUT to write a value")),
    };
    read_body(state, parts, body, limit).await
}

/// Converts the `ttl_ms` parameter into a write's expiry. The expiry is a duration instead of an absolute time, because
/// this node's clock may be wrong.
pub(crate) fn expiry_from_ttl(is_delete: bool, ttl: Option<Duration>) -> Result<Expiry, ApiError> {
    match ttl {
        None => Ok(Expiry::NEVER),
        Some(_) if is_delete => Err(bad_input("a delete cannot have a TTL; omit ttl_ms")),
        Some(ttl) => Ok(Expiry::relative(ttl)?),
    }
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

/// Writes or deletes an item.
pub(crate) async fn put<D: Backend>(
    state: &AppState<D>,
    client: &ClientIdentity,
    request: &PutRequest,
    attempt: Attempt,
    timeout: Duration,
) -> Result<PutReply, ApiError> {
    let message = request.to_body();
    let reply = call_backend(state, client, (Kind::Put, Kind::PutReply), message, attempt, timeout).await?;
    PutReply::decode(reply).map_err(malformed_reply)
}

/// Sends a request to the node and returns the body of the reply, which must be of the `expected` kind.
pub(crate) async fn call_backend<D: Backend>(
    state: &AppState<D>,
    client: &ClientIdentity,
    (request_kind, expected): (Kind, Kind),
    body: Bytes,
    attempt: Attempt,
    timeout: Duration,
) -> Result<Bytes, ApiError> {
    let result = tokio::time::timeout(
        timeout + REPLY_GRACE,
        state.backend.request(client, (request_kind, body), attempt, timeout),
    )
    .await;
    let Ok(reply) = result else {
        let text = format!(
            "the node did not reply within {} ms; a write may still take effect; retry it with the same write ID",
            timeout.as_millis()
        );
        return Err(ApiError::failed(FailureCode::TimedOut, text));
    };
    let reply: Frame = reply?;
    match reply.kind() {
        Some(kind) if kind == expected => Ok(reply.body),
        Some(Kind::Error) => {
            let failure: Failure = decode_control(&reply.body, "error").map_err(malformed_reply)?;
            Err(failure.into())
        }
        _ => {
            let kind = reply.header.kind;
            tracing::error!(?request_kind, kind, "unexpected frame kind in the reply to an HTTP request");
            Err(ApiError::new(
                ErrorCode::Internal,
                format!("the node replied with unexpected frame kind {kind}; please report this bug"),
            ))
        }
    }
}

/// Logs a reply from the node that cannot be decoded, and returns an `Internal` error.
#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error by value")]
pub(crate) fn malformed_reply(error: WireError) -> ApiError {
    tracing::error!(%error, "the node's reply to an HTTP request is malformed");
    ApiError::new(ErrorCode::Internal, format!("the node's reply is malformed ({error}); please report this bug"))
}

/// Returns the write ID that the client supplied, or a new one.
pub(crate) fn write_id_or_new(headers: &HeaderMap) -> Result<WriteId, ApiError> {
    Ok(write_id_header(headers)?.unwrap_or_else(new_write_id))
}

/// Generates a time-ordered write ID.
pub(crate) fn new_write_id() -> WriteId {
    WriteId::generate(wall_clock(), u64::from_be_bytes(random()))
}

/// Classifies a write as a possible retry if the client supplied the write ID, because it may have sent that ID before.
pub(crate) fn attempt_of(headers: &HeaderMap) -> Attempt {
    if headers.contains_key(WRITE_ID) { Attempt::Repeat } else { Attempt::First }
}

fn bad_input(message: &str) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
