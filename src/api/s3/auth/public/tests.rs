//! Tests of anonymous requests and of public ACLs, under each kind of configuration.

use quorate_frontend::fake_node::{SECRET, TOKEN};
use quorate_protocol::access::{AccessPolicy, AccessSecret, Principal};
use quorate_protocol::types::WallTime;
use std::sync::Arc;

use axum::http::{Method, Request, Response};
use quorate_config::server::ListenerTls;
use serde_json::{Value, json};

use crate::S3Shared;
use crate::operations::{OPERATIONS, Operation, Scope};
use crate::tests::{listener, open, route, send, send_with_headers};

/// The operations that a configuration can make public, with the name of the access that each needs.
const PUBLIC: [(&str, &str); 6] = [
    ("GetObject", "get"),
    ("HeadObject", "get"),
    ("ListObjects", "list"),
    ("ListObjectsV2", "list"),
    ("HeadBucket", "list"),
    ("GetBucketLocation", "location"),
];
/// All other operations.
const NEVER_PUBLIC: &str = "
    PutObject PostObject CopyObject DeleteObject DeleteObjects GetObjectTagging PutObjectTagging DeleteObjectTagging
    GetObjectAttributes GetObjectAcl PutObjectAcl GetObjectLegalHold GetObjectRetention
    CreateMultipartUpload UploadPart UploadPartCopy CompleteMultipartUpload AbortMultipartUpload ListParts
    ListMultipartUploads ListObjectVersions ListBuckets CreateBucket DeleteBucket
    GetBucketAcl PutBucketAcl GetBucketCors PutBucketCors DeleteBucketCors
    GetBucketPolicy PutBucketPolicy DeleteBucketPolicy GetBucketPolicyStatus
    GetBucketEncryption PutBucketEncryption DeleteBucketEncryption
    GetBucketLifecycleConfiguration PutBucketLifecycleConfiguration DeleteBucketLifecycle
    GetPublicAccessBlock PutPublicAccessBlock DeletePublicAccessBlock
    GetBucketOwnershipControls PutBucketOwnershipControls DeleteBucketOwnershipControls
    GetBucketTagging PutBucketTagging DeleteBucketTagging GetBucketAbac PutBucketAbac
    GetBucketAccelerateConfiguration PutBucketAccelerateConfiguration GetBucketLogging PutBucketLogging
    GetBucketNotificationConfiguration PutBucketNotificationConfiguration
    GetBucketRequestPayment PutBucketRequestPayment GetBucketVersioning PutBucketVersioning
    GetBucketReplication DeleteBucketReplication GetBucketWebsite DeleteBucketWebsite GetObjectLockConfiguration
    ListBucketAnalyticsConfigurations ListBucketIntelligentTieringConfigurations ListBucketInventoryConfigurations
    ListBucketMetricsConfigurations";
const SWITCHES: [&str; 4] = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];
const PUBLIC_READ: &[(&str, &str)] = &[("x-amz-acl", "public-read")];
const ENFORCED: &str =
    "<OwnershipControls><Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule></OwnershipControls>";

fn allow(action: &str, path: &str, condition: Value) -> Value {
    let mut statement = json!({"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": action, "Sid": ""});
    statement["Resource"] = json!(["arn:aws:s3:::site", format!("arn:aws:s3:::site/{path}")]);
    statement["Condition"] = condition;
    statement
}

fn objects(path: &str) -> Value {
    allow("s3:GetObject", path, json!({}))
}

fn listing(condition: Value) -> Value {
    allow("s3:ListBucket", "*", condition)
}

/// Creates the bucket `site` with the objects `in/a` and `out/a`, and with a policy unless `statements` is empty.
async fn site(s3: &Arc<S3Shared>, statements: &[Value]) {
    for path in ["/site", "/site/in/a", "/site/out/a"] {
        assert_eq!(send(s3, "PUT", path, "").await.status(), 200);
    }
    if !statements.is_empty() {
        let response = send(s3, "PUT", "/site?policy", &json!({"Statement": statements}).to_string()).await;
        assert_eq!(response.status(), 204, "{response:?}");
    }
}

