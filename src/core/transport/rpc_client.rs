//! Remote calls over a single session, used for administration and for a client's initial connection.
//!
//! Any number of tasks can call concurrently, and replies arrive in any order. When the session closes, all calls in
//! flight fail with the close reason. Use a [`Link`](crate::Link) for automatic reconnection.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, Header, Kind};

use crate::client_session::{ReplyHandler, SessionSenders};
use crate::frame_stream::StreamClass;
use crate::rpc::{CallError, PendingCalls};
use crate::session::{Peer, Session};
use crate::session_error::SessionError;
use crate::stats::TransportStats;

/// A request-response client over one QUIC session. Dropping it closes the session.
#[derive(Debug)]
pub struct RpcClient {
    senders: SessionSenders,
    peer: Peer,
    calls: Arc<PendingCalls>,
    /// The reason that the QUIC connection closed. Unset while it is open.
    close_reason: Arc<OnceLock<String>>,
}

impl RpcClient {
    /// Returns an RPC client for an established QUIC connection, and the future that drives the connection until it
    /// closes.
    pub async fn open(
        session: Session,
        stats: Arc<TransportStats>,
    ) -> Result<(Self, impl Future<Output = SessionError> + Send), SessionError> {
        let peer = session.peer().clone();
        let (senders, client_session) = session.into_client().await?;
        let client = Self { senders, peer, calls: Arc::default(), close_reason: Arc::default() };
        let router = ReplyRouter { calls: client.calls.clone(), close_reason: client.close_reason.clone() };
        let driver = async move {
            let error = client_session.run(None, stats, &router).await;
            router.close_reason.get_or_init(|| error.to_string());
            error
        };
        Ok((client, driver))
    }

    /// Returns the authenticated node to which this client sends its requests.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Sends a request and waits up to `timeout` for the reply. Large requests use the bulk stream.
    pub async fn call(&self, kind: Kind, body: Bytes, timeout: Duration) -> Result<Frame, CallError> {
        // Dropping `call`, on timeout or cancellation, frees its slot immediately.
        let call = self.calls.register()?;
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let class = StreamClass::for_size(body.len());
        let header = Header::new(kind, call.correlation(), timeout_ms, LayoutId::default());
        let sent = self.senders.send(class, Frame::new(header, body).to_bytes());
        sent.map_err(|error| CallError::from_send_error(error, || self.close_reason()))?;
        tokio::time::timeout(timeout, call).await.unwrap_or(Err(CallError::TimedOut(timeout)))
    }

    fn close_reason(&self) -> String {
        self.close_reason.get().cloned().unwrap_or_else(|| "the session is closing".to_owned())
    }

    /// Returns the number of calls that are waiting for a reply.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> usize {
        self.calls.len()
    }
}

/// A handler that delivers each reply to the remote call waiting for it, and fails all unanswered calls when it is
/// dropped.
///
/// It is dropped with the future that drives the connection, after the send queues have closed, so no later call can be
/// left waiting.
struct ReplyRouter {
    calls: Arc<PendingCalls>,
    close_reason: Arc<OnceLock<String>>,
}

impl Drop for ReplyRouter {
    fn drop(&mut self) {
        self.calls.fail_all(self.close_reason.get_or_init(|| "the session was dropped locally".to_owned()));
    }
}

impl ReplyHandler for ReplyRouter {
    fn on_frame(&self, frame: Frame) {
        self.calls.complete(frame);
    }
}
