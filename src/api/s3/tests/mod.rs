//! Tests of the router against an in-memory node.

mod empty_values;
mod meaning;
mod slow_requests;
mod tls_statements;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use quorate_config::ByteSize;
use quorate_config::memory_plan::BufferKind;
use quorate_config::server::{ListenerTls, S3Config};
use quorate_frontend::audit::AuditOutcome;
use quorate_frontend::fake_node::{FakeBackend, SECRET, TOKEN, authorize_v4, sign_v4, wall_clock};
use quorate_frontend::sigv4::{ALGORITHM, format_date};
use quorate_frontend::{HttpPeer, Router};
use quorate_model::json::format_time;
use quorate_model::objects::{BucketName, ObjectStore};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::FailureCode;

use crate::S3Shared;
use crate::response::to_system_time;

/// Returns a node whose listener counts as one with TLS, so that requests read no bucket configuration for that.
pub(crate) fn open() -> (FakeBackend, Arc<S3Shared>) {
    let node = FakeBackend::new().with_budget(BufferKind::S3Transfers, 32 << 20);
    (node.clone(), S3Shared::new(Arc::new(node), Some(listener(ListenerTls::Node))))
}

pub(crate) fn listener(tls: ListenerTls) -> S3Config {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let transfer_memory = ByteSize::new(32 << 20);
    S3Config { listen, tls, domain: None, trusted_proxies: Vec::new(), transfer_memory, encrypted: false }
}

/// Sends a signed request. `target` is a path and a query, whose values must be percent-encoded.
pub(crate) async fn send(s3: &Arc<S3Shared>, method: &str, target: &str, body: &str) -> Response<String> {
    send_with_headers(s3, method, target, body, &[]).await
}

pub(crate) async fn send_with_headers(
    s3: &Arc<S3Shared>,
    method: &str,
    target: &str,
    body: &str,
    headers: &[(&str, &str)],
) -> Response<String> {
    route(s3, signed_request(s3, method, target, body, headers)).await
}

fn signed_request(s3: &S3Shared, method: &str, target: &str, body: &str, headers: &[(&str, &str)]) -> Request<String> {
    let date = format_date(to_system_time(s3.backend.now()));
    let credential = format!("{TOKEN}/{}/any/s3/aws4_request", &date[..8]);
    let defaults = [("host", "localhost"), ("x-amz-content-sha256", "UNSIGNED-PAYLOAD"), ("x-amz-date", &date)];
    let headers: BTreeMap<_, _> = defaults.into_iter().chain(headers.iter().copied()).collect();
    let mut headers = Vec::from_iter(headers);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs: BTreeMap<_, _> = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
    let query = pairs.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");
    let authorization =
        authorize_v4(SECRET, &credential, &format!("{method}\n{path}\n{query}"), &headers, "UNSIGNED-PAYLOAD");
    headers.push(("authorization", &authorization));
    let request = headers.iter().fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
    request.method(method).uri(target).body(body.to_owned()).unwrap()
}

/// Returns a signed form that uploads `hello` to the bucket `photos`. Its policy allows any value in `fields`.
fn signed_form(s3: &S3Shared, fields: &[(&str, &str)]) -> Request<String> {
    let now = s3.backend.now();
    let date = format_date(to_system_time(now));
    let scope = format!("{}/any/s3/aws4_request", &date[..8]);
    let credential = format!("{TOKEN}/{scope}");
    let defaults = [("x-amz-algorithm", ALGORITHM), ("x-amz-credential", &credential), ("x-amz-date", &date)];
    let fields: BTreeMap<_, _> = defaults.into_iter().chain(fields.iter().copied()).collect();
    let conditions: Vec<_> = fields.keys().chain(&["bucket"]).map(|name| ["starts-with", name, ""]).collect();
    let expiration = format_time(WallTime::from_millis(now.as_millis() + 900_000));
    let policy = STANDARD.encode(serde_json::json!({ "expiration": expiration, "conditions": conditions }).to_string());
    let signature = sign_v4(SECRET, &scope, &policy);
    form(&fields.into_iter().chain([("policy", &*policy), ("x-amz-signature", &signature)]).collect::<Vec<_>>())
}

