//! The requesting side of a session, which has a normal stream and a lower-priority bulk stream.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_protocol::latency::LinkEvent;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, FrameDecoder, Header, Kind, encode_control};
use tokio::time::Instant;

use crate::backpressure::ReadGate;
use crate::frame_stream::{
    BacklogDetector, BulkWriter, FrameSender, NormalWriter, ReadControl, SendError, SendQueueReceiver, StreamClass,
    StreamReader, WeakSender, bulk_announcement, read_frames,
};
use crate::server_session::check_supported;
use crate::session::{Peer, Session};
use crate::session_error::SessionError;
use crate::session_lifetime::SessionLifetime;
use crate::settings::ConnectionPurpose;
use crate::stats::{TransportEvent, TransportStats};

/// A handle for queuing frames on an outgoing QUIC connection, either on its normal stream or on its bulk stream for
/// large frames. Dropping the last clone closes the connection.
#[derive(Debug, Clone)]
pub struct SessionSenders {
    normal: FrameSender,
    bulk: FrameSender,
}

impl SessionSenders {
    /// Queues a frame on the given stream without blocking. A frame that has to wait is dropped if it would miss the
    /// deadline that its header sets.
    pub fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), SendError> {
        self.sender(class).try_send(frame)
    }

    /// Returns the sender for the given stream.
    #[must_use]
    pub const fn sender(&self, class: StreamClass) -> &FrameSender {
        match class {
            StreamClass::Normal => &self.normal,
            StreamClass::Bulk => &self.bulk,
        }
    }
}

/// The I/O driver of an outgoing QUIC session, which writes the frames queued in [`SessionSenders`] and reads the
/// replies.
#[derive(Debug)]
pub struct ClientSession {
    peer: Peer,
    purpose: ConnectionPurpose,
    frame_bytes_max: usize,
    streams: [(quinn::SendStream, quinn::RecvStream, SendQueueReceiver); 2],
    normal: WeakSender,
    /// The size of the `Hello` that precedes the replies on the normal stream.
    hello_bytes: u64,
    lifetime: SessionLifetime,
}

/// A receiver for the replies and datagrams of an outgoing QUIC session.
pub(crate) trait ReplyHandler {
    /// Handles a reply. An unsupported reply is delivered as an `Error` frame.
    fn on_frame(&self, frame: Frame);
    /// Handles a QUIC datagram. Only connections for gossip and administration carry datagrams.
    fn on_datagram(&self, _datagram: Bytes) {}
    /// Handles progress with frames that wait for the link.
    fn on_link_event(&self, _event: LinkEvent) {}
}

/// One of the concurrent activities of an outgoing QUIC session, such as reading or writing a stream.
enum ClientTask {
    Read(StreamClass, quinn::RecvStream),
    Write(StreamClass, quinn::SendStream, SendQueueReceiver),
    Datagrams,
    Lifetime(SessionLifetime),
}

/// The successful result of a task of an outgoing QUIC connection, which shows whether a stream's reader or its writer
/// finished.
enum ClientTaskOutcome {
    ReaderDone,
    WriterDone,
}

impl Session {
    /// Prepares an outgoing QUIC connection for requests by opening an extra stream for large frames. Returns the frame
    /// senders and the driver that performs the connection's I/O. Queued frames are sent once the driver runs.
    pub async fn into_client(self) -> Result<(SessionSenders, ClientSession), SessionError> {
        let frame_bytes_max = self.frame_bytes_max();
        let sent_bytes_max = self.sent_bytes_max();
        let (mut send, receive) = self.peer.connection().open_bi().await?;
        if let Err(error) = send.set_priority(StreamClass::Bulk.priority()) {
            tracing::debug!(peer = ?self.peer, %error, "cannot set the priority of a closed stream");
        }
        if self.options.purpose != ConnectionPurpose::Control {
            let announced = send.write_chunk(bulk_announcement()).await;
            announced.map_err(|error| SessionError::ConnectionLost(error.to_string()))?;
        }
        let (normal, normal_queue) = self.quotas.member_queue.map_or_else(FrameSender::new, FrameSender::for_member);
        let (bulk, bulk_queue) = FrameSender::with_quota(StreamClass::Bulk, None);
        bulk.limit_frames(sent_bytes_max);
        let streams = [(self.send, self.receive, normal_queue), (send, receive, bulk_queue)];
        let lifetime = SessionLifetime::start(&self.peer, quinn::Side::Client, self.reloads);
        let peer = self.peer;
        let purpose = self.options.purpose;
        let client_session = ClientSession {
            peer,
            purpose,
            frame_bytes_max,
            streams,
            normal: normal.downgrade(),
            hello_bytes: self.hello_bytes,
            lifetime,
        };
        Ok((SessionSenders { normal, bulk }, client_session))
    }
}

