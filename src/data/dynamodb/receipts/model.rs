//! An exhaustive model of receipts in shared compare-and-sets, which checks I40 (DynamoDB retries apply once).
//!
//! The item is a counter. Two requests add to it, and one deletes it if it exists. The first add and the delete have
//! two attempts each, which arrive in any order, at any time and at either of two nodes. A node evaluates up to two
//! attempts in one batch. It may archive the receipts before any write, and may stall or crash at any step.
//!
//! # Limitations
//!
//! Receipts do not expire, and the archive is not cached. An intent or an event is just another write.

use std::collections::{BTreeMap, BTreeSet};

/// A rule that the model omits in order to show that it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    OnlyChangesLeaveReceipts,
    BatchIgnoresOwnReceipts,
    ArchiveAfterWrite,
    TombstoneEndsSearch,
    FirstAttemptSkipsArchive,
    LinkForgetsEarlierSignatures,
    AnswerBeforeWrite,
}

const DELETE: usize = 1;
/// The request of each attempt, whether it is a repeat, and its signature. The last client's clock is behind.
const ATTEMPTS: [(usize, bool, u8); 5] = [(0, false, 1), (0, true, 2), (1, false, 2), (1, true, 2), (2, false, 0)];

/// An envelope or a row of the archive. An answer is the count that its write has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Envelope {
    /// Zero if the item is absent.
    count: u8,
    receipts: [Option<u8>; 3],
    signed: u8,
    /// The revision of a row, and the latest signature up to it.
    link: Option<(u8, u8)>,
}

