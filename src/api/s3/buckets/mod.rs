//! S3 bucket operations.

pub(super) mod access_block;
pub(super) mod acl;
mod cache;
pub(super) mod cors;
pub(super) mod lifecycle;
pub(super) mod policy;
pub(super) mod tags;
pub(super) mod unconfigured;
pub(super) mod versioning;

use std::collections::BTreeMap;
use std::fmt::Display;

use axum::http::header::{CONTENT_TYPE, LOCATION};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use quorate_frontend::access::S3Action;
use quorate_frontend::audit::{AuditOutcome, PendingActions};
use quorate_model::objects::{BucketAcl, BucketConfig, BucketListOptions, ObjectError, Versioning};
use quorate_protocol::wire::Failure;

pub(crate) use self::cache::BucketConfigCache;
pub(super) use self::cache::{LoadedConfig, cached_config};
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error, to_s3_error};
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
    let acl = acl::canned_acl(&request.headers)?.unwrap_or_default();
    let ownership = request.header(access_block::OWNERSHIP).map(access_block::parse_ownership).transpose()?;
    access_block::check_ownership(acl, ownership)?;
    if acl == BucketAcl::PublicRead
        && let Err(refusal) = access_block::check_cluster_setting(&request.shared, "public-read")
    {
        request.caller.start_action("bucket.create", request.bucket().as_str()).finish(AuditOutcome::Denied, None);
        return Err(refusal);
    }
    let (region, tags) = match request.optional_xml("CreateBucketConfiguration").await? {
        Some(document) => document.fields(|configuration| {
            configuration.refuse_unless_empty(&["Bucket", "Location"])?;
            let tags = configuration.optional("Tags")?.map(tags::parse).transpose()?;
            Ok((configuration.text("LocationConstraint")?, tags.unwrap_or_default()))
        })?,
        None => (None, BTreeMap::new()),
    };
    if ownership.is_some() {
        request.caller.require_actions(S3Action::PutBucketOwnershipControls)?;
    }
    if !tags.is_empty() {
        request.caller.require_actions(S3Action::TagResource)?;
    }
    let action = request.caller.start_action("bucket.create", request.bucket().as_str());
    let is_new = match audited(action, request.objects().create_bucket(request.bucket()).await) {
        // In the default AWS region, us-east-1, re-creating one's own bucket succeeds.
        Err(ObjectError::BucketExists(_)) if region.is_none_or(|region| region.is_empty()) => false,
        result => result.map(|()| true).map_err(to_s3_error)?,
    };
    // A second change would pass for a retry of the first, so all settings are stored in one.
    let edit = |config: &mut BucketConfig| {
        // The caller may lack the admin level. Even a bucket that is new to a late retry can have a configuration.
        if is_new && config.is_default() {
            config.ownership = ownership;
            config.tags.clone_from(&tags);
        } else if (ownership.is_some() && ownership != config.ownership) || (!tags.is_empty() && tags != config.tags) {
            return Err(to_s3_error(ObjectError::BucketExists(request.bucket().clone())));
        }
        if acl == BucketAcl::PublicRead { acl::apply(&request.shared, config, acl) } else { Ok(()) }
    };
    if acl == BucketAcl::PublicRead || ownership.is_some() || !tags.is_empty() {
        let ownership = request.header(access_block::OWNERSHIP).unwrap_or("none");
        try_configure(request, format!("acl={acl} ownership={ownership} tags={}", tags.len()), edit).await?;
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
    let deleted = audited(action, request.objects().delete_bucket(request.bucket()).await);
    // A listing of such a bucket can be empty, so the usual message would mislead.
    if let Err(error @ ObjectError::BucketNotEmpty(_)) = &deleted
        && matches!(versioning::read(request).await, Ok(Versioning::Enabled))
    {
        return Err(s3_error!(BucketNotEmpty, "{error}").detail("BucketName", request.bucket()));
    }
    deleted.map_err(to_s3_error)?;
    request.shared.bucket_configs.invalidate(request.bucket());
    Ok(response::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn location(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(XmlWriter::new("LocationConstraint").respond())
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
    let prefix = request.query.get("prefix").unwrap_or_default();
    let after = request.query.get("continuation-token").unwrap_or_default();
    // One more bucket than fits shows that there is a next page.
    let options = BucketListOptions { prefix, after, limit: limit.saturating_add(1) };
    let listed = request.objects().list_buckets(options, |bucket| request.caller.may_see(bucket)).await;
    let mut page = listed.map_err(to_s3_error)?;
    let last = (page.len() > limit).then(|| page[limit - 1].name.to_string());
    page.truncate(limit);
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
pub(super) async fn read_config(request: &S3Request) -> S3Result<BucketConfig> {
    Ok(request.objects().bucket_config(request.bucket()).await.map_err(to_s3_error)?.1)
}

/// Returns the action in the audit log of an operation that changes a bucket's configuration.
pub(super) fn audit_action(subresource: &str) -> &'static str {
    match subresource {
        "acl" => "bucket.acl",
        "cors" => "bucket.cors",
        "lifecycle" => "bucket.lifecycle",
        "policy" => "bucket.policy",
        _ => "bucket.configure",
    }
}

/// Changes the configuration of the request's bucket, and records that with `summary` in the audit log. Returns the
/// response of Amazon S3 for such a change.
pub(super) async fn configure(
    request: &S3Request,
    summary: impl Display,
    edit: impl Fn(&mut BucketConfig) + Send,
) -> S3Result<Response> {
    let edit = move |config: &mut BucketConfig| {
        edit(config);
        Ok(())
    };
    try_configure(request, summary, edit).await
}

/// Like [`configure`], for a change that the current configuration can forbid.
async fn try_configure(
    request: &S3Request,
    summary: impl Display,
    edit: impl Fn(&mut BucketConfig) -> S3Result<()> + Send,
) -> S3Result<Response> {
    let name = audit_action(request.operation.subresource);
    let action = request.caller.start_action(name, &format!("{} {summary}", request.bucket()));
    let result = request.objects().try_configure_bucket(request.bucket(), edit).await;
    request.shared.bucket_configs.invalidate(request.bucket());
    if let Ok(Err(refusal)) = result {
        action.finish(AuditOutcome::Denied, None);
        return Err(refusal);
    }
    audited(action, result.map(drop)).map_err(to_s3_error)?;
    Ok(response::empty(match (&request.operation.method, request.operation.subresource) {
        (&Method::DELETE, _) | (_, "policy" | "tagging") => StatusCode::NO_CONTENT,
        _ => StatusCode::OK,
    }))
}

/// Returns the error for a part of the configuration that the request's bucket does not have.
fn not_configured(request: &S3Request, code: &'static str, message: &str) -> S3Error {
    S3Error::with_message(S3ErrorCode::NotConfigured(code), message.to_owned()).detail("BucketName", request.bucket())
}

/// Records the result of changing a bucket, and returns it.
fn audited(action: PendingActions, result: Result<(), ObjectError<Failure>>) -> Result<(), ObjectError<Failure>> {
    match &result {
        Ok(()) => action.finish(AuditOutcome::Ok, None),
        Err(ObjectError::BucketExists(_) | ObjectError::NoSuchBucket(_)) => action.discard(),
        Err(
            ObjectError::BucketNotEmpty(_)
            | ObjectError::BucketHasNewerObject(_)
            | ObjectError::BucketHasUnlistedVersions(_),
        ) => {
            action.finish(AuditOutcome::Failed, Some("not_empty"));
        }
        Err(ObjectError::ConfigTooLarge(_)) => action.finish(AuditOutcome::Failed, Some("too_large")),
        Err(ObjectError::Store(failure)) => action.fail(failure),
        Err(_) => action.finish(AuditOutcome::Unknown, None),
    }
    result
}
