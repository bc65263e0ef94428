//! Filling: a partition of which nothing is here is copied page by page, before it is compared.
//!
//! ```text
//!   a new place, or a lost disk -> Page (after the last key) -> records, verified and joined -> .. -> exchanges
//! ```
//!
//! An exchange makes items equal one by one, which costs some 0.7 ms each: hours for a disk. A page has a quarter of a
//! megabyte of them, read by one iterator in key order. What came in pages proves nothing: the exchange that follows
//! finds what was written meanwhile. So whatever goes wrong here is left to it. How far a
//! partition is filled is written down with each page, and a process that is started again goes on from there.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemKey, TRANSFER_COMPLETE, TRANSFER_UNVERIFIED, decode_verified};
use quorate_protocol::ring::{ReplicaRole, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, PageReply, PageRequest};

use crate::env::{ShardEnv, Ticket, TicketTable};
use crate::local::{
    LocalCopy, LocalRead, LocalState, ShardContext, ShardEvent, StoredItem, pairs_of, transfer_cursor_mutation,
};

/// Partitions that are filled at once, by each shard.
const TRANSFERS_MAX: usize = 2;
/// Between two pages, when background work has less than all of its share.
const PAGE_INTERVAL: Duration = Duration::from_millis(2);
/// An owner that does not answer within so long is not waited for.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Owners that are asked in vain for one page before the rest is left to exchanges.
const ATTEMPTS_MAX: usize = 4;
/// How soon to look again whether somebody can be asked.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A partition that is being filled.
#[derive(Debug)]
struct TransferState {
    /// Everything up to this key was taken.
    after: Bytes,
    /// The last page was the end.
    finished: bool,
    /// The owner that is asked, by its place among the others.
    source_index: usize,
    /// How often an owner was asked in vain.
    attempts: usize,
    /// Items of the page whose copies here are being read.
    pending_reads: usize,
    /// Who owes an answer.
    pending_peer: Option<PeerIndex>,
    /// The next page waits so long; or the answer is given up then.
    wake_at: Instant,
}

/// An item that came, and waits for what is here.
#[derive(Debug)]
struct IncomingItem {
    address: Address,
    theirs: StoredItem,
    purge_epoch: PurgeEpoch,
}

/// The partitions that are being filled.
#[derive(Debug, Default)]
pub(crate) struct PartitionTransfer {
    transfers: BTreeMap<PartitionId, TransferState>,
    rpcs: BTreeMap<u64, PartitionId>,
    incoming: TicketTable<IncomingItem>,
    wake_at: Option<Instant>,
}

impl PartitionTransfer {
    /// When to look at them.
    pub(crate) fn next_wake(&self, local: &LocalState) -> Option<Instant> {
        (!local.transfer_cursors.is_empty()).then(|| self.wake_at.unwrap_or_default())
    }

    /// Others own a partition, or this node has heard who does: those are asked.
    pub(crate) fn handle_ownership_change(&mut self, now: Instant, partition: PartitionId) {
        if let Some(transfer) = self.transfers.get_mut(&partition) {
            (transfer.pending_peer, transfer.attempts, transfer.wake_at) = (None, 0, now);
        }
        self.wake_at = Some(now);
    }

