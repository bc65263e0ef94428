//! Presigned URLs with signature version 2, which boto3 still generates by default.
//!
//! Version 2 signs neither the parameters of a listing nor most subresources of a bucket, so it is accepted only for
//! objects.
//!
//! The string to sign has decoded values and no escapes, so several requests can share one. Only the request in which
//! no value looks like a further parameter is accepted. A `response-*` value may be a user's text, such as a file name,
//! so no parameter that could have been split off it may select another version or operation. The other parts are
//! unambiguous: a header cannot contain a newline, and the path is signed as it was sent, without a question mark.

use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use quorate_frontend::access::Signer;
use quorate_frontend::sigv4::{Signature, SignedContent};
use quorate_protocol::types::WallTime;

use super::payload::{CONTENT_SHA256, UNSIGNED_PAYLOAD};
use super::signature::AMZ_PREFIX;
use crate::address::{AddressingStyle, S3Address};
use crate::error::{S3Result, s3_error};
use crate::objects::ATTRIBUTES;
use crate::operations::SUBRESOURCES;
use crate::options::SELECTORS;
use crate::query::Query;
use crate::state::S3Shared;

/// The query parameters that signature version 2 covers, in the byte order in which they are signed.
#[rustfmt::skip]
const SIGNED_SUBRESOURCES: [&str; 25] = [
    "acl", "cors", "delete", "lifecycle", "location", "logging", "notification", "partNumber", "policy",
    "requestPayment", "response-cache-control", "response-content-disposition", "response-content-encoding",
    "response-content-language", "response-content-type", "response-expires", "restore", "tagging", "torrent",
    "uploadId", "uploads", "versionId", "versioning", "versions", "website",
];
/// The parameters of the signature. With the last two, boto3 repeats headers that the client must send.
const PARAMETERS: [&str; 5] = ["AWSAccessKeyId", "Expires", "Signature", "content-md5", "content-type"];

/// Verifies a presigned URL, removes the parameters of its signature from `query`, and returns its signer.
pub(super) fn verify(shared: &S3Shared, request: &Parts, address: &S3Address, query: &mut Query) -> S3Result<Signer> {
    if address.key.is_none() {
        return Err(s3_error!(
            InvalidRequest,
            "signature version 2 is supported only for objects, because it does not cover the parameters of a listing \
             or a bucket; presign the URL with version 4, which is signature_version=\"s3v4\" in boto3"
        ));
    }
    // This header remains if the holder of the URL removes `attributes`, which would turn it into a download.
    if request.headers.contains_key(ATTRIBUTES) {
        return Err(s3_error!(InvalidRequest, "signature version 2 does not cover GetObjectAttributes; use version 4"));
    }
    let (Some(key_id), Ok(Some(expires))) = (query.get("AWSAccessKeyId"), query.integer::<u64>("Expires")) else {
        return Err(s3_error!(AccessDenied, "the presigned URL needs the parameters AWSAccessKeyId and Expires"));
    };
    let expires = WallTime::from_millis(expires.saturating_mul(1000));
    let signature = Signature::version2(key_id, query.get("Signature").unwrap_or_default(), expires);
    let text = string_to_sign(request, address, query);
    let (signer, _) = shared.verifier.verify(&signature, &request.headers, &SignedContent::Text(&text))?;
    if request.headers.get(CONTENT_SHA256).is_some_and(|hash| hash != UNSIGNED_PAYLOAD) {
        return Err(s3_error!(InvalidRequest, "{CONTENT_SHA256} requires signature version 4"));
    }
    query.remove_if(|name| PARAMETERS.contains(&name));
    if let Some((name, _)) = query.iter().find(|(name, value)| is_unsigned_subresource(name, value)) {
        return Err(s3_error!(
            InvalidRequest,
            "signature version 2 does not cover the parameter {name}; use version 4"
        ));
    }
    if let Some(name) = SIGNED_SUBRESOURCES.into_iter().find(|name| query.get(name).is_some_and(hides_parameter)) {
        return Err(s3_error!(
            InvalidRequest,
            "in signature version 2, {name} cannot contain & followed by the name of a parameter; use version 4"
        ));
    }
    if let Some(name) = selector_after_response_header(query) {
        return Err(s3_error!(
            InvalidRequest,
            "signature version 2 cannot combine {name} with a response-* parameter, whose value could contain it; \
             presign the URL with version 4, which is signature_version=\"s3v4\" in boto3"
        ));
    }
    Ok(signer)
}

/// Returns a parameter that is signed like the end of a `response-*` value, and does more than set a header.
fn selector_after_response_header(query: &Query) -> Option<&'static str> {
    let sets_header = |name: &&str| name.starts_with("response-");
    let signed = SIGNED_SUBRESOURCES.into_iter().filter(|name| query.contains(name));
    signed.skip_while(|name| !sets_header(name)).find(|name| !sets_header(name))
}

/// Returns whether the end of `value` is signed like parameters of their own.
fn hides_parameter(value: &str) -> bool {
    value.split('&').skip(1).any(|pair| SIGNED_SUBRESOURCES.contains(&pair.split('=').next().unwrap_or_default()))
}

/// Returns whether the holder of a URL could choose another operation by adding or removing this parameter.
fn is_unsigned_subresource(name: &str, value: &str) -> bool {
    if name.starts_with(AMZ_PREFIX) || SIGNED_SUBRESOURCES.contains(&name) {
        return false;
    }
    // `GetObject` ignores unknown parameters, but one without a value may be a subresource that AWS has added.
    SUBRESOURCES.contains(&name) || (value.is_empty() && name.starts_with(char::is_alphabetic))
}

fn string_to_sign(request: &Parts, address: &S3Address, query: &Query) -> Vec<u8> {
    // A value is not trimmed, because one from the query keeps its spaces.
    let header = |name| request.headers.get(name).map_or_default(HeaderValue::as_bytes);
    let method = request.method.as_str().as_bytes();
    let expires = query.get("Expires").unwrap_or_default().as_bytes();
    let mut signed = vec![method, b"\n", header("content-md5"), b"\n", header("content-type"), b"\n", expires, b"\n"];
    let mut names: Vec<_> = request.headers.keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    for name in names.into_iter().filter(|name| name.starts_with(AMZ_PREFIX) && !name.starts_with("x-amz-cf-")) {
        signed.extend([name.as_bytes(), b":", header(name), b"\n"]);
    }
    if let (AddressingStyle::VirtualHosted, Some(bucket)) = (&address.style, &address.bucket) {
        signed.extend(["/", bucket.as_str()].map(str::as_bytes));
    }
    signed.push(request.uri.path().as_bytes());
    for (number, name) in SIGNED_SUBRESOURCES.into_iter().filter(|name| query.contains(name)).enumerate() {
        signed.extend([if number == 0 { "?" } else { "&" }, name].map(str::as_bytes));
        // A parameter that takes a value keeps its equals sign even if the value is empty.
        let takes_value = name.starts_with("response-") || SELECTORS.contains(&name);
        if let Some(value) = if takes_value { query.sent(name) } else { query.get(name) } {
            signed.extend(["=", value].map(str::as_bytes));
        }
    }
    signed.concat()
}
