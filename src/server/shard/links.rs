//! A shard's links to the shards of its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_frontend::spawn_transient;
use quorate_pki::tls::quic_client_config;
use quorate_pki::verifier::ExpectedNode;
use quorate_pki::{CredentialsWatch, ReloadableCredentials, Role};
use quorate_protocol::latency::{LinkEvent, LinkStats};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Frame, ProcessId};
use quorate_shard::LinkMesh;
use quorate_transport::memory_budget::ClientQuota;
use quorate_transport::{
    ConnectOptions, ConnectionPurpose, Link, LinkOptions, LinkOwner, Peer, SendError, SessionOptions, StreamClass,
    TransportStats, client_config,
};

use crate::limits::NodeLimits;
use crate::peers::Peers;
use crate::state::cluster::ClusterState;
use crate::state::inbox::{Inbox, ShardInput};

/// The QUIC endpoint, credentials and input queue that all of a shard's outgoing connections to peers share.
#[derive(Debug, Clone)]
pub(crate) struct LinkContext {
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) credentials: ReloadableCredentials,
    pub(crate) peers: Arc<Peers>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) stats: Arc<TransportStats>,
    pub(crate) inbox: Arc<Inbox>,
    /// The index of the local shard that owns the outgoing connections.
    pub(crate) shard: usize,
}

/// The reconnecting QUIC connections from one local shard to the shards of one peer.
#[derive(Debug)]
struct PeerLinks {
    id: NodeId,
    mesh: LinkMesh,
    /// The links, by the number of the peer's shard.
    links: BTreeMap<usize, Link>,
    /// The shards whose links have last reported that they are up.
    connected: BTreeSet<usize>,
    was_up: bool,
}

impl PeerLinks {
    fn is_up(&self) -> bool {
        !self.links.is_empty() && self.connected.len() == self.links.len()
    }

    /// Changes the mesh, and stops the links that the local `shard` does not have in the new one.
    fn set_mesh(&mut self, mesh: LinkMesh, shard: usize) {
        self.mesh = mesh;
        for (target, link) in self.links.extract_if(.., |target, _| mesh.targets(shard).all(|linked| linked != *target))
        {
            link.stop();
            self.connected.remove(&target);
        }
    }
}

/// The outgoing connections of one shard to all peers. A peer counts as up only if all of those to it are up.
#[derive(Debug)]
pub(crate) struct ShardLinks {
    cx: LinkContext,
    peers: Vec<PeerLinks>,
}

impl ShardLinks {
    pub(crate) fn new(cx: LinkContext, view: &View) -> Self {
        let mut links = Self { cx, peers: Vec::new() };
        links.update_view(view);
        links
    }

    /// Updates the shard's peer list and closes its connections to removed members. Members that are new or changed
    /// address are connected later, when their gossip connection reports their ports.
    pub(crate) fn update_view(&mut self, view: &View) {
        for (index, id) in view.nodes().iter().enumerate() {
            match self.peers.get_mut(index) {
                Some(peer) if !view.registry.is_member(*id) => {
                    std::mem::take(&mut peer.links).values().for_each(Link::stop);
                    self.cx.peers.reachability.set_links(*id, self.cx.shard, Vec::new());
                }
                Some(_) => {}
                None => self.peers.push(PeerLinks {
                    id: *id,
                    mesh: LinkMesh::full(0),
                    links: BTreeMap::new(),
                    connected: BTreeSet::new(),
                    was_up: false,
                }),
            }
        }
    }

    /// Opens a reconnecting QUIC connection to each target in `mesh`, keeping existing connections to the same
    /// process. Requires a Tokio runtime. Returns whether the peer is up, if a new shard count has changed that.
    pub(crate) fn open(
        &mut self,
        peer: PeerIndex,
        ports: &[SocketAddr],
        mesh: LinkMesh,
        process: ProcessId,
    ) -> Option<bool> {
        let cx = self.cx.clone();
        let state = self.peers.get_mut(peer.as_index())?;
        state.set_mesh(mesh, cx.shard);
        for (shard, &address) in mesh.targets(cx.shard).filter_map(|shard| Some((shard, ports.get(shard)?))) {
            match state.links.get(&shard) {
                Some(link) => {
                    link.set_address(address.into());
                    link.on_inbound_session(process);
                }
                None => drop(state.links.insert(shard, start_link(&cx, state.id, address, peer, shard))),
            }
        }
        cx.peers.reachability.set_links(state.id, cx.shard, state.links.values().cloned().collect());
        // The remaining links may have reconnected already, and then report nothing more.
        let now_up = state.is_up();
        cx.peers.reachability.set(state.id, cx.shard, now_up);
        (std::mem::replace(&mut state.was_up, now_up) != now_up).then_some(now_up)
    }

    /// Replaces the connections to a member that were opened before it changed to the certificate of `inbound`.
    pub(crate) fn on_inbound_certificate(&self, inbound: &Peer) {
        let member = self.peers.iter().filter(|peer| Some(peer.id) == inbound.node());
        member.flat_map(|peer| peer.links.values()).for_each(|link| link.on_inbound_certificate(inbound));
    }

