//! S3 bucket operations.

pub(super) mod acl;
mod cache;
pub(super) mod cors;
pub(super) mod lifecycle;
pub(super) mod policy;
pub(super) mod unconfigured;

use std::fmt::Display;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, LOCATION};
use axum::response::Response;
use quorate_frontend::audit::{AuditOutcome, PendingActions};
use quorate_model::objects::{BucketAcl, BucketConfig, ObjectError};
use quorate_protocol::wire::Failure;

pub(crate) use self::cache::BucketConfigCache;
pub(super) use self::cache::cached_config;
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error, to_s3_error};
use crate::error_xml;
use crate::request::S3Request;
use crate::response::{self, set_header};
use crate::xml_writer::XmlWriter;

/// The region that is reported for all buckets. Requests can name any region.
pub(super) const REGION: &str = "us-east-1";
/// The ID and name of the only account, which owns all buckets and objects.
pub(super) const OWNER: &str = "quorate";
/// The parameters of `ListBuckets`.
pub(super) const LIST_PARAMETERS: [&str; 4] = ["bucket-region", "continuation-token", "max-buckets", "prefix"];

pub(super) async fn create(request: &S3Request) -> S3Result<Response> {
    let acl = acl::canned_acl(&request.headers)?;
    let ownership = request.header("x-amz-object-ownership").unwrap_or_default();
    if acl == Some(BucketAcl::PublicRead) && ownership.eq_ignore_ascii_case("BucketOwnerEnforced") {
        let message = "BucketOwnerEnforced disables ACLs; omit either it or public-read";
        return Err(s3_error!(InvalidBucketAclWithObjectOwnership, "{message}"));
    }
    let region = match request.optional_xml("CreateBucketConfiguration").await? {
        Some(document) => document.fields(|configuration| {
            configuration.refuse_unless_empty(&["Bucket", "Location", "Tags"])?;
            configuration.text("LocationConstraint")
        })?,
        None => None,
    };
    let action = request.caller.start_action("bucket.create", request.bucket().as_str());
    match audited(action, request.objects().create_bucket(request.bucket()).await) {
        // In the default AWS region, us-east-1, re-creating one's own bucket succeeds.
        Err(ObjectError::BucketExists(_)) if region.is_none_or(|region| region.is_empty()) => {}
        result => result.map_err(to_s3_error)?,
    }
    // An existing bucket is not reset to `private`, because the caller may lack the admin level.
    if acl == Some(BucketAcl::PublicRead) {
        acl::set(request, BucketAcl::PublicRead).await?;
    }
    let mut response = response::empty(StatusCode::OK);
    set_header(response.headers_mut(), LOCATION, format!("/{}", request.bucket()));
    Ok(response)
}

pub(super) async fn head(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    let mut response = response::empty(StatusCode::OK);
    set_header(response.headers_mut(), "x-amz-access-point-alias", "false");
    set_header(response.headers_mut(), CONTENT_TYPE, "application/xml");
    Ok(response)
}

pub(super) async fn delete(request: &S3Request) -> S3Result<Response> {
    let action = request.caller.start_action("bucket.delete", request.bucket().as_str());
    audited(action, request.objects().delete_bucket(request.bucket()).await).map_err(to_s3_error)?;
    request.shared.bucket_configs.invalidate(request.bucket());
    Ok(response::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn location(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(XmlWriter::new("LocationConstraint").respond())
}

/// Handles `GetBucketVersioning` by reporting that versioning was never enabled.
pub(super) async fn versioning(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(XmlWriter::new("VersioningConfiguration").respond())
}

/// Lists the buckets that the request's principal may read.
pub(super) async fn list(request: &S3Request) -> S3Result<Response> {
    let limit = request.query.integer("max-buckets")?.unwrap_or(usize::MAX);
    if limit == 0 {
        return Err(invalid_argument("max-buckets", limit, "max-buckets must be at least 1"));
    }
    if request.query.get("bucket-region").is_some_and(|region| region != REGION) {
        return Err(s3_error!(NotImplemented, "a bucket-region other than {REGION} is not supported"));
    }
    // As at AWS, only a request with a parameter gets the regions.
    let has_parameter = LIST_PARAMETERS.iter().any(|name| request.query.contains(name));
    // The continuation token is the last bucket name of the previous page.
    let prefix = request.query.get("prefix");
    let start_after = request.query.get("continuation-token");
    let mut rest = request.objects().buckets().await.map_err(to_s3_error)?.into_iter().filter(|bucket| {
        let name = bucket.name.as_str();
        name.starts_with(prefix.unwrap_or_default())
            && Some(name) > start_after
            && request.caller.may_read(&bucket.name)
    });
    let page: Vec<_> = rest.by_ref().take(limit).collect();
    let last = page.last().filter(|_| rest.next().is_some()).map(|bucket| bucket.name.to_string());
    let mut xml = XmlWriter::new("ListAllMyBucketsResult");
    xml.open("Buckets");
    for bucket in page {
        xml.open("Bucket").optional("BucketRegion", has_parameter.then_some(REGION));
        xml.time("CreationDate", bucket.created).text("Name", bucket.name.as_str()).close();
    }
    xml.close().optional("ContinuationToken", last).account("Owner");
    Ok(xml.optional("Prefix", request.query.sent("prefix")).respond())
}

pub(super) async fn require_bucket(request: &S3Request) -> S3Result<()> {
    request.objects().find_bucket(request.bucket()).await.map(drop).map_err(to_s3_error)
}

/// Reads the current configuration of the request's bucket, bypassing the cache.
async fn read_config(request: &S3Request) -> S3Result<BucketConfig> {
    Ok(request.objects().bucket_config(request.bucket()).await.map_err(to_s3_error)?.1)
}

/// Changes the configuration of the request's bucket, and records `action` with `summary` in the audit log.
async fn configure(
    request: &S3Request,
    action: &'static str,
    summary: impl Display,
    edit: impl Fn(&mut BucketConfig) + Send,
) -> S3Result<()> {
    let action = request.caller.start_action(action, &format!("{} {summary}", request.bucket()));
    let result = request.objects().configure_bucket(request.bucket(), edit).await;
    request.shared.bucket_configs.invalidate(request.bucket());
    audited(action, result).map_err(to_s3_error)
}

/// Returns the error for a part of the configuration that the request's bucket does not have.
fn not_configured(request: &S3Request, code: &'static str, message: &str) -> S3Error {
    error_xml::error(S3ErrorCode::NotConfigured(code), message, &[("BucketName", request.bucket())])
}

/// Records the result of changing a bucket, and returns it.
fn audited(action: PendingActions, result: Result<(), ObjectError<Failure>>) -> Result<(), ObjectError<Failure>> {
    match &result {
        Ok(()) => action.finish(AuditOutcome::Ok, None),
        Err(ObjectError::BucketExists(_) | ObjectError::NoSuchBucket(_)) => action.discard(),
        Err(ObjectError::BucketNotEmpty(_) | ObjectError::BucketHasNewerObject(_)) => {
            action.finish(AuditOutcome::Failed, Some("not_empty"));
        }
        Err(ObjectError::ConfigTooLarge(_)) => action.finish(AuditOutcome::Failed, Some("too_large")),
        Err(ObjectError::Store(failure)) => action.fail(failure),
        Err(_) => action.finish(AuditOutcome::Unknown, None),
    }
    result
}
