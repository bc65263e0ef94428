//! Wake-ups for the waiter of a lock, from the feed log of one owner of its item.
//!
//! A [`Watch`](crate::feed::Watch) would poll every shard of the cluster so that it misses nothing. A waiter can afford
//! to miss a change, because it learns the queue only from its own reads and writes. It therefore follows one log, and
//! checks that log against the revisions that it learns. Unless both agree, it polls the item.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_protocol::register::Revision;
use quorate_protocol::types::{Address, Instant, NodeId, PartitionId, backoff};
use quorate_protocol::wire::{
    CHANGES_WAIT_MAX, ChangesReply, ChangesRequest, FeedMembers, LogStart, LogStatus, LoggedState,
};
use tokio::sync::oneshot;

use super::SpawningStore;
use super::contender::POLL_MAX;
use crate::feed::FeedStore;

/// The first and the longest delay before a waiter tries the log of another owner.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(60));

/// The partition of an item, and its owners.
type Placement = (PartitionId, Vec<NodeId>);

/// The methods of a [`FeedStore`] as values, so that a lock also works with stores that lack them.
pub(super) struct FeedAccess<S> {
    owners: fn(&S, &Address) -> Option<Placement>,
    changes: fn(S, ChangesRequest) -> BoxFuture<'static, Option<ChangesReply>>,
}

impl<S: FeedStore> FeedAccess<S> {
    pub(super) fn new() -> Self {
        Self {
            owners: |store, address| {
                let partition = store.scan_order().ok()?.partition(address);
                Some((partition, store.owners(partition)))
            },
            changes: |store, request| Box::pin(async move { store.changes(request).await.ok() }),
        }
    }
}

/// The times that bound one [`Wakeups::wait`].
#[derive(Clone, Copy)]
pub(super) struct WaitLimits {
    /// The interval at which the waiter would poll the item.
    pub(super) interval: Duration,
    /// The end of the wait if the log agrees with the waiter.
    pub(super) end: Instant,
}

/// The log that a waiter follows.
#[derive(Clone, Copy)]
struct FollowedLog {
    node: NodeId,
    partition: PartitionId,
    shard: u16,
    start: LogStart,
    /// The highest revision in the log. It is `None` until the item has been read after the log's first position.
    revision: Option<Revision>,
    members_digest: u64,
}

/// A long poll in flight. Dropping it cancels the request.
struct LongPoll {
    reply: oneshot::Receiver<Option<ChangesReply>>,
    sent_at: Instant,
    /// Whether the log lacked a revision that the waiter knew when it sent the request.
    was_behind: bool,
}

/// The source of one waiter's wake-ups. It sends requests only during [`Wakeups::wait`], and one at a time.
pub(super) struct Wakeups<S> {
    store: S,
    address: Address,
    access: FeedAccess<S>,
    log: Option<FollowedLog>,
    poll: Option<LongPoll>,
    /// The earliest time of the next long poll.
    poll_at: Instant,
    /// The number of logs that have been given up, which also selects the next owner.
    failures: u32,
}

impl<S: SpawningStore> Wakeups<S> {
    pub(super) fn new(store: S, address: Address, access: FeedAccess<S>) -> Self {
        Self { store, address, access, log: None, poll: None, poll_at: Instant::default(), failures: 0 }
    }

