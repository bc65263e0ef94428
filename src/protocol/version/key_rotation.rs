//! The rotation of the keys of context tokens: from one key to the next on all members, while clients write.
//!
//! A member refuses tokens of a key that it does not have. So no member may make tokens with a new key before all the
//! others believe them:
//!
//! ```text
//!   all members     makes with | also believes
//!   before             old     |  the one before
//!   first step         old     |  new                not before all have taken it:
//!   second step        new     |  old                clients' older contexts stay good until the next rotation
//! ```
//!
//! Whoever carries it out may be stopped anywhere. What the members have says where that was, so the same again goes
//! on; a step that a member has taken already changes nothing.

use super::{TokenKey, TokenKeys};

/// One rotation, for all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRotation {
    /// What a member goes by until all others believe the new key.
    first: TokenKeys,
    /// What it goes by from then on.
    second: TokenKeys,
    /// It was begun before.
    pub resumed: bool,
}

impl KeyRotation {
    /// The rotation that follows from what all members have: the one that is under way, or a new one with this secret.
    /// None without members.
    #[must_use]
    pub fn plan(members: &[TokenKeys], secret: [u8; 16]) -> Option<Self> {
        let first = members.first()?;
        let newest = members.iter().flat_map(TokenKeys::all).reduce(TokenKey::newer)?;
        if first.current == newest && members.iter().all(|keys| keys == first) {
            let new = TokenKey::new(newest.id().wrapping_add(1), secret);
            return Some(Self::between(newest, new, false));
        }
        let others = || members.iter().flat_map(TokenKeys::all).filter(|key| *key != newest);
        // What all members make tokens with until they believe the newest must be a key that all of them have. After
        // two rotations at once the second newest is not; and none is when a member comes with an old disk.
        let has = |keys: &TokenKeys, key: &TokenKey| keys.all().any(|known| known == *key);
        let common = others().filter(|key| members.iter().all(|keys| has(keys, key)));
        let old = common.reduce(TokenKey::newer).or_else(|| others().reduce(TokenKey::newer))?;
        Some(Self::between(old, newest, true))
    }

    const fn between(old: TokenKey, new: TokenKey, resumed: bool) -> Self {
        let first = TokenKeys { current: old, previous: Some(new) };
        Self { first, second: TokenKeys { current: new, previous: Some(old) }, resumed }
    }

    /// What a member with these keys has to be given next, if anything. `distributed`: all members know the new key.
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

    /// Every member believes whatever any member makes now.
    fn all_accept_all(members: &[TokenKeys]) -> bool {
        members.iter().all(|maker| members.iter().all(|reader| reader.all().any(|known| known == maker.current)))
    }

    /// Carries a rotation out, until it is stopped after so many changes.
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
        /// A client's context is refused by no member, wherever rotations are stopped and begun again.
        #[test]
        fn context_that_one_member_makes_is_believed_by_all_through_every_rotation(
            stops in prop::collection::vec(0_usize..=2 * MEMBERS, 1..20),
            first in any::<u8>(),
        ) {
            let mut members = [TokenKeys { current: key(first), previous: None }; MEMBERS];
            for (secret, stop) in (1..).zip(stops) {
                let before = members[0].current;
                let finished = run_rotation(&mut members, [secret; 16], stop);
                if finished {
                    prop_assert!(members.iter().all(|keys| *keys == members[0]));
                    prop_assert!(members[0].all().any(|known| known == before), "the last key is still believed");
                }
            }
            prop_assert!(run_rotation(&mut members, [99; 16], usize::MAX));
        }
    }

    /// Two administrators rotate at once, and each is stopped when it has told one member of its new key. The next
    /// rotation took the one for the old key that the third had never heard of, and members refused each other's
    /// contexts.
    #[test]
    fn rotation_after_two_at_once_goes_on_from_the_key_that_all_members_have() {
        let old = key(5);
        let started = |secret| TokenKeys { current: old, previous: Some(TokenKey::new(6, [secret; 16])) };
        for (one, two) in [(1, 2), (2, 1)] {
            let mut members = [started(one), started(two), TokenKeys { current: old, previous: Some(key(4)) }];
            assert!(run_rotation(&mut members, [3; 16], usize::MAX));
            assert!(members.iter().all(|keys| keys.all().any(|known| known == old)), "clients hold contexts of it");
        }
    }

    #[test]
    fn member_whose_disk_is_older_than_the_last_rotation_is_brought_into_line() {
        let now = TokenKeys { current: key(5), previous: Some(key(4)) };
        let members = [now, TokenKeys { current: key(3), previous: Some(key(2)) }, now];
        let rotation = KeyRotation::plan(&members, [0; 16]).unwrap();
        assert!(rotation.resumed);
        assert_eq!(rotation.second.current, key(5));
    }
}
