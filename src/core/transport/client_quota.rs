//! Per-client accounting of shared resources.
//!
//! A client could evade a per-session limit by opening more sessions. Shared resources (sessions per port, requests in
//! flight, queued bytes) are therefore counted per certificate name, and **a client may use at most as much as remains
//! free**:
//!
//! ```text
//!   limit 12:   a a a a a a . . . . . .      one client gets half
//!               a a a a b b b b . . . .      two clients get a third each, and a third stays free
//! ```
//!
//! This is the dynamic threshold scheme of shared-memory switches (Choudhury and Hahne, 1998). It reserves nothing for
//! specific clients, yet always leaves capacity for a new one.
//!
//! # Limitations
//!
//! Programs that share a certificate share its quota. Concurrent reservations can each overshoot the quota by their own
//! size.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_pki::Role;

/// A shared map from each client's identity (by default, its certificate role and name) to its resource usage.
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
    /// Returns the object that tracks the resource usage of the client `name`, creating it if needed. Calls for the
    /// same client return the same object for as long as a reference to it exists.
    #[must_use]
    pub fn get_or_create(&self, name: &N) -> Arc<A> {
        // Every update is a single insertion or removal, so the map is consistent even if the lock is poisoned.
        let mut entries = self.0.lock();
        if let Some(existing) = entries.get(name).and_then(Weak::upgrade) {
            return existing;
        }
        // Remove unused entries before each insertion to keep the map small.
        entries.retain(|_, entry| entry.strong_count() > 0);
        let entry = Arc::new(A::default());
        entries.insert(name.clone(), Arc::downgrade(&entry));
        entry
    }
}

/// Returns whether a client may reserve more of a shared resource. This is allowed while the client's current usage is
/// less than the amount that is still free.
///
/// The size of the new reservation is not considered, so the client may end up above that threshold.
#[must_use]
pub const fn within_fair_share(client_used: usize, total_used: usize, limit: usize) -> bool {
    client_used < limit.saturating_sub(total_used)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn new_client_finds_capacity_despite_many_greedy_clients() {
        const LIMIT: usize = 1200;
        for greedy in 1..20 {
            let mut used = vec![0; greedy];
            // The clients reserve in turn until all have reached their quota.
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
            assert!(used.iter().all(|client_used| client_used.abs_diff(share) <= 1), "{greedy} clients use {used:?}");
            assert!(within_fair_share(0, used.iter().sum(), LIMIT), "{greedy} clients leave no capacity");
        }
    }

    #[test]
    fn usage_entry_is_shared_until_its_last_holder_drops_it() {
        let entries = ClientUsage::<AtomicUsize>::default();
        let name = |name: &str| Role::client(name).unwrap();
        let first = entries.get_or_create(&name("app"));
        first.store(7, Ordering::Relaxed);
        assert_eq!(
            entries.get_or_create(&name("app")).load(Ordering::Relaxed),
            7,
            "sessions of one client share an entry"
        );
        assert_eq!(
            entries.get_or_create(&Role::admin("app").unwrap()).load(Ordering::Relaxed),
            0,
            "an admin with the same name has its own entry"
        );
        drop(first);
        for number in 0..100 {
            drop(entries.get_or_create(&name(&number.to_string())));
        }
        assert_eq!(entries.0.lock().len(), 1);
        assert_eq!(entries.get_or_create(&name("app")).load(Ordering::Relaxed), 0);
    }
}
