//! The HTTP service that takes an S3 request from parsing to its response.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use parking_lot::Mutex;
use quorate_frontend::request_record::ResourceAccess;
use quorate_frontend::sigv4::set_response_date;
use quorate_frontend::{HttpPeer, NodeItemStore, RequestQueue, Router, request_record, use_standard_header_case};
use quorate_model::objects::BucketName;
use quorate_protocol::wire::{ClientInterface, Failure};

use crate::address::{AddressingStyle, HostNameGuard, S3Address};
use crate::auth::{self, S3Caller, tls};
use crate::buckets::REGION;
use crate::buckets::cors::{self, CorsRequest};
use crate::error::{S3Error, S3Result, s3_error};
use crate::error_xml::{error_response, listener_error};
use crate::keep_alive::EarlyHeaders;
use crate::operations::Operation;
use crate::query::Query;
use crate::request::{S3Request, parse_invocation};
use crate::response::{self, set_header};
use crate::state::S3Shared;
use crate::transfer::storage_quota::{self, FinishOnDrop, quota_error};
use crate::{encryption, keep_alive, transfer};

/// The path of the readiness check for load balancers. No bucket can have this name.
const HEALTH_PATH: &str = "/_health";
/// The health checks of `MinIO`. They are also objects of a bucket `minio`, so only a development node answers them.
const MINIO_HEALTH_PATHS: [&str; 4] =
    ["/minio/health/live", "/minio/health/ready", "/minio/health/cluster", "/minio/health/cluster/read"];

/// The state that all S3 requests of a node share.
struct S3Service {
    shared: Arc<S3Shared>,
    is_ready: Box<dyn Fn() -> bool + Send + Sync>,
    host_names: HostNameGuard,
    queue: RequestQueue,
}

/// The facts about a request that its response needs even if the request fails.
struct RequestContext {
    /// The `route` label in metrics.
    route: &'static str,
    cors: Option<CorsRequest>,
}

/// A request that has passed the checks that precede its operation.
enum AdmittedRequest {
    /// A health check or a CORS preflight request, which has no operation.
    Answered(Response),
    Operation {
        request: S3Request,
        /// The size of the body, if it is known.
        body_bytes: Option<u64>,
    },
}

impl S3Shared {
    /// Returns the router that serves the S3 API. `is_ready` decides the status of the health path.
    pub fn router(self: &Arc<Self>, is_ready: Box<dyn Fn() -> bool + Send + Sync>) -> Arc<dyn Router> {
        let queue = RequestQueue::new(self.backend.clone());
        Arc::new(S3Service { shared: self.clone(), is_ready, host_names: HostNameGuard::default(), queue })
    }
}

impl Router for S3Service {
    fn route(self: Arc<Self>, peer: HttpPeer, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(serve(self, peer, request))
    }

    fn is_monitoring_path(&self, path: &str) -> bool {
        path == HEALTH_PATH || (self.shared.backend.is_development() && MINIO_HEALTH_PATHS.contains(&path))
    }

    fn is_monitoring(&self, request: &Request) -> bool {
        if !self.is_monitoring_path(request.uri().path()) || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return false;
        }
        // The path names an object if the host name has a bucket, or if it is valid and the request is signed.
        let Ok(address) = self.address(request) else { return true };
        let is_presigned = request.uri().query().is_some_and(|query| query.contains("Signature="));
        address.style != AddressingStyle::VirtualHosted
            && !is_presigned
            && !request.headers().contains_key(AUTHORIZATION)
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        self.shared.backend.counters().record_unrouted(ClientInterface::S3, failure.code);
        listener_error(&failure)
    }
}

