//! Forwarding of client requests to an owner of their partition.
//!
//! A client may send any request to any node. A node forwards the request if it does not own the partition, or if
//! another owner is better placed to coordinate it, for example because this one is still joining. It also forwards a
//! request that it has failed to coordinate (see [`may_forward_after`]): I23 (a healthy majority serves).
//!
//! 1. The node lists the other owners in the current replica set, and sends the request to the nearest responsive one
//!    with the `forwarded` flag set. The flag prevents loops: the receiver does not forward the request again.
//! 2. That owner coordinates the request. The forwarding node relays the reply to the client.
//! 3. If the owner is down, is slow, or returns a retryable error, the node tries the next owner. Even a missed quorum
//!    may be true only for that owner. The node still accepts a late reply from an earlier one.
//! 4. If no owner answers a sloppy request, the node coordinates the request itself: I2 (fallbacks coordinate last).
//!    Any other request fails when all owners have failed or its deadline passes. Fallback coordination is only for
//!    owners that cannot be reached, so it is ruled out once an owner has returned an error, and waits while an owner
//!    that has the request answers probes.
//!
//! A request also moves on before its timeout if the owner has paused, and a read as soon as the next owner ranks
//! better (see `quorate_protocol::latency`): I37 (pauses delay no other node).
//!
//! The timeout is postponed while the request, the owner's copies of it or a large reply wait for a link that delivers.
//!
//! A put that is sent to several owners keeps its write ID, and every attempt after the first is marked as a repeat. A
//! repeat leaves a receipt in the item, which keeps a delayed attempt from taking effect again: I3 (retries are
//! idempotent). The first attempt leaves none, so once a repeat has been sent, the first attempt's reply is not
//! relayed. Its owner is sent a repeat instead.
//!
//! A node that receives a flagged request although it is not an owner, or is still joining, replies with its replica
//! configuration, because the two nodes disagree about the owners. If no other owner serves the request, the request
//! waits for the configurations to converge and is then sent again (see `restart`).

use quorate_protocol::formats::GatedFix;
use quorate_protocol::latency::{Congestion, Distance, POSTPONEMENT, PeerRank, WaitingRequest};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{Consistency, PartitionId, Strictness, TableClass};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Body, Failure, FailureCode, Frame, GetRequest, HEADER_BYTES, Header, Kind, PutRequest, ReplicaConfigReply, Request,
    RequestBody, Step, UpdateRequest, WriteMode, decode_control, encode_control,
};

use super::operation::{ClientRequest, ForwardedRequest, Operation};
use super::replicate::Replicator;
use super::timers::TimerKind;
use super::witness::PROBE_POLL_INTERVAL;
use crate::env::{InjectedBug, Output, OwnerStatus, ShardEnv, Source, deadline_of};
use crate::local::{ShardContext, ShardEvent};

/// Timeout for a forwarded request, as a multiple of the timeout for a single replica request. It is longer because the
/// owner has to collect a quorum of its own.
const FORWARD_TIMEOUT_FACTOR: u32 = 4;

/// Minimum timeout for a forwarded request. An owner could not be expected to finish in less time.
pub(super) const FORWARD_TIMEOUT_MIN: core::time::Duration = core::time::Duration::from_millis(50);

/// Minimum time that must remain before the deadline to try another coordinator after a failure.
const ATTEMPT_TIME_MIN: core::time::Duration = core::time::Duration::from_millis(1);
/// Interval at which a put that waits for the chunk disk is considered for forwarding. Healthy disks finish earlier.
const DISK_CHECK_INTERVAL: core::time::Duration = core::time::Duration::from_millis(250);

