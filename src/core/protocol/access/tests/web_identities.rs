//! Tests of issuers and trust rules.

use crate::access::{
    AccessKey, AccessPolicy, AccessSecret, ClaimError, ClaimText, CredentialKind, Issuer, KeySource, SubjectPattern,
    TrustError, TrustRule, WebIdentity,
};
use crate::types::WallTime;

const URL: &str = "https://issuer.example";
const NOW: WallTime = WallTime::from_millis(1_000);

fn claim(text: &str) -> ClaimText {
    text.parse().unwrap()
}

fn secret() -> AccessSecret {
    AccessSecret::new("a-random-secret".to_owned())
}

fn issuer_change(base: &AccessPolicy, keys: &str, millis: u64) -> AccessPolicy {
    let issuer = Issuer { url: claim(URL), keys: KeySource::Stored(keys.to_owned()) };
    base.issuer_change(issuer, WallTime::from_millis(millis), 7)
}

fn rule(number: u64, principal: &str, subject: &str) -> AccessPolicy {
    let rule = TrustRule { issuer: claim(URL), audience: claim("quorate"), subject: subject.parse().unwrap() };
    AccessPolicy::new_trust_rule(principal.parse().unwrap(), rule, secret(), NOW, number)
}

fn rule_id(number: u64) -> String {
    format!("trust:{number:016x}")
}

fn merged(changes: &[&AccessPolicy]) -> AccessPolicy {
    changes.iter().copied().cloned().fold(AccessPolicy::default(), AccessPolicy::join)
}

#[test]
fn subject_wildcard_must_follow_an_owner_or_a_namespace() {
    for text in ["etl", "repo:acme/*", "repo:acme/app:*", "system:serviceaccount:data:*", "spiffe://acme.example/*"] {
        assert_eq!(text.parse::<SubjectPattern>().unwrap().to_string(), text);
    }
    let too_wide = ["*", "repo:*", "repo:/*", "repo:acme*", "spiffe://*", "system:*", "system:serviceaccount:*"];
    for text in too_wide.into_iter().chain(["repo:*/app", "repo:acme/*:ref", "repo:acme/**", "repo:acme/app*"]) {
        assert_eq!(text.parse::<SubjectPattern>(), Err(ClaimError::Wildcard), "{text}");
    }
    for text in ["", " etl", "etl ", "e\ntl", &"a".repeat(256)] {
        assert_eq!(text.parse::<SubjectPattern>(), Err(ClaimError::Text), "{text}");
    }
}

#[test]
fn first_matching_rule_is_chosen_unless_principals_differ() {
    let policy = merged(&[
        &rule(3, "etl", "repo:acme/app"),
        &rule(2, "etl", "repo:acme/*"),
        &rule(4, "deploy", "repo:acme/site"),
    ]);
    for (issuer, audience, subject, principal, expected) in [
        (URL, "quorate", "repo:acme/app", None, Ok(2)),
        (URL, "quorate", "repo:acme/site", Some("deploy"), Ok(4)),
        (URL, "quorate", "repo:acme/site", Some("etl"), Ok(2)),
        (URL, "quorate", "repo:acme/site", None, Err(TrustError::Ambiguous)),
        (URL, "quorate", "repo:acme/site2", Some("deploy"), Err(TrustError::Subject)),
        (URL, "quorate", "repo:acme/app", Some(""), Err(TrustError::Subject)),
        (URL, "quorate", "repo:acme-other/app", None, Err(TrustError::Subject)),
        (URL, "quorate", "repo:*", None, Err(TrustError::Subject)),
        (URL, "Quorate", "repo:acme/app", None, Err(TrustError::Audience)),
        ("https://issuer.example/", "quorate", "repo:acme/app", None, Err(TrustError::Audience)),
    ] {
        let audiences = vec!["other".to_owned(), audience.to_owned()];
        let identity = WebIdentity { issuer: claim(issuer), audiences, subject: claim(subject) };
        let found = policy.find_trust_rule(&identity, principal).map(|(id, _)| id.to_owned());
        assert_eq!(found, expected.map(rule_id), "{identity:?} as {principal:?}");
    }
}

#[test]
fn issuers_and_rules_need_level_5_and_are_no_access_keys() {
    let issuer = issuer_change(&AccessPolicy::default(), "keys", 1);
    for (policy, kind) in [(issuer, CredentialKind::Issuer), (rule(1, "etl", "pod"), CredentialKind::Trust)] {
        assert_eq!(policy.format_level().number(), 5);
        assert_eq!(AccessPolicy::from_record(&policy.to_record()).unwrap(), policy);
        let (id, _) = policy.credentials().next().unwrap();
        assert_eq!(CredentialKind::of_id(id), kind);
        // A rule without its issuer has no sessions either.
        assert!(policy.access_key(id, NOW).is_none() && policy.session_parent(id, NOW).is_none());
        AccessKey::new(id.to_owned(), secret()).unwrap_err();
    }
}

#[test]
fn replacements_and_revocations_of_an_issuer_converge_in_any_order() {
    let base = issuer_change(&AccessPolicy::default(), "first", 100).join(rule(1, "etl", "pod"));
    let earlier = issuer_change(&base, "earlier", 50);
    let later = issuer_change(&base, "later", 4_096);
    let revocation = base.issuer_revocation(&claim(URL));
    for (changes, keys, has_sessions) in [
        // A replacement applies even if its clock is behind.
        ([&base, &earlier, &earlier], Some("earlier"), true),
        ([&base, &earlier, &later], Some("later"), true),
        ([&base, &revocation, &base], None, false),
        // A concurrent replacement keeps the issuer, but not its rules.
        ([&base, &revocation, &later], Some("later"), false),
    ] {
        let policy = merged(&changes);
        for order in [[0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0_usize]] {
            assert_eq!(merged(&order.map(|index| changes[index])), policy);
        }
        let found = policy.issuer(&claim(URL)).map(|(_, issuer)| issuer.keys.clone());
        assert_eq!(found, keys.map(|keys| KeySource::Stored(keys.to_owned())));
        assert_eq!(policy.session_parent(&rule_id(1), NOW).is_some(), has_sessions);
    }
    assert!(base.issuer_revocation(&claim("https://other.example")).is_empty());
}
