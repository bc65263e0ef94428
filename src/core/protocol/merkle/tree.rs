//! The in-memory Merkle tree and its incremental construction.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::delta::{ItemSummary, TreeDelta};
use super::usage::PartitionUsage;
use crate::replica::{FileRow, RecordDigest};
use crate::types::WallTime;
use crate::version::{has_no_live_value, verify_header};

/// The number of children of the root and of each inner node of a Merkle tree.
pub const FANOUT: usize = 64;
/// The number of leaves in a Merkle tree. A partition with a million items has about 244 per leaf.
pub const LEAVES: usize = FANOUT * FANOUT;
/// The number of key hash bits that select a leaf.
pub(super) const LEAF_BITS: u32 = 12;

const _: () = assert!(LEAVES == 1 << LEAF_BITS);
const _: () = assert!(FANOUT * FANOUT == LEAVES);

/// An item's storage key and content hash, as listed for building Merkle trees and comparing replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedItem {
    /// The item key.
    pub key: Bytes,
    /// The hash of the item's storage key and encoded content, computed by [`item_hash`].
    pub hash: u64,
    /// The length of the item record in bytes.
    pub bytes: u32,
    /// Whether the item has a version that is not a tombstone.
    pub live: bool,
}

impl ListedItem {
    /// Describes the record that is stored under `key`, even if it is corrupt. A file row stands for its full record.
    #[must_use]
    pub fn of(key: Bytes, stored: &[u8]) -> Self {
        let row = FileRow::decode(&key, stored);
        let record = row.as_ref().map_or(stored, |row| row.header());
        let RecordDigest { hash, bytes } = row.as_ref().map_or_else(|| RecordDigest::of(&key, stored), FileRow::digest);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        // A flipped bit can make a value look like a tombstone, which a backup would skip.
        let is_deleted = has_no_live_value(record, WallTime::from_millis(0)) && verify_header(record).is_ok();
        Self { key, hash, bytes, live: !is_deleted }
    }

    /// Returns the item's contribution to a Merkle tree.
    #[must_use]
    pub const fn summary(&self) -> ItemSummary {
        ItemSummary { hash: self.hash, bytes: self.bytes, live: self.live }
    }

    /// Describes an item that has no record. It adds nothing to a Merkle tree.
    #[must_use]
    pub const fn absent(key: Bytes) -> Self {
        Self { key, hash: 0, bytes: 0, live: false }
    }

    /// Returns whether the item has no record.
    #[must_use]
    pub const fn is_absent(&self) -> bool {
        self.hash == 0 && self.bytes == 0
    }
}

/// The progress of building a Merkle tree from a listing of its partition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BuildProgress {
    /// The Merkle tree is being built by scanning the partition. It covers all items up to the key `cursor`, or no
    /// items if that is `None`. While a page of the scan is being read, `written` collects concurrent writes to later
    /// keys, which the page may miss.
    Building { cursor: Option<Bytes>, written: Option<BTreeMap<Bytes, Option<ItemSummary>>> },
    /// The Merkle tree is fully built and covers every item of its partition.
    Ready,
}

/// The Merkle tree over the items of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MerkleTree {
    sums: Vec<u64>,
    root: u64,
    usage: PartitionUsage,
    progress: BuildProgress,
}

/// Returns the hash of an item's storage key and encoded record.
#[must_use]
pub fn item_hash(key: &[u8], record: &[u8]) -> u64 {
    let mut hash = Xxh3Default::new();
    hash.update(&(key.len() as u64).to_be_bytes());
    hash.update(key);
    hash.update(record);
    hash.digest()
}

