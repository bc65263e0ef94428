//! A client's request for a linearizable item: its validation, evaluation and reply.

use quorate_protocol::register::{Change, Condition, Evaluation, Outcome, RegisterClock, RegisterState, Revision};
use quorate_protocol::types::{Address, Expiry, Instant, NodeId, PartitionId, TableClass};
use quorate_protocol::version::{Dot, Siblings};
use quorate_protocol::wire::{
    Decision, Failure, FailureCode, Frame, GetReply, Kind, Reply, Request, RequestBody, UpdateReply, UpdateRequest,
    WritePurpose,
};

use super::{RegisterResult, Role};
use crate::env::{InjectedBug, ShardEnv, Source, Verb, deadline_of};
use crate::local::{ShardContext, ShardEvent};
use crate::requests::{checksum_mismatch, forward_after, validate_times, validate_value_size};

/// A read or a write that is waiting for a round or is part of one.
#[derive(Debug)]
pub(super) struct RegisterRequest {
    pub(super) source: Source,
    /// The decoded `Get` or `Update`.
    pub(super) frame: Request,
    partition: PartitionId,
    pub(super) deadline: Instant,
    pub(super) role: Role,
    /// Whether the write has been part of a proposal, which any coordinator may still complete.
    pub(super) is_proposed: bool,
    evaluation: Option<Evaluation>,
    /// The state that the request saw in its batch, unless it is an applied write.
    read: Option<GetReply>,
}

/// The facts about a successful round that every reply to a write reports.
pub(super) struct RoundSummary {
    pub(super) dot: Dot,
    pub(super) voters: Vec<NodeId>,
    pub(super) contended: bool,
    /// Whether other sites compete for the item, so that new requests should go to its first owner.
    pub(super) prefers_first_owner: bool,
}

impl RegisterRequest {
    pub(super) fn new(source: Source, frame: Request, partition: PartitionId, role: Role) -> Self {
        let deadline = deadline_of(source, &frame.header);
        Self { source, frame, partition, deadline, role, is_proposed: false, evaluation: None, read: None }
    }

    /// Returns the write, or `None` for a read.
    const fn update(&self) -> Option<&UpdateRequest> {
        if let RequestBody::Update(update) = &self.frame.body { Some(update) } else { None }
    }

    pub(super) const fn verb(&self) -> Verb {
        if self.update().is_some() { Verb::Put } else { Verb::Get }
    }

    /// Passes the request to the other owners.
    pub(super) fn forward(self, cx: &mut ShardContext<'_>) {
        cx.notify(ShardEvent::ForwardToOwner { source: self.source, frame: self.frame, partition: self.partition });
    }

    /// Returns whether another attempt or an earlier proposal of this write may exist.
    fn is_repeat(&self) -> bool {
        let is_resolve = self.update().is_some_and(|update| update.change == Change::Resolve);
        self.frame.header.is_repeat() || self.is_proposed || is_resolve
    }

    /// Returns whether this is a write that has lost, or may yet lose, against another one.
    pub(super) fn is_competing(&self) -> bool {
        match self.evaluation {
            Some(Evaluation::Executed(receipt)) => receipt.outcome == Outcome::ConditionFailed,
            Some(_) => false,
            None => self.update().is_some_and(|update| update.condition != Condition::None),
        }
    }

    /// Returns whether the last evaluation has found that an earlier attempt of this write was applied.
    pub(super) fn is_replayed_write(&self) -> bool {
        matches!(self.evaluation, Some(Evaluation::Replayed(receipt)) if receipt.outcome.is_applied())
    }

    pub(super) fn purpose(&self) -> WritePurpose {
        self.update().map_or(WritePurpose::Store, |update| update.purpose)
    }

