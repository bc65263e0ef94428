//! The versions of one item, and the rule that merges two copies of it (Dynamo 4.4, with dotted version vectors).
//!
//! Every write creates a [`Version`]: a value, and a [`Dot`] that identifies the write. A dot is an actor (the
//! coordinator) and that actor's counter, such as `a1`. A copy of an item, [`Siblings`], holds its current versions and
//! a [`VersionVector`] of the writes that they replaced. The entry `a:2` of a vector *covers* the dots `a1` and `a2`.
//!
//! - **Dominance.** A copy has *replaced* a version if its vector covers the dot and it does not hold that version.
//!   Versions that have not been replaced are concurrent, and are called *siblings*. Timestamps play no part in this.
//! - **Merge.** The join of two copies keeps every version that neither copy has replaced, and the higher counter of
//!   each actor in the two vectors.
//! - **Write.** A read returns the siblings and a [`CausalContext`], a vector that covers them. A write passes that
//!   context back, and replaces exactly the versions that it covers.
//!
//! Two clients that read the same state and then write create two siblings. A client that reads both and then writes
//! replaces them:
//!
//! ```text
//!   read {}            A: put "x"      -> vector {}            versions a1 "x"
//!   read {}            B: put "y"      -> vector {}            versions a1 "x", b1 "y"
//!   read {a:1, b:1}    A: put "z"      -> vector {a:1, b:1}    versions a2 "z"
//! ```
//!
//! A replica that missed the last write still holds `a1` and `b1`. A merge with the last copy drops both, because that
//! copy has replaced them, and keeps `a2`, which no vector covers.
//!
//! A delete is a write like any other. Its version has no value and is called a *tombstone*.

use bytes::Bytes;
use smallvec::SmallVec;

use super::register::RegisterHeader;
use super::{
    CausalContext, ConflictFlags, Dot, LastTouch, Lifetime, Receipts, VectorEntry, VersionVector, WriteOrigin,
};
use crate::types::{ActorId, ConflictPolicy, Hlc};

/// One version of an item: the value or tombstone that a single write produced.
///
/// The rule of dominance needs only the dot. The fields after `tombstone` serve the refinements of [`Siblings::join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The dot that uniquely identifies this version.
    pub dot: Dot,
    /// The value; empty for a tombstone.
    pub value: Bytes,
    /// Whether the version has no value because it is a delete or has expired.
    pub tombstone: bool,
    /// The timestamp that the coordinator assigned, from its hybrid logical clock.
    pub hlc: Hlc,
    /// The client's write that created the version, by which retries are recognized.
    pub origin: WriteOrigin,
    /// The expiry of the value.
    pub lifetime: Lifetime,
    /// The flags that let a concurrent write replace this version instead of becoming its sibling.
    pub conflicts: ConflictFlags,
}

impl Version {
    /// Creates a value that never expires and has no conflict flags.
    #[must_use]
    pub fn new(dot: Dot, hlc: Hlc, origin: WriteOrigin, value: Bytes) -> Self {
        let conflicts = ConflictFlags::default();
        Self { dot, value, tombstone: false, hlc, origin, lifetime: Lifetime::default(), conflicts }
    }
}

/// The versions of an item. Most items have one, which needs no allocation.
pub(super) type Versions = SmallVec<Version, 1>;

/// One copy of an item: its concurrent versions and the version vector of the writes that they replaced.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Siblings {
    /// The highest replaced counter of each actor. It may also cover an earlier dot that is still among `versions`.
    pub(super) vector: VersionVector,
    /// The current versions, sorted by dot.
    pub(super) versions: Versions,
    /// The write IDs of the retried writes that have taken effect.
    pub(super) receipts: Receipts,
    /// The latest touch. It is boxed because it is almost always absent, and items are moved often.
    pub(super) last_touch: Option<Box<LastTouch>>,
    /// The Paxos state of a linearizable item, which has at most one version, no vector and no receipts.
    pub(super) register: Option<Box<RegisterHeader>>,
}

// Dominance, merge and write.
impl Siblings {
    /// Returns whether this copy has seen the version `dot` and replaced it. This is the rule of dominance.
    ///
    /// The vector alone cannot tell. If a write replaces `a2` but not its sibling `a1`, the entry `a:2` covers both.
    #[must_use]
    pub fn has_replaced(&self, dot: Dot) -> bool {
        self.vector.covers(dot) && self.version(dot).is_none()
    }

