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
use quorate_protocol::replica::{Digest, HEAD_ABOVE_BYTES, KeyKind, Mutation, intact_head};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::Head;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ItemCacheNumbers;

/// What an entry costs beside its buffer: its place in the table and in a queue, and what the allocator rounds up.
const ENTRY_BYTES: usize = 112;
/// A shelf remembers what it has dropped of about as many entries as it holds of this size.
const ENTRY_BYTES_USUAL: usize = 1024;
/// Longer records are not kept, bytes. To look one up costs little beside what is done with it; and a stream of chunks
/// of objects would drive all others out.
const RECORD_BYTES_MAX: usize = 64 * 1024;
/// The memory is shared out in so many parts ..
const PARTS: u64 = 32;
/// .. of which fronts take as many as they need, up to these.
const FRONT_PARTS_MAX: u64 = 24;
/// .. and give way to values that are missed, down to these.
const FRONT_PARTS_MIN: u64 = 4;
/// Bytes that fronts lose for a value that was missed ..
const PULL_BYTES: u64 = 2048;
/// .. and how many times as much they get back for one of their own. The border rests where one miss in so many is
/// theirs: that is the most that giving way costs where the values will never fit.
const FRONT_WORTH: u64 = 16;

/// Items of one shard, the least useful leaving first when a bound of bytes is reached.
pub(crate) struct ItemCache {
    fronts: Shelf,
    large: Shelf,
    /// Bytes of one part.
    part: u64,
    /// Bytes that fronts are due, by what was missed. Their shelf follows by whole parts.
    due: u64,
    hits: u64,
    misses: u64,
}

/// Entries by the hash of their place. Of two places with one hash it has one at most.
struct Shelf(Cache<u64, Entry, Weight>);

/// Which item.
#[derive(Clone, Copy)]
struct Place<'a> {
    partition: PartitionId,
    key: &'a [u8],
    hash: u64,
}

struct Entry {
    partition: PartitionId,
    key_bytes: usize,
    /// The key, then the record or its head. Each block of memory that a lookup touches is a miss of the processor's
    /// caches, so this is one, and whoever finds it gets a copy: to count its readers would take another.
    laid: Vec<u8>,
    /// Beside a head.
    whole: Option<Digest>,
}

#[derive(Clone)]
struct Weight;

impl Weighter<u64, Entry> for Weight {
    fn weight(&self, _: &u64, entry: &Entry) -> u64 {
        (entry.laid.capacity() + ENTRY_BYTES) as u64
    }
}

impl ItemCache {
    /// Nothing yet, and never more than so many bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let part = bytes_max as u64 / PARTS;
        let shelf = |parts: u64| Shelf(Cache::with_weighter(bytes_max / ENTRY_BYTES_USUAL, parts * part, Weight));
        let due = FRONT_PARTS_MAX * part;
        Self { fronts: shelf(FRONT_PARTS_MAX), large: shelf(PARTS), part, due, hits: 0, misses: 0 }
    }

    /// The item's record, if it is here. If not, its head is forgotten: the disk is asked, and may say that the record
    /// is damaged.
    pub(crate) fn find(&mut self, partition: PartitionId, key: &[u8]) -> Option<Bytes> {
        let place = Place::of(partition, key)?;
        let Some((record, None)) = self.large.get(place).or_else(|| self.fronts.get(place)) else {
            let had_head = self.fronts.remove(place);
            self.move_border(had_head);
            self.misses += 1;
            return None;
        };
        self.hits += 1;
        Some(Bytes::copy_from_slice(record))
    }

    /// The head of a large item, if it is here.
    pub(crate) fn head(&mut self, partition: PartitionId, key: &[u8]) -> Option<(Bytes, Digest)> {
        let (head, Some(whole)) = self.fronts.get(Place::of(partition, key)?)? else { return None };
        self.hits += 1;
        Some((Bytes::copy_from_slice(head), whole))
    }

    /// How much is here, and how often it helped.
    pub(crate) fn numbers(&self) -> ItemCacheNumbers {
        let (bytes, capacity_bytes) = (self.fronts.0.weight() + self.large.0.weight(), self.part * PARTS);
        ItemCacheNumbers { bytes, capacity_bytes, hits: self.hits, misses: self.misses }
    }

    /// Keeps what was read.
    pub(crate) fn keep(&mut self, partition: PartitionId, key: &[u8], record: &Bytes) {
        let Some(place) = Place::of(partition, key).filter(|_| record.len() <= RECORD_BYTES_MAX) else { return };
        if head_of_large(record).is_none() {
            self.put_front(place, record, None);
        } else if let Some(head) = intact_head(key, record) {
            // Who is given a record verifies it. Who is given a head cannot.
            self.put_front(place, &head, Some(Digest::of(key, record)));
            self.large.put(place, record, None);
        }
        // This read counts as a use. A full shelf is slow to let in what has none, however idle all that it holds.
        self.fronts.get(place);
    }

    /// Keeps, or forgets, what was committed. `is_wanted`: its readers are going to ask this node.
    pub(crate) fn note(&mut self, mutation: &Mutation, is_wanted: bool) {
        let Some(place) = Place::of(mutation.partition, &mutation.key) else { return };
        let Some(record) = mutation.value.as_ref().filter(|record| record.len() <= RECORD_BYTES_MAX) else {
            self.fronts.remove(place);
            self.large.remove(place);
            return;
        };
        let Some(head) = head_of_large(record) else {
            self.put_front(place, record, None);
            self.large.remove(place);
            return;
        };
        self.put_front(place, &head, Some(Digest::of(&mutation.key, record)));
        if is_wanted || self.large.0.contains_key(&place.hash) {
            self.large.put(place, record, None);
        }
    }

    /// Forgets the items of a partition.
    pub(crate) fn forget(&mut self, partition: PartitionId) {
        for shelf in [&mut self.fronts, &mut self.large] {
            shelf.0.retain(|_, entry| entry.partition != partition);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.fronts.0.clear();
        self.large.0.clear();
    }

    /// Gives room to the shelf that has just missed an item: to that of values if its head was here.
    fn move_border(&mut self, had_head: bool) {
        if !had_head {
            self.due = (self.due + FRONT_WORTH * PULL_BYTES).min(FRONT_PARTS_MAX * self.part);
        } else if self.large.0.weight() + self.part > self.large.0.capacity() {
            self.due = self.due.saturating_sub(PULL_BYTES).max(FRONT_PARTS_MIN * self.part);
        }
        if self.due.abs_diff(self.fronts.0.capacity()) >= self.part {
            self.fronts.0.set_capacity(self.due.next_multiple_of(self.part.max(1)));
        }
    }

    /// Large items have the room that fronts leave.
    fn put_front(&mut self, place: Place<'_>, front: &[u8], whole: Option<Digest>) {
        self.fronts.put(place, front, whole);
        let taken = self.fronts.0.weight().div_ceil(self.part.max(1));
        let left = PARTS.saturating_sub(taken) * self.part;
        // With a part to spare before it is given back, or a weight at the border would move it to and fro.
        if left < self.large.0.capacity() || left > self.large.0.capacity() + self.part {
            self.large.0.set_capacity(left);
        }
    }
}

