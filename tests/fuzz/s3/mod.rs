//! The target for S3 requests, which pass through the router to an in-memory node.
//!
//! An input is a script of requests to a node with the empty bucket `photos`. Lines of `--` separate them:
//!
//! ```text
//!   v4 PUT /photos/cat?partNumber=1&uploadId=$UPLOAD
//!   x-amz-checksum-sha256:$SHA256
//!
//!   body
//! ```
//!
//! The first word selects the signature; see [`ScriptRequest::sign`]. Requests are signed after their mutation, so that
//! they reach the parsers behind authentication. `$UPLOAD` and `$ETAG` stand for the latest ones in a response, and
//! `$SHA256` for the checksum of the body.

use std::net::Ipv4Addr;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, ETAG, HOST, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_config::ByteSize;
use quorate_config::server::{ListenerTls, S3Config};
use quorate_frontend::fake_node::FakeBackend;
use quorate_frontend::{HEADER_BYTES_MAX, HttpPeer};
use quorate_s3::S3Shared;

use crate::{split, split_once};

mod signature;

const SEPARATOR: &[u8] = b"\n--\n";
/// The number of requests of a script, which is enough for every operation on one subresource.
const REQUESTS_MAX: usize = 12;
/// The number of headers of a request, as in the listener.
const HEADERS_MAX: usize = 100;
/// The number of replacements of a variable in a request. Without a limit, a script could grow quadratically.
const REPLACEMENTS_MAX: usize = 4;

pub(crate) fn decode(input: &Bytes) {
    drop(run_script(input));
}

/// Sends the requests of a script and returns their statuses, or `None` for one that the listener would reject.
pub(crate) fn run_script(script: &[u8]) -> Vec<Option<StatusCode>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime can be created").block_on(async {
        let listen = (Ipv4Addr::LOCALHOST, 0).into();
        let domain = Some("s3.example".to_owned());
        let transfer_memory = ByteSize::new(256 << 20);
        let tls = ListenerTls::Off;
        let config = S3Config { listen, tls, domain, trusted_proxies: Vec::new(), transfer_memory, encrypted: true };
        let shared = S3Shared::new(Arc::new(FakeBackend::new()), Some(config));
        let mut client =
            ScriptClient { router: shared.router(Box::new(|| true)), upload: Vec::new(), etag: Vec::new() };
        assert_eq!(client.send(b"v4 PUT /photos").await, Some(StatusCode::OK));
        let mut statuses = Vec::new();
        for request in split(script, SEPARATOR).take(REQUESTS_MAX) {
            statuses.push(client.send(request).await);
        }
        statuses
    })
}

/// A client with the current values of a script's variables.
struct ScriptClient {
    router: Arc<dyn quorate_frontend::Router>,
    upload: Vec<u8>,
    etag: Vec<u8>,
}

impl ScriptClient {
    async fn send(&mut self, text: &[u8]) -> Option<StatusCode> {
        let text = replace(&replace(text, "$UPLOAD", &self.upload), "$ETAG", &self.etag);
        let request = ScriptRequest::parse(&text)?.sign()?.into_http()?;
        let response = self.router.clone().route(HttpPeer::from_ip(Ipv4Addr::LOCALHOST.into()), request).await;
        let (head, body) = response.into_parts();
        // A download continues only after its previous piece has been dropped.
        let mut pieces = body.into_data_stream();
        let mut body = Vec::new();
        while let Some(piece) = pieces.next().await {
            body.extend_from_slice(&piece.expect("the node does not fail"));
        }
        assert_ne!(head.status, StatusCode::INTERNAL_SERVER_ERROR, "{}", body.escape_ascii());
        if let Some(etag) = head.headers.get(ETAG) {
            self.etag = etag.as_bytes().to_vec();
        }
        if let Some(id) = split_once(&body, b"<UploadId>").and_then(|(_, rest)| rest.get(..32)) {
            self.upload = id.to_vec();
        }
        Some(head.status)
    }
}

/// A request of a script.
struct ScriptRequest {
    scheme: String,
    method: String,
    path: String,
    query: String,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl ScriptRequest {
    fn parse(text: &[u8]) -> Option<Self> {
        let (head, body) = split_once(text, b"\n\n").unwrap_or((text, &[]));
        if head.len() > HEADER_BYTES_MAX {
            return None;
        }
        let head = replace(head, "$SHA256", STANDARD.encode(digest(&SHA256, body)).as_bytes());
        let mut lines = split(&head, b"\n");
        let mut words = str::from_utf8(lines.next()?).ok()?.split(' ');
        let scheme = words.next()?.to_owned();
        let method = words.next()?.to_owned();
        let uri = words.next()?;
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        let mut headers = HeaderMap::new();
        for (name, value) in lines.filter_map(|line| split_once(line, b":")).take(HEADERS_MAX) {
            headers.append(HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value.trim_ascii()).ok()?);
        }
        headers.entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        // hyper guarantees that this header matches the body.
        headers.remove(CONTENT_LENGTH);
        Some(Self { scheme, method, path: path.to_owned(), query: query.to_owned(), headers, body: body.to_vec() })
    }

    /// Builds the HTTP request. With a `Transfer-Encoding` header, its body arrives in pieces.
    fn into_http(mut self) -> Option<Request<Body>> {
        let body = if self.headers.contains_key(TRANSFER_ENCODING) {
            let pieces: Vec<_> = self.body.chunks(7 + self.body.len() / 64).map(Bytes::copy_from_slice).collect();
            Body::from_stream(stream::iter(pieces).map(Ok::<_, std::io::Error>))
        } else {
            self.headers.insert(CONTENT_LENGTH, self.body.len().into());
            Body::from(self.body)
        };
        let uri = if self.query.is_empty() { self.path } else { format!("{}?{}", self.path, self.query) };
        let mut request = Request::builder().method(self.method.as_str()).uri(uri).body(body).ok()?;
        *request.headers_mut() = self.headers;
        Some(request)
    }
}

fn replace(mut text: &[u8], variable: &str, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for _ in 0..REPLACEMENTS_MAX {
        let Some((before, after)) = split_once(text, variable.as_bytes()) else { break };
        out.extend_from_slice(before);
        out.extend_from_slice(value);
        text = after;
    }
    out.extend_from_slice(text);
    out
}
