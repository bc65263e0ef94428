//! The state of one item: its concurrent versions and the past that they replaced.
//!
//! In a last-writer-wins table the join is the greatest (HLC, dot), and does not ask what happened before what: each
//! coordinator stamps above all that it replaces, so the greatest is never an old one, and the join is a join even for
//! states that no coordinator of ours makes.

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::{CausalContext, Dot, RequestFingerprint, VersionVector};
use crate::types::{ActorId, Address, ConflictPolicy, Expiry, Hlc, WallTime, WriteId};

/// Which of two versions stays where the last write wins: the greater one.
///
/// The tombstone of a value whose time was over comes right behind that value. Its own dot is a new one, and by its
/// stamp and that it could be greater than a write that came after the value, which the owner that made it has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    hlc: Hlc,
    /// Its own, or that of the value that it ended.
    dot: Dot,
    ended_by: Option<Dot>,
}

/// One write's value, or its tombstone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The write's name.
    pub dot: Dot,
    /// When its coordinator stamped it.
    pub hlc: Hlc,
    /// The client's name for it.
    pub write_id: WriteId,
    /// A delete: a version without a value.
    pub tombstone: bool,
    /// From when on it is not shown any more, and may be made a tombstone.
    pub expires_at: Expiry,
    /// The fingerprint of the context that its client sent ([`CausalContext::fingerprint`]).
    pub context_hash: u16,
    /// Its coordinator went by the other policy than the one that its table began with ([`Version::policy`]).
    pub policy_flipped: bool,
    /// End-to-end checksum over address, write id, kind and value, made where the value entered ([`checksum`]).
    pub checksum: u64,
    /// The value; empty for a tombstone.
    pub value: Bytes,
}

impl Version {
    /// Whether both are the same but for the bytes of their values.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        self.dot == other.dot
            && self.checksum == other.checksum
            && self.hlc == other.hlc
            && self.write_id == other.write_id
            && self.tombstone == other.tombstone
            && self.expires_at == other.expires_at
            && self.context_hash == other.context_hash
            && self.policy_flipped == other.policy_flipped
    }

    /// The policy by which it was written, in a table that began with `initial_policy`. It is the version's own for
    /// ever: nodes that know of different policies, or of none, make the same of it.
    #[must_use]
    pub const fn policy(&self, initial_policy: ConflictPolicy) -> ConflictPolicy {
        if self.policy_flipped { initial_policy.other() } else { initial_policy }
    }

    /// Whether a reader is shown it: it is no tombstone, and not over.
    #[must_use]
    pub const fn is_live(&self, now: WallTime) -> bool {
        !self.tombstone && !self.expires_at.is_expired(now)
    }

    /// The tombstone that takes the place of this value when its time is over. Its write is named by the dot that it
    /// replaces: owners that make one at once have made one write.
    #[must_use]
    pub fn ended(&self, dot: Dot, address: &Address) -> Self {
        let write_id = WriteId::new(self.dot.to_bits());
        Self {
            dot,
            hlc: self.hlc,
            write_id,
            tombstone: true,
            expires_at: self.expires_at,
            context_hash: 0,
            policy_flipped: self.policy_flipped,
            checksum: checksum(address, write_id, true, &[]),
            value: Bytes::new(),
        }
    }

    /// The dot of the value whose time was over, if this is its tombstone. No client's delete has an end.
    #[must_use]
    pub fn ends(&self) -> Option<Dot> {
        let [high, low] = [self.write_id.as_u128() >> 64, self.write_id.as_u128() & u128::from(u64::MAX)];
        let part = |bits: u128| u64::try_from(bits).unwrap_or_default();
        (self.tombstone && self.expires_at != Expiry::NEVER).then(|| Dot::new(ActorId::new(part(high)), part(low)))
    }

    /// Its place among the versions of a last-writer-wins item.
    #[must_use]
    pub fn precedence(&self) -> Precedence {
        let ends = self.ends();
        Precedence { hlc: self.hlc, dot: ends.unwrap_or(self.dot), ended_by: ends.map(|_| self.dot) }
    }

    /// What tells a retry of this write from its id used again.
    #[must_use]
    pub const fn fingerprint(&self) -> RequestFingerprint {
        RequestFingerprint::new(self.checksum, self.context_hash)
    }

    /// Whether both are one write under two dots: several owners coordinated it.
    #[must_use]
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.write_id == other.write_id && self.fingerprint().is_same_request(other.fingerprint())
    }

    /// Whether the value is still the one that the client sent to this address.
    #[must_use]
    pub fn has_valid_checksum(&self, address: &Address) -> bool {
        self.checksum == checksum(address, self.write_id, self.tombstone, &self.value)
    }
}

