//! The sequential specification of an item, for the Wing-Gong-Lowe search of `todc-utils`.
//!
//! That search needs a deterministic specification and a reply to every call. An expiry and a write of unknown outcome
//! are therefore *optional steps*, which return after all other operations. An optional step must take effect if it is
//! ordered before the last reply, and does nothing otherwise.

use std::cell::Cell;
use std::marker::PhantomData;

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use super::{Change, CheckError, Condition, Event, Operation, Outcome, Write};
use crate::NEVER;

/// The number of steps after which the search gives up, which takes a few seconds. A time limit would make the verdict
/// depend on the machine.
pub(super) const STEPS_MAX: u64 = 2_000_000;
/// The number of earlier replies that the description of a violation includes.
const CONTEXT_REPLIES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    value: Option<i64>,
    /// The index of the write that set the value's TTL, and the time by which the value must have expired.
    expiry: Option<(usize, u64)>,
    /// The lowest revision that the item can show.
    lowest: u64,
    /// The revision that the next write must exceed.
    highest: u64,
    /// Whether an optional step made the last change, and its revision has not been seen.
    is_unseen: bool,
    /// The number of replies with a revision that have been explained, and the number of those without one.
    replies: usize,
    omissions: usize,
    /// The latest time at which one of their operations began.
    latest_began: u64,
}

impl State {
    fn observe(self, revision: u64) -> Option<Self> {
        let lowest = if self.value.is_some() { revision } else { self.lowest };
        let is_possible = revision >= self.lowest && (lowest == self.lowest || self.is_unseen);
        is_possible.then_some(Self { lowest, highest: self.highest.max(revision), is_unseen: false, ..self })
    }

    /// Advances to the revision of a change, or to the lowest possible one if it is not known.
    fn advance(self, known: Option<u64>) -> Option<Self> {
        let revision = known.or(self.highest.checked_add(1)).filter(|&revision| revision > self.highest)?;
        Some(Self { lowest: revision, highest: revision, is_unseen: known.is_none(), ..self })
    }

    /// Evaluates the write with the given index, assuming that the item shows `revision`.
    fn evaluate(self, index: usize, write: &Write, revision: u64) -> (Outcome, Self) {
        let holds = match write.condition {
            Condition::None => true,
            Condition::Absent => self.value.is_none(),
            Condition::Present => self.value.is_some(),
            Condition::Revision(expected) => expected == revision,
        };
        let expiry = write.expires.as_ref().map(|period| (index, *period.end()));
        match &write.change {
            _ if !holds => (Outcome::ConditionFailed, self),
            Change::Put(value) => (Outcome::Applied, Self { value: Some(*value), expiry, ..self }),
            Change::Delete => (Outcome::Applied, Self { value: None, expiry: None, ..self }),
            Change::Add { delta, bounds } => {
                let expiry = if self.value.is_some() { self.expiry } else { expiry };
                match self.value.unwrap_or(0).checked_add(*delta).filter(|sum| bounds.contains(sum)) {
                    Some(sum) => (Outcome::Added(sum), Self { value: Some(sum), expiry, ..self }),
                    None => (Outcome::OutOfBounds, self),
                }
            }
        }
    }

    /// Applies a write, or returns `None` if it cannot apply in this state.
    fn apply(self, index: usize, write: &Write, revision: Option<u64>) -> Option<(Outcome, Self)> {
        let (outcome, next) = match write.condition {
            Condition::Revision(expected) => self.observe(expected)?.evaluate(index, write, expected),
            _ => self.evaluate(index, write, self.lowest),
        };
        is_applied(outcome).then_some((outcome, next.advance(revision)?))
    }

    fn execute(self, index: usize, operation: &Operation) -> Option<Self> {
        let latest_began = self.latest_began.max(operation.began);
        let is_impossible = match possible_write(operation) {
            Some(_) if self.latest_began > operation.settled => true,
            // This write would erase every trace of the optional step, so an order without that step is just as good.
            Some(Write { condition: Condition::None, change: Change::Put(_) | Change::Delete, .. }) => self.is_unseen,
            _ => self.expiry.is_some_and(|(_, deadline)| deadline < operation.began),
        };
        let next = match operation.event {
            _ if is_impossible => None,
            Event::NotApplied(_) => None,
            Event::Omitted => {
                return self.value.is_none().then_some(Self {
                    omissions: self.omissions + 1,
                    is_unseen: false,
                    latest_began,
                    ..self
                });
            }
            Event::Unknown(ref write) => return Some(self.apply(index, write, None)?.1),
            Event::Read { value, revision } => self.observe(revision).filter(|_| value == self.value),
            Event::Decided { ref write, outcome, revision } if is_applied(outcome) => {
                self.apply(index, write, Some(revision)).and_then(|(found, next)| (found == outcome).then_some(next))
            }
            Event::Decided { ref write, outcome, revision } => {
                self.observe(revision).filter(|_| self.evaluate(index, write, revision).0 == outcome)
            }
        };
        Some(Self { replies: self.replies + 1, latest_began, ..next? })
    }

    fn expire(self, index: usize) -> Option<Self> {
        self.expiry.filter(|&(write, _)| write == index)?;
        Self { value: None, expiry: None, ..self }.advance(None)
    }
}

const fn is_applied(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Applied | Outcome::Added(_))
}

