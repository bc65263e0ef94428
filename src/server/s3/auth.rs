//! Authorization of S3 requests, and rejection of unsupported features before an operation starts.
//!
//! Grants are checked before anything is read, so a denial does not reveal whether a bucket, object or upload exists.
//!
//! Silently ignoring a feature can be unsafe. For example, two clients that use conditional writes could both believe
//! that they hold a lock. Unsupported headers that change an operation's meaning are therefore rejected by name.

use std::sync::{Arc, OnceLock};

use axum::http::{HeaderMap, HeaderValue, Method};
use quorate_http::{ClientIdentity, HttpMemoryBudget};
use quorate_model::objects::BucketName;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, AccessSecret, Resource};
use quorate_protocol::wire::{Failure, FailureCode};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::dto::CopySource;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::checksum::unknown_checksum;
use super::conditions::CONDITIONAL_WRITES;
use super::handler::bucket_name;
use super::operations::{AccessRule, access_rule};
use super::service::{RequestState, SLOW_DOWN, reserve};
use super::signature;
use crate::audit::{Action, AuditOutcome, PendingActions};
use crate::state::NodeShared;

/// The hook through which the `s3s` library looks up the access key of an S3 request and checks its permissions.
#[derive(Debug, Clone)]
pub(super) struct S3Authorizer {
    pub(super) shared: Arc<NodeShared>,
    pub(super) memory: HttpMemoryBudget,
}

/// Header name prefixes of unsupported S3 features, each with the feature's name for the error message.
const UNSUPPORTED_HEADERS: &[(&str, &str)] = &[
    ("x-amz-server-side-encryption", "server-side encryption"),
    ("x-amz-object-lock-", "object locks"),
    ("x-amz-tagging", "tags"),
    ("x-amz-website-redirect-location", "websites"),
    ("x-amz-grant-", "bucket and object ACLs"),
    ("x-amz-copy-source-server-side-encryption", "server-side encryption"),
    ("x-amz-write-offset-bytes", "appending to objects"),
    ("x-amz-expected-bucket-owner", "accounts"),
    ("x-amz-source-expected-bucket-owner", "accounts"),
    ("x-amz-rename-source", "renaming"),
];
/// Prefixes of conditional headers, which are rejected on every write that does not evaluate them.
const UNSUPPORTED_WRITE_HEADERS: &[(&str, &str)] = &[
    ("if-match", "conditions on this operation"),
    ("if-none-match", "conditions on this operation"),
    ("if-modified-since", "time or size conditions on writes"),
    ("if-unmodified-since", "time or size conditions on writes"),
    ("x-amz-if-match-", "time or size conditions on writes"),
];
/// The header that selects the tags of a copied object. It is safe to ignore, because objects never have tags.
const TAGGING_DIRECTIVE: &str = "x-amz-tagging-directive";
/// The only supported storage class.
const STORAGE_CLASS: &[u8] = b"STANDARD";
/// The accepted canned ACLs. They grant access only to the owner, which matches the server's behavior.
const ACLS: [&str; 3] = ["", "private", "bucket-owner-full-control"];

#[async_trait::async_trait]
impl S3Auth for S3Authorizer {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(find_key(&self.shared, access_key)?.1.expose().into())
    }
}

#[async_trait::async_trait]
impl S3Access for S3Authorizer {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let state = RequestState::of(context.extensions_mut())?.clone();
        let credentials = context.credentials().ok_or_else(|| {
            s3_error!(AccessDenied, "the request must be signed; create an access key with `quorate access key add`")
        })?;
        signature::check(&state.query, context.headers())?;
        let key_id = credentials.access_key.clone();
        let (principal, _) = find_key(&self.shared, &key_id)?;
        state.peer.set_authenticated();
        let grants = required_grants(context)?;
        let caller = state.caller.get_or_init(|| S3Caller {
            shared: self.shared.clone(),
            source: state.peer.identity().clone(),
            key_id,
            principal,
            grants,
            denial: Arc::default(),
        });
        caller.authorize().inspect_err(|_| {
            let action = match context.s3_op().name() {
                "CreateBucket" => "bucket.create",
                "DeleteBucket" => "bucket.delete",
                _ => return,
            };
            let bucket = context.s3_path().get_bucket_name().unwrap_or_default();
            caller.start_action(action, bucket).finish(AuditOutcome::Denied, None);
        })?;
        reject_unsupported_headers(context.s3_op().name(), context.method(), context.headers())?;
        // Only authorized requests reserve memory, and they do so before `s3s` reads their body.
        let charge = reserve(&self.memory, &caller.identity(), state.body_bytes).await;
        let charge = charge.ok_or_else(|| s3_error!(SlowDown, "{SLOW_DOWN}"))?;
        state.charge.get_or_init(|| charge);
        Ok(())
    }
}

