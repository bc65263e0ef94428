//! The read-only web console under `/console`. `src/docs/operate/console.md` is the guide for operators.
//!
//! Each page is a list of panels, which the templates in `src/api/http/templates` turn into HTML. The handlers never
//! build markup, so all text is escaped. A part of a page that cannot be read becomes a notice, and the rest still
//! renders.
//!
//! | Module | Contents |
//! |---|---|
//! | `session` | Login, logout and the session cookie |
//! | `snapshot` | The cached reports of all members |
//! | `cluster`, `ring`, `node` | The pages that are as open as `/v1/cluster/status` |
//! | `activity`, `chart`, `capacity` | The request charts and the disk usage on those pages |
//! | `tables`, `item`, `buckets`, `dynamodb`, `policy`, `quotas` | The pages that need a principal |
//! | `requests` | The traces and the hot keys, which need an administrator |
//! | `page` | The elements of a page |
//! | `query`, `text` | Links and their parameters, and the display of untrusted bytes |

mod activity;
mod buckets;
mod capacity;
mod chart;
mod cluster;
mod dynamodb;
mod item;
mod node;
mod page;
mod policy;
mod query;
mod quotas;
mod requests;
mod ring;
mod session;
mod snapshot;
mod tables;
mod text;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use quorate_frontend::{ClientIdentity, NodeItemStore};
use quorate_model::json::format_time;
use quorate_pki::Role;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::TableName;
use quorate_protocol::view::View;
use quorate_protocol::wire::Failure;
use quorate_report::PALETTE_CSS;
use quorate_report::escape::escape_output;

use self::page::{Document, Element, Page, Panel};
use self::query::Query;
use crate::access::{self, ListenerKind};
use crate::error::{ApiError, ErrorCode, bad_input};
use crate::response;
use crate::state::AppState;

/// The path of the cluster page, and the prefix of all other paths.
pub(crate) const ROOT: &str = "/console";
const SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
    img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// The time limit of each read. It is short so that a page appears promptly without a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of a listing that visits every partition.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of rows per page of a listing. With the longest keys, their links take 300 KiB.
const PAGE_ROWS: u16 = 50;

/// The sessions and the caches of one listener.
#[derive(Debug, Default)]
pub(crate) struct ConsoleState {
    sessions: session::Sessions,
    snapshot: snapshot::SnapshotCache,
    dynamodb: dynamodb::ConsoleDatabase,
}

/// Returns whether `path` belongs to the console.
pub(crate) fn matches(path: &str) -> bool {
    path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Serves a request that has passed the host and origin checks.
pub(crate) async fn serve(state: Arc<AppState>, parts: Parts, body: Body) -> Response {
    let name = parts.uri.path().strip_prefix(ROOT).unwrap_or_default().trim_start_matches('/');
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    let mut response = match name {
        "style.css" if is_read => {
            response::text("text/css", [PALETTE_CSS, include_str!("../templates/style.css")].concat())
        }
        "refresh.js" if is_read => response::text("text/javascript", include_str!("../templates/refresh.js")),
        "icon.svg" if is_read => response::text("image/svg+xml", include_str!("../templates/icon.svg")),
        _ if is_read => {
            let principal = session::principal(&state, &parts);
            let page = dispatch(&state, name, parts.uri.query().unwrap_or_default(), principal.clone()).await;
            render(&state, &parts, principal.ok(), page)
        }
        "login" | "logout" if parts.method == Method::POST => {
            let result = if name == "login" {
                session::login(&state, &parts, body).await
            } else {
                session::logout(&state, &parts)
            };
            result.unwrap_or_else(|error| render(&state, &parts, None, Err(error)))
        }
        _ => {
            ApiError::new(ErrorCode::NoSuchMethod("GET, HEAD"), "the console is read-only; use GET").into_response(None)
        }
    };
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SECURITY_POLICY));
    // With `no-referrer`, browsers would send `Origin: null` with the login form.
    response.headers_mut().insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    response
}

