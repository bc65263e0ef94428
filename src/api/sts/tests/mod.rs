//! Tests of whole requests on a fake node, and of the keys of issuers.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_frontend::fake_node::{FakeBackend, authorize_v4};
use quorate_frontend::sigv4::{SESSION_TOKEN, format_date, hex_digest};
use quorate_frontend::{HttpPeer, NodeClock as _, Router};
use quorate_protocol::access::{AccessPolicy, AccessSecret};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{ClientInterface, Failure};

use crate::StsService;

mod keys;
mod requests;
mod test_issuer;
mod web_identities;

/// 2025-07-20T08:26:40Z
const NOW_SECONDS: u64 = 1_753_000_000;
const NOW: WallTime = WallTime::from_millis(NOW_SECONDS * 1000);
const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";
const POLICY: &str = r#"{"Statement":{"Effect":"Allow","Action":"s3:GetObject","Resource":"arn:aws:s3:::lake/a b/*"}}"#;

/// The API that shares its listener with STS.
struct OtherApi;

impl Router for OtherApi {
    fn route(self: Arc<Self>, _: HttpPeer, _: Request) -> BoxFuture<'static, Response> {
        Box::pin(async { Response::new(Body::from("other API")) })
    }

    fn is_monitoring_path(&self, _: &str) -> bool {
        false
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        Response::new(failure.message.into())
    }
}

/// A permanent key, or the credentials of a session.
struct Key {
    id: String,
    secret: String,
    token: String,
}

impl Key {
    /// Returns the key of the principal `etl`.
    fn permanent() -> Self {
        Self { id: "etl-key".to_owned(), secret: "secret-of-etl".to_owned(), token: String::new() }
    }
}

/// The status and the body of a response.
#[derive(Debug)]
struct Reply {
    status: u16,
    body: String,
}

impl Reply {
    /// Returns the text of an element.
    #[track_caller]
    fn text(&self, name: &str) -> &str {
        let Some((_, rest)) = self.body.split_once(&format!("<{name}>")) else { panic!("no {name} in {self:?}") };
        rest.split_once('<').unwrap().0
    }

    #[track_caller]
    fn session(&self) -> Key {
        let [id, secret, token] =
            ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| self.text(name).to_owned());
        Key { id, secret, token }
    }

    #[track_caller]
    fn assert_error(&self, status: u16, code: &str, needle: &str) {
        assert!(self.status == status && self.text("Code") == code, "{code}, {needle}: {self:?}");
        assert!(self.text("Message").contains(needle), "{needle}: {self:?}");
    }
}

fn encode(parameters: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

fn unsigned(query: &str, body: &str) -> Request {
    let request = Request::post(format!("/?{query}")).header("host", "sts").header("content-type", FORM);
    request.body(Body::from(body.to_owned())).unwrap()
}

struct TestNode {
    backend: FakeBackend,
    router: Arc<dyn Router>,
}

impl TestNode {
    fn new(backend: FakeBackend) -> Self {
        backend.set_time(NOW);
        let Key { id, secret, .. } = Key::permanent();
        backend.change_policy(AccessPolicy::new_access_key("etl".parse().unwrap(), id, AccessSecret::new(secret), NOW));
        let service = StsService::new(Arc::new(backend.clone()), "123456789012");
        Self { backend, router: service.router(Arc::new(OtherApi), ClientInterface::S3) }
    }

    fn start() -> Self {
        Self::new(FakeBackend::new())
    }

    /// Returns a request that is signed for `service`. `query` must be in its canonical form.
    fn sign_for(&self, service: &str, key: &Key, query: &str, body: &str) -> Request {
        let date = format_date(UNIX_EPOCH + Duration::from_millis(self.backend.now().as_millis()));
        let credential = format!("{}/{}//{service}/aws4_request", key.id, &date[..8]);
        let headers = [("host", "sts"), ("x-amz-date", date.as_str()), (SESSION_TOKEN, key.token.as_str())];
        let target = format!("POST\n/\n{query}");
        let authorization = authorize_v4(&key.secret, &credential, &target, &headers, &hex_digest(body.as_bytes()));
        let mut request = unsigned(query, body);
        for (name, value) in headers.into_iter().chain([("authorization", authorization.as_str())]) {
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        request
    }

    fn sign(&self, key: &Key, query: &str, body: &str) -> Request {
        self.sign_for("sts", key, query, body)
    }

    async fn send(&self, request: Request) -> Reply {
        let peer = HttpPeer::from_ip([127, 0, 0, 1].into());
        let (head, body) = self.router.clone().route(peer, request).await.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        Reply { status: head.status.as_u16(), body: String::from_utf8(body.to_vec()).unwrap() }
    }

    async fn identify(&self, key: &Key) -> Reply {
        self.send(self.sign(key, "", "Action=GetCallerIdentity&Version=2011-06-15")).await
    }

    async fn assume_role(&self, key: &Key, parameters: &[(&str, &str)]) -> Reply {
        self.send(self.sign(key, "", &format!("Action=AssumeRole&{}", encode(parameters)))).await
    }
}
