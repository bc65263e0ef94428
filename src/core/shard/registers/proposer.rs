//! The Paxos proposer of one item, which runs one round at a time for all waiting requests.
//!
//! A round applies its batch to the local copy, and takes the first path that fits:
//!
//! ```text
//!   nothing changed, and the copy is at rest             Peek, which needs its proposer unless it is final
//!   all requests are reads that prefer another owner     none; the reads are forwarded
//!   the copy is at rest on an open proposal of its own   Accept
//!   otherwise, or after a refusal                        Prepare, apply the batch again, Accept
//! ```
//!
//! Nothing is answered before the round has its quorum, because the local copy may be stale or may hold a proposal
//! that is never chosen. A request that arrives during a round waits for the next one. A retry of an applied write
//! takes no `Peek`, because the owners must log what they acknowledge: I33 (the feed skips nothing).

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::register::{Ballot, CALLERS_MAX, CallerReceipts, ProposalId, RegisterClock, RegisterState};
use quorate_protocol::replica::{ItemKey, decode_verified};
use quorate_protocol::types::{Address, Expiry, Hlc, Instant, PartitionId, TableClass, backoff};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    self, Body as _, Failure, FailureCode, Frame, Header, Kind, MergeRequest, PeekRequest, PrepareRequest, Vote,
};
use rand_core::Rng;

use super::Role;
use super::acceptor::{check_may_vote, confirms_read};
use super::ballot_reuse::{allows_successor, next_kind};
use super::request::{RegisterRequest, RoundSummary};
use super::vote_collector::VoteCollector;
use crate::anti_entropy::ExchangePair;
use crate::env::{Correlation, InjectedBug, Ticket, Verb, remaining_ms};
use crate::local::{ItemRef, LocalCopy, LocalRead, ShardContext, ShardEvent, StoreCause, StoredItem, latch_full_error};
use crate::quorum::{QuorumStatus, SlotSet};
use crate::requests::clock_skew_error;

/// Maximum number of requests in one round. The receipts of a whole batch must fit into the record.
const BATCH_MAX: usize = CALLERS_MAX;
/// Size of the values in the replies of one round at which the remaining requests are left for the next one.
const REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum pause after a refusal, unless votes take longer than this.
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// Bounds on the assumed duration of a vote. Timers are no more precise, and a stall must not cause long pauses.
const VOTE_TIME: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(250));

/// The state that all proposers of a shard share.
#[derive(Debug, Default)]
pub(super) struct ProposerShared {
    last_step_id: u64,
    /// Moving average of the time to collect a quorum for a `Prepare` or an `Accept`.
    vote_time: Duration,
    /// Whether a `Peek` or a `Prepare` has finished without this node's vote since an fsync was last in time for one.
    is_own_vote_late: bool,
    /// The number of requests that the proposers hold, and the total size of their frames.
    pub(super) requests: usize,
    pub(super) request_bytes: usize,
}

impl ProposerShared {
    fn release(&mut self, request: RegisterRequest) -> RegisterRequest {
        self.requests -= 1;
        self.request_bytes -= request.frame.body.body_bytes();
        request
    }
}

/// Everything outside of a [`Proposer`] that it needs to handle one input.
pub(super) struct RoundContext<'a, 'b> {
    pub(super) shard: &'a mut ShardContext<'b>,
    pub(super) shared: &'a mut ProposerShared,
}

/// The step of a round that a proposer is in.
#[derive(Debug)]
enum Step {
    /// No round is running.
    Idle,
    /// Reading the local copy, either to begin a round or to propose under a ballot that a quorum has promised.
    Reading(Option<Promises>),
    Voting(Phase, VoteCollector),
    /// Pausing until the given time, so that another coordinator can finish.
    Pausing(Instant),
}

/// The message on which the owners are voting.
#[derive(Debug)]
enum Phase {
    Peek(ProposalId),
    Prepare(Promises),
    Accept(ProposalId),
}

/// A ballot, and the join of the records that the owners returned when they promised it.
#[derive(Debug)]
struct Promises {
    ballot: Ballot,
    highest: Siblings,
}

