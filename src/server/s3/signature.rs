//! What `s3s` leaves open about signatures.
//!
//! Version 4 signs the headers that it names. A header that is not among them can be added by whoever hands the request
//! on, or has got a link: `x-amz-copy-source` makes a copy of an upload. So all that S3 gives a meaning must be signed.
//!
//! Version 2 signs all of these, but not always a time. Links have an end in both; requests only in version 4, so those
//! of version 2 are refused: one that was overheard would be good for ever.

use axum::extract::Query;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, Uri, header};
use s3s::{S3Result, s3_error};

/// Longest life of a link, seconds: seven days, as at Amazon.
const PRESIGNED_SECONDS_MAX: u32 = 7 * 24 * 60 * 60;
/// How headers begin that S3 gives a meaning.
const AMZ_PREFIX: &str = "x-amz-";
/// The digest of the body: one that is wrong is found, and links are made before there is a body.
const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// What a request says behind the question mark: taken apart once, for the desk and for the gate.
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

/// Why a request is refused whoever signed it, before its signature and its body are looked at: code and text.
pub(super) fn precheck(method: &Method, headers: &HeaderMap) -> Option<(&'static str, &'static str)> {
    let starts_with = |name, prefix: &str| {
        let value = headers.get(name).map(axum::http::HeaderValue::as_bytes).unwrap_or_default();
        value.get(..prefix.len()).is_some_and(|found| found.eq_ignore_ascii_case(prefix.as_bytes()))
    };
    if *method == Method::POST && starts_with(header::CONTENT_TYPE, "multipart/form-data") {
        return Some(("NotImplemented", "uploads by forms of web pages are not there; use a presigned link and PUT"));
    }
    let is_v2 = starts_with(AUTHORIZATION, "AWS ");
    is_v2.then_some(("InvalidRequest", "requests are signed with AWS4-HMAC-SHA256 (signature version 4) here"))
}

/// Refuses what was added to a request after it was signed, and links that live too long. The signature is right.
pub(super) fn check(query: &QueryPairs, headers: &HeaderMap) -> S3Result<()> {
    if query.get("Signature").is_some() {
        return Ok(());
    }
    let signed = if query.get("X-Amz-Signature").is_some() {
        let expires = query.get("X-Amz-Expires").and_then(|seconds| seconds.parse::<u32>().ok());
        if expires.is_none_or(|seconds| seconds > PRESIGNED_SECONDS_MAX) {
            return Err(s3_error!(
                InvalidRequest,
                "X-Amz-Expires: a link lives {PRESIGNED_SECONDS_MAX} seconds at most"
            ));
        }
        query.get("X-Amz-SignedHeaders")
    } else {
        let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        authorization.split([',', ' ']).find_map(|part| part.trim().strip_prefix("SignedHeaders="))
    };
    let signed: Vec<&str> = signed.unwrap_or_default().split(';').collect();
    let is_unsigned = |name: &&str| name.starts_with(AMZ_PREFIX) && *name != CONTENT_SHA256 && !signed.contains(name);
    match headers.keys().map(header::HeaderName::as_str).find(is_unsigned) {
        Some(name) => Err(s3_error!(AccessDenied, "{name} is no part of what was signed")),
        None => Ok(()),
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
    fn header_that_was_not_signed_makes_no_copy_of_an_upload() {
        let url = "/a/b?X-Amz-Signature=x&X-Amz-SignedHeaders=host%3Bx-amz-meta-a&X-Amz-Expires=604800";
        assert_eq!(verify(url, &[("host", "h"), ("x-amz-meta-a", "1"), ("x-amz-content-sha256", "x")]), Ok(()));
        assert!(verify(url, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("x-amz-copy-source"));
        assert!(verify(&url.replace("604800", "604801"), &[]).unwrap_err().contains("604800 seconds"));
        let signed = "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=0";
        assert_eq!(verify("/a/b", &[("authorization", signed), ("x-amz-date", "d")]), Ok(()));
        assert!(verify("/a/b", &[("authorization", signed), ("x-amz-copy-source", "/secret/key")]).is_err());
    }

    #[test]
    fn forms_and_requests_that_are_good_for_ever_are_refused_unread() {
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
