//! What may leave when: after the commit, or after the fsync.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::anti_entropy::Pair;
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
    /// An exchange whose items are in this turn, or in earlier ones, and the name of the holding under which it was.
    Compared(Pair, LayoutId),
}

/// The turns that are committed and not fsynced, and who waits for them.
#[derive(Debug)]
pub(crate) struct Release {
    durability: Durability,
    /// Waits for the commit of the current turn, and with `sync` for its fsync.
    pub(crate) turn: Vec<Waiter>,
    /// Waits for the fsync of these sequences, rising.
    fsync: VecDeque<(u64, Vec<Waiter>, Vec<ItemKey>)>,
    /// Per item, the newest sequence that wrote it and is not fsynced.
    pub(super) unsafe_items: BTreeMap<ItemKey, u64>,
    /// Wants an fsync of what this turn commits, whatever the durability.
    pub(crate) wanted: Vec<Waiter>,
    /// Everything up to this sequence is fsynced.
    durable_to: u64,
}

impl Release {
    pub(crate) fn new(durability: Durability) -> Self {
        Self {
            durability,
            turn: Vec::new(),
            fsync: VecDeque::new(),
            unsafe_items: BTreeMap::new(),
            wanted: Vec::new(),
            durable_to: 0,
        }
    }

    /// Whether a confirmation means "fsynced".
    pub(crate) fn fsyncs(&self) -> bool {
        self.durability == Durability::Sync
    }

    pub(crate) fn has_turn(&self) -> bool {
        !self.turn.is_empty() || !self.wanted.is_empty()
    }

    /// Whether somebody waits for the commit of this turn.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.turn.is_empty()
    }

    /// Queues a waiter for an item: in the turn that is writing it, or at the fsync that will make it safe. Hands it
    /// back when the item is safe.
    pub(super) fn hold(&mut self, key: &ItemKey, written_in_turn: bool, waiter: Waiter) -> Option<Waiter> {
        if written_in_turn {
            self.turn.push(waiter);
            return None;
        }
        let Some(sequence) = self.unsafe_items.get(key) else { return Some(waiter) };
        match self.fsync.iter_mut().find(|(at, _, _)| at >= sequence) {
            Some((_, waiters, _)) => {
                waiters.push(waiter);
                None
            }
            None => Some(waiter),
        }
    }

    /// The turn is committed as `sequence`, with what it wrote. Who goes on now, in two steps.
    pub(crate) fn commit(&mut self, sequence: u64, written: Vec<ItemKey>) -> [Vec<Waiter>; 2] {
        let waiters = std::mem::take(&mut self.turn);
        if !self.fsyncs() {
            let wanted = std::mem::take(&mut self.wanted);
            if sequence <= self.durable_to {
                return [wanted, waiters];
            }
            if !wanted.is_empty() {
                self.fsync.push_back((sequence, wanted, Vec::new()));
            }
            return [Vec::new(), waiters];
        }
        for key in &written {
            self.unsafe_items.insert(key.clone(), sequence);
        }
        // A turn that wrote nothing may have to do with an older commit, and nobody says twice that it is safe.
        if written.is_empty() && sequence <= self.durable_to {
            return [Vec::new(), waiters];
        }
        if !written.is_empty() || !waiters.is_empty() {
            self.fsync.push_back((sequence, waiters, written));
        }
        [Vec::new(), Vec::new()]
    }

    /// Whether somebody waits for an fsync.
    pub(crate) fn wants_fsync(&self) -> bool {
        !self.fsync.is_empty()
    }

    /// Everything up to `sequence` is fsynced: who waited for the next of these commits.
    pub(crate) fn next_durable(&mut self, sequence: u64) -> Option<Vec<Waiter>> {
        self.durable_to = self.durable_to.max(sequence);
        self.fsync.front().filter(|(at, _, _)| *at <= sequence)?;
        let (at, waiters, written) = self.fsync.pop_front()?;
        for key in written {
            if self.unsafe_items.get(&key) == Some(&at) {
                self.unsafe_items.remove(&key);
            }
        }
        Some(waiters)
    }

    /// No exchange of a partition that still waits here is going to count.
    pub(crate) fn forget_compared(&mut self, partition: PartitionId) {
        let committed = self.fsync.iter_mut().map(|(_, waiters, _)| waiters);
        for waiters in committed.chain([&mut self.turn, &mut self.wanted]) {
            waiters.retain(|waiter| !matches!(waiter, Waiter::Compared(pair, _) if pair.partition == partition));
        }
    }

    /// The turn could not be committed: nobody goes on.
    pub(crate) fn abandon_turn(&mut self) {
        self.turn.clear();
        self.wanted.clear();
    }
}
