//! Snapshots of a node's statistics. They are plain copies, so rendering metrics from them never blocks.
//!
//! Undocumented fields are described by the help text of their metric in `catalog`.

#![expect(missing_docs, reason = "the metric help texts document the fields")]

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_dynamodb_http::DynamoDbStats;
use quorate_frontend::HttpStats;
use quorate_protocol::access::QuotaStatus;
use quorate_protocol::latency::LinkStats;
use quorate_protocol::membership;
use quorate_protocol::types::{BatchSizes, Histogram, PartitionId, Seconds};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::NodeStatus;
use quorate_report::findings::{FindingKind, Severity};
use quorate_s3::ObjectStats;
use quorate_shard::{Counters, RequestStats};
use quorate_storage::{ItemCacheStats, StorageStats};
use quorate_transport::QuicStats;

use crate::requests::TableTotals;

/// A snapshot of all statistics of a node, from which its metrics are rendered.
#[derive(Debug, Clone)]
pub struct NodeStats {
    /// The node's status, as shown by `quorate status`.
    pub status: NodeStatus,
    /// The commit that the binary was built from.
    pub commit: &'static str,
    /// The statistics of each shard that has published a report.
    pub shards: Vec<ShardStats>,
    /// The names of all known nodes, in peer index order.
    pub node_names: Vec<String>,
    /// For each moving partition, this node's role and the names of the members that the move is waiting for.
    pub moves: Vec<(&'static str, Vec<String>)>,
    /// Counters of the gossip failure detector.
    pub gossip: membership::GossipCounters,
    /// The number of members in each state, including this node.
    pub member_counts: MemberCounts,
    /// The number of requests rejected because of overload.
    pub rejected: u64,
    /// The total size in bytes of the requests in flight.
    pub request_bytes: u64,
    /// Statistics of RocksDB, its write-ahead log and the disk.
    pub storage: StorageStats,
    /// The number of times that this process has advanced its disk's write progress counter. Peers track that counter
    /// to detect a disk rollback.
    pub disk_epoch_updates: u64,
    /// Statistics of the QUIC connections with nodes and clients.
    pub quic: QuicStats,
    /// Request statistics of the HTTP API.
    pub http: HttpStats,
    /// The requests for the busiest tables and buckets.
    pub tables: Vec<TableTotals>,
    /// Statistics of watches, other than those of the feed logs.
    pub watches: WatchStats,
    /// Statistics of S3 traffic and object garbage collection.
    pub objects: ObjectStats,
    /// Statistics of the DynamoDB API.
    pub dynamodb: DynamoDbStats,
    /// The CPU, memory and file descriptor usage of the process.
    pub process: ProcessStats,
    /// The expiry times of the `node` and `ca` certificates, in Unix seconds.
    pub certificates: Vec<(&'static str, u64)>,
    /// The number of the cluster's findings of each kind and severity that has any.
    pub findings: Vec<(FindingKind, Severity, u32)>,
    /// The number of requests that access control denied.
    pub access_denials: u64,
    /// The quotas and their usage.
    pub quotas: Vec<QuotaStatus>,
    /// The age of the latest success of each kind of background job.
    pub job_ages: BTreeMap<&'static str, Duration>,
    /// The counters of the audit log.
    pub audit: crate::audit::AuditStats,
    /// The number of log lines that the process has dropped.
    pub dropped_log_lines: u64,
    /// The number of panics that the process has survived.
    pub panics: u64,
}

impl NodeStats {
    /// Sums a counter over all shards.
    pub(super) fn sum_counter(&self, select: fn(&Counters) -> u64) -> u64 {
        self.shards.iter().map(|shard| select(&shard.counters)).sum()
    }

    /// Sums a statistic over all shards.
    pub(super) fn sum(&self, select: fn(&ShardStats) -> u64) -> u64 {
        self.shards.iter().map(select).sum()
    }

    /// Returns the request statistics of each shard.
    pub(super) fn request_stats(&self) -> impl Iterator<Item = &RequestStats> {
        self.shards.iter().map(|shard| &shard.request_stats)
    }

    /// Returns the time since the least recently synchronized partition last matched its other replicas. Returns `None`
    /// if that time is unknown for any partition.
    pub(super) fn in_sync_age(&self) -> Option<Duration> {
        let ages = self.shards.iter().flat_map(|shard| &shard.in_sync_ages);
        ages.map(|(_, age)| *age).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}

/// The state of one shard's links to a connected peer.
#[derive(Debug, Clone, Copy)]
pub struct PeerLinkStats {
    pub peer: PeerIndex,
    pub stats: LinkStats,
    /// The size of the large requests that wait for the links.
    pub queued_bytes: usize,
}

/// A snapshot of one shard's counters, gauges and histograms.
#[derive(Debug, Clone, Default)]
pub struct ShardStats {
    pub counters: Counters,
    pub request_stats: RequestStats,
    pub slow_peers: Vec<PeerIndex>,
    pub links: Vec<PeerLinkStats>,
    pub turns: TurnStats,
    pub item_cache: ItemCacheStats,
    pub in_flight: u64,
    /// The rate of background work as a fraction of its unthrottled rate.
    pub background_share: f64,
    pub hints: u64,
    pub hint_bytes: u64,
    pub key_hints: u64,
    pub waiting_polls: u64,
    pub partitions_without_vote: u64,
    /// The age of the oldest pending hint, counted from when this process stored or loaded it.
    pub oldest_hint: Duration,
    /// The longest time for which a partition has not been scrubbed.
    pub oldest_scrub: Duration,
    pub pins: quorate_shard::PinStats,
    /// The time since each partition last matched all its other replicas, or `None` if unknown.
    pub in_sync_ages: Vec<(PartitionId, Option<Duration>)>,
}

/// The counters of watches over HTTP, and of rejected polls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub active: u64,
    pub changes: u64,
    pub polls_rejected: u64,
}

/// Histograms of the duration and batch sizes of a shard's event loop iterations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TurnStats {
    pub times: Histogram<Seconds>,
    pub queued: Histogram<BatchSizes>,
    pub commit_times: Histogram<Seconds>,
}

/// The number of members in each failure detector state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemberCounts {
    /// Members that reply to probes.
    pub alive: u64,
    /// Members that missed a probe but can still refute the suspicion.
    pub suspect: u64,
    /// Members that did not refute a suspicion in time.
    pub unreachable: u64,
}

/// The resource usage of the process, as reported by the operating system.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessStats {
    /// Total user and system CPU time, in seconds.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub threads: u64,
    pub open_files: u64,
    pub open_files_max: u64,
    /// The start time of the process, in Unix seconds.
    pub start_time: f64,
}
