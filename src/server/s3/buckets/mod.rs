//! S3 bucket operations.

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::Response;
use quorate_model::objects::ObjectError;
use quorate_protocol::wire::Failure;
use s3s::S3Result;
use s3s::dto::{Bucket, GetBucketLocationOutput, GetBucketVersioningOutput, ListBucketsOutput, Owner};

use super::error::{invalid_argument, to_s3_error};
use super::request::S3Request;
use super::response::{self, set_header, to_timestamp};
use crate::audit::{AuditOutcome, PendingActions};

/// The region that is reported for all buckets. Requests can name any region.
const REGION: &str = "us-east-1";

pub(super) async fn create(request: &S3Request) -> S3Result<Response> {
    let region = match request.optional_xml("CreateBucketConfiguration").await? {
        Some(document) => document.fields(|configuration| {
            configuration.refuse(&["Bucket", "Location", "Tags"])?;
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
    let mut response = response::empty(StatusCode::OK);
    set_header(response.headers_mut(), LOCATION, format!("/{}", request.bucket()));
    Ok(response)
}

pub(super) async fn head(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    let mut response = response::empty(StatusCode::OK);
    set_header(response.headers_mut(), "x-amz-bucket-region", REGION);
    Ok(response)
}

pub(super) async fn delete(request: &S3Request) -> S3Result<Response> {
    let action = request.caller.start_action("bucket.delete", request.bucket().as_str());
    audited(action, request.objects().delete_bucket(request.bucket()).await).map_err(to_s3_error)?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn location(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(response::xml(&GetBucketLocationOutput::default()))
}

/// Handles `GetBucketVersioning` by reporting that versioning was never enabled.
pub(super) async fn versioning(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(response::xml(&GetBucketVersioningOutput::default()))
}

/// Lists the buckets that the request's principal may read.
pub(super) async fn list(request: &S3Request) -> S3Result<Response> {
    let limit = request.query.integer("max-buckets")?.unwrap_or(usize::MAX);
    if limit == 0 {
        return Err(invalid_argument("max-buckets", limit, "max-buckets must be at least 1"));
    }
    // The continuation token is the last bucket name of the previous page.
    let (prefix, start_after) = (request.query.get("prefix"), request.query.get("continuation-token"));
    let mut rest = request.objects().buckets().await.map_err(to_s3_error)?.into_iter().filter(|bucket| {
        let name = bucket.name.as_str();
        name.starts_with(prefix.unwrap_or_default())
            && Some(name) > start_after
            && request.caller.may_read(&bucket.name)
    });
    let page: Vec<_> = rest.by_ref().take(limit).collect();
    let last = page.last().filter(|_| rest.next().is_some()).map(|bucket| bucket.name.to_string());
    let entries = page.into_iter().map(|bucket| Bucket {
        name: Some(bucket.name.to_string()),
        creation_date: Some(to_timestamp(bucket.created)),
        ..Default::default()
    });
    Ok(response::xml(&ListBucketsOutput {
        buckets: Some(entries.collect()),
        owner: Some(owner()),
        prefix: prefix.map(str::to_owned),
        continuation_token: last,
    }))
}

async fn require_bucket(request: &S3Request) -> S3Result<()> {
    request.objects().find_bucket(request.bucket()).await.map(drop).map_err(to_s3_error)
}

/// Records the result of creating or deleting a bucket, and returns it.
fn audited(action: PendingActions, result: Result<(), ObjectError<Failure>>) -> Result<(), ObjectError<Failure>> {
    match &result {
        Ok(()) => action.finish(AuditOutcome::Ok, None),
        Err(ObjectError::BucketExists(_) | ObjectError::NoSuchBucket(_)) => action.discard(),
        Err(ObjectError::BucketNotEmpty(_)) => action.finish(AuditOutcome::Failed, Some("not_empty")),
        Err(ObjectError::Store(failure)) => action.fail(failure),
        Err(_) => action.finish(AuditOutcome::Unknown, None),
    }
    result
}

/// Returns the fixed owner that is reported for all buckets and objects.
pub(super) fn owner() -> Owner {
    Owner { display_name: Some("quorate".to_owned()), id: Some("quorate".to_owned()) }
}