async fn block(s3: &Arc<S3Shared>, switch: &str) {
    let document =
        format!("<PublicAccessBlockConfiguration><{switch}>true</{switch}></PublicAccessBlockConfiguration>");
    assert_eq!(send(s3, "PUT", "/site?publicAccessBlock", &document).await.status(), 200);
}

async fn anonymous(s3: &Arc<S3Shared>, target: &str) -> u16 {
    route(s3, Request::get(target).body(String::new()).unwrap()).await.status().into()
}

/// Sends `operation` anonymously for the object `FOLDER/a`, or for the prefix `FOLDER/`.
async fn run(s3: &Arc<S3Shared>, operation: &Operation, folder: &str) -> Response<String> {
    let subresource = operation.subresource;
    let target = match operation.scope {
        Scope::Service => "/".to_owned(),
        Scope::Bucket if subresource == "list-type" => format!("/site?list-type=2&prefix={folder}/"),
        Scope::Bucket if operation.method != Method::POST => format!("/site?{subresource}&prefix={folder}/"),
        Scope::Bucket => format!("/site?{subresource}"),
        Scope::Object | Scope::Copy => format!("/site/{folder}/a?{subresource}"),
    };
    let mut request = Request::builder().method(&operation.method).uri(target);
    let mut body = String::new();
    if operation.is_copy() {
        request = request.header("x-amz-copy-source", "/site/in/a");
    } else if operation.name == "PostObject" {
        request = request.header("content-type", "multipart/form-data; boundary=b");
        let field = |name, value| format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n");
        body = field("key", format!("{folder}/a")) + &field("file", "x".to_owned()) + "--b--\r\n";
    }
    route(s3, request.body(body).unwrap()).await
}

#[tokio::test]
async fn anonymous_request_succeeds_only_if_the_configuration_publishes_it() {
    let location = || allow("s3:GetBucketLocation", "*", json!({}));
    let prefix = |operator: &str, value: &str| listing(json!({operator: {"s3:prefix": ["other", value]}}));
    // The statements, and the access that they give inside and outside the prefix.
    let policies = [
        (vec![], "", ""),
        (vec![objects("in/*")], "get", ""),
        (vec![objects("in/a"), objects("*/b")], "get", ""),
        (vec![listing(json!({}))], "list", "list"),
        (vec![location(), listing(json!({})), objects("*")], "get list location", "get list location"),
        (vec![location(), prefix("StringEquals", "in/"), objects("in/*")], "get list location", "location"),
        (vec![prefix("StringLike", "i*")], "list", ""),
        (vec![prefix("StringEquals", "i*")], "", ""),
        (vec![listing(json!({"StringEquals": {"s3:prefix": "in/", "s3:delimiter": "/"}}))], "", ""),
    ];
    for (statements, inside, outside) in policies {
        for has_acl in [false, true] {
            let (_, s3) = open();
            site(&s3, &statements).await;
            if has_acl {
                assert_eq!(send_with_headers(&s3, "PUT", "/site?acl", "", PUBLIC_READ).await.status(), 200);
            }
            for switch in [""].into_iter().chain(SWITCHES) {
                if !switch.is_empty() {
                    block(&s3, switch).await;
                }
                for (folder, by_policy) in [("in", inside), ("out", outside)] {
                    let by_policy = if switch == "RestrictPublicBuckets" { "" } else { by_policy };
                    let by_acl = if has_acl && switch != "IgnorePublicAcls" { "list" } else { "" };
                    assert_public(&s3, folder, &format!("{by_policy} {by_acl}"), &format!("{statements:?} {switch}"))
                        .await;
                }
            }
        }
    }
}

/// Asserts that anyone can run exactly the operations that need a word of `access`.
async fn assert_public(s3: &Arc<S3Shared>, folder: &str, access: &str, context: &str) {
    for operation in OPERATIONS {
        let name = operation.name;
        let needed = PUBLIC.iter().find(|(public, _)| *public == name).map(|(_, needed)| needed);
        assert!(needed.is_some() != NEVER_PUBLIC.split_whitespace().any(|other| other == name), "{name} needs a row");
        let expected = if needed.is_some_and(|needed| access.contains(needed)) { 200 } else { 403 };
        let response = run(s3, operation, folder).await;
        assert_eq!(response.status(), expected, "{name} in {folder} under {context}: {response:?}");
    }
}