/// Returns a form with `fields` that uploads `hello` to the bucket `photos`.
pub(crate) fn form(fields: &[(&str, &str)]) -> Request<String> {
    let start = "--b\r\nContent-Disposition: form-data; name=\"";
    let fields = fields.iter().chain(&[("file", "hello")]);
    let body: String = fields.flat_map(|(name, value)| [start, name, "\"\r\n\r\n", value, "\r\n"]).collect();
    Request::post("/photos").header("content-type", "multipart/form-data; boundary=b").body(body + "--b--").unwrap()
}

/// Returns the text of the first element with this name in a response.
#[track_caller]
fn element<'a>(response: &'a Response<String>, name: &str) -> &'a str {
    let rest = response.body().split_once(&format!("<{name}>")).unwrap_or_else(|| panic!("no {name}: {response:?}")).1;
    rest.split('<').next().unwrap()
}

/// Returns the whole response to a request.
pub(crate) async fn route(s3: &Arc<S3Shared>, request: Request<String>) -> Response<String> {
    read_body(start(s3.router(Box::new(|| true)), request).await).await
}

/// Adds the host and the length to a request, and returns the future of its response.
fn start(router: Arc<dyn Router>, mut request: Request<String>) -> BoxFuture<'static, Response<Body>> {
    let length = request.body().len();
    request.headers_mut().insert("host", "localhost".parse().unwrap());
    request.headers_mut().insert("content-length", length.into());
    router.route(HttpPeer::from_ip(Ipv4Addr::LOCALHOST.into()), request.map(Body::from))
}

async fn read_body(response: Response<Body>) -> Response<String> {
    let (parts, body) = response.into_parts();
    Response::from_parts(parts, String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().into()).unwrap())
}

#[tokio::test]
async fn put_stores_an_object_despite_transient_failures() {
    let (node, s3) = open();
    let content = "too long for a manifest ".repeat(1_000);
    for (path, body, code) in
        [("/photos", "", FailureCode::Overloaded), ("/photos/cat", &content, FailureCode::TimedOut)]
    {
        node.fail(code, "once", Vec::new());
        let response = send(&s3, "PUT", path, body).await;
        assert!(response.status() == 200 && !node.is_scripted(), "{response:?}");
        assert_eq!(send(&s3, "HEAD", path, "").await.headers()["content-length"], body.len().to_string());
    }
    assert_eq!(*send(&s3, "GET", "/photos/cat", "").await.body(), content);
    assert_eq!(s3.stats().received_bytes, content.len() as u64);
    node.fail(FailureCode::DiskFull, "once", Vec::new());
    assert_eq!(send(&s3, "PUT", "/full", "").await.status(), 507);
}

#[tokio::test]
async fn delete_objects_applies_the_entries_of_a_key_in_order_and_reports_each() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    assert_eq!(send(&s3, "PUT", "/photos?versioning", enabled).await.status(), 200);
    let mut entries = Vec::new();
    for (method, key) in [[("PUT", "b"), ("PUT", "a")]; 70].concat().into_iter().chain([("DELETE", "a")]) {
        let response = send(&s3, method, &format!("/photos/{key}"), "").await;
        let id = response.headers()["x-amz-version-id"].to_str().unwrap();
        entries.push(format!("<Key>{key}</Key><VersionId>{id}</VersionId>"));
    }
    // The first condition holds only before the versions of its key are deleted, and the second would too.
    let mut objects = entries.clone();
    objects[0] += "<ETag>*</ETag>";
    objects.extend(["<Key>b</Key><ETag>*</ETag>", "<Key>a</Key><VersionId>x</VersionId>"].map(String::from));
    let document = format!("<Delete><Object>{}</Object></Delete>", objects.join("</Object><Object>"));
    let result = send(&s3, "POST", "/photos?delete", &document).await.into_body();
    let deleted: Vec<_> = result.split("<Deleted>").skip(1).collect();
    assert!(deleted.len() == 141 && deleted.iter().zip(&entries).all(|(result, entry)| result.contains(entry)));
    assert!(deleted[140].contains("<DeleteMarker>") && result.matches("<DeleteMarker>").count() == 1);
    let codes: Vec<_> = result.split("<Code>").skip(1).filter_map(|rest| rest.split('<').next()).collect();
    assert_eq!(codes, ["NoSuchKey", "InvalidArgument"]);
    assert_eq!(send(&s3, "DELETE", "/photos", "").await.status(), 204);
}

