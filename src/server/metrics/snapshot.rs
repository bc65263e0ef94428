//! What a scrape is laid out from: copies of what the threads of a node have counted, and nothing that can wait.
//!
//! What a number means is said once, in the help of its row in the `catalog`; here stands only what that leaves open.

#![expect(missing_docs, reason = "the catalogue says what they are")]

use std::time::Duration;

use quorate_http::HttpStats;
use quorate_protocol::membership;
use quorate_protocol::types::{BatchSizes, Histogram, PartitionId, Seconds};
use quorate_protocol::wire::NodeStatus;
use quorate_shard::{Counters, RequestStats};
use quorate_storage::{ItemCacheStats, StorageStats};
use quorate_transport::QuicStats;

/// Everything that a node knows about itself.
#[derive(Debug, Clone)]
pub struct NodeStats {
    /// How the node sees itself.
    pub status: NodeStatus,
    /// The commit that the binary was built from.
    pub commit: &'static str,
    /// Each shard that has said something yet.
    pub shards: Vec<ShardStats>,
    /// The labels of the layout's nodes, by their place in it.
    pub node_names: Vec<String>,
    /// 1 once this node goes by a layout: what is taken over is in `moves`.
    pub layouts_live: u64,
    /// Partitions on the move: what this node is to each, and the labels of the members that it waits for.
    pub moves: Vec<(&'static str, Vec<String>)>,
    /// What the members say of each other.
    pub gossip: membership::GossipCounters,
    /// How many of them are believed to be what, this node included.
    pub member_counts: MemberCounts,
    /// Requests that were refused before they were looked at, because there are too many.
    pub rejected: u64,
    /// Bytes of requests that were taken in and not answered.
    pub request_bytes: u64,
    /// RocksDB, its log and its disk.
    pub storage: StorageStats,
    /// How often the disk's life was renewed.
    pub disk_epoch_updates: u64,
    /// Connections between nodes, and of clients.
    pub quic: QuicStats,
    /// Requests to the HTTP door.
    pub http: HttpStats,
    /// Objects and their sweeper.
    pub objects: ObjectStats,
    /// CPU, memory and files of the process.
    pub process: ProcessStats,
    /// The last second of each certificate that this node stands on, since 1970.
    pub certificates: Vec<(&'static str, u64)>,
    /// How often renewed certificate files were taken.
    pub certificate_renewals: u64,
    /// The certificate files hold something that cannot be used.
    pub certificate_reload_failing: bool,
    /// How long it took to lay out the page before this one.
    pub last_scrape: Option<Duration>,
}

impl NodeStats {
    /// A count of all shards.
    pub(super) fn sum_counter(&self, select: fn(&Counters) -> u64) -> u64 {
        self.shards.iter().map(|shard| select(&shard.counters)).sum()
    }

    /// A number of all shards.
    pub(super) fn sum(&self, select: fn(&ShardStats) -> u64) -> u64 {
        self.shards.iter().map(select).sum()
    }

    /// What the machines of all shards have measured.
    pub(super) fn request_stats(&self) -> impl Iterator<Item = &RequestStats> {
        self.shards.iter().map(|shard| &shard.request_stats)
    }

    /// When everything here agreed with the other owners' copies; none while that is not known of all.
    pub(super) fn in_sync_age(&self) -> Option<Duration> {
        let ages = self.shards.iter().flat_map(|shard| &shard.in_sync_ages);
        ages.map(|(_, age)| *age).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}

/// What one shard has counted and measured.
#[derive(Debug, Clone, Default)]
pub struct ShardStats {
    pub counters: Counters,
    pub request_stats: RequestStats,
    pub turns: TurnStats,
    pub item_cache: ItemCacheStats,
    pub in_flight: u64,
    /// The part of its usual pace that background work has.
    pub background_share: f64,
    pub hints: u64,
    pub hint_bytes: u64,
    /// How long this process has known of the oldest of them.
    pub oldest_hint: Duration,
    /// By partition, how long ago it agreed with the other owners' copies; none while that is not known.
    pub in_sync_ages: Vec<(PartitionId, Option<Duration>)>,
}

/// A shard's turns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TurnStats {
    pub times: Histogram<Seconds>,
    pub inputs: Histogram<BatchSizes>,
    pub queued: Histogram<BatchSizes>,
    pub commit_times: Histogram<Seconds>,
    pub commit_writes: Histogram<BatchSizes>,
}

/// Members by what is believed of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemberCounts {
    /// Members that answer.
    pub alive: u64,
    /// They do not, and may still refute it.
    pub suspect: u64,
    /// They do not, as the members agree.
    pub unreachable: u64,
}

/// Objects that came and went at the S3 door, and what the sweeper did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObjectStats {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub transfer_bytes: u64,
    pub gc_chunks: u64,
    pub abandoned_uploads: u64,
    pub gc_failures: u64,
}

/// The process, as its operating system tells.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessStats {
    /// Seconds of CPU time, user and system.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub threads: u64,
    pub open_files: u64,
    pub open_files_max: u64,
    /// When the process was started, seconds since 1970.
    pub start_time: f64,
}
