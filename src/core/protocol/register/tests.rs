//! Tests of the sequential semantics and of the join of linearizable items.

use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::replica::decode_verified;
use crate::types::{ActorId, Address, Expiry, Hlc, WallTime, WriteId};
use crate::version::{ItemHeader, Siblings};
use crate::wire::UpdateRequest;

const NOW: u64 = 1_000_000;

fn clock(now: u64) -> RegisterClock {
    let (now, receipt_window) = (WallTime::from_millis(now), Duration::from_secs(300));
    RegisterClock::at(now, receipt_window)
}

fn address(table: &'static str) -> Address {
    Address::new(table.into(), "k".into(), "".into()).unwrap()
}

fn request(caller: u64, millis: u64, condition: Condition, change: Change) -> UpdateRequest {
    let write_id = WriteId::of_caller(caller, Hlc::at(WallTime::from_millis(millis)));
    UpdateRequest::new(address("t.cas"), write_id, condition, change)
}

fn absent() -> RegisterState {
    RegisterState::of(&Siblings::default(), Hlc::ZERO)
}

fn ballot(number: u64) -> Ballot {
    Ballot { number: Hlc::at(WallTime::from_millis(number)), proposer: ActorId::new(number) }
}

/// Generates copies of one item. Copies with the same proposal ID have the same proposal.
fn copies() -> impl Strategy<Value = Siblings> {
    (1..5_u64, 0..3_u64, 0..6_u64).prop_map(|(number, counter, promised)| {
        let (mut state, mut item) = (absent(), Siblings::default());
        let change = if counter == 1 { Change::put(number.to_string()) } else { Change::Delete };
        state.apply(&request(counter, number, Condition::None, change), false, &clock(number));
        if counter > 0 {
            item =
                state.into_proposal(&address("t.cas"), ProposalId { ballot: ballot(number), counter }, &clock(number));
        }
        item.promise(ballot(promised));
        item
    })
}

fn join(a: &Siblings, b: &Siblings) -> Siblings {
    let mut joined = a.clone();
    assert_eq!(joined.join_register(b), joined != *a);
    joined
}

proptest! {
    #[test]
    fn register_join_is_a_semilattice(a in copies(), b in copies(), c in copies()) {
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(join(&a, &b).promised(), a.promised().max(b.promised()));
    }

    #[test]
    fn register_record_decodes_only_in_a_linearizable_table(item in copies()) {
        let record = item.to_record();
        prop_assert_eq!(record.len(), item.record_bytes());
        prop_assert!(ItemHeader::decode(&ItemHeader::extract(&record)?)?.item().same_metadata(&item));
        prop_assert_eq!(decode_verified(&address("t"), &record).is_ok(), item.is_empty());
        prop_assert_eq!(decode_verified(&address("t.cas"), &record).ok(), Some(item).filter(|item| !item.is_empty()));
    }

    #[test]
    fn purge_changes_a_register_exactly_when_it_is_due(item in copies(), horizon in 0..8_u64) {
        let (mut purged, horizon) = (item.clone(), ballot(horizon).number);
        purged.purge(horizon);
        let is_due = |item: &Siblings| item.due_times().purge.is_some_and(|at| at < horizon);
        prop_assert_eq!((purged != item, is_due(&purged)), (is_due(&item), false));
        prop_assert_eq!(purged.is_deleted(), item.is_deleted());
        prop_assert!(purged.promised() == item.promised() || item.promised().number < horizon);
    }
}

#[test]
fn only_applied_writes_raise_the_revision() {
    let bounded = |delta| Change::Add { delta, bounds: 0..=5, expires_at: Expiry::NEVER };
    let never_written = Condition::Revision(absent().revision());
    let steps = [
        (Condition::Present, Change::Delete, Outcome::ConditionFailed),
        (never_written, bounded(5), Outcome::Added(5)),
        (Condition::None, bounded(1), Outcome::OutOfBounds),
        (Condition::None, Change::add(i64::MAX), Outcome::OutOfBounds),
        (Condition::Present, Change::add(-7), Outcome::Added(-2)),
        (Condition::Absent, Change::put("x"), Outcome::ConditionFailed),
        (Condition::None, Change::put("1.5"), Outcome::Applied),
        (Condition::None, Change::add(1), Outcome::NotANumber),
        (Condition::None, Change::Delete, Outcome::Applied),
        (never_written, Change::put("x"), Outcome::ConditionFailed),
        (Condition::None, Change::Resolve, Outcome::Canceled),
        (Condition::Absent, Change::put("x"), Outcome::Applied),
    ];
    let mut state = absent();
    for (step, (condition, change, outcome)) in (0..).zip(steps) {
        let (before, request) = (state.revision(), request(1, NOW + step, condition, change));
        let Evaluation::Executed(receipt) = state.apply(&request, true, &clock(NOW - step)) else { panic!("{step}") };
        assert_eq!((receipt.outcome, receipt.revision > before), (outcome, outcome.is_applied()), "{step}");
        assert_eq!(state.apply(&request, false, &clock(NOW)), Evaluation::Replayed(receipt));
    }
    assert_eq!(state.receipts.entries().len(), 1);
}

