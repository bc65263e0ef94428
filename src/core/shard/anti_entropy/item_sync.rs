//! Synchronizes one item at which two replicas differ.
//!
//! The initiating replica fetches the peer's copy, merges it into its own, and pushes the result unless the peer
//! already has it. An item that is unreadable, lost or too large does not stop the repair of the others.

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::replica::{ItemKey, UnreadableCopy, decode_verified};
use quorate_protocol::ring::ReplicaRole;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::wire::{Kind, MergeRequest, ReadReply, ReadRequest, ReadResult};

use super::exchange::SyncResult;
use super::{AntiEntropy, ExchangePair, ExchangeRpc, RunningExchange};
use crate::env::{InjectedBug, Ticket};
use crate::local::{ItemRef, LocalCopy, LocalRead, PeerCopy, ShardContext, StoreCause, StoredItem};
use crate::transfer::is_canceled;

/// An item that differs between two replicas and is waiting for a read of the local copy before it is merged.
#[derive(Debug)]
pub(super) struct PendingMerge {
    exchange: u64,
    address: Address,
    /// The peer's copy, or `None` if the local one decides whether to fetch it.
    theirs: Option<PeerCopy>,
}

impl RunningExchange {
    fn record_item_size(&mut self, bytes: usize) {
        self.merged += 1;
        // A larger item counts at once, because the window is filled before the next one arrives.
        self.item_bytes =
            if bytes > self.item_bytes { bytes.midpoint(self.item_bytes) } else { (self.item_bytes * 15 + bytes) / 16 };
    }
}

