//! Tracking of local copies that failed their checksum.
//!
//! Any read that finds a corrupt copy requests the item from the other owners, and `repair` handles their replies.
//! Until all have replied, the copy stays in place and is reported as unreadable. Nothing is merged into it, and it is
//! not used to coordinate writes or to repair other replicas.
//!
//! If only a chunk file is corrupt, its row still has the hash of the record. The first copy with that hash is exactly
//! what was lost, so the repair needs no other owner.
//!
//! A repair does not wait for removed owners, because the move that replaces such an owner is itself waiting for this
//! copy.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{FileRow, ItemKey, RecordDigest, decode_verified};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Kind, ReadReply, ReadRequest, ReadResult};

use super::{ItemRef, ShardContext};
use crate::anti_entropy::ExchangePair;
use crate::env::{InjectedBug, Now, ShardEnv};

/// Maximum number of concurrent item repairs. Further corrupt items are repaired when they are next read.
const REPAIRS_MAX: usize = 64;

/// Time after which the repair of a corrupt item is abandoned if an owner has not replied.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// A corrupt local item that is being repaired from the other owners' copies.
#[derive(Debug)]
pub(crate) struct CorruptItem {
    pub(crate) partition: PartitionId,
    address: Address,
    /// The corrupt record as it was read from disk.
    pub(crate) record: Bytes,
    /// The owners that have not replied yet.
    waiting: BTreeSet<u16>,
    /// The digest of the lost record, if its file row is intact.
    digest: Option<RecordDigest>,
    /// Whether an owner is down or has given no usable reply, so that only a copy with `digest` can end the repair.
    lacks_owner: bool,
    /// The number of owners that could not read their copies of the item. `also_corrupt` counts the owners whose copies
    /// are corrupt too.
    unavailable: u8,
    also_corrupt: u8,
    /// Whether the item is linearizable, and another owner's copy is corrupt or may lack votes too.
    has_incomplete_source: bool,
    /// The merge of the copies received so far.
    pub(crate) merged: Siblings,
    /// Whether the local item was still corrupt when it was reread after all other owners had replied. If so, the
    /// repair can replace it without overwriting a newer write.
    pub(crate) confirmed: bool,
    deadline: Instant,
}

impl CorruptItem {
    /// Returns the number of replicas, including this node, that have contributed no copy to the repair of a corrupt
    /// item.
    pub(crate) const fn missing_copies(&self) -> u8 {
        1 + self.unavailable + self.also_corrupt
    }

    /// Returns whether `record` is the one that this node has lost.
    pub(crate) fn is_restored_by(&self, key: &ItemKey, record: &[u8]) -> bool {
        self.digest.is_some_and(|digest| digest == RecordDigest::of(key.as_bytes(), record))
    }

    /// Returns whether the repair counts as a loss of votes. The verification that follows finds out how many owners
    /// have lost theirs.
    pub(crate) fn loses_votes(&self, env: &ShardEnv) -> bool {
        if env.has_bug(InjectedBug::TrustIncompleteRepair) {
            return false;
        }
        self.has_incomplete_source && !env.accepts_lost_votes(self.partition)
    }

    /// Returns whether the missing copies, with those of removed owners, could have formed a majority that no
    /// verification would detect. An owner that was removed with `--accept-loss` does not count.
    fn may_hide_majority_loss(&self, env: &ShardEnv) -> bool {
        let removals = env.owner_nodes(self.partition).filter_map(|node| env.view.registry.removal(node));
        let removed = removals.filter(|removal| !removal.accept_loss).count();
        removed > 0
            && usize::from(self.missing_copies()) + removed
                >= usize::from(env.majority()).min(env.owners(self.partition).count())
    }
}

/// The corrupt items that a shard is currently repairing.
#[derive(Debug, Default)]
pub(crate) struct CorruptItems {
    items: BTreeMap<ItemKey, CorruptItem>,
    /// The item key of each outstanding repair request, by RPC ID.
    rpcs: BTreeMap<u64, ItemKey>,
}

