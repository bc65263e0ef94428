//! This node's connections to other nodes, and what it has learned through them.
//!
//! | Module | Contents |
//! |---|---|
//! | `accept` | The accept loop of a port: handshake, session permit, then serving |
//! | `authorize` | Authorization of members by the roster, and of clients and administrators by certificate |
//! | `rejected_peers` | The nodes that this node keeps rejecting, for the findings |
//! | `membership` | The membership state machine behind a lock |
//! | `reachability` | The members that the shards can reach, for status and readiness |
//! | `peer_clocks` | The wall clock readings that members reported |
//! | `queries` | Read-only requests to other members |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_protocol::control::ControlMessage;
use quorate_protocol::types::{NodeId, WallTime};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Header, Hello, Kind, encode_control};
use quorate_shard::LinkMesh;
use quorate_transport::{Link, Peer, StreamClass};
use tokio::sync::SetOnce;

use self::membership::Gossip;
use self::peer_clocks::PeerClocks;
use self::queries::MemberQueries;
use self::reachability::Reachability;
use self::rejected_peers::RejectedPeers;
use crate::state::cluster::ClusterState;
use crate::state::local::LocalNode;

pub(crate) mod accept;
pub(crate) mod authorize;
pub(crate) mod membership;
pub(crate) mod peer_clocks;
pub(crate) mod queries;
pub(crate) mod reachability;
pub(crate) mod rejected_peers;

/// The bit that marks the correlation ID of a clock ping. The other bits hold the monotonic time of sending, so that a
/// late reply cannot be mistaken for a prompt reply to a later ping.
pub(crate) const CORRELATION_BIT: u64 = 1 << 63;

/// The control links to the other members, with their liveness and their clocks.
#[derive(Debug)]
pub(crate) struct Peers {
    local: Arc<LocalNode>,
    cluster: Arc<ClusterState>,
    /// The outgoing gossip connections to other members. The map is copy-on-write, so that readers such as a metrics
    /// scrape do not block senders.
    links: Mutex<Arc<BTreeMap<NodeId, Link>>>,
    gossip: SetOnce<Gossip>,
    /// The members to which each shard is connected.
    pub(crate) reachability: Arc<Reachability>,
    /// The nodes that this node keeps rejecting.
    pub(crate) rejected: Arc<RejectedPeers>,
    /// The wall-clock readings that other members reported.
    pub(crate) clocks: PeerClocks,
    /// The unanswered requests of the web console to other members.
    pub(crate) queries: MemberQueries,
    /// The errors of the latest lookups of the names in `advertise` and `seeds`.
    resolve_errors: Mutex<Vec<String>>,
}

impl Peers {
    pub(crate) fn new(local: Arc<LocalNode>, cluster: Arc<ClusterState>) -> Self {
        Self {
            local,
            cluster,
            links: Mutex::default(),
            gossip: SetOnce::new(),
            reachability: Arc::default(),
            rejected: Arc::default(),
            clocks: PeerClocks::default(),
            queries: MemberQueries::default(),
            resolve_errors: Mutex::default(),
        }
    }

