//! The state of a single request in flight.
//!
//! An [`Operation`] is a request that this shard coordinates, and a [`ForwardedRequest`] is one that it has forwarded
//! to another node. The `read` and `write` fields of an operation show which phase it is in:
//!
//! | `read` | `write` | Get         | Put                                                    |
//! |--------|---------|-------------|--------------------------------------------------------|
//! | `Some` | `None`  | quorum read | pre-read, or fetching the versions in the context      |
//! | `None` | `None`  |             | reading the local copy, or waiting for an offer        |
//! | `None` | `Some`  |             | replication                                            |
//! | `Some` | `Some`  | write-back  |                                                        |

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::register::ReceiptKey;
use quorate_protocol::replica::{HintId, ItemKey};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::timeline::Component;
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{
    Address, ConflictPolicy, Consistency, Hlc, Instant, PartitionId, QuorumSize, Strictness, WallTime,
};
use quorate_protocol::version::{
    CausalContext, Dot, RequestFingerprint, Siblings, Version, VersionVector, WriteOrigin,
};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Header, Kind, PutRequest, RequestBody, Step, WriteMode};

use super::offer::OfferState;
use super::witness::WitnessState;
use crate::env::Verb;
use crate::env::{InjectedBug, Now, Output, Owners, ShardEnv, Source, deadline_of, remaining_ms};
use crate::local::{ItemRef, ReadNeed, ShardContext};
use crate::quorum::{ReadQuorum, Slot, SlotSet, WriteQuorum};

/// A get or put that this shard coordinates.
#[derive(Debug)]
pub(crate) struct Operation {
    /// The operation ID, which is the correlation ID of all requests to replicas. Zero until registered.
    pub(super) id: u64,
    /// The origin of the request, to which the reply is sent.
    pub(crate) source: Source,
    /// The correlation ID that the requester chose, which is echoed in the reply.
    pub(crate) correlation: u64,
    pub(crate) address: Address,
    /// The storage key of the coordinator's own copy of the item. A coordinator that does not own the partition stores
    /// that copy as a hint, so this is then the hint's key.
    pub(crate) key: ItemKey,
    pub(crate) partition: PartitionId,
    /// The partition's owners at the time the operation was started or last restarted.
    pub(crate) owners: Owners,
    /// The position that the coordinator fills in the partition's owner list. Quorums count the coordinator's copy of
    /// the item under this position.
    pub(crate) local_slot: Slot,
    pub(crate) role: CoordinatorRole,
    /// The read quorum of a get or the write quorum of a put, with the node's default filled in.
    pub(crate) consistency: Consistency<QuorumSize>,
    /// The header of the request's frame, which decides whether the request may be forwarded.
    pub(super) header: Header,
    /// The purge epoch in which the request started, lowered whenever the request reads data from an older epoch. The
    /// hints that the request creates are labeled with this epoch. The node reports no later epoch while the request is
    /// in flight.
    pub(super) purge_epoch: PurgeEpoch,
    pub(crate) arrived_at: Instant,
    /// The time at which the current read or replication phase began.
    pub(super) sent_at: Instant,
    /// The time at which each replica was last sent a quorum read or a write, indexed by position in the owner list.
    /// Resends and follow-up requests for missing values do not update it.
    pub(super) slot_sent_at: [Instant; REPLICAS_MAX],
    /// The request's deadline. If an acknowledged put sends hints at that deadline, this becomes the time at which it
    /// stops waiting for their acknowledgments.
    pub(crate) deadline: Instant,
    pub(crate) request: ClientRequest,
    /// The state of the quorum read. A put clears it when the read finishes, whereas a get keeps it for its reply.
    pub(crate) read: Option<ReadState>,
    /// The acknowledgments of the write. Set when replication starts.
    pub(super) write: Option<WriteQuorum>,
    /// The encoded item that is being replicated, kept for hints and resends. Empty until it is first sent.
    pub(crate) record: Bytes,
    /// The peer indexes of the fallbacks that have been contacted in the current phase.
    pub(crate) fallbacks: Vec<u16>,
    /// The message of a replica that had no space, which explains a missed quorum.
    pub(super) disk_full: Option<Box<str>>,
    pub(super) witness: WitnessState,
    pub(crate) stage: OperationStage,
    /// The bytes that this operation has charged to the shard's memory budget.
    pub(super) charged_bytes: usize,
}

