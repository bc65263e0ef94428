//! What is known of one request under way: one that this shard coordinates, or one that it has passed on.

use bytes::Bytes;
use quorate_protocol::coordinator::{Get, Put, Replied, Slot, Slots};
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::ring::{KeyHash, LayoutId};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Address, Instant, PartitionId, Strictness};
use quorate_protocol::version::{Context, Dot, Mark, Siblings, Version, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Header, Kind, PutRequest, Repeated};

use super::stats::Verb;
use super::timings::Milestones;
use crate::env::{Ground, Now, Output, Owners, Source, deadline_of, remaining_ms};
use crate::local::{Copies, Held};

/// A request that this shard coordinates.
#[derive(Debug)]
pub(crate) struct Operation {
    /// Its name, under which replicas are asked; 0 until it is taken in.
    pub(super) id: u64,
    pub(crate) source: Source,
    /// The asker's name for it.
    pub(crate) correlation: u64,
    pub(crate) address: Address,
    pub(crate) key: ItemKey,
    pub(crate) partition: PartitionId,
    pub(crate) owners: Owners,
    /// The slot whose copy is this node's.
    pub(crate) me: Slot,
    pub(crate) role: Role,
    pub(crate) strictness: Strictness,
    pub(crate) began: Instant,
    /// When its replicas were asked, for copies or to keep one.
    pub(super) asked_at: Instant,
    /// When each of them was, by slot.
    pub(super) slots_asked_at: [Instant; REPLICAS_MAX],
    pub(crate) deadline: Instant,
    pub(crate) request: Request,
    pub(crate) reading: Option<Reading>,
    pub(super) writing: Option<Put>,
    /// What is being written, for stand-ins.
    pub(crate) record: Bytes,
    /// Fallbacks that were asked to stand in, by peer.
    pub(crate) stand_ins: Vec<u16>,
    pub(crate) stage: Stage,
    /// Bytes that it holds, as far as they are counted.
    pub(super) charged: usize,
    pub(super) milestones: Milestones,
}

impl Operation {
    /// One that is not taken in yet.
    #[expect(clippy::too_many_arguments, reason = "a request and where it belongs")]
    pub(super) fn new(
        ground: &Ground,
        source: Source,
        header: Header,
        address: Address,
        (partition, role): (PartitionId, Role),
        hash: KeyHash,
        strictness: Strictness,
        request: Request,
    ) -> Self {
        let (me, key) = seat(ground, &address, hash, partition, role);
        Self {
            id: 0,
            source,
            correlation: header.correlation,
            address,
            key,
            partition,
            owners: *ground.owners(partition),
            me,
            role,
            strictness,
            began: source.arrived,
            asked_at: source.arrived,
            slots_asked_at: [source.arrived; REPLICAS_MAX],
            deadline: deadline_of(source, &header),
            request,
            reading: None,
            writing: None,
            record: Bytes::new(),
            stand_ins: Vec::new(),
            stage: Stage::Open,
            charged: 0,
            milestones: Milestones::default(),
        }
    }

    /// Whether this is a write that needs no more than the head of this node's copy: it replaces every value, and is no
    /// retry, which would send the item as it is. One that has read first has had the whole copy.
    pub(super) fn writes_over_head(&self, state: &Partition, ours: &Siblings) -> bool {
        let Request::Put(work) = &self.request else { return false };
        let write_id = work.request.write_id;
        let is_known =
            ours.versions_of(write_id).next().is_some() || state.uses_of(write_id, &self.key).next().is_some();
        let goes = |version: &Version| version.tombstone || work.context.covers(version.dot);
        work.gathered.is_none() && !is_known && ours.versions().iter().all(goes)
    }

    /// The slots of the others.
    pub(super) fn others(&self) -> impl Iterator<Item = Slot> + use<> {
        let me = self.me;
        self.owners.slots().filter(move |slot| *slot != me)
    }

    /// Notes that a replica is asked.
    pub(super) fn note_asked(&mut self, slot: Slot, now: Instant) {
        if let Some(at) = self.slots_asked_at.get_mut(slot.as_index()) {
            *at = now;
        }
        self.milestones.ask(slot);
    }

    /// How long ago a replica was asked.
    pub(super) fn since_asked(&self, slot: Slot, now: Instant) -> core::time::Duration {
        let asked_at = self.slots_asked_at.get(slot.as_index()).copied().unwrap_or(self.began);
        now.since(asked_at)
    }

    /// The header of a question to a replica. The correlation is the operation's name, and the answer's sender tells
    /// the slot.
    pub(super) fn question(&self, copies: &Copies<'_>, kind: Kind) -> Header {
        copies.ground.question(kind, self.id, remaining_ms(copies.now, self.deadline), self.partition)
    }

    /// Sends one.
    pub(super) fn send(&self, copies: &mut Copies<'_>, peer: PeerIndex, bytes: Bytes) {
        copies.ground.peers.asked(peer, copies.now.instant);
        copies.ground.said.push(Output::Send { peer, partition: self.partition, correlation: self.id, bytes });
    }
}

