//! The node's implementation of the HTTP API's [`Monitor`].
//!
//! Any client that can reach the port may request status and metrics at any rate. Producing them takes about a
//! millisecond and locks that other threads need, including the gossip lock, so both are cached briefly. A change of
//! the view or of the verification state invalidates the cache immediately. Otherwise, a client could see a node as
//! waiting after `quorate cluster create` reported that it had joined.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_dynamodb::{Call, DecodedRequest, Session};
use quorate_dynamodb_http::DynamoDbShared;
use quorate_frontend::NodeItemStore;
use quorate_http::{MemberQuery, Monitor};
use quorate_pki::{Identity, Role};
use quorate_protocol::access::QuotaStatus;
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::{ClusterMetadata, Member, Tables};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    Failure, Frame, Gathered, HotKeys, NodeDetails, NodeStatus, ProcessId, RequestTrace, TableChange, TraceQuery,
    decode_control,
};
use quorate_s3::S3Shared;
use quorate_transport::{Link, TransportStats};
use tokio::sync::mpsc;

use crate::cluster::command::ControlCommand;
use crate::metrics::{NodeStats, render};
use crate::peers::membership::Gossip;
use crate::status::handles::NodeHandles;
use crate::status::{URL_SETTING, queries};

/// The interval between the queries for the URL of a member that does not answer.
const URL_RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(10);

/// The URL of a member's HTTP API, with the process that has reported it.
#[derive(Debug, Default)]
struct MemberUrl {
    process: Option<ProcessId>,
    url: Option<String>,
    /// The earliest time of the next query.
    ask_at: quorate_protocol::types::Instant,
}

/// The sources and caches of a node's status and metrics.
#[derive(Debug)]
pub(crate) struct NodeMonitor {
    handles: Arc<NodeHandles>,
    s3: Arc<S3Shared>,
    dynamodb: Arc<DynamoDbShared>,
    stats: Arc<TransportStats>,
    commands: mpsc::Sender<ControlCommand>,
    status: TtlCache<NodeStatus>,
    metrics_page: TtlCache<Bytes>,
    urls: Mutex<BTreeMap<NodeId, MemberUrl>>,
}

/// The time for which status and metrics are cached. It equals the shards'
/// [`PUBLISH_INTERVAL`](crate::state::shard_report::PUBLISH_INTERVAL).
const CACHE_TTL: Duration = Duration::from_millis(250);

/// A snapshot of node state that is compared to detect stale cached status and metrics. It covers the cluster's
/// members, layout and settings, and whether the node may have lost writes. Any change invalidates the cache
/// immediately.
type CacheValidator = (Option<Arc<View>>, Verification);

/// A cache for one status report or metrics page, which expires after [`CACHE_TTL`] or as soon as the node state that
/// it depends on changes.
#[derive(Debug)]
struct TtlCache<T>(Mutex<Option<(Instant, CacheValidator, T)>>);

impl<T> Default for TtlCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> TtlCache<T> {
    fn get_or_refresh(&self, now: Instant, validator: CacheValidator, make: impl FnOnce() -> T) -> T {
        // Concurrent requests wait for one refresh instead of repeating it.
        let mut entry = self.0.lock();
        if let Some((cached_at, cached_validator, value)) = &*entry
            && now < *cached_at + CACHE_TTL
            && cached_validator.1 == validator.1
            && cached_validator.0.as_ref().map(Arc::as_ptr) == validator.0.as_ref().map(Arc::as_ptr)
        {
            return value.clone();
        }
        let value = make();
        *entry = Some((now, validator, value.clone()));
        value
    }
}

impl NodeMonitor {
    pub(crate) fn new(
        handles: Arc<NodeHandles>,
        s3: Arc<S3Shared>,
        dynamodb: Arc<DynamoDbShared>,
        stats: Arc<TransportStats>,
        commands: mpsc::Sender<ControlCommand>,
    ) -> Self {
        Self {
            handles,
            s3,
            dynamodb,
            stats,
            commands,
            status: TtlCache::default(),
            metrics_page: TtlCache::default(),
            urls: Mutex::default(),
        }
    }

    fn cache_validator(&self) -> CacheValidator {
        (self.handles.cluster.view(), self.handles.cluster.verification())
    }

    /// Returns the metrics in Prometheus text format. The page is at most [`CACHE_TTL`] old.
    fn metrics_page(&self, now: Instant) -> Bytes {
        self.metrics_page.get_or_refresh(now, self.cache_validator(), || render(&self.node_stats()).into())
    }

