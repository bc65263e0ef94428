//! What a shard says about itself: told to whoever asks, and pinned up for those who do not want to wait.
//!
//! The control thread asks, where it matters that the answer is of now. A scrape reads what is pinned up: it must not
//! wait for a shard, least of all for one that waits for its disk.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_protocol::purge::ShardProgress;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::{OperationCounts, ShardStatsReply, buckets_of};
use quorate_shard::{Counters, MoveStatus, RequestStats, VerbStats};
use quorate_storage::ItemCacheStats;

use crate::metrics::{ShardStats, TurnStats};

/// How often a shard that does something pins up a new report: a copy of a few kilobytes.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_millis(250);

/// A shard's account of itself.
#[derive(Debug, Clone)]
pub(crate) struct ShardReport {
    /// When it was made.
    pub(crate) at: Instant,
    /// The machine's counts.
    pub(crate) counters: Counters,
    /// What the machine has measured.
    pub(crate) request_stats: RequestStats,
    /// What the driver has.
    pub(crate) turns: TurnStats,
    /// What the storage keeps in memory for it.
    pub(crate) item_cache: ItemCacheStats,
    /// Some partition's answers do not count toward R yet.
    pub(crate) unverified: bool,
    /// The partitions whose copies may lack acknowledged writes.
    pub(crate) unverified_partitions: Vec<PartitionId>,
    /// By partition, since when it is known to agree with the other owners' copies; none while that is not known.
    pub(crate) in_sync: Vec<(PartitionId, Option<Instant>)>,
    /// Requests under way.
    pub(crate) in_flight: usize,
    /// The part of its usual pace that background work has.
    pub(crate) background_share: f64,
    /// Hints that are kept, and their bytes.
    pub(crate) hints: (u64, u64),
    /// How long the oldest of them had been known.
    pub(crate) oldest_hint: Duration,
    /// Partitions on the move.
    pub(crate) moves: Vec<MoveStatus>,
    /// The node is to leave, and has nothing left here.
    pub(crate) has_left: bool,
}

impl ShardReport {
    /// The report as numbers of now: what it says is as old as it was, ages are as old as they are.
    pub(crate) fn stats(&self, now: Instant) -> ShardStats {
        let (hints, hint_bytes) = self.hints;
        let elapsed = if hints == 0 { Duration::ZERO } else { now.since(self.at) };
        let age =
            |(partition, since): &(PartitionId, Option<Instant>)| (*partition, since.map(|since| now.since(since)));
        ShardStats {
            counters: self.counters.clone(),
            request_stats: self.request_stats.clone(),
            turns: self.turns,
            item_cache: self.item_cache,
            in_flight: self.in_flight as u64,
            background_share: self.background_share,
            hints,
            hint_bytes,
            oldest_hint: self.oldest_hint + elapsed,
            in_sync_ages: self.in_sync.iter().map(age).collect(),
        }
    }

    /// The report for whoever watches the node live.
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

/// Where a shard pins up its newest report.
#[derive(Debug, Default)]
pub(crate) struct StatusCache {
    report: Mutex<Option<Arc<ShardReport>>>,
    /// Published on every change, so that a purge report does not miss a recent disturbance.
    purge_progress: Mutex<Option<ShardProgress>>,
}

impl StatusCache {
    /// Replaces the report.
    pub(crate) fn publish(&self, report: ShardReport) {
        *self.report.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(report));
    }

    /// The newest report; none before the first.
    pub(crate) fn latest(&self) -> Option<Arc<ShardReport>> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn publish_purge_progress(&self, progress: ShardProgress) {
        *self.purge_progress.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress);
    }

    /// Returns the shard's input to the purge tracker, or `None` before its first turn.
    pub(crate) fn purge_progress(&self) -> Option<ShardProgress> {
        *self.purge_progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
