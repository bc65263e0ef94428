//! What is known of one request under way: one that this shard coordinates, or one that it has passed on.

use bytes::Bytes;
use quorate_protocol::coordinator::{ReadQuorum, ReplicaRead, Slot, SlotSet, WriteQuorum};
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::ring::{KeyHash, LayoutId};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Address, Instant, PartitionId, Strictness};
use quorate_protocol::version::{CausalContext, Dot, RequestFingerprint, Siblings, Version, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Header, Kind, PutRequest, RetriedWrite};

use super::stats::Verb;
use super::timings::RequestTimings;
use crate::env::{Now, Output, Owners, ShardEnv, Source, deadline_of, remaining_ms};
use crate::local::{ShardContext, StoredItem};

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
    pub(crate) local_slot: Slot,
    pub(crate) role: CoordinatorRole,
    pub(crate) strictness: Strictness,
    pub(crate) arrived_at: Instant,
    /// When its replicas were asked, for copies or to keep one.
    pub(super) sent_at: Instant,
    /// When each of them was, by slot.
    pub(super) slot_sent_at: [Instant; REPLICAS_MAX],
    pub(crate) deadline: Instant,
    pub(crate) request: ClientRequest,
    pub(crate) read: Option<ReadState>,
    pub(super) write: Option<WriteQuorum>,
    /// What is being written, for stand-ins.
    pub(crate) record: Bytes,
    /// Fallbacks that were asked to stand in, by peer.
    pub(crate) fallbacks: Vec<u16>,
    pub(crate) stage: OperationStage,
    /// Bytes that it holds, as far as they are counted.
    pub(super) charged_bytes: usize,
    pub(super) timings: RequestTimings,
}

impl Operation {
    /// One that is not taken in yet.
    #[expect(clippy::too_many_arguments, reason = "a request and where it belongs")]
    pub(super) fn new(
        env: &ShardEnv,
        source: Source,
        header: Header,
        address: Address,
        (partition, role): (PartitionId, CoordinatorRole),
        hash: KeyHash,
        strictness: Strictness,
        request: ClientRequest,
    ) -> Self {
        let (local_slot, key) = local_slot_and_key(env, &address, hash, partition, role);
        Self {
            id: 0,
            source,
            correlation: header.correlation,
            address,
            key,
            partition,
            owners: *env.owners(partition),
            local_slot,
            role,
            strictness,
            arrived_at: source.arrived,
            sent_at: source.arrived,
            slot_sent_at: [source.arrived; REPLICAS_MAX],
            deadline: deadline_of(source, &header),
            request,
            read: None,
            write: None,
            record: Bytes::new(),
            fallbacks: Vec::new(),
            stage: OperationStage::Pending,
            charged_bytes: 0,
            timings: RequestTimings::default(),
        }
    }

    /// Whether this is a write that needs no more than the head of this node's copy: it replaces every value, and is no
    /// retry, which would send the item as it is. One that has read first has had the whole copy.
    pub(super) fn can_write_from_header(&self, state: &Partition, local_item: &Siblings) -> bool {
        let ClientRequest::Put(put) = &self.request else { return false };
        let write_id = put.request.write_id;
        let is_retry =
            local_item.versions_of(write_id).next().is_some() || state.uses_of(write_id, &self.key).next().is_some();
        let is_superseded = |version: &Version| version.tombstone || put.context.covers(version.dot);
        put.remote_item.is_none() && !is_retry && local_item.versions().iter().all(is_superseded)
    }

    /// The slots of the others.
    pub(super) fn remote_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let local_slot = self.local_slot;
        self.owners.slots().filter(move |slot| *slot != local_slot)
    }

    /// Notes that a replica is asked.
    pub(super) fn record_sent(&mut self, slot: Slot, now: Instant) {
        if let Some(at) = self.slot_sent_at.get_mut(slot.as_index()) {
            *at = now;
        }
        self.timings.record_sent(slot);
    }

    /// How long ago a replica was asked.
    pub(super) fn elapsed_since_sent(&self, slot: Slot, now: Instant) -> core::time::Duration {
        let sent_at = self.slot_sent_at.get(slot.as_index()).copied().unwrap_or(self.arrived_at);
        now.since(sent_at)
    }

    /// The header of a question to a replica. The correlation is the operation's name, and the answer's sender tells
    /// the slot.
    pub(super) fn request_header(&self, cx: &ShardContext<'_>, kind: Kind) -> Header {
        cx.env.request_header(kind, self.id, remaining_ms(cx.now, self.deadline), self.partition)
    }

    /// Sends one.
    pub(super) fn send(&self, cx: &mut ShardContext<'_>, peer: PeerIndex, bytes: Bytes) {
        cx.env.peers.record_request(peer, cx.now.instant);
        cx.env.outbox.push(Output::Send { peer, partition: self.partition, correlation: self.id, bytes });
    }
}

