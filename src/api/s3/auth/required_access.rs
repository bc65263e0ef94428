//! The resource, the level and the actions that an S3 request needs, as far as its head shows them.
//!
//! Handlers check the rest through [`S3Caller`](super::S3Caller): the keys of `DeleteObjects`, tags, and the requests
//! that can destroy a version.

use axum::http::HeaderMap;
use axum::http::header::IF_MATCH;
use quorate_frontend::access::{Access, S3Action, S3Actions};
use quorate_model::objects::{BucketAcl, BucketName, ObjectName, ObjectPath, VersionId};
use quorate_protocol::access::{AccessLevel, Resource};

use crate::address::S3Address;
use crate::buckets::acl::canned_acl;
use crate::error::S3Result;
use crate::objects::CopySource;
use crate::operations::{AccessRule, Operation};
use crate::query::Query;
use crate::request::header_text;

/// The access that a signed request needs for its whole duration.
#[derive(Debug)]
pub(super) struct RequiredAccess {
    /// `None` in `ListBuckets`.
    target: Option<(BucketName, Extent)>,
    level: AccessLevel,
    actions: S3Actions,
    pub(super) source: Option<CopySource>,
}

/// The part of its bucket that a request uses.
#[derive(Debug)]
enum Extent {
    Whole,
    /// Any folder.
    Part,
    Object(ObjectName),
    Listing {
        prefix: String,
        delimiter: String,
    },
}

impl Extent {
    fn of(operation: &Operation, address: &S3Address, query: &Query) -> Self {
        let text = |name| query.get(name).unwrap_or_default().to_owned();
        match (&address.key, operation.name) {
            (Some(key), _) => Self::Object(key.clone()),
            (None, "ListObjects" | "ListObjectsV2" | "ListObjectVersions" | "ListMultipartUploads") => {
                Self::Listing { prefix: text("prefix"), delimiter: text("delimiter") }
            }
            (
                None,
                "HeadBucket"
                | "GetBucketLocation"
                | "GetBucketVersioning"
                | "GetObjectLockConfiguration"
                | "DeleteObjects",
            ) => Self::Part,
            (None, _) => Self::Whole,
        }
    }
}

impl RequiredAccess {
    pub(super) fn of(operation: &Operation, address: &S3Address, query: &Query, headers: &HeaderMap) -> S3Result<Self> {
        let mut level = match operation.access {
            AccessRule::Read | AccessRule::ReadOrPublic | AccessRule::Filtered => AccessLevel::Read,
            AccessRule::Write => AccessLevel::Write,
            AccessRule::Admin => AccessLevel::Admin,
        };
        let has_version = query.get("versionId").is_some();
        let actions = operation.actions.iter().map(|action| if has_version { action.for_version() } else { *action });
        let mut actions: S3Actions = actions.collect();
        if operation.name == "CreateBucket" && canned_acl(headers)? == Some(BucketAcl::PublicRead) {
            level = AccessLevel::Admin;
            actions = actions | S3Action::PutBucketAcl;
        }
        // The result of the write tells whether the object has that content.
        if !operation.method.is_safe()
            && address.key.is_some()
            && header_text(headers, IF_MATCH).is_some_and(|etag| etag != "*")
        {
            actions = actions | S3Action::GetObject;
        }
        Ok(Self {
            target: address.bucket.clone().map(|bucket| (bucket, Extent::of(operation, address, query))),
            level,
            actions,
            source: operation.is_copy().then(|| CopySource::parse(headers)).transpose()?,
        })
    }

    /// Returns the access to the target. Its resource is [`Resource::Everything`] if the request has no bucket.
    pub(super) fn target(&self) -> Access<'_> {
        let resource = match self.target.as_ref().map(|(bucket, extent)| (bucket.as_str(), extent)) {
            None => Resource::Everything,
            Some((bucket, Extent::Whole)) => Resource::Bucket(bucket),
            Some((bucket, Extent::Part)) => Resource::BucketPart(bucket),
            Some((bucket, Extent::Object(key))) => Resource::Object { bucket, key: key.as_str() },
            Some((bucket, Extent::Listing { prefix, delimiter })) => Resource::Listing { bucket, prefix, delimiter },
        };
        Access { resource, level: self.level, actions: self.actions }
    }

    /// Returns the access to the source of a copy.
    pub(super) fn source(&self) -> Option<Access<'_>> {
        let source = self.source.as_ref()?;
        Some(object_access(source.path(), source.version, AccessLevel::Read, S3Action::GetObject))
    }
}

/// Returns the access for `action` on an object, or on one of its versions.
pub(crate) fn object_access(
    path: ObjectPath<'_>,
    version: Option<VersionId>,
    level: AccessLevel,
    action: S3Action,
) -> Access<'_> {
    let resource = Resource::Object { bucket: path.bucket.as_str(), key: path.name.as_str() };
    Access { resource, level, actions: version.map_or(action, |_| action.for_version()).into() }
}
