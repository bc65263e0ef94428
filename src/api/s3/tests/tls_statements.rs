//! Tests of bucket policies that demand TLS.

use std::sync::Arc;

use axum::http::{Request, Response};
use quorate_config::server::{ListenerTls, S3Config};
use quorate_frontend::fake_node::{FakeBackend, ScriptedReply};
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatPhase};
use quorate_protocol::wire::FailureCode;
use serde_json::{Value, json};

use super::{element, listener, open, route, send, send_with_headers, signed_form, signed_request};
use crate::S3Shared;

fn deny() -> Value {
    let condition = json!({"Bool": {"aws:SecureTransport": "false"}});
    let resource = "arn:aws:s3:::photos/*";
    json!({"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": resource, "Condition": condition})
}

async fn put_policy(s3: &Arc<S3Shared>, statements: &[Value]) -> Response<String> {
    send(s3, "PUT", "/photos?policy", &json!({"Statement": statements}).to_string()).await
}

/// Returns a node with the buckets `photos`, which demands TLS, and `other`, each with the object `a`.
async fn open_buckets() -> (FakeBackend, Arc<S3Shared>) {
    let (node, secure) = open();
    for path in ["/photos", "/photos/a", "/other", "/other/a"] {
        assert_eq!(send(&secure, "PUT", path, "").await.status(), 200);
    }
    assert_eq!(put_policy(&secure, &[deny()]).await.status(), 204);
    (node, secure)
}

/// Returns a listener of `node` without TLS. All requests come from 127.0.0.1.
fn plain(node: &FakeBackend, proxies: &[&str]) -> Arc<S3Shared> {
    let trusted_proxies = proxies.iter().map(|network| network.parse().unwrap()).collect();
    S3Shared::new(Arc::new(node.clone()), Some(S3Config { trusted_proxies, ..listener(ListenerTls::Off) }))
}

#[track_caller]
fn assert_needs_tls(response: &Response<String>) {
    assert!(response.status() == 403 && response.body().contains("s3.trusted_proxies"), "{response:?}");
}

#[tokio::test]
async fn plain_request_reaches_neither_a_tls_bucket_nor_its_objects() {
    let (node, secure) = open_buckets().await;
    let s3 = plain(&node, &[]);
    for (method, target) in [("GET", "/photos/a"), ("PUT", "/photos/a"), ("GET", "/photos"), ("DELETE", "/photos")] {
        assert_needs_tls(&send(&s3, method, target, "").await);
    }
    for (source, target) in [("/photos/a", "/other/b"), ("/other/a", "/photos/b")] {
        let headers = [("x-amz-copy-source", source)];
        assert_needs_tls(&send_with_headers(&s3, "PUT", target, "", &headers).await);
        assert_eq!(send_with_headers(&secure, "PUT", target, "", &headers).await.status(), 200);
    }
    assert_needs_tls(&route(&s3, signed_form(&s3, &[("key", "c")])).await);
    for target in ["/", "/other/a", "/photos?policy"] {
        assert_eq!(send(&s3, "GET", target, "").await.status(), 200, "{target}");
    }
    assert_eq!(put_policy(&s3, &[deny()]).await.status(), 204);
    assert_eq!(send(&s3, "DELETE", "/photos?policy", "").await.status(), 204);
    assert_eq!(send(&s3, "GET", "/photos/a", "").await.status(), 200);
}

#[tokio::test]
async fn forwarded_scheme_counts_only_from_a_trusted_proxy_and_only_if_all_values_are_https() {
    let (node, _) = open_buckets().await;
    for (proxy, schemes, status) in [
        ("127.0.0.1/32", &["https"][..], 200),
        ("127.0.0.0/8", &["HTTPS, https", "https"], 200),
        ("127.0.0.2/32", &["https"], 403),
        ("127.0.0.1/32", &[], 403),
        ("127.0.0.1/32", &[""], 403),
        ("127.0.0.1/32", &["https, http"], 403),
        ("127.0.0.1/32", &["https", "http"], 403),
        ("127.0.0.1/32", &["http", "https"], 403),
    ] {
        let s3 = plain(&node, &[proxy]);
        let form = signed_form(&s3, &[("key", "c"), ("success_action_status", "200")]);
        for mut request in [signed_request(&s3, "GET", "/photos/a", "", &[]), form] {
            for scheme in schemes {
                request.headers_mut().append("x-forwarded-proto", scheme.parse().unwrap());
            }
            assert_eq!(route(&s3, request).await.status(), status, "{proxy} {schemes:?}");
        }
    }
}

#[tokio::test]
async fn only_a_sender_with_access_learns_that_a_bucket_demands_tls() {
    let (node, secure) = open_buckets().await;
    let resource = "arn:aws:s3:::photos/a";
    let allow = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource});
    assert_eq!(put_policy(&secure, &[allow, deny()]).await.status(), 204);
    let s3 = plain(&node, &[]);
    let get = |target: &str| Request::get(target).body(String::new()).unwrap();
    assert_eq!(route(&secure, get("/photos/a")).await.status(), 200);
    assert_needs_tls(&route(&s3, get("/photos/a")).await);
    let private = route(&s3, get("/photos/b")).await;
    assert_eq!(element(&private, "Message"), element(&route(&s3, get("/missing/b")).await, "Message"));
    node.revoke_grants();
    assert_eq!(element(&send(&s3, "PUT", "/photos/b", "").await, "Message"), "no grant");
}

#[tokio::test]
async fn blocked_public_access_neither_refuses_nor_suspends_a_tls_statement() {
    let (node, secure) = open_buckets().await;
    let block = "<PublicAccessBlockConfiguration><BlockPublicPolicy>true</BlockPublicPolicy>\
                 <RestrictPublicBuckets>true</RestrictPublicBuckets></PublicAccessBlockConfiguration>";
    assert_eq!(send(&secure, "PUT", "/photos?publicAccessBlock", block).await.status(), 200);
    let s3 = plain(&node.with_view(|view| view.allows_public_access = false), &[]);
    assert_eq!(put_policy(&s3, &[deny()]).await.status(), 204);
    assert_needs_tls(&send(&s3, "GET", "/photos/a", "").await);
    assert_eq!(element(&send(&secure, "GET", "/photos?policyStatus", "").await, "IsPublic"), "false");
}

#[tokio::test]
async fn plain_request_fails_if_the_configurations_cannot_be_read() {
    let (node, _) = open_buckets().await;
    node.script(ScriptedReply::Unavailable(FailureCode::Stopping));
    let response = send(&plain(&node, &[]), "GET", "/photos/a", "").await;
    assert!(response.status() == 503 && response.body().contains("bucket configurations"), "{response:?}");
}

#[tokio::test]
async fn tls_statement_is_enforced_by_a_prepared_node_and_stored_only_once_enabled() {
    let (node, _) = open_buckets().await;
    let old = ClusterFormats::at(FormatLevel::OLDEST);
    let prepared = old.apply(FormatPhase::Prepare(FormatLevel::LATEST)).unwrap();
    for (formats, status) in [(old, 200), (prepared, 403)] {
        let s3 = plain(&node.with_view(|view| view.formats = formats), &[]);
        let refusal = put_policy(&s3, &[deny()]).await;
        assert!(refusal.status() == 400 && refusal.body().contains("enable-formats"), "{refusal:?}");
        assert_eq!(send(&s3, "GET", "/photos/a", "").await.status(), status);
    }
}
