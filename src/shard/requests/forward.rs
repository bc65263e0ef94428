//! Requests that another node carries out: any node takes any request, and passes on what it does not own.
//!
//! Owners are asked one after the other. Asking the next one is safe for a write because it carries its write id: an
//! owner that already has it answers with the dot that it got.

use bytes::Bytes;
use quorate_protocol::types::{PartitionId, Strictness};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Body, Failure, FailureCode, Frame, Header, Kind, PutRequest, Want, decode_control};

use super::operation::{Relay, Request};
use super::replicate::Ledger;
use super::stats::Verb;
use super::timers::Timer;
use crate::env::{Output, Source, deadline_of};
use crate::local::Copies;

/// A relayed request takes a quorum of its own: an owner is silent after so many times as long as for a copy.
const RELAY_PATIENCE: u32 = 4;

/// But after no less than this: there is no time for anything in a shorter request.
const PATIENCE_MIN: core::time::Duration = core::time::Duration::from_millis(50);

/// With less time than this nobody begins to stand in.
const STAND_IN_MIN: core::time::Duration = core::time::Duration::from_millis(1);

/// What was passed on. The relays themselves lie among the operations, whose names, timers and bounds they share.
#[derive(Debug, Default)]
pub(super) struct Relaying {
    /// Those that no owner takes: this node stands in.
    pub(super) unowned: Vec<Relay>,
}

