//! The node's implementation of [`quorate_frontend::Backend`], and the item store of its own background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::MutexGuard;
use quorate_frontend::access::SessionCache;
use quorate_frontend::request_record::RequestRecord;
use quorate_frontend::{
    AuditSink, Authenticator, Authorizer, ClusterView, HttpCounters, JobHost, ListenerResources, NodeClock,
    NodeItemStore, NodeMemory, PendingReply, QuotaMeters, RequestSink, RequestSubmitter, RetryPolicy, ShardClient,
    ShardRequest, StorageMeter,
};
use quorate_model::jobs::JobOwners;
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, AccessPolicy, QuotaSubject, Resource, SigningCredential};
use quorate_protocol::membership::MemberState;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, Instant, NodeId, TableOwner, WallTime};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Body as _, Failure, Frame, Header};
use tokio::sync::oneshot;

use crate::access::AccessControl;
use crate::audit::{AuditEvent, Auditor};
use crate::limits::NodeLimits;
use crate::limits::admission::AdmissionPermit;
use crate::metrics::measurements::Measurements;
use crate::peers::Peers;
use crate::quota::{QuotaAdmission, QuotaControl};
use crate::requests::RequestLog;
use crate::state::cluster::ClusterState;
use crate::state::inbox::{Origin, ReplyTo, ShardInput};
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;

/// The longest wait for connections to the other members after startup. Earlier writes would become hints.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The node as its front ends and its background tasks see it.
#[derive(Debug)]
pub(crate) struct NodeBackend {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) sessions: SessionCache,
    pub(crate) quotas: Arc<QuotaControl>,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) requests: Arc<RequestLog>,
    pub(crate) measurements: Arc<Measurements>,
}

impl RequestSubmitter for NodeBackend {
    fn submit(&self, request: &ShardRequest<'_>) -> Result<PendingReply, Failure> {
        let admission = self.limits.admission.for_http_client(request.client);
        self.enqueue(request, admission.admit_kind(Some(request.kind), request.body.body_bytes())?)
    }

    fn submit_queued<'a>(&'a self, request: &'a ShardRequest<'_>) -> BoxFuture<'a, Result<PendingReply, Failure>> {
        Box::pin(async {
            let admission = self.limits.admission.for_http_client(request.client);
            self.enqueue(request, admission.admit_queued(request.body.body_bytes()).await?)
        })
    }

    fn shard_count(&self) -> usize {
        self.inboxes.len()
    }

    fn round_trip_max(&self) -> Duration {
        let reports = self.inboxes.cached_reports();
        let farthest = reports.filter_map(|(_, report)| report.links.iter().map(|link| link.stats.min_rtt).max());
        farthest.max().unwrap_or_default()
    }
}

impl ClusterView for NodeBackend {
    fn node(&self) -> NodeId {
        self.local.id
    }

    fn view(&self) -> Option<Arc<View>> {
        self.cluster.view()
    }

    fn value_bytes_max(&self) -> usize {
        self.cluster.value_bytes_max()
    }
}

impl NodeClock for NodeBackend {
    fn now(&self) -> WallTime {
        self.peers.corrected_time()
    }

    fn is_clock_confirmed(&self) -> bool {
        self.peers.clocks.confirm(self.local.clock.now())
    }

    fn agreed_time(&self) -> Option<WallTime> {
        let now = self.local.clock.now();
        if self.cluster.view()?.others().next().is_none() {
            Some(now.wall_time)
        } else {
            self.peers.clocks.agreed_time(now)
        }
    }

    fn start_time(&self) -> WallTime {
        self.peers.clocks.start_time(self.local.clock.now())
    }

    fn earliest_time(&self) -> WallTime {
        self.peers.clocks.earliest_time(self.local.clock.now())
    }

    fn instant(&self) -> Instant {
        self.local.clock.instant()
    }
}

impl Authenticator for NodeBackend {
    fn authenticate(&self, token: &str) -> Result<Role, Failure> {
        self.access.authenticate_token(token, self.local.clock.now().wall_time).map_err(|denial| self.explain(denial))
    }

    fn access_key(&self, id: &str) -> Result<SigningCredential, Failure> {
        self.access.access_key(id, self.local.clock.now().wall_time, self.local.mode)
    }

    fn session_parent(&self, id: &str) -> Result<SigningCredential, Failure> {
        self.access.session_parent(id, self.local.clock.now().wall_time, self.local.mode)
    }

    fn check_policy(&self, lookup: &mut dyn FnMut(&AccessPolicy) -> Result<(), String>) -> Result<(), Failure> {
        self.access.check(|| lookup(&self.access.policy()))
    }

    fn sessions(&self) -> &SessionCache {
        &self.sessions
    }

    fn is_development(&self) -> bool {
        self.local.mode.is_development()
    }
}

impl Authorizer for NodeBackend {
    fn require_policy(&self) -> Result<(), Failure> {
        self.access.require_policy()
    }

