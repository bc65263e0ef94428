//! A node's report on itself, from which `quorate status`, the console and the findings are derived.
//!
//! Each field of [`NodeStatus`] and [`NodeHealth`] is a tagged section, and a reader skips the tags that it does not
//! know. A new figure therefore needs no format level: it becomes a field of `NodeHealth` with a new tag, and has its
//! default value in the report of an older node. The content of an existing section must not change.

use core::net::SocketAddr;
use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::sections::{MalformedSections, SectionReader, SectionWriter};
use super::{BackupStatus, NodeFault, ReplicaHealth, WireError};
use crate::formats::{ClusterFormats, FormatLevel};
use crate::purge::PurgeStatus;
use crate::ring::LayoutId;
use crate::settings::{NodeSettings, TableDefaults};
use crate::types::{BootGeneration, ClusterId, HostPort, NodeId};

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
#[derive(Debug, Clone, PartialEq, Eq)]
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
    /// The node's settings.
    pub settings: NodeSettings,
    /// Further facts about the node.
    pub health: NodeHealth,
}

/// The facts in a node's status that are mainly for findings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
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
    /// The state of the node's replicas.
    pub replicas: ReplicaHealth,
    /// The faults that the health check has found.
    pub faults: Vec<NodeFault>,
    /// The node's recent speed.
    pub performance: NodePerformance,
    /// Whether the node has seeds, but none of them is another member.
    pub has_stale_seeds: bool,
    /// The used bytes of the data directory's file system, once they are measured.
    pub disk_used: Option<u64>,
    /// The time of the report by the node's corrected clock, in Unix milliseconds.
    pub reported_at_ms: u64,
    /// The time for which the data disk has counted as hung or failing. A disk that is only slow has none.
    pub disk_failed_for: Option<Duration>,
    /// The time since the node's layout last changed, or one of its moves or transfers advanced.
    pub moves_idle_for: Duration,
    /// The peers with a node certificate that the node keeps rejecting.
    pub rejected_peers: Vec<RejectedPeer>,
    /// The number of recent attempts for which `rejected_peers` had no room.
    pub unlisted_rejections: u32,
}

/// The time without an attempt after which a rejected peer is forgotten. A node retries within about ten seconds, and
/// systemd restarts it within three.
pub const REJECTION_EXPIRY: Duration = Duration::from_secs(30);

/// A peer that has a node certificate of the cluster, but is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedPeer {
    /// The node ID in the certificate.
    pub node: NodeId,
    /// The reason for the rejection.
    pub reason: RejectionReason,
    /// The source addresses of the latest attempts.
    pub addresses: Vec<SocketAddr>,
    /// The source address of the process that was accepted instead of a clone, unless it is the reporting node.
    pub accepted: Option<SocketAddr>,
}

/// The reason that a node rejects a peer, the most serious first. A further variant needs a new section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RejectionReason {
    /// The peer has run at the same time as the process that is accepted as this member.
    Clone,
    /// The peer was removed from the cluster.
    Removed,
    /// The peer's certificate is revoked.
    Revoked,
    /// The peer has another cluster ID or other ring parameters.
    OtherCluster,
    /// The peer has joined this cluster, but the node does not know it as a member.
    NotMember,
    /// The peer has no protocol version or format level in common with the node.
    Version,
    /// The peer has sent an invalid handshake, or has too many connections.
    Protocol,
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
        self.essential_fault().is_some()
    }

    /// Returns the fault that makes the node unhealthy, if any.
    #[must_use]
    pub fn essential_fault(&self) -> Option<&NodeFault> {
        self.faults.iter().find(|fault| fault.component.is_essential())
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
    /// The [pseudonym](crate::version::TokenKey::pseudonym) of the identity, which is the same on all members.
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
    /// Returns whether the node takes part in replication, as far as purging is concerned.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.purge.as_ref().is_none_or(|purge| purge.admitted)
    }

    /// Returns whether the node has a control link to `node`, and considers it alive.
    #[must_use]
    pub fn reaches(&self, node: NodeId) -> bool {
        let has_link = |peer: &PeerStatus| peer.connected || self.health.failed_shard_links.contains(&node);
        self.peers.iter().any(|peer| peer.node == node && peer.liveness == "alive" && has_link(peer))
    }

    /// Returns the time between two scheduled backups, unless the node has no cluster.
    #[must_use]
    pub fn backup_interval(&self) -> Option<Duration> {
        self.settings.effective.map(|settings| settings.backup_interval())
    }

    /// Returns the node's cluster settings for tables.
    #[must_use]
    pub fn table_defaults(&self) -> TableDefaults {
        self.settings.effective.map_or_default(|settings| settings.tables())
    }

    /// Decodes the result of [`Self::encode`].
    pub fn decode(body: &[u8]) -> Result<Self, WireError> {
        SectionReader::new(body).and_then(Self::from_sections).map_err(|_| WireError::Control("status"))
    }
}

