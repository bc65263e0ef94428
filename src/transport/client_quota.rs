//! What each name holds of what all clients share.
//!
//! A bound for each session is none for its owner, who opens the next one. So what clients share (places at a port,
//! requests under way, bytes that wait) is counted by the name in the certificate, and one rule divides it:
//! **a name may hold no more than it leaves free**.
//!
//! ```text
//!   of 12:   a a a a a a . . . . . .      alone: half
//!            a a a a b b b b . . . .      beside another as greedy: a third each, and a third is free for the next
//! ```
//!
//! That is the dynamic threshold by which ports of a switch share its memory (Choudhury and Hahne, 1998): nothing is
//! set aside for names that may never come, and the one that comes last finds room.
//!
//! *Caveats.* Programs that share a certificate share its part. Threads that take at the same time may go beyond the
//! rule by what each of them takes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use quorate_pki::Role;

/// Accounts by name: that of a certificate, unless there is another kind. Clones are the same ones.
#[derive(Debug)]
pub struct Accounts<A, N = Role>(Arc<Mutex<BTreeMap<N, Weak<A>>>>);

impl<A, N> Clone for Accounts<A, N> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<A, N> Default for Accounts<A, N> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<A: Default, N: Ord + Clone> Accounts<A, N> {
    /// The account of a name: one and the same for as long as anybody keeps it.
    #[must_use]
    pub fn of(&self, name: &N) -> Arc<A> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        let mut accounts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = accounts.get(name).and_then(Weak::upgrade) {
            return known;
        }
        // Those that nobody keeps any more go before another one comes, so there are never many of them.
        accounts.retain(|_, account| account.strong_count() > 0);
        let account = Arc::new(A::default());
        accounts.insert(name.clone(), Arc::downgrade(&account));
        account
    }
}

/// Whether a name that holds `own` of what all together hold `all` of may take more. What it takes may go beyond.
#[must_use]
pub const fn leaves_room(own: usize, all: usize, limit: usize) -> bool {
    own < limit.saturating_sub(all)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn who_comes_last_finds_room_however_many_are_greedy() {
        const LIMIT: usize = 1200;
        for greedy in 1..20 {
            let mut held = vec![0; greedy];
            // They take in turns until nobody may take any more.
            loop {
                let before = held.iter().sum::<usize>();
                for name in 0..greedy {
                    held[name] += usize::from(leaves_room(held[name], held.iter().sum(), LIMIT));
                }
                if held.iter().sum::<usize>() == before {
                    break;
                }
            }
            let part = LIMIT / (greedy + 1);
            assert!(held.iter().all(|own| own.abs_diff(part) <= 1), "{greedy} names hold {held:?}");
            assert!(leaves_room(0, held.iter().sum(), LIMIT), "{greedy} names leave nothing");
        }
    }

    #[test]
    fn account_lasts_as_long_as_anybody_keeps_it_and_is_forgotten_then() {
        let accounts = Accounts::<AtomicUsize>::default();
        let name = |name: &str| Role::client(name).unwrap();
        let first = accounts.of(&name("app"));
        first.store(7, Ordering::Relaxed);
        assert_eq!(accounts.of(&name("app")).load(Ordering::Relaxed), 7, "another session of the same name");
        assert_eq!(accounts.of(&Role::admin("app").unwrap()).load(Ordering::Relaxed), 0, "an administrator is another");
        drop(first);
        for number in 0..100 {
            drop(accounts.of(&name(&number.to_string())));
        }
        assert_eq!(accounts.0.lock().unwrap().len(), 1);
        assert_eq!(accounts.of(&name("app")).load(Ordering::Relaxed), 0);
    }
}