#[tokio::test]
async fn public_listing_reveals_no_key_outside_its_prefix() {
    let (_, s3) = open();
    site(&s3, &[listing(json!({"StringLike": {"s3:prefix": "out/*"}})), objects("*")]).await;
    assert_eq!([anonymous(&s3, "/site/out/b").await, anonymous(&s3, "/site/in/b").await], [404, 403]);
    let request = Request::get("/site?prefix=out/&marker=a").body(String::new()).unwrap();
    let page = route(&s3, request).await.into_body();
    assert!(page.contains("out/a") && !page.contains("in/a"), "{page}");
    assert_eq!(anonymous(&s3, "/site?marker=out/").await, 403);
}

#[tokio::test]
async fn anonymous_get_sends_no_more_requests_than_a_signed_one() {
    let (node, s3) = open();
    site(&s3, &[objects("*")]).await;
    // The cache of configurations can expire during a get, but not during all of them.
    let mut fewest = usize::MAX;
    for _ in 0..5 {
        let before = node.submitted();
        assert_eq!(anonymous(&s3, "/site/in/a").await, 200);
        fewest = fewest.min(node.submitted() - before);
    }
    // The key of the fake node may read `photos`, but reads `site` only because it is public.
    for path in ["/photos", "/photos/a"] {
        send(&s3, "PUT", path, "").await;
    }
    let before = node.submitted();
    assert_eq!(send(&s3, "GET", "/photos/a", "").await.status(), 200);
    assert_eq!(fewest, node.submitted() - before);
}

#[tokio::test]
async fn principal_without_a_grant_cannot_choose_the_headers_of_a_public_object() {
    let (_, s3) = open();
    site(&s3, &[objects("*")]).await;
    let response = send(&s3, "GET", "/site/in/a?response-content-type", "").await;
    assert!(response.body().contains("needs a grant"), "{response:?}");
}

/// Returns the responses of all operations that take an ACL for the object `key`, which must exist.
async fn publish(s3: &Arc<S3Shared>, key: &str) -> Vec<Response<String>> {
    let grant = [("x-amz-grant-read", "uri=http://acs.amazonaws.com/groups/global/AllUsers")];
    let copy = [PUBLIC_READ[0], ("x-amz-copy-source", "/site/out/a"), ("x-amz-metadata-directive", "REPLACE")];
    let mut responses = Vec::new();
    for (method, query, headers) in [
        ("PUT", "", PUBLIC_READ),
        ("PUT", "", &grant),
        ("PUT", "", &copy),
        ("PUT", "?acl", PUBLIC_READ),
        ("POST", "?uploads", PUBLIC_READ),
    ] {
        responses.push(send_with_headers(s3, method, &format!("/site/{key}{query}"), "", headers).await);
    }
    responses
}

#[tokio::test]
async fn public_read_is_accepted_only_for_a_key_that_is_public() {
    let (node, s3) = open();
    let shop: Principal = "shop".parse().unwrap();
    node.change_policy(AccessPolicy::full_access(&shop));
    let secret = AccessSecret::new(SECRET.to_owned());
    node.change_policy(AccessPolicy::new_access_key(shop, TOKEN.to_owned(), secret, WallTime::default()));
    site(&s3, &[objects("in/*")]).await;
    let expect = async |key: &str, status: u16, text: &str| {
        for response in publish(&s3, key).await {
            assert!(response.status() == status && response.body().contains(text), "{key}: {response:?}");
        }
        let acl = send(&s3, "GET", &format!("/site/{key}?acl"), "").await.into_body();
        assert_eq!(acl.contains("AllUsers"), status == 200, "{acl}");
    };
    expect("in/a", 200, "").await;
    expect("out/a", 501, "arn:aws:s3:::site/out/*").await;
    for switch in ["BlockPublicAcls", "RestrictPublicBuckets"] {
        block(&s3, switch).await;
        expect("in/a", 403, switch).await;
    }
    block(&s3, "IgnorePublicAcls").await;
    expect("in/a", 200, "").await;
    assert_eq!(send(&s3, "PUT", "/site?ownershipControls", ENFORCED).await.status(), 200);
    expect("in/a", 400, "AccessControlListNotSupported").await;
}

