//! The storage quota of a bucket, for the requests that add bytes to it. Completing an upload adds none.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_frontend::StorageReservation;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::error::{S3Error, S3ErrorCode, S3Result};
use crate::request::{BodyStream, S3Request};

/// The number of times that a request waits for a new measurement, which is enough for two. SDKs give up sooner.
const RETRIES_MAX: u32 = 10;

/// The space for the bytes of one request. It must live until they are committed.
pub(crate) struct UploadSpace(Option<Arc<StorageReservation>>);

impl UploadSpace {
    /// Reserves `size` bytes in the request's bucket.
    pub(crate) async fn reserve(request: &S3Request, size: u64) -> S3Result<Self> {
        let Some(meter) = request.shared.backend.bucket_meter(request.bucket().as_str()) else { return Ok(Self(None)) };
        let mut retries = 0;
        loop {
            match StorageReservation::new(meter.clone(), size) {
                Ok(reservation) => return Ok(Self(Some(Arc::new(reservation)))),
                Err(failure) if failure.code.is_retryable() && retries < RETRIES_MAX => {
                    tokio::time::sleep(Duration::from_millis(failure.retry_after_ms.into())).await;
                }
                Err(failure) => return Err(quota_error(failure)),
            }
            retries += 1;
        }
    }

    /// Reserves the size that the request declares for its body.
    pub(crate) async fn for_body(request: &S3Request) -> S3Result<Self> {
        let declared = request.header("x-amz-decoded-content-length").or(request.header("content-length"));
        Self::reserve(request, declared.and_then(|size| size.parse().ok()).unwrap_or(0)).await
    }

    /// Returns a body that reserves any further bytes as they arrive, because a form or a chunked body has no size.
    pub(crate) fn wrap(&self, body: BodyStream) -> BodyStream {
        let Some(reservation) = self.0.clone() else { return body };
        let mut received = 0;
        Box::pin(body.map(move |bytes| {
            let bytes = bytes?;
            received += bytes.len() as u64;
            reservation.grow_to(received).map_err(|failure| io::Error::other(quota_error(failure)))?;
            Ok(bytes)
        }))
    }
}

/// Converts the refusal by a quota. `QuotaExceeded` with status 403 is the code of Ceph, which SDKs do not retry.
pub(crate) fn quota_error(failure: Failure) -> S3Error {
    if failure.code == FailureCode::Overloaded {
        return S3Error::with_message(S3ErrorCode::SlowDown, failure.message);
    }
    S3Error::with_message(S3ErrorCode::QuotaExceeded, failure.message)
}
