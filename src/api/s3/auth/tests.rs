//! Tests of every kind of signature against an in-memory node.

use std::sync::Arc;

use aws_lc_rs::hmac;
use axum::http::Request;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_frontend::fake_node::{SECRET, TOKEN, authorize_v4, sign_v4, wall_clock};
use quorate_frontend::sigv4::{ALGORITHM, SESSION_TOKEN, format_date, hex_digest};
use quorate_model::json::format_time;
use quorate_protocol::types::WallTime;

use crate::S3Shared;
use crate::response::{to_system_time, url_encode};
use crate::tests::{form, open, route, send};

/// A key whose canonical form differs from the one that is sent and signed.
const PATH: &str = "/photos/year=2026";
const CHECKSUM: &str = "x-amz-checksum-crc32:NhCmhg==";

/// A way to sign the upload of `hello` to [`PATH`].
type Upload = fn(&Signer) -> Request<String>;

/// A change that makes a signer invalid.
type Fault = fn(&mut Signer);

/// Every way to sign a request, with the error for one that is too old.
const UPLOADS: [(Upload, &str); 8] = [
    (Signer::hashed, "RequestTimeTooSkewed"),
    (Signer::unsigned_chunks, "RequestTimeTooSkewed"),
    (|signer| signer.signed_chunks(""), "RequestTimeTooSkewed"),
    (|signer| signer.signed_chunks("-TRAILER"), "RequestTimeTooSkewed"),
    (Signer::url_v4, "Request has expired"),
    (Signer::form_v4, "Policy expired"),
    (Signer::url_v2, "Request has expired"),
    (Signer::form_v2, "Policy expired"),
];
const VERSION_4_UPLOADS: usize = 6;

/// A client whose signatures are valid for 15 minutes.
struct Signer {
    key_id: &'static str,
    secret: &'static str,
    token: &'static str,
    date: String,
    scope: String,
    expires: u64,
}

impl Signer {
    fn at(seconds: u64) -> Self {
        let date = format_date(to_system_time(WallTime::from_millis(seconds * 1_000)));
        let scope = format!("{}/any/s3/aws4_request", &date[..8]);
        Self { key_id: TOKEN, secret: SECRET, token: "", scope, date, expires: seconds + 900 }
    }

