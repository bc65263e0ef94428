//! The responding side of a session, which serves every stream that the peer opens.
//!
//! Each frame's header is checked before its body is decoded. Unknown kinds and critical flags get an `Unsupported`
//! reply, and requests that the sender's role does not permit get `NotAllowed`. Neither reaches the handler.
//!
//! A framing error closes the session, because the rest of the stream cannot be parsed. Other sessions are unaffected.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, Header, Kind, PROTOCOL_VERSION};

use crate::backpressure::ReadGate;
use crate::frame_stream::{
    ANNOUNCEMENT_CORRELATION, BulkWriter, FrameSender, NormalWriter, ReadControl, ReadProgress, SendError,
    SendQueueReceiver, SharedWindow, StreamClass, StreamReader, WeakSender, read_frames,
};
use crate::memory_budget::ClientQuota;
use crate::partial_frame::PartialFrame;
use crate::session::{Peer, Session, SessionQuotas};
use crate::session_error::SessionError;
use crate::session_lifetime::SessionLifetime;
use crate::settings::ConnectionPurpose;
use crate::stats::{TransportEvent, TransportStats};

pub use crate::frame_stream::failure_frame;

/// A handler for the requests of an incoming QUIC session. Implemented for closures that handle frames.
pub trait RequestHandler {
    /// Returns whether a request should be processed, before it is validated. An implementation that returns `false`
    /// must send the rejection itself.
    fn admit(&self, _peer: &Peer, _sender: &FrameSender, _correlation: u64) -> bool {
        true
    }

    /// Handles an authorized request without blocking. The reply goes to `sender`, either now or later.
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame);

    /// Observes a request that the sender's role does not permit. The session sends the rejection.
    fn on_denied(&self, _peer: &Peer, _frame: &Frame) {}

    /// Handles a QUIC datagram. Only connections for gossip and administration carry datagrams.
    fn on_datagram(&self, _peer: &Peer, _datagram: Bytes) {}
}

impl<F: Fn(&Peer, &FrameSender, Frame)> RequestHandler for F {
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        self(peer, sender, frame);
    }
}

/// Returns an `Unsupported` failure if a header has an unknown frame kind or unknown critical flags.
pub(crate) fn check_supported(header: &Header) -> Option<Failure> {
    let unknown = header.unknown_critical_flags();
    let text = if unknown != 0 {
        format!("the frame has unsupported critical flags {unknown:#06x}")
    } else if Kind::from_u8(header.kind).is_none() {
        format!("frame kind {} is not supported by this build (protocol version {PROTOCOL_VERSION})", header.kind)
    } else {
        return None;
    };
    Some(Failure::new(FailureCode::Unsupported, text))
}

/// One of the concurrent activities of an incoming QUIC session, such as reading or writing a stream.
enum ServerTask {
    /// Waits for the peer to open another stream.
    Accept,
    /// Reads requests from a QUIC stream. Holds the send queue for the replies.
    Read(quinn::RecvStream, FrameSender),
    /// Writes queued replies to a stream.
    Write(StreamClass, quinn::SendStream, SendQueueReceiver),
    Datagrams,
    /// Waits until the connection reaches its maximum age, or the peer's certificate expires or is no longer trusted.
    Lifetime(SessionLifetime),
}

/// The result of one task of an incoming QUIC session: a stream was accepted or has finished.
enum ServerTaskOutcome {
    Accepted(quinn::SendStream, quinn::RecvStream),
    Finished,
}

/// The state shared by the stream tasks of an incoming QUIC session.
struct ServerSession<H> {
    peer: Peer,
    frame_bytes_max: usize,
    gate: Option<ReadGate>,
    stats: Arc<TransportStats>,
    handler: H,
    quotas: SessionQuotas,
    /// The send queue of the first stream.
    normal: WeakSender,
    /// The size of the `Hello` that precedes the requests on the first stream.
    hello_bytes: u64,
    receive_window: SharedWindow,
    send_window: SharedWindow,
}

