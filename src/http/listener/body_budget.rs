//! Bodies on their way: who gets memory for one, how fast it has to come, and who gives way when memory is short.
//!
//! A body is charged as a whole before any of it is read: as long as it says that it will be, or as long as a value may
//! be where it does not say. What came of it piece by piece would be held while it waits for more, by all of them, and
//! none would ever be whole.
//!
//! ```text
//!   its visitor has room          it is read
//!   it has none                   it waits, once; of one visitor's, who needs least is next
//!   still none, ADMISSION_TIMEOUT     429, and nothing of it was read
//!
//!   while it is read it owes bytes: each puts off when the next is due, and never further than SLACK
//!     after due, others wait      it goes, the furthest behind first: of the same visitor, or of one that holds more;
//!                                 one at a time, so that a quick one is done before its turn comes
//!     at its end in any case      Deadlines::body, and the time that the slowest pace needs for all of it
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::select;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use super::memory_budget::{HttpMemoryBudget, MemoryCharge};
use crate::error::{ApiError, ErrorCode};
use crate::identity::ClientIdentity;

/// Half of what the poorest lines carry upwards. 1 MiB may take 16 s, and [`crate::HttpTimeouts::body`] more.
const BYTES_PER_SECOND_MIN: u32 = 64 * 1024;
/// The same from this machine itself, where no line is poor. All programs that use a door on loopback are one visitor,
/// so among them nothing but pace decides.
const LOCAL_BYTES_PER_SECOND_MIN: u32 = 512 * 1024;
/// Silence that is nobody's fault: a lost packet and its repetition.
const STALL_GRACE: Duration = Duration::from_millis(500);
/// How long a body waits for memory: longer than another one takes to fall behind, and to go.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two looks who has fallen behind, and between two who go for it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const _: () = assert!(STALL_GRACE.as_millis() * 2 < ADMISSION_TIMEOUT.as_millis());

/// The bodies on their way to one node, and their memory. Clones are the same ones.
#[derive(Debug, Clone)]
pub(crate) struct BodyBudget {
    memory: HttpMemoryBudget,
    queue: Arc<Mutex<UploadQueue>>,
    timeout: Duration,
}

#[derive(Debug, Default)]
struct UploadQueue {
    /// By visitor, and then by what they need: who needs least is gone first.
    waiting: BTreeMap<ClientIdentity, BTreeMap<(usize, u64), Arc<UploadSignals>>>,
    active: BTreeMap<u64, ActiveUpload>,
    next_id: u64,
    /// When the next one may be sent away: whoever was let in shall have the time to be quick.
    next_eviction_at: Option<Instant>,
}

/// One that has its memory.
#[derive(Debug)]
struct ActiveUpload {
    client: ClientIdentity,
    charge: MemoryCharge,
    /// When its next byte is owed; none once it is complete.
    due: Option<Instant>,
    signals: Arc<UploadSignals>,
}

/// How an upload is told that something has changed for it.
#[derive(Debug, Default)]
struct UploadSignals {
    admitted: Notify,
    evicted: Notify,
}

impl UploadQueue {
    /// Gives memory to those who wait, as far as there is any.
    fn admit_waiting(&mut self, memory: &HttpMemoryBudget, now: Instant) {
        let mut waiting = std::mem::take(&mut self.waiting);
        for (client, client_queue) in &mut waiting {
            while let Some(((bytes, id), signals)) = client_queue.pop_first() {
                let Some(charge) = self.charge_or_evict(memory, client, bytes, now) else {
                    client_queue.insert((bytes, id), signals);
                    break;
                };
                signals.admitted.notify_one();
                self.active
                    .insert(id, ActiveUpload { client: client.clone(), charge, due: Some(now + STALL_GRACE), signals });
            }
        }
        waiting.retain(|_, client_queue| !client_queue.is_empty());
        self.waiting = waiting;
    }

