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
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::replica::{KeysCursor, Listable, Listing};
use quorate_protocol::types::Address;
use quorate_protocol::wire::{Body as _, Cursor, FailureCode, Kind, RangeRequest, ScanReply};
use schemars::JsonSchema;
use serde::Serialize;

use super::Route;
use super::kv::{ask, senseless, visitor};
use crate::error::Refusal;
use crate::item_store::DoorItems;
use crate::parameter_names::decode;
use crate::parameters::{limit_of, timeout_of};
use crate::response::json;
use crate::state::Desk;
use crate::{Door, Visitor, parameter_names, path};

/// Keys of a page when nothing is said.
const KEYS_DEFAULT: u16 = 100;
/// Keys that are looked at at once.
const AT_ONCE: usize = 32;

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
    fn of(key: &Bytes) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Self { key: Some(text.to_owned()), key_base64: None },
            Err(_) => Self { key: None, key_base64: Some(STANDARD.encode(key)) },
        }
    }
}

/// Serves `/v1/keys/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, _) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => list(&desk, &parts).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Keys, "a list of keys")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn list<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts) -> Result<Response, Refusal> {
    let table = path::table_of(parts.uri.path())?;
    let (mut limit, mut after, mut budget) = (KEYS_DEFAULT, None, desk.request_timeout);
    for (name, value) in parameter_names::KEYS.read(parts.uri.query())? {
        let value = decode(value)?;
        match name {
            "limit" => limit = limit_of(&value, parameter_names::KEYS_MAX)?,
            "after" => after = Some(value.parse::<KeysCursor>().map_err(|error| bad(error.to_string()))?),
            "timeout_ms" => budget = timeout_of(&value)?,
            unknown => return Err(parameter_names::KEYS.unknown(unknown)),
        }
    }
    let Some(view) = desk.door.view() else {
        let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
        return Err(Refusal::failed(FailureCode::Uninitialised, text));
    };
    let mut listing = Listing::new(&view.layout, Some(&table));
    if let Some(last) = after.as_ref().map(KeysCursor::last) {
        if *last.table() != table {
            return Err(bad(format!("the cursor is one of the table {}; send it there", last.table().as_str())));
        }
        listing.skip_key(last);
    }
    let tour = Tour { desk, who: visitor(parts)?, until: Instant::now() + budget, listing };
    let (keys, next) = tour.page(usize::from(limit)).await?;
    let body = KeysJson { keys: keys.iter().map(KeyJson::of).collect(), next: next.map(|next| next.to_string()) };
    Ok(json(axum::http::StatusCode::OK, &body))
}

/// A way through the partitions of a table.
struct Tour<'a, D> {
    desk: &'a Arc<Desk<D>>,
    who: &'a Visitor,
    until: Instant,
    listing: Listing,
}

impl<D: Door> Tour<'_, D> {
    /// As many keys as are asked for, and where the next page begins.
    async fn page(mut self, limit: usize) -> Result<(Vec<Bytes>, Option<KeysCursor>), Refusal> {
        let (mut keys, mut last) = (Vec::new(), None);
        loop {
            let (wanted, mut found) = (AT_ONCE.min(limit - keys.len()), Vec::new());
            let mut stopped = None;
            while found.len() < wanted && stopped.is_none() {
                match self.next_key().await? {
                    Next::Key(first) => found.push(first),
                    other => stopped = Some(other),
                }
            }
            let shown = join_all(found.iter().map(|first| self.has_items(first.clone()))).await;
            for (first, shown) in found.into_iter().zip(shown) {
                if shown? {
                    keys.push(first.key().clone());
                }
                last = Some(first);
            }
            match (stopped, &last) {
                (Some(Next::End), _) => return Ok((keys, None)),
                (Some(_), None) => {
                    let text = "no key was found in time; the table may have few of them: ask with a longer timeout_ms";
                    return Err(Refusal::failed(FailureCode::TimedOut, text));
                }
                (None, _) if keys.len() < limit => {}
                _ => return Ok((keys, last.map(KeysCursor::behind))),
            }
        }
    }

    /// The next key that some owner has items of, deleted ones included: as the address of its first possible item.
    async fn next_key(&mut self) -> Result<Next, Refusal> {
        while Instant::now() < self.until {
            let request = match self.listing.take_next() {
                Listable::End => return Ok(Next::End),
                Listable::Ask(request) => request,
                Listable::Item(address) => {
                    self.listing.skip_key(&address);
                    let (table, key) = (address.table().as_bytes().clone(), address.key().clone());
                    return Ok(Next::Key(path::address(table, key, Bytes::new())?));
                }
            };
            // Too little time would fail the last question, and with it the page.
            let budget = self.desk.request_timeout.max(self.until.saturating_duration_since(Instant::now()));
            let kinds = (Kind::Scan, Kind::ScanReply);
            let answer = ask(self.desk, self.who, kinds, request.to_body(), budget).await?;
            self.listing.add_page(ScanReply::answering(&request, answer).map_err(senseless)?);
        }
        Ok(Next::Late)
    }

    /// Whether some item of a key shows a value.
    async fn has_items(&self, first: Address) -> Result<bool, Refusal> {
        let door = DoorItems::new(self.desk, self.who, self.desk.request_timeout);
        let mut request = RangeRequest { limit: 1, without_values: true, ..RangeRequest::from(first) };
        loop {
            let ItemsPage { items, reach } = read_page(&door, request.clone()).await?;
            match reach {
                _ if !items.is_empty() => return Ok(true),
                None => return Ok(false),
                Some(reach) => request = request.after(&Cursor::behind(reach))?,
            }
        }
    }
}

/// How a tour goes on.
enum Next {
    Key(Address),
    /// There is nothing more.
    End,
    /// There may be, and no time for it.
    Late,
}

fn bad(message: String) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
