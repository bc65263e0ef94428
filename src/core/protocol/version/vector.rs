//! Version vectors with a timestamp per entry.

use std::fmt;

use smallvec::SmallVec;

use super::Dot;
use crate::types::{ActorId, Hlc};

/// An entry of a [`VersionVector`]: the highest known write counter of one actor (writer).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct VectorEntry {
    /// The actor and its highest known write counter. The entry covers that write and all of the actor's earlier writes
    /// to the item.
    pub dot: Dot,
    /// The timestamp of the latest write that replaced one of this actor's versions. Once the purge horizon passes this
    /// timestamp, no replica still holds the replaced versions. The version vector entry can then be pruned, according
    /// to invariant I13 (pruning needs proof).
    pub stamp: Hlc,
}

impl VectorEntry {
    /// The sentinel for "not overwritten yet" in a version vector entry's overwrite time. A causal context uses it for
    /// versions that were still current when the client read them. A write with that context substitutes its own
    /// timestamp.
    pub const UNREPLACED: Hlc = Hlc::MAX;
}

/// A summary of the writes that one item has seen, kept as the highest write counter of each actor (writer). Entries
/// are sorted by actor, and no counter is zero.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct VersionVector {
    /// An item that only its three owners have written needs no allocation.
    entries: SmallVec<VectorEntry, 3>,
}

impl VersionVector {
    /// Creates an empty version vector.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a version vector from decoded entries. Returns `None` unless the actors are strictly ascending and all
    /// counters are positive.
    #[must_use]
    pub fn from_sorted(entries: impl IntoIterator<Item = VectorEntry>) -> Option<Self> {
        let entries: SmallVec<VectorEntry, 3> = entries.into_iter().collect();
        let is_sorted = entries.is_sorted_by(|a, b| a.dot.actor() < b.dot.actor());
        (is_sorted && entries.iter().all(|entry| entry.dot.counter() > 0)).then_some(Self { entries })
    }

    /// Returns the version vector's entry for `actor`, if it has one.
    #[must_use]
    pub fn entry(&self, actor: ActorId) -> Option<&VectorEntry> {
        self.entries.get(self.position(actor).ok()?)
    }

    /// Returns the highest known write counter of `actor`, or zero if the version vector has no entry for it.
    #[must_use]
    pub fn counter(&self, actor: ActorId) -> u64 {
        self.entry(actor).map_or(0, |entry| entry.dot.counter())
    }

    /// Returns whether the version vector has seen the write that `dot` identifies.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.counter(dot.actor()) >= dot.counter()
    }

    /// Returns whether this version vector has seen every write that `other` has seen. Timestamps are ignored.
    #[must_use]
    pub fn descends(&self, other: &Self) -> bool {
        other.iter().all(|dot| self.covers(dot))
    }

    /// Returns whether merging `other` would leave this version vector unchanged, including its timestamps.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.entries.iter().all(|theirs| {
            self.entry(theirs.dot.actor()).is_some_and(|ours| ours.dot >= theirs.dot && ours.stamp >= theirs.stamp)
        })
    }

    /// Extends the version vector to cover `dot` and all earlier writes of its actor. An existing entry keeps the
    /// higher counter and the higher timestamp.
    pub fn add(&mut self, dot: Dot, stamp: Hlc) {
        match self.position(dot.actor()) {
            Ok(at) => {
                let entry = &mut self.entries[at];
                *entry = VectorEntry { dot: entry.dot.max(dot), stamp: entry.stamp.max(stamp) };
            }
            Err(at) => self.entries.insert(at, VectorEntry { dot, stamp }),
        }
    }

    /// Merges `other` into this version vector, keeping each actor's highest counter and timestamp.
    pub fn join(&mut self, other: &Self) {
        if other.iter().all(|dot| self.position(dot.actor()).is_ok()) {
            other.entries.iter().for_each(|entry| self.add(entry.dot, entry.stamp));
        } else {
            // Inserting each new actor in its place would take quadratic time.
            *self = self.entries.iter().chain(&other.entries).copied().collect();
        }
    }

    /// Removes the version vector entries whose timestamps are below `horizon`.
    pub fn prune(&mut self, horizon: Hlc) {
        self.entries.retain(|entry| entry.stamp >= horizon);
    }

    /// Returns the version vector's entries in ascending order of actor.
    #[must_use]
    pub fn entries(&self) -> &[VectorEntry] {
        &self.entries
    }

    /// Returns the actor and counter of each version vector entry as a dot, in ascending order of actor.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Dot> + '_ {
        self.entries.iter().map(|entry| entry.dot)
    }

    /// Returns the number of actors in the version vector.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the version vector has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn position(&self, actor: ActorId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&actor, |entry| entry.dot.actor())
    }
}

/// Collects entries in any order, keeping each actor's highest counter and timestamp. Ignores a counter of zero.
impl FromIterator<VectorEntry> for VersionVector {
    fn from_iter<I: IntoIterator<Item = VectorEntry>>(entries: I) -> Self {
        let mut entries: SmallVec<VectorEntry, 3> = entries.into_iter().collect();
        entries.retain(|entry| entry.dot.counter() > 0);
        entries.sort_by_key(|entry| entry.dot.actor());
        entries.dedup_by(|next, kept| {
            let is_same_actor = next.dot.actor() == kept.dot.actor();
            if is_same_actor {
                *kept = VectorEntry { dot: kept.dot.max(next.dot), stamp: kept.stamp.max(next.stamp) };
            }
            is_same_actor
        });
        Self { entries }
    }
}

impl fmt::Debug for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.entries.iter().map(|entry| (entry.dot, entry.stamp.to_bits()))).finish()
    }
}
