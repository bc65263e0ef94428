//! Calls over one session: what the administration tool and a client's first contact use.
//!
//! Any number of tasks call at once; their frames share the lanes and come back in any order. When the session ends,
//! everything in flight fails with its reason. A session that is to come back by itself is a [`Link`](crate::Link).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::wire::{Frame, Header, Kind};

use crate::client_session::{ReplyHandler, SessionSenders};
use crate::frame_stream::StreamClass;
use crate::rpc::{CallError, PendingCalls};
use crate::session::{Peer, Session};
use crate::session_error::SessionError;
use crate::stats::TransportStats;

/// Calls over one session, which ends when this is dropped.
#[derive(Debug)]
pub struct RpcClient {
    senders: SessionSenders,
    peer: Peer,
    calls: Arc<PendingCalls>,
    /// Why the session ended, once it has.
    close_reason: Arc<OnceLock<String>>,
}

impl RpcClient {
    /// A caller over a session, and the future that runs it until the session ends.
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

    /// Who is called.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Asks, and waits for the answer as long as the budget lasts. Large requests take the bulk lane.
    pub async fn call(&self, kind: Kind, body: Bytes, timeout: Duration) -> Result<Frame, CallError> {
        // Given up by a timeout or by a dropped caller, its place becomes free at once.
        let call = self.calls.register()?;
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let class = if body.len() > BULK_FRAME_BYTES { StreamClass::Bulk } else { StreamClass::Normal };
        let header = Header::new(kind, call.correlation(), timeout_ms, LayoutId::default());
        let sent = self.senders.send(class, Frame::new(header, body).to_bytes());
        sent.map_err(|error| CallError::from_send_error(error, || self.close_reason()))?;
        tokio::time::timeout(timeout, call).await.unwrap_or(Err(CallError::TimedOut(timeout)))
    }

    fn close_reason(&self) -> String {
        self.close_reason.get().cloned().unwrap_or_else(|| "the session is ending".to_owned())
    }

    /// Calls that wait for their answers.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> usize {
        self.calls.len()
    }
}

/// Hands each answer to its call. Dropped with the future that runs the session, it fails the calls that are left: by
/// then the lanes are closed, so that no call begins of which nobody would hear.
struct ReplyRouter {
    calls: Arc<PendingCalls>,
    close_reason: Arc<OnceLock<String>>,
}

impl Drop for ReplyRouter {
    fn drop(&mut self) {
        self.calls.fail_all(self.close_reason.get_or_init(|| "the session was dropped by this end".to_owned()));
    }
}

impl ReplyHandler for ReplyRouter {
    fn on_frame(&self, frame: Frame) {
        self.calls.complete(frame);
    }

    fn on_datagram(&self, datagram: Bytes) {
        drop(datagram);
    }
}
