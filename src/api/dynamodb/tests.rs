//! Tests of whole requests on a fake node, and of signatures.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_config::server::{DynamoDbConfig, ListenerTls};
use quorate_frontend::audit::AuditOutcome;
use quorate_frontend::fake_node::{FakeBackend, SECRET, ScriptedReply, TOKEN, authorize_v4};
use quorate_frontend::sigv4::{format_date, hex_digest};
use quorate_frontend::{HttpPeer, Router};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::FailureCode;
use serde_json::{Value as Json, json};

use crate::DynamoDbShared;

/// A request before it is signed.
struct Unsigned {
    operation: &'static str,
    body: String,
    key_id: &'static str,
    secret: &'static str,
    time: SystemTime,
    region: String,
    service: &'static str,
    signed_headers: &'static str,
}

impl Unsigned {
    fn new(operation: &'static str, body: &Json) -> Self {
        Self {
            operation,
            body: body.to_string(),
            key_id: TOKEN,
            secret: SECRET,
            time: SystemTime::now(),
            region: "anywhere".to_owned(),
            service: "dynamodb",
            signed_headers: "host;x-amz-date;x-amz-target",
        }
    }

    fn sign(self) -> Request {
        let date = format_date(self.time);
        let credential = format!("{}/{}/{}/{}/aws4_request", self.key_id, &date[..8], self.region, self.service);
        let request = Request::post("/")
            .header("host", "db")
            .header("content-type", "application/x-amz-json-1.0")
            .header("x-amz-date", &date)
            .header("x-amz-target", format!("DynamoDB_20120810.{}", self.operation));
        let value = |name| request.headers_ref().unwrap().get(name).map_or("", |value| value.to_str().unwrap());
        let headers: Vec<_> = self.signed_headers.split(';').map(|name| (name, value(name))).collect();
        let authorization =
            authorize_v4(self.secret, &credential, "POST\n/\n", &headers, &hex_digest(self.body.as_bytes()));
        request.header("authorization", authorization).body(self.body.into()).unwrap()
    }
}

fn list_tables() -> Unsigned {
    Unsigned::new("ListTables", &json!({}))
}

fn create_table() -> Request {
    let body = json!({
        "TableName": "things",
        "KeySchema": [{ "AttributeName": "id", "KeyType": "HASH" }],
        "AttributeDefinitions": [{ "AttributeName": "id", "AttributeType": "S" }],
        "BillingMode": "PAY_PER_REQUEST",
    });
    Unsigned::new("CreateTable", &body).sign()
}

fn get_item() -> Request {
    Unsigned::new("GetItem", &json!({ "TableName": "things", "Key": { "id": { "S": "a" } } })).sign()
}

fn with_header(mut request: Request, name: &'static str, value: &'static str) -> Request {
    request.headers_mut().insert(name, HeaderValue::from_static(value));
    request
}

struct TestNode {
    backend: FakeBackend,
    shared: Arc<DynamoDbShared>,
    router: Arc<dyn Router>,
}

impl TestNode {
    fn new(backend: FakeBackend) -> Self {
        let shared = DynamoDbShared::new(Arc::new(backend.clone()), None);
        Self { backend, router: shared.router(Box::new(|| false)), shared }
    }

    fn start() -> Self {
        Self::new(FakeBackend::new())
    }

    /// Returns the status and the body as one string, and whether the request counted as authenticated.
    async fn send_as_peer(&self, request: Request) -> (String, bool) {
        let peer = HttpPeer::from_ip([10, 0, 0, 1].into());
        let (response, body) = self.router.clone().route(peer.clone(), request).await.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        assert!(response.headers.contains_key("x-amzn-requestid"));
        assert_eq!(response.headers["x-amz-crc32"], crc32(&body).to_string());
        (format!("{} {}", response.status.as_u16(), str::from_utf8(&body).unwrap()), peer.is_authenticated())
    }

    async fn expect(&self, request: Request, status: u16, needle: &str) {
        let (response, _) = self.send_as_peer(request).await;
        assert!(response.starts_with(&status.to_string()) && response.contains(needle), "{needle}: {response}");
    }
}

/// Computes the CRC-32 of zlib bit by bit.
fn crc32(bytes: &[u8]) -> u32 {
    let add =
        |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0xedb8_8320 * (crc & 1)));
    !bytes.iter().fold(u32::MAX, add)
}

