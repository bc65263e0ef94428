//! The removal of expired values, tombstones and causal history from a record.
//!
//! Both operations are pure functions of a record and a time. Each owner applies them to every record before it stores
//! it, so owners need no messages to agree on the result, and a purged tombstone does not come back from a slower one.

use bytes::Bytes;

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::{Dot, Receipt, Siblings, Version};
use crate::types::limits::VECTOR_ENTRIES_KEPT;
use crate::types::{Hlc, WallTime, WriteId};

/// The next times at which expiry and tombstone purging will change an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DueTimes {
    /// The earliest expiry time of a value that [`Siblings::expire`] may drop.
    pub expiry: Option<WallTime>,
    /// The timestamp of the item's oldest tombstone or other purgeable metadata. [`Siblings::purge`] has something to
    /// remove once the purge horizon passes this timestamp.
    pub purge: Option<Hlc>,
}

impl Siblings {
    /// Turns the values that expired at or before `cutoff` into tombstones with the same dot and timestamp. Returns
    /// their number.
    ///
    /// A value that has kept an expiry stays until the purge horizon has passed its write. Until then, another owner
    /// can have a touch that extends it, and this may be the only copy of its bytes.
    pub fn expire(&mut self, cutoff: WallTime) -> usize {
        // The owners of a linearizable item must agree on its expiry, so only a round may delete the value.
        if self.register.is_some() {
            return 0;
        }
        let expired = self
            .versions
            .iter_mut()
            .filter(|version| may_expire(version) && version.lifetime.expires_at.is_expired(cutoff));
        expired.map(|version| (version.tombstone, version.value) = (true, Bytes::new())).count()
    }

    /// Purges the item's tombstones, receipts, last touch and version vector entries with timestamps below `horizon`.
    /// Never removes a value, nor the one delete that must still apply to it.
    ///
    /// This is safe only if the versions that this metadata supersedes are gone from the whole cluster. The purge
    /// protocol guarantees that for `horizon` (see [`crate::purge`]). A version vector of up to [`VECTOR_ENTRIES_KEPT`]
    /// entries stays as long as the item has a version.
    pub fn purge(&mut self, horizon: Hlc) {
        if self.register.is_some() {
            return self.purge_register(horizon);
        }
        let spared = self.spared_delete();
        self.versions
            .retain(|version| Some(version.dot) == spared || purge_stamp(version).is_none_or(|stamp| stamp >= horizon));
        for version in self.versions.iter_mut().filter(|version| version.may_lack_touch() && version.hlc < horizon) {
            version.lifetime.kept_since = None;
        }
        self.last_touch.take_if(|touch| touch.stamp < horizon);
        let duplicates = self.duplicates();
        self.receipts.purge(horizon, |receipt| is_needed(receipt, &duplicates));
        if self.has_prunable_vector() {
            self.vector.prune(horizon);
        }
    }

    /// Returns the times from which [`Self::expire`] and [`Self::purge`] change the item.
    #[must_use]
    pub fn due_times(&self) -> DueTimes {
        let values = self.versions.iter().filter(|version| may_expire(version));
        let expiry = values.filter_map(|version| version.lifetime.expires_at.time()).min();
        if self.register.is_some() {
            return DueTimes { expiry, purge: self.register_purge_at() };
        }
        let spared = self.spared_delete();
        let tombstones = self.versions.iter().filter(|version| Some(version.dot) != spared).filter_map(purge_stamp);
        let kept = self.versions.iter().filter(|version| version.may_lack_touch()).map(|version| version.hlc);
        let touches = kept.chain(self.last_touch().map(|touch| touch.stamp));
        let duplicates = self.duplicates();
        let receipts = self.receipts.entries().iter().filter(|receipt| !is_needed(receipt, &duplicates));
        let receipts =
            receipts.map(|receipt| receipt.stamp).chain(self.receipts.evicted().map(|evicted| evicted.stamp));
        let entries = if self.has_prunable_vector() { self.vector.entries() } else { &[] };
        let entries = entries.iter().map(|entry| entry.stamp);
        DueTimes { expiry, purge: tombstones.chain(touches).chain(receipts).chain(entries).min() }
    }

    /// Returns the delete that has seen the most, if the item has a value that may hold the deleted attributes.
    fn spared_delete(&self) -> Option<Dot> {
        #[cfg(feature = "fault-injection")]
        if has_bug(JoinBug::PurgeDeleteWithSibling) {
            return None;
        }
        let (_, dot) =
            self.versions.iter().filter_map(|version| Some((version.deleted_until()?, version.dot))).max()?;
        (!self.is_deleted()).then_some(dot)
    }

    /// Returns the versions whose writes have a receipt for another dot.
    fn duplicates(&self) -> Vec<Duplicate> {
        let is_duplicate =
            |version: &&Version| self.receipts.of(version.origin.write_id).any(|receipt| receipt.dot != version.dot);
        let duplicate = |version: &Version| Duplicate {
            write_id: version.origin.write_id,
            dot: version.dot,
            spared_by: self.receipts.closed_at(version.origin.write_id).is_some().then_some(version.hlc),
        };
        self.versions.iter().filter(is_duplicate).map(duplicate).collect()
    }

    fn has_prunable_vector(&self) -> bool {
        self.versions.is_empty() || self.vector.len() > VECTOR_ENTRIES_KEPT
    }
}

/// Returns the timestamp that the purge horizon must pass before the tombstone `version` is purged, or `None` if
/// `version` is a value.
pub(super) fn purge_stamp(version: &Version) -> Option<Hlc> {
    let expired_at = version.lifetime.expires_at.time().map_or(Hlc::ZERO, Hlc::at);
    version.tombstone.then(|| version.hlc.max(expired_at))
}

fn may_expire(version: &Version) -> bool {
    !version.tombstone && !version.may_lack_touch()
}

/// A version of a write that has a receipt for another attempt.
struct Duplicate {
    write_id: WriteId,
    dot: Dot,
    /// The version's timestamp, if it stays only because it has closed the receipt of another write at that time.
    spared_by: Option<Hlc>,
}

/// Returns whether a receipt decides if one of an item's `duplicates` is dropped, and must therefore not be purged.
///
/// A client that has seen only the receipt's attempt may still replace it, which must drop the duplicate.
fn is_needed(receipt: &Receipt, duplicates: &[Duplicate]) -> bool {
    duplicates.iter().any(|duplicate| {
        duplicate.write_id == receipt.write_id && duplicate.dot != receipt.dot
            || duplicate.spared_by.is_some() && duplicate.spared_by == receipt.covered_at
    })
}
