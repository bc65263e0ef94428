//! A per-shard cache of recently used items, with the headers of many items and the values of some.
//!
//! ```text
//!   front table   small records, and the headers of large ones    every item that was read or written
//!   large table   complete large records                          items read in full or coordinated here
//!
//!   read:     this cache, then RocksDB's memtables and block cache, then the read pool and the disk
//!   commit:   when it returns, the cache holds no older record
//! ```
//!
//! RocksDB finds an item by searching a memtable, with a CPU cache miss per step. When measured, that was a fifth of a
//! node's time per write and a third of its time per read. A hash table needs one step. A shard is the only writer of
//! its partitions, so its cache is always consistent with RocksDB.
//!
//! Clients send requests to an item's first owner. The other owners receive writes and header reads, and need the value
//! for neither. A node can therefore cache the headers of all its items even if their values would not fit.
//!
//! The front table has priority for memory. The split between the tables adapts to their misses, so that small items
//! that are no longer read do not keep their memory forever.
//!
//! # Limitations
//!
//! A cache hit proves nothing about the disk. The scrub reads the disk directly. If it finds a difference, the cache is
//! emptied ([`ItemCache::clear`]) so that reads detect the corruption.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use quorate_protocol::replica::{FileRow, HEADER_THRESHOLD_BYTES, KeyKind, Mutation, RecordDigest, verified_header};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::ItemHeader;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ItemCacheStats;

/// Memory used by a cache entry in addition to its buffer: hash table slot, eviction queue and allocator rounding.
const ENTRY_OVERHEAD_BYTES: usize = 112;
/// Maximum size in bytes of a cached record. For larger records the lookup is a small part of the cost, and a stream of
/// object chunks would evict everything else.
const RECORD_BYTES_MAX: usize = 64 * 1024;
/// Number of equal-sized units into which the item cache's memory is divided. Capacity moves between small and large
/// entries in whole units.
const SHARES: u64 = 32;
/// Maximum fraction of the item cache's memory for small items and the version metadata of large items, in units of
/// 1/`SHARES`.
const FRONT_SHARES_MAX: u64 = 24;
/// Minimum fraction of the item cache's memory for small items and the version metadata of large items, in units of
/// 1/`SHARES`. This much stays available however often reads of large values miss the cache.
const FRONT_SHARES_MIN: u64 = 4;
/// Bytes of item cache capacity that move from small entries to large values for each cache miss of a large value.
const RESIZE_STEP_BYTES: u64 = 2048;
/// The number of misses of large values needed to offset one miss of a small entry, when the item cache redistributes
/// memory between the two kinds. A small entry is a small item or the version metadata of a large item.
///
/// The split settles where small entries cause about one in `FRONT_MISS_WEIGHT` misses. That bounds the harm to small
/// entries when the large values can never fit.
const FRONT_MISS_WEIGHT: u64 = 16;

/// A shard's size-bounded cache of recently used items, in front of RocksDB. For a large item it may hold only the
/// header, which has the version metadata but no values.
pub(crate) struct ItemCache {
    front: CacheTable,
    large: CacheTable,
    /// The step, in bytes, by which cache capacity moves between small and large entries: the total capacity divided by
    /// `SHARES`.
    share_bytes: u64,
    /// The desired cache capacity for small items and the version metadata of large items. Cache misses adjust this
    /// target, and the actual capacity follows in steps of `share_bytes`.
    front_target_bytes: u64,
    hits: u64,
    misses: u64,
}

/// A size-bounded hash table that holds either the small or the large entries of the item cache. It is indexed by key
/// hash, so entries with colliding hashes replace each other.
struct CacheTable(Cache<u64, CacheEntry, EntryWeighter>);

/// The partition and storage key that identify a cached item, with their precomputed hash.
#[derive(Clone, Copy)]
struct CacheKey<'a> {
    partition: PartitionId,
    key: &'a [u8],
    hash: u64,
}

