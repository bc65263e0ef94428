//! The feed logs that a watch follows, and the accounting of lost ones.
//!
//! A node's logs are *lost* if they may lack an entry that the watch has not read: the node was removed, its disk was
//! replaced, a log was trimmed or is turned off, or the node was down when the watch began. Each write that this hides
//! is also in another node's log, where it was logged no later than `write_time_max` after the loss. The
//! exception is a write to a partition with a single owner, so the loss of such an entry expires the cursor at once.
//!
//! The write-off of a node is one such loss. From then on, the node owns nothing, so the watch does not *count* it: it
//! waits for none of its logs. The watch keeps its positions and polls it, because the node may return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::types::{Instant, NodeId};
use quorate_protocol::wire::{ChangesReply, FeedMembers, LogStart, LogStatus, LogTime};

use super::cursor::{LogCursor, LogsCursor};
use super::log_clock::LogClock;
use super::progress::{Failures, LogId, Progress};
use super::{Bugs, FeedBug, FeedError, LOGS_MAX, POLL_WAIT};

/// The time after the end of its wait at which a poll is overdue. It exceeds a round trip between continents.
pub(super) const REPLY_TIME_MAX: Duration = Duration::from_millis(500);
/// The size of the open entries at which a watch stops polling. The logs share it equally, but one may exceed its share
/// while no read is due, so that entries that have to wait do not hold up the later ones.
const OPEN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The least share of a log, so that a few failed writes do not hold it up.
const LOG_OPEN_BYTES_MIN: usize = 16 * 1024;
/// The interval at which a log that is closed or turned off is polled. Such a log replies at once.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The `sole_until` of a log whose shard still owns a partition alone.
const FOREVER: LogTime = LogTime::from_millis(u64::MAX);

/// A point in a feed log.
#[derive(Debug, Clone, Copy)]
struct LogMark {
    start: LogStart,
    complete_until: LogTime,
    /// A time of the watch's own clock before which no later row was logged.
    complete_at: Option<Instant>,
    is_closed: bool,
}

#[derive(Debug)]
struct Log {
    progress: Progress<LogMark>,
    covers_loss_at: Option<LogTime>,
    sole_until: Option<LogTime>,
    /// The number of the poll in flight.
    poll: Option<u64>,
    /// The time at which that poll was sent, or else the earliest time of the next one.
    poll_at: Instant,
    /// The time at which that poll is overdue.
    overdue_at: Instant,
    clock: LogClock,
    failures: Failures,
    is_off: bool,
    /// Whether a poll has ended, with a reply or a failure.
    has_responded: bool,
}

impl Log {
    fn new(LogCursor { start, is_closed, covers_loss_at, sole_until }: LogCursor) -> Self {
        Self {
            progress: Progress::new(LogMark {
                start,
                complete_until: LogTime::default(),
                complete_at: None,
                is_closed,
            }),
            covers_loss_at,
            sole_until,
            poll: None,
            poll_at: Instant::default(),
            overdue_at: Instant::default(),
            clock: LogClock::default(),
            failures: Failures::default(),
            is_off: false,
            has_responded: false,
        }
    }

    fn from(start: LogStart) -> Self {
        Self::new(LogCursor { start, is_closed: false, covers_loss_at: None, sole_until: None })
    }

    fn has_position(&self) -> bool {
        matches!(self.progress.read().start, LogStart::After(_))
    }

    fn complete_at(&self, bugs: Bugs) -> Option<Instant> {
        if bugs.has(FeedBug::LagIgnoresOpenEntries) {
            return self.progress.read().complete_at;
        }
        self.progress.done().complete_at
    }

    fn is_unresponsive(&self, now: Instant) -> bool {
        self.failures.any() || self.poll.is_some() && now >= self.overdue_at
    }

    fn covers_loss(&self) -> bool {
        let done = self.progress.done();
        done.is_closed || self.covers_loss_at.is_some_and(|time| done.complete_until >= time)
    }
}

/// A poll of a feed log. The number is unique within a watch.
#[derive(Debug, Clone, Copy)]
pub(super) struct PollId {
    pub(super) log: LogId,
    pub(super) number: u64,
}

/// The feed logs of all members.
#[derive(Debug)]
pub(super) struct Logs {
    /// The logs of each member, by shard. A removed member stays until the entries of its closed logs are done.
    members: BTreeMap<NodeId, Vec<Log>>,
    removed: BTreeSet<NodeId>,
    /// The members that are written off now.
    written_off: BTreeSet<NodeId>,
    /// See [`LogsCursor::write_offs`].
    write_offs: BTreeMap<NodeId, u64>,
    members_digest: u64,
    lost: Option<NodeId>,
    /// Whether the watch is still collecting its first positions. Until then it has promised nothing.
    is_starting: bool,
    pub(super) replicas: u8,
    write_time_max: Duration,
    polls: u64,
    pub(super) bugs: Bugs,
}

