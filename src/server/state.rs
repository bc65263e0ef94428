//! What the threads of a node share: who it is, what it belongs to, and how to reach its shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_config::ServerConfig;
use quorate_http::{ClientIdentity, HttpCounters};
use quorate_model::item_store::Attempt;
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::{ClusterMetadata, KeyHash, LayoutId, ReplicaRole, partition_of};
use quorate_protocol::types::{Address, BootGeneration, ClusterId, DiskId, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    AccessKeys, Failure, FailureCode, Frame, GetRequest, Header, Hello, Kind, NodeMoves, NodeStatsReply, NodeStatus,
    PROTOCOL_VERSION, PartitionCopy, PeerStatus, PurgeSummary, PutRequest, RangeRequest, ScanRequest,
};
use quorate_shard::DiskLevel;
use quorate_storage::SharedStats;
use quorate_transport::{Link, MemoryBudget, Peer, SessionBudgets};
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::cluster::membership::{Gossip, state_name};
use crate::cluster::peer_clocks::PeerClocks;
use crate::limits::admission::{Admission, AdmissionPermit, PARTIAL_FRAME_BYTES_MAX, REPLY_BYTES_MAX};
use crate::metrics::objects::ObjectCounters;
use crate::metrics::process::ProcessSampler;
use crate::node::cert_reload::CertReloadHandle;
use crate::node::disk_space::DiskSpaceMonitor;
use crate::shard::inbox::{Inbox, ReplyTo, ShardInput};
use crate::shard::reachability::Reachability;
use crate::shard::status::ShardReport;

/// Shared by the threads of one node.
#[derive(Debug)]
pub(crate) struct NodeShared {
    /// The commit that the binary was built from.
    pub(crate) commit: &'static str,
    pub(crate) config: ServerConfig,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) generation: BootGeneration,
    pub(crate) disk: DiskId,
    /// Drawn by this process: nothing else tells it from one on a copy of its disk.
    pub(crate) disk_epoch: u64,
    /// How often the life of its disk was renewed.
    pub(crate) disk_epoch_updates: AtomicU32,
    pub(crate) clock: Clock,
    pub(crate) inboxes: Vec<Arc<Inbox>>,
    /// Which members the shards reach.
    pub(crate) reachability: Arc<Reachability>,
    /// Requests that were taken in and not answered.
    pub(crate) admission: Admission,
    /// What the members' wall clocks say.
    pub(crate) peer_clocks: PeerClocks,
    /// What the lanes of clients hold: answers that nobody reads, frames that are not whole.
    pub(crate) budgets: SessionBudgets,
    /// Free space of the data directory's disk.
    pub(crate) disk_space: DiskSpaceMonitor,
    /// How the certificate's renewals went.
    pub(crate) cert_reload: Arc<CertReloadHandle>,
    /// What the store tells operators.
    pub(crate) storage_stats: Arc<SharedStats>,
    /// What the process does.
    pub(crate) process: ProcessSampler,
    /// Requests to the HTTP door.
    pub(crate) http: HttpCounters,
    /// Objects that come and go, and what is left of them.
    pub(crate) objects: ObjectCounters,
    view: RwLock<Option<Arc<View>>>,
    /// What the view follows, whole.
    metadata: RwLock<Option<Arc<ClusterMetadata>>>,
    verification: Mutex<Verification>,
    purge: Mutex<Option<PurgeSummary>>,
    /// Of the S3 door.
    access_keys: RwLock<Arc<AccessKeys>>,
    /// Shared as a whole: whoever looks at them, such as a scrape, holds up nobody who has something to send.
    links: Mutex<Arc<BTreeMap<NodeId, Link>>>,
    gossip: OnceLock<Gossip>,
}

impl NodeShared {
    pub(crate) fn new(
        config: ServerConfig,
        (node, cluster): (NodeId, ClusterId),
        (generation, disk, disk_epoch): (BootGeneration, DiskId, u64),
        clock: Clock,
        commit: &'static str,
    ) -> Self {
        let inboxes = (0..config.shards).map(|_| Arc::new(Inbox::default())).collect();
        let space = DiskSpaceMonitor::new(&config.data_dir, config.storage.disk_reserve);
        Self {
            commit,
            config,
            node,
            cluster,
            generation,
            disk,
            disk_epoch,
            disk_epoch_updates: AtomicU32::new(0),
            clock,
            inboxes,
            reachability: Arc::default(),
            admission: Admission::default(),
            peer_clocks: PeerClocks::default(),
            budgets: SessionBudgets {
                replies: MemoryBudget::new(REPLY_BYTES_MAX),
                partial_frames: MemoryBudget::new(PARTIAL_FRAME_BYTES_MAX),
            },
            disk_space: space,
            cert_reload: Arc::default(),
            storage_stats: Arc::default(),
            process: ProcessSampler::default(),
            http: HttpCounters::default(),
            objects: ObjectCounters::default(),
            view: RwLock::new(None),
            metadata: RwLock::new(None),
            verification: Mutex::new(Verification::Verified),
            purge: Mutex::default(),
            access_keys: RwLock::default(),
            links: Mutex::default(),
            gossip: OnceLock::new(),
        }
    }

