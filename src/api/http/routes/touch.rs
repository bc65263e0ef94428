//! `PATCH /v1/kv/..`: changes the expiry of an item, and leaves its values as they are.

use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use quorate_frontend::ClientIdentity;
use quorate_model::expiry::{self, Ttl};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, WriteId};
use schemars::JsonSchema;
use serde::Serialize;

use super::kv::{read_value, write_error};
use crate::access::client_identity;
use crate::error::{ApiError, bad_input};
use crate::parameter_names::TOUCH;
use crate::parameters::{QueryParams, supplied_id};
use crate::state::AppState;
use crate::{path, response};

/// The result of changing the expiry of an item.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "TouchResult")]
pub(crate) struct TouchResultJson {
    /// The number of values that have the new expiry. In a batch, 0 means that the item does not exist.
    touched: u16,
}

pub(super) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let address = path::parse_address(parts.uri.path())?;
    let params = QueryParams::parse(parts.uri.query(), &TOUCH, state.request_timeout)?;
    read_value(state, parts, body).await?;
    let w = params.consistency.required;
    let supplied = supplied_id(&parts.headers)?;
    match touch(state, client_identity(parts)?, &address, params.ttl, w, supplied, params.timeout).await? {
        TouchResultJson { touched: 0 } => Err(ApiError::not_found(Bytes::new())),
        result => Ok(response::json(StatusCode::OK, &result)),
    }
}

/// Executes a touch with the write quorum `w`, or with the default one if that is 0.
pub(super) async fn touch(
    state: &AppState,
    client: &ClientIdentity,
    address: &Address,
    ttl: Option<Ttl>,
    w: u8,
    supplied: Option<(WriteId, Attempt)>,
    timeout: Duration,
) -> Result<TouchResultJson, ApiError> {
    let text = "a touch needs ttl_ms or expires_at; use expires_at=never to remove the expiry";
    let ttl = ttl.ok_or_else(|| bad_input(text))?;
    if w != 0 {
        address.table().require_ordinary("read or write quorums")?;
    }
    let store = state.store(client, timeout).with_shared_timeout().with_accounting(state.reply_charges());
    let touched = expiry::touch(&store, address, ttl, w, supplied).await.map_err(|failure| match supplied {
        Some((write_id, _)) if !address.table().is_linearizable() => write_error(state, failure.into(), write_id),
        _ => failure.into(),
    })?;
    Ok(TouchResultJson { touched })
}
