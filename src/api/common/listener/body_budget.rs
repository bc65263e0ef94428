//! Memory admission for request bodies, with a minimum upload rate and eviction of slow uploads.
//!
//! A body is charged in full before any of it is read: its declared length, or the maximum value size if it declares
//! none. Charging incrementally could deadlock, with every upload holding some memory while waiting for more.
//!
//! - If the client is within its quota, the body is read immediately.
//! - Otherwise the body waits in a queue. Among one client's bodies, the smallest is admitted first.
//! - If there is still no memory after `ADMISSION_TIMEOUT`, the request gets a 429 and its body is not read.
//!
//! Every active upload has a due time for its next byte. Received bytes postpone it, to at most `STALL_GRACE` from now.
//! While a body waits, the most overdue upload of the same client, or of a client that holds more memory, is evicted.
//! Evictions happen one at a time, so that a fast upload finishes before it becomes a candidate.
//!
//! Even without contention, a body must be complete within `HttpTimeouts::body` plus its transfer time at the minimum
//! rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::wire::{Failure, FailureCode};
use tokio::select;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::identity::ClientIdentity;
use crate::{HttpMemoryBudget, MemoryCharge};

/// The minimum rate at which a client must send an HTTP request body: half the upstream bandwidth of the slowest
/// network connections. At this rate 1 MiB may take 16 s, plus [`crate::HttpTimeouts::body`].
const BYTES_PER_SECOND_MIN: u32 = 64 * 1024;
/// The longest pause in an HTTP request body before the request may be aborted to free its memory. It allows for
/// retransmitting a lost packet.
const STALL_GRACE: Duration = Duration::from_millis(500);
/// The longest time that an HTTP request waits for memory for its body. It is long enough for a stalled upload to be
/// detected and aborted.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks for stalled HTTP request bodies, and the minimum time between aborting two of them.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const _: () = assert!(STALL_GRACE.as_millis() * 2 < ADMISSION_TIMEOUT.as_millis());

/// The node-wide memory budget and admission queue for HTTP request bodies. Clones share their state.
#[derive(Debug, Clone)]
pub struct BodyBudget {
    memory: HttpMemoryBudget,
    queue: Arc<Mutex<UploadQueue>>,
    timeout: Duration,
}

/// Tracks which HTTP request bodies hold buffer memory and which wait for it, to decide which to read next and which to
/// abort.
#[derive(Debug, Default)]
struct UploadQueue {
    /// The waiting uploads of each client, keyed by size and ID so that the smallest is admitted first.
    waiting: BTreeMap<ClientIdentity, BTreeMap<(usize, u64), Arc<UploadSignals>>>,
    active: BTreeMap<u64, ActiveUpload>,
    next_id: u64,
    /// The earliest time at which another stalled upload may be aborted. The delay lets the upload that just received
    /// the freed memory finish.
    next_eviction_at: Option<Instant>,
}

/// Tracks an HTTP request body that has been granted buffer memory, so that the memory can be reclaimed if the sender
/// stalls.
#[derive(Debug)]
struct ActiveUpload {
    client: ClientIdentity,
    charge: MemoryCharge,
    /// The time by which the next byte must arrive, or `None` once the body is complete.
    due: Option<Instant>,
    signals: Arc<UploadSignals>,
}

/// The notifications that tell an HTTP request that its body has been granted memory, or has been aborted for arriving
/// too slowly.
#[derive(Debug, Default)]
struct UploadSignals {
    admitted: Notify,
    evicted: Notify,
}

impl UploadQueue {
    /// Grants buffer memory to waiting HTTP request bodies for as long as enough is available.
    fn admit_waiting(&mut self, memory: &HttpMemoryBudget, now: Instant) {
        let mut waiting = std::mem::take(&mut self.waiting);
        for (client, client_queue) in &mut waiting {
            while let Some(((bytes, id), signals)) = client_queue.pop_first() {
                let Some(charge) = self.charge_or_evict(memory, client, bytes, now) else {
                    client_queue.insert((bytes, id), signals);
                    break;
                };
                signals.admitted.notify_one();
                self.activate(id, client, charge, signals, now);
            }
        }
        waiting.retain(|_, client_queue| !client_queue.is_empty());
        self.waiting = waiting;
    }

    fn activate(
        &mut self,
        id: u64,
        client: &ClientIdentity,
        charge: MemoryCharge,
        signals: Arc<UploadSignals>,
        now: Instant,
    ) {
        self.active.insert(id, ActiveUpload { client: client.clone(), charge, due: Some(now + STALL_GRACE), signals });
    }

