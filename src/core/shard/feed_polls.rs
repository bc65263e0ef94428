//! The long polls with which watches read a shard's feed log, and their forwarding to other nodes.
//!
//! ```text
//!   Changes --+-- rows in memory --+-- a match, or rows remain --> reply
//!             +-- disk read -------+-- otherwise --> parked --+-- a matching row is published --> read again
//!                                                             +-- the wait ends --> reply at the newest row
//! ```
//!
//! A parked poll has passed every published row, so it needs no position and survives trimming. The parked polls are
//! indexed by prefix, and a published entry costs one search however many there are.
//!
//! Polls are not requests in flight. They have their own limits, and affect no latency estimate, throttle or purge
//! epoch.

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::replica::{
    FeedEntry, FeedRange, FeedRow, FeedRowHeader, FeedRowId, ReadError, ReadId, StoredFeedRow,
};
use quorate_protocol::types::{Instant, PartitionId, TableClass};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    ChangesReply, ChangesRequest, Failure, FailureCode, FeedMembers, Frame, Header, Kind, LogEntry, LogPosition,
    LogStart, LogStatus, LogTime, decode_control, encode_control,
};

use crate::env::{Correlation, Output, ShardEnv, Source, deadline_of, decode_failure, remaining_ms};
use crate::local::{FeedLog, ShardContext};

/// Maximum number of waiting polls per shard, and separately of forwarded ones. Each takes at most about 2 KiB.
///
/// A shard does not know the senders, so a lower limit than that of the node's admission control would let one client
/// take all slots.
pub const POLLS_MAX: usize = 131_072;
/// Maximum number of concurrent disk reads, which leaves the read threads to the requests for items.
pub(crate) const READS_MAX: usize = 2;
/// The size of the rows that one disk read examines.
const READ_BYTES: usize = 256 * 1024;
/// The size of the entries at which a reply ends after the current row.
const REPLY_BYTES: usize = 64 * 1024;
/// Maximum number of woken polls that are answered at once, which bounds the size of a turn's replies.
const WAKES_PER_TURN: usize = 256;
/// Maximum time by which a poll is answered before its deadline, for the way back.
const REPLY_MARGIN_MAX: Duration = Duration::from_millis(500);
/// The time after a reply within which a watch that is still reading sends its next poll.
const READER_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry delay for a poll that exceeds [`POLLS_MAX`].
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The state of a shard's feed log, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FeedStats {
    /// The size of the rows before compression.
    pub bytes: u64,
    /// The age of the oldest row. Time in which the node was down does not count.
    pub retained: Duration,
    /// The number of polls that wait for this log. Forwarded polls count where they wait.
    pub waiting_polls: usize,
}

/// The sender of a request.
#[derive(Debug, Clone, Copy)]
struct Requester {
    source: Source,
    correlation: u64,
}

impl Requester {
    /// Sends a retryable failure. It is not counted as an error, because watches keep polling nodes that are down.
    fn fail(self, env: &mut ShardEnv, failure: &Failure) {
        let header = env.response_header(Kind::Error, self.correlation);
        env.reply(self.source, Frame::new(header, encode_control(failure)).to_bytes());
    }
}

fn unavailable(reason: impl core::fmt::Display) -> Failure {
    Failure::new(FailureCode::Unreadable, format!("cannot read the feed log: {reason}; retry later"))
}

/// A poll of this shard's log.
#[derive(Debug)]
struct Poll {
    requester: Requester,
    /// The bytes with which the names of matching entries start.
    prefix: Bytes,
    members_digest: u64,
    /// The first row to read.
    sequence: u64,
    /// The boot ID that this row must have, if the watch has read it already.
    boot: Option<u64>,
    wait_until: Instant,
    deadline: Instant,
    is_parked: bool,
}

impl Poll {
    const fn timer(&self) -> Instant {
        if self.is_parked { self.wait_until } else { self.deadline }
    }

