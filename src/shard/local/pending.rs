//! Items in the hands of a shard: what this turn wrote, and who waits for a read.

use core::hash::{BuildHasherDefault, Hasher};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, ReadId, RecordDigest, UnreadableCopy};
use quorate_protocol::ring::partition_of;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::{ItemHeader, Siblings, Version};
use quorate_protocol::view::View;
use quorate_protocol::wire::Failure;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::env::{RETRY_AFTER, Ticket};

/// Operations that wait for one item's read; more are refused as overloaded.
pub(super) const LATCH_QUEUE_MAX: usize = 1_024;

/// Items of a turn for which room is kept: to empty a table takes as long as it is large.
const WRITTEN_CAPACITY: usize = 100;

/// An item and its record.
#[derive(Debug, Clone)]
pub(crate) struct StoredItem {
    pub(crate) item: Siblings,
    pub(crate) record: Bytes,
    /// Where these are only the head, with empty values: of the whole record.
    full_digest: Option<RecordDigest>,
}

impl StoredItem {
    pub(crate) const fn new(item: Siblings, record: Bytes) -> Self {
        Self { item, record, full_digest: None }
    }

    /// A head that was in memory; none when that has rotted.
    pub(super) fn from_header(header: Bytes, digest: RecordDigest) -> Option<Self> {
        let (item, _) = ItemHeader::decode(&header).ok()?.into_parts();
        Some(Self { item, record: header, full_digest: Some(digest) })
    }

    /// Whether its values are missing.
    pub(crate) const fn is_header_only(&self) -> bool {
        self.full_digest.is_some()
    }

    /// Bytes of what is stored.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.full_digest.map_or(self.record.len(), |digest| digest.bytes)
    }

    /// The hash of what is stored.
    pub(super) fn stored_hash(&self, key: &ItemKey) -> u64 {
        self.full_digest.map_or_else(|| item_hash(key.as_bytes(), &self.record), |digest| digest.hash)
    }

    /// Whether an item has a version whose value is missing here.
    pub(super) fn lacks_value_of(&self, item: &Siblings) -> bool {
        let is_kept = |ours: &Version| !ours.tombstone && item.version(ours.dot).is_some_and(|kept| !kept.tombstone);
        self.is_header_only() && self.item.versions().iter().any(is_kept)
    }
}

/// This node's copy of an item.
pub(crate) type LocalCopy = Result<Option<StoredItem>, UnreadableCopy>;

/// What became of a look at an item.
#[derive(Debug)]
pub(crate) enum LocalRead {
    /// This node's copy is at hand.
    Ready(LocalCopy),
    /// It is being read: it comes with the ticket.
    Pending,
    /// Too many wait for this item; the ticket was not taken.
    QueueFull,
}

/// The items that a shard holds in memory between a read and a commit.
#[derive(Debug, Default)]
pub(crate) struct PendingItems {
    /// Written in this turn: reads of the turn see them. Every look asks here, and its memory serves the next turn.
    #[expect(clippy::disallowed_types, reason = "the keys are collected into ordered sets")]
    pub(super) written: hashbrown::HashMap<ItemKey, StoredItem, BuildHasherDefault<KeyHasher>>,
    /// Hints and items removed in this turn: reads of the turn do not see them.
    pub(crate) removed: BTreeSet<ItemKey>,
    /// Partitions whose state has something to log.
    pub(crate) dirty_partitions: BTreeSet<PartitionId>,
    /// Operations behind a read that is under way, in order.
    pub(super) latches: BTreeMap<ItemKey, VecDeque<Ticket>>,
    /// Reads under way.
    pub(crate) reads: BTreeMap<ReadId, (PartitionId, ItemKey, Address)>,
    last_read_id: u64,
}

/// Without a secret: a turn is too short for keys that collide to matter.
#[derive(Debug, Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    /// The length before a key's bytes, which their hash has in it.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

impl PendingItems {
    pub(crate) fn next_read_id(&mut self) -> ReadId {
        self.last_read_id += 1;
        ReadId::new(self.last_read_id)
    }

    pub(crate) fn is_written(&self, key: &ItemKey) -> bool {
        self.written.contains_key(key)
    }

    /// Items of a partition that this turn writes, with the hashes of what is written, 0 for what it removes: a listing
    /// may not see that yet.
    pub(crate) fn uncommitted_items(&self, partition: PartitionId, view: &View) -> BTreeMap<Bytes, u64> {
        let bits = view.layout.partition_bits();
        let in_partition = |key: &&ItemKey| {
            !key.is_hint() && key.parts().is_some_and(|(hash, _)| partition_of(hash, bits) == partition)
        };
        let removed = self.removed.iter().filter(in_partition).map(|key| (key.as_bytes().clone(), 0));
        let written = self.written.iter().filter(|(key, _)| in_partition(key));
        let written = written.map(|(key, stored)| (key.as_bytes().clone(), stored.stored_hash(key)));
        removed.chain(written).collect()
    }

    /// Whether somebody waits for an item of a partition that is being read.
    pub(crate) fn has_pending_reads(&self, partition: PartitionId) -> bool {
        self.reads.values().any(|(read_partition, key, _)| *read_partition == partition && !key.is_hint())
    }

    /// Whether operations wait for the item's read.
    pub(crate) fn is_latched(&self, key: &ItemKey) -> bool {
        self.latches.contains_key(key)
    }

    /// An item is in this turn's batch.
    pub(super) fn record_write(&mut self, key: &ItemKey, stored: StoredItem) {
        self.removed.remove(key);
        self.written.insert(key.clone(), stored);
    }

    /// The end of a hint or an item is in this turn's batch.
    pub(crate) fn record_removal(&mut self, key: &ItemKey) {
        self.written.remove(key);
        self.removed.insert(key.clone());
    }

    /// Hints that this turn writes or removes: the storage does not know yet.
    pub(crate) fn uncommitted_hints(&self) -> BTreeSet<ItemKey> {
        self.written.keys().chain(&self.removed).filter(|key| key.is_hint()).cloned().collect()
    }

    /// The turn's writes are in the storage now. Which, in no order.
    pub(crate) fn finish_commit(&mut self) -> Vec<ItemKey> {
        self.removed.clear();
        let written = self.written.drain().map(|(key, _)| key).collect();
        self.written.shrink_to(WRITTEN_CAPACITY);
        written
    }
}

/// A copy that cannot be waited for.
pub(crate) fn latch_full_error() -> UnreadableCopy {
    UnreadableCopy::Unavailable(format!("{LATCH_QUEUE_MAX} requests wait for this item already"))
}

/// What those are told who cannot wait for an item.
pub(crate) fn latch_full_failure() -> Failure {
    let text = format!("{LATCH_QUEUE_MAX} requests wait for this item already; ask again, slower");
    Failure::overloaded(text, RETRY_AFTER)
}
