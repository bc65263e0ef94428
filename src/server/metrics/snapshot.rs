//! Snapshots of a node's statistics. They are plain copies, so rendering metrics from them never blocks.
//!
//! Undocumented fields are described by the help text of their metric in `catalog`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_dynamodb_http::DynamoDbStats;
use quorate_frontend::HttpStats;
use quorate_protocol::access::QuotaStatus;
use quorate_protocol::membership;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::NodeStatus;
use quorate_report::findings::{FindingKind, Severity};
use quorate_s3::ObjectStats;
use quorate_shard::{Counters, MoveStatus, RequestStats};
use quorate_storage::StorageStats;
use quorate_transport::QuicStats;

use crate::peers::membership::MemberCounts;
use crate::requests::TableTotals;
use crate::state::shard_report::ShardReport;

/// A snapshot of all statistics of a node, from which its metrics are rendered.
#[derive(Debug, Clone)]
pub(crate) struct NodeStats {
    /// The node's status, as shown by `quorate status`.
    pub(crate) status: NodeStatus,
    /// The commit that the binary was built from.
    pub(crate) commit: &'static str,
    /// The time of the snapshot, up to which ages are counted.
    pub(crate) now: Instant,
    /// The latest report of each shard that has published one.
    pub(crate) shards: Vec<Arc<ShardReport>>,
    /// The names of all known nodes, in peer index order.
    pub(crate) node_names: Vec<String>,
    /// Counters of the gossip failure detector.
    pub(crate) gossip: membership::GossipCounters,
    /// The number of members in each state, including this node.
    pub(crate) member_counts: MemberCounts,
    /// The number of requests rejected because of overload.
    pub(crate) rejected: u64,
    /// The total size in bytes of the requests in flight.
    pub(crate) request_bytes: u64,
    /// Statistics of RocksDB, its write-ahead log and the disk.
    pub(crate) storage: StorageStats,
    /// The number of times that this process has advanced its disk's write progress counter. Peers track that counter
    /// to detect a disk rollback.
    pub(crate) disk_epoch_updates: u64,
    /// Statistics of the QUIC connections with nodes and clients.
    pub(crate) quic: QuicStats,
    /// Request statistics of the HTTP API.
    pub(crate) http: HttpStats,
    /// The requests for the busiest tables and buckets.
    pub(crate) tables: Vec<TableTotals>,
    pub(crate) watches: u64,
    pub(crate) watch_changes: u64,
    pub(crate) rejected_polls: u64,
    /// Statistics of S3 traffic and object garbage collection.
    pub(crate) objects: ObjectStats,
    /// Statistics of the DynamoDB API.
    pub(crate) dynamodb: DynamoDbStats,
    /// The CPU, memory and file descriptor usage of the process.
    pub(crate) process: ProcessStats,
    /// The expiry times of the `node` and `ca` certificates, in Unix seconds.
    pub(crate) certificates: Vec<(&'static str, u64)>,
    /// The number of the cluster's findings of each kind and severity that has any.
    pub(crate) findings: Vec<(FindingKind, Severity, u32)>,
    /// The number of requests that access control denied.
    pub(crate) access_denials: u64,
    /// The quotas and their usage.
    pub(crate) quotas: Vec<QuotaStatus>,
    /// The age of the latest success of each kind of background job.
    pub(crate) job_ages: BTreeMap<&'static str, Duration>,
    /// The counters of the audit log.
    pub(crate) audit: crate::audit::AuditStats,
    /// The number of log lines that the process has dropped.
    pub(crate) dropped_log_lines: u64,
    /// The number of panics that the process has survived.
    pub(crate) panics: u64,
}

impl NodeStats {
    /// Sums a counter over all shards.
    pub(super) fn sum_counter(&self, select: fn(&Counters) -> u64) -> u64 {
        self.shards.iter().map(|shard| select(&shard.counters)).sum()
    }

    /// Sums a statistic over all shards.
    pub(super) fn sum(&self, select: fn(&ShardReport) -> u64) -> u64 {
        self.shards.iter().map(|shard| select(shard)).sum()
    }

    /// Returns the request statistics of each shard.
    pub(super) fn request_stats(&self) -> impl Iterator<Item = &RequestStats> {
        self.shards.iter().map(|shard| &shard.request_stats)
    }

    /// Returns the partitions that are being rebalanced.
    pub(super) fn moves(&self) -> impl Iterator<Item = &MoveStatus> {
        self.shards.iter().flat_map(|shard| &shard.moves)
    }

    /// Returns the time since each partition last matched all its other replicas, or `None` if that is unknown.
    pub(super) fn in_sync_ages(&self) -> impl Iterator<Item = (PartitionId, Option<Duration>)> {
        let times = self.shards.iter().flat_map(|shard| &shard.in_sync);
        times.map(|(partition, since)| (*partition, since.map(|since| self.now.since(since))))
    }

    /// Returns the longest of [`Self::in_sync_ages`], or `None` if any is unknown.
    pub(super) fn in_sync_age(&self) -> Option<Duration> {
        self.in_sync_ages().map(|(_, age)| age).collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Returns the age of the oldest pending hint, which keeps growing after its shard's report.
    pub(super) fn oldest_hint(&self) -> Duration {
        let reports = self.shards.iter().filter(|shard| shard.hints > 0);
        reports.map(|shard| shard.oldest_hint + self.now.since(shard.at)).max().unwrap_or_default()
    }
}

/// The resource usage of the process, as reported by the operating system.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct ProcessStats {
    /// Total user and system CPU time, in seconds.
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: u64,
    pub(crate) threads: u64,
    pub(crate) open_files: u64,
    pub(crate) open_files_max: u64,
    /// The start time of the process, in Unix seconds.
    pub(crate) start_time: f64,
}
