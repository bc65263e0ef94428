//! The event queue, ordered by virtual time and then by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slab::Slab;

/// A priority queue of future events. Events with equal times are returned in insertion order, which keeps runs
/// deterministic.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Slab<E>,
    scheduled: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self { order: BinaryHeap::new(), events: Slab::new(), scheduled: 0 }
    }

    /// Schedules an event for virtual time `at`, in nanoseconds.
    pub(crate) fn push(&mut self, at: u64, event: E) {
        self.scheduled += 1;
        let slot = self.events.insert(event);
        self.order.push(Reverse((at, self.scheduled, slot)));
    }

    /// Takes the next event and its time.
    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        let Reverse((at, _, slot)) = self.order.pop()?;
        Some((at, self.events.remove(slot)))
    }
}

/// A wake-up timer for the next event-loop iteration (turn) of a simulated shard or failure detector, which avoids
/// queuing the same wake-up twice.
///
/// Each turn ends by arming the timer for the next deadline, which is usually unchanged. Without deduplication, those
/// events would make up most of the queue.
#[derive(Debug, Default)]
pub(crate) struct TurnTimer {
    deadline: Option<u64>,
    /// The times for which an event is already queued.
    scheduled: Vec<u64>,
}

impl TurnTimer {
    /// Requests an event-loop turn no later than `at`. Returns whether the caller must schedule an event for that time.
    pub(crate) fn arm(&mut self, at: u64) -> bool {
        if self.deadline.is_some_and(|deadline| deadline <= at) {
            return false;
        }
        self.deadline = Some(at);
        let is_new = !self.scheduled.contains(&at);
        self.scheduled.extend(is_new.then_some(at));
        is_new
    }

    /// Handles a timer event. Returns whether an event-loop turn is still due at `now`.
    pub(crate) fn fire(&mut self, now: u64) -> bool {
        self.scheduled.retain(|at| *at > now);
        self.deadline.take_if(|deadline| *deadline == now).is_some()
    }
}
