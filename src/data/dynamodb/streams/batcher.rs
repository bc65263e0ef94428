//! The task that appends the records of one node to one log.
//!
//! Concurrent writes share a slot, and only one writer per node competes for it. The batcher remembers the event IDs in
//! the latest slots, so the search for a recent event reads nothing. The publisher of an older event searches the log
//! itself, and does not delay the others.
//!
//! The batcher uses a trim point for one [`LEASE`] from the start of its read. That is as good as a read after each
//! slot, because the sweeper waits for these leases before it deletes below a new trim point. One read gives a
//! lease to all of the node's batchers for the stream.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::types::Instant;
use quorate_protocol::wire::WritePurpose;
use tokio::sync::oneshot;

use super::log::{Log, SEARCH_SLOTS, TrimPoint, first_slot, too_busy};
use super::slot::{SLOT_RECORDS_MAX, Slot, SlotEntry};
use crate::tables::LEASE;
use crate::{Database, Error, ErrorKind, InjectedBug, Store};

/// The time for which the known end of a log is used for new events. It bounds the slots that their searches pass.
const END_AGE_MAX: Duration = Duration::from_millis(200);
/// The size up to which records share a slot. A larger event has its own, which fits the 2 MiB of a value.
const SLOT_BYTES_MAX: usize = 256 << 10;
/// The number of event IDs that a batcher remembers: two full slots, in 16 KiB.
const RECENT_IDS_MAX: usize = 2 * SLOT_RECORDS_MAX;
/// The number of batchers from which the idle ones are forgotten.
const BATCHERS_MAX: usize = 2_048;
/// The time limit of one request to the store, and the age from which a record is no longer sent.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The cap on the pause after an append, and the pause after a failure.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The answer of a batcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Appended {
    /// The record is in the log, or the log is sealed.
    Done,
    /// The record is not before this slot, and the batcher does not know the slots from there on.
    SearchFrom(u64),
}

type Reply = Result<Appended, Error>;

/// The records of one event, which wait for a slot that takes all of them.
#[derive(Debug)]
struct WaitingRecord {
    /// The records, which their request owns. If the client disconnects, the memory is freed.
    entries: Weak<[SlotEntry]>,
    /// The first slot that may have the record.
    next: u64,
    deadline: Instant,
    purpose: WritePurpose,
    reply: oneshot::Sender<Reply>,
}

/// One node's knowledge of the end of one log, and the records that it has yet to append.
#[derive(Debug, Default)]
struct Batcher {
    /// The first slot whose events are in `recent`.
    start: u64,
    /// The first slot that this node has not seen, or the seal.
    end: u64,
    /// The slot and the ID of each event from `start` to `end`, in order.
    recent: VecDeque<(u64, u128)>,
    is_sealed: bool,
    /// The time until which `end` is close to the end of the log.
    fresh_until: Instant,
    /// A trim point, and the end of its lease.
    trim_point: (u64, Instant),
    /// The time before which no append starts.
    resume_at: Instant,
    waiting: Vec<WaitingRecord>,
    is_running: bool,
}

impl Batcher {
    /// Moves to `slot` without knowing the slots before it.
    fn skip_to(&mut self, slot: u64) {
        if slot > self.end {
            self.start = slot;
            self.end = slot;
            self.recent.clear();
        }
    }

    /// Records the slots from `end` on.
    fn extend(&mut self, slots: &[Slot], now: Instant) {
        for slot in slots {
            self.is_sealed |= *slot == Slot::Seal;
            if !self.is_sealed {
                self.recent.extend(slot.entries().iter().map(|entry| (self.end, entry.id)));
                self.end += 1;
            }
        }
        self.fresh_until = now.after(END_AGE_MAX);
    }

    /// Returns the answer for a record, unless it has to be appended.
    fn answer(&self, waiter: &WaitingRecord, id: u128, now: Instant) -> Option<Reply> {
        let mut unsearched = self.recent.iter().rev().take_while(|(slot, _)| *slot >= waiter.next);
        if waiter.next < self.start {
            Some(Ok(Appended::SearchFrom(waiter.next)))
        } else if self.is_sealed || unsearched.any(|(_, found)| *found == id) {
            Some(Ok(Appended::Done))
        } else {
            (now >= waiter.deadline).then(|| Err(too_busy()))
        }
    }

