//! Reads of all hints that this node keeps for one item: what it knows of an item that it does not own.

use std::collections::BTreeMap;

use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::Siblings;

use super::Copies;
use super::pending::{LocalCopy, Looked, too_many};
use crate::env::Ticket;

/// The hints for one item, joined.
#[derive(Debug)]
pub(crate) struct Gather<A> {
    /// On whose behalf they are read.
    pub(crate) asker: A,
    address: Address,
    waiting: usize,
    /// One of them cannot be read.
    pub(crate) unreadable: bool,
    pub(crate) item: Siblings,
    pub(crate) keys: Vec<ItemKey>,
}

/// Those that are being read.
#[derive(Debug)]
pub(crate) struct Gathers<A> {
    open: BTreeMap<u64, Gather<A>>,
    last: u64,
}

impl<A> Default for Gathers<A> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), last: 0 }
    }
}

impl<A> Gathers<A> {
    /// How many are being read.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Looks at the hints for an item. What is at hand at once is returned; otherwise each of them comes with a ticket.
    pub(crate) fn begin(
        &mut self,
        copies: &mut Copies<'_>,
        asker: A,
        (partition, hash, address): (PartitionId, KeyHash, &Address),
        ticket: fn(u64) -> Ticket,
    ) -> Option<Gather<A>> {
        let key = ItemKey::new(address, hash);
        let keys: Vec<ItemKey> =
            copies.ground.owning_nodes(partition).map(|home| key.hinted(home, partition)).collect();
        self.last += 1;
        let id = self.last;
        let gather = Gather {
            asker,
            address: address.clone(),
            waiting: keys.len(),
            unreadable: false,
            item: Siblings::default(),
            keys: keys.clone(),
        };
        self.open.insert(id, gather);
        let mut whole = None;
        for key in keys {
            whole = match copies.look((partition, &key, address), ticket(id)) {
                Looked::Now(copy) => self.add(copies, id, copy),
                Looked::Later => None,
                Looked::Full => self.add(copies, id, Err(too_many())),
            };
        }
        whole
    }

    /// One of the hints was read. Returns all of them when it was the last.
    pub(crate) fn add(&mut self, copies: &Copies<'_>, id: u64, copy: LocalCopy) -> Option<Gather<A>> {
        let gather = self.open.get_mut(&id)?;
        let first = copies.ground.first_policy(gather.address.table());
        gather.waiting = gather.waiting.saturating_sub(1);
        match copy {
            Ok(None) => {}
            Ok(Some(held)) => drop(gather.item.join(&held.item, first)),
            Err(_) => gather.unreadable = true,
        }
        if gather.waiting > 0 {
            return None;
        }
        self.open.remove(&id)
    }
}
