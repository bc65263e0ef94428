//! Rows: the cells of a key, by family and column.
//!
//! ```text
//!   /v1/row/{table}/{key}[/{family}]               GET, HEAD, DELETE         all cells, or those of a family
//!   /v1/cell/{table}/{key}/{family}/{column}       GET, HEAD, PUT, DELETE    a column; its body is the value
//! ```
//! ```json
//! {"cells": [{"family": "heat", "column": "celsius", "time_micros": 1764064804000000, "value": "21.5"}], "next": null}
//! ```
//!
//! How cells lie in items is said in [`quorate_model::row`]. A row without cells is an empty list: nothing else says
//! that it is there.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode};
use axum::response::Response;
use quorate_model::item_store::Terms;
use quorate_model::row::{Cell, CellError, Cells, Column, Family, Row, Selection, Timestamp};
use quorate_protocol::types::{Address, Strictness, WriteId};
use quorate_protocol::wire::{Cursor, FailureCode, RANGE_ITEMS_MAX};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::Route;
use super::kv::{name_of_write, visitor};
use crate::error::Refusal;
use crate::item_store::DoorItems;
use crate::parameter_names::{decode, shorten};
use crate::parameters::{Verb, quorum_of, strictness_of, timeout_of, ttl_of};
use crate::state::Desk;
use crate::{Door, body, parameter_names, path, reply, response};

/// Columns of a page when nothing is said.
const COLUMNS: u16 = 1_000;

/// Some cells of a row.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Cells")]
pub(crate) struct CellsJson {
    /// By family and column, the newest first, with `expires_at` where one ever is over. Columns and values that are no
    /// UTF-8 are objects with their `base64`.
    cells: Vec<Value>,
    /// What the next page is asked `after`; null at the end.
    next: Option<String>,
}

/// What became of a delete.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Deleted")]
pub(crate) struct DeletedJson {
    /// How many cells there were.
    deleted: usize,
}

/// What a request is about, and how it is to be done.
struct Asked {
    /// The row's key, with an empty sort key.
    row: Address,
    selection: Selection,
    versions: Option<u16>,
    time: Option<Timestamp>,
    ttl: Option<Duration>,
    limit: u16,
    after: Option<Cursor>,
    terms: Terms,
    budget: Duration,
}

/// Serves `/v1/row/..`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, _) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => read(&desk, &parts, &parameter_names::FAMILY).await,
        (Ok(()), &Method::DELETE) => delete(&desk, &parts).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Row, "a row")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

/// Serves `/v1/cell/..`.
pub(crate) async fn serve_cell<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &(Method::GET | Method::HEAD)) => read(&desk, &parts, &parameter_names::CELL).await,
        (Ok(()), &Method::PUT) => write(&desk, &parts, body).await,
        (Ok(()), &Method::DELETE) => delete(&desk, &parts).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Cell, "a cell")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn read<D: Door>(
    desk: &Arc<Desk<D>>,
    parts: &Parts,
    query: &parameter_names::Query,
) -> Result<Response, Refusal> {
    let asked = Asked::of(parts, query, desk.request_timeout)?;
    let cells = asked.cells(DoorItems::charged(desk, visitor(parts)?, asked.budget));
    let page = Row::new(asked.versions.unwrap_or(1), asked.limit.into());
    let (found, next) = cells.read(&asked.selection, page, asked.after.as_ref()).await?;
    let shown = CellsJson { cells: found.iter().map(Cell::to_json).collect(), next: next.map(|next| next.to_string()) };
    Ok(reply::page(&shown, cells.items.charge()?))
}

async fn write<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts, body: Body) -> Result<Response, Refusal> {
    let write_id = name_of_write(&parts.headers)?;
    write_as(desk, parts, body, write_id).await.map_err(|refusal| refusal.of_write(write_id))
}

