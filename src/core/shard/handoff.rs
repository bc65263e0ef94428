//! Hinted handoff (Dynamo 4.6): delivers stored hints to their targets.
//!
//! Hints are read in pages and sent within a window that grows while the target keeps up, to at most what its
//! link needs (see `env::window`).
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
use quorate_protocol::replica::{HintId, HintKind, HintPage, HintRange, ItemKey, ReadError, ReadId, decode_verified};
use quorate_protocol::types::{Instant, PartitionId, backoff};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeReply, MergeRequest};
use rand_core::Rng;

use crate::env::{Correlation, Output, ShardEnv};
use crate::local::{DELIVERY_TIMEOUT, HintTarget, LocalState, PAGE_BYTES, PAGE_HINTS, ShardContext, ShardEvent};

/// Initial and maximum delay between handoff attempts. The delay doubles with each failure.
pub(crate) const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// The state machine that delivers stored hints to their target nodes (hinted handoff).
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    /// The ID of the most recently sent hint.
    last_delivery_id: u64,
}

impl Handoff {
    /// Returns the earliest time at which a handoff starts or times out.
    pub(crate) fn next_wake(env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        local.hints().timers().filter(|(peer, _)| env.peers.is_up(*peer)).map(|(_, at)| at).min()
    }

    /// Starts the handoffs that are due and fails those that timed out.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let due = |(peer, at)| (cx.env().peers.is_up(peer) && at <= cx.now().instant).then_some(peer);
        let due: Vec<PeerIndex> = cx.local().hints().timers().filter_map(due).collect();
        for peer in due {
            let now = cx.now().instant;
            let is_in_transit = |id| cx.env().is_in_transit(peer, Correlation::handoff(id), DELIVERY_TIMEOUT, now);
            let is_delayed =
                cx.local().hints().target(peer).is_some_and(|target| target.delivery_ids().any(is_in_transit));
            let Some(target) = cx.hint_target_mut(peer) else { continue };
            target.wake_at = None;
            if is_delayed {
                target.wake_at = Some(now.after(RETRY_BACKOFF.0));
            } else if target.has_in_flight() {
                Self::handle_failure(cx, peer);
            } else {
                self.deliver(cx, peer);
            }
        }
    }

    /// Schedules an immediate handoff to a peer that came up, or aborts the handoff to a peer that went down.
    pub(crate) fn handle_peer(cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let now = cx.now().instant;
        let Some(target) = cx.hint_target_mut(peer) else { return };
        if !up {
            return Self::handle_failure(cx, peer);
        }
        if target.has_hints() {
            target.failures = 0;
            target.wake_at = Some(now);
        }
    }

    /// Sends as many queued hints to `peer` as may be in flight, and reads more hints from disk when the queue is
    /// empty.
    fn deliver(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        let now = cx.now().instant;
        if cx.env().throttle.is_suspended(now) {
            if let Some(target) = cx.hint_target_mut(peer) {
                target.wake_at.get_or_insert(now.after(RETRY_BACKOFF.0));
            }
            return;
        }
        loop {
            if cx.local().hints().target(peer).is_none_or(|target| target.is_window_full(cx.env(), peer)) {
                return;
            }
            let Some((key, record)) = cx.hint_target_mut(peer).and_then(HintTarget::pop_queued) else { break };
            self.send_hint(cx, peer, key, &record);
        }
        let Some((from, after)) = cx.local().hints().target(peer).and_then(HintTarget::next_position) else { return };
        let next = cx.local().hints().partitions(peer).find(|partition| *partition >= from);
        if let Some(partition) = next {
            let after = if partition == from { after } else { None };
            return Self::read_page(cx, peer, partition, after);
        }
        let Some(target) = cx.hint_target_mut(peer) else { return };
        if !target.has_in_flight() {
            // The pass is complete. Any remaining hints changed during delivery or were rejected.
            target.finish_pass();
            if target.has_hints() {
                let retry_at = cx.now().instant.after(Self::retry_delay(cx, peer));
                if let Some(target) = cx.hint_target_mut(peer) {
                    target.wake_at = Some(retry_at);
                }
            }
        }
    }

    fn read_page(cx: &mut ShardContext<'_>, peer: PeerIndex, partition: PartitionId, after: Option<ItemKey>) {
        let Some(node) = cx.env().view.node_of(peer) else { return };
        let id = cx.next_read_id();
        // The listing may return the old state of hints that this turn writes or removes.
        let uncommitted = cx.local().items().uncommitted_hints();
        if let Some(target) = cx.hint_target_mut(peer) {
            target.start_page(id, partition, after.clone(), uncommitted);
        }
        cx.list_hints(
            id,
            HintRange { kind: HintKind::Record, target: node, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES },
        );
    }

    /// Queues a page of hints from the storage for delivery and advances the cursor.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        let is_unreadable = page.is_err();
        let Some(peer) = cx.local_mut().hints_mut().finish_page(id, page.ok()) else { return };
        cx.env_mut().counters.unreadable += u64::from(is_unreadable);
        self.deliver(cx, peer);
    }

    fn send_hint(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, key: ItemKey, record: &Bytes) {
        let Some((HintId { partition, .. }, item_key)) = key.hint_parts() else { return };
        let Some((_, address)) = item_key.parts() else { return };
        // I5 (checksums are end to end): verify before sending, so that local corruption does not spread.
        if decode_verified(&address, record).is_err() {
            cx.env_mut().counters.unreadable += 1;
            let changed = cx.local().hints().target(peer).is_some_and(|target| target.has_changed(&key));
            // If the hint has changed, `record` is no longer what the disk holds.
            if !changed && !cx.local().items().is_latched(&key) {
                cx.quarantine_hint(&key, record);
            }
            return;
        }
        self.last_delivery_id += 1;
        let delivery_id = self.last_delivery_id;
        let correlation = Correlation::handoff(delivery_id);
        let budget_ms = u32::try_from(DELIVERY_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let header = cx.env().request_header(Kind::Merge, correlation, budget_ms, partition).with_fsync();
        let request = MergeRequest { address, record: record.clone() };
        let bytes = Frame::encode(header, &request);
        let now = cx.now().instant;
        if let Some(target) = cx.hint_target_mut(peer) {
            target.start_delivery(now, delivery_id, key, record.len());
        }
        cx.env_mut().peers.record_request(peer, now);
        cx.env_mut().outbox.push(Output::Send { peer, partition, correlation, bytes });
    }

    /// Handles the target's response to a hint, and removes the hint if it was fsynced and has not changed since.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        delivery_id: u64,
        frame: &Frame,
    ) {
        let now = cx.now().instant;
        let link = cx.env().peers.latency.link(peer);
        let Some(target) = cx.hint_target_mut(peer) else { return };
        let Some((key, record_bytes)) = target.finish_delivery(now, delivery_id) else { return };
        let reply = match frame.kind() {
            Some(Kind::MergeReply) => MergeReply::decode(frame.body.clone()).ok(),
            _ => None,
        };
        let delivered = reply.is_some_and(|reply| reply.fsynced);
        if delivered {
            target.record_success(link);
        } else {
            // The target is reachable but did not store the hint. Leave it for the next pass and continue.
            target.halve_window();
        }
        let changed = target.has_changed(&key);
        if delivered && !changed && !cx.local().items().is_latched(&key) && !cx.local().items().is_written(&key) {
            cx.env_mut().counters.hints_delivered += 1;
            cx.remove_hint(&key, record_bytes);
        }
        if delivered && let Some(HintId { target, .. }) = key.hint_id() {
            cx.notify(ShardEvent::HintDelivered(target));
        }
        self.deliver(cx, peer);
    }

    /// Aborts the hinted handoff to `peer` after a connection failure or timeout, and schedules a retry.
    pub(crate) fn handle_failure(cx: &mut ShardContext<'_>, peer: PeerIndex) {
        let retry_at = cx.now().instant.after(Self::retry_delay(cx, peer));
        let Some(target) = cx.hint_target_mut(peer) else { return };
        target.abort_pass(retry_at);
    }

    /// Returns the exponential backoff for the next handoff to `peer`, multiplied by a random factor of 0.5 to 1.5 so
    /// that fallbacks do not all retry simultaneously.
    fn retry_delay(cx: &mut ShardContext<'_>, peer: PeerIndex) -> Duration {
        let failures = cx.local().hints().target(peer).map_or(0, |target| target.failures);
        let wait = backoff(RETRY_BACKOFF.0, failures, RETRY_BACKOFF.1);
        let jitter = cx.env_mut().rng.next_u64() % 1_024;
        wait / 2 + wait * u32::try_from(jitter).unwrap_or(0) / 1_024
    }
}