#[tokio::test]
async fn invalid_headers_are_rejected_before_the_body_is_read() {
    let node = TestNode::start();
    let changed = |change: &dyn Fn(&mut Request)| {
        let mut request = list_tables().sign();
        change(&mut request);
        request
    };
    let without = |name: &str| changed(&|request| drop(request.headers_mut().remove(name)));
    let twice = |name: &'static str| changed(&|request| assert!(request.headers_mut().append(name, 1.into())));
    let uri = |uri: &str| changed(&|request| *request.uri_mut() = uri.parse().unwrap());
    let header = |name, value| with_header(list_tables().sign(), name, value);
    let signing = |signed_headers| Unsigned { signed_headers, ..list_tables() }.sign();
    let cases = [
        (without("authorization"), 400, "#MissingAuthenticationTokenException"),
        (without("x-amz-date"), 400, "'X-Amz-Date' header"),
        (without("x-amz-target"), 400, "#UnknownOperationException"),
        (twice("host"), 400, "host must occur once"),
        (twice("x-amz-target"), 400, "target must occur once"),
        (uri("/?X-Amz-Signature=1"), 400, "query string authentication"),
        (uri("/?a"), 400, "a query string is not supported"),
        (uri("/prefix/"), 404, "only POST /"),
        (changed(&|request| *request.method_mut() = Method::PUT), 404, "only POST /"),
        (header("content-type", "application/cbor"), 404, "Content-Type must be"),
        (header("content-encoding", "gzip"), 400, "Content-Encoding is not supported"),
        (header("x-amz-security-token", "token"), 400, "session token"),
        (header("x-amz-date", "20151330T123600Z"), 400, "ISO-8601"),
        (header("x-amz-date", "20150830T123600Z"), 400, "Date in Credential scope"),
        (header("authorization", "Bearer token"), 400, "#IncompleteSignatureException"),
        (header("authorization", "AWS4-HMAC-SHA256 Credential=a/b"), 400, "requires 'SignedHeaders'"),
        (header("authorization", "AWS4-HMAC-SHA256 Signature=a,Signature=b"), 400, "repeated parameter"),
        (signing("x-amz-date;x-amz-target"), 400, "'host' must be"),
        (signing("host;x-amz-date"), 400, "'x-amz-target' must be"),
        (signing("host;host;x-amz-target"), 400, "no header twice"),
        (signing("Host;host;x-amz-target"), 400, "no header twice"),
        (signing("absent;host;x-amz-target"), 400, "that the request lacks"),
        (Unsigned { service: "s3", ..list_tables() }.sign(), 400, "correct service"),
        (Unsigned { region: "a/b".to_owned(), ..list_tables() }.sign(), 400, "Credential must be"),
        (Unsigned { region: "a".repeat(256), ..list_tables() }.sign(), 400, "Credential must be"),
        (Unsigned { key_id: "unknown", ..list_tables() }.sign(), 400, "#UnrecognizedClientException"),
    ];
    for (request, status, needle) in cases {
        // Reading this body would be another error.
        let broken = futures_util::stream::iter([Err::<String, _>(std::io::Error::other("broken"))]);
        node.expect(request.map(|_| Body::from_stream(broken)), status, needle).await;
    }
}

#[tokio::test]
async fn signature_is_valid_for_fifteen_minutes_in_both_directions() {
    const NOW: u64 = 1_753_000_000;
    let node = TestNode::start();
    node.backend.set_time(WallTime::from_millis(NOW * 1_000));
    for (seconds, status, needle) in [
        (NOW - 901, 400, "Signature expired: 20250720T081139Z is now earlier than 20250720T081140Z"),
        (NOW - 900, 200, "TableNames"),
        (NOW + 900, 200, "TableNames"),
        (NOW + 901, 400, "Signature not yet current"),
    ] {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        node.expect(Unsigned { time, ..list_tables() }.sign(), status, needle).await;
    }
    let refusal = node.router.route(HttpPeer::from_ip([10, 0, 0, 1].into()), list_tables().sign()).await;
    assert_eq!(refusal.headers()["date"], "Sun, 20 Jul 2025 08:26:40 GMT");
}

#[tokio::test]
async fn operation_without_output_has_an_empty_body() {
    let node = TestNode::start();
    let created: Json = serde_json::from_str(&node.send_as_peer(create_table()).await.0["200 ".len()..]).unwrap();
    let arn = &created["TableDescription"]["TableArn"];
    for (operation, body) in [
        ("TagResource", json!({ "ResourceArn": arn, "Tags": [{ "Key": "a", "Value": "b" }] })),
        ("UntagResource", json!({ "ResourceArn": arn, "TagKeys": ["a"] })),
    ] {
        assert_eq!(node.send_as_peer(Unsigned::new(operation, &body).sign()).await.0, "200 ");
    }
}