/// Returns whether this node forwards a request that it has failed to coordinate with `code`.
///
/// Any retryable failure may be true only for this node, so some sender must try the other owners. A forwarding node or
/// a client does that itself, but this node's HTTP and S3 APIs cannot. An `Unreadable` request is also forwarded for a
/// client, which may reach no other node. An overloaded node sheds the request, because forwarding it is work too.
pub(super) fn may_forward_after(
    cx: &ShardContext<'_>,
    source: Source,
    header: &Header,
    partition: PartitionId,
    code: FailureCode,
) -> bool {
    let env = cx.env();
    if env.has_bug(InjectedBug::FailWithoutForwarding) && code != FailureCode::Unreadable {
        return false;
    }
    // The next owner would get a repeat, and could no longer tell the client to use a later write ID.
    if code == FailureCode::NotApplied && header.kind == Kind::Put.as_u8() {
        return false;
    }
    let is_sender = header.is_unrouted();
    let is_wanted =
        code == FailureCode::Unreadable || is_sender && code.is_retryable() && code != FailureCode::Overloaded;
    is_wanted
        && !header.forwarded()
        && deadline_of(source, header).since(cx.now().instant) >= ATTEMPT_TIME_MIN
        && env.coordinators(partition).any(|peer| env.peers.is_up(peer))
}

/// Forwards a request that this node has failed to coordinate, or returns `failure` for the caller to send.
pub(crate) fn forward_after(
    cx: &mut ShardContext<'_>,
    source: Source,
    frame: Request,
    partition: PartitionId,
    failure: Failure,
) -> Result<(), Failure> {
    if !may_forward_after(cx, source, &frame.header, partition, failure.code) {
        return Err(failure);
    }
    cx.notify(ShardEvent::CoordinationFailed { source, frame, partition, failure });
    Ok(())
}

/// Returns whether `put` stores a chunk of an object in a file.
pub(super) fn is_chunk_write(cx: &ShardContext<'_>, put: &PutRequest) -> bool {
    let table = put.address.table().as_bytes();
    cx.needs_file(table, put.value.len()) && TableClass::of(table).holds_chunks()
}

/// Forwards requests to owners and relays their replies.
///
/// The forwarded requests themselves are stored in `InFlightRequests`, where they share IDs, timers and limits with the
/// operations that this shard coordinates.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    /// Sloppy requests that no owner answered. `RequestCoordinator` drains this list and coordinates each one as a
    /// fallback.
    pub(super) undelivered: Vec<ForwardedRequest>,
}

impl Forwarder {
    /// Forwards a client's request to an owner of its partition.
    ///
    /// A request that was already forwarded once is answered with this node's replica configuration instead.
    pub(super) fn forward(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Request,
        partition: PartitionId,
        consistency: Consistency,
    ) -> Result<(), Failure> {
        // The sender chose this node as a coordinator, so the two nodes have different replica configurations.
        if frame.header.forwarded() {
            cx.env_mut().reply_with_config(source, frame.header.correlation, partition);
            return Ok(());
        }
        let mut forward = forward_of_frame(cx, source, frame, partition);
        forward.strictness = consistency.strictness;
        replicator.in_flight.check_capacity()?;
        self.start(replicator, cx, forward);
        Ok(())
    }

    /// Hands a get or put that this node has started but cannot coordinate over to another owner of the partition.
    ///
    /// This happens when this node's copy of the item is unreadable, when its wall clock cannot be trusted, or when the
    /// partition has moved. The request fails instead if another node already forwarded it here, or if all other owners
    /// are down. The client's error then includes `reason`.
    pub(super) fn forward_operation(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        id: u64,
        reason: &str,
    ) {
        let message = format!("this node cannot coordinate the request: {reason}");
        replicator.reject(cx, id, &Failure::new(FailureCode::Unreadable, message));
        self.forward_failed(replicator, cx);
    }

    /// Forwards a put that would wait for a slow chunk disk, or else schedules the next check. Does nothing for other
    /// operations, or once the put has been applied.
    pub(super) fn avoid_slow_disk(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = replicator.operation(id) else { return };
        let ClientRequest::Put(put) = &operation.request else { return };
        if !is_chunk_write(cx, &put.request) || put.stage.is_minted() || operation.read.is_some() {
            return;
        }
        let partition = operation.partition;
        if !may_forward_after(cx, operation.source, &operation.header, partition, FailureCode::Unreadable) {
            return;
        }
        if cx.should_avoid_chunk_disk(partition, operation.required()) {
            let reason = "its chunk disk is slow, and no other owner has accepted the chunk; see `quorate status`";
            self.forward_operation(replicator, cx, id, reason);
        } else {
            replicator.in_flight.set_timer(cx.now().instant.after(DISK_CHECK_INTERVAL), id, TimerKind::Hedge);
        }
    }

