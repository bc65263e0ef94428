//! What the threads of a node share: who it is, what it belongs to, and how to reach its shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_config::ServerConfig;
use quorate_http::{HttpTally, Visitor};
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::{Charter, KeyHash, LayoutId, Part, partition_of};
use quorate_protocol::types::{Address, BootGeneration, ClusterId, DiskId, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    AccessKeys, Failure, FailureCode, Frame, GetRequest, Header, Hello, Kind, NodeCounts, NodeMoves, NodeStatus,
    PROTOCOL_VERSION, PartitionCopy, PeerStatus, PutRequest, RangeRequest, ScanRequest,
};
use quorate_shard::Room;
use quorate_storage::Published;
use quorate_transport::{Link, Peer, Purse, Purses};
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::cluster::membership::{Gossip, name_of};
use crate::cluster::peer_clocks::MemberWalls;
use crate::limits::admission::{ANSWER_BYTES_MAX, Admission, BEGUN_BYTES_MAX, Ticket};
use crate::metrics::objects::ObjectTally;
use crate::metrics::process::ProcessSample;
use crate::node::cert_reload::Renewal;
use crate::node::disk_space::DiskSpace;
use crate::shard::inbox::{Inbox, Input, ReplyTo};
use crate::shard::reachability::Reach;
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
    pub(crate) life: u64,
    /// How often the life of its disk was renewed.
    pub(crate) life_renewals: AtomicU32,
    pub(crate) clock: Clock,
    pub(crate) inboxes: Vec<Arc<Inbox>>,
    /// Which members the shards reach.
    pub(crate) reach: Arc<Reach>,
    /// Requests that were taken in and not answered.
    pub(crate) admission: Admission,
    /// What the members' wall clocks say.
    pub(crate) walls: MemberWalls,
    /// What the lanes of clients hold: answers that nobody reads, frames that are not whole.
    pub(crate) purses: Purses,
    /// Free space of the data directory's disk.
    pub(crate) space: DiskSpace,
    /// How the certificate's renewals went.
    pub(crate) renewal: Arc<Renewal>,
    /// What the store tells operators.
    pub(crate) disk_numbers: Arc<Published>,
    /// What the process does.
    pub(crate) process: ProcessSample,
    /// Requests to the HTTP door.
    pub(crate) http: HttpTally,
    /// Objects that come and go, and what is left of them.
    pub(crate) objects: ObjectTally,
    view: RwLock<Option<Arc<View>>>,
    /// What the view follows, whole.
    charter: RwLock<Option<Arc<Charter>>>,
    verification: Mutex<Verification>,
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
        (generation, disk, life): (BootGeneration, DiskId, u64),
        clock: Clock,
        commit: &'static str,
    ) -> Self {
        let inboxes = (0..config.shards).map(|_| Arc::new(Inbox::default())).collect();
        let space = DiskSpace::new(&config.data_dir, config.storage.disk_reserve);
        Self {
            commit,
            config,
            node,
            cluster,
            generation,
            disk,
            life,
            life_renewals: AtomicU32::new(0),
            clock,
            inboxes,
            reach: Arc::default(),
            admission: Admission::default(),
            walls: MemberWalls::default(),
            purses: Purses { answers: Purse::new(ANSWER_BYTES_MAX), begun: Purse::new(BEGUN_BYTES_MAX) },
            space,
            renewal: Arc::default(),
            disk_numbers: Arc::default(),
            process: ProcessSample::default(),
            http: HttpTally::default(),
            objects: ObjectTally::default(),
            view: RwLock::new(None),
            charter: RwLock::new(None),
            verification: Mutex::new(Verification::Verified),
            access_keys: RwLock::default(),
            links: Mutex::default(),
            gossip: OnceLock::new(),
        }
    }

    /// The cluster as this node sees it; none while it waits to be created.
    pub(crate) fn view(&self) -> Option<Arc<View>> {
        self.view.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn adopt(&self, view: Arc<View>) {
        *self.view.write().unwrap_or_else(PoisonError::into_inner) = Some(view);
    }

    /// Who is a member and who is to own what; none while this node waits to be created.
    pub(crate) fn charter(&self) -> Option<Arc<Charter>> {
        self.charter.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The charter is on the disk: this node goes by it.
    pub(crate) fn set_charter(&self, charter: Charter) {
        *self.charter.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(charter));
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
    pub(crate) fn change_view(&self, change: impl FnOnce(&View) -> View) {
        let Some(view) = self.view() else { return };
        let next = Arc::new(change(&view));
        self.adopt(next.clone());
        for inbox in &self.inboxes {
            inbox.push(Input::View(next.clone()));
        }
    }

    pub(crate) fn verification(&self) -> Verification {
        *self.verification.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the standing, for all shards.
    pub(crate) fn set_verification(&self, verification: Verification) {
        *self.verification.lock().unwrap_or_else(PoisonError::into_inner) = verification;
        for inbox in &self.inboxes {
            inbox.push(Input::Unverified(verification != Verification::Verified));
        }
    }

    /// Has the shards account for requests that take this long.
    pub(crate) fn account_for_slow(&self, threshold: Option<Duration>) {
        for inbox in &self.inboxes {
            inbox.push(Input::SlowRequests(threshold));
        }
    }

    /// Measures the disk, and tells the shards what they do not know: there are none before the node is a member, and
    /// with plenty of room they need no numbers.
    pub(crate) fn look_at_disk(&self) {
        let (before, _) = self.space.seen();
        let (room, space) = self.space.look();
        if self.view().is_none() || (room, before) == (Room::Plenty, Room::Plenty) {
            return;
        }
        for inbox in &self.inboxes {
            inbox.push(Input::Room(room, space));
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
    pub(crate) fn end_links(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut links).retain(|node, link| {
            let stays = is_member(*node);
            if !stays {
                link.stop();
            }
            stays
        });
    }

    /// A member greeted this node, so it can be greeted now: the way there need not wait for what it waits for, nor go
    /// on with a process that is gone.
    pub(crate) fn greeted_by(&self, peer: &Peer) {
        let link = peer.node().and_then(|node| self.links().get(&node).cloned());
        if let Some(link) = link {
            link.greeted(peer.hello().process_id());
        }
    }

    /// The members begin to talk about each other. Only the first call counts.
    pub(crate) fn begin_gossip(&self, gossip: Gossip) {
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
            process: self.life,
            shard_ports: (0..self.config.shards).map(port).collect(),
            layouts,
            features: Hello::LAYOUTS | Hello::MOVES | Hello::TABLES | Hello::ACCESS_KEYS,
        }
    }

    /// Asks a shard of this node, as a client would over QUIC.
    pub(crate) async fn ask(&self, who: &Visitor, question: (Kind, Bytes), budget: Duration) -> Result<Frame, Failure> {
        let ticket = self.admission.of_visitor(who).admit(question.1.len())?;
        self.ask_with(ticket, question, budget, |header| header).await
    }

    /// The same for a data model that has its ticket. It may write to its own tables.
    pub(crate) async fn ask_as_model(
        &self,
        ticket: Ticket,
        question: (Kind, Bytes),
        budget: Duration,
    ) -> Result<Frame, Failure> {
        self.ask_with(ticket, question, budget, Header::as_by_model).await
    }

    async fn ask_with(
        &self,
        ticket: Ticket,
        (kind, body): (Kind, Bytes),
        budget: Duration,
        mark: fn(Header) -> Header,
    ) -> Result<Frame, Failure> {
        let view = self.view().ok_or_else(|| {
            let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
            Failure::new(FailureCode::Uninitialised, text)
        })?;
        let shard = shard_of(&view, kind, &body, self.inboxes.len());
        let inbox = self.inboxes.get(shard).or(self.inboxes.first()).expect("a node has at least one shard");
        let budget_ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX).max(1);
        let frame = Frame::new(mark(Header::new(kind, 0, budget_ms, view.layout.id())), body);
        let (answer, answered) = oneshot::channel();
        let (reply_to, arrived) = (ReplyTo::Door(answer, ticket), self.clock.now().instant);
        inbox.push(Input::Request { reply_to, frame, arrived });
        match tokio::time::timeout(budget + SLACK, answered).await {
            Ok(Ok(frame)) => Ok(frame),
            Ok(Err(_)) => Err(Failure::new(FailureCode::Stopping, "this node is stopping; ask another one")),
            Err(_) => Err(Failure::new(
                FailureCode::TimedOut,
                format!("the shard did not answer in {} ms; a write may still surface", budget.as_millis()),
            )),
        }
    }

    /// Requests, and answers to them, that there was no room for.
    pub(crate) fn refused(&self) -> u64 {
        let purses = self.purses.answers.refused() + self.purses.begun.refused();
        self.admission.refused() + purses + self.http.refused().load(Ordering::Relaxed)
    }

    /// What the shards say about themselves now; one that does not answer within a second is left out.
    pub(crate) async fn reports(&self) -> Vec<ShardReport> {
        let mut reports = Vec::with_capacity(self.inboxes.len());
        for inbox in &self.inboxes {
            let (tell, told) = oneshot::channel();
            inbox.push(Input::Report(tell));
            if let Ok(Ok(report)) = tokio::time::timeout(Duration::from_secs(1), told).await {
                reports.push(report);
            }
        }
        reports
    }

    /// How this node sees itself.
    pub(crate) fn status(&self) -> NodeStatus {
        let view = self.view();
        let (room, space) = self.space.seen();
        let copies = self.copies();
        // Before the shards say anything, what the layout gives it.
        let planned = || view.as_ref().map_or(0, |view| view.layout.owned_by(self.node).count());
        let partitions = copies.partitions.unwrap_or_else(planned);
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
            room: room.as_str().to_owned(),
            disk_free: space.free,
            disk_reserve: space.reserve,
            stored_bytes: self.disk_numbers.item_bytes(),
            hints: copies.hints,
            hint_bytes: copies.hint_bytes,
            in_sync_ms: copies.in_sync.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            never_in_sync: copies.never_in_sync,
            clock_error_ms: self.walls.error(self.clock.now()),
            uptime_s: self.clock.uptime().as_secs(),
            generation: self.generation,
            peers: view.map(|view| self.peers(&view)).unwrap_or_default(),
        }
    }

    /// What the shards have pinned up: nobody is waited for.
    fn pinned(&self) -> impl Iterator<Item = (u16, Arc<ShardReport>)> {
        (0..).zip(&self.inboxes).filter_map(|(shard, inbox)| Some((shard, inbox.pinboard().newest()?)))
    }

    fn copies(&self) -> Copies {
        let now = self.clock.instant();
        let mut copies = Copies { in_sync: Some(Duration::ZERO), ..Copies::default() };
        let (mut partitions, mut reports) = (0, 0);
        for (_, report) in self.pinned() {
            reports += 1;
            let (hints, hint_bytes) = report.hints;
            copies.hints += hints;
            copies.hint_bytes += hint_bytes;
            for (_, since) in &report.in_sync {
                partitions += 1;
                copies.never_in_sync += u32::from(since.is_none());
                let age = since.map(|since| now.since(since));
                copies.in_sync = copies.in_sync.zip(age).map(|(oldest, age)| oldest.max(age));
            }
        }
        copies.in_sync = copies.in_sync.filter(|_| partitions > 0);
        copies.partitions = (reports == self.inboxes.len()).then_some(partitions);
        copies
    }

    /// What this node has of the partitions, and what moves here.
    pub(crate) fn moves(&self) -> NodeMoves {
        let layout = self.view().map(|view| view.layout.id()).unwrap_or_default();
        let sizes: BTreeMap<_, _> = self.disk_numbers.numbers().partitions.into_iter().collect();
        let mut copies = Vec::new();
        for (_, report) in self.pinned() {
            let mut moves: BTreeMap<_, _> = report.moves.iter().map(|of| (of.partition, of)).collect();
            let held = report.in_sync.iter().map(|(partition, _)| *partition);
            let all: std::collections::BTreeSet<_> = held.chain(moves.keys().copied()).collect();
            copies.extend(all.into_iter().map(|partition| {
                let moving = moves.remove(&partition);
                PartitionCopy {
                    partition,
                    bytes: sizes.get(&partition).copied().unwrap_or_default(),
                    part: name_of_part(moving.map_or(Part::Owner, |of| of.part)).to_owned(),
                    moves: moving.is_some(),
                    waits_for: moving.map(|of| of.waits_for.clone()).unwrap_or_default(),
                }
            }));
        }
        copies.sort_by_key(|copy| copy.partition);
        NodeMoves { layout, copies }
    }

    /// What the shards have counted.
    pub(crate) fn counts(&self) -> NodeCounts {
        NodeCounts { shards: self.pinned().map(|(shard, report)| report.counts(shard)).collect() }
    }

    fn peers(&self, view: &View) -> Vec<PeerStatus> {
        let links = self.links();
        let others = view.roster.members().iter().filter(|member| member.id != self.node);
        let status = |member: &quorate_protocol::ring::Member| {
            let link = links.get(&member.id).map(Link::status);
            let controlled = link.as_ref().is_some_and(|link| link.up);
            let connected = controlled && self.reach.is_whole(member.id, self.inboxes.len());
            let error = match controlled {
                true => Some("the control link is up, the links of the shards are being made".to_owned()),
                false => link.and_then(|link| link.last_error),
            };
            PeerStatus {
                node: member.id,
                name: member.name.clone(),
                address: member.address,
                connected,
                error: match connected {
                    true => self.gossip().and_then(|gossip| gossip.difference(member.id)),
                    false => error,
                },
                standing: self.gossip().and_then(|gossip| gossip.standing(member.id)).map_or("", name_of).to_owned(),
            }
        };
        others.map(status).collect()
    }
}

/// How the copies of all shards are.
#[derive(Debug, Default)]
struct Copies {
    hints: u64,
    hint_bytes: u64,
    /// How long ago all of them agreed with the other owners'; none while that is not known of all.
    in_sync: Option<Duration>,
    never_in_sync: u32,
    /// How many partitions there are; none while a shard has not said.
    partitions: Option<usize>,
}

/// What a node is to a partition, as people and scripts see it.
pub(crate) const fn name_of_part(part: Part) -> &'static str {
    match part {
        Part::Owner => "owner",
        Part::Joining => "joining",
        Part::Guest => "guest",
        Part::Leaving => "leaving",
        Part::Stranger => "stranger",
    }
}

/// Beyond a request's own budget: the shard answers at its deadline, and this only catches one that does not.
const SLACK: Duration = Duration::from_secs(1);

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
