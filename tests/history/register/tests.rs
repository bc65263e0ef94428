//! Each test pairs legal histories with ones that differ by a planted violation.

use super::*;

fn put(value: i64) -> Write {
    Write { condition: Condition::None, change: Change::Put(value), expires: None }
}

fn add(delta: i64) -> Write {
    Write { change: Change::Add { delta, bounds: 0..=1_000 }, ..put(0) }
}

fn delete() -> Write {
    Write { change: Change::Delete, ..put(0) }
}

impl RegisterHistory {
    fn with_write(&self, period: RangeInclusive<u64>, write: Write, outcome: Outcome, revision: u64) -> Self {
        let mut next = self.clone();
        let handle = next.begin_write(*period.start(), write);
        next.decide(handle, *period.end(), outcome, revision);
        next
    }

    fn with_read(&self, time: u64, value: Option<i64>, revision: u64) -> Self {
        let mut next = self.clone();
        next.read(time..=time, value, revision);
        next
    }

    fn passes(&self) -> bool {
        let verdict = self.check();
        assert!(!matches!(verdict, Err(CheckError::TooLarge { .. })));
        verdict.is_ok()
    }
}

/// Returns a history in which `write` was applied at time 0 with revision 10.
fn after(write: Write) -> RegisterHistory {
    RegisterHistory::default().with_write(0..=0, write, Outcome::Applied, 10)
}

#[test]
fn old_value_is_rejected_once_the_new_one_was_acknowledged_or_read() {
    let history = after(put(1)).with_write(2..=5, put(2), Outcome::Applied, 20);
    assert!(history.with_read(5, Some(1), 10).passes());
    assert!(!history.with_read(6, Some(1), 10).passes());
    assert!(!history.with_read(3, Some(2), 20).with_read(4, Some(1), 10).passes());
    assert!(!history.with_read(1, Some(2), 20).passes());
    assert!(!history.with_read(6, None, 30).passes());
}

#[test]
fn listing_may_omit_only_an_absent_item() {
    let mut history = after(put(1)).with_write(4..=5, put(2), Outcome::Applied, 20);
    history.omit(2..=3);
    assert!(!history.passes());
    history.begin_write(1, delete());
    assert!(history.passes());
}

#[test]
fn outcome_must_match_the_condition() {
    for (history, is_present) in [(after(put(1)), true), (after(delete()), false)] {
        for (condition, holds) in [
            (Condition::None, true),
            (Condition::Absent, !is_present),
            (Condition::Present, is_present),
            (Condition::Revision(10), true),
            (Condition::Revision(9), false),
        ] {
            let write = Write { condition, ..put(2) };
            assert_eq!(history.with_write(1..=2, write.clone(), Outcome::Applied, 20).passes(), holds);
            assert_eq!(history.with_write(1..=2, write, Outcome::ConditionFailed, 10).passes(), !holds);
        }
    }
}

#[test]
fn revision_rises_with_every_write_and_is_stable_while_present() {
    assert!(!after(put(1)).with_write(1..=2, put(2), Outcome::Applied, 10).passes());
    assert!(!after(put(1)).with_read(1, Some(1), 11).passes());
    let purged = after(delete()).with_read(1, None, 15).with_read(2, None, 10);
    assert!(purged.with_write(3..=4, put(1), Outcome::Applied, 16).passes());
    assert!(!purged.with_write(3..=4, put(1), Outcome::Applied, 15).passes());
}

#[test]
fn absent_item_cannot_show_one_revision_before_and_after_a_write() {
    let mut history = after(delete()).with_read(1, None, 15);
    history.begin_write(2, put(1));
    history.begin_write(2, delete());
    let history = history.with_read(3, Some(1), 20);
    assert!(history.with_read(4, None, 21).passes());
    assert!(!history.with_read(4, None, 15).passes());
    let stale = Write { condition: Condition::Revision(15), ..put(2) };
    assert!(!history.with_write(4..=5, stale, Outcome::Applied, 30).passes());
}

#[test]
fn unknown_write_applies_at_most_once_and_canceled_write_never() {
    let mut history = after(put(1));
    let handle = history.begin_write(1, add(2));
    assert!(history.with_read(2, Some(1), 10).passes());
    let mut late = history.with_write(2..=3, put(5), Outcome::Applied, 20).with_read(4, Some(7), 30);
    assert!(late.passes());
    assert!(!late.with_read(5, Some(9), 40).passes());
    late.cancel(handle, 2);
    assert!(!late.passes());
}

#[test]
fn settled_write_applies_before_the_next_operation_or_never() {
    let mut history = after(put(1));
    let handle = history.begin_write(1, add(2));
    history.settle(handle, 3);
    assert!(history.with_read(3, Some(1), 10).with_read(9, Some(3), 20).passes());
    assert!(history.with_read(4, Some(1), 10).with_read(9, Some(1), 10).passes());
    assert!(!history.with_write(4..=5, put(5), Outcome::Applied, 20).with_read(9, Some(7), 30).passes());
    let mut history = history.with_read(4, Some(1), 10);
    assert!(!history.with_read(9, Some(3), 20).passes());
    history.decide(handle, 9, Outcome::Added(3), 20);
    assert!(!history.passes());
}

#[test]
fn addition_returns_its_sum_within_its_bounds() {
    let passes = |delta, outcome, revision| after(put(1)).with_write(1..=2, add(delta), outcome, revision).passes();
    assert!(passes(2, Outcome::Added(3), 20) && passes(-2, Outcome::OutOfBounds, 10));
    assert!(!passes(2, Outcome::Added(5), 20));
    assert!(!passes(-2, Outcome::Added(-1), 20));
    assert!(!passes(-1, Outcome::OutOfBounds, 10));
}

#[test]
fn value_expires_within_its_period_and_stays_gone() {
    let history = after(Write { expires: Some(5..=8), ..put(1) }).with_write(1..=2, add(1), Outcome::Added(2), 20);
    assert!(history.with_read(5, None, 21).passes() && history.with_read(8, Some(2), 20).passes());
    assert!(!history.with_read(4, None, 21).passes());
    assert!(!history.with_read(5, None, 20).passes());
    assert!(!history.with_read(9, Some(2), 20).passes());
    assert!(!history.with_read(6, None, 21).with_read(7, Some(2), 20).passes());
    assert!(history.with_write(9..=9, put(3), Outcome::Applied, 30).passes());
    assert!(!history.with_write(3..=4, put(3), Outcome::Applied, 30).with_read(9, None, 31).passes());
}

#[test]
fn full_history_gets_a_verdict_and_the_step_limit_is_an_error() {
    let mut history = RegisterHistory::default();
    for write in [put(-1), delete(), add(500), add(300)] {
        history.begin_write(0, write);
    }
    for time in 1..=250 {
        let handle = history.begin_write(time, put(time.cast_signed()));
        history.decide(handle, time + 16, Outcome::Applied, time * 10);
        history.read(time..=time + 16, Some(time.cast_signed()), time * 10);
    }
    assert!(history.is_full());
    assert_eq!(history.check(), Ok(500));
    assert!(!history.with_read(300, Some(249), 2_490).passes());
    assert_eq!(search::check(&history.operations, 100), Err(CheckError::TooLarge { operations: 504, unknown: 4 }));
}

#[test]
fn counter_with_a_lost_or_repeated_addition_is_rejected() {
    assert_eq!(check_counter(&[3, 1], 2, 3), Ok(()));
    assert!(check_counter(&[1, 1], 0, 2).is_err());
    assert!(check_counter(&[1, 3], 1, 2).is_err());
    assert!(check_counter(&[1, 3], 0, 3).is_err());
}