impl Operation {
    /// Creates an operation that has no ID yet. `Replicator::register` assigns one.
    #[expect(clippy::too_many_arguments, reason = "takes the parts of a request and its routing result")]
    pub(super) fn new(
        env: &ShardEnv,
        source: Source,
        header: Header,
        address: Address,
        (partition, role): (PartitionId, CoordinatorRole),
        hash: KeyHash,
        consistency: Consistency<QuorumSize>,
        request: ClientRequest,
    ) -> Self {
        let purge_epoch = request_epoch(env, &header);
        let (local_slot, key) = local_slot_and_key(env, ItemKey::new(&address, hash), (partition, role), purge_epoch);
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
            consistency,
            header,
            purge_epoch,
            arrived_at: source.arrived,
            sent_at: source.arrived,
            slot_sent_at: [source.arrived; REPLICAS_MAX],
            deadline: deadline_of(source, &header),
            request,
            read: None,
            write: None,
            record: Bytes::new(),
            fallbacks: Vec::new(),
            disk_full: None,
            witness: WitnessState::default(),
            stage: OperationStage::Pending,
            charged_bytes: 0,
        }
    }

    /// Returns the location of the coordinator's own copy of the item.
    pub(super) const fn item_ref(&self) -> ItemRef<'_> {
        ItemRef::new(self.partition, &self.key)
    }

    /// Returns the purge epoch with which to label the hints that this request creates.
    pub(super) fn hint_epoch(&self, env: &ShardEnv) -> PurgeEpoch {
        if env.has_bug(InjectedBug::ResetHintEpoch) {
            return env.purge.epoch;
        }
        self.purge_epoch
    }

    /// Recomputes the quorum position and storage key of the coordinator's own copy of the item, after a change of
    /// `role`, the owners or `purge_epoch`.
    pub(super) fn relocate_local_copy(&mut self, env: &ShardEnv) {
        let key = self.key.hint_parts().map_or_else(|| self.key.clone(), |(_, item_key)| item_key);
        (self.local_slot, self.key) = local_slot_and_key(env, key, (self.partition, self.role), self.hint_epoch(env));
    }

    /// Returns whether this put can be applied using only the header of the local copy, without its values.
    ///
    /// The put must replace every stored value, and it must not be a retry, which replicates the item as it is. A put
    /// that has read from peers does not qualify, because it has already read the full local copy.
    pub(super) fn can_write_from_header(&self, local_item: &Siblings) -> bool {
        let put = self.request.put();
        let write_id = put.request.write_id;
        let is_retry =
            local_item.versions_of(write_id).next().is_some() || local_item.receipts().of(write_id).next().is_some();
        let is_superseded = |version: &Version| version.tombstone || put.context.covers(version.dot);
        put.stage.reads().is_none() && !is_retry && local_item.versions().iter().all(is_superseded)
    }

    /// Returns the part of the local copy that the request needs.
    pub(super) fn read_need(&self) -> ReadNeed {
        match &self.request {
            ClientRequest::Put(put) if put.skips_values => ReadNeed::Header,
            ClientRequest::Put(_) | ClientRequest::Get { .. } => ReadNeed::Record,
        }
    }

    /// Returns the number of replicas that the request needs in the largest replica set.
    pub(super) fn required(&self) -> usize {
        self.owners.required(self.consistency.required)
    }

    /// Starts counting the acknowledgments of a put toward its quorum.
    pub(super) fn start_write_quorum(&mut self, env: &ShardEnv) {
        let mut quorums = self.owners.quorums(self.consistency.required);
        if env.has_bug(InjectedBug::WriteCurrentSetOnly) {
            quorums.ignore_pending_sets();
        }
        self.write = Some(WriteQuorum::new(quorums, self.consistency.strictness));
    }

    /// Returns the positions in the partition's owner list, except the one that the coordinator fills.
    pub(super) fn remote_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let local_slot = self.local_slot;
        self.owners.slots().filter(move |slot| *slot != local_slot)
    }

    /// Records that a request was sent to the replica at position `slot` in the partition's owner list.
    pub(super) fn record_sent(&mut self, slot: Slot, now: Instant) {
        if let Some(at) = self.slot_sent_at.get_mut(slot.as_index()) {
            *at = now;
        }
    }

    /// Returns the time since a request was last sent to the replica at position `slot` in the partition's owner list.
    pub(super) fn elapsed_since_sent(&self, slot: Slot, now: Instant) -> core::time::Duration {
        let sent_at = self.slot_sent_at.get(slot.as_index()).copied().unwrap_or(self.arrived_at);
        now.since(sent_at)
    }

    /// Returns the frame header for a request to a replica. The header carries the time left until the operation's
    /// deadline.
    ///
    /// All replicas get the operation ID as the correlation ID, so their replies are told apart by sender.
    pub(super) fn request_header(&self, cx: &ShardContext<'_>, kind: Kind) -> Header {
        cx.env().request_header(kind, self.id, remaining_ms(cx.now(), self.deadline), self.partition)
    }

    /// Queues an encoded request for `peer`. The request is sent after the current event-loop turn commits.
    pub(super) fn send(&self, cx: &mut ShardContext<'_>, peer: PeerIndex, bytes: Bytes) {
        let now = cx.now().instant;
        cx.env_mut().peers.record_request(peer, now);
        cx.env_mut().peers.latency.record_transfer(peer, bytes.len(), now);
        cx.env_mut().outbox.push(Output::Send { peer, partition: self.partition, correlation: self.id, bytes });
        self.begin_wait(cx, (Step::Replica, Some(peer)));
    }

    /// Starts a span in the request's timeline.
    pub(super) fn begin_wait(&self, cx: &mut ShardContext<'_>, component: Component) {
        let now = cx.now().instant;
        cx.env_mut().timelines.begin(self.source, component, now);
    }

    /// Ends a span in the request's timeline.
    pub(super) fn end_wait(&self, cx: &mut ShardContext<'_>, component: Component) {
        let now = cx.now().instant;
        cx.env_mut().timelines.end(self.source, component, now);
    }
}

