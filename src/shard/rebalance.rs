//! Ownership on the move: this shard's part in who owns its partitions (`ring::Ownership`), carried out.
//!
//! ```text
//!   learn   Hold, Held, a new layout      joined, written down, fsynced, gone by; then all owners are told
//!   catch up                              exchanges with the owners that have what is missing here
//!   give    a partition that is not owned any more: exchanges with all owners, and its place is given back
//! ```
//!
//! A frame about a partition names the holding of its sender. Who goes by another one applies nothing and answers
//! `Held`, so that both sides get to know what the other does. The request that met it waits: it begins again when this
//! node goes by another holding, or when the other one has caught up. Both happen once for each new holding, not at the
//! speed of the network.
//!
//! At rest, which is nearly always, nothing is kept here and nothing is looked at.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::replica::{FILLED_UNSURE, Mutation, holding_key};
use quorate_protocol::ring::{Claim, Crew, Duty, Holding, LayoutId, Others, Ownership, Part};
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Failure, Frame, HeldReply, HoldRequest, Kind, LogReply, LogRequest};

use crate::env::{Broken, Correlation, Questions, Source, Ticket, refusal};
use crate::local::{Copies, Note, filled};

/// What was said is said again after so long, until it has had its effect: a frame may be lost.
const AGAIN: Duration = Duration::from_secs(1);
/// A member that was told so often and still goes by an older holding cannot follow now; it asks when it can.
const TOLD_MAX: u8 = 10;
/// An owner that does not tell its log by then is compared with once more.
const LOG_WITHIN: Duration = Duration::from_secs(3);
/// An owner that has not answered for so long is not waited for, where others are enough.
pub const ABSENT_AFTER: Duration = Duration::from_secs(60);

/// A member that goes by an older holding, and was told.
#[derive(Debug)]
struct Behind {
    /// What it was told.
    name: LayoutId,
    again_at: Instant,
    times: u8,
    /// It refused a request, which waits until it has caught up.
    refused: bool,
}

/// A partition on the move.
#[derive(Debug)]
struct Mover {
    ownership: Ownership,
    /// Being written down.
    next: Option<Holding>,
    /// What this node has said of itself, under which name, and when it says so again.
    said: Option<(LayoutId, Claim, Instant)>,
    /// Those who told something, and are told what came of it.
    listeners: Vec<(Source, u64)>,
    /// This process has caught up with the copy that is here.
    was_ready: bool,
    /// A place on the disk was asked for.
    creating: bool,
    /// How many were asked who owns it.
    asked: usize,
    /// Who has told by which holding it goes since this node goes by its own.
    answered: BTreeSet<PeerIndex>,
}

/// Something that is being written down.
#[derive(Debug)]
enum Written {
    /// Who owns a partition, and whether this node does so without having caught up.
    Holding(PartitionId, Holding, bool),
    /// Which writes an owner has stored, heard under this name.
    Log(Pair, LayoutId),
}

/// A partition on the move, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The partition that moves.
    pub partition: PartitionId,
    /// What this node is to it.
    pub part: Part,
    /// Whom it waits for, as far as this node sees.
    pub waits_for: Vec<NodeId>,
}

/// The partitions on the move.
#[derive(Debug, Default)]
pub(crate) struct Moving {
    movers: BTreeMap<PartitionId, Mover>,
    written: Questions<Written>,
    /// Owners that are asked which writes they have stored, and until when.
    logs: BTreeMap<u64, (Pair, LayoutId, Instant)>,
    behind: BTreeMap<(PartitionId, PeerIndex), Behind>,
    /// Who cannot be reached, since when.
    away: BTreeMap<NodeId, Instant>,
    absent: BTreeSet<NodeId>,
    look_at: Option<Instant>,
    /// All partitions were looked at once.
    begun: bool,
}

impl Moving {
    /// What moves here, and what holds it up.
    pub(crate) fn moves(&self, view: &View) -> Vec<Move> {
        let others = Others { register: &view.register, absent: &self.absent, have_told: false };
        let of = |(partition, mover): (&PartitionId, &Mover)| {
            let unheard = self.unheard(view, mover);
            let waits_for = match unheard.is_empty() {
                true => mover.ownership.waits_for(others),
                false => unheard.into_iter().filter_map(|peer| view.node_of(peer)).collect(),
            };
            Move { partition: *partition, part: mover.ownership.part(), waits_for }
        };
        self.movers.iter().map(of).collect()
    }

