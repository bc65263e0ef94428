//! From a path to what serves it, behind the guard.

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

use crate::error::{Code, Refusal};
use crate::limits::HEADER_BYTES_MAX;
use crate::routes::status::StatusJson;
use crate::routes::{Route, batch, keys, kv, range, record, row, set};
use crate::state::Desk;
use crate::{Door, openapi, response};

/// The routes of a listener.
pub(crate) fn router<D: Door>(desk: Arc<Desk<D>>) -> Router {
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
            Route::Description => any(description),
            Route::Health => any(health),
            Route::Readiness => any(readiness::<D>),
            Route::Metrics => any(metrics::<D>),
        };
        for pattern in route.patterns() {
            router = router.route(&pattern, serve.clone());
        }
    }
    router.fallback(nowhere).layer(middleware::from_fn_with_state(desk.clone(), admit::<D>)).with_state(desk)
}

/// Stands before every route: bounds the headers, asks the guard, finishes every answer and counts it.
async fn admit<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let (path, began) = (parts.uri.path().to_owned(), Instant::now());
    let mut response = match bound_headers(&parts).and_then(|()| desk.guard.check_origin(&parts)) {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(refusal) => {
            let mut response = refusal.into_response(None);
            // Whoever is not let in has no business on this connection.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
    };
    response::finish(response.headers_mut());
    desk.door.tally().count(&path, response.status(), began.elapsed());
    response
}

fn bound_headers(parts: &Parts) -> Result<(), Refusal> {
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let found = target + parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum::<usize>();
    if found <= HEADER_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "the request's target and headers have {found} bytes; the limit is {HEADER_BYTES_MAX}, which is enough for \
         every context: send less beside it"
    );
    Err(Refusal::new(Code::HeadersTooLarge, text))
}

/// Most routes are only looked at.
fn looks(route: Route, method: &Method) -> Result<(), Refusal> {
    match *method {
        Method::GET | Method::HEAD => Ok(()),
        _ => Err(Refusal::no_such_method(route, "this place")),
    }
}

fn answer(answered: Result<Response, Refusal>) -> Response {
    answered.unwrap_or_else(|refusal| refusal.into_response(None))
}

const PLAIN: &str = "text/plain; charset=utf-8";
/// Prometheus' text format, by its version.
const NUMBERS: &str = "text/plain; version=0.0.4; charset=utf-8";

async fn health(method: Method) -> Response {
    answer(looks(Route::Health, &method).map(|()| response::text(PLAIN, "ok\n")))
}

async fn readiness<D: Door>(State(desk): State<Arc<Desk<D>>>, method: Method) -> Response {
    let ready = looks(Route::Readiness, &method).and_then(|()| {
        desk.door.readiness().map_err(|why| Refusal::new(Code::NotReady, format!("this node is not ready: {why}")))
    });
    answer(ready.map(|()| response::text(PLAIN, "ready\n")))
}

async fn metrics<D: Door>(State(desk): State<Arc<Desk<D>>>, method: Method) -> Response {
    answer(looks(Route::Metrics, &method).map(|()| response::text(NUMBERS, desk.door.metrics())))
}

async fn status<D: Door>(State(desk): State<Arc<Desk<D>>>, method: Method) -> Response {
    answer(looks(Route::Status, &method).map(|()| {
        let view = desk.door.view();
        response::json(axum::http::StatusCode::OK, &StatusJson::of(desk.door.status(), view.as_deref()))
    }))
}

async fn description(method: Method) -> Response {
    answer(looks(Route::Description, &method).map(|()| response::text(response::JSON, openapi::page())))
}

async fn nowhere() -> Response {
    answer(Err(Refusal::new(Code::NoSuchPath, format!("there is no such path; there are {}", Route::every_path()))))
}
