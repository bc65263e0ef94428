//! The recent-writes log: the writes that a replica has stored recently, in the order in which it stored them.
//!
//! ```text
//!   key    03 | sequence u64
//!   value  format u8 = 5 | wall ms u64 | write count u32 | write* | tree delta* | checksum of the deltas u64
//!   write  dot u128 | write id u128 | fingerprint u64 | hash of the item key u64
//! ```
//!
//! There is one entry per turn and partition, in the same batch as its items.
//!
//! The log lets a coordinator recognize the retry of a write whose first attempt was stored and has since been
//! replaced. A first attempt leaves no receipt in the record, so nothing else remembers it. The lookup is best effort,
//! and no acknowledged write depends on it (see [`Receipts`](crate::version::Receipts)).
//!
//! An entry also has a [`TreeDelta`] for every record that its batch changes, including by a purge. At startup, these
//! bring the checkpoint of the partition's Merkle tree up to date. Sharing the entry saves a row per turn.
//!
//! An entry is removed in two steps. It is *evicted* from memory when it is too old, when its log is full, or when the
//! logs of the shard exceed their memory ([`RecentWritesLogs`]). It is *trimmed* from the disk once the log has many
//! evicted entries. A trim can require a checkpoint of 41 kB, so a log that has little memory must not trim more often.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::key::KeyKind;
use super::{Batch, ItemKey, Mutation, ReadError};
use crate::merkle::TreeDelta;
use crate::types::{PartitionId, WallTime, WriteId};
use crate::version::{Dot, RequestFingerprint, Version, WriteOrigin};

/// A hash index of the writes in a recent-writes log, by write ID and item key.
#[expect(clippy::disallowed_types, reason = "the table is unseeded, and lookup results are sorted")]
type UseIndex = hashbrown::HashTable<u32>;

const FORMAT: u8 = 5;
/// Size of an entry without writes and deltas.
const EMPTY_ENTRY_BYTES: usize = 21;
const USE_BYTES: usize = 48;
/// Age in milliseconds at which a write is dropped from the log used to recognize retries: 15 minutes.
pub const RETRY_WINDOW_MS: u64 = 15 * 60 * 1000;
/// Maximum number of writes in one partition's log, so that a hot key cannot evict the writes of all other partitions.
const WRITES_MAX: usize = 11_000;
/// Maximum encoded size of the entries in one partition's log, which a restart must read. Headers and deltas stay below
/// it even with the longest table names, so only tens of thousands of purges can evict a write early.
const ENCODED_BYTES_MAX: usize = 2 << 20;
/// Encoded size of the evicted entries that are trimmed together: about 1,500 small writes. A memtable then holds few
/// range tombstones, which each of its lookups must check.
const TRIM_BYTES: usize = 128 << 10;
/// The most that a [`UseIndex`] takes per write. It has five bytes per slot, and doubles if 7/16 are in use.
const INDEX_BYTES_PER_USE: usize = 24;
/// Capacity that the buffer of deltas keeps between turns, so that an ordinary turn does not allocate.
const DELTAS_CAPACITY: usize = 4 * 1024;

/// A write that the replica has stored, remembered by its write ID so that a retry is recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WriteIdUse {
    write_id: WriteId,
    dot: Dot,
    fingerprint: RequestFingerprint,
    /// The hash of the written item's key. The keys themselves would take most of a node's memory.
    key_hash: u64,
}

/// The metadata of one commit in the recent-writes log that a replica keeps to recognize retries.
#[derive(Debug)]
struct LogEntry {
    sequence: u64,
    wall_time: WallTime,
    /// The encoded size.
    bytes: u32,
    writes: u32,
}

/// The parts of an encoded recent-writes log entry.
struct EncodedEntry<'a> {
    wall_time: WallTime,
    uses: &'a [u8],
    deltas: &'a [u8],
    checksum: u64,
}

