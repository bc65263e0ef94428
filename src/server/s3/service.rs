//! The adapter between the HTTP listener and `s3s`, which limits the memory that requests can hold.
//!
//! A transfer buffers only a few 1 MiB chunks regardless of the object's size, so each reserves a fixed amount from a
//! memory budget. If the budget is exhausted, the request fails with `SlowDown`, which SDKs retry.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{Extensions, HeaderValue, Method, Request, Response, StatusCode};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use quorate_http::{ClientIdentity, HttpMemoryBudget, HttpPeer, MemoryCharge};
use quorate_model::objects::BucketName;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Result, StdError, s3_error};

use super::auth::{S3Authorizer, S3Caller};
use super::aws_chunked::AwsChunkedDecoder;
use super::error_xml::{WRONG_SIGNATURE, encode_error, expand_details};
use super::handler::S3Handler;
use super::signature::QueryPairs;
use super::{presigned_v2, signature};
use crate::state::NodeShared;

/// The bytes of memory reserved per S3 upload or download. They cover six chunks of object data: four in flight, one
/// being received and one being split off. At this size, a single client can run 64 transfers concurrently.
const TRANSFER_BYTES: usize = 6 << 20;
/// The memory budget of all S3 transfers on a node, in bytes.
const TRANSFER_BYTES_TOTAL_MAX: usize = 768 << 20;
const _: () = assert!(TRANSFER_BYTES_TOTAL_MAX / 2 >= 64 * TRANSFER_BYTES);
/// The size up to which an S3 body reserves only its actual length in memory, instead of [`TRANSFER_BYTES`].
const SMALL_BODY_BYTES: u64 = 64 * 1024;
/// Maximum time that a transfer waits for memory before it fails with `SlowDown`.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a waiting transfer retries its memory reservation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of an XML request body in bytes, enough to list 10,000 parts with checksums.
const XML_BYTES_MAX: usize = 4 << 20;
/// The message of the error for a transfer that gets no memory.
pub(super) const SLOW_DOWN: &str = "too many concurrent transfers on this node or from this principal; retry later";

/// The request extension through which the service, the authorizer and the handler share the state of one request.
#[derive(Debug)]
pub(super) struct RequestState {
    pub(super) peer: HttpPeer,
    pub(super) query: QueryPairs,
    /// The declared size of the body, or `u64::MAX` if it is unknown.
    pub(super) body_bytes: u64,
    /// The sender, once the signature is verified. It is also set if the request is then denied.
    pub(super) caller: OnceLock<S3Caller>,
    /// The memory reserved for the body, once the request is authorized.
    pub(super) charge: OnceLock<MemoryCharge>,
}

impl RequestState {
    pub(super) fn of(extensions: &Extensions) -> S3Result<&Arc<Self>> {
        extensions.get().ok_or_else(|| s3_error!(InternalError, "the request has no state; please report this bug"))
    }
}

/// The service, memory budget and request ID counter that all S3 requests share.
struct S3State {
    service: S3Service,
    shared: Arc<NodeShared>,
    memory: HttpMemoryBudget,
    /// The next `x-amz-request-id`. It is seeded from the start time, so that IDs do not repeat after a restart.
    next_request_id: AtomicU64,
}

/// Returns the HTTP router that serves the S3 API.
pub(crate) fn router(shared: &Arc<NodeShared>) -> Router {
    let mut builder = S3ServiceBuilder::new(S3Handler { shared: shared.clone() });
    let mut config = S3Config::default();
    config.xml_max_body_size = XML_BYTES_MAX;
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    let memory = HttpMemoryBudget::new(TRANSFER_BYTES_TOTAL_MAX, shared.http.rejected().clone());
    shared.objects.set_transfer_budget(memory.clone());
    let authorizer = S3Authorizer { shared: shared.clone(), memory: memory.clone() };
    builder.set_auth(authorizer.clone());
    builder.set_access(authorizer);
    let next_request_id = AtomicU64::new(shared.clock.now().wall_time.as_millis() << 20);
    let state = S3State { service: builder.build(), shared: shared.clone(), memory, next_request_id };
    Router::new().fallback(serve).with_state(Arc::new(state))
}

