//! Windows that limit the bytes of object chunks that a node or a client has in flight.
//!
//! A fixed number of chunks per transfer is too small for a long link, and too large for a thin one that several
//! transfers share. All transfers therefore share a window, whose size follows the latency of chunks as in FAST TCP.
//! The *base latency* is the average while few bytes are in flight. It includes distance, fsyncs and forwarding, so the
//! window needs no knowledge of links. Each round multiplies the size by the target latency over the observed one. The
//! size thus settles at the rate of the bottleneck times the target, which is 1.5 times the base, or one second.
//!
//! A chunk enters the window only when all of its bytes are in memory, so a slow source holds no part of it. Chunks
//! that do not fit wait in one queue per client, and the queues take turns.
//!
//! # Limitations
//!
//! Nodes do not share their windows. Together, they keep at least [`WINDOW_BYTES_MIN`] each in flight.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::Instant;

use crate::registers::RegisterStore;

/// The smallest window. Two chunks keep a link busy, and cross one of 2 Mbit/s within the time of an attempt.
const WINDOW_BYTES_MIN: usize = 2 << 20;
/// The size of an unused window, and the load up to which a chunk measures the base latency.
const WINDOW_BYTES_INITIAL: usize = 4 << 20;
/// The largest window. It is one client's quota of a node's admission limit, and fills 5 Gbit/s at 100 ms.
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// The size from which a chunk is large. Smaller ones take much less time, on a link and on a disk.
pub(crate) const LARGE_CHUNK_BYTES: usize = 128 << 10;
/// The highest target latency: a tenth of the time of an attempt.
const TARGET_LATENCY_MAX: Duration = Duration::from_secs(1);
/// The time after which a chunk no longer counts, and after which an unused window forgets its size. Otherwise, a chunk
/// without reachable owners, or a transfer that is no longer polled, would block all others.
const LAPSE_AFTER: Duration = Duration::from_secs(10);
/// The interval at which a waiting chunk looks for lapsed ones.
const LAPSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The windows of a node or a client.
#[derive(Debug, Default)]
pub(crate) struct ChunkWindows {
    small_writes: ChunkWindow,
    large_writes: ChunkWindow,
    /// The window for reads of large chunks. It only limits reading ahead, because a consumer may pause at any time.
    pub(crate) reads: ChunkWindow,
}

impl ChunkWindows {
    /// Returns the window for writing a chunk of `bytes`. Small objects have their own, so that they do not wait for
    /// large ones.
    pub(crate) const fn for_write(&self, bytes: usize) -> &ChunkWindow {
        if bytes < LARGE_CHUNK_BYTES { &self.small_writes } else { &self.large_writes }
    }
}

/// A limit on the bytes in flight that adapts to their latency. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChunkWindow(Arc<Mutex<WindowState>>);

#[derive(Debug)]
struct WindowState {
    size: usize,
    base_latency: Option<Duration>,
    in_flight: BTreeMap<ChunkKey, SentChunk>,
    in_flight_bytes: usize,
    waiting: BTreeMap<ChunkKey, WaitingChunk>,
    /// The round of the chunk that left the queue last.
    round: u64,
    last_id: u64,
    /// The time of the latest call that knew the time.
    now: Instant,
}

/// The identity of a chunk, and its position in the queue. A client has at most one waiting chunk per round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChunkKey {
    round: u64,
    id: u64,
}

#[derive(Debug)]
struct WaitingChunk {
    client: u64,
    bytes: usize,
    waker: Waker,
}

#[derive(Debug, Clone, Copy)]
struct SentChunk {
    bytes: usize,
    sent_at: Instant,
    /// The bytes that were in flight when the chunk was sent, including its own.
    load: usize,
}

/// A chunk's place in a [`ChunkWindow`].
///
/// Dropping it without [`Self::complete`] shrinks the window by the chunk, whose copies may still be in a queue.
#[derive(Debug)]
pub(crate) struct WindowPermit {
    window: ChunkWindow,
    key: ChunkKey,
}

impl ChunkWindow {
    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.0.lock()
    }

    /// Waits until a chunk of `bytes` fits into the window, and it is the turn of the client of `items`.
    pub(crate) async fn acquire(&self, items: &impl RegisterStore, bytes: usize) -> WindowPermit {
        let key = self.lock().enqueue(items.client_id(), bytes, items.instant());
        let permit = WindowPermit { window: self.clone(), key };
        loop {
            let admitted = poll_fn(|cx| match self.lock().waiting.get_mut(&key) {
                Some(chunk) => {
                    chunk.waker.clone_from(cx.waker());
                    Poll::Pending
                }
                None => Poll::Ready(()),
            });
            tokio::select! {
                biased;
                () = admitted => return permit,
                () = items.sleep(LAPSE_CHECK_INTERVAL) => self.lock().remove_lapsed(items.instant()),
            }
        }
    }

    /// Counts a chunk that is sent even if it does not fit.
    pub(crate) fn force(&self, bytes: usize, now: Instant) -> WindowPermit {
        let mut state = self.lock();
        let key = state.next_key(0, now);
        state.send(key, bytes);
        WindowPermit { window: self.clone(), key }
    }

    /// Returns the size of the window in bytes.
    pub(crate) fn size(&self) -> usize {
        self.lock().size
    }

    /// Returns whether a chunk of `bytes` fits into the window.
    pub(crate) fn has_room(&self, bytes: usize, now: Instant) -> bool {
        let mut state = self.lock();
        state.remove_lapsed(now);
        state.has_room(bytes)
    }
}

