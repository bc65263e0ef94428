//! Memory budgets for the buffers of all APIs, and the pools that they share.
//!
//! Limits per connection do not bound a node's memory: two thousand clients that read no replies would fill two
//! thousand buffers. Each kind of buffer therefore has a [`MemoryBudget`], of which a client may hold at most as many
//! bytes as remain free ([`client_quota`](crate::client_quota)). Its last charge may exceed that, so a single value
//! always fits into an unused budget.
//!
//! Several budgets share a [`MemoryPool`]. Each has a reserved part, so that a flood on one API cannot close the
//! others. Beyond that part, a budget can use what the others leave, up to its maximum.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::client_quota::{ClientUsage, within_fair_share};

/// The size up to which a frame has [`Priority::Small`]. Error replies qualify.
const SMALL_FRAME_BYTES: usize = 1024;
/// The size up to which any other buffer has [`Priority::Small`]. Most values qualify.
const SMALL_BYTES: usize = 16 * 1024;
/// The small buffers that a client may hold even while a large request has overdrawn the pool.
const SMALL_CLIENT_BYTES: usize = 4 * SMALL_BYTES;

/// The priority of a charge, in sixteenths of the budget that are open to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// State that its owner can do without.
    Optional = 8,
    /// A buffer that only makes a transfer faster.
    Concurrency = 10,
    /// A large body whose sender need not be trusted by the principal.
    Delegated = 11,
    /// One of many buffers that a client can queue.
    Bulk = 12,
    /// A large body that stays in memory for as long as the client takes.
    LargeBody = 13,
    /// A large buffer that a response in progress needs.
    InProgress = 15,
    /// Any other buffer.
    Normal = 16,
    /// A small buffer. It may exceed the budget, so that a client with large requests in flight can make small ones.
    Small = 18,
}

impl Priority {
    /// Returns the part of `limit` that is open to this priority.
    #[must_use]
    pub const fn part_of(self, limit: usize) -> usize {
        limit.saturating_mul(self as usize) / Self::Normal as usize
    }
}

/// The memory that several budgets share. Clones share their state.
#[derive(Debug, Clone)]
pub struct MemoryPool {
    bytes: usize,
    accounts: Arc<[PoolAccount]>,
}

/// One budget's part of a pool. It fills a cache line, because different threads use different budgets.
#[derive(Debug)]
#[repr(align(64))]
struct PoolAccount {
    used: AtomicUsize,
    reserved: usize,
}

impl MemoryPool {
    /// Creates a pool of `bytes`, with one budget for each reserved part.
    #[must_use]
    pub fn new(bytes: usize, reserved: impl IntoIterator<Item = usize>) -> Self {
        let account = |reserved| PoolAccount { used: AtomicUsize::new(0), reserved };
        Self { bytes, accounts: reserved.into_iter().map(account).collect() }
    }

    /// Creates the budget for the reserved part at `index`. It never exceeds `bytes_max`, and counts its rejections in
    /// `rejected`.
    #[must_use]
    pub fn budget<N>(&self, index: usize, bytes_max: usize, rejected: Arc<AtomicU64>) -> MemoryBudget<N> {
        let state = Arc::new(BudgetState { pool: self.clone(), index, bytes_max, rejected });
        MemoryBudget { state, clients: ClientUsage::default() }
    }
}

/// A limit on the bytes that all clients may buffer together, with a quota for each identity `N`. Clones share their
/// state.
#[derive(Debug, Clone)]
pub struct MemoryBudget<N = Role> {
    state: Arc<BudgetState>,
    clients: ClientUsage<AtomicUsize, N>,
}

#[derive(Debug)]
struct BudgetState {
    pool: MemoryPool,
    index: usize,
    bytes_max: usize,
    rejected: Arc<AtomicU64>,
}

impl BudgetState {
    fn account(&self) -> &PoolAccount {
        &self.pool.accounts[self.index]
    }

    fn used(&self) -> usize {
        self.account().used.load(Ordering::Relaxed)
    }

