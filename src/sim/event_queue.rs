//! The event heap: what happens next, by (virtual time, order of scheduling).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slab::Slab;

/// Events to come. Two at the same time happen in the order in which they were scheduled, so a run has one order only.
#[derive(Debug)]
pub(crate) struct Heap<E> {
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Slab<E>,
    scheduled: u64,
}

impl<E> Heap<E> {
    pub(crate) fn new() -> Self {
        Self { order: BinaryHeap::new(), events: Slab::new(), scheduled: 0 }
    }

    /// Schedules an event at a time, nanoseconds.
    pub(crate) fn push(&mut self, at: u64, event: E) {
        self.scheduled += 1;
        let place = self.events.insert(event);
        self.order.push(Reverse((at, self.scheduled, place)));
    }

    /// Takes the next event and its time.
    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        let Reverse((at, _, place)) = self.order.pop()?;
        Some((at, self.events.remove(place)))
    }
}

/// When something is to have its next turn.
///
/// A turn ends by asking for one at the next deadline, mostly the same as last time. The event for that is in the heap
/// already: one more with each turn would be most of what the heap holds.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    wanted: Option<u64>,
    /// Times for which there is an event.
    set: Vec<u64>,
}

impl Alarm {
    /// Asks for a turn by then. Whether that takes an event.
    pub(crate) fn ask(&mut self, at: u64) -> bool {
        if self.wanted.is_some_and(|wanted| wanted <= at) {
            return false;
        }
        self.wanted = Some(at);
        let is_new = !self.set.contains(&at);
        self.set.extend(is_new.then_some(at));
        is_new
    }

    /// An event has come. Whether a turn is still wanted now.
    pub(crate) fn ring(&mut self, now: u64) -> bool {
        self.set.retain(|at| *at > now);
        self.wanted.take_if(|wanted| *wanted == now).is_some()
    }
}
