//! A linearizability checker for one item of a `.cas` table.
//!
//! [`RegisterHistory::check`] looks for an order of the operations that respects real time and explains every reply.
//! Revisions are part of the specification:
//!
//! - An applied write or an expiry has a higher revision than any that the item had before.
//! - A present item has the revision of its last write.
//! - An absent item has that revision or any higher one, because its tombstone may have been purged.
//!
//! It follows that equal revisions prove that nothing was written in between, also for an absent item.
//!
//! A write of unknown outcome may apply at any later time, unless it has a [settling time](RegisterHistory::settle).
//!
//! # Usage
//!
//! Values are integers. Record a write before it is first sent; all attempts with one write ID are one write. Its
//! outcome is unknown until it is finished. Record the current value in the reply to a failed write as a read. Times
//! come from one monotonic clock, in any unit, and events with equal times are concurrent.
//!
//! # Limitations
//!
//! The search is quadratic in the number of operations and exponential in the number of unknown outcomes. A workload
//! should resolve unknown outcomes, and move to a new item when [`RegisterHistory::is_full`]. For a counter with more
//! operations, use [`check_counter`].

mod search;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use crate::NEVER;

/// The number of operations at which a history is full. Checking that many takes a few milliseconds.
const OPERATIONS_MAX: usize = 500;
/// The number of abandoned writes at which a history is full. Each one can double the length of the search.
const ABANDONED_MAX: usize = 4;

/// The state that an item must have for a write to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Any state.
    None,
    /// The item has no value.
    Absent,
    /// The item has a value.
    Present,
    /// The item has this revision.
    Revision(u64),
}

/// The effect of a write whose condition holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Replace the value.
    Put(i64),
    /// Remove the value.
    Delete,
    /// Add to the value. An absent item counts as 0, and a present one keeps its expiry.
    Add {
        /// The number to add.
        delta: i64,
        /// The range in which the sum must lie.
        bounds: RangeInclusive<i64>,
    },
}

/// A write as the client sent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The condition of the write.
    pub condition: Condition,
    /// The change to apply.
    pub change: Change,
    /// For a value with a TTL, the period in which it expires, on the history's clock. It cannot expire earlier, and
    /// an operation that begins later must not find it.
    pub expires: Option<RangeInclusive<u64>>,
}

/// The outcome of a write that was evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The put or delete was applied.
    Applied,
    /// The addition was applied, with this sum.
    Added(i64),
    /// The condition did not hold.
    ConditionFailed,
    /// The sum would have been out of bounds.
    OutOfBounds,
}

/// Identifies a write in a [`RegisterHistory`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteHandle(usize);

/// The reason why a history did not pass.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// No order explains the replies. Holds a description of the operations at fault.
    #[error("the history is not linearizable: {0}")]
    NotLinearizable(String),
    /// The search reached its step limit without a verdict.
    #[error("cannot check {operations} operations with {unknown} unknown outcomes; resolve them or use more items")]
    TooLarge {
        /// The number of operations in the history.
        operations: usize,
        /// The number of writes whose outcome is unknown.
        unknown: usize,
    },
}

#[derive(Debug, Clone)]
enum Event {
    Read { value: Option<i64>, revision: u64 },
    Decided { write: Write, outcome: Outcome, revision: u64 },
    Omitted,
    Unknown(Write),
    NotApplied(Write),
}

#[derive(Debug, Clone)]
struct Operation {
    began: u64,
    ended: u64,
    /// For a write, the time after which any operation that begins and succeeds must settle it.
    settled: u64,
    event: Event,
}

/// The operations of all clients on one linearizable item, which is absent at first.
#[derive(Debug, Clone, Default)]
pub struct RegisterHistory {
    operations: Vec<Operation>,
    abandoned: usize,
}

impl RegisterHistory {
    /// Records a successful read that was in progress during `period`.
    pub fn read(&mut self, period: RangeInclusive<u64>, value: Option<i64>, revision: u64) {
        let (began, ended) = period.into_inner();
        self.operations.push(Operation { began, ended, settled: NEVER, event: Event::Read { value, revision } });
    }

    /// Records that a listing omitted the item, which is a read of an absent item without its revision.
    pub fn omit(&mut self, period: RangeInclusive<u64>) {
        let (began, ended) = period.into_inner();
        self.operations.push(Operation { began, ended, settled: NEVER, event: Event::Omitted });
    }

    /// Records a write that is about to be sent. Unless it is finished, it may apply at any later time, or never.
    pub fn begin_write(&mut self, now: u64, write: Write) -> WriteHandle {
        self.operations.push(Operation { began: now, ended: NEVER, settled: NEVER, event: Event::Unknown(write) });
        WriteHandle(self.operations.len() - 1)
    }

    /// Finishes a write with the outcome and the revision of its reply.
    pub fn decide(&mut self, handle: WriteHandle, now: u64, outcome: Outcome, revision: u64) {
        self.finish(handle, now, |write| Event::Decided { write, outcome, revision });
    }

    /// Finishes a write that was reported as not applied or canceled, and must therefore never take effect.
    pub fn cancel(&mut self, handle: WriteHandle, now: u64) {
        self.finish(handle, now, Event::NotApplied);
    }

    /// Records that the client has given up on a write, whose outcome stays unknown.
    pub fn abandon(&mut self, handle: WriteHandle) {
        self.finish(handle, NEVER, Event::Unknown);
        self.abandoned += 1;
    }

    /// Requires every successful operation that begins after `time` to settle a write: the write takes effect before
    /// that operation, or never. This also holds if a retry or a resolve finishes the write later.
    pub fn settle(&mut self, WriteHandle(index): WriteHandle, time: u64) {
        self.operations[index].settled = time;
    }

    /// Returns whether the workload should move to another item. Operations in progress can still be recorded.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.operations.len() >= OPERATIONS_MAX || self.abandoned >= ABANDONED_MAX
    }

    /// Checks that the history is linearizable, and returns the number of replies that it has verified. The result
    /// depends only on the history.
    pub fn check(&self) -> Result<usize, CheckError> {
        search::check(&self.operations, search::STEPS_MAX)
    }

    fn finish(&mut self, WriteHandle(index): WriteHandle, now: u64, event: impl FnOnce(Write) -> Event) {
        let operation = &mut self.operations[index];
        let Event::Unknown(write) = &operation.event else { unreachable!("{operation:?} is finished twice") };
        (operation.ended, operation.event) = (now, event(write.clone()));
    }
}

/// Checks a counter that started at 0 and was only incremented by 1.
///
/// `sums` are the results of the applied additions, `unknown` is the number of additions of unknown outcome, and
/// `total` was read after the last reply. The sums must all differ, and only unknown additions may leave gaps.
pub fn check_counter(sums: &[i64], unknown: usize, total: i64) -> Result<(), CheckError> {
    let mut sums = sums.to_vec();
    sums.sort_unstable();
    let problem = if let Some([sum, _]) = sums.windows(2).find(|pair| pair[0] == pair[1]) {
        format!("two additions returned the sum {sum}")
    } else if let Some(sum) = sums.iter().find(|sum| !(1..=total).contains(sum)) {
        format!("an addition returned the sum {sum}, but the total is {total}")
    } else if usize::try_from(total).is_ok_and(|total| total <= sums.len() + unknown) {
        return Ok(());
    } else {
        format!("the total is {total} after {} applied and {unknown} unknown additions", sums.len())
    };
    Err(CheckError::NotLinearizable(problem))
}
