//! The exchanges of a shard: begun by schedule, carried out in frames, listings and whole items.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::anti_entropy::{
    Difference, Exchange, Moved, Outcome, Pair, RUNNING_MAX, Schedule, Side, Step, Stretch,
};
use quorate_protocol::merkle::{Listed, Tree};
use quorate_protocol::replica::{ItemKey, ItemPage, ItemRange, KeyKind, PartitionClock, ReadError, ReadId, open_copy};
use quorate_protocol::ring::Part;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::version::Retired;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    CompareReply, CompareRequest, Failure, FailureCode, Frame, KeysReply, KeysRequest, Kind, MergeReply, MergeRequest,
    Reach, ReadReply, ReadRequest, ReadResult, SettleRequest, decode_control,
};
use rand_core::Rng;

use crate::env::{Ground, Now, Questions, Ticket};
use crate::local::{Built, Clocks, Copies, Held, Holdings, LocalCopy, Looked, Note, PAGE_ITEMS, pairs_of};

/// Between the two looks at a leaf: longer than a write is in flight.
const PAUSE: Duration = Duration::from_millis(500);
/// An exchange to which nothing happens for so long is given up.
const PATIENCE: Duration = Duration::from_secs(10);
/// The schedule is looked at this often when nothing else calls for it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Between two steps of an exchange that read or move items, when background work has less than all of its share; the
/// less it has the longer.
const STEP_PACE: Duration = Duration::from_millis(1);
/// For so long what the other owner cannot read may be a disk that fails for a moment. After that it is damage, and
/// counts as compared: two damaged nodes must not wait for each other.
const UNREADABLE_FOR: Duration = Duration::from_secs(15);
/// An owner in doubt for which a move waits is compared with again after so long: it tells nobody when its doubt ends.
const DOUBTFUL_AGAIN: Duration = Duration::from_secs(3);

/// A settlement that is not answered by then is left to the next exchange.
const SETTLED_WITHIN: Duration = Duration::from_secs(5);

/// An exchange under way.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "facts of which any may come with any other")]
struct Running {
    pair: Pair,
    exchange: Exchange,
    deadline: Instant,
    pause_until: Option<Instant>,
    /// Its next step waits so long: the foreground comes first.
    rest_until: Option<Instant>,
    /// Its steps are being taken: what one of them leads to waits for its turn, however many there are.
    driven: bool,
    clocks: Clocks,
    /// This replica, for which somebody waits, had taken the other one's clock before it began.
    has_clock: bool,
    /// The other one may lack acknowledged writes itself.
    with_doubtful: bool,
    /// The other one had no room for something: this replica gets all that it has, but not the other way round.
    is_one_way: bool,
}

/// What an answer will be to.
#[derive(Debug)]
enum Asked {
    Compare { exchange: u64 },
    Keys { exchange: u64 },
    Fetch { exchange: u64, key: ItemKey },
    Give { exchange: u64, key: ItemKey, then: Moved, is_news: bool },
    Settle { pair: Pair, life: u64, clock: PartitionClock, until: Instant },
}

impl Asked {
    /// The exchange that wants to know.
    fn exchange(&self) -> Option<u64> {
        match self {
            Self::Compare { exchange }
            | Self::Keys { exchange }
            | Self::Fetch { exchange, .. }
            | Self::Give { exchange, .. } => Some(*exchange),
            Self::Settle { .. } => None,
        }
    }
}

/// A differing item that waits for this node's copy, to be made the same on both sides.
#[derive(Debug)]
struct Meeting {
    exchange: u64,
    address: Address,
    theirs: Option<Held>,
}