/// The end-to-end checksum: XXH3-64 over the lengths and bytes of address, write id, kind and value.
/// It finds damage on the way and on disks; it is no defence against a forger, whom mutual TLS keeps out.
#[must_use]
pub fn checksum(address: &Address, write_id: WriteId, tombstone: bool, value: &[u8]) -> u64 {
    let part = |bytes: &Bytes| u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes();
    let mut hash = Xxh3Default::new();
    for bytes in [address.table().as_bytes(), address.key(), address.sort()] {
        hash.update(&part(bytes));
        hash.update(bytes);
    }
    hash.update(&write_id.as_u128().to_be_bytes());
    hash.update(&[u8::from(tombstone)]);
    hash.update(value);
    hash.digest()
}

/// The state of an item: versions sorted by dot, and the vector of what they replaced.
///
/// A dot that the vector covers and that is no version here is known to be replaced.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Siblings {
    vector: VersionVector,
    versions: Vec<Version>,
}

/// What [`Siblings::retire`] dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetireCounts {
    /// Versions that were dropped.
    pub versions: usize,
    /// So many of them had a value.
    pub values: usize,
    /// Versions that were not.
    pub remaining: usize,
}

/// An item as a client sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleItem {
    /// Concurrent live versions, one per write, by rising dot. Empty when the item is absent or deleted.
    pub live: Vec<Version>,
    /// What a client has seen that is shown this.
    pub context: CausalContext,
}

impl VisibleItem {
    /// The same as the reader of a table sees it that does this with concurrent versions now. Siblings of a time when
    /// it kept them are there until the item is written again, and covered by the context.
    #[must_use]
    pub fn with_policy(mut self, policy: ConflictPolicy) -> Self {
        if policy == ConflictPolicy::LastWriterWins && self.live.len() > 1 {
            let latest = self.live.iter().map(|version| (version.hlc, version.dot)).max();
            self.live.retain(|version| Some((version.hlc, version.dot)) == latest);
        }
        self
    }
}

impl Siblings {
    /// Puts decoded parts together; `None` unless the versions rise by dot.
    #[must_use]
    pub fn from_parts(vector: VersionVector, versions: Vec<Version>) -> Option<Self> {
        let rising = versions.windows(2).all(|pair| matches!(pair, [a, b] if a.dot < b.dot));
        rising.then_some(Self { vector, versions })
    }