impl Default for WindowState {
    fn default() -> Self {
        Self {
            size: WINDOW_BYTES_INITIAL,
            base_latency: None,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            waiting: BTreeMap::new(),
            round: 0,
            last_id: 0,
            now: Instant::default(),
        }
    }
}

impl WindowState {
    /// Advances the time, and resets a window that has not been used for long.
    fn advance(&mut self, now: Instant) {
        if self.in_flight.is_empty() && now.since(self.now) >= LAPSE_AFTER {
            self.size = self.size.min(WINDOW_BYTES_INITIAL);
            self.base_latency = None;
        }
        self.now = now;
    }

    fn next_key(&mut self, round: u64, now: Instant) -> ChunkKey {
        self.advance(now);
        self.last_id += 1;
        ChunkKey { round, id: self.last_id }
    }

    fn enqueue(&mut self, client: u64, bytes: usize, now: Instant) -> ChunkKey {
        // No chunk joins the current round, because clients that keep returning would never let it end.
        let own = self.waiting.iter().rfind(|(_, chunk)| chunk.client == client).map(|(key, _)| key.round);
        let key = self.next_key(own.unwrap_or(self.round) + 1, now);
        self.waiting.insert(key, WaitingChunk { client, bytes, waker: Waker::noop().clone() });
        self.admit();
        key
    }

    const fn has_room(&self, bytes: usize) -> bool {
        self.in_flight_bytes + bytes <= self.size
    }

    /// Sends the waiting chunks that fit.
    fn admit(&mut self) {
        while self.waiting.values().next().is_some_and(|chunk| self.has_room(chunk.bytes))
            && let Some((key, chunk)) = self.waiting.pop_first()
        {
            self.round = key.round;
            self.send(key, chunk.bytes);
            chunk.waker.wake();
        }
    }

    fn send(&mut self, key: ChunkKey, bytes: usize) {
        self.in_flight_bytes += bytes;
        self.in_flight.insert(key, SentChunk { bytes, sent_at: self.now, load: self.in_flight_bytes });
    }

    fn remove_lapsed(&mut self, now: Instant) {
        self.advance(now);
        let lapsed = self.in_flight.iter().filter(|(_, chunk)| now.since(chunk.sent_at) >= LAPSE_AFTER);
        for key in lapsed.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.release(key, |_, _| 0);
        }
    }

    /// Removes a chunk, whose share of the window is replaced by the result of `earned`.
    fn release(&mut self, key: ChunkKey, earned: impl FnOnce(&mut Self, SentChunk) -> usize) {
        self.waiting.remove(&key);
        if let Some(chunk) = self.in_flight.remove(&key) {
            let earned = earned(self, chunk);
            self.size = (self.size + earned).saturating_sub(chunk.bytes).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
            self.in_flight_bytes -= chunk.bytes;
        }
        self.admit();
    }

    /// Records the latency of a chunk that has just completed. Returns the bytes that may be sent in its place.
    fn record_latency(&mut self, chunk: SentChunk) -> usize {
        let latency = self.now.since(chunk.sent_at);
        let base = match self.base_latency {
            Some(base) if chunk.load > WINDOW_BYTES_INITIAL => base,
            Some(base) => (base * 3 + latency) / 4,
            None => latency,
        };
        self.base_latency = Some(base);
        let target = (base * 3 / 2).min(TARGET_LATENCY_MAX);
        let earned = (chunk.bytes as u128 * target.as_nanos()).checked_div(latency.as_nanos());
        // A window that is mostly empty says nothing about the latency of a larger one.
        let is_used = 2 * chunk.load.max(self.in_flight_bytes) > self.size;
        let earned_max = if is_used { 2 * chunk.bytes } else { chunk.bytes };
        earned.and_then(|earned| usize::try_from(earned).ok()).unwrap_or(chunk.bytes).min(earned_max)
    }
}

impl WindowPermit {
    /// Reports that the chunk's request has succeeded.
    pub(crate) fn complete(self, now: Instant) {
        let mut state = self.window.lock();
        state.now = now;
        state.release(self.key, WindowState::record_latency);
    }
}

