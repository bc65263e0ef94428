//! A fake cluster for tests, with real QUIC on loopback, real certificates and in-memory storage.
//!
//! Every running node applies a put immediately, so all owners return the same data. Faults are injected through a
//! node's [`Behavior`], and the cluster logs every data request.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    clippy::panic,
    clippy::unwrap_used,
    clippy::wildcard_imports,
    reason = "a test fixture"
)]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_model::registers::test_util::evaluate;
use quorate_pki::tls::quic_server_config;
use quorate_pki::{Authority, CertTime, Credentials, Identity, Role};
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::register::RegisterState;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{ClusterMetadata, KeyHash, Layout, Member, RingParameters, Roster, Tables, partition_of};
use quorate_protocol::types::*;
use quorate_protocol::version;
use quorate_protocol::version::{
    ConflictPolicy, Dot, ItemHeader, Lifetime, Siblings, TokenKey, TokenKeys, Version, WriteOrigin,
};
use quorate_protocol::wire::*;
use quorate_transport::server_session::failure_frame;
use quorate_transport::{
    CloseCode, ConnectionPurpose, FrameSender, Peer, SessionOptions, TransportStats, accept, bind, server_config,
};

use crate::{wall_clock_now, *};

pub const CLUSTER: ClusterId = ClusterId::new(7);
const HOUR: Duration = Duration::from_secs(3600);
const KEYS: TokenKeys = TokenKeys { current: TokenKey::new(1, [1; 16]), previous: None };
const SEED: u64 = 99;
const PARTITIONS: u32 = 8;
/// Time after which a waiting test fails.
const DEADLINE: Duration = Duration::from_secs(30);

/// Awaits `future`, and panics with the description `what` if it exceeds the test deadline.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(DEADLINE, future).await;
    output.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?} waiting for: {what}"))
}

/// Waits until the condition holds.
pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    within(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

/// The way in which a fake node handles data requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Behavior {
    #[default]
    Healthy,
    /// Applies the next write, then closes the connection instead of replying.
    DropsNextReply,
    /// Rejects every request with this code.
    Rejects(FailureCode),
    /// Rejects only the next request.
    RejectsNext(FailureCode),
    /// Receives requests but never replies.
    Unresponsive,
    /// Returns values with invalid checksums.
    CorruptsValues,
    /// The fake node marks its replies as if it had forwarded the request to another coordinator.
    Forwards,
}

/// A data request that a fake node received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedRequest {
    pub node: NodeId,
    pub shard: usize,
    pub kind: Kind,
    pub write_id: Option<WriteId>,
    pub is_repeat: bool,
    pub layout_hash: u64,
    pub receiver_deadline: Option<WallTime>,
}

/// A test node with in-memory storage and configurable faults.
pub struct FakeNode {
    pub id: NodeId,
    pub name: String,
    address: Mutex<SocketAddr>,
    pub behavior: Mutex<Behavior>,
    pub items: Mutex<BTreeMap<Bytes, Siblings>>,
    endpoints: Mutex<Vec<quinn::Endpoint>>,
    pub spec: Mutex<Option<ClusterSpec>>,
    pub is_unverified: AtomicBool,
    pub has_latest_formats: AtomicBool,
}

impl FakeNode {
    pub fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
    }

    /// Returns the node's index in the cluster's node list.
    pub fn index(&self) -> usize {
        usize::try_from(self.id.as_u128() - 1).unwrap()
    }

    /// Closes all connections and releases the node's ports.
    pub fn stop(&self) {
        for endpoint in self.endpoints.lock().unwrap().drain(..) {
            endpoint.close(CloseCode::Done.as_var_int(), b"stopped by the test");
        }
    }

    fn is_running(&self) -> bool {
        !self.endpoints.lock().unwrap().is_empty()
    }
}

/// A handle that pauses and resumes a fake node's thread, like SIGSTOP and SIGCONT.
///
/// While the node is paused, the kernel queues its packets and nothing acknowledges them. Dropping the handle ends the
/// thread.
#[derive(Default)]
pub struct PauseHandle(Arc<PauseGate>);

/// The run state of a fake node's pausable thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ThreadState {
    #[default]
    Starting,
    Running,
    PauseRequested,
    Paused,
    ExitRequested,
}

/// The shared state through which a test pauses a fake node's thread.
#[derive(Default)]
struct PauseGate(Mutex<ThreadState>, std::sync::Condvar);

