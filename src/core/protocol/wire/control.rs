//! Infrequent control messages: handshake, bootstrap, views and status. They are encoded with postcard and bounded by
//! the frame size limit.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{BackupStatus, NodeFault, ReplicaHealth, WireError};
use crate::formats::{ClusterFormats, FormatLevel};
use crate::merkle::Usage;
use crate::purge::PurgeStatus;
use crate::ring::{Layout, LayoutError, LayoutId, RingParameters, Roster, TableSettings};
use crate::settings::{NodeSettings, TableDefaults};
use crate::types::{BootGeneration, ClusterId, DiskId, Hlc, HostPort, NodeId, PartitionId};
use crate::version::{ConflictPolicy, TokenKey, TokenKeys};

/// The handshake message with which each side of a connection identifies itself and its protocol versions.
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
    /// The ring parameters of the sender, if it is a member. Since protocol version 9.
    pub parameters: Option<RingParameters>,
    /// The sources of the sender's quarantine, if it is quarantined. Since protocol version 9.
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
    /// Decodes the message and ignores any bytes after it. A `Hello` is sent before a protocol version is negotiated,
    /// so a later version can extend it only by appending fields.
    pub fn decode(body: &[u8]) -> Result<Self, WireError> {
        // Version 8 lacks the last two fields, and postcard decodes a zero as `None` or as an empty list.
        postcard::from_bytes(&[body, &[0, 0]].concat()).map_err(|_| WireError::Control("hello"))
    }

    /// Returns the highest format level that both the sender and this build support.
    #[must_use]
    pub const fn supported_level(&self) -> FormatLevel {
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

impl TableChange {
    /// Encodes the request. A quorum is appended, and needs format level 3.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self.settings.and_then(|settings| settings.quorum) {
            Some(quorum) => encode_control(&(self, quorum)),
            None => encode_control(self),
        }
    }

    /// Decodes a request of any supported protocol version.
    pub fn decode(body: &[u8]) -> Result<Self, WireError> {
        let what = "table change";
        let (mut change, appended) = decode_with_layout::<Self>(body, what)?;
        if !appended.is_empty() {
            change.settings.as_mut().ok_or(WireError::Control(what))?.quorum = Some(decode_control(appended, what)?);
        }
        Ok(change)
    }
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
    /// cluster definition: it is appended to the request that creates the cluster, and stored separately on disk.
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateRequest<'a> {
    /// The definition of the cluster.
    pub spec: ClusterSpec,
    /// The cluster's first format level.
    pub level: FormatLevel,
    /// The encoded initial layout.
    pub layout: &'a [u8],
}

impl<'a> CreateRequest<'a> {
    /// Encodes the request. The receiver must support the level.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [&encode_control(&(&self.spec, self.level)), self.layout].concat().into()
    }

    /// Decodes a request.
    pub fn decode(body: &'a [u8]) -> Result<Self, WireError> {
        let ((spec, level), layout) = decode_with_layout(body, "create")?;
        Ok(Self { spec, level, layout })
    }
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
    /// The ID of the newest layout. The encoded layout follows this message in the frame.
    pub layout: LayoutId,
    /// The default read quorum R.
    pub read_quorum: u8,
    /// The default write quorum W.
    pub write_quorum: u8,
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

/// The status of one node's copy of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCopy {
    /// The partition ID.
    pub partition: PartitionId,
    /// The size of the copy's SST files, blob files and memtables in bytes, sampled every few seconds.
    pub bytes: u64,
    /// The node's role in the partition: `owner`, `joining`, `learner`, `leaving`, or `pinned` if only a backup
    /// still needs the copy.
    pub role: String,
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

/// The facts about a node that the web console shows in addition to its [`NodeStatus`].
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

/// The status of a peer, as seen by one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's node ID.
    pub node: NodeId,
    /// The peer's name.
    pub name: String,
    /// The peer's network address.
    pub address: HostPort,
    /// Whether this node is connected to the peer.
    pub connected: bool,
    /// The last connection error or, for a connected peer, a description of how its member list or partition layout
    /// differs from this node's.
    pub error: Option<String>,
    /// The failure detector's verdict on the peer: `alive`, `suspect` or `unreachable`.
    pub liveness: String,
}

