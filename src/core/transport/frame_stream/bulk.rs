//! The writer of a bulk stream, which keeps large frames from delaying small ones.
//!
//! Stream priorities order only the data that QUIC has accepted. Both streams share the connection's send window, so a
//! small frame could not even be written while large ones fill it. This writer therefore passes frames to QUIC in
//! slices, and keeps the unacknowledged ones below the send window and near the congestion window.
//!
//! The rest waits in the send queue, where it can still be dropped (see `queued_frame`).

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::latency::{LinkEvent, PROGRESS_INTERVAL};
use quorate_protocol::wire::Frame;
use tokio::time::Instant;

use super::{
    QueuePhase, QueuedFrame, SendQueue, SendQueueReceiver, SharedWindow, UnackedBytes, WeakSender, write_error,
};
use crate::session::Peer;
use crate::session_error::SessionError;

/// The least that may be unacknowledged. It exceeds what the peer may receive without sending an acknowledgment.
const UNACKED_BYTES_MIN: usize = 160 * 1024;
/// Number of slices into which the limit is divided. A slice counts until its last byte is acknowledged.
const SLICES: usize = 8;
/// Maximum size of a slice.
const SLICE_BYTES_MAX: usize = 256 * 1024;

/// The writer of one bulk stream.
pub(crate) struct BulkWriter<'a, F> {
    peer: &'a Peer,
    stream: quinn::SendStream,
    /// The queue of the session's normal stream, whose frames go first.
    normal: WeakSender,
    on_event: F,
    /// The send window of an accepted connection.
    window: Option<&'a SharedWindow>,
    unacked: Arc<UnackedBytes>,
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

    async fn write_frame(&mut self, queue: &SendQueue, frame: QueuedFrame) -> Result<(), SessionError> {
        let chunks = frame.to_chunks(self.peer.link_stats(), self.unacked.get(), Instant::now());
        queue.release(frame.bytes.len() - chunks.iter().map(Bytes::len).sum::<usize>());
        for mut chunk in chunks {
            while !chunk.is_empty() {
                let slice = chunk.split_to(chunk.len().min(self.unacked_max() / SLICES).min(SLICE_BYTES_MAX));
                let bytes = slice.len();
                self.write_slice(queue, slice).await?;
                queue.release(bytes);
            }
        }
        (self.on_event)(LinkEvent::Sent(Frame::from_trusted(frame.bytes).header.correlation));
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
            while self.unacked.get() + len.min(UNACKED_BYTES_MIN) > self.unacked_max() {
                self.unacked.wait_released(self.peer.connection()).await?;
            }
            // Flow control credit goes to the writer that asks first, whatever its priority.
            self.normal.yield_to_writer().await;
            self.stream.write_chunk(self.unacked.track(bytes, len)).await.map_err(write_error)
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
