//! The rules of the S3 API for signed headers and presigned URLs, which [`quorate_frontend::sigv4`] verifies.
//!
//! Signature version 4 covers only the headers that it lists, so a proxy or the holder of a presigned URL could add
//! others. For example, `x-amz-copy-source` turns an upload into a copy. All `x-amz-*` headers must therefore be
//! signed, and so must the host name, which can select the bucket.
//!
//! Version 2 covers all such headers, but not always a time. Its presigned URLs expire and are accepted. Requests with
//! a version 2 `Authorization` header are rejected, because an eavesdropper could replay them indefinitely.

use std::collections::BTreeSet;
use std::io;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_frontend::access::Signer;
use quorate_frontend::sigv4::{
    ALGORITHM, AwsService, ChunkVerifier, PRESIGNED_PARAMETERS, Signature, SignatureError, SignedContent, SignedRequest,
};
use quorate_protocol::types::WallTime;
use xxhash_rust::xxh3::xxh3_128;

use super::aws_chunked::{self, Trailers};
use super::payload::{self, CONTENT_SHA256, Payload};
use super::{form, presigned_v2, refusal};
use crate::address::S3Address;
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error};
use crate::objects::COPY_SOURCE;
use crate::query::Query;
use crate::request::BodyStream;
use crate::state::S3Shared;

/// The name prefix of S3-specific headers.
pub(super) const AMZ_PREFIX: &str = "x-amz-";
/// The prefixes of `x-amz-*` headers that need no signature. A wrong hash is detected anyway, and URLs are presigned
/// before the body exists. Amazon's CDN adds the other headers, which have no effect.
const UNSIGNED_HEADERS: [&str; 2] = [CONTENT_SHA256, "x-amz-cf-"];

/// The parts of a request whose signature is valid or absent.
pub(crate) struct VerifiedRequest {
    /// `None` for an anonymous request.
    pub(crate) signer: Option<Signer>,
    /// A hash that identifies the presigned URL or form of the request, if it has one.
    pub(crate) presigned: Option<u128>,
    /// The time of the signature, unless it was made in advance for a URL or a form.
    pub(crate) signed_at: Option<WallTime>,
    pub(crate) headers: HeaderMap,
    /// The decoded body, which fails if it does not match the signature.
    pub(crate) body: BodyStream,
    pub(crate) trailers: Option<Trailers>,
}

/// Joins the values of each repeated header with commas, as signers do, so that handlers see exactly what was signed.
pub(crate) fn join_repeated_headers(headers: &mut HeaderMap) {
    if headers.len() == headers.keys_len() {
        return;
    }
    let join = |name: &HeaderName| {
        let values: Vec<_> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        (name.clone(), HeaderValue::try_from(values.join(&b',')).expect("valid values joined by commas are valid"))
    };
    *headers = headers.keys().map(join).collect();
}

fn is_amz_name(name: &str) -> bool {
    name.get(..AMZ_PREFIX.len()).is_some_and(|prefix| prefix.eq_ignore_ascii_case(AMZ_PREFIX))
}

/// Returns the parameters that stand for headers.
fn query_headers(query: &Query) -> impl Iterator<Item = (&str, &str)> {
    // The JavaScript SDK presigns every upload with the CRC of an empty body, because it does not know the real one.
    let is_empty_crc = |(name, value): (&str, &str)| {
        name.starts_with("x-amz-checksum-crc") && matches!(value, "AAAAAA==" | "AAAAAAAAAAA=")
    };
    let algorithm = "x-amz-sdk-checksum-algorithm";
    let has_placeholder = query.contains(algorithm) && query.iter().any(is_empty_crc);
    query
        .iter()
        .filter(|(name, _)| is_amz_name(name) && !PRESIGNED_PARAMETERS.contains(name))
        .filter(move |pair| !(has_placeholder && (pair.0 == algorithm || is_empty_crc(*pair))))
}