/// The sender of an S3 request with a valid signature, and the grants that the request needs.
#[derive(Debug, Clone)]
pub(super) struct S3Caller {
    shared: Arc<NodeShared>,
    source: ClientIdentity,
    key_id: String,
    principal: Role,
    grants: Vec<(BucketName, AccessLevel)>,
    denial: Arc<OnceLock<String>>,
}

impl S3Caller {
    /// Checks the access key and the grants against the current policy. Transfers repeat this for every piece of data,
    /// so that a revocation also ends the transfers in progress.
    pub(super) fn authorize(&self) -> S3Result<()> {
        self.check_policy().inspect_err(|error| {
            self.denial.get_or_init(|| error.message().unwrap_or_default().to_owned());
        })
    }

    /// Returns the message of the first failure of [`Self::authorize`] on this value or a clone of it.
    pub(super) fn denial(&self) -> Option<&str> {
        self.denial.get().map(String::as_str)
    }

    fn check_policy(&self) -> S3Result<()> {
        find_key(&self.shared, &self.key_id)?;
        self.grants.iter().try_for_each(|(bucket, level)| {
            let result = self.shared.access.authorize(&self.principal, Resource::bucket(bucket.as_str()), *level);
            result.map_err(|failure| refusal(S3ErrorCode::AccessDenied, failure))
        })
    }

    /// Returns whether the principal may read `bucket`, without counting a denial.
    pub(super) fn may_read(&self, bucket: &BucketName) -> bool {
        self.shared.access.allows(&self.principal, Resource::bucket(bucket.as_str()), AccessLevel::Read)
    }

    /// Starts an administrative action of this sender, for the audit log.
    pub(super) fn start_action(&self, name: &'static str, bucket: &str) -> PendingActions {
        PendingActions::start(&self.shared, &self.principal, self.source.to_string(), vec![Action::new(name, bucket)])
    }

    /// Returns the identity toward whose quotas the request counts.
    pub(super) fn identity(&self) -> ClientIdentity {
        ClientIdentity::Principal(self.principal.clone())
    }
}

/// Returns the principal and the secret of an access key.
fn find_key(shared: &NodeShared, key_id: &str) -> S3Result<(Role, AccessSecret)> {
    shared.access.access_key(key_id).map_err(|failure| refusal(S3ErrorCode::InvalidAccessKeyId, failure))
}

/// Converts a denial into an error with `code`. If the node does not know the policy yet, the client can retry instead.
fn refusal(code: S3ErrorCode, failure: Failure) -> S3Error {
    let code = if failure.code == FailureCode::NotAllowed { code } else { S3ErrorCode::ServiceUnavailable };
    S3Error::with_message(code, failure.message)
}

/// Returns the grants that a request needs. Refuses an operation that has no access rule.
fn required_grants(context: &S3AccessContext<'_>) -> S3Result<Vec<(BucketName, AccessLevel)>> {
    let operation = context.s3_op().name();
    let mut grants = match (access_rule(operation), context.s3_path().get_bucket_name()) {
        (Some(AccessRule::Read), Some(bucket)) => vec![(bucket_name(bucket)?, AccessLevel::Read)],
        (Some(AccessRule::Write), Some(bucket)) => vec![(bucket_name(bucket)?, AccessLevel::Write)],
        (Some(AccessRule::Filtered), None) => Vec::new(),
        _ => return Err(s3_error!(NotImplemented, "{operation} is not supported; nothing was changed")),
    };
    for source in context.headers().get_all("x-amz-copy-source") {
        let source = source.to_str().ok().and_then(|text| CopySource::parse(text).ok());
        match source.ok_or_else(|| s3_error!(InvalidArgument, "invalid x-amz-copy-source; use /BUCKET/KEY"))? {
            CopySource::Bucket { bucket, .. } => grants.push((bucket_name(&bucket)?, AccessLevel::Read)),
            _ => return Err(s3_error!(NotImplemented, "x-amz-copy-source: access points are not supported")),
        }
    }
    Ok(grants)
}

