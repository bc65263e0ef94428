//! Tests of routing, parameters, signatures and `AssumeRole`.

use axum::body::Body;
use axum::extract::Request;
use quorate_frontend::fake_node::FakeBackend;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::types::WallTime;

use super::{FORM, Key, NOW_SECONDS, POLICY, TestNode, encode, unsigned};

#[tokio::test]
async fn only_requests_in_the_query_protocol_are_taken_from_the_other_api() {
    let node = TestNode::start();
    for (method, uri, content_type, target, is_sts) in [
        ("POST", "/", FORM, None, true),
        ("POST", "/", "Application/X-WWW-Form-Urlencoded", None, true),
        ("POST", "/?Version=2011-06-15&Action=AssumeRole", "text/plain", None, true),
        ("POST", "/", FORM, Some("DynamoDB_20120810.ListTables"), false),
        ("POST", "/", "multipart/form-data; boundary=b", None, false),
        ("POST", "/?delete", FORM, None, false),
        ("POST", "/?x-id=DeleteObjects&delete=", FORM, None, false),
        ("POST", "/lake?Action=AssumeRole", FORM, None, false),
        ("GET", "/?Action=GetCallerIdentity", FORM, None, false),
        ("PUT", "/", FORM, None, false),
    ] {
        let mut request = Request::builder().method(method).uri(uri).header("content-type", content_type);
        if let Some(target) = target {
            request = request.header("x-amz-target", target);
        }
        let reply = node.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(reply.body != "other API", is_sts, "{method} {uri} {content_type}");
    }
}

#[tokio::test]
async fn caller_identity_is_that_of_the_key_or_the_session() {
    let node = TestNode::start();
    let key = Key::permanent();
    let reply = node.identify(&key).await;
    assert!(reply.body.starts_with("<GetCallerIdentityResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\">"));
    assert_eq!([reply.text("Arn"), reply.text("Account")], ["arn:aws:iam::123456789012:user/etl", "123456789012"]);
    let assumed = node.send(node.sign(&key, "Action=AssumeRole", "RoleSessionName=job%401")).await;
    let reply = node.identify(&assumed.session()).await;
    assert_eq!([reply.text("Arn"), assumed.text("Arn")], ["arn:aws:sts::123456789012:assumed-role/etl/job@1"; 2]);
    assert_eq!(node.backend.submitted(), 0, "a session reads and writes no item");
}

#[tokio::test]
async fn unknown_repeated_or_invalid_parameters_are_refused_by_name() {
    let node = TestNode::start();
    let key = Key::permanent();
    for action in ["GetSessionToken", "GetFederationToken", "AssumeRoleWithSAML", "AssumeRoleWithLDAPIdentity"] {
        node.send(unsigned("", &format!("Action={action}"))).await.assert_error(400, "InvalidAction", action);
    }
    node.send(unsigned("", "")).await.assert_error(400, "InvalidAction", "Action is missing");
    node.assume_role(&key, &[("Version", "1")]).await.assert_error(400, "InvalidAction", "Version");
    let too_many = "a=&".repeat(201);
    let too_long = "a".repeat(33 << 10);
    for (body, needle) in [
        ("PolicyArns.member.1.arn=a", "PolicyArns.member.1.arn"),
        ("SerialNumber=1", "MFA"),
        ("policy=1", "policy is not supported"),
        ("TagsMore.member.1=a", "TagsMore"),
        ("%3Cb%3E=1", "(invalid name)"),
        ("Action=AssumeRole", "Action is repeated"),
        ("Policy=a&Policy=b", "Policy is repeated"),
        ("Policy=%ff", "Policy must be UTF-8"),
        ("RoleSessionName=a%0Ab", "RoleSessionName"),
        ("DurationSeconds=899", "DurationSeconds"),
        ("DurationSeconds=1h", "DurationSeconds"),
        (too_many.as_str(), "more than 200"),
        (too_long.as_str(), "32768 bytes"),
    ] {
        node.send(node.sign(&key, "Action=AssumeRole", body)).await.assert_error(400, "ValidationError", needle);
    }
    let ignored =
        "ExternalId=a&SourceIdentity=b&Tags.member.1.Key=c&Tags.member.1.Value=d&TransitiveTagKeys=&PolicyArns=";
    assert_eq!(node.send(node.sign(&key, "Action=AssumeRole", ignored)).await.status, 200);
}

#[tokio::test]
async fn invalid_policy_starts_no_session_and_its_error_is_escaped() {
    let node = TestNode::start();
    let key = Key::permanent();
    for (policy, code, needle) in [
        (String::new(), "MalformedPolicyDocument", "invalid JSON"),
        (POLICY.replace("Action", "NotAction"), "MalformedPolicyDocument", "NotAction"),
        (POLICY.replace("Action", r"<b>&\u0000"), "MalformedPolicyDocument", "&lt;b&gt;&amp;\u{fffd} is not"),
        (format!("{POLICY:2049}"), "PackedPolicyTooLarge", "2049 bytes"),
    ] {
        let reply = node.assume_role(&key, &[("Policy", policy.as_str())]).await;
        reply.assert_error(400, code, needle);
        assert!(reply.body.starts_with("<ErrorResponse xmlns=") && !reply.text("RequestId").is_empty());
        assert_eq!(reply.text("Type"), "Sender");
    }
}

