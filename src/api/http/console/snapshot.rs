//! The reports of all members, from which the cluster and node pages are rendered.
//!
//! Those pages need no credentials, so all requests share one snapshot. A listener polls the members at most once per
//! [`LIFETIME`], and not at all while no page is open.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{NodeActivity, NodeDetails, NodeMoves, NodeStatus, decode_control};
use quorate_report::findings::{Finding, Observation, Placement, findings};
use quorate_report::member_report::MemberReport;
use quorate_report::member_status::MemberStatus;
use serde::de::DeserializeOwned;

use super::cluster;
use super::page::Page;
use crate::error::{ApiError, ErrorCode};
use crate::state::AppState;
use crate::{MemberQuery, Monitor};

/// The time for which a snapshot is reused. It is shorter than the refresh interval of a page.
const LIFETIME: Duration = Duration::from_secs(2);

/// The latest snapshot and the time at which it was complete.
pub(super) type SnapshotCache = Arc<tokio::sync::Mutex<Option<(Instant, Arc<Snapshot>)>>>;

/// The state of the cluster at one moment. It has only this node if that does not belong to a cluster.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) cluster: Option<(Arc<View>, Arc<ClusterMetadata>)>,
    /// The members, ordered by name.
    pub(super) members: Vec<MemberStatus>,
    pub(super) reports: BTreeMap<NodeId, MemberReport>,
    pub(super) details: BTreeMap<NodeId, NodeDetails>,
    pub(super) activity: BTreeMap<NodeId, NodeActivity>,
    findings: OnceLock<Vec<Finding>>,
    cluster_page: OnceLock<Page>,
}

impl Snapshot {
    pub(super) fn findings(&self) -> &[Finding] {
        self.findings.get_or_init(|| {
            let cluster = self.cluster.as_ref().map(|(view, _)| (&view.roster, Placement::of_view(view)));
            let observer = self.cluster.as_ref().map(|(view, _)| view.me);
            findings(&Observation { cluster, observer, ..Observation::new(&self.members, &self.reports) })
        })
    }

    /// Returns the cluster page. Its cost grows with the number of partitions, so it is rendered only once.
    pub(super) fn cluster_page(&self) -> Page {
        self.cluster_page.get_or_init(|| cluster::page(self)).clone()
    }
}

/// Returns a recent snapshot.
pub(super) async fn get(state: &AppState) -> Result<Arc<Snapshot>, ApiError> {
    let Some((view, metadata)) = state.backend.view().zip(state.monitor.metadata()) else {
        let members = vec![MemberStatus::of_reporter(state.monitor.status(), state.monitor.address())];
        return Ok(Arc::new(Snapshot { members, ..Snapshot::default() }));
    };
    let mut cache = state.console.snapshot.clone().lock_owned().await;
    if let Some((_, snapshot)) = cache.as_ref().filter(|(at, _)| at.elapsed() < LIFETIME) {
        return Ok(snapshot.clone());
    }
    // A task finishes the poll even if the client disconnects. Otherwise each aborted request would start a new one.
    let monitor = state.monitor.clone();
    let task = tokio::spawn(async move {
        let snapshot = Arc::new(poll(&*monitor, view, metadata).await);
        *cache = Some((Instant::now(), snapshot.clone()));
        snapshot
    });
    task.await.map_err(|error| ApiError::new(ErrorCode::Internal, format!("failed to query the members: {error}")))
}

async fn poll(monitor: &dyn Monitor, view: Arc<View>, metadata: Arc<ClusterMetadata>) -> Snapshot {
    let mut members = view.roster.members().to_vec();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let replies = join_all(members.iter().map(|member| poll_member(monitor, member.id))).await;
    let mut snapshot = Snapshot::default();
    for (Member { id, name, zone, address, .. }, reply) in members.into_iter().zip(replies) {
        let report = snapshot.reports.entry(id).or_default();
        let status = reply.map(|(status, moves, details)| {
            // A link comes up only between members of the same cluster.
            let parameters = Some(view.layout.parameters());
            *report =
                MemberReport { status: Some(status.clone()), moves: Some(moves), parameters, rejoin_source: None };
            snapshot.details.insert(id, details);
            status
        });
        snapshot.members.push(MemberStatus { name: Some(name), node: Some(id), address, zone, status });
    }
    snapshot.activity = poll_activity(monitor, &snapshot.members).await;
    Snapshot { cluster: Some((view, metadata)), ..snapshot }
}

/// Queries the members that have responded, and leaves out those that fail.
async fn poll_activity(monitor: &dyn Monitor, members: &[MemberStatus]) -> BTreeMap<NodeId, NodeActivity> {
    let queries = members.iter().map(|member| async move {
        member.status.as_ref().ok()?;
        Some((member.node?, query(monitor, member.node?, MemberQuery::Activity).await.ok()?))
    });
    join_all(queries).await.into_iter().flatten().collect()
}

async fn poll_member(monitor: &dyn Monitor, node: NodeId) -> Result<(NodeStatus, NodeMoves, NodeDetails), String> {
    let status = async {
        let reply = monitor.query_member(node, MemberQuery::Status).await?;
        NodeStatus::decode(&reply.body).map_err(|error| error.to_string())
    };
    tokio::try_join!(status, query(monitor, node, MemberQuery::Moves), query(monitor, node, MemberQuery::Details))
}

async fn query<T: DeserializeOwned>(monitor: &dyn Monitor, node: NodeId, query: MemberQuery) -> Result<T, String> {
    decode_control(&monitor.query_member(node, query).await?.body, "report").map_err(|error| error.to_string())
}