async fn serve(service: Arc<S3Service>, peer: HttpPeer, request: Request) -> Response {
    let is_head = request.method() == Method::HEAD;
    let started = Instant::now();
    let uri = request.uri().clone();
    let id = match service.is_monitoring(&request) {
        true => request_record::next_id(),
        false => {
            request_record::start(&service.shared.backend, ClientInterface::S3, peer.identity(), request.headers())
        }
    };
    let mut context = RequestContext { route: "s3 (other)", cors: None };
    let admitted = service.admit(&peer, request, &mut context).await;
    let operation = match &admitted {
        Ok(AdmittedRequest::Operation { request, .. }) => Some(request.operation),
        _ => None,
    };
    let early_headers = match &admitted {
        Ok(AdmittedRequest::Operation { request, .. }) if request.operation.may_respond_early() => {
            Some(request.early_headers.clone())
        }
        _ => None,
    };
    let is_metered_write = match &admitted {
        Ok(AdmittedRequest::Operation { request, .. }) => storage_quota::write_meter(request).is_some(),
        _ => false,
    };
    let route = context.route;
    let finish = {
        let service = service.clone();
        async move {
            let result = async { service.run(&peer, admitted?).await }.await;
            let response = result
                .inspect_err(S3Error::record)
                .unwrap_or_else(|error| error_response(&error, uri.path(), &id.to_string()));
            let interface = (route != HEALTH_PATH).then_some(ClientInterface::S3);
            service.shared.backend.counters().record_route(route, interface, response.status(), started.elapsed());
            response
        }
    };
    let finish = if is_metered_write { Either::Left(FinishOnDrop::new(finish)) } else { Either::Right(finish) };
    let mut response = match early_headers {
        Some(early_headers) => keep_alive::respond(Box::pin(finish), early_headers, service.shared.keep_alive).await,
        None => finish.await,
    };
    if let Some(cors) = context.cors {
        cors.add_headers(&service.shared, response.headers_mut()).await;
    }
    if service.shared.is_encrypted()
        && response.status() < StatusCode::BAD_REQUEST
        && operation.is_some_and(|operation| operation.evaluates_header(encryption::HEADER))
    {
        set_header(response.headers_mut(), encryption::HEADER, encryption::ALGORITHM);
    }
    // SDKs find the region of a bucket with an unsigned `HeadBucket`, and take it from the denial.
    if route == "s3 HeadBucket" && response.status() != StatusCode::NOT_FOUND {
        set_header(response.headers_mut(), "x-amz-bucket-region", REGION);
    }
    set_response_date(response.headers_mut(), service.shared.backend.now());
    cors::add_vary(response.headers_mut());
    response.headers_mut().insert("x-amz-request-id", request_record::id_header(id));
    // In a response to HEAD, hyper omits the body, and would also omit a length of 0.
    if is_head && let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    // The AWS SDK for Java 1.x recognizes some headers only in the spelling of Amazon S3.
    use_standard_header_case(&mut response);
    response
}

fn record_bucket(bucket: &BucketName, access: ResourceAccess) {
    request_record::update(|record| record.add_resource(bucket.as_str().as_bytes(), access));
}

impl S3Service {
    fn address(&self, request: &Request) -> S3Result<S3Address> {
        let domain = self.shared.config.as_ref().and_then(|config| config.domain.as_deref());
        S3Address::parse(domain, request.headers(), request.uri().path())
    }