    /// Tries to reserve memory for an HTTP request body, aborting one stalled upload if necessary.
    fn charge_or_evict(
        &mut self,
        memory: &HttpMemoryBudget,
        client: &ClientIdentity,
        bytes: usize,
        now: Instant,
    ) -> Option<MemoryCharge> {
        let charge = memory.try_charge(client, bytes);
        if charge.is_some() || self.next_eviction_at.is_some_and(|until| now < until) {
            return charge;
        }
        let client_used = memory.quota(client).used();
        let is_evictable =
            |active: &ActiveUpload| active.client == *client || active.charge.client_usage() > client_used;
        let overdue = self.active.iter().filter(|(_, active)| is_evictable(active));
        let overdue = overdue.filter_map(|(id, active)| Some((active.due.filter(|due| *due < now)?, *id)));
        let (_, id) = overdue.min()?;
        let active = self.active.remove(&id)?;
        active.signals.evicted.notify_one();
        memory.record_rejected();
        self.next_eviction_at = Some(now + POLL_INTERVAL);
        drop(active);
        memory.try_charge(client, bytes)
    }
}

/// A request body that is being received, with its memory reservation and deadline.
#[derive(Debug)]
pub(crate) struct Upload {
    reservation: Reservation,
    /// The time by which the body must be complete.
    deadline: Instant,
}

/// A guard that holds an HTTP request body's buffer memory, or its position in the queue for that memory, until it is
/// dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    id: u64,
    client: ClientIdentity,
    bytes: usize,
    budget: BodyBudget,
    signals: Arc<UploadSignals>,
}

impl BodyBudget {
    /// Creates the limiter that grants `memory` to HTTP request bodies. A body may take `body_timeout` longer than its
    /// transfer time at the minimum upload rate.
    #[must_use]
    pub fn new(memory: HttpMemoryBudget, body_timeout: Duration) -> Self {
        Self { memory, queue: Arc::default(), timeout: body_timeout }
    }

    /// Waits until `bytes` of memory are reserved for a body. Fails with `Overloaded` after `ADMISSION_TIMEOUT`.
    pub(crate) async fn admit(&self, client: &ClientIdentity, bytes: usize) -> Result<Upload, Failure> {
        let mut now = Instant::now();
        let deadline = now + ADMISSION_TIMEOUT;
        let (reservation, is_admitted) = self.enqueue(client, bytes, now);
        while !is_admitted && !self.try_admit(reservation.id) {
            if now >= deadline {
                return Err(self.memory.reject(client));
            }
            // Retry even without a notification, because another upload may have become overdue.
            drop(timeout(POLL_INTERVAL, reservation.signals.admitted.notified()).await);
            now = Instant::now();
        }
        Ok(Upload { reservation, deadline: now + self.timeout + transfer_time(bytes) })
    }

    /// Admits a body if none is waiting and it fits, or else adds it to the queue. Returns whether it was admitted.
    fn enqueue(&self, client: &ClientIdentity, bytes: usize, now: Instant) -> (Reservation, bool) {
        let mut queue = self.lock();
        let signals = Arc::<UploadSignals>::default();
        let id = queue.next_id;
        queue.next_id += 1;
        let charge = if queue.waiting.is_empty() { self.memory.try_charge(client, bytes) } else { None };
        let is_admitted = charge.is_some();
        match charge {
            Some(charge) => queue.activate(id, client, charge, signals.clone(), now),
            None => drop(queue.waiting.entry(client.clone()).or_default().insert((bytes, id), signals.clone())),
        }
        (Reservation { id, client: client.clone(), bytes, budget: self.clone(), signals }, is_admitted)
    }

    /// Grants memory to waiting HTTP request bodies if possible, and returns whether the body `id` now has its memory.
    fn try_admit(&self, id: u64) -> bool {
        let mut queue = self.lock();
        queue.admit_waiting(&self.memory, Instant::now());
        queue.active.contains_key(&id)
    }

    fn lock(&self) -> MutexGuard<'_, UploadQueue> {
        // No code panics while holding this lock.
        self.queue.lock()
    }

    /// Returns the number of bytes still available for buffering HTTP request bodies.
    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.memory.limit().saturating_sub(self.memory.used())
    }
}

impl Upload {
    /// Awaits `future`, or fails with `TimedOut` if the upload is evicted or reaches its deadline first.
    pub(crate) async fn run<T>(&self, future: impl Future<Output = T>) -> Result<T, Failure> {
        let timed_out = |what: String| {
            let text = format!("the request body {what}; nothing was written; retry with a faster upload");
            Err(Failure::new(FailureCode::TimedOut, text))
        };
        select! {
            biased;
            output = future => Ok(output),
            () = self.reservation.signals.evicted.notified() => timed_out(format!(
                "arrived at less than {BYTES_PER_SECOND_MIN} bytes per second while other requests waited for its \
                 memory"
            )),
            () = sleep_until(self.deadline) => timed_out(format!(
                "was not complete within {} plus one second per {BYTES_PER_SECOND_MIN} bytes",
                humantime::format_duration(self.reservation.budget.timeout)
            )),
        }
    }

    /// Records that `bytes` more bytes of an HTTP request body have arrived, and extends the deadline after which the
    /// upload counts as stalled. The extension is the time needed to send that many bytes at the minimum upload rate,
    /// but the deadline is never more than `STALL_GRACE` away.
    pub(crate) fn on_received(&self, bytes: usize) {
        let credit = transfer_time(bytes);
        let latest = Instant::now() + STALL_GRACE;
        if let Some(active) = self.reservation.budget.lock().active.get_mut(&self.reservation.id) {
            active.due = active.due.map(|due| (due + credit).min(latest));
        }
    }

