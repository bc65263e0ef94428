//! The state of one item: its concurrent versions and the version vector of the writes that they replaced.
//!
//! In a last-writer-wins table, the join keeps the greatest (HLC, dot) and ignores causality. A coordinator timestamps
//! each write above everything that it replaces, so a replaced version never wins. The join laws also hold for states
//! that no correct coordinator produces.

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::register::RegisterHeader;
use super::{CausalContext, Dot, Receipt, Receipts, RequestFingerprint, VectorEntry, VersionVector};
use crate::types::{ActorId, Address, ConflictPolicy, Expiry, Hlc, WallTime, WriteId};

/// One version of a stored item: the value or tombstone that a single write produced, with the metadata needed to
/// resolve conflicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The dot that uniquely identifies this version.
    pub dot: Dot,
    /// The timestamp assigned by the coordinator.
    pub hlc: Hlc,
    /// The client's ID for the write, shared by all retries.
    pub write_id: WriteId,
    /// Whether the version has no value because it is a delete or has expired.
    pub tombstone: bool,
    /// The time from which the value is hidden from reads and may be turned into a tombstone.
    pub expires_at: Expiry,
    /// The number of successive touches that led to `expires_at`. Always 0 in the reply to a client's read.
    pub touch_count: u64,
    /// A hash of the causal context that the client sent with the write ([`CausalContext::fingerprint`]). It helps to
    /// distinguish a retry from another request with the same write ID.
    pub context_hash: u16,
    /// Whether the table's conflict policy (siblings or last-writer-wins) at the time of this write differed from the
    /// one that the table started with. See [`Version::policy`].
    pub policy_flipped: bool,
    /// Whether a concurrent write without a context may replace this version without having read it from a quorum.
    ///
    /// The coordinator sets this for a write that has no context itself or is last-writer-wins, if it read a quorum of
    /// owners first. Every copy with this version therefore has the [`Receipts`] that those owners had.
    pub replaceable: bool,
    /// The time of the original write, if this version was imported or restored, or if its revision is far in the
    /// future. See [`Version::write_time`].
    pub preserved_time: Option<Hlc>,
    /// The end-to-end [`checksum`] of the address, write ID, tombstone flag and value, computed where the value entered
    /// the system.
    pub checksum: u64,
    /// The value; empty for a tombstone.
    pub value: Bytes,
}

impl Version {
    /// Returns whether two versions are equal, ignoring their value bytes.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        self.dot == other.dot
            && self.checksum == other.checksum
            && self.hlc == other.hlc
            && self.write_id == other.write_id
            && self.tombstone == other.tombstone
            && self.touch_rank() == other.touch_rank()
            && self.context_hash == other.context_hash
            && self.policy_flipped == other.policy_flipped
            && self.replaceable == other.replaceable
            && self.preserved_time == other.preserved_time
    }

    /// Returns the rank of this copy's expiry among the copies of the version. The highest rank wins.
    #[must_use]
    pub const fn touch_rank(&self) -> (u64, u64) {
        (self.touch_count, self.expires_at.rank())
    }

    /// Returns whether a join prefers this copy of a version to `other`, which has the same dot.
    fn supersedes(&self, other: &Self) -> bool {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::TombstoneAlwaysWins) && self.tombstone != other.tombstone {
            return self.tombstone;
        }
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::LatestExpiryWins) && self.expires_at != other.expires_at {
            return self.expires_at.rank() > other.expires_at.rank();
        }
        (self.touch_rank(), self.tombstone) > (other.touch_rank(), other.tombstone)
    }

    /// Takes the value of `other`, which has the same dot, if this copy came without it.
    fn fill_value(&mut self, other: &Self) {
        if self.value.is_empty() && !self.tombstone && self.checksum == other.checksum {
            self.value = other.value.clone();
        }
    }

    /// Returns the write time that users and data models see.
    ///
    /// A client can supply this time, so replication must never depend on it and uses [`Version::hlc`] instead.
    #[must_use]
    pub fn write_time(&self) -> Hlc {
        self.preserved_time.unwrap_or(self.hlc)
    }

    /// Returns the conflict policy under which the version was written, given its table's initial policy. The result is
    /// the same on all nodes, even if they disagree on the current policy.
    #[must_use]
    pub const fn policy(&self, initial_policy: ConflictPolicy) -> ConflictPolicy {
        if self.policy_flipped { initial_policy.other() } else { initial_policy }
    }

    /// Returns whether the version is visible to reads: neither a tombstone nor expired.
    #[must_use]
    pub const fn is_live(&self, now: WallTime) -> bool {
        !self.tombstone && !self.expires_at.is_expired(now)
    }

    /// Returns the version's rank among the versions of a last-writer-wins item. The highest rank wins.
    #[must_use]
    pub const fn precedence(&self) -> (Hlc, Dot) {
        (self.hlc, self.dot)
    }

    /// Returns the fingerprint that distinguishes a retry of this write from another request with the same write ID.
    #[must_use]
    pub const fn fingerprint(&self) -> RequestFingerprint {
        RequestFingerprint::new(self.checksum, self.context_hash)
    }

    /// Returns whether two versions come from the same write, which happens if several owners coordinated it.
    #[must_use]
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.write_id == other.write_id && self.fingerprint() == other.fingerprint()
    }

    /// Returns whether the version matches its end-to-end checksum for `address`.
    #[must_use]
    pub fn has_valid_checksum(&self, address: &Address) -> bool {
        // An expired value keeps its checksum, which identifies retries of its write.
        let has_lost_value = self.tombstone && self.expires_at != Expiry::NEVER;
        has_lost_value || self.checksum == checksum(address, self.write_id, self.tombstone, &self.value)
    }
}

