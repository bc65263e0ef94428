//! The JSON form of a node's status.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::purge::PurgeBlocker;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{BackupStatus, ChunkUsage, FeedUsage, NodeStatus};
use schemars::JsonSchema;
use serde::Serialize;

/// A node's health and resource usage, with the same fields as in `quorate status --json`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NodeCondition {
    version: String,
    role: String,
    partitions: u32,
    shards: u16,
    /// The first and the last advertised UDP port: the control port, and one for each shard.
    udp_ports: [u16; 2],
    /// The values of the settings that should be the same on all nodes.
    settings: BTreeMap<String, String>,
    durability: String,
    unverified: bool,
    /// The number of the node's partitions in which a majority of the owners has lost data. Their linearizable items
    /// are unavailable until an administrator accepts the loss.
    majority_loss_partitions: u32,
    /// The number of the node's items that have too few readable copies for a repair.
    lost_items: u64,
    /// The number of the node's partitions with lost items that cannot be named.
    lost_partitions: u64,
    /// The number of the node's partitions with corrupt or unreadable data, whether it can be repaired or not.
    corrupt_partitions: u64,
    /// The level of free disk space: `normal`, `reserve` or `emergency`.
    disk: String,
    disk_free_bytes: u64,
    disk_reserve_bytes: u64,
    stored_bytes: u64,
    /// The size of the current records of the node's items, before compression.
    live_bytes: u64,
    /// The estimated part of `stored_bytes` that compaction would free.
    obsolete_bytes: u64,
    hints: u64,
    hint_bytes: u64,
    /// The number of keys whose writes other owners have missed. They are not included in `hints`.
    key_hints: u64,
    /// The milliseconds since anti-entropy last found every partition on this node to match its other replicas. Null
    /// until all partitions have matched once.
    repair_age_ms: Option<u64>,
    /// The number of partitions that have not yet been compared with all of their other owners.
    unrepaired_partitions: u32,
    /// The offset in milliseconds between this node's clock and the clocks of most cluster members. It is positive if
    /// this node is ahead.
    clock_skew_ms: i64,
    uptime_s: u64,
    generation: u64,
    /// The lookup errors of the host names in the node's `advertise` and `seeds` settings.
    resolve_errors: Vec<String>,
    /// Whether the node serves the S3 API without TLS on an address other than loopback.
    s3_plain_http: bool,
    /// The state of tombstone purging. Null until the node is a member.
    purge: Option<PurgeCondition>,
    /// The last verified backup of each repository, newest first. The node reads them once a minute. Null until it has.
    backups: Option<Vec<LastBackup>>,
    /// The usage of the logs from which the change feed is read. Null until the node is a member.
    feed: Option<FeedCondition>,
    /// The usage of the directory that holds the chunks of objects.
    chunk_dir: Option<ChunkDirCondition>,
}

/// The contents of a node's chunk directory, and the space that its file system has left.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ChunkDirectory")]
struct ChunkDirCondition {
    /// The number of chunk files.
    files: u64,
    /// The size of the chunk files, which is part of `stored_bytes`.
    bytes: u64,
    /// Whether the directory is on another file system than the data directory.
    separate: bool,
    /// Whether new chunks are rejected for lack of space or inodes.
    full: bool,
    free_bytes: u64,
    reserve_bytes: u64,
    /// The number of free inodes. Null if the file system allocates them on demand.
    free_inodes: Option<u64>,
}

impl From<ChunkUsage> for ChunkDirCondition {
    fn from(usage: ChunkUsage) -> Self {
        Self {
            files: usage.files,
            bytes: usage.bytes,
            separate: usage.separate_file_system.is_some(),
            full: usage.is_full,
            free_bytes: usage.free,
            reserve_bytes: usage.reserve,
            free_inodes: usage.inodes.map(|inodes| inodes.free),
        }
    }
}

/// The size and the age of a node's feed logs.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "FeedLogs")]
struct FeedCondition {
    /// The size of the logs, before compression.
    bytes: u64,
    /// The setting `feed.bytes_max`, which is 0 if the logs are turned off.
    bytes_max: u64,
    /// The milliseconds that the logs reach back, or 0 if they are empty.
    retained_ms: u64,
    /// The setting `feed.retention` in milliseconds.
    retention_ms: u64,
}

