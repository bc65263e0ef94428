//! A shard's links to the shards of its peers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use quorate_pki::tls::quic_client_config;
use quorate_pki::verifier::Expected;
use quorate_pki::{CurrentCredentials, Renewals};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Frame, Hello, ProcessId};
use quorate_transport::{
    Class, LaneError, Link, LinkOwner, LinkTerms, Offload, Outfit, Purpose, Tally, Terms, client_config,
};

use super::inbox::{Inbox, Input};
use super::reachability::Reach;

/// What all links of a shard are made with.
#[derive(Debug, Clone)]
pub(crate) struct LinkKit {
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) credentials: CurrentCredentials,
    pub(crate) hello: Hello,
    pub(crate) tally: Arc<Tally>,
    pub(crate) inbox: Arc<Inbox>,
    /// Which shard of this node they are of.
    pub(crate) number: usize,
    pub(crate) reach: Arc<Reach>,
}

/// One peer: a link per shard of it.
#[derive(Debug)]
struct Peer {
    id: NodeId,
    ip: IpAddr,
    links: Vec<Link>,
    ups: Vec<bool>,
    was_up: bool,
}

/// The links of one shard. A peer counts as up when the links to all of its shards are.
#[derive(Debug)]
pub(crate) struct Links {
    kit: LinkKit,
    peers: Vec<Peer>,
}

impl Links {
    pub(crate) fn new(kit: LinkKit, view: &View) -> Self {
        let mut links = Self { kit, peers: Vec::new() };
        links.follow(view);
        links
    }

    /// The members are these from now on. Whoever is gone is not asked again; one that is new, or elsewhere, is linked
    /// to once the control link has told its ports.
    pub(crate) fn follow(&mut self, view: &View) {
        for (at, id) in view.numbered().iter().enumerate() {
            let ip = view.roster.member(*id).map(|member| member.address.ip());
            if let Some(peer) = self.peers.get_mut(at) {
                peer.ip = ip.unwrap_or(peer.ip);
                if ip.is_none() {
                    peer.links.drain(..).for_each(|link| link.stop());
                }
            } else {
                let ip = ip.unwrap_or(IpAddr::from([0, 0, 0, 0]));
                self.peers.push(Peer { id: *id, ip, links: Vec::new(), ups: Vec::new(), was_up: false });
            }
        }
    }

    /// Opens a link to each shard of a peer; one that is open to the same port of the same process stays. Must be
    /// called on the runtime.
    pub(crate) fn open(&mut self, peer: PeerIndex, ports: &[u16], process: ProcessId) {
        let kit = self.kit.clone();
        let Some(state) = self.peers.get_mut(peer.as_index()) else { return };
        for link in state.links.drain(ports.len().min(state.links.len())..) {
            link.stop();
        }
        state.ups.resize(ports.len(), false);
        for (shard, port) in ports.iter().enumerate() {
            let address = SocketAddr::new(state.ip, *port);
            match state.links.get(shard) {
                Some(link) => {
                    link.set_address(address);
                    link.greeted(process);
                }
                None => state.links.push(start(&kit, state.id, address, peer, shard)),
            }
        }
    }

    /// Notes a link's state. Says when the peer as a whole came up or went down.
    pub(crate) fn set(&mut self, peer: PeerIndex, shard: usize, up: bool) -> Option<bool> {
        let state = self.peers.get_mut(peer.as_index())?;
        *state.ups.get_mut(shard)? = up;
        let now_up = state.ups.iter().all(|up| *up);
        // A link that went down and came up again between two turns has lost what was on it.
        let changed = now_up != state.was_up || (!up && !now_up);
        state.was_up = now_up;
        self.kit.reach.set(state.id, self.kit.number, now_up);
        changed.then_some(now_up)
    }

    /// Queues a frame for the shard of the peer that has the partition. Never waits.
    pub(crate) fn send(
        &self,
        peer: PeerIndex,
        partition: PartitionId,
        class: Class,
        frame: Bytes,
    ) -> Result<(), LaneError> {
        let links = self.peers.get(peer.as_index()).map(|state| &state.links).filter(|links| !links.is_empty());
        let links = links.ok_or(LaneError::Closed)?;
        let shard = partition.as_index() % links.len();
        links.get(shard).ok_or(LaneError::Closed)?.send(class, frame)
    }
}

fn start(kit: &LinkKit, node: NodeId, address: SocketAddr, peer: PeerIndex, shard: usize) -> Link {
    let owner = ShardLink { kit: kit.clone(), node, peer, shard };
    let terms = LinkTerms {
        address,
        node,
        terms: Terms::new(Purpose::Data),
        seed: crate::entropy::seed_u64(),
        gate: Some(kit.inbox.gate()),
        tally: kit.tally.clone(),
    };
    let (link, keeper) = Link::new(terms, owner);
    tokio::spawn(keeper);
    link
}

/// Hands what happens on a link to the shard's inbox.
struct ShardLink {
    kit: LinkKit,
    node: NodeId,
    peer: PeerIndex,
    shard: usize,
}

impl LinkOwner for ShardLink {
    fn outfit(&self) -> Outfit {
        let crypto = quic_client_config(&self.kit.credentials.now(), Expected::Node(self.node))
            .expect("the credentials made a client configuration when they were loaded");
        let config = client_config(crypto, Purpose::Data, Offload::On);
        Outfit { endpoint: self.kit.endpoint.clone(), config, hello: self.kit.hello.clone() }
    }

    fn on_up(&self, _hello: &Hello) {
        self.kit.inbox.push(Input::Link { peer: self.peer, shard: self.shard, up: true });
    }

    fn on_frame(&self, frame: Frame) {
        self.kit.inbox.push(Input::Answer { peer: self.peer, frame });
    }

    fn on_down(&self, _reason: &str) {
        self.kit.inbox.push(Input::Link { peer: self.peer, shard: self.shard, up: false });
    }

    fn renewals(&self) -> Option<Renewals> {
        Some(self.kit.credentials.renewals())
    }
}
