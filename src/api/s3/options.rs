//! The rule that decides whether a query parameter or header of a request is evaluated, ignored or refused.
//!
//! The first of these kinds to which an option belongs decides:
//!
//! 1. AWS or another server would apply it to this operation, but Quorate lacks the feature ([`LIMITED`],
//!    [`FOREIGN_PARAMETERS`]). It is refused, unless its value asks for what the server does anyway.
//! 2. The operation lists it. The handler evaluates it.
//! 3. It narrows the request to another target, or is the cursor of another listing, or a condition or range of a
//!    write. It is refused, because the request would do more without it.
//! 4. It belongs to another operation or to responses. It is ignored, as at AWS.
//! 5. It is unknown. It is ignored, unless it has a form in which AWS adds features: an `x-amz-` header of a write, or
//!    a parameter without a value. A PUT with a new subresource would otherwise overwrite the object.
//!
//! An ignored option is removed from the request, so that code that several handlers share cannot act on it.
//!
//! An empty value often comes from an unset variable, so it counts as absent only where the request then does no more
//! than it could have meant. [`SELECTORS`] are never empty, and of the headers only those in [`MAY_BE_EMPTY`] are.

use axum::http::HeaderMap;
use quorate_model::objects::ObjectLabels;

use crate::address::ADDRESSING_HINT;
use crate::buckets::{OWNER, acl, versioning};
use crate::checksum::validate_checksum_headers;
use crate::error::{S3Error, S3ErrorCode, S3Result, invalid_argument, s3_error};
use crate::objects::{COPY_SOURCE, STORAGE_CLASSES};
use crate::operations::{OPERATIONS, Operation, SUBRESOURCES, Scope};
use crate::query::Query;

/// The headers that every operation accepts. They belong to the signature or describe the client.
#[rustfmt::skip]
pub(super) const COMMON_HEADERS: &[&str] = &[
    "x-amz-api-version", "x-amz-cf-", "x-amz-content-sha256", "x-amz-date", "x-amz-decoded-content-length",
    "x-amz-security-token", "x-amz-te", "x-amz-user-agent",
];
/// The headers that have a meaning only in responses. Some clients send those of a read back with a write.
#[rustfmt::skip]
const RESPONSE_HEADERS: &[&str] = &[
    "x-amz-abort-", "x-amz-access-point-alias", "x-amz-archive-status", "x-amz-bucket-arn", "x-amz-bucket-region",
    "x-amz-copy-source-version-id", "x-amz-delete-marker", "x-amz-expiration", "x-amz-id-2", "x-amz-missing-meta",
    "x-amz-mp-parts-count", "x-amz-object-size", "x-amz-replication-status", "x-amz-request-charged",
    "x-amz-request-id", "x-amz-restore", "x-amz-tagging-count", "x-amz-version-id",
];
/// The headers that narrow a write, also at other services with this API. HTTP lets a server ignore the conditions and
/// the range of a read.
#[rustfmt::skip]
pub(super) const WRITE_RESTRICTIONS: &[&str] = &[
    "if-", "content-range", "x-amz-copy-source-range", "cf-copy-destination-if-", "x-cos-forbid-overwrite",
    "x-goog-copy-source", "x-goog-if-", "x-oss-forbid-overwrite",
];
/// The parameters that select a target within an object.
pub(super) const SELECTORS: &[&str] = &["partNumber", "uploadId", "versionId"];
/// The cursors of the two listings of objects. A client that pages with the wrong one would never end.
const CURSORS: &[&str] = &["continuation-token", "marker", "start-after"];
/// The prefix of the headers, parameters and form fields with which `MinIO` extends the API.
pub(super) const MINIO_PREFIX: &str = "x-minio-";
/// The parameters that select a feature of `MinIO` or Ceph, each with the operation for which it would be mistaken.
const FOREIGN_PARAMETERS: &[(&str, &str)] = &[
    ("append", "PutObject"),
    ("events", "ListBuckets"),
    ("events", "ListObjects"),
    ("lambdaArn", "GetObject"),
    ("replication-metrics", "ListObjects"),
];
/// The metadata with which a client of `MinIO` asks for the members of a tar file to be stored in its place.
const EXTRACT_ARCHIVE: &str = "x-amz-meta-snowball-auto-extract";
/// The headers that clients send empty for a default. None of them restricts, verifies or protects anything.
#[rustfmt::skip]
const MAY_BE_EMPTY: &[&str] = &[
    "cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires",
    "x-amz-acl", "x-amz-api-version", "x-amz-bypass-governance-retention", "x-amz-cf-",
    "x-amz-checksum-algorithm", "x-amz-checksum-mode", "x-amz-checksum-type",
    "x-amz-confirm-remove-self-bucket-access", "x-amz-grant-", "x-amz-max-parts", "x-amz-meta-", "x-amz-mfa",
    "x-amz-optional-object-attributes", "x-amz-part-number-marker", "x-amz-request-payer",
    "x-amz-sdk-checksum-algorithm", "x-amz-security-token", "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled", "x-amz-server-side-encryption-context",
    "x-amz-skip-destination-validation", "x-amz-storage-class", "x-amz-tagging", "x-amz-te",
    "x-amz-transition-default-minimum-object-size", "x-amz-user-agent", "x-amz-website-redirect-location",
];
/// The conditions with which a read only avoids a transfer. A cache without a copy may send them empty.
const CACHE_VALIDATORS: &[&str] = &["if-modified-since", "if-none-match"];

