//! The state machine of a watch. It does no I/O: it returns requests, and is given their responses.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, ClusterId, Instant, NodeId, PartitionId, TableName};
use quorate_protocol::wire::{ChangesReply, ChangesRequest, FeedMembers, GetReply, LogEntry, ScanReply, ScanRequest};
use xxhash_rust::xxh3::xxh3_64;

use super::cursor::{CursorState, SnapshotCursor};
use super::items::{Entry, PendingItems};
use super::logs::{Logs, PollId, REPLY_TIME_MAX};
use super::progress::PageId;
use super::snapshot::Snapshot;
use super::{FeedError, ItemChange, WatchCursor, WatchCursorError, WatchStart};

/// The interval between checkpoints. A new watch waits equally long for a member that does not reply.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which requests fail before the caller is informed. It outlasts the detection of a failed node.
const STALL_TIME: Duration = Duration::from_secs(10);

/// The items that a watch covers, and the fixed properties of their cluster.
#[derive(Debug)]
pub(super) struct Scope {
    pub(super) cluster: ClusterId,
    pub(super) table: TableName,
    pub(super) prefix: Bytes,
    pub(super) order: ScanOrder,
    pub(super) replicas: u8,
    pub(super) write_time_max: Duration,
}

impl Scope {
    /// Returns the address of an item, or `None` if it is invalid or lacks the prefix.
    pub(super) fn address(&self, key: Bytes, sort: Bytes) -> Option<Address> {
        Address::new(self.table.as_bytes().clone(), key, sort)
            .ok()
            .filter(|address| address.key().starts_with(&self.prefix))
    }

    /// Returns too few bits to reveal the seed to HTTP clients, which could use it to overload one partition.
    fn seed_hash(&self) -> u64 {
        xxh3_64(&self.order.hash_seed.to_be_bytes()) >> 36
    }

    fn validate(&self, cursor: &CursorState) -> Result<(), WatchCursorError> {
        if cursor.cluster != self.cluster {
            Err(WatchCursorError::OtherCluster(cursor.cluster))
        } else if cursor.seed_hash != self.seed_hash() {
            Err(WatchCursorError::RecreatedCluster)
        } else if cursor.table != self.table.as_str() {
            Err(WatchCursorError::OtherTable(cursor.table.clone()))
        } else if cursor.prefix_hash != xxh3_64(&self.prefix) {
            Err(WatchCursorError::OtherPrefix)
        } else {
            Ok(())
        }
    }
}

/// A request that the caller of a [`Reader`] must send, and answer with one [`Response`].
#[derive(Debug)]
pub(super) enum Request {
    Changes(PollId, ChangesRequest),
    Get(Address),
    /// The requests for the next pages of the snapshot, which are sent concurrently.
    Scan(Vec<ScanRequest>),
}

/// The reply to a [`Request`], or `None` if the request failed.
#[derive(Debug)]
pub(super) enum Response {
    Changes(PollId, Option<ChangesReply>),
    Get(Address, Option<GetReply>),
    Scan(Option<Vec<(PartitionId, ScanReply)>>),
}

/// The state of a watch.
#[derive(Debug)]
pub(super) struct Reader {
    scope: Scope,
    logs: Logs,
    items: PendingItems,
    /// The snapshot, until a checkpoint has reported its end.
    snapshot: Option<Snapshot>,
    /// Whether the first checkpoint has been taken. Until then the watch only polls.
    is_running: bool,
    /// The time of the next checkpoint. Its interval begins when the caller returns, however long that takes.
    checkpoint_at: Option<Instant>,
    /// A time before which no write was acknowledged that the logs have yet to deliver, as of the last checkpoint.
    complete_at: Option<Instant>,
    /// The time for which the request that failed last has been failing.
    failing_for: Duration,
    stall_reported_at: Instant,
    /// The error that has ended the watch.
    error: Option<FeedError>,
}

