//! Messages that are rare: greetings, creation, views and status. serde and postcard, bounded by the frame.

use core::net::SocketAddr;
use core::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::WireError;
use crate::purge::PurgeStatus;
use crate::ring::{Layout, LayoutError, LayoutId, RingParameters, Roster, TableSettings};
use crate::types::{BootGeneration, ClusterId, DiskId, Hlc, NodeId, PartitionId};
use crate::version::{ConflictPolicy, TokenKey, TokenKeys};

/// The first frame of each direction of a connection: who speaks, and what it can.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest protocol version it speaks.
    pub version_min: u8,
    /// The highest protocol version it speaks.
    pub version_max: u8,
    /// The cluster it belongs to, when it does.
    pub cluster: Option<ClusterId>,
    /// The node it is; none for a client or an administrator.
    pub node: Option<NodeId>,
    /// How often its data directory was opened.
    pub generation: BootGeneration,
    /// Its data directory.
    pub disk: DiskId,
    /// Drawn at the process's start: two processes on copies of one directory differ in this only.
    pub process: u64,
    /// The UDP ports of its shards; partition p is with shard `p mod count`.
    pub shard_ports: Vec<u16>,
    /// Its live layouts.
    pub layouts: Vec<LayoutId>,
}

/// One run of the server on one data directory. No two processes have the same, not even those on copies of a
/// directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProcessId {
    generation: BootGeneration,
    disk: DiskId,
    number: u64,
}

impl Hello {
    /// Which process speaks.
    #[must_use]
    pub const fn process_id(&self) -> ProcessId {
        ProcessId { generation: self.generation, disk: self.disk, number: self.process }
    }
}

/// A table's settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableRecord {
    /// Its name.
    pub name: String,
    /// What it does with concurrent versions.
    pub policy: ConflictPolicy,
}

/// Gives a table other settings. Refused unless the table's newest entry is the one that is expected, so that two
/// administrators do not undo each other's changes without seeing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    /// Its name.
    pub name: String,
    /// The stamp of its entry; none where it has none.
    pub expected: Option<Hlc>,
    /// What it gets; none to forget what it has.
    pub settings: Option<TableSettings>,
}

/// Everything that makes a set of nodes a cluster. The same on every node, byte for byte.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its members.
    pub roster: Roster,
    /// Partitions, replicas, hash seed.
    pub parameters: RingParameters,
    /// Layout 1. Its record is beside this one: in `Create` frames behind it, in stores under a name of its own.
    pub layout: LayoutId,
    /// The keys of context tokens. Secret: only administrators are sent them.
    pub token_keys: TokenKeys,
    /// Tables with settings of their own.
    pub tables: Vec<TableRecord>,
}

impl ClusterSpec {
    /// A cluster on its first day, of which these members own everything. `secret` is for the keys of context tokens.
    ///
    /// # Errors
    /// There is no such layout.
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

/// Whether a node belongs to a cluster, and to which.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState {
    /// The node.
    pub node: NodeId,
    /// Its label in its own configuration.
    pub name: String,
    /// What created it; none while it waits.
    pub spec: Option<ClusterSpec>,
}

/// Has a member go by other keys of context tokens. It refuses unless it has those that are expected, so that two
/// administrators do not undo each other's steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RekeyRequest {
    /// What it has.
    pub expected: TokenKeys,
    /// What it gets.
    pub keys: TokenKeys,
}

/// What clients need to send a request to the right shard of the right node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewReply {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its members.
    pub roster: Roster,
    /// Partitions, replicas, hash seed.
    pub parameters: RingParameters,
    /// The newest layout. Its record comes behind this message, for who can read it.
    pub layout: LayoutId,
    /// The read quorum used when a request names none.
    pub read_quorum: u8,
    /// The write quorum used when a request names none.
    pub write_quorum: u8,
}

/// How far a data directory has come under one process. Members remember each other's, and so find out when one is a
/// new disk or an older copy (`protocol::epoch`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct DiskEpoch {
    /// Drawn by the process at its start.
    pub process: u64,
    /// Raised by the process while it writes.
    pub counter: u32,
}

/// A node asks a member whether it remembers more of its directory than the directory knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochCheck {
    /// Where the directory is.
    pub current: DiskEpoch,
    /// What may be forgotten for that: earlier lives of the directory, and what its node has noted that it lacks.
    pub previous: Vec<DiskEpoch>,
}

/// What a member says to that.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EpochCheckReply {
    /// What it remembers and the directory does not know; empty when it vouches.
    pub unknown: Vec<DiskEpoch>,
    /// Who does not answer it, and what it remembers of them: they cannot say so themselves.
    pub absent: Vec<AbsentMember>,
}