    /// Returns whether this is a write that frees space and has not been proposed, but would enlarge `item` more than a
    /// nearly full disk allows. Other writes are checked when they arrive.
    pub(super) fn lacks_space(&self, cx: &ShardContext<'_>, item: Option<&Siblings>) -> bool {
        let Some(update) = self.update() else { return false };
        if update.purpose != WritePurpose::FreeSpace {
            return false;
        }
        let stored = item.and_then(|item| item.versions().first());
        // A write for an older revision can only fail or be replayed.
        let is_outdated = matches!(update.condition, Condition::Revision(revision)
            if stored.is_some_and(|version| version.hlc.to_bits() > revision.as_u64()));
        let bytes = update.change.value().map_or(0, bytes::Bytes::len);
        let class = TableClass::of(update.address.table().as_bytes());
        if self.is_proposed || is_outdated || class.is_exempt_from_reserve(bytes) {
            return false;
        }
        cx.check_space_for_freeing(class, item.map_or(0, Siblings::value_bytes), bytes).is_err()
    }

    /// Applies the request to `state`, and keeps the result until the round has its quorum.
    pub(super) fn evaluate(&mut self, env: &ShardEnv, state: &mut RegisterState, clock: &RegisterClock) {
        let mut is_repeat = self.is_repeat();
        if env.has_bug(InjectedBug::OmitFailureReceipts) {
            is_repeat = false;
        }
        self.evaluation = self.update().map(|update| state.apply(update, is_repeat, clock));
        self.read = match self.evaluation {
            Some(Evaluation::Executed(it) | Evaluation::Replayed(it)) if it.outcome.is_applied() => None,
            _ => Some(state.read()),
        };
    }

    /// Returns the size of the value that the reply will carry.
    pub(super) fn reply_value_bytes(&self) -> usize {
        self.read.iter().flat_map(|read| &read.versions).map(|version| version.value.len()).sum()
    }

    /// Takes over the result of a read that started earlier. Only `InjectedBug::JoinRunningRound` does this.
    pub(super) fn copy_read(&mut self, earlier: &Self) -> bool {
        self.read.clone_from(&earlier.read);
        self.read.is_some() && self.update().is_none()
    }

    /// Records that the state which includes this request's evaluation is being proposed.
    pub(super) fn mark_proposed(&mut self) {
        self.is_proposed |= matches!(self.evaluation, Some(Evaluation::Executed(it)) if it.outcome.is_applied());
    }

    /// Sends the result of the last evaluation, which a quorum has confirmed.
    pub(super) fn reply(mut self, cx: &mut ShardContext<'_>, round: &RoundSummary) {
        // A forwarded request is not forwarded again, so the flag tells its sender to use the first owner next time.
        let redirects = round.prefers_first_owner && self.frame.header.forwarded();
        let header = |kind| {
            let header = cx.env().response_header(kind, self.frame.header.correlation);
            if redirects { header.as_forwarded() } else { header }
        };
        let Some(evaluation) = self.evaluation else {
            let read = self.read.take().expect("a round replies only to the requests that it has evaluated");
            let reply = Frame { header: header(Kind::GetReply), body: read };
            cx.env_mut().stats.record_versions(reply.body.versions.len());
            return self.succeed(cx, RegisterResult::Read, Reply::Get(reply));
        };
        let header = header(Kind::UpdateReply);
        let (result, reply) = match evaluation {
            Evaluation::Executed(receipt) | Evaluation::Replayed(receipt) => {
                let decision = Decision {
                    outcome: receipt.outcome,
                    revision: receipt.revision,
                    write_id: receipt.write_id,
                    dot: round.dot,
                    replayed: matches!(evaluation, Evaluation::Replayed(_)),
                    contended: round.contended,
                    voters: round.voters.clone(),
                    current: self.read.take(),
                };
                (RegisterResult::of(receipt.outcome), UpdateReply::Decided(decision))
            }
            Evaluation::OutOfRange(next) if !self.is_repeat() => {
                (RegisterResult::NotApplied, UpdateReply::Renumber(next))
            }
            Evaluation::OutOfRange(_) => {
                let message = format!(
                    "the write ID is too old to be recognized, or more than {} s in the future; a write ID for a .cas \
                     table must start with the current time, as a UUIDv7 does; read the item to see its state",
                    cx.env().config.receipt_window.as_secs()
                );
                return self.fail(cx, Failure::new(FailureCode::OutcomeUnknown, message));
            }
            Evaluation::Deferred => {
                let reason = "the write ID is ahead of this node's clock, and the item has too many recent writes with \
                              such IDs; correct the client's clock, or retry later";
                return self.fail_undecided(cx, reason);
            }
            Evaluation::Conflict => {
                let message = "the write ID was already used for a different request; use a new ID for each write";
                return self.fail(cx, Failure::new(FailureCode::Conflict, message));
            }
        };
        let header = if self.frame.header.is_repeat() { header.as_repeat() } else { header };
        self.succeed(cx, result, Reply::Update(Frame { header, body: reply }));
    }