impl PauseGate {
    fn set(&self, state: ThreadState) {
        *self.0.lock().unwrap() = state;
        self.1.notify_all();
    }

    fn wait_for(&self, state: ThreadState) {
        let waited = self.1.wait_timeout_while(self.0.lock().unwrap(), DEADLINE, |now| *now != state).unwrap();
        assert!(!waited.1.timed_out(), "expected the node's thread to be {state:?}, found {:?}", *waited.0);
    }

    /// Blocks while the node is paused. Returns `false` if the thread should exit.
    fn wait_while_paused(&self) -> bool {
        let mut state = self.0.lock().unwrap();
        if *state == ThreadState::PauseRequested {
            *state = ThreadState::Paused;
            self.1.notify_all();
        }
        while *state == ThreadState::Paused {
            state = self.1.wait(state).unwrap();
        }
        *state != ThreadState::ExitRequested
    }
}

impl PauseHandle {
    /// Pauses the node. It does nothing between the return of this call and [`PauseHandle::resume`].
    pub fn pause(&self) {
        self.0.set(ThreadState::PauseRequested);
        self.0.wait_for(ThreadState::Paused);
    }

    pub fn resume(&self) {
        self.0.set(ThreadState::Running);
    }
}

impl Drop for PauseHandle {
    fn drop(&mut self) {
        self.0.set(ThreadState::ExitRequested);
    }
}

/// A cluster of in-memory fake nodes for client tests.
pub struct FakeCluster {
    pub authority: Authority,
    pub nodes: Vec<Arc<FakeNode>>,
    pub view: Mutex<ViewReply>,
    pub log: Mutex<Vec<LoggedRequest>>,
    /// The milliseconds by which the nodes' clocks are ahead when they write linearizable items.
    pub clock_offset: AtomicI64,
    counter: AtomicU64,
}

impl FakeCluster {
    /// Starts three nodes with two shards each, and N=3, R=2, W=2.
    pub async fn start() -> Arc<Self> {
        Self::start_with_nodes(3).await
    }

    /// Starts `count` nodes with N=3.
    pub async fn start_with_nodes(count: u128) -> Arc<Self> {
        let authority = Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap();
        // Reserve each node's port until it starts, or a shard of an earlier node could take it.
        let sockets: Vec<_> =
            (0..count).map(|_| std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
        let nodes = (1..=count).zip(&sockets).map(|(number, socket)| {
            Arc::new(FakeNode {
                id: NodeId::new(number),
                name: format!("n{number}"),
                address: Mutex::new(socket.local_addr().unwrap()),
                behavior: Mutex::default(),
                items: Mutex::default(),
                endpoints: Mutex::default(),
                spec: Mutex::default(),
                is_unverified: AtomicBool::default(),
                has_latest_formats: AtomicBool::default(),
            })
        });
        let nodes: Vec<_> = nodes.collect();
        let view = Mutex::new(view_of(&nodes, ""));
        let cluster =
            Arc::new(Self { authority, nodes, view, log: Mutex::default(), clock_offset: 0.into(), counter: 0.into() });
        for (node, socket) in cluster.nodes.clone().into_iter().zip(sockets) {
            drop(socket);
            cluster.run(&node, 2).await;
        }
        cluster
    }

    /// Changes the layout by renaming the zone of the first node.
    pub fn rezone(&self, zone: &str) {
        *self.view.lock().unwrap() = view_of(&self.nodes, zone);
    }

    pub fn layout(&self) -> Layout {
        let view = self.view.lock().unwrap();
        Layout::verified(&view.roster, view.parameters, view.layout).unwrap()
    }

    pub fn credentials(&self, role: Role) -> Credentials {
        let leaf = self.authority.issue("x", role, HOUR, CertTime::now()).unwrap();
        Credentials::from_leaf(&self.authority, &leaf, CertTime::now()).unwrap()
    }

    pub fn options(&self) -> ClientOptions {
        let credentials = self.credentials(Role::client("app").unwrap());
        let mut options = ClientOptions::new(self.addresses(), credentials);
        // The nodes may share two cores with other tests.
        options.timeouts.request = Duration::from_secs(10);
        options
    }

    pub async fn client(&self) -> Client {
        within("a view", Client::connect(self.options())).await.unwrap()
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| *node.address.lock().unwrap()).collect()
    }

    /// Sets the behavior of all nodes.
    pub fn set_behavior(&self, behavior: &Behavior) {
        self.nodes.iter().for_each(|node| node.set_behavior(behavior.clone()));
    }

