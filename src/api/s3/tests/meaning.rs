//! Tests that a request means what its client means, or is refused with an error that names the cause.

use std::sync::Arc;

use axum::http::Response;
use quorate_frontend::fake_node::FakeBackend;

use super::{element, open, route, send, send_with_headers, signed_form};
use crate::S3Shared;
use crate::objects::COPY_SOURCE;

/// Returns a node with the bucket `photos`, whose objects contain their own keys.
async fn with_objects() -> (FakeBackend, Arc<S3Shared>) {
    let (node, s3) = open();
    for (path, body) in [("", ""), ("/cat", "cat"), ("/a%20b", "a b"), ("/a%2Bb", "a+b")] {
        assert_eq!(send(&s3, "PUT", &format!("/photos{path}"), body).await.status(), 200);
    }
    (node, s3)
}

#[track_caller]
fn assert_error(response: &Response<String>, code: &str, cause: &str) {
    assert!(element(response, "Code") == code && element(response, "Message").contains(cause), "{cause}: {response:?}");
}

async fn put_rules(s3: &Arc<S3Shared>, rules: &[&str]) -> Response<String> {
    let rules: String = rules.iter().flat_map(|rule| ["<Rule><Status>Enabled</Status>", rule, "</Rule>"]).collect();
    send(s3, "PUT", "/photos?lifecycle", &format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>")).await
}

/// Regression test: `s5cmd mv` of the key `a b` copied the key `a+b`, and then deleted its source.
#[tokio::test]
async fn plus_is_a_space_in_the_source_of_a_copy_and_in_tags() {
    let (_, s3) = with_objects().await;
    let read = async |path: &str| send(&s3, "GET", path, "").await.into_body();
    for (encoded, key) in [("a+b", "a b"), ("a%2Bb", "a+b"), ("a%20b", "a b")] {
        let source = format!("photos/{encoded}");
        for source in [&source, &source.replace('/', "%2F"), &format!("/{source}?versionId=null")] {
            assert_eq!(send_with_headers(&s3, "PUT", "/photos/copy", "", &[(COPY_SOURCE, source)]).await.status(), 200);
            assert_eq!(read("/photos/copy").await, key, "{source}");
        }

        let upload = send(&s3, "POST", "/photos/parts?uploads", "").await;
        let upload = format!("/photos/parts?uploadId={}", element(&upload, "UploadId"));
        let part =
            send_with_headers(&s3, "PUT", &format!("{upload}&partNumber=1"), "", &[(COPY_SOURCE, &source)]).await;
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", element(&part, "ETag"));
        send(&s3, "POST", &upload, &format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>")).await;
        assert_eq!(read("/photos/parts").await, key, "{source}");

        send_with_headers(&s3, "PUT", "/photos/tagged", "", &[("x-amz-tagging", &format!("k={encoded}"))]).await;
        assert_eq!(element(&send(&s3, "GET", "/photos/tagged?tagging", "").await, "Value"), key);
    }
}

#[tokio::test]
async fn plus_stays_a_plus_in_forms_documents_and_metadata() {
    let (_, s3) = with_objects().await;
    route(&s3, signed_form(&s3, &[("key", "c+d"), ("x-amz-meta-sum", "1+1")])).await;
    assert_eq!(send(&s3, "GET", "/photos/c%2Bd", "").await.headers()["x-amz-meta-sum"], "1+1");
    send(&s3, "POST", "/photos?delete", "<Delete><Object><Key>a+b</Key></Object></Delete>").await;
    assert_eq!(send(&s3, "GET", "/photos/a%2Bb", "").await.status(), 404);
    assert_eq!(send(&s3, "GET", "/photos/a%20b", "").await.body(), "a b");
}

/// Regression test: an empty version ID selected the current object, and a copy to an empty key created its bucket.
#[tokio::test]
async fn empty_part_of_a_document_or_source_selects_nothing() {
    let (node, s3) = with_objects().await;
    let before = node.items();
    for (empty, cause) in [("<VersionId/>", "VersionId"), ("<ETag/>", "ETag")] {
        let document = format!("<Delete><Object><Key>cat</Key>{empty}</Object></Delete>");
        assert_error(&send(&s3, "POST", "/photos?delete", &document).await, "InvalidArgument", cause);
    }
    let copy = async |path, source| send_with_headers(&s3, "PUT", path, "", &[(COPY_SOURCE, source)]).await;
    assert_error(&copy("/photos/copy", "photos/cat?versionId=").await, "InvalidArgument", "version ID");
    assert_error(&copy("/photos/", "photos/cat").await, "NotImplemented", COPY_SOURCE);
    for (filter, cause) in [("<And/>", "And"), ("<Tag/>", "Key"), ("<ObjectSizeLessThan/>", "ObjectSizeLessThan")] {
        let rule = format!("<Filter>{filter}</Filter><Expiration><Days>1</Days></Expiration>");
        assert_error(&put_rules(&s3, &[&rule]).await, "MalformedXML", cause);
    }
    assert!(node.items() == before);
}

/// Regression test: the tar file of `MinIO`'s SDKs was stored as it is, and their other extensions were ignored.
#[tokio::test]
async fn extension_of_minio_is_refused_in_a_header_a_query_and_a_form() {
    const EXTRACT: &str = "x-amz-meta-snowball-auto-extract";
    let (node, s3) = with_objects().await;
    send(&s3, "PUT", "/empty", "").await;
    let before = node.items();
    for (method, target, name) in [
        ("PUT", "/photos/files.tar?", EXTRACT),
        ("POST", "/photos/files.tar?uploads&", EXTRACT),
        ("PUT", "/photos/files.tar?x-amz-copy-source=photos%2Fcat&", EXTRACT),
        ("PUT", "/photos/cat?", "x-minio-source-mtime"),
        ("DELETE", "/photos/cat?", "x-minio-force-delete"),
        ("DELETE", "/empty?", "x-minio-force-delete"),
        ("PUT", "/other?", "x-minio-force-create"),
        ("GET", "/photos/cat?", "x-minio-extract"),
        ("GET", "/photos?list-type=2&", "x-minio-extract"),
    ] {
        assert_error(&send_with_headers(&s3, method, target, "", &[(name, "true")]).await, "NotImplemented", name);
        assert_error(&send(&s3, method, &format!("{target}{name}=true"), "").await, "NotImplemented", name);
    }
    for name in [EXTRACT, "x-minio-fanout-list"] {
        assert_error(&route(&s3, signed_form(&s3, &[("key", "new"), (name, "true")])).await, "NotImplemented", name);
        let mut form = signed_form(&s3, &[("key", "new")]);
        form.headers_mut().insert(name, "true".parse().unwrap());
        assert_error(&route(&s3, form).await, "InvalidArgument", name);
    }
    for (path, name) in [("/photos", "events"), ("/photos", "replication-metrics"), ("/photos/cat", "lambdaArn")] {
        assert_error(&send(&s3, "GET", &format!("{path}?{name}=2"), "").await, "NotImplemented", name);
    }
    assert!(node.items() == before);
    assert_eq!(send_with_headers(&s3, "PUT", "/photos/files.tar", "", &[(EXTRACT, "false")]).await.status(), 200);
}

/// Regression test: such a rule was refused as malformed.
#[tokio::test]
async fn lifecycle_rule_without_a_filter_is_stored_like_one_with_an_empty_filter() {
    let (_, s3) = with_objects().await;
    let actions = "<ID>all</ID><Expiration><Days>30</Days></Expiration><NoncurrentVersionExpiration>\
                   <NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration>";
    let mut stored = Vec::new();
    for filter in ["", "<Filter/>"] {
        assert_eq!(put_rules(&s3, &[&format!("{filter}{actions}")]).await.status(), 200);
        stored.push(send(&s3, "GET", "/photos?lifecycle", "").await.into_body());
    }
    assert!(stored[0] == stored[1] && stored[0].contains("<Days>30</Days>"), "{stored:?}");
}

/// Regression test: every message said that the XML was not well-formed, and clients do not show other elements.
#[tokio::test]
async fn message_names_the_element_and_the_rule_that_is_refused() {
    let (_, s3) = with_objects().await;
    let valid = "<Expiration><Days>1</Days></Expiration>";
    for (expiration, code, cause) in [
        ("<ExpiredObjectAllVersions>true</ExpiredObjectAllVersions>", "NotImplemented", "ExpiredObjectAllVersions"),
        ("<ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker>", "MalformedXML", "ExpiredObjectDeleteMarker"),
        ("<Date>tomorrow</Date>", "MalformedXML", "invalid Date \"tomorrow\""),
        ("<Hours>1</Hours>", "MalformedXML", "unexpected element Hours"),
    ] {
        let rule = format!("<ID>logs</ID><Expiration><Days>1</Days>{expiration}</Expiration>");
        let response = put_rules(&s3, &[valid, &rule]).await;
        assert_error(&response, code, cause);
        assert!(element(&response, "Message").starts_with("rule 2 (logs): "), "{response:?}");
    }
    for (document, cause, is_xml) in [
        ("<Tagging><TagSet><Label/></TagSet></Tagging>", "unexpected element Label in TagSet", true),
        ("<Tagging/>", "TagSet is missing", true),
        ("<Tags/>", "root element Tags; use Tagging", true),
        ("<Tagging><TagSet></Tagging>", "TagSet", false),
        ("<Tagging>", "Tagging is not closed", false),
        ("<Tagging>&nbsp;</Tagging>", "nbsp", false),
        ("{\"TagSet\": []}", "one element", false),
    ] {
        let response = send(&s3, "PUT", "/photos?tagging", document).await;
        assert_error(&response, "MalformedXML", cause);
        assert_eq!(response.body().contains("not well-formed"), !is_xml, "{response:?}");
    }
}

/// Regression test: an entry of `DeleteObjects` repeated its whole key and version ID, and messages lost their end.
#[tokio::test]
async fn error_quotes_a_bounded_part_of_its_input_and_keeps_the_remedy() {
    let (_, s3) = with_objects().await;
    let huge = "x".repeat(100_000);
    let delete = |object: String| format!("<Delete><Object>{object}</Object></Delete>");
    for (method, target, body, remedy) in [
        ("POST", "/photos?delete", delete(format!("<Key>{huge}</Key>")), "1024"),
        ("POST", "/photos?delete", delete(format!("<Key>a</Key><VersionId>{huge}</VersionId>")), "use `null`"),
        ("PUT", "/photos?tagging", format!("<{huge}/>"), "use Tagging"),
        ("PUT", "/photos?policy", format!("{{\"{}\": 1}}", &huge[..10_000]), "a policy can only allow"),
    ] {
        let response = send(&s3, method, target, &body).await;
        assert!(response.body().len() < 2_000 && element(&response, "Message").contains(remedy), "{response:?}");
    }
}
