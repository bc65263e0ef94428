//! Signature checks that `s3s` does not perform.
//!
//! Signature version 4 covers only the headers that it lists, so a proxy or the holder of a presigned URL could add
//! others. For example, `x-amz-copy-source` turns an upload into a copy. All `x-amz-*` headers must therefore be
//! signed.
//!
//! Version 2 covers all such headers, but not always a time. Its presigned URLs expire and are accepted. Requests with
//! a version 2 `Authorization` header are rejected, because an eavesdropper could replay them indefinitely.

use axum::extract::Query;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, Uri, header};
use s3s::{S3Result, s3_error};

/// Maximum validity of a version 4 presigned URL in seconds: seven days, as in AWS.
const PRESIGNED_SECONDS_MAX: u32 = 7 * 24 * 60 * 60;
/// The name prefix of S3-specific headers, which must be signed.
const AMZ_PREFIX: &str = "x-amz-";
/// The header that carries the SHA-256 hash of an S3 request body. The request signature need not cover this header,
/// because a wrong hash is detected anyway and URLs are presigned before the body exists.
const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// The query parameters of an S3 request, parsed once for both the service and the authorizer.
#[derive(Debug, Clone)]
pub(super) struct QueryPairs(Vec<(String, String)>);

impl QueryPairs {
    pub(super) fn from_uri(uri: &Uri) -> Self {
        Self(Query::try_from_uri(uri).map(|query| query.0).unwrap_or_default())
    }

    pub(super) fn get(&self, wanted: &str) -> Option<&str> {
        self.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// Returns an S3 error code and message for form uploads and version 2 `Authorization` headers, which are rejected
/// before their signature or body is read.
pub(super) fn precheck(method: &Method, headers: &HeaderMap) -> Option<(&'static str, &'static str)> {
    let starts_with = |name, prefix: &str| {
        let value = headers.get(name).map(axum::http::HeaderValue::as_bytes).unwrap_or_default();
        value.get(..prefix.len()).is_some_and(|found| found.eq_ignore_ascii_case(prefix.as_bytes()))
    };
    if *method == Method::POST && starts_with(header::CONTENT_TYPE, "multipart/form-data") {
        return Some((
            "NotImplemented",
            "browser form uploads (POST Object) are not supported; use PUT with a presigned URL",
        ));
    }
    let is_v2 = starts_with(AUTHORIZATION, "AWS ");
    is_v2.then_some((
        "InvalidRequest",
        "signature version 2 is not supported; sign requests with AWS4-HMAC-SHA256 (signature version 4)",
    ))
}

/// Rejects version 4 requests with unsigned `x-amz-*` headers or an excessive expiry. The signature must already be
/// verified.
pub(super) fn check(query: &QueryPairs, headers: &HeaderMap) -> S3Result<()> {
    if query.get("Signature").is_some() {
        return Ok(());
    }
    let signed = if query.get("X-Amz-Signature").is_some() {
        let expires = query.get("X-Amz-Expires").and_then(|seconds| seconds.parse::<u32>().ok());
        if expires.is_none_or(|seconds| seconds > PRESIGNED_SECONDS_MAX) {
            return Err(s3_error!(InvalidRequest, "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds"));
        }
        query.get("X-Amz-SignedHeaders")
    } else {
        let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Some(signed_headers(authorization)?)
    };
    let signed: Vec<&str> = signed.unwrap_or_default().split(';').collect();
    let is_unsigned = |name: &&str| name.starts_with(AMZ_PREFIX) && *name != CONTENT_SHA256 && !signed.contains(name);
    match headers.keys().map(header::HeaderName::as_str).find(is_unsigned) {
        Some(name) => Err(s3_error!(AccessDenied, "header {name} must be included in the request signature")),
        None => Ok(()),
    }
}

/// Returns the list of signed headers exactly as `s3s` reads it from an `Authorization` header.
///
/// The signature does not cover this header itself. `s3s` accepts any text as the algorithm and skips listed headers
/// that are absent, so a looser parser could be made to find names that were never signed.
fn signed_headers(authorization: &str) -> S3Result<&str> {
    let mut parts = authorization.split("SignedHeaders=").skip(1);
    match (parts.next().and_then(|rest| rest.split_once(',')), parts.next()) {
        (Some((list, _)), None) if authorization.starts_with("AWS4-HMAC-SHA256 ") => Ok(list),
        _ => Err(s3_error!(AuthorizationHeaderMalformed, "use AWS4-HMAC-SHA256 with one list of signed headers")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn verify(uri: &str, found: &[(&'static str, &'static str)]) -> Result<(), String> {
        check(&QueryPairs::from_uri(&uri.parse().unwrap()), &headers(found))
            .map_err(|error| error.message().unwrap().to_owned())
    }

    #[test]
    fn unsigned_amz_header_or_excessive_expiry_is_rejected() {
        let url = "/a/b?X-Amz-Signature=x&X-Amz-SignedHeaders=host%3Bx-amz-meta-a&X-Amz-Expires=604800";
        assert_eq!(verify(url, &[("host", "h"), ("x-amz-meta-a", "1"), ("x-amz-content-sha256", "x")]), Ok(()));
        assert!(verify(url, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("x-amz-copy-source"));
        assert!(verify(&url.replace("604800", "604801"), &[]).unwrap_err().contains("604800 seconds"));
        let signed = "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=0";
        assert_eq!(verify("/a/b", &[("authorization", signed), ("x-amz-date", "d")]), Ok(()));
        assert!(verify("/a/b", &[("authorization", signed), ("x-amz-copy-source", "/secret/key")]).is_err());
    }

    /// Regression test: an eavesdropper could turn an upload into a copy of any object that its signer may read.
    #[test]
    fn edited_authorization_header_cannot_declare_a_header_signed() {
        for edited in [
            "SignedHeaders=x-amz-copy-source Credential=k/d/r/s3/aws4_request, SignedHeaders=host, Signature=0",
            "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-copy-source x, Signature=0",
        ] {
            verify("/a/b", &[("authorization", edited), ("x-amz-copy-source", "/secret/key")]).expect_err(edited);
        }
    }

    #[test]
    fn precheck_rejects_form_uploads_and_v2_authorization() {
        let form = headers(&[("content-type", "Multipart/Form-Data; boundary=x")]);
        assert_eq!(precheck(&Method::POST, &form).unwrap().0, "NotImplemented");
        assert_eq!(precheck(&Method::PUT, &form), None);
        assert_eq!(
            precheck(&Method::GET, &headers(&[("authorization", "AWS key:signature")])).unwrap().0,
            "InvalidRequest"
        );
        assert_eq!(precheck(&Method::GET, &headers(&[("authorization", "AWS4-HMAC-SHA256 ..")])), None);
    }
}
