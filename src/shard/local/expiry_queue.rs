//! Items with values that will be over some time, by when their owner looks at them again.
//!
//! Only those whose time comes first are remembered. What does not fit is found by a scan of its partition, when the
//! first of it is due; and so are all after a start.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use crate::env::Now;

/// Items of a shard: some ten megabytes.
const LIFETIMES_MAX: usize = 65_536;
/// A wall clock may jump: nobody sleeps for longer by what it said.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct ExpiryQueue {
    items: BTreeMap<(PartitionId, ItemKey), WallTime>,
    due: BTreeSet<(WallTime, PartitionId, ItemKey)>,
    /// Partitions of which some did not fit, and when the first of those is due.
    missed: BTreeMap<PartitionId, WallTime>,
    /// When the next one is due, or is to be looked for.
    wake: Option<Instant>,
}

impl ExpiryQueue {
    /// An item is to be looked at from then on, or has nothing any more that ends.
    pub(crate) fn note(&mut self, now: Now, partition: PartitionId, key: &ItemKey, due: Option<WallTime>) {
        let at = (partition, key.clone());
        if let Some(before) = self.items.remove(&at) {
            self.due.remove(&(before, partition, key.clone()));
        }
        let Some(due) = due else { return };
        self.items.insert(at, due);
        self.due.insert((due, partition, key.clone()));
        if self.items.len() > LIFETIMES_MAX
            && let Some((late, partition, key)) = self.due.pop_last()
        {
            self.items.remove(&(partition, key));
            let first = self.missed.entry(partition).or_insert(late);
            *first = late.min(*first);
        }
        let at = instant_of(now, due);
        self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
    }

    /// The items that are due, up to `limit`.
    pub(crate) fn take(&mut self, now: WallTime, limit: usize) -> Vec<(PartitionId, ItemKey)> {
        let due = self.due.iter().take_while(|(due, _, _)| *due <= now).take(limit).cloned();
        let due: Vec<_> = due.collect();
        let take = |entry: (WallTime, PartitionId, ItemKey)| {
            self.due.remove(&entry);
            let at = (entry.1, entry.2);
            self.items.remove(&at);
            at
        };
        due.into_iter().map(take).collect()
    }

    /// The next partition to be scanned: something of it is due that did not fit.
    pub(crate) fn take_missed(&mut self, now: WallTime) -> Option<PartitionId> {
        let partition = self.missed.iter().find(|(_, due)| **due <= now).map(|(partition, _)| *partition)?;
        self.missed.remove(&partition);
        Some(partition)
    }

    /// When there is something to do.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Has it looked at again when the next item is due, and not before `earliest`.
    pub(crate) fn rest(&mut self, now: Now, earliest: Duration) {
        let due = self.due.first().map(|(due, _, _)| *due).into_iter().chain(self.missed.values().copied()).min();
        self.wake = due.map(|due| instant_of(now, due).max(now.instant.after(earliest)));
    }

    /// How many wait.
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }
}

/// When a wall clock gets there, if it goes on as it does; or earlier.
fn instant_of(now: Now, due: WallTime) -> Instant {
    let left = Duration::from_millis(due.as_millis().saturating_sub(now.wall_time.as_millis()));
    now.instant.after(left.min(LOOK_EVERY))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::KeyHash;
    use quorate_protocol::types::Address;

    use super::*;

    const START: Now = Now { instant: Instant::from_nanos(0), wall_time: WallTime::from_millis(1_000_000) };
    const HERE: PartitionId = PartitionId::new(3);

    fn key(at: usize) -> ItemKey {
        let address = Address::new("t".into(), at.to_string().into(), "".into()).unwrap();
        ItemKey::new(&address, KeyHash::of(&address, 1))
    }

    fn after(ms: u64) -> WallTime {
        WallTime::from_millis(START.wall_time.as_millis() + ms)
    }

    #[test]
    fn item_is_due_once_by_what_it_has_last() {
        let mut queue = ExpiryQueue::default();
        queue.note(START, HERE, &key(1), Some(after(10)));
        queue.note(START, HERE, &key(1), Some(after(500)));
        queue.note(START, HERE, &key(2), Some(after(20)));
        queue.note(START, HERE, &key(2), None);
        assert_eq!(queue.take(after(499), 9), []);
        queue.rest(START, Duration::ZERO);
        assert_eq!(queue.next_wake(), Some(START.instant.after(Duration::from_millis(500))));
        assert_eq!(queue.take(after(500), 9), [(HERE, key(1))]);
        queue.rest(START, Duration::ZERO);
        assert_eq!((queue.len(), queue.next_wake()), (0, None));
    }

    #[test]
    fn what_does_not_fit_has_its_partition_scanned_when_it_is_due() {
        let (mut queue, last) = (ExpiryQueue::default(), LIFETIMES_MAX as u64);
        for at in 0..=LIFETIMES_MAX {
            queue.note(START, HERE, &key(at), Some(after(at as u64)));
        }
        assert_eq!(queue.len(), LIFETIMES_MAX);
        assert_eq!(queue.take_missed(after(last - 1)), None);
        assert_eq!(queue.take_missed(after(last)), Some(HERE));
        assert_eq!(queue.take_missed(after(last)), None, "once");
    }

    #[test]
    fn clock_that_jumps_is_noticed_within_a_minute() {
        let mut queue = ExpiryQueue::default();
        queue.note(START, HERE, &key(1), Some(after(u64::MAX / 2)));
        assert_eq!(queue.next_wake(), Some(START.instant.after(LOOK_EVERY)));
    }
}
