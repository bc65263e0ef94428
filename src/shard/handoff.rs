//! Hinted handoff (Dynamo 4.6): delivers stored hints to their targets.
//!
//! Hints are read in pages and sent within a window that grows while the target keeps up.
//!
//! ```text
//!   page of hints --Merge with fsync--> target --fsynced--> hint removed, actor rotated (I1), window + 1
//!                                         |
//!                                         +--timeout or link down--> window / 2, retry with backoff
//! ```
//!
//! A hint that changed after it was read is kept for a later pass, because the target received only part of it. A
//! corrupt hint is never sent; see `orphan_hints`.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{HintId, HintPage, HintRange, ItemKey, ReadError, ReadId, decode_verified};
use quorate_protocol::types::{Instant, PartitionId, backoff};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeReply, MergeRequest};
use rand_core::Rng;

use crate::env::{Correlation, Output, ShardEnv};
use crate::local::{HintTarget, LocalState, PAGE_BYTES, PAGE_HINTS, ShardContext};

/// Maximum number of hints in flight to one target. 64 hints of 1 KiB fill one batch of packets.
const WINDOW_MAX: usize = 64;
/// Time without a response from the target after which a handoff attempt fails.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum delay between handoff attempts. The delay doubles with each failure.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// The state machine that delivers stored hints to their target nodes (hinted handoff).
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    /// The ID of the most recently sent hint.
    last_delivery_id: u64,
}

impl Handoff {
    /// Returns the earliest time at which a handoff starts or times out.
    pub(crate) fn next_wake(env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        let due = |(peer, target): (&PeerIndex, &HintTarget)| target.wake_at.filter(|_| env.peers.is_up(*peer));
        local.hints.targets.iter().filter_map(due).min()
    }