    /// Returns the `Hello` that this node sends at the start of every connection.
    pub(crate) fn hello(&self) -> Hello {
        let port = |shard| {
            self.local
                .config
                .shard_advertise(shard)
                .map_or(self.local.shard_address(shard).port(), |address| address.port())
        };
        let parameters = self.cluster.view().map(|view| view.layout.parameters());
        Hello {
            version_min: self.cluster.format_gate.prepared_level().protocol_version(),
            version_max: self.local.build.format_level.protocol_version(),
            cluster: Some(self.local.cluster),
            node: Some(self.local.id),
            generation: self.local.generation,
            disk: self.local.disk,
            process: self.local.disk_epoch,
            shard_ports: (0..self.local.config.shard_count()).map(port).collect(),
            hash_seed: parameters.map(|parameters| parameters.hash_seed),
            parameters,
            rejoin_sources: self.cluster.snapshot().quarantine.sources().keys().copied().collect(),
        }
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

    /// Publishes the errors of the latest lookups for status reports, and logs the new ones.
    pub(crate) fn set_resolve_errors(&self, errors: Vec<String>) {
        let mut known = self.resolve_errors.lock();
        for error in errors.iter().filter(|error| !known.contains(error)) {
            tracing::warn!(%error, "a configured host name does not resolve; retrying");
        }
        *known = errors;
    }

    /// Sends this node's cluster metadata to a member, which replies with its own.
    pub(crate) fn send_metadata(&self, member: NodeId) {
        if let Some(metadata) = self.cluster.metadata() {
            self.send(member, &ControlMessage::Metadata(metadata));
        }
    }

    /// Sends a message to a member, or drops it if the control link is down.
    pub(crate) fn send(&self, member: NodeId, message: &ControlMessage) {
        match message {
            ControlMessage::PurgeGossip(gossip) => {
                self.send_request(member, (Kind::PurgeGossip, 0), encode_control(gossip));
            }
            ControlMessage::EpochCheck(check) => {
                self.send_request(member, (Kind::EpochCheck, 1), encode_control(check));
            }
            ControlMessage::Metadata(metadata) => {
                self.send_request(member, (Kind::Metadata, 4), metadata.to_record().into());
            }
        }
    }

    /// Sends a frame on the gossip connection to a member, or drops the frame if the connection is down. The caller
    /// resends it as needed.
    pub(crate) fn send_request(&self, from: NodeId, (kind, correlation): (Kind, u64), body: Bytes) {
        let layout = self.cluster.layout_id();
        let frame = Frame::new(Header::new(kind, correlation, 5_000, layout), body).to_bytes();
        let link = self.links().get(&from).cloned();
        if let Some(Err(error)) = link.map(|link| link.send(StreamClass::Normal, frame)) {
            tracing::debug!(%from, ?kind, %error, "failed to send a control frame");
        }
    }

    /// Requests a member's wall-clock time.
    pub(crate) fn send_ping(&self, node: NodeId) {
        if !self.is_former_member(node) {
            self.send_request(
                node,
                (Kind::Ping, CORRELATION_BIT | self.local.clock.instant().as_nanos()),
                Bytes::new(),
            );
        }
    }

    /// Reads the clock of a member that has refused a write as late. That clock may have jumped, or this node was
    /// paused.
    pub(crate) fn handle_late_write(&self, peer: PeerIndex) {
        if let Some(node) = self.cluster.view().and_then(|view| view.node_of(peer))
            && self.clocks.expire(node)
        {
            self.send_ping(node);
        }
    }

    /// Returns whether `node` was removed or written off. Its last sample would otherwise stay in the median, and
    /// drift.
    pub(crate) fn is_former_member(&self, node: NodeId) -> bool {
        self.cluster.view().is_some_and(|view| view.counted_members().all(|member| member != node))
    }

    /// Waits until this node is a member, and returns the gossip failure detector.
    pub(crate) async fn wait_for_gossip(&self) -> &Gossip {
        self.gossip.wait().await
    }

    pub(crate) fn resolve_errors(&self) -> Vec<String> {
        self.resolve_errors.lock().clone()
    }

    /// Returns the wall-clock time, corrected by the members' clocks if the local one is known to be wrong.
    pub(crate) fn corrected_time(&self) -> WallTime {
        self.clocks.corrected_wall_time(self.local.clock.now())
    }

    /// Returns the members to which the control link is up.
    pub(crate) fn connected(&self) -> BTreeSet<NodeId> {
        self.links().iter().filter(|(_, link)| link.is_up()).map(|(node, _)| *node).collect()
    }

    /// Returns whether the control links and the shard links to all other nodes of the roster are up.
    pub(crate) fn is_fully_connected(&self) -> bool {
        let Some(view) = self.cluster.view() else { return true };
        let links = self.links();
        let shards = usize::from(self.local.config.shard_count());
        view.roster.members().iter().filter(|member| member.id != self.local.id).all(|member| {
            links.get(&member.id).is_some_and(|link| link.status().up)
                && self.reachability.is_fully_connected(member.id, shards)
        })
    }

    /// Returns the links from the shards of this node to those of a member. As many lead the other way.
    pub(crate) fn mesh_to(&self, member: &Peer) -> LinkMesh {
        LinkMesh::new(self.local.config.shard_count().into(), member.hello().shard_ports.len())
    }
}
