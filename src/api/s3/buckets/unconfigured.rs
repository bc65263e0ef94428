//! Requests to read, remove or turn off features that cannot be enabled. They get the response of Amazon S3 for a
//! bucket without the feature.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::response::Response;
use quorate_model::objects::InertSetting;

use super::{configure, not_configured, read_config, require_bucket};
use crate::error::{S3Result, s3_error};
use crate::objects::open;
use crate::request::S3Request;
use crate::response;
use crate::xml_writer::XmlWriter;

/// The subresources that do not exist, each with its error code and message.
#[rustfmt::skip]
const MISSING: [(&str, &str, &str); 5] = [
    ("encryption", "ServerSideEncryptionConfigurationNotFoundError",
        "The server side encryption configuration was not found"),
    ("object-lock", "ObjectLockConfigurationNotFoundError", "Object Lock configuration does not exist for this bucket"),
    ("replication", "ReplicationConfigurationNotFoundError", "The replication configuration was not found"),
    ("website", "NoSuchWebsiteConfiguration", "The specified bucket does not have a website configuration"),
    // This parameter selects one entry of a list, such as `analytics`.
    ("id", "NoSuchConfiguration", "The specified configuration does not exist."),
];

/// An element of the document of a feature that is off: its name, its only supported value and, if Amazon S3 returns
/// it only after it was set, the setting that records that.
type Element = (&'static str, &'static str, Option<InertSetting>);

const EMPTY_LIST: &[Element] = &[("IsTruncated", "false", None)];
/// The subresources that have a default document, each with its root and elements.
#[rustfmt::skip]
const DOCUMENTS: [(&str, &str, &[Element]); 9] = [
    ("abac", "AbacStatus", &[("Status", "Disabled", None)]),
    ("accelerate", "AccelerateConfiguration", &[("Status", "Suspended", Some(InertSetting::AccelerationSuspended))]),
    ("analytics", "ListBucketAnalyticsConfigurationResult", EMPTY_LIST),
    ("intelligent-tiering", "ListBucketIntelligentTieringConfigurationsOutput", EMPTY_LIST),
    ("inventory", "ListInventoryConfigurationsResult", EMPTY_LIST),
    ("logging", "BucketLoggingStatus", &[]),
    ("metrics", "ListMetricsConfigurationsResult", EMPTY_LIST),
    ("notification", "NotificationConfiguration", &[]),
    ("requestPayment", "RequestPaymentConfiguration", &[("Payer", "BucketOwner", None)]),
];

fn document(request: &S3Request) -> (&'static str, &'static [Element]) {
    let found = DOCUMENTS.into_iter().find(|(name, ..)| *name == request.operation.subresource);
    let (_, root, elements) = found.expect("only the listed subresources are routed here");
    (root, elements)
}

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let missing = MISSING.into_iter().find(|(name, ..)| request.query.contains(name));
    if let Some((_, code, message)) = missing {
        require_bucket(request).await?;
        return Err(not_configured(request, code, message));
    }
    let (root, elements) = document(request);
    let has_settings = elements.iter().any(|(.., setting)| setting.is_some());
    let stored = if has_settings {
        read_config(request).await?.inert
    } else {
        require_bucket(request).await?;
        BTreeSet::new()
    };
    let mut xml = XmlWriter::new(root);
    for (name, value, _) in
        elements.iter().filter(|(.., setting)| setting.is_none_or(|setting| stored.contains(&setting)))
    {
        xml.text(name, value);
    }
    Ok(xml.respond())
}

/// Accepts a document that turns a feature off.
pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let (root, elements) = document(request);
    let mut settings = Vec::new();
    request.xml(root).await?.fields(|fields| {
        for &(name, supported, setting) in elements {
            let Some(value) = fields.value::<String>(name)? else { continue };
            if value != supported {
                let reason = format!("{name} other than {supported} is not supported in {root}");
                return Err(s3_error!(NotImplemented, "{reason}; nothing was changed"));
            }
            settings.extend(setting);
        }
        fields.refuse_rest()
    })?;
    if settings.is_empty() {
        require_bucket(request).await?;
    } else {
        let summary = format!("{}=off", request.operation.subresource);
        configure(request, summary, |config| config.inert.extend(&settings)).await?;
    }
    Ok(response::empty(StatusCode::OK))
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    require_bucket(request).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Handles `GetObjectLegalHold` and `GetObjectRetention`.
pub(crate) async fn object_lock(request: &S3Request) -> S3Result<Response> {
    open(request).await?;
    Err(s3_error!(InvalidRequest, "Bucket is missing Object Lock Configuration"))
}
