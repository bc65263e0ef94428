//! The lock protocol, as run by one waiter or holder.
//!
//! The lock's value is a queue of entries in JSON. A contender appends its entry, and the revision of that write is its
//! fencing token. It holds the lock when no earlier entry conflicts with its own. Holders and waiters raise their
//! heartbeat every third of their lease, and remove their entry to leave.
//!
//! A contender counts its lease from when it *sent* its last applied heartbeat. Others remove its entry 1.1 leases
//! after they first *received* that heartbeat. So the lease ends first, unless the rates of the monotonic clocks differ
//! by more than 10%. Safety does not depend on wall clocks.
//!
//! Every write is conditional on the revision. A write of unknown outcome therefore needs no resolve: it extends no
//! lease, yields no token, and cannot apply after the contender's next applied write.
//!
//! The change feed only tells a waiter when to read (`wakeups`). Every heartbeat is a change, so waking all waiters
//! would cost the square of their number. The next waiter therefore always follows the feed. Those behind it pause
//! between their reads, and follow the feed only if heartbeats are rarer than these reads.

use std::time::Duration;

use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Expiry, Instant, excerpt};
use quorate_protocol::wire::FailureCode;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use super::wakeups::{WaitLimits, Wakeups};
use super::{LEASE_RANGE, Lock, LockError, Snapshot, SpawningStore, WriteError, jitter, write};

/// Maximum number of holders and waiters. Every heartbeat rewrites all entries.
pub(super) const ENTRIES_MAX: usize = 256;
/// The interval at which a waiter polls after the queue has advanced.
const POLL_MIN: Duration = Duration::from_millis(10);
/// The interval at which a waiter polls a queue that has not advanced for a long time.
pub(super) const POLL_MAX: Duration = Duration::from_secs(1);
/// The polling intervals for which a waiter pauses behind as many or more other waiters. That saves more requests than
/// heartbeats cost the next waiter. Longer pauses would add up when a queue drains.
const PAUSE_INTERVALS_MAX: u32 = 2;
/// The longest time for which a waiter relies on the feed's silence. It matters only if all leases are long.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time for which a new contender leaves the lock to a late renewal: enough for two intercontinental round trips.
const LATE_RENEWAL_PAUSE: Duration = Duration::from_millis(300);
/// The pause after a failed request, which the store has already retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum time for which a contender retries to remove its entry, so that an outage does not block its shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive writes without a usable lease after which the wait limit applies even to a free lock. The
/// backoff also stops growing here.
const SETBACKS_MAX: u32 = 32;

/// The kind of access that a lock grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

/// The stored value of a lock. A lock without entries is an absent item.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LockValue {
    queue: Vec<LockEntry>,
}

/// Returns whether `value` is the queue of a lock, without any padding.
#[must_use]
pub fn is_lock_value(value: &[u8]) -> bool {
    serde_json::from_slice::<LockValue>(value).is_ok_and(|lock| {
        lock.queue.len() <= ENTRIES_MAX && serde_json::to_vec(&lock).is_ok_and(|compact| value.len() <= compact.len())
    })
}

/// A holder or waiter in a lock's queue.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LockEntry {
    id: u128,
    mode: LockMode,
    lease_ms: u64,
    /// A number that rises with every write of the contender. It follows the contender's wall clock in milliseconds.
    heartbeat: u64,
}

impl LockEntry {
    const fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }
}

/// Returns whether a stored value is a lock that has a holder or a waiter.
#[must_use]
pub fn is_held_lock(value: &[u8]) -> bool {
    serde_json::from_slice::<LockValue>(value).is_ok_and(|lock| !lock.queue.is_empty())
}

/// An entry with the local observations of its heartbeat.
struct ObservedEntry {
    entry: LockEntry,
    /// The time from which the entry may be removed if it is unchanged.
    removable_at: Instant,
    /// Whether the heartbeat has been seen to change.
    was_renewed: bool,
}

/// The state of one acquisition of a lock, from joining the queue to leaving it.
pub(super) struct Contender<S> {
    lock: Lock<S>,
    entry: LockEntry,
    /// The last known queue, which the item had at `revision`.
    queue: Vec<ObservedEntry>,
    revision: Revision,
    /// The revision at which the entry was appended, if it is known and the entry is still in the queue.
    token: Option<Revision>,
    /// The start of the current lease.
    renewed_at: Instant,
    /// Whether any write was applied or may still be.
    has_written: bool,
    /// The end of the lease as the guard sees it. The channel closes when the lock is no longer wanted.
    expiry: watch::Sender<Instant>,
}