    /// Returns the owners of an address, starting with the preferred coordinator.
    pub fn owners(&self, address: &Address) -> Vec<Arc<FakeNode>> {
        let layout = self.layout();
        let owners = layout.owners(partition(address));
        owners.map(|id| self.nodes.iter().find(|node| node.id == id).unwrap().clone()).collect()
    }

    /// Returns the nodes that do not own an address.
    pub fn non_owners(&self, address: &Address) -> Vec<Arc<FakeNode>> {
        let owners = self.owners(address);
        self.nodes.iter().filter(|node| owners.iter().all(|owner| owner.id != node.id)).cloned().collect()
    }

    /// Clears the request log and returns its entries of the given kind.
    pub fn take_requests(&self, kind: Kind) -> Vec<LoggedRequest> {
        let mut log = self.log.lock().unwrap();
        std::mem::take(&mut *log).into_iter().filter(|request| request.kind == kind).collect()
    }

    /// Starts a node's control endpoint at its address, and `shards` shard endpoints on free ports.
    pub async fn run(self: &Arc<Self>, node: &Arc<FakeNode>, shards: usize) {
        let credentials = self.credentials(Role::Node(node.id));
        let endpoint = |address, purpose| {
            let config = server_config(quic_server_config(&credentials).unwrap(), purpose);
            bind(address, Some(config), None)
        };
        let address = *node.address.lock().unwrap();
        // The port of a node that was stopped is free as soon as its last connection has drained.
        let control = within("the node's port", async {
            loop {
                match endpoint(address, ConnectionPurpose::Control) {
                    Ok(endpoint) => return endpoint,
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
        })
        .await;
        let loopback = (Ipv4Addr::LOCALHOST, 0).into();
        let data: Vec<_> = (0..shards).map(|_| endpoint(loopback, ConnectionPurpose::Data).unwrap()).collect();
        let hello = Hello {
            node: Some(node.id),
            generation: BootGeneration::new(1),
            disk: DiskId::new(1),
            shard_ports: data.iter().map(|endpoint| endpoint.local_addr().unwrap().port()).collect(),
            ..Hello::of_client(CLUSTER)
        };
        *node.endpoints.lock().unwrap() = data.iter().chain([&control]).cloned().collect();
        self.serve(node, control, ConnectionPurpose::Control, 0, &hello);
        for (shard, endpoint) in data.into_iter().enumerate() {
            self.serve(node, endpoint, ConnectionPurpose::Data, shard, &hello);
        }
    }

    /// Restarts a node on a dedicated thread that can be paused.
    pub async fn run_on_own_thread(self: &Arc<Self>, node: &Arc<FakeNode>) -> PauseHandle {
        node.stop();
        let cluster = self.clone();
        let node = node.clone();
        let pause = PauseHandle::default();
        let gate = pause.0.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                cluster.run(&node, 2).await;
                gate.set(ThreadState::Running);
                while gate.wait_while_paused() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        });
        // Do not block: the node's old endpoints need this runtime to release their ports.
        wait_until("the node's thread to start", || *pause.0.0.lock().unwrap() == ThreadState::Running).await;
        pause
    }

