//! A long-lived QUIC stream of frames, with a bounded send queue.
//!
//! ```text
//!   try_send -> [ frame frame frame .. ]  -> writer: swaps the queue for an empty one,
//!                 bounded, and counted       coalesces small frames, writes the batch, sleeps
//!                 until QUIC accepts them
//! ```
//!
//! Sending never blocks. It fails immediately if the queue is full, and the requester treats the result as unknown. A
//! slow peer therefore cannot exhaust the memory of other nodes.
//!
//! Small and large frames have separate streams and writers (see `normal` and `bulk`). The requester chooses the stream
//! of a request. If it has announced its bulk stream, the responder chooses the stream of a reply by its size.
//! Otherwise a reply takes the stream of its request. Frames of different sizes can overtake each other.
//!
//! The responding side stops reading requests while the queue for their replies is more than half full. Queued
//! replies and partial frames of clients also count toward a [`memory_budget`](crate::memory_budget).
//!
//! # Invariants
//!
//! A queue never grows beyond its `SendQueue::capacity`, except that an empty queue accepts one frame of any size.
//! So does a bulk queue that is less than half full.

mod bulk;
pub(crate) mod normal;
mod queued_frame;
mod reader;
mod receive_window;
mod unacked;
mod window;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::latency::{BACKLOG_AFTER, PROGRESS_INTERVAL, SHORT_FRAME_BYTES};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, Header, Kind, WireError, encode_control};
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::bulk::BulkWriter;
pub(crate) use self::normal::NormalWriter;
use self::queued_frame::QueuedFrame;
pub(crate) use self::reader::StreamReader;
pub(crate) use self::receive_window::ReceiveWindow;
use self::unacked::UnackedBytes;
pub(crate) use self::window::SharedWindow;
use crate::backpressure::ReadGate;
use crate::memory_budget::ClientQuota;
use crate::partial_frame::PartialFrame;
use crate::session_error::SessionError;

/// Maximum number of unwritten bytes in the send queue of a normal stream to a client: about 32 ms at 1 Gbit/s.
pub const SEND_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of unwritten bytes in the send queue of a normal stream to a node. It holds the 1,024 requests that a
/// shard starts for its clients, so that a busy link refuses none of them: I36 (congestion is not failure).
pub(crate) const NODE_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The same limit for a node that has stopped reading. Late frames are dropped only from a queue that moves.
pub(crate) const STALLED_QUEUE_BYTES_MAX: usize = 12 * 1024 * 1024;
/// Time without progress after which that limit applies. It exceeds the round trip of a congested link.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of unwritten bytes in the send queue of a bulk stream: about 5 s at 100 Mbit/s.
pub const BULK_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The part of a send queue that only short frames may use, so that a flood of values leaves room for reads and errors.
pub(crate) const HEADROOM_BYTES: usize = 64 * 1024;
/// The part of a member's send queue that counts toward no quota, so that congested links cannot block a healthy one.
const UNCHARGED_BYTES: usize = 128 * 1024;
/// The correlation ID of a [`bulk_announcement`].
pub(crate) const ANNOUNCEMENT_CORRELATION: u64 = u64::MAX - 1;
/// Time after which a peer that reads no replies is disconnected, to free the memory that the queued replies occupy.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of chunks per stream read. A chunk is usually the stream data of one packet.
const CHUNKS_MAX: usize = 32;
/// Number of frames that a reader delivers before it yields: about 100 us of work, so that packets are acknowledged in
/// time.
const FRAMES_PER_TURN: usize = 256;

/// The choice between a QUIC session's normal stream and its lower-priority bulk stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum StreamClass {
    /// The stream for ordinary requests and replies.
    #[default]
    Normal,
    /// The stream for large values and transfers, which must not delay ordinary requests.
    Bulk,
}

impl StreamClass {
    /// Returns the stream for a frame of `bytes`.
    #[must_use]
    pub const fn for_size(bytes: usize) -> Self {
        if bytes > BULK_FRAME_BYTES { Self::Bulk } else { Self::Normal }
    }