    /// Forwards the requests in `Replicator::failed`.
    pub(super) fn forward_failed(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>) {
        while let Some((mut forward, failure)) = replicator.failed.pop() {
            if replicator.in_flight.check_capacity().is_err() {
                Replicator::send_failure(cx, forward.verb(), forward.source, forward.correlation, &failure);
                continue;
            }
            if failure.code.may_have_applied() {
                forward.peer = cx.env().view.my_index();
                forward.record_attempt();
            }
            forward.record_failure(failure);
            self.start(replicator, cx, forward);
        }
    }

    /// Registers a forwarded request and sends it to the first owner. The caller must have checked the capacity.
    fn start(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, mut forward: ForwardedRequest) {
        cx.env_mut().counters.forwarded_to_owner += 1;
        let now = cx.now().instant;
        let partition = forward.partition;
        forward.started_at = now;
        cx.env_mut().timelines.wait_for(forward.source, std::iter::empty(), now);
        let id = replicator.in_flight.insert_forward(forward);
        self.try_next_owner(replicator, cx, id);
        cx.env_mut().track_request(partition, now);
        let delay = cx.env().peers.latency.hedge_check_delay(core::time::Duration::ZERO);
        replicator.in_flight.set_timer(now.after(delay), id, TimerKind::Hedge);
    }

    /// Also sends a waiting request to the best remaining owner if that should help, and schedules the next check.
    pub(super) fn hedge(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let now = cx.now().instant;
        let env = cx.env_mut();
        let Some(forward) = replicator.in_flight.forward_mut(id).filter(|forward| !forward.candidates.is_empty())
        else {
            return;
        };
        let request = WaitingRequest {
            peer: forward.peer,
            waited: now.since(forward.sent_at),
            kind: forward.kind,
            bytes: forward.body.body_bytes(),
            partition: forward.partition,
        };
        let mut waited = request.waited;
        if let Some(peer) = env.choose_hedge(request, forward.candidates.iter().rev().copied(), now) {
            *(if request.kind.is_write() { &mut env.counters.hedged_writes } else { &mut env.counters.hedges }) += 1;
            forward.candidates.sort_by_key(|candidate| *candidate == peer);
            waited = core::time::Duration::ZERO;
            self.try_next_owner(replicator, cx, id);
        }
        let delay = cx.env().peers.latency.hedge_check_delay(waited);
        replicator.in_flight.set_timer(now.after(delay), id, TimerKind::Hedge);
    }

