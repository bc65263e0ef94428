//! Receipts: the write IDs that a record remembers, for I3 (retries are idempotent).
//!
//! A write that was sent only once needs no receipt. Every later attempt is marked as a *repeat* and leaves one in the
//! record, and once a repeat has been sent, only a reply to a repeat is accepted. So if a write was acknowledged while
//! another of its attempts may still be under way, W replicas hold its receipt. The receipt travels with the record,
//! and has two effects wherever the other attempt turns up:
//!
//! - A coordinator that reads the receipt does not execute the write again.
//! - If the other attempt already has a dot of its own, the join drops that version once a later write has
//!   *closed* the receipt. The write ID alone decides this, because attempts can differ in their bytes (see
//!   [`Siblings::drop_duplicates`]).
//!
//! # Limitations
//!
//! A receipt is purged with the tombstones of its age, and a record keeps only the newest [`RECEIPTS_MAX`]. An evicted
//! ID that Quorate generated is time-ordered, so the record can still reject its attempts instead of executing them
//! again ([`Receipts::may_have_evicted`]). For other IDs, it knows only the time up to which it may have evicted
//! receipts ([`Receipts::complete_after`]). An evicted ID is forgotten if it is from a clock that is ahead.

#[cfg(feature = "fault-injection")]
use super::join_bug::{JoinBug, has_bug};
use super::{CausalContext, Dot, RequestFingerprint, Siblings, Version};
use crate::types::limits::RECEIPTS_MAX;
use crate::types::{ConflictPolicy, Hlc, WriteId};

/// A marker stored with an item to deduplicate a retried write. It records that the write took effect and which version
/// it created, so that its other attempts are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The ID that all attempts of the write share.
    pub write_id: WriteId,
    /// Distinguishes a retry from another request that reuses the ID.
    pub fingerprint: RequestFingerprint,
    /// The ID of the version that the retried write created.
    pub dot: Dot,
    /// The timestamp of the latest retry of the write, which decides when its deduplication receipt is evicted or
    /// purged.
    pub stamp: Hlc,
    /// The timestamp of the latest write that has closed the receipt, by replacing `dot` in a record with the receipt.
    /// While it is `None`, the receipt is *open*, and duplicates of the write are kept.
    ///
    /// A write that did not see the receipt does not count. A duplicate may itself have replaced that write, so
    /// dropping the duplicate would lose both. A duplicate that saw a closing write would have found the receipt too.
    pub covered_at: Option<Hlc>,
}

impl Receipt {
    /// The `dot` of a touch that has found no value. No write has this dot and no vector covers it, so the receipt
    /// neither closes nor affects a version. It needs format level 5.
    pub const NO_VERSION: Dot = Dot::from_bits(u128::MAX);

    const fn identity(&self) -> (WriteId, Dot, u64) {
        (self.write_id, self.dot, self.fingerprint.to_bits())
    }
}

/// A summary used to recognize write retries that are too old to deduplicate. It covers the time-ordered write IDs that
/// an item has evicted from its list of retried writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictedReceipts {
    /// The newest write ID that the item has evicted from its list of retried writes. Only IDs that embed their
    /// creation time count.
    pub write_id: WriteId,
    /// The timestamp of the latest retry that the item has evicted from its list of retried writes. Only writes whose
    /// IDs embed their creation time count.
    pub stamp: Hlc,
}

/// An item's list of retried writes that have taken effect, kept so that their other attempts are ignored. It is sorted
/// by write ID, dot and fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Receipts {
    entries: Vec<Receipt>,
    /// A summary of the evicted receipts. It is boxed because it is almost always absent, and items are moved often.
    evicted: Option<Box<EvictedReceipts>>,
}

impl Receipts {
    /// Creates an item's set of receipts from decoded parts. Returns `None` unless `entries` is strictly ascending.
    pub(super) fn from_sorted(entries: Vec<Receipt>, evicted: Option<EvictedReceipts>) -> Option<Self> {
        entries
            .is_sorted_by(|a, b| a.identity() < b.identity())
            .then(|| Self { entries, evicted: evicted.map(Box::new) })
    }

    /// Returns all receipts.
    #[must_use]
    pub fn entries(&self) -> &[Receipt] {
        &self.entries
    }

    /// Returns the summary of the evicted receipts.
    #[must_use]
    pub fn evicted(&self) -> Option<EvictedReceipts> {
        self.evicted.as_deref().copied()
    }

