//! Tickets, which route the completion of an asynchronous operation back to the state machine that started it.
//!
//! A state machine passes a ticket with a local read or a wait for durability, and keeps the associated state itself.
//! The dispatcher uses the ticket to deliver the completion.
//!
//! Each state machine numbers its reads and its durability waits separately. The kind of completion shows which of the
//! two an ID refers to.

use std::collections::BTreeMap;

use quorate_protocol::purge::PurgeEpoch;

/// A tag that identifies the state machine and operation waiting for a disk read, a commit or an fsync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ticket {
    /// The client put with this ID is waiting for the coordinator's local write to be committed or fsynced.
    Operation(u64),
    /// A local read or durability wait of the request coordinator.
    Request(u64),
    /// A local read that serves a peer's read or an operator's inspection.
    ReplicaRead(u64),
    /// A read of the local copy into which a peer's item is to be merged.
    ReplicaWrite(u64),
    /// A local read for an anti-entropy exchange.
    Exchange(u64),
    /// A read of an item whose expired values or old tombstones are due for removal.
    Purge(u64),
    /// Identifies a wait for the fsync that lets the shard report the given purge epoch as complete.
    PurgeEpoch(PurgeEpoch),
    /// A read needed to redirect a hint whose target node no longer owns the partition. It fetches the local item or
    /// hint that will receive the data.
    OrphanHint(u64),
    /// A read of an item that is to be sent to the peer with this index because of a key hint.
    KeyHint(u16),
    /// The reread of a corrupt item that is being repaired.
    Repair,
    /// A background read of an unreadable item, which ends the damage or starts a repair.
    Damage,
    /// A read that nothing awaits, and that only fills the cache.
    Prefetch,
    /// A read of one of an item's hints, on behalf of a peer or an operator.
    ReplicaHint(u64),
    /// A read of one of an item's hints, for a request that this node coordinates.
    RequestHint(u64),
    /// A read of the local copy of an item received in a partition transfer.
    Transfer(u64),
    /// The fsync of a partition's new replica configuration.
    Rebalance(u64),
    /// The read or the fsync of the coordinator's own copy in the step of a Paxos round with this ID.
    Round(u64),
    /// A read of the local copy for a vote in another owner's round.
    Acceptor(u64),
    /// A read of an item for whose change a node waits.
    Wait,
}

/// A table that holds the state of suspended operations until their disk read or fsync completes, keyed by an ID that
/// the completion carries. Operations that complete immediately are never inserted.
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
    /// Returns the ID that the next call to `insert` will assign.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Stores `value` under the ID that `next_id` returned.
    pub(crate) fn insert(&mut self, value: T) {
        self.last_id += 1;
        self.pending.insert(self.last_id, value);
    }

    /// Removes and returns the saved state of an operation that was waiting for a disk read or fsync.
    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        self.pending.remove(&id)
    }
}
