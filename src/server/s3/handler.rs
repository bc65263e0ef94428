//! What every operation begins with: the objects as this node reaches them for somebody, and names that were checked.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_http::ClientIdentity;
use quorate_model::objects::{BucketName, ObjectName, ObjectStore};
use quorate_protocol::types::WallTime;
use s3s::dto::{ETag, Timestamp};
use s3s::{S3Request, S3Result, s3_error};

use super::error::to_s3_error;
use crate::api::item_store::NodeItemStore;
use crate::state::NodeShared;

/// The node behind the door.
#[derive(Debug, Clone)]
pub(super) struct S3Handler {
    pub(super) shared: Arc<NodeShared>,
}

impl S3Handler {
    /// The objects, for whoever sent this request.
    pub(super) fn objects<T>(&self, request: &S3Request<T>) -> S3Result<ObjectStore<NodeItemStore>> {
        let client = request.extensions.get::<ClientIdentity>().cloned();
        let client =
            client.ok_or_else(|| s3_error!(InternalError, "the request came without its visitor; report this"))?;
        Ok(ObjectStore::new(NodeItemStore::for_client(self.shared.clone(), client)))
    }

    /// Whether the key of a request opens this bucket. The bucket in its path was looked at before.
    pub(super) fn can_access<T>(&self, request: &S3Request<T>, bucket: &str) -> bool {
        let keys = self.shared.access_keys();
        let key = request.credentials.as_ref().and_then(|credentials| keys.get(&credentials.access_key));
        key.is_some_and(|key| key.bucket.as_ref().is_none_or(|only| only == bucket))
    }
}

/// The names of an object.
pub(super) fn parse_names(bucket: &str, key: &str) -> S3Result<(BucketName, ObjectName)> {
    Ok((bucket_name(bucket)?, ObjectName::new(key).map_err(|error| to_s3_error(error.into()))?))
}

/// The name of a bucket.
pub(super) fn bucket_name(bucket: &str) -> S3Result<BucketName> {
    BucketName::new(bucket).map_err(|error| to_s3_error(error.into()))
}

/// A time as S3 tells it.
pub(super) fn to_timestamp(at: WallTime) -> Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis())).into()
}

/// An ETag as S3 tells it.
pub(super) const fn etag(etag: String) -> ETag {
    ETag::Strong(etag)
}

/// A number that S3 tells with a sign.
pub(super) fn to_i64(number: u64) -> Option<i64> {
    i64::try_from(number).ok()
}
