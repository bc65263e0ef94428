//! Access without a grant, which the policy or the ACL of a bucket gives to anyone.
//!
//! The cluster setting `public_access=off` suspends it here, whichever program has stored the configuration.

use std::sync::Arc;

use axum::response::Response;
use quorate_model::objects::{BucketGeneration, BucketName, PublicRead};

use super::unsigned;
use crate::address::S3Address;
use crate::buckets::{LoadedConfig, cached_config};
use crate::error::{S3ErrorCode, S3Result, s3_error, to_s3_error};
use crate::operations::Operation;
use crate::query::Query;
use crate::request::S3Request;
use crate::state::S3Shared;

/// The permission to make one public request.
#[derive(Debug, Clone)]
pub(super) struct PublicAccess {
    bucket: BucketName,
    read: PublicRead,
    generation: BucketGeneration,
}

/// Returns the access that an operation with `AccessRule::ReadOrPublic` needs.
fn needed_access(operation: &Operation, address: &S3Address, query: &Query) -> PublicRead {
    // `HeadBucket` ignores these parameters, but reveals less than any listing.
    let text = |name| query.get(name).unwrap_or_default().to_owned();
    match (&address.key, operation.subresource) {
        (Some(key), _) => PublicRead::Object(key.clone()),
        (None, "location") => PublicRead::Location,
        (None, _) => PublicRead::Listing { prefix: text("prefix"), delimiter: text("delimiter") },
    }
}

/// Returns the listing that shows whether the object with this key exists.
fn listing_of(key: &str) -> PublicRead {
    PublicRead::Listing { prefix: key.to_owned(), delimiter: String::new() }
}

impl PublicAccess {
    /// Returns the permission if the bucket's configuration gives it. For a private key, that is at most the permission
    /// to list that key. A request for a version is never public.
    pub(super) async fn find(
        shared: &Arc<S3Shared>,
        operation: &Operation,
        address: &S3Address,
        query: &Query,
    ) -> S3Result<Option<Self>> {
        let Some(bucket) = &address.bucket else { return Ok(None) };
        if query.get("versionId").is_some() {
            return Ok(None);
        }
        // A node that has just started may have missed a change of the setting.
        let starting = |_| s3_error!(ServiceUnavailable, "the node is not ready; retry or use another node");
        shared.backend.require_policy().map_err(starting)?;
        // A node without a cluster has no setting, and fails below.
        if shared.backend.view().is_some_and(|view| !view.allows_public_access) {
            return Ok(None);
        }
        let cached = cached_config(shared, bucket).await?;
        let Some(LoadedConfig { generation, config, .. }) = cached.as_deref() else { return Ok(None) };
        let needed = Some(needed_access(operation, address, query)).filter(|read| config.allows(read));
        let listing = || Some(listing_of(address.key.as_ref()?.as_str())).filter(|read| config.allows(read));
        Ok(needed.or_else(listing).map(|read| Self { bucket: bucket.clone(), read, generation: *generation }))
    }

    /// Returns whether the permission covers the object or listing that `request` reads.
    pub(super) const fn covers(&self, request: &S3Request) -> bool {
        request.address.key.is_none() || matches!(self.read, PublicRead::Object(_))
    }

    /// Fails if the permission has been withdrawn.
    pub(super) async fn renew(&self, shared: &Arc<S3Shared>) -> S3Result<()> {
        self.require(shared, &self.read).await
    }

    async fn require(&self, shared: &Arc<S3Shared>, read: &PublicRead) -> S3Result<()> {
        if !shared.allows_public_access() {
            return Err(unsigned());
        }
        match cached_config(shared, &self.bucket).await?.as_deref() {
            Some(loaded) if loaded.generation == self.generation && loaded.config.allows(read) => Ok(()),
            _ => Err(unsigned()),
        }
    }

    /// Withholds the parts of an operation's result that are not public.
    pub(super) async fn filter(&self, request: &S3Request, mut result: S3Result<Response>) -> S3Result<Response> {
        // As in Amazon S3, only a caller that may list a key learns that it is missing.
        if let Err(error) = &mut result
            && error.code == S3ErrorCode::NoSuchKey
        {
            // The headers of a delete marker would show that the key once existed.
            error.headers = None;
            self.require(&request.shared, &listing_of(request.key().as_str())).await?;
        }
        // The cached configuration may be that of a deleted bucket, and the result that of a new, private one. Most
        // objects name their bucket's generation, which saves the read.
        let written_into = result.as_ref().ok().and_then(|response| response.extensions().get());
        if written_into != Some(&self.generation)
            && request.objects().bucket_generation(&self.bucket).await.map_err(to_s3_error)? != Some(self.generation)
        {
            return Err(unsigned());
        }
        result
    }
}

#[cfg(test)]
mod tests;