async fn write_as<D: Door>(
    desk: &Arc<Desk<D>>,
    parts: &Parts,
    body: Body,
    write_id: WriteId,
) -> Result<Response, Refusal> {
    let (who, asked) = (visitor(parts)?, Asked::of(parts, &parameter_names::CELL_WRITE, desk.request_timeout)?);
    let Selection::Column(Column { family, name }) = &asked.selection else {
        return Err(bad("a cell is written to a column; write /v1/cell/{table}/{key}/{family}/{column}"));
    };
    let versions = match asked.versions {
        Some(versions) => versions,
        None => desk.door.view().and_then(|view| view.settings(asked.row.table()).versions).unwrap_or(1),
    };
    let family = Family::new(family, versions)?;
    let family = if let Some(ttl) = asked.ttl { family.ttl(ttl) } else { family };
    let held = body::read(body, desk.door.value_bytes_max(), &desk.uploads, who).await?;
    let (times, value) = ((asked.time, SystemTime::now().into()), held.value.clone());
    let answer = asked
        .cells(DoorItems::new(desk, who, asked.budget))
        .put((&family, name.clone()), times, value, write_id)
        .await?;
    Ok(reply::written(&answer, desk.door.view().as_deref()))
}

async fn delete<D: Door>(desk: &Arc<Desk<D>>, parts: &Parts) -> Result<Response, Refusal> {
    let asked = Asked::of(parts, &parameter_names::DELETE, desk.request_timeout)?;
    let cells = asked.cells(DoorItems::new(desk, visitor(parts)?, asked.budget));
    let deleted = cells.delete(&asked.selection).await?;
    Ok(response::json(StatusCode::OK, &DeletedJson { deleted }))
}

impl Asked {
    fn of(parts: &Parts, query: &parameter_names::Query, budget: Duration) -> Result<Self, Refusal> {
        let (row, family, column) = path::row_of(parts.uri.path())?;
        let mut asked = Self {
            row,
            selection: Selection::Row,
            versions: None,
            time: None,
            ttl: None,
            limit: COLUMNS,
            after: None,
            terms: Terms { r: 0, w: 0, strictness: Strictness::Sloppy },
            budget,
        };
        let mut columns = None;
        for (name, value) in query.read(parts.uri.query())? {
            match name {
                "columns" => columns = Some(path::decode(value, "columns")?),
                "versions" => asked.versions = Some(number_of(name, &decode(value)?)?),
                "time" => asked.time = Some(decode(value)?.parse()?),
                "ttl_ms" => asked.ttl = Some(ttl_of(&decode(value)?)?),
                "limit" => asked.limit = number_of(name, &decode(value)?)?,
                "after" => {
                    asked.after = Some(decode(value)?.parse()?);
                }
                "r" => asked.terms.r = quorum_of(Verb::Read, &decode(value)?)?,
                "w" => asked.terms.w = quorum_of(Verb::Write, &decode(value)?)?,
                "quorum" => asked.terms.strictness = strictness_of(&decode(value)?)?,
                "timeout_ms" => asked.budget = timeout_of(&decode(value)?)?,
                unknown => return Err(query.unknown(unknown)),
            }
        }
        asked.selection = match (family, column, columns) {
            (Some(family), Some(name), _) => Selection::Column(Column { family, name }),
            (Some(family), None, Some(name)) => Selection::Columns(Column { family, name }),
            (Some(family), None, None) => Selection::Family(family),
            (None, _, None) => Selection::Row,
            (None, _, Some(_)) => {
                return Err(bad("columns belong to a family; write /v1/row/{table}/{key}/{family}?columns=.."));
            }
        };
        Ok(asked)
    }

    fn cells<D>(&self, items: DoorItems<D>) -> Cells<DoorItems<D>> {
        Cells { items, row: self.row.clone(), terms: self.terms }
    }
}

fn number_of(name: &str, value: &str) -> Result<u16, Refusal> {
    match value.parse::<u16>() {
        Ok(number) if (1..=RANGE_ITEMS_MAX).contains(&number) => Ok(number),
        _ => Err(bad(format!("{name} = {:?} is out of range; use 1 to {RANGE_ITEMS_MAX}", shorten(value)))),
    }
}

impl From<CellError> for Refusal {
    fn from(error: CellError) -> Self {
        let code = match error {
            CellError::Long(_) => FailureCode::TooLarge,
            CellError::Family(_) | CellError::Versions(_) | CellError::Time | CellError::Timestamp(_) => {
                FailureCode::BadInput
            }
        };
        Self::failed(code, error.to_string())
    }
}

fn bad(message: impl Into<String>) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