    /// Waits until the item may have changed from revision `known`, and returns true. The caller must then read it.
    /// Returns false if the log has shown no change until `limits.end`.
    pub(super) async fn wait(&mut self, known: Revision, limits: WaitLimits) -> bool {
        let started = self.store.instant();
        let read_at = started.after(limits.interval).min(limits.end);
        if let Some(log) = self.log.as_mut().filter(|log| log.start != LogStart::End) {
            log.revision.get_or_insert(known);
        }
        loop {
            if self.poll.is_none() && self.poll_at <= self.store.instant() {
                self.send(known);
            }
            // A log that is ahead has a write without a quorum, whose next attempt may not reach this owner.
            let agrees = self.log.is_some_and(|log| log.revision == Some(known));
            let end = if agrees { limits.end } else { read_at };
            if let Some(poll) = &mut self.poll {
                let reply = tokio::select! {
                    biased;
                    reply = &mut poll.reply => reply.ok().flatten(),
                    () = self.store.sleep_until(end) => return !agrees,
                };
                let interval = (self.store.instant().since(started) / 8).min(POLL_MAX).max(limits.interval);
                if self.handle_reply(reply, known, interval) {
                    return true;
                }
            } else {
                self.store.sleep_until(end.min(self.poll_at)).await;
            }
            if end <= self.store.instant() {
                return true;
            }
        }
    }

    fn send(&mut self, known: Revision) {
        self.log = self.log.or_else(|| self.choose_log());
        let Some(log) = self.log else { return self.give_up_log() };
        let request = ChangesRequest {
            table: self.address.table().clone(),
            prefix: self.address.key().clone(),
            node: log.node,
            shard: log.shard,
            start: log.start,
            wait_ms: u32::try_from(CHANGES_WAIT_MAX.as_millis()).expect("the wait is a few seconds"),
            members_digest: log.members_digest,
        };
        let changes = (self.access.changes)(self.store.clone(), request);
        let (mut sender, reply) = oneshot::channel();
        // The request outlasts the call of `wait`, and a suspended future could block other users of the store.
        self.store.spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                reply = changes => drop(sender.send(reply)),
            }
        });
        let was_behind = log.revision.is_some_and(|revision| revision < known);
        self.poll = Some(LongPoll { reply, sent_at: self.store.instant(), was_behind });
    }

    fn choose_log(&self) -> Option<FollowedLog> {
        let (partition, owners) = (self.access.owners)(&self.store, &self.address)?;
        let node = *owners.get(usize::try_from(self.failures).ok()?.checked_rem(owners.len())?)?;
        Some(FollowedLog { node, partition, shard: 0, start: LogStart::End, revision: None, members_digest: 0 })
    }

    fn give_up_log(&mut self) {
        self.log = None;
        self.poll_at = self.store.instant().after(backoff(RETRY_DELAY.0, self.failures, RETRY_DELAY.1));
        self.failures = self.failures.saturating_add(1);
    }

    /// Handles the reply to the long poll, or its failure. Returns whether the item must be read.
    fn handle_reply(&mut self, reply: Option<ChangesReply>, known: Revision, interval: Duration) -> bool {
        let poll = self.poll.take().expect("a reply has a request");
        let (Some(log), Some(reply)) = (&mut self.log, reply.filter(|reply| reply.status == LogStatus::Open)) else {
            self.give_up_log();
            return false;
        };
        log.members_digest = reply.members.as_ref().map_or(log.members_digest, FeedMembers::digest);
        // The first reply tells the number of shards, and so which of them has the partition.
        let shard = log.partition.as_u16().checked_rem(reply.shards).unwrap_or(0);
        if shard != log.shard {
            *log = FollowedLog { shard, start: LogStart::End, revision: None, ..*log };
            return false;
        }
        if std::mem::replace(&mut log.start, LogStart::After(reply.position)) == LogStart::End {
            return true;
        }
        let entries =
            reply.entries.iter().filter(|entry| entry.key == self.address.key() && entry.sort == self.address.sort());
        let revisions = entries.map(|entry| match entry.state {
            LoggedState::Revision(revision) => Some(revision),
            LoggedState::Unknown | LoggedState::Dots(_) => None,
        });
        match revisions.max() {
            Some(revision) => {
                log.revision = log.revision.max(revision);
                return revision.is_none_or(|revision| revision > known);
            }
            // The node is cut off from the other owners, or is no longer one of them.
            None if poll.was_behind => self.give_up_log(),
            // Other keys with the same prefix must not cause more requests than polling would.
            None => self.poll_at = poll.sent_at.after(interval),
        }
        false
    }
}