    fn serve(
        self: &Arc<Self>,
        node: &Arc<FakeNode>,
        endpoint: quinn::Endpoint,
        purpose: ConnectionPurpose,
        shard: usize,
        hello: &Hello,
    ) {
        let cluster = self.clone();
        let node = node.clone();
        let hello = hello.clone();
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let cluster = cluster.clone();
                let node = node.clone();
                let hello = hello.clone();
                tokio::spawn(async move {
                    let policy = |_: &Identity| Ok(());
                    let accepted =
                        accept(incoming, &hello, &policy, SessionOptions::new(purpose), &TransportStats::default())
                            .await;
                    let Ok(session) = accepted else { return };
                    let purpose = session.purpose();
                    let handler = move |peer: &Peer, sender: &FrameSender, frame: Frame| match purpose {
                        ConnectionPurpose::Control => cluster.handle_control(&node, sender, &frame),
                        ConnectionPurpose::Data | ConnectionPurpose::Client => {
                            cluster.handle_data(&node, shard, peer, sender, &frame);
                        }
                    };
                    session.serve(None, Arc::default(), handler).await;
                });
            }
        });
    }

    fn handle_control(&self, node: &FakeNode, sender: &FrameSender, frame: &Frame) {
        let state = |spec: Option<ClusterSpec>| NodeState { node: node.id, name: node.name.clone(), spec };
        let (kind, body) = match frame.kind().unwrap() {
            Kind::Ping => (Kind::Pong, wall_clock_now().as_millis().to_be_bytes().to_vec().into()),
            Kind::View => {
                let view = self.view.lock().unwrap();
                let layout = Layout::initial(&view.roster, view.parameters).unwrap();
                let reply =
                    ViewWithLayout { view: view.clone(), layout: layout.to_record(), revoked: RevokedNodes::default() };
                (Kind::ViewReply, encode_control(&reply))
            }
            Kind::Status => (Kind::StatusReply, status_of(node).encode()),
            Kind::Stats => (Kind::StatsReply, encode_control(&NodeStatsReply::default())),
            Kind::State => (Kind::StateReply, encode_control(&state(node.spec.lock().unwrap().clone()))),
            Kind::Reach => (Kind::ReachReply, encode_control(&Vec::<(NodeId, String)>::new())),
            Kind::Tables => (Kind::TablesReply, Tables::default().to_record()),
            Kind::Metadata => {
                let roster = self.view.lock().unwrap().roster.clone();
                (Kind::MetadataReply, ClusterMetadata::initial(&roster, self.layout()).unwrap().to_record().into())
            }
            Kind::Create | Kind::Join => {
                let spec = match frame.kind() {
                    Some(Kind::Create) => decode_control::<CreateRequest>(&frame.body, "create").unwrap().spec,
                    _ => decode_control::<JoinRequest>(&frame.body, "join").unwrap().spec,
                };
                *node.spec.lock().unwrap() = Some(spec.clone());
                (Kind::Created, encode_control(&state(Some(spec))))
            }
            other => panic!("{other:?} on a control endpoint"),
        };
        let header = Header::new(kind, frame.header.correlation, 0, self.layout().id());
        sender.try_send(Frame::new(header, body).to_bytes()).unwrap();
    }

    fn handle_data(&self, node: &FakeNode, shard: usize, peer: &Peer, sender: &FrameSender, frame: &Frame) {
        let kind = frame.kind().unwrap();
        if kind == Kind::Ping {
            if *node.behavior.lock().unwrap() != Behavior::Unresponsive {
                let header = Header::new(Kind::Pong, frame.header.correlation, 0, self.layout().id());
                let now = wall_clock_now().as_millis().saturating_add_signed(self.clock_offset.load(Ordering::Relaxed));
                let body = Bytes::from([&frame.body[..], &now.to_be_bytes()].concat());
                sender.try_send(Frame::new(header, body).to_bytes()).ok();
            }
            return;
        }
        let put = (kind == Kind::Put).then(|| PutRequest::decode(frame.body.clone()).unwrap());
        let update = (kind == Kind::Update).then(|| UpdateRequest::decode(frame.body.clone()).unwrap());
        let write_id = put.as_ref().map(|put| put.write_id).or(update.as_ref().map(|update| update.write_id));
        let is_repeat = frame.header.is_repeat();
        let receiver_deadline = update.as_ref().and_then(|update| update.receiver_deadline);
        let logged = LoggedRequest {
            node: node.id,
            shard,
            kind,
            write_id,
            is_repeat,
            layout_hash: frame.header.layout_hash,
            receiver_deadline,
        };
        self.log.lock().unwrap().push(logged);
        let behavior = node.behavior.lock().unwrap().clone();
        let layout = self.layout().id();
        let reject = |code| {
            let failure = Failure::new(code, format!("injected {code:?} failure"));
            sender.try_send(failure_frame(frame.header.correlation, &failure)).unwrap();
        };
        match behavior {
            Behavior::Unresponsive => return,
            Behavior::Rejects(code) => return reject(code),
            Behavior::RejectsNext(code) => {
                node.set_behavior(Behavior::Healthy);
                return reject(code);
            }
            Behavior::Healthy | Behavior::DropsNextReply | Behavior::CorruptsValues | Behavior::Forwards => {}
        }
        if frame.header.layout_number != 0
            && !frame.header.has_layout(layout)
            && behavior == Behavior::Healthy
            && kind == Kind::Put
        {
            return reject(FailureCode::Stale);
        }
        let request = frame.body.clone();
        let (reply_kind, body) = match kind {
            Kind::Put => (Kind::PutReply, self.apply(node, &put.unwrap()).to_body()),
            Kind::Update => match self.update(&update.unwrap(), is_repeat) {
                Ok(reply) => (Kind::UpdateReply, reply.to_body()),
                Err(code) => return reject(code),
            },
            Kind::Get => {
                (Kind::GetReply, get(node, &GetRequest::decode(request).unwrap().address, &behavior).to_body())
            }
            Kind::Range => (Kind::RangeReply, range(node, &RangeRequest::decode(request).unwrap()).to_body()),
            Kind::EmptyPartitions => (Kind::EmptyPartitionsReply, encode_control(&Vec::<PartitionId>::new())),
            Kind::Inspect => (Kind::InspectReply, inspect(node, &InspectRequest::decode(request).unwrap()).to_body()),
            _ => (Kind::ScanReply, list(node, &ScanRequest::decode(request).unwrap()).to_body()),
        };
        if behavior == Behavior::DropsNextReply && kind.is_write() {
            node.set_behavior(Behavior::Healthy);
            return peer.close(CloseCode::Done, "injected connection loss");
        }
        let header = Header::new(reply_kind, frame.header.correlation, 0, layout);
        let header = if behavior == Behavior::Forwards { header.as_forwarded() } else { header };
        let header = if is_repeat { header.as_repeat() } else { header };
        // Like a real node, drop the reply if the stream's queue is full.
        sender.try_send(Frame::new(header, body).to_bytes()).ok();
    }

    /// Writes a linearizable item on all nodes. The lock on the first node's items orders concurrent writes.
    fn update(&self, request: &UpdateRequest, is_repeat: bool) -> Result<UpdateReply, FailureCode> {
        let now = wall_clock_now().as_millis().saturating_add_signed(self.clock_offset.load(Ordering::Relaxed));
        let key = item_key(&request.address);
        let mut items = self.nodes[0].items.lock().unwrap();
        let item = items.entry(key.clone()).or_default();
        let reply = evaluate(item, request, is_repeat, WallTime::from_millis(now));
        for node in &self.nodes[1..] {
            node.items.lock().unwrap().insert(key.clone(), item.clone());
        }
        reply
    }

    fn apply(&self, node: &FakeNode, put: &PutRequest) -> PutReply {
        let key = item_key(&put.address);
        let mut item = node.items.lock().unwrap().get(&key).cloned().unwrap_or_default();
        let seen = match (put.mode, put.token.is_empty()) {
            (WriteMode::DeleteCurrent | WriteMode::Replace, _) => version::CausalContext::of(&item),
            (_, true) => version::CausalContext::default(),
            (_, false) => version::CausalContext::from_token(&put.token, &put.address, &KEYS).unwrap(),
        };
        let dot = if let Some(known) = item.versions_of(put.write_id).next() {
            known.dot
        } else {
            let dot = Dot::new(ActorId::new(5), self.counter.fetch_add(1, Ordering::Relaxed) + 1);
            let tombstone = put.mode.is_delete();
            let hlc = Hlc::ZERO.tick(WallTime::from_millis(1000 + dot.counter()));
            let origin =
                WriteOrigin { preserved_time: put.preserved_time, ..WriteOrigin::new(put.write_id, put.checksum) };
            let lifetime = Lifetime::until(put.expires_at.resolve(wall_clock_now()));
            let version = Version { tombstone, lifetime, ..Version::new(dot, hlc, origin, put.value.clone()) };
            assert!(version.has_valid_checksum(&put.address), "the client sent an invalid checksum");
            item.put(&seen, version, ConflictPolicy::Siblings);
            dot
        };
        let mut stored = StoredCopies::default();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            node.items.lock().unwrap().insert(key.clone(), item.clone());
            stored.copies.push(StoredCopy { node: node.id, primary: true, fsynced: true });
        }
        let token = seen.after_write(dot, &item).to_token(&put.address, &KEYS);
        let versions = u16::try_from(item.visible(wall_clock_now()).live.len()).unwrap();
        PutReply { dot, write_id: put.write_id, versions, token, stored }
    }
}

