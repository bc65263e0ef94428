//! A lane: one long-lived stream that carries frames, with a bounded queue before it.
//!
//! ```text
//!   try_send -> [ frame frame frame .. ]  -> writer: swaps the queue for an empty one,
//!                 at most 4 MiB, counted     copies runs of small frames together, writes all at once, sleeps
//!                 until QUIC has taken them
//! ```
//!
//! There is no timer. While the writer or the connection's driver waits for its turn on the thread, frames gather;
//! under load they share packets by themselves, and alone a frame leaves at once. QUIC keeps what was written as a list
//! of pieces and walks over it for each packet, so a hundred small frames are better one piece.
//!
//! Sending never waits. A full lane says so at once, and the asker treats the request as *unknown*: that is the only
//! honest answer, and it keeps a slow peer from becoming everybody's memory.
//!
//! The answering side's lanes stop reading questions while half of their queue is answers that nobody reads. What the
//! lanes of clients hold, answers and frames that are not whole, is paid for ([`memory_budget`](crate::memory_budget)).
//!
//! *Invariant.* The bytes that a lane holds never exceed [`SEND_QUEUE_BYTES_MAX`], except for a single frame that is
//! larger and was accepted by an empty lane.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Failure, Frame, FrameDecoder, Header, Kind, WireError, encode_control};
use tokio::sync::Notify;

use crate::backpressure::ReadGate;
use crate::close_code::describe_close;
use crate::memory_budget::ClientQuota;
use crate::partial_frame::PartialFrame;
use crate::session_error::SessionError;

/// Bytes that may wait in a lane, or be half written: what a gigabit link carries in 32 ms.
pub const SEND_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A client that reads nothing of what waits for it for so long is cut off: it holds a part of the purse.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Frames up to this size are copied together with their neighbours. Measured with 1,024 in flight: frames of 100 bytes
/// cost
/// 0.39 us of CPU there and back instead of 1.17, frames of 1 KiB 1.6 us instead of 2.1; frames of 4 KiB gain nothing.
const SMALL_FRAME_BYTES: usize = 2048;
/// Bytes of frames copied together: a piece is kept until its last byte is acknowledged.
const COALESCED_BYTES_MAX: usize = 64 * 1024;
/// Pieces that a reader takes in one call. A piece is a packet's share of the stream, at most 6,500 bytes.
const CHUNKS_MAX: usize = 32;
/// Frames that a reader delivers before others on its thread get a turn: about 100 us of work, so that packets are
/// acknowledged in time.
const FRAMES_PER_TURN: usize = 256;

/// Which lane of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamClass {
    /// Requests and their answers.
    Normal,
    /// Large values and transfers, which may not delay requests.
    Bulk,
}

impl StreamClass {
    /// The priority of its stream among those of one connection.
    pub(crate) const fn priority(self) -> i32 {
        match self {
            Self::Normal => 0,
            Self::Bulk => -1,
        }
    }
}

/// Why a frame was not taken. Nothing was sent; the same frame may be sent again later, or elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum SendError {
    /// The peer, or the way to it, is slower than the sender.
    #[error("the lane is full: {waiting} bytes wait, the limit is {SEND_QUEUE_BYTES_MAX}; try again, slower")]
    Full { waiting: usize },
    /// There is no connection, or it is ending.
    #[error("the lane is closed: there is no connection to the peer")]
    Closed,
}

/// The sending end of a lane. Clones send on the same lane; when the last one is dropped, the lane is finished in
/// order.
#[derive(Debug, Clone)]
pub struct FrameSender(Arc<SenderGuard>);

/// Tells the writer when no sender is left.
#[derive(Debug)]
struct SenderGuard(Arc<SendQueue>);

impl Drop for SenderGuard {
    fn drop(&mut self) {
        self.0.shut_down(QueuePhase::Finishing);
    }
}

impl FrameSender {
    /// A lane's two ends: one for whoever sends, one for [`write_frames`].
    pub(crate) fn new() -> (Self, SendQueueReceiver) {
        Self::with_quota(None)
    }

    /// The same, whose bytes are also paid for.
    pub(crate) fn with_quota(quota: Option<ClientQuota>) -> (Self, SendQueueReceiver) {
        let queue = Arc::new(SendQueue { quota, ..SendQueue::default() });
        (Self(Arc::new(SenderGuard(queue.clone()))), SendQueueReceiver(queue))
    }

    /// Returns when the peer reads what it is sent: when not more than half of what the lane may hold waits, or when
    /// nothing is sent any more.
    pub(crate) async fn wait_drained(&self) {
        let queue = &self.0.0;
        loop {
            let drained = queue.drained.notified();
            if queue.is_drained() {
                return;
            }
            drained.await;
        }
    }

