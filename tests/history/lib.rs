//! A black-box checker of client histories, shared by the simulator and the chaos tests.
//!
//! The checker sees only what clients sent and what they received. It knows nothing of dots, replicas or
//! faults. A write counts as *acknowledged* if its reply lists a majority of the owners, as that of a strict write
//! always does. For strict reads, the checker applies two rules:
//!
//! 1. **A replaced value does not return.** If A was acknowledged before B began, and B is a put or delete without a
//!    context or with one that covers A, then no read that begins after B's acknowledgment shows A.
//! 2. **An acknowledged value is not lost.** A read that begins after A's acknowledgment shows A, unless A may have
//!    expired or may have been replaced. A put counts as a replacement only if the read accounts for that put in turn.
//!
//! In addition, no read shows a value that was never written, has expired, or appears twice. An acknowledged touch
//! changes the expiry in these rules, and nothing else.
//!
//! A context *covers* the writes that its reply showed or wrote, and the writes that those replaced. A write that is
//! never acknowledged may take effect at any later time, or never.
//!
//! The rules have the limits that `src/docs/guide/consistency.md` states. The checker assumes none of them, so the
//! caller must name each write to which one applies, with an [`Exception`].
//!
//! Items of `.cas` tables have their own checker in [`register`], and the data models have theirs in [`models`].
//!
//! # Usage
//!
//! Keep one [`ItemHistory`] per item. Record a write before it is first sent, and a reply after it has arrived. All
//! attempts with one write ID are one write. Times come from one monotonic clock, in any unit, and events with equal
//! times are concurrent. Expiry times are compared only with [`Read::wall_clocks`].
//!
//! # Limitations
//!
//! - After a context-free delete of unknown outcome, any later value of the item may have been replaced, so only the
//!   first rule applies. A workload should move on to new items from time to time.
//! - A reply takes time linear in the number of writes to its item.

pub mod models;
pub mod register;
#[cfg(test)]
mod tests;
mod touches;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use touches::{PossibleExpiries, Touch};
pub use touches::{TouchHandle, TouchOutcome};

/// A sentinel time for an event that has not happened. It is later than every real time.
const NEVER: u64 = u64::MAX;

/// The rule for resolving concurrent writes that the consistency checker assumes for an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Concurrent values are all kept.
    Siblings,
    /// Every write replaces the current value, whatever its context.
    LastWriterWins,
    /// The table switches between keeping siblings and last-writer-wins during the test. A write must replace the
    /// values that it would replace in a table that keeps siblings. It may also hide any other value.
    Changing,
}

/// Tells the consistency checker whether a request used a strict or a sloppy quorum, and thus which guarantees apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quorum {
    /// Only owners count, and read and write quorums intersect.
    Strict,
    /// Fallback nodes may count toward the quorum, or read and write quorums need not intersect.
    Sloppy,
}

/// A way in which one write may promise less than the rules say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exception {
    /// Several attempts may have taken effect. Each can replace concurrent writes, and a context must cover them all
    /// only if it comes from a strict read that began after the acknowledgment.
    Repeated,
    /// The write may not have read a quorum of owners, so it need not replace versions that are not in its context.
    Unchecked,
    /// Clocks may order the write as if it had begun at this earlier time.
    OrderedFrom(u64),
    /// Clocks may order the write as if it had been acknowledged at this later time.
    OrderedUntil(u64),
    /// The acknowledgment promises nothing.
    Unacknowledged,
}

/// The combined effect of the exceptions of one write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exceptions {
    is_repeated: bool,
    is_unchecked: bool,
    is_unacknowledged: bool,
    ordered_from: Option<u64>,
    ordered_until: u64,
}

impl Exceptions {
    /// Adds an exception, and returns whether that makes a difference.
    pub fn insert(&mut self, exception: Exception) -> bool {
        let before = self.clone();
        match exception {
            Exception::Repeated => self.is_repeated = true,
            Exception::Unchecked => self.is_unchecked = true,
            Exception::OrderedFrom(time) => self.ordered_from = Some(self.start(time)),
            Exception::OrderedUntil(time) => self.ordered_until = self.ordered_until.max(time),
            Exception::Unacknowledged => self.is_unacknowledged = true,
        }
        *self != before
    }

