//! Fixed status and metrics for the in-memory node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_dynamodb::{Call, DecodedRequest, Session};
use quorate_frontend::NodeItemStore;
use quorate_frontend::fake_node::node;
use quorate_pki::Role;
use quorate_protocol::ring::{ClusterMetadata, Member, Tables};
use quorate_protocol::types::{BootGeneration, HostPort, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Gathered, HotKeys, NodeStatus, PeerStatus, RequestTrace, TableChange, TraceQuery,
};

use crate::{MemberQuery, Monitor};

/// A [`Monitor`] whose member queries all fail.
#[derive(Debug, Default)]
pub(super) struct FakeMonitor {
    pub(super) view: Option<Arc<View>>,
    pub(super) member_queries: AtomicU64,
    pub(super) not_ready: OnceLock<String>,
}

impl Monitor for FakeMonitor {
    fn status(&self) -> NodeStatus {
        let peer = |number: u16, error: Option<&str>| PeerStatus {
            liveness: "alive".to_owned(),
            node: node(u128::from(number)),
            name: format!("n{number}"),
            address: ([127, 0, 0, 1], 7400 + number).into(),
            connected: error.is_none(),
            error: error.map(str::to_owned),
        };
        NodeStatus {
            node: node(1),
            cluster: self.view.as_ref().map(|view| view.cluster),
            layout: self.view.as_ref().map(|view| view.layout.id()),
            role: if self.view.is_some() { "member" } else { "waiting" }.to_owned(),
            partitions: 8,
            partitions_total: 8,
            hints: 4,
            hint_bytes: 5_000,
            generation: BootGeneration::new(3),
            peers: vec![peer(2, None), peer(3, Some("connection refused"))],
            ..NodeStatus::sample()
        }
    }

    fn address(&self) -> HostPort {
        ([127, 0, 0, 1], 7401).into()
    }

    fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.view.as_ref().map(|view| Arc::new(ClusterMetadata::initial(&view.roster, view.layout.clone()).unwrap()))
    }

    fn quotas(&self) -> Vec<quorate_protocol::access::QuotaStatus> {
        Vec::new()
    }

    fn query_member(&self, _: NodeId, _: MemberQuery) -> BoxFuture<'_, Result<Frame, String>> {
        self.member_queries.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Err("timed out".to_owned()) })
    }

    fn member_urls<'a>(&'a self, members: &'a [Member]) -> BoxFuture<'a, Vec<Option<String>>> {
        Box::pin(async { vec![None; members.len()] })
    }

    fn traces(&self, _: TraceQuery) -> BoxFuture<'_, Result<Gathered<Vec<RequestTrace>>, Failure>> {
        Box::pin(async { Ok(Gathered::default()) })
    }

    fn hot_keys(&self) -> BoxFuture<'_, Result<Gathered<HotKeys>, Failure>> {
        Box::pin(async { Ok(Gathered::default()) })
    }

    fn change_table<'a>(&'a self, _: &'a Role, _: String, _: TableChange) -> BoxFuture<'a, Result<Tables, Failure>> {
        Box::pin(async { Err(Failure::new(FailureCode::Unsupported, "this node has no control thread")) })
    }

    fn start_dynamodb<'a>(&self, session: &'a Session<'_, NodeItemStore>, request: DecodedRequest) -> Call<'a> {
        session.start(request)
    }

    fn liveness(&self) -> Result<(), String> {
        Ok(())
    }

    fn readiness(&self) -> Result<(), String> {
        self.not_ready.get().cloned().map_or(Ok(()), Err)
    }

    fn metrics(&self) -> Bytes {
        Bytes::from_static(
            b"# TYPE quorate_puts_total counter\nquorate_puts_total 1\n\
              bytes{bucket=\"photos\"} 1\nbytes{bucket=\"payroll\"} 1\nbytes{bucket=\"(other)\"} 1\n",
        )
    }
}
