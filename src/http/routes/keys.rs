//! Keys: `GET /v1/keys/{table}` lists the keys of a table, in the order of their hashes.
//!
//! ```json
//! {"keys": [{"key": "alice"}, {"key_base64": "/wA="}], "next": "AnRoZQBhbGljZQ"}
//! ```
//!
//! The order is the same each time, and no other; `quorate keys` lists the same, with the same cursors. Owners list
//! what they hold, deleted items included ([`Listing`]), so a key is shown when some item of it shows a value, which is
//! read as by a range.
//!
//! *Caveat.* All partitions are asked in turn. Where the time ends first, the page ends there, and goes on behind its
//! last key.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::item_store::Attempt;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::replica::{KeysCursor, Listing, ListingStep};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{Body as _, Cursor, FailureCode, Kind, RangeRequest, ScanReply};
use schemars::JsonSchema;
use serde::Serialize;

use super::Route;
use super::kv::{call_backend, client_identity, malformed_reply};
use crate::error::ApiError;
use crate::item_store::HttpItemStore;
use crate::parameter_names::decode;
use crate::parameters::{parse_limit, parse_timeout};
use crate::response::json;
use crate::state::AppState;
use crate::{Backend, ClientIdentity, parameter_names, path};

/// Keys of a page when nothing is said.
const KEYS_DEFAULT: u16 = 100;
/// Keys that are looked at at once.
const CONCURRENT_KEYS_MAX: usize = 32;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "KeysPage")]
pub(crate) struct KeysJson {
    keys: Vec<KeyJson>,
    /// What the next page is asked `after`; null at the end.
    next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Key")]
struct KeyJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// In place of `key`, where it is not UTF-8.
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

/// Serves `/v1/keys/..`.
pub(crate) async fn serve<D: Backend>(State(state): State<Arc<AppState<D>>>, request: Request<Body>) -> Response {
    let (parts, _) = request.into_parts();
    let result = match (state.auth.check_data(&parts.headers), &parts.method) {
        (Err(error), _) => Err(error),
        (Ok(()), &(Method::GET | Method::HEAD)) => list(&state, &parts).await,
        (Ok(()), _) => Err(ApiError::no_such_method(Route::Keys, "a list of keys")),
    };
    result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
}

async fn list<D: Backend>(state: &Arc<AppState<D>>, parts: &Parts) -> Result<Response, ApiError> {
    let table = path::parse_table(parts.uri.path())?;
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
    let Some(view) = state.backend.view() else {
        let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
        return Err(ApiError::failed(FailureCode::Uninitialised, text));
    };
    let mut listing = Listing::new(&view.layout, Some(&table));
    if let Some(last) = after.as_ref().map(KeysCursor::last) {
        if *last.table() != table {
            return Err(bad_input(format!("the cursor is one of the table {}; send it there", last.table().as_str())));
        }
        listing.skip_key(last);
    }
    let scan = KeyScan { state, client: client_identity(parts)?, deadline: Instant::now() + timeout, listing };
    let (keys, next) = scan.page(usize::from(limit)).await?;
    let body = KeysJson { keys: keys.iter().map(KeyJson::new).collect(), next: next.map(|next| next.to_string()) };
    Ok(json(axum::http::StatusCode::OK, &body))
}

/// A way through the partitions of a table.
struct KeyScan<'a, D> {
    state: &'a Arc<AppState<D>>,
    client: &'a ClientIdentity,
    deadline: Instant,
    listing: Listing,
}

impl<D: Backend> KeyScan<'_, D> {
    /// As many keys as are asked for, and where the next page begins.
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
                    let text = "no key was found in time; the table may have few of them: ask with a longer timeout_ms";
                    return Err(ApiError::failed(FailureCode::TimedOut, text));
                }
                (None, _) if keys.len() < limit => {}
                _ => return Ok((keys, last.map(KeysCursor::after))),
            }
        }
    }

    /// The next key that some owner has items of, deleted ones included: as the address of its first possible item.
    async fn next_key(&mut self) -> Result<NextKey, ApiError> {
        while Instant::now() < self.deadline {
            let request = match self.listing.take_next() {
                ListingStep::End => return Ok(NextKey::End),
                ListingStep::Fetch(request) => request,
                ListingStep::Item(address) => {
                    self.listing.skip_key(&address);
                    let (table, key) = (address.table().as_bytes().clone(), address.key().clone());
                    return Ok(NextKey::Key(path::address(table, key, Bytes::new())?));
                }
            };
            // Too little time would fail the last question, and with it the page.
            let timeout = self.state.request_timeout.max(self.deadline.saturating_duration_since(Instant::now()));
            let kinds = (Kind::Scan, Kind::ScanReply);
            let reply =
                call_backend(self.state, self.client, kinds, request.to_body(), Attempt::First, timeout).await?;
            self.listing.add_page(ScanReply::decode_for(&request, reply).map_err(malformed_reply)?);
        }
        Ok(NextKey::TimedOut)
    }

    /// Whether some item of a key shows a value.
    async fn has_items(&self, first: Address) -> Result<bool, ApiError> {
        let store = HttpItemStore::new(self.state, self.client, self.state.request_timeout);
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

/// How a tour goes on.
enum NextKey {
    Key(Address),
    /// There is nothing more.
    End,
    /// There may be, and no time for it.
    TimedOut,
}

fn bad_input(message: String) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