    /// Sends the request to the next owner that is up, and sets a timeout for its reply.
    ///
    /// If no owner is left, the request waits for a new replica configuration, moves to `undelivered`, or fails.
    pub(super) fn try_next_owner(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let now = cx.now();
        loop {
            let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
            let is_too_late = forward.last_failure.is_some() && forward.deadline.since(now.instant) < ATTEMPT_TIME_MIN;
            let Some(peer) = forward.candidates.pop() else { break };
            if is_too_late {
                break;
            }
            if !cx.env().peers.is_up(peer) {
                continue;
            }
            (forward.peer, forward.sent_at) = (peer, now.instant);
            let header = forward.header(id, now, cx.env()).as_forwarded();
            forward.repeated = header.is_repeat();
            forward.record_attempt();
            forward.unanswered.push(peer);
            let bytes = match &forward.body {
                RequestBody::Update(update) => {
                    let receiver_deadline = cx.env().receiver_deadline(peer, forward.deadline);
                    Frame::encode(header, &UpdateRequest { receiver_deadline, ..update.clone() })
                }
                body => Frame::encode(header, body),
            };
            let partition = forward.partition;
            cx.env_mut().timelines.begin(forward.source, (Step::Coordinator, Some(peer)), now.instant);
            // Split the remaining time evenly among this owner, the remaining candidates and fallback coordination.
            let shares = u32::try_from(forward.candidates.len()).unwrap_or(u32::MAX).saturating_add(2);
            let share = forward.deadline.since(now.instant) / shares;
            // A nearby owner also needs round trips to the other sites.
            let quorum_time = cx.env().peers.latency.round_trip(cx.env().owners(partition).peers());
            let peer_timeout = cx.env().peers.fallback_delay(peer, FORWARD_TIMEOUT_FACTOR, now.instant)
                + quorum_time * FORWARD_TIMEOUT_FACTOR;
            let overload_timeout = cx.env().peers.latency.timeout_min() * FORWARD_TIMEOUT_FACTOR;
            let timeout = peer_timeout.max(overload_timeout).min(share).max(FORWARD_TIMEOUT_MIN);
            forward.timeout_at = now.instant.after(timeout);
            cx.env_mut().peers.record_request(peer, now.instant);
            cx.env_mut().peers.latency.record_transfer(peer, bytes.len(), now.instant);
            cx.env_mut().outbox.push(Output::Send { peer, partition, correlation: id, bytes });
            cx.env_mut().ping(peer, partition, now.instant);
            replicator.in_flight.set_timer(now.instant.after(timeout), id, TimerKind::ReplicaTimeout);
            return;
        }
        // A peer has a different replica configuration. Keep the request until `restart` sends it again or its deadline
        // passes.
        if replicator.in_flight.forward_mut(id).is_some_and(|forward| forward.stale_owners) {
            return;
        }
        let Some(forward) = replicator.in_flight.remove_forward(id) else { return };
        // An owner that returned an error is reachable, and the client should see that error. Fallback coordination is
        // only for owners that cannot be reached.
        let has_time = forward.deadline.since(now.instant) >= ATTEMPT_TIME_MIN;
        if allows_fallback(&forward) && has_time {
            self.undelivered.push(forward);
            return;
        }
        // This owner may only have preferred the others. The new header is not unrouted, so it is not tried twice.
        if forward.is_unrouted
            && forward.kind == Kind::Update
            && forward.last_failure.as_ref().is_some_and(|failure| failure.code == FailureCode::DiskFull)
            && forward.open_attempts.is_empty()
            && cx.env().owns(forward.partition)
            && has_time
        {
            let frame = Frame { header: forward.header(forward.correlation, now, cx.env()), body: forward.body };
            cx.notify(ShardEvent::OtherOwnersFull { source: Source { arrived: now.instant, ..forward.source }, frame });
            return;
        }
        let verb = forward.verb();
        let source = forward.source;
        let correlation = forward.correlation;
        let failure =
            forward.final_failure(forward.last_failure.clone().unwrap_or_else(|| owners_unavailable(&forward)));
        Replicator::send_failure(cx, verb, source, correlation, &failure);
    }

    /// Relays an owner's reply to the client, or tries the next owner if this one could not serve the request.
    pub(super) fn handle_reply(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        frame: Frame,
    ) {
        let id = frame.header.correlation;
        let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
        forward.unanswered.retain(|owner| *owner != peer);
        if frame.kind() == Some(Kind::ReplicaConfigReply) {
            // With equal configurations, the peer is a future owner, and waiting would not help.
            let is_ours = |reply: ReplicaConfigReply| reply.config == *cx.env().replica_config(forward.partition);
            let is_future_owner = !cx.env().coordinators(forward.partition).any(|owner| owner == peer);
            forward.stale_owners |= !(is_future_owner && ReplicaConfigReply::decode(frame.body).is_ok_and(is_ours));
            forward.record_refusal(peer);
            // An owner that was merely late, and caused a hedge, may still answer.
            if let Some(&owner) = forward.unanswered.last()
                && !has_candidate(forward, cx)
            {
                forward.peer = owner;
                return;
            }
            return self.try_next_owner(replicator, cx, id);
        }
        let failure = (frame.kind() == Some(Kind::Error)).then(|| decode_control::<Failure>(&frame.body, "error"));
        let mut failure = failure.and_then(Result::ok);
        if let Some(failure) = failure.as_mut().filter(|failure| may_be_overtaken(cx.env(), forward, failure)) {
            *failure =
                Failure::new(FailureCode::TimedOut, format!("{failure}; another owner may still apply the write"));
        }
        let code = failure.as_ref().map(|failure| failure.code);
        if code.is_some_and(|code| !code.may_have_applied()) {
            forward.record_refusal(peer);
        }
        let is_relayed = |code: FailureCode| {
            if cx.env().has_bug(InjectedBug::RelayMissedQuorum) && code.may_have_applied() {
                return true;
            }
            !code.is_retryable() || code == FailureCode::NotApplied && forward.kind == Kind::Put
        };
        if let Some(failure) = failure.take_if(|failure| !is_relayed(failure.code)) {
            // The client would take `Stopping` to mean that this node is shutting down.
            let failure = if failure.code == FailureCode::Stopping { owners_unavailable(forward) } else { failure };
            forward.record_failure(failure);
            return self.on_owner_lost(replicator, cx, peer, id);
        }
        let mut lacks_receipt =
            forward.repeated && frame.kind().is_some_and(Kind::is_write_reply) && !frame.header.is_repeat();
        if cx.env().has_bug(InjectedBug::AcceptFirstAttemptReply) {
            lacks_receipt = false;
        }
        if lacks_receipt {
            forward.candidates.push(peer);
            return self.try_next_owner(replicator, cx, id);
        }
        forward.peer = peer;
        let Some(forward) = replicator.in_flight.remove_forward(id) else { return };
        if frame.kind() == Some(Kind::PutReply)
            && is_large(&forward.body)
            && matches!(&forward.body, RequestBody::Put(put) if is_chunk_write(cx, put))
        {
            let time = cx.now().instant.since(forward.started_at);
            cx.write_times_mut().record_forwarded(time);
        }
        let body = failure.map_or(frame.body, |failure| encode_control(&forward.final_failure(failure)));
        let now = cx.now().instant;
        if frame.header.forwarded()
            && let Some(key) = register_key(cx, &forward.body)
        {
            cx.env_mut().contention.record_outbid(key, now);
        }
        // The `forwarded` flag tells the client to send all requests for this partition to another node in the future.
        // One contended item is no reason for that.
        let keeps_client = cx.env().owns(forward.partition) && is_contended(cx, &forward.body);
        let header = Header { correlation: forward.correlation, ..frame.header };
        let header = if keeps_client { header } else { header.as_forwarded() };
        cx.env_mut().reply(forward.source, Frame::new(header, body).to_bytes());
    }

