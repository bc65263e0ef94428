//! Bodies on their way: who gets memory for one, how fast it has to come, and who gives way when memory is short.
//!
//! A body is charged as a whole before any of it is read: as long as it says that it will be, or as long as a value may
//! be where it does not say. What came of it piece by piece would be held while it waits for more, by all of them, and
//! none would ever be whole.
//!
//! ```text
//!   its visitor has room          it is read
//!   it has none                   it waits, once; of one visitor's, who needs least is next
//!   still none, MEMORY_WITHIN     429, and nothing of it was read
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

use super::memory_budget::{Charge, Memory};
use crate::error::{Code, Refusal};
use crate::identity::Visitor;

/// Half of what the poorest lines carry upwards. 1 MiB may take 16 s, and [`crate::Deadlines::body`] more.
const BYTES_PER_SECOND_MIN: u32 = 64 * 1024;
/// The same from this machine itself, where no line is poor. All programs that use a door on loopback are one visitor,
/// so among them nothing but pace decides.
const LOCAL_BYTES_PER_SECOND_MIN: u32 = 512 * 1024;
/// Silence that is nobody's fault: a lost packet and its repetition.
const SLACK: Duration = Duration::from_millis(500);
/// How long a body waits for memory: longer than another one takes to fall behind, and to go.
const MEMORY_WITHIN: Duration = Duration::from_secs(2);
/// Between two looks who has fallen behind, and between two who go for it.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
const _: () = assert!(SLACK.as_millis() * 2 < MEMORY_WITHIN.as_millis());

/// The bodies on their way to one node, and their memory. Clones are the same ones.
#[derive(Debug, Clone)]
pub(crate) struct Uploads {
    memory: Memory,
    queue: Arc<Mutex<Queue>>,
    patience: Duration,
}

#[derive(Debug, Default)]
struct Queue {
    /// By visitor, and then by what they need: who needs least is gone first.
    waiting: BTreeMap<Visitor, BTreeMap<(usize, u64), Arc<Bells>>>,
    served: BTreeMap<u64, Served>,
    next: u64,
    /// When the next one may be sent away: whoever was let in shall have the time to be quick.
    patient_until: Option<Instant>,
}

/// One that has its memory.
#[derive(Debug)]
struct Served {
    who: Visitor,
    charge: Charge,
    /// When its next byte is owed; none once it is complete.
    due: Option<Instant>,
    bells: Arc<Bells>,
}

/// How an upload is told that something has changed for it.
#[derive(Debug, Default)]
struct Bells {
    admitted: Notify,
    dismissed: Notify,
}

impl Queue {
    /// Gives memory to those who wait, as far as there is any.
    fn settle(&mut self, memory: &Memory, now: Instant) {
        let mut waiting = std::mem::take(&mut self.waiting);
        for (who, own) in &mut waiting {
            while let Some(((bytes, number), bells)) = own.pop_first() {
                let Some(charge) = self.find(memory, who, bytes, now) else {
                    own.insert((bytes, number), bells);
                    break;
                };
                bells.admitted.notify_one();
                self.served.insert(number, Served { who: who.clone(), charge, due: Some(now + SLACK), bells });
            }
        }
        waiting.retain(|_, own| !own.is_empty());
        self.waiting = waiting;
    }

    /// Memory for a body, if need be that of another one which is behind.
    fn find(&mut self, memory: &Memory, who: &Visitor, bytes: usize, now: Instant) -> Option<Charge> {
        let charge = memory.try_charge(who, bytes);
        if charge.is_some() || self.patient_until.is_some_and(|until| now < until) {
            return charge;
        }
        let own = memory.held_by(who);
        let makes_way = |served: &Served| served.who == *who || served.charge.of_visitor() > own;
        let behind = self.served.iter().filter(|(_, served)| makes_way(served));
        let behind = behind.filter_map(|(number, served)| Some((served.due.filter(|due| *due < now)?, *number)));
        let (_, number) = behind.min()?;
        let served = self.served.remove(&number)?;
        served.bells.dismissed.notify_one();
        memory.count_refused();
        self.patient_until = Some(now + LOOK_AGAIN);
        drop(served);
        memory.try_charge(who, bytes)
    }
}

