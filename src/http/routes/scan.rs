//! `GET /v1/keys/{table}`: lists the keys of a table in hash order.
//!
//! ```json
//! {"keys": [{"key": "alice"}, {"key_base64": "/wA="}], "next": "AnRoZQBhbGljZQ"}
//! ```
//!
//! The order is stable but otherwise meaningless. `quorate keys` uses the same order and cursors. Owners list every
//! item that they store, including deleted ones ([`Listing`]), so a key is returned only if a range read finds a live
//! value under it.
//!
//! Partitions are scanned one after another. If the timeout expires, the page ends early and its cursor resumes after
//! the last key examined.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_frontend::ClientIdentity;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::replica::{KeysCursor, Listing, ListingStep, ScanEntry};
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::{Cursor, Failure, FailureCode, RangeRequest};
use schemars::JsonSchema;
use serde::Serialize;

use super::Route;
use crate::access::client_identity;
use crate::error::ApiError;
use crate::parameter_names::decode;
use crate::parameters::{parse_limit, parse_timeout};
use crate::response::json;
use crate::state::AppState;
use crate::{parameter_names, path};

/// The default number of keys per page.
const KEYS_DEFAULT: u16 = 100;
/// The maximum number of keys that are checked for live items concurrently.
const CONCURRENT_KEYS_MAX: usize = 32;

/// The JSON response with one page of a table's keys and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "KeysPage")]
pub(crate) struct KeysJson {
    keys: Vec<KeyJson>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// A key in a table listing, as text or base64.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Key")]
struct KeyJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key in base64. Replaces `key` if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

impl KeyJson {
    fn new(key: &Bytes) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Self { key: Some(text.to_owned()), key_base64: None },
            Err(_) => Self { key: None, key_base64: Some(STANDARD.encode(key)) },
        }
    }
}

/// Handles HTTP requests to `/v1/keys/..`, which lists the keys of a table.
pub(crate) async fn serve(state: Arc<AppState>, parts: Parts) -> Response {
    let result = match parts.method {
        Method::GET | Method::HEAD => list(&state, &parts).await,
        _ => Err(ApiError::no_such_method(Route::Keys, "a key listing")),
    };
    result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
}

async fn list(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let table = path::parse_table(Route::Keys, parts.uri.path())?;
    let (mut limit, mut after, mut timeout) = (KEYS_DEFAULT, None, state.request_timeout);
    for (name, value) in parameter_names::KEYS.parse(parts.uri.query())? {
        let value = decode(value)?;
        match name {
            "limit" => limit = parse_limit(&value, parameter_names::KEYS_MAX)?,
            "after" => after = Some(value.parse::<KeysCursor>().map_err(|error| bad_input(error.to_string()))?),
            "timeout_ms" => timeout = parse_timeout(&value)?,
            unknown => return Err(parameter_names::KEYS.unknown_param(unknown)),
        }
    }
    let (keys, next) = list_keys(state, client_identity(parts)?, &table, after, limit, timeout).await?;
    let body = KeysJson { keys: keys.iter().map(KeyJson::new).collect(), next: next.map(|next| next.to_string()) };
    Ok(json(axum::http::StatusCode::OK, &body))
}

/// Returns up to `limit` keys of `table` that have live items, and the cursor of the next page.
pub(crate) async fn list_keys(
    state: &AppState,
    client: &ClientIdentity,
    table: &TableName,
    after: Option<KeysCursor>,
    limit: u16,
    timeout: Duration,
) -> Result<(Vec<Bytes>, Option<KeysCursor>), ApiError> {
    let view = state.backend.view().ok_or_else(Failure::uninitialized)?;
    let mut listing = Listing::new(&view.layout, Some(table));
    if let Some(last) = after.as_ref().map(KeysCursor::last) {
        if last.table() != table {
            return Err(bad_input(format!("the cursor belongs to another table ({})", last.table().as_str())));
        }
        listing.skip_key(last);
    }
    let scan = KeyScan { state, client, deadline: Instant::now() + timeout, listing };
    scan.page(usize::from(limit)).await
}

/// The state of a scan over all partitions that lists the keys of one table.
struct KeyScan<'a> {
    state: &'a AppState,
    client: &'a ClientIdentity,
    deadline: Instant,
    listing: Listing,
}

impl KeyScan<'_> {
    /// Returns up to `limit` keys that have live items, and the cursor of the next page.
    async fn page(mut self, limit: usize) -> Result<(Vec<Bytes>, Option<KeysCursor>), ApiError> {
        let (mut keys, mut last) = (Vec::new(), None);
        loop {
            let (wanted, mut found) = (CONCURRENT_KEYS_MAX.min(limit - keys.len()), Vec::new());
            let mut stopped = None;
            while found.len() < wanted && stopped.is_none() {
                match self.next_key().await? {
                    NextKey::Key(first) => found.push(first),
                    other => stopped = Some(other),
                }
            }
            let has_items = join_all(found.iter().map(|first| self.has_items(first.clone()))).await;
            for (first, has_items) in found.into_iter().zip(has_items) {
                if has_items? {
                    keys.push(first.key().clone());
                }
                last = Some(first);
            }
            match (stopped, &last) {
                (Some(NextKey::End), _) => return Ok((keys, None)),
                (Some(_), None) => {
                    let text = "no key was found before the timeout; the table may have few keys; increase timeout_ms";
                    return Err(ApiError::failed(FailureCode::TimedOut, text));
                }
                (None, _) if keys.len() < limit => {}
                _ => return Ok((keys, last.map(KeysCursor::after))),
            }
        }
    }

    /// Advances the table scan to the next key, and returns it as an address with an empty sort key. The scan includes
    /// keys under which the replicas store only deleted items.
    async fn next_key(&mut self) -> Result<NextKey, ApiError> {
        while Instant::now() < self.deadline {
            let request = match self.listing.take_next() {
                ListingStep::End => return Ok(NextKey::End),
                ListingStep::Fetch(request) => request,
                ListingStep::Item(ScanEntry { address, .. }) => {
                    self.listing.skip_key(&address);
                    let (table, key) = (address.table().as_bytes().clone(), address.key().clone());
                    return Ok(NextKey::Key(path::address(table, key, Bytes::new())?));
                }
            };
            // With only the remaining time, the last scan request could time out and fail the entire page.
            let timeout = self.state.request_timeout.max(self.deadline.saturating_duration_since(Instant::now()));
            self.listing.add_page(self.state.shards.scan(self.client, &request, timeout).await?);
        }
        Ok(NextKey::TimedOut)
    }

    /// Returns whether any item under the key of `first` has a live value.
    async fn has_items(&self, first: Address) -> Result<bool, ApiError> {
        let store = self.state.store(self.client, self.state.request_timeout);
        let mut request = RangeRequest { limit: 1, without_values: true, ..RangeRequest::from(first) };
        loop {
            let ItemsPage { items, last_key } = read_page(&store, request.clone()).await?;
            match last_key {
                _ if !items.is_empty() => return Ok(true),
                None => return Ok(false),
                Some(last_key) => request = request.after(&Cursor::after(last_key))?,
            }
        }
    }
}

/// The result of advancing a key scan: a key, the end of the table, or a timeout.
enum NextKey {
    Key(Address),
    /// The table has no more keys.
    End,
    /// The deadline passed; more keys may exist.
    TimedOut,
}

fn bad_input(message: String) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
