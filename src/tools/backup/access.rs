//! The grants, credentials, quotas and cluster settings in a backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{
    AccessKey, AccessLevel, AccessPolicy, Credential, Principal, QuotaSubject, Quotas, ResourcePattern,
    RevokedCertificates,
};
use quorate_protocol::settings::SettingValues;
use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};

/// The grants, bearer tokens, S3 access keys and quotas that were in effect, and the revoked certificates.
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
        let present: BTreeMap<_, _> = policy.credentials().collect();
        let credentials =
            self.strong_credentials().filter(|(id, credential)| present.get(id.as_str()) != Some(credential));
        let quotas = self.quotas.iter().filter(|(subject, limit)| policy.quotas().limit(subject) != Some(*limit));
        grants
            .map(|(principal, pattern, level)| format!("the grant `{principal} {level} {pattern}`"))
            .chain(credentials.map(|(id, credential)| format!("the credential {id} of {}", credential.principal)))
            .chain(quotas.map(|(subject, _)| format!("the quota of {subject}")))
            .collect()
    }
}

fn is_weak(id: &str, credential: &Credential) -> bool {
    credential.secret().is_some_and(|secret| AccessKey::check_strength(id, secret).is_err())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::AccessSecret;

    use super::*;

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