    /// Returns the QUIC stream priority. Higher priorities are sent first.
    pub(crate) const fn priority(self) -> i32 {
        match self {
            Self::Normal => 0,
            Self::Bulk => -1,
        }
    }
}

/// An error from queuing a frame. Nothing was sent, so it is safe to retry later or at another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum SendError {
    /// The send queue is full because the peer or the network is slower than the sender.
    #[error("the send queue is full ({waiting} bytes queued); retry at a lower rate")]
    Full { waiting: usize },
    /// The peer would close the connection if it received the frame. A retry on this connection cannot succeed.
    #[error(
        "cannot send a frame of {bytes} bytes: the receiver accepts {limit}; replace or delete the item with these \
         siblings"
    )]
    TooLarge { bytes: usize, limit: usize },
    /// The connection is closed or closing.
    #[error("cannot send: not connected to the peer")]
    Closed,
}

/// A cloneable handle for queuing frames on one stream. Dropping the last clone flushes and finishes the stream.
#[derive(Debug, Clone)]
pub struct FrameSender(Arc<SenderGuard>);

/// A drop guard that notifies the stream's writer when the last `FrameSender` is dropped. It also holds the sender to
/// which large frames are diverted, if any.
#[derive(Debug)]
struct SenderGuard(Arc<SendQueue>, OnceLock<FrameSender>);

impl Drop for SenderGuard {
    fn drop(&mut self) {
        self.0.shut_down(QueuePhase::Finishing);
    }
}

/// A handle to a [`FrameSender`] that does not keep its stream open.
#[derive(Debug, Clone)]
pub(crate) struct WeakSender(Weak<SenderGuard>);

impl WeakSender {
    pub(crate) fn upgrade(&self) -> Option<FrameSender> {
        self.0.upgrade().map(FrameSender)
    }

    /// Waits for the stream's next write, if it has queued frames.
    async fn yield_to_writer(&self) {
        let Some(queue) = self.0.upgrade().map(|guard| guard.0.clone()) else { return };
        let written = queue.drained.notified();
        let is_waiting = {
            let backlog = queue.lock();
            backlog.bytes > 0 && backlog.phase != QueuePhase::Closed
        };
        if is_waiting {
            written.await;
        }
    }
}

impl FrameSender {
    /// Creates a send queue and returns its sender and the receiver for a [`NormalWriter`].
    pub(crate) fn new() -> (Self, SendQueueReceiver) {
        Self::with_quota(StreamClass::Normal, None)
    }

    /// Creates a send queue whose bytes also count toward `quota`, if one is given.
    pub(crate) fn with_quota(class: StreamClass, quota: Option<ClientQuota>) -> (Self, SendQueueReceiver) {
        Self::from_queue(SendQueue { class, quota, ..SendQueue::default() })
    }

    /// Creates the queue of a normal stream to a member, whose backlog counts toward `quota`.
    pub(crate) fn for_member(quota: ClientQuota) -> (Self, SendQueueReceiver) {
        Self::from_queue(SendQueue { member_quota: Some(quota), ..SendQueue::default() })
    }

    fn from_queue(queue: SendQueue) -> (Self, SendQueueReceiver) {
        let queue = Arc::new(queue);
        (Self(Arc::new(SenderGuard(queue.clone(), OnceLock::new()))), SendQueueReceiver(queue))
    }

    /// Makes the queue refuse frames of more than `limit` bytes.
    pub(crate) fn limit_frames(&self, limit: usize) {
        self.0.0.frame_bytes_max.get_or_init(|| limit);
    }

    pub(crate) fn downgrade(&self) -> WeakSender {
        WeakSender(Arc::downgrade(&self.0))
    }

    /// Diverts this sender's large frames to `bulk`. Returns `false` if they are diverted already.
    pub(crate) fn divert_large_frames(&self, bulk: Self) -> bool {
        !self.same_stream(&bulk) && self.0.1.set(bulk).is_ok()
    }