    /// Marks the body as complete, so that it can no longer be evicted, and shrinks its reservation to `bytes`.
    pub(crate) fn finish(self, bytes: usize) -> Reservation {
        if let Some(active) = self.reservation.budget.lock().active.get_mut(&self.reservation.id) {
            active.due = None;
            active.charge.shrink(bytes);
        }
        self.reservation
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut queue = self.budget.lock();
        queue.active.remove(&self.id);
        if let Some(client_queue) = queue.waiting.get_mut(&self.client) {
            client_queue.remove(&(self.bytes, self.id));
        }
        if !queue.waiting.is_empty() {
            queue.admit_waiting(&self.budget.memory, Instant::now());
        }
    }
}

pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(u64::try_from(bytes).unwrap_or(u64::MAX)) / BYTES_PER_SECOND_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const CLIENT_A: ClientIdentity = ClientIdentity::UnixUser(1);
    const CLIENT_B: ClientIdentity = ClientIdentity::UnixUser(2);

    fn body_budget(bytes: usize) -> BodyBudget {
        BodyBudget::new(HttpMemoryBudget::new(bytes, Arc::default()), LONG)
    }

    #[tokio::test]
    async fn stalled_upload_is_evicted_for_a_waiting_one() {
        let body_budget = body_budget(100);
        let stopped = body_budget.admit(&CLIENT_A, 99).await.unwrap();
        stopped.on_received(98);
        let task = tokio::spawn(async move { stopped.run(std::future::pending::<()>()).await });
        let other = body_budget.admit(&CLIENT_A, 50).await.unwrap();
        let error = task.await.unwrap().unwrap_err();
        assert!(error.code == FailureCode::TimedOut && error.message.contains("other requests waited"), "{error:?}");
        drop(other.finish(50));
        assert_eq!(body_budget.free(), 100);
    }

    #[tokio::test]
    async fn progressing_upload_is_kept_and_waiting_one_is_rejected() {
        let body_budget = body_budget(2_000_000);
        let moving = body_budget.admit(&CLIENT_A, 1_500_000).await.unwrap();
        let task: tokio::task::JoinHandle<()> = tokio::spawn(async move {
            loop {
                // Well above the minimum rate, in case the machine is busy.
                moving.on_received(200_000);
                moving.run(tokio::time::sleep(STALL_GRACE / 10)).await.unwrap();
            }
        });
        let started = Instant::now();
        let error = body_budget.admit(&CLIENT_A, 600_000).await.unwrap_err();
        assert_eq!(error.code, FailureCode::Overloaded);
        assert!(started.elapsed() < ADMISSION_TIMEOUT * 2, "{:?}", started.elapsed());
        assert!(!task.is_finished(), "the progressing upload was evicted");
        // Another client is within its quota. Admitting it must not evict the larger upload, which is on time.
        drop(body_budget.admit(&CLIENT_B, 400_000).await.unwrap());
        assert!(!task.is_finished(), "the progressing upload was evicted");
        task.abort();
    }

    #[tokio::test]
    async fn slow_upload_times_out_even_without_contention() {
        let body_timeout = STALL_GRACE / 5;
        let slow = BodyBudget::new(HttpMemoryBudget::new(100_000, Arc::default()), body_timeout)
            .admit(&CLIENT_A, 1_000)
            .await
            .unwrap();
        let error = loop {
            match slow.run(tokio::time::sleep(body_timeout / 10)).await {
                Ok(()) => slow.on_received(1),
                Err(error) => break error,
            }
        };
        assert!(error.code == FailureCode::TimedOut && error.message.contains("within 100ms"), "{error:?}");
    }

    #[tokio::test]
    async fn smallest_waiting_upload_is_admitted_first() {
        let body_budget = body_budget(100);
        let reservation = body_budget.admit(&CLIENT_A, 60).await.unwrap().finish(60);
        let admit = |bytes| {
            let body_budget = body_budget.clone();
            tokio::spawn(async move { body_budget.admit(&CLIENT_A, bytes).await })
        };
        let large = admit(70);
        let small = admit(60);
        tokio::time::sleep(POLL_INTERVAL).await;
        drop(reservation);
        let small = small.await.unwrap().unwrap().finish(60);
        assert_eq!(large.await.unwrap().unwrap_err().code, FailureCode::Overloaded);
        drop(small);
        assert_eq!((body_budget.free(), body_budget.lock().waiting.values().flatten().count()), (100, 0));
    }

    #[tokio::test]
    async fn heavy_client_cannot_evict_slow_upload_of_light_client() {
        let body_budget = body_budget(100);
        let _slow = body_budget.admit(&CLIENT_B, 10).await.unwrap();
        let reservation = body_budget.admit(&CLIENT_A, 60).await.unwrap().finish(60);
        assert!(body_budget.admit(&CLIENT_A, 30).await.is_err(), "the other client's upload must not be evicted");
        assert_eq!(body_budget.free(), 30);
        drop(reservation);
    }
}
