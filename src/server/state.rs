//! State shared by the threads of a node: its identity, its view of the cluster and the inboxes of its shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_config::ServerConfig;
use quorate_frontend::{BufferKind, CertificateStatus, ClientCertificates, ClientHandshake, HttpCounters, NodeMemory};
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_pki::{CertTime, ReloadableCredentials, Role};
use quorate_protocol::epoch::Verification;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, Member, ReplicaRole};
use quorate_protocol::settings::{NodeSettings, Setting};
use quorate_protocol::types::limits::VALUE_BYTES_MAX_DEFAULT;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, HostPort, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    ChunkUsage, ClientCertificate, ExpiringCredentials, Failure, FeedUsage, Hello, LISTED_BUCKETS_MAX, NodeDetails,
    NodeFormats, NodeHealth, NodeMoves, NodePerformance, NodeStatsReply, NodeStatus, PartitionCopy, PeerStatus,
    PurgeSummary, ReplicaHealth,
};
use quorate_report::findings::expiring_credentials;
use quorate_shard::{DiskLevel, DiskSpace};
use quorate_storage::{CompactionControl, SharedStats, chunk_dir_path};
use quorate_transport::client_quota::ClientUsage;
use quorate_transport::{Link, MemoryBudget, Peer, SessionBudgets};
use tokio::sync::{oneshot, watch};

use crate::BuildInfo;
use crate::access::AccessControl;
use crate::audit::AuditLog;
use crate::backups::BackupCache;
use crate::clock::Clock;
use crate::cluster::format_gate::FormatGate;
use crate::cluster::member_queries::MemberQueries;
use crate::cluster::membership::{Gossip, state_name};
use crate::cluster::peer_clocks::PeerClocks;
use crate::cluster::quarantine::Quarantine;
use crate::cluster::rejected_peers::RejectedPeers;
use crate::findings::FindingsCache;
use crate::health::SharedHealth;
use crate::limits::admission::Admission;
use crate::metrics::activity::{ActivityLog, file_system_id};
use crate::metrics::process::ProcessSampler;
use crate::node::NodeMode;
use crate::node::cert_reload::CertReloadHandle;
use crate::node::disk_space::{DiskMeasurement, DiskSpaceMonitor};
use crate::quota::QuotaControl;
use crate::readiness::Readiness;
use crate::requests::RequestLog;
use crate::shard::inbox::{Inbox, ShardInput};
use crate::shard::reachability::{LinkFailure, Reachability};
use crate::shard::status::ShardReport;

/// The settings that the web console shows without authentication. None is a path or a private address, and none can
/// change while the node runs.
const PUBLIC_SETTINGS: &[&str] = &[
    "advertise",
    "shards",
    "durability",
    "interval",
    "request_timeout",
    "drain_time",
    "s3.tls",
    "s3.transfer_memory",
    "dynamodb.tls",
    "dynamodb.region",
    "dynamodb.account",
    "storage.memory",
    "storage.block_cache",
    "storage.item_cache",
    "storage.write_buffers",
    "storage.read_threads",
    "storage.compaction_threads",
    "storage.hint_bytes_max",
    "storage.disk_reserve",
    "storage.stream_bytes_max",
    "storage.encrypted",
    "feed.retention",
    "feed.bytes_max",
];

/// The name under which the details of a node have the URL of its HTTP API.
pub(crate) const URL_SETTING: &str = "url";