/// The progress of a coordinated request: before the reply to the client, or waiting for the remaining replicas after
/// it. Only a put goes beyond `Pending`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationStage {
    /// The client is waiting for the reply.
    Pending,
    /// The client has been answered, but at least one owner has not acknowledged the write.
    Acked,
    /// The client has been answered and the deadline has passed. Hints were sent for the owners that did not reply.
    AwaitingHints,
}

/// The kind of client request that a coordinator is executing, with the state specific to a get or a put.
#[derive(Debug)]
pub(crate) enum ClientRequest {
    /// A read, with the quorum of its write-back in case it needs one.
    Get { requested: Consistency, write_back: Consistency<QuorumSize> },
    /// A write or a delete.
    Put(Box<PutState>),
}

impl ClientRequest {
    pub(crate) const fn verb(&self) -> Verb {
        match self {
            Self::Get { .. } => Verb::Get,
            Self::Put(_) => Verb::Put,
        }
    }

    /// Returns the state of a put, in a step that only puts reach.
    ///
    /// # Panics
    ///
    /// Panics if the request is a get.
    pub(super) fn put(&self) -> &PutState {
        let Self::Put(put) = self else { unreachable!("only a put reaches this step") };
        put
    }

    /// Returns the state of a put for updating. Panics like [`Self::put`].
    pub(super) fn put_mut(&mut self) -> &mut PutState {
        let Self::Put(put) = self else { unreachable!("only a put reaches this step") };
        put
    }
}

/// The state of a put that this node coordinates.
#[derive(Debug)]
pub(crate) struct PutState {
    pub(crate) request: PutRequest,
    /// The context that the client sent.
    pub(crate) context: CausalContext,
    /// The origin of the put's version, without the times that depend on its reads.
    pub(super) origin: WriteOrigin,
    /// The quorum of the pre-read.
    pub(crate) read_quorum: Consistency<QuorumSize>,
    /// The node's purge epoch when the put began its latest pre-read.
    pub(super) pre_read_epoch: PurgeEpoch,
    /// Whether an earlier attempt of this write may have been sent. The put then leaves a receipt in the item.
    pub(super) is_repeat: bool,
    /// Whether this is a delete that reads only headers, so that it opens no chunk file. It starts again with values if
    /// the item would keep one.
    pub(super) skips_values: bool,
    pub(super) stage: PutStage,
    pub(super) offer: OfferState,
}

