//! The writer of a normal stream, which batches small frames and sheds those that exceed the link's rate.
//!
//! Batching needs no timer. Under load, frames accumulate while the writer or the connection driver waits to be
//! scheduled; on an idle stream, a frame is sent immediately. Small frames are coalesced because quinn keeps written
//! data as a list of chunks, which it traverses for every packet.
//!
//! Data that QUIC has accepted can be neither overtaken nor dropped, so the writer keeps only about two congestion
//! windows unacknowledged. The other frames wait in a [`FrameScheduler`] until they are too late (see `queued_frame`).
//!
//! During such a backlog, QUIC always has small frames to send, and would never get to the bulk stream. The writer
//! therefore sends a third of its bytes at that stream's priority, which leaves large frames a quarter of the link.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::latency::{BACKLOG_AFTER, FrameScheduler, LinkEvent, PROGRESS_INTERVAL};
use tokio::time::Instant;

use super::{QueuePhase, QueuedFrame, SendQueue, SendQueueReceiver, StreamClass, UnackedBytes, write_error};
use crate::session::Peer;
use crate::session_error::SessionError;

/// Maximum size of a frame that is coalesced with adjacent frames.
///
/// Measured with 1,024 frames in flight, coalescing reduces the CPU time per round trip from 1.17 us to 0.39 us for 100
/// bytes, and from 2.1 us to 1.6 us for 1 KiB. Frames of 4 KiB gain nothing.
const SMALL_FRAME_BYTES: usize = 2048;
/// Maximum size of a chunk of coalesced frames. A chunk stays in memory until its last byte is acknowledged.
const COALESCED_BYTES_MAX: usize = 64 * 1024;
/// The least that may be unacknowledged, however small the congestion window is. Every new frame waits for these bytes.
const UNACKED_BYTES_MIN: usize = 64 * 1024;
/// The granularity with which unacknowledged bytes are counted. Each step costs an allocation.
const TRACKING_STEP_BYTES: usize = 16 * 1024;
/// The bytes of a backlog after which its priority can change.
const PRIORITY_STEP_BYTES: usize = 64 * 1024;

/// The writer of one normal stream.
pub(crate) struct NormalWriter<'a, F> {
    peer: &'a Peer,
    stream: quinn::SendStream,
    on_event: F,
    /// The frames that have found no room on the link.
    waiting: FrameScheduler<QueuedFrame>,
    /// The data of the next write.
    chunks: Vec<Bytes>,
    unacked: Arc<UnackedBytes>,
    /// The bytes written since the last chunk that `unacked` tracks.
    untracked: usize,
    /// The bytes of delayed frames that have been taken from `waiting`, modulo three priority steps.
    delayed_bytes: usize,
    report_at: Instant,
}

impl<'a, F: Fn(LinkEvent)> NormalWriter<'a, F> {
    pub(crate) fn new(peer: &'a Peer, stream: quinn::SendStream, on_event: F) -> Self {
        Self {
            peer,
            stream,
            on_event,
            waiting: FrameScheduler::default(),
            chunks: Vec::new(),
            unacked: Arc::default(),
            untracked: 0,
            delayed_bytes: 0,
            report_at: Instant::now(),
        }
    }

    /// Writes queued frames until the last sender is dropped, then finishes the stream.
    pub(crate) async fn run(mut self, receiver: SendQueueReceiver) -> Result<(), SessionError> {
        let queue = &receiver.0;
        let mut batch = Vec::new();
        loop {
            let phase = queue.take_batch(&mut batch);
            let has_waiting = self.waiting.peek().is_some();
            if batch.is_empty() && !has_waiting {
                if phase != QueuePhase::Open {
                    // A stream that the peer has stopped counts as finished.
                    return self.stream.finish().or(Ok(()));
                }
                queue.filled.notified().await;
                continue;
            }
            let room = self.room();
            if !has_waiting && batch.iter().map(|frame| frame.bytes.len()).sum::<usize>() <= room {
                self.chunks.extend(batch.drain(..).map(|frame| frame.bytes));
            } else {
                batch.drain(..).for_each(|frame| self.waiting.push(frame.bytes.len(), frame));
                if room == 0 {
                    queue.limit_stall(self.unacked.wait_released(self.peer.connection())).await??;
                    continue;
                }
                self.take_waiting(queue, room);
            }
            self.write_chunks(queue).await?;
        }
    }