/// One body, until it is complete or given up.
#[derive(Debug)]
pub(crate) struct Upload {
    deposit: Deposit,
    /// When it has to be complete.
    end: Instant,
}

/// Its place among the others, and its memory, until it is dropped.
#[derive(Debug)]
pub(crate) struct Deposit {
    number: u64,
    who: Visitor,
    bytes: usize,
    uploads: Uploads,
    bells: Arc<Bells>,
}

impl Uploads {
    /// Bodies may hold `memory`, and take `patience` longer than the slowest pace.
    pub(crate) fn new(memory: Memory, patience: Duration) -> Self {
        Self { memory, queue: Arc::default(), patience }
    }

    /// A body of so many bytes begins once there is memory for it.
    pub(crate) async fn begin(&self, who: &Visitor, bytes: usize) -> Result<Upload, Refusal> {
        let deposit = self.enter(who, bytes);
        let last = Instant::now() + MEMORY_WITHIN;
        while !self.look(deposit.number) {
            if Instant::now() >= last {
                return Err(self.memory.refuse(who));
            }
            // Called or not: it looks.
            drop(timeout(LOOK_AGAIN, deposit.bells.admitted.notified()).await);
        }
        Ok(Upload { deposit, end: Instant::now() + self.patience + time_for(bytes, BYTES_PER_SECOND_MIN) })
    }

    fn enter(&self, who: &Visitor, bytes: usize) -> Deposit {
        let (mut queue, bells) = (self.lock(), Arc::<Bells>::default());
        let number = queue.next;
        queue.next += 1;
        queue.waiting.entry(who.clone()).or_default().insert((bytes, number), bells.clone());
        Deposit { number, who: who.clone(), bytes, uploads: self.clone(), bells }
    }

