//! A shard's feed log: its newest rows, its clock, and the trimming of its oldest rows.
//!
//! The entries of a turn become a row in that turn's batch. The row is *published*, and may be served, once it is as
//! durable as an acknowledged write.
//!
//! # Invariants
//!
//! - The rows have consecutive numbers, and the newest published row is never trimmed.
//! - A log that may lack an entry is *reset*: one batch deletes all rows and writes a new first one. Its position
//!   differs from all earlier ones, because it has a higher number or another boot ID.

use core::time::Duration;
use std::collections::VecDeque;

use quorate_protocol::epoch::Verification;
use quorate_protocol::replica::{FeedRow, FeedRowHeader, FeedRowId, FeedSeek, FeedState, FeedWrites, ItemKey, Storage};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{LogPosition, LogTime};

use crate::env::ShardEnv;
use crate::local::DiskLevel;

/// The size of the entries at which a turn begins another row. A reply consists of whole rows.
const ROW_BYTES: usize = 32 * 1024;
/// Maximum size of the rows that are kept in memory, a few thousand writes. A watch that keeps up reads only these.
const TAIL_BYTES_MAX: u64 = 256 * 1024;
/// The size to which a log shrinks while the disk is nearly full.
const LOW_DISK_BYTES_MAX: u64 = 4 * TAIL_BYTES_MAX;
/// The number of steps in which a full log is trimmed. Each costs a range deletion.
const TRIM_STEPS: u32 = 64;

/// The settings of a shard's feed log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedConfig {
    /// The time for which a position stays valid after the next row was written.
    pub retention: Duration,
    /// Maximum size of this shard's log. 0 turns the log off.
    pub bytes_max: u64,
    /// Whether no earlier process has been a member with this data directory.
    pub is_new_disk: bool,
}

/// The in-memory state of a shard's feed log.
#[derive(Debug)]
pub(crate) struct FeedLog {
    /// The position and the offset of the next row.
    next: LogPosition,
    next_offset: u64,
    /// The reading at which this process has started the clock, and the time at which it did.
    clock_base: LogTime,
    clock_started_at: Option<Instant>,
    /// Whether the first row is, or will be, the node's beginning.
    has_beginning: bool,
    /// The oldest row, and the later rows at which trimming can stop. Empty until the first row is written.
    marks: VecDeque<FeedRowHeader>,
    /// The newest rows, of which the first `published` may be served.
    tail: VecDeque<FeedRow>,
    published: usize,
    /// The encoded entries of the current turn, and the offsets in them at which a row is full.
    entries: Vec<u8>,
    row_ends: Vec<usize>,
    /// The deletions of the current turn.
    writes: FeedWrites,
}

impl FeedLog {
    /// Continues the stored log, or resets it if it may be incomplete. `boot` must be random.
    pub(crate) fn load(env: &ShardEnv, boot: u64, storage: &mut dyn Storage) -> Self {
        let config = &env.config;
        let mut log = Self {
            next: LogPosition { boot, sequence: 0 },
            next_offset: 0,
            clock_base: LogTime::default(),
            clock_started_at: None,
            has_beginning: false,
            marks: VecDeque::new(),
            tail: VecDeque::new(),
            published: 0,
            entries: Vec::new(),
            row_ends: Vec::new(),
            writes: FeedWrites::default(),
        };
        let is_trusted = Self::is_on(env) && !config.accept_loss && !Self::is_lost_by(config.verification);
        let rows = Self::rows_of(env);
        let is_ours = |id: FeedRowId| rows.contains(&id);
        let last = FeedRowId { shard: rows.end.shard - 1, sequence: u64::MAX };
        match storage.load_feed_row(FeedSeek::AtOrBefore(last)).map(|row| row.filter(|(id, _)| is_ours(*id))) {
            Ok(None) => log.has_beginning = is_trusted && config.feed.is_new_disk,
            Ok(Some(row)) => {
                let newest = Some(row).filter(|(id, _)| id.shard == config.shard).and_then(FeedRow::decode);
                let is_same_layout = newest.as_ref().is_some_and(|row| row.header().shards == config.shards);
                let is_loaded = newest.and_then(|newest| log.continue_after(env, newest, storage)).is_some();
                if !(is_trusted && is_same_layout && is_loaded) {
                    log.reset(env);
                }
            }
            Err(_) => log.reset(env),
        }
        log
    }

    /// Returns the rows that belong to this shard. The last shard also has those of shards that no longer exist.
    fn rows_of(env: &ShardEnv) -> core::ops::Range<FeedRowId> {
        let shard = env.config.shard;
        let end = if shard + 1 == env.config.shards { u16::MAX } else { shard + 1 };
        FeedRowId { shard, sequence: 0 }..FeedRowId { shard: end, sequence: 0 }
    }