async fn serve(State(state): State<Arc<S3State>>, mut request: Request<Body>) -> Response<Body> {
    let (started, route) = (Instant::now(), route_label(request.method()));
    let (uri, is_head) = (request.uri().clone(), request.method() == Method::HEAD);
    let query = QueryPairs::from_uri(&uri);
    presigned_v2::copy_query_headers(&query, request.headers_mut());
    let mut response = state.handle(request, query).await;
    // `s3s` returns 200 for every successful HEAD, even for a range.
    if is_head && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, 1.into());
    }
    // SDKs log the request ID, which lets operators find the failure in the server log.
    let id = format!("{:016X}", state.next_request_id.fetch_add(1, Ordering::Relaxed));
    if response.status() == StatusCode::INTERNAL_SERVER_ERROR {
        tracing::warn!(%id, path = uri.path(), "an S3 request failed with an internal error");
    }
    if let Ok(id) = HeaderValue::try_from(id) {
        response.headers_mut().insert("x-amz-request-id", id);
    }
    state.shared.http.record_route(route, response.status(), started.elapsed());
    response
}

/// Returns the reason that the bucket name in a request path is invalid, if it is. The error from `s3s` gives none.
fn bucket_error(path: &str) -> Option<String> {
    let name = path.trim_start_matches('/').split('/').next().filter(|name| !name.is_empty())?;
    let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
    BucketName::new(&name).err().map(|error| error.to_string())
}

/// Returns the `route` metric label for an S3 request.
fn route_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "s3 GET",
        Method::HEAD => "s3 HEAD",
        Method::PUT => "s3 PUT",
        Method::POST => "s3 POST",
        Method::DELETE => "s3 DELETE",
        _ => "s3 (other)",
    }
}

impl S3State {
    async fn handle(&self, mut request: Request<Body>, query: QueryPairs) -> Response<Body> {
        let Some(peer) = request.extensions().get::<HttpPeer>().cloned() else {
            return error_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
                "the request has no client identity; please report this bug",
            );
        };
        if let Some((code, text)) = signature::precheck(request.method(), request.headers()) {
            let is_supported = code != "NotImplemented";
            return error_response(
                if is_supported { StatusCode::BAD_REQUEST } else { StatusCode::NOT_IMPLEMENTED },
                code,
                text,
            );
        }
        if let Some(text) = bucket_error(request.uri().path()) {
            return error_response(StatusCode::BAD_REQUEST, "InvalidBucketName", &text);
        }
        let keys = self.shared.access.policy();
        if presigned_v2::has_invalid_signature((request.method(), request.uri()), &query, request.headers(), &keys) {
            return error_response(StatusCode::FORBIDDEN, "SignatureDoesNotMatch", WRONG_SIGNATURE);
        }
        if request.method() == Method::POST && request.body().size_hint().lower() > XML_BYTES_MAX as u64 {
            let text = format!(
                "the XML request body exceeds the limit of {XML_BYTES_MAX} bytes; list fewer entries per request"
            );
            return error_response(StatusCode::BAD_REQUEST, "MaxMessageLengthExceeded", &text);
        }
        let body_bytes = request.body().size_hint().exact().unwrap_or(u64::MAX);
        let state =
            Arc::new(RequestState { peer, query, body_bytes, caller: OnceLock::new(), charge: OnceLock::new() });
        request.extensions_mut().insert(state.clone());
        let hash = request.headers().get("x-amz-content-sha256").map(HeaderValue::as_bytes).unwrap_or_default();
        let decoder =
            hash.starts_with(b"STREAMING").then(|| AwsChunkedDecoder::new(!hash.starts_with(b"STREAMING-UNSIGNED")));
        let is_read = request.method() == Method::GET;
        let request = request.map(|body| {
            s3s::Body::http_body_unsync(BoundedRequestBody {
                body,
                decoder,
                state: state.clone(),
                shared: self.shared.clone(),
            })
        });
        let response = match self.service.call(request).await {
            Ok(response) => response,
            Err(error) => {
                let error: StdError = error.into();
                tracing::error!(%error, "failed to build an S3 response");
                return error_response(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "InternalError",
                    "failed to build the response",
                );
            }
        };
        // `s3s` and the object store report a body that a revocation interrupted as an incomplete body or an I/O error.
        if matches!(response.status(), StatusCode::BAD_REQUEST | StatusCode::INTERNAL_SERVER_ERROR)
            && let Some(denial) = state.caller.get().and_then(S3Caller::denial)
        {
            return error_response(StatusCode::FORBIDDEN, "AccessDenied", denial);
        }
        if response.status().is_client_error() || response.status().is_server_error() {
            return response.map(|body| {
                let expanded = body.bytes().and_then(|body| expand_details(std::str::from_utf8(&body).ok()?));
                expanded.map_or_else(|| Body::new(body), Body::from)
            });
        }
        // Only reads reserve memory for the response, so that a completed write never fails for lack of memory.
        let mut charge = None;
        if is_read && let Some(caller) = state.caller.get() {
            let size = response.body().size_hint().exact();
            let size = size.or_else(|| response.headers().get("content-length")?.to_str().ok()?.parse().ok());
            charge = reserve(&self.memory, &caller.identity(), size.unwrap_or(u64::MAX)).await;
            if charge.is_none() {
                return error_response(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", SLOW_DOWN);
            }
        }
        let shared = self.shared.clone();
        response.map(|body| Body::new(ChargedResponseBody { body, shared, _request: state, _charge: charge }))
    }
}