fn view_of(nodes: &[Arc<FakeNode>], zone: &str) -> ViewReply {
    let member = |node: &Arc<FakeNode>| Member {
        id: node.id,
        name: node.name.clone(),
        zone: if node.name == "n1" { zone.to_owned() } else { String::new() },
        weight: 1,
        address: (*node.address.lock().unwrap()).into(),
    };
    let roster = Roster::new(nodes.iter().map(member).collect()).unwrap();
    let parameters = RingParameters { partitions: PARTITIONS, replicas: 3, hash_seed: SEED };
    let layout = Layout::initial(&roster, parameters).unwrap().id();
    ViewReply { cluster: CLUSTER, roster, parameters, layout, read_quorum: 2, write_quorum: 2 }
}

fn status_of(node: &FakeNode) -> NodeStatus {
    let level = if node.has_latest_formats.load(Ordering::Relaxed) { FormatLevel::LATEST } else { FormatLevel::OLDEST };
    NodeStatus {
        node: node.id,
        name: node.name.clone(),
        cluster: Some(CLUSTER),
        partitions: PARTITIONS,
        partitions_total: PARTITIONS,
        shards: 2,
        durability: "os".to_owned(),
        hints: 4,
        hint_bytes: 5_000,
        uptime_s: 1,
        unverified: node.is_unverified.load(Ordering::Relaxed),
        formats: NodeFormats { supported: level, cluster: ClusterFormats::at(level) },
        ..NodeStatus::sample()
    }
}