    /// What the versions replaced.
    #[must_use]
    pub fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// The versions, by rising dot, tombstones included.
    #[must_use]
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Whether nothing was ever written here.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.vector.is_empty()
    }

    /// The past of a client that has seen all of this.
    #[must_use]
    pub fn context(&self) -> VersionVector {
        let mut vector = self.vector.clone();
        for version in &self.versions {
            vector.add(version.dot);
        }
        vector
    }

    /// The highest counter of an actor in [`context`](Self::context).
    #[must_use]
    pub fn counter(&self, actor: ActorId) -> u64 {
        let stored = self.versions.iter().filter(|version| version.dot.actor() == actor);
        stored.map(|version| version.dot.counter()).fold(self.vector.counter(actor), u64::max)
    }

    /// Whether the write is known here: held, or replaced.
    #[must_use]
    pub fn knows(&self, dot: Dot) -> bool {
        self.vector.covers(dot) || self.versions.iter().any(|version| version.dot == dot)
    }

    /// Whether the write was replaced: it is in the past, and no version here.
    #[must_use]
    pub fn has_replaced(&self, dot: Dot) -> bool {
        self.vector.covers(dot) && self.versions.binary_search_by_key(&dot, |version| version.dot).is_err()
    }

    /// What a client has seen that is shown this item.
    pub(super) fn causal_context(&self) -> CausalContext {
        CausalContext { vector: self.context(), own: None, hlc: self.hlc() }
    }

    /// Whether everything that the client has seen is known here.
    #[must_use]
    pub fn knows_all(&self, context: &CausalContext) -> bool {
        let own = context.own.is_none_or(|dot| self.knows(dot));
        own && context.vector.iter().all(|dot| self.counter(dot.actor()) >= dot.counter())
    }

    /// The versions with this write id that are held: several when several owners coordinated the write.
    pub fn versions_of(&self, write_id: WriteId) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(move |version| version.write_id == write_id)
    }

    /// When the first of its values is over that ever is.
    #[must_use]
    pub fn first_expiry(&self) -> Expiry {
        let ends = self.versions.iter().filter(|version| !version.tombstone).map(|version| version.expires_at);
        ends.filter(|end| *end != Expiry::NEVER).min().unwrap_or_default()
    }

    /// The highest stamp among the versions.
    #[must_use]
    pub fn hlc(&self) -> Hlc {
        self.versions.iter().map(|version| version.hlc).max().unwrap_or_default()
    }

    /// Bytes of all values.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().map(|version| version.value.len()).sum()
    }

    /// Whether both are the same but for the bytes of their values: the values' checksums say what those are.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        let same = |(ours, theirs): (&Version, &Version)| ours.same_metadata(theirs);
        self.vector == other.vector
            && self.versions.len() == other.versions.len()
            && self.versions.iter().zip(&other.versions).all(same)
    }

    /// Takes the values that are empty here from the same versions of another copy, whose checksums were verified.
    pub fn fill_values(&mut self, from: &Self) {
        for version in self.versions.iter_mut().filter(|version| version.value.is_empty()) {
            if let Ok(at) = from.versions.binary_search_by_key(&version.dot, |stored| stored.dot)
                && let Some(stored) = from.versions.get(at).filter(|stored| stored.same_metadata(version))
            {
                version.value = stored.value.clone();
            }
        }
    }

    /// These versions and nothing else: no item, but a way to send their values.
    #[must_use]
    pub fn select(&self, dots: &[Dot]) -> Self {
        let versions = self.versions.iter().filter(|version| dots.contains(&version.dot)).cloned().collect();
        Self { vector: VersionVector::new(), versions }
    }

    /// A new write: drops the versions that its client had seen, with their twins, and adds it. The caller minted its
    /// dot above everything that this item knows of the actor, and for a last-writer-wins version its HLC above all of
    /// it. `initial_policy` is the policy that the table began with.
    pub fn put(&mut self, context: &CausalContext, version: Version, initial_policy: ConflictPolicy) {
        self.retire_duplicates_of(context);
        self.replace_seen(context, version, initial_policy);
    }

    /// Injected bug: like [`put`](Self::put), but keeps the other dots of a write that `causal_context` covers, which
    /// violates I3 (retries are idempotent).
    #[cfg(feature = "fault-injection")]
    pub fn put_keeping_duplicates(
        &mut self,
        context: &CausalContext,
        version: Version,
        initial_policy: ConflictPolicy,
    ) {
        self.replace_seen(context, version, initial_policy);
    }

    /// Adds `version` and drops the versions that `causal_context` covers.
    fn replace_seen(&mut self, context: &CausalContext, version: Version, initial_policy: ConflictPolicy) {
        assert!(!self.knows(version.dot), "a dot is minted once");
        self.versions.retain(|stored| !context.covers(stored.dot));
        self.vector.join(&context.vector);
        if let Some(own) = context.own {
            self.vector.add(own);
        }
        self.insert(version);
        self.resolve_lww(initial_policy);
    }

    /// Whether the join with `older` is this state, byte for byte: everything that it has is here or replaced here.
    /// The common case of a replica that receives the next write of an item. For siblings only: of last writes the
    /// stamps decide.
    #[must_use]
    pub fn dominates(&self, older: &Self) -> bool {
        let contains = |dot: Dot| self.versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
        let replaced = |version: &Version| contains(version.dot) || self.vector.covers(version.dot);
        let kept = |version: &Version| !older.vector.covers(version.dot) || older.versions.contains(version);
        self.vector.descends(&older.vector) && older.versions.iter().all(replaced) && self.versions.iter().all(kept)
    }

    /// Joins what another replica holds. Returns whether anything here changed.
    ///
    /// `initial_policy` is the policy that the table began with, which all nodes know. What it does now is not asked:
    /// that may have changed, and not everybody hears of it at once. Each version is judged by the policy under which
    /// it was written, so all nodes make the same of the same copies:
    ///
    /// ```text
    ///   a version that is in the other's past, and not held there   is replaced
    ///   of several last writes                                      the latest stays
    ///   a sibling                                                   gives way to no last write that had not seen it
    /// ```
    pub fn join(&mut self, other: &Self, initial_policy: ConflictPolicy) -> bool {
        let before = self.clone();
        // Between last writes causality is not asked: every coordinator raised its stamp above what it replaced, so the
        // greatest stamp is never an old one, and a maximum of a total order cannot depend on the order of joins.
        let by_stamps = all_lww(&self.versions, initial_policy) && all_lww(&other.versions, initial_policy);
        if !by_stamps {
            let contains = |dot: Dot| other.versions.binary_search_by_key(&dot, |version| version.dot).is_ok();
            self.versions.retain(|stored| contains(stored.dot) || !other.vector.covers(stored.dot));
        }
        for version in &other.versions {
            if by_stamps || !self.vector.covers(version.dot) {
                self.insert(version.clone());
            }
        }
        self.vector.join(&other.vector);
        self.resolve_lww(initial_policy);
        *self != before
    }

    /// Whether nothing here has a value: only deletes, or nothing but a past.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.versions.iter().all(|version| version.tombstone)
    }

    /// Drops the versions that are known to be obsolete; their dots enter the past. Returns what was dropped.
    pub fn retire(&mut self, obsolete: impl Fn(Dot) -> bool) -> RetireCounts {
        let mut retired = RetireCounts { versions: 0, values: 0, remaining: 0 };
        let vector = &mut self.vector;
        self.versions.retain(|version| {
            let drop = obsolete(version.dot);
            if drop {
                vector.add(version.dot);
                retired.versions += 1;
                retired.values += usize::from(!version.tombstone);
            } else {
                retired.remaining += 1;
            }
            !drop
        });
        retired
    }

    /// Drops the versions that are known to be obsolete, and says nothing of them: something else than what is held
    /// here has replaced them.
    pub fn leave_out(&mut self, obsolete: impl Fn(Dot) -> bool) -> RetireCounts {
        let vector = self.vector.clone();
        let retired = self.retire(obsolete);
        self.vector = vector;
        retired
    }

    /// Drops the versions that are known to be obsolete, and the past with the last of them: what was obsolete as a
    /// whole was reaped everywhere, and is as if it had never been. A past that is left without versions would say of a
    /// deleted value that it is known here.
    pub fn retire_reaped(&mut self, obsolete: impl Fn(Dot) -> bool) {
        let retired = self.retire(obsolete);
        if retired.versions > 0 && retired.remaining == 0 {
            *self = Self::default();
        }
    }

    /// The same item without these entries of its past.
    #[must_use]
    pub fn without_entries(&self, pruned: &[Dot]) -> Self {
        let kept = self.vector.iter().filter(|dot| !pruned.contains(dot));
        let entries = kept.map(|dot| (dot.actor(), dot.counter())).collect();
        let vector = VersionVector::from_sorted(entries).expect("a part of a vector rises as the vector does");
        Self { vector, versions: self.versions.clone() }
    }

    /// What a client is shown at a moment: tombstones beside live versions are not, nor what is over, and of one write
    /// only its lower dot is. Two values under one write id are two writes.
    ///
    /// The context covers what is over as well: whoever writes with it replaces that, as if it were deleted already.
    #[must_use]
    pub fn visible(&self, now: WallTime) -> VisibleItem {
        let mut live: Vec<Version> = Vec::with_capacity(self.versions.len());
        for version in self.versions.iter().filter(|version| version.is_live(now)) {
            if !live.iter().any(|kept| (kept.write_id, kept.checksum) == (version.write_id, version.checksum)) {
                live.push(version.clone());
            }
        }
        VisibleItem { live, context: self.causal_context() }
    }

    /// The same, of an item that nobody needs afterwards: its values are handed on.
    #[must_use]
    pub fn into_visible(mut self, now: WallTime) -> VisibleItem {
        if self.versions.len() > 1 {
            return self.visible(now);
        }
        let context = self.causal_context();
        self.versions.retain(|version| version.is_live(now));
        VisibleItem { live: self.versions, context }
    }

    /// Drops the twins of what the client had seen: a write that two owners coordinated has two dots, and whoever has
    /// replaced it under one of them has replaced it under both. The twin's dot enters the past, and by the meaning of
    /// an entry all earlier dots of its actor do. That takes nothing along: whoever holds a version came to it with
    /// whole items, so each earlier dot of its actor is held here, and stays, or was replaced.
    fn retire_duplicates_of(&mut self, context: &CausalContext) {
        if self.versions.len() < 2 {
            return;
        }
        let (replaced, kept): (Vec<&Version>, _) = self.versions.iter().partition(|stored| context.covers(stored.dot));
        let is_duplicate = |stored: &&Version| replaced.iter().any(|version| version.is_duplicate_of(stored));
        let duplicates: Vec<Dot> = kept.into_iter().filter(is_duplicate).map(|stored| stored.dot).collect();
        if !duplicates.is_empty() {
            self.retire(|dot| duplicates.contains(&dot));
        }
    }

    fn insert(&mut self, version: Version) {
        if let Err(at) = self.versions.binary_search_by_key(&version.dot, |stored| stored.dot) {
            self.versions.insert(at, version);
        }
    }

    /// Of the last writes the latest stays; the losers' dots enter the vector. Siblings stay beside it.
    fn resolve_lww(&mut self, initial_policy: ConflictPolicy) {
        if self.versions.len() < 2 {
            return;
        }
        let is_lww = |version: &&Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
        let latest = self.versions.iter().filter(is_lww).max_by_key(|version| version.precedence());
        let Some(latest) = latest.map(|version| version.dot) else { return };
        let vector = &mut self.vector;
        self.versions.retain(|version| {
            let stays = version.dot == latest || !is_lww(&version);
            if !stays {
                vector.add(version.dot);
            }
            stays
        });
    }
}

/// Whether nothing but last writes was ever joined to an item, as far as its versions tell.
fn all_lww(versions: &[Version], initial_policy: ConflictPolicy) -> bool {
    let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
    versions.iter().all(is_lww) && (initial_policy == ConflictPolicy::LastWriterWins || !versions.is_empty())
}
