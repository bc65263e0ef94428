//! Access control lists. A bucket is `private` or `public-read`.
//!
//! Objects have no ACL of their own. An object is `public-read` if the bucket's policy makes it public, and a request
//! can only confirm that. All principals with a grant appear as one owner.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_frontend::access::S3Action;
use quorate_model::objects::{BucketAcl, BucketConfig, PublicRead};
use quorate_protocol::access::Resource;

use super::access_block::{blocked, check_public_acl};
use super::{OWNER, cached_config, policy, read_config, try_configure};
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error};
use crate::objects::open;
use crate::request::{S3Request, header_text};
use crate::response;
use crate::state::S3Shared;
use crate::xml::XmlFields;
use crate::xml_writer::XmlWriter;

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
/// A header that the operation table accepts only if it names the owner, so that it is equivalent to `private`.
pub(crate) const GRANT_FULL_CONTROL: &str = "x-amz-grant-full-control";
/// A header that the operation table accepts only if it names all users, so that it is equivalent to `public-read`.
pub(crate) const GRANT_READ: &str = "x-amz-grant-read";

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let acl = read_config(request).await?.effective_acl();
    Ok(describe(if request.shared.allows_public_access() { acl } else { BucketAcl::Private }))
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let acl = requested_acl(request).await?;
    try_configure(request, acl, |config| apply(&request.shared, config, acl)).await
}

/// Sets the ACL of a bucket, unless the cluster or the bucket's configuration forbids that.
pub(super) fn apply(shared: &S3Shared, config: &mut BucketConfig, acl: BucketAcl) -> S3Result<()> {
    config.acl = acl;
    if acl == BucketAcl::PublicRead { check_public_acl(shared, config) } else { Ok(()) }
}

/// Handles `GetObjectAcl`. It reports `public-read` exactly if `PutObjectAcl` would accept that.
pub(crate) async fn get_for_object(request: &S3Request) -> S3Result<Response> {
    open(request).await?;
    let is_public = check_public_key(request, &read_config(request).await?).is_ok();
    Ok(describe(if is_public { BucketAcl::PublicRead } else { BucketAcl::Private }))
}

/// Handles `PutObjectAcl`, which changes nothing.
pub(crate) async fn put_for_object(request: &S3Request) -> S3Result<Response> {
    let acl = requested_acl(request).await?;
    open(request).await?;
    confirm(request, acl).await?;
    Ok(response::empty(StatusCode::OK))
}

/// Fails if the headers of a request ask for an ACL that its new object would not have.
pub(crate) async fn check_new_object(request: &S3Request) -> S3Result<()> {
    confirm(request, canned_acl(&request.headers)?.unwrap_or_default()).await
}

/// Fails if `acl` is public, but the request's key is not.
async fn confirm(request: &S3Request, acl: BucketAcl) -> S3Result<()> {
    if acl == BucketAcl::Private {
        return Ok(());
    }
    Box::pin(async {
        // All configurations are in one partition, which must not get a read per upload. A refusal needs that read,
        // because the client may have just set the policy through another node.
        match cached_config(&request.shared, request.bucket()).await?.as_deref() {
            Some(loaded) if check_public_key(request, &loaded.config).is_ok() => Ok(()),
            _ => check_public_key(request, &read_config(request).await?),
        }
    })
    .await
}

/// Fails unless `config` makes the request's key public, and lets a request state that in an ACL.
fn check_public_key(request: &S3Request, config: &BucketConfig) -> S3Result<()> {
    check_public_acl(&request.shared, config)?;
    if config.public_access_block.is_some_and(|block| block.restrict_public_buckets) {
        return Err(blocked("RestrictPublicBuckets", "public objects"));
    }
    if config.allows(&PublicRead::Object(request.key().clone())) {
        return Ok(());
    }
    let refusal = "public-read on an object needs a bucket policy that makes its key public; nothing was changed";
    // The suggested policy contains the current one.
    if !request.caller.may_read(Resource::Bucket(request.bucket().as_str()), S3Action::GetBucketPolicy.into()) {
        return Err(s3_error!(NotImplemented, "{refusal}; an administrator of the bucket can set one"));
    }
    let (prefix, document) = policy::extend(request.bucket(), config.policy.as_ref(), request.key());
    let keys = if prefix.is_empty() { "the whole bucket".to_owned() } else { format!("all keys under {prefix}") };
    // With status 501, s3cmd skips the ACL of a copy instead of failing.
    Err(s3_error!(NotImplemented, "{refusal}; to publish {keys}, set this policy: {document}"))
}