/// The exchanges of a shard, and what they stand on.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    pub(crate) schedule: Schedule,
    running: BTreeMap<u64, Running>,
    asked: BTreeMap<u64, Asked>,
    meetings: Questions<Meeting>,
    /// Pages of items that exchanges wait for ..
    pages: BTreeMap<ReadId, u64>,
    /// .. and the one of a tree that is being built.
    tree_page: Option<ReadId>,
    look_at: Option<Instant>,
    /// Pairs of which one side could not read something, since when.
    unreadable_since: BTreeMap<Pair, Instant>,
    /// Owners whose clock this replica has taken while it is in doubt, and in which life of its own.
    clocked: BTreeMap<Pair, u64>,
}

impl Exchanges {
    /// Has the next page of a tree read, a bounded piece of work at a time.
    fn build_trees(&mut self, copies: &mut Copies<'_>) {
        let unsettled = |partition: PartitionId| copies.held.items.unsettled_items(partition, &copies.ground.view);
        let Some((partition, after)) = copies.held.trees.begin_page(copies.now, unsettled) else { return };
        let id = copies.held.items.next_read();
        let first = Bytes::from_static(&[KeyKind::Item as u8]);
        let range = ItemRange {
            partition,
            from: first,
            after: after.unwrap_or_default(),
            until: None,
            limit: PAGE_ITEMS,
            record_bytes: 0,
        };
        self.tree_page = Some(id);
        copies.storage.items(id, range);
    }

    /// A page of a tree was read.
    fn handle_tree_page(&mut self, copies: &mut Copies<'_>, page: Result<ItemPage, ReadError>) {
        self.tree_page = None;
        copies.ground.counters.unreadable += u64::from(page.is_err());
        let bits = copies.ground.view.layout.partition_bits();
        match copies.held.trees.finish_page(copies.now, page.ok(), bits, &copies.ground.throttle) {
            Built::Partly => {}
            Built::Kept => copies.ground.counters.trees_built += 1,
            Built::Verified => copies.ground.counters.trees_verified += 1,
            Built::Differs(partition, leaves) => {
                copies.ground.counters.rot_found += 1;
                copies.storage.distrust_memory();
                // What is gone without a trace is still in the clock, which would call it obsolete.
                copies.forget_past(partition, Some(&leaves));
            }
        }
        self.look_by(copies.now.instant);
    }

    /// Sets the schedule up: every partition with every other owner.
    pub(crate) fn plan(ground: &mut Ground, held: &mut Holdings) -> Self {
        let now = Instant::from_nanos(0);
        let mut exchanges = Self { look_at: Some(now), ..Self::default() };
        for pair in held.pairs(ground) {
            // No tree was left, or a write came after it: the partition was not stopped cleanly, and goes first.
            let disturbed = !held.trees.is_ready(pair.partition);
            exchanges.schedule.add(pair, now, disturbed);
        }
        for partition in held.partitions.keys() {
            held.trees.want(*partition);
        }
        held.lives.begin(ground.rng.next_u64());
        if ground.config.unverified {
            held.doubt_all(ground);
        }
        exchanges
    }