    /// Returns the limit if each other budget of the pool takes this many bytes.
    fn limit_if(&self, taken: impl Fn(&PoolAccount) -> usize) -> usize {
        let others = self.pool.accounts.iter().enumerate().filter(|(index, _)| *index != self.index);
        let left = self.pool.bytes.saturating_sub(others.map(|(_, account)| taken(account)).sum());
        left.max(self.account().reserved).min(self.bytes_max)
    }

    fn limit(&self) -> usize {
        self.limit_if(|other| other.used.load(Ordering::Relaxed).max(other.reserved))
    }

    /// Returns whether a client that holds `own` of `all` bytes may have more.
    fn allows(&self, own: usize, all: usize, priority: Priority) -> bool {
        let fits = |limit| within_fair_share(own, all, priority.part_of(limit));
        let is_exempt = priority == Priority::Small && own < SMALL_CLIENT_BYTES;
        // The usual case reads no counter of another budget.
        fits(if is_exempt { self.bytes_max } else { self.account().reserved.min(self.bytes_max) }) || fits(self.limit())
    }
}

impl<N: Ord + Clone + Display> MemoryBudget<N> {
    /// Creates a budget of `bytes` that shares no pool, and counts its rejections in `rejected`.
    #[must_use]
    pub fn new(bytes: usize, rejected: Arc<AtomicU64>) -> Self {
        MemoryPool::new(bytes, [bytes]).budget(0, bytes, rejected)
    }

    /// Returns the quota of `client`.
    #[must_use]
    pub fn quota(&self, client: &N) -> ClientQuota {
        ClientQuota { budget: self.state.clone(), used: self.clients.get_or_create(client) }
    }

    /// Charges `bytes` to `client`, or fails immediately with `Overloaded` if the client's quota is exhausted.
    pub fn charge(&self, client: &N, bytes: usize) -> Result<MemoryCharge, Failure> {
        self.try_charge(client, bytes).ok_or_else(|| self.reject(client))
    }

    /// Like [`Self::charge`], but counts no rejection, so the caller can retry.
    #[must_use]
    pub fn try_charge(&self, client: &N, bytes: usize) -> Option<MemoryCharge> {
        self.try_charge_at(client, bytes, if bytes <= SMALL_BYTES { Priority::Small } else { Priority::Normal })
    }

    /// Like [`Self::try_charge`], with the given priority.
    #[must_use]
    pub fn try_charge_at(&self, client: &N, bytes: usize, priority: Priority) -> Option<MemoryCharge> {
        self.try_charge_if(client, bytes, |own, all| self.state.allows(own, all, priority))
    }

    /// Charges `bytes` to `client` if `allows` accepts the bytes that the client and all clients hold so far.
    #[must_use]
    pub fn try_charge_if(
        &self,
        client: &N,
        bytes: usize,
        allows: impl FnOnce(usize, usize) -> bool,
    ) -> Option<MemoryCharge> {
        let quota = self.quota(client);
        quota.reserve_if(bytes, allows).then(|| MemoryCharge { quota, bytes })
    }

    /// Charges `bytes` to `client` even beyond the budget, for a buffer that is too late to refuse.
    #[must_use]
    pub fn charge_without_limit(&self, client: &N, bytes: usize) -> MemoryCharge {
        self.try_charge_if(client, bytes, |_, _| true).expect("a charge without a limit succeeds")
    }

    /// Adds `bytes` to the charge of a request of `client`. Up to `overdraft` bytes of that charge do not count against
    /// the pool, or else a large request could never finish on a small node.
    pub fn extend(&self, client: &N, charge: &mut MemoryCharge, bytes: usize, overdraft: usize) -> Result<(), Failure> {
        let exempt = charge.bytes.min(overdraft);
        let allows = |own: usize, all: usize| {
            within_fair_share(own, all, self.state.bytes_max)
                && self.state.allows(own.saturating_sub(exempt), all.saturating_sub(exempt), Priority::Normal)
        };
        charge.merge(self.try_charge_if(client, bytes, allows).map_or_else(|| self.charge(client, bytes), Ok)?);
        Ok(())
    }

    /// Returns the number of bytes charged to all clients together.
    #[must_use]
    pub fn used(&self) -> usize {
        self.state.used()
    }

