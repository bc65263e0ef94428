//! In-memory item state: the uncommitted writes of the current turn, and the operations waiting for disk reads.

use core::hash::{BuildHasherDefault, Hasher};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::merkle::{ItemSummary, item_hash};
use quorate_protocol::replica::{ItemKey, ReadId, RecordDigest, UnreadableCopy};
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::{ItemHeader, Siblings, Version};
use quorate_protocol::wire::Failure;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::files::{StagedFile, StoredRow};
use crate::env::{RETRY_AFTER, Ticket};

/// Maximum number of operations that can wait for the disk read of one item. Further ones are rejected as overloaded.
pub(super) const LATCH_QUEUE_MAX: usize = 1_024;

/// Capacity that the map of uncommitted writes keeps between event-loop turns. Draining a hash map takes time
/// proportional to its capacity.
const WRITTEN_CAPACITY: usize = 100;

/// The error for a placeholder.
pub(super) const LOST_RECORD: &str =
    "the record is unreadable or lost, and has not been repaired; see `quorate status`";

/// The location of an item or a hint in this node's storage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ItemRef<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) key: &'a ItemKey,
}

impl<'a> ItemRef<'a> {
    pub(crate) const fn new(partition: PartitionId, key: &'a ItemKey) -> Self {
        Self { partition, key }
    }
}

/// A decoded item together with its encoded record.
#[derive(Debug, Clone)]
pub(crate) struct StoredItem {
    pub(crate) item: Siblings,
    pub(crate) record: Bytes,
    /// The hash and size of the full record, if `item` and `record` hold only the header and no values.
    full_digest: Option<RecordDigest>,
    /// The row that is stored in place of the record, if this is a local copy with chunk files.
    pub(super) row: Option<Arc<StoredRow>>,
}

impl StoredItem {
    pub(crate) const fn new(item: Siblings, record: Bytes) -> Self {
        Self { item, record, full_digest: None, row: None }
    }

    pub(super) const fn with_row(item: Siblings, record: Bytes, row: Option<Arc<StoredRow>>) -> Self {
        Self { item, record, full_digest: None, row }
    }

    pub(crate) fn encode(item: Siblings) -> Self {
        let record = item.to_record();
        Self::new(item, record)
    }

    /// Creates a header-only item from a cached header. Returns `None` if the header is corrupt.
    pub(super) fn from_header(header: Bytes, digest: RecordDigest) -> Option<Self> {
        let (item, _) = ItemHeader::decode(&header).ok()?.into_parts();
        Some(Self { item, record: header, full_digest: Some(digest), row: None })
    }

    /// Creates a header-only item from a file row. Returns `None` if the header is corrupt.
    pub(super) fn from_row(row: Arc<StoredRow>) -> Option<Self> {
        let header = Self::from_header(row.decoded.header().clone(), row.decoded.digest())?;
        Some(Self { row: Some(row), ..header })
    }

    /// Returns the value under the item's storage key: its file row or its record.
    pub(super) fn stored_value(&self) -> &Bytes {
        self.row.as_ref().map_or(&self.record, |row| &row.bytes)
    }

    /// Returns the size of [`Self::stored_value`], even if only the header was read.
    pub(super) fn stored_value_bytes(&self) -> usize {
        self.row.as_ref().map_or(self.stored_bytes(), |row| row.bytes.len())
    }

    /// Returns whether this is only an item header, without values.
    pub(crate) const fn is_header_only(&self) -> bool {
        self.full_digest.is_some()
    }