/// A node's report on its own health and that of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's ID.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The Quorate version that the node runs.
    pub version: String,
    /// The cluster ID, or `None` if the node is not a member yet.
    pub cluster: Option<ClusterId>,
    /// The current layout, or `None` if the node is not a member yet.
    pub layout: Option<LayoutId>,
    /// The node's membership state: `waiting` or `member`.
    pub role: String,
    /// The number of partitions that the node stores.
    pub partitions: u32,
    /// The number of partitions in the cluster.
    pub partitions_total: u32,
    /// The number of shards on the node.
    pub shards: u16,
    /// The durability setting: `sync`, `interval` or `os`.
    pub durability: String,
    /// Whether the node may have lost acknowledged writes, so that its replies do not count toward R.
    pub unverified: bool,
    /// The free disk space level: `normal`, `reserve` (new values are rejected) or `emergency` (replicated writes that
    /// enlarge an item are rejected too).
    pub disk_level: String,
    /// The free disk space in bytes.
    pub disk_free: u64,
    /// The configured disk reserve in bytes.
    pub disk_reserve: u64,
    /// The size of the node's items in files and memtables, in bytes, sampled every few seconds.
    pub stored_bytes: u64,
    /// The size of the current records of the node's items in bytes, before compression.
    pub live_bytes: u64,
    /// The estimated part of `stored_bytes` that compaction would free.
    pub obsolete_bytes: u64,
    /// The number of hints that the node stores for other nodes.
    pub hints: u64,
    /// The total size of the stored hints in bytes.
    pub hint_bytes: u64,
    /// The number of key hints. They hold no data, and are not included in `hints`.
    pub key_hints: u64,
    /// The milliseconds since every local partition last agreed with its other owners, or `None` until anti-entropy has
    /// covered them all.
    pub repair_age_ms: Option<u64>,
    /// The number of partitions that have not yet been compared with all their other owners.
    pub unrepaired_partitions: u32,
    /// The offset of the node's clock from most members' clocks in milliseconds: positive if ahead, negative if behind,
    /// 0 if unknown.
    pub clock_skew_ms: i64,
    /// The process uptime in seconds.
    pub uptime_s: u64,
    /// The number of times that the node's data directory has been opened.
    pub generation: BootGeneration,
    /// The status of the other members.
    pub peers: Vec<PeerStatus>,
    /// An error for each name in the node's `advertise` and `seeds` settings that does not resolve.
    pub resolve_errors: Vec<String>,
    /// Whether the node serves the S3 API without TLS on an address other than loopback.
    pub s3_plain_http: bool,
    /// The state of tombstone purging, or `None` if the node is not a member yet.
    pub purge: Option<PurgeSummary>,
    /// The last verified backup of each repository, newest first, or `None` until the node has read them.
    pub backups: Option<Vec<BackupStatus>>,
    /// The node's format levels.
    pub formats: NodeFormats,
    /// The number of the node's partitions with a majority loss that no administrator has accepted.
    pub majority_loss_partitions: u32,
    /// The node's settings. They are optional in the encoding, but every node reports them.
    pub settings: Option<NodeSettings>,
    /// Further facts about the node.
    pub health: NodeHealth,
}

