//! Chooses the partition and peer for the next anti-entropy exchange.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::latency::Distance;
use quorate_protocol::types::{Instant, PartitionId, backoff};

/// A partition and the peer with which anti-entropy compares it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExchangePair {
    /// The partition to compare.
    pub(crate) partition: PartitionId,
    /// The local index of the node that holds the other replica.
    pub(crate) peer: u16,
}

/// The mean interval between anti-entropy exchanges of one partition with one peer. Both replicas initiate exchanges,
/// so they are compared about every ten seconds, which costs two small frames if they agree.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(20);
/// Periodic exchanges are due at multiples of this, so that those of many partitions share wakeups and packets.
const BATCH_INTERVAL_NANOS: u64 = 1_000_000_000;
/// The pause that an exchange earns for each row that it has listed in vain: 50 times the cost of comparing the row.
const PAUSE_PER_ROW: Duration = Duration::from_micros(200);
/// The longest such pause, which bounds the life of a difference that neither replica has noticed.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The initial delay before a failed anti-entropy round is retried. It doubles up to [`EXCHANGE_INTERVAL`].
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// The maximum number of concurrent anti-entropy rounds per shard. A round spends most of its time waiting.
pub(crate) const RUNNING_MAX: usize = 16;

/// The anti-entropy scheduling state of one partition and peer.
#[derive(Debug, Clone, Copy)]
struct ScheduleEntry {
    due: Instant,
    running: bool,
    /// Whether either replica may have missed a write since their last anti-entropy round started.
    dirty: bool,
    /// Whether anti-entropy must run again right after the current round. A replica missed a write during this round,
    /// so the round may overlook the difference.
    rerun: bool,
    failures: u32,
    /// The start time of the last completed anti-entropy round for this partition and peer.
    synced_at: Option<Instant>,
    started_at: Instant,
}

/// The schedule of a shard's anti-entropy exchanges, with a due time for each partition and peer.
#[derive(Debug, Default)]
pub(crate) struct ExchangeSchedule {
    pairs: BTreeMap<ExchangePair, ScheduleEntry>,
    /// The scheduled anti-entropy rounds that are not running, one per partition and peer, ordered by due time. A large
    /// cluster has thousands, of which few are due.
    waiting: BTreeSet<(Instant, ExchangePair)>,
    running: usize,
}

impl ExchangeSchedule {
    /// Starts scheduling anti-entropy for a partition with one peer. The first round is due immediately, and has
    /// priority if either replica may have missed a write.
    pub(crate) fn add(&mut self, pair: ExchangePair, now: Instant, dirty: bool) {
        let entry = ScheduleEntry {
            due: now,
            running: false,
            dirty,
            rerun: false,
            failures: 0,
            synced_at: None,
            started_at: now,
        };
        if let Some(before) = self.pairs.insert(pair, entry) {
            self.waiting.remove(&(before.due, pair));
            self.running -= usize::from(before.running);
        }
        self.waiting.insert((now, pair));
    }

    /// Stops scheduling anti-entropy for a partition. Its running rounds immediately stop counting toward
    /// [`RUNNING_MAX`], even if they finish later.
    pub(crate) fn remove(&mut self, partition: PartitionId) {
        let pairs: Vec<ExchangePair> = self.pairs.range(pairs_of(partition)).map(|(pair, _)| *pair).collect();
        for pair in pairs {
            let Some(entry) = self.pairs.remove(&pair) else { continue };
            self.running -= usize::from(entry.running);
            self.waiting.remove(&(entry.due, pair));
        }
    }

    /// Makes anti-entropy due immediately for all partitions shared with `peer`, because either node may have missed
    /// writes.
    pub(crate) fn mark_peer_dirty(&mut self, peer: u16, now: Instant) {
        let pairs: Vec<ExchangePair> = self.pairs.keys().copied().filter(|pair| pair.peer == peer).collect();
        for pair in pairs {
            self.mark_dirty(pair, now);
        }
    }

    /// Makes anti-entropy due immediately for one partition and peer, because one of the two replicas missed a write.
    pub(crate) fn mark_dirty(&mut self, pair: ExchangePair, now: Instant) {
        let Some(entry) = self.pairs.get_mut(&pair) else { return };
        let before = entry.due;
        entry.mark_dirty(now);
        if self.waiting.remove(&(before, pair)) {
            self.waiting.insert((entry.due, pair));
        }
    }

    /// Schedules anti-entropy for a partition and peer no later than `deadline`, regardless of backoff, unless it is
    /// already running.
    pub(crate) fn expedite(&mut self, pair: ExchangePair, deadline: Instant) {
        if let Some(entry) = self.pairs.get_mut(&pair)
            && self.waiting.remove(&(entry.due, pair))
        {
            entry.due = entry.due.min(deadline);
            self.waiting.insert((entry.due, pair));
        }
    }

