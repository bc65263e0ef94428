//! Server-side encryption with keys that the server manages (SSE-S3).
//!
//! Quorate encrypts nothing itself. With `storage.encrypted`, the operator states that the node's volumes do, which
//! covers every object. So the node reports AES256 everywhere, and stores nothing per object or bucket. KMS and
//! customer keys promise that access needs a key, and are always refused.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;

use crate::buckets::{require_bucket, unconfigured};
use crate::error::{S3Result, invalid_argument, s3_error};
use crate::request::{S3Request, header_text};
use crate::response;
use crate::state::S3Shared;
use crate::xml::XmlFields;
use crate::xml_writer::XmlWriter;

pub(super) const HEADER: &str = "x-amz-server-side-encryption";
pub(super) const ALGORITHM: &str = "AES256";
/// The other algorithms of AWS.
const UNSUPPORTED_ALGORITHMS: [&str; 4] = ["aws:backup", "aws:fsx", "aws:kms", "aws:kms:dsse"];

impl S3Shared {
    pub(super) fn is_encrypted(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.encrypted)
    }
}

/// Fails unless the node provides the encryption that a request asks for in its header, if any.
pub(super) fn check_header(shared: &S3Shared, headers: &HeaderMap) -> S3Result<()> {
    let Some(algorithm) = header_text(headers, HEADER) else { return Ok(()) };
    check_algorithm(HEADER, algorithm)?;
    require_encrypted(shared, HEADER)
}

fn check_algorithm(name: &str, algorithm: &str) -> S3Result<()> {
    match algorithm {
        ALGORITHM => Ok(()),
        _ if UNSUPPORTED_ALGORITHMS.contains(&algorithm) => Err(s3_error!(
            NotImplemented,
            "encryption with {algorithm} is not supported; {name} can only be {ALGORITHM}; nothing was changed"
        )),
        _ => Err(invalid_argument(name, algorithm, &format!("invalid {name}; use {ALGORITHM}"))),
    }
}

fn require_encrypted(shared: &S3Shared, name: &str) -> S3Result<()> {
    if shared.is_encrypted() {
        return Ok(());
    }
    Err(s3_error!(
        NotImplemented,
        "{name} is not supported unless the node's volumes are encrypted and storage.encrypted is set; nothing was \
         changed"
    ))
}

pub(super) async fn get(request: &S3Request) -> S3Result<Response> {
    if !request.shared.is_encrypted() {
        return unconfigured::get(request).await;
    }
    require_bucket(request).await?;
    let mut xml = XmlWriter::new("ServerSideEncryptionConfiguration");
    xml.open("Rule").open("ApplyServerSideEncryptionByDefault").text("SSEAlgorithm", ALGORITHM).close();
    Ok(xml.text("BucketKeyEnabled", "false").close().respond())
}

/// Handles `PutBucketEncryption`, which can only confirm the configuration that every bucket has.
pub(super) async fn put(request: &S3Request) -> S3Result<Response> {
    require_encrypted(&request.shared, "PutBucketEncryption")?;
    request
        .xml("ServerSideEncryptionConfiguration")
        .await?
        .fields(|fields| fields.required("Rule")?.fields(check_rule))?;
    require_bucket(request).await?;
    Ok(response::empty(StatusCode::OK))
}

fn check_rule(rule: &mut XmlFields) -> S3Result<()> {
    // Bucket keys apply only to KMS, and the only type that can be blocked is SSE-C, which is always refused.
    rule.value::<bool>("BucketKeyEnabled")?;
    rule.optional("BlockedEncryptionTypes")?;
    let Some(default) = rule.optional("ApplyServerSideEncryptionByDefault")? else { return Ok(()) };
    default.fields(|default| {
        check_algorithm("SSEAlgorithm", &default.required("SSEAlgorithm")?.text()?)?;
        default.refuse_unless_empty(&["KMSMasterKeyID"])
    })
}
