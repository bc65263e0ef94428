//! A five-node [`TestCluster`] whose QUIC traffic, from both peers and clients, passes through a [`FaultProxy`]. HTTP
//! traffic bypasses the proxy.
//!
//! Each node has ten ports. Offset 0 is the control port, 1 is the shard port, and 5 and 6 are their proxy ports.

use std::ops::{Deref, DerefMut};

use quorate_client::{Client, ClientOptions, Quorums};
use quorate_protocol::types::Strictness;
use tokio::runtime::Runtime;

use super::cluster::{ClusterOptions, TestCluster};
use super::fault_proxy::{FaultProxy, ProxyPeer};

pub(crate) const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// The offset from a node's real ports to its proxy ports.
const PROXY_PORT_OFFSET: u16 = 5;

/// A five-node test cluster behind a fault-injecting proxy.
#[derive(Debug)]
pub(crate) struct ProxiedCluster {
    cluster: TestCluster,
    pub(crate) proxy: FaultProxy,
}

impl ProxiedCluster {
    /// Starts the cluster and waits until all nodes are connected and ready.
    pub(crate) fn start() -> Self {
        Self::start_with(|_| ())
    }

    /// Starts the cluster after `configure` has adjusted its nodes.
    pub(crate) fn start_with(configure: impl FnOnce(&mut TestCluster)) -> Self {
        let mut cluster = Self::prepare();
        configure(&mut cluster);
        cluster.launch();
        cluster
    }

    /// Starts the proxy, but no node.
    pub(crate) fn prepare() -> Self {
        Self::prepare_nodes(NAMES.len())
    }

    /// Like [`Self::prepare`], for another number of nodes.
    pub(crate) fn prepare_nodes(nodes: usize) -> Self {
        let options = ClusterOptions { nodes, proxy_port_offset: PROXY_PORT_OFFSET, ..ClusterOptions::DEFAULT_RING };
        let cluster = TestCluster::prepare(options);
        Self { proxy: cluster.start_proxy(), cluster }
    }

    /// Returns the cluster, and the proxy without which its nodes cannot communicate.
    pub(crate) fn into_parts(self) -> (TestCluster, FaultProxy) {
        (self.cluster, self.proxy)
    }

    /// Connects a Rust client on `side` through the nodes in `seeds`. It uses sloppy quorums with R = W = 2.
    pub(crate) fn client(&self, runtime: &Runtime, side: u8, seeds: &[usize]) -> Client {
        self.proxy.set_client_side(side);
        let seeds = seeds.iter().map(|node| self.address(*node));
        let mut options = ClientOptions::new(seeds, self.credentials("app"));
        options.quorums = Quorums { read: Some(2), write: Some(2), strictness: Strictness::Sloppy };
        runtime.block_on(Client::connect(options)).expect("failed to connect to the cluster")
    }

    /// Converts node indexes to proxy peers.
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