impl<S: SpawningStore> Contender<S> {
    pub(super) fn new(mut lock: Lock<S>, expiry: watch::Sender<Instant>) -> Self {
        // A request that hangs must leave time for another one within the lease.
        lock.store = lock.store.with_timeout(lock.lease / 3);
        let lease_ms = u64::try_from(lock.lease.as_millis()).expect("the lease was validated");
        let entry = LockEntry { id: lock.store.random_id(), mode: lock.mode, lease_ms, heartbeat: 0 };
        let renewed_at = lock.store.instant();
        Self {
            lock,
            entry,
            queue: Vec::new(),
            revision: Revision::default(),
            token: None,
            renewed_at,
            has_written: false,
            expiry,
        }
    }

    /// Waits for the lock, sends the token to `grant`, and holds the lock until the guard is dropped.
    pub(super) async fn run(mut self, grant: oneshot::Sender<Revision>) -> Result<(), LockError<S::Error>> {
        let granted = self.wait().await;
        if let Ok(token) = granted {
            self.expiry.send_replace(self.renewed_at.after(self.entry.lease()));
            grant.send(token).unwrap_or_default();
            self.hold().await;
            // After a lost lease, the holder may need the time until the takeover to stop its work.
            self.expiry.closed().await;
        }
        granted.and(self.leave().await)
    }

    async fn wait(&mut self) -> Result<Revision, LockError<S::Error>> {
        let started = self.now();
        let mut blockers = 0;
        let mut advanced_at = started;
        let mut setbacks = 0;
        let feed = self.lock.feed.take();
        let mut wakeups = feed.map(|feed| Wakeups::new(self.lock.store.clone(), self.lock.address.clone(), feed));
        let mut last_request = self.read().await;
        // A stream of short acquisitions could otherwise outrun every renewal of a more distant holder.
        if self.queue.iter().any(|observed| self.is_renewal_late(observed)) {
            self.pause_until(self.now().after(LATE_RENEWAL_PAUSE)).await;
            last_request = self.read().await;
        }
        while !self.expiry.is_closed() {
            let patience = self.lock.wait.saturating_sub(self.now().since(started));
            match last_request {
                Err(LockError::Store(error)) if Self::is_transient(&error) && !patience.is_zero() => {
                    self.pause_until(self.now().after(RETRY_DELAY)).await;
                    last_request = self.read().await;
                    continue;
                }
                other => other?,
            }
            if std::mem::replace(&mut blockers, self.blockers().count()) != blockers {
                advanced_at = self.now();
            }
            // The holder needs enough of its lease for the next renewal.
            if let Some(token) = self.token.filter(|_| self.now() < self.renewed_at.after(self.entry.lease() / 2)) {
                setbacks = 0;
                if blockers == 0 {
                    return Ok(token);
                }
            }
            if patience.is_zero()
                && (setbacks == SETBACKS_MAX || self.blockers().any(|observed| self.appears_alive(observed)))
            {
                return Err(LockError::Busy);
            }
            let is_full = self.token.is_none() && self.others().count() >= ENTRIES_MAX;
            if is_full && self.queue.iter().all(|observed| self.appears_alive(observed)) {
                return Err(LockError::QueueFull);
            }
            let write_at = match self.token {
                Some(_) => {
                    self.blockers().map(|observed| observed.removable_at).fold(self.renewal_time(), Instant::min)
                }
                None if is_full => self.now().after(POLL_MAX),
                None => started,
            };
            if self.now() < write_at {
                let limit = if patience.is_zero() { SILENCE_MAX } else { SILENCE_MAX.min(patience) };
                let end = self.now().after(limit).min(write_at);
                let may_have_changed = self.wait_for_change(wakeups.as_mut(), advanced_at, end).await;
                // The write is conditional, so it needs no read unless it is likely to fail.
                if !may_have_changed && end == write_at {
                    last_request = Ok(());
                    continue;
                }
            } else {
                setbacks = SETBACKS_MAX.min(setbacks + 1);
                let sent = self.now();
                let applied = self.send_heartbeat().await;
                if !matches!(applied, Ok(false)) {
                    last_request = applied.map(drop);
                    continue;
                }
                // Waiters back off and holders do not, so that waiters cannot crowd out a renewal.
                let limit = (self.now().since(sent) * 2 * setbacks).min(self.entry.lease() / 10);
                self.pause_until(self.now().after(jitter(&self.lock.store, limit))).await;
            }
            last_request = self.read().await;
        }
        Err(LockError::Canceled)
    }