    /// Returns the queue that takes a frame of `bytes`.
    fn queue_for(&self, bytes: usize) -> &SendQueue {
        let bulk = self.0.1.get().filter(|_| StreamClass::for_size(bytes) == StreamClass::Bulk);
        &bulk.unwrap_or(self).0.0
    }

    /// Waits until the send queue is at most half full or is closed.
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

    /// Queues a frame without blocking. Fails if the queue is full or closed.
    pub fn try_send(&self, frame: Bytes) -> Result<(), SendError> {
        self.try_send_within(frame, None)
    }

    /// Like [`Self::try_send`], but the frame is dropped if it waits for its link and cannot arrive within `timeout`.
    pub fn try_send_within(&self, frame: Bytes, timeout: Option<Duration>) -> Result<(), SendError> {
        let queue = self.queue_for(frame.len());
        if let Some(&limit) = queue.frame_bytes_max.get()
            && frame.len() > limit
        {
            return Err(SendError::TooLarge { bytes: frame.len(), limit });
        }
        let now = Instant::now();
        let mut backlog = queue.lock();
        if backlog.phase != QueuePhase::Open {
            return Err(SendError::Closed);
        }
        let waiting = backlog.bytes;
        let is_bulk = queue.class == StreamClass::Bulk && frame.len() > BULK_FRAME_BYTES;
        let try_reserve = if is_bulk { ClientQuota::try_reserve_bulk } else { ClientQuota::try_reserve };
        let reserve = || queue.charge(frame.len(), waiting).is_none_or(|(quota, bytes)| try_reserve(quota, bytes));
        let headroom = if frame.len() > SHORT_FRAME_BYTES { HEADROOM_BYTES } else { 0 };
        // A busy queue is never empty, so a frame that needs all of it would starve.
        let needed = if is_bulk { frame.len().min(BULK_QUEUE_BYTES_MAX / 2) } else { frame.len() };
        let is_full = |moved_at| waiting + needed + headroom > queue.capacity(waiting, moved_at, now);
        if backlog.moved_at.is_some_and(is_full) || !reserve() {
            return Err(SendError::Full { waiting });
        }
        backlog.bytes = waiting + frame.len();
        backlog.moved_at.get_or_insert(now);
        // The writer always takes the entire queue, so it only needs a wakeup when the queue was empty.
        let was_empty = backlog.frames.is_empty();
        backlog.frames.push(QueuedFrame { bytes: frame, queued_at: now, timeout });
        drop(backlog);
        if was_empty {
            queue.filled.notify_one();
        }
        Ok(())
    }

    /// Returns a sender without a stream, on which every send fails.
    #[cfg(feature = "test-util")]
    #[must_use]
    pub fn unconnected() -> Self {
        Self::new().0
    }

    /// Returns whether two senders write to the same stream.
    #[must_use]
    pub fn same_stream(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the number of queued bytes that QUIC has not accepted yet.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.0.0.lock().bytes
    }

    /// Returns the number of queued bytes that a frame of `bytes` would wait for.
    #[must_use]
    pub fn bytes_ahead_of(&self, bytes: usize) -> usize {
        self.queue_for(bytes).lock().bytes
    }

    /// Returns whether the stream is still open for new frames.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.0.lock().phase == QueuePhase::Open
    }
}

/// The writer's end of a stream's send queue. Dropping it closes the queue, so that sends fail immediately.
#[derive(Debug)]
pub(crate) struct SendQueueReceiver(Arc<SendQueue>);

impl Drop for SendQueueReceiver {
    fn drop(&mut self) {
        self.0.shut_down(QueuePhase::Closed);
    }
}

/// A bounded queue of outgoing frames, shared by a stream's senders and its writer.
#[derive(Debug, Default)]
struct SendQueue {
    class: StreamClass,
    backlog: Mutex<Backlog>,
    filled: Notify,
    /// Notified when queued bytes have been written or the queue shuts down.
    drained: Notify,
    /// The size of the largest frame that the peer accepts. Only bulk streams carry frames that can exceed it.
    frame_bytes_max: OnceLock<usize>,
    quota: Option<ClientQuota>,
    /// The quota for the bytes beyond `UNCHARGED_BYTES`, in a queue without `quota`.
    member_quota: Option<ClientQuota>,
}

