//! The storage interface of a replica. `quorate_storage` implements it with RocksDB, and the simulator with an ordered
//! map.

use bytes::Bytes;

use super::{
    Damage, DigestRange, FeedRange, FeedSeek, FeedWrites, FileJob, HintKind, ItemKey, ScrubRange, StoredFeedRow,
};
use crate::merkle::{ListedItem, item_hash};
use crate::types::{Grouping, Hlc, NodeId, PartitionId, WallTime};
use crate::version::{Tombstone, TombstoneSummary};

/// A caller-chosen ID for an asynchronous storage read, which is returned with the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(u64);

impl ReadId {
    /// Wraps a raw read ID.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }
}

/// A shard's ID for a pin: a view of the committed data that later writes do not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PinId(u64);

impl PinId {
    /// Wraps a raw pin ID.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }
}

/// A read of one partition in a pin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinnedRead {
    /// Lists item keys. The page is passed to `Shard::handle_scan`.
    Scan(ScanRange),
    /// Looks up items. The result of [`PinnedRead::page_of`] is passed to `Shard::handle_items`.
    Records(Vec<ItemKey>),
}

/// The total size of the records from which a page of a pin is full.
const PINNED_PAGE_BYTES: usize = 1 << 20;

impl PinnedRead {
    /// Looks up the first of `keys`, and as many others as fit a page. An item without a record is
    /// [absent](ListedItem::absent) in it.
    pub fn page_of(
        keys: &[ItemKey],
        mut lookup: impl FnMut(&ItemKey) -> Result<Option<Bytes>, ReadError>,
    ) -> Result<ItemPage, ReadError> {
        let mut page = ItemPage::default();
        let mut bytes = 0;
        for key in keys {
            let stored = lookup(key)?;
            let key = key.as_bytes().clone();
            let item = if let Some(stored) = &stored { ListedItem::of(key, stored) } else { ListedItem::absent(key) };
            bytes += item.bytes as usize;
            if bytes > PINNED_PAGE_BYTES && !page.items.is_empty() {
                break;
            }
            page.items.push(item);
            page.records.push(stored.unwrap_or_default());
        }
        Ok(page)
    }
}

/// A failure to read from local storage. It must never be treated as "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the local copy: {0}")]
pub struct ReadError(pub String);

/// The result of a non-blocking storage lookup, which is either ready or pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The result was available without disk I/O.
    Ready(Result<Option<Bytes>, ReadError>),
    /// The result will be passed to `Shard::handle_read`, with the read's ID.
    Pending,
}

/// The total value size in bytes above which read replies and the cache hold only an item's version metadata, without
/// the values.
///
/// Replicas nearly always agree, so an omitted value rarely has to be fetched. Compared with a threshold of 4 KiB, this
/// one cut server CPU for 1 KiB gets by 14% (25.5 to 21.9 us, lower in four of four paired runs). A smaller value costs
/// about as much as its metadata.
pub const HEADER_THRESHOLD_BYTES: usize = 256;

/// The hash and length of a full encoded item, kept so that both remain available when the cache holds only the item's
/// metadata and not its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordDigest {
    /// The hash of the item's storage key and encoded content, computed by [`item_hash`].
    pub hash: u64,
    /// The length of the encoded item in bytes.
    pub bytes: usize,
}

impl RecordDigest {
    /// Computes the hash and length of the encoded item stored under `key`.
    #[must_use]
    pub fn of(key: &[u8], record: &[u8]) -> Self {
        Self { hash: item_hash(key, record), bytes: record.len() }
    }
}

/// The parameters for listing one page of a partition's item keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRange {
    /// The table to list, or empty for all tables.
    pub table: Bytes,
    /// The exclusive lower bound, or `None` to start at the first key.
    pub after: Option<ItemKey>,
    /// The maximum number of keys, apart from those that `mode` adds.
    pub limit: usize,
    /// The treatment of deleted items.
    pub mode: ScanMode,
}