/// The coordinator's state for one item. It exists only while there is work.
#[derive(Debug)]
pub(super) struct Proposer {
    /// The ID of the current step. Votes, disk reads and fsyncs of earlier steps carry other IDs and are ignored.
    pub(super) step_id: u64,
    pub(super) partition: PartitionId,
    pub(super) key: ItemKey,
    address: Address,
    step: Step,
    batch: Vec<RegisterRequest>,
    queue: VecDeque<RegisterRequest>,
    /// The deadline of a round that deletes an expired value, which runs even without requests.
    pub(super) expiry_deadline: Option<Instant>,
    /// A lower bound on all deadlines.
    next_deadline: Instant,
    /// The highest ballot that another owner has reported.
    highest_seen: Ballot,
    /// The number of rounds that were refused since the last successful one.
    refusals: u32,
    /// Whether the proposer has paused for another coordinator's promise since it last sent a message.
    has_yielded: bool,
    /// The step and the owners that the timelines of the batch show.
    recorded_waits: (u64, Option<SlotSet>),
}

impl Proposer {
    pub(super) const fn new(partition: PartitionId, key: ItemKey, address: Address) -> Self {
        Self {
            step_id: 0,
            partition,
            key,
            address,
            step: Step::Idle,
            batch: Vec::new(),
            queue: VecDeque::new(),
            expiry_deadline: None,
            next_deadline: Instant::from_nanos(u64::MAX),
            highest_seen: Ballot::NONE,
            refusals: 0,
            has_yielded: false,
            recorded_waits: (0, None),
        }
    }

