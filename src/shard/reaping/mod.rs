//! Reaping (I8 and I13): a tombstone, or an entry of a past, goes once nothing old can bring its item back.
//!
//! ```text
//!   queue -> own copies read, fsynced
//!     -> Confirm (key, record's hash, past) to all other owners
//!          all Obsolete                    -> what is here is dropped: it was reaped everywhere else
//!          all Same or Obsolete
//!            -> Confirm to all other members: no hint for one of the items? who mints for the partition?
//!            -> Reap to all owners, and here: removed, or stripped, if the record is still the one that was confirmed
//!          anything else, or silence       -> blocked; an exchange, and later again
//! ```
//!
//! *Why nothing comes back.* An owner answers `Same` only when its record is fsynced and its clock covers *every* dot
//! of each of the item's actors up to the item's entry, with no gap. So afterwards an old version of the item, from
//! a late frame, a hint or a backup, meets a clock at each owner that covers it and a copy that does not know it: that
//! is what obsolete means (`ShardContext::without_obsolete`), and it is refused. Without the demand for no gap a dot
//! that no owner ever saw, because its successor overtook it, could arrive later and pass for new. An item with such a
//! gap stays as it is, for ever if the write below it was lost with its coordinator: a tombstone too many is no harm.
//! The one exception follows.
//!
//! *What is left over.* A copy that has missed its reaping may take a late write into its past, and come to a gap so.
//! The others refuse it by its versions, and by these alone they are asked about it: they would never cover the rest,
//! and it would stay, a deleted value too. A value is dropped as any other; a tombstone when no member keeps a hint
//! that it would have to meet. The price: should that late write come once more, in a frame, it passes for new, as it
//! would have a moment later; and an owner that loses a tombstone behind a gap without noticing refuses it as if it
//! were reaped, so that the others drop theirs. The others do not take the tombstone back instead: it need not be the
//! item's last one, and what replaced it would then look like a write that they have lost.
//!
//! *Why a value stays.* An item with a value is dropped only by the node that holds it, only after another owner
//! refused it, and only when *all* other owners say `Obsolete`, but for those who are taking over and not sure yet. An
//! owner that lost a record without noticing says so too, but an owner that counts (I4) and still holds the same
//! record contradicts it: then the record is sent back to the one that refused it, marked as contested, and stored
//! there. Of several that came back with old disks none is a witness for the others: there it is enough that one owner
//! that counts says `Obsolete`, and none says otherwise. An owner that is gone for ever is not asked.
//!
//! *Why a new value stays.* In a last-writer-wins table a value that is written after the item was reaped must have a
//! later stamp than the tombstone had, for an owner that has not reaped it yet lets the later one win. Nobody remembers
//! that stamp by then but the clock on the wall: so an owner confirms such a tombstone only when its own clock is past
//! the stamp by as much as clocks may be apart, or jump, and as a request may have waited (`requests::lww`).
//! Where one owner has reaped it all the same, by a table or a clock that has changed since, two others wait as long:
//! one of them that let it go would stamp its writes below what the other still has.
//!
//! *Crashes.* An owner that missed the last step keeps its tombstone; the others call it obsolete in that owner's own
//! round, which ends it. An owner that loses its removal with its power has the tombstone again, and no less.
//!
//! Stripping takes entries of actors that mint in no running process, as all members said, after the same
//! confirmation. A client's older context brings them back with its next write; they are stripped again.
//!
//! *Caveats.* One round at a time in a shard, one partition a round. A round asks every member, so in a cluster of
//! thousands of nodes it is the batch of 256 items that makes it cheap. The queue is not kept over a restart: a scan in
//! the background finds its items again. A replica that has lost records forgets its clock for their leaves of the
//! tree, or for all where it cannot say which. There it may take a late frame of a reaped item in until its exchanges
//! have settled. The others refuse it, and it is dropped; until then a sloppy read that this replica coordinates shows
//! it. Two owners that both have forgotten that leaf may be each other's witness, and then the value stays. A hint may
//! reach its keeper after that has said it has none. No owner takes it; but until it is delivered, a sloppy read shows
//! it where the coordinator has no clock that counts, just as it would have while the hint blocked the round.