impl Session {
    /// Serves requests on an accepted QUIC connection until it ends, and returns why it ended.
    ///
    /// QUIC limits the peer to [`crate::settings::STREAMS_MAX`] concurrent streams.
    pub async fn serve<H: RequestHandler>(
        self,
        gate: Option<ReadGate>,
        stats: Arc<TransportStats>,
        handler: H,
    ) -> SessionError {
        let frame_bytes_max = self.frame_bytes_max();
        let sent_bytes_max = self.sent_bytes_max();
        let _tracked = stats.track(&self.peer);
        let lifetime = SessionLifetime::start(&self.peer, quinn::Side::Server, self.reloads);
        let (sender, queue) = match self.quotas.member_queue.clone() {
            Some(quota) => FrameSender::for_member(quota),
            None => FrameSender::with_quota(StreamClass::Normal, self.quotas.replies.clone()),
        };
        let normal = sender.downgrade();
        let quotas = self.quotas;
        let window = |quota: Option<ClientQuota>| SharedWindow::new(quota.filter(|_| quotas.has_growing_windows));
        let receive_window = window(quotas.partial_frames.clone());
        let send_window = window(quotas.replies.clone());
        let session = ServerSession {
            peer: self.peer,
            frame_bytes_max,
            gate,
            stats,
            handler,
            quotas,
            normal,
            hello_bytes: self.hello_bytes,
            receive_window,
            send_window,
        };
        // `FuturesUnordered` polls only the futures that were woken. Polling all would lock the connection for each.
        let mut tasks = FuturesUnordered::new();
        // This task is polled first, so no frame of a peer that was revoked during its handshake is handled.
        tasks.push(session.run(ServerTask::Lifetime(lifetime)));
        tasks.push(session.run(ServerTask::Write(StreamClass::Normal, self.send, queue)));
        tasks.push(session.run(ServerTask::Read(self.receive, sender)));
        tasks.push(session.run(ServerTask::Accept));
        if self.options.purpose == ConnectionPurpose::Control {
            tasks.push(session.run(ServerTask::Datagrams));
        }
        let error = loop {
            match tasks.next().await.expect("the lifetime task runs until the loop ends") {
                Ok(ServerTaskOutcome::Finished) => {}
                Ok(ServerTaskOutcome::Accepted(send, receive)) => {
                    // `push` does not wake this task. The next iteration polls the new futures.
                    let (sender, queue) =
                        FrameSender::with_quota(StreamClass::Bulk, session.quotas.bulk_replies.clone());
                    sender.limit_frames(sent_bytes_max);
                    tasks.push(session.run(ServerTask::Write(StreamClass::Bulk, send, queue)));
                    tasks.push(session.run(ServerTask::Read(receive, sender)));
                    tasks.push(session.run(ServerTask::Accept));
                }
                Err(error) => break error,
            }
        };
        if error.is_malformed() {
            session.stats.record(TransportEvent::Malformed);
            tracing::debug!(peer = ?session.peer, %error, "closing a session after a protocol violation");
        }
        error.close_connection(session.peer.connection());
        error
    }
}

impl<H: RequestHandler> ServerSession<H> {
    /// Reads the requests of one stream. `sender` writes to the same stream.
    async fn read(&self, stream: quinn::RecvStream, sender: FrameSender) -> Result<(), SessionError> {
        // Once the peer has announced this stream as its bulk stream, replies go through the first stream's sender.
        let by_size = OnceLock::new();
        let on_frame = |frame: Frame| {
            if frame.header.correlation == ANNOUNCEMENT_CORRELATION
                && frame.kind() == Some(Kind::Error)
                && let Some(normal) = self.normal.upgrade()
                && normal.divert_large_frames(sender.clone())
            {
                by_size.get_or_init(|| normal);
            }
            self.dispatch(by_size.get().unwrap_or(&sender), frame)
        };
        let is_first = self.normal.upgrade().is_some_and(|normal| normal.same_stream(&sender));
        let on_read = |read: ReadProgress| {
            if !is_first && let Some(size) = self.receive_window.record(read.bytes, self.peer.link_stats().min_rtt) {
                self.peer.receive_window().resize(size);
            }
        };
        let partial_frame = self.quotas.partial_frames.clone().map(PartialFrame::new);
        let control =
            ReadControl { gate: self.gate.as_ref(), replies: Some(&sender), by_size: Some(&by_size), partial_frame };
        let decoder = FrameDecoder::new(self.frame_bytes_max);
        let offset = if stream.id().index() == 0 { self.hello_bytes } else { 0 };
        let stream = StreamReader::new(stream, offset, self.peer.receive_window());
        read_frames(self.peer.connection(), stream, decoder, control, on_frame, on_read).await
    }