fn get(node: &FakeNode, address: &Address, behavior: &Behavior) -> GetReply {
    let item = node.items.lock().unwrap().get(&item_key(address)).cloned().unwrap_or_default();
    if address.table().is_linearizable() {
        return RegisterState::of(&item, Hlc::ZERO).read();
    }
    let mut visible = item.visible(wall_clock_now());
    if *behavior == Behavior::CorruptsValues {
        visible.live.iter_mut().for_each(|version| version.origin.checksum ^= 1);
    }
    GetReply { token: visible.context.to_token(address, &KEYS), versions: visible.live, horizon: Hlc::ZERO }
}

/// Returns the causal metadata of the fake node's copy of an item, without the values.
fn inspect(node: &FakeNode, request: &InspectRequest) -> InspectReply {
    let record = node.items.lock().unwrap().get(&item_key(&request.address)).map(Siblings::to_record);
    let found =
        record.map_or(InspectResult::Absent, |record| InspectResult::Header(ItemHeader::extract(&record).unwrap()));
    InspectReply { result: found, unverified: false, hinted: false }
}

/// Answers a range read with all remaining sort keys in one page, and leaves it to the client to read each item.
fn range(node: &FakeNode, request: &RangeRequest) -> EncodedPage {
    assert!(request.until.is_empty() && !request.reverse && !request.after_first, "not supported: {request:?}");
    let mut page = EncodedPage { end: true, last_sort_key: Bytes::new(), items: EncodedItems::default() };
    for (key, _) in node.items.lock().unwrap().range(item_key(&request.first)..) {
        let (_, address) = ItemKey::from_bytes(key.clone()).unwrap().parts().unwrap();
        if (address.table(), address.key()) == (request.first.table(), request.first.key()) {
            page.items.push(address.sort(), None);
        }
    }
    page
}

/// Returns a scan page of at most three keys, so that tests exercise pagination.
fn list(node: &FakeNode, request: &ScanRequest) -> ScanReply {
    let items = node.items.lock().unwrap();
    let matches_request = |key: &&Bytes| {
        let (hash, address) = ItemKey::from_bytes((*key).clone()).unwrap().parts().unwrap();
        **key > request.after
            && partition_of(hash, PARTITIONS.trailing_zeros()) == request.partition
            && (request.table.is_empty() || address.table().as_bytes() == &request.table)
    };
    let mut keys: Vec<Bytes> = items.keys().filter(matches_request).take(4).cloned().collect();
    let more = keys.len() == 4;
    keys.truncate(3);
    let describe = |key: Bytes| {
        let ListedItem { hash, bytes, live, .. } = ListedItem::of(key.clone(), &items[&key].to_record());
        ScannedItem { key, hash: Some(hash), bytes, live }
    };
    ScanReply { more, items: keys.into_iter().map(describe).collect() }
}

pub fn item_key(address: &Address) -> Bytes {
    ItemKey::new(address, KeyHash::of(address, SEED)).as_bytes().clone()
}

pub fn partition(address: &Address) -> PartitionId {
    partition_of(KeyHash::of(address, SEED), PARTITIONS.trailing_zeros())
}

pub fn address(key: &str) -> Address {
    Address::new("default".into(), Bytes::copy_from_slice(key.as_bytes()), Bytes::new()).unwrap()
}