/// Copies the `x-amz-*` query parameters into the headers. SDKs move headers there when they presign a URL.
pub(crate) fn copy_query_headers(query: &Query, headers: &mut HeaderMap) -> S3Result<()> {
    query_headers(query).try_for_each(|(name, value)| add_header(headers, name, value))
}

/// Adds a header that was sent as a parameter or form field. Fails if the header already has another value.
pub(super) fn add_header(headers: &mut HeaderMap, name: &str, value: &str) -> S3Result<()> {
    let (Ok(header), Ok(parsed)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) else {
        return Err(invalid_argument(
            name,
            value,
            &format!("{name} has characters that are invalid in an HTTP header"),
        ));
    };
    match *headers.entry(header).or_insert(parsed) == *value {
        true => Ok(()),
        false => Err(invalid_argument(name, value, &format!("the request has two different values for {name}"))),
    }
}

impl From<SignatureError> for S3Error {
    fn from(error: SignatureError) -> Self {
        let code = match error {
            SignatureError::Mismatch | SignatureError::WrongScopeDate => S3ErrorCode::SignatureDoesNotMatch,
            SignatureError::TooOld { .. } | SignatureError::TooNew { .. } => S3ErrorCode::RequestTimeTooSkewed,
            SignatureError::Expired => S3ErrorCode::AccessDenied,
            SignatureError::SessionToken => S3ErrorCode::InvalidToken,
            SignatureError::ExpiredSession => S3ErrorCode::ExpiredToken,
            SignatureError::AccessKey(failure) => return refusal(S3ErrorCode::InvalidAccessKeyId, failure),
            SignatureError::MissingQueryParameter(_) | SignatureError::InvalidLifetime => {
                S3ErrorCode::AuthorizationQueryParametersError
            }
            _ => S3ErrorCode::InvalidRequest,
        };
        Self::with_message(code, error.to_string())
    }
}

/// Verifies the signature, if any, of a request other than a form upload, and removes its parameters from `query`.
pub(crate) fn verify_request(
    shared: &S3Shared,
    request: Request,
    address: &S3Address,
    query: &mut Query,
) -> S3Result<VerifiedRequest> {
    let signature = query.get("X-Amz-Signature").or(query.get("Signature"));
    let presigned = signature.map(|signature| xxh3_128(signature.as_bytes()));
    let is_presigned = PRESIGNED_PARAMETERS.iter().any(|name| query.contains(name));
    let verified = match (request.headers().contains_key(AUTHORIZATION), is_presigned, query.contains("Signature")) {
        (false, false, is_version2) => {
            let (parts, body) = request.into_parts();
            let signer = is_version2.then(|| presigned_v2::verify(shared, &parts, address, query)).transpose()?;
            let body = Box::pin(body.into_data_stream().map_err(io::Error::other));
            VerifiedRequest { signer, presigned, signed_at: None, headers: parts.headers, body, trailers: None }
        }
        (true, false, false) | (false, true, false) => verify_version4(shared, request, query, presigned)?,
        _ => return Err(s3_error!(InvalidArgument, "the request has two signatures; sign either a header or the URL")),
    };
    query.remove_if(is_amz_name);
    Ok(verified)
}