const ALL: &[&str] = &[];
const CREATE_OBJECT: &[&str] = &["PutObject", "PostObject", "CopyObject", "CreateMultipartUpload"];
const SET_ACL: &[&str] =
    &["PutObject", "PostObject", "CopyObject", "CreateMultipartUpload", "CreateBucket", "PutBucketAcl", "PutObjectAcl"];
/// The grantee of public access, with and without quotes.
const ALL_USERS: [&str; 2] =
    ["uri=http://acs.amazonaws.com/groups/global/AllUsers", "uri=\"http://acs.amazonaws.com/groups/global/AllUsers\""];
/// The headers of features that Quorate lacks, each with the operations to which it applies and the accepted values.
/// The first row whose name matches decides.
pub(super) const LIMITED: &[(&str, &[&str], &[&str])] = &[
    ("x-amz-bucket-namespace", &["CreateBucket"], &["global"]),
    ("x-amz-bucket-object-lock-enabled", &["CreateBucket"], &["false"]),
    ("x-amz-bypass-governance-retention", ALL, &["false", "true"]),
    ("x-amz-checksum-mode", &["GetObject", "HeadObject"], &["ENABLED"]),
    ("x-amz-confirm-remove-self-bucket-access", ALL, &["false", "true"]),
    // A copy to an empty key would otherwise succeed without copying.
    (COPY_SOURCE, &["CreateBucket"], &[]),
    ("x-amz-copy-source-server-side-encryption-", ALL, &[]),
    ("x-amz-expected-bucket-owner", ALL, &[OWNER]),
    (acl::GRANT_FULL_CONTROL, SET_ACL, &["id=quorate", "id=\"quorate\""]),
    (acl::GRANT_READ, SET_ACL, &ALL_USERS),
    ("x-amz-grant-", SET_ACL, &[]),
    (EXTRACT_ARCHIVE, CREATE_OBJECT, &["false"]),
    ("x-amz-mfa", &["DeleteObject", "DeleteObjects", "PutBucketVersioning"], &[]),
    ("x-amz-object-annotation-directive", &["CopyObject"], &["COPY", "EXCLUDE"]),
    ("x-amz-object-lock-event-hold", CREATE_OBJECT, &["OFF"]),
    ("x-amz-object-lock-legal-hold", CREATE_OBJECT, &["OFF"]),
    ("x-amz-object-lock-", CREATE_OBJECT, &[]),
    ("x-amz-optional-object-attributes", ALL, &["RestoreStatus"]),
    ("x-amz-request-payer", ALL, &["requester"]),
    ("x-amz-server-side-encryption-bucket-key-enabled", CREATE_OBJECT, &["false", "true"]),
    ("x-amz-server-side-encryption-", ALL, &[]),
    ("x-amz-skip-destination-validation", ALL, &["false", "true"]),
    ("x-amz-source-expected-bucket-owner", &["CopyObject", "UploadPartCopy"], &[OWNER]),
    (ObjectLabels::STORAGE_CLASS, CREATE_OBJECT, &STORAGE_CLASSES),
    ("x-amz-website-redirect-location", CREATE_OBJECT, &[]),
    ("x-minio-extract", ALL, &["false"]),
    ("x-minio-force-create", ALL, &["false"]),
    ("x-minio-force-delete", ALL, &["false"]),
    (MINIO_PREFIX, ALL, &[]),
];

/// Returns whether a header has this name. A pattern that ends with a hyphen is a prefix.
pub(super) fn matches_name(pattern: &str, name: &str) -> bool {
    name == pattern || (pattern.ends_with('-') && name.starts_with(pattern))
}

fn is_listed(patterns: &[&str], name: &str) -> bool {
    patterns.iter().any(|pattern| matches_name(pattern, name))
}

/// Returns the end of the message that refuses the header or subresource that `feature` names.
pub(super) fn remedy(feature: &str) -> &'static str {
    let names = |options: &[&str]| options.iter().any(|name| feature.contains(name));
    if names(&["object-lock", "legal-hold", "retention", "x-amz-mfa"]) {
        versioning::PROTECTION_HINT
    } else if names(&[EXTRACT_ARCHIVE, "x-minio-extract"]) {
        "nothing was changed; archives are not extracted, so upload each file as an object of its own"
    } else if names(&["x-minio-force-delete"]) {
        "nothing was changed; list the objects and delete each of them"
    } else if names(&[MINIO_PREFIX]) {
        "nothing was changed; send the request without this extension of MinIO"
    } else {
        "nothing was changed"
    }
}

fn empty_option(name: &str) -> S3Error {
    let error =
        invalid_argument(name, "", &format!("{name} is empty; nothing was changed; give it a value, or omit it"));
    // AWS has a code of its own for this header.
    if name == "content-md5" { S3Error { code: S3ErrorCode::InvalidDigest, ..error } } else { error }
}