    /// Returns the time at which [`Self::handle_timer`] is due, or `None` if the proposer has no work.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        match &self.step {
            Step::Idle => None,
            Step::Reading(_) => Some(self.next_deadline),
            Step::Voting(_, votes) => Some(votes.timeout_at.min(self.next_deadline)),
            Step::Pausing(until) => Some(self.next_deadline.min(*until)),
        }
    }

    pub(super) fn enqueue(&mut self, cx: &mut RoundContext<'_, '_>, mut request: RegisterRequest) {
        cx.shared.requests += 1;
        cx.shared.request_bytes += request.frame.body.body_bytes();
        self.next_deadline = self.next_deadline.min(request.deadline);
        if !matches!(self.step, Step::Idle) {
            let now = cx.shard.now().instant;
            cx.shard.env_mut().timelines.begin(request.source, (wire::Step::ItemQueue, None), now);
        }
        if cx.shard.env().has_bug(InjectedBug::JoinRunningRound)
            && self.batch.last().is_some_and(|earlier| request.copy_read(earlier))
        {
            return self.batch.push(request);
        }
        match self.step {
            Step::Idle => self.batch = vec![request],
            _ => self.queue.push_back(request),
        }
    }

    /// Schedules a round that deletes the value if it has expired.
    pub(super) fn schedule_expiry(&mut self, deadline: Instant) {
        self.expiry_deadline = Some(deadline);
        self.next_deadline = self.next_deadline.min(deadline);
    }

    /// Abandons the current round. [`Self::advance`] then begins a new one for the same requests.
    pub(super) fn restart(&mut self) {
        self.step = Step::Idle;
    }

    /// Runs rounds until the proposer has to wait or has no work. Must be called after every input.
    pub(super) fn advance(&mut self, cx: &mut RoundContext<'_, '_>) {
        loop {
            match &mut self.step {
                Step::Idle if !self.batch.is_empty() || !self.queue.is_empty() || self.expiry_deadline.is_some() => {
                    self.read_local(cx, None);
                }
                Step::Voting(_, votes) if votes.status() == QuorumStatus::Pending => {
                    if cx.shared.is_own_vote_late && votes.lacks_own_vote(cx.shard.env()) {
                        votes.ask_all(cx.shard);
                    }
                    votes.ask_enough(cx.shard);
                    return self.record_waits(cx.shard);
                }
                Step::Voting(..) => {
                    self.record_waits(cx.shard);
                    self.finish_vote(cx);
                }
                Step::Idle => return,
                Step::Reading(_) | Step::Pausing(_) => return self.record_waits(cx.shard),
            }
        }
    }

    /// Records the current step in the timelines of the batch.
    fn record_waits(&mut self, cx: &mut ShardContext<'_>) {
        let pending = if let Step::Voting(_, votes) = &self.step { Some(votes.pending()) } else { None };
        if std::mem::replace(&mut self.recorded_waits, (self.step_id, pending)) == (self.step_id, pending) {
            return;
        }
        let now = cx.now().instant;
        let env = cx.env_mut();
        let step = if matches!(self.step, Step::Reading(_)) { wire::Step::DiskRead } else { wire::Step::ItemQueue };
        for request in &self.batch {
            match &self.step {
                Step::Voting(_, votes) => {
                    env.record_waits(request.source, &votes.owners, votes.pending(), wire::Step::DiskWrite, now);
                }
                _ => env.timelines.wait_for(request.source, std::iter::once((step, None)), now),
            }
        }
    }

    fn next_step_id(&mut self, cx: &mut RoundContext<'_, '_>) -> u64 {
        cx.shared.last_step_id += 1;
        self.step_id = cx.shared.last_step_id;
        self.step_id
    }

    fn read_local(&mut self, cx: &mut RoundContext<'_, '_>, promises: Option<Promises>) {
        if let Err(failure) = check_may_coordinate(cx.shard, self.partition) {
            return self.hand_over(cx, &failure);
        }
        let ticket = Ticket::Round(self.next_step_id(cx));
        self.step = Step::Reading(promises);
        match cx.shard.read_local(ItemRef::new(self.partition, &self.key), &self.address, ticket) {
            LocalRead::Ready(copy) => self.handle_local_read(cx, copy),
            LocalRead::Pending => {}
            LocalRead::QueueFull => self.handle_local_read(cx, Err(latch_full_error())),
        }
    }

    pub(super) fn handle_local_read(&mut self, cx: &mut RoundContext<'_, '_>, copy: LocalCopy) {
        // After a pause of the process, this input can precede the timer. A write must not be proposed again once its
        // sender has given up, because a read may have settled it since.
        let mut is_overdue = self.next_deadline <= cx.shard.now().instant;
        if cx.shard.env().has_bug(InjectedBug::ProposeAfterDeadline) {
            is_overdue = false;
        }
        if is_overdue {
            self.fail_overdue(cx);
        }
        let Step::Reading(promises) = std::mem::replace(&mut self.step, Step::Idle) else { return };
        let copy = copy.map_err(cannot_coordinate);
        let stored = match check_may_coordinate(cx.shard, self.partition).and(copy) {
            Ok(stored) => stored,
            Err(failure) => return self.hand_over(cx, &failure),
        };
        self.reject_growth_on_full_disk(cx, stored.as_ref());
        // Requests may still join after a `Prepare`, because the `Accept` is sent after their arrival.
        let count = self.queue.len().min(BATCH_MAX.saturating_sub(self.batch.len()));
        self.batch.extend(self.queue.drain(..count));
        let step_id = self.next_step_id(cx);
        let votes = VoteCollector::new(cx.shard, self.partition, step_id);
        match promises {
            // Failing before anything is stored keeps the outcome of the writes known.
            _ if votes.status() == QuorumStatus::Failed => self.fail_batch(cx, &votes),
            None => self.begin_round(cx, stored.as_ref(), votes),
            Some(promises) => self.continue_round(cx, stored.as_ref(), votes, &promises),
        }
    }

    /// Fails the unproposed writes that would enlarge the item too much for a nearly full disk. Their validation could
    /// not tell, because it does not have the stored item.
    fn reject_growth_on_full_disk(&mut self, cx: &mut RoundContext<'_, '_>, stored: Option<&StoredItem>) {
        let Err(failure) = cx.shard.check_space_for_new("new values") else { return };
        let item = stored.map(|stored| &stored.item);
        let mut queue = Vec::from(std::mem::take(&mut self.queue));
        let is_rejected = |request: &mut RegisterRequest| request.lacks_space(cx.shard, item);
        let rejected: Vec<_> =
            self.batch.extract_if(.., is_rejected).chain(queue.extract_if(.., is_rejected)).collect();
        for request in rejected {
            cx.shared.release(request).fail(cx.shard, failure.clone());
        }
        self.queue = queue.into();
    }

    fn begin_round(&mut self, cx: &mut RoundContext<'_, '_>, stored: Option<&StoredItem>, mut votes: VoteCollector) {
        let empty = Siblings::default();
        let item = stored.map_or(&empty, |stored| &stored.item);
        let state = match self.evaluate(cx.shard, item) {
            Ok(state) => state,
            Err(failure) => return self.hand_over(cx, &failure),
        };
        let known = item.proposal_id();
        let is_own_ballot = item.promised().proposer == cx.shard.proposer(self.partition);
        let env = cx.shard.env();
        if env.has_bug(InjectedBug::FailOnOwnCopy)
            && !state.is_changed()
            && self.batch.iter().all(|request| request.verb() == Verb::Put)
        {
            return self.reply(cx, known, &votes);
        }
        let is_ballot_current =
            || item.is_at_rest() && self.highest_seen <= item.promised() && allows_successor(env, item);
        let mut may_reuse_ballot = is_own_ballot && is_ballot_current();
        if env.has_bug(InjectedBug::ReuseForeignBallot) && !item.is_empty() {
            may_reuse_ballot = is_ballot_current();
        }
        if !state.is_changed() && self.batch.is_empty() {
            self.reply(cx, known, &votes);
        } else if !state.is_changed() && self.refusals == 0 && self.plan_peek(cx.shard, item, &mut votes) {
            cx.shard.env_mut().stats.registers.peek_rounds += 1;
            let request = PeekRequest { address: self.address.clone(), known };
            let frame = Frame::encode(self.header(cx.shard, Kind::Peek), &request);
            self.start_vote(cx.shard, Phase::Peek(known), votes, frame);
        } else if !self.batch.is_empty() && self.batch.iter().all(|request| request.role == Role::Reader) {
            self.forward_reads(cx, known, &votes);
        } else if may_reuse_ballot {
            cx.shard.env_mut().stats.registers.accept_rounds += 1;
            self.propose(cx.shard, stored, votes, known.ballot, item, state);
        } else if !item.is_at_rest() && !is_own_ballot && !std::mem::replace(&mut self.has_yielded, true) {
            // Another coordinator is between its two phases. Outbidding it every time would starve it.
            let vote_time = cx.shared.vote_time.max(VOTE_TIME.0);
            self.pause(cx.shard, vote_time * 2, vote_time);
        } else {
            cx.shard.env_mut().stats.registers.prepare_rounds += 1;
            self.prepare(cx.shard, stored, votes, item.clone());
        }
    }

    /// Leaves a batch of reads that no `Peek` has confirmed to the owner that keeps the item's ballot.
    fn forward_reads(&mut self, cx: &mut RoundContext<'_, '_>, known: ProposalId, votes: &VoteCollector) {
        if cx.shard.env().has_bug(InjectedBug::ReaderTrustsOwnCopy) {
            return self.reply(cx, known, votes);
        }
        self.refusals = 0;
        self.batch.drain(..).for_each(|request| cx.shared.release(request).forward(cx.shard));
    }

    /// Returns whether a `Peek` can confirm the local copy `item`, and tells `votes` whose grant that needs.
    fn plan_peek(&self, cx: &ShardContext<'_>, item: &Siblings, votes: &mut VoteCollector) -> bool {
        // The owners that would confirm an earlier attempt may have received it in a transfer, without logging it.
        let mut needs_logging =
            self.batch.iter().any(RegisterRequest::is_replayed_write) && ShardContext::may_be_watched(&self.key);
        if cx.env().has_bug(InjectedBug::OnlyChangesLogged) {
            needs_logging = false;
        }
        if needs_logging {
            return false;
        }
        // The item latch has kept the local copy current, and the others have yet to be read.
        let horizon = cx.env().purge.horizon;
        let open = item.proposal_summary().filter(|proposal| cx.needs_proposer(self.partition, *proposal, horizon));
        confirms_read(cx.env(), item) && open.is_none_or(|proposal| votes.require_proposer(cx, proposal.proposer))
    }

    /// Promises a new ballot locally, and asks the other owners to promise it too.
    ///
    /// The local promise is committed before the requests leave. An owner that later loses its own promise therefore
    /// gets it back from this node: I17 (votes are durable).
    fn prepare(
        &mut self,
        cx: &mut ShardContext<'_>,
        stored: Option<&StoredItem>,
        votes: VoteCollector,
        mut item: Siblings,
    ) {
        let mut cut = cx.env().purge.cut;
        if cx.env().has_bug(InjectedBug::BallotBelowCut) {
            cut = Hlc::ZERO;
        }
        let number = item.promised().max(self.highest_seen).number.tick(cut.wall_time());
        let ballot = Ballot { number, proposer: cx.proposer(self.partition) };
        let request = PrepareRequest { address: self.address.clone(), ballot, known: item.proposal_id() };
        let mut is_new_promise = item.promise(ballot);
        if cx.env().has_bug(InjectedBug::OwnPromiseLast) {
            is_new_promise = false;
        }
        if is_new_promise {
            cx.cache_next_write();
            cx.store(self.partition, &self.key, stored, StoredItem::encode(item), StoreCause::Maintenance);
        }
        let frame = Frame::encode(self.header(cx, Kind::Prepare), &request);
        self.start_vote(cx, Phase::Prepare(Promises { ballot, highest: Siblings::default() }), votes, frame);
    }

    /// Proposes the batch on top of the highest proposal in the quorum that has promised the ballot.
    fn continue_round(
        &mut self,
        cx: &mut RoundContext<'_, '_>,
        stored: Option<&StoredItem>,
        votes: VoteCollector,
        Promises { ballot, highest }: &Promises,
    ) {
        let own_copy = || stored.map_or_default(|stored| stored.item.clone());
        let mut base = own_copy();
        base.join_register(highest);
        if cx.shard.env().has_bug(InjectedBug::KeepOwnBase) {
            base = own_copy();
        }
        if base.promised() > *ballot || ballot.proposer != cx.shard.proposer(self.partition) {
            return self.back_off(cx);
        }
        match self.evaluate(cx.shard, &base) {
            Ok(state) => self.propose(cx.shard, stored, votes, *ballot, &base, state),
            Err(failure) => self.hand_over(cx, &failure),
        }
    }

    /// Accepts `state`, which was derived from `base`, and asks all other owners to accept it too.
    fn propose(
        &mut self,
        cx: &mut ShardContext<'_>,
        stored: Option<&StoredItem>,
        votes: VoteCollector,
        ballot: Ballot,
        base: &Siblings,
        state: RegisterState,
    ) {
        self.batch.iter_mut().for_each(RegisterRequest::mark_proposed);
        let kind = next_kind(self.address.table(), ballot, base, &state);
        let id = ProposalId::new(ballot, kind, self.step_id);
        let item = state.into_proposal(&self.address, id, &self.clock(cx));
        let purpose = self.batch.iter().map(RegisterRequest::purpose).max().unwrap_or_default();
        let frame =
            MergeRequest::encode_frame(self.header(cx, Kind::Accept).with_purpose(purpose), &self.address, &item);
        let record = frame.slice(frame.len() - item.record_bytes()..);
        let cause = StoreCause::Acknowledged(cx.log_acknowledged(&self.key, stored, &item));
        cx.cache_next_write();
        cx.store(self.partition, &self.key, stored, StoredItem::new(item, record), cause);
        self.start_vote(cx, Phase::Accept(id), votes, frame);
    }

    /// Applies expiry and the batch to `base`, and returns the resulting state.
    fn evaluate(&mut self, cx: &ShardContext<'_>, base: &Siblings) -> Result<RegisterState, Failure> {
        let env = cx.env();
        if env.is_clock_undecided(cx.now())
            && TableClass::of(self.address.table().as_bytes()).ages_by_revision()
            && self.batch.iter().any(|request| matches!(request.verb(), Verb::Put))
        {
            return Err(cannot_coordinate(
                "its clock has not been compared with those of the other members yet; retry",
            ));
        }
        let clock = self.clock(cx);
        let mut state = RegisterState::of(base, env.purge.horizon);
        inject_state_bug(cx, base, &clock, &mut state);
        expire(cx, &mut state, &clock)?;
        let mut count = 0;
        let mut reply_bytes = 0;
        while reply_bytes < REPLY_BYTES_MAX
            && let Some(request) = self.batch.get_mut(count)
        {
            request.evaluate(env, &mut state, &clock);
            (count, reply_bytes) = (count + 1, reply_bytes + request.reply_value_bytes());
            // A value can have expired on its way here, and the next request must not see it.
            expire(cx, &mut state, &clock)?;
        }
        self.batch.drain(count..).rev().for_each(|request| self.queue.push_front(request));
        Ok(state)
    }

    fn clock(&self, cx: &ShardContext<'_>) -> RegisterClock {
        let env = cx.env();
        let now = cx.env().corrected_wall_time(cx.now());
        let ttl = env.ttl_clock(cx.now());
        let default_expiry = env.view.default_expiry(self.address.table(), ttl.start);
        let receipt_window = TableClass::of(self.address.table().as_bytes()).receipt_window(env.config.receipt_window);
        RegisterClock { now, ttl, cut: env.purge.cut, receipt_window, default_expiry }
    }

    fn header(&self, cx: &ShardContext<'_>, kind: Kind) -> Header {
        let deadline = self.batch.iter().map(|request| request.deadline).chain(self.expiry_deadline).max();
        let budget = remaining_ms(cx.now(), deadline.unwrap_or_default());
        cx.env().request_header(kind, Correlation::round(self.step_id), budget, self.partition)
    }

    fn start_vote(&mut self, cx: &mut ShardContext<'_>, phase: Phase, mut votes: VoteCollector, frame: bytes::Bytes) {
        votes.set_frame(frame);
        match phase {
            Phase::Accept(_) => votes.ask_all(cx),
            Phase::Peek(_) | Phase::Prepare(_) => cx.env_mut().track_request(self.partition, votes.started_at),
        }
        if cx.poll_vote(&self.key, Ticket::Round(self.step_id)) {
            votes.record(cx.env().view.my_index(), Some(true));
        }
        (self.step, self.has_yielded) = (Step::Voting(phase, votes), false);
    }

    /// Counts this node's own vote, whose record has been fsynced.
    pub(super) fn handle_durable(&mut self, cx: &mut RoundContext<'_, '_>) {
        if let Step::Voting(_, votes) = &mut self.step {
            cx.shared.is_own_vote_late = false;
            votes.record(cx.shard.env().view.my_index(), Some(true));
        }
    }

    /// Counts the vote of `peer`. `None` means that it cannot vote.
    pub(super) fn handle_vote(&mut self, cx: &mut RoundContext<'_, '_>, peer: PeerIndex, vote: Option<Vote>) {
        let Step::Voting(phase, votes) = &mut self.step else { return };
        let granted = vote.and_then(|vote| {
            self.highest_seen = self.highest_seen.max(vote.promised);
            if let Some(proposer) = vote.proposer {
                votes.record_proposer(cx.shard, peer, proposer);
            }
            if let Phase::Prepare(promises) = phase
                && !vote.record.is_empty()
            {
                promises.highest.join_register(&decode_verified(&self.address, &vote.record).ok()?);
            }
            Some(vote.granted)
        });
        votes.record(peer, granted);
    }

    /// Ends the current vote, because it has its quorum or is not expected to get one.
    fn finish_vote(&mut self, cx: &mut RoundContext<'_, '_>) {
        let Step::Voting(phase, votes) = std::mem::replace(&mut self.step, Step::Idle) else { return };
        if votes.status() != QuorumStatus::Met {
            return match phase {
                _ if !votes.was_refused() && !votes.lacks_only_proposer() => self.fail_batch(cx, &votes),
                Phase::Peek(_) => self.refusals += 1,
                Phase::Prepare(_) | Phase::Accept(_) => self.back_off(cx),
            };
        }
        if let Err(failure) = check_may_vote(cx.shard, self.partition) {
            return self.hand_over(cx, &failure);
        }
        let latency = cx.shard.now().instant.since(votes.started_at);
        let verb = self.batch.iter().map(RegisterRequest::verb).max().unwrap_or(Verb::Put);
        cx.shard.env_mut().stats.record_quorum(verb, latency);
        // An `Accept` goes to all owners, so even a healthy disk is often the last.
        if !matches!(phase, Phase::Accept(_)) {
            cx.shared.is_own_vote_late |= votes.lacks_own_vote(cx.shard.env());
        }
        if !matches!(phase, Phase::Peek(_)) {
            cx.shared.vote_time = (cx.shared.vote_time * 3 + latency.min(VOTE_TIME.1)) / 4;
        }
        match phase {
            Phase::Peek(id) => self.reply(cx, id, &votes),
            Phase::Prepare(promises) => self.read_local(cx, Some(promises)),
            Phase::Accept(id) => {
                for peer in votes.unavailable_peers() {
                    let pair = ExchangePair { partition: self.partition, peer: peer.as_u16() };
                    cx.shard.notify(ShardEvent::WriteMissed(pair, self.key.clone()));
                }
                self.reply(cx, id, &votes);
            }
        }
    }

    fn reply(&mut self, cx: &mut RoundContext<'_, '_>, chosen: ProposalId, votes: &VoteCollector) {
        let has_writes = self.batch.iter().any(|request| request.verb() == Verb::Put);
        let env = cx.shard.env();
        let summary = RoundSummary {
            dot: chosen.dot(),
            voters: if has_writes { votes.voters(cx.shard.env()) } else { Vec::new() },
            contended: self.refusals > 0 || self.batch.iter().chain(&self.queue).any(RegisterRequest::is_competing),
            prefers_first_owner: !env.contention.is_empty()
                && env.contention.is_contended(env.key_hash(&self.address), cx.shard.now().instant),
        };
        (self.refusals, self.expiry_deadline) = (0, None);
        self.batch.drain(..).for_each(|request| cx.shared.release(request).reply(cx.shard, &summary));
    }

    fn fail_batch(&mut self, cx: &mut RoundContext<'_, '_>, votes: &VoteCollector) {
        let reason = votes.describe_missing(cx.shard.env());
        self.expiry_deadline = None;
        for request in self.batch.drain(..) {
            cx.shared.release(request).fail_undecided(cx.shard, &reason);
        }
    }

    /// Leaves all requests to the other owners, because this node cannot coordinate them.
    fn hand_over(&mut self, cx: &mut RoundContext<'_, '_>, failure: &Failure) {
        self.expiry_deadline = None;
        for request in self.batch.drain(..).chain(self.queue.drain(..)) {
            let request = cx.shared.release(request);
            if request.is_proposed {
                request.fail_undecided(cx.shard, &failure.message);
            } else if failure.code == FailureCode::Stale {
                request.forward(cx.shard);
            } else {
                request.fail(cx.shard, failure.clone());
            }
        }
    }

    /// Pauses after a ballot was outbid, for a random time whose range doubles with each refusal.
    fn back_off(&mut self, cx: &mut RoundContext<'_, '_>) {
        cx.shard.env_mut().counters.cas_refusals += 1;
        self.refusals += 1;
        super::record_outbid(cx.shard, self.partition, &self.address);
        let vote_time = cx.shared.vote_time.max(VOTE_TIME.0);
        self.pause(cx.shard, Duration::ZERO, backoff(vote_time, self.refusals, BACKOFF_MAX.max(vote_time * 4)));
    }

    fn pause(&mut self, cx: &mut ShardContext<'_>, minimum: Duration, jitter: Duration) {
        let delay = minimum + jitter * (cx.env_mut().rng.next_u32() % 1_024 + 1) / 1_024;
        self.step = Step::Pausing(cx.now().instant.after(delay));
    }

    pub(super) fn handle_timer(&mut self, cx: &mut RoundContext<'_, '_>) {
        let now = cx.shard.now().instant;
        if self.next_deadline <= now {
            self.fail_overdue(cx);
        }
        match &mut self.step {
            Step::Pausing(until) if *until <= now => self.restart(),
            Step::Voting(_, votes) if votes.timeout_at <= now => {
                // The owner that refused is responsive, so a higher ballot is more promising than a long wait.
                match votes.was_refused() && now.since(votes.started_at) >= cx.shared.vote_time * 4 {
                    true => self.finish_vote(cx),
                    false => votes.handle_timeout(cx.shard),
                }
            }
            _ => {}
        }
    }

    /// Fails the requests whose deadline has passed, and abandons a round that has none left.
    fn fail_overdue(&mut self, cx: &mut RoundContext<'_, '_>) {
        let now = cx.shard.now().instant;
        let reason = match &self.step {
            Step::Voting(_, votes) => votes.describe_missing(cx.shard.env()),
            Step::Reading(_) => "timed out while reading this node's copy of the item".to_owned(),
            Step::Idle | Step::Pausing(_) => "timed out while other nodes were coordinating the item".to_owned(),
        };
        let is_overdue = |request: &mut RegisterRequest| request.deadline <= now;
        let mut queue = Vec::from(std::mem::take(&mut self.queue));
        for request in self.batch.extract_if(.., is_overdue).chain(queue.extract_if(.., is_overdue)) {
            cx.shared.release(request).fail_undecided(cx.shard, &reason);
        }
        self.queue = queue.into();
        self.expiry_deadline.take_if(|deadline| *deadline <= now);
        let deadlines = self.batch.iter().chain(&self.queue).map(|request| request.deadline);
        self.next_deadline = deadlines.chain(self.expiry_deadline).min().unwrap_or(Instant::from_nanos(u64::MAX));
        if self.batch.is_empty() && self.expiry_deadline.is_none() {
            self.restart();
        }
    }
}

