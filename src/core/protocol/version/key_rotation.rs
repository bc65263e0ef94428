//! Online rotation of the keys that sign context tokens.
//!
//! A member rejects tokens whose key it does not have, so no member may sign with a new key until all members accept
//! it. The second phase therefore starts only after every member has completed the first:
//!
//! ```text
//!                  signs with   also accepts
//!   before         old key      the key before that
//!   first phase    old key      new key
//!   second phase   new key      old key, so existing contexts stay valid until the next rotation
//! ```
//!
//! A rotation may be interrupted at any point. The members' keys show how far it got, so running it again resumes it.
//! Each step is idempotent.

use super::{TokenKey, TokenKeys};

/// A two-phase plan for replacing, on all members, the secret key that signs clients' causal context tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRotation {
    /// The causal context token keys for the first phase of a key rotation: members still sign with the old key, but
    /// also accept the new one.
    first: TokenKeys,
    /// The causal context token keys for the second phase of a key rotation, once all members accept the new key:
    /// members sign with the new key, but still accept the old one.
    second: TokenKeys,
    /// Whether the plan resumes an interrupted rotation.
    pub resumed: bool,
}

impl KeyRotation {
    /// Plans a rotation of the key that signs causal context tokens, given the current keys of all members. The plan
    /// resumes an unfinished rotation, or else introduces a new key made from `secret`. Returns `None` if there are no
    /// members.
    #[must_use]
    pub fn plan(members: &[TokenKeys], secret: [u8; 16]) -> Option<Self> {
        let first = members.first()?;
        let newest = members.iter().flat_map(TokenKeys::all).reduce(TokenKey::newer)?;
        if first.current == newest && members.iter().all(|keys| keys == first) {
            let new = TokenKey::new(newest.id().wrapping_add(1), secret);
            return Some(Self::between(newest, new, false));
        }
        let others = || members.iter().flat_map(TokenKeys::all).filter(|key| *key != newest);
        // The first phase must sign with a key that all members have. After two concurrent rotations, that is not the
        // second newest key. If a member was restored from an old disk, there may be no common key.
        let has = |keys: &TokenKeys, key: &TokenKey| keys.all().any(|known| known == *key);
        let common = others().filter(|key| members.iter().all(|keys| has(keys, key)));
        let old = common.reduce(TokenKey::newer).or_else(|| others().reduce(TokenKey::newer))?;
        Some(Self::between(old, newest, true))
    }

    const fn between(old: TokenKey, new: TokenKey, resumed: bool) -> Self {
        let first = TokenKeys { current: old, previous: Some(new) };
        Self { first, second: TokenKeys { current: new, previous: Some(old) }, resumed }
    }

    /// Returns the token signing keys to install on a member that currently has `keys`, or `None` if the member has
    /// completed the current phase of the key rotation. `distributed` means that all members have the new key, so they
    /// may start signing with it.
    #[must_use]
    pub fn next(&self, keys: &TokenKeys, distributed: bool) -> Option<TokenKeys> {
        let (goal, is_done) = match distributed {
            false => (self.first, *keys == self.first || *keys == self.second),
            true => (self.second, *keys == self.second),
        };
        (!is_done).then_some(goal)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MEMBERS: usize = 3;

    fn key(id: u8) -> TokenKey {
        TokenKey::new(id, [id; 16])
    }

    /// Returns whether every member accepts every member's signing key.
    fn all_accept_all(members: &[TokenKeys]) -> bool {
        members.iter().all(|maker| members.iter().all(|reader| reader.all().any(|known| known == maker.current)))
    }

    /// Runs a rotation for at most `changes` key updates, and returns whether it finished.
    fn run_rotation(members: &mut [TokenKeys], secret: [u8; 16], mut changes: usize) -> bool {
        let rotation = KeyRotation::plan(members, secret).unwrap();
        for distributed in [false, true] {
            for at in 0..members.len() {
                let Some(next) = rotation.next(&members[at], distributed) else { continue };
                if changes == 0 {
                    return false;
                }
                changes -= 1;
                members[at] = next;
                assert!(all_accept_all(members), "{members:?}");
            }
        }
        true
    }

    proptest! {
        /// No member rejects a client's context, wherever rotations are interrupted and resumed.
        #[test]
        fn tokens_are_accepted_by_all_members_throughout_rotations(
            stops in prop::collection::vec(0_usize..=2 * MEMBERS, 1..20),
            first in any::<u8>(),
        ) {
            let mut members = [TokenKeys { current: key(first), previous: None }; MEMBERS];
            for (secret, stop) in (1..).zip(stops) {
                let before = members[0].current;
                let finished = run_rotation(&mut members, [secret; 16], stop);
                if finished {
                    prop_assert!(members.iter().all(|keys| *keys == members[0]));
                    prop_assert!(members[0].all().any(|known| known == before), "the previous key must be accepted");
                }
            }
            prop_assert!(run_rotation(&mut members, [99; 16], usize::MAX));
        }
    }

    /// Regression test: two concurrent rotations each reached one member before they were interrupted. The next
    /// rotation signed with a key that the third member lacked, so members rejected each other's contexts.
    #[test]
    fn rotation_after_concurrent_rotations_resumes_from_the_common_key() {
        let old = key(5);
        let started = |secret| TokenKeys { current: old, previous: Some(TokenKey::new(6, [secret; 16])) };
        for (one, two) in [(1, 2), (2, 1)] {
            let mut members = [started(one), started(two), TokenKeys { current: old, previous: Some(key(4)) }];
            assert!(run_rotation(&mut members, [3; 16], usize::MAX));
            assert!(members.iter().all(|keys| keys.all().any(|known| known == old)), "the old key is still in use");
        }
    }

    #[test]
    fn member_restored_from_old_disk_receives_the_current_key() {
        let now = TokenKeys { current: key(5), previous: Some(key(4)) };
        let members = [now, TokenKeys { current: key(3), previous: Some(key(2)) }, now];
        let rotation = KeyRotation::plan(&members, [0; 16]).unwrap();
        assert!(rotation.resumed);
        assert_eq!(rotation.second.current, key(5));
    }
}