mod confirm;
mod remove;
mod round;
mod scan;
pub(super) use confirm::Confirms;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::types::limits::VECTOR_ENTRIES_KEPT;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::version::{Siblings, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    ConfirmReply, ConfirmRequest, Confirmed, Frame, Kind, REAPING_ITEMS_MAX, ReapRequest, Reapable, Reaped,
};

use self::remove::{End, is_stamp_near};
use self::round::{ReapingRound, RoundStage, Ruling, Weighed};
use self::scan::Scan;
use crate::env::{InjectedBug, ShardEnv, Ticket, TicketTable};
use crate::local::{Candidate, LocalCopy, LocalRead, LocalState, ShardContext, ShardEvent, latch_full_error};

/// A round to which nothing happens for so long is given up.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(50);

/// What this node's copy of an item is looked at for.
#[derive(Debug)]
enum LocalReadPurpose {
    /// To see whether it may be reaped.
    Weigh { round: u64 },
    /// To end it, if it is still what was confirmed.
    End { hash: u64, end: End },
}

/// All that a shard has to reap.
#[derive(Debug, Default)]
pub(crate) struct Reaping {
    round: Option<ReapingRound>,
    looks: TicketTable<LocalReadPurpose>,
    /// Which round each question to a peer belongs to.
    asked: BTreeMap<u64, u64>,
    next: u64,
    not_before: Option<Instant>,
    pub(crate) scan: Scan,
}

