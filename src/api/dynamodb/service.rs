//! The HTTP service that takes a request from its headers to its response.

use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use futures_util::future::BoxFuture;
use quorate_dynamodb::{DecodedRequest, Error, ErrorKind, Operation, REQUEST_TIMEOUT, Session};
use quorate_frontend::access::S3Actions;
use quorate_frontend::sigv4::{SignedContent, SignedRequest, Verifier, hex_digest, set_response_date, single_header};
use quorate_frontend::{
    BodyBudget, BufferKind, CONNECTIONS_MAX, ClientIdentity, HttpMemoryBudget, HttpPeer, HttpTimeouts, NodeItemStore,
    RequestQueue, Router, body, request_record,
};
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::wire::{ClientInterface, Failure, FailureCode, RequestId, RequestOutcome};

use crate::cors;
use crate::error::{Rejection, RequestError};
use crate::memory::{RequestMemory, RequestMemoryGuard};
use crate::requester::SignedRequester;
use crate::signature::{parse_invocation, parse_signature};
use crate::state::DynamoDbShared;

/// Maximum size of a request body in bytes, as at AWS.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The size up to which a body never waits for memory. The connection limit bounds the total of such bodies.
const SMALL_BODY_BYTES: usize = 64 << 10;
/// The size up to which a body is decoded on the worker thread. That takes some tens of milliseconds at worst.
const INLINE_BODY_BYTES: usize = 512 << 10;
/// The further time after which an operation is abandoned. Normally it ends by itself, and knows whether it wrote.
const TIMEOUT_SLACK: Duration = Duration::from_secs(2);
/// The longest wait for a request slot. Applications give DynamoDB timeouts of a few seconds, and their SDKs retry a
/// `ThrottlingException` with backoff, whereas a timeout leaves the outcome unknown and costs a new connection.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(1);
const JSON: &str = "application/x-amz-json-1.0";
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");
const CRC32: HeaderName = HeaderName::from_static("x-amz-crc32");
/// The `operation` label of a request that names none.
const NO_OPERATION: &str = "(other)";

/// The state that all requests to the listener share.
struct DynamoDbService {
    shared: Arc<DynamoDbShared>,
    node_store: NodeItemStore,
    is_ready: Box<dyn Fn() -> bool + Send + Sync>,
    /// The memory for bodies whose signature is not verified yet.
    large_bodies: BodyBudget,
    /// The same for small bodies. It is so large that no client can use up its share, even if that is the share of a
    /// proxy with other clients behind it.
    small_bodies: BodyBudget,
    verifier: Verifier,
    queue: RequestQueue,
}

/// The body of a response, with the error that it describes, if any.
struct Reply {
    error: Option<RequestError>,
    body: Bytes,
}

impl From<RequestError> for Reply {
    fn from(error: RequestError) -> Self {
        Self { body: error.to_json().into(), error: Some(error) }
    }
}

/// A request in progress, which is counted on drop. The listener drops a request whose client has disconnected.
struct CountedRequest<'a> {
    shared: &'a DynamoDbShared,
    started: Instant,
    operation: &'static str,
    outcome: &'static str,
    status: StatusCode,
}

impl Drop for CountedRequest<'_> {
    fn drop(&mut self) {
        let mut stats = self.shared.lock_stats();
        stats.server_errors += u64::from(self.status.is_server_error());
        let operation = stats.operations.entry(self.operation).or_default();
        *operation.outcomes.entry(self.outcome).or_default() += 1;
        operation.times.record_time(self.started.elapsed());
    }
}

impl DynamoDbShared {
    /// Returns the router that serves the DynamoDB API. `is_ready` decides the status of `GET /`.
    pub fn router(self: &Arc<Self>, is_ready: Box<dyn Fn() -> bool + Send + Sync>) -> Arc<dyn Router> {
        let budget = |memory| BodyBudget::new(memory, HttpTimeouts::default().body);
        Arc::new(DynamoDbService {
            shared: self.clone(),
            node_store: NodeItemStore::for_node(self.shards.clone()),
            is_ready,
            large_bodies: budget(self.backend.memory_budget(BufferKind::DynamoDbBodies)),
            // One client may use half of a budget.
            small_bodies: budget(HttpMemoryBudget::new(2 * CONNECTIONS_MAX * SMALL_BODY_BYTES, Arc::default())),
            verifier: Verifier::new(self.backend.clone()),
            queue: RequestQueue::new(self.backend.clone()),
        })
    }
}