/// Returns the operation's write if it was applied or may have been.
const fn possible_write(operation: &Operation) -> Option<&Write> {
    match &operation.event {
        Event::Decided { write, outcome, .. } if is_applied(*outcome) => Some(write),
        Event::Unknown(write) => Some(write),
        _ => None,
    }
}

#[derive(Debug)]
struct Search<'a> {
    operations: &'a [Operation],
    /// For each operation, the number of replies that its revision orders before it.
    predecessors: Vec<usize>,
    replies: usize,
    steps_left: Cell<u64>,
    /// For each operation, whether any order has reached it.
    explained: Vec<Cell<bool>>,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The operation with this index.
    Execute(usize),
    /// The expiry of the value that the operation with this index wrote.
    Expire(usize),
}

struct Register<'a>(PhantomData<&'a ()>);

impl<'a> Specification for Register<'a> {
    type State = State;
    type Operation = (&'a Search<'a>, Step);

    fn init() -> State {
        State::default()
    }

    fn apply(&(search, step): &Self::Operation, state: &State) -> (bool, State) {
        search.steps_left.update(|left| left.saturating_sub(1));
        let next = match step {
            _ if state.replies + state.omissions == search.replies => Some(*state),
            _ if search.steps_left.get() == 0 => None,
            Step::Execute(index) if state.replies < search.predecessors[index] => None,
            Step::Execute(index) => {
                state.execute(index, &search.operations[index]).inspect(|_| search.explained[index].set(true))
            }
            Step::Expire(index) => state.expire(index),
        };
        (next.is_some(), next.unwrap_or(*state))
    }
}

pub(super) fn check(operations: &[Operation], steps_max: u64) -> Result<usize, CheckError> {
    let mut replies = replies_by_revision(operations);
    let predecessors = count_predecessors(operations, &replies);
    replies.extend((0..operations.len()).filter(|&index| matches!(operations[index].event, Event::Omitted)));
    let search = Search {
        operations,
        predecessors,
        replies: replies.len(),
        steps_left: Cell::new(steps_max),
        explained: vec![Cell::new(false); operations.len()],
    };
    if replies.is_empty() || WGLChecker::<Register>::is_linearizable(search.history()) {
        return Ok(replies.len());
    }
    let unknown: Vec<_> = operations.iter().filter(|operation| matches!(operation.event, Event::Unknown(_))).collect();
    if search.steps_left.get() == 0 {
        return Err(CheckError::TooLarge { operations: operations.len(), unknown: unknown.len() });
    }
    let unexplained = || replies.iter().enumerate().filter(|&(_, &index)| !search.explained[index].get());
    let at = unexplained().next().map_or(replies.len() - 1, |(at, _)| at);
    let earliest = unexplained().map(|(_, &index)| &operations[index]).min_by_key(|operation| operation.ended);
    let before: Vec<_> =
        replies[at.saturating_sub(CONTEXT_REPLIES)..at].iter().map(|&index| &operations[index]).collect();
    let canceled = operations
        .iter()
        .filter_map(|operation| if let Event::NotApplied(write) = &operation.event { Some(write) } else { None });
    Err(CheckError::NotLinearizable(format!(
        "no order explains {:?}\nearliest unexplained reply: {earliest:?}\npreceding revisions: {before:?}\n\
         unknown: {unknown:?}\nnot applied: {:?}",
        operations[replies[at]],
        canceled.map(|write| &write.change).collect::<Vec<_>>(),
    )))
}

/// Returns the indexes of the operations that have a revision, in its order. A write precedes the reads that show it.
fn replies_by_revision(operations: &[Operation]) -> Vec<usize> {
    let key = |&index: &usize| match operations[index].event {
        Event::Read { revision, .. } | Event::Decided { revision, .. } => {
            Some((revision, possible_write(&operations[index]).is_none()))
        }
        Event::Omitted | Event::Unknown(_) | Event::NotApplied(_) => None,
    };
    let mut replies: Vec<usize> = (0..operations.len()).filter(|index| key(index).is_some()).collect();
    replies.sort_by_key(key);
    replies
}

/// Derives from the revisions how many replies must precede each operation, which spares the search most dead ends.
fn count_predecessors(operations: &[Operation], replies: &[usize]) -> Vec<usize> {
    let mut predecessors = vec![0; operations.len()];
    let mut through_last_write = 0;
    for (at, &index) in replies.iter().enumerate() {
        if possible_write(&operations[index]).is_some() {
            through_last_write = at + 1;
        }
        predecessors[index] = through_last_write.min(at);
    }
    predecessors
}

impl Search<'_> {
    /// Returns the calls and replies in real-time order, with one process per step.
    fn history(&self) -> History<(&Self, Step)> {
        let mut actions = Vec::new();
        let mut push = |step, began, ended| {
            let process = actions.len();
            actions.push((began, process, Action::Call((self, step))));
            actions.push((ended, process, Action::Response((self, step))));
        };
        for (index, operation) in self.operations.iter().enumerate() {
            if !matches!(operation.event, Event::NotApplied(_)) {
                push(Step::Execute(index), operation.began, operation.ended);
            }
            if let Some(period) = possible_write(operation).and_then(|write| write.expires.as_ref()) {
                push(Step::Expire(index), operation.began.max(*period.start()), NEVER);
            }
        }
        actions.sort_by_key(|(time, _, action)| (*time, matches!(action, Action::Response(_))));
        History::from_actions(actions.into_iter().map(|(_, process, action)| (process, action)).collect())
    }
}