    fn sign_v2(&self, text: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, self.secret.as_bytes());
        STANDARD.encode(hmac::sign(&key, text.as_bytes()))
    }

    /// Returns a request for a version 2 URL. `signed` is the end of the string to sign, from the `x-amz-` headers on.
    fn presign_v2(&self, method: &str, target: &str, signed: &str) -> Request<String> {
        let Self { key_id, expires, .. } = self;
        let signature = url_encode(&self.sign_v2(&format!("{method}\n\n\n{expires}\n{signed}")));
        let url = format!("{target}&AWSAccessKeyId={key_id}&Expires={expires}&Signature={signature}");
        Request::builder().method(method).uri(url).body(String::new()).unwrap()
    }

    fn sign(&self, suffix: &str, text: &str) -> String {
        sign_v4(self.secret, &self.scope, &format!("{ALGORITHM}{suffix}\n{}\n{}\n{text}", self.date, self.scope))
    }

    /// Returns a request with an `Authorization` header, and its signature.
    fn authorize(&self, payload: &str) -> (Request<String>, String) {
        let mut headers = vec![("host", "localhost"), ("x-amz-date", &self.date)];
        headers.extend(payload.starts_with("STREAMING").then_some(("x-amz-decoded-content-length", "5")));
        headers.push((SESSION_TOKEN, self.token));
        headers.extend(payload.ends_with("TRAILER").then_some(("x-amz-trailer", "x-amz-checksum-crc32")));
        let credential = format!("{}/{}", self.key_id, self.scope);
        let value = authorize_v4(self.secret, &credential, &format!("PUT\n{PATH}\n"), &headers, payload);
        let hex = value.rsplit('=').next().unwrap().to_owned();
        let request = Request::put(PATH).header("authorization", value).header("x-amz-content-sha256", payload);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        (request.body("hello".to_owned()).unwrap(), hex)
    }

    fn hashed(&self) -> Request<String> {
        self.authorize(&hex_digest(b"hello")).0
    }

    fn unsigned_chunks(&self) -> Request<String> {
        self.authorize("STREAMING-UNSIGNED-PAYLOAD-TRAILER").0.map(|_| format!("5\r\nhello\r\n0\r\n{CHECKSUM}\r\n\r\n"))
    }

    fn signed_chunks(&self, suffix: &str) -> Request<String> {
        let (request, mut hex) = self.authorize(&format!("STREAMING-{ALGORITHM}-PAYLOAD{suffix}"));
        let mut parts = Vec::new();
        for data in ["hel", "lo", ""] {
            hex = self.sign("-PAYLOAD", &format!("{hex}\n{}\n{}", hex_digest(b""), hex_digest(data.as_bytes())));
            parts.push(format!("{};chunk-signature={hex}\r\n{data}\r\n", data.len()));
        }
        if !suffix.is_empty() {
            hex = self.sign(suffix, &format!("{hex}\n{}", hex_digest(format!("{CHECKSUM}\n").as_bytes())));
            parts.push(format!("{CHECKSUM}\r\nx-amz-trailer-signature:{hex}\r\n\r\n"));
        }
        request.map(|_| parts.concat())
    }

    fn url_v4(&self) -> Request<String> {
        let query = format!(
            "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}%2F{}&X-Amz-Date={}&X-Amz-Expires=900&\
             X-Amz-Security-Token={}&X-Amz-SignedHeaders=host",
            self.key_id,
            self.scope.replace('/', "%2F"),
            self.date,
            self.token
        );
        let hash = hex_digest(format!("PUT\n{PATH}\n{query}\nhost:localhost\n\nhost\nUNSIGNED-PAYLOAD").as_bytes());
        Request::put(format!("{PATH}?{query}&X-Amz-Signature={}", self.sign("", &hash))).body("hello".into()).unwrap()
    }

    fn url_v2(&self) -> Request<String> {
        let target = format!("{PATH}?{SESSION_TOKEN}={}", self.token);
        self.presign_v2("PUT", &target, &format!("{SESSION_TOKEN}:{}\n{PATH}", self.token)).map(|_| "hello".into())
    }

    fn policy(&self) -> String {
        let fields = ["$bucket", "$key", "$x-amz-algorithm", "$x-amz-credential", "$x-amz-date", SESSION_TOKEN];
        let conditions = fields.map(|field| ["starts-with", field, ""]);
        let expiration = format_time(WallTime::from_millis(self.expires * 1_000));
        STANDARD.encode(serde_json::json!({ "expiration": expiration, "conditions": conditions }).to_string())
    }

    fn form_v4(&self) -> Request<String> {
        form(&[
            ("key", "year=2026"),
            ("policy", &self.policy()),
            ("x-amz-algorithm", ALGORITHM),
            ("x-amz-credential", &format!("{}/{}", self.key_id, self.scope)),
            ("x-amz-date", &self.date),
            (SESSION_TOKEN, self.token),
            ("x-amz-signature", &sign_v4(self.secret, &self.scope, &self.policy())),
        ])
    }

    fn form_v2(&self) -> Request<String> {
        let policy = self.policy();
        let signature = self.sign_v2(&policy);
        form(&[
            ("key", "year=2026"),
            ("policy", &policy),
            ("AWSAccessKeyId", self.key_id),
            ("signature", &signature),
            (SESSION_TOKEN, self.token),
        ])
    }
}

async fn assert_refused(s3: &Arc<S3Shared>, request: Request<String>, needle: &str) {
    let response = route(s3, request).await;
    assert!(response.status().is_client_error() && response.body().contains(needle), "{needle}: {response:?}");
    assert_eq!(send(s3, "GET", PATH, "").await.status(), 404);
}

/// Regression test: a node that knew that its clock was wrong served expired URLs, or refused valid signatures.
#[tokio::test]
async fn every_kind_of_signature_expires_by_the_corrected_clock() {
    let local = wall_clock().as_millis() / 1_000;
    for now in [local - 1_200, local + 1_200] {
        for (upload, error) in UPLOADS {
            let (node, s3) = open();
            let corrected = WallTime::from_millis(now * 1_000);
            node.set_time(corrected);
            send(&s3, "PUT", "/photos", "").await;
            assert_refused(&s3, upload(&Signer::at(now - 901)), error).await;
            let response = route(&s3, upload(&Signer::at(now - 899))).await;
            assert_eq!(send(&s3, "GET", PATH, "").await.body(), "hello", "{response:?}");
            assert_eq!(response.headers()["date"], httpdate::fmt_http_date(to_system_time(corrected)));
        }
    }
}

