//! Node-wide memory budgets for client stream buffers.
//!
//! Per-stream limits do not bound a node's memory: two thousand clients that read no replies, or never finish their
//! frames, would fill two thousand buffers. All clients therefore share one budget for queued replies and one for
//! partial frames. Each client has a [`ClientQuota`] of at most as many bytes as remain free.
//!
//! When a quota is exhausted, large frames are rejected as if the queue were full. Small frames, such as the error
//! reply, may use an additional margin.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use quorate_pki::Role;

use crate::client_quota::{ClientUsage, within_fair_share};

/// Maximum size of a frame that may slightly exceed the memory budget for client buffers, so that error replies can
/// still be sent.
const SMALL_BYTES: usize = 1024;
/// Determines how far small frames, such as error replies, may exceed the memory budget for client buffers. The allowed
/// excess is the budget divided by this number.
const MARGIN_DIVISOR: usize = 8;

/// A limit on the bytes that all clients may buffer together. Clones share the same budget.
#[derive(Debug, Clone)]
pub struct MemoryBudget(Arc<BudgetState>);

/// The limit and the usage counters shared by the clones of a `MemoryBudget`.
#[derive(Debug)]
struct BudgetState {
    used: AtomicUsize,
    limit: usize,
    clients: ClientUsage<AtomicUsize>,
    rejected: AtomicU64,
}

/// One client's share of the node-wide [`MemoryBudget`] for stream buffers. All connections with that client's identity
/// draw on it.
#[derive(Debug, Clone)]
pub struct ClientQuota {
    budget: MemoryBudget,
    used: Arc<AtomicUsize>,
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let (used, rejected) = (AtomicUsize::new(0), AtomicU64::new(0));
        Self(Arc::new(BudgetState { used, limit, clients: ClientUsage::default(), rejected }))
    }

    /// Returns the quota of the client with the given identity.
    #[must_use]
    pub fn quota(&self, role: &Role) -> ClientQuota {
        ClientQuota { budget: self.clone(), used: self.0.clients.get_or_create(role) }
    }

    /// Returns the number of bytes that all clients have reserved.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Acquire)
    }

    /// Returns the number of attempts to reserve buffer memory that failed because a client's quota was exhausted.
    #[must_use]
    pub fn rejected(&self) -> u64 {
        self.0.rejected.load(Ordering::Relaxed)
    }
}

impl ClientQuota {
    /// Reserves `bytes` if the client is below its quota, and returns whether it did. One reservation may overshoot the
    /// quota.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let limit = self.budget.0.limit;
        self.try_reserve_within(bytes, if bytes <= SMALL_BYTES { limit + limit / MARGIN_DIVISOR } else { limit })
    }

    /// Like [`Self::try_reserve`], for a large frame in a bulk queue. One such queue could hold a whole quota, so the
    /// last quarter is left for the smaller frames of all the client's connections.
    #[must_use]
    pub(crate) fn try_reserve_bulk(&self, bytes: usize) -> bool {
        self.try_reserve_within(bytes, self.budget.0.limit / 4 * 3)
    }

    fn try_reserve_within(&self, bytes: usize, limit: usize) -> bool {
        let budget = &self.budget.0;
        let all = budget.used.fetch_add(bytes, Ordering::AcqRel);
        let own = self.used.fetch_add(bytes, Ordering::AcqRel);
        let reserved = within_fair_share(own, all, limit);
        if !reserved {
            self.release(bytes);
            budget.rejected.fetch_add(1, Ordering::Relaxed);
        }
        reserved
    }

    /// Reserves `bytes` for a purpose that can do without them, if that leaves three quarters of the budget free.
    #[must_use]
    pub(crate) fn try_reserve_spare(&self, bytes: usize) -> bool {
        self.budget.used() + bytes <= self.budget.0.limit / 4 && self.try_reserve(bytes)
    }

    /// Releases previously reserved bytes.
    pub fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::AcqRel);
        self.budget.0.used.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// Describes the current usage for the error message of a rejected client.
    pub(crate) fn describe_usage(&self) -> String {
        let (own, all, limit) = (self.used.load(Ordering::Acquire), self.budget.used(), self.budget.0.limit);
        format!(
            "{all} of {limit} bytes are in use, {own} by this client, which may use at most as much as remains free"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn exhausted_quota_accepts_only_small_frames_up_to_the_margin() {
        let budget = MemoryBudget::new(64 * KIB);
        let app = budget.quota(&Role::client("app").unwrap());
        assert!(app.try_reserve(28 * KIB) && app.try_reserve(8 * KIB), "the last reservation may overshoot");
        assert!(!app.try_reserve(2 * KIB), "{}", app.describe_usage());
        // The client holds 36 KiB, which is half of the 72 KiB limit including the margin.
        assert!(!app.try_reserve(KIB));
        app.release(8 * KIB);
        app.release(28 * KIB);
        assert!(app.try_reserve(32 * KIB) && !app.try_reserve(2 * KIB));
        assert_eq!((0..100).take_while(|_| app.try_reserve(KIB)).count(), 4);
        assert_eq!(budget.used(), 36 * KIB);
    }

    #[test]
    fn greedy_client_leaves_capacity_for_others() {
        let budget = MemoryBudget::new(64 * KIB);
        let greedy = budget.quota(&Role::client("greedy").unwrap());
        while greedy.try_reserve(2 * KIB) {}
        let again = budget.quota(&Role::client("greedy").unwrap());
        assert!(!again.try_reserve(2 * KIB), "sessions of one client share a quota");
        let modest = budget.quota(&Role::client("modest").unwrap());
        assert!(modest.try_reserve(15 * KIB), "{}", modest.describe_usage());
    }
}
