//! Authorization of S3 requests, and rejection of unsupported features before an operation starts.
//!
//! Silently ignoring a feature can be unsafe. For example, two clients that use conditional writes could both believe
//! that they hold a lock. Unsupported headers that change an operation's meaning are therefore rejected by name.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, Method};
use quorate_protocol::access::{AccessLevel, Resource};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Result, s3_error};

use super::checksum::unknown_checksum;
use super::conditions::CONDITIONAL_WRITES;
use super::operations::is_supported;
use super::signature::{self, QueryPairs};
use crate::state::NodeShared;

/// The hook through which the `s3s` library looks up the access key of an S3 request and checks its permissions.
#[derive(Debug, Clone)]
pub(super) struct S3Authorizer(pub(super) Arc<NodeShared>);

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
        let (_, secret) =
            self.0.access.access_key(access_key).map_err(|error| s3_error!(InvalidAccessKeyId, "{error}"))?;
        Ok(secret.expose().into())
    }
}

#[async_trait::async_trait]
impl S3Access for S3Authorizer {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let query = context.extensions_mut().remove::<QueryPairs>();
        let query = query
            .ok_or_else(|| s3_error!(InternalError, "the request's parsed query is missing; please report this bug"))?;
        let key = context.credentials().and_then(|credentials| self.0.access.access_key(&credentials.access_key).ok());
        let (role, _) = key.ok_or_else(|| {
            s3_error!(AccessDenied, "the request must be signed; create an access key with `quorate access key add`")
        })?;
        let bucket = match context.s3_path() {
            S3Path::Root => None,
            S3Path::Bucket { bucket } | S3Path::Object { bucket, .. } => Some(&**bucket),
        };
        signature::check(&query, context.headers())?;
        let operation = context.s3_op().name();
        if !is_supported(operation) {
            return Err(s3_error!(NotImplemented, "{operation} is not supported; nothing was changed"));
        }
        if let Some(bucket) = bucket {
            let is_read = ["Get", "Head", "List"].iter().any(|verb| operation.starts_with(verb));
            let level = if is_read { AccessLevel::Read } else { AccessLevel::Write };
            self.0
                .access
                .authorize(&role, Resource::bucket(bucket), level)
                .map_err(|error| s3_error!(AccessDenied, "{error}"))?;
        }
        reject_unsupported_headers(operation, context.method(), context.headers())
    }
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
        assert!(is_supported("PutObject") && is_supported("ListObjectsV2") && is_supported("UploadPartCopy"));
        assert!(!is_supported("PutBucketPolicy") && !is_supported("PostObject") && !is_supported(""));
    }
}