impl ClientSession {
    /// Returns the authenticated remote side of the QUIC connection.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the time at which to replace this QUIC connection, whose lifetime is limited. `jitter` is a random
    /// number.
    pub(crate) fn renew_at(&self, jitter: u64) -> Instant {
        self.lifetime.renew_at(jitter)
    }

    /// Writes queued requests and reads replies on both streams until the QUIC connection ends, and returns why it
    /// ended.
    pub(crate) async fn run(
        self,
        gate: Option<ReadGate>,
        stats: Arc<TransportStats>,
        handler: &impl ReplyHandler,
    ) -> SessionError {
        let Self { peer, purpose, frame_bytes_max, streams, normal, hello_bytes, lifetime } = self;
        let _tracked = stats.track(&peer);
        let run = async |task| match task {
            ClientTask::Write(StreamClass::Bulk, stream, queue) => {
                let writer = BulkWriter::new(&peer, stream, normal.clone(), |event| handler.on_link_event(event));
                writer.run(queue).await.map(|()| ClientTaskOutcome::WriterDone)
            }
            ClientTask::Write(StreamClass::Normal, stream, queue) => {
                let writer = NormalWriter::new(&peer, stream, |event| handler.on_link_event(event));
                writer.run(queue).await.map(|()| ClientTaskOutcome::WriterDone)
            }
            ClientTask::Read(class, stream) => {
                let decoder = FrameDecoder::new(frame_bytes_max);
                let on_frame = |frame| dispatch_reply(frame, &stats, handler);
                let control = ReadControl { gate: gate.as_ref(), ..ReadControl::default() };
                let mut backlog = BacklogDetector::default();
                let on_read = |read| {
                    if class == StreamClass::Bulk && backlog.should_report(read, Instant::now()) {
                        handler.on_link_event(LinkEvent::Receiving);
                    }
                };
                let offset = if class == StreamClass::Normal { hello_bytes } else { 0 };
                let stream = StreamReader::new(stream, offset, peer.receive_window());
                read_frames(peer.connection(), stream, decoder, control, on_frame, on_read).await?;
                Ok(ClientTaskOutcome::ReaderDone)
            }
            ClientTask::Datagrams => loop {
                handler.on_datagram(peer.read_datagram().await?);
            },
            ClientTask::Lifetime(lifetime) => Err(lifetime.wait_expired().await),
        };
        let mut tasks = FuturesUnordered::new();
        tasks.push(run(ClientTask::Lifetime(lifetime)));
        let mut writers = streams.len();
        for (class, (send, receive, queue)) in [StreamClass::Normal, StreamClass::Bulk].into_iter().zip(streams) {
            tasks.push(run(ClientTask::Write(class, send, queue)));
            tasks.push(run(ClientTask::Read(class, receive)));
        }
        if purpose == ConnectionPurpose::Control {
            tasks.push(run(ClientTask::Datagrams));
        }
        let error = loop {
            match tasks.next().await.expect("the lifetime task runs until the loop ends") {
                Ok(ClientTaskOutcome::WriterDone) if writers > 1 => writers -= 1,
                // The last writer finishes when all senders have been dropped.
                Ok(ClientTaskOutcome::WriterDone) => break SessionError::Done,
                Ok(ClientTaskOutcome::ReaderDone) => {
                    break SessionError::ConnectionLost("the peer closed a stream".to_owned());
                }
                Err(error) => break error,
            }
        };
        if error.is_malformed() {
            stats.record(TransportEvent::Malformed);
            tracing::warn!(?peer, %error, "closing a session after a protocol violation");
        }
        // Dropping the tasks on return closes the send queues, so later sends fail.
        error.close_connection(peer.connection());
        error
    }
}

/// Passes a reply frame to the reply handler. A reply that this build does not support becomes an `Error` frame with
/// the same correlation ID, so that the remote call fails immediately.
fn dispatch_reply(frame: Frame, stats: &TransportStats, handler: &impl ReplyHandler) -> Result<(), SessionError> {
    if let Some(failure) = check_supported(&frame.header) {
        stats.record(TransportEvent::Unsupported);
        let header = Header::new(Kind::Error, frame.header.correlation, 0, LayoutId::default());
        handler.on_frame(Frame::new(header, encode_control(&failure)));
        return Ok(());
    }
    match frame.kind() {
        Some(kind) if kind.is_reply() => {
            handler.on_frame(frame);
            Ok(())
        }
        _ => Err(SessionError::UnexpectedRequest(frame.header.kind)),
    }
}