/// The treatment of deleted items by a scan. `horizon` is the purge horizon from before the read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "both fields are described above")]
pub enum ScanMode {
    /// They are listed and counted like any other item.
    AllKeys,
    /// They do not count toward the limit, up to [`RANGE_ROWS_MAX`] rows. Purgeable tombstones are omitted.
    Detailed { horizon: Hlc },
    /// Like `Detailed`, but all tombstones are omitted.
    Summarized { horizon: Hlc },
}

/// A page of item keys in the order of the digest index.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// The index row of each item.
    pub items: Vec<ListedItem>,
    /// The tombstones among `items`, with their item hashes.
    pub tombstones: Vec<(u64, Tombstone)>,
    /// The tombstones that are not among `items`.
    pub omitted: TombstoneSummary,
    /// Whether more keys may follow the last of `items`.
    pub more: bool,
}

/// The parameters for listing one page of the hints for a target node and partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HintRange {
    /// The kind of hints to list.
    pub kind: HintKind,
    /// The owner for which the hints are stored.
    pub target: NodeId,
    /// The partition of the hinted items.
    pub partition: PartitionId,
    /// The exclusive lower bound, or `None` to start at the first hint.
    pub after: Option<ItemKey>,
    /// The maximum number of hints.
    pub limit: usize,
    /// The approximate limit on the total record size in bytes. The first hint is returned regardless of its size.
    pub bytes: usize,
}

/// A page of hints in key order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HintPage {
    /// The key and item record of each hint. The record of a key hint is empty.
    pub hints: Vec<(ItemKey, Bytes)>,
    /// Whether more hints may follow this page.
    pub more: bool,
}

/// The parameters for listing one page of a partition's items with their content hashes. They may also select the
/// entries of an expiry or purge index ([`DueIndex`](super::DueIndex)).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemRange {
    /// The partition to list.
    pub partition: PartitionId,
    /// The inclusive lower bound of the storage keys.
    pub from: Bytes,
    /// The key after which to resume, or empty to start at `from`.
    pub after: Bytes,
    /// The exclusive upper bound, or `None` for no bound.
    pub until: Option<Bytes>,
    /// The maximum number of items.
    pub limit: usize,
    /// The approximate limit on the total [`ListedItem::bytes`], or 0 to return only keys and hashes.
    pub record_bytes: usize,
}

/// One page of a partition's items with their hashes, in the order of the rows that were listed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ItemPage {
    /// The key and hash of each item.
    pub items: Vec<ListedItem>,
    /// The record or file row of each item, if records were requested.
    pub records: Vec<Bytes>,
    /// Whether more items may follow this page.
    pub more: bool,
}

impl ItemPage {
    /// Returns the key after which the next page starts, if more items may follow.
    #[must_use]
    pub fn continues_after(&self) -> Option<Bytes> {
        if self.more { self.items.last().map(|item| item.key.clone()) } else { None }
    }
}

/// The parameters for reading a range of the items under one key, or of one stripe, from storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// The partition that contains the key.
    pub partition: PartitionId,
    /// The inclusive lower bound of the item keys.
    pub from: Bytes,
    /// The exclusive upper bound. It must have the same kind and key hash as `from`.
    pub until: Bytes,
    /// Whether to read in descending order.
    pub reverse: bool,
    /// The maximum number of live items. Deleted items are returned too, but not counted.
    pub limit: usize,
    /// The approximate limit on the total record size in bytes. The first item is returned regardless of its size.
    pub bytes: usize,
    /// The part of each record that the page needs.
    pub contents: RangeContents,
    /// Whether the read starts in the digest index instead of the records. This affects only its cost.
    pub uses_index: bool,
    /// The groups that an ascending read leaves after their first value ([`KeyRange::seek_target`]).
    pub grouping: Option<Grouping>,
    /// The time against which expiry is evaluated.
    pub now: WallTime,
}

