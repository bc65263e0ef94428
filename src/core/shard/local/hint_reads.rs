//! Reads that merge all hints stored for one item. Hints are all that a node has of an item that it does not own.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{HintId, ItemKey};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::Siblings;

use super::pending::{LocalCopy, LocalRead, latch_full_error};
use super::{ItemRef, ShardContext};
use crate::env::Ticket;

/// A read of all hints that this node stores for one item, with the merged result so far.
#[derive(Debug)]
pub(crate) struct HintRead<A> {
    /// The client, peer or operation that requested the read.
    pub(crate) requester: A,
    address: Address,
    remaining: usize,
    /// Whether any of the hints was unreadable.
    pub(crate) unreadable: bool,
    pub(crate) item: Siblings,
    /// The purge epoch with which to label the merged hints. It starts as the current epoch and is lowered whenever a
    /// hint from an older epoch is found.
    pub(crate) epoch: PurgeEpoch,
    pub(crate) keys: Vec<ItemKey>,
}

/// The reads of an item's hints that are still waiting for the disk.
#[derive(Debug)]
pub(crate) struct HintReads<A> {
    pending: BTreeMap<u64, HintRead<A>>,
    last_id: u64,
}

impl<A> Default for HintReads<A> {
    fn default() -> Self {
        Self { pending: BTreeMap::new(), last_id: 0 }
    }
}

impl<A> HintReads<A> {
    /// Returns the number of hint reads in progress.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Starts reading and merging all hints for an item, and returns the result if it is available immediately.
    /// Otherwise the caller must pass each hint to `handle_read` as it arrives from disk. `ticket` creates the tag that
    /// identifies those disk reads.
    pub(crate) fn start(
        &mut self,
        cx: &mut ShardContext<'_>,
        requester: A,
        (partition, hash, address): (PartitionId, KeyHash, &Address),
        ticket: fn(u64) -> Ticket,
    ) -> Option<HintRead<A>> {
        let key = ItemKey::new(address, hash);
        let epochs: BTreeSet<PurgeEpoch> = cx.local.hints.epochs().chain([cx.env.purge.epoch]).collect();
        let hints_of = |epoch| cx.env.owner_nodes(partition).map(move |target| HintId { target, partition, epoch });
        let keys: Vec<ItemKey> = epochs.into_iter().flat_map(hints_of).map(|hint| key.hint_key(hint)).collect();
        self.last_id += 1;
        let id = self.last_id;
        let read = HintRead {
            requester,
            address: address.clone(),
            remaining: keys.len(),
            unreadable: false,
            item: Siblings::default(),
            epoch: cx.env.purge.epoch,
            keys: keys.clone(),
        };
        self.pending.insert(id, read);
        let mut completed = None;
        for key in keys {
            completed = match cx.read_local(ItemRef::new(partition, &key), address, ticket(id)) {
                LocalRead::Ready(copy) => self.handle_read(cx, id, &key, copy),
                LocalRead::Pending => None,
                LocalRead::QueueFull => self.handle_read(cx, id, &key, Err(latch_full_error())),
            };
        }
        completed
    }

    /// Merges one hint into the hint read `id`, and returns the completed read if that was the last hint.
    pub(crate) fn handle_read(
        &mut self,
        cx: &ShardContext<'_>,
        id: u64,
        key: &ItemKey,
        copy: LocalCopy,
    ) -> Option<HintRead<A>> {
        let read = self.pending.get_mut(&id)?;
        let initial_policy = cx.env.initial_policy(read.address.table());
        read.remaining = read.remaining.saturating_sub(1);
        match copy {
            Ok(None) => {}
            Ok(Some(stored)) => {
                read.item.join(&stored.item, initial_policy);
                read.epoch = key.hint_id().map_or(read.epoch, |hint| hint.epoch.min(read.epoch));
            }
            Err(_) => read.unreadable = true,
        }
        if read.remaining > 0 {
            return None;
        }
        self.pending.remove(&id)
    }
}
