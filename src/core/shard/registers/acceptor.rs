//! The Paxos acceptor, which votes on the `Peek`, `Prepare` and `Accept` requests of other owners.
//!
//! Its only state is the item record. A granted vote waits for the fsync of that record under every durability
//! setting, and a replica that may have forgotten a vote gives none: I17 (votes are durable).

use bytes::Bytes;
use quorate_protocol::register::{Ballot, ProposalId};
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::types::{Address, PartitionId, TableClass};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Header, Kind, MergeRequest, PeekRequest, PrepareRequest, Vote, WritePurpose,
};

use super::request::validate_linearizable;
use crate::env::{Destination, InjectedBug, ShardEnv, Source, Ticket, TicketTable, decode_failure};
use crate::local::{
    ItemRef, LocalCopy, LocalRead, ShardContext, StoreCause, StoredItem, VoteState, latch_full_failure,
};

/// The decoded body of a request for a vote.
#[derive(Debug)]
enum VoteRequest {
    Peek(ProposalId),
    Prepare { ballot: Ballot, known: ProposalId },
    Accept(StoredItem),
}

/// The state machine that votes in the rounds of other coordinators.
#[derive(Debug, Default)]
pub(crate) struct Acceptor {
    /// The requests that are waiting for a disk read of the local copy.
    pending: TicketTable<(Source, Header, VoteRequest)>,
}

impl Acceptor {
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let (address, request) = VoteRequest::decode(frame)?;
        let header = frame.header;
        validate_linearizable(&address)?;
        let (partition, key) = match cx.env_mut().route_peer_request(source, &address, frame)? {
            Destination::Local(partition, hash) => (partition, ItemKey::new(&address, hash)),
            Destination::Remote(partition) => return Err(cx.env().not_an_owner(partition)),
            Destination::Handled => return Ok(()),
        };
        let read = match cx.read_cached_header(ItemRef::new(partition, &key), |ours| !request.needs_value(ours)) {
            Some(item_header) => LocalRead::Ready(Ok(Some(item_header))),
            None => cx.read_local(ItemRef::new(partition, &key), &address, Ticket::Acceptor(self.pending.next_id())),
        };
        match read {
            LocalRead::Ready(copy) => vote(cx, (source, &header), ItemRef::new(partition, &key), request, copy)?,
            LocalRead::Pending => self.pending.insert((source, header, request)),
            LocalRead::QueueFull => return Err(latch_full_failure()),
        }
        Ok(())
    }

    /// Votes once the local copy has been read, unless the owners or the purge epoch have changed in the meantime.
    pub(crate) fn handle_local_read(&mut self, cx: &mut ShardContext<'_>, item: ItemRef<'_>, id: u64, copy: LocalCopy) {
        let Some((source, header, request)) = self.pending.remove(id) else { return };
        if cx.env_mut().reject_if_stale(source, &header, item.partition) {
            return;
        }
        let checked = cx.env_mut().check_purge_epoch(&header);
        if let Err(failure) = checked.and_then(|()| vote(cx, (source, &header), item, request, copy)) {
            cx.env_mut().reply_failure(source, header.correlation, &failure);
        }
    }
}

impl VoteRequest {
    fn decode(frame: &Frame) -> Result<(Address, Self), Failure> {
        let body = frame.body.clone();
        let malformed = |error| decode_failure(&error);
        match frame.kind() {
            Some(Kind::Peek) => {
                let PeekRequest { address, known } = PeekRequest::decode(body).map_err(malformed)?;
                Ok((address, Self::Peek(known)))
            }
            Some(Kind::Prepare) => {
                let PrepareRequest { address, ballot, known } = PrepareRequest::decode(body).map_err(malformed)?;
                Ok((address, Self::Prepare { ballot, known }))
            }
            _ => {
                let MergeRequest { address, record } = MergeRequest::decode(body).map_err(malformed)?;
                match decode_verified(&address, &record) {
                    Ok(item) if item.is_at_rest() => Ok((address, Self::Accept(StoredItem::new(item, record)))),
                    _ => Err(Failure::new(FailureCode::BadInput, "cannot accept a corrupt or invalid proposal")),
                }
            }
        }
    }

    /// Returns whether the vote stores or returns the value of the local copy, so that its header is not enough.
    fn needs_value(&self, ours: &Siblings) -> bool {
        matches!(self, Self::Prepare { .. }) && !ours.is_deleted()
    }
}