impl Operation {
    /// Removes the query parameters and headers that mean nothing for the operation, and refuses the unsupported ones.
    pub(super) fn filter_options(&self, query: &mut Query, headers: &mut HeaderMap) -> S3Result<()> {
        let is_evaluated = |name: &str| name == self.subresource || self.parameters.contains(&name);
        for (name, value) in query.iter() {
            if !is_evaluated(name) && !self.ignores(name, value) {
                return Err(self.unsupported(&format!("the parameter {name}")));
            }
            if is_evaluated(name) && value.is_empty() && SELECTORS.contains(&name) {
                return Err(empty_option(name));
            }
        }
        query.remove_if(|name| !is_evaluated(name));

        let mut ignored = Vec::new();
        for (name, value) in &*headers {
            if self.is_option(name.as_str()) && !self.keeps_header(name.as_str(), value.as_bytes())? {
                ignored.push(name.clone());
            }
        }
        for name in ignored {
            headers.remove(name);
        }
        acl::validate_headers(headers)?;
        validate_checksum_headers(headers)
    }

    pub(super) fn evaluates_header(&self, name: &str) -> bool {
        self.headers.iter().any(|group| is_listed(group, name))
    }

    /// Returns whether a header can change what the operation does.
    fn is_option(&self, header: &str) -> bool {
        is_listed(&["x-amz-", MINIO_PREFIX], header) || self.is_narrowed_by(header) || self.evaluates_header(header)
    }

    fn accepts_empty(&self, header: &str) -> bool {
        is_listed(MAY_BE_EMPTY, header) || (self.method.is_safe() && CACHE_VALIDATORS.contains(&header))
    }

    fn is_narrowed_by(&self, header: &str) -> bool {
        !self.method.is_safe() && is_listed(WRITE_RESTRICTIONS, header)
    }

    /// Returns whether a parameter that the handler does not evaluate can be ignored.
    fn ignores(&self, name: &str, value: &str) -> bool {
        let lower_case = name.to_ascii_lowercase();
        // A form has its conditions among its parameters.
        if SUBRESOURCES.contains(&name) || self.is_narrowed_by(&lower_case) {
            return false;
        }
        if lower_case.starts_with(MINIO_PREFIX) || FOREIGN_PARAMETERS.contains(&(name, self.name)) {
            return false;
        }
        if CURSORS.contains(&name) && matches!(self.name, "ListObjects" | "ListObjectsV2") {
            return value.is_empty();
        }
        // A write to a bucket has a selector if the key in its path was empty.
        if SELECTORS.iter().any(|selector| selector.eq_ignore_ascii_case(&name.replace(['-', '_'], ""))) {
            return self.method.is_safe() && matches!(self.scope, Scope::Service | Scope::Bucket);
        }
        // Links to objects carry all kinds of parameters for caches or analytics.
        if matches!(self.name, "GetObject" | "HeadObject") {
            return !name.starts_with("response-");
        }
        if OPERATIONS.iter().any(|other| other.parameters.contains(&name)) {
            // Without a bucket, this is probably a listing whose bucket is in an unknown host name.
            return self.scope != Scope::Service;
        }
        // AWS reserves the prefix `x-` for access logs. The `x-amz-` parameters have become headers.
        !value.is_empty() || name.starts_with("x-")
    }

    /// Returns whether the handler gets a header, or fails if the header is refused.
    fn keeps_header(&self, name: &str, value: &[u8]) -> S3Result<bool> {
        if value.is_empty() && self.accepts_empty(name) {
            return Ok(true);
        }
        let text = || match str::from_utf8(value) {
            Ok("") => Err(empty_option(name)),
            Ok(text) => Ok(text),
            Err(_) => Err(invalid_argument(name, "", &format!("the value of header {name} is not valid UTF-8"))),
        };
        let refusal = || self.unsupported(&format!("the header {name}"));
        let limited = LIMITED.iter().find(|(pattern, ..)| matches_name(pattern, name));
        if let Some((_, operations, values)) = limited
            && (operations.is_empty() || operations.contains(&self.name))
        {
            let text = text()?;
            return match values {
                [] => Err(refusal()),
                _ if values.iter().any(|known| known.eq_ignore_ascii_case(text)) => Ok(true),
                _ => Err(self.unsupported(&format!("{name} other than {}", values.join(" or ")))),
            };
        }
        if is_listed(COMMON_HEADERS, name) || self.evaluates_header(name) {
            return text().map(|_| true);
        }
        let is_known = limited.is_some()
            || is_listed(RESPONSE_HEADERS, name)
            || OPERATIONS.iter().any(|operation| operation.evaluates_header(name));
        if self.method.is_safe() || (is_known && !self.is_narrowed_by(name)) { Ok(false) } else { Err(refusal()) }
    }

    fn unsupported(&self, feature: &str) -> S3Error {
        let remedy = if self.scope == Scope::Service { ADDRESSING_HINT } else { remedy(feature) };
        s3_error!(NotImplemented, "{feature} is not supported in {}; {remedy}", self.name)
    }
}
