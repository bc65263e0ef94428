//! Read-only requests to any member, for the HTTP API, findings and quotas. They use the control links.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_frontend::{Backend as _, ClientIdentity, ShardRequest};
use quorate_http::MemberQuery;
use quorate_pki::Role;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Body as _, Failure, Frame, Header, Kind, decode_control, encode_control};
use quorate_transport::StreamClass;
use tokio::sync::oneshot;

use crate::metrics::activity;
use crate::requests::{self, queries::local_hot_keys};
use crate::state::NodeShared;

/// The time after which a member counts as not responding. It bounds the time to render a page.
const TIMEOUT_MS: u32 = 1_000;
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

/// Returns the reply of `node`, which may be this node, or a description of the failure.
pub(crate) async fn send(shared: &NodeShared, node: NodeId, query: MemberQuery) -> Result<Frame, String> {
    let layout = shared.layout_id();
    let frame = |kind, correlation, body| Frame::new(Header::new(kind, correlation, TIMEOUT_MS, layout), body);
    let reply = if node == shared.node {
        match query {
            MemberQuery::Status => frame(Kind::StatusReply, 0, shared.status().encode()),
            MemberQuery::Activity => frame(Kind::ActivityReply, 0, encode_control(&activity::report(shared))),
            MemberQuery::Moves => frame(Kind::MovesReply, 0, encode_control(&shared.moves())),
            MemberQuery::Details => frame(Kind::DetailsReply, 0, encode_control(&shared.details())),
            MemberQuery::Findings => {
                frame(Kind::FindingsReply, 0, crate::findings::reply(shared).map_err(|failure| failure.message)?)
            }
            MemberQuery::Quotas => frame(Kind::QuotaUsageReply, 0, encode_control(&shared.quotas.status())),
            MemberQuery::Tables => {
                let tables = shared.require_view().map_err(|error| error.message)?.tables().to_record();
                frame(Kind::TablesReply, 0, tables)
            }
            MemberQuery::Traces(query) => frame(Kind::TracesReply, 0, encode_control(&requests::traces(shared, query))),
            MemberQuery::HotKeys => frame(Kind::HotKeysReply, 0, encode_control(&local_hot_keys(shared))),
            MemberQuery::Inspect(request) => {
                inspect(shared, node, request.to_body()).await.map_err(|error| error.message)?
            }
        }
    } else {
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
        let link = shared.links().get(&node).cloned().ok_or("there is no connection")?;
        let (correlation, reply_rx) = shared.member_queries.register(node, kind)?;
        let sent = link.send(StreamClass::Normal, frame(kind, correlation, body).to_bytes());
        sent.map_err(|error| link.status().last_error.unwrap_or_else(|| error.to_string()))?;
        let reply = tokio::time::timeout(Duration::from_millis(TIMEOUT_MS.into()), reply_rx).await;
        reply.ok().and_then(Result::ok).ok_or_else(|| format!("no reply within {TIMEOUT_MS} ms"))?
    };
    if reply.kind() == Some(Kind::Error) {
        return Err(decode_control::<Failure>(&reply.body, "error")
            .map_or_else(|error| error.to_string(), |failure| failure.message));
    }
    Ok(reply)
}

/// Passes the `Inspect` request of the member `from` to a local shard.
pub(super) async fn inspect(shared: &NodeShared, from: NodeId, body: Bytes) -> Result<Frame, Failure> {
    let client = ClientIdentity::Principal(Role::Node(from));
    let request = ShardRequest::encoded(&client, Kind::Inspect, &body, 0, Duration::from_millis(TIMEOUT_MS.into()));
    Ok(shared.submit(&request)?.receive().await?.into_frame())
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