/// The progress of a put from its reads to its dot.
#[derive(Debug)]
pub(super) enum PutStage {
    /// No read of other replicas has finished. Most puts with a context need none.
    Unread,
    /// A pre-read or a fetch of the context has finished. Further reads may follow.
    Read(RemoteReads),
    /// The write has a dot, either new or that of an earlier attempt. The fields go into the reply.
    Minted { dot: Dot, token: Bytes, versions: u16 },
}

/// The results of a put's reads from other replicas.
#[derive(Debug, Default)]
pub(super) struct RemoteReads {
    /// The join of the copies that were read.
    pub(super) item: Siblings,
    /// The earlier uses of the write ID that peers reported.
    pub(super) prior_writes: Vec<(Dot, RequestFingerprint)>,
    pub(super) pre_read: Option<PreRead>,
    /// Whether the put has tried to fetch the versions that its context covers.
    pub(super) fetched_context: bool,
}

/// The result of a put's pre-read.
#[derive(Debug)]
pub(super) struct PreRead {
    /// Whether a quorum of owners answered the latest pre-read.
    pub(super) is_checked: bool,
    /// The versions that the first pre-read found, or that the coordinator knew when it repeated the pre-read.
    pub(super) found: VersionVector,
    /// The highest timestamp in `found`. A concurrent write may replace that version before the put is applied.
    pub(super) latest: Hlc,
    /// The [latest write time](Siblings::latest_write) in `found`.
    pub(super) latest_write: Hlc,
    /// Whether `found` has a version that may have followed another attempt without bringing its receipt.
    pub(super) has_unconfirmed: bool,
}

impl PreRead {
    /// Summarizes a first pre-read that found `item`. `peer_vectors` cover the versions that each peer knew.
    pub(super) fn new(is_checked: bool, item: &Siblings, peer_vectors: &[VersionVector]) -> Self {
        // A replaceable version that followed another attempt would have brought that attempt's receipt.
        let is_unconfirmed = |version: &Version| {
            !version.conflicts.replaceable && peer_vectors.iter().any(|vector| !vector.covers(version.dot))
        };
        let has_unconfirmed = item.versions().iter().any(is_unconfirmed);
        Self {
            is_checked,
            found: item.context(),
            latest: item.hlc(),
            latest_write: item.latest_write(),
            has_unconfirmed,
        }
    }

    /// Returns the state from which a pre-read is repeated. Its replies will be later than every version in `item`.
    pub(super) fn repeat(first: Option<&Self>, item: &Siblings) -> Self {
        let latest = first.map_or(Hlc::ZERO, |first| first.latest).max(item.hlc());
        let latest_write = first.map_or(Hlc::ZERO, |first| first.latest_write).max(item.latest_write());
        Self { is_checked: false, found: item.context(), latest, latest_write, has_unconfirmed: false }
    }
}

impl PutStage {
    /// Returns the results of the finished reads, unless there are none or the write has its dot.
    pub(super) const fn reads(&self) -> Option<&RemoteReads> {
        if let Self::Read(reads) = self { Some(reads) } else { None }
    }

    pub(super) fn pre_read(&self) -> Option<&PreRead> {
        self.reads()?.pre_read.as_ref()
    }

    /// Returns the result of the pre-read if the attempt is checked (see `write_order`).
    pub(super) fn checked_pre_read(&self) -> Option<&PreRead> {
        self.pre_read().filter(|pre_read| pre_read.is_checked)
    }

    /// Enters the stage `Read` if necessary, and returns its results for updating.
    pub(super) fn reads_mut(&mut self) -> &mut RemoteReads {
        if matches!(self, Self::Unread) {
            *self = Self::Read(RemoteReads::default());
        }
        let Self::Read(reads) = self else { unreachable!("a put reads only before it has a dot") };
        reads
    }