impl Router for DynamoDbService {
    fn route(self: Arc<Self>, peer: HttpPeer, request: Request) -> BoxFuture<'static, Response> {
        let cors = cors::response_headers(&self.shared.cors_origins, request.method(), request.headers());
        Box::pin(async move {
            let mut response = match (request.method() == Method::OPTIONS, &cors) {
                (true, Some(_)) => respond(request_record::next_id(), StatusCode::OK, "text/plain", Bytes::new()),
                (true, None) => {
                    let text = "the origin is not allowed; add it to dynamodb.cors_origins on the nodes\n";
                    respond(request_record::next_id(), StatusCode::FORBIDDEN, "text/plain", text.into())
                }
                _ if self.is_monitoring(&request) => self.health(),
                _ => self.serve(&peer, request).await,
            };
            if let Some(cors) = cors {
                response.headers_mut().extend(cors);
            }
            response.map(Body::from)
        })
    }

    fn is_monitoring_path(&self, path: &str) -> bool {
        path == "/"
    }

    fn is_monitoring(&self, request: &Request) -> bool {
        matches!(*request.method(), Method::GET | Method::HEAD) && request.uri().path() == "/"
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        self.shared.backend.counters().record_unrouted(ClientInterface::DynamoDb, failure.code);
        let error = RequestError::from(failure);
        respond(request_record::next_id(), error.status(), JSON, error.to_json().into())
    }
}

impl DynamoDbService {
    fn health(&self) -> Response<Bytes> {
        let (status, text) = match (self.is_ready)() {
            true => (StatusCode::OK, "healthy\n"),
            false => (StatusCode::SERVICE_UNAVAILABLE, "not ready; `quorate status` shows why\n"),
        };
        respond(request_record::next_id(), status, "text/plain", text.into())
    }

    async fn serve(&self, peer: &HttpPeer, request: Request) -> Response<Bytes> {
        let id =
            request_record::start(&self.shared.backend, ClientInterface::DynamoDb, peer.identity(), request.headers());
        let mut record = CountedRequest {
            shared: &self.shared,
            started: Instant::now(),
            operation: NO_OPERATION,
            outcome: "disconnected",
            status: StatusCode::OK,
        };
        let (request, body) = request.into_parts();
        let reply = self.handle(peer, &request, body, &mut record.operation).await.unwrap_or_else(Reply::from);
        let elapsed = record.started.elapsed();
        let mut outcome = RequestOutcome::Served(elapsed);
        record.outcome = "ok";
        if let Some(error) = &reply.error {
            request_record::update(|record| record.set_error(error.outcome(), error.name(), error.message()));
            outcome = error.outcome().counted(elapsed);
            record.outcome = error.name();
            record.status = error.status();
        }
        self.shared.backend.counters().record_request(ClientInterface::DynamoDb, outcome);
        let mut response = respond(id, record.status, JSON, reply.body);
        set_response_date(response.headers_mut(), self.shared.backend.now());
        response
    }

    /// Authenticates and runs a request. Sets `label` to the name of its operation as soon as that is known.
    async fn handle(
        &self,
        peer: &HttpPeer,
        request: &Parts,
        body: Body,
        label: &mut &'static str,
    ) -> Result<Reply, RequestError> {
        let backend = &self.shared.backend;
        backend.view().ok_or_else(Failure::uninitialized)?;
        validate_http(request)?;
        let operation = Operation::from_target(single_header(&request.headers, "x-amz-target")?.unwrap_or_default())?;
        *label = operation.name();
        request_record::update(|record| {
            record.operation = operation.name();
            record.is_write = operation.level() != AccessLevel::Read;
        });

        let signature = parse_signature(&request.headers, &self.verifier)?;
        let is_small = body.size_hint().exact().is_some_and(|bytes| bytes <= SMALL_BODY_BYTES as u64);
        let budget = if is_small { &self.small_bodies } else { &self.large_bodies };
        let buffered = body::read(body, BODY_BYTES_MAX, budget, peer.identity()).await.map_err(body_error)?;
        // `x-amz-content-sha256` is an ordinary header here, so `UNSIGNED-PAYLOAD` cannot exempt a body.
        let payload = hex_digest(&buffered.value);
        let content = SignedContent::Request(SignedRequest { head: request, query: &[], payload: &payload });
        let (signer, _) = self.verifier.verify(&signature, &request.headers, &content)?;
        let invocation = parse_invocation(&request.headers, &signature, signer.credential_id(), operation, &payload);

        signer.identify(peer);
        // This also covers the operations that name no table.
        signer.check_session(&**backend, Resource::ALL_DYNAMODB, S3Actions::NONE)?;
        let principal = signer.principal();
        peer.admit_connection(principal)?;
        backend.admit_request(principal)?;
        let client = ClientIdentity::Principal(principal.clone());
        let memory = RequestMemory::reserve(&self.shared.memory, &client, &buffered.value)?;
        // The body is now charged to the principal, so release the charge of the client's address.
        let body = buffered.value.clone();
        drop(buffered);
        let requester = SignedRequester {
            backend,
            signer: &signer,
            source: peer.identity(),
            operation,
            endpoint: single_header(&request.headers, "host")?.unwrap_or_default(),
            response_quota: memory.response_quota(),
            invocation,
            action: OnceLock::new(),
            is_denied: AtomicBool::new(false),
        };
        let reply = pin!(self.run(&client, requester, body, memory));
        Ok(self.queue.run(&client, None, SLOT_WAIT_MAX, reply).await?)
    }

