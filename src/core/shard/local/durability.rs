//! The queue that holds back replies and tickets until their data is committed or fsynced.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::replica::{FileName, ItemKey};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Durability, PartitionId};

use crate::anti_entropy::ExchangePair;
use crate::env::{Output, Ticket};

/// An operation, reply or anti-entropy exchange that is waiting for a commit or an fsync.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// A suspended operation to resume after the commit or fsync. The ticket is a tag that identifies the operation and
    /// the state machine that runs it.
    Ticket(Ticket),
    /// A reply that is held back until a write is fsynced, because it acknowledges that write or contains the written
    /// data.
    Frame(Output),
    /// A completed anti-entropy exchange that cannot count toward this replica's catch-up until the items it received
    /// are durable.
    Exchange(CompletedExchange),
    /// The rows of the feed log up to this number, which may be served once they are durable.
    FeedRows(u64),
    /// The chunk files of a partition that may be unlinked, because no durable row names them any longer.
    Unlink(PartitionId, Vec<FileName>),
    /// A request for an fsync on which no operation depends.
    Fsync,
}

/// A finished anti-entropy exchange that will count as evidence that a new owner, or a replica that may have lost
/// writes, has caught up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompletedExchange {
    pub(crate) pair: ExchangePair,
    /// The ID of the partition's replica configuration under which the anti-entropy exchange counts toward moving the
    /// partition to new owners.
    pub(crate) config_id: LayoutId,
    /// The other replica's incarnation (a number that changes on possible data loss) during the anti-entropy exchange.
    pub(crate) incarnation: u64,
}

/// The commits that are not fsynced yet, and the replies and operations that are waiting for a commit or an fsync.
#[derive(Debug)]
pub(crate) struct DurabilityQueue {
    durability: Durability,
    /// The operations and replies that are waiting for the shard's next commit. With `sync` durability, they also wait
    /// for that commit to be fsynced.
    pub(super) turn_waiters: Vec<Waiter>,
    /// The commits that await an fsync, in ascending order: sequence number, waiters and written keys.
    unsynced_commits: VecDeque<(u64, Vec<Waiter>, Vec<ItemKey>)>,
    /// The sequence number of the latest commit that wrote each item, until that commit is fsynced. Unless the
    /// durability is `sync`, only linearizable items are tracked.
    pub(super) unsynced_items: BTreeMap<ItemKey, u64>,
    /// The operations and replies that must wait for the shard's next commit to be fsynced, even though the configured
    /// durability is not `sync`.
    fsync_waiters: Vec<Waiter>,
    /// The sequence number up to which all commits are fsynced.
    durable_sequence: u64,
}

impl DurabilityQueue {
    pub(super) fn new(durability: Durability) -> Self {
        Self {
            durability,
            turn_waiters: Vec::new(),
            unsynced_commits: VecDeque::new(),
            unsynced_items: BTreeMap::new(),
            fsync_waiters: Vec::new(),
            durable_sequence: 0,
        }
    }

    /// Returns whether acknowledgments wait for an fsync.
    pub(crate) fn is_sync(&self) -> bool {
        self.durability == Durability::Sync
    }

    pub(crate) fn needs_turn(&self) -> bool {
        !self.turn_waiters.is_empty() || !self.fsync_waiters.is_empty()
    }

    /// Returns whether anything is waiting for the commit of the current event-loop turn.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.turn_waiters.is_empty()
    }

    /// Suspends `waiter` until the latest write to the item `key` is committed and, with `sync` durability, fsynced.
    /// `written_in_turn` says whether that write is still uncommitted. Returns `waiter` if there is nothing to wait
    /// for.
    pub(super) fn enqueue(&mut self, key: &ItemKey, written_in_turn: bool, waiter: Waiter) -> Option<Waiter> {
        if written_in_turn {
            self.turn_waiters.push(waiter);
            return None;
        }
        let Some(sequence) = self.unsynced_items.get(key) else { return Some(waiter) };
        match self.unsynced_commits.iter_mut().find(|(commit_sequence, _, _)| commit_sequence >= sequence) {
            Some((_, waiters, _)) => {
                waiters.push(waiter);
                None
            }
            None => Some(waiter),
        }
    }

    /// Suspends `waiter` until the current turn and all earlier ones are fsynced, under any durability.
    pub(super) fn await_next_fsync(&mut self, waiter: Waiter) {
        match self.is_sync() {
            true => self.turn_waiters.push(waiter),
            false => self.fsync_waiters.push(waiter),
        }
    }

    /// Records that the writes to the keys in `written` were committed with the number `sequence`. Returns the waiting
    /// operations and replies that can now proceed, as two lists to process in order.
    pub(super) fn commit(&mut self, sequence: u64, written: Vec<ItemKey>) -> [Vec<Waiter>; 2] {
        let mut waiters = std::mem::take(&mut self.turn_waiters);
        let mut committed = Vec::new();
        if !self.is_sync() {
            committed = std::mem::replace(&mut waiters, std::mem::take(&mut self.fsync_waiters));
        }
        // A turn without writes may reuse a sequence that is already fsynced, and that fsync is not reported again.
        if written.is_empty() && sequence <= self.durable_sequence {
            return [waiters, committed];
        }
        for key in &written {
            self.unsynced_items.insert(key.clone(), sequence);
        }
        if !written.is_empty() || !waiters.is_empty() {
            self.unsynced_commits.push_back((sequence, waiters, written));
        }
        [Vec::new(), committed]
    }

    /// Returns whether any commit is waiting for an fsync.
    pub(crate) fn wants_fsync(&self) -> bool {
        !self.unsynced_commits.is_empty()
    }

    /// Returns whether the acknowledgment of a new write would wait for an fsync that has already been requested.
    pub(crate) fn delays_acks(&self) -> bool {
        self.is_sync() && self.wants_fsync()
    }

    /// Records that all commits up to `sequence` are fsynced, and returns the waiters of the oldest such commit. Call
    /// repeatedly until it returns `None`.
    pub(crate) fn next_durable(&mut self, sequence: u64) -> Option<Vec<Waiter>> {
        self.durable_sequence = self.durable_sequence.max(sequence);
        self.unsynced_commits.front().filter(|(commit_sequence, _, _)| *commit_sequence <= sequence)?;
        let (commit_sequence, waiters, written) = self.unsynced_commits.pop_front()?;
        for key in written {
            if self.unsynced_items.get(&key) == Some(&commit_sequence) {
                self.unsynced_items.remove(&key);
            }
        }
        Some(waiters)
    }

    /// Discards the anti-entropy exchanges of `partition` that are waiting to become durable, so that they never count
    /// as evidence that this replica has caught up.
    pub(super) fn cancel_exchanges(&mut self, partition: PartitionId) {
        let committed = self.unsynced_commits.iter_mut().map(|(_, waiters, _)| waiters);
        for waiters in committed.chain([&mut self.turn_waiters, &mut self.fsync_waiters]) {
            waiters.retain(|waiter| !matches!(waiter, Waiter::Exchange(it) if it.pair.partition == partition));
        }
    }

    /// Discards the waiters of the current event-loop turn after its commit failed.
    pub(crate) fn abort_turn(&mut self) {
        self.turn_waiters.clear();
        self.fsync_waiters.clear();
    }
}
