//! Limits on the memory and time that the bodies of S3 requests and responses can hold.
//!
//! A transfer buffers only a few 1 MiB chunks regardless of the object's size, so each reserves a fixed amount from a
//! memory budget. If the budget is exhausted, the request fails with `SlowDown`, which SDKs retry.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::http::Method;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use hyper::body::{Frame, SizeHint};
use quorate_http::{HttpMemoryBudget, MemoryCharge};
use s3s::{S3Result, s3_error};

use super::auth::S3Caller;
use super::request::{BodyStream, S3Request, header_text};
use crate::state::NodeShared;

/// The bytes of memory reserved per S3 upload or download. They cover six chunks of object data: four in flight, one
/// being received and one being split off. At this size, a single client can run 64 transfers concurrently.
const TRANSFER_BYTES: usize = 6 << 20;
/// The memory budget of all S3 transfers on a node, in bytes.
const TRANSFER_BYTES_TOTAL_MAX: usize = 768 << 20;
const _: () = assert!(TRANSFER_BYTES_TOTAL_MAX / 2 >= 64 * TRANSFER_BYTES);
/// The size up to which an S3 body reserves only its actual length in memory, instead of [`TRANSFER_BYTES`].
const SMALL_BODY_BYTES: u64 = 64 * 1024;
/// Maximum time that a transfer waits for memory before it fails with `SlowDown`.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a waiting transfer retries its memory reservation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time without new body bytes after which an upload fails.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory budget of a node's S3 transfers.
pub(super) struct TransferBudget(HttpMemoryBudget);

impl TransferBudget {
    pub(super) fn new(shared: &NodeShared) -> Self {
        let memory = HttpMemoryBudget::new(TRANSFER_BYTES_TOTAL_MAX, shared.http.rejected().clone());
        shared.objects.set_transfer_budget(memory.clone());
        Self(memory)
    }

    /// Reserves memory for a body of `size` bytes, or of unknown size. Waits for up to [`RESERVE_TIMEOUT`].
    pub(super) async fn reserve(&self, caller: &S3Caller, size: Option<u64>) -> S3Result<MemoryCharge> {
        let small = size.filter(|size| *size <= SMALL_BODY_BYTES).and_then(|size| usize::try_from(size).ok());
        let deadline = Instant::now() + RESERVE_TIMEOUT;
        loop {
            if let Some(charge) = self.0.try_charge(&caller.identity(), small.unwrap_or(TRANSFER_BYTES)) {
                return Ok(charge);
            }
            if Instant::now() >= deadline {
                self.0.record_rejected();
                return Err(s3_error!(
                    SlowDown,
                    "too many concurrent transfers on this node or from this principal; retry later"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Attaches a reservation to the body of a response. A write keeps the `charge` of its request, so that it cannot
    /// fail for lack of memory after it was applied.
    pub(super) async fn charge_response(
        &self,
        request: &S3Request,
        method: &Method,
        mut charge: MemoryCharge,
        response: Response,
    ) -> S3Result<Response> {
        if method == Method::GET {
            let size = response.body().size_hint().exact();
            let size = size.or_else(|| header_text(response.headers(), CONTENT_LENGTH)?.parse().ok());
            charge = self.reserve(&request.caller, size).await?;
        }
        Ok(response
            .map(|body| Body::new(ChargedResponseBody { body, shared: request.shared.clone(), _charge: charge })))
    }
}

/// Wraps a request body so that it counts received bytes, and fails when its sender stalls or loses access.
pub(super) fn request_body(shared: &Arc<NodeShared>, caller: &S3Caller, body: BodyStream) -> BodyStream {
    Box::pin(stream::try_unfold((shared.clone(), caller.clone(), body), |(shared, caller, mut body)| async move {
        let received = tokio::time::timeout(BODY_IDLE_TIMEOUT, body.try_next()).await.map_err(|_| {
            let seconds = BODY_IDLE_TIMEOUT.as_secs();
            io::Error::other(s3_error!(
                RequestTimeout,
                "timed out after {seconds} s waiting for more of the request body"
            ))
        })??;
        caller.authorize().map_err(io::Error::other)?;
        shared.objects.record_received(received.as_ref().map_or(0, Bytes::len));
        Ok(received.map(|bytes| (bytes, (shared, caller, body))))
    }))
}

/// An S3 response body that counts sent bytes and holds the request's memory reservations until it is dropped.
struct ChargedResponseBody {
    body: Body,
    shared: Arc<NodeShared>,
    _charge: MemoryCharge,
}

impl HttpBody for ChargedResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.shared.objects.record_sent(frame.data_ref().map_or(0, Bytes::len));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