    /// Returns the current limit, which is lower while other budgets use the pool.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.state.limit()
    }

    /// Returns the limit while no other budget uses the pool.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.state.limit_if(|other| other.reserved)
    }

    /// Counts a rejection and returns the `Overloaded` error for `client`.
    #[must_use]
    pub fn reject(&self, client: &N) -> Failure {
        self.record_rejected();
        let text = format!(
            "memory quota exceeded: {} of {} bytes are in use, {} of them by {client}, and a client may use at most as \
             much as remains free; retry with fewer or smaller concurrent requests",
            self.used(),
            self.limit(),
            self.quota(client).used()
        );
        Failure::new(FailureCode::Overloaded, text)
    }

    /// Counts a request that was rejected or evicted for lack of memory.
    pub fn record_rejected(&self) {
        self.state.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejections.
    #[must_use]
    pub fn rejected(&self) -> u64 {
        self.state.rejected.load(Ordering::Relaxed)
    }
}

/// One client's share of a [`MemoryBudget`]. All connections with that client's identity draw on it.
///
/// Streams reserve and release their bytes directly, which saves a [`MemoryCharge`] for each frame.
#[derive(Debug, Clone)]
pub struct ClientQuota {
    budget: Arc<BudgetState>,
    used: Arc<AtomicUsize>,
}

impl ClientQuota {
    /// Returns the number of bytes that the client holds.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Reserves `bytes` for a frame if the client is below its quota, and returns whether it did.
    #[must_use]
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        self.try_reserve_at(bytes, if bytes <= SMALL_FRAME_BYTES { Priority::Small } else { Priority::Normal })
    }

    /// Like [`Self::try_reserve`], for a large frame in a bulk queue. One such queue could hold a whole quota, so the
    /// last quarter is left for the smaller frames of all the client's connections.
    #[must_use]
    pub(crate) fn try_reserve_bulk(&self, bytes: usize) -> bool {
        self.try_reserve_at(bytes, Priority::Bulk)
    }

    fn try_reserve_at(&self, bytes: usize, priority: Priority) -> bool {
        let reserved = self.reserve_if(bytes, |own, all| self.budget.allows(own, all, priority));
        if !reserved {
            self.budget.rejected.fetch_add(1, Ordering::Relaxed);
        }
        reserved
    }

    /// Reserves `bytes` for a purpose that can do without them, if that leaves three quarters of the budget free.
    #[must_use]
    pub(crate) fn try_reserve_spare(&self, bytes: usize) -> bool {
        self.reserve_if(bytes, |_, all| all + bytes <= self.budget.limit() / 4)
    }

    fn reserve_if(&self, bytes: usize, allows: impl FnOnce(usize, usize) -> bool) -> bool {
        if bytes == 0 {
            return true;
        }
        // Add before checking, so that of several threads only one overshoots the limit.
        let all = self.budget.account().used.fetch_add(bytes, Ordering::Relaxed);
        let is_allowed = allows(self.used.fetch_add(bytes, Ordering::Relaxed), all);
        if !is_allowed {
            self.release(bytes);
        }
        is_allowed
    }

    /// Releases previously reserved bytes.
    pub(crate) fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
            self.budget.account().used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Describes the current usage for the error message of a rejected client.
    pub(crate) fn describe_usage(&self) -> String {
        format!(
            "{} of {} bytes are in use, {} by this client, which may use at most as much as remains free",
            self.budget.used(),
            self.budget.limit(),
            self.used()
        )
    }
}

/// A guard that counts buffered bytes toward a client's quota until it is dropped.
#[derive(Debug)]
pub struct MemoryCharge {
    quota: ClientQuota,
    bytes: usize,
}

impl MemoryCharge {
    /// Returns the size of this reservation.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total number of bytes that this reservation's client has reserved from the same memory budget.
    #[must_use]
    pub fn client_usage(&self) -> usize {
        self.quota.used()
    }