/// How far an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationStage {
    /// Its client waits.
    Pending,
    /// Its client was told; an owner has not confirmed yet.
    Acked,
    /// As before, and stand-ins were asked for the owners that stayed silent to the deadline.
    AwaitingHints,
}

/// What was asked.
#[derive(Debug)]
pub(crate) enum ClientRequest {
    /// A read; `w` is for storing a merge of differing answers, `wants_expiries` for an asker who reads until when values
    /// live.
    Get { r: u8, w: u8, wants_expiries: bool },
    /// A write.
    Put(Box<PutState>),
}

impl ClientRequest {
    pub(crate) const fn verb(&self) -> Verb {
        match self {
            Self::Get { .. } => Verb::Get,
            Self::Put(_) => Verb::Put,
        }
    }

    /// The write, if it has its dot and is none of an item's versions: a retry of one that was replaced.
    pub(super) fn superseded_retry(&self, item: &Siblings) -> Option<RetriedWrite> {
        let Self::Put(put) = self else { return None };
        let dot = put.minted.as_ref().map(|(dot, _, _)| *dot)?;
        let is_superseded = item.versions().iter().all(|version| version.dot != dot);
        is_superseded.then(|| RetriedWrite { write_id: put.request.write_id, dot, fingerprint: put.fingerprint() })
    }
}

/// A write on its way.
#[derive(Debug)]
pub(crate) struct PutState {
    pub(crate) request: PutRequest,
    /// What the client said that it has seen: whether this may be a retry goes by this alone.
    pub(crate) client_context: CausalContext,
    /// What the write replaces: that, or what was read on the client's behalf.
    pub(crate) context: CausalContext,
    pub(crate) r: u8,
    pub(crate) w: u8,
    /// What was read from peers before writing.
    pub(super) remote_item: Option<Siblings>,
    /// What they know its id from, as far as what was read bears it out.
    pub(crate) prior_writes: Vec<(Dot, RequestFingerprint)>,
    /// What of the item is older than each answer of the last consultation; none where that is not asked.
    pub(super) pre_read_vectors: Vec<VersionVector>,
    /// The request came from a peer that could not coordinate it; it is not passed on again.
    pub(crate) forwarded: bool,
    /// Set once the write has its name: the dot, the answer's token and version count.
    pub(super) minted: Option<(Dot, Bytes, u16)>,
}

impl PutState {
    /// What tells a retry of this request from its id used again.
    pub(super) fn fingerprint(&self) -> RequestFingerprint {
        RequestFingerprint::new(self.request.checksum, self.client_context.fingerprint())
    }
}

/// What an operation looks at this node's copy for.
#[derive(Debug)]
pub(crate) enum LocalReadPurpose {
    /// To read it.
    QuorumRead(u64),
    /// To write over it.
    Write(u64),
    /// To store what was read elsewhere.
    WriteBack(u64),
    /// To see what it shows to be obsolete of what was read elsewhere.
    ObsoleteCheck(u64),
    /// To join what a read found that was answered already.
    ReadRepair { address: Address, merged: StoredItem },
}

/// What an operation does not show yet, because it is not fsynced.
#[derive(Debug)]
pub(super) enum DeferredRead {
    /// Its own read.
    Reply(u64, ReplicaRead),
    /// The copy by which its read is judged.
    ObsoleteCheck(u64, Siblings),
}

/// Why replicas are being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// To answer a read.
    ClientRead,
    /// To learn what a write without a context replaces.
    PreRead,
    /// To know what the write's context has seen.
    FetchContext,
}

/// The reading half of an operation.
#[derive(Debug)]
pub(crate) struct ReadState {
    pub(crate) quorum: ReadQuorum,
    pub(super) purpose: ReadPurpose,
    pub(crate) contacted: SlotSet,
    /// Fallbacks that were asked and have not answered.
    pub(super) fallbacks_pending: u8,
    /// This node's copy is being read, to see what of that which was heard is obsolete.
    pub(super) checking_obsolete: bool,
    /// So many of the changes of what was heard were judged.
    pub(super) checked_changes: u32,
    /// A sloppy write waits no longer for a quorum to say what it replaces.
    pub(super) pre_read_deadline: Option<Instant>,
    /// And everybody was asked.
    pub(super) contacted_all: bool,
    /// It has taken longer than reads do.
    pub(super) is_slow: bool,
    /// What each peer knew of the item when it said what it knows of the write. Values that are fetched from it later
    /// may bring more.
    pub(super) peer_vectors: Vec<VersionVector>,
    /// What those who answered know the write's id from.
    prior_writes: Vec<(Slot, Dot, RequestFingerprint)>,
    /// When each slot's owner was asked, until that was put to use.
    sent_at: [Option<Instant>; REPLICAS_MAX],
}