    /// Whether an answer is to a question of these.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    /// A peer's link broke: what was asked of it is not answered any more.
    pub(crate) fn handle_peer_down(&mut self, now: Instant, peer: PeerIndex) {
        for transfer in self.transfers.values_mut().filter(|transfer| transfer.pending_peer == Some(peer)) {
            (transfer.pending_peer, transfer.source_index, transfer.wake_at) = (None, transfer.source_index + 1, now);
            self.wake_at = Some(now);
        }
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// Begins what there is room for, and goes on with what has rested.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now.instant;
        if cx.local.transfer_cursors.is_empty() || self.wake_at.is_some_and(|at| at > now) {
            return;
        }
        self.wake_at = None;
        let cursors: Vec<(PartitionId, Bytes)> =
            cx.local.transfer_cursors.iter().map(|(partition, after)| (*partition, after.clone())).collect();
        for (partition, after) in cursors {
            if cx.env.stopping || self.transfers.len() >= cx.env.throttle.concurrency(TRANSFERS_MAX) {
                break;
            }
            if is_blocked(cx.env, partition) {
                continue;
            }
            // Each partition begins with another owner, so that all of them give.
            let source_index = partition.as_index();
            self.transfers.entry(partition).or_insert_with(|| TransferState {
                after,
                finished: false,
                source_index,
                attempts: 0,
                pending_reads: 0,
                pending_peer: None,
                wake_at: now,
            });
        }
        let due: Vec<PartitionId> = self
            .transfers
            .iter()
            .filter(|(_, transfer)| transfer.wake_at <= now)
            .map(|(partition, _)| *partition)
            .collect();
        for partition in due {
            if let Some(transfer) =
                self.transfers.get_mut(&partition).filter(|transfer| transfer.pending_peer.is_some())
            {
                // It has not answered.
                (transfer.pending_peer, transfer.source_index, transfer.attempts) =
                    (None, transfer.source_index + 1, transfer.attempts + 1);
            }
            self.request_next_page(cx, partition);
        }
        let next = self
            .transfers
            .values()
            .filter(|transfer| transfer.pending_reads == 0)
            .map(|transfer| transfer.wake_at)
            .min();
        self.wake_by(next.unwrap_or_else(|| now.after(RETRY_DELAY)));
    }