    /// Waits until the next read is due, at most until `end`. Returns false if the feed has shown no change by then.
    async fn wait_for_change(&self, wakeups: Option<&mut Wakeups<S>>, advanced_at: Instant, end: Instant) -> bool {
        let now = self.now();
        let ahead = self.waiters_ahead();
        let intervals = ahead.min(PAUSE_INTERVALS_MAX);
        let interval = (now.since(advanced_at) / 8).min(POLL_MAX);
        // Each of the waiters ahead needs a few milliseconds, even if it releases the lock at once.
        let pause = (interval * intervals).max(POLL_MIN / 2 * ahead);
        let interval = interval.max(POLL_MIN).max(pause);
        let Some(wakeups) = wakeups.filter(|_| !self.expects_heartbeat_within(POLL_MAX * intervals)) else {
            self.pause_until(now.after(interval).min(end)).await;
            return true;
        };
        let may_have_changed = tokio::select! {
            biased;
            () = self.expiry.closed() => true,
            may_have_changed = wakeups.wait(self.revision, WaitLimits { interval, end }) => may_have_changed,
        };
        self.pause_until(now.after(pause).min(end)).await;
        may_have_changed
    }

    /// Returns the number of earlier entries that do not hold the lock.
    fn waiters_ahead(&self) -> u32 {
        let holders = self.queue.iter().take_while(|observed| observed.entry.mode == LockMode::Shared).count().max(1);
        let ahead = self.queue.iter().take_while(|observed| observed.entry.id != self.entry.id).skip(holders).count();
        u32::try_from(ahead).expect("a queue is short")
    }

    /// Returns whether the contenders together send at least one heartbeat per `period`.
    fn expects_heartbeat_within(&self, period: Duration) -> bool {
        let thousandths = |observed: &ObservedEntry| 3 * period.as_micros() / u128::from(observed.entry.lease_ms);
        self.queue.iter().map(thousandths).sum::<u128>() >= 1_000
    }

    /// Renews the lease until it has ended or the guard is dropped.
    async fn hold(&mut self) {
        loop {
            self.pause_until(self.renewal_time()).await;
            if self.expiry.is_closed() || *self.expiry.borrow() <= self.now() {
                return;
            }
            let end = match self.send_heartbeat().await {
                Ok(_) if self.token.is_some() => self.renewed_at.after(self.entry.lease()),
                Err(LockError::Store(_)) => {
                    self.pause_until(self.now().after(RETRY_DELAY)).await;
                    continue;
                }
                // The entry was removed, or the item was overwritten.
                Ok(_) | Err(_) => self.now(),
            };
            self.expiry.send_modify(|expiry| {
                if self.now() < *expiry {
                    *expiry = end;
                }
            });
        }
    }

