//! Copies whose checksums do not match. The other owners are asked for the item as soon as one is met, whoever looks;
//! `restoring` hears them.
//!
//! Until all of them have said what they have, the damaged copy stays where it is and answers "unreadable": nothing is
//! joined to it, it coordinates nothing, and it repairs nobody. An owner that is gone for ever is not waited for: the
//! move that replaces it waits for this copy.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Kind, ReadRequest};

use crate::env::{Ground, Now};

/// Items being restored at once. What is found beyond them is found again.
const RESTORING_MAX: usize = 64;

/// An owner that has not answered by then is not going to.
const PATIENCE: Duration = Duration::from_secs(5);

/// An item on its way to being restored.
#[derive(Debug)]
pub(crate) struct Damaged {
    pub(crate) partition: PartitionId,
    pub(crate) address: Address,
    /// The record as it was read.
    pub(crate) record: Bytes,
    /// Owners that have not answered yet.
    pub(crate) waiting: BTreeSet<u16>,
    /// So many cannot read their copies either.
    pub(crate) unreadable: u8,
    /// What the others have, joined.
    pub(crate) merged: Siblings,
    /// The record was seen damaged again, after the last owner had answered: nothing was written to it since.
    pub(crate) confirmed: bool,
    deadline: Instant,
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct Damages {
    pub(crate) items: BTreeMap<ItemKey, Damaged>,
    /// Of which item each question to an owner is.
    asked: BTreeMap<u64, ItemKey>,
}

impl Damages {
    /// Whether an owner was asked this.
    pub(crate) fn has_asked(&self, question: u64) -> bool {
        self.asked.contains_key(&question)
    }

    /// The item of which an owner was asked this; once.
    pub(crate) fn take_asked(&mut self, question: u64) -> Option<ItemKey> {
        self.asked.remove(&question)
    }

    /// A stored record is damaged: the other owners are asked for the item, unless one of them is away.
    pub(super) fn meet(
        &mut self,
        now: Now,
        ground: &mut Ground,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        record: Bytes,
    ) {
        if let Some(damaged) = self.items.get_mut(key) {
            damaged.confirmed = damaged.waiting.is_empty();
            return;
        }
        let others: BTreeSet<u16> = ground.witnesses(partition).collect();
        let all_up = others.iter().all(|peer| ground.peers.is_up(PeerIndex::new(*peer)));
        if self.items.len() >= RESTORING_MAX || others.is_empty() || !all_up {
            return;
        }
        let damaged = Damaged {
            partition,
            address: address.clone(),
            record,
            waiting: others,
            unreadable: 0,
            merged: Siblings::default(),
            confirmed: false,
            deadline: now.instant.after(PATIENCE),
        };
        for peer in &damaged.waiting {
            let request = ReadRequest { address: address.clone(), wanted: Vec::new() };
            let pair = Pair { partition, peer: *peer };
            let question = ground.ask(now, pair, Kind::Read, &request);
            self.asked.insert(question, key.clone());
        }
        self.items.insert(key.clone(), damaged);
    }

    /// Gives up on what nobody answered.
    pub(crate) fn expire(&mut self, now: Now) {
        let Self { items, asked } = self;
        items.retain(|_, damaged| damaged.deadline > now.instant);
        asked.retain(|_, key| items.contains_key(key));
    }
}