    /// Where a move needs the word of every member, those who have not given it.
    fn unheard(&self, view: &View, mover: &Mover) -> Vec<PeerIndex> {
        let others = Others { register: &view.register, absent: &self.absent, have_told: false };
        if !mover.ownership.needs_all_members(others) {
            return Vec::new();
        }
        view.others().filter(|peer| !mover.answered.contains(peer)).collect()
    }

    /// When to say again what had no effect yet.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        if self.begun { self.look_at } else { Some(Instant::from_nanos(0)) }
    }

    /// A process began, another layout is wanted, or members are known that were not: whatever does not rest moves on.
    pub(crate) fn handle_view(&mut self, copies: &mut Copies<'_>) {
        // Of one that was never reached nobody says that it is not any more.
        for peer in copies.ground.view.others().filter(|peer| !copies.ground.peers.is_up(*peer)) {
            if let Some(node) = copies.ground.view.node_of(peer) {
                self.away.entry(node).or_insert(copies.now.instant);
            }
        }
        let is_leaving = copies.ground.view.is_leaving();
        for partition in copies.ground.partitions() {
            let wanted = Crew::of(&copies.ground.view.layout, partition);
            let holding = copies.ground.holding(partition);
            let has_place = copies.held.partitions.contains_key(&partition);
            // Whoever is to leave, and was never told what it owns, may own it: its disk may be a new one.
            if is_reached(holding, &wanted)
                && (holding.is_known() || !is_leaving)
                && has_place == copies.ground.owns(partition)
                && !self.movers.contains_key(&partition)
            {
                continue;
            }
            let ownership = &mut self.mover(copies, partition).ownership;
            let before = ownership.part();
            ownership.handle_layout(wanted);
            // The name of the holding stays, so it does not tell the exchanges of a guest from those of who leaves.
            if has_place && ownership.part() != before {
                copies.held.awaited.retain(|pair| pair.partition != partition);
                copies.held.release.forget_compared(partition);
                copies.held.notes.push(Note::Moved(partition));
            }
            self.step(copies, partition);
        }
    }

    /// The part of this node in a partition, taken up when it was at rest.
    fn mover(&mut self, copies: &Copies<'_>, partition: PartitionId) -> &mut Mover {
        self.movers.entry(partition).or_insert_with(|| {
            let (ground, view) = (&copies.ground, &copies.ground.view);
            let has_copy = copies.held.partitions.contains_key(&partition);
            let quorum = view.layout.parameters().replicas / 2 + 1;
            let mut ownership = Ownership::new(view.me, quorum, ground.holding(partition).clone(), has_copy);
            ownership.handle_layout(Crew::of(&view.layout, partition));
            let (listeners, answered) = (Vec::new(), BTreeSet::new());
            Mover {
                ownership,
                next: None,
                said: None,
                listeners,
                was_ready: false,
                creating: false,
                asked: 0,
                answered,
            }
        })
    }

    /// A member tells who owns a partition as far as it knows, and perhaps something of itself.
    pub(crate) fn accept_hold(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = HoldRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        let partition = request.partition;
        let Some(frame) = copies.ground.place_here(source, partition, frame)? else { return Ok(()) };
        let is_ours = request.holding == *copies.ground.holding(partition);
        // Who was never told asks in this way, too.
        if is_ours && request.claim.is_none() || !request.holding.is_known() {
            copies.ground.tell_holding(source, frame.header.correlation, partition);
            return Ok(());
        }
        let mover = self.mover(copies, partition);
        mover.ownership.handle_holding(&request.holding);
        if let Some(claim) = request.claim.filter(|_| is_ours) {
            mover.ownership.handle_mark(request.from, claim);
        }
        mover.listeners.push((source, frame.header.correlation));
        self.step(copies, partition);
        Ok(())
    }

    /// A member answered with who owns a partition as far as it knows: because it was told, or because it was asked
    /// something under another name.
    pub(crate) fn handle_held(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, frame: &Frame) {
        let Ok(HeldReply { partition, holding }) = HeldReply::decode(frame.body.clone()) else { return };
        let count = copies.ground.view.layout.parameters().partitions as usize;
        if partition.as_index() >= count || copies.ground.other_shard(partition).is_some() {
            return;
        }
        let ours = copies.ground.holding(partition);
        if let Some(mover) = self.movers.get_mut(&partition).filter(|_| ours.open().is_empty() || holding == *ours) {
            mover.answered.insert(peer);
        }
        if holding == *ours {
            let Some(behind) = self.behind.remove(&(partition, peer)) else { return };
            copies.held.notes.push(Note::Disturbed(Pair { partition, peer: peer.as_u16() }));
            if behind.refused {
                copies.held.notes.push(Note::Again(partition));
            }
            return;
        }
        // Two who were never told have nothing to tell each other.
        if !holding.is_known() && !ours.is_known() {
            return;
        }
        let is_behind = !holding.is_known() || self.mover(copies, partition).ownership.handle_holding(&holding);
        if is_behind {
            self.bring_up(copies, partition, peer);
            let waits = !matches!(Correlation::of(frame.header.correlation), Correlation::Question(_));
            if let Some(behind) = self.behind.get_mut(&(partition, peer)) {
                behind.refused |= waits;
            }
        }
        self.step(copies, partition);
    }

    /// Tells a member that goes by an older holding.
    fn bring_up(&mut self, copies: &mut Copies<'_>, partition: PartitionId, peer: PeerIndex) {
        let name = copies.ground.holding_name(partition);
        let before = self.behind.get(&(partition, peer));
        if before.is_some_and(|behind| behind.name == name) {
            return;
        }
        let (again_at, refused) = (copies.now.instant.after(AGAIN), before.is_some_and(|behind| behind.refused));
        self.behind.insert((partition, peer), Behind { name, again_at, times: 1, refused });
        self.look_by(again_at);
        Self::tell(copies, partition, peer, None);
    }

    fn tell(copies: &mut Copies<'_>, partition: PartitionId, peer: PeerIndex, claim: Option<Claim>) {
        if !copies.ground.peers.is_up(peer) {
            return;
        }
        let holding = copies.ground.holding(partition).clone();
        let request = HoldRequest { partition, from: copies.ground.view.me, claim, holding };
        let pair = Pair { partition, peer: peer.as_u16() };
        copies.ground.ask(copies.now, pair, Kind::Hold, &request);
    }

    fn look_by(&mut self, at: Instant) {
        self.look_at = Some(self.look_at.map_or(at, |look_at| look_at.min(at)));
    }

    /// A member can be reached again, or not any more.
    pub(crate) fn handle_peer(&mut self, copies: &mut Copies<'_>, peer: PeerIndex, up: bool) {
        let Some(node) = copies.ground.view.node_of(peer) else { return };
        if up {
            self.away.remove(&node);
            self.absent.remove(&node);
        } else {
            self.away.entry(node).or_insert(copies.now.instant);
            self.behind.retain(|(_, behind), _| *behind != peer);
        }
        if !self.movers.is_empty() {
            self.look_by(copies.now.instant);
        }
    }

    /// Says again what had no effect, and goes on without those who are away for too long.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        if !std::mem::replace(&mut self.begun, true) {
            return self.handle_view(copies);
        }
        if self.look_at.is_none_or(|at| at > copies.now.instant) {
            return;
        }
        self.look_at = None;
        let now = copies.now.instant;
        let gone = self.away.iter().filter(|(_, since)| now.since(**since) >= copies.ground.config.absent_after);
        self.absent = gone.map(|(node, _)| *node).collect();
        self.behind.retain(|_, behind| behind.times < TOLD_MAX);
        self.logs.retain(|_, (_, _, until)| *until > now);
        let mut told = Vec::new();
        for ((partition, peer), behind) in &mut self.behind {
            if behind.again_at <= now {
                (behind.again_at, behind.times) = (now.after(AGAIN), behind.times + 1);
                told.push((*partition, *peer));
            }
        }
        for (partition, peer) in told {
            Self::tell(copies, partition, peer, None);
        }
        let moving: Vec<PartitionId> = self.movers.keys().copied().collect();
        for partition in moving {
            if Self::is_to_ask(copies, partition) {
                self.ask_anybody(copies, partition);
            }
            let unheard = self.movers.get(&partition).map(|mover| self.unheard(&copies.ground.view, mover));
            for peer in unheard.unwrap_or_default() {
                Self::tell(copies, partition, peer, None);
            }
            self.step(copies, partition);
        }
        if !self.movers.is_empty() || !self.behind.is_empty() {
            self.look_by(now.after(AGAIN));
        }
    }

    /// Whether this node has to ask who owns a partition: it was never told; or one of those who did is gone, and may
    /// have been the only one to tell it that others do.
    fn is_to_ask(copies: &Copies<'_>, partition: PartitionId) -> bool {
        let (holding, view) = (copies.ground.holding(partition), &copies.ground.view);
        let is_gone = |node: &NodeId| view.register.gone(*node).is_some();
        let may_have_moved = || {
            holding.live().flat_map(Crew::owners).any(is_gone)
                && !is_reached(holding, &Crew::of(&view.layout, partition))
        };
        !holding.is_known() || may_have_moved()
    }

    /// Asks the next member who owns a partition: first those who are to, then any, for these may not know either.
    fn ask_anybody(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let Some(mover) = self.movers.get_mut(&partition) else { return };
        let view = copies.ground.view.clone();
        let wanted: Vec<PeerIndex> = view.layout.owners(partition).filter_map(|node| view.peer_of(node)).collect();
        let others = view.others().filter(|peer| !wanted.contains(peer));
        let all = wanted.iter().copied().chain(others).filter(|peer| *peer != view.my_number());
        let here: Vec<PeerIndex> = all.filter(|peer| copies.ground.peers.is_up(*peer)).collect();
        if let Some(peer) = here.get(mover.asked % here.len().max(1)) {
            mover.asked += 1;
            Self::tell(copies, partition, *peer, None);
        }
    }

    /// Does what there is to do for a partition as things stand.
    fn step(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let view = copies.ground.view.clone();
        let Some(mover) = self.movers.get_mut(&partition) else { return };
        let have_told = view.others().all(|peer| mover.answered.contains(&peer));
        let others = Others { register: &view.register, absent: &self.absent, have_told };
        pretend(copies, mover);
        mover.ownership.set_doubt(copies.doubts(partition));
        mover.ownership.set_pause(view.layout.is_paused());
        let duties = mover.ownership.steps(others);
        let rests = mover.ownership.rests() && mover.next.is_none() && !Self::is_to_ask(copies, partition);
        let part = mover.ownership.part();
        mover.was_ready = part == Part::Owner || mover.was_ready && part == Part::Joining;
        copies.ground.set_part(partition, part);
        if part == Part::Guest && !copies.held.partitions.contains_key(&partition) {
            self.create(copies, partition);
        }
        for duty in duties {
            match duty {
                Duty::Adopt(holding) => self.write_down(copies, partition, holding),
                Duty::Compare(node) => self.compare(copies, partition, node),
                Duty::Tell(claim, nodes) => self.claim(copies, partition, claim, &nodes),
                Duty::Drop => self.give_back(copies, partition),
            }
        }
        self.answer(copies, partition);
        if rests {
            self.movers.remove(&partition);
            return;
        }
        self.look_by(copies.now.instant.after(AGAIN));
    }

    /// Has a place on the disk made for a partition that this node is going to own.
    fn create(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let Some(mover) = self.movers.get_mut(&partition) else { return };
        if !std::mem::replace(&mut mover.creating, true) {
            copies.ground.said.push(crate::Output::Create(partition));
        }
    }

    /// There is a place for a partition, and it is empty.
    pub(crate) fn handle_created(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let mover = self.mover(copies, partition);
        mover.creating = false;
        mover.ownership.handle_created();
        copies.held.notes.push(Note::Moved(partition));
        self.step(copies, partition);
    }

    /// Joins what is to be gone by into what is being written down already.
    fn write_down(&mut self, copies: &mut Copies<'_>, partition: PartitionId, holding: Holding) {
        let view = &copies.ground.view;
        // Whose number nobody knows cannot be asked: the roster comes first.
        if holding.owners().iter().any(|node| view.peer_of(*node).is_none()) {
            return;
        }
        // An owner is given copies at once.
        if holding.owners().contains(&view.me) && !copies.held.partitions.contains_key(&partition) {
            return self.create(copies, partition);
        }
        let Some(mover) = self.movers.get_mut(&partition) else { return };
        if mover.next.as_ref() == Some(&holding) {
            return;
        }
        let holding = match mover.next.take() {
            Some(next) => next.join(holding),
            None => holding,
        };
        mover.ownership.handle_holding(&holding);
        mover.next = Some(holding.clone());
        let value = Some(holding.to_record().into());
        if !copies.ground.breaks(Broken::ForgetHolding) {
            copies.held.batch.mutations.push(Mutation { partition, key: holding_key(partition), value });
        }
        // Whoever owns a partition has caught up as one that was to own it. This node has not, as far as its disk
        // knows: that has forgotten it, and what was acknowledged with it (rule 4). The doubt is as lasting as the word
        // that brings it: the next process may be believed at once, by its disk.
        let (me, settled) = (copies.ground.view.me, holding.settled().owners());
        let is_news = !copies.ground.holding(partition).owners().contains(&me);
        // The same, heard step by step from one who missed the end. It may only have been started again: so not where
        // nobody could end the doubt.
        let is_witness = |node: &NodeId| *node != me && copies.ground.view.register.gone(*node).is_none();
        let is_unsure = settled.contains(&me) && (is_news || !mover.was_ready && settled.iter().any(is_witness));
        if is_unsure {
            copies.held.to_doubt.insert(partition);
            let is_filled = !is_news && !copies.held.unfilled.contains_key(&partition);
            copies
                .held
                .batch
                .mutations
                .push(filled(partition, if is_filled { FILLED_UNSURE.into() } else { Bytes::new() }));
        }
        copies.when_fsynced(Ticket::Moving(self.written.next()));
        self.written.keep(Written::Holding(partition, holding, is_unsure));
    }

    /// It is written down who owns a partition: from here on this node goes by that.
    pub(crate) fn handle_safe(&mut self, copies: &mut Copies<'_>, number: u64) {
        let (partition, holding, is_unsure) = match self.written.take(number) {
            Some(Written::Holding(partition, holding, is_unsure)) => (partition, holding, is_unsure),
            Some(Written::Log(pair, name)) => return self.take_part(copies, pair, name),
            None => return,
        };
        let (me, before) = (copies.ground.view.me, copies.ground.holding(partition).owners());
        let mover = self.mover(copies, partition);
        if mover.next.as_ref() == Some(&holding) {
            mover.next = None;
        }
        mover.answered.clear();
        mover.ownership.adopt(holding.clone());
        copies.ground.adopt_holding(partition, holding.clone());
        copies.held.begin_holding(copies.now, copies.ground, partition);
        if is_unsure {
            copies.held.doubt_forgotten(copies.ground, partition);
        }
        if is_unsure && !before.contains(&me) {
            copies.held.unfilled.insert(partition, Bytes::new());
        }
        copies.held.notes.push(Note::Moved(partition));
        let mut told = holding.owners();
        told.extend(before.into_iter().filter(|node| !holding.owners().contains(node)));
        for peer in others_of(copies, &told) {
            self.bring_up(copies, partition, peer);
        }
        self.step(copies, partition);
    }

    /// Has the partition compared with an owner, from now on.
    fn compare(&self, copies: &mut Copies<'_>, partition: PartitionId, node: NodeId) {
        let Some(peer) = copies.ground.view.peer_of(node) else { return };
        let pair = Pair { partition, peer: peer.as_u16() };
        // It was, and only has to tell its log.
        if self.logs.values().any(|(asked, _, until)| *asked == pair && *until > copies.now.instant) {
            return;
        }
        if copies.held.awaited.insert(pair) {
            copies.held.notes.push(Note::Disturbed(pair));
        }
    }

    /// An exchange was completed under this name, and all that it brought is fsynced.
    pub(crate) fn handle_compared(&mut self, copies: &mut Copies<'_>, pair: Pair, name: LayoutId) {
        let Some(node) = copies.ground.view.node_of(PeerIndex::new(pair.peer)) else { return };
        if name != copies.ground.holding_name(pair.partition) || !copies.held.awaited.remove(&pair) {
            return;
        }
        // A client may repeat a write of before to whoever takes over: as a write that was replaced, or deleted, it
        // must be known here.
        let has_log = copies.ground.holding(pair.partition).settled().owners().contains(&node);
        let has_log = has_log && !copies.ground.breaks(Broken::ReadyWithoutClock);
        if !has_log || !matches!(copies.ground.part(pair.partition), Part::Joining | Part::Owner) {
            return self.take_part(copies, pair, name);
        }
        let request = LogRequest { partition: pair.partition };
        let question = copies.ground.ask(copies.now, pair, Kind::Log, &request);
        self.logs.insert(question, (pair, name, copies.now.instant.after(LOG_WITHIN)));
    }

    /// Whether an answer is to a question of this machine.
    pub(crate) fn has_asked(&self, question: u64) -> bool {
        self.logs.contains_key(&question)
    }

    /// An owner told which writes it has stored. Without an answer the two are compared again.
    pub(crate) fn handle_log(&mut self, copies: &mut Copies<'_>, question: u64, frame: Option<&Frame>) {
        let Some((pair, name, _)) = self.logs.remove(&question) else { return };
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::LogReply));
        let reply = reply.and_then(|frame| LogReply::decode(frame.body.clone()).ok());
        let state = copies.held.partitions.get_mut(&pair.partition);
        let (Some(LogReply { uses }), Some(state)) = (reply, state) else { return self.step(copies, pair.partition) };
        if !state.hear_uses(uses) {
            return self.take_part(copies, pair, name);
        }
        copies.held.items.touched.insert(pair.partition);
        copies.when_fsynced(Ticket::Moving(self.written.next()));
        self.written.keep(Written::Log(pair, name));
    }

    /// A node has given all that it has, and that is on the disk.
    fn take_part(&mut self, copies: &mut Copies<'_>, pair: Pair, name: LayoutId) {
        let Some(node) = copies.ground.view.node_of(PeerIndex::new(pair.peer)) else { return };
        if let Some(mover) = self.movers.get_mut(&pair.partition)
            && name == copies.ground.holding_name(pair.partition)
        {
            mover.ownership.handle_compared(node);
            self.step(copies, pair.partition);
        }
    }

    /// Tells a member that becomes an owner which writes this node has stored.
    pub(crate) fn accept_log(copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let LogRequest { partition } = LogRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        let Some(header) = copies.ground.place_partition_question(source, partition, frame)? else { return Ok(()) };
        let uses = copies.held.partitions.get(&partition).map(|state| state.uses().collect()).unwrap_or_default();
        let answer = copies.ground.answer(Kind::LogReply, header.correlation);
        copies.ground.reply(source, Frame::of(answer, &LogReply { uses }));
        Ok(())
    }

    /// Tells others what this node says of itself, at once and then every second.
    fn claim(&mut self, copies: &mut Copies<'_>, partition: PartitionId, claim: Claim, nodes: &[NodeId]) {
        let Some(mover) = self.movers.get_mut(&partition) else { return };
        let (name, now) = (copies.ground.holding_name(partition), copies.now.instant);
        if mover.said.is_some_and(|(of, said, again_at)| (of, said) == (name, claim) && again_at > now) {
            return;
        }
        mover.said = Some((name, claim, now.after(AGAIN)));
        for peer in others_of(copies, nodes) {
            Self::tell(copies, partition, peer, Some(claim));
        }
    }

    /// All owners have what this node has of a partition that it does not own.
    fn give_back(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        // Somebody may still wait for one of its items, and write it then; or this node is about to own it again.
        let is_wanted = self.movers.get(&partition).is_some_and(|mover| mover.next.is_some());
        if is_wanted || copies.held.items.is_busy(partition) {
            return;
        }
        copies.held.drop_partition(partition);
        copies.ground.said.push(crate::Output::Drop(partition));
        copies.held.notes.push(Note::Moved(partition));
        if let Some(mover) = self.movers.get_mut(&partition) {
            mover.ownership.handle_dropped();
        }
    }

    /// Answers those who told something, unless what came of it is still being written down.
    fn answer(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let Some(mover) = self.movers.get_mut(&partition).filter(|mover| mover.next.is_none()) else { return };
        for (source, correlation) in std::mem::take(&mut mover.listeners) {
            copies.ground.tell_holding(source, correlation, partition);
        }
    }

    /// This node may have lost what it had: what was compared with it proves nothing.
    pub(crate) fn handle_doubt(&mut self, me: NodeId) {
        self.movers.values_mut().for_each(|mover| mover.ownership.handle_loss(me));
    }
}

