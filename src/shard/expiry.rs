//! Sweeping: what is over becomes a tombstone with all owners, and is reaped like any other.
//!
//! A reader is not shown what is over by the clock of the node that answers. That takes no write, and it can be taken
//! back: a clock that is set right shows the value again. A tombstone cannot, so it waits until the value is over by
//! every clock that is right.
//!
//! ```text
//!   end of the value   + as much as clocks may be apart  + 3 s for each owner before this one in the list
//!      readers see no more of it           the first owner that is there looks at its copy
//!                                            -> a tombstone in the place of each value that is over, of nothing else
//!                                            -> one Merge, the same bytes, to the others; exchanges bring a lost one
//! ```
//!
//! *Why no owner just drops it.* The others would bring it back with the next exchange, and find it gone again; and
//! where it was the last that was known of the item, an older value that it had replaced could come after it from a
//! hint or an old disk. The tombstone says what is over, and stays until all owners have said that they know.
//!
//! *Why nothing else goes.* The tombstone replaces exactly the version that is over, by its dot. A value that was
//! written beside it, or over it, stays. Owners that sweep at once make one write under two dots: it is named by the
//! dot that it replaces. In a last-writer-wins table it comes right behind that version, and before all that came later
//! ([`Precedence`]), whatever this owner has missed.
//!
//! *Caveats.* Owners of version 0.1 do not know that last rule: in a last-writer-wins table such a value stays, hidden,
//! until they are upgraded.
//!
//! [`Precedence`]: quorate_protocol::version::Precedence

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::membership::ClockBounds;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Instant, PartitionId, WallTime};
use quorate_protocol::version::{CausalContext, Siblings, Version};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Kind, MergeRequest};

use crate::env::{Correlation, InjectedBug, Output, ShardEnv, Ticket};
use crate::local::{LocalCopy, LocalRead, LocalState, ShardContext, ShardEvent, StoredItem};

/// Items of one look: with their frames below a millisecond.
const ITEMS_MAX: usize = 64;
/// Between two looks while more is due.
const PAUSE: Duration = Duration::from_millis(50);
/// What cannot be done now is tried again after so long.
const AGAIN_MS: u64 = 10_000;
/// What another owner is given for its answer, which nobody waits for.
const BUDGET_MS: u32 = 5_000;

/// What is over, and not a tombstone yet.
#[derive(Debug, Default)]
pub(crate) struct Expirer {
    /// Where this node's wall clock has to be.
    pub(crate) clock_bounds: ClockBounds,
}

impl Expirer {
    /// When something may be due.
    pub(crate) fn next_wake(env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        local.expiry_queue.next_wake().filter(|_| !env.stopping)
    }

    /// Whether this node knows what time it is. By a clock that is ahead everything is over. Of one other member nobody
    /// can say which of the two clocks is wrong; where there are more, two have to have said what theirs show.
    fn is_clock_trusted(&self, cx: &ShardContext<'_>) -> bool {
        let error = Duration::from_millis(self.clock_bounds.error(cx.now.instant, cx.now.wall_time).unsigned_abs());
        let has_bounds = self.clock_bounds != ClockBounds::NONE || cx.env.view.others().nth(1).is_none();
        has_bounds && error <= cx.env.config.skew_max
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now;
        let is_due = cx.local.expiry_queue.next_wake().is_some_and(|wake| wake <= now.instant);
        if cx.env.stopping || !is_due {
            return;
        }
        if !self.is_clock_trusted(cx) {
            return cx.local.expiry_queue.rest(now, Duration::from_millis(AGAIN_MS));
        }
        while let Some(partition) = cx.local.expiry_queue.take_missed(now.wall_time) {
            cx.local.reapable.miss(partition);
        }
        for (partition, key) in cx.local.expiry_queue.take(now.wall_time, ITEMS_MAX) {
            let Some((_, address)) = key.parts().filter(|_| cx.local.partitions.contains_key(&partition)) else {
                continue;
            };
            // Of what may be out of date here others know more.
            if cx.is_unverified(partition) || cx.env.is_catching_up(partition) || !cx.env.owns(partition) {
                Self::retry_later(cx, partition, &key);
                continue;
            }
            match cx.read_local((partition, &key, &address), Ticket::Expiry) {
                LocalRead::Ready(copy) => Self::handle_local_read(cx, (partition, &key), copy),
                LocalRead::Pending => {}
                LocalRead::QueueFull => Self::retry_later(cx, partition, &key),
            }
        }
        let pause = cx.env.throttle.pause(PAUSE);
        cx.local.expiry_queue.rest(now, pause);
    }

    fn retry_later(cx: &mut ShardContext<'_>, partition: PartitionId, key: &ItemKey) {
        let at = WallTime::from_millis(cx.now.wall_time.as_millis().saturating_add(AGAIN_MS));
        cx.local.expiry_queue.note(cx.now, partition, key, Some(at));
    }

    /// This node's copy of an item is at hand that has something to sweep.
    pub(crate) fn handle_local_read(
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        copy: LocalCopy,
    ) {
        let Some((_, address)) = key.parts() else { return };
        let stored = match copy {
            Ok(Some(stored)) => stored,
            Ok(None) => return,
            Err(_) => return Self::retry_later(cx, partition, key),
        };
        let cutoff = cx.expiry_cutoff();
        let expired =
            stored.item.versions().iter().filter(|version| !version.tombstone && version.expires_at.is_expired(cutoff));
        let expired: Vec<Version> = expired.cloned().collect();
        if expired.is_empty() {
            return cx.schedule_item_expiry(partition, key, &stored.item);
        }
        let mut item = stored.item.clone();
        item.retire(|dot| expired.iter().any(|version| version.dot == dot));
        cx.env.counters.values_expired += expired.len() as u64;
        if cx.env.has_bug(InjectedBug::ExpireLocally) {
            let record = item.to_record();
            return cx.store(partition, key, Some(&stored), StoredItem::new(item, record));
        }
        let policy = cx.env.view.initial_policy(address.table());
        for version in expired {
            let dot = cx.mint(partition, &item);
            item.put(&CausalContext::default(), version.ended(dot, &address), policy);
        }
        let record = Self::send(cx, partition, &address, &item);
        cx.store(partition, key, Some(&stored), StoredItem::new(item, record));
    }

    /// Gives an item to the other owners. Returns its record.
    fn send(cx: &mut ShardContext<'_>, partition: PartitionId, address: &Address, item: &Siblings) -> Bytes {
        // Number 0: nobody waits for the answer.
        let correlation = Correlation::handoff(0);
        let header = cx.env.request_header(Kind::Merge, correlation, BUDGET_MS, partition);
        let bytes = MergeRequest::encode_frame(header, address, item);
        for peer in cx.env.other_owners(partition) {
            match cx.env.peers.is_up(PeerIndex::new(peer)) {
                true => {
                    let (peer, bytes) = (PeerIndex::new(peer), bytes.clone());
                    cx.env.outbox.push(Output::Send { peer, partition, correlation, bytes });
                }
                false => cx.local.events.push(ShardEvent::ExchangeNeeded(ExchangePair { partition, peer })),
            }
        }
        bytes.slice(bytes.len() - item.record_bytes()..)
    }
}
