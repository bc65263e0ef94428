//! Checks of the DynamoDB API that use only the requests and responses of its users. Times are virtual nanoseconds.
//!
//! An [`ItemHistory`] must be linearizable. Every `Query` and `Scan` counts as a read of each item that it covers, so
//! it can neither omit an item that existed throughout nor show one that was deleted before. A refused write is not
//! recorded, so any effect of it is a violation.
//!
//! A [`TableHistory`] belongs to a table name that is deleted and created again. Nodes learn of such a change at
//! different times, so only operations that begin after its response are bound by it.

use std::collections::BTreeSet;

/// The end of a request whose client gave up, and which may therefore still be running.
pub(crate) const NEVER: u64 = u64::MAX;
/// The number of writes at which the clients move to another item or table.
const WRITES_MAX: usize = 30;
/// The number of unknown outcomes at which they do so. Each one can double the length of the search.
const UNKNOWN_MAX: usize = 4;

/// The number in an item, or `None` if the item is absent.
pub(crate) type State = Option<u64>;

/// The time from a request to its response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Period {
    pub(crate) began: u64,
    pub(crate) ended: u64,
}

impl Period {
    pub(crate) const fn precedes(self, other: Self) -> bool {
        self.ended < other.began
    }
}

/// The effect of a request on an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A read, or a write whose condition has failed.
    None,
    Set(State),
    Add(u64),
}

impl Effect {
    pub(crate) fn apply(self, state: State) -> State {
        match self {
            Self::None => state,
            Self::Set(new) => new,
            Self::Add(delta) => Some(state.unwrap_or(0) + delta),
        }
    }
}

/// The knowledge about the state that a request has found.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Found {
    Any,
    Exactly(State),
}

/// One request for one item.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ItemCall {
    pub(crate) period: Period,
    pub(crate) found: Found,
    pub(crate) effect: Effect,
    /// Whether the request has succeeded. Otherwise it may take effect once, or never.
    pub(crate) is_acknowledged: bool,
}

impl ItemCall {
    fn accepts(&self, state: State) -> bool {
        !matches!(self.found, Found::Exactly(found) if found != state)
    }
}

/// The requests for one item, which is absent at first.
#[derive(Debug, Default)]
pub(crate) struct ItemHistory {
    pub(crate) calls: Vec<ItemCall>,
}

impl ItemHistory {
    pub(crate) fn record_read(&mut self, period: Period, state: State) {
        self.calls.push(ItemCall { period, found: Found::Exactly(state), effect: Effect::None, is_acknowledged: true });
    }

    pub(crate) fn is_full(&self) -> bool {
        self.calls.iter().filter(|call| call.effect != Effect::None).count() >= WRITES_MAX
            || self.calls.iter().filter(|call| !call.is_acknowledged).count() >= UNKNOWN_MAX
    }

    /// Returns whether some order of the calls respects real time and explains all responses (Wing and Gong, 1993).
    pub(crate) fn is_linearizable(&self) -> bool {
        let mut visited = BTreeSet::new();
        // Each entry has the calls that are not yet placed, and the state after the others.
        let mut pending = vec![((0..self.calls.len()).collect::<Vec<_>>(), None)];
        while let Some((open, state)) = pending.pop() {
            let calls = || open.iter().map(|index| (*index, &self.calls[*index]));
            let deadline = calls().filter(|(_, call)| call.is_acknowledged).map(|(_, call)| call.period.ended).min();
            let Some(deadline) = deadline else { return true };
            let mut next: Vec<_> =
                calls().filter(|(_, call)| call.period.began <= deadline && call.accepts(state)).collect();
            // Placing a read at once rules out no order of the others.
            if let Some(read) = next.iter().find(|(_, call)| call.effect == Effect::None) {
                next = vec![*read];
            }
            for (placed, call) in next {
                let after = call.effect.apply(state);
                // An acknowledged change keeps every write that has failed before it from taking effect.
                let fences =
                    |other: &ItemCall| call.is_acknowledged && after != state && other.period.precedes(call.period);
                let rest = calls().filter(|(index, other)| *index != placed && !fences(other)).map(|(index, _)| index);
                let successor = (rest.collect::<Vec<_>>(), after);
                if visited.insert(successor.clone()) {
                    pending.push(successor);
                }
            }
        }
        false
    }
}

