//! The answering side of a session: every lane that the peer opens, read and answered.
//!
//! Before a frame's body is looked at, its header is: what this program does not know is answered `Unsupported`, what
//! the sender's certificate does not allow `NotAllowed`, and neither is delivered. A frame that cannot be cut out of
//! the stream ends the session with the reason, because nothing after it can be trusted; the process and its other
//! sessions go on.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, Header, Kind, PROTOCOL_VERSION};

use crate::backpressure::ReadGate;
use crate::bundle::FutureSet;
use crate::close_code::describe_close;
use crate::frame_stream::{
    FrameSender, ReadControl, SendError, SendQueueReceiver, StreamClass, read_frames, write_frames,
};
use crate::partial_frame::PartialFrame;
use crate::session::{Peer, Session, SessionQuotas};
use crate::session_error::SessionError;
use crate::session_lifetime::{SessionLifetime, SessionSide};
use crate::settings::ConnectionPurpose;
use crate::stats::{TransportEvent, TransportStats};

pub use crate::frame_stream::failure_frame;

/// Takes what a peer asks. A closure that takes frames is one.
pub trait RequestHandler {
    /// Whether a frame may cost this end anything: asked before it is looked at. Whoever says no has answered.
    fn admit(&self, peer: &Peer, sender: &FrameSender, correlation: u64) -> bool {
        let _: (&Peer, &FrameSender, u64) = (peer, sender, correlation);
        true
    }

    /// A frame that its sender may ask. Answers go to the lane that it came by, now or later. Must not block.
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame);

    /// A datagram, on control connections.
    fn on_datagram(&self, peer: &Peer, datagram: Bytes) {
        let _: (&Peer, Bytes) = (peer, datagram);
    }
}

impl<F: Fn(&Peer, &FrameSender, Frame)> RequestHandler for F {
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        self(peer, sender, frame);
    }
}

/// What this program cannot understand about a header, if anything.
pub(crate) fn check_supported(header: &Header) -> Option<Failure> {
    let unknown = header.unknown_critical_flags();
    let text = if unknown != 0 {
        format!("the frame has critical flags {unknown:#06x}, which this program does not know")
    } else if Kind::from_u8(header.kind).is_none() {
        format!(
            "frames of kind {} are unknown to this program, which speaks protocol version {PROTOCOL_VERSION}",
            header.kind
        )
    } else {
        return None;
    };
    Some(Failure::new(FailureCode::Unsupported, text))
}

/// One thing that goes on in a session.
enum ServerTask {
    /// Waits for the next lane.
    Accept,
    /// A lane that is read, and where its answers go.
    Read(quinn::RecvStream, FrameSender),
    /// A lane that is written.
    Write(quinn::SendStream, SendQueueReceiver),
    Datagrams,
    /// Waits for the end of what the session may last.
    Lifetime(SessionLifetime),
}

/// What became of a part.
enum ServerTaskOutcome {
    Accepted(quinn::SendStream, quinn::RecvStream),
    Finished,
}

/// What the parts share.
struct ServerSession<H> {
    peer: Peer,
    frame_bytes_max: usize,
    gate: Option<ReadGate>,
    stats: Arc<TransportStats>,
    handler: H,
    quotas: Option<SessionQuotas>,
}

impl Session {
    /// Runs the session until it ends, and says why it did. At most [`crate::settings::STREAMS_MAX`] lanes are open at
    /// once: QUIC gives the peer no leave for more.
    pub async fn serve<H: RequestHandler>(
        self,
        gate: Option<ReadGate>,
        stats: Arc<TransportStats>,
        handler: H,
    ) -> SessionError {
        let frame_bytes_max = self.frame_bytes_max();
        let _tracked = stats.track(self.peer.connection());
        let lifetime = SessionLifetime::start(&self.peer, SessionSide::Server, self.reloads);
        let session = ServerSession { peer: self.peer, frame_bytes_max, gate, stats, handler, quotas: self.quotas };
        let mut tasks = FutureSet::new();
        session.add_stream(&mut tasks, StreamClass::Normal, (self.send, self.receive), ServerSession::run);
        tasks.push(session.run(ServerTask::Accept));
        tasks.push(session.run(ServerTask::Lifetime(lifetime)));
        if self.options.purpose == ConnectionPurpose::Control {
            tasks.push(session.run(ServerTask::Datagrams));
        }
        let error = loop {
            match tasks.next().await {
                Ok(ServerTaskOutcome::Finished) => {}
                Ok(ServerTaskOutcome::Accepted(send, receive)) => {
                    session.add_stream(&mut tasks, StreamClass::Bulk, (send, receive), ServerSession::run);
                    tasks.push(session.run(ServerTask::Accept));
                }
                Err(error) => break error,
            }
        };
        if error.is_malformed() {
            session.stats.record(TransportEvent::Malformed);
            tracing::debug!(peer = ?session.peer, %error, "a session was ended");
        }
        error.close_connection(session.peer.connection());
        error
    }
}