    /// Queues a frame. Never waits.
    pub fn try_send(&self, frame: Bytes) -> Result<(), SendError> {
        let queue = &self.0.0;
        let mut backlog = queue.lock();
        if backlog.phase != QueuePhase::Open {
            return Err(SendError::Closed);
        }
        let waiting = backlog.bytes;
        let reserve = || queue.quota.as_ref().is_none_or(|quota| quota.try_reserve(frame.len()));
        if (waiting > 0 && waiting + frame.len() > SEND_QUEUE_BYTES_MAX) || !reserve() {
            return Err(SendError::Full { waiting });
        }
        backlog.bytes = waiting + frame.len();
        // The writer takes everything at once, so it sleeps, or is about to look again, only when nothing waits.
        let was_empty = backlog.frames.is_empty();
        backlog.frames.push(frame);
        drop(backlog);
        if was_empty {
            queue.filled.notify_one();
        }
        Ok(())
    }

    /// One that leads nowhere.
    #[cfg(feature = "test-util")]
    #[must_use]
    pub fn unconnected() -> Self {
        Self::new().0
    }

    /// Whether both send on one lane.
    #[must_use]
    pub fn same_stream(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Bytes that wait, or are half written.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.0.0.lock().bytes
    }

    /// Whether frames are taken at all.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.0.lock().phase == QueuePhase::Open
    }
}

/// The writer's end of a lane. Dropping it closes the lane: senders fail at once.
#[derive(Debug)]
pub(crate) struct SendQueueReceiver(Arc<SendQueue>);

impl Drop for SendQueueReceiver {
    fn drop(&mut self) {
        self.0.shut_down(QueuePhase::Closed);
    }
}

#[derive(Debug, Default)]
struct SendQueue {
    backlog: Mutex<Backlog>,
    filled: Notify,
    /// Something was written.
    drained: Notify,
    quota: Option<ClientQuota>,
}

#[derive(Debug, Default)]
struct Backlog {
    frames: Vec<Bytes>,
    /// Of the frames here and of those that the writer has in hand.
    bytes: usize,
    phase: QueuePhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum QueuePhase {
    #[default]
    Open,
    /// No sender is left; what waits is still written.
    Finishing,
    /// The writer is gone.
    Closed,
}

impl SendQueue {
    fn lock(&self) -> MutexGuard<'_, Backlog> {
        // No code of ours panics with the lock held, and a counter would be right even then.
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_drained(&self) -> bool {
        let backlog = self.lock();
        backlog.bytes <= SEND_QUEUE_BYTES_MAX / 2 || backlog.phase == QueuePhase::Closed
    }

    fn shut_down(&self, phase: QueuePhase) {
        let mut backlog = self.lock();
        let before = backlog.phase;
        backlog.phase = before.max(phase);
        let mut dropped_bytes = 0;
        if backlog.phase == QueuePhase::Closed {
            backlog.frames = Vec::new();
            // Nothing is written any more, and nothing taken.
            dropped_bytes = if before == QueuePhase::Closed { 0 } else { backlog.bytes };
        }
        drop(backlog);
        self.release_quota(dropped_bytes);
        self.filled.notify_one();
        self.drained.notify_waiters();
    }

    /// Swaps what waits for an empty list, and says whether more may come.
    fn take_batch(&self, batch: &mut Vec<Bytes>) -> QueuePhase {
        let mut backlog = self.lock();
        std::mem::swap(&mut backlog.frames, batch);
        backlog.phase
    }

    fn on_written(&self, bytes: usize) {
        let mut backlog = self.lock();
        assert!(backlog.bytes >= bytes, "a lane wrote more bytes than it took");
        backlog.bytes -= bytes;
        drop(backlog);
        self.release_quota(bytes);
        self.drained.notify_waiters();
    }

    fn release_quota(&self, bytes: usize) {
        if let Some(quota) = &self.quota {
            quota.release(bytes);
        }
    }
}

/// Writes what is sent until the last sender is dropped, then finishes the stream.
pub(crate) async fn write_frames(queue: SendQueueReceiver, mut stream: quinn::SendStream) -> Result<(), SessionError> {
    let mut batch = Vec::new();
    loop {
        let phase = queue.0.take_batch(&mut batch);
        if batch.is_empty() {
            if phase != QueuePhase::Open {
                // A stream that the peer has stopped is finished as well.
                return stream.finish().or(Ok(()));
            }
            queue.0.filled.notified().await;
            continue;
        }
        coalesce(&mut batch);
        // As `write_all_chunks` does, but each part that QUIC takes makes room in the lane at once.
        let mut rest = batch.as_mut_slice();
        while !rest.is_empty() {
            let write = stream.write_chunks(rest);
            let written = match queue.0.quota {
                None => write.await,
                // What it holds, others lack.
                Some(_) => tokio::time::timeout(WRITE_STALL_TIMEOUT, write)
                    .await
                    .map_err(|_| SessionError::WriteStalled(WRITE_STALL_TIMEOUT))?,
            };
            let written = written.map_err(write_error)?;
            queue.0.on_written(written.bytes);
            rest = &mut rest[written.chunks..];
        }
        batch.clear();
    }
}

/// Replaces each run of small frames by pieces with the same bytes.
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

/// How many of the first frames go into one piece.
fn small_run_len(frames: &[Bytes]) -> usize {
    let mut bytes = 0;
    let fits = |frame: &&Bytes| {
        bytes += frame.len();
        frame.len() <= SMALL_FRAME_BYTES && bytes <= COALESCED_BYTES_MAX
    };
    frames.iter().take_while(fits).count()
}

fn write_error(error: quinn::WriteError) -> SessionError {
    match error {
        quinn::WriteError::ConnectionLost(error) => SessionError::ConnectionLost(describe_close(&error)),
        error => SessionError::ConnectionLost(format!("the peer does not read the lane any more: {error}")),
    }
}

fn read_error(error: quinn::ReadError) -> SessionError {
    match error {
        quinn::ReadError::ConnectionLost(error) => SessionError::ConnectionLost(describe_close(&error)),
        error => SessionError::ConnectionLost(format!("the peer gave up the lane: {error}")),
    }
}

/// What a reader heeds beside its stream.
#[derive(Debug, Default)]
pub(crate) struct ReadControl<'a> {
    /// It stands still while this is shut.
    pub(crate) gate: Option<&'a ReadGate>,
    /// It stands still while the peer leaves unread what it is sent here: who takes no answers gets nothing more done.
    pub(crate) replies: Option<&'a FrameSender>,
    /// What a frame that has begun is paid from.
    pub(crate) partial_frame: Option<PartialFrame>,
}

