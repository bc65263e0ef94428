//! Five nodes behind the fault proxy: a [`Cluster`] with every packet between two of its nodes, and of every client,
//! crossing [`Proxy`]. HTTP does not.
//!
//! A node's decade of ports: control, shard, .. +5 front of control, +6 front of the shard.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use quorate_client::{Client, ClientOptions, Quorums};
use quorate_protocol::types::Strictness;
use tokio::runtime::Runtime;

use super::cluster::{Cluster, Shape};
use super::fault_proxy::{Party, Place, Proxy};

/// The names of the nodes.
pub(crate) const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// From a node's real ports to its fronts.
const FRONT: u16 = 5;
/// Control and one shard.
const PORTS: u16 = 2;

/// Five nodes and what is between them.
#[derive(Debug)]
pub(crate) struct Fleet {
    cluster: Cluster,
    pub(crate) proxy: Proxy,
}

impl Fleet {
    /// Five running nodes that are a cluster, all connected.
    pub(crate) fn start() -> Self {
        let shape = Shape { nodes: NAMES.len(), shards: 1, durability: "os", front: FRONT };
        let mut cluster = Cluster::prepare(shape);
        let place = |node| Place { real: cluster.ports.control(node), front: cluster.address(node), ports: PORTS };
        let proxy = Proxy::start(&[0, 1, 2, 3, 4].map(place));
        cluster.launch();
        Self { cluster, proxy }
    }

    /// Where a node's control port really is.
    pub(crate) fn real(&self, node: usize) -> SocketAddr {
        self.ports.control(node)
    }

    /// Where a node's only shard really is.
    pub(crate) fn real_shard(&self, node: usize) -> SocketAddr {
        let control = self.real(node);
        (control.ip(), control.port() + 1).into()
    }

    /// A Rust client on a side, which first contacts these nodes: sloppy, R = W = 2.
    pub(crate) fn client(&self, runtime: &Runtime, side: u8, contacts: &[usize]) -> Client {
        self.proxy.strangers_are(side);
        let contacts = contacts.iter().map(|node| self.address(*node)).collect();
        let mut options = ClientOptions::new(contacts, self.credentials("app"));
        options.quorums = Quorums { read: Some(2), write: Some(2), strictness: Strictness::Sloppy };
        runtime.block_on(Client::connect(options)).expect("a client of a running cluster")
    }

    /// The proxy's names of some nodes.
    pub(crate) fn parties(nodes: &[usize]) -> Vec<Party> {
        nodes.iter().map(|node| Party::Node(*node)).collect()
    }
}

impl Deref for Fleet {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Fleet {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}