    fn succeed(&self, cx: &mut ShardContext<'_>, result: RegisterResult, reply: Reply) {
        cx.observe_latency(self.source);
        let latency = cx.now().instant.since(self.source.arrived);
        cx.env_mut().stats.record_success(self.verb(), latency);
        cx.env_mut().stats.registers.latency.record_time(latency);
        cx.env_mut().stats.registers.record_result(result);
        cx.env_mut().reply(self.source, reply);
    }

    /// Fails a request that no quorum has confirmed, and says whether it may still be applied.
    pub(super) fn fail_undecided(self, cx: &mut ShardContext<'_>, reason: &str) {
        if cx.env().has_bug(InjectedBug::ReportUnknownAsNotApplied) && self.update().is_some() {
            return self.fail(cx, Failure::new(FailureCode::NotApplied, reason));
        }
        let failure = if self.update().is_none() {
            Failure::new(FailureCode::QuorumNotMet, reason)
        } else if self.is_proposed {
            Failure::new(FailureCode::QuorumNotMet, format!("{reason}; the write was proposed and may still apply"))
        } else {
            Failure::new(FailureCode::NotApplied, reason)
        };
        self.fail(cx, failure);
    }

    /// Sends `failure`, unless this node has to try the other owners first.
    pub(super) fn fail(self, cx: &mut ShardContext<'_>, failure: Failure) {
        let Err(failure) = forward_after(cx, self.source, self.frame.clone(), self.partition, failure) else { return };
        cx.observe_latency(self.source);
        cx.env_mut().stats.record_failure(self.verb(), failure.code);
        cx.env_mut().stats.registers.record_result(match self.update() {
            None => RegisterResult::ReadFailed,
            Some(_) if failure.code.may_have_applied() => RegisterResult::OutcomeUnknown,
            Some(_) => RegisterResult::NotApplied,
        });
        cx.env_mut().reply_failure(self.source, self.frame.header.correlation, &failure);
    }
}

pub(super) fn validate_linearizable(address: &Address) -> Result<(), Failure> {
    address.table().require_linearizable().map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
}

/// Runs the checks on a write that do not need the stored item.
pub(super) fn validate_update(cx: &ShardContext<'_>, update: &UpdateRequest) -> Result<(), Failure> {
    let invalid = |message| Err(Failure::new(FailureCode::BadInput, message));
    if update.checksum != update.expected_checksum() {
        return Err(checksum_mismatch());
    }
    let class = TableClass::of(update.address.table().as_bytes());
    let frees_space = update.purpose == WritePurpose::FreeSpace;
    if frees_space && !class.may_use_reserve() {
        return invalid("a write to this table cannot use the disk reserve; send an ordinary put");
    }
    if let Some(floor) = update.revision_floor {
        if matches!(update.change, Change::Add { .. } | Change::Resolve) {
            return invalid("only a put or a delete can have a revision floor");
        }
        if floor > Revision::FLOOR_MAX {
            let message = format!("revision floor {floor} is too high; use at most {}", Revision::FLOOR_MAX);
            return Err(Failure::new(FailureCode::BadInput, message));
        }
    }
    let (expires_at, preserved_time, bytes): (Expiry, _, _) = match &update.change {
        Change::Put { value, expires_at, preserved_time } => {
            validate_value_size(cx, &update.address, value)?;
            (*expires_at, *preserved_time, value.len())
        }
        Change::Add { bounds, .. } if bounds.is_empty() => return invalid("the minimum is greater than the maximum"),
        Change::Add { expires_at, .. } => (*expires_at, None, 0),
        Change::Resolve if update.condition != Condition::None => return invalid("a resolve cannot have a condition"),
        Change::Delete | Change::Resolve => return Ok(()),
    };
    validate_times(cx, expires_at, preserved_time)?;
    if frees_space || class.is_exempt_from_reserve(bytes) { Ok(()) } else { cx.check_space_for_new("new values") }
}