/// A member to which another has no connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentMember {
    /// The member that is away.
    pub node: NodeId,
    /// It has been away for so long that nobody need wait for its word.
    pub timed_out: bool,
    /// How far its directory had come.
    pub epochs: Vec<DiskEpoch>,
}

/// What a node has of one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCopy {
    /// Which partition.
    pub partition: PartitionId,
    /// Bytes here: table files and memtables, as they were seconds ago.
    pub bytes: u64,
    /// What the node is to it: `owner`, `joining`, `guest` or `leaving`.
    pub role: String,
    /// Whether the copy may lack acknowledged writes.
    pub unverified: bool,
    /// Whether the partition is on the move.
    pub is_moving: bool,
    /// Whom its move waits for, as far as this node sees.
    pub waits_for: Vec<NodeId>,
}

/// What a node has, and what moves there.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeMoves {
    /// The layout that it follows.
    pub layout: LayoutId,
    /// The copies of the node, in the order of their partitions.
    pub copies: Vec<PartitionCopy>,
}

/// How a node sees one of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// Its label.
    pub name: String,
    /// Where it should be.
    pub address: SocketAddr,
    /// Whether there is a connection to it now.
    pub connected: bool,
    /// Why not, when there is none: the last error. With a connection: that it has another roster or layout.
    pub error: Option<String>,
    /// What this node believes of it: `alive`, `suspect` or `unreachable`.
    pub liveness: String,
}

/// How a node sees itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub name: String,
    /// The program's version.
    pub version: String,
    /// Its cluster, once it has one.
    pub cluster: Option<ClusterId>,
    /// Its layout, once it has one.
    pub layout: Option<LayoutId>,
    /// `waiting` or `member`.
    pub role: String,
    /// Partitions that it holds.
    pub partitions: u32,
    /// All partitions.
    pub partitions_total: u32,
    /// Its shards.
    pub shards: u16,
    /// `sync`, `interval` or `os`.
    pub durability: String,
    /// It may have lost acknowledged writes; its answers do not count toward R.
    pub unverified: bool,
    /// How much room its disk has: `plenty`, `reserve` (new values are refused) or `emergency` (larger copies too).
    pub disk_level: String,
    /// Bytes that are free on it.
    pub disk_free: u64,
    /// Bytes of its reserve.
    pub disk_reserve: u64,
    /// Bytes of all items here: table files and memtables, as they were seconds ago.
    pub stored_bytes: u64,
    /// Hints that it keeps for other nodes.
    pub hints: u64,
    /// Bytes of the hints that it keeps.
    pub hint_bytes: u64,
    /// Milliseconds since the last moment at which every partition here agreed with its other owners' copies; none
    /// until all of them once did.
    pub in_sync_ms: Option<u64>,
    /// Partitions that were not compared with all their other owners yet.
    pub never_in_sync: u32,
    /// Milliseconds that its clock is ahead of most members', or behind them when negative; 0 while nobody knows
    /// better.
    pub clock_error_ms: i64,
    /// Seconds since it started.
    pub uptime_s: u64,
    /// How often its data directory was opened.
    pub generation: BootGeneration,
    /// The other members.
    pub peers: Vec<PeerStatus>,
    /// The state of its purge horizon, once it is a member.
    pub purge: Option<PurgeSummary>,
}

/// The state of a member's purge horizon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeSummary {
    /// Whether the node has learned the purge epoch and takes part in replication.
    pub admitted: bool,
    /// The node's `purge_after` setting.
    pub purge_after: Duration,
    /// The age of the horizon by the node's clock, or `None` until the cluster has one.
    pub horizon_age: Option<Duration>,
    /// The epoch, and the members that hold it up.
    pub status: PurgeStatus,
}

/// A control message's body.
pub fn encode_control<T: Serialize>(message: &T) -> Bytes {
    postcard::to_allocvec(message).expect("our own control messages have no type that postcard cannot write").into()
}

/// Encodes a message that names a layout, followed by the layout's record.
pub fn encode_with_layout<T: Serialize>(message: &T, layout: &Layout) -> Bytes {
    [encode_control(message), layout.to_record().into()].concat().into()
}

/// Reads a control message's body; `what` names it in the error. Postcard allocates no more than the body has bytes.
pub fn decode_control<T: DeserializeOwned>(body: &[u8], what: &'static str) -> Result<T, WireError> {
    let (message, rest) = decode_with_layout(body, what)?;
    if rest.is_empty() { Ok(message) } else { Err(WireError::Trailing(rest.len())) }
}

/// Decodes a message and returns the bytes after it, such as the record for [`Layout::resolve`].
pub fn decode_with_layout<'a, T: DeserializeOwned>(
    body: &'a [u8],
    what: &'static str,
) -> Result<(T, &'a [u8]), WireError> {
    postcard::take_from_bytes(body).map_err(|_| WireError::Control(what))
}
