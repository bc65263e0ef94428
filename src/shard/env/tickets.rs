//! Tickets: what an answer that comes later is known by.
//!
//! Who looks at an item, or waits until something is safe, hands in a ticket and keeps what belongs to the question
//! itself. The answer comes back with the ticket, and the shard gives it to whom it names.
//!
//! A number counts among the looks of its machine, or among what that one waits for to be safe: a copy is the answer to
//! the one, "it is safe" to the other.

use std::collections::BTreeMap;

use quorate_protocol::purge::PurgeEpoch;

/// Whose question an answer is to, and which.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ticket {
    /// The operation with this name waits until its own copy is safe.
    Operation(u64),
    /// A question of an operation.
    Request(u64),
    /// A peer's or a person's, who are served.
    ReplicaRead(u64),
    /// Of a peer's item that is to be joined into the copy.
    ReplicaWrite(u64),
    /// An exchange's.
    Exchange(u64),
    /// A record that the purger is reading.
    Purge(u64),
    /// The fsync that completes the confirmation of this purge epoch.
    PurgeEpoch(PurgeEpoch),
    /// Of a hint that needs another home.
    OrphanHint(u64),
    /// Of the item that is being restored.
    Repair,
    /// One of the hints that are read together for who is served.
    ReplicaHint(u64),
    /// The same, for an operation.
    RequestHint(u64),
    /// Of an item that came in a page.
    Transfer(u64),
    /// Of who owns a partition, that is being written down.
    Rebalance(u64),
}

/// Questions that are open, each with what belongs to it. One that is answered at once never comes here.
#[derive(Debug)]
pub(crate) struct TicketTable<T> {
    pending: BTreeMap<u64, T>,
    last_id: u64,
}

impl<T> Default for TicketTable<T> {
    fn default() -> Self {
        Self { pending: BTreeMap::new(), last_id: 0 }
    }
}

impl<T> TicketTable<T> {
    /// The number of the next question that is kept.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Keeps a question under that number.
    pub(crate) fn insert(&mut self, value: T) {
        self.last_id += 1;
        self.pending.insert(self.last_id, value);
    }

    /// Takes a question whose answer has come.
    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        self.pending.remove(&id)
    }
}