    /// Restores the state from the newest row, and finds the marks by bisection. Returns `None` if a row is unreadable.
    fn continue_after(&mut self, env: &ShardEnv, newest: FeedRow, storage: &mut dyn Storage) -> Option<()> {
        let end = *newest.header();
        self.next.sequence = end.position.sequence.checked_add(1)?;
        self.next_offset = end.offset.checked_add(newest.stored_bytes())?;
        self.clock_base = end.time;
        self.tail.push_back(newest);
        self.published = 1;
        let shard = env.config.shard;
        let mut load = |sequence| {
            let row = storage.load_feed_row(FeedSeek::AtOrAfter(FeedRowId { shard, sequence })).ok()??;
            let header = *FeedRow::decode(row)?.header();
            (header.offset <= end.offset).then_some(header)
        };
        let first = load(0)?;
        self.has_beginning = first.is_beginning;
        self.marks.push_back(first);
        // The limits may have been lowered, which must not multiply the reads.
        let bytes = env.config.feed.bytes_max.max(end.offset - first.offset);
        let time = env.config.feed.retention.max(end.time.since(first.time));
        let mut later = vec![end];
        while let Some((from, until)) = self.marks.back().zip(later.last()) {
            let gap = until.position.sequence.checked_sub(from.position.sequence)?;
            if gap > 1 && is_step(from, until, bytes, time) {
                let middle = from.position.sequence + gap / 2;
                later.push(load(middle).filter(|row| row.position.sequence == middle)?);
            } else if let Some(mark) = later.pop()
                && gap > 0
            {
                self.marks.push_back(mark);
            }
        }
        Some(())
    }

    /// Returns whether the shard keeps a log.
    pub(crate) fn is_on(env: &ShardEnv) -> bool {
        env.config.feed.bytes_max > 0
    }

    /// Returns whether a disk in this state may have lost rows.
    pub(crate) const fn is_lost_by(verification: Verification) -> bool {
        matches!(verification, Verification::Unsynced | Verification::Lost)
    }

    /// Invalidates all positions. Nothing is served until the new first row is published.
    pub(crate) fn reset(&mut self, env: &ShardEnv) {
        self.writes.deleted_bytes += self.bytes();
        self.writes.deleted = vec![Self::rows_of(env)];
        self.has_beginning = false;
        self.marks.clear();
        self.tail.clear();
        self.published = 0;
    }

    /// Returns the reading of the log's clock.
    pub(crate) fn time(&self, now: Instant) -> LogTime {
        self.clock_base.after(now.since(self.clock_started_at.unwrap_or(now)))
    }

    pub(super) fn append(&mut self, key: &ItemKey, state: FeedState<'_>) {
        if self.entries.len() - self.row_ends.last().unwrap_or(&0) >= ROW_BYTES {
            self.row_ends.push(self.entries.len());
        }
        state.encode_entry(key, &mut self.entries);
    }

    /// Returns whether the current turn has a row to write.
    pub(crate) fn has_row(&self, env: &ShardEnv) -> bool {
        !self.entries.is_empty() || self.marks.is_empty() && Self::is_on(env)
    }

    pub(crate) fn has_writes(&self, env: &ShardEnv) -> bool {
        self.has_row(env) || !self.writes.is_empty()
    }

    /// Ends the turn, and returns its changes to the log.
    pub(crate) fn take_writes(&mut self, now: Instant, env: &ShardEnv, disk: DiskLevel) -> FeedWrites {
        self.clock_started_at.get_or_insert(now);
        if self.has_row(env) {
            let bytes_max = bytes_max(env, disk);
            self.shrink_tail(TAIL_BYTES_MAX.min(bytes_max / 4));
            let mut start = 0;
            for end in self.row_ends.drain(..).chain([self.entries.len()]) {
                let header = FeedRowHeader {
                    position: self.next,
                    time: self.clock_base.after(now.since(self.clock_started_at.unwrap_or(now))),
                    offset: self.next_offset,
                    shards: env.config.shards,
                    is_beginning: self.has_beginning && self.marks.is_empty(),
                };
                let row = FeedRow::new(header, &self.entries[start..end]);
                let id = FeedRowId { shard: env.config.shard, sequence: self.next.sequence };
                self.writes.rows.push((id, row.record().clone()));
                self.next.sequence += 1;
                self.next_offset += row.stored_bytes();
                self.tail.push_back(row);
                if self.marks.back().is_none_or(|mark| is_step(mark, &header, bytes_max, env.config.feed.retention)) {
                    self.marks.push_back(header);
                }
                start = end;
            }
            self.entries.clear();
            self.entries.shrink_to(2 * ROW_BYTES);
        }
        std::mem::take(&mut self.writes)
    }

    fn shrink_tail(&mut self, bytes_max: u64) {
        while self.published > 1 && self.next_offset - self.tail[0].header().offset > bytes_max {
            self.tail.pop_front();
            self.published -= 1;
        }
    }