/// Regression test: forms accepted the signing key of any day.
#[tokio::test]
async fn every_kind_of_signature_passes_every_check() {
    const NOW: u64 = 1_753_000_000;
    let (node, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    node.set_time(WallTime::from_millis(NOW * 1_000));
    let all = &UPLOADS[..];
    let version4 = &UPLOADS[..VERSION_4_UPLOADS];
    let faults: [(_, Fault, _); _] = [
        (all, |signer| signer.key_id = "revoked", "InvalidAccessKeyId"),
        (all, |signer| signer.secret = "other", "SignatureDoesNotMatch"),
        (all, |signer| signer.token = "token", "InvalidToken"),
        (version4, |signer| signer.scope = signer.scope.replace("s3", "dynamodb"), "correct service"),
        (version4, |signer| signer.scope = Signer::at(NOW - 86_400).scope, "Date in Credential scope"),
        (version4, |signer| *signer = Signer::at(NOW + 901), "not yet current"),
        (version4, |signer| *signer = Signer { expires: NOW + 900, ..Signer::at(NOW - 7 * 86_400 - 1) }, "expired"),
    ];
    for (uploads, fault, error) in faults {
        let mut signer = Signer::at(NOW);
        fault(&mut signer);
        for (upload, _) in uploads {
            let response = route(&s3, upload(&signer)).await;
            assert!(response.status().is_client_error() && response.body().contains(error), "{error}: {response:?}");
        }
    }
    let week_old = Signer { expires: NOW, ..Signer::at(NOW - 7 * 86_400) };
    assert_eq!(route(&s3, week_old.form_v4()).await.status(), 204);
}

/// Regression test: the holder of a URL for one prefix could list all others, and that of a URL for the attributes of
/// an object could download it.
#[tokio::test]
async fn version_2_url_is_refused_for_a_bucket_and_for_attributes() {
    let (_, s3) = open();
    for path in ["/photos", "/photos/secret"] {
        send(&s3, "PUT", path, "").await;
    }
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    for (method, target, signed) in [
        ("GET", "/photos?prefix=s", "/photos/"),
        ("GET", "/photos/?list-type=2", "/photos/"),
        ("GET", "/photos?versions", "/photos?versions"),
        ("GET", "/?prefix=p", "/"),
        ("DELETE", "/photos?x-a=b", "/photos"),
        ("GET", "/photos/secret?x-amz-object-attributes=ETag", "x-amz-object-attributes:ETag\n/photos/secret"),
    ] {
        assert_refused(&s3, signer.presign_v2(method, target, signed), "version 4").await;
    }
}

#[tokio::test]
async fn version_2_url_with_an_empty_version_is_refused_for_that() {
    let (_, s3) = open();
    let target = "/photos/cat?versionId=";
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    assert_refused(&s3, signer.presign_v2("DELETE", target, target), "versionId is empty").await;
}

/// A URL for the key `a+b` must not reach the key `a b`, nor the reverse.
#[tokio::test]
async fn signature_tells_a_space_in_the_path_from_a_plus() {
    let (_, s3) = open();
    for (path, body) in [("/photos", ""), ("/photos/a%20b", "space"), ("/photos/a%2Bb", "plus")] {
        send(&s3, "PUT", path, body).await;
    }
    let Signer { date, scope, .. } = Signer::at(wall_clock().as_millis() / 1_000);
    for (signed, sent, expected) in [
        ("a%20b", "a+b", "space"),
        ("a%2Bb", "a+b", "SignatureDoesNotMatch"),
        ("a+b", "a%2Bb", "SignatureDoesNotMatch"),
        ("a+b", "a+b", "SignatureDoesNotMatch"),
    ] {
        let headers = [("host", "localhost"), ("x-amz-date", &date)];
        let target = format!("GET\n/photos/{signed}\n");
        let value = authorize_v4(SECRET, &format!("{TOKEN}/{scope}"), &target, &headers, "UNSIGNED-PAYLOAD");
        let request =
            Request::get(format!("/photos/{sent}")).header("authorization", value).header("x-amz-date", &date);
        let request = request.header("x-amz-content-sha256", "UNSIGNED-PAYLOAD").body(String::new()).unwrap();
        let response = route(&s3, request).await;
        assert!(response.body().contains(expected), "{signed}: {response:?}");
    }
}

/// boto3 signs such a URL like that of the operation without the subresource, such as `GetObject`.
#[tokio::test]
async fn version_2_url_with_an_unsigned_subresource_is_refused() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    for subresource in ["retention", "future"] {
        let request = signer.presign_v2("GET", &format!("{PATH}?{subresource}"), PATH);
        assert_refused(&s3, request, &format!("does not cover the parameter {subresource}")).await;
    }
}