#[tokio::test]
async fn reads_of_settings_and_aborts_make_no_unneeded_request() {
    let (node, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let created = send(&s3, "POST", "/photos/cat?uploads", "").await;
    let upload = format!("/photos/cat?uploadId={}", element(&created, "UploadId"));
    // The count includes gets and ordinary writes. An abort reads the upload, the head and the row of `null`, and
    // writes a GC record and a GC tombstone record.
    for (method, target, status, requests) in [
        ("GET", "/photos?versioning", 200, 2),
        ("GET", "/photos?accelerate", 200, 2),
        ("GET", "/photos?logging", 200, 1),
        ("GET", "/photos?website", 404, 1),
        ("DELETE", upload.as_str(), 204, 5),
        ("DELETE", upload.as_str(), 404, 2),
    ] {
        let before = node.request_count();
        let response = send(&s3, method, target, "").await;
        assert_eq!((response.status().as_u16(), node.request_count() - before), (status, requests), "{target}");
    }
    send(&s3, "DELETE", "/photos", "").await;
    for (method, target) in [("GET", "/photos?logging"), ("GET", "/photos?website"), ("DELETE", upload.as_str())] {
        assert_eq!(element(&send(&s3, method, target, "").await, "Code"), "NoSuchBucket", "{target}");
    }
}

#[tokio::test]
async fn late_attempt_of_an_sdk_request_spares_a_newer_object() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    for (method, body) in [("DELETE", ""), ("PUT", "old")] {
        let attempt = async |retry| {
            let headers = [("amz-sdk-invocation-id", "b1946ac9"), ("amz-sdk-request", retry)];
            assert!(send_with_headers(&s3, method, "/photos/cat", body, &headers).await.status().is_success());
            send(&s3, "GET", "/photos/cat", "").await.into_body()
        };
        assert!(attempt("ttl=20261229T100000Z; attempt=12; max=20").await.contains(body));
        send(&s3, "PUT", "/photos/cat", "new").await;
        assert_eq!(attempt("attempt=1").await, "new", "{method}");
    }
}

#[tokio::test]
async fn late_copy_changes_nothing_after_its_source_was_not_found() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let copy = async |retry| {
        let headers =
            [("amz-sdk-invocation-id", "b1946ac9"), ("amz-sdk-request", retry), ("x-amz-copy-source", "/photos/dog")];
        send_with_headers(&s3, "PUT", "/photos/cat", "", &headers).await.status()
    };
    assert_eq!(copy("attempt=2").await, 404);
    send(&s3, "PUT", "/photos/dog", "source").await;
    send(&s3, "PUT", "/photos/cat", "new").await;
    assert_eq!(copy("attempt=3").await, 503);
    assert_eq!(send(&s3, "GET", "/photos/cat", "").await.body(), "new");
}

#[tokio::test]
async fn retry_of_a_successful_copy_does_not_report_that_its_source_has_changed() {
    for (method, status) in [("DELETE", 204), ("PUT", 200)] {
        let (_, s3) = open();
        send(&s3, "PUT", "/photos", "").await;
        let source = send(&s3, "PUT", "/photos/dog", "old").await;
        let copy = async |retry| {
            let headers = [
                ("amz-sdk-invocation-id", "b1946ac9"),
                ("amz-sdk-request", retry),
                ("x-amz-copy-source", "/photos/dog"),
                ("x-amz-copy-source-if-match", source.headers()["etag"].to_str().unwrap()),
            ];
            send_with_headers(&s3, "PUT", "/photos/cat", "", &headers).await
        };
        let first = copy("attempt=1").await;
        assert_eq!(send(&s3, method, "/photos/dog", "").await.status(), status);
        assert_eq!(copy("attempt=2").await.body(), first.body());
        send(&s3, "PUT", "/photos/cat", "new").await;
        let unknown_etag = copy("attempt=3").await;
        assert!(unknown_etag.status() == 500 && unknown_etag.body().contains("has stored"), "{unknown_etag:?}");
    }
}