/// Refuses a canned ACL together with a grant, as Amazon S3 does.
pub(crate) fn validate_headers(headers: &HeaderMap) -> S3Result<()> {
    match header_text(headers, "x-amz-acl")
        .and(header_text(headers, GRANT_FULL_CONTROL).or(header_text(headers, GRANT_READ)))
    {
        Some(_) => Err(s3_error!(InvalidRequest, "Specifying both Canned ACLs and Header Grants is not allowed")),
        None => Ok(()),
    }
}

/// Parses the ACL in the headers.
pub(crate) fn canned_acl(headers: &HeaderMap) -> S3Result<Option<BucketAcl>> {
    match header_text(headers, "x-amz-acl") {
        None if header_text(headers, GRANT_READ).is_some() => Ok(Some(BucketAcl::PublicRead)),
        None => Ok(header_text(headers, GRANT_FULL_CONTROL).map(|_| BucketAcl::Private)),
        Some("private" | "bucket-owner-full-control" | "bucket-owner-read") => Ok(Some(BucketAcl::Private)),
        Some("public-read") => Ok(Some(BucketAcl::PublicRead)),
        Some(other @ ("public-read-write" | "authenticated-read" | "aws-exec-read" | "log-delivery-write")) => {
            Err(unsupported(&format!("x-amz-acl: {other}")))
        }
        Some(other) => Err(invalid_argument("x-amz-acl", other, "invalid x-amz-acl; use private or public-read")),
    }
}

async fn requested_acl(request: &S3Request) -> S3Result<BucketAcl> {
    read_acl(request).await.map_err(|mut error| {
        if error.code == S3ErrorCode::MalformedXML {
            error.code = S3ErrorCode::MalformedACLError;
        }
        error
    })
}

async fn read_acl(request: &S3Request) -> S3Result<BucketAcl> {
    match (canned_acl(&request.headers)?, request.optional_xml("AccessControlPolicy").await?) {
        (Some(acl), None) => Ok(acl),
        (None, Some(document)) => document.fields(parse_policy),
        (Some(_), Some(_)) => Err(s3_error!(UnexpectedContent, "specify either x-amz-acl or a body, not both")),
        (None, None) => Err(s3_error!(MissingSecurityHeader, "specify the ACL in x-amz-acl or in the body")),
    }
}

/// Returns the canned ACL to which a list of grants is equivalent.
fn parse_policy(policy: &mut XmlFields) -> S3Result<BucketAcl> {
    if policy
        .optional("Owner")?
        .map(|owner| owner.fields(parse_id))
        .transpose()?
        .is_some_and(|id| id.as_deref() != Some(OWNER))
    {
        return Err(unsupported("a change of the Owner"));
    }
    let mut acl = BucketAcl::Private;
    let mut has_owner = false;
    for grant in policy.required("AccessControlList")?.fields(|list| Ok(list.all("Grant")))? {
        let (grantee, permission) =
            grant.fields(|grant| Ok((grant.required("Grantee")?, grant.required("Permission")?.text()?)))?;
        let (id, uri) = grantee.fields(|grantee| Ok((parse_id(grantee)?, grantee.text("URI")?)))?;
        match (permission.as_str(), uri.as_deref()) {
            ("FULL_CONTROL", None) if id.as_deref() == Some(OWNER) => has_owner = true,
            ("READ" | "READ_ACP" | "WRITE" | "WRITE_ACP", None) if id.as_deref() == Some(OWNER) => {}
            ("READ", Some(ALL_USERS)) if id.is_none() => acl = BucketAcl::PublicRead,
            _ => return Err(unsupported(&format!("a Grant of {permission} to {}", uri.or(id).unwrap_or_default()))),
        }
    }
    if has_owner { Ok(acl) } else { Err(unsupported("an AccessControlList without FULL_CONTROL for the owner")) }
}

fn parse_id(user: &mut XmlFields) -> S3Result<Option<String>> {
    user.refuse(&["EmailAddress"])?;
    // Amazon S3 ignores the display name in requests.
    user.text("DisplayName")?;
    user.text("ID")
}

fn unsupported(feature: &str) -> S3Error {
    s3_error!(NotImplemented, "{feature} is not supported; use a bucket policy or `quorate access grant`")
}

fn describe(acl: BucketAcl) -> Response {
    let mut xml = XmlWriter::without_namespace("AccessControlPolicy");
    xml.open("AccessControlList");
    xml.open("Grant").open_typed("Grantee", "CanonicalUser").text("DisplayName", OWNER).text("ID", OWNER).close();
    xml.text("Permission", "FULL_CONTROL").close();
    if acl == BucketAcl::PublicRead {
        xml.open("Grant").open_typed("Grantee", "Group").text("URI", ALL_USERS).close();
        xml.text("Permission", "READ").close();
    }
    xml.close().account("Owner").respond()
}