    /// Returns whether the item holds or has replaced the version with this dot.
    #[must_use]
    pub fn knows(&self, dot: Dot) -> bool {
        self.vector.covers(dot) || self.versions.iter().any(|version| version.dot == dot)
    }

    /// Keeps the versions of both copies that neither copy has replaced. This is the merge rule.
    fn merge_versions(&mut self, other: &Self) {
        self.versions.retain(|ours| !other.has_replaced(ours.dot));
        for theirs in &other.versions {
            if !self.has_replaced(theirs.dot) {
                self.insert(theirs.clone());
            }
        }
    }

    /// Merges another replica's copy into this item, and returns whether the item changed.
    ///
    /// The result has the versions that neither copy has replaced, and the join of the two vectors. Four refinements
    /// go beyond Dynamo:
    ///
    /// - **Last writer wins** ([`ConflictFlags`]). Of the versions that were written under this policy, only the one
    ///   with the latest timestamp is kept. If both copies have no other versions, dominance is not consulted at all.
    ///   Each version records its policy relative to `initial_policy`, the policy that its table began with.
    /// - **Retries** ([`Receipts`]). A retry through another coordinator can store one write under two dots. Once a
    ///   later write has replaced one of them and marked that in the write's receipt, the other is dropped too.
    /// - **Expiry** ([`Lifetime`]). If both copies hold a version with different expiries, the later change is kept.
    ///   The later [`LastTouch`] is kept too, and changes the values that have kept an older expiry.
    /// - **Linearizable items** ([`RegisterHeader`]) use none of the above. The higher Paxos proposal is kept.
    pub fn join(&mut self, other: &Self, initial_policy: ConflictPolicy) -> bool {
        if self.register.is_some() || other.register.is_some() {
            return self.join_register(other);
        }
        let before = self.clone();
        if self.has_only_lww(initial_policy) && other.has_only_lww(initial_policy) {
            // `resolve_lww` chooses among all of them by timestamp.
            for theirs in &other.versions {
                self.insert(theirs.clone());
            }
        } else {
            self.merge_versions(other);
        }
        self.vector.join(&other.vector);

        self.add_touch(other.last_touch());
        self.receipts.join(&other.receipts);
        self.resolve_lww(initial_policy, Hlc::ZERO);
        self.drop_duplicates(initial_policy);
        *self != before
    }

    /// Applies a new write to the item: removes the versions that the causal context covers, and adds `version`.
    ///
    /// The caller must give `version` a higher timestamp than the versions that it replaces. Their vector entries get
    /// that timestamp, which decides when the entries may be purged. Under last-writer-wins, `version` is discarded at
    /// once if another version has a higher timestamp. `initial_policy` is as in [`Self::join`].
    ///
    /// # Panics
    ///
    /// Panics if the item already holds or has replaced a version with the dot of `version`.
    pub fn put(&mut self, context: &CausalContext, version: Version, initial_policy: ConflictPolicy) {
        assert!(!self.knows(version.dot), "a dot is issued only once");
        let stamp = version.hlc;
        self.replace(stamp, |stored| context.covers(stored.dot));
        // The context may cover versions that this copy lacks. Their entries have to outlive them on other replicas.
        // An entry is `UNREPLACED` if its version was still current when the client read it.
        for entry in context.vector.entries() {
            self.vector.add(entry.dot, if entry.stamp == VectorEntry::UNREPLACED { stamp } else { entry.stamp });
        }
        // `own` is the client's last write, which the context covers in addition to its vector.
        if let Some(own) = context.own {
            self.vector.add(own, stamp);
        }
        self.insert(version);
        self.add_touch(None);
        self.resolve_lww(initial_policy, stamp);
    }

    /// Removes the versions that `is_replaced` selects, on behalf of a write with the timestamp `stamp`. The caller
    /// must then [`put`](Self::put) that write, which takes over the [`Receipts`] that those versions have closed.
    ///
    /// A context cannot select versions individually, because it covers all earlier dots of an actor.
    pub fn replace(&mut self, stamp: Hlc, is_replaced: impl Fn(&Version) -> bool) {
        for replaced in self.versions.extract_if(.., |version| is_replaced(version)) {
            self.vector.add(replaced.dot, stamp);
            self.receipts.close(stamp, |receipt| receipt.covered_at == Some(replaced.hlc));
        }
    }