    /// Returns the bytes that may be passed to QUIC now.
    fn room(&self) -> usize {
        let meter = self.peer.meter();
        // The oldest chunk counts in full although most of it may be acknowledged.
        let send_window = meter.send_window() + COALESCED_BYTES_MAX as u64;
        let limit = usize::try_from(meter.congestion_window().saturating_mul(2).min(send_window)).unwrap_or(usize::MAX);
        limit.max(UNACKED_BYTES_MIN).saturating_sub(self.unacked.get())
    }

    /// Moves waiting frames to `chunks` until they fill `room`, sets their priority, and reports a backlog.
    fn take_waiting(&mut self, queue: &SendQueue, room: usize) {
        let now = Instant::now();
        let mut taken = 0;
        let mut dropped = 0;
        let mut is_backlog = false;
        while taken < room
            && let Some(frame) = self.waiting.pop()
        {
            let chunks = frame.to_chunks(self.peer.link_stats(), self.unacked.get() + taken, now);
            let bytes: usize = chunks.iter().map(Bytes::len).sum();
            if bytes < frame.bytes.len() {
                queue.release(frame.bytes.len() - bytes);
                dropped += 1;
            }
            self.waiting.record_sent(bytes);
            taken += bytes;
            if now - frame.queued_at >= BACKLOG_AFTER {
                is_backlog = true;
                self.delayed_bytes = (self.delayed_bytes + bytes) % (3 * PRIORITY_STEP_BYTES);
            }
            self.chunks.extend(chunks.into_iter().filter(|chunk| !chunk.is_empty()));
        }
        if self.waiting.peek().is_none() {
            // This frees the memory of a burst.
            self.waiting = FrameScheduler::default();
            self.delayed_bytes = 0;
        }
        let class = if self.delayed_bytes < 2 * PRIORITY_STEP_BYTES { StreamClass::Normal } else { StreamClass::Bulk };
        // The next write reports a closed stream.
        self.stream.set_priority(class.priority()).unwrap_or_default();
        if dropped > 0 || is_backlog && now >= self.report_at {
            self.report_at = now + PROGRESS_INTERVAL;
            (self.on_event)(LinkEvent::Saturated { dropped });
        }
    }

    async fn write_chunks(&mut self, queue: &SendQueue) -> Result<(), SessionError> {
        coalesce(&mut self.chunks);
        for chunk in &mut self.chunks {
            self.untracked += chunk.len();
            if self.untracked >= TRACKING_STEP_BYTES {
                *chunk = self.unacked.track(std::mem::take(chunk), std::mem::take(&mut self.untracked));
            }
        }
        // Like `write_all_chunks`, but frees queue capacity after each partial write.
        let mut rest = self.chunks.as_mut_slice();
        while !rest.is_empty() {
            let written = queue.limit_stall(self.stream.write_chunks(rest)).await?.map_err(write_error)?;
            queue.release(written.bytes);
            rest = &mut rest[written.chunks..];
        }
        self.chunks.clear();
        Ok(())
    }
}

/// Concatenates each run of small frames into chunks of at most `COALESCED_BYTES_MAX`.
pub(crate) fn coalesce(batch: &mut Vec<Bytes>) {
    let mut kept = 0;
    let mut next = 0;
    while next < batch.len() {
        let run = small_run_len(&batch[next..]);
        let chunk = if run > 1 {
            let run = &batch[next..next + run];
            let mut chunk = Vec::with_capacity(run.iter().map(Bytes::len).sum());
            for frame in run {
                chunk.extend_from_slice(frame);
            }
            Bytes::from(chunk)
        } else {
            std::mem::take(&mut batch[next])
        };
        next += run.max(1);
        batch[kept] = chunk;
        kept += 1;
    }
    batch.truncate(kept);
}

/// Returns the number of leading small frames that fit into one coalesced chunk.
fn small_run_len(frames: &[Bytes]) -> usize {
    let mut bytes = 0;
    let fits = |frame: &&Bytes| {
        bytes += frame.len();
        frame.len() <= SMALL_FRAME_BYTES && bytes <= COALESCED_BYTES_MAX
    };
    frames.iter().take_while(fits).count()
}