#[test]
fn counter_keeps_the_expiry_of_the_addition_that_created_it() {
    let (mut state, expires_at) = (absent(), Expiry::relative(Duration::from_millis(10)).unwrap());
    for now in [NOW, NOW + 9] {
        let add = Change::Add { delta: 1, bounds: 0..=9, expires_at };
        assert!(!state.expire(&clock(now)));
        state.apply(&request(1, now, Condition::None, add), false, &clock(now));
    }
    assert!(state.expire(&clock(NOW + 10)) && state.read().versions.is_empty());
}

#[test]
fn reused_or_implausible_write_ids_are_not_executed() {
    let mut state = absent();
    let mut add = |caller, millis, delta| {
        state.apply(&request(caller, millis, Condition::None, Change::add(delta)), false, &clock(NOW))
    };
    assert!(matches!(add(1, NOW, 1), Evaluation::Executed(_)));
    assert_eq!(add(1, NOW, 2), Evaluation::Conflict);
    for (caller, millis) in [(1, NOW - 1), (2, NOW - 200_000), (2, NOW + 400_000), (2, u64::MAX)] {
        assert_eq!(add(caller, millis, 1), Evaluation::OutOfRange(Hlc::at(clock(NOW).now)));
    }
}

#[test]
fn excess_receipts_are_evicted_oldest_first_and_raise_the_horizon() {
    let add = |caller| request(caller, NOW - 2_000 + caller, Condition::None, Change::add(1));
    let mut state = absent();
    for caller in 0..CALLERS_MAX as u64 + 2 {
        state.apply(&add(caller), false, &clock(NOW));
    }
    let item = state.into_proposal(&address("t.cas"), ProposalId { ballot: ballot(1), counter: 1 }, &clock(NOW));
    let mut state = RegisterState::of(&Siblings::decode(&item.to_record()).unwrap(), Hlc::ZERO);
    assert!(matches!(state.apply(&add(1), true, &clock(NOW)), Evaluation::OutOfRange(_)));
    assert!(matches!(state.apply(&add(2), true, &clock(NOW)), Evaluation::Replayed(_)));
}

/// Evicting the receipts of a fast clock raised the horizon above the IDs of all other clients.
#[test]
fn client_with_a_fast_clock_does_not_lock_out_the_others() {
    let add = |caller, millis| request(caller, millis, Condition::None, Change::add(1));
    for (lead, admitted) in [(60_000, 512), (100, 768)] {
        let mut state = absent();
        let burst = (0..1_100).map(|caller| state.apply(&add(caller, NOW + lead), true, &clock(NOW)));
        let executed = burst.filter(|evaluation| matches!(evaluation, Evaluation::Executed(_))).count();
        let item = state.into_proposal(&address("t.cas"), ProposalId { ballot: ballot(1), counter: 1 }, &clock(NOW));
        let mut state = RegisterState::of(&item, Hlc::ZERO);
        let mut apply = |caller, millis, is_repeat, now| state.apply(&add(caller, millis), is_repeat, &clock(now));
        assert!(matches!(apply(2_000, NOW, true, NOW), Evaluation::Executed(_)), "{lead}");
        assert_eq!(executed, admitted);
        assert_eq!(matches!(apply(2_001, NOW + 5, true, NOW), Evaluation::Executed(_)), lead == 60_000);
        assert!(matches!(apply(0, NOW + lead, true, NOW), Evaluation::Replayed(_)));
        assert_eq!(apply(1_099, NOW + lead, false, NOW), Evaluation::OutOfRange(Hlc::at(clock(NOW).now)));
        assert_eq!(apply(1_099, NOW + lead, true, NOW), Evaluation::Deferred);
        assert!(matches!(apply(1_099, NOW + lead, true, NOW + lead), Evaluation::Executed(_)));
    }
}

#[test]
fn fast_clock_of_a_client_does_not_lock_out_the_others() {
    let add = |caller, millis| request(caller, millis, Condition::None, Change::add(1));
    let mut state = absent();
    for caller in 0..1_100 {
        state.apply(&add(caller, NOW + 60_000), true, &clock(NOW));
    }
    assert_eq!(
        state.apply(&add(1_100, NOW + 60_000), false, &clock(NOW)),
        Evaluation::OutOfRange(Hlc::at(clock(NOW).now))
    );
    let item = state.into_proposal(&address("t.cas"), ProposalId { ballot: ballot(1), counter: 1 }, &clock(NOW));
    let evaluation = RegisterState::of(&item, Hlc::ZERO).apply(&add(2_000, NOW), true, &clock(NOW));
    assert!(matches!(evaluation, Evaluation::Executed(_)), "{evaluation:?}");
}