    /// Removes the entry. Writes even if the entry is not in the queue, so that a delayed write cannot add it.
    async fn leave(&mut self) -> Result<(), LockError<S::Error>> {
        let deadline = self.now().after(self.entry.lease().min(LEAVE_TIMEOUT));
        while self.has_written {
            match self.replace_queue(self.others().collect()).await {
                Ok(true) => break,
                Ok(false) if self.now() < deadline => {}
                Ok(false) => return Err(LockError::Busy),
                Err(LockError::Store(error)) if Self::is_transient(&error) && self.now() < deadline => {
                    self.lock.store.sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Renews the entry, or appends it if it has no token, and removes expired entries. Returns whether that applied.
    async fn send_heartbeat(&mut self) -> Result<bool, LockError<S::Error>> {
        self.entry.heartbeat = self.lock.store.now().as_millis().max(self.entry.heartbeat + 1);
        let sent = self.now();
        let keep = |observed: &ObservedEntry| match observed.entry.id == self.entry.id {
            true => self.token.map(|_| self.entry),
            false => (sent < observed.removable_at).then_some(observed.entry),
        };
        let queue = self.queue.iter().filter_map(keep).chain(self.token.is_none().then_some(self.entry)).collect();
        let is_applied = self.replace_queue(queue).await?;
        if is_applied {
            self.token.get_or_insert(self.revision);
            self.renewed_at = sent;
            #[cfg(test)]
            if self.lock.lease_from_reply {
                self.renewed_at = self.now();
            }
        }
        Ok(is_applied)
    }

    /// Writes `queue` if the item is unchanged, and returns whether it was. Either way, learns the current queue.
    async fn replace_queue(&mut self, queue: Vec<LockEntry>) -> Result<bool, LockError<S::Error>> {
        let new = LockValue { queue };
        let change = if new.queue.is_empty() {
            Change::Delete
        } else {
            let value = serde_json::to_vec(&new).expect("a queue can be serialized").into();
            // The table's default TTL must not end a lease.
            Change::Put { value, expires_at: Expiry::EXPLICIT_NEVER, preserved_time: None }
        };
        let condition = Condition::Revision(self.revision);
        let decision = match write(&self.lock.store, self.lock.address.clone(), condition, change).await {
            Ok(decision) => decision,
            Err(WriteError::NotApplied(cause)) => return Err(LockError::Store(cause)),
            Err(WriteError::OutcomeUnknown { cause, .. }) => {
                self.has_written = true;
                return Err(LockError::Store(cause));
            }
        };
        if let Some(current) = decision.current {
            return self.decode(Snapshot::from_reply::<S>(current)).map(|()| false);
        }
        self.has_written = true;
        self.observe(new, decision.revision);
        Ok(true)
    }

    async fn read(&mut self) -> Result<(), LockError<S::Error>> {
        let item = Snapshot::read(&self.lock.store, &self.lock.address).await;
        self.decode(item)
    }

    fn decode(&mut self, item: Result<Snapshot, S::Error>) -> Result<(), LockError<S::Error>> {
        let Snapshot { value, revision, .. } = item.map_err(LockError::Store)?;
        let value = value.map_or_else(|| Ok(LockValue::default()), |value| serde_json::from_slice(&value));
        let value = value.map_err(|error| LockError::NotALock(excerpt(error)))?;
        if value.queue.len() > ENTRIES_MAX
            || !value.queue.iter().all(|observed| LEASE_RANGE.contains(&observed.lease()))
        {
            return Err(LockError::NotALock("too many entries or an invalid lease".to_owned()));
        }
        self.observe(value, revision);
        Ok(())
    }

    fn observe(&mut self, value: LockValue, revision: Revision) {
        self.token = self.token.filter(|_| value.queue.iter().any(|entry| entry.id == self.entry.id));
        let observe = |entry: LockEntry| match self.queue.iter().find(|old| old.entry.id == entry.id) {
            Some(old) if old.entry == entry => ObservedEntry { entry, ..*old },
            old => ObservedEntry {
                entry,
                removable_at: self.now().after(entry.lease() * 11 / 10),
                was_renewed: old.is_some(),
            },
        };
        (self.queue, self.revision) = (value.queue.into_iter().map(observe).collect(), revision);
    }

    /// Returns the unexpired entries of the other contenders.
    fn others(&self) -> impl Iterator<Item = LockEntry> {
        self.queue
            .iter()
            .filter(|observed| observed.entry.id != self.entry.id && self.now() < observed.removable_at)
            .map(|observed| observed.entry)
    }

    /// Returns the entries that must leave the queue before the lock is granted.
    fn blockers(&self) -> impl Iterator<Item = &ObservedEntry> {
        let ahead = self.queue.iter().take_while(|observed| observed.entry.id != self.entry.id);
        ahead.filter(|observed| [observed.entry.mode, self.entry.mode].contains(&LockMode::Exclusive))
    }

    /// Guesses whether an entry's contender is running. The guess decides only whether to give up, never who holds.
    fn appears_alive(&self, observed: &ObservedEntry) -> bool {
        let age_ms = self.lock.store.now().as_millis().abs_diff(observed.entry.heartbeat);
        observed.was_renewed || age_ms < observed.entry.lease_ms
    }

    /// Guesses whether an entry's contender is running but failing to renew its lease.
    fn is_renewal_late(&self, observed: &ObservedEntry) -> bool {
        let age_ms = self.lock.store.now().as_millis().saturating_sub(observed.entry.heartbeat);
        (observed.entry.lease_ms / 2..observed.entry.lease_ms).contains(&age_ms)
    }

    fn now(&self) -> Instant {
        self.lock.store.instant()
    }

    fn renewal_time(&self) -> Instant {
        self.renewed_at.after(self.entry.lease() / 3)
    }

    fn is_transient(error: &S::Error) -> bool {
        S::is_unavailable(error) || S::failure_code(error) == Some(FailureCode::OutcomeUnknown)
    }

    /// Sleeps until `end`, or until the lock is no longer wanted.
    async fn pause_until(&self, end: Instant) {
        tokio::select! {
            biased;
            () = self.expiry.closed() => {}
            () = self.lock.store.sleep_until(end) => {}
        }
    }
}