/// How far an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its client waits.
    Open,
    /// Its client was told; an owner has not confirmed yet.
    Lingering,
    /// As before, and stand-ins were asked for the owners that stayed silent to the deadline.
    LastChance,
}

/// What was asked.
#[derive(Debug)]
pub(crate) enum Request {
    /// A read; `w` is for storing a merge of differing answers, `expiries` for an asker who reads until when values
    /// live.
    Get { r: u8, w: u8, expiries: bool },
    /// A write.
    Put(Box<PutWork>),
}

impl Request {
    pub(crate) const fn verb(&self) -> Verb {
        match self {
            Self::Get { .. } => Verb::Get,
            Self::Put(_) => Verb::Put,
        }
    }

    /// The write, if it has its dot and is none of an item's versions: a retry of one that was replaced.
    pub(super) fn repeated(&self, item: &Siblings) -> Option<Repeated> {
        let Self::Put(work) = self else { return None };
        let dot = work.minted.as_ref().map(|(dot, _, _)| *dot)?;
        let is_replaced = item.versions().iter().all(|version| version.dot != dot);
        is_replaced.then(|| Repeated { write_id: work.request.write_id, dot, mark: work.mark() })
    }
}

/// A write on its way.
#[derive(Debug)]
pub(crate) struct PutWork {
    pub(crate) request: PutRequest,
    /// What the client said that it has seen: whether this may be a retry goes by this alone.
    pub(crate) sent: Context,
    /// What the write replaces: that, or what was read on the client's behalf.
    pub(crate) context: Context,
    pub(crate) r: u8,
    pub(crate) w: u8,
    /// What was read from peers before writing.
    pub(super) gathered: Option<Siblings>,
    /// What they know its id from, as far as what was read bears it out.
    pub(crate) uses: Vec<(Dot, Mark)>,
    /// What of the item is older than each answer of the last consultation; none where that is not asked.
    pub(super) consulted: Vec<VersionVector>,
    /// The request came from a peer that could not coordinate it; it is not passed on again.
    pub(crate) forwarded: bool,
    /// Set once the write has its name: the dot, the answer's token and version count.
    pub(super) minted: Option<(Dot, Bytes, u16)>,
}

impl PutWork {
    /// What tells a retry of this request from its id used again.
    pub(super) fn mark(&self) -> Mark {
        Mark::new(self.request.checksum, self.sent.fingerprint())
    }
}

/// What an operation looks at this node's copy for.
#[derive(Debug)]
pub(crate) enum Look {
    /// To read it.
    Answer(u64),
    /// To write over it.
    Coordinate(u64),
    /// To store what was read elsewhere.
    StoreMerged(u64),
    /// To see what it shows to be obsolete of what was read elsewhere.
    Judge(u64),
    /// To join what a read found that was answered already.
    Repair { address: Address, held: Held },
}

/// What an operation does not show yet, because it is not fsynced.
#[derive(Debug)]
pub(super) enum Show {
    /// Its own read.
    Read(u64, Replied),
    /// The copy by which its read is judged.
    Judged(u64, Siblings),
}

/// Why replicas are being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To answer a read.
    Answer,
    /// To learn what a write without a context replaces.
    Replace,
    /// To know what the write's context has seen.
    Fetch,
}

/// The reading half of an operation.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) get: Get,
    pub(super) purpose: Purpose,
    pub(crate) asked: Slots,
    /// Fallbacks that were asked and have not answered.
    pub(super) fallbacks_pending: u8,
    /// This node's copy is being read, to see what of that which was heard is obsolete.
    pub(super) judges: bool,
    /// So many of the changes of what was heard were judged.
    pub(super) judged_to: u32,
    /// A sloppy write waits no longer for a quorum to say what it replaces.
    pub(super) gives_up_at: Option<Instant>,
    /// And everybody was asked.
    pub(super) asked_all: bool,
    /// It has taken longer than reads do.
    pub(super) is_slow: bool,
    /// What each peer knew of the item when it said what it knows of the write. Values that are fetched from it later
    /// may bring more.
    pub(super) known: Vec<VersionVector>,
    /// What those who answered know the write's id from.
    uses: Vec<(Slot, Dot, Mark)>,
    /// When each slot's owner was asked, until that was put to use.
    asked_at: [Option<Instant>; REPLICAS_MAX],
}

impl Reading {
    /// A read for which this node's own copy is being looked at.
    pub(crate) fn new(get: Get, purpose: Purpose, me: Slot) -> Self {
        let asked_at = [None; REPLICAS_MAX];
        let asked = [me].into_iter().collect();
        Self {
            get,
            purpose,
            asked,
            fallbacks_pending: 0,
            judges: false,
            judged_to: 0,
            gives_up_at: None,
            asked_all: false,
            is_slow: false,
            known: Vec::new(),
            uses: Vec::new(),
            asked_at,
        }
    }

