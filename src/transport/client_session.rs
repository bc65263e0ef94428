//! The asking side of a session: two lanes, of which the second may be slow.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, FrameDecoder, Header, Kind, encode_control};
use tokio::time::Instant;

use crate::backpressure::ReadGate;
use crate::bundle::FutureSet;
use crate::close_code::describe_close;
use crate::frame_stream::{
    FrameSender, ReadControl, SendError, SendQueueReceiver, StreamClass, read_frames, write_frames,
};
use crate::server_session::check_supported;
use crate::session::{Peer, Session};
use crate::session_error::SessionError;
use crate::session_lifetime::{SessionLifetime, SessionSide};
use crate::settings::ConnectionPurpose;
use crate::stats::{TransportEvent, TransportStats};

/// The sending ends of a session's lanes. When the last clone is dropped, the session ends.
#[derive(Debug, Clone)]
pub struct SessionSenders {
    normal: FrameSender,
    bulk: FrameSender,
}

impl SessionSenders {
    /// Queues a frame. Never waits.
    pub fn send(&self, class: StreamClass, frame: Bytes) -> Result<(), SendError> {
        self.sender(class).try_send(frame)
    }

    /// One of the two.
    #[must_use]
    pub const fn sender(&self, class: StreamClass) -> &FrameSender {
        match class {
            StreamClass::Normal => &self.normal,
            StreamClass::Bulk => &self.bulk,
        }
    }
}

/// The other ends of [`SessionSenders`]; has to be run.
#[derive(Debug)]
pub struct ClientSession {
    peer: Peer,
    purpose: ConnectionPurpose,
    frame_bytes_max: usize,
    streams: [(quinn::SendStream, quinn::RecvStream, SendQueueReceiver); 2],
    lifetime: SessionLifetime,
}

/// Takes what a peer answers.
pub(crate) trait ReplyHandler {
    /// An answer, or an Error in place of one that this program does not understand.
    fn on_frame(&self, frame: Frame);
    /// A datagram, on control connections.
    fn on_datagram(&self, datagram: Bytes);
}

/// One thing that goes on in a conversation.
enum ClientTask {
    Read(quinn::RecvStream),
    Write(quinn::SendStream, SendQueueReceiver),
    Datagrams,
    Lifetime(SessionLifetime),
}

/// Which kind of part has finished.
enum ClientTaskOutcome {
    ReaderDone,
    WriterDone,
}

impl Session {
    /// Opens the second lane. Frames may be sent at once; they leave when the conversation is run.
    pub async fn into_client(self) -> Result<(SessionSenders, ClientSession), SessionError> {
        let frame_bytes_max = self.frame_bytes_max();
        let connection = self.peer.connection();
        let opened = connection.open_bi().await;
        let (send, receive) = opened.map_err(|error| SessionError::ConnectionLost(describe_close(&error)))?;
        if let Err(error) = send.set_priority(StreamClass::Bulk.priority()) {
            tracing::debug!(peer = ?self.peer, %error, "a lane was gone at once");
        }
        let (normal, normal_queue) = FrameSender::new();
        let (bulk, bulk_queue) = FrameSender::new();
        let streams = [(self.send, self.receive, normal_queue), (send, receive, bulk_queue)];
        let lifetime = SessionLifetime::start(&self.peer, SessionSide::Client, self.reloads);
        let (peer, purpose) = (self.peer, self.options.purpose);
        let client_session = ClientSession { peer, purpose, frame_bytes_max, streams, lifetime };
        Ok((SessionSenders { normal, bulk }, client_session))
    }
}

impl ClientSession {
    /// Who is at the other end.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// When a successor is to be begun. `jitter` is a random number.
    pub(crate) fn renew_at(&self, jitter: u64) -> Instant {
        self.lifetime.renew_at(jitter)
    }

    /// Runs both lanes until the session ends, and says why it did.
    pub(crate) async fn run(
        self,
        gate: Option<ReadGate>,
        stats: Arc<TransportStats>,
        handler: &impl ReplyHandler,
    ) -> SessionError {
        let Self { peer, purpose, frame_bytes_max, streams, lifetime } = self;
        let _tracked = stats.track(peer.connection());
        let run = async |task| match task {
            ClientTask::Write(stream, queue) => {
                write_frames(queue, stream).await.map(|()| ClientTaskOutcome::WriterDone)
            }
            ClientTask::Read(stream) => {
                let decoder = FrameDecoder::new(frame_bytes_max);
                let on_frame = |frame| dispatch_reply(frame, &stats, handler);
                let control = ReadControl { gate: gate.as_ref(), ..ReadControl::default() };
                read_frames(peer.connection(), stream, decoder, control, on_frame).await?;
                Ok(ClientTaskOutcome::ReaderDone)
            }
            ClientTask::Datagrams => loop {
                handler.on_datagram(peer.read_datagram().await?);
            },
            ClientTask::Lifetime(lifetime) => Err(lifetime.wait_expired().await),
        };
        let mut tasks = FutureSet::new();
        tasks.push(run(ClientTask::Lifetime(lifetime)));
        let mut writers = streams.len();
        for (send, receive, queue) in streams {
            tasks.push(run(ClientTask::Write(send, queue)));
            tasks.push(run(ClientTask::Read(receive)));
        }
        if purpose == ConnectionPurpose::Control {
            tasks.push(run(ClientTask::Datagrams));
        }
        let error = loop {
            match tasks.next().await {
                Ok(ClientTaskOutcome::WriterDone) if writers > 1 => writers -= 1,
                // The last writer finishes when nobody can send any more.
                Ok(ClientTaskOutcome::WriterDone) => break SessionError::Done,
                Ok(ClientTaskOutcome::ReaderDone) => {
                    break SessionError::ConnectionLost("the peer finished a lane".to_owned());
                }
                Err(error) => break error,
            }
        };
        if error.is_malformed() {
            stats.record(TransportEvent::Malformed);
            tracing::warn!(?peer, %error, "a session was ended");
        }
        // Parts that are dropped close their lanes: whoever sends from here on is told.
        error.close_connection(peer.connection());
        error
    }
}

/// Delivers an answer. One that cannot be understood becomes an Error with its correlation, so the asker does not wait.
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
