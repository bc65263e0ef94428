//! The grants and credentials in a backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{AccessLevel, AccessPolicy, Credential, Principal, ResourcePattern};
use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};

/// The grants, bearer tokens and S3 access keys that were in effect.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AccessSnapshot {
    grants: Vec<(Principal, ResourcePattern, AccessLevel)>,
    credentials: BTreeMap<String, Credential>,
    /// The number of credentials that were left out because the repository is not encrypted.
    pub(crate) omitted_credentials: usize,
}

impl AccessSnapshot {
    pub(crate) fn of(policy: &AccessPolicy) -> Self {
        Self {
            grants: policy
                .grants()
                .map(|(principal, pattern, level)| (principal.clone(), pattern.clone(), level))
                .collect(),
            credentials: policy.credentials().map(|(id, credential)| (id.to_owned(), credential.clone())).collect(),
            omitted_credentials: 0,
        }
    }

    pub(crate) fn without_credentials(self) -> Self {
        Self { omitted_credentials: self.credentials.len(), credentials: BTreeMap::new(), ..self }
    }

    /// Returns the change that adds what `current` has no entry for. A restore thus never undoes a revocation.
    pub(crate) fn additions(&self, current: &AccessPolicy, now: WallTime) -> AccessPolicy {
        let known: BTreeSet<_> = current.grant_entries().map(|(principal, pattern, _)| (principal, pattern)).collect();
        let grants = self.grants.iter().filter(|(principal, pattern, _)| !known.contains(&(principal, pattern)));
        let grants = grants.map(|(principal, pattern, level)| {
            current.grant_change(principal, std::slice::from_ref(pattern), Some(*level), now)
        });
        let known: BTreeSet<_> = current.credential_entries().map(|(id, _)| id).collect();
        let credentials = self.credentials.iter().filter(|(id, _)| !known.contains(id.as_str()));
        let credentials = credentials.map(|(id, it)| AccessPolicy::new_credential(id.clone(), it.clone()));
        grants.chain(credentials).fold(AccessPolicy::default(), AccessPolicy::join)
    }

    /// Describes the grants and credentials that `policy` does not have in the same form.
    pub(crate) fn absent_from(&self, policy: &AccessPolicy) -> Vec<String> {
        let grants = self.grants.iter().filter(|(who, pattern, level)| policy.level(who, pattern) != Some(*level));
        let present: BTreeMap<_, _> = policy.credentials().collect();
        let credentials = self.credentials.iter().filter(|(id, it)| present.get(id.as_str()) != Some(it));
        grants
            .map(|(principal, pattern, level)| format!("the grant `{principal} {level} {pattern}`"))
            .chain(credentials.map(|(id, it)| format!("the credential {id} of {}", it.principal)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::AccessSecret;

    use super::*;

    #[test]
    fn restore_adds_unknown_entries_and_keeps_revocations() {
        let (shop, now): (Principal, _) = ("shop".parse().unwrap(), WallTime::from_millis(5));
        let key = AccessPolicy::new_access_key(shop.clone(), "Q1".into(), AccessSecret::new("secret".into()), now);
        let policy = AccessPolicy::full_access(&shop).join(key);
        let snapshot = AccessSnapshot::of(&policy);
        assert_eq!(snapshot.absent_from(&snapshot.additions(&AccessPolicy::default(), now)), [""; 0]);

        let revoked = policy.grant_change(&shop, &["table:*".parse().unwrap()], None, now);
        let revoked = revoked.join(AccessPolicy::credential_revocation("Q1".into()));
        let restored = snapshot.additions(&revoked, WallTime::from_millis(9)).join(revoked);
        assert_eq!(snapshot.absent_from(&restored), ["the grant `shop admin table:*`", "the credential Q1 of shop"]);
    }
}