    /// Publishes and returns the next row, unless it follows the row `sequence`.
    pub(crate) fn publish_next(&mut self, sequence: u64) -> Option<&FeedRow> {
        let row = self.tail.get(self.published).filter(|row| row.header().position.sequence <= sequence)?;
        self.published += 1;
        Some(row)
    }

    /// Returns the oldest row.
    pub(crate) fn first(&self) -> Option<&FeedRowHeader> {
        self.marks.front()
    }

    /// Returns the newest published row, or `None` if the log is off or is being reset.
    pub(crate) fn newest(&self) -> Option<&FeedRowHeader> {
        self.tail.get(self.published.checked_sub(1)?).map(FeedRow::header)
    }

    /// Returns whether the log has everything that the node has ever acknowledged.
    pub(crate) const fn has_beginning(&self) -> bool {
        self.has_beginning
    }

    fn tail_index(&self, sequence: u64) -> Option<usize> {
        usize::try_from(sequence.checked_sub(self.tail.front()?.header().position.sequence)?).ok()
    }

    /// Returns the published rows from `sequence` on, or `None` if the first of them is not in memory.
    pub(crate) fn tail_from(&self, sequence: u64) -> Option<impl Iterator<Item = &FeedRow>> {
        let index = self.tail_index(sequence).filter(|index| *index < self.published)?;
        Some(self.tail.range(index..self.published))
    }

    /// Returns whether no row follows `row`, not even an unpublished one.
    pub(crate) const fn ends_with(&self, row: &FeedRowHeader) -> bool {
        row.position.sequence + 1 == self.next.sequence
    }

    /// Returns a time before which no row after `row` was written.
    pub(crate) fn complete_until(&self, now: Instant, row: &FeedRowHeader) -> LogTime {
        if self.ends_with(row) {
            return self.time(now);
        }
        let next = self.tail_index(row.position.sequence + 1).and_then(|index| self.tail.get(index));
        next.map_or(row.time, |next| next.header().time)
    }

    /// Returns the size of the rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.first().map_or(0, |first| self.next_offset.saturating_sub(first.offset))
    }

    /// Returns the row that is the oldest after the next step of trimming.
    fn next_trim_target(&self) -> Option<FeedRowHeader> {
        let first = self.first()?.position.sequence;
        let rows = [self.newest()?].into_iter().chain(self.tail.front().map(FeedRow::header)).chain(self.marks.get(1));
        let target = rows.filter(|row| row.position.sequence > first).min_by_key(|row| row.position.sequence)?;
        (target.position.sequence <= self.newest()?.position.sequence).then_some(*target)
    }

    /// Returns the time at which [`Self::trim`] has something to delete.
    pub(crate) fn next_trim_at(&self, env: &ShardEnv, disk: DiskLevel) -> Option<Instant> {
        let target = self.next_trim_target()?;
        let started_at = self.clock_started_at?;
        let expires = target.time.after(env.config.feed.retention).since(self.clock_base);
        Some(if self.bytes() > bytes_max(env, disk) { started_at } else { started_at.after(expires) })
    }

    /// Deletes the rows that exceed the retention or the size limit.
    pub(crate) fn trim(&mut self, now: Instant, env: &mut ShardEnv, disk: DiskLevel) {
        self.clock_started_at.get_or_insert(now);
        while self.next_trim_at(env, disk).is_some_and(|at| at <= now)
            && let Some(target) = self.next_trim_target()
            && let Some(first) = self.marks.pop_front()
        {
            if self.marks.front() != Some(&target) {
                self.marks.push_front(target);
            }
            if target.time.after(env.config.feed.retention) > self.time(now) {
                env.counters.feed_rows_trimmed_early += target.position.sequence - first.position.sequence;
            }
            let id = |row: FeedRowHeader| FeedRowId { shard: env.config.shard, sequence: row.position.sequence };
            self.writes.deleted.push(id(first)..id(target));
            self.writes.deleted_bytes += target.offset.saturating_sub(first.offset);
            self.has_beginning = false;
        }
    }
}

fn bytes_max(env: &ShardEnv, disk: DiskLevel) -> u64 {
    match disk {
        DiskLevel::Normal => env.config.feed.bytes_max,
        DiskLevel::Reserve | DiskLevel::Emergency => env.config.feed.bytes_max.min(LOW_DISK_BYTES_MAX),
    }
}

/// Returns whether two rows are at least one step of trimming apart, in a log of this size and duration.
fn is_step(from: &FeedRowHeader, until: &FeedRowHeader, bytes: u64, time: Duration) -> bool {
    until.offset.saturating_sub(from.offset) >= bytes / u64::from(TRIM_STEPS)
        || until.time.since(from.time) > time / TRIM_STEPS
}
