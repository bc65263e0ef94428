//! The grants, credentials, quotas and cluster settings in a backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{
    AccessKey, AccessLevel, AccessPolicy, Credential, Principal, QuotaSubject, Quotas, ResourcePattern,
    RevokedCertificates, Verifier,
};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::settings::SettingValues;
use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};

/// The grants, credentials and quotas that were in effect, and the revoked certificates.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AccessSnapshot {
    grants: Vec<(Principal, ResourcePattern, AccessLevel)>,
    credentials: BTreeMap<String, Credential>,
    /// An identity names its cluster, so these affect only a cluster with the same ID.
    #[serde(default, skip_serializing_if = "RevokedCertificates::is_empty")]
    revoked_certificates: RevokedCertificates,
    /// The number of credentials that were left out because the repository is not encrypted.
    pub(crate) omitted_credentials: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    quotas: Vec<(QuotaSubject, u64)>,
    /// The replication factor, and the settings that the cluster had stored. `None` if it had stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<(u8, SettingValues)>,
}

impl AccessSnapshot {
    pub(crate) fn of(policy: &AccessPolicy) -> Self {
        Self {
            grants: policy
                .grants()
                .map(|(principal, pattern, level)| (principal.clone(), pattern.clone(), level))
                .collect(),
            credentials: policy.credentials().map(|(id, credential)| (id.to_owned(), credential.clone())).collect(),
            revoked_certificates: policy.revoked_certificates().clone(),
            omitted_credentials: 0,
            settings: None,
            quotas: policy.quotas().limits().map(|(subject, limit)| (subject.clone(), limit)).collect(),
        }
    }

    pub(crate) fn without_credentials(self) -> Self {
        Self { omitted_credentials: self.credentials.len(), credentials: BTreeMap::new(), ..self }
    }

    /// Returns the lowest format level whose releases understand every entry.
    pub(crate) fn format_level(&self) -> FormatLevel {
        let policy = self.additions(&AccessPolicy::default(), WallTime::default()).format_level();
        self.settings.as_ref().map_or(policy, |(_, values)| policy.max(settings_level(values)))
    }

    /// Returns the IDs of the access keys that only a development cluster accepts. They are never restored.
    pub(crate) fn weak_keys(&self) -> impl Iterator<Item = &String> {
        self.credentials.iter().filter(|(id, credential)| is_weak(id, credential)).map(|(id, _)| id)
    }

    fn strong_credentials(&self) -> impl Iterator<Item = (&String, &Credential)> {
        self.credentials.iter().filter(|(id, credential)| !is_weak(id, credential))
    }

    /// Returns the change that adds what `current` has no entry for. A restore thus never undoes a revocation.
    pub(crate) fn additions(&self, current: &AccessPolicy, now: WallTime) -> AccessPolicy {
        let known: BTreeSet<_> = current.grant_entries().map(|(principal, pattern, _)| (principal, pattern)).collect();
        let grants = self.grants.iter().filter(|(principal, pattern, _)| !known.contains(&(principal, pattern)));
        let grants = grants.map(|(principal, pattern, level)| {
            current.grant_change(principal, std::slice::from_ref(pattern), Some(*level), now)
        });
        let known: BTreeSet<_> = current.credential_entries().map(|(id, _)| id).collect();
        let credentials = self.strong_credentials().filter(|(id, _)| !known.contains(id.as_str()));
        let credentials = credentials.filter(|(_, credential)| !is_superseded(credential, current));
        let credentials =
            credentials.map(|(id, credential)| AccessPolicy::new_credential(id.clone(), credential.clone()));
        let known: BTreeMap<_, _> = current.revoked_certificates().iter().collect();
        let revoked = self.revoked_certificates.iter().filter(|(identity, cutoff)| known.get(identity) < Some(cutoff));
        let revoked = revoked.map(|(identity, cutoff)| AccessPolicy::certificate_revocation(identity.into(), cutoff));
        let quotas = self.quotas.iter().filter(|(subject, _)| !current.quotas().has_entry(subject));
        let quotas = quotas.map(|(subject, limit)| current.quotas().change(subject, Some(*limit), now));
        let quotas = quotas.fold(Quotas::default(), Quotas::join);
        grants.chain(credentials).chain(revoked).fold(AccessPolicy::default(), AccessPolicy::join).with_quotas(quotas)
    }