    pub(super) const fn is_minted(&self) -> bool {
        matches!(self, Self::Minted { .. })
    }
}

impl PutState {
    /// Returns the fingerprint that distinguishes a retry of this request from another request with the same write ID.
    pub(super) const fn fingerprint(&self) -> RequestFingerprint {
        self.origin.fingerprint()
    }

    /// Returns the start of the restore or import if this is a restoring put (see `write_order`).
    pub(super) fn restore_start(&self) -> Option<WallTime> {
        if self.request.mode == WriteMode::Put { self.request.write_id.restore_start() } else { None }
    }

    /// Returns whether the put supersedes versions that its client has not seen.
    pub(super) fn is_overwrite(&self, policy: ConflictPolicy) -> bool {
        self.request.mode.reads_first() || policy == ConflictPolicy::LastWriterWins
    }
}

/// The reason for a read of the local copy, which determines how to resume when the disk read completes.
///
/// Each `u64` is an operation ID.
#[derive(Debug)]
pub(crate) enum LocalReadPurpose {
    /// The local copy of the item is read as this node's contribution to a read quorum.
    QuorumRead(u64),
    /// The local copy of the item is read so that a put can be applied to it.
    Write(u64),
    /// The local copy of the item is read so that the versions being sent to the other replicas can be merged into it
    /// too.
    Merge(u64),
}

/// The reason that a coordinator reads from a quorum: to serve a get, or to prepare a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// The read answers a client's get.
    ClientRead,
    /// The read finds the versions that a put replaces and any earlier use of its write ID (see `overwrite`).
    PreRead,
    /// The read fetches versions that a put's context covers but the coordinator has not received.
    FetchContext,
}

/// The coordinator's state for reading an item from a quorum of replicas.
#[derive(Debug)]
pub(crate) struct ReadState {
    pub(crate) quorum: ReadQuorum,
    pub(super) purpose: ReadPurpose,
    /// The positions of the owners that have been queried or skipped as unreachable, including the coordinator's own.
    pub(crate) contacted: SlotSet,
    /// The number of fallbacks that have been queried and have not replied.
    pub(super) fallbacks_pending: u8,
    /// The time at which a sloppy-quorum put stops waiting for replies to its pre-read.
    pub(super) pre_read_deadline: Option<Instant>,
    /// Whether the pre-read has timed out once and has contacted all remaining replicas.
    pub(super) contacted_all: bool,
    /// Whether the pre-read has timed out for good, so that its put goes on as soon as a witness allows it.
    pub(super) is_overdue: bool,
    /// The other owners that have answered, whether or not their replies count toward R.
    pub(super) owners_answered: SlotSet,
    /// The number of fallbacks that have answered, with or without a hint.
    pub(super) fallbacks_answered: u8,
    /// The item's version vector on each peer, as reported in the pre-read.
    ///
    /// The vectors are kept apart from `quorum`, because a later request for values can return newer versions from the
    /// same peer.
    pub(super) peer_vectors: Vec<VersionVector>,
    /// The earlier uses of the write ID that the owners have reported.
    pub(super) prior_writes: Vec<(Dot, RequestFingerprint)>,
}

impl ReadState {
    /// Returns whether the merge of the replies has the values that the request needs.
    pub(super) fn has_values(&self, need: ReadNeed) -> bool {
        need == ReadNeed::Header || self.quorum.is_complete()
    }

    /// Creates the state for a new quorum read. The coordinator starts as contacted, because its own copy is always
    /// read.
    pub(crate) fn new(quorum: ReadQuorum, purpose: ReadPurpose, local_slot: Slot) -> Self {
        let contacted = [local_slot].into_iter().collect();
        Self {
            quorum,
            purpose,
            contacted,
            fallbacks_pending: 0,
            pre_read_deadline: None,
            contacted_all: false,
            is_overdue: false,
            owners_answered: SlotSet::default(),
            fallbacks_answered: 0,
            peer_vectors: Vec::new(),
            prior_writes: Vec::new(),
        }
    }