/// A request under one table name. Tables are identified by their `TableId`, which is `None` for an unknown outcome.
#[derive(Debug, Clone)]
pub(crate) enum TableCall {
    Create(Option<String>),
    Delete(Option<String>),
    /// A put of a new item, which is identified by the index of this call.
    Put {
        is_acknowledged: bool,
    },
    /// A listing of all items, or `None` if the table was not found.
    List(Option<BTreeSet<usize>>),
    Refused,
}

/// The requests under one table name.
#[derive(Debug, Default)]
pub(crate) struct TableHistory {
    pub(crate) calls: Vec<(Period, TableCall)>,
}

impl TableHistory {
    /// Returns whether the clients should move to another name.
    pub(crate) fn is_full(&self) -> bool {
        self.calls.iter().filter(|(_, call)| matches!(call, TableCall::Put { .. })).count() >= WRITES_MAX
    }

    /// Checks every listing. The error describes the first violation.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (index, (period, call)) in self.calls.iter().enumerate() {
            if let TableCall::List(shown) = call {
                self.check_listing(*period, shown.as_ref()).map_err(|problem| format!("call {index} {problem}"))?;
            }
        }
        Ok(())
    }

    fn check_listing(&self, listing: Period, shown: Option<&BTreeSet<usize>>) -> Result<(), String> {
        for (item, (put, call)) in self.calls.iter().enumerate() {
            let is_shown = shown.is_some_and(|shown| shown.contains(&item));
            match call {
                TableCall::Refused if is_shown => return Err(format!("shows item {item}, whose put was refused")),
                TableCall::Put { .. } if is_shown && self.is_replaced_between(*put, listing) => {
                    return Err(format!("shows item {item} of a deleted table"));
                }
                TableCall::Put { is_acknowledged: true }
                    if !is_shown && put.precedes(listing) && self.exists_throughout(*put, listing) =>
                {
                    return Err(format!("lacks item {item}"));
                }
                _ => {}
            }
        }
        match shown.is_none() && self.exists_throughout(listing, listing) {
            true => Err("does not find the table".to_owned()),
            false => Ok(()),
        }
    }

    /// Returns whether the table was certainly deleted or created after `first` and before `last`.
    fn is_replaced_between(&self, first: Period, last: Period) -> bool {
        self.calls.iter().any(|(change, call)| {
            matches!(call, TableCall::Create(Some(_)) | TableCall::Delete(Some(_)))
                && first.precedes(*change)
                && change.precedes(last)
        })
    }

    /// Returns whether one table has certainly existed from the beginning of `first` to the end of `last`.
    fn exists_throughout(&self, first: Period, last: Period) -> bool {
        self.calls.iter().any(|(create, call)| {
            let TableCall::Create(Some(id)) = call else { return false };
            let may_delete = |(delete, call): &(Period, TableCall)| {
                matches!(call, TableCall::Delete(deleted) if deleted.as_ref().is_none_or(|deleted| deleted == id))
                    && !delete.precedes(*create)
                    && !last.precedes(*delete)
            };
            create.precedes(first) && !self.calls.iter().any(may_delete)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each history is a sequence of calls that do not overlap.
    #[test]
    fn failed_write_applies_at_most_once_and_not_after_a_later_change() {
        let failed = |effect| (Found::Any, effect, false);
        let write = |effect| (Found::Any, effect, true);
        let read = |state| (Found::Exactly(state), Effect::None, true);
        let cases = [
            (vec![failed(Effect::Add(1)), read(None), read(Some(1))], true),
            (vec![failed(Effect::Add(1)), read(Some(1)), read(None)], false),
            (vec![failed(Effect::Add(1)), read(Some(2))], false),
            (vec![failed(Effect::Add(1)), write(Effect::Set(None)), read(Some(1))], true),
            (vec![failed(Effect::Add(1)), write(Effect::Set(Some(5))), read(Some(5))], true),
            (vec![failed(Effect::Add(1)), write(Effect::Set(Some(5))), read(Some(6))], false),
            (vec![write(Effect::Set(Some(5))), read(None)], false),
        ];
        for (calls, expected) in cases {
            let calls = (0..).zip(calls).map(|(time, (found, effect, is_acknowledged))| ItemCall {
                period: Period { began: time, ended: time },
                found,
                effect,
                is_acknowledged,
            });
            let history = ItemHistory { calls: calls.collect() };
            assert_eq!(history.is_linearizable(), expected, "{history:?}");
        }
    }
}