impl Logs {
    /// Continues from `cursor`, or starts at the end of every log.
    pub(super) fn new(cursor: Option<LogsCursor>, replicas: u8, write_time_max: Duration) -> Self {
        let is_starting = cursor.is_none();
        let LogsCursor { members, removed, lost, write_offs } = cursor.unwrap_or_default();
        let members = members.into_iter().map(|(node, logs)| (node, logs.into_iter().map(Log::new).collect()));
        Self {
            members: members.collect(),
            removed,
            written_off: BTreeSet::new(),
            write_offs,
            members_digest: 0,
            lost,
            is_starting,
            replicas,
            write_time_max,
            polls: 0,
            bugs: Bugs::default(),
        }
    }

    pub(super) const fn is_starting(&self) -> bool {
        self.is_starting
    }

    pub(super) const fn members_digest(&self) -> u64 {
        self.members_digest
    }

    /// Adds the members and removals that the watch does not know yet.
    pub(super) fn merge_members(&mut self, theirs: &FeedMembers) -> Result<(), FeedError> {
        let start = if self.is_starting { LogStart::End } else { LogStart::Beginning };
        for node in theirs.active.difference(&self.removed) {
            self.members.entry(*node).or_insert_with(|| vec![Log::from(start)]);
        }
        for node in &theirs.removed {
            let logs = self.members.get(node);
            let is_read = logs.is_some_and(|logs| logs.iter().all(|log| log.progress.read().is_closed));
            let is_ignored = self.is_starting
                || self.written_off.contains(node)
                || logs.is_none() && self.bugs.has(FeedBug::UnseenNodesNotCounted);
            if self.removed.insert(*node) && !is_read {
                if !is_ignored {
                    self.record_loss(*node)?;
                }
                self.members.remove(node);
                self.write_offs.remove(node);
            }
        }
        let active = self.members.keys().filter(|node| !self.removed.contains(node)).copied().collect();
        self.members_digest = FeedMembers { active, removed: self.removed.clone() }.digest();
        self.check_count()
    }

    /// Stops counting the members that are written off, and counts those again that have returned. `written_off` has
    /// the time at which each went out, so that a member that has returned and died unnoticed is another loss.
    pub(super) fn set_written_off(&mut self, written_off: &BTreeMap<NodeId, u64>) -> Result<(), FeedError> {
        let is_member = |node: &NodeId| self.members.contains_key(node) && !self.removed.contains(node);
        self.written_off = written_off.keys().copied().filter(is_member).collect();
        for node in self.written_off.clone() {
            let since = written_off[&node];
            let is_new = self.write_offs.insert(node, since) != Some(since);
            if is_new && !self.is_starting && !self.bugs.has(FeedBug::WriteOffIsNoLoss) {
                self.record_loss(node)?;
            }
        }
        Ok(())
    }

    /// Returns the logs of the members that are not written off.
    fn counted(&self) -> impl Iterator<Item = (&NodeId, &Vec<Log>)> + Clone {
        self.members.iter().filter(|(node, _)| !self.written_off.contains(node))
    }

    fn count(&self) -> usize {
        self.members.values().map(Vec::len).sum()
    }

    fn check_count(&self) -> Result<(), FeedError> {
        if self.count() > LOGS_MAX { Err(FeedError::TooManyShards) } else { Ok(()) }
    }

    /// Returns whether the logs of other nodes have the writes that `node` has acknowledged.
    fn is_redundant(&self, node: NodeId) -> bool {
        self.replicas > 1
            && self.members.get(&node).into_iter().flatten().all(|log| log.sole_until.is_none())
            && self.counted().any(|(other, logs)| *other != node && logs.iter().any(Log::has_position))
    }

    fn record_loss(&mut self, node: NodeId) -> Result<(), FeedError> {
        let is_unread = |log: &Log| log.progress.read().start == LogStart::End;
        let is_second = self.lost.is_some_and(|lost| lost != node)
            || self.counted().any(|(other, logs)| *other != node && logs.iter().any(is_unread));
        if (is_second || !self.is_redundant(node)) && !self.bugs.has(FeedBug::NoExpiry) {
            return Err(FeedError::CursorExpired);
        }
        self.lost = Some(node);
        self.members.values_mut().flatten().for_each(|log| log.covers_loss_at = None);
        Ok(())
    }

