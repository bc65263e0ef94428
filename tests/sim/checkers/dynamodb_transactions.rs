//! The check of DynamoDB transactions, which uses only the requests and responses of users.
//!
//! Clients work on a small group of items at a time. The [`GroupHistory`] of a group must be strictly serializable,
//! which means linearizable with the whole group as one object. A refused or canceled request is not recorded as a
//! write, so any effect of it is a violation.

use std::collections::BTreeSet;

use super::dynamodb::{Effect, Period, State};

/// The number of items in a group.
pub(crate) const GROUP_ITEMS: usize = 4;
/// The number of calls at which the clients move to another group.
const CALLS_MAX: usize = 200;
/// The number of writes without an outcome at which they do so. The search may try every order of those.
const UNKNOWN_MAX: usize = 6;

type GroupState = [State; GROUP_ITEMS];

/// The part of a request that concerns one item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Access {
    /// The place of the item in its group.
    pub(crate) place: usize,
    /// The state that the request has read, or that its condition requires.
    pub(crate) found: Option<State>,
    pub(crate) effect: Effect,
}

impl Access {
    pub(crate) const fn read(place: usize, state: State) -> Self {
        Self { place, found: Some(state), effect: Effect::None }
    }
}

/// The knowledge about the outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The request has taken effect during its period, unless an equal one with its token has done so before.
    Acknowledged,
    /// The request may take effect at any time after its start, or never.
    Unknown,
    /// The request has no effect.
    Refused,
    /// A backup has copied one item. It may show any state since the last write that was acknowledged before it began.
    Copied,
}

/// One atomic request.
#[derive(Debug, Clone)]
pub(crate) struct GroupCall {
    pub(crate) period: Period,
    pub(crate) accesses: Vec<Access>,
    /// The `ClientRequestToken`. At most one of the calls that share it takes effect.
    pub(crate) token: Option<u64>,
    pub(crate) status: Status,
}

impl GroupCall {
    fn written_places(&self) -> impl Iterator<Item = usize> {
        self.accesses.iter().filter(|access| access.effect != Effect::None).map(|access| access.place)
    }

    fn is_read(&self) -> bool {
        self.token.is_none() && self.written_places().next().is_none()
    }

    fn shares_token(&self, other: &Self) -> bool {
        self.token.is_some() && self.token == other.token
    }

    /// Returns the state after the call, or `None` if the call cannot have found `state`.
    fn apply(&self, mut state: GroupState) -> Option<GroupState> {
        for Access { place, found, effect } in &self.accesses {
            if found.is_some_and(|found| found != state[*place]) {
                return None;
            }
            state[*place] = effect.apply(state[*place]);
        }
        Some(state)
    }
}

/// The requests for one group, whose items are absent at first.
#[derive(Debug, Default)]
pub(crate) struct GroupHistory {
    pub(crate) calls: Vec<GroupCall>,
}

impl GroupHistory {
    pub(crate) fn is_full(&self) -> bool {
        self.calls.len() >= CALLS_MAX
            || self.calls.iter().filter(|call| call.status == Status::Unknown).count() >= UNKNOWN_MAX
    }

