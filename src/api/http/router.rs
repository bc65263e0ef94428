//! Dispatches requests to their handlers after the checks that apply to every route.

use std::sync::Arc;
use std::time::Instant;

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONNECTION, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, Request, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_frontend::{ClientIdentity, HEADER_BYTES_MAX, HttpPeer, Router, request_record};
use quorate_protocol::wire::{ClientInterface, Failure, RequestId};

use crate::error::{ApiError, ErrorCode};
use crate::parameters::check_unsupported_headers;
use crate::routes::status::StatusJson;
use crate::routes::{Route, batch, kv, metrics, range, record, row, scan, set, tables, watch};
use crate::state::AppState;
use crate::{access, console, openapi, response, target};

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
/// The content type of the Prometheus text format.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

impl Router for AppState {
    fn route(self: Arc<Self>, peer: HttpPeer, mut request: Request<Body>) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(peer);
        Box::pin(handle(self, request))
    }

    fn is_monitoring_path(&self, path: &str) -> bool {
        matches!(Route::from_path(path), Some(Route::Health | Route::Readiness | Route::Metrics | Route::Status))
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        self.backend.counters().record_unrouted(ClientInterface::Http, failure.code);
        let error = ApiError::from(failure);
        let body = error.to_body();
        error.into_response(None).map(|_| body)
    }
}

/// Serves one request: checks the size and origin of its headers, calls the route's handler, adds the common response
/// headers and records stats.
async fn handle(state: Arc<AppState>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let route = Route::from_path(parts.uri.path());
    let started = Instant::now();
    let is_head = parts.method == Method::HEAD;
    let is_console = route.is_none() && console::matches(parts.uri.path());
    let is_recorded = route.map_or(!is_console && parts.uri.path() != "/", Route::is_data);
    let id = is_recorded.then(|| start_record(&state, route, &parts));
    let mut response = match check_header_size(&parts).and_then(|()| state.origin.check(&parts)) {
        // A client of the API that has reached the console was redirected, and fails the check of its target.
        Ok(()) if is_console && !parts.headers.contains_key(target::TARGET) => {
            Box::pin(console::serve(state.clone(), parts, body)).await
        }
        Ok(()) if parts.uri.path() == "/" && matches!(parts.method, Method::GET | Method::HEAD) => {
            Redirect::temporary(console::ROOT).into_response()
        }
        Ok(()) => {
            let result = dispatch(&state, route, parts, body).await;
            result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
        }
        Err(error) => {
            let mut response = error.into_response(None);
            // Do not keep the connection of a rejected client open.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
    };
    // In a response to HEAD, hyper omits the body, and would also omit a length of 0.
    // A 304 may only have the length that a 200 would have.
    if is_head
        && response.status() != StatusCode::NOT_MODIFIED
        && let Some(length) = response.body().size_hint().exact()
    {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response::set_common_headers(response.headers_mut());
    if let Some(id) = id {
        response.headers_mut().insert(HeaderName::from_static(response::REQUEST_ID), request_record::id_header(id));
    }
    let name = if is_console { console::ROOT } else { route.map_or("(other)", Route::name) };
    let interface = route.is_some_and(Route::is_data).then_some(ClientInterface::Http);
    state.backend.counters().record_route(name, interface, response.status(), started.elapsed());
    response
}

fn start_record(state: &AppState, route: Option<Route>, parts: &Parts) -> RequestId {
    let client = parts.extensions.get::<HttpPeer>().map_or(&ClientIdentity::Anonymous, HttpPeer::identity);
    let id = request_record::start(&state.backend, ClientInterface::Http, client, &parts.headers);
    let methods = ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"];
    request_record::update(|record| {
        record.method = methods.into_iter().find(|method| parts.method == *method).unwrap_or_default();
        record.operation = route.map_or(record.operation, Route::name);
        record.is_write = !parts.method.is_safe();
        record.is_long_poll = route == Some(Route::Watch);
    });
    id
}

/// Authorizes a request and calls the handler of `route`.
///
/// A `match` needs none of the allocations that `axum::Router` makes for each request.
/// The less frequent handlers are boxed, so that their large futures are not copied for every get and put.
async fn dispatch(
    state: &Arc<AppState>,
    route: Option<Route>,
    mut parts: Parts,
    mut body: Body,
) -> Result<Response, ApiError> {
    target::check(&parts)?;
    check_unsupported_headers(&parts)?;
    let Some(route) = route else {
        let text = format!("unknown path; valid paths are {}, {}", Route::all_paths(), console::ROOT);
        return Err(ApiError::new(ErrorCode::NoSuchPath, text));
    };
    if !route.is_data() && !matches!(parts.method, Method::GET | Method::HEAD) {
        return Err(ApiError::no_such_method(route, "this path"));
    }
    access::authorize(state, route, &mut parts)?;
    if route.has_key() {
        target::unescape(&mut parts)?;
    }
    // These handlers read no body, so one that narrows the delete would be ignored.
    if parts.method == Method::DELETE && matches!(route, Route::Range | Route::Row | Route::Cell | Route::Table) {
        Box::pin(kv::read_value(state, &parts, std::mem::take(&mut body))).await?;
    }
    match route {
        Route::Items => kv::serve(state, &parts, body).await,
        Route::Range => Box::pin(range::serve(state, &parts)).await,
        Route::Keys | Route::Scan | Route::Rows => Box::pin(scan::serve(state, route, &parts)).await,
        Route::Watch => Box::pin(watch::serve(state.clone(), parts)).await,
        Route::Values => Box::pin(set::serve(state, &parts, body)).await,
        Route::Record => Box::pin(record::serve(state, &parts, body)).await,
        Route::Row => Box::pin(row::serve(state, &parts)).await,
        Route::Cell => Box::pin(row::serve_cell(state, &parts, body)).await,
        Route::Batch => Box::pin(batch::serve(state, &parts, body)).await,
        Route::Tables => Box::pin(tables::serve_list(state, &parts)).await,
        Route::Table => Box::pin(tables::serve(state, &parts, body)).await,
        Route::Status => {
            let view = state.backend.view();
            Ok(response::json(StatusCode::OK, &Box::pin(StatusJson::fetch(&*state.monitor, view.as_deref())).await))
        }
        Route::OpenApi => Ok(response::text(response::JSON, openapi::document())),
        Route::Health => match state.monitor.liveness() {
            Ok(()) => Ok(response::text(PLAIN_TEXT, "ok\n")),
            Err(reason) => Err(ApiError::new(ErrorCode::NotReady, format!("this node needs a restart: {reason}"))),
        },
        Route::Readiness => match state.monitor.readiness() {
            Ok(()) => Ok(response::text(PLAIN_TEXT, "ready\n")),
            Err(reason) => Err(ApiError::new(ErrorCode::NotReady, format!("this node is not ready: {reason}"))),
        },
        Route::Metrics => Ok(response::text(PROMETHEUS_TEXT, metrics::page(state, &parts))),
    }
}

fn check_header_size(parts: &Parts) -> Result<(), ApiError> {
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let found = target + parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum::<usize>();
    if found <= HEADER_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "the request's target and headers have {found} bytes; the limit is {HEADER_BYTES_MAX}, which fits any \
         context; send fewer or smaller headers"
    );
    Err(ApiError::new(ErrorCode::HeadersTooLarge, text))
}