/// The facts in a node's status that are mainly for findings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent condition")]
pub struct NodeHealth {
    /// The time until the node's certificate expires, by the node's clock.
    pub certificate_expires_in: Option<Duration>,
    /// The time until the certificate of the node's CA expires.
    pub ca_expires_in: Option<Duration>,
    /// Whether the node's certificate files currently fail to load.
    pub certificate_reload_failing: bool,
    /// The tokens and S3 keys that expire soon, if there are any.
    pub expiring_credentials: Option<ExpiringCredentials>,
    /// The members that are suspect or unreachable, each with the time since this process last saw it alive.
    pub down_for: Vec<(NodeId, Duration)>,
    /// Whether the node has seeds, through which it rejoins if its data directory is empty.
    pub has_seeds: bool,
    /// The size of the largest current replica set among the node's moving partitions, if any is moving.
    pub moving_replica_set_size: Option<u8>,
    /// The members to which the control link is up, but a shard link has failed.
    pub failed_shard_links: Vec<NodeId>,
    /// The shard count that the node would derive with an empty data directory, or `None` if `shards` is set.
    pub derived_shards: Option<u16>,
    /// The time until the certificate in `s3.certificate` expires.
    pub s3_certificate_expires_in: Option<Duration>,
    /// The time until the certificate in `dynamodb.certificate` expires.
    pub dynamodb_certificate_expires_in: Option<Duration>,
    /// Whether the node serves the DynamoDB API without TLS on an address other than loopback.
    pub dynamodb_plain_http: bool,
    /// The certificates with which clients and administrators have recently connected, one for each identity.
    pub client_certificates: Vec<ClientCertificate>,
    /// The time since this process began to connect to the other members.
    pub member_for: Option<Duration>,
    /// The usage of the node's feed logs, or `None` until it is a member.
    pub feed: Option<FeedUsage>,
    /// The usage of the node's chunk directory.
    pub chunks: Option<ChunkUsage>,
    /// The number of column families with a corrupt block.
    pub corrupt_column_families: u64,
    /// The state of the node's replicas. It follows the status from protocol version 9 on, and is empty before.
    #[serde(skip)]
    pub replicas: ReplicaHealth,
    /// The faults that the health check has found. They follow `replicas`.
    #[serde(skip)]
    pub faults: Vec<NodeFault>,
    /// The node's recent speed. Like `replicas`, it is appended to the status.
    #[serde(skip)]
    pub performance: NodePerformance,
    /// Whether the node has seeds, but none of them is another member. It is also appended.
    #[serde(skip)]
    pub has_stale_seeds: bool,
    /// The used bytes of the data directory's file system, once they are measured. They are also appended.
    #[serde(skip)]
    pub disk_used: Option<u64>,
    /// The time of the report by the node's corrected clock, in Unix milliseconds. It is also appended.
    #[serde(skip)]
    pub reported_at_ms: u64,
}

/// The speed of a node's disk and links during the last ten seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodePerformance {
    /// The mean duration of an fsync of the write-ahead log, if there was any.
    pub fsync_time: Option<Duration>,
    /// The percentage of its packets that the node has lost, for each member to which it has lost several.
    pub packet_loss: Vec<(NodeId, u8)>,
}

impl NodeHealth {
    /// Returns whether a fault keeps the node from serving.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.faults.iter().any(|fault| fault.component.is_essential())
    }
}

/// The contents of a node's chunk directory, and the space that its file system has left.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChunkUsage {
    /// The number of chunk files.
    pub files: u64,
    /// The size of the chunk files, which is part of [`NodeStatus::stored_bytes`].
    pub bytes: u64,
    /// An ID of the file system, if it is not that of the data directory. It is equal on nodes that share it.
    pub separate_file_system: Option<String>,
    /// Whether new chunks are rejected for lack of space or inodes.
    pub is_full: bool,
    /// The used bytes of the file system.
    pub used: u64,
    /// The free bytes of the file system.
    pub free: u64,
    /// The free bytes below which new chunks are rejected.
    pub reserve: u64,
    /// The inodes of the file system, unless it allocates them on demand.
    pub inodes: Option<InodeUsage>,
    /// The time for which reads or writes have been running without one ending.
    pub stalled_for: Duration,
    /// The time since the last I/O error or corrupt file. A lack of space does not count.
    pub last_error_age: Option<Duration>,
}

/// The numbers of inodes of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeUsage {
    /// The number of all inodes.
    pub total: u64,
    /// The number of free inodes.
    pub free: u64,
    /// The number of free inodes below which new chunks are rejected.
    pub reserve: u64,
}

/// The size and the age of a node's feed logs, with their limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedUsage {
    /// The size of the rows in all logs, before compression.
    pub bytes: u64,
    /// The setting `feed.bytes_max`, which is 0 if the logs are turned off.
    pub bytes_max: u64,
    /// The time that all logs with rows reach back, or zero if none has any.
    pub retained: Duration,
    /// The setting `feed.retention`.
    pub retention: Duration,
}

/// The certificate that a client or an administrator presented in its latest handshake with a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The [pseudonym](TokenKey::pseudonym) of the identity, which is the same on all members.
    pub pseudonym: u64,
    /// The role and name, if the report is for an administrator.
    pub name: Option<String>,
    /// The time until the certificate expires.
    pub expires_in: Duration,
    /// The time since the handshake.
    pub age: Duration,
}

/// A summary of the tokens and S3 keys that expire soon. It names none, because every principal can read a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringCredentials {
    /// The number of credentials.
    pub count: u32,
    /// The time until the first one expires.
    pub first_expires_in: Duration,
}

