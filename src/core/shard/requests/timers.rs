//! Timers for in-flight requests.
//!
//! Almost every request finishes long before its timers are due. Such timers should neither wake the shard nor occupy
//! memory until their due time, but removing an arbitrary entry from a binary heap is expensive. Timers are therefore
//! canceled lazily: one whose request has finished is dropped when it reaches the top of its heap.
//!
//! Each [`TimerKind`] has its own heap so that this happens promptly. Timers of one kind have similar durations, so the
//! top of a heap usually belongs to the oldest request, which is the one most likely to have finished.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quorate_protocol::types::Instant;

/// The event that a request's timer signals: its deadline, a speculative read, a replica timeout or a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKind {
    /// The request's deadline has passed.
    Deadline,
    /// A read, a staging or a forwarded request is slow and may need a hedge, or a pre-read has used up its time.
    Hedge,
    /// An owner has taken much longer than usual to answer a replicated write or a forwarded request.
    ReplicaTimeout,
    /// A sloppy request that lacks a majority of the owners is due for another check (see `witness`).
    Witness,
}

impl TimerKind {
    const ALL: [Self; 4] = [Self::Deadline, Self::Hedge, Self::ReplicaTimeout, Self::Witness];
}

/// The timers of all in-flight requests of a shard.
#[derive(Debug, Default)]
pub(super) struct RequestTimers {
    deadlines: TimerHeap,
    hedges: TimerHeap,
    replica_timeouts: TimerHeap,
    witness_polls: TimerHeap,
}

/// A min-heap of due times and request IDs.
type TimerHeap = BinaryHeap<Reverse<(Instant, u64)>>;

impl RequestTimers {
    pub(super) fn set(&mut self, at: Instant, id: u64, timer: TimerKind) {
        self.heap_mut(timer).push(Reverse((at, id)));
    }

    /// Returns the due time, request ID and kind of the earliest timer whose request is still in flight.
    ///
    /// Timers of finished requests are dropped from the top of each heap along the way.
    pub(crate) fn peek(&mut self, is_in_flight: impl Fn(u64) -> bool) -> Option<(Instant, u64, TimerKind)> {
        let mut earliest = None;
        for timer in TimerKind::ALL {
            let heap = self.heap_mut(timer);
            while heap.peek().is_some_and(|Reverse((_, id))| !is_in_flight(*id)) {
                heap.pop();
            }
            let next = heap.peek().map(|Reverse((at, id))| (*at, *id, timer));
            earliest = earliest.into_iter().chain(next).min();
        }
        earliest
    }

    /// Removes the earliest timer of the given kind.
    pub(crate) fn pop(&mut self, timer: TimerKind) {
        self.heap_mut(timer).pop();
    }

    fn heap_mut(&mut self, timer: TimerKind) -> &mut TimerHeap {
        match timer {
            TimerKind::Deadline => &mut self.deadlines,
            TimerKind::Hedge => &mut self.hedges,
            TimerKind::ReplicaTimeout => &mut self.replica_timeouts,
            TimerKind::Witness => &mut self.witness_polls,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Compares the heaps with a sorted list. Timers of finished requests must never be returned.
        #[test]
        fn in_flight_timers_are_returned_in_due_order(
            armed in prop::collection::vec((0..50_u64, 0..20_u64, 0..TimerKind::ALL.len()), 0..100),
        ) {
            let is_in_flight = |id: u64| !id.is_multiple_of(3);
            let mut timers = RequestTimers::default();
            let mut expected = Vec::new();
            for (at, id, kind) in armed {
                let at = Instant::from_nanos(at);
                let timer = TimerKind::ALL[kind];
                timers.set(at, id, timer);
                expected.extend(is_in_flight(id).then_some((at, id, timer)));
            }
            expected.sort_unstable();
            let mut popped = Vec::new();
            while let Some((at, id, timer)) = timers.peek(is_in_flight) {
                timers.pop(timer);
                popped.push((at, id, timer));
            }
            prop_assert_eq!(popped, expected);
        }
    }

    #[test]
    fn timers_of_finished_requests_are_dropped_before_they_are_due() {
        let mut timers = RequestTimers::default();
        for id in 0..1_000 {
            timers.set(Instant::from_nanos(2_000 + id), id, TimerKind::Deadline);
            timers.set(Instant::from_nanos(1_000 + id), id, TimerKind::Hedge);
            // Only the newest request is in flight.
            assert_eq!(
                timers.peek(|candidate| candidate == id),
                Some((Instant::from_nanos(1_000 + id), id, TimerKind::Hedge))
            );
        }
        assert_eq!((timers.deadlines.len(), timers.hedges.len()), (1, 1));
    }
}
