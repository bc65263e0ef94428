//! Requests that take long: their early responses, and the request slots that they hold.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::Response;
use futures_util::FutureExt as _;
use quorate_frontend::fake_node::{FakeBackend, ScriptedReply};
use quorate_protocol::wire::FailureCode;

use super::{element, open, read_body, send, signed_request, start};
use crate::S3Shared;
use crate::keep_alive::KeepAliveTimes;
use crate::transfer::budget::BufferUse;
use crate::xml::DECLARATION;

const TICK: Duration = Duration::from_millis(1);
/// A reply that comes after the timers of a keep-alive. Only this order matters, because timers fire in order.
const LATE_REPLY: ScriptedReply = ScriptedReply::Delay(Duration::from_millis(50));
const DELETE_CAT: &str = "<Delete><Object><Key>cat</Key></Object></Delete>";

/// Returns a node with the bucket `photos`, for which a [`LATE_REPLY`] makes an operation slow.
async fn open_impatient() -> (FakeBackend, Arc<S3Shared>) {
    let (node, mut s3) = open();
    Arc::get_mut(&mut s3).unwrap().keep_alive =
        KeepAliveTimes { prepare_delay: TICK, status_delay: TICK, space_interval: TICK };
    send(&s3, "PUT", "/photos", "").await;
    (node, s3)
}

/// Sends a `POST` whose first read is late, and returns as soon as its response begins.
async fn post_slowly(node: &FakeBackend, s3: &Arc<S3Shared>, target: &str, body: &str) -> Response<Body> {
    node.script(LATE_REPLY);
    start(s3.router(Box::new(|| true)), signed_request(s3, "POST", target, body, &[])).await
}

/// Returns whether a response began before its document was known.
fn is_early(response: &Response<Body>) -> bool {
    response.body().size_hint().exact().is_none()
}

#[tokio::test]
async fn slow_delete_objects_sends_white_space_and_then_its_result() {
    let (node, s3) = open_impatient().await;
    send(&s3, "PUT", "/photos/cat", "old").await;
    let response = post_slowly(&node, &s3, "/photos?delete", DELETE_CAT).await;
    assert!(response.status() == 200 && is_early(&response), "{response:?}");
    node.script(LATE_REPLY);
    let response = read_body(response).await;
    let rest = response.body().strip_prefix(DECLARATION).unwrap();
    assert!(rest.starts_with(' ') && rest.trim_start().starts_with("<DeleteResult"), "{rest}");
    assert!(rest.contains("<Deleted><Key>cat</Key>"), "{rest}");
    assert_eq!(send(&s3, "GET", "/photos/cat", "").await.status(), 404);
}

#[tokio::test]
async fn outage_after_the_early_response_of_delete_objects_fails_its_entries() {
    let (node, s3) = open_impatient().await;
    let response = post_slowly(&node, &s3, "/photos?delete", DELETE_CAT).await;
    node.script(ScriptedReply::Unavailable(FailureCode::Stopping));
    let response = read_body(response).await;
    assert!(response.status() == 200 && response.body().contains("<DeleteResult"), "{response:?}");
    assert_eq!([element(&response, "Code"), element(&response, "Key")], ["ServiceUnavailable", "cat"]);
}

#[tokio::test]
async fn slow_completion_responds_early_unless_it_must_name_a_version() {
    for is_versioned in [false, true] {
        let (node, s3) = open_impatient().await;
        if is_versioned {
            let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            assert_eq!(send(&s3, "PUT", "/photos?versioning", enabled).await.status(), 200);
        }
        let created = send(&s3, "POST", "/photos/cat?uploads", "").await;
        let target = format!("/photos/cat?uploadId={}", element(&created, "UploadId"));
        let part = send(&s3, "PUT", &format!("{target}&partNumber=1"), "bytes").await;
        let etag = part.headers()["etag"].to_str().unwrap();
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
        let document = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
        let response = post_slowly(&node, &s3, &target, &document).await;
        assert_eq!(is_early(&response), !is_versioned);
        assert_eq!(response.headers().contains_key("x-amz-version-id"), is_versioned);
        assert_eq!(element(&read_body(response).await, "Key"), "cat");
        assert_eq!(send(&s3, "GET", "/photos/cat", "").await.body(), "bytes");
    }
}

/// Regression test: uploads took their request slots first, so a node that only lacked memory refused reads.
#[tokio::test]
async fn uploads_that_wait_for_memory_hold_no_request_slot() {
    const UPLOADS: usize = 512;
    let (node, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let client = node.last_client();
    let mut charges = Vec::new();
    for bytes in [128 << 10, 512, 1] {
        charges.extend(std::iter::from_fn(|| s3.transfers.try_reserve(&client, bytes, BufferUse::Body)));
    }
    let router = s3.router(Box::new(|| true));
    let submitted = node.submitted();
    // They are more than the slots of a client. Each is polled once, so it keeps whatever it has taken.
    let mut uploads = Vec::new();
    for _ in 0..UPLOADS {
        let mut upload = start(router.clone(), signed_request(&s3, "PUT", "/photos/cat", "x", &[]));
        assert!(upload.as_mut().now_or_never().is_none());
        uploads.push(upload);
    }
    assert_eq!(node.submitted(), submitted, "no upload has got memory");
    assert_eq!(start(router, signed_request(&s3, "HEAD", "/photos", "", &[])).await.status(), 200);
    drop(charges);
    assert_eq!(uploads.pop().unwrap().await.status(), 200);
}