impl<H: RequestHandler> ServerSession<H> {
    /// Adds a lane's reader and writer. `run` is [`ServerSession::run`]: its future has no name that could stand in the
    /// bundle's type.
    fn add_stream<'a, F: Future>(
        &'a self,
        tasks: &mut FutureSet<F>,
        class: StreamClass,
        (send, receive): (quinn::SendStream, quinn::RecvStream),
        run: impl Fn(&'a Self, ServerTask) -> F,
    ) {
        if let Err(error) = send.set_priority(class.priority()) {
            tracing::debug!(peer = ?self.peer, %error, "a lane was gone at once");
        }
        let (sender, queue) = FrameSender::with_quota(self.quotas.as_ref().map(|quotas| quotas.replies.clone()));
        tasks.push(run(self, ServerTask::Write(send, queue)));
        tasks.push(run(self, ServerTask::Read(receive, sender)));
    }

    async fn run(&self, task: ServerTask) -> Result<ServerTaskOutcome, SessionError> {
        match task {
            ServerTask::Accept => {
                let accepted = self.peer.connection().accept_bi().await;
                let (send, receive) = accepted.map_err(|error| SessionError::ConnectionLost(describe_close(&error)))?;
                Ok(ServerTaskOutcome::Accepted(send, receive))
            }
            ServerTask::Read(stream, sender) => {
                let decoder = FrameDecoder::new(self.frame_bytes_max);
                let on_frame = |frame| self.dispatch(&sender, frame);
                let partial_frame = self.quotas.as_ref().map(|quotas| PartialFrame::new(quotas.partial_frames.clone()));
                let control = ReadControl { gate: self.gate.as_ref(), replies: Some(&sender), partial_frame };
                read_frames(self.peer.connection(), stream, decoder, control, on_frame).await?;
                Ok(ServerTaskOutcome::Finished)
            }
            ServerTask::Write(stream, queue) => write_frames(queue, stream).await.map(|()| ServerTaskOutcome::Finished),
            ServerTask::Datagrams => loop {
                let datagram = self.peer.read_datagram().await?;
                self.handler.on_datagram(&self.peer, datagram);
            },
            ServerTask::Lifetime(lifetime) => Err(lifetime.wait_expired().await),
        }
    }

    /// Delivers a frame, or answers why not.
    fn dispatch(&self, sender: &FrameSender, frame: Frame) -> Result<(), SessionError> {
        let rejection = match frame.kind() {
            Some(Kind::Hello) => return Err(SessionError::DuplicateHello),
            // Two ends that answer each other's errors would never stop.
            Some(Kind::Error) => return Ok(()),
            _ if !self.handler.admit(&self.peer, sender, frame.header.correlation) => return Ok(()),
            kind => check_supported(&frame.header).or_else(|| kind.and_then(|kind| self.check_permitted(kind))),
        };
        let Some(failure) = rejection else {
            self.handler.on_frame(&self.peer, sender, frame);
            return Ok(());
        };
        self.stats.record(match failure.code {
            FailureCode::NotAllowed => TransportEvent::NotAllowed,
            _ => TransportEvent::Unsupported,
        });
        tracing::debug!(peer = ?self.peer, %failure, "a frame was refused");
        match sender.try_send(failure_frame(frame.header.correlation, &failure)) {
            // Whoever asks what it may not and never reads the answers loses nothing by losing one.
            Ok(()) | Err(SendError::Full { .. } | SendError::Closed) => Ok(()),
        }
    }

    fn check_permitted(&self, kind: Kind) -> Option<Failure> {
        if kind.is_allowed_from(self.peer.sender()) {
            return None;
        }
        let role = &self.peer.identity().role;
        let text = format!("{role} may not send frames of kind {kind:?}: its certificate is of a {}", role.kind());
        Some(Failure::new(FailureCode::NotAllowed, text))
    }
}
