//! A linearizability check for one object, whose content is field 0. It is the search of Wing and Gong (1993), with
//! Lowe's cache of visited states.
//!
//! A write of unknown outcome matters only if a call has observed it. The search therefore applies such a write only
//! immediately before a call that would otherwise be impossible.

use std::collections::BTreeSet;

use super::{Action, Call, ModelHistory};

/// A prefix of a linearization.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Prefix {
    /// One bit for each call that has taken effect.
    applied: u128,
    content: Option<usize>,
}

impl Prefix {
    /// Appends the call with the given index, unless its result contradicts the object's content.
    fn then(self, index: usize, call: &Call) -> Option<Self> {
        let content = match &call.action {
            // A create of unknown outcome can follow a delete of unknown outcome that no other call has observed.
            Action::Create(value) if self.content.is_none() || call.ended.is_none() => Some(*value),
            Action::Refused(_) if self.content.is_some() => self.content,
            Action::ReadFields(shown) if shown.get(&0) == self.content.as_ref() => self.content,
            Action::Write(_) | Action::Delete => call.value(0),
            _ => return None,
        };
        Some(Self { applied: self.applied | 1 << index, content })
    }
}

impl ModelHistory {
    /// Checks that every call on an object takes effect at one instant between its start and its end.
    ///
    /// # Panics
    ///
    /// Panics if there are more than 128 calls.
    pub fn check_object(&self) -> Result<(), String> {
        assert!(self.calls.len() <= u128::BITS as usize, "the history is too long");
        let mut visited = BTreeSet::new();
        let mut stack = vec![Prefix::default()];
        let mut furthest: Option<&Call> = None;
        while let Some(prefix) = stack.pop() {
            let pending = self.calls.iter().enumerate().filter(|(index, _)| prefix.applied & 1 << index == 0);
            let ended = pending.clone().map(|(_, call)| call).filter(|call| call.ended.is_some());
            let Some(due) = ended.min_by_key(|call| call.ended) else { return Ok(()) };
            furthest = furthest.filter(|call| call.ended > due.ended).or(Some(due));
            let (ended, unknown): (Vec<_>, Vec<_>) =
                pending.filter(|(_, call)| !due.precedes(call)).partition(|(_, call)| call.ended.is_some());
            for (index, call) in ended {
                let mut next = Vec::from_iter(prefix.then(index, call));
                if next.is_empty() {
                    next.extend(unknown.iter().filter_map(|(at, write)| prefix.then(*at, write)?.then(index, call)));
                    // Deletes are interchangeable.
                    next.dedup_by_key(|next| next.content);
                }
                stack.extend(next.into_iter().filter(|next| visited.insert(*next)));
            }
        }
        Err(format!("no order of the calls explains {}", furthest.expect("the search has failed at a call")))
    }
}
