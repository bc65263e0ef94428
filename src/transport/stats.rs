//! Counts for metrics: what peers did that they should not, how sessions come and go, and what their connections carry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quinn::ConnectionStats;

/// One endpoint's counts, shared by its sessions.
#[derive(Debug, Default)]
pub struct Tally {
    sessions: AtomicU64,
    refused: AtomicU64,
    challenged: AtomicU64,
    malformed: AtomicU64,
    not_allowed: AtomicU64,
    unsupported: AtomicU64,
    traffic: Mutex<Traffic>,
}

/// What connections have carried. A lock that is taken when a session begins and ends, and by a scrape.
#[derive(Debug, Default)]
struct Traffic {
    next: u64,
    open: BTreeMap<u64, quinn::Connection>,
    /// Of those that have ended.
    ended: QuicNumbers,
}

/// One thing that is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Session,
    Refused,
    Malformed,
    NotAllowed,
    Unsupported,
}

impl Tally {
    pub(crate) fn count(&self, event: Event) {
        let counter = match event {
            Event::Session => &self.sessions,
            Event::Refused => &self.refused,
            Event::Malformed => &self.malformed,
            Event::NotAllowed => &self.not_allowed,
            Event::Unsupported => &self.unsupported,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// A connection that was being greeted made way for another one.
    pub fn count_refused(&self) {
        self.count(Event::Refused);
    }

    /// Somebody was asked to show first that its address is its own.
    pub fn count_challenged(&self) {
        self.challenged.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts what a connection carries, until the enrolment is dropped and for ever after.
    pub(crate) fn enrol(self: &Arc<Self>, connection: &quinn::Connection) -> Enrolment {
        let mut traffic = self.traffic();
        traffic.next += 1;
        let number = traffic.next;
        traffic.open.insert(number, connection.clone());
        Enrolment { tally: Arc::clone(self), number }
    }

    /// What it all stands at now; the round trips to members are for others to say.
    #[must_use]
    pub fn counts(&self) -> QuicNumbers {
        let traffic = self.traffic();
        let mut numbers = traffic.ended.clone();
        for connection in traffic.open.values() {
            add(&mut numbers, &connection.stats());
        }
        QuicNumbers {
            connections: traffic.open.len() as u64,
            sessions: self.sessions.load(Ordering::Relaxed),
            sessions_refused: self.refused.load(Ordering::Relaxed),
            handshakes_challenged: self.challenged.load(Ordering::Relaxed),
            frames_malformed: self.malformed.load(Ordering::Relaxed),
            frames_not_allowed: self.not_allowed.load(Ordering::Relaxed),
            frames_unsupported: self.unsupported.load(Ordering::Relaxed),
            ..numbers
        }
    }

    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A session whose connection is counted.
#[derive(Debug)]
pub(crate) struct Enrolment {
    tally: Arc<Tally>,
    number: u64,
}

impl Drop for Enrolment {
    fn drop(&mut self) {
        let mut traffic = self.tally.traffic();
        if let Some(connection) = traffic.open.remove(&self.number) {
            add(&mut traffic.ended, &connection.stats());
        }
    }
}

fn add(numbers: &mut QuicNumbers, stats: &ConnectionStats) {
    numbers.sent_bytes += stats.udp_tx.bytes;
    numbers.received_bytes += stats.udp_rx.bytes;
    numbers.sent_packets += stats.path.sent_packets;
    numbers.lost_packets += stats.path.lost_packets;
}

/// QUIC connections: those that are open, and those that have ended, together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct QuicNumbers {
    pub connections: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    /// Round trip time of the control link to each member that has one.
    pub round_trips: Vec<(String, Duration)>,
    pub sessions: u64,
    pub sessions_refused: u64,
    pub handshakes_challenged: u64,
    pub frames_malformed: u64,
    pub frames_not_allowed: u64,
    pub frames_unsupported: u64,
}
