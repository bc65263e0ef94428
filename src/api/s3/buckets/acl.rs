//! Access control lists. A bucket is `private` or `public-read`, and an object is always `private`.
//!
//! All principals with a grant appear as one owner.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_model::objects::BucketAcl;

use super::{OWNER, configure, read_config};
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error, to_s3_error};
use crate::request::{S3Request, header_text};
use crate::response;
use crate::xml::XmlFields;
use crate::xml_writer::XmlWriter;

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
/// A header that the operation table accepts only if it names the owner, so that it is equivalent to `private`.
pub(crate) const GRANT_FULL_CONTROL: &str = "x-amz-grant-full-control";

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    Ok(describe(read_config(request).await?.acl))
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    set(request, requested_acl(request).await?).await?;
    Ok(response::empty(StatusCode::OK))
}

pub(super) async fn set(request: &S3Request, acl: BucketAcl) -> S3Result<()> {
    configure(request, "bucket.acl", acl, |config| config.acl = acl).await
}

pub(crate) async fn get_for_object(request: &S3Request) -> S3Result<Response> {
    request.objects().open(request.bucket(), request.key()).await.map_err(to_s3_error)?;
    Ok(describe(BucketAcl::Private))
}

/// Handles `PutObjectAcl`, which can only confirm the ACL that every object has.
pub(crate) async fn put_for_object(request: &S3Request) -> S3Result<Response> {
    if requested_acl(request).await? == BucketAcl::PublicRead {
        return Err(unsupported("public-read on an object"));
    }
    request.objects().open(request.bucket(), request.key()).await.map_err(to_s3_error)?;
    Ok(response::empty(StatusCode::OK))
}

/// Refuses a canned ACL together with a grant, as Amazon S3 does.
pub(crate) fn validate_headers(headers: &HeaderMap) -> S3Result<()> {
    match header_text(headers, "x-amz-acl").and(header_text(headers, GRANT_FULL_CONTROL)) {
        Some(_) => Err(s3_error!(InvalidRequest, "Specifying both Canned ACLs and Header Grants is not allowed")),
        None => Ok(()),
    }
}

/// Parses the ACL in the headers.
pub(crate) fn canned_acl(headers: &HeaderMap) -> S3Result<Option<BucketAcl>> {
    match header_text(headers, "x-amz-acl") {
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
