//! The items that a shard read or wrote last, in memory: the heads of many, the values of some.
//!
//! ```text
//!   fronts   a small item whole; of a large one its head         all that was read or written
//!   large    a large item whole                                  what was read whole, or coordinated here
//!
//!   read: here, else RocksDB's memtables and block cache, else the read pool and the disk
//!   commit: no older record is here when the commit returns
//! ```
//!
//! RocksDB finds an item by a search through a memtable of all that was written lately, a cache miss a step: a
//! fifth of what a node spent on a write, and a third of what it spent on a read, when this was measured. A hash table
//! finds it in one step. A shard is the only writer of its partitions, so what is here is what a lookup would find.
//!
//! Clients ask the first owner of an item. The others are sent writes and asked for heads, and need its value for
//! neither: so each node has the heads of all its items in the room that their values would not fit into.
//!
//! Fronts come first, but a table of small items that nobody reads any more must not keep its room for ever: the
//! border between the shelves follows what each of them misses.
//!
//! *Caveats.* What is found here says nothing of the disk. Verifying reads the disk itself, and when that differs from
//! what was written everything here is dropped ([`ItemCache::clear`]), so that reads meet the damage.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use quorate_protocol::replica::{HEADER_THRESHOLD_BYTES, KeyKind, Mutation, RecordDigest, verified_header};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::ItemHeader;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ItemCacheStats;

/// What an entry costs beside its buffer: its place in the table and in a queue, and what the allocator rounds up.
const ENTRY_OVERHEAD_BYTES: usize = 112;
/// A shelf remembers what it has dropped of about as many entries as it holds of this size.
const TYPICAL_ENTRY_BYTES: usize = 1024;
/// Longer records are not kept, bytes. To look one up costs little beside what is done with it; and a stream of chunks
/// of objects would drive all others out.
const RECORD_BYTES_MAX: usize = 64 * 1024;
/// The memory is shared out in so many parts ..
const SHARES: u64 = 32;
/// .. of which fronts take as many as they need, up to these.
const FRONT_SHARES_MAX: u64 = 24;
/// .. and give way to values that are missed, down to these.
const FRONT_SHARES_MIN: u64 = 4;
/// Bytes that fronts lose for a value that was missed ..
const RESIZE_STEP_BYTES: u64 = 2048;
/// .. and how many times as much they get back for one of their own. The border rests where one miss in so many is
/// theirs: that is the most that giving way costs where the values will never fit.
const FRONT_MISS_WEIGHT: u64 = 16;

/// Items of one shard, the least useful leaving first when a bound of bytes is reached.
pub(crate) struct ItemCache {
    front: CacheTable,
    large: CacheTable,
    /// Bytes of one part.
    share_bytes: u64,
    /// Bytes that fronts are due, by what was missed. Their shelf follows by whole parts.
    front_target_bytes: u64,
    hits: u64,
    misses: u64,
}

/// Entries by the hash of their place. Of two places with one hash it has one at most.
struct CacheTable(Cache<u64, CacheEntry, EntryWeighter>);

/// Which item.
#[derive(Clone, Copy)]
struct CacheKey<'a> {
    partition: PartitionId,
    key: &'a [u8],
    hash: u64,
}