/// The lock-protected contents of a send queue: its frames, byte count and phase.
#[derive(Debug, Default)]
struct Backlog {
    frames: Vec<QueuedFrame>,
    /// The number of unwritten bytes in `frames` and in the frames that the stream's writer has already dequeued.
    bytes: usize,
    /// The time at which `bytes` last fell or stopped being zero. It is `None` while the queue is empty.
    moved_at: Option<Instant>,
    phase: QueuePhase,
}

/// The lifecycle stage of a send queue: open, flushing its last frames, or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum QueuePhase {
    #[default]
    Open,
    /// All senders have been dropped, but queued frames are still written.
    Finishing,
    /// The task that writes to the QUIC stream has been dropped, so no more frames can be sent.
    Closed,
}

impl SendQueue {
    fn lock(&self) -> MutexGuard<'_, Backlog> {
        // No code panics while holding the lock, and the byte count would be consistent even then.
        self.backlog.lock()
    }

    /// Returns the limit on the unwritten bytes. Only a client's normal stream has a quota.
    fn capacity(&self, waiting: usize, moved_at: Instant, now: Instant) -> usize {
        let is_stalled = waiting >= STALLED_QUEUE_BYTES_MAX && now - moved_at >= STALLED_AFTER;
        match (self.class, &self.quota) {
            (StreamClass::Bulk, _) => BULK_QUEUE_BYTES_MAX,
            (StreamClass::Normal, Some(_)) => SEND_QUEUE_BYTES_MAX,
            (StreamClass::Normal, None) if is_stalled => STALLED_QUEUE_BYTES_MAX,
            (StreamClass::Normal, None) => NODE_QUEUE_BYTES_MAX,
        }
    }

    /// Returns whether the queue is closed, or holds at most half as much as a stalled normal stream to the peer may.
    fn is_drained(&self) -> bool {
        let backlog = self.lock();
        let capacity = if self.quota.is_some() { SEND_QUEUE_BYTES_MAX } else { STALLED_QUEUE_BYTES_MAX };
        backlog.bytes <= capacity / 2 || backlog.phase == QueuePhase::Closed
    }

    fn shut_down(&self, phase: QueuePhase) {
        let mut backlog = self.lock();
        let before = backlog.phase;
        backlog.phase = before.max(phase);
        let mut dropped_bytes = 0;
        if backlog.phase == QueuePhase::Closed {
            backlog.frames = Vec::new();
            // A closed queue's byte count never changes again, so release it exactly once.
            dropped_bytes = if before == QueuePhase::Closed { 0 } else { backlog.bytes };
        }
        drop(backlog);
        self.release_quota(dropped_bytes, 0);
        self.filled.notify_one();
        self.drained.notify_waiters();
    }

    /// Moves all frames from the send queue into `batch`, which must be empty. Returns whether the queue is open,
    /// finishing or closed.
    fn take_batch(&self, batch: &mut Vec<QueuedFrame>) -> QueuePhase {
        let mut backlog = self.lock();
        std::mem::swap(&mut backlog.frames, batch);
        backlog.phase
    }

    /// Frees the capacity of bytes that were written or dropped.
    fn release(&self, bytes: usize) {
        let mut backlog = self.lock();
        assert!(backlog.bytes >= bytes, "wrote more bytes than were queued");
        backlog.bytes -= bytes;
        backlog.moved_at = (backlog.bytes > 0).then(Instant::now);
        let remaining = backlog.bytes;
        drop(backlog);
        self.release_quota(bytes, remaining);
        self.drained.notify_waiters();
    }

    /// Waits for `write`. Fails if it stalls while the queue holds memory budget that other peers need.
    async fn limit_stall<T>(&self, write: impl Future<Output = T>) -> Result<T, SessionError> {
        if self.quota.is_none() {
            return Ok(write.await);
        }
        tokio::time::timeout(WRITE_STALL_TIMEOUT, write)
            .await
            .map_err(|_| SessionError::WriteStalled(WRITE_STALL_TIMEOUT))
    }

    /// Returns the quota, and the part of `bytes` that counts toward it in a queue with `other_bytes`.
    fn charge(&self, bytes: usize, other_bytes: usize) -> Option<(&ClientQuota, usize)> {
        match &self.member_quota {
            Some(quota) => Some((quota, bytes.saturating_sub(UNCHARGED_BYTES.saturating_sub(other_bytes)))),
            None => Some((self.quota.as_ref()?, bytes)),
        }
    }

    fn release_quota(&self, bytes: usize, remaining: usize) {
        if let Some((quota, bytes)) = self.charge(bytes, remaining) {
            quota.release(bytes);
        }
    }
}