    /// Returns whether the first checkpoint can be taken. A new watch needs the positions of all members, or of all but
    /// one that has failed or `is_late`. A resumed one waits for a response of each log, unless that `is_late`.
    ///
    /// A minority may be missing if each of its members has failed and `is_late`. The cursor then expires as soon as
    /// one of them returns or is removed.
    pub(super) fn try_start(&mut self, is_late: bool) -> Result<bool, FeedError> {
        if !self.is_starting {
            return Ok(is_late || self.counted().flat_map(|(_, logs)| logs).all(|log| log.has_responded));
        }
        let counted = self.counted().count();
        let missing: Vec<_> = self.counted().filter(|(_, logs)| !logs.iter().all(Log::has_position)).collect();
        let off = missing.iter().filter(|(_, logs)| logs.iter().any(|log| log.is_off)).count();
        if off > usize::from(self.replicas > 1 && counted > 1) {
            return Err(FeedError::TurnedOff);
        }
        let is_given_up = |log: &Log| match missing.len() {
            1 => is_late || log.is_off || log.failures.any(),
            count => 2 * count < counted && is_late && log.failures.any(),
        };
        if missing.iter().all(|(node, logs)| self.is_redundant(**node) && logs.iter().any(is_given_up)) {
            self.lost = missing.first().map(|(node, _)| **node);
            self.is_starting = false;
        }
        Ok(!self.is_starting)
    }

    /// Returns the logs that may be polled, with the earliest time for that. `waiting_bytes` is the size of all open
    /// entries, or `None` if one of them is due to be read.
    fn pollable(&self, waiting_bytes: Option<usize>) -> impl Iterator<Item = (LogId, Instant)> {
        let shares = if waiting_bytes.is_some_and(|bytes| bytes < OPEN_BYTES_MAX) { 1 } else { self.count().max(1) };
        let open_bytes_max = (OPEN_BYTES_MAX / shares).max(LOG_OPEN_BYTES_MIN);
        let active = self.members.iter().filter(|(node, _)| !self.removed.contains(node));
        let logs =
            active.flat_map(|(node, logs)| (0..).zip(logs).map(|(shard, log)| (LogId { node: *node, shard }, log)));
        logs.filter(move |(_, log)| log.poll.is_none() && log.progress.open_bytes() < open_bytes_max)
            .map(|(id, log)| (id, log.poll_at))
    }

    pub(super) fn next_poll_at(&self, waiting_bytes: Option<usize>) -> Option<Instant> {
        self.pollable(waiting_bytes).map(|(_, at)| at).min()
    }

    /// Returns a log that is to be polled now, the point from which to read it, and the time to wait for an entry.
    pub(super) fn poll(&mut self, now: Instant, waiting_bytes: Option<usize>) -> Option<(PollId, LogStart, Duration)> {
        let (id, _) = self.pollable(waiting_bytes).find(|(_, at)| *at <= now)?;
        self.polls += 1;
        let number = self.polls;
        let wait = POLL_WAIT.min(self.write_time_max);
        let log = self.log_mut(id)?;
        log.poll = Some(number);
        // The first poll does not wait, so that a resumed watch learns of losses and new members at once.
        let wait = if log.has_responded { wait } else { Duration::ZERO };
        log.poll_at = now;
        log.overdue_at = now.after(wait + REPLY_TIME_MAX);
        Some((PollId { log: id, number }, log.progress.read().start, wait))
    }

    fn log_mut(&mut self, id: LogId) -> Option<&mut Log> {
        self.members.get_mut(&id.node)?.get_mut(usize::from(id.shard))
    }

    /// Ends a poll. Returns `None` if its log has been dropped in the meantime.
    fn finish_poll(&mut self, poll: PollId) -> Option<&mut Log> {
        let log = self.log_mut(poll.log).filter(|log| log.poll == Some(poll.number))?;
        log.poll = None;
        log.has_responded = true;
        Some(log)
    }

    /// Schedules the retry of a failed poll.
    pub(super) fn handle_failure(&mut self, now: Instant, poll: PollId) {
        if let Some(log) = self.finish_poll(poll) {
            log.poll_at = log.failures.record(now);
        }
    }

    /// Returns the time for which most members have been failing, or any that the watch cannot do without.
    pub(super) fn outage(&self, now: Instant) -> Duration {
        let of_member = |logs: &Vec<Log>| logs.iter().map(|log| log.failures.duration(now)).max().unwrap_or_default();
        let mut durations: Vec<_> = self.counted().map(|(_, logs)| of_member(logs)).collect();
        durations.sort_unstable_by(|a, b| b.cmp(a));
        let tolerated = if self.is_starting || self.replicas == 1 { 0 } else { durations.len() / 2 };
        durations.get(tolerated).copied().unwrap_or_default()
    }

    /// Returns whether the polls of most members are failing or overdue.
    pub(super) fn is_cut_off(&self, now: Instant) -> bool {
        let unresponsive = self.counted().filter(|(_, logs)| logs.iter().any(|log| log.is_unresponsive(now)));
        2 * unresponsive.count() > self.counted().count()
    }

