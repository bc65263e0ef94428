//! Checkers for the calls that applications make on one record, set, row, object, updated item or lock.
//!
//! A call is one operation as the application sees it, however many requests and retries it takes. One call *precedes*
//! another if it succeeded on a majority of the owners before the other began. Any other write precedes nothing,
//! because it may take effect at any later time. All reads must be strict.
//!
//! Times come from one monotonic clock, in any unit. A check takes up to cubic time, so keep the histories short.

mod expiry;
mod object;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::{Exceptions, NEVER, Quorum};

/// The new values of some *fields*, or `None` to remove one. A field is an attribute of a record, a member of a set, a
/// column that keeps one version, or the content of an object.
pub type Changes = BTreeMap<usize, Option<usize>>;

/// The arguments of a write, or the result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A write that changes fields without reading the others.
    Write(Changes),
    /// An update of a record, which writes back the attributes that it does not change.
    Patch(Changes),
    /// A delete of the entire record, row, column or object.
    Delete,
    /// A touch of a record, which sets [`Call::expiry`].
    Touch,
    /// A read of all fields.
    ReadFields(BTreeMap<usize, usize>),
    /// A write that adds a unique value to a list: a cell to a column, or a number to an item through `update`.
    Append(usize),
    /// A put of an object on the condition that there is none.
    Create(usize),
    /// An append that was reported as not applied, or a create whose condition failed.
    Refused(usize),
    /// A read of a list, oldest value first.
    ReadList(Vec<usize>),
    /// The period from the grant of a lock until its release or the end of its lease.
    Hold {
        /// The fencing token.
        token: u64,
        /// Whether other shared holders are allowed.
        is_shared: bool,
    },
}

/// One operation of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The arguments or the result.
    pub action: Action,
    /// The expiry time that a write to a record sets, or that a read shows.
    pub expiry: Option<u64>,
    /// The quorum that the call has reached. A sloppy write counts as strict if its reply lists a majority of owners.
    pub quorum: Quorum,
    /// A time before the first request.
    pub began: u64,
    /// A time after the last reply, if the call has succeeded.
    pub ended: Option<u64>,
    /// The ways in which a write promises less.
    pub exceptions: Exceptions,
}

impl Call {
    /// Creates a call that has not ended.
    #[must_use]
    pub fn new(action: Action, quorum: Quorum, began: u64) -> Self {
        Self { action, expiry: None, quorum, began, ended: None, exceptions: Exceptions::default() }
    }

    fn acknowledged_at(&self) -> Option<u64> {
        self.ended.filter(|_| !self.exceptions.is_unacknowledged)
    }

    /// Returns the time by which the call has taken effect.
    fn deadline(&self) -> u64 {
        self.acknowledged_at().filter(|_| self.quorum == Quorum::Strict).unwrap_or(NEVER)
    }

    /// Returns the time of the oldest state that the call can have read.
    fn oldest_read(&self) -> u64 {
        if self.quorum == Quorum::Strict && !self.exceptions.is_unchecked {
            self.exceptions.start(self.began)
        } else {
            0
        }
    }

    /// Returns whether this call has taken effect before `other` began.
    #[must_use]
    pub fn precedes(&self, other: &Self) -> bool {
        self.deadline() < other.began
    }

    /// Returns whether `other` must have read the effect of this call.
    #[must_use]
    pub fn is_seen_by(&self, other: &Self) -> bool {
        self.deadline() < other.oldest_read()
    }

    fn changes(&self) -> Option<&Changes> {
        if let Action::Write(changes) | Action::Patch(changes) = &self.action { Some(changes) } else { None }
    }

    fn writes(&self, field: usize) -> bool {
        self.action == Action::Delete || self.changes().is_some_and(|changes| changes.contains_key(&field))
    }

    /// Returns the value that the call gives to a field that it writes.
    fn value(&self, field: usize) -> Option<usize> {
        *self.changes()?.get(&field)?
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended = self.ended.map_or_default(|ended| ended.to_string());
        let expiry = self.expiry.map_or_default(|expiry| format!(" until {expiry}"));
        write!(f, "{:?}{expiry} ({:?}, {}..{ended})", self.action, self.quorum, self.began)
    }
}

/// The calls of all clients on one key, which is empty at first. Each check describes the first violation in its error.
#[derive(Debug, Clone, Default)]
pub struct ModelHistory {
    /// The calls. Writes are in the order in which they began.
    pub calls: Vec<Call>,
    /// The time by which every acknowledged sloppy write has reached its owners, if there is one.
    pub converged_at: Option<u64>,
    /// Whether a record that is deleted during an update may survive as the update wrote it, as below format level 5.
    pub updates_undo_deletes: bool,
}

impl ModelHistory {
    /// Checks that every field is a regular register (Lamport, 1986): a read shows the result of a write, and no other
    /// write lies entirely between the two. So an acknowledged value is not lost, and a removed one does not return.
    pub fn check_fields(&self) -> Result<(), String> {
        let written: BTreeSet<_> = self.calls.iter().filter_map(Call::changes).flat_map(Changes::keys).collect();
        for read in &self.calls {
            let Action::ReadFields(shown) = &read.action else { continue };
            for &field in written.iter().copied().chain(shown.keys()) {
                let value = shown.get(&field).copied();
                let writes = || self.calls.iter().filter(|call| call.writes(field) && !read.precedes(call));
                let is_initial = value.is_none() && !writes().any(|write| self.is_visible(write, read));
                if !is_initial
                    && !writes().any(|write| write.value(field) == value && self.may_survive(write, field, read))
                {
                    let last = writes().rfind(|write| self.is_visible(write, read));
                    let last = last.map_or_else(|| "no write".to_owned(), Call::to_string);
                    return Err(format!("{read} shows {value:?} for field {field} after {last}"));
                }
            }
        }
        Ok(())
    }

