//! Common helpers of S3 operations: access to the object store, name validation and type conversions.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_model::objects::{BucketName, ObjectName, ObjectStore};
use quorate_protocol::types::WallTime;
use s3s::dto::{ETag, Timestamp};
use s3s::{S3Request, S3Result, s3_error};

use super::auth::S3Caller;
use super::error::to_s3_error;
use super::service::RequestState;
use crate::api::item_store::NodeItemStore;
use crate::state::NodeShared;

/// The implementation of the S3 operations on top of this node's object store.
#[derive(Debug, Clone)]
pub(super) struct S3Handler {
    pub(super) shared: Arc<NodeShared>,
}

impl S3Handler {
    /// Returns an object store whose requests count against the quota of the request's principal.
    pub(super) fn objects<T>(&self, request: &S3Request<T>) -> S3Result<ObjectStore<NodeItemStore>> {
        Ok(ObjectStore::new(NodeItemStore::for_client(self.shared.clone(), caller(request)?.identity())))
    }
}

/// Returns the sender of a request, which has already been authorized.
pub(super) fn caller<T>(request: &S3Request<T>) -> S3Result<&S3Caller> {
    let caller = RequestState::of(&request.extensions)?.caller.get();
    caller.ok_or_else(|| s3_error!(InternalError, "the request was not authorized; please report this bug"))
}

/// Validates a bucket name and an object key.
pub(super) fn parse_names(bucket: &str, key: &str) -> S3Result<(BucketName, ObjectName)> {
    Ok((bucket_name(bucket)?, ObjectName::new(key).map_err(|error| to_s3_error(error.into()))?))
}

/// Validates a bucket name.
pub(super) fn bucket_name(bucket: &str) -> S3Result<BucketName> {
    BucketName::new(bucket).map_err(|error| to_s3_error(error.into()))
}

/// Converts a wall-clock time to an S3 timestamp.
pub(super) fn to_timestamp(at: WallTime) -> Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis())).into()
}

/// Wraps a string as a strong ETag.
pub(super) const fn etag(etag: String) -> ETag {
    ETag::Strong(etag)
}

/// Converts a size to the signed integer that S3 responses use, or returns `None` on overflow.
pub(super) fn to_i64(number: u64) -> Option<i64> {
    i64::try_from(number).ok()
}
