//! Tests of the audit log's limits, and of its entries for the access policy.

use quorate_protocol::access::{
    AccessLevel, AccessPolicy, AccessSecret, Issuer, KeySource, ResourcePattern, TrustRule,
};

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

fn described(change: &AccessPolicy, current: &AccessPolicy) -> Vec<String> {
    let actions = describe::policy_entries(change, Some(current));
    actions.iter().map(|action| format!("{} {}", action.name, action.target)).collect()
}

#[test]
fn issuers_and_trust_rules_are_described_without_the_secret() {
    let now = WallTime::default();
    let issuer = |keys| Issuer { url: "https://ci".parse().unwrap(), keys };
    let first = issuer(KeySource::Stored("{}".to_owned()));
    let rule = TrustRule {
        issuer: first.url.clone(),
        audience: "a subject=b".parse().unwrap(),
        subject: "repo:acme/*".parse().unwrap(),
    };
    let trust = AccessPolicy::new_trust_rule("etl".parse().unwrap(), rule, AccessSecret::new("hunter2".into()), now, 7);
    let policy = AccessPolicy::default().issuer_change(first.clone(), now, 1).join(trust);
    let stored = format!("https://ci {} keys=stored", policy.issuer(&first.url).unwrap().0);
    let rule = r#"etl trust:0000000000000007 issuer=https://ci audience="a subject=b" subject=repo:acme/*"#;
    let expected = |verb: &str| [format!("access.issuer.{verb} {stored}"), format!("access.trust.{verb} {rule}")];
    assert_eq!(described(&policy, &AccessPolicy::default()), expected("add"));
    assert_eq!(described(&policy.issuer_revocation(&first.url), &policy), expected("revoke"));

    let fetched = issuer(KeySource::Fetched { url: "https://ci/keys".to_owned(), authorities: None });
    let lines = described(&policy.issuer_change(fetched, now, 2), &policy);
    assert!(lines[0].ends_with("keys=stored (replaced)") && lines[1].ends_with("keys=https://ci/keys"), "{lines:?}");
}

#[test]
fn large_change_of_long_folders_is_grouped_without_losing_any() {
    let pattern = |number: usize| format!("bucket:lake/{number}, {}/*", "\u{e9}".repeat(250));
    let patterns: Vec<ResourcePattern> = (0..300).map(|number| pattern(number).parse().unwrap()).collect();
    let etl = "etl".parse().unwrap();
    let change = AccessPolicy::default().grant_change(&etl, &patterns, Some(AccessLevel::Read), WallTime::default());
    let groups = describe::grouped(describe::policy_entries(&change, None));
    let targets: Vec<_> = groups.iter().map(|group| printable(&group.target, ADMIN_TARGET_BYTES_MAX)).collect();
    assert!(targets.len() < 50 && targets.iter().all(|target| target.ends_with(r#"\u{e9}/*\""#)));
    assert_eq!(targets.concat().matches(r#"etl read \"bucket:lake/"#).count(), 300);
}