fn write_error(error: quinn::WriteError) -> SessionError {
    match error {
        quinn::WriteError::ConnectionLost(error) => error.into(),
        error => SessionError::ConnectionLost(format!("the peer stopped reading the stream: {error}")),
    }
}

pub(crate) fn read_error(error: quinn::ReadError) -> SessionError {
    match error {
        quinn::ReadError::ConnectionLost(error) => error.into(),
        error => SessionError::ConnectionLost(format!("the peer aborted the stream: {error}")),
    }
}

/// The backpressure signals and memory limits that apply to a stream reader.
#[derive(Debug, Default)]
pub(crate) struct ReadControl<'a> {
    /// The backpressure signal that pauses and resumes reading from the QUIC stream.
    pub(crate) gate: Option<&'a ReadGate>,
    /// Reading pauses while this reply queue is more than half full, so a peer that reads no replies cannot start more
    /// work.
    pub(crate) replies: Option<&'a FrameSender>,
    /// The queue that takes the place of `replies` once it is set. Large requests must not wait for large replies.
    pub(crate) by_size: Option<&'a OnceLock<FrameSender>>,
    /// The memory accounting and deadlines for a partially received frame.
    pub(crate) partial_frame: Option<PartialFrame>,
}

/// The result of one read from a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadProgress {
    pub(crate) bytes: usize,
    pub(crate) is_mid_frame: bool,
}

/// Detects a backlog at the sender of a bulk stream: its reads keep ending within a frame.
#[derive(Debug, Default)]
pub(crate) struct BacklogDetector {
    report_at: Option<Instant>,
}

impl BacklogDetector {
    /// Returns whether the progress of a backlog should be reported after `read`.
    pub(crate) fn should_report(&mut self, read: ReadProgress, now: Instant) -> bool {
        let is_due = self.report_at.is_some_and(|at| at <= now);
        let next = if is_due { now + PROGRESS_INTERVAL } else { self.report_at.unwrap_or(now + BACKLOG_AFTER) };
        self.report_at = read.is_mid_frame.then_some(next);
        is_due
    }
}

/// Reads frames until the peer finishes the stream.
pub(crate) async fn read_frames(
    connection: &quinn::Connection,
    mut stream: StreamReader<'_>,
    mut decoder: FrameDecoder,
    mut control: ReadControl<'_>,
    mut on_frame: impl FnMut(Frame) -> Result<(), SessionError>,
    mut on_read: impl FnMut(ReadProgress),
) -> Result<(), SessionError> {
    let mut chunks: [Bytes; CHUNKS_MAX] = std::array::from_fn(|_| Bytes::new());
    let mut delivered = 0;
    loop {
        stream.buffer_during(control.wait_ready(connection)).await?;
        let Some(count) = control.read(&mut stream, &mut chunks).await? else { break };
        decoder.extend_chunks(&chunks[..count]);
        let bytes = chunks[..count].iter().map(Bytes::len).sum();
        chunks[..count].fill(Bytes::new());
        let before = delivered;
        while let Some(frame) = decoder.next_frame()? {
            on_frame(frame)?;
            delivered += 1;
        }
        on_read(ReadProgress { bytes, is_mid_frame: decoder.is_mid_frame() });
        control.update_partial_frame(&mut decoder, delivered > before)?;
        if delivered >= FRAMES_PER_TURN {
            delivered = 0;
            stream.buffer_during(tokio::task::yield_now()).await;
        }
    }
    if decoder.is_mid_frame() { Err(WireError::Truncated("body").into()) } else { Ok(()) }
}