    /// Returns the earliest time at which a write that began at `began` can be ordered.
    fn start(&self, began: u64) -> u64 {
        began.min(self.ordered_from.unwrap_or(NEVER))
    }
}

/// A causal context as the consistency checker models it: the writes that one reply returned or acknowledged. The
/// default is the empty context.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Context {
    writes: Vec<usize>,
    /// The start time of the strict read that returned this causal context; 0 for a sloppy read, `NEVER` for a write.
    read_at: u64,
}

/// A client's put or delete, recorded so that the consistency checker can validate later reads against it.
#[derive(Debug, Clone)]
pub struct Write {
    /// A timestamp taken before the client first sent the write.
    pub began: u64,
    /// Whether the write asked for a strict or a sloppy quorum.
    pub quorum: Quorum,
    /// A number that identifies the value among those of its item, or `None` for a delete.
    pub value: Option<u64>,
    /// The wall-clock time from which the value is expired.
    pub expires_at: Option<u64>,
    /// The context that was sent, or `None` for a write that replaces the current value.
    pub context: Option<Context>,
}

/// A client's successful read, which the consistency checker validates against the item's recorded writes.
#[derive(Debug, Clone)]
pub struct Read {
    /// A timestamp taken before the client sent the read.
    pub began: u64,
    /// Whether the read asked for a strict or a sloppy quorum.
    pub quorum: Quorum,
    /// The numbers that identify the values that the read returned.
    pub values: Vec<u64>,
    /// A range that contains the wall-clock time of every node during the read, used to check expiry. The upper bound
    /// must also hold for all earlier readings of those clocks.
    pub wall_clocks: RangeInclusive<u64>,
}

/// Identifies a write in the consistency checker's [`ItemHistory`], so that its acknowledgment can be recorded later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteHandle(usize);

impl WriteHandle {
    /// Returns the context of a reply to the write.
    #[must_use]
    pub fn context(self) -> Context {
        Context { writes: vec![self.0], read_at: NEVER }
    }
}

/// The value and timing of an acknowledged write, used to explain the consistency violation in an [`Anomaly`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckedWrite {
    /// The number that identifies the written value, or `None` for a delete.
    pub value: Option<u64>,
    /// The time at which the write began.
    pub began: u64,
    /// The time of the acknowledgment.
    pub acked: u64,
}

/// A read result that violates consistency, given the recorded history of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Anomaly {
    /// The read shows a value that had already been replaced.
    #[error("{write} is shown after {replaced_by} replaced it")]
    Resurrected {
        /// The put whose value the read returned although it had been replaced.
        write: AckedWrite,
        /// The first write that must have replaced the resurrected value.
        replaced_by: AckedWrite,
    },
    /// The read lacks an acknowledged value that no write can have replaced.
    #[error("{0} is missing, and no write can have replaced it")]
    Lost(AckedWrite),
    /// The read shows a value that no client wrote to the item.
    #[error("value {0} is shown but was never written")]
    Phantom(u64),
    /// The read returned a value that had expired according to the clocks of all nodes.
    #[error("value {0} is shown after its expiry")]
    Expired(u64),
    /// The read shows a value with an expiry that no client has set, or that a touch had already changed.
    #[error("value {0} is shown with the wrong expiry {1:?}")]
    WrongExpiry(u64, Option<u64>),
    /// The read shows a value twice.
    #[error("value {0} is shown twice")]
    Duplicate(u64),
}

/// The consistency checker's record of one write: the request, when it was acknowledged and which write replaced it.
#[derive(Debug, Clone)]
struct Entry {
    write: Write,
    /// The time at which the write was acknowledged, or `NEVER`.
    acked: u64,
    exceptions: Exceptions,
    /// The first acknowledged write that is guaranteed to have replaced this write's value.
    replaced_by: Option<AckedWrite>,
}