impl Relaying {
    /// Passes a client's request on to an owner of its partition.
    pub(super) fn begin_relay(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        (partition, strictness): (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        // Whoever passed it on knows other owners.
        if frame.header.forwarded() {
            copies.ground.tell_holding(source, frame.header.correlation, partition);
            return Ok(());
        }
        let kind = frame.kind().expect("a request is placed only after its kind was recognised");
        let (deadline, expiries) = (deadline_of(source, &frame.header), frame.header.reads_expiries());
        let mut relay = Relay::new(
            source,
            frame.header.correlation,
            kind,
            frame.body,
            partition,
            candidates(copies, partition),
            deadline,
        );
        (relay.strictness, relay.expiries) = (strictness, expiries);
        self.start_relay(ledger, copies, relay)
    }

    /// Passes a read on to an owner that counts, or does not know better either.
    pub(super) fn read_elsewhere(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        (partition, strictness): (PartitionId, Strictness),
    ) -> Result<(), Failure> {
        let text =
            "read quorum not met: this node may lack acknowledged writes, and no other owner answered; ask again";
        let deadline = deadline_of(source, &frame.header);
        let candidates = candidates(copies, partition);
        let correlation = frame.header.correlation;
        let mut relay = Relay::new(source, correlation, Kind::Get, frame.body, partition, candidates, deadline);
        (relay.strictness, relay.expiries) = (strictness, frame.header.reads_expiries());
        // An owner does not stand in.
        relay.last_failure = Some(Failure::new(FailureCode::QuorumNotMet, text));
        self.start_relay(ledger, copies, relay)
    }

    /// Lets another owner coordinate a write whose item this node cannot read.
    pub(super) fn coordinate_elsewhere(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64, why: &str) {
        let Some(operation) = ledger.operations.remove(id) else { return };
        let Request::Put(work) = operation.request else { return };
        let failure = Failure::new(FailureCode::Unreadable, format!("this node cannot coordinate the write: {why}"));
        if work.forwarded {
            ledger.disappoint(copies, Verb::Put, operation.source, operation.correlation, &failure);
            return;
        }
        let body = work.request.to_body();
        let candidates = candidates(copies, operation.partition);
        let mut relay = Relay::new(
            operation.source,
            operation.correlation,
            Kind::Put,
            body,
            operation.partition,
            candidates,
            operation.deadline,
        );
        relay.last_failure = Some(failure);
        if let Err(failure) = self.start_relay(ledger, copies, relay) {
            ledger.disappoint(copies, Verb::Put, operation.source, operation.correlation, &failure);
        }
    }

    pub(super) fn start_relay(
        &mut self,
        ledger: &mut Ledger,
        copies: &mut Copies<'_>,
        mut relay: Relay,
    ) -> Result<(), Failure> {
        ledger.operations.admit()?;
        copies.ground.counters.relayed += 1;
        relay.taken_up = copies.now.instant;
        let id = ledger.operations.insert_relay(relay);
        self.relay_next(ledger, copies, id);
        Ok(())
    }

    /// Asks the next owner that can be reached. Where there is none this node stands in, or the client is told.
    pub(super) fn relay_next(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
        let layout = copies.ground.view.layout.id();
        loop {
            let Some(relay) = ledger.operations.relay_mut(id) else { return };
            let Some(peer) = relay.candidates.pop() else { break };
            if !copies.ground.peers.is_up(peer) {
                continue;
            }
            (relay.to, relay.asked_at) = (peer, copies.now.instant);
            let header = relay.header(id, copies.now, layout).as_forwarded();
            let bytes = Frame::new(header, relay.body.clone()).to_bytes();
            let partition = relay.partition;
            // Each owner has its share of the time that is left, and so has standing in.
            let shares = u32::try_from(relay.candidates.len()).unwrap_or(u32::MAX).saturating_add(2);
            let share = relay.deadline.since(copies.now.instant) / shares;
            let silent_after = copies.ground.peers.silent_after(peer, RELAY_PATIENCE, copies.now.instant);
            let patience = silent_after.min(share).max(PATIENCE_MIN);
            copies.ground.peers.asked(peer, copies.now.instant);
            copies.ground.said.push(Output::Send { peer, partition, correlation: id, bytes });
            ledger.operations.arm(copies.now.instant.after(patience), id, Timer::Silence);
            return;
        }
        // Who owns it will be known before long, or its time is over first.
        if ledger.operations.relay_mut(id).is_some_and(|relay| relay.outdated) {
            return;
        }
        let Some(relay) = ledger.operations.remove_relay(id) else { return };
        // An owner that answered is there, and says what is wrong; standing in is for owners that are not.
        let time_left = relay.deadline.since(copies.now.instant) >= STAND_IN_MIN;
        if relay.strictness == Strictness::Sloppy && relay.last_failure.is_none() && time_left {
            self.unowned.push(relay);
            return;
        }
        let (verb, source, correlation) = (relay.verb(), relay.source, relay.correlation);
        let code = relay.last_failure.as_ref().map_or(FailureCode::QuorumNotMet, |failure| failure.code);
        ledger.slow.note_relay(copies, &relay, Some(code));
        let failure = relay.last_failure.unwrap_or_else(|| {
            let partition = relay.partition;
            Failure::new(FailureCode::QuorumNotMet, format!("no owner of partition {partition} can be reached"))
        });
        ledger.disappoint(copies, verb, source, correlation, &failure);
    }

    /// Hands an owner's answer on, or asks the next owner when this one could not serve.
    pub(super) fn relay_answered(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, frame: Frame) {
        let id = frame.header.correlation;
        let Some(relay) = ledger.operations.relay_mut(id) else {
            copies.ground.counters.answers_ignored += 1;
            return;
        };
        if frame.kind() == Some(Kind::Held) {
            relay.outdated = true;
            return self.relay_next(ledger, copies, id);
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
            relay.last_failure = Some(failure);
            self.relay_next(ledger, copies, id);
            return;
        }
        if let Some(failure) = too_old(relay, &frame, &copies.ground.view) {
            relay.last_failure = Some(failure);
            return self.relay_next(ledger, copies, id);
        }
        if let Some(body) = body_of_before(relay, &frame) {
            // The same owner, once more.
            let to = relay.to;
            relay.body = body;
            relay.candidates.push(to);
            return self.relay_next(ledger, copies, id);
        }
        let Some(relay) = ledger.operations.remove_relay(id) else { return };
        let failed = (frame.kind() == Some(Kind::Error)).then(|| decode_control::<Failure>(&frame.body, "error"));
        ledger.slow.note_relay(copies, &relay, failed.and_then(Result::ok).map(|failure| failure.code));
        // Its asker had better ask somebody else next time.
        let header = Header { correlation: relay.correlation, ..frame.header }.as_forwarded();
        copies.ground.reply(relay.source, Frame::new(header, frame.body).to_bytes());
    }

    /// The asked owner is silent: the next one is asked beside it. A write has its id, so two owners that both
    /// coordinate it make one write (rule 3).
    pub(super) fn relay_silent(&mut self, ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
        let Some(relay) = ledger.operations.relay_mut(id) else { return };
        let reachable = relay.candidates.iter().any(|peer| copies.ground.peers.is_up(*peer));
        if reachable || (relay.strictness == Strictness::Sloppy && relay.last_failure.is_none()) {
            self.relay_next(ledger, copies, id);
        }
    }
}

/// The time of a relayed request is over.
pub(super) fn relay_timed_out(ledger: &mut Ledger, copies: &mut Copies<'_>, id: u64) {
    let Some(relay) = ledger.operations.remove_relay(id) else { return };
    ledger.slow.note_relay(copies, &relay, Some(FailureCode::TimedOut));
    let name = copies.ground.view.name_of(relay.to);
    let text = match relay.kind {
        Kind::Put => format!("{name} did not answer in time; the write may still surface; retry with its write id"),
        _ => format!("{name} did not answer in time"),
    };
    let failure = Failure::new(FailureCode::TimedOut, text);
    ledger.disappoint(copies, relay.verb(), relay.source, relay.correlation, &failure);
}

/// What an owner of version 0.1 understands in place of what it has refused: a write that replaces what a quorum shows
/// stands beside that there, until its node is upgraded as well. The lengths are the same.
fn body_of_before(relay: &Relay, answer: &Frame) -> Option<Bytes> {
    if answer.kind() != Some(Kind::Error) || relay.kind != Kind::Put {
        return None;
    }
    decode_control::<Failure>(&answer.body, "error").ok().filter(|failure| failure.code == FailureCode::BadInput)?;
    let request = PutRequest::decode(relay.body.clone()).ok().filter(|request| request.want == Want::Replace)?;
    let body = PutRequest { want: Want::Value, ..request }.to_body();
    Some(body)
}

/// Why an owner of version 0.1 does not coordinate a request. It takes part when another one does, and keeps the end of
/// a value with the copy that it is sent; asked without that end, the value would stay for ever.
fn too_old(relay: &Relay, answer: &Frame, view: &View) -> Option<Failure> {
    let failure = (answer.kind() == Some(Kind::Error)).then(|| decode_control::<Failure>(&answer.body, "error"))?;
    failure.ok()?.of_old_version(relay.kind, &view.name_of(relay.to))
}

/// The other owners, the most willing last.
pub(super) fn candidates(copies: &Copies<'_>, partition: PartitionId) -> Vec<PeerIndex> {
    let mut candidates: Vec<PeerIndex> = copies.ground.coordinators(partition).collect();
    candidates.sort_by_key(|peer| copies.ground.peers.reluctance(*peer, copies.now.instant));
    candidates.reverse();
    candidates
}
