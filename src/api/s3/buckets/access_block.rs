//! The public access block and the ownership control of a bucket, with which an administrator prevents public access.

use axum::response::Response;
use quorate_model::objects::{BucketAcl, BucketConfig, ObjectOwnership, PublicAccessBlock};

use super::{configure, not_configured, read_config, try_configure};
use crate::error::{S3Error, S3Result, invalid_argument, s3_error};
use crate::request::S3Request;
use crate::state::S3Shared;
use crate::xml::malformed;
use crate::xml_writer::XmlWriter;

/// The header that sets the ownership control of a new bucket.
pub(crate) const OWNERSHIP: &str = "x-amz-object-ownership";

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let Some(block) = read_config(request).await?.public_access_block else {
        let message = "The public access block configuration was not found";
        return Err(not_configured(request, "NoSuchPublicAccessBlockConfiguration", message));
    };
    let mut xml = XmlWriter::new("PublicAccessBlockConfiguration");
    xml.value("BlockPublicAcls", &block.block_public_acls).value("IgnorePublicAcls", &block.ignore_public_acls);
    xml.value("BlockPublicPolicy", &block.block_public_policy);
    Ok(xml.value("RestrictPublicBuckets", &block.restrict_public_buckets).respond())
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let mut enabled = Vec::new();
    let mut is_empty = true;
    let block = request.xml("PublicAccessBlockConfiguration").await?.fields(|fields| {
        let mut switch = |name| {
            // The API reference spells the values in upper case.
            let text = fields.value::<String>(name)?.map(|text| text.to_ascii_lowercase());
            is_empty &= text.is_none();
            let is_on = text
                .map_or(Ok(false), |text| text.parse())
                .map_err(|_| malformed(format!("{name} must be true or false")))?;
            enabled.extend(is_on.then_some(name));
            Ok::<_, S3Error>(is_on)
        };
        Ok(PublicAccessBlock {
            block_public_acls: switch("BlockPublicAcls")?,
            ignore_public_acls: switch("IgnorePublicAcls")?,
            block_public_policy: switch("BlockPublicPolicy")?,
            restrict_public_buckets: switch("RestrictPublicBuckets")?,
        })
    })?;
    // An empty document would turn all switches off.
    if is_empty {
        return Err(s3_error!(InvalidRequest, "Must specify at least one configuration."));
    }
    let summary = format!("public-access-block={}", if enabled.is_empty() { "none".into() } else { enabled.join(",") });
    configure(request, summary, |config| config.public_access_block = Some(block)).await
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    configure(request, "public-access-block=none", |config| config.public_access_block = None).await
}

pub(crate) async fn get_ownership(request: &S3Request) -> S3Result<Response> {
    let Some(ownership) = read_config(request).await?.ownership else {
        let message = "The bucket ownership controls were not found";
        return Err(not_configured(request, "OwnershipControlsNotFoundError", message));
    };
    Ok(XmlWriter::new("OwnershipControls").open("Rule").text("ObjectOwnership", name(ownership)).close().respond())
}

pub(crate) async fn put_ownership(request: &S3Request) -> S3Result<Response> {
    let rule = request.xml("OwnershipControls").await?.fields(|controls| controls.required("Rule"))?;
    let ownership = parse_ownership(&rule.fields(|rule| rule.required("ObjectOwnership")?.value::<String>())?)?;
    try_configure(request, format!("ownership={}", name(ownership)), |config| {
        config.ownership = Some(ownership);
        check_ownership(config.acl, config.ownership)
    })
    .await
}

pub(crate) async fn delete_ownership(request: &S3Request) -> S3Result<Response> {
    configure(request, "ownership=none", |config| config.ownership = None).await
}

const fn name(ownership: ObjectOwnership) -> &'static str {
    match ownership {
        ObjectOwnership::ObjectWriter => "ObjectWriter",
        ObjectOwnership::BucketOwnerPreferred => "BucketOwnerPreferred",
        ObjectOwnership::BucketOwnerEnforced => "BucketOwnerEnforced",
    }
}

pub(super) fn parse_ownership(text: &str) -> S3Result<ObjectOwnership> {
    let all =
        [ObjectOwnership::ObjectWriter, ObjectOwnership::BucketOwnerPreferred, ObjectOwnership::BucketOwnerEnforced];
    all.into_iter().find(|ownership| name(*ownership) == text).ok_or_else(|| {
        invalid_argument("ObjectOwnership", text, &format!("invalid ownership; use {}", all.map(name).join(" or ")))
    })
}

/// Fails if a bucket cannot have both this ACL and this ownership control.
pub(super) fn check_ownership(acl: BucketAcl, ownership: Option<ObjectOwnership>) -> S3Result<()> {
    if acl == BucketAcl::PublicRead && ownership == Some(ObjectOwnership::BucketOwnerEnforced) {
        let message = "BucketOwnerEnforced disables ACLs; make the bucket's ACL private, and publish with a policy";
        return Err(s3_error!(InvalidBucketAclWithObjectOwnership, "{message}"));
    }
    Ok(())
}

/// Fails if the cluster setting `public_access` is off, and thus prevents `request`.
pub(super) fn check_cluster_setting(shared: &S3Shared, request: &str) -> S3Result<()> {
    if shared.allows_public_access() {
        return Ok(());
    }
    Err(s3_error!(
        AccessDenied,
        "the cluster setting public_access=off prevents {request}; nothing was changed; use grants or presigned URLs"
    ))
}

/// Fails if the cluster or the configuration refuses requests with a public ACL.
pub(super) fn check_public_acl(shared: &S3Shared, config: &BucketConfig) -> S3Result<()> {
    check_cluster_setting(shared, "public-read")?;
    if config.ownership == Some(ObjectOwnership::BucketOwnerEnforced) {
        let message = "The bucket does not allow ACLs, because it has BucketOwnerEnforced; omit public-read";
        return Err(s3_error!(AccessControlListNotSupported, "{message}"));
    }
    if config.public_access_block.is_some_and(|block| block.block_public_acls) {
        return Err(blocked("BlockPublicAcls", "public-read"));
    }
    Ok(())
}

/// Returns the error for a `request` that a `switch` of the public access block prevents.
pub(super) fn blocked(switch: &str, request: &str) -> S3Error {
    s3_error!(AccessDenied, "{switch} in the bucket's public access block prevents {request}; nothing was changed")
}