/// Regression test: the holder of a URL could hide its response headers in a value, or copy from another key.
#[tokio::test]
async fn version_2_url_is_refused_if_its_signed_parts_are_rearranged() {
    let (_, s3) = open();
    for path in ["/photos", "/photos/a", "/photos/a%20"] {
        send(&s3, "PUT", path, "").await;
    }
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    let query = "response-cache-control=a%26b&response-content-type=text/plain";
    let get =
        signer.presign_v2("GET", &format!("/photos/a?{query}"), &format!("/photos/a?{}", query.replace("%26", "&")));
    let tags = signer.presign_v2("GET", "/photos/a?tagging&versionId=null", "/photos/a?tagging&versionId=null");
    let copy =
        signer.presign_v2("PUT", "/photos/b?x-amz-copy-source=photos/a", "x-amz-copy-source:photos/a\n/photos/b");
    for (request, old, new) in [
        (&get, "&response-", "%26response-"),
        (&get, "type=", "type%3D"),
        (&get, "a?", "a%3F"),
        (&get, "/plain", "/plain&response-content-type=text/html"),
        (&tags, "&versionId", "%26versionId"),
        (&copy, "photos/a&", "photos/a%20&"),
        (&copy, "photos/a&", "photos/a%0A&"),
    ] {
        assert_eq!(route(&s3, request.clone()).await.status(), 200);
        let mut changed = request.clone();
        *changed.uri_mut() = request.uri().to_string().replace(old, new).parse().unwrap();
        assert!(matches!(route(&s3, changed).await.status().as_u16(), 400 | 403), "{new}");
    }
}

/// Regression test: a file named `a&versionId=null` gave its downloader an older version of the object.
#[tokio::test]
async fn version_2_url_is_refused_if_a_selector_is_split_off_a_response_header() {
    let (_, s3) = open();
    for path in ["/photos", "/photos/a"] {
        send(&s3, "PUT", path, "").await;
    }
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    for selector in ["versionId=null", "tagging", "uploadId=1"] {
        let target = format!("/photos/a?response-content-disposition=a&{selector}");
        assert_refused(&s3, signer.presign_v2("GET", &target, &target), "cannot combine").await;
    }
}

#[tokio::test]
async fn changed_truncated_or_oversized_body_stores_nothing() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    for (request, old, new, error) in [
        (signer.hashed(), "hello", "", "XAmzContentSHA256Mismatch"),
        (signer.hashed(), "hello", &*"a".repeat(1 << 20), "XAmzContentSHA256Mismatch"),
        (signer.unsigned_chunks(), "hello", "jello", "BadDigest"),
        (signer.form_v4(), "/any/", "/other/", "SignatureDoesNotMatch"),
        (signer.signed_chunks(""), "lo\r", "la\r", "SignatureDoesNotMatch"),
        (signer.signed_chunks(""), "chunk-signature", "other", "needs a chunk-signature"),
        (signer.signed_chunks(""), "3;", "200001;", "the limit is 2097152"),
        (signer.signed_chunks("-TRAILER"), "NhCm", "AAAA", "SignatureDoesNotMatch"),
        (signer.signed_chunks("-TRAILER"), "trailer-signature", "other", "x-amz-trailer-signature is missing"),
    ] {
        assert_refused(&s3, request.map(|body| body.replace(old, new)), error).await;
    }
    for (suffix, needed) in [("", "lo"), ("-TRAILER", "trailer-signature:")] {
        let request = signer.signed_chunks(suffix);
        for length in 0..request.body().find(needed).unwrap() + needed.len() {
            assert_refused(&s3, request.clone().map(|body| body[..length].to_owned()), "<Code>").await;
        }
    }
    let mut downgraded = signer.signed_chunks("-TRAILER").map(|_| signer.unsigned_chunks().into_body());
    downgraded.headers_mut().insert("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER".parse().unwrap());
    assert_refused(&s3, downgraded, "SignatureDoesNotMatch").await;
}

#[tokio::test]
async fn error_for_a_rewritten_header_mentions_the_proxy() {
    let (_, s3) = open();
    send(&s3, "PUT", "/photos", "").await;
    let signer = Signer::at(wall_clock().as_millis() / 1_000);
    for (name, needle) in [("x-amz-decoded-content-length", "no proxy changes"), ("x-amz-meta-a", "must not add it")] {
        let mut request = signer.unsigned_chunks();
        request.headers_mut().insert(name, "05".parse().unwrap());
        assert_refused(&s3, request, needle).await;
    }
}
