//! Tracking of local copies that failed their checksum.
//!
//! Any read that finds a corrupt copy requests the item from the other owners, and `repair` handles their replies.
//! Until all have replied, the copy stays in place and is reported as unreadable. Nothing is merged into it, and it is
//! not used to coordinate writes or to repair other replicas.
//!
//! A repair does not wait for removed owners, because the move that replaces such an owner is itself waiting for this
//! copy.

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

/// Maximum number of concurrent item repairs. Further corrupt items are repaired when they are next read.
const REPAIRS_MAX: usize = 64;

/// Time after which the repair of a corrupt item is abandoned if an owner has not replied.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// A corrupt local item that is being repaired from the other owners' copies.
#[derive(Debug)]
pub(crate) struct CorruptItem {
    pub(crate) partition: PartitionId,
    pub(crate) address: Address,
    /// The corrupt record as it was read from disk.
    pub(crate) record: Bytes,
    /// The owners that have not replied yet.
    pub(crate) waiting: BTreeSet<u16>,
    /// The number of owners that could not read their copies, and of those whose copies are corrupt too.
    pub(crate) unavailable: u8,
    pub(crate) also_corrupt: u8,
    /// The merge of the copies received so far.
    pub(crate) merged: Siblings,
    /// Whether the record was still corrupt when reread after the last reply, so that replacing it overwrites no newer
    /// write.
    pub(crate) confirmed: bool,
    deadline: Instant,
}

impl CorruptItem {
    /// Returns the number of copies that `merged` lacks, including this node's.
    pub(crate) const fn missing_copies(&self) -> u8 {
        1 + self.unavailable + self.also_corrupt
    }
}

/// The corrupt items that a shard is currently repairing.
#[derive(Debug, Default)]
pub(crate) struct CorruptItems {
    pub(crate) items: BTreeMap<ItemKey, CorruptItem>,
    /// The item key of each outstanding repair request, by RPC ID.
    rpcs: BTreeMap<u64, ItemKey>,
}

impl CorruptItems {
    /// Returns whether `rpc_id` identifies an outstanding repair request.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    /// Removes an outstanding repair request and returns the key of its item.
    pub(crate) fn take_rpc(&mut self, rpc_id: u64) -> Option<ItemKey> {
        self.rpcs.remove(&rpc_id)
    }

    /// Starts repairing a corrupt record by requesting the item from all other owners. Does nothing if one of them is
    /// down or too many repairs are running.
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

    /// Abandons the repairs whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Now) {
        let Self { items, rpcs } = self;
        items.retain(|_, corrupt| corrupt.deadline > now.instant);
        rpcs.retain(|_, key| items.contains_key(key));
    }
}
