//! Verification of the signature in an `Authorization` header or a presigned URL.
//!
//! Signature version 4 covers only the headers that it lists, so a proxy or the holder of a presigned URL could add
//! others. For example, `x-amz-copy-source` turns an upload into a copy. All `x-amz-*` headers must therefore be
//! signed, and so must the host name, which can select the bucket.
//!
//! Version 2 covers all such headers, but not always a time. Its presigned URLs expire and are accepted. Requests with
//! a version 2 `Authorization` header are rejected, because an eavesdropper could replay them indefinitely.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Uri};
use futures_util::{FutureExt as _, TryStreamExt as _};
use s3s::auth::{S3Auth, SecretKey};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{S3Error, S3ErrorCode, S3Response, S3Result, StdError, TrailingHeaders, s3_error};
use xxhash_rust::xxh3::xxh3_128;

use super::{aws_chunked, find_key, form, presigned_v2};
use crate::address::S3Address;
use crate::error::invalid_argument;
use crate::query::Query;
use crate::request::{BodyStream, header_text};
use crate::state::S3Shared;
use crate::xml::XmlElement;

/// Maximum validity of a version 4 presigned URL in seconds: seven days, as in AWS.
const PRESIGNED_SECONDS_MAX: u32 = 7 * 24 * 60 * 60;
/// The maximum number of signed headers, which is more than the listener accepts.
const SIGNED_HEADERS_MAX: usize = 1024;
/// The name prefix of S3-specific headers.
pub(super) const AMZ_PREFIX: &str = "x-amz-";
/// The header that carries the SHA-256 hash or the encoding of a request body.
pub(super) const CONTENT_SHA256: &str = "x-amz-content-sha256";
/// The prefixes of `x-amz-*` headers that need no signature. A wrong hash is detected anyway, and URLs are presigned
/// before the body exists. Amazon's CDN adds the other headers, which have no effect.
const UNSIGNED_HEADERS: [&str; 2] = [CONTENT_SHA256, "x-amz-cf-"];
/// The parameters that make up the signature of a version 4 presigned URL.
const PRESIGNED_PARAMETERS: [&str; 6] =
    ["X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-Signature", "X-Amz-SignedHeaders"];