fn verify_version4(
    shared: &S3Shared,
    request: Request,
    query: &Query,
    presigned: Option<u128>,
) -> S3Result<VerifiedRequest> {
    let (mut head, body) = request.into_parts();
    let signature = parse_signature(query, &head.headers)?;
    check_signed_headers(&signature, query, &head.headers)?;
    if head.method == Method::POST && form::has_form(&head.headers) {
        return Err(s3_error!(InvalidRequest, "Content-Type multipart/form-data is supported only in PostObject"));
    }
    let decoded_length = payload::decoded_length(&head.headers)?;
    let (payload, payload_text) = Payload::parse(&head.headers, &signature)?;
    let content = SignedContent::Request(SignedRequest { head: &head, query: query.as_slice(), payload: payload_text });
    let (signer, key) = shared.verifier.verify(&signature, &head.headers, &content)?;
    let signed_at = signature.signed_at().filter(|_| !signature.is_presigned());

    let has_length = head.headers.contains_key(CONTENT_LENGTH) || body.size_hint().exact().is_some();
    let missing_length = |name| s3_error!(MissingContentLength, "missing header: {name}");
    let body = body.into_data_stream().map_err(io::Error::other).boxed();
    let (body, trailers) = match payload {
        Payload::Unsigned if has_length || signature.is_presigned() => (body, None),
        Payload::Hashed(hash) if has_length => (payload::verify_hash(body, hash), None),
        Payload::Unsigned | Payload::Hashed(_) => return Err(missing_length("content-length")),
        Payload::Chunked { is_signed, has_trailer } => {
            if has_trailer && !head.headers.contains_key("x-amz-trailer") {
                return Err(s3_error!(InvalidRequest, "missing header: x-amz-trailer"));
            }
            let length = decoded_length.ok_or_else(|| missing_length("x-amz-decoded-content-length"))?;
            let verifier = is_signed.then(|| ChunkVerifier::new(&signature, key));
            let (body, trailers) = aws_chunked::decode(body, length, verifier);
            // The limits of the handlers apply to the decoded body.
            if let Some(value) = head.headers.get_mut(CONTENT_LENGTH) {
                *value = length.into();
            }
            (body, Some(trailers))
        }
    };
    Ok(VerifiedRequest { signer: Some(signer), presigned, signed_at, headers: head.headers, body, trailers })
}

fn parse_signature<'a>(query: &'a Query, headers: &'a HeaderMap) -> S3Result<Signature<'a>> {
    let Some(authorization) = headers.get(AUTHORIZATION) else {
        return Ok(Signature::from_query(AwsService::S3, query.as_slice())?);
    };
    let has_one_list = |parameters: &str| {
        let mut lists = parameters.split("SignedHeaders=").skip(1);
        lists.next().is_some_and(|rest| rest.contains(',')) && lists.next().is_none()
    };
    Signature::from_headers(AwsService::S3, headers).map_err(|error| {
        match authorization.to_str().unwrap_or_default().split_once(' ') {
            Some((ALGORITHM, parameters)) if has_one_list(parameters) => error.into(),
            Some(("AWS", _)) => s3_error!(
                InvalidRequest,
                "signature version 2 is not supported; sign requests with {ALGORITHM} (signature version 4)"
            ),
            _ => s3_error!(AuthorizationHeaderMalformed, "use {ALGORITHM} with one list of signed headers"),
        }
    })
}

/// Rejects a version 4 signature that omits a header that it must cover.
fn check_signed_headers(signature: &Signature<'_>, query: &Query, headers: &HeaderMap) -> S3Result<()> {
    let listed: BTreeSet<_> = signature.signed_headers().iter().copied().collect();
    let unsigned = |name| {
        s3_error!(AccessDenied, "header {name} must be included in the request signature; a proxy must not add it")
    };
    if !listed.contains("host") {
        return Err(unsigned("host"));
    }
    // A chunked body could have any length.
    if listed.contains("content-length") && headers.contains_key(TRANSFER_ENCODING) {
        return Err(s3_error!(InvalidRequest, "a signed Content-Length cannot be sent with Transfer-Encoding"));
    }
    let in_query: BTreeSet<_> = query_headers(query).map(|(name, _)| name.to_ascii_lowercase()).collect();
    for (name, value) in headers.iter().map(|(name, value)| (name.as_str(), value)) {
        let is_exempt = || in_query.contains(name) || UNSIGNED_HEADERS.iter().any(|prefix| name.starts_with(prefix));
        if listed.contains(name) {
            check_signed_value(name, value)?;
        } else if name.starts_with(AMZ_PREFIX) && !is_exempt() {
            return Err(unsigned(name));
        }
    }
    Ok(())
}

