//! The enforcement of TLS statements, with which the policy of a bucket demands TLS.
//!
//! A request is secure if the listener has TLS, or if a trusted proxy has received it with TLS. Any other request looks
//! up the cached configurations of its buckets, and fails if they cannot be read. This follows the authorization, so
//! that only a sender with access learns of the statement.
//!
//! A statement covers the bucket and its objects, whichever of them it names. It is checked when a request starts.

use axum::http::HeaderMap;
use quorate_frontend::HttpPeer;
use quorate_frontend::access::Access;
use quorate_model::objects::BucketName;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::formats::GatedFix;

use super::{S3Caller, refusal};
use crate::address::S3Address;
use crate::buckets::cached_config;
use crate::error::{S3ErrorCode, S3Result};
use crate::operations::Operation;
use crate::request::header_text;
use crate::state::S3Shared;

/// Returns whether the client of a request is known to have used TLS.
pub(crate) fn is_secure(shared: &S3Shared, peer: &HttpPeer, headers: &HeaderMap) -> bool {
    if shared.has_tls() {
        return true;
    }
    let (Some(config), Some(address)) = (&shared.config, peer.address()) else { return false };
    config.is_trusted_proxy(address) && is_forwarded_https(headers)
}

/// Returns whether `X-Forwarded-Proto` names only HTTPS. Repeated headers must have been joined.
///
/// A proxy may append its value to one that the client has sent, so a single `https` in a list proves nothing.
pub(crate) fn is_forwarded_https(headers: &HeaderMap) -> bool {
    let schemes = header_text(headers, "x-forwarded-proto");
    schemes.is_some_and(|schemes| schemes.split(',').all(|scheme| scheme.trim().eq_ignore_ascii_case("https")))
}

/// Fails if the bucket or the copy source of an authorized request without TLS demands TLS.
pub(crate) async fn check_plain_request(caller: &S3Caller, operation: &Operation, address: &S3Address) -> S3Result<()> {
    let Some(bucket) = &address.bucket else { return Ok(()) };
    // Another node may already have enabled the level and stored a statement while this one is only prepared.
    if caller.shared.formats().prepared() < GatedFix::SharedCluster.level() {
        return Ok(());
    }
    // An administrator can always repair the policy. These two operations need that level.
    if matches!(operation.name, "PutBucketPolicy" | "DeleteBucketPolicy") {
        return Ok(());
    }
    let bucket = match find_tls_bucket(caller, bucket).await {
        Ok(None) => return Ok(()),
        _ if operation.name == "GetBucketPolicy" && is_admin(caller) => return Ok(()),
        Ok(Some(bucket)) => bucket,
        Err(error) => return Err(error),
    };
    caller.record_denial(operation, address);
    let reason = format!(
        "the policy of the bucket {bucket} demands TLS; use an HTTPS endpoint; a proxy that terminates TLS must be in \
         s3.trusted_proxies, and send X-Forwarded-Proto: https"
    );
    Err(refusal(S3ErrorCode::AccessDenied, caller.shared.backend.deny(reason)))
}

/// Returns `target` or the bucket of the copy source, if it demands TLS.
async fn find_tls_bucket<'a>(caller: &'a S3Caller, target: &'a BucketName) -> S3Result<Option<&'a BucketName>> {
    let source = caller.copy_source().map(|source| &source.bucket);
    for bucket in [Some(target), source] {
        let Some(bucket) = bucket else { continue };
        if cached_config(&caller.shared, bucket).await?.is_some_and(|loaded| loaded.requires_tls) {
            return Ok(Some(bucket));
        }
    }
    Ok(None)
}

/// Returns whether the sender has the admin level on the target of the request. Counts a denial if it has not.
fn is_admin(caller: &S3Caller) -> bool {
    let Some(signed) = &caller.signed else { return false };
    caller.require(Access { level: AccessLevel::Admin, ..signed.required.target() }).is_ok()
}