    pub(super) fn note_asked(&mut self, slot: Slot, now: Instant) {
        if let Some(at) = self.asked_at.get_mut(slot.as_index()) {
            *at = Some(now);
        }
    }

    /// Notes what an owner knows the write's id from, beside its copy: of an answer that comes too late to be read, or
    /// twice, neither counts.
    pub(super) fn note_uses(&mut self, slot: Slot, uses: Vec<(Dot, Mark)>) {
        if !self.get.has_answered(slot) {
            self.uses.extend(uses.into_iter().map(|(dot, mark)| (slot, dot, mark)));
        }
    }

    /// What the write's id was used for, with `read` for what it is to replace. A use counts when that knows it, or
    /// when its owner's copy does not know it any more: it was deleted and reaped since. What is left out is a write of
    /// which somebody has told and whose value did not come: taken for the first attempt it would be confirmed, and be
    /// in none of the copies that are sent.
    pub(super) fn uses_within(&self, read: &Siblings) -> Vec<(Dot, Mark)> {
        let is_over = |slot: Slot, dot: Dot| self.get.copy_of(slot).is_some_and(|copy| !copy.knows(dot));
        let counts = |(slot, dot, _): &&(Slot, Dot, Mark)| read.knows(*dot) || is_over(*slot, *dot);
        self.uses.iter().filter(counts).map(|(_, dot, mark)| (*dot, *mark)).collect()
    }

    /// Since when the slot's owner owes its answer; once.
    pub(crate) fn take_asked(&mut self, slot: Slot) -> Option<Instant> {
        self.asked_at.get_mut(slot.as_index())?.take()
    }
}

/// What this node is to an item that it coordinates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// One of the owners of its partition.
    Owner,
    /// Stands in for the owner in its slot, with a hint as its copy, because no owner answers (rule 2).
    StandIn,
}

/// The slot whose copy is this node's in a role, and the key of that copy: a stand-in's is a hint for the first owner.
pub(super) fn seat(
    ground: &Ground,
    address: &Address,
    hash: KeyHash,
    partition: PartitionId,
    role: Role,
) -> (Slot, ItemKey) {
    let (owners, key) = (ground.owners(partition), ItemKey::new(address, hash));
    match role {
        Role::Owner => {
            let me = owners.slot_of(ground.view.my_number());
            (me.expect("a request is placed here only if this node owns its partition, or stands in"), key)
        }
        Role::StandIn => {
            let me = Slot::new(0);
            let home = ground.view.node_of(owners.peer(me));
            (me, home.map_or_else(|| key.clone(), |home| key.hinted(home, partition)))
        }
    }
}

/// A request that another node carries out.
#[derive(Debug)]
pub(crate) struct Relay {
    /// Its name, as an operation has one.
    pub(super) id: u64,
    pub(crate) source: Source,
    pub(crate) correlation: u64,
    pub(crate) kind: Kind,
    pub(crate) body: Bytes,
    pub(crate) partition: PartitionId,
    pub(crate) to: PeerIndex,
    /// Whom to ask next, last first.
    pub(crate) candidates: Vec<PeerIndex>,
    pub(crate) deadline: Instant,
    /// Whether this node may stand in when no owner answers.
    pub(crate) strictness: Strictness,
    /// Its asker reads until when values live.
    pub(super) expiries: bool,
    /// Somebody who was asked knows other owners: when this node does too, the relay begins again.
    pub(super) outdated: bool,
    /// What the last one said.
    pub(super) last_failure: Option<Failure>,
    /// When this shard took it up.
    pub(super) taken_up: Instant,
    /// When the last one was asked; zero before the first.
    pub(super) asked_at: Instant,
}

impl Relay {
    /// What its client asked for.
    pub(crate) const fn verb(&self) -> Verb {
        match self.kind {
            Kind::Get | Kind::Range | Kind::Scan => Verb::Get,
            _ => Verb::Put,
        }
    }

    /// The header under which somebody is asked.
    pub(super) fn header(&self, correlation: u64, now: Now, layout: LayoutId) -> Header {
        let header = Header::new(self.kind, correlation, remaining_ms(now, self.deadline), layout);
        if self.expiries { header } else { header.without_expiries() }
    }

    /// A relay that is not sent yet.
    pub(crate) fn new(
        source: Source,
        correlation: u64,
        kind: Kind,
        body: Bytes,
        partition: PartitionId,
        candidates: Vec<PeerIndex>,
        deadline: Instant,
    ) -> Self {
        let to = PeerIndex::new(u16::MAX);
        let strictness = Strictness::Strict;
        let (taken_up, asked_at) = (source.arrived, Instant::default());
        Self {
            id: 0,
            source,
            correlation,
            kind,
            body,
            partition,
            to,
            candidates,
            deadline,
            strictness,
            expiries: true,
            outdated: false,
            last_failure: None,
            taken_up,
            asked_at,
        }
    }
}