impl Envelope {
    fn linked(self, revision: u8, bug: Option<Bug>) -> Self {
        let earlier = if bug == Some(Bug::LinkForgetsEarlierSignatures) { None } else { self.link };
        let signed = earlier.map_or(self.signed, |(_, signed)| signed.max(self.signed));
        Self { count: self.count, link: Some((revision, signed)), ..Self::default() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Batch {
    basis: u8,
    /// The row that has yet to be archived.
    row: Option<Envelope>,
    new: Envelope,
    /// Each attempt, with its answer and whether it has changed the item.
    results: Vec<(usize, u8, bool)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    revision: u8,
    item: Envelope,
    archive: BTreeMap<u8, Envelope>,
    batches: Vec<Batch>,
    is_taken: [bool; 5],
    /// The count that each request has found, for each time that it has changed the item.
    effects: [Vec<u8>; 3],
    /// The answer to each request's last attempt.
    answers: [Option<u8>; 3],
}

impl State {
    fn is_valid(&self) -> bool {
        self.effects.iter().zip(self.answers).enumerate().all(|(request, (effects, answer))| match answer {
            None => effects.len() <= 1,
            Some(0) if request == DELETE => effects.is_empty(),
            Some(found) => *effects == [found],
        })
    }

    fn search(&self, mut envelope: Envelope, request: usize, earliest: u8) -> Option<u8> {
        while envelope.receipts[request].is_none() {
            let (revision, _) = envelope.link.filter(|(_, signed)| *signed >= earliest)?;
            envelope = *self.archive.get(&revision)?;
        }
        envelope.receipts[request]
    }

    /// Reads the item, and evaluates `attempts`.
    fn start(&self, attempts: &[usize], archives: bool, bug: Option<Bug>) -> Self {
        let mut stored = self.item;
        if stored == Envelope::default() && bug != Some(Bug::TombstoneEndsSearch) {
            let newest = self.archive.last_key_value();
            stored.link = newest.and_then(|(revision, row)| row.linked(*revision, bug).link);
        }
        let new = if archives { stored.linked(self.revision, bug) } else { stored };
        let mut batch = Batch { basis: self.revision, row: archives.then_some(stored), new, results: Vec::new() };
        let mut next = self.clone();
        for &attempt in attempts {
            let (request, is_repeat, signed) = ATTEMPTS[attempt];
            let earliest = match bug {
                _ if is_repeat => 0,
                Some(Bug::FirstAttemptSkipsArchive) => u8::MAX,
                _ => signed,
            };
            let own = if bug == Some(Bug::BatchIgnoresOwnReceipts) { None } else { batch.new.receipts[request] };
            let replayed = own.or_else(|| self.search(stored, request, earliest));
            let found = batch.new.count;
            let is_change = replayed.is_none() && (request != DELETE || found > 0);
            if is_change {
                batch.new.count = if request == DELETE { 0 } else { found + 1 };
            }
            if is_change || replayed.is_none() && is_repeat && bug != Some(Bug::OnlyChangesLeaveReceipts) {
                batch.new.receipts[request] = Some(found);
                batch.new.signed = batch.new.signed.max(signed);
            }
            batch.results.push((attempt, replayed.unwrap_or(found), is_change));
            next.is_taken[attempt] = true;
        }
        if batch.new == stored || bug == Some(Bug::AnswerBeforeWrite) {
            next.answer(&batch);
        }
        if batch.new != stored {
            next.batches.push(batch);
            next.batches.sort();
        }
        next
    }

    fn answer(&mut self, batch: &Batch) {
        for &(attempt, found, _) in &batch.results {
            let request = ATTEMPTS[attempt].0;
            if ATTEMPTS.get(attempt + 1).is_none_or(|later| later.0 != request) {
                self.answers[request] = Some(found);
            }
        }
    }

    /// Takes the next step of a batch: the write of its row, or its compare-and-set.
    fn advance(&self, index: usize, bug: Option<Bug>) -> Self {
        let mut next = self.clone();
        if bug != Some(Bug::ArchiveAfterWrite)
            && let Some(row) = next.batches[index].row.take()
        {
            next.archive.insert(self.batches[index].basis, row);
            return next;
        }
        let batch = next.batches.remove(index);
        if batch.basis != self.revision {
            for (attempt, ..) in batch.results {
                next.is_taken[attempt] = false;
            }
            return next;
        }
        next.revision += 1;
        let is_tombstone = batch.new.count == 0 && batch.new.receipts == [None; 3];
        next.item = if is_tombstone { Envelope::default() } else { batch.new };
        for &(attempt, found, _) in batch.results.iter().filter(|(.., is_change)| *is_change) {
            next.effects[ATTEMPTS[attempt].0].push(found);
        }
        next.answer(&batch);
        next
    }

    fn successors(&self, bug: Option<Bug>) -> Vec<Self> {
        let mut states: Vec<_> = (0..self.batches.len()).map(|index| self.advance(index, bug)).collect();
        if self.batches.len() < 2 {
            let waiting = || (0..ATTEMPTS.len()).filter(|attempt| !self.is_taken[*attempt]);
            let pairs = waiting().flat_map(|a| waiting().filter(move |b| a != *b).map(move |b| vec![a, b]));
            for attempts in pairs.chain(waiting().map(|attempt| vec![attempt])).chain([Vec::new()]) {
                states.push(self.start(&attempts, false, bug));
                if self.item.receipts != [None; 3] {
                    states.push(self.start(&attempts, true, bug));
                }
            }
        }
        states
    }
}

/// Returns the number of reachable states, or one that is invalid.
fn explore(bug: Option<Bug>) -> Result<usize, Box<State>> {
    let mut seen = BTreeSet::new();
    let mut open = vec![State::default()];
    while let Some(state) = open.pop() {
        if !state.is_valid() {
            return Err(Box::new(state));
        }
        open.extend(state.successors(bug).into_iter().filter(|next| seen.insert(next.clone())));
    }
    Ok(seen.len())
}

#[test]
#[ignore = "check"]
fn i40_every_order_of_attempts_applies_once_and_needs_every_rule() {
    let states = explore(None).unwrap();
    assert!(states > 10_000, "{states}");
    for bug in [
        Bug::OnlyChangesLeaveReceipts,
        Bug::BatchIgnoresOwnReceipts,
        Bug::ArchiveAfterWrite,
        Bug::TombstoneEndsSearch,
        Bug::FirstAttemptSkipsArchive,
        Bug::LinkForgetsEarlierSignatures,
        Bug::AnswerBeforeWrite,
    ] {
        assert!(explore(Some(bug)).is_err(), "{bug:?}");
    }
}