    /// Whether it has its memory by now.
    fn look(&self, number: u64) -> bool {
        let mut queue = self.lock();
        queue.settle(&self.memory, Instant::now());
        queue.served.contains_key(&number)
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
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
    /// What `coming` brings, unless the upload has to go before.
    pub(crate) async fn bound<T>(&self, coming: impl Future<Output = T>) -> Result<T, Refusal> {
        let refused = |what: String| {
            let text = format!("the body {what}; nothing was written; send it again, faster");
            Err(Refusal::new(Code::BodyTimedOut, text))
        };
        select! {
            biased;
            came = coming => Ok(came),
            () = self.deposit.bells.dismissed.notified() => refused(format!(
                "came slower than {} bytes a second while others waited for the memory that it held",
                self.deposit.pace()
            )),
            () = sleep_until(self.end) => refused(format!(
                "was not complete within {} and a second for each {BYTES_PER_SECOND_MIN} bytes",
                humantime::format_duration(self.deposit.uploads.patience)
            )),
        }
    }

    /// Bytes have come: they put the next ones off by what they are worth.
    pub(crate) fn came(&self, bytes: usize) {
        let (worth, latest) = (time_for(bytes, self.deposit.pace()), Instant::now() + SLACK);
        if let Some(served) = self.deposit.uploads.lock().served.get_mut(&self.deposit.number) {
            served.due = served.due.map(|due| (due + worth).min(latest));
        }
    }

    /// The body is complete: it owes nothing more, and keeps memory for so many bytes until it is written.
    pub(crate) fn finish(self, bytes: usize) -> Deposit {
        if let Some(served) = self.deposit.uploads.lock().served.get_mut(&self.deposit.number) {
            served.due = None;
            served.charge.shrink(bytes);
        }
        self.deposit
    }
}

impl Deposit {
    /// What is owed while others wait, bytes a second.
    fn pace(&self) -> u32 {
        if self.who.is_local() { LOCAL_BYTES_PER_SECOND_MIN } else { BYTES_PER_SECOND_MIN }
    }
}

impl Drop for Deposit {
    fn drop(&mut self) {
        let mut queue = self.uploads.lock();
        queue.served.remove(&self.number);
        if let Some(own) = queue.waiting.get_mut(&self.who) {
            own.remove(&(self.bytes, self.number));
        }
        if !queue.waiting.is_empty() {
            queue.settle(&self.uploads.memory, Instant::now());
        }
    }
}

fn time_for(bytes: usize, pace: u32) -> Duration {
    Duration::from_secs(u64::try_from(bytes).unwrap_or(u64::MAX)) / pace
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::FailureCode;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const ME: Visitor = Visitor::User(1);
    const YOU: Visitor = Visitor::User(2);

    fn uploads(bytes: usize) -> Uploads {
        Uploads::new(Memory::new(bytes, Arc::default()), LONG)
    }

    #[tokio::test]
    async fn upload_that_stands_still_gives_its_memory_to_one_that_moves() {
        let uploads = uploads(100);
        let stopped = uploads.begin(&ME, 99).await.unwrap();
        stopped.came(98);
        let goes = tokio::spawn(async move { stopped.bound(std::future::pending::<()>()).await });
        let other = uploads.begin(&ME, 50).await.unwrap();
        let refusal = goes.await.unwrap().unwrap_err();
        assert!(refusal.code == Code::BodyTimedOut && refusal.message.contains("others waited"), "{refusal:?}");
        drop(other.finish(50));
        assert_eq!(uploads.free(), 100);
    }

    #[tokio::test]
    async fn uploads_that_move_are_not_sent_away_and_the_newcomer_is_told_to_come_back_once() {
        let uploads = uploads(2_000_000);
        let moving = uploads.begin(&ME, 1_500_000).await.unwrap();
        let moves: tokio::task::JoinHandle<()> = tokio::spawn(async move {
            loop {
                // More than it has to: the machine may be busy.
                moving.came(200_000);
                moving.bound(tokio::time::sleep(SLACK / 10)).await.unwrap();
            }
        });
        let began = Instant::now();
        let refusal = uploads.begin(&ME, 600_000).await.unwrap_err();
        assert_eq!(refusal.code, Code::Failed(FailureCode::Overloaded));
        assert!(began.elapsed() < MEMORY_WITHIN * 2, "{:?}", began.elapsed());
        assert!(!moves.is_finished(), "it was sent away");
        // Somebody else has room, and takes nothing from one that holds more and is on time.
        drop(uploads.begin(&YOU, 400_000).await.unwrap());
        assert!(!moves.is_finished(), "it was sent away");
        moves.abort();
    }

    #[tokio::test]
    async fn trickle_is_given_up_though_nobody_needs_its_memory() {
        let patience = SLACK / 5;
        let slow = Uploads::new(Memory::new(100_000, Arc::default()), patience).begin(&ME, 1_000).await.unwrap();
        let refusal = loop {
            match slow.bound(tokio::time::sleep(patience / 10)).await {
                Ok(()) => slow.came(1),
                Err(refusal) => break refusal,
            }
        };
        assert!(refusal.code == Code::BodyTimedOut && refusal.message.contains("within 100ms"), "{refusal:?}");
    }

    #[tokio::test]
    async fn who_needs_least_is_served_first_when_there_is_room_again() {
        let uploads = uploads(100);
        let held = uploads.begin(&ME, 60).await.unwrap().finish(60);
        let begin = |bytes| {
            let uploads = uploads.clone();
            tokio::spawn(async move { uploads.begin(&ME, bytes).await })
        };
        let (large, small) = (begin(70), begin(60));
        tokio::time::sleep(LOOK_AGAIN).await;
        drop(held);
        let small = small.await.unwrap().unwrap().finish(60);
        assert_eq!(large.await.unwrap().unwrap_err().code, Code::Failed(FailureCode::Overloaded));
        drop(small);
        assert_eq!((uploads.free(), uploads.lock().waiting.values().flatten().count()), (100, 0));
    }

    #[tokio::test]
    async fn modest_visitor_keeps_a_slow_upload_whatever_a_greedy_one_wants() {
        let uploads = uploads(100);
        let _slow = uploads.begin(&YOU, 10).await.unwrap();
        let held = uploads.begin(&ME, 60).await.unwrap().finish(60);
        assert!(uploads.begin(&ME, 30).await.is_err(), "nobody went for it");
        assert_eq!(uploads.free(), 30);
        drop(held);
    }
}