    /// Returns whether there are neither receipts nor a summary of evicted ones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.evicted.is_none()
    }

    /// Returns the receipts with this write ID.
    pub fn of(&self, write_id: WriteId) -> impl Iterator<Item = &Receipt> {
        let start = self.entries.partition_point(|receipt| receipt.write_id < write_id);
        self.entries[start..].iter().take_while(move |receipt| receipt.write_id == write_id)
    }

    /// Returns whether the item may have evicted `write_id` from its list of retried writes. This is the case if the ID
    /// is time-ordered and no newer than an evicted ID. If such an ID is missing from the list, it is unknown whether
    /// the write was already executed.
    #[must_use]
    pub fn may_have_evicted(&self, write_id: WriteId) -> bool {
        self.evicted().is_some_and(|evicted| write_id <= evicted.write_id) && write_id.created_at().is_some()
    }

    /// Returns the oldest timestamp in a full list. No evicted receipt is newer.
    #[must_use]
    pub fn complete_after(&self) -> Option<Hlc> {
        if self.entries.len() < RECEIPTS_MAX {
            return None;
        }
        self.entries.iter().map(|receipt| receipt.stamp).min()
    }

    fn add(&mut self, receipt: Receipt) {
        self.insert(receipt);
        self.evict_oldest();
    }

    /// Returns whether the causal context includes a retried write that is not yet marked as overwritten in the item's
    /// receipts.
    pub(super) fn has_open(&self, context: &CausalContext) -> bool {
        self.entries.iter().any(|receipt| receipt.covered_at.is_none() && context.covers(receipt.dot))
    }

    /// Closes the receipts that `closes` selects, on behalf of a write with the timestamp `stamp`.
    pub(super) fn close(&mut self, stamp: Hlc, closes: impl Fn(&Receipt) -> bool) {
        for receipt in self.entries.iter_mut().filter(|receipt| closes(receipt)) {
            receipt.covered_at = receipt.covered_at.max(Some(stamp));
        }
    }

    /// Returns the latest time at which a receipt with this write ID was closed.
    pub(super) fn closed_at(&self, write_id: WriteId) -> Option<Hlc> {
        self.of(write_id).filter_map(|receipt| receipt.covered_at).max()
    }

    /// Returns whether the receipt of another write was last closed at the timestamp of `version`.
    fn has_closed(&self, version: &Version) -> bool {
        self.entries
            .iter()
            .any(|receipt| receipt.covered_at == Some(version.hlc) && receipt.write_id != version.origin.write_id)
    }

    pub(super) fn join(&mut self, other: &Self) {
        other.entries.iter().for_each(|receipt| self.insert(*receipt));
        other.evicted().into_iter().for_each(|evicted| self.add_evicted(evicted));
        self.evict_oldest();
    }

    /// Removes the receipts with timestamps below `horizon`, except those that `is_needed` selects. Also drops the
    /// summary of evicted receipts if it is that old.
    pub(super) fn purge(&mut self, horizon: Hlc, is_needed: impl Fn(&Receipt) -> bool) {
        self.entries.retain(|receipt| receipt.stamp >= horizon || is_needed(receipt));
        self.evicted.take_if(|evicted| evicted.stamp < horizon);
    }

    fn insert(&mut self, receipt: Receipt) {
        match self.entries.binary_search_by_key(&receipt.identity(), Receipt::identity) {
            Ok(at) => {
                let entry = &mut self.entries[at];
                (entry.stamp, entry.covered_at) =
                    (entry.stamp.max(receipt.stamp), entry.covered_at.max(receipt.covered_at));
            }
            Err(at) => self.entries.insert(at, receipt),
        }
    }

    fn evict_oldest(&mut self) {
        if self.entries.len() <= RECEIPTS_MAX {
            return;
        }
        self.entries.sort_unstable_by_key(|receipt| std::cmp::Reverse((receipt.stamp, receipt.identity())));
        for Receipt { write_id, stamp, .. } in self.entries.split_off(RECEIPTS_MAX) {
            if write_id.created_at().is_some() {
                // An ID from a clock that is ahead would make the item reject the writes of all other clients.
                let write_id = write_id.min(WriteId::generate(stamp.wall_time(), u64::MAX));
                self.add_evicted(EvictedReceipts { write_id, stamp });
            }
        }
        self.entries.sort_unstable_by_key(Receipt::identity);
    }

    fn add_evicted(&mut self, other: EvictedReceipts) {
        let evicted = self.evicted.get_or_insert_with(|| Box::new(other));
        **evicted =
            EvictedReceipts { write_id: evicted.write_id.max(other.write_id), stamp: evicted.stamp.max(other.stamp) };
    }
}

impl Siblings {
    /// Returns the item's list of retried writes that have already taken effect, which is used to ignore duplicate
    /// attempts.
    #[must_use]
    pub fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    /// Returns the versions with this write ID. There can be several if several owners coordinated the write.
    pub fn versions_of(&self, write_id: WriteId) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(move |version| version.origin.write_id == write_id)
    }

    /// Records that a retried write took effect as the version `receipt.dot`.
    pub fn add_receipt(&mut self, receipt: Receipt) {
        self.receipts.add(receipt);
    }

    /// Closes the receipts that `closes` selects among those whose versions have been replaced, on behalf of a write
    /// with the timestamp `stamp`. Drops the duplicates of their writes.
    pub fn close_receipts(&mut self, stamp: Hlc, initial_policy: ConflictPolicy, closes: impl Fn(&Receipt) -> bool) {
        let mut receipts = std::mem::take(&mut self.receipts);
        receipts.close(stamp, |receipt| self.has_replaced(receipt.dot) && closes(receipt));
        self.receipts = receipts;
        self.drop_duplicates(initial_policy);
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
    pub(super) fn drop_duplicates(&mut self, initial_policy: ConflictPolicy) {
        let Self { versions, receipts, vector, .. } = self;
        versions.retain(|version| {
            let Some(closed_at) = receipts.closed_at(version.origin.write_id) else { return true };
            #[cfg(feature = "fault-injection")]
            if has_bug(JoinBug::MatchReceiptByBytes)
                && receipts.of(version.origin.write_id).all(|receipt| receipt.fingerprint != version.fingerprint())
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
}
