//! `GET /v1/keys/{table}`, `/v1/scan/{table}` and `/v1/rows/{table}`: one page of a table's keys, items or rows.
//!
//! ```json
//! {"keys": [{"key": "alice"}, {"key_base64": "/wA="}], "next": "AnRoZQBhbGljZQ"}
//! {"items": [{"key": "alice", "sort": "", "context": "AQF5..", "versions": [{"value": "eA==", ..}]}], "next": null}
//! {"rows": [{"key": "roof", "cells": [{"family": "heat", "column": "celsius", ..}]}], "next": null}
//! ```
//!
//! [`quorate_model::scan`] reads the pages, so their order and their cursors are those of the command line. If the
//! timeout expires, the page ends early.

use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_frontend::NodeItemStore;
use quorate_model::row::{Cell, CellSelection, Column};
use quorate_model::scan::{SCAN_LIMIT_MAX, ScanError, ScanItem, ScanPage, ScanRow, TableScan};
use quorate_protocol::wire::{Failure, RANGE_ITEMS_MAX};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::Route;
use super::range::{ItemJson, item_json};
use crate::access::client_identity;
use crate::error::{ApiError, bad_input};
use crate::parameter_names::{self, QuerySpec, decode};
use crate::parameters::{check_table_options, parse_count, parse_quorum, parse_strictness, parse_timeout};
use crate::path;
use crate::response::{JSON, encode_json, with_content_type};
use crate::state::AppState;

/// The JSON response with one page of a table's keys and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "KeysPage")]
pub(crate) struct KeysJson {
    keys: Vec<KeyJson>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// The JSON response with one page of a table's items and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ScanPage")]
pub(crate) struct ItemsJson {
    items: Vec<ScanItemJson>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// The JSON response with one page of a table's rows and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RowsPage")]
pub(crate) struct RowsJson {
    rows: Vec<RowJson>,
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

/// An item in a scan, with its key, sort key and versions.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ScanItem")]
struct ScanItemJson {
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    item: ItemJson,
}

/// A row in a scan. A row that does not fit a page continues as the first row of the next, with the same key.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ScanRow")]
struct RowJson {
    #[serde(flatten)]
    key: KeyJson,
    /// The cells, ordered by family and column, newest version first.
    #[schemars(extend("items" = crate::openapi::schema_ref("Cell")))]
    cells: Vec<Value>,
}

impl KeyJson {
    fn new(key: &Bytes) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Self { key: Some(text.to_owned()), key_base64: None },
            Err(_) => Self { key: None, key_base64: Some(STANDARD.encode(key)) },
        }
    }
}

/// Handles HTTP requests to `route`, which is [`Route::Keys`], [`Route::Scan`] or [`Route::Rows`].
pub(crate) async fn serve(state: &AppState, route: Route, parts: &Parts) -> Result<Response, ApiError> {
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Err(ApiError::no_such_method(route, query_spec(route).request_kind));
    }
    let client = client_identity(parts)?;
    let params = ScanParams::parse(route, parts, state.request_timeout)?;
    // With only the remaining time, the last request of a page could time out and fail the entire page.
    let store = state.scan_store(client, params.timeout.max(state.request_timeout));
    let body = params.read_page(route, store).await.map_err(|mut failure| {
        if failure == ScanError::TimedOut.into() {
            "no key was found before the timeout; the table may have few keys; increase timeout_ms"
                .clone_into(&mut failure.message);
        }
        failure
    })?;
    // The store has released its charge for all that was read. A slow client holds only the body, keys included.
    let charge = state.reply_memory.charge(client, body.len())?;
    Ok(with_content_type(StatusCode::OK, JSON, charge.attach(body)))
}

const fn query_spec(route: Route) -> &'static QuerySpec {
    match route {
        Route::Scan => &parameter_names::SCAN,
        Route::Rows => &parameter_names::ROWS,
        _ => &parameter_names::KEYS,
    }
}

/// The parsed path and query parameters of a scan.
struct ScanParams {
    scan: TableScan,
    selection: CellSelection,
    versions: u16,
    timeout: Duration,
}

impl ScanParams {
    fn parse(route: Route, parts: &Parts, mut timeout: Duration) -> Result<Self, ApiError> {
        let spec = query_spec(route);
        let mut scan = TableScan::new(path::parse_table(route, parts.uri.path())?);
        check_table_options(&scan.table, spec, parts.uri.query())?;
        let mut family = None;
        let mut column = None;
        let mut columns = None;
        let mut versions = 1;
        for (name, value) in spec.parse(parts.uri.query())? {
            match name {
                "prefix" => scan.prefix = path::decode(value, "prefix")?,
                "from" => scan.from = Some(path::decode(value, "lower bound")?),
                "until" => scan.until = Some(path::decode(value, "upper bound")?),
                "limit" => scan.limit = parse_count(name, &decode(value)?, SCAN_LIMIT_MAX)?,
                "after" => scan.after = Some(decode(value)?.parse()?),
                "family" => family = Some(decode(value)?),
                "column" => column = Some(path::decode(value, name)?),
                "columns" => columns = Some(path::decode(value, name)?),
                "versions" => versions = parse_count(name, &decode(value)?, RANGE_ITEMS_MAX)?,
                "r" => scan.consistency.required = parse_quorum(name, &decode(value)?)?,
                "quorum" => scan.consistency.strictness = parse_strictness(&decode(value)?)?,
                "timeout_ms" => timeout = parse_timeout(&decode(value)?)?,
                unknown => return Err(spec.unknown_param(unknown)),
            }
        }
        scan.time_limit = Some(timeout);
        let selection = match (family, column, columns) {
            (None, None, None) => CellSelection::Row,
            (Some(family), None, None) => CellSelection::Family(family),
            (Some(family), Some(name), None) => CellSelection::Column(Column { family, name }),
            (Some(family), None, Some(name)) => CellSelection::Columns(Column { family, name }),
            _ => {
                let text = "invalid selection of cells; use family alone, or with either column or columns";
                return Err(bad_input(text));
            }
        };
        Ok(Self { scan, selection, versions, timeout })
    }

    /// Reads the page that `route` returns, and encodes it as JSON.
    async fn read_page(&self, route: Route, store: NodeItemStore) -> Result<Bytes, Failure> {
        Ok(match route {
            Route::Scan => {
                let (items, next) = convert(self.scan.items(&store).await?, |ScanItem { address, item }| {
                    ScanItemJson { key: KeyJson::new(address.key()), item: item_json((address.sort().clone(), item)) }
                });
                encode_json(&ItemsJson { items, next })
            }
            Route::Rows => {
                let page = self.scan.rows(&store, &self.selection, self.versions).await?;
                let (rows, next) = convert(page, |ScanRow { key, cells }| RowJson {
                    key: KeyJson::new(&key),
                    cells: cells.iter().map(Cell::to_json).collect(),
                });
                encode_json(&RowsJson { rows, next })
            }
            _ => {
                let (keys, next) = convert(self.scan.keys(&store).await?, |key| KeyJson::new(&key));
                encode_json(&KeysJson { keys, next })
            }
        })
    }
}

/// Returns the entries and the cursor of a page in their JSON forms.
fn convert<T, J>(page: ScanPage<T>, to_json: impl Fn(T) -> J) -> (Vec<J>, Option<String>) {
    (page.entries.into_iter().map(to_json).collect(), page.next.map(|next| next.to_string()))
}
