//! The writer of a bulk stream, which keeps large frames from delaying small ones.
//!
//! Stream priorities order only the data that QUIC has accepted. Both streams share the connection's send window, so a
//! small frame could not even be written while large ones fill it. This writer therefore passes frames to QUIC in
//! slices, and keeps the unacknowledged ones below the send window and near the congestion window.
//!
//! The rest waits in the send queue, where it can still be dropped. A request that is too late for its deadline is
//! dropped, because its sender gives up anyway. Such a reply is replaced by an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use quorate_protocol::latency::{LinkEvent, PROGRESS_INTERVAL, QueueTime};
use quorate_protocol::wire::{Failure, FailureCode, Frame, HEADER_BYTES, Header, Kind};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{QueuePhase, QueuedAt, SendQueue, SendQueueReceiver, SharedWindow, WeakSender, failure_frame, write_error};
use crate::session::Peer;
use crate::session_error::SessionError;

/// The least that may be unacknowledged. It exceeds what the peer may receive without sending an acknowledgment.
const UNACKED_BYTES_MIN: usize = 160 * 1024;
/// Number of slices into which the limit is divided. A slice counts until its last byte is acknowledged.
const SLICES: usize = 8;
/// Maximum size of a slice.
const SLICE_BYTES_MAX: usize = 256 * 1024;

/// The bytes of a bulk stream that QUIC has accepted and the peer has not acknowledged.
#[derive(Debug, Default)]
struct Unacked {
    bytes: AtomicUsize,
    released: Notify,
}

/// A slice that counts as unacknowledged until QUIC drops it.
struct Slice {
    bytes: Bytes,
    unacked: Arc<Unacked>,
}

impl AsRef<[u8]> for Slice {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Slice {
    fn drop(&mut self) {
        self.unacked.bytes.fetch_sub(self.bytes.len(), Ordering::AcqRel);
        self.unacked.released.notify_one();
    }
}

/// The writer of one bulk stream.
pub(crate) struct BulkWriter<'a, F> {
    peer: &'a Peer,
    stream: quinn::SendStream,
    /// The queue of the session's normal stream, whose frames go first.
    normal: WeakSender,
    on_event: F,
    /// The send window of an accepted connection.
    window: Option<&'a SharedWindow>,
    unacked: Arc<Unacked>,
    report_at: Instant,
}

impl<'a, F: Fn(LinkEvent)> BulkWriter<'a, F> {
    pub(crate) fn new(peer: &'a Peer, stream: quinn::SendStream, normal: WeakSender, on_event: F) -> Self {
        Self { peer, stream, normal, on_event, window: None, unacked: Arc::default(), report_at: Instant::now() }
    }

    /// Lets the connection's send window grow with the rate of this stream.
    pub(crate) fn with_window(self, window: &'a SharedWindow) -> Self {
        Self { window: Some(window), ..self }
    }

    /// Writes queued frames until the last sender is dropped, then finishes the stream.
    pub(crate) async fn run(mut self, receiver: SendQueueReceiver) -> Result<(), SessionError> {
        let queue = &receiver.0;
        let mut batch = Vec::new();
        loop {
            let phase = queue.take_batch(&mut batch);
            if batch.is_empty() {
                if phase != QueuePhase::Open {
                    // A stream that the peer has stopped counts as finished.
                    return self.stream.finish().or(Ok(()));
                }
                queue.filled.notified().await;
            }
            for frame in batch.drain(..) {
                self.write_frame(queue, frame).await?;
            }
        }
    }

    async fn write_frame(&mut self, queue: &SendQueue, frame: Bytes) -> Result<(), SessionError> {
        let QueuedAt { at, deadline } = queue.lock().times.pop_front().expect("each frame of a bulk queue has a time");
        let Frame { mut header, mut body } = Frame::from_trusted(frame.clone());
        let is_reply = Kind::from_u8(header.kind).is_some_and(Kind::is_reply);
        let now = Instant::now();
        let time = deadline.map(|deadline| QueueTime { waited: now - at, remaining: deadline - now });
        let ahead = self.unacked.bytes.load(Ordering::Acquire);
        if time.is_some_and(|time| time.is_too_late(self.peer.link_stats(), ahead + frame.len())) {
            queue.on_written(frame.len());
            if is_reply {
                self.write_slice(queue, late_reply_failure(&header)).await?;
            }
        } else {
            match time.filter(|_| !is_reply).and_then(QueueTime::new_budget_ms) {
                Some(budget_ms) => {
                    header.budget_ms = budget_ms;
                    let mut encoded = BytesMut::with_capacity(HEADER_BYTES);
                    header.encode(body.len(), &mut encoded);
                    self.write_slice(queue, encoded.freeze()).await?;
                    queue.on_written(HEADER_BYTES);
                }
                None => body = frame,
            }
            while !body.is_empty() {
                let slice = body.split_to(body.len().min(self.unacked_max() / SLICES).min(SLICE_BYTES_MAX));
                let bytes = slice.len();
                self.write_slice(queue, slice).await?;
                queue.on_written(bytes);
            }
        }
        (self.on_event)(LinkEvent::Sent(header.correlation));
        Ok(())
    }

    /// Returns the limit on the unacknowledged bytes. One congestion window is in flight, and a second one keeps the
    /// link busy while a lost packet holds up the acknowledgment of the first.
    fn unacked_max(&self) -> usize {
        let meter = self.peer.meter();
        let limit = meter.congestion_window().saturating_mul(2).min(meter.send_window() / 8 * 7);
        usize::try_from(limit).unwrap_or(usize::MAX).max(UNACKED_BYTES_MIN)
    }

    async fn write_slice(&mut self, queue: &SendQueue, bytes: Bytes) -> Result<(), SessionError> {
        let len = bytes.len();
        let write = async {
            while self.unacked.bytes.load(Ordering::Acquire) + len.min(UNACKED_BYTES_MIN) > self.unacked_max() {
                tokio::select! {
                    biased;
                    () = self.unacked.released.notified() => {}
                    error = self.peer.connection().closed() => return Err(write_error(error.into())),
                }
            }
            // Flow control credit goes to the writer that asks first, whatever its priority.
            self.normal.yield_to_writer().await;
            self.unacked.bytes.fetch_add(len, Ordering::AcqRel);
            let slice = Bytes::from_owner(Slice { bytes, unacked: self.unacked.clone() });
            self.stream.write_chunk(slice).await.map_err(write_error)
        };
        queue.limit_stall(write).await??;
        let now = Instant::now();
        if let Some(size) = self.window.and_then(|window| window.record(len, self.peer.link_stats().min_rtt)) {
            self.peer.set_send_window(size.into());
        }
        if now >= self.report_at {
            self.report_at = now + PROGRESS_INTERVAL;
            (self.on_event)(LinkEvent::Sending);
        }
        Ok(())
    }
}

/// Returns the error that replaces a reply. Its code does not rule out that the request took effect.
fn late_reply_failure(reply: &Header) -> Bytes {
    let text = "the reply was dropped because the link could not deliver it within the request's timeout; request less \
        data at once, or use a longer timeout";
    failure_frame(reply.correlation, &Failure::new(FailureCode::TimedOut, text))
}