impl Reaping {
    /// Whether a peer was asked this.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.asked.contains_key(&rpc_id)
    }

    /// Forgets what the peers of rounds that are over were asked.
    pub(crate) fn forget_asked(&mut self) {
        let round = self.round.as_ref().map(|round| round.number);
        self.asked.retain(|_, number| Some(*number) == round);
    }

    /// Whether another owner refused something of a partition that was not looked at well enough yet.
    pub(crate) fn has_refused(&self, local: &LocalState, partition: PartitionId) -> bool {
        let asked = self.round.as_ref().filter(|round| round.partition == partition);
        asked.is_some_and(ReapingRound::has_refused) || local.reapable.has_refused(partition)
    }

    /// Items of the round that is under way.
    pub(crate) fn in_round(&self) -> usize {
        self.round.as_ref().map_or(0, |round| round.items.len())
    }

    /// Whether the round that is under way is of this partition.
    pub(crate) fn is_at(&self, partition: PartitionId) -> bool {
        self.round.as_ref().is_some_and(|round| round.partition == partition)
    }

    /// Others own the partition: what was asked of those of before is over.
    pub(crate) fn handle_ownership_change(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        if self.is_at(partition) {
            self.block_round(cx, "moved");
        }
    }

    /// When reaping wants to act.
    pub(crate) fn next_wake(&self, env: &ShardEnv, local: &LocalState) -> Option<Instant> {
        if env.stopping {
            return None;
        }
        let round = match &self.round {
            Some(round) => Some(round.deadline),
            None => local.reapable.next_due().map(|due| self.not_before.map_or(due, |at| at.max(due))),
        };
        round.into_iter().chain(self.scan.next_wake(local)).min()
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if cx.env.stopping {
            return;
        }
        self.scan.handle_tick(cx);
        if self.round.as_ref().is_some_and(|round| round.deadline <= cx.now.instant) {
            self.block_round(cx, "silent");
        }
        while self.round.is_none() && self.not_before.is_none_or(|at| at <= cx.now.instant) {
            let Some((partition, items)) = cx.local.reapable.take(cx.now.instant, REAPING_ITEMS_MAX) else {
                return;
            };
            self.begin_round(cx, partition, items);
        }
    }

    /// A peer's link came up: what was blocked by it may go on. One that went down leaves a round without its answer.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let number = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        if up {
            cx.local.reapable.stir(cx.now.instant);
        } else if self.round.as_ref().is_some_and(|round| round.waiting.contains(&number)) {
            self.block_round(cx, "unreachable");
        }
    }

    /// Whom a node asks that has a copy of a partition, and is not one of those who have all of it: the owners that
    /// have, as far as they answer. None for one of these.
    fn witnesses(cx: &ShardContext<'_>, partition: PartitionId) -> Option<Vec<u16>> {
        let (owners, me) = (cx.env.owners(partition), cx.env.view.my_index());
        let current = owners.current();
        if owners.slot_of(me).is_some_and(|slot| current.contains(slot)) {
            return None;
        }
        let peers = owners.slots().filter(|slot| current.contains(*slot)).map(|slot| owners.peer(slot));
        Some(peers.filter(|peer| cx.env.peers.is_up(*peer)).map(PeerIndex::as_u16).collect())
    }

    /// Whom a settled owner asks about what was refused. Not those who are gone, while another is left: the move that
    /// replaces them waits for the answer. The price, as with two copies: where the only judge has lost a record
    /// without noticing, nobody contradicts it.
    fn judges(env: &ShardEnv, partition: PartitionId) -> Vec<u16> {
        let left: Vec<u16> = env.remaining_owners(partition).collect();
        if left.is_empty() { env.other_owners(partition) } else { left }
    }

    /// Whether this node itself keeps hints for a partition: from before it owned it.
    fn keeps_hints(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
        cx.local.hints.count_of(partition) > 0 && !cx.env.has_bug(InjectedBug::ReapDespiteHints)
    }

    fn begin_round(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, mut items: Vec<(ItemKey, Candidate)>) {
        self.not_before = Some(cx.now.instant.after(cx.env.throttle.pause(PAUSE)));
        let witnesses = Self::witnesses(cx, partition);
        if witnesses.is_some() {
            // What may be reaped is for those who have all of it. It is looked for again when this node is one of them.
            items.retain(|(_, candidate)| candidate.refused && !cx.env.has_bug(InjectedBug::KeepReaped));
        }
        self.next += 1;
        let number = self.next;
        let mut round = ReapingRound {
            number,
            partition,
            stage: RoundStage::Reading,
            reading: items.len() + 1,
            items: BTreeMap::new(),
            waiting: BTreeSet::new(),
            actors: BTreeSet::new(),
            is_hinted: false,
            deadline: cx.now.instant.after(PATIENCE),
        };
        let refused = items.iter().any(|(_, candidate)| candidate.refused);
        let mut places = Vec::with_capacity(items.len());
        for (key, candidate) in items {
            let Some((_, address)) = key.parts() else { continue };
            let (item, answers) = (Siblings::default(), BTreeMap::new());
            let weighed = Weighed { candidate, hash: 0, item, is_near: false, is_left_over: false, answers };
            round.items.insert(key.clone(), weighed);
            places.push((key, address));
        }
        round.reading = places.len() + 1;
        cx.env.counters.reaping_rounds += 1;
        self.round = Some(round);
        // Without all members nothing is reaped, and without all owners nothing is dropped: not a byte is read or sent.
        let is_up = |peer: &u16| cx.env.peers.is_up(PeerIndex::new(*peer));
        let are_there = match &witnesses {
            // So many that the others make no quorum, or all that are left.
            Some(witnesses) => {
                let left = cx.env.coordinators(partition).filter(|peer| !cx.env.is_gone(*peer)).count();
                witnesses.len() * 2 > cx.env.owners(partition).current().count() || witnesses.len() >= left.max(1)
            }
            None if refused => Self::judges(cx.env, partition).iter().all(is_up),
            None => Self::others(cx).iter().all(is_up),
        };
        if !are_there {
            return self.block_round(cx, "unreachable");
        }
        if !refused && Self::keeps_hints(cx, partition) {
            return self.block_round(cx, "hints");
        }
        for (key, address) in &places {
            let ticket = Ticket::Reaping(self.looks.next_id());
            match cx.read_local((partition, key, address), ticket) {
                LocalRead::Ready(copy) => self.weigh(cx, number, key, copy),
                LocalRead::Pending => self.looks.insert(LocalReadPurpose::Weigh { round: number }),
                LocalRead::QueueFull => {
                    // So many wait for it that it is being written.
                    self.weigh(cx, number, key, Err(latch_full_error()));
                    cx.schedule_reap(partition, key);
                }
            }
        }
        self.item_weighed(cx, number);
    }

    /// This node's copy was read later than a round asked for it.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        match self.looks.remove(number) {
            Some(LocalReadPurpose::Weigh { round }) => self.weigh(cx, round, key, copy),
            Some(LocalReadPurpose::End { hash, end }) => end.carry_out(cx, (partition, key), hash, copy),
            None => {}
        }
    }

    /// This node's copy of a candidate is at hand.
    fn weigh(&mut self, cx: &mut ShardContext<'_>, number: u64, key: &ItemKey, copy: LocalCopy) {
        let unproven = Self::reaps_unproven(cx);
        let near = copy.as_ref().is_ok_and(|copy| is_stamp_near(cx, key, copy.as_ref()));
        let Some(round) = self.round.as_mut().filter(|round| round.number == number) else { return };
        let partition = round.partition;
        let Some(mut weighed) = round.items.remove(key) else { return };
        let clock = cx.local.partitions.get(&partition).map(Partition::clock);
        match (copy, clock) {
            // Not for ever, perhaps; while it lasts nobody is asked about it.
            (Err(_), _) => {
                *cx.env.counters.reaping_blocked.entry("unreadable").or_default() += 1;
                let candidate = Candidate { gap: true, ..weighed.candidate.unanswered() };
                cx.local.reapable.again(cx.now.instant, partition, key.clone(), candidate);
            }
            // What another owner refused is asked about all the same: it was reaped, perhaps by clocks that are right
            // again, and this node is not believed before that is known.
            (Ok(Some(_)), Some(_)) if near && !weighed.candidate.refused => {
                let candidate = Candidate { gap: true, ..weighed.candidate };
                cx.local.reapable.wait(cx.now.instant.after(cx.env.config.skew_max), partition, key.clone(), candidate);
            }
            (Ok(Some(stored)), Some(clock)) => {
                let item = stored.item;
                let wanted =
                    weighed.candidate.refused || item.is_deleted() || item.vector().len() > VECTOR_ENTRIES_KEPT;
                let whole = clock.covers_past(&item.context());
                weighed.hash = item_hash(key.as_bytes(), &stored.record);
                let is_refused = weighed.candidate.refused && !item.versions().is_empty();
                weighed.is_left_over = is_refused && !whole && !cx.env.has_bug(InjectedBug::AskByWholePast);
                weighed.item = item;
                weighed.candidate.gap = false;
                weighed.is_near = near;
                if wanted && (whole || weighed.candidate.refused || unproven) {
                    round.items.insert(key.clone(), weighed);
                } else if wanted {
                    *cx.env.counters.reaping_blocked.entry("gap").or_default() += 1;
                    let candidate = Candidate { gap: true, ..weighed.candidate };
                    cx.local.reapable.again(cx.now.instant, partition, key.clone(), candidate);
                }
            }
            // What is gone is nothing to reap.
            (Ok(_), _) => {}
        }
        self.item_weighed(cx, number);
    }

    fn item_weighed(&mut self, cx: &mut ShardContext<'_>, number: u64) {
        let Some(round) = self.round.as_mut().filter(|round| round.number == number) else { return };
        round.reading = round.reading.saturating_sub(1);
        if round.reading > 0 {
            return;
        }
        if round.items.is_empty() {
            self.round = None;
            return;
        }
        round.stage = RoundStage::Safe;
        round.deadline = cx.now.instant.after(PATIENCE);
        cx.notify_when_fsynced(Ticket::Reaping(number));
    }

    /// What this node has of the items is fsynced: the other owners are asked.
    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, number: u64) {
        let Some(round) = &mut self.round else { return };
        if round.number != number || round.stage != RoundStage::Safe {
            return;
        }
        (round.stage, round.deadline) = (RoundStage::Owners, cx.now.instant.after(PATIENCE));
        let partition = round.partition;
        let items = round.reapable();
        let witnesses = Self::witnesses(cx, partition);
        let mut owners = witnesses.unwrap_or_else(|| match round.has_refused() {
            true => Self::judges(cx.env, partition),
            false => cx.env.other_owners(partition),
        });
        match cx.env.injected_bug() {
            Some(InjectedBug::StripUnproven) => owners.clear(),
            Some(InjectedBug::ReapTooEarly) => drop(owners.pop()),
            Some(InjectedBug::ReapBySettledCrew) => {
                owners.retain(|peer| cx.env.coordinators(partition).any(|current| current.as_u16() == *peer));
            }
            _ => {}
        }
        self.ask_round(cx, owners, items);
    }

    /// Whether a round goes on with what its own clock does not cover: a broken rule.
    fn reaps_unproven(cx: &ShardContext<'_>) -> bool {
        let rules = [
            InjectedBug::ReapTooEarly,
            InjectedBug::ReapDespiteHints,
            InjectedBug::TakeObsoleteBack,
            InjectedBug::StripUnproven,
        ];
        cx.env.injected_bug().is_some_and(|bug| rules.contains(&bug))
    }

    /// All members but this node.
    fn others(cx: &ShardContext<'_>) -> Vec<u16> {
        match cx.env.injected_bug() {
            // It is not asked, so it need not be there.
            Some(InjectedBug::ReapTooEarly | InjectedBug::StripUnproven) => Vec::new(),
            _ => cx.env.view.others().map(PeerIndex::as_u16).collect(),
        }
    }

    /// Asks the peers of a stage; goes on at once when there are none.
    fn ask_round(&mut self, cx: &mut ShardContext<'_>, peers: Vec<u16>, items: Vec<Reapable>) {
        let Some(round) = &mut self.round else { return };
        let (number, partition) = (round.number, round.partition);
        round.waiting = peers.iter().copied().collect();
        if peers.is_empty() {
            return self.stage_over(cx);
        }
        if !peers.iter().all(|peer| cx.env.peers.is_up(PeerIndex::new(*peer))) {
            return self.block_round(cx, "unreachable");
        }
        let request = ConfirmRequest { partition, items };
        for peer in peers {
            let pair = ExchangePair { partition, peer };
            let rpc_id = cx.env.send_rpc(cx.now, pair, Kind::Confirm, &request);
            self.asked.insert(rpc_id, number);
        }
    }

    /// A peer answered, or could not.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        rpc_id: u64,
        frame: Option<&Frame>,
    ) {
        let Some(number) = self.asked.remove(&rpc_id) else { return };
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::ConfirmReply));
        let reply = reply.and_then(|frame| ConfirmReply::decode(frame.body.clone()).ok());
        let peer = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        let Some(round) = self.round.as_mut().filter(|round| round.number == number) else { return };
        // An answer that lay in the inbox of a process that slept is too old to be acted on.
        if !round.waiting.remove(&peer) || round.deadline <= cx.now.instant {
            return;
        }
        let expected = if round.stage == RoundStage::Owners { round.items.len() } else { 0 };
        let Some(reply) = reply.filter(|reply| reply.answers.len() == expected) else {
            return self.block_round(cx, "silent");
        };
        round.is_hinted |= reply.hints > 0 && !cx.env.has_bug(InjectedBug::ReapDespiteHints);
        if round.is_hinted && !(round.stage == RoundStage::Owners && round.has_refused()) {
            return self.block_round(cx, "hints");
        }
        round.actors.extend(reply.actor);
        for (weighed, answer) in round.items.values_mut().zip(reply.answers) {
            weighed.answers.insert(peer, answer);
        }
        if round.waiting.is_empty() {
            self.stage_over(cx);
        }
    }

    fn stage_over(&mut self, cx: &mut ShardContext<'_>) {
        match self.round.as_ref().map(|round| round.stage) {
            Some(RoundStage::Owners) => self.owners_answered(cx),
            Some(RoundStage::Members) => self.members_answered(cx),
            _ => {}
        }
    }

    /// All other owners said what they have: what is settled by that is ended, what is confirmed goes on.
    fn owners_answered(&mut self, cx: &mut ShardContext<'_>) {
        let Some(partition) = self.round.as_ref().map(|round| round.partition) else { return };
        if Self::witnesses(cx, partition).is_some() {
            return self.drop_refused(cx, partition);
        }
        let Some(round) = &mut self.round else { return };
        let is_unverified = cx.local.unverified.contains_key(&partition);
        let current: Vec<u16> = cx.env.coordinators(partition).map(PeerIndex::as_u16).collect();
        // One that was given up may live, and have the value: no reaping begins while it is in a crew.
        let is_whole = cx.env.remaining_owners(partition).eq(cx.env.other_owners(partition));
        let mut dropped = Vec::new();
        let mut blocked = Vec::new();
        for (key, weighed) in std::mem::take(&mut round.items) {
            match weighed.ruling(is_unverified, is_whole, &current) {
                Ruling::Drop => dropped.push((key, weighed.hash)),
                Ruling::AskMembers => drop(round.items.insert(key, weighed)),
                Ruling::Blocked => blocked.push((key, weighed)),
            }
        }
        for (key, hash) in dropped {
            self.end_here(cx, (partition, &key), hash, End::Drop);
        }
        for (key, weighed) in blocked {
            self.settle_blocked(cx, partition, key, &weighed);
        }
        let Some(round) = &mut self.round else { return };
        if round.items.is_empty() {
            self.round = None;
            return;
        }
        if round.is_hinted {
            return self.block_round(cx, "hints");
        }
        (round.stage, round.deadline) = (RoundStage::Members, cx.now.instant.after(PATIENCE));
        let items = round.reapable();
        let owners = cx.env.other_owners(partition);
        let members = Self::others(cx).into_iter().filter(|peer| !owners.contains(peer)).collect();
        match cx.env.injected_bug() {
            Some(InjectedBug::ReapDespiteHints | InjectedBug::StripUnproven) => self.stage_over(cx),
            _ => self.ask_round(cx, members, items),
        }
    }

    /// Those who have all of a partition said what they have of an item that one of them refused, of a node that is to
    /// own it, or did. A delete is over when one calls it obsolete; a value, when all do: one may have lost it. What
    /// they have, or may have, stays: whoever is wrong about it is one of them.
    fn drop_refused(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let Some(round) = self.round.take() else { return };
        for (key, weighed) in round.items {
            let is_obsolete = |answer: &Confirmed| *answer == Confirmed::Obsolete;
            let is_over = match weighed.item.is_deleted() {
                true => weighed.answers.values().any(is_obsolete),
                false => weighed.answers.values().all(is_obsolete) && !weighed.answers.is_empty(),
            };
            if is_over {
                self.end_here(cx, (partition, &key), weighed.hash, End::Drop);
            } else if weighed.answers.values().any(|answer| *answer == Confirmed::Unsure) {
                // A value for which nobody speaks may have been reaped.
                let is_open = !weighed.item.is_deleted()
                    && weighed.answers.values().all(|answer| is_obsolete(answer) || *answer == Confirmed::Unsure);
                let candidate = if is_open { weighed.candidate.unanswered() } else { weighed.candidate };
                cx.local.reapable.again(cx.now.instant, partition, key, candidate);
            }
        }
    }

    /// The owners do not agree about an item.
    fn settle_blocked(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, key: ItemKey, weighed: &Weighed) {
        let of = |which: &[Confirmed]| {
            let with = weighed.answers.iter().filter(|(_, answer)| which.contains(answer));
            with.map(|(peer, _)| *peer).collect::<Vec<u16>>()
        };
        let why = match weighed.answers.values().max() {
            Some(Confirmed::Unsure) => "unsure",
            Some(Confirmed::Different) => "different",
            Some(Confirmed::SameUncovered | Confirmed::AbsentUncovered) => "clock",
            Some(Confirmed::Obsolete | Confirmed::Same) | None => "contested",
        };
        *cx.env.counters.reaping_blocked.entry(why).or_default() += 1;
        let holders = of(&[Confirmed::Same, Confirmed::SameUncovered]);
        if weighed.candidate.refused && !weighed.item.is_deleted() && !holders.is_empty() {
            // An owner that counts has the same value: whoever calls it obsolete has lost it.
            return self.end_here(cx, (partition, &key), weighed.hash, End::Contest(of(&[Confirmed::Obsolete])));
        }
        for peer in of(&[Confirmed::Different, Confirmed::SameUncovered, Confirmed::AbsentUncovered]) {
            cx.local.events.push(ShardEvent::ExchangeNeeded(ExchangePair { partition, peer }));
        }
        // What all of them hold nobody refuses any more. Behind a gap it would be asked about for ever.
        let refused = weighed.candidate.refused && holders.len() < weighed.answers.len();
        cx.local.reapable.again(cx.now.instant, partition, key, Candidate { refused, ..weighed.candidate });
    }

    /// No member keeps anything for the partition, and all said who mints: the items end everywhere.
    fn members_answered(&mut self, cx: &mut ShardContext<'_>) {
        if self.round.as_ref().is_some_and(|round| Self::keeps_hints(cx, round.partition)) {
            return self.block_round(cx, "hints");
        }
        let Some(round) = self.round.take() else { return };
        let partition = round.partition;
        let mut actors = round.actors;
        actors.extend(cx.local.partitions.get(&partition).and_then(Partition::actor));
        let mut items = Vec::new();
        for (key, weighed) in round.items {
            let end = if weighed.is_left_over {
                End::Drop
            } else if weighed.item.is_deleted() {
                End::Reap
            } else {
                let ended = weighed.item.vector().iter().filter(|dot| !actors.contains(&dot.actor()));
                let ended = ended.map(|dot| (dot.actor(), dot.counter())).collect();
                match VersionVector::from_sorted(ended).filter(|ended| !ended.is_empty()) {
                    Some(ended) => End::Strip(ended),
                    // All of its actors are alive: it is looked at again when it is written again.
                    None => continue,
                }
            };
            let stripped = match &end {
                End::Strip(entries) => entries.clone(),
                End::Reap | End::Drop | End::Contest(_) => VersionVector::new(),
            };
            items.push((Reaped { key: key.as_bytes().clone(), hash: weighed.hash, stripped }, end, weighed.answers));
        }
        for peer in Self::judges(cx.env, partition) {
            let holds = |answers: &BTreeMap<u16, Confirmed>| answers.get(&peer) != Some(&Confirmed::Obsolete);
            let theirs = items.iter().filter(|(_, _, answers)| holds(answers)).map(|(reaped, _, _)| reaped.clone());
            let request = ReapRequest { partition, items: theirs.collect() };
            if !request.items.is_empty() {
                let pair = ExchangePair { partition, peer };
                // Whether it was done the next round tells.
                cx.env.send_rpc(cx.now, pair, Kind::Reap, &request);
            }
        }
        for (reaped, end, _) in items {
            if let Some(key) = ItemKey::from_bytes(reaped.key) {
                self.end_here(cx, (partition, &key), reaped.hash, end);
            }
        }
    }

    /// Ends an item of this node, if it is still what was confirmed.
    fn end_here(&mut self, cx: &mut ShardContext<'_>, (partition, key): (PartitionId, &ItemKey), hash: u64, end: End) {
        let Some((_, address)) = key.parts() else { return };
        // Where too many wait for the item it is not going to be what it was.
        let ticket = Ticket::Reaping(self.looks.next_id());
        match cx.read_local((partition, key, &address), ticket) {
            LocalRead::Ready(copy) => end.carry_out(cx, (partition, key), hash, copy),
            LocalRead::Pending => self.looks.insert(LocalReadPurpose::End { hash, end }),
            LocalRead::QueueFull => cx.schedule_reap(partition, key),
        }
    }

    /// The round cannot end now: all of its items wait for a later one.
    fn block_round(&mut self, cx: &mut ShardContext<'_>, why: &'static str) {
        let Some(round) = self.round.take() else { return };
        *cx.env.counters.reaping_blocked.entry(why).or_default() += round.items.len() as u64;
        for (key, weighed) in round.items {
            // Hints and members are in the way of what was refused only once the owners have confirmed it.
            let is_answered = why == "hints" || round.stage == RoundStage::Members;
            let candidate = if is_answered { weighed.candidate } else { weighed.candidate.unanswered() };
            cx.local.reapable.again(cx.now.instant, round.partition, key, candidate);
        }
    }
}