impl NodeStatus {
    /// Encodes the report for a session with this protocol version.
    #[must_use]
    pub fn encode(mut self, version: u8) -> Bytes {
        let level = FormatLevel::of_protocol(version);
        self.formats =
            NodeFormats { supported: self.formats.supported.min(level), cluster: self.formats.cluster.capped(level) };
        if level < FormatLevel::V3 {
            return encode_control(&self);
        }
        let NodeHealth { replicas, faults, performance, has_stale_seeds, disk_used, reported_at_ms, .. } = &self.health;
        let interval = self.settings.as_ref().and_then(|it| it.effective?.backup_interval);
        let healing = (self.settings.as_ref().and_then(|it| it.effective?.heal_after), disk_used, reported_at_ms);
        encode_control(&(
            &self,
            replicas,
            faults,
            self.table_defaults(),
            performance,
            has_stale_seeds,
            interval,
            healing,
        ))
    }

    /// Returns the time between two scheduled backups, unless the node has no cluster.
    ///
    /// It is a day, as in release 0.3, until the format level allows `backup_interval` to be set.
    #[must_use]
    pub fn backup_interval(&self) -> Option<Duration> {
        let interval = self.settings.as_ref()?.effective?.backup_interval();
        Some(if self.formats.cluster.enabled() < FormatLevel::V3 { Duration::from_hours(24) } else { interval })
    }

    /// Returns the node's cluster settings for tables.
    #[must_use]
    pub fn table_defaults(&self) -> TableDefaults {
        self.settings.as_ref().and_then(|it| it.effective).map(|it| it.tables).unwrap_or_default()
    }

    /// Decodes a report of any supported protocol version.
    pub fn decode(body: &[u8]) -> Result<Self, WireError> {
        let (mut status, appended) = decode_with_layout::<Self>(body, "status")?;
        if !appended.is_empty() {
            let tables;
            let interval;
            let healing;
            let heal_after;
            let health = &mut status.health;
            (health.replicas, health.faults, tables, health.performance, health.has_stale_seeds, interval, healing) =
                decode_control(appended, "status")?;
            (heal_after, health.disk_used, health.reported_at_ms) = healing;
            if let Some(effective) = status.settings.as_mut().and_then(|it| it.effective.as_mut()) {
                effective.tables = tables;
                effective.backup_interval = interval;
                effective.heal_after = heal_after;
            }
        }
        Ok(status)
    }
}

/// The format levels in a node's status report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeFormats {
    /// The highest level that the node supports.
    pub supported: FormatLevel,
    /// The levels of the cluster, as far as the node knows.
    pub cluster: ClusterFormats,
}

/// A member's purge progress, as shown in its status report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeSummary {
    /// Whether the node has learned the cluster's current purge epoch and therefore takes part in replication.
    pub admitted: bool,
    /// The node's `purge_after` setting.
    pub purge_after: Duration,
    /// The age of the purge horizon, measured by the node's clock. Older tombstones are purged. `None` until the
    /// cluster has established a horizon.
    pub horizon_age: Option<Duration>,
    /// The current purge epoch, and the members that keep it from ending.
    pub status: PurgeStatus,
}

/// Encodes a control message with postcard.
pub fn encode_control<T: Serialize>(message: &T) -> Bytes {
    postcard::to_allocvec(message).expect("control messages are serializable with postcard").into()
}

/// Encodes a control message that refers to a partition layout by ID, and appends the encoded layout itself.
pub fn encode_with_layout<T: Serialize>(message: &T, layout: &Layout) -> Bytes {
    [encode_control(message), layout.to_record().into()].concat().into()
}

/// Decodes a control message, allocating in proportion to the input only. `what` names the message in errors.
pub fn decode_control<T: DeserializeOwned>(body: &[u8], what: &'static str) -> Result<T, WireError> {
    let (message, rest) = decode_with_layout(body, what)?;
    if rest.is_empty() { Ok(message) } else { Err(WireError::Trailing(rest.len())) }
}

/// Decodes a control message and also returns the bytes after it, such as an encoded partition layout for
/// [`Layout::resolve`].
pub fn decode_with_layout<'a, T: DeserializeOwned>(
    body: &'a [u8],
    what: &'static str,
) -> Result<(T, &'a [u8]), WireError> {
    postcard::take_from_bytes(body).map_err(|_| WireError::Control(what))
}