impl<'a> ReadControl<'a> {
    /// Returns the sender that takes the replies to this stream's requests.
    fn reply_sender(&self) -> Option<&'a FrameSender> {
        self.by_size.and_then(OnceLock::get).or(self.replies)
    }

    /// Waits until backpressure allows the next read.
    async fn wait_ready(&mut self, connection: &quinn::Connection) -> Result<(), SessionError> {
        let mut paused = false;
        if let Some(gate) = self.gate
            && !gate.is_open()
        {
            wait_or_closed(gate.wait_open(), connection).await?;
            paused = true;
        }
        if let Some(replies) = self.reply_sender()
            && !replies.0.0.is_drained()
        {
            wait_or_closed(replies.wait_drained(), connection).await?;
            paused = true;
        }
        if let (true, Some(partial_frame)) = (paused, &mut self.partial_frame) {
            partial_frame.reset_deadline();
        }
        Ok(())
    }

    /// Reads data from a QUIC stream into `chunks`. Returns the number of chunks filled, or `None` at the end of the
    /// stream.
    async fn read(
        &mut self,
        stream: &mut StreamReader<'_>,
        chunks: &mut [Bytes],
    ) -> Result<Option<usize>, SessionError> {
        while let Some((deadline, partial_frame)) =
            self.partial_frame.as_mut().and_then(|partial_frame| Some((partial_frame.deadline()?, partial_frame)))
        {
            match tokio::time::timeout_at(deadline, stream.read(chunks)).await {
                Ok(read) => return read,
                // Another paused stream may be using the entire connection window, which would prevent the peer from
                // sending.
                Err(_) if self.gate.is_some_and(|gate| !gate.is_open()) => partial_frame.reset_deadline(),
                Err(_) => return Err(partial_frame.timeout_error()),
            }
        }
        stream.read(chunks).await
    }

    /// Reserves memory for a partially received frame, or replies with `Overloaded` if the client's quota is exhausted.
    fn update_partial_frame(&mut self, decoder: &mut FrameDecoder, finished: bool) -> Result<(), SessionError> {
        let Some(partial_frame) = &mut self.partial_frame else { return Ok(()) };
        if let (Some((header, failure)), Some(replies)) =
            (partial_frame.update(decoder, finished)?, self.reply_sender())
        {
            // If the reply queue is full, the peer is not reading replies anyway.
            replies.try_send(failure_frame(header.correlation, &failure)).unwrap_or_default();
        }
        Ok(())
    }
}

/// Waits for the future `ready`, but fails if the QUIC connection closes first. A stream reader paused by backpressure
/// would otherwise not notice the close.
async fn wait_or_closed(ready: impl Future<Output = ()>, connection: &quinn::Connection) -> Result<(), SessionError> {
    tokio::select! {
        () = ready => Ok(()),
        error = connection.closed() => Err(error.into()),
    }
}

/// Encodes `failure` as an `Error` reply to the request with the given correlation ID.
#[must_use]
pub fn failure_frame(correlation: u64, failure: &Failure) -> Bytes {
    Frame::new(Header::new(Kind::Error, correlation, 0, LayoutId::default()), encode_control(failure)).to_bytes()
}

/// Returns the frame with which a requester asks for large replies on the stream that carries it.
///
/// The responder learns of a stream only when data arrives on it. The frame is an `Error`.
pub(crate) fn bulk_announcement() -> Bytes {
    failure_frame(ANNOUNCEMENT_CORRELATION, &Failure::new(FailureCode::Unsupported, ""))
}
