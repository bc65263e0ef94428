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

use crate::client_session::{Lanes, Listener};
use crate::frame_stream::Class;
use crate::rpc::{CallError, Calls};
use crate::session::{Peer, Session};
use crate::session_error::SessionError;
use crate::stats::Tally;

/// Calls over one session, which ends when this is dropped.
#[derive(Debug)]
pub struct Caller {
    lanes: Lanes,
    peer: Peer,
    calls: Arc<Calls>,
    /// Why the session ended, once it has.
    ended: Arc<OnceLock<String>>,
}

impl Caller {
    /// A caller over a session, and the future that runs it until the session ends.
    pub async fn open(
        session: Session,
        tally: Arc<Tally>,
    ) -> Result<(Self, impl Future<Output = SessionError> + Send), SessionError> {
        let peer = session.peer().clone();
        let (lanes, conversation) = session.converse().await?;
        let caller = Self { lanes, peer, calls: Arc::default(), ended: Arc::default() };
        let answers = Answers { calls: caller.calls.clone(), ended: caller.ended.clone() };
        let running = async move {
            let error = conversation.run(None, tally, &answers).await;
            answers.ended.get_or_init(|| error.to_string());
            error
        };
        Ok((caller, running))
    }

    /// Who is called.
    #[must_use]
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Asks, and waits for the answer as long as the budget lasts. Large requests take the bulk lane.
    pub async fn call(&self, kind: Kind, body: Bytes, budget: Duration) -> Result<Frame, CallError> {
        // Given up by a timeout or by a dropped caller, its place becomes free at once.
        let call = self.calls.begin()?;
        let budget_ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
        let class = if body.len() > BULK_FRAME_BYTES { Class::Bulk } else { Class::Normal };
        let header = Header::new(kind, call.correlation(), budget_ms, LayoutId::default());
        let sent = self.lanes.send(class, Frame::new(header, body).to_bytes());
        sent.map_err(|error| CallError::unsent(error, || self.reason()))?;
        tokio::time::timeout(budget, call).await.unwrap_or(Err(CallError::Silent(budget)))
    }

    fn reason(&self) -> String {
        self.ended.get().cloned().unwrap_or_else(|| "the session is ending".to_owned())
    }

    /// Calls that wait for their answers.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> usize {
        self.calls.len()
    }
}

/// Hands each answer to its call. Dropped with the future that runs the session, it fails the calls that are left: by
/// then the lanes are closed, so that no call begins of which nobody would hear.
struct Answers {
    calls: Arc<Calls>,
    ended: Arc<OnceLock<String>>,
}

impl Drop for Answers {
    fn drop(&mut self) {
        self.calls.lose(self.ended.get_or_init(|| "the session was dropped by this end".to_owned()));
    }
}

impl Listener for Answers {
    fn on_frame(&self, frame: Frame) {
        self.calls.answer(frame);
    }

    fn on_datagram(&self, datagram: Bytes) {
        drop(datagram);
    }
}
