//! The issuing of dots: I1 (dots are unique).
//!
//! A vector entry `(a, n)` covers every dot up to `n` that actor `a` issued for the item. An actor may therefore extend
//! only a record that contains all of its earlier writes. Otherwise a client that reads the new version would replace
//! the missing ones without having seen them.
//!
//! A missing record looks the same as one that never existed, so every record that does not yet contain one of this
//! node's actors gets a new one, as with Riak's per-key actor epochs. A node that has silently lost a record thus
//! starts a new history for it, which is concurrent with the copies on the other replicas.

use crate::types::ActorId;
use crate::version::{Dot, Siblings};

/// A source of dots (unique version IDs, each an actor and a counter) for the records of one partition. It lives in
/// memory only, so neither a crash nor a copied or restored disk can repeat a dot.
///
/// All actors share one counter. An actor's ID is `base` plus the counter of its first dot, which lets the issuer
/// recognize its actors in a record without remembering them.
#[derive(Debug, Clone, Copy)]
pub struct DotIssuer {
    base: u64,
    issued: u64,
}

impl DotIssuer {
    /// Creates a generator of unique version IDs, whose actor IDs are derived from the random number `base`.
    #[must_use]
    pub const fn new(base: u64) -> Self {
        Self { base, issued: 0 }
    }

    /// Returns whether this generator issued the version ID `dot`, and has issued others since.
    #[must_use]
    pub fn issued_earlier(&self, dot: Dot) -> bool {
        dot.counter() < self.issued && self.first_counter(dot).is_some()
    }

    /// Returns the first counter value used with the actor of the version ID `dot`, if this generator issued that ID.
    fn first_counter(&self, dot: Dot) -> Option<u64> {
        let first = dot.actor().as_u64().wrapping_sub(self.base);
        (1 <= first && first <= dot.counter() && dot.counter() <= self.issued).then_some(first)
    }

    /// Issues the unique ID for a new version of the item `stored`, which must be this node's own copy.
    pub fn next_dot(&mut self, stored: Option<&Siblings>) -> Dot {
        let newest = stored.into_iter().flat_map(Siblings::dots).filter_map(|dot| self.first_counter(dot)).max();
        self.issue(stored, newest)
    }

    /// Like [`Self::next_dot`], for a copy that may lack a dot of its newest actor.
    pub fn next_dot_of_new_actor(&mut self, stored: Option<&Siblings>) -> Dot {
        self.issue(stored, None)
    }

    /// Issues a dot of the actor whose first counter is `newest`, or else of a new actor.
    fn issue(&mut self, stored: Option<&Siblings>, mut newest: Option<u64>) -> Dot {
        loop {
            self.issued += 1;
            let dot = Dot::new(ActorId::new(self.base.wrapping_add(newest.take().unwrap_or(self.issued))), self.issued);
            // A faulty peer can claim dots that were never issued. Each claim costs at most one more round.
            if stored.is_none_or(|item| item.counter(dot.actor()) < dot.counter()) {
                return dot;
            }
        }
    }
}
