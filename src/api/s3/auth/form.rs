//! Verification of the form of a `PostObject` request, with which browsers upload a file.
//!
//! The signature covers a policy, which must have a condition for each field. The fields are read and verified first,
//! within a small limit, and are then converted to headers and parameters. They thus pass the same checks as those of a
//! PUT. The file is streamed, and fields after it are ignored, as at AWS.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use multer::{Field, Multipart};
use quorate_frontend::sigv4::{ALGORITHM, SESSION_TOKEN, Signature, SignatureError, SignedContent};
use quorate_protocol::types::WallTime;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_128;

use super::form_policy::FormPolicy;
use super::signature::{AMZ_PREFIX, VerifiedRequest, add_header};
use super::unsigned;
use crate::address::{S3Address, object_name};
use crate::error::{S3Error, S3Result, s3_error};
use crate::objects::STORED_HEADERS;
use crate::options::MINIO_PREFIX;
use crate::query::Query;
use crate::request::{BodyStream, header_text};
use crate::state::S3Shared;

/// The maximum size of everything before the file in bytes, as in AWS.
const FIELD_BYTES_MAX: usize = 20 << 10;
/// The time in which a client must send the first [`FIELD_BYTES_MAX`] bytes. It is not authenticated until then.
const FIELDS_TIMEOUT: Duration = Duration::from_secs(15);
/// The fields that need no condition in the policy.
const SIGNATURE_FIELDS: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];

/// Returns whether the body of a request is declared as a multipart form.
pub(super) fn has_form(headers: &HeaderMap) -> bool {
    header_text(headers, CONTENT_TYPE).is_some_and(|text| text.to_ascii_lowercase().contains("multipart/form-data"))
}

/// Verifies a form upload. Sets the key of `address`, and adds the fields that are not headers to `query`.
pub(crate) async fn verify_form(
    shared: &S3Shared,
    request: Request,
    address: &mut S3Address,
    query: &mut Query,
) -> S3Result<VerifiedRequest> {
    let mut headers = transport_headers(request.headers(), query)?;
    let (mut fields, file) = read_form(request).await?;
    let encoded = fields.get("policy").ok_or_else(unsigned)?;
    let presigned = Some(xxh3_128(encoded.as_bytes()));
    let policy =
        FormPolicy::parse(encoded).map_err(|error| s3_error!(InvalidPolicyDocument, "Invalid Policy: {error}"))?;
    fields.get(SESSION_TOKEN).map(|token| add_header(&mut headers, SESSION_TOKEN, token)).transpose()?;
    let signature = parse_signature(&fields, policy.expiration)?;
    let signer = match shared.verifier.verify(&signature, &headers, &SignedContent::Text(encoded.as_bytes())) {
        Err(SignatureError::Expired) => {
            return Err(s3_error!(AccessDenied, "Invalid according to Policy: Policy expired."));
        }
        verified => Some(verified?.0),
    };

    let bucket = address.bucket.as_ref().expect("PostObject is routed only for a bucket").to_string();
    let names_other_bucket = fields.get("bucket").is_some_and(|field| field != bucket);
    fields.remove_if(|name| name == "bucket" || SIGNATURE_FIELDS.contains(&name) || name.starts_with("x-ignore-"));
    fields.insert("bucket".to_owned(), bucket)?;
    let fields = expand_file_name(&fields, file.file_name().unwrap_or_default())?;
    address.key = Some(object_name(required(&fields, "key")?)?);
    policy.check_fields(&fields)?;
    if names_other_bucket {
        return Err(s3_error!(InvalidArgument, "the form field bucket differs from the bucket in the URL"));
    }

    for (name, value) in fields.iter() {
        match name {
            "bucket" | "key" | "x-amz-algorithm" | "x-amz-credential" | "x-amz-date" => {}
            "acl" => add_header(&mut headers, "x-amz-acl", value)?,
            _ if name.starts_with(AMZ_PREFIX) || name == "content-md5" || STORED_HEADERS.contains(&name) => {
                add_header(&mut headers, name, value)?;
            }
            _ => query.insert(name.to_owned(), value.to_owned())?,
        }
    }
    Ok(VerifiedRequest {
        signer,
        presigned,
        signed_at: None,
        headers,
        body: limit_length(&policy, file),
        trailers: None,
    })
}

/// Returns the headers that describe the endpoint. Refuses options outside the form, which the policy does not cover.
fn transport_headers(headers: &HeaderMap, query: &Query) -> S3Result<HeaderMap> {
    let is_option = |name: &&str| {
        (name.starts_with(AMZ_PREFIX) && !name.starts_with("x-amz-cf-"))
            || name.starts_with(MINIO_PREFIX)
            || name.starts_with("if-")
            || *name == AUTHORIZATION
    };
    let header = headers.keys().map(axum::http::HeaderName::as_str).find(is_option);
    if let Some(name) = header.or(query.iter().next().map(|(name, _)| name)) {
        return Err(s3_error!(InvalidArgument, "{name} is not supported in PostObject; put all options in the form"));
    }
    let kept = headers.iter().filter(|(name, _)| *name == HOST || *name == "x-forwarded-proto");
    Ok(kept.map(|(name, value)| (name.clone(), value.clone())).collect())
}