impl<'a> EncodedEntry<'a> {
    fn parse(record: &'a [u8]) -> Option<Self> {
        let (mut rest, checksum) = record.strip_prefix(&[FORMAT])?.split_last_chunk()?;
        let wall_time = WallTime::from_millis(rest.try_get_u64().ok()?);
        let count = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        let (uses, deltas) = rest.split_at_checked(count.checked_mul(USE_BYTES)?)?;
        Some(Self { wall_time, uses, deltas, checksum: u64::from_be_bytes(*checksum) })
    }
}

/// The recent-writes logs of a shard's partitions, which share one memory limit.
///
/// At the limit, the logs with the oldest entries shrink first. All partitions therefore remember about the same span
/// of time, and a partition's share of the memory follows its share of the writes.
#[derive(Debug)]
pub struct RecentWritesLogs {
    logs: BTreeMap<PartitionId, RecentWrites>,
    /// The sum of the logs' `charged_bytes`.
    bytes: usize,
    bytes_max: usize,
}

impl RecentWritesLogs {
    /// Creates an empty set of logs that may take `bytes_max` bytes of memory between turns.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self { logs: BTreeMap::new(), bytes: 0, bytes_max }
    }

    /// Adds the log of a partition from its stored entries, which must be in ascending order of sequence number.
    ///
    /// # Errors
    ///
    /// Fails if an entry is malformed.
    pub fn load(&mut self, partition: PartitionId, stored: &[(u64, Bytes)]) -> Result<(), ReadError> {
        let mut log = RecentWrites::load(stored)?;
        self.remove(partition);
        log.charge(&mut self.bytes);
        self.logs.insert(partition, log);
        self.evict(WallTime::from_millis(u64::MAX));
        Ok(())
    }

    /// Discards the log of a partition, and returns whether there was one.
    pub fn remove(&mut self, partition: PartitionId) -> bool {
        self.logs.remove(&partition).inspect(|log| self.bytes -= log.charged_bytes).is_some()
    }

    /// Returns the partitions that have a log, in order.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> {
        self.logs.keys().copied()
    }

    /// Returns the log of a partition.
    #[must_use]
    pub fn get(&self, partition: PartitionId) -> Option<&RecentWrites> {
        self.logs.get(&partition)
    }

    /// Returns the log of a partition, which the caller must [flush](Self::flush_into) in this turn.
    pub fn get_mut(&mut self, partition: PartitionId) -> Option<&mut RecentWrites> {
        self.logs.get_mut(&partition)
    }

    /// Adds an entry for each of the `written` partitions to `batch`, and evicts and trims old entries. Calls `visit`
    /// for every log that may have changed on disk.
    pub fn flush_into(
        &mut self,
        written: impl IntoIterator<Item = PartitionId>,
        now: WallTime,
        batch: &mut Batch,
        mut visit: impl FnMut(PartitionId, &RecentWrites),
    ) {
        // Only the tiny limits of tests lower this.
        let trim_bytes = TRIM_BYTES.min(self.bytes_max / 8);
        for partition in written {
            let Some(log) = self.logs.get_mut(&partition) else { continue };
            log.flush_into(partition, now, batch);
            log.charge(&mut self.bytes);
            log.trim_into(partition, trim_bytes, batch);
            visit(partition, log);
        }
        for partition in self.evict(now) {
            let log = self.logs.get_mut(&partition).expect("an evicted entry has a log");
            log.trim_into(partition, trim_bytes, batch);
            visit(partition, log);
        }
    }

    /// Evicts entries if the logs exceed their memory, and returns the partitions that lost some.
    fn evict(&mut self, now: WallTime) -> Vec<PartitionId> {
        let mut evicted = Vec::new();
        if self.bytes <= self.bytes_max {
            return evicted;
        }
        // After the clock was set back, entries from the future count as the oldest. They would otherwise stay forever.
        let with_age = |partition, log: &RecentWrites| {
            Some((now.as_millis().wrapping_sub(log.entries.front()?.wall_time.as_millis()), partition))
        };
        let mut oldest: BinaryHeap<_> = self.logs.iter().filter_map(|(id, log)| with_age(*id, log)).collect();
        // The margin spreads the cost of visiting all logs over many writes.
        while self.bytes > self.bytes_max - self.bytes_max / 64
            && let Some((_, partition)) = oldest.pop()
        {
            let log = self.logs.get_mut(&partition).expect("the heap has only partitions with a log");
            // Shrinking copies the log, which is too slow to do for each entry.
            for _ in 0..log.entries.len().div_ceil(4) {
                log.evict_oldest();
            }
            log.shrink_to_fit();
            log.charge(&mut self.bytes);
            oldest.extend(with_age(partition, log));
            evicted.push(partition);
        }
        evicted
    }
}