    /// Records that the connection to one shard of a peer went up or down. Returns `Some(false)` for every disconnect,
    /// and `Some(true)` when all connections to the peer have come up. Returns `None` if the local shard needs no
    /// notification.
    pub(crate) fn set_link_state(&mut self, peer: PeerIndex, shard: usize, up: bool) -> Option<bool> {
        let state = self.peers.get_mut(peer.as_index())?;
        state.mesh.targets(self.cx.shard).find(|target| *target == shard)?;
        if up {
            state.connected.insert(shard);
        } else {
            state.connected.remove(&shard);
        }
        let now_up = state.is_up();
        // Report every disconnect, even if the link is already up again, because frames in flight were lost.
        let changed = now_up != state.was_up || (!up && !now_up);
        state.was_up = now_up;
        self.cx.peers.reachability.set(state.id, self.cx.shard, now_up);
        changed.then_some(now_up)
    }

    /// Returns the measurements of the connections to `peer`, or `None` if all are down. They share one path, so this
    /// is their shortest round trip and their highest rate.
    pub(crate) fn link_stats(&self, peer: PeerIndex) -> Option<LinkStats> {
        let links = &self.peers.get(peer.as_index())?.links;
        links.values().filter_map(Link::link_stats).reduce(|one, other| LinkStats {
            min_rtt: one.min_rtt.min(other.min_rtt),
            bytes_per_second: one.bytes_per_second.max(other.bytes_per_second),
        })
    }

    /// Returns the measurements of the links to all connected peers.
    pub(crate) fn all_link_stats(&self) -> impl Iterator<Item = (PeerIndex, LinkStats)> {
        let peers = (0..=u16::MAX).map(PeerIndex::new).take(self.peers.len());
        peers.filter_map(|peer| Some((peer, self.link_stats(peer)?)))
    }

    /// Queues a frame for the peer's shard that handles `partition`, without blocking.
    pub(crate) fn send(
        &self,
        peer: PeerIndex,
        partition: PartitionId,
        class: StreamClass,
        frame: Bytes,
    ) -> Result<(), SendError> {
        let state = self.peers.get(peer.as_index()).ok_or(SendError::Closed)?;
        let link = state.mesh.route(self.cx.shard, partition).and_then(|shard| state.links.get(&shard));
        link.ok_or(SendError::Closed)?.send(class, frame)
    }
}

fn start_link(cx: &LinkContext, node: NodeId, address: SocketAddr, peer: PeerIndex, shard: usize) -> Link {
    let owner = ShardLink { cx: cx.clone(), node, peer, shard };
    let options = LinkOptions {
        address: address.into(),
        node,
        session: SessionOptions::new(ConnectionPurpose::Data),
        seed: crate::entropy::seed_u64(),
        gate: Some(cx.inbox.gate()),
        stats: cx.stats.clone(),
    };
    let (link, task) = Link::new(options, owner);
    spawn_transient(task);
    link
}

/// The event handler that forwards a peer connection's replies and state changes to the local shard's inbox.
struct ShardLink {
    cx: LinkContext,
    node: NodeId,
    peer: PeerIndex,
    shard: usize,
}

impl LinkOwner for ShardLink {
    fn queue_quota(&self) -> Option<ClientQuota> {
        Some(self.cx.limits.budgets.member_queues.quota(&Role::Node(self.node)))
    }

    fn connect_options(&self) -> ConnectOptions {
        let crypto = quic_client_config(&self.cx.credentials.current(), ExpectedNode::Node(self.node))
            .expect("credentials are validated for TLS when they are loaded");
        let config = client_config(crypto, ConnectionPurpose::Data);
        ConnectOptions { endpoint: self.cx.endpoint.clone(), config, hello: self.cx.peers.hello() }
    }

    fn authorize(&self, remote: &Peer) -> Result<(), String> {
        self.cx.cluster.snapshot().quarantine.check(remote.node())?;
        self.cx.cluster.format_gate.admit(remote, ConnectionPurpose::Data).map_err(|mismatch| mismatch.to_string())
    }

    fn on_up(&self, _: &Peer) {
        self.cx.inbox.push(ShardInput::Link { peer: self.peer, shard: self.shard, up: true });
    }

    fn on_frame(&self, frame: Frame) {
        if frame.header.reports_late_arrival() {
            self.cx.peers.handle_late_write(self.peer);
        }
        self.cx.inbox.push(ShardInput::Reply { peer: self.peer, frame });
    }

    fn on_link_event(&self, event: LinkEvent) {
        self.cx.inbox.push(ShardInput::LinkEvent { peer: self.peer, event });
    }

    fn on_down(&self, _reason: &str) {
        self.cx.inbox.push(ShardInput::Link { peer: self.peer, shard: self.shard, up: false });
    }

    fn reloads(&self) -> Option<CredentialsWatch> {
        Some(self.cx.credentials.subscribe())
    }
}