    /// When the exchanges want to act.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.look_at
    }

    /// A write may have missed an owner: these two are compared soon.
    pub(crate) fn disturb(&mut self, now: Now, pair: Pair) {
        self.schedule.disturb_pair(pair, now.instant);
        self.look_by(now.instant);
    }

    /// Others own the partition, or this node has it no more: what is under way was with those of before.
    pub(crate) fn handle_moved(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let of = |(at, running): (&u64, &Running)| (running.pair.partition == partition).then_some(*at);
        let over: Vec<u64> = self.running.iter().filter_map(of).collect();
        for at in over {
            self.fail_exchange(copies, at);
        }
        self.schedule.remove(partition);
        self.unreadable_since.retain(|pair, _| pair.partition != partition);
        if copies.held.partitions.contains_key(&partition) {
            for pair in pairs_of(copies.ground, partition) {
                self.schedule.add(pair, copies.now.instant, true);
            }
        }
        self.look_by(copies.now.instant);
    }

    /// A peer's link came up or went down.
    pub(crate) fn handle_peer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, up: bool) {
        let number = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        if up {
            self.schedule.disturb(number, copies.now.instant);
            return self.look_by(copies.now.instant);
        }
        let with = |(at, running): (&u64, &Running)| (running.pair.peer == number).then_some(*at);
        let lost: Vec<u64> = self.running.iter().filter_map(with).collect();
        for at in lost {
            self.fail_exchange(copies, at);
        }
    }

    pub(crate) fn look_by(&mut self, at: Instant) {
        self.look_at = Some(self.look_at.map_or(at, |look_at| look_at.min(at)));
    }

    /// Whether the exchanges are to be looked at now.
    pub(crate) fn is_due(&self, now: Now) -> bool {
        self.look_at.is_some_and(|at| at <= now.instant)
    }

    /// Begins what is due, and ends pauses and patience.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        copies.ground.throttle.advance(copies.now.instant);
        self.build_trees(copies);
        self.asked.retain(|_, asked| match asked {
            Asked::Compare { .. } | Asked::Keys { .. } | Asked::Fetch { .. } | Asked::Give { .. } => true,
            Asked::Settle { until, .. } => *until > copies.now.instant,
        });
        let due: Vec<u64> = self.running.keys().copied().collect();
        for number in due {
            let Some(running) = self.running.get_mut(&number) else { continue };
            if running.pause_until.is_some_and(|until| until <= copies.now.instant) {
                running.pause_until = None;
                running.exchange.handle_pause();
                self.drive(copies, number);
            } else if running.rest_until.is_some_and(|until| until <= copies.now.instant) {
                self.drive(copies, number);
            } else if running.deadline <= copies.now.instant {
                self.fail_exchange(copies, number);
            }
        }
        let running_max = copies.ground.throttle.of(RUNNING_MAX);
        while !copies.ground.stopping && self.schedule.running() < running_max {
            let Holdings { unverified, awaited, unfilled, trees, .. } = &*copies.held;
            // One whose tree is being built is compared as soon as there is something to compare.
            let is_ready = |partition| trees.is_ready(partition) && !unfilled.contains_key(&partition);
            let can_be = |pair: Pair| copies.ground.peers.is_up(PeerIndex::new(pair.peer)) && is_ready(pair.partition);
            let urgent = |pair: Pair| unverified.contains_key(&pair.partition) || awaited.contains(&pair);
            let Some(pair) = self.schedule.begin(copies.now.instant, can_be, urgent) else { break };
            self.begin_exchange(copies, pair);
        }
        let (peers, held, stopping) = (&copies.ground.peers, &*copies.held, copies.ground.stopping);
        let is_ready = |partition| held.trees.is_ready(partition) && !held.unfilled.contains_key(&partition);
        let can_be = |pair: Pair| !stopping && peers.is_up(PeerIndex::new(pair.peer)) && is_ready(pair.partition);
        // Where all places are taken, the end of an exchange calls for the next.
        let has_place = self.schedule.running() < running_max;
        let scheduled = has_place.then(|| self.schedule.next_due(can_be)).flatten();
        let wakes = |running: &Running| running.pause_until.or(running.rest_until).unwrap_or(running.deadline);
        let running = self.running.values().map(wakes);
        let next = running.chain(scheduled).chain(copies.held.trees.build_at()).min();
        let latest = copies.now.instant.after(LOOK_EVERY);
        self.look_at = Some(next.map_or(latest, |next| next.min(latest)));
    }

    fn begin_exchange(&mut self, copies: &mut Copies<'_>, pair: Pair) {
        copies.ground.counters.exchanges_begun += 1;
        copies.ground.questions += 1;
        let number = copies.ground.questions;
        let deadline = copies.now.instant.after(PATIENCE);
        let clocks = copies.clocks_before(pair.partition);
        let exchange = Exchange::new();
        let has_clock = self.clocked.get(&pair) == Some(&clocks.our_life);
        let (pause_until, rest_until, driven) = (None, None, false);
        let running = Running {
            pair,
            exchange,
            deadline,
            pause_until,
            rest_until,
            driven,
            clocks,
            has_clock,
            with_doubtful: false,
            is_one_way: false,
        };
        self.running.insert(number, running);
        self.drive(copies, number);
    }

    /// Does what the exchange wants, until it waits for something.
    fn drive(&mut self, copies: &mut Copies<'_>, number: u64) {
        match self.running.get_mut(&number) {
            Some(running) if !running.driven => running.driven = true,
            _ => return,
        }
        loop {
            let Some(running) = self.running.get_mut(&number) else { return };
            running.deadline = copies.now.instant.after(PATIENCE);
            let pair = running.pair;
            if let Some(until) = running.rest_until.filter(|until| *until > copies.now.instant) {
                running.driven = false;
                return self.look_by(until);
            }
            running.rest_until = None;
            let Some(step) = running.exchange.next_step() else {
                running.driven = false;
                return;
            };
            if copies.ground.throttle.is_narrow() && matches!(step, Step::Move(_) | Step::List(..)) {
                running.rest_until = Some(copies.now.instant.after(copies.ground.throttle.pause(STEP_PACE)));
            }
            match step {
                Step::Compare(inner) => {
                    let clock = running.clocks.fingerprint();
                    let root = copies.held.trees.get(pair.partition).map_or(0, Tree::root);
                    let request = CompareRequest { partition: pair.partition, clock, root, inner };
                    let asked = Asked::Compare { exchange: number };
                    let question = copies.ground.ask(copies.now, pair, Kind::Compare, &request);
                    self.asked.insert(question, asked);
                }
                Step::Pause => {
                    let until = copies.now.instant.after(PAUSE);
                    running.pause_until = Some(until);
                    self.look_by(until);
                }
                Step::List(leaf, after) => {
                    let id = copies.held.items.next_read();
                    let range = copies.leaf(pair.partition, leaf, after);
                    self.pages.insert(id, number);
                    copies.storage.items(id, range);
                }
                Step::Match(Stretch { leaf, after, until, hash }) => {
                    let request = KeysRequest { partition: pair.partition, leaf, after, until, hash };
                    let asked = Asked::Keys { exchange: number };
                    let question = copies.ground.ask(copies.now, pair, Kind::Keys, &request);
                    self.asked.insert(question, asked);
                }
                Step::Move(difference) => self.move_item(copies, number, pair, difference),
                Step::Done(outcome) => {
                    self.end_exchange(copies, number, outcome);
                    return;
                }
            }
        }
    }

    fn move_item(&mut self, copies: &mut Copies<'_>, number: u64, pair: Pair, difference: Difference) {
        copies.ground.counters.differences += 1;
        let key = ItemKey::from_bytes(difference.key);
        let Some((key, (_, address))) = key.and_then(|key| Some((key.clone(), key.parts()?))) else {
            return self.moved(copies, number, Moved::Failed);
        };
        if difference.theirs {
            let request = ReadRequest { address, wanted: Vec::new() };
            let asked = Asked::Fetch { exchange: number, key };
            let question = copies.ground.ask(copies.now, pair, Kind::Read, &request);
            self.asked.insert(question, asked);
            return;
        }
        self.exchange_with_copy(copies, number, pair.partition, &key, &address, None);
    }

    fn exchange_with_copy(
        &mut self,
        copies: &mut Copies<'_>,
        number: u64,
        partition: PartitionId,
        key: &ItemKey,
        address: &Address,
        theirs: Option<Held>,
    ) {
        let ticket = Ticket::Exchange(self.meetings.next());
        match copies.look((partition, key, address), ticket) {
            Looked::Now(copy) => self.exchange_item(copies, number, address, partition, key, theirs, copy),
            Looked::Later => {
                self.meetings.keep(Meeting { exchange: number, address: address.clone(), theirs });
            }
            Looked::Full => self.moved(copies, number, Moved::Failed),
        }
    }

    /// This node's copy of a differing item was read late.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        let Some(Meeting { exchange, address, theirs }) = self.meetings.take(number) else { return };
        self.exchange_item(copies, exchange, &address, partition, key, theirs, copy);
    }

    /// This node's copy of a differing item is at hand: what the other side has is joined into it, and what the other
    /// side lacks is sent there.
    #[expect(clippy::too_many_arguments, reason = "an item, and on whose behalf")]
    fn exchange_item(
        &mut self,
        copies: &mut Copies<'_>,
        number: u64,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Option<Held>,
        copy: LocalCopy,
    ) {
        // Rot is repaired by its own way; this exchange cannot say that the two agree.
        let Ok(ours) = copy else { return self.moved(copies, number, Moved::Unreadable) };
        let is_news = self.is_news(number, ours.as_ref(), theirs.as_ref());
        let (theirs, retired) = match theirs {
            Some(theirs) => {
                let (theirs, retired) = copies.without_obsolete((partition, key), ours.as_ref(), theirs);
                (Some(theirs), retired)
            }
            None => (None, Retired::default()),
        };
        // What is left of theirs once the obsolete is out is not what they have.
        let their_item = theirs.as_ref().filter(|_| retired.versions == 0).map(|theirs| theirs.item.clone());
        let joined = theirs.and_then(|theirs| match (self.running.get(&number), &ours) {
            // Twins wait until that is out: what was reaped there would seem to have replaced them, and be taken back
            // (`has_lost_a_write`).
            (Some(running), Some(ours)) if running.clocks.is_refused(&ours.item, &theirs.item) => {
                copies.joined_beside_twins(address, Some(ours), theirs)
            }
            _ => copies.joined((partition, key, address), ours.as_ref(), theirs),
        });
        let pair = self.running.get(&number).map(|running| running.pair);
        // What it comes to once the other side has all of it.
        let mut then = Moved::Equal;
        if let Some(joined) = &joined {
            let before = ours.as_ref().map_or(0, |held| held.record.len());
            let takes_over = pair.is_some_and(|pair| copies.awaits(pair)) && !is_leaving(copies, partition);
            match copies.check_room_for_merge(before, joined.record.len()) {
                Ok(()) => copies.store(partition, key, ours.as_ref(), joined.clone()),
                // Nobody is to rely on a replica that had no room for it.
                Err(_) if takes_over || copies.doubts(partition) => return self.moved(copies, number, Moved::Failed),
                // What it has is given to others all the same.
                Err(_) => then = Moved::Unreadable,
            }
        }
        let Some(held) = joined.or(ours) else {
            // Nothing is here, and what they have is obsolete: they find that out when they give it to us.
            let moved = if retired.versions > 0 { Moved::Obsolete } else { Moved::Equal };
            return self.moved(copies, number, moved);
        };
        if Some(&held.item) == their_item.as_ref() {
            return self.moved(copies, number, then);
        }
        let Some(pair) = pair else { return };
        let request = MergeRequest { address: address.clone(), record: held.record };
        let asked = Asked::Give { exchange: number, key: key.clone(), then, is_news };
        copies.ground.counters.items_given += 1;
        let question = copies.ground.ask(copies.now, pair, Kind::Merge, &request);
        self.asked.insert(question, asked);
    }

    /// Whether the other side's clock covers no version that only this side has. Any other may be obsolete, and who has
    /// no room for the rest of the item does not say so.
    fn is_news(&self, number: u64, ours: Option<&Held>, theirs: Option<&Held>) -> bool {
        let clocks = self.running.get(&number).map(|running| &running.clocks);
        let Some((_, clock)) = clocks.and_then(|clocks| clocks.theirs.as_ref()) else { return false };
        let mut dots = ours.iter().flat_map(|held| held.item.versions()).map(|version| version.dot);
        dots.all(|dot| !clock.covers(dot) || theirs.is_some_and(|held| held.item.knows(dot)))
    }

    /// The other side has no room for an item. Who catches up goes on, for it only has to take, and may be there to
    /// relieve that very disk. Who leaves has to give.
    fn go_one_way(&mut self, copies: &Copies<'_>, number: u64, then: Moved) -> Moved {
        let Some(running) = self.running.get_mut(&number) else { return Moved::Failed };
        let (pair, held) = (running.pair, &*copies.held);
        // Only where it is going to count: all that the other one lacks is sent in vain.
        let ends_doubt = held.unverified.get(&pair.partition).is_some_and(|waiting| waiting.contains(&pair.peer));
        let counts = ends_doubt || held.awaited.contains(&pair) && !running.with_doubtful;
        running.is_one_way = true;
        if counts && !is_leaving(copies, pair.partition) { then } else { Moved::Failed }
    }

    /// A peer answered, or could not be asked.
    pub(crate) fn handle_answer(&mut self, copies: &mut Copies<'_>, question: u64, frame: Option<&Frame>) {
        let Some(asked) = self.asked.remove(&question) else { return };
        let kind = frame.and_then(Frame::kind);
        let body = || frame.map(|frame| frame.body.clone()).unwrap_or_default();
        match asked {
            Asked::Compare { exchange } => {
                let reply = (kind == Some(Kind::CompareReply)).then(|| CompareReply::decode(body()).ok()).flatten();
                let Some(reply) = reply.filter(|reply| reply.ready) else {
                    return self.fail_exchange(copies, exchange);
                };
                let Some(running) = self.running.get_mut(&exchange) else { return };
                running.with_doubtful |= reply.unverified;
                match copies.held.trees.get(running.pair.partition).filter(|_| running.clocks.hear(&reply)) {
                    Some(ours) => running.exchange.handle_sums(ours, &reply.sums),
                    None => running.exchange.fail(),
                }
                self.drive(copies, exchange);
            }
            Asked::Keys { exchange } => {
                let reply = (kind == Some(Kind::KeysReply)).then(|| KeysReply::decode(body()).ok()).flatten();
                let Some(reply) = reply else { return self.fail_exchange(copies, exchange) };
                match reply.reach {
                    Reach::All => self.listed(copies, exchange, Side::Theirs, reply.items, false),
                    Reach::More => self.listed(copies, exchange, Side::Theirs, reply.items, true),
                    Reach::Same => self.matched(copies, exchange),
                }
            }
            Asked::Fetch { exchange, key } => {
                let reply = (kind == Some(Kind::ReadReply)).then(|| ReadReply::decode(body()).ok()).flatten();
                let parts = key.parts().map(|(_, address)| address);
                let partition = self.running.get(&exchange).map(|running| running.pair.partition);
                let (Some(address), Some(partition)) = (parts, partition) else { return };
                let theirs = match reply.map(|reply| reply.result) {
                    Some(ReadResult::Absent) => None,
                    Some(ReadResult::Found(record)) => match open_copy(&address, &record) {
                        Ok(item) => Some(Held::new(item, record)),
                        Err(_) => return self.moved(copies, exchange, Moved::Failed),
                    },
                    Some(ReadResult::Unreadable) => return self.moved(copies, exchange, Moved::Unreadable),
                    // The whole item was asked for.
                    Some(ReadResult::Head(_) | ReadResult::Part(_)) | None => {
                        return self.moved(copies, exchange, Moved::Failed);
                    }
                };
                copies.ground.counters.items_fetched += 1;
                self.exchange_with_copy(copies, exchange, partition, &key, &address, theirs);
            }
            Asked::Give { exchange, key, then, is_news } => {
                let reply = (kind == Some(Kind::MergeReply)).then(|| MergeReply::decode(body()).ok()).flatten();
                let refused = reply.map(|reply| reply.refused).unwrap_or_default();
                let partition = self.running.get(&exchange).map(|running| running.pair.partition);
                let noted = partition.filter(|_| refused.all).map(|partition| copies.note_refused(partition, &key));
                let failure = (kind == Some(Kind::Error)).then(|| decode_control::<Failure>(&body(), "error").ok());
                let moved = match (kind, failure.flatten().map(|failure| failure.code)) {
                    // An exchange after which nobody would know that this is doubtful must not count.
                    (Some(Kind::MergeReply), _) if noted == Some(false) => Moved::Failed,
                    (Some(Kind::MergeReply), _) if refused.any && then == Moved::Equal => Moved::Obsolete,
                    (Some(Kind::MergeReply), _) => then,
                    (_, Some(FailureCode::DiskFull)) if is_news => self.go_one_way(copies, exchange, then),
                    (_, Some(FailureCode::Unreadable)) => Moved::Unreadable,
                    _ => Moved::Failed,
                };
                self.moved(copies, exchange, moved);
            }
            Asked::Settle { pair, life, clock, .. } => {
                // The other side has joined this one's clock, so it was the same all the time: its own is joined here,
                // unless a record was lost since. That clock covers it.
                if kind == Some(Kind::Settled) && life == copies.held.lives.of(pair.partition) {
                    copies.join_clock(pair.partition, &clock);
                    if copies.awaits(pair) {
                        self.clocked.insert(pair, copies.held.lives.of(pair.partition));
                        self.schedule.disturb_pair(pair, copies.now.instant);
                        self.look_by(copies.now.instant);
                    }
                }
            }
        }
    }

    /// Takes a page of items: of a tree, or one that an exchange waits for.
    pub(crate) fn handle_page(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.tree_page == Some(id) {
            return self.handle_tree_page(copies, page);
        }
        let Some(number) = self.pages.remove(&id) else { return };
        match page {
            Err(_) => self.fail_exchange(copies, number),
            Ok(page) => {
                let items = page.items.into_iter().map(|Listed { key, hash, .. }| (key, hash)).collect();
                self.listed(copies, number, Side::Ours, items, page.more);
            }
        }
    }

    fn listed(&mut self, copies: &mut Copies<'_>, number: u64, side: Side, items: Vec<(Bytes, u64)>, more: bool) {
        if let Some(running) = self.running.get_mut(&number) {
            running.exchange.handle_items(side, items, more);
            self.drive(copies, number);
        }
    }

    /// The other side has the same items in a stretch.
    fn matched(&mut self, copies: &mut Copies<'_>, number: u64) {
        if let Some(running) = self.running.get_mut(&number) {
            running.exchange.handle_match();
            self.drive(copies, number);
        }
    }

    fn moved(&mut self, copies: &mut Copies<'_>, number: u64, moved: Moved) {
        if let Some(running) = self.running.get_mut(&number) {
            running.exchange.handle_moved(moved);
            self.drive(copies, number);
        }
    }

    fn fail_exchange(&mut self, copies: &mut Copies<'_>, number: u64) {
        if let Some(running) = self.running.get_mut(&number) {
            running.exchange.fail();
            // What is over does not rest: its pair may be compared anew at once.
            running.rest_until = None;
            self.drive(copies, number);
        }
    }

    /// A replica in doubt was made equal to another owner's: once all that it got is safe, that counts.
    pub(crate) fn believe(&mut self, copies: &mut Copies<'_>, pair: Pair, outcome: Outcome, with_doubtful: bool) {
        if with_doubtful && copies.held.awaited.contains(&pair) {
            self.schedule.hasten(pair, copies.now.instant.after(DOUBTFUL_AGAIN));
        }
        if !self.waits_for_disk(copies.now, pair, outcome) {
            copies.when_all_is_safe(pair, with_doubtful);
        }
    }

    /// Whether the other owner's disk may yet say what it could not say now. A replica that lost its copies is not to
    /// be believed before: what the other one confirmed may be just there.
    fn waits_for_disk(&mut self, now: Now, pair: Pair, outcome: Outcome) -> bool {
        if !matches!(outcome, Outcome::Completed { unreadable: 1.., .. }) {
            self.unreadable_since.remove(&pair);
            return false;
        }
        let since = *self.unreadable_since.entry(pair).or_insert(now.instant);
        let waits = now.instant.since(since) < UNREADABLE_FOR;
        if waits {
            // By then the back-off is as long again, and a move waits so at each of its stages.
            self.schedule.hasten(pair, since.after(UNREADABLE_FOR));
        }
        waits
    }

    fn end_exchange(&mut self, copies: &mut Copies<'_>, number: u64, outcome: Outcome) {
        let Some(Running { pair, clocks, exchange, has_clock, with_doubtful, is_one_way, .. }) =
            self.running.remove(&number)
        else {
            return;
        };
        // The other owner finds the same in its own exchange, and looks at its own disk.
        if exchange.has_found_damage() {
            copies.held.trees.verify(pair.partition);
        }
        self.asked.retain(|_, asked| asked.exchange() != Some(number));
        let agrees = !is_one_way && matches!(outcome, Outcome::Completed { unreadable: 0, obsolete: 0, .. });
        let jitter = u32::try_from(copies.ground.rng.next_u64() & 1_023).unwrap_or(0);
        self.schedule.finish(pair, agrees, copies.now.instant, jitter);
        self.look_by(copies.now.instant);
        if outcome == Outcome::Failed {
            copies.ground.counters.exchanges_failed += 1;
            return;
        }
        copies.ground.counters.exchanges_completed += 1;
        // Until this replica has the other one's clock it takes whatever comes late, and what was reaped long ago among
        // it. So it is believed after an exchange that began with that clock; where the two cannot settle, because a
        // copy is unreadable, nobody waits for it.
        let is_settled = has_clock || clocks.theirs.as_ref().is_none_or(|(_, theirs)| *theirs == clocks.ours);
        let can_settle = matches!(outcome, Outcome::Completed { unreadable: 0, .. });
        if copies.awaits(pair) && (is_settled || !can_settle) {
            self.clocked.remove(&pair);
            copies.held.notes.push(Note::Agreed { pair, outcome, with_doubtful });
        }
        // What was refused as obsolete is covered by the clock that refused it, so it is in nobody's way. Waiting for
        // it could take for ever: two owners that lost their clocks and hold what all others have reaped need clocks
        // again before either can end it.
        if can_settle {
            self.settle(copies, pair, clocks, is_one_way);
        }
    }

    /// An exchange left both sides equal, but for what one of them knows to be obsolete, or had no room for.
    fn settle(&mut self, copies: &mut Copies<'_>, pair: Pair, clocks: Clocks, is_one_way: bool) {
        let Some((life, theirs)) = clocks.theirs else { return };
        if theirs == clocks.ours || clocks.our_life != copies.held.lives.of(pair.partition) {
            return;
        }
        // This clock would call obsolete what they had no room for. They only say that they have lost nothing since.
        let ours = if is_one_way { PartitionClock::default() } else { clocks.ours };
        let request = SettleRequest { partition: pair.partition, life, clock: ours.to_record(0) };
        let until = copies.now.instant.after(SETTLED_WITHIN);
        let asked = Asked::Settle { pair, life: clocks.our_life, clock: theirs, until };
        let question = copies.ground.ask(copies.now, pair, Kind::Settle, &request);
        self.asked.insert(question, asked);
    }
}

/// Whether this node gives its copy of a partition away, to drop it then.
fn is_leaving(copies: &Copies<'_>, partition: PartitionId) -> bool {
    copies.ground.part(partition) == Part::Leaving
}