/// The parts of a request whose signature is valid or absent.
pub(crate) struct VerifiedRequest {
    /// The ID of the access key that signed the request, or `None` for an anonymous request.
    pub(crate) key_id: Option<String>,
    /// A hash that identifies the presigned URL or form of the request, if it has one.
    pub(crate) presigned: Option<u128>,
    pub(crate) headers: HeaderMap,
    /// The decoded body, which fails if it does not match the signature.
    pub(crate) body: BodyStream,
    pub(crate) trailers: Option<TrailingHeaders>,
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
    let (Ok(header), Ok(parsed)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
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

pub(super) fn wrong_signature() -> S3Error {
    s3_error!(
        SignatureDoesNotMatch,
        "The request signature we calculated does not match the signature you provided. Check your key and signing \
         method."
    )
}

/// Verifies the signatures of all requests except form uploads.
pub(crate) struct SignatureVerifier {
    shared: Arc<S3Shared>,
    version4: S3Service,
}

impl SignatureVerifier {
    pub(crate) fn new(shared: &Arc<S3Shared>) -> Self {
        let mut builder = S3ServiceBuilder::new(ReturnRequest);
        builder.set_route(ReturnRequest);
        builder.set_validation(ReturnRequest);
        builder.set_auth(SecretLookup(shared.clone()));
        Self { shared: shared.clone(), version4: builder.build() }
    }

    /// Verifies the signature of a request, if it has one, and removes its parameters from `query`.
    pub(crate) fn verify(&self, request: Request, address: &S3Address, query: &mut Query) -> S3Result<VerifiedRequest> {
        let signature = query.get("X-Amz-Signature").or(query.get("Signature"));
        let presigned = signature.map(|signature| xxh3_128(signature.as_bytes()));
        let is_presigned = PRESIGNED_PARAMETERS.iter().any(|name| query.contains(name));
        let verified = match (request.headers().contains_key(AUTHORIZATION), is_presigned, query.contains("Signature"))
        {
            (false, false, is_version2) => {
                let (parts, body) = request.into_parts();
                let key_id =
                    is_version2.then(|| presigned_v2::verify(&self.shared, &parts, address, query)).transpose()?;
                let body = Box::pin(body.into_data_stream().map_err(io::Error::other));
                VerifiedRequest { key_id, presigned, headers: parts.headers, body, trailers: None }
            }
            (true, false, false) | (false, true, false) => {
                check_signed_headers(query, request.headers())?;
                self.verify_version4(request, presigned)?
            }
            _ => {
                return Err(s3_error!(
                    InvalidArgument,
                    "the request has two signatures; sign either a header or the URL"
                ));
            }
        };
        query.remove_if(is_amz_name);
        Ok(verified)
    }

    fn verify_version4(&self, request: Request, presigned: Option<u128>) -> S3Result<VerifiedRequest> {
        // `s3s` would buffer such a body and look for the signature in it.
        if request.method() == Method::POST && form::has_form(request.headers()) {
            return Err(s3_error!(InvalidRequest, "Content-Type multipart/form-data is supported only in PostObject"));
        }
        let (parts, body) = request.into_parts();
        let body = aws_chunked::limit_chunks(header_text(&parts.headers, CONTENT_SHA256).unwrap_or_default(), body);
        // `s3s` waits only to hash a body, which it does without a time limit for a sender that is not authenticated.
        let response = self.version4.call(Request::from_parts(parts, body)).now_or_never();
        let response = response.ok_or_else(|| s3_error!(InvalidRequest, "missing header {CONTENT_SHA256}"))?;
        let mut response =
            response.map_err(|error| s3_error!(InternalError, "failed to verify a signature: {error:?}"))?;
        let returned = response.extensions_mut().remove::<ReturnedRequest>();
        let Some(request) = returned.and_then(|request| Arc::into_inner(request)?.into_inner().ok()) else {
            return Err(decode_error(&response.body().bytes().unwrap_or_default())?);
        };
        if request.service.as_deref() != Some("s3") {
            return Err(s3_error!(AuthorizationHeaderMalformed, "the service in the credential scope must be s3"));
        }
        Ok(VerifiedRequest {
            key_id: request.credentials.map(|credentials| credentials.access_key),
            presigned,
            headers: request.headers,
            body: Box::pin(request.input.map_err(signed_body_error)),
            trailers: request.trailing_headers,
        })
    }
}

/// Recovers the error from a response of `s3s`.
fn decode_error(document: &[u8]) -> S3Result<S3Error> {
    XmlElement::parse(document, "Error")?.fields(|error| {
        Ok(match (error.required("Code")?.value()?, error.text("Message")?) {
            // The sender is not authenticated, so it must not cause a server error.
            (S3ErrorCode::NotImplemented, Some(message)) => S3Error::with_message(S3ErrorCode::InvalidRequest, message),
            (code, Some(message)) => S3Error::with_message(code, message),
            (S3ErrorCode::SignatureDoesNotMatch, None) => wrong_signature(),
            (code, None) => code.into(),
        })
    })
}

/// Classifies a body error of `s3s` by its message, because the error types are private.
fn signed_body_error(error: StdError) -> io::Error {
    match error.to_string() {
        text if text.contains("SignatureMismatch") => io::Error::other(wrong_signature()),
        text if text.contains("Sha256Mismatch") => io::Error::other(S3Error::with_message(
            S3ErrorCode::Custom("XAmzContentSHA256Mismatch".into()),
            "The provided 'x-amz-content-sha256' header does not match what was computed.",
        )),
        _ => io::Error::other(error),
    }
}

/// Supplies `s3s` with the secrets of access keys.
struct SecretLookup(Arc<S3Shared>);

#[async_trait::async_trait]
impl S3Auth for SecretLookup {
    async fn get_secret_key(&self, key_id: &str) -> S3Result<SecretKey> {
        Ok(find_key(&self.0, key_id)?.1.expose().into())
    }
}

/// An `s3s` route that returns every correctly signed request in a response extension. `s3s` has no other interface to
/// its signature verification.
struct ReturnRequest;

type ReturnedRequest = Arc<Mutex<s3s::S3Request<s3s::Body>>>;

impl s3s::S3 for ReturnRequest {}

impl NameValidation for ReturnRequest {
    /// Accepts any name, because the path of a virtual-hosted request does not start with a bucket.
    fn validate_bucket_name(&self, _: &str) -> bool {
        true
    }
}

#[async_trait::async_trait]
impl S3Route for ReturnRequest {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: s3s::S3Request<s3s::Body>) -> S3Result<S3Response<s3s::Body>> {
        let mut response = S3Response::new(s3s::Body::empty());
        response.extensions.insert::<ReturnedRequest>(Arc::new(Mutex::new(request)));
        Ok(response)
    }
}

/// Rejects a version 4 request with an excessive expiry, or whose signature omits a header that it must cover.
fn check_signed_headers(query: &Query, headers: &HeaderMap) -> S3Result<()> {
    let list = match headers.get(AUTHORIZATION) {
        Some(authorization) => signed_headers(authorization.to_str().unwrap_or_default())?,
        None => presigned_headers(query)?,
    };
    // `s3s` copies a header each time that it is listed, so a small request could otherwise allocate gigabytes.
    let mut listed = BTreeSet::new();
    if !list.split(';').all(|name| listed.insert(name) && listed.len() <= SIGNED_HEADERS_MAX) {
        return Err(s3_error!(InvalidRequest, "SignedHeaders must list at most {SIGNED_HEADERS_MAX} names, each once"));
    }
    let unsigned = |name| s3_error!(AccessDenied, "header {name} must be included in the request signature");
    if !listed.contains("host") {
        return Err(unsigned("host"));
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

/// Rejects a value whose meaning the signature does not protect. `s3s` leaves a header out of the signature if it is
/// not UTF-8, and normalizes all Unicode whitespace, which is harmless only in free text such as a file name.
fn check_signed_value(name: &str, value: &HeaderValue) -> S3Result<()> {
    let is_free_text = name == "content-disposition" || name.starts_with("x-amz-meta-");
    match str::from_utf8(value.as_bytes()) {
        Ok(text) if is_free_text || !text.contains(|c: char| c.is_whitespace() && !c.is_ascii()) => Ok(()),
        _ => Err(invalid_argument(name, "", &format!("header {name} must be UTF-8 without non-ASCII whitespace"))),
    }
}

/// Returns the list of signed headers of a presigned URL.
fn presigned_headers(query: &Query) -> S3Result<&str> {
    if let Some(missing) = PRESIGNED_PARAMETERS.iter().find(|name| query.get(name).is_none()) {
        return Err(s3_error!(AuthorizationQueryParametersError, "the presigned URL has no {missing} parameter"));
    }
    if !matches!(query.integer("X-Amz-Expires"), Ok(Some(..=PRESIGNED_SECONDS_MAX))) {
        return Err(s3_error!(
            AuthorizationQueryParametersError,
            "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds"
        ));
    }
    Ok(query.get("X-Amz-SignedHeaders").unwrap_or_default())
}

/// Returns the list of signed headers exactly as `s3s` reads it from an `Authorization` header.
///
/// The signature does not cover this header itself. `s3s` accepts any text as the algorithm and skips listed headers
/// that are absent, so a looser parser could be made to find names that were never signed.
fn signed_headers(authorization: &str) -> S3Result<&str> {
    let mut parts = authorization.split("SignedHeaders=").skip(1);
    match (parts.next().and_then(|rest| rest.split_once(',')), parts.next()) {
        (Some((list, _)), None) if authorization.starts_with("AWS4-HMAC-SHA256 ") => Ok(list),
        _ if authorization.starts_with("AWS ") => Err(s3_error!(
            InvalidRequest,
            "signature version 2 is not supported; sign requests with AWS4-HMAC-SHA256 (signature version 4)"
        )),
        _ => Err(s3_error!(AuthorizationHeaderMalformed, "use AWS4-HMAC-SHA256 with one list of signed headers")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "X-Amz-Algorithm=a&X-Amz-Credential=c&X-Amz-Date=d&X-Amz-Signature=x&X-Amz-Expires=604800&\
                       X-Amz-SignedHeaders=host%3Bx-amz-meta-a";

    fn headers(headers: &[(&'static str, &'static str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn verify(query: &str, found: &[(&'static str, &'static str)]) -> Result<(), String> {
        let (query, mut headers) = (Query::parse(query).unwrap(), headers(found));
        copy_query_headers(&query, &mut headers)
            .and_then(|()| check_signed_headers(&query, &headers))
            .map_err(|error| error.message().unwrap().to_owned())
    }

    #[test]
    fn unsigned_amz_header_or_excessive_expiry_is_rejected() {
        assert!(verify(&URL.replace("host%3B", ""), &[]).unwrap_err().contains("header host"));
        assert_eq!(verify(URL, &[("host", "h"), ("x-amz-meta-a", "1"), ("x-amz-content-sha256", "x")]), Ok(()));
        assert!(verify(URL, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("x-amz-copy-source"));
        assert!(verify(&URL.replace("604800", "604801"), &[]).unwrap_err().contains("604800 seconds"));
        let signed = "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=0";
        assert_eq!(verify("", &[("authorization", signed), ("x-amz-date", "d")]), Ok(()));
        assert!(verify("", &[("authorization", signed), ("x-amz-copy-source", "/secret/key")]).is_err());
    }

    /// Regression test: an eavesdropper could turn an upload into a copy of any object that its signer may read.
    #[test]
    fn edited_authorization_header_cannot_declare_a_header_signed() {
        for edited in [
            "SignedHeaders=x-amz-copy-source Credential=k/d/r/s3/aws4_request, SignedHeaders=host, Signature=0",
            "AWS4-HMAC-SHA256 Credential=k/d/r/s3/aws4_request, SignedHeaders=host;x-amz-copy-source x, Signature=0",
        ] {
            verify("", &[("authorization", edited), ("x-amz-copy-source", "/secret/key")]).expect_err(edited);
        }
    }

    #[test]
    fn query_parameter_is_a_signed_header_that_cannot_be_overridden() {
        let url = format!("{URL}&X-Amz-Copy-Source=a/b");
        assert_eq!(verify(&url, &[("x-amz-copy-source", "a/b"), ("x-amz-cf-id", "x")]), Ok(()));
        assert!(verify(&url, &[("x-amz-copy-source", "/secret/key")]).unwrap_err().contains("two different values"));
    }

    #[test]
    fn only_the_placeholder_checksum_of_a_url_is_dropped() {
        let count = |query: &str| query_headers(&Query::parse(query).unwrap()).count();
        assert_eq!(count("x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"), 0);
        assert_eq!(count("x-amz-checksum-crc32=NhCmhg%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"), 2);
        assert_eq!(count("x-amz-checksum-crc32=AAAAAA%3D%3D"), 1);
    }
}