    /// Collects the statistics that the node's threads have published in memory, without waiting for any thread.
    fn node_stats(&self) -> NodeStats {
        let view = self.handles.cluster.view();
        let gossip = self.handles.peers.gossip();
        let credentials = self.handles.certificates.credentials.current();
        let findings = self.handles.findings.get().unwrap_or_default();
        let names = view.iter().flat_map(|view| view.nodes().iter().map(|node| view.roster.name_of(*node)));
        NodeStats {
            status: self.status(),
            commit: self.handles.local.build.commit,
            now: self.handles.local.clock.instant(),
            shards: self.handles.inboxes.cached_reports().map(|(_, report)| report).collect(),
            node_names: names.collect(),
            gossip: gossip.map_or_default(Gossip::counters),
            member_counts: gossip.map_or_default(Gossip::member_counts),
            rejected: self.handles.rejected(),
            request_bytes: self.handles.limits.admission.bytes() as u64,
            storage: self.handles.disks.storage_stats.snapshot(),
            disk_epoch_updates: u64::from(self.handles.cluster.snapshot().disk_epoch_updates),
            quic: self.stats.snapshot(),
            http: self.handles.measurements.http.stats(),
            tables: self.handles.requests.table_totals(),
            watches: self.handles.measurements.http.watches_active.load(Ordering::Relaxed),
            watch_changes: self.handles.measurements.http.watch_changes.load(Ordering::Relaxed),
            rejected_polls: self.handles.limits.admission.rejected_polls(),
            objects: self.s3.stats(),
            dynamodb: self.dynamodb.stats(),
            process: self.handles.measurements.process.stats(),
            certificates: vec![
                ("node", credentials.not_after().as_unix()),
                ("ca", credentials.authority_not_after().as_unix()),
            ],
            findings: findings
                .iter()
                .map(|finding| (finding.first.kind, finding.first.severity, finding.count))
                .collect(),
            access_denials: self.handles.access.denials(),
            quotas: self.quotas(),
            job_ages: self.handles.measurements.job_ages.lock().clone(),
            audit: self.handles.auditor.log.stats(),
            dropped_log_lines: crate::log_queue::dropped_lines(),
            panics: crate::panic_hook::panics(),
        }
    }

    /// Returns the URL of a member. It is asked once per process, because the URL changes only with a restart.
    async fn member_url(&self, node: NodeId) -> Option<String> {
        let urls = || self.urls.lock();
        let process = match node == self.handles.local.id {
            true => Some(self.handles.peers.hello().process_id()),
            false => self.handles.peers.links().get(&node).and_then(Link::peer).map(|peer| peer.hello().process_id()),
        };
        // Only a connection shows that a member has renewed a revoked certificate, and clients send tokens to the URL.
        let credentials = self.handles.certificates.credentials.current();
        let identity = Identity { cluster: credentials.cluster(), role: Role::Node(node) };
        if process.is_none() && credentials.revoked().affects(&identity) {
            return None;
        }
        let now = self.handles.local.clock.instant();
        let known = {
            let mut urls = urls();
            let known = urls.entry(node).or_default();
            if process.is_none() || known.process == process || now < known.ask_at {
                return known.url.clone();
            }
            known.ask_at = now.after(URL_RETRY_DELAY);
            known.url.clone()
        };
        let Ok(reply) = self.query_member(node, MemberQuery::Details).await else { return known };
        let Ok(NodeDetails { settings, .. }) = decode_control(&reply.body, "details") else { return known };
        let url = settings.into_iter().find(|(name, _)| name == URL_SETTING).map(|(_, url)| url);
        urls().insert(node, MemberUrl { process, url: url.clone(), ask_at: now });
        url
    }
}

impl Monitor for NodeMonitor {
    fn status(&self) -> NodeStatus {
        self.status.get_or_refresh(Instant::now(), self.cache_validator(), || self.handles.status())
    }

    fn address(&self) -> HostPort {
        self.handles.local.config.advertise.clone()
    }

    fn member_urls<'a>(&'a self, members: &'a [Member]) -> BoxFuture<'a, Vec<Option<String>>> {
        Box::pin(join_all(members.iter().map(|member| self.member_url(member.id))))
    }

    fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.handles.cluster.metadata()
    }

    fn quotas(&self) -> Vec<QuotaStatus> {
        self.handles.quotas.status()
    }

    fn query_member(&self, node: NodeId, query: MemberQuery) -> BoxFuture<'_, Result<Frame, String>> {
        Box::pin(crate::status::member_queries::send(&self.handles, node, query))
    }

    fn traces(&self, query: TraceQuery) -> BoxFuture<'_, Result<Gathered<Vec<RequestTrace>>, Failure>> {
        Box::pin(queries::traces(&self.handles, query))
    }

    fn hot_keys(&self) -> BoxFuture<'_, Result<Gathered<HotKeys>, Failure>> {
        Box::pin(queries::hot_keys(&self.handles))
    }

    fn change_table<'a>(
        &'a self,
        principal: &'a Role,
        source: String,
        change: TableChange,
    ) -> BoxFuture<'a, Result<Tables, Failure>> {
        Box::pin(super::tables::change(&self.handles.auditor, &self.commands, principal, source, change))
    }

    fn start_dynamodb<'a>(&self, session: &'a Session<'_, NodeItemStore>, request: DecodedRequest) -> Call<'a> {
        quorate_dynamodb_http::start_operation(session, request)
    }

    fn liveness(&self) -> Result<(), String> {
        let state = self.handles.health.state();
        match state.essential_fault() {
            Some(fault) if state.needs_restart => Err(fault.to_string()),
            _ => Ok(()),
        }
    }

    fn readiness(&self) -> Result<(), String> {
        crate::status::readiness::check(&self.handles, &self.status().peers)
    }

    fn metrics(&self) -> Bytes {
        self.metrics_page(Instant::now())
    }
}

#[cfg(test)]
mod tests;