impl CorruptItems {
    /// Returns whether `rpc_id` identifies an outstanding repair request.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    pub(super) fn is_repairing(&self, key: &ItemKey) -> bool {
        self.items.contains_key(key)
    }

    pub(super) fn repair_count(&self) -> usize {
        self.items.len()
    }

    /// Removes an outstanding repair request and returns the key of its item.
    pub(crate) fn take_rpc(&mut self, rpc_id: u64) -> Option<ItemKey> {
        self.rpcs.remove(&rpc_id)
    }

    /// Starts repairing a corrupt record by requesting the item from the other owners. Does nothing if too few of them
    /// are up, or too many repairs are running.
    pub(super) fn start_repair(
        &mut self,
        now: Now,
        env: &mut ShardEnv,
        ItemRef { partition, key }: ItemRef<'_>,
        address: &Address,
        record: Bytes,
    ) {
        if let Some(corrupt) = self.items.get_mut(key) {
            corrupt.confirmed = corrupt.waiting.is_empty();
            corrupt.record = record;
            return;
        }
        let (up, down): (BTreeSet<u16>, BTreeSet<u16>) =
            env.remaining_owners(partition).partition(|peer| env.peers.is_up(PeerIndex::new(*peer)));
        let digest = FileRow::decode(key.as_bytes(), &record).map(|row| row.digest());
        if self.items.len() >= REPAIRS_MAX || up.is_empty() || !down.is_empty() && digest.is_none() {
            return;
        }
        let corrupt = CorruptItem {
            partition,
            address: address.clone(),
            record,
            waiting: up,
            digest,
            lacks_owner: !down.is_empty(),
            unavailable: 0,
            also_corrupt: 0,
            has_incomplete_source: false,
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

    /// Ends the repair of an item and returns its state.
    pub(crate) fn end_repair(&mut self, key: &ItemKey) -> Option<CorruptItem> {
        let corrupt = self.items.remove(key)?;
        // A late reply must not count toward the next repair of the item.
        self.rpcs.retain(|_, repaired| repaired != key);
        Some(corrupt)
    }

    pub(super) fn abandon_partition(&mut self, partition: PartitionId) {
        self.retain(|corrupt| corrupt.partition != partition);
    }

    pub(crate) fn abandon_all(&mut self) {
        *self = Self::default();
    }

    /// Abandons the repairs whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Now) {
        self.retain(|corrupt| corrupt.deadline > now.instant);
    }

    fn retain(&mut self, keep: impl Fn(&CorruptItem) -> bool) {
        let Self { items, rpcs } = self;
        items.retain(|_, corrupt| keep(corrupt));
        rpcs.retain(|_, key| items.contains_key(key));
    }
}

impl ShardContext<'_> {
    /// Merges an owner's reply into the repair of `key`. Returns the item's location and its repaired state, once
    /// that is known.
    pub(crate) fn merge_repair_reply(
        &mut self,
        key: &ItemKey,
        peer: u16,
        reply: Option<ReadReply>,
    ) -> Option<(PartitionId, Address, Siblings)> {
        let corrupt = self.local.corrupt.items.get_mut(key)?;
        if let Some(ReadReply { result: ReadResult::Found(record), .. }) = &reply
            && corrupt.is_restored_by(key, record)
            && let Ok(item) = decode_verified(&corrupt.address, record)
        {
            corrupt.merged = item.clone();
            corrupt.waiting.clear();
            self.local.corrupt.rpcs.retain(|_, repaired| repaired != key);
            return Some((corrupt.partition, corrupt.address.clone(), item));
        }
        let initial_policy = self.env.initial_policy(corrupt.address.table());
        let restores_votes = corrupt.address.table().is_linearizable();
        corrupt.has_incomplete_source |=
            restores_votes && reply.as_ref().is_some_and(|it| it.unverified || it.result == ReadResult::Corrupt);
        // An unverified owner cannot finish its own recovery while this copy is corrupt, so waiting for it would
        // deadlock.
        let reply = reply.map(|reply| ReadReply { unverified: reply.unverified && !restores_votes, ..reply });
        let item = match reply {
            Some(ReadReply { result: ReadResult::Absent, unverified: false }) => Some(Siblings::default()),
            Some(ReadReply { result: ReadResult::Found(record), unverified: false }) => {
                decode_verified(&corrupt.address, &record).ok()
            }
            Some(ReadReply { result: ReadResult::Unreadable, .. }) => {
                corrupt.unavailable += 1;
                Some(Siblings::default())
            }
            Some(ReadReply { result: ReadResult::Corrupt, .. }) => {
                corrupt.also_corrupt += 1;
                Some(Siblings::default())
            }
            _ => None,
        };
        corrupt.lacks_owner |= item.is_none();
        // I4 (unknown is not absent): abandon the repair, unless another owner may still have the exact record. The
        // next read of the item starts a new one.
        if corrupt.lacks_owner {
            corrupt.waiting.remove(&peer);
            if corrupt.digest.is_none() || corrupt.waiting.is_empty() {
                self.local.corrupt.end_repair(key);
            }
            return None;
        }
        let item = item?;
        // The repair is abandoned at its deadline. Until then, no new one starts.
        if corrupt.unavailable > 0 && corrupt.missing_copies() >= self.env.lowest_write_quorum() {
            return None;
        }
        // I17 (votes are durable): an unreadable copy may be that of the coordinator that has this node's vote.
        let may_lose_votes = corrupt.unavailable > 0 || corrupt.may_hide_majority_loss(self.env);
        if restores_votes && may_lose_votes && !self.env.accepts_lost_votes(corrupt.partition) {
            return None;
        }
        corrupt.merged.join(&item, initial_policy);
        corrupt.waiting.remove(&peer);
        corrupt.waiting.is_empty().then(|| (corrupt.partition, corrupt.address.clone(), corrupt.merged.clone()))
    }
}