#[tokio::test]
async fn signature_covers_the_body_the_query_and_the_service() {
    let node = TestNode::start();
    let key = Key::permanent();
    let body = encode(&[("Action", "AssumeRole"), ("Policy", POLICY)]);
    assert_eq!(node.send(node.sign(&key, "", &body)).await.status, 200);
    let mut without_policy = node.sign(&key, "", &body).map(|_| Body::from("Action=AssumeRole"));
    without_policy.headers_mut().insert("x-amz-content-sha256", "UNSIGNED-PAYLOAD".parse().unwrap());
    let mut without_query = node.sign(&key, "DurationSeconds=900", &body);
    *without_query.uri_mut() = "/".parse().unwrap();
    let unknown = Key { id: "unknown".to_owned(), ..Key::permanent() };
    let foreign = Key { token: "foreign".to_owned(), ..Key::permanent() };
    for (request, code) in [
        (without_policy, "SignatureDoesNotMatch"),
        (without_query, "SignatureDoesNotMatch"),
        (node.sign_for("s3", &key, "", &body), "SignatureDoesNotMatch"),
        (node.sign(&unknown, "", &body), "InvalidClientTokenId"),
        (node.sign(&foreign, "", &body), "InvalidClientTokenId"),
        (unsigned("", &body), "MissingAuthenticationToken"),
    ] {
        node.send(request).await.assert_error(403, code, "");
    }
}

#[tokio::test]
async fn role_must_be_the_callers_own_and_the_error_names_it() {
    let node = TestNode::start();
    let key = Key::permanent();
    for arn in ["arn:aws:iam::123456789012:role/etl", "arn:aws-cn:iam::0:role/etl"] {
        assert_eq!(node.assume_role(&key, &[("RoleArn", arn)]).await.status, 200, "{arn}");
    }
    for arn in ["arn:aws:iam::0:role/readonly", "arn:aws:iam::0:role/not-etl", "arn:aws:iam::0:user/etl", "etl", ""] {
        let reply = node.assume_role(&key, &[("RoleArn", arn)]).await;
        reply.assert_error(403, "AccessDenied", "arn:aws:iam::123456789012:role/etl");
    }
}

#[tokio::test]
async fn session_lasts_as_requested_up_to_12_hours() {
    let node = TestNode::start();
    let key = Key::permanent();
    assert_eq!(node.assume_role(&key, &[]).await.text("Expiration"), "2025-07-20T09:26:40Z");
    let week = node.assume_role(&key, &[("DurationSeconds", "604800")]).await;
    assert_eq!(week.text("Expiration"), "2025-07-20T20:26:40Z");
    let short = node.assume_role(&key, &[("DurationSeconds", "900")]).await;
    assert_eq!(short.text("Expiration"), "2025-07-20T08:41:40Z");
    node.backend.set_time(WallTime::from_millis((NOW_SECONDS + 900) * 1000));
    node.identify(&short.session()).await.assert_error(403, "ExpiredToken", "expired");
    assert_eq!(node.identify(&week.session()).await.status, 200);
    node.backend.change_policy(AccessPolicy::credential_revocation(key.id));
    node.identify(&week.session()).await.assert_error(403, "InvalidClientTokenId", "revoked");
}

#[tokio::test]
async fn session_of_an_access_key_cannot_start_another() {
    let node = TestNode::start();
    let session = node.assume_role(&Key::permanent(), &[]).await.session();
    node.assume_role(&session, &[]).await.assert_error(403, "AccessDenied", "cannot start another");
}

#[tokio::test]
async fn sessions_count_toward_the_rate_quota_of_their_principal() {
    let node = TestNode::start();
    node.backend.set_quota(1);
    let session = node.assume_role(&Key::permanent(), &[]).await.session();
    node.identify(&session).await.assert_error(400, "Throttling", "rate quota");
}

#[tokio::test]
async fn only_the_caller_identity_is_served_before_level_5() {
    let node =
        TestNode::new(FakeBackend::new().with_view(|view| view.formats = ClusterFormats::at(FormatLevel::OLDEST)));
    let key = Key::permanent();
    assert_eq!(node.identify(&key).await.status, 200);
    for body in ["Action=AssumeRole", "Action=AssumeRoleWithWebIdentity&WebIdentityToken=a"] {
        node.send(node.sign(&key, "", body)).await.assert_error(400, "InvalidAction", "enable-formats");
    }
    let reply = TestNode::new(FakeBackend::uninitialized()).identify(&key).await;
    assert_eq!((reply.status, reply.text("Type")), (503, "Receiver"));
}