    /// Describes the entries that `policy` does not have in the same form.
    pub(crate) fn absent_from(&self, policy: &AccessPolicy) -> Vec<String> {
        let grants = self.grants.iter().filter(|(who, pattern, level)| policy.level(who, pattern) != Some(*level));
        let credentials = self.strong_credentials().filter(|(id, credential)| !is_in_effect(id, credential, policy));
        let quotas = self.quotas.iter().filter(|(subject, limit)| policy.quotas().limit(subject) != Some(*limit));
        grants
            .map(|(principal, pattern, level)| format!("the grant `{principal} {level} {pattern}`"))
            .chain(credentials.map(|(id, credential)| format!("the {}", describe_credential(id, credential))))
            .chain(quotas.map(|(subject, _)| format!("the quota of {subject}")))
            .collect()
    }
}

/// Names a credential in the plan of a restore.
#[must_use]
pub fn describe_credential(id: &str, credential: &Credential) -> String {
    let principal = &credential.principal;
    match &credential.verifier {
        Verifier::Issuer(issuer) => format!("issuer {} with the keys {:?}", issuer.url, issuer.keys.to_string()),
        Verifier::Trust { rule, .. } => {
            format!("trust rule {id} of {principal} for {} at {}", rule.subject, rule.issuer)
        }
        Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => {
            format!("credential {id} of {principal}")
        }
    }
}

/// Returns the format level that a cluster needs to store `values`.
pub(crate) fn settings_level(values: &SettingValues) -> FormatLevel {
    values.keys().map(|setting| setting.format_level()).max().unwrap_or(FormatLevel::OLDEST)
}

/// Returns whether an entry with another ID rules out a saved issuer or trust rule.
///
/// The saved keys of an issuer must not follow or outlive the cluster's. The rule of a revoked issuer would take effect
/// as soon as that is added again, and the copy of a rule would survive the revocation of the original.
fn is_superseded(credential: &Credential, current: &AccessPolicy) -> bool {
    match &credential.verifier {
        Verifier::Issuer(issuer) => current.has_issuer_entry(&issuer.url),
        Verifier::Trust { rule, .. } => {
            let is_revoked = current.issuer(&rule.issuer).is_none() && current.has_issuer_entry(&rule.issuer);
            is_revoked || current.trust_rule_id(&credential.principal, rule).is_some()
        }
        Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => false,
    }
}

/// Returns whether `policy` has a saved credential. An issuer or a trust rule may have another ID there.
fn is_in_effect(id: &str, credential: &Credential, policy: &AccessPolicy) -> bool {
    match &credential.verifier {
        Verifier::Issuer(issuer) => policy.issuer(&issuer.url).is_some_and(|(_, other)| other == issuer),
        Verifier::Trust { rule, .. } => policy.trust_rule_id(&credential.principal, rule).is_some(),
        Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => {
            policy.credential(id) == Some(credential)
        }
    }
}

