//! The target for sessions, web identities and the patterns of the access policy.
//!
//! The first line of an input selects the decoder of the rest; see [`run`]. Requests and web tokens are signed after
//! their mutation, so that they reach the parsers behind authentication.

use std::net::Ipv4Addr;
use std::sync::Arc;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_frontend::HttpPeer;
use quorate_frontend::access::{S3Action, S3Actions, SessionPolicy};
use quorate_frontend::fake_node::{FakeBackend, SECRET, TOKEN, authorize_v4};
use quorate_frontend::sigv4::{SESSION_TOKEN, Signature, SignatureError, Verifier, hex_digest};
use quorate_protocol::access::{
    AccessLevel, AccessPolicy, AccessSecret, ClaimText, GrantIndex, Issuer, KeySource, Principal, Resource,
    ResourcePattern, SubjectPattern, TrustRule,
};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::ClientInterface;
use quorate_s3::S3Shared;
use quorate_sts::{KeySet, StsService};
use serde_json::json;

use crate::split_once;

const NOW: WallTime = WallTime::from_millis(1_753_000_000_000);
const DATE: &str = "20250720T082640Z";

pub(crate) fn decode(input: &Bytes) {
    run(input);
}

/// Runs the decoder that the first line selects, and returns whether it has accepted the rest.
pub(crate) fn run(input: &[u8]) -> bool {
    let Some((decoder, rest)) = split_once(input, b"\n") else { return false };
    match decoder {
        b"grant" => str::from_utf8(rest).is_ok_and(check_grant),
        b"subject" => str::from_utf8(rest).is_ok_and(check_subject),
        b"policy" => str::from_utf8(rest).is_ok_and(check_policy),
        b"key-set" => KeySet::parse(rest).is_ok(),
        b"session-token" => {
            check_session_token(rest);
            false
        }
        b"sts" => post(node(), rest),
        b"web-token" => check_web_token(rest),
        _ => false,
    }
}

/// Checks that a pattern has one spelling, and that a folder covers neither its bucket nor its neighbor.
fn check_grant(text: &str) -> bool {
    let Ok(pattern) = text.parse::<ResourcePattern>() else { return false };
    assert_eq!(pattern.to_string(), text);
    let folder = text.strip_prefix("bucket:").and_then(|path| path.strip_suffix('*')?.split_once('/'));
    if let Some((bucket, folder)) = folder {
        let policy =
            AccessPolicy::default().grant_change(&Principal::wildcard(), &[pattern], Some(AccessLevel::Read), NOW);
        let index = GrantIndex::new(&policy);
        let may_read = |key: &str| index.allowed("shop", Resource::Object { bucket, key }, AccessLevel::Read);
        assert!(may_read(&format!("{folder}key")));
        assert!(folder.strip_suffix('/').is_none_or(|name| !may_read(&format!("{name}-private/key"))));
        assert!(!index.allowed("shop", Resource::Bucket(bucket), AccessLevel::Read));
    }
    true
}

fn check_subject(text: &str) -> bool {
    let Ok(pattern) = text.parse::<SubjectPattern>() else { return false };
    assert_eq!(pattern.to_string(), text);
    if let Some((prefix, rest)) = text.split_once('*') {
        assert!(rest.is_empty() && prefix.ends_with([':', '/']) && prefix.matches([':', '/']).count() >= 2);
    }
    true
}

/// Checks that a policy allows nothing outside S3, and two actions exactly if it allows each of them.
fn check_policy(document: &str) -> bool {
    let Ok(policy) = SessionPolicy::parse(document) else { return false };
    let get = S3Actions::from(S3Action::GetObject);
    let list = S3Actions::from(S3Action::ListBucket);
    // The strings of the document are likely to match its patterns.
    for text in document.split('"').map(|text| text.trim_start_matches("arn:aws:s3:::")) {
        let (bucket, key) = text.split_once('/').unwrap_or((text, ""));
        for resource in
            [Resource::Object { bucket, key }, Resource::Listing { bucket: "lake", prefix: text, delimiter: "" }]
        {
            assert_eq!(
                policy.allows(get | list, resource),
                policy.allows(get, resource) && policy.allows(list, resource)
            );
            assert!(!policy.allows(S3Actions::NONE, resource));
        }
        assert!(!policy.allows(get, Resource::DynamoDb(text)));
    }
    true
}

