//! Infrequent control messages: handshake, bootstrap, views and administration. They are encoded with postcard and
//! bounded by the frame size limit.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::WireError;
use crate::access::RevokedCertificates;
use crate::formats::FormatLevel;
use crate::merkle::Usage;
use crate::ring::{Layout, LayoutError, LayoutId, ReplicaRole, RingParameters, Roster, TableSettings};
use crate::types::{BootGeneration, ClusterId, DiskId, Hlc, HostPort, NodeId, PartitionId};
use crate::version::{ConflictPolicy, TokenKey, TokenKeys};

/// The handshake message with which each side of a connection identifies itself and its protocol versions.
///
/// It is sent before a version is negotiated, so no field is ever removed or changed. Every release can then name the
/// versions of a peer that it refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest protocol version that the sender accepts. Between nodes, it is that of the prepared format level.
    pub version_min: u8,
    /// The highest protocol version that the sender supports.
    pub version_max: u8,
    /// The sender's cluster, if it belongs to one.
    pub cluster: Option<ClusterId>,
    /// The sender's node ID, or `None` for a client or an administrator.
    pub node: Option<NodeId>,
    /// The number of times that the sender's data directory has been opened.
    pub generation: BootGeneration,
    /// The ID of the sender's data directory.
    pub disk: DiskId,
    /// A random number chosen at process start, which distinguishes processes that run on copies of one directory.
    pub process: u64,
    /// The UDP ports of the sender's shards. Partition `p` belongs to shard `p % shard_ports.len()`.
    pub shard_ports: Vec<u16>,
    /// The random hash seed of the sender's cluster, if the sender is a member. It distinguishes clusters that were
    /// created under one CA, which have the same cluster ID.
    pub hash_seed: Option<u64>,
    /// The ring parameters of the sender, if it is a member.
    pub parameters: Option<RingParameters>,
    /// The sources of the sender's quarantine, if it is quarantined.
    pub rejoin_sources: Vec<NodeId>,
}

/// The identity of one server process, unique even among processes that run on copies of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProcessId {
    generation: BootGeneration,
    disk: DiskId,
    number: u64,
}

impl Hello {
    /// Returns the message of a client or an administrator, which has no node ID, data directory or shards.
    #[must_use]
    pub const fn of_client(cluster: ClusterId) -> Self {
        Self {
            version_min: super::PROTOCOL_VERSION_MIN,
            version_max: super::PROTOCOL_VERSION,
            cluster: Some(cluster),
            node: None,
            generation: BootGeneration::new(0),
            disk: DiskId::new(0),
            process: 0,
            shard_ports: Vec::new(),
            hash_seed: None,
            parameters: None,
            rejoin_sources: Vec::new(),
        }
    }

    /// Decodes the message and ignores any bytes after it, which are the fields of later versions.
    pub fn decode(body: &[u8]) -> Result<Self, WireError> {
        postcard::from_bytes(body).map_err(|_| WireError::Control("hello"))
    }

    /// Returns the highest format level that the sender supports.
    #[must_use]
    pub fn supported_level(&self) -> FormatLevel {
        FormatLevel::of_protocol(self.version_max)
    }

    /// Returns the identity of the process that sent this message.
    #[must_use]
    pub const fn process_id(&self) -> ProcessId {
        ProcessId { generation: self.generation, disk: self.disk, number: self.process }
    }
}

/// An entry in a cluster's initial definition that sets the conflict policy with which one table starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableRecord {
    /// The table name.
    pub name: String,
    /// The table's initial conflict policy.
    pub policy: ConflictPolicy,
}

/// A compare-and-set request that changes a table's settings, so that concurrent administrators cannot unknowingly
/// overwrite each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    /// The table name.
    pub name: String,
    /// The timestamp that the table's current settings must have for the change to be applied. `None` requires that the
    /// table has no settings entry.
    pub expected: Option<Hlc>,
    /// The new settings, or `None` to remove the table's settings.
    pub settings: Option<TableSettings>,
}

/// A request to check that the sender has `admin` access to a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableAdminCheck {
    /// The table's name. It must be the first field, which the access check reads.
    pub name: String,
    /// Whether the sender is about to delete the table's items. The audit log then shows even an interrupted drop.
    pub starts_drop: bool,
}

/// The initial definition of a cluster, byte for byte identical on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The initial members.
    pub roster: Roster,
    /// The partition count, replication factor and hash seed.
    pub parameters: RingParameters,
    /// The ID of the cluster's first assignment of partitions to nodes. The assignment itself is not part of the
    /// cluster definition: it is a field of the [`CreateRequest`], and is stored separately on disk.
    pub layout: LayoutId,
    /// The secret keys that authenticate causal context tokens. Clients never receive them.
    pub token_keys: TokenKeys,
    /// The tables that start with an explicit conflict policy.
    pub tables: Vec<TableRecord>,
}

