//! The `GetBucketVersioning` and `PutBucketVersioning` operations. Versioning cannot be turned off again.

use axum::http::StatusCode;
use axum::response::Response;
use quorate_model::objects::{InertSetting, Versioning};

use super::{audit_action, audited, configure};
use crate::error::{S3Result, s3_error, to_s3_error};
use crate::request::S3Request;
use crate::response;
use crate::xml::{XmlFields, malformed};
use crate::xml_writer::XmlWriter;

const ROOT: &str = "VersioningConfiguration";
/// The end of the message that refuses MFA delete or object lock.
pub(crate) const PROTECTION_HINT: &str =
    "nothing was changed; enable versioning instead, under which only a key with admin can destroy a version";

/// Reads whether the request's bucket keeps versions. Fails if it does not exist.
pub(crate) async fn read(request: &S3Request) -> S3Result<Versioning> {
    request.objects().versioning(request.bucket()).await.map_err(to_s3_error)
}

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let (versioning, config) = request.objects().versioning_and_config(request.bucket()).await.map_err(to_s3_error)?;
    let status = match versioning {
        Versioning::Enabled => Some("Enabled"),
        Versioning::Disabled => config.inert.contains(&InertSetting::VersioningSuspended).then_some("Suspended"),
    };
    let mfa_delete = config.inert.contains(&InertSetting::MfaDeleteDisabled).then_some("Disabled");
    Ok(XmlWriter::new(ROOT).optional("Status", status).optional("MfaDelete", mfa_delete).respond())
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let change = request.xml(ROOT).await?.fields(VersioningChange::parse)?;
    if read(request).await? == Versioning::Enabled && change.inert.contains(&InertSetting::VersioningSuspended) {
        return Err(s3_error!(
            NotImplemented,
            "Status Suspended in {ROOT} is not supported once versioning is enabled; nothing was changed; to limit \
             the old versions, add a lifecycle rule with NoncurrentVersionExpiration"
        ));
    }
    // Enabling cannot be undone, so it comes after everything that can be refused.
    if !change.inert.is_empty() {
        let summary = if change.enables { "mfa-delete=off" } else { "versioning=off" };
        configure(request, summary, |config| config.inert.extend(&change.inert)).await?;
    }
    if change.enables {
        let target = format!("{} versioning=on", request.bucket());
        let action = request.caller.start_action(audit_action(request.operation.subresource), &target);
        audited(action, request.objects().enable_versioning(request.bucket()).await).map_err(to_s3_error)?;
    }
    Ok(response::empty(StatusCode::OK))
}

/// The document of `PutBucketVersioning`.
#[derive(Default)]
struct VersioningChange {
    enables: bool,
    inert: Vec<InertSetting>,
}

impl VersioningChange {
    fn parse(fields: &mut XmlFields) -> S3Result<Self> {
        let mut change = Self::default();
        match fields.value::<String>("Status")?.as_deref() {
            None => {}
            Some("Enabled") => change.enables = true,
            Some("Suspended") => change.inert.push(InertSetting::VersioningSuspended),
            Some(_) => return Err(malformed("Status must be Enabled or Suspended")),
        }
        match fields.value::<String>("MfaDelete")?.as_deref() {
            None => {}
            Some("Disabled") => change.inert.push(InertSetting::MfaDeleteDisabled),
            Some("Enabled") => {
                return Err(s3_error!(NotImplemented, "MfaDelete in {ROOT} is not supported; {PROTECTION_HINT}"));
            }
            Some(_) => return Err(malformed("MfaDelete must be Enabled or Disabled")),
        }
        fields.refuse_rest()?;
        Ok(change)
    }
}
