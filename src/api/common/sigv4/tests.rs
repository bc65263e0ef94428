//! The examples that AWS publishes, and the limits of the verifier.

use std::sync::Arc;

use axum::http::Request;
use quorate_protocol::access::AccessSecret;

use super::verifier::SIGNING_KEYS_MAX;
use super::*;
use crate::fake_node::{FakeBackend, TOKEN, sign_v4};

/// The secret, scope and date of the examples in the Amazon S3 API reference.
const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const SCOPE: &str = "20130524/us-east-1/s3/aws4_request";
const DATE: &str = "20130524T000000Z";
const DATE_MILLIS: u64 = 1_369_353_600_000;
const HOST: (&str, &str) = ("host", "examplebucket.s3.amazonaws.com");

/// Returns a verifier whose clock is `age_ms` past [`DATE`].
fn verifier(age_ms: i64) -> Verifier {
    let node = FakeBackend::new();
    node.set_secret(SECRET);
    node.set_time(WallTime::from_millis(DATE_MILLIS.saturating_add_signed(age_ms)));
    Verifier::new(Arc::new(node))
}

fn parameters(query: &str) -> Vec<(String, String)> {
    let pairs = query.split_terminator('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Verifies an S3 request in which all headers are signed.
fn verify_s3(line: &str, headers: &[(&str, &str)], payload: &str, hex: &str) -> Result<ChunkVerifier, SignatureError> {
    let (method, uri) = line.split_once(' ').unwrap();
    let headers = [headers, &[("x-amz-date", DATE), ("x-amz-content-sha256", payload)]].concat();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let authorization = format!("{ALGORITHM} Credential={TOKEN}/{SCOPE},SignedHeaders={names},Signature={hex}");
    let request = Request::builder().method(method).uri(uri).header("authorization", authorization);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let (head, ()) = request.body(()).unwrap().into_parts();
    let signature = Signature::from_headers(AwsService::S3, &head.headers)?;
    let request = SignedRequest { head: &head, query: &parameters(head.uri.query().unwrap_or_default()), payload };
    let (_, key) = verifier(0).verify(&signature, &head.headers, &SignedContent::Request(request))?;
    Ok(ChunkVerifier::new(&signature, key))
}

/// The cases `get-vanilla`, `post-vanilla`, `get-header-value-trim` and `get-header-key-duplicate` of AWS's test suite.
#[test]
fn signatures_of_the_published_test_suite_verify() {
    let secret = AccessSecret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned());
    let trim = [("my-header1", " value1"), ("my-header2", "\"a   b   c\"")];
    let duplicate = [("my-header1", "value2"), ("my-header1", "value2"), ("my-header1", "value1")];
    let cases: [(_, &[(&str, &str)], _, _); 4] = [
        ("GET", &[], "", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
        ("POST", &[], "", "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"),
        ("GET", &trim, "my-header1;my-header2;", "acc3ed3afb60bb290fc8d2dd0098b9911fcaa05412b367055dee359757a9c736"),
        ("GET", &duplicate, "my-header1;", "c9d5ea9f3f72853aea855b47ea873832890dbdd183b4468f858259531a5138ea"),
    ];
    for (method, headers, names, hex) in cases {
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=host;{names}x-amz-date, Signature={hex}"
        );
        let request = Request::builder()
            .method(method)
            .header("host", "example.amazonaws.com")
            .header("x-amz-date", "20150830T123600Z")
            .header("authorization", authorization);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (request, ()) = request.body(()).unwrap().into_parts();
        let signature = Signature::from_headers(AwsService::DynamoDb, &request.headers).unwrap();
        let scope = signature.scope.unwrap();
        let key = SigningKey::derive(&secret, scope.text);
        let matches = |body: &[u8]| {
            SignedRequest { head: &request, query: &[], payload: &hex_digest(body) }.matches(&signature, &scope, &key)
        };
        assert!(matches(b"") && !matches(b" "));
    }
}

#[test]
fn published_s3_requests_verify_unless_changed() {
    let get = [HOST, ("range", "bytes=0-9")];
    let put = [HOST, ("date", "Fri, 24 May 2013 00:00:00 GMT"), ("x-amz-storage-class", "REDUCED_REDUNDANCY")];
    let text = "Welcome to Amazon S3.";
    let cases: [(_, &[(&str, &str)], _, _); 4] = [
        ("GET /test.txt", &get, "", "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"),
        ("PUT /test$file.text", &put, text, "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"),
        ("GET /?lifecycle", &[HOST], "", "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
        ("GET /?prefix=J&max-keys=2", &[HOST], "", "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
    ];
    for (line, headers, body, hex) in cases {
        let payload = hex_digest(body.as_bytes());
        verify_s3(line, headers, &payload, hex).expect(line);
        for changed in [format!("X{line}"), format!("{line}x"), line.replace('/', "//"), line.replace('/', "/./")] {
            assert!(verify_s3(&changed, headers, &payload, hex).is_err(), "{changed}");
        }
        assert!(verify_s3(line, headers, &payload, &hex.to_uppercase()).is_err());
        assert!(verify_s3(line, &headers[1..], &payload, hex).is_err());
        assert!(verify_s3(line, headers, "UNSIGNED-PAYLOAD", hex).is_err());
    }
}

#[test]
fn published_presigned_url_verifies_within_its_lifetime() {
    let url = format!(
        "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE/{SCOPE}&X-Amz-Date={DATE}&\
         X-Amz-Expires=86400&\
         X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404"
    );
    let (head, ()) = Request::get("/test.txt").header(HOST.0, HOST.1).body(()).unwrap().into_parts();
    let verify = |url: &str, age_ms| {
        let query = parameters(url);
        let signature = Signature { key_id: TOKEN, ..Signature::from_query(AwsService::S3, &query)? };
        let request = SignedRequest { head: &head, query: &query, payload: "UNSIGNED-PAYLOAD" };
        verifier(age_ms).verify(&signature, &head.headers, &SignedContent::Request(request)).map(drop)
    };
    assert_eq!(verify(&url, -900_000).and(verify(&url, 86_400_000)), Ok(()));
    assert!(matches!(verify(&url, -900_001), Err(SignatureError::TooNew { .. })));
    assert_eq!(verify(&url, 86_400_001), Err(SignatureError::Expired));
    for (old, new, expected) in [
        ("86400", "604800", SignatureError::Mismatch),
        ("86400", "604801", SignatureError::InvalidLifetime),
        ("=host", "=host&acl", SignatureError::Mismatch),
        ("=host", "=host;a;host", SignatureError::InvalidHeaderList),
        ("aeeed", "Aeeed", SignatureError::InvalidHex),
        ("/s3/", "/dynamodb/", SignatureError::WrongService(AwsService::S3)),
        ("0524/", "0523/", SignatureError::WrongScopeDate),
    ] {
        assert_eq!(verify(&url.replace(old, new), 0), Err(expected));
    }
}

/// Verifies the published upload of 65 KiB, given the signatures of the request and of its three chunks.
fn verify_upload(header: (&str, &str), payload: &str, [seed, chunks @ ..]: [&str; 4]) -> ChunkVerifier {
    let headers = [
        header,
        ("host", "s3.amazonaws.com"),
        ("content-encoding", "aws-chunked"),
        ("x-amz-decoded-content-length", "66560"),
        ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
    ];
    let mut verifier = verify_s3("PUT /examplebucket/chunkObject.txt", &headers, payload, seed).unwrap();
    verifier.verify_chunk(&[], chunks[2]).expect_err("chunks were skipped");
    for (length, hex) in [65_536, 1_024, 0].into_iter().zip(chunks) {
        verifier.verify_chunk(&vec![b'a'; length + 1], hex).expect_err("the chunk was changed");
        verifier.verify_chunk(&vec![b'a'; length], hex).unwrap();
        verifier.verify_chunk(&vec![b'a'; length], hex).expect_err("the chunk was repeated");
    }
    verifier
}

#[test]
fn published_chunks_verify_only_in_their_order() {
    let signatures = [
        "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    ];
    verify_upload(("content-length", "66824"), "STREAMING-AWS4-HMAC-SHA256-PAYLOAD", signatures);
}

#[test]
fn published_trailer_verifies_unless_changed() {
    let signatures = [
        "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
        "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
    ];
    let name = "x-amz-checksum-crc32c";
    let mut verifier = verify_upload(("x-amz-trailer", name), "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER", signatures);
    let trailers = |value: &str| HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
    let hex = "d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435";
    verifier.verify_trailers(&trailers("AAAAAA=="), hex).unwrap_err();
    verifier.verify_trailers(&trailers("sOO8/Q=="), hex).unwrap();
}

#[test]
fn signing_keys_are_bounded_and_follow_the_secret() {
    let verifier = verifier(0);
    let verify = |region: usize, secret: &str| {
        let credential = format!("key/20130524/{region}/s3/aws4_request");
        let scope = Signature::version4(AwsService::S3, &credential, DATE, None, "").unwrap().scope.unwrap();
        let hex = sign_v4(SECRET, scope.text, "policy");
        verifier
            .signing_key(&scope, &AccessSecret::new(secret.to_owned()), &|key| key.verify(b"policy", &hex))
            .is_some()
    };
    assert!(!verify(0, "other"));
    assert_eq!(verifier.cached_keys(), 0);
    assert!(verify(0, SECRET));
    assert!(!verify(0, "replaced"));
    assert!((0..=SIGNING_KEYS_MAX).all(|region| verify(region, SECRET)));
    assert!(verifier.cached_keys() <= SIGNING_KEYS_MAX);
}