impl Reader {
    pub(super) fn new(scope: Scope, start: WatchStart, now: Instant) -> Result<Self, FeedError> {
        let (logs, snapshot) = match start {
            WatchStart::Now => (None, SnapshotCursor::Finished),
            WatchStart::Snapshot => (None, SnapshotCursor::Beginning),
            WatchStart::Cursor(WatchCursor(cursor)) => {
                scope.validate(&cursor)?;
                (Some(cursor.logs), cursor.snapshot)
            }
        };
        let snapshot = Some(snapshot).filter(|cursor| *cursor != SnapshotCursor::Finished);
        Ok(Self {
            is_running: false,
            checkpoint_at: logs.is_some().then_some(now),
            logs: Logs::new(logs, scope.replicas, scope.write_time_max),
            items: PendingItems::default(),
            snapshot: snapshot.map(|cursor| Snapshot::new(&scope, cursor)).transpose()?,
            complete_at: None,
            failing_for: Duration::ZERO,
            stall_reported_at: now,
            error: None,
            scope,
        })
    }

    #[cfg(any(test, feature = "fault-injection"))]
    pub(super) fn set_bugs(&mut self, bugs: super::Bugs) {
        self.logs.bugs = bugs;
    }

    /// Makes the first checkpoint of a resumed watch wait for the logs, like that of a new one.
    pub(super) const fn verify_cursor(&mut self) {
        self.checkpoint_at = None;
    }

    pub(super) const fn set_replicas(&mut self, replicas: u8) {
        self.logs.replicas = replicas;
    }

    /// Returns the lag of the checkpoint that has just been taken.
    pub(super) fn lag(&self, now: Instant) -> Option<Duration> {
        if self.snapshot.is_some() { None } else { self.complete_at.map(|at| now.since(at)) }
    }

    pub(super) fn is_cut_off(&self, now: Instant) -> bool {
        self.logs.is_cut_off(now)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.items.memory_bytes() + self.snapshot.as_ref().map_or(0, Snapshot::page_bytes)
    }

    pub(super) fn forget_delivered(&mut self) {
        self.items.forget_delivered();
    }

    /// Adds the members that the store knows.
    pub(super) fn add_members(&mut self, members: &[NodeId]) -> Result<(), FeedError> {
        let members = FeedMembers { active: members.iter().copied().collect(), ..FeedMembers::default() };
        self.logs.merge_members(&members).inspect_err(|error| self.error = Some(error.clone()))
    }

    /// Adopts the store's [`FeedCluster::written_off`](super::FeedCluster::written_off).
    pub(super) fn set_written_off(&mut self, written_off: &BTreeMap<NodeId, u64>) -> Result<(), FeedError> {
        self.logs.set_written_off(written_off).inspect_err(|error| self.error = Some(error.clone()))
    }

    /// Returns whether the caller must pass in the store's members and write-offs before [`Self::poll_checkpoint`].
    ///
    /// A watch that has not begun always needs them. A write-off that it learned only after its first checkpoint would
    /// count as a loss, although the watch had promised nothing at the time.
    pub(super) fn needs_cluster(&self, now: Instant) -> bool {
        !self.is_running || self.checkpoint_at.is_some_and(|at| now >= at)
    }

    /// Returns the cursor if a checkpoint is due. The caller must have delivered all changes so far.
    pub(super) fn poll_checkpoint(&mut self, now: Instant) -> Result<Option<WatchCursor>, FeedError> {
        self.error.clone().map_or(Ok(()), Err)?;
        let is_new = self.logs.is_starting();
        let interval = if self.is_running || is_new { CHECKPOINT_INTERVAL } else { REPLY_TIME_MAX };
        let is_due = now >= *self.checkpoint_at.get_or_insert(now.after(interval));
        let is_ready = if self.is_running {
            self.snapshot.take_if(|snapshot| *snapshot.cursor() == SnapshotCursor::Finished).is_some() || is_due
        } else {
            self.logs.try_start(is_due)?
        };
        if !is_ready {
            return Ok(None);
        }
        // A new watch owes no earlier write, except through its snapshot.
        self.complete_at = if is_new { Some(now) } else { self.complete_at.max(self.logs.complete_at()) };
        self.is_running = true;
        self.checkpoint_at = None;
        Ok(Some(WatchCursor(Box::new(CursorState {
            cluster: self.scope.cluster,
            seed_hash: self.scope.seed_hash(),
            table: self.scope.table.as_str().to_owned(),
            prefix_hash: xxh3_64(&self.scope.prefix),
            logs: self.logs.checkpoint(),
            snapshot: self.snapshot.as_ref().map_or(SnapshotCursor::Finished, |snapshot| snapshot.cursor().clone()),
        }))))
    }