/// The state that all threads of a node share.
#[derive(Debug)]
pub(crate) struct NodeShared {
    pub(crate) build: BuildInfo,
    pub(crate) config: ServerConfig,
    pub(crate) mode: NodeMode,
    /// The shard count that this node would derive with an empty data directory, or `None` if `shards` is set.
    pub(crate) derived_shards: Option<u16>,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) generation: BootGeneration,
    pub(crate) disk: DiskId,
    /// A random ID that identifies this run of the server on its data directory. Only this ID distinguishes the process
    /// from another one that runs on a clone of the disk.
    pub(crate) disk_epoch: u64,
    /// The number of times that this process has advanced the progress counter stored in its data directory. Peers
    /// remember that counter in order to detect a rollback of the directory.
    pub(crate) disk_epoch_updates: AtomicU32,
    pub(crate) clock: Clock,
    pub(crate) inboxes: Vec<Arc<Inbox>>,
    /// The members to which each shard is connected.
    pub(crate) reachability: Arc<Reachability>,
    /// The progress of startup and shutdown, for `/readyz`.
    pub(crate) readiness: Readiness,
    /// The result of the health check.
    pub(crate) health: Arc<SharedHealth>,
    /// The node-wide limit on requests in flight.
    pub(crate) admission: Admission,
    /// The unanswered requests of each client on the control port.
    pub(crate) control_requests: ClientUsage<()>,
    /// The access policy in effect.
    pub(crate) access: Arc<AccessControl>,
    /// The number of other members whose access policy this node has merged, counted until it is synchronized.
    pub(crate) merged_policies: AtomicUsize,
    /// The storage quotas and rate quotas in effect.
    pub(crate) quotas: QuotaControl,
    /// The latest usage of the buckets that this node measures.
    pub(crate) bucket_usage: Mutex<BTreeMap<BucketName, BucketUsage>>,
    /// The age of the latest success of each kind of background job.
    pub(crate) job_ages: Mutex<BTreeMap<&'static str, Duration>>,
    /// The check of sessions against the format levels.
    pub(crate) format_gate: FormatGate,
    /// The check of other nodes against the sources of a rejoin.
    pub(crate) quarantine: Quarantine,
    /// The nodes that this node keeps rejecting.
    pub(crate) rejected_peers: Arc<RejectedPeers>,
    /// The wall-clock readings that other members reported.
    pub(crate) peer_clocks: PeerClocks,
    /// The unanswered requests of the web console to other members.
    pub(crate) member_queries: MemberQueries,
    /// The memory plan and its pools.
    pub(crate) memory: NodeMemory,
    /// The budget for large replies that front ends have yet to receive, by requester.
    pub(crate) shard_replies: MemoryBudget<usize>,
    /// Memory budgets for client streams, which cover unread replies and partially received frames.
    pub(crate) budgets: SessionBudgets,
    /// The monitor of free space on the data directory's file system.
    pub(crate) disk_space: DiskSpaceMonitor,
    /// The monitor of free space and inodes on the chunk directory's file system.
    pub(crate) chunk_space: DiskSpaceMonitor,
    /// The ID of the chunk directory's file system, if it is not that of the data directory.
    pub(crate) chunk_file_system: Option<String>,
    /// The trigger and the status of certificate reloads.
    pub(crate) cert_reload: Arc<CertReloadHandle>,
    /// The credentials in use, for the expiry times in the status. They are `None` only in tests.
    pub(crate) credentials: Option<ReloadableCredentials>,
    /// The state of `s3.certificate`, if the node has one.
    pub(crate) s3_certificate: watch::Sender<Option<CertificateStatus>>,
    /// The state of `dynamodb.certificate`, if the node has one.
    pub(crate) dynamodb_certificate: watch::Sender<Option<CertificateStatus>>,
    /// The certificates with which clients have connected.
    pub(crate) client_certificates: Arc<ClientCertificates>,
    /// The cluster's findings, for the metrics and for other members.
    pub(crate) findings: FindingsCache,
    /// Storage engine statistics for status and metrics.
    pub(crate) storage_stats: Arc<SharedStats>,
    /// The interface to the storage engine's compactor thread.
    pub(crate) compaction: Arc<CompactionControl>,
    /// The log of administrative actions.
    pub(crate) audit: AuditLog,
    /// The last verified backup of each repository.
    pub(crate) backups: BackupCache,
    /// The sampler of the process's resource usage.
    pub(crate) process: ProcessSampler,
    /// Request counters of the front ends.
    pub(crate) http: HttpCounters,
    /// The recent client requests, for the web console.
    pub(crate) activity: ActivityLog,
    /// The recent speed of the disk and the links.
    pub(crate) performance: Mutex<NodePerformance>,
    /// The records of recent requests.
    pub(crate) requests: RequestLog,
    view: RwLock<Option<Arc<View>>>,
    /// A copy of the view's field, which the front ends read without a lock.
    pub(crate) value_bytes_max: AtomicUsize,
    /// The full cluster metadata from which `view` is derived.
    metadata: RwLock<Option<Arc<ClusterMetadata>>>,
    verification: Mutex<Verification>,
    /// The errors of the latest lookups of the names in `advertise` and `seeds`.
    resolve_errors: Mutex<Vec<String>>,
    purge: Mutex<Option<PurgeSummary>>,
    /// The outgoing gossip connections to other members. The map is copy-on-write, so that readers such as a metrics
    /// scrape do not block senders.
    links: Mutex<Arc<BTreeMap<NodeId, Link>>>,
    gossip: OnceLock<Gossip>,
}

