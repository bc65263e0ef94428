//! Access keys for the S3 API.
//!
//! Verifying a request signature requires the secret itself, so every member stores the secrets, as it does the context
//! token keys. They are sent only to members and administrators. Members merge each other's key sets, and a revocation
//! always wins.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::control::encode_control;
use crate::types::WallTime;

/// The maximum number of S3 access keys in a cluster, including revoked ones.
pub const ACCESS_KEYS_MAX: usize = 1_000;

/// The secret of an S3 access key, redacted in debug output.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessSecret(String);

/// An S3 access key, with its secret and permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// The key's human-readable name.
    pub name: String,
    /// The secret that signs requests. It is erased when the key is revoked.
    pub secret: AccessSecret,
    /// The only bucket that the key may access, or `None` for all buckets.
    pub bucket: Option<String>,
    /// Whether the key permits only reads.
    pub read_only: bool,
    /// The time at which the key was created.
    pub created: WallTime,
    /// Whether the key has been revoked.
    pub revoked: bool,
}

/// A mergeable set of S3 access keys, indexed by access key ID.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKeys(BTreeMap<String, AccessKey>);

/// A request to synchronize S3 access keys with a member. The reply contains the member's keys, or is empty if they
/// match `digest`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKeysRequest {
    /// A hash of the sender's S3 access keys ([`AccessKeys::digest`]), for checking whether the receiver has the same
    /// keys.
    pub digest: u64,
    /// New or revoked keys for the member to merge into its own set.
    pub updates: AccessKeys,
}

impl AccessSecret {
    /// Wraps a plaintext secret.
    #[must_use]
    pub const fn new(secret: String) -> Self {
        Self(secret)
    }

    /// Returns the plaintext secret, for verifying a signature or showing it to the key's creator.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for AccessSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl AccessKeys {
    /// Creates a set that contains one access key.
    #[must_use]
    pub fn single(id: String, key: AccessKey) -> Self {
        Self([(id, key)].into())
    }

    /// Returns the access key with this ID, unless it has been revoked.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&AccessKey> {
        self.0.get(id).filter(|key| !key.revoked)
    }

    /// Iterates over the access keys that have not been revoked, in ID order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &AccessKey)> {
        self.0.iter().filter(|(_, key)| !key.revoked).map(|(id, key)| (id.as_str(), key))
    }

    /// Returns the number of access keys, including revoked ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the set has no keys, not even revoked ones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns revoked copies of the active keys with this name or ID. Merging them into a set revokes those keys.
    #[must_use]
    pub fn revoked(&self, name: &str) -> Self {
        let matching = self.0.iter().filter(|(id, key)| !key.revoked && (*id == name || key.name == name));
        let revoked = matching.map(|(id, key)| {
            let key = AccessKey { revoked: true, secret: AccessSecret::default(), ..key.clone() };
            (id.clone(), key)
        });
        Self(revoked.collect())
    }

    /// Returns the union of two key sets. A key that is revoked in either is revoked in the result.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (id, key) in other.0 {
            match self.0.get(&id) {
                Some(ours) if ours.revoked || !key.revoked => {}
                _ => drop(self.0.insert(id, key)),
            }
        }
        self
    }

    /// Returns a hash of the key set, for checking whether two members have the same keys.
    #[must_use]
    pub fn digest(&self) -> u64 {
        xxh3_64(&encode_control(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> AccessKey {
        let (secret, created) = (AccessSecret::new(format!("secret of {name}")), WallTime::from_millis(1));
        AccessKey { name: name.to_owned(), secret, bucket: None, read_only: false, created, revoked: false }
    }

    #[test]
    fn key_sets_converge_and_revocation_is_permanent() {
        let (ann, bob) =
            (AccessKeys::single("A".to_owned(), key("ann")), AccessKeys::single("B".to_owned(), key("bob")));
        let both = ann.clone().join(bob.clone());
        assert_eq!(both, bob.clone().join(ann.clone()));
        let without = both.clone().join(both.revoked("ann"));
        assert_eq!(without, both.revoked("A").join(both.clone()), "the join is commutative");
        assert_eq!(without.clone().join(both.clone()), without);
        assert_ne!(without.digest(), both.digest());
        assert_eq!(without.iter().map(|(id, _)| id).collect::<Vec<_>>(), ["B"]);
        assert!(without.get("A").is_none() && without.get("B").is_some());
        assert!(both.revoked("eve").is_empty());
    }

    #[test]
    fn debug_output_redacts_the_secret() {
        assert!(!format!("{:?}", AccessKeys::single("A".to_owned(), key("ann"))).contains("secret of"));
    }
}
