//! Requests that another node carries out: any node takes any request, and passes on what it does not own.
//!
//! Owners are asked one after the other. Asking the next one is safe for a write because it carries its write id: an
//! owner that already has it answers with the dot that it got.

use bytes::Bytes;
use quorate_protocol::types::{PartitionId, Strictness};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Body, Failure, FailureCode, Frame, Header, Kind, PutRequest, WriteMode, decode_control};

use super::operation::{ClientRequest, ForwardedRequest};
use super::replicate::Replicator;
use super::stats::Verb;
use super::timers::TimerKind;
use crate::env::{Output, Source, deadline_of};
use crate::local::ShardContext;

/// A relayed request takes a quorum of its own: an owner is silent after so many times as long as for a copy.
const FORWARD_TIMEOUT_FACTOR: u32 = 4;

/// But after no less than this: there is no time for anything in a shorter request.
const FORWARD_TIMEOUT_MIN: core::time::Duration = core::time::Duration::from_millis(50);

/// With less time than this nobody begins to stand in.
const FALLBACK_TIME_MIN: core::time::Duration = core::time::Duration::from_millis(1);

/// What was passed on. The relays themselves lie among the operations, whose names, timers and bounds they share.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    /// Those that no owner takes: this node stands in.
    pub(super) undelivered: Vec<ForwardedRequest>,
}

