//! The event heap: what happens next, by (virtual time, order of scheduling).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slab::Slab;

/// Events to come. Two at the same time happen in the order in which they were scheduled, so a run has one order only.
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

    /// Schedules an event at a time, nanoseconds.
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

/// When something is to have its next turn.
///
/// A turn ends by asking for one at the next deadline, mostly the same as last time. The event for that is in the heap
/// already: one more with each turn would be most of what the heap holds.
#[derive(Debug, Default)]
pub(crate) struct TurnTimer {
    deadline: Option<u64>,
    /// Times for which there is an event.
    scheduled: Vec<u64>,
}

impl TurnTimer {
    /// Asks for a turn by then. Whether that takes an event.
    pub(crate) fn arm(&mut self, at: u64) -> bool {
        if self.deadline.is_some_and(|deadline| deadline <= at) {
            return false;
        }
        self.deadline = Some(at);
        let is_new = !self.scheduled.contains(&at);
        self.scheduled.extend(is_new.then_some(at));
        is_new
    }

    /// An event has come. Whether a turn is still wanted now.
    pub(crate) fn fire(&mut self, now: u64) -> bool {
        self.scheduled.retain(|at| *at > now);
        self.deadline.take_if(|deadline| *deadline == now).is_some()
    }
}