/// A cached copy of one stored item, or of only its version metadata, together with its key.
struct CacheEntry {
    partition: PartitionId,
    key_bytes: usize,
    /// The cached item's key, followed by either the whole encoded item or only its version metadata. A single
    /// allocation minimizes CPU cache misses. Readers get a copy, because a reference count would need a second
    /// allocation.
    buffer: Vec<u8>,
    /// The digest of the complete encoded item. It is present only if the cache entry holds the item's version metadata
    /// without the values.
    digest: Option<RecordDigest>,
}

/// The `quick_cache` weighter that charges each item cache entry for its memory use in bytes.
#[derive(Clone)]
struct EntryWeighter;

impl Weighter<u64, CacheEntry> for EntryWeighter {
    fn weight(&self, _: &u64, entry: &CacheEntry) -> u64 {
        (entry.buffer.capacity() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

impl ItemCache {
    /// Creates an empty cache that uses at most `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let share_bytes = bytes_max as u64 / SHARES;
        let table = |shares: u64| CacheTable(Cache::with_weighter(shares * share_bytes, EntryWeighter));
        let front_target_bytes = FRONT_SHARES_MAX * share_bytes;
        Self {
            front: table(FRONT_SHARES_MAX),
            large: table(SHARES),
            share_bytes,
            front_target_bytes,
            hits: 0,
            misses: 0,
        }
    }

    /// Returns a complete encoded item from the cache. A miss also evicts any version metadata cached for the item,
    /// because the following disk read may find the item corrupt.
    pub(crate) fn get(&mut self, partition: PartitionId, key: &[u8]) -> Option<Bytes> {
        let cache_key = CacheKey::new(partition, key)?;
        let Some((record, None)) = self.large.get(cache_key).or_else(|| self.front.get(cache_key)) else {
            let had_header = self.front.remove(cache_key);
            self.adjust_split(had_header);
            self.misses += 1;
            return None;
        };
        self.hits += 1;
        Some(Bytes::copy_from_slice(record))
    }

    /// Returns whether [`Self::get`] would find the item.
    pub(crate) fn contains(&self, partition: PartitionId, key: &[u8]) -> bool {
        let entry = CacheKey::new(partition, key).and_then(|key| self.large.get(key).or_else(|| self.front.get(key)));
        matches!(entry, Some((_, None)))
    }

    /// Returns a large item's cached version metadata, and the digest of the complete encoded item.
    pub(crate) fn header(&mut self, partition: PartitionId, key: &[u8]) -> Option<(Bytes, RecordDigest)> {
        let (header, Some(digest)) = self.front.get(CacheKey::new(partition, key)?)? else { return None };
        self.hits += 1;
        Some((Bytes::copy_from_slice(header), digest))
    }

    /// Returns the cache's size, hits and misses.
    pub(crate) fn stats(&self) -> ItemCacheStats {
        let bytes = self.front.0.weight() + self.large.0.weight();
        ItemCacheStats { bytes, hits: self.hits, misses: self.misses }
    }

    /// Caches an encoded item that was read from RocksDB.
    pub(crate) fn insert(&mut self, partition: PartitionId, key: &[u8], record: &Bytes) {
        let Some(cache_key) = CacheKey::new(partition, key).filter(|_| record.len() <= RECORD_BYTES_MAX) else {
            return;
        };
        if header_if_large(record).is_none() {
            self.put_front(cache_key, record, None);
        } else if let Some(header) = verified_header(key, record) {
            // The reader of a record verifies its checksums, but the reader of a header cannot.
            self.put_front(cache_key, &header, Some(RecordDigest::of(key, record)));
            self.large.put(cache_key, record, None);
        }
        // Count this read as an access. A full table is slow to admit unreferenced entries, even if all others are
        // idle.
        self.front.get(cache_key);
    }

    /// Updates the cache for a committed mutation. Set `keep_value` if clients will read the item from this node, so
    /// that a large value is cached too.
    pub(crate) fn apply(&mut self, mutation: &Mutation, keep_value: bool) {
        let Some(cache_key) = CacheKey::new(mutation.partition, &mutation.key) else { return };
        let Some(record) = mutation.value.as_ref().filter(|record| record.len() <= RECORD_BYTES_MAX) else {
            self.front.remove(cache_key);
            self.large.remove(cache_key);
            return;
        };
        let Some(header) = header_if_large(record) else {
            self.put_front(cache_key, record, None);
            self.large.remove(cache_key);
            return;
        };
        self.put_front(cache_key, &header, Some(RecordDigest::of(&mutation.key, record)));
        if keep_value || self.large.0.contains_key(&cache_key.hash) {
            self.large.put(cache_key, record, None);
        }
    }

    /// Evicts one item.
    pub(crate) fn remove(&mut self, partition: PartitionId, key: &[u8]) {
        let Some(cache_key) = CacheKey::new(partition, key) else { return };
        self.front.remove(cache_key);
        self.large.remove(cache_key);
    }

    /// Evicts all items of `partition`.
    pub(crate) fn remove_partition(&mut self, partition: PartitionId) {
        for table in [&mut self.front, &mut self.large] {
            table.0.retain(|_, entry| entry.partition != partition);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.front.0.clear();
        self.large.0.clear();
    }

    /// Redistributes the item cache's memory after a miss. If the item's version metadata was cached, only its large
    /// value was missing, so memory shifts toward large values. Otherwise memory shifts toward small items and version
    /// metadata.
    fn adjust_split(&mut self, had_header: bool) {
        if !had_header {
            self.front_target_bytes = (self.front_target_bytes + FRONT_MISS_WEIGHT * RESIZE_STEP_BYTES)
                .min(FRONT_SHARES_MAX * self.share_bytes);
        } else if self.large.0.weight() + self.share_bytes > self.large.0.capacity() {
            self.front_target_bytes =
                self.front_target_bytes.saturating_sub(RESIZE_STEP_BYTES).max(FRONT_SHARES_MIN * self.share_bytes);
        }
        if self.front_target_bytes.abs_diff(self.front.0.capacity()) >= self.share_bytes {
            self.front.0.set_capacity(self.front_target_bytes.next_multiple_of(self.share_bytes.max(1)));
        }
    }

    /// Caches a small item or the version metadata of a large item. Then resizes the cache for large values to fit the
    /// remaining memory.
    fn put_front(&mut self, cache_key: CacheKey<'_>, front: &[u8], digest: Option<RecordDigest>) {
        self.front.put(cache_key, front, digest);
        let taken = self.front.0.weight().div_ceil(self.share_bytes.max(1));
        let left = SHARES.saturating_sub(taken) * self.share_bytes;
        // Grow only when a full share is spare, so that a size near the boundary does not cause oscillation.
        if left < self.large.0.capacity() || left > self.large.0.capacity() + self.share_bytes {
            self.large.0.set_capacity(left);
        }
    }
}

impl CacheTable {
    fn get(&self, cache_key: CacheKey<'_>) -> Option<(&[u8], Option<RecordDigest>)> {
        let entry = self.0.get(&cache_key.hash)?;
        let (key, front) = entry.buffer.split_at(entry.key_bytes);
        (entry.partition == cache_key.partition && key == cache_key.key).then_some((front, entry.digest))
    }

    /// Inserts or replaces a cache entry. A replacement reuses the old buffer, which is more likely to be in the CPU
    /// cache than a new allocation. The buffer is not reused if it is too small or more than twice as large as needed.
    fn put(&mut self, cache_key: CacheKey<'_>, front: &[u8], digest: Option<RecordDigest>) {
        let CacheKey { partition, key, hash } = cache_key;
        let bytes = key.len() + front.len();
        let entry_in = |mut buffer: Vec<u8>| {
            buffer.clear();
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(front);
            CacheEntry { partition, key_bytes: key.len(), buffer, digest }
        };
        // Use `peek_mut`, because a write must not count as an access.
        if let Some(mut entry) = self.0.peek_mut(&hash)
            && (bytes..=bytes * 2).contains(&entry.buffer.capacity())
        {
            *entry = entry_in(std::mem::take(&mut entry.buffer));
            return;
        }
        self.0.insert(hash, entry_in(Vec::with_capacity(bytes)));
    }

    /// Removes the entry for `cache_key`, and returns whether one existed.
    fn remove(&mut self, cache_key: CacheKey<'_>) -> bool {
        self.0.remove(&cache_key.hash).is_some()
    }
}

impl<'a> CacheKey<'a> {
    /// Returns the cache key of an item, or `None` for any other kind of row. Hints are read only once, for handoff,
    /// and other rows are not read by key.
    fn new(partition: PartitionId, key: &'a [u8]) -> Option<Self> {
        let cache_key = || Self { partition, key, hash: xxh3_64_with_seed(key, u64::from(partition.as_u16())) };
        (key.first() == Some(&(KeyKind::Item as u8))).then(cache_key)
    }
}

/// Returns the version metadata of the encoded item `record` if its values are large enough to be cached separately.
fn header_if_large(record: &Bytes) -> Option<Bytes> {
    if record.len() <= HEADER_THRESHOLD_BYTES || FileRow::is_row(record) {
        return None;
    }
    ItemHeader::extract(record).ok().filter(|header| record.len() - header.len() > HEADER_THRESHOLD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{item_key, record_of};

    const ZERO: PartitionId = PartitionId::new(0);

    /// Returns a mutation that writes item `number` with a value of `bytes` bytes.
    fn write(number: u64, bytes: usize) -> Mutation {
        let key = item_key("t", number, b"");
        Mutation { partition: ZERO, value: Some(record_of(&key, 1, bytes)), key: key.as_bytes().clone() }
    }

    #[test]
    fn large_value_is_cached_only_if_coordinated_or_read() {
        let mut items = ItemCache::new(1 << 20);
        let ours = write(1, 1_000);
        let theirs = write(2, 1_000);
        let small = write(3, HEADER_THRESHOLD_BYTES);
        items.apply(&ours, true);
        items.apply(&theirs, false);
        items.apply(&small, false);
        let headers = [&ours, &theirs, &small].map(|of| items.header(ZERO, &of.key).is_some());
        assert_eq!(headers, [true, true, false]);
        let found = [&ours, &theirs, &small].map(|of| items.get(ZERO, &of.key));
        assert_eq!(found, [ours.value, None, small.value]);
        assert_eq!((items.stats().hits, items.stats().misses), (4, 1));

        items.insert(ZERO, &theirs.key, theirs.value.as_ref().unwrap());
        let next = write(2, 900);
        items.apply(&next, false);
        assert_eq!(items.get(ZERO, &next.key), next.value);
    }

    #[test]
    fn oversized_record_is_not_cached_and_evicts_the_old_one() {
        let mut items = ItemCache::new(8 << 20);
        let long = write(1, RECORD_BYTES_MAX);
        let other = write(2, RECORD_BYTES_MAX);
        items.apply(&write(1, 1_000), true);
        items.apply(&long, true);
        items.insert(ZERO, &other.key, other.value.as_ref().unwrap());
        assert_eq!(items.stats().bytes, 0);
    }

    #[test]
    fn record_above_cache_capacity_evicts_the_old_one() {
        let mut items = ItemCache::new(10_000);
        items.apply(&write(1, 1_000), true);
        items.apply(&write(1, 20_000), true);
        assert_eq!(items.get(ZERO, &write(1, 0).key), None);
    }

    #[test]
    fn buffer_is_reused_when_the_new_record_fits() {
        let mut items = ItemCache::new(1 << 20);
        let mut buffer_after = |bytes: usize| {
            let write = write(1, bytes);
            items.apply(&write, true);
            items.large.get(CacheKey::new(ZERO, &write.key).unwrap()).expect("record is cached").0.as_ptr()
        };
        let first = buffer_after(2_000);
        assert_eq!(buffer_after(1_900), first);
        assert_ne!(buffer_after(300), first, "300 bytes must not keep a buffer of 2,000");
    }

    #[test]
    fn hash_collision_never_returns_the_wrong_item() {
        let mut table = ItemCache::new(1 << 20).front;
        let [a, b] = [b"a", b"b"].map(|key| CacheKey { partition: ZERO, key, hash: 7 });
        table.put(a, b"1", None);
        assert_eq!((table.get(b), table.get(CacheKey { partition: PartitionId::new(1), ..a })), (None, None));
        table.put(b, b"2", None);
        assert_eq!((table.get(a), table.get(b)), (None, Some((b"2".as_slice(), None))));
    }

    #[test]
    fn remove_partition_evicts_only_its_items() {
        let mut items = ItemCache::new(1 << 20);
        let partitions = [0, 1, 256].map(PartitionId::new);
        for partition in partitions {
            items.apply(&Mutation { partition, ..write(1, 1_000) }, true);
        }
        items.remove_partition(partitions[1]);
        let key = write(1, 0).key;
        assert_eq!(partitions.map(|at| items.header(at, &key).is_some()), [true, false, true]);
        assert_eq!(partitions.map(|at| items.get(at, &key).is_some()), [true, false, true]);
    }

    #[test]
    fn rows_other_than_items_are_not_cached() {
        let mut items = ItemCache::new(1 << 20);
        items.apply(&Mutation { key: Bytes::from_static(b"\x03change"), ..write(1, 10) }, true);
        assert_eq!(items.stats().bytes, 0);
    }

    #[test]
    fn size_is_bounded_and_headers_outlast_values() {
        let mut items = ItemCache::new(320_000);
        for number in 0..3_000 {
            items.apply(&write(number, 1_000), true);
            assert!(items.stats().bytes <= 320_000, "{} bytes", items.stats().bytes);
        }
        assert!(items.front.0.len() > 1_000 && (50..100).contains(&items.large.0.len()), "{}", items.large.0.len());
        items.clear();
        assert_eq!(items.stats().bytes, 0);
    }

    /// Reads random items like a node that coordinates a third of them. Returns the misses of headers or small items,
    /// and the misses of large values.
    fn read(items: &mut ItemCache, written: &[Mutation], round: u64) -> (usize, usize) {
        let mut fronts = 0;
        let mut values = 0;
        for step in 0..written.len() {
            let index = xxh3_64_with_seed(&step.to_le_bytes(), round) % written.len() as u64;
            let Mutation { key, value, .. } = &written[usize::try_from(index).unwrap()];
            let has_header = items.front.0.contains_key(&CacheKey::new(ZERO, key).unwrap().hash);
            if (index.is_multiple_of(3) || items.header(ZERO, key).is_none()) && items.get(ZERO, key).is_none() {
                *(if has_header { &mut values } else { &mut fronts }) += 1;
                items.insert(ZERO, key, value.as_ref().unwrap());
            }
        }
        (fronts, values)
    }

    /// Runs `rounds` rounds of reads and returns the misses of the last.
    fn misses_after(items: &mut ItemCache, written: &[Mutation], rounds: u64) -> (usize, usize) {
        (1..rounds).for_each(|round| _ = read(items, written, round));
        read(items, written, rounds)
    }

    fn writes(numbers: std::ops::Range<u64>, bytes: usize) -> Vec<Mutation> {
        numbers.map(|number| write(number, bytes)).collect()
    }

    #[test]
    fn cold_small_items_yield_memory_to_a_new_working_set() {
        for (bytes, rounds) in [(1_000, 30), (128, 10)] {
            let mut items = ItemCache::new(4 << 20);
            misses_after(&mut items, &writes(0..9_000, 128), 5);
            let (fronts, values) = misses_after(&mut items, &writes(10_000..16_000, bytes), rounds);
            assert!(fronts + values < 60, "{fronts} front misses and {values} value misses with {bytes}-byte values");
        }
    }

    #[test]
    fn headers_are_not_evicted_for_values_that_cannot_fit() {
        let (fronts, values) = misses_after(&mut ItemCache::new(4 << 20), &writes(0..9_000, 3_000), 20);
        assert!(fronts * 8 < values, "{fronts} header misses and {values} value misses");
    }

    #[test]
    fn stream_of_new_items_does_not_evict_hot_items() {
        let mut items = ItemCache::new(1 << 20);
        let read_often = writes(0..1_000, 128);
        misses_after(&mut items, &read_often, 20);
        for new in writes(1_000..20_000, 128) {
            assert_eq!(items.get(ZERO, &new.key), None);
            items.apply(&new, true);
        }
        assert_eq!(read(&mut items, &read_often, 0), (0, 0));
    }

    #[test]
    fn zero_capacity_caches_nothing() {
        let mut items = ItemCache::new(0);
        assert_eq!(misses_after(&mut items, &writes(0..10, 1_000), 2), (10, 0));
    }
}
