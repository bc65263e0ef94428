//! Hints on their way home (Dynamo 4.6): in pages, with a window that grows while the home node keeps up.
//!
//! ```text
//!   page of hints --Merge, fsync wanted--> home node --fsynced--> removed here, and the actor rotated (rule 1)
//!        ^                                     |
//!        +------- window +1 --------- window / 2, back-off --- silence or no link
//! ```
//!
//! A hint that changed after it was read stays, and leaves with a later pass: what was delivered is not all of it. One
//! that rotted never leaves: see `adoption`.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{HintPage, HintRange, ItemKey, ReadError, ReadId, open_copy};
use quorate_protocol::types::{Instant, PartitionId, backoff};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, MergeReply, MergeRequest};
use rand_core::Rng;

use crate::env::{Correlation, Ground, Output};
use crate::local::{Copies, Holdings, Home, PAGE_BYTES, PAGE_HINTS};

/// Hints on their way to one home node at most: 64 of a kilobyte are one full packet train.
const WINDOW_MAX: usize = 64;
/// A home node that answers nothing for so long is given up for now.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between two attempts, doubled per failure up to the second.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// Hints on their way home.
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    /// The last number that a delivery has.
    errands: u64,
}

impl Handoff {
    /// When a delivery is to begin, or to be given up.
    pub(crate) fn next_wake(ground: &Ground, held: &Holdings) -> Option<Instant> {
        let due = |(peer, home): (&PeerIndex, &Home)| home.wake.filter(|_| ground.peers.is_up(*peer));
        held.hints.homes.iter().filter_map(due).min()
    }