impl AntiEntropy {
    pub(super) fn sync_item(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, pair: ExchangePair, key: Bytes) {
        cx.env_mut().counters.differences += 1;
        let key = ItemKey::from_bytes(key);
        let Some((key, (_, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else {
            return self.fail_exchange(cx, exchange_id);
        };
        if is_canceled(cx, pair.partition) {
            return self.read_and_merge(cx, exchange_id, pair.partition, &key, &address, None);
        }
        self.fetch(cx, exchange_id, pair, key, address);
    }

    fn fetch(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        pair: ExchangePair,
        key: ItemKey,
        address: Address,
    ) {
        // Fetch even an item that the peer did not list, because it may have lost only the index row.
        let request = ReadRequest { address, dots: Vec::new() };
        let rpc = ExchangeRpc::Fetch { exchange: exchange_id, key };
        let rpc_id = cx.send_rpc(pair, Kind::Read, &request);
        self.rpcs.insert(rpc_id, rpc);
    }

    /// Fetches an item for a copy whose move is canceled, unless the copy lacks it and so has nothing to hand over.
    fn fetch_if_stored(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        key: &ItemKey,
        address: &Address,
        copy: &LocalCopy,
    ) {
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        if matches!(copy, Ok(None)) {
            running.is_one_way = true;
            return self.finish_item(cx, exchange_id, key, SyncResult::Synced);
        }
        let pair = running.pair;
        self.fetch(cx, exchange_id, pair, key.clone(), address.clone());
    }

    /// Continues with the peer's copy of an item. `reply` is `None` if the request failed.
    pub(super) fn handle_fetch_reply(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        key: &ItemKey,
        reply: Option<ReadReply>,
    ) {
        let parts = key.parts().map(|(_, address)| address);
        let partition = self.running.get(&exchange_id).map(|running| running.pair.partition);
        let (Some(address), Some(partition)) = (parts, partition) else { return };
        let theirs = match reply.map(|reply| reply.result) {
            Some(ReadResult::Absent) => PeerCopy::Readable(None),
            Some(ReadResult::Found(record)) => match decode_verified(&address, &record) {
                Ok(item) => PeerCopy::Readable(Some(StoredItem::new(item, record))),
                Err(_) => return self.fail_exchange(cx, exchange_id),
            },
            Some(ReadResult::Lost(hash)) => PeerCopy::Lost(hash),
            Some(ReadResult::Unreadable | ReadResult::Corrupt) => {
                return self.skip_unavailable(cx, exchange_id, key);
            }
            // The request was for the complete item.
            Some(ReadResult::Header(_) | ReadResult::Partial(_)) | None => {
                return self.fail_exchange(cx, exchange_id);
            }
        };
        cx.env_mut().counters.exchange_items_fetched += u64::from(matches!(theirs, PeerCopy::Readable(Some(_))));
        self.read_and_merge(cx, exchange_id, partition, key, &address, Some(theirs));
    }

    /// Reads the local copy of an item. `theirs` is `None` if the result decides whether to fetch the peer's.
    fn read_and_merge(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        partition: PartitionId,
        key: &ItemKey,
        address: &Address,
        theirs: Option<PeerCopy>,
    ) {
        let ticket = Ticket::Exchange(self.pending_merges.next_id());
        let read = match &theirs {
            Some(PeerCopy::Readable(Some(theirs))) => {
                cx.read_for_merge(ItemRef::new(partition, key), address, ticket, &theirs.item)
            }
            _ => cx.read_local(ItemRef::new(partition, key), address, ticket),
        };
        match read {
            LocalRead::Ready(copy) => self.merge_and_push(cx, exchange_id, address, partition, key, theirs, copy),
            LocalRead::Pending => {
                self.pending_merges.insert(PendingMerge { exchange: exchange_id, address: address.clone(), theirs });
            }
            LocalRead::QueueFull => self.fail_exchange(cx, exchange_id),
        }
    }

    /// Resumes the merge of a differing item once the local copy has been read from disk.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        ItemRef { partition, key }: ItemRef<'_>,
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(PendingMerge { exchange, address, theirs }) = self.pending_merges.remove(id) else { return };
        self.merge_and_push(cx, exchange, &address, partition, key, theirs, copy);
    }

    /// Merges the peer's copy of an item into the local copy, and sends the result to the peer if its copy differs.
    #[expect(clippy::too_many_arguments, reason = "needs the exchange, the item's location and both copies")]
    fn merge_and_push(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Option<PeerCopy>,
        copy: LocalCopy,
    ) {
        let Some(theirs) = theirs else { return self.fetch_if_stored(cx, exchange_id, key, address, &copy) };
        let (ours, theirs) = match (copy, theirs) {
            (Ok(ours), PeerCopy::Readable(theirs)) => (ours, theirs),
            (Err(UnreadableCopy::Unavailable(_)), _) => return self.skip_unavailable(cx, exchange_id, key),
            (Err(_), _) if !cx.is_irreparable(key) => return self.skip_unavailable(cx, exchange_id, key),
            (ours, theirs) => {
                return self.sync_lost_item(cx, exchange_id, ItemRef::new(partition, key), address, &ours, theirs);
            }
        };
        // The exchange may have been canceled by a new purge epoch while the copy was being read.
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        let pair = running.pair;
        running.record_item_size(ours.iter().chain(&theirs).map(|copy| copy.record.len()).max().unwrap_or(0));
        let their_item = theirs.as_ref().map(|theirs| theirs.item.clone());
        let joined = theirs.and_then(|theirs| cx.joined(address, ours.as_ref(), theirs));
        if joined.as_ref().is_some_and(|joined| !joined.item.fits_record()) {
            cx.env_mut().oversized_item = Some(address.clone());
            return self.skip_unavailable(cx, exchange_id, key);
        }
        let is_identical = ours.as_ref().map(|ours| &ours.item) == their_item.as_ref();
        // The result to report once the peer has the merged item.
        let mut on_success = if is_identical { SyncResult::Identical } else { SyncResult::Synced };
        if let Some(joined) = &joined {
            let before = ours.as_ref().map_or(0, |stored| stored.record.len());
            let takes_over = cx.awaits_exchange(pair) && !is_leaving(cx, partition);
            match cx.check_space_for_item(key, before, joined.record.len()) {
                Ok(()) => cx.store(partition, key, ours.as_ref(), joined.clone(), StoreCause::Maintenance),
                // A replica that could not store the item must not become ready or verified.
                Err(_) if takes_over || cx.is_unverified(partition) => {
                    return self.fail_exchange(cx, exchange_id);
                }
                // The peer still receives the local versions.
                Err(_) => on_success = SyncResult::Unreadable,
            }
        } else if let Some(ours) = &ours {
            // The other side may have purged this record, and its index row may be lost here.
            cx.store_if_due(partition, key, ours);
        }
        let Some(stored) = joined.or(ours) else { return self.finish_item(cx, exchange_id, key, on_success) };
        if Some(&stored.item) == their_item.as_ref() {
            return self.finish_item(cx, exchange_id, key, on_success);
        }
        let request = MergeRequest { address: address.clone(), record: stored.record };
        let rpc = ExchangeRpc::Push { exchange: exchange_id, key: key.clone(), on_success };
        cx.env_mut().counters.exchange_items_sent += 1;
        let rpc_id = cx.send_rpc(pair, Kind::Merge, &request);
        self.rpcs.insert(rpc_id, rpc);
    }

    /// Decides whether anti-entropy continues after a peer with a full disk rejected an item. Returns `on_success` to
    /// continue, and a failure otherwise.
    ///
    /// If the local replica is catching up, anti-entropy continues: the replica only needs to receive items, and may
    /// have been added to relieve the full disk. If this node is giving up the partition, anti-entropy fails, because
    /// the node must hand over its data.
    pub(super) fn continue_one_way(
        &mut self,
        cx: &ShardContext<'_>,
        exchange_id: u64,
        on_success: SyncResult,
    ) -> SyncResult {
        let Some(running) = self.running.get_mut(&exchange_id) else { return SyncResult::Failed };
        let pair = running.pair;
        let readiness = cx.local().readiness();
        // Continue only if a verification or move can use the exchange, because every further push is wasted.
        let counts = readiness.verification_awaits(pair) || readiness.move_awaits(pair) && !running.peer_unverified;
        running.is_one_way = true;
        if counts && !is_leaving(cx, pair.partition) { on_success } else { SyncResult::Failed }
    }

    pub(super) fn finish_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        key: &ItemKey,
        result: SyncResult,
    ) {
        self.resume(cx, exchange_id, |exchange| exchange.handle_synced(key.as_bytes(), result));
    }

    /// Skips an item that a disk failed to read. The exchange still repairs the other items, but then fails, because
    /// this one may hold the last copy of an acknowledged write: I4 (unknown is not absent).
    pub(super) fn skip_unavailable(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, key: &ItemKey) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.has_read_error = true;
        }
        self.finish_item(cx, exchange_id, key, SyncResult::Unreadable);
    }

    /// Finishes an item that is lost on one of the replicas, so that it delays no move, verification or purge.
    fn sync_lost_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        at: ItemRef<'_>,
        address: &Address,
        ours: &LocalCopy,
        theirs: PeerCopy,
    ) {
        let Some(running) = self.running.get_mut(&exchange_id) else { return };
        if cx.env().has_bug(InjectedBug::SkipLostItem) {
            return self.finish_item(cx, exchange_id, at.key, SyncResult::Synced);
        }
        // The peers usually confirm a resumed disk, whose readable copy must then stay readable.
        let is_recovering = cx.is_unverified(at.partition) && cx.env().config.verification != Verification::Resumed;
        if is_leaving(cx, at.partition) {
            // The peer cannot take what may be the last readable copy: I38 (repair does no harm).
            running.has_skipped_loss |= ours.as_ref().map_or_else(|_| cx.has_survivors(at.key), Option::is_some);
        } else if is_recovering || cx.local().readiness().move_awaits(running.pair) {
            running.has_skipped_loss |= !cx.merge_lost(at, address, ours, theirs);
        } else {
            running.has_skipped_loss = true;
        }
        // I8 (deletes are permanent): the lost copy may return with the value that a local tombstone has replaced.
        let has_tombstone =
            ours.iter().flatten().flat_map(|stored| stored.item.versions()).any(|version| version.tombstone);
        let result = if has_tombstone { SyncResult::Unreadable } else { SyncResult::Synced };
        self.finish_item(cx, exchange_id, at.key, result);
    }
}

/// Returns whether this node is handing over its copy of `partition` in order to drop it.
fn is_leaving(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    cx.env().role(partition) == ReplicaRole::Leaving
}
