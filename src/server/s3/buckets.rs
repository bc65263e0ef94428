//! S3 bucket operations.

use quorate_model::objects::ObjectError;
use quorate_protocol::wire::Failure;
use s3s::dto::{
    Bucket, CreateBucketInput, CreateBucketOutput, DeleteBucketInput, DeleteBucketOutput, GetBucketLocationInput,
    GetBucketLocationOutput, GetBucketVersioningInput, GetBucketVersioningOutput, HeadBucketInput, HeadBucketOutput,
    ListBucketsInput, ListBucketsOutput, Owner,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};

use super::error::to_s3_error;
use super::handler::{S3Handler, bucket_name, caller, to_timestamp};
use crate::audit::{AuditOutcome, PendingActions};

impl S3Handler {
    pub(super) async fn create(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> S3Result<S3Response<CreateBucketOutput>> {
        if request.input.object_lock_enabled_for_bucket == Some(true) {
            return Err(s3_error!(NotImplemented, "object locks are not supported; nothing was changed"));
        }
        let name = bucket_name(&request.input.bucket)?;
        let action = caller(&request)?.start_action("bucket.create", name.as_str());
        match audited(action, self.objects(&request)?.create_bucket(&name).await) {
            // In the default AWS region, us-east-1, re-creating one's own bucket succeeds.
            Err(ObjectError::BucketExists(_)) if request.input.create_bucket_configuration.is_none() => {}
            result => result.map_err(to_s3_error)?,
        }
        Ok(S3Response::new(CreateBucketOutput { location: Some(format!("/{name}")) }))
    }

    pub(super) async fn head(&self, request: S3Request<HeadBucketInput>) -> S3Result<S3Response<HeadBucketOutput>> {
        self.require_bucket(&request, &request.input.bucket).await?;
        Ok(S3Response::new(HeadBucketOutput::default()))
    }

    pub(super) async fn delete(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> S3Result<S3Response<DeleteBucketOutput>> {
        let name = bucket_name(&request.input.bucket)?;
        let action = caller(&request)?.start_action("bucket.delete", name.as_str());
        audited(action, self.objects(&request)?.delete_bucket(&name).await).map_err(to_s3_error)?;
        Ok(S3Response::new(DeleteBucketOutput {}))
    }

    pub(super) async fn location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> S3Result<S3Response<GetBucketLocationOutput>> {
        self.require_bucket(&request, &request.input.bucket).await?;
        Ok(S3Response::new(GetBucketLocationOutput::default()))
    }

    /// Handles `GetBucketVersioning` by reporting that versioning was never enabled.
    pub(super) async fn versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> S3Result<S3Response<GetBucketVersioningOutput>> {
        self.require_bucket(&request, &request.input.bucket).await?;
        Ok(S3Response::new(GetBucketVersioningOutput::default()))
    }

    /// Lists the buckets that the request's principal may read.
    pub(super) async fn buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> S3Result<S3Response<ListBucketsOutput>> {
        if request.input.bucket_region.is_some() {
            return Err(s3_error!(NotImplemented, "bucket-region: filtering by region is not supported"));
        }
        let all = self.objects(&request)?.buckets().await.map_err(to_s3_error)?;
        let prefix = request.input.prefix.clone().unwrap_or_default();
        let entries = all.into_iter().filter(|bucket| bucket.name.as_str().starts_with(&prefix));
        let caller = caller(&request)?;
        let allowed = entries.filter(|bucket| caller.may_read(&bucket.name));
        // The continuation token is the last bucket name of the previous page.
        let start_after = request.input.continuation_token.clone().unwrap_or_default();
        let mut rest = allowed.filter(|bucket| bucket.name.as_str() > start_after.as_str());
        let limit = usize::try_from(request.input.max_buckets.unwrap_or(i32::MAX)).ok().filter(|limit| *limit > 0);
        let limit = limit.ok_or_else(|| s3_error!(InvalidArgument, "max-buckets must be at least 1"))?;
        let page: Vec<_> = rest.by_ref().take(limit).collect();
        let last = page.last().filter(|_| rest.next().is_some()).map(|bucket| bucket.name.to_string());
        let entries = page.into_iter().map(|bucket| Bucket {
            name: Some(bucket.name.to_string()),
            creation_date: Some(to_timestamp(bucket.created)),
            ..Default::default()
        });
        Ok(S3Response::new(ListBucketsOutput {
            buckets: Some(entries.collect()),
            owner: Some(owner()),
            prefix: request.input.prefix.clone(),
            continuation_token: last,
        }))
    }

    async fn require_bucket<T>(&self, request: &S3Request<T>, bucket: &str) -> S3Result<()> {
        self.objects(request)?.find_bucket(&bucket_name(bucket)?).await.map(drop).map_err(to_s3_error)
    }
}

/// Records the result of creating or deleting a bucket, and returns it.
fn audited(action: PendingActions, result: Result<(), ObjectError<Failure>>) -> Result<(), ObjectError<Failure>> {
    match &result {
        Ok(()) => action.finish(AuditOutcome::Ok, None),
        Err(ObjectError::BucketExists(_) | ObjectError::NoSuchBucket(_)) => action.discard(),
        Err(ObjectError::BucketNotEmpty(_)) => action.finish(AuditOutcome::Failed, Some("not_empty")),
        Err(ObjectError::Store(failure)) => action.fail(failure),
        Err(_) => action.finish(AuditOutcome::Unknown, None),
    }
    result
}

/// Returns the fixed owner that is reported for all buckets and objects.
pub(super) fn owner() -> Owner {
    Owner { display_name: Some("quorate".to_owned()), id: Some("quorate".to_owned()) }
}
