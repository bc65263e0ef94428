//! `/v1/row/..` and `/v1/cell/..`: the cells of a key, by family and column.
//!
//! ```text
//!   /v1/row/{table}/{key}[/{family}]               GET, HEAD, DELETE         all cells, or those of a family
//!   /v1/cell/{table}/{key}/{family}/{column}       GET, HEAD, PUT, DELETE    one column; the PUT body is the value
//! ```
//! ```json
//! {"cells": [{"family": "heat", "column": "celsius", "time_micros": 1764064804000000, "value": "21.5"}], "next": null}
//! ```
//!
//! [`quorate_model::row`] describes how cells are stored as items. A row exists only through its cells, so reading a
//! row without cells returns an empty list.

use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use quorate_frontend::NodeItemStore;
use quorate_model::expiry::Ttl;
use quorate_model::item_store::{Attempt, QuorumOptions};
use quorate_model::row::{
    Cell, CellSelection, CellWrite, Column, ColumnFamily, NewerCell, RowBuilder, RowStore, Timestamp,
};
use quorate_protocol::types::{Address, Strictness, TableName, WriteId};
use quorate_protocol::wire::{Cursor, PutReply, RANGE_ITEMS_MAX};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::Route;
use super::kv::{write_error, write_id_or_new};
use crate::access::{client_identity, read_body};
use crate::error::{ApiError, bad_input};
use crate::parameter_names::decode;
use crate::parameters::{parse_count, parse_quorum, parse_strictness, parse_timeout, set_expiry, supplied_id};
use crate::state::AppState;
use crate::{parameter_names, path, reply, response};

/// The default number of columns per page.
const COLUMNS_DEFAULT: u16 = 1_000;

/// The JSON response to a read of a wide-column row, with one page of cells and the cursor at which to continue.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Cells")]
pub(crate) struct CellsJson {
    /// The cells, ordered by family and column, newest version first.
    #[schemars(extend("items" = crate::openapi::schema_ref("Cell")))]
    cells: Vec<Value>,
    /// The cursor to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// The result of deleting cells from a row.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DeleteResult")]
pub(crate) struct DeleteResultJson {
    /// The number of cells that were deleted.
    deleted: usize,
}

/// The parsed path and query parameters of a row or cell request.
struct RowParams {
    /// The row's key, with an empty sort key.
    row: Address,
    selection: CellSelection,
    versions: Option<u16>,
    time: Option<Timestamp>,
    ttl: Option<Ttl>,
    limit: u16,
    after: Option<Cursor>,
    options: QuorumOptions,
    timeout: Duration,
}

/// Handles HTTP requests for wide-column rows, under `/v1/row/..`.
pub(crate) async fn serve(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts, &parameter_names::FAMILY).await,
        Method::DELETE => delete(state, parts).await,
        _ => Err(ApiError::no_such_method(Route::Row, "a row")),
    }
}

/// Handles HTTP requests for single cells of wide-column rows, under `/v1/cell/..`.
pub(crate) async fn serve_cell(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts, &parameter_names::CELL).await,
        Method::PUT => write(state, parts, body).await,
        Method::DELETE => delete(state, parts).await,
        _ => Err(ApiError::no_such_method(Route::Cell, "a cell")),
    }
}

async fn read(state: &AppState, parts: &Parts, query: &parameter_names::QuerySpec) -> Result<Response, ApiError> {
    let params = RowParams::parse(parts, query, state.request_timeout)?;
    let client = client_identity(parts)?;
    let charges = state.reply_charges();
    let cells = params.cells(state.store(client, params.timeout).with_accounting(charges.clone()));
    let page = RowBuilder::new(params.versions.unwrap_or(1), params.limit.into());
    let (found, next) = cells.read(&params.selection, page, params.after.as_ref()).await?;
    let json = CellsJson { cells: found.iter().map(Cell::to_json).collect(), next: next.map(|next| next.to_string()) };
    Ok(reply::page_response(&json, charges.take(client)?))
}

async fn write(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let mut write_id = write_id_or_new(state, &parts.headers)?;
    write_with_id(state, parts, body, &mut write_id).await.map_err(|error| write_error(state, error, write_id))
}