    /// Begins the deliveries that are due, and gives up those that go nowhere.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        let due = |(peer, home): (&PeerIndex, &Home)| {
            let due = copies.ground.peers.is_up(*peer) && home.wake.is_some_and(|wake| wake <= copies.now.instant);
            due.then_some(*peer)
        };
        let due: Vec<PeerIndex> = copies.held.hints.homes.iter().filter_map(due).collect();
        for peer in due {
            let Some(home) = copies.held.hints.homes.get_mut(&peer) else { continue };
            home.wake = None;
            if home.sent.is_empty() {
                self.deliver(copies, peer);
            } else {
                Self::handle_failure(copies, peer);
            }
        }
    }

    /// The home node's link came up or went down.
    pub(crate) fn handle_peer(copies: &mut Copies<'_>, peer: PeerIndex, up: bool) {
        let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
        if !up {
            return Self::handle_failure(copies, peer);
        }
        if home.count > 0 {
            home.failures = 0;
            home.wake = Some(copies.now.instant);
        }
    }

    /// Sends what the window allows, and has the next page read.
    fn deliver(&mut self, copies: &mut Copies<'_>, peer: PeerIndex) {
        loop {
            let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
            if home.sent.len() >= copies.ground.throttle.of(home.window) {
                return;
            }
            let Some((key, record)) = home.queue.pop_front() else { break };
            self.send_hint_home(copies, peer, key, &record);
        }
        let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
        if home.page.is_some() {
            return;
        }
        let (from, after) = home.cursor.clone().unwrap_or((PartitionId::new(0), None));
        if let Some(partition) = copies.held.hints.next_partition(peer, from) {
            let after = after.filter(|_| partition == from);
            return Self::read_page(copies, peer, partition, after);
        }
        let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
        if home.sent.is_empty() {
            // The pass is over. What is left had changed on its way, or was refused.
            home.cursor = None;
            if home.count > 0 {
                home.failures += 1;
                let wait = Self::retry_after(copies, peer);
                if let Some(home) = copies.held.hints.homes.get_mut(&peer) {
                    home.wake = Some(copies.now.instant.after(wait));
                }
            }
        }
    }

    fn read_page(copies: &mut Copies<'_>, peer: PeerIndex, partition: PartitionId, after: Option<ItemKey>) {
        let Some(node) = copies.ground.view.node_of(peer) else { return };
        let id = copies.held.items.next_read();
        // What this turn writes or removes may be read as it was before.
        let unsettled = copies.held.items.unsettled_hints();
        if let Some(home) = copies.held.hints.homes.get_mut(&peer) {
            if home.cursor.is_none() && home.sent.is_empty() {
                home.changed.clear();
            }
            home.changed.extend(unsettled);
            home.page = Some(id);
            home.cursor = Some((partition, after.clone()));
        }
        copies.storage.hints(id, HintRange { home: node, partition, after, limit: PAGE_HINTS, bytes: PAGE_BYTES });
    }

    /// A page of hints was read.
    pub(crate) fn handle_page(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<HintPage, ReadError>) {
        let of = copies.held.hints.homes.iter_mut().find(|(_, home)| home.page == Some(id));
        let Some((peer, home)) = of.map(|(peer, home)| (*peer, home)) else { return };
        home.page = None;
        match page {
            // What is kept of the other partitions need not wait for this one; the next pass comes back to it.
            Err(_) => {
                copies.ground.counters.unreadable += 1;
                if let Some((partition, after)) = &mut home.cursor {
                    (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
                }
                self.deliver(copies, peer);
            }
            Ok(page) => {
                let last = page.hints.last().map(|(key, _)| key.clone());
                if let Some((partition, after)) = &mut home.cursor {
                    if page.more {
                        *after = last;
                    } else {
                        (*partition, *after) = (PartitionId::new(partition.as_u16().saturating_add(1)), None);
                    }
                }
                let under_way = |key: &ItemKey| home.sent.values().any(|(sent, _)| sent == key);
                let fresh = |(key, _): &(ItemKey, Bytes)| !home.changed.contains(key) && !under_way(key);
                let fresh: Vec<_> = page.hints.into_iter().filter(fresh).collect();
                home.queue.extend(fresh);
                self.deliver(copies, peer);
            }
        }
    }

    fn send_hint_home(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, key: ItemKey, record: &Bytes) {
        let Some((_, partition, item_key)) = key.hint_parts() else { return };
        let Some((_, address)) = item_key.parts() else { return };
        // Verified before it is sent (rule 5): what rotted here must not spread.
        if open_copy(&address, record).is_err() {
            copies.ground.counters.unreadable += 1;
            let changed = copies.held.hints.homes.get(&peer).is_some_and(|home| home.changed.contains(&key));
            // Else it is not what lies on the disk any more.
            if !changed && !copies.held.items.is_latched(&key) {
                copies.set_hint_aside(&key, record);
            }
            return;
        }
        self.errands += 1;
        let errand = self.errands;
        let correlation = Correlation::errand(errand);
        let patience = u32::try_from(PATIENCE.as_millis()).unwrap_or(u32::MAX);
        let header = copies.ground.question(Kind::Merge, correlation, patience, partition).with_fsync();
        let request = MergeRequest { address, record: record.clone() };
        let bytes = Frame::of(header, &request);
        if let Some(home) = copies.held.hints.homes.get_mut(&peer) {
            home.sent.insert(errand, (key, record.len()));
            home.wake = Some(copies.now.instant.after(PATIENCE));
        }
        copies.ground.peers.asked(peer, copies.now.instant);
        copies.ground.said.push(Output::Send { peer, partition, correlation, bytes });
    }

    /// The home node answered an errand.
    pub(crate) fn handle_answer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, errand: u64, frame: &Frame) {
        let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
        let Some((key, record_bytes)) = home.sent.remove(&errand) else { return };
        let reply = match frame.kind() {
            Some(Kind::MergeReply) => MergeReply::decode(frame.body.clone()).ok(),
            _ => None,
        };
        let delivered = reply.is_some_and(|reply| reply.fsynced);
        if delivered {
            home.failures = 0;
            home.window = (home.window + 1).min(WINDOW_MAX);
        } else {
            // It is there and could not: this hint waits for the next pass, the others go on.
            home.window = (home.window / 2).max(1);
        }
        home.wake = (!home.sent.is_empty()).then(|| copies.now.instant.after(PATIENCE));
        let changed = home.changed.contains(&key);
        if delivered && !changed && !copies.held.items.is_latched(&key) && !copies.held.items.is_written(&key) {
            copies.ground.counters.hints_delivered += 1;
            copies.remove_hint(&key, record_bytes);
        }
        self.deliver(copies, peer);
    }

    /// The link to the home node broke, or it is silent.
    pub(crate) fn handle_failure(copies: &mut Copies<'_>, peer: PeerIndex) {
        let wait = Self::retry_after(copies, peer);
        let Some(home) = copies.held.hints.homes.get_mut(&peer) else { return };
        home.sent.clear();
        home.queue.clear();
        home.cursor = None;
        home.window = (home.window / 2).max(1);
        home.failures += 1;
        home.wake = (home.count > 0).then(|| copies.now.instant.after(wait));
    }

    /// Half to one and a half of the doubled wait, so that the fallbacks of one node do not all come at once.
    fn retry_after(copies: &mut Copies<'_>, peer: PeerIndex) -> Duration {
        let failures = copies.held.hints.homes.get(&peer).map_or(0, |home| home.failures);
        let wait = backoff(RETRY.0, failures, RETRY.1);
        let jitter = copies.ground.rng.next_u64() % 1_024;
        wait / 2 + wait * u32::try_from(jitter).unwrap_or(0) / 1_024
    }
}