impl ReadState {
    /// A read for which this node's own copy is being looked at.
    pub(crate) fn new(quorum: ReadQuorum, purpose: ReadPurpose, local_slot: Slot) -> Self {
        let sent_at = [None; REPLICAS_MAX];
        let contacted = [local_slot].into_iter().collect();
        Self {
            quorum,
            purpose,
            contacted,
            fallbacks_pending: 0,
            checking_obsolete: false,
            checked_changes: 0,
            pre_read_deadline: None,
            contacted_all: false,
            is_slow: false,
            peer_vectors: Vec::new(),
            prior_writes: Vec::new(),
            sent_at,
        }
    }

    pub(super) fn record_sent(&mut self, slot: Slot, now: Instant) {
        if let Some(at) = self.sent_at.get_mut(slot.as_index()) {
            *at = Some(now);
        }
    }

    /// Notes what an owner knows the write's id from, beside its copy: of an answer that comes too late to be read, or
    /// twice, neither counts.
    pub(super) fn record_prior_writes(&mut self, slot: Slot, prior_writes: Vec<(Dot, RequestFingerprint)>) {
        if !self.quorum.has_replied(slot) {
            self.prior_writes.extend(prior_writes.into_iter().map(|(dot, fingerprint)| (slot, dot, fingerprint)));
        }
    }

    /// What the write's id was used for, with `merged` for what it is to replace. A use counts when that knows it, or
    /// when its owner's copy does not know it any more: it was deleted and reaped since. What is left out is a write of
    /// which somebody has told and whose value did not come: taken for the first attempt it would be confirmed, and be
    /// in none of the copies that are sent.
    pub(super) fn confirmed_prior_writes(&self, merged: &Siblings) -> Vec<(Dot, RequestFingerprint)> {
        let is_reaped = |slot: Slot, dot: Dot| self.quorum.copy_of(slot).is_some_and(|item| !item.knows(dot));
        let is_confirmed =
            |(slot, dot, _): &&(Slot, Dot, RequestFingerprint)| merged.knows(*dot) || is_reaped(*slot, *dot);
        self.prior_writes.iter().filter(is_confirmed).map(|(_, dot, fingerprint)| (*dot, *fingerprint)).collect()
    }

    /// Since when the slot's owner owes its answer; once.
    pub(crate) fn take_sent_at(&mut self, slot: Slot) -> Option<Instant> {
        self.sent_at.get_mut(slot.as_index())?.take()
    }
}

/// What this node is to an item that it coordinates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorRole {
    /// One of the owners of its partition.
    Owner,
    /// Stands in for the owner in its slot, with a hint as its copy, because no owner answers (rule 2).
    Fallback,
}

/// The slot whose copy is this node's in a role, and the key of that copy: a stand-in's is a hint for the first owner.
pub(super) fn local_slot_and_key(
    env: &ShardEnv,
    address: &Address,
    hash: KeyHash,
    partition: PartitionId,
    role: CoordinatorRole,
) -> (Slot, ItemKey) {
    let (owners, key) = (env.owners(partition), ItemKey::new(address, hash));
    match role {
        CoordinatorRole::Owner => {
            let local_slot = owners.slot_of(env.view.my_index());
            (local_slot.expect("a request is placed here only if this node owns its partition, or stands in"), key)
        }
        CoordinatorRole::Fallback => {
            let local_slot = Slot::new(0);
            let target = env.view.node_of(owners.peer(local_slot));
            (local_slot, target.map_or_else(|| key.clone(), |target| key.hint_key(target, partition)))
        }
    }
}

/// A request that another node carries out.
#[derive(Debug)]
pub(crate) struct ForwardedRequest {
    /// Its name, as an operation has one.
    pub(super) id: u64,
    pub(crate) source: Source,
    pub(crate) correlation: u64,
    pub(crate) kind: Kind,
    pub(crate) body: Bytes,
    pub(crate) partition: PartitionId,
    pub(crate) peer: PeerIndex,
    /// Whom to ask next, last first.
    pub(crate) candidates: Vec<PeerIndex>,
    pub(crate) deadline: Instant,
    /// Whether this node may stand in when no owner answers.
    pub(crate) strictness: Strictness,
    /// Its asker reads until when values live.
    pub(super) wants_expiries: bool,
    /// Somebody who was asked knows other owners: when this node does too, the relay begins again.
    pub(super) stale_owners: bool,
    /// What the last one said.
    pub(super) last_failure: Option<Failure>,
    /// When this shard took it up.
    pub(super) started_at: Instant,
    /// When the last one was asked; zero before the first.
    pub(super) sent_at: Instant,
}

impl ForwardedRequest {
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
        if self.wants_expiries { header } else { header.without_expiries() }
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
        let peer = PeerIndex::new(u16::MAX);
        let strictness = Strictness::Strict;
        let (started_at, sent_at) = (source.arrived, Instant::default());
        Self {
            id: 0,
            source,
            correlation,
            kind,
            body,
            partition,
            peer,
            candidates,
            deadline,
            strictness,
            wants_expiries: true,
            stale_owners: false,
            last_failure: None,
            started_at,
            sent_at,
        }
    }
}
