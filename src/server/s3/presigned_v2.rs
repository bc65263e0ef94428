//! Presigned URLs with signature version 2, which boto3 still generates if no region is configured.
//!
//! `s3s` does not compare these signatures in constant time, so its timing reveals the length of the correct prefix.
//! This module verifies them first, in constant time.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_protocol::access::AccessPolicy;
use ring::hmac::{HMAC_SHA1_FOR_LEGACY_USE_ONLY, Key, verify};

use super::signature::QueryPairs;

/// The query parameters that signature version 2 covers, in the byte order in which they are signed.
const SIGNED_SUBRESOURCES: [&str; 25] = [
    "acl",
    "cors",
    "delete",
    "lifecycle",
    "location",
    "logging",
    "notification",
    "partNumber",
    "policy",
    "requestPayment",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "restore",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// Copies the `x-amz-*` query parameters of a version 2 presigned URL into the request headers. Clients put metadata in
/// the query but sign it as headers.
pub(super) fn copy_query_headers(query: &QueryPairs, headers: &mut HeaderMap) {
    if query.get("Signature").is_none() || query.get("AWSAccessKeyId").is_none() {
        return;
    }
    for (name, value) in query.iter().filter(|(name, _)| name.starts_with("x-amz-")) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value))
            && let Ok(entry) = headers.try_entry(name)
        {
            entry.or_insert(value);
        }
    }
}

/// Returns whether the request is a version 2 presigned URL with a wrong signature. Returns `false` for an unknown
/// access key, which is rejected later.
pub(super) fn has_invalid_signature(
    (method, uri): (&Method, &Uri),
    query: &QueryPairs,
    headers: &HeaderMap,
    policy: &AccessPolicy,
) -> bool {
    let Some(signature) = query.get("Signature") else { return false };
    let Some((_, secret)) = query.get("AWSAccessKeyId").and_then(|id| policy.access_key(id)) else { return false };
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let expires = query.get("Expires").unwrap_or_default();
    let mut signed = format!("{method}\n{}\n{}\n{expires}\n", header("content-md5"), header("content-type"));
    let mut names: Vec<&str> = headers.keys().map(axum::http::HeaderName::as_str).collect();
    names.sort_unstable();
    for name in names.into_iter().filter(|name| name.starts_with("x-amz-")) {
        let values = headers.get_all(name).iter().map(|value| value.to_str().unwrap_or_default().trim());
        signed.extend([name, ":", &values.collect::<Vec<_>>().join(","), "\n"]);
    }
    signed += uri.path();
    let resources = SIGNED_SUBRESOURCES.into_iter().filter_map(|name| Some((name, query.get(name)?)));
    for (number, (name, value)) in resources.enumerate() {
        signed += if number == 0 { "?" } else { "&" };
        signed += name;
        if !value.is_empty() {
            signed += "=";
            signed += value;
        }
    }
    let key = Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.expose().as_bytes());
    let signature = STANDARD.decode(signature).unwrap_or_default();
    verify(&key, signed.as_bytes(), &signature).is_err()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::AccessSecret;
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn boto3_presigned_url_verifies_unless_modified() {
        let secret = AccessSecret::new("b".to_owned());
        let keys = AccessPolicy::new_access_key("tests".parse().unwrap(), "a".to_owned(), secret, WallTime::default());
        let is_invalid = |method: &Method, url: &str, header: Option<&'static str>| {
            let headers = header.map(|name| (name.parse().unwrap(), "x".parse().unwrap()));
            let uri = url.parse().unwrap();
            has_invalid_signature((method, &uri), &QueryPairs::from_uri(&uri), &headers.into_iter().collect(), &keys)
        };
        // boto3.client("s3", .., aws_access_key_id="a", aws_secret_access_key="b").generate_presigned_url(..)
        let url = "/b/k?AWSAccessKeyId=a&Signature=6AV3J7mOSY2fNRDyK34yeDRA2oo%3D&Expires=1797759294";
        assert!(!is_invalid(&Method::GET, url, None));
        assert!(is_invalid(&Method::PUT, url, None));
        assert!(is_invalid(&Method::GET, url, Some("x-amz-copy-source")));
        assert!(is_invalid(&Method::GET, &url.replace("=1797", "=2797"), None));
        assert!(is_invalid(&Method::GET, &url.replace("=6AV", "=7AV"), None));
        assert!(!is_invalid(&Method::GET, "/b/k?list-type=2", None), "not a version 2 presigned URL");
    }

    #[test]
    fn presigned_query_metadata_is_copied_to_headers() {
        let taken = |url: &str| {
            let mut headers = HeaderMap::new();
            copy_query_headers(&QueryPairs::from_uri(&url.parse().unwrap()), &mut headers);
            headers.get("x-amz-meta-venue").map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(taken("/b/k?AWSAccessKeyId=a&Signature=x&x-amz-meta-venue=1%2023").as_deref(), Some("1 23"));
        assert_eq!(taken("/b/k?x-amz-meta-venue=123"), None, "unsigned parameters must be ignored");
    }
}