/// Fails if this node's copy of `partition` may have forgotten votes.
pub(super) fn check_may_vote(cx: &ShardContext<'_>, partition: PartitionId) -> Result<(), Failure> {
    if cx.env().has_bug(InjectedBug::VoteWhileUnverified) && cx.env().admitted {
        return Ok(());
    }
    let state = cx.vote_state(partition);
    let has_votes = state.is_none() && !cx.is_unverified(partition);
    if cx.env().admitted && has_votes {
        return Ok(());
    }
    let message = match state {
        Some(VoteState::MajorityLost) => format!(
            "a majority of the owners of partition {partition} has lost data, so its linearizable items may lack \
             acknowledged writes; an administrator must run `quorate cluster accept-loss`"
        ),
        _ => format!(
            "this node cannot vote in partition {partition} until it has compared its data with the other owners; \
             retry on another node"
        ),
    };
    Err(Failure::new(FailureCode::Unreadable, message))
}

/// Returns whether a quorum of copies like `item` proves that no other state has been chosen, and that no higher
/// ballot has a proposal. Even a copy without a version must not have a promise: I24 (reads settle writes).
pub(crate) fn confirms_read(env: &ShardEnv, item: &Siblings) -> bool {
    if env.has_bug(InjectedBug::ReadIgnoresPromise) {
        return true;
    }
    if env.has_bug(InjectedBug::ReadIgnoresFirstPromise) && item.versions().is_empty() {
        return true;
    }
    item.is_at_rest()
}

fn vote(
    cx: &mut ShardContext<'_>,
    (source, header): (Source, &Header),
    ItemRef { partition, key }: ItemRef<'_>,
    request: VoteRequest,
    copy: LocalCopy,
) -> Result<(), Failure> {
    check_may_vote(cx, partition)?;
    let stored = copy.map_err(|error| {
        Failure::new(FailureCode::Unreadable, format!("cannot vote: this node's copy is unreadable: {error}"))
    })?;
    let empty = Siblings::default();
    let ours = stored.as_ref().map_or(&empty, |stored| &stored.item);
    let mut vote = Vote { granted: false, promised: ours.promised(), record: Bytes::new(), proposer: None };
    let mut logged = None;
    let changed = match request {
        VoteRequest::Peek(known) => {
            vote.granted = ours.proposal_id() == known && confirms_read(cx.env(), ours);
            vote.proposer = cx.reported_proposer(partition);
            None
        }
        // An equal ballot is granted again, because anti-entropy may have delivered the promise first.
        VoteRequest::Prepare { ballot, known } => {
            vote.granted = ballot >= ours.promised();
            if vote.granted && ours.proposal_id() > known {
                vote.record = ours.to_record();
            }
            let mut item = ours.clone();
            item.promise(ballot).then(|| StoredItem::encode(item))
        }
        VoteRequest::Accept(proposal) => {
            vote.granted = proposal.item.promised() >= ours.promised();
            if cx.env().has_bug(InjectedBug::AcceptBelowPromise) {
                vote.granted = true;
            }
            logged = vote.granted.then(|| cx.log_acknowledged(key, stored.as_ref(), &proposal.item));
            (vote.granted && proposal.item.proposal_id() > ours.proposal_id()).then_some(proposal)
        }
    };
    let awaits_entry = changed.is_none() && logged.is_some_and(|logged| logged.needs_fsync(cx));
    if let Some(changed) = changed {
        // Only the value counts, so that reads and deletes keep working on a nearly full disk.
        let bytes = changed.item.value_bytes();
        let before = stored.as_ref().map_or(0, StoredItem::stored_bytes);
        let class = TableClass::of(ItemKey::table_of(key.as_bytes()));
        let space = match header.purpose() {
            WritePurpose::Store => cx.check_space_for_merge(before, bytes),
            WritePurpose::FreeSpace => cx.check_space_for_freeing(class, before, bytes),
        };
        if let Err(failure) = space
            && !class.is_exempt_from_reserve(bytes)
        {
            return Err(failure);
        }
        cx.store(
            partition,
            key,
            stored.as_ref(),
            changed,
            logged.map_or(StoreCause::Maintenance, StoreCause::Acknowledged),
        );
    }
    let bytes = Frame::encode(cx.env().response_header(Kind::Vote, header.correlation), &vote);
    match vote.granted {
        true if awaits_entry => cx.reply_after_next_fsync(source, bytes),
        true => cx.reply_with_vote(source, key, bytes),
        false => cx.env_mut().reply(source, bytes),
    }
    Ok(())
}