impl NodeShared {
    pub(crate) fn new(
        config: ServerConfig,
        (node, cluster): (NodeId, ClusterId),
        (generation, disk, disk_epoch): (BootGeneration, DiskId, u64),
        clock: Clock,
        build: BuildInfo,
    ) -> Self {
        let memory = NodeMemory::new(config.memory_plan());
        if let Some(warning) = memory.plan().warning() {
            tracing::warn!("{warning}");
        }
        let inboxes = (0..config.shard_count()).map(|_| Arc::new(Inbox::new(memory.plan().inbox_bytes))).collect();
        let space = DiskSpaceMonitor::new(&config.data_dir, config.storage.disk_reserve);
        let chunk_dir = chunk_dir_path(&config.data_dir, config.storage.chunk_dir.as_deref());
        Self {
            chunk_space: DiskSpaceMonitor::with_inodes(&chunk_dir, config.storage.disk_reserve),
            chunk_file_system: file_system_id(&chunk_dir)
                .filter(|id| file_system_id(&config.data_dir).as_ref() != Some(id)),
            activity: ActivityLog::new(&config.data_dir),
            requests: RequestLog::new(&config),
            build,
            config,
            mode: NodeMode::Production,
            derived_shards: None,
            node,
            cluster,
            generation,
            disk,
            disk_epoch,
            disk_epoch_updates: AtomicU32::new(0),
            clock,
            inboxes,
            reachability: Arc::default(),
            readiness: Readiness::default(),
            health: Arc::default(),
            admission: Admission::new(memory.plan().admission_bytes),
            control_requests: ClientUsage::default(),
            access: Arc::default(),
            merged_policies: AtomicUsize::new(0),
            quotas: QuotaControl::default(),
            bucket_usage: Mutex::default(),
            job_ages: Mutex::default(),
            format_gate: FormatGate::default(),
            quarantine: Quarantine::default(),
            rejected_peers: Arc::default(),
            peer_clocks: PeerClocks::default(),
            member_queries: MemberQueries::default(),
            budgets: SessionBudgets {
                replies: memory.budget(BufferKind::QuicReplies, Arc::default()),
                member_replies: memory.budget(BufferKind::MemberReplies, Arc::default()),
                member_queues: memory.budget(BufferKind::MemberQueues, Arc::default()),
                partial_frames: memory.budget(BufferKind::PartialFrames, Arc::default()),
            },
            shard_replies: memory.budget(BufferKind::ShardReplies, Arc::default()),
            memory,
            disk_space: space,
            cert_reload: Arc::default(),
            credentials: None,
            s3_certificate: watch::Sender::new(None),
            dynamodb_certificate: watch::Sender::new(None),
            client_certificates: Arc::default(),
            findings: FindingsCache::default(),
            storage_stats: Arc::default(),
            compaction: Arc::default(),
            audit: AuditLog::default(),
            backups: BackupCache::default(),
            process: ProcessSampler::default(),
            http: HttpCounters::default(),
            performance: Mutex::default(),
            view: RwLock::new(None),
            value_bytes_max: AtomicUsize::new(VALUE_BYTES_MAX_DEFAULT),
            metadata: RwLock::new(None),
            verification: Mutex::new(Verification::Verified),
            resolve_errors: Mutex::default(),
            purge: Mutex::default(),
            links: Mutex::default(),
            gossip: OnceLock::new(),
        }
    }