impl Drop for WindowPermit {
    fn drop(&mut self) {
        self.window.lock().release(self.key, |_, _| 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MIB: usize = 1 << 20;

    /// A window that is kept full, in front of a link with one queue.
    #[derive(Default)]
    struct Sender {
        window: ChunkWindow,
        now: Instant,
        link_free_at: Instant,
        /// Each chunk in flight, with the times at which it was sent and will complete.
        chunks: VecDeque<(WindowPermit, Instant, Instant)>,
    }

    impl Sender {
        /// Completes 400 chunks. Returns the link's utilization in percent, and the highest latency.
        fn run(&mut self, megabits_per_second: u64, delay_ms: u64) -> (u128, Duration) {
            let chunk_time = Duration::from_micros(8 * MIB as u64 / megabits_per_second);
            let start = self.now;
            let mut latency_max = Duration::ZERO;
            for _ in 0..400 {
                while self.window.has_room(MIB, self.now) {
                    self.link_free_at = self.link_free_at.max(self.now).after(chunk_time);
                    let end = self.link_free_at.after(Duration::from_millis(delay_ms));
                    self.chunks.push_back((self.window.force(MIB, self.now), self.now, end));
                }
                let (permit, sent_at, end) = self.chunks.pop_front().unwrap();
                self.now = self.now.max(end);
                latency_max = latency_max.max(self.now.since(sent_at));
                permit.complete(self.now);
            }
            (100 * 400 * chunk_time.as_nanos() / self.now.since(start).as_nanos(), latency_max)
        }
    }

    /// The delays are round trips of 1 and 80 ms, the latter also with five fsyncs of 10 ms.
    #[test]
    fn window_fills_every_link_and_keeps_its_queue_short() {
        for (rate, delay_ms) in [(20, 80), (100, 80), (1_000, 1), (1_000, 80), (1_000, 130), (2_500, 130)] {
            let mut sender = Sender::default();
            let (_, initial_latency) = sender.run(rate, delay_ms);
            let (utilization, latency) = sender.run(rate, delay_ms);
            assert!(utilization >= 95, "{utilization}% of {rate} Mbit/s at {delay_ms} ms");
            let unavoidable = Duration::from_millis(delay_ms + 8 * WINDOW_BYTES_INITIAL as u64 / rate / 1_000);
            assert!(latency.max(initial_latency) <= 2 * unavoidable, "{latency:?} at {rate} Mbit/s and {delay_ms} ms");
        }
    }

    #[test]
    fn window_follows_a_link_that_becomes_thinner_or_longer() {
        let mut sender = Sender::default();
        for (rate, delay_ms) in [(1_000, 30), (20, 30), (1_000, 1), (1_000, 200)] {
            sender.run(rate, delay_ms);
            let (utilization, latency) = sender.run(rate, delay_ms);
            assert!(utilization >= 90 && latency < 2 * TARGET_LATENCY_MAX, "{rate}: {utilization}%, {latency:?}");
        }
    }

    #[test]
    fn failed_chunks_and_idleness_shrink_the_window() {
        for (fails, expected) in [(true, WINDOW_BYTES_MIN), (false, WINDOW_BYTES_INITIAL)] {
            let mut sender = Sender::default();
            sender.run(1_000, 130);
            for (permit, _, end) in sender.chunks.drain(..).filter(|_| !fails) {
                permit.complete(end);
            }
            let _permit = sender.window.force(MIB, sender.now.after(2 * LAPSE_AFTER));
            assert!((expected..expected + 2 * MIB).contains(&sender.window.size()), "{:?}", sender.window);
        }
    }

    #[test]
    fn clients_take_turns_and_stuck_chunks_lapse() {
        let mut state = WindowState::default();
        let start = Instant::default();
        let greedy: Vec<_> = (0..20).map(|_| state.enqueue(1, MIB, start)).collect();
        let modest = state.enqueue(2, MIB, start);
        assert!(state.in_flight.keys().eq(&greedy[..4]));
        state.remove_lapsed(start.after(LAPSE_AFTER));
        assert!(state.in_flight.keys().eq([&greedy[4], &modest]), "{state:?}");
    }

    /// Regression test: two clients with one upload each starved a client that had several.
    #[test]
    fn clients_get_equal_turns_whatever_their_number_of_uploads() {
        let mut state = WindowState::default();
        let now = Instant::default();
        let mut in_flight: VecDeque<_> = (0..4).map(|_| state.enqueue(0, MIB, now)).collect();
        let mut uploads = [0, 0, 0, 1, 2].map(|client| (client, state.enqueue(client, MIB, now)));
        let mut turns = BTreeMap::new();
        for _ in 0..30 {
            state.release(in_flight.pop_front().unwrap(), |_, chunk| chunk.bytes);
            let (client, key) = uploads.iter_mut().find(|(_, key)| state.in_flight.contains_key(key)).unwrap();
            *turns.entry(*client).or_insert(0) += 1;
            in_flight.push_back(*key);
            *key = state.enqueue(*client, MIB, now);
        }
        assert_eq!(turns, BTreeMap::from([(0, 10), (1, 10), (2, 10)]));
    }
}