    /// Collects the matching entries of the consecutive rows at the start of `rows`. Returns them with the last row
    /// that they cover, or `None` if the poll's first row is missing.
    fn scan<'a>(&self, rows: impl Iterator<Item = &'a FeedRow>) -> Option<(FeedRowHeader, Vec<LogEntry>)> {
        let mut last = None;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (sequence, row) in (self.sequence..).zip(rows) {
            let header = row.header();
            let boot = if last.is_none() { self.boot } else { None };
            if header.position.sequence != sequence || boot.is_some_and(|boot| boot != header.position.boot) {
                break;
            }
            last = Some(*header);
            for entry in row.entries().filter(|entry| boot.is_none() && entry.name().starts_with(&self.prefix)) {
                bytes += entry.encoded_bytes();
                entries.push(entry.to_log_entry(header.time));
            }
            if bytes >= REPLY_BYTES {
                break;
            }
        }
        Some((last?, entries))
    }
}

/// A poll that has been sent on to another node.
#[derive(Debug)]
struct ForwardedPoll {
    requester: Requester,
    peer: PeerIndex,
    deadline: Instant,
}

/// The state machine that serves and forwards `Changes` requests. Polls are keyed by IDs in their order of arrival.
#[derive(Debug, Default)]
pub(crate) struct FeedPolls {
    polls: BTreeMap<u64, Poll>,
    forwarded: BTreeMap<u64, ForwardedPoll>,
    last_id: u64,
    timers: BTreeSet<(Instant, u64)>,
    parked: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The polls that have been woken and not answered yet.
    woken: BTreeSet<u64>,
    /// The polls that wait for one of the `reads` to end.
    queued_reads: BTreeSet<u64>,
    reads: BTreeMap<ReadId, u64>,
    members: FeedMembers,
    members_digest: u64,
    is_closed: bool,
    /// The time of the last reply after which its watch has more to read.
    open_reply_at: Option<Instant>,
}

impl FeedPolls {
    pub(crate) fn new(view: &View) -> Self {
        let members = FeedMembers::of(&view.registry);
        Self { members_digest: members.digest(), members, ..Self::default() }
    }

    pub(crate) fn stats(&self, now: Instant, log: &FeedLog) -> FeedStats {
        let retained = log.first().map_or(Duration::ZERO, |first| log.time(now).since(first.time));
        FeedStats { bytes: log.bytes(), retained, waiting_polls: self.polls.len() }
    }

    /// Returns whether a watch is reading the log and has not been told that it is closed.
    pub(crate) fn has_readers(&self, now: Instant) -> bool {
        !self.polls.is_empty() || self.open_reply_at.is_some_and(|at| now.since(at) < READER_TIMEOUT)
    }