#[tokio::test]
async fn forged_request_does_not_count_toward_the_principal() {
    let node = TestNode::start();
    let other_body = || list_tables().sign().map(|_| Body::from(r#"{"Limit":1}"#));
    for request in [
        Unsigned { secret: "guessed", ..list_tables() }.sign(),
        other_body(),
        with_header(other_body(), "x-amz-content-sha256", "UNSIGNED-PAYLOAD"),
        with_header(list_tables().sign(), "x-amz-target", "DynamoDB_20120810.DescribeLimits"),
        with_header(list_tables().sign(), "host", "other"),
    ] {
        let (response, is_authenticated) = node.send_as_peer(request).await;
        assert!(response.contains("#InvalidSignatureException") && !is_authenticated, "{response}");
        assert!(response.contains("no proxy changes"), "{response}");
        assert!(response.split(|c: char| !c.is_ascii_hexdigit()).all(|word| word.len() < 16), "{response}");
    }
    assert_eq!(node.backend.submitted(), 0);
    assert!(node.send_as_peer(list_tables().sign()).await.1);
}

#[tokio::test]
async fn only_configured_origins_get_cors_headers_also_with_errors() {
    const ORIGIN: &str = "https://app.example";
    for allowed in [None, Some("https://app.example.org"), Some(ORIGIN), Some("*")] {
        let config = DynamoDbConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            tls: ListenerTls::Off,
            region: DynamoDbConfig::REGION_DEFAULT.to_owned(),
            account: DynamoDbConfig::ACCOUNT_DEFAULT.to_owned(),
            cors_origins: allowed.into_iter().map(str::to_owned).collect(),
        };
        let router = DynamoDbShared::new(Arc::new(FakeBackend::new()), Some(&config)).router(Box::new(|| true));
        let expected = allowed.filter(|allowed| [ORIGIN, "*"].contains(allowed));
        let preflight = Request::options("/").header("access-control-request-headers", "x-amz-target");
        for (request, status, name, value) in [
            (preflight.body(Body::empty()).unwrap(), expected.map_or(403, |_| 200), "allow-headers", "x-amz-target"),
            (list_tables().sign(), 200, "expose-headers", "x-amzn-RequestId"),
            (Unsigned { secret: "guessed", ..list_tables() }.sign(), 400, "expose-headers", "Date"),
        ] {
            let request = with_header(request, "origin", ORIGIN);
            let response = router.clone().route(HttpPeer::from_ip([10, 0, 0, 1].into()), request).await;
            let header =
                |name| response.headers().get(format!("access-control-{name}")).map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), header("allow-origin")), (status, expected));
            assert_eq!(header(name).is_some_and(|list| list.contains(value)), expected.is_some());
        }
    }
}

#[tokio::test]
async fn node_that_cannot_serve_names_the_reason() {
    let node = TestNode::new(FakeBackend::uninitialized());
    node.expect(Request::new(Body::empty()), 503, "not ready").await;
    node.expect(list_tables().sign(), 503, "ServiceUnavailable").await;
}

#[tokio::test]
async fn failed_owner_is_retried_but_overload_is_not() {
    let node = TestNode::start();
    for (code, needle) in [(FailureCode::QuorumNotMet, "ResourceNotFound"), (FailureCode::Overloaded, "Throttling")] {
        node.backend.fail(code, "failed", Vec::new());
        node.expect(get_item(), 400, needle).await;
    }
}

#[tokio::test]
async fn changes_of_tables_are_audited_even_if_the_client_disconnects() {
    let node = TestNode::start();
    node.backend.script(ScriptedReply::Hang);
    let mut hanging = Box::pin(node.send_as_peer(create_table()));
    while node.backend.is_scripted() {
        assert!(futures_util::FutureExt::now_or_never(&mut hanging).is_none());
        tokio::task::yield_now().await;
    }
    drop(hanging);
    node.expect(create_table(), 200, "things").await;
    node.expect(create_table(), 400, "ResourceInUseException").await;
    node.backend.revoke_grants();
    node.expect(create_table(), 400, "AccessDeniedException").await;
    node.expect(get_item(), 400, "AccessDeniedException").await;

    let events = node.backend.audit_events();
    assert!(events.iter().all(|event| event.action == "dynamodb.create" && event.target == "things"), "{events:?}");
    let outcomes: Vec<_> = events.iter().map(|event| event.outcome).collect();
    assert_eq!(outcomes, [AuditOutcome::Unknown, AuditOutcome::Ok, AuditOutcome::Failed, AuditOutcome::Denied]);
    let stats = node.shared.stats();
    let counts = [("AccessDeniedException", 1), ("ResourceInUseException", 1), ("disconnected", 1), ("ok", 1)];
    assert_eq!(stats.operations["CreateTable"].outcomes, counts.into());
    assert_eq!(stats.memory_bytes, 0);
}

/// The store never answers, so each request runs for its whole time limit. Without the queue, all would time out.
#[tokio::test]
async fn flood_is_throttled_before_any_request_times_out() {
    let node = TestNode::start();
    node.backend.script(ScriptedReply::Unavailable(FailureCode::TimedOut));
    let mut flood: FuturesUnordered<_> = (0..1_300).map(|_| node.send_as_peer(get_item())).collect();
    let (first, _) = flood.next().await.unwrap();
    assert!(
        first.starts_with("400") && first.contains("ThrottlingException") && first.contains("not started"),
        "{first}"
    );
}
