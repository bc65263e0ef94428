//! Shared and exclusive locks with leases and fencing tokens, as in Chubby (Burrows, 2006).
//!
//! This module has the interface. `contender` has the protocol, which a background task runs for each acquisition.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_protocol::register::Revision;
use quorate_protocol::types::{Address, Instant, TableKindError};
use tokio::sync::{oneshot, watch};

use super::SpawningStore;
use super::contender::{Contender, ENTRIES_MAX, LockMode};
use super::wakeups::FeedAccess;
use crate::feed::FeedStore;

/// The lease of a lock unless [`Lock::lease`] sets another.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(15);
/// The valid leases. A shorter one would not survive the failure of a node.
pub const LEASE_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3_600);

/// A failure to acquire or release a lock. The lock is not held afterwards.
#[derive(Debug, thiserror::Error)]
pub enum LockError<E> {
    /// The lock was not granted within the wait limit, or other writers kept a release from applying.
    #[error("the lock is busy; try again or wait longer")]
    Busy,
    /// The future passed to [`Lock::acquire_unless`] completed first.
    #[error("the wait for the lock was canceled")]
    Canceled,
    /// The lock's queue is full. A retry is safe.
    #[error("the lock already has {ENTRIES_MAX} holders and waiters; try again later")]
    QueueFull,
    /// The item has some other value, which was left unchanged.
    #[error("the item is not a lock ({0}); use another key or delete the item")]
    NotALock(String),
    /// The lease is outside [`LEASE_RANGE`]. Nothing was sent.
    #[error("invalid lease {0:?}; use {min:?} to {max:?}", min = LEASE_RANGE.start(), max = LEASE_RANGE.end())]
    InvalidLease(Duration),
    /// The table is not linearizable. Nothing was sent.
    #[error(transparent)]
    TableKind(#[from] TableKindError),
    /// A request failed. An entry may remain in the lock's queue until a waiter removes it.
    #[error(transparent)]
    Store(E),
}

/// A builder that acquires the lock stored in one linearizable item. The lock is exclusive by default.
///
/// Locks are granted in the order of arrival. They are not reentrant and cannot be upgraded. To avoid deadlocks, take
/// several locks in the order of their keys.
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock<S> {
    pub(super) store: S,
    pub(super) address: Address,
    pub(super) mode: LockMode,
    pub(super) lease: Duration,
    pub(super) wait: Duration,
    pub(super) feed: Option<FeedAccess<S>>,
    /// An injected bug: the lease counts from the reply to a heartbeat.
    #[cfg(test)]
    pub(super) lease_from_reply: bool,
}

impl<S: FeedStore> Lock<S> {
    /// Like [`Lock::new`], but the change feed wakes the waiter. It polls only if the feed fails or would cost more.
    pub fn with_feed(store: S, address: Address) -> Self {
        Self { feed: Some(FeedAccess::new()), ..Self::new(store, address) }
    }
}

impl<S: SpawningStore> Lock<S> {
    /// Creates a builder for the lock at `address`, whose waiter polls. Nothing else may write that item.
    pub const fn new(store: S, address: Address) -> Self {
        Self {
            store,
            address,
            mode: LockMode::Exclusive,
            lease: DEFAULT_LEASE,
            wait: Duration::MAX,
            feed: None,
            #[cfg(test)]
            lease_from_reply: false,
        }
    }

    /// Allows other shared holders at the same time.
    pub const fn shared(mut self) -> Self {
        self.mode = LockMode::Shared;
        self
    }

    /// Sets the time for which the lock stays held without a successful renewal.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Gives up after `limit`, which may be zero. By default, the wait outlasts any holder and any outage.
    ///
    /// The limit is exceeded if all holders and waiters in the way appear to have crashed. Removing them takes 1.1 of
    /// their leases, and callers with shorter limits would otherwise never get the lock again.
    pub const fn wait(mut self, limit: Duration) -> Self {
        self.wait = limit;
        self
    }

    /// Waits until the lock is granted. If the future is dropped, a background task leaves the queue.
    pub async fn acquire(self) -> Result<LockGuard<S>, LockError<S::Error>> {
        self.acquire_unless(std::future::pending()).await
    }

    /// Like [`Lock::acquire`], but if `cancel` completes first, leaves the queue and only then returns.
    pub async fn acquire_unless(self, cancel: impl Future<Output = ()>) -> Result<LockGuard<S>, LockError<S::Error>> {
        self.address.table().require_linearizable()?;
        if !LEASE_RANGE.contains(&self.lease) {
            return Err(LockError::InvalidLease(self.lease));
        }
        let store = self.store.clone();
        let (grant, granted) = oneshot::channel();
        let (expiry_sender, expiry) = watch::channel(store.instant());
        let (finish, task) = oneshot::channel();
        let contender = Contender::new(self, expiry_sender);
        store.spawn(async move { finish.send(contender.run(grant).await).unwrap_or_default() });
        let token = tokio::select! {
            biased;
            () = cancel => None,
            token = granted => token.ok(),
        };
        if let Some(token) = token {
            return Ok(LockGuard { store, token, expiry, task });
        }
        drop(expiry);
        join(task).await.and(Err(LockError::Canceled))
    }
}

/// A granted lock, whose lease a background task renews. Dropping the guard releases the lock in the background.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard<S: SpawningStore> {
    store: S,
    token: Revision,
    /// The end of the lease. Dropping this receiver makes the task release the lock.
    expiry: watch::Receiver<Instant>,
    /// The result of the background task.
    task: oneshot::Receiver<Result<(), LockError<S::Error>>>,
}

impl<S: SpawningStore> fmt::Debug for LockGuard<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("token", &self.token).finish_non_exhaustive()
    }
}

impl<S: SpawningStore> LockGuard<S> {
    /// Returns the fencing token, which is higher than that of every earlier holder that conflicts with this one.
    ///
    /// A process can be paused beyond its lease at any point. The protected resource should therefore refuse a write
    /// whose token is below the highest that it has seen, and a read whose token is below the highest writer's.
    #[must_use]
    pub const fn token(&self) -> Revision {
        self.token
    }

    /// Returns the time for which the lock stays held without another renewal. Once it is zero, it stays zero.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        // The clock is read during the borrow, so a renewal cannot revive a lease that was seen to have ended.
        self.expiry.borrow().since(self.store.instant())
    }

    /// Completes when the lease has ended, which is a tenth of a lease before the lock can be taken over.
    pub async fn lost(&self) {
        let mut expiry = self.expiry.clone();
        while !self.remaining().is_zero() {
            let end = *expiry.borrow_and_update();
            tokio::select! {
                biased;
                () = self.store.sleep_until(end) => {}
                Ok(()) = expiry.changed() => {}
            }
        }
    }

    /// Releases the lock and waits for the confirmation. After an error, a waiter takes over when the lease has ended.
    pub async fn release(self) -> Result<(), LockError<S::Error>> {
        drop(self.expiry);
        join(self.task).await
    }
}

async fn join<T>(task: oneshot::Receiver<T>) -> T {
    task.await.expect("the executor on which a lock was acquired keeps running until its release")
}