    /// Starts the handoffs that are due and fails those that timed out.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let due = |(peer, target): (&PeerIndex, &HintTarget)| {
            let due = cx.env.peers.is_up(*peer) && target.wake_at.is_some_and(|wake| wake <= cx.now.instant);
            due.then_some(*peer)
        };
        let due: Vec<PeerIndex> = cx.local.hints.targets.iter().filter_map(due).collect();
        for peer in due {
            let Some(target) = cx.local.hints.targets.get_mut(&peer) else { continue };
            target.wake_at = None;
            if target.in_flight.is_empty() {
                self.deliver(cx, peer);
            } else {
                Self::handle_failure(cx, peer);
            }
        }
    }

    /// Schedules an immediate handoff to a peer that came up, or aborts the handoff to a peer that went down.
    pub(crate) fn handle_peer(cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
        if !up {
            return Self::handle_failure(cx, peer);
        }
        if target.count > 0 {
            target.failures = 0;
            target.wake_at = Some(cx.now.instant);
        }
    }

    /// Sends as many queued hints to `peer` as the window allows, and requests the next page when the queue is empty.
    fn deliver(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        loop {
            let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
            if target.in_flight.len() >= cx.env.throttle.concurrency(target.window) {
                return;
            }
            let Some((key, record)) = target.queue.pop_front() else { break };
            self.send_hint(cx, peer, key, &record);
        }
        let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
        if target.page.is_some() {
            return;
        }
        let (from, after) = target.cursor.clone().unwrap_or((PartitionId::new(0), None));
        if let Some(partition) = cx.local.hints.next_partition(peer, from) {
            let after = after.filter(|_| partition == from);
            return Self::read_page(cx, peer, partition, after);
        }
        let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
        if target.in_flight.is_empty() {
            // The pass is complete. Any remaining hints changed during delivery or were rejected.
            target.cursor = None;
            if target.count > 0 {
                target.failures += 1;
                let wait = Self::retry_delay(cx, peer);
                if let Some(target) = cx.local.hints.targets.get_mut(&peer) {
                    target.wake_at = Some(cx.now.instant.after(wait));
                }
            }
        }
    }

    fn read_page(cx: &mut ShardContext<'_>, peer: PeerIndex, partition: PartitionId, after: Option<ItemKey>) {
        let Some(node) = cx.env.view.node_of(peer) else { return };
        let id = cx.local.items.next_read_id();
        // The listing may return the old state of hints that this turn writes or removes.
        let uncommitted = cx.local.items.uncommitted_hints();
        if let Some(target) = cx.local.hints.targets.get_mut(&peer) {
            if target.cursor.is_none() && target.in_flight.is_empty() {
                target.changed.clear();
            }
            target.changed.extend(uncommitted);
            target.page = Some(id);
            target.cursor = Some((partition, after.clone()));
        }
        cx.storage.list_hints(id, HintRange { target: node, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES });
    }

    /// Queues a page of hints from the storage for delivery and advances the cursor.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        let entry = cx.local.hints.targets.iter_mut().find(|(_, target)| target.page == Some(id));
        let Some((peer, target)) = entry.map(|(peer, target)| (*peer, target)) else { return };
        target.page = None;
        match page {
            // Skip the unreadable partition so that it does not block the others. The next pass retries it.
            Err(_) => {
                cx.env.counters.unreadable += 1;
                if let Some((partition, after)) = &mut target.cursor {
                    (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
                }
                self.deliver(cx, peer);
            }
            Ok(page) => {
                let last = page.hints.last().map(|(key, _)| key.clone());
                if let Some((partition, after)) = &mut target.cursor {
                    if page.more {
                        *after = last;
                    } else {
                        (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
                    }
                }
                let is_in_flight = |key: &ItemKey| target.in_flight.values().any(|(sent, _)| sent == key);
                let fresh = |(key, _): &(ItemKey, Bytes)| !target.changed.contains(key) && !is_in_flight(key);
                let fresh: Vec<_> = page.hints.into_iter().filter(fresh).collect();
                target.queue.extend(fresh);
                self.deliver(cx, peer);
            }
        }
    }

    fn send_hint(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, key: ItemKey, record: &Bytes) {
        let Some((HintId { partition, .. }, item_key)) = key.hint_parts() else { return };
        let Some((_, address)) = item_key.parts() else { return };
        // I5 (checksums are end to end): verify before sending, so that local corruption does not spread.
        if decode_verified(&address, record).is_err() {
            cx.env.counters.unreadable += 1;
            let changed = cx.local.hints.targets.get(&peer).is_some_and(|target| target.changed.contains(&key));
            // If the hint has changed, `record` is no longer what the disk holds.
            if !changed && !cx.local.items.is_latched(&key) {
                cx.quarantine_hint(&key, record);
            }
            return;
        }
        self.last_delivery_id += 1;
        let delivery_id = self.last_delivery_id;
        let correlation = Correlation::handoff(delivery_id);
        let budget_ms = u32::try_from(DELIVERY_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let header = cx.env.request_header(Kind::Merge, correlation, budget_ms, partition).with_fsync();
        let request = MergeRequest { address, record: record.clone() };
        let bytes = Frame::encode(header, &request);
        if let Some(target) = cx.local.hints.targets.get_mut(&peer) {
            target.in_flight.insert(delivery_id, (key, record.len()));
            target.wake_at = Some(cx.now.instant.after(DELIVERY_TIMEOUT));
        }
        cx.env.peers.record_request(peer, cx.now.instant);
        cx.env.outbox.push(Output::Send { peer, partition, correlation, bytes });
    }

    /// Handles the target's response to a hint, and removes the hint if it was fsynced and has not changed since.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        delivery_id: u64,
        frame: &Frame,
    ) {
        let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
        let Some((key, record_bytes)) = target.in_flight.remove(&delivery_id) else { return };
        let reply = match frame.kind() {
            Some(Kind::MergeReply) => MergeReply::decode(frame.body.clone()).ok(),
            _ => None,
        };
        let delivered = reply.is_some_and(|reply| reply.fsynced);
        if delivered {
            target.failures = 0;
            target.window = (target.window + 1).min(WINDOW_MAX);
        } else {
            // The target is reachable but did not store the hint. Leave it for the next pass and continue.
            target.window = (target.window / 2).max(1);
        }
        target.wake_at = (!target.in_flight.is_empty()).then(|| cx.now.instant.after(DELIVERY_TIMEOUT));
        let changed = target.changed.contains(&key);
        if delivered && !changed && !cx.local.items.is_latched(&key) && !cx.local.items.is_written(&key) {
            cx.env.counters.hints_delivered += 1;
            cx.remove_hint(&key, record_bytes);
        }
        self.deliver(cx, peer);
    }

    /// Aborts the handoff to `peer` after a link failure or timeout, and schedules a retry.
    pub(crate) fn handle_failure(cx: &mut ShardContext<'_>, peer: PeerIndex) {
        let wait = Self::retry_delay(cx, peer);
        let Some(target) = cx.local.hints.targets.get_mut(&peer) else { return };
        target.in_flight.clear();
        target.queue.clear();
        target.cursor = None;
        target.window = (target.window / 2).max(1);
        target.failures += 1;
        target.wake_at = (target.count > 0).then(|| cx.now.instant.after(wait));
    }

    /// Returns the exponential backoff for the next handoff to `peer`, multiplied by a random factor of 0.5 to 1.5 so
    /// that fallbacks do not all retry simultaneously.
    fn retry_delay(cx: &mut ShardContext<'_>, peer: PeerIndex) -> Duration {
        let failures = cx.local.hints.targets.get(&peer).map_or(0, |target| target.failures);
        let wait = backoff(RETRY_BACKOFF.0, failures, RETRY_BACKOFF.1);
        let jitter = cx.env.rng.next_u64() % 1_024;
        wait / 2 + wait * u32::try_from(jitter).unwrap_or(0) / 1_024
    }
}