/// One partition's recent-writes log, indexed by write ID to recognize retries.
#[derive(Debug, Default)]
pub struct RecentWrites {
    /// The entries that have not been evicted, oldest first.
    entries: VecDeque<LogEntry>,
    /// The encoded size of `entries`.
    encoded_bytes: usize,
    /// The encoded size of the entries that have been evicted, but not trimmed.
    evicted_bytes: usize,
    /// The memory that [`RecentWritesLogs`] counts for this log.
    charged_bytes: usize,
    last_trimmed: u64,
    /// The sequence number of the newest entry, or zero.
    last: u64,
    /// The recent writes that are remembered to recognize retries, oldest first. The last `unflushed` of them have not
    /// been added to a storage write batch yet.
    uses: VecDeque<WriteIdUse>,
    unflushed: usize,
    /// The serial number of the oldest logged write in `uses`. Serial numbers wrap around.
    first_use: u32,
    /// An index from write ID and item key to the serial numbers of the logged writes in `uses`. An element takes five
    /// bytes, so a lookup rarely misses the CPU cache.
    use_index: UseIndex,
    /// The encoded tree deltas for the next entry.
    deltas: Vec<u8>,
}

impl RecentWrites {
    fn load(stored: &[(u64, Bytes)]) -> Result<Self, ReadError> {
        let last_trimmed = stored.first().map_or(0, |(first, _)| first.saturating_sub(1));
        let mut log = Self { last_trimmed, ..Self::default() };
        for (sequence, record) in stored {
            let EncodedEntry { wall_time, uses, .. } = EncodedEntry::parse(record)
                .ok_or_else(|| ReadError(format!("entry {sequence} of the recent-writes log is corrupt")))?;
            for encoded in uses.as_chunks::<USE_BYTES>().0 {
                let mut bytes = encoded.as_slice();
                let dot = Dot::from_bits(bytes.get_u128());
                let write_id = WriteId::new(bytes.get_u128());
                let fingerprint = RequestFingerprint::from_bits(bytes.get_u64());
                log.push(WriteIdUse { write_id, dot, fingerprint, key_hash: bytes.get_u64() });
            }
            log.close_entry(*sequence, record.len(), wall_time);
        }
        Ok(log)
    }

    /// Returns the encoded tree deltas of the stored entries that follow the entry `checkpoint`. Returns `None` if any
    /// are missing or corrupt, or if the log ends before `checkpoint`.
    #[must_use]
    pub fn deltas_after(stored: &[(u64, Bytes)], checkpoint: u64) -> Option<Vec<&[u8]>> {
        // A gap before the checkpoint matters too, because the checkpoint includes the batch that was lost.
        if !stored.is_sorted_by(|(a, _), (b, _)| a.checked_add(1) == Some(*b)) {
            return None;
        }
        let trimmed = stored.first().map_or(Some(0), |(first, _)| first.checked_sub(1))?;
        let later = stored.get(usize::try_from(checkpoint.checked_sub(trimmed)?).ok()?..)?;
        let verified = later.iter().map(|(sequence, record)| {
            let entry = EncodedEntry::parse(record)?;
            (xxh3_64_with_seed(entry.deltas, *sequence) == entry.checksum).then_some(entry.deltas)
        });
        verified.collect()
    }

