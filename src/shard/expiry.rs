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
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::membership::WallBounds;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, Instant, PartitionId, WallTime};
use quorate_protocol::version::{Context, Siblings, Version};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Kind, MergeRequest};

use crate::env::{Broken, Correlation, Ground, Output, Ticket};
use crate::local::{Copies, Held, Holdings, LocalCopy, Looked, Note};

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
pub(crate) struct Sweeping {
    /// Where this node's wall clock has to be.
    pub(crate) walls: WallBounds,
}

impl Sweeping {
    /// When something may be due.
    pub(crate) fn next_wake(ground: &Ground, held: &Holdings) -> Option<Instant> {
        held.lifetimes.next_wake().filter(|_| !ground.stopping)
    }

    /// Whether this node knows what time it is. By a clock that is ahead everything is over. Of one other member nobody
    /// can say which of the two clocks is wrong; where there are more, two have to have said what theirs show.
    fn is_sure(&self, copies: &Copies<'_>) -> bool {
        let error = Duration::from_millis(self.walls.error(copies.now.instant, copies.now.wall).unsigned_abs());
        let told = self.walls != WallBounds::NONE || copies.ground.view.others().nth(1).is_none();
        told && error <= copies.ground.config.skew_max
    }

    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        let now = copies.now;
        let is_due = copies.held.lifetimes.next_wake().is_some_and(|wake| wake <= now.instant);
        if copies.ground.stopping || !is_due {
            return;
        }
        if !self.is_sure(copies) {
            return copies.held.lifetimes.rest(now, Duration::from_millis(AGAIN_MS));
        }
        while let Some(partition) = copies.held.lifetimes.take_missed(now.wall) {
            copies.held.reapable.miss(partition);
        }
        for (partition, key) in copies.held.lifetimes.take(now.wall, ITEMS_MAX) {
            let Some((_, address)) = key.parts().filter(|_| copies.held.partitions.contains_key(&partition)) else {
                continue;
            };
            // Of what may be out of date here others know more.
            if copies.doubts(partition) || copies.ground.has_to_catch_up(partition) || !copies.ground.owns(partition) {
                Self::look_again(copies, partition, &key);
                continue;
            }
            match copies.look((partition, &key, &address), Ticket::Sweeping) {
                Looked::Now(copy) => Self::handle_copy(copies, (partition, &key), copy),
                Looked::Later => {}
                Looked::Full => Self::look_again(copies, partition, &key),
            }
        }
        let pause = copies.ground.throttle.pause(PAUSE);
        copies.held.lifetimes.rest(now, pause);
    }

    fn look_again(copies: &mut Copies<'_>, partition: PartitionId, key: &ItemKey) {
        let at = WallTime::from_millis(copies.now.wall.as_millis().saturating_add(AGAIN_MS));
        copies.held.lifetimes.note(copies.now, partition, key, Some(at));
    }

    /// This node's copy of an item is at hand that has something to sweep.
    pub(crate) fn handle_copy(copies: &mut Copies<'_>, (partition, key): (PartitionId, &ItemKey), copy: LocalCopy) {
        let Some((_, address)) = key.parts() else { return };
        let held = match copy {
            Ok(Some(held)) => held,
            Ok(None) => return,
            Err(_) => return Self::look_again(copies, partition, key),
        };
        let sure = copies.surely_past();
        let over = held.item.versions().iter().filter(|version| !version.tombstone && version.expires_at.is_over(sure));
        let over: Vec<Version> = over.cloned().collect();
        if over.is_empty() {
            return copies.note_lifetime(partition, key, &held.item);
        }
        let mut item = held.item.clone();
        item.retire(|dot| over.iter().any(|version| version.dot == dot));
        copies.ground.counters.swept += over.len() as u64;
        if copies.ground.breaks(Broken::ExpireLocally) {
            let record = item.to_record();
            return copies.store(partition, key, Some(&held), Held::new(item, record));
        }
        let policy = copies.ground.view.first_policy(address.table());
        for version in over {
            let dot = copies.mint(partition, &item);
            item.put(&Context::default(), version.ended(dot, &address), policy);
        }
        let record = Self::send(copies, partition, &address, &item);
        copies.store(partition, key, Some(&held), Held::new(item, record));
    }

    /// Gives an item to the other owners. Returns its record.
    fn send(copies: &mut Copies<'_>, partition: PartitionId, address: &Address, item: &Siblings) -> Bytes {
        // Number 0: nobody waits for the answer.
        let correlation = Correlation::errand(0);
        let header = copies.ground.question(Kind::Merge, correlation, BUDGET_MS, partition);
        let bytes = MergeRequest::frame_of(header, address, item);
        for peer in copies.ground.other_owners(partition) {
            match copies.ground.peers.is_up(PeerIndex::new(peer)) {
                true => {
                    let (peer, bytes) = (PeerIndex::new(peer), bytes.clone());
                    copies.ground.said.push(Output::Send { peer, partition, correlation, bytes });
                }
                false => copies.held.notes.push(Note::Disturbed(Pair { partition, peer })),
            }
        }
        bytes.slice(bytes.len() - item.record_bytes()..)
    }
}
