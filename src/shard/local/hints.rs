//! Hints: writes that this node keeps for owners that could not be reached (Dynamo 4.6).
//!
//! A hint is the whole item, under the name of its home node, with every dot unchanged. Hints for one item collapse
//! into one: the second is joined into the first. An accepted hint is never dropped; `handoff` removes it once its home
//! node has reported that it is fsynced there. What does not fit is refused, and then does not count toward W.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, ReadId};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::hint_usage::Stock;
use super::orphans::Strays;
use crate::env::Ground;

/// A full store of hints does not empty before its home node is back.
pub(super) const HINTS_FULL_FOR: core::time::Duration = core::time::Duration::from_secs(5);
/// Hints on their way to one home node at first.
const WINDOW_FIRST: usize = 4;
/// How soon after it was stored a hint for a home node that is up leaves.
const FIRST_LOOK: Duration = Duration::from_millis(200);

/// Hints of a page.
pub(crate) const PAGE_HINTS: usize = 128;
/// Bytes of a page, about: what one home node may keep in memory here.
pub(crate) const PAGE_BYTES: usize = 1024 * 1024;

/// The hints for one home node, and how they get there.
#[derive(Debug)]
pub(crate) struct Home {
    pub(crate) bytes: u64,
    pub(crate) count: u64,
    /// Since when this process knows of the oldest of them.
    pub(crate) since: Instant,
    /// How many may be on their way at once.
    pub(crate) window: usize,
    /// On their way: errand, key, bytes of the record.
    pub(crate) sent: BTreeMap<u64, (ItemKey, usize)>,
    /// Read, not sent yet.
    pub(crate) queue: VecDeque<(ItemKey, Bytes)>,
    /// Where the present pass is.
    pub(crate) cursor: Option<(PartitionId, Option<ItemKey>)>,
    /// The page that is being read.
    pub(crate) page: Option<ReadId>,
    /// Changed since the present pass began: what of them was read, or is on its way, is not all of it.
    pub(crate) changed: BTreeSet<ItemKey>,
    /// When to begin the next pass, or to give this one up.
    pub(crate) wake: Option<Instant>,
    pub(crate) failures: u32,
}

/// All hints of a shard.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    stocks: BTreeMap<(PeerIndex, PartitionId), Stock>,
    pub(crate) homes: BTreeMap<PeerIndex, Home>,
    /// Kept for nodes that do not own their partition.
    pub(crate) strays: Strays,
}

impl Home {
    fn new(since: Instant) -> Self {
        Self {
            bytes: 0,
            count: 0,
            since,
            window: WINDOW_FIRST,
            sent: BTreeMap::new(),
            queue: VecDeque::new(),
            cursor: None,
            page: None,
            changed: BTreeSet::new(),
            wake: None,
            failures: 0,
        }
    }
}

impl Hints {
    /// Takes hints into the account.
    pub(super) fn add(&mut self, home: PeerIndex, partition: PartitionId, stock: Stock, now: Instant) {
        self.stocks.entry((home, partition)).or_default().add(stock);
        let home = self.homes.entry(home).or_insert_with(|| Home::new(now));
        home.count += stock.count;
        home.bytes += stock.bytes;
    }

    /// Takes hints out of the account.
    pub(super) fn remove(&mut self, home: PeerIndex, partition: PartitionId, stock: Stock) {
        if let Some(left) = self.stocks.get_mut(&(home, partition)) {
            left.remove(stock);
            if left.count == 0 {
                self.stocks.remove(&(home, partition));
            }
        }
        if let Some(home) = self.homes.get_mut(&home) {
            home.count = home.count.saturating_sub(stock.count);
            home.bytes = home.bytes.saturating_sub(stock.bytes);
        }
    }

    /// A hint was stored, in place of one or none.
    pub(super) fn replace(
        &mut self,
        (peer, partition): (PeerIndex, PartitionId),
        key: &ItemKey,
        (before, after): (Option<Stock>, Stock),
        now: Instant,
    ) {
        if let Some(before) = before {
            self.remove(peer, partition, before);
        }
        self.add(peer, partition, after, now);
        if let Some(home) = self.homes.get_mut(&peer) {
            home.changed.insert(key.clone());
            if before.is_none() && home.count == 1 {
                home.since = now;
            }
            // If the home node is up, the hint may leave at the next look around.
            home.wake.get_or_insert(now.after(FIRST_LOOK));
        }
    }

    /// Others own a partition: what is kept for those who do not any more is a stray, and of the strays that is none
    /// any more which is for one who does.
    pub(super) fn sort_again(&mut self, ground: &Ground, partition: PartitionId, now: Instant) {
        let owners = ground.owners(partition);
        let lost = |(home, of): &(PeerIndex, PartitionId)| *of == partition && owners.slot_of(*home).is_none();
        let lost: Vec<PeerIndex> = self.stocks.keys().filter(|key| lost(key)).map(|(home, _)| *home).collect();
        for home in lost {
            let Some(stock) = self.stocks.get(&(home, partition)).copied() else { continue };
            self.remove(home, partition, stock);
            // They are adopted now: a delivery would take them out of the account a second time.
            if let Some(home) = self.homes.get_mut(&home) {
                let stays = |key: &ItemKey| key.hint_parts().is_none_or(|(_, of, _)| of != partition);
                home.sent.retain(|_, (key, _)| stays(key));
                home.queue.retain(|(key, _)| stays(key));
            }
            if let Some(node) = ground.view.node_of(home) {
                self.strays.add(node, partition, stock);
            }
        }
        for home in owners.peers() {
            let stock = ground.view.node_of(home).and_then(|node| self.strays.take(node, partition));
            if let Some(stock) = stock {
                self.add(home, partition, stock, now);
                if let Some(home) = self.homes.get_mut(&home) {
                    home.wake.get_or_insert(now);
                }
            }
        }
    }

    /// Hints for a partition, whoever their home is.
    pub(crate) fn count_of(&self, partition: PartitionId) -> u64 {
        let homed = self.stocks.iter().filter(|((_, of), _)| *of == partition).map(|(_, stock)| stock.count);
        homed.sum::<u64>() + self.strays.count_of(partition)
    }

    /// The first partition from `from` on of which there are hints for a home node.
    pub(crate) fn next_partition(&self, home: PeerIndex, from: PartitionId) -> Option<PartitionId> {
        let last = PartitionId::new(u16::MAX);
        self.stocks.range((home, from)..=(home, last)).next().map(|((_, partition), _)| *partition)
    }

    /// Hints in all.
    pub(crate) fn count(&self) -> u64 {
        self.homes.values().map(|home| home.count).sum::<u64>() + self.strays.count()
    }

    /// Bytes of them.
    pub(crate) fn bytes(&self) -> u64 {
        self.homes.values().map(|home| home.bytes).sum()
    }
}