struct CacheEntry {
    partition: PartitionId,
    key_bytes: usize,
    /// The key, then the record or its head. Each block of memory that a lookup touches is a miss of the processor's
    /// caches, so this is one, and whoever finds it gets a copy: to count its readers would take another.
    buffer: Vec<u8>,
    /// Beside a head.
    digest: Option<RecordDigest>,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<u64, CacheEntry> for EntryWeighter {
    fn weight(&self, _: &u64, entry: &CacheEntry) -> u64 {
        (entry.buffer.capacity() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

impl ItemCache {
    /// Nothing yet, and never more than so many bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let share_bytes = bytes_max as u64 / SHARES;
        let table = |shares: u64| {
            CacheTable(Cache::with_weighter(bytes_max / TYPICAL_ENTRY_BYTES, shares * share_bytes, EntryWeighter))
        };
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

    /// The item's record, if it is here. If not, its head is forgotten: the disk is asked, and may say that the record
    /// is damaged.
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

    /// The head of a large item, if it is here.
    pub(crate) fn header(&mut self, partition: PartitionId, key: &[u8]) -> Option<(Bytes, RecordDigest)> {
        let (header, Some(digest)) = self.front.get(CacheKey::new(partition, key)?)? else { return None };
        self.hits += 1;
        Some((Bytes::copy_from_slice(header), digest))
    }

    /// How much is here, and how often it helped.
    pub(crate) fn stats(&self) -> ItemCacheStats {
        let (bytes, capacity_bytes) = (self.front.0.weight() + self.large.0.weight(), self.share_bytes * SHARES);
        ItemCacheStats { bytes, capacity_bytes, hits: self.hits, misses: self.misses }
    }

    /// Keeps what was read.
    pub(crate) fn insert(&mut self, partition: PartitionId, key: &[u8], record: &Bytes) {
        let Some(cache_key) = CacheKey::new(partition, key).filter(|_| record.len() <= RECORD_BYTES_MAX) else {
            return;
        };
        if header_if_large(record).is_none() {
            self.put_front(cache_key, record, None);
        } else if let Some(header) = verified_header(key, record) {
            // Who is given a record verifies it. Who is given a head cannot.
            self.put_front(cache_key, &header, Some(RecordDigest::of(key, record)));
            self.large.put(cache_key, record, None);
        }
        // This read counts as a use. A full shelf is slow to let in what has none, however idle all that it holds.
        self.front.get(cache_key);
    }

    /// Keeps, or forgets, what was committed. `keep_value`: its readers are going to ask this node.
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

    /// Forgets the items of a partition.
    pub(crate) fn remove_partition(&mut self, partition: PartitionId) {
        for table in [&mut self.front, &mut self.large] {
            table.0.retain(|_, entry| entry.partition != partition);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.front.0.clear();
        self.large.0.clear();
    }

    /// Gives room to the shelf that has just missed an item: to that of values if its head was here.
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

    /// Large items have the room that fronts leave.
    fn put_front(&mut self, cache_key: CacheKey<'_>, front: &[u8], digest: Option<RecordDigest>) {
        self.front.put(cache_key, front, digest);
        let taken = self.front.0.weight().div_ceil(self.share_bytes.max(1));
        let left = SHARES.saturating_sub(taken) * self.share_bytes;
        // With a part to spare before it is given back, or a weight at the border would move it to and fro.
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

    /// Writes over the buffer of what was here: a block of memory that was touched lately, in place of one that was
    /// given back long ago. Not over one that is much too large.
    fn put(&mut self, cache_key: CacheKey<'_>, front: &[u8], digest: Option<RecordDigest>) {
        let CacheKey { partition, key, hash } = cache_key;
        let bytes = key.len() + front.len();
        let entry_in = |mut buffer: Vec<u8>| {
            buffer.clear();
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(front);
            CacheEntry { partition, key_bytes: key.len(), buffer, digest }
        };
        // A write is no sign that anybody reads it.
        if let Some(mut entry) = self.0.peek_mut(&hash)
            && (bytes..=bytes * 2).contains(&entry.buffer.capacity())
        {
            *entry = entry_in(std::mem::take(&mut entry.buffer));
            return;
        }
        self.0.insert(hash, entry_in(Vec::with_capacity(bytes)));
    }

    /// Says whether something was there.
    fn remove(&mut self, cache_key: CacheKey<'_>) -> bool {
        self.0.remove(&cache_key.hash).is_some()
    }
}

impl<'a> CacheKey<'a> {
    /// Of an item. Hints are read once, on their way home, and the rest is not read by key.
    fn new(partition: PartitionId, key: &'a [u8]) -> Option<Self> {
        let cache_key = || Self { partition, key, hash: xxh3_64_with_seed(key, u64::from(partition.as_u16())) };
        (key.first() == Some(&(KeyKind::Item as u8))).then(cache_key)
    }
}

/// The head of a record whose values are worth leaving out.
fn header_if_large(record: &Bytes) -> Option<Bytes> {
    if record.len() <= HEADER_THRESHOLD_BYTES {
        return None;
    }
    ItemHeader::extract(record).ok().filter(|header| record.len() - header.len() > HEADER_THRESHOLD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{item_key, record_of};

    const ZERO: PartitionId = PartitionId::new(0);

    /// The write of an item with a value of so many bytes.
    fn write(number: u64, bytes: usize) -> Mutation {
        let key = item_key("t", number, b"");
        Mutation { partition: ZERO, value: Some(record_of(&key, 1, bytes)), key: key.as_bytes().clone() }
    }

    #[test]
    fn value_is_kept_where_it_is_coordinated_or_read_and_the_head_everywhere() {
        let mut items = ItemCache::new(1 << 20);
        let (ours, theirs, small) = (write(1, 1_000), write(2, 1_000), write(3, HEADER_THRESHOLD_BYTES));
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
    fn long_record_is_not_kept_and_neither_is_the_one_before_it() {
        let mut items = ItemCache::new(8 << 20);
        let (long, other) = (write(1, RECORD_BYTES_MAX), write(2, RECORD_BYTES_MAX));
        items.apply(&write(1, 1_000), true);
        items.apply(&long, true);
        items.insert(ZERO, &other.key, other.value.as_ref().unwrap());
        assert_eq!(items.stats().bytes, 0);
    }

    #[test]
    fn record_that_has_no_room_takes_the_one_before_it_along() {
        let mut items = ItemCache::new(10_000);
        items.apply(&write(1, 1_000), true);
        items.apply(&write(1, 20_000), true);
        assert_eq!(items.get(ZERO, &write(1, 0).key), None);
    }

    #[test]
    fn buffer_is_written_again_when_it_fits() {
        let mut items = ItemCache::new(1 << 20);
        let mut buffer_after = |bytes: usize| {
            let write = write(1, bytes);
            items.apply(&write, true);
            items.large.get(CacheKey::new(ZERO, &write.key).unwrap()).expect("it was written").0.as_ptr()
        };
        let first = buffer_after(2_000);
        assert_eq!(buffer_after(1_900), first);
        assert_ne!(buffer_after(300), first, "three hundred bytes would keep two thousand");
    }

    #[test]
    fn items_whose_hashes_collide_are_not_taken_for_each_other() {
        let mut table = ItemCache::new(1 << 20).front;
        let [a, b] = [b"a", b"b"].map(|key| CacheKey { partition: ZERO, key, hash: 7 });
        table.put(a, b"1", None);
        assert_eq!((table.get(b), table.get(CacheKey { partition: PartitionId::new(1), ..a })), (None, None));
        table.put(b, b"2", None);
        assert_eq!((table.get(a), table.get(b)), (None, Some((b"2".as_slice(), None))));
    }

    #[test]
    fn items_of_a_partition_are_forgotten_with_it() {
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
    fn only_items_are_kept() {
        let mut items = ItemCache::new(1 << 20);
        items.apply(&Mutation { key: Bytes::from_static(b"\x03change"), ..write(1, 10) }, true);
        assert_eq!(items.stats().bytes, 0);
    }

    #[test]
    fn bytes_are_bounded_and_heads_stay_when_values_go() {
        let mut items = ItemCache::new(320_000);
        for number in 0..3_000 {
            items.apply(&write(number, 1_000), true);
            assert!(items.stats().bytes <= 320_000, "{} bytes", items.stats().bytes);
        }
        assert!(items.front.0.len() > 1_000 && (50..100).contains(&items.large.0.len()), "{}", items.large.0.len());
        items.clear();
        assert_eq!(items.stats().bytes, 0);
    }

    /// Reads items in no order, as a node does that coordinates every third. Says how many heads or small items it
    /// missed, and how many values.
    fn read(items: &mut ItemCache, written: &[Mutation], round: u64) -> (usize, usize) {
        let (mut fronts, mut values) = (0, 0);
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

    /// The misses of the last of so many rounds of reads.
    fn misses_after(items: &mut ItemCache, written: &[Mutation], rounds: u64) -> (usize, usize) {
        (1..rounds).for_each(|round| _ = read(items, written, round));
        read(items, written, rounds)
    }

    fn writes(numbers: std::ops::Range<u64>, bytes: usize) -> Vec<Mutation> {
        numbers.map(|number| write(number, bytes)).collect()
    }

    #[test]
    fn small_items_that_nobody_reads_any_more_give_way() {
        for (bytes, rounds) in [(1_000, 30), (128, 10)] {
            let mut items = ItemCache::new(4 << 20);
            misses_after(&mut items, &writes(0..9_000, 128), 5);
            let (fronts, values) = misses_after(&mut items, &writes(10_000..16_000, bytes), rounds);
            assert!(fronts + values < 60, "{fronts} fronts and {values} values of {bytes} bytes are missed");
        }
    }

    #[test]
    fn heads_do_not_give_way_to_values_that_will_never_fit() {
        let (fronts, values) = misses_after(&mut ItemCache::new(4 << 20), &writes(0..9_000, 3_000), 20);
        assert!(fronts * 8 < values, "{fronts} heads and {values} values are missed");
    }

    #[test]
    fn stream_of_new_items_does_not_drive_out_those_that_are_read() {
        let (mut items, read_often) = (ItemCache::new(1 << 20), writes(0..1_000, 128));
        misses_after(&mut items, &read_often, 20);
        for new in writes(1_000..20_000, 128) {
            assert_eq!(items.get(ZERO, &new.key), None);
            items.apply(&new, true);
        }
        assert_eq!(read(&mut items, &read_often, 0), (0, 0));
    }

    #[test]
    fn without_room_nothing_is_kept() {
        let mut items = ItemCache::new(0);
        assert_eq!(misses_after(&mut items, &writes(0..10, 1_000), 2), (10, 0));
    }
}