    /// Returns whether merging the copy `older` into this item would change nothing. This is the common case when a
    /// replica receives the next write. The result is valid only if no version in `older` was written under
    /// last-writer-wins.
    #[must_use]
    pub fn dominates(&self, older: &Self) -> bool {
        let is_known = |theirs: &Version| match self.version(theirs.dot) {
            Some(ours) => ours.has_expiry_changes_of(theirs),
            None => self.vector.covers(theirs.dot),
        };
        older.receipts.is_empty()
            && older.register.is_none()
            && self.has_last_touch_of(older)
            && self.vector.includes(&older.vector)
            && older.versions.iter().all(is_known)
            && !self.versions.iter().any(|version| older.has_replaced(version.dot))
    }

    /// Adds a version to the item. If the item holds its dot already, keeps the later change of its expiry.
    fn insert(&mut self, mut version: Version) {
        match self.versions.binary_search_by_key(&version.dot, |stored| stored.dot) {
            Ok(at) if version.supersedes(&self.versions[at]) => {
                // The winner may come from an item header, which has no values.
                version.fill_value(&self.versions[at]);
                self.versions[at] = version;
            }
            Ok(_) => {}
            Err(at) => self.versions.insert(at, version),
        }
    }
}

// Construction and queries.
impl Siblings {
    /// Creates an item from decoded parts. Returns `None` unless the dots of `versions` are strictly ascending.
    #[must_use]
    pub fn from_parts(vector: VersionVector, versions: Vec<Version>) -> Option<Self> {
        Self::from_versions(vector, versions.into())
    }

    pub(super) fn from_versions(vector: VersionVector, versions: Versions) -> Option<Self> {
        let rising = versions.windows(2).all(|pair| matches!(pair, [a, b] if a.dot < b.dot));
        rising.then_some(Self { vector, versions, ..Self::default() })
    }

    /// Returns the version vector of the replaced writes.
    #[must_use]
    pub fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Returns the versions in dot order, including tombstones.
    #[must_use]
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the version with this dot.
    #[must_use]
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        self.versions.get(self.versions.binary_search_by_key(&dot, |version| version.dot).ok()?)
    }

    /// Returns the dots (actor and counter) of the item's version vector entries and of its current versions.
    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.vector.iter().chain(self.versions.iter().map(|version| version.dot))
    }

    /// Returns a version vector that covers all current and replaced versions of the item.
    #[must_use]
    pub fn context(&self) -> VersionVector {
        let mut vector = self.vector.clone();
        for version in &self.versions {
            vector.add(version.dot, VectorEntry::UNREPLACED);
        }
        vector
    }

    /// Returns the highest write counter of `actor` among the item's current and replaced versions.
    #[must_use]
    pub fn counter(&self, actor: ActorId) -> u64 {
        let stored = self.versions.iter().filter(|version| version.dot.actor() == actor);
        stored.map(|version| version.dot.counter()).fold(self.vector.counter(actor), u64::max)
    }

    /// Returns whether the item holds or has replaced every write that `context` covers.
    #[must_use]
    pub fn knows_all(&self, context: &CausalContext) -> bool {
        let own = context.own.is_none_or(|dot| self.knows(dot));
        own && context.vector.iter().all(|dot| self.counter(dot.actor()) >= dot.counter())
    }

    /// Returns the highest timestamp among the item's versions.
    #[must_use]
    pub fn hlc(&self) -> Hlc {
        self.versions.iter().map(|version| version.hlc).max().unwrap_or_default()
    }

    /// Returns the latest write time that a delete sees by replacing all versions.
    #[must_use]
    pub fn latest_write(&self) -> Hlc {
        self.versions.iter().map(Version::latest_write).max().unwrap_or_default()
    }

    /// Returns the total size of the item's values in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().map(|version| version.value.len()).sum()
    }

    /// Returns whether the item has no state at all, so that nothing needs to be stored for it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
            && self.vector.is_empty()
            && self.receipts.is_empty()
            && self.last_touch.is_none()
            && self.register.is_none()
    }

    /// Returns whether the item has no versions other than tombstones.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.versions.iter().all(|version| version.tombstone)
    }
}