fn malformed(error: impl std::fmt::Display) -> S3Error {
    s3_error!(MalformedPOSTRequest, "the body is not a valid multipart/form-data form: {error}")
}

/// Reads the fields up to the file, with their names in lower case.
async fn read_form(request: Request) -> S3Result<(Query, Field<'static>)> {
    if !has_form(request.headers()) {
        return Err(s3_error!(RequestIsNotMultiPartContent, "a POST to a bucket must be a multipart/form-data form"));
    }
    let content_type = header_text(request.headers(), CONTENT_TYPE).unwrap_or_default();
    let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
    let mut body = request.into_body().into_data_stream().fuse();
    let mut start = bytes::BytesMut::new();
    let read_start = async {
        while start.len() <= FIELD_BYTES_MAX
            && let Some(bytes) = body.try_next().await.map_err(malformed)?
        {
            start.extend_from_slice(&bytes);
        }
        Ok::<_, S3Error>(())
    };
    tokio::time::timeout(FIELDS_TIMEOUT, read_start).await.map_err(|_| {
        s3_error!(RequestTimeout, "the start of the form did not arrive within {} s", FIELDS_TIMEOUT.as_secs())
    })??;
    // The parser buffers preambles and part headers without a limit, so it gets the rest only after it found the file.
    let (rest_tx, rest) = oneshot::channel();
    let rest = stream::once(rest).flat_map(stream::iter).flatten();
    let excess = start.split_off(start.len().min(FIELD_BYTES_MAX)).freeze();
    let mut form = Multipart::new(stream::iter([Ok(start.freeze())]).chain(rest), boundary);
    let parsed = read_fields(&mut form).now_or_never().ok_or_else(|| match excess.is_empty() {
        true => malformed("it ends before the file"),
        false => {
            s3_error!(MaxPostPreDataLengthExceededError, "the fields before the file exceed {FIELD_BYTES_MAX} bytes")
        }
    })?;
    drop(rest_tx.send(stream::iter([Ok(excess)]).chain(body)));
    parsed
}

async fn read_fields(form: &mut Multipart<'static>) -> S3Result<(Query, Field<'static>)> {
    let mut fields = Query::default();
    while let Some(field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().ok_or_else(|| malformed("a field has no name"))?.to_ascii_lowercase();
        if name == "file" {
            return Ok((fields, field));
        }
        let value = field.bytes().await.map_err(malformed)?;
        fields.insert(name, String::from_utf8(value.into()).map_err(malformed)?)?;
    }
    Err(s3_error!(InvalidArgument, "POST requires exactly one file upload per request."))
}

fn required<'a>(fields: &'a Query, name: &str) -> S3Result<&'a str> {
    fields.get(name).ok_or_else(|| s3_error!(InvalidArgument, "the form needs the field {name} before the file"))
}

/// Parses the signature of a policy that ends at `expires`.
fn parse_signature(fields: &Query, expires: WallTime) -> S3Result<Signature<'_>> {
    let field = |name| required(fields, name);
    if let Some(signature) = fields.get("signature") {
        return Ok(Signature::version2(field("awsaccesskeyid")?, signature, expires));
    }
    if field("x-amz-algorithm")? != ALGORITHM {
        return Err(SignatureError::UnsupportedAlgorithm("form").into());
    }
    Ok(Signature::from_form(field("x-amz-credential")?, field("x-amz-date")?, field("x-amz-signature")?, expires)?)
}

/// Replaces `${filename}` in all fields by the last segment of `path`.
fn expand_file_name(fields: &Query, path: &str) -> S3Result<Query> {
    const VARIABLE: &str = "${filename}";
    let file_name = path.rsplit(['/', '\\']).next().unwrap_or_default();
    let uses: usize = fields.iter().map(|(_, value)| value.matches(VARIABLE).count()).sum();
    if uses * file_name.len() > FIELD_BYTES_MAX {
        return Err(s3_error!(InvalidArgument, "{VARIABLE} expands to more than {FIELD_BYTES_MAX} bytes"));
    }
    let mut expanded = Query::default();
    fields.iter().try_for_each(|(name, value)| expanded.insert(name.to_owned(), value.replace(VARIABLE, file_name)))?;
    Ok(expanded)
}

/// Returns the bytes of the file, which fail as soon as their length is known to violate the policy.
fn limit_length(policy: &FormPolicy, file: Field<'static>) -> BodyStream {
    let (min, max) = policy.file_bytes.clone().into_inner();
    let chunks = stream::try_unfold((file, 0), move |(mut file, length)| async move {
        let chunk = file.chunk().await.map_err(malformed)?;
        let length = length + chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
        match chunk {
            _ if length > max => Err(s3_error!(EntityTooLarge, "the file exceeds the policy's limit of {max} bytes")),
            None if length < min => {
                Err(s3_error!(EntityTooSmall, "the policy requires a file of at least {min} bytes"))
            }
            chunk => Ok(chunk.map(|bytes| (bytes, (file, length)))),
        }
    });
    Box::pin(chunks.map_err(io::Error::other))
}