fn reject_unsupported_headers(operation: &str, method: &Method, headers: &HeaderMap) -> S3Result<()> {
    let is_write = !matches!(*method, Method::GET | Method::HEAD);
    let unsupported = UNSUPPORTED_HEADERS.iter().chain(UNSUPPORTED_WRITE_HEADERS.iter().filter(|_| is_write));
    let is_evaluated =
        |name: &str| matches!(name, "if-match" | "if-none-match") && CONDITIONAL_WRITES.contains(&operation);
    for name in headers.keys().map(axum::http::HeaderName::as_str).filter(|name| *name != TAGGING_DIRECTIVE) {
        if let Some((_, what)) = unsupported.clone().find(|(prefix, _)| name.starts_with(prefix) && !is_evaluated(name))
        {
            return Err(s3_error!(NotImplemented, "{name}: this server does not support {what}; nothing was changed"));
        }
    }
    if let Some(name) = unknown_checksum(headers) {
        return Err(s3_error!(NotImplemented, "{name}: checksum algorithm not supported; use CRC32 or SHA256"));
    }
    let class = headers.get("x-amz-storage-class").map(HeaderValue::as_bytes);
    if class.is_some_and(|class| class != STORAGE_CLASS) {
        return Err(s3_error!(NotImplemented, "x-amz-storage-class: only STANDARD is supported"));
    }
    match headers.get("x-amz-acl").map(|acl| acl.to_str().unwrap_or_default()) {
        Some(acl) if !ACLS.contains(&acl) => {
            Err(s3_error!(NotImplemented, "x-amz-acl: bucket and object ACLs are not supported"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(method: &Method, name: &'static str, value: &'static str) -> Option<String> {
        let headers: HeaderMap = [(name.try_into().unwrap(), value.try_into().unwrap())].into_iter().collect();
        let error = reject_unsupported_headers("UploadPart", method, &headers).err()?;
        assert_eq!(error.code().as_str(), "NotImplemented");
        Some(error.message().unwrap().to_owned())
    }

    #[test]
    fn unsupported_conditions_and_headers_are_rejected() {
        for name in ["if-match", "if-none-match", "if-unmodified-since", "x-amz-if-match-size"] {
            for method in [Method::PUT, Method::POST, Method::DELETE] {
                assert!(rejection(&method, name, "*").unwrap().contains(name), "{method} {name}");
            }
            assert_eq!(rejection(&Method::GET, name, "*"), None, "conditional reads are allowed");
        }
        assert!(rejection(&Method::PUT, "x-amz-server-side-encryption-customer-key", "k").is_some());
        assert!(rejection(&Method::PUT, "x-amz-acl", "public-read").is_some());
        assert_eq!(rejection(&Method::PUT, "x-amz-acl", "private"), None);
        assert!(rejection(&Method::PUT, "x-amz-storage-class", "GLACIER").is_some());
        assert_eq!(rejection(&Method::PUT, "x-amz-storage-class", "STANDARD"), None);
        assert_eq!(rejection(&Method::PUT, "x-amz-meta-if-match", "x"), None);
    }

    #[test]
    fn unsupported_checksum_algorithm_is_rejected() {
        assert!(rejection(&Method::PUT, "x-amz-checksum-sha512", "AA==").is_some());
        assert!(rejection(&Method::PUT, "x-amz-trailer", "x-amz-checksum-xxhash3").is_some());
        assert_eq!(rejection(&Method::PUT, "x-amz-trailer", "x-amz-checksum-crc32"), None);
        assert_eq!(rejection(&Method::GET, "x-amz-checksum-mode", "ENABLED"), None);
    }

    /// `aws s3 cp --copy-props none` sends the tagging directive with every copy.
    #[test]
    fn tagging_directive_is_accepted_but_tags_are_rejected() {
        assert_eq!(rejection(&Method::PUT, "x-amz-tagging-directive", "REPLACE"), None);
        assert!(rejection(&Method::PUT, "x-amz-tagging", "a=b").unwrap().contains("does not support tags"));
    }

    #[test]
    fn supported_operations_are_matched_by_aws_name() {
        assert_eq!(access_rule("ListObjectsV2"), Some(AccessRule::Read));
        assert_eq!(access_rule("UploadPartCopy"), Some(AccessRule::Write));
        assert_eq!(["PutBucketPolicy", "PostObject", ""].map(access_rule), [None; 3]);
    }
}