    /// Returns a request that is due.
    pub(super) fn poll_request(&mut self, now: Instant) -> Option<Request> {
        if let Some((poll, start, wait)) = self.logs.poll(now, self.items.waiting_bytes(now)) {
            let request = ChangesRequest {
                table: self.scope.table.clone(),
                prefix: self.scope.prefix.clone(),
                node: poll.log.node,
                shard: poll.log.shard,
                start,
                wait_ms: u32::try_from(wait.as_millis()).ok()?,
                members_digest: self.logs.members_digest(),
            };
            return Some(Request::Changes(poll, request));
        }
        if !self.is_running {
            return None;
        }
        let scan = self.snapshot.as_mut().and_then(|snapshot| snapshot.poll(now, &mut self.items));
        scan.map(Request::Scan).or_else(|| self.items.poll_read(now).map(Request::Get))
    }

    /// Returns the time at which a checkpoint or a request is due, unless a response arrives first.
    pub(super) fn next_wake(&self, now: Instant) -> Instant {
        let snapshot = self.snapshot.as_ref();
        if snapshot.is_some_and(|snapshot| *snapshot.cursor() == SnapshotCursor::Finished) {
            return now;
        }
        // A watch that has not started by the time of its first checkpoint waits for responses.
        let checkpoint_at = self.checkpoint_at.filter(|at| *at > now).unwrap_or(now.after(CHECKPOINT_INTERVAL));
        let reads = [self.items.next_read_at(), snapshot.and_then(Snapshot::next_scan_at)];
        let reads = reads.into_iter().flatten().filter(|_| self.is_running);
        reads.chain(self.logs.next_poll_at(self.items.waiting_bytes(now))).fold(checkpoint_at, Instant::min)
    }

    /// Handles a response, and returns the change that it has found.
    pub(super) fn handle_response(
        &mut self,
        now: Instant,
        response: Response,
    ) -> Result<Option<ItemChange>, FeedError> {
        match response {
            Response::Changes(poll, Some(reply)) => {
                self.handle_changes(now, poll, reply).inspect_err(|error| self.error = Some(error.clone()))?;
            }
            Response::Changes(poll, None) => {
                self.logs.handle_failure(now, poll);
                self.failing_for = self.logs.outage(now);
            }
            Response::Get(address, Some(item)) => return Ok(self.handle_item(now, ItemChange { address, item })),
            Response::Get(address, None) => self.failing_for = self.items.handle_failure(now, address),
            Response::Scan(pages) => {
                let snapshot = self.snapshot.as_mut().expect("a snapshot ends after its last page");
                match pages {
                    Some(pages) => snapshot.handle_pages(now, pages),
                    None => self.failing_for = snapshot.handle_failure(now),
                }
            }
        }
        Ok(None)
    }

    fn handle_changes(&mut self, now: Instant, poll: PollId, mut reply: ChangesReply) -> Result<(), FeedError> {
        if self.logs.is_starting() {
            reply.entries.clear();
        }
        let mut open_bytes = 0;
        for LogEntry { key, sort, time, state } in std::mem::take(&mut reply.entries) {
            // The copies keep a delivered state from holding on to the buffer of the whole reply.
            let address = self.scope.address(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&sort));
            let address = address.ok_or(FeedError::InvalidEntry(poll.log.node))?;
            let decided_at = now.after(self.scope.write_time_max.saturating_sub(reply.now.since(time)));
            let entry = Entry { page: PageId::Log(poll.log, poll.number), state, decided_at };
            open_bytes += self.items.add(now, address, entry);
        }
        self.logs.handle_reply(now, poll, &reply, open_bytes)
    }

    fn handle_item(&mut self, now: Instant, change: ItemChange) -> Option<ItemChange> {
        let bugs = self.logs.bugs;
        self.items.handle_reply(now, change, bugs, |page, bytes| match (page, &mut self.snapshot) {
            (PageId::Log(log, number), _) => self.logs.finish_entry(PollId { log, number }, bytes),
            (PageId::Snapshot(page), Some(snapshot)) => snapshot.finish_entry(page, bytes),
            (PageId::Snapshot(_), None) => unreachable!("a snapshot ends after its last entry"),
        })
    }

    /// Returns whether the caller is to be informed of the failure that it has just passed in.
    pub(super) fn take_stall(&mut self, now: Instant) -> bool {
        let is_stalled = self.failing_for.min(now.since(self.stall_reported_at)) >= STALL_TIME;
        if is_stalled {
            self.stall_reported_at = now;
        }
        is_stalled
    }
}