impl Entry {
    fn summary(&self) -> AckedWrite {
        AckedWrite { value: self.write.value, began: self.write.began, acked: self.acked }
    }

    /// Returns the earliest time at which the write can be ordered.
    fn start(&self) -> u64 {
        self.exceptions.start(self.write.began)
    }

    /// Returns the latest time at which the write can be ordered.
    fn end(&self) -> u64 {
        self.acked.max(self.exceptions.ordered_until)
    }

    /// Returns the earlier writes that this write's causal context covers, as indexes into the item's history.
    fn context(&self) -> &[usize] {
        self.write.context.as_ref().map_or(&[], |context| &context.writes)
    }
}

/// A consistency checker for one item, which records the writes that clients sent and validates reads against them.
#[derive(Debug, Clone)]
pub struct ItemHistory {
    policy: Policy,
    entries: Vec<Entry>,
    touches: Vec<Touch>,
    index_by_value: BTreeMap<u64, usize>,
}

impl ItemHistory {
    /// Creates the history of an item that has never been written.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self { policy, entries: Vec::new(), touches: Vec::new(), index_by_value: BTreeMap::new() }
    }

    /// Records a write that is about to be sent. Its outcome is unknown until [`acknowledge`](Self::acknowledge).
    ///
    /// # Panics
    ///
    /// Panics if another write of the item has the same value.
    pub fn begin_write(&mut self, write: Write) -> WriteHandle {
        let index = self.entries.len();
        if let Some(value) = write.value {
            assert!(self.index_by_value.insert(value, index).is_none(), "value {value} is written twice");
        }
        self.entries.push(Entry { write, acked: NEVER, exceptions: Exceptions::default(), replaced_by: None });
        WriteHandle(index)
    }

    /// Records that a reply at time `now` listed a majority of the owners.
    pub fn acknowledge(&mut self, WriteHandle(index): WriteHandle, now: u64) {
        let entry = &mut self.entries[index];
        if !entry.exceptions.is_unacknowledged {
            entry.acked = entry.acked.min(now);
            self.mark_replaced(index);
        }
    }

    /// Relaxes the rules for some writes, acknowledged or not. Returns whether any of the exceptions is new.
    pub fn allow(&mut self, exceptions: impl IntoIterator<Item = (WriteHandle, Exception)>) -> bool {
        let mut has_changed = false;
        for (WriteHandle(index), exception) in exceptions {
            let entry = &mut self.entries[index];
            has_changed |= entry.exceptions.insert(exception);
            if entry.exceptions.is_unacknowledged {
                entry.acked = NEVER;
            }
        }
        if has_changed {
            self.entries.iter_mut().for_each(|entry| entry.replaced_by = None);
            let mut acked: Vec<_> = (0..self.entries.len()).filter(|at| self.entries[*at].acked != NEVER).collect();
            acked.sort_by_key(|at| self.entries[*at].acked);
            for at in acked {
                self.mark_replaced(at);
            }
        }
        has_changed
    }

    /// Checks a read's result for consistency with the item's recorded writes, and returns the read's causal context.
    pub fn check_read(&self, read: &Read) -> Result<Context, Anomaly> {
        let expiries = PossibleExpiries::new(&self.touches, read);
        let mut shown = Vec::new();
        for &value in &read.values {
            let index = *self.index_by_value.get(&value).ok_or(Anomaly::Phantom(value))?;
            let entry = &self.entries[index];
            if shown.contains(&index) {
                return Err(Anomaly::Duplicate(value));
            }
            if expiries.has_expired(entry) {
                return Err(Anomaly::Expired(value));
            }
            if read.quorum == Quorum::Strict
                && let Some(replaced_by) = entry.replaced_by.filter(|by| by.acked < read.began)
            {
                return Err(Anomaly::Resurrected { write: entry.summary(), replaced_by });
            }
            shown.push(index);
        }
        if read.quorum == Quorum::Strict
            && let Some(lost) = self.find_lost(read, &shown, &expiries)
        {
            return Err(Anomaly::Lost(lost.summary()));
        }
        // Only a strict read is as recent as its start. A sloppy one can return an arbitrarily old state.
        Ok(Context { writes: shown, read_at: if read.quorum == Quorum::Strict { read.began } else { 0 } })
    }

    fn replaces_current(&self, entry: &Entry) -> bool {
        entry.write.context.is_none() || self.policy == Policy::LastWriterWins
    }

    /// Marks the writes that the acknowledged write `by` must have replaced.
    fn mark_replaced(&mut self, by: usize) {
        let summary = self.entries[by].summary();
        // For each covered write, the latest time at which it was read.
        let mut covered = vec![None; by + 1];
        covered[by] = Some(NEVER);
        let mut overwritten_before = 0;
        for index in (0..=by).rev() {
            let entry = &self.entries[index];
            let Some(read_at) = (entry.end() < overwritten_before).then_some(NEVER).or(covered[index]) else {
                continue;
            };
            let is_unchecked = entry.exceptions.is_unchecked;
            // A sloppy last-writer-wins put may not find its client's previous write, and wins over it only while the
            // table keeps that policy.
            let must_replace = entry.write.quorum == Quorum::Strict || self.policy != Policy::Changing;
            if let Some(context) = entry.write.context.as_ref().filter(|_| must_replace) {
                // A put replaces the other attempts of a write only if it has read the receipt.
                let read_at = if is_unchecked { 0 } else { context.read_at };
                context.writes.iter().for_each(|seen| covered[*seen] = covered[*seen].max(Some(read_at)));
            }
            if self.policy == Policy::LastWriterWins || entry.write.context.is_none() && !is_unchecked {
                overwritten_before = overwritten_before.max(entry.start());
            }
            if entry.end() < summary.began && (!entry.exceptions.is_repeated || entry.acked < read_at) {
                self.entries[index].replaced_by.get_or_insert(summary);
            }
        }
    }

    /// Finds a lost write: an acknowledged put whose value is missing from `read` although it cannot have expired or
    /// been replaced.
    ///
    /// A put may be missing only if it starts a chain of writes in which each may have replaced the previous one. The
    /// last write must either appear in the read or leave no visible value. Each write in the chain must have taken
    /// effect before it or any later write in the chain was acknowledged. A repeated write can also take effect again
    /// after it was replaced, until its own acknowledgment.
    fn find_lost(&self, read: &Read, shown: &[usize], expiries: &PossibleExpiries<'_>) -> Option<&Entry> {
        // For each write in a chain, the latest time at which it can have taken effect.
        let mut deadlines = vec![None; self.entries.len()];
        for &index in shown {
            deadlines[index] = Some(NEVER);
        }
        let mut overwritten_until = None;
        for (index, entry) in self.entries.iter().enumerate().rev() {
            if entry.write.value.is_none() || expiries.may_have_expired(entry) {
                deadlines[index] = Some(NEVER);
            }
            let Some(deadline) = deadlines[index].map(|deadline| deadline.min(entry.end())) else { continue };
            for &seen in entry.context() {
                deadlines[seen] = deadlines[seen].max(Some(deadline));
            }
            if self.policy == Policy::Changing {
                overwritten_until = Some(NEVER);
            } else if self.replaces_current(entry) {
                overwritten_until = overwritten_until.max(Some(deadline));
            }
        }
        for (entry, deadline) in self.entries.iter().zip(&deadlines) {
            let is_chained = deadline.is_some() || Some(entry.start()) <= overwritten_until;
            if is_chained && entry.exceptions.is_repeated && self.replaces_current(entry) {
                overwritten_until = overwritten_until.max(Some(entry.end()));
            }
        }
        let unchained = self.entries.iter().zip(deadlines).filter(|(_, deadline)| deadline.is_none());
        unchained
            .map(|(entry, _)| entry)
            .rfind(|entry| entry.acked < read.began && Some(entry.start()) > overwritten_until)
    }
}

impl fmt::Display for AckedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value {
            Some(value) => write!(f, "the put of value {value}")?,
            None => f.write_str("the delete")?,
        }
        write!(f, " (began at {}, acknowledged at {})", self.began, self.acked)
    }
}
