//! When something is to be looked at again, if it is still under way then.
//!
//! Nearly every request is over long before its timers are due. One that is over must cost nothing more: it neither
//! wakes the shard, nor does it stay in the heap until its time. So timers lie in a heap for each kind, whose members
//! are armed for about the same time ahead: the first of a heap is that of the oldest request, and those whose request
//! is over are dropped as soon as they come first.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quorate_protocol::types::Instant;

/// What a timer was armed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKind {
    /// Its client waits no longer.
    Deadline,
    /// A replica that was asked to read is slow.
    Hedge,
    /// An owner is silent for longer than it ever is.
    ReplicaTimeout,
}

impl TimerKind {
    const ALL: [Self; 3] = [Self::Deadline, Self::Hedge, Self::ReplicaTimeout];
}

/// The timers of all requests.
#[derive(Debug, Default)]
pub(super) struct RequestTimers {
    deadlines: TimerHeap,
    hedges: TimerHeap,
    replica_timeouts: TimerHeap,
}

type TimerHeap = BinaryHeap<Reverse<(Instant, u64)>>;

impl RequestTimers {
    pub(super) fn set(&mut self, at: Instant, id: u64, timer: TimerKind) {
        self.heap_mut(timer).push(Reverse((at, id)));
    }

    /// The first timer whose request is under way, as `is_in_flight` says. Those before it are dropped.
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

    /// Takes the first timer of a kind away.
    pub(crate) fn pop(&mut self, timer: TimerKind) {
        self.heap_mut(timer).pop();
    }

    fn heap_mut(&mut self, timer: TimerKind) -> &mut TimerHeap {
        match timer {
            TimerKind::Deadline => &mut self.deadlines,
            TimerKind::Hedge => &mut self.hedges,
            TimerKind::ReplicaTimeout => &mut self.replica_timeouts,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Against a plain list: living timers come in the order of their times, the dead never.
        #[test]
        fn living_timers_come_in_order(armed in prop::collection::vec((0..50_u64, 0..20_u64, 0..3_usize), 0..100)) {
            let is_in_flight = |id: u64| !id.is_multiple_of(3);
            let mut timers = RequestTimers::default();
            let mut expected = Vec::new();
            for (at, id, kind) in armed {
                let (at, timer) = (Instant::from_nanos(at), TimerKind::ALL[kind]);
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
    fn timers_of_what_is_over_are_not_kept() {
        let mut timers = RequestTimers::default();
        for id in 0..1_000 {
            timers.set(Instant::from_nanos(2_000 + id), id, TimerKind::Deadline);
            timers.set(Instant::from_nanos(1_000 + id), id, TimerKind::Hedge);
            // The latest request is under way, the ones before it are over.
            assert_eq!(
                timers.peek(|candidate| candidate == id),
                Some((Instant::from_nanos(1_000 + id), id, TimerKind::Hedge))
            );
        }
        assert_eq!((timers.deadlines.len(), timers.hedges.len()), (1, 1));
    }
}
