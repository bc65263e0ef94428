//! Partition transfer: the bulk copy of a partition to a node that has none of its data.
//!
//! ```text
//!   new partition or lost disk -> request the page after the last key -> verify and merge -> .. -> exchanges
//! ```
//!
//! An exchange synchronizes items one at a time at about 0.7 ms each, which would take hours for a full disk. A
//! transfer instead copies pages of 256 KiB, each read by one iterator in key order.
//!
//! The source is the nearest owner that responds. A more distant one is a *detour*, which one refusal does not justify
//! and which ends after a while, because the rest of the partition would cross between sites. Each page request needs
//! the previous page's last key, so a long link is kept busy by transferring several partitions at once.
//!
//! A transfer is only an optimization. The exchanges that follow pick up concurrent writes and anything that the
//! transfer failed to copy. The cursor is persisted with each page, so a transfer resumes after a restart.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::ring::{ReplicaRole, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, PageReply, PageRequest, decode_control};

use crate::anti_entropy::ExchangePair;
use crate::env::{ShardEnv, Ticket, TicketTable};
use crate::local::{
    ItemRef, LocalCopy, LocalRead, LocalState, PAGE_RECORD_BYTES, ShardContext, ShardEvent, StoreCause, StoredItem,
    pairs_of, transfer_cursor_mutation,
};

/// Bounds on the number of concurrent partition transfers per shard, each of which has one page in flight.
const TRANSFERS_MIN: usize = 2;
const TRANSFERS_MAX: usize = 16;
/// Base pause between two pages of items when a partition is copied to this node while background work is throttled.
const PAGE_INTERVAL: Duration = Duration::from_millis(2);
/// Bounds on the time that a partition transfer waits for a page of items before requesting it from the next owner, in
/// addition to the time that the link needs.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// That time as a multiple of the latest wait for a page. On a slow link, a page that is given up still arrives, and
/// delays the next ones further: I36 (congestion is not failure).
const PAGE_TIMEOUT_FACTOR: u32 = 4;
/// Number of failed requests for one page of items after which a partition transfer leaves the rest to anti-entropy.
const ATTEMPTS_MAX: usize = 4;
/// Delay before a partition transfer retries after a request for items failed or no owner was reachable.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time after which a detour ends. A nearer source that is still silent then wastes a tenth of the time.
const DETOUR_TIME: Duration = Duration::from_secs(30);

/// The progress of the bulk copy of one partition to this node.
#[derive(Debug)]
struct TransferState {
    /// The last item key received, after which the partition transfer continues.
    after: Bytes,
    /// Whether the last page of the partition's items has been received.
    finished: bool,
    /// The node from which the partition is being copied, as an index into [`sources_of`].
    source_index: usize,
    /// The time until which that node is used even if it is more distant than the first source.
    detour_until: Instant,
    /// The number of consecutive times that a partition transfer has failed to fetch its next page of items.
    attempts: usize,
    /// The number of items received in a partition transfer that cannot be merged until their local copies have been
    /// read.
    pending_reads: usize,
    /// The peer from which the partition transfer is awaiting a page of items, if any.
    pending_peer: Option<PeerIndex>,
    /// The time at which the latest page was requested.
    requested_at: Instant,
    /// The time at which the partition transfer requests more items, or at which its outstanding request times out.
    wake_at: Instant,
}

impl TransferState {
    /// Gives up the outstanding request, and turns to the next source.
    fn switch_source(&mut self) {
        self.pending_peer = None;
        self.source_index += 1;
    }
}

/// An item received in a partition transfer that is waiting for a read of the local copy.
#[derive(Debug)]
struct IncomingItem {
    address: Address,
    theirs: StoredItem,
    purge_epoch: PurgeEpoch,
}

/// The state machine that copies entire partitions to this node, page by page.
#[derive(Debug, Default)]
pub(crate) struct PartitionTransfer {
    transfers: BTreeMap<PartitionId, TransferState>,
    rpcs: BTreeMap<u64, PartitionId>,
    incoming: TicketTable<IncomingItem>,
    wake_at: Option<Instant>,
    /// The time after which the latest page has arrived or timed out.
    last_wait: Duration,
}

