//! What a replica needs of a disk. RocksDB implements it in `quorate_storage`, the simulator with an ordered map.

use bytes::Bytes;

use super::ItemKey;
use crate::merkle::{ListedItem, item_hash};
use crate::types::{NodeId, PartitionId, WallTime};

/// The caller's name for a read that is under way; the storage hands it back with the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(u64);

impl ReadId {
    /// The name with this number.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    /// The name as a number.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

/// The disk could not say. Unknown, which is never "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the local copy cannot be read: {0}")]
pub struct ReadError(pub String);

/// The answer to a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// Found out without touching the disk.
    Ready(Result<Option<Bytes>, ReadError>),
    /// The result comes later, to `Shard::handle_read` with the id that was passed in.
    Pending,
}

/// Values of an item above which its head takes their place, on the wire and in memory, bytes. Nearly all copies are
/// equal, so the round trip for a value that is missing is paid seldom, and the value that is not sent is saved each
/// time: with this instead of 4 KiB gets of 1 KiB took the servers 14 % less CPU (25.5 -> 21.9 us, in four pairs of
/// four). A smaller value costs what its head does.
pub const HEADER_THRESHOLD_BYTES: usize = 256;

/// What is known of a record as a whole where its values are not at hand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordDigest {
    /// Its [`item_hash`].
    pub hash: u64,
    /// Its length.
    pub bytes: usize,
}

impl RecordDigest {
    /// Of the record under a storage key.
    #[must_use]
    pub fn of(key: &[u8], record: &[u8]) -> Self {
        Self { hash: item_hash(key, record), bytes: record.len() }
    }
}

/// Which item keys to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRange {
    /// Only this table; empty for all.
    pub table: Bytes,
    /// Strictly after this key; `None` from the start.
    pub after: Option<ItemKey>,
    /// At most so many.
    pub limit: usize,
}

/// A page of item keys in key order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// The keys.
    pub keys: Vec<Bytes>,
    /// The range may go on after the last of them.
    pub more: bool,
}

/// Which hints to list: those for one home node, of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HintRange {
    /// For whom they are kept.
    pub target: NodeId,
    /// Of which partition.
    pub partition: PartitionId,
    /// Strictly after this key; `None` from the start.
    pub after: Option<ItemKey>,
    /// At most so many.
    pub limit: usize,
    /// At most about so many bytes of records; the first hint is listed whatever its size.
    pub bytes: usize,
}

/// A page of hints in key order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HintPage {
    /// Keys and records.
    pub hints: Vec<(ItemKey, Bytes)>,
    /// There may be more after the last of them.
    pub more: bool,
}

/// A range of items to list, with the hashes of their records. It may also select the rows of a
/// [`DueIndex`](super::DueIndex).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemRange {
    /// Of which partition.
    pub partition: PartitionId,
    /// From this item key on, inclusive.
    pub from: Bytes,
    /// Strictly after this one; empty for none.
    pub after: Bytes,
    /// Up to this one, exclusive; `None` to the end.
    pub until: Option<Bytes>,
    /// At most so many.
    pub limit: usize,
    /// With what is stored, up to about so many bytes of it; 0 for keys and hashes only.
    pub record_bytes: usize,
}

/// A page of items in key order. What cannot be decoded is listed with the hash of its bytes: it is not absent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ItemPage {
    /// Keys and hashes.
    pub items: Vec<ListedItem>,
    /// What is stored under each, where that was asked for.
    pub records: Vec<Bytes>,
    /// There may be more after the last of them.
    pub more: bool,
}

/// Which items of one key to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// In which partition.
    pub partition: PartitionId,
    /// From this item key on, inclusive.
    pub from: Bytes,
    /// Up to this one, exclusive. Both are of one key: they begin with the same kind and hash.
    pub until: Bytes,
    /// From the upper bound down.
    pub reverse: bool,
    /// At most so many items that show something; what is deleted is read as well, and not counted.
    pub limit: usize,
    /// At most about so many bytes of records; the first is read whatever its size.
    pub bytes: usize,
    /// Without the records.
    pub only_hashes: bool,
    /// By what time an item shows something.
    pub now: WallTime,
}

/// Rows of a page at most, deleted ones included: a few milliseconds.
pub const RANGE_ROWS_MAX: usize = 4096;

/// What a partition has besides items, as it was committed last.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionImage {
    /// The change log's entries by rising sequence. Those that were trimmed last may be there again: it is always the
    /// oldest that is deleted, and a storage may wait until it has many of them.
    pub log: Vec<(u64, Bytes)>,
    /// The hash tree's record, when the last process left one and nothing was written since.
    pub tree: Option<Bytes>,
    /// Up to which item key it was copied from its other owners, if that was begun.
    pub transfer_progress: Option<Bytes>,
}

/// One change to a partition's column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mutation {
    /// In which partition. A hint's key lies in `hints`, and this is the partition of its item.
    pub partition: PartitionId,
    /// A storage key of any kind.
    pub key: Bytes,
    /// What it gets; `None` deletes it.
    pub value: Option<Bytes>,
}

/// Everything that one turn writes: committed as one, or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Batch {
    /// In order; a later one of the same key wins.
    pub mutations: Vec<Mutation>,
    /// The places among them, rising, of items that this node coordinated: their readers come here. Advice for what is
    /// kept in memory.
    pub coordinated: Vec<usize>,
}

/// The disk, as a shard sees it. Writing is not here: a turn hands out a [`Batch`] and its driver commits it.
pub trait Storage {
    /// Looks up an item, or a hint when the key is a hint's. Must not block on the disk: what the cache cannot answer
    /// is `Pending` and read elsewhere.
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup;

    /// The head of an item's record, if it is in memory: of what was committed last, and whose values were intact then
    /// or when they were read since. They may have rotted meanwhile, and once a lookup has met that there is no head.
    /// `None` says nothing of the item.
    fn cached_header(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, RecordDigest)>;

    /// The disk was found to hold something else than what was written: what is kept of it in memory is to be dropped,
    /// so that reads meet the damage and have it repaired.
    fn invalidate_cache(&mut self) {}

    /// Begins to list item keys; the page goes to `Shard::handle_scan` with the id.
    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange);

    /// Reads what a partition has besides items. Called once per partition when its shard starts, and may block.
    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError>;

    /// Whether there is a place for a partition: without one it can be neither read nor written.
    fn has_partition(&mut self, partition: PartitionId) -> bool;

    /// Shows what was written down of who owns each partition. Called once when a shard starts, and may block.
    fn load_replica_configs(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError>;

    /// Begins to list items with their hashes; the page goes to `Shard::handle_items` with the id.
    fn list_items(&mut self, id: ReadId, range: ItemRange);

    /// Begins to read items of one key; the page goes to `Shard::handle_range` with the id.
    fn read_range(&mut self, id: ReadId, range: KeyRange);

    /// Begins to list hints; the page goes to `Shard::handle_hints` with the id.
    fn list_hints(&mut self, id: ReadId, range: HintRange);

    /// Shows every hint's key and the bytes of its record. Called once when a shard starts, and may block.
    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError>;
}