    /// Memory for a body, if need be that of another one which is behind.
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
        let client_used = memory.used_by(client);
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

/// One body, until it is complete or given up.
#[derive(Debug)]
pub(crate) struct Upload {
    reservation: Reservation,
    /// When it has to be complete.
    deadline: Instant,
}

/// Its place among the others, and its memory, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    id: u64,
    client: ClientIdentity,
    bytes: usize,
    budget: BodyBudget,
    signals: Arc<UploadSignals>,
}

impl BodyBudget {
    /// Bodies may hold `memory`, and take `patience` longer than the slowest pace.
    pub(crate) fn new(memory: HttpMemoryBudget, body_timeout: Duration) -> Self {
        Self { memory, queue: Arc::default(), timeout: body_timeout }
    }

    /// A body of so many bytes begins once there is memory for it.
    pub(crate) async fn admit(&self, client: &ClientIdentity, bytes: usize) -> Result<Upload, ApiError> {
        let reservation = self.enqueue(client, bytes);
        let deadline = Instant::now() + ADMISSION_TIMEOUT;
        while !self.try_admit(reservation.id) {
            if Instant::now() >= deadline {
                return Err(self.memory.reject(client));
            }
            // Called or not: it looks.
            drop(timeout(POLL_INTERVAL, reservation.signals.admitted.notified()).await);
        }
        Ok(Upload { reservation, deadline: Instant::now() + self.timeout + transfer_time(bytes, BYTES_PER_SECOND_MIN) })
    }

    fn enqueue(&self, client: &ClientIdentity, bytes: usize) -> Reservation {
        let (mut queue, signals) = (self.lock(), Arc::<UploadSignals>::default());
        let id = queue.next_id;
        queue.next_id += 1;
        queue.waiting.entry(client.clone()).or_default().insert((bytes, id), signals.clone());
        Reservation { id, client: client.clone(), bytes, budget: self.clone(), signals }
    }

    /// Whether it has its memory by now.
    fn try_admit(&self, id: u64) -> bool {
        let mut queue = self.lock();
        queue.admit_waiting(&self.memory, Instant::now());
        queue.active.contains_key(&id)
    }

    fn lock(&self) -> MutexGuard<'_, UploadQueue> {
        // Whoever holds it does nothing that panics.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many bytes are free.
    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.memory.free()
    }
}

impl Upload {
    /// What `future` brings, unless the upload has to go before.
    pub(crate) async fn run<T>(&self, future: impl Future<Output = T>) -> Result<T, ApiError> {
        let timed_out = |what: String| {
            let text = format!("the body {what}; nothing was written; send it again, faster");
            Err(ApiError::new(ErrorCode::BodyTimedOut, text))
        };
        select! {
            biased;
            output = future => Ok(output),
            () = self.reservation.signals.evicted.notified() => timed_out(format!(
                "came slower than {} bytes a second while others waited for the memory that it held",
                self.reservation.min_rate()
            )),
            () = sleep_until(self.deadline) => timed_out(format!(
                "was not complete within {} and a second for each {BYTES_PER_SECOND_MIN} bytes",
                humantime::format_duration(self.reservation.budget.timeout)
            )),
        }
    }

    /// Bytes have come: they put the next ones off by what they are worth.
    pub(crate) fn on_received(&self, bytes: usize) {
        let (credit, latest) = (transfer_time(bytes, self.reservation.min_rate()), Instant::now() + STALL_GRACE);
        if let Some(active) = self.reservation.budget.lock().active.get_mut(&self.reservation.id) {
            active.due = active.due.map(|due| (due + credit).min(latest));
        }
    }

    /// The body is complete: it owes nothing more, and keeps memory for so many bytes until it is written.
    pub(crate) fn finish(self, bytes: usize) -> Reservation {
        if let Some(active) = self.reservation.budget.lock().active.get_mut(&self.reservation.id) {
            active.due = None;
            active.charge.shrink(bytes);
        }
        self.reservation
    }
}

