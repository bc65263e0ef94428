//! The recent-writes log: the writes that a replica has stored recently, in the order in which it stored them.
//!
//! ```text
//!   key    03 | sequence u64
//!   value  format u8 = 5 | wall ms u64 | write count u32 | write* | tree delta* | checksum of the deltas u64
//!   write  dot u128 | write id u128 | fingerprint u64 | hash of the item key u64
//! ```
//!
//! There is one entry per turn and partition, in the same batch as its items. The log is trimmed by age and by size.
//!
//! The log lets a coordinator recognize the retry of a write whose first attempt was stored and has since been
//! replaced. A first attempt leaves no receipt in the record, so nothing else remembers it. The lookup is best effort,
//! and no acknowledged write depends on it (see [`Receipts`](crate::version::Receipts)).
//!
//! An entry also has a [`TreeDelta`] for every record that its batch changes, including by a purge. At startup, these
//! bring the checkpoint of the partition's Merkle tree up to date. Sharing the entry saves a row per turn.

use std::collections::VecDeque;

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
/// Maximum size in bytes of the writes in one partition's log. That is about 11,000 writes, which take 25 MiB per 64
/// partitions.
pub const LOG_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of the entire log, as a multiple of the limit for its writes. Headers and deltas stay below it even
/// with the longest table names, so only tens of thousands of purges can shorten the time that a write is remembered.
const TOTAL_BYTES_FACTOR: usize = 4;
/// Capacity that the buffer of deltas keeps between turns, so that an ordinary turn does not allocate.
const DELTAS_CAPACITY: usize = 4 * 1024;
/// Maximum number of old recent-writes log entries deleted per event-loop iteration, so that the storage write batch
/// stays small.
const TRIM_PER_TURN: usize = 4;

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
    bytes: usize,
    wall_time: WallTime,
    /// The number of writes in this recent-writes log entry.
    changes: usize,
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

/// One partition's recent-writes log, indexed by write ID to recognize retries.
#[derive(Debug)]
pub struct RecentWrites {
    entries: VecDeque<LogEntry>,
    bytes: usize,
    bytes_max: usize,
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
    /// Rebuilds the log from its stored entries, which must be in ascending order of sequence number.
    ///
    /// # Errors
    ///
    /// Fails if an entry is malformed.
    pub fn load(stored: &[(u64, Bytes)], bytes_max: usize) -> Result<Self, ReadError> {
        let entries = VecDeque::new();
        let uses = VecDeque::new();
        let use_index = UseIndex::new();
        let mut log = Self {
            entries,
            bytes: 0,
            bytes_max,
            last: 0,
            uses,
            unflushed: 0,
            first_use: 0,
            use_index,
            deltas: Vec::new(),
        };
        for (sequence, record) in stored {
            let EncodedEntry { wall_time, uses, .. } = EncodedEntry::parse(record)
                .ok_or_else(|| ReadError(format!("entry {sequence} of the recent-writes log is corrupt")))?;
            for mut bytes in uses.chunks_exact(USE_BYTES) {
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
        self.entries.front().map_or(0, |oldest| oldest.sequence.saturating_sub(1))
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
    /// deletes old entries.
    pub fn flush_into(&mut self, partition: PartitionId, wall_time: WallTime, batch: &mut Batch) {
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
        let trimmed = std::iter::from_fn(|| self.trim(wall_time)).take(TRIM_PER_TURN);
        batch.mutations.extend(trimmed.map(|key| Mutation { partition, key, value: None }));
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
        uses.push_back(used);
        let rehash = |number: &u32| {
            let used = &uses[index_of(*number, *first_use)];
            index_hash(used.write_id, used.key_hash)
        };
        use_index.insert_unique(index_hash(used.write_id, used.key_hash), number, rehash);
        self.unflushed += 1;
    }

    fn close_entry(&mut self, sequence: u64, bytes: usize, wall_time: WallTime) {
        self.entries.push_back(LogEntry { sequence, bytes, wall_time, changes: std::mem::take(&mut self.unflushed) });
        self.bytes += bytes;
        self.last = sequence;
    }

    /// Removes the oldest entry if it is too old or the log is too large, and returns its storage key.
    fn trim(&mut self, wall_time: WallTime) -> Option<Bytes> {
        let oldest = self.entries.front()?;
        let expired = wall_time.as_millis().saturating_sub(oldest.wall_time.as_millis()) > RETRY_WINDOW_MS;
        let is_full = (self.uses.len() * USE_BYTES).max(self.bytes / TOTAL_BYTES_FACTOR) > self.bytes_max;
        // The newest entry always stays, because it holds the sequence number.
        if self.entries.len() < 2 || !(expired || is_full) {
            return None;
        }
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.bytes;
        for used in self.uses.drain(..entry.changes) {
            let found =
                self.use_index.find_entry(index_hash(used.write_id, used.key_hash), |number| *number == self.first_use);
            found.expect("every use is indexed").remove();
            self.first_use = self.first_use.wrapping_add(1);
        }
        Some(log_entry_key(entry.sequence))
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

    proptest! {
        /// Compares the log with a plain list while the index grows, entries are trimmed and the numbers wrap around.
        #[test]
        fn write_ids_are_found_in_order_until_they_are_trimmed(
            turns in prop::collection::vec(prop::collection::vec((0..9_u128, 0..3_u8), 1..5), 1..60)
        ) {
            let mut log = RecentWrites { first_use: u32::MAX - 20, ..RecentWrites::load(&[], 3_000).unwrap() };
            let mut listed = VecDeque::new();
            let mut counter = 0;
            let wall_time = WallTime::from_millis(0);
            for turn in turns {
                let change = |(id, at)| {
                    counter += 1;
                    let dot = Dot::new(ActorId::new(1), counter);
                    let fingerprint = RequestFingerprint::new(0, 0);
                    WriteIdUse { dot, write_id: WriteId::new(id), fingerprint, key_hash: key_hash(&key(at)) }
                };
                let uses: Vec<_> = turn.into_iter().map(change).collect();
                for used in &uses {
                    log.push(*used);
                }
                listed.push_back(uses);
                let mut batch = Batch::default();
                log.flush_into(PartitionId::new(0), wall_time, &mut batch);
                listed.drain(..batch.mutations.len() - 1);
                for (id, key) in (0..27).map(|both: u8| (WriteId::new(u128::from(both / 3)), key(both % 3))) {
                    let wanted =
                        listed.iter().flatten().filter(|row| row.write_id == id && row.key_hash == key_hash(&key));
                    let found = log.uses_of(id, &key).map(|(dot, _)| dot);
                    prop_assert!(found.eq(wanted.map(|change| change.dot)));
                }
                prop_assert_eq!(log.use_index.len(), listed.iter().flatten().count());
            }
        }
    }
}