    /// Returns whether some order of the calls respects real time and explains all responses (Wing and Gong, 1993).
    ///
    /// Only the calls whose status is in `statuses` count.
    pub(crate) fn is_serializable(&self, statuses: &[Status]) -> bool {
        let mut all: Vec<_> = (0..self.calls.len()).filter(|at| statuses.contains(&self.calls[*at].status)).collect();
        // The search then begins with the call that has ended first, and tries unknown outcomes last.
        all.sort_by_key(|at| (self.calls[*at].status == Status::Unknown, self.calls[*at].period.ended));
        let mut visited = BTreeSet::new();
        // Each entry has the calls that are not yet placed, and the state after the others.
        let mut pending = vec![(all, GroupState::default())];
        while let Some((open, state)) = pending.pop() {
            let calls = || open.iter().map(|at| (*at, &self.calls[*at]));
            let Some((_, first)) = calls().next().filter(|(_, call)| call.status != Status::Unknown) else {
                return true;
            };
            let is_ready = |call: &GroupCall| match call.status {
                Status::Copied => !calls().any(|(_, write)| {
                    write.status == Status::Acknowledged
                        && write.period.precedes(call.period)
                        && write.written_places().any(|place| place == call.accesses[0].place)
                }),
                _ => call.period.began <= first.period.ended,
            };
            let mut next: Vec<_> = calls()
                .filter_map(|(at, call)| Some((at, call, call.apply(state).filter(|_| is_ready(call))?)))
                .collect();
            // Placing a read at once rules out no order of the others.
            if let Some(read) = next.iter().find(|(_, call, _)| call.is_read()) {
                next = vec![*read];
            }
            for (placed, call, after) in next.into_iter().rev() {
                let mut repeats = calls().filter(|(_, other)| other.shares_token(call));
                if repeats.any(|(_, other)| other.status == Status::Acknowledged && other.accesses != call.accesses) {
                    continue;
                }
                let rest = calls().filter(|(at, other)| *at != placed && !other.shares_token(call)).map(|(at, _)| at);
                let successor = (rest.collect::<Vec<_>>(), after);
                if visited.insert(successor.clone()) {
                    pending.push(successor);
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Acknowledged, Copied, Refused, Unknown};
    use super::*;

    /// Returns a call that lasts for all of the time, unless [`in_turn`] moves it.
    fn call(status: Status, token: Option<u64>, accesses: &[Access]) -> GroupCall {
        GroupCall { period: Period { began: 0, ended: 100 }, accesses: accesses.to_vec(), token, status }
    }

    /// Returns a transaction that adds `delta` to the first two items.
    fn add(status: Status, token: Option<u64>, delta: u64) -> GroupCall {
        call(status, token, &[0, 1].map(|place| Access { place, found: None, effect: Effect::Add(delta) }))
    }

    fn read(place: usize, state: State) -> GroupCall {
        call(Acknowledged, None, &[Access::read(place, state)])
    }

    fn read_both(first: State, second: State) -> GroupCall {
        call(Acknowledged, None, &[Access::read(0, first), Access::read(1, second)])
    }

    fn copy(state: State) -> GroupCall {
        call(Copied, None, &[Access::read(0, state)])
    }

    /// Returns a write of one item on the condition that another one is absent.
    fn put_unless(place: usize, other: usize) -> GroupCall {
        let put = Access { place, found: None, effect: Effect::Set(Some(1)) };
        call(Acknowledged, None, &[put, Access::read(other, None)])
    }

    fn in_turn<const N: usize>(calls: [GroupCall; N]) -> Vec<GroupCall> {
        let at = |(time, call)| GroupCall { period: Period { began: time, ended: time }, ..call };
        (0..).zip(calls).map(at).collect()
    }

    #[test]
    fn anomalies_are_rejected_and_their_legal_variants_accepted() {
        let done = || add(Acknowledged, None, 1);
        let open = || add(Unknown, None, 1);
        let with_token = |status, delta| add(status, Some(7), delta);
        let cases = [
            ("snapshot", vec![done(), read_both(None, None), read_both(Some(1), Some(1))], true),
            ("torn snapshot", vec![done(), read_both(None, Some(1))], false),
            ("stale read", in_turn([done(), read(0, None)]), false),
            ("read of the future", in_turn([read(0, Some(1)), open()]), false),
            ("late effect", in_turn([open(), read(1, None), read(0, Some(1))]), true),
            ("no effect", in_turn([open(), read(1, None)]), true),
            ("partial effect", in_turn([open(), read(0, Some(1)), read(1, None)]), false),
            ("effect of a canceled call", in_turn([add(Refused, None, 1), read(0, Some(1))]), false),
            ("conditions that hold", vec![put_unless(0, 1), put_unless(1, 2)], true),
            ("write skew", vec![put_unless(0, 1), put_unless(1, 0)], false),
            ("repeat", in_turn([with_token(Unknown, 1), with_token(Acknowledged, 1), read(0, Some(1))]), true),
            ("token used twice", in_turn([with_token(Unknown, 1), with_token(Unknown, 1), read(0, Some(2))]), false),
            ("empty repeat", in_turn([with_token(Unknown, 1), with_token(Acknowledged, 1), read(0, None)]), false),
            ("second body", in_turn([with_token(Unknown, 1), with_token(Acknowledged, 2), read(0, Some(2))]), true),
            ("both bodies", in_turn([with_token(Acknowledged, 1), with_token(Acknowledged, 2)]), false),
            ("copy behind a reader", in_turn([open(), read(0, Some(1)), copy(None)]), true),
            ("copy behind an answer", in_turn([done(), copy(None)]), false),
            ("copy behind a repeat", in_turn([with_token(Unknown, 1), with_token(Acknowledged, 1), copy(None)]), false),
            ("copy of the future", in_turn([copy(Some(1)), done()]), false),
        ];
        for (name, calls, expected) in cases {
            assert_eq!(GroupHistory { calls }.is_serializable(&[Acknowledged, Unknown, Copied]), expected, "{name}");
        }
    }
}
