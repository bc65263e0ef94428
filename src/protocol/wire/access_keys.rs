//! Access keys of the S3 door: a name for whoever signs, and the secret that both sides sign with.
//!
//! A signature can only be checked with the secret itself, so members keep it, beside the keys of context tokens, and
//! show it to nobody but each other and administrators. Whoever has more of them tells the others: they join, and one
//! that was revoked stays revoked.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::control::encode_control;
use crate::types::WallTime;

/// Keys of a cluster at most, revoked ones included.
pub const ACCESS_KEYS_MAX: usize = 1_000;

/// A secret: no log shows it.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessSecret(String);

/// What somebody may do who signs with a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// What people call it.
    pub name: String,
    /// What both sides sign with; empty once it is revoked.
    pub secret: AccessSecret,
    /// The only bucket that it opens; all when none.
    pub bucket: Option<String>,
    /// It changes nothing.
    pub read_only: bool,
    /// When it was made.
    pub created: WallTime,
    /// It opens nothing any more.
    pub revoked: bool,
}

/// Keys by the id that requests name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKeys(BTreeMap<String, AccessKey>);

/// Tells a member what keys there are, and asks for those that it has more. Answered with its keys, or with none when
/// they are those that the asker has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessKeysRequest {
    /// [`AccessKeys::digest`] of the asker's.
    pub digest: u64,
    /// To be joined with the member's own. A revoked one ends it there.
    pub updates: AccessKeys,
}

impl AccessSecret {
    /// The secret.
    #[must_use]
    pub const fn new(secret: String) -> Self {
        Self(secret)
    }

    /// Shows it, to check a signature or to whoever made it.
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
    /// One key.
    #[must_use]
    pub fn single(id: String, key: AccessKey) -> Self {
        Self([(id, key)].into())
    }

    /// The key that a request names, when it opens anything.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&AccessKey> {
        self.0.get(id).filter(|key| !key.revoked)
    }

    /// Those that open something, by id.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &AccessKey)> {
        self.0.iter().filter(|(_, key)| !key.revoked).map(|(id, key)| (id.as_str(), key))
    }

    /// How many there are and were.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there never was one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys with this name or id, revoked.
    #[must_use]
    pub fn revoked(&self, name: &str) -> Self {
        let matching = self.0.iter().filter(|(id, key)| !key.revoked && (*id == name || key.name == name));
        let revoked = matching.map(|(id, key)| {
            let key = AccessKey { revoked: true, secret: AccessSecret::default(), ..key.clone() };
            (id.clone(), key)
        });
        Self(revoked.collect())
    }

    /// What both know together.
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

    /// The same for the same keys, and otherwise not.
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
    fn members_that_tell_each_other_end_with_the_same_keys_and_a_revoked_one_stays_revoked() {
        let (ann, bob) =
            (AccessKeys::single("A".to_owned(), key("ann")), AccessKeys::single("B".to_owned(), key("bob")));
        let both = ann.clone().join(bob.clone());
        assert_eq!(both, bob.clone().join(ann.clone()));
        let without = both.clone().join(both.revoked("ann"));
        assert_eq!(without, both.revoked("A").join(both.clone()), "whoever is told first");
        assert_eq!(without.clone().join(both.clone()), without);
        assert_ne!(without.digest(), both.digest());
        assert_eq!(without.iter().map(|(id, _)| id).collect::<Vec<_>>(), ["B"]);
        assert!(without.get("A").is_none() && without.get("B").is_some());
        assert!(both.revoked("eve").is_empty());
    }

    #[test]
    fn no_log_shows_a_secret() {
        assert!(!format!("{:?}", AccessKeys::single("A".to_owned(), key("ann"))).contains("secret of"));
    }
}
