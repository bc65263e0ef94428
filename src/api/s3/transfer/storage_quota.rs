//! The storage quota of a bucket. Uploads add to its usage, and every write adds to its overhead. If the quota is that
//! of a pattern, creating a bucket adds to its usage too.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use quorate_frontend::access::S3Action;
use quorate_frontend::{NodeItemStore, StorageMeter, StorageReservation};
use quorate_model::objects::{
    BUCKET_BYTES_MIN, ConditionalDelete, Deletion, EarlierAttempt, ObjectCondition, ObjectError, ObjectLabels,
    ObjectName, ObjectPath, ObjectStore, VersionId, manifest_bytes,
};
use quorate_protocol::access::Resource;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::error::{S3Error, S3ErrorCode, S3Result, s3_error, to_s3_error};
use crate::operations::AccessRule;
use crate::request::{BodyStream, S3Request};

/// The number of times that a request waits for a new measurement, which is enough for two. SDKs give up sooner.
const RETRIES_MAX: u32 = 10;

/// The space for the bytes of one request. It must live until they are committed.
pub(crate) struct UploadSpace(Option<(Arc<StorageReservation>, UsageVisibility)>);

impl UploadSpace {
    /// Reserves `size` bytes in the request's bucket.
    pub(crate) async fn reserve(request: &S3Request, size: u64) -> S3Result<Self> {
        let Some(meter) = request.bucket_meter() else { return Ok(Self(None)) };
        match wait_for_space(meter, size).await {
            Ok(reservation) => Ok(Self(Some((Arc::new(reservation), UsageVisibility::of(request))))),
            Err(failure) => Err(Box::pin(refuse_upload(request, failure)).await),
        }
    }

    /// Reserves the space of a new object of `size` bytes under the request's key.
    pub(crate) async fn for_object(request: &S3Request, labels: &ObjectLabels, size: u64) -> S3Result<Self> {
        Self::reserve(request, size.max(manifest_bytes(request.key().as_str(), labels))).await
    }

    /// Returns a body that reserves any further bytes as they arrive, because a form or a chunked body has no size.
    pub(crate) fn wrap(&self, body: BodyStream) -> BodyStream {
        let Some((reservation, visibility)) = self.0.clone() else { return body };
        let mut received = 0;
        Box::pin(body.map(move |bytes| {
            let bytes = bytes?;
            received += bytes.len() as u64;
            reservation.grow_to(received).map_err(|failure| io::Error::other(visibility.error(failure)))?;
            Ok(bytes)
        }))
    }
}

/// Reserves `size` bytes. Waits for a new measurement if only the recent writes rule that out.
async fn wait_for_space(meter: Arc<StorageMeter>, size: u64) -> Result<StorageReservation, Failure> {
    let mut retries = 0;
    loop {
        match StorageReservation::new(meter.clone(), size) {
            Err(failure) if failure.code.is_retryable() && retries < RETRIES_MAX => {
                tokio::time::sleep(Duration::from_millis(failure.retry_after_ms.into())).await;
            }
            result => return result,
        }
        retries += 1;
    }
}

/// Returns the size that a request declares for its body, or zero.
pub(crate) fn declared_size(request: &S3Request) -> u64 {
    let declared = request.header("x-amz-decoded-content-length").or(request.header("content-length"));
    declared.and_then(|size| size.parse().ok()).unwrap_or(0)
}

/// Returns the error of an upload that does not fit. A retry may have lost its space to its own first attempt.
async fn refuse_upload(request: &S3Request, failure: Failure) -> S3Error {
    let is_retryable = failure.code.is_retryable();
    let refusal = storage_error(request, failure);
    if is_retryable || !matches!(request.operation.name, "PutObject" | "CopyObject") {
        return refusal;
    }
    match request.objects().cancel(request.path()).await {
        Ok(EarlierAttempt::None) => refusal,
        Ok(EarlierAttempt::Stored(_) | EarlierAttempt::Replaced) => {
            s3_error!(InternalError, "an earlier attempt of this request has stored the object; {}", refusal.message)
        }
        Err(error) => to_s3_error(error),
    }
}

/// An operation that goes on if its client disconnects. Otherwise the chunks of an upload would stay until object GC
/// finds it idle, long after they have stopped counting as overhead.
pub(crate) struct FinishOnDrop(Option<BoxFuture<'static, Response>>);

impl FinishOnDrop {
    pub(crate) fn new(operation: impl Future<Output = Response> + Send + 'static) -> Self {
        Self(Some(Box::pin(operation)))
    }
}

impl Future for FinishOnDrop {
    type Output = Response;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Response> {
        let mut operation = self.0.take().expect("a future is not polled after its end");
        let poll = operation.as_mut().poll(cx);
        self.0 = poll.is_pending().then_some(operation);
        poll
    }
}

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        if let Some((operation, runtime)) = self.0.take().zip(tokio::runtime::Handle::try_current().ok()) {
            runtime.spawn(operation);
        }
    }
}

/// Returns the meter of the bucket, if it has a quota and the request writes to its objects.
pub(crate) fn write_meter(request: &S3Request) -> Option<Arc<StorageMeter>> {
    if request.operation.access == AccessRule::Write { request.bucket_meter() } else { None }
}

/// Refuses a write if its bucket has no room for more overhead, unless the operation frees space. Returns the space of
/// a new bucket, which must live until the request ends. `body_bytes` is the size of the body, if that is known.
pub(crate) async fn admit_write(request: &S3Request, body_bytes: Option<u64>) -> S3Result<Option<StorageReservation>> {
    let Some(meter) = write_meter(request) else { return Ok(None) };
    match request.operation.name {
        "DeleteObject" | "DeleteObjects" | "DeleteBucket" | "AbortMultipartUpload" => Ok(None),
        "CreateBucket" if meter.is_shared() => Box::pin(reserve_bucket(request, meter, body_bytes)).await,
        _ => meter.require_room(0).map(|()| None).map_err(|failure| storage_error(request, failure)),
    }
}