    /// Asks for the next page, or ends when there is none.
    fn request_next_page(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(transfer) = self
            .transfers
            .get_mut(&partition)
            .filter(|transfer| transfer.pending_reads == 0 && transfer.pending_peer.is_none())
        else {
            return;
        };
        let others: Vec<u16> = cx.env.remaining_owners(partition).collect();
        let is_done = transfer.finished || transfer.attempts >= ATTEMPTS_MAX || others.is_empty();
        if is_done || !cx.local.partitions.contains_key(&partition) {
            return self.finish(cx, partition);
        }
        let up = |peer: &&u16| cx.env.peers.is_up(PeerIndex::new(**peer));
        let next = others.iter().cycle().skip(transfer.source_index % others.len()).take(others.len()).find(up);
        let Some(peer) = next.filter(|_| !is_blocked(cx.env, partition)) else {
            // Its place is for one that can go on.
            cx.local.transfer_cursors.insert(partition, transfer.after.clone());
            self.transfers.remove(&partition);
            return self.wake_by(cx.now.instant);
        };
        let (pair, request) =
            (ExchangePair { partition, peer: *peer }, PageRequest { partition, after: transfer.after.clone() });
        let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Page, &request);
        // A late answer to an earlier question would bring one page twice, and the second would be taken for the end.
        self.rpcs.retain(|_, rpc_partition| *rpc_partition != partition);
        self.rpcs.insert(rpc_id, partition);
        (transfer.pending_peer, transfer.wake_at) = (Some(PeerIndex::new(*peer)), cx.now.instant.after(PAGE_TIMEOUT));
    }

    /// An owner answered, or could not be asked.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some(partition) = self.rpcs.remove(&rpc_id) else { return };
        let Some(transfer) = self.transfers.get_mut(&partition).filter(|transfer| transfer.pending_peer.is_some())
        else {
            return;
        };
        transfer.pending_peer = None;
        // It was given back since: there is no place for what comes late.
        if !cx.local.partitions.contains_key(&partition) {
            return self.finish(cx, partition);
        }
        let now = cx.now.instant;
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::PageReply));
        let Some(reply) = reply.and_then(|frame| PageReply::decode(frame.body.clone()).ok()) else {
            (transfer.source_index, transfer.attempts, transfer.wake_at) =
                (transfer.source_index + 1, transfer.attempts + 1, now.after(RETRY_DELAY));
            return self.wake_by(now.after(RETRY_DELAY));
        };
        transfer.attempts = 0;
        // A page that does not rise would never end.
        let is_ascending = reply.items.first().is_none_or(|(key, _)| *key > transfer.after)
            && reply.items.windows(2).all(|pair| matches!(pair, [a, b] if a.0 < b.0));
        transfer.finished = !reply.more || reply.items.is_empty() || !is_ascending;
        if let Some((last, _)) = reply.items.last().filter(|_| is_ascending) {
            transfer.after = last.clone();
        }
        transfer.wake_at = now.after(if cx.env.throttle.is_throttled() {
            cx.env.throttle.pause(PAGE_INTERVAL)
        } else {
            Duration::ZERO
        });
        let items = if is_ascending { reply.items } else { Vec::new() };
        let purge_epoch = frame.map(|frame| frame.header.purge_epoch).unwrap_or_default();
        for (key, record) in items {
            self.apply_item(cx, (partition, purge_epoch), key, record);
        }
        self.finish_page(cx, partition);
    }

    /// Joins an item into what is here. One that is damaged, or of another partition, is left to the exchange.
    fn apply_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, purge_epoch): (PartitionId, PurgeEpoch),
        key: Bytes,
        record: Bytes,
    ) {
        let key = ItemKey::from_bytes(key);
        let Some((key, (hash, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else { return };
        if partition_of(hash, cx.env.view.layout.partition_bits()) != partition {
            return;
        }
        let Ok(item) = decode_verified(&address, &record) else { return };
        cx.env.counters.transfer_received_items += 1;
        cx.env.counters.transfer_received_bytes += record.len() as u64;
        let (theirs, ticket) = (StoredItem::new(item, record), Ticket::Transfer(self.incoming.next_id()));
        match cx.read_local((partition, &key, &address), ticket) {
            LocalRead::Ready(copy) => cx.repair(&address, partition, &key, theirs, copy),
            LocalRead::Pending => {
                self.incoming.insert(IncomingItem { address, theirs, purge_epoch });
                if let Some(transfer) = self.transfers.get_mut(&partition) {
                    transfer.pending_reads += 1;
                }
            }
            LocalRead::QueueFull => {}
        }
    }

    /// What is here of an item that came was read.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(IncomingItem { address, theirs, purge_epoch }) = self.incoming.remove(id) else { return };
        if cx.local.partitions.contains_key(&partition) && cx.env.accepts_epoch(purge_epoch) {
            cx.repair(&address, partition, key, theirs, copy);
        }
        if let Some(transfer) = self.transfers.get_mut(&partition) {
            transfer.pending_reads -= 1;
        }
        self.finish_page(cx, partition);
    }

    /// All that came is here, or is being written: the next page, now or after a rest.
    fn finish_page(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(transfer) = self.transfers.get(&partition).filter(|transfer| transfer.pending_reads == 0) else {
            return;
        };
        let wake_at = transfer.wake_at;
        if !transfer.finished {
            // With all that it speaks of, or after it.
            cx.local.batch.mutations.push(transfer_cursor_mutation(partition, transfer.after.clone()));
        }
        match transfer.finished || wake_at <= cx.now.instant {
            true => self.request_next_page(cx, partition),
            false => self.wake_by(wake_at),
        }
    }

    /// The rest is for exchanges.
    fn finish(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        self.transfers.remove(&partition);
        cx.local.transfer_cursors.remove(&partition);
        if cx.local.partitions.contains_key(&partition) {
            let is_unverified = cx.local.lost.contains(&partition) || cx.local.pending_lost.contains(&partition);
            let marker = if is_unverified { TRANSFER_UNVERIFIED } else { TRANSFER_COMPLETE };
            cx.local.batch.mutations.push(transfer_cursor_mutation(partition, Bytes::from_static(marker)));
        }
        cx.local.events.extend(pairs_of(cx.env, partition).map(ShardEvent::ExchangeNeeded));
        self.wake_by(cx.now.instant);
    }
}

/// Whether all who could give a partition are away, or an administrator has paused its move.
fn is_blocked(env: &ShardEnv, partition: PartitionId) -> bool {
    let mut sources = env.remaining_owners(partition).peekable();
    let all_down = sources.peek().is_some() && !sources.any(|peer| env.peers.is_up(PeerIndex::new(peer)));
    all_down || env.view.layout.is_paused() && env.role(partition) == ReplicaRole::Learner
}