#[tokio::test]
async fn retry_of_a_successful_completion_succeeds_after_its_object_was_replaced() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let created = send(&s3, "POST", "/photos/cat?uploads", "").await;
    let target = format!("/photos/cat?uploadId={}", element(&created, "UploadId"));
    let part = send(&s3, "PUT", &format!("{target}&partNumber=1"), "old").await;
    let etag = part.headers()["etag"].to_str().unwrap();
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    let complete = async |id, retry| {
        let headers = [("amz-sdk-invocation-id", id), ("amz-sdk-request", retry)];
        send_with_headers(&s3, "POST", &target, &parts, &headers).await
    };
    let first = complete("b1946ac9", "attempt=1").await;
    send(&s3, "PUT", "/photos/cat", "new").await;
    assert_eq!(element(&complete("b1946ac9", "attempt=2").await, "ETag"), element(&first, "ETag"));
    assert_eq!(complete("another", "attempt=2").await.status(), 404);
    assert_eq!(send(&s3, "GET", "/photos/cat", "").await.body(), "new");
}

#[tokio::test]
async fn retried_copy_does_not_name_a_source_version_that_was_not_copied() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    assert_eq!(send(&s3, "PUT", "/photos?versioning", enabled).await.status(), 200);
    let copy = async |retry| {
        let headers =
            [("amz-sdk-invocation-id", "b1946ac9"), ("amz-sdk-request", retry), ("x-amz-copy-source", "/photos/dog")];
        let response = send_with_headers(&s3, "PUT", "/photos/cat", "", &headers).await;
        ["x-amz-version-id", "x-amz-copy-source-version-id"].map(|name| response.headers().get(name).cloned())
    };
    let source = send(&s3, "PUT", "/photos/dog", "old").await.headers().get("x-amz-version-id").cloned();
    let first = copy("attempt=1").await;
    assert!(first[0].is_some() && source.is_some() && first[1] == source, "{first:?}");
    assert_eq!(copy("attempt=2").await, first);
    send(&s3, "PUT", "/photos/dog", "new").await;
    assert_eq!(copy("attempt=3").await, [first[0].clone(), None]);
}

#[tokio::test]
async fn different_put_with_a_used_invocation_id_is_refused() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    for (body, status) in [("one", 200), ("two", 400)] {
        let headers = [("amz-sdk-invocation-id", "b1946ac9")];
        assert_eq!(send_with_headers(&s3, "PUT", "/photos/cat", body, &headers).await.status(), status);
        assert_eq!(send(&s3, "GET", "/photos/cat", "").await.body(), "one");
    }
}

#[tokio::test]
async fn denied_request_reaches_no_shard_and_is_audited_if_administrative() {
    let (node, s3) = open();
    node.revoke_grants();
    for (method, path) in [("PUT", "/payroll/june"), ("DELETE", "/payroll")] {
        let response = send(&s3, method, path, "").await;
        assert!(response.status() == 403 && response.body().contains("<Code>AccessDenied</Code>"), "{response:?}");
    }
    assert_eq!(node.submitted(), 0);
    let [event] = &node.audit_events()[..] else { panic!("{:?}", node.audit_events()) };
    assert_eq!((&*event.action, &*event.target, event.outcome), ("bucket.delete", "payroll", AuditOutcome::Denied));
}

#[tokio::test]
async fn stored_times_follow_the_corrected_clock() {
    let (node, s3) = open();
    let corrected = WallTime::from_millis(wall_clock().as_millis() - 3_600_000);
    node.set_time(corrected);
    assert_eq!(send(&s3, "PUT", "/photos", "").await.status(), 200);
    let created = ObjectStore::new(s3.node_store()).find_bucket(&BucketName::new("photos").unwrap()).await;
    assert_eq!(created.unwrap(), corrected);
}