async fn dispatch(
    state: &Arc<AppState>,
    name: &str,
    query: &str,
    principal: Result<Role, ApiError>,
) -> Result<Page, ApiError> {
    match (name, &principal, &state.kind) {
        ("login", Ok(_) | Err(ApiError { code: ErrorCode::NotAuthenticated(_), .. }), _) => {
            return Ok(session::login_page(ROOT, None));
        }
        ("login", Err(error), _) | (_, Err(error), ListenerKind::Data) => return Err(error.clone()),
        _ => {}
    }
    let request = |names: &[&'static str]| -> Result<DataRequest, ApiError> {
        let view = state.backend.view().ok_or_else(uninitialized)?;
        state.backend.admit_request(&principal.clone()?)?;
        Ok(DataRequest {
            state: state.clone(),
            view,
            principal: principal.clone()?,
            query: Query::parse(query, names)?,
        })
    };
    match name {
        "" => {
            Query::parse(query, &[])?;
            Ok(snapshot::get(state).await?.cluster_page())
        }
        "node" => {
            let name = Query::parse(query, &["name"])?.text("name")?;
            node::page(&*snapshot::get(state).await?, &name)
        }
        "tables" => tables::list(&request(&["skip"])?).await,
        "table" => tables::browse(&request(&["table", "prefix", "from", "until", "show", "after"])?).await,
        "item" => item::page(&request(&["table", "key", "sort", "after"])?).await,
        "buckets" => buckets::list(&request(&["skip"])?).await,
        "bucket" => buckets::objects(&request(&["bucket", "prefix", "after"])?).await,
        "versions" => buckets::versions(&request(&["bucket", "prefix", "name", "after", "version"])?).await,
        "dynamodb" => dynamodb::list(&request(&["after"])?).await,
        "dynamodb-table" => dynamodb::table(&request(&["table", "after"])?).await,
        "dynamodb-item" => dynamodb::item(&request(&["table", "key", "sort"])?).await,
        "requests" => requests::traces(&request(&["id"])?).await,
        "keys" => requests::hot_keys(&request(&[])?).await,
        "grants" => policy::grants(&request(&["skip"])?),
        "quotas" => quotas::list(&request(&["skip"])?),
        "audit" => policy::audit(&request(&["after"])?).await,
        _ => Err(ApiError::new(ErrorCode::NoSuchPath, "the console has no such page; use the links above")),
    }
}

/// Builds the response for a page, or for the error that replaces it.
fn render(state: &AppState, parts: &Parts, principal: Option<Role>, page: Result<Page, ApiError>) -> Response {
    let (page, response) = match page {
        Ok(page) => (page, Response::default()),
        Err(error) => (error_page(parts, &error), error.into_response(None)),
    };
    render_into(response, state, parts, principal, page)
}

/// Makes `page` the body of `response`.
fn render_into(
    mut response: Response,
    state: &AppState,
    parts: &Parts,
    principal: Option<Role>,
    page: Page,
) -> Response {
    let user = match &principal {
        Some(Role::Client(name) | Role::Admin(name)) => name.to_string(),
        Some(Role::Node(_)) | None => String::new(),
    };
    let time = format_time(state.backend.now()).get(11..19).unwrap_or_default().to_owned();
    let has_session = session::find(state, parts).is_some();
    let html = Document { page, node: state.monitor.status().name, user, has_session, time }.to_string();
    let html = escape_output(html.as_bytes());
    let client = principal.map_or(ClientIdentity::Anonymous, ClientIdentity::Principal);
    match state.reply_memory.charge(&client, html.len()) {
        Ok(charge) => *response.body_mut() = charge.attach(html.into()).into(),
        Err(error) => return ApiError::from(error).into_response(None),
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response
}

fn error_page(parts: &Parts, error: &ApiError) -> Page {
    match error.code {
        ErrorCode::NotAuthenticated(_) => session::login_page(&parts.uri.to_string(), None),
        code => {
            let title = code.status().canonical_reason().unwrap_or_default();
            Page::new("", title, "", &[Panel::new("", vec![Element::error(error)])])
        }
    }
}

/// An authenticated request for a page with data.
struct DataRequest {
    state: Arc<AppState>,
    view: Arc<View>,
    principal: Role,
    query: Query,
}

impl DataRequest {
    fn client(&self) -> ClientIdentity {
        ClientIdentity::Principal(self.principal.clone())
    }

    /// Returns a store that does not check grants.
    fn store(&self) -> NodeItemStore {
        self.state.store(&self.client(), READ_TIMEOUT).with_accounting(self.state.reply_charges())
    }

    /// Like [`Self::store`], for a page of a table.
    fn scan_store(&self) -> NodeItemStore {
        self.state.scan_store(&self.client(), self.state.request_timeout)
    }

    /// Returns the table in the query, provided that the principal may read it.
    fn readable_table(&self) -> Result<TableName, ApiError> {
        let table = TableName::new(self.query.bytes("table")).map_err(bad_input)?;
        access::check_table(&self.state, &self.client(), &table, AccessLevel::Read)?;
        Ok(table)
    }
}

fn uninitialized() -> ApiError {
    Failure::uninitialized().into()
}
