//! A purse: bytes that the lanes of all clients may hold together.
//!
//! A bound for each lane is no bound for a node: two thousand clients that read no answers, or leave what they send
//! unfinished, would fill two thousand lanes. So all of them pay from one purse for the answers that wait, and from one
//! for the frames that are not whole; and each name has an [`Allowance`] of it, no more than it leaves free. Where
//! there is nothing left for it a large frame is refused as by a full lane; a small one, such as the answer that says
//! so, may still go up to a margin.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use quorate_pki::Role;

use crate::client_quota::{Accounts, leaves_room};

/// Frames up to this size may use the margin.
const SMALL_BYTES: usize = 1024;
/// The margin is this part of the purse.
const MARGIN_PART: usize = 8;

/// A purse. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Purse(Arc<State>);

#[derive(Debug)]
struct State {
    held: AtomicUsize,
    limit: usize,
    names: Accounts<AtomicUsize>,
    refused: AtomicU64,
}

/// What a name may take of a purse. Clones, and those that other sessions of the name have, are the same one.
#[derive(Debug, Clone)]
pub struct Allowance {
    purse: Purse,
    own: Arc<AtomicUsize>,
}

impl Purse {
    /// A purse of so many bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let (held, refused) = (AtomicUsize::new(0), AtomicU64::new(0));
        Self(Arc::new(State { held, limit, names: Accounts::default(), refused }))
    }

    /// What this name may take of it.
    #[must_use]
    pub fn allow(&self, name: &Role) -> Allowance {
        Allowance { purse: self.clone(), own: self.0.names.of(name) }
    }

    /// Bytes that are taken.
    #[must_use]
    pub fn held(&self) -> usize {
        self.0.held.load(Ordering::Acquire)
    }

    /// Frames that it did not pay for.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.0.refused.load(Ordering::Relaxed)
    }
}

impl Allowance {
    /// Takes bytes, if there are so many for this name. A single frame may overdraw what is left.
    #[must_use]
    pub fn take(&self, bytes: usize) -> bool {
        let purse = &self.purse.0;
        let limit = match bytes <= SMALL_BYTES {
            true => purse.limit + purse.limit / MARGIN_PART,
            false => purse.limit,
        };
        let all = purse.held.fetch_add(bytes, Ordering::AcqRel);
        let own = self.own.fetch_add(bytes, Ordering::AcqRel);
        let taken = leaves_room(own, all, limit);
        if !taken {
            self.give(bytes);
            purse.refused.fetch_add(1, Ordering::Relaxed);
        }
        taken
    }

    /// Gives back what was taken.
    pub fn give(&self, bytes: usize) {
        self.own.fetch_sub(bytes, Ordering::AcqRel);
        self.purse.0.held.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// How it stands, in words for whoever was refused.
    pub(crate) fn explain(&self) -> String {
        let (own, all, limit) = (self.own.load(Ordering::Acquire), self.purse.held(), self.purse.0.limit);
        format!("{all} of {limit} bytes are taken, {own} of them by this name, and nobody may have more than is left")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn empty_purse_refuses_large_frames_and_pays_for_small_ones_up_to_a_margin() {
        let purse = Purse::new(64 * KIB);
        let app = purse.allow(&Role::client("app").unwrap());
        assert!(app.take(28 * KIB) && app.take(8 * KIB), "the last one may overdraw");
        assert!(!app.take(2 * KIB), "{}", app.explain());
        // 36 KiB are its own, and the margin ends where it has half of 72.
        assert!(!app.take(KIB));
        app.give(8 * KIB);
        app.give(28 * KIB);
        assert!(app.take(32 * KIB) && !app.take(2 * KIB));
        assert_eq!((0..100).take_while(|_| app.take(KIB)).count(), 4);
        assert_eq!(purse.held(), 36 * KIB);
    }

    #[test]
    fn name_that_takes_all_it_can_leaves_something_to_others() {
        let purse = Purse::new(64 * KIB);
        let greedy = purse.allow(&Role::client("greedy").unwrap());
        while greedy.take(2 * KIB) {}
        let again = purse.allow(&Role::client("greedy").unwrap());
        assert!(!again.take(2 * KIB), "another session of the same name has the same allowance");
        let modest = purse.allow(&Role::client("modest").unwrap());
        assert!(modest.take(15 * KIB), "{}", modest.explain());
    }
}