#[tokio::test]
async fn access_block_and_ownership_control_refuse_public_settings() {
    let (_, s3) = open();
    site(&s3, &[]).await;
    let set_acl = async |target| send_with_headers(&s3, "PUT", target, "", PUBLIC_READ).await.status();
    block(&s3, "BlockPublicPolicy").await;
    assert_eq!(send(&s3, "PUT", "/site?publicAccessBlock", "<PublicAccessBlockConfiguration/>").await.status(), 400);
    let policy = json!({"Statement": objects("*")}).to_string();
    assert_eq!(send(&s3, "PUT", "/site?policy", &policy).await.status(), 403);
    block(&s3, "BlockPublicAcls").await;
    assert_eq!([set_acl("/site?acl").await, set_acl("/site").await], [403; 2]);
    assert_eq!([anonymous(&s3, "/site").await, anonymous(&s3, "/site/in/a").await], [403; 2]);

    send(&s3, "DELETE", "/site?publicAccessBlock", "").await;
    assert_eq!(set_acl("/site?acl").await, 200);
    assert_eq!(send(&s3, "PUT", "/site?ownershipControls", ENFORCED).await.status(), 400);
    let create = async |bucket| {
        let headers = [("x-amz-object-ownership", "BucketOwnerEnforced")];
        send_with_headers(&s3, "PUT", bucket, "", &headers).await.status()
    };
    assert_eq!([create("/new").await, create("/new").await, create("/site").await], [200, 200, 409]);
    assert_eq!(set_acl("/new?acl").await, 400);
}

#[tokio::test]
async fn cluster_setting_suspends_and_refuses_public_policies_and_acls() {
    let (node, allowed) = open();
    site(&allowed, &[objects("*"), allow("s3:GetBucketLocation", "*", json!({}))]).await;
    assert_eq!(send_with_headers(&allowed, "PUT", "/site?acl", "", PUBLIC_READ).await.status(), 200);
    let node = node.with_view(|view| view.allows_public_access = false);
    let s3 = S3Shared::new(Arc::new(node), Some(listener(ListenerTls::Node)));
    assert_public(&s3, "in", "", "public_access=off").await;

    let mut refusals = publish(&s3, "in/a").await;
    refusals.push(send(&s3, "PUT", "/site?policy", &json!({"Statement": objects("*")}).to_string()).await);
    for target in ["/site?acl", "/new"] {
        refusals.push(send_with_headers(&s3, "PUT", target, "", PUBLIC_READ).await);
    }
    for response in refusals {
        assert!(response.status() == 403 && response.body().contains("public_access=off"), "{response:?}");
    }
    assert_eq!(send(&s3, "HEAD", "/new", "").await.status(), 404);
    for target in ["/site?acl", "/site/in/a?acl"] {
        let acl = send(&s3, "GET", target, "").await;
        assert!(acl.status() == 200 && !acl.body().contains("AllUsers"), "{acl:?}");
    }
    assert_public(&allowed, "in", "get list location", "public_access=on").await;
}

#[tokio::test]
async fn repeated_creation_of_a_bucket_keeps_its_later_configuration() {
    let (_, s3) = open();
    let id = ("amz-sdk-invocation-id", "b1946ac9");
    assert_eq!(send_with_headers(&s3, "PUT", "/site", "", &[id]).await.status(), 200);
    block(&s3, "BlockPublicPolicy").await;
    let headers = [id, ("x-amz-object-ownership", "BucketOwnerEnforced")];
    assert_eq!(send_with_headers(&s3, "PUT", "/site", "", &headers).await.status(), 409);
    assert_eq!(send(&s3, "GET", "/site?ownershipControls", "").await.status(), 404);
}
