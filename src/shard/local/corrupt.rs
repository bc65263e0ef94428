//! Copies whose checksums do not match. The other owners are asked for the item as soon as one is met, whoever looks;
//! `repair` hears them.
//!
//! Until all of them have said what they have, the damaged copy stays where it is and answers "unreadable": nothing is
//! joined to it, it coordinates nothing, and it repairs nobody. An owner that is gone for ever is not waited for: the
//! move that replaces it waits for this copy.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Kind, ReadRequest};

use crate::env::{Now, ShardEnv};

/// Items being restored at once. What is found beyond them is found again.
const REPAIRS_MAX: usize = 64;

/// An owner that has not answered by then is not going to.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// An item on its way to being restored.
#[derive(Debug)]
pub(crate) struct CorruptItem {
    pub(crate) partition: PartitionId,
    pub(crate) address: Address,
    /// The record as it was read.
    pub(crate) record: Bytes,
    /// Owners that have not answered yet.
    pub(crate) waiting: BTreeSet<u16>,
    /// The number of owners that could not read their copies, and of those whose copies are corrupt too.
    pub(crate) unavailable: u8,
    pub(crate) also_corrupt: u8,
    /// What the others have, joined.
    pub(crate) merged: Siblings,
    /// The record was seen damaged again, after the last owner had answered: nothing was written to it since.
    pub(crate) confirmed: bool,
    deadline: Instant,
}

impl CorruptItem {
    /// Returns the number of copies that `merged` lacks, including this node's.
    pub(crate) const fn missing_copies(&self) -> u8 {
        1 + self.unavailable + self.also_corrupt
    }
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct CorruptItems {
    pub(crate) items: BTreeMap<ItemKey, CorruptItem>,
    /// Of which item each question to an owner is.
    rpcs: BTreeMap<u64, ItemKey>,
}

impl CorruptItems {
    /// Whether an owner was asked this.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    /// The item of which an owner was asked this; once.
    pub(crate) fn take_rpc(&mut self, rpc_id: u64) -> Option<ItemKey> {
        self.rpcs.remove(&rpc_id)
    }

    /// A stored record is damaged: the other owners are asked for the item, unless one of them is away.
    pub(super) fn start_repair(
        &mut self,
        now: Now,
        env: &mut ShardEnv,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        record: Bytes,
    ) {
        if let Some(corrupt) = self.items.get_mut(key) {
            corrupt.confirmed = corrupt.waiting.is_empty();
            return;
        }
        let others: BTreeSet<u16> = env.remaining_owners(partition).collect();
        let all_up = others.iter().all(|peer| env.peers.is_up(PeerIndex::new(*peer)));
        if self.items.len() >= REPAIRS_MAX || others.is_empty() || !all_up {
            return;
        }
        let corrupt = CorruptItem {
            partition,
            address: address.clone(),
            record,
            waiting: others,
            unavailable: 0,
            also_corrupt: 0,
            merged: Siblings::default(),
            confirmed: false,
            deadline: now.instant.after(REPAIR_TIMEOUT),
        };
        for peer in &corrupt.waiting {
            let request = ReadRequest { address: address.clone(), dots: Vec::new() };
            let pair = ExchangePair { partition, peer: *peer };
            let rpc_id = env.send_rpc(now, pair, Kind::Read, &request);
            self.rpcs.insert(rpc_id, key.clone());
        }
        self.items.insert(key.clone(), corrupt);
    }

    /// Gives up on what nobody answered.
    pub(crate) fn expire(&mut self, now: Now) {
        let Self { items, rpcs } = self;
        items.retain(|_, corrupt| corrupt.deadline > now.instant);
        rpcs.retain(|_, key| items.contains_key(key));
    }
}
