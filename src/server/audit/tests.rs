//! Tests of the audit log's limits.

use super::*;

fn event(role: AuditRole, principal: &str, outcome: AuditOutcome) -> AuditEvent {
    let [principal, source, action, target] = [principal, "::1", "table.drop", "carts"].map(str::to_owned);
    AuditEvent { principal, role, source, action, target, outcome, reason: None }
}

fn entry(role: AuditRole, principal: &str, outcome: AuditOutcome) -> AuditEntry {
    AuditEntry { time: WallTime::default(), node: "n1".to_owned(), event: event(role, principal, outcome) }
}

#[test]
fn refusals_of_one_client_do_not_suppress_other_entries() {
    let (mut state, now) = (AuditState::default(), Instant::now());
    let denied = |name: &str| event(AuditRole::Client, name, AuditOutcome::Denied);
    assert_eq!((0..100).filter(|_| state.admit(&denied("eve"), now)).count(), 20);
    assert_eq!((0..100).filter(|name| state.admit(&denied(&name.to_string()), now)).count(), 15);
    assert!(state.admit(&event(AuditRole::Client, "eve", AuditOutcome::Ok), now));
    assert!(state.admit(&event(AuditRole::Client, "eve", AuditOutcome::Unknown), now));
    assert!(state.admit(&event(AuditRole::Admin, "eve", AuditOutcome::Failed), now));
    assert!(state.admit(&denied("eve"), now + PERIOD));
    assert_eq!(state.suppressed, 165);
}

#[test]
fn clients_leave_room_in_the_queue_and_overflow_is_counted() {
    let mut state = AuditState::default();
    let mut flood = |role, outcome| {
        (0..QUEUE_MAX).for_each(|name| state.enqueue(entry(role, &format!("{outcome:?}{name}"), outcome)));
        state.queue.len()
    };
    assert_eq!(flood(AuditRole::Client, AuditOutcome::Denied), QUEUE_MAX / 4);
    assert_eq!(flood(AuditRole::Client, AuditOutcome::Ok), QUEUE_MAX / 2);
    assert_eq!(flood(AuditRole::Admin, AuditOutcome::Ok), QUEUE_MAX);
    assert_eq!(state.dropped, 2 * QUEUE_MAX as u64);
}

#[test]
fn flood_of_one_client_leaves_room_for_the_others() {
    let mut state = AuditState::default();
    (0..QUEUE_MAX).for_each(|_| state.enqueue(entry(AuditRole::Client, "eve", AuditOutcome::Ok)));
    assert_eq!(state.queue.len(), CLIENT_ENTRIES_MAX as usize);
    let dropped = state.dropped;
    state.enqueue(entry(AuditRole::Client, "ann", AuditOutcome::Ok));
    assert_eq!(state.dropped, dropped);
}

#[test]
fn hostile_text_is_escaped_and_cut() {
    assert_eq!(printable("a\n\x1b\u{202e}", 100), r"a\n\u{1b}\u{202e}");
    assert_eq!([printable("abc", 3), printable("abcd", 3)], ["abc", "abc..."]);
}
