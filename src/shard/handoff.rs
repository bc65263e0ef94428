//! Hints on their way home (Dynamo 4.6): in pages, with a window that grows while the home node keeps up.
//!
//! ```text
//!   page of hints --Merge, fsync wanted--> home node --fsynced--> removed here, and the actor rotated (I1)
//!        ^                                     |
//!        +------- window +1 --------- window / 2, back-off --- silence or no link
//! ```
//!
//! A hint that changed after it was read stays, and leaves with a later pass: what was delivered is not all of it. One
//! that rotted never leaves: see `orphan_hints`.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{HintId, HintPage, HintRange, ItemKey, ReadError, ReadId, decode_verified};
use quorate_protocol::types::{Instant, PartitionId, backoff};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeReply, MergeRequest};
use rand_core::Rng;

use crate::env::{Correlation, Output, ShardEnv};
use crate::local::{HintTarget, LocalState, PAGE_BYTES, PAGE_HINTS, ShardContext};

/// Hints on their way to one home node at most: 64 of a kilobyte are one full packet train.
const WINDOW_MAX: usize = 64;
/// A home node that answers nothing for so long is given up for now.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two attempts, doubled per failure up to the second.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// Hints on their way home.
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    /// The last number that a delivery has.
    last_delivery_id: u64,
}

impl Handoff {
    /// When a delivery is to begin, or to be given up.
    pub(crate) fn next_wake(env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        let due = |(peer, target): (&PeerIndex, &HintTarget)| target.wake_at.filter(|_| env.peers.is_up(*peer));
        local.hints.targets.iter().filter_map(due).min()
    }

    /// Begins the deliveries that are due, and gives up those that go nowhere.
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

    /// The home node's link came up or went down.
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

    /// Sends what the window allows, and has the next page read.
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
            // The pass is over. What is left had changed on its way, or was refused.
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
        // What this turn writes or removes may be read as it was before.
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

    /// A page of hints was read.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        let entry = cx.local.hints.targets.iter_mut().find(|(_, target)| target.page == Some(id));
        let Some((peer, target)) = entry.map(|(peer, target)| (*peer, target)) else { return };
        target.page = None;
        match page {
            // What is kept of the other partitions need not wait for this one; the next pass comes back to it.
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
        // Verified before it is sent (I5): what rotted here must not spread.
        if decode_verified(&address, record).is_err() {
            cx.env.counters.unreadable += 1;
            let changed = cx.local.hints.targets.get(&peer).is_some_and(|target| target.changed.contains(&key));
            // Else it is not what lies on the disk any more.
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

    /// The home node answered an errand.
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
            // It is there and could not: this hint waits for the next pass, the others go on.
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

    /// The link to the home node broke, or it is silent.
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

    /// Half to one and a half of the doubled wait, so that the fallbacks of one node do not all come at once.
    fn retry_delay(cx: &mut ShardContext<'_>, peer: PeerIndex) -> Duration {
        let failures = cx.local.hints.targets.get(&peer).map_or(0, |target| target.failures);
        let wait = backoff(RETRY_BACKOFF.0, failures, RETRY_BACKOFF.1);
        let jitter = cx.env.rng.next_u64() % 1_024;
        wait / 2 + wait * u32::try_from(jitter).unwrap_or(0) / 1_024
    }
}