    /// Parses, authenticates and authorizes a request.
    async fn admit(
        &self,
        peer: &HttpPeer,
        mut request: Request,
        context: &mut RequestContext,
    ) -> S3Result<AdmittedRequest> {
        let method = request.method().clone();
        auth::join_repeated_headers(request.headers_mut());
        if self.is_monitoring(&request) {
            context.route = HEALTH_PATH;
            return self.health().map(AdmittedRequest::Answered);
        }
        let mut address = self.address(&request)?;
        if let Some(bucket) = &address.bucket {
            // With an unknown host name, the first segment of the path may be part of a key.
            if !matches!(address.style, AddressingStyle::AssumedPath(_)) {
                record_bucket(bucket, ResourceAccess::Unauthorized);
            }
            if method == Method::OPTIONS {
                context.route = "s3 (preflight)";
                return cors::preflight(&self.shared, bucket, request.headers()).await.map(AdmittedRequest::Answered);
            }
            context.cors = CorsRequest::new(bucket, &method, request.headers());
        }
        let mut query = Query::parse(request.uri().query().unwrap_or_default())?;
        auth::copy_query_headers(&query, request.headers_mut())?;
        let operation = Operation::find(&method, &address, &query, request.headers());
        if let Ok(operation) = operation {
            context.route = operation.route;
            request_record::update(|record| {
                record.operation = operation.name;
                record.is_write = !method.is_safe();
            });
        }

        let body_bytes = request.body().size_hint().exact();
        let mut signed = match operation {
            Ok(Operation { name: "PostObject", .. }) => {
                Box::pin(auth::verify_form(&self.shared, request, &mut address, &mut query)).await?
            }
            _ => auth::verify_request(&self.shared, request, &address, &mut query)?,
        };
        // Anonymous requests must not cause status 501, which counts as a server error.
        let operation = operation.map_err(|error| if signed.signer.is_some() { error } else { auth::unsigned() })?;
        let caller = S3Caller::authorize_request(
            &self.shared,
            peer,
            signed.signer,
            &signed.headers,
            operation,
            &address,
            &query,
        )
        .await?;
        if let (AddressingStyle::Path | AddressingStyle::VirtualHosted, Some(bucket)) =
            (&address.style, &address.bucket)
        {
            record_bucket(bucket, ResourceAccess::Authorized);
        }
        caller.admit()?;
        if !tls::is_secure(&self.shared, peer, &signed.headers) {
            tls::check_plain_request(&caller, operation, &address).await?;
        }
        caller.filter_options(operation, &mut query, &mut signed.headers)?;

        let body = Mutex::new(Some(transfer::request_body(&self.shared, &caller, signed.body)));
        let shared = self.shared.clone();
        let headers = signed.headers;
        let trailers = signed.trailers;
        let invocation = parse_invocation(&caller, operation.name, &headers, signed.signed_at);
        let request = S3Request {
            shared,
            caller,
            operation,
            presigned: signed.presigned,
            invocation,
            address,
            query,
            headers,
            trailers,
            body,
            early_headers: EarlyHeaders::default(),
        };
        Ok(AdmittedRequest::Operation { request, body_bytes })
    }

    async fn run(&self, peer: &HttpPeer, admitted: AdmittedRequest) -> S3Result<Response> {
        let (request, body_bytes) = match admitted {
            AdmittedRequest::Answered(response) => return Ok(response),
            AdmittedRequest::Operation { request, body_bytes } => (request, body_bytes),
        };
        let request = &request;
        let operation = request.operation;
        self.host_names.check(request).await?;
        if let (AddressingStyle::AssumedPath(_), Some(bucket)) = (&request.address.style, &request.address.bucket) {
            record_bucket(bucket, ResourceAccess::Authorized);
        }
        let _bucket_space = storage_quota::admit_write(request, body_bytes).await?;
        let _upload = transfer::start_presigned_upload(request, body_bytes)?;
        let charge = transfer::reserve_request(request, operation, body_bytes).await?;
        // A request that waits for memory takes no slot, so that those without a body can still run.
        let client = request.caller.identity();
        let running = pin!(request.caller.run(request));
        let response = self.queue.run(&client, Some(peer), NodeItemStore::DEFAULT_TIMEOUT / 2, running).await;
        let response = response.map_err(quota_error)??;
        transfer::charge_response(request, &operation.method, charge, response).await
    }

    fn health(&self) -> S3Result<Response> {
        match (self.is_ready)() {
            true => Ok(response::empty(StatusCode::OK)),
            false => Err(s3_error!(ServiceUnavailable, "the node is not ready; `quorate status` shows why")),
        }
    }
}
