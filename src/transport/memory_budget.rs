//! A purse: bytes that the lanes of all clients may hold together.
//!
//! A bound for each lane is no bound for a node: two thousand clients that read no answers, or leave what they send
//! unfinished, would fill two thousand lanes. So all of them pay from one purse for the answers that wait, and from one
//! for the frames that are not whole; and each name has an [`ClientQuota`] of it, no more than it leaves free. Where
//! there is nothing left for it a large frame is refused as by a full lane; a small one, such as the answer that says
//! so, may still go up to a margin.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use quorate_pki::Role;

use crate::client_quota::{ClientUsage, within_fair_share};

/// Frames up to this size may use the margin.
const SMALL_BYTES: usize = 1024;
/// The margin is this part of the purse.
const MARGIN_DIVISOR: usize = 8;

/// A purse. Clones are the same one.
#[derive(Debug, Clone)]
pub struct MemoryBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    used: AtomicUsize,
    limit: usize,
    clients: ClientUsage<AtomicUsize>,
    rejected: AtomicU64,
}

/// What a name may take of a purse. Clones, and those that other sessions of the name have, are the same one.
#[derive(Debug, Clone)]
pub struct ClientQuota {
    budget: MemoryBudget,
    used: Arc<AtomicUsize>,
}

impl MemoryBudget {
    /// A purse of so many bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let (used, rejected) = (AtomicUsize::new(0), AtomicU64::new(0));
        Self(Arc::new(BudgetState { used, limit, clients: ClientUsage::default(), rejected }))
    }

    /// What this name may take of it.
    #[must_use]
    pub fn quota(&self, role: &Role) -> ClientQuota {
        ClientQuota { budget: self.clone(), used: self.0.clients.get_or_create(role) }
    }

    /// Bytes that are taken.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Acquire)
    }

    /// Frames that it did not pay for.
    #[must_use]
    pub fn rejected(&self) -> u64 {
        self.0.rejected.load(Ordering::Relaxed)
    }
}

impl ClientQuota {
    /// Takes bytes, if there are so many for this name. A single frame may overdraw what is left.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let budget = &self.budget.0;
        let limit = match bytes <= SMALL_BYTES {
            true => budget.limit + budget.limit / MARGIN_DIVISOR,
            false => budget.limit,
        };
        let all = budget.used.fetch_add(bytes, Ordering::AcqRel);
        let own = self.used.fetch_add(bytes, Ordering::AcqRel);
        let reserved = within_fair_share(own, all, limit);
        if !reserved {
            self.release(bytes);
            budget.rejected.fetch_add(1, Ordering::Relaxed);
        }
        reserved
    }

    /// Gives back what was taken.
    pub fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::AcqRel);
        self.budget.0.used.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// How it stands, in words for whoever was refused.
    pub(crate) fn describe_usage(&self) -> String {
        let (own, all, limit) = (self.used.load(Ordering::Acquire), self.budget.used(), self.budget.0.limit);
        format!("{all} of {limit} bytes are taken, {own} of them by this name, and nobody may have more than is left")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn empty_purse_refuses_large_frames_and_pays_for_small_ones_up_to_a_margin() {
        let budget = MemoryBudget::new(64 * KIB);
        let app = budget.quota(&Role::client("app").unwrap());
        assert!(app.try_reserve(28 * KIB) && app.try_reserve(8 * KIB), "the last one may overdraw");
        assert!(!app.try_reserve(2 * KIB), "{}", app.describe_usage());
        // 36 KiB are its own, and the margin ends where it has half of 72.
        assert!(!app.try_reserve(KIB));
        app.release(8 * KIB);
        app.release(28 * KIB);
        assert!(app.try_reserve(32 * KIB) && !app.try_reserve(2 * KIB));
        assert_eq!((0..100).take_while(|_| app.try_reserve(KIB)).count(), 4);
        assert_eq!(budget.used(), 36 * KIB);
    }

    #[test]
    fn name_that_takes_all_it_can_leaves_something_to_others() {
        let budget = MemoryBudget::new(64 * KIB);
        let greedy = budget.quota(&Role::client("greedy").unwrap());
        while greedy.try_reserve(2 * KIB) {}
        let again = budget.quota(&Role::client("greedy").unwrap());
        assert!(!again.try_reserve(2 * KIB), "another session of the same name has the same allowance");
        let modest = budget.quota(&Role::client("modest").unwrap());
        assert!(modest.try_reserve(15 * KIB), "{}", modest.describe_usage());
    }
}
