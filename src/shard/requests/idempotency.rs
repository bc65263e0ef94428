//! Retries: a write id that is known at an item may name a write that happened (rule 3).
//!
//! ```text
//!   what the id was used for here                      the request
//!   nothing that is known                              is a new write
//!   a write of this value, not seen by its client      is its retry: answered with that write, and nothing is minted
//!   the same, over another context                     the same, if all that this context has seen is replaced already
//!   only what its client has seen                      is no retry: 409
//!   only other values, or other contexts               is no retry: 409
//! ```
//!
//! A request is sent before its write has a dot, and its retries are the same request. So none of them has a context
//! that covers a dot of its write, and one that does is a new wish under an old name: answering it with the old write
//! would tell its client that a value is stored which was deleted since. What counts is the context that the client
//! *sent*. What a coordinator reads on its behalf, to learn what a delete deletes, may well have the first attempt in
//! it.
//!
//! *Caveats.* An owner that never stored the first write, or has trimmed it from its log (15 minutes), takes the id for
//! a new one. Then two writes have one id, and their marks keep them apart ([`Mark`]). For a write without a context a
//! quorum is asked, because it would replace what came since (`replacing`).

use quorate_protocol::coordinator::Put;
use quorate_protocol::replica::Partition;
use quorate_protocol::version::{Context, Dot, Mark, Siblings};
use quorate_protocol::wire::{Failure, FailureCode};

use super::operation::{Operation, Request};
use super::replicate::Ledger;
use super::write::{knows_all, shown_count};
use crate::env::{Broken, Ticket};
use crate::local::{Copies, Held};

/// What a write is, by what is known of its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Known {
    /// A new one.
    Not,
    /// The retry of the one with this dot.
    Retry(Dot),
    /// Another one, whose client has seen the one with this dot.
    Seen(Dot),
    /// Another one, of another value.
    OtherValue,
    /// Another one, of the same value, which is to replace more than the first did.
    OtherContext,
}

/// Drives the write on of which this is a retry, or refuses an id that was used for another one. False when it is a
/// new write, which the caller goes on with. `item` is what is known of it here and from elsewhere, `before` this
/// node's own copy.
pub(super) fn recognise_retry(
    ledger: &mut Ledger,
    copies: &mut Copies<'_>,
    id: u64,
    before: Option<&Held>,
    item: &Siblings,
) -> bool {
    let Some(operation) = ledger.operation(id) else { return false };
    let state = copies.state_for(operation.partition, &operation.key);
    let known = known(operation, state, item);
    let Request::Put(work) = &mut operation.request else { return false };
    let write_id = work.request.write_id;
    let dot = match known {
        Known::Not => return false,
        Known::Retry(dot) => dot,
        Known::Seen(_) | Known::OtherValue | Known::OtherContext => {
            let what = match known {
                Known::Seen(dot) => format!("a write of this item that the context has seen ({dot})"),
                Known::OtherContext => "the same over another context, and replaced less".to_owned(),
                _ => "another value of this item".to_owned(),
            };
            let text = format!("write id {write_id} was used for {what}; mint a new one per write");
            ledger.refuse(copies, id, &Failure::new(FailureCode::Conflict, text));
            return true;
        }
    };
    // What was read elsewhere, the write itself perhaps, is kept here too.
    let news = before.map_or(!item.is_empty(), |before| before.item != *item);
    let (partition, key) = (operation.partition, operation.key.clone());
    let replaced = before.map_or(0, |before| before.record.len());
    if news && let Err(failure) = copies.check_hint_room(&key, replaced, item.record_bytes()) {
        copies.ground.counters.hints_refused += 1;
        ledger.refuse(copies, id, &failure);
        return true;
    }
    copies.ground.counters.retries_recognised += 1;
    // What was read to learn what a delete deletes has all that was written since, and its client has not seen that.
    let token = work.sent.after_write(dot, item).to_token(&operation.address, &copies.ground.view.token_keys);
    work.minted = Some((dot, token, shown_count(item, copies.now.wall)));
    let quorums = copies.ground.quorums(&operation.owners, work.w, Broken::CountOldCrewOnly);
    operation.writing = Some(Put::joint(quorums, operation.strictness));
    let record = ledger.replicate(copies, id, item, &[]);
    if news {
        copies.store(partition, &key, before, Held::new(item.clone(), record));
    }
    if copies.is_stored(&key, Ticket::Operation(id)) {
        ledger.local_copy_stored(copies, id);
    }
    true
}