/// The part of each record that a range page needs, in addition to its key and hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeContents {
    /// The whole record.
    Records,
    /// The header. The page may still have the values of a small record.
    Headers,
    /// Nothing. Only the row limit applies to such a page.
    Hashes,
}

/// The maximum number of rows in a range page, including deleted items. Reading them takes a few milliseconds.
pub const RANGE_ROWS_MAX: usize = 4096;

/// A partition's committed metadata, loaded at startup: recent-writes log, Merkle tree and transfer progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionImage {
    /// The recent-writes log entries in ascending order.
    pub log: Vec<(u64, Bytes)>,
    /// The checkpoint of the Merkle tree, if there is one. It is empty if it cannot be read.
    pub tree: Option<Bytes>,
    /// The last item key copied by a partition transfer, if one was started.
    pub transfer_progress: Option<Bytes>,
    /// The encoded progress of the partition's scrub, if any was stored.
    pub scrub_progress: Option<Bytes>,
    /// The encoded reason why this node does not vote, if one was stored. It is empty if it cannot be read.
    pub vote_state: Option<Bytes>,
    /// The keys of the readable [`KeyKind::LostItem`](super::KeyKind) rows.
    pub lost_items: Vec<Bytes>,
}

/// A put or delete of one storage key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mutation {
    /// The partition. For a hint, which is stored in the column family `hints`, this is the partition of its item.
    pub partition: PartitionId,
    /// A storage key of any kind.
    pub key: Bytes,
    /// The new value, or `None` to delete the key. Deleting a recent-writes log entry also deletes all earlier ones.
    pub value: Option<Bytes>,
}

/// An item record that a [`Batch`] overwrites or deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplacedRecord {
    /// The index in [`Batch::mutations`] of the write that replaces the record.
    pub mutation: usize,
    /// The size in bytes of the record and its key.
    pub bytes: usize,
}

/// The storage writes of one iteration of a shard's event loop, which are committed atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Batch {
    /// The mutations in order. The last one for a key wins.
    pub mutations: Vec<Mutation>,
    /// The ascending indexes in `mutations` of the writes that this node coordinated. The cache prefers the written
    /// items, because reads of them are routed to this node too.
    pub coordinated: Vec<usize>,
    /// The item records that the batch overwrites or deletes. The storage engine schedules compactions by their sizes.
    pub replaced: Vec<ReplacedRecord>,
    /// The total size in bytes of the hints that the batch overwrites or deletes.
    pub replaced_hint_bytes: usize,
    /// The changes to the feed log.
    pub feed: FeedWrites,
}

impl Batch {
    /// Returns whether there is nothing to commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.mutations.is_empty() && self.feed.is_empty()
    }
}

/// A shard's read interface to local storage. Writes are returned as a [`Batch`], which the shard's driver commits.
pub trait Storage {
    /// Looks up an item or a hint without blocking. On a cache miss, returns [`Lookup::Pending`] and reads in the
    /// background. An item is returned as it is stored: as a record or as a [`FileRow`](super::FileRow).
    ///
    /// If the record is unreadable, and not just unreadable for a while, the result is a
    /// [`Placeholder`](super::Placeholder) with the hash from the digest index. A write replaces such a record.
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup;

    /// Returns whether [`Self::read`] would probably find an item, or its absence, without the disk.
    fn is_cached(&mut self, partition: PartitionId, key: &ItemKey) -> bool;

    /// Returns the version metadata, hash and size of an item as last committed, if they are cached. `None` does not
    /// mean that the item is absent.
    ///
    /// The item's values were intact when last written or read, but may have been corrupted since. A lookup that
    /// detects the corruption evicts the cache entry. Returns `None` for an item that is stored as a file row.
    fn cached_header(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, RecordDigest)>;