    /// Returns the number of nodes that have answered, including the coordinator and fallbacks.
    pub(super) fn answers(&self) -> usize {
        1 + self.owners_answered.count() + usize::from(self.fallbacks_answered)
    }
}

/// The coordinator's relationship to the partition of a request: owner or fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorRole {
    /// The coordinator owns the partition.
    Owner,
    /// No owner answered, so the coordinator substitutes for the first owner and uses a hint as its local copy. See
    /// I2 (fallbacks coordinate last).
    Fallback,
}

/// Returns the purge epoch to assign to an incoming request. This is the local node's epoch, unless the request was
/// forwarded with an older epoch in its header.
fn request_epoch(env: &ShardEnv, header: &Header) -> PurgeEpoch {
    if header.forwarded() { header.purge_epoch.min(env.purge.epoch) } else { env.purge.epoch }
}

/// Returns the coordinator's position in the partition's owner list, and the storage key for its copy of the item.
///
/// An owner uses its own position and the item's key. A fallback node substitutes for the first owner, so it uses
/// position 0 and the key of a hint for that owner.
///
/// # Panics
///
/// Panics if `role` is `Owner` but this node does not own the partition.
fn local_slot_and_key(
    env: &ShardEnv,
    key: ItemKey,
    (partition, role): (PartitionId, CoordinatorRole),
    epoch: PurgeEpoch,
) -> (Slot, ItemKey) {
    let owners = env.owners(partition);
    match role {
        CoordinatorRole::Owner => {
            let local_slot = owners.slot_of(env.view.my_index());
            (local_slot.expect("a coordinator in the owner role must own the partition"), key)
        }
        CoordinatorRole::Fallback => {
            let local_slot = Slot::new(0);
            let target = env.view.node_of(owners.peer(local_slot));
            (local_slot, target.map_or_else(|| key.clone(), |target| key.hint_key(HintId { target, partition, epoch })))
        }
    }
}

/// A request that this shard has forwarded to an owner.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct ForwardedRequest {
    /// The correlation ID of the forwarded frame: an operation ID with `FORWARD_BIT` set. Zero until registered.
    pub(super) id: u64,
    /// The origin of the request, to which the owner's reply is passed back.
    pub(crate) source: Source,
    /// The correlation ID that the requester chose, which is restored in the reply.
    pub(crate) correlation: u64,
    pub(crate) kind: Kind,
    pub(crate) body: RequestBody,
    pub(crate) partition: PartitionId,
    /// The owner that was tried last. Not a valid peer before the first attempt.
    pub(crate) peer: PeerIndex,
    /// The owners that were tried and may still reply, in the order of the attempts.
    pub(super) unanswered: Vec<PeerIndex>,
    /// The owners that have not been tried yet. The next one is at the end.
    pub(crate) candidates: Vec<PeerIndex>,
    pub(crate) deadline: Instant,
    /// If `Sloppy`, this node may coordinate the request itself when no owner answers.
    pub(crate) strictness: Strictness,
    /// The purge epoch in which the request reached this node.
    pub(super) purge_epoch: PurgeEpoch,
    /// Whether the request has been sent before, by this node or by the client. Any further attempt of a put is flagged
    /// as a possible retry.
    pub(super) attempted: bool,
    /// Whether the put has been forwarded with the retry flag. If so, a success reply is accepted only if it also has
    /// that flag, because only flagged attempts store the write ID in the item for deduplication.
    pub(super) repeated: bool,
    /// The receipt key in the header of the client's request.
    pub(super) receipt_key: ReceiptKey,
    /// The owner of each attempt that has not been refused, and may therefore still be applied.
    pub(super) open_attempts: Vec<PeerIndex>,
    /// Whether an owner replied with a different replica configuration. The request restarts once the two nodes
    /// agree on the owners.
    pub(super) stale_owners: bool,
    /// Whether the request is from one of this node's own APIs, which cannot try another owner.
    pub(super) is_unrouted: bool,
    /// The value of [`Header::omits_tombstones`].
    pub(super) omits_tombstones: bool,
    /// The error to return if no remaining owner serves the request. If set, this node does not act as a fallback.
    pub(super) last_failure: Option<Failure>,
    /// The time at which this shard began forwarding the request.
    pub(super) started_at: Instant,
    /// The time at which the request was sent to `peer`. Zero before the first attempt.
    pub(super) sent_at: Instant,
    /// The time at which that attempt times out.
    pub(super) timeout_at: Instant,
}

