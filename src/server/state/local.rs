//! The identity, configuration and clock of this node.

use std::net::SocketAddr;

use quorate_config::ServerConfig;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, NodeId};

use crate::BuildInfo;
use crate::clock::Clock;

/// The purpose for which a node runs. No setting selects it, so a node of `quorate server` is always in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeMode {
    /// A node of `quorate server`.
    Production,
    /// A node of `quorate dev`. It serves `http.listen` without a bearer token, accepts weak access keys, ignores
    /// session tokens and answers `MinIO`'s health checks.
    Development {
        /// A second port of the S3 API. The DynamoDB API then also listens on the next one.
        second_s3_port: Option<u16>,
    },
}

impl NodeMode {
    pub(crate) const fn is_development(self) -> bool {
        matches!(self, Self::Development { .. })
    }
}

/// The facts about this node that do not change while it runs.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) generation: BootGeneration,
    pub(crate) disk: DiskId,
    /// A random ID that identifies this run of the server on its data directory. Only this ID distinguishes the process
    /// from another one that runs on a clone of the disk.
    pub(crate) disk_epoch: u64,
    pub(crate) build: BuildInfo,
    pub(crate) config: ServerConfig,
    pub(crate) mode: NodeMode,
    /// The shard count that this node would derive with an empty data directory, or `None` if `shards` is set.
    pub(crate) derived_shards: Option<u16>,
    pub(crate) clock: Clock,
}

impl LocalNode {
    /// Returns the listen address of a shard.
    pub(crate) fn shard_address(&self, shard: u16) -> SocketAddr {
        self.config.shard_address(shard).expect("shard ports are validated with the configuration")
    }
}