/// Appends the key length, key and record to `out` and returns their [`item_hash`]. This halves the work for callers
/// that buffer the item anyway.
pub fn encode_and_hash_item(key: &[u8], record: &[u8], out: &mut Vec<u8>) -> u64 {
    let start = out.len();
    out.extend_from_slice(&(key.len() as u64).to_be_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(record);
    xxh3_64(out.get(start..).unwrap_or_default())
}

/// Returns the Merkle leaf of an item key. A key that is too short to contain a hash maps to leaf 0.
#[must_use]
pub fn leaf_of(key: &[u8], partition_bits: u32) -> usize {
    let hash = key.get(1..9).and_then(|bytes| <[u8; 8]>::try_from(bytes).ok()).map_or(0, u64::from_be_bytes);
    let below = hash.checked_shl(partition_bits).unwrap_or(0);
    usize::try_from(below >> (u64::BITS - LEAF_BITS)).unwrap_or(0)
}

/// Returns a value that sorts item keys in the order of the digest index: by table, and then by their bytes. The empty
/// key sorts first.
#[must_use]
pub fn index_order(key: &[u8]) -> (&[u8], &[u8]) {
    let rest = key.get(9..).unwrap_or_default();
    (rest.iter().position(|byte| *byte == 0).and_then(|end| rest.get(..end)).unwrap_or_default(), key)
}

impl Default for MerkleTree {
    fn default() -> Self {
        Self::new()
    }
}

impl MerkleTree {
    /// Creates a Merkle tree that has yet to be built.
    #[must_use]
    pub fn new() -> Self {
        Self {
            sums: vec![0; LEAVES],
            root: 0,
            usage: PartitionUsage::default(),
            progress: BuildProgress::Building { cursor: None, written: None },
        }
    }

    /// Creates a fully built Merkle tree from its leaf hashes.
    pub(super) fn ready(sums: Vec<u64>, usage: PartitionUsage) -> Self {
        assert_eq!(sums.len(), LEAVES, "expected one sum per leaf");
        let root = sums.iter().fold(0, |root: u64, sum| root.wrapping_add(*sum));
        Self { sums, root, usage, progress: BuildProgress::Ready }
    }

    /// Returns the hashes of all leaves of the Merkle tree.
    pub(super) fn all_leaves(&self) -> &[u64] {
        &self.sums
    }

    /// Returns whether the tree is fully built and covers the entire partition.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.progress == BuildProgress::Ready
    }

    /// Clears the tree for a rebuild, after the partition was changed by something other than a write.
    pub fn reset(&mut self) {
        *self = Self::new();
    }

    /// Starts the next page of the partition scan that builds the Merkle tree, and returns the key after which the scan
    /// resumes. Returns `None` if the tree is complete or a page is already being read.
    ///
    /// `uncommitted` holds the writes that the scan may not see yet, with `None` for a removal.
    pub fn start_page(
        &mut self,
        uncommitted: impl IntoIterator<Item = (Bytes, Option<ItemSummary>)>,
    ) -> Option<Option<Bytes>> {
        let BuildProgress::Building { cursor, written } = &mut self.progress else { return None };
        if written.is_some() {
            return None;
        }
        let above = |(key, _): &(Bytes, _)| cursor.as_ref().is_none_or(|cursor| index_order(key) > index_order(cursor));
        *written = Some(uncommitted.into_iter().filter(above).collect());
        Some(cursor.clone())
    }

    /// Abandons a page of items that could not be read while building the Merkle tree, so that [`Self::start_page`] can
    /// retry it.
    pub fn abort_page(&mut self) {
        if let BuildProgress::Building { written, .. } = &mut self.progress {
            *written = None;
        }
    }

    /// Adds a page of scanned items to the Merkle tree under construction. The page must start where the previous one
    /// ended. If `more` is `false`, the tree is then complete.
    pub fn finish_page(&mut self, page: Vec<ListedItem>, more: bool, partition_bits: u32) {
        let BuildProgress::Building { cursor, written } = &mut self.progress else { return };
        let Some(written) = written.take() else { return };
        let last = page.last().map(|listed| listed.key.clone());
        let mut counted: BTreeMap<_, _> =
            page.into_iter().map(|item| (item.key.clone(), Some(item.summary()))).collect();
        let reached = |key: &Bytes| !more || last.as_ref().is_some_and(|last| index_order(key) <= index_order(last));
        // Concurrent writes take precedence over the page, which may be stale.
        counted.extend(written.into_iter().filter(|(key, _)| reached(key)));
        if more {
            *cursor = last.or_else(|| cursor.clone());
        } else {
            self.progress = BuildProgress::Ready;
        }
        for (key, item) in counted {
            self.apply_delta(TreeDelta::new(&key, partition_bits, None, item));
        }
    }

    /// Replaces an item in the tree. `before` is `None` for a new item, and `after` for a removed one.
    pub fn update(
        &mut self,
        key: &Bytes,
        partition_bits: u32,
        before: Option<ItemSummary>,
        after: Option<ItemSummary>,
    ) {
        if let BuildProgress::Building { cursor, written } = &mut self.progress
            && cursor.as_ref().is_none_or(|cursor| index_order(key) > index_order(cursor))
        {
            if let Some(written) = written {
                written.insert(key.clone(), after);
            }
            return;
        }
        self.apply_delta(TreeDelta::new(key, partition_bits, before, after));
    }

    /// Returns the root: the wrapping sum of all item hashes.
    #[must_use]
    pub fn root(&self) -> u64 {
        self.root
    }

    /// Returns the hashes of the Merkle tree's inner nodes.
    #[must_use]
    pub fn inner(&self) -> Vec<u64> {
        self.sums.chunks(FANOUT).map(|leaves| leaves.iter().fold(0, |sum: u64, leaf| sum.wrapping_add(*leaf))).collect()
    }

    /// Returns the Merkle leaf hashes below an inner node, or an empty slice if the index is out of range.
    #[must_use]
    pub fn leaves(&self, inner: usize) -> &[u64] {
        self.sums.get(inner * FANOUT..(inner + 1) * FANOUT).unwrap_or(&[])
    }

    /// Returns the number and size of the items that the tree covers so far.
    #[must_use]
    pub const fn usage(&self) -> &PartitionUsage {
        &self.usage
    }

    pub(super) fn apply_delta(&mut self, delta: TreeDelta<'_>) {
        self.root = self.root.wrapping_add(delta.hash);
        if let Some(sum) = self.sums.get_mut(delta.leaf) {
            *sum = sum.wrapping_add(delta.hash);
        }
        if let Some((table, usage)) = delta.usage {
            self.usage.apply(table, usage);
        }
    }
}