    /// Answers the records that need no append, and returns the batch for the slot `end`. It is empty if none waits.
    fn next_batch(&mut self, now: Instant) -> Vec<SlotEntry> {
        self.skip_to(self.waiting.iter().map(|waiter| waiter.next).min().unwrap_or(0));
        let mut batch: Vec<SlotEntry> = Vec::new();
        let mut bytes = 0;
        for mut waiter in std::mem::take(&mut self.waiting) {
            let Some(entries) = waiter.entries.upgrade() else { continue };
            let id = entries[0].id;
            if let Some(answer) = self.answer(&waiter, id, now) {
                drop(waiter.reply.send(answer));
                continue;
            }
            waiter.next = waiter.next.max(self.end);
            self.waiting.push(waiter);
            bytes += entries.iter().map(|entry| entry.record.len()).sum::<usize>();
            let fits = batch.is_empty() || bytes <= SLOT_BYTES_MAX && batch.len() + entries.len() <= SLOT_RECORDS_MAX;
            // A writer and a reader on this node can publish the same event.
            if fits && batch.iter().all(|other| other.id != id) {
                batch.extend_from_slice(&entries);
            }
        }
        if let Some((slot, _)) = self.recent.drain(..self.recent.len().saturating_sub(RECENT_IDS_MAX)).next_back() {
            self.start = slot + 1;
        }
        self.recent.shrink_to(2 * RECENT_IDS_MAX);
        batch
    }
}

type SharedBatcher = Arc<Mutex<Batcher>>;

/// The batchers of a node, by stream and shard.
#[derive(Debug, Default)]
pub(crate) struct Batchers(Mutex<BTreeMap<(u128, u8), SharedBatcher>>);

impl Batchers {
    /// Returns the batcher of a log.
    pub(super) fn get(&self, stream: u128, shard: u8) -> BatcherHandle {
        let mut batchers = self.0.lock();
        if batchers.len() >= BATCHERS_MAX && !batchers.contains_key(&(stream, shard)) {
            batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1);
        }
        BatcherHandle(batchers.entry((stream, shard)).or_default().clone())
    }

    /// Lets the batchers of `stream` use its trim points until `lease_end`.
    fn lease_trim_points(&self, stream: u128, points: &[TrimPoint], lease_end: Instant) {
        let batchers = self.0.lock();
        for ((_, shard), batcher) in batchers.range((stream, 0)..=(stream, u8::MAX)) {
            batcher.lock().trim_point = (first_slot(points, *shard), lease_end);
        }
    }
}

/// The access of a publisher to the batcher of one log.
#[derive(Debug)]
pub(super) struct BatcherHandle(SharedBatcher);

impl BatcherHandle {
    /// Returns the end of the log, if this node has seen it recently.
    pub(super) fn fresh_end(&self, now: Instant) -> Option<u64> {
        let batcher = self.0.lock();
        (now < batcher.fresh_until).then_some(batcher.end)
    }

    /// Records that the log has just ended at `end`.
    pub(super) fn record_end(&self, end: u64, now: Instant) {
        let mut batcher = self.0.lock();
        // A running task relies on `end` staying as it is.
        if !batcher.is_running {
            batcher.skip_to(end);
            batcher.fresh_until = now.after(END_AGE_MAX);
        }
    }

    /// Appends the records of an event that is not before the slot `next`, unless a later slot has them.
    pub(super) async fn append<S: Store>(
        &self,
        database: &Arc<Database>,
        node_store: &S,
        log: &Log,
        entries: &Arc<[SlotEntry]>,
        next: u64,
    ) -> Reply {
        let now = node_store.instant();
        let (reply, answer) = oneshot::channel();
        let was_running = {
            let mut batcher = self.0.lock();
            if next < batcher.start || !batcher.is_running && now >= batcher.fresh_until {
                return Ok(Appended::SearchFrom(next));
            }
            let deadline = now.after(TIMEOUT);
            let purpose = node_store.purpose();
            batcher.waiting.push(WaitingRecord { entries: Arc::downgrade(entries), next, deadline, purpose, reply });
            std::mem::replace(&mut batcher.is_running, true)
        };
        if !was_running {
            let store = node_store.with_timeout(TIMEOUT);
            let guard = RunningGuard(Some(self.0.clone()));
            let task = AppendTask { database: database.clone(), store, log: log.clone(), batcher: self.0.clone() };
            node_store.spawn(task.run(guard));
        }
        answer.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::ServiceUnavailable, "the node is stopping")))
    }
}

/// A guard that releases a batcher if its task is dropped before it ends.
struct RunningGuard(Option<SharedBatcher>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        if let Some(batcher) = &self.0 {
            let mut batcher = batcher.lock();
            batcher.is_running = false;
            batcher.waiting.clear();
        }
    }
}

