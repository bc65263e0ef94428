//! `/v1/tables`: lists, creates, configures and drops tables, as `quorate table` does.
//!
//! ```text
//!   PUT, PATCH   {"conflicts": "lww", "ttl_ms": null, "versions": 3}
//!   to lww       check each item for siblings, or discard them -> change the settings
//!   DELETE       delete each item                              -> remove the settings
//! ```
//!
//! The steps that visit each item can take several requests; see [`super::bulk`].

use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures_util::future::join_all;
use quorate_frontend::audit::{Action, AuditOutcome};
use quorate_model::tables::{ItemAction, SettingsChange, hides_siblings, require_droppable};
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::ring::{TableEntry, TableSettings, Tables};
use quorate_protocol::types::{ConflictPolicy, NodeId, Strictness, TableName};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, FailureCode, NodeStatus, TableChange};
use quorate_report::tables::{ALL_TABLES, SettingsJson, TableListJson, listed_tables};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::Route;
use super::batch::deserialize_integer;
use super::bulk::{BulkParams, BulkRun, delete_response, progress_status};
use crate::access::{self, client_identity, principal, read_body};
use crate::error::{ApiError, bad_input};
use crate::parameter_names::{TABLE_READ, TABLE_UPDATE, TABLE_WRITE};
use crate::state::{AppState, MemberQuery};
use crate::{path, response};

/// The maximum size of a body with settings, which need less than 100 bytes.
const SETTINGS_BYTES_MAX: usize = 4_096;
/// Time to wait for a settings change to reach all members. A member that takes longer is probably down.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a member is polled until it has received a settings change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The body of a `PUT` or `PATCH`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsBody {
    conflicts: Option<PolicyName>,
    #[serde(default, deserialize_with = "deserialize_ttl")]
    #[expect(clippy::option_option, reason = "null removes the TTL, and omitting the field keeps it")]
    ttl_ms: Option<Option<u64>>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    versions: Option<u16>,
    quorum: Option<QuorumName>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum QuorumName {
    Strict,
    Sloppy,
    Default,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum PolicyName {
    Siblings,
    Lww,
}

#[expect(clippy::option_option, reason = "see `SettingsBody`")]
fn deserialize_ttl<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
    deserialize_integer(deserializer).map(Some)
}

/// The progress of creating or changing the settings of a table.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "TableProgress")]
pub(crate) struct TableProgressJson {
    /// The new settings, or null if the operation is not finished.
    table: Option<SettingsJson>,
    /// The number of older siblings that this request has discarded.
    discarded: u64,
    /// The members that have not confirmed the change. They receive it when they are reachable.
    lagging: Vec<String>,
    /// The cursor to pass as `after` in the next request, or null if the operation is finished.
    next: Option<String>,
}

/// Handles HTTP requests to `/v1/tables`.
pub(crate) async fn serve_list(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Err(ApiError::no_such_method(Route::Tables, "the list of tables"));
    }
    let params = BulkParams::parse(state, parts, &TABLE_READ)?;
    let client = client_identity(parts)?;
    let principal = principal(client)?;
    state.backend.admit_request(principal)?;
    let view = state.backend.view().ok_or_else(Failure::uninitialized)?;
    let listing = state.table_lister(principal, params.timeout, params.timeout).native().await?;
    let mut listed = listed_tables(view.tables(), &listing, ALL_TABLES);
    listed.retain(|name, _| state.backend.may_read(principal, Resource::Table(name.as_bytes())));
    Ok(response::json(StatusCode::OK, &TableListJson::new(view.tables(), view.table_defaults, listed, &listing)))
}

/// Handles HTTP requests to `/v1/tables/{table}`.
pub(crate) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => read(state, parts),
        Method::PUT | Method::PATCH => configure(state, parts, body).await,
        Method::DELETE => drop_table(state, parts).await,
        _ => Err(ApiError::no_such_method(Route::Table, "a table")),
    }
}

fn read(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let table = path::parse_table(Route::Table, parts.uri.path())?;
    BulkParams::parse(state, parts, &TABLE_READ)?;
    let view = state.backend.view().ok_or_else(Failure::uninitialized)?;
    Ok(response::json(StatusCode::OK, &SettingsJson::new(view.tables(), view.table_defaults, table.as_str())))
}

async fn configure(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let table = path::parse_table(Route::Table, parts.uri.path())?;
    let name = table.as_str();
    let is_create = parts.method == Method::PUT;
    let params = BulkParams::parse(state, parts, if is_create { &TABLE_WRITE } else { &TABLE_UPDATE })?;
    let requested = parse_settings(&read_body(state, parts, body, SETTINGS_BYTES_MAX).await?.value)?;
    let view = state.backend.view().ok_or_else(Failure::uninitialized)?;
    let before = view.tables().entry(name).and_then(|entry| entry.settings);
    let settings = requested.apply_to(&table, before.filter(|_| !is_create).unwrap_or_default())?;
    match before {
        // An equal table may be the result of an attempt whose response was lost.
        Some(existing) if is_create && existing != settings => {
            return Err(conflict(format!("table {name} already exists with other settings; use PATCH to change them")));
        }
        None if !is_create => return Err(conflict(format!("table {name} has no settings; use PUT to create them"))),
        _ => {}
    }
    let mut progress = TableProgressJson { table: None, discarded: 0, lagging: Vec::new(), next: None };
    let action = if params.discard_siblings { ItemAction::KeepLatest } else { ItemAction::Count };
    let mut run = BulkRun::new(state, client_identity(parts)?, &params, action);
    if hides_siblings(before, settings) {
        // No sibling may be discarded for settings that are then rejected.
        let checked = view.tables().change(&table, Some(settings), "", state.backend.now());
        checked.map_err(|error| bad_input(error.to_string()))?;
        if params.discard_siblings {
            audit(state, parts, "table.discard_siblings", &table)?;
        }
        let next = run.table(&table).await.map_err(|error| run.report(error))?;
        if let Some(address) = run.counts.with_siblings.first() {
            return Err(conflict(format!(
                "lww would discard the siblings of {address:?} and possibly of other items; nothing was changed; merge \
                 them, or create the table without lww and then PATCH it with discard_siblings=true"
            )));
        }
        progress.discarded = run.counts.values - run.counts.items;
        if let Some(next) = next {
            progress.next = Some(next.to_string());
            return Ok(response::json(progress_status(Some(&next)), &progress));
        }
    }
    let (tables, lagging) =
        change(state, parts, &view, &table, Some(settings)).await.map_err(|error| run.report(error))?;
    let table = Some(SettingsJson::new(&tables, view.table_defaults, name));
    Ok(response::json(StatusCode::OK, &TableProgressJson { table, lagging, ..progress }))
}

