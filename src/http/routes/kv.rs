//! Items: a request for `/v1/kv/..` becomes a message to the shard that coordinates it, and its answer HTTP.
//!
//! ```text
//!   PUT      Put, want Value        when the client says what it has read, or asks for a sibling (?beside=true),
//!                  want Replace     when it does not: the coordinator reads a quorum and replaces what that saw
//!   DELETE   Put, want Delete       when the client says what it has read,
//!                  want DeleteSeen  when it does not: the coordinator reads a quorum and deletes what that saw
//!   GET      Get                    HEAD is GET whose body is dropped on the way out
//! ```
//!
//! A write gets its id here when it has none, and every answer about it carries the id, so that a client may repeat
//! the request with the same id and cannot write twice.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header::CONTENT_RANGE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Request};
use axum::response::Response;
use bytes::Bytes;
use quorate_protocol::types::{Expiry, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{
    Body as _, Failure, FailureCode, Frame, GetReply, GetRequest, Kind, PutReply, PutRequest, Want, WireError,
    decode_control,
};

use super::Route;
use crate::error::{Code, Refusal};
use crate::parameters::{Parameters, Verb, context_of, wants_json, write_id_of};
use crate::state::Desk;
use crate::system::wall;
use crate::{Door, Visitor, body, path, reply};

/// A node answers within the budget by itself; past this much more the door answers for it.
const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// Serves `/v1/kv/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let served = match desk.guard.check_data(&parts.headers) {
        Err(refusal) => Err(refusal),
        Ok(()) => match parts.method {
            Method::GET | Method::HEAD => read(&desk, &parts).await,
            Method::PUT | Method::DELETE => write(&desk, &parts, body).await,
            _ => Err(Refusal::no_such_method(Route::Items, "an item")),
        },
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn read<D: Door>(desk: &Desk<D>, parts: &Parts) -> Result<Response, Refusal> {
    let address = path::address_of(parts.uri.path())?;
    let parameters = Parameters::of(parts.uri.query(), Verb::Read, desk.request_timeout)?;
    let who = visitor(parts)?;
    let request = GetRequest { address, r: parameters.quorum, strictness: parameters.strictness };
    let answer = get(desk, who, &request, parameters.budget).await?;
    if answer.versions.is_empty() {
        return Err(Refusal::not_found(answer.token));
    }
    let as_json = wants_json(&parts.headers);
    let charge = desk.reply_memory.charge(who, reply::shown_bytes(&answer, as_json))?;
    Ok(reply::shown(answer, as_json, charge))
}

/// Reads an item, and shows no version whose checksum does not match.
pub(crate) async fn get<D: Door>(
    desk: &Desk<D>,
    who: &Visitor,
    request: &GetRequest,
    budget: Duration,
) -> Result<GetReply, Refusal> {
    let message = request.to_body();
    let answer = ask(desk, who, (Kind::Get, Kind::GetReply), message, budget).await?;
    let answer = GetReply::decode(answer).map_err(senseless)?;
    let address = &request.address;
    if let Some(damaged) = answer.versions.iter().find(|version| !version.is_intact(address)) {
        let dot = damaged.dot;
        tracing::error!(?address, %dot, "a version does not match its end-to-end checksum; it is not shown");
        let text = format!(
            "the version {dot} does not match its checksum: it was damaged on its way to this door, and is not shown; \
             ask again, or another node"
        );
        return Err(Refusal::failed(FailureCode::Unreadable, text));
    }
    Ok(answer)
}

async fn write<D: Door>(desk: &Desk<D>, parts: &Parts, body: Body) -> Result<Response, Refusal> {
    let write_id = name_of_write(&parts.headers)?;
    let written = write_as(desk, parts, body, write_id).await;
    written.map_err(|refusal| refusal.of_write(write_id))
}

async fn write_as<D: Door>(desk: &Desk<D>, parts: &Parts, body: Body, write_id: WriteId) -> Result<Response, Refusal> {
    let address = path::address_of(parts.uri.path())?;
    let deletes = parts.method == Method::DELETE;
    let verb = if deletes { Verb::Delete } else { Verb::Write };
    let parameters = Parameters::of(parts.uri.query(), verb, desk.request_timeout)?;
    let token = context_of(&parts.headers)?;
    if parts.headers.contains_key(CONTENT_RANGE) {
        return Err(bad("a value is written whole; leave Content-Range out"));
    }
    let want = want_of(deletes, token.is_empty(), parameters.beside)?;
    if deletes && body.size_hint().lower() > 0 {
        return Err(bad("a delete has no body; use PUT to write a value"));
    }
    let expires_at = expiry_of(deletes, parameters.ttl)?;
    let limit = if deletes { 0 } else { desk.door.value_bytes_max() };
    let who = visitor(parts)?;
    let held = body::read(body, limit, &desk.uploads, who).await?;
    let request = PutRequest {
        checksum: checksum(&address, write_id, deletes, &held.value),
        w: parameters.quorum,
        strictness: parameters.strictness,
        value: held.value.clone(),
        address,
        write_id,
        want,
        token,
        expires_at,
    };
    let answer = put(desk, who, &request, parameters.budget).await?;
    Ok(reply::written(&answer, desk.door.view().as_deref()))
}

/// When a value is over that is written now.
pub(crate) fn expiry_of(deletes: bool, ttl: Option<Duration>) -> Result<Expiry, Refusal> {
    match ttl {
        None => Ok(Expiry::NEVER),
        Some(_) if deletes => Err(bad("a delete leaves nothing that could live for a time; leave ttl_ms out")),
        Some(ttl) => Ok(Expiry::after(ttl, wall())?),
    }
}

/// What a write wants that has a context or none.
pub(crate) fn want_of(deletes: bool, has_no_context: bool, beside: bool) -> Result<Want, Refusal> {
    Ok(match (deletes, has_no_context, beside) {
        (true, _, true) => return Err(bad("a delete has nothing beside it; leave beside out")),
        (false, false, true) => {
            return Err(bad("beside=true replaces nothing, Quorate-Context what was read; leave out one of them"));
        }
        (false, true, false) => Want::Replace,
        (false, ..) => Want::Value,
        (true, false, _) => Want::Delete,
        (true, true, _) => Want::DeleteSeen,
    })
}

/// Writes or deletes an item.
pub(crate) async fn put<D: Door>(
    desk: &Desk<D>,
    who: &Visitor,
    request: &PutRequest,
    budget: Duration,
) -> Result<PutReply, Refusal> {
    let message = request.to_body();
    let answer = ask(desk, who, (Kind::Put, Kind::PutReply), message, budget).await?;
    PutReply::decode(answer).map_err(senseless)
}

/// Whose request it is: its connection says so.
pub(crate) fn visitor(parts: &Parts) -> Result<&Visitor, Refusal> {
    let unknown = || Refusal::new(Code::Internal, "the request came without its visitor; report this");
    parts.extensions.get().ok_or_else(unknown)
}

/// Asks the node, and insists on the kind of answer that belongs to the question.
pub(crate) async fn ask<D: Door>(
    desk: &Desk<D>,
    who: &Visitor,
    (question, expected): (Kind, Kind),
    body: Bytes,
    budget: Duration,
) -> Result<Bytes, Refusal> {
    let asked = tokio::time::timeout(budget + ANSWER_GRACE, desk.door.ask(who, (question, body), budget)).await;
    let Ok(answer) = asked else {
        let text = format!(
            "the node did not answer in {} ms; a write may still surface; retry it with the same write id",
            budget.as_millis()
        );
        return Err(Refusal::failed(FailureCode::TimedOut, text));
    };
    let answer: Frame = answer?;
    match answer.kind() {
        Some(kind) if kind == expected => Ok(answer.body),
        Some(Kind::Error) => {
            let failure: Failure = decode_control(&answer.body, "error").map_err(senseless)?;
            Err(failure.into())
        }
        _ => {
            let kind = answer.header.kind;
            tracing::error!(?question, kind, "the node answered the door with the wrong kind of frame");
            Err(Refusal::new(Code::Internal, format!("the node answered with frame kind {kind}; report this")))
        }
    }
}

/// The node's answer cannot be understood.
#[expect(clippy::needless_pass_by_value, reason = "it is what map_err hands over")]
pub(crate) fn senseless(error: WireError) -> Refusal {
    tracing::error!(%error, "the node's answer to the door is malformed");
    Refusal::new(Code::Internal, format!("the node's answer is malformed ({error}); report this"))
}

/// What a write's client has named it, or a new name.
pub(crate) fn name_of_write(headers: &HeaderMap) -> Result<WriteId, Refusal> {
    write_id_of(headers)?.map_or_else(mint, Ok)
}

/// A name for a write whose client gave it none.
pub(crate) fn mint() -> Result<WriteId, Refusal> {
    let mut bytes = [0; 16];
    let minted = getrandom::fill(&mut bytes).map(|()| WriteId::new(u128::from_be_bytes(bytes)));
    minted.map_err(|error| {
        let text = format!("no random write id could be made ({error}); send one in Quorate-Write-Id");
        Refusal::new(Code::Internal, text)
    })
}

fn bad(message: &str) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