    fn authorize(&self, principal: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure> {
        self.access.authorize(principal, resource, level).map_err(|denial| self.explain(denial))
    }

    fn may_read(&self, principal: &Role, resource: Resource<'_>) -> bool {
        self.access.allows(principal, resource, AccessLevel::Read)
    }

    fn deny(&self, reason: String) -> Failure {
        self.access.deny(reason)
    }
}

impl QuotaMeters for NodeBackend {
    fn admit_request(&self, principal: &Role) -> Result<(), Failure> {
        self.quotas.admit_request(principal)
    }

    fn bucket_meter(&self, bucket: &str) -> Option<Arc<StorageMeter>> {
        self.quotas.bucket_meter(bucket)
    }

    fn dynamodb_meter(&self, table: &str) -> Option<Arc<StorageMeter>> {
        self.quotas.dynamodb_meter(table)
    }

    fn storage_meter(&self, subject: &QuotaSubject) -> Option<Arc<StorageMeter>> {
        self.quotas.storage_meter(subject)
    }

    fn bucket_quotas(&self) -> Vec<QuotaSubject> {
        self.quotas.buckets()
    }
}

impl JobHost for NodeBackend {
    fn job_rank(&self, owners: JobOwners) -> Option<usize> {
        let view = self.cluster.view()?;
        // Gossip also counts a member as alive that only others reach, although it may reach no majority of the owners.
        owners.rank(&view, |node| {
            self.peers.links().get(&node).is_some_and(quorate_transport::Link::is_up)
                && self.peers.gossip().and_then(|gossip| gossip.member_state(node)) == Some(MemberState::Alive)
        })
    }

    fn bucket_usage(&self) -> MutexGuard<'_, BTreeMap<BucketName, BucketUsage>> {
        self.measurements.bucket_usage.lock()
    }

    fn record_job_ages(&self, ages: BTreeMap<&'static str, Duration>) {
        self.measurements.job_ages.lock().extend(ages);
    }
}

impl AuditSink for NodeBackend {
    fn audit_time(&self) -> WallTime {
        self.now()
    }

    fn audit(&self, time: WallTime, event: AuditEvent) {
        self.auditor.audit(time, event);
    }
}

impl RequestSink for NodeBackend {
    fn record_request(&self, record: RequestRecord) {
        self.requests.record(record);
    }

    fn record_write_queue(&self, address: &Address, ahead: usize) {
        let now = self.instant();
        if self.requests.keys.is_sampling(now)
            && let Some(view) = self.cluster.view()
        {
            self.requests.keys.record_queue(address, ahead, &view.layout, now);
        }
    }
}

impl ListenerResources for NodeBackend {
    fn counters(&self) -> &HttpCounters {
        &self.measurements.http
    }

    fn memory(&self) -> &NodeMemory {
        &self.limits.memory
    }
}

impl NodeBackend {
    /// Returns an item store for the tables that only nodes write.
    pub(crate) fn item_store(self: &Arc<Self>) -> NodeItemStore {
        NodeItemStore::for_node(ShardClient::new(self.clone(), RetryPolicy::Persistent, TableOwner::Node))
    }

    /// Like [`Self::item_store`], but first waits until the node is a member and has had time to reach the others.
    pub(crate) async fn item_store_when_connected(self: &Arc<Self>) -> NodeItemStore {
        while self.cluster.view().is_none() || !self.cluster.is_admitted() {
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        let deadline = self.instant().after(CONNECT_TIMEOUT);
        while !self.peers.is_fully_connected() && self.instant() < deadline {
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        self.item_store()
    }

    /// Passes an admitted request to a local shard, as if it had arrived over QUIC.
    fn enqueue(&self, request: &ShardRequest<'_>, permit: AdmissionPermit) -> Result<PendingReply, Failure> {
        let ShardRequest { kind, ref body, target, attempt, .. } = *request;
        let arrived = self.instant();
        let timeout = request.time_budget(arrived)?;
        let layout = &self.cluster.require_view()?.layout;
        let quota = self.quotas.admit_write(body)?;
        let target = body.address().map_or(target, |address| ScanOrder::of(layout).partition(address).as_index());
        let inbox = &self.inboxes[target % self.inboxes.len()];
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let header = Header::new(kind, 0, timeout_ms, layout.id()).as_unrouted();
        let frame = Frame { header: attempt.mark(header).without_tombstones(), body: body.clone() };
        let (sender, receiver) = oneshot::channel();
        let reply_to = ReplyTo::FrontEnd(sender, permit);
        let input = ShardInput::Request { reply_to, frame, arrived, origin: Origin::FrontEnd };
        if let QuotaAdmission::AfterRead(meter) = quota {
            self.quotas.held_deletes.push(meter, inbox.clone(), input);
            return Ok(PendingReply::new(request, receiver, None));
        }
        Ok(PendingReply::new(request, receiver, inbox.push_batched(input)))
    }

    /// Replaces a denial with its cause if the node has no cluster, and therefore no access policy.
    fn explain(&self, denial: Failure) -> Failure {
        self.cluster.require_view().err().unwrap_or(denial)
    }
}