impl From<FeedUsage> for FeedCondition {
    fn from(FeedUsage { bytes, bytes_max, retained, retention }: FeedUsage) -> Self {
        Self { bytes, bytes_max, retained_ms: millis(retained), retention_ms: millis(retention) }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl From<NodeStatus> for NodeCondition {
    fn from(status: NodeStatus) -> Self {
        Self {
            purge: PurgeCondition::of(&status),
            udp_ports: [status.settings.control_port, status.settings.control_port.saturating_add(status.shards)],
            settings: crate::settings::values(&status).into_iter().collect(),
            backups: status.backups.map(|backups| backups.into_iter().map(LastBackup::from).collect()),
            feed: status.health.feed.map(FeedCondition::from),
            chunk_dir: status.health.chunks.map(ChunkDirCondition::from),
            version: status.version,
            role: status.role,
            partitions: status.partitions,
            shards: status.shards,
            durability: status.durability,
            unverified: status.unverified,
            majority_loss_partitions: status.majority_loss_partitions,
            lost_items: status.health.replicas.lost_items,
            lost_partitions: status.health.replicas.lost_partitions.len() as u64,
            corrupt_partitions: status.health.replicas.corrupt_partitions.len() as u64,
            disk: status.disk_level,
            disk_free_bytes: status.disk_free,
            disk_reserve_bytes: status.disk_reserve,
            stored_bytes: status.stored_bytes,
            live_bytes: status.live_bytes,
            obsolete_bytes: status.obsolete_bytes,
            hints: status.hints,
            hint_bytes: status.hint_bytes,
            key_hints: status.key_hints,
            repair_age_ms: status.repair_age_ms,
            unrepaired_partitions: status.unrepaired_partitions,
            clock_skew_ms: status.clock_skew_ms,
            uptime_s: status.uptime_s,
            generation: status.generation.as_u64(),
            resolve_errors: status.resolve_errors,
            s3_plain_http: status.s3_plain_http,
        }
    }
}

/// The last verified backup in one repository.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LastBackup {
    /// The name of the repository.
    pub repository: String,
    /// The backup's ID.
    pub id: String,
    /// The milliseconds since the snapshot, or else since the backup began or was found to be corrupt.
    pub age_ms: u64,
    /// Whether a later check has found that the backup cannot be restored.
    pub corrupt: bool,
    /// Whether the backup shows one instant.
    pub snapshot: bool,
    /// Whether the backup lacks items that the cluster could not read.
    pub incomplete: bool,
}

impl LastBackup {
    /// Describes how the backup differs from a complete snapshot, if it does.
    #[must_use]
    pub const fn flaws(&self) -> Option<&'static str> {
        match (self.snapshot, self.incomplete) {
            (true, false) => None,
            (true, true) => Some("incomplete"),
            (false, false) => Some("not a snapshot"),
            (false, true) => Some("incomplete and not a snapshot"),
        }
    }
}

impl From<BackupStatus> for LastBackup {
    fn from(status: BackupStatus) -> Self {
        Self {
            id: status.id,
            age_ms: status.age_ms,
            corrupt: status.quality.is_corrupt,
            snapshot: status.quality.is_snapshot,
            incomplete: status.quality.is_incomplete,
            repository: status.repository,
        }
    }
}

/// The purge progress and what delays it, as reported in a node's status.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Purge")]
pub struct PurgeCondition {
    /// Whether the node may take part in replication. False while it has an empty or restored data directory and has
    /// not learned the current purge epoch.
    pub admitted: bool,
    /// The number of the purge epoch that the node has reached.
    pub epoch: u32,
    /// The `purge_after` setting in milliseconds, which is the age at which tombstones normally become removable.
    pub purge_after_ms: u64,
    /// The age in milliseconds of the purge horizon: tombstones older than the horizon are removed. Null until the
    /// cluster has a horizon.
    pub horizon_age_ms: Option<u64>,
    /// The number of purge epochs that must finish without disruption before more tombstones can be removed: 1, or more
    /// after a restart, repair or ring change.
    pub epochs_to_go: u32,
    /// The members that hold up the next purge epoch.
    pub blocked_by: Vec<BlockingMember>,
    /// The name of the member that reported the earliest wall-clock time. Tombstones newer than that time cannot be
    /// removed.
    pub slowest_clock: Option<String>,
}

/// A member that delays purging because it has not reported finishing the current purge epoch.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BlockingMember {
    /// The member's name.
    pub node: String,
    /// The reason why the member delays purging: `unreachable`, `not_admitted`, `member_list`, `unverified`,
    /// `rebalancing`, `exchange`, `hints` or `requests`.
    pub reason: &'static str,
    /// A human-readable explanation of why the member delays purging.
    pub message: String,
}

impl PurgeCondition {
    /// Returns a node's purge progress, or `None` if the node is not a cluster member.
    #[must_use]
    pub fn of(node: &NodeStatus) -> Option<Self> {
        let summary = node.purge.as_ref()?;
        let blockers = summary.status.blocked_by.iter();
        Some(Self {
            admitted: summary.admitted,
            epoch: summary.status.state.epoch.as_u32(),
            purge_after_ms: millis(summary.purge_after),
            horizon_age_ms: summary.horizon_age.map(millis),
            epochs_to_go: summary.status.epochs_to_go,
            blocked_by: blockers.filter_map(|(member, blocker)| BlockingMember::new(node, *member, *blocker)).collect(),
            slowest_clock: summary.status.slowest_clock.map(|(member, _)| member_name(node, member)),
        })
    }
}

impl BlockingMember {
    fn new(status: &NodeStatus, member: NodeId, blocker: PurgeBlocker) -> Option<Self> {
        let node = member_name(status, member);
        let (reason, message) = match blocker {
            PurgeBlocker::Pending => return None,
            PurgeBlocker::Unreachable => ("unreachable", format!("{node} is unreachable")),
            PurgeBlocker::NotAdmitted => ("not_admitted", format!("{node} has not learned the purge epoch")),
            PurgeBlocker::MemberList => ("member_list", format!("{node} has a different list of members")),
            PurgeBlocker::Unverified => ("unverified", format!("{node} is unverified")),
            PurgeBlocker::Rebalancing(partition) => ("rebalancing", format!("{partition} is moving on {node}")),
            PurgeBlocker::Exchange(partition, peer) => {
                ("exchange", format!("{node} has not compared {partition} with {}", member_name(status, peer)))
            }
            PurgeBlocker::Hints => ("hints", format!("{node} has undelivered hints")),
            PurgeBlocker::Requests => ("requests", format!("{node} has unfinished requests")),
        };
        Some(Self { node, reason, message })
    }
}

fn member_name(status: &NodeStatus, member: NodeId) -> String {
    let mut names = status.peers.iter().map(|peer| (peer.node, &peer.name)).chain([(status.node, &status.name)]);
    names.find(|(id, _)| *id == member).map_or_else(|| member.to_string(), |(_, name)| name.clone())
}