    /// Returns the size of the full record on disk, in bytes.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.full_digest.map_or(self.record.len(), |digest| digest.bytes)
    }

    /// Returns the contribution of the full record on disk to the Merkle tree.
    pub(super) fn summary(&self, key: &ItemKey) -> ItemSummary {
        let digest = self.full_digest.or(self.row.as_ref().map(|row| row.decoded.digest()));
        ItemSummary {
            hash: digest.map_or_else(|| item_hash(key.as_bytes(), &self.record), |digest| digest.hash),
            bytes: u32::try_from(self.stored_bytes()).unwrap_or(u32::MAX),
            live: self.item.versions().iter().any(|version| !version.tombstone),
        }
    }

    /// Returns whether `self` was loaded without its values although `item` retains at least one of them.
    pub(super) fn lacks_value_of(&self, item: &Siblings) -> bool {
        // A touched copy from a peer brings its own bytes.
        let is_unread = |kept: &Version| !kept.tombstone && kept.value.is_empty();
        let is_kept = |ours: &Version| !ours.tombstone && item.version(ours.dot).is_some_and(is_unread);
        self.is_header_only() && self.item.versions().iter().any(is_kept)
    }
}

/// The result of reading this node's copy of an item: present, absent or unreadable.
pub(crate) type LocalCopy = Result<Option<StoredItem>, UnreadableCopy>;

/// The immediate result of starting a read of this node's copy of an item.
#[derive(Debug)]
pub(crate) enum LocalRead {
    /// The read completed without waiting for the disk.
    Ready(LocalCopy),
    /// The read is waiting for the disk. The result will be delivered later to the operation that requested it.
    Pending,
    /// Too many operations are waiting for a disk read of the item, so the new read was not queued.
    QueueFull,
}

/// The part of a local copy that a reader needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadNeed {
    /// The item with all of its values.
    Record,
    /// The header, which spares reading chunk files. An item without files is still returned with its values.
    Header,
}

/// An operation that waits for the disk read of an item.
#[derive(Debug)]
pub(crate) struct ReadWaiter {
    pub(crate) ticket: Ticket,
    pub(super) need: ReadNeed,
    /// The files that were staged for the operation.
    pub(crate) staged: Vec<StagedFile>,
}

impl ReadWaiter {
    pub(super) const fn new(ticket: Ticket, need: ReadNeed) -> Self {
        Self { ticket, need, staged: Vec::new() }
    }
}

/// An operation whose wait is over, with the local copy. It must be resumed before anything else is stored.
#[derive(Debug)]
pub(crate) struct ResumedRead {
    pub(crate) partition: PartitionId,
    pub(crate) key: ItemKey,
    pub(crate) waiter: ReadWaiter,
    pub(crate) copy: LocalCopy,
}

/// An outstanding disk read of an item.
#[derive(Debug)]
pub(super) struct ItemRead {
    pub(super) partition: PartitionId,
    pub(super) key: ItemKey,
    pub(super) address: Address,
    /// The item's row, if its files are being read.
    pub(super) row: Option<Arc<StoredRow>>,
}

/// A shard's uncommitted item writes and outstanding disk reads.
#[derive(Debug, Default)]
pub(crate) struct PendingItems {
    /// The items written in this event-loop turn, which later reads in the turn must see. This is a hash map because
    /// every read checks it and its allocation is reused across turns.
    #[expect(clippy::disallowed_types, reason = "the keys are collected into ordered sets")]
    pub(super) written: hashbrown::HashMap<ItemKey, StoredItem, BuildHasherDefault<KeyHasher>>,
    /// Hints and items removed in this event-loop turn: reads of the turn do not see them.
    pub(super) removed: BTreeSet<ItemKey>,
    /// Those of the removed items that have been replaced by a placeholder.
    placeholders: BTreeSet<ItemKey>,
    /// The partitions whose recent-writes log has new entries to include in the next commit.
    pub(super) dirty_partitions: BTreeSet<PartitionId>,
    /// The operations waiting for each item's outstanding disk read, in arrival order.
    pub(super) latches: BTreeMap<ItemKey, VecDeque<ReadWaiter>>,
    /// The outstanding disk reads.
    pub(super) reads: BTreeMap<ReadId, ItemRead>,
    last_read_id: u64,
}