    /// Decodes the body of a request, and runs its operation.
    async fn run(
        &self,
        client: &ClientIdentity,
        requester: SignedRequester<'_>,
        body: Bytes,
        memory: RequestMemoryGuard,
    ) -> Reply {
        let operation = requester.operation;
        let (decoded, memory) = decode(operation, body, memory).await;
        let store = NodeItemStore::new(self.shared.shards.clone(), client.clone(), REQUEST_TIMEOUT);
        let store = store.with_shared_timeout().with_accounting(memory.accounting());
        let session =
            Session { database: &self.shared.database, store, node_store: &self.node_store, requester: &requester };
        let call = decoded.map(|decoded| session.start(decoded));
        let result = tokio::time::timeout(REQUEST_TIMEOUT + TIMEOUT_SLACK, async { call?.await }).await;
        let result = result.unwrap_or_else(|_| Err(abandoned(operation)));
        requester.finish(result.as_ref().err());
        match result {
            Ok(json) => Reply { error: None, body: memory.into_response(json) },
            // The error of a failed condition can hold a whole item.
            Err(error) => Reply { body: memory.into_response(error.to_json()), error: Some(error.into()) },
        }
    }
}

/// Decodes a body, on another thread if it is large. That thread holds the charge, in case the client disconnects.
async fn decode(
    operation: Operation,
    body: Bytes,
    memory: RequestMemoryGuard,
) -> (Result<DecodedRequest, Error>, RequestMemoryGuard) {
    let is_inline = body.len() <= INLINE_BODY_BYTES;
    let decode = move || (operation.decode(&body), memory);
    if is_inline { decode() } else { tokio::task::spawn_blocking(decode).await.expect("decoding does not panic") }
}

/// Refuses everything but JSON that is posted to `/`, and the features of AWS's protocol that are not supported.
fn validate_http(request: &Parts) -> Result<(), RequestError> {
    let headers = &request.headers;
    if let Some(query) = request.uri.query().filter(|query| !query.is_empty()) {
        return Err(match query.contains("X-Amz-") {
            true => Rejection::IncompleteSignature
                .with("query string authentication is not supported by Quorate; sign with the Authorization header"),
            false => Error::validation("a query string is not supported by Quorate").into(),
        });
    }
    if request.method != Method::POST || request.uri.path() != "/" {
        return Err(Rejection::NotFound.with("the DynamoDB API accepts only POST /; remove any path from the endpoint"));
    }
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    if !media_type.is_some_and(|media_type| {
        [JSON, "application/json"].iter().any(|json| media_type.trim().eq_ignore_ascii_case(json))
    }) {
        return Err(Rejection::NotFound.with(format!("Content-Type must be {JSON}")));
    }
    if headers.get_all(CONTENT_ENCODING).iter().any(|encoding| encoding != "identity") {
        let message = "Content-Encoding is not supported by Quorate; turn off the compression of requests";
        return Err(Error::validation(message).into());
    }
    Ok(())
}

fn body_error(failure: Failure) -> RequestError {
    match failure.code {
        FailureCode::TooLarge => {
            Rejection::TooLarge.with(format!("the request body exceeds the limit of {BODY_BYTES_MAX} bytes"))
        }
        FailureCode::TimedOut => Rejection::Timeout.with(failure.message),
        FailureCode::BadInput => Rejection::Aborted.with(failure.message),
        _ => failure.into(),
    }
}

/// Returns the error of an operation that did not end in time. Only a read is known to have changed nothing.
fn abandoned(operation: Operation) -> Error {
    let message = format!("the request did not finish within {} s", REQUEST_TIMEOUT.as_secs());
    match operation.level() {
        AccessLevel::Read => Error::new(ErrorKind::ServiceUnavailable, message),
        _ => Error::new(ErrorKind::InternalServerError, format!("{message}; it may still take effect")),
    }
}

/// Builds a response. It is never compressed, because SDKs disagree on which bytes the checksum then covers.
fn respond(id: RequestId, status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Bytes> {
    let checksum = crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, &body);
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    // hyper reuses the map for the headers of the connection's next request.
    headers.reserve(24);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(REQUEST_ID, request_record::id_header(id));
    headers.insert(CRC32, checksum.into());
    response
}
