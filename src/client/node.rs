//! The client's state for one node: its address, its shard ports and the connections to them.
//!
//! The control connection stays open only because its `Hello` lists the shard ports, which can change when the node
//! restarts. Shard connections are opened on first use, so a short-lived command opens few of them.
//!
//! Behind NAT or a port mapping, the client may reach a node only at the address from which it fetched the view. While
//! a shard of such a node is unreachable, requests take this *seed route* to the node's control port.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::ring::Member;
use quorate_protocol::types::{HostPort, NodeId, PartitionId};
use quorate_transport::ConnectionPurpose;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::connection::{ConnectionOptions, NodeConnection};
use crate::dialer::Dialer;

/// Maximum number of shard ports accepted from a node. Exceeds any realistic thread count.
const SHARDS_MAX: usize = 1024;

/// Time to wait for a new connection before trying another node. Enough for a few slow handshakes.
pub(crate) const CONNECT_GRACE: Duration = Duration::from_millis(50);

/// A cluster member and the client's connections to it.
pub(crate) struct RemoteNode {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) address: HostPort,
    dialer: Arc<Dialer>,
    changed: Arc<Notify>,
    /// The time at which the control connection was first opened. Can be checked without a lock.
    opened_at: OnceLock<Instant>,
    connections: Mutex<NodeConnections>,
}

/// The state of the client's connection to one shard of a node.
pub(crate) enum Reachability {
    /// The connection is established.
    Up(Arc<NodeConnection>),
    /// The connection attempt started less than `CONNECT_GRACE` ago.
    Connecting,
    /// The connection is down.
    Down,
}

/// The client's connections to one node: one to its administrative port, and one to each shard that the client has
/// used.
#[derive(Default)]
struct NodeConnections {
    control: Option<NodeConnection>,
    /// Each shard's port, and its connection if one has been opened.
    shards: Vec<(u16, Option<Arc<NodeConnection>>)>,
    /// The address at which the node last served the cluster view, and the data connection to it if one is needed.
    seed_route: Option<(SocketAddr, Option<Arc<NodeConnection>>)>,
    /// The last local error that prevented a connection attempt.
    error: Option<String>,
}

impl NodeConnections {
    fn retry_shards_now(&self) {
        self.shards.iter().flat_map(|(_, connection)| connection).for_each(|connection| connection.retry_now());
    }
}