    /// Returns the sequence number of the newest entry that has been trimmed, or zero.
    #[must_use]
    pub fn last_trimmed(&self) -> u64 {
        self.last_trimmed
    }

    /// Returns the sequence number of the newest entry, or zero if the log has never had one.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Logs the write of a new version of the item `key`, so that a retry of the write can be recognized.
    pub fn record(&mut self, key: &ItemKey, version: &Version) {
        let Version { dot, origin: WriteOrigin { write_id, .. }, .. } = *version;
        self.push(WriteIdUse { write_id, dot, fingerprint: version.fingerprint(), key_hash: key_hash(key) });
    }

    /// Logs the effect of a changed record on the partition's Merkle tree.
    pub fn record_delta(&mut self, delta: TreeDelta<'_>) {
        delta.encode(&mut self.deltas);
    }

    /// Adds the writes logged since the last flush to the storage write batch as one recent-writes log entry, and
    /// evicts the entries that are too old or too many.
    fn flush_into(&mut self, partition: PartitionId, wall_time: WallTime, batch: &mut Batch) {
        if self.unflushed == 0 && self.deltas.is_empty() {
            return;
        }
        let mut record = Vec::with_capacity(EMPTY_ENTRY_BYTES + self.unflushed * USE_BYTES + self.deltas.len());
        record.put_u8(FORMAT);
        record.put_u64(wall_time.as_millis());
        record.put_u32(u32::try_from(self.unflushed).expect("a turn is bounded"));
        for used in self.uses.range(self.uses.len() - self.unflushed..) {
            record.put_u128(used.dot.to_bits());
            record.put_u128(used.write_id.as_u128());
            record.put_u64(used.fingerprint.to_bits());
            record.put_u64(used.key_hash);
        }
        record.put_slice(&self.deltas);
        record.put_u64(xxh3_64_with_seed(&self.deltas, self.last + 1));
        self.deltas.clear();
        self.deltas.shrink_to(DELTAS_CAPACITY);
        self.close_entry(self.last + 1, record.len(), wall_time);
        batch.mutations.push(Mutation { partition, key: log_entry_key(self.last), value: Some(record.into()) });
        let is_expired =
            |entry: &LogEntry| wall_time.as_millis().saturating_sub(entry.wall_time.as_millis()) > RETRY_WINDOW_MS;
        while self.entries.len() > 1
            && (self.uses.len() > WRITES_MAX || self.encoded_bytes > ENCODED_BYTES_MAX || is_expired(&self.entries[0]))
        {
            self.evict_oldest();
        }
        if self.uses.len() < self.uses.capacity() / 4 || self.entries.len() < self.entries.capacity() / 4 {
            self.shrink_to_fit();
        }
    }

    /// Deletes the evicted entries from the disk if they have more than `bytes_min` bytes.
    fn trim_into(&mut self, partition: PartitionId, bytes_min: usize, batch: &mut Batch) {
        // The newest entry always stays, because it holds the sequence number.
        let last_evicted = self.entries.front().map_or(self.last, |oldest| oldest.sequence).saturating_sub(1);
        if self.evicted_bytes > bytes_min && last_evicted > self.last_trimmed {
            batch.mutations.push(Mutation { partition, key: log_entry_key(last_evicted), value: None });
            self.last_trimmed = last_evicted;
            self.evicted_bytes = 0;
        }
    }

    /// Returns the logged writes to the item `key` that had this write ID, oldest first.
    pub fn uses_of(&self, write_id: WriteId, key: &ItemKey) -> impl Iterator<Item = (Dot, RequestFingerprint)> {
        let key = key_hash(key);
        let use_index = self.use_index.iter_hash(index_hash(write_id, key));
        let is_wanted = |at: &usize| (self.uses[*at].write_id, self.uses[*at].key_hash) == (write_id, key);
        let mut found: Vec<usize> =
            use_index.map(|number| index_of(*number, self.first_use)).filter(is_wanted).collect();
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(|at| (self.uses[at].dot, self.uses[at].fingerprint))
    }

