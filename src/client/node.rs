//! A node as a client sees it: where it is, which ports its shards have, and the lines to them.
//!
//! The control line stays open for one reason: its hello tells the shards' ports, and a node that restarts may come
//! back with others. Lines to shards are opened when a request first needs them, so a short-lived command connects to
//! little.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use quorate_protocol::ring::Member;
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_transport::ConnectionPurpose;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::connection::{ConnectionOptions, NodeConnection};
use crate::dialer::Dialer;

/// Most shards that a node may announce: more threads than any machine has.
const SHARDS_MAX: usize = 1024;

/// How long a node may take to be connected before another one is asked instead: a few handshakes on a slow day.
pub(crate) const CONNECT_GRACE: Duration = Duration::from_millis(50);

/// A node of the map.
pub(crate) struct RemoteNode {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    dialer: Arc<Dialer>,
    changed: Arc<Notify>,
    /// When the control line was asked for; the hot path looks no further.
    opened_at: OnceLock<Instant>,
    connections: Mutex<NodeConnections>,
}

/// Whether a node can be asked.
pub(crate) enum Reachability {
    /// Over this line.
    Up(Arc<NodeConnection>),
    /// It was asked for so lately that it may still come.
    Connecting,
    /// There is no connection to it.
    Down,
}

#[derive(Default)]
struct NodeConnections {
    control: Option<NodeConnection>,
    /// One for each shard, with its port.
    shards: Vec<(u16, Option<Arc<NodeConnection>>)>,
    /// Why no line could even be begun.
    error: Option<String>,
}

impl RemoteNode {
    pub(crate) fn new(member: &Member, dialer: Arc<Dialer>, changed: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self {
            id: member.id,
            name: member.name.clone(),
            address: member.address,
            dialer,
            changed,
            opened_at: OnceLock::new(),
            connections: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, NodeConnections> {
        // Every change is one assignment, so the lines are whole even if a holder panicked.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the control line, unless it is.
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
        let (id, address, changed) = (self.id, self.address, self.changed.clone());
        let options = ConnectionOptions { node: id, address, purpose: ConnectionPurpose::Control, changed, on_up };
        let opened = NodeConnection::open(&self.dialer, options);
        let mut connections = self.lock();
        match opened {
            Ok(connection) => connections.control = Some(connection),
            Err(error) => connections.error = Some(error.to_string()),
        }
    }

    /// Takes over the shards' ports. Lines to ports that are no more end.
    pub(crate) fn set_shard_ports(&self, ports: &[u16]) {
        let ports = ports.get(..SHARDS_MAX).unwrap_or(ports);
        let mut connections = self.lock();
        if connections.shards.iter().map(|(port, _)| port).eq(ports) {
            // The node was heard of: its shards need not wait for their back-off.
            connections
                .shards
                .iter()
                .filter_map(|(_, connection)| connection.as_ref())
                .for_each(|connection| connection.retry_now());
            return;
        }
        let fresh = ports.iter().map(|port| (*port, None)).collect();
        let old = std::mem::replace(&mut connections.shards, fresh);
        drop(connections);
        drop(old);
        self.changed.notify_waiters();
    }

    /// The line to the shard of a partition, as soon as its port is known. Opens what is not open.
    pub(crate) fn connection(self: &Arc<Self>, partition: PartitionId) -> Option<Arc<NodeConnection>> {
        if self.opened_at.get().is_none() {
            self.open();
        }
        let mut connections = self.lock();
        let count = connections.shards.len();
        let shard = partition.as_index().checked_rem(count)?;
        let (port, connection) = connections.shards.get_mut(shard)?;
        if let Some(connection) = connection {
            return Some(connection.clone());
        }
        let address = SocketAddr::new(self.address.ip(), *port);
        let (changed, on_up) = (self.changed.clone(), Box::new(|_: &_| {}));
        let options = ConnectionOptions { node: self.id, address, purpose: ConnectionPurpose::Client, changed, on_up };
        match NodeConnection::open(&self.dialer, options) {
            Ok(opened) => Some(connection.insert(Arc::new(opened)).clone()),
            Err(error) => {
                connections.error = Some(error.to_string());
                None
            }
        }
    }

    /// The line to the shard of a partition, if it is up, or may be in a moment. Opens what is not open.
    pub(crate) fn reachability(self: &Arc<Self>, partition: PartitionId) -> Reachability {
        match self.connection(partition) {
            Some(connection) if connection.is_up() => Reachability::Up(connection),
            Some(connection) if connection.opened_within(CONNECT_GRACE) => Reachability::Connecting,
            None if self.opened_at.get().is_none_or(|at| at.elapsed() < CONNECT_GRACE) => Reachability::Connecting,
            Some(_) | None => Reachability::Down,
        }
    }

    /// Whether the node is connected to.
    pub(crate) fn is_up(&self) -> bool {
        self.lock().control.as_ref().is_some_and(NodeConnection::is_up)
    }

    /// Does not wait for the back-off of any line.
    pub(crate) fn retry_now(&self) {
        let connections = self.lock();
        connections.control.iter().for_each(NodeConnection::retry_now);
        connections
            .shards
            .iter()
            .filter_map(|(_, connection)| connection.as_ref())
            .for_each(|connection| connection.retry_now());
    }

    /// Why the node cannot be asked.
    pub(crate) fn down_reason(&self, partition: PartitionId) -> String {
        let connections = self.lock();
        let shard = partition.as_index().checked_rem(connections.shards.len());
        let connection = shard.and_then(|shard| connections.shards.get(shard)?.1.as_ref());
        let control = || connections.control.as_ref().map(NodeConnection::down_reason);
        let reason = match connection {
            Some(connection) => Some(connection.down_reason()),
            None => connections.error.clone().or_else(control),
        };
        format!("{}: {}", self.name, reason.unwrap_or_else(|| "it is being connected".to_owned()))
    }
}
