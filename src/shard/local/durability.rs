//! What may leave when: after the commit, or after the fsync.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Durability, PartitionId};

use crate::env::{Output, Ticket};

/// Something that waits for a commit or an fsync.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// Somebody who goes on then.
    Ticket(Ticket),
    /// A frame that says that something is safe, or shows it.
    Frame(Output),
    /// An exchange whose items are in this turn, or in earlier ones.
    Exchange(CompletedExchange),
}

/// An exchange that a move or a verification is waiting for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompletedExchange {
    pub(crate) pair: ExchangePair,
    /// The replica configuration under which it counts toward a move.
    pub(crate) config_id: LayoutId,
    /// The partner's incarnation during the exchange.
    pub(crate) incarnation: u64,
}

/// The turns that are committed and not fsynced, and who waits for them.
#[derive(Debug)]
pub(crate) struct DurabilityQueue {
    durability: Durability,
    /// Waits for the commit of the current turn, and with `sync` for its fsync.
    pub(crate) turn_waiters: Vec<Waiter>,
    /// Waits for the fsync of these sequences, rising.
    unsynced_commits: VecDeque<(u64, Vec<Waiter>, Vec<ItemKey>)>,
    /// Per item, the newest sequence that wrote it and is not fsynced.
    pub(super) unsynced_items: BTreeMap<ItemKey, u64>,
    /// Wants an fsync of what this turn commits, whatever the durability.
    pub(crate) fsync_waiters: Vec<Waiter>,
    /// Everything up to this sequence is fsynced.
    durable_sequence: u64,
}

impl DurabilityQueue {
    pub(crate) fn new(durability: Durability) -> Self {
        Self {
            durability,
            turn_waiters: Vec::new(),
            unsynced_commits: VecDeque::new(),
            unsynced_items: BTreeMap::new(),
            fsync_waiters: Vec::new(),
            durable_sequence: 0,
        }
    }

    /// Whether a confirmation means "fsynced".
    pub(crate) fn is_sync(&self) -> bool {
        self.durability == Durability::Sync
    }

    pub(crate) fn needs_turn(&self) -> bool {
        !self.turn_waiters.is_empty() || !self.fsync_waiters.is_empty()
    }

    /// Whether somebody waits for the commit of this turn.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.turn_waiters.is_empty()
    }

    /// Queues a waiter for an item: in the turn that is writing it, or at the fsync that will make it safe. Hands it
    /// back when the item is safe.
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

    /// The turn is committed as `sequence`, with what it wrote. Who goes on now, in two steps.
    pub(crate) fn commit(&mut self, sequence: u64, written: Vec<ItemKey>) -> [Vec<Waiter>; 2] {
        let waiters = std::mem::take(&mut self.turn_waiters);
        if !self.is_sync() {
            let fsync_waiters = std::mem::take(&mut self.fsync_waiters);
            if sequence <= self.durable_sequence {
                return [fsync_waiters, waiters];
            }
            if !fsync_waiters.is_empty() {
                self.unsynced_commits.push_back((sequence, fsync_waiters, Vec::new()));
            }
            return [Vec::new(), waiters];
        }
        for key in &written {
            self.unsynced_items.insert(key.clone(), sequence);
        }
        // A turn that wrote nothing may have to do with an older commit, and nobody says twice that it is safe.
        if written.is_empty() && sequence <= self.durable_sequence {
            return [Vec::new(), waiters];
        }
        if !written.is_empty() || !waiters.is_empty() {
            self.unsynced_commits.push_back((sequence, waiters, written));
        }
        [Vec::new(), Vec::new()]
    }

    /// Whether somebody waits for an fsync.
    pub(crate) fn wants_fsync(&self) -> bool {
        !self.unsynced_commits.is_empty()
    }

    /// Everything up to `sequence` is fsynced: who waited for the next of these commits.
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

    /// No exchange of a partition that still waits here is going to count.
    pub(crate) fn cancel_exchanges(&mut self, partition: PartitionId) {
        let committed = self.unsynced_commits.iter_mut().map(|(_, waiters, _)| waiters);
        for waiters in committed.chain([&mut self.turn_waiters, &mut self.fsync_waiters]) {
            waiters.retain(|waiter| !matches!(waiter, Waiter::Exchange(it) if it.pair.partition == partition));
        }
    }

    /// The turn could not be committed: nobody goes on.
    pub(crate) fn abort_turn(&mut self) {
        self.turn_waiters.clear();
        self.fsync_waiters.clear();
    }
}