    /// Handles an owner that has failed to serve the request or has lost its connection.
    ///
    /// The request does not fail while another owner may still answer it.
    pub(super) fn on_owner_lost(
        &mut self,
        replicator: &mut Replicator,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        id: u64,
    ) {
        let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
        forward.unanswered.retain(|owner| *owner != peer);
        match forward.unanswered.last() {
            Some(&owner) if owner == forward.peer || !has_alternative(forward, cx) => forward.peer = owner,
            _ => self.try_next_owner(replicator, cx, id),
        }
    }

    /// Handles an owner's timeout by trying the next owner.
    ///
    /// A late reply from the slow owner is still accepted, unless this node has begun to coordinate as a fallback.
    ///
    /// If no other owner is up and fallback coordination is not allowed, the request keeps waiting until its deadline.
    /// Two owners may end up coordinating the same put, but its write ID makes it a single write: I3 (retries are
    /// idempotent).
    pub(super) fn on_owner_timeout(&mut self, replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
        let Some(forward) = replicator.in_flight.forward_mut(id) else { return };
        // The timer may be that of an earlier attempt.
        let now = cx.now().instant;
        if now < forward.timeout_at || !has_candidate(forward, cx) && !allows_fallback(forward) {
            return;
        }
        let delay = if waits_for_link(forward, cx) {
            cx.env_mut().ping(forward.peer, forward.partition, now);
            POSTPONEMENT
        } else if has_alternative(forward, cx) {
            return self.try_next_owner(replicator, cx, id);
        } else {
            PROBE_POLL_INTERVAL
        };
        forward.timeout_at = now.after(delay);
        replicator.in_flight.set_timer(now.after(delay), id, TimerKind::ReplicaTimeout);
    }
}

/// Returns whether `failure` says that a put has no effect, although a repeat may still apply it.
fn may_be_overtaken(env: &ShardEnv, forward: &ForwardedRequest, failure: &Failure) -> bool {
    let RequestBody::Put(put) = &forward.body else { return false };
    let is_absent_without_receipt =
        put.mode == WriteMode::Touch && failure.code == FailureCode::Conflict && failure.stored.is_empty();
    let awaits_receipt =
        is_absent_without_receipt && !forward.unanswered.is_empty() && env.view.formats.enables(GatedFix::LastTouch);
    forward.repeated && (failure.code == FailureCode::NotApplied || awaits_receipt)
}