/// Fails unless this node is a verified member of the current replica set of `partition`.
fn check_may_coordinate(cx: &ShardContext<'_>, partition: PartitionId) -> Result<(), Failure> {
    let env = cx.env();
    let owners = cx.env().owners(partition);
    if !owners.slot_of(env.view.my_index()).is_some_and(|slot| owners.current().contains(slot)) {
        return Err(env.not_an_owner(partition));
    }
    env.check_owner_limit(partition).and_then(|()| check_may_vote(cx, partition))
}

fn cannot_coordinate(reason: impl std::fmt::Display) -> Failure {
    Failure::new(FailureCode::Unreadable, format!("this node cannot coordinate the request: {reason}"))
}

/// Deletes the value if it has expired. That is permanent, so it needs a clock that other members have confirmed.
///
/// Without one, fails unless the value is known to be live, so that another owner serves the request. That includes a
/// value that the batch has just written, whose TTL would have started by an unconfirmed clock.
fn expire(cx: &ShardContext<'_>, state: &mut RegisterState, clock: &RegisterClock) -> Result<(), Failure> {
    if state.expires_at() == Expiry::NEVER {
        return Ok(());
    }
    if cx.env().is_clock_trusted(cx.now()) {
        state.expire(clock);
        return Ok(());
    }
    if cx.env().has_bug(InjectedBug::ExpiryNeedsFirstOwner) {
        return Ok(());
    }
    let unconfirmed = "the value has expired by its clock, which no other member has confirmed; retry on another node";
    let is_expired = state.expires_at().is_expired(clock.ttl.end);
    let reason = clock_skew_error(cx).or_else(|| is_expired.then(|| unconfirmed.into()));
    match reason {
        Some(reason) => Err(cannot_coordinate(reason)),
        None => Ok(()),
    }
}

/// Applies the injected bug, if any, that changes the state from which a round starts.
fn inject_state_bug(cx: &ShardContext<'_>, base: &Siblings, clock: &RegisterClock, state: &mut RegisterState) {
    if cx.env().has_bug(InjectedBug::OmitCallerReceipts) {
        state.receipts = CallerReceipts::default();
    }
    if cx.env().has_bug(InjectedBug::IgnoreReceiptHorizon) && !base.versions().is_empty() {
        state.receipts = CallerReceipts::from_sorted(state.receipts.entries().to_vec(), Hlc::ZERO).unwrap_or_default();
    }
    if cx.env().has_bug(InjectedBug::ForgetPurgedReceipts) && base.versions().is_empty() {
        state.receipts = CallerReceipts::default();
    }
    if cx.env().has_bug(InjectedBug::ForgetPurgedRevision) {
        state.receipts = std::mem::replace(state, RegisterState::of(base, Hlc::ZERO)).receipts;
    }
    if cx.env().has_bug(InjectedBug::ExpireWithoutWrite)
        && base.versions().iter().any(|version| !version.is_live(clock.ttl.end))
    {
        state.receipts = std::mem::replace(state, RegisterState::of(&Siblings::default(), base.hlc())).receipts;
    }
}