impl Shelf {
    fn get(&self, place: Place<'_>) -> Option<(&[u8], Option<Digest>)> {
        let entry = self.0.get(&place.hash)?;
        let (key, front) = entry.laid.split_at(entry.key_bytes);
        (entry.partition == place.partition && key == place.key).then_some((front, entry.whole))
    }

    /// Writes over the buffer of what was here: a block of memory that was touched lately, in place of one that was
    /// given back long ago. Not over one that is much too large.
    fn put(&mut self, place: Place<'_>, front: &[u8], whole: Option<Digest>) {
        let Place { partition, key, hash } = place;
        let bytes = key.len() + front.len();
        let entry_in = |mut laid: Vec<u8>| {
            laid.clear();
            laid.extend_from_slice(key);
            laid.extend_from_slice(front);
            Entry { partition, key_bytes: key.len(), laid, whole }
        };
        // A write is no sign that anybody reads it.
        if let Some(mut entry) = self.0.peek_mut(&hash)
            && (bytes..=bytes * 2).contains(&entry.laid.capacity())
        {
            *entry = entry_in(std::mem::take(&mut entry.laid));
            return;
        }
        self.0.insert(hash, entry_in(Vec::with_capacity(bytes)));
    }

    /// Says whether something was there.
    fn remove(&mut self, place: Place<'_>) -> bool {
        self.0.remove(&place.hash).is_some()
    }
}

impl<'a> Place<'a> {
    /// Of an item. Hints are read once, on their way home, and the rest is not read by key.
    fn of(partition: PartitionId, key: &'a [u8]) -> Option<Self> {
        let place = || Self { partition, key, hash: xxh3_64_with_seed(key, u64::from(partition.as_u16())) };
        (key.first() == Some(&(KeyKind::Item as u8))).then(place)
    }
}