impl Forwarder {
    /// Passes a client's request on to an owner of its partition.
    pub(super) fn forward(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
        (partition, strictness): (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        // Whoever passed it on knows other owners.
        if frame.header.forwarded() {
            cx.env.reply_with_config(source, frame.header.correlation, partition);
            return Ok(());
        }
        let kind = frame.kind().expect("a request is placed only after its kind was recognised");
        let (deadline, wants_expiries) = (deadline_of(source, &frame.header), frame.header.reads_expiries());
        let mut forward = ForwardedRequest::new(
            source,
            frame.header.correlation,
            kind,
            frame.body,
            partition,
            forward_candidates(cx, partition),
            deadline,
        );
        (forward.strictness, forward.wants_expiries) = (strictness, wants_expiries);
        self.start(replicator, cx, forward)
    }

    /// Passes a read on to an owner that counts, or does not know better either.
    pub(super) fn forward_read(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
        (partition, strictness): (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        let message =
            "read quorum not met: this node may lack acknowledged writes, and no other owner answered; ask again";
        let deadline = deadline_of(source, &frame.header);
        let candidates = forward_candidates(cx, partition);
        let correlation = frame.header.correlation;
        let mut forward =
            ForwardedRequest::new(source, correlation, Kind::Get, frame.body, partition, candidates, deadline);
        (forward.strictness, forward.wants_expiries) = (strictness, frame.header.reads_expiries());
        // An owner does not stand in.
        forward.last_failure = Some(Failure::new(FailureCode::QuorumNotMet, message));
        self.start(replicator, cx, forward)
    }

    /// Lets another owner coordinate a write whose item this node cannot read.
    pub(super) fn forward_write(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        reason: &str,
    ) {
        let Some(operation) = replicator.in_flight.remove(id) else { return };
        let ClientRequest::Put(put) = operation.request else { return };
        let failure = Failure::new(FailureCode::Unreadable, format!("this node cannot coordinate the write: {reason}"));
        if put.forwarded {
            replicator.send_failure(cx, Verb::Put, operation.source, operation.correlation, &failure);
            return;
        }
        let body = put.request.to_body();
        let candidates = forward_candidates(cx, operation.partition);
        let mut forward = ForwardedRequest::new(
            operation.source,
            operation.correlation,
            Kind::Put,
            body,
            operation.partition,
            candidates,
            operation.deadline,
        );
        forward.last_failure = Some(failure);
        if let Err(failure) = self.start(replicator, cx, forward) {
            replicator.send_failure(cx, Verb::Put, operation.source, operation.correlation, &failure);
        }
    }

    pub(super) fn start(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        mut forward: ForwardedRequest,
    ) -> Result<(), Failure> {
        replicator.in_flight.check_capacity()?;
        cx.env.counters.forwarded_to_owner += 1;
        forward.started_at = cx.now.instant;
        let id = replicator.in_flight.insert_forward(forward);
        self.try_next_owner(replicator, cx, id);
        Ok(())
    }

    /// Asks the next owner that can be reached. Where there is none this node stands in, or the client is told.
    pub(super) fn try_next_owner(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let layout = cx.env.view.layout.id();
        loop {
            let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
            let Some(peer) = forward.candidates.pop() else { break };
            if !cx.env.peers.is_up(peer) {
                continue;
            }
            (forward.peer, forward.sent_at) = (peer, cx.now.instant);
            let header = forward.header(id, cx.now, layout).as_forwarded();
            let bytes = Frame::new(header, forward.body.clone()).to_bytes();
            let partition = forward.partition;
            // Each owner has its share of the time that is left, and so has standing in.
            let shares = u32::try_from(forward.candidates.len()).unwrap_or(u32::MAX).saturating_add(2);
            let share = forward.deadline.since(cx.now.instant) / shares;
            let peer_timeout = cx.env.peers.fallback_delay(peer, FORWARD_TIMEOUT_FACTOR, cx.now.instant);
            let timeout = peer_timeout.min(share).max(FORWARD_TIMEOUT_MIN);
            cx.env.peers.record_request(peer, cx.now.instant);
            cx.env.outbox.push(Output::Send { peer, partition, correlation: id, bytes });
            replicator.in_flight.set_timer(cx.now.instant.after(timeout), id, TimerKind::ReplicaTimeout);
            return;
        }
        // Who owns it will be known before long, or its time is over first.
        if replicator.in_flight.forward_mut(id).is_some_and(|forward| forward.stale_owners) {
            return;
        }
        let Some(forward) = replicator.in_flight.remove_forward(id) else { return };
        // An owner that answered is there, and says what is wrong; standing in is for owners that are not.
        let has_time = forward.deadline.since(cx.now.instant) >= FALLBACK_TIME_MIN;
        if forward.strictness == Strictness::Sloppy && forward.last_failure.is_none() && has_time {
            self.undelivered.push(forward);
            return;
        }
        let (verb, source, correlation) = (forward.verb(), forward.source, forward.correlation);
        let code = forward.last_failure.as_ref().map_or(FailureCode::QuorumNotMet, |failure| failure.code);
        replicator.slow_log.record_forward(cx, &forward, Some(code));
        let failure = forward.last_failure.unwrap_or_else(|| {
            let partition = forward.partition;
            Failure::new(FailureCode::QuorumNotMet, format!("no owner of partition {partition} can be reached"))
        });
        replicator.send_failure(cx, verb, source, correlation, &failure);
    }

    /// Hands an owner's answer on, or asks the next owner when this one could not serve.
    pub(super) fn handle_reply(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, frame: Frame) {
        let id = frame.header.correlation;
        let Some(forward) = replicator.in_flight.forward_mut(id) else {
            cx.env.counters.responses_ignored += 1;
            return;
        };
        if frame.kind() == Some(Kind::ReplicaConfigReply) {
            forward.stale_owners = true;
            return self.try_next_owner(replicator, cx, id);
        }
        if frame.kind() == Some(Kind::Error)
            && let Ok(failure) = decode_control::<Failure>(&frame.body, "error")
            && matches!(
                failure.code,
                FailureCode::Stale
                    | FailureCode::Unreadable
                    | FailureCode::Stopping
                    | FailureCode::Uninitialised
                    | FailureCode::DiskFull
            )
        {
            forward.last_failure = Some(failure);
            self.try_next_owner(replicator, cx, id);
            return;
        }
        if let Some(failure) = old_version_failure(forward, &frame, &cx.env.view) {
            forward.last_failure = Some(failure);
            return self.try_next_owner(replicator, cx, id);
        }
        if let Some(body) = legacy_put_body(forward, &frame) {
            // The same owner, once more.
            let peer = forward.peer;
            forward.body = body;
            forward.candidates.push(peer);
            return self.try_next_owner(replicator, cx, id);
        }
        let Some(forward) = replicator.in_flight.remove_forward(id) else { return };
        let decoded_failure =
            (frame.kind() == Some(Kind::Error)).then(|| decode_control::<Failure>(&frame.body, "error"));
        replicator.slow_log.record_forward(
            cx,
            &forward,
            decoded_failure.and_then(Result::ok).map(|failure| failure.code),
        );
        // Its asker had better ask somebody else next time.
        let header = Header { correlation: forward.correlation, ..frame.header }.as_forwarded();
        cx.env.reply(forward.source, Frame::new(header, frame.body).to_bytes());
    }

    /// The asked owner is silent: the next one is asked beside it. A write has its id, so two owners that both
    /// coordinate it make one write (rule 3).
    pub(super) fn on_owner_timeout(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
        let reachable = forward.candidates.iter().any(|peer| cx.env.peers.is_up(*peer));
        if reachable || (forward.strictness == Strictness::Sloppy && forward.last_failure.is_none()) {
            self.try_next_owner(replicator, cx, id);
        }
    }
}

/// The time of a relayed request is over.
pub(super) fn on_forward_deadline(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
    let Some(forward) = replicator.in_flight.remove_forward(id) else { return };
    replicator.slow_log.record_forward(cx, &forward, Some(FailureCode::TimedOut));
    let name = cx.env.view.name_of(forward.peer);
    let message = match forward.kind {
        Kind::Put => format!("{name} did not answer in time; the write may still surface; retry with its write id"),
        _ => format!("{name} did not answer in time"),
    };
    let failure = Failure::new(FailureCode::TimedOut, message);
    replicator.send_failure(cx, forward.verb(), forward.source, forward.correlation, &failure);
}

/// What an owner of version 0.1 understands in place of what it has refused: a write that replaces what a quorum shows
/// stands beside that there, until its node is upgraded as well. The lengths are the same.
fn legacy_put_body(forward: &ForwardedRequest, reply: &Frame) -> Option<Bytes> {
    if reply.kind() != Some(Kind::Error) || forward.kind != Kind::Put {
        return None;
    }
    decode_control::<Failure>(&reply.body, "error").ok().filter(|failure| failure.code == FailureCode::BadInput)?;
    let request = PutRequest::decode(forward.body.clone()).ok().filter(|request| request.mode == WriteMode::Replace)?;
    let body = PutRequest { mode: WriteMode::Put, ..request }.to_body();
    Some(body)
}

/// Why an owner of version 0.1 does not coordinate a request. It takes part when another one does, and keeps the end of
/// a value with the copy that it is sent; asked without that end, the value would stay for ever.
fn old_version_failure(forward: &ForwardedRequest, reply: &Frame, view: &View) -> Option<Failure> {
    let failure = (reply.kind() == Some(Kind::Error)).then(|| decode_control::<Failure>(&reply.body, "error"))?;
    failure.ok()?.of_old_version(forward.kind, &view.name_of(forward.peer))
}

/// The other owners, the most willing last.
pub(super) fn forward_candidates(cx: &ShardContext<'_>, partition: PartitionId) -> Vec<PeerIndex> {
    let mut candidates: Vec<PeerIndex> = cx.env.coordinators(partition).collect();
    candidates.sort_by_key(|peer| cx.env.peers.penalty(*peer, cx.now.instant));
    candidates.reverse();
    candidates
}