    fn push(&mut self, used: WriteIdUse) {
        let Self { uses, first_use, use_index, .. } = self;
        let number = first_use.wrapping_add(u32::try_from(uses.len()).expect("a log is bounded"));
        push_back(uses, used);
        use_index.insert_unique(index_hash(used.write_id, used.key_hash), number, index_hasher(uses, *first_use));
        self.unflushed += 1;
    }

    fn close_entry(&mut self, sequence: u64, bytes: usize, wall_time: WallTime) {
        let writes = u32::try_from(std::mem::take(&mut self.unflushed)).expect("a turn is bounded");
        let entry = LogEntry { sequence, wall_time, bytes: u32::try_from(bytes).expect("a turn is bounded"), writes };
        push_back(&mut self.entries, entry);
        self.encoded_bytes += bytes;
        self.last = sequence;
    }

    fn evict_oldest(&mut self) {
        let Some(entry) = self.entries.pop_front() else { return };
        self.encoded_bytes -= entry.bytes as usize;
        self.evicted_bytes += entry.bytes as usize;
        for used in self.uses.drain(..entry.writes as usize) {
            let found =
                self.use_index.find_entry(index_hash(used.write_id, used.key_hash), |number| *number == self.first_use);
            found.expect("every use is indexed").remove();
            self.first_use = self.first_use.wrapping_add(1);
        }
    }

    fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
        self.uses.shrink_to_fit();
        self.use_index.shrink_to_fit(index_hasher(&self.uses, self.first_use));
        self.deltas.shrink_to_fit();
    }

    /// Updates this log's part of `total` to the memory that it has allocated. The index is not asked for its size,
    /// which depends on the processor and would make simulations differ.
    fn charge(&mut self, total: &mut usize) {
        let bytes = self.entries.capacity() * size_of::<LogEntry>()
            + self.uses.capacity() * (size_of::<WriteIdUse>() + INDEX_BYTES_PER_USE)
            + self.deltas.capacity();
        *total = *total + bytes - std::mem::replace(&mut self.charged_bytes, bytes);
    }
}

/// Appends to a queue, which grows by a quarter instead of doubling, because spare capacity counts toward the limit.
fn push_back<T>(queue: &mut VecDeque<T>, element: T) {
    if queue.len() == queue.capacity() {
        queue.reserve_exact(queue.len() / 4 + 1);
    }
    queue.push_back(element);
}

/// Returns the function with which a [`UseIndex`] rehashes the serial numbers of `uses`.
fn index_hasher(uses: &VecDeque<WriteIdUse>, first: u32) -> impl Fn(&u32) -> u64 {
    move |number| {
        let write = &uses[index_of(*number, first)];
        index_hash(write.write_id, write.key_hash)
    }
}

/// Returns the hash that identifies an item in the recent-writes log, in combination with the 128-bit write ID.
fn key_hash(key: &ItemKey) -> u64 {
    xxh3_64(key.as_bytes())
}

/// Returns the hash under which a write ID and item are indexed.
///
/// No secret seed is needed: forging collisions is no worse than reusing one write ID, and the log is bounded.
fn index_hash(write_id: WriteId, key: u64) -> u64 {
    xxh3_64_with_seed(&write_id.as_u128().to_le_bytes(), key)
}

/// Converts the serial number of a logged write to its index in the in-memory queue of recent writes. `first` is the
/// serial number of the oldest write. Serial numbers wrap around.
const fn index_of(number: u32, first: u32) -> usize {
    number.wrapping_sub(first) as usize
}

/// Returns the storage key of a recent-writes log entry.
#[must_use]
pub fn log_entry_key(sequence: u64) -> Bytes {
    let mut key = Vec::with_capacity(9);
    key.put_u8(KeyKind::LogEntry as u8);
    key.put_u64(sequence);
    key.into()
}

