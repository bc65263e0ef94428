//! Read-only requests to other members over the control links.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_http::MemberQuery;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::Body as _;
use quorate_protocol::wire::{Failure, Frame, Header, Kind, decode_control, encode_control};
use quorate_transport::StreamClass;
use tokio::sync::oneshot;

use super::Peers;

/// The time after which a member counts as not responding. It bounds the time to render a page.
pub(crate) const TIMEOUT_MS: u32 = 1_000;

/// The first correlation ID. The other requests on a control link use small constants.
const FIRST_CORRELATION: u64 = 1 << 32;

/// The number of unanswered queries to one member at which inspections are refused, so that they cannot crowd out
/// gossip. Status polls are exempt: each listener runs one at a time, and a refusal would look like an outage.
const PENDING_MAX: usize = 32;

/// The member and the correlation ID of a query.
type QueryId = (NodeId, u64);

/// The queries that wait for a reply from another member.
#[derive(Debug, Default)]
pub(crate) struct MemberQueries {
    sent: AtomicU64,
    pending: Mutex<BTreeMap<QueryId, oneshot::Sender<Frame>>>,
}

impl MemberQueries {
    /// Passes a frame from `node` to the query that it answers, if any.
    pub(crate) fn handle_reply(&self, node: NodeId, frame: Frame) {
        if let Some(reply_tx) = self.pending.lock().remove(&(node, frame.header.correlation)) {
            drop(reply_tx.send(frame));
        }
    }

    fn register(&self, node: NodeId, kind: Kind) -> Result<(u64, oneshot::Receiver<Frame>), String> {
        let mut pending = self.pending.lock();
        pending.retain(|_, reply_tx| !reply_tx.is_closed());
        if kind == Kind::Inspect && pending.range((node, 0)..=(node, u64::MAX)).count() >= PENDING_MAX {
            return Err(format!("{PENDING_MAX} earlier queries are unanswered; retry later"));
        }
        let correlation = FIRST_CORRELATION + self.sent.fetch_add(1, Ordering::Relaxed);
        let (reply_tx, reply_rx) = oneshot::channel();
        pending.insert((node, correlation), reply_tx);
        Ok((correlation, reply_rx))
    }
}

impl Peers {
    /// Returns the reply of another member, or a description of the failure.
    pub(crate) async fn query(&self, node: NodeId, query: MemberQuery) -> Result<Frame, String> {
        let (kind, body) = match query {
            MemberQuery::Status => (Kind::Status, Bytes::new()),
            MemberQuery::Activity => (Kind::Activity, Bytes::new()),
            MemberQuery::Moves => (Kind::Moves, Bytes::new()),
            MemberQuery::Details => (Kind::Details, Bytes::new()),
            MemberQuery::Findings => (Kind::Findings, Bytes::new()),
            MemberQuery::Quotas => (Kind::QuotaUsage, Bytes::new()),
            MemberQuery::Tables => (Kind::Tables, Bytes::new()),
            MemberQuery::Traces(query) => (Kind::Traces, encode_control(&query)),
            MemberQuery::HotKeys => (Kind::HotKeys, Bytes::new()),
            MemberQuery::Inspect(request) => (Kind::Inspect, request.to_body()),
        };
        let link = self.links().get(&node).cloned().ok_or("there is no connection")?;
        let (correlation, reply_rx) = self.queries.register(node, kind)?;
        let header = Header::new(kind, correlation, TIMEOUT_MS, self.cluster.layout_id());
        let sent = link.send(StreamClass::Normal, Frame::new(header, body).to_bytes());
        sent.map_err(|error| link.status().last_error.unwrap_or_else(|| error.to_string()))?;
        let reply = tokio::time::timeout(Duration::from_millis(TIMEOUT_MS.into()), reply_rx).await;
        into_result(reply.ok().and_then(Result::ok).ok_or_else(|| format!("no reply within {TIMEOUT_MS} ms"))?)
    }
}

/// Turns a reply of kind `Error` into its message.
pub(crate) fn into_result(reply: Frame) -> Result<Frame, String> {
    if reply.kind() == Some(Kind::Error) {
        return Err(decode_control::<Failure>(&reply.body, "error")
            .map_or_else(|error| error.to_string(), |failure| failure.message));
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inspections_are_limited_per_member_until_one_is_abandoned() {
        let queries = MemberQueries::default();
        let node = NodeId::new(1);
        let mut pending: Vec<_> = (0..PENDING_MAX).map(|_| queries.register(node, Kind::Inspect).unwrap()).collect();
        assert!(
            queries.register(node, Kind::Inspect).is_err() && queries.register(NodeId::new(2), Kind::Inspect).is_ok()
        );
        assert!(queries.register(node, Kind::Status).is_ok());
        pending.pop();
        assert!(queries.register(node, Kind::Inspect).is_ok());
    }
}
