//! The router that takes STS requests from the listener of another API, and serves them.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_frontend::access::Signer;
use quorate_frontend::sigv4::{
    AwsService, Signature, SignedContent, SignedRequest, Verifier, hex_digest, set_response_date,
};
use quorate_frontend::{
    Backend, BodyBudget, CONNECTIONS_MAX, HttpMemoryBudget, HttpPeer, HttpTimeouts, Router, body, request_record,
};
use quorate_protocol::wire::{ClientInterface, Failure, FailureCode};

use crate::error::{ErrorCode, StsError};
use crate::key_cache::KeyCache;
use crate::operations::{self, Operation};
use crate::parameters::{self, Parameters};
use crate::xml::Elements;

/// The maximum size of a body: the longest web identity token, and the longest policy with every byte escaped.
const BODY_BYTES_MAX: usize = 32 << 10;
const FORM: &[u8] = b"application/x-www-form-urlencoded";

/// The state that the STS requests to all listeners of a node share.
pub struct StsService {
    pub(crate) backend: Arc<dyn Backend>,
    /// The account in ARNs.
    pub(crate) account: String,
    pub(crate) keys: KeyCache,
    verifier: Verifier,
    /// The memory for bodies. The connection limit bounds it first, so that the pods behind a proxy cannot exhaust the
    /// share of its address.
    bodies: BodyBudget,
}

/// The router of a listener that serves STS in addition to its own API.
struct StsRouter {
    service: Arc<StsService>,
    api: Arc<dyn Router>,
    interface: ClientInterface,
}

impl Router for StsRouter {
    fn route(self: Arc<Self>, peer: HttpPeer, request: Request) -> BoxFuture<'static, Response> {
        match is_sts_request(&request) {
            true => Box::pin(async move { self.service.serve(self.interface, &peer, request).await }),
            false => self.api.clone().route(peer, request),
        }
    }

    fn is_monitoring_path(&self, path: &str) -> bool {
        self.api.is_monitoring_path(path)
    }

    fn is_monitoring(&self, request: &Request) -> bool {
        self.api.is_monitoring(request)
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        self.api.encode_error(failure)
    }
}

/// Returns whether a request is in the query protocol. The other requests that are posted to `/` have a target in
/// DynamoDB, and in S3 a multipart form or the parameter `delete`.
fn is_sts_request(request: &Request) -> bool {
    let headers = request.headers();
    if request.method() != Method::POST || request.uri().path() != "/" || headers.contains_key("x-amz-target") {
        return false;
    }
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().get(..FORM.len()));
    let is_form = media_type.is_some_and(|media_type| media_type.eq_ignore_ascii_case(FORM));
    let names = || request.uri().query().unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
    names().any(|name| name == "Action") || is_form && names().all(|name| name != "delete")
}

impl StsService {
    /// Creates the service. `account` is the one in the ARNs of the DynamoDB API.
    pub fn new(backend: Arc<dyn Backend>, account: &str) -> Arc<Self> {
        // There are two listeners, and one client may use half of a budget.
        let memory = HttpMemoryBudget::new(4 * CONNECTIONS_MAX * BODY_BYTES_MAX, Arc::default());
        Arc::new(Self {
            verifier: Verifier::new(backend.clone()),
            backend,
            account: account.to_owned(),
            keys: KeyCache::default(),
            bodies: BodyBudget::new(memory, HttpTimeouts::default().body),
        })
    }

    /// Returns a router that serves the STS requests to a listener, and passes all others to the router of its `api`.
    pub fn router(self: &Arc<Self>, api: Arc<dyn Router>, interface: ClientInterface) -> Arc<dyn Router> {
        Arc::new(StsRouter { service: self.clone(), api, interface })
    }

    async fn serve(&self, interface: ClientInterface, peer: &HttpPeer, request: Request) -> Response {
        let started = Instant::now();
        let id = request_record::start(&self.backend, interface, peer.identity(), request.headers());
        let (head, body) = request.into_parts();
        let mut route = "sts (other)";
        let mut response = match self.handle(peer, &head, body, &mut route).await {
            Ok((operation, result)) => {
                let name = operation.name();
                let metadata = Elements::default().text("RequestId", &id.to_string());
                let elements =
                    Elements::default().group(&format!("{name}Result"), &result).group("ResponseMetadata", &metadata);
                Response::new(Body::from(elements.into_document(&format!("{name}Response"))))
            }
            Err(error) => {
                let StsError { code, message } = &error;
                request_record::update(|record| record.set_error(code.outcome(), code.name(), message));
                let mut response = Response::new(Body::from(error.to_xml(id)));
                *response.status_mut() = code.status();
                response
            }
        };
        self.backend.counters().record_route(route, Some(interface), response.status(), started.elapsed());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/xml"));
        headers.insert("x-amzn-requestid", request_record::id_header(id));
        set_response_date(headers, self.backend.now());
        response
    }

    /// Runs a request. Sets `route` to the label of its operation as soon as that is known.
    async fn handle(
        &self,
        peer: &HttpPeer,
        head: &Parts,
        body: Body,
        route: &mut &'static str,
    ) -> Result<(Operation, Elements), StsError> {
        self.backend.view().ok_or_else(Failure::uninitialized)?;
        let body = body::read(body, BODY_BYTES_MAX, &self.bodies, peer.identity()).await.map_err(body_error)?;
        let query = parameters::decode(head.uri.query().unwrap_or_default().as_bytes())?;
        let mut parameters = Parameters::new(query.iter().cloned().chain(parameters::decode(&body.value)?))?;
        let operation = Operation::take(&mut parameters)?;
        *route = operation.route();
        request_record::update(|record| record.operation = operation.name());
        let signer = || self.authenticate(peer, head, &query, &body.value);
        let result = match operation {
            Operation::GetCallerIdentity => operations::get_caller_identity(self, &signer()?, parameters),
            Operation::AssumeRole => operations::assume_role(self, &signer()?, parameters),
            // The token is the only credential. Some SDKs sign the request anyway, with whatever key they have.
            Operation::AssumeRoleWithWebIdentity => operations::assume_web_identity(self, peer, parameters).await,
        };
        Ok((operation, result?))
    }

    /// Verifies the signature in the header. It always covers the body, so that the policy cannot be removed from it.
    fn authenticate(
        &self,
        peer: &HttpPeer,
        head: &Parts,
        query: &[(String, String)],
        body: &[u8],
    ) -> Result<Signer, StsError> {
        let signature = Signature::from_headers(AwsService::Sts, &head.headers)?;
        if !signature.signed_headers().contains(&"host") {
            return Err(
                ErrorCode::IncompleteSignature.with("'host' must be a 'SignedHeader' in the AWS Authorization.")
            );
        }
        let payload = hex_digest(body);
        let content = SignedContent::Request(SignedRequest { head, query, payload: &payload });
        let (signer, _) = self.verifier.verify(&signature, &head.headers, &content)?;
        signer.identify(peer);
        self.backend.admit_request(signer.principal())?;
        Ok(signer)
    }
}

fn body_error(failure: Failure) -> StsError {
    match failure.code {
        FailureCode::TooLarge => ErrorCode::Validation
            .with(format!("the request exceeds the limit of {BODY_BYTES_MAX} bytes; use a shorter token or policy")),
        _ => failure.into(),
    }
}
