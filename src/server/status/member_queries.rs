//! Read-only requests to any member, for the HTTP API and the findings. This node answers its own directly.

use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::{ClientIdentity, RequestSubmitter as _, ShardRequest};
use quorate_http::MemberQuery;
use quorate_pki::Role;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Body as _, Failure, Frame, Header, Kind, encode_control};

use super::queries::local_hot_keys;
use crate::peers::queries::{TIMEOUT_MS, into_result};
use crate::status::handles::NodeHandles;

/// Returns the reply of `node`, which may be this node, or a description of the failure.
pub(crate) async fn send(handles: &NodeHandles, node: NodeId, query: MemberQuery) -> Result<Frame, String> {
    if node != handles.local.id {
        return handles.peers.query(node, query).await;
    }
    let layout = handles.cluster.layout_id();
    let frame = |kind, body| Frame::new(Header::new(kind, 0, TIMEOUT_MS, layout), body);
    let reply = match query {
        MemberQuery::Status => frame(Kind::StatusReply, handles.status().encode()),
        MemberQuery::Activity => {
            frame(Kind::ActivityReply, encode_control(&handles.measurements.activity.report(&handles.disks)))
        }
        MemberQuery::Moves => frame(Kind::MovesReply, encode_control(&handles.moves())),
        MemberQuery::Details => frame(Kind::DetailsReply, encode_control(&handles.details())),
        MemberQuery::Findings => {
            frame(Kind::FindingsReply, handles.findings.reply(&handles.health).map_err(|failure| failure.message)?)
        }
        MemberQuery::Quotas => frame(Kind::QuotaUsageReply, encode_control(&handles.quotas.status())),
        MemberQuery::Tables => {
            let tables = handles.cluster.require_view().map_err(|error| error.message)?.tables().to_record();
            frame(Kind::TablesReply, tables)
        }
        MemberQuery::Traces(query) => frame(Kind::TracesReply, encode_control(&handles.requests.traces(query))),
        MemberQuery::HotKeys => frame(Kind::HotKeysReply, encode_control(&local_hot_keys(handles))),
        MemberQuery::Inspect(request) => {
            inspect(handles, node, request.to_body()).await.map_err(|error| error.message)?
        }
    };
    into_result(reply)
}

/// Passes the `Inspect` request of the member `from` to a local shard.
pub(crate) async fn inspect(handles: &NodeHandles, from: NodeId, body: Bytes) -> Result<Frame, Failure> {
    let client = ClientIdentity::Principal(Role::Node(from));
    let request = ShardRequest::encoded(&client, Kind::Inspect, &body, 0, Duration::from_millis(TIMEOUT_MS.into()));
    Ok(handles.backend.submit(&request)?.receive().await?.into_frame())
}
