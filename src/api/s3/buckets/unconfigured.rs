//! Requests to read or remove features that cannot be enabled. They get the response of Amazon S3 for a bucket without
//! the feature.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;

use super::{not_configured, require_bucket};
use crate::error::{S3Result, s3_error, to_s3_error};
use crate::request::S3Request;
use crate::response::{self, set_header};

/// The subresources that do not exist, each with its error code and message.
#[rustfmt::skip]
const MISSING: [(&str, &str, &str); 8] = [
    ("encryption", "ServerSideEncryptionConfigurationNotFoundError",
        "The server side encryption configuration was not found"),
    ("object-lock", "ObjectLockConfigurationNotFoundError", "Object Lock configuration does not exist for this bucket"),
    ("ownershipControls", "OwnershipControlsNotFoundError", "The bucket ownership controls were not found"),
    ("publicAccessBlock", "NoSuchPublicAccessBlockConfiguration",
        "The public access block configuration was not found"),
    ("replication", "ReplicationConfigurationNotFoundError", "The replication configuration was not found"),
    ("tagging", "NoSuchTagSet", "The TagSet does not exist"),
    ("website", "NoSuchWebsiteConfiguration", "The specified bucket does not have a website configuration"),
    // This parameter selects one entry of a list, such as `analytics`.
    ("id", "NoSuchConfiguration", "The specified configuration does not exist."),
];

const EMPTY_LIST: &str = "<IsTruncated>false</IsTruncated>";
/// The subresources that have a default document, each with its root element and content.
const DEFAULTS: [(&str, &str, &str); 9] = [
    ("abac", "AbacStatus", "<Status>Disabled</Status>"),
    ("accelerate", "AccelerateConfiguration", ""),
    ("analytics", "ListBucketAnalyticsConfigurationResult", EMPTY_LIST),
    ("intelligent-tiering", "ListBucketIntelligentTieringConfigurationsOutput", EMPTY_LIST),
    ("inventory", "ListInventoryConfigurationsResult", EMPTY_LIST),
    ("logging", "BucketLoggingStatus", ""),
    ("metrics", "ListMetricsConfigurationsResult", EMPTY_LIST),
    ("notification", "NotificationConfiguration", ""),
    ("requestPayment", "RequestPaymentConfiguration", "<Payer>BucketOwner</Payer>"),
];

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    if let Some((_, code, message)) = MISSING.iter().find(|(name, ..)| request.query.contains(name)) {
        return Err(not_configured(request, code, message));
    }
    let default = DEFAULTS.iter().find(|(name, ..)| request.query.contains(name));
    let (_, root, content) = default.expect("only the listed subresources are routed here");
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    let document = format!(r#"<?xml version="1.0" encoding="UTF-8"?><{root} xmlns="{namespace}">{content}</{root}>"#);
    let mut response = Response::new(document.into());
    set_header(response.headers_mut(), CONTENT_TYPE, "application/xml");
    Ok(response)
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Handles `GetObjectLegalHold` and `GetObjectRetention`.
pub(crate) async fn object_lock(request: &S3Request) -> S3Result<Response> {
    request.objects().open(request.bucket(), request.key()).await.map_err(to_s3_error)?;
    Err(s3_error!(InvalidRequest, "Bucket is missing Object Lock Configuration"))
}
