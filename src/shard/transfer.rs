//! Filling: a partition of which nothing is here is copied page by page, before it is compared.
//!
//! ```text
//!   a new place, or a lost disk -> Page (after the last key) -> records, verified and joined -> .. -> exchanges
//! ```
//!
//! An exchange makes items equal one by one, which costs some 0.7 ms each: hours for a disk. A page has a quarter of a
//! megabyte of them, read by one iterator in key order. What came in pages proves nothing: the exchange that follows
//! finds what was written meanwhile, and takes the clocks. So whatever goes wrong here is left to it. How far a
//! partition is filled is written down with each page, and a process that is started again goes on from there.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::replica::{FILLED_UNSURE, FILLED_WHOLE, ItemKey, open_copy};
use quorate_protocol::ring::{Part, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind, PageReply, PageRequest};

use crate::env::{Ground, Questions, Ticket};
use crate::local::{Copies, Held, Holdings, LocalCopy, Looked, Note, filled, pairs_of};

/// Partitions that are filled at once, by each shard.
const FILLS_MAX: usize = 2;
/// Between two pages, when background work has less than all of its share.
const PACE: Duration = Duration::from_millis(2);
/// An owner that does not answer within so long is not waited for.
const PATIENCE: Duration = Duration::from_secs(3);
/// Owners that are asked in vain for one page before the rest is left to exchanges.
const TRIES_MAX: usize = 4;
/// How soon to look again whether somebody can be asked.
const AGAIN: Duration = Duration::from_millis(500);

/// A partition that is being filled.
#[derive(Debug)]
struct Fill {
    /// Everything up to this key was taken.
    after: Bytes,
    /// The last page was the end.
    ended: bool,
    /// The owner that is asked, by its place among the others.
    whom: usize,
    /// How often an owner was asked in vain.
    tries: usize,
    /// Items of the page whose copies here are being read.
    looks: usize,
    /// Who owes an answer.
    asked: Option<PeerIndex>,
    /// The next page waits so long; or the answer is given up then.
    until: Instant,
}

/// An item that came, and waits for what is here.
#[derive(Debug)]
struct Incoming {
    address: Address,
    theirs: Held,
}

/// The partitions that are being filled.
#[derive(Debug, Default)]
pub(crate) struct Filling {
    fills: BTreeMap<PartitionId, Fill>,
    asked: BTreeMap<u64, PartitionId>,
    incoming: Questions<Incoming>,
    look_at: Option<Instant>,
}

impl Filling {
    /// When to look at them.
    pub(crate) fn next_wake(&self, held: &Holdings) -> Option<Instant> {
        (!held.unfilled.is_empty()).then(|| self.look_at.unwrap_or_default())
    }

    /// Others own a partition, or this node has heard who does: those are asked.
    pub(crate) fn handle_moved(&mut self, now: Instant, partition: PartitionId) {
        if let Some(fill) = self.fills.get_mut(&partition) {
            (fill.asked, fill.tries, fill.until) = (None, 0, now);
        }
        self.look_at = Some(now);
    }

    /// Whether an answer is to a question of these.
    pub(crate) fn has_asked(&self, question: u64) -> bool {
        self.asked.contains_key(&question)
    }

    /// A peer's link broke: what was asked of it is not answered any more.
    pub(crate) fn handle_loss(&mut self, now: Instant, peer: PeerIndex) {
        for fill in self.fills.values_mut().filter(|fill| fill.asked == Some(peer)) {
            (fill.asked, fill.whom, fill.until) = (None, fill.whom + 1, now);
            self.look_at = Some(now);
        }
    }

    fn look_by(&mut self, at: Instant) {
        self.look_at = Some(self.look_at.map_or(at, |look_at| look_at.min(at)));
    }