/// An unkeyed hasher for the item keys written in one event-loop turn. A turn has too few keys for hash flooding to
/// matter.
#[derive(Debug, Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    /// Ignores the length prefix, because the hash of the key's bytes already depends on their length.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

impl PendingItems {
    pub(super) fn next_read_id(&mut self) -> ReadId {
        self.last_read_id += 1;
        ReadId::new(self.last_read_id)
    }

    pub(crate) fn is_written(&self, key: &ItemKey) -> bool {
        self.written.contains_key(key)
    }

    /// Returns whether any item of `partition` is being read from disk.
    pub(crate) fn has_pending_reads(&self, partition: PartitionId) -> bool {
        self.reads.values().any(|read| read.partition == partition && !read.key.is_hint())
    }

    /// Returns whether operations are waiting for a disk read of the item.
    pub(crate) fn is_latched(&self, key: &ItemKey) -> bool {
        self.latches.contains_key(key)
    }

    /// Records the start of a disk read, behind which all other operations on the item must queue.
    pub(super) fn latch(&mut self, id: ReadId, at: ItemRef<'_>, address: &Address, row: Option<Arc<StoredRow>>) {
        self.latches.entry(at.key.clone()).or_default();
        self.reads.insert(id, ItemRead { partition: at.partition, key: at.key.clone(), address: address.clone(), row });
    }

    pub(super) fn enqueue(&mut self, key: &ItemKey, waiter: ReadWaiter) {
        self.latches.get_mut(key).expect("the item is being read").push_back(waiter);
    }

    /// Records that this event-loop turn's batch writes the item or hint at `key`.
    pub(super) fn record_write(&mut self, key: &ItemKey, stored: StoredItem) {
        self.removed.remove(key);
        self.written.insert(key.clone(), stored);
    }

    /// Records that this event-loop turn's batch deletes the item or hint at `key`.
    pub(super) fn record_removal(&mut self, key: &ItemKey) {
        self.written.remove(key);
        self.removed.insert(key.clone());
    }

    pub(super) fn record_placeholder(&mut self, key: &ItemKey) {
        self.record_removal(key);
        self.placeholders.insert(key.clone());
    }

    /// Returns the result of reading an item that this turn has removed.
    pub(super) fn removed_copy(&self, key: &ItemKey) -> LocalCopy {
        match self.placeholders.contains(key) {
            true => Err(UnreadableCopy::Unavailable(LOST_RECORD.to_owned())),
            false => Ok(None),
        }
    }

    /// Returns the keys of the hints that this event-loop turn writes or removes, which the storage does not reflect
    /// yet.
    pub(crate) fn uncommitted_hints(&self) -> BTreeSet<ItemKey> {
        self.written.keys().chain(&self.removed).filter(|key| key.is_hint()).cloned().collect()
    }

    /// Clears the uncommitted state after a commit, and returns the keys of the written items that `needs_fsync`
    /// selects, in arbitrary order.
    pub(super) fn finish_commit(&mut self, needs_fsync: impl Fn(&Siblings) -> bool) -> Vec<ItemKey> {
        self.removed.clear();
        self.placeholders.clear();
        let written =
            self.written.drain().filter(|(_, stored)| needs_fsync(&stored.item)).map(|(key, _)| key).collect();
        self.written.shrink_to(WRITTEN_CAPACITY);
        written
    }
}

/// Returns the read error for an item whose queue of waiting operations is full.
pub(crate) fn latch_full_error() -> UnreadableCopy {
    UnreadableCopy::Unavailable(format!("too many requests are waiting for this item (limit: {LATCH_QUEUE_MAX})"))
}

/// Returns the overload failure for a request whose item has a full queue of waiting operations.
pub(crate) fn latch_full_failure() -> Failure {
    let text = format!("too many requests are waiting for this item (limit: {LATCH_QUEUE_MAX}); retry at a lower rate");
    Failure::overloaded(text, RETRY_AFTER)
}