/// Returns whether a busy link explains why the owner has not replied: I36 (congestion is not failure).
fn waits_for_link(forward: &ForwardedRequest, cx: &ShardContext<'_>) -> bool {
    let env = cx.env();
    let now = cx.now().instant;
    let is_congested = |congestion| env.peers.latency.is_congested(forward.peer, congestion, now);
    if is_large(&forward.body) {
        // The owner must send the value again, over a link that may be as long.
        let reply_wait = env.peers.reply_wait(forward.peer)
            + env.peers.latency.round_trip(env.owners(forward.partition).peers()) * FORWARD_TIMEOUT_FACTOR;
        return env.is_in_transit(forward.peer, forward.id, reply_wait, now) || is_congested(Congestion::Onward);
    }
    // The backlog may not explain the wait, so the last quarter of the time is left for another owner.
    let has_time = forward.deadline.since(now) > now.since(forward.sent_at) / 3;
    if !forward.kind.is_write() {
        return has_time && is_congested(Congestion::Inbound);
    }
    let has_free_link = forward.candidates.iter().any(|peer| env.peers.is_up(*peer) && !env.is_saturated(*peer));
    (env.is_saturated(forward.peer) || is_congested(Congestion::Onward)) && (has_time || !has_free_link)
}

/// Returns whether an owner that has not been tried is up.
fn has_candidate(forward: &ForwardedRequest, cx: &ShardContext<'_>) -> bool {
    forward.candidates.iter().any(|peer| cx.env().peers.is_up(*peer))
}

/// Returns whether this node may coordinate a request as a fallback if no owner answers.
fn allows_fallback(forward: &ForwardedRequest) -> bool {
    forward.strictness == Strictness::Sloppy && forward.last_failure.is_none()
}

/// Returns whether another owner can be tried, or this node should now coordinate the request as a fallback.
///
/// A fallback would drop the reply of an owner that is merely late, and would have no witness against that owner. All
/// owners are probed as soon as one is late, so that their timeouts and their probes overlap.
fn has_alternative(forward: &ForwardedRequest, cx: &mut ShardContext<'_>) -> bool {
    let mut is_fallback_due = allows_fallback(forward);
    if is_fallback_due && cx.env().view.formats.enables(GatedFix::Witness) {
        let now = cx.now().instant;
        for peer in forward.candidates.iter().chain(&forward.unanswered) {
            is_fallback_due &= cx.env_mut().probe(*peer, forward.partition, now) == OwnerStatus::Unusable
                || !forward.unanswered.contains(peer);
        }
    }
    is_fallback_due || has_candidate(forward, cx)
}

/// Returns the failure of a request whose owners are all down or shutting down.
fn owners_unavailable(forward: &ForwardedRequest) -> Failure {
    let code = if forward.kind == Kind::Update { FailureCode::NotApplied } else { FailureCode::QuorumNotMet };
    Failure::new(code, format!("cannot reach any owner of partition {}", forward.partition))
}

/// Fails a forwarded request whose deadline has passed. A put may still take effect, and the error says so.
pub(super) fn on_forward_deadline(replicator: &mut Replicator, cx: &mut ShardContext<'_>, id: u64) {
    let Some(mut forward) = replicator.in_flight.remove_forward(id) else { return };
    let name = cx.env().view.name_of(forward.peer);
    let message = match forward.kind {
        Kind::Put | Kind::Update => {
            format!("{name} did not reply in time; the write may still take effect; retry with the same write ID")
        }
        _ => format!("{name} did not reply in time"),
    };
    let failure = forward.record_failure(Failure::new(FailureCode::TimedOut, message)).clone();
    Replicator::send_failure(cx, forward.verb(), forward.source, forward.correlation, &failure);
}

/// Prepares the forwarding of a request frame.
pub(super) fn forward_of_frame(
    cx: &ShardContext<'_>,
    source: Source,
    frame: Request,
    partition: PartitionId,
) -> ForwardedRequest {
    let kind = frame.kind().expect("the request kind is validated before routing");
    let Frame { header, body } = frame;
    let candidates = forward_candidates(cx, partition, &body);
    let deadline = deadline_of(source, &header);
    let mut forward = ForwardedRequest::new(source, header.correlation, kind, body, partition, candidates, deadline);
    forward.attempted = header.is_repeat();
    forward.is_unrouted = header.is_unrouted();
    forward.omits_tombstones = header.omits_tombstones();
    forward.receipt_key = header.receipt_key();
    forward.purge_epoch = cx.env().purge.epoch;
    forward
}

