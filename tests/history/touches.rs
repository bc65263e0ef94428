//! The expiries that a value can have after the touches of its item.
//!
//! A value has the expiry of its put, or of a touch that had not ended before that put began. For strict reads, an
//! acknowledged touch rules out every such expiry that was in place before the touch began and had not passed when it
//! ended. A touch changes no other rule, so it can never explain the return of a replaced value.

use std::ops::RangeInclusive;

use crate::{Anomaly, Entry, ItemHistory, NEVER, Quorum, Read};

/// Identifies a touch in its [`ItemHistory`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TouchHandle(usize);

/// The reply to a touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TouchOutcome {
    /// A write quorum has the new expiry.
    Acknowledged,
    /// The item had no value.
    Absent,
}

#[derive(Debug, Clone)]
pub(crate) struct Touch {
    began: u64,
    expires_at: u64,
    outcome: Option<TouchOutcome>,
    /// The time of the reply, and the latest wall clock by then. Both are `NEVER` without a reply.
    replied: u64,
    wall_clock: u64,
    is_repeated: bool,
}

impl ItemHistory {
    /// Records a touch that is about to be sent. Touches must be recorded in the order of `began`.
    pub fn begin_touch(&mut self, began: u64, expires_at: Option<u64>) -> TouchHandle {
        let expires_at = expires_at.unwrap_or(NEVER);
        self.touches.push(Touch {
            began,
            expires_at,
            outcome: None,
            replied: NEVER,
            wall_clock: NEVER,
            is_repeated: false,
        });
        TouchHandle(self.touches.len() - 1)
    }

    /// Records the reply to a touch. No node's clock has been later than `wall_clock` so far.
    pub fn end_touch(&mut self, TouchHandle(index): TouchHandle, outcome: TouchOutcome, now: u64, wall_clock: u64) {
        let touch = &mut self.touches[index];
        touch.outcome = Some(outcome);
        touch.replied = now;
        touch.wall_clock = wall_clock;
    }

    /// Records that a touch has had several attempts. Those without a reply may take effect at any time, like a touch
    /// that has failed.
    pub fn repeat_touch(&mut self, TouchHandle(index): TouchHandle) {
        self.touches[index].is_repeated = true;
    }

    /// Checks the expiries that a read has reported, in the order of its values.
    pub fn check_expiries(&self, read: &Read, reported: &[Option<u64>]) -> Result<(), Anomaly> {
        let expiries = PossibleExpiries::new(&self.touches, read);
        for (&value, &expires_at) in read.values.iter().zip(reported) {
            let index = *self.index_by_value.get(&value).ok_or(Anomaly::Phantom(value))?;
            if !expiries.of(&self.entries[index]).any(|range| range.contains(&expires_at.unwrap_or(NEVER))) {
                return Err(Anomaly::WrongExpiry(value, expires_at));
            }
        }
        Ok(())
    }
}

/// The expiries that one read may find.
pub(crate) struct PossibleExpiries<'a> {
    touches: &'a [Touch],
    read: &'a Read,
    /// For each touch, the lowest `wall_clock` of it and the later touches, among those that the read must reflect.
    lowest_clocks: Vec<u64>,
}

impl<'a> PossibleExpiries<'a> {
    pub(crate) fn new(touches: &'a [Touch], read: &'a Read) -> Self {
        let mut lowest_clocks = vec![NEVER; touches.len() + 1];
        for (at, touch) in touches.iter().enumerate().rev() {
            let is_acked = touch.outcome == Some(TouchOutcome::Acknowledged) && touch.replied < read.began;
            let clock = if is_acked && read.quorum == Quorum::Strict { touch.wall_clock } else { NEVER };
            lowest_clocks[at] = clock.min(lowest_clocks[at + 1]);
        }
        Self { touches, read, lowest_clocks }
    }

    /// Returns whether the read must hide the value of `entry`.
    pub(crate) fn has_expired(&self, entry: &Entry) -> bool {
        self.of(entry).all(|range| range.end() <= self.read.wall_clocks.start())
    }

    /// Returns whether the read may hide the value of `entry`.
    pub(crate) fn may_have_expired(&self, entry: &Entry) -> bool {
        self.of(entry).any(|range| *range.start() != NEVER && range.start() <= self.read.wall_clocks.end())
    }

    /// Returns whether a touch must have changed an expiry that was in place at the time `since`.
    fn is_changed(&self, expires_at: u64, since: u64) -> bool {
        expires_at > self.lowest_clocks[self.touches.partition_point(|touch| touch.began <= since)]
    }

    /// Returns the possible expiries of a value. A touch may round up a time that has already passed.
    fn of(&self, entry: &Entry) -> impl Iterator<Item = RangeInclusive<u64>> {
        // A touch can miss the duplicate of a put.
        let stored_at = if entry.exceptions.is_repeated { NEVER } else { entry.acked };
        let own = entry.write.expires_at.unwrap_or(NEVER);
        let touched = self.touches.iter().rev().filter_map(move |touch| {
            let (ended, wall_clock) = match touch.outcome {
                _ if touch.is_repeated => (NEVER, NEVER),
                Some(TouchOutcome::Absent) => return None,
                Some(TouchOutcome::Acknowledged) | None => (touch.replied, touch.wall_clock),
            };
            let is_possible = ended >= entry.write.began && !self.is_changed(touch.expires_at, ended.max(stored_at));
            is_possible.then(|| touch.expires_at..=touch.expires_at.max(wall_clock.min(*self.read.wall_clocks.end())))
        });
        (!self.is_changed(own, stored_at)).then_some(own..=own).into_iter().chain(touched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Policy, Write};

    fn write(history: &mut ItemHistory, began: u64, value: Option<u64>) {
        let write = Write { began, quorum: Quorum::Strict, value, expires_at: Some(100), context: None };
        let handle = history.begin_write(write);
        history.acknowledge(handle, began + 1);
    }

    fn read(now: u64, values: &[u64]) -> Read {
        Read { began: now, quorum: Quorum::Strict, values: values.to_vec(), wall_clocks: now..=now }
    }

    #[test]
    fn acknowledged_touch_decides_the_expiry_but_undoes_no_delete() {
        let mut history = ItemHistory::new(Policy::Siblings);
        write(&mut history, 1, Some(7));
        let touch = history.begin_touch(3, Some(200));
        assert!(history.check_read(&read(150, &[])).is_ok() && history.check_read(&read(150, &[7])).is_ok());
        history.end_touch(touch, TouchOutcome::Acknowledged, 4, 4);
        assert!(matches!(history.check_read(&read(150, &[])), Err(Anomaly::Lost(_))));
        assert_eq!(history.check_read(&read(200, &[7])), Err(Anomaly::Expired(7)));
        assert_eq!(history.check_expiries(&read(5, &[7]), &[Some(100)]), Err(Anomaly::WrongExpiry(7, Some(100))));
        history.begin_touch(5, None);
        write(&mut history, 6, None);
        assert!(matches!(history.check_read(&read(9, &[7])), Err(Anomaly::Resurrected { .. })));
    }
}