    /// Returns a time such that every write that was acknowledged before it has an entry that is done.
    ///
    /// Two nodes have logged such a write, so one node is exempt: the one whose logs are lost, or else the slowest.
    pub(super) fn complete_at(&self) -> Option<Instant> {
        let of_member = |logs: &[Log]| logs.iter().map(|log| log.complete_at(self.bugs)).min().flatten();
        let times = self.counted().map(|(node, logs)| (of_member(logs), *node));
        if self.bugs.has(FeedBug::LagOfFastestNode) {
            return times.max()?.0;
        }
        let (_, slowest) = times.clone().min()?;
        let exempt = self.lost.or_else(|| self.is_redundant(slowest).then_some(slowest));
        times.filter(|(_, node)| Some(*node) != exempt).min()?.0
    }

    /// Handles the reply to a poll, of whose entries `open_bytes` are not done.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        poll: PollId,
        reply: &ChangesReply,
        open_bytes: usize,
    ) -> Result<(), FeedError> {
        if let Some(members) = &reply.members {
            self.merge_members(members)?;
        }
        let covers_loss_at = self.lost.map(|_| reply.now.after(self.write_time_max));
        let Some(log) = self.finish_poll(poll) else { return Ok(()) };
        let start = log.progress.read().start;
        let is_closed = reply.status == LogStatus::Closed;
        let is_lost = start == LogStart::End || matches!(reply.status, LogStatus::Lost | LogStatus::Off);
        if is_lost {
            log.clock = LogClock::default();
        }
        let complete_at = log.clock.handle_reply(log.poll_at, reply).max(log.progress.read().complete_at);
        let end = LogMark {
            start: LogStart::After(reply.position),
            complete_until: reply.complete_until,
            complete_at,
            is_closed,
        };
        log.failures = Failures::default();
        log.is_off = reply.status == LogStatus::Off;
        log.poll_at = if is_closed || log.is_off { now.after(IDLE_POLL_INTERVAL) } else { now };
        // A restart can set the log's clock back, so a later reply may give an earlier time.
        log.covers_loss_at = covers_loss_at.map(|time| log.covers_loss_at.map_or(time, |earlier| earlier.min(time)));
        let sole_until = log.sole_until.map(|time| time.min(reply.now));
        log.sole_until = if reply.is_sole_owner { Some(FOREVER) } else { sole_until };
        match (log.is_off, is_lost) {
            (true, _) => log.progress = Progress::new(LogMark { start: LogStart::End, ..end }),
            (false, true) => log.progress = Progress::new(end),
            (false, false) => log.progress.add_page(poll.number, end, open_bytes),
        }
        let has_dropped_logs = self.members[&poll.log.node].len() > usize::from(reply.shards);
        if (is_lost || has_dropped_logs) && !self.is_starting {
            self.record_loss(poll.log.node)?;
        }
        // The first reply of a member tells its number of shards. That changes later only together with a loss.
        let other_shards = if is_lost { LogStart::End } else { LogStart::Beginning };
        let logs = self.members.get_mut(&poll.log.node).expect("the poll's log exists");
        logs.resize_with(usize::from(reply.shards).min(LOGS_MAX + 1), || Log::from(other_shards));
        self.check_count()
    }

    /// Records that an entry from the reply to a poll is done.
    pub(super) fn finish_entry(&mut self, poll: PollId, bytes: usize) {
        if let Some(log) = self.log_mut(poll.log) {
            log.progress.finish_entry(poll.number, bytes);
        }
    }

    /// Forgets what the done entries allow, and returns the cursor.
    pub(super) fn checkpoint(&mut self) -> LogsCursor {
        let is_finished = |logs: &[Log]| logs.iter().all(|log| log.progress.done().is_closed);
        self.members.retain(|node, logs| !(self.removed.contains(node) && is_finished(logs)));
        let is_covered = |(node, logs): (&NodeId, &Vec<Log>)| {
            logs.iter().all(if self.lost == Some(*node) { Log::has_position } else { Log::covers_loss })
        };
        if self.counted().all(is_covered) || self.bugs.has(FeedBug::LossForgottenEarly) {
            self.lost = None;
        }
        for log in self.members.values_mut().flatten() {
            log.sole_until = log.sole_until.filter(|time| log.progress.done().complete_until <= *time);
        }
        let cursor_of = |log: &Log| {
            let LogMark { start, is_closed, .. } = *log.progress.done();
            let covers_loss_at = log.covers_loss_at.filter(|_| self.lost.is_some());
            LogCursor { start, is_closed, covers_loss_at, sole_until: log.sole_until }
        };
        LogsCursor {
            members: self.members.iter().map(|(node, logs)| (*node, logs.iter().map(cursor_of).collect())).collect(),
            // A watch that resumes cannot read the rest of a removed member's logs, and must count them as lost.
            removed: self.removed.iter().filter(|node| !self.members.contains_key(node)).copied().collect(),
            lost: self.lost,
            write_offs: self.write_offs.clone(),
        }
    }
}
