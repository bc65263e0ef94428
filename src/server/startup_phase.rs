//! The lifecycle phases of a node, reported to systemd for `systemctl status` and for extending timeouts.

use std::fmt;
use std::sync::Arc;

use quorate_config::ServerConfig;
use quorate_protocol::types::plural;

/// A phase in a node's lifecycle, from startup to shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodePhase {
    /// The node is loading its certificates and private key.
    ReadingCertificates,
    /// The node is replaying the write-ahead log and rebuilding corrupt column families.
    RecoveringStorage,
    /// The node is binding its UDP and HTTP ports.
    OpeningPorts,
    /// The node is creating the missing column families of its partitions.
    CreatingPartitions,
    /// The shards are loading their clocks, recent-writes logs and hints.
    StartingShards,
    /// The node serves no data until an administrator adds it to a cluster.
    Waiting,
    /// The node serves no data until it has rejoined through its seeds or, if it is new, an administrator adds it.
    Rejoining,
    /// The node is a cluster member and serves requests.
    Member {
        /// The number of partitions that the node owns.
        partitions: usize,
    },
    /// The node is finishing requests in flight and flushing to disk.
    Stopping,
}

impl NodePhase {
    /// Returns the phase of a node with an empty data directory. A node with seeds cannot tell whether it is new, so it
    /// must not suggest the creation of a second cluster.
    pub(crate) fn without_cluster(config: &ServerConfig) -> Self {
        if config.seeds.is_empty() { Self::Waiting } else { Self::Rejoining }
    }

    /// Returns whether this lifecycle phase is part of startup or shutdown. The duration of such phases depends on the
    /// disk and the data size, so the systemd timeout is extended while the node makes progress.
    #[must_use]
    pub const fn is_transient(self) -> bool {
        match self {
            Self::ReadingCertificates
            | Self::RecoveringStorage
            | Self::OpeningPorts
            | Self::CreatingPartitions
            | Self::StartingShards
            | Self::Stopping => true,
            Self::Waiting | Self::Rejoining | Self::Member { .. } => false,
        }
    }
}

impl fmt::Display for NodePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReadingCertificates => f.write_str("reading the certificates"),
            Self::RecoveringStorage => f.write_str("recovering the storage"),
            Self::OpeningPorts => f.write_str("opening the ports"),
            Self::CreatingPartitions => f.write_str("creating the partitions"),
            Self::StartingShards => f.write_str("starting the shards"),
            Self::Waiting => f.write_str("waiting for `quorate cluster create` or `cluster change --add`"),
            Self::Rejoining => {
                f.write_str("rejoining through its seeds or, if it is new, waiting for an administrator")
            }
            Self::Member { partitions } => write!(f, "member, serving {}", plural(partitions, "partition")),
            Self::Stopping => f.write_str("stopping: finishing requests and flushing"),
        }
    }
}

/// An optional callback for changes of a node's lifecycle phase. The default has no callback.
#[derive(Clone, Default)]
pub struct PhaseReporter(Option<Arc<dyn Fn(NodePhase) + Send + Sync>>);

impl PhaseReporter {
    /// Creates a reporter that calls `callback` on the node's own threads, so the callback must not block.
    #[must_use]
    pub fn new(callback: impl Fn(NodePhase) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(callback)))
    }

    /// Reports that the node has entered `phase`.
    pub(crate) fn enter(&self, phase: NodePhase) {
        tracing::debug!(%phase, "entering phase");
        if let Some(callback) = &self.0 {
            callback(phase);
        }
    }
}

impl fmt::Debug for PhaseReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PhaseReporter").field(&self.0.is_some()).finish()
    }
}