impl ClusterSpec {
    /// Creates the initial definition of a new cluster. `secret` becomes the first key that authenticates causal
    /// context tokens.
    ///
    /// # Errors
    /// Fails if no partition layout can be computed for the members and parameters.
    pub fn initial(
        cluster: ClusterId,
        roster: Roster,
        parameters: RingParameters,
        secret: [u8; 16],
    ) -> Result<Self, LayoutError> {
        let layout = Layout::initial(&roster, parameters)?.id();
        let token_keys = TokenKeys { current: TokenKey::new(1, secret), previous: None };
        Ok(Self { cluster, roster, parameters, layout, token_keys, tables: Vec::new() })
    }
}

/// An administrator's request that a node become an initial member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateRequest {
    /// The definition of the cluster.
    pub spec: ClusterSpec,
    /// The cluster's first format level.
    pub level: FormatLevel,
    /// The record of the initial layout.
    pub layout: Vec<u8>,
}

/// An administrator's request that a node join an existing cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The definition of the cluster.
    pub spec: ClusterSpec,
    /// The record of the cluster metadata, without the access policy.
    pub metadata: Vec<u8>,
}

/// An administrator's compare-and-set request that changes the members or the layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutChange {
    /// The layout that the receiver must have for the change to be applied.
    pub expected: LayoutId,
    /// The record of the new cluster metadata, without the access policy.
    pub metadata: Vec<u8>,
}

/// The reply that tells an administrator a node's identity and, if the node has joined a cluster, that cluster's
/// definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState {
    /// The node's ID.
    pub node: NodeId,
    /// The name in the node's configuration.
    pub name: String,
    /// The definition of the node's cluster, or `None` if the node is waiting to join one.
    pub spec: Option<ClusterSpec>,
}

/// A member's reply to another member that has started with an empty data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinReply {
    /// The definition of the cluster.
    pub spec: ClusterSpec,
    /// Whether the sender remembers a disk epoch of the requester, which proves that the requester has joined before.
    pub remembers_disk: bool,
    /// The record of the cluster metadata.
    pub metadata: Vec<u8>,
}

/// A request to rotate the keys with which a member authenticates causal context tokens. It is a compare-and-set, so
/// that concurrent rotations cannot undo each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RekeyRequest {
    /// The token signing keys that the member must currently have for this key rotation step to be applied.
    pub expected: TokenKeys,
    /// The new keys with which the member is to sign and verify causal context tokens.
    pub keys: TokenKeys,
}

/// The cluster information with which clients route requests to the right node and shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewReply {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The current members.
    pub roster: Roster,
    /// The partition count, replication factor and hash seed.
    pub parameters: RingParameters,
    /// The ID of the newest layout.
    pub layout: LayoutId,
    /// The default read quorum R.
    pub read_quorum: u8,
    /// The default write quorum W.
    pub write_quorum: u8,
}

/// The body of a `ViewReply` frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewWithLayout {
    /// The members and the defaults.
    pub view: ViewReply,
    /// The record of the layout that `view` names, for [`Layout::resolve`].
    pub layout: Vec<u8>,
    /// The certificates that a client must no longer accept.
    pub revoked: RevokedNodes,
}

/// The certificates of nodes that a member refuses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RevokedNodes {
    /// The nodes that were removed, or whose certificates the access policy revokes.
    pub identities: RevokedCertificates,
    /// The serial numbers from the member's revocation lists.
    pub serials: Vec<Vec<u8>>,
}

/// A random ID of one server run with a counter that rises as it writes. Peers remember it to detect a replaced or
/// rolled-back disk (see `crate::epoch`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct DiskEpoch {
    /// The random ID, chosen at startup, of the process that wrote to the data directory.
    pub process: u64,
    /// A counter that the process increments as it writes to the data directory, so that peers can detect a disk
    /// rollback.
    pub counter: u32,
}

/// A request that a peer check whether the sender's data directory was rolled back or replaced, by comparing the
/// directory's write progress with what the peer saw earlier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochCheck {
    /// The write progress of the sender's data directory. The peer remembers this marker to detect a later disk
    /// rollback.
    pub current: DiskEpoch,
    /// The write progress markers that the peer no longer needs for detecting a rollback of the sender's disk. Each is
    /// either an earlier marker of that disk, or one that the sender has already recorded as lost.
    pub previous: Vec<DiskEpoch>,
}

/// A peer's reply to a disk rollback check ([`EpochCheck`]), which lists any write progress that the peer saw from the
/// requester earlier and that the requester's disk no longer has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EpochCheckReply {
    /// Evidence that the requester's disk was rolled back: write progress markers that the peer saw from the requester
    /// earlier, but that are missing from the request. Empty if no rollback was detected.
    pub unknown: Vec<DiskEpoch>,
    /// The members that the replying peer cannot reach. Each entry includes the member's last known write progress,
    /// which is used to detect a disk rollback.
    pub absent: Vec<AbsentMember>,
    /// The epochs of the requester's own earlier data directories that its request lacks. It adds them to its history.
    pub inherited: Vec<DiskEpoch>,
}