    /// The cluster as this node sees it; none while it waits to be created.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.view.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_view(&self, view: Arc<View>) {
        *self.view.write().unwrap_or_else(PoisonError::into_inner) = Some(view);
    }

    /// Who is a member and who is to own what; none while this node waits to be created.
    pub(crate) fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.metadata.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The charter is on the disk: this node goes by it.
    pub(crate) fn set_metadata(&self, metadata: ClusterMetadata) {
        *self.metadata.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(metadata));
    }

    /// Who may use the S3 door.
    pub(crate) fn access_keys(&self) -> Arc<AccessKeys> {
        self.access_keys.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The keys are on the disk: the door goes by them.
    pub(crate) fn set_access_keys(&self, keys: AccessKeys) {
        *self.access_keys.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }

    /// Has all shards go by a view that follows the present one.
    pub(crate) fn update_view(&self, change: impl FnOnce(&View) -> View) {
        let Some(view) = self.view() else { return };
        let next = Arc::new(change(&view));
        self.set_view(next.clone());
        for inbox in &self.inboxes {
            inbox.push(ShardInput::View(next.clone()));
        }
    }

    pub(crate) fn verification(&self) -> Verification {
        *self.verification.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the standing, for all shards.
    pub(crate) fn set_verification(&self, verification: Verification) {
        *self.verification.lock().unwrap_or_else(PoisonError::into_inner) = verification;
        for inbox in &self.inboxes {
            inbox.push(ShardInput::Unverified(verification != Verification::Verified));
        }
    }

    pub(crate) fn set_purge_summary(&self, summary: PurgeSummary) {
        *self.purge.lock().unwrap_or_else(PoisonError::into_inner) = Some(summary);
    }

    /// Returns whether the node has learned the purge epoch. Until then, its shards reject requests.
    pub(crate) fn is_admitted(&self) -> bool {
        self.purge.lock().unwrap_or_else(PoisonError::into_inner).as_ref().is_some_and(|summary| summary.admitted)
    }

    /// Has the shards account for requests that take this long.
    pub(crate) fn set_slow_log_threshold(&self, threshold: Option<Duration>) {
        for inbox in &self.inboxes {
            inbox.push(ShardInput::SlowLogThreshold(threshold));
        }
    }

    /// Measures the disk, and tells the shards what they do not know: there are none before the node is a member, and
    /// with plenty of room they need no numbers.
    pub(crate) fn poll_disk_space(&self) {
        let (before, _) = self.disk_space.last();
        let (level, space) = self.disk_space.measure();
        if self.view().is_none() || (level, before) == (DiskLevel::Plenty, DiskLevel::Plenty) {
            return;
        }
        for inbox in &self.inboxes {
            inbox.push(ShardInput::DiskLevel(level, space));
        }
    }

    /// The control links of now.
    pub(crate) fn links(&self) -> Arc<BTreeMap<NodeId, Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The same, and there are none any more.
    pub(crate) fn take_links(&self) -> Arc<BTreeMap<NodeId, Link>> {
        std::mem::take(&mut *self.links.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// A member is kept a link to.
    pub(crate) fn add_link(&self, node: NodeId, link: Link) {
        Arc::make_mut(&mut self.links.lock().unwrap_or_else(PoisonError::into_inner)).insert(node, link);
    }

    /// A node is no member any more: it is not looked for.
    pub(crate) fn retain_links(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut links).retain(|node, link| {
            let keep = is_member(*node);
            if !keep {
                link.stop();
            }
            keep
        });
    }

    /// A member greeted this node, so it can be greeted now: the way there need not wait for what it waits for, nor go
    /// on with a process that is gone.
    pub(crate) fn on_peer_connected(&self, peer: &Peer) {
        let link = peer.node().and_then(|node| self.links().get(&node).cloned());
        if let Some(link) = link {
            link.on_inbound_session(peer.hello().process_id());
        }
    }

    /// The members begin to talk about each other. Only the first call counts.
    pub(crate) fn set_gossip(&self, gossip: Gossip) {
        if self.gossip.set(gossip).is_err() {
            tracing::debug!("the members talk about each other already");
        }
    }

    /// What members say of each other, once this node is one.
    pub(crate) fn gossip(&self) -> Option<&Gossip> {
        self.gossip.get()
    }

    /// Where a shard listens.
    pub(crate) fn shard_address(&self, shard: u16) -> SocketAddr {
        self.config.shard_address(shard).expect("the ports of all shards were checked when the configuration was read")
    }

    /// What this node says first on every connection.
    pub(crate) fn hello(&self) -> Hello {
        let layouts: Vec<LayoutId> = self.view().iter().map(|view| view.layout.id()).collect();
        let port = |shard| self.config.shard_advertise(shard).unwrap_or(self.shard_address(shard)).port();
        Hello {
            version_min: PROTOCOL_VERSION,
            version_max: PROTOCOL_VERSION,
            cluster: Some(self.cluster),
            node: Some(self.node),
            generation: self.generation,
            disk: self.disk,
            process: self.disk_epoch,
            shard_ports: (0..self.config.shards).map(port).collect(),
            layouts,
        }
    }

    /// Asks a shard of this node, as a client would over QUIC.
    pub(crate) async fn call(
        &self,
        client: &ClientIdentity,
        request: (Kind, Bytes),
        attempt: Attempt,
        timeout: Duration,
    ) -> Result<Frame, Failure> {
        let permit = self.admission.for_http_client(client).admit(request.1.len())?;
        self.call_with(permit, request, timeout, |header| attempt.mark(header)).await
    }

    /// The same for a data model that has its permit. It may write to its own tables.
    pub(crate) async fn call_as_model(
        &self,
        permit: AdmissionPermit,
        request: (Kind, Bytes),
        attempt: Attempt,
        timeout: Duration,
    ) -> Result<Frame, Failure> {
        self.call_with(permit, request, timeout, |header| attempt.mark(header.as_model_write())).await
    }

    async fn call_with(
        &self,
        permit: AdmissionPermit,
        (kind, body): (Kind, Bytes),
        timeout: Duration,
        map_header: impl FnOnce(Header) -> Header,
    ) -> Result<Frame, Failure> {
        let view = self.view().ok_or_else(|| {
            let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
            Failure::new(FailureCode::Uninitialised, text)
        })?;
        let shard = shard_of(&view, kind, &body, self.inboxes.len());
        let inbox = self.inboxes.get(shard).or(self.inboxes.first()).expect("a node has at least one shard");
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let frame = Frame::new(map_header(Header::new(kind, 0, timeout_ms, view.layout.id())), body);
        let (tx, rx) = oneshot::channel();
        let (reply_to, arrived) = (ReplyTo::Local(tx, permit), self.clock.now().instant);
        inbox.push(ShardInput::Request { reply_to, frame, arrived });
        match tokio::time::timeout(timeout + TIMEOUT_SLACK, rx).await {
            Ok(Ok(frame)) => Ok(frame),
            Ok(Err(_)) => Err(Failure::new(FailureCode::Stopping, "this node is stopping; ask another one")),
            Err(_) => Err(Failure::new(
                FailureCode::TimedOut,
                format!("the shard did not answer in {} ms; a write may still surface", timeout.as_millis()),
            )),
        }
    }

    /// Requests, and answers to them, that there was no room for.
    pub(crate) fn rejected(&self) -> u64 {
        let budgets = self.budgets.replies.rejected() + self.budgets.partial_frames.rejected();
        self.admission.rejected() + budgets + self.http.rejected().load(Ordering::Relaxed)
    }

    /// What the shards say about themselves now; one that does not answer within a second is left out.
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

    /// How this node sees itself.
    pub(crate) fn status(&self) -> NodeStatus {
        let view = self.view();
        let (level, space) = self.disk_space.last();
        let summary = self.replica_summary();
        // Before the shards say anything, what the layout gives it.
        let planned = || view.as_ref().map_or(0, |view| view.layout.owned_by(self.node).count());
        let partitions = summary.partitions.unwrap_or_else(planned);
        NodeStatus {
            node: self.node,
            name: self.config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: view.as_ref().map(|view| view.cluster),
            layout: view.as_ref().map(|view| view.layout.id()),
            role: if view.is_some() { "member" } else { "waiting" }.to_owned(),
            partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
            partitions_total: view.as_ref().map_or(0, |view| view.layout.parameters().partitions),
            shards: self.config.shards,
            durability: self.config.durability.as_str().to_owned(),
            unverified: self.verification() != Verification::Verified,
            disk_level: level.as_str().to_owned(),
            disk_free: space.free,
            disk_reserve: space.reserve,
            stored_bytes: self.storage_stats.item_bytes(),
            hints: summary.hints,
            hint_bytes: summary.hint_bytes,
            in_sync_ms: summary.in_sync.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            never_in_sync: summary.never_in_sync,
            clock_error_ms: self.peer_clocks.offset_ms(self.clock.now()),
            uptime_s: self.clock.uptime().as_secs(),
            generation: self.generation,
            peers: view.map(|view| self.peers(&view)).unwrap_or_default(),
            purge: self.purge.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }

    /// What the shards have pinned up: nobody is waited for.
    fn cached_reports(&self) -> impl Iterator<Item = (u16, Arc<ShardReport>)> {
        (0..).zip(&self.inboxes).filter_map(|(shard, inbox)| Some((shard, inbox.status_cache().latest()?)))
    }

    fn replica_summary(&self) -> ReplicaSummary {
        let now = self.clock.instant();
        let mut summary = ReplicaSummary { in_sync: Some(Duration::ZERO), ..ReplicaSummary::default() };
        let (mut partitions, mut reports) = (0, 0);
        for (_, report) in self.cached_reports() {
            reports += 1;
            let (hints, hint_bytes) = report.hints;
            summary.hints += hints;
            summary.hint_bytes += hint_bytes;
            for (_, since) in &report.in_sync {
                partitions += 1;
                summary.never_in_sync += u32::from(since.is_none());
                let age = since.map(|since| now.since(since));
                summary.in_sync = summary.in_sync.zip(age).map(|(oldest, age)| oldest.max(age));
            }
        }
        summary.in_sync = summary.in_sync.filter(|_| partitions > 0);
        summary.partitions = (reports == self.inboxes.len()).then_some(partitions);
        summary
    }

    /// What this node has of the partitions, and what moves here.
    pub(crate) fn moves(&self) -> NodeMoves {
        let layout = self.view().map(|view| view.layout.id()).unwrap_or_default();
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
                    role: role_name(moving.map_or(ReplicaRole::Owner, |movement| movement.role)).to_owned(),
                    unverified: report.unverified_partitions.contains(&partition),
                    is_moving: moving.is_some(),
                    waits_for: moving.map(|movement| movement.waits_for.clone()).unwrap_or_default(),
                }
            }));
        }
        replicas.sort_by_key(|replica| replica.partition);
        NodeMoves { layout, copies: replicas }
    }

    /// What the shards have counted.
    pub(crate) fn counts(&self) -> NodeStatsReply {
        NodeStatsReply { shards: self.cached_reports().map(|(shard, report)| report.counts(shard)).collect() }
    }

    fn peers(&self, view: &View) -> Vec<PeerStatus> {
        let links = self.links();
        let others = view.roster.members().iter().filter(|member| member.id != self.node);
        let status = |member: &quorate_protocol::ring::Member| {
            let link = links.get(&member.id).map(Link::status);
            let control_up = link.as_ref().is_some_and(|link| link.up);
            let connected = control_up && self.reachability.is_fully_connected(member.id, self.inboxes.len());
            let error = match control_up {
                true => Some("the control link is up, the links of the shards are being made".to_owned()),
                false => link.and_then(|link| link.last_error),
            };
            PeerStatus {
                node: member.id,
                name: member.name.clone(),
                address: member.address,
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

/// How the copies of all shards are.
#[derive(Debug, Default)]
struct ReplicaSummary {
    hints: u64,
    hint_bytes: u64,
    /// How long ago all of them agreed with the other owners'; none while that is not known of all.
    in_sync: Option<Duration>,
    never_in_sync: u32,
    /// How many partitions there are; none while a shard has not said.
    partitions: Option<usize>,
}

/// What a node is to a partition, as people and scripts see it.
pub(crate) const fn role_name(role: ReplicaRole) -> &'static str {
    match role {
        ReplicaRole::Owner => "owner",
        ReplicaRole::Joining => "joining",
        ReplicaRole::Learner => "guest",
        ReplicaRole::Leaving => "leaving",
        ReplicaRole::NotOwner => "stranger",
    }
}

/// Beyond a request's own budget: the shard answers at its deadline, and this only catches one that does not.
const TIMEOUT_SLACK: Duration = Duration::from_secs(1);

/// The shard that has the request's partition. A wrong guess is forwarded by the shard that gets it.
fn shard_of(view: &View, kind: Kind, body: &Bytes, shards: usize) -> usize {
    let address: Option<Address> = match kind {
        Kind::Get => GetRequest::decode(body.clone()).ok().map(|request| request.address),
        Kind::Put => PutRequest::decode(body.clone()).ok().map(|request| request.address),
        Kind::Range => RangeRequest::decode(body.clone()).ok().map(|request| request.first),
        Kind::Scan => {
            return ScanRequest::decode(body.clone()).map_or(0, |scan| scan.partition.as_index() % shards);
        }
        _ => None,
    };
    address.map_or(0, |address| {
        let hash = KeyHash::of(&address, view.layout.parameters().hash_seed);
        partition_of(hash, view.layout.partition_bits()).as_index() % shards
    })
}
