//! Shard status reports, available on request or from a cache.
//!
//! The control thread requests a report when it needs current data. Metrics scrapes read the cache, because they must
//! not wait for a shard that may be blocked on its disk.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::control::ControlReport;
use quorate_protocol::latency::LinkStats;
use quorate_protocol::purge::ShardProgress;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{BatchSizes, Histogram, Instant, PartitionId, Seconds};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    OperationCounts, PartitionCopy, ReplicaHealth, RequestCounts, ShardStatsReply, buckets_of,
};
use quorate_shard::{Counters, FeedStats, MoveStatus, PinStats, RequestStats, VerbStats};
use quorate_storage::ItemCacheStats;

/// The interval at which an active shard publishes a status report, which copies a few kilobytes.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_millis(250);

/// A snapshot of one shard's status and statistics.
#[derive(Debug, Clone)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct ShardReport {
    /// The time at which the report was created.
    pub(crate) at: Instant,
    /// The event counters of the shard's state machines.
    pub(crate) counters: Counters,
    /// Request latencies and outcomes.
    pub(crate) request_stats: RequestStats,
    /// The requests that clients sent over QUIC and that this shard answered.
    pub(crate) client_requests: RequestCounts,
    /// The peers that the shard avoids because of their latency.
    pub(crate) slow_peers: Vec<PeerIndex>,
    /// The state of the links to the connected peers.
    pub(crate) links: Vec<PeerLinkStats>,
    /// Statistics of the shard's event loop.
    pub(crate) turns: TurnStats,
    /// Statistics of the shard's item cache.
    pub(crate) item_cache: ItemCacheStats,
    /// The facts from which the control thread decides.
    pub(crate) control: ControlReport,
    /// The partitions that the shard stores or moves, without their sizes.
    pub(crate) copies: Vec<PartitionCopy>,
    /// The partitions whose copies may lack acknowledged writes.
    pub(crate) unverified_partitions: Vec<PartitionId>,
    /// The number of partitions in which the shard does not vote on linearizable items.
    pub(crate) partitions_without_vote: usize,
    /// Whether any partition is waiting for the exchanges that follow an unclean start.
    pub(crate) has_unchecked_copies: bool,
    /// The partitions that are corrupt, have lost data or are moving.
    pub(crate) replicas: ReplicaHealth,
    /// The lost items in key order.
    pub(crate) lost_items: Vec<ItemKey>,
    /// The last time that each partition matched all its other replicas, or `None` if unknown.
    pub(crate) in_sync: Vec<(PartitionId, Option<Instant>)>,
    /// The number of requests in flight.
    pub(crate) in_flight: usize,
    /// The rate of background work as a fraction of its unthrottled rate.
    pub(crate) background_share: f64,
    /// The total size of the shard's item records in bytes.
    pub(crate) live_bytes: u64,
    pub(crate) hints: u64,
    pub(crate) hint_bytes: u64,
    pub(crate) key_hints: u64,
    /// The age of the oldest pending hint when the report was created.
    pub(crate) oldest_hint: Duration,
    /// The longest time for which a partition has not been scrubbed.
    pub(crate) oldest_scrub: Duration,
    /// The pins when the report was created.
    pub(crate) pins: PinStats,
    /// The partitions that are being rebalanced.
    pub(crate) moves: Vec<MoveStatus>,
    /// The state of the feed log when the report was created.
    pub(crate) feed: FeedStats,
}

impl ShardReport {
    /// Converts a shard's status report to the wire format for live monitoring with `quorate top`.
    pub(crate) fn counts(&self, shard: u16) -> ShardStatsReply {
        let verb = |started: u64, request_stats: &VerbStats| OperationCounts {
            started,
            succeeded: request_stats.succeeded,
            failed: request_stats.failed.values().sum(),
            times: buckets_of(&request_stats.latency),
        };
        ShardStatsReply {
            shard,
            at_ns: self.at.as_nanos(),
            gets: verb(self.counters.gets, &self.request_stats.gets),
            puts: verb(self.counters.puts, &self.request_stats.puts),
            in_flight: self.in_flight as u64,
            queued: buckets_of(&self.turns.queued),
        }
    }
}

/// A shard's latest published status, which other threads can read without waiting for the shard.
#[derive(Debug, Default)]
pub(crate) struct StatusCache {
    /// The number of finished turns, for the health check.
    pub(crate) turns: AtomicU64,
    report: Mutex<Option<Arc<ShardReport>>>,
    /// The shard's purge progress, which the node reports to other members. The shard publishes every change, because
    /// an outdated value could hide a disturbance.
    purge_progress: Mutex<Option<ShardProgress>>,
}

impl StatusCache {
    /// Replaces the cached status report.
    pub(crate) fn publish(&self, report: ShardReport) {
        *self.report.lock() = Some(Arc::new(report));
    }

    /// Returns the shard's latest status report, or `None` if it has not published one yet.
    pub(crate) fn latest(&self) -> Option<Arc<ShardReport>> {
        self.report.lock().clone()
    }

    pub(crate) fn publish_purge_progress(&self, progress: ShardProgress) {
        *self.purge_progress.lock() = Some(progress);
    }

    /// Returns the shard's purge progress, or `None` before the first iteration of its event loop.
    pub(crate) fn purge_progress(&self) -> Option<ShardProgress> {
        *self.purge_progress.lock()
    }
}

/// The state of one shard's links to a connected peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerLinkStats {
    pub(crate) peer: PeerIndex,
    pub(crate) stats: LinkStats,
    /// The size of the large requests that wait for the links.
    pub(crate) queued_bytes: usize,
}

/// Histograms of the duration and batch sizes of a shard's event loop iterations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TurnStats {
    pub(crate) times: Histogram<Seconds>,
    pub(crate) queued: Histogram<BatchSizes>,
    pub(crate) commit_times: Histogram<Seconds>,
}