    /// Reduces this memory reservation to at most `bytes` and releases the rest.
    pub fn shrink(&mut self, bytes: usize) {
        let excess = self.bytes.saturating_sub(bytes);
        self.bytes -= excess;
        self.quota.release(excess);
    }

    /// Adds another memory reservation to this one. Both must belong to the same budget and client.
    pub fn merge(&mut self, mut other: Self) {
        assert!(Arc::ptr_eq(&self.quota.used, &other.quota.used), "charges must have the same client");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Wraps `bytes` so that this memory reservation lasts until the last reference to them is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.quota.release(self.bytes);
    }
}

/// A buffer that counts toward a client's memory quota until it is dropped.
struct ChargedBytes {
    bytes: Bytes,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn exhausted_quota_accepts_only_small_frames_up_to_the_margin() {
        let budget = MemoryBudget::new(64 * KIB, Arc::default());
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
        let budget = MemoryBudget::new(64 * KIB, Arc::default());
        let greedy = budget.quota(&Role::client("greedy").unwrap());
        while greedy.try_reserve(2 * KIB) {}
        let again = budget.quota(&Role::client("greedy").unwrap());
        assert!(!again.try_reserve(2 * KIB), "sessions of one client share a quota");
        let modest = budget.quota(&Role::client("modest").unwrap());
        assert!(modest.try_reserve(15 * KIB), "{}", modest.describe_usage());
    }

    #[test]
    fn charge_is_released_with_the_last_reference() {
        let memory = MemoryBudget::new(10, Arc::default());
        let client = "user 1";
        let charge = memory.charge(&client, 7).unwrap();
        assert_eq!(memory.charge(&client, 4).unwrap_err().code.as_str(), "overloaded");
        let attached = charge.attach(Bytes::from_static(b"seven.."));
        let slice = attached.slice(2..4);
        drop(attached);
        assert_eq!(memory.used(), 7);
        drop(slice);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn greedy_client_is_rejected_and_leaves_memory_for_others() {
        const MIB: usize = 1024 * 1024;
        let rejected = Arc::new(AtomicU64::new(0));
        let memory = MemoryBudget::new(100 * MIB, rejected.clone());
        let greedy = "user 1";
        let modest = "user 2";
        let charges: Vec<MemoryCharge> = std::iter::from_fn(|| memory.charge(&greedy, 10 * MIB).ok()).collect();
        assert_eq!((charges.len(), rejected.load(Ordering::Relaxed)), (5, 1));
        let message = memory.charge(&greedy, 10 * MIB).unwrap_err().message;
        assert!(message.contains("52428800 of them by user 1"), "{message}");
        assert!(memory.charge(&modest, 40 * MIB).is_ok());
        assert!(memory.charge(&greedy, 100).is_ok(), "a small charge can use the margin");
    }

    fn fill(budget: &MemoryBudget<u32>) -> Vec<MemoryCharge> {
        (0..).map_while(|client| budget.try_charge_at(&client, 1, Priority::Normal)).collect()
    }

    #[test]
    fn flooded_budget_leaves_the_others_their_reserved_parts() {
        let pool = MemoryPool::new(100, [10; 3]);
        let budgets = [(0, 100), (1, 100), (2, 30)].map(|(index, max)| pool.budget(index, max, Arc::default()));
        assert_eq!(budgets.each_ref().map(fill).map(|charges| charges.len()), [80, 10, 10]);
        assert_eq!([&budgets[2], &budgets[1], &budgets[0]].map(fill).map(|charges| charges.len()), [30, 60, 10]);
    }

    #[test]
    fn one_request_exceeds_the_pool_by_its_overdraft() {
        let budget = MemoryPool::new(100 * KIB, [0]).budget(0, 1000 * KIB, Arc::default());
        let [mut first, mut second] = [1, 2].map(|client| budget.charge(&client, 0).unwrap());
        while budget.extend(&1, &mut first, 50 * KIB, 200 * KIB).is_ok() {}
        assert_eq!(first.bytes(), 250 * KIB);
        budget.extend(&2, &mut second, 50 * KIB, 200 * KIB).unwrap_err();
        budget.extend(&2, &mut second, KIB, 200 * KIB).unwrap();
    }
}