/// Returns the sequence number in a recent-writes log key, or `None` for any other storage key.
#[must_use]
pub fn log_entry_sequence(key: &[u8]) -> Option<u64> {
    key.strip_prefix(&[KeyKind::LogEntry as u8])?.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::KeyHash;
    use crate::types::{ActorId, Address};

    fn key(number: u8) -> ItemKey {
        let address = Address::new(Bytes::from_static(b"t"), Bytes::from(vec![1, number]), Bytes::new()).unwrap();
        ItemKey::new(&address, KeyHash::from_bits(0))
    }

    const ZERO: PartitionId = PartitionId::new(0);

    fn write(id: u128, at: u8, counter: u64) -> WriteIdUse {
        let dot = Dot::new(ActorId::new(1), counter);
        let fingerprint = RequestFingerprint::new(0, 0);
        WriteIdUse { dot, write_id: WriteId::new(id), fingerprint, key_hash: key_hash(&key(at)) }
    }

    /// The logs of a shard, with their rows on disk.
    struct TestShard {
        logs: RecentWritesLogs,
        disk: BTreeMap<PartitionId, Vec<(u64, Bytes)>>,
        turns: u64,
        trims: u64,
    }

    impl TestShard {
        fn start(bytes_max: usize, disk: BTreeMap<PartitionId, Vec<(u64, Bytes)>>) -> Self {
            let mut shard = Self { logs: RecentWritesLogs::new(bytes_max), disk, turns: 0, trims: 0 };
            for (partition, stored) in &shard.disk {
                shard.logs.load(*partition, stored).unwrap();
                assert!(shard.allocated_bytes() <= bytes_max);
            }
            shard
        }

        fn empty(bytes_max: usize, partitions: u16) -> Self {
            Self::start(bytes_max, (0..partitions).map(|number| (PartitionId::new(number), Vec::new())).collect())
        }

        /// Runs a turn with one write, a millisecond after the previous one.
        fn write(&mut self, partition: PartitionId) {
            self.turns += 1;
            self.logs.get_mut(partition).unwrap().push(write(self.turns.into(), 0, self.turns));
            self.flush(partition);
        }

        fn flush(&mut self, partition: PartitionId) {
            let mut batch = Batch::default();
            self.logs.flush_into([partition], WallTime::from_millis(self.turns), &mut batch, |_, _| {});
            for Mutation { partition, key, value } in batch.mutations {
                let sequence = log_entry_sequence(&key).unwrap();
                let stored = self.disk.get_mut(&partition).unwrap();
                self.trims += u64::from(value.is_none());
                match value {
                    Some(entry) => stored.push((sequence, entry)),
                    None => stored.retain(|(other, _)| *other > sequence),
                }
            }
        }

        fn allocated_bytes(&self) -> usize {
            let bytes = |log: &RecentWrites| {
                let queues = log.entries.capacity() * size_of::<LogEntry>() + log.uses.capacity() * USE_BYTES;
                queues + log.use_index.allocation_size() + log.deltas.capacity()
            };
            self.logs.logs.values().map(bytes).sum()
        }

        fn stored_bytes(&self) -> usize {
            self.disk.values().flatten().map(|(_, entry)| entry.len()).sum()
        }

        fn remembered(&self, partition: PartitionId) -> usize {
            self.logs.logs[&partition].uses.len()
        }
    }

    #[test]
    fn logs_of_many_partitions_share_their_memory_by_load() {
        const BYTES_MAX: usize = 2 << 20;
        let mut shard = TestShard::empty(BYTES_MAX, 1_024);
        for _ in 0..60 {
            (0..1_024).for_each(|number| shard.write(PartitionId::new(number)));
            assert!(shard.allocated_bytes() <= BYTES_MAX);
        }
        assert!(shard.logs.partitions().all(|partition| shard.remembered(partition) >= 12));
        assert_eq!(shard.trims, 0, "a short log must not cause more trims and checkpoints");

        let mut shard = TestShard { turns: shard.turns, ..TestShard::start(BYTES_MAX, shard.disk) };
        (0..2 * WRITES_MAX).for_each(|_| shard.write(ZERO));
        assert_eq!(shard.remembered(ZERO), WRITES_MAX);
        assert!(shard.allocated_bytes() <= BYTES_MAX);
        assert!(shard.remembered(PartitionId::new(1)) > 0, "one partition must not evict all others");

        (0..1_024).for_each(|number| assert!(shard.logs.remove(PartitionId::new(number))));
        assert_eq!(shard.logs.bytes, 0);
    }

    #[test]
    fn disk_follows_the_memory_despite_restarts_idle_partitions_and_purges() {
        const BYTES_MAX: usize = 1 << 20;
        let mut shard = TestShard::empty(BYTES_MAX, 4);
        for number in 0..4 {
            for _ in 0..10 {
                shard = TestShard { turns: shard.turns, ..TestShard::start(BYTES_MAX, shard.disk) };
                (0..1_000).for_each(|_| shard.write(PartitionId::new(number)));
                assert!(shard.stored_bytes() < BYTES_MAX + 4 * TRIM_BYTES, "{}", shard.stored_bytes());
            }
        }

        // Purges add deltas, but no writes.
        let mut shard = TestShard::empty(BYTES_MAX, 1);
        for _ in 0..3_000 {
            let log = shard.logs.get_mut(ZERO).unwrap();
            (0..100).for_each(|_| log.record_delta(TreeDelta::new(&[], 0, None, None)));
            shard.flush(ZERO);
        }
        assert!(shard.stored_bytes() <= ENCODED_BYTES_MAX + TRIM_BYTES, "{}", shard.stored_bytes());
    }

    #[test]
    fn write_is_found_until_the_retry_window_ends() {
        let mut shard = TestShard::empty(1 << 20, 1);
        shard.write(ZERO);
        for is_found in [true, false] {
            shard.turns = shard.turns.max(RETRY_WINDOW_MS);
            shard.write(ZERO);
            assert_eq!(shard.logs.logs[&ZERO].uses_of(WriteId::new(1), &key(0)).next().is_some(), is_found);
        }
    }

    proptest! {
        /// Compares the log with a plain list while the index grows, entries are evicted and the numbers wrap around.
        #[test]
        fn write_ids_are_found_in_order_until_they_are_evicted(
            turns in prop::collection::vec(prop::collection::vec((0..9_u128, 0..3_u8), 1..5), 1..60)
        ) {
            let mut shard = TestShard::empty(5_000, 1);
            shard.logs.get_mut(ZERO).unwrap().first_use = u32::MAX - 20;
            let mut listed = Vec::new();
            for turn in turns {
                for (id, at) in turn {
                    let used = write(id, at, listed.len() as u64 + 1);
                    listed.push(used);
                    shard.logs.get_mut(ZERO).unwrap().push(used);
                }
                shard.flush(ZERO);
                let reloaded = RecentWrites::load(&shard.disk[&ZERO]).unwrap();
                let log = &shard.logs.logs[&ZERO];
                prop_assert!(reloaded.uses.len() >= log.uses.len() && reloaded.last_trimmed == log.last_trimmed);
                for log in [log, &reloaded] {
                    let newest = &listed[listed.len() - log.uses.len()..];
                    for (id, key) in (0..27).map(|both: u8| (WriteId::new(u128::from(both / 3)), key(both % 3))) {
                        let wanted = newest.iter().filter(|row| row.write_id == id && row.key_hash == key_hash(&key));
                        let found = log.uses_of(id, &key).map(|(dot, _)| dot);
                        prop_assert!(found.eq(wanted.map(|change| change.dot)));
                    }
                    prop_assert_eq!(log.use_index.len(), newest.len());
                }
            }
        }
    }
}
