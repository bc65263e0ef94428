//! Which partition to compare with whom next.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::types::{Instant, PartitionId, backoff};

/// A partition and another owner of it, by the caller's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExchangePair {
    /// The partition.
    pub partition: PartitionId,
    /// The other owner.
    pub peer: u16,
}

/// Both ends compare, so a pair that agrees is compared about every ten seconds: two small frames.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(20);
/// After a failure, doubled up to [`EXCHANGE_INTERVAL`].
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Exchanges under way at once: most of one is a pause and round trips.
pub const RUNNING_MAX: usize = 16;

#[derive(Debug, Clone, Copy)]
struct ScheduleEntry {
    due: Instant,
    running: bool,
    /// Something may have been missed since the last round began.
    dirty: bool,
    /// It was disturbed while it was running: the round under way may have come too early.
    rerun: bool,
    failures: u32,
    /// When the last round began that completed.
    synced_at: Option<Instant>,
    started_at: Instant,
}

/// Every pair of a shard, and when it is due.
#[derive(Debug, Default)]
pub struct ExchangeSchedule {
    pairs: BTreeMap<ExchangePair, ScheduleEntry>,
    /// Those that are not running, by when they are due: a large cluster has thousands, and few are due at a time.
    waiting: BTreeSet<(Instant, ExchangePair)>,
    running: usize,
}

impl ExchangeSchedule {
    /// Takes a pair in, due at once; a disturbed one before all that are not.
    pub fn add(&mut self, pair: ExchangePair, now: Instant, dirty: bool) {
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

    /// Forgets the pairs of a partition. One that is running gives its place back: its exchange is over, even if it
    /// ends later.
    pub fn remove(&mut self, partition: PartitionId) {
        let pairs: Vec<ExchangePair> = self.pairs.range(pairs_of(partition)).map(|(pair, _)| *pair).collect();
        for pair in pairs {
            let Some(entry) = self.pairs.remove(&pair) else { continue };
            self.running -= usize::from(entry.running);
            self.waiting.remove(&(entry.due, pair));
        }
    }

    /// Something may have been missed between these two: all partitions with the peer are due at once.
    pub fn mark_peer_dirty(&mut self, peer: u16, now: Instant) {
        let pairs: Vec<ExchangePair> = self.pairs.keys().copied().filter(|pair| pair.peer == peer).collect();
        for pair in pairs {
            self.mark_dirty(pair, now);
        }
    }

    /// Something was missed in one partition.
    pub fn mark_dirty(&mut self, pair: ExchangePair, now: Instant) {
        let Some(entry) = self.pairs.get_mut(&pair) else { return };
        let before = entry.due;
        entry.mark_dirty(now);
        if self.waiting.remove(&(before, pair)) {
            self.waiting.insert((entry.due, pair));
        }
    }

    /// A pair that is not running is due by then at the latest, however often it has failed.
    pub fn expedite(&mut self, pair: ExchangePair, deadline: Instant) {
        if let Some(entry) = self.pairs.get_mut(&pair)
            && self.waiting.remove(&(entry.due, pair))
        {
            entry.due = entry.due.min(deadline);
            self.waiting.insert((entry.due, pair));
        }
    }

    /// The next pair to compare, if one that can be is due and there is room; it is running from here on. Of those that
    /// are due the awaited come first, for reads or a move wait for them; then the disturbed, and those that waited for
    /// a whole round, so that a stream of disturbances starves nobody.
    pub fn start_next(
        &mut self,
        now: Instant,
        is_eligible: impl Fn(ExchangePair) -> bool,
        is_awaited: impl Fn(ExchangePair) -> bool,
    ) -> Option<ExchangePair> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        let is_dirty = |pair: &ExchangePair| self.pairs.get(pair).is_some_and(|entry| entry.dirty);
        let is_urgent = |due: Instant, pair: &ExchangePair| is_dirty(pair) || now.since(due) >= EXCHANGE_INTERVAL;
        let due = self.waiting.iter().take_while(|(due, _)| *due <= now).filter(|(_, pair)| is_eligible(*pair));
        let rank = |(due, pair): &&(Instant, ExchangePair)| (!is_awaited(*pair), !is_urgent(*due, pair), *due, *pair);
        let (due, pair) = *due.min_by_key(rank)?;
        self.waiting.remove(&(due, pair));
        let entry = self.pairs.get_mut(&pair)?;
        (entry.running, entry.dirty, entry.rerun, entry.started_at) = (true, false, false, now);
        self.running += 1;
        Some(pair)
    }

    /// When the next pair that can be compared is due, if there is room for it.
    #[must_use]
    pub fn next_due(&self, is_eligible: impl Fn(ExchangePair) -> bool) -> Option<Instant> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        self.waiting.iter().find(|(_, pair)| is_eligible(*pair)).map(|(due, _)| *due)
    }

    /// A round is over. `jitter` is 0 to 1,023: so that the pairs of one node do not come all at once.
    pub fn finish(&mut self, pair: ExchangePair, completed: bool, now: Instant, jitter: u32) {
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
        entry.due = if entry.rerun && completed { now } else { now.after(wait) };
        self.waiting.insert((entry.due, pair));
    }

    /// Since when the pair is known to agree on all that there was then.
    #[must_use]
    pub fn synced_at(&self, pair: ExchangePair) -> Option<Instant> {
        self.pairs.get(&pair)?.synced_at
    }

    /// The oldest such time of a partition's pairs; `None` while one has never completed.
    #[must_use]
    pub fn partition_synced_at(&self, partition: PartitionId) -> Option<Instant> {
        self.pairs.range(pairs_of(partition)).map(|(_, entry)| entry.synced_at).min().flatten()
    }

    /// Exchanges under way.
    #[must_use]
    pub fn running(&self) -> usize {
        self.running
    }
}

/// The pairs of a partition.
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