    async fn write_bulk(&self, stream: quinn::SendStream, queue: SendQueueReceiver) -> Result<(), SessionError> {
        if let Err(error) = stream.set_priority(StreamClass::Bulk.priority()) {
            tracing::debug!(peer = ?self.peer, %error, "cannot set the priority of a closed stream");
        }
        BulkWriter::new(&self.peer, stream, self.normal.clone(), |_| {}).with_window(&self.send_window).run(queue).await
    }

    async fn run(&self, task: ServerTask) -> Result<ServerTaskOutcome, SessionError> {
        match task {
            ServerTask::Accept => {
                let (send, receive) = self.peer.connection().accept_bi().await?;
                Ok(ServerTaskOutcome::Accepted(send, receive))
            }
            ServerTask::Read(stream, sender) => self.read(stream, sender).await.map(|()| ServerTaskOutcome::Finished),
            ServerTask::Write(StreamClass::Normal, stream, queue) => {
                NormalWriter::new(&self.peer, stream, |_| {}).run(queue).await.map(|()| ServerTaskOutcome::Finished)
            }
            ServerTask::Write(StreamClass::Bulk, stream, queue) => {
                self.write_bulk(stream, queue).await.map(|()| ServerTaskOutcome::Finished)
            }
            ServerTask::Datagrams => loop {
                let datagram = self.peer.read_datagram().await?;
                self.handler.on_datagram(&self.peer, datagram);
            },
            ServerTask::Lifetime(lifetime) => Err(lifetime.wait_expired().await),
        }
    }

    /// Passes a frame to the handler, or replies with the reason for rejecting it.
    fn dispatch(&self, sender: &FrameSender, frame: Frame) -> Result<(), SessionError> {
        let rejection = match frame.kind() {
            Some(Kind::Hello) => return Err(SessionError::DuplicateHello),
            // Replying to an error with another error could loop forever.
            Some(Kind::Error) => return Ok(()),
            _ if !self.handler.admit(&self.peer, sender, frame.header.correlation) => return Ok(()),
            kind => check_supported(&frame.header).or_else(|| kind.and_then(|kind| self.check_permitted(kind))),
        };
        let Some(failure) = rejection else {
            self.handler.on_frame(&self.peer, sender, frame);
            return Ok(());
        };
        if failure.code == FailureCode::NotAllowed {
            self.handler.on_denied(&self.peer, &frame);
        }
        self.stats.record(match failure.code {
            FailureCode::NotAllowed => TransportEvent::NotAllowed,
            _ => TransportEvent::Unsupported,
        });
        tracing::debug!(peer = ?self.peer, %failure, "rejected a frame");
        match sender.try_send(failure_frame(frame.header.correlation, &failure)) {
            // Dropping the rejection is harmless, since the peer is not reading its replies.
            Ok(()) | Err(SendError::Full { .. } | SendError::TooLarge { .. } | SendError::Closed) => Ok(()),
        }
    }

    fn check_permitted(&self, kind: Kind) -> Option<Failure> {
        if kind.is_allowed_from(self.peer.sender()) {
            return None;
        }
        let role = &self.peer.identity().role;
        let text =
            format!("{role} may not send frames of kind {kind:?}: not permitted for {} certificates", role.kind());
        Some(Failure::new(FailureCode::NotAllowed, text))
    }
}