/// Reads frames until the peer finishes the stream.
pub(crate) async fn read_frames(
    connection: &quinn::Connection,
    mut stream: quinn::RecvStream,
    mut decoder: FrameDecoder,
    mut control: ReadControl<'_>,
    mut on_frame: impl FnMut(Frame) -> Result<(), SessionError>,
) -> Result<(), SessionError> {
    let mut chunks: [Bytes; CHUNKS_MAX] = std::array::from_fn(|_| Bytes::new());
    let mut delivered = 0;
    loop {
        control.wait_ready(connection).await?;
        let Some(count) = control.read(&mut stream, &mut chunks).await? else { break };
        decoder.extend_chunks(&chunks[..count]);
        chunks[..count].fill(Bytes::new());
        let before = delivered;
        while let Some(frame) = decoder.next_frame()? {
            on_frame(frame)?;
            delivered += 1;
        }
        control.update_partial_frame(&mut decoder, delivered > before)?;
        if delivered >= FRAMES_PER_TURN {
            delivered = 0;
            tokio::task::yield_now().await;
        }
    }
    if decoder.is_mid_frame() { Err(WireError::Truncated("body").into()) } else { Ok(()) }
}

impl ReadControl<'_> {
    /// Returns when the reader may go on.
    async fn wait_ready(&mut self, connection: &quinn::Connection) -> Result<(), SessionError> {
        let mut paused = false;
        if let Some(gate) = self.gate
            && !gate.is_open()
        {
            wait_or_closed(gate.wait_open(), connection).await?;
            paused = true;
        }
        if let Some(replies) = self.replies
            && replies.queued_bytes() > SEND_QUEUE_BYTES_MAX / 2
        {
            wait_or_closed(replies.wait_drained(), connection).await?;
            paused = true;
        }
        if let (true, Some(partial_frame)) = (paused, &mut self.partial_frame) {
            partial_frame.reset_deadline();
        }
        Ok(())
    }

    /// The next pieces of the stream; none at its end.
    async fn read(
        &mut self,
        stream: &mut quinn::RecvStream,
        chunks: &mut [Bytes],
    ) -> Result<Option<usize>, SessionError> {
        while let Some((deadline, partial_frame)) =
            self.partial_frame.as_mut().and_then(|partial_frame| Some((partial_frame.deadline()?, partial_frame)))
        {
            match tokio::time::timeout_at(deadline, stream.read_chunks(chunks)).await {
                Ok(read) => return read.map_err(read_error),
                // Another lane of the session stands still, and may have the connection's window to itself.
                Err(_) if self.gate.is_some_and(|gate| !gate.is_open()) => partial_frame.reset_deadline(),
                Err(_) => return Err(partial_frame.timeout_error()),
            }
        }
        stream.read_chunks(chunks).await.map_err(read_error)
    }

    /// Pays for the frame that a batch has left unfinished, or answers that there is no room for it.
    fn update_partial_frame(&mut self, decoder: &mut FrameDecoder, finished: bool) -> Result<(), SessionError> {
        let Some(partial_frame) = &mut self.partial_frame else { return Ok(()) };
        if let (Some((header, failure)), Some(replies)) = (partial_frame.update(decoder, finished)?, self.replies) {
            // Who leaves no room for the answer reads none.
            replies.try_send(failure_frame(header.correlation, &failure)).unwrap_or_default();
        }
        Ok(())
    }
}

/// Waits for leave to go on, or for the end of the connection, which a reader that stands still would not see.
async fn wait_or_closed(ready: impl Future<Output = ()>, connection: &quinn::Connection) -> Result<(), SessionError> {
    tokio::select! {
        () = ready => Ok(()),
        error = connection.closed() => Err(SessionError::ConnectionLost(describe_close(&error))),
    }
}

/// The failure that answers a frame which was not carried out, as a frame.
#[must_use]
pub fn failure_frame(correlation: u64, failure: &Failure) -> Bytes {
    Frame::new(Header::new(Kind::Error, correlation, 0, LayoutId::default()), encode_control(failure)).to_bytes()
}