    /// Picks the next eligible partition and peer for which anti-entropy is due and marks that round as running, unless
    /// [`RUNNING_MAX`] is reached.
    ///
    /// Rounds selected by `is_awaited` come first, because they block reads or a partition move. Next come those whose
    /// replicas may have missed a write, together with those overdue by a full interval, which could otherwise starve.
    /// Of those that became due together, the nearest peer comes first.
    pub(crate) fn start_next(
        &mut self,
        now: Instant,
        is_eligible: impl Fn(ExchangePair) -> bool,
        is_awaited: impl Fn(ExchangePair) -> bool,
        distance: impl Fn(ExchangePair) -> Distance,
    ) -> Option<ExchangePair> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        let is_dirty = |pair: &ExchangePair| self.pairs.get(pair).is_some_and(|entry| entry.dirty);
        let is_urgent = |due: Instant, pair: &ExchangePair| is_dirty(pair) || now.since(due) >= EXCHANGE_INTERVAL;
        let due = self.waiting.iter().take_while(|(due, _)| *due <= now).filter(|(_, pair)| is_eligible(*pair));
        let rank = |(due, pair): &&(Instant, ExchangePair)| {
            (!is_awaited(*pair), !is_urgent(*due, pair), *due, distance(*pair), *pair)
        };
        let (due, pair) = *due.min_by_key(rank)?;
        self.waiting.remove(&(due, pair));
        let entry = self.pairs.get_mut(&pair)?;
        (entry.running, entry.dirty, entry.rerun, entry.started_at) = (true, false, false, now);
        self.running += 1;
        Some(pair)
    }

    /// Returns the time at which the next eligible anti-entropy round is due, or `None` if there is none or
    /// [`RUNNING_MAX`] is reached.
    #[must_use]
    pub(crate) fn next_due(&self, is_eligible: impl Fn(ExchangePair) -> bool) -> Option<Instant> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        self.waiting.iter().find(|(_, pair)| is_eligible(*pair)).map(|(due, _)| *due)
    }

    /// Records the end of an anti-entropy round and schedules the next one. `jitter` (0 to 1,023) spreads a node's
    /// rounds over time.
    pub(crate) fn finish(&mut self, pair: ExchangePair, completed: bool, now: Instant, jitter: u32) {
        let Some(entry) = self.pairs.get_mut(&pair).filter(|entry| entry.running) else { return };
        entry.running = false;
        self.running -= 1;
        let wait = match completed {
            true => EXCHANGE_INTERVAL,
            false => backoff(RETRY_BACKOFF, entry.failures, EXCHANGE_INTERVAL),
        };
        entry.failures = if completed { 0 } else { entry.failures + 1 };
        if completed {
            entry.synced_at = Some(entry.started_at);
        }
        let wait = wait / 2 + wait * jitter.min(1_023) / 1_024;
        entry.due = match completed {
            true if entry.rerun => now,
            true => Instant::from_nanos(now.after(wait).as_nanos() / BATCH_INTERVAL_NANOS * BATCH_INTERVAL_NANOS),
            false => now.after(wait),
        };
        self.waiting.insert((entry.due, pair));
    }

    /// Postpones the next periodic round in proportion to the `rows` that the last one has listed in vain.
    ///
    /// All items of a key are in one Merkle leaf, which differs for as long as writes to the key are in flight. A
    /// replica that is known to have missed a write does not wait.
    pub(crate) fn postpone(&mut self, pair: ExchangePair, rows: u64, now: Instant) {
        let pause = PAUSE_PER_ROW.saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX)).min(PAUSE_MAX);
        if let Some(entry) = self.pairs.get_mut(&pair)
            && !entry.dirty
            && self.waiting.remove(&(entry.due, pair))
        {
            entry.due = entry.due.max(now.after(pause));
            self.waiting.insert((entry.due, pair));
        }
    }

    /// Returns the time up to which the partition is in sync with all peers, or `None` if anti-entropy has never
    /// completed with one of them.
    #[must_use]
    pub(crate) fn partition_synced_at(&self, partition: PartitionId) -> Option<Instant> {
        self.pairs.range(pairs_of(partition)).map(|(_, entry)| entry.synced_at).min().flatten()
    }

    /// Returns the number of anti-entropy rounds in progress.
    #[must_use]
    pub(crate) fn running(&self) -> usize {
        self.running
    }
}

/// Returns the range of keys in the anti-entropy schedule that covers one partition with all of its peers.
fn pairs_of(partition: PartitionId) -> std::ops::RangeInclusive<ExchangePair> {
    ExchangePair { partition, peer: 0 }..=ExchangePair { partition, peer: u16::MAX }
}

impl ScheduleEntry {
    fn mark_dirty(&mut self, now: Instant) {
        self.failures = 0;
        self.due = self.due.min(now);
        self.dirty = true;
        self.rerun = self.running;
    }
}