    /// Returns this node's view of the cluster, or `None` if it has not joined one yet.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.view.read().clone()
    }

    /// Returns the ID of the current layout, or the default one if this node has not joined a cluster yet.
    pub(crate) fn layout_id(&self) -> LayoutId {
        self.view().map_or_default(|view| view.layout.id())
    }

    /// Queues an input for every shard.
    pub(crate) fn notify_shards(&self, input: impl Fn() -> ShardInput) {
        self.inboxes.iter().for_each(|inbox| inbox.push(input()));
    }

    pub(crate) fn set_view(&self, view: Arc<View>) {
        self.value_bytes_max.store(view.value_bytes_max, Ordering::Relaxed);
        *self.view.write() = Some(view);
    }

    /// Returns the cluster metadata, or `None` if this node has not joined a cluster yet.
    pub(crate) fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.metadata.read().clone()
    }

    /// Publishes new cluster metadata to all threads. The caller must have persisted it.
    pub(crate) fn set_metadata(&self, metadata: ClusterMetadata) {
        // Older nodes must be disconnected before any thread can use a new format.
        self.format_gate.set_formats(metadata.formats());
        // The policy comes next, because administrators read the metadata to confirm that a revocation is in effect.
        self.access.merge_policy(metadata.access());
        self.quotas.set_quotas(metadata.access().quotas());
        *self.metadata.write() = Some(Arc::new(metadata));
    }

    /// Returns whether this node has just started and still lacks the access policy of a member that it reaches.
    pub(crate) fn is_fetching_access_policy(&self) -> bool {
        let reachable = || self.links().values().filter(|link| link.is_up()).count();
        !self.access.is_synchronized() && self.merged_policies.load(Ordering::Acquire) < reachable()
    }

    /// Applies `change` to this node's snapshot of the cluster's members, layout and settings, if it has one, and sends
    /// the result to all shards.
    pub(crate) fn update_view(&self, change: impl FnOnce(&View) -> View) {
        let Some(view) = self.view() else { return };
        let next = Arc::new(change(&view));
        self.set_view(next.clone());
        self.notify_shards(|| ShardInput::View(next.clone()));
    }

    pub(crate) fn verification(&self) -> Verification {
        *self.verification.lock()
    }

    /// Records whether this node is known to hold every write that it acknowledged, and thus counts toward read
    /// quorums, and notifies all shards.
    pub(crate) fn set_verification(&self, verification: Verification) {
        *self.verification.lock() = verification;
        self.notify_shards(|| ShardInput::Verification(verification));
    }

    /// Publishes the errors of the latest lookups for status reports, and logs the new ones.
    pub(crate) fn set_resolve_errors(&self, errors: Vec<String>) {
        let mut known = self.resolve_errors.lock();
        for error in errors.iter().filter(|error| !known.contains(error)) {
            tracing::warn!(%error, "a configured host name does not resolve; retrying");
        }
        *known = errors;
    }

    pub(crate) fn set_purge_summary(&self, summary: PurgeSummary) {
        *self.purge.lock() = Some(summary);
    }

    /// Returns whether the node has learned the cluster's current purge epoch. Until then, its shards reject requests.
    pub(crate) fn is_admitted(&self) -> bool {
        self.purge.lock().as_ref().is_some_and(|summary| summary.admitted)
    }

    /// Measures free disk space and sends the result to the shards. Sends nothing while space remains plentiful, or
    /// before the node joins a cluster and starts its shards.
    pub(crate) fn poll_disk_space(&self) {
        let space = self.poll_space(&self.disk_space, ShardInput::DiskLevel);
        self.compaction.set_disk_reserve(space.reserve);
    }

    /// Like [`Self::poll_disk_space`], for the chunk directory.
    pub(crate) fn poll_chunk_space(&self) {
        self.poll_space(&self.chunk_space, ShardInput::ChunkDiskLevel);
    }

    fn poll_space(&self, monitor: &DiskSpaceMonitor, input: fn(DiskLevel, DiskSpace) -> ShardInput) -> DiskSpace {
        let before = monitor.last();
        let DiskMeasurement { level, space, .. } = monitor.measure();
        let is_plentiful = level.max(before.level) == DiskLevel::Normal && space.is_ample() && before.space.is_ample();
        if self.view().is_some() && !is_plentiful {
            self.notify_shards(|| input(level, space));
        }
        space
    }

    /// Returns a snapshot of the outgoing gossip connections to other members.
    pub(crate) fn links(&self) -> Arc<BTreeMap<NodeId, Link>> {
        self.links.lock().clone()
    }

    /// Removes and returns all outgoing gossip connections to other members.
    pub(crate) fn take_links(&self) -> Arc<BTreeMap<NodeId, Link>> {
        std::mem::take(&mut *self.links.lock())
    }

    /// Registers the outgoing gossip connection to a member.
    pub(crate) fn add_link(&self, node: NodeId, link: Link) {
        Arc::make_mut(&mut self.links.lock()).insert(node, link);
    }

    /// Closes and removes the gossip connections to nodes that are no longer members.
    pub(crate) fn retain_links(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut links = self.links.lock();
        Arc::make_mut(&mut links).retain(|node, link| {
            let keep = is_member(*node);
            if !keep {
                link.stop();
            }
            keep
        });
    }

    /// Reports a member's incoming connection to the task that maintains the outgoing one. The task can then skip its
    /// reconnect backoff, or replace a connection to the member's previous process or certificate.
    pub(crate) fn on_peer_connected(&self, peer: &Peer) {
        let link = peer.node().and_then(|node| self.links().get(&node).cloned());
        if let Some(link) = link {
            link.on_inbound_ip(peer.address().ip());
            link.on_inbound_session(peer.hello().process_id());
            link.on_inbound_certificate(peer);
            self.notify_shards(|| ShardInput::PeerConnected(peer.clone()));
        }
    }

    /// Installs the gossip failure detector. Calls after the first have no effect.
    pub(crate) fn set_gossip(&self, gossip: Gossip) {
        if self.gossip.set(gossip).is_err() {
            tracing::debug!("gossip is already running");
        }
    }

    /// Returns the gossip failure detector, or `None` if this node has not joined a cluster yet.
    pub(crate) fn gossip(&self) -> Option<&Gossip> {
        self.gossip.get()
    }

    /// Returns the listen address of a shard.
    pub(crate) fn shard_address(&self, shard: u16) -> SocketAddr {
        self.config.shard_address(shard).expect("shard ports are validated with the configuration")
    }

    /// Returns the `Hello` that this node sends at the start of every connection.
    pub(crate) fn hello(&self) -> Hello {
        let port = |shard| {
            self.config.shard_advertise(shard).map_or(self.shard_address(shard).port(), |address| address.port())
        };
        let parameters = self.view().map(|view| view.layout.parameters());
        Hello {
            version_min: self.format_gate.prepared_level().protocol_version(),
            version_max: self.build.format_level.protocol_version(),
            cluster: Some(self.cluster),
            node: Some(self.node),
            generation: self.generation,
            disk: self.disk,
            process: self.disk_epoch,
            shard_ports: (0..self.config.shard_count()).map(port).collect(),
            hash_seed: parameters.map(|parameters| parameters.hash_seed),
            parameters,
            rejoin_sources: self.quarantine.sources().into_keys().collect(),
        }
    }

    /// Returns the view, or the failure for a request to a node without a cluster.
    pub(crate) fn require_view(&self) -> Result<Arc<View>, Failure> {
        self.view().ok_or_else(Failure::uninitialized)
    }

    /// Returns the total number of requests and replies rejected because of overload.
    pub(crate) fn rejected(&self) -> u64 {
        let budgets = self.budgets.replies.rejected() + self.budgets.partial_frames.rejected();
        self.admission.rejected() + budgets + self.http.rejected().load(Ordering::Relaxed)
    }

    /// Requests a fresh status report from each shard. Omits any shard that does not reply within one second.
    pub(crate) async fn reports(&self) -> Vec<ShardReport> {
        let mut reports = Vec::with_capacity(self.inboxes.len());
        for inbox in &self.inboxes {
            let (reply_tx, reply_rx) = oneshot::channel();
            inbox.push(ShardInput::Report(reply_tx));
            if let Ok(Ok(report)) = tokio::time::timeout(Duration::from_secs(1), reply_rx).await {
                reports.push(report);
            }
        }
        reports
    }

    /// Returns this node's status, as every principal may see it.
    pub(crate) fn status(&self) -> NodeStatus {
        self.status_for(None)
    }

    /// Returns this node's status, which names its clients if `reader` is an administrator.
    pub(crate) fn status_for(&self, reader: Option<&Role>) -> NodeStatus {
        let view = self.view();
        let DiskMeasurement { level, space, .. } = self.disk_space.last();
        let summary = self.replica_summary();
        // Until every shard has reported, use the number of partitions that the layout assigns to this node.
        let planned = || view.as_ref().map_or(0, |view| view.layout.owned_by(self.node).count());
        let partitions = summary.partitions.unwrap_or_else(planned);
        let majority_losses: usize =
            self.cached_reports().map(|(_, report)| report.replicas.majority_losses.len()).sum();
        NodeStatus {
            node: self.node,
            name: self.config.name.clone(),
            version: self.build.version.to_owned(),
            cluster: view.as_ref().map(|view| view.cluster),
            layout: view.as_ref().map(|view| view.layout.id()),
            role: if view.is_some() { "member" } else { "waiting" }.to_owned(),
            partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
            partitions_total: view.as_ref().map_or(0, |view| view.layout.parameters().partitions),
            shards: self.config.shard_count(),
            durability: self.config.durability.as_str().to_owned(),
            settings: NodeSettings {
                effective: self.metadata().map(|metadata| metadata.effective_settings()),
                compared: self.config.compared(),
                control_port: self.config.advertise.port(),
            },
            unverified: self.verification() != Verification::Verified,
            majority_loss_partitions: u32::try_from(majority_losses).unwrap_or(u32::MAX),
            health: self.health(reader),
            disk_level: level.as_str().to_owned(),
            disk_free: space.free,
            disk_reserve: space.reserve,
            stored_bytes: self.storage_stats.item_bytes(),
            live_bytes: self.cached_reports().map(|(_, report)| report.live_bytes).sum(),
            obsolete_bytes: self.storage_stats.obsolete_bytes(),
            hints: summary.hints,
            hint_bytes: summary.hint_bytes,
            key_hints: summary.key_hints,
            repair_age_ms: summary.in_sync.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            unrepaired_partitions: summary.unrepaired_partitions,
            clock_skew_ms: self.peer_clocks.offset_ms(self.clock.now()),
            uptime_s: self.clock.uptime().as_secs(),
            generation: self.generation,
            formats: NodeFormats {
                supported: self.build.format_level,
                cluster: self.metadata().map_or_default(|metadata| metadata.formats()),
            },
            peers: view.map_or_default(|view| self.peers(&view)),
            s3_plain_http: self.config.s3.as_ref().is_some_and(|s3| s3.tls.exposes_plain_http(s3.listen)),
            resolve_errors: self.resolve_errors.lock().clone(),
            backups: self.backups.status(self.peer_clocks.corrected_wall_time(self.clock.now())),
            purge: self.purge.lock().clone(),
        }
    }

    fn client_certificates(&self, reader: Option<&Role>) -> Vec<ClientCertificate> {
        let Some(view) = self.view() else { return Vec::new() };
        let now = std::time::Instant::now();
        let report = |(role, handshake): (Role, ClientHandshake)| {
            let name = role.to_string();
            ClientCertificate {
                pseudonym: view.token_keys.current.pseudonym(&name),
                name: matches!(reader, Some(Role::Admin(_))).then_some(name),
                expires_in: handshake.not_after.remaining(CertTime::now()),
                age: now.saturating_duration_since(handshake.at),
            }
        };
        self.client_certificates.recent(now).into_iter().map(report).collect()
    }

    fn health(&self, reader: Option<&Role>) -> NodeHealth {
        let s3 = *self.s3_certificate.borrow();
        let dynamodb = *self.dynamodb_certificate.borrow();
        let credentials = self.credentials.as_ref().map(ReloadableCredentials::current);
        let until = |time: CertTime| time.remaining(CertTime::now());
        let now = self.peer_clocks.corrected_wall_time(self.clock.now());
        let expiring_credentials = self.metadata().and_then(|metadata| {
            let left: Vec<_> = expiring_credentials(metadata.access(), now).map(|(_, _, left)| left).collect();
            let count = u32::try_from(left.len()).unwrap_or(u32::MAX);
            Some(ExpiringCredentials { count, first_expires_in: left.into_iter().min()? })
        });
        let health = self.health.state();
        let links = self.links();
        let failed = links.iter().filter(|(node, link)| link.is_up() && self.reachability.failure(**node).is_some());
        NodeHealth {
            certificate_expires_in: credentials.as_ref().map(|credentials| until(credentials.not_after())),
            ca_expires_in: credentials.as_ref().map(|credentials| until(credentials.authority_not_after())),
            certificate_reload_failing: self.cert_reload.is_failing()
                || s3.iter().chain(&dynamodb).any(|listener| listener.is_reload_failing),
            expiring_credentials,
            down_for: self.gossip().map_or_default(Gossip::down_for),
            faults: health.faults,
            disk_failed_for: health.disk_failed_for,
            moves_idle_for: health.moves_idle_for,
            performance: self.performance.lock().clone(),
            has_seeds: !self.config.seeds.is_empty(),
            has_stale_seeds: self.has_stale_seeds(),
            disk_used: self.disk_space.last().used,
            reported_at_ms: now.as_millis(),
            rejected_peers: self.rejected_peers.report(std::time::Instant::now()),
            unlisted_rejections: self.rejected_peers.unlisted(std::time::Instant::now()),
            failed_shard_links: failed.map(|(node, _)| *node).collect(),
            derived_shards: self.derived_shards,
            s3_certificate_expires_in: s3.and_then(|listener| listener.not_after).map(until),
            dynamodb_certificate_expires_in: dynamodb.and_then(|listener| listener.not_after).map(until),
            dynamodb_plain_http: self
                .config
                .dynamodb
                .as_ref()
                .is_some_and(|dynamodb| dynamodb.tls.exposes_plain_http(dynamodb.listen)),
            client_certificates: self.client_certificates(reader),
            feed: self.feed_usage(),
            replicas: self.replica_health(),
            chunks: self.chunk_usage(),
            corrupt_column_families: self.storage_stats.snapshot().corrupt,
            member_for: Some(self.readiness.connecting_for(self.clock.instant())),
        }
    }

    /// Returns whether no seed can lead to another member. A name that is not a member's may resolve to any of them.
    fn has_stale_seeds(&self) -> bool {
        let Some(view) = self.view() else { return false };
        let others = || view.registry.counted_members(&view.layout).filter(|member| member.id != self.node);
        let is_useful = |seed: &HostPort| {
            let may_be =
                |member: &Member| member.address == *seed || seed.ip().is_none() || member.address.ip().is_none();
            *seed != self.config.advertise && others().any(may_be)
        };
        !self.config.seeds.is_empty() && others().next().is_some() && !self.config.seeds.iter().any(is_useful)
    }

    /// Returns the URL at which clients on other hosts reach the HTTP API, if it has a TLS listener.
    fn https_url(&self) -> Option<String> {
        let listen = self.config.http.data.listen?;
        let advertise = &self.config.advertise;
        let is_own_address = !listen.ip().is_unspecified() && listen.ip() != self.config.listen.ip();
        Some(format!("https://{}", if is_own_address { listen.into() } else { advertise.with_port(listen.port()) }))
    }

    pub(crate) fn replica_health(&self) -> ReplicaHealth {
        let is_stopping = self.readiness.drain_flag().load(Ordering::Relaxed);
        let empty = ReplicaHealth { is_stopping, ..ReplicaHealth::default() };
        self.cached_reports().fold(empty, |all, (_, report)| all.with_shard(&report.replicas))
    }

    fn chunk_usage(&self) -> Option<ChunkUsage> {
        let DiskMeasurement { level, space, used, inodes } = self.chunk_space.last();
        let stats = self.storage_stats.chunks();
        Some(ChunkUsage {
            files: stats.files,
            bytes: stats.bytes,
            separate_file_system: self.chunk_file_system.clone(),
            is_full: level > DiskLevel::Normal,
            used: used?,
            free: space.free,
            reserve: space.reserve,
            inodes,
            stalled_for: stats.stalled_for,
            last_error_age: stats.last_error_age,
        })
    }

    fn feed_usage(&self) -> Option<FeedUsage> {
        self.view()?;
        let now = self.clock.instant();
        let logs = || self.cached_reports().map(|(_, report)| report).filter(|report| report.feed.bytes > 0);
        Some(FeedUsage {
            bytes: logs().map(|report| report.feed.bytes).sum(),
            bytes_max: self.config.feed.bytes_max.as_bytes(),
            retained: logs().map(|report| report.feed.retained + now.since(report.at)).min().unwrap_or_default(),
            retention: self.config.feed.retention,
        })
    }

    /// Returns the latest report that each shard has published, without waiting for any shard.
    pub(crate) fn cached_reports(&self) -> impl Iterator<Item = (u16, Arc<ShardReport>)> {
        (0..).zip(&self.inboxes).filter_map(|(shard, inbox)| Some((shard, inbox.status_cache().latest()?)))
    }

    fn replica_summary(&self) -> ReplicaSummary {
        let now = self.clock.instant();
        let mut summary = ReplicaSummary { in_sync: Some(Duration::ZERO), ..ReplicaSummary::default() };
        let mut partitions = 0;
        let mut reports = 0;
        for (_, report) in self.cached_reports() {
            reports += 1;
            summary.hints += report.hints;
            summary.hint_bytes += report.hint_bytes;
            summary.key_hints += report.key_hints;
            for (_, since) in &report.in_sync {
                partitions += 1;
                summary.unrepaired_partitions += u32::from(since.is_none());
                let age = since.map(|since| now.since(since));
                summary.in_sync = summary.in_sync.zip(age).map(|(oldest, age)| oldest.max(age));
            }
        }
        summary.in_sync = summary.in_sync.filter(|_| partitions > 0);
        summary.partitions = (reports == self.inboxes.len()).then_some(partitions);
        summary
    }

    /// Returns the size, replica role and rebalancing state of each partition on this node.
    pub(crate) fn moves(&self) -> NodeMoves {
        let sizes: BTreeMap<_, _> = self.storage_stats.snapshot().partitions.into_iter().collect();
        let mut replicas = Vec::new();
        for (_, report) in self.cached_reports() {
            let mut moves: BTreeMap<_, _> =
                report.moves.iter().map(|movement| (movement.partition, movement)).collect();
            let local = report.in_sync.iter().map(|(partition, _)| *partition);
            let all: std::collections::BTreeSet<_> = local.chain(moves.keys().copied()).collect();
            replicas.extend(all.into_iter().map(|partition| {
                let moving = moves.remove(&partition);
                PartitionCopy {
                    partition,
                    bytes: sizes.get(&partition).copied().unwrap_or_default(),
                    role: match moving {
                        Some(movement) if movement.is_pinned => "pinned".to_owned(),
                        _ => role_name(moving.map_or(ReplicaRole::Owner, |movement| movement.role)).to_owned(),
                    },
                    unverified: report.unverified_partitions.contains(&partition)
                        || report.replicas.majority_losses.contains(&partition),
                    is_moving: moving.is_some(),
                    waits_for: moving.map_or_default(|movement| movement.waits_for.clone()),
                }
            }));
        }
        replicas.sort_by_key(|replica| replica.partition);
        NodeMoves { layout: self.layout_id(), copies: replicas }
    }

    /// Returns the latest published statistics of each shard.
    pub(crate) fn counts(&self) -> NodeStatsReply {
        NodeStatsReply { shards: self.cached_reports().map(|(shard, report)| report.counts(shard)).collect() }
    }

    /// Returns the name and round-trip time of each peer to which this node has an open gossip connection.
    fn round_trips(&self, view: Option<&View>) -> Vec<(String, Duration)> {
        let links = self.links();
        let peers = links.iter().filter_map(|(node, link)| Some((*node, link.peer()?)));
        let name = |node| view.map_or_default(|view| view.roster.name_of(node));
        peers.map(|(node, peer)| (name(node), peer.connection().rtt())).collect()
    }

    /// Returns the settings and round-trip times for this node's page in the web console.
    pub(crate) fn details(&self) -> NodeDetails {
        let settings = self.config.effective().into_iter().filter(|(name, _)| PUBLIC_SETTINGS.contains(name));
        let cluster = self.metadata().map(|metadata| metadata.effective_settings());
        let cluster =
            cluster.iter().flat_map(|effective| Setting::ALL.map(|key| (key.as_str(), key.format(effective.get(key)))));
        let url = self.https_url().map(|url| (URL_SETTING, url));
        NodeDetails {
            settings: cluster.chain(settings).chain(url).map(|(name, value)| (name.to_owned(), value)).collect(),
            round_trips: self.round_trips(self.view().as_deref()),
            buckets: self.measured_buckets(),
        }
    }

    fn measured_buckets(&self) -> BTreeMap<String, Usage> {
        let entry = |(name, &BucketUsage { objects, bytes }): (&BucketName, &BucketUsage)| {
            (name.to_string(), Usage { items: objects, live_items: objects, bytes })
        };
        let usage = self.bucket_usage.lock();
        usage.iter().take(LISTED_BUCKETS_MAX).map(entry).collect()
    }

    /// Explains why the shards are not connected to a member whose control link is up.
    fn describe_shard_links(&self, member: NodeId) -> String {
        match self.reachability.failure(member) {
            Some(LinkFailure { shard, address, error }) => {
                let port = self.shard_address(shard).port();
                format!("the control link is up, but the shard link from port {port} to {address} is down: {error}")
            }
            None => "the control link is up, but the shard links are still connecting".to_owned(),
        }
    }

    fn peers(&self, view: &View) -> Vec<PeerStatus> {
        let links = self.links();
        let others = view.roster.members().iter().filter(|member| member.id != self.node);
        let status = |member: &Member| {
            let link = links.get(&member.id).map(Link::status);
            let control_up = link.as_ref().is_some_and(|link| link.up);
            let connected = control_up && self.reachability.is_fully_connected(member.id, self.inboxes.len());
            let error = match control_up {
                true => Some(self.describe_shard_links(member.id)),
                false if !view.registry.is_member(member.id) => {
                    Some("it was removed, but the layout still lists it; run `quorate cluster change`".to_owned())
                }
                false => link.and_then(|link| link.last_error),
            };
            PeerStatus {
                node: member.id,
                name: member.name.clone(),
                address: member.address.clone(),
                connected,
                error: match connected {
                    true => self.gossip().and_then(|gossip| gossip.describe_mismatch(member.id)),
                    false => error,
                },
                liveness: self
                    .gossip()
                    .and_then(|gossip| gossip.member_state(member.id))
                    .map_or("", state_name)
                    .to_owned(),
            }
        };
        others.map(status).collect()
    }
}

/// The hint backlog and anti-entropy status of a node, aggregated over its shards.
#[derive(Debug, Default)]
struct ReplicaSummary {
    hints: u64,
    hint_bytes: u64,
    key_hints: u64,
    /// The longest time since any partition last matched all its other replicas, or `None` if unknown for any
    /// partition.
    in_sync: Option<Duration>,
    unrepaired_partitions: u32,
    /// The number of partitions on this node, or `None` until every shard has reported.
    partitions: Option<usize>,
}

/// Returns the name of a replica role for status output and metric labels.
pub(crate) const fn role_name(role: ReplicaRole) -> &'static str {
    match role {
        ReplicaRole::Owner => "owner",
        ReplicaRole::Joining => "joining",
        ReplicaRole::Learner => "learner",
        ReplicaRole::Leaving => "leaving",
        ReplicaRole::NotOwner => "not_owner",
    }
}