/// The head of a record whose values are worth leaving out.
fn head_of_large(record: &Bytes) -> Option<Bytes> {
    if record.len() <= HEAD_ABOVE_BYTES {
        return None;
    }
    Head::of(record).ok().filter(|head| record.len() - head.len() > HEAD_ABOVE_BYTES)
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
        let (ours, theirs, small) = (write(1, 1_000), write(2, 1_000), write(3, HEAD_ABOVE_BYTES));
        items.note(&ours, true);
        items.note(&theirs, false);
        items.note(&small, false);
        let heads = [&ours, &theirs, &small].map(|of| items.head(ZERO, &of.key).is_some());
        assert_eq!(heads, [true, true, false]);
        let found = [&ours, &theirs, &small].map(|of| items.find(ZERO, &of.key));
        assert_eq!(found, [ours.value, None, small.value]);
        assert_eq!((items.numbers().hits, items.numbers().misses), (4, 1));

        items.keep(ZERO, &theirs.key, theirs.value.as_ref().unwrap());
        let next = write(2, 900);
        items.note(&next, false);
        assert_eq!(items.find(ZERO, &next.key), next.value);
    }

    #[test]
    fn long_record_is_not_kept_and_neither_is_the_one_before_it() {
        let mut items = ItemCache::new(8 << 20);
        let (long, other) = (write(1, RECORD_BYTES_MAX), write(2, RECORD_BYTES_MAX));
        items.note(&write(1, 1_000), true);
        items.note(&long, true);
        items.keep(ZERO, &other.key, other.value.as_ref().unwrap());
        assert_eq!(items.numbers().bytes, 0);
    }

    #[test]
    fn record_that_has_no_room_takes_the_one_before_it_along() {
        let mut items = ItemCache::new(10_000);
        items.note(&write(1, 1_000), true);
        items.note(&write(1, 20_000), true);
        assert_eq!(items.find(ZERO, &write(1, 0).key), None);
    }

    #[test]
    fn buffer_is_written_again_when_it_fits() {
        let mut items = ItemCache::new(1 << 20);
        let mut buffer_after = |bytes: usize| {
            let write = write(1, bytes);
            items.note(&write, true);
            items.large.get(Place::of(ZERO, &write.key).unwrap()).expect("it was written").0.as_ptr()
        };
        let first = buffer_after(2_000);
        assert_eq!(buffer_after(1_900), first);
        assert_ne!(buffer_after(300), first, "three hundred bytes would keep two thousand");
    }

    #[test]
    fn items_whose_hashes_collide_are_not_taken_for_each_other() {
        let mut shelf = ItemCache::new(1 << 20).fronts;
        let [a, b] = [b"a", b"b"].map(|key| Place { partition: ZERO, key, hash: 7 });
        shelf.put(a, b"1", None);
        assert_eq!((shelf.get(b), shelf.get(Place { partition: PartitionId::new(1), ..a })), (None, None));
        shelf.put(b, b"2", None);
        assert_eq!((shelf.get(a), shelf.get(b)), (None, Some((b"2".as_slice(), None))));
    }

    #[test]
    fn items_of_a_partition_are_forgotten_with_it() {
        let mut items = ItemCache::new(1 << 20);
        let partitions = [0, 1, 256].map(PartitionId::new);
        for partition in partitions {
            items.note(&Mutation { partition, ..write(1, 1_000) }, true);
        }
        items.forget(partitions[1]);
        let key = write(1, 0).key;
        assert_eq!(partitions.map(|at| items.head(at, &key).is_some()), [true, false, true]);
        assert_eq!(partitions.map(|at| items.find(at, &key).is_some()), [true, false, true]);
    }

    #[test]
    fn only_items_are_kept() {
        let mut items = ItemCache::new(1 << 20);
        items.note(&Mutation { key: Bytes::from_static(b"\x03change"), ..write(1, 10) }, true);
        assert_eq!(items.numbers().bytes, 0);
    }

    #[test]
    fn bytes_are_bounded_and_heads_stay_when_values_go() {
        let mut items = ItemCache::new(320_000);
        for number in 0..3_000 {
            items.note(&write(number, 1_000), true);
            assert!(items.numbers().bytes <= 320_000, "{} bytes", items.numbers().bytes);
        }
        assert!(items.fronts.0.len() > 1_000 && (50..100).contains(&items.large.0.len()), "{}", items.large.0.len());
        items.clear();
        assert_eq!(items.numbers().bytes, 0);
    }

    /// Reads items in no order, as a node does that coordinates every third. Says how many heads or small items it
    /// missed, and how many values.
    fn read(items: &mut ItemCache, written: &[Mutation], round: u64) -> (usize, usize) {
        let (mut fronts, mut values) = (0, 0);
        for step in 0..written.len() {
            let drawn = xxh3_64_with_seed(&step.to_le_bytes(), round) % written.len() as u64;
            let Mutation { key, value, .. } = &written[usize::try_from(drawn).unwrap()];
            let has_head = items.fronts.0.contains_key(&Place::of(ZERO, key).unwrap().hash);
            if (drawn.is_multiple_of(3) || items.head(ZERO, key).is_none()) && items.find(ZERO, key).is_none() {
                *(if has_head { &mut values } else { &mut fronts }) += 1;
                items.keep(ZERO, key, value.as_ref().unwrap());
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
            assert_eq!(items.find(ZERO, &new.key), None);
            items.note(&new, true);
        }
        assert_eq!(read(&mut items, &read_often, 0), (0, 0));
    }

    #[test]
    fn without_room_nothing_is_kept() {
        let mut items = ItemCache::new(0);
        assert_eq!(misses_after(&mut items, &writes(0..10, 1_000), 2), (10, 0));
    }
}
