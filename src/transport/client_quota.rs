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
pub struct ClientUsage<A, N = Role>(Arc<Mutex<BTreeMap<N, Weak<A>>>>);

impl<A, N> Clone for ClientUsage<A, N> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<A, N> Default for ClientUsage<A, N> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<A: Default, N: Ord + Clone> ClientUsage<A, N> {
    /// The account of a name: one and the same for as long as anybody keeps it.
    #[must_use]
    pub fn get_or_create(&self, name: &N) -> Arc<A> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = entries.get(name).and_then(Weak::upgrade) {
            return existing;
        }
        // Those that nobody keeps any more go before another one comes, so there are never many of them.
        entries.retain(|_, entry| entry.strong_count() > 0);
        let entry = Arc::new(A::default());
        entries.insert(name.clone(), Arc::downgrade(&entry));
        entry
    }
}

/// Whether a name that holds `client_used` of what all together hold `all` of may take more. What it takes may go
/// beyond.
#[must_use]
pub const fn within_fair_share(client_used: usize, total_used: usize, limit: usize) -> bool {
    client_used < limit.saturating_sub(total_used)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn who_comes_last_finds_room_however_many_are_greedy() {
        const LIMIT: usize = 1200;
        for greedy in 1..20 {
            let mut used = vec![0; greedy];
            // They take in turns until nobody may take any more.
            loop {
                let before = used.iter().sum::<usize>();
                for name in 0..greedy {
                    used[name] += usize::from(within_fair_share(used[name], used.iter().sum(), LIMIT));
                }
                if used.iter().sum::<usize>() == before {
                    break;
                }
            }
            let share = LIMIT / (greedy + 1);
            assert!(used.iter().all(|client_used| client_used.abs_diff(share) <= 1), "{greedy} names hold {used:?}");
            assert!(within_fair_share(0, used.iter().sum(), LIMIT), "{greedy} names leave nothing");
        }
    }

    #[test]
    fn account_lasts_as_long_as_anybody_keeps_it_and_is_forgotten_then() {
        let entries = ClientUsage::<AtomicUsize>::default();
        let name = |name: &str| Role::client(name).unwrap();
        let first = entries.get_or_create(&name("app"));
        first.store(7, Ordering::Relaxed);
        assert_eq!(entries.get_or_create(&name("app")).load(Ordering::Relaxed), 7, "another session of the same name");
        assert_eq!(
            entries.get_or_create(&Role::admin("app").unwrap()).load(Ordering::Relaxed),
            0,
            "an administrator is another"
        );
        drop(first);
        for number in 0..100 {
            drop(entries.get_or_create(&name(&number.to_string())));
        }
        assert_eq!(entries.0.lock().unwrap().len(), 1);
        assert_eq!(entries.get_or_create(&name("app")).load(Ordering::Relaxed), 0);
    }
}