/// Whether those who are to own a partition do, and nobody else.
fn is_reached(holding: &Holding, wanted: &Crew) -> bool {
    holding.open().is_empty() && holding.settled().owners() == wanted.owners()
}

/// Takes owners for compared that were not, where that rule is broken.
fn pretend(copies: &Copies<'_>, mover: &mut Mover) {
    let Some(broken) = copies.ground.injected_bug() else { return };
    let (part, holding) = (mover.ownership.part(), mover.ownership.holding());
    let skipped = match (broken, part) {
        (Broken::SettleUncompared, Part::Joining | Part::Owner) | (Broken::DropBeforeLastExchange, Part::Leaving) => {
            holding.owners()
        }
        (Broken::CompareSettledCrewOnly, Part::Joining) => {
            let is_new = |node: &NodeId| !holding.settled().owners().contains(node);
            holding.owners().into_iter().filter(is_new).collect()
        }
        _ => return,
    };
    for node in skipped {
        mover.ownership.handle_compared(node);
    }
}

/// The numbers of nodes, without this one.
fn others_of(copies: &Copies<'_>, nodes: &[NodeId]) -> Vec<PeerIndex> {
    let view = &copies.ground.view;
    nodes.iter().filter(|node| **node != view.me).filter_map(|node| view.peer_of(*node)).collect()
}
