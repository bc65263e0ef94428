//! Limits on the memory and time that the bodies of S3 requests and responses can hold.
//!
//! A request reserves the memory without which it cannot finish, or fails with `SlowDown`. Concurrent chunk writes and
//! downloads reserve their own memory as they go. See [`budget`].

pub(crate) mod budget;
pub(crate) mod storage_quota;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::Method;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use hyper::body::{Frame, SizeHint};
use quorate_frontend::MemoryCharge;
use quorate_model::objects::CHUNK_BYTES;
use tokio::time::{Instant, timeout};

use self::budget::{BufferUse, PRESIGNED_UPLOADS_MAX};
use crate::auth::{S3Caller, decoder_bytes_max};
use crate::error::{S3Error, S3Result, s3_error};
use crate::operations::Operation;
use crate::request::{BodyStream, DOCUMENT_BYTES_MAX, S3Request};
use crate::state::S3Shared;

/// The time without new body bytes after which an upload fails.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The waiting time that each received byte earns back. An upload below 1 KB/s therefore times out eventually.
const TIME_PER_BYTE: Duration = Duration::from_millis(1);

/// Returns the error for a transfer that gets no memory.
pub(super) fn slow_down() -> S3Error {
    s3_error!(SlowDown, "too many concurrent transfers for this principal's share of s3.transfer_memory; retry later")
}

/// Counts a request with a body against the limit of its presigned URL or form, until the result is dropped.
pub(super) fn start_presigned_upload(request: &S3Request, size: Option<u64>) -> S3Result<Option<Arc<()>>> {
    let Some(hash) = request.presigned.filter(|_| size != Some(0)) else { return Ok(None) };
    request.shared.transfers.start_presigned_upload(hash).map(Some).ok_or_else(|| {
        s3_error!(SlowDown, "this presigned URL or form has {PRESIGNED_UPLOADS_MAX} uploads in progress; retry later")
    })
}

/// Reserves the memory for a request whose body has `size` bytes, or an unknown size.
pub(super) async fn reserve_request(
    request: &S3Request,
    operation: &Operation,
    size: Option<u64>,
) -> S3Result<Option<MemoryCharge>> {
    let size = size.unwrap_or(u64::MAX);
    let buffer = match operation.name {
        "PutObject" | "PostObject" | "UploadPart" => size.min(CHUNK_BYTES as u64),
        "CopyObject" | "UploadPartCopy" => CHUNK_BYTES as u64,
        // This bounds the number of public listings that are being assembled.
        _ if request.caller.is_anonymous() && operation.name.starts_with("List") => CHUNK_BYTES as u64,
        _ => size.min(DOCUMENT_BYTES_MAX as u64),
    };
    reserve(request, buffer + size.min(decoder_bytes_max(&request.headers))).await
}

async fn reserve(request: &S3Request, bytes: u64) -> S3Result<Option<MemoryCharge>> {
    if bytes == 0 {
        return Ok(None);
    }
    let client = request.caller.identity();
    let bytes = usize::try_from(bytes).map_err(|error| s3_error!(InternalError, "invalid buffer size: {error}"))?;
    let purpose = if request.presigned.is_some() { BufferUse::PresignedBody } else { BufferUse::Body };
    request.shared.transfers.reserve(&client, bytes, purpose).await.map(Some).ok_or_else(slow_down)
}

/// Attaches a reservation to a response document. A write keeps the `charge` of its request, so that it cannot fail for
/// lack of memory after it was applied.
pub(super) async fn charge_response(
    request: &S3Request,
    method: &Method,
    mut charge: Option<MemoryCharge>,
    response: Response,
) -> S3Result<Response> {
    if method == Method::GET {
        // The stream of a download reports no size.
        let size = response.body().size_hint().lower();
        match (&mut charge, usize::try_from(size)) {
            (Some(charge), Ok(size)) if size <= charge.bytes() => charge.shrink(size),
            _ => charge = reserve(request, size).await?,
        }
    }
    Ok(response.map(|body| Body::new(ChargedResponseBody { body, shared: request.shared.clone(), charge })))
}

/// Wraps a request body so that it counts received bytes, and fails when its sender stalls or loses access.
pub(super) fn request_body(shared: &Arc<S3Shared>, caller: &S3Caller, body: BodyStream) -> BodyStream {
    let state = (shared.clone(), caller.clone(), body, BODY_IDLE_TIMEOUT);
    Box::pin(stream::try_unfold(state, |(shared, caller, mut body, time_left)| async move {
        let started = Instant::now();
        let received = timeout(time_left, body.try_next()).await.map_err(|_| {
            let seconds = BODY_IDLE_TIMEOUT.as_secs();
            io::Error::other(s3_error!(RequestTimeout, "the body paused for {seconds} s or was slower than 1 KB/s"))
        })??;
        let length = received.as_ref().map_or(0, Bytes::len);
        let time_left = replenish(time_left.saturating_sub(started.elapsed()), length);
        caller.authorize().await.map_err(io::Error::other)?;
        shared.received_bytes.fetch_add(length as u64, Ordering::Relaxed);
        Ok(received.map(|bytes| (bytes, (shared, caller, body, time_left))))
    }))
}

/// Returns the time that an upload may wait after it has received `bytes`.
fn replenish(time_left: Duration, bytes: usize) -> Duration {
    (time_left + TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX)).min(BODY_IDLE_TIMEOUT)
}

/// An S3 response body that counts sent bytes and passes its reservation on to them.
struct ChargedResponseBody {
    body: Body,
    shared: Arc<S3Shared>,
    charge: Option<MemoryCharge>,
}

impl HttpBody for ChargedResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        let send = |bytes: Bytes| {
            self.shared.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            // A document is one frame, which hyper keeps after it has dropped the body.
            match self.charge.take() {
                Some(charge) => charge.attach(bytes),
                None => bytes,
            }
        };
        Poll::Ready(polled.map(|frame| frame.map(|frame| frame.map_data(send))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