impl RemoteNode {
    pub(crate) fn new(member: &Member, dialer: Arc<Dialer>, changed: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            dialer,
            changed,
            opened_at: OnceLock::new(),
            connections: Mutex::default(),
        })
    }

    /// Opens the connection to the node's administrative port if it is not already open.
    pub(crate) fn open(self: &Arc<Self>) {
        if self.opened_at.set(Instant::now()).is_err() {
            return;
        }
        let node = Arc::downgrade(self);
        let on_up = Box::new(move |hello: &quorate_protocol::wire::Hello| {
            if let Some(node) = node.upgrade() {
                node.set_shard_ports(&hello.shard_ports);
            }
        });
        let id = self.id;
        let address = self.address.clone();
        let changed = self.changed.clone();
        let options = ConnectionOptions { node: id, address, purpose: ConnectionPurpose::Control, changed, on_up };
        let opened = NodeConnection::open(&self.dialer, options);
        let mut connections = self.connections.lock();
        match opened {
            Ok(connection) => connections.control = Some(connection),
            Err(error) => connections.error = Some(error.to_string()),
        }
    }

    /// Updates the node's shard ports. Drops the existing shard connections if the ports changed.
    pub(crate) fn set_shard_ports(&self, ports: &[u16]) {
        let ports = ports.get(..SHARDS_MAX).unwrap_or(ports);
        let mut connections = self.connections.lock();
        if connections.shards.iter().map(|(port, _)| port).eq(ports) {
            // The node is reachable again, so its shard connections can skip their backoff.
            connections.retry_shards_now();
            return;
        }
        let fresh = ports.iter().map(|port| (*port, None)).collect();
        let old = std::mem::replace(&mut connections.shards, fresh);
        drop(connections);
        drop(old);
        self.changed.notify_waiters();
    }

    /// Records that this node has served the cluster view at `address`.
    pub(crate) fn set_seed_route(&self, address: SocketAddr) {
        match &mut self.connections.lock().seed_route {
            Some((known, connection)) if *known == address => {
                if let Some(connection) = connection {
                    connection.retry_now();
                }
            }
            route => *route = Some((address, None)),
        }
        self.changed.notify_waiters();
    }

    pub(crate) fn seed_address(&self) -> Option<SocketAddr> {
        self.connections.lock().seed_route.as_ref().map(|(address, _)| *address)
    }

    /// Returns the connection for requests to `partition`, opening it if necessary. Returns `None` if the shard's port
    /// is not known yet or the connection cannot be created.
    pub(crate) fn connection(self: &Arc<Self>, partition: PartitionId) -> Option<Arc<NodeConnection>> {
        if self.opened_at.get().is_none() {
            self.open();
        }
        let NodeConnections { shards, seed_route, error, .. } = &mut *self.connections.lock();
        let mut open = |address| {
            let changed = self.changed.clone();
            let on_up = Box::new(|_: &_| {});
            let options =
                ConnectionOptions { node: self.id, address, purpose: ConnectionPurpose::Client, changed, on_up };
            NodeConnection::open(&self.dialer, options)
                .map(Arc::new)
                .map_err(|cause| *error = Some(cause.to_string()))
                .ok()
        };
        let shard = partition.as_index().checked_rem(shards.len())?;
        let (port, direct) = shards.get_mut(shard)?;
        if direct.is_none() {
            *direct = open(self.address.with_port(*port));
        }
        let direct = direct.clone();
        let Some((address, seed)) = seed_route else { return direct };
        if direct
            .as_ref()
            .is_some_and(|connection| connection.is_up() || seed.is_none() && connection.opened_within(CONNECT_GRACE))
        {
            seed.take_if(|_| shards.iter().flat_map(|(_, connection)| connection).all(|connection| connection.is_up()));
            return direct;
        }
        if seed.is_none() {
            *seed = open((*address).into());
        }
        // A new seed connection does not count as connecting, so that it does not delay the failover to another owner.
        seed.clone().filter(|connection| connection.is_up()).or(direct)
    }

    /// Returns the state of the connection to the shard for `partition`, opening it if necessary.
    pub(crate) fn reachability(self: &Arc<Self>, partition: PartitionId) -> Reachability {
        match self.connection(partition) {
            Some(connection) if connection.is_up() => Reachability::Up(connection),
            Some(connection) if connection.opened_within(CONNECT_GRACE) => Reachability::Connecting,
            None if self.opened_at.get().is_none_or(|at| at.elapsed() < CONNECT_GRACE) => Reachability::Connecting,
            Some(_) | None => Reachability::Down,
        }
    }

    /// Returns whether the connection for `partition` is up, or its first handshake has not failed yet.
    pub(crate) fn may_connect(self: &Arc<Self>, partition: PartitionId) -> bool {
        !self.connection(partition).is_some_and(|connection| connection.has_failed()) && !self.has_failed()
    }

    /// Returns whether the control connection to the node is up.
    pub(crate) fn is_up(&self) -> bool {
        self.connections.lock().control.as_ref().is_some_and(NodeConnection::is_up)
    }

    /// Returns whether the control connection has been lost or has failed to connect.
    pub(crate) fn has_failed(&self) -> bool {
        self.connections.lock().control.as_ref().is_some_and(NodeConnection::has_failed)
    }

    /// Makes all connections to the node skip their reconnect backoff.
    pub(crate) fn retry_now(&self) {
        let connections = self.connections.lock();
        connections.control.iter().for_each(NodeConnection::retry_now);
        connections.retry_shards_now();
    }

    /// Returns the node's name and the reason that its shard for `partition` is unreachable.
    pub(crate) fn down_reason(&self, partition: PartitionId) -> String {
        let connections = self.connections.lock();
        let shard = partition.as_index().checked_rem(connections.shards.len());
        let connection = shard.and_then(|shard| connections.shards.get(shard)?.1.as_ref());
        let control = || connections.control.as_ref().map(NodeConnection::down_reason);
        let reason = match connection {
            Some(connection) => Some(connection.down_reason()),
            None => connections.error.clone().or_else(control),
        };
        format!("{}: {}", self.name, reason.unwrap_or_else(|| "still connecting".to_owned()))
    }
}
