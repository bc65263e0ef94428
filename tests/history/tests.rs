use super::Anomaly::{Duplicate, Expired, Lost, Phantom, Resurrected};
use super::*;

fn put(value: u64, began: u64) -> Write {
    Write { value: Some(value), ..delete(began) }
}

fn delete(began: u64) -> Write {
    Write { began, quorum: Quorum::Strict, value: None, expires_at: None, context: None }
}

fn with(context: Context, write: &Write) -> Write {
    Write { context: Some(context), ..*write }
}

fn read(began: u64, values: &[u64]) -> Read {
    Read { began, quorum: Quorum::Strict, values: values.to_vec(), wall_clocks: began - 2..=began + 2 }
}

/// Records a write that is acknowledged five time units after it began.
fn complete(history: &mut ItemHistory, write: Write) -> Context {
    let acked = write.began + 5;
    let handle = history.begin_write(write);
    history.acknowledge(handle, acked);
    handle.context()
}

fn completed(policy: Policy, writes: impl IntoIterator<Item = Write>) -> ItemHistory {
    let mut history = ItemHistory::new(policy);
    for write in writes {
        complete(&mut history, write);
    }
    history
}

macro_rules! assert_read {
    ($history:expr, $began:expr, $values:expr, $expected:pat) => {
        let result = $history.check_read(&read($began, &$values));
        let $expected = result else { panic!("{result:?}") };
    };
}

#[test]
fn overwritten_value_may_be_shown_only_until_the_acknowledgment() {
    let history = completed(Policy::Siblings, [put(1, 10), put(2, 20)]);
    assert_read!(history, 25, [1], Ok(_));
    assert_read!(history, 26, [2], Ok(_));
    assert_read!(history, 26, [1], Err(Resurrected { .. }));
    assert_read!(history, 26, [1, 2], Err(Resurrected { .. }));
    assert_read!(history, 22, [], Err(Lost(_)));
}

#[test]
fn delete_removes_earlier_values_but_not_later_ones() {
    let history = completed(Policy::Siblings, [put(1, 10), delete(20), put(2, 30)]);
    assert_read!(history, 28, [], Ok(_));
    assert_read!(history, 28, [1], Err(Resurrected { .. }));
    assert_read!(history, 40, [], Err(Lost(AckedWrite { value: Some(2), .. })));
}

#[test]
fn concurrent_overwrites_leave_at_least_one_value() {
    let history = completed(Policy::Siblings, [put(1, 10), put(2, 15)]);
    assert_read!(history, 30, [1], Ok(_));
    assert_read!(history, 30, [2], Ok(_));
    assert_read!(history, 30, [1, 2], Ok(_));
    assert_read!(history, 30, [], Err(Lost(_)));
}

#[test]
fn context_replaces_exactly_what_its_read_showed() {
    let mut history = completed(Policy::Siblings, [put(1, 10)]);
    let context = history.check_read(&read(18, &[1])).unwrap();
    complete(&mut history, with(Context::default(), &put(2, 20)));
    complete(&mut history, with(context, &delete(30)));
    assert_read!(history, 40, [2], Ok(_));
    assert_read!(history, 40, [1, 2], Err(Resurrected { .. }));
    assert_read!(history, 40, [], Err(Lost(_)));
}

#[test]
fn context_covers_transitively_through_an_unacknowledged_write() {
    for has_context in [false, true] {
        let mut history = ItemHistory::new(Policy::Siblings);
        let context = complete(&mut history, put(1, 10));
        history.begin_write(Write { context: has_context.then_some(context), ..put(2, 20) });
        let context = history.check_read(&read(30, &[2])).unwrap();
        complete(&mut history, with(context, &put(3, 40)));
        assert_read!(history, 50, [3], Ok(_));
        assert_read!(history, 50, [1, 3], Err(Resurrected { .. }));
    }
}

#[test]
fn unacknowledged_put_explains_a_missing_value_only_if_it_is_accounted_for() {
    let mut history = ItemHistory::new(Policy::Siblings);
    history.begin_write(put(1, 10));
    let context = history.check_read(&read(15, &[1])).unwrap();
    complete(&mut history, with(context, &put(2, 20)));
    complete(&mut history, with(Context::default(), &put(3, 30)));
    assert_read!(history, 40, [2, 3], Ok(_));
    assert_read!(history, 40, [1], Ok(_));
    assert_read!(history, 40, [2], Err(Lost(_)));
}

#[test]
fn unacknowledged_delete_may_take_effect_late_or_never() {
    let mut history = ItemHistory::new(Policy::Siblings);
    history.begin_write(delete(10));
    complete(&mut history, put(1, 20));
    assert_read!(history, 30, [1], Ok(_));
    assert_read!(history, 30, [], Ok(_));
}

