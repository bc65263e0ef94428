//! Dispatches requests to their handlers after the checks that apply to every route.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONNECTION;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::any;

use crate::error::{ApiError, ErrorCode};
use crate::limits::HEADER_BYTES_MAX;
use crate::parameters::check_unsupported_headers;
use crate::routes::status::StatusJson;
use crate::routes::{Route, batch, keys, kv, range, record, row, set};
use crate::state::AppState;
use crate::{Backend, openapi, response};

/// Builds the router of one listener.
pub(crate) fn router<D: Backend>(state: Arc<AppState<D>>) -> Router {
    let mut router = Router::new();
    for route in Route::ALL {
        let serve = match route {
            Route::Items => any(kv::serve::<D>),
            Route::Range => any(range::serve::<D>),
            Route::Keys => any(keys::serve::<D>),
            Route::Values => any(set::serve::<D>),
            Route::Record => any(record::serve::<D>),
            Route::Row => any(row::serve::<D>),
            Route::Cell => any(row::serve_cell::<D>),
            Route::Batch => any(batch::serve::<D>),
            Route::Status => any(status::<D>),
            Route::OpenApi => any(openapi_document),
            Route::Health => any(health),
            Route::Readiness => any(readiness::<D>),
            Route::Metrics => any(metrics::<D>),
        };
        for pattern in route.patterns() {
            router = router.route(&pattern, serve.clone());
        }
    }
    router.fallback(not_found).layer(middleware::from_fn_with_state(state.clone(), admit::<D>)).with_state(state)
}

/// Wraps every route: checks the size and origin of the request headers, adds the common response headers and records
/// stats.
async fn admit<D: Backend>(State(state): State<Arc<AppState<D>>>, request: Request<Body>, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let (path, started) = (parts.uri.path().to_owned(), Instant::now());
    let mut response = match check_header_size(&parts).and_then(|()| state.auth.check_origin(&parts)) {
        Ok(()) => match check_unsupported_headers(&parts) {
            Ok(()) => next.run(Request::from_parts(parts, body)).await,
            Err(error) => error.into_response(None),
        },
        Err(error) => {
            let mut response = error.into_response(None);
            // Do not keep the connection of a rejected client open.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
    };
    response::set_common_headers(response.headers_mut());
    state.backend.counters().record(&path, response.status(), started.elapsed());
    response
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

/// Rejects every method except GET and HEAD.
fn require_get(route: Route, method: &Method) -> Result<(), ApiError> {
    match *method {
        Method::GET | Method::HEAD => Ok(()),
        _ => Err(ApiError::no_such_method(route, "this path")),
    }
}

fn into_response(result: Result<Response, ApiError>) -> Response {
    result.unwrap_or_else(|error| error.into_response(None))
}

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
/// The content type of the Prometheus text format.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

async fn health(method: Method) -> Response {
    into_response(require_get(Route::Health, &method).map(|()| response::text(PLAIN_TEXT, "ok\n")))
}

async fn readiness<D: Backend>(State(state): State<Arc<AppState<D>>>, method: Method) -> Response {
    let ready = require_get(Route::Readiness, &method).and_then(|()| {
        state
            .backend
            .readiness()
            .map_err(|reason| ApiError::new(ErrorCode::NotReady, format!("this node is not ready: {reason}")))
    });
    into_response(ready.map(|()| response::text(PLAIN_TEXT, "ready\n")))
}

async fn metrics<D: Backend>(State(state): State<Arc<AppState<D>>>, method: Method) -> Response {
    into_response(
        require_get(Route::Metrics, &method).map(|()| response::text(PROMETHEUS_TEXT, state.backend.metrics())),
    )
}

async fn status<D: Backend>(State(state): State<Arc<AppState<D>>>, method: Method) -> Response {
    into_response(require_get(Route::Status, &method).map(|()| {
        let view = state.backend.view();
        response::json(axum::http::StatusCode::OK, &StatusJson::new(state.backend.status(), view.as_deref()))
    }))
}

async fn openapi_document(method: Method) -> Response {
    into_response(require_get(Route::OpenApi, &method).map(|()| response::text(response::JSON, openapi::document())))
}

async fn not_found() -> Response {
    into_response(Err(ApiError::new(
        ErrorCode::NoSuchPath,
        format!("unknown path; valid paths are {}", Route::all_paths()),
    )))
}
