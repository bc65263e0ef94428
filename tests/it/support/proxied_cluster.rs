//! Five nodes behind the fault proxy: a [`TestCluster`] with every packet between two of its nodes, and of every
//! client, crossing [`FaultProxy`]. HTTP does not.
//!
//! A node's decade of ports: control, shard, .. +5 front of control, +6 front of the shard.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use quorate_client::{Client, ClientOptions, Quorums};
use quorate_protocol::types::Strictness;
use tokio::runtime::Runtime;

use super::cluster::{ClusterOptions, TestCluster};
use super::fault_proxy::{FaultProxy, NodePorts, ProxyPeer};

/// The names of the nodes.
pub(crate) const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// From a node's real ports to its fronts.
const PROXY_PORT_OFFSET: u16 = 5;
/// Control and one shard.
const PORTS_PER_NODE: u16 = 2;

/// Five nodes and what is between them.
#[derive(Debug)]
pub(crate) struct ProxiedCluster {
    cluster: TestCluster,
    pub(crate) proxy: FaultProxy,
}

impl ProxiedCluster {
    /// Five running nodes that are a cluster, all connected.
    pub(crate) fn start() -> Self {
        Self::start_with(|_| ())
    }

    /// Starts the cluster after `configure` has adjusted its nodes.
    pub(crate) fn start_with(configure: impl FnOnce(&mut TestCluster)) -> Self {
        let options =
            ClusterOptions { nodes: NAMES.len(), shards: 1, durability: "os", proxy_port_offset: PROXY_PORT_OFFSET };
        let mut cluster = TestCluster::prepare(options);
        let node_ports = |node| NodePorts {
            real: cluster.ports.control(node),
            advertised: cluster.address(node),
            ports: PORTS_PER_NODE,
        };
        let proxy = FaultProxy::start(&[0, 1, 2, 3, 4].map(node_ports));
        configure(&mut cluster);
        cluster.launch();
        Self { cluster, proxy }
    }

    /// Where a node's control port really is.
    pub(crate) fn real_address(&self, node: usize) -> SocketAddr {
        self.ports.control(node)
    }

    /// Where a node's only shard really is.
    pub(crate) fn real_shard_address(&self, node: usize) -> SocketAddr {
        let control = self.real_address(node);
        (control.ip(), control.port() + 1).into()
    }

    /// A Rust client on a side, which first contacts these nodes: sloppy, R = W = 2.
    pub(crate) fn client(&self, runtime: &Runtime, side: u8, seeds: &[usize]) -> Client {
        self.proxy.set_client_side(side);
        let seeds = seeds.iter().map(|node| self.address(*node)).collect();
        let mut options = ClientOptions::new(seeds, self.credentials("app"));
        options.quorums = Quorums { read: Some(2), write: Some(2), strictness: Strictness::Sloppy };
        runtime.block_on(Client::connect(options)).expect("a client of a running cluster")
    }

    /// The proxy's names of some nodes.
    pub(crate) fn peers(nodes: &[usize]) -> Vec<ProxyPeer> {
        nodes.iter().map(|node| ProxyPeer::Node(*node)).collect()
    }
}

impl Deref for ProxiedCluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl DerefMut for ProxiedCluster {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.cluster
    }
}