#[test]
fn receipt_horizon_in_the_future_does_not_admit_later_ids() {
    let mut state = absent();
    state.receipts = CallerReceipts::empty(Hlc::at(WallTime::from_millis(NOW + 400_000)));
    let mut add = request(1, NOW + 500_000, Condition::None, Change::add(1));
    let Evaluation::OutOfRange(sequence) = state.apply(&add, false, &clock(NOW)) else { panic!("the ID was accepted") };
    add.write_id = WriteId::of_caller(1, sequence);
    assert!(matches!(state.apply(&add, false, &clock(NOW)), Evaluation::Executed(_)));
}

/// Otherwise a node with a slow clock could reuse a purged revision, or write a tombstone that is purged at once.
#[test]
fn revisions_and_purge_times_are_not_below_the_cut() {
    let (mut state, slow) = (absent(), RegisterClock { cut: ballot(NOW).number, ..clock(1) });
    let tombstone = absent().into_proposal(&address("t.cas"), ProposalId { ballot: ballot(1), counter: 1 }, &slow);
    assert_eq!(tombstone.due_times().purge, Some(slow.cut));
    state.apply(&request(1, NOW, Condition::None, Change::Delete), false, &slow);
    assert_eq!(state.revision().as_u64(), slow.cut.to_bits());
}

#[test]
fn floor_raises_only_applied_writes_and_is_part_of_the_fingerprint() {
    let (mut state, high) = (absent(), Revision::FLOOR_MAX.as_u64());
    let mut delete = |caller, condition, floor| {
        let revision_floor = Some(Revision::new(floor));
        let request = UpdateRequest { revision_floor, ..request(caller, NOW, condition, Change::Delete) };
        (state.apply(&request, true, &clock(NOW)), state.revision().as_u64())
    };
    assert_eq!(delete(1, Condition::Present, high).1, 0);
    assert_eq!(delete(2, Condition::None, high).1, high + 1);
    assert_eq!(delete(2, Condition::None, 1).0, Evaluation::Conflict);
    assert_eq!(delete(3, Condition::None, 1).1, high + 2);
}

#[test]
fn caller_as_receipt_key_replays_only_final_outcomes() {
    let attempt = |millis, condition, change| UpdateRequest {
        receipt_key: ReceiptKey::Caller,
        ..request(1, millis, condition, change)
    };
    for decisive in [Change::put("x"), Change::Resolve] {
        let mut state = absent();
        state.apply(&attempt(NOW + 9, Condition::Present, Change::Delete), true, &clock(NOW));
        let mut next = attempt(NOW, Condition::None, decisive);
        let Evaluation::OutOfRange(sequence) = state.apply(&next, false, &clock(NOW)) else { panic!("{next:?}") };
        next.write_id = WriteId::of_caller(1, sequence);
        let Evaluation::Executed(receipt) = state.apply(&next, false, &clock(NOW)) else { panic!("{next:?}") };
        for millis in [NOW - 1, NOW + 9, NOW + 99] {
            let late = attempt(millis, Condition::None, Change::Delete);
            assert_eq!(state.apply(&late, false, &clock(NOW)), Evaluation::Replayed(receipt));
        }
    }
}

/// Returns every state that up to four writes can propose, each with the number of its last write. Clocks may stand
/// still or go back, and any state may be the basis of another proposal, whether or not it was chosen.
fn all_proposals() -> Vec<(RegisterState, u64)> {
    let mut states = vec![(absent(), 0)];
    let mut extended = 0;
    for _ in 0..4 {
        for basis in std::mem::replace(&mut extended, states.len())..states.len() {
            for change in [Change::put("same"), Change::Delete] {
                for now in [NOW, NOW + 1] {
                    let mut state = states[basis].0.clone();
                    let write = states.len() as u64;
                    state.apply(&request(write, now, Condition::None, change.clone()), false, &clock(now));
                    states.push((state, write));
                }
            }
        }
    }
    states
}

/// An exhaustive model of guesses: any proposal may be the local copy while any other is the chosen one.
#[test]
fn i16_guess_is_confirmed_only_by_the_proposal_that_it_saw() {
    let proposals = all_proposals();
    let is_exact = |(guess, guessed_write): &(RegisterState, u64), guessed_checksum| {
        let update = request(0, NOW, Condition::Revision(guess.revision()), Change::put("next"));
        let update = UpdateRequest { guessed_checksum, ..update };
        proposals.iter().all(|(chosen, write)| {
            let evaluation = chosen.clone().apply(&update, false, &clock(NOW));
            matches!(evaluation, Evaluation::Executed(it) if it.outcome.is_applied() == (write == guessed_write))
        })
    };
    let checksum =
        |guess: &RegisterState| Some(guess.read().versions.first().map_or(0, |version| version.origin.checksum));
    let (tombstones, guesses): (Vec<_>, Vec<_>) =
        proposals.iter().partition(|(state, write)| state.is_absent() && *write > 0);
    assert!(guesses.iter().all(|guess| is_exact(guess, checksum(&guess.0))));
    assert!(!guesses.iter().all(|guess| is_exact(guess, None)), "the checksum is needed");
    assert!(!tombstones.iter().all(|guess| is_exact(guess, checksum(&guess.0))), "tombstones cannot be guessed");
}