impl Reservation {
    /// What is owed while others wait, bytes a second.
    fn min_rate(&self) -> u32 {
        if self.client.is_local() { LOCAL_BYTES_PER_SECOND_MIN } else { BYTES_PER_SECOND_MIN }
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

fn transfer_time(bytes: usize, rate: u32) -> Duration {
    Duration::from_secs(u64::try_from(bytes).unwrap_or(u64::MAX)) / rate
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::FailureCode;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const CLIENT_A: ClientIdentity = ClientIdentity::UnixUser(1);
    const CLIENT_B: ClientIdentity = ClientIdentity::UnixUser(2);

    fn body_budget(bytes: usize) -> BodyBudget {
        BodyBudget::new(HttpMemoryBudget::new(bytes, Arc::default()), LONG)
    }

    #[tokio::test]
    async fn upload_that_stands_still_gives_its_memory_to_one_that_moves() {
        let body_budget = body_budget(100);
        let stopped = body_budget.admit(&CLIENT_A, 99).await.unwrap();
        stopped.on_received(98);
        let task = tokio::spawn(async move { stopped.run(std::future::pending::<()>()).await });
        let other = body_budget.admit(&CLIENT_A, 50).await.unwrap();
        let error = task.await.unwrap().unwrap_err();
        assert!(error.code == ErrorCode::BodyTimedOut && error.message.contains("others waited"), "{error:?}");
        drop(other.finish(50));
        assert_eq!(body_budget.free(), 100);
    }

    #[tokio::test]
    async fn uploads_that_move_are_not_sent_away_and_the_newcomer_is_told_to_come_back_once() {
        let body_budget = body_budget(2_000_000);
        let moving = body_budget.admit(&CLIENT_A, 1_500_000).await.unwrap();
        let task: tokio::task::JoinHandle<()> = tokio::spawn(async move {
            loop {
                // More than it has to: the machine may be busy.
                moving.on_received(200_000);
                moving.run(tokio::time::sleep(STALL_GRACE / 10)).await.unwrap();
            }
        });
        let started = Instant::now();
        let error = body_budget.admit(&CLIENT_A, 600_000).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Failed(FailureCode::Overloaded));
        assert!(started.elapsed() < ADMISSION_TIMEOUT * 2, "{:?}", started.elapsed());
        assert!(!task.is_finished(), "it was sent away");
        // Somebody else has room, and takes nothing from one that holds more and is on time.
        drop(body_budget.admit(&CLIENT_B, 400_000).await.unwrap());
        assert!(!task.is_finished(), "it was sent away");
        task.abort();
    }

    #[tokio::test]
    async fn trickle_is_given_up_though_nobody_needs_its_memory() {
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
        assert!(error.code == ErrorCode::BodyTimedOut && error.message.contains("within 100ms"), "{error:?}");
    }

    #[tokio::test]
    async fn who_needs_least_is_served_first_when_there_is_room_again() {
        let body_budget = body_budget(100);
        let reservation = body_budget.admit(&CLIENT_A, 60).await.unwrap().finish(60);
        let admit = |bytes| {
            let body_budget = body_budget.clone();
            tokio::spawn(async move { body_budget.admit(&CLIENT_A, bytes).await })
        };
        let (large, small) = (admit(70), admit(60));
        tokio::time::sleep(POLL_INTERVAL).await;
        drop(reservation);
        let small = small.await.unwrap().unwrap().finish(60);
        assert_eq!(large.await.unwrap().unwrap_err().code, ErrorCode::Failed(FailureCode::Overloaded));
        drop(small);
        assert_eq!((body_budget.free(), body_budget.lock().waiting.values().flatten().count()), (100, 0));
    }

    #[tokio::test]
    async fn modest_visitor_keeps_a_slow_upload_whatever_a_greedy_one_wants() {
        let body_budget = body_budget(100);
        let _slow = body_budget.admit(&CLIENT_B, 10).await.unwrap();
        let reservation = body_budget.admit(&CLIENT_A, 60).await.unwrap().finish(60);
        assert!(body_budget.admit(&CLIENT_A, 30).await.is_err(), "nobody went for it");
        assert_eq!(body_budget.free(), 30);
        drop(reservation);
    }
}