async fn write_with_id(
    state: &AppState,
    parts: &Parts,
    body: Body,
    write_id: &mut WriteId,
) -> Result<Response, ApiError> {
    let client = client_identity(parts)?;
    let params = RowParams::parse(parts, &parameter_names::CELL_WRITE, state.request_timeout)?;
    let CellSelection::Column(Column { family, name }) = &params.selection else {
        return Err(bad_input("writing a cell requires a column; use /v1/cell/{table}/{key}/{family}/{column}"));
    };
    let family = column_family(state, params.row.table(), family, params.versions, params.ttl)?;
    let buffered = read_body(state, parts, body, state.backend.value_bytes_max()).await?;
    let cell = CellWrite { family: &family, column: name.clone(), time: params.time, value: buffered.value.clone() };
    let row = params.cells(state.store(client, params.timeout));
    let reply = put_cell(&row, cell, write_id, supplied_id(&parts.headers)?.map(|(_, attempt)| attempt)).await?;
    Ok(reply::write_response(&reply, state.backend.view().as_deref()))
}

/// Returns the family of a cell write. `versions` defaults to the table's setting.
pub(super) fn column_family(
    state: &AppState,
    table: &TableName,
    name: &str,
    versions: Option<u16>,
    ttl: Option<Ttl>,
) -> Result<ColumnFamily, ApiError> {
    let versions = versions.or_else(|| state.backend.view()?.settings(table).versions);
    let family = ColumnFamily::new(name, versions.unwrap_or(1))?;
    Ok(if let Some(ttl) = ttl { family.with_ttl(ttl) } else { family })
}

/// Writes a cell. If the client has supplied `write_id`, `supplied` is the kind of this attempt. Otherwise the write
/// may change its ID.
pub(super) async fn put_cell(
    row: &RowStore<NodeItemStore>,
    cell: CellWrite<'_>,
    write_id: &mut WriteId,
    supplied: Option<Attempt>,
) -> Result<PutReply, ApiError> {
    let Some(attempt) = supplied else { return Ok(row.put(cell, write_id).await?) };
    row.put_attempt(cell, *write_id, attempt).await?.map_err(|NewerCell { time, next_write_id }| {
        let reason = format!("the time in the write ID must exceed that of the newest cell, {time}");
        // The microsecond separates the cells of a batch.
        ApiError::write_id_out_of_range(&reason, next_write_id.with_microsecond(write_id.microsecond()))
    })
}

async fn delete(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let params = RowParams::parse(parts, &parameter_names::DELETE, state.request_timeout)?;
    let cells = params.cells(state.store(client_identity(parts)?, params.timeout));
    let deleted = cells.delete(&params.selection).await?;
    Ok(response::json(StatusCode::OK, &DeleteResultJson { deleted }))
}

impl RowParams {
    fn parse(parts: &Parts, query: &parameter_names::QuerySpec, timeout: Duration) -> Result<Self, ApiError> {
        let (row, family, column) = path::parse_row(parts.uri.path())?;
        row.table().require_ordinary("rows")?;
        let mut params = Self {
            row,
            selection: CellSelection::Row,
            versions: None,
            time: None,
            ttl: None,
            limit: COLUMNS_DEFAULT,
            after: None,
            options: QuorumOptions { r: 0, w: 0, strictness: Strictness::Sloppy },
            timeout,
        };
        let mut columns = None;
        for (name, value) in query.parse(parts.uri.query())? {
            match name {
                "columns" => columns = Some(path::decode(value, "columns")?),
                "versions" => params.versions = Some(parse_count(name, &decode(value)?, RANGE_ITEMS_MAX)?),
                "time" => params.time = Some(decode(value)?.parse()?),
                "ttl_ms" | "expires_at" => set_expiry(&mut params.ttl, name, &decode(value)?)?,
                "limit" => params.limit = parse_count(name, &decode(value)?, RANGE_ITEMS_MAX)?,
                "after" => params.after = Some(decode(value)?.parse()?),
                "r" => params.options.r = parse_quorum(name, &decode(value)?)?,
                "w" => params.options.w = parse_quorum(name, &decode(value)?)?,
                "quorum" => params.options.strictness = parse_strictness(&decode(value)?)?,
                "timeout_ms" => params.timeout = parse_timeout(&decode(value)?)?,
                unknown => return Err(query.unknown_param(unknown)),
            }
        }
        params.selection = match (family, column, columns) {
            (Some(family), Some(name), _) => CellSelection::Column(Column { family, name }),
            (Some(family), None, Some(name)) => CellSelection::Columns(Column { family, name }),
            (Some(family), None, None) => CellSelection::Family(family),
            (None, _, None) => CellSelection::Row,
            (None, _, Some(_)) => {
                return Err(bad_input("columns requires a family; use /v1/row/{table}/{key}/{family}?columns=.."));
            }
        };
        Ok(params)
    }

    fn cells(&self, items: NodeItemStore) -> RowStore<NodeItemStore> {
        RowStore { items, row: self.row.clone(), quorum: self.options }
    }
}