    /// Starts [`FileJob::run`] in the background. Its outcome is passed to `Shard::handle_file_job` with `id`, exactly
    /// once. Jobs may run in any order, and must not delay the other reads.
    fn start_file_job(&mut self, id: ReadId, job: FileJob);

    /// Drops cached data after disk corruption was detected, so that reads hit the corrupt records and trigger their
    /// repair.
    fn invalidate_cache(&mut self) {}

    /// Returns the known damage of a partition. The shard that writes the partition calls this about once a second.
    ///
    /// The storage keeps unreadable data until the shard has overwritten every unreadable item, and the rows
    /// [`KeyKind::VoteState`](super::KeyKind) and `TransferProgress`. It then removes the damage by itself. That
    /// changes no item, but may remove the recent-writes log, the tree checkpoint and other derived rows.
    fn damage(&mut self, _partition: PartitionId) -> Option<Damage> {
        None
    }

    /// Gives up the unreadable items of a partition with [`Damage::Unnamed`]. Returns `false` while the storage is
    /// preparing that, and the partition is unchanged.
    ///
    /// The call that returns `true` has committed `rows`. Later reads wait until the partition has been atomically and
    /// durably replaced with its readable items, their index rows, and `rows`. If a crash or an error prevents that,
    /// they find the damage unchanged, and it is reported again.
    fn discard_damage(&mut self, _partition: PartitionId, _rows: &[Mutation]) -> bool {
        false
    }

    /// Returns whether the storage has given up unreadable hints since the last call. They then read as absent.
    fn take_hint_loss(&mut self) -> bool {
        false
    }

    /// Starts listing item keys. The page is passed to `Shard::handle_scan` with `id`.
    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange);

    /// Pins the items that have been committed so far. This must be quick, and must not block on the disk.
    fn pin(&mut self, pin: PinId);

    /// Ends a pin. The reads that have started still complete.
    fn unpin(&mut self, pin: PinId);

    /// Starts a read of a pin that has not ended. It bypasses the cache of items, and fails if the partition's storage
    /// has been replaced since.
    fn read_pinned(&mut self, id: ReadId, pin: PinId, partition: PartitionId, read: PinnedRead);

    /// Loads a partition's metadata. Called once per partition when its shard starts, and may block.
    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError>;

    /// Returns whether storage for the partition exists, which is required to read or write it.
    fn has_partition(&mut self, partition: PartitionId) -> bool;

    /// Calls `visit` with each stored replica configuration. Called once when a shard starts, and may block.
    fn load_replica_configs(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError>;

    /// Starts listing items with their hashes. The page is passed to `Shard::handle_items` with `id`.
    fn list_items(&mut self, id: ReadId, range: ItemRange);

    /// Starts listing rows of the digest index. The page is passed to `Shard::handle_items` with `id`.
    fn list_digests(&mut self, id: ReadId, range: DigestRange);

    /// Starts comparing records with the digest index. The page is passed to `Shard::handle_scrub` with `id`.
    fn scrub(&mut self, id: ReadId, range: ScrubRange);

    /// Starts reading a range of items under one key. The page is passed to `Shard::handle_range` with `id`.
    fn read_range(&mut self, id: ReadId, range: KeyRange);

    /// Starts listing hints. The page is passed to `Shard::handle_hints` with `id`.
    fn list_hints(&mut self, id: ReadId, range: HintRange);

    /// Finds one row of the feed logs. Called a few hundred times at most when a shard starts, and may block.
    fn load_feed_row(&mut self, seek: FeedSeek) -> Result<Option<StoredFeedRow>, ReadError>;

    /// Starts reading a feed log. The page is passed to `Shard::handle_feed_rows` with `id`. It ends before a row that
    /// is lost to corruption, so an error means that a retry may succeed.
    fn read_feed(&mut self, id: ReadId, range: FeedRange);

    /// Calls `visit` with the key and record size of each stored hint of either kind. Called once when a shard starts,
    /// and may block.
    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError>;
}