/// Computes a write's end-to-end checksum: XXH3-64 of the length-prefixed address parts, write ID, tombstone flag and
/// value.
///
/// It detects corruption in transit and on disk. Protection against tampering is left to mutual TLS.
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

/// The state of an item: its concurrent versions, sorted by dot, and the version vector of the writes that they
/// replaced.
///
/// A dot has been replaced if the vector covers it and it is not among the versions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Siblings {
    pub(super) vector: VersionVector,
    pub(super) versions: Vec<Version>,
    pub(super) receipts: Receipts,
    /// The acceptor state of a linearizable item, which has at most one version and uses no other field.
    pub(super) register: Option<Box<RegisterHeader>>,
}

/// The result of reading an item as a client sees it: the values that are neither deleted nor expired, and the causal
/// context for the next write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleItem {
    /// The concurrent live versions, one per write, in dot order. Empty if the item is absent or deleted.
    pub live: Vec<Version>,
    /// The causal context to return to the client.
    pub context: CausalContext,
}

impl VisibleItem {
    /// Applies the table's current conflict policy to a read result, keeping only the latest version under
    /// last-writer-wins.
    ///
    /// Siblings from before a policy change remain stored until the next write, and the result's causal context still
    /// covers them.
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
    /// Creates an item from decoded parts. Returns `None` unless the dots of `versions` are strictly ascending.
    #[must_use]
    pub fn from_parts(vector: VersionVector, versions: Vec<Version>) -> Option<Self> {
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

    /// Returns the item's list of retried writes that have already taken effect, which is used to ignore duplicate
    /// attempts.
    #[must_use]
    pub fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    /// Returns the dots (actor and counter) of the item's version vector entries and of its current versions.
    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.vector.iter().chain(self.versions.iter().map(|version| version.dot))
    }

    /// Returns whether the item has no state at all, so that nothing needs to be stored for it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.vector.is_empty() && self.receipts.is_empty() && self.register.is_none()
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

    /// Returns whether the item holds or has replaced the version with this dot.
    #[must_use]
    pub fn knows(&self, dot: Dot) -> bool {
        self.vector.covers(dot) || self.versions.iter().any(|version| version.dot == dot)
    }

    /// Returns whether the version identified by `dot` has been overwritten: the item's version vector covers the dot,
    /// but the item does not hold that version.
    #[must_use]
    pub fn has_replaced(&self, dot: Dot) -> bool {
        self.vector.covers(dot) && self.version(dot).is_none()
    }