/// Defines the encoding of [`NodeStatus`] from the tag of each field. A field without a tag does not compile.
macro_rules! status_sections {
    (required { $($tag:literal: $field:ident,)* } health { $($health_tag:literal: $health_field:ident,)* }) => {
        impl NodeStatus {
            /// Encodes the report.
            #[must_use]
            pub fn encode(&self) -> Bytes {
                let mut sections = SectionWriter::default();
                $(sections.put($tag, &self.$field);)*
                $(sections.put($health_tag, &self.health.$health_field);)*
                sections.finish()
            }

            fn from_sections(mut sections: SectionReader<'_>) -> Result<Self, MalformedSections> {
                let health = NodeHealth { $($health_field: sections.or_default($health_tag)?,)* };
                Ok(Self { $($field: sections.required($tag)?,)* health })
            }
        }
    };
}

// A tag is never reused.
status_sections! {
    required {
        1: node, 2: name, 3: version, 4: cluster, 5: layout, 6: role, 7: partitions, 8: partitions_total, 9: shards,
        10: durability, 11: unverified, 12: disk_level, 13: disk_free, 14: disk_reserve, 15: stored_bytes,
        16: live_bytes, 17: obsolete_bytes, 18: hints, 19: hint_bytes, 20: key_hints, 21: repair_age_ms,
        22: unrepaired_partitions, 23: clock_skew_ms, 24: uptime_s, 25: generation, 26: peers, 27: resolve_errors,
        28: s3_plain_http, 29: purge, 30: backups, 31: formats, 32: majority_loss_partitions, 33: settings,
    }
    health {
        34: certificate_expires_in, 35: ca_expires_in, 36: certificate_reload_failing, 37: expiring_credentials,
        38: down_for, 39: has_seeds, 40: failed_shard_links, 41: derived_shards, 42: s3_certificate_expires_in,
        43: dynamodb_certificate_expires_in, 44: dynamodb_plain_http, 45: client_certificates, 46: member_for,
        47: feed, 48: chunks, 49: corrupt_column_families, 50: replicas, 51: faults, 52: performance,
        53: has_stale_seeds, 54: disk_used, 55: reported_at_ms, 56: disk_failed_for, 57: moves_idle_for,
        58: rejected_peers, 59: unlisted_rejections,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode_control, encode_control};

    type Sections = Vec<(u8, Vec<u8>)>;

    fn sample() -> NodeStatus {
        NodeStatus { health: NodeHealth { reported_at_ms: 7, ..NodeHealth::default() }, ..NodeStatus::sample() }
    }

    fn decode_after(change: impl FnOnce(&mut Sections)) -> Result<NodeStatus, WireError> {
        let mut sections: Sections = decode_control(&sample().encode(), "sections").unwrap();
        change(&mut sections);
        NodeStatus::decode(&encode_control(&sections))
    }

    #[test]
    fn unknown_section_is_skipped_and_a_missing_figure_has_its_default() {
        assert_eq!(decode_after(|sections| sections.push((200, vec![1, 2, 3]))), Ok(sample()));
        assert_eq!(decode_after(|sections| sections.retain(|(tag, _)| *tag != 55)), Ok(NodeStatus::sample()));
    }

    #[test]
    fn truncated_repeated_or_missing_section_is_rejected() {
        let changes: [fn(&mut Sections); 5] = [
            |sections| sections[1].1.truncate(1),
            |sections| sections[1].1.push(0),
            |sections| sections.insert(1, sections[0].clone()),
            |sections| sections.swap(0, 1),
            |sections| drop(sections.remove(0)),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            assert_eq!(decode_after(change), Err(WireError::Control("status")), "change {index}");
        }
        let body = sample().encode();
        assert!((0..body.len()).all(|length| NodeStatus::decode(&body[..length]).is_err()));
    }
}