/// Prepares the forwarding of a get or put that this node has begun to coordinate.
pub(super) fn forward_of_operation(cx: &ShardContext<'_>, operation: Operation) -> ForwardedRequest {
    let Operation { source, header, partition, .. } = operation;
    let (body, is_attempted) = match operation.request {
        ClientRequest::Get { requested, .. } => {
            (RequestBody::Get(GetRequest { address: operation.address, consistency: requested }), false)
        }
        ClientRequest::Put(put) => (RequestBody::Put(put.request), put.is_repeat || put.stage.is_minted()),
    };
    let mut forward = forward_of_frame(cx, source, Frame { header, body }, partition);
    forward.attempted |= is_attempted;
    forward.purge_epoch = operation.purge_epoch;
    forward
}

/// Returns the nodes that may be able to coordinate a request, with the best one last, so that `pop` yields it.
///
/// These are the other owners in the partition's current replica set. Owners announce a move only to each other, so a
/// node without a copy can have an outdated set. Its last resort are the owners that the layout assigns.
pub(super) fn forward_candidates(cx: &ShardContext<'_>, partition: PartitionId, body: &RequestBody) -> Vec<PeerIndex> {
    let mut candidates: Vec<PeerIndex> = cx.env().coordinators(partition).collect();
    let peers = &cx.env().peers;
    let now = cx.now().instant;
    match body {
        _ if is_contended(cx, body) => candidates.sort_by_key(|peer| peers.proposer_rank(*peer, now)),
        _ if body.address().is_some_and(|address| address.table().is_linearizable()) => {
            candidates.sort_by_key(|peer| (peers.proposer_rank(*peer, now), peers.distance(*peer)));
        }
        RequestBody::Put(_) if is_large(body) => candidates.sort_by_key(|peer| large_put_preference(cx, *peer)),
        _ => candidates.sort_by_key(|peer| peers.preference(*peer, now)),
    }
    if !cx.env().owns(partition) {
        let view = &cx.env().view;
        for peer in view.layout.owners(partition).filter_map(|node| view.peer_of(node)) {
            if peer != view.my_index() && !candidates.contains(&peer) {
                candidates.push(peer);
            }
        }
    }
    candidates.reverse();
    candidates
}

/// Returns whether a request with this body waits in a bulk queue.
fn is_large(body: &RequestBody) -> bool {
    body.body_bytes() + HEADER_BYTES > BULK_FRAME_BYTES
}

/// Returns the key by which the coordinator of a large put is chosen. The smallest is the best.
///
/// An owner in this node's zone saves one transfer between zones, however near they are. One late reply is no reason
/// for that transfer either.
fn large_put_preference(cx: &ShardContext<'_>, peer: PeerIndex) -> (bool, bool, (PeerRank, Distance)) {
    let view = &cx.env().view;
    let zone_of = |node| view.roster.member(node).map(|member| &member.zone).filter(|zone| !zone.is_empty());
    let is_in_zone = zone_of(view.me).is_some_and(|zone| view.node_of(peer).and_then(zone_of) == Some(zone));
    let preference = cx.env().peers.preference(peer, cx.now().instant);
    (preference.0 > PeerRank::Overdue, !is_in_zone, preference)
}

/// Returns whether a request is for a linearizable item for which several sites compete.
fn is_contended(cx: &ShardContext<'_>, body: &RequestBody) -> bool {
    let contention = &cx.env().contention;
    !contention.is_empty() && register_key(cx, body).is_some_and(|key| contention.is_contended(key, cx.now().instant))
}

/// Returns the hash of the key that a request addresses, if the request can be for a linearizable item.
fn register_key(cx: &ShardContext<'_>, body: &RequestBody) -> Option<KeyHash> {
    match body {
        RequestBody::Get(_) | RequestBody::Update(_) => body.address().map(|address| cx.env().key_hash(address)),
        _ => None,
    }
}