    /// Returns the version with this dot.
    #[must_use]
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        self.versions.get(self.versions.binary_search_by_key(&dot, |version| version.dot).ok()?)
    }

    /// Returns the causal context that a client receives when it reads this item.
    pub(super) fn causal_context(&self) -> CausalContext {
        let context = CausalContext { vector: self.context(), hlc: self.hlc(), ..CausalContext::default() };
        CausalContext { has_open_receipt: self.receipts.has_open(&context), ..context }
    }

    /// Returns whether the item holds or has replaced every write that `context` covers.
    #[must_use]
    pub fn knows_all(&self, context: &CausalContext) -> bool {
        let own = context.own.is_none_or(|dot| self.knows(dot));
        own && context.vector.iter().all(|dot| self.counter(dot.actor()) >= dot.counter())
    }

    /// Returns the versions with this write ID. There can be several if several owners coordinated the write.
    pub fn versions_of(&self, write_id: WriteId) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(move |version| version.write_id == write_id)
    }

    /// Returns the highest timestamp among the item's versions.
    #[must_use]
    pub fn hlc(&self) -> Hlc {
        self.versions.iter().map(|version| version.hlc).max().unwrap_or_default()
    }

    /// Returns the total size of the item's values in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().map(|version| version.value.len()).sum()
    }

    /// Returns whether two items are equal, comparing their values by checksum only.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        let same = |(ours, theirs): (&Version, &Version)| ours.same_metadata(theirs);
        self.vector == other.vector
            && self.receipts == other.receipts
            && self.register == other.register
            && self.versions.len() == other.versions.len()
            && self.versions.iter().zip(&other.versions).all(same)
    }

    /// Fills in missing values from the matching versions of another copy, whose checksums must have been verified.
    pub fn fill_values(&mut self, from: &Self) {
        for version in &mut self.versions {
            if let Some(stored) = from.version(version.dot) {
                version.fill_value(stored);
            }
        }
    }

    /// Extracts the versions with the given dots, so that only their values need to be sent. The result has no version
    /// vector and is not a valid copy of the item.
    #[must_use]
    pub fn select(&self, dots: &[Dot]) -> Self {
        let versions = self.versions.iter().filter(|version| dots.contains(&version.dot)).cloned().collect();
        Self { versions, ..Self::default() }
    }

    /// Applies a new write to the item: removes the versions that the causal context covers, and adds `version`.
    ///
    /// The caller must give `version` a higher timestamp than the versions that it replaces. Under last-writer-wins, it
    /// is discarded at once if another version has a higher one. `initial_policy` is the conflict policy that the table
    /// began with.
    ///
    /// # Panics
    ///
    /// Panics if the item already holds or has replaced a version with the dot of `version`.
    pub fn put(&mut self, context: &CausalContext, version: Version, initial_policy: ConflictPolicy) {
        assert!(!self.knows(version.dot), "a dot is issued only once");
        let stamp = version.hlc;
        self.replace(stamp, |stored| context.covers(stored.dot));
        // The context may cover versions that this copy lacks. Their entries have to outlive them on other replicas.
        for entry in context.vector.entries() {
            self.vector.add(entry.dot, if entry.stamp == VectorEntry::UNREPLACED { stamp } else { entry.stamp });
        }
        if let Some(own) = context.own {
            self.vector.add(own, stamp);
        }
        self.insert(version);
        self.resolve_lww(initial_policy, stamp);
    }

    /// Sets the expiry of all versions that are live at `now`, including those that reads hide. Returns the dot of the
    /// last one, or `None` if there is none.
    pub fn touch(&mut self, now: WallTime, expires_at: Expiry) -> Option<Dot> {
        let mut last = None;
        for version in self.versions.iter_mut().filter(|version| version.is_live(now)) {
            version.expires_at = expires_at;
            version.touch_count = version.touch_count.saturating_add(1);
            last = Some(version.dot);
        }
        last
    }

    /// Removes the versions that `is_replaced` selects, on behalf of a write with the timestamp `stamp`. The caller
    /// must then [`put`](Self::put) that write. It takes over the receipts that those versions have closed.
    ///
    /// A context cannot select versions individually, because it covers all earlier dots of an actor.
    pub fn replace(&mut self, stamp: Hlc, is_replaced: impl Fn(&Version) -> bool) {
        for replaced in self.versions.extract_if(.., |version| is_replaced(version)) {
            self.vector.add(replaced.dot, stamp);
            self.receipts.close(stamp, |receipt| receipt.covered_at == Some(replaced.hlc));
        }
    }

    /// Closes the receipts that `closes` selects among those whose versions have been replaced, on behalf of a write
    /// with the timestamp `stamp`. Drops the duplicates of their writes.
    pub fn close_receipts(&mut self, stamp: Hlc, initial_policy: ConflictPolicy, closes: impl Fn(&Receipt) -> bool) {
        let mut receipts = std::mem::take(&mut self.receipts);
        receipts.close(stamp, |receipt| self.has_replaced(receipt.dot) && closes(receipt));
        self.receipts = receipts;
        self.drop_duplicates(initial_policy);
    }

    /// Records that a retried write took effect as the version `receipt.dot`.
    pub fn add_receipt(&mut self, receipt: Receipt) {
        self.receipts.add(receipt);
    }

    /// Returns whether merging the copy `older` into this item would change nothing. This is the common case when a
    /// replica receives the next write. The result is valid only if no version in `older` was written under
    /// last-writer-wins.
    #[must_use]
    pub fn dominates(&self, older: &Self) -> bool {
        let is_known = |version: &Version| {
            let Some(ours) = self.version(version.dot) else { return self.vector.covers(version.dot) };
            #[cfg(feature = "fault-injection")]
            if has_bug(JoinBug::KnownDotHidesTouch) {
                return ours.tombstone || !version.tombstone;
            }
            !version.supersedes(ours)
        };
        older.receipts.is_empty()
            && older.register.is_none()
            && self.vector.includes(&older.vector)
            && older.versions.iter().all(is_known)
            && !self.versions.iter().any(|version| older.has_replaced(version.dot))
    }

    /// Merges another replica's copy into this item, and returns whether the item changed.
    ///
    /// The table's current conflict policy is not used, because nodes learn of a change at different times. Instead,
    /// each version records whether it was written under `initial_policy` or the opposite policy, so all nodes get the
    /// same result:
    ///
    /// - A version that the other copy has replaced is dropped.
    /// - Of several last-writer-wins versions, the latest is kept.
    /// - A sibling is never dropped for a last-writer-wins write that had not seen it.
    /// - A sibling is dropped if its write ID has a closed receipt.
    /// - Of two copies of a version, the one with the higher [`Version::touch_rank`] is kept. At equal ranks, an expiry
    ///   tombstone wins over the value.
    pub fn join(&mut self, other: &Self, initial_policy: ConflictPolicy) -> bool {
        if self.register.is_some() || other.register.is_some() {
            return self.join_register(other);
        }
        let before = self.clone();
        // Last-writer-wins ignores causality. Coordinators timestamp a write above the versions that it replaces, so a
        // replaced version never wins, and a maximum does not depend on the order of joins.
        let by_stamps = all_lww(&self.versions, initial_policy) && all_lww(&other.versions, initial_policy);
        if !by_stamps {
            self.versions.retain(|stored| !other.has_replaced(stored.dot));
        }
        for version in &other.versions {
            if by_stamps || !self.has_replaced(version.dot) {
                self.insert(version.clone());
            }
        }
        self.vector.join(&other.vector);
        self.receipts.join(&other.receipts);
        self.resolve_lww(initial_policy, Hlc::ZERO);
        self.drop_duplicates(initial_policy);
        *self != before
    }

    /// Returns whether the item has no versions other than tombstones.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.versions.iter().all(|version| version.tombstone)
    }

    /// Returns the item as a client sees it at `now`, without tombstones and expired values.
    ///
    /// If retries stored a write as several versions, only the version with the lowest dot appears. Different values
    /// with the same write ID count as different writes. The returned causal context also covers the hidden versions,
    /// so a write with that context replaces them.
    ///
    /// Duplicates can differ in their expiry. The value then has the latest one.
    #[must_use]
    pub fn visible(&self, now: WallTime) -> VisibleItem {
        let mut live: Vec<Version> = Vec::with_capacity(self.versions.len());
        for version in self.versions.iter().filter(|version| version.is_live(now)) {
            match live.iter_mut().find(|kept| (kept.write_id, kept.checksum) == (version.write_id, version.checksum)) {
                None => live.push(version.clone()),
                Some(kept) if version.expires_at.rank() > kept.expires_at.rank() => {
                    kept.expires_at = version.expires_at;
                }
                Some(_) => {}
            }
        }
        VisibleItem { live, context: self.causal_context() }
    }

    /// Like [`Self::visible`], but consumes the item to avoid cloning a single version.
    #[must_use]
    pub fn into_visible(mut self, now: WallTime) -> VisibleItem {
        if self.versions.len() > 1 {
            return self.visible(now);
        }
        let context = self.causal_context();
        self.versions.retain(|version| version.is_live(now));
        VisibleItem { live: self.versions, context }
    }

    /// Removes the versions whose write IDs have a closed receipt. They are other attempts of a replaced write.
    ///
    /// Duplicates can replace each other's writes in a cycle, and dropping all of them would lose every write. A
    /// duplicate therefore stays if it has closed the receipt of another write, and nothing later has closed its own.
    /// This always spares the latest closing write, because a write that replaces it has a greater timestamp and takes
    /// over its receipts.
    ///
    /// A last-writer-wins version is removed only if it is older than the closing write. A newer one may have won
    /// against that write, so removing it could lose both.
    ///
    /// A removed dot enters the version vector, which then also covers its actor's earlier writes. That is safe because
    /// items are replicated whole, so each of those is either replaced already or still a version of this item.
    pub fn drop_duplicates(&mut self, initial_policy: ConflictPolicy) {
        let Self { versions, receipts, vector, .. } = self;
        versions.retain(|version| {
            let Some(closed_at) = receipts.closed_at(version.write_id) else { return true };
            #[cfg(feature = "fault-injection")]
            if has_bug(JoinBug::MatchReceiptByBytes)
                && receipts.of(version.write_id).all(|receipt| receipt.fingerprint != version.fingerprint())
            {
                return true;
            }
            #[cfg(feature = "fault-injection")]
            if has_bug(JoinBug::KeepNewerDuplicates) && version.hlc >= closed_at {
                return true;
            }
            let stays = version.hlc >= closed_at
                && (version.policy(initial_policy) == ConflictPolicy::LastWriterWins || receipts.has_closed(version));
            if !stays {
                vector.add(version.dot, version.hlc.max(closed_at));
            }
            stays
        });
    }

    /// Adds a version to the item, or merges it with the one that has its dot.
    fn insert(&mut self, mut version: Version) {
        match self.versions.binary_search_by_key(&version.dot, |stored| stored.dot) {
            Ok(at) if version.supersedes(&self.versions[at]) => {
                // The winner may come from an item header.
                version.fill_value(&self.versions[at]);
                self.versions[at] = version;
            }
            Ok(_) => {}
            Err(at) => self.versions.insert(at, version),
        }
    }

    /// Keeps only the latest of the item's last-writer-wins versions. Siblings are not affected.
    ///
    /// Each discarded version's dot enters the version vector with its own timestamp, or with `stamp` if that is
    /// higher. Using the winner's timestamp would make a merge depend on the order of its inputs.
    fn resolve_lww(&mut self, initial_policy: ConflictPolicy, stamp: Hlc) {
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
                vector.add(version.dot, version.hlc.max(stamp));
            }
            stays
        });
    }
}

/// Returns whether an item's versions indicate that it has only received last-writer-wins writes.
fn all_lww(versions: &[Version], initial_policy: ConflictPolicy) -> bool {
    let is_lww = |version: &Version| version.policy(initial_policy) == ConflictPolicy::LastWriterWins;
    versions.iter().all(is_lww) && (initial_policy == ConflictPolicy::LastWriterWins || !versions.is_empty())
}