/// What is known of a write's id: from this replica's copy of the item and its change log, and from those who were
/// consulted.
fn known(operation: &Operation, state: Option<&Partition>, item: &Siblings) -> Known {
    let Request::Put(work) = &operation.request else { return Known::Not };
    let write_id = work.request.write_id;
    let held = item.versions_of(write_id).map(|version| (version.dot, version.mark()));
    // The log remembers what the item may not know any more: a write that was reaped or stripped since is known by the
    // clock; otherwise a damaged copy took it along, and it is written anew.
    let stands = |dot: Dot| item.knows(dot) || state.is_some_and(|state| state.clock().covers_up_to(dot));
    let logged = state.into_iter().flat_map(|state| state.uses_of(write_id, &operation.key));
    let told = work.uses.iter().copied();
    let uses: Vec<(Dot, Mark)> = held.chain(logged.filter(|(dot, _)| stands(*dot))).chain(told).collect();
    let left = || item.versions().iter().any(|version| work.sent.covers(version.dot));
    let is_done = || !left() && knows_all(state.map(Partition::clock), item, &work.sent);
    recognise(&uses, work.mark(), &work.sent, is_done)
}

/// `is_done`: all that the client has seen is replaced.
fn recognise(uses: &[(Dot, Mark)], mark: Mark, sent: &Context, is_done: impl FnOnce() -> bool) -> Known {
    let unseen = || uses.iter().filter(|(dot, _)| !sent.covers(*dot));
    // The same value over another context: its client has read the item again, and not found its first attempt; or the
    // first was stored by a program that did not note contexts. That one is the answer only where nothing is left to
    // do: told that its delete is done, a client would have found what it deleted.
    let again = unseen().find(|(_, of)| of.is_same_value(mark));
    let retried = unseen().find(|(_, of)| of.is_same_request(mark)).or_else(|| again.filter(|_| is_done()));
    match (retried, uses.iter().find(|(dot, _)| sent.covers(*dot))) {
        (Some((dot, _)), _) => Known::Retry(*dot),
        (None, Some((dot, _))) => Known::Seen(*dot),
        (None, None) if uses.is_empty() => Known::Not,
        (None, None) if again.is_some() => Known::OtherContext,
        (None, None) => Known::OtherValue,
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::ActorId;

    use super::*;

    #[test]
    fn only_what_can_be_a_retry_is_taken_for_one() {
        let dot = |counter| Dot::new(ActorId::new(1), counter);
        let seen = |own| Context { own: Some(dot(own)), ..Context::default() };
        let (none, value, other) = (Context::default(), 0x1234_0000, 0x5678_0000);
        let used = |counter, value, sent: &Context| (dot(counter), Mark::new(value, sent.fingerprint()));
        let with = |uses: &[(Dot, Mark)], value, sent: &Context, is_done: bool| {
            recognise(uses, Mark::new(value, sent.fingerprint()), sent, || is_done)
        };
        let is = |uses: &[(Dot, Mark)], value, sent: &Context| with(uses, value, sent, false);
        assert_eq!(is(&[], value, &none), Known::Not);
        assert_eq!(is(&[used(1, value, &none)], value, &none), Known::Retry(dot(1)));
        assert_eq!(is(&[used(1, value, &none)], other, &none), Known::OtherValue);
        assert_eq!(is(&[used(1, value, &none)], value, &seen(1)), Known::Seen(dot(1)));
        assert_eq!(is(&[used(2, value, &none)], value, &seen(1)), Known::OtherContext, "it would replace more");
        assert_eq!(with(&[used(2, value, &none)], value, &seen(1), true), Known::Retry(dot(2)), "it is done");
        // Used again where the first write was not known: each request finds its own.
        let twice = [used(1, value, &none), used(3, value, &seen(1))];
        assert_eq!(is(&twice, value, &seen(1)), Known::Retry(dot(3)));
        assert_eq!(is(&twice, value, &none), Known::Retry(dot(1)));
        assert_eq!(is(&[(dot(1), Mark::UNKNOWN)], value, &none), Known::Retry(dot(1)), "of an older program's log");
        assert_eq!(is(&[(dot(1), Mark::UNKNOWN)], value, &seen(1)), Known::Seen(dot(1)));
    }
}