/// Rejects a value whose meaning the signature does not protect. Signers disagree about text that is not UTF-8, and
/// any run of whitespace is signed as one space, which is harmless only in free text such as a file name.
fn check_signed_value(name: &str, value: &HeaderValue) -> S3Result<()> {
    let is_free_text = name == "content-disposition" || name.starts_with("x-amz-meta-");
    match str::from_utf8(value.as_bytes()) {
        Ok(text) if name == COPY_SOURCE && (text.contains("  ") || text.contains('\t')) => {
            Err(invalid_argument(name, text, "the whitespace in x-amz-copy-source must be percent-encoded"))
        }
        Ok(text) if is_free_text || !text.contains(|c: char| c.is_whitespace() && !c.is_ascii()) => Ok(()),
        _ => Err(invalid_argument(name, "", &format!("header {name} must be UTF-8 without non-ASCII whitespace"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=k/d/r/s3/aws4_request&X-Amz-Date=d&\
                       X-Amz-Signature=0000000000000000000000000000000000000000000000000000000000000000&\
                       X-Amz-Expires=604800&X-Amz-SignedHeaders=host%3Bx-amz-meta-a";

    fn headers(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn verify(query: &str, found: &[(&'static str, &'static str)]) -> Result<(), String> {
        let query = Query::parse(query).unwrap();
        let mut headers = headers(found);
        copy_query_headers(&query, &mut headers)
            .and_then(|()| check_signed_headers(&parse_signature(&query, &headers)?, &query, &headers))
            .map_err(|error| error.message)
    }

    #[test]
    fn unsigned_amz_header_or_excessive_expiry_is_rejected() {
        assert!(verify(&URL.replace("host%3B", ""), &[]).unwrap_err().contains("header host"));
        assert_eq!(verify(URL, &[("host", "h"), ("x-amz-meta-a", "1"), ("x-amz-content-sha256", "x")]), Ok(()));
        assert!(verify(URL, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("x-amz-copy-source"));
        assert!(verify(&URL.replace("604800", "604801"), &[]).unwrap_err().contains("604800 seconds"));
        let signed = "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=0";
        assert_eq!(verify("", &[("authorization", signed), ("x-amz-date", "d")]), Ok(()));
        let copy = [("authorization", signed), ("x-amz-date", "d"), ("x-amz-copy-source", "/secret/key")];
        assert!(verify("", &copy).unwrap_err().contains("x-amz-copy-source"));
    }

    /// Regression test: an eavesdropper could turn an upload into a copy of any object that its signer may read.
    #[test]
    fn edited_authorization_header_cannot_declare_a_header_signed() {
        for edited in [
            "SignedHeaders=x-amz-copy-source Credential=k/d/r/s3/aws4_request, SignedHeaders=host, Signature=0",
            "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-copy-source x, Signature=0",
        ] {
            verify("", &[("authorization", edited), ("x-amz-date", "d"), ("x-amz-copy-source", "/secret/key")])
                .expect_err(edited);
        }
    }

    #[test]
    fn query_parameter_is_a_signed_header_that_cannot_be_overridden() {
        let url = format!("{URL}&X-Amz-Copy-Source=a/b");
        assert_eq!(verify(&url, &[("x-amz-copy-source", "a/b"), ("x-amz-cf-id", "x")]), Ok(()));
        assert!(verify(&url, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("two different values"));
    }

    #[test]
    fn signed_header_cannot_be_given_another_meaning() {
        let url = URL.replace("x-amz-meta-a", "content-length%3Bx-amz-copy-source");
        assert_eq!(verify(&url, &[("content-length", "1"), (COPY_SOURCE, "a/b c")]), Ok(()));
        for header in [("transfer-encoding", "chunked"), (COPY_SOURCE, "a/b  c"), (COPY_SOURCE, "a/b\tc")] {
            verify(&url, &[header]).expect_err(header.1);
        }
    }

    #[test]
    fn only_the_placeholder_checksum_of_a_url_is_dropped() {
        let count = |query: &str| query_headers(&Query::parse(query).unwrap()).count();
        assert_eq!(count("x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"), 0);
        assert_eq!(count("x-amz-checksum-crc32=NhCmhg%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"), 2);
        assert_eq!(count("x-amz-checksum-crc32=AAAAAA%3D%3D"), 1);
    }
}