fn node() -> FakeBackend {
    let node = FakeBackend::new();
    node.set_time(NOW);
    node
}

/// Checks that the bytes of a token that no node has issued are refused for the access key ID `ASIA`.
fn check_session_token(bytes: &[u8]) {
    let token = format!("quorate_session_{}", URL_SAFE_NO_PAD.encode(bytes));
    let mut headers = HeaderMap::new();
    headers.insert(SESSION_TOKEN, HeaderValue::from_str(&token).expect("base64 is valid in a header"));
    let result = Verifier::new(Arc::new(node())).validate(&Signature::version2("ASIA", "", NOW), &headers);
    assert_eq!(result, Err(SignatureError::SessionToken));
}

/// Sends a signed form to STS, and checks that an error blames the request. Returns whether it has succeeded.
fn post(node: FakeBackend, form: &[u8]) -> bool {
    let headers = [("host", "sts"), ("x-amz-date", DATE)];
    let credential = format!("{TOKEN}/20250720/any/sts/aws4_request");
    let authorization = authorize_v4(SECRET, &credential, "POST\n/\n", &headers, &hex_digest(form));
    let request = headers.into_iter().fold(Request::post("/"), |request, (name, value)| request.header(name, value));
    let request =
        request.header("authorization", authorization).header("content-type", "application/x-www-form-urlencoded");
    let request = request.body(Body::from(form.to_vec())).expect("the headers are valid");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime can be created").block_on(async {
        let node = Arc::new(node);
        let s3 = S3Shared::new(node.clone(), None).router(Box::new(|| true));
        let router = StsService::new(node, "000000000000").router(s3, ClientInterface::S3);
        let (head, body) = router.route(HttpPeer::from_ip(Ipv4Addr::LOCALHOST.into()), request).await.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.expect("the node does not fail");
        assert!(matches!(head.status.as_u16(), 200 | 400 | 403), "{}", body.escape_ascii());
        assert!(body.starts_with(b"<") && !body.iter().any(u8::is_ascii_control), "{}", body.escape_ascii());
        head.status.is_success()
    })
}

/// Exchanges a token whose header is the first line of `text`, and whose claims are the rest. The issuer `issuer` has
/// the key `1`, and its subject `pod` is trusted for the audience `quorate`.
fn check_web_token(text: &[u8]) -> bool {
    let Some((header, claims)) = split_once(text, b"\n") else { return false };
    let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("the system provides entropy");
    let public: &[u8] = key.public_key().as_ref();
    let [x, y] = [&public[1..33], &public[33..]].map(|part| URL_SAFE_NO_PAD.encode(part));
    let keys = json!({ "keys": [{ "kid": "1", "kty": "EC", "crv": "P-256", "x": x, "y": y }] }).to_string();
    let [url, audience, subject] =
        ["issuer", "quorate", "pod"].map(|claim| claim.parse::<ClaimText>().expect("a valid claim"));
    let rule = TrustRule { issuer: url.clone(), audience, subject: subject.try_into().expect("a valid subject") };
    let principal = "shop".parse().expect("a valid principal");
    let node = node();
    node.change_policy(AccessPolicy::default().issuer_change(Issuer { url, keys: KeySource::Stored(keys) }, NOW, 1));
    node.change_policy(AccessPolicy::new_trust_rule(principal, rule, AccessSecret::new(SECRET.to_owned()), NOW, 1));

    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let exchange = |signature: &[u8]| {
        let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature));
        post(node.clone(), format!("Action=AssumeRoleWithWebIdentity&WebIdentityToken={token}").as_bytes())
    };
    assert!(!exchange(&[]), "a token without a signature was accepted");
    let signature = key.sign(&SystemRandom::new(), message.as_bytes()).expect("the key can sign");
    exchange(signature.as_ref())
}