fn is_weak(id: &str, credential: &Credential) -> bool {
    credential.secret().is_some_and(|secret| AccessKey::check_strength(id, secret).is_err())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::{AccessSecret, Issuer, KeySource, TrustRule};

    use super::*;

    const ISSUER: &str = "https://ci";

    /// Returns a policy with an issuer and its rule. The nonce decides their IDs.
    fn web_identity(keys: &str, nonce: u32) -> AccessPolicy {
        let now = WallTime::default();
        let issuer = Issuer { url: ISSUER.parse().unwrap(), keys: KeySource::Stored(keys.to_owned()) };
        let rule =
            TrustRule { issuer: issuer.url.clone(), audience: "q".parse().unwrap(), subject: "job".parse().unwrap() };
        let secret = AccessSecret::new("secret".into());
        let rule = AccessPolicy::new_trust_rule("etl".parse().unwrap(), rule, secret, now, nonce.into());
        AccessPolicy::default().issuer_change(issuer, now, nonce).join(rule)
    }

    #[test]
    fn web_identities_are_saved_only_with_credentials_and_need_their_level() {
        let policy = web_identity("old", 9);
        let json = serde_json::to_string(&AccessSnapshot::of(&policy)).unwrap();
        let snapshot: AccessSnapshot = serde_json::from_str(&json).unwrap();
        assert_eq!(snapshot.additions(&AccessPolicy::default(), WallTime::default()), policy);
        assert_eq!(snapshot.format_level().number(), 5);

        let unencrypted = snapshot.without_credentials();
        assert_eq!(unencrypted.omitted_credentials, 2);
        assert!(!serde_json::to_string(&unencrypted).unwrap().contains(ISSUER));
        assert_eq!(unencrypted.format_level(), FormatLevel::OLDEST);
    }

    #[test]
    fn restore_keeps_an_issuer_that_was_revoked_or_replaced_under_another_id() {
        let snapshot = AccessSnapshot::of(&web_identity("old", 9));
        let replaced = web_identity("new", 1);
        let revoked = replaced.issuer_revocation(&ISSUER.parse().unwrap());
        for (current, absent) in [(web_identity("old", 1), 0), (replaced, 1), (revoked, 2)] {
            assert!(snapshot.additions(&current, WallTime::default()).is_empty());
            assert_eq!(snapshot.absent_from(&current).len(), absent);
        }
    }

    #[test]
    fn each_entry_that_the_previous_release_lacks_raises_the_level() {
        for (fields, level) in [
            (r#""grants": [["etl", "bucket:lake", "Read"]], "settings": [3, {"table_quorum": 1}]"#, 4),
            (r#""grants": [["etl", "bucket:lake/raw/*", "Read"]]"#, 5),
            (r#""grants": [["etl", "metrics", "Read"]]"#, 5),
            (r#""grants": [], "quotas": [["bucket:data-*", 1]]"#, 5),
            (r#""grants": [], "settings": [3, {"public_access": 0}]"#, 5),
        ] {
            let json = format!(r#"{{{fields}, "credentials": {{}}, "omitted_credentials": 0}}"#);
            let snapshot: AccessSnapshot = serde_json::from_str(&json).unwrap();
            assert_eq!(snapshot.format_level().number(), level, "{fields}");
        }
    }

    #[test]
    fn restore_revokes_the_certificates_that_the_cluster_still_accepts() {
        let revoked = |cutoff: u64| AccessPolicy::certificate_revocation("ops".to_owned(), cutoff.into());
        let json = serde_json::to_string(&AccessSnapshot::of(&revoked(5))).unwrap();
        let snapshot: AccessSnapshot = serde_json::from_str(&json).unwrap();
        assert_eq!(snapshot.additions(&revoked(4), WallTime::default()), revoked(5));
        assert!(snapshot.additions(&revoked(5), WallTime::default()).is_empty());
    }

    #[test]
    fn restore_adds_unknown_entries_and_keeps_revocations() {
        let shop: Principal = "shop".parse().unwrap();
        let now = WallTime::from_millis(5);
        let key = AccessPolicy::new_access_key(shop.clone(), "Q12".into(), AccessSecret::new("password".into()), now);
        let policy = AccessPolicy::full_access(&shop).join(key);
        let snapshot = AccessSnapshot::of(&policy);
        assert_eq!(snapshot.absent_from(&snapshot.additions(&AccessPolicy::default(), now)), [""; 0]);

        let revoked = policy.grant_change(&shop, &["table:*".parse().unwrap()], None, now);
        let revoked = revoked.join(AccessPolicy::credential_revocation("Q12".into()));
        let restored = snapshot.additions(&revoked, WallTime::from_millis(9)).join(revoked);
        assert_eq!(snapshot.absent_from(&restored), ["the grant `shop admin table:*`", "the credential Q12 of shop"]);
    }
}