impl PartitionTransfer {
    /// Returns the time of the next tick, or `None` if no partition needs a transfer.
    pub(crate) fn next_wake(&self, local: &LocalState) -> Option<Instant> {
        local.readiness().has_transfers().then(|| self.wake_at.unwrap_or_default())
    }

    /// Retries the transfer of `partition` immediately, because its owners changed or became known.
    pub(crate) fn handle_ownership_change(&mut self, now: Instant, partition: PartitionId) {
        if let Some(transfer) = self.transfers.get_mut(&partition) {
            (transfer.pending_peer, transfer.attempts, transfer.wake_at) = (None, 0, now);
        }
        self.wake_at = Some(now);
    }

    /// Returns whether `rpc_id` identifies a partition transfer's outstanding request for a page of items.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    /// Switches the transfers that were waiting for `peer` to the next owner.
    pub(crate) fn handle_peer_down(&mut self, now: Instant, peer: PeerIndex) {
        for transfer in self.transfers.values_mut().filter(|transfer| transfer.pending_peer == Some(peer)) {
            transfer.switch_source();
            transfer.wake_at = now;
            self.wake_at = Some(now);
        }
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// Starts transfers up to the concurrency limit, and continues those whose pause or timeout has ended.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        if !cx.local().readiness().has_transfers() || self.wake_at.is_some_and(|at| at > now) {
            return;
        }
        self.wake_at = None;
        for (partition, after) in cx.local().readiness().transfers() {
            if self.transfers.contains_key(&partition) || is_blocked(cx, partition) {
                continue;
            }
            if cx.env().stopping || self.transfers.len() >= concurrency(cx.env(), partition) {
                break;
            }
            let transfer = TransferState {
                after,
                finished: false,
                source_index: 0,
                detour_until: now,
                attempts: 0,
                pending_reads: 0,
                pending_peer: None,
                requested_at: now,
                wake_at: now,
            };
            self.transfers.insert(partition, transfer);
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
                let waited = now.since(transfer.requested_at);
                if transfer.pending_peer.is_some_and(|peer| cx.env().may_be_receiving(peer, waited, now)) {
                    transfer.wake_at = now.after(RETRY_DELAY);
                    continue;
                }
                // The request timed out.
                self.last_wait = waited;
                transfer.switch_source();
                transfer.detour_until = now.after(DETOUR_TIME);
                transfer.attempts += 1;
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

    /// Requests the next page of `partition`, or finishes the transfer if it is complete or has failed too often.
    fn request_next_page(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(transfer) = self
            .transfers
            .get_mut(&partition)
            .filter(|transfer| transfer.pending_reads == 0 && transfer.pending_peer.is_none())
        else {
            return;
        };
        let others = sources_of(cx.env(), partition);
        let is_done = transfer.finished || transfer.attempts >= ATTEMPTS_MAX || others.is_empty();
        if is_done || !cx.local().has_partition(partition) {
            return self.finish(cx, partition);
        }
        let distance = |index: usize| cx.env().peers.distance(PeerIndex::new(others[index % others.len()]));
        if transfer.detour_until <= cx.now().instant && distance(transfer.source_index) > distance(0) {
            transfer.source_index = 0;
        }
        let up = |peer: &&u16| cx.env().peers.is_up(PeerIndex::new(**peer));
        let next = others.iter().cycle().skip(transfer.source_index % others.len()).take(others.len()).find(up);
        let next = if is_blocked(cx, partition) { None } else { next };
        let Some(peer) = next else {
            // Suspend this transfer so that one that can make progress may start.
            cx.local_mut().readiness_mut().resume_transfer_after(partition, transfer.after.clone());
            self.transfers.remove(&partition);
            return self.wake_by(cx.now().instant);
        };
        let pair = ExchangePair { partition, peer: *peer };
        let request = PageRequest { partition, after: transfer.after.clone() };
        let rpc_id = cx.send_rpc(pair, Kind::Page, &request);
        // Ignore late replies to earlier requests. A duplicate page would be mistaken for the end of the transfer.
        self.rpcs.retain(|_, rpc_partition| *rpc_partition != partition);
        self.rpcs.insert(rpc_id, partition);
        transfer.requested_at = cx.now().instant;
        let link = cx.env().peers.latency.link(PeerIndex::new(*peer));
        let link_time = link.min_rtt.saturating_add(link.transfer_time(PAGE_RECORD_BYTES));
        transfer.pending_peer = Some(PeerIndex::new(*peer));
        let timeout = (self.last_wait * PAGE_TIMEOUT_FACTOR).clamp(PAGE_TIMEOUT, PAGE_TIMEOUT_MAX);
        let deadline = cx.now().instant.after(timeout + link_time.min(PAGE_TIMEOUT));
        transfer.wake_at = deadline;
        self.wake_by(deadline);
    }

    /// Handles an owner's response to a partition transfer's request for a page of items. `frame` is `None` if the
    /// request failed.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some(partition) = self.rpcs.remove(&rpc_id) else { return };
        let Some(transfer) = self.transfers.get_mut(&partition).filter(|transfer| transfer.pending_peer.is_some())
        else {
            return;
        };
        transfer.pending_peer = None;
        // The partition was dropped after the request, so the page cannot be stored.
        if !cx.local().has_partition(partition) {
            return self.finish(cx, partition);
        }
        let now = cx.now().instant;
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::PageReply));
        let Some(reply) = reply.and_then(|frame| PageReply::decode(frame.body.clone()).ok()) else {
            // An owner that serves many transfers is no reason to copy the rest item by item.
            transfer.attempts += usize::from(!frame.is_some_and(is_overloaded));
            transfer.switch_source();
            // The first refusal often means only that the source has yet to learn of the move.
            if transfer.attempts > 1 {
                transfer.detour_until = now.after(DETOUR_TIME);
            }
            transfer.wake_at = now.after(RETRY_DELAY);
            return self.wake_by(now.after(RETRY_DELAY));
        };
        transfer.attempts = 0;
        self.last_wait = now.since(transfer.requested_at);
        // Keys must be strictly ascending, or the transfer might never end.
        let is_ascending = reply.items.first().is_none_or(|(key, _)| *key > transfer.after)
            && reply.items.windows(2).all(|pair| matches!(pair, [a, b] if a.0 < b.0));
        transfer.finished = !reply.more || reply.items.is_empty() || !is_ascending;
        if is_ascending && let Some((last, _)) = reply.items.last() {
            transfer.after = last.clone();
        }
        transfer.wake_at = now.after(if cx.env().throttle.is_throttled() {
            cx.env().throttle.pause(PAGE_INTERVAL)
        } else {
            Duration::ZERO
        });
        let items = if is_ascending { reply.items } else { Vec::new() };
        let purge_epoch = frame.map_or_default(|frame| frame.header.purge_epoch);
        for (key, record) in items {
            self.apply_item(cx, (partition, purge_epoch), key, record);
        }
        self.finish_page(cx, partition);
    }

    /// Merges a transferred item into the local copy. Skips items that are corrupt or belong to another partition,
    /// leaving them to anti-entropy.
    fn apply_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, purge_epoch): (PartitionId, PurgeEpoch),
        key: Bytes,
        record: Bytes,
    ) {
        let key = ItemKey::from_bytes(key);
        let Some((key, (hash, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else { return };
        if partition_of(hash, cx.env().view.layout.partition_bits()) != partition {
            return;
        }
        let Ok(item) = decode_verified(&address, &record) else { return };
        cx.env_mut().counters.transfer_received_items += 1;
        cx.env_mut().counters.transfer_received_bytes += record.len() as u64;
        let theirs = StoredItem::new(item, record);
        let ticket = Ticket::Transfer(self.incoming.next_id());
        match cx.read_for_merge(ItemRef::new(partition, &key), &address, ticket, &theirs.item) {
            LocalRead::Ready(copy) => {
                cx.repair(&address, ItemRef::new(partition, &key), theirs, copy, StoreCause::Transfer);
            }
            LocalRead::Pending => {
                self.incoming.insert(IncomingItem { address, theirs, purge_epoch });
                if let Some(transfer) = self.transfers.get_mut(&partition) {
                    transfer.pending_reads += 1;
                }
            }
            LocalRead::QueueFull => {}
        }
    }

    /// Merges a transferred item once its local copy has been read from disk.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        ItemRef { partition, key }: ItemRef<'_>,
        id: u64,
        copy: LocalCopy,
    ) {
        let Some(IncomingItem { address, theirs, purge_epoch }) = self.incoming.remove(id) else { return };
        if cx.local().has_partition(partition) && cx.env().accepts_epoch(purge_epoch) {
            cx.repair(&address, ItemRef::new(partition, key), theirs, copy, StoreCause::Transfer);
        }
        if let Some(transfer) = self.transfers.get_mut(&partition) {
            transfer.pending_reads -= 1;
        }
        self.finish_page(cx, partition);
    }

    /// Persists a partition transfer's position once all items of a page are merged, then requests or schedules the
    /// next page.
    fn finish_page(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(transfer) = self.transfers.get(&partition).filter(|transfer| transfer.pending_reads == 0) else {
            return;
        };
        let wake_at = transfer.wake_at;
        if !transfer.finished {
            // The cursor is committed with the items that it covers, or after them.
            cx.write_metadata(transfer_cursor_mutation(partition, transfer.after.clone()));
        }
        match transfer.finished || wake_at <= cx.now().instant {
            true => self.request_next_page(cx, partition),
            false => self.wake_by(wake_at),
        }
    }

    /// Ends the bulk copy of `partition` to this node, and schedules anti-entropy to fetch anything that it missed.
    fn finish(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        self.transfers.remove(&partition);
        let marker = cx.local_mut().readiness_mut().finish_transfer(partition);
        if cx.local().has_partition(partition) {
            cx.write_metadata(transfer_cursor_mutation(partition, marker));
        }
        pairs_of(cx.env(), partition).for_each(|pair| cx.notify(ShardEvent::ExchangeNeeded(pair)));
        self.wake_by(cx.now().instant);
    }
}

/// Returns the other owners of `partition` in the order in which a transfer tries them: those that have its data, and
/// among them the nearest.
fn sources_of(env: &ShardEnv, partition: PartitionId) -> Vec<u16> {
    let mut sources: Vec<u16> = env.remaining_owners(partition).collect();
    // Each partition starts at a different one of equal owners, to spread the load.
    let first = partition.as_index().checked_rem(sources.len()).unwrap_or(0);
    sources.rotate_left(first);
    let config = env.replica_config(partition);
    sources.sort_by_key(|peer| {
        let peer = PeerIndex::new(*peer);
        let is_joining = env.view.node_of(peer).is_none_or(|node| !config.current().owners().contains(&node));
        (is_joining, env.peers.distance(peer))
    });
    sources
}

/// Returns the number of concurrent transfers that keeps the link to the source of `partition` busy.
fn concurrency(env: &ShardEnv, partition: PartitionId) -> usize {
    let source = sources_of(env, partition).into_iter().map(PeerIndex::new).find(|peer| env.peers.is_up(*peer));
    let link = source.map_or_default(|peer| env.peers.latency.link(peer));
    let bytes = link.window_bytes(TRANSFERS_MIN * PAGE_RECORD_BYTES, TRANSFERS_MAX * PAGE_RECORD_BYTES);
    env.throttle.concurrency(bytes / PAGE_RECORD_BYTES)
}

fn is_overloaded(frame: &Frame) -> bool {
    frame.kind() == Some(Kind::Error)
        && decode_control::<Failure>(&frame.body, "error").is_ok_and(|failure| failure.code == FailureCode::Overloaded)
}

/// Returns whether a later layout has canceled the move of `partition` to this node before its transfer has ended.
///
/// The node then hands over what it has, and copies nothing more. It keeps the cursor in case the move resumes.
pub(crate) fn is_canceled(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    // An exchange that skips items must not verify a copy.
    cx.env().role(partition) == ReplicaRole::Leaving
        && cx.local().readiness().is_transferring(partition)
        && !cx.is_unverified(partition)
}

/// Returns whether the transfer of `partition` must wait, because all sources are down, or its move is suspended,
/// paused or canceled.
fn is_blocked(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    let env = cx.env();
    let mut sources = env.remaining_owners(partition).peekable();
    let all_down = sources.peek().is_some() && !sources.any(|peer| env.peers.is_up(PeerIndex::new(peer)));
    let is_paused = env.view.layout.is_paused() && env.role(partition) == ReplicaRole::Learner;
    all_down || is_paused || is_canceled(cx, partition) || env.throttle.is_suspended(cx.now().instant)
}