/// Reserves memory for a body of `size` bytes. Returns `None` if none is available within [`RESERVE_TIMEOUT`].
pub(super) async fn reserve(memory: &HttpMemoryBudget, client: &ClientIdentity, size: u64) -> Option<MemoryCharge> {
    let bytes = if size <= SMALL_BODY_BYTES { usize::try_from(size).unwrap_or_default() } else { TRANSFER_BYTES };
    let deadline = Instant::now() + RESERVE_TIMEOUT;
    loop {
        if let Some(charge) = memory.try_charge(client, bytes) {
            return Some(charge);
        }
        if Instant::now() >= deadline {
            memory.record_rejected();
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Builds an XML error response in the same format as `s3s`.
fn error_response(status: StatusCode, code: &str, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(encode_error(code, text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

/// An S3 request body that counts received bytes, limits the size of `aws-chunked` chunks, and fails when its sender
/// loses access.
struct BoundedRequestBody {
    body: Body,
    decoder: Option<AwsChunkedDecoder>,
    state: Arc<RequestState>,
    shared: Arc<NodeShared>,
}

impl HttpBody for BoundedRequestBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        loop {
            if let Some(chunk) = this.decoder.as_mut().and_then(AwsChunkedDecoder::next) {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            let polled = ready!(Pin::new(&mut this.body).poll_frame(context));
            this.state.caller.get().map(S3Caller::authorize).transpose()?;
            let frame = match polled {
                None => return Poll::Ready(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                Some(Ok(frame)) => frame,
            };
            this.shared.objects.record_received(frame.data_ref().map_or(0, Bytes::len));
            match (&mut this.decoder, frame.into_data()) {
                (Some(decoder), Ok(data)) => decoder.push(data)?,
                (None, Ok(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                // Ignore HTTP trailers. S3 trailers are part of the body.
                (_, Err(_)) => {}
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.decoder {
            None => self.body.size_hint(),
            Some(_) => SizeHint::default(),
        }
    }
}

/// An S3 response body that counts sent bytes and holds the request's memory reservations until it is dropped.
struct ChargedResponseBody {
    body: s3s::Body,
    shared: Arc<NodeShared>,
    _request: Arc<RequestState>,
    _charge: Option<MemoryCharge>,
}

impl HttpBody for ChargedResponseBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.shared.objects.record_sent(frame.data_ref().map_or(0, Bytes::len));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