fn parse_settings(body: &[u8]) -> Result<SettingsChange, ApiError> {
    let invalid = |reason: &str| {
        let example = r#"{"conflicts": "siblings", "ttl_ms": 3600000, "versions": 1, "quorum": "strict"}"#;
        let text = format!("invalid table settings ({reason}); send an object with any fields of {example}");
        bad_input(text)
    };
    // Serde would also accept an array of the fields.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(invalid("not a JSON object"));
    }
    let SettingsBody { conflicts, ttl_ms, versions, quorum } =
        serde_json::from_slice(body).map_err(|error| invalid(&error.to_string()))?;
    let conflicts = conflicts.map(|name| match name {
        PolicyName::Siblings => ConflictPolicy::Siblings,
        PolicyName::Lww => ConflictPolicy::LastWriterWins,
    });
    let quorum = quorum.map(|name| match name {
        QuorumName::Strict => Some(Strictness::Strict),
        QuorumName::Sloppy => Some(Strictness::Sloppy),
        QuorumName::Default => None,
    });
    Ok(SettingsChange { conflicts, ttl_ms, versions, quorum })
}

async fn drop_table(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let table = path::parse_table(Route::Table, parts.uri.path())?;
    let params = BulkParams::parse(state, parts, &TABLE_WRITE)?;
    require_droppable(&table)?;
    let client = client_identity(parts)?;
    let view = state.backend.view().ok_or_else(Failure::uninitialized)?;
    audit(state, parts, if params.after.is_none() { "table.drop.start" } else { "table.drop.continue" }, &table)?;
    let mut run = BulkRun::new(state, client, &params, ItemAction::Delete);
    let next = run.table(&table).await.map_err(|error| run.report(error))?;
    if next.is_none() {
        // A table without settings needs this too, because the audit log records it.
        change(state, parts, &view, &table, None).await.map_err(|error| run.report(error))?;
    }
    Ok(delete_response(&run.counts, next.as_ref()))
}

/// Records a request that is about to destroy values. Each one needs an entry, because a client can forge a cursor.
fn audit(state: &AppState, parts: &Parts, name: &'static str, table: &TableName) -> Result<(), ApiError> {
    let action = Action::new(name, table.as_str());
    access::start_action(state, parts, principal(client_identity(parts)?)?, action).finish(AuditOutcome::Ok, None);
    Ok(())
}

/// Sets or clears the settings of a table unless they have changed since `view`, and waits for the other members.
/// Returns the settings of all tables, and the names of the members that lag behind.
async fn change(
    state: &AppState,
    parts: &Parts,
    view: &View,
    table: &TableName,
    settings: Option<TableSettings>,
) -> Result<(Tables, Vec<String>), ApiError> {
    let client = client_identity(parts)?;
    // The grant may have been revoked while the items were processed.
    access::check_table(state, client, table, AccessLevel::Admin)?;
    let name = table.as_str();
    let expected = view.tables().entry(name).map(|entry| entry.stamp);
    let change = TableChange { name: name.to_owned(), expected, settings };
    let tables = state.monitor.change_table(principal(client)?, access::source(parts), change).await?;
    let Some(entry) = tables.entry(name) else { return Ok((tables, Vec::new())) };
    let waits = view.roster.members().iter().map(|member| async move {
        if view.layout.is_out(member.id) && !is_healthy(state, member.id).await {
            return Some(member.name.clone());
        }
        let confirmed = tokio::time::timeout(PROPAGATION_TIMEOUT, confirm(state, member.id, name, entry)).await;
        confirmed.ok().flatten().is_none().then(|| member.name.clone())
    });
    let lagging = join_all(waits.collect::<Vec<_>>()).await.into_iter().flatten().collect();
    Ok((tables, lagging))
}

async fn is_healthy(state: &AppState, node: NodeId) -> bool {
    let Ok(reply) = state.monitor.query_member(node, MemberQuery::Status).await else { return false };
    NodeStatus::decode(&reply.body).is_ok_and(|status| !status.health.is_unhealthy())
}

/// Waits until `node` has this entry of a table or a later one. Returns `None` if it does not reply.
async fn confirm(state: &AppState, node: NodeId, name: &str, entry: &TableEntry) -> Option<()> {
    loop {
        let reply = state.monitor.query_member(node, MemberQuery::Tables).await.ok()?;
        if Tables::from_record(&reply.body).ok()?.entry(name) >= Some(entry) {
            return Some(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn conflict(message: String) -> ApiError {
    ApiError::failed(FailureCode::Conflict, message)
}
