//! Server-side encryption with keys that the server manages (SSE-S3).
//!
//! Quorate encrypts nothing itself. With `storage.encrypted`, the operator states that the node's volumes do, which
//! covers every object. So the node reports AES256 everywhere, and stores no algorithm per object or bucket. KMS and
//! customer keys promise that access needs a key, and are always refused.

use axum::http::HeaderMap;
use axum::response::Response;
use quorate_model::objects::InertSetting;

use crate::buckets::{configure, read_config, unconfigured};
use crate::error::{S3Result, invalid_argument, s3_error};
use crate::request::{S3Request, header_text};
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
    let condition = match shared.backend.is_development() {
        true => "`quorate dev` runs with --accept-aes256",
        false => "the node's volumes are encrypted and storage.encrypted is set",
    };
    Err(s3_error!(NotImplemented, "{name} is not supported unless {condition}; nothing was changed"))
}

pub(super) async fn get(request: &S3Request) -> S3Result<Response> {
    if !request.shared.is_encrypted() {
        return unconfigured::get(request).await;
    }
    let has_bucket_key = read_config(request).await?.inert.contains(&InertSetting::BucketKeyEnabled);
    let mut xml = XmlWriter::new("ServerSideEncryptionConfiguration");
    xml.open("Rule").open("ApplyServerSideEncryptionByDefault").text("SSEAlgorithm", ALGORITHM).close();
    Ok(xml.value("BucketKeyEnabled", &has_bucket_key).close().respond())
}

/// Handles `PutBucketEncryption`, which can only confirm the configuration that every bucket has.
pub(super) async fn put(request: &S3Request) -> S3Result<Response> {
    require_encrypted(&request.shared, "PutBucketEncryption")?;
    let document = request.xml("ServerSideEncryptionConfiguration").await?;
    set_bucket_key(request, document.fields(|fields| fields.required("Rule")?.fields(parse_rule))?).await
}

pub(super) async fn delete(request: &S3Request) -> S3Result<Response> {
    set_bucket_key(request, false).await
}

async fn set_bucket_key(request: &S3Request, is_enabled: bool) -> S3Result<Response> {
    configure(request, format!("bucket-key={is_enabled}"), |config| {
        config.inert.remove(&InertSetting::BucketKeyEnabled);
        config.inert.extend(is_enabled.then_some(InertSetting::BucketKeyEnabled));
    })
    .await
}

/// Checks a rule, and returns whether it enables bucket keys.
fn parse_rule(rule: &mut XmlFields) -> S3Result<bool> {
    // The only type that can be blocked is SSE-C, which is always refused.
    rule.optional("BlockedEncryptionTypes")?;
    if let Some(default) = rule.optional("ApplyServerSideEncryptionByDefault")? {
        default.fields(|default| {
            check_algorithm("SSEAlgorithm", &default.required("SSEAlgorithm")?.text()?)?;
            default.refuse_unless_empty(&["KMSMasterKeyID"])
        })?;
    }
    Ok(rule.value("BucketKeyEnabled")? == Some(true))
}