#[test]
fn sloppy_read_may_be_stale() {
    let history = completed(Policy::Siblings, [put(1, 10), Write { quorum: Quorum::Sloppy, ..put(2, 20) }]);
    assert_read!(history, 30, [1], Err(Resurrected { .. }));
    assert!(history.check_read(&Read { quorum: Quorum::Sloppy, ..read(30, &[1]) }).is_ok());
}

#[test]
fn unchecked_overwrite_may_leave_a_sibling_but_cannot_return() {
    let mut history = completed(Policy::Siblings, [put(1, 10), put(2, 20)]);
    assert!(history.allow([(WriteHandle(1), Exception::Unchecked)]));
    assert!(!history.allow([(WriteHandle(1), Exception::Unchecked)]));
    assert_read!(history, 30, [1, 2], Ok(_));
    assert_read!(history, 30, [1], Err(Lost(_)));
    complete(&mut history, delete(30));
    assert_read!(history, 40, [2], Err(Resurrected { .. }));
}

#[test]
fn clocks_reorder_writes_only_within_their_exception() {
    for (write, exception, may_win) in [
        (0, Exception::OrderedUntil(19), false),
        (0, Exception::OrderedUntil(20), true),
        (1, Exception::OrderedFrom(16), false),
        (1, Exception::OrderedFrom(15), true),
        (0, Exception::Unacknowledged, true),
    ] {
        let mut history = completed(Policy::LastWriterWins, [put(1, 10), put(2, 20)]);
        history.allow([(WriteHandle(write), exception)]);
        assert_eq!(history.check_read(&read(30, &[1])).is_ok(), may_win, "{exception:?}");
    }
}

#[test]
fn repeated_overwrite_may_take_effect_again_until_its_acknowledgment() {
    for (acked, may_replace) in [(35, true), (29, false)] {
        let mut history = ItemHistory::new(Policy::Siblings);
        let repeated = history.begin_write(put(1, 10));
        complete(&mut history, delete(20));
        complete(&mut history, put(2, 30));
        history.acknowledge(repeated, acked);
        assert_read!(history, 40, [], Err(Lost(_)));
        history.allow([(repeated, Exception::Repeated)]);
        assert_eq!(history.check_read(&read(40, &[])).is_ok(), may_replace);
    }
}

#[test]
fn repeated_overwrites_cannot_all_be_lost() {
    let mut history = completed(Policy::Siblings, [put(1, 10), put(2, 11), put(3, 12)]);
    history.allow([0, 1, 2].map(|write| (WriteHandle(write), Exception::Repeated)));
    assert_read!(history, 20, [], Err(Lost(_)));
}

#[test]
fn expiring_value_is_optional_only_while_clocks_disagree_about_it() {
    let history = completed(Policy::Siblings, [put(1, 10), Write { expires_at: Some(50), ..put(2, 20) }]);
    assert_read!(history, 47, [], Err(Lost(_)));
    assert_read!(history, 48, [], Ok(_));
    assert_read!(history, 51, [2], Ok(_));
    assert_read!(history, 52, [2], Err(Expired(2)));
    assert_read!(history, 60, [1], Err(Resurrected { .. }));
}

#[test]
fn policy_decides_whether_an_empty_context_replaces() {
    let history = |policy| completed(policy, [put(1, 10), with(Context::default(), &put(2, 20))]);
    assert_read!(history(Policy::Siblings), 30, [2], Err(Lost(_)));
    assert_read!(history(Policy::LastWriterWins), 30, [2], Ok(_));
    assert_read!(history(Policy::LastWriterWins), 30, [1], Err(Resurrected { .. }));
    assert_read!(history(Policy::Changing), 30, [2], Ok(_));
    assert_read!(history(Policy::Changing), 30, [1, 2], Ok(_));
    assert_read!(history(Policy::Changing), 30, [], Err(Lost(_)));
}

#[test]
fn unwritten_and_repeated_values_are_rejected() {
    let history = completed(Policy::Siblings, [put(1, 10)]);
    assert_read!(history, 20, [1, 7], Err(Phantom(7)));
    assert_read!(history, 20, [1, 1], Err(Duplicate(1)));
}

#[test]
fn context_must_cover_a_retried_write_only_if_read_strictly_after_its_acknowledgment() {
    for (retried, quorum, read_at, may_stay) in [
        (false, Quorum::Strict, 12, false),
        (true, Quorum::Strict, 12, true),
        (true, Quorum::Strict, 18, false),
        (false, Quorum::Sloppy, 18, false),
        (true, Quorum::Sloppy, 18, true),
    ] {
        let mut history = ItemHistory::new(Policy::Siblings);
        let handle = history.begin_write(put(1, 10));
        if retried {
            history.allow([(handle, Exception::Repeated)]);
        }
        history.acknowledge(handle, 15);
        let context = history.check_read(&Read { quorum, ..read(read_at, &[1]) }).unwrap();
        complete(&mut history, with(context, &delete(20)));
        assert_eq!(history.check_read(&read(30, &[1])).is_ok(), may_stay);
    }
}