    /// Begins what there is room for, and goes on with what has rested.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        let now = copies.now.instant;
        if copies.held.unfilled.is_empty() || self.look_at.is_some_and(|at| at > now) {
            return;
        }
        self.look_at = None;
        let wanted: Vec<(PartitionId, Bytes)> =
            copies.held.unfilled.iter().map(|(partition, after)| (*partition, after.clone())).collect();
        for (partition, after) in wanted {
            if copies.ground.stopping || self.fills.len() >= copies.ground.throttle.of(FILLS_MAX) {
                break;
            }
            if has_to_wait(copies.ground, partition) {
                continue;
            }
            // Each partition begins with another owner, so that all of them give.
            let whom = partition.as_index();
            self.fills.entry(partition).or_insert_with(|| Fill {
                after,
                ended: false,
                whom,
                tries: 0,
                looks: 0,
                asked: None,
                until: now,
            });
        }
        let due: Vec<PartitionId> =
            self.fills.iter().filter(|(_, fill)| fill.until <= now).map(|(partition, _)| *partition).collect();
        for partition in due {
            if let Some(fill) = self.fills.get_mut(&partition).filter(|fill| fill.asked.is_some()) {
                // It has not answered.
                (fill.asked, fill.whom, fill.tries) = (None, fill.whom + 1, fill.tries + 1);
            }
            self.go_on(copies, partition);
        }
        let next = self.fills.values().filter(|fill| fill.looks == 0).map(|fill| fill.until).min();
        self.look_by(next.unwrap_or_else(|| now.after(AGAIN)));
    }

    /// Asks for the next page, or ends when there is none.
    fn go_on(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let Some(fill) = self.fills.get_mut(&partition).filter(|fill| fill.looks == 0 && fill.asked.is_none()) else {
            return;
        };
        let others: Vec<u16> = copies.ground.witnesses(partition).collect();
        let is_over = fill.ended || fill.tries >= TRIES_MAX || others.is_empty();
        if is_over || !copies.held.partitions.contains_key(&partition) {
            return self.end(copies, partition);
        }
        let up = |peer: &&u16| copies.ground.peers.is_up(PeerIndex::new(**peer));
        let next = others.iter().cycle().skip(fill.whom % others.len()).take(others.len()).find(up);
        let Some(peer) = next.filter(|_| !has_to_wait(copies.ground, partition)) else {
            // Its place is for one that can go on.
            copies.held.unfilled.insert(partition, fill.after.clone());
            self.fills.remove(&partition);
            return self.look_by(copies.now.instant);
        };
        let (pair, request) = (Pair { partition, peer: *peer }, PageRequest { partition, after: fill.after.clone() });
        let question = copies.ground.ask(copies.now, pair, Kind::Page, &request);
        // A late answer to an earlier question would bring one page twice, and the second would be taken for the end.
        self.asked.retain(|_, of| *of != partition);
        self.asked.insert(question, partition);
        (fill.asked, fill.until) = (Some(PeerIndex::new(*peer)), copies.now.instant.after(PATIENCE));
    }

    /// An owner answered, or could not be asked.
    pub(crate) fn handle_answer(&mut self, copies: &mut Copies<'_>, question: u64, frame: Option<&Frame>) {
        let Some(partition) = self.asked.remove(&question) else { return };
        let Some(fill) = self.fills.get_mut(&partition).filter(|fill| fill.asked.is_some()) else { return };
        fill.asked = None;
        // It was given back since: there is no place for what comes late.
        if !copies.held.partitions.contains_key(&partition) {
            return self.end(copies, partition);
        }
        let now = copies.now.instant;
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::PageReply));
        let Some(reply) = reply.and_then(|frame| PageReply::decode(frame.body.clone()).ok()) else {
            (fill.whom, fill.tries, fill.until) = (fill.whom + 1, fill.tries + 1, now.after(AGAIN));
            return self.look_by(now.after(AGAIN));
        };
        fill.tries = 0;
        // A page that does not rise would never end.
        let rises = reply.items.first().is_none_or(|(key, _)| *key > fill.after)
            && reply.items.windows(2).all(|pair| matches!(pair, [a, b] if a.0 < b.0));
        fill.ended = !reply.more || reply.items.is_empty() || !rises;
        if let Some((last, _)) = reply.items.last().filter(|_| rises) {
            fill.after = last.clone();
        }
        fill.until = now.after(if copies.ground.throttle.is_narrow() {
            copies.ground.throttle.pause(PACE)
        } else {
            Duration::ZERO
        });
        let items = if rises { reply.items } else { Vec::new() };
        for (key, record) in items {
            self.take(copies, partition, key, record);
        }
        self.page_taken(copies, partition);
    }

    /// Joins an item into what is here. One that is damaged, or of another partition, is left to the exchange.
    fn take(&mut self, copies: &mut Copies<'_>, partition: PartitionId, key: Bytes, record: Bytes) {
        let key = ItemKey::from_bytes(key);
        let Some((key, (hash, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else { return };
        if partition_of(hash, copies.ground.view.layout.partition_bits()) != partition {
            return;
        }
        let Ok(item) = open_copy(&address, &record) else { return };
        copies.ground.counters.items_filled += 1;
        copies.ground.counters.bytes_filled += record.len() as u64;
        let (theirs, ticket) = (Held::new(item, record), Ticket::Filling(self.incoming.next()));
        match copies.look((partition, &key, &address), ticket) {
            Looked::Now(copy) => copies.repair(&address, partition, &key, theirs, copy),
            Looked::Later => {
                self.incoming.keep(Incoming { address, theirs });
                if let Some(fill) = self.fills.get_mut(&partition) {
                    fill.looks += 1;
                }
            }
            Looked::Full => {}
        }
    }

    /// What is here of an item that came was read.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        let Some(Incoming { address, theirs }) = self.incoming.take(number) else { return };
        if copies.held.partitions.contains_key(&partition) {
            copies.repair(&address, partition, key, theirs, copy);
        }
        if let Some(fill) = self.fills.get_mut(&partition) {
            fill.looks -= 1;
        }
        self.page_taken(copies, partition);
    }

    /// All that came is here, or is being written: the next page, now or after a rest.
    fn page_taken(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let Some(fill) = self.fills.get(&partition).filter(|fill| fill.looks == 0) else { return };
        let until = fill.until;
        if !fill.ended {
            // With all that it speaks of, or after it.
            copies.held.batch.mutations.push(filled(partition, fill.after.clone()));
        }
        match fill.ended || until <= copies.now.instant {
            true => self.go_on(copies, partition),
            false => self.look_by(until),
        }
    }

    /// The rest is for exchanges.
    fn end(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        self.fills.remove(&partition);
        copies.held.unfilled.remove(&partition);
        if copies.held.partitions.contains_key(&partition) {
            let is_unsure = copies.held.forgotten.contains(&partition) || copies.held.to_doubt.contains(&partition);
            let whole = if is_unsure { FILLED_UNSURE } else { FILLED_WHOLE };
            copies.held.batch.mutations.push(filled(partition, Bytes::from_static(whole)));
        }
        copies.held.notes.extend(pairs_of(copies.ground, partition).map(Note::Disturbed));
        self.look_by(copies.now.instant);
    }
}

/// Whether all who could give a partition are away, or an administrator has paused its move.
fn has_to_wait(ground: &Ground, partition: PartitionId) -> bool {
    let mut givers = ground.witnesses(partition).peekable();
    let are_away = givers.peek().is_some() && !givers.any(|peer| ground.peers.is_up(PeerIndex::new(peer)));
    are_away || ground.view.layout.is_paused() && ground.part(partition) == Part::Guest
}