impl ForwardedRequest {
    /// Returns the verb under which the request is counted in the stats.
    pub(crate) const fn verb(&self) -> Verb {
        match self.kind {
            Kind::Get | Kind::Range | Kind::Scan | Kind::Usage => Verb::Get,
            _ => Verb::Put,
        }
    }

    /// Returns a frame header for this request, with its remaining time as the budget.
    pub(super) fn header(&self, correlation: u64, now: Now, env: &ShardEnv) -> Header {
        let header = Header::new(self.kind, correlation, remaining_ms(now, self.deadline), env.view.layout.id());
        let header = header.with_purge_epoch(env.purge.epoch).with_receipt_key(self.receipt_key);
        let header = if self.omits_tombstones { header.without_tombstones() } else { header };
        let header = if self.source.is_background { header.as_background() } else { header };
        let keeps_expiry = matches!(&self.body, RequestBody::Put(put) if put.keeps_expiry);
        let header = if keeps_expiry { header.with_kept_expiry() } else { header };
        let is_repeat = self.kind.is_write() && (self.attempted || !self.open_attempts.is_empty());
        if is_repeat { header.as_repeat() } else { header }
    }

    /// Records that an attempt was sent to `self.peer`. Only an `Update` can be refused in a way that rules it out.
    pub(super) fn record_attempt(&mut self) {
        match self.kind {
            Kind::Update => self.open_attempts.push(self.peer),
            _ => self.attempted = true,
        }
    }

    /// Records that `peer` has refused an attempt.
    pub(super) fn record_refusal(&mut self, peer: PeerIndex) {
        if let Some(at) = self.open_attempts.iter().position(|open| *open == peer) {
            self.open_attempts.swap_remove(at);
        }
    }

    /// Records a coordinator's failure, and returns the one to report: the first that lists the most copies of a write
    /// that may still apply, or else the first of all.
    pub(super) fn record_failure(&mut self, failure: Failure) -> &Failure {
        let weight = |failure: &Failure| (failure.code.may_have_applied(), failure.stored.len());
        self.last_failure.take_if(|earlier| weight(earlier) < weight(&failure));
        self.last_failure.get_or_insert(failure)
    }

    /// Returns the error for the client, which must not rule out a write while one of its attempts is open: I18
    /// (conditional writes are exactly-once).
    pub(super) fn final_failure(&self, failure: Failure) -> Failure {
        // The receipt of a touch that has found no value ends the other attempts.
        let has_receipt = failure.code == FailureCode::Conflict && !failure.stored.is_empty();
        if self.open_attempts.is_empty() || failure.code.may_have_applied() || has_receipt {
            return failure;
        }
        Failure::new(FailureCode::TimedOut, format!("{failure}; an owner that did not reply may still apply the write"))
    }

    /// Creates a request to forward to an owner, not yet registered or sent. It starts with a strict quorum, which
    /// excludes fallback nodes.
    pub(crate) fn new(
        source: Source,
        correlation: u64,
        kind: Kind,
        body: RequestBody,
        partition: PartitionId,
        candidates: Vec<PeerIndex>,
        deadline: Instant,
    ) -> Self {
        let peer = PeerIndex::new(u16::MAX);
        let strictness = Strictness::Strict;
        let started_at = source.arrived;
        let sent_at = Instant::default();
        Self {
            id: 0,
            source,
            correlation,
            kind,
            body,
            partition,
            peer,
            unanswered: Vec::new(),
            candidates,
            deadline,
            strictness,
            purge_epoch: PurgeEpoch::NONE,
            attempted: false,
            repeated: false,
            receipt_key: ReceiptKey::WriteId,
            open_attempts: Vec::new(),
            stale_owners: false,
            is_unrouted: false,
            omits_tombstones: false,
            last_failure: None,
            started_at,
            sent_at,
            timeout_at: deadline,
        }
    }
}