    /// Handles a `Changes` frame. An error means that the request is invalid.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = ChangesRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        if !TableClass::of(request.table.as_bytes()).is_watchable() {
            let message = format!("table {:?} is internal and has no change feed", request.table);
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let requester = Requester { source, correlation: frame.header.correlation };
        let env = cx.env();
        let started = if env.stopping {
            Err(stopping())
        } else if request.node != env.view.me {
            self.forward(cx, source, &request, frame)
        } else if request.shard >= env.config.shards {
            Err(unavailable(format_args!("this node has no shard {}", request.shard)))
        } else if request.shard != env.config.shard {
            cx.env_mut().outbox.push(Output::Forward { shard: request.shard, source, frame });
            Ok(())
        } else {
            self.start(cx, requester, &request, deadline_of(source, &frame.header))
        };
        if let Err(failure) = started {
            requester.fail(cx.env_mut(), &failure);
        }
        Ok(())
    }

    fn start(
        &mut self,
        cx: &mut ShardContext<'_>,
        requester: Requester,
        request: &ChangesRequest,
        deadline: Instant,
    ) -> Result<(), Failure> {
        check_capacity(self.polls.len())?;
        let arrived = requester.source.arrived;
        let budget = deadline.since(arrived);
        let mut poll = Poll {
            requester,
            prefix: FeedEntry::name_prefix(&request.table, &request.prefix),
            members_digest: request.members_digest,
            sequence: 0,
            boot: None,
            wait_until: arrived.after(request.wait().min(budget.saturating_sub(REPLY_MARGIN_MAX.min(budget / 4)))),
            deadline,
            is_parked: false,
        };
        cx.env_mut().counters.feed_polls += 1;
        if !FeedLog::is_on(cx.env()) {
            self.reply(cx, &poll, LogStatus::Off, None, Vec::new());
            return Ok(());
        }
        if cx.env().config.verification == Verification::Resumed {
            return Err(unavailable("the other members have yet to confirm that this node's disk was not rolled back"));
        }
        let log = cx.local().feed();
        let first = log.newest().and(log.first()).ok_or_else(|| unavailable("it is being created"))?;
        match request.start {
            LogStart::End => self.reply_at_end(cx, &poll, LogStatus::Open),
            LogStart::Beginning if !log.has_beginning() => self.reply_at_end(cx, &poll, LogStatus::Lost),
            LogStart::Beginning | LogStart::After(_) => {
                poll.sequence = first.position.sequence;
                if let LogStart::After(LogPosition { boot, sequence }) = request.start {
                    poll.sequence = sequence;
                    poll.boot = Some(boot);
                }
                self.last_id += 1;
                self.read(cx, self.last_id, poll);
            }
        }
        Ok(())
    }

    /// Serves a poll from memory, or starts its disk read.
    fn read(&mut self, cx: &mut ShardContext<'_>, id: u64, poll: Poll) {
        let log = cx.local().feed();
        let stored =
            log.first().zip(log.newest()).map(|(first, last)| first.position.sequence..=last.position.sequence);
        if !stored.is_some_and(|stored| stored.contains(&poll.sequence)) {
            return self.reply_at_end(cx, &poll, LogStatus::Lost);
        }
        if let Some(page) = log.tail_from(poll.sequence).map(|rows| poll.scan(rows)) {
            return self.finish_read(cx, id, poll, page);
        }
        self.queued_reads.insert(id);
        self.insert(id, poll);
        self.start_reads(cx);
    }

    fn start_reads(&mut self, cx: &mut ShardContext<'_>) {
        while self.reads.len() < READS_MAX
            && let Some(id) = self.queued_reads.pop_first()
        {
            let newest = cx.local().feed().newest().expect("a reset ends all polls").position.sequence;
            let row = |sequence| FeedRowId { shard: cx.env().config.shard, sequence };
            let range = FeedRange { rows: row(self.polls[&id].sequence)..row(newest + 1), bytes: READ_BYTES };
            let read_id = cx.next_read_id();
            self.reads.insert(read_id, id);
            cx.read_feed(read_id, range);
        }
    }

    /// Handles the result of a disk read.
    pub(crate) fn handle_rows(
        &mut self,
        cx: &mut ShardContext<'_>,
        read_id: ReadId,
        rows: Result<Vec<StoredFeedRow>, ReadError>,
    ) {
        if let Some(id) = self.reads.remove(&read_id)
            && let Some(poll) = self.remove(id)
        {
            match rows {
                Ok(rows) => {
                    let rows: Vec<_> = rows.into_iter().map_while(FeedRow::decode).collect();
                    // The row at a position is on disk only if another follows it, which must then be there too.
                    let has_advanced =
                        |last: &FeedRowHeader| poll.boot.is_none() || last.position.sequence > poll.sequence;
                    let page = poll.scan(rows.iter()).filter(|(last, _)| has_advanced(last));
                    self.finish_read(cx, id, poll, page);
                }
                Err(ReadError(reason)) => poll.requester.fail(cx.env_mut(), &unavailable(reason)),
            }
        }
        self.start_reads(cx);
    }

    /// Answers or parks a poll. `page` is the result of [`Poll::scan`].
    fn finish_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        poll: Poll,
        page: Option<(FeedRowHeader, Vec<LogEntry>)>,
    ) {
        let Some((last, entries)) = page else { return self.reply_at_end(cx, &poll, LogStatus::Lost) };
        let must_wait = entries.is_empty()
            && cx.local().feed().newest() == Some(&last)
            && !self.is_closed_at(cx, &last)
            && cx.now().instant < poll.wait_until;
        if must_wait {
            self.parked.entry(poll.prefix.clone()).or_default().insert(id);
            self.insert(id, Poll { is_parked: true, ..poll });
        } else {
            self.reply(cx, &poll, LogStatus::Open, Some(last), entries);
        }
    }

    fn insert(&mut self, id: u64, poll: Poll) {
        self.timers.insert((poll.timer(), id));
        self.polls.insert(id, poll);
    }

    /// Removes a poll from all tables but `reads`.
    fn remove(&mut self, id: u64) -> Option<Poll> {
        let poll = self.polls.remove(&id)?;
        self.timers.remove(&(poll.timer(), id));
        self.woken.remove(&id);
        self.queued_reads.remove(&id);
        if self.parked.get_mut(&poll.prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.parked.remove(&poll.prefix);
        }
        Some(poll)
    }

    /// Publishes the rows up to `sequence`, which are now durable, and answers the polls that they match.
    pub(crate) fn handle_stored(&mut self, cx: &mut ShardContext<'_>, sequence: u64) {
        while let Some(row) = cx.local_mut().feed_mut().publish_next(sequence) {
            if !self.parked.is_empty() {
                row.entries().for_each(|entry| self.wake_matching(entry.name(), row.header().position.sequence));
            }
        }
        self.serve_woken(cx);
    }

    /// Wakes the parked polls whose prefix `name` starts with, so that they read from the row `sequence` on.
    fn wake_matching(&mut self, mut name: &[u8], sequence: u64) {
        // Every prefix of `name` that is in the index also starts the key that precedes `name` there.
        while let Some((prefix, _)) =
            self.parked.range::<[u8], _>((Bound::Unbounded, Bound::Included(name))).next_back()
        {
            let common = prefix.iter().zip(name).take_while(|(a, b)| a == b).count();
            let is_match = common == prefix.len();
            name = &name[..common];
            if !is_match {
                continue;
            }
            for id in self.parked.remove(name).unwrap_or_default() {
                let poll = self.remove(id).expect("a parked poll exists");
                self.insert(id, Poll { sequence, boot: None, is_parked: false, ..poll });
                self.woken.insert(id);
            }
        }
    }

    fn serve_woken(&mut self, cx: &mut ShardContext<'_>) {
        for _ in 0..WAKES_PER_TURN {
            let Some(id) = self.woken.pop_first() else { return };
            let poll = self.remove(id).expect("a woken poll exists");
            self.read(cx, id, poll);
        }
    }

    /// Answers all parked polls, because their watches have something to learn.
    fn release_parked(&mut self, cx: &mut ShardContext<'_>) {
        for id in std::mem::take(&mut self.parked).into_values().flatten() {
            let poll = self.remove(id).expect("a parked poll exists");
            self.reply_at_end(cx, &poll, LogStatus::Open);
        }
    }

    /// Returns whether no row will ever follow `row`.
    fn is_closed_at(&self, cx: &ShardContext<'_>, row: &FeedRowHeader) -> bool {
        self.is_closed && cx.local().feed().ends_with(row) && !may_be_reset(cx.env())
    }

    fn reply_at_end(&mut self, cx: &mut ShardContext<'_>, poll: &Poll, status: LogStatus) {
        let newest = cx.local().feed().newest().copied();
        self.reply(cx, poll, status, newest, Vec::new());
    }

    /// Sends a reply that covers the rows up to `last`.
    fn reply(
        &mut self,
        cx: &mut ShardContext<'_>,
        poll: &Poll,
        status: LogStatus,
        last: Option<FeedRowHeader>,
        entries: Vec<LogEntry>,
    ) {
        let now = cx.now().instant;
        let log = cx.local().feed();
        let is_closed = status == LogStatus::Open && last.is_some_and(|last| self.is_closed_at(cx, &last));
        if !is_closed && status != LogStatus::Off {
            self.open_reply_at = Some(now);
        }
        // A watch must not forget another node's loss on account of a log that may yet turn out to be lost too.
        let complete_until = match last {
            Some(last) if !may_be_reset(cx.env()) => log.complete_until(now, &last),
            _ => LogTime::default(),
        };
        let reply = ChangesReply {
            status: if is_closed { LogStatus::Closed } else { status },
            is_sole_owner: cx.env().is_sole_owner(),
            shards: cx.env().config.shards,
            position: last.map_or_default(|last| last.position),
            complete_until,
            now: log.time(now),
            entries,
            members: (poll.members_digest != self.members_digest).then(|| self.members.clone()),
        };
        let env = cx.env_mut();
        env.counters.feed_entries_served += reply.entries.len() as u64;
        env.counters.feed_polls_lost += u64::from(status == LogStatus::Lost);
        let header = env.response_header(Kind::ChangesReply, poll.requester.correlation);
        env.reply(poll.requester.source, Frame::encode(header, &reply));
    }

    /// Tells the watches that no row will follow.
    pub(crate) fn close(&mut self, cx: &mut ShardContext<'_>) {
        self.is_closed = true;
        self.release_parked(cx);
    }

    /// Tells the watches of new and removed members.
    pub(crate) fn handle_view(&mut self, cx: &mut ShardContext<'_>) {
        let members = FeedMembers::of(&cx.env().view.registry);
        if members != self.members {
            self.members_digest = members.digest();
            self.members = members;
            self.release_parked(cx);
            let is_removed = |poll: &ForwardedPoll| cx.env().is_removed(poll.peer);
            let removed: BTreeSet<_> =
                self.forwarded.values().filter(|poll| is_removed(poll)).map(|poll| poll.peer).collect();
            for peer in removed {
                self.handle_peer_down(cx.env_mut(), peer);
            }
        }
    }

    /// Fails the polls of this shard's log, which has been reset. Their retries find it lost.
    pub(crate) fn handle_reset(&mut self, env: &mut ShardEnv) {
        self.fail_polls(env, &unavailable("this node may have lost writes"));
    }

    /// Fails all polls, so that they do not delay the shutdown.
    pub(crate) fn handle_shutdown(&mut self, env: &mut ShardEnv) {
        self.fail_polls(env, &stopping());
        for poll in std::mem::take(&mut self.forwarded).into_values() {
            poll.requester.fail(env, &stopping());
        }
        self.timers.clear();
    }

    fn fail_polls(&mut self, env: &mut ShardEnv, failure: &Failure) {
        while let Some(poll) = self.polls.keys().next().copied().and_then(|id| self.remove(id)) {
            poll.requester.fail(env, failure);
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        if self.woken.is_empty() { self.timers.first().map(|(at, _)| *at) } else { Some(Instant::default()) }
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        self.serve_woken(cx);
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= cx.now().instant) {
            let requester = match self.remove(id) {
                Some(poll) if poll.is_parked => {
                    self.reply_at_end(cx, &poll, LogStatus::Open);
                    continue;
                }
                Some(poll) => poll.requester,
                None => self.remove_forwarded(id).expect("a timer belongs to a poll").requester,
            };
            let failure = Failure::new(FailureCode::TimedOut, "timed out while reading the feed log; retry later");
            requester.fail(cx.env_mut(), &failure);
        }
    }

    /// Sends a poll to the node that has the log.
    fn forward(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        request: &ChangesRequest,
        frame: Frame,
    ) -> Result<(), Failure> {
        let env = cx.env();
        let is_reachable = |peer| env.peers.is_up(peer) && !env.is_removed(peer);
        let peer = match env.view.peer_of(request.node) {
            Some(peer) if is_reachable(peer) && !frame.header.forwarded() => peer,
            _ => return Err(unavailable(format_args!("node {} is down or not a member", request.node))),
        };
        // Shard `n` of any node handles partition `n`, whether or not that exists.
        self.relay(cx, source, peer, PartitionId::new(request.shard), frame)
    }

    /// Sends a `Changes`, `Wait` or `Snapshot` frame to the shard of `peer` that handles `partition`, and later returns
    /// its reply.
    pub(crate) fn relay(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        peer: PeerIndex,
        partition: PartitionId,
        frame: Frame,
    ) -> Result<(), Failure> {
        check_capacity(self.forwarded.len())?;
        let env = cx.env();
        let requester = Requester { source, correlation: frame.header.correlation };
        let kind = frame.kind().expect("the frame was dispatched by its kind");
        self.last_id += 1;
        let correlation = Correlation::feed(self.last_id);
        let deadline = deadline_of(source, &frame.header);
        let header = Header::new(kind, correlation, remaining_ms(cx.now(), deadline), env.view.layout.id());
        let bytes = Frame::new(header.with_purge_epoch(env.purge.epoch).as_forwarded(), frame.body).to_bytes();
        self.forwarded.insert(self.last_id, ForwardedPoll { requester, peer, deadline });
        self.timers.insert((deadline, self.last_id));
        cx.env_mut().outbox.push(Output::Send { peer, partition, correlation, bytes });
        Ok(())
    }

    fn remove_forwarded(&mut self, id: u64) -> Option<ForwardedPoll> {
        let poll = self.forwarded.remove(&id)?;
        self.timers.remove(&(poll.deadline, id));
        Some(poll)
    }

    /// Relays the response to a forwarded poll. `frame` is `None` if none will arrive.
    pub(crate) fn handle_response(&mut self, env: &mut ShardEnv, peer: PeerIndex, id: u64, frame: Option<Frame>) {
        let is_expected = self.forwarded.get(&id).is_some_and(|poll| poll.peer == peer);
        if !is_expected {
            return;
        }
        let Some(poll) = self.remove_forwarded(id) else { return };
        let reason = match frame.map(|frame| (frame.kind(), frame)) {
            Some((Some(kind @ (Kind::ChangesReply | Kind::Pong | Kind::SnapshotReply | Kind::ScanReply)), frame)) => {
                let header = env.response_header(kind, poll.requester.correlation);
                return env.reply(poll.requester.source, Frame::new(header, frame.body).to_bytes());
            }
            Some((_, frame)) => match decode_control::<Failure>(&frame.body, "error") {
                // A pin that has ended never returns.
                Ok(failure) if failure.code == FailureCode::Conflict => return poll.requester.fail(env, &failure),
                Ok(failure) => failure.message,
                Err(error) => error.to_string(),
            },
            None => "the connection is down or busy".to_owned(),
        };
        // This node has found the request valid, so any failure is that of the other node, and may pass.
        let message = format!("cannot poll node {}: {reason}", env.view.name_of(peer));
        poll.requester.fail(env, &Failure::new(FailureCode::Unreadable, message));
    }

    pub(crate) fn handle_peer_down(&mut self, env: &mut ShardEnv, peer: PeerIndex) {
        for id in self.forwarded.keys().copied().collect::<Vec<_>>() {
            self.handle_response(env, peer, id, None);
        }
    }
}

/// Returns whether the members may still report that this node had an earlier disk.
fn may_be_reset(env: &ShardEnv) -> bool {
    env.config.verification == Verification::Fresh
}

fn stopping() -> Failure {
    Failure::new(FailureCode::Stopping, "this node is shutting down; retry later")
}

fn check_capacity(polls: usize) -> Result<(), Failure> {
    if polls < POLLS_MAX {
        return Ok(());
    }
    let message = format!("too many polls of the change feed in this shard (limit: {POLLS_MAX}); use fewer watches");
    Err(Failure::overloaded(message, RETRY_AFTER))
}