/// An entry in the reply to a disk rollback check that names a member the replying peer cannot reach, with that
/// member's last known write progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentMember {
    /// The ID of the unreachable member.
    pub node: NodeId,
    /// Whether the member has been unreachable for too long to wait for. A node that asks its peers whether its disk
    /// was rolled back may then proceed without this member's answer.
    pub timed_out: bool,
    /// The last known write progress markers of the member's data directory, used to detect a rollback.
    pub epochs: Vec<DiskEpoch>,
}

named_enum! {
    /// The purpose for which a node has a copy of a partition. It is encoded as its name.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(from = "String", into = "&str")]
    pub enum CopyRole {
        /// See [`ReplicaRole::Owner`].
        Owner = "owner",
        /// See [`ReplicaRole::Joining`].
        Joining = "joining",
        /// See [`ReplicaRole::Learner`].
        Learner = "learner",
        /// See [`ReplicaRole::Leaving`].
        Leaving = "leaving",
        /// The node has no copy, and only follows the move of the partition.
        NotOwner = "not_owner",
        /// Only a backup still needs the copy.
        Pinned = "pinned",
        /// A role of a later release.
        Unknown = "unknown",
    }
}

impl From<ReplicaRole> for CopyRole {
    fn from(role: ReplicaRole) -> Self {
        match role {
            ReplicaRole::Owner => Self::Owner,
            ReplicaRole::Joining => Self::Joining,
            ReplicaRole::Learner => Self::Learner,
            ReplicaRole::Leaving => Self::Leaving,
            ReplicaRole::NotOwner => Self::NotOwner,
        }
    }
}

impl From<String> for CopyRole {
    fn from(name: String) -> Self {
        Self::ALL.into_iter().find(|role| role.as_str() == name).unwrap_or(Self::Unknown)
    }
}

impl From<CopyRole> for &str {
    fn from(role: CopyRole) -> Self {
        role.as_str()
    }
}

/// The status of one node's copy of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCopy {
    /// The partition ID.
    pub partition: PartitionId,
    /// The size of the copy's SST files, blob files and memtables in bytes, sampled every few seconds.
    pub bytes: u64,
    /// The node's role in the partition.
    pub role: CopyRole,
    /// Whether the copy may lack acknowledged writes.
    pub unverified: bool,
    /// Whether the partition is moving to other owners.
    pub is_moving: bool,
    /// The nodes that the partition's move to new owners is waiting for, as far as this node knows.
    pub waits_for: Vec<NodeId>,
}

/// A node's rebalancing status: its layout and the state of each partition that it stores.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeMoves {
    /// The node's current layout.
    pub layout: LayoutId,
    /// The status of each partition that the node stores, in partition order.
    pub copies: Vec<PartitionCopy>,
}

/// The facts about a node that the web console shows in addition to its [`NodeStatus`](super::NodeStatus).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeDetails {
    /// The name and TOML value of each setting that may be shown without authentication.
    pub settings: Vec<(String, String)>,
    /// The name and round-trip time of each connected peer.
    pub round_trips: Vec<(String, Duration)>,
    /// The number and size of the objects of each bucket that this node measures, by the name of the bucket. A reader
    /// shows them only to a principal that may read the bucket.
    pub buckets: BTreeMap<String, Usage>,
}

/// An administrator's request about the compaction of all of a node's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactRequest {
    /// Starts a compaction, or restarts the one in progress.
    Start,
    /// Only requests the progress.
    Progress,
}

/// The progress of a compaction that an administrator requested.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CompactionProgress {
    /// The number of column families to compact, or 0 until the compaction has started.
    pub total: u64,
    /// The number of column families processed, including the failed ones.
    pub done: u64,
    /// The number of column families that could not be compacted.
    pub failed: u64,
    /// The reason for the first failure.
    pub first_error: Option<String>,
    /// The bytes by which the files and memtables have shrunk. A memtable stands for its part of the write-ahead log.
    pub reclaimed_bytes: u64,
    /// Whether the compaction has ended.
    pub finished: bool,
}

/// An administrator's request that a node test whether it can reach other nodes. It changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachRequest {
    /// The nodes to reach. For its own entry, the receiver checks that it advertises that address.
    pub targets: Vec<ReachTarget>,
    /// The time limit for each target.
    pub timeout: Duration,
}

/// A node whose ports a [`ReachRequest`] tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachTarget {
    /// The node that must answer.
    pub node: NodeId,
    /// The address of the node's control port.
    pub address: HostPort,
    /// The ports of the node's shards.
    pub shard_ports: Vec<u16>,
}

/// Encodes a control message with postcard.
pub fn encode_control<T: Serialize>(message: &T) -> Bytes {
    postcard::to_vec(message).expect("control messages are serializable with postcard").into()
}

/// Decodes a control message, allocating in proportion to the input only. `what` names the message in errors.
pub fn decode_control<T: DeserializeOwned>(body: &[u8], what: &'static str) -> Result<T, WireError> {
    let (message, rest) = postcard::take_from_bytes(body).map_err(|_| WireError::Control(what))?;
    if rest.is_empty() { Ok(message) } else { Err(WireError::Trailing(rest.len())) }
}
