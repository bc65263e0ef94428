use super::Action::{Append, Create, Delete, Hold, Patch, ReadFields, ReadList, Refused, Touch};
use super::*;
use crate::Exception;

/// Returns a history of strict calls, each of which succeeds before the next one begins.
fn sequence(actions: &[Action]) -> ModelHistory {
    let calls = actions.iter().cloned().zip((10..).step_by(10));
    let calls =
        calls.map(|(action, began)| Call { ended: Some(began + 5), ..Call::new(action, Quorum::Strict, began) });
    ModelHistory { calls: calls.collect(), ..ModelHistory::default() }
}

fn set(field: usize, value: usize) -> Action {
    Patch([(field, Some(value))].into())
}

#[test]
fn field_shows_its_last_write_unless_that_failed() {
    for last in [set(0, 2), Patch([(0, None)].into()), Delete] {
        let mut history = sequence(&[set(0, 1), last, ReadFields([(0, 1)].into())]);
        assert!(history.check_fields().is_err());
        history.calls[1].ended = None;
        history.check_fields().unwrap();
    }
    assert!(sequence(&[Delete, set(0, 1), ReadFields([].into())]).check_fields().is_err());
    assert!(sequence(&[ReadFields([(0, 1)].into())]).check_fields().is_err());
}

#[test]
fn concurrent_update_brings_back_only_the_duplicate_of_a_deleted_write() {
    let mut history = sequence(&[set(0, 1), Delete, set(1, 2), ReadFields([(0, 1), (1, 2)].into())]);
    assert!(history.check_fields().is_err());
    history.calls[2].began = history.calls[1].began;
    assert!(history.check_fields().is_err());
    ModelHistory { updates_undo_deletes: true, ..history.clone() }.check_fields().unwrap();
    history.calls[0].exceptions.insert(Exception::Repeated);
    history.check_fields().unwrap();
}

#[test]
fn record_has_the_expiry_of_its_last_put_or_touch() {
    let put = Action::Write([(0, Some(1))].into());
    let check = |first: &Action, second: &Action, shown, update_began| {
        let mut history =
            sequence(&[put.clone(), first.clone(), second.clone(), set(1, 2), ReadFields([(1, 2)].into())]);
        for (call, expiry) in [(0, 100), (1, 200), (2, 300), (4, shown)] {
            history.calls[call].expiry = Some(expiry);
        }
        history.calls[3].began = update_began;
        history.check_expiry().is_ok()
    };
    assert_eq!([100, 200, 300, 400].map(|shown| check(&put, &Touch, shown, 30)), [false, false, true, false]);
    assert_eq!([100, 200, 300].map(|shown| check(&Touch, &put, shown, 40)), [false, false, true]);
    assert_eq!([100, 200, 300].map(|shown| check(&Touch, &put, shown, 30)), [false, true, true]);
}

#[test]
fn sloppy_write_may_be_missing_only_until_convergence() {
    let mut history = sequence(&[set(0, 1), ReadFields([].into())]);
    history.calls[0].quorum = Quorum::Sloppy;
    history.check_fields().unwrap();
    history.converged_at = Some(history.calls[1].began);
    assert!(history.check_fields().is_err());
}

#[test]
fn late_update_may_outrank_an_update_but_not_a_delete() {
    for (last, may_win) in [(set(0, 2), true), (Delete, false)] {
        let mut history = sequence(&[set(0, 1), last, ReadFields([(0, 1)].into())]);
        history.calls[0].exceptions.insert(Exception::OrderedUntil(19));
        assert!(history.check_fields().is_err());
        history.calls[0].exceptions.insert(Exception::OrderedUntil(20));
        assert_eq!(history.check_fields().is_ok(), may_win);
    }
}

#[test]
fn column_shows_its_newest_cells_once_and_in_order() {
    let check = |shown: &[usize]| {
        sequence(&[Append(0), Delete, Append(1), Append(2), Append(3), ReadList(shown.to_vec())]).check_column(2)
    };
    check(&[2, 3]).unwrap();
    check(&[1, 2, 3]).unwrap();
    for wrong in [&[3][..], &[3, 2], &[2, 3, 3], &[0, 2, 3], &[2, 3, 4]] {
        assert!(check(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn object_write_takes_effect_once_and_before_its_acknowledgment() {
    let put = |value| Action::Write([(0, Some(value))].into());
    let read = |value: Option<usize>| ReadFields(value.map(|value| (0, value)).into_iter().collect());
    let mut history = sequence(&[Delete, Create(1), Refused(2), read(Some(1)), read(None), put(3), read(Some(3))]);
    assert!(history.check_object().is_err());
    history.calls[0].ended = None;
    history.check_object().unwrap();
    history.calls[6].action = read(None);
    assert!(history.check_object().is_err());
    for wrong in [[put(1), Create(2)], [Delete, Refused(1)], [Delete, read(Some(1))]] {
        assert!(sequence(&wrong).check_object().is_err(), "{wrong:?}");
    }
}

#[test]
fn updates_apply_exactly_as_reported() {
    let check = |first: &[usize], second: &[usize]| {
        let mut history =
            sequence(&[Append(0), Refused(1), Append(2), ReadList(first.to_vec()), ReadList(second.to_vec())]);
        history.calls[2].ended = None;
        history.check_updates()
    };
    check(&[0], &[0, 2]).unwrap();
    assert!(check(&[0, 2], &[0]).is_err());
    for wrong in [&[][..], &[0, 1], &[0, 2, 2], &[2, 0]] {
        assert!(check(wrong, wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn only_shared_holders_may_overlap_or_have_falling_tokens() {
    for is_shared in [true, false] {
        let holders = |token| sequence(&[Hold { token: 2, is_shared: true }, Hold { token, is_shared }]);
        assert_eq!(holders(2).check_lock().is_ok(), is_shared);
        let mut history = holders(3);
        history.check_lock().unwrap();
        history.calls[0].ended = history.calls[1].ended;
        assert_eq!(history.check_lock().is_ok(), is_shared);
    }
}