    /// Returns whether the value that `write` gave to `field` may still be current when `read` begins.
    fn may_survive(&self, write: &Call, field: usize, read: &Call) -> bool {
        let replaced_at = |written_at: u64| {
            // Only updates are ordered by timestamps. Any other write also removes the late attempts of `write`.
            let is_later = |call: &&Call| match call.action {
                Action::Patch(_) => written_at.max(write.exceptions.ordered_until) < call.oldest_read(),
                _ => written_at < call.oldest_read(),
            };
            let later = self.calls.iter().filter(|call| call.writes(field)).filter(is_later);
            later.map(Call::deadline).min().unwrap_or(NEVER)
        };
        let mut written_at = write.deadline();
        // A delete need not see the duplicate of a repeated write, which a concurrent update can have copied.
        for patch in self.patches().filter(|_| write.exceptions.is_repeated || self.updates_undo_deletes) {
            if !patch.writes(field)
                && !read.precedes(patch)
                && self.deletes().any(|delete| !delete.is_seen_by(patch) && !patch.precedes(delete))
                && patch.oldest_read() <= replaced_at(written_at)
            {
                written_at = written_at.max(patch.deadline());
            }
        }
        read.began <= replaced_at(written_at)
    }

    /// Checks a column that keeps `versions` cells. A read shows each cell at most once, in the order of their writes,
    /// and none that was deleted. It lacks an acknowledged cell only after a delete, or `versions` newer cells.
    pub fn check_column(&self, versions: usize) -> Result<(), String> {
        for (read, shown) in self.lists() {
            self.check_order(read, shown)?;
            for (put, value) in self.appends().filter(|(put, _)| self.is_visible(put, read)) {
                if shown.contains(&value) {
                    if let Some(delete) = self.deletes().find(|delete| put.precedes(delete) && delete.precedes(read)) {
                        return Err(format!("{read} shows {put} after {delete}"));
                    }
                    continue;
                }
                let newer = self
                    .appends()
                    .filter(|(append, _)| *append != put && !append.is_seen_by(put) && !read.precedes(append));
                if newer.count() < versions
                    && self.deletes().all(|delete| delete.precedes(put) || read.precedes(delete))
                {
                    return Err(format!("{read} lacks {put}"));
                }
            }
        }
        Ok(())
    }

    /// Checks a list that only `update` appends to. The list only grows, and has every acknowledged value exactly once,
    /// every value of unknown outcome at most once, and none that was refused.
    pub fn check_updates(&self) -> Result<(), String> {
        for (read, shown) in self.lists() {
            self.check_order(read, shown)?;
            if let Some((append, _)) =
                self.appends().find(|(append, value)| append.precedes(read) && !shown.contains(value))
            {
                return Err(format!("{read} lacks {append}"));
            }
            let mut earlier = self.lists().filter(|(other, list)| other.precedes(read) || list.len() <= shown.len());
            if let Some((other, _)) = earlier.find(|(_, list)| !shown.starts_with(list)) {
                return Err(format!("{read} does not extend {other}"));
            }
        }
        Ok(())
    }

    /// Checks that of two conflicting holders of a lock, one ends before the other begins, and has the lower token.
    pub fn check_lock(&self) -> Result<(), String> {
        for (index, first) in self.calls.iter().enumerate() {
            let Action::Hold { token, is_shared } = first.action else { continue };
            for second in &self.calls[index + 1..] {
                let Action::Hold { token: next_token, is_shared: is_next_shared } = second.action else { continue };
                if is_shared && is_next_shared {
                    continue;
                }
                if second.began < first.deadline() {
                    return Err(format!("{second} overlaps {first}"));
                }
                if next_token <= token {
                    return Err(format!("{second} has no higher token than {first}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that a list has only values that were appended, each once, and in an order that respects real time.
    fn check_order(&self, read: &Call, shown: &[usize]) -> Result<(), String> {
        let mut older: Vec<&Call> = Vec::new();
        for &value in shown {
            let Some(append) = self.calls.iter().find(|call| call.action == Action::Append(value)) else {
                return Err(format!("{read} shows {value}, which was refused or never written"));
            };
            if older.contains(&append) {
                return Err(format!("{read} shows {append} twice"));
            }
            if let Some(later) = older.iter().find(|earlier| append.is_seen_by(earlier)) {
                return Err(format!("{read} shows {later} as older than {append}"));
            }
            older.push(append);
        }
        Ok(())
    }

    /// Returns whether `read` must reflect `write`.
    fn is_visible(&self, write: &Call, read: &Call) -> bool {
        let has_converged = self.converged_at.is_some_and(|time| time <= read.began);
        write.precedes(read) || write.acknowledged_at().is_some() && has_converged
    }

    fn patches(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| matches!(call.action, Action::Patch(_)))
    }

    fn deletes(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| call.action == Action::Delete)
    }

    fn appends(&self) -> impl Iterator<Item = (&Call, usize)> {
        self.calls.iter().filter_map(|call| match call.action {
            Action::Append(value) => Some((call, value)),
            _ => None,
        })
    }

    fn lists(&self) -> impl Iterator<Item = (&Call, &[usize])> {
        self.calls.iter().filter_map(|call| match &call.action {
            Action::ReadList(list) => Some((call, list.as_slice())),
            _ => None,
        })
    }
}