struct AppendTask<S> {
    database: Arc<Database>,
    store: S,
    log: Log,
    batcher: SharedBatcher,
}

impl<S: Store> AppendTask<S> {
    /// Appends until no record waits.
    async fn run(self, mut guard: RunningGuard) {
        let mut conflicts = 0_u32;
        loop {
            let now = self.store.instant();
            let (batch, end, resume_at) = {
                let mut batcher = self.batcher.lock();
                let batch = batcher.next_batch(now);
                if batch.is_empty() {
                    batcher.is_running = false;
                    guard.0 = None;
                    return;
                }
                (batch, batcher.end, batcher.resume_at)
            };
            if now < resume_at {
                self.store.sleep_until(resume_at).await;
                continue;
            }
            let purpose = self.batcher.lock().waiting.iter().map(|waiter| waiter.purpose).max().unwrap_or_default();
            // Skip two writes that would only conflict. A wrong guess costs a read, and passes no slot.
            if conflicts == 0 && self.log.guess_exists(&self.store, end + 1).await {
                conflicts = 2;
            }
            // After one conflict the next slot is probably free. After two, this node may be many slots behind.
            let result =
                if conflicts % 3 == 2 { self.catch_up(end).await } else { self.put(end, batch, purpose).await };
            match result {
                Ok(true) => conflicts = 0,
                Ok(false) => conflicts = conflicts.wrapping_add(1),
                Err(error) => self.fail(&error, purpose),
            }
        }
    }

    /// Answers the records that cannot be tried again. A write with an unknown outcome is resolved by repeating it.
    fn fail(&self, error: &Error, purpose: WritePurpose) {
        let resume_at = self.store.instant().after(PAUSE_MAX);
        let mut batcher = self.batcher.lock();
        batcher.resume_at = resume_at;
        let is_final = !matches!(error.kind, ErrorKind::ServiceUnavailable | ErrorKind::Throttling);
        // A full disk may accept the record of a delete that has arrived during the write.
        let has_failed =
            |waiter: &mut WaitingRecord| is_final && waiter.purpose <= purpose || waiter.deadline <= resume_at;
        for waiter in batcher.waiting.extract_if(.., has_failed) {
            drop(waiter.reply.send(Err(error.clone())));
        }
    }

    /// Writes the slot `end`, and returns whether it was free.
    async fn put(&self, end: u64, batch: Vec<SlotEntry>, purpose: WritePurpose) -> Result<bool, Error> {
        let began = self.store.instant();
        let ours = Slot::Records(batch);
        let other = self.log.put(&self.store.with_purpose(purpose), end, &ours).await?;
        let other = other.filter(|_| !self.database.has_bug(InjectedBug::ConflictCountsAsPublished));
        let was_free = other.is_none();
        if was_free {
            self.database.stats.stream_records.add(ours.entries().len() as u64);
            // Without a pause, a busy node would always reach the next slot first, and other nodes would starve.
            let now = self.store.instant();
            self.batcher.lock().resume_at = now.after((2 * now.since(began)).min(PAUSE_MAX));
        }
        self.record(end, &[other.unwrap_or(ours)], was_free).await?;
        Ok(was_free)
    }

    /// Reads the slots from `end` on.
    async fn catch_up(&self, end: u64) -> Result<bool, Error> {
        let mut page = self.log.read(&self.store, end, SEARCH_SLOTS).await?;
        page.cut_at_gap(end);
        let slots: Vec<_> = page.slots.into_iter().map(|(_, slot)| slot).collect();
        self.record(end, &slots, false).await.map(|()| false)
    }

    /// Records the slots that were just seen from `end` on, if they count.
    async fn record(&self, end: u64, slots: &[Slot], is_own: bool) -> Result<(), Error> {
        let now = self.store.instant();
        let (mut trim_point, lease_end) = self.batcher.lock().trim_point;
        if now >= lease_end {
            let points = self.log.read_trim_points(&self.store).await?;
            self.database.batchers.lease_trim_points(self.log.stream, &points, now.after(LEASE));
            trim_point = first_slot(&points, self.log.shard);
        }
        let has_bug = |bug| self.database.has_bug(bug);
        let is_unchecked = has_bug(InjectedBug::NoTrimCheck) || !is_own && has_bug(InjectedBug::TrimCheckOnlyAtTheEnd);
        let mut batcher = self.batcher.lock();
        if end < trim_point && !is_unchecked {
            batcher.skip_to(trim_point);
        } else {
            batcher.extend(slots, now);
        }
        Ok(())
    }
}
