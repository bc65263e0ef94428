//! Fatal errors of a node.

use std::path::PathBuf;

use quorate_pki::tls::TlsError;
use quorate_pki::{CredentialsError, Role};
use quorate_protocol::control::{RecordError, StaleRemedy};
use quorate_protocol::formats::FormatMismatch;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::ring::{ClusterMetadata, RemovedBy};
use quorate_storage::{BootError, CloseError, MetaError, OpenError};
use quorate_transport::BindError;

/// An error that prevents a node from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum NodeError {
    /// The node's certificate, private key or CA certificate cannot be loaded.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The configured certificate belongs to a client or an administrator instead of a node.
    #[error("{path} is not a node certificate (it belongs to {role}); create one with `quorate cert node`")]
    NotANode { path: String, role: Role },
    /// The certificate cannot be used for TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Another user controls the data directory or the directory of chunks.
    #[error("cannot store data there: {0}")]
    PlantedDirectory(std::io::Error),
    /// The data directory belongs to another node or cluster.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The node's metadata records cannot be read or written.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The stored cluster metadata cannot be decoded.
    #[error("invalid cluster metadata in the data directory: {0}; it is corrupt or was written by another version")]
    InvalidMetadata(String),
    /// The cluster's format level is too new for this build. A later release opens the data directory.
    #[error(transparent)]
    Formats(#[from] FormatMismatch),
    /// The node cannot start serving with the cluster definition that it received.
    #[error("this node cannot join the cluster: {0}")]
    JoinFailed(String),
    /// The data directory has missed too many purge epochs and could bring deleted values back. Its items are
    /// unchanged, and a restart fails again.
    #[error(
        "the data directory {} is too old to rejoin the cluster: it is in purge epoch {epoch} \
         and the cluster in {cluster_epoch}, so it could bring deleted values back; {remedy}", path.display()
    )]
    StaleDirectory { path: PathBuf, epoch: PurgeEpoch, cluster_epoch: PurgeEpoch, remedy: StaleRemedy },
    /// The cluster has written this node off. Its next start discards its data, and rejoins without a command.
    #[error("this node was written off while it was out; start it again, and it rejoins without its outdated data")]
    WrittenOff,
    /// The cluster metadata in the data directory shows that this node was removed from the cluster. Nothing changed,
    /// and a restart fails again.
    #[error(
        "this node is no longer a member: {by}; if `quorate cluster progress` still waits for it, remove it with \
         --dead; to use this machine again, give it a new certificate and an empty data directory"
    )]
    Removed { by: RemovedBy, metadata: Box<ClusterMetadata> },
    /// The node rejoined through a node that a member knows as removed. It has passed nothing on to that member.
    #[error(
        "this node rejoined through node {seed}, but member {member} reports that it was removed or that its \
         certificate is revoked, so the data directory cannot be trusted; delete that node from `seeds`, empty the \
         directory and restart; if that happened only after the rejoin, start once with --accept-loss instead"
    )]
    RemovedSource { seed: quorate_protocol::types::NodeId, member: String },
    /// The open file limit is too low for the node to start. No state changed.
    #[error(
        "the open file limit is {limit}, but the node needs at least {needed}; raise the limit (LimitNOFILE= in \
         the systemd unit, or `ulimit -n {needed}` in a shell) and restart the node"
    )]
    FdLimitTooLow { limit: u64, needed: u64 },
    /// The process ran out of file descriptors. No write that was acknowledged as durable is lost.
    #[error(
        "reached the open file limit of {limit}: {text}; no durable write was lost; raise the limit (LimitNOFILE= \
         in the systemd unit, or `ulimit -n` in a shell) and restart the node"
    )]
    OutOfFds { limit: u64, text: String },
    /// A UDP port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The port of a shard cannot be bound.
    #[error(
        "{cause}; the node's {shards} shards need the ports after its control port, and `shards` sets their number"
    )]
    ShardPort { shards: u16, cause: BindError },
    /// The shard count of the previous start does not fit the configured ports.
    #[error("cannot keep {shards} shards: the ports after the control port allow at most {max}; set `shards`")]
    ShardCount { shards: u16, max: u16 },
    /// An HTTP, S3 or DynamoDB listener cannot be started.
    #[error(transparent)]
    Http(#[from] quorate_frontend::BindError),
    /// A thread or an async runtime cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// A disk write or fsync failed. The affected writes were not acknowledged as durable.
    #[error("the node stopped because of a disk failure: {0}")]
    Disk(String),
    /// The disk is too full to append to the write-ahead log or to start. No durable write is lost.
    #[error(
        "the disk of {} is full ({free} bytes free): {text}; no durable write was lost; free a few hundred \
         megabytes (`du -x` finds large files; never delete files in the data directory) and restart the node",
        path.display()
    )]
    DiskFull { path: PathBuf, free: u64, text: String },
    /// The data directory was not closed cleanly.
    #[error(transparent)]
    Close(#[from] CloseError),
    /// The control thread panicked, which indicates a bug.
    #[error("the control thread panicked")]
    Panicked,
    /// A shard thread panicked, which indicates a bug. The data directory was not closed cleanly.
    #[error("a shard thread panicked")]
    ShardPanicked,
}

impl NodeError {
    /// Returns whether every start fails in this way until an operator acts.
    ///
    /// Addresses, ports and mounts can appear late, certificates can be issued or renewed, and disks can recover.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::NotANode { .. }
                | Self::Boot(BootError::ForeignNode { .. } | BootError::ForeignCluster { .. })
                | Self::Open(
                    OpenError::FormatNewer { .. }
                        | OpenError::FormatUnknown { .. }
                        | OpenError::FormatOutdated { .. }
                        | OpenError::FamilyUnknown { .. }
                )
                | Self::InvalidMetadata(_)
                | Self::Formats(_)
                | Self::StaleDirectory { .. }
                | Self::Removed { .. }
                | Self::RemovedSource { .. }
                | Self::FdLimitTooLow { .. }
                | Self::ShardCount { .. }
                | Self::Bind(BindError::NotPermitted(_))
                | Self::Http(quorate_frontend::BindError::SocketPathTooLong { .. })
        )
    }
}

impl From<RecordError> for NodeError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Malformed(reason) => Self::InvalidMetadata(reason),
            RecordError::Unsupported(mismatch) => mismatch.into(),
        }
    }
}