/// Reserves the space of a new bucket in the quota of its pattern. Many tools create their bucket before each use, so
/// one that exists never gets `QuotaExceeded`.
async fn reserve_bucket(
    request: &S3Request,
    meter: Arc<StorageMeter>,
    body_bytes: Option<u64>,
) -> S3Result<Option<StorageReservation>> {
    let exists = match request.objects().find_bucket(request.bucket()).await {
        Ok(_) => true,
        Err(ObjectError::NoSuchBucket(_)) => false,
        Err(error) => return Err(to_s3_error(error)),
    };
    // A request with a body needs the space anyway. Its client could delay the body, and delete the bucket meanwhile.
    if exists && body_bytes == Some(0) {
        return meter.require_room(0).map(|()| None).map_err(|failure| storage_error(request, failure));
    }
    match wait_for_space(meter, BUCKET_BYTES_MIN).await {
        Ok(reservation) => Ok(Some(reservation)),
        Err(_) if exists => Err(to_s3_error(ObjectError::BucketExists(request.bucket().clone()))),
        Err(mut failure) => {
            failure.message.insert_str(0, "cannot create the bucket, which takes space even while it is empty: ");
            Err(storage_error(request, failure))
        }
    }
}

/// Refuses a delete that would only add overhead, if the bucket has no room for that.
pub(crate) async fn admit_delete(
    request: &S3Request,
    name: &ObjectName,
    version: Option<VersionId>,
    condition: &ObjectCondition,
) -> S3Result<()> {
    let Some(meter) = request.bucket_meter().filter(|meter| !meter.has_room(0)) else { return Ok(()) };
    if Box::pin(request.objects().would_delete(ObjectPath::new(request.bucket(), name), version, condition))
        .await
        .map_err(to_s3_error)?
    {
        return Ok(());
    }
    meter.require_room(0).map_err(|failure| storage_error(request, failure))
}

/// Like [`admit_delete`], for a batch of versions of one object. A retry may find the first ones deleted.
pub(crate) async fn admit_batch(request: &S3Request, name: &ObjectName, deletes: &[ConditionalDelete]) -> S3Result<()> {
    let Some(meter) = request.bucket_meter().filter(|meter| !meter.has_room(0)) else { return Ok(()) };
    let path = ObjectPath::new(request.bucket(), name);
    if request.objects().would_delete_any(path, deletes).await.map_err(to_s3_error)? {
        return Ok(());
    }
    meter.require_room(0).map_err(|failure| storage_error(request, failure))
}

/// Adds a delete marker to a bucket with a quota. One that hides an object needs no space, because there is at most one
/// of those per version.
pub(crate) async fn add_marker(
    request: &S3Request,
    meter: Arc<StorageMeter>,
    objects: &ObjectStore<NodeItemStore>,
    name: &ObjectName,
    condition: &ObjectCondition,
) -> S3Result<Deletion> {
    let space = StorageReservation::new(meter, manifest_bytes(name.as_str(), &ObjectLabels::default()));
    if space.is_err() {
        admit_delete(request, name, None, condition).await?;
    }
    match space {
        Err(refusal) if *condition == ObjectCondition::Absent => Err(storage_error(request, refusal)),
        Err(refusal) if *condition == ObjectCondition::None => {
            match objects.delete(ObjectPath::new(request.bucket(), name), &ObjectCondition::Present).await {
                Err(ObjectError::NoSuchObject(..) | ObjectError::ConditionFailed(_)) => {
                    Err(storage_error(request, refusal))
                }
                deleted => deleted.map_err(to_s3_error),
            }
        }
        // Every other condition requires an object.
        _ => objects.delete(ObjectPath::new(request.bucket(), name), condition).await.map_err(to_s3_error),
    }
}

/// The permission of a request's sender to see the usage and the quota of its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UsageVisibility {
    Visible,
    /// The sender cannot list the whole bucket.
    Hidden,
}

impl UsageVisibility {
    fn of(request: &S3Request) -> Self {
        let bucket = Resource::Bucket(request.bucket().as_str());
        if request.caller.may_read(bucket, S3Action::ListBucket.into()) { Self::Visible } else { Self::Hidden }
    }

    fn error(self, mut failure: Failure) -> S3Error {
        if self == Self::Hidden {
            let remedy = "delete data, retry later, or ask an administrator, who can see it in `quorate quota list`";
            failure.message = format!("the write does not fit the storage quota of the bucket; {remedy}");
        }
        quota_error(failure)
    }
}

/// Converts the refusal by the storage quota of the request's bucket.
fn storage_error(request: &S3Request, failure: Failure) -> S3Error {
    UsageVisibility::of(request).error(failure)
}

/// Converts the refusal by a quota. `QuotaExceeded` with status 403 is the code of Ceph, which SDKs do not retry.
pub(crate) fn quota_error(failure: Failure) -> S3Error {
    if failure.code == FailureCode::Overloaded {
        return S3Error::with_message(S3ErrorCode::SlowDown, failure.message);
    }
    S3Error::with_message(S3ErrorCode::QuotaExceeded, failure.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropped_operation_runs_to_its_end() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(FinishOnDrop::new(async move {
            sender.send(()).unwrap();
            Response::default()
        }));
        receiver.await.unwrap();
    }
}
