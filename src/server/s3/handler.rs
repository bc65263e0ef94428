//! What every operation begins with: the objects as this node reaches them for somebody, and names that were checked.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_http::Visitor;
use quorate_model::objects::{BucketName, ObjectName, Objects};
use quorate_protocol::types::WallTime;
use s3s::dto::{ETag, Timestamp};
use s3s::{S3Request, S3Result, s3_error};

use super::error::told;
use crate::api::item_store::NodeItems;
use crate::state::NodeShared;

/// The node behind the door.
#[derive(Debug, Clone)]
pub(super) struct Shop {
    pub(super) shared: Arc<NodeShared>,
}

impl Shop {
    /// The objects, for whoever sent this request.
    pub(super) fn objects<T>(&self, request: &S3Request<T>) -> S3Result<Objects<NodeItems>> {
        let who = request.extensions.get::<Visitor>().cloned();
        let who = who.ok_or_else(|| s3_error!(InternalError, "the request came without its visitor; report this"))?;
        Ok(Objects::new(NodeItems::of(self.shared.clone(), who)))
    }

    /// Whether the key of a request opens this bucket. The bucket in its path was looked at before.
    pub(super) fn opens<T>(&self, request: &S3Request<T>, bucket: &str) -> bool {
        let keys = self.shared.access_keys();
        let key = request.credentials.as_ref().and_then(|credentials| keys.get(&credentials.access_key));
        key.is_some_and(|key| key.bucket.as_ref().is_none_or(|only| only == bucket))
    }
}

/// The names of an object.
pub(super) fn names(bucket: &str, key: &str) -> S3Result<(BucketName, ObjectName)> {
    Ok((bucket_name(bucket)?, ObjectName::new(key).map_err(|error| told(error.into()))?))
}

/// The name of a bucket.
pub(super) fn bucket_name(bucket: &str) -> S3Result<BucketName> {
    BucketName::new(bucket).map_err(|error| told(error.into()))
}

/// A time as S3 tells it.
pub(super) fn time(at: WallTime) -> Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_millis(at.as_millis())).into()
}

/// An ETag as S3 tells it.
pub(super) const fn etag(etag: String) -> ETag {
    ETag::Strong(etag)
}

/// A number that S3 tells with a sign.
pub(super) fn signed(number: u64) -> Option<i64> {
    i64::try_from(number).ok()
}
