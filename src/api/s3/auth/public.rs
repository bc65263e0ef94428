//! Access without a grant, which the policy or the ACL of a bucket gives to anyone.

use std::sync::Arc;

use axum::response::Response;
use quorate_model::objects::{BucketAcl, BucketConfig, BucketGeneration, BucketName, ObjectName};

use super::unsigned;
use crate::buckets::cached_config;
use crate::error::{S3ErrorCode, S3Result, to_s3_error};
use crate::request::S3Request;
use crate::state::S3Shared;

/// The permission to read one public object or, without a key, to list a bucket.
#[derive(Debug, Clone)]
pub(super) struct PublicAccess {
    bucket: BucketName,
    key: Option<ObjectName>,
    generation: BucketGeneration,
    acl: BucketAcl,
}

fn is_public(config: &BucketConfig, key: Option<&ObjectName>) -> bool {
    match key {
        Some(key) => config.policy.as_ref().is_some_and(|policy| policy.allows(key.as_str())),
        None => config.acl == BucketAcl::PublicRead,
    }
}

impl PublicAccess {
    /// Returns the permission if the bucket's configuration gives it. For a private key, that is at most the permission
    /// to list the bucket.
    pub(super) async fn find(
        shared: &Arc<S3Shared>,
        bucket: &BucketName,
        key: Option<&ObjectName>,
    ) -> S3Result<Option<Self>> {
        let cached = cached_config(shared, bucket).await?;
        let Some((generation, config)) = cached.as_deref() else { return Ok(None) };
        let key = key.filter(|key| is_public(config, Some(key)));
        let access = || Self { bucket: bucket.clone(), key: key.cloned(), generation: *generation, acl: config.acl };
        Ok(is_public(config, key).then(access))
    }

    /// Returns whether the permission covers the object or listing that `request` reads.
    pub(super) fn covers(&self, request: &S3Request) -> bool {
        self.key == request.address.key
    }

    /// Fails if the permission has been withdrawn.
    pub(super) async fn renew(&self, shared: &Arc<S3Shared>) -> S3Result<()> {
        match cached_config(shared, &self.bucket).await?.as_deref() {
            Some((generation, config)) if *generation == self.generation && is_public(config, self.key.as_ref()) => {
                Ok(())
            }
            _ => Err(unsigned()),
        }
    }

    /// Withholds the parts of an operation's result that are not public.
    pub(super) async fn filter(&self, request: &S3Request, result: S3Result<Response>) -> S3Result<Response> {
        // As in Amazon S3, only a caller that may list the bucket learns that a key is missing.
        let is_missing = result.as_ref().is_err_and(|error| error.code == S3ErrorCode::NoSuchKey);
        if is_missing && self.acl == BucketAcl::Private {
            return Err(unsigned());
        }
        // The cached configuration may be that of a deleted bucket, and the result that of a new, private one.
        if request.objects().bucket_generation(&self.bucket).await.map_err(to_s3_error)? != Some(self.generation) {
            return Err(unsigned());
        }
        let mut response = result?;
        response.headers_mut().remove("x-amz-tagging-count");
        Ok(response)
    }
}
